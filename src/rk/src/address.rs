//! Selects the node's IP address.
//!
//! The address is chosen at startup ([`choose`], [`towards`]) and chosen again if it disappears ([`monitor`]). An
//! address set by flag never changes. The decisions are pure functions in [`interfaces`] and [`debounce`].

mod debounce;
mod interfaces;
mod monitor;

pub(crate) use monitor::follow;

use anyhow::{Context, bail, ensure};
use interfaces::{Family, HostAddresses};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

const PREVIOUS_FILE: &str = "agent/node-ip";
/// Timeout for resolving a server name. After it, the default route decides.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long after boot the host may still get an IPv4 address.
const BOOT_GRACE_SECONDS: f64 = 60.0;

/// How the node's address is selected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AddressSource {
    /// The address given by `--node-ip`.
    Address(IpAddr),
    /// The interface given by `--iface`.
    Interface(String),
    /// No flag: the source address of the route to the servers, or else of the default route.
    Route,
}

impl AddressSource {
    /// `--node-ip` takes precedence over `--iface`.
    pub(crate) fn from_flags(address: Option<IpAddr>, interface: Option<String>) -> Self {
        match (address, interface) {
            (Some(address), _) => Self::Address(address),
            (None, Some(interface)) => Self::Interface(interface),
            (None, None) => Self::Route,
        }
    }
}

/// The initial address, chosen without the servers. Prefers IPv4.
pub(crate) fn choose(source: &AddressSource, previous: Option<IpAddr>) -> anyhow::Result<IpAddr> {
    // Fall back to routes where a sandbox forbids listing interfaces.
    let seen = HostAddresses::read(&[]).unwrap_or_else(|_| HostAddresses::by_routes(&[]));
    let found = seen.first(source, Family::V4).or_else(|| seen.first(source, Family::V6));
    let previous = previous.filter(|_| !matches!(source, AddressSource::Address(_)));
    found.map(|ip| seen.prefer(previous, ip)).with_context(|| match source {
        AddressSource::Interface(name) => format!(
            "--iface {name:?}: the interface does not exist, is down or has no address; available interfaces: {}",
            seen.interfaces().join(", ")
        ),
        _ => "this host has only a loopback address, which pods cannot reach: connect it to a network, or run \
             `ip address add 10.44.0.1/32 dev lo` and pass that address with --node-ip"
            .to_owned(),
    })
}

/// Records the node's address for the next start, when its interface may also have another program's virtual IP.
pub(crate) fn remember(data_dir: &Path, ip: IpAddr) {
    if previous(data_dir) != Some(ip)
        && let Err(error) = pki::files::write_private(&data_dir.join(PREVIOUS_FILE), ip.to_string().as_bytes())
    {
        tracing::warn!(%error, "cannot record the node's IP address");
    }
}

pub(crate) fn previous(data_dir: &Path) -> Option<IpAddr> {
    std::fs::read_to_string(data_dir.join(PREVIOUS_FILE)).ok()?.parse().ok()
}

/// Rejects an auto-detected IPv6 address in an IPv4 cluster. A booting host often gets its IPv6 address first, and that
/// address would be published to the whole cluster.
pub(crate) fn check_ipv4(own: IpAddr, source: &AddressSource) -> anyhow::Result<()> {
    ensure!(
        own.is_ipv4() || matches!(source, AddressSource::Address(_)),
        "this host has no IPv4 address except loopback, but the cluster uses IPv4: connect it to a network, or \
         set --node-ip"
    );
    Ok(())
}

/// Whether a host without IPv4 booted so recently that it may still get an address. `uptime` is the content of
/// /proc/uptime.
pub(crate) fn may_get_ipv4(own: IpAddr, source: &AddressSource, uptime: &str) -> bool {
    let seconds: Option<f64> = uptime.split_whitespace().next().and_then(|text| text.parse().ok());
    check_ipv4(own, source).is_err() && seconds.is_some_and(|seconds| seconds < BOOT_GRACE_SECONDS)
}

/// The node's address and its source in an IPv6-primary cluster. `own` is the address chosen so far, and `beside` is
/// the IPv6 address from `--node-ip`, if any.
pub(crate) fn by_ipv6(
    own: IpAddr,
    beside: Option<Ipv6Addr>,
    source: &AddressSource,
) -> anyhow::Result<(IpAddr, AddressSource)> {
    if own.is_ipv6() {
        return Ok((own, source.clone()));
    }
    if let Some(ip) = beside {
        return Ok((ip.into(), AddressSource::Address(ip.into())));
    }
    if let AddressSource::Address(ip) = source {
        bail!(
            "--node-ip {ip} is IPv4, but the cluster's primary IP family is IPv6: add an IPv6 address, as in \
             --node-ip {ip},2001:db8::1"
        );
    }
    let seen = HostAddresses::read(&[]).unwrap_or_else(|_| HostAddresses::by_routes(&[]));
    let found = seen.first(source, Family::V6).map(|ip| (ip, source.clone()));
    found.with_context(|| {
        let place = if let AddressSource::Interface(name) = source { name } else { "this host" };
        format!("{place} has only loopback and link-local IPv6 addresses, but the cluster's primary IP family is IPv6")
    })
}

/// Warns if no interface has the `--advertise-address`. That can be correct behind NAT.
pub(crate) fn check_advertised(ip: IpAddr) {
    if HostAddresses::read(&[]).is_ok_and(|seen| !seen.has(ip)) {
        tracing::warn!(%ip, "--advertise-address is not assigned to any interface; make sure that it is forwarded to this host");
    }
}

/// The source address of the route to the servers (`https://HOST:PORT`), in the IP family of the current address `own`.
pub(crate) async fn towards(servers: &[String], source: &AddressSource, own: IpAddr) -> Option<IpAddr> {
    if *source != AddressSource::Route {
        return None;
    }
    let seen = HostAddresses::read(&targets(servers).await).ok()?;
    seen.to_servers(Family::of(own)).map(|ip| seen.prefer(Some(own), ip))
}

/// Resolves the servers' addresses, skipping names that time out.
async fn targets(servers: &[String]) -> Vec<SocketAddr> {
    let mut found = Vec::new();
    for server in servers {
        let Some((host, port)) = server.strip_prefix("https://").and_then(|rest| rest.rsplit_once(':')) else {
            continue;
        };
        let Ok(port) = port.parse() else { continue };
        if let Ok(Ok(addresses)) = tokio::time::timeout(RESOLVE_TIMEOUT, egress::resolve(host)).await {
            found.extend(addresses.into_iter().map(|ip| SocketAddr::new(ip, port)));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_primary_cluster_uses_the_configured_ipv6_address() {
        let [four, six] = ["192.0.2.1", "2001:db8::1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let beside = "2001:db8::1".parse().ok();
        assert_eq!(by_ipv6(six, None, &AddressSource::Route).unwrap(), (six, AddressSource::Route));
        assert_eq!(by_ipv6(four, beside, &AddressSource::Address(four)).unwrap(), (six, AddressSource::Address(six)));
        let error = by_ipv6(four, None, &AddressSource::Address(four)).unwrap_err().to_string();
        assert!(error.ends_with("as in --node-ip 192.0.2.1,2001:db8::1"), "{error}");
    }

    #[test]
    fn booting_host_is_not_treated_as_ipv6_only() {
        let [four, six] = ["192.0.2.1", "2001:db8::1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        assert!(
            check_ipv4(four, &AddressSource::Route).is_ok() && check_ipv4(six, &AddressSource::Address(six)).is_ok()
        );
        assert!(check_ipv4(six, &AddressSource::Route).unwrap_err().to_string().contains("no IPv4 address"));
        let (early, late) = ("12.34 40.00\n", "61.00 400.00\n");
        assert!(may_get_ipv4(six, &AddressSource::Route, early) && !may_get_ipv4(six, &AddressSource::Route, late));
        assert!(
            !may_get_ipv4(four, &AddressSource::Route, early)
                && !may_get_ipv4(six, &AddressSource::Address(six), early)
        );
        assert!(!may_get_ipv4(six, &AddressSource::Route, ""), "nobody waits where the kernel does not say");
    }
}
