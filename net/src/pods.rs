//! Attaches and detaches pods: their interfaces, IPs and host ports.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;

use crate::config::{Bandwidth, HostPort, PodAddr, PodAttach, PortConflict};
use crate::error::NetError;
use crate::family::{self, Address};
use crate::ipam::{Ipam, Lease};
use crate::links::{mac_of, pod};
use crate::netns::Netns;
use crate::{ActiveLinks, Net};

impl Net {
    /// Sets up the pod's interface, IP and host ports. Idempotent: a second call returns the same lease. Fails if a
    /// host process listens on one of the host ports.
    pub async fn attach(&self, pod: PodAttach) -> Result<PodAddr, NetError> {
        let PodAttach { pod_id, netns, host_ports } = pod;
        let up = self.inner.fabric.lock().await.up.clone().filter(|_| self.is_ready()).ok_or(NetError::NotReady)?;
        let netns = Netns::open(&netns)?;
        let (known, led) = self.with_ipam(|ipam| {
            let known = ipam.get(&pod_id).map(|lease| lease.host_ports.clone());
            Ok((known.unwrap_or_default(), ipam.has_programmed_host_ports(&pod_id, &host_ports)))
        })?;
        if known != host_ports {
            self.inner.rules.lock().await.check_host_ports(&host_ports)?;
            self.check_host_ports6(&host_ports).await?;
        }
        let (lease, gateway) = self.with_ipam(|ipam| Ok((ipam.acquire(&pod_id, &host_ports)?, ipam.gateway())))?;
        // Apply policies before the address can send or receive.
        self.apply_policies().await?;
        let (ActiveLinks { bridge, mtu, .. }, is_ipv6_only) = (up, self.inner.config.ipv6_alone);
        let plug = pod::VethConfig { pod_id: &pod_id, netns: &netns, ip: lease.ip, gateway, bridge, mtu, is_ipv6_only };
        pod::ensure(&self.inner.route, &plug).await?;
        if !led {
            self.apply_host_ports().await?;
        }
        let mut address = address(&pod_id, &lease, gateway);
        self.attach6(&mut address, &netns, bridge).await?;
        self.with_ipam(|ipam| {
            ipam.note_connected(&pod_id);
            Ok(())
        })?;
        Ok(address)
    }

    /// Limits an attached pod's bandwidth. `netns` is the path of its network namespace.
    pub async fn limit_bandwidth(&self, pod_id: &str, netns: &Path, limits: Bandwidth) -> Result<(), NetError> {
        pod::limit_bandwidth(&self.inner.route, pod_id, &Netns::open(netns)?, limits).await
    }

    /// The conflicts that keep an attached pod's host ports from reaching it, for reporting to the user.
    pub async fn port_conflicts(&self, ports: &[HostPort]) -> Vec<PortConflict> {
        if ports.is_empty() {
            return Vec::new();
        }
        let mut conflicts = self.inner.rules.lock().await.conflicts(ports);
        for conflict in self.port_conflicts6(ports).await {
            // A node port conflict is reported by both families.
            if !conflicts.contains(&conflict) {
                conflicts.push(conflict);
            }
        }
        conflicts
    }

    /// The addresses of an attached pod.
    pub fn address(&self, pod_id: &str) -> Option<PodAddr> {
        let address = self
            .with_ipam(|ipam| Ok(ipam.connected(pod_id).map(|lease| address(pod_id, lease, ipam.gateway()))))
            .ok()??;
        Some(self.with_ipv6(address))
    }

    /// Reserves the pod's previous IP, unless the pod has a lease or the IP is taken. A power failure can lose leases.
    pub fn restore_lease(&self, pod_id: &str, ip: std::net::IpAddr) -> Result<(), NetError> {
        let Some(ip) = crate::ipam::lease_address(ip, self.inner.config.ipv6_alone) else { return Ok(()) };
        self.with_ipam(|ipam| {
            ipam.adopt(pod_id, ip);
            Ok(())
        })
    }

    /// Removes the pod's interface, IP and host ports. Succeeds if the pod is not attached.
    pub async fn detach(&self, pod_id: &str) -> Result<(), NetError> {
        pod::remove(&self.inner.route, pod_id).await?;
        let lease = match self.with_ipam(|ipam| Ok(ipam.release(pod_id))) {
            Err(NetError::NotReady) => None,
            other => other?,
        };
        if let Some(lease) = lease {
            let bridge = self.inner.fabric.lock().await.up.as_ref().map(|up| up.bridge);
            if let Some(bridge) = bridge {
                pod::remove_neighbour_entry(&self.inner.route, bridge, lease.ip).await;
            }
            self.detach6(lease.ip).await;
            if !lease.host_ports.is_empty() {
                self.apply_host_ports().await?;
            }
        }
        self.apply_policies().await
    }

    /// Detaches every pod that is not in `alive` and returns their IDs. Used for cleanup after a restart.
    pub async fn retain(&self, alive: &BTreeSet<String>) -> Result<Vec<String>, NetError> {
        let leased = self.with_ipam(|ipam| Ok(ipam.iter().map(|(pod_id, _)| pod_id.clone()).collect::<Vec<_>>()))?;
        let linked = pod::list(&self.inner.route).await?.into_iter().map(|pod| pod.pod_id);
        let known: BTreeSet<String> = leased.into_iter().chain(linked).collect();
        let gone: Vec<String> = known.difference(alive).cloned().collect();
        for pod_id in &gone {
            self.detach(pod_id).await?;
        }
        Ok(gone)
    }

    async fn apply_host_ports(&self) -> Result<(), NetError> {
        let mut rules = self.inner.rules.lock().await;
        // Read under the lock, so that an earlier change cannot overwrite a later one.
        let ports = self.with_ipam(|ipam| Ok(host_ports(ipam, |ip| ip)))?;
        rules.update(|inputs| inputs.host_ports = ports).await?;
        drop(rules);
        self.apply_host_ports6().await
    }
}

/// The host ports of an IP family, each with the pod's IP in that family.
pub(crate) fn host_ports<A: Address>(ipam: &Ipam, address: impl Fn(Ipv4Addr) -> A) -> Vec<(A, HostPort)> {
    let all = ipam.iter().flat_map(|(_, lease)| lease.host_ports.iter().map(|port| (lease.ip, port)));
    all.filter(|(_, port)| family::has_port::<A>(port)).map(|(ip, port)| (address(ip), port.clone())).collect()
}

fn address(pod_id: &str, lease: &Lease, gateway: Ipv4Addr) -> PodAddr {
    let host_interface = pod::interface_name(pod_id);
    PodAddr { ip: lease.ip, gateway, mac: mac_of(lease.ip), ip6: None, gateway6: None, host_interface }
}
