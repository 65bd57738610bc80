//! Memory usage of pods, from the kubelet Summary API, and of the local rk process.

use super::document;
use super::volumes::{FsStats, VolumeStats};
use crate::admin_socket;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use objects::nodes::is_ready;
use serde::Deserialize;
use std::path::Path;
use tokio::net::UnixStream;

/// Larger clusters should use a monitoring system.
const MAX_NODES: usize = 16;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Summary {
    pub(super) node: NodeStats,
    pub(super) pods: Vec<PodStats>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct NodeStats {
    pub(super) node_name: String,
    pub(super) memory: MemoryStats,
    pub(super) fs: FsStats,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct MemoryStats {
    pub(super) available_bytes: u64,
    pub(super) working_set_bytes: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct PodStats {
    pub(super) pod_ref: PodRef,
    pub(super) memory: MemoryStats,
    pub(super) volume: Vec<VolumeStats>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct PodRef {
    pub(super) namespace: String,
    pub(super) name: String,
}

/// Only Ready nodes are queried, because others would just time out.
fn ready_nodes(nodes: &[Node]) -> impl Iterator<Item = &str> {
    nodes.iter().filter(|node| is_ready(node)).take(MAX_NODES).filter_map(|node| node.metadata.name.as_deref())
}

pub(super) async fn node_summaries(client: &Client, nodes: &[Node]) -> Vec<Summary> {
    let asked = ready_nodes(nodes).map(|name| {
        let path = format!("/api/v1/nodes/{name}/proxy/stats/summary");
        async move { document::<Summary>(client, &path).await }
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// The RSS of the process behind the admin socket, which needs root. `None` if rk is not running here.
pub(super) async fn local_rk_memory(state_dir: &Path) -> Option<u64> {
    let socket = UnixStream::connect(admin_socket::socket_path(state_dir)).await.ok()?;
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
    fn skips_nodes_that_are_not_ready() {
        let node = |name: &str, ready: &str| -> Node {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            serde_json::from_value(json!({"metadata": {"name": name}, "status": status})).unwrap()
        };
        let nodes = [node("a", "True"), node("lost", "Unknown"), node("b", "True")];
        assert_eq!(ready_nodes(&nodes).collect::<Vec<_>>(), ["a", "b"]);
    }

    #[test]
    fn parses_resident_memory() {
        assert_eq!(resident("Name:\trk\nVmRSS:\t   90112 kB\n"), Some(88 << 20));
        assert_eq!(resident("Name:\trk\n"), None);
    }
}
