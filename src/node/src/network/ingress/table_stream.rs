//! Receives the proxy's table from a server.

use std::convert::Infallible;

use client::format_error;
use futures::StreamExt as _;
use ingress::table_delta::{Line, PATH, TableEntries};
use tokio::sync::watch;

use crate::context::Context;
use crate::network::server_stream::{self, ServerStreamError};

/// Publishes each complete table. The last one stays published while no server is reachable. Never returns.
pub(super) async fn follow(context: &Context, tables: &watch::Sender<Option<TableEntries>>) {
    let mut backoff = server_stream::backoff();
    loop {
        let mut received = false;
        let Err(error) = read(context, tables, &mut received).await;
        if received {
            backoff.reset();
        }
        tracing::debug!(error = %format_error(&error), "Ingress configuration stream ended; reconnecting");
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn read(
    context: &Context,
    tables: &watch::Sender<Option<TableEntries>>,
    received: &mut bool,
) -> Result<Infallible, ServerStreamError> {
    let mut lines = server_stream::lines(&context.client, PATH).await?;
    let mut entries = TableEntries::new();
    loop {
        match serde_json::from_str(&lines.next().await.ok_or(ServerStreamError::Ended)??)? {
            Line::Set(key, entry) => drop(entries.insert(key, entry)),
            Line::Gone(key) => drop(entries.remove(&key)),
            Line::Complete => drop(tables.send_replace(Some(entries.clone()))),
            Line::Off => {
                entries.clear();
                tables.send_replace(Some(TableEntries::new()));
            }
        }
        *received = true;
    }
}
