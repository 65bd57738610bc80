//! `rk net why`: explains which network policies allow or deny a connection. It evaluates the API objects with the same
//! model that nodes use, and sends no packets.

use anyhow::{Context, bail, ensure};
use client::Api;
use host::terminal;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, PodStatus, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ListParams;
use membership::kubeconfig;
use net::Protocol;
use node::network::dns::replacement::{MARKER, NAMESPACE, POLICIES_ANNOTATION, SERVICE};
use node::network::policies::admin_policies::ClusterPolicy;
use node::network::policies::model::{ConnectionPeer, Direction, PolicyDecision, PolicyModel};
use node::network::policies::peer_info::{NodePeerInfo, PodPeerInfo, name_server, proxy_addresses};
use objects::network_policies::{AdminNetworkPolicy, BaselineAdminNetworkPolicy, ClusterNetworkPolicy, ClusterWide};
use objects::volumes::annotation;
use serde::de::DeserializeOwned;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The advice when a Service is given.
const SERVICE_ADVICE: &str = "policies apply to the pods behind it, so specify one of those pods and its port";
const DNS_TIMEOUT: Duration = Duration::from_secs(5);

/// Prints which policies allow or deny a connection. Fails if the connection is denied, or if rk does not
/// enforce the policies.
pub async fn run(kubeconfig: &Path, namespace: &str, from: &str, to: &str) -> anyhow::Result<()> {
    let (place, protocol, port) = target(to)?;
    let cluster = ClusterObjects::read(client::https(kubeconfig::load(kubeconfig)?.into_https())?).await?;
    check_rk_enforces_policies(&cluster.services)?;

    let (senders, receivers) = (cluster.find(namespace, from).await?, cluster.find(namespace, place).await?);
    let (from, to) = same_family_pair(&senders, &receivers)
        .with_context(|| format!("{from} and {place} have no addresses of the same family, IPv4 or IPv6"))?;
    let world = cluster.policy_model();
    let (passes, reasons) = if from == to || cluster.is_node_of(from, to) {
        (true, vec!["traffic from a pod to itself, and from its own node, is always allowed".to_owned()])
    } else if let Some((node, seen)) = cluster.overlay_address(from, to) {
        let (passes, mut reasons) = explain(&world, seen, to, protocol, port);
        reasons.insert(
            0,
            format!(
                "pods on other nodes see connections from node {node} as coming from {seen}, so an ipBlock must \
             match that address"
            ),
        );
        (passes, reasons)
    } else {
        explain(&world, from, to, protocol, port)
    };
    let verdict = if passes { "is allowed" } else { "is denied" };
    let protocol = format!("{protocol:?}").to_uppercase();
    println!("{} to {} port {port}/{protocol} {verdict}", describe_ip(&world, from), describe_ip(&world, to));
    // Admin policy rule names are arbitrary text, so escape them.
    reasons.iter().for_each(|reason| println!("  {}", terminal::sanitize_line(reason)));
    ensure!(passes, "the network policies do not allow this connection");
    Ok(())
}

/// Other programs have their own kinds of policies, and do not treat rk's DNS server and Ingress proxy as pods. The
/// model's verdict could be wrong for them.
fn check_rk_enforces_policies(services: &[Service]) -> anyhow::Result<()> {
    let published_by = |name: &str| {
        let mut all = services.iter().map(|service| &service.metadata);
        let meta =
            all.find(|meta| meta.namespace.as_deref() == Some(NAMESPACE) && meta.name.as_deref() == Some(name))?;
        annotation(meta, POLICIES_ANNOTATION)
    };

    match published_by(MARKER).or_else(|| published_by(SERVICE)) {
        Some("rk") => Ok(()),
        Some("cni") => bail!(
            "cannot evaluate the connection: with --network cni, only the CNI plugin enforces network policies. Use \
             the plugin's tools"
        ),
        Some("disabled") => bail!(
            "cannot evaluate the connection: with --disable-network-policy, rk enforces no network policies. If \
             another controller enforces them, use its tools"
        ),
        // Servers of earlier releases do not set the annotation.
        _ => {
            eprintln!(
                "rk: warning: the servers do not report what enforces network policies. The result does not apply \
                 with --network cni or --disable-network-policy"
            );
            Ok(())
        }
    }
}

/// The first pair of addresses in the same IP family.
fn same_family_pair(senders: &[IpAddr], receivers: &[IpAddr]) -> Option<(IpAddr, IpAddr)> {
    let with = |from: &IpAddr| receivers.iter().find(|to| to.is_ipv4() == from.is_ipv4()).map(|to| (*from, *to));
    senders.iter().find_map(with)
}

/// Parses `TARGET:PORT[/PROTOCOL]`.
fn target(text: &str) -> anyhow::Result<(&str, Protocol, u16)> {
    ensure!(text.parse::<Ipv6Addr>().is_err(), "an IPv6 address needs brackets before the port: write [{text}]:80");
    let (place, port) = text.rsplit_once(':').with_context(|| format!("{text:?} has no port: write {text}:80"))?;
    let place = place.strip_prefix('[').and_then(|place| place.strip_suffix(']')).unwrap_or(place);
    let (port, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
    let protocol = match protocol.to_ascii_lowercase().as_str() {
        "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        other => bail!("unsupported protocol {other:?}: use tcp, udp or sctp"),
    };
    let number = port.parse().ok().filter(|number| *number != 0);
    Ok((place, protocol, number.with_context(|| format!("invalid port {port:?}: use a number from 1 to 65535"))?))
}

/// The API objects that the evaluation needs.
struct ClusterObjects {
    pods: Vec<Pod>,
    namespaces: Vec<Namespace>,
    policies: Vec<Arc<NetworkPolicy>>,
    admin_policies: Vec<ClusterPolicy>,
    services: Vec<Service>,
    nodes: Vec<Node>,
}

impl ClusterObjects {
    async fn read(client: kube::Client) -> anyhow::Result<Self> {
        let all = ListParams::default();
        Ok(Self {
            pods: Api::<Pod>::all(client.clone()).list(&all).await.context("cannot list the pods")?,
            namespaces: Api::<Namespace>::all(client.clone()).list(&all).await.context("cannot list the namespaces")?,
            policies: {
                let policies = Api::<NetworkPolicy>::all(client.clone())
                    .list(&all)
                    .await
                    .context("cannot list the network policies")?;
                policies.into_iter().map(Arc::new).collect()
            },
            admin_policies: [
                admin_policies::<ClusterNetworkPolicy>(&client).await?,
                admin_policies::<AdminNetworkPolicy>(&client).await?,
                admin_policies::<BaselineAdminNetworkPolicy>(&client).await?,
            ]
            .concat(),
            services: Api::<Service>::all(client.clone()).list(&all).await.context("cannot list the services")?,
            nodes: Api::<Node>::all(client).list(&all).await.context("cannot list the nodes")?,
        })
    }

    fn policy_model(&self) -> PolicyModel {
        let namespaces = self.namespaces.iter().map(|namespace| {
            let meta = &namespace.metadata;
            (meta.name.clone().unwrap_or_default(), meta.labels.clone().unwrap_or_default())
        });
        let pods = self.pods.iter().filter_map(PodPeerInfo::from_pod).chain(self.stand_ins()).map(Arc::new);
        let nodes: Vec<NodePeerInfo> = self.nodes.iter().map(NodePeerInfo::from_node).collect();
        PolicyModel::new(namespaces, pods, &self.policies).with_admin_policies(&self.admin_policies, &nodes)
    }

    /// The nodes' DNS servers and Ingress proxies. The model finds a peer by its address, so two that have the same
    /// address are merged.
    fn stand_ins(&self) -> Vec<PodPeerInfo> {
        let mut all: Vec<PodPeerInfo> = self.name_servers().collect();
        for proxy in self.nodes.iter().flat_map(proxy_addresses).map(PodPeerInfo::ingress_proxy) {
            match all.iter_mut().find(|server| server.ips().eq(proxy.ips())) {
                Some(server) => {
                    server.labels.extend(proxy.labels);
                    server.ports.extend(proxy.ports);
                }
                None => all.push(proxy),
            }
        }
        all
    }

    /// The nodes' DNS servers, which policies treat as pods.
    fn name_servers(&self) -> impl Iterator<Item = PodPeerInfo> {
        self.nodes.iter().filter_map(name_server).map(PodPeerInfo::dns)
    }

    /// The address of the DNS server with this pod name.
    fn name_server(&self, namespace: &str, name: &str) -> Option<IpAddr> {
        self.name_servers().find(|server| server.namespace == namespace && server.name == name)?.ips().next()
    }

    /// Resolves a pod name, host name or IP address. IPv4 addresses come first.
    async fn find(&self, namespace: &str, place: &str) -> anyhow::Result<Vec<IpAddr>> {
        if let Ok(ip) = place.parse() {
            return Ok(vec![self.reject_service_ip(ip)?]);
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
        self.reject_service_name(home, name)?;
        ensure!(
            place.contains('.') && !place.contains('/'),
            "there is no pod {name} in namespace {home}: name it as NAMESPACE/NAME, or set --namespace"
        );
        let mut addresses = look_up(place)
            .await
            .with_context(|| format!("{place} is neither a pod in namespace {home} nor a resolvable host"))?;
        addresses.sort_by_key(IpAddr::is_ipv6);
        addresses.into_iter().map(|ip| self.reject_service_ip(ip)).collect()
    }

    fn reject_service_name(&self, namespace: &str, name: &str) -> anyhow::Result<()> {
        let called = |service: &&Service| matches_dns_name(service, namespace, name);
        if let Some(service) = self.services.iter().find(called) {
            let (namespace, name) = (&service.metadata.namespace, &service.metadata.name);
            let (namespace, name) = (namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default());
            bail!("{namespace}/{name} is a Service: {SERVICE_ADVICE}");
        }
        Ok(())
    }

    fn reject_service_ip(&self, ip: IpAddr) -> anyhow::Result<IpAddr> {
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
            bail!("{ip} is the Service {namespace}/{name}: {SERVICE_ADVICE}");
        }
        Ok(ip)
    }

    /// If `from` is a node and `to` is a pod on another node: the node's name and the source address that the pod sees.
    fn overlay_address(&self, from: IpAddr, to: IpAddr) -> Option<(&str, IpAddr)> {
        let is_sender = |node: &&Node| {
            let addresses = node.status.as_ref().and_then(|status| status.addresses.as_ref());
            addresses.into_iter().flatten().any(|address| address.address.parse() == Ok(from))
        };
        let sender = self.nodes.iter().find(is_sender)?;
        let receiver = self.nodes.iter().find(|node| pod_cidrs(node).any(|range| range.contains(&to)))?;
        let name = sender.metadata.name.as_deref()?;
        let seen = match pod_cidrs(sender).find(|range| range.addr().is_ipv4() == from.is_ipv4())? {
            IpNet::V4(range) => range.network().into(),
            // The node's gateway address in its pod CIDR.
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
    let found = tokio::time::timeout(DNS_TIMEOUT, egress::resolve(host)).await.ok();
    let late = || format!("cannot resolve {host} within {} seconds", DNS_TIMEOUT.as_secs());
    Ok(found.with_context(late)??)
}

/// Whether pods in `namespace` resolve `name` to the Service: `web`, `web.shop`, or `web.shop.svc` with any domain. The
/// host's resolver knows none of these.
fn matches_dns_name(service: &Service, namespace: &str, name: &str) -> bool {
    let (Some(home), Some(own)) = (service.metadata.namespace.as_deref(), service.metadata.name.as_deref()) else {
        return false;
    };
    let Some((first, rest)) = name.split_once('.') else { return home == namespace && own == name };
    let mut labels = rest.split('.');
    first == own && labels.next() == Some(home) && labels.next().is_none_or(|label| label == "svc")
}

fn pod_cidrs(node: &Node) -> impl Iterator<Item = IpNet> {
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

/// Lists the admin policies of one kind. Empty if the CRD is not installed.
async fn admin_policies<K>(client: &kube::Client) -> anyhow::Result<Vec<ClusterPolicy>>
where
    K: kube::Resource<DynamicType = ()> + ClusterWide + DeserializeOwned,
{
    let listed = Api::<K>::all(client.clone()).list(&ListParams::default()).await;
    let listed = client::retry::optional(listed).with_context(|| format!("cannot list the {}", K::plural(&())))?;
    Ok(listed.iter().flatten().map(ClusterPolicy::from_object).collect())
}

fn describe_ip(world: &PolicyModel, ip: IpAddr) -> String {
    world.pod_at(ip).map_or_else(|| ip.to_string(), |pod| format!("{}/{} ({ip})", pod.namespace, pod.name))
}

/// Whether the connection is allowed, and the policy decision at each end.
fn explain(world: &PolicyModel, from: IpAddr, to: IpAddr, protocol: Protocol, port: u16) -> (bool, Vec<String>) {
    let mut reasons = Vec::new();
    let mut passes = true;
    for (own, other, direction) in [(from, to, Direction::Egress), (to, from, Direction::Ingress)] {
        let Some(pod) = world.pod_at(own) else { continue };
        let party = ConnectionPeer { ip: other, pod: world.pod_at(other) };
        let judgement = world.evaluate(pod, direction, party, protocol, port);
        passes &= judgement.is_allowed();
        reasons.push(reason(direction, pod, &judgement));
    }
    (passes, reasons)
}

fn reason(direction: Direction, pod: &PodPeerInfo, judgement: &PolicyDecision<'_>) -> String {
    let word = if direction == Direction::Ingress { "ingress" } else { "egress" };
    let pod = format!("{word} of {}/{}", pod.namespace, pod.name);
    match judgement {
        PolicyDecision::Open => format!("{pod}: no policy restricts it"),
        PolicyDecision::Allowed(policy, rule) => {
            format!("{pod}: allowed by {}/{}, {word} rule {}", policy.namespace, policy.name, rule + 1)
        }
        PolicyDecision::Refused(policies) => {
            let names: Vec<String> = policies.iter().map(|one| format!("{}/{}", one.namespace, one.name)).collect();
            format!("{pod}: restricted by {}, and no {word} rule there allows it", names.join(", "))
        }
        PolicyDecision::Decreed(admin_policy, clause) => {
            let verdict = if judgement.is_allowed() { "allowed" } else { "denied" };
            let name = if clause.name.is_empty() { String::new() } else { format!(" ({})", clause.name) };
            format!("{pod}: {verdict} by {}, {word} rule {}{name}", admin_policy.title, clause.number + 1)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::net::Ipv4Addr;

    #[test]
    fn evaluates_only_policies_that_rk_enforces() {
        let service = |namespace: &str, name: &str, enforcer: &str| -> Service {
            let meta = json!({"namespace": namespace, "name": name, "annotations": {POLICIES_ANNOTATION: enforcer}});
            serde_json::from_value(json!({"metadata": meta})).unwrap()
        };
        let error = |services: &[Service]| check_rk_enforces_policies(services).unwrap_err().to_string();

        check_rk_enforces_policies(&[service(NAMESPACE, SERVICE, "rk")]).unwrap();
        assert!(error(&[service(NAMESPACE, SERVICE, "cni")]).contains("CNI plugin"));
        check_rk_enforces_policies(&[service("tenant", SERVICE, "cni")]).unwrap();
        check_rk_enforces_policies(&[]).unwrap();

        let replaced = [service(NAMESPACE, SERVICE, "rk"), service(NAMESPACE, MARKER, "disabled")];
        assert!(error(&replaced).contains("--disable-network-policy"));
    }

    #[test]
    fn parses_the_target() {
        assert_eq!(target("team/web:80/udp").unwrap(), ("team/web", Protocol::Udp, 80));
        assert_eq!(target("example.com:443").unwrap(), ("example.com", Protocol::Tcp, 443));
        assert_eq!(target("[2001:db8::1]:80").unwrap(), ("2001:db8::1", Protocol::Tcp, 80));
        for wrong in ["web", "web:0", "web:http", "web:80/icmp", "2001:db8::1"] {
            assert!(target(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn dns_address_is_a_pod_and_other_services_are_rejected() {
        let service = |name: &str, ip: &str| {
            let service = json!({"metadata": {"namespace": "kube-system", "name": name}, "spec": {"clusterIP": ip}});
            serde_json::from_value(service).unwrap()
        };
        let cluster = ClusterObjects {
            pods: Vec::new(),
            namespaces: Vec::new(),
            policies: Vec::new(),
            admin_policies: Vec::new(),
            services: vec![service("kube-dns", "10.43.0.10"), service("web", "10.43.0.11")],
            nodes: vec![serde_json::from_value(json!({"metadata": {}, "spec": {"podCIDR": "10.42.3.0/24"}})).unwrap()],
        };
        let server = IpAddr::from([10, 42, 3, 1]);
        assert_eq!(cluster.name_server("kube-system", "kube-dns"), Some(server));
        assert_eq!(cluster.reject_service_ip([10, 43, 0, 10].into()).unwrap(), server);
        let refused = cluster.reject_service_ip([10, 43, 0, 11].into()).unwrap_err().to_string();
        assert!(refused.contains("kube-system/web"), "{refused}");
        let refused = cluster.reject_service_name("kube-system", "web").unwrap_err().to_string();
        assert!(refused.starts_with("kube-system/web is a Service"), "{refused}");
        assert!(cluster.reject_service_name("shop", "web").is_ok());
        for name in ["web.kube-system", "web.kube-system.svc", "web.kube-system.svc.cluster.local"] {
            let refused = cluster.reject_service_name("shop", name).unwrap_err().to_string();
            assert!(refused.starts_with("kube-system/web is a Service"), "{refused}");
        }
        assert!(cluster.reject_service_name("shop", "web.kube-system.example").is_ok(), "a host");
    }

    #[test]
    fn remote_pods_see_a_nodes_overlay_address() {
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
        let cluster = ClusterObjects { pods, namespaces, policies, admin_policies: Vec::new(), services, nodes };
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let seen = |from: &str, to: &str| cluster.overlay_address(ip(from), ip(to));
        assert_eq!(seen("192.0.2.1", "10.42.2.5"), Some(("a", ip("10.42.1.0"))));
        assert_eq!(seen("2001:db8::1", "fd42:0:0:2::5"), Some(("a", ip("fd42:0:0:1::1"))));
        assert_eq!(seen("192.0.2.1", "10.42.1.5"), None, "its own node");
        assert_eq!(seen("192.0.2.1", "192.0.2.2"), None, "another host");
        assert_eq!(seen("192.0.2.9", "10.42.2.5"), None, "somebody outside");
    }

    #[test]
    fn picks_addresses_of_one_ip_family() {
        let [four, six]: [IpAddr; 2] = [[10, 42, 0, 2].into(), Ipv6Addr::new(0xfd42, 0, 0, 0, 0, 0, 0, 2).into()];
        assert_eq!(same_family_pair(&[four, six], &[four, six]), Some((four, four)));
        assert_eq!(same_family_pair(&[four, six], &[six]), Some((six, six)));
        assert_eq!(same_family_pair(&[four], &[six]), None);
    }

    #[test]
    fn names_the_deciding_rule() {
        let pod = |name: &str, last: u8| PodPeerInfo {
            namespace: "n".into(),
            name: name.into(),
            labels: [("app".to_owned(), name.to_owned())].into(),
            ip: Some(Ipv4Addr::new(10, 42, 0, last)),
            ..PodPeerInfo::default()
        };
        let from = json!([{"podSelector": {"matchLabels": {"app": "client"}}}]);
        let policy = json!({"metadata": {"namespace": "n", "name": "web"}, "spec": {
            "podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"ports": [{"port": 81}]}, {"from": from}]}});
        let pods = [pod("web", 2), pod("client", 3), pod("other", 4)].map(Arc::new);
        let namespaces = [("n".to_owned(), std::collections::BTreeMap::new())];
        let world = PolicyModel::new(namespaces, pods, &[Arc::new(serde_json::from_value(policy).unwrap())]);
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
        let admin_policy: ClusterNetworkPolicy =
            serde_json::from_value(json!({"metadata": {"name": "all"}, "spec": spec})).unwrap();
        let world = world.with_admin_policies(&[ClusterPolicy::from_object(&admin_policy)], &[]);
        let (passes, reasons) = explain(&world, [10, 42, 0, 3].into(), [10, 42, 0, 2].into(), Protocol::Tcp, 80);
        assert!(
            !passes && reasons[1].ends_with("denied by ClusterNetworkPolicy all, ingress rule 1 (walls)"),
            "{reasons:?}"
        );
    }
}
