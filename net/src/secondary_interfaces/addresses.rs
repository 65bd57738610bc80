//! Built-in `host-local` and `static` IPAM for secondary networks.
//!
//! `host-local` allocates round-robin and shares the plugin's data directory: a file named after each address records
//! its owner. Files are created under the plugin's own lock, so neither two pods nor the plugin can get the same
//! address, and existing allocations survive a switch from the plugin to rk.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use serde::Deserialize;

use super::{ExtraError, Owner};

const DEFAULT_DATA_DIR: &str = "/var/lib/cni/networks";
/// Limits the search for a free address in a large subnet.
const MAX_CANDIDATES: usize = 1 << 16;

/// The `ipam` section of a network configuration.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Ipam {
    #[serde(rename = "type")]
    kind: String,
    /// A single range may be given at the top level.
    #[serde(flatten)]
    single: Option<Range>,
    /// A pod gets one address from each range set.
    ranges: Vec<Vec<Range>>,
    addresses: Vec<Address>,
    pub(super) routes: Vec<Route>,
    data_dir: Option<PathBuf>,
    #[serde(skip)]
    requested: Vec<RequestedIp>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Range {
    subnet: IpNet,
    range_start: Option<IpAddr>,
    range_end: Option<IpAddr>,
    gateway: Option<IpAddr>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(crate) struct Address {
    #[serde(rename = "address")]
    pub(super) net: IpNet,
    pub(super) gateway: Option<IpAddr>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(crate) struct Route {
    pub(super) dst: IpNet,
    pub(super) gw: Option<IpAddr>,
}

/// An address that the pod requests, with or without a prefix length.
#[derive(Clone, Copy, Debug, PartialEq)]
enum RequestedIp {
    Bare(IpAddr),
    WithPrefix(IpNet),
}

impl RequestedIp {
    fn ip(self) -> IpAddr {
        match self {
            Self::Bare(ip) => ip,
            Self::WithPrefix(net) => net.addr(),
        }
    }
}

/// A pod's addresses and routes in one network.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Lease {
    pub(super) addresses: Vec<Address>,
    pub(super) routes: Vec<Route>,
}

impl Ipam {
    /// Records the pod's requested addresses, and rejects unsupported IPAM types.
    pub(super) fn request_ips(&mut self, ips: &[String]) -> Result<(), ExtraError> {
        if !matches!(self.kind.as_str(), "" | "host-local" | "static") {
            return Err(ExtraError::Ipam(self.kind.clone()));
        }
        for text in ips {
            let requested = text.parse().map(RequestedIp::Bare).or_else(|_| text.parse().map(RequestedIp::WithPrefix));
            self.requested
                .push(requested.map_err(|_| ExtraError::Wrong(format!("{text:?} is not a valid IP address")))?);
        }
        if self.kind.is_empty() && !self.requested.is_empty() {
            return Err(ExtraError::Wrong(
                "the pod requests IP addresses, but the network has no ipam section".to_owned(),
            ));
        }
        Ok(())
    }

    /// Allocates the pod's addresses. `host-local` addresses stay reserved until [`Ipam::release`].
    pub(super) fn acquire(&self, network: &str, owner: Owner<'_>) -> Result<Lease, ExtraError> {
        let addresses = match self.kind.as_str() {
            "" => Vec::new(),
            "static" => self.static_addresses()?,
            _ => self.allocate_all(&self.network_dir(network), owner)?,
        };
        Ok(Lease { addresses, routes: self.routes.clone() })
    }

    fn static_addresses(&self) -> Result<Vec<Address>, ExtraError> {
        if self.requested.is_empty() {
            return Ok(self.addresses.clone());
        }
        let whole = |requested: &RequestedIp| match requested {
            RequestedIp::WithPrefix(net) => Ok(Address { net: *net, gateway: None }),
            RequestedIp::Bare(ip) => Err(ExtraError::Wrong(format!("{ip} needs a prefix length, such as {ip}/24"))),
        };
        self.requested.iter().map(whole).collect()
    }

    fn sets(&self) -> Vec<&[Range]> {
        let single = self.single.as_ref().map(std::slice::from_ref);
        single.into_iter().chain(self.ranges.iter().map(Vec::as_slice)).collect()
    }

    fn allocate_all(&self, dir: &Path, owner: Owner<'_>) -> Result<Vec<Address>, ExtraError> {
        let sets = self.sets();
        if sets.is_empty() {
            return Err(ExtraError::Wrong("ipam has neither a subnet nor ranges".to_owned()));
        }
        let mut requested_ips = self.requested.iter().map(|requested| requested.ip());
        if let Some(strange) = requested_ips.find(|ip| !sets.iter().any(|set| set.iter().any(|range| range.has(*ip)))) {
            return Err(ExtraError::Taken(strange));
        }
        let lock = fs::create_dir_all(dir).and_then(|()| lock(dir));
        let _alone = lock.map_err(|source| ExtraError::File { path: dir.to_owned(), source })?;
        sets.iter().enumerate().map(|(set_index, set)| self.allocate(dir, set_index, set, owner)).collect()
    }

    /// Allocates one address from a range set.
    fn allocate(&self, dir: &Path, set_index: usize, set: &[Range], owner: Owner<'_>) -> Result<Address, ExtraError> {
        let failed = |source| ExtraError::File { path: dir.to_owned(), source };
        for ip in self.requested.iter().map(|requested| requested.ip()) {
            let Some(range) = set.iter().find(|range| range.has(ip)) else { continue };
            return if reserve(dir, ip, owner).map_err(failed)? {
                Ok(range.address(ip))
            } else {
                Err(ExtraError::Taken(ip))
            };
        }
        // Continue after the last reserved address, so that addresses are not reused immediately.
        let note = dir.join(format!("last_reserved_ip.{set_index}"));
        let last: Option<IpAddr> = fs::read_to_string(&note).ok().and_then(|text| text.trim().parse().ok());
        for range in set {
            for ip in range.after(last) {
                if reserve(dir, ip, owner).map_err(failed)? {
                    fs::write(&note, ip.to_string()).map_err(failed)?;
                    return Ok(range.address(ip));
                }
            }
        }
        let subnet = set.first().map(|range| range.subnet.trunc());
        Err(subnet
            .map_or_else(|| ExtraError::Wrong("ipam has an empty set of ranges".to_owned()), ExtraError::Exhausted))
    }

    fn network_dir(&self, network: &str) -> PathBuf {
        self.data_dir.as_deref().unwrap_or(Path::new(DEFAULT_DATA_DIR)).join(network)
    }

    /// Releases the addresses of a pod's interface.
    pub(super) fn release(&self, network: &str, owner: Owner<'_>) -> Result<(), ExtraError> {
        if self.kind != "host-local" {
            return Ok(());
        }
        let (dir, text) = (self.network_dir(network), text(owner));
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let is_address = entry.file_name().to_str().is_some_and(|name| name.parse::<IpAddr>().is_ok());
            if is_address && fs::read_to_string(&path).is_ok_and(|found| found.trim() == text) {
                fs::remove_file(&path).map_err(|source| ExtraError::File { path, source })?;
            }
        }
        Ok(())
    }
}

/// The contents of an address file, in the plugin's format.
fn text(owner: Owner<'_>) -> String {
    format!("{}\r\n{}", owner.pod, owner.interface)
}

/// Takes the network's allocation lock, which is held until the file is closed.
fn lock(dir: &Path) -> io::Result<File> {
    let path = dir.join("lock");
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.lock()?;
    Ok(file)
}

/// Reserves the address. Returns false if it is in use.
fn reserve(dir: &Path, ip: IpAddr, owner: Owner<'_>) -> io::Result<bool> {
    let path = dir.join(ip.to_string());
    match fs::metadata(&path) {
        Ok(file) if file.len() > 0 => return Ok(false),
        // An empty file is left by an interrupted write, such as a power failure. It has no owner to release it, so
        // reuse it.
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
    match file.write_all(text(owner).as_bytes()) {
        Ok(()) => Ok(true),
        // The disk may be full.
        Err(error) => fs::remove_file(&path).and(Err(error)),
    }
}

fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u128::from(ip.to_bits()),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

impl Range {
    /// The first and last allocatable addresses, as integers.
    fn bounds(&self) -> (u128, u128) {
        let (network, broadcast) = (number(self.subnet.network()), number(self.subnet.broadcast()));
        // IPv6 has no broadcast address.
        let last = if self.subnet.addr().is_ipv4() { broadcast.saturating_sub(1) } else { broadcast };
        let within = |ip: &IpAddr| self.subnet.contains(ip);
        let start = self.range_start.filter(within).map_or(network + 1, number);
        (start, self.range_end.filter(within).map_or(last, number))
    }

    fn gateway(&self) -> IpAddr {
        self.gateway.unwrap_or_else(|| self.ip(number(self.subnet.network()) + 1))
    }

    fn ip(&self, number: u128) -> IpAddr {
        match self.subnet {
            IpNet::V4(_) => Ipv4Addr::from_bits(u32::try_from(number).unwrap_or(u32::MAX)).into(),
            IpNet::V6(_) => Ipv6Addr::from_bits(number).into(),
        }
    }

    fn has(&self, ip: IpAddr) -> bool {
        let (first, last) = self.bounds();
        self.subnet.contains(&ip) && (first..=last).contains(&number(ip)) && ip != self.gateway()
    }

    fn address(&self, ip: IpAddr) -> Address {
        let net = IpNet::new(ip, self.subnet.prefix_len()).unwrap_or(self.subnet);
        Address { net, gateway: Some(self.gateway()) }
    }

    /// Iterates over up to `MAX_CANDIDATES` addresses, starting after `last` and wrapping around.
    fn after(&self, last: Option<IpAddr>) -> impl Iterator<Item = IpAddr> + '_ {
        let (first, end) = self.bounds();
        let start = last.filter(|last| self.has(*last)).map_or(first, |last| number(last).saturating_add(1));
        let all = (start..=end).chain(first..start.min(end.saturating_add(1))).take(MAX_CANDIDATES);
        all.map(move |number| self.ip(number)).filter(move |ip| *ip != self.gateway())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn ipam(mut given: Value, dir: &Path) -> Ipam {
        given["dataDir"] = json!(dir);
        serde_json::from_value(given).unwrap()
    }

    fn owner(pod: &str) -> Owner<'_> {
        Owner { pod, interface: "net1" }
    }

    fn first(ipam: &Ipam, pod: &str) -> String {
        ipam.acquire("lab", owner(pod)).unwrap().addresses[0].net.to_string()
    }

    #[test]
    fn allocates_round_robin_without_duplicates() {
        let dir = tempfile::tempdir().unwrap();
        let ipam = ipam(json!({"type": "host-local", "subnet": "10.1.0.0/29", "rangeEnd": "10.1.0.4"}), dir.path());
        assert_eq!((first(&ipam, "a"), first(&ipam, "b")), ("10.1.0.2/29".into(), "10.1.0.3/29".into()));
        ipam.release("lab", owner("a")).unwrap();
        assert_eq!((first(&ipam, "c"), first(&ipam, "d")), ("10.1.0.4/29".into(), "10.1.0.2/29".into()));
        assert!(matches!(ipam.acquire("lab", owner("e")), Err(ExtraError::Exhausted(_))));
        let file = fs::read_to_string(dir.path().join("lab/10.1.0.4")).unwrap();
        assert_eq!(file, "c\r\nnet1", "the plugin's own form");
    }

    #[test]
    fn an_address_without_an_owner_is_free() {
        let dir = tempfile::tempdir().unwrap();
        let ipam = ipam(json!({"type": "host-local", "subnet": "10.1.0.0/29"}), dir.path());
        fs::create_dir(dir.path().join("lab")).unwrap();
        File::create(dir.path().join("lab/10.1.0.2")).unwrap();
        assert_eq!((first(&ipam, "a"), first(&ipam, "b")), ("10.1.0.2/29".into(), "10.1.0.3/29".into()));
    }

    #[test]
    fn allocates_one_address_per_range_set() {
        let dir = tempfile::tempdir().unwrap();
        let ranges = json!([[{"subnet": "10.1.0.0/30"}, {"subnet": "10.2.0.0/24", "gateway": "10.2.0.9"}], [{"subnet": "fd00::/64"}]]);
        let ipam = ipam(json!({"type": "host-local", "ranges": ranges}), dir.path());
        let of = |pod: &str| {
            let lease = ipam.acquire("lab", owner(pod)).unwrap();
            lease.addresses.iter().map(|address| address.net.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(of("a"), ["10.1.0.2/30", "fd00::2/64"]);
        assert_eq!(of("b"), ["10.2.0.1/24", "fd00::3/64"]);
    }

    #[test]
    fn allocates_requested_address_or_fails() {
        let dir = tempfile::tempdir().unwrap();
        let asking = |kind: &str, ip: &str| {
            let mut ipam = ipam(json!({"type": kind, "subnet": "10.1.0.0/24"}), dir.path());
            ipam.request_ips(&[ip.to_owned()]).map(|()| ipam)
        };
        assert_eq!(first(&asking("host-local", "10.1.0.77").unwrap(), "a"), "10.1.0.77/24");
        for ip in ["10.1.0.77", "10.1.0.1", "10.9.0.5"] {
            let refused = asking("host-local", ip).unwrap().acquire("lab", owner("b"));
            assert!(matches!(refused, Err(ExtraError::Taken(_))), "{ip}");
        }
        assert_eq!(first(&asking("static", "10.3.0.5/16").unwrap(), "a"), "10.3.0.5/16");
        assert!(asking("static", "10.3.0.5").unwrap().acquire("lab", owner("a")).is_err());
        assert!(asking("", "10.3.0.5").is_err() && asking("dhcp", "10.3.0.5").is_err());
    }
}
