//! Re-evaluates the node's address on every netlink change and publishes changes.

use super::debounce::{AddressTracker, Step};
use super::interfaces::HostAddresses;
use super::{AddressSource, targets};
use client::backoff::{self, Backoff};
use std::net::IpAddr;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(300);

/// Updates `own`, which holds the initial address, until `stop`. `servers` are an agent's server URLs.
pub(crate) async fn follow(
    source: AddressSource,
    servers: Vec<String>,
    own: watch::Sender<IpAddr>,
    stop: CancellationToken,
) {
    let following = async {
        let (mut backoff, mut warned) = (Backoff::new(FIRST_RETRY, LAST_RETRY), false);
        while let Err(error) = watch_changes(source.clone(), &servers, &own).await {
            if !std::mem::replace(&mut warned, true) {
                tracing::warn!(error = format!("{error:#}"), "cannot watch this host's IP addresses; will retry");
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    stop.run_until_cancelled(following).await;
}

async fn watch_changes(source: AddressSource, servers: &[String], own: &watch::Sender<IpAddr>) -> anyhow::Result<()> {
    let changes = net::Changes::watch()?;
    let start = *own.borrow();
    let mut tracker = AddressTracker::new(source, start);
    let (mut missed, mut near) = (false, Vec::new());
    loop {
        let mut seen = HostAddresses::read(&near)?;
        let current = *own.borrow();
        if near.is_empty() && !seen.has(current) {
            near = targets(servers).await;
            seen = HostAddresses::read(&near)?;
        }
        warn_if_missing(&tracker, &seen, &mut missed);
        let until = match tracker.evaluate(&seen, Instant::now()) {
            Step::Wait => None,
            Step::RecheckAt(until) => Some(until),
            Step::Move(ip) => {
                tracing::warn!(from = %current, to = %ip, "the node's IP address changed; updating the cluster");
                own.send_replace(ip);
                None
            }
        };
        tokio::select! {
            changed = changes.next() => changed?,
            () = backoff::until(until) => {}
        }
    }
}

/// Warns once each time the configured address disappears.
fn warn_if_missing(tracker: &AddressTracker, seen: &HostAddresses, warned: &mut bool) {
    let missing = tracker.missing(seen);
    if let Some(ip) = missing.filter(|_| !*warned) {
        tracing::warn!(%ip, "--node-ip is not assigned to any interface; the node is unreachable at this address");
    }
    *warned = missing.is_some();
}
