//! Remembers the nodes that an administrator has excluded from serving Ingress. The label is lost when the Node is
//! deleted, and the node can register again with its certificate. Servers therefore also withhold the table from every
//! node in this record, and the leader labels the new Node again.

use super::record_store::{self, NAMESPACE, RecordStore};
use crate::hosts::records::RecordData;
use client::{Api, Change, Informer};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::Client;
use kube::api::{Patch, PatchParams};
use objects::gateway::INGRESS_DISABLED_LABEL;
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The ConfigMap that maps the name of each excluded node to the UID of the Node that had the label.
const RECORD: &str = "rk-ingress-excluded-nodes";
/// The limit on names in the record that have no Node.
const MAX_DELETED_NODES: usize = 1_000;

/// The names in the record.
pub(super) fn recorded(maps: &Informer<ConfigMap>) -> Vec<String> {
    let record = maps.get(NAMESPACE, RECORD);
    record.iter().flat_map(|map| map.data.iter().flatten()).map(|(name, _)| name.clone()).collect()
}

pub(super) fn is_excluded(node: &Node) -> bool {
    let label = node.metadata.labels.as_ref().and_then(|labels| labels.get(INGRESS_DISABLED_LABEL.0));
    label.is_some_and(|value| value == INGRESS_DISABLED_LABEL.1)
}

/// Keeps the record up to date. Runs only on the leader.
pub(super) async fn run(client: Client, store: RecordStore, nodes: Informer<Node>) {
    let (mut changes, mut backoff) = (nodes.subscribe(), record_store::backoff());
    tokio::join!(nodes.synced(), store.maps.synced());
    let is_relevant = |change: Change<Node>| {
        let new = change.object();
        change.old().is_none_or(|old| is_excluded(old) != is_excluded(new))
    };
    loop {
        while changes.try_next().is_some() {}
        if let Err(error) = reconcile(&client, &store, &nodes.list()).await {
            if !record_store::is_outdated(&error) {
                let error = client::format_error(&error);
                tracing::warn!(%error, "cannot record the nodes that are excluded from Ingress; retrying");
            }
            tokio::time::sleep(backoff.next_delay()).await;
            continue;
        }
        backoff.reset();
        loop {
            match changes.next().await.map(is_relevant) {
                Some(true) => break,
                Some(false) => {}
                None => return,
            }
        }
    }
}

async fn reconcile(client: &Client, store: &RecordStore, nodes: &[Arc<Node>]) -> kube::Result<()> {
    let known: Vec<Arc<ConfigMap>> = store.maps.get(NAMESPACE, RECORD).into_iter().collect();
    let stored = known.first().and_then(|map| map.data.clone()).unwrap_or_default();
    let (record, unlabelled) = plan(&stored, nodes);
    if record != stored {
        store.write(&known, vec![(RECORD.to_owned(), record)]).await?;
    }
    let api: Api<Node> = Api::all(client.clone());
    let patch = Patch::Merge(json!({"metadata": {"labels": {INGRESS_DISABLED_LABEL.0: INGRESS_DISABLED_LABEL.1}}}));
    for node in unlabelled {
        api.patch(node, &PatchParams::default(), &patch).await?;
        tracing::info!(node, "the node was excluded from Ingress before it was deleted; restored its label");
    }
    Ok(())
}

/// The new record, and the nodes that have registered again and need the label.
fn plan<'n>(stored: &RecordData, nodes: &'n [Arc<Node>]) -> (RecordData, Vec<&'n str>) {
    let (mut record, mut unlabelled, mut existing) = (RecordData::new(), Vec::new(), BTreeSet::new());
    for node in nodes {
        let (Some(name), Some(uid)) = (&node.metadata.name, &node.metadata.uid) else { continue };
        existing.insert(name);
        if is_excluded(node) {
            record.insert(name.clone(), uid.clone());
        } else if let Some(earlier) = stored.get(name).filter(|earlier| *earlier != uid) {
            record.insert(name.clone(), earlier.clone());
            unlabelled.push(name.as_str());
        }
    }
    let deleted = stored.iter().filter(|(name, _)| !existing.contains(name)).take(MAX_DELETED_NODES);
    record.extend(deleted.map(|(name, uid)| (name.clone(), uid.clone())));
    (record, unlabelled)
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::Informers;
    use client::testing::FakeApi;

    fn node(uid: &str, label: Option<&str>) -> Node {
        let labels = label.map(|value| json!({INGRESS_DISABLED_LABEL.0: value}));
        serde_json::from_value(json!({"metadata": {"name": "edge", "uid": uid, "labels": labels}})).unwrap()
    }

    #[test]
    fn only_removing_the_label_ends_the_exclusion() {
        let stored = RecordData::from([("edge".to_owned(), "1".to_owned())]);
        assert_eq!(plan(&RecordData::new(), &[Arc::new(node("1", Some("false")))]), (stored.clone(), vec![]));
        assert_eq!(plan(&stored, &[]), (stored.clone(), vec![]));
        assert_eq!(plan(&stored, &[Arc::new(node("2", None))]), (stored.clone(), vec!["edge"]));
        assert_eq!(plan(&stored, &[Arc::new(node("1", None))]), (RecordData::new(), vec![]));
        let many: RecordData = (0..2_000).map(|at| (format!("n{at}"), "1".to_owned())).collect();
        assert_eq!(plan(&many, &[]).0.len(), MAX_DELETED_NODES);
    }

    #[tokio::test]
    async fn node_that_registers_again_gets_the_label_back() {
        let fake = FakeApi::new();
        let informers = Informers::new(fake.client());
        fake.put(&node("1", Some("false"))).unwrap();
        tokio::spawn(run(fake.client(), RecordStore::new(fake.client(), &informers), informers.of()));
        assert!(fake.wait_for(|fake| fake.get::<ConfigMap>(NAMESPACE, RECORD)).await.is_some());
        fake.delete::<Node>("", "edge").unwrap();
        fake.put(&node("2", None)).unwrap();
        assert!(fake.wait_for(|fake| fake.get::<Node>("", "edge").filter(is_excluded)).await.is_some());
    }
}
