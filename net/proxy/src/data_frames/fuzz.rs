//! The fuzz harness for the count of DATA frames.

use super::Scanner;

/// Reads of `size` bytes must give the same count as a walk over the whole input.
pub fn data_frames(input: &[u8], size: usize) {
    let (mut expected, mut rest) = (0, input);
    while let Some((&[high, middle, low, kind, ..], payload)) = rest.split_first_chunk::<9>() {
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        expected += usize::from(kind == 0 && length > 0);
        rest = payload.get(length..).unwrap_or_default();
    }
    let mut scanner = Scanner::default();
    assert_eq!(input.chunks(size).map(|read| scanner.scan(read)).sum::<usize>(), expected);
}
