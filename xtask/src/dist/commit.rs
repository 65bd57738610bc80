//! The commit that is released. Its time is the only timestamp in a release.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, bail};

use super::programs;

pub(crate) struct Commit {
    /// The full hash, followed by `-dirty` if there are uncommitted changes.
    pub(crate) id: String,
    /// Seconds since the Unix epoch: the value of `SOURCE_DATE_EPOCH`.
    pub(super) time: u64,
    pub(super) rfc3339: String,
}

impl Commit {
    pub(crate) fn read(workspace: &Path) -> anyhow::Result<Self> {
        let git = |arguments: &[&str]| {
            programs::text(Command::new("git").current_dir(workspace).env("TZ", "UTC").args(arguments))
                .context("cannot read the commit; outside a Git checkout, use `cargo build --release`")
        };
        let date = "--date=format-local:%Y-%m-%dT%H:%M:%SZ";
        let line = git(&["log", "-1", "--no-show-signature", "--format=%H %ct %cd", date])?;
        let [hash, time, rfc3339] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            bail!("unexpected output of git log: {line}");
        };
        let mut id = hash.to_owned();
        if !git(&["status", "--porcelain", "--untracked-files=normal"])?.is_empty() {
            id.push_str("-dirty");
            eprintln!("warning: the checkout has uncommitted changes; the release is marked {id}");
        }
        Ok(Self { id, time: time.parse()?, rfc3339: rfc3339.to_owned() })
    }
}
