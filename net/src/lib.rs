//! Pod networking of one node: links, overlay, service tables and DNS. Knows nothing of Kubernetes.
//!
//! [`Net`] owns the bridge, the pods' veth pairs and leases, the VXLAN or WireGuard device with its routes, and an nftables table
//! for each address family (what IPv6 has of its own is in `second`; there may be nothing else: [`NetConfig::ipv6_alone`]);
//! [`dns::Dns`] answers names. Both act on the network namespace of the thread that starts them, and everything goes over netlink or
//! `/proc/sys`: no other program is run but `iptables-legacy`, and that only where its tables are in use, and the plugins of networks
//! that others make ([`cni`]).
//!
//! Invariants: no table, chain, link or route that rk did not make is ever changed, but for rk's own rules in chains that
//! would refuse its traffic (`passage`); every operation is idempotent, so a restarted process repeats its calls and
//! nothing flaps. Called by `node` (attach, services, zone) and `rk` (start, teardown).
#![forbid(unsafe_code)]

mod announce;
mod changes;
pub mod cni;
mod compat;
mod config;
mod conntrack;
pub mod dns;
mod error;
mod extra;
mod fabric;
mod family;
mod files;
mod ipam;
mod links;
mod listeners;
mod netlink;
mod netns;
mod nft;
mod passage;
mod pods;
mod policies;
mod probe;
mod remove;
mod rules;
mod second;
mod service;
mod upkeep;
mod wireguard;

pub use announce::{Announcer, Role};
pub use changes::Changes;
pub use compat::*;
pub use config::{
    Backend, Bandwidth, DnsRedirect, HostPort, NetConfig, Peer, PodAddr, PodAttach, PortConflict, Protocol, Second,
    Tunnel,
};
pub use error::NetError;
pub use extra::ExtraError;
pub use family::Address;
pub use ipam::places;
pub use links::stand::ALIAS as STAND_ALIAS;
pub use passage::Hindrance;
pub use policies::{Allowed, Peers, PodRules, PolicyTable, Ports, Ruling, Rulings, Step, Tiers, Verdict};
pub use probe::{Missing, probe, probe_wireguard};
pub use service::{Endpoint, ServicePort, ServiceTable, TrafficPolicy};
pub use wireguard::OwnTunnel;
pub use wireguard::key::{NoKey, PublicKey};

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, PoisonError};

use tokio_util::sync::{CancellationToken, DropGuard};

use crate::ipam::Ipam;
use crate::links::{Doing as _, uplink};
use crate::listeners::Tables;
use crate::netlink::Route;
use crate::netlink::nftables::Family;
use crate::netns::Netns;
use crate::nft::firewall::Firewall;
use crate::nft::render::Inputs;
use crate::passage::Passage;
use crate::policies::{Attached, Policies};
use crate::rules::Rules;
use crate::second::SecondFamily;
use crate::wireguard::Tunnels;

/// The node's network. Cheap to clone; every clone is the same network.
#[derive(Clone)]
pub struct Net {
    inner: Arc<Inner>,
}

struct Inner {
    config: NetConfig,
    /// Where the other nodes reach this one now; the configuration has what it was at the start.
    node_ip: Mutex<IpAddr>,
    host: Netns,
    route: Route,
    /// Short critical sections, never across an await.
    ipam: Mutex<Option<Ipam>>,
    fabric: tokio::sync::Mutex<Fabric>,
    rules: tokio::sync::Mutex<Rules>,
    /// Whether connection tracking has room; it is there once there are rules.
    tracked: tokio::sync::OnceCell<()>,
    policies: tokio::sync::Mutex<Policies>,
    second: Option<SecondFamily>,
    tunnels: Tunnels,
    passage: Arc<Passage>,
    _listening: DropGuard,
    _upkeep: DropGuard,
}

/// Links that exist, and the peers wanted on them. Until the first list of peers comes, those in the kernel stay.
#[derive(Default)]
struct Fabric {
    up: Option<Up>,
    peers: Option<Vec<Peer>>,
    /// Whether routes were put back since they were last seen.
    mended: bool,
}

#[derive(Clone)]
struct Up {
    uplink: uplink::Uplink,
    bridge: u32,
    overlay: u32,
    mtu: u32,
}

impl std::fmt::Debug for Net {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Net").field("config", &self.inner.config).finish_non_exhaustive()
    }
}

impl Net {
    /// Opens the netlink sockets in the calling thread's network namespace and, when the pod CIDR is known, brings up
    /// bridge, overlay and table. Leases on disk and links in the kernel are adopted.
    pub async fn start(config: NetConfig) -> Result<Net, NetError> {
        let host = Netns::current()?;
        let opening = || "open a netlink socket".to_owned();
        let route = host.route().doing(opening)?;
        let firewall = Firewall::new(host.nftables().doing(opening)?, Family::Ip, config.table.clone());
        let inputs = Inputs::new(&config.bridge, config.cluster_cidr, config.service_cidr, config.node_ip);
        let alone = config.ipv6_alone;
        let rules = Rules::new(firewall, host.conntrack().doing(opening)?, Tables::open()?, inputs, alone);
        let pods = (config.bridge.as_str(), config.cluster_cidr);
        let policies = Policies::new(&host, &config.table, pods, !alone).doing(opening)?;
        let second = config.second.map(|ranges| SecondFamily::new(&config, ranges, &host)).transpose()?;
        let pod_cidr = config.pod_cidr;
        let (passage, listening) = Passage::start(&config, &host).doing(opening)?;
        let (rulesets, interfaces, stop) = (passage.changes(), Changes::watch().ok(), CancellationToken::new());
        let net = Net {
            inner: Arc::new(Inner {
                node_ip: Mutex::new(config.address()),
                config,
                host,
                route,
                ipam: Mutex::new(None),
                fabric: tokio::sync::Mutex::default(),
                rules: tokio::sync::Mutex::new(rules),
                tracked: tokio::sync::OnceCell::new(),
                policies: tokio::sync::Mutex::new(policies),
                second,
                tunnels: Tunnels::default(),
                passage,
                _listening: listening,
                _upkeep: stop.clone().drop_guard(),
            }),
        };
        let upkeep = upkeep::run(Arc::downgrade(&net.inner), rulesets, interfaces);
        let both = futures::future::join(upkeep, wireguard::watch(Arc::downgrade(&net.inner)));
        tokio::spawn(async move { stop.run_until_cancelled(both).await });
        match net.inner.config.stand {
            Some(ip) => net.inner.stand(ip).await?,
            None => links::stand::give_up(&net.inner.route, &net.inner.config.bridge).await?,
        }
        if let Some(cidr) = pod_cidr.filter(|_| net.inner.config.stand.is_none()) {
            net.set_pod_cidr(cidr).await?;
        }
        Ok(net)
    }

    /// Where the other nodes reach this one now.
    pub fn node_ip(&self) -> IpAddr {
        *self.lock_node_ip()
    }

    /// What the network was started with.
    pub fn config(&self) -> &NetConfig {
        &self.inner.config
    }

    /// The address of the bridge, which is every pod's gateway; known once the pod CIDR is. Where others connect pods, the one at
    /// which rk's servers answer them. None in a cluster of IPv6 alone ([`Net::gateway6`]).
    pub fn gateway(&self) -> Option<Ipv4Addr> {
        self.inner.config.stand.or_else(|| self.first_place().filter(|_| !self.inner.config.ipv6_alone))
    }

    /// Whether pods can have addresses.
    pub fn is_ready(&self) -> bool {
        self.gateway().is_some() || (self.inner.config.ipv6_alone && self.gateway6().is_some())
    }

    /// Whether there is something to look after.
    fn is_there(&self) -> bool {
        self.inner.config.stand.is_some() || self.first_place().is_some()
    }

    /// The bridge's address as leases count.
    fn first_place(&self) -> Option<Ipv4Addr> {
        self.with_ipam(|ipam| Ok(ipam.gateway())).ok()
    }

    /// The services. Replaces the former table in one atomic batch; established flows go on. Until the first call, the
    /// rules that an earlier process left stay in force.
    pub async fn set_services(&self, table: ServiceTable) -> Result<(), NetError> {
        self.inner.rules.lock().await.set_services(table).await?;
        self.track().await;
        Ok(())
    }

    /// After rules were written: gives connection tracking room once it is there.
    async fn track(&self) {
        if let Err(error) = self.inner.tracked.get_or_try_init(|| conntrack::make_room(&self.inner.host)).await {
            tracing::debug!(%error, "connections are not tracked yet");
        }
    }

    /// Which of these ports of services something else has on the node's own address: a program of the host, a node port or a
    /// pod's host port. Each comes with the name that its row in the table has, or would have.
    pub async fn taken_ports(&self, ports: &[(String, Protocol, u16)]) -> BTreeSet<(Protocol, u16)> {
        match &self.inner.second {
            _ if ports.is_empty() => BTreeSet::new(),
            Some(second) if self.inner.config.ipv6_alone => second.taken_ports(ports).await,
            _ => self.inner.rules.lock().await.taken_ports(ports),
        }
    }

    /// Whom pods may connect to, and who to them. Replaces the former table in one atomic step; connections that there are
    /// go on. Until the first call, the rules that an earlier process left stay in force.
    pub async fn set_policies(&self, table: PolicyTable) -> Result<(), NetError> {
        if self.inner.config.ipv6_alone {
            return Ok(());
        }
        let mut policies = self.inner.policies.lock().await;
        let attached = self.with_ipam(|ipam| Ok(Attached::of(ipam))).ok();
        policies.set(table, attached.as_ref()).await
    }

    /// Sends the cluster's DNS address to the node's own server; it wins over a service with the same address.
    pub async fn set_dns(&self, redirect: Option<DnsRedirect>) -> Result<(), NetError> {
        self.inner.rules.lock().await.update(|inputs| inputs.dns = redirect).await
    }

    /// Other firewalls of this host that refuse pods' traffic, and that rk cannot tell otherwise.
    pub fn hindrances(&self) -> tokio::sync::watch::Receiver<Vec<Hindrance>> {
        self.inner.passage.hindrances()
    }

    /// Removes every link, route, lease and the table. The sysctls stay as they are.
    pub async fn teardown(&self) -> Result<(), NetError> {
        self.inner.passage.close().await;
        {
            let mut fabric = self.inner.fabric.lock().await;
            fabric.up = None;
            *self.lock_ipam() = None;
        }
        self.inner.rules.lock().await.invalidate();
        self.inner.policies.lock().await.invalidate();
        self.forget6().await;
        remove::everything(&self.inner.config, &self.inner.host).await?;
        ipam::forget(&self.inner.config.state_dir)
    }

    /// As [`Net::teardown`], without a running network: for whoever only knows the names. Leases stay: pods that begin again, perhaps
    /// while no server answers, are found at their addresses.
    pub async fn remove(config: &NetConfig) -> Result<(), NetError> {
        remove::everything(config, &Netns::current()?).await
    }

    /// After pods' addresses have changed.
    async fn apply_policies(&self) -> Result<(), NetError> {
        let mut policies = self.inner.policies.lock().await;
        // Read under the lock, as host ports are.
        let first = match self.with_ipam(|ipam| Ok(Attached::of(ipam))) {
            Ok(attached) if !self.inner.config.ipv6_alone => policies.follow(&attached).await,
            _ => Ok(()),
        };
        first.and(self.apply_policies6().await)
    }

    fn lock_node_ip(&self) -> std::sync::MutexGuard<'_, IpAddr> {
        self.inner.node_ip.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The configuration with the address that the node has now.
    fn present_config(&self) -> NetConfig {
        let config = self.inner.config.clone();
        match *self.lock_node_ip() {
            IpAddr::V4(node_ip) => NetConfig { node_ip, ..config },
            IpAddr::V6(ip) => NetConfig { node_ip6: Some(ip), ..config },
        }
    }

    fn lock_ipam(&self) -> std::sync::MutexGuard<'_, Option<Ipam>> {
        self.inner.ipam.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with_ipam<T>(&self, act: impl FnOnce(&mut Ipam) -> Result<T, NetError>) -> Result<T, NetError> {
        act(self.lock_ipam().as_mut().ok_or(NetError::NotReady)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn every_call_can_run_on_any_thread_of_a_runtime() {
        fn sendable<T: Send>(_: T) {}
        let _ = |net: &Net, attach: PodAttach, config: NetConfig, alive: &BTreeSet<String>| {
            sendable(Net::start(config));
            sendable(net.attach(attach));
            sendable(net.detach("a"));
            sendable(net.slow_down("a", Path::new("/"), Bandwidth::default()));
            sendable(net.retain(alive));
            sendable(net.set_peers(Vec::new()));
            sendable(net.set_services(ServiceTable::default()));
            sendable(net.set_dns(None));
            sendable(net.taken_ports(&[]));
            sendable(net.set_policies(PolicyTable::default()));
            sendable(net.set_node_ip(Ipv4Addr::LOCALHOST.into()));
            sendable(net.set_dns6(None));
            sendable(net.set_pod_cidr6(None));
            sendable(net.set_node_ip6(None));
            sendable(net.set_services6(ServiceTable::default()));
            sendable(net.set_policies6(PolicyTable::default()));
            sendable(net.repair());
            sendable(net.teardown());
        };
    }
}
