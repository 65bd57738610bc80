//! Maintains a node's tunnel to each server, so that logs, exec and port-forward work through any of them.
//!
//! A tunnel opens when its server appears in the list and is reopened while the server stays listed. A working tunnel
//! is never closed because of a list change.

use super::{PATH, PROTOCOL, agent};
use crate::https::HttpsClient;
use client::backoff::{Backoff, scatter};
use client::node_agent::NodeAgent;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// A tunnel that closes sooner does not reset the back-off.
const MIN_STABLE_DURATION: Duration = Duration::from_secs(5);
/// Spreads the connections of all nodes to a new server.
const CONNECT_JITTER: Duration = Duration::from_millis(500);

/// Creates an HTTPS client with the node's identity for a server URL.
pub type ClientFactory = Arc<dyn Fn(&str) -> anyhow::Result<HttpsClient> + Send + Sync>;

/// Opens a tunnel to a server and serves it until it closes.
pub type TunnelFn = Arc<dyn Fn(String) -> BoxFuture<'static, anyhow::Result<()>> + Send + Sync>;

/// Serves tunnel streams with `node`'s kubelet API.
pub fn serve(caller: ClientFactory, node: impl NodeAgent) -> TunnelFn {
    serve_with(caller, Arc::new(node))
}

fn serve_with(caller: ClientFactory, node: Arc<dyn NodeAgent>) -> TunnelFn {
    Arc::new(move |server| {
        let (caller, node) = (caller.clone(), node.clone());
        Box::pin(async move {
            let client = caller(&server)?;
            let connection = client.upgrade(PATH, PROTOCOL).await?;
            tracing::info!(%server, "opened the node's tunnel to a server");
            agent::accept(connection, client.uplink(), |stream| {
                let node = node.clone();
                tokio::spawn(async move { node.serve_kubelet_api(Box::new(stream)).await });
            })
            .await?;
            Ok(())
        })
    })
}

/// Maintains a tunnel to each of `servers` until `stop`, except to `own`, the server of this process.
pub async fn maintain(
    mut servers: watch::Receiver<Vec<String>>,
    own: Option<String>,
    serve: TunnelFn,
    stop: CancellationToken,
) {
    let keeper = TunnelTask { servers: servers.clone(), serve, stop: stop.clone() };
    let mut tunnels: HashMap<String, JoinHandle<()>> = HashMap::new();
    let mut first = true;
    loop {
        let wanted = servers.borrow_and_update().clone();
        for server in wanted.into_iter().filter(|server| own.as_ref() != Some(server)) {
            tunnels.entry(server.clone()).or_insert_with(|| {
                let delay = if first { Duration::ZERO } else { scatter(CONNECT_JITTER) };
                tokio::spawn(keeper.clone().run(server, delay))
            });
        }
        first = false;
        if !matches!(stop.run_until_cancelled(servers.changed()).await, Some(Ok(()))) {
            break;
        }
    }
    for (_, tunnel) in tunnels {
        if let Err(error) = tunnel.await {
            tracing::error!(%error, "internal error: the task for a tunnel to a server panicked or was cancelled");
        }
    }
}

/// Maintains the tunnel to one server.
#[derive(Clone)]
struct TunnelTask {
    servers: watch::Receiver<Vec<String>>,
    serve: TunnelFn,
    stop: CancellationToken,
}

impl TunnelTask {
    /// Keeps a tunnel open while the server is listed. The task outlives the listing, because the server may return.
    async fn run(mut self, server: String, delay: Duration) {
        let stop = self.stop.clone();
        stop.run_until_cancelled(async {
            tokio::time::sleep(delay).await;
            let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
            while self.wait_until_listed(&server).await {
                let opened = Instant::now();
                let ended = AssertUnwindSafe((self.serve)(server.clone())).catch_unwind().await;
                if opened.elapsed() >= MIN_STABLE_DURATION {
                    backoff.reset();
                }
                match ended {
                    Ok(Ok(())) => tracing::debug!(%server, "tunnel ended"),
                    Ok(Err(error)) => tracing::debug!(%server, error = format!("{error:#}"), "tunnel ended"),
                    Err(_) => tracing::error!(%server, "internal error: the node's tunnel to a server panicked"),
                }
                tokio::time::sleep(backoff.next_delay()).await;
            }
        })
        .await;
    }

    /// Returns false if the list's sender was dropped.
    async fn wait_until_listed(&mut self, server: &str) -> bool {
        self.servers.wait_for(|servers| servers.iter().any(|listed| listed == server)).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use tokio::sync::watch::Sender;

    /// Tracks the open tunnels and the attempts. Tunnels to `refuses` always fail.
    #[derive(Clone)]
    struct Tunnels {
        opened: Arc<Mutex<HashMap<String, usize>>>,
        open: Sender<Vec<String>>,
        /// How many times the tunnel to each server was closed.
        ended: Sender<HashMap<String, usize>>,
    }

    impl Tunnels {
        fn new() -> Self {
            Self { opened: Arc::default(), open: Sender::default(), ended: Sender::default() }
        }

        fn serve(&self, refuses: &'static str) -> TunnelFn {
            let this = self.clone();
            Arc::new(move |server| {
                let this = this.clone();
                Box::pin(async move {
                    *this.opened.lock().entry(server.clone()).or_default() += 1;
                    anyhow::ensure!(server != refuses, "refused");
                    let mut ended = this.ended.subscribe();
                    let before = ended.borrow().get(&server).copied();
                    this.open.send_modify(|open| open.push(server.clone()));
                    ended.wait_for(|ended| ended.get(&server).copied() != before).await?;
                    this.open.send_modify(|open| open.retain(|other| *other != server));
                    Ok(())
                })
            })
        }

        fn opened(&self, server: &str) -> usize {
            self.opened.lock().get(server).copied().unwrap_or_default()
        }

        async fn are(&self, expected: &[&str]) {
            let right = |open: &Vec<String>| {
                let mut open = open.clone();
                open.sort();
                open == expected
            };
            self.open.subscribe().wait_for(right).await.unwrap();
        }

        fn end(&self, server: &str) {
            self.ended.send_modify(|ended| *ended.entry(server.to_owned()).or_default() += 1);
        }
    }

    fn list(servers: &[&str]) -> Vec<String> {
        servers.iter().map(|&server| server.to_owned()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn tunnels_follow_the_list_and_working_ones_stay_open() {
        let (tunnels, stop) = (Tunnels::new(), CancellationToken::new());
        let servers = Sender::new(list(&["a", "own"]));
        let own = Some("own".to_owned());
        let kept = tokio::spawn(maintain(servers.subscribe(), own, tunnels.serve("none"), stop.clone()));
        tunnels.are(&["a"]).await;
        servers.send_replace(list(&["a", "b", "c", "own"]));
        tunnels.are(&["a", "b", "c"]).await;
        servers.send_replace(list(&["b", "c", "own"]));
        tokio::time::sleep(Duration::from_secs(60)).await;
        tunnels.are(&["a", "b", "c"]).await;
        assert_eq!((tunnels.opened("a"), tunnels.opened("own")), (1, 0));

        tunnels.end("a");
        tunnels.end("b");
        tokio::time::sleep(Duration::from_secs(60)).await;
        tunnels.are(&["b", "c"]).await;
        assert_eq!((tunnels.opened("a"), tunnels.opened("b")), (1, 2), "a has left the list");
        servers.send_replace(list(&["a", "b", "c", "own"]));
        tunnels.are(&["a", "b", "c"]).await;
        stop.cancel();
        kept.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn retries_a_refusing_server_with_backoff() {
        let (tunnels, stop) = (Tunnels::new(), CancellationToken::new());
        let servers = Sender::new(list(&["a", "b"]));
        tokio::spawn(maintain(servers.subscribe(), None, tunnels.serve("b"), stop.clone()));
        tokio::time::sleep(Duration::from_secs(60)).await;
        tunnels.are(&["a"]).await;
        assert!((12..=24).contains(&tunnels.opened("b")), "{}", tunnels.opened("b"));
        stop.cancel();
    }
}
