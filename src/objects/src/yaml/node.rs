//! The YAML syntax tree with line numbers, and its conversion to JSON.

use std::{collections::BTreeMap, collections::HashSet, fmt::Write as _, sync::Arc};

use serde_json::Value;

use super::{Error, scalar::Scalar};
use crate::schema::Schema;

/// A value and the line of the file in which it begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node<'t> {
    pub line: usize,
    pub kind: Kind<'t>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind<'t> {
    Scalar(Scalar<'t>),
    List(Vec<Node<'t>>),
    /// In the order of the file.
    Map(Vec<(Node<'t>, Node<'t>)>),
    /// An anchored node, shared with its aliases.
    Shared(Arc<Node<'t>>),
}

impl<'t> Node<'t> {
    fn kind(&self) -> &Kind<'t> {
        match &self.kind {
            Kind::Shared(node) => node.kind(),
            kind => kind,
        }
    }

    pub(super) fn expected(&self, what: &'static str) -> Error {
        Error::Expected { line: self.line, what }
    }

    /// Whether the value is empty or an explicit null.
    pub fn is_null(&self) -> bool {
        matches!(self.kind(), Kind::Scalar(scalar) if scalar.is_null())
    }

    /// A single value, exactly as it was written.
    pub fn text(&self) -> Result<&str, Error> {
        match self.kind() {
            Kind::Scalar(scalar) => Ok(&scalar.text),
            _ => Err(self.expected("a single value")),
        }
    }

    pub fn flag(&self) -> Result<bool, Error> {
        match self.kind() {
            Kind::Scalar(scalar) => scalar.flag().ok_or_else(|| self.expected("true or false")),
            _ => Err(self.expected("true or false")),
        }
    }

    /// The items of a list. Any other node is treated as a list of one.
    pub fn items(&self) -> &[Node<'t>] {
        match self.kind() {
            Kind::List(items) => items,
            _ => std::slice::from_ref(self),
        }
    }

    pub fn is_list(&self) -> bool {
        matches!(self.kind(), Kind::List(_))
    }

    /// A mapping's members by literal key, including those merged by `<<`. As upstream, later entries win.
    pub fn members(&self) -> Result<BTreeMap<&str, &Node<'t>>, Error> {
        let Kind::Map(pairs) = self.kind() else { return Err(self.expected("a mapping")) };
        let mut members = BTreeMap::new();
        for (key, value) in pairs {
            match key.kind() {
                Kind::Scalar(scalar) if scalar.plain && scalar.text == "<<" => {
                    let wrong = |_| Error::Merge { line: value.line };
                    // Among several merged mappings, the first wins.
                    for source in value.items().iter().rev() {
                        add(&mut members, source.members().map_err(wrong)?);
                    }
                }
                Kind::Scalar(scalar) => {
                    members.insert(&*scalar.text, value);
                }
                _ => return Err(Error::Key { line: key.line }),
            }
        }
        Ok(members)
    }

    /// The value at the end of a path of names, if there is one.
    pub fn at(&self, path: &[&str]) -> Option<&Node<'t>> {
        path.iter().try_fold(self, |node, name| node.members().ok()?.remove(name)).filter(|node| !node.is_null())
    }

    /// Converts the node to JSON for a field with this schema.
    pub fn value(&self, schema: Option<&Schema>) -> Result<Value, Error> {
        match self.kind() {
            Kind::Scalar(scalar) => {
                let infinite = || Error::Infinite { line: self.line, text: scalar.text.as_ref().to_owned() };
                scalar.value(schema.map(Schema::ty)).ok_or_else(infinite)
            }
            Kind::List(items) => {
                let schema = schema.and_then(Schema::items);
                items.iter().map(|item| item.value(schema)).collect::<Result<_, _>>().map(Value::Array)
            }
            _ => {
                let member = |(name, member): (&str, &Node<'_>)| {
                    Ok::<_, Error>((name.to_owned(), member.value(schema.and_then(|schema| schema.field(name)))?))
                };
                self.members()?.into_iter().map(member).collect::<Result<_, _>>().map(Value::Object)
            }
        }
    }

    /// One-line flow form for a reader that knows the schema: JSON, except for scalars whose type depends on the
    /// schema. `kept` filters the members of each mapping.
    pub fn flow(&self, kept: &dyn Fn(&[&str]) -> bool) -> Result<String, Error> {
        let mut line = String::new();
        self.write_flow(&mut Vec::new(), kept, &mut line)?;
        Ok(line)
    }

    fn write_flow<'n>(
        &'n self,
        path: &mut Vec<&'n str>,
        kept: &dyn Fn(&[&str]) -> bool,
        line: &mut String,
    ) -> Result<(), Error> {
        match self.kind() {
            Kind::Scalar(scalar) if scalar.is_yaml_1_1_only() => line.push_str(&scalar.text),
            Kind::Scalar(_) => write!(line, "{}", self.value(None)?).unwrap_or_default(),
            Kind::List(items) => {
                line.push('[');
                path.push("[]");
                for (index, item) in items.iter().enumerate() {
                    line.push_str(if index > 0 { ", " } else { "" });
                    item.write_flow(path, kept, line)?;
                }
                path.pop();
                line.push(']');
            }
            _ => {
                let mut between = "{";
                for (name, member) in self.members()? {
                    path.push(name);
                    if kept(path) {
                        write!(line, "{between}{}: ", Value::from(name)).unwrap_or_default();
                        member.write_flow(path, kept, line)?;
                        between = ", ";
                    }
                    path.pop();
                }
                line.push_str(if between == "{" { "{}" } else { "}" });
            }
        }
        Ok(())
    }

    /// The first key that a mapping has twice.
    pub fn duplicate(&self) -> Option<Error> {
        match &self.kind {
            Kind::Scalar(_) => None,
            Kind::List(items) => items.iter().find_map(Node::duplicate),
            Kind::Map(pairs) => {
                let mut seen = HashSet::new();
                pairs.iter().find_map(|(key, value)| {
                    let twice = key.text().ok().filter(|text| !seen.insert(*text));
                    let error = twice.map(|key_text| Error::Duplicate { line: key.line, key: key_text.to_owned() });
                    error.or_else(|| value.duplicate())
                })
            }
            // An aliased node is checked only at its anchor.
            Kind::Shared(node) => (node.line == self.line).then(|| node.duplicate())?,
        }
    }
}

/// The later of two equal keys wins. The smaller map is merged into the larger, so that nested merges do not move all
/// members at each level.
fn add<K: Ord, V>(members: &mut BTreeMap<K, V>, mut later: BTreeMap<K, V>) {
    if members.len() < later.len() {
        std::mem::swap(members, &mut later);
        for (name, member) in later {
            members.entry(name).or_insert(member);
        }
    } else {
        members.extend(later);
    }
}
