//! Recognizes the objects that rk creates in place of another program's: bundled CRDs and the APIService of
//! `metrics.k8s.io`. Server-side apply replaces them without a conflict, so that the real program can be installed.
//! Once an object is replaced, conflicts are reported as usual.

use serde_json::Value;

use crate::persistence::registry::{Resource, resource_metrics};

/// The groups of the bundled CRDs.
const GROUPS: [&str; 6] = [
    "gateway.networking.k8s.io",
    "helm.cattle.io",
    "k8s.cni.cncf.io",
    "policy.networking.k8s.io",
    "snapshot.storage.k8s.io",
    "traefik.io",
];
/// The field manager under which every release of rk creates them.
const MANAGER: &str = "kubectl";
/// The only annotation that they have. Upstream's CRDs also name their generator or bundle version.
const APPROVAL_ANNOTATION: &str = "api-approved.kubernetes.io";

pub(crate) fn is_placeholder(resource: &Resource, live: &Value) -> bool {
    if resource.is("apiregistration.k8s.io", "apiservices") {
        return live["spec"]["group"] == resource_metrics::GROUP && !live["spec"]["service"].is_object();
    }
    resource.is("apiextensions.k8s.io", "customresourcedefinitions") && is_bundled_crd(live)
}

fn is_bundled_crd(crd: &Value) -> bool {
    let metadata = &crd["metadata"];
    let mut annotations = metadata["annotations"].as_object().into_iter().flatten();
    let mut managers = metadata["managedFields"].as_array().into_iter().flatten();
    GROUPS.iter().any(|group| crd["spec"]["group"] == *group)
        && metadata["generation"] == 1
        && annotations.all(|(name, _)| name == APPROVAL_ANNOTATION)
        && managers.all(|entry| entry["subresource"] == "status" || entry["manager"] == MANAGER)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_crd_that_a_user_installed_or_changed_is_not_a_placeholder() {
        let managers = json!([{"manager": "kubectl"}, {"manager": "rk", "subresource": "status"}]);
        let metadata = json!({"generation": 1, "annotations": {APPROVAL_ANNOTATION: "x"}, "managedFields": managers});
        let bundled = json!({"metadata": metadata, "spec": {"group": "traefik.io"}});
        assert!(is_bundled_crd(&bundled));
        for (path, value) in [
            ("/spec/group", json!("example.com")),
            ("/metadata/generation", json!(2)),
            ("/metadata/annotations", json!({"controller-gen.kubebuilder.io/version": "v0.19.0"})),
            ("/metadata/managedFields/0/manager", json!("helm")),
        ] {
            let mut crd = bundled.clone();
            *crd.pointer_mut(path).unwrap() = value;
            assert!(!is_bundled_crd(&crd), "{path}");
        }
    }
}
