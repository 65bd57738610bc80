//! The harnesses of this crate's fuzz targets. Each returns whether the input was accepted.

pub use crate::migrate::fuzz::{bolt_file, sqlite_files};
pub use crate::repository::fuzz::lock_file;
pub use crate::snapshot::s3::fuzz::s3_response;
