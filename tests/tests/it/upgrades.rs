//! `rk upgrade`: a rollout restarts no pod and fails no request, stops at a failure, catches up with offline machines,
//! and can be rolled back.

use nix::sys::signal::Signal;
use rk_tests::cluster::{Machine, START};
use rk_tests::http_server::{Pages, Site};
use rk_tests::process::{check, output};
use rk_tests::releases::{Kind, Release, Releases};
use rk_tests::traffic::{Ask, Traffic};
use rk_tests::workload::{Web, endpoints, service};
use rk_tests::{Cluster, need, until};
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The time limit of a whole rollout on a busy machine.
const ROLLOUT: Duration = Duration::from_secs(600);
const NODE_PORT: u16 = 30080;
const PODS: &str = "-o=jsonpath={range .items[*]}{.metadata.uid} {.status.containerStatuses[*].containerID} \
                    {.status.containerStatuses[*].restartCount}{end}";

/// A cluster in which each machine has its own executable. The cluster is dropped first.
struct Fleet {
    cluster: Cluster,
    releases: Releases,
    /// Each machine's name and executable.
    executables: Vec<(String, PathBuf)>,
}

impl Fleet {
    fn start(flags: &[&str]) -> Self {
        let mut fleet = Self { cluster: Cluster::prepare(flags), releases: Releases::new(), executables: Vec::new() };
        fleet.install("server");
        fleet.cluster.server.api_answers();
        fleet
    }

    fn machine(&mut self, name: &str) -> &mut Machine {
        let Cluster { server, servers, agents, .. } = &mut self.cluster;
        std::iter::once(server).chain(servers).chain(agents).find(|machine| machine.name == name).expect("a machine")
    }

    /// Starts a prepared machine with its own executable.
    fn install(&mut self, name: &str) {
        let (executable, key) =
            (self.releases.install(name), format!("--release-key={}", self.releases.key().display()));
        let machine = self.machine(name);
        machine.lay_down_busybox();
        machine.set_flag(&key);
        machine.start_executable(&executable);
        self.executables.push((name.to_owned(), executable));
    }

    fn add_agent(&mut self, name: &str) {
        self.cluster.prepare_agent(name, &[]);
        self.install(name);
        self.cluster.node_ready(name);
    }

    fn executable(&self, name: &str) -> PathBuf {
        self.executables.iter().find(|(machine, _)| machine == name).expect("a machine").1.clone()
    }

    /// The version of each machine's installed executable.
    fn installed(&self) -> Vec<String> {
        self.executables.iter().map(|(_, executable)| self.version_of(executable)).collect()
    }

    fn version_of(&self, executable: &Path) -> String {
        let text = check(self.cluster.server.host.command(executable).arg("--version"), None).expect("run rk");
        text.split(' ').nth(1).expect("a version").to_owned()
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.cluster.server.rk(&["upgrade"]);
        command.args(arguments).env("KUBECONFIG", self.cluster.server.kubeconfig());
        command.env("RK_RELEASE_KEY", self.releases.key()).env("TMPDIR", &self.cluster.server.folder);
        command
    }

    /// Runs `rk upgrade`, checks its exit status and returns its output.
    fn upgrade(&self, arguments: &[&str], succeeds: bool) -> String {
        let output = output(&mut self.command(arguments), None).expect("run rk upgrade");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        println!("rk upgrade {arguments:?}\n{text}");
        assert_eq!(output.status.success(), succeeds, "{text}");
        text
    }

    /// Waits until `rk upgrade status` prints `expected`.
    fn wait_for_status(&self, expected: &str) -> String {
        until(&format!("the status has {expected:?}"), ROLLOUT, || {
            let output = output(&mut self.command(&["status"]), None).expect("run rk upgrade status");
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            assert!(expected.starts_with("Failed") || !text.contains("Failed: "), "{text}");
            if text.contains(expected) { Ok(text) } else { Err(text) }
        })
    }

    fn kubectl(&self, arguments: &[&str]) -> String {
        self.cluster.kubectl(|kubectl| kubectl.ok(arguments))
    }

    /// Serves a release on the server's host, and returns its URL.
    fn serve(&self, release: &Release) -> String {
        let mut pages = Pages::default();
        for entry in std::fs::read_dir(&release.directory).expect("list the release").flatten() {
            let content = std::fs::read(entry.path()).expect("read a file of the release");
            pages.add(format!("/rk/{}", entry.file_name().display()), "application/octet-stream", content);
        }
        format!("http://{}/rk", Site::start(self.cluster.server.host.listen(), pages).address)
    }
}

fn directory(release: &Release) -> &str {
    release.directory.to_str().expect("a UTF-8 path")
}

fn plan(name: &str, version: &str, url: &str) -> String {
    let spec = format!("{{version: {version}, url: '{url}', minReadySeconds: 0}}");
    format!("apiVersion: rk.io/v1\nkind: UpgradePlan\nmetadata: {{name: {name}}}\nspec: {spec}\n")
}

fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "{expected:?} is not in:\n{text}");
}

#[test]
fn upgrade_and_rollback_restart_no_pod_and_fail_no_request() {
    if !need::met("upgrade_and_rollback_restart_no_pod_and_fail_no_request", need::CLUSTER) {
        return;
    }
    let mut fleet = Fleet::start(&[]);
    fleet.cluster.further_server("second", &["--disable-agent"]);
    fleet.install("second");
    fleet.machine("second").api_answers();
    let mut print_token = fleet.cluster.server.rk(&["token", "witness", "--data-dir"]);
    let token = check(print_token.arg(fleet.cluster.server.data_dir()), None).expect("print the witness token");
    fleet.cluster.further_server("tie", &["--witness", &format!("--token={}", token.trim())]);
    fleet.install("tie");
    fleet.add_agent("edge");
    until("the witness has joined", START, || {
        fleet.machine("tie").log().contains("witness ready at").then_some(()).ok_or("no")
    });

    let web = Web { name: "web", replicas: 1, node_port: Some(NODE_PORT), place: "nodeName: edge", lingers: 0 };
    fleet.cluster.kubectl(|kubectl| kubectl.ok_with(&["apply", "-f", "-"], &web.manifest()));
    endpoints(&fleet.cluster.server, "web", 1, START);
    let pods = fleet.kubectl(&["get", "pods", PODS]);
    let (outside, edge) =
        (fleet.cluster.client_host(), fleet.machine("edge").host.address.parse().expect("an address"));
    let cluster_ip = SocketAddrV4::new(service(&fleet.cluster.server, "web"), 80);
    let clients = [
        Traffic::start("NodePort", &outside.network_namespace(), Ask::Page(SocketAddrV4::new(edge, NODE_PORT))),
        Traffic::start("ClusterIP", &fleet.cluster.server.host.network_namespace(), Ask::Page(cluster_ip)),
    ];
    for client in &clients {
        client.goes_on(1, START);
        client.take();
    }

    let (old, release) = (fleet.installed(), fleet.releases.release(Kind::Good));
    let text = fleet.upgrade(&["--from", directory(&release), "--min-ready=0s"], true);
    assert_contains(&text, &format!("Succeeded: 4 of 4 machines run rk {}", release.version));
    assert_eq!(fleet.installed(), [release.version.as_str(); 4]);
    assert_eq!(fleet.version_of(&fleet.executable("edge").with_extension("previous")), old[3]);
    let kubelets = fleet.kubectl(&["get", "nodes", "-o=jsonpath={.items[*].status.nodeInfo.kubeletVersion}"]);
    assert_eq!(kubelets.matches(&format!("+rk{}", release.version)).count(), 2, "{kubelets}");
    let snapshot = fleet.kubectl(&["get", "upgradeplan", "cluster", "-o=jsonpath={.status.snapshot}"]);
    assert!(Path::new(snapshot.split(" on ").next().expect("a path")).is_file(), "{snapshot}");
    let restarts: Vec<_> = text.lines().filter(|line| line.contains("] restarting ")).collect();
    assert!(restarts.iter().all(|line| !line.contains(',')), "servers restart one at a time: {text}");

    // The rollout does not depend on the command.
    fleet.upgrade(&["rollback", "--min-ready=0s", "--no-wait"], true);
    let text = fleet.wait_for_status(&format!("Succeeded: 4 of 4 machines run rk {}", old[0]));
    assert_contains(
        &text,
        &format!("Snapshot from before the upgrade: {snapshot}\nSnapshot from before the rollback: "),
    );
    assert_eq!(fleet.installed(), old);
    assert_eq!(fleet.kubectl(&["get", "pods", PODS]), pods);
    for client in &clients {
        client.never_failed("upgrade and rollback");
    }
}

#[test]
fn a_bad_release_stops_the_rollout_and_an_offline_agent_catches_up() {
    if !need::met("a_bad_release_stops_the_rollout_and_an_offline_agent_catches_up", need::CLUSTER) {
        return;
    }
    let mut fleet = Fleet::start(&["--disable-agent"]);
    fleet.add_agent("edge");
    let (old, good) = (fleet.installed(), fleet.releases.release(Kind::Good));
    let url = fleet.serve(&good);

    // Nothing is written for a dry run, or for a release that fails the checks.
    let text = fleet.upgrade(&["--to", &good.version, "--url", &url, "--dry-run"], true);
    assert_contains(&text, &format!("restart with {} in batch 1", good.version));
    for (kind, reason) in [(Kind::Corrupt, "damaged"), (Kind::Unsigned, "signature"), (Kind::TooNew, "minor version")] {
        assert_contains(&fleet.upgrade(&["--from", directory(&fleet.releases.release(kind))], false), reason);
    }
    let text = fleet.upgrade(&["--from", fleet.cluster.server.folder.to_str().expect("UTF-8")], false);
    assert_contains(&text, "is not a release: it must contain rk-");
    let (key, hidden) = (fleet.releases.key(), fleet.releases.key().with_extension("hidden"));
    std::fs::rename(&key, &hidden).expect("hide the release key");
    assert_contains(&fleet.upgrade(&["--to", &good.version, "--url", &url], false), "edge: no release key");
    std::fs::rename(&hidden, &key).expect("restore the release key");
    assert_contains(&fleet.upgrade(&["rollback"], false), "no server has an older rk.previous");
    assert_contains(&fleet.upgrade(&["status"], true), "There is no upgrade plan");

    // Only a cluster administrator can write the plan, and only under its name.
    fleet.kubectl(&["create", "clusterrolebinding", "tenant", "--clusterrole=admin", "--user=tenant"]);
    fleet.cluster.kubectl(|kubectl| {
        let manifest = plan("cluster", &good.version, &url);
        for user in [&["--as=tenant"][..], &["--as=system:node:edge", "--as-group=system:nodes"]] {
            assert_contains(&kubectl.fails(&[&["create", "-f", "-"], user].concat(), Some(&manifest)), "forbidden");
        }
        assert_contains(
            &kubectl.fails(&["create", "-f", "-"], Some(&plan("other", &good.version, &url))),
            "metadata.name",
        );
    });

    // A plan from a GitOps tool passes none of the command's checks, so the cluster verifies the signature itself.
    let apply = |fleet: &Fleet, url: &str| {
        fleet.cluster.kubectl(|kubectl| kubectl.ok_with(&["apply", "-f", "-"], &plan("cluster", &good.version, url)));
    };
    apply(&fleet, &fleet.serve(&fleet.releases.release(Kind::WrongKey)));
    assert_contains(&fleet.wait_for_status("Failed: "), "signature");
    fleet.kubectl(&["wait", "upgradeplan/cluster", "--for=condition=Stalled"]);

    // The server goes back by itself, and the agent is never restarted.
    let text = fleet.upgrade(&["--from", directory(&fleet.releases.release(Kind::DoesNotStart))], false);
    assert_contains(&text, &format!("failed on server: it went back to {}", old[0]));
    assert_eq!(fleet.installed(), old);
    assert_eq!(fleet.machine("edge").log().matches("joined the cluster as an agent").count(), 1);
    fleet.upgrade(&["cancel"], true);
    fleet.cluster.kubectl(|kubectl| kubectl.until(START, &["get", "machineupgrades", "-o=name"], str::is_empty));

    // The node controller would take most of a minute to notice that the agent is offline.
    fleet.machine("edge").stop(Signal::SIGKILL);
    let not_ready = r#"{"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}"#;
    fleet.kubectl(&["patch", "node", "edge", "--subresource=status", "-p", not_ready]);
    apply(&fleet, &url);
    assert_contains(&fleet.wait_for_status("Succeeded: 1 of 2"), "upgraded on their return: edge");
    let executable = fleet.executable("edge");
    fleet.machine("edge").start_executable(&executable);
    fleet.wait_for_status("Succeeded: 2 of 2");
    assert_eq!(fleet.installed(), [good.version.as_str(); 2]);
}
