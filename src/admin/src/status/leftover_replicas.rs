//! Reports replicas that have no PersistentVolume, such as those that are newer than a restored snapshot.

use futures::StreamExt;
use futures::future::try_join;
use k8s_openapi::List;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use k8s_openapi::api::storage::v1::StorageClass;
use node::ReplicaDirectories;
use objects::replicated_volumes::SUPPORT;
use objects::volumes::annotation;

use super::nodes::CONCURRENT_NODES;
use super::report::{Check, Finding};
use crate::requests::{Failure, Fetched, Requests};
use crate::volumes::replicas;

/// `None` if no node has DRBD's tools.
pub(super) async fn check(api: &Requests, nodes: &[Node]) -> Option<Check> {
    let nodes: Vec<_> = nodes.iter().filter(|node| annotation(&node.metadata, SUPPORT).is_some()).collect();
    if nodes.is_empty() {
        return None;
    }

    let mut check = Check::new("leftover replicas");
    let volumes = api.get::<List<PersistentVolume>>("/api/v1/persistentvolumes");
    let classes = api.get::<List<StorageClass>>(replicas::CLASSES);
    let Some((volumes, classes)) = check.read(try_join(volumes, classes).await) else { return Some(check) };

    let places = &replicas::places(&volumes.items, &classes.items);
    let queries = nodes.into_iter().map(|node| async move {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        (name, query(api, node, &replicas::request_path(name, places)).await)
    });
    let mut responses: Vec<_> = futures::stream::iter(queries).buffer_unordered(CONCURRENT_NODES).collect().await;
    responses.sort_by_key(|(node, _)| *node);

    for (node, response) in responses {
        let found = check.read(response.map_err(|failure| format!("node {node}: {failure}"))).unwrap_or_default();
        for replica in found.replicas {
            if !volumes.items.iter().any(|volume| replicas::is_needed_by(volume, node, &replica.path)) {
                check.findings.push(Finding::new(
                    format!("node {node} has a replica without a PersistentVolume in {}", replica.path.display()),
                    format!(
                        "if you need the data, copy its data.img, which is an ext4 image; then: rk volume rm {node} \
                         DIRECTORY"
                    ),
                ));
            }
        }
    }
    Some(check)
}

async fn query(api: &Requests, node: &Node, path: &str) -> Fetched<ReplicaDirectories> {
    if !objects::nodes::is_ready(node) {
        return Err(Failure::new("it is not ready"));
    }
    api.optional(path).await?.ok_or(Failure::new("its version of rk lacks this check"))
}
