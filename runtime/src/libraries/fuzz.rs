//! The fuzz harness for an image's loader cache.

use super::cache::{Library, merge};

/// The merged cache must contain the new library, have a bounded size, and be stable.
pub fn loader_cache(input: &[u8]) -> bool {
    let path = "/usr/lib/libcuda.so.1";
    let library = || vec![Library { name: "libcuda.so.1".to_owned(), path: path.to_owned(), is_32_bit: false }];
    let (merged, minimal) = (merge(input, library()), merge(&[], library()));
    assert!(merged.windows(path.len()).any(|bytes| bytes == path.as_bytes()));
    assert!(merged.len() <= minimal.len() + 6 * input.len());
    // A cache whose entries share too much text is ignored.
    let again = merge(&merged, Vec::new());
    assert!(again == merged || again == merge(&[], Vec::new()));
    merged != minimal
}
