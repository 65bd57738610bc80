//! A server that boots without quorum serves its applications from the offline cache.

use nix::sys::signal::Signal;
use rk_tests::cluster::Machine;
use rk_tests::need::{self, Need};
use rk_tests::process::check;
use rk_tests::workload::{self, Web};
use rk_tests::{Cluster, disk, members, until};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const PROGRAMS: &[Need] = &[Need::Program("curl"), Need::Program("openssl")];
/// The first client may reach the web pod. The others are denied by a NetworkPolicy and by an admin policy.
const CLIENTS: [&str; 3] = ["allowed", "not-selected", "denied-by-admin"];
const POLICIES: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{podSelector: {matchExpressions: [{key: app, operator: In, values: [allowed, denied-by-admin]}]}}]}]
---
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: deny}
spec:
  tier: Admin
  priority: 10
  subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: denied-by-admin}}}}
  egress: [{action: Deny, to: [{namespaces: {}}]}]
";

struct Application {
    service: String,
    /// The UIDs of [`CLIENTS`].
    clients: [String; 3],
    certificate: String,
}

impl Application {
    fn deploy(cluster: &Cluster) -> Self {
        let [key, certificate] = ["key", "crt"].map(|end| format!("{}/site.{end}", cluster.server.folder.display()));
        let mut openssl = Command::new("openssl");
        openssl.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]);
        openssl.args(["-subj", "/CN=shop.example", "-addext", "subjectAltName=DNS:shop.example"]);
        check(openssl.args(["-keyout", &key, "-out", &certificate]), None).expect("create a certificate");
        let web = Web { name: "web", replicas: 1, node_port: None, place: "nodeName: server", lingers: 0 };
        let clients =
            CLIENTS.map(|name| workload::client(name, "server").replace("app: client", &format!("app: {name}")));
        let clients = cluster.kubectl(|kubectl| {
            kubectl.ok_with(&["create", "-f", "-"], &(web.manifest() + &clients.concat()));
            kubectl.ok(&["create", "secret", "tls", "site", "--cert", &certificate, "--key", &key]);
            kubectl.ok(&["create", "ingress", "web", "--rule", "shop.example/*=web:80,tls=site"]);
            kubectl.until(TIMEOUT, &["get", "clusternetworkpolicies"], |_| true);
            kubectl.ok_with(&["create", "-f", "-"], POLICIES);
            CLIENTS.map(|name| kubectl.ok(&["get", "pod", name, "-o=jsonpath={.metadata.uid}"]))
        });
        Self { service: workload::service(&cluster.server, "web").to_string(), clients, certificate }
    }

    fn assert_works(&self, server: &Machine) {
        let in_client = |client: usize, arguments: &[&str]| {
            let namespace = server.folder.join("run/netns").join(&self.clients[client]);
            let mut command = Command::new("nsenter");
            check(command.arg(format!("--net={}", namespace.display())).args(arguments), None)
        };
        let expect = |what: &str, text: &str, run: &dyn Fn() -> anyhow::Result<String>| {
            until(what, TIMEOUT, || match run() {
                Ok(output) if output.contains(text) => Ok(()),
                other => Err(format!("{other:?}\n{}", server.log())),
            });
        };
        let fetch = |client| in_client(client, &["curl", "-sSf", "--noproxy", "*", "-m2", &self.service]);
        let resolve = ["sh", "-c", "busybox nslookup web.default.svc.cluster.local 10.43.0.10; true"];
        expect("the Service responds", "web-", &|| fetch(0));
        expect("the Service's name resolves", &format!("Address: {}\n", self.service), &|| in_client(0, &resolve));
        expect("the Ingress responds with its certificate", "web-", &|| {
            let mut curl = server.host.command("curl");
            curl.args(["-sSf", "--noproxy", "*", "-m2", "--cacert", &self.certificate, "https://shop.example/"]);
            check(curl.arg("--resolve").arg(format!("shop.example:443:{}", server.host.address)), None)
        });
        for client in [1, 2] {
            expect("the client has a network", "default", &|| in_client(client, &["ip", "route"]));
            until(&format!("client {} is denied", CLIENTS[client]), TIMEOUT, || match fetch(client) {
                Err(error) if ["curl: (7)", "curl: (28)"].iter().any(|code| error.to_string().contains(code)) => Ok(()),
                other => Err(format!("{other:?}")),
            });
        }
    }
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Waits until the machine's cache has synced a batch that began after this call. The first batch may have begun earlier.
pub(crate) fn wait_for_cache(cluster: &Cluster, machine: &Machine, service: &str) {
    let cache = machine.data_dir().join("agent/kept");
    let sequence = || entries(&cache).find_map(|dir| fs::read(dir.join("sequence")).ok());
    for round in ["round=1", "round-"] {
        let before = until("the cache exists", TIMEOUT, || sequence().ok_or("no database"));
        cluster.kubectl(|kubectl| kubectl.ok(&["annotate", "--overwrite", "service", service, round]));
        until("a batch is synced", TIMEOUT, || sequence().filter(|now| *now != before).ok_or("no new batch"));
    }
}

/// Each start of a container creates a log file.
fn container_logs(machine: &Machine) -> BTreeSet<PathBuf> {
    entries(&machine.folder.join("log/pods")).flat_map(|pod| entries(&pod.join("main"))).collect()
}

#[test]
fn server_without_quorum_serves_its_applications_after_a_power_cut() {
    let needs = [need::CLUSTER, disk::NEEDS, PROGRAMS].concat();
    if !need::met("server_without_quorum_serves_its_applications_after_a_power_cut", &needs) {
        return;
    }
    let mut cluster = Cluster::prepare(&[]);
    cluster.server.use_own_disk();
    cluster.server.lay_down_busybox();
    cluster.server.start();
    cluster.api_answers();
    cluster.node_ready("server");
    let application = Application::deploy(&cluster);
    application.assert_works(&cluster.server);
    assert!(!cluster.server.data_dir().join("agent/kept").exists(), "a single server has an offline cache");
    cluster.join_server("second", &["--no-offline-start"]);
    members::all_well(&cluster.server, 2);
    let ids = ["get", "pods", "-o=jsonpath={.items[*].status.containerStatuses[?(@.ready==true)].containerID}"];
    let before = cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &ids, |ids| ids.split(' ').count() == 4));
    wait_for_cache(&cluster, &cluster.server, "web");
    cluster.node_ready("second");
    assert!(!cluster.servers[0].data_dir().join("agent/kept").exists(), "--no-offline-start is ignored");

    cluster.servers[0].stop(Signal::SIGKILL);
    cluster.server.cut_power();
    fs::remove_file(cluster.server.folder.join("rk.log")).expect("remove the log");
    fs::remove_dir_all(cluster.server.folder.join("log")).expect("remove the container logs");
    cluster.server.start();
    application.assert_works(&cluster.server);
    let log = cluster.server.log();
    assert!(log.contains("waiting for a leader: 1 of 2 servers can be reached (unreachable: second)"), "{log}");
    assert!(!log.contains("server ready at") && !log.contains("node server ready"), "{log}");
    cluster.kubectl(|kubectl| kubectl.fails(&["get", "--raw=/readyz"], None));
    let started = until("all containers run", TIMEOUT, || {
        let logs = container_logs(&cluster.server);
        if logs.len() == 4 { Ok(logs) } else { Err(format!("{logs:?}")) }
    });

    cluster.servers[0].start();
    cluster.api_answers();
    cluster.kubectl(|kubectl| {
        kubectl.until(TIMEOUT, &ids, |ids| ids.split(' ').filter(|id| !before.contains(id)).count() == 4)
    });
    until("the server reports that it is ready", TIMEOUT, || {
        let log = cluster.server.log();
        if log.contains("server ready at") && log.contains("node server ready") { Ok(()) } else { Err(log) }
    });
    application.assert_works(&cluster.server);
    assert_eq!(container_logs(&cluster.server), started, "a container has restarted");
}
