//! Detects whether the whole host is shutting down or only rk.

use node::Node;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// OpenRC's current or next runlevel.
const OPENRC_RUNLEVEL_FILE: &str = "/run/openrc/softlevel";
/// Part of every shutdown: reboot, halt, kexec and container stop. `systemctl is-system-running` is unreliable, because
/// it reports `starting` if the host shuts down during boot.
const TARGET: &str = "shutdown.target";
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(2);

/// Gracefully stops the pods if the host is shutting down. Otherwise they keep running. Returns the message to print.
pub(super) async fn stop_pods_if_host_shuts_down(node: Option<&Node>) -> &'static str {
    if let Some(node) = node
        && is_host_shutting_down().await
    {
        tracing::info!("the host is shutting down; stopping its pods");
        node.stop_pods_for_shutdown().await;
        return "stopping because the host is shutting down";
    }
    "stopping; containers keep running (rk kill-all stops them)"
}

async fn is_host_shutting_down() -> bool {
    // When PID 1 of a container exits, all its processes die.
    if std::process::id() == 1 {
        return true;
    }
    if let Ok(level) = tokio::fs::read_to_string(OPENRC_RUNLEVEL_FILE).await {
        return is_shutdown_runlevel(&level);
    }
    let jobs = ["list-jobs", "--no-legend", TARGET];
    let requested = Command::new("systemctl").args(jobs).stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(SYSTEMCTL_TIMEOUT, requested).await;
    matches!(output, Ok(Ok(output)) if has_shutdown_job(&String::from_utf8_lossy(&output.stdout)))
}

/// Whether systemd has a start job for the shutdown target.
fn has_shutdown_job(jobs: &str) -> bool {
    jobs.lines().any(|job| job.split_whitespace().skip(1).take(2).eq([TARGET, "start"]))
}

fn is_shutdown_runlevel(level: &str) -> bool {
    matches!(level.trim(), "shutdown" | "reboot")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_host_shutdown() {
        assert!(is_shutdown_runlevel("shutdown\n") && is_shutdown_runlevel("reboot"));
        assert!(!is_shutdown_runlevel("default\n") && !is_shutdown_runlevel("single") && !is_shutdown_runlevel(""));
        assert!(has_shutdown_job("1301 rk.service stop running\n1250 shutdown.target start waiting\n"));
        assert!(
            !has_shutdown_job("1250 rk.service restart running\n")
                && !has_shutdown_job("No jobs listed.\n")
                && !has_shutdown_job("")
        );
    }
}
