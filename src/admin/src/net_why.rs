//! `rk net why`: which network policies let a connection through, or stop it. It asks the API for what there is, and judges by the
//! model that nodes make their rules of; no packet is sent.

use anyhow::{Context, bail, ensure};
use client::Api;
use host::screen;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, PodStatus, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ListParams;
use membership::kubeconfig;
use net::Protocol;
use node::network::policies::decrees::ClusterPolicy;
use node::network::policies::facts::{NodeFacts, PodFacts, name_server};
use node::network::policies::model::{Direction, Judgement, Party, World};
use objects::network_policies::{AdminNetworkPolicy, BaselineAdminNetworkPolicy, ClusterNetworkPolicy, ClusterWide};
use serde::de::DeserializeOwned;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// What to do where a Service is named.
const BEHIND: &str = "policies go by the pod behind it, so name one of these, with its own port";
/// How long name servers have to find a host.
const PATIENCE: Duration = Duration::from_secs(5);

/// Prints which policies allow or deny a connection. Fails if the connection is denied.
pub async fn run(kubeconfig: &Path, namespace: &str, from: &str, to: &str) -> anyhow::Result<()> {
    let (place, protocol, port) = target(to)?;
    let cluster = Cluster::read(client::https(kubeconfig::read(kubeconfig)?.into_https())?).await?;
    let (senders, receivers) = (cluster.find(namespace, from).await?, cluster.find(namespace, place).await?);
    let (from, to) = of_one_family(&senders, &receivers)
        .with_context(|| format!("{from} and {place} have no addresses of the same family, IPv4 or IPv6"))?;
    let world = cluster.world();
    let (passes, reasons) = if from == to || cluster.is_node_of(from, to) {
        (true, vec!["a pod is always reached by itself and by its own node".to_owned()])
    } else if let Some((node, seen)) = cluster.overlay_address(from, to) {
        let (passes, mut reasons) = explain(&world, seen, to, protocol, port);
        reasons.insert(0, format!("pods of other nodes see {seen} when node {node} connects: an ipBlock goes by that"));
        (passes, reasons)
    } else {
        explain(&world, from, to, protocol, port)
    };
    let verdict = if passes { "passes" } else { "is refused" };
    let protocol = format!("{protocol:?}").to_uppercase();
    println!("{} to {} port {port}/{protocol} {verdict}", shown(&world, from), shown(&world, to));
    // Rules of administrators have names that are any text.
    reasons.iter().for_each(|reason| println!("  {}", screen::plain(reason)));
    ensure!(passes, "the network policies do not allow this connection");
    Ok(())
}

/// The first addresses by which they can talk.
fn of_one_family(senders: &[IpAddr], receivers: &[IpAddr]) -> Option<(IpAddr, IpAddr)> {
    let with = |from: &IpAddr| receivers.iter().find(|to| to.is_ipv4() == from.is_ipv4()).map(|to| (*from, *to));
    senders.iter().find_map(with)
}

/// `PLACE:PORT[/PROTOCOL]`
fn target(text: &str) -> anyhow::Result<(&str, Protocol, u16)> {
    ensure!(text.parse::<Ipv6Addr>().is_err(), "an IPv6 address takes brackets before its port: write [{text}]:80");
    let (place, port) = text.rsplit_once(':').with_context(|| format!("{text:?} has no port: write {text}:80"))?;
    let place = place.strip_prefix('[').and_then(|place| place.strip_suffix(']')).unwrap_or(place);
    let (port, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
    let protocol = match protocol.to_ascii_lowercase().as_str() {
        "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        other => bail!("{other:?} is no protocol that has ports: take tcp, udp or sctp"),
    };
    let number = port.parse().ok().filter(|number| *number != 0);
    Ok((place, protocol, number.with_context(|| format!("{port:?} is no port: take a number from 1 to 65535"))?))
}

/// What the API has.
struct Cluster {
    pods: Vec<Pod>,
    namespaces: Vec<Namespace>,
    policies: Vec<Arc<NetworkPolicy>>,
    /// Of administrators.
    decrees: Vec<ClusterPolicy>,
    services: Vec<Service>,
    nodes: Vec<Node>,
}

impl Cluster {
    async fn read(client: kube::Client) -> anyhow::Result<Self> {
        let all = ListParams::default();
        Ok(Self {
            pods: Api::<Pod>::all(client.clone()).list(&all).await.context("list the pods")?,
            namespaces: Api::<Namespace>::all(client.clone()).list(&all).await.context("list the namespaces")?,
            policies: {
                let policies =
                    Api::<NetworkPolicy>::all(client.clone()).list(&all).await.context("list the network policies")?;
                policies.into_iter().map(Arc::new).collect()
            },
            decrees: [
                decrees::<ClusterNetworkPolicy>(&client).await?,
                decrees::<AdminNetworkPolicy>(&client).await?,
                decrees::<BaselineAdminNetworkPolicy>(&client).await?,
            ]
            .concat(),
            services: Api::<Service>::all(client.clone()).list(&all).await.context("list the services")?,
            nodes: Api::<Node>::all(client).list(&all).await.context("list the nodes")?,
        })
    }

    fn world(&self) -> World {
        let namespaces = self.namespaces.iter().map(|namespace| {
            let meta = &namespace.metadata;
            (meta.name.clone().unwrap_or_default(), meta.labels.clone().unwrap_or_default())
        });
        let pods = self.pods.iter().filter_map(PodFacts::of).chain(self.name_servers()).map(Arc::new);
        let nodes: Vec<NodeFacts> = self.nodes.iter().map(NodeFacts::of).collect();
        World::new(namespaces, pods, &self.policies).ruled_by(&self.decrees, &nodes)
    }

    /// The servers for names, which are no pods and count as some.
    fn name_servers(&self) -> impl Iterator<Item = PodFacts> {
        self.nodes.iter().filter_map(name_server).map(PodFacts::dns)
    }

    /// One of them, if that is what they are called.
    fn name_server(&self, namespace: &str, name: &str) -> Option<IpAddr> {
        self.name_servers().find(|server| server.namespace == namespace && server.name == name)?.ips().next()
    }

    /// The addresses of a pod or a host, those of IPv4 first, or an address.
    async fn find(&self, namespace: &str, place: &str) -> anyhow::Result<Vec<IpAddr>> {
        if let Ok(ip) = place.parse() {
            return Ok(vec![self.no_service(ip)?]);
        }
        let (home, name) = place.split_once('/').unwrap_or((namespace, place));
        let is =
            |pod: &&Pod| pod.metadata.namespace.as_deref() == Some(home) && pod.metadata.name.as_deref() == Some(name);
        if let Some(pod) = self.pods.iter().find(is) {
            let ips: Vec<IpAddr> = pod.status.iter().flat_map(pod_ips).collect();
            ensure!(!ips.is_empty(), "pod {home}/{name} has no address yet");
            return Ok(ips);
        }
        if let Some(ip) = self.name_server(home, name) {
            return Ok(vec![ip]);
        }
        self.no_service_called(home, name)?;
        ensure!(
            place.contains('.') && !place.contains('/'),
            "there is no pod {name} in namespace {home}: name it as NAMESPACE/NAME, or set --namespace"
        );
        let mut addresses =
            look_up(place).await.with_context(|| format!("no pod of {home} is called {place}, nor a host"))?;
        addresses.sort_by_key(IpAddr::is_ipv6);
        addresses.into_iter().map(|ip| self.no_service(ip)).collect()
    }

    fn no_service_called(&self, namespace: &str, name: &str) -> anyhow::Result<()> {
        let called = |service: &&Service| is_called(service, namespace, name);
        if let Some(service) = self.services.iter().find(called) {
            let (namespace, name) = (&service.metadata.namespace, &service.metadata.name);
            let (namespace, name) = (namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default());
            bail!("{namespace}/{name} is a Service: {BEHIND}");
        }
        Ok(())
    }

    fn no_service(&self, ip: IpAddr) -> anyhow::Result<IpAddr> {
        let has = |service: &&Service| {
            let spec = service.spec.iter();
            let mut ips = spec.flat_map(|spec| spec.cluster_ip.iter().chain(spec.cluster_ips.iter().flatten()));
            ips.any(|own| own.parse() == Ok(ip))
        };
        if let Some(service) = self.services.iter().find(has) {
            let (namespace, name) = (&service.metadata.namespace, &service.metadata.name);
            let (namespace, name) = (namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default());
            if let Some(ip) = self.name_server(namespace, name) {
                return Ok(ip);
            }
            bail!("{ip} is the Service {namespace}/{name}: {BEHIND}");
        }
        Ok(ip)
    }

    /// The node that `from` is, and the address by which it reaches the pod at `to`, when that is on another one.
    fn overlay_address(&self, from: IpAddr, to: IpAddr) -> Option<(&str, IpAddr)> {
        let is_sender = |node: &&Node| {
            let addresses = node.status.as_ref().and_then(|status| status.addresses.as_ref());
            addresses.into_iter().flatten().any(|address| address.address.parse() == Ok(from))
        };
        let sender = self.nodes.iter().find(is_sender)?;
        let receiver = self.nodes.iter().find(|node| ranges(node).any(|range| range.contains(&to)))?;
        let name = sender.metadata.name.as_deref()?;
        let seen = match ranges(sender).find(|range| range.addr().is_ipv4() == from.is_ipv4())? {
            IpNet::V4(range) => range.network().into(),
            // The node's address on its pods' network.
            IpNet::V6(range) => Ipv6Addr::from_bits(range.network().to_bits() + 1).into(),
        };
        (receiver.metadata.name.as_deref() != Some(name)).then_some((name, seen))
    }

    /// Whether `ip` is the node that the pod at `pod` runs on.
    fn is_node_of(&self, ip: IpAddr, pod: IpAddr) -> bool {
        let mut all = self.pods.iter().filter_map(|pod| pod.status.as_ref());
        all.any(|status| pod_ips(status).any(|own| own == pod) && host_ips(status).any(|own| own == ip))
    }
}

async fn look_up(host: &str) -> anyhow::Result<Vec<IpAddr>> {
    let found = tokio::time::timeout(PATIENCE, egress::resolve(host)).await.ok();
    let late = || format!("the name servers have not found {host} within {} seconds", PATIENCE.as_secs());
    Ok(found.with_context(late)??)
}

/// Whether pods of `namespace` mean the Service by `name`: `web`, `web.shop`, or `web.shop.svc` with whatever domain. The
/// host's own name servers know none of these.
fn is_called(service: &Service, namespace: &str, name: &str) -> bool {
    let (Some(home), Some(own)) = (service.metadata.namespace.as_deref(), service.metadata.name.as_deref()) else {
        return false;
    };
    let Some((first, rest)) = name.split_once('.') else { return home == namespace && own == name };
    let mut labels = rest.split('.');
    first == own && labels.next() == Some(home) && labels.next().is_none_or(|label| label == "svc")
}

/// The ranges of the node's pods.
fn ranges(node: &Node) -> impl Iterator<Item = IpNet> {
    let all = node.spec.iter().flat_map(|spec| spec.pod_cidr.iter().chain(spec.pod_cidrs.iter().flatten()));
    all.filter_map(|range| range.parse().ok())
}

fn pod_ips(status: &PodStatus) -> impl Iterator<Item = IpAddr> {
    let all = status.pod_ip.iter().chain(status.pod_ips.iter().flatten().map(|one| &one.ip));
    all.filter_map(|ip| ip.parse().ok())
}

fn host_ips(status: &PodStatus) -> impl Iterator<Item = IpAddr> {
    let all = status.host_ip.iter().chain(status.host_ips.iter().flatten().map(|one| &one.ip));
    all.filter_map(|ip| ip.parse().ok())
}

/// None of a kind that the cluster does not have.
async fn decrees<K>(client: &kube::Client) -> anyhow::Result<Vec<ClusterPolicy>>
where
    K: kube::Resource<DynamicType = ()> + ClusterWide + DeserializeOwned,
{
    let listed = Api::<K>::all(client.clone()).list(&ListParams::default()).await;
    let listed = client::retry::optional(listed).with_context(|| format!("list the {}", K::plural(&())))?;
    Ok(listed.iter().flatten().map(ClusterPolicy::of).collect())
}

fn shown(world: &World, ip: IpAddr) -> String {
    world.pod_at(ip).map_or_else(|| ip.to_string(), |pod| format!("{}/{} ({ip})", pod.namespace, pod.name))
}

/// Whether the connection passes, and what each end's policies say.
fn explain(world: &World, from: IpAddr, to: IpAddr, protocol: Protocol, port: u16) -> (bool, Vec<String>) {
    let mut reasons = Vec::new();
    let mut passes = true;
    for (own, other, direction) in [(from, to, Direction::Egress), (to, from, Direction::Ingress)] {
        let Some(pod) = world.pod_at(own) else { continue };
        let party = Party { ip: other, pod: world.pod_at(other) };
        let judgement = world.judge(pod, direction, party, protocol, port);
        passes &= judgement.passes();
        reasons.push(reason(direction, pod, &judgement));
    }
    (passes, reasons)
}

fn reason(direction: Direction, pod: &PodFacts, judgement: &Judgement<'_>) -> String {
    let word = if direction == Direction::Ingress { "ingress" } else { "egress" };
    let pod = format!("{word} of {}/{}", pod.namespace, pod.name);
    match judgement {
        Judgement::Open => format!("{pod}: no policy restricts it"),
        Judgement::Allowed(policy, rule) => {
            format!("{pod}: allowed by {}/{}, {word} rule {}", policy.namespace, policy.name, rule + 1)
        }
        Judgement::Refused(policies) => {
            let names: Vec<String> = policies.iter().map(|one| format!("{}/{}", one.namespace, one.name)).collect();
            format!("{pod}: restricted by {}, and no {word} rule there allows it", names.join(", "))
        }
        Judgement::Decreed(decree, clause) => {
            let verdict = if judgement.passes() { "accepted" } else { "refused" };
            let name = if clause.name.is_empty() { String::new() } else { format!(" ({})", clause.name) };
            format!("{pod}: {verdict} by {}, {word} rule {}{name}", decree.title, clause.number + 1)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::net::Ipv4Addr;

    #[test]
    fn the_port_has_a_protocol_and_the_place_may_have_a_namespace() {
        assert_eq!(target("team/web:80/udp").unwrap(), ("team/web", Protocol::Udp, 80));
        assert_eq!(target("example.com:443").unwrap(), ("example.com", Protocol::Tcp, 443));
        assert_eq!(target("[2001:db8::1]:80").unwrap(), ("2001:db8::1", Protocol::Tcp, 80));
        for wrong in ["web", "web:0", "web:http", "web:80/icmp", "2001:db8::1"] {
            assert!(target(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_address_for_names_is_that_of_a_server_and_other_services_are_refused() {
        let service = |name: &str, ip: &str| {
            let service = json!({"metadata": {"namespace": "kube-system", "name": name}, "spec": {"clusterIP": ip}});
            serde_json::from_value(service).unwrap()
        };
        let cluster = Cluster {
            pods: Vec::new(),
            namespaces: Vec::new(),
            policies: Vec::new(),
            decrees: Vec::new(),
            services: vec![service("kube-dns", "10.43.0.10"), service("web", "10.43.0.11")],
            nodes: vec![serde_json::from_value(json!({"metadata": {}, "spec": {"podCIDR": "10.42.3.0/24"}})).unwrap()],
        };
        let server = IpAddr::from([10, 42, 3, 1]);
        assert_eq!(cluster.name_server("kube-system", "kube-dns"), Some(server));
        assert_eq!(cluster.no_service([10, 43, 0, 10].into()).unwrap(), server);
        let refused = cluster.no_service([10, 43, 0, 11].into()).unwrap_err().to_string();
        assert!(refused.contains("kube-system/web"), "{refused}");
        let refused = cluster.no_service_called("kube-system", "web").unwrap_err().to_string();
        assert!(refused.starts_with("kube-system/web is a Service"), "{refused}");
        assert!(cluster.no_service_called("shop", "web").is_ok());
        for name in ["web.kube-system", "web.kube-system.svc", "web.kube-system.svc.cluster.local"] {
            let refused = cluster.no_service_called("shop", name).unwrap_err().to_string();
            assert!(refused.starts_with("kube-system/web is a Service"), "{refused}");
        }
        assert!(cluster.no_service_called("shop", "web.kube-system.example").is_ok(), "a host");
    }

    #[test]
    fn pods_of_other_nodes_see_a_node_by_its_address_in_the_overlay() {
        let node = |name: &str, last: u8| {
            let ip = |ip: String| json!({"type": "InternalIP", "address": ip});
            let ips = [ip(format!("192.0.2.{last}")), ip(format!("2001:db8::{last}"))];
            let addresses = json!([{"type": "Hostname", "address": name}, ips[0], ips[1]]);
            let ranges = [format!("10.42.{last}.0/24"), format!("fd42:0:0:{last}::/64")];
            let spec = json!({"podCIDR": ranges[0], "podCIDRs": ranges});
            let node = json!({"metadata": {"name": name}, "spec": spec, "status": {"addresses": addresses}});
            serde_json::from_value(node).unwrap()
        };
        let (pods, namespaces, policies, services) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let nodes = vec![node("a", 1), node("b", 2)];
        let cluster = Cluster { pods, namespaces, policies, decrees: Vec::new(), services, nodes };
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let seen = |from: &str, to: &str| cluster.overlay_address(ip(from), ip(to));
        assert_eq!(seen("192.0.2.1", "10.42.2.5"), Some(("a", ip("10.42.1.0"))));
        assert_eq!(seen("2001:db8::1", "fd42:0:0:2::5"), Some(("a", ip("fd42:0:0:1::1"))));
        assert_eq!(seen("192.0.2.1", "10.42.1.5"), None, "its own node");
        assert_eq!(seen("192.0.2.1", "192.0.2.2"), None, "another host");
        assert_eq!(seen("192.0.2.9", "10.42.2.5"), None, "somebody outside");
    }

    #[test]
    fn both_ends_are_of_one_family_the_first_where_there_is_a_choice() {
        let [four, six]: [IpAddr; 2] = [[10, 42, 0, 2].into(), Ipv6Addr::new(0xfd42, 0, 0, 0, 0, 0, 0, 2).into()];
        assert_eq!(of_one_family(&[four, six], &[four, six]), Some((four, four)));
        assert_eq!(of_one_family(&[four, six], &[six]), Some((six, six)));
        assert_eq!(of_one_family(&[four], &[six]), None);
    }

    #[test]
    fn the_rule_is_named_that_decides() {
        let pod = |name: &str, last: u8| PodFacts {
            namespace: "n".into(),
            name: name.into(),
            labels: [("app".to_owned(), name.to_owned())].into(),
            ip: Some(Ipv4Addr::new(10, 42, 0, last)),
            ..PodFacts::default()
        };
        let from = json!([{"podSelector": {"matchLabels": {"app": "client"}}}]);
        let policy = json!({"metadata": {"namespace": "n", "name": "web"}, "spec": {
            "podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"ports": [{"port": 81}]}, {"from": from}]}});
        let pods = [pod("web", 2), pod("client", 3), pod("other", 4)].map(Arc::new);
        let namespaces = [("n".to_owned(), std::collections::BTreeMap::new())];
        let world = World::new(namespaces, pods, &[Arc::new(serde_json::from_value(policy).unwrap())]);
        let ask = |last| explain(&world, [10, 42, 0, last].into(), [10, 42, 0, 2].into(), Protocol::Tcp, 80);
        let (passes, reasons) = ask(3);
        assert!(
            passes && reasons[0].ends_with("no policy restricts it") && reasons[1].contains("n/web, ingress rule 2"),
            "{reasons:?}"
        );
        let (passes, reasons) = ask(4);
        assert!(!passes && reasons[1].contains("restricted by n/web"), "{reasons:?}");
        let rules = json!([{"name": "walls", "action": "Deny", "from": [{"namespaces": {}}]}]);
        let spec = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": rules});
        let decree: ClusterNetworkPolicy =
            serde_json::from_value(json!({"metadata": {"name": "all"}, "spec": spec})).unwrap();
        let world = world.ruled_by(&[ClusterPolicy::of(&decree)], &[]);
        let (passes, reasons) = explain(&world, [10, 42, 0, 3].into(), [10, 42, 0, 2].into(), Protocol::Tcp, 80);
        assert!(
            !passes && reasons[1].ends_with("refused by ClusterNetworkPolicy all, ingress rule 1 (walls)"),
            "{reasons:?}"
        );
    }
}
