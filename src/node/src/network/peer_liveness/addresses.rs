//! The addresses and keys with which nodes probe each other, for other protocols between nodes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use net::{ProbeKey, ProbeTarget};

#[derive(Default)]
pub(crate) struct PeerAddresses {
    own: Option<IpAddr>,
    key: Option<ProbeKey>,
    peers: BTreeMap<String, ProbeTarget>,
}

impl PeerAddresses {
    /// Returns whether anything has changed.
    pub(super) fn update(
        &mut self,
        own: Option<IpAddr>,
        key: &ProbeKey,
        peers: impl Iterator<Item = ProbeTarget>,
    ) -> bool {
        let peers = peers.map(|peer| (peer.name.clone(), peer)).collect();
        let is_changed = (self.own, &self.peers) != (own, &peers);
        *self = Self { own, key: Some(key.clone()), peers };
        is_changed
    }

    pub(crate) fn own(&self) -> Option<IpAddr> {
        self.own
    }

    pub(crate) fn of(&self, peer: &str) -> Option<IpAddr> {
        self.peers.get(peer).map(|peer| peer.address.ip())
    }

    /// This node's address, the peer's, and a secret that only the two can derive.
    pub(crate) fn link(&self, own: &str, peer: &str, purpose: &str) -> Option<(IpAddr, IpAddr, String)> {
        let peer = self.peers.get(peer)?;
        Some((self.own?, peer.address.ip(), self.key.as_ref()?.derive_secret(own, peer, purpose)?))
    }
}
