//! Rolls back an executable that passed its trial and then crash-loops.
//!
//! The watchdog has exited by then, and a service manager starts only the installed executable. So that executable
//! counts its own crashes, before it starts any component. It needs neither the API nor another server.

use super::installation::{Installation, Record};
use super::probe::parse;
use super::restart::{self, Request};
use super::{Probe, check_formats, formats_in_use, sha256_of, version};
use anyhow::{Context, ensure};
use host::ExitAction;
use membership::members::data_formats;
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

const STATE_FILE: &str = "upgrade/probation.json";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
const MAX_CRASHES: u32 = 3;
/// The probation ends when one process has run for this long.
const STABLE_AFTER: Duration = Duration::from_secs(3600);

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct State {
    /// The ID of the trial that installed the executable.
    trial: String,
    crashes: u32,
    /// The boot ID of a process that has not stopped cleanly yet. With another boot ID, it ended in a power failure.
    running_in: Option<String>,
    passed: bool,
}

struct Probation {
    /// Locked, so that a second process, which is about to be refused, does not count as a crash.
    file: Flock<File>,
    state: State,
    record: Record,
}

/// Runs a server, a witness or an agent. After too many crashes, it restores the previous executable instead, and
/// returns so that [`continue_after_stop`](super::continue_after_stop) executes it.
pub async fn with_probation(
    data_dir: &Path,
    service: impl Future<Output = anyhow::Result<ExitAction>>,
) -> anyhow::Result<ExitAction> {
    if data_formats::is_trial() {
        return service.await;
    }
    let boot_id = std::fs::read_to_string(BOOT_ID).unwrap_or_default();
    let installation = Installation::own(data_dir);
    run(&installation, boot_id.trim(), service).await.unwrap_or_else(|| {
        restart::request(Request::Execute(installation.executable));
        Ok(ExitAction::Success)
    })
}

/// Returns `None` if it has rolled back instead of running the service.
async fn run<T>(
    installation: &Installation,
    boot_id: &str,
    service: impl Future<Output = anyhow::Result<T>>,
) -> Option<anyhow::Result<T>> {
    let Some(mut probation) = Probation::open(installation, boot_id) else { return Some(service.await) };
    let crashes = probation.state.crashes;
    if crashes >= MAX_CRASHES {
        match roll_back(installation, &mut probation.record, crashes).await {
            Ok(previous) => {
                tracing::error!(crashes, %previous, "this version keeps crashing after the upgrade; rolling back");
                return None;
            }
            Err(error) => tracing::error!(
                crashes,
                error = format!("{error:#}"),
                "this version keeps crashing after the upgrade, but cannot be rolled back"
            ),
        }
    }
    probation.save();
    let mut service = std::pin::pin!(service);
    let Ok(result) = tokio::time::timeout(STABLE_AFTER, &mut service).await else {
        probation.state.passed = true;
        probation.save();
        return Some(service.await);
    };
    if result.as_ref().err().is_none_or(is_fault_of_host) {
        probation.state.running_in = None;
        probation.save();
    }
    Some(result)
}

/// Whether any version would have failed in the same way.
fn is_fault_of_host(error: &anyhow::Error) -> bool {
    use io::ErrorKind::{AddrInUse, AddrNotAvailable, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    let mut kinds = error.chain().filter_map(|cause| cause.downcast_ref().map(io::Error::kind));
    kinds.any(|kind| matches!(kind, AddrInUse | AddrNotAvailable | QuotaExceeded | ReadOnlyFilesystem | StorageFull))
}

impl Probation {
    /// Counts the end of the last process. `None` unless this version is on probation.
    fn open(installation: &Installation, boot_id: &str) -> Option<Self> {
        let record = installation.load()?;
        if record.outcome.failure.is_some() || record.outcome.version != version() {
            return None;
        }
        let path = installation.data_dir.join(STATE_FILE);
        let file = File::options().create(true).truncate(false).read(true).write(true).open(path);
        let file = file.inspect_err(warn_not_counted).ok()?;
        let file = Flock::lock(file, FlockArg::LockExclusiveNonblock).ok()?;
        let saved = serde_json::from_reader::<_, State>(io::BufReader::new(&*file)).ok();
        let mut state = saved.filter(|state| state.trial == record.outcome.id).unwrap_or_default();
        state.trial.clone_from(&record.outcome.id);
        let has_crashed = state.running_in.replace(boot_id.to_owned()).is_some_and(|last| last == boot_id);
        state.crashes = state.crashes.saturating_add(has_crashed.into());
        (!state.passed).then_some(Self { file, state, record })
    }

    /// Writes in place, which keeps the lock. A damaged file only restarts the probation.
    fn save(&self) {
        let write = || -> io::Result<()> {
            let json = serde_json::to_vec(&self.state)?;
            self.file.write_all_at(&json, 0)?;
            self.file.set_len(json.len() as u64)
        };
        write().unwrap_or_else(|error| warn_not_counted(&error));
    }
}

fn warn_not_counted(error: &io::Error) {
    tracing::warn!(%error, "cannot write {STATE_FILE}; a crash loop will not roll back the upgrade");
}

/// Returns the version that is installed now. No other task runs yet, so this may block.
async fn roll_back(installation: &Installation, record: &mut Record, crashes: u32) -> anyhow::Result<String> {
    let is_same = sha256_of(&installation.executable)? == record.outcome.sha256;
    ensure!(is_same, "{} was replaced after the upgrade", installation.executable.display());
    let previous = Probe::of(&installation.previous()).await?;
    // After `rk upgrade rollback`, the previous executable is the one that the administrator has rejected.
    ensure!(parse(&previous.version)? <= parse(&version())?, "the previous version, {}, is newer", previous.version);
    check_formats(&formats_in_use(&installation.data_dir)?, &previous)?;
    let failure = format!("crashed {crashes} times after it was installed; see this machine's log");
    installation.roll_back(record, &failure).context("cannot restore the previous executable")?;
    Ok(previous.version)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::Outcome;
    use std::os::unix::fs::PermissionsExt;

    /// A machine whose trial has installed the file `new`. Its previous executable supports no optional data format.
    fn upgraded() -> (tempfile::TempDir, Installation) {
        let directory = tempfile::tempdir().unwrap();
        let installation =
            Installation { executable: directory.path().join("rk"), data_dir: directory.path().join("data") };
        let probe = serde_json::to_string(&Probe { formats: [].into(), ..Probe::own() }).unwrap();
        std::fs::write(installation.previous(), format!("#!/bin/sh\necho '{probe}'\n")).unwrap();
        std::fs::set_permissions(installation.previous(), std::fs::Permissions::from_mode(0o755)).unwrap();
        std::fs::write(&installation.executable, "new").unwrap();
        record_trial(&installation, "first");
        (directory, installation)
    }

    fn record_trial(installation: &Installation, id: &str) {
        let sha256 = sha256_of(&installation.executable).unwrap();
        let outcome = Outcome { id: id.into(), sha256, version: version(), failure: None };
        installation.begin(&Record { outcome, finished: true, staged: "rk".into(), timeout_seconds: 1 }).unwrap();
    }

    /// Starts a service that fails, up to 10 times. Returns how often it ran before the rollback.
    async fn crashes_until_rollback(installation: &Installation) -> Option<u32> {
        for crashes in 0..10 {
            if run::<()>(installation, "boot", async { anyhow::bail!("crash") }).await.is_none() {
                return Some(crashes);
            }
        }
        None
    }

    #[tokio::test]
    async fn a_crash_loop_restores_the_previous_executable_once() {
        let (_directory, installation) = upgraded();
        let previous = std::fs::read(installation.previous()).unwrap();
        assert_eq!(crashes_until_rollback(&installation).await, Some(MAX_CRASHES));
        assert_eq!(std::fs::read(&installation.executable).unwrap(), previous);
        assert!(installation.recover().unwrap().outcome.failure.unwrap().contains("crashed 3 times"));
        assert_eq!(crashes_until_rollback(&installation).await, None);
    }

    #[tokio::test]
    async fn clean_stops_power_failures_and_second_processes_are_not_crashes() {
        let (_directory, installation) = upgraded();
        for boot in 0..=MAX_CRASHES {
            run::<()>(&installation, &boot.to_string(), async { anyhow::bail!("no power") })
                .await
                .unwrap()
                .unwrap_err();
        }
        for _ in 0..=MAX_CRASHES {
            let second = async { Ok(crashes_until_rollback(&installation).await) };
            assert_eq!(run(&installation, "boot", second).await.unwrap().unwrap(), None);
        }
        assert_eq!(crashes_until_rollback(&installation).await, Some(MAX_CRASHES));
    }

    #[tokio::test]
    async fn a_busy_port_is_not_a_crash() {
        let (_directory, installation) = upgraded();
        for _ in 0..=MAX_CRASHES {
            let listen = async { Err(io::Error::from(io::ErrorKind::AddrInUse)).context("cannot listen") };
            run::<()>(&installation, "boot", listen).await.unwrap().unwrap_err();
        }
        assert_eq!(crashes_until_rollback(&installation).await, Some(MAX_CRASHES));
    }

    #[tokio::test]
    async fn a_rollback_is_not_undone() {
        let (_directory, installation) = upgraded();
        let script = std::fs::read_to_string(installation.previous()).unwrap();
        std::fs::write(installation.previous(), script.replace(&version(), "999.0.0")).unwrap();
        assert_eq!(crashes_until_rollback(&installation).await, None);
    }

    #[tokio::test]
    async fn a_stable_version_stays_until_the_next_upgrade() {
        let (_directory, installation) = upgraded();
        tokio::time::pause();
        let service = async {
            tokio::time::sleep(STABLE_AFTER * 2).await;
            anyhow::bail!("crash")
        };
        run::<()>(&installation, "boot", service).await.unwrap().unwrap_err();
        tokio::time::resume();
        assert_eq!(crashes_until_rollback(&installation).await, None);
        record_trial(&installation, "second");
        assert_eq!(crashes_until_rollback(&installation).await, Some(MAX_CRASHES));
    }

    #[tokio::test]
    async fn keeps_an_executable_that_the_data_needs_or_that_was_installed_by_hand() {
        let (_directory, installation) = upgraded();
        data_formats::record(&installation.data_dir, data_formats::SECRETS_ENCRYPTION, true).unwrap();
        assert_eq!(crashes_until_rollback(&installation).await, None);
        let (_directory, installation) = upgraded();
        std::fs::write(&installation.executable, "another build").unwrap();
        assert_eq!(crashes_until_rollback(&installation).await, None);
    }
}
