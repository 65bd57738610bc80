//! High availability: adding and removing servers, losing one server, losing the quorum, and rejected joins. No
//! acknowledged write may be lost.

use nix::sys::signal::Signal;
use rk_tests::cluster::{START, Server};
use rk_tests::members::{all_well, leader, members};
use rk_tests::need::{self, Need};
use rk_tests::process::{check, output};
use rk_tests::writer::Writer;
use rk_tests::{Cluster, is_long_form, until};
use std::time::{Duration, Instant};

const SERVERS: &[Need] = &[Need::Root, Need::Kubectl, Need::Program("ip"), Need::Program("nsenter")];
/// These scenarios are about the store and the API: no pods.
const BARE: &[&str] = &["--disable-agent"];
/// The longest acceptable write pause on a running server when another server fails.
const MAX_WRITE_PAUSE: Duration = Duration::from_secs(10);
/// The same for a leader that cannot be dialled, which takes longer to detect.
const MAX_ONE_WAY_WRITE_PAUSE: Duration = Duration::from_secs(20);
/// Drops the packets of incoming connections to the API port. Outgoing connections still work.
const BLOCK_API_PORT: &str = "table inet one_way {
    chain input {
        type filter hook input priority 0;
        iifname != \"lo\" tcp dport 6443 drop
    }
}
";

fn three() -> Cluster {
    let mut cluster = Cluster::start(BARE);
    for name in ["two", "three"] {
        cluster.join_server(name, BARE);
    }
    all_well(&cluster.server, 3);
    cluster
}

/// Stops a server gracefully, and checks that it does not wait for its shutdown timeout.
fn stops_soon(server: &mut Server) {
    let before = Instant::now();
    server.stop(Signal::SIGTERM);
    println!("{}: an orderly stop took {:?}", server.name, before.elapsed());
    assert!(before.elapsed() < Duration::from_secs(4), "{}", server.log());
}

#[test]
fn alone_scaling_servers_up_and_down_loses_no_write() {
    if !need::met("alone_scaling_servers_up_and_down_loses_no_write", SERVERS) {
        return;
    }
    let mut cluster = Cluster::start(BARE);
    let writer = Writer::start(&cluster.server, "w");
    let before = Instant::now();
    cluster.join_server("two", BARE);
    println!("the second server joined and ready after {:?}", before.elapsed());
    all_well(&cluster.server, 2);
    let joined = before.elapsed();
    println!("… and a voter after {joined:?}");
    assert!(joined < Duration::from_secs(10), "{joined:?}");
    let promoted = check(&mut cluster.server.member(&["promote", "two"]), None).expect("promote a voter once more");
    assert!(promoted.contains("is a voter"), "{promoted}");
    // Join through a server that has just joined.
    let through = format!("--server={}", cluster.servers.first().expect("just joined").url());
    cluster.join_server("three", &["--disable-agent", &through]);
    all_well(&cluster.server, 3);
    println!("one to three: longest wait of a write {:?}", writer.goes_on(3));
    // The short form stays at three servers, because `server_scaling.rs` grows to five under load.
    let (gone, remaining): (Vec<String>, usize) = if is_long_form() {
        for name in ["four", "five"] {
            cluster.further_server(name, BARE).start();
        }
        all_well(&cluster.server, 5);
        println!("three to five: longest wait of a write {:?}", writer.goes_on(3));
        let candidates = [leader(&cluster.server), "five".to_owned(), "four".to_owned()];
        (candidates.into_iter().filter(|name| name != "server").take(2).collect(), 3)
    } else {
        (vec!["three".to_owned()], 2)
    };
    for name in &gone {
        let text = check(&mut cluster.server.member(&["remove", name]), None).expect("remove a member");
        assert!(text.contains("rk kill-all") && text.contains(&format!("kubectl delete node {name}")), "{text}");
        let removed = cluster.named(name);
        let process = removed.process.as_mut().expect("it was running");
        let status = until("the removed server ends", START, || process.ended().ok_or("it runs"));
        assert_eq!(status.code(), Some(78), "{}", removed.log());
        removed.process = None;
        assert!(removed.log().contains("was removed from its cluster"), "{}", removed.log());
        let again = removed.refused();
        assert!(again.contains("was removed from its cluster"), "{again}");
    }
    all_well(&cluster.server, remaining);
    println!("down to {remaining}: longest wait of a write {:?}", writer.goes_on(3));
    let staying: Vec<_> =
        cluster.all_servers().filter(|server| !gone.contains(&server.name)).map(|server| &*server).collect();
    assert_eq!(staying.len(), remaining);
    let table = check(&mut staying[1].member(&["list"]), None).expect("list the members");
    assert!(table.starts_with("NAME") && table.lines().count() == remaining + 1, "{table}");
    writer.end(staying);
}

#[test]
fn dual_stack_on_one_server_propagates_to_the_others() {
    if !need::met("dual_stack_on_one_server_propagates_to_the_others", SERVERS) {
        return;
    }
    let mut cluster = Cluster::start(BARE);
    cluster.join_server("two", BARE);
    all_well(&cluster.server, 2);
    cluster.kubectl(|kubectl| kubectl.ok(&["create", "service", "clusterip", "web", "--tcp=80"]));
    cluster.server.stop(Signal::SIGTERM);
    cluster.server.set_flag("--cluster-cidr=10.42.0.0/16,fd42::/48");
    cluster.server.set_flag("--service-cidr=10.43.0.0/16,fd43::/112");
    cluster.server.start();
    let two = cluster.named("two");
    let both = [
        "patch",
        "service",
        "web",
        "-o=jsonpath={.spec.clusterIPs[1]}",
        "-p",
        r#"{"spec":{"ipFamilyPolicy":"RequireDualStack"}}"#,
    ];
    let second = until("the other server gives IPv6 addresses", START, || two.kubectl(|kubectl| kubectl.run(&both)));
    assert!(second.starts_with("fd43::"), "{second}");
    two.stop(Signal::SIGTERM);
    two.set_flag("--cluster-cidr=10.42.0.0/16,fd44::/48");
    let log = two.refused();
    assert!(log.contains("--cluster-cidr is fd44::/48, but the cluster uses fd42::/48"), "{log}");
}

/// A way in which a server fails.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Failure {
    Killed,
    Stopped,
    Cut,
    /// The other servers cannot connect to this one, but it can connect to them.
    Undialable,
}

#[test]
fn alone_cluster_survives_loss_of_any_one_server() {
    if !need::met("alone_cluster_survives_loss_of_any_one_server", &[SERVERS, &[Need::Program("nft")]].concat()) {
        return;
    }
    let mut cluster = three();
    // The flag is whether the leader fails. `cargo xtask chaos --model processes` covers all combinations.
    let mut failures = vec![(Failure::Killed, true), (Failure::Cut, true), (Failure::Undialable, true)];
    if is_long_form() {
        failures.extend([(Failure::Stopped, true), (Failure::Cut, false)]);
    }
    for (mishap, leads) in failures {
        let leading = leader(&cluster.server);
        let names: Vec<String> = cluster.all_servers().map(|server| server.name.clone()).collect();
        let victim = names.iter().find(|name| (**name == leading) == leads).expect("there is one").clone();
        let witness = names.iter().find(|name| **name != victim).expect("there is one").clone();
        let other = names.iter().find(|name| **name != victim && **name != witness).expect("there is one").clone();
        let writer = Writer::start(cluster.named(&witness), &format!("{mishap:?}-{leads}").to_lowercase());
        writer.goes_on(3);
        let host = cluster.named(&victim).host.clone();
        let nft = |arguments: &[&str], input| drop(check(host.command("nft").args(arguments), input).expect("run nft"));
        match mishap {
            Failure::Killed => cluster.named(&victim).stop(Signal::SIGKILL),
            Failure::Stopped => signal(cluster.named(&victim), Signal::SIGSTOP),
            Failure::Cut => cluster.network().set_link(&host, false),
            Failure::Undialable => nft(&["-f", "-"], Some(BLOCK_API_PORT)),
        }
        let gap = writer.goes_on(5);
        println!("{mishap:?}, {}: longest wait of a write {gap:?}", if leads { "the leader" } else { "a follower" });
        let limit = if matches!(mishap, Failure::Undialable) { MAX_ONE_WAY_WRITE_PAUSE } else { MAX_WRITE_PAUSE };
        assert!(gap < limit, "{gap:?}");
        cluster.named(&other).api_answers();
        match mishap {
            Failure::Killed => cluster.named(&victim).start(),
            Failure::Stopped => signal(cluster.named(&victim), Signal::SIGCONT),
            Failure::Cut => cluster.network().set_link(&host, true),
            Failure::Undialable => nft(&["delete", "table", "inet", "one_way"], None),
        }
        all_well(cluster.named(&witness), 3);
        cluster.named(&victim).api_answers();
        writer.end(cluster.all_servers().map(|server| &*server).collect::<Vec<_>>());
    }
    follower_and_leader_stop_gracefully(&mut cluster);
}

/// A graceful stop is fast on both follower and leader, and completes requests in flight.
fn follower_and_leader_stop_gracefully(cluster: &mut Cluster) {
    let leading = leader(&cluster.server);
    let follower = cluster.all_servers().find(|server| server.name != leading).expect("there is one").name.clone();
    stops_soon(cluster.named(&follower));
    cluster.named(&follower).start();
    cluster.named(&follower).api_answers();
    all_well(&cluster.server, 3);
    // The leader transfers leadership, so the others need no election timeout.
    let leading = leader(&cluster.server);
    stops_soon(cluster.named(&leading));
    let witness = cluster.all_servers().find(|server| server.name != leading).expect("there is one");
    let before = Instant::now();
    witness.kubectl(|kubectl| kubectl.ok(&["create", "configmap", "after-hand-over", "--request-timeout=10s"]));
    println!("an orderly stop of the leader: the next write took {:?}", before.elapsed());
}

fn signal(server: &Server, signal: Signal) {
    server.process.as_ref().expect("it runs").signal(signal);
}

#[test]
fn full_outage_loses_nothing_and_lone_server_reports_no_quorum() {
    if !need::met("full_outage_loses_nothing_and_lone_server_reports_no_quorum", SERVERS) {
        return;
    }
    let mut cluster = three();
    let writer = Writer::start(&cluster.server, "w");
    writer.goes_on(5);
    cluster.all_servers().for_each(|server| server.stop(Signal::SIGKILL));
    // A server starts without its flags and without the others, but serves only once there is a quorum.
    let two = cluster.named("two");
    two.drop_flags("--server=");
    two.drop_flags("--token=");
    std::fs::remove_file(two.folder.join("rk.log")).expect("start a new log");
    two.start();
    until("it says what it waits for", START, || {
        let log = two.log();
        let told = log.contains("waiting for a leader: 1 of 3 servers can be reached (unreachable: ");
        if told && log.contains("server") && log.contains("three") { Ok(()) } else { Err(log) }
    });
    let ready = two.kubectl(|kubectl| kubectl.fails(&["get", "--raw", "/readyz"], None));
    assert!(ready.contains("waiting for a leader: 1 of 3 servers"), "{ready}");
    assert_eq!(two.kubectl(|kubectl| kubectl.ok(&["get", "--raw", "/livez"])), "ok");
    assert_eq!(members(two).expect("it still lists the members").len(), 3);
    cluster.server.start();
    cluster.named("two").api_answers();
    cluster.server.api_answers();
    cluster.named("three").start();
    all_well(&cluster.server, 3);
    writer.goes_on(3);
    writer.end(cluster.all_servers().map(|server| &*server).collect::<Vec<_>>());
}

#[test]
fn cluster_reset_recovers_from_lost_quorum_and_others_rejoin() {
    if !need::met("cluster_reset_recovers_from_lost_quorum_and_others_rejoin", SERVERS) {
        return;
    }
    let mut cluster = three();
    let writer = Writer::start(&cluster.server, "w");
    writer.goes_on(5);
    for name in ["two", "three"] {
        cluster.named(name).stop(Signal::SIGKILL);
    }
    let recover = |cluster: &Cluster| {
        let mut command = cluster.server.rk(&["member", "recover", "--data-dir"]);
        command.arg(cluster.server.data_dir());
        output(&mut command, None).expect("run rk")
    };
    let running = recover(&cluster);
    let error = String::from_utf8_lossy(&running.stderr);
    assert!(!running.status.success() && error.contains("stop it first"), "{error}");
    cluster.server.stop(Signal::SIGKILL);
    let done = recover(&cluster);
    let text = String::from_utf8_lossy(&done.stdout);
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    assert!(text.contains("generation 1") && text.contains("before-generation-1"), "{text}");
    cluster.server.start();
    cluster.api_answers();
    all_well(&cluster.server, 1);
    writer.goes_on(2);
    for name in ["two", "three"] {
        let server = cluster.named(name);
        server.drop_flags("--server=");
        server.drop_flags("--token=");
        server.start();
    }
    all_well(&cluster.server, 3);
    for name in ["two", "three"] {
        let server = cluster.named(name);
        server.api_answers();
        assert!(server.data_dir().join("server/db.old-1").exists(), "what it had is kept");
        assert_eq!(
            server.log().matches("the cluster was recovered or restored without this server").count(),
            1,
            "{}",
            server.log()
        );
    }
    writer.goes_on(2);
    writer.end(cluster.all_servers().map(|server| &*server).collect::<Vec<_>>());
}

#[test]
fn rejected_server_gets_a_reason_and_no_secrets() {
    if !need::met("rejected_server_gets_a_reason_and_no_secrets", SERVERS) {
        return;
    }
    let mut cluster = Cluster::start(BARE);
    let node_token = std::fs::read_to_string(cluster.server.data_dir().join("server/node-token")).expect("read it");
    let own_token = std::fs::read_to_string(cluster.server.data_dir().join("server/token")).expect("read it");
    let (node_token, own_token) = (node_token.trim().to_owned(), own_token.trim().to_owned());
    let shown = check(cluster.server.rk(&["token", "server", "--data-dir"]).arg(cluster.server.data_dir()), None);
    assert_eq!(shown.expect("show the token").trim(), own_token);
    let new = cluster.further_server("new", BARE);
    for (flag, wanted) in [
        (format!("--token={node_token}"), "this is an agent token"),
        (format!("--token={own_token}x"), "the token is not valid for this cluster"),
        (
            format!("--token=K10{}::server:x", "0".repeat(64)),
            "does not match the token: the server belongs to another cluster",
        ),
        ("--token=secret".to_owned(), "requires the full token"),
        (format!("--token={own_token}"), "already a member of the cluster"),
        ("--cluster-cidr=10.44.0.0/16".to_owned(), "the cluster uses 10.42.0.0/16"),
    ] {
        if wanted.contains("already") {
            new.set_flag("--node-name=server");
        }
        new.set_flag(&flag);
        let log = new.refused();
        assert!(log.contains(wanted), "{flag}: {log}");
        assert!(!new.data_dir().join("server/tls").exists(), "{flag}: it got keys");
        new.drop_flags("--node-name=server");
        // Setting the flag replaces any previous `--node-name`.
        new.set_flag("--node-name=new");
    }
    // A data directory that holds another cluster is left unchanged.
    new.drop_flags("--cluster-cidr");
    new.drop_flags("--server=");
    new.drop_flags("--token=");
    new.start();
    new.api_answers();
    new.stop(Signal::SIGTERM);
    let url = cluster.server.url();
    let new = cluster.servers.first_mut().expect("it is there");
    new.set_flag(&format!("--server={url}"));
    let log = new.refused();
    assert!(log.contains("already contains a different cluster"), "{log}");
    new.set_flag(&format!("--token={own_token}"));
    let log = new.refused();
    assert!(log.contains("holds the data of another cluster"), "{log}");
    // Once that is moved away the server joins. An interrupted join resumes at the next start.
    std::fs::rename(new.data_dir().join("server"), new.data_dir().join("removed")).expect("move it away");
    for pause in [50, 150, 300, 450, 600] {
        new.start();
        std::thread::park_timeout(Duration::from_millis(pause));
        new.stop(Signal::SIGKILL);
    }
    new.start();
    new.api_answers();
    all_well(&cluster.server, 2);
    let new = cluster.servers.first_mut().expect("it is there");
    // Only servers may call the store, and only administrators may change the membership.
    for (path, wanted) in
        [("/rk/v1/raft", "forbidden"), ("/rk/v1/members", "forbidden"), ("/rk/v1/servers", "must be logged in")]
    {
        let answer = new.kubectl(|kubectl| kubectl.fails(&["create", "--raw", path, "-f", "/dev/null"], None));
        assert!(answer.to_lowercase().contains(wanted), "{path}: {answer}");
    }
    let error = new.member(&["remove", "nobody"]);
    let error = output(&mut { error }, None).expect("run rk");
    assert!(String::from_utf8_lossy(&error.stderr).contains("is not a member"), "{error:?}");
}
