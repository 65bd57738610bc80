//! Node certificates: their permissions, their revocation, and CA rotation.
#![expect(clippy::panic, reason = "a test that cannot go on fails")]

use nix::sys::signal::Signal;
use rk_tests::cluster::{Machine, START, Server};
use rk_tests::process::{Background, check, output};
use rk_tests::{Cluster, need, until};
use std::path::Path;
use std::process::Command;

/// These tests are about joining agents, so the server needs no node.
const BARE: &[&str] = &["--disable-agent"];

fn ok(command: &mut Command) -> String {
    check(command, None).unwrap_or_else(|error| panic!("{error:#}"))
}

/// `rk` on a server, as its administrator.
fn administer(server: &Server, arguments: &[&str]) -> Command {
    let mut command = server.rk(arguments);
    command.arg("--kubeconfig").arg(server.kubeconfig());
    command
}

/// kubectl with the certificate that an agent has on its disk.
fn as_node(server: &Server, agent: &Machine, arguments: &[&str]) -> Command {
    let pki = agent.data_dir().join("agent/pki");
    let mut command = agent.host.command("kubectl");
    command.env("KUBECONFIG", "/dev/null").arg(format!("--server={}", server.url()));
    for (flag, file) in
        [("certificate-authority", "ca.crt"), ("client-certificate", "client.crt"), ("client-key", "client.key")]
    {
        command.arg(format!("--{flag}={}", pki.join(file).display()));
    }
    command.args(arguments);
    command
}

fn refusal(command: &mut Command) -> String {
    let output = output(command, None).expect("run a command");
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn excluded_node_is_rejected_until_admitted() {
    if !need::met("excluded_node_is_rejected_until_admitted", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::start(BARE);
    cluster.agent("edge", &[]);
    cluster.node_ready("edge");
    let (server, agent) = (&cluster.server, &cluster.agents[0]);
    assert_eq!(ok(&mut as_node(server, agent, &["get", "node", "edge", "-oname"])), "node/edge\n");
    let range = r#"{"spec":{"podCIDR":"203.0.113.0/24","podCIDRs":["203.0.113.0/24"]}}"#;
    let claim = ["patch", "node", "edge", "--type=merge", "-p", range];
    let refused = refusal(&mut as_node(server, agent, &claim));
    assert!(refused.contains("may not change podCIDR") || refused.contains("not allowed to set podCIDR"), "{refused}");

    let watch = as_node(server, agent, &["get", "pods", "-A", "--field-selector=spec.nodeName=edge", "-w"]);
    let mut watching = Background::start(watch, &server.folder.join("watch.log"));
    assert!(ok(&mut administer(server, &["node", "exclude", "edge"])).contains("node edge is excluded"));
    until("its open watch ends", START, || watching.ended().ok_or("it goes on"));
    assert!(refusal(&mut as_node(server, agent, &["get", "node", "edge"])).contains("system:anonymous"));
    assert!(ok(&mut administer(server, &["node", "excluded"])).contains("edge"));
    assert!(refusal(&mut administer(server, &["node", "exclude", "server"])).contains("rk member remove"));

    // Neither the token nor another name lets the machine join.
    let agent = &mut cluster.agents[0];
    agent.stop(Signal::SIGTERM);
    std::fs::remove_file(agent.data_dir().join("node-name")).expect("forget its name");
    agent.set_flag("--node-name=other");
    let log = agent.refused();
    assert!(log.contains("node \"edge\" is excluded from this cluster"), "{log}");
    ok(&mut administer(&cluster.server, &["node", "admit", "edge"]));
    let agent = &mut cluster.agents[0];
    agent.set_flag("--node-name=edge");
    // Its old certificate is still rejected, so it joins again with the token. For that it exits or restarts itself.
    agent.start();
    let has_ended = until("it joins by the token", START, || {
        if agent.process.as_mut().is_some_and(|process| process.ended().is_some()) {
            return Ok(true);
        }
        let log = agent.log();
        if log.contains("restarting the agent") { Ok(false) } else { Err(log) }
    });
    if has_ended {
        agent.start();
    }
    cluster.node_ready("edge");
    // An agent that kept running recovers automatically.
    for step in ["exclude", "admit"] {
        ok(&mut administer(&cluster.server, &["node", step, "edge"]));
    }
    cluster.node_ready("edge");
}

#[test]
fn agent_with_a_servers_name_cannot_join() {
    if !need::met("agent_with_a_servers_name_cannot_join", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::start(&["--disable-agent", "--tls-san=api.example.com"]);
    let address = cluster.server.host.address.clone();
    for name in ["api.example.com", "server", &address] {
        let agent = cluster.agent_with(&format!("as-{name}"), &[&format!("--node-name={name}")], |_| {});
        let log = agent.ends_by_itself();
        assert!(log.contains("it is a name or address of this cluster's servers"), "{log}");
    }
}

/// The issuing CAs that `rk certificate check` lists for leaf certificates.
fn issuing_cas(server: &Server) -> Vec<String> {
    let table = ok(&mut administer(server, &["certificate", "check"]));
    let rows = table.lines().skip(1).filter(|row| !row.starts_with("authority"));
    let mut found: Vec<_> = rows.filter_map(|row| row.split_whitespace().last()).map(str::to_owned).collect();
    found.sort();
    found.dedup();
    found
}

fn certificate(path: &Path) -> String {
    std::fs::read_to_string(path).expect("read a certificate")
}

/// kubectl with certificates that were copied before the rotation.
fn by_copy(server: &Server, copied: &Path) -> Command {
    let mut command = server.host.command("kubectl");
    command.env("KUBECONFIG", copied).args(["get", "--raw", "/readyz"]);
    command
}

/// Waits until all certificates are from one CA that is not in `former`.
fn renewed(server: &Server, former: &[String]) -> Vec<String> {
    until("everybody has a certificate of the new authority", 3 * START, || {
        let now = issuing_cas(server);
        if now.len() == 1 && now != former { Ok(now) } else { Err(format!("{now:?}")) }
    })
}

const POD: &str = r#"{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"}, "spec": {"nodeName": "edge",
    "terminationGracePeriodSeconds": 1, "containers": [{"name": "main", "image": "rk.local/busybox:test",
    "imagePullPolicy": "Never", "command": ["tail", "-f", "/dev/null"]}]}}"#;

/// Waits until a pod on the agent, reached through the tunnel, has the given number of CAs in its bundle.
fn pod_knows(cluster: &Cluster, authorities: &str) {
    let count = ["exec", "web", "--", "grep", "-c", "BEGIN", "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"];
    cluster.kubectl(|kubectl| kubectl.until(3 * START, &count, |text| text.trim() == authorities));
}

#[test]
fn ca_rotation_works_on_a_running_cluster() {
    if !need::met("ca_rotation_works_on_a_running_cluster", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::start(BARE);
    cluster.agent_with("edge", &[], Machine::lay_down_busybox);
    cluster.node_ready("edge");
    cluster.kubectl(|kubectl| kubectl.until(START, &["get", "serviceaccount", "default"], |_| true));
    cluster.kubectl(|kubectl| kubectl.ok_with(&["apply", "-f", "-"], POD));
    cluster.kubectl(|kubectl| kubectl.ok(&["wait", "--for=condition=Ready", "pod/web", "--timeout=60s"]));
    pod_knows(&cluster, "1");
    let copied = cluster.server.folder.join("copied.yaml");
    std::fs::copy(cluster.server.kubeconfig(), &copied).expect("copy the kubeconfig");
    let old_token = certificate(&cluster.server.data_dir().join("server/node-token"));
    let former = issuing_cas(&cluster.server);
    assert_eq!(former.len(), 1, "{former:?}");
    let soon = refusal(&mut administer(&cluster.server, &["certificate", "check", "--within=9000h"]));
    assert!(soon.contains("expire soon"), "{soon}");

    // New leaf certificates from the same CA.
    let leaf = cluster.agents[0].data_dir().join("agent/pki/client.crt");
    let before = certificate(&leaf);
    ok(&mut administer(&cluster.server, &["certificate", "rotate"]));
    until("the agent has another certificate", START, || if certificate(&leaf) == before { Err("no") } else { Ok(()) });
    assert_eq!(issuing_cas(&cluster.server), former);
    pod_knows(&cluster, "1");

    let nothing = refusal(&mut administer(&cluster.server, &["certificate", "rotate-ca", "--finish"]));
    assert!(nothing.contains("no CA rotation is in progress"), "{nothing}");

    ok(&mut administer(&cluster.server, &["certificate", "rotate-ca"]));
    // Clients with the old certificates keep working.
    assert_eq!(ok(&mut by_copy(&cluster.server, &copied)), "ok");
    let again = refusal(&mut administer(&cluster.server, &["certificate", "rotate-ca"]));
    assert!(again.contains("already"), "{again}");
    let newest = renewed(&cluster.server, &former);
    pod_knows(&cluster, "2");
    assert_eq!(ok(&mut by_copy(&cluster.server, &copied)), "ok");
    // The old token still works.
    cluster.agent("between", &[]);
    cluster.node_ready("between");

    ok(&mut administer(&cluster.server, &["certificate", "rotate-ca", "--finish"]));
    until("the former authority counts no more", START, || {
        match output(&mut by_copy(&cluster.server, &copied), None) {
            Ok(answer) if answer.status.success() => Err("it does"),
            _ => Ok(()),
        }
    });
    let tls = cluster.server.data_dir().join("server/tls");
    assert_eq!(certificate(&tls.join("ca.crt")).matches("BEGIN").count(), 1);
    assert_eq!(issuing_cas(&cluster.server), newest);
    pod_knows(&cluster, "1");
    let made = ok(&mut administer(&cluster.server, &["token", "create"]));
    assert_ne!(made.split("::").next(), old_token.split("::").next(), "a token of the former authority lets nobody in");

    // Both restart with their old flags; the agent's token names the old CA.
    cluster.server.stop(Signal::SIGTERM);
    cluster.agents[0].stop(Signal::SIGTERM);
    cluster.server.start();
    cluster.api_answers();
    cluster.agents[0].start();
    cluster.node_ready("edge");
    pod_knows(&cluster, "1");
    // A machine that joins now uses the new token.
    cluster.agent("late", &[]);
    cluster.node_ready("late");
    let token = format!("--token={}", old_token.trim());
    let agent = cluster.agent_with("too-late", &[&token], |_| {});
    until("the token of before is refused", START, || {
        if agent.log().contains("rk token") { Ok(()) } else { Err(agent.log()) }
    });
}

#[test]
fn machines_that_were_down_catch_up_with_ca_rotation() {
    if !need::met("machines_that_were_down_catch_up_with_ca_rotation", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::start(BARE);
    cluster.join_server("second", BARE);
    cluster.join_server("third", BARE);
    cluster.agent("edge", &[]);
    cluster.node_ready("edge");
    rk_tests::members::all_well(&cluster.server, 3);
    let former = issuing_cas(&cluster.server);
    cluster.named("third").stop(Signal::SIGTERM);
    cluster.agents[0].stop(Signal::SIGTERM);

    ok(&mut administer(&cluster.server, &["certificate", "rotate-ca"]));
    ok(&mut administer(&cluster.server, &["certificate", "rotate"]));
    let behind = refusal(&mut administer(&cluster.server, &["certificate", "rotate-ca", "--finish"]));
    assert!(behind.contains("server third: not responding") && behind.contains("node edge"), "{behind}");

    // The server has only the old key, and must catch up two steps.
    cluster.named("third").set_flag("--test-timing=certificate-check=1");
    cluster.named("third").start();
    cluster.named("third").api_answers();
    until("all servers have the new CA", START, || {
        let behind = refusal(&mut administer(&cluster.server, &["certificate", "rotate-ca", "--finish"]));
        if behind.contains("used by node edge:") { Ok(()) } else { Err(behind) }
    });
    assert_eq!(issuing_cas(cluster.named("third")).len(), 2, "of the servers, and of the agent that is off");

    // The agent misses the rotation and recovers automatically.
    ok(&mut administer(&cluster.server, &["certificate", "rotate-ca", "--finish", "--force"]));
    let trusted = |server: &Server| certificate(&server.data_dir().join("server/tls/ca.crt"));
    until("all servers have dropped the former one", START, || {
        let all: Vec<_> = cluster.all_servers().map(|server| trusted(server)).collect();
        if all.iter().all(|one| *one == all[0] && one.matches("BEGIN").count() == 1) { Ok(()) } else { Err("not yet") }
    });
    cluster.agents[0].start();
    until("the agent starts anew, with another certificate", START, || {
        let log = cluster.agents[0].log();
        if log.contains("restarting the agent") { Ok(()) } else { Err(log) }
    });
    cluster.node_ready("edge");
    assert_ne!(renewed(&cluster.server, &former), former);
    // Each server restarts with the certificates on its disk.
    for name in ["second", "third"] {
        cluster.named(name).stop(Signal::SIGTERM);
        cluster.named(name).start();
        cluster.named(name).api_answers();
    }
    rk_tests::members::all_well(&cluster.server, 3);
}
