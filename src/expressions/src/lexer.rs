//! The lexer, which splits source text into tokens.

use crate::value::Text;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Token {
    Name(String),
    Int(String),
    Uint(String),
    Double(f64),
    String(String),
    Bytes(Vec<u8>),
    Mark(&'static str),
    End,
}

/// Punctuation tokens, longest first.
const PUNCTUATION: [&str; 27] = [
    "&&", "||", "==", "!=", "<=", ">=", ".?", "[", "]", "{", "}", "(", ")", ".", ",", "-", "!", "?", ":", "+", "*",
    "/", "%", "<", ">", "=", ";",
];

pub(crate) struct Spanned {
    pub(crate) at: u32,
    pub(crate) end: u32,
    pub(crate) token: Token,
}

pub(crate) type Failure = (u32, String);

/// Tokens of `source`, whose length is limited by the caller.
pub(crate) fn tokens(source: &str) -> Result<Vec<Spanned>, Failure> {
    let mut tokens = Vec::new();
    let mut lexer = Lexer { source, at: 0 };
    loop {
        lexer.skip_space();
        let at = lexer.at;
        let token = lexer.next()?;
        let end = token == Token::End;
        tokens.push(Spanned { at: offset(at), end: offset(lexer.at), token });
        if end {
            return Ok(tokens);
        }
    }
}

fn offset(at: usize) -> u32 {
    u32::try_from(at).unwrap_or(u32::MAX)
}

struct Lexer<'s> {
    source: &'s str,
    at: usize,
}

impl<'s> Lexer<'s> {
    fn rest(&self) -> &'s str {
        &self.source[self.at..]
    }

    fn skip_space(&mut self) {
        loop {
            let rest = self.rest();
            self.at += rest.len() - rest.trim_start_matches([' ', '\t', '\r', '\n', '\u{c}']).len();
            if !self.rest().starts_with("//") {
                return;
            }
            self.at += self.rest().find('\n').unwrap_or(self.rest().len());
        }
    }

    fn take(&mut self, length: usize) -> &'s str {
        let taken = &self.rest()[..length];
        self.at += length;
        taken
    }

    fn take_while(&mut self, accept: impl Fn(u8) -> bool) -> &'s str {
        let length = self.rest().bytes().take_while(|letter| accept(*letter)).count();
        self.take(length)
    }

    fn next(&mut self) -> Result<Token, Failure> {
        let rest = self.rest();
        let Some(first) = rest.bytes().next() else { return Ok(Token::End) };
        if let Some(token) = self.quoted()? {
            return Ok(token);
        }
        if first.is_ascii_digit() || first == b'.' && rest.as_bytes().get(1).is_some_and(u8::is_ascii_digit) {
            return self.number();
        }
        if first.is_ascii_alphabetic() || first == b'_' {
            return Ok(Token::Name(
                self.take_while(|letter| letter.is_ascii_alphanumeric() || letter == b'_').to_owned(),
            ));
        }
        let mark = PUNCTUATION.iter().find(|mark| rest.starts_with(**mark)).filter(|mark| !matches!(**mark, "=" | ";"));
        match mark {
            Some(mark) => {
                self.at += mark.len();
                Ok(Token::Mark(mark))
            }
            None => {
                let letter: String = rest.chars().take(1).collect();
                Err((offset(self.at), format!("Syntax error: token recognition error at: '{letter}'")))
            }
        }
    }

    fn number(&mut self) -> Result<Token, Failure> {
        let start = self.at;
        if self.rest().starts_with("0x") || self.rest().starts_with("0X") {
            self.at += 2;
            self.take_while(|letter| letter.is_ascii_hexdigit());
        } else {
            self.take_while(|letter| letter.is_ascii_digit());
            let digit = |text: &str| text.starts_with(|next: char| next.is_ascii_digit());
            let mut double = false;
            if self.rest().strip_prefix('.').is_some_and(digit) {
                double = true;
                self.at += 1;
                self.take_while(|letter| letter.is_ascii_digit());
            }
            let exponent = self.rest().strip_prefix(['e', 'E']);
            if let Some(exponent) = exponent.filter(|power| digit(power.strip_prefix(['+', '-']).unwrap_or(power))) {
                double = true;
                self.at += if digit(exponent) { 1 } else { 2 };
                self.take_while(|letter| letter.is_ascii_digit());
            }
            if double {
                let text = &self.source[start..self.at];
                return text
                    .parse()
                    .map(Token::Double)
                    .map_err(|_| (offset(start), "invalid double literal".to_owned()));
            }
        }
        let text = self.source[start..self.at].to_owned();
        if self.rest().starts_with(['u', 'U']) {
            self.at += 1;
            return Ok(Token::Uint(text));
        }
        Ok(Token::Int(text))
    }

    /// Lexes a string or bytes literal, if one starts here: prefixes `r` and `b` in any order, then one or three
    /// quotes.
    fn quoted(&mut self) -> Result<Option<Token>, Failure> {
        let rest = self.rest();
        let prefix = rest.bytes().take(2).take_while(|letter| matches!(letter, b'r' | b'R' | b'b' | b'B')).count();
        let (prefix, body) = rest.split_at(prefix);
        let Some(quote) = ["\"\"\"", "'''", "\"", "'"].into_iter().find(|quote| body.starts_with(quote)) else {
            return Ok(None);
        };
        let raw = prefix.contains(['r', 'R']);
        let bytes = prefix.contains(['b', 'B']);
        let start = self.at;
        self.at += prefix.len() + quote.len();
        let mut text = Vec::new();
        loop {
            let rest = self.rest();
            if rest.starts_with(quote) {
                self.at += quote.len();
                break;
            }
            match rest.chars().next() {
                Some('\\') if !raw => self.escape(bytes, &mut text)?,
                Some(letter) if quote.len() == 3 || !matches!(letter, '\n' | '\r') => {
                    text.extend_from_slice(self.take(letter.len_utf8()).as_bytes());
                }
                _ => {
                    let found: String = self.source[start..].chars().take(20).collect();
                    return Err((offset(start), format!("Syntax error: token recognition error at: '{found}'")));
                }
            }
        }
        if bytes {
            return Ok(Some(Token::Bytes(text)));
        }
        match String::from_utf8(text) {
            Ok(text) => Ok(Some(Token::String(text))),
            Err(_) => Err((offset(start), "invalid UTF-8 in string literal".to_owned())),
        }
    }

    fn escape(&mut self, bytes: bool, text: &mut Vec<u8>) -> Result<(), Failure> {
        let start = self.at;
        let invalid = || (offset(start), "unable to unescape string".to_owned());
        let letter = self.rest().as_bytes().get(1).copied().ok_or_else(invalid)?;
        let plain = match letter {
            b'a' => 7,
            b'b' => 8,
            b'f' => 12,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'v' => 11,
            b'\\' | b'\'' | b'"' | b'`' | b'?' => letter,
            _ => 0,
        };
        if plain != 0 {
            self.at += 2;
            text.push(plain);
            return Ok(());
        }
        let (skip, length, radix) = match letter {
            b'x' | b'X' => (2, 2, 16),
            b'u' if !bytes => (2, 4, 16),
            b'U' if !bytes => (2, 8, 16),
            b'0'..=b'3' => (1, 3, 8),
            _ => return Err(invalid()),
        };
        let digits = self.rest().get(skip..skip + length).ok_or_else(invalid)?;
        let code = u32::from_str_radix(digits, radix).map_err(|_| invalid())?;
        self.at += skip + length;
        if bytes {
            text.push(u8::try_from(code).map_err(|_| invalid())?);
        } else {
            let letter = char::from_u32(code).ok_or_else(invalid)?;
            text.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
        }
        Ok(())
    }
}

/// Wraps a literal's text so that all evaluations share it.
pub(crate) fn shared(text: &str) -> Text<'static> {
    Text::Shared(text.into())
}
