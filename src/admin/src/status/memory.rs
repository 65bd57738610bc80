//! What uses memory: pods as the nodes count them, and the rk that runs on this machine.

use super::document;
use super::volumes::{Disk, Volume};
use crate::local;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use objects::nodes::is_ready;
use serde::Deserialize;
use std::path::Path;
use tokio::net::UnixStream;

/// Nodes that are asked; the memory of a large cluster is for monitoring.
const MOST: usize = 16;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Summary {
    pub(super) node: Part,
    pub(super) pods: Vec<PodPart>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Part {
    pub(super) node_name: String,
    pub(super) memory: Memory,
    pub(super) fs: Disk,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Memory {
    pub(super) available_bytes: u64,
    pub(super) working_set_bytes: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct PodPart {
    pub(super) pod_ref: PodRef,
    pub(super) memory: Memory,
    pub(super) volume: Vec<Volume>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct PodRef {
    pub(super) namespace: String,
    pub(super) name: String,
}

/// Those that are worth asking: one that is lost would keep everybody waiting for nothing.
fn answering(nodes: &[Node]) -> impl Iterator<Item = &str> {
    nodes.iter().filter(|node| is_ready(node)).take(MOST).filter_map(|node| node.metadata.name.as_deref())
}

pub(super) async fn of_nodes(client: &Client, nodes: &[Node]) -> Vec<Summary> {
    let asked = answering(nodes).map(|name| {
        let path = format!("/api/v1/nodes/{name}/proxy/stats/summary");
        async move { document::<Summary>(client, &path).await }
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// The memory of the process behind the local socket, which only root may ask. `None`: none runs here.
pub(super) async fn of_running(state_dir: &Path) -> Option<u64> {
    let socket = UnixStream::connect(local::socket_path(state_dir)).await.ok()?;
    let process = socket.peer_cred().ok()?.pid()?;
    resident(&std::fs::read_to_string(format!("/proc/{process}/status")).ok()?)
}

fn resident(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok().map(|kilobytes| kilobytes << 10)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_lost_node_is_not_waited_for() {
        let node = |name: &str, ready: &str| -> Node {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            serde_json::from_value(json!({"metadata": {"name": name}, "status": status})).unwrap()
        };
        let nodes = [node("a", "True"), node("lost", "Unknown"), node("b", "True")];
        assert_eq!(answering(&nodes).collect::<Vec<_>>(), ["a", "b"]);
    }

    #[test]
    fn resident_memory_is_read_as_the_kernel_writes_it() {
        assert_eq!(resident("Name:\trk\nVmRSS:\t   90112 kB\n"), Some(88 << 20));
        assert_eq!(resident("Name:\trk\n"), None);
    }
}
