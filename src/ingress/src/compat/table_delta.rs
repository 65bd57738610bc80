//! The Ingress configuration that servers stream to nodes: keyed entries of the proxy's table, and changes to them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use proxy::{BackendTlsConfig, Certificate, ClientAuthConfig, Proxies, Route, Table, Tunnel};
use serde::{Deserialize, Serialize};

use crate::table_entries as live;

#[deprecated(note = "use `ingress::table_delta::TableEntries`")]
pub use self::TableEntries as Pieces;
#[deprecated(note = "use `ingress::table_delta::TableEntry`")]
pub use self::TableEntry as Piece;
#[deprecated(note = "use `ingress::table_delta::ListenPorts`")]
pub use crate::table_entries::ListenPorts as Doors;
pub use crate::table_entries::{Addresses, ListenPorts, PATH, UdpPorts};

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
pub fn difference(before: &TableEntries, now: &TableEntries) -> Vec<Line> {
    let gone = before.keys().filter(|key| !now.contains_key(*key)).cloned().map(Line::Gone);
    let changed = now.iter().filter(|(key, entry)| before.get(*key) != Some(*entry));
    gone.chain(changed.map(|(key, entry)| Line::Set(key.clone(), entry.clone()))).collect()
}

/// Builds the proxy's table from all entries.
pub fn table(pieces: &TableEntries) -> Table {
    // The routes are not converted, so that they keep the form that the caller gave them.
    let routes = pieces.values().flat_map(|entry| match entry {
        TableEntry::Routes(routes) => routes.clone(),
        _ => Vec::new(),
    });
    Table { routes: routes.collect(), ..live::table(&convert(pieces)).into() }
}

/// The ports to open.
pub fn listen_ports(pieces: &TableEntries) -> ListenPorts {
    live::listen_ports(&convert(pieces))
}

pub fn datagrams(pieces: &TableEntries) -> UdpPorts {
    live::datagrams(&convert(pieces))
}

/// The addresses that are redirected to the proxy.
pub fn addresses(pieces: &TableEntries) -> Addresses {
    live::addresses(&convert(pieces))
}

/// Makes routes for one of the node's external addresses also match the local addresses at which their packets arrive.
pub fn add_local_addresses(table: &mut Table, outside: &[IpAddr], inside: &[IpAddr]) {
    let routes = table.routes.iter_mut().map(|route| &mut route.conditions.addresses);
    live::extend_addresses(routes, &mut table.tunnels, outside, inside);
}

pub(super) fn convert<A: Clone, B: From<A>>(entries: &BTreeMap<String, A>) -> BTreeMap<String, B> {
    entries.iter().map(|(key, entry)| (key.clone(), entry.clone().into())).collect()
}

impl From<TableEntry> for live::TableEntry {
    fn from(entry: TableEntry) -> Self {
        match entry {
            TableEntry::Routes(routes) => Self::Routes(routes.into_iter().map(Into::into).collect()),
            TableEntry::Tunnels(value) => Self::Tunnels(value),
            TableEntry::Certificate(value) => Self::Certificate(value),
            TableEntry::Backend(value) => Self::Backend(value),
            TableEntry::Secured(value) => Self::Secured(value),
            TableEntry::Clients(value) => Self::Clients(value),
            TableEntry::Proxies(value) => Self::Proxies(value),
            TableEntry::Answers(value) => Self::Answers(value),
            TableEntry::Doors(value) => Self::Doors(value),
            TableEntry::Addresses(value) => Self::Addresses(value),
        }
    }
}

impl From<live::TableEntry> for TableEntry {
    fn from(entry: live::TableEntry) -> Self {
        match entry {
            live::TableEntry::Routes(routes) => Self::Routes(routes.into_iter().map(Into::into).collect()),
            live::TableEntry::Tunnels(value) => Self::Tunnels(value),
            live::TableEntry::Certificate(value) => Self::Certificate(value),
            live::TableEntry::Backend(value) => Self::Backend(value),
            live::TableEntry::Secured(value) => Self::Secured(value),
            live::TableEntry::Clients(value) => Self::Clients(value),
            live::TableEntry::Proxies(value) => Self::Proxies(value),
            live::TableEntry::Answers(value) => Self::Answers(value),
            live::TableEntry::Doors(value) => Self::Doors(value),
            live::TableEntry::Addresses(value) => Self::Addresses(value),
        }
    }
}
