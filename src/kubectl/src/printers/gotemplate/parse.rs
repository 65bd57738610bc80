//! The template parser. It splits the source into text and actions, then tokenizes each action.

use serde_json::Value;

use super::{Base, Node, Operand, Pipeline, functions};

/// The nesting limit.
const MAX_DEPTH: usize = 100;

enum Part {
    Text(String),
    Action(Vec<Token>),
}

#[derive(Clone, Debug, PartialEq)]
enum Token {
    Word(String),
    Variable(String),
    /// `.name`, and whether it directly follows the previous token.
    Field(String, bool),
    Dot,
    Literal(Value),
    Punctuation(&'static str),
}

pub(super) fn template(text: &str) -> Result<Vec<Node>, String> {
    let parts = parts(text)?;
    let mut reader = Parser { parts: parts.into_iter() };
    match reader.nodes(0)? {
        (nodes, None) => Ok(nodes),
        (_, Some(end)) => Err(format!("unexpected {{{{{}}}}}", end.word)),
    }
}

/// Splits the source into text and actions. A dash inside the braces trims the adjacent whitespace.
fn parts(text: &str) -> Result<Vec<Part>, String> {
    let (mut parts, mut rest, mut trims) = (Vec::new(), text, false);
    loop {
        let (before, action) = match rest.split_once("{{") {
            Some((before, action)) => (before, Some(action)),
            None => (rest, None),
        };
        let before = if trims { before.trim_start() } else { before };
        let blank = char::is_whitespace;
        let trims_before =
            action.and_then(|action| action.strip_prefix('-')).is_some_and(|action| action.starts_with(blank));
        let before = if trims_before { before.trim_end() } else { before };
        if !before.is_empty() {
            parts.push(Part::Text(before.to_owned()));
        }
        let Some(action) = action else { return Ok(parts) };
        let action = if trims_before { &action[1..] } else { action };
        let end = end_of(action).ok_or("unclosed action")?;
        let inner = &action[..end];
        rest = &action[end + 2..];
        trims = inner.strip_suffix('-').is_some_and(|inner| inner.ends_with(blank));
        let inner = if trims { &inner[..inner.len() - 1] } else { inner }.trim();
        if !inner.starts_with("/*") {
            parts.push(Part::Action(tokens(inner)?));
        }
    }
}

/// Finds the end of an action, ignoring braces in strings and comments.
fn end_of(action: &str) -> Option<usize> {
    if action.trim_start().starts_with("/*") {
        let comment = action.find("*/")?;
        return action[comment..].find("}}").map(|at| comment + at);
    }
    let (mut quote, mut escaped) = (None::<char>, false);
    for (at, sign) in action.char_indices() {
        match quote {
            _ if escaped => escaped = false,
            Some(open) if sign == '\\' && open != '`' => escaped = true,
            Some(open) if sign == open => quote = None,
            Some(_) => {}
            None if matches!(sign, '"' | '\'' | '`') => quote = Some(sign),
            None if action[at..].starts_with("}}") => return Some(at),
            None => {}
        }
    }
    None
}

fn is_name(sign: char) -> bool {
    sign.is_alphanumeric() || sign == '_'
}

fn tokens(action: &str) -> Result<Vec<Token>, String> {
    let (mut tokens, mut rest) = (Vec::new(), action);
    let mut joined = false;
    while let Some(first) = rest.chars().next() {
        let name = |text: &str| text.find(|sign: char| !is_name(sign)).unwrap_or(text.len());
        let (token, length) = match first {
            sign if sign.is_whitespace() => {
                rest = &rest[sign.len_utf8()..];
                joined = false;
                continue;
            }
            '.' if rest[1..].starts_with(|sign: char| is_name(sign) && !sign.is_ascii_digit()) => {
                let end = 1 + name(&rest[1..]);
                (Token::Field(rest[1..end].to_owned(), joined), end)
            }
            '.' => (Token::Dot, 1),
            '$' => {
                let end = 1 + name(&rest[1..]);
                (Token::Variable(rest[1..end].to_owned()), end)
            }
            '"' | '`' | '\'' => literal(rest, first)?,
            _ if rest.starts_with(":=") => (Token::Punctuation(":="), 2),
            '=' => (Token::Punctuation("="), 1),
            '|' => (Token::Punctuation("|"), 1),
            '(' => (Token::Punctuation("("), 1),
            ')' => (Token::Punctuation(")"), 1),
            ',' => (Token::Punctuation(","), 1),
            sign if sign.is_ascii_digit() || sign == '-' || sign == '+' => {
                let end = rest.find(|sign: char| !is_name(sign) && !".+-".contains(sign)).unwrap_or(rest.len());
                let number = rest[..end].trim_start_matches('+');
                let number = serde_json::from_str(number).ok().filter(Value::is_number);
                (Token::Literal(number.ok_or_else(|| format!("bad number syntax: {:?}", &rest[..end]))?), end)
            }
            sign if is_name(sign) => {
                let end = name(rest);
                let token = match &rest[..end] {
                    "true" => Token::Literal(true.into()),
                    "false" => Token::Literal(false.into()),
                    "nil" => Token::Literal(Value::Null),
                    word => Token::Word(word.to_owned()),
                };
                (token, end)
            }
            other => return Err(format!("unexpected {other:?} in command")),
        };
        joined = matches!(token, Token::Field(..) | Token::Variable(_) | Token::Punctuation(")"));
        tokens.push(token);
        rest = &rest[length..];
    }
    Ok(tokens)
}

/// Parses a quoted string. Returns it with its length including the quotes.
fn literal(text: &str, quote: char) -> Result<(Token, usize), String> {
    let mut signs = text.char_indices().skip(1);
    let mut value = String::new();
    while let Some((at, sign)) = signs.next() {
        match sign {
            _ if sign == quote => return Ok((Token::Literal(value.into()), at + 1)),
            '\\' if quote != '`' => value.push(match signs.next().map(|(_, sign)| sign) {
                Some('n') => '\n',
                Some('t') => '\t',
                Some('r') => '\r',
                Some(other @ ('\\' | '"' | '\'')) => other,
                _ => return Err("unknown escape sequence in quoted string".to_owned()),
            }),
            _ => value.push(sign),
        }
    }
    Err("unterminated quoted string".to_owned())
}

struct Parser {
    parts: std::vec::IntoIter<Part>,
}

/// The action that ended a list of nodes: `end`, or `else` with its remaining tokens.
struct End {
    word: String,
    rest: Vec<Token>,
}

type Branches = (Pipeline, Vec<Node>, Vec<Node>);

impl Parser {
    fn nodes(&mut self, depth: usize) -> Result<(Vec<Node>, Option<End>), String> {
        if depth > MAX_DEPTH {
            return Err("template is nested too deeply".to_owned());
        }
        let mut nodes = Vec::new();
        while let Some(part) = self.parts.next() {
            let tokens = match part {
                Part::Text(text) => {
                    nodes.push(Node::Text(text));
                    continue;
                }
                Part::Action(tokens) => tokens,
            };
            let word = if let Some(Token::Word(word)) = tokens.first() { word.clone() } else { String::new() };
            let rest = tokens.get(1..).unwrap_or_default();
            if word == "end" || word == "else" {
                return Ok((nodes, Some(End { word, rest: rest.to_vec() })));
            }
            nodes.push(match word.as_str() {
                "break" => Node::Break,
                "continue" => Node::Continue,
                "if" | "with" | "range" => self.block(&word, rest, depth)?,
                "define" | "template" | "block" => return Err(format!("{{{{{word}}}}} is not supported")),
                _ => Node::Print(pipeline(&tokens, depth)?),
            });
        }
        Ok((nodes, None))
    }

    fn block(&mut self, word: &str, tokens: &[Token], depth: usize) -> Result<Node, String> {
        let (pipeline, then, otherwise) = self.branches(tokens, depth)?;
        Ok(match word {
            "if" => Node::If(pipeline, then, otherwise),
            "with" => Node::With(pipeline, then, otherwise),
            _ => Node::Range(pipeline, then, otherwise),
        })
    }

    fn branches(&mut self, tokens: &[Token], depth: usize) -> Result<Branches, String> {
        let missing = || "unexpected EOF: {{end}} is missing".to_owned();
        let pipeline = pipeline(tokens, depth)?;
        let (then, end) = self.nodes(depth + 1)?;
        let end = end.ok_or_else(missing)?;
        if end.word == "end" {
            return Ok((pipeline, then, Vec::new()));
        }
        // `else if` shares the `end` of the outer `if`.
        match end.rest.split_first() {
            Some((Token::Word(word), rest)) if word == "if" || word == "with" => {
                return Ok((pipeline, then, vec![self.block(word, rest, depth + 1)?]));
            }
            Some(_) => return Err("unexpected arguments in {{else}}".to_owned()),
            None => {}
        }
        match self.nodes(depth + 1)? {
            (otherwise, Some(end)) if end.word == "end" => Ok((pipeline, then, otherwise)),
            (_, Some(_)) => Err("unexpected {{else}}".to_owned()),
            (_, None) => Err(missing()),
        }
    }
}

fn pipeline(tokens: &[Token], depth: usize) -> Result<Pipeline, String> {
    if depth > MAX_DEPTH {
        return Err("template is nested too deeply".to_owned());
    }
    let (mut pipeline, mut tokens) = (Pipeline::default(), tokens);
    let sets = |token: &Token| matches!(token, Token::Punctuation(":=" | "="));
    if let Some(at) = tokens.iter().position(sets) {
        for token in &tokens[..at] {
            match token {
                Token::Variable(name) => pipeline.names.push(name.clone()),
                Token::Punctuation(",") => {}
                _ => return Err("only variables can be assigned".to_owned()),
            }
        }
        pipeline.assigns = tokens[at] == Token::Punctuation("=");
        tokens = &tokens[at + 1..];
    }
    let mut command = Vec::new();
    while let Some((token, mut rest)) = tokens.split_first() {
        let operand = match token {
            Token::Punctuation("|") => {
                pipeline.commands.push(std::mem::take(&mut command));
                tokens = rest;
                continue;
            }
            Token::Punctuation("(") => {
                let end = closing(rest).ok_or("unclosed left paren")?;
                let group = self::pipeline(&rest[..end], depth + 1)?;
                rest = &rest[end + 1..];
                Operand::Path(Base::Group(group), Vec::new())
            }
            Token::Word(name) if functions::NAMES.contains(&name.as_str()) => Operand::Function(name.clone()),
            Token::Word(name) => return Err(format!("function \"{name}\" not defined")),
            Token::Variable(name) => Operand::Path(Base::Variable(name.clone()), Vec::new()),
            Token::Field(name, _) => Operand::Path(Base::Dot, vec![name.clone()]),
            Token::Dot => Operand::Path(Base::Dot, Vec::new()),
            Token::Literal(value) => Operand::Literal(value.clone()),
            Token::Punctuation(sign) => return Err(format!("unexpected {sign:?} in operand")),
        };
        command.push(operand);
        while let (Some((Token::Field(name, true), after)), Some(Operand::Path(_, fields))) =
            (rest.split_first(), command.last_mut())
        {
            fields.push(name.clone());
            rest = after;
        }
        tokens = rest;
    }
    pipeline.commands.push(command);
    Ok(pipeline)
}

/// Finds the parenthesis that closes the group opened before these tokens.
fn closing(tokens: &[Token]) -> Option<usize> {
    let mut open = 1_usize;
    tokens.iter().position(|token| {
        match token {
            Token::Punctuation("(") => open += 1,
            Token::Punctuation(")") => open -= 1,
            _ => {}
        }
        open == 0
    })
}
