//! Audits network namespaces, interfaces and rules: they exist for the current pods and Services, and for no others.

use super::{Node, entry_names};
use crate::process::check as run;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Prints the rules of both back ends. `iptables-legacy-save` reads only the tables that exist.
const LIST_RULES: &str = "nft list ruleset && iptables-legacy-save && ip6tables-legacy-save";

pub(super) fn check(node: &Node<'_>) -> Vec<String> {
    [check_namespaces(node), check_bridge_ports(node), check_rules(node)].concat()
}

fn namespaces(node: &Node<'_>) -> Vec<String> {
    entry_names(&node.layout.state.join("netns"))
}

fn check_namespaces(node: &Node<'_>) -> Vec<String> {
    let present = namespaces(node);
    let mut found = Vec::new();

    for uid in present.iter().filter(|uid| !node.expected.is_active(uid)) {
        found.push(format!("network namespace {uid} belongs to no active pod"));
    }
    for (uid, pod) in &node.expected.pods {
        if pod.is_running() && !pod.is_on_host_network && !present.contains(uid) {
            found.push(format!("pod {} is running, but has no network namespace", pod.name));
        }
    }
    found
}

fn check_bridge_ports(node: &Node<'_>) -> Vec<String> {
    let ip =
        |arguments: &str| run(node.machine.host.command("ip").args(arguments.split(' ')), None).unwrap_or_default();

    // With a CNI plugin, rk0 only holds the address of the DNS server.
    if ip("-brief address show rk0").contains(" 169.254.20.10/") {
        return Vec::new();
    }

    let ports = ip("-brief link show type veth master rk0");
    let pods = namespaces(node).iter().filter(|uid| node.expected.is_active(uid)).count();
    if ports.lines().count() == pods {
        Vec::new()
    } else {
        vec![format!("{pods} pods have these bridge ports: {ports:?}")]
    }
}

fn check_rules(node: &Node<'_>) -> Vec<String> {
    let rules = match run(node.machine.host.command("sh").args(["-c", LIST_RULES]), None) {
        Ok(rules) => rules,
        Err(error) => return vec![format!("cannot list the rules: {error:#}")],
    };
    let named = host_addresses(&rules);

    let objects = node.expected.objects;
    let cluster_ips = objects.cluster_ips();
    let backends = objects.backend_addresses();
    let pod_cidrs = objects.pod_cidrs();
    let service_cidrs = objects.service_cidrs();

    let mut found = Vec::new();
    for address in &named {
        let is_pod_address = pod_cidrs.iter().any(|cidr| cidr.contains(address) && !is_node_address(cidr, address));
        if is_pod_address && !backends.contains(address) {
            found.push(format!("a rule names {address}, which is the address of no pod"));
        }

        let is_service_address = service_cidrs.iter().any(|cidr| cidr.contains(address));
        if is_service_address && !cluster_ips.contains(address) && objects.reserved_dns_address() != Some(*address) {
            found.push(format!("a rule names {address}, which is the cluster IP of no Service"));
        }
    }

    for address in cluster_ips.difference(&named) {
        found.push(format!("no rule names the cluster IP {address}"));
    }
    found
}

/// The first two addresses of a pod CIDR belong to the node's overlay interface and bridge.
fn is_node_address(cidr: &IpNet, address: &IpAddr) -> bool {
    let first_two = IpNet::new(cidr.network(), cidr.max_prefix_len() - 1);
    first_two.is_ok_and(|first_two| first_two.contains(address))
}

/// The single addresses in a listing of rules, without the CIDRs of larger networks.
fn host_addresses(rules: &str) -> BTreeSet<IpAddr> {
    // Session affinity remembers a client until its entry expires.
    let lasting = rules.lines().filter(|line| !line.contains(" expires "));
    let words = lasting.flat_map(|line| line.split([' ', '\t', ',', '{', '}', '[', ']', '"']));

    let parse = |word: &str| {
        let host = word.parse::<IpNet>().ok().filter(|cidr| cidr.prefix_len() == cidr.max_prefix_len());
        let with_port = word.parse::<std::net::SocketAddr>().ok();
        host.map(|cidr| cidr.addr()).or(with_port.map(|address| address.ip())).or(word.parse().ok())
    };
    words.filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_addresses_of_both_back_ends() {
        let rules = "elements = { 10.43.0.1, fd00::5 . tcp . 80 }\n\tip saddr 10.42.0.0/16 dnat to 10.42.0.7:80
            -A RK -d 10.43.0.9/32 -j DNAT --to-destination [fd00::6]:53";

        let found: Vec<String> = host_addresses(rules).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["10.42.0.7", "10.43.0.1", "10.43.0.9", "fd00::5", "fd00::6"]);
    }
}
