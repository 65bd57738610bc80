//! Tenants and nodes cannot take the host names, ports, load balancers or private keys of others.
#![expect(clippy::panic, reason = "a test that cannot go on fails")]

use nix::sys::signal::Signal;
use rk_tests::cluster::START;
use rk_tests::process::{Background, check};
use rk_tests::{Cluster, need, until};
use std::process::Command;

const ENABLE_LB: &str = "svccontroller.k3s.cattle.io/enablelb=true";
const ADDRESSES: &str = "-o=jsonpath={.status.loadBalancer.ingress[*].ip}";
const COMPLETE: &str = "\"complete\"";

/// Runs kubectl as an administrator. The arguments are separated by spaces.
fn admin(cluster: &Cluster, line: &str) -> String {
    cluster.kubectl(|kubectl| kubectl.ok(&line.split(' ').collect::<Vec<_>>()))
}

/// Runs kubectl as a user with the `edit` role in the namespace.
fn tenant(cluster: &Cluster, namespace: &str, line: &str) {
    admin(cluster, &format!("--as={namespace} -n {namespace} {line}"));
}

fn wait_for(cluster: &Cluster, line: &str, accept: impl Fn(&str) -> bool) -> String {
    cluster.kubectl(|kubectl| kubectl.until(START, &line.split(' ').collect::<Vec<_>>(), accept))
}

/// kubectl with the agent's certificate.
fn as_node(cluster: &Cluster, line: &str) -> Command {
    let (agent, mut command) = (&cluster.agents[0], cluster.agents[0].host.command("kubectl"));
    command.env("KUBECONFIG", "/dev/null").env("HOME", &agent.folder).arg(format!("--server={}", cluster.server.url()));
    for (flag, file) in
        [("certificate-authority", "ca.crt"), ("client-certificate", "client.crt"), ("client-key", "client.key")]
    {
        command.arg(format!("--{flag}={}", agent.data_dir().join("agent/pki").join(file).display()));
    }
    command.args(line.split(' '));
    command
}

fn node(cluster: &Cluster, line: &str, input: Option<&str>) {
    check(&mut as_node(cluster, line), input).unwrap_or_else(|error| panic!("{error:#}"));
}

/// Opens the agent's Ingress stream, and waits until it contains `text`.
fn open_stream(cluster: &Cluster, name: &str, text: &str) -> Background {
    let log = cluster.agents[0].folder.join(name);
    let stream = Background::start(as_node(cluster, "get --raw /rk/v1/ingress"), &log);
    until(&format!("the stream has {text}"), START, || stream.log().contains(text).then_some(()).ok_or("not yet"));
    stream
}

#[test]
fn tenants_and_nodes_cannot_take_what_others_own() {
    if !need::met("tenants_and_nodes_cannot_take_what_others_own", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::start(&[]);
    cluster.node_ready("server");
    cluster.agent("edge", &[&format!("--node-label={ENABLE_LB}")]);
    cluster.node_ready("edge");
    for namespace in ["a", "b"] {
        admin(&cluster, &format!("create namespace {namespace}"));
        admin(&cluster, &format!("-n {namespace} create rolebinding edit --clusterrole=edit --user={namespace}"));
    }
    reserved_port_needs_an_administrator(&cluster);
    // The agent would overwrite what the test writes to its Node.
    cluster.agents[0].stop(Signal::SIGKILL);
    node_does_not_unpublish_others(&cluster);
    host_stays_with_its_first_namespace(&mut cluster);
    deleted_node_gets_no_keys(&cluster);
}

fn reserved_port_needs_an_administrator(cluster: &Cluster) {
    let both = |text: &str| text.split(' ').count() == 2;
    admin(cluster, "-n b create service loadbalancer own --tcp=443");
    wait_for(cluster, &format!("-n b get service own {ADDRESSES}"), both);
    tenant(cluster, "a", "create service loadbalancer ssh --tcp=22");
    tenant(cluster, "a", "annotate service ssh rk.io/allowed-ports=22");
    wait_for(cluster, "-n a get service ssh -o=jsonpath={.status.conditions[*].reason}", |text| {
        text == "PortNotAllowed"
    });
    admin(cluster, "-n a annotate --overwrite service ssh rk.io/allowed-ports=22");
    wait_for(cluster, &format!("-n a get service ssh {ADDRESSES}"), both);
}

fn node_does_not_unpublish_others(cluster: &Cluster) {
    node(cluster, &format!("label node edge {ENABLE_LB}"), None);
    assert_eq!(admin(cluster, &format!("get nodes -l {ENABLE_LB} -o=name")), "");
    // `kubectl patch` would first get the subresource, which a node may not.
    let mut object: serde_json::Value = serde_json::from_str(&admin(cluster, "get node edge -o=json")).expect("JSON");
    object["metadata"]["resourceVersion"].take();
    let addresses = object["status"]["addresses"].as_array_mut().expect("the node has addresses");
    addresses.push(serde_json::json!({"type": "ExternalIP", "address": "203.0.113.9"}));
    node(cluster, "replace --raw /api/v1/nodes/edge/status -f -", Some(&object.to_string()));
    let published =
        wait_for(cluster, &format!("-n b get service own {ADDRESSES}"), |text| text.contains("203.0.113.9"));
    assert!(published.split(' ').any(|ip| ip == cluster.server.host.address), "{published}");
}

fn host_stays_with_its_first_namespace(cluster: &mut Cluster) {
    tenant(cluster, "a", "create ingress old --rule=mine.example/*=web:80");
    tenant(cluster, "b", "create ingress shop --rule=shop.example/*=web:80,tls=site");
    wait_for(cluster, "-n kube-system get configmap rk-hosts.b -o=yaml", |text| text.contains("shop.example"));
    let patch = r#"[{"op":"replace","path":"/spec/rules/0/host","value":"shop.example"}]"#;
    tenant(cluster, "a", &format!("patch ingress old --type=json -p {patch}"));
    tenant(cluster, "b", "label ingress shop changed=later");
    cluster.server.stop(Signal::SIGTERM);
    cluster.server.start();
    cluster.api_answers();
    let table = open_stream(cluster, "restarted", COMPLETE).log();
    assert!(table.contains("host/shop.example/b") && !table.contains("host/shop.example/a"), "{table}");
    admin(cluster, "annotate ingressclass rk rk.io/host-owners=shop.example=a");
    open_stream(cluster, "moved", "host/shop.example/a");
    admin(cluster, "annotate ingressclass rk rk.io/host-owners-");
}

fn deleted_node_gets_no_keys(cluster: &Cluster) {
    let pki = cluster.agents[0].data_dir().join("agent/pki");
    admin(cluster, &format!("-n b create secret tls site --cert={0}/client.crt --key={0}/client.key", pki.display()));
    let mut stream = open_stream(cluster, "allowed", "PRIVATE KEY");
    admin(cluster, "label node edge node-restriction.kubernetes.io/ingress=false");
    wait_for(cluster, "-n kube-system get configmap rk-ingress-excluded-nodes -o=yaml", |text| text.contains("edge"));
    admin(cluster, "delete node edge");
    until("the stream ends", START, || stream.ended().ok_or("it is open"));
    let paths =
        ["ingress", "pods"].map(|path| as_node(cluster, &format!("get --raw /rk/v1/{path} --request-timeout=20s")));
    for mut command in paths {
        let refusal = format!("{:#}", check(&mut command, None).expect_err("a deleted node is refused"));
        assert!(refusal.contains("is not registered"), "{refusal}");
    }
    node(
        cluster,
        "create --raw /api/v1/nodes -f -",
        Some(r#"{"apiVersion":"v1","kind":"Node","metadata":{"name":"edge"}}"#),
    );
    assert!(!open_stream(cluster, "registered-again", COMPLETE).log().contains("PRIVATE KEY"));
    wait_for(cluster, "get nodes -l node-restriction.kubernetes.io/ingress=false -o=name", |text| {
        text == "node/edge\n"
    });
}
