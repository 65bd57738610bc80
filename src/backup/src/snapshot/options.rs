//! The snapshot options as the user gave them, before validation.

use std::path::PathBuf;

/// The default of `--s3-region`.
pub const REGION: &str = "us-east-1";
/// The default of `--s3-part-size`.
pub const PART_SIZE: &str = "64Mi";
/// The default of `--s3-timeout`.
pub const TIMEOUT: &str = "5m";

/// The options of a server's scheduled snapshots. Each field holds the flag with the same name.
#[derive(Debug)]
pub struct ScheduleOptions {
    pub snapshot_interval: String,
    pub snapshot_retention: usize,
    pub snapshot_dir: Option<PathBuf>,
    pub s3: S3Options,
}

/// The S3 bucket that snapshots are copied to. Each field holds the flag with the same name.
#[derive(Debug)]
pub struct S3Options {
    pub s3: bool,
    pub s3_config_secret: Option<String>,
    pub s3_endpoint: Option<String>,
    pub s3_endpoint_ca: Option<PathBuf>,
    pub s3_insecure: bool,
    pub s3_bucket: Option<String>,
    pub s3_bucket_lookup: BucketLookup,
    pub s3_folder: Option<String>,
    pub s3_region: String,
    pub s3_access_key: Option<String>,
    pub s3_secret_key: Option<String>,
    pub s3_session_token: Option<String>,
    pub s3_part_size: String,
    pub s3_timeout: String,
}

/// How the bucket is addressed in URLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum BucketLookup {
    Auto,
    /// https://HOST/BUCKET/…
    Path,
    /// `https://BUCKET.HOST/…`
    Dns,
}

/// The output format of `rk snapshot ls`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Output {
    Table,
    Json,
}
