//! The model's cluster: a server, an agent, a registry and a client outside the cluster. It checks the applications with
//! real traffic.

use super::apps::{self, App, Apps, Change, NODES, Requests, VERSIONS};
use rk_tests::cluster::Machine;
use rk_tests::host::in_namespace;
use rk_tests::http_server::{Pages, Site};
use rk_tests::traffic::Ask;
use rk_tests::{Cluster, Host, until, workload};
use serde_json::json;
use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::time::Duration;

/// Long enough for the back-off of a container that has restarted several times.
const TIMEOUT: Duration = Duration::from_secs(180);
const CLUSTER_DNS: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 10);
const NODE_FLAGS: [&str; 3] = [
    "--disable-default-registry-endpoint",
    // A full disk evicts no pod, but garbage collection removes every image that it considers unused.
    "--kubelet-arg=eviction-hard=",
    "--kubelet-arg=minimum-image-ttl-duration=0s",
];

pub(super) struct Testbed {
    pub(super) cluster: Cluster,
    pub(super) apps: Apps,
    registry: Host,
    outside: Host,
    /// The UID of the client pod on each of [`NODES`].
    clients: [String; 2],
}

impl Testbed {
    pub(super) fn start() -> Self {
        let mut cluster = Cluster::prepare(&NODE_FLAGS);
        let registry = cluster.client_host();
        let outside = cluster.client_host();
        let site = start_registry(&registry);

        start_machine(&mut cluster.server, &site);
        cluster.api_answers();
        start_machine(cluster.prepare_agent("agent", &NODE_FLAGS), &site);
        NODES.iter().for_each(|node| cluster.node_ready(node));

        let clients = NODES.map(|node| create_client(&cluster, node));
        let testbed = Self { cluster, apps: Apps::initial(), registry, outside, clients };

        let objects = testbed.apps.all.iter().flat_map(App::objects).collect();
        testbed.send(&Requests { apply: objects, ..Requests::default() });
        testbed.assert_all_apps_work();
        testbed
    }

    pub(super) fn machine(&mut self, node: &str) -> &mut Machine {
        if node == "server" { &mut self.cluster.server } else { &mut self.cluster.agents[0] }
    }

    pub(super) fn set_registry_reachable(&self, is_reachable: bool) {
        self.cluster.network().set_partitioned(&self.registry, !is_reachable);
    }

    /// Makes the change, and does not wait for its effect.
    pub(super) fn apply(&mut self, change: Change) {
        let requests = self.apps.change(change);
        self.send(&requests);
    }

    fn send(&self, requests: &Requests) {
        self.cluster.kubectl(|kubectl| {
            if !requests.delete.is_empty() {
                let names: Vec<&str> = requests.delete.iter().map(String::as_str).collect();
                kubectl.ok(&[&["delete", "--wait=false"], names.as_slice()].concat());
            }
            if !requests.apply.is_empty() {
                let list = json!({"apiVersion": "v1", "kind": "List", "items": requests.apply});
                kubectl.ok_with(&["apply", "--validate=false", "-f", "-"], &list.to_string());
            }
        });
    }

    /// After this, the final audit finds whatever the earlier pods have left.
    pub(super) fn delete_all_pods(&self) {
        self.cluster.kubectl(|kubectl| kubectl.ok(&["delete", "pods", "--all", "--timeout=60s"]));
    }

    /// Checks the traffic of all applications, their logs, and that exactly their pods exist and are ready.
    pub(super) fn assert_all_apps_work(&self) {
        let mut expected: Vec<String> = self.apps.all.iter().map(App::pod_name).collect();
        expected.extend(NODES.map(|node| format!("client-{node}")));
        expected.sort();
        let expected: String = expected.iter().map(|name| format!("{name}=true ")).collect();

        let format = "-o=jsonpath={range .items[*]}{.metadata.name}={.status.containerStatuses[0].ready} {end}";
        self.cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &["get", "pods", format], |pods| pods == expected));

        self.assert_traffic_works(&self.apps.all);
        self.apps.all.iter().for_each(|app| self.assert_log_grows(app));
    }

    /// Checks DNS, the cluster IP and the policy from a pod on each node, and the node ports from outside. It does not use
    /// the API.
    pub(super) fn assert_traffic_works(&self, apps: &[App]) {
        for app in apps {
            until(&format!("{} serves its clients", app.name()), TIMEOUT, || self.check_traffic(app));
        }
    }

    fn check_traffic(&self, app: &App) -> Result<(), String> {
        let expect_response = |from: &str, result: io::Result<String>| match result {
            Ok(response) if response.starts_with(&app.expected_response()) => Ok(()),
            other => Err(format!("{from} expected {:?}, and got {other:?}", app.expected_response())),
        };

        expect_response("the client on the server", self.request_from_pod("server", app))?;

        let from_agent = self.request_from_pod("agent", app);
        if app.is_isolated {
            let is_refused = from_agent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
            return if is_refused {
                Ok(())
            } else {
                Err(format!("the policy did not refuse a client: {from_agent:?}"))
            };
        }
        expect_response("the client on the agent", from_agent)?;

        for machine in self.cluster.machines() {
            let address = machine.host.address.parse().expect("the host has an IPv4 address");
            let request = Ask::Page(SocketAddrV4::new(address, app.node_port()));
            let result = in_namespace(&self.outside.network_namespace(), || request.once());
            expect_response(&format!("a client of the node port on the {}", machine.name), result)?;
        }
        Ok(())
    }

    fn request_from_pod(&self, node: &str, app: &App) -> io::Result<String> {
        let mut clients = self.cluster.machines().zip(&self.clients);
        let (machine, uid) = clients.find(|(machine, _)| machine.name == node).expect("the node has a client");
        let namespace = File::open(machine.folder.join("run/netns").join(uid))?;

        let name = format!("{}.default.svc.cluster.local", app.name());
        in_namespace(&namespace, || Ask::NamedPage { servers: vec![CLUSTER_DNS], name }.once())
    }

    fn assert_log_grows(&self, app: &App) {
        until(&format!("the log of {} has its last request", app.name()), TIMEOUT, || {
            let response = self.request_from_pod("server", app).map_err(|error| error.to_string())?;
            let id = response.rsplit(' ').next().unwrap_or_default();

            let log = self.cluster.kubectl(|kubectl| kubectl.run(&["logs", "--tail=5", &app.pod_name()]));
            let log = log.map_err(|error| format!("{error:#}"))?;
            if log.contains(id) { Ok(()) } else { Err(format!("{id} is not in {log:?}")) }
        });
    }
}

fn start_registry(host: &Host) -> Site {
    let mut pages = Pages::default();
    for version in VERSIONS {
        pages.pages.extend(apps::image(version).pages("app", &version.to_string()).pages);
    }

    let listener = in_namespace(&host.network_namespace(), || TcpListener::bind((host.address.as_str(), 5000)));
    Site::start(listener.expect("listen on the registry's host"), pages)
}

/// As on a small device, one disk has the images, the pods' volumes and the logs.
fn start_machine(machine: &mut Machine, registry: &Site) {
    machine.use_own_disk();
    machine.set_flag(&format!("--log-dir={}", machine.data_dir().join("log").display()));
    machine.set_flag(&format!("--kubelet-dir={}", machine.data_dir().join("kubelet").display()));

    let mirrors = format!("mirrors: {{registry.lab: {{endpoint: [\"http://{}\"]}}}}", registry.address);
    fs::write(machine.folder.join("registries.yaml"), mirrors).expect("write registries.yaml");

    machine.lay_down_busybox();
    let archive = File::open(machine.data_dir().join("agent/images/busybox.tar"));
    archive.and_then(|archive| archive.sync_all()).expect("write the archive to the disk");
    machine.start();
}

/// Returns the pod's UID.
fn create_client(cluster: &Cluster, node: &str) -> String {
    let name = format!("client-{node}");
    let manifest = workload::client(&name, node).replace("app: client", &format!("app: {name}"));

    cluster.kubectl(|kubectl| {
        kubectl.until(TIMEOUT, &["get", "serviceaccount", "default"], |_| true);
        kubectl.ok_with(&["create", "-o=jsonpath={.metadata.uid}", "-f", "-"], &manifest)
    })
}
