//! Records on each shared volume which other nodes run its pods, because its own node cannot read those pods. It also
//! points the views of the volume to it, and deletes released views.
//!
//! The key is the shared volume's PVC, which need not exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::{Change, Index, Informer, ObjectKey};
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt as _;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use objects::local_volumes::{MAINTENANCE, NODE, non_empty_value};
use objects::pods::CachedPod;
use objects::shared_volumes::{Access, VIEW_TARGET, is_exported, target, viewed_claim};
use objects::volumes::{annotation, are_bound, class_of_volume};
use serde_json::json;

use super::views::offered_claim;
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};
use crate::volumes::{BY_CLAIM, owner};
use crate::{pods, pvc_protection};

const BY_SOURCE: Index<PersistentVolume> = Index {
    name: "shared volumes and views by source",
    values: |volume| source(volume).iter().map(ObjectKey::to_string).collect(),
};

/// Views by the names of their class and their namespace, which decide whether they are offered.
const BY_OFFER: Index<PersistentVolume> = Index {
    name: "views by class and namespace",
    values: |volume| {
        let owner = viewed_claim(volume).and_then(|_| owner(volume));
        owner.map(|owner| vec![class_of_volume(volume).to_owned(), owner.namespace]).unwrap_or_default()
    },
};

fn source(volume: &PersistentVolume) -> Option<ObjectKey> {
    if is_exported(volume) {
        return owner(volume);
    }

    viewed_claim(volume).map(|(namespace, name)| ObjectKey::new(namespace, name))
}

fn sources(volumes: &[Arc<PersistentVolume>]) -> Vec<ObjectKey> {
    volumes.iter().filter_map(|volume| source(volume)).collect()
}

struct AccessController {
    context: Context,
    volumes: Informer<PersistentVolume>,
    claims: Informer<PersistentVolumeClaim>,
    classes: Informer<StorageClass>,
    namespaces: Informer<Namespace>,
    nodes: Informer<Node>,
    pods: Informer<CachedPod>,
}

pub(super) fn start(context: &Context) {
    let controller = AccessController {
        context: context.clone(),
        volumes: context.informers.of(),
        claims: context.informers.of(),
        classes: context.informers.of(),
        namespaces: context.informers.of(),
        nodes: context.informers.of(),
        pods: context.informers.of(),
    };
    let queue = context.queue("shared-volume-access");
    context.feed(&controller.volumes, &queue, |change| source(change.object()).into_iter().collect());

    let volumes = controller.volumes.clone();
    context.feed(&controller.claims, &queue, move |change| {
        sources(&volumes.by_index(&BY_CLAIM, &ObjectKey::of(&**change.object()).to_string()))
    });

    let volumes = controller.volumes.clone();
    context.feed(&controller.classes, &queue, move |change| {
        sources(&volumes.by_index(&BY_OFFER, &change.object().name_any()))
    });

    let volumes = controller.volumes.clone();
    context.feed(&controller.namespaces, &queue, move |change| {
        sources(&volumes.by_index(&BY_OFFER, &change.object().name_any()))
    });

    let volumes = controller.volumes.clone();
    context.feed_pods(&queue, move |change| {
        affected_claims(change).iter().flat_map(|claim| sources(&volumes.by_index(&BY_CLAIM, claim))).collect()
    });

    let volumes = controller.volumes.clone();
    let pods = controller.pods.clone();
    context.feed(&controller.nodes, &queue, move |change| {
        let waiting = if change.old().is_none() { pods.bound_to(&change.object().name_any()) } else { Vec::new() };
        let claims = waiting.iter().flat_map(|pod| claim_keys(pod));
        claims.flat_map(|claim| sources(&volumes.by_index(&BY_CLAIM, &claim))).collect()
    });

    let ready = vec![
        synced(&controller.volumes),
        synced(&controller.claims),
        synced(&controller.classes),
        synced(&controller.namespaces),
        synced(&controller.nodes),
        synced(&controller.pods),
    ];
    context.run(queue, controller, ready);
}

fn affected_claims(change: &Change<CachedPod>) -> Vec<String> {
    fn state(pod: &CachedPod) -> impl PartialEq + '_ {
        (&pod.metadata.uid, pods::node_name(pod), pods::is_terminal(pod), has_started(pod))
    }

    let is_unchanged = change.old().is_some_and(|old| state(old) == state(change.object()));
    if is_unchanged && !matches!(change, Change::Deleted(_)) {
        return Vec::new();
    }

    change.old().into_iter().chain([change.object()]).flat_map(|pod| claim_keys(pod)).collect()
}

fn claim_keys(pod: &CachedPod) -> Vec<String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    pvc_protection::claims_of(pod).into_iter().map(|claim| ObjectKey::new(namespace, claim).to_string()).collect()
}

fn has_started(pod: &CachedPod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.pod_ip.is_some())
}

fn is_in_maintenance(volume: &PersistentVolume) -> bool {
    non_empty_value(&volume.metadata, MAINTENANCE).is_some()
}

impl Reconcile for AccessController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let all = self.volumes.by_index(&BY_SOURCE, &key.to_string());
        let (exported, views): (Vec<_>, Vec<_>) = all.iter().map(Arc::as_ref).partition(|volume| is_exported(volume));
        let current = exported.iter().copied().find(|volume| self.is_bound(volume));

        for volume in exported {
            let offered = views.iter().copied().filter(|view| self.is_offered(view) && self.is_bound(view));
            let users: Vec<_> = offered.chain([volume]).filter(|_| self.is_bound(volume)).collect();
            let lists = Access::ALL.map(|access| (access.annotation(), self.client_nodes(volume, &users, access)));
            self.annotate(volume, lists.into()).await?;
        }

        let available = current.filter(|volume| !is_in_maintenance(volume)).and_then(target);
        for view in views {
            if view.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Released") {
                self.delete(view).await?;
                continue;
            }

            let target = available.filter(|_| self.is_offered(view)).map(|(node, name)| format!("{node}/{name}"));
            self.annotate(view, [(VIEW_TARGET, target)].into()).await?;
        }

        Ok(Next::Done)
    }
}

impl AccessController {
    fn is_bound(&self, volume: &PersistentVolume) -> bool {
        owner(volume).and_then(|key| self.claims.get_key(&key)).is_some_and(|claim| are_bound(volume, &claim))
    }

    fn is_offered(&self, view: &PersistentVolume) -> bool {
        let class = self.classes.get("", class_of_volume(view));
        let namespace = owner(view).and_then(|owner| self.namespaces.get("", &owner.namespace));

        class
            .zip(namespace)
            .is_some_and(|(class, namespace)| offered_claim(&class, &namespace).ok() == viewed_claim(view))
    }

    /// The value of the annotation for `access`. `users` are the PVs through which pods can use `volume`.
    fn client_nodes(&self, volume: &PersistentVolume, users: &[&PersistentVolume], access: Access) -> Option<String> {
        let claims = users.iter().filter(|user| Access::of(user) == access).filter_map(|user| owner(user));
        let mut all: Vec<_> =
            claims.flat_map(|claim| self.pods.by_index(&pvc_protection::BY_CLAIM, &claim.to_string())).collect();
        all.retain(|pod| has_started(pod) || !is_in_maintenance(volume));

        let mut nodes: BTreeSet<_> = all.iter().filter_map(|pod| pods::node_name(pod)).collect();
        nodes.retain(|node| Some(*node) != non_empty_value(&volume.metadata, NODE));
        // A pod can name any node, so tenants could otherwise fill the annotation.
        nodes.retain(|node| self.nodes.get("", node).is_some());

        (!nodes.is_empty()).then(|| Vec::from_iter(nodes).join(","))
    }

    async fn annotate(
        &self,
        volume: &PersistentVolume,
        values: BTreeMap<&str, Option<String>>,
    ) -> Result<(), ReconcileError> {
        if values.iter().all(|(key, value)| annotation(&volume.metadata, key) == value.as_deref()) {
            return Ok(());
        }

        let patch = Patch::Merge(json!({"metadata": {"uid": volume.metadata.uid, "annotations": values}}));
        let api = self.context.cluster_api::<PersistentVolume>();
        client::retry::optional(api.patch(&volume.name_any(), &PatchParams::default(), &patch).await)?;
        Ok(())
    }

    async fn delete(&self, view: &PersistentVolume) -> Result<(), ReconcileError> {
        let preconditions = Preconditions { uid: view.uid(), resource_version: view.resource_version() };
        let params = DeleteParams::default().preconditions(preconditions);
        let api = self.context.cluster_api::<PersistentVolume>();
        client::retry::optional(api.delete(&view.name_any(), &params).await)?;
        Ok(())
    }
}
