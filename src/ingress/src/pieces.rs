//! What servers tell nodes of Ingresses: pieces of the proxy's table, each with a key, and which of them have changed. Nodes read
//! neither Ingresses nor Secrets themselves; they get the certificates and passwords that an Ingress of rk's names, and no others.
//!
//! One answer that does not end: a [`Line`] of JSON for each piece, [`Line::Complete`], then the same for each change. A connection
//! that broke begins anew.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use proxy::{Bare, Certificate, Clients, Proxies, Route, Secured, Table, Tunnel};
use serde::{Deserialize, Serialize};

/// Where servers tell it, on the API port.
pub const PATH: &str = "/rk/v1/ingress";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Piece {
    /// Those of one Ingress. Keys are in the order in which Ingresses were made: of two for the same, the older comes first.
    Routes(Vec<Route>),
    /// Those of one TLSRoute.
    Tunnels(Vec<Tunnel>),
    Certificate(Certificate),
    /// By name, which is the key.
    Backend(Vec<SocketAddr>),
    /// By name, as backends are.
    Secured(Secured),
    /// By name, which is the key.
    Clients(Clients),
    Proxies(Proxies),
    /// What an authority of certificates wants to read, by path; or to be shown by TLS, by host.
    Answers(BTreeMap<String, String>),
    /// To be open beside those that are while there is any route.
    Doors(Doors),
    /// Of Gateways alone.
    Addresses(Addresses),
}

/// What keys of hosts begin with.
const HOST: &str = "host/";

/// Tells the namespaces that a host is for. All is in the key, of a backend that no route has: nodes of earlier versions could not
/// read another kind of piece, nor anything behind it.
pub(super) fn held(host: &str, namespaces: &[String]) -> (String, Piece) {
    (format!("{HOST}{host}/{}", namespaces.join(",")), Piece::Backend(Vec::new()))
}

/// What [`held`] has put into a key.
fn holders(key: &str) -> Option<(String, Vec<String>)> {
    let (host, namespaces) = key.strip_prefix(HOST)?.rsplit_once('/')?;
    let namespaces = namespaces.split(',').filter(|namespace| !namespace.is_empty());
    Some((host.to_owned(), namespaces.map(str::to_owned).collect()))
}

/// Ports of the node: with TLS, or without.
pub type Doors = BTreeMap<u16, bool>;

/// Addresses that no node has, with the ports at which the proxy answers there.
pub type Addresses = BTreeMap<IpAddr, BTreeSet<u16>>;

pub type Pieces = BTreeMap<String, Piece>;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Line {
    Set(String, Piece),
    Gone(String),
    /// What was told until here counts from now on.
    Complete,
    /// Ingresses are for somebody else to serve.
    Off,
}

/// What leads from some pieces to others.
pub fn difference(before: &Pieces, now: &Pieces) -> Vec<Line> {
    let gone = before.keys().filter(|key| !now.contains_key(*key)).cloned().map(Line::Gone);
    let new = now.iter().filter(|(key, piece)| before.get(*key) != Some(*piece));
    gone.chain(new.map(|(key, piece)| Line::Set(key.clone(), piece.clone()))).collect()
}

/// The proxy's table of all pieces.
pub fn table(pieces: &Pieces) -> Table {
    let mut table = Table::default();
    for (key, piece) in pieces {
        match piece.clone() {
            Piece::Routes(routes) => table.routes.extend(routes),
            Piece::Tunnels(tunnels) => table.tunnels.extend(tunnels),
            Piece::Certificate(certificate) => table.certificates.push(certificate),
            Piece::Backend(endpoints) => {
                if let Some((host, namespaces)) = holders(key) {
                    table.hosts.insert(host, namespaces);
                } else {
                    table.backends.insert(key.clone(), endpoints);
                }
            }
            Piece::Secured(secured) => drop(table.secured.insert(key.clone(), secured)),
            Piece::Clients(clients) => drop(table.clients.insert(key.clone(), clients)),
            Piece::Proxies(proxies) => table.proxies = proxies,
            Piece::Answers(all) => {
                (table.answers, table.proofs) = all.into_iter().partition(|(key, _)| key.starts_with('/'))
            }
            Piece::Addresses(addresses) => table.apart = addresses.into_keys().collect(),
            Piece::Doors(_) => {}
        }
    }
    table
}

/// The ports that are to be open.
pub fn doors(pieces: &Pieces) -> Doors {
    let mut doors = Doors::new();
    for piece in pieces.values() {
        match piece {
            Piece::Routes(_) => doors.extend([(80, false), (443, true)]),
            Piece::Doors(more) => doors.extend(more),
            _ => {}
        }
    }
    doors
}

/// Where datagrams are wanted: at ports of the nodes' own addresses, or of an address that is led to the proxy.
pub type Datagrams = BTreeSet<(Option<IpAddr>, u16)>;

pub fn datagrams(pieces: &Pieces) -> Datagrams {
    let led = addresses(pieces);
    let tunnels = pieces.values().filter_map(|piece| match piece {
        Piece::Tunnels(tunnels) => Some(tunnels),
        _ => None,
    });
    let places = |tunnel: &Tunnel| {
        let Some(port) = tunnel.port.filter(|_| tunnel.bare == Some(Bare::Udp)) else { return Vec::new() };
        match &tunnel.addresses {
            None => vec![(None, port)],
            Some(all) => all.iter().map(|ip| (led.contains_key(ip).then_some(*ip), port)).collect(),
        }
    };
    tunnels.flatten().flat_map(places).collect()
}

/// What is led to the proxy.
pub fn addresses(pieces: &Pieces) -> Addresses {
    let all = pieces.values().filter_map(|piece| match piece {
        Piece::Addresses(addresses) => Some(addresses.clone()),
        _ => None,
    });
    all.flatten().collect()
}

/// Says of routes for an address by which the world outside knows this node that they are for those at which its packets arrive.
pub fn lead_in(table: &mut Table, outside: &[IpAddr], inside: &[IpAddr]) {
    let routes = table.routes.iter_mut().map(|route| &mut route.conditions.addresses);
    let tunnels = table.tunnels.iter_mut().map(|tunnel| &mut tunnel.addresses);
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
    fn nodes_are_told_what_has_changed() {
        let backend = |port: u16| Piece::Backend(vec![([10, 42, 0, 1], port).into()]);
        let pieces = |list: &[(&str, u16)]| -> Pieces {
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
    fn a_route_for_the_address_outside_is_served_at_the_one_inside() {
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
        lead_in(&mut table, &[outside], &[inside]);
        let found: Vec<_> = table.tunnels.into_iter().map(|tunnel| tunnel.addresses).collect();
        assert_eq!(found, [Some(vec![outside, inside]), Some(vec![other]), None]);
    }

    #[test]
    fn datagrams_are_taken_at_nodes_and_at_addresses_of_gateways() {
        let [own, node]: [IpAddr; 2] = [240, 7].map(|last| [192, 0, 2, last].into());
        let tunnel =
            |port, addresses| Tunnel { port: Some(port), addresses, bare: Some(Bare::Udp), ..Tunnel::default() };
        let tcp = Tunnel { bare: Some(Bare::Tcp), ..tunnel(1, None) };
        let tunnels = vec![tcp, tunnel(2, None), tunnel(3, Some(vec![own])), tunnel(4, Some(vec![node]))];
        let pieces = Pieces::from([
            ("a".to_owned(), Piece::Tunnels(tunnels)),
            ("b".to_owned(), Piece::Addresses([(own, BTreeSet::new())].into())),
        ]);
        assert_eq!(datagrams(&pieces), [(None, 2), (None, 4), (Some(own), 3)].into());
    }

    #[test]
    fn authorities_read_answers_by_path_and_see_proofs_by_host() {
        let pair = |key: &str| (key.to_owned(), "x".to_owned());
        let table = table(&Pieces::from([("answers".to_owned(), Piece::Answers([pair("/a"), pair("b")].into()))]));
        assert_eq!((table.answers, table.proofs), ([pair("/a")].into(), [pair("b")].into()));
    }

    #[test]
    fn whose_hosts_are_is_told_in_words_that_earlier_versions_can_read() {
        let pieces = Pieces::from([held("*.a", &[]), held("b.a", &["infra".to_owned(), "shop".to_owned()])]);
        assert!(pieces.values().all(|piece| *piece == Piece::Backend(Vec::new())), "{pieces:?}");
        let told = table(&pieces);
        assert!(told.backends.is_empty() && told.hosts["*.a"].is_empty());
        assert_eq!(told.hosts["b.a"], ["infra", "shop"]);
    }

    #[test]
    fn ports_are_open_while_there_are_routes_and_where_listeners_want_more() {
        let more = Piece::Doors([(8080, false)].into());
        let text = serde_json::to_string(&more).unwrap();
        assert_eq!(serde_json::from_str::<Piece>(&text).unwrap(), more);
        let mut pieces = Pieces::from([("route/a".to_owned(), Piece::Routes(Vec::new()))]);
        assert_eq!(doors(&pieces), Doors::from([(80, false), (443, true)]));
        pieces.insert("doors".to_owned(), more);
        assert_eq!(doors(&pieces).len(), 3);
        assert_eq!(doors(&Pieces::new()), Doors::new());
    }
}
