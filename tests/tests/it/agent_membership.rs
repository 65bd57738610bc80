//! An agent's certificate renewal, and how it finds a server whose address has changed.

use nix::sys::signal::Signal;
use rk_tests::{Cluster, need};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(20);

#[test]
fn agent_renews_certificates_before_and_after_expiry() {
    if !need::met("agent_renews_certificates_before_and_after_expiry", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::prepare(&["--agent-certificate-life=20s"]);
    cluster.server.start();
    cluster.api_answers();
    let started = Instant::now();
    cluster.agent("edge", &[]);
    cluster.node_ready("edge");
    rk_tests::until("the first certificate has expired", TIMEOUT, || {
        if started.elapsed() > CERTIFICATE_LIFETIME + Duration::from_secs(5) { Ok(()) } else { Err("not yet") }
    });
    let log = cluster.agents[0].log();
    assert!(log.contains("certificates renewed") && !log.contains("cannot renew the node's certificates"), "{log}");
    // This forces new connections, which need a valid certificate.
    cluster.server.stop(Signal::SIGKILL);
    cluster.server.start();
    cluster.api_answers();
    let stats = ["get", "--raw", "/api/v1/nodes/edge/proxy/healthz"];
    cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &stats, |text| text == "ok"));
    cluster.node_ready("edge");

    // If its certificate expires while it is down, it joins again with its token.
    cluster.agents[0].stop(Signal::SIGTERM);
    let stopped = Instant::now();
    rk_tests::until("the last certificate has expired", TIMEOUT, || {
        if stopped.elapsed() > CERTIFICATE_LIFETIME + Duration::from_secs(2) { Ok(()) } else { Err("not yet") }
    });
    cluster.agents[0].start();
    cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &stats, |text| text == "ok"));
}

#[test]
fn agent_finds_server_at_its_new_address() {
    if !need::met("agent_finds_server_at_its_new_address", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::prepare(&[]);
    cluster.server.start();
    cluster.api_answers();
    cluster.agent("edge", &[]);
    cluster.node_ready("edge");
    cluster.agents[0].stop(Signal::SIGTERM);
    cluster.server.stop(Signal::SIGTERM);
    for change in [["addr", "flush", "dev", "eth0"].as_slice(), &["addr", "add", "10.99.0.200/24", "dev", "eth0"]] {
        let mut ip = cluster.server.host.command("ip");
        rk_tests::process::check(ip.args(change), None).expect("give the server another address");
    }
    let mut route = cluster.server.host.command("ip");
    route.args(["route", "add", "default", "via", "10.99.0.1"]);
    rk_tests::process::check(&mut route, None).expect("give it its route again");
    cluster.server.start();
    cluster.api_answers();
    // The agent knows only the server's old address. It has a certificate, so it needs no token.
    cluster.agents[0].drop_flags("--token=");
    cluster.agents[0].set_flag("--server=https://10.99.0.200:6443");
    cluster.agents[0].start();
    let reached = || {
        let sockets = rk_tests::process::check(cluster.agents[0].host.command("ss").args(["-Htn"]), None);
        sockets.map_err(|error| format!("{error:#}"))
    };
    rk_tests::until("the agent speaks to the new address", TIMEOUT, || {
        let sockets = reached()?;
        if sockets.contains("10.99.0.200:6443") { Ok(()) } else { Err(sockets) }
    });
    let health = ["get", "--raw", "/api/v1/nodes/edge/proxy/healthz"];
    cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &health, |text| text == "ok"));
}
