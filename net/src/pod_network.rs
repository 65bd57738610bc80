//! Sets up the pod network: the bridge, and the overlay or routes to other nodes.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;
use tracing::info;

use crate::config::{NetConfig, Peer, VxlanOverrides};
use crate::error::NetError;
use crate::ipam::{self, Ipam};
use crate::links::{self, bridge, pod, uplink};
use crate::pods::host_ports;
use crate::{ActiveLinks, Inner, LinkState, Net, family};

impl Net {
    /// Sets the node's pod CIDR. Until then, `attach` fails with [`NetError::NotReady`]. Idempotent. If the CIDR
    /// changes, the old leases are dropped.
    pub async fn set_pod_cidr(&self, cidr: Ipv4Net) -> Result<(), NetError> {
        let cidr = cidr.trunc();
        let mut fabric = self.inner.fabric.lock().await;
        if fabric.up.is_some() && self.with_ipam(|ipam| Ok(ipam.range())).ok() == Some(cidr) {
            return Ok(());
        }
        self.bring_up(&mut fabric, cidr).await
    }

    pub(crate) async fn bring_up(&self, fabric: &mut LinkState, cidr: Ipv4Net) -> Result<(), NetError> {
        let Inner { host, route, .. } = &*self.inner;
        let config = &self.current_config();
        let (present, fresh) = self.leases(cidr).await?;
        let gateway = ipam::gateway(cidr);
        host.write_sysctl("net/ipv4/ip_forward", "1").await?;
        // Traffic between pods is deliberately routed through the node. An ICMP redirect would let pods bypass
        // connection tracking, and would use up the pod's ICMP error rate limit. Other interfaces keep their own
        // setting.
        host.write_sysctl("net/ipv4/conf/all/send_redirects", "0").await?;
        let uplink = uplink::find(route, config.address(), config.uplink.as_deref()).await?;
        let mtu = config.mtu.unwrap_or_else(|| uplink.mtu.saturating_sub(links::overhead(config)));
        let range = Some(cidr).filter(|_| !config.ipv6_alone);
        let bridge = bridge::ensure(route, &config.bridge, gateway, range, mtu).await?;
        for pod in &present {
            pod::reattach(route, pod, bridge).await?;
        }
        if range.is_some() {
            bridge::ensure_service_route(route, bridge, config.service_cidr, gateway).await?;
        }
        let overlay = self.ensure_overlay(config, &uplink, cidr, mtu).await?;
        if let Some(peers) = &fabric.peers {
            self.connect(&uplink, overlay, peers, None).await?;
        }
        self.inner.host_firewall.open(fabric.peers.as_deref().map(|peers| self.at_endpoints(peers))).await;
        report_up(config, cidr, gateway, mtu, &uplink.name);
        fabric.up = Some(ActiveLinks { uplink, bridge, overlay, mtu });
        if fresh.is_some() {
            *self.lock_ipam() = fresh;
        }
        let mut rules = self.inner.rules.lock().await;
        let host_ports = self.with_ipam(|ipam| Ok(host_ports(ipam, |ip| ip)))?;
        rules.update(|inputs| (inputs.pod_cidr, inputs.host_ports) = (range, host_ports)).await?;
        drop(rules);
        self.sync6(fabric).await?;
        // An earlier release may have attached these pods. The search can be slow, so it runs in the background.
        let route = route.clone();
        tokio::spawn(async move {
            for netns in links::ipv6::running(&route, &present).await.values() {
                pod::disable_redirects(netns).await;
            }
        });
        self.apply_policies().await
    }

    /// Returns the pods that have interfaces and, for a new CIDR, its leases. The current CIDR's leases are not
    /// reloaded, because pods may be attached and detached concurrently.
    async fn leases(&self, cidr: Ipv4Net) -> Result<(Vec<pod::PodLink>, Option<Ipam>), NetError> {
        let known = self.with_ipam(|ipam| Ok((ipam.range() == cidr).then(|| ipam.all_connected().clone())));
        let present = pod::list(&self.inner.route).await?;
        let complete = present.iter().filter(|pod| pod.is_complete);
        if let Ok(Some(mut cut)) = known {
            for pod in complete {
                cut.remove(&pod.pod_id);
            }
            self.with_ipam(|ipam| {
                ipam.note_disconnected(&cut);
                Ok(())
            })?;
            return Ok((present, None));
        }
        let mut ipam = Ipam::open(&self.inner.config.state_dir, cidr)?;
        for pod in &present {
            ipam.adopt(&pod.pod_id, pod.ip);
        }
        for pod in complete {
            if ipam.get(&pod.pod_id).is_some_and(|lease| lease.ip == pod.ip) {
                ipam.note_connected(&pod.pod_id);
            }
        }
        Ok((present, Some(ipam)))
    }

    /// Changes the node IP: recreates the overlay on the interface that has it and updates the rules. Pods keep their
    /// links, addresses and node-local connections. Idempotent; call it again after an error.
    pub async fn set_node_ip(&self, ip: IpAddr) -> Result<(), NetError> {
        if ip.is_ipv6() != self.inner.config.ipv6_alone {
            // The overlay does not use this IP family.
            return Ok(());
        }
        let range = self.with_ipam(|ipam| Ok(ipam.range())).ok();
        {
            let mut fabric = self.inner.fabric.lock().await;
            let former = std::mem::replace(&mut *self.lock_node_ip(), ip);
            if former == ip && (fabric.up.is_some() || range.is_none()) {
                return Ok(());
            }
            fabric.up = None;
        }
        match ip {
            IpAddr::V4(ip) => self.inner.rules.lock().await.update(|inputs| inputs.node_ip = ip).await?,
            IpAddr::V6(ip) => self.update_rules6(|inputs| inputs.node_ip = ip).await?,
        }
        match range {
            Some(range) => self.set_pod_cidr(range).await,
            None => Ok(()),
        }
    }

    /// Replaces the list of other nodes. It is applied once the pod CIDR is known.
    pub async fn set_peers(&self, peers: Vec<Peer>) -> Result<(), NetError> {
        self.set_peers_behind_nat(peers, VxlanOverrides::default()).await
    }

    /// The peers with the addresses that their VXLAN packets have.
    fn at_endpoints(&self, peers: &[Peer]) -> Vec<Peer> {
        let overrides = self.inner.vxlan_overrides.lock();
        peers.iter().map(|peer| Peer { node_ip: overrides.endpoint(peer), ..peer.clone() }).collect()
    }

    /// Like [`Net::set_peers`], for clusters in which a node IP does not identify or reach every node.
    #[doc(hidden)]
    pub async fn set_peers_behind_nat(&self, peers: Vec<Peer>, overrides: VxlanOverrides) -> Result<(), NetError> {
        let mut fabric = self.inner.fabric.lock().await;
        *self.inner.vxlan_overrides.lock() = overrides;
        if let Some(up) = &fabric.up {
            self.connect(&up.uplink, up.overlay, &peers, self.gateway6()).await?;
            self.inner.host_firewall.open(Some(self.at_endpoints(&peers))).await;
        }
        let resolving = || peers.iter().filter(|peer| peer.resolves).flat_map(Peer::gateways);
        let nodes = || peers.iter().flat_map(Peer::ips);
        let first = (family::all(resolving()), family::all(nodes()));
        let second = (family::all(resolving()), family::all(nodes()));
        fabric.peers = Some(peers);
        drop(fabric);
        self.inner.rules.lock().await.set_peers(first).await?;
        self.set_peer_rules6(second).await
    }
}

fn report_up(config: &NetConfig, cidr: Ipv4Net, gateway: Ipv4Addr, mtu: u32, uplink: &str) {
    info!(%cidr, %gateway, mtu, %uplink, bridge = %config.bridge, "pod network is up");
}
