//! A zero-copy JSON tokenizer, for code that measures or converts a document without building a tree.
//!
//! It does not validate. Invalid input may be rejected or misread, but is never read out of bounds. Any input takes linear
//! time, and nothing recurses.

use std::borrow::Cow;

use crate::nesting;
use crate::protobuf::ProtobufError;

/// Reads the members, items and values of valid JSON from the store.
pub(crate) struct Scanner<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Scanner<'a> {
    pub(crate) fn new(json: &'a [u8]) -> Result<Scanner<'a>, ProtobufError> {
        let text = std::str::from_utf8(json).map_err(|error| ProtobufError::Json(error.valid_up_to()))?;
        Ok(Scanner { text, at: 0 })
    }

    fn malformed(&self) -> ProtobufError {
        ProtobufError::Json(self.at)
    }

    fn truncated(&self) -> ProtobufError {
        ProtobufError::Json(self.text.len())
    }

    /// The first byte of the next token.
    pub(crate) fn peek(&mut self) -> Result<u8, ProtobufError> {
        while let Some(byte) = self.text.as_bytes().get(self.at) {
            if !matches!(byte, b' ' | b'\n' | b'\r' | b'\t') {
                return Ok(*byte);
            }
            self.at += 1;
        }
        Err(self.malformed())
    }

    /// Consumes the next token if it is `byte`.
    pub(crate) fn consume_if(&mut self, byte: u8) -> Result<bool, ProtobufError> {
        let is = self.peek()? == byte;
        self.at += usize::from(is);
        Ok(is)
    }

    fn expect_byte(&mut self, byte: u8) -> Result<(), ProtobufError> {
        if self.consume_if(byte)? { Ok(()) } else { Err(self.malformed()) }
    }

    /// The next member name of an open object, or `None` after consuming the closing brace. `first` is true for the
    /// first call.
    pub(crate) fn member(&mut self, first: &mut bool) -> Result<Option<Cow<'a, str>>, ProtobufError> {
        if !self.item(b'}', first)? {
            return Ok(None);
        }
        let name = self.string()?;
        self.expect_byte(b':')?;
        Ok(Some(name))
    }

    /// Whether an open array has another item. Consumes the separator, or `close`.
    pub(crate) fn item(&mut self, close: u8, first: &mut bool) -> Result<bool, ProtobufError> {
        if self.consume_if(close)? {
            return Ok(false);
        }
        if !std::mem::take(first) {
            self.expect_byte(b',')?;
        }
        Ok(true)
    }

    /// A string's value.
    pub(crate) fn string(&mut self) -> Result<Cow<'a, str>, ProtobufError> {
        self.expect_byte(b'"')?;
        let begin = self.at;
        let escaped = self.skip_string()?;
        if escaped {
            let quoted = &self.text[begin - 1..self.at];
            return serde_json::from_str(quoted).map(Cow::Owned).map_err(|_| self.malformed());
        }
        Ok(Cow::Borrowed(&self.text[begin..self.at - 1]))
    }

    /// Advances past the closing quote. Returns whether the string contained an escape.
    fn skip_string(&mut self) -> Result<bool, ProtobufError> {
        let (end, escaped) = scan_string(self.text.as_bytes(), self.at).ok_or_else(|| self.truncated())?;
        self.at = end + 1;

        Ok(escaped)
    }

    /// Consumes the next value of any type and returns its text.
    pub(crate) fn value(&mut self) -> Result<&'a str, ProtobufError> {
        let first = self.peek()?;
        let begin = self.at;
        match first {
            b'"' => {
                self.at += 1;
                self.skip_string()?;
            }
            b'{' | b'[' => self.nested()?,
            b',' | b':' | b'}' | b']' => return Err(self.malformed()),
            _ => self.word(),
        }
        self.text.get(begin..self.at).ok_or(ProtobufError::Json(begin))
    }

    fn word(&mut self) {
        let rest = &self.text.as_bytes()[self.at..];
        let end = rest.iter().position(|byte| matches!(byte, b',' | b'}' | b']' | b' ' | b'\n' | b'\r' | b'\t'));
        self.at += end.unwrap_or(rest.len());
    }

    fn nested(&mut self) -> Result<(), ProtobufError> {
        let extent = nesting::measure(&self.text.as_bytes()[self.at..]).ok_or_else(|| self.truncated())?;
        self.at += extent.size;

        Ok(())
    }
}

/// The bytes outside strings, with their offsets. A string appears only as its opening quote. A string without a closing
/// quote extends to the end of `json`.
pub fn outside_strings(json: &[u8]) -> impl Iterator<Item = (usize, u8)> {
    OutsideStrings { json, at: 0 }
}

struct OutsideStrings<'a> {
    json: &'a [u8],
    at: usize,
}

impl Iterator for OutsideStrings<'_> {
    type Item = (usize, u8);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let offset = self.at;
        let byte = *self.json.get(offset)?;

        self.at += 1;
        if byte == b'"' {
            self.at = scan_string(self.json, self.at).map_or(self.json.len(), |(end, _)| end + 1);
        }

        Some((offset, byte))
    }
}

/// Splits the text after an opening quote at the closing quote, which is in neither part.
#[inline]
pub fn split_string(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let (end, _) = scan_string(text, 0)?;

    Some((&text[..end], &text[end + 1..]))
}

/// For the string whose content starts at `at`: the offset of its closing quote, and whether it contains an escape.
#[inline]
fn scan_string(json: &[u8], mut at: usize) -> Option<(usize, bool)> {
    let mut escaped = false;

    loop {
        match json.get(at)? {
            b'"' => return Some((at, escaped)),
            b'\\' => {
                escaped = true;
                at += 2;
            }
            _ => at = skip_plain_text(json, at + 1),
        }
    }
}

/// Advances to the next quote or backslash, or until fewer than eight bytes remain.
#[inline]
fn skip_plain_text(json: &[u8], mut at: usize) -> usize {
    while let Some(chunk) = json.get(at..).and_then(<[u8]>::first_chunk) {
        let found = find_quote_or_backslash(u64::from_le_bytes(*chunk));
        if found != 0 {
            return at + found.trailing_zeros() as usize / 8;
        }

        at += 8;
    }

    at
}

/// A mask whose lowest set bit is in the first of the eight bytes that is a quote or a backslash, or 0 if there is none.
/// A zero byte is detected by the borrow when 1 is subtracted.
#[inline]
fn find_quote_or_backslash(bytes: u64) -> u64 {
    const ONES: u64 = 0x0101_0101_0101_0101;
    let zero = |word: u64| word.wrapping_sub(ONES) & !word & (ONES << 7);
    zero(bytes ^ (ONES * 0x22)) | zero(bytes ^ (ONES * 0x5c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_end_at_their_own_quote() {
        for text in [
            "",
            "a",
            "12345678",
            "1234567\"",
            "\\",
            "\"\"\"\"\"\"\"\"\"",
            "1234567\\8\"9",
            "a\u{1F600}\n\u{7f}é",
            "\\\\\"",
        ] {
            let json = serde_json::to_string(&[text, "next"]).unwrap();
            let mut scanner = Scanner::new(json.as_bytes()).unwrap();
            assert!(scanner.consume_if(b'[').unwrap());
            let mut first = true;
            for expected in [text, "next"] {
                assert!(scanner.item(b']', &mut first).unwrap());
                assert_eq!(scanner.string().unwrap(), expected);
            }
            assert!(!scanner.item(b']', &mut first).unwrap());
        }
    }

    #[test]
    fn finds_escapes_and_quotes_at_every_offset() {
        for length in 0..20 {
            for middle in ["", r"\\", r#"\""#, "é#]"] {
                let content = format!("{0}{middle}{0}", "a".repeat(length));
                let rest = r#","the next string""#;
                let text = format!("{content}\"{rest}");

                assert_eq!(split_string(text.as_bytes()), Some((content.as_bytes(), rest.as_bytes())));
                assert_eq!(split_string(content.as_bytes()), None);
            }
        }
    }

    #[test]
    fn skips_strings_that_are_truncated_or_not_utf8() {
        let found: Vec<_> = outside_strings(b"[\"\xff]\",\"{\\").collect();

        assert_eq!(found, [(0, b'['), (1, b'"'), (5, b','), (6, b'"')]);
    }

    #[test]
    fn consumes_a_whole_value() {
        for value in [r#"{"a":[1,{"b":"]}\""}],"c":{}}"#, "[]", "-1.5e3", "null", r#""a,b""#] {
            let json = format!(" {value} ,");
            assert_eq!(Scanner::new(json.as_bytes()).unwrap().value().unwrap(), value);
        }
    }

    #[test]
    fn rejects_truncated_input() {
        for json in ["", " ", "\"", "\"\\", "\"\\\"", "{", "[\"", "{\"a\":[}", "\"aaaaaaaaaaaaaaaa"] {
            let mut scanner = Scanner::new(json.as_bytes()).unwrap();
            assert!(scanner.value().is_err(), "{json}");
        }
        assert_eq!(Scanner::new(b"\"\xff\"").err(), Some(ProtobufError::Json(1)));
    }
}
