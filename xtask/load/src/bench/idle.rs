//! Measures an idle cluster: its memory after settling, then its CPU time and disk writes.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde::Serialize;

use super::api::Connection;
use super::processes::{self, Memory, Totals};
use super::start;
use super::subject::Subject;

#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Idle {
    pub(super) memory: Memory,
    /// Percent of one core.
    pub(super) cpu_percent: f64,
    pub(super) written_bytes_per_second: f64,
}

/// Waits for `window` to let the cluster settle, then measures for another `window`.
pub(super) fn measure(subject: &Subject, window: Duration) -> anyhow::Result<Idle> {
    after(subject, window, window)
}

/// Waits for `calm` to let the cluster settle, then measures for `window`.
pub(super) fn after(subject: &Subject, calm: Duration, window: Duration) -> anyhow::Result<Idle> {
    let pause = |time| {
        subject.inside(async move {
            tokio::time::sleep(time).await;
            Ok(())
        })
    };
    pause(calm)?;
    let memory = processes::memory(subject)?;
    let (started, before) = (Instant::now(), processes::totals(subject)?);
    pause(window)?;
    let (seconds, after) = (started.elapsed().as_secs_f64(), processes::totals(subject)?);
    Ok(between(memory, &before, &after, seconds))
}

/// Joins an agent to a new server, and reads its memory after `calm`. The two share resident code.
pub(super) fn agent(rk: &Path, dir: &Path, calm: Duration) -> anyhow::Result<Memory> {
    let mut subject = Subject::prepare(rk, dir)?;
    start::measure(&mut subject)?;
    subject.join("agent")?;
    let kubeconfig = subject.kubeconfig()?;
    subject.inside(async {
        start::node_ready(&mut Connection::open(&kubeconfig).await?, "agent", Instant::now()).await?;
        tokio::time::sleep(calm).await;
        Ok(())
    })?;
    let (pid, host, state_dir) = subject.last_agent().context("there is no agent")?;
    let memory = processes::node_memory(pid, host, state_dir)?;
    subject.stop()?;
    Ok(memory)
}

fn between(memory: Memory, before: &Totals, after: &Totals, seconds: f64) -> Idle {
    let written = u32::try_from(after.written_bytes.saturating_sub(before.written_bytes)).unwrap_or(u32::MAX);
    Idle {
        memory,
        cpu_percent: (after.cpu_seconds - before.cpu_seconds) / seconds * 100.0,
        written_bytes_per_second: f64::from(written) / seconds,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_differences_over_time() {
        let memory = Memory { server_kib: 1, data_plane_kib: 4, shims_kib: 2, shims: 1, anonymous_kib: 3 };
        let before = Totals { cpu_seconds: 1.0, written_bytes: 1_000 };
        let after = Totals { cpu_seconds: 1.5, written_bytes: 3_000 };
        let idle = between(memory, &before, &after, 10.0);
        assert!((idle.cpu_percent - 5.0).abs() < 1e-9);
        assert!((idle.written_bytes_per_second - 200.0).abs() < 1e-9);
        assert_eq!(idle.memory.total_kib(), 7);
    }
}
