//! A hollow node: a Node, a Lease and the watches of an agent, without containers. It reports each of its pods as
//! Running and Ready at once, and deletes each terminating pod at once.

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use http::{Method, StatusCode};
use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::http2_client::{Client, ErrorCounts};
use super::watches::{self, Change, Tasks};
use crate::bench::api::Target;

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const LEASE_RENEWAL: Duration = Duration::from_secs(10);
/// The pod status updates and pod deletions that all nodes together have in flight.
const CONCURRENT_POD_WRITES: usize = 32;
/// The start of the cluster CIDR, and the first node's IP address.
const FIRST_POD_CIDR: Ipv4Addr = Ipv4Addr::new(10, 64, 0, 0);
const FIRST_NODE_IP: Ipv4Addr = Ipv4Addr::new(10, 200, 0, 1);

/// The watches of built-in kinds that an agent holds in addition to the watch of its pods.
fn cluster_watches(node: &str) -> [String; 7] {
    [
        "/api/v1/nodes".to_owned(),
        "/api/v1/services".to_owned(),
        "/apis/discovery.k8s.io/v1/endpointslices".to_owned(),
        "/apis/networking.k8s.io/v1/networkpolicies".to_owned(),
        // An agent receives the compiled routes from a server instead, but upstream has no such stream.
        "/apis/networking.k8s.io/v1/ingresses".to_owned(),
        format!("/api/v1/persistentvolumes?labelSelector=rk.io%2Flocal-volume-node%3D{node}"),
        "/api/v1/namespaces/kube-system/configmaps?fieldSelector=metadata.name%3Dcoredns-custom".to_owned(),
    ]
}

/// The state that all hollow nodes share.
pub(super) struct HollowNodes {
    target: Target,
    errors: ErrorCounts,
    tasks: Tasks,
    pod_writes: Semaphore,
    pod_uids: Mutex<HashSet<String>>,
}

impl HollowNodes {
    pub(super) fn new(target: Target, errors: ErrorCounts, tasks: Tasks) -> Self {
        Self { target, errors, tasks, pod_writes: Semaphore::new(CONCURRENT_POD_WRITES), pod_uids: Mutex::default() }
    }

    /// The UIDs of the pods that the nodes have started and that still exist.
    pub(super) fn pod_uids(&self) -> MutexGuard<'_, HashSet<String>> {
        self.pod_uids.lock()
    }

    /// Registers a node on its own connection, and returns when its watches are established.
    pub(super) async fn register(self: &Arc<Self>, index: u32, pod_watch_only: bool) -> anyhow::Result<()> {
        let client = Arc::new(Client::new(self.target.clone(), self.errors.clone()));
        let mut node = HollowNode::new(index);
        client.create("/api/v1/nodes", &node.object()).await?;
        client.create(LEASES, &node.lease()).await?;
        let lease_path = format!("{LEASES}/{}", node.name);
        let lease = client.get(&lease_path).await?;
        // The renewals of all nodes are spread evenly over the interval.
        let delay = LEASE_RENEWAL * (index * 37 % 100) / 100;
        self.tasks.spawn(renew_lease(Arc::clone(&client), lease_path, lease, delay));
        if !pod_watch_only {
            for path in cluster_watches(&node.name) {
                watches::discard(&client, &self.tasks, path).await?;
            }
        }
        let path = format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{}", node.name);
        let (nodes, writer) = (Arc::clone(self), Arc::clone(&client));
        let on_change = move |change| {
            let writes = node.apply(change, &mut nodes.pod_uids())?;
            for write in writes {
                nodes.tasks.spawn(Arc::clone(&nodes).write(Arc::clone(&writer), write));
            }
            Ok(())
        };
        watches::follow(&client, &self.tasks, path, on_change).await
    }

    async fn write(self: Arc<Self>, client: Arc<Client>, write: PodWrite) -> anyhow::Result<()> {
        let _permit = self.pod_writes.acquire().await?;
        // The pod may have been deleted in the meantime.
        let expected = [StatusCode::NOT_FOUND, StatusCode::CONFLICT];
        client.send(write.method, &write.path, write.body, &expected).await.map(drop)
    }
}

async fn renew_lease(client: Arc<Client>, path: String, mut lease: Value, delay: Duration) -> anyhow::Result<()> {
    tokio::time::sleep(delay).await;
    loop {
        lease["spec"]["renewTime"] = micro_time().into();
        let (status, response) = client.send(Method::PUT, &path, lease.to_string(), &[StatusCode::CONFLICT]).await?;
        // A conflict means that an attempt without a response has renewed the Lease.
        lease = if status.is_success() { serde_json::from_slice(&response)? } else { client.get(&path).await? };
        tokio::time::sleep(LEASE_RENEWAL).await;
    }
}

fn time() -> String {
    format!("{:.0}", Timestamp::now())
}

fn micro_time() -> String {
    format!("{:.6}", Timestamp::now())
}

/// The fields of a pod that a hollow node needs.
#[derive(Deserialize)]
struct Pod {
    metadata: PodMetadata,
    spec: PodSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PodMetadata {
    namespace: String,
    name: String,
    uid: String,
    deletion_timestamp: Option<String>,
}

#[derive(Deserialize)]
struct PodSpec {
    containers: Vec<Container>,
}

#[derive(Deserialize)]
struct Container {
    name: String,
    image: String,
}

struct PodWrite {
    method: Method,
    path: String,
    body: String,
}

/// Decides what one node writes for each change of its pods.
struct HollowNode {
    name: String,
    ip: Ipv4Addr,
    pod_cidr: String,
    free_ips: VecDeque<Ipv4Addr>,
    /// The IP addresses of the started pods, by UID.
    started: HashMap<String, Ipv4Addr>,
    /// The UIDs of the pods whose deletion this node has requested.
    deleting: HashSet<String>,
}

impl HollowNode {
    fn new(index: u32) -> Self {
        let network = FIRST_POD_CIDR.to_bits() + (index << 8);
        Self {
            name: format!("hollow-{index:04}"),
            ip: Ipv4Addr::from_bits(FIRST_NODE_IP.to_bits() + index),
            pod_cidr: format!("{}/24", Ipv4Addr::from_bits(network)),
            free_ips: (2..255).map(|host| Ipv4Addr::from_bits(network + host)).collect(),
            started: HashMap::new(),
            deleting: HashSet::new(),
        }
    }

    fn object(&self) -> Value {
        let now = time();
        let capacity = json!({"cpu": "16", "memory": "64Gi", "pods": "110", "ephemeral-storage": "100Gi"});
        let conditions = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"].map(|kind| {
            let status = if kind == "Ready" { "True" } else { "False" };
            json!({
                "type": kind, "status": status, "reason": "Hollow", "lastHeartbeatTime": now, "lastTransitionTime": now,
            })
        });
        json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {
                "name": self.name,
                "labels": {
                    "kubernetes.io/hostname": self.name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64",
                },
            },
            "spec": {"podCIDR": self.pod_cidr, "podCIDRs": [self.pod_cidr]},
            "status": {
                "capacity": capacity, "allocatable": capacity, "conditions": conditions,
                "addresses": [{"type": "InternalIP", "address": self.ip}],
                "nodeInfo": {"kubeletVersion": "v1.34.0", "operatingSystem": "linux", "architecture": "amd64"},
            },
        })
    }

    fn lease(&self) -> Value {
        json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": self.name},
            "spec": {"holderIdentity": self.name, "leaseDurationSeconds": 40, "renewTime": micro_time()},
        })
    }

    /// Returns the writes that a change causes, and updates the UIDs of all nodes' pods.
    fn apply(&mut self, change: Change<Pod>, all_uids: &mut HashSet<String>) -> anyhow::Result<Vec<PodWrite>> {
        let pods = match change {
            Change::Updated(pod) => vec![pod],
            Change::Deleted(pod) => {
                self.forget(&pod.metadata.uid, all_uids);
                Vec::new()
            }
            Change::Listed(pods) => {
                let is_deleted = |uid: &&String| pods.iter().all(|pod| pod.metadata.uid != **uid);
                let deleted: Vec<_> = self.started.keys().chain(&self.deleting).filter(is_deleted).cloned().collect();
                deleted.iter().for_each(|uid| self.forget(uid, all_uids));
                pods
            }
        };
        pods.iter().filter_map(|pod| self.sync(pod, all_uids).transpose()).collect()
    }

    fn forget(&mut self, uid: &str, all_uids: &mut HashSet<String>) {
        self.deleting.remove(uid);
        self.free_ips.extend(self.started.remove(uid));
        all_uids.remove(uid);
    }

    fn sync(&mut self, pod: &Pod, all_uids: &mut HashSet<String>) -> anyhow::Result<Option<PodWrite>> {
        let PodMetadata { namespace, name, uid, deletion_timestamp } = &pod.metadata;
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
        if deletion_timestamp.is_some() {
            let body = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": uid}}).to_string();
            return Ok(self.deleting.insert(uid.clone()).then_some(PodWrite { method: Method::DELETE, path, body }));
        }
        if self.started.contains_key(uid) {
            return Ok(None);
        }
        let ip = self.free_ips.pop_front().with_context(|| format!("{} has no free pod IP address", self.name))?;
        self.started.insert(uid.clone(), ip);
        all_uids.insert(uid.clone());
        Ok(Some(PodWrite { method: Method::PATCH, path: path + "/status", body: self.running_status(pod, ip) }))
    }

    /// A strategic merge patch. It is formatted directly, which is much cheaper than `json!` in a debug build.
    fn running_status(&self, pod: &Pod, ip: Ipv4Addr) -> String {
        let (now, host_ip, uid) = (time(), self.ip, &pod.metadata.uid);
        let conditions = ["PodReadyToStartContainers", "Initialized", "ContainersReady", "Ready"]
            .map(|kind| format!(r#"{{"type":"{kind}","status":"True","lastTransitionTime":"{now}"}}"#))
            .join(",");
        let containers = pod.spec.containers.iter().map(|Container { name, image }| {
            format!(
                r#"{{"name":"{name}","image":"{image}","imageID":"hollow","containerID":"hollow://{uid}",
"ready":true,"started":true,"restartCount":0,"state":{{"running":{{"startedAt":"{now}"}}}}}}"#
            )
        });
        let containers = containers.collect::<Vec<_>>().join(",");
        format!(
            r#"{{"status":{{"phase":"Running","startTime":"{now}","podIP":"{ip}","podIPs":[{{"ip":"{ip}"}}],
"hostIP":"{host_ip}","hostIPs":[{{"ip":"{host_ip}"}}],
"conditions":[{conditions}],"containerStatuses":[{containers}]}}}}"#
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(uid: &str, deletion_timestamp: Option<&str>) -> Pod {
        let metadata = json!({"namespace": "ns", "name": uid, "uid": uid, "deletionTimestamp": deletion_timestamp});
        let pod = json!({"metadata": metadata, "spec": {"containers": [{"name": "app", "image": "app:1"}]}});
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn starts_and_deletes_a_pod_once() {
        let (mut node, mut uids) = (HollowNode::new(257), HashSet::new());
        let writes = node.apply(Change::Updated(pod("a", None)), &mut uids).unwrap();
        assert_eq!((&writes[0].method, &*writes[0].path), (&Method::PATCH, "/api/v1/namespaces/ns/pods/a/status"));
        let patch: Value = serde_json::from_str(&writes[0].body).unwrap();
        assert_eq!(patch["status"]["podIP"], "10.65.1.2");
        assert_eq!(patch["status"]["containerStatuses"][0]["image"], "app:1");
        assert!(node.apply(Change::Updated(pod("a", None)), &mut uids).unwrap().is_empty());

        let terminating = || pod("a", Some("2026-01-01T00:00:00Z"));
        assert_eq!(node.apply(Change::Updated(terminating()), &mut uids).unwrap()[0].method, Method::DELETE);
        assert!(node.apply(Change::Updated(terminating()), &mut uids).unwrap().is_empty());
        assert!(uids.contains("a"));
        assert!(node.apply(Change::Deleted(terminating()), &mut uids).unwrap().is_empty());
        assert!(uids.is_empty());
    }

    #[test]
    fn list_releases_the_addresses_of_missing_pods() {
        let (mut node, mut uids) = (HollowNode::new(0), HashSet::from(["on another node".to_owned()]));
        // More pods than the CIDR has addresses.
        for number in 0..300 {
            let pods = vec![pod("stays", None), pod(&number.to_string(), None)];
            let writes = node.apply(Change::Listed(pods), &mut uids).unwrap();
            assert_eq!(writes.len(), if number == 0 { 2 } else { 1 });
        }
        assert_eq!(uids, ["on another node", "stays", "299"].map(str::to_owned).into());
    }

    #[test]
    fn last_node_gets_the_last_subnet_of_the_cluster_cidr() {
        assert_eq!(HollowNode::new(super::super::MAX_NODES - 1).pod_cidr, "10.79.255.0/24");
    }

    #[test]
    fn lease_time_has_exactly_six_fractional_digits() {
        assert_eq!(micro_time().len(), "2026-01-01T00:00:00.000000Z".len());
    }
}
