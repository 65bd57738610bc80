//! Percent-decodes paths for matching. Decoded text is never sent or decoded again: [`DecodedPath`] maps a match back to
//! the client's spelling.

use std::borrow::Cow;
use std::ops::Range;

/// The byte of the `%XX` that starts the text.
fn escaped_byte(text: &str) -> Option<u8> {
    let &[b'%', high, low, ..] = text.as_bytes() else { return None };
    let digit = |byte: u8| char::from(byte).to_digit(16);
    u8::try_from(digit(high)? * 16 + digit(low)?).ok()
}

/// The character whose percent-encoded UTF-8 starts the text. It takes three bytes of the text for each of its own.
pub(super) fn escaped_char(text: &str) -> Option<char> {
    let mut bytes = [0; 4];
    for at in 0..bytes.len() {
        bytes[at] = escaped_byte(text.get(3 * at..)?)?;
        if let Ok(decoded) = str::from_utf8(&bytes[..=at]) {
            return decoded.chars().next();
        }
    }
    None
}

/// Calls `emit` with each decoded character and its position in `path`.
fn decode_each(path: &str, stays_encoded: impl Fn(char) -> bool, mut emit: impl FnMut(char, usize)) {
    let mut at = 0;
    while let Some(first) = path[at..].chars().next() {
        let rest = &path[at..];
        if let Some(char) = escaped_char(rest).filter(|char| !stays_encoded(*char)) {
            emit(char, at);
            at += 3 * char.len_utf8();
        } else if escaped_byte(rest).is_some() {
            rest[..3].chars().zip(at..).for_each(|(char, at)| emit(char.to_ascii_uppercase(), at));
            at += 3;
        } else {
            emit(first, at);
            at += first.len_utf8();
        }
    }
}

/// Decodes a path once. The selected characters, and bytes that are not UTF-8, stay encoded, in upper case.
pub(super) fn decode(path: &str, stays_encoded: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !path.contains('%') {
        return Cow::Borrowed(path);
    }
    let mut text = String::with_capacity(path.len());
    decode_each(path, stays_encoded, |char, _| text.push(char));
    Cow::Owned(text)
}

/// A path for the patterns of rewrites. It is canonical, except that `%2F` stays within its segment.
pub(crate) struct DecodedPath<'a> {
    original: &'a str,
    text: Cow<'a, str>,
    /// The position in `original` of each byte of `text`, and of its end. Empty if nothing is encoded.
    positions: Vec<usize>,
}

impl<'a> DecodedPath<'a> {
    pub(crate) fn new(original: &'a str) -> Self {
        if !original.contains('%') {
            return Self::verbatim(original);
        }
        let (mut text, mut positions) = (String::new(), Vec::new());
        decode_each(
            original,
            |char| char == '/' || char.is_control(),
            |char, at| {
                text.push(char);
                positions.resize(text.len(), at);
            },
        );
        positions.push(original.len());
        Self { original, text: Cow::Owned(text), positions }
    }

    /// For text that is not a path, and is matched as it is.
    pub(crate) fn verbatim(original: &'a str) -> Self {
        Self { original, text: Cow::Borrowed(original), positions: Vec::new() }
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.text
    }

    /// The client's spelling of a range of [`Self::as_str`].
    pub(crate) fn original(&self, range: Range<usize>) -> &'a str {
        let position = |at: usize| self.positions.get(at).copied().unwrap_or(at);
        self.original.get(position(range.start)..position(range.end)).unwrap_or_default()
    }

    /// The client's spelling of what follows a decoded prefix.
    pub(crate) fn strip_prefix(&self, prefix: &str) -> Option<&'a str> {
        self.text.starts_with(prefix).then(|| self.original(prefix.len()..self.text.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_decoded_text_to_the_original_spelling() {
        let path = DecodedPath::new("/caf%c3%a9/é%40%2f%0a%e9%2541%");
        assert_eq!(path.as_str(), "/café/é@%2F%0A%E9%41%");
        assert_eq!(path.original(1..6), "caf%c3%a9");
        assert_eq!(path.strip_prefix("/café/é@"), Some("%2f%0a%e9%2541%"));
        assert_eq!(path.strip_prefix(path.as_str()), Some(""));
        assert_eq!(path.strip_prefix("/caf%"), None);
    }
}
