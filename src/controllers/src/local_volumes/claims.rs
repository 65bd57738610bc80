//! Creates a PV for each PVC that waits for the built-in provisioner. The PV binder and the scheduler annotate the PVC
//! first, and the binder binds the two afterwards.

mod colocation;

use std::sync::Arc;

use client::{Change, EventRecorder, EventType, Index, Informer, ObjectKey};
use k8s_openapi::api::core::v1::{ConfigMap, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{Patch, PatchParams, PostParams};
use objects::local_volumes::{DIRECTORY, NODE, PROVISIONER, capacity, is_local, is_shared, non_empty_value, path};
use objects::nodes::is_ready;
use objects::pods::CachedPod;
use objects::quantity::Quantity;
use objects::snapshots::{self, VolumeSnapshot, VolumeSnapshotContent};
use objects::volumes::{VolumeMatcher, are_bound, awaits_consumer, is_copy, waits_for_consumer};
use serde_json::json;

use super::node_paths::LocalPathConfig;
use super::provision::{DataSource, ProvisionError, ProvisionRequest};
use super::scripts::{self, CONFIG};
use super::{path_pattern, shared};
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};
use crate::snapshots::PVCS_BY_SNAPSHOT;
use crate::volumes::{BY_CLAIM, UNBOUND, owner};

const PROVISIONER_ANNOTATIONS: [&str; 2] =
    ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];
const SELECTED_NODE_ANNOTATION: &str = "volume.kubernetes.io/selected-node";

struct ClaimProvisioner {
    context: Context,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    nodes: Informer<Node>,
    pods: Informer<CachedPod>,
    config: Informer<ConfigMap>,
    /// The volume directory if the configuration names none.
    default_dir: String,
    events: EventRecorder,
}

pub(super) fn start(context: &Context, default_dir: String, events: &EventRecorder) {
    let informers = &context.informers;
    let claims = ClaimProvisioner {
        context: context.clone(),
        claims: informers.of(),
        volumes: informers.of(),
        classes: informers.of(),
        nodes: informers.of(),
        pods: informers.of(),
        config: scripts::config_informer(context),
        default_dir,
        events: events.clone(),
    };
    let queue = context.queue("local-volume-claims");
    context.feed_own(&claims.claims, &queue);
    let all = claims.claims.clone();
    context.feed(&claims.claims, &queue, move |change| waiting_clones(&all, change.object()));
    // The scheduler may have seen the StorageClass before this informer did.
    let seeking = claims.claims.clone();
    context.feed(&claims.classes, &queue, move |change| {
        let waiting = seeking.by_index(&UNBOUND, change.object().metadata.name.as_deref().unwrap_or_default());
        waiting.iter().map(|claim| ObjectKey::of(&**claim)).collect()
    });
    context.feed(&claims.volumes, &queue, |change| match change {
        Change::Deleted(volume) => owner(volume).into_iter().collect(),
        _ => Vec::new(),
    });
    let (own, copies, copying) = (context.clone(), claims.claims.clone(), queue.clone());
    context.spawn(async move {
        own.wait_for_crd::<VolumeSnapshot>().await;
        own.feed(&own.informers.of::<VolumeSnapshot>(), &copying, move |change| awaiting(&copies, change.object()));
    });
    let ready = vec![
        synced(&claims.claims),
        synced(&claims.volumes),
        synced(&claims.classes),
        synced(&claims.nodes),
        synced(&claims.pods),
        synced(&claims.config),
    ];
    context.run(queue, claims, ready);
}

/// The PVCs that wait for a snapshot that is now ready. Enqueuing them cuts short a back-off that may have grown long.
fn awaiting(claims: &Informer<PersistentVolumeClaim>, snapshot: &VolumeSnapshot) -> Vec<ObjectKey> {
    if snapshot.status.as_ref().is_none_or(|status| status.ready_to_use != Some(true)) {
        return Vec::new();
    }
    let begun = claims.by_index(&PVCS_BY_SNAPSHOT, &ObjectKey::of(snapshot).to_string());
    begun.iter().filter(|claim| is_waiting(claim)).map(|claim| ObjectKey::of(&**claim)).collect()
}

/// The waiting PVCs, by the namespace and name of their data source.
const BY_SOURCE: Index<PersistentVolumeClaim> = Index {
    name: "waiting claims by data source",
    values: |claim| {
        let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
        let source = claim.spec.as_ref().and_then(|spec| spec.data_source_ref.as_ref()).filter(|_| is_waiting(claim));
        source.map(|source| ObjectKey::new(namespace, source.name.as_str()).to_string()).into_iter().collect()
    },
};

/// The PVCs that wait until `source` is bound.
fn waiting_clones(claims: &Informer<PersistentVolumeClaim>, source: &PersistentVolumeClaim) -> Vec<ObjectKey> {
    let clones = claims.by_index(&BY_SOURCE, &ObjectKey::of(source).to_string());
    clones.iter().map(|claim| ObjectKey::of(&**claim)).collect()
}

/// Whether the claim may wait for a volume of this provisioner.
pub(super) fn is_waiting(claim: &PersistentVolumeClaim) -> bool {
    let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default();
    volume.is_empty() && claim.metadata.deletion_timestamp.is_none()
}

fn names_provisioner(claim: &PersistentVolumeClaim) -> bool {
    PROVISIONER_ANNOTATIONS.iter().any(|name| non_empty_value(&claim.metadata, name) == Some(PROVISIONER))
}

/// Whether to provision as soon as the scheduler has selected a node, without waiting for the binder's annotation. The
/// binder adds it when binding, which saves a write on the critical path.
pub(crate) fn provisions_early(claim: &PersistentVolumeClaim, class: &StorageClass) -> bool {
    class.provisioner == PROVISIONER
        && waits_for_consumer(class)
        && non_empty_value(&claim.metadata, SELECTED_NODE_ANNOTATION).is_some()
        && claim.spec.as_ref().is_some_and(|spec| spec.data_source_ref.is_none())
}

/// Whether a volume populator fills the PVC. This provisioner handles only PVC and snapshot sources.
fn is_populated(claim: &PersistentVolumeClaim) -> bool {
    claim.spec.as_ref().is_some_and(|spec| spec.data_source_ref.is_some()) && !is_copy(claim)
}

impl Reconcile for ClaimProvisioner {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(claim) = self.claims.get_key(&key).filter(|claim| is_waiting(claim)) else { return Ok(Next::Done) };
        let (class, is_requested) = (self.class_of(&claim), names_provisioner(&claim));
        let Some(class) = class.filter(|class| is_requested || provisions_early(&claim, class)) else {
            let missing = || ReconcileError::Blocked("the PVC's StorageClass does not exist".to_owned());
            return if is_requested { Err(missing()) } else { Ok(Next::Done) };
        };
        if self.has_own(&claim) {
            return Ok(Next::Done);
        }
        let origin = self.origin(&claim).await?;
        // A clone is created on its source's node, whichever node was selected. The scheduler then follows the PV's
        // node affinity.
        let home = origin.as_ref().ok().and_then(|origin| origin.as_ref()).map(|origin| origin.node.clone());
        let home = home.filter(|node| self.nodes.get("", node).is_some());
        let chosen = home.or_else(|| non_empty_value(&claim.metadata, SELECTED_NODE_ANNOTATION).map(str::to_owned));
        if chosen.is_none() && awaits_consumer(&claim, &class) {
            return Ok(Next::Done);
        }
        if is_populated(&claim) {
            // The populator fills a PVC of its own and then hands the PV to this one.
            let text = "Assuming an external populator will provision the volume";
            self.events.event(&*claim, EventType::Normal, "Provisioning", text);
            return Ok(Next::Done);
        }
        let volume = self.volume(&claim, &class, chosen.as_deref(), origin);
        match volume.and_then(|volume| self.check_colocation(&claim, volume)) {
            Ok(volume) => self.create(&claim, &volume).await,
            Err(failure) => self.report_failure(&claim, &class, failure).await,
        }
    }
}

impl ClaimProvisioner {
    fn class_of(&self, claim: &PersistentVolumeClaim) -> Option<Arc<StorageClass>> {
        let old = non_empty_value(&claim.metadata, "volume.beta.kubernetes.io/storage-class");
        let name = old.or_else(|| claim.spec.as_ref()?.storage_class_name.as_deref())?;
        self.classes.get("", name).filter(|class| class.provisioner == PROVISIONER)
    }

    /// Whether a PV for the PVC exists: provisioned earlier or pre-bound by the user.
    fn has_own(&self, claim: &PersistentVolumeClaim) -> bool {
        let own = self.volumes.by_index(&BY_CLAIM, &ObjectKey::of(claim).to_string());
        let seeker = VolumeMatcher::new(claim);
        own.iter().any(|volume| seeker.owns(volume))
    }

    fn volume(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        chosen: Option<&str>,
        origin: Result<Option<DataSource>, String>,
    ) -> Result<PersistentVolume, ProvisionError> {
        let node = chosen.and_then(|name| self.nodes.get("", name));
        if let Some(name) = chosen.filter(|_| node.is_none()) {
            return Err(ProvisionError::ThisNode(format!("node {name} is not in the cluster")));
        }
        let origin = origin?;
        let config = self.config.get(CONFIG.0, CONFIG.1);
        let text = config.as_ref().and_then(|config| config.data.as_ref()?.get("config.json"));
        let places = LocalPathConfig::parse(text.map_or("", String::as_str))?;
        let promised = |directory: &str| self.allocated_bytes(chosen, directory);
        let (node, default) = (node.as_deref(), self.default_dir.as_str());
        let managing_node = if node.is_none() { self.managing_node() } else { None };
        let holder = origin.as_ref().map(|origin| origin.node.clone());
        let volume = ProvisionRequest {
            claim,
            class,
            node,
            managing_node,
            node_paths: &places,
            default,
            allocated_bytes: &promised,
            origin,
        }
        .volume()?;
        let others = self.volumes.list();
        path_pattern::check_overlap(class, &volume, &others)?;
        if !is_shared(&volume) {
            return Ok(volume);
        }
        let is_there = |name: &str| self.nodes.get("", name).is_some();
        shared::assign_node(volume, &others, holder.as_deref(), is_there)
    }

    /// The node that manages a volume on a shared filesystem. A ready node is preferred, because the others wait for it
    /// to create the directory.
    fn managing_node(&self) -> Option<String> {
        let nodes = self.nodes.list();
        nodes.iter().find(|node| is_ready(node)).or(nodes.first())?.metadata.name.clone()
    }

    /// The total capacity of the volumes below a directory on a node.
    fn allocated_bytes(&self, node: Option<&str>, directory: &str) -> i64 {
        let volumes = self.volumes.list();
        let there = volumes.iter().filter(|volume| {
            non_empty_value(&volume.metadata, NODE) == node
                && path(volume).is_some_and(|path| std::path::Path::new(path).starts_with(directory))
        });
        let sizes = there.filter_map(|volume| capacity(volume)?.parse::<Quantity>().ok());
        sizes.fold(0, |sum: i64, size| sum.saturating_add(size.value()))
    }

    /// Resolves the PVC's data source. The inner error says why it is unavailable.
    async fn origin(
        &self,
        claim: &PersistentVolumeClaim,
    ) -> Result<Result<Option<DataSource>, String>, ReconcileError> {
        let Some(source) = claim.spec.as_ref().and_then(|spec| spec.data_source_ref.as_ref()) else {
            return Ok(Ok(None));
        };
        let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
        if source.namespace.as_deref().is_some_and(|other| !other.is_empty() && other != namespace) {
            return Ok(Err("the data source is in another namespace, which is not supported".to_owned()));
        }
        let found = match (source.api_group.as_deref().unwrap_or_default(), source.kind.as_str()) {
            ("", "PersistentVolumeClaim") => self.origin_in_claim(namespace, &source.name),
            (snapshots::GROUP, "VolumeSnapshot") => self.origin_in_snapshot(namespace, &source.name).await?,
            (_, kind) => Err(format!("data sources of kind {kind} are not supported")),
        };
        Ok(found.map(Some))
    }

    fn origin_in_claim(&self, namespace: &str, name: &str) -> Result<DataSource, String> {
        let claim = self.claims.get(namespace, name);
        let claim = claim.ok_or_else(|| format!("source PVC {name} does not exist"))?;
        let volume = claim.spec.as_ref().and_then(|spec| self.volumes.get("", spec.volume_name.as_deref()?));
        let volume = volume.filter(|volume| are_bound(volume, &claim));
        let volume = volume.ok_or_else(|| format!("source PVC {name} is not bound yet"))?;
        let origin = || {
            Some(DataSource {
                dir: path(&volume).filter(|_| is_local(&volume))?.to_owned(),
                node: non_empty_value(&volume.metadata, NODE)?.to_owned(),
                bytes: capacity(&volume)?.parse::<Quantity>().ok()?.value(),
                what: format!("claim {name}"),
            })
        };
        origin().ok_or_else(|| format!("the volume of PVC {name} was not created by this provisioner"))
    }

    async fn origin_in_snapshot(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Result<DataSource, String>, ReconcileError> {
        let snapshot = self.context.api::<VolumeSnapshot>(namespace).get_opt(name).await?;
        let Some(snapshot) = snapshot else { return Ok(Err(format!("snapshot {name} does not exist"))) };
        let status = snapshot.status.clone().filter(|status| status.ready_to_use == Some(true));
        let Some(content) = status.and_then(|status| status.bound_volume_snapshot_content_name) else {
            return Ok(Err(format!("snapshot {name} is not ready")));
        };
        let content = self.context.cluster_api::<VolumeSnapshotContent>().get_opt(&content).await?;
        let is_own = |content: &VolumeSnapshotContent| content.spec.driver == PROVISIONER && content.is_of(&snapshot);
        let origin = content.filter(is_own).and_then(|content| {
            Some(DataSource {
                dir: non_empty_value(&content.metadata, DIRECTORY)?.to_owned(),
                node: non_empty_value(&content.metadata, NODE)?.to_owned(),
                bytes: content.status.as_ref()?.restore_size.unwrap_or_default(),
                what: format!("snapshot {name}"),
            })
        });
        Ok(origin.ok_or_else(|| format!("snapshot {name} was not created by this provisioner")))
    }

    async fn create(&self, claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Result<Next, ReconcileError> {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        match self.context.cluster_api::<PersistentVolume>().create(&PostParams::default(), volume).await {
            Ok(_) => {
                let text = format!("Successfully provisioned volume {name}");
                self.events.event(claim, EventType::Normal, "ProvisioningSucceeded", text);

                if let Some(text) = self.config.get(CONFIG.0, CONFIG.1).and_then(|config| scripts::warning(&config)) {
                    tracing::warn!(volume = name, "{text}");
                    self.events.event(claim, EventType::Warning, "ConfigIgnored", text);
                }
                Ok(Next::Done)
            }
            Err(error) if client::retry::is_already_exists(&error) => Ok(Next::Done),
            Err(error) => Err(error.into()),
        }
    }

    /// Records why provisioning failed. If another node may fit, clears the selected node so that the scheduler
    /// retries.
    async fn report_failure(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        failure: ProvisionError,
    ) -> Result<Next, ReconcileError> {
        let (meta, class) = (&claim.metadata, class.metadata.name.as_deref().unwrap_or_default());
        let text = format!("failed to provision volume with StorageClass \"{class}\": {failure}");
        self.events.event(claim, EventType::Warning, "ProvisioningFailed", text.clone());
        if matches!(failure, ProvisionError::ThisNode(_)) && non_empty_value(meta, SELECTED_NODE_ANNOTATION).is_some() {
            let patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version,
                                            "annotations": {SELECTED_NODE_ANNOTATION: null}}});
            let api = self.context.api::<PersistentVolumeClaim>(meta.namespace.as_deref().unwrap_or_default());
            let name = meta.name.as_deref().unwrap_or_default();
            client::retry::optional(api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
            return Ok(Next::Done);
        }
        // Retry: the configuration, class or source may change without any event for the PVC.
        Err(ReconcileError::Blocked(text))
    }
}

#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
    use objects::volumes::is_ready;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;
    use crate::local_volumes::provision::tests::{claim, class, node};

    /// A claim whose node the scheduler has chosen.
    fn chosen() -> PersistentVolumeClaim {
        let mut claim = claim("1Gi");
        claim.spec.as_mut().unwrap().storage_class_name = Some("local-path".to_owned());
        claim.metadata.annotations = Some([(SELECTED_NODE_ANNOTATION.to_owned(), "edge-1".to_owned())].into());
        claim
    }

    #[tokio::test]
    async fn a_claim_gets_its_volume_once_its_node_is_chosen() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        start(&context, "/v".to_owned(), &context.recorder(PROVISIONER));
        fake.put(&class()).unwrap();
        fake.put(&node("edge-1")).unwrap();
        let mut claim = claim("1Gi");
        claim.spec.as_mut().unwrap().storage_class_name = Some("local-path".to_owned());
        let mut annotations =
            std::collections::BTreeMap::from([(PROVISIONER_ANNOTATIONS[0].to_owned(), PROVISIONER.to_owned())]);
        claim.metadata.annotations = Some(annotations.clone());
        let mut other = claim.clone();
        other.metadata.name = Some("waits".to_owned());
        other.metadata.uid = Some("u2".to_owned());
        fake.put(&other).unwrap();
        annotations.insert(SELECTED_NODE_ANNOTATION.to_owned(), "edge-1".to_owned());
        claim.metadata.annotations = Some(annotations);
        fake.put(&claim).unwrap();
        let volumes = fake.wait_for(|fake| Some(fake.list::<PersistentVolume>()).filter(|all| !all.is_empty())).await;
        let volumes = volumes.expect("a volume is made");
        assert_eq!(volumes.len(), 1);
        assert_eq!(non_empty_value(&volumes[0].metadata, NODE), Some("edge-1"));
        stop.cancel();
    }

    #[tokio::test]
    async fn a_claim_whose_node_is_chosen_is_bound_by_two_writes() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        fake.put(&class()).unwrap();
        fake.put(&node("edge-1")).unwrap();
        fake.put(&chosen()).unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let config = Config { local_storage: Some("/v".to_owned()), ..config };
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        start(&context, "/v".to_owned(), &context.recorder(PROVISIONER));
        crate::volumes::start(&context);
        let bound = |fake: &FakeApi| fake.list::<PersistentVolumeClaim>().into_iter().find(is_ready);
        let bound = fake.wait_for(bound).await.expect("a bound claim");
        assert!(PROVISIONER_ANNOTATIONS.iter().all(|name| non_empty_value(&bound.metadata, name) == Some(PROVISIONER)));
        let told = bound.status.and_then(|status| status.conditions).unwrap_or_default();
        assert_eq!(told.iter().map(|condition| condition.type_.as_str()).collect::<Vec<_>>(), ["Unused"]);
        let mut writes = fake.writes();
        writes.retain(|write| write.contains("/persistentvolumeclaims/"));
        assert_eq!(writes.len(), 2, "{writes:?}");
        stop.cancel();
    }

    #[tokio::test]
    async fn provisions_when_class_appears_after_node_selection() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        fake.put(&node("edge-1")).unwrap();
        fake.put(&chosen()).unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        start(&context, "/v".to_owned(), &context.recorder(PROVISIONER));
        let claims = context.informers.of::<PersistentVolumeClaim>();
        assert!(claims.until("shop", "data", |_| true).await);
        context.informers.of::<StorageClass>().synced().await;
        fake.put(&class()).unwrap();
        let made = fake.wait_for(|fake| fake.list::<PersistentVolume>().pop()).await;
        assert!(made.is_some());
        stop.cancel();
    }

    #[tokio::test(start_paused = true)]
    async fn does_not_provision_while_pvc_has_a_volume() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        fake.put(&class()).unwrap();
        fake.put(&node("edge-1")).unwrap();
        let spec = json!({"hostPath": {"path": "/old"}, "capacity": {"storage": "1Gi"},
                          "claimRef": {"namespace": "shop", "name": "data"}});
        let kept = json!({"metadata": {"name": "kept"}, "spec": spec});
        fake.put(&serde_json::from_value::<PersistentVolume>(kept).unwrap()).unwrap();
        fake.put(&chosen()).unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        start(&context, "/v".to_owned(), &context.recorder(PROVISIONER));
        let is_made = |volume: &PersistentVolume| volume.metadata.name.as_deref() != Some("kept");
        let made = |fake: &FakeApi| fake.list::<PersistentVolume>().into_iter().find(is_made);
        assert!(fake.wait_for(made).await.is_none());
        fake.delete::<PersistentVolume>("", "kept").unwrap();
        assert!(fake.wait_for(made).await.is_some());
        stop.cancel();
    }

    #[tokio::test(start_paused = true)]
    async fn clone_is_created_on_source_node_and_bound_after_the_copy() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        fake.put(&class()).unwrap();
        ["edge-1", "edge-2"].iter().for_each(|name| fake.put(&node(name)).unwrap());
        let mut source = claim("1Gi");
        (source.metadata.name, source.metadata.uid) = (Some("source".to_owned()), Some("s".to_owned()));
        source.spec.as_mut().unwrap().volume_name = Some("pv".to_owned());
        let owner = json!({"namespace": source.metadata.namespace, "name": "source", "uid": "s"});
        let meta = json!({"name": "pv", "labels": {NODE: "edge-2"},
                          "annotations": {objects::local_volumes::PROVISIONED_BY: PROVISIONER}});
        let spec = json!({"local": {"path": "/v/pv"}, "capacity": {"storage": "1Gi"}, "claimRef": owner});
        let volume = serde_json::from_value::<PersistentVolume>(json!({"metadata": meta, "spec": spec})).unwrap();
        fake.put(&volume).unwrap();
        fake.put(&source).unwrap();
        let mut copy = claim("1Gi");
        copy.metadata.annotations = Some([(PROVISIONER_ANNOTATIONS[0].to_owned(), PROVISIONER.to_owned())].into());
        let spec = copy.spec.as_mut().unwrap();
        spec.storage_class_name = Some("local-path".to_owned());
        let source = json!({"kind": "PersistentVolumeClaim", "name": "source"});
        spec.data_source_ref = serde_json::from_value(source).unwrap();
        fake.put(&copy).unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        start(&context, "/v".to_owned(), &context.recorder(PROVISIONER));
        let is_made = |volume: &PersistentVolume| volume.metadata.name.as_deref() != Some("pv");
        let made = fake.wait_for(|fake| fake.list::<PersistentVolume>().into_iter().find(is_made)).await;
        let mut made = made.expect("a volume");
        assert_eq!(non_empty_value(&made.metadata, NODE), Some("edge-2"));

        crate::volumes::start(&context);
        let bound = |fake: &FakeApi| fake.get::<PersistentVolumeClaim>("shop", "data").filter(is_ready);
        assert!(fake.wait_for(bound).await.is_none());

        made.metadata.resource_version = None;
        made.metadata.annotations.as_mut().unwrap().insert(objects::local_volumes::SIZE.into(), "1Gi".into());
        fake.put(&made).unwrap();
        assert!(fake.wait_for(bound).await.is_some());
        stop.cancel();
    }

    #[tokio::test]
    async fn ready_snapshot_enqueues_its_pvcs() {
        let fake = FakeApi::new();
        let copy = |name: &str, volume: Option<&str>| {
            let source = json!({"apiGroup": snapshots::GROUP, "kind": "VolumeSnapshot", "name": "s"});
            let meta = json!({"name": name, "namespace": "shop", "uid": name});
            let claim = json!({"metadata": meta, "spec": {"dataSource": source, "volumeName": volume}});
            serde_json::from_value::<PersistentVolumeClaim>(claim).unwrap()
        };
        fake.put(&copy("has", Some("pv"))).unwrap();
        fake.put(&copy("waits", None)).unwrap();
        let informers = Informers::new(fake.client());
        let claims = informers.of::<PersistentVolumeClaim>();
        claims.synced().await;
        let snapshot = |ready: bool| {
            let meta = json!({"name": "s", "namespace": "shop"});
            let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
            let snapshot = json!({"metadata": meta, "spec": spec, "status": {"readyToUse": ready}});
            serde_json::from_value::<VolumeSnapshot>(snapshot).unwrap()
        };
        assert!(awaiting(&claims, &snapshot(false)).is_empty());
        assert_eq!(awaiting(&claims, &snapshot(true)), [ObjectKey::new("shop", "waits")]);
    }

    #[test]
    fn leaves_other_data_sources_to_populators() {
        let of = |group: Option<&str>, kind: &str| {
            let mut claim = claim("1Gi");
            let source = json!({"apiGroup": group, "kind": kind, "name": "s"});
            claim.spec.as_mut().unwrap().data_source_ref = serde_json::from_value(source).unwrap();
            is_populated(&claim)
        };
        assert!(!is_populated(&claim("1Gi")) && !of(None, "PersistentVolumeClaim"));
        assert!(!of(Some(snapshots::GROUP), "VolumeSnapshot") && of(Some("volsync.backube"), "ReplicationDestination"));
    }
}
