//! The upgrade of one machine (docs/internals/design/upgrades.md#trial).
//!
//! A verified executable is staged beside the installed one. The old executable then runs it once, as a trial, and
//! installs it only if it reports that it is healthy. The installed executable is not touched before that, so a crash
//! or a power cut at any step leaves a machine that starts. If it crash-loops soon after that, it is rolled back too.

mod installation;
mod probation;
mod probe;
mod release;
mod restart;
mod watchdog;

pub use membership::members::data_formats::in_use as formats_in_use;
#[doc(hidden)]
pub use probation::with_probation;
pub use probe::{PROTOCOL, Probe, check_formats, check_skew, version};
pub use release::{
    ARCHITECTURES, MAX_CHECKSUM_BYTES, MAX_EXECUTABLE_BYTES, SignedChecksums, architecture, check_free_space,
    checksums_name, executable_name, sha256_of, signature_name, verify_executable,
};
pub use restart::{cancel_restart, continue_after_stop, note_exit_error, run_hidden_command, stop_requested};

use anyhow::{Context, bail, ensure};
use installation::{Installation, OWN_EXECUTABLE, Record};
use membership::members::data_formats;
use restart::Request;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;

const COPY_BUFFER_BYTES: usize = 256 << 10;

/// An rk executable. Its SHA-256 is its identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Executable {
    pub sha256: String,
    pub probe: Probe,
}

/// The trial that this process runs in.
#[derive(Debug, Clone)]
pub struct Trial {
    pub id: String,
    pub sha256: String,
    pub version: String,
}

/// The result of a trial.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    pub id: String,
    pub sha256: String,
    pub version: String,
    /// Why the machine stayed on its old version. `None` if the new executable was installed.
    pub failure: Option<String>,
}

/// The executable could not be read from its source. Unlike the other errors of [`Machine::stage`], a retry can help.
#[derive(Debug, thiserror::Error)]
#[error("cannot download the executable")]
pub struct DownloadFailed;

/// A verified executable that waits for its trial. Dropping it removes the file.
#[derive(Debug)]
pub struct Staged {
    pub executable: Executable,
    file: StagedFile,
}

#[derive(Debug)]
struct StagedFile {
    path: PathBuf,
    /// The trial owns the file.
    kept: bool,
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        if !self.kept {
            installation::discard(&self.path);
        }
    }
}

/// This machine's installed executable and its upgrade state. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Machine {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    installation: Installation,
    release_key: PathBuf,
    /// The record of the last trial, as it was when this process started.
    record: Option<Record>,
    running: OnceCell<Executable>,
}

impl Machine {
    /// Finishes an upgrade that was interrupted. The caller must hold the lock of the data directory.
    pub async fn open(data_dir: &Path, release_key: &Path) -> Self {
        Self::open_installation(Installation::own(data_dir), release_key).await
    }

    async fn open_installation(installation: Installation, release_key: &Path) -> Self {
        let files = installation.clone();
        let load = move || if data_formats::is_trial() { files.load() } else { files.recover() };
        let record = spawn_blocking(load).await.ok().flatten();
        let inner = Inner { installation, release_key: release_key.to_owned(), record, running: OnceCell::new() };
        Self { inner: Arc::new(inner) }
    }

    pub fn release_key(&self) -> &Path {
        &self.inner.release_key
    }

    /// The executable of this process. The first call reads the whole file.
    pub async fn running(&self) -> anyhow::Result<Executable> {
        let identify = || async {
            let sha256 = spawn_blocking(|| sha256_of(Path::new(OWN_EXECUTABLE))).await??;
            anyhow::Ok(Executable { sha256, probe: Probe::own() })
        };
        self.inner.running.get_or_try_init(identify).await.cloned()
    }

    /// The executable that the last upgrade or the installer replaced.
    pub async fn previous(&self) -> anyhow::Result<Option<Executable>> {
        let path = self.inner.installation.previous();
        if path.exists() { identify(&path).await.map(Some) } else { Ok(None) }
    }

    /// Checks that this machine can install a signed executable of `size` bytes. With a `size` of 0, checks that it can
    /// roll back, which needs no key.
    pub async fn preflight(&self, size: u64) -> anyhow::Result<()> {
        let inner = self.inner.clone();
        spawn_blocking(move || {
            ensure!(!data_formats::is_trial(), "the trial of another version is still running on this machine");
            inner.installation.check_replaceable()?;
            if size > 0 {
                release::load_key(&inner.release_key)?;
            }
            check_free_space(inner.installation.directory(), size)
        })
        .await?
    }

    /// Checks that this machine can verify a release.
    pub async fn check_release_key(&self) -> anyhow::Result<()> {
        let inner = self.inner.clone();
        spawn_blocking(move || release::load_key(&inner.release_key).map(drop)).await?
    }

    /// Checks that this machine can change to `target` without losing access to its data.
    pub fn check_target(&self, target: &Probe) -> anyhow::Result<()> {
        check_skew(&Probe::own(), target)?;
        check_formats(&formats_in_use(&self.inner.installation.data_dir)?, target)?;
        ensure!(
            target.protocol >= PROTOCOL,
            "version {0} does not support `rk upgrade`, so its health cannot be checked: run install.sh with \
             INSTALL_RK_VERSION=v{0} on each machine, first on the agents",
            target.version
        );
        Ok(())
    }

    /// Writes the `size` bytes of `body` beside the installed executable, and verifies them.
    pub async fn stage(
        &self,
        release: &SignedChecksums,
        version: Option<&str>,
        size: u64,
        body: impl AsyncRead + Unpin + Send,
    ) -> anyhow::Result<Staged> {
        release::check_size(size)?;
        self.preflight(size).await?;
        let sha256 = release.verify(self.release_key(), architecture())?;
        if let Some(signed) = release.version() {
            // The probe runs the executable as root, and an old release may have known vulnerabilities.
            check_version(signed, version)?;
            check_skew(&Probe::own(), &Probe { version: signed.to_owned(), ..Probe::own() })?;
        }
        let file = self.new_staged_file().await?;
        download(body, size, &file.path).await?;
        let (path, expected) = (file.path.clone(), sha256.clone());
        spawn_blocking(move || {
            verify_executable(&path, &expected, architecture())?;
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))
                .and_then(|()| durable::sync(&path))
                .with_context(|| format!("cannot write {}", path.display()))
        })
        .await??;
        let probe = Probe::of(&file.path).await?;
        self.accept(Staged { executable: Executable { sha256, probe }, file }, version)
    }

    /// Stages the previous executable. Only root can have written that file, so it needs no signature.
    pub async fn stage_previous(&self, sha256: Option<&str>, version: Option<&str>) -> anyhow::Result<Staged> {
        self.preflight(0).await?;
        let previous = self.inner.installation.previous();
        ensure!(
            previous.exists(),
            "this machine has no previous executable ({}): use `rk upgrade --to` with the older version",
            previous.display()
        );
        let file = self.new_staged_file().await?;
        let (from, to) = (previous.clone(), file.path.clone());
        spawn_blocking(move || installation::link_or_copy(&from, &to))
            .await?
            .with_context(|| format!("cannot copy {}", previous.display()))?;
        let executable = identify(&file.path).await?;
        ensure!(
            sha256.is_none_or(|expected| expected == executable.sha256),
            "{} is not the executable of the rollback: use `rk upgrade --to` with the older version",
            previous.display()
        );
        self.accept(Staged { executable, file }, version)
    }

    async fn new_staged_file(&self) -> anyhow::Result<StagedFile> {
        let inner = self.inner.clone();
        spawn_blocking(move || inner.installation.new_staged_path().map(|path| StagedFile { path, kept: false }))
            .await?
            .with_context(|| format!("cannot write to {}", self.inner.installation.directory().display()))
    }

    fn accept(&self, staged: Staged, version: Option<&str>) -> anyhow::Result<Staged> {
        let probe = &staged.executable.probe;
        check_version(&probe.version, version)?;
        self.check_target(probe)?;
        Ok(staged)
    }

    /// Saves the trial, and requests the stop after which it starts. The trial fails unless the new executable calls
    /// [`Machine::confirm`] within `timeout`.
    pub async fn start_trial(&self, staged: Staged, id: &str, timeout: Duration) -> anyhow::Result<()> {
        ensure!(self.outcome().is_none_or(|last| last.id != id), "this machine has already tried this upgrade");
        ensure!(!restart::is_stopping(), "rk is stopping on this machine");
        // Both may have changed since the executable was staged.
        self.preflight(0).await?;
        self.check_target(&staged.executable.probe)?;
        let Staged { executable: Executable { sha256, probe }, mut file } = staged;
        let record = Record {
            outcome: Outcome { id: id.to_owned(), sha256, version: probe.version, failure: None },
            finished: false,
            staged: file.path.clone(),
            timeout_seconds: timeout.as_secs(),
        };
        let inner = self.inner.clone();
        // One blocking task, so that a cancelled caller cannot leave a saved trial without the stop.
        spawn_blocking(move || {
            inner.installation.begin(&record).context("cannot save the state of the upgrade")?;
            file.kept = true;
            drop(file);
            tracing::info!(version = %record.outcome.version, "restarting for the trial of another rk version");
            restart::request(Request::Trial(inner.installation.data_dir.clone()));
            Ok(())
        })
        .await?
    }

    /// The trial that this process runs in, if any.
    pub fn trial(&self) -> Option<Trial> {
        let record = self.inner.record.as_ref().filter(|record| !record.finished)?;
        let Outcome { id, sha256, version, .. } = record.outcome.clone();
        Some(Trial { id, sha256, version })
    }

    /// Records why the trial is not healthy yet. The last reason is reported if the trial fails.
    pub async fn note_unhealthy(&self, reason: &str) {
        if self.trial().is_some() {
            let (data_dir, reason) = (self.inner.installation.data_dir.clone(), reason.to_owned());
            drop(spawn_blocking(move || installation::write_reason(&data_dir, &reason)).await);
        }
    }

    /// Ends the trial with success: this process stops, and its executable is installed and started.
    pub fn confirm(&self) {
        if self.trial().is_some() && restart::request(Request::Confirm) {
            tracing::info!("this version is healthy; restarting to install it");
        }
    }

    /// Ends the trial with a failure: this process stops, and the old executable is started.
    pub async fn fail(&self, reason: &str) {
        self.note_unhealthy(reason).await;
        if self.trial().is_some() && restart::request(Request::Fail) {
            tracing::warn!(%reason, "the trial of this version failed; rolling back");
        }
    }

    /// The result of the last trial that has finished.
    pub fn outcome(&self) -> Option<Outcome> {
        self.inner.record.as_ref().filter(|record| record.finished).map(|record| record.outcome.clone())
    }
}

fn check_version(actual: &str, requested: Option<&str>) -> anyhow::Result<()> {
    if let Some(requested) = requested.filter(|requested| requested.trim_start_matches('v') != actual) {
        bail!("the executable is version {actual}, not the requested version {requested}");
    }
    Ok(())
}

async fn identify(path: &Path) -> anyhow::Result<Executable> {
    let file = path.to_owned();
    let sha256 = spawn_blocking(move || sha256_of(&file)).await??;
    Ok(Executable { sha256, probe: Probe::of(path).await? })
}

/// Copies exactly `size` bytes to a new file.
async fn download(body: impl AsyncRead + Unpin, size: u64, path: &Path) -> anyhow::Result<()> {
    let cannot_write = || format!("cannot write {}", path.display());
    let mut file = tokio::fs::File::create_new(path).await.with_context(cannot_write)?;
    let (mut body, mut buffer) = (body.take(size), vec![0; COPY_BUFFER_BYTES]);
    while body.limit() > 0 {
        let count = body.read(&mut buffer).await.context(DownloadFailed)?;
        if count == 0 {
            return Err(
                anyhow::anyhow!("the last {} of {size} bytes are missing", body.limit()).context(DownloadFailed)
            );
        }
        file.write_all(&buffer[..count]).await.with_context(cannot_write)?;
    }
    file.flush().await.with_context(cannot_write)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::release::tests::Signer;
    use super::*;

    struct Fixture {
        directory: tempfile::TempDir,
        signer: Signer,
        machine: Machine,
    }

    /// A staged executable without a file.
    pub(crate) fn staged(directory: &Path) -> Staged {
        let executable = Executable { sha256: String::new(), probe: Probe::own() };
        Staged { executable, file: StagedFile { path: directory.join("rk"), kept: true } }
    }

    /// A script that responds to the probe.
    fn script(probe: &Probe) -> Vec<u8> {
        format!("#!/bin/sh\necho '{}'\n", serde_json::to_string(probe).unwrap()).into()
    }

    impl Fixture {
        async fn new() -> Option<Self> {
            let (directory, signer) = (tempfile::tempdir().unwrap(), Signer::new()?);
            let executable = directory.path().join("bin/rk");
            std::fs::create_dir(directory.path().join("bin")).unwrap();
            // The installed executable must be the running one.
            std::os::unix::fs::symlink(std::env::current_exe().unwrap(), &executable).unwrap();
            let installation = Installation { executable, data_dir: directory.path().join("data") };
            let machine = Machine::open_installation(installation, &signer.key()).await;
            Some(Self { directory, signer, machine })
        }

        async fn stage(&self, signed: &[u8], sent: &[u8], version: Option<&str>) -> anyhow::Result<Staged> {
            self.machine.stage(&self.signer.sign(signed), version, signed.len() as u64, sent).await
        }

        fn files(&self) -> usize {
            std::fs::read_dir(self.directory.path().join("bin")).unwrap().count()
        }
    }

    #[tokio::test]
    async fn stages_a_signed_executable_until_it_is_dropped() {
        let Some(fixture) = Fixture::new().await else { return };
        let good = script(&Probe::own());
        let longer = [&good[..], b"more than the announced size"].concat();
        let staged = fixture.stage(&good, &longer, Some(&format!("v{}", version()))).await.unwrap();
        assert_eq!(staged.executable.probe, Probe::own());
        assert_eq!(std::fs::read(&staged.file.path).unwrap(), good);
        drop(staged);
        assert_eq!(fixture.files(), 1);
    }

    #[tokio::test]
    async fn a_refused_executable_leaves_no_file() {
        let Some(fixture) = Fixture::new().await else { return };
        let good = script(&Probe::own());
        let corrupt = vec![b'x'; good.len()];
        let too_new = script(&Probe { version: "99.0.0".into(), ..Probe::own() });
        let no_protocol = script(&Probe { protocol: 0, ..Probe::own() });
        let crashes = b"#!/bin/sh\nexit 1\n".to_vec();
        for (signed, sent, version, message) in [
            (&good, &corrupt[..], None, "truncated or damaged"),
            (&good, &good[..5], None, "cannot download"),
            (&good, &good[..], Some("9.9.9"), "not the requested version 9.9.9"),
            (&too_new, &too_new[..], None, "one minor version"),
            (&no_protocol, &no_protocol[..], None, "run install.sh"),
            (&crashes, &crashes[..], None, "does not run on this machine"),
        ] {
            let error = fixture.stage(signed, sent, version).await.unwrap_err();
            assert!(format!("{error:#}").contains(message), "{error:#}");
            assert_eq!(error.is::<DownloadFailed>(), message == "cannot download");
            assert_eq!(fixture.files(), 1, "{message}");
        }
    }

    #[tokio::test]
    async fn a_rollback_needs_a_previous_executable_that_reads_the_data() {
        let Some(fixture) = Fixture::new().await else { return };
        let machine = &fixture.machine;
        let refusal = async |sha256: Option<&str>| machine.stage_previous(sha256, None).await.unwrap_err().to_string();
        assert_eq!(machine.previous().await.unwrap(), None);
        assert!(refusal(None).await.contains("no previous executable"));
        let old = script(&Probe { formats: [].into(), ..Probe::own() });
        let staged = fixture.stage(&old, &old, None).await.unwrap();
        std::fs::rename(&staged.file.path, machine.inner.installation.previous()).unwrap();
        assert_eq!(machine.previous().await.unwrap().as_ref(), Some(&staged.executable));
        assert!(refusal(Some("0")).await.contains("not the executable of the rollback"));
        machine.stage_previous(Some(&staged.executable.sha256), None).await.unwrap();
        data_formats::record(&machine.inner.installation.data_dir, data_formats::SECRETS_ENCRYPTION, true).unwrap();
        assert!(refusal(None).await.contains("rk secrets-encrypt disable"));
    }

    #[tokio::test]
    async fn a_signed_executable_of_another_version_never_runs() {
        let Some(fixture) = Fixture::new().await else { return };
        let (marker, own) = (fixture.directory.path().join("ran"), version());
        let script = [script(&Probe::own()), format!("touch {}\n", marker.display()).into()].concat();
        let stage = async |signed: &str, requested: &str| {
            let release = fixture.signer.sign_with(&script, &format!("rk_{signed}_amd64.deb"));
            fixture.machine.stage(&release, Some(requested), script.len() as u64, &script[..]).await
        };
        let error = stage("0.1.0-rc.1", &own).await.unwrap_err().to_string();
        assert!(error.contains("is version 0.1.0-rc.1, not the requested"), "{error}");
        assert!(stage("0.0.1", "0.0.1").await.unwrap_err().to_string().contains("one minor version"));
        assert!(!marker.exists());
        stage(&own, &own).await.unwrap();
        assert!(marker.exists());
    }
}
