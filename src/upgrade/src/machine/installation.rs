//! The files of an upgrade, and the order in which they change.
//!
//! The rename of the staged executable over the installed one is the commit point. [`Installation::finish`] derives the
//! outcome from the installed file, so it is correct after a power cut at any step. All functions block.

use super::Outcome;
use super::release::{hex, sha256_of};
use anyhow::{Context, ensure};
use ring::digest;
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// This path is the running executable even if the file was replaced.
pub(super) const OWN_EXECUTABLE: &str = "/proc/self/exe";
const RECORD_FILE: &str = "upgrade/trial.json";
/// Why the trial is not healthy. The trial writes it, and the watchdog reads it.
const REASON_FILE: &str = "upgrade/trial-reason";
const INTERRUPTED: &str = "was interrupted before it was healthy, by a restart, a crash or a power failure";

/// The last trial. Both versions of an upgrade read and write this JSON, so fields can only be added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    /// Its `failure` has a meaning only if the trial has finished.
    pub(super) outcome: Outcome,
    pub(super) finished: bool,
    pub(super) staged: PathBuf,
    pub(super) timeout_seconds: u64,
}

/// An installed executable, and the data directory of the service that runs it.
#[derive(Debug, Clone)]
pub(super) struct Installation {
    pub(super) executable: PathBuf,
    pub(super) data_dir: PathBuf,
}

impl Installation {
    pub(super) fn own(data_dir: &Path) -> Self {
        // Without /proc, the empty path makes `check_replaceable` fail.
        let path = std::env::current_exe().unwrap_or_default();
        let executable = path.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map(PathBuf::from);
        Self { executable: executable.unwrap_or(path), data_dir: data_dir.to_owned() }
    }

    pub(super) fn directory(&self) -> &Path {
        self.executable.parent().unwrap_or(Path::new("/"))
    }

    pub(super) fn previous(&self) -> PathBuf {
        self.executable.with_added_extension("previous")
    }

    /// Beside the executable, because a rename needs one file system. Services that share an executable do not share it.
    fn staging(&self) -> PathBuf {
        let service = hex(digest::digest(&digest::SHA256, self.data_dir.as_os_str().as_bytes()));
        self.directory().join(format!(".rk-upgrade-{service:.8}"))
    }

    /// Holds the old executable between the commit point and its rename to `rk.previous`.
    fn replaced(&self) -> PathBuf {
        self.staging().join("previous")
    }

    pub(super) fn check_replaceable(&self) -> anyhow::Result<()> {
        let path = self.executable.display();
        ensure!(
            std::process::id() != 1,
            "rk is the first process of a container, so a restart would stop its pods: replace the container with one \
             of the new image"
        );
        ensure!(
            !is_packaged(&self.executable, Path::new("/")),
            "{path} belongs to a .deb or .rpm package: upgrade this machine with its package manager"
        );
        let inode = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
        let running = inode(Path::new(OWN_EXECUTABLE));
        ensure!(
            running.is_some() && running == inode(&self.executable),
            "{path} was replaced or removed after rk started: restart rk on this machine first"
        );
        nix::unistd::access(self.directory(), nix::unistd::AccessFlags::W_OK).with_context(|| {
            format!("cannot replace {path}: make its directory writable, or upgrade this machine in another way")
        })
    }

    /// Creates an empty directory, and returns the path for an executable in it.
    pub(super) fn new_staged_path(&self) -> io::Result<PathBuf> {
        static COUNTER: AtomicU64 = AtomicU64::new(0);
        let directory = self.staging().join(COUNTER.fetch_add(1, Ordering::Relaxed).to_string());
        durable::create_dir_all_with_mode(&directory, 0o700)?;
        // The file name is the name of the process.
        Ok(directory.join("rk"))
    }

    pub(super) fn load(&self) -> Option<Record> {
        let path = self.data_dir.join(RECORD_FILE);
        match fs::read(&path).and_then(|text| Ok(serde_json::from_slice::<Record>(&text)?)) {
            Ok(record) => Some(record),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot read the state of the last upgrade; ignoring it");
                None
            }
        }
    }

    fn save(&self, record: &Record) -> io::Result<()> {
        let path = self.data_dir.join(RECORD_FILE);
        durable::create_dir_all_with_mode(&self.data_dir.join("upgrade"), 0o700)?;
        durable::replace_via(&path.with_extension("new"), &path, &serde_json::to_vec(record)?)
    }

    /// Saves a trial that is about to start.
    pub(super) fn begin(&self, record: &Record) -> io::Result<()> {
        durable::remove_file(&self.data_dir.join(REASON_FILE))?;
        self.save(record)
    }

    /// Installs the staged executable.
    pub(super) fn commit(&self, record: &Record) -> io::Result<()> {
        self.keep_replaced()?;
        durable::rename(&record.staged, &self.executable)
    }

    fn keep_replaced(&self) -> io::Result<()> {
        link_or_copy(&self.executable, &self.replaced())?;
        durable::sync_parent(&self.replaced())
    }

    /// Ends a trial. `failure` continues a sentence about the new version, and applies unless that version is installed.
    /// After an error, the next start repeats the remaining steps.
    pub(super) fn finish(&self, record: &mut Record, failure: &str) -> io::Result<()> {
        let Outcome { sha256, version, .. } = &record.outcome;
        let is_installed = sha256_of(&self.executable).is_ok_and(|found| found == *sha256);
        record.outcome.failure = (!is_installed).then(|| format!("version {version} {failure}"));
        record.finished = true;
        if is_installed {
            self.publish_previous()?;
        }
        // First, because the record may need the space.
        self.remove_staging()?;
        self.save(record)
    }

    /// Replaces the installed executable with `rk.previous`. The trial is unfinished meanwhile, so that the next start
    /// derives the outcome from the installed file if this is interrupted.
    pub(super) fn roll_back(&self, record: &mut Record, failure: &str) -> io::Result<()> {
        record.finished = false;
        self.save(record)?;
        durable::rename(&self.previous(), &self.executable)?;
        if let Err(error) = self.finish(record, failure) {
            tracing::warn!(%error, "cannot save the reason for the rollback");
        }
        Ok(())
    }

    fn publish_previous(&self) -> io::Result<()> {
        if self.replaced().exists() { durable::rename(&self.replaced(), &self.previous()) } else { Ok(()) }
    }

    fn remove_staging(&self) -> io::Result<()> {
        // On a read-only file system, the removal of a missing directory may fail with another error than `NotFound`.
        if self.staging().exists() { fs::remove_dir_all(self.staging()) } else { Ok(()) }
    }

    /// Called at each start outside a trial. An unfinished trial is never started again.
    pub(super) fn recover(&self) -> Option<Record> {
        let mut record = self.load();
        let recovered = match record.as_mut().filter(|record| !record.finished) {
            Some(record) => {
                let finished = self.finish(record, INTERRUPTED);
                if let Some(reason) = &record.outcome.failure {
                    tracing::warn!(%reason, "the upgrade failed; this machine stays on its old version");
                }
                finished
            }
            None => self.remove_staging(),
        };
        if let Err(error) = recovered {
            tracing::warn!(%error, "cannot clean up after the last upgrade; retrying at the next start");
        }
        record
    }
}

/// The same test as in `install.sh`.
fn is_packaged(executable: &Path, root: &Path) -> bool {
    let exists = |path: &str| root.join(path).exists();
    executable == root.join("usr/bin/rk")
        && !exists("usr/bin/rk-uninstall.sh")
        && (exists("usr/lib/systemd/system/rk.service") || exists("usr/lib/systemd/system/rk-agent.service"))
}

/// A hard link needs no space, but not all file systems have hard links.
pub(super) fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    // A copy onto an earlier link would truncate the original.
    durable::remove_file(to)?;
    fs::hard_link(from, to).or_else(|_| fs::copy(from, to).and_then(|_| durable::sync(to)))
}

/// Removes a staged executable, and the directories above it that are then empty.
pub(super) fn discard(staged: &Path) {
    drop(fs::remove_file(staged));
    staged.ancestors().skip(1).take(2).for_each(|directory| drop(fs::remove_dir(directory)));
}

/// The reason only improves a message, so it is not synced and errors are ignored.
pub(super) fn write_reason(data_dir: &Path, reason: &str) {
    drop(fs::write(data_dir.join(REASON_FILE), format!("{reason:.1000}")));
}

pub(super) fn read_reason(data_dir: &Path) -> Option<String> {
    fs::read_to_string(data_dir.join(REASON_FILE)).ok().filter(|reason| !reason.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A machine that runs `old`, has `older` as its previous executable, and has staged `new`.
    fn staged() -> (tempfile::TempDir, Installation, Record) {
        let directory = tempfile::tempdir().unwrap();
        let (executable, data_dir) = (directory.path().join("rk"), directory.path().join("data"));
        let installation = Installation { executable, data_dir };
        fs::write(&installation.executable, "old").unwrap();
        fs::write(directory.path().join("rk.previous"), "older").unwrap();
        let staged = installation.new_staged_path().unwrap();
        fs::write(&staged, "new").unwrap();
        let outcome =
            Outcome { id: "1".into(), sha256: sha256_of(&staged).unwrap(), version: "2".into(), failure: None };
        (directory, installation, Record { outcome, finished: false, staged, timeout_seconds: 1 })
    }

    fn contents(installation: &Installation) -> [String; 2] {
        assert!(!installation.staging().exists());
        [&installation.executable, &installation.previous()].map(|path| fs::read_to_string(path).unwrap())
    }

    #[test]
    fn a_crash_after_any_step_leaves_either_the_old_or_the_new_installation() {
        let steps: [fn(&Installation, &Record) -> io::Result<()>; 6] = [
            Installation::begin,
            |installation, _| installation.keep_replaced(),
            Installation::commit,
            |installation, _| installation.publish_previous(),
            |installation, _| installation.remove_staging(),
            |installation, record| installation.finish(&mut record.clone(), "failed"),
        ];
        for done in 0..=steps.len() {
            let (_directory, installation, record) = staged();
            steps[..done].iter().for_each(|step| step(&installation, &record).unwrap());
            let recovered = installation.recover();
            assert_eq!(installation.recover(), recovered, "a second start changes nothing");
            assert!(recovered.as_ref().is_none_or(|record| record.finished));
            let (files, failure) = match done {
                0 => (["old", "older"], None),
                1 | 2 => (["old", "older"], Some(Some(format!("version 2 {INTERRUPTED}")))),
                _ => (["new", "old"], Some(None)),
            };
            assert_eq!(contents(&installation), files, "after {done} steps");
            assert_eq!(recovered.map(|record| record.outcome.failure), failure, "after {done} steps");
        }
    }

    #[test]
    fn a_failure_keeps_both_executables_and_its_reason() {
        let (_directory, installation, mut record) = staged();
        installation.begin(&record).unwrap();
        installation.finish(&mut record, "crashed").unwrap();
        assert_eq!(contents(&installation), ["old", "older"]);
        assert_eq!(installation.recover().unwrap().outcome.failure.as_deref(), Some("version 2 crashed"));
    }

    #[test]
    fn reports_the_outcome_even_if_it_cannot_be_saved() {
        let (_directory, installation, record) = staged();
        installation.begin(&record).unwrap();
        fs::create_dir(installation.data_dir.join("upgrade/trial.new")).unwrap();
        assert!(installation.recover().is_some_and(|record| record.finished && record.outcome.failure.is_some()));
    }

    #[test]
    fn ignores_a_damaged_record() {
        let (_directory, installation, record) = staged();
        installation.begin(&record).unwrap();
        fs::write(installation.data_dir.join(RECORD_FILE), "{").unwrap();
        assert_eq!(installation.recover(), None);
        assert_eq!(contents(&installation), ["old", "older"]);
    }

    #[test]
    fn refuses_an_executable_that_is_not_the_running_one() {
        let (_directory, installation, _) = staged();
        assert!(installation.check_replaceable().unwrap_err().to_string().contains("restart rk"));
    }

    #[test]
    fn recognizes_a_package() {
        let directory = tempfile::tempdir().unwrap();
        let (root, executable) = (directory.path(), directory.path().join("usr/bin/rk"));
        let create = |path: &str| fs::create_dir_all(root.join(path)).unwrap();
        assert!(!is_packaged(&executable, root));
        create("usr/lib/systemd/system/rk-agent.service");
        assert!(is_packaged(&executable, root) && !is_packaged(&root.join("usr/local/bin/rk"), root));
        create("usr/bin/rk-uninstall.sh");
        assert!(!is_packaged(&executable, root));
    }
}
