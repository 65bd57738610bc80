//! Pod IP address management. Leases are persisted so that they survive a restart of rk.
//!
//! The file is replaced atomically (mode 0600) before an address is handed out. A corrupt file is not fatal: each pod's
//! interface records its pod and address (see `links::pod`), and `adopt` recovers the leases from there.
//!
//! In an IPv6-only cluster, leases are indexes into the node's pod CIDR, stored as placeholder IPv4 addresses from
//! [`placeholder_cidr`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

use crate::atomic_file;
use crate::config::HostPort;
use crate::error::NetError;

const FILE: &str = "leases.json";

/// A pod's IP and host ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lease {
    pub(crate) ip: Ipv4Addr,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) host_ports: Vec<HostPort>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct LeaseFile {
    /// The last allocated address. The next search starts after it, so that addresses are not reused at once.
    last: Option<Ipv4Addr>,
    leases: BTreeMap<String, Lease>,
}

#[derive(Debug)]
pub(crate) struct Ipam {
    path: PathBuf,
    range: Ipv4Net,
    saved: LeaseFile,
    taken: BTreeSet<Ipv4Addr>,
    /// Pods whose interface exists. A lease is created before the interface and removed after it.
    connected: BTreeSet<String>,
}

impl Ipam {
    /// Loads the leases of `range` from `dir`. Leases from a previous pod CIDR are dropped.
    pub(crate) fn open(dir: &Path, range: Ipv4Net) -> Result<Self, NetError> {
        if range.prefix_len() > 29 {
            return Err(NetError::CidrTooSmall(range));
        }
        let path = dir.join(FILE);
        fs::create_dir_all(dir).map_err(|source| NetError::File { path: dir.to_owned(), source })?;
        let saved = match read(&path) {
            Ok(saved) => saved,
            Err(error @ NetError::Leases { .. }) => {
                tracing::warn!(%error, "cannot load IP leases; recovering them from the pod interfaces");
                LeaseFile::default()
            }
            Err(error) => return Err(error),
        };
        let mut ipam = Self { path, range, saved, taken: BTreeSet::new(), connected: BTreeSet::new() };
        ipam.saved.leases.retain(|_, lease| range.contains(&lease.ip));
        ipam.taken = ipam.saved.leases.values().map(|lease| lease.ip).collect();
        Ok(ipam)
    }

    pub(crate) fn range(&self) -> Ipv4Net {
        self.range
    }

    /// Returns the bridge's address, which is the first of the pod CIDR.
    pub(crate) fn gateway(&self) -> Ipv4Addr {
        gateway(self.range)
    }

    pub(crate) fn get(&self, pod_id: &str) -> Option<&Lease> {
        self.saved.leases.get(pod_id)
    }

    /// Returns the pod's lease if its interface exists.
    pub(crate) fn connected(&self, pod_id: &str) -> Option<&Lease> {
        self.get(pod_id).filter(|_| self.connected.contains(pod_id))
    }

    /// Whether rules are known to exist for these host ports. A lease records the ports before the rules are written.
    pub(crate) fn has_programmed_host_ports(&self, pod_id: &str, host_ports: &[HostPort]) -> bool {
        match self.get(pod_id) {
            Some(lease) if !lease.host_ports.is_empty() => {
                self.connected.contains(pod_id) && lease.host_ports == host_ports
            }
            _ => host_ports.is_empty(),
        }
    }

    /// Records that the pod's interface is complete.
    pub(crate) fn note_connected(&mut self, pod_id: &str) {
        self.connected.insert(pod_id.to_owned());
    }

    pub(crate) fn all_connected(&self) -> &BTreeSet<String> {
        &self.connected
    }

    /// Records that these pods' interfaces are no longer complete.
    pub(crate) fn note_disconnected(&mut self, pod_ids: &BTreeSet<String>) {
        self.connected.retain(|pod_id| !pod_ids.contains(pod_id));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&String, &Lease)> {
        self.saved.leases.iter()
    }

    /// Returns the pod's lease, allocating one if needed. It is written to disk before this returns.
    pub(crate) fn acquire(&mut self, pod_id: &str, host_ports: &[HostPort]) -> Result<Lease, NetError> {
        if let Some(lease) = self.saved.leases.get_mut(pod_id) {
            if lease.host_ports != host_ports {
                lease.host_ports = host_ports.to_vec();
            } else {
                return Ok(lease.clone());
            }
        } else {
            let ip = self.free()?;
            self.saved.last = Some(ip);
            self.insert(pod_id, Lease { ip, host_ports: host_ports.to_vec() });
        }
        self.save()?;
        Ok(self.saved.leases[pod_id].clone())
    }

    /// Recovers a lease from a pod's interface, unless the pod has one. It is saved with the next change.
    pub(crate) fn adopt(&mut self, pod_id: &str, ip: Ipv4Addr) {
        let fits = self.range.contains(&ip) && !self.taken.contains(&ip);
        if fits && !self.saved.leases.contains_key(pod_id) {
            self.insert(pod_id, Lease { ip, host_ports: Vec::new() });
        }
    }

    /// Succeeds even if the disk is full: the next save omits the lease, or a restart finds that its pod is gone.
    pub(crate) fn release(&mut self, pod_id: &str) -> Option<Lease> {
        self.connected.remove(pod_id);
        let lease = self.saved.leases.remove(pod_id)?;
        self.taken.remove(&lease.ip);
        if let Err(error) = self.save() {
            tracing::warn!(pod_id, %error, "released the pod IP, but cannot update the lease file");
        }
        Some(lease)
    }

    fn insert(&mut self, pod_id: &str, lease: Lease) {
        self.taken.insert(lease.ip);
        self.saved.leases.insert(pod_id.to_owned(), lease);
    }

    /// The next free address after the last allocated one. Skips the network, gateway and broadcast addresses.
    fn free(&self) -> Result<Ipv4Addr, NetError> {
        let first = self.gateway().to_bits() + 1;
        let last = self.range.broadcast().to_bits() - 1;
        let start = self.saved.last.map_or(first, |ip| ip.to_bits() + 1).clamp(first, last + 1);
        (start..=last)
            .chain(first..start)
            .map(Ipv4Addr::from_bits)
            .find(|ip| !self.taken.contains(ip))
            .ok_or(NetError::Exhausted(self.range))
    }

    fn save(&self) -> Result<(), NetError> {
        let bytes =
            serde_json::to_vec(&self.saved).map_err(|source| NetError::Leases { path: self.path.clone(), source })?;
        atomic_file::replace(&self.path, &bytes).map_err(|source| NetError::File { path: self.path.clone(), source })
    }
}

/// Deletes the lease file in `dir`.
pub(crate) fn forget(dir: &Path) -> Result<(), NetError> {
    let path = dir.join(FILE);
    match fs::remove_file(&path) {
        Err(source) if source.kind() != std::io::ErrorKind::NotFound => Err(NetError::File { path, source }),
        _ => Ok(()),
    }
}

fn read(path: &Path) -> Result<LeaseFile, NetError> {
    match fs::read(path) {
        Ok(bytes) => {
            serde_json::from_slice(&bytes).map_err(|source| NetError::Leases { path: path.to_owned(), source })
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(LeaseFile::default()),
        Err(source) => Err(NetError::File { path: path.to_owned(), source }),
    }
}

/// The placeholder to pass to [`crate::Net::set_pod_cidr`] in an IPv6-only cluster. No host can have an address in it.
pub const fn placeholder_cidr() -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 16)
}

/// Returns a node's gateway address in its pod CIDR.
pub(crate) fn gateway(range: Ipv4Net) -> Ipv4Addr {
    Ipv4Addr::from_bits(range.network().to_bits() + 1)
}

/// The IPv6 address with the same index in `second` as `ip` has in `range`.
pub(crate) fn matching_ipv6(ip: Ipv4Addr, range: Ipv4Net, second: Ipv6Net) -> Ipv6Addr {
    let place = ip.to_bits() & range.hostmask().to_bits();
    Ipv6Addr::from_bits(second.network().to_bits() | u128::from(place))
}

/// The address in the lease of a pod with this IP. `None` for the IP family that has no leases.
pub(crate) fn lease_address(ip: IpAddr, ipv6_only: bool) -> Option<Ipv4Addr> {
    match ip {
        IpAddr::V4(ip) => (!ipv6_only).then_some(ip),
        IpAddr::V6(ip) => ipv6_only.then(|| Ipv4Addr::from_bits(ip.segments()[7].into())),
    }
}

/// The node's address in its IPv6 pod CIDR.
pub(crate) fn gateway6(range: Ipv6Net) -> Ipv6Addr {
    matching_ipv6(gateway(placeholder_cidr()), placeholder_cidr(), range)
}

/// Whether the IPv6 CIDR has at least as many addresses as the IPv4 CIDR.
pub(crate) fn is_ipv6_cidr_large_enough(range: Ipv4Net, second: Ipv6Net) -> bool {
    128 - second.prefix_len() >= 32 - range.prefix_len()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn range() -> Ipv4Net {
        "10.42.3.0/29".parse().unwrap()
    }

    fn ip(last: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 42, 3, last)
    }

    #[test]
    fn the_same_pod_keeps_its_address_over_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let first = Ipam::open(dir.path(), range()).unwrap().acquire("a", &[]).unwrap();
        let mut reopened = Ipam::open(dir.path(), range()).unwrap();
        assert_eq!(reopened.acquire("a", &[]).unwrap(), first);
        assert_eq!(reopened.acquire("b", &[]).unwrap().ip, ip(3));
        let mode = fs::metadata(dir.path().join("leases.json")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn lost_lease_is_restored_from_the_pod_ip() {
        let dir = tempfile::tempdir().unwrap();
        let mut ipam = Ipam::open(dir.path(), range()).unwrap();
        ipam.adopt("b", lease_address(ip(2).into(), false).unwrap());
        assert_eq!(["a", "b"].map(|pod| ipam.acquire(pod, &[]).unwrap().ip), [ip(3), ip(2)]);
        let lease = Ipv4Addr::new(0, 0, 1, 7);
        let ipv6 = matching_ipv6(lease, placeholder_cidr(), "fd00:42:0:3::/64".parse().unwrap());
        assert_eq!([true, false].map(|ipv6_only| lease_address(ipv6.into(), ipv6_only)), [Some(lease), None]);
    }

    #[test]
    fn reuses_addresses_only_after_wrapping_around() {
        let dir = tempfile::tempdir().unwrap();
        let mut ipam = Ipam::open(dir.path(), range()).unwrap();
        assert_eq!(ipam.acquire("a", &[]).unwrap().ip, ip(2));
        ipam.release("a").unwrap();
        let rest: Vec<_> = ["b", "c", "d", "e"].map(|pod| ipam.acquire(pod, &[]).unwrap().ip).into();
        assert_eq!(rest, [ip(3), ip(4), ip(5), ip(6)]);
        assert_eq!(ipam.acquire("f", &[]).unwrap().ip, ip(2));
        assert!(matches!(ipam.acquire("g", &[]), Err(NetError::Exhausted(_))));
    }

    #[test]
    fn host_ports_count_as_programmed_once_connected() {
        let dir = tempfile::tempdir().unwrap();
        let mut ipam = Ipam::open(dir.path(), range()).unwrap();
        let protocol = crate::config::Protocol::Tcp;
        let ports = [HostPort { host_ip: None, host_ip6: None, host_port: 80, pod_port: 8080, protocol }];
        assert!(ipam.has_programmed_host_ports("a", &[]) && !ipam.has_programmed_host_ports("a", &ports));
        ipam.acquire("a", &ports).unwrap();
        assert!(!ipam.has_programmed_host_ports("a", &ports), "the rules may have failed since");
        ipam.note_connected("a");
        assert!(ipam.has_programmed_host_ports("a", &ports) && !ipam.has_programmed_host_ports("a", &[]));
    }

    #[test]
    fn releases_address_when_disk_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let mut ipam = Ipam::open(dir.path(), range()).unwrap();
        ipam.acquire("a", &[]).unwrap();
        // Simulates a full disk; permissions would not stop root.
        fs::remove_dir_all(dir.path()).unwrap();
        assert_eq!(ipam.release("a").unwrap().ip, ip(2), "host ports of the pod are closed by its lease");
        assert!(ipam.get("a").is_none());
    }

    #[test]
    fn a_damaged_file_is_replaced_and_kernel_addresses_are_adopted() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("leases.json"), b"{").unwrap();
        let mut ipam = Ipam::open(dir.path(), range()).unwrap();
        ipam.adopt("a", ip(2));
        ipam.adopt("elsewhere", Ipv4Addr::new(10, 42, 9, 2));
        assert_eq!(ipam.acquire("b", &[]).unwrap().ip, ip(3));
        assert_eq!(ipam.get("a").unwrap().ip, ip(2));
        assert!(ipam.get("elsewhere").is_none());
    }

    #[test]
    fn lease_without_interface_is_not_connected() {
        let dir = tempfile::tempdir().unwrap();
        let mut ipam = Ipam::open(dir.path(), range()).unwrap();
        ipam.acquire("a", &[]).unwrap();
        assert!(ipam.connected("a").is_none(), "it was killed before the interface was there");
        ipam.note_connected("a");
        assert_eq!(ipam.connected("a").unwrap().ip, ip(2));
        ipam.release("a").unwrap();
        ipam.acquire("a", &[]).unwrap();
        assert!(ipam.connected("a").is_none());
    }

    #[test]
    fn ipv6_address_is_derived_from_lease() {
        let (first, second) = ("10.42.3.0/24".parse().unwrap(), "fd42:0:0:3::/64".parse().unwrap());
        assert_eq!(matching_ipv6(Ipv4Addr::new(10, 42, 3, 17), first, second).to_string(), "fd42:0:0:3::11");
        assert_eq!(matching_ipv6(gateway(first), first, second).to_string(), "fd42:0:0:3::1");
        assert!(
            is_ipv6_cidr_large_enough(first, second) && is_ipv6_cidr_large_enough(first, "fd42::/120".parse().unwrap())
        );
        assert!(!is_ipv6_cidr_large_enough(first, "fd42::/121".parse().unwrap()));
    }

    #[test]
    fn ipv6_only_leases_are_indexes_into_pod_cidr() {
        let dir = tempfile::tempdir().unwrap();
        let lease = Ipam::open(dir.path(), placeholder_cidr()).unwrap().acquire("a", &[]).unwrap();
        let range = "fd42:0:0:3::/64".parse().unwrap();
        assert_eq!(matching_ipv6(lease.ip, placeholder_cidr(), range).to_string(), "fd42:0:0:3::2");
        assert_eq!(gateway6(range), matching_ipv6(gateway(placeholder_cidr()), placeholder_cidr(), range));
        assert!(is_ipv6_cidr_large_enough(placeholder_cidr(), range));
    }

    #[test]
    fn drops_leases_outside_pod_cidr() {
        let dir = tempfile::tempdir().unwrap();
        Ipam::open(dir.path(), range()).unwrap().acquire("a", &[]).unwrap();
        let ipam = Ipam::open(dir.path(), "10.42.4.0/24".parse().unwrap()).unwrap();
        assert!(ipam.get("a").is_none());
    }
}
