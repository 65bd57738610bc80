//! Warns about a NetworkPolicy that selects the cluster DNS pods while the cluster has a CNI plugin, but no DNS pods.
//!
//! Queries then go to an address of the host, and the selector matches nothing.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::{selector::Selector, status::Status, volumes::annotation};
use serde_json::Value;

use super::cluster_dns::{MARKER, NAMESPACE};
use super::{AdmissionContext, typed};

type Labels = BTreeMap<String, String>;

/// With `--network cni`, servers set these annotations on the `kube-dns` Service.
const HOST_ADDRESS_ANNOTATION: &str = "rk.io/dns-host-address";
const DNS_POD_ANNOTATION: &str = "rk.io/dns-pod";
const PORT: i32 = 53;

pub(super) const TEXT: &str = "this policy does not allow DNS: this cluster has --network cni and runs no \
    DNS pods. Allow UDP and TCP port 53 with `to: [{ipBlock: {cidr: 169.254.20.10/32}}]`. With Cilium, also \
    allow that port with `toEntities: [host]` in a CiliumNetworkPolicy";

pub(super) fn applies(review: &AdmissionContext<'_>, object: &Value) -> Result<bool, Status> {
    let services = review.api.watch_cache.kind("services")?;
    let Some(service) = services.get_in(NAMESPACE, "kube-dns") else { return Ok(false) };
    let service: Service = service.typed()?;
    if annotation(&service.metadata, DNS_POD_ANNOTATION) == Some("true") {
        return Ok(false);
    }

    let address = annotation(&service.metadata, HOST_ADDRESS_ANNOTATION).and_then(|address| address.parse().ok());
    // With the marker, the administrator runs a DNS server in real pods.
    let Some(address) = address.filter(|_| services.get_in(NAMESPACE, MARKER).is_none()) else { return Ok(false) };

    let Some(system) = review.api.watch_cache.kind("namespaces")?.get_in("", NAMESPACE) else { return Ok(false) };
    let system: Namespace = system.typed()?;
    let system_labels = system.metadata.labels.unwrap_or_default();
    Ok(relies_on_dns_pods(&typed(object)?, address, review.scope.namespace == NAMESPACE, &system_labels))
}

/// Whether the policy would allow queries to CoreDNS pods, but allows none to the built-in server.
fn relies_on_dns_pods(policy: &NetworkPolicy, address: Ipv4Addr, is_in_system: bool, system_labels: &Labels) -> bool {
    let Some(spec) = &policy.spec else { return false };
    if !spec.policy_types.iter().flatten().any(|kind| kind == "Egress") {
        return false;
    }

    let rules = || spec.egress.iter().flatten();
    let dns_rules = rules().filter(|rule| allows_port(rule, Some("dns")));
    let mut peers = dns_rules.flat_map(|rule| rule.to.iter().flatten());

    peers.any(|peer| selects_dns_pods(peer, is_in_system, system_labels))
        && !rules().any(|rule| allows_port(rule, None) && allows_address(rule, address))
}

/// Whether the rule allows UDP port 53. Only a pod's port has a `name`.
fn allows_port(rule: &NetworkPolicyEgressRule, name: Option<&str>) -> bool {
    let is_dns = |port: &NetworkPolicyPort| match &port.port {
        None => true,
        Some(IntOrString::Int(first)) => (*first..=port.end_port.unwrap_or(*first)).contains(&PORT),
        Some(IntOrString::String(given)) => name == Some(given.as_str()),
    };

    let ports = rule.ports.as_deref().unwrap_or_default();
    ports.is_empty() || ports.iter().any(|port| port.protocol.as_deref() == Some("UDP") && is_dns(port))
}

fn allows_address(rule: &NetworkPolicyEgressRule, address: Ipv4Addr) -> bool {
    let covers = |cidr: &String| cidr.parse::<Ipv4Net>().is_ok_and(|cidr| cidr.contains(&address));
    let peers = rule.to.as_deref().unwrap_or_default();
    let mut blocks = peers.iter().filter_map(|peer| peer.ip_block.as_ref());

    peers.is_empty() || blocks.any(|block| covers(&block.cidr) && !block.except.iter().flatten().any(covers))
}

fn selects_dns_pods(peer: &NetworkPolicyPeer, is_in_system: bool, system_labels: &Labels) -> bool {
    let pod_labels = Labels::from([("k8s-app".to_owned(), "kube-dns".to_owned())]);

    peer.ip_block.is_none()
        && peer.namespace_selector.as_ref().map_or(is_in_system, |selector| selects(selector, system_labels))
        && peer.pod_selector.as_ref().is_none_or(|selector| selects(selector, &pod_labels))
}

fn selects(selector: &LabelSelector, labels: &Labels) -> bool {
    Selector::from_label_selector(Some(selector)).is_ok_and(|selector| selector.matches_labels(Some(labels)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn warns_only_if_dns_depends_on_a_selector() {
        let address = Ipv4Addr::new(169, 254, 20, 10);
        let labels = Labels::from([("name".to_owned(), "system".to_owned())]);
        let system = json!({"namespaceSelector": {"matchLabels": {"name": "system"}}});
        let pods = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
        let public = json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": ["169.254.0.0/16"]}});

        for (egress, expected) in [
            (json!([{"to": [system]}]), true),
            (json!([{"to": [pods, public]}]), true),
            (json!([{"to": [pods], "ports": [{"protocol": "UDP", "port": "dns"}]}]), true),
            (json!([{"to": [pods], "ports": [{"protocol": "UDP", "port": 1, "endPort": 99}]}]), true),
            (json!([{"to": [pods], "ports": [{"protocol": "TCP", "port": 9153}]}]), false),
            (json!([{"to": [pods, {"ipBlock": {"cidr": "169.254.20.10/32"}}]}]), false),
            (json!([{"to": [pods]}, {"ports": [{"protocol": "UDP", "port": 53}]}]), false),
            (json!([{"to": [{"podSelector": {}}]}]), false),
            (json!([]), false),
        ] {
            let policy = json!({"metadata": {}, "spec": {"policyTypes": ["Egress"], "egress": egress}});
            assert_eq!(relies_on_dns_pods(&typed(&policy).unwrap(), address, false, &labels), expected, "{egress}");
        }
    }
}
