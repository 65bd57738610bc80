//! The attach/detach controller. It creates and deletes `VolumeAttachment` objects for the CSI volumes of each node's
//! pods; the driver's external-attacher does the work.
//!
//! A node mounts a volume only after it appears in `status.volumesAttached`, and lists what it has mounted or is about
//! to mount in `volumesInUse`. A volume in use is detached only if the node has been unreachable or deleted for six
//! minutes, or is marked out of service.
//!
//! The queue key is the node name. Inline volumes and drivers without `attachRequired` are skipped.

mod in_flight;
mod plan;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use client::retry::{is_already_exists, optional};
use client::{Change, EventRecorder, Index, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec};
use kube::api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams};
use objects::pods::CachedPod;
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;
use tokio::time::Instant;

use self::in_flight::InFlightAttachments;
use self::plan::{AttachPlan, DesiredAttachment, NodeSnapshot};
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::expectations::RECHECK_DELAY;
use crate::pods;
use crate::pvc_protection::{BY_CLAIM, claims_of};
use crate::runner::{Next, Reconcile};

const BY_NODE: Index<VolumeAttachment> =
    Index { name: "attachments of nodes", values: |attachment| vec![attachment.spec.node_name.clone()] };
const BY_VOLUME: Index<VolumeAttachment> = Index {
    name: "attachments of volumes",
    values: |attachment| attachment.spec.source.persistent_volume_name.iter().cloned().collect(),
};

/// In-memory state of a node's attachments, by name. Losing it only restarts a timeout or repeats an event.
#[derive(Default)]
struct NodeState {
    unneeded: HashMap<String, Instant>,
    last_events: HashMap<String, String>,
    /// The node as it was last seen.
    node: Option<Arc<Node>>,
}

struct Controller {
    context: Context,
    events: EventRecorder,
    nodes: Informer<Node>,
    pods: Informer<CachedPod>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    attachments: Informer<VolumeAttachment>,
    drivers: Informer<CSIDriver>,
    /// By node.
    node_states: Mutex<HashMap<String, NodeState>>,
    in_flight: InFlightAttachments,
}

pub(crate) fn start(context: &Context) {
    let informers = &context.informers;
    let (nodes, pods) = (informers.of::<Node>(), informers.of::<CachedPod>());
    let (claims, volumes) = (informers.of::<PersistentVolumeClaim>(), informers.of::<PersistentVolume>());
    let (attachments, drivers) = (informers.of::<VolumeAttachment>(), informers.of::<CSIDriver>());
    let queue = context.queue("attach-detach");
    context.feed_own(&nodes, &queue);
    // Reconciling a node scans all its pods, so enqueue it only for pods that may need an attachment.
    context.feed_pods(&queue, |change| {
        let pod = change.object();
        let node = pods::node_name(pod).filter(|_| !claims_of(pod).is_empty());
        node.map(ObjectKey::cluster).into_iter().collect()
    });
    let (all, bound) = (pods.clone(), volumes.clone());
    context.feed(&claims, &queue, move |change| {
        let claim = change.object();
        // A PV that is not cached yet triggers its own event later.
        let volume = claim.spec.as_ref().and_then(|spec| bound.get("", spec.volume_name.as_deref()?));
        let is_attached = volume.is_some_and(|volume| DesiredAttachment::from_volume(&volume).is_some());
        if is_attached { users(&all, &ObjectKey::of(&**claim)) } else { Vec::new() }
    });
    let all = pods.clone();
    context.feed(&volumes, &queue, move |change| {
        let volume = change.object();
        DesiredAttachment::from_volume(volume).map(|_| users_of_volume(&all, volume)).unwrap_or_default()
    });
    let (all, bound) = (pods.clone(), volumes.clone());
    context.feed(&attachments, &queue, move |change| {
        let spec = &change.object().spec;
        let mut keys = vec![ObjectKey::cluster(&spec.node_name)];
        // Another node may be waiting for this volume.
        if matches!(change, Change::Deleted(_))
            && let Some(volume) = spec.source.persistent_volume_name.as_ref().and_then(|name| bound.get("", name))
        {
            keys.extend(users_of_volume(&all, &volume));
        }
        keys
    });
    let all = nodes.clone();
    context.feed(&drivers, &queue, move |_| all.list().iter().map(|node| ObjectKey::of(&**node)).collect());
    let ready =
        vec![synced(&nodes), synced(&pods), synced(&claims), synced(&volumes), synced(&attachments), synced(&drivers)];
    let events = context.recorder("attachdetach-controller");
    let (own, node_states, in_flight) = (context.clone(), Mutex::default(), InFlightAttachments::default());
    let controller =
        Controller { context: own, events, nodes, pods, claims, volumes, attachments, drivers, node_states, in_flight };
    context.run(queue, controller, ready);
}

/// The nodes whose pods use the claim.
fn users(pods: &Informer<CachedPod>, claim: &ObjectKey) -> Vec<ObjectKey> {
    let users = pods.by_index(&BY_CLAIM, &claim.to_string());
    users.iter().filter_map(|pod| pods::node_name(pod)).map(ObjectKey::cluster).collect()
}

fn users_of_volume(pods: &Informer<CachedPod>, volume: &PersistentVolume) -> Vec<ObjectKey> {
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let key = claim.map(|claim| {
        ObjectKey::new(claim.namespace.clone().unwrap_or_default(), claim.name.clone().unwrap_or_default())
    });
    key.map(|key| users(pods, &key)).unwrap_or_default()
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let node = self.nodes.get_key(&key);
        let needs = self.desired_attachments(&key.name);
        let attachments = self.attachments.by_index(&BY_NODE, &key.name);
        if needs.is_empty()
            && attachments.is_empty()
            && node.as_deref().is_none_or(|node| !plan::has_attached_volumes(node))
        {
            self.node_states().remove(&key.name);
            return Ok(Next::Done);
        }
        let waited = self.unneeded_durations(&key.name, &needs, &attachments);
        let last = self.last_known_node(&key.name, node.as_ref());
        let view = NodeSnapshot {
            node: node.as_deref(),
            last: last.as_deref(),
            name: &key.name,
            needs: &needs,
            attachments: &attachments,
            waited: &waited,
            now: Timestamp::now(),
        };
        let plan = plan::decide(&view);
        self.record_events(&key.name, &needs, &plan);
        if let (Some(node), Some(attached)) = (&node, &plan.attached) {
            self.update_volumes_attached(node, attached).await?;
        }
        let (mut again, mut refused) = (plan.requeue_after, None);
        for name in &plan.detach {
            tracing::info!(node = %key.name, attachment = %name, "detaching a volume");
            let gone = self.context.cluster_api::<VolumeAttachment>().delete(name, &DeleteParams::default()).await;
            // Continue with the node's other volumes.
            refused = optional(gone).err().map(ReconcileError::from).or(refused);
        }
        for name in &plan.attach {
            let Some(need) = needs.get(name) else { continue };
            match self.attach(&key.name, name, need).await {
                Ok(true) => {}
                Ok(false) => again = again.into_iter().chain([RECHECK_DELAY]).min(),
                Err(error) => refused = Some(error),
            }
        }
        refused.map_or_else(|| Ok(again.map_or(Next::Done, Next::After)), Err)
    }
}

impl Controller {
    fn node_states(&self) -> MutexGuard<'_, HashMap<String, NodeState>> {
        self.node_states.lock()
    }

    /// The current Node, or its last known state if it was deleted.
    fn last_known_node(&self, name: &str, node: Option<&Arc<Node>>) -> Option<Arc<Node>> {
        let mut nodes = self.node_states();
        let memory = nodes.entry(name.to_owned()).or_default();
        if node.is_some() {
            memory.node = node.cloned();
        }
        memory.node.clone()
    }

    /// How long each attachment has been unneeded.
    fn unneeded_durations(
        &self,
        node: &str,
        needs: &BTreeMap<String, DesiredAttachment>,
        attachments: &[Arc<VolumeAttachment>],
    ) -> HashMap<String, Duration> {
        let now = Instant::now();
        let mut nodes = self.node_states();
        let memory = nodes.entry(node.to_owned()).or_default();
        memory.last_events.retain(|name, _| needs.contains_key(name));
        let names = attachments.iter().map(|attachment| plan::name_of(attachment).to_owned());
        let unneeded: HashMap<String, Instant> = names
            .filter(|name| !needs.contains_key(name))
            .map(|name| {
                let since = memory.unneeded.get(&name).copied().unwrap_or(now);
                (name, since)
            })
            .collect();
        memory.unneeded.clone_from(&unneeded);
        unneeded.into_iter().map(|(name, since)| (name, now - since)).collect()
    }

    /// The attachments that the node's pods need, by VolumeAttachment name.
    fn desired_attachments(&self, node: &str) -> BTreeMap<String, DesiredAttachment> {
        let mut needs: BTreeMap<String, DesiredAttachment> = BTreeMap::new();
        for pod in self.pods.bound_to(node).into_iter().filter(|pod| !pods::is_terminal(pod)) {
            let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
            for volume in claims_of(&pod).iter().filter_map(|claim| self.volume(namespace, claim)) {
                let Some(need) = DesiredAttachment::from_volume(&volume) else { continue };
                let rules = self.drivers.get("", &need.driver);
                if rules.is_some_and(|driver| driver.spec.attach_required == Some(false)) {
                    continue;
                }
                needs.entry(need.attachment(node)).or_insert(need).pods.push(pod.clone());
            }
        }
        for need in needs.values_mut().filter(|need| need.exclusive) {
            let others = self.attachments.by_index(&BY_VOLUME, &need.volume);
            need.elsewhere =
                others.iter().map(|other| other.spec.node_name.clone()).filter(|name| name != node).collect();
        }
        needs
    }

    /// The PV that the PVC is bound to, if each refers to the other.
    fn volume(&self, namespace: &str, claim: &str) -> Option<Arc<PersistentVolume>> {
        let claim = self.claims.get(namespace, claim)?;
        let volume = self.volumes.get("", claim.spec.as_ref()?.volume_name.as_deref()?)?;
        let owner = volume.spec.as_ref()?.claim_ref.as_ref()?;
        (owner.uid.is_some() && owner.uid == claim.metadata.uid).then_some(volume)
    }

    /// Whether an exclusive volume is being attached to another node right now.
    fn loses_attach_race(&self, node: &str, need: &DesiredAttachment) -> bool {
        let look = || {
            // Read the revision first, so that the attachments are at least that recent.
            let observed = self.attachments.observed();
            let all = self.attachments.by_index(&BY_VOLUME, &need.volume);
            (observed, all.iter().any(|other| other.spec.node_name != node))
        };
        need.exclusive && !self.in_flight.begin(&need.volume, node, look)
    }

    /// Returns false if another node won the race.
    async fn attach(&self, node: &str, name: &str, need: &DesiredAttachment) -> Result<bool, ReconcileError> {
        if self.loses_attach_race(node, need) {
            return Ok(false);
        }
        let source = VolumeAttachmentSource {
            persistent_volume_name: Some(need.volume.clone()),
            ..VolumeAttachmentSource::default()
        };
        let attachment = VolumeAttachment {
            metadata: ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() },
            spec: VolumeAttachmentSpec { attacher: need.driver.clone(), node_name: node.to_owned(), source },
            status: None,
        };
        let made = self.context.cluster_api::<VolumeAttachment>().create(&PostParams::default(), &attachment).await;
        let revision = made.as_ref().ok().and_then(|made| made.metadata.resource_version.as_deref()?.parse().ok());
        self.in_flight.end(&need.volume, revision);
        match made {
            Err(error) if !is_already_exists(&error) => Err(error.into()),
            _ => Ok(true),
        }
    }

    /// Updates `status.volumesAttached`. Fails with a conflict if the Node has changed, because it may have started to
    /// use a volume.
    async fn update_volumes_attached(&self, node: &Node, attached: &[String]) -> Result<(), ReconcileError> {
        let attached: Vec<_> = attached.iter().map(|name| json!({"name": name, "devicePath": ""})).collect();
        let patch = json!({"metadata": {"resourceVersion": node.metadata.resource_version},
                           "status": {"volumesAttached": attached}});
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let api = self.context.cluster_api::<Node>();
        api.patch_status(name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        Ok(())
    }

    /// Records an event on the pods when an attachment's state changes.
    fn record_events(&self, node: &str, needs: &BTreeMap<String, DesiredAttachment>, plan: &AttachPlan) {
        for (name, news) in &plan.outcomes {
            let Some(need) = needs.get(name) else { continue };
            let users = self.pods_of(need);
            let (kind, reason, text) = news.event(need, &users);
            let known =
                self.node_states().entry(node.to_owned()).or_default().last_events.insert(name.clone(), text.clone());
            if known.as_ref() == Some(&text) {
                continue;
            }
            for pod in &need.pods {
                self.events.event(&**pod, kind, reason, text.clone());
            }
        }
    }

    /// Pods that use the volume on other nodes.
    fn pods_of(&self, need: &DesiredAttachment) -> Vec<Arc<CachedPod>> {
        let claim = self.volumes.get("", &need.volume).and_then(|volume| volume.spec.as_ref()?.claim_ref.clone());
        let Some(claim) = claim.filter(|_| !need.elsewhere.is_empty()) else { return Vec::new() };
        let key = ObjectKey::new(claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default());
        let mut users = self.pods.by_index(&BY_CLAIM, &key.to_string());
        users.retain(|pod| pods::node_name(pod).is_some_and(|node| need.elsewhere.iter().any(|other| other == node)));
        users
    }
}

/// Attach and detach against the fake API server, with the test acting as external-attacher.
#[cfg(test)]
mod tests {
    use client::testing::{Failure, FakeApi};
    use client::{Api, Informers};
    use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
    use k8s_openapi::api::storage::v1::{VolumeAttachment, VolumeAttachmentStatus};
    use kube::api::DeleteParams;
    use objects::pods::CachedPod;
    use serde_json::{Value, from_value, json};
    use tokio_util::sync::CancellationToken;

    use crate::Config;
    use crate::context::Context;

    /// Creates a PVC and its bound PV with this CSI volume handle.
    fn bound(fake: &FakeApi, name: &str, volume: &str, handle: &str) {
        let claim = json!({"metadata": {"name": name, "namespace": "ns"}, "spec": {"volumeName": volume},
                       "status": {"phase": "Bound"}});
        fake.put(&from_value::<PersistentVolumeClaim>(claim).unwrap()).unwrap();
        let uid = fake.get::<PersistentVolumeClaim>("ns", name).unwrap().metadata.uid;
        let volume = json!({"metadata": {"name": volume}, "spec": {"accessModes": ["ReadWriteOnce"],
        "claimRef": {"namespace": "ns", "name": name, "uid": uid}, "csi": {"driver": "d", "volumeHandle": handle}}});
        fake.put(&from_value::<PersistentVolume>(volume).unwrap()).unwrap();
    }

    fn pod(fake: &FakeApi, name: &str, node: &str, claim: &str) {
        let pod = json!({"metadata": {"name": name, "namespace": "ns"}, "status": {"phase": "Pending"},
        "spec": {"nodeName": node, "containers": [], "volumes": [
            {"name": "v", "persistentVolumeClaim": {"claimName": claim}}]}});
        fake.put(&from_value::<CachedPod>(pod).unwrap()).unwrap();
    }

    fn node(fake: &FakeApi, name: &str) {
        let ready = json!([{"type": "Ready", "status": "True"}]);
        let node = json!({"metadata": {"name": name}, "status": {"conditions": ready}});
        fake.put(&from_value::<Node>(node).unwrap()).unwrap();
    }

    /// The driver's attacher does its work on the node.
    async fn attach(fake: &FakeApi, node: &str) {
        let made =
            |fake: &FakeApi| fake.list::<VolumeAttachment>().into_iter().find(|object| object.spec.node_name == node);
        let mut object = fake.wait_for(made).await.expect("an attachment");
        object.status = Some(VolumeAttachmentStatus { attached: true, ..VolumeAttachmentStatus::default() });
        fake.put(&object).unwrap();
    }

    fn attached(fake: &FakeApi, node: &str) -> Vec<String> {
        let status = fake.get::<Node>("", node).and_then(|node| node.status).unwrap_or_default();
        status.volumes_attached.into_iter().flatten().map(|volume| volume.name).collect()
    }

    fn start(fake: &FakeApi) {
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        super::start(&Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new()));
    }

    #[tokio::test]
    async fn failed_attachment_does_not_block_others() {
        let fake = FakeApi::new();
        node(&fake, "a");
        for name in ["one", "two"] {
            bound(&fake, name, name, name);
            pod(&fake, name, "a", name);
        }
        fake.fail_once("POST", "/volumeattachments", Failure::new(500, "InternalError", "a webhook does not answer"));
        start(&fake);
        let both = |fake: &FakeApi| Some(fake.list::<VolumeAttachment>()).filter(|all| all.len() == 2);
        let mut both = fake.wait_for(both).await.expect("both in the end");
        both.sort_by_key(|object| object.metadata.resource_version.as_ref().and_then(|text| text.parse::<u64>().ok()));
        // Volumes are attached in name order, and the first request was rejected.
        assert!(both[0].metadata.name > both[1].metadata.name, "the other waited for the next try");
    }

    #[tokio::test]
    async fn volume_moves_after_old_node_unmounts() {
        let fake = FakeApi::new();
        start(&fake);
        bound(&fake, "data", "pv", "h");
        node(&fake, "a");
        node(&fake, "b");
        pod(&fake, "one", "a", "data");
        attach(&fake, "a").await;
        fake.wait_for(|fake| (attached(fake, "a") == ["kubernetes.io/csi/d^h"]).then_some(())).await.expect("told");

        let use_it = |names: Value| {
            let mut node = fake.get::<Node>("", "a").unwrap();
            node.status.as_mut().unwrap().volumes_in_use = from_value(names).unwrap();
            fake.put(&node).unwrap();
        };
        use_it(json!(["kubernetes.io/csi/d^h"]));
        pod(&fake, "two", "b", "data");
        let pods: Api<CachedPod> = Api::namespaced(fake.client(), "ns");
        pods.delete("one", &DeleteParams::default().grace_period(0)).await.unwrap();
        let warned = |fake: &FakeApi| {
            let events = fake.list::<k8s_openapi::api::core::v1::Event>();
            events.into_iter().find(|event| event.reason.as_deref() == Some("FailedAttachVolume"))
        };
        let event = fake.wait_for(warned).await.expect("an event");
        assert!(event.message.unwrap().starts_with("Multi-Attach error for volume \"pv\" "));
        assert_eq!(fake.list::<VolumeAttachment>().len(), 1);

        use_it(Value::Null);
        attach(&fake, "b").await;
        fake.wait_for(|fake| (attached(fake, "b").len() == 1).then_some(())).await.expect("moved");
        assert!(attached(&fake, "a").is_empty());
    }
}
