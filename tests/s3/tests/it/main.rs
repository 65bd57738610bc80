//! Snapshots of real servers in buckets of a real S3 server.
#![forbid(unsafe_code)]

mod backups;
mod bucket;
mod s3_variants;
