//! Checks the names of a pod that become directories and cgroups on the node. Pure.
//!
//! The API server validates them, but not in objects that reach the datastore in another way, such as from a snapshot.
//! The node deletes these directories recursively, so it does not accept a pod that fails this check.

use k8s_openapi::api::core::v1::Pod;

use crate::file_name::{FileName, InvalidFileName};

pub(super) fn check(pod: &Pod) -> Result<(), InvalidFileName> {
    let metadata = &pod.metadata;
    for name in [&metadata.uid, &metadata.namespace, &metadata.name] {
        name.as_deref().unwrap_or_default().parse::<FileName>()?;
    }

    let Some(spec) = &pod.spec else { return Ok(()) };
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten()).map(|one| &one.name);
    let ephemeral_containers = spec.ephemeral_containers.iter().flatten().map(|one| &one.name);
    let volumes = spec.volumes.iter().flatten().map(|one| &one.name);
    for name in containers.chain(ephemeral_containers).chain(volumes) {
        name.parse::<FileName>()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rejects_a_path_in_any_name() {
        let valid = json!({
            "metadata": {"uid": "u", "namespace": "n", "name": "p"},
            "spec": {"containers": [{"name": "c"}], "initContainers": [{"name": "i"}],
                     "ephemeralContainers": [{"name": "e"}], "volumes": [{"name": "v"}]}});
        check(&serde_json::from_value(valid.clone()).unwrap()).unwrap();

        for field in [
            "/metadata/uid",
            "/metadata/namespace",
            "/metadata/name",
            "/spec/containers/0/name",
            "/spec/initContainers/0/name",
            "/spec/ephemeralContainers/0/name",
            "/spec/volumes/0/name",
        ] {
            for name in ["", "..", "/etc"] {
                let mut pod = valid.clone();
                *pod.pointer_mut(field).unwrap() = name.into();
                assert!(check(&serde_json::from_value(pod).unwrap()).is_err(), "{field} = {name:?}");
            }
        }
    }
}
