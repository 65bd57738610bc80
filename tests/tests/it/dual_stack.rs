//! Converting a running IPv4 cluster to dual-stack, and running an IPv6-only cluster.

use nix::sys::signal::Signal;
use rk_tests::image::fetch;
use rk_tests::kubectl::Kubectl;
use rk_tests::need::Need;
use rk_tests::process::check;
use rk_tests::{Cluster, Host, need, until};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const NODES: [&str; 2] = ["server", "edge"];
const IDENTITY: &str = "-o=jsonpath={.metadata.uid} {.status.podIP} {.status.containerStatuses[0].restartCount}";
const SERVICE: &str = "apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  ipFamilyPolicy: RequireDualStack
  selector: {app: on-edge}
  ports: [{port: 80, targetPort: 8080, nodePort: 30080}]
";

/// A web server that answers with its name.
fn pod(name: &str, node: &str) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{app: {name}}}}}
spec:
  nodeName: {node}
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: rk.local/busybox:test
    imagePullPolicy: Never
    command: [sh, -c, \"mkdir /tmp/w; hostname > /tmp/w/index.html; exec httpd -f -p 8080 -h /tmp/w\"]
---
"
    )
}

/// A NetworkPolicy that allows ingress from pods with the label.
fn policy(from: &str) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: web}}
spec:
  podSelector: {{matchLabels: {{app: on-edge}}}}
  ingress: [{{from: [{{podSelector: {{matchLabels: {{app: {from}}}}}}}]}}]
"
    )
}

/// An admin policy that denies what the NetworkPolicy above allows.
const ADMIN_DENY_POLICY: &str = "apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: walls}
spec:
  tier: Admin
  priority: 10
  subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: on-edge}}}}
  ingress: [{action: Deny, from: [{namespaces: {}}]}]
";

/// Waits until an object has an IPv4 and an IPv6 address at `path`, and returns the IPv6 address.
fn ipv6_address(kubectl: &Kubectl<'_>, object: &str, path: &str) -> String {
    let is_dual = |text: &str| matches!(text.split(' ').collect::<Vec<_>>()[..], [_, six] if six.contains(':'));
    let text = kubectl.until(TIMEOUT, &["get", object, &format!("-o=jsonpath={{{path}}}")], is_dual);
    text.rsplit(' ').next().unwrap_or_default().to_owned()
}

/// Waits until the Service's name resolves in a pod.
fn is_named(kubectl: &Kubectl<'_>, from: &str, addresses: &[&str]) {
    let ask = ["exec", from, "--", "sh", "-c", "nslookup web.default.svc.cluster.local; true"];
    kubectl.until(TIMEOUT, &ask, |text| addresses.iter().all(|address| text.contains(address)));
}

/// Waits until a request from a pod returns the expected page.
fn answers(kubectl: &Kubectl<'_>, from: &str, address: &str, port: &str, page: &str) {
    kubectl.until(TIMEOUT, &["exec", from, "--", "sh", "-c", &fetch(address, port)], |text| text.trim() == page);
}

/// Requests the node port of one host from another.
fn node_port_answers(from: &Host, address: &str) {
    until(&format!("the node port answers at {address}"), TIMEOUT, || {
        let mut ask = from.command("/bin/busybox");
        let page =
            check(ask.args(["sh", "-c", &fetch(address, "30080")]), None).map_err(|error| format!("{error:#}"))?;
        if page == "on-edge\n" { Ok(()) } else { Err(format!("got {page:?}")) }
    });
}

#[test]
fn running_cluster_converts_to_dual_stack() {
    let needs = [need::CLUSTER, &[Need::File("/proc/net/if_inet6")]].concat();
    if !need::met("running_cluster_converts_to_dual_stack", &needs) {
        return;
    }
    let mut cluster = Cluster::prepare(&[]).with_busybox();
    let mut hosts = vec![cluster.server.host.add_ipv6()];
    cluster.server.start();
    cluster.api_answers();
    cluster.agent_with("edge", &[], |agent| {
        agent.lay_down_busybox();
        hosts.push(agent.host.add_ipv6());
    });
    NODES.iter().for_each(|node| cluster.node_ready(node));
    let before = cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-f", "-"], &pod("on-server", "server"));
        kubectl.ok(&["wait", "--for=condition=Ready", "pod/on-server", "--timeout=60s"]);
        assert!(!kubectl.ok(&["get", "pod", "on-server", "-o=jsonpath={.status.podIPs}"]).contains("::"));
        kubectl.ok(&["get", "pod", "on-server", IDENTITY])
    });

    // The agent picks up the change automatically.
    cluster.server.stop(Signal::SIGTERM);
    cluster.server.set_flag("--cluster-cidr=10.42.0.0/16,fd42::/48");
    cluster.server.set_flag("--service-cidr=10.43.0.0/16,fd43::/112");
    cluster.server.start();
    cluster.api_answers();
    let agent = &cluster.agents[0];
    cluster.kubectl(|kubectl| {
        for (node, address) in NODES.iter().zip(&hosts) {
            let path = ".status.addresses[?(@.type=='InternalIP')].address";
            assert_eq!(ipv6_address(kubectl, &format!("node/{node}"), path), *address);
        }
        kubectl.ok_with(&["apply", "-f", "-"], &pod("on-edge", "edge"));
        kubectl.ok_with(&["apply", "-f", "-"], SERVICE);
        pods_reach_each_other(kubectl);
        assert_eq!(kubectl.ok(&["get", "pod", "on-server", IDENTITY]), before, "it went on, with a further address");
        service_is_reached(kubectl);
        policy_holds(kubectl, &ipv6_address(kubectl, "pod/on-edge", ".status.podIPs[*].ip"));
    });
    for address in &hosts {
        node_port_answers(&cluster.server.host, address);
        node_port_answers(&agent.host, address);
    }
}

#[test]
fn ipv6_only_cluster_works() {
    let needs = [need::CLUSTER, &[Need::File("/proc/net/if_inet6")]].concat();
    if !need::met("ipv6_only_cluster_works", &needs) {
        return;
    }
    let mut cluster = Cluster::prepare(&[]).with_busybox();
    cluster.server.host.leave_ipv4();
    cluster.server.start();
    cluster.api_answers();
    cluster.agent_with("edge", &[], |agent| {
        agent.lay_down_busybox();
        agent.host.clone().leave_ipv4();
    });
    NODES.iter().for_each(|node| cluster.node_ready(node));
    cluster.kubectl(|kubectl| {
        let service = SERVICE.replace("RequireDualStack", "PreferDualStack");
        let all = [pod("on-server", "server"), pod("on-edge", "edge"), service].concat();
        kubectl.ok_with(&["apply", "-f", "-"], &all);
        kubectl.ok(&["wait", "--for=condition=Ready", "pod", "--all", "--timeout=60s"]);
        let ips = |object: &str, path: &str| kubectl.ok(&["get", object, &format!("-o=jsonpath={{{path}}}")]);
        let (edge, web) = (ips("pod/on-edge", ".status.podIPs[*].ip"), ips("service/web", ".spec.clusterIPs[*]"));
        assert!(edge.starts_with("fd42:") && web.starts_with("fd43:"), "{edge}, {web}");
        answers(kubectl, "on-server", &edge, "8080", "on-edge");
        answers(kubectl, "on-server", &web, "80", "on-edge");
        is_named(kubectl, "on-server", &[&web]);
        policy_holds(kubectl, &edge);
    });
}

fn pods_reach_each_other(kubectl: &Kubectl<'_>) {
    for (from, to) in [("on-server", "on-edge"), ("on-edge", "on-server")] {
        let address = ipv6_address(kubectl, &format!("pod/{to}"), ".status.podIPs[*].ip");
        assert!(address.starts_with("fd42:"), "{address}");
        answers(kubectl, from, &address, "8080", to);
        let hosts = ["exec", to, "--", "cat", "/etc/hosts"];
        kubectl.until(TIMEOUT, &hosts, |text| text.lines().any(|line| line == format!("{address}\t{to}")));
    }
}

fn service_is_reached(kubectl: &Kubectl<'_>) {
    let address = ipv6_address(kubectl, "service/web", ".spec.clusterIPs[*]");
    let first = kubectl.ok(&["get", "service", "web", "-o=jsonpath={.spec.clusterIP}"]);
    assert!(address.starts_with("fd43:"), "{address}");
    for from in ["on-server", "on-edge"] {
        answers(kubectl, from, &address, "80", "on-edge");
        is_named(kubectl, from, &[&first, &address]);
    }
}

/// `address` is the IPv6 address of the pod `on-edge`.
fn policy_holds(kubectl: &Kubectl<'_>, address: &str) {
    let dial = format!("echo | nc -w 2 {address} 8080 > /dev/null 2>&1 && echo open || echo shut");
    for (policy, wanted) in
        [(policy("nobody"), "shut"), (policy("on-server"), "open"), (ADMIN_DENY_POLICY.to_owned(), "shut")]
    {
        kubectl.ok_with(&["apply", "-f", "-"], &policy);
        kubectl.until(TIMEOUT, &["exec", "on-server", "--", "sh", "-c", &dial], |text| text.trim() == wanted);
    }
    kubectl.ok(&["delete", "networkpolicy/web", "clusternetworkpolicy/walls"]);
}
