//! Frees the spare capacity of pods and pod templates before they are cached, and shares equal pod specs.
//!
//! The JSON decoder allocates at least four elements for each list. A `Container` takes more than 2 KiB and a `Volume`
//! more than 3 KiB, so without this step most of a typical cached pod is unused capacity.

use std::any::Any;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, PodStatus, PodTemplateSpec};
use objects::pods::{CachedPod, SharedSpecs};

/// Compacts `object` if it is a pod or a workload with a pod template.
pub(super) fn compact(object: &mut dyn Any, specs: &mut SharedSpecs) {
    if let Some(pod) = object.downcast_mut::<CachedPod>() {
        shrink(&mut pod.metadata.owner_references);
        specs.share(pod, compact_spec);
        pod.status.iter_mut().for_each(compact_status);
    } else if let Some(pod) = object.downcast_mut::<Pod>() {
        shrink(&mut pod.metadata.owner_references);
        pod.spec.iter_mut().for_each(compact_spec);
        pod.status.iter_mut().for_each(compact_status);
    } else if let Some(spec) = template(object).and_then(|template| template.spec.as_mut()) {
        compact_spec(spec);
    }
}

fn template(object: &mut dyn Any) -> Option<&mut PodTemplateSpec> {
    if object.is::<ReplicaSet>() {
        object.downcast_mut::<ReplicaSet>()?.spec.template.as_mut()
    } else if object.is::<Deployment>() {
        Some(&mut object.downcast_mut::<Deployment>()?.spec.template)
    } else if object.is::<StatefulSet>() {
        Some(&mut object.downcast_mut::<StatefulSet>()?.spec.template)
    } else if object.is::<DaemonSet>() {
        Some(&mut object.downcast_mut::<DaemonSet>()?.spec.template)
    } else {
        Some(&mut object.downcast_mut::<Job>()?.spec.as_mut()?.template)
    }
}

fn compact_spec(spec: &mut PodSpec) {
    shrink_list(&mut spec.containers);
    shrink(&mut spec.init_containers);
    shrink(&mut spec.volumes);
    shrink(&mut spec.tolerations);
    shrink(&mut spec.topology_spread_constraints);
    spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()).for_each(compact_container);
    for projected in spec.volumes.iter_mut().flatten().filter_map(|volume| volume.projected.as_mut()) {
        shrink(&mut projected.sources);
        for source in projected.sources.iter_mut().flatten() {
            source.config_map.iter_mut().for_each(|map| shrink(&mut map.items));
            source.downward_api.iter_mut().for_each(|fields| shrink(&mut fields.items));
        }
    }
}

fn compact_container(container: &mut Container) {
    shrink(&mut container.env);
    shrink(&mut container.env_from);
    shrink(&mut container.ports);
    shrink(&mut container.volume_mounts);
}

fn compact_status(status: &mut PodStatus) {
    shrink(&mut status.conditions);
    for statuses in [&mut status.container_statuses, &mut status.init_container_statuses] {
        shrink(statuses);
        statuses.iter_mut().flatten().for_each(|container| shrink(&mut container.volume_mounts));
    }
}

fn shrink<T>(list: &mut Option<Vec<T>>) {
    list.iter_mut().for_each(shrink_list);
}

/// Moves the elements to a new allocation. With `shrink_to_fit`, the allocator may keep the larger block.
fn shrink_list<T>(list: &mut Vec<T>) {
    if list.capacity() > list.len() {
        let mut exact = Vec::with_capacity(list.len());
        exact.append(list);
        *list = exact;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::decode;

    #[test]
    fn frees_spare_capacity_without_changing_the_object() {
        let spec = json!({"containers": [{"name": "a", "env": [{"name": "A"}]}], "volumes": [{"name": "v"}]});
        let capacities = |spec: &PodSpec| {
            let (env, volumes) = (spec.containers[0].env.as_ref().unwrap(), spec.volumes.as_ref().unwrap());
            [spec.containers.capacity(), env.capacity(), volumes.capacity()]
        };
        let mut pod: Pod = decode(json!({"spec": spec}).to_string()).unwrap();
        let before = pod.clone();
        compact(&mut pod, &mut SharedSpecs::default());
        assert_eq!(pod, before);
        assert_eq!(capacities(pod.spec.as_ref().unwrap()), [1, 1, 1]);
        let mut job: Job = decode(json!({"spec": {"template": {"spec": spec}}}).to_string()).unwrap();
        compact(&mut job, &mut SharedSpecs::default());
        assert_eq!(capacities(&job.spec.unwrap().template.spec.unwrap()), [1, 1, 1]);
    }
}
