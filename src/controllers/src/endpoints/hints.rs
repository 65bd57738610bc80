//! Computes topology hints for endpoints, from `trafficDistribution` or from the annotation
//! `service.kubernetes.io/topology-mode: Auto`, which allocates endpoints to zones in proportion to their CPU. Nodes
//! follow the hints if a matching endpoint exists. No I/O.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{EndpointHints, ForNode, ForZone};
use objects::nodes::is_ready;
use objects::quantity::Quantity;
use parking_lot::Mutex;

use super::backend::Backend;

const ZONE: &str = "topology.kubernetes.io/zone";
/// The older annotation comes first and takes precedence.
const MODES: [&str; 2] = ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// The overload threshold: an endpoint may get 20 % more than its share.
const OVERLOAD_THRESHOLD: f64 = 1.2;

const NO_NODES: &str = "Insufficient Node information: allocatable CPU or zone not specified on one or more nodes";
const NO_ZONE: &str = "One or more endpoints do not have a zone specified";
const TOO_FEW: &str = "Insufficient number of endpoints";
const UNEVEN: &str = "Unable to allocate minimum required endpoints to each zone without exceeding overload threshold";

/// Node zones and zone capacities.
#[derive(Debug, Default)]
pub(super) struct ZoneTopology {
    /// The zones of nodes by name.
    pub(super) zones: HashMap<String, String>,
    /// CPU per zone (see [`capacity`]); only set for topology-aware routing.
    pub(super) capacity: BTreeMap<String, i64>,
}

impl ZoneTopology {
    pub(super) fn zone(&self, backend: &Backend) -> Option<&str> {
        self.zones.get(backend.node.as_ref()?).map(String::as_str)
    }
}

pub(super) fn zone_of(node: &Node) -> Option<&str> {
    node.metadata.labels.as_ref()?.get(ZONE).map(String::as_str).filter(|zone| !zone.is_empty())
}

/// Whether the Service uses topology-aware routing.
pub(super) fn is_topology_aware(service: &Service) -> bool {
    let annotations = service.metadata.annotations.as_ref();
    let mode = annotations.and_then(|all| MODES.iter().find_map(|name| all.get(*name)));
    mode.is_some_and(|mode| matches!(mode.as_str(), "Auto" | "auto"))
}

/// The node's zone and allocatable CPU in millicores. `None` if the node is not ready or has the control-plane taint;
/// `Some(None)` if the zone or CPU is missing.
pub(super) fn zone_and_cpu(node: &Node) -> Option<Option<(&str, i64)>> {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    if !is_ready(node) || taints.any(|taint| taint.key == CONTROL_PLANE) {
        return None;
    }
    let cpu = node.status.as_ref().and_then(|status| status.allocatable.as_ref()?.get("cpu"));
    let cpu = cpu.map(|cpu| Quantity::of(cpu).millis()).filter(|cpu| *cpu > 0);
    Some(zone_of(node).zip(cpu))
}

/// The CPU of each zone. Empty if any node lacks a zone or CPU.
pub(super) fn capacity(nodes: &[Arc<Node>]) -> BTreeMap<String, i64> {
    let mut zones: BTreeMap<String, i64> = BTreeMap::new();
    for zone_cpu in nodes.iter().filter_map(|node| zone_and_cpu(node)) {
        let Some((zone, cpu)) = zone_cpu else { return BTreeMap::new() };
        // Nodes report this value, so it may be arbitrarily large.
        let all = zones.entry(zone.to_owned()).or_default();
        *all = all.saturating_add(cpu);
    }
    zones
}

/// Caches [`capacity`] until a node's zone or CPU changes, so that a pod change does not read all nodes.
#[derive(Clone, Default)]
pub(super) struct CapacityCache(Arc<Mutex<Option<BTreeMap<String, i64>>>>);

impl CapacityCache {
    pub(super) fn get(&self, nodes: impl FnOnce() -> Vec<Arc<Node>>) -> BTreeMap<String, i64> {
        self.0.lock().get_or_insert_with(|| capacity(&nodes())).clone()
    }

    /// Call it before enqueuing the Services that the change affects.
    pub(super) fn observe(&self, old: Option<&Node>, node: &Node) {
        // Changes are coalesced: the cache may be from a NotReady state between two Ready ones.
        let transition = |node: &Node| {
            let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
            conditions.find(|one| one.type_ == "Ready").and_then(|one| one.last_transition_time.clone())
        };
        if old.is_none_or(|old| zone_and_cpu(old) != zone_and_cpu(node) || transition(old) != transition(node)) {
            *self.0.lock() = None;
        }
    }
}

/// The hints of the backends of one family, in their order; an error says why there are none.
pub(super) fn hints(
    service: &Service,
    backends: &[&Backend],
    topology: &ZoneTopology,
) -> Result<Vec<Option<EndpointHints>>, String> {
    if is_topology_aware(service) {
        return proportional_hints(backends, topology);
    }
    let distribution = service.spec.as_ref().and_then(|spec| spec.traffic_distribution.as_deref());
    let by_node = match distribution {
        Some("PreferSameNode") => true,
        Some("PreferClose" | "PreferSameZone") => false,
        _ => return Ok(Vec::new()),
    };
    let hint = |backend: &&Backend| {
        let zone = topology.zone(backend).map(|name| vec![ForZone { name: name.to_owned() }]);
        let node = backend.node.as_ref().filter(|_| by_node).map(|name| vec![ForNode { name: name.clone() }]);
        let says_something = backend.ready && (zone.is_some() || node.is_some());
        says_something.then_some(EndpointHints { for_nodes: node, for_zones: zone })
    };
    Ok(backends.iter().map(hint).collect())
}

/// Hints each endpoint for its own zone, except for those needed by zones with too few.
fn proportional_hints(backends: &[&Backend], topology: &ZoneTopology) -> Result<Vec<Option<EndpointHints>>, String> {
    let ready = backends.iter().filter(|backend| backend.ready);
    let homes: Option<Vec<&str>> = ready.map(|backend| topology.zone(backend)).collect();
    let homes = homes.ok_or_else(|| NO_ZONE.to_owned())?;
    // Each zone's endpoints above its share.
    let mut surplus: BTreeMap<&str, f64> = zone_shares(&topology.capacity, homes.len())?;
    surplus.values_mut().for_each(|part| *part = -*part);
    for home in &homes {
        if let Some(surplus) = surplus.get_mut(home) {
            *surplus += 1.0;
        }
    }
    let mut moves = moves(surplus);
    let hint = |backend: &&Backend| {
        let home = topology.zone(backend).filter(|_| backend.ready)?;
        let zone = moves.get_mut(home).and_then(Vec::pop).unwrap_or(home);
        Some(EndpointHints { for_nodes: None, for_zones: Some(vec![ForZone { name: zone.to_owned() }]) })
    };
    Ok(backends.iter().map(hint).collect())
}

/// The number of endpoints that each zone should get.
#[expect(clippy::cast_precision_loss, reason = "numbers of endpoints and processors are small")]
fn zone_shares(capacity: &BTreeMap<String, i64>, endpoints: usize) -> Result<BTreeMap<&str, f64>, String> {
    let zones = capacity.len();
    if zones < 2 {
        return Err(NO_NODES.to_owned());
    }
    if zones > endpoints {
        return Err(format!("{TOO_FEW} ({endpoints} endpoints, {zones} zones)"));
    }
    let all: f64 = capacity.values().map(|cpu| *cpu as f64).sum();
    let part = |cpu: i64| endpoints as f64 * cpu as f64 / all;
    let least = |cpu: i64| (part(cpu) / OVERLOAD_THRESHOLD).ceil();
    if capacity.values().map(|cpu| least(*cpu)).sum::<f64>() > endpoints as f64 {
        return Err(format!("{UNEVEN} ({endpoints} endpoints, {zones} zones)"));
    }
    Ok(capacity.iter().map(|(zone, cpu)| (zone.as_str(), part(*cpu).max(least(*cpu)))).collect())
}

/// Moves endpoints between zones until no zone is a whole endpoint above or below its share.
fn moves(mut surplus: BTreeMap<&str, f64>) -> BTreeMap<&str, Vec<&str>> {
    let mut moves: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    loop {
        let all = || surplus.iter().map(|(zone, number)| (*zone, *number));
        let most = all().reduce(|one, other| if other.1 > one.1 { other } else { one });
        let least = all().reduce(|one, other| if other.1 < one.1 { other } else { one });
        let (Some((from, has)), Some((to, lacks))) = (most, least.map(|(zone, number)| (zone, -number))) else {
            return moves;
        };
        if has < 0.5 || lacks < 0.5 || (has < 1.0 && lacks < 1.0) {
            return moves;
        }
        moves.entry(from).or_default().push(to);
        surplus.insert(from, has - 1.0);
        surplus.insert(to, 1.0 - lacks);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::backend::{self, Family, PortResolver};
    use super::super::tests::{pod, service};
    use super::*;

    /// The hints for pods on these nodes. `n1` and `n2` are in zone `a`, `n3` is in `b`.
    fn hints_for(extra: Value, capacity: &[(&str, i64)], nodes: &[&str]) -> Result<Vec<String>, String> {
        let mut wanted = serde_json::to_value(service()).unwrap();
        wanted["metadata"]["annotations"] = extra["annotations"].clone();
        wanted["spec"]["trafficDistribution"] = extra["trafficDistribution"].clone();
        let wanted: Service = serde_json::from_value(wanted).unwrap();
        let pods = nodes.iter().enumerate().map(|(at, node)| {
            let mut pod = pod(&format!("p{at}"), &format!("10.0.0.{at}"), !node.ends_with('?'));
            pod.spec.as_mut().unwrap().node_name = Some(node.trim_end_matches('?').to_owned());
            pod
        });
        let mut targets = PortResolver::new(&wanted);
        let backends: Vec<Backend> = pods.filter_map(|pod| backend::backend(&mut targets, &pod, Family::V4)).collect();
        let zones = [("n1", "a"), ("n2", "a"), ("n3", "b")].map(|(node, zone)| (node.to_owned(), zone.to_owned()));
        let capacity = capacity.iter().map(|(zone, cpu)| ((*zone).to_owned(), *cpu)).collect();
        let topology = ZoneTopology { zones: zones.into(), capacity };
        let hints = hints(&wanted, &backends.iter().collect::<Vec<_>>(), &topology)?;
        let shown = |hint: &Option<EndpointHints>| {
            let hint = hint.clone().unwrap_or_default();
            let nodes = hint.for_nodes.into_iter().flatten().map(|node| node.name);
            nodes.chain(hint.for_zones.into_iter().flatten().map(|zone| zone.name)).collect::<Vec<_>>().join(" ")
        };
        Ok(hints.iter().map(shown).collect())
    }

    #[test]
    fn traffic_distribution_hints_own_zone_or_node() {
        let wanting =
            |what: &str| hints_for(json!({"trafficDistribution": what}), &[], &["n1", "n3", "n2?", "n9"]).unwrap();
        assert_eq!(wanting("PreferClose"), ["a", "b", "", ""]);
        assert_eq!(wanting("PreferSameZone"), ["a", "b", "", ""]);
        assert_eq!(wanting("PreferSameNode"), ["n1 a", "n3 b", "", "n9"]);
        assert!(hints_for(json!({}), &[], &["n1"]).unwrap().is_empty());
    }

    #[test]
    fn allocates_endpoints_to_zones_by_cpu() {
        let auto = || json!({"annotations": {"service.kubernetes.io/topology-mode": "Auto"}});
        let even = [("a", 4000), ("b", 4000)];
        assert_eq!(hints_for(auto(), &even, &["n1", "n3"]).unwrap(), ["a", "b"]);
        assert_eq!(hints_for(auto(), &even, &["n1", "n2", "n1", "n3", "n1?"]).unwrap(), ["b", "a", "a", "b", ""]);
        assert_eq!(
            hints_for(auto(), &[("a", 3000), ("b", 1000)], &["n1", "n2", "n1", "n3"]).unwrap(),
            ["a", "a", "a", "b"]
        );
        let boasting = [("a", i64::MAX), ("b", i64::MAX)];
        assert_eq!(hints_for(auto(), &boasting, &["n1", "n3"]).unwrap(), ["a", "b"]);
        for (capacity, nodes, why) in [
            (&even[..1], &["n1", "n3"][..], NO_NODES),
            (&even[..], &["n1"][..], "Insufficient number of endpoints (1 endpoints, 2 zones)"),
            (&even[..], &["n1", "n2", "n3"][..], UNEVEN),
            (&even[..], &["n1", "n9"][..], NO_ZONE),
        ] {
            assert!(hints_for(auto(), capacity, nodes).unwrap_err().starts_with(why), "{why}");
        }
    }

    #[test]
    fn zone_capacity_counts_ready_nodes() {
        let node = |zone: &str, ready: &str, taint: &str| -> Arc<Node> {
            let labels = if zone.is_empty() { json!({}) } else { json!({ZONE: zone}) };
            let status = json!({"allocatable": {"cpu": "1500m"}, "conditions": [{"type": "Ready", "status": ready}]});
            let spec = json!({"taints": [{"key": taint, "effect": "NoSchedule"}]});
            Arc::new(
                serde_json::from_value(json!({"metadata": {"labels": labels}, "spec": spec, "status": status}))
                    .unwrap(),
            )
        };
        let mut nodes = vec![node("a", "True", "x"), node("a", "True", "x"), node("b", "True", "x")];
        nodes.extend([node("c", "False", "x"), node("", "True", CONTROL_PLANE)]);
        assert_eq!(capacity(&nodes), BTreeMap::from([("a".to_owned(), 3000), ("b".to_owned(), 1500)]));
        for _ in 0..2 {
            let mut boasting = (*node("b", "True", "x")).clone();
            let said = json!({"cpu": "9223372036854775807"});
            boasting.status.as_mut().unwrap().allocatable = serde_json::from_value(said).unwrap();
            nodes.push(Arc::new(boasting));
        }
        assert_eq!(capacity(&nodes)["b"], i64::MAX);
        nodes.push(node("", "True", "x"));
        assert!(capacity(&nodes).is_empty());
    }

    #[test]
    fn capacity_is_computed_once_per_node_change() {
        for syncs in [2, 200] {
            let (cache, node, mut scans) = (CapacityCache::default(), Node::default(), 0);
            for sync in 0..syncs {
                cache.observe((sync != 1).then_some(&node), &node);
                cache.get(|| {
                    scans += 1;
                    Vec::new()
                });
            }
            assert_eq!(scans, 2);
        }
    }
}
