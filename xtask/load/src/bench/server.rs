//! The processes of a server under load: rk or a peer.

use std::iter::Sum;
use std::time::Duration;

use anyhow::Context as _;

use super::processes;

/// The names of rk and of upstream's control plane in the report.
pub(crate) const RK: &str = "rk";
pub(super) const UPSTREAM: &str = "upstream";
/// The sampling window, and the CPU time per window (5 % of a core) up to which a server counts as idle.
const WINDOW: Duration = Duration::from_millis(500);
const IDLE_CPU_SECONDS: f64 = 0.025;
/// After this many windows the benchmark continues even if the server is not idle.
const WINDOWS: usize = 60;

#[derive(Debug, Clone)]
pub(crate) struct Server {
    pub(crate) name: &'static str,
    pids: Vec<u32>,
}

impl Server {
    pub(crate) fn new(name: &'static str, pids: Vec<u32>) -> Self {
        Self { name, pids }
    }

    /// User and system time of all its processes.
    pub(crate) fn cpu_seconds(&self) -> anyhow::Result<f64> {
        self.sum("CPU time", processes::cpu_seconds)
    }

    /// Their proportional set sizes.
    pub(crate) fn memory_kib(&self) -> anyhow::Result<u64> {
        self.sum("memory", processes::pss)
    }

    /// The anonymous part of their proportional set sizes.
    pub(super) fn anonymous_kib(&self) -> anyhow::Result<u64> {
        self.sum("anonymous memory", processes::anonymous)
    }

    /// The bytes that its processes have written to disk.
    pub(super) fn written_bytes(&self) -> anyhow::Result<u64> {
        self.sum("disk writes", processes::written_bytes)
    }

    fn sum<T: Sum>(&self, what: &str, read: fn(u32) -> Option<T>) -> anyhow::Result<T> {
        let sum: Option<T> = self.pids.iter().map(|&pid| read(pid)).sum();
        sum.with_context(|| format!("cannot read the {what} of {}", self.name))
    }

    /// Whether the server is idle for one window.
    pub(crate) async fn is_idle(&self) -> anyhow::Result<bool> {
        let before = self.cpu_seconds()?;
        tokio::time::sleep(WINDOW).await;
        Ok(self.cpu_seconds()? - before <= IDLE_CPU_SECONDS)
    }

    /// Waits until the server is idle, so that earlier work does not affect the next phase.
    pub(crate) async fn wait_until_idle(&self) -> anyhow::Result<()> {
        for _ in 0..WINDOWS {
            if self.is_idle().await? {
                return Ok(());
            }
        }
        eprintln!("bench: {} is still busy; measuring anyway", self.name);
        Ok(())
    }
}
