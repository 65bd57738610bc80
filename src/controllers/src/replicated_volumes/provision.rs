//! Creates a PV for each PVC that the binder has annotated for this provisioner.

use std::sync::Arc;

use client::{EventRecorder, EventType, Index, Informer, ObjectKey};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{ListParams, PostParams};
use objects::pods::CachedPod;
use objects::replicated_volumes::{self as shared, FINALIZER, NODE_LABELS, PORTS, PROVISIONER, Replication};
use objects::volumes::{SELECTED_NODE, annotation, class_of, requested, volume_of};
use serde_json::json;
use tokio::sync::Mutex;

use super::expansion;
use super::placement::Placement;
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::pvc_protection::{BY_CLAIM, claims_of};
use crate::runner::{Next, Reconcile};
use crate::volumes::{allocation, owner};

/// The StorageClass parameter for the directory of the replicas.
const DIRECTORY: &str = "directory";

/// The PVCs that wait for this provisioner, under the empty value.
const WAITING: Index<PersistentVolumeClaim> = Index {
    name: "claims for replicated volumes",
    values: |claim| is_waiting(claim).then(String::new).into_iter().collect(),
};

fn is_waiting(claim: &PersistentVolumeClaim) -> bool {
    annotation(&claim.metadata, "volume.kubernetes.io/storage-provisioner") == Some(PROVISIONER)
        && volume_of(claim).is_none()
        && claim.metadata.deletion_timestamp.is_none()
}

struct Provisioner {
    context: Context,
    /// The storage directory of all nodes. With `None`, each node uses its own.
    storage: Option<String>,
    claims: Informer<PersistentVolumeClaim>,
    classes: Informer<StorageClass>,
    nodes: Informer<Node>,
    pods: Informer<CachedPod>,
    events: EventRecorder,
    /// Ports are allocated one at a time.
    allocation: Mutex<()>,
}

pub(super) fn start(context: &Context, storage: Option<String>, events: &EventRecorder) {
    let informers = &context.informers;
    let (claims, classes, nodes, pods) = (informers.of(), informers.of(), informers.of(), informers.of());
    let (queue, waiting) = (context.queue("replicated-volume-claims"), Informer::clone(&claims));
    context.feed(&claims, &queue, |change| {
        is_waiting(change.object()).then(|| ObjectKey::of(&**change.object())).into_iter().collect()
    });
    context.feed(&nodes, &queue, move |change| {
        let obstacle = |node: &Arc<Node>| shared::obstacle(node, &[], None);
        let claims = waiting.by_index(&WAITING, "");
        let is_changed = |_: &_| change.old().is_none_or(|old| obstacle(old) != obstacle(change.object()));
        claims.iter().filter(is_changed).map(|claim| ObjectKey::of(&**claim)).collect()
    });
    let ready = vec![synced(&claims), synced(&classes), synced(&nodes), synced(&pods)];
    let (events, allocation) = (events.clone(), Mutex::default());
    context.run(
        queue,
        Provisioner { context: context.clone(), storage, claims, classes, nodes, pods, events, allocation },
        ready,
    );
}

impl Reconcile for Provisioner {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(claim) = self.claims.get_key(&key).filter(|claim| is_waiting(claim)) else { return Ok(Next::Done) };
        let class = self.classes.get("", class_of(&claim)).filter(|class| class.provisioner == PROVISIONER);
        let class = class.ok_or_else(|| ReconcileError::Blocked("the PVC's StorageClass does not exist".to_owned()))?;
        let failure = |reason: String| {
            let text = format!("failed to provision volume with StorageClass {:?}: {reason}", class_of(&claim));
            self.events.event(&*claim, EventType::Warning, "ProvisioningFailed", text.clone());
            ReconcileError::Blocked(text)
        };
        check(&claim, &class).map_err(failure)?;

        // A replica has a minimum size, which a quota must allow too.
        if let Some(status) = expansion::missing_allocation(&claim, shared::device_size(requested(&claim).value())) {
            match allocation::patch_status(&self.context, &claim, status).await {
                Err(ReconcileError::Api(kube::Error::Api(refusal))) if refusal.code == 403 => {
                    return Err(failure(refusal.message));
                }
                other => other?,
            }
        }

        let (_turn, api) = (self.allocation.lock().await, self.context.cluster_api::<PersistentVolume>());
        // The informer may lack the last volume.
        let volumes = api.list(&ListParams::default().labels(NODE_LABELS[0])).await?;
        let name = format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default());
        if volumes.iter().any(|volume| volume.metadata.name.as_ref() == Some(&name)) {
            return Ok(Next::Done);
        }
        let record = self.record(&name, &claim, &class, &volumes).map_err(failure)?;
        api.create(&PostParams::default(), &volume(&claim, &class, &record)?).await?;
        let [first, second] = record.nodes();
        let text = format!("Successfully provisioned volume {name} on nodes {first} and {second}");
        self.events.event(&*claim, EventType::Normal, "ProvisioningSucceeded", text);
        Ok(Next::Done)
    }
}

impl Provisioner {
    fn record(
        &self,
        name: &str,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        volumes: &[PersistentVolume],
    ) -> Result<Replication, String> {
        let records: Vec<_> = volumes.iter().filter_map(shared::record).collect();
        let full = || format!("the cluster has reached its limit of {} replicated volumes", PORTS.len());
        let port = shared::free_port(&records).ok_or_else(full)?;
        let key = ObjectKey::of(claim);
        let pods = self.pods.by_index(&BY_CLAIM, &key.to_string());
        // A pod can fail over only to a node that has all of its volumes.
        let siblings: Vec<_> = pods.iter().flat_map(|pod| claims_of(pod)).collect();
        let is_sibling = |other: ObjectKey| other.namespace == key.namespace && siblings.contains(&other.name);
        let sibling = volumes.iter().find(|volume| owner(volume).is_some_and(is_sibling)).and_then(shared::record);
        let preferred = sibling.iter().flat_map(Replication::nodes).chain(annotation(&claim.metadata, SELECTED_NODE));
        let placement = Placement {
            nodes: &self.nodes.list(),
            pods: &pods.iter().map(Arc::as_ref).collect::<Vec<_>>(),
            class: Some(class),
            records: &records,
            preferred: &preferred.collect::<Vec<_>>(),
        };
        let default = self.storage.as_ref().map(|storage| format!("{storage}/replicated"));
        let directory = class.parameters.as_ref().and_then(|all| all.get(DIRECTORY)).cloned().or(default);
        let bytes = shared::device_size(requested(claim).value());
        Ok(Replication::new(name.to_owned(), directory.unwrap_or_default(), port, bytes, placement.choose("")?))
    }
}

/// Fails for a request that replicated volumes cannot meet.
fn check(claim: &PersistentVolumeClaim, class: &StorageClass) -> Result<(), String> {
    let spec = claim.spec.clone().unwrap_or_default();
    let mut parameters = class.parameters.iter().flatten();
    if let Some(mode) = spec.access_modes.iter().flatten().find(|mode| !mode.starts_with("ReadWriteOnce")) {
        Err(format!("the access mode {mode} is not supported: use ReadWriteOnce or ReadWriteOncePod"))
    } else if spec.volume_mode.as_deref() == Some("Block") {
        Err("volumeMode Block is not supported".to_owned())
    } else if spec.data_source_ref.is_some() || spec.data_source.is_some() || spec.selector.is_some() {
        Err("data sources and selectors are not supported".to_owned())
    } else if let Some((name, _)) = parameters.find(|(name, path)| *name != DIRECTORY || !path.starts_with('/')) {
        Err(format!("the parameter {name} is invalid: the only parameter is {DIRECTORY}, an absolute path"))
    } else {
        Ok(())
    }
}

fn volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    record: &Replication,
) -> serde_json::Result<PersistentVolume> {
    let (metadata, spec) = (&claim.metadata, claim.spec.clone().unwrap_or_default());
    let mut volume = json!({
        "metadata": {"name": record.name, "finalizers": [FINALIZER]},
        "spec": {
            "accessModes": spec.access_modes,
            "capacity": {"storage": requested(claim).to_string()},
            "claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": metadata.namespace,
                "name": metadata.name, "uid": metadata.uid},
            "mountOptions": class.mount_options,
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": class.metadata.name,
            "volumeMode": "Filesystem",
        },
    });
    objects::patch::merge_patch(&mut volume, shared::source_patch(record));
    serde_json::from_value(volume)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value};

    #[test]
    fn refuses_what_the_volume_would_not_provide() {
        let error = |spec: Value, parameters: Value| {
            let class = from_value(json!({"provisioner": PROVISIONER, "parameters": parameters})).unwrap();
            check(&from_value(json!({"spec": spec})).unwrap(), &class).err().unwrap_or_default()
        };
        assert_eq!(error(json!({"accessModes": ["ReadWriteOncePod"]}), json!({DIRECTORY: "/mnt/ssd"})), "");
        assert!(error(json!({"accessModes": ["ReadWriteMany"]}), json!({})).contains("ReadWriteMany"));
        assert!(error(json!({"volumeMode": "Block"}), json!({})).contains("Block"));
        assert!(error(json!({"dataSource": {"kind": "VolumeSnapshot", "name": "s"}}), json!({})).contains("sources"));
        assert!(error(json!({}), json!({"numberOfReplicas": "3"})).contains("numberOfReplicas"));
        assert!(error(json!({}), json!({DIRECTORY: "ssd"})).contains("absolute"));
    }
}
