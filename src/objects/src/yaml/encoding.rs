//! Text decoding: UTF-8 with or without a byte-order mark, and UTF-16 of either byte order (PowerShell's `>`).

use std::borrow::Cow;

use super::Error;

/// The text of a file or body, without byte-order marks.
pub fn text(bytes: &[u8]) -> Result<Cow<'_, str>, Error> {
    if let Some(order) = utf16(bytes) {
        let units = units(bytes, order);
        let text = String::from_utf16(&units).map_err(|_| Error::Encoding { line: 1 })?;
        return Ok(Cow::Owned(without_marks(&text).into_owned()));
    }
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(without_marks(text)),
        Err(error) => {
            let before = &bytes[..error.valid_up_to()];
            Err(Error::Encoding { line: 1 + before.iter().filter(|byte| **byte == b'\n').count() })
        }
    }
}

/// Like [`text`], but replaces invalid bytes, as `kubectl` does, so that a Latin-1 comment is harmless.
pub fn lossy_text(bytes: &[u8]) -> Cow<'_, str> {
    match utf16(bytes) {
        Some(order) => Cow::Owned(without_marks(&String::from_utf16_lossy(&units(bytes, order))).into_owned()),
        None => match String::from_utf8_lossy(bytes) {
            Cow::Borrowed(text) => without_marks(text),
            Cow::Owned(text) => Cow::Owned(without_marks(&text).into_owned()),
        },
    }
}

type Order = fn([u8; 2]) -> u16;

/// Detects UTF-16 by its byte-order mark, or by the zero byte next to the first character, which UTF-8 text never has.
fn utf16(bytes: &[u8]) -> Option<Order> {
    match bytes {
        [0xff, 0xfe, ..] | [1..=u8::MAX, 0, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=u8::MAX, ..] => Some(u16::from_be_bytes),
        _ => None,
    }
}

fn units(bytes: &[u8], order: Order) -> Vec<u16> {
    bytes.chunks_exact(2).map(|pair| order([pair[0], pair[1]])).collect()
}

/// Concatenated files have byte-order marks in the middle.
fn without_marks(text: &str) -> Cow<'_, str> {
    let text = text.trim_start_matches('\u{feff}');
    if text.contains("\n\u{feff}") { Cow::Owned(text.replace("\n\u{feff}", "\n")) } else { Cow::Borrowed(text) }
}
