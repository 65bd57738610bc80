//! `rk volume verify`: requests a comparison of a volume's replicas, and waits for its result.

use anyhow::{Context, bail, ensure};
use client::{Informers, Scope};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use objects::replicated_volumes::{self as shared, Comparison, Replication};

use super::replicas::{decided_record, find_ready, is_supported};
use super::{Cluster, Volume};
use crate::signals::until_signal;

/// The value of [`Replication::next_comparison`] until the requested comparison is complete.
const REQUESTED: Option<i64> = Some(0);

fn check_comparable(record: &Replication, nodes: &[Node]) -> anyhow::Result<()> {
    let without_result = Replication { comparison: None, ..record.clone() };
    if let Some(reason) = shared::degradation(&without_result, |node| find_ready(nodes, node).is_some()) {
        bail!("cannot compare the replicas: {reason}");
    }

    for node in record.nodes() {
        ensure!(is_supported(nodes, node), "node {node} does not support replicated volumes: run `rk check` there");
    }
    Ok(())
}

/// `None` while the comparison runs. `previous` is the result from before the request.
fn outcome(record: &Replication, previous: Option<Comparison>, nodes: &[Node]) -> anyhow::Result<Option<Comparison>> {
    if record.next_comparison == REQUESTED {
        return check_comparable(record, nodes).map(|()| None);
    }

    let result = record.comparison.filter(|result| Some(*result) != previous);
    result.map(Some).context("the comparison has ended without a new result: run this command again")
}

impl Cluster {
    /// Compares the replicas of a PVC's volume. Fails if they differ.
    #[doc(hidden)]
    pub async fn verify_replicas(&self, (namespace, claim): (&str, &str)) -> anyhow::Result<()> {
        let (object, volume) = self.bound_object(namespace, claim).await?;
        ensure!(shared::is_replicated(&object), "volume {volume} is not replicated");

        let record = decided_record(&object, &volume)?;
        let nodes = self.all_nodes().await?;
        ensure!(record.formatted, "volume {volume} has no data yet");
        check_comparable(&record, &nodes)?;
        self.check_upgraded(&record, &nodes).await?;

        let request = |object: &PersistentVolume, now: &Volume| {
            let record = Replication { next_comparison: REQUESTED, ..decided_record(object, now)? };
            Ok(shared::record_patch(object, &record))
        };
        self.update(&volume.name, &request).await?;
        println!("comparing the replicas of volume {volume} on nodes {}", record.nodes().join(" and "));

        let waiting = Box::pin(self.wait_for_comparison(&volume, record.comparison));
        let result = until_signal(waiting, "the comparison continues, and `rk status` reports differences").await?;
        ensure!(
            result.differing_bytes == 0,
            "the replicas differ in {} KiB: check the disks of both nodes, and then choose a replica with \
             `rk volume resolve {volume} --keep NODE`",
            result.differing_bytes >> 10
        );
        println!("the replicas are identical");
        Ok(())
    }

    async fn wait_for_comparison(&self, volume: &Volume, previous: Option<Comparison>) -> anyhow::Result<Comparison> {
        let informers = Informers::new(self.client.clone());
        let scope = Scope { fields: Some(format!("metadata.name={}", volume.name)), ..Scope::all() };
        let volumes = informers.scoped::<PersistentVolume>(scope);
        let nodes = informers.of::<Node>();
        let mut volume_changes = volumes.subscribe();
        let mut node_changes = nodes.subscribe();
        tokio::join!(volumes.synced(), nodes.synced());

        loop {
            // The informer's copy may be older than the request.
            let object = self.volumes().get(&volume.name).await.context("cannot get the PersistentVolume")?;
            let nodes: Vec<_> = nodes.list().iter().map(|node| Node::clone(node)).collect();
            if let Some(result) = outcome(&decided_record(&object, volume)?, previous, &nodes)? {
                return Ok(result);
            }

            let is_watching = tokio::select! {
                change = volume_changes.next() => change.is_some(),
                change = node_changes.next() => change.is_some(),
            };
            ensure!(is_watching, "cannot watch volume {volume}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::replicas::tests::{healthy, nodes};

    #[test]
    fn waits_for_a_new_result_while_the_volume_is_healthy() {
        let both = nodes(&["a", "b"], shared::SUPPORTED);
        let old = Some(Comparison { time: 1, differing_bytes: 4096 });
        let new = Some(Comparison { time: 2, differing_bytes: 0 });
        let record = |comparison, next_comparison| Replication { comparison, next_comparison, ..healthy() };

        assert_eq!(outcome(&record(old, REQUESTED), old, &both).unwrap(), None);
        assert_eq!(outcome(&record(new, Some(9)), old, &both).unwrap(), new);
        assert!(outcome(&record(old, Some(9)), old, &both).is_err());
        assert!(outcome(&record(old, REQUESTED), old, &both[..1]).is_err());
    }
}
