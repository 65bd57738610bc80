//! Builds a [`Node`] from parser events. Aliases share their anchor's node. The expanded size is tracked, and a
//! document that expands too much is rejected.

use std::{borrow::Cow, collections::HashMap, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_saphyr::granit_parser::{self, Event, Parser, ScalarStyle, ScanError, Span, StrInput, Tag};

use super::{Error, Kind, MAX_LEVELS, Node, Scalar};

/// How much aliases may add to the document's own length, in bytes of text plus one per value. Real documents use
/// hundreds of times less.
const MAX_ALIAS_EXPANSION: usize = 512 << 10;

/// Reads the documents of a text; nearly always that is one. `first_line` is that of the text in its file.
pub fn read(text: &str, first_line: usize) -> Result<Vec<Node<'_>>, Error> {
    let options = granit_parser::options! {
        flow_nesting_limit: MAX_LEVELS + 1,
        block_nesting_limit: MAX_LEVELS + 1,
        emit_comments: false,
        // As upstream's library.
        block_scalar_eof_without_line_feed: true,
    };
    let parser = Parser::new_from_str_with_options(text, options);
    let mut composer =
        Composer { parser, lines: first_line - 1, anchors: HashMap::new(), budget: text.len() + MAX_ALIAS_EXPANSION };
    let mut documents = Vec::new();
    while let Some((event, span)) = composer.next()? {
        match event {
            Event::DocumentStart(..) => composer.anchors.clear(),
            Event::StreamStart | Event::DocumentEnd | Event::StreamEnd => {}
            event => documents.push(composer.node(event, span, 0)?.0),
        }
    }
    Ok(documents)
}

struct Composer<'t> {
    parser: Parser<'t, StrInput<'t>>,
    /// The number of lines in the file before this text.
    lines: usize,
    anchors: HashMap<usize, (Arc<Node<'t>>, Extent)>,
    /// The remaining alias expansion budget.
    budget: usize,
}

/// The size of a node with all aliases expanded.
#[derive(Debug, Clone, Copy, Default)]
struct Extent {
    size: usize,
    levels: usize,
}

impl Extent {
    fn add(&mut self, part: Self) {
        self.size = self.size.saturating_add(part.size);
        self.levels = self.levels.max(part.levels + 1);
    }
}

impl<'t> Composer<'t> {
    fn next(&mut self) -> Result<Option<(Event<'t>, Span)>, Error> {
        let lines = self.lines;
        let wrong = |error: ScanError| {
            let line = lines + error.marker().line();
            if matches!(error.kind(), granit_parser::ErrorKind::RecursionLimitExceeded) {
                Error::Depth { line }
            } else {
                Error::Syntax { line, reason: error.info() }
            }
        };
        self.parser.next_event().transpose().map_err(wrong)
    }

    /// The next event. There must be one, because the parser closes every sequence and mapping that it opens.
    fn following(&mut self, line: usize) -> Result<(Event<'t>, Span), Error> {
        self.next()?.ok_or_else(|| Error::Syntax { line, reason: "unexpected end of document".to_owned() })
    }

    fn node(&mut self, event: Event<'t>, span: Span, depth: usize) -> Result<(Node<'t>, Extent), Error> {
        let line = self.lines + span.start.line();
        let mut extent = Extent { size: 1, levels: 0 };
        let (kind, anchor) = match event {
            Event::Alias(id) => {
                let (node, extent) = self.anchors.get(&id).cloned().ok_or(Error::Circle { line })?;
                if depth + extent.levels > MAX_LEVELS {
                    return Err(Error::Depth { line });
                }
                self.budget = self.budget.checked_sub(extent.size).ok_or(Error::Aliasing { line })?;
                return Ok((Node { line, kind: Kind::Shared(node) }, extent));
            }
            Event::Scalar(text, style, anchor, tag) => {
                extent.size += text.len();
                (Kind::Scalar(scalar(text, style, tag.as_deref())), anchor)
            }
            _ if depth == MAX_LEVELS => return Err(Error::Depth { line }),
            Event::SequenceStart(_, anchor, _) => {
                let mut items = Vec::new();
                loop {
                    let (event, span) = self.following(line)?;
                    if event == Event::SequenceEnd {
                        break (Kind::List(items), anchor);
                    }
                    let (item, part) = self.node(event, span, depth + 1)?;
                    extent.add(part);
                    items.push(item);
                }
            }
            Event::MappingStart(_, anchor, _) => {
                let mut pairs = Vec::new();
                loop {
                    let (event, span) = self.following(line)?;
                    if event == Event::MappingEnd {
                        break (Kind::Map(pairs), anchor);
                    }
                    let (key, part) = self.node(event, span, depth + 1)?;
                    extent.add(part);
                    let (event, span) = self.following(line)?;
                    let (value, part) = self.node(event, span, depth + 1)?;
                    extent.add(part);
                    pairs.push((key, value));
                }
            }
            _ => return Err(Error::Syntax { line, reason: "a value is missing".to_owned() }),
        };
        let node = Node { line, kind };
        if anchor == 0 {
            return Ok((node, extent));
        }
        let shared = Arc::new(node);
        self.anchors.insert(anchor, (Arc::clone(&shared), extent));
        Ok((Node { line, kind: Kind::Shared(shared) }, extent))
    }
}

/// Standard tags override the scalar's inferred type. Custom tags are ignored.
fn scalar<'t>(text: Cow<'t, str>, style: ScalarStyle, tag: Option<&Tag>) -> Scalar<'t> {
    let known = tag.map(|tag| tag.suffix_in_namespace("tag:yaml.org,2002:"));
    match known.as_ref().map(|known| known.as_deref()) {
        None => Scalar { text, plain: style == ScalarStyle::Plain },
        Some(Some("int" | "float" | "bool" | "null")) => Scalar { text, plain: true },
        Some(Some("binary")) => {
            let packed: String = text.split_whitespace().collect();
            let decoded = STANDARD.decode(packed).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            Scalar { text: decoded.map_or(text, Cow::Owned), plain: false }
        }
        Some(_) => Scalar { text, plain: false },
    }
}
