//! Text decoding: UTF-8 with or without a byte-order mark, and UTF-16 of either byte order (PowerShell's `>`).
//! Lines may end in LF, CRLF or CR.

use std::borrow::Cow;

use super::Error;

/// The text of a file or body, without byte-order marks, and with LF in place of each lone CR.
pub fn text(bytes: &[u8]) -> Result<Cow<'_, str>, Error> {
    if let Some(order) = utf16(bytes) {
        let units = units(bytes, order);
        let text = String::from_utf16(&units).map_err(|_| Error::Encoding { line: 1 })?;
        return Ok(Cow::Owned(normalized(&text).into_owned()));
    }
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(normalized(text)),
        Err(error) => {
            let before = lossy_text(&bytes[..error.valid_up_to()]);
            Err(Error::Encoding { line: 1 + before.matches('\n').count() })
        }
    }
}

/// Like [`text`], but replaces invalid bytes, as `kubectl` does, so that a Latin-1 comment is harmless.
pub fn lossy_text(bytes: &[u8]) -> Cow<'_, str> {
    match utf16(bytes) {
        Some(order) => Cow::Owned(normalized(&String::from_utf16_lossy(&units(bytes, order))).into_owned()),
        None => match String::from_utf8_lossy(bytes) {
            Cow::Borrowed(text) => normalized(text),
            Cow::Owned(text) => Cow::Owned(normalized(&text).into_owned()),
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

/// Removes byte-order marks, which concatenated files also have in the middle. Replaces each lone CR, which is a line
/// break in YAML and white space in JSON, so that later steps need to know only LF.
fn normalized(text: &str) -> Cow<'_, str> {
    let mut text = Cow::Borrowed(text.trim_start_matches('\u{feff}'));
    if text.split('\r').skip(1).any(|rest| !rest.starts_with('\n')) {
        text = Cow::Owned(text.replace("\r\n", "\n").replace('\r', "\n"));
    }
    if text.contains("\n\u{feff}") { Cow::Owned(text.replace("\n\u{feff}", "\n")) } else { text }
}
