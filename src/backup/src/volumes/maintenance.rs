//! Puts a volume under maintenance, stops its pods, and points it to another node. Every step is idempotent.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use client::Api;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use kube::ResourceExt as _;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use objects::local_volumes::{MAINTENANCE, NODE, is_local, non_empty_value};
use objects::pods::{is_terminal, uses_claim};
use objects::shared_volumes::{is_exported, viewed_claim};
use serde_json::{Value, json};
use transfer::{Operation, PodReference};

use super::inventory::{Listed, Support};
use super::relocation::MOVE;
use super::{Cluster, Volume};

const HOSTNAME: &str = "kubernetes.io/hostname";
/// The annotation in which k3s's provisioner records the node.
const SELECTED_NODE: &str = "local.path.provisioner/selected-node";
const STOP_TIMEOUT: Duration = Duration::from_secs(600);
/// A reader in another namespace must not be able to delay the maintenance of a shared volume.
const READER_GRACE_SECONDS: u32 = 30;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often a patch is repeated after a conflict.
const MAX_ATTEMPTS: usize = 10;

pub(super) fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

pub(super) fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|node| !node.is_empty())
}

/// The merge patch that points a volume to a node and a directory.
pub(super) fn location_patch(volume: &PersistentVolume, node: &Node, path: &str) -> Value {
    let name = node.metadata.name.as_deref();
    let mut patch = json!({"metadata": {"labels": {NODE: name}, "annotations": {SELECTED_NODE: name}}});
    let Some(spec) = &volume.spec else { return patch };
    patch["spec"][if spec.local.is_some() { "local" } else { "hostPath" }] = json!({"path": path});
    if spec.node_affinity.is_some() {
        let hostname = node.metadata.labels.as_ref().and_then(|labels| labels.get(HOSTNAME)).map(String::as_str);
        let term = json!({"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [hostname.or(name)]}]});
        patch["spec"]["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [term]}});
    }
    patch
}

fn check_not_moving(object: &PersistentVolume, volume: &Volume) -> anyhow::Result<()> {
    ensure!(
        non_empty_value(&object.metadata, MOVE).is_none(),
        "volume {volume} is being moved: finish the move with `rk volume move`, or cancel it with --cancel"
    );
    Ok(())
}

impl Cluster {
    /// Describes a volume that a restore can write: a provisioned one, or a static `local` one. `node` is empty if no
    /// node matches a static volume.
    pub(crate) async fn writable(&self, object: &PersistentVolume) -> anyhow::Result<Volume> {
        if let Some(volume) = Volume::from_object(object) {
            return Ok(volume);
        }
        let nodes = Api::<Node>::all(self.client.clone())
            .list(&ListParams::default())
            .await
            .context("cannot list the nodes")?;
        match Listed::new(object, &nodes) {
            Listed { volume, support: Support::Unsupported(why) } => bail!("cannot write volume {volume}: {why}"),
            Listed { volume, support: Support::SeveralNodes } => {
                bail!("cannot write volume {volume}: {}", super::inventory::SEVERAL_NODES)
            }
            Listed { volume, .. } => Ok(volume),
        }
    }

    /// Applies the merge patch that `change` makes for the current object, unless the object changes meanwhile.
    pub(super) async fn update(
        &self,
        name: &str,
        change: &(dyn Fn(&PersistentVolume, &Volume) -> anyhow::Result<Value> + Sync),
    ) -> anyhow::Result<Volume> {
        for _ in 0..MAX_ATTEMPTS {
            let object =
                self.volumes().get(name).await.with_context(|| format!("cannot get PersistentVolume {name}"))?;
            let volume = self.writable(&object).await?;
            let mut patch = change(&object, &volume)?;
            patch["metadata"]["resourceVersion"] = json!(object.metadata.resource_version);
            match self.volumes().patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await {
                Err(error) if client::retry::is_conflict(&error) => {}
                Err(error) => return Err(error).with_context(|| format!("cannot update PersistentVolume {name}")),
                Ok(object) => return self.writable(&object).await.context("an admission webhook changed the volume"),
            }
        }
        bail!("PersistentVolume {name} keeps changing: try again")
    }

    pub(super) async fn node(&self, name: &str) -> anyhow::Result<Option<Node>> {
        Api::<Node>::all(self.client.clone()).get_opt(name).await.with_context(|| format!("cannot get node {name}"))
    }

    pub(super) async fn ready_node(&self, name: &str) -> anyhow::Result<Node> {
        let node = self.node(name).await?.with_context(|| format!("node {name} does not exist"))?;
        ensure!(is_ready(&node), "node {name} is not Ready");
        Ok(node)
    }

    /// The pods that refer to the volume and have not finished.
    pub(super) async fn pods(&self, volume: &Volume) -> anyhow::Result<Vec<Pod>> {
        let Some((namespace, claim)) = &volume.claim else { return Ok(Vec::new()) };
        let api = Api::<Pod>::namespaced(self.client.clone(), namespace);
        let mut pods =
            api.list(&ListParams::default()).await.with_context(|| format!("cannot list the pods in {namespace}"))?;
        pods.retain(|pod| !is_terminal(pod) && uses_claim(pod, claim));
        Ok(pods)
    }

    async fn is_exported(&self, volume: &Volume) -> anyhow::Result<bool> {
        let object = self.volumes().get_opt(&volume.name).await;
        let object = object.with_context(|| format!("cannot get PersistentVolume {}", volume.name))?;

        Ok(object.as_ref().is_some_and(is_exported))
    }

    /// The volume, once with its own PVC and once with the PVC of each read-only view.
    async fn with_views(&self, volume: &Volume) -> anyhow::Result<Vec<Volume>> {
        if volume.claim.is_none() || !self.is_exported(volume).await? {
            return Ok(vec![volume.clone()]);
        }

        let own_claim = volume.claim.as_ref().map(|(namespace, name)| (namespace.as_str(), name.as_str()));
        let objects = self.volumes().list(&ListParams::default()).await.context("cannot list the PersistentVolumes")?;
        let views = objects.into_iter().filter(|object| viewed_claim(object) == own_claim);
        let claims = views.filter_map(|view| view.spec?.claim_ref).map(|claim| claim.namespace.zip(claim.name));

        Ok([volume.claim.clone()].into_iter().chain(claims).map(|claim| Volume { claim, ..volume.clone() }).collect())
    }

    /// Like [`Self::pods`], with the pods of read-only views.
    pub(super) async fn pods_and_readers(&self, volume: &Volume) -> anyhow::Result<Vec<Pod>> {
        let mut pods = Vec::new();
        for user in self.with_views(volume).await? {
            pods.extend(self.pods(&user).await?);
        }
        Ok(pods)
    }

    /// The `namespace/name` of the pods that refer to the volume and have not finished.
    pub async fn pods_using(&self, volume: &Volume) -> anyhow::Result<Vec<String>> {
        let name = |pod: Pod| {
            format!("{}/{}", pod.metadata.namespace.unwrap_or_default(), pod.metadata.name.unwrap_or_default())
        };
        Ok(self.pods_and_readers(volume).await?.into_iter().map(name).collect())
    }

    /// From now on, no pod starts with the volume. Running pods are not affected.
    pub async fn begin_maintenance(&self, volume: &Volume, reason: &str) -> anyhow::Result<()> {
        let change = |object: &PersistentVolume, volume: &Volume| {
            // A node watches only the volumes that have its label, which a static volume otherwise lacks.
            let metadata = json!({"annotations": {MAINTENANCE: reason}, "labels": {NODE: volume.node}});
            check_not_moving(object, volume).map(|()| json!({"metadata": metadata}))
        };
        self.update(&volume.name, &change).await.map(drop)
    }

    pub async fn end_maintenance(&self, volume: &Volume) -> anyhow::Result<()> {
        let change = |object: &PersistentVolume, volume: &Volume| {
            let node = is_local(object).then_some(&volume.node);
            let metadata = json!({"annotations": {MAINTENANCE: null}, "labels": {NODE: node}});
            check_not_moving(object, volume).map(|()| json!({"metadata": metadata}))
        };
        self.update(&volume.name, &change).await.map(drop)
    }

    async fn delete_pod(&self, volume: &Volume, name: &str, uid: &str, grace: Option<u32>) -> anyhow::Result<()> {
        let namespace = volume.claim.as_ref().map(|(namespace, _)| namespace.as_str()).unwrap_or_default();
        let preconditions = Some(Preconditions { uid: Some(uid.to_owned()), resource_version: None });
        let params = DeleteParams { preconditions, grace_period_seconds: grace, ..DeleteParams::default() };
        match Api::<Pod>::namespaced(self.client.clone(), namespace).delete(name, &params).await {
            Err(error) if client::retry::is_not_found(&error) || client::retry::is_conflict(&error) => Ok(()),
            deleted => deleted.with_context(|| format!("cannot delete pod {namespace}/{name}")),
        }
    }

    /// A node could report any UID, so only pods that refer to the volume are deleted.
    pub(super) async fn delete_pods(&self, volume: &Volume, uids: &BTreeSet<String>) -> anyhow::Result<()> {
        for pod in self.pods(volume).await? {
            if let (Some(name), Some(uid)) = (&pod.metadata.name, &pod.metadata.uid)
                && uids.contains(uid)
            {
                self.delete_pod(volume, name, uid, None).await?;
            }
        }
        Ok(())
    }

    /// Deletes the scheduled pods of a shared volume's views, whose mounts are about to become stale. They cannot write, so
    /// nothing waits for them.
    async fn delete_readers(&self, volume: &Volume) -> anyhow::Result<()> {
        for view in self.with_views(volume).await?.iter().filter(|view| view.claim != volume.claim) {
            for pod in self.pods(view).await?.iter().filter(|pod| node_of(pod).is_some()) {
                self.delete_pod(view, &pod.name_any(), &pod.uid().unwrap_or_default(), Some(READER_GRACE_SECONDS))
                    .await?;
            }
        }
        Ok(())
    }

    /// Deletes the pods that have started with a volume under maintenance, and waits until they have stopped. Pods that
    /// only wait for the volume stay. If the volume's own node is not Ready, it is skipped.
    pub async fn stop_pods(&self, volume: &Volume) -> anyhow::Result<()> {
        let is_on_all_nodes = volume.shared || self.is_exported(volume).await?;
        self.delete_readers(volume).await?;

        let mut nodes = BTreeSet::from([volume.node.clone()]);
        if is_on_all_nodes {
            nodes.extend(self.pods(volume).await?.iter().filter_map(node_of).map(str::to_owned));
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        for node in nodes {
            if !volume.shared && !self.node(&node).await?.as_ref().is_some_and(is_ready) {
                continue;
            }
            let (there, mut deleted) = (Volume { node, ..volume.clone() }, BTreeSet::<String>::new());
            loop {
                let pods: Vec<PodReference> = self.call(&there, Operation::ListPods).await?;
                let Some(first) = pods.first() else { break };
                let waiting_for = first.name.as_ref().unwrap_or(&first.uid);
                ensure!(Instant::now() < deadline, "pod {waiting_for} has not stopped within 10 minutes");
                if pods.iter().any(|pod| !deleted.contains(&pod.uid)) {
                    deleted = pods.into_iter().map(|pod| pod.uid).collect();
                    self.delete_pods(volume, &deleted).await?;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Points a volume under maintenance to another node, without copying its data.
    pub async fn reassign(&self, volume: &Volume, node: &str) -> anyhow::Result<Volume> {
        let target = self.ready_node(node).await?;
        let change = |object: &PersistentVolume, volume: &Volume| {
            check_not_moving(object, volume).map(|()| location_patch(object, &target, &volume.path))
        };
        let volume = self.update(&volume.name, &change).await?;
        self.delete_stranded_pods(&volume).await?;
        Ok(volume)
    }

    /// Deletes the pods that are bound to another node than the volume, because they can never start.
    pub(super) async fn delete_stranded_pods(&self, volume: &Volume) -> anyhow::Result<()> {
        let is_exported = self.is_exported(volume).await?;
        for pod in self.pods(volume).await? {
            let Some(node) = node_of(&pod).filter(|node| !volume.shared && *node != volume.node) else { continue };
            // A node that is down cannot confirm the deletion, which a StatefulSet waits for.
            let grace = (!self.node(node).await?.as_ref().is_some_and(is_ready)).then_some(0);
            if is_exported && grace.is_none() {
                continue;
            }

            let (name, uid) = (pod.metadata.name.as_deref(), pod.metadata.uid.as_deref());
            self.delete_pod(volume, name.unwrap_or_default(), uid.unwrap_or_default(), grace).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn affinity_uses_the_hostname_label_and_shared_volumes_get_none() {
        let node = serde_json::from_value(json!({"metadata": {"name": "b", "labels": {HOSTNAME: "host-b"}}})).unwrap();
        let patch =
            |spec: Value| location_patch(&serde_json::from_value(json!({"spec": spec})).unwrap(), &node, "/new");
        let local = patch(json!({"local": {"path": "/old"}, "nodeAffinity": {}}));
        let hosts = local.pointer("/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values");
        assert_eq!(hosts, Some(&json!(["host-b"])));
        assert_eq!(
            (&local["metadata"]["labels"][NODE], &local["spec"]["local"]["path"]),
            (&json!("b"), &json!("/new"))
        );
        assert_eq!(patch(json!({"hostPath": {"path": "/old"}}))["spec"], json!({"hostPath": {"path": "/new"}}));
    }
}
