//! Names beside those of Services: nodes, and what the cluster's owner wants ([`super::custom`]).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::informer::Endpoint;
use client::{EventType, Informer, Scope, Subscription};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::Resource as _;
use net::dns::{Custom, Zone};

use super::custom::{self, Host, Wishes};
use crate::context::Context;

/// In `kube-system`.
const NAME: &str = "coredns-custom";
const NAMESPACE: &str = "kube-system";
/// For the first answer of a server: an older one tells nodes nothing of the ConfigMap.
const PATIENCE: Duration = Duration::from_secs(2);

pub(super) struct Extras<'a> {
    context: &'a Context,
    /// Addresses that lead back here.
    own: Vec<IpAddr>,
    maps: Informer<ConfigMap>,
    nodes: Informer<Node>,
    map_changes: Subscription<ConfigMap>,
    node_changes: Subscription<Node>,
    map: Option<Arc<ConfigMap>>,
    wishes: Wishes,
    machines: Vec<Host>,
}

fn scope() -> Scope {
    Scope { namespace: Some(NAMESPACE.to_owned()), ..Scope::fields(format!("metadata.name={NAME}")) }
}

/// What the ConfigMap is kept under for a start without a server.
pub(crate) fn collection() -> String {
    Endpoint::new(ConfigMap::url_path(&(), Some(NAMESPACE))).scoped(&scope()).name()
}

impl<'a> Extras<'a> {
    pub(super) async fn open(context: &'a Context, own: Vec<IpAddr>) -> Self {
        let (maps, nodes): (Informer<ConfigMap>, Informer<Node>) =
            (context.informers.scoped(scope()), context.informers.of());
        let (map_changes, node_changes) = (maps.subscribe(), nodes.subscribe());
        tokio::time::timeout(PATIENCE, async { tokio::join!(maps.synced(), nodes.synced()) }).await.ok();
        let (map, wishes, machines) = (None, Wishes::default(), Vec::new());
        let mut extras = Self { context, own, maps, nodes, map_changes, node_changes, map, wishes, machines };
        extras.refresh();
        extras
    }

    pub(super) fn custom(&self) -> Custom {
        self.wishes.custom.clone()
    }

    pub(super) fn add_to(&self, zone: &mut Zone) {
        for host in hosts(&self.machines, &self.wishes.hosts) {
            host.add_to(zone);
        }
    }

    /// Waits until there is something else to say.
    pub(super) async fn changed(&mut self) {
        loop {
            let alive = tokio::select! {
                change = self.map_changes.next() => change.is_some(),
                change = self.node_changes.next() => change.is_some(),
            };
            if !alive {
                // The informers have stopped, and the node is about to.
                std::future::pending::<()>().await;
            }
            if self.refresh() {
                return;
            }
        }
    }

    /// Whether anything has changed. Nodes tell much of themselves that has nothing to do with names.
    fn refresh(&mut self) -> bool {
        let machines = machines(&self.nodes.list());
        let map = self.maps.get(NAMESPACE, NAME);
        let version = |map: &Option<Arc<ConfigMap>>| map.as_ref().and_then(|map| map.metadata.resource_version.clone());
        let is_other = version(&map) != version(&self.map);
        if is_other {
            self.wishes = map.as_ref().map(|map| self.read(map)).unwrap_or_default();
            self.map = map;
        }
        let moved = machines != self.machines;
        self.machines = machines;
        is_other || moved
    }

    fn read(&self, map: &ConfigMap) -> Wishes {
        let wishes = custom::read(&map.data.clone().unwrap_or_default(), &self.own);
        // All nodes read the same: one of them tells the owner.
        let first = self.nodes.list().first().and_then(|node| node.metadata.name.clone());
        for problem in &wishes.problems {
            tracing::warn!(configmap = NAME, "{problem}");
            if first.as_ref() == Some(&self.context.config.name) {
                self.context.events.event(map, EventType::Warning, "DnsConfigIgnored", problem.clone());
            }
        }
        wishes
    }
}

/// All of them, but no machine by a name that the owner has given to something: whoever adds a machine chooses how it is called.
fn hosts<'a>(machines: &'a [Host], given: &'a [Host]) -> impl Iterator<Item = &'a Host> {
    let names: BTreeSet<&str> = given.iter().map(|host| host.name.as_str()).collect();
    machines.iter().filter(move |machine| !names.contains(machine.name.as_str())).chain(given)
}

/// Machines by their short names. One with dots could be that of a site in the world.
fn machines(nodes: &[Arc<Node>]) -> Vec<Host> {
    let mut hosts = Vec::new();
    for node in nodes {
        let name = node.metadata.name.clone().unwrap_or_default();
        if name.contains('.') || name == "localhost" {
            continue;
        }
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let addresses = addresses.filter(|address| address.type_ == "InternalIP");
        let ips = addresses.filter_map(|address| address.address.parse().ok());
        hosts.extend(ips.map(|ip| Host { name: name.clone(), ip, reverse: false }));
    }
    hosts
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_machine_is_found_by_its_short_name() {
        let node = |name: &str| -> Arc<Node> {
            let addresses =
                json!([{"type": "InternalIP", "address": "192.0.2.7"}, {"type": "Hostname", "address": "x"}]);
            let node = json!({"metadata": {"name": name}, "status": {"addresses": addresses}});
            Arc::new(serde_json::from_value(node).unwrap())
        };
        let found = machines(&[node("edge-1"), node("www.example.org"), node("localhost")]);
        assert_eq!(found, [Host { name: "edge-1".to_owned(), ip: [192, 0, 2, 7].into(), reverse: false }]);
    }

    #[test]
    fn no_machine_has_a_name_that_the_owner_has_given() {
        let host = |name: &str, last: u8| Host { name: name.to_owned(), ip: [192, 0, 2, last].into(), reverse: false };
        let (machines, given) = ([host("nas", 1), host("edge-1", 2)], [host("nas", 3), host("printer", 4)]);
        let all: Vec<&Host> = hosts(&machines, &given).collect();
        assert_eq!(all, [&machines[1], &given[0], &given[1]]);
    }
}
