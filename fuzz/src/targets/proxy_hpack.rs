//! Fuzzes the proxy's HPACK string decoder. It must decode each string that the store's HPACK decoder accepts, with the
//! same result, and it must read the literals that it writes.

// The module is private to the proxy, and uses only the standard library.
#[path = "../../../net/proxy/src/target_encoding/hpack.rs"]
mod hpack;

use hpack::{Literal, read_integer, write_literal};
use storage::etcd::read_headers;

/// Decodes a string literal with the store's decoder, as the value of a field named `x`.
fn reference(literal: &[u8]) -> Option<Vec<u8>> {
    let block = [b"\x00\x01x".as_slice(), literal].concat();
    let mut decoded = None;
    let is_valid = read_headers(std::iter::once(block.as_slice()), |_, value| decoded = Some(value.to_vec()));
    decoded.filter(|_| is_valid)
}

pub(super) fn run(input: &[u8]) -> bool {
    for mask in [0x0f, 0x1f, 0x3f, 0x7f] {
        let mut rest = input;
        if read_integer(&mut rest, mask).is_some() {
            assert!((1..=5).contains(&(input.len() - rest.len())));
        }
    }

    let mut rest = input;
    if let Some(literal) = Literal::read(&mut rest) {
        let decoded = literal.decode();
        // The shortest Huffman code has five bits.
        assert!(decoded.as_ref().is_none_or(|decoded| decoded.len() <= literal.bytes.len() * 8 / 5));
        // The proxy also decodes strings with invalid padding, so only valid strings are compared.
        if let Some(expected) = reference(&input[..input.len() - rest.len()]) {
            assert_eq!(decoded.as_deref(), Some(expected.as_slice()));
        }
    }

    let mut written = Vec::new();
    write_literal(&mut written, input);
    let mut rest = written.as_slice();
    let decoded = Literal::read(&mut rest).and_then(|literal| literal.decode());
    assert_eq!(decoded.as_deref(), Some(input));
    assert!(rest.is_empty());
    Literal::read(&mut { input }).is_some()
}
