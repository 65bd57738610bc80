//! Builds the node's service table from Services and EndpointSlices. Pure.

pub use crate::compat::in_network_services_table::*;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::ObjectKey;
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint as SliceEndpoint, EndpointSlice};
use net::{Endpoint, Protocol, ServicePort, ServiceTable, TrafficPolicy};
use objects::endpoints::{self, SlicesByService};

use super::endpoints::{protocol, target_ports};
use crate::network::ip_family::Family;
use crate::network::peer_liveness::DeadPeers;
use crate::network::service_changes::Translated;

/// Another proxy handles a Service with this label.
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// Services and slices with this label have DNS records but no virtual IP.
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// The annotation that is used if `loadBalancerSourceRanges` is empty.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const DEFAULT_AFFINITY_SECONDS: i32 = 10_800;
/// The maximum number of addresses in the entries of one namespace's Services. Their number is the product of
/// user-written lists such as ports and endpoints, each with up to tens of thousands of items, and every node holds the
/// whole table. Unready endpoints also count, because they must be examined. A port without endpoints counts as one
/// address.
pub(super) const MAX_ADDRESSES_PER_NAMESPACE: usize = 100_000;
/// With session affinity, an endpoint needs a chain and three rules in addition to its set element.
const AFFINITY_COST: usize = 4;

/// The node's name and topology zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeTopology {
    pub node: String,
    pub zone: Option<String>,
}

/// The Services to omit from the table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SkippedServices {
    /// The cluster DNS addresses, which the node serves itself.
    pub dns: Vec<IpAddr>,
}

/// Builds the table of one IP family. Entries are ordered by Service age and then by port. If two entries conflict, the
/// network uses the first.
pub fn build<A: Family>(
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    topology: &NodeTopology,
    skip: &SkippedServices,
) -> ServiceTable<A> {
    build_within_bounds(services, slices, topology, skip).0
}

/// Like [`build`], and also returns the Services that lost ports because their namespace exceeds the limit.
pub fn build_within_bounds<A: Family>(
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    topology: &NodeTopology,
    skip: &SkippedServices,
) -> (ServiceTable<A>, BTreeSet<ObjectKey>) {
    build_reachable(services, slices, topology, skip, &DeadPeers::default())
}

/// Like [`build_within_bounds`], and omits the endpoints on dead peers from each port that has other endpoints.
fn build_reachable<A: Family>(
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    topology: &NodeTopology,
    skip: &SkippedServices,
    dead: &DeadPeers,
) -> (ServiceTable<A>, BTreeSet<ObjectKey>) {
    let api_servers = SlicesByService::new(slices).api();
    let (mut ports, mut omitted) = (Vec::new(), BTreeSet::new());
    for Translated { key, output, .. } in translate::<A>(services, slices, topology, skip, dead, &api_servers) {
        ports.extend(output.ports);
        if !output.is_complete {
            omitted.insert(key);
        }
    }
    (ServiceTable { ports }, omitted)
}

/// The entries of one Service.
pub(super) struct ServiceEntries<A: Family> {
    /// The Service's creation time in microseconds.
    pub(super) created: i64,
    pub(super) ports: Vec<ServicePort<A>>,
    /// False if the Service lost ports because its namespace exceeds the limit.
    pub(super) is_complete: bool,
}

/// Translates the Services in order of age. The limit per namespace counts only these Services.
pub(super) fn translate<A: Family>(
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    topology: &NodeTopology,
    skip: &SkippedServices,
    dead: &DeadPeers,
    api_servers: &BTreeSet<(IpAddr, u16)>,
) -> Vec<Translated<ServiceEntries<A>>> {
    let slices = SlicesByService::new(slices);
    let mut services: Vec<&Service> = services.iter().map(Arc::as_ref).collect();
    services.sort_by(|a, b| age_order(a).cmp(&age_order(b)));
    let (mut taken, mut all) = (HashMap::<&str, usize>::new(), Vec::new());
    for service in services {
        let addresses = taken.entry(service.metadata.namespace.as_deref().unwrap_or_default()).or_default();
        let before = *addresses;
        let (mut ports, is_complete) = rows::<A>(service, slices.for_service(service), topology, skip, dead, addresses);
        // A Service that intercepts an API server's address would cut this node off from that server, so it would never
        // see the Service's deletion.
        for row in &mut ports {
            let port = row.port;
            let is_other = |ip: &A| !api_servers.contains(&((*ip).into(), port));
            row.external_ips.retain(is_other);
            row.load_balancer_ips.retain(is_other);
        }
        let created = service.metadata.creation_timestamp.as_ref().map_or(0, |at| at.0.as_microsecond());
        let output = ServiceEntries { created, ports, is_complete };
        all.push(Translated { key: ObjectKey::of(service), output, cost: *addresses - before });
    }
    all
}

fn age_order(service: &Service) -> impl Ord + '_ {
    let meta = &service.metadata;
    (&meta.creation_timestamp, &meta.namespace, &meta.name)
}

/// The entries of a Service, and whether they are complete. `addresses` counts what its namespace already has in the
/// table.
fn rows<A: Family>(
    service: &Service,
    slices: &[&EndpointSlice],
    topology: &NodeTopology,
    skip: &SkippedServices,
    dead: &DeadPeers,
    addresses: &mut usize,
) -> (Vec<ServicePort<A>>, bool) {
    let Some(spec) = service.spec.as_ref() else { return (Vec::new(), true) };
    let Some(cluster_ip) = cluster_ip::<A>(service, spec, skip) else { return (Vec::new(), true) };
    if *addresses > MAX_ADDRESSES_PER_NAMESPACE {
        return (Vec::new(), false);
    }
    let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
    let service_name = service.metadata.name.as_deref().unwrap_or_default();
    let base = base_entry(service, spec, cluster_ip);
    let is_led_to = |slice: &&&EndpointSlice| {
        let labels = slice.metadata.labels.as_ref();
        slice.address_type == A::NAME && !labels.is_some_and(|labels| labels.contains_key(HEADLESS_LABEL))
    };
    let slices = slices.iter().filter(is_led_to).map(|slice| (*slice, target_ports(slice)));
    let slices: Vec<_> = slices.collect();
    let mut rows = Vec::new();
    for port in spec.ports.iter().flatten() {
        let Some(protocol) = protocol(port.protocol.as_deref()) else { continue };
        let Ok(number) = u16::try_from(port.port) else { continue };
        let name = match port.name.as_deref().filter(|n| !n.is_empty()) {
            Some(name) => format!("{namespace}/{service_name}:{name}"),
            None => format!("{namespace}/{service_name}"),
        };
        let node_port = port.node_port.and_then(|p| u16::try_from(p).ok()).filter(|p| *p != 0);
        let sets = EndpointSets::<A>::new(&slices, port.name.as_deref(), protocol, topology, dead);
        let draining = sets.draining.iter().copied().collect();
        let row = ServicePort { name, protocol, port: number, node_port, lasting: draining, ..base.clone() };
        let outside = row.external_ips.len() + row.load_balancer_ips.len() + row.source_ranges.len();
        let endpoint_cost = if row.affinity.is_some() { AFFINITY_COST } else { 1 };
        *addresses += (outside + endpoint_cost * sets.cost()).max(1);
        if *addresses > MAX_ADDRESSES_PER_NAMESPACE {
            return (rows, false);
        }
        rows.extend(with_endpoints(row, &sets));
    }
    (rows, true)
}

/// The Service's cluster IP. `None` if it has none in this family or is not handled by this proxy.
fn cluster_ip<A: Family>(service: &Service, spec: &ServiceSpec, skip: &SkippedServices) -> Option<A> {
    let labelled = |label| service.metadata.labels.as_ref().is_some_and(|l| l.contains_key(label));
    if spec.type_.as_deref() == Some("ExternalName") || labelled(PROXY_NAME_LABEL) || labelled(HEADLESS_LABEL) {
        return None;
    }
    // The value "None" does not parse as an address either.
    let ips = || spec.cluster_ip.iter().chain(spec.cluster_ips.iter().flatten());
    let is_dns = ips().any(|ip| ip.parse().is_ok_and(|ip: IpAddr| skip.dns.contains(&ip)));
    ips().find_map(|ip| ip.parse().ok()).filter(|_| !is_dns)
}

/// The fields that all ports of a Service share.
fn base_entry<A: Family>(service: &Service, spec: &ServiceSpec, cluster_ip: A) -> ServicePort<A> {
    let external_ips: Vec<A> = spec.external_ips.iter().flatten().filter_map(|ip| ip.parse().ok()).collect();
    let from_outside = matches!(spec.type_.as_deref(), Some("NodePort" | "LoadBalancer")) || !external_ips.is_empty();
    let wanted = source_ranges(service, spec);
    let source_ranges: Vec<A::Net> = wanted.iter().filter_map(|range| range.parse().ok()).collect();
    // An empty list would allow everyone, although the Service allows only ranges of the other family.
    let denies_all = source_ranges.is_empty() && !wanted.is_empty();
    let policy = |value: &Option<String>| match value.as_deref() {
        Some("Local") => TrafficPolicy::Local,
        _ => TrafficPolicy::Cluster,
    };
    ServicePort {
        name: String::new(),
        protocol: Protocol::Tcp,
        port: 0,
        cluster_ip: Some(cluster_ip),
        external_ips,
        load_balancer_ips: if denies_all { Vec::new() } else { load_balancer_ips(service) },
        source_ranges,
        node_port: None,
        endpoints: Vec::new(),
        lasting: Vec::new(),
        affinity: affinity(spec),
        internal_policy: policy(&spec.internal_traffic_policy),
        external_policy: if from_outside { policy(&spec.external_traffic_policy) } else { TrafficPolicy::Cluster },
    }
}

/// The load balancer IPs whose packets arrive here unchanged. A load balancer in proxy mode sends to node ports
/// instead.
fn load_balancer_ips<A: Family>(service: &Service) -> Vec<A> {
    let ingress = service.status.as_ref().and_then(|s| s.load_balancer.as_ref()).and_then(|l| l.ingress.as_ref());
    let direct = ingress.into_iter().flatten().filter(|i| i.ip_mode.as_deref() != Some("Proxy"));
    direct.filter_map(|i| i.ip.as_deref()?.parse().ok()).collect()
}

/// The allowed source ranges of the load balancer, in both families. Empty means all.
fn source_ranges<'a>(service: &'a Service, spec: &'a ServiceSpec) -> Vec<&'a str> {
    let listed: Vec<&str> = spec.load_balancer_source_ranges.iter().flatten().map(|range| range.trim()).collect();
    if !listed.is_empty() {
        return listed;
    }
    let annotation = service.metadata.annotations.as_ref().and_then(|all| all.get(SOURCE_RANGES_ANNOTATION));
    let annotation = annotation.map(|text| text.trim()).filter(|text| !text.is_empty());
    annotation.into_iter().flat_map(|text| text.split(',')).map(str::trim).collect()
}

fn affinity(spec: &ServiceSpec) -> Option<Duration> {
    if spec.session_affinity.as_deref() != Some("ClientIP") {
        return None;
    }
    let config = spec.session_affinity_config.as_ref().and_then(|c| c.client_ip.as_ref());
    let seconds = config.and_then(|c| c.timeout_seconds).unwrap_or(DEFAULT_AFFINITY_SECONDS);
    u64::try_from(seconds).ok().map(Duration::from_secs)
}

/// The endpoints of one port, for each traffic policy.
struct EndpointSets<A: Family> {
    cluster: BTreeSet<Endpoint<A>>,
    local: BTreeSet<Endpoint<A>>,
    /// Further endpoints that keep serving their existing clients, for protocols without connection teardown. No
    /// traffic policy, hint or termination moves such a client.
    draining: BTreeSet<Endpoint<A>>,
    /// The number of endpoints examined, ready or not.
    examined: usize,
}

struct Candidate<'a, A: Family> {
    endpoint: Endpoint<A>,
    slice: &'a SliceEndpoint,
}

impl<A: Family> Candidate<'_, A> {
    /// The endpoints of the `kubernetes` Service have no node name.
    fn is_on(&self, dead: &DeadPeers) -> bool {
        match &self.slice.node_name {
            Some(node) => dead.contains_node(node),
            None => dead.contains_ip(self.endpoint.ip.into()),
        }
    }
}

/// A slice and its target ports.
type SliceWithPorts<'a> = (&'a EndpointSlice, HashMap<(&'a str, Protocol), Option<u16>>);

impl<A: Family> EndpointSets<A> {
    fn cost(&self) -> usize {
        self.examined.max(self.cluster.len() + self.local.len())
    }

    fn new(
        slices: &[SliceWithPorts<'_>],
        port: Option<&str>,
        protocol: Protocol,
        topology: &NodeTopology,
        dead: &DeadPeers,
    ) -> EndpointSets<A> {
        let mut candidates = Vec::new();
        for (slice, ports) in slices {
            let Some(Some(port)) = ports.get(&(port.unwrap_or_default(), protocol)).copied() else { continue };
            for endpoint in slice.endpoints.iter().flatten() {
                let Some(ip) = endpoints::address::<A>(endpoint) else { continue };
                let local = endpoint.node_name.as_deref() == Some(topology.node.as_str());
                candidates.push(Candidate { endpoint: Endpoint { ip, port, local }, slice: endpoint });
            }
        }
        let local: Vec<&Candidate<'_, A>> = candidates.iter().filter(|c| c.endpoint.local).collect();
        // Dead peers are removed before hints apply, so that a zone without a live endpoint uses the other zones.
        let mut reachable: Vec<_> = candidates.iter().filter(|c| !c.is_on(dead)).collect();
        if usable(&reachable).is_empty() {
            reachable = candidates.iter().collect();
        }
        let usable = usable(&reachable);
        let (cluster, local) = (addresses(&filter_by_hints(usable, topology)), addresses(&self::usable(&local)));
        let response = reachable.iter().filter(|c| protocol == Protocol::Udp && endpoints::is_serving(c.slice));
        let draining = response.map(|c| c.endpoint).filter(|endpoint| !cluster.contains(endpoint)).collect();
        EndpointSets { cluster, local, draining, examined: candidates.len() }
    }
}

fn addresses<A: Family>(candidates: &[&Candidate<'_, A>]) -> BTreeSet<Endpoint<A>> {
    candidates.iter().map(|c| c.endpoint).collect()
}

/// The ready endpoints or, if there are none, those that are terminating but still serving.
fn usable<'a, A: Family>(candidates: &[&'a Candidate<'a, A>]) -> Vec<&'a Candidate<'a, A>> {
    let filter =
        |keep: fn(&SliceEndpoint) -> bool| -> Vec<_> { candidates.iter().copied().filter(|c| keep(c.slice)).collect() };
    let ready = filter(endpoints::is_ready);
    if ready.is_empty() { filter(endpoints::is_serving_and_terminating) } else { ready }
}

/// The endpoints that are hinted for this node, or else for its zone. Hints apply only if every endpoint has them and
/// at least one matches.
fn filter_by_hints<'a, A: Family>(
    candidates: Vec<&'a Candidate<'a, A>>,
    topology: &NodeTopology,
) -> Vec<&'a Candidate<'a, A>> {
    let hints = |c: &Candidate<'a, A>| c.slice.hints.clone().unwrap_or_default();
    let by_node = |c: &Candidate<'a, A>| {
        let nodes = hints(c).for_nodes.filter(|n| !n.is_empty())?;
        Some(nodes.iter().any(|n| n.name == topology.node))
    };
    let by_zone = |c: &Candidate<'a, A>| {
        let (zone, zones) = (topology.zone.as_ref()?, hints(c).for_zones.filter(|z| !z.is_empty())?);
        Some(zones.iter().any(|z| z.name == *zone))
    };
    let select = |hint: &dyn Fn(&Candidate<'a, A>) -> Option<bool>| {
        let verdicts: Option<Vec<bool>> = candidates.iter().map(|c| hint(c)).collect();
        let chosen = verdicts?.into_iter().zip(&candidates).filter(|(ours, _)| *ours).map(|(_, c)| *c);
        Some(chosen.collect::<Vec<_>>()).filter(|c| !c.is_empty())
    };
    select(&by_node).or_else(|| select(&by_zone)).unwrap_or(candidates)
}

/// Adds the endpoints to an entry. A Local traffic policy picks the local endpoints from the list, so one list serves
/// both policies, unless this node has only terminating endpoints. If just one of the policies is Local, that case
/// needs a second entry, because the other policy must not use those endpoints.
fn with_endpoints<A: Family>(row: ServicePort<A>, sets: &EndpointSets<A>) -> Vec<ServicePort<A>> {
    use TrafficPolicy::{Cluster, Local};
    let both: BTreeSet<Endpoint<A>> = sets.cluster.union(&sets.local).copied().collect();
    let list = |set: &BTreeSet<Endpoint<A>>| set.iter().copied().collect::<Vec<_>>();
    let outside = row.node_port.is_some() || !row.external_ips.is_empty() || !row.load_balancer_ips.is_empty();
    match (row.internal_policy, row.external_policy) {
        (Local, Local) => vec![ServicePort { endpoints: list(&both), ..row }],
        (Local, Cluster) if !outside => vec![ServicePort { endpoints: list(&both), ..row }],
        (Cluster, Cluster) => vec![ServicePort { endpoints: list(&sets.cluster), ..row }],
        (Local, Cluster) | (Cluster, Local) if both == sets.cluster || !outside => {
            vec![ServicePort { endpoints: list(&sets.cluster), ..row }]
        }
        (internal, external) => {
            let of = |policy| if policy == Local { list(&both) } else { list(&sets.cluster) };
            let outer = ServicePort {
                name: format!("{}@external", row.name),
                cluster_ip: None,
                endpoints: of(external),
                ..row.clone()
            };
            let inner = ServicePort {
                external_ips: Vec::new(),
                load_balancer_ips: Vec::new(),
                node_port: None,
                endpoints: of(internal),
                ..row
            };
            vec![inner, outer]
        }
    }
}

/// Tests of building the service table from API objects.
#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use serde_json::{Value, json};

    use super::*;

    fn service(spec: Value) -> Arc<Service> {
        let object = json!({"metadata": {"namespace": "default", "name": "web"}, "spec": spec});
        Arc::new(serde_json::from_value(object).unwrap())
    }

    fn slice(port: Value, endpoints: Value) -> Arc<EndpointSlice> {
        let labels = json!({"kubernetes.io/service-name": "web"});
        let object = json!({"metadata": {"namespace": "default", "name": "web-1", "labels": labels}, "addressType": "IPv4",
        "ports": [port], "endpoints": endpoints});
        Arc::new(serde_json::from_value(object).unwrap())
    }

    fn topology() -> NodeTopology {
        NodeTopology { node: "here".into(), zone: Some("east".into()) }
    }

    fn build_one(service: Arc<Service>, slices: &[Arc<EndpointSlice>]) -> Vec<ServicePort> {
        build(&[service], slices, &topology(), &SkippedServices { dns: vec![Ipv4Addr::new(10, 43, 0, 10).into()] })
            .ports
    }

    fn http() -> Value {
        json!({"clusterIP": "10.43.0.5", "ports": [{"name": "http", "port": 80, "targetPort": "web"}]})
    }

    fn with(mut spec: Value, extra: Value) -> Value {
        let (Some(spec_fields), Value::Object(extra)) = (spec.as_object_mut(), extra) else { return spec };
        spec_fields.extend(extra);
        spec
    }

    fn port() -> Value {
        json!({"name": "http", "port": 8080})
    }

    fn endpoint(ip: &str, node: &str) -> Value {
        json!({"addresses": [ip], "nodeName": node, "conditions": {"ready": true}})
    }

    fn terminating(ip: &str, node: &str) -> Value {
        json!({"addresses": [ip], "nodeName": node, "conditions": {"ready": false, "serving": true, "terminating": true}})
    }

    fn ips(row: &ServicePort) -> Vec<String> {
        row.endpoints.iter().map(|e| format!("{}:{}{}", e.ip, e.port, if e.local { "*" } else { "" })).collect()
    }

    #[test]
    fn ready_endpoints_of_all_slices_are_deduplicated() {
        let slices = [
            slice(port(), json!([endpoint("10.42.0.2", "here"), endpoint("10.42.1.2", "there")])),
            slice(
                port(),
                json!([endpoint("10.42.1.2", "there"), {"addresses": ["10.42.1.3"], "conditions": {"ready": false}}]),
            ),
            slice(json!({"name": "other", "port": 1}), json!([endpoint("10.42.1.9", "there")])),
            slice(json!({"name": "http", "port": 1, "protocol": "UDP"}), json!([endpoint("10.42.1.9", "there")])),
        ];
        let rows = build_one(service(http()), &slices);
        assert_eq!(rows.len(), 1);
        assert_eq!((rows[0].name.as_str(), rows[0].port), ("default/web:http", 80));
        assert_eq!(ips(&rows[0]), ["10.42.0.2:8080*", "10.42.1.2:8080"]);
    }

    /// The entry of a UDP port while the node `dead`, with the address 10.99.0.12, is dead.
    fn with_dead_peer(endpoints: Value) -> ServicePort {
        let spec = json!({"clusterIP": "10.43.0.5", "ports": [{"port": 53, "protocol": "UDP"}]});
        let slices = [slice(json!({"port": 53, "protocol": "UDP"}), endpoints)];
        let dead = DeadPeers::new([("dead".to_owned(), vec!["10.99.0.12/32".parse().unwrap()])]);
        build_reachable(&[service(spec)], &slices, &topology(), &SkippedServices::default(), &dead).0.ports.remove(0)
    }

    #[test]
    fn endpoints_on_dead_peers_lose_new_and_udp_traffic() {
        let server = |ip: &str| json!({"addresses": [ip]});
        let pods = with_dead_peer(json!([endpoint("10.42.1.2", "dead"), endpoint("10.42.2.2", "there")]));
        assert_eq!((ips(&pods), pods.lasting), (vec!["10.42.2.2:53".to_owned()], Vec::new()));
        assert_eq!(ips(&with_dead_peer(json!([server("10.99.0.11"), server("10.99.0.12")]))), ["10.99.0.11:53"]);
    }

    #[test]
    fn last_endpoints_are_kept_even_on_dead_peers() {
        let unready = json!({"addresses": ["10.42.2.2"], "nodeName": "there", "conditions": {"ready": false}});
        assert_eq!(ips(&with_dead_peer(json!([endpoint("10.42.1.2", "dead"), unready]))), ["10.42.1.2:53"]);
    }

    #[test]
    fn terminating_endpoints_and_other_zones_replace_dead_peers() {
        let endpoints = json!([endpoint("10.42.1.2", "dead"), terminating("10.42.2.2", "there")]);
        assert_eq!(ips(&with_dead_peer(endpoints)), ["10.42.2.2:53"]);
        let in_zone = |ip, node, zone: &str| with(endpoint(ip, node), json!({"hints": {"forZones": [{"name": zone}]}}));
        let endpoints = json!([in_zone("10.42.1.2", "dead", "east"), in_zone("10.42.2.2", "there", "west")]);
        assert_eq!(ips(&with_dead_peer(endpoints)), ["10.42.2.2:53"]);
    }

    #[test]
    fn endpoints_outside_the_pod_network_are_used() {
        // The cluster's servers as the `kubernetes` Service lists them: without node names, and one has failed.
        let address = |ip: &str, ready: bool| json!({"addresses": [ip], "conditions": {"ready": ready}});
        let servers = json!([address("10.99.0.11", true), address("10.99.0.12", false), address("10.99.0.13", true)]);
        let spec = json!({"clusterIP": "10.43.0.1", "ports": [{"name": "https", "port": 443, "targetPort": 6443}]});
        let rows = build_one(service(spec), &[slice(json!({"name": "https", "port": 6443}), servers)]);
        assert_eq!(ips(&rows[0]), ["10.99.0.11:6443", "10.99.0.13:6443"]);
        assert_eq!((rows[0].port, rows[0].internal_policy), (443, TrafficPolicy::Cluster));
    }

    #[test]
    fn terminating_endpoints_are_used_when_none_is_ready() {
        let gone =
            json!({"addresses": ["10.42.0.9"], "conditions": {"ready": false, "serving": false, "terminating": true}});
        let only = slice(port(), json!([terminating("10.42.0.2", "here"), gone]));
        assert_eq!(ips(&build_one(service(http()), &[only])[0]), ["10.42.0.2:8080*"]);
        let both = slice(port(), json!([terminating("10.42.0.2", "here"), endpoint("10.42.1.2", "there")]));
        assert_eq!(ips(&build_one(service(http()), &[both])[0]), ["10.42.1.2:8080"]);
    }

    #[test]
    fn terminating_endpoints_keep_their_udp_clients() {
        let (udp, failed) = (json!({"name": "http", "port": 8080, "protocol": "UDP"}), json!({"ready": false}));
        let endpoints = json!([terminating("10.42.0.2", "here"), endpoint("10.42.1.2", "there"),
        {"addresses": ["10.42.1.3"], "conditions": failed}]);
        let lasting = |protocol: &str, port: Value| {
            let spec = json!({"clusterIP": "10.43.0.5", "ports": [{"name": "http", "port": 80, "protocol": protocol}]});
            let rows = build_one(service(spec), &[slice(port, endpoints.clone())]);
            assert_eq!(ips(&rows[0]), ["10.42.1.2:8080"]);
            rows[0].lasting.iter().map(|endpoint| endpoint.ip.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(lasting("UDP", udp), ["10.42.0.2"]);
        assert_eq!(lasting("TCP", port()), [""; 0], "connections end by themselves");
    }

    #[test]
    fn headless_slices_are_ignored() {
        let plain = slice(port(), json!([endpoint("10.42.1.2", "there")]));
        let mut labelled = (*slice(port(), json!([endpoint("10.42.1.3", "there")]))).clone();
        labelled.metadata.labels.get_or_insert_default().insert("service.kubernetes.io/headless".into(), String::new());
        assert_eq!(ips(&build_one(service(http()), &[plain, Arc::new(labelled)])[0]), ["10.42.1.2:8080"]);
    }

    #[test]
    fn service_without_endpoints_keeps_its_entry() {
        let rows = build_one(service(http()), &[]);
        assert!(rows[0].endpoints.is_empty());
        assert_eq!(rows[0].cluster_ip, Some(Ipv4Addr::new(10, 43, 0, 5)));
    }

    #[test]
    fn headless_external_and_dns_services_have_no_entry() {
        for extra in [
            json!({"clusterIP": "None"}),
            json!({"clusterIP": ""}),
            json!({"clusterIP": "10.43.0.10"}),
            json!({"type": "ExternalName"}),
        ] {
            assert_eq!(build_one(service(with(http(), extra)), &[]), []);
        }
    }

    #[test]
    fn node_ports_and_external_addresses_are_listed() {
        let mut object = (*service(with(
            http(),
            json!({"type": "LoadBalancer", "externalIPs": ["192.0.2.1"], "externalTrafficPolicy": "Local",
            "loadBalancerSourceRanges": ["198.51.100.0/24"], "sessionAffinity": "ClientIP",
            "ports": [{"port": 80, "nodePort": 30080}]}),
        )))
        .clone();
        object.status = serde_json::from_value(json!({"loadBalancer": {"ingress": [
        {"ip": "203.0.113.1"}, {"ip": "203.0.113.2", "ipMode": "Proxy"}, {"hostname": "x"}]}}))
        .unwrap();
        let row = &build_one(Arc::new(object), &[])[0];
        assert_eq!(row.name, "default/web");
        assert_eq!((row.node_port, row.affinity), (Some(30080), Some(Duration::from_secs(10_800))));
        assert_eq!(row.external_ips, [Ipv4Addr::new(192, 0, 2, 1)]);
        assert_eq!(row.load_balancer_ips, [Ipv4Addr::new(203, 0, 113, 1)]);
        assert_eq!(row.source_ranges.len(), 1);
        assert_eq!((row.internal_policy, row.external_policy), (TrafficPolicy::Cluster, TrafficPolicy::Local));
    }

    #[test]
    fn source_ranges_annotation_applies_if_the_field_is_empty() {
        let row = |text: &str, ranges: Value| {
            let spec = json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ranges});
            let mut object = (*service(with(http(), spec))).clone();
            let annotations = object.metadata.annotations.get_or_insert_default();
            annotations.insert("service.beta.kubernetes.io/load-balancer-source-ranges".into(), text.into());
            object.status =
                serde_json::from_value(json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}]}})).unwrap();
            let row = build_one(Arc::new(object), &[]).remove(0);
            let ranges: Vec<String> = row.source_ranges.iter().map(ToString::to_string).collect();
            (ranges.join(" "), row.load_balancer_ips.len())
        };
        assert_eq!(row(" 198.51.100.0/24, 192.0.2.0/25 ", json!([])), ("198.51.100.0/24 192.0.2.0/25".into(), 1));
        assert_eq!(
            row("198.51.100.0/24", json!(["192.0.2.0/25"])),
            ("192.0.2.0/25".into(), 1),
            "the field comes first"
        );
        assert_eq!(row(" ", Value::Null), (String::new(), 1), "everybody");
        for shut in ["2001:db8::/32", "the office"] {
            assert_eq!(row(shut, Value::Null), (String::new(), 0), "nobody, rather than everybody");
        }
    }

    #[test]
    fn no_service_intercepts_an_api_server_address() {
        let labels = json!({"kubernetes.io/service-name": "kubernetes"});
        let servers: EndpointSlice =
            serde_json::from_value(json!({"metadata": {"namespace": "default", "name": "kubernetes",
        "labels": labels}, "addressType": "IPv4", "ports": [{"name": "https", "port": 6443}],
        "endpoints": [{"addresses": ["192.0.2.1"]}]}))
            .unwrap();
        let ips = |port: u16| {
            let taking =
                json!({"clusterIP": "10.43.0.5", "externalIPs": ["192.0.2.1", "192.0.2.2"], "ports": [{"port": port}]});
            build_one(service(taking), &[Arc::new(servers.clone())])[0].external_ips.clone()
        };
        assert_eq!(ips(6443), [Ipv4Addr::new(192, 0, 2, 2)]);
        assert_eq!(ips(80).len(), 2);
    }

    #[test]
    fn zone_hints_apply_only_if_all_endpoints_have_them() {
        let hinted =
            |ip: &str, zone: &str| with(endpoint(ip, "there"), json!({"hints": {"forZones": [{"name": zone}]}}));
        let all = slice(port(), json!([hinted("10.42.1.1", "east"), hinted("10.42.1.2", "west")]));
        assert_eq!(ips(&build_one(service(http()), &[all])[0]), ["10.42.1.1:8080"]);
        let some = slice(port(), json!([hinted("10.42.1.1", "east"), endpoint("10.42.1.2", "there")]));
        assert_eq!(build_one(service(http()), &[some])[0].endpoints.len(), 2);
        let elsewhere = slice(port(), json!([hinted("10.42.1.1", "north"), hinted("10.42.1.2", "west")]));
        assert_eq!(build_one(service(http()), &[elsewhere])[0].endpoints.len(), 2);
    }

    #[test]
    fn node_hints_win_over_zone_hints() {
        let hinted = |ip: &str, node: &str| {
            let hints = json!({"hints": {"forZones": [{"name": "east"}], "forNodes": [{"name": node}]}});
            with(endpoint(ip, node), hints)
        };
        let slices = [slice(port(), json!([hinted("10.42.0.1", "here"), hinted("10.42.1.2", "there")]))];
        assert_eq!(ips(&build_one(service(http()), &slices)[0]), ["10.42.0.1:8080*"]);
    }

    #[test]
    fn local_terminating_endpoints_get_a_separate_entry() {
        let spec = with(
            http(),
            json!({"type": "NodePort", "externalTrafficPolicy": "Local",
            "ports": [{"name": "http", "port": 80, "nodePort": 30080}]}),
        );
        let slices = [slice(port(), json!([terminating("10.42.0.2", "here"), endpoint("10.42.1.2", "there")]))];
        let rows = build_one(service(spec.clone()), &slices);
        assert_eq!(rows.len(), 2);
        assert_eq!((ips(&rows[0]), rows[0].node_port), (vec!["10.42.1.2:8080".to_owned()], None));
        assert_eq!(rows[1].name, "default/web:http@external");
        assert_eq!((rows[1].cluster_ip, rows[1].node_port), (None, Some(30080)));
        assert_eq!(ips(&rows[1]), ["10.42.0.2:8080*", "10.42.1.2:8080"]);
        let ready = [slice(port(), json!([endpoint("10.42.0.2", "here"), endpoint("10.42.1.2", "there")]))];
        assert_eq!(build_one(service(spec), &ready).len(), 1);
    }

    #[test]
    fn ports_times_endpoints_are_limited_per_namespace() {
        let ports: Vec<Value> = (1..=5_000).map(|n| json!({"name": format!("p-{n}"), "port": n})).collect();
        let endpoints: Vec<Value> = (0..100).map(|n| endpoint(&format!("10.42.1.{n}"), "there")).collect();
        let mut many = (*slice(port(), json!(endpoints))).clone();
        many.ports = serde_json::from_value(json!(ports)).unwrap();
        let wide = service(json!({"clusterIP": "10.43.0.5", "ports": ports}));
        let slices = [Arc::new(many)];
        let rows = build_one(wide.clone(), &slices);
        assert_eq!((rows.len(), rows[999].port, rows[999].endpoints.len()), (1_000, 1_000, 100));
        let called = |namespace: &str, name: &str| {
            let mut service = (*service(http())).clone();
            (service.metadata.namespace, service.metadata.name) = (Some(namespace.into()), Some(name.into()));
            Arc::new(service)
        };
        let namespace = wide.metadata.namespace.clone().unwrap_or_default();
        let table: ServiceTable = build(
            &[called(&namespace, "zz"), wide, called("zz", "a")],
            &slices,
            &topology(),
            &SkippedServices::default(),
        );
        let last = table.ports.last().map(|port| port.name.as_str());
        assert_eq!((table.ports.len(), last), (1_001, Some("zz/a:http")), "other namespaces keep theirs");
    }

    #[test]
    fn endpoints_with_session_affinity_count_as_their_rules() {
        let ports: Vec<Value> = (1..=500).map(|n| json!({"name": format!("p-{n}"), "port": n})).collect();
        let endpoints: Vec<Value> = (0..100).map(|n| endpoint(&format!("10.42.1.{n}"), "there")).collect();
        let mut many = (*slice(port(), json!(endpoints))).clone();
        many.ports = serde_json::from_value(json!(ports)).unwrap();
        let sticky = service(json!({"clusterIP": "10.43.0.5", "sessionAffinity": "ClientIP", "ports": ports}));
        assert_eq!(build_one(sticky, &[Arc::new(many)]).len(), 250);
    }

    #[test]
    fn ports_without_endpoints_and_unready_endpoints_count_towards_the_limit() {
        let ports =
            |most: u16| (1..=most).map(|n| json!({"name": format!("p-{n}"), "port": n})).collect::<Vec<Value>>();
        let called = |name: &str| {
            let mut service = (*service(json!({"clusterIP": "10.43.0.5", "ports": ports(40_000)}))).clone();
            service.metadata.name = Some(name.to_owned());
            Arc::new(service)
        };
        let (table, left_out): (ServiceTable, _) =
            build_within_bounds(&["a", "b", "c", "d"].map(called), &[], &topology(), &SkippedServices::default());
        assert_eq!(table.ports.len(), MAX_ADDRESSES_PER_NAMESPACE);
        assert_eq!(left_out, BTreeSet::from(["c", "d"].map(|name| ObjectKey::new("default", name))));
        let waiting = |n: u8| with(endpoint(&format!("10.42.1.{n}"), "there"), json!({"conditions": {"ready": false}}));
        let mut many = (*slice(port(), json!((0..100).map(waiting).collect::<Vec<_>>()))).clone();
        many.ports = serde_json::from_value(json!(ports(2_000))).unwrap();
        let rows = build_one(service(json!({"clusterIP": "10.43.0.5", "ports": ports(2_000)})), &[Arc::new(many)]);
        assert_eq!(rows.len(), MAX_ADDRESSES_PER_NAMESPACE / 100);
    }

    #[test]
    fn older_service_comes_first_regardless_of_name() {
        let made = |namespace: &str, second: &str| {
            let mut service = (*service(http())).clone();
            service.metadata.namespace = Some(namespace.into());
            service.metadata.creation_timestamp =
                serde_json::from_value(json!(format!("2026-01-01T00:00:{second}Z"))).unwrap();
            Arc::new(service)
        };
        let table: ServiceTable =
            build(&[made("a", "02"), made("b", "01")], &[], &topology(), &SkippedServices::default());
        let names: Vec<&str> = table.ports.iter().map(|port| port.name.as_str()).collect();
        assert_eq!(names, ["b/web:http", "a/web:http"]);
    }

    #[test]
    fn each_family_has_a_table_of_its_own() {
        let mut six =
            (*slice(port(), json!([endpoint("fd42::2", "here"), endpoint("fd42:0:0:1::2", "there")]))).clone();
        six.address_type = "IPv6".to_owned();
        let slices = [slice(port(), json!([endpoint("10.42.0.2", "here")])), Arc::new(six)];
        let spec = with(
            http(),
            json!({"type": "LoadBalancer", "clusterIPs": ["10.43.0.5", "fd43::5"], "externalIPs": ["192.0.2.1", "2001:db8::1"],
            "loadBalancerSourceRanges": ["198.51.100.0/24"], "ports": [{"name": "http", "port": 80, "nodePort": 30080}]}),
        );
        let mut dual = (*service(spec)).clone();
        let places = json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}, {"ip": "2001:db8::9"}]}});
        dual.status = serde_json::from_value(places).unwrap();
        let services = [Arc::new(dual), service(http())];
        let second: ServiceTable<Ipv6Addr> = build(&services, &slices, &topology(), &SkippedServices::default());
        let [row] = &second.ports[..] else { panic!("a service without an IPv6 address has no row: {second:?}") };
        assert_eq!((row.cluster_ip, row.node_port), (Some("fd43::5".parse().unwrap()), Some(30_080)));
        assert_eq!(row.external_ips, ["2001:db8::1".parse::<Ipv6Addr>().unwrap()]);
        assert_eq!(row.load_balancer_ips, [Ipv6Addr::UNSPECIFIED; 0], "nobody who comes by IPv6 may");
        let places: Vec<String> = row.endpoints.iter().map(|one| one.ip.to_string()).collect();
        assert_eq!(places, ["fd42::2", "fd42:0:0:1::2"]);
        let first: ServiceTable = build(&services, &slices, &topology(), &SkippedServices::default());
        assert_eq!((first.ports.len(), ips(&first.ports[0])), (2, vec!["10.42.0.2:8080*".to_owned()]));
        assert_eq!(first.ports[0].load_balancer_ips, [Ipv4Addr::new(203, 0, 113, 1)]);
    }
}
