//! The harnesses of this crate's fuzz targets. Each returns whether the input was accepted.

use std::fs;
use std::path::Path;

use crate::Images;
use crate::images::RegistriesConfig;
pub use crate::images::registry::fuzz::registry_challenge;
pub use crate::libraries::fuzz::loader_cache;

/// Imports an image archive. Nothing may be written outside the image store.
pub fn image_archive(directory: &Path, archive: &[u8]) -> bool {
    let images = Images::open(directory.join("images"), RegistriesConfig::default()).expect("open an empty store");
    let records = images.import(archive);
    for record in records.iter().flatten() {
        assert!(images.get(&record.id).is_some());
    }
    assert_eq!(fs::read_dir(directory).expect("list the directory").count(), 1);
    records.is_ok()
}
