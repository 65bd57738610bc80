//! Reads a volume with a time limit that also holds while the node runs hooks or does not respond.

use super::{Cluster, Volume};
use anyhow::Context;
use std::net::Shutdown;
use std::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use transfer::{Operation, Reader};

impl Cluster {
    /// Returns a reader, and the task that closes its connection at `deadline`. The node then finishes the hooks that
    /// it has started, including the post-hooks.
    pub(crate) async fn reader_until(
        &self,
        volume: &Volume,
        deadline: Option<Instant>,
    ) -> anyhow::Result<(Reader, AbortOnDropHandle<()>)> {
        let expiry = move || async move {
            match deadline {
                Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
                None => std::future::pending().await,
            }
        };
        let connection = tokio::select! {
            connection = self.dial(&volume.node) => connection?,
            () = expiry() => anyhow::bail!("cannot connect to node {} in time", volume.node),
        };
        let (socket, request) = (connection.try_clone()?, volume.request(Operation::Read));
        let timer = AbortOnDropHandle::new(tokio::spawn(async move {
            expiry().await;
            if let Err(error) = socket.shutdown(Shutdown::Both) {
                tracing::debug!(%error, "cannot close a volume transfer at its deadline");
            }
        }));
        let reader = tokio::task::spawn_blocking(move || Reader::new(connection, &request)).await?;
        Ok((reader.with_context(|| format!("node {}", volume.node))?, timer))
    }
}
