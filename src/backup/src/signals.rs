//! Lets a command explain the state in which SIGINT or SIGTERM leaves it.

use anyhow::anyhow;
use tokio::signal::unix::{SignalKind, signal};

/// Runs `command` until it ends or a signal arrives. The signals stay caught afterwards, so ask for any confirmation
/// first.
pub(crate) async fn until_signal<T>(
    command: impl Future<Output = anyhow::Result<T>>,
    state: &str,
) -> anyhow::Result<T> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    tokio::select! {
        result = command => return result,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Err(anyhow!("interrupted by a signal; {state}"))
}
