//! The form in which the control plane caches all pods of a cluster.
//!
//! Three quarters of a decoded pod are its spec. The specs of one template's pods differ only in the node and in the
//! random name of the service account token's volume, so a [`CachedPod`] keeps those two, and shares the rest.

use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Weak};

use k8s_openapi::api::core::v1::{Pod, PodSpec, PodStatus, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::AnyPod;

/// The prefix of the token volume's name, and its whole name in a shared spec. No valid name ends with a dash.
pub const TOKEN_VOLUME_PREFIX: &str = "kube-api-access-";

/// A [`Pod`] whose spec can be shared. The conversion loses nothing, and both have the same JSON.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CachedPod {
    pub metadata: ObjectMeta,
    pub spec: Option<CachedSpec>,
    pub status: Option<PodStatus>,
}

/// Dereferences to the shared [`PodSpec`], which has no node name. A mutation copies it first.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CachedSpec {
    pub node_name: Option<String>,
    token_volume: Option<String>,
    shared: Arc<PodSpec>,
}

impl Deref for CachedSpec {
    type Target = PodSpec;

    fn deref(&self) -> &PodSpec {
        &self.shared
    }
}

impl DerefMut for CachedSpec {
    fn deref_mut(&mut self) -> &mut PodSpec {
        Arc::make_mut(&mut self.shared)
    }
}

impl From<PodSpec> for CachedSpec {
    fn from(mut spec: PodSpec) -> Self {
        let is_token = |volume: &&Volume| volume.projected.is_some() && volume.name.starts_with(TOKEN_VOLUME_PREFIX);
        let token_volume = spec.volumes.iter().flatten().find(is_token).map(|volume| volume.name.clone());
        if let Some(name) = &token_volume {
            rename_volume(&mut spec, name, TOKEN_VOLUME_PREFIX);
        }
        Self { node_name: spec.node_name.take(), token_volume, shared: Arc::new(spec) }
    }
}

fn rename_volume(spec: &mut PodSpec, from: &str, to: &str) {
    let containers = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());
    let mounts = containers.flat_map(|container| container.volume_mounts.iter_mut().flatten());
    let volumes = spec.volumes.iter_mut().flatten().map(|volume| &mut volume.name);
    for name in volumes.chain(mounts.map(|mount| &mut mount.name)).filter(|name| *name == from) {
        to.clone_into(name);
    }
}

impl From<Pod> for CachedPod {
    fn from(Pod { metadata, spec, status }: Pod) -> Self {
        Self { metadata, spec: spec.map(CachedSpec::from), status }
    }
}

impl CachedPod {
    pub fn to_pod(&self) -> Pod {
        let spec = self.spec.as_ref().map(|cached| {
            let mut spec = PodSpec::clone(cached);
            spec.node_name.clone_from(&cached.node_name);
            if let Some(name) = &cached.token_volume {
                rename_volume(&mut spec, TOKEN_VOLUME_PREFIX, name);
            }
            spec
        });
        Pod { metadata: self.metadata.clone(), spec, status: self.status.clone() }
    }
}

impl AnyPod for CachedPod {
    fn pod_metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn pod_spec(&self) -> Option<&PodSpec> {
        self.spec.as_deref()
    }

    fn pod_status(&self) -> Option<&PodStatus> {
        self.status.as_ref()
    }
}

impl Serialize for CachedPod {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_pod().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for CachedPod {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Pod::deserialize(deserializer).map(Self::from)
    }
}

impl k8s_openapi::Resource for CachedPod {
    const API_VERSION: &'static str = Pod::API_VERSION;
    const GROUP: &'static str = Pod::GROUP;
    const KIND: &'static str = Pod::KIND;
    const VERSION: &'static str = Pod::VERSION;
    const URL_PATH_SEGMENT: &'static str = Pod::URL_PATH_SEGMENT;
    type Scope = k8s_openapi::NamespaceResourceScope;
}

impl k8s_openapi::Metadata for CachedPod {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// The spec that was last seen for each controller.
#[derive(Debug, Default)]
pub struct SharedSpecs {
    /// By a hash of the namespace and the UID, because an owner reference can have a UID of any length.
    by_controller: HashMap<u64, Weak<PodSpec>>,
    /// The number of entries at which those without pods are removed.
    prune_at: usize,
}

impl SharedSpecs {
    /// Makes the pod share its spec with its controller's previous pod, if they are equal. Otherwise, `prepare` gets
    /// the spec before later pods share it.
    pub fn share(&mut self, pod: &mut CachedPod, prepare: impl FnOnce(&mut PodSpec)) {
        let Some(spec) = &mut pod.spec else { return };
        let controller = pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
        let controller =
            controller.map(|owner| self.by_controller.hasher().hash_one((&pod.metadata.namespace, &owner.uid)));
        let previous = controller.and_then(|key| self.by_controller.get(&key)?.upgrade());
        if let Some(previous) = previous.filter(|previous| *previous == spec.shared) {
            spec.shared = previous;
            return;
        }
        prepare(spec);
        let Some(controller) = controller else { return };
        if self.by_controller.len() >= self.prune_at {
            self.by_controller.retain(|_, spec| spec.strong_count() > 0);
            self.prune_at = 2 * self.by_controller.len();
        }
        self.by_controller.insert(controller, Arc::downgrade(&spec.shared));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(controller: &str, node: &str, token_suffix: &str, image: &str) -> Pod {
        let token = format!("{TOKEN_VOLUME_PREFIX}{token_suffix}");
        let container = json!({"name": "c", "image": image, "volumeMounts": [{"name": token, "mountPath": "/token"}]});
        let owner = json!({"apiVersion": "v1", "kind": "K", "name": "n", "uid": controller, "controller": true});
        let volumes = json!([{"name": "kube-api-access-data", "ephemeral": {}}, {"name": token, "projected": {}}]);
        let spec =
            json!({"nodeName": node, "containers": [container], "initContainers": [container], "volumes": volumes});
        let pod = json!({"metadata": {"ownerReferences": [owner]}, "spec": spec, "status": {"phase": "Running"}});
        serde_json::from_value(pod).unwrap()
    }

    fn cache(specs: &mut SharedSpecs, pod: Pod) -> CachedPod {
        let mut cached = CachedPod::from(pod);
        specs.share(&mut cached, |_| {});
        cached
    }

    fn is_shared(a: &CachedPod, b: &CachedPod) -> bool {
        Arc::ptr_eq(&a.spec.as_ref().unwrap().shared, &b.spec.as_ref().unwrap().shared)
    }

    #[test]
    fn the_pods_of_one_template_share_a_spec_and_keep_their_json() {
        let mut specs = SharedSpecs::default();
        let pods =
            [pod("set", "a", "aaaaa", "app:1"), pod("set", "b", "bbbbb", "app:1"), pod("set", "b", "ccccc", "app:2")];
        let cached = pods.clone().map(|pod| cache(&mut specs, pod));
        assert!(is_shared(&cached[0], &cached[1]) && !is_shared(&cached[1], &cached[2]));
        assert_ne!(cached[0], cached[1]);
        for (pod, cached) in pods.iter().zip(&cached) {
            assert_eq!(json!(cached), json!(pod));
            assert_eq!(serde_json::from_value::<CachedPod>(json!(pod)).unwrap(), *cached);
            let (own, spec) = (pod.spec.as_ref().unwrap(), cached.spec.as_ref().unwrap());
            assert_eq!(spec.node_name, own.node_name);
            assert_eq!(spec.volumes.as_ref().unwrap()[0].name, "kube-api-access-data", "it names a PVC");
        }
    }

    #[test]
    fn a_mutation_changes_one_pod() {
        let mut specs = SharedSpecs::default();
        let [mut changed, other] = ["aaaaa", "bbbbb"].map(|suffix| cache(&mut specs, pod("set", "a", suffix, "app:1")));
        changed.spec.as_mut().unwrap().priority = Some(1);
        assert_eq!(changed.to_pod().spec.unwrap().priority, Some(1));
        assert_eq!(other.to_pod(), pod("set", "a", "bbbbb", "app:1"));
    }

    #[test]
    fn forgets_controllers_without_pods() {
        let mut specs = SharedSpecs::default();
        let kept = cache(&mut specs, pod("kept", "a", "aaaaa", "app:1"));
        for job in 0..1000 {
            cache(&mut specs, pod(&job.to_string(), "a", "aaaaa", "app:1"));
            assert!(specs.by_controller.len() <= 2);
        }
        assert!(is_shared(&kept, &cache(&mut specs, pod("kept", "b", "bbbbb", "app:1"))));
    }
}
