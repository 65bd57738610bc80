//! The latest result of each check. The file is replaced atomically after each change.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::checks::Check;

#[derive(Serialize, Deserialize)]
pub(super) struct Outcome {
    pub(super) commit: String,
    pub(super) passed: bool,
    pub(super) seconds: u64,
    pub(super) input: Option<String>,
}

pub(super) struct Results {
    file: PathBuf,
    by_name: BTreeMap<String, Outcome>,
}

impl Results {
    pub(super) fn load(directory: &Path) -> anyhow::Result<Self> {
        let file = directory.join("results.json");
        let by_name = match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeMap::new()),
            read => read.and_then(|json| Ok(serde_json::from_slice(&json)?)),
        };
        let by_name = by_name.with_context(|| format!("cannot read {}; delete it to start again", file.display()))?;
        Ok(Self { file, by_name })
    }

    pub(super) fn has_passed(&self, name: &str, commit: &str) -> bool {
        self.by_name.get(name).is_some_and(|outcome| outcome.passed && outcome.commit == commit)
    }

    pub(super) fn is_for_another_input(&self, check: &Check) -> bool {
        check.input.is_some() && self.by_name.get(&check.name).is_some_and(|outcome| outcome.input != check.input)
    }

    pub(super) fn record(&mut self, name: &str, outcome: Outcome) -> anyhow::Result<()> {
        self.by_name.insert(name.to_owned(), outcome);
        self.save()
    }

    pub(super) fn forget(&mut self, name: &str) -> anyhow::Result<()> {
        self.by_name.remove(name);
        self.save()
    }

    fn save(&self) -> anyhow::Result<()> {
        let new = self.file.with_extension("new");
        let written = fs::write(&new, serde_json::to_vec_pretty(&self.by_name)?);
        let written =
            written.and_then(|()| fs::File::open(&new)?.sync_all()).and_then(|()| fs::rename(&new, &self.file));
        written.with_context(|| format!("cannot write {}", self.file.display()))
    }

    /// One row for each check. A result for another commit than `current` is marked.
    pub(super) fn table(&self, checks: &[Check], current: &str) -> String {
        let width = checks.iter().map(|check| check.name.len()).max().unwrap_or_default();
        let row = |name: &str, result: &str, commit: &str, duration: &str| {
            format!("{name:width$}  {result:7}  {commit:17}  {duration:>8}").trim_end().to_owned()
        };
        let rows = checks.iter().map(|check| match self.by_name.get(&check.name) {
            Some(Outcome { commit, passed, seconds, .. }) => {
                let commit = format!("{commit:.9}{}", if commit == current { "" } else { " (other)" });
                row(&check.name, if *passed { "passed" } else { "FAILED" }, &commit, &format!("{seconds} s"))
            }
            None => {
                let reason = check.missing.map(|reason| format!(": {reason}")).unwrap_or_default();
                row(&check.name, &format!("not run{reason}"), "", "")
            }
        });
        [row("CHECK", "RESULT", "COMMIT", "DURATION")].into_iter().chain(rows).collect::<Vec<_>>().join("\n")
    }
}
