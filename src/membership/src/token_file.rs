//! Reads a join token from a file that an administrator saved, in UTF-8 or UTF-16 and with any line ends.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::Context;
use objects::yaml;
use pki::JoinToken;

const UTF8_BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The token in a file, without surrounding white space.
pub fn read(path: &Path) -> anyhow::Result<String> {
    let token = File::open(path).map_err(anyhow::Error::from).and_then(read_from);
    let token = token.with_context(|| format!("cannot read {}", path.display()))?;

    // This is not an error, because an existing cluster may have the quotes in its secret.
    if let Some(mistake) = mistake(&token) {
        tracing::warn!(file = %path.display(), "{mistake}");
    }

    Ok(token)
}

/// Describes a common mistake in the content of a token file, without revealing the token.
#[doc(hidden)]
pub fn mistake(token: &str) -> Option<&'static str> {
    match token.trim_start_matches('\u{feff}').chars().next() {
        None => Some("the token file is empty: write the token into it"),
        Some('"' | '\'' | '\u{201c}' | '\u{2018}') => Some(
            "the token file has quotes, which count as part of the token: remove them, unless the cluster was \
             created with them",
        ),
        Some(_) => None,
    }
}

/// Like [`read`], for standard input.
pub fn read_from(mut input: impl Read) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    let token = yaml::text(&bytes)?.trim().to_owned();
    if bytes.starts_with(UTF8_BYTE_ORDER_MARK) && !token.is_empty() && token.parse::<JoinToken>().is_err() {
        // Existing clusters have the mark in their secret, and removing it would change their token.
        tracing::warn!("the token file starts with a UTF-8 byte order mark, which counts as part of the secret");
        return Ok(String::from_utf8(bytes)?.trim().to_owned());
    }
    Ok(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_token_is_read_in_every_encoding() {
        let token = JoinToken::new(b"ca", "node", "secret").to_string();
        let marked = format!("\u{feff}{token}\r\n");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [format!("{token}\r").into_bytes(), marked.into_bytes(), utf16] {
            assert_eq!(read_from(bytes.as_slice()).unwrap(), token);
        }
    }

    #[test]
    fn byte_order_mark_stays_in_a_bare_secret() {
        assert_eq!(read_from("\u{feff}secret\r\n".as_bytes()).unwrap(), "\u{feff}secret");
        assert_eq!(read_from("\u{feff}\n".as_bytes()).unwrap(), "", "a mark alone is not a secret");
    }
}
