//! The pods and clients of the upgrade model. Each node has a web server, which requests the next node's Service by its
//! DNS name. A machine outside the cluster requests an Ingress through each node.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use anyhow::ensure;
use rk_tests::cluster::Machine;
use rk_tests::traffic::{Ask, Traffic};
use rk_tests::workload::Web;
use rk_tests::{Cluster, Host};

use super::{MACHINES, TIMEOUT, machine};

const CLUSTER_DNS: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 10);
/// The node of the Ingress's backend.
const BACKEND: &str = "agent-1";
/// Prints the pod's UID, its container's ID and restart count, and then its readiness.
const POD: &str = "-o=jsonpath={.items[*].metadata.uid} \
                   {.items[*].status.containerStatuses[*]['containerID', 'restartCount', 'ready']}";

struct Client {
    /// The nodes that its requests pass through.
    nodes: [&'static str; 2],
    traffic: Traffic,
}

pub(super) struct Workload {
    /// The running clients by their description.
    clients: BTreeMap<String, Client>,
    /// Each node's pod, as [`POD`] prints it.
    pods: BTreeMap<&'static str, String>,
    /// The node that has lost power since the clients were started.
    excluded: Option<String>,
    outside: Host,
}

/// Waits until the node's pod is ready and differs from `old`.
fn ready_pod(server: &Machine, node: &str, old: Option<&str>) -> String {
    let is_ready = |pod: &str| pod.ends_with(" true") && Some(pod) != old;
    server.kubectl(|kubectl| kubectl.until(TIMEOUT, &["get", "pods", &format!("-lapp={node}"), POD], is_ready))
}

impl Client {
    /// Returns the number of responses since the last call.
    fn verify(&self, description: &str) -> anyhow::Result<usize> {
        let seen = self.traffic.take();
        let failures: Vec<_> =
            seen.failures.iter().map(|(sent, error)| format!("{:.1?} ago: {error}", sent.elapsed())).collect();
        ensure!(failures.is_empty(), "requests failed {description}: {failures:?}");
        Ok(seen.answered())
    }
}

impl Workload {
    pub(super) fn create(cluster: &mut Cluster) -> Self {
        let web = |name| {
            Web { name, replicas: 1, node_port: None, place: &format!("nodeName: {name}"), lingers: 0 }.manifest()
        };
        let ingress = format!(
            "apiVersion: networking.k8s.io/v1\nkind: Ingress\nmetadata: {{name: web}}\n\
             spec: {{defaultBackend: {{service: {{name: {BACKEND}, port: {{number: 80}}}}}}}}\n"
        );
        let manifest = MACHINES.map(web).concat() + &ingress;
        cluster.kubectl(|kubectl| kubectl.ok_with(&["create", "-f", "-"], &manifest));
        Self { clients: BTreeMap::new(), pods: BTreeMap::new(), excluded: None, outside: cluster.client_host() }
    }

    /// Starts the clients that do not run. After a power loss, it first waits until the node's pod has restarted.
    pub(super) fn start_clients(&mut self, cluster: &Cluster) {
        let restarted = self.excluded.take();
        for node in MACHINES {
            let old = self.pods.get(node).map(String::as_str);
            if old.is_none() || restarted.as_deref() == Some(node) {
                let pod = ready_pod(&cluster.server, node, old);
                self.pods.insert(node, pod);
            }
        }
        for (node, next) in MACHINES.into_iter().zip(MACHINES.into_iter().cycle().skip(1)) {
            let (host, uid) = (machine(cluster, node), self.pods[node].split(' ').next().unwrap_or_default());
            let service =
                Ask::NamedPage { servers: vec![CLUSTER_DNS], name: format!("{next}.default.svc.cluster.local") };
            let ingress = Ask::Page(SocketAddrV4::new(host.host.address.parse().expect("an IPv4 address"), 80));
            for (description, target, namespace, ask) in [
                (format!("from the pod on {node} to the Service on {next}"), next, host.pod_namespace(uid), service),
                (format!("to the Ingress on {node}"), BACKEND, self.outside.network_namespace(), ingress),
            ] {
                self.clients.entry(description).or_insert_with_key(|description| {
                    let traffic = Traffic::start(description, &namespace, ask);
                    // The client is counted once the route to a new pod works.
                    traffic.goes_on(3, TIMEOUT);
                    traffic.take();
                    Client { nodes: [node, target], traffic }
                });
            }
        }
    }

    /// Stops the clients that depend on a node, before it loses power.
    pub(super) fn exclude(&mut self, node: &str) -> anyhow::Result<()> {
        self.excluded = Some(node.to_owned());
        for (description, client) in self.clients.iter().filter(|(_, client)| client.nodes.contains(&node)) {
            client.verify(description)?;
        }
        self.clients.retain(|_, client| !client.nodes.contains(&node));
        Ok(())
    }

    /// Checks that no pod has restarted and no request has failed. Returns the number of requests since the last call.
    pub(super) fn verify(&self, server: &Machine) -> anyhow::Result<usize> {
        for (&node, before) in self.pods.iter().filter(|(node, _)| self.excluded.as_deref() != Some(**node)) {
            let after = ready_pod(server, node, None);
            ensure!(after == *before, "the pod on {node} has restarted: it was {before:?}, and is {after:?}");
        }
        let mut total = 0;
        for (description, client) in &self.clients {
            let responses = client.verify(description)?;
            ensure!(responses > 0, "no request was sent {description}");
            total += responses;
        }
        Ok(total)
    }
}
