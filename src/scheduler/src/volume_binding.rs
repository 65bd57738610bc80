//! Tracks pods that are assumed on a node and wait for volume binding. Their PVs are reserved while other pods are
//! scheduled, and each PVC or PV change updates their progress. No I/O: the time is a parameter.

use crate::state::{Cluster, PodInfo};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use objects::selector::node_selector_matches;
use objects::volumes::{SELECTED_NODE, annotation, belongs_to, is_ready, volume_of};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// Upstream's timeout before the pod is rescheduled.
const BIND_TIMEOUT: SignedDuration = SignedDuration::from_mins(10);

/// A PVC that must be bound before its pod.
#[derive(Debug, Clone)]
pub(crate) struct VolumeBinding {
    pub(crate) claim: Arc<PersistentVolumeClaim>,
    /// The matched PV. `None` means that it is provisioned for the pod's node.
    pub(crate) volume: Option<Arc<PersistentVolume>>,
}

impl VolumeBinding {
    fn uid(&self) -> &str {
        self.claim.metadata.uid.as_deref().unwrap_or_default()
    }

    fn key(&self) -> (String, String) {
        let meta = &self.claim.metadata;
        (meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default())
    }
}

/// An assumed pod and the volume bindings that it waits for.
#[derive(Debug)]
pub(crate) struct PodBinding {
    pub(crate) pod: Arc<PodInfo>,
    pub(crate) node: String,
    pub(crate) volume_bindings: Vec<VolumeBinding>,
    /// The resource versions of the binding writes, once they are done.
    pub(crate) written: Option<Vec<u64>>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BindProgress {
    Waiting,
    Done,
    Failed(String),
}

impl PodBinding {
    /// The progress of the bindings. Objects older than the scheduler's own writes are ignored.
    pub(crate) fn progress(&self, cluster: &Cluster) -> BindProgress {
        let Some(written) = &self.written else { return BindProgress::Waiting };
        let steps = self
            .volume_bindings
            .iter()
            .zip(written)
            .map(|(volume_binding, revision)| self.step(volume_binding, *revision, cluster));
        let mut all = BindProgress::Done;
        for step in steps {
            match step {
                BindProgress::Done => {}
                BindProgress::Waiting => all = BindProgress::Waiting,
                BindProgress::Failed(why) => return BindProgress::Failed(why),
            }
        }
        all
    }

    fn step(&self, volume_binding: &VolumeBinding, written: u64, cluster: &Cluster) -> BindProgress {
        let (namespace, name) = volume_binding.key();
        let same = |claim: &&Arc<PersistentVolumeClaim>| claim.metadata.uid == volume_binding.claim.metadata.uid;
        let Some(claim) = cluster.claims.get(&(namespace, name.clone())).filter(same) else {
            return BindProgress::Failed(format!("persistentvolumeclaim {name:?} not found"));
        };
        if let Some(chosen) = &volume_binding.volume {
            let chosen = chosen.metadata.name.as_deref().unwrap_or_default();
            let Some(volume) = cluster.volumes.get(chosen) else {
                return BindProgress::Failed(format!("persistentvolume {chosen:?} not found"));
            };
            if revision(volume.metadata.resource_version.as_ref()) < written {
                return BindProgress::Waiting;
            }
            if !belongs_to(volume, claim) {
                return BindProgress::Failed(format!("ClaimRef got reset for pv {chosen:?}"));
            }
        } else if revision(claim.metadata.resource_version.as_ref()) < written {
            return BindProgress::Waiting;
        } else if annotation(&claim.metadata, SELECTED_NODE) != Some(self.node.as_str()) {
            // A provisioner removes the selected node if it cannot provision there.
            return BindProgress::Failed(format!("provisioning failed for PVC {name:?}"));
        }
        self.arrived(claim, cluster)
    }

    fn arrived(&self, claim: &PersistentVolumeClaim, cluster: &Cluster) -> BindProgress {
        let volume = volume_of(claim).filter(|_| is_ready(claim)).and_then(|name| cluster.volumes.get(name));
        let Some(volume) = volume else { return BindProgress::Waiting };
        let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
        let node = cluster.node(&self.node);
        if affinity.is_none_or(|affinity| node.is_some_and(|node| node_selector_matches(affinity, &node.node))) {
            return BindProgress::Done;
        }
        let (name, node) = (volume.metadata.name.as_deref().unwrap_or_default(), &self.node);
        BindProgress::Failed(format!(
            "pv {name:?} node affinity doesn't match node {node:?}: no matching NodeSelectorTerms"
        ))
    }
}

fn revision(text: Option<&String>) -> u64 {
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// All pods that wait for their volumes.
#[derive(Debug, Default)]
pub(crate) struct PendingBindings {
    /// By pod UID, with the deadline.
    all: HashMap<String, (Timestamp, PodBinding)>,
    /// The pods that wait for a claim.
    by_claim: HashMap<(String, String), BTreeSet<String>>,
    /// Ordered by deadline.
    deadlines: BTreeSet<(Timestamp, String)>,
}

impl PendingBindings {
    pub(crate) fn insert(&mut self, binding: PodBinding, now: Timestamp) {
        let uid = binding.pod.uid().to_owned();
        for volume_binding in &binding.volume_bindings {
            self.by_claim.entry(volume_binding.key()).or_default().insert(uid.clone());
        }
        self.deadlines.insert((now + BIND_TIMEOUT, uid.clone()));
        self.all.insert(uid, (now + BIND_TIMEOUT, binding));
    }

    pub(crate) fn get_mut(&mut self, uid: &str) -> Option<&mut PodBinding> {
        self.all.get_mut(uid).map(|(_, binding)| binding)
    }

    pub(crate) fn remove(&mut self, uid: &str) -> Option<PodBinding> {
        let (end, binding) = self.all.remove(uid)?;
        for volume_binding in &binding.volume_bindings {
            let key = volume_binding.key();
            if let Some(pods) = self.by_claim.get_mut(&key) {
                pods.remove(uid);
                if pods.is_empty() {
                    self.by_claim.remove(&key);
                }
            }
        }
        self.deadlines.remove(&(end, uid.to_owned()));
        Some(binding)
    }

    /// The pods that wait for a claim.
    pub(crate) fn of_claim(&self, namespace: &str, name: &str) -> Vec<String> {
        let pods = self.by_claim.get(&(namespace.to_owned(), name.to_owned()));
        pods.into_iter().flatten().cloned().collect()
    }

    /// The earliest deadline.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.deadlines.first().map(|(end, _)| *end)
    }

    /// A pod that has waited too long.
    pub(crate) fn overdue(&self, now: Timestamp) -> Option<String> {
        self.deadlines.first().filter(|(end, _)| *end <= now).map(|(_, uid)| uid.clone())
    }
}

/// Maps a reserved key to its target and the number of waiting pods.
type Table = HashMap<String, (String, usize)>;

/// Assumed volume bindings and selected nodes that the API does not show yet.
#[derive(Debug, Default)]
pub(crate) struct AssumedVolumes {
    /// The PVC UID for each reserved PV.
    volumes: Table,
    /// The node that a volume is being provisioned for, by PVC UID.
    nodes: Table,
}

impl AssumedVolumes {
    fn table(&mut self, volume_binding: &VolumeBinding, node: &str) -> (&mut Table, String, String) {
        match &volume_binding.volume {
            Some(volume) => {
                let name = volume.metadata.name.clone().unwrap_or_default();
                (&mut self.volumes, name, volume_binding.uid().to_owned())
            }
            None => (&mut self.nodes, volume_binding.uid().to_owned(), node.to_owned()),
        }
    }

    pub(crate) fn assume(&mut self, volume_bindings: &[VolumeBinding], node: &str) {
        for volume_binding in volume_bindings {
            let (table, what, to) = self.table(volume_binding, node);
            table.entry(what).or_insert((to, 0)).1 += 1;
        }
    }

    pub(crate) fn revert(&mut self, volume_bindings: &[VolumeBinding], node: &str) {
        for volume_binding in volume_bindings {
            let (table, what, _) = self.table(volume_binding, node);
            if let Some(reservation) = table.get_mut(&what) {
                reservation.1 = reservation.1.saturating_sub(1);
                if reservation.1 == 0 {
                    table.remove(&what);
                }
            }
        }
    }

    /// The uid of the claim that is to get a volume.
    pub(crate) fn claim_for(&self, volume: &PersistentVolume) -> Option<&str> {
        self.volumes.get(volume.metadata.name.as_deref()?).map(|(claim, _)| claim.as_str())
    }

    /// The node that a claim's volume is being made for.
    pub(crate) fn node_for(&self, claim: &PersistentVolumeClaim) -> Option<&str> {
        self.nodes.get(claim.metadata.uid.as_deref()?).map(|(node, _)| node.as_str())
    }
}

/// Tests of volume binding progress.
#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn claim(more: Value) -> Arc<PersistentVolumeClaim> {
        let mut claim =
            json!({"metadata": {"name": "data", "namespace": "ns", "uid": "c1", "resourceVersion": "10"}, "spec": {}});
        objects::patch::merge_patch(&mut claim, more);
        Arc::new(serde_json::from_value(claim).unwrap())
    }

    fn volume(more: Value) -> Arc<PersistentVolume> {
        let mut volume = json!({"metadata": {"name": "v", "resourceVersion": "10"}, "spec": {}});
        objects::patch::merge_patch(&mut volume, more);
        Arc::new(serde_json::from_value(volume).unwrap())
    }

    fn pod(uid: &str) -> Arc<PodInfo> {
        let pod = json!({"metadata": {"uid": uid, "name": uid, "namespace": "ns"}, "spec": {"containers": []}});
        Arc::new(PodInfo::new(Arc::new(serde_json::from_value(pod).unwrap())))
    }

    fn binding(volume: Option<Arc<PersistentVolume>>) -> PodBinding {
        let volume_bindings = vec![VolumeBinding { claim: claim(json!({})), volume }];
        PodBinding { pod: pod("p"), node: "n1".into(), volume_bindings, written: Some(vec![20]) }
    }

    fn cluster(claim: Arc<PersistentVolumeClaim>, volume: Option<Arc<PersistentVolume>>) -> Cluster {
        let mut cluster = Cluster::default();
        cluster.claims.insert(("ns".into(), "data".into()), claim);
        volume.into_iter().for_each(|volume| cluster.volumes.insert("v".to_owned(), volume));
        let node = json!({"metadata": {"name": "n1", "labels": {"zone": "a"}}});
        cluster.set_node(Arc::new(serde_json::from_value(node).unwrap()));
        cluster
    }

    fn bound() -> Value {
        json!({"metadata": {"resourceVersion": "30", "annotations": {SELECTED_NODE: "n1", "pv.kubernetes.io/bind-completed": "yes"}},
           "spec": {"volumeName": "v"}, "status": {"phase": "Bound"}})
    }

    #[test]
    fn a_pod_waits_until_the_provisioned_volume_is_bound() {
        let chosen = |node: Value, revision: &str| {
            claim(json!({"metadata": {"resourceVersion": revision, "annotations": {SELECTED_NODE: node}}}))
        };
        let binding = binding(None);
        assert_eq!(
            binding.progress(&cluster(chosen(json!(null), "10"), None)),
            BindProgress::Waiting,
            "older than our write"
        );
        assert_eq!(binding.progress(&cluster(chosen(json!("n1"), "20"), None)), BindProgress::Waiting);
        let refused = BindProgress::Failed("provisioning failed for PVC \"data\"".into());
        assert_eq!(binding.progress(&cluster(chosen(json!(null), "25"), None)), refused);
        assert_eq!(
            binding.progress(&cluster(claim(bound()), None)),
            BindProgress::Waiting,
            "the volume is not seen yet"
        );
        assert_eq!(binding.progress(&cluster(claim(bound()), Some(volume(json!({}))))), BindProgress::Done);
        let far = json!({"spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [
        {"matchExpressions": [{"key": "zone", "operator": "In", "values": ["b"]}]}]}}}});
        let step = binding.progress(&cluster(claim(bound()), Some(volume(far))));
        assert!(
            matches!(step, BindProgress::Failed(why) if why.starts_with("pv \"v\" node affinity doesn't match node \"n1\""))
        );
    }

    #[test]
    fn binding_fails_if_pv_goes_to_another_pvc() {
        let binding = binding(Some(volume(json!({}))));
        let given = |uid: &str, revision: &str| {
            volume(json!({"metadata": {"resourceVersion": revision},
                      "spec": {"claimRef": {"namespace": "ns", "name": "data", "uid": uid}}}))
        };
        assert_eq!(binding.progress(&cluster(claim(json!({})), Some(volume(json!({}))))), BindProgress::Waiting);
        assert_eq!(binding.progress(&cluster(claim(json!({})), Some(given("c1", "20")))), BindProgress::Waiting);
        assert_eq!(binding.progress(&cluster(claim(bound()), Some(given("c1", "20")))), BindProgress::Done);
        let lost = BindProgress::Failed("ClaimRef got reset for pv \"v\"".into());
        assert_eq!(binding.progress(&cluster(claim(json!({})), Some(given("c2", "21")))), lost);
    }

    #[test]
    fn assumption_lasts_until_last_pod_is_done() {
        let (mut promises, disk) = (AssumedVolumes::default(), volume(json!({})));
        let wishes = binding(Some(disk.clone())).volume_bindings;
        promises.assume(&wishes, "n1");
        promises.assume(&wishes, "n1");
        promises.revert(&wishes, "n1");
        assert_eq!(promises.claim_for(&disk), Some("c1"));
        promises.revert(&wishes, "n1");
        assert_eq!(promises.claim_for(&disk), None);
        promises.assume(&binding(None).volume_bindings, "n2");
        assert_eq!(promises.node_for(&claim(json!({}))), Some("n2"));
    }

    #[test]
    fn finds_pod_by_pvc_and_by_deadline() {
        let (mut bindings, start) = (PendingBindings::default(), Timestamp::from_second(100).unwrap());
        bindings.insert(binding(None), start);
        assert_eq!(bindings.of_claim("ns", "data"), ["p"]);
        assert_eq!((bindings.next_deadline(), bindings.overdue(start)), (Some(start + BIND_TIMEOUT), None));
        assert_eq!(bindings.overdue(start + BIND_TIMEOUT).as_deref(), Some("p"));
        assert!(bindings.remove("p").is_some() && bindings.remove("p").is_none());
        assert!(bindings.of_claim("ns", "data").is_empty() && bindings.next_deadline().is_none());
    }
}
