//! Applies storage events: requeues the affected pods, and advances the pods that wait for volume binding without
//! blocking others.

use super::Scheduler;
use crate::queue::Trigger;
use crate::state::PodInfo;
use crate::volume_binding::{BindProgress, PodBinding, VolumeBinding};
use client::{Change, Informers, ObjectKey, Subscription};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};
use kube::ResourceExt;
use objects::volumes::{SELECTED_NODE, annotation, class_of, class_of_volume, is_ready, volume_of};
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

pub(super) enum StorageChange {
    Volume(Change<PersistentVolume>),
    Claim(Change<PersistentVolumeClaim>),
    Class(Change<StorageClass>),
    Node(Change<CSINode>),
    Driver(Change<CSIDriver>),
    Capacity(Change<CSIStorageCapacity>),
    Attachment(Change<VolumeAttachment>),
}

/// Subscriptions to the storage resources.
pub(super) struct StorageChanges {
    volumes: Subscription<PersistentVolume>,
    claims: Subscription<PersistentVolumeClaim>,
    classes: Subscription<StorageClass>,
    nodes: Subscription<CSINode>,
    drivers: Subscription<CSIDriver>,
    capacities: Subscription<CSIStorageCapacity>,
    attachments: Subscription<VolumeAttachment>,
}

impl StorageChanges {
    pub(super) async fn synced(informers: &Informers) -> Self {
        let (volumes, claims, classes) = (informers.of(), informers.of(), informers.of());
        let (nodes, drivers, capacities) = (informers.of(), informers.of(), informers.of());
        let attachments = informers.of();
        tokio::join!(
            volumes.synced(),
            claims.synced(),
            classes.synced(),
            nodes.synced(),
            drivers.synced(),
            capacities.synced(),
            attachments.synced()
        );
        Self {
            volumes: volumes.subscribe(),
            claims: claims.subscribe(),
            classes: classes.subscribe(),
            nodes: nodes.subscribe(),
            drivers: drivers.subscribe(),
            capacities: capacities.subscribe(),
            attachments: attachments.subscribe(),
        }
    }

    /// The next change; `None` once all informers are stopped. Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<StorageChange> {
        tokio::select! {
            Some(change) = self.volumes.next() => Some(StorageChange::Volume(change)),
            Some(change) = self.claims.next() => Some(StorageChange::Claim(change)),
            Some(change) = self.classes.next() => Some(StorageChange::Class(change)),
            Some(change) = self.nodes.next() => Some(StorageChange::Node(change)),
            Some(change) = self.drivers.next() => Some(StorageChange::Driver(change)),
            Some(change) = self.capacities.next() => Some(StorageChange::Capacity(change)),
            Some(change) = self.attachments.next() => Some(StorageChange::Attachment(change)),
            else => None,
        }
    }

    /// The next change if one is pending. Volumes come before the claims that name them.
    pub(super) fn try_next(&mut self) -> Option<StorageChange> {
        let change = self.classes.try_next().map(StorageChange::Class);
        let change = change.or_else(|| self.volumes.try_next().map(StorageChange::Volume));
        let change = change.or_else(|| self.claims.try_next().map(StorageChange::Claim));
        let change = change.or_else(|| self.nodes.try_next().map(StorageChange::Node));
        let change = change.or_else(|| self.drivers.try_next().map(StorageChange::Driver));
        let change = change.or_else(|| self.capacities.try_next().map(StorageChange::Capacity));
        change.or_else(|| self.attachments.try_next().map(StorageChange::Attachment))
    }
}

/// Applies a change to a map.
fn apply_change<I: Eq + Hash, K>(table: &mut HashMap<I, Arc<K>>, id: I, change: Change<K>) {
    match change {
        Change::Deleted(_) => drop(table.remove(&id)),
        Change::Added(new) | Change::Modified { new, .. } => drop(table.insert(id, new)),
    }
}

/// Whether a PVC change can affect scheduling.
fn matters(change: &Change<PersistentVolumeClaim>) -> bool {
    let seen = |claim: &PersistentVolumeClaim| {
        let lost = claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Lost");
        let chosen = annotation(&claim.metadata, SELECTED_NODE).map(str::to_owned);
        (is_ready(claim), lost, chosen, class_of(claim).to_owned(), claim.metadata.deletion_timestamp.is_some())
    };
    change.old().is_none_or(|old| seen(old) != seen(change.object()))
}

impl Scheduler {
    pub(super) fn storage_changed(&mut self, change: StorageChange) {
        match change {
            StorageChange::Volume(change) => self.volume_changed(change),
            StorageChange::Claim(change) => self.claim_changed(change),
            StorageChange::Class(change) => {
                let name = change.object().name_any();
                apply_change(&mut self.cluster.classes, name.clone(), change);
                self.wake_unbound_users(&name);
            }
            StorageChange::Node(change) => {
                apply_change(&mut self.cluster.csi_nodes, change.object().name_any(), change);
                self.queue.requeue_for(&Trigger::Storage, Timestamp::now(), |_| true);
            }
            StorageChange::Driver(change) => {
                let name = change.object().name_any();
                apply_change(&mut self.cluster.csi_drivers, name, change);
                self.queue.requeue_for(&Trigger::Storage, Timestamp::now(), |_| true);
            }
            StorageChange::Capacity(change) => {
                let capacity = change.object();
                let (key, class) = (ObjectKey::of(&**capacity), capacity.storage_class_name.clone());
                apply_change(&mut self.cluster.capacities, (key.namespace, key.name), change);
                self.wake_unbound_users(&class);
            }
            StorageChange::Attachment(change) => self.attachment_changed(change),
        }
    }

    fn attachment_changed(&mut self, change: Change<VolumeAttachment>) {
        let (node, name) = (change.object().spec.node_name.clone(), change.object().name_any());
        let is_gone = matches!(change, Change::Deleted(_));
        let there = self.cluster.attachments.entry(node.clone()).or_default();
        apply_change(there, name, change);
        if there.is_empty() {
            self.cluster.attachments.remove(&node);
        }
        if is_gone {
            self.queue.requeue_for(&Trigger::Storage, Timestamp::now(), |_| true);
        }
    }

    fn volume_changed(&mut self, change: Change<PersistentVolume>) {
        let volume = change.object().clone();
        let same = change.old().is_some_and(|old| {
            let phase = |volume: &PersistentVolume| volume.status.as_ref().and_then(|status| status.phase.clone());
            let replicas = |volume: &PersistentVolume| {
                objects::replicated_volumes::record(volume)
                    .map(|record| record.nodes().map(|node| record.is_usable_on(node)))
            };
            replicas(old) == replicas(&volume)
                && old.spec == volume.spec
                && old.metadata.labels == volume.metadata.labels
                && phase(old) == phase(&volume)
        });
        match change {
            Change::Deleted(_) => self.cluster.volumes.remove(&volume.name_any()),
            Change::Added(new) | Change::Modified { new, .. } => self.cluster.volumes.insert(volume.name_any(), new),
        }
        if same {
            return;
        }
        match volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) {
            Some(owner) => {
                let namespace = owner.namespace.as_deref().unwrap_or_default();
                let name = owner.name.as_deref().unwrap_or_default();
                // Until the PVC is bound, its own event will wake the pods.
                let claim = self.cluster.claims.get(&(namespace.to_owned(), name.to_owned()));
                if claim.is_some_and(|claim| is_ready(claim)) {
                    self.wake_users(namespace, name);
                }
                self.advance(namespace, name);
            }
            None => self.wake_unbound_users(class_of_volume(&volume)),
        }
    }

    fn claim_changed(&mut self, change: Change<PersistentVolumeClaim>) {
        let (key, matters) = (ObjectKey::of(&**change.object()), matters(&change));
        apply_change(&mut self.cluster.claims, (key.namespace.clone(), key.name.clone()), change);
        if matters {
            self.wake_users(&key.namespace, &key.name);
        }
        self.advance(&key.namespace, &key.name);
    }

    /// Requeues the pods that use the PVC.
    fn wake_users(&mut self, namespace: &str, claim: &str) {
        let trigger = Trigger::Claim(namespace.to_owned(), claim.to_owned());
        self.queue.release(&trigger, |_| true);
        self.queue.requeue_for(&trigger, Timestamp::now(), |_| true);
    }

    /// Requeues the pods with an unbound PVC of the class.
    fn wake_unbound_users(&mut self, class: &str) {
        let cluster = &self.cluster;
        let seeks = |pod: &PodInfo| {
            let mut claims = pod.claims.iter().filter_map(|claim| cluster.claim(pod, &claim.name));
            claims.any(|claim| volume_of(claim).is_none() && class_of(claim) == class)
        };
        self.queue.release(&Trigger::Storage, seeks);
        self.queue.requeue_for(&Trigger::Storage, Timestamp::now(), seeks);
    }

    /// Starts volume binding for an assumed pod.
    pub(super) fn bind_volumes(&mut self, pod: Arc<PodInfo>, node: String, volume_bindings: Vec<VolumeBinding>) {
        self.cluster.assumed_volumes.assume(&volume_bindings, &node);
        self.writer.bind_volumes(pod.clone(), node.clone(), volume_bindings.clone());
        self.bindings.insert(PodBinding { pod, node, volume_bindings, written: None }, Timestamp::now());
    }

    pub(super) fn volumes_written(&mut self, uid: &str, written: Result<Vec<u64>, String>) {
        match written {
            Ok(revisions) => {
                let Some(binding) = self.bindings.get_mut(uid) else { return };
                binding.written = Some(revisions);
                self.check_binding(uid);
            }
            Err(why) => self.fail(uid, &format!("binding volumes: {why}")),
        }
    }

    /// Checks the progress of the pods that wait for a PVC.
    fn advance(&mut self, namespace: &str, claim: &str) {
        for uid in self.bindings.of_claim(namespace, claim) {
            self.check_binding(&uid);
        }
    }

    fn check_binding(&mut self, uid: &str) {
        let Some(binding) = self.bindings.get_mut(uid) else { return };
        match binding.progress(&self.cluster) {
            BindProgress::Waiting => {}
            BindProgress::Failed(why) => self.fail(uid, &format!("binding volumes: {why}")),
            BindProgress::Done => {
                if let Some(binding) = self.end(uid) {
                    self.bind(binding.pod, binding.node);
                }
            }
        }
    }

    fn end(&mut self, uid: &str) -> Option<PodBinding> {
        let binding = self.bindings.remove(uid)?;
        self.cluster.assumed_volumes.revert(&binding.volume_bindings, &binding.node);
        Some(binding)
    }

    /// Cancels the pod's volume binding. Returns whether one was in progress.
    pub(super) fn abandon(&mut self, uid: &str) -> bool {
        let waited = self.end(uid).is_some();
        if waited {
            self.cluster.forget(uid);
            self.revert_devices(uid);
        }
        waited
    }

    /// Fails the volume binding and reschedules the pod after a back-off.
    fn fail(&mut self, uid: &str, why: &str) {
        let Some(binding) = self.end(uid) else { return };
        self.writer.report_volumes(binding.pod.clone(), why);
        self.not_bound(uid, &ObjectKey::of(&*binding.pod.pod));
    }

    pub(super) fn fail_overdue_bindings(&mut self, now: Timestamp) {
        while let Some(uid) = self.bindings.overdue(now) {
            self.fail(&uid, "binding volumes: context deadline exceeded");
        }
    }
}
