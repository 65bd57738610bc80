//! SHA-256 digests in the format that registries use.

use sha2::{Digest, Sha256};
use std::io::{self, Read};

/// Returns the digest of `data` as `sha256:<hex>`.
pub(super) fn sha256(data: &[u8]) -> String {
    finish(Sha256::new_with_prefix(data))
}

pub(super) fn finish(hasher: Sha256) -> String {
    let mut text = String::with_capacity(71);
    text.push_str("sha256:");
    for byte in hasher.finalize() {
        text.push(char::from_digit(u32::from(byte >> 4), 16).unwrap_or('0'));
        text.push(char::from_digit(u32::from(byte & 15), 16).unwrap_or('0'));
    }
    text
}

/// The hexadecimal part of a sha256 digest; `None` for anything else, so that it is safe as a file name.
pub(super) fn hex(digest: &str) -> Option<&str> {
    let hex = digest.strip_prefix("sha256:")?;
    (hex.len() == 64 && hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))).then_some(hex)
}

/// Returns each layer's ChainID, which identifies it together with all layers below it (OCI image-spec).
pub(super) fn chain_ids(diff_ids: &[String]) -> Vec<String> {
    let mut chain: Vec<String> = Vec::with_capacity(diff_ids.len());
    for diff_id in diff_ids {
        let next = match chain.last() {
            Some(below) => sha256(format!("{below} {diff_id}").as_bytes()),
            None => diff_id.clone(),
        };
        chain.push(next);
    }
    chain
}

/// A reader that hashes the bytes that pass through it.
pub(super) struct Hashing<R> {
    inner: R,
    hasher: Sha256,
    pub count: u64,
}

impl<R: Read> Hashing<R> {
    pub(super) fn new(inner: R) -> Self {
        Self { inner, hasher: Sha256::new(), count: 0 }
    }

    /// Reads the rest of the stream and returns the digest and length.
    pub(super) fn finish(mut self) -> io::Result<(String, u64)> {
        io::copy(&mut self, &mut io::sink())?;
        Ok((finish(self.hasher), self.count))
    }
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        self.count += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_lower_case_hexadecimal() {
        assert_eq!(sha256(b""), "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855");
    }

    #[test]
    fn only_valid_sha256_digests_become_file_names() {
        assert!(hex(&sha256(b"x")).is_some());
        for bad in ["sha256:..", "sha512:aa", "", "sha256:ZZ"] {
            assert_eq!(hex(bad), None, "{bad}");
        }
    }

    #[test]
    fn chain_id_depends_on_layer_order() {
        let (a, b) = (sha256(b"a"), sha256(b"b"));
        let ab = chain_ids(&[a.clone(), b.clone()]);
        assert_eq!(ab[0], a);
        assert_ne!(ab[1], chain_ids(&[b, a])[1]);
    }
}
