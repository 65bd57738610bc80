//! The parser, which builds the AST from tokens. Macros are parsed as calls and expanded by the checker. Depth is
//! limited, so code that walks the tree may recurse.

use crate::lexer::{Failure, Spanned, Token, shared, tokens};
use crate::value::Value;

/// The nesting limit. Upstream allows 250 on growable stacks, but rk must fit in the remainder of a 2 MiB stack.
const MAX_DEPTH: u16 = 100;
/// The maximum number of characters in an expression, as upstream.
const MAX_LENGTH: usize = 100_000;

#[derive(Debug)]
pub(crate) struct Ast {
    /// The byte offset of the operator or name.
    pub(crate) at: u32,
    depth: u16,
    pub(crate) kind: Kind,
}

#[derive(Debug)]
pub(crate) enum Kind {
    Literal(Value<'static>),
    Name(String),
    Select {
        of: Box<Ast>,
        field: String,
        optional: bool,
    },
    /// A call. Operators use their names from error messages, such as `_==_`.
    Call {
        target: Option<Box<Ast>>,
        name: String,
        args: Vec<Ast>,
    },
    /// The flag marks optional elements, written with `?`.
    List(Vec<(bool, Ast)>),
    Map(Vec<(bool, Ast, Ast)>),
    Object {
        name: String,
        fields: Vec<(bool, String, Ast)>,
    },
}

pub(crate) fn parse(source: &str) -> Result<Ast, Failure> {
    let length = source.chars().count();
    if length > MAX_LENGTH {
        return Err((0, format!("expression code point size exceeds limit: size: {length}, limit {MAX_LENGTH}")));
    }
    let mut parser = Parser { source, tokens: tokens(source)?, next: 0, depth: 0 };
    let ast = parser.expression()?;
    match parser.peek() {
        Token::End => Ok(ast),
        _ => Err(parser.unexpected("<EOF>")),
    }
}

struct Parser<'s> {
    source: &'s str,
    tokens: Vec<Spanned>,
    next: usize,
    depth: u16,
}

/// Binary operators: precedence, token and function name.
const BINARY: [(u8, &str, &str); 14] = [
    (1, "||", "_||_"),
    (2, "&&", "_&&_"),
    (3, "<", "_<_"),
    (3, "<=", "_<=_"),
    (3, ">", "_>_"),
    (3, ">=", "_>=_"),
    (3, "==", "_==_"),
    (3, "!=", "_!=_"),
    (3, "in", "@in"),
    (4, "+", "_+_"),
    (4, "-", "_-_"),
    (5, "*", "_*_"),
    (5, "/", "_/_"),
    (5, "%", "_%_"),
];

impl Parser<'_> {
    fn peek(&self) -> &Token {
        self.tokens.get(self.next).map_or(&Token::End, |spanned| &spanned.token)
    }

    fn at(&self) -> u32 {
        self.tokens.get(self.next).map_or(0, |spanned| spanned.at)
    }

    fn take(&mut self, mark: &str) -> bool {
        let found = matches!(self.peek(), Token::Mark(next) if *next == mark);
        self.next += usize::from(found);
        found
    }

    fn expect(&mut self, mark: &str) -> Result<(), Failure> {
        if self.take(mark) { Ok(()) } else { Err(self.unexpected(&format!("'{mark}'"))) }
    }

    fn unexpected(&self, expected: &str) -> Failure {
        let found = self.tokens.get(self.next).filter(|spanned| spanned.token != Token::End);
        let found = found.map_or("<EOF>", |spanned| &self.source[spanned.at as usize..spanned.end as usize]);
        (self.at(), format!("Syntax error: mismatched input '{found}' expecting {expected}"))
    }

    fn node(&self, at: u32, kind: Kind) -> Result<Ast, Failure> {
        let depth = 1 + match &kind {
            Kind::Literal(_) | Kind::Name(_) => 0,
            Kind::Select { of, .. } => of.depth,
            Kind::Call { target, args, .. } => deepest(target.as_deref().into_iter().chain(args)),
            Kind::List(elements) => deepest(elements.iter().map(|(_, value)| value)),
            Kind::Map(entries) => deepest(entries.iter().flat_map(|(_, key, value)| [key, value])),
            Kind::Object { fields, .. } => deepest(fields.iter().map(|(.., value)| value)),
        };
        if depth > MAX_DEPTH { Err(too_deep(at)) } else { Ok(Ast { at, depth, kind }) }
    }

    fn call(&self, at: u32, name: &str, args: Vec<Ast>) -> Result<Ast, Failure> {
        self.node(at, Kind::Call { target: None, name: name.to_owned(), args })
    }

    fn expression(&mut self) -> Result<Ast, Failure> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(too_deep(self.at()));
        }
        let condition = self.binary(1)?;
        let at = self.at();
        let ast = if self.take("?") {
            let then = self.binary(1)?;
            self.expect(":")?;
            let or = self.expression()?;
            self.call(at, "_?_:_", vec![condition, then, or])?
        } else {
            condition
        };
        self.depth -= 1;
        Ok(ast)
    }

    fn binary(&mut self, least: u8) -> Result<Ast, Failure> {
        let mut left = self.unary()?;
        let mut chain = 0;
        loop {
            let text = match self.peek() {
                Token::Mark(mark) => *mark,
                Token::Name(name) if name == "in" => "in",
                _ => return Ok(left),
            };
            let operator = BINARY.iter().find(|(strength, mark, _)| *strength >= least && *mark == text);
            let Some((strength, _, name)) = operator else { return Ok(left) };
            let at = self.at();
            self.next += 1;
            let right = self.binary(strength + 1)?;
            // `a || b || c` is one call, so that long chains do not nest.
            match &mut left.kind {
                Kind::Call { args, .. } if chain == *strength => {
                    left.depth = left.depth.max(right.depth + 1);
                    args.push(right);
                }
                _ => left = self.call(at, name, vec![left, right])?,
            }
            chain = if *strength < 3 { *strength } else { 0 };
        }
    }

    fn unary(&mut self) -> Result<Ast, Failure> {
        let at = self.at();
        let (name, mark) = match self.peek() {
            Token::Mark("!") => ("!_", "!"),
            Token::Mark("-") => ("-_", "-"),
            _ => return self.member(),
        };
        let mut count = 0;
        while self.take(mark) {
            count += 1;
        }
        if mark == "-" && matches!(self.peek(), Token::Int(_) | Token::Double(_)) {
            // The sign belongs to the number: the smallest integer has no positive counterpart.
            self.next -= 1;
            count -= 1;
        }
        let operand = self.member()?;
        // Pairs of operators cancel out, as in upstream's parser.
        if count % 2 == 1 { self.call(at, name, vec![operand]) } else { Ok(operand) }
    }

    fn member(&mut self) -> Result<Ast, Failure> {
        let mut of = self.primary()?;
        loop {
            let at = self.at();
            if self.take(".") {
                let field = self.name()?;
                let open = self.at();
                of = if self.take("(") {
                    let args = self.args()?;
                    self.node(open, Kind::Call { target: Some(Box::new(of)), name: field, args })?
                } else {
                    self.node(at, Kind::Select { of: Box::new(of), field, optional: false })?
                };
            } else if self.take(".?") {
                let field = self.name()?;
                of = self.node(at, Kind::Select { of: Box::new(of), field, optional: true })?;
            } else if self.take("[") {
                let name = if self.take("?") { "_[?_]" } else { "_[_]" };
                let index = self.expression()?;
                self.expect("]")?;
                of = self.call(at, name, vec![of, index])?;
            } else if let Some(name) = self.object_name(&of) {
                of = self.object(name)?;
            } else {
                return Ok(of);
            }
        }
    }

    /// The name before `{`, such as `Object.spec`.
    fn object_name(&self, of: &Ast) -> Option<String> {
        if matches!(self.peek(), Token::Mark("{")) { qualified(of) } else { None }
    }

    fn object(&mut self, name: String) -> Result<Ast, Failure> {
        let at = self.at();
        self.expect("{")?;
        let mut fields = Vec::new();
        while !self.take("}") {
            let optional = self.take("?");
            let field = self.name()?;
            self.expect(":")?;
            fields.push((optional, field, self.expression()?));
            if !self.take(",") {
                self.expect("}")?;
                break;
            }
        }
        self.node(at, Kind::Object { name, fields })
    }

    fn name(&mut self) -> Result<String, Failure> {
        match self.peek() {
            Token::Name(name) if !matches!(name.as_str(), "in" | "true" | "false" | "null") => {
                let name = name.clone();
                self.next += 1;
                Ok(name)
            }
            _ => Err(self.unexpected("IDENTIFIER")),
        }
    }

    fn args(&mut self) -> Result<Vec<Ast>, Failure> {
        let mut args = Vec::new();
        if self.take(")") {
            return Ok(args);
        }
        loop {
            args.push(self.expression()?);
            if !self.take(",") {
                self.expect(")")?;
                return Ok(args);
            }
        }
    }

    fn primary(&mut self) -> Result<Ast, Failure> {
        let at = self.at();
        if self.take("(") {
            let inner = self.expression()?;
            self.expect(")")?;
            return Ok(inner);
        }
        if self.take("[") {
            return self.list(at);
        }
        if self.take("{") {
            return self.map(at);
        }
        if let Token::Name(name) = self.peek()
            && !matches!(name.as_str(), "true" | "false" | "null")
        {
            return self.global(at);
        }
        let leading_dot = self.take(".");
        if leading_dot {
            return self.global(at);
        }
        let literal = self.literal()?;
        self.node(at, Kind::Literal(literal))
    }

    fn global(&mut self, at: u32) -> Result<Ast, Failure> {
        let name = self.name()?;
        let open = self.at();
        if self.take("(") {
            let args = self.args()?;
            return self.node(open, Kind::Call { target: None, name, args });
        }
        if crate::field_escaping::is_reserved(&name) {
            return Err((at, format!("reserved identifier: {name}")));
        }
        self.node(at, Kind::Name(name))
    }

    fn list(&mut self, at: u32) -> Result<Ast, Failure> {
        let mut elements = Vec::new();
        while !self.take("]") {
            let optional = self.take("?");
            elements.push((optional, self.expression()?));
            if !self.take(",") {
                self.expect("]")?;
                break;
            }
        }
        self.node(at, Kind::List(elements))
    }

    fn map(&mut self, at: u32) -> Result<Ast, Failure> {
        let mut entries = Vec::new();
        while !self.take("}") {
            let optional = self.take("?");
            let key = self.expression()?;
            self.expect(":")?;
            entries.push((optional, key, self.expression()?));
            if !self.take(",") {
                self.expect("}")?;
                break;
            }
        }
        self.node(at, Kind::Map(entries))
    }

    fn literal(&mut self) -> Result<Value<'static>, Failure> {
        let at = self.at();
        let negative = self.take("-");
        let value = match self.peek() {
            Token::Name(name) if name == "true" => Value::Bool(true),
            Token::Name(name) if name == "false" => Value::Bool(false),
            Token::Name(name) if name == "null" => Value::Null,
            Token::Int(digits) => {
                Value::Int(integer(digits, negative).ok_or_else(|| (at, "invalid int literal".to_owned()))?)
            }
            Token::Uint(digits) => {
                let (digits, radix) = radix(digits);
                Value::Uint(u64::from_str_radix(digits, radix).map_err(|_| (at, "invalid uint literal".to_owned()))?)
            }
            Token::Double(value) => Value::Double(if negative { -value } else { *value }),
            Token::String(text) => Value::String(shared(text)),
            Token::Bytes(bytes) => Value::Bytes(bytes.as_slice().into()),
            _ => {
                return Err(self.unexpected(
                    "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}",
                ));
            }
        };
        self.next += 1;
        Ok(value)
    }
}

fn too_deep(at: u32) -> Failure {
    (at, format!("expression recursion limit exceeded: {MAX_DEPTH}"))
}

fn deepest<'a>(of: impl IntoIterator<Item = &'a Ast>) -> u16 {
    of.into_iter().map(|ast| ast.depth).max().unwrap_or(0)
}

fn radix(digits: &str) -> (&str, u32) {
    digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")).map_or((digits, 10), |digits| (digits, 16))
}

fn integer(digits: &str, negative: bool) -> Option<i64> {
    let (digits, radix) = radix(digits);
    let value = i128::from(u64::from_str_radix(digits, radix).ok()?);
    i64::try_from(if negative { -value } else { value }).ok()
}

/// Returns `a.b.c` if the AST is only a dotted name.
pub(crate) fn qualified(ast: &Ast) -> Option<String> {
    match &ast.kind {
        Kind::Name(name) => Some(name.clone()),
        Kind::Select { of, field, optional: false } => {
            let mut name = qualified(of)?;
            name.push('.');
            name.push_str(field);
            Some(name)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_nesting_of_every_construct() {
        for (open, middle, close) in
            [("(", "1", ")"), ("[", "", "]"), ("-(", "1", ")"), ("{1:", "2", "}"), ("f(", "", ")")]
        {
            let text = format!("{}{middle}{}", open.repeat(40_000 / open.len()), close.repeat(40_000 / open.len()));
            assert!(parse(&text).unwrap_err().1.contains("recursion limit exceeded"), "{open}");
        }
        assert!(parse(&format!("a{}", ".b".repeat(40_000))).unwrap_err().1.contains("recursion limit"));
        assert!(parse(&format!("{}a", "!".repeat(90_000))).is_ok());
        assert!(parse(&vec!["a"; 9000].join(" && ")).is_ok());
    }

    #[test]
    fn syntax_errors_name_the_expected_token() {
        assert_eq!(parse("a == ").unwrap_err().0, 5);
        assert!(parse("a b").unwrap_err().1.starts_with("Syntax error: mismatched input 'b' expecting"));
        assert!(parse("f(a").unwrap_err().1.contains("'<EOF>' expecting ')'"));
        assert_eq!(parse("for").unwrap_err().1, "reserved identifier: for");
        assert!(parse("'abc").unwrap_err().1.contains("token recognition error at: ''abc'"));
    }
}
