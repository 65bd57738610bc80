//! Hosts that bypass the proxy: those in `NO_PROXY`, parsed as in Go, and the cluster's own addresses.

use ipnet::IpNet;
use parking_lot::RwLock;
use std::net::IpAddr;

/// The cluster's own addresses, which always bypass the proxy.
static CLUSTER: RwLock<Vec<Pattern>> = RwLock::new(Vec::new());

/// An entry of `NO_PROXY`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Pattern {
    Any,
    Net(IpNet),
    Address(IpAddr, Option<u16>),
    /// A domain without a leading dot. `itself` is true if the domain matches as well as its subdomains.
    Domain {
        name: String,
        itself: bool,
        port: Option<u16>,
    },
}

/// Adds entries in `NO_PROXY` syntax that bypass the proxy from now on.
pub fn exempt<T: AsRef<str>>(entries: impl IntoIterator<Item = T>) {
    let mut known = CLUSTER.write();
    for pattern in entries.into_iter().flat_map(|entry| parse(entry.as_ref())) {
        if !known.contains(&pattern) {
            known.push(pattern);
        }
    }
}

/// Entries are separated by commas or whitespace.
pub(crate) fn parse(list: &str) -> Vec<Pattern> {
    list.split([',', ' ', '\t', '\n']).map(str::trim).filter_map(entry).collect()
}

fn entry(text: &str) -> Option<Pattern> {
    let text = text.to_ascii_lowercase();
    if text == "*" {
        return Some(Pattern::Any);
    }
    if let Ok(net) = text.parse() {
        return Some(Pattern::Net(net));
    }
    let (host, port) = split_port(&text);
    if let Ok(address) = host.parse() {
        return Some(Pattern::Address(address, port));
    }
    let host = host.strip_prefix('*').filter(|rest| rest.starts_with('.')).unwrap_or(host);
    let (name, itself) = host.strip_prefix('.').map_or((host, true), |below| (below, false));
    (!name.is_empty()).then(|| Pattern::Domain { name: name.to_owned(), itself, port })
}

/// An IPv6 address without brackets has no port.
fn split_port(text: &str) -> (&str, Option<u16>) {
    if let Some((host, rest)) = text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return (host, rest.strip_prefix(':').and_then(|port| port.parse().ok()));
    }
    match text.split_once(':') {
        Some((host, port)) if !port.contains(':') => (host, port.parse().ok()),
        _ => (text, None),
    }
}

impl Pattern {
    fn matches(&self, host: &str, address: Option<IpAddr>, port: u16) -> bool {
        let at = |wanted: &Option<u16>| wanted.is_none_or(|wanted| wanted == port);
        match self {
            Self::Any => true,
            Self::Net(net) => address.is_some_and(|address| net.contains(&address)),
            Self::Address(known, wanted) => address == Some(*known) && at(wanted),
            Self::Domain { name, itself, port: wanted } => {
                let below = host.strip_suffix(name.as_str());
                let fits = below.is_some_and(|rest| if rest.is_empty() { *itself } else { rest.ends_with('.') });
                address.is_none() && fits && at(wanted)
            }
        }
    }
}

/// Whether the host bypasses the proxy. IPv6 addresses are given without brackets.
pub(crate) fn is_exempt(list: &[Pattern], host: &str, port: u16) -> bool {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let address: Option<IpAddr> = host.parse().ok();
    if host == "localhost" || address.is_some_and(|address| address.is_loopback()) {
        return true;
    }
    let cluster = CLUSTER.read();
    list.iter().chain(cluster.iter()).any(|pattern| pattern.matches(&host, address, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_no_proxy_like_go() {
        for (list, host, port, expected) in [
            ("lab.example", "lab.example", 443, true),
            ("lab.example", "a.LAB.example", 443, true),
            ("lab.example", "mylab.example", 443, false),
            (".lab.example", "lab.example", 443, false),
            (".lab.example", "a.lab.example", 443, true),
            ("*.lab.example", "a.b.lab.example", 443, true),
            ("*.lab.example", "lab.example", 443, false),
            ("lab.example:5000", "lab.example", 5000, true),
            ("lab.example:5000", "lab.example", 443, false),
            ("10.0.0.0/8", "10.1.2.3", 443, true),
            ("10.0.0.0/8", "11.1.2.3", 443, false),
            ("10.1.2.3", "10.1.2.3", 80, true),
            ("10.1.2.3:81", "10.1.2.3", 80, false),
            ("fd00::/8", "fd00::1", 80, true),
            ("[fd00::1]:443", "fd00::1", 443, true),
            ("fd00::1", "fd00::1", 443, true),
            ("a, *", "b.example", 443, true),
            ("a b.example", "b.example", 443, true),
            (" ,, ", "b.example", 443, false),
            ("", "127.9.9.9", 443, true),
            ("", "::1", 443, true),
            ("", "localhost", 443, true),
            ("3", "10.0.0.3", 443, false),
        ] {
            assert_eq!(is_exempt(&parse(list), host, port), expected, "{list:?} {host}:{port}");
        }
    }

    #[test]
    fn cluster_addresses_bypass_the_proxy_implicitly() {
        assert!(!is_exempt(&[], "registry.tools.svc.exempt.test", 443));
        exempt(["10.242.0.0/16", ".exempt.test"]);
        assert!(is_exempt(&[], "registry.tools.svc.exempt.test", 443) && is_exempt(&[], "10.242.7.7", 443));
        assert!(!is_exempt(&[], "10.241.7.7", 443));
    }
}
