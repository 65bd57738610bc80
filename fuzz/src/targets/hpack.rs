//! Fuzzes the HPACK decoder. It must return fields or an error, respect the size limit, and return the same fields when
//! they are re-encoded as literals.

use http2::hpack::write_literal;
use storage::etcd::read_headers;

type Fields = Vec<(Vec<u8>, Vec<u8>)>;

/// The maximum decoded size of one block.
const MAX_HEADER_LIST_BYTES: usize = 256 << 10;

fn read(blocks: &[&[u8]]) -> (bool, Fields) {
    let mut fields = Fields::new();
    let good = read_headers(blocks.iter().copied(), |name, value| fields.push((name.to_vec(), value.to_vec())));
    (good, fields)
}

/// Each block is prefixed with a length byte; 255 means the rest of the input.
pub(super) fn run(input: &[u8]) -> bool {
    let mut blocks = Vec::new();
    let mut rest = input;
    while let Some((&length, behind)) = rest.split_first() {
        let length = if length == 255 { behind.len() } else { usize::from(length).min(behind.len()) };
        let (block, behind) = behind.split_at(length);
        blocks.push(block);
        rest = behind;
    }
    let (good, fields) = read(&blocks);
    let size: usize = fields.iter().map(|(name, value)| name.len() + value.len() + 32).sum();
    assert!(size <= MAX_HEADER_LIST_BYTES * blocks.len());
    let (good_again, ahead) = read(&blocks[..blocks.len() / 2]);
    assert!(fields.starts_with(&ahead) && (good_again || !good));
    let again: Vec<Vec<u8>> = fields
        .iter()
        .map(|(name, value)| {
            let mut block = vec![0x40];
            write_literal(&mut block, name);
            write_literal(&mut block, value);
            block
        })
        .collect();
    let again: Vec<&[u8]> = again.iter().map(Vec::as_slice).collect();
    assert_eq!(read(&again), (true, fields));
    good
}
