//! The cluster of the traffic model with its workload and clients, the faults that can hit it, and its health checks.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use nix::sys::signal::Signal;
use parking_lot::MutexGuard;
use rk_tests::cluster::{Machine, START};
use rk_tests::data_plane::{CONFIGURED_MESSAGES, PROXY, kill_processes, processes};
use rk_tests::host::in_namespace;
use rk_tests::process::check;
use rk_tests::{Cluster, Host, image, members, until, workload};
use serde_json::{Value, json};

use super::accounting::{self, ClientId, Kind, Sample};
use super::backend::{HTTP_PORT, WEBSOCKET_PORT};
use super::clients::{Clients, REQUEST_TIMEOUT, Recorder, SITE, WEBSOCKET_PATH};

pub(super) const SERVERS: &[&str] = &["server", "server-2", "server-3"];
pub(super) const AGENTS: &[&str] = &["agent-1", "agent-2"];
/// The last octets of the pool. A hash decides which node announces an address, so it has enough for every node.
const POOL: RangeInclusive<u8> = 200..=231;
/// Files in the cluster's directory. Upgrades alternate between two copies, so that each changes the executable.
const UPGRADES: [&str; 2] = ["rk-a", "rk-b"];
const BACKEND: &str = "backend";

/// Fields are dropped in order: the clients, then the cluster.
pub(super) struct Testbed {
    /// The clients in the client pod of each running node.
    pod_clients: BTreeMap<&'static str, Clients>,
    outside_clients: Clients,
    recorder: Recorder,
    /// The pool address that each node announces in a healthy cluster.
    pool_addresses: BTreeMap<&'static str, Ipv4Addr>,
    /// The UID of each node's client pod.
    client_pods: BTreeMap<&'static str, String>,
    cluster_ip: Ipv4Addr,
    /// The number of upgrades of each node.
    upgrades: BTreeMap<String, usize>,
    /// The machine outside the cluster.
    outside: Host,
    cluster: Cluster,
}

pub(super) fn nodes() -> impl Iterator<Item = &'static str> {
    SERVERS.iter().chain(AGENTS).copied()
}

fn pool_address(last_octet: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 99, 0, last_octet)
}

fn pool_flag() -> String {
    format!("--load-balancer-pool={}-{}", pool_address(*POOL.start()), pool_address(*POOL.end()))
}

/// A backend on each node, its Service, and a Gateway for each pool address. Ingresses use the same proxy as Gateways,
/// but cannot have a pool address.
fn manifest(backend: &Path) -> String {
    let labels = json!({"app": "web"});
    let container = json!({
        "name": "main", "image": image::NAME, "imagePullPolicy": "Never",
        "command": ["/backend", "chaos-backend", "$(NODE)"],
        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
        "volumeMounts": [{"name": "backend", "mountPath": "/backend", "readOnly": true}],
        "readinessProbe": {"tcpSocket": {"port": HTTP_PORT}, "periodSeconds": 2},
    });
    let volume = json!({"name": "backend", "hostPath": {"path": backend, "type": "File"}});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container], "volumes": [volume]}});
    let daemon_set = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "web"},
        "spec": {"selector": {"matchLabels": labels}, "template": template},
    });
    let ports =
        json!([{"name": "http", "port": 80, "targetPort": HTTP_PORT}, {"name": "socket", "port": WEBSOCKET_PORT}]);
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"selector": labels, "ports": ports},
    });
    let parents: Vec<Value> = POOL.map(|octet| json!({"name": format!("pool-{octet}")})).collect();
    let rule = |path: &str, port: u16| {
        let matches = json!([{"path": {"type": "PathPrefix", "value": path}}]);
        json!({"matches": matches, "backendRefs": [{"name": "web", "port": port}]})
    };
    let rules = [rule("/", 80), rule(WEBSOCKET_PATH, WEBSOCKET_PORT)];
    let route = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute", "metadata": {"name": "web"},
        "spec": {"parentRefs": parents, "hostnames": [SITE], "rules": rules},
    });
    let gateways = POOL.map(|octet| {
        json!({
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
            "metadata": {"name": format!("pool-{octet}")},
            "spec": {
                "gatewayClassName": "rk", "addresses": [{"type": "IPAddress", "value": pool_address(octet)}],
                "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}],
            },
        })
    });
    let items: Vec<Value> = [daemon_set, service, route].into_iter().chain(gateways).collect();
    json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string()
}

/// Waits until rk has configured its data plane, in the log after `offset`.
fn wait_for_data_plane(machine: &Machine, offset: usize) {
    until(&format!("{} configures its data plane", machine.name), START, || {
        let log = machine.log();
        let new = log.get(offset..).unwrap_or_default();
        CONFIGURED_MESSAGES.into_iter().find(|&message| !new.contains(message)).map_or(Ok(()), Err)
    });
}

/// Waits until the machine has a process with this name that is not one of `old`.
fn wait_for_replacement(machine: &Machine, name: &str, old: &[i32]) {
    until(&format!("{} replaces {name}", machine.name), START, || {
        processes(&machine.host, name).into_iter().find(|pid| !old.contains(pid)).ok_or("no new process")
    });
}

impl Testbed {
    /// Creates the network and the files, without starting rk.
    pub(super) fn prepare(upgrade: &Path) -> anyhow::Result<Self> {
        let mut cluster = Cluster::prepare(&[&pool_flag()]).with_busybox();
        let own = std::env::current_exe().context("cannot find this executable")?;
        for (source, name) in [(own.as_path(), BACKEND), (upgrade, UPGRADES[0]), (upgrade, UPGRADES[1])] {
            let copy = cluster.server.folder.with_file_name(name);
            fs::copy(source, copy).with_context(|| format!("cannot copy {}", source.display()))?;
        }
        let (outside, recorder) = (cluster.client_host(), Recorder::default());
        Ok(Self {
            pod_clients: BTreeMap::new(),
            outside_clients: Clients::new(&outside.network_namespace(), &recorder)?,
            recorder,
            pool_addresses: BTreeMap::new(),
            client_pods: BTreeMap::new(),
            cluster_ip: Ipv4Addr::UNSPECIFIED,
            upgrades: BTreeMap::new(),
            outside,
            cluster,
        })
    }

    /// Starts the cluster, the workload and the clients.
    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        self.cluster.server.start();
        self.cluster.api_answers();
        for name in &SERVERS[1..] {
            let server = self.cluster.further_server(name, &[&pool_flag()]);
            server.lay_down_busybox();
            server.start();
            server.api_answers();
        }
        for name in AGENTS {
            self.cluster.agent_with(name, &[], Machine::lay_down_busybox);
        }
        nodes().for_each(|node| self.cluster.node_ready(node));
        let (objects, pods) = (manifest(&self.file(BACKEND)), nodes().map(|node| workload::client(node, node)));
        self.client_pods = self.cluster.kubectl(|kubectl| {
            kubectl.until(START, &["get", "gatewayclass/rk", "serviceaccount/default"], |_| true);
            kubectl.ok_with(&["create", "-f", "-"], &objects);
            kubectl.ok_with(&["create", "-f", "-"], &pods.collect::<String>());
            nodes().map(|node| (node, kubectl.ok(&["get", "pod", node, "-o=jsonpath={.metadata.uid}"]))).collect()
        });
        self.cluster_ip = workload::service(&self.cluster.server, "web");
        self.machines().for_each(|machine| wait_for_data_plane(machine, 0));
        self.wait_for_control_plane();
        self.pool_addresses = until("each node announces a pool address", START, || {
            self.find_pool_addresses(&POOL.map(pool_address).collect::<Vec<_>>()).map_err(|error| format!("{error:#}"))
        });
        for (&node, &address) in &self.pool_addresses {
            self.outside_clients.start(ClientId { kind: Kind::Http, node }, address);
            self.outside_clients.start(ClientId { kind: Kind::WebSocket, node }, address);
        }
        nodes().try_for_each(|node| self.start_pod_clients(node))
    }

    fn start_pod_clients(&mut self, node: &'static str) -> anyhow::Result<()> {
        let (machine, uid) = (self.machine(node), &self.client_pods[node]);
        let namespace = format!("--net={}", machine.folder.join("run/netns").join(uid).display());
        until(&format!("the client pod on {node} has a network"), START, || {
            match check(Command::new("nsenter").arg(&namespace).args(["ip", "route"]), None) {
                Ok(routes) if routes.contains("default") => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        let mut clients = Clients::new(&machine.pod_namespace(uid), &self.recorder)?;
        clients.start(ClientId { kind: Kind::Service, node }, self.cluster_ip);
        clients.start(ClientId { kind: Kind::Dns, node }, self.cluster_ip);
        self.pod_clients.insert(node, clients);
        Ok(())
    }

    fn file(&self, name: &str) -> PathBuf {
        self.cluster.server.folder.with_file_name(name)
    }

    fn machines(&self) -> impl Iterator<Item = &Machine> {
        std::iter::once(&self.cluster.server).chain(&self.cluster.servers).chain(&self.cluster.agents)
    }

    fn machine(&self, node: &str) -> &Machine {
        self.machines().find(|machine| machine.name == node).expect("the node exists")
    }

    fn machine_mut(&mut self, node: &str) -> &mut Machine {
        let Cluster { server, servers, agents, .. } = &mut self.cluster;
        let mut machines = std::iter::once(server).chain(servers).chain(agents);
        machines.find(|machine| machine.name == node).expect("the node exists")
    }

    pub(super) fn outside(&self) -> &Host {
        &self.outside
    }

    pub(super) fn leader(&self) -> String {
        members::leader(&self.cluster.server)
    }

    pub(super) fn samples(&self) -> MutexGuard<'_, Vec<Sample>> {
        self.recorder.samples()
    }

    pub(super) fn save_logs(&self, directory: &Path) -> anyhow::Result<()> {
        fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
        self.machines().try_for_each(|machine| {
            let path = directory.join(format!("{}.log", machine.name));
            fs::write(&path, machine.log()).with_context(|| format!("cannot write {}", path.display()))
        })
    }

    /// Starts the node's current executable, and returns the previous length of its log.
    fn start_rk(&mut self, node: &str) -> usize {
        let upgrade = self.upgrades.get(node).map(|count| self.file(UPGRADES[count % 2]));
        let machine = self.machine_mut(node);
        let offset = machine.log().len();
        machine.start_executable(&upgrade.unwrap_or_else(rk_tests::rk));
        offset
    }

    pub(super) fn restart(&mut self, node: &str, signal: Signal) -> anyhow::Result<()> {
        self.machine_mut(node).stop(signal);
        // The clients must be able to resolve the pool address while rk is down.
        self.flush_arp_cache()?;
        let offset = self.start_rk(node);
        wait_for_data_plane(self.machine(node), offset);
        Ok(())
    }

    pub(super) fn upgrade(&mut self, node: &str) -> anyhow::Result<()> {
        let old = processes(&self.machine(node).host, PROXY);
        *self.upgrades.entry(node.to_owned()).or_default() += 1;
        self.restart(node, Signal::SIGTERM)?;
        wait_for_replacement(self.machine(node), PROXY, &old);
        Ok(())
    }

    pub(super) fn crash(&self, node: &str, process: &str) {
        let machine = self.machine(node);
        wait_for_replacement(machine, process, &kill_processes(&machine.host, process));
    }

    /// The clients in the node's pod keep running and are counted.
    pub(super) fn set_partitioned(&self, node: &str, partitioned: bool) {
        self.cluster.network().set_partitioned(&self.machine(node).host, partitioned);
    }

    /// The clients in the nodes' pods stop. Data that rk has written but not flushed is not lost.
    pub(super) fn power_off(&mut self, nodes: &[&'static str]) -> anyhow::Result<()> {
        self.pod_clients.retain(|node, _| !nodes.contains(node));
        // The links go down first, so that no FIN or RST leaves the machines.
        nodes.iter().for_each(|node| self.cluster.network().set_link(&self.machine(node).host, false));
        nodes.iter().for_each(|node| self.machine_mut(node).stop(Signal::SIGKILL));
        for node in nodes {
            let machine = self.machine(node);
            check(&mut machine.kill_all(), None)?;
            fs::remove_dir_all(machine.folder.join("run")).context("cannot remove the state directory")?;
        }
        Ok(())
    }

    pub(super) fn boot(&mut self, nodes: &[&'static str]) -> anyhow::Result<()> {
        let mut offsets = Vec::new();
        for node in nodes {
            self.cluster.network().reset_host(&self.machine(node).host);
            offsets.push(self.start_rk(node));
        }
        for (&node, offset) in nodes.iter().zip(offsets) {
            self.start_pod_clients(node)?;
            wait_for_data_plane(self.machine(node), offset);
        }
        Ok(())
    }

    /// Waits until all servers are ready and up to date, all agents are connected, and all replicas are endpoints.
    pub(super) fn wait_for_control_plane(&self) {
        SERVERS.iter().for_each(|server| self.machine(server).api_answers());
        members::all_well(&self.cluster.server, SERVERS.len());
        for agent in AGENTS {
            let path = format!("/api/v1/nodes/{agent}/proxy/healthz");
            self.cluster.kubectl(|kubectl| kubectl.until(START, &["get", "--raw", &path], |text| text == "ok"));
        }
        workload::endpoints(&self.cluster.server, "web", nodes().count(), START);
    }

    fn clients(&self) -> impl Iterator<Item = ClientId> {
        self.pod_clients.values().chain([&self.outside_clients]).flat_map(|clients| clients.ids.iter().copied())
    }

    /// Checks that every client had responses and no failures in the last `period`.
    pub(super) fn check_clients(&self, period: Duration) -> anyhow::Result<()> {
        let (samples, since) = (self.samples(), Instant::now() - period);
        self.clients().try_for_each(|client| accounting::check_client(&samples, client, since))
    }

    /// Checks that the replicas on `nodes` responded to every Service client in the last `period`.
    pub(super) fn check_replicas(&self, period: Duration, nodes: &[&str]) -> anyhow::Result<()> {
        let (samples, since) = (self.samples(), Instant::now() - period);
        // HTTP clients that share a proxy can each get the same replica every time, because the proxy takes turns.
        let mut clients = self.clients().filter(|client| matches!(client.kind, Kind::Service));
        clients.try_for_each(|client| accounting::check_replicas(&samples, client, since, nodes))
    }

    /// Checks that each node announces its own pool address.
    pub(super) fn check_pool_addresses(&self) -> anyhow::Result<()> {
        let found = self.find_pool_addresses(&self.pool_addresses.values().copied().collect::<Vec<_>>())?;
        ensure!(found == self.pool_addresses, "the pool addresses have moved: {found:?}");
        Ok(())
    }

    /// Resolves `addresses` with ARP, and returns one for each node. Fails if a node announces none of them.
    fn find_pool_addresses(&self, addresses: &[Ipv4Addr]) -> anyhow::Result<BTreeMap<&'static str, Ipv4Addr>> {
        self.flush_arp_cache()?;
        let connect =
            |&address: &Ipv4Addr| TcpStream::connect_timeout(&SocketAddr::from((address, 80)), REQUEST_TIMEOUT);
        in_namespace(&self.outside.network_namespace(), || addresses.iter().try_for_each(|ip| connect(ip).map(drop)))
            .context("cannot connect to the pool addresses")?;
        let neighbors = check(self.outside.command("ip").args(["-4", "neigh", "show"]), None)?;
        let mut found = BTreeMap::new();
        for node in nodes() {
            let mac_address = self.machine(node).host.mac_address();
            let lines = neighbors.lines().filter(|line| line.contains(&mac_address));
            let announced = lines.filter_map(|line| line.split(' ').next()?.parse::<Ipv4Addr>().ok());
            let address = announced.filter(|address| addresses.contains(address)).min();
            found.insert(node, address.with_context(|| format!("{node} announces no pool address:\n{neighbors}"))?);
        }
        Ok(found)
    }

    /// Removes the resolved entries. If an entry is removed while it is being resolved, the kernel fails the waiting
    /// connections with "No route to host". `ip` repeats the flush, so it would hit the entries that clients recreate.
    fn flush_arp_cache(&self) -> anyhow::Result<()> {
        let states = ["reachable", "stale", "delay", "probe"].into_iter().flat_map(|state| ["nud", state]);
        check(self.outside.command("ip").args(["neigh", "flush", "all"]).args(states), None).map(drop)
    }
}
