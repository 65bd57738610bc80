//! Reconciles each replicated PV. Every write has the PV's version as its precondition, like the writes of the nodes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use client::{Change, EventRecorder, EventType, Index, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use objects::pods::CachedPod;
use objects::replicated_volumes::{
    self as shared, DEGRADED, FINALIZER, NODE_LABELS, RECORD, RETIRED, Recovery, Replica, ReplicaState, Replication,
};
use objects::volumes::{annotation, are_bound, class_of_volume, volume_of};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::expansion::{self, Step};
use super::placement::Placement;
use super::plan::{self, Stranded};
use crate::context::{Context, synced};
use crate::disruption_target::{self, Disruption};
use crate::error::ReconcileError;
use crate::pvc_protection::{BY_CLAIM, claims_of};
use crate::runner::{Next, Reconcile};
use crate::volumes::{allocation, owner};

/// Deleting a Node is also the usual way to register it again.
const NODE_DELETION_GRACE: Duration = Duration::from_secs(60);
const FAILOVER: Disruption =
    Disruption { reason: "DeletionByVolumeFailover", message: "its replicated volume cannot be used on this node" };

/// Replicated PVs by each of their nodes, and under the empty value.
const BY_NODE: Index<PersistentVolume> = Index {
    name: "replicated volumes by node",
    values: |volume| {
        let nodes = NODE_LABELS.iter().filter_map(|label| volume.metadata.labels.as_ref()?.get(*label).cloned());
        nodes.chain(has_replicas(volume).then(String::new)).collect()
    },
};

fn has_replicas(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, RECORD).is_some()
}

struct Lifecycle {
    context: Context,
    volumes: Informer<PersistentVolume>,
    claims: Informer<PersistentVolumeClaim>,
    classes: Informer<StorageClass>,
    nodes: Informer<Node>,
    pods: Informer<CachedPod>,
    events: EventRecorder,
    /// Since when each volume has had a replica without a Node.
    orphaned_since: Mutex<HashMap<ObjectKey, Instant>>,
}

pub(super) fn start(context: &Context, events: &EventRecorder) {
    let informers = &context.informers;
    let controller = Lifecycle {
        context: context.clone(),
        volumes: informers.of(),
        claims: informers.of(),
        classes: informers.of(),
        nodes: informers.of(),
        pods: informers.of(),
        events: events.clone(),
        orphaned_since: Mutex::default(),
    };
    let Lifecycle { volumes, claims, classes, nodes, pods, .. } = &controller;
    let queue = context.queue("replicated-volumes");
    let key = |volume: &Arc<PersistentVolume>| has_replicas(volume).then(|| ObjectKey::of(&**volume));
    context.feed(volumes, &queue, move |change| key(change.object()).into_iter().collect());
    let known = volumes.clone();
    context.feed(claims, &queue, move |change| {
        volume_of(change.object()).and_then(|name| key(&known.get("", name)?)).into_iter().collect()
    });
    let known = volumes.clone();
    context.feed(nodes, &queue, move |change| {
        let state = |node: &Arc<Node>| (objects::nodes::is_ready(node), shared::obstacle(node, &[], None));
        let is_unchanged = |old| !matches!(change, Change::Deleted(_)) && state(old) == state(change.object());
        if known.count_by_index(&BY_NODE, "") == 0 || change.old().is_some_and(is_unchanged) {
            return Vec::new();
        }
        // A node that has become suitable can replace a replica of any volume.
        let node = change.object().metadata.name.as_deref().filter(|_| state(change.object()).1.is_some());
        known.by_index(&BY_NODE, node.unwrap_or_default()).iter().filter_map(key).collect()
    });
    let (known, bound) = (volumes.clone(), claims.clone());
    context.feed_pods(&queue, move |change| {
        let node = |pod: &Arc<CachedPod>| pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
        let (pod, namespace) = (change.object(), change.object().metadata.namespace.as_deref().unwrap_or_default());
        if known.count_by_index(&BY_NODE, "") == 0 || change.old().is_some_and(|old| node(old) == node(pod)) {
            return Vec::new();
        }
        let volume = |claim: String| key(&known.get("", volume_of(&*bound.get(namespace, &claim)?)?)?);
        claims_of(pod).into_iter().filter_map(volume).collect()
    });
    let ready = vec![synced(volumes), synced(claims), synced(classes), synced(nodes), synced(pods)];
    context.run(queue, controller, ready);
}

impl Reconcile for Lifecycle {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let found = self.volumes.get_key(&key).and_then(|volume| Some((shared::record(&volume)?, volume)));
        let wait = self.grace_left(&key, found.as_ref().map(|(record, _)| record));
        let Some((record, volume)) = found else { return Ok(Next::Done) };
        let is_gone = |node: &str| wait.is_none() && self.nodes.get("", node).is_none();
        let mut finalizers = volume.metadata.finalizers.iter().flatten();
        let is_protected = finalizers.any(|name| name == "kubernetes.io/pv-protection");
        if (volume.metadata.deletion_timestamp.is_some() && !is_protected) || shared::is_retired(&volume, &record) {
            self.finalize(&volume, &record, is_gone).await?;
            return Ok(Next::soonest([wait]));
        }
        let claim = owner(&volume).and_then(|key| self.claims.get_key(&key)).filter(|claim| are_bound(&volume, claim));
        let pods = claim.as_ref().map(|claim| self.pods.by_index(&BY_CLAIM, &ObjectKey::of(&**claim).to_string()));
        let pods: Vec<&CachedPod> = pods.iter().flatten().map(Arc::as_ref).collect();
        let mut degradation = shared::degradation(&record, |node| self.is_ready(node));
        if shared::is_replicated(&volume) {
            for pod in &pods {
                if let Some(reason) = plan::stranded(&record, pod, |node| self.is_ready(node)) {
                    Box::pin(self.evict(pod, reason)).await?;
                }
            }
            if is_released_for_deletion(&volume) {
                return self.delete(&volume).await;
            }
        }
        let continued = plan::without_deleted_node(&record, is_gone).map(|new| shared::record_patch(&volume, &new));
        let mut patch = continued.or_else(|| self.follow_move(&volume, &record, &pods));
        if let Some(index) = plan::replaceable(&record, is_gone) {
            match self.replacement(&volume, &record, index, &pods) {
                Ok(replaced) => patch = Some(replaced),
                Err(reason) => degradation = degradation.map(|text| format!("{text}; cannot rebuild it: {reason}")),
            }
        }
        if let Some(patch) = patch {
            self.patch(&volume, patch).await?;
            return Ok(Next::soonest([wait]));
        }

        // A changed annotation starts another round, with the PV's new version.
        let has_reported = self.report(&volume, &record, claim.as_deref(), degradation).await?;
        if !has_reported
            && shared::is_replicated(&volume)
            && let Some(claim) = &claim
        {
            Box::pin(self.expand(&volume, &record, claim)).await?;
        }
        Ok(Next::soonest([wait]))
    }
}

/// Stores a record whose nodes have changed.
fn location_patch(volume: &PersistentVolume, record: &Replication) -> Value {
    if shared::is_replicated(volume) { shared::source_patch(record) } else { shared::placement_patch(record) }
}

fn is_released_for_deletion(volume: &PersistentVolume) -> bool {
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    (policy, phase) == (Some("Delete"), Some("Released")) && volume.metadata.deletion_timestamp.is_none()
}

impl Lifecycle {
    fn is_ready(&self, node: &str) -> bool {
        self.nodes.get("", node).is_some_and(|node| objects::nodes::is_ready(&node))
    }

    /// How much longer a deleted Node of the volume may register again.
    fn grace_left(&self, key: &ObjectKey, record: Option<&Replication>) -> Option<Duration> {
        let mut since = self.orphaned_since.lock();
        if record.is_none_or(|record| record.nodes().iter().all(|node| self.nodes.get("", node).is_some())) {
            since.remove(key);
            return None;
        }
        NODE_DELETION_GRACE.checked_sub(since.entry(key.clone()).or_insert_with(Instant::now).elapsed())
    }

    async fn patch(&self, volume: &PersistentVolume, mut patch: Value) -> Result<(), ReconcileError> {
        patch["metadata"]["uid"] = json!(volume.metadata.uid);
        patch["metadata"]["resourceVersion"] = json!(volume.metadata.resource_version);
        let (api, name) = (self.context.cluster_api::<PersistentVolume>(), ObjectKey::of(volume).name);
        api.patch(&name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
        Ok(())
    }

    async fn delete(&self, volume: &PersistentVolume) -> Result<Next, ReconcileError> {
        let (uid, resource_version) = (volume.metadata.uid.clone(), volume.metadata.resource_version.clone());
        let params = DeleteParams::default().preconditions(Preconditions { uid, resource_version });
        self.context.cluster_api::<PersistentVolume>().delete(&ObjectKey::of(volume).name, &params).await?;
        Ok(Next::Done)
    }

    async fn finalize(
        &self,
        volume: &PersistentVolume,
        record: &Replication,
        is_gone: impl Fn(&str) -> bool,
    ) -> Result<(), ReconcileError> {
        // The nodes cannot remove their replicas during a recovery.
        if record.recovery.is_some() {
            let record = Replication { recovery: None, ..record.clone() };
            return self.patch(volume, shared::record_patch(volume, &record)).await;
        }

        let left: Vec<_> = record.replicas.iter().filter(|replica| replica.state != ReplicaState::Removed).collect();
        let mut finalizers = volume.metadata.finalizers.clone().unwrap_or_default();
        if !finalizers.iter().any(|name| name == FINALIZER) || !left.iter().all(|replica| is_gone(&replica.node)) {
            return Ok(());
        }
        finalizers.retain(|name| name != FINALIZER);
        let mut metadata = json!({"finalizers": finalizers});
        if shared::is_retired(volume, record) {
            metadata["labels"] = json!({NODE_LABELS[0]: null, NODE_LABELS[1]: null});
            metadata["annotations"] = json!({RECORD: null, RETIRED: null, DEGRADED: null});
        }
        self.patch(volume, json!({"metadata": metadata})).await?;

        for Replica { node, .. } in left {
            let text =
                format!("node {node} is no longer in the cluster: its replica {} stays on its disk", record.name);
            self.events.event(volume, EventType::Warning, "VolumeFailedDelete", text);
        }
        Ok(())
    }

    /// A lost node cannot confirm the deletion. Skipping that is safe only if the pod can write to no other storage.
    async fn evict(&self, pod: &CachedPod, reason: Stranded) -> Result<(), ReconcileError> {
        let key = ObjectKey::of(pod);
        let is_replicated = |claim: String| {
            let volume = self.claims.get(&key.namespace, &claim).and_then(|one| self.volumes.get("", volume_of(&one)?));
            volume.is_some_and(|volume| shared::is_replicated(&volume))
        };
        let mut inline = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let is_fenced = reason != Stranded::ReplicaIsUnusable
            && claims_of(pod).into_iter().all(is_replicated)
            && !inline.any(|one| one.nfs.is_some() || one.iscsi.is_some());

        // After a shutdown, a pod with other storage waits for the boot, and keeps its ephemeral volumes.
        if !is_fenced && (pod.metadata.deletion_timestamp.is_some() || reason == Stranded::NodeHasShutDown) {
            return Ok(());
        }

        let api = self.context.api::<CachedPod>(&key.namespace);
        if disruption_target::mark(&api, pod, Some(FAILOVER), false, Timestamp::now()).await? {
            let preconditions = Some(Preconditions { uid: pod.metadata.uid.clone(), resource_version: None });
            let params =
                DeleteParams { preconditions, grace_period_seconds: is_fenced.then_some(0), ..Default::default() };
            client::retry::optional(api.delete(&key.name, &params).await)?;

            if reason == Stranded::NodeHasShutDown {
                let message = "Deleting the pod: its node is shutting down, and has released its replicated volume";
                self.events.event(pod, EventType::Normal, "VolumeHandover", message);
            } else {
                let message = format!("Deleting the pod: {}", FAILOVER.message);
                self.events.event(pod, EventType::Warning, "VolumeFailover", message);
            }
        }
        Ok(())
    }

    /// The patch that names the node to which a replica has moved since a restored snapshot. That node then reports it.
    fn follow_move(&self, volume: &PersistentVolume, record: &Replication, pods: &[&CachedPod]) -> Option<Value> {
        let (index, node) = record.moved_replica()?;

        // The name comes from the other node. So no replica with data is displaced, and the rules for placement apply.
        let old = &record.replicas[index];
        let has_no_files = old.report.as_ref().is_some_and(|report| report.files.is_none());
        if !has_no_files && self.nodes.get("", &old.node).is_some() {
            return None;
        }

        let specs: Vec<_> = pods.iter().filter_map(|pod| pod.spec.as_deref()).collect();
        let class = self.classes.get("", class_of_volume(volume));
        if shared::obstacle(&*self.nodes.get("", node)?, &specs, class.as_deref()).is_some() {
            return None;
        }

        let mut moved = Replication { recovery: Some(Recovery::Waiting), primary: None, ..record.clone() };
        moved.replicas[index] = Replica::new(node);
        Some(location_patch(volume, &moved))
    }

    /// The patch that puts a new replica in the place of a lost one.
    fn replacement(
        &self,
        volume: &PersistentVolume,
        record: &Replication,
        index: usize,
        pods: &[&CachedPod],
    ) -> Result<Value, String> {
        let records: Vec<_> =
            self.volumes.by_index(&BY_NODE, "").iter().filter_map(|one| shared::record(one)).collect();
        let (nodes, class) = (self.nodes.list(), self.classes.get("", class_of_volume(volume)));
        let preferred: Vec<_> = record.replicas[index].move_to.as_deref().into_iter().collect();
        // Without a pod, nothing else says which nodes may have the data.
        let is_restricted =
            class.as_ref().is_some_and(|class| class.allowed_topologies.iter().flatten().next().is_some());
        if pods.is_empty() && preferred.is_empty() && !is_restricted && record.epoch > 0 {
            return Err("rk chooses a node when a pod uses the volume".to_owned());
        }
        // The volumes of one pod must end up on the same node, so the choice must not depend on the order of the moves.
        let namespace = owner(volume).map(|claim| claim.namespace).unwrap_or_default();
        let sibling =
            |claim: String| shared::record(&*self.volumes.get("", volume_of(&*self.claims.get(&namespace, &claim)?)?)?);
        let siblings: Vec<_> = pods.iter().flat_map(|pod| claims_of(pod)).filter_map(sibling).collect();
        let preferred: Vec<_> = preferred.into_iter().chain(siblings.iter().flat_map(Replication::nodes)).collect();
        let records = if siblings.len() > 1 { &[][..] } else { &records };
        let placement = Placement { nodes: &nodes, pods, class: class.as_deref(), records, preferred: &preferred };
        let [node] = placement.choose(&record.replicas[1 - index].node)?;
        let mut record = record.clone();
        record.replicas[index] = Replica::new(node);
        Ok(location_patch(volume, &record))
    }

    async fn expand(
        &self,
        volume: &PersistentVolume,
        record: &Replication,
        claim: &PersistentVolumeClaim,
    ) -> Result<(), ReconcileError> {
        match expansion::next_step(volume, record, claim) {
            None => Ok(()),
            Some(Step::GrowReplicas(bytes)) => {
                self.patch(volume, shared::record_patch(volume, &Replication { bytes, ..record.clone() })).await
            }
            Some(Step::Capacity(size)) => {
                self.patch(volume, json!({"spec": {"capacity": {"storage": size.to_string()}}})).await
            }
            Some(Step::ClaimStatus(status)) => {
                // With an outdated record, the status could release quota that the replicas use.
                let current = self.context.cluster_api::<PersistentVolume>().get(&ObjectKey::of(volume).name).await?;
                if current.metadata.resource_version != volume.metadata.resource_version {
                    return Ok(());
                }
                allocation::patch_status(&self.context, claim, status).await
            }
        }
    }

    /// Returns whether it has changed the PV.
    async fn report(
        &self,
        volume: &PersistentVolume,
        record: &Replication,
        claim: Option<&PersistentVolumeClaim>,
        degradation: Option<String>,
    ) -> Result<bool, ReconcileError> {
        // A new volume needs a moment to connect, and a pod that waits for it gets its own event.
        let has_problem = record.replicas.iter().any(|replica| replica.problem.is_some());
        let degradation = degradation.filter(|_| record.epoch > 0 || has_problem || record.is_undecided());
        if annotation(&volume.metadata, DEGRADED) == degradation.as_deref() {
            return Ok(false);
        }
        self.patch(volume, json!({"metadata": {"annotations": {DEGRADED: degradation}}})).await?;
        match (claim, degradation) {
            (Some(claim), Some(text)) => self.events.event(claim, EventType::Warning, "VolumeDegraded", text),
            (Some(claim), None) => {
                self.events.event(claim, EventType::Normal, "VolumeHealthy", "Both replicas are current")
            }
            (None, _) => {}
        }
        Ok(true)
    }
}
