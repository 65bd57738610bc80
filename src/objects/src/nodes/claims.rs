//! Decides which Node owns an IP address or a WireGuard key that several Nodes report: the one that reported it first.
//!
//! The API server records the order in an annotation, which no client can change. A Node's age would not do, because an
//! old Node can report a new address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;

use super::WIREGUARD;

/// A JSON object with the datastore revision at which the Node began to report each value.
pub const ANNOTATION: &str = "rk.io/reported-since";

/// The content of [`ANNOTATION`]. A value without an entry is older than all entries.
pub type Revisions = BTreeMap<String, u64>;

/// A Node's place among the Nodes that report the same value. The lowest rank owns the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank<'a> {
    revision: u64,
    created: Option<Timestamp>,
    name: Option<&'a str>,
}

pub fn parse(annotation: &str) -> Revisions {
    serde_json::from_str(annotation).unwrap_or_default()
}

/// The key in [`Revisions`] for an IP address.
pub fn address_entry(ip: IpAddr) -> String {
    ip.to_canonical().to_string()
}

/// The key in [`Revisions`] for the value of the [`WIREGUARD`] annotation. It omits the port.
pub fn wireguard_entry(annotation: &str) -> &str {
    annotation.split_once(':').map_or(annotation, |(key, _)| key)
}

pub fn address_rank(node: &Node, ip: IpAddr) -> Rank<'_> {
    rank(node, &address_entry(ip))
}

pub fn wireguard_rank(node: &Node) -> Rank<'_> {
    rank(node, wireguard_entry(annotation(node, WIREGUARD).unwrap_or_default()))
}

fn rank<'a>(node: &'a Node, entry: &str) -> Rank<'a> {
    let revisions = annotation(node, ANNOTATION).map(parse).unwrap_or_default();
    Rank {
        revision: revisions.get(entry).copied().unwrap_or(0),
        created: node.metadata.creation_timestamp.as_ref().map(|time| time.0),
        name: node.metadata.name.as_deref(),
    }
}

fn annotation<'a>(node: &'a Node, name: &str) -> Option<&'a str> {
    node.metadata.annotations.as_ref()?.get(name).map(String::as_str)
}
