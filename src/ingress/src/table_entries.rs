//! The Ingress configuration that servers stream to nodes: keyed entries of the proxy's table, and changes to them.
//! Nodes read neither Ingresses nor Secrets. They receive only the certificates and passwords that rk's Ingresses refer
//! to.
//!
//! The response is an endless stream: one JSON [`Line`] per entry, then [`Line::Complete`], and the same again for each
//! change. After a broken connection the stream starts over.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use proxy::internal::{Route, Table};
use proxy::{BackendTlsConfig, Certificate, ClientAuthConfig, L4Protocol, Proxies, Tunnel};
use serde::{Deserialize, Serialize};

/// The path of the stream on the API server's port.
pub const PATH: &str = "/rk/v1/ingress";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TableEntry {
    /// The routes of one Ingress. Keys sort by precedence, so the older of two conflicting routes comes first.
    Routes(Vec<Route>),
    /// The tunnels of one TLSRoute.
    Tunnels(Vec<Tunnel>),
    Certificate(Certificate),
    /// A backend's endpoints. The key is the backend's name.
    Backend(Vec<SocketAddr>),
    /// A backend with TLS verification. The key is its name.
    Secured(BackendTlsConfig),
    /// Client certificate settings. The key is their name.
    Clients(ClientAuthConfig),
    Proxies(Proxies),
    /// ACME challenge responses: by path for HTTP-01, and by host for TLS-ALPN-01.
    Answers(BTreeMap<String, String>),
    /// Ports to open in addition to 80 and 443, which are open while there is any route.
    Doors(ListenPorts),
    /// The addresses dedicated to Gateways.
    Addresses(Addresses),
}

/// The key prefix of host ownership entries.
const HOST: &str = "host/";

/// The entry that lists the namespaces that may use a host. The data is in the key of an unused backend, because older
/// nodes would fail on a new entry type and miss everything after it.
pub(super) fn host_owner_entry(host: &str, namespaces: &[String]) -> (String, TableEntry) {
    (format!("{HOST}{host}/{}", namespaces.join(",")), TableEntry::Backend(Vec::new()))
}

/// Parses a key from [`host_owner_entry`].
fn parse_host_owner_key(key: &str) -> Option<(String, Vec<String>)> {
    let (host, namespaces) = key.strip_prefix(HOST)?.rsplit_once('/')?;
    let namespaces = namespaces.split(',').filter(|namespace| !namespace.is_empty());
    Some((host.to_owned(), namespaces.map(str::to_owned).collect()))
}

/// Node ports, and whether each uses TLS.
pub type ListenPorts = BTreeMap<u16, bool>;

/// Addresses that belong to no node, with the ports on which the proxy answers there.
pub type Addresses = BTreeMap<IpAddr, BTreeSet<u16>>;

pub type TableEntries = BTreeMap<String, TableEntry>;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Line {
    Set(String, TableEntry),
    Gone(String),
    /// The entries sent so far take effect.
    Complete,
    /// Another controller serves Ingresses.
    Off,
}

/// The lines that turn `before` into `now`.
pub(crate) fn difference<E>(before: &BTreeMap<String, E>, now: &BTreeMap<String, E>) -> Vec<Line>
where
    E: Borrow<TableEntry> + PartialEq,
{
    let gone = before.keys().filter(|key| !now.contains_key(*key)).cloned().map(Line::Gone);
    let new = now.iter().filter(|(key, piece)| before.get(*key) != Some(*piece));
    gone.chain(new.map(|(key, piece)| Line::Set(key.clone(), <E as Borrow<TableEntry>>::borrow(piece).clone())))
        .collect()
}

/// Builds the proxy's table from all entries.
pub fn table(pieces: &TableEntries) -> Table {
    let mut table = Table::default();
    for (key, piece) in pieces {
        match piece.clone() {
            TableEntry::Routes(routes) => table.routes.extend(routes),
            TableEntry::Tunnels(tunnels) => table.tunnels.extend(tunnels),
            TableEntry::Certificate(certificate) => table.certificates.push(certificate),
            TableEntry::Backend(endpoints) => {
                if let Some((host, namespaces)) = parse_host_owner_key(key) {
                    table.hosts.insert(host, namespaces);
                } else {
                    table.backends.insert(key.clone(), endpoints);
                }
            }
            TableEntry::Secured(secured) => drop(table.secured.insert(key.clone(), secured)),
            TableEntry::Clients(clients) => drop(table.clients.insert(key.clone(), clients)),
            TableEntry::Proxies(proxies) => table.proxies = proxies,
            TableEntry::Answers(all) => {
                (table.answers, table.proofs) = all.into_iter().partition(|(key, _)| key.starts_with('/'))
            }
            TableEntry::Addresses(addresses) => table.apart = addresses.into_keys().collect(),
            TableEntry::Doors(_) => {}
        }
    }
    table
}

/// The ports to open.
pub fn listen_ports(pieces: &TableEntries) -> ListenPorts {
    let mut listen_ports = ListenPorts::new();
    for piece in pieces.values() {
        match piece {
            TableEntry::Routes(_) => listen_ports.extend([(80, false), (443, true)]),
            TableEntry::Doors(more) => listen_ports.extend(more),
            _ => {}
        }
    }
    listen_ports
}

/// The UDP ports to open, on the node's addresses or on an address that is redirected to the proxy.
pub type UdpPorts = BTreeSet<(Option<IpAddr>, u16)>;

pub fn datagrams(pieces: &TableEntries) -> UdpPorts {
    let led = addresses(pieces);
    let tunnels = pieces.values().filter_map(|piece| match piece {
        TableEntry::Tunnels(tunnels) => Some(tunnels),
        _ => None,
    });
    let places = |tunnel: &Tunnel| {
        let Some(port) = tunnel.port.filter(|_| tunnel.bare == Some(L4Protocol::Udp)) else { return Vec::new() };
        match &tunnel.addresses {
            None => vec![(None, port)],
            Some(all) => all.iter().map(|ip| (led.contains_key(ip).then_some(*ip), port)).collect(),
        }
    };
    tunnels.flatten().flat_map(places).collect()
}

/// The addresses that are redirected to the proxy.
pub fn addresses(pieces: &TableEntries) -> Addresses {
    let all = pieces.values().filter_map(|piece| match piece {
        TableEntry::Addresses(addresses) => Some(addresses.clone()),
        _ => None,
    });
    all.flatten().collect()
}

/// Makes routes for one of the node's external addresses also match the local addresses at which their packets arrive.
pub fn add_local_addresses(table: &mut Table, outside: &[IpAddr], inside: &[IpAddr]) {
    let routes = table.routes.iter_mut().map(|route| &mut route.conditions.addresses);
    extend_addresses(routes, &mut table.tunnels, outside, inside);
}

pub(crate) fn extend_addresses<'a>(
    routes: impl Iterator<Item = &'a mut Option<Vec<IpAddr>>>,
    tunnels: &'a mut [Tunnel],
    outside: &[IpAddr],
    inside: &[IpAddr],
) {
    let tunnels = tunnels.iter_mut().map(|tunnel| &mut tunnel.addresses);
    for addresses in routes.chain(tunnels).flatten() {
        if addresses.iter().any(|ip| outside.contains(ip)) {
            addresses.extend(inside);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_lists_changed_entries() {
        let backend = |port: u16| TableEntry::Backend(vec![([10, 42, 0, 1], port).into()]);
        let pieces = |list: &[(&str, u16)]| -> TableEntries {
            list.iter().map(|(key, port)| ((*key).to_owned(), backend(*port))).collect()
        };
        let (before, now) = (pieces(&[("a", 1), ("b", 1), ("c", 1)]), pieces(&[("b", 1), ("c", 2), ("d", 1)]));
        let lines = difference(&before, &now);
        let wanted = [Line::Gone("a".into()), Line::Set("c".into(), backend(2)), Line::Set("d".into(), backend(1))];
        assert_eq!(lines, wanted);
        let text = serde_json::to_string(&lines).unwrap();
        assert_eq!(serde_json::from_str::<Vec<Line>>(&text).unwrap(), lines);
        assert_eq!(table(&now).backends.len(), 3);
    }

    #[test]
    fn external_address_route_matches_local_address() {
        let [outside, inside, other]: [IpAddr; 3] = [1, 2, 3].map(|last| [192, 0, 2, last].into());
        let tunnel = |addresses| Tunnel {
            port: None,
            addresses,
            host: None,
            namespaces: Vec::new(),
            ends_tls: false,
            bare: None,
            backends: Vec::new(),
            gate: None,
        };
        let tunnels = vec![tunnel(Some(vec![outside])), tunnel(Some(vec![other])), tunnel(None)];
        let mut table = Table { tunnels, ..Table::default() };
        add_local_addresses(&mut table, &[outside], &[inside]);
        let found: Vec<_> = table.tunnels.into_iter().map(|tunnel| tunnel.addresses).collect();
        assert_eq!(found, [Some(vec![outside, inside]), Some(vec![other]), None]);
    }

    #[test]
    fn udp_ports_open_on_node_and_gateway_addresses() {
        let [own, node]: [IpAddr; 2] = [240, 7].map(|last| [192, 0, 2, last].into());
        let tunnel =
            |port, addresses| Tunnel { port: Some(port), addresses, bare: Some(L4Protocol::Udp), ..Tunnel::default() };
        let tcp = Tunnel { bare: Some(L4Protocol::Tcp), ..tunnel(1, None) };
        let tunnels = vec![tcp, tunnel(2, None), tunnel(3, Some(vec![own])), tunnel(4, Some(vec![node]))];
        let pieces = TableEntries::from([
            ("a".to_owned(), TableEntry::Tunnels(tunnels)),
            ("b".to_owned(), TableEntry::Addresses([(own, BTreeSet::new())].into())),
        ]);
        assert_eq!(datagrams(&pieces), [(None, 2), (None, 4), (Some(own), 3)].into());
    }

    #[test]
    fn acme_responses_are_keyed_by_path_or_host() {
        let pair = |key: &str| (key.to_owned(), "x".to_owned());
        let table =
            table(&TableEntries::from([("answers".to_owned(), TableEntry::Answers([pair("/a"), pair("b")].into()))]));
        assert_eq!((table.answers, table.proofs), ([pair("/a")].into(), [pair("b")].into()));
    }

    #[test]
    fn host_ownership_is_readable_by_older_nodes() {
        let pieces = TableEntries::from([
            host_owner_entry("*.a", &[]),
            host_owner_entry("b.a", &["infra".to_owned(), "shop".to_owned()]),
        ]);
        assert!(pieces.values().all(|piece| *piece == TableEntry::Backend(Vec::new())), "{pieces:?}");
        let told = table(&pieces);
        assert!(told.backends.is_empty() && told.hosts["*.a"].is_empty());
        assert_eq!(told.hosts["b.a"], ["infra", "shop"]);
    }

    #[test]
    fn ports_open_for_routes_and_extra_listeners() {
        let more = TableEntry::Doors([(8080, false)].into());
        let text = serde_json::to_string(&more).unwrap();
        assert_eq!(serde_json::from_str::<TableEntry>(&text).unwrap(), more);
        let mut pieces = TableEntries::from([("route/a".to_owned(), TableEntry::Routes(Vec::new()))]);
        assert_eq!(listen_ports(&pieces), ListenPorts::from([(80, false), (443, true)]));
        pieces.insert("listen_ports".to_owned(), more);
        assert_eq!(listen_ports(&pieces).len(), 3);
        assert_eq!(listen_ports(&TableEntries::new()), ListenPorts::new());
    }
}
