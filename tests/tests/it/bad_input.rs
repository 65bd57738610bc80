//! Invalid input produces an error that names the problem and the fix.

use rk_tests::need::{self, Need};
use rk_tests::process::output;
use rk_tests::{Cluster, TestNamespace};
use std::net::TcpListener;
use std::process::Command;

fn refused(arguments: &[&str]) -> String {
    let mut command = Command::new(rk_tests::rk());
    let output = output(command.args(arguments), None).expect("run rk");
    assert!(!output.status.success(), "rk {arguments:?} succeeded");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn unknown_flag_suggests_the_closest() {
    let error = refused(&["server", "--cluster-cdir=10.0.0.0/8"]);
    assert!(error.contains("--cluster-cidr"), "{error}");
}

#[test]
fn unknown_config_key_names_file_and_suggests_the_closest() {
    let folder = tempfile::tempdir().expect("make a folder");
    let path = folder.path().join("config.yaml");
    std::fs::write(&path, "servce-cidr: 10.43.0.0/16\n").expect("write the file");
    let error = refused(&["server", &format!("--config={}", path.display())]);
    assert!(error.contains("config.yaml") && error.contains("\"service-cidr\""), "{error}");
}

#[test]
fn port_in_use_names_the_process_and_the_fix() {
    if !need::met("port_in_use_names_the_process_and_the_fix", &[Need::Root]) {
        return;
    }
    let taken = TcpListener::bind("127.0.0.1:0").expect("take a port");
    let port = taken.local_addr().expect("its address").port();
    let folder = tempfile::tempdir().expect("make a folder");
    let error = refused(&[
        "server",
        "--disable-agent",
        "--bind-address=127.0.0.1",
        &format!("--https-listen-port={port}"),
        &format!("--data-dir={}", folder.path().display()),
    ]);
    assert!(error.contains(&format!("port {port} is in use by")), "{error}");
    assert!(error.contains(&format!("pid {}", std::process::id())) && error.contains("--https-listen-port"), "{error}");
}

#[test]
fn reports_malformed_tokens_and_urls() {
    if !need::met("reports_malformed_tokens_and_urls", &[Need::Root]) {
        return;
    }
    for (flags, wanted) in [
        (["--server=https://127.0.0.1:1", "--token=abc"], "does not start with K10"),
        (["--server=https://127.0.0.1:1", "--token=K10ff::node:x"], "64 hex digits"),
        (["--server=http://127.0.0.1", "--token=K10ff::node:x"], "https://ADDRESS:6443"),
    ] {
        let error = refused(&["agent", flags[0], flags[1]]);
        assert!(error.contains(wanted), "{error}");
    }
}

#[test]
fn wrong_token_and_wrong_cluster_give_different_errors() {
    if !need::met("wrong_token_and_wrong_cluster_give_different_errors", need::CLUSTER) {
        return;
    }
    let cluster = Cluster::start(&["--disable-agent"]);
    let token = std::fs::read_to_string(cluster.server.data_dir().join("server/node-token")).expect("read the token");
    let (cluster_part, _) = token.trim().rsplit_once(':').expect("a token has a secret");
    let folder = tempfile::tempdir().expect("make a folder");
    let join = |token: String| {
        let mut command = cluster.server.rk(&["agent", "--server=https://127.0.0.1:6443", "--node-name=x"]);
        command.arg(format!("--data-dir={}", folder.path().display())).arg(format!("--token={token}"));
        let output = output(&mut command, None).expect("run rk");
        assert!(!output.status.success());
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let error = join(format!("{cluster_part}:guess"));
    assert!(error.contains("the token is not valid for this cluster"), "{error}");
    let error = join(format!("K10{}::node:secret", "0".repeat(64)));
    assert!(error.contains("belongs to another cluster") && error.contains("rk token server"), "{error}");
    let mut create = cluster.server.rk(&["token", "create", "--ttl=1s"]);
    create.arg(format!("--kubeconfig={}", cluster.server.kubeconfig().display()));
    let short = rk_tests::process::check(&mut create, None).expect("make a token");
    let id = short.split("::").nth(1).and_then(|rest| rest.split(':').next()).expect("a token has an id");
    let secret = format!("secret/bootstrap-token-{id}");
    cluster.kubectl(|kubectl| kubectl.ok(&["wait", "--for=delete", "-n", "kube-system", &secret, "--timeout=60s"]));
    let error = join(short.trim().to_owned());
    assert!(error.contains("has expired"), "{error}");
}

#[test]
fn a_data_dir_of_a_newer_version_is_left_alone() {
    if !need::met("a_data_dir_of_a_newer_version_is_left_alone", &[Need::Root]) {
        return;
    }
    let folder = tempfile::tempdir().expect("make a folder");
    let data_dir = format!("--data-dir={}", folder.path().display());
    let kubeconfig = format!("--write-kubeconfig={}", folder.path().join("rk.yaml").display());
    let start =
        ["server", "--disable-agent", "--bind-address=127.0.0.1", "--https-listen-port=0", &data_dir, &kubeconfig];
    let mut first = Command::new(rk_tests::rk());
    first.args(start);
    let log = folder.path().join("log");
    let mut process = rk_tests::process::Background::start(first, &log);
    let version = folder.path().join("server/db/FORMAT");
    rk_tests::until("the store is made", rk_tests::cluster::START, || version.exists().then_some(()).ok_or("not yet"));
    process.end(nix::sys::signal::Signal::SIGTERM);
    std::fs::write(&version, r#"{"format":999,"written_by":"9.9.9","shape":"unknown"}"#).expect("write the version");
    let error = refused(&start);
    assert!(error.contains("999"), "{error}");
}

#[test]
fn non_root_user_gets_a_clear_error() {
    if !need::met("non_root_user_gets_a_clear_error", &[Need::Root, Need::Program("setpriv")]) {
        return;
    }
    let folder = tempfile::tempdir().expect("make a folder");
    // Copy rk to where the user `nobody` can run it; the build directory may be readable only by root.
    let rk = folder.path().join("rk");
    // Copy in another process, or children forked by other tests would inherit the open file (ETXTBSY).
    rk_tests::process::check(Command::new("install").arg(rk_tests::rk()).arg(&rk), None).expect("copy rk");
    let open = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(folder.path(), open).expect("open the folder");
    for command in ["server", "agent", "kill-all", "images ls"] {
        let mut run = Command::new("setpriv");
        run.args(["--reuid=65534", "--regid=65534", "--clear-groups"]).arg(&rk).args(command.split(' '));
        if command == "agent" {
            run.arg("--server=https://127.0.0.1:6443").arg(format!("--token=K10{}::node:x", "0".repeat(64)));
        }
        let output = output(&mut run, None).expect("run rk");
        assert!(!output.status.success(), "rk {command} succeeded");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains("must run as root") && error.contains("sudo"), "rk {command}: {error}");
        assert_eq!(error.contains("--disable-agent"), command == "server", "rk {command}: {error}");
    }
}

#[test]
fn missing_kernel_feature_is_reported_with_the_fix() {
    let name = "missing_kernel_feature_is_reported_with_the_fix";
    if !need::met(name, &[Need::Root, Need::Program("unshare"), Need::Program("ip")]) {
        return;
    }
    let cluster = Cluster::prepare(&[]);
    let folder = cluster.server.folder.display().to_string();
    // Simulate a kernel without cgroups with an empty directory at the mount point.
    let run = |command: &str| {
        let rk = rk_tests::rk();
        let script =
            format!("mount -t tmpfs none /sys/fs/cgroup && exec {} {command} --data-dir={folder}/data", rk.display());
        let mut run = cluster.server.host.command("unshare");
        let output = output(run.args(["--mount", "sh", "-c", &script]), None).expect("run rk");
        assert!(!output.status.success(), "rk {command} succeeded");
        [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned())
    };
    let folders = format!("--state-dir={folder}/run --log-dir={folder}/log --write-kubeconfig={folder}/rk.yaml");
    let [_, error] = run(&format!("server {folders}"));
    assert!(error.contains("no memory cgroup at /sys/fs/cgroup: mount cgroup2 there"), "{error}");
    let [text, _] = run("check --output=json");
    let report: serde_json::Value = serde_json::from_str(&text).expect("the report is JSON");
    let cgroups = report["checks"].as_array().expect("checks").iter().find(|one| one["check"] == "cgroups");
    assert_eq!(cgroups.map(|one| &one["result"]), Some(&serde_json::json!("error")), "{text}");
}

#[test]
fn agent_logs_once_while_waiting_for_server_then_joins() {
    if !need::met("agent_logs_once_while_waiting_for_server_then_joins", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::start(&["--disable-agent"]);
    cluster.server.stop(nix::sys::signal::Signal::SIGTERM);
    let complaint = "cannot reach any server to join; retrying";
    cluster.agent("late", &[]);
    let agent = |cluster: &Cluster| cluster.agents.first().expect("there is an agent").log();
    rk_tests::until("the agent says so", rk_tests::cluster::START, || {
        agent(&cluster).contains(complaint).then_some(()).ok_or_else(|| agent(&cluster))
    });
    cluster.server.start();
    cluster.api_answers();
    cluster.node_ready("late");
    let log = agent(&cluster);
    assert_eq!(log.matches(complaint).count(), 1, "{log}");
}

#[test]
fn invalid_manifest_error_lists_its_fields() {
    if !need::met("invalid_manifest_error_lists_its_fields", need::CLUSTER) {
        return;
    }
    let test_namespace = TestNamespace::bare("bad-input");
    for (manifest, wanted) in [
        (
            "{apiVersion: v1, kind: Pod, metadata: {name: Upper}, spec: {containers: [{name: c, image: i}]}}",
            "The Pod \"Upper\" is invalid: metadata.name: Invalid value: \"Upper\": a lowercase RFC 1123 subdomain must consist of",
        ),
        (
            "{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {containers: []}}",
            "The Pod \"p\" is invalid: spec.containers: Required value",
        ),
        (
            "{apiVersion: v1, kind: Service, metadata: {name: s}, spec: {ports: [{port: 70000}]}}",
            "spec.ports[0].port: Invalid value: 70000: must be between 1 and 65535, inclusive",
        ),
        (
            "{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {containers: [{name: c, image: i, ports: [{containerPrt: 1}]}]}}",
            "strict decoding error: unknown field \"spec.containers[0].ports[0].containerPrt\"",
        ),
        (
            "{apiVersion: apps/v1, kind: Deployment, metadata: {name: d}, spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: c}}, spec: {containers: [{name: c, image: i}]}}}}",
            "`selector` does not match template `labels`",
        ),
        ("{apiVersion: v1, kind: Pood, metadata: {name: p}}", "no matches for kind \"Pood\" in version \"v1\""),
    ] {
        let error = test_namespace.kubectl(|kubectl| kubectl.fails(&["create", "-f", "-"], Some(&yaml(manifest))));
        assert!(error.contains(wanted), "{manifest}: {error}");
    }
}

/// kubectl parses input that starts with a brace as JSON.
fn yaml(flow: &str) -> String {
    format!("---\n{flow}\n")
}
