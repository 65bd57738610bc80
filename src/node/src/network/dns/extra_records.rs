//! DNS records other than those of Services: node names, and the administrator's configuration
//! ([`super::coredns_custom`]).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::informer::Endpoint;
use client::{EventType, Informer, Scope, Subscription};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::Resource as _;
use net::dns::{Custom, Zone, ZoneDelta};

use super::coredns_custom::{self, CustomDnsConfig, HostRecord};
use super::zone::address_record;
use crate::context::Context;
use crate::network::node_changes::{NodeView, affects_network};

/// The name of the ConfigMap in `kube-system`.
const NAME: &str = "coredns-custom";
const NAMESPACE: &str = "kube-system";
/// How long to wait for the first sync. An older server does not let nodes read the ConfigMap.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct ExtraRecords<'a> {
    context: &'a Context,
    /// The addresses of the cluster DNS itself.
    own: Vec<IpAddr>,
    maps: Informer<ConfigMap>,
    nodes: NodeView,
    map_changes: Subscription<ConfigMap>,
    map: Option<Arc<ConfigMap>>,
    custom_config: CustomDnsConfig,
    node_hosts: Vec<HostRecord>,
}

pub(super) enum ExtrasChange {
    /// The administrator's configuration has changed, and the server needs the whole zone.
    Config,
    /// Only the records of nodes have changed.
    Nodes(ZoneDelta),
}

fn scope() -> Scope {
    Scope { namespace: Some(NAMESPACE.to_owned()), ..Scope::fields(format!("metadata.name={NAME}")) }
}

/// The name of the ConfigMap's collection in the offline cache.
pub(crate) fn collection() -> String {
    Endpoint::new(ConfigMap::url_path(&(), Some(NAMESPACE))).scoped(&scope()).name()
}

impl<'a> ExtraRecords<'a> {
    pub(super) async fn open(context: &'a Context, own: Vec<IpAddr>) -> Self {
        let (maps, nodes): (Informer<ConfigMap>, Informer<Node>) =
            (context.informers.scoped(scope()), context.informers.of());
        let (map_changes, view) = (maps.subscribe(), NodeView::new(&nodes));
        tokio::time::timeout(SYNC_TIMEOUT, async { tokio::join!(maps.synced(), nodes.synced()) }).await.ok();
        let (map, custom_config, node_hosts) = (None, CustomDnsConfig::default(), Vec::new());
        let mut extras = Self { context, own, maps, nodes: view, map_changes, map, custom_config, node_hosts };
        extras.refresh();
        extras
    }

    pub(super) fn custom(&self) -> Custom {
        self.custom_config.custom.clone()
    }

    pub(super) fn add_to(&self, zone: &mut Zone) {
        for host in hosts(&self.node_hosts, &self.custom_config.hosts) {
            host.add_to(zone);
        }
    }

    /// Waits until the records or the configuration change.
    pub(super) async fn changed(&mut self) -> ExtrasChange {
        let own = self.context.config.name.clone();
        loop {
            let alive = tokio::select! {
                change = self.map_changes.next() => change.is_some(),
                alive = self.nodes.next(|change| affects_network(change, &own)) => alive,
            };
            if !alive {
                // The informers have stopped because the node is shutting down.
                std::future::pending::<()>().await;
            }
            if let Some(change) = self.refresh() {
                return change;
            }
        }
    }

    /// Returns what has changed. Most Node updates do not affect DNS.
    fn refresh(&mut self) -> Option<ExtrasChange> {
        self.nodes.drain(&self.context.config.name);
        let node_hosts = node_records(&self.nodes.list());
        let map = self.maps.get(NAMESPACE, NAME);
        let version = |map: &Option<Arc<ConfigMap>>| map.as_ref().and_then(|map| map.metadata.resource_version.clone());
        let is_other = version(&map) != version(&self.map);
        if is_other {
            self.custom_config = map.as_ref().map(|map| self.read(map)).unwrap_or_default();
            self.map = map;
        }
        let delta = node_delta(&self.node_hosts, &node_hosts, &self.custom_config.hosts);
        self.node_hosts = node_hosts;
        if is_other { Some(ExtrasChange::Config) } else { (!delta.is_empty()).then_some(ExtrasChange::Nodes(delta)) }
    }

    fn read(&self, map: &ConfigMap) -> CustomDnsConfig {
        let custom_config = coredns_custom::read(&map.data.clone().unwrap_or_default(), &self.own);
        // All nodes see the same problems, so only one of them records the event.
        let first = self.nodes.list().first().and_then(|node| node.metadata.name.clone());
        for problem in &custom_config.problems {
            tracing::warn!(configmap = NAME, "{problem}");
            if first.as_ref() == Some(&self.context.config.name) {
                self.context.events.event(map, EventType::Warning, "DnsConfigIgnored", problem.clone());
            }
        }
        custom_config
    }
}

/// All host records. Configured names take precedence over node names, because anyone who adds a node can choose its
/// name.
fn hosts<'a>(node_hosts: &'a [HostRecord], configured: &'a [HostRecord]) -> impl Iterator<Item = &'a HostRecord> {
    let names: BTreeSet<&str> = configured.iter().map(|host| host.name.as_str()).collect();
    node_hosts.iter().filter(move |node_host| !names.contains(node_host.name.as_str())).chain(configured)
}

/// The difference between two lists of node records, which have no PTR records.
fn node_delta(old: &[HostRecord], new: &[HostRecord], configured: &[HostRecord]) -> ZoneDelta {
    let mut counts: BTreeMap<(&str, IpAddr), i32> = BTreeMap::new();
    for (node_hosts, copies) in [(old, -1), (new, 1)] {
        for host in hosts(node_hosts, configured) {
            *counts.entry((host.name.as_str(), host.ip)).or_default() += copies;
        }
    }
    let mut delta = ZoneDelta::default();
    for ((name, ip), copies) in counts.into_iter().filter(|(_, copies)| *copies != 0) {
        delta.change(name, address_record(ip), copies);
    }
    delta
}

/// The records of nodes with single-label names. A name with dots could shadow a public domain.
fn node_records(nodes: &[Arc<Node>]) -> Vec<HostRecord> {
    let mut hosts = Vec::new();
    for node in nodes {
        let name = node.metadata.name.clone().unwrap_or_default();
        if name.contains('.') || name == "localhost" {
            continue;
        }
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let addresses = addresses.filter(|address| address.type_ == "InternalIP");
        let ips = addresses.filter_map(|address| address.address.parse().ok());
        hosts.extend(ips.map(|ip| HostRecord { name: name.clone(), ip, reverse: false }));
    }
    hosts
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn node_resolves_by_its_short_name() {
        let node = |name: &str| -> Arc<Node> {
            let addresses =
                json!([{"type": "InternalIP", "address": "192.0.2.7"}, {"type": "Hostname", "address": "x"}]);
            let node = json!({"metadata": {"name": name}, "status": {"addresses": addresses}});
            Arc::new(serde_json::from_value(node).unwrap())
        };
        let found = node_records(&[node("edge-1"), node("www.example.org"), node("localhost")]);
        assert_eq!(found, [HostRecord { name: "edge-1".to_owned(), ip: [192, 0, 2, 7].into(), reverse: false }]);
    }

    #[test]
    fn configured_name_takes_precedence_over_node_name() {
        let host =
            |name: &str, last: u8| HostRecord { name: name.to_owned(), ip: [192, 0, 2, last].into(), reverse: false };
        let (node_hosts, configured) = ([host("nas", 1), host("edge-1", 2)], [host("nas", 3), host("printer", 4)]);
        let all: Vec<&HostRecord> = hosts(&node_hosts, &configured).collect();
        assert_eq!(all, [&node_hosts[1], &configured[0], &configured[1]]);
    }

    #[test]
    fn a_node_that_joins_or_leaves_changes_one_record_in_any_cluster() {
        let host = |last: u8| HostRecord { name: format!("node-{last}"), ip: [192, 0, 2, last].into(), reverse: false };
        let mut expected = ZoneDelta::default();
        expected.change("node-0", address_record(host(0).ip), -1);
        expected.change("node-255", address_record(host(255).ip), 1);
        for nodes in [3, 250] {
            let old: Vec<HostRecord> = (0..nodes).map(host).collect();
            let new: Vec<HostRecord> = (1..nodes).chain([254, 255]).map(host).collect();
            assert_eq!(node_delta(&old, &new, &[host(254)]), expected, "a configured name hides node-254");
        }
    }
}
