//! The WireGuard backend: manages the node's key and the kernel's peers.
//!
//! A peer is identified by its key and may only send from its own pod CIDRs. Its configuration follows from
//! [`crate::Peer`] and from its handshakes: [`paths`] chooses between a direct and a relayed path, and [`plan`]
//! computes the changes. Invariant: with this backend, no packet for another node's pod leaves this node unencrypted.

pub(crate) mod key;
mod paths;
mod plan;

use std::net::Ipv6Addr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use ipnet::Ipv4Net;
use tokio::sync::{Mutex, Notify};

use self::key::{Identity, PublicKey};
use self::paths::{Now, Paths};
use crate::config::{Backend, NetConfig, Peer};
use crate::error::NetError;
use crate::links::uplink::Uplink;
use crate::links::{self, NetlinkContext as _, overlay};
use crate::netlink::Wireguard;
use crate::{Inner, Net};

/// In the state directory, next to the leases.
const KEY_FILE: &str = "wireguard.key";
/// The delay before retrying after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The node's WireGuard state. Empty with other backends.
#[derive(Default)]
pub(crate) struct WireguardState {
    state: Mutex<State>,
    /// Notified when the peers change.
    changed: Arc<Notify>,
}

#[derive(Default)]
struct State {
    kernel: Option<Wireguard>,
    identity: Option<Identity>,
    /// Derived by the kernel from the private key.
    public: Option<PublicKey>,
    paths: Paths,
}

/// The WireGuard settings that this node publishes to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnTunnel {
    pub key: PublicKey,
    pub port: u16,
    /// When the key was generated.
    pub made: SystemTime,
}

impl State {
    /// Sets the interface's private key, loading it from disk or generating it.
    async fn apply_key(&mut self, net: &Net) -> Result<(), NetError> {
        let Inner { config, host, .. } = &*net.inner;
        let doing = || format!("set the key of interface {}", config.wireguard);
        if self.identity.is_none() {
            self.identity = Some(Identity::open(&config.state_dir.join(KEY_FILE))?);
        }
        if self.kernel.is_none() {
            self.kernel = Some(host.wireguard().doing(doing)?);
        }
        if let (Some(kernel), Some(identity)) = (&self.kernel, &self.identity) {
            let name = config.wireguard.as_str();
            kernel.set_key_and_port(name, &identity.key, config.wireguard_port).await.doing(doing)?;
            self.public = kernel.device(name).await.doing(doing)?.key;
        }
        Ok(())
    }

    fn own(&self, config: &NetConfig) -> Option<OwnTunnel> {
        Some(OwnTunnel { key: self.public?, port: config.wireguard_port, made: self.identity.as_ref()?.created_at })
    }

    /// Syncs the kernel's peers and returns when to check again.
    async fn sync_peers(&mut self, config: &NetConfig, peers: &[Peer]) -> Result<Option<Instant>, NetError> {
        let Some(kernel) = &self.kernel else { return Ok(None) };
        let (name, doing) = (config.wireguard.as_str(), || format!("set the peers of interface {}", config.wireguard));
        let known = kernel.device(name).await.doing(doing)?.peers;
        let (desired, next) = self.paths.evaluate(peers, &known, Now::read());
        kernel.change(name, &plan::plan(&known, &desired)).await.doing(doing)?;
        Ok(next)
    }
}

impl Net {
    /// The settings that other nodes need to reach this one. `None` with other backends, and until the pod CIDR is
    /// known.
    pub async fn tunnel(&self) -> Option<OwnTunnel> {
        self.inner.tunnels.state.lock().await.own(&self.inner.config)
    }

    /// Rotates the node's key. `publish` announces the new key and returns whether it succeeded; if not, the old key is
    /// kept.
    ///
    /// No packets are lost: peers' existing sessions stay valid until they learn the new key, and the kernel queues
    /// outgoing packets until they complete a new handshake.
    pub async fn renew_tunnel<F>(&self, publish: impl FnOnce(OwnTunnel) -> F) -> Result<bool, NetError>
    where
        F: Future<Output = bool>,
    {
        let config = &self.inner.config;
        let path = config.state_dir.join(KEY_FILE);
        let fresh = Identity::generate().map_err(|source| NetError::File { path: path.clone(), source })?;
        let (former, own) = {
            let mut state = self.inner.tunnels.state.lock().await;
            let Some(former) = state.identity.replace(fresh.clone()) else { return Ok(false) };
            if let Err(error) = state.apply_key(self).await {
                state.identity = Some(former);
                state.apply_key(self).await?;
                return Err(error);
            }
            (former, state.own(config))
        };
        let is_published = match own {
            Some(own) => publish(own).await,
            None => false,
        };
        if is_published {
            fresh.save(&path)?;
        } else {
            let mut state = self.inner.tunnels.state.lock().await;
            state.identity = Some(former);
            state.apply_key(self).await?;
        }
        Ok(is_published)
    }

    /// Creates the overlay interface and returns its index.
    pub(crate) async fn ensure_overlay(
        &self,
        config: &NetConfig,
        uplink: &Uplink,
        range: Ipv4Net,
        mtu: u32,
    ) -> Result<u32, NetError> {
        let route = &self.inner.route;
        if config.backend != Backend::Wireguard {
            return overlay::ensure(route, config, uplink, range, mtu).await;
        }
        let index = links::wireguard::create(route, &config.wireguard).await?;
        self.inner.tunnels.state.lock().await.apply_key(self).await?;
        links::wireguard::bring_up(route, config, index, range, mtu).await?;
        Ok(index)
    }

    /// Programs exactly these peers. See [`overlay::set_peers`] for `source`.
    pub(crate) async fn connect(
        &self,
        uplink: &Uplink,
        overlay: u32,
        peers: &[Peer],
        source: Option<Ipv6Addr>,
    ) -> Result<(), NetError> {
        let Inner { config, route, tunnels, .. } = &*self.inner;
        if config.ipv6_alone && source.is_none() {
            // Keep the kernel's peers until the node's pod CIDR is known.
            return Ok(());
        }
        if config.backend == Backend::Wireguard {
            tunnels.state.lock().await.sync_peers(config, peers).await?;
            tunnels.changed.notify_one();
        }
        let overrides = self.inner.vxlan_overrides.lock().clone();
        if config.backend != Backend::Wireguard {
            overlay::set_own_mac(route, overlay, self.node_ip(), &overrides).await?;
        }
        overlay::set_peers(route, config.backend, uplink, overlay, (peers, &overrides), source).await?;
        // The other backend's device has no routes any more.
        let (former, kind) = config.other_device();
        links::remove(route, former, |link| link.kind == kind).await
    }

    /// Checks the peers' paths and returns when to check again.
    async fn check_paths(&self) -> Option<Instant> {
        let Inner { config, tunnels, .. } = &*self.inner;
        // Hold the lock throughout, or a peer removed in the meantime would be added back.
        let fabric = self.inner.fabric.lock().await;
        let peers = fabric.up.as_ref().and(fabric.peers.as_ref())?;
        match tunnels.state.lock().await.sync_peers(config, peers).await {
            Ok(next) => next,
            Err(error) => {
                tracing::debug!(%error, "cannot check the WireGuard paths to other nodes; retrying");
                Some(Instant::now() + RETRY_DELAY)
            }
        }
    }
}

/// Checks peer liveness whenever it may have changed. Returns at once with other backends.
pub(crate) async fn watch(network: Weak<Inner>) {
    let Some(changed) = network
        .upgrade()
        .and_then(|inner| (inner.config.backend == Backend::Wireguard).then(|| Arc::clone(&inner.tunnels.changed)))
    else {
        return;
    };
    let mut next: Option<Instant> = None;
    loop {
        let delay = next.map(|at| at.saturating_duration_since(Instant::now()));
        tokio::select! {
            () = changed.notified() => {}
            () = tokio::time::sleep(delay.unwrap_or_default()), if delay.is_some() => {}
        }
        let Some(inner) = network.upgrade() else { return };
        next = Net { inner }.check_paths().await;
    }
}
