//! Runs the host's legacy iptables programs. The kernel's interface would need unsafe code for every match and target.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::OnceLock;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::netlink::nftables::Family;

const SEARCH_PATH: &str = "/usr/sbin:/sbin:/usr/local/sbin:/usr/bin:/bin";
/// How long to wait for the lock that all iptables programs share.
const WAIT: [&str; 2] = ["-w", "5"];
/// A program that hangs must not stop all later updates.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The programs of one IP family.
#[derive(Clone, Copy)]
pub(crate) struct Tool {
    /// Such as `iptables-legacy`.
    pub(crate) name: &'static str,
}

impl Tool {
    pub(crate) async fn find(family: Family) -> Result<Self, String> {
        static FOUND: [OnceLock<Tool>; 2] = [const { OnceLock::new() }; 2];
        // On some systems, the plain name is the legacy program.
        let (found, names) = match family {
            Family::Ip6 => (&FOUND[1], ["ip6tables-legacy", "ip6tables"]),
            _ => (&FOUND[0], ["iptables-legacy", "iptables"]),
        };
        if let Some(tool) = found.get() {
            return Ok(*tool);
        }
        for name in names {
            if run(name, &["-V"], "").await.is_ok_and(|version| !version.contains("nf_tables")) {
                return Ok(*found.get_or_init(|| Self { name }));
            }
        }
        Err(format!("{} is not installed", names[0]))
    }

    /// Whether the host's `iptables` command is the legacy program.
    pub(crate) async fn is_host_default() -> bool {
        run("iptables", &["-V"], "").await.is_ok_and(|version| !version.contains("nf_tables"))
    }

    /// Whether any table is in use in the calling thread's network namespace.
    pub(crate) fn has_tables(family: Family) -> bool {
        !tables(family).is_empty()
    }

    pub(crate) fn has_filter_table(family: Family) -> bool {
        tables(family).lines().any(|table| table == "filter")
    }

    /// The rules of the filter table.
    pub(crate) async fn list(self) -> Result<String, String> {
        run(self.name, &[&WAIT[..], &["-S"]].concat(), "").await
    }

    pub(crate) async fn save(self) -> Result<String, String> {
        run(&format!("{}-save", self.name), &[], "").await
    }

    pub(crate) async fn restore(self, script: &str) -> Result<(), String> {
        if script.is_empty() {
            return Ok(());
        }
        run(&format!("{}-restore", self.name), &[&WAIT[..], &["--noflush"]].concat(), script).await.map(drop)
    }
}

/// Whether a program failed because another one held the lock. Its exit code, 4, has other causes too.
pub(crate) fn is_lock_busy(error: &str) -> bool {
    error.contains("holding the xtables lock")
}

fn tables(family: Family) -> String {
    let kind = if family == Family::Ip6 { "ip6" } else { "ip" };
    std::fs::read_to_string(format!("/proc/thread-self/net/{kind}_tables_names")).unwrap_or_default()
}

/// Resolves a binary's path. Searching a custom `PATH` would make the standard library fork this multi-threaded process
/// instead of using `posix_spawn`.
fn find_binary(tool: &str, places: &str) -> Option<PathBuf> {
    places.split(':').map(|dir| Path::new(dir).join(tool)).find(|path| path.is_file())
}

async fn run(tool: &str, arguments: &[&str], input: &str) -> Result<String, String> {
    let place = find_binary(tool, SEARCH_PATH).ok_or_else(|| format!("{tool} is not in {SEARCH_PATH}"))?;
    let mut command = Command::new(place);
    command.env("PATH", SEARCH_PATH).args(arguments).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let text = |error: std::io::Error| format!("{tool}: {error}");
    let mut child = command.spawn().map_err(text)?;
    let finished = async {
        if let Some(mut stdin) = child.stdin.take() {
            // A program that exits without reading stdin reports its own error.
            stdin.write_all(input.as_bytes()).await.ok();
        }
        child.wait_with_output().await.map_err(text)
    };
    let finished = tokio::time::timeout(TIMEOUT, finished).await;
    let output = finished.map_err(|_| format!("{tool} did not finish in {} seconds", TIMEOUT.as_secs()))??;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(format!("{tool}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn program_that_hangs_times_out() {
        let error = run("sleep", &["9999"], "").await.unwrap_err();
        assert_eq!(error, "sleep did not finish in 120 seconds");
    }

    #[test]
    fn finds_binary_in_search_path() {
        assert!(find_binary("sh", SEARCH_PATH).is_some_and(|path| path.is_absolute()));
        assert_eq!(find_binary("sh", "/proc:/sys"), None);
    }
}
