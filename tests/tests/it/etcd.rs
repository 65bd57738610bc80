//! The etcd endpoint of a real server, tested with Debian's etcdctl.

use nix::sys::signal::Signal;
use rk_tests::need::{self, Need};
use rk_tests::process::{Background, check, output};
use rk_tests::{Cluster, until};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const NEEDS: &[Need] =
    &[Need::Root, Need::Kubectl, Need::Program("ip"), Need::Program("nsenter"), Need::Program("etcdctl")];

const TIMEOUT: Duration = Duration::from_secs(90);

/// etcdctl on the server's host, with the certificate in `folder`.
fn etcdctl(cluster: &Cluster, folder: &Path, args: &[&str]) -> Command {
    let mut command = cluster.server.host.command("etcdctl");
    command.env("ETCDCTL_API", "3").arg("--endpoints=https://127.0.0.1:2379");
    for (flag, file) in [("--cacert", "ca.crt"), ("--cert", "client.crt"), ("--key", "client.key")] {
        command.arg(flag).arg(folder.join(file));
    }
    command.args(args);
    command
}

#[test]
fn etcdctl_reads_watches_and_backs_up_only_with_its_certificate() {
    let name = "etcdctl_reads_watches_and_backs_up_only_with_its_certificate";
    if !need::met(name, NEEDS) {
        return;
    }
    let cluster = Cluster::start(&["--disable-agent", "--etcd-listen=127.0.0.1:2379"]);
    let folder = cluster.server.data_dir().join("server/tls/etcd");
    let run = |args: &[&str]| {
        let text = check(&mut etcdctl(&cluster, &folder, args), None);
        text.unwrap_or_else(|error| panic!("{error:#}")).trim_end().to_owned()
    };
    cluster.kubectl(|kubectl| kubectl.ok(&["create", "configmap", "seen", "--from-literal=from=kubectl"]));
    let keys = run(&["get", "/registry/configmaps/default/", "--prefix", "--keys-only"]);
    assert!(keys.lines().any(|key| key.ends_with("/seen")), "{keys}");
    let members = run(&["member", "list"]);
    assert!(members.contains(", started, server, ") && members.contains("https://127.0.0.1:2379"), "{members}");
    assert!(run(&["endpoint", "status"]).contains(", 3.5.21, "));
    run(&["endpoint", "health"]);
    let mut watch =
        Background::start(etcdctl(&cluster, &folder, &["watch", "beside"]), &cluster.server.folder.join("watch.log"));
    until("the watch shows what is put", TIMEOUT, || {
        assert_eq!(run(&["put", "beside", "v"]), "OK");
        if watch.log().starts_with("PUT\nbeside\nv\n") { Ok(()) } else { Err(watch.log()) }
    });
    watch.end(Signal::SIGTERM);
    let txn = "value(\"beside\") = \"v\"\n\ndel beside\n\nput beside other\n\n";
    let done = check(&mut etcdctl(&cluster, &folder, &["txn"]), Some(txn)).expect("run a transaction");
    assert_eq!(done.split_whitespace().collect::<Vec<_>>(), ["SUCCESS", "1"]);
    assert!(run(&["lease", "grant", "60"]).contains("granted with TTL(60s)"));
    assert_eq!(run(&["compact", "2"]), "compacted revision 2");
    let backup = cluster.server.folder.join("backup.db");
    run(&["snapshot", "save", &backup.display().to_string()]);
    run(&["snapshot", "status", &backup.display().to_string()]);
    // etcdctl reads /metrics with the client certificate, but verifies the server against the system CAs.
    let mut measured = etcdctl(&cluster, &folder, &["check", "datascale", "--load=s"]);
    let measured = check(measured.env("SSL_CERT_FILE", folder.join("ca.crt")), None);
    let measured = measured.unwrap_or_else(|error| panic!("{error:#}"));
    assert!(measured.contains("PASS: Approximate system memory used"), "{measured}");
    // Access depends on the connection's certificate; impersonation does not apply.
    let members = ["get", "--raw", "/rk/v1/members"];
    cluster.kubectl(|kubectl| kubectl.ok(&members));
    let refused = cluster.kubectl(|kubectl| kubectl.fails(&[&members[..], &["--as=jane"]].concat(), None));
    assert!(refused.contains("impersonation is not allowed on this path"), "{refused}");

    // An administrator's certificate has the same CA, but is not accepted here.
    let admin = cluster.server.folder.join("admin");
    std::fs::create_dir_all(&admin).expect("make a folder");
    std::fs::copy(folder.join("ca.crt"), admin.join("ca.crt")).expect("copy the CA");
    let field = |name: &str| {
        let path = format!("-o=jsonpath={{.users[0].user.{name}}}");
        cluster.kubectl(|kubectl| kubectl.ok(&["config", "view", "--raw", &path]))
    };
    for (name, file) in [("client-certificate-data", "client.crt"), ("client-key-data", "client.key")] {
        let mut decode = Command::new("base64");
        let text = check(decode.arg("-d"), Some(&field(name))).expect("decode base64");
        std::fs::write(admin.join(file), text).expect("write a file");
    }
    let mut refused = etcdctl(&cluster, &admin, &["--command-timeout=2s", "get", "/registry", "--prefix"]);
    let refused = output(&mut refused, None).expect("run etcdctl");
    assert!(!refused.status.success() && refused.stdout.is_empty(), "an administrator read the store");

    a_removed_ca_loses_access(&cluster, &folder);
}

fn a_removed_ca_loses_access(cluster: &Cluster, current: &Path) {
    let old = cluster.server.folder.join("old");
    check(Command::new("cp").arg("-r").arg(current).arg(&old), None).expect("copy the credentials");
    let mut watch = Background::start(etcdctl(cluster, &old, &["watch", "rotated"]), &old.join("watch.log"));
    let rotate = |flags: &[&str]| {
        let mut command = cluster.server.rk(&["certificate", "rotate-ca"]);
        check(command.args(flags).env("KUBECONFIG", cluster.server.kubeconfig()), None).expect("rotate the CA");
    };
    let put = |folder: &Path, value: &str| {
        let mut command = etcdctl(cluster, folder, &["--command-timeout=5s", "put", "rotated", value]);
        check(&mut command, None).map_err(|error| format!("{error:#}"))
    };
    // The client ports of the established connections.
    let clients = || {
        let mut ss = cluster.server.host.command("ss");
        let listed = check(ss.args(["-Htn", "state", "established", "sport = :2379"]), None).expect("run ss");
        listed.lines().filter_map(|line| line.split_whitespace().nth(3)).map(str::to_owned).collect::<Vec<_>>()
    };
    let read = |folder: &Path| std::fs::read_to_string(folder.join("client.crt")).expect("read the certificate");
    rotate(&[]);
    until("the certificate is renewed", TIMEOUT, || {
        (read(current) != read(&old)).then_some(()).ok_or("it is the old one")
    });
    until("both CAs work", TIMEOUT, || {
        put(&old, "old")?;
        put(current, "new")?;
        if watch.log().contains("new") { Ok(()) } else { Err(watch.log()) }
    });
    let open = clients();
    assert!(!open.is_empty(), "the watch is connected");

    rotate(&["--finish", "--force"]);
    until("the watch is disconnected", TIMEOUT, || {
        let now = clients();
        if open.iter().any(|client| now.contains(client)) { Err(now.join(" ")) } else { Ok(()) }
    });
    until("the new CA works", TIMEOUT, || put(current, "private"));
    // The client trusts the server, so only its own certificate can be the cause.
    std::fs::copy(current.join("ca.crt"), old.join("ca.crt")).expect("copy the CA");
    assert!(put(&old, "rejected").is_err());
    assert!(!watch.log().contains("private"), "{}", watch.log());
    watch.end(Signal::SIGTERM);
}

#[test]
fn etcdctl_manages_a_three_server_cluster() {
    let name = "etcdctl_manages_a_three_server_cluster";
    if !need::met(name, NEEDS) {
        return;
    }
    let flags = ["--disable-agent", "--etcd-listen=0.0.0.0:2379"];
    let mut cluster = Cluster::start(&flags);
    for further in ["second", "third"] {
        cluster.join_server(further, &flags);
    }
    let folder = cluster.server.data_dir().join("server/tls/etcd");
    let attempt = |args: &[&str]| {
        let text = check(&mut etcdctl(&cluster, &folder, args), None).map_err(|error| format!("{error:#}"))?;
        Ok::<_, String>(text.trim_end().to_owned())
    };
    let run = |args: &[&str]| attempt(args).unwrap_or_else(|error| panic!("{error}"));
    // A server becomes a voter, and serves the etcd API, shortly after its Kubernetes API is ready.
    let listed = rk_tests::until("three voters with their URLs", TIMEOUT, || {
        let listed = attempt(&["member", "list"])?;
        let whole = |line: &&str| line.contains(", https://") && line.ends_with(", false") && !line.contains(", , ");
        if listed.lines().filter(whole).count() == 3 { Ok(listed) } else { Err(listed) }
    });
    for server in ["server", "second", "third"] {
        assert!(listed.contains(&format!(", started, {server}, https://")), "{listed}");
    }
    // Endpoints are discovered from the member list, and one certificate works for all.
    run(&["endpoint", "health", "--cluster"]);
    let status = run(&["endpoint", "status", "--cluster"]);
    assert_eq!(status.matches(", true, false, ").count(), 1, "{status}");
    assert_eq!(run(&["put", "beside", "v"]), "OK");
    let hashes = rk_tests::until("equal checksums", TIMEOUT, || {
        let revision = attempt(&["get", "beside", "-w=fields"])?;
        let revision = revision.lines().find_map(|line| line.strip_prefix("\"Revision\" : ")).unwrap_or("0").to_owned();
        let hashed = attempt(&["endpoint", "hashkv", "--cluster", "--rev", &revision])?;
        let hashes: Vec<_> = hashed.lines().filter_map(|line| line.split(", ").nth(1)).collect();
        if hashes.len() == 3 && hashes.iter().all(|hash| *hash == hashes[0]) { Ok(hashed) } else { Err(hashed) }
    });
    let leader = status.lines().find(|line| line.contains(", true, false, ")).expect("a leader");
    let heir =
        listed.lines().filter_map(|line| line.split(", ").next()).find(|id| !leader.contains(id)).expect("an heir");
    let endpoints: Vec<_> = hashes.lines().filter_map(|line| line.split(", ").next()).collect();
    let endpoints = format!("--endpoints={}", endpoints.join(","));
    let moved = run(&[&endpoints, "move-leader", heir]);
    assert!(moved.starts_with("Leadership transferred") && moved.ends_with(heir), "{moved}");
    assert_eq!(run(&["put", "beside", "w"]), "OK");
}
