//! Services and EndpointSlices → the table of the node's network. Pure.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::ObjectKey;
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint as SliceEndpoint, EndpointSlice};
use net::{Endpoint, Protocol, ServicePort, ServiceTable, TrafficPolicy};
use objects::endpoints::{self, Slices};

use super::endpoints::{protocol, target_ports};
use crate::network::family::Family;

/// Some other proxy serves it.
const FOREIGN_PROXY: &str = "service.kubernetes.io/service-proxy-name";
/// Services and slices with this label have names, and are led to by no address.
const HEADLESS: &str = "service.kubernetes.io/headless";
/// What stands for `loadBalancerSourceRanges` where that is empty.
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const DEFAULT_AFFINITY_SECONDS: i32 = 10_800;
/// Addresses in the rows of one namespace's services. They are the product of lists that users write, such as ports and
/// endpoints, each of which may have tens of thousands; and every node has the whole table. Endpoints that are not ready have to be
/// looked at as well, and count; a port that leads nowhere takes its row, and counts as one address.
const MOST_ADDRESSES: usize = 100_000;

/// Where the node is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    pub node: String,
    pub zone: Option<String>,
}

/// Services that are not for the table.
#[derive(Clone, Debug, Default)]
pub struct Skip {
    /// The cluster's DNS addresses, which the node answers itself.
    pub dns: Vec<IpAddr>,
}

/// Builds the table of one address family. Rows are in the order of the services' age and their ports: of two that claim
/// the same, the network gives it to the first.
pub fn build<A: Family>(
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    place: &Place,
    skip: &Skip,
) -> ServiceTable<A> {
    build_within_bounds(services, slices, place, skip).0
}

/// The same, with the services of which ports are left out, since their namespace has too many addresses.
pub fn build_within_bounds<A: Family>(
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    place: &Place,
    skip: &Skip,
) -> (ServiceTable<A>, BTreeSet<ObjectKey>) {
    let slices = Slices::new(slices);
    let api = slices.api::<A>();
    let mut services: Vec<&Arc<Service>> = services.iter().collect();
    services.sort_by(|a, b| seniority(a).cmp(&seniority(b)));
    let (mut taken, mut left_out) = (HashMap::<&str, usize>::new(), BTreeSet::new());
    let ports = services.iter().flat_map(|service| {
        let addresses = taken.entry(service.metadata.namespace.as_deref().unwrap_or_default()).or_default();
        let (rows, is_whole) = rows::<A>(service, slices.of(service), place, skip, addresses);
        if !is_whole {
            left_out.insert(ObjectKey::of(&***service));
        }
        rows
    });
    // A Service in front of an API server would cut this node off from it, and from ever hearing that the Service is gone.
    let ports = ports.map(|mut row| {
        let is_other = |ip: &A| !api.contains(&(*ip, row.port));
        row.external_ips.retain(is_other);
        row.load_balancer_ips.retain(is_other);
        row
    });
    let ports = ports.collect();
    (ServiceTable { ports }, left_out)
}

fn seniority(service: &Service) -> impl Ord + '_ {
    let meta = &service.metadata;
    (&meta.creation_timestamp, &meta.namespace, &meta.name)
}

/// The rows of a service, and whether these are all. `addresses` are those that its namespace has in the table already.
fn rows<A: Family>(
    service: &Service,
    slices: &[&EndpointSlice],
    place: &Place,
    skip: &Skip,
    addresses: &mut usize,
) -> (Vec<ServicePort<A>>, bool) {
    let Some(spec) = service.spec.as_ref() else { return (Vec::new(), true) };
    let Some(cluster_ip) = cluster_ip::<A>(service, spec, skip) else { return (Vec::new(), true) };
    if *addresses > MOST_ADDRESSES {
        return (Vec::new(), false);
    }
    let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
    let service_name = service.metadata.name.as_deref().unwrap_or_default();
    let frame = frame(service, spec, cluster_ip);
    let is_led_to = |slice: &&&EndpointSlice| {
        let labels = slice.metadata.labels.as_ref();
        slice.address_type == A::NAME && !labels.is_some_and(|labels| labels.contains_key(HEADLESS))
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
        let sets = Sets::<A>::new(&slices, port.name.as_deref(), protocol, place);
        let lasting = sets.lasting.iter().copied().collect();
        let row = ServicePort { name, protocol, port: number, node_port, lasting, ..frame.clone() };
        let outside = row.external_ips.len() + row.load_balancer_ips.len() + row.source_ranges.len();
        *addresses += (outside + sets.cost()).max(1);
        if *addresses > MOST_ADDRESSES {
            return (rows, false);
        }
        rows.extend(with_endpoints(row, &sets));
    }
    (rows, true)
}

/// The address other pods use; `None` for what has none of this family, or is not ours.
fn cluster_ip<A: Family>(service: &Service, spec: &ServiceSpec, skip: &Skip) -> Option<A> {
    let labelled = |label| service.metadata.labels.as_ref().is_some_and(|l| l.contains_key(label));
    if spec.type_.as_deref() == Some("ExternalName") || labelled(FOREIGN_PROXY) || labelled(HEADLESS) {
        return None;
    }
    // "None" is no address either.
    let ips = || spec.cluster_ip.iter().chain(spec.cluster_ips.iter().flatten());
    let is_dns = ips().any(|ip| ip.parse().is_ok_and(|ip: IpAddr| skip.dns.contains(&ip)));
    ips().find_map(|ip| ip.parse().ok()).filter(|_| !is_dns)
}

/// What all ports of a service have in common.
fn frame<A: Family>(service: &Service, spec: &ServiceSpec, cluster_ip: A) -> ServicePort<A> {
    let external_ips: Vec<A> = spec.external_ips.iter().flatten().filter_map(|ip| ip.parse().ok()).collect();
    let from_outside = matches!(spec.type_.as_deref(), Some("NodePort" | "LoadBalancer")) || !external_ips.is_empty();
    let wanted = source_ranges(service, spec);
    let source_ranges: Vec<A::Net> = wanted.iter().filter_map(|range| range.parse().ok()).collect();
    // Without any range here all would be let in, though the service is for some of the other family alone.
    let is_shut = source_ranges.is_empty() && !wanted.is_empty();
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
        load_balancer_ips: if is_shut { Vec::new() } else { load_balancer_ips(service) },
        source_ranges,
        node_port: None,
        endpoints: Vec::new(),
        lasting: Vec::new(),
        affinity: affinity(spec),
        internal_policy: policy(&spec.internal_traffic_policy),
        external_policy: if from_outside { policy(&spec.external_traffic_policy) } else { TrafficPolicy::Cluster },
    }
}

/// Addresses whose packets arrive here as they are; a load balancer that is a proxy sends to node ports instead.
fn load_balancer_ips<A: Family>(service: &Service) -> Vec<A> {
    let ingress = service.status.as_ref().and_then(|s| s.load_balancer.as_ref()).and_then(|l| l.ingress.as_ref());
    let direct = ingress.into_iter().flatten().filter(|i| i.ip_mode.as_deref() != Some("Proxy"));
    direct.filter_map(|i| i.ip.as_deref()?.parse().ok()).collect()
}

/// Whom the service's balancer lets in, of both families; none: everybody.
fn source_ranges<'a>(service: &'a Service, spec: &'a ServiceSpec) -> Vec<&'a str> {
    let listed: Vec<&str> = spec.load_balancer_source_ranges.iter().flatten().map(|range| range.trim()).collect();
    if !listed.is_empty() {
        return listed;
    }
    let annotation = service.metadata.annotations.as_ref().and_then(|all| all.get(SOURCE_RANGES));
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

/// The endpoints of one port, as each policy sees them.
struct Sets<A: Family> {
    cluster: BTreeSet<Endpoint<A>>,
    local: BTreeSet<Endpoint<A>>,
    /// Others that answer whom they have, by a protocol that has no word for the end: no policy, hint or ending moves a client.
    lasting: BTreeSet<Endpoint<A>>,
    /// Ready or not.
    looked_at: usize,
}

struct Candidate<'a, A: Family> {
    endpoint: Endpoint<A>,
    slice: &'a SliceEndpoint,
}

/// A slice and the numbers of its ports.
type Numbered<'a> = (&'a EndpointSlice, HashMap<(&'a str, Protocol), Option<u16>>);

impl<A: Family> Sets<A> {
    fn cost(&self) -> usize {
        self.looked_at.max(self.cluster.len() + self.local.len())
    }

    fn new(slices: &[Numbered<'_>], port: Option<&str>, protocol: Protocol, place: &Place) -> Sets<A> {
        let mut candidates = Vec::new();
        for (slice, ports) in slices {
            let Some(Some(port)) = ports.get(&(port.unwrap_or_default(), protocol)).copied() else { continue };
            for endpoint in slice.endpoints.iter().flatten() {
                let Some(ip) = endpoints::address::<A>(endpoint) else { continue };
                let local = endpoint.node_name.as_deref() == Some(place.node.as_str());
                candidates.push(Candidate { endpoint: Endpoint { ip, port, local }, slice: endpoint });
            }
        }
        let local: Vec<&Candidate<'_, A>> = candidates.iter().filter(|c| c.endpoint.local).collect();
        let usable = usable(&candidates.iter().collect::<Vec<_>>());
        let (cluster, local) = (addresses(&near(usable, place)), addresses(&self::usable(&local)));
        let answer = candidates.iter().filter(|c| protocol == Protocol::Udp && endpoints::is_serving(c.slice));
        let lasting = answer.map(|c| c.endpoint).filter(|endpoint| !cluster.contains(endpoint)).collect();
        Sets { cluster, local, lasting, looked_at: candidates.len() }
    }
}

fn addresses<A: Family>(candidates: &[&Candidate<'_, A>]) -> BTreeSet<Endpoint<A>> {
    candidates.iter().map(|c| c.endpoint).collect()
}

/// The ready ones; without any, those that are ending but still serve.
fn usable<'a, A: Family>(candidates: &[&'a Candidate<'a, A>]) -> Vec<&'a Candidate<'a, A>> {
    let filter =
        |keep: fn(&SliceEndpoint) -> bool| -> Vec<_> { candidates.iter().copied().filter(|c| keep(c.slice)).collect() };
    let ready = filter(endpoints::is_ready);
    if ready.is_empty() { filter(endpoints::is_serving_and_terminating) } else { ready }
}

/// Those hinted for this node, else for its zone. Hints count only when every endpoint has them and one is for us.
fn near<'a, A: Family>(candidates: Vec<&'a Candidate<'a, A>>, place: &Place) -> Vec<&'a Candidate<'a, A>> {
    let hints = |c: &Candidate<'a, A>| c.slice.hints.clone().unwrap_or_default();
    let by_node = |c: &Candidate<'a, A>| {
        let nodes = hints(c).for_nodes.filter(|n| !n.is_empty())?;
        Some(nodes.iter().any(|n| n.name == place.node))
    };
    let by_zone = |c: &Candidate<'a, A>| {
        let (zone, zones) = (place.zone.as_ref()?, hints(c).for_zones.filter(|z| !z.is_empty())?);
        Some(zones.iter().any(|z| z.name == *zone))
    };
    let select = |hint: &dyn Fn(&Candidate<'a, A>) -> Option<bool>| {
        let verdicts: Option<Vec<bool>> = candidates.iter().map(|c| hint(c)).collect();
        let chosen = verdicts?.into_iter().zip(&candidates).filter(|(ours, _)| *ours).map(|(_, c)| *c);
        Some(chosen.collect::<Vec<_>>()).filter(|c| !c.is_empty())
    };
    select(&by_node).or_else(|| select(&by_zone)).unwrap_or(candidates)
}

/// The row with its endpoints. Local policies pick the local ones of the list, so one list serves both, but for one
/// case: only ending endpoints are left on this node. Where just one of the two policies is Local, that takes a row of
/// its own, for such endpoints are nothing to the other.
fn with_endpoints<A: Family>(row: ServicePort<A>, sets: &Sets<A>) -> Vec<ServicePort<A>> {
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

#[cfg(test)]
#[path = "table_tests.rs"]
mod tests;
