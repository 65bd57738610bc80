//! The allow-list for the data that servers send to nodes. A certificate stays valid after its Node is deleted, so a
//! node must also have a Node object that is not being deleted.

use client::{Change, Informer, Informers};
use k8s_openapi::api::core::v1::Node;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;

/// How long to wait for a Node that has just registered, possibly through another server.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The UID of each Node, by name. It does not change on heartbeats, so these wake no stream.
type NodeUids = HashMap<String, Option<String>>;

#[derive(Clone)]
pub(crate) struct RegisteredNodes {
    informers: Informers,
    uids: Arc<OnceLock<watch::Receiver<NodeUids>>>,
}

impl RegisteredNodes {
    pub(crate) fn new(informers: Informers) -> Self {
        Self { informers, uids: Arc::default() }
    }

    /// The first call starts the watch task, which ends with the informers.
    fn uids(&self) -> &watch::Receiver<NodeUids> {
        self.uids.get_or_init(|| {
            let (sender, receiver) = watch::channel(NodeUids::new());
            let _runtime = self.informers.enter();
            tokio::spawn(follow(self.informers.of(), sender));
            receiver
        })
    }

    pub(crate) fn contains(&self, node: &str) -> bool {
        self.uids().borrow().contains_key(node)
    }

    /// `None` if the node is not registered. Otherwise a future that resolves when its Node is deleted.
    pub(crate) async fn authorize(&self, node: &str) -> Option<impl Future<Output = ()> + Send + use<>> {
        let (mut uids, node) = (self.uids().clone(), node.to_owned());
        self.informers.of::<Node>().synced().await;
        let registered = tokio::time::timeout(REGISTRATION_TIMEOUT, uids.wait_for(|all| all.contains_key(&node)));
        let uid = registered.await.ok()?.ok()?.get(&node)?.clone();
        Some(async move { drop(uids.wait_for(|all| all.get(&node) != Some(&uid)).await) })
    }
}

async fn follow(nodes: Informer<Node>, uids: watch::Sender<NodeUids>) {
    let mut changes = nodes.subscribe();
    while let Some(change) = changes.next().await {
        let meta = &change.object().metadata;
        let name = meta.name.clone().unwrap_or_default();
        // A node can delay its deletion with a finalizer.
        let is_deleted = matches!(change, Change::Deleted(_)) || meta.deletion_timestamp.is_some();
        uids.send_if_modified(|all| match is_deleted {
            true => all.remove(&name).is_some(),
            false => all.insert(name, meta.uid.clone()).as_ref() != Some(&meta.uid),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::testing::FakeApi;
    use serde_json::json;

    #[tokio::test(start_paused = true)]
    async fn access_ends_when_the_node_is_deleted() {
        let fake = FakeApi::new();
        let put =
            |metadata| fake.put(&serde_json::from_value::<Node>(json!({ "metadata": metadata })).unwrap()).unwrap();
        let nodes = RegisteredNodes::new(Informers::new(fake.client()));
        assert!(nodes.authorize("edge").await.is_none());
        for has_finalizer in [false, true] {
            put(json!({"name": "edge"}));
            let mut deleted = Box::pin(nodes.authorize("edge").await.unwrap());
            put(json!({"name": "edge", "labels": {"rack": "7"}}));
            assert!(tokio::time::timeout(Duration::from_secs(60), &mut deleted).await.is_err());
            if has_finalizer {
                put(json!({"name": "edge", "finalizers": ["a/b"], "deletionTimestamp": "2026-01-01T00:00:00Z"}));
            } else {
                fake.delete::<Node>("", "edge").unwrap();
            }
            assert!(tokio::time::timeout(Duration::from_secs(60), deleted).await.is_ok());
            assert!(!nodes.contains("edge") && nodes.authorize("edge").await.is_none());
        }
    }
}
