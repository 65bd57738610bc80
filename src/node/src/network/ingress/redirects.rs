//! The traffic to Gateway addresses that the Service rules redirect to the proxy. It is saved in a file, so that a
//! restarted rk keeps the redirects until it has received the Ingress table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ingress::table_entries::Addresses;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

const FILE: &str = "gateway-redirects.json";
/// How long Services wait for the proxy. The node may have neither a server nor a cached Ingress table.
const PROXY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProxyRedirects {
    /// The ports that accept TCP connections.
    pub(crate) addresses: Addresses,
    /// The UDP addresses, each with the node port that receives its datagrams.
    pub(crate) datagrams: BTreeMap<SocketAddr, u16>,
    /// Those of ports 80 and 443 that the proxy listens on.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) shared_ports: BTreeSet<u16>,
}

/// The part of the Ingress state that the Service proxy and the load balancer use.
#[derive(Default)]
pub(crate) struct Ingresses {
    redirects: watch::Sender<ProxyRedirects>,
    is_proxy_configured: AtomicBool,
    /// `None` until the Service rules are applied. Then whether they have the redirects of a configured proxy.
    rules: watch::Sender<Option<bool>>,
}

impl Ingresses {
    /// If true, redirects that are read afterwards are those of a configured proxy.
    pub(crate) fn is_proxy_configured(&self) -> bool {
        self.is_proxy_configured.load(Ordering::SeqCst)
    }

    /// Records that the Service rules were applied, with the result of [`Ingresses::is_proxy_configured`] before that.
    pub(crate) fn set_rules_applied(&self, is_proxy_configured: bool) {
        self.rules.send_replace(Some(is_proxy_configured));
    }

    /// Waits until this node forwards the traffic of Services and Gateways.
    pub(crate) async fn rules_applied(&self) {
        let mut rules = self.rules.subscribe();
        // `self` owns the sender, so waiting cannot fail.
        rules.wait_for(Option::is_some).await.ok();
        tokio::time::timeout(PROXY_TIMEOUT, rules.wait_for(|rules| *rules == Some(true))).await.ok();
    }

    pub(crate) fn subscribe_redirects(&self) -> watch::Receiver<ProxyRedirects> {
        self.redirects.subscribe()
    }

    pub(super) fn restore_redirects(&self, directory: &Path) {
        let saved = std::fs::read(directory.join(FILE)).ok().and_then(|json| serde_json::from_slice(&json).ok());
        self.redirects.send_replace(saved.unwrap_or_default());
    }

    pub(super) fn set_redirects(&self, directory: &Path, redirects: ProxyRedirects) {
        let path = directory.join(FILE);
        let is_changed = *self.redirects.borrow() != redirects;
        let saved = match serde_json::to_vec(&redirects) {
            // The file may be left from before a reboot.
            _ if redirects == ProxyRedirects::default() && path.exists() => durable::remove_file(&path),
            Ok(json) if is_changed => durable::replace(&path, &json),
            _ => Ok(()),
        };
        if let Err(error) = saved {
            tracing::warn!(%error, "cannot save the redirects of Gateway addresses; a restart of rk may interrupt them");
        }
        self.redirects.send_if_modified(|current| {
            *current = redirects;
            !self.is_proxy_configured.swap(true, Ordering::SeqCst) || is_changed
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn announcer_waits_for_the_rules_and_for_a_limited_time_for_the_proxy() {
        let (directory, ingresses) = (tempfile::tempdir().unwrap(), Ingresses::default());
        assert!(timeout(PROXY_TIMEOUT * 2, ingresses.rules_applied()).await.is_err());
        ingresses.set_rules_applied(ingresses.is_proxy_configured());
        let start = Instant::now();
        ingresses.rules_applied().await;
        assert_eq!(start.elapsed(), PROXY_TIMEOUT);

        let redirects = ingresses.subscribe_redirects();
        ingresses.set_redirects(directory.path(), ProxyRedirects::default());
        assert!(redirects.has_changed().unwrap(), "the Service proxy must run again, even without redirects");
        assert!(ingresses.rules_applied().now_or_never().is_none());
        ingresses.set_rules_applied(ingresses.is_proxy_configured());
        assert!(ingresses.rules_applied().now_or_never().is_some());
    }

    #[test]
    fn a_restarted_node_restores_the_latest_redirects() {
        let (directory, running) = (tempfile::tempdir().unwrap(), Ingresses::default());
        let some = ProxyRedirects {
            addresses: Addresses::from([([192, 0, 2, 1].into(), [443].into())]),
            datagrams: BTreeMap::from([(([192, 0, 2, 1], 53).into(), 40_000)]),
            shared_ports: BTreeSet::from([80]),
        };
        for redirects in [some, ProxyRedirects::default()] {
            running.set_redirects(directory.path(), redirects.clone());
            let restarted = Ingresses::default();
            restarted.restore_redirects(directory.path());
            assert_eq!(*restarted.subscribe_redirects().borrow(), redirects);
        }
    }
}
