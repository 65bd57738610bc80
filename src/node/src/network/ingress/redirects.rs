//! The traffic to Gateway addresses that the Service rules redirect to the proxy. It is saved in a file, so that a
//! restarted rk keeps the redirects until it has received the Ingress table.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use ingress::table_delta::Addresses;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

const FILE: &str = "gateway-redirects.json";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProxyRedirects {
    /// The ports that accept TCP connections.
    pub(crate) addresses: Addresses,
    /// The UDP addresses, each with the node port that receives its datagrams.
    pub(crate) datagrams: BTreeMap<SocketAddr, u16>,
}

/// The part of the Ingress state that the Service proxy uses.
#[derive(Default)]
pub(crate) struct Ingresses {
    redirects: watch::Sender<ProxyRedirects>,
}

impl Ingresses {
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
        if is_changed {
            self.redirects.send_replace(redirects);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_node_restores_the_latest_redirects() {
        let (directory, running) = (tempfile::tempdir().unwrap(), Ingresses::default());
        let some = ProxyRedirects {
            addresses: Addresses::from([([192, 0, 2, 1].into(), [443].into())]),
            datagrams: BTreeMap::from([(([192, 0, 2, 1], 53).into(), 40_000)]),
        };
        for redirects in [some, ProxyRedirects::default()] {
            running.set_redirects(directory.path(), redirects.clone());
            let restarted = Ingresses::default();
            restarted.restore_redirects(directory.path());
            assert_eq!(*restarted.subscribe_redirects().borrow(), redirects);
        }
    }
}
