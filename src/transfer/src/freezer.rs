//! Freezes cgroups for a limited time, with cgroup v1 or v2.
//!
//! Three mechanisms thaw them: a timer thread, if the work takes too long; a watchdog process, if rk is killed; and
//! [`thaw`], which the node calls at its next start.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::files::failed;

const ROOT: &str = "/sys/fs/cgroup";
/// cgroup v1 does not signal that a cgroup is frozen.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Waits until its input closes, which happens at the latest when rk exits. Then writes `$0` to the other arguments.
const WATCHDOG: &str = r#"trap '' HUP INT TERM; read -r line; for file; do echo "$0" > "$file"; done"#;

/// One freeze at a time, so that the end of one cannot thaw the pods of another.
static FREEZE_LOCK: Mutex<()> = Mutex::new(());

/// The freezer's files in one version of cgroups.
struct Freezer {
    root: PathBuf,
    control: &'static str,
    frozen: &'static str,
    thawed: &'static str,
    /// A file, and its line once all processes have stopped.
    state: (&'static str, &'static str),
}

impl Freezer {
    fn detect(root: &Path) -> Freezer {
        if root.join("cgroup.controllers").exists() {
            let state = ("cgroup.events", "frozen 1");
            return Freezer { root: root.to_owned(), control: "cgroup.freeze", frozen: "1", thawed: "0", state };
        }
        let state = ("freezer.state", "FROZEN");
        Freezer { root: root.join("freezer"), control: "freezer.state", frozen: "FROZEN", thawed: "THAWED", state }
    }

    fn file(&self, cgroup: &str, name: &str) -> PathBuf {
        self.root.join(cgroup.trim_start_matches('/')).join(name)
    }

    /// Succeeds if the cgroup has been removed.
    fn set(&self, cgroup: &str, value: &str) -> io::Result<()> {
        let file = self.file(cgroup, self.control);
        match fs::write(&file, value) {
            Err(_) if !self.file(cgroup, "").exists() => Ok(()),
            written => written.map_err(failed("write to", &file)),
        }
    }

    fn freeze(&self, cgroups: &[String], deadline: Instant) -> io::Result<()> {
        if !self.root.exists() {
            return Err(io::Error::other("this node has no freezer cgroup controller: mount it, or use cgroup v2"));
        }
        cgroups.iter().try_for_each(|cgroup| self.set(cgroup, self.frozen))?;
        let (name, line) = self.state;
        for cgroup in cgroups {
            loop {
                match fs::read_to_string(self.file(cgroup, name)) {
                    Err(_) if !self.file(cgroup, "").exists() => break,
                    Err(error) => return Err(failed("read", &self.file(cgroup, name))(error)),
                    Ok(state) if state.lines().any(|found| found == line) => break,
                    Ok(_) if Instant::now() >= deadline => return Err(io::ErrorKind::TimedOut.into()),
                    Ok(_) => std::thread::sleep(POLL_INTERVAL),
                }
            }
        }
        Ok(())
    }

    /// Tries all cgroups, and returns the first error.
    fn thaw(&self, cgroups: &[String]) -> io::Result<()> {
        let results: Vec<_> = cgroups.iter().map(|cgroup| self.set(cgroup, self.thawed)).collect();
        results.into_iter().collect()
    }

    fn spawn_watchdog(&self, cgroups: &[String]) -> io::Result<Child> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", WATCHDOG, self.thawed]).args(cgroups.iter().map(|cgroup| self.file(cgroup, self.control)));
        command.env_clear().stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).spawn()
    }

    fn run(
        &self,
        cgroups: &[String],
        timeout: Duration,
        work: &mut dyn FnMut(Instant) -> io::Result<()>,
    ) -> io::Result<()> {
        let _turn = FREEZE_LOCK.lock();
        let watchdog = self.spawn_watchdog(cgroups).inspect_err(|error| {
            tracing::warn!(%error, "cannot start /bin/sh; if rk is killed now, pods stay frozen until it restarts");
        });
        let deadline = Instant::now() + timeout;
        let result = std::thread::scope(|scope| {
            let (_working, finished) = mpsc::channel::<()>();
            // The work can block in a system call, for example on a lease that a frozen process holds.
            std::thread::Builder::new().name("rk-thaw".to_owned()).spawn_scoped(scope, move || {
                if finished.recv_timeout(timeout) == Err(mpsc::RecvTimeoutError::Timeout) {
                    drop(self.thaw(cgroups));
                }
            })?;
            self.freeze(cgroups, deadline)?;
            work(deadline)?;
            if Instant::now() < deadline { Ok(()) } else { Err(io::Error::from(io::ErrorKind::TimedOut)) }
        });
        let thawed = self.thaw(cgroups);
        // `wait` closes the watchdog's input.
        drop(watchdog.and_then(|mut watchdog| watchdog.wait()));
        thawed.and(result)
    }
}

/// Runs `work` while the cgroups are frozen. They are thawed after `timeout` at the latest, and the error is then
/// [`io::ErrorKind::TimedOut`]. `work` gets that deadline.
pub fn while_frozen(
    cgroups: &[String],
    timeout: Duration,
    work: &mut dyn FnMut(Instant) -> io::Result<()>,
) -> io::Result<()> {
    Freezer::detect(Path::new(ROOT)).run(cgroups, timeout, work)
}

/// Thaws cgroups that an earlier process may have left frozen.
pub fn thaw(cgroups: &[String]) -> io::Result<()> {
    let _turn = FREEZE_LOCK.lock();
    Freezer::detect(Path::new(ROOT)).thaw(cgroups)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory that looks like a cgroup v2 hierarchy with the cgroup `/pod`.
    fn hierarchy(events: &str) -> (tempfile::TempDir, Freezer, Vec<String>) {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir(top.path().join("pod")).unwrap();
        fs::write(top.path().join("cgroup.controllers"), "").unwrap();
        fs::write(top.path().join("pod/cgroup.events"), events).unwrap();
        let freezer = Freezer::detect(top.path());
        (top, freezer, vec!["/pod".to_owned(), "/removed".to_owned()])
    }

    fn state(freezer: &Freezer) -> String {
        fs::read_to_string(freezer.file("/pod", freezer.control)).unwrap().trim().to_owned()
    }

    #[test]
    fn thaws_after_the_work_fails() {
        let (_top, freezer, cgroups) = hierarchy("populated 1\nfrozen 1\n");
        let result = freezer.run(&cgroups, Duration::from_secs(600), &mut |_| Err(io::Error::other(state(&freezer))));
        assert_eq!(result.unwrap_err().to_string(), "1");
        assert_eq!(state(&freezer), "0");
    }

    #[test]
    fn gives_up_if_processes_do_not_stop() {
        let (_top, freezer, cgroups) = hierarchy("populated 1\nfrozen 0\n");
        let result = freezer.run(&cgroups, Duration::from_millis(20), &mut |_| panic!("not frozen"));
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(state(&freezer), "0");
    }

    #[test]
    fn thaws_at_the_deadline_while_the_work_is_blocked() {
        let (_top, freezer, cgroups) = hierarchy("frozen 1\n");
        let result = freezer.run(&cgroups, Duration::from_secs(2), &mut |deadline| {
            while state(&freezer) != "0" {
                assert!(deadline.elapsed() < Duration::from_secs(60), "still frozen");
                std::thread::park_timeout(POLL_INTERVAL);
            }
            Ok(())
        });
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn watchdog_thaws_when_its_input_closes() {
        let (_top, freezer, cgroups) = hierarchy("frozen 1\n");
        let mut watchdog = freezer.spawn_watchdog(&cgroups).unwrap();
        freezer.freeze(&cgroups, Instant::now()).unwrap();
        assert_eq!(state(&freezer), "1");
        watchdog.wait().unwrap();
        assert_eq!(state(&freezer), "0");
    }
}
