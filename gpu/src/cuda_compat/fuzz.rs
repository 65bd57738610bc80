//! The fuzz harness for the ELF note of an image's `libcuda`.

use std::fs::{self, File};
use std::path::Path;

use super::note;

/// The note must not be larger than the file.
pub fn compat_library(directory: &Path, input: &[u8]) -> bool {
    let path = directory.join("libcuda.so");
    fs::write(&path, input).expect("write the library");
    let Ok(Some(note)) = note::read(&File::open(path).expect("open the library")) else { return false };
    assert!(note.cuda.len() + note.branches.len() + note.brands.len() < input.len());
    true
}
