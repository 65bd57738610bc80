//! Selects the k3s objects to import, gives the reason for skipping the others, and strips cluster-specific fields.
//!
//! Objects that users created are imported. Objects that controllers created are skipped, because the controllers
//! recreate them.

use crate::json_objects::{
    defined_kind, group_kind, is_deleted, is_finished_job, metadata_entry, qualified_name, remove,
    remove_server_fields, text,
};
use serde_json::Value;
use std::collections::BTreeSet;

/// The file names of k3s's packaged manifests.
const PACKAGED_MANIFESTS: [&str; 13] = [
    "aggregated-metrics-reader",
    "auth-delegator",
    "auth-reader",
    "ccm",
    "coredns",
    "local-storage",
    "metrics-apiservice",
    "metrics-server-deployment",
    "metrics-server-service",
    "resource-reader",
    "rolebindings",
    "runtimes",
    "traefik",
];
const OWNER: &str = "objectset.rio.cattle.io/owner-name";
const OWNER_KIND: &str = "objectset.rio.cattle.io/owner-gvk";
const RELEASE: &str = "meta.helm.sh/release-name";
/// The Helm releases that k3s's bundled charts create in `kube-system`.
const RELEASES: [&str; 2] = ["traefik", "traefik-crd"];
/// Owner kinds whose dependents are recreated.
const CONTROLLER_KINDS: [&str; 8] =
    ["CronJob", "DaemonSet", "Deployment", "Job", "Node", "ReplicaSet", "ReplicationController", "StatefulSet"];

/// The namespaces that every cluster has.
const NAMESPACES: [&str; 4] = ["default", "kube-node-lease", "kube-public", "kube-system"];

/// The kinds in `traefik.io` that rk has CRDs for.
const TRAEFIK_KINDS: [&str; 10] = [
    "IngressRoute",
    "IngressRouteTCP",
    "IngressRouteUDP",
    "Middleware",
    "MiddlewareTCP",
    "ServersTransport",
    "ServersTransportTCP",
    "TLSOption",
    "TLSStore",
    "TraefikService",
];

pub(super) const SKIP_UNSUPPORTED: &str = "rk does not support this kind or API group";
const SKIP_DELETED: &str = "being deleted";
const SKIP_K3S_COMPONENT: &str = "part of k3s";
const SKIP_RECREATED: &str = "recreated by controllers";
const SKIP_BUILT_IN: &str = "built into the cluster";
const SKIP_FINISHED: &str = "finished";

/// Decides which objects to import.
pub(super) struct ImportFilter {
    /// As `namespace/name`. Their endpoints are recreated.
    services_with_selector: BTreeSet<String>,
    terminating_namespaces: BTreeSet<String>,
    /// The group and kind of each CRD that is imported.
    custom_kinds: BTreeSet<(String, String)>,
}

impl ImportFilter {
    pub(super) fn new(objects: &[Value]) -> Self {
        let services = objects.iter().filter(|object| object["kind"] == "Service");
        let chosen = services.filter(|one| one["spec"]["selector"].as_object().is_some_and(|all| !all.is_empty()));
        let terminating = objects.iter().filter(|object| object["kind"] == "Namespace" && is_deleted(object));
        let kept = objects.iter().filter(|object| !is_deleted(object) && !is_k3s(object));
        Self {
            services_with_selector: chosen.map(qualified_name).collect(),
            terminating_namespaces: terminating.map(qualified_name).collect(),
            custom_kinds: kept.filter_map(defined_kind).collect(),
        }
    }

    /// Whether the object's CRD is part of k3s's Traefik, and rk has no replacement for it.
    fn is_unsupported(&self, object: &Value) -> bool {
        let key = group_kind(object);
        let is_missing = match key.0.as_str() {
            "traefik.io" => !TRAEFIK_KINDS.contains(&key.1.as_str()),
            "traefik.containo.us" | "hub.traefik.io" => true,
            _ => false,
        };
        is_missing && !self.custom_kinds.contains(&key)
    }

    /// Why an object is skipped, or `None` to import it.
    pub(super) fn skip_reason(&self, object: &Value) -> Option<&'static str> {
        if is_deleted(object) || self.terminating_namespaces.contains(text(object, "/metadata/namespace")) {
            return Some(SKIP_DELETED);
        }
        if is_k3s(object) {
            return Some(SKIP_K3S_COMPONENT);
        }
        if self.is_unsupported(object) {
            return Some(SKIP_UNSUPPORTED);
        }
        // In k3s, a HelmChart's ServiceAccount is cluster-admin in any namespace.
        if metadata_entry(object, "annotations", OWNER_KIND).contains("Kind=HelmChart") {
            return Some(SKIP_RECREATED);
        }
        let mut owners = object["metadata"]["ownerReferences"].as_array().into_iter().flatten();
        let is_owned =
            owners.any(|owner| owner["controller"] == true && CONTROLLER_KINDS.contains(&text(owner, "/kind")));
        if is_owned {
            return Some(SKIP_RECREATED);
        }
        self.by_kind(object)
    }

    fn by_kind(&self, object: &Value) -> Option<&'static str> {
        let name = text(object, "/metadata/name");
        let group = text(object, "/apiVersion").split_once('/').map_or("", |(group, _)| group);
        let is_automatic = metadata_entry(object, "labels", "kubernetes.io/bootstrapping") == "rbac-defaults"
            || metadata_entry(object, "annotations", "apf.kubernetes.io/autoupdate-spec") == "true"
            || !metadata_entry(object, "labels", "kube-aggregator.kubernetes.io/automanaged").is_empty();
        match (group, text(object, "/kind")) {
            _ if is_automatic => Some(SKIP_BUILT_IN),
            ("" | "events.k8s.io", "Event") | ("coordination.k8s.io", "Lease") => Some("short-lived"),
            ("", "Node") | ("storage.k8s.io", "CSINode" | "CSIStorageCapacity" | "VolumeAttachment") => {
                Some("nodes must rejoin")
            }
            ("resource.k8s.io", "ResourceSlice") => Some("nodes must rejoin"),
            ("", "RangeAllocation") | ("networking.k8s.io", "IPAddress") | ("apps", "ControllerRevision") => {
                Some(SKIP_RECREATED)
            }
            ("networking.k8s.io", "ServiceCIDR") if name == "kubernetes" => Some(SKIP_BUILT_IN),
            ("", "Service" | "Endpoints") if qualified_name(object) == "default/kubernetes" => Some(SKIP_BUILT_IN),
            ("", "Endpoints") if self.services_with_selector.contains(&qualified_name(object)) => Some(SKIP_RECREATED),
            ("discovery.k8s.io", "EndpointSlice") => {
                let by = metadata_entry(object, "labels", "endpointslice.kubernetes.io/managed-by");
                let own = by.starts_with("endpointslice") || name == "kubernetes";
                own.then_some(SKIP_RECREATED)
            }
            ("", "Namespace") if NAMESPACES.contains(&name) => Some(SKIP_BUILT_IN),
            ("", "ServiceAccount") if name == "default" && !has_pod_settings(object) => Some(SKIP_RECREATED),
            ("", "ConfigMap") if matches!(name, "kube-root-ca.crt" | "extension-apiserver-authentication") => {
                Some(SKIP_BUILT_IN)
            }
            ("", "ConfigMap") if name == "kube-apiserver-legacy-service-account-token-tracking" => Some(SKIP_BUILT_IN),
            ("", "Secret") => secret_skip_reason(object),
            ("scheduling.k8s.io", "PriorityClass") if name.starts_with("system-") => Some(SKIP_BUILT_IN),
            ("", "Pod") if !metadata_entry(object, "annotations", "kubernetes.io/config.mirror").is_empty() => {
                Some(SKIP_RECREATED)
            }
            ("", "Pod") if matches!(text(object, "/status/phase"), "Succeeded" | "Failed") => Some(SKIP_FINISHED),
            ("batch", "Job") if is_finished_job(object) => Some(SKIP_FINISHED),
            _ => None,
        }
    }
}

/// Whether the ServiceAccount has settings that apply to its pods.
fn has_pod_settings(account: &Value) -> bool {
    account["imagePullSecrets"].as_array().is_some_and(|secrets| !secrets.is_empty())
        || account["automountServiceAccountToken"].is_boolean()
}

fn secret_skip_reason(secret: &Value) -> Option<&'static str> {
    match text(secret, "/type") {
        "kubernetes.io/service-account-token" => Some("signed with k3s's key"),
        "bootstrap.kubernetes.io/token" => Some("short-lived"),
        _ => None,
    }
}

/// Whether the object belongs to a k3s component.
fn is_k3s(object: &Value) -> bool {
    let (name, kind) = (text(object, "/metadata/name"), text(object, "/kind"));
    let in_system = text(object, "/metadata/namespace") == "kube-system";
    let owner = metadata_entry(object, "annotations", OWNER);
    let of_addon =
        metadata_entry(object, "annotations", OWNER_KIND).contains("Kind=Addon") && PACKAGED_MANIFESTS.contains(&owner);
    let of_release = RELEASES.contains(&metadata_entry(object, "annotations", RELEASE))
        && metadata_entry(object, "annotations", "meta.helm.sh/release-namespace") == "kube-system";
    let of_chart = in_system
        && (RELEASES.contains(&metadata_entry(object, "labels", "helmcharts.helm.cattle.io/chart"))
            || RELEASES.iter().any(|release| name.starts_with(&format!("sh.helm.release.v1.{release}.")))
            || RELEASES.iter().any(|release| name.ends_with(&format!("-{release}")) && is_of_helm(name)));
    let of_k3s = text(object, "/apiVersion").starts_with("k3s.cattle.io/")
        || (kind == "CustomResourceDefinition"
            && (name.ends_with(".k3s.cattle.io") || name.ends_with(".helm.cattle.io")))
        || (kind == "ClusterRoleBinding"
            && RELEASES.iter().any(|release| name == format!("helm-kube-system-{release}")))
        || (in_system && kind == "Secret" && (name == "k3s-serving" || name.ends_with(".node-password.k3s")))
        || (in_system && kind == "ConfigMap" && name == "cluster-dns")
        || (in_system && kind == "HelmChart" && RELEASES.contains(&name))
        || !metadata_entry(object, "labels", "svccontroller.k3s.cattle.io/svcname").is_empty();
    of_addon || of_release || of_chart || of_k3s
}

/// Whether k3s's helm-controller generates objects with this name.
fn is_of_helm(name: &str) -> bool {
    ["chart-content-", "chart-values-", "helm-"].iter().any(|prefix| name.starts_with(prefix))
}

/// The import order: CRDs before custom resources, PVs before PVCs, workloads after their configuration, and last the
/// kinds that can reject other objects.
pub(super) fn rank(object: &Value) -> usize {
    match text(object, "/kind") {
        "CustomResourceDefinition" => 0,
        "Namespace" => 1,
        "StorageClass" | "PriorityClass" | "RuntimeClass" | "IngressClass" => 2,
        "ServiceAccount" | "Secret" | "ConfigMap" | "LimitRange" => 3,
        "ClusterRole" | "Role" => 4,
        "ClusterRoleBinding" | "RoleBinding" => 5,
        "PersistentVolume" => 6,
        "PersistentVolumeClaim" | "Service" => 7,
        "Deployment" | "DaemonSet" | "StatefulSet" | "ReplicaSet" | "CronJob" | "Job" | "Pod" => 9,
        "ResourceQuota" => 10,
        "ValidatingWebhookConfiguration"
        | "MutatingWebhookConfiguration"
        | "APIService"
        | "ValidatingAdmissionPolicy"
        | "ValidatingAdmissionPolicyBinding" => 11,
        _ => 8,
    }
}

/// The object without status and server-set metadata.
pub(super) fn cleaned(mut object: Value) -> Value {
    remove_server_fields(&mut object);
    remove(&mut object, "/metadata", &["managedFields"]);
    // rk's Helm controller uses its own finalizer.
    if let Some(held) = object.pointer_mut("/metadata/finalizers").and_then(Value::as_array_mut) {
        held.retain(|one| {
            !one.as_str().is_some_and(|one| one.starts_with("kubernetes.io/") || one.contains("cattle.io/"))
        });
    }
    match text(&object, "/kind") {
        "ServiceAccount" => remove(&mut object, "", &["secrets"]),
        "Pod" => remove(&mut object, "/spec", &["nodeName"]),
        _ => {}
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn obstacle(object: Value) -> Option<&'static str> {
        let service =
            json!({"kind": "Service", "metadata": {"namespace": "a", "name": "web"}, "spec": {"selector": {"a": "b"}}});
        ImportFilter::new(&[service]).skip_reason(&object)
    }

    fn object(api: &str, kind: &str, namespace: &str, name: &str) -> Value {
        json!({"apiVersion": api, "kind": kind, "metadata": {"namespace": namespace, "name": name}})
    }

    #[test]
    fn imports_user_objects() {
        for (api, kind, namespace, name) in [
            ("apps/v1", "Deployment", "a", "web"),
            ("v1", "Secret", "a", "login"),
            ("v1", "Namespace", "", "kube-prometheus"),
            ("v1", "Endpoints", "a", "outside"),
            ("helm.cattle.io/v1", "HelmChart", "kube-system", "grafana"),
            ("v1", "Secret", "kube-system", "sh.helm.release.v1.grafana.v2"),
            ("example.com/v1", "Cake", "a", "cheese"),
        ] {
            assert_eq!(obstacle(object(api, kind, namespace, name)), None, "{kind} {name}");
        }
        let mut owned = object("v1", "Secret", "a", "password");
        owned["metadata"]["ownerReferences"] = json!([{"kind": "Postgres", "uid": "u", "controller": true}]);
        assert_eq!(obstacle(owned), None, "an operator may not be able to make it again");
        let mut account = object("v1", "ServiceAccount", "a", "default");
        assert_eq!(obstacle(account.clone()), Some(SKIP_RECREATED));
        account["imagePullSecrets"] = json!([{"name": "registry"}]);
        assert_eq!(obstacle(account), None, "pods get their images by it");
    }

    #[test]
    fn skips_generated_and_k3s_objects() {
        for (api, kind, namespace, name, why) in [
            ("v1", "Node", "", "edge", "nodes must rejoin"),
            ("v1", "Endpoints", "a", "web", SKIP_RECREATED),
            ("v1", "ConfigMap", "a", "kube-root-ca.crt", SKIP_BUILT_IN),
            ("v1", "ConfigMap", "kube-system", "kube-apiserver-legacy-service-account-token-tracking", SKIP_BUILT_IN),
            ("k3s.cattle.io/v1", "Addon", "kube-system", "coredns", SKIP_K3S_COMPONENT),
            ("helm.cattle.io/v1", "HelmChart", "kube-system", "traefik", SKIP_K3S_COMPONENT),
            ("v1", "Secret", "kube-system", "sh.helm.release.v1.traefik.v1", SKIP_K3S_COMPONENT),
            ("v1", "Secret", "kube-system", "edge.node-password.k3s", SKIP_K3S_COMPONENT),
            ("v1", "ServiceAccount", "kube-system", "helm-traefik", SKIP_K3S_COMPONENT),
        ] {
            assert_eq!(obstacle(object(api, kind, namespace, name)), Some(why), "{kind} {name}");
        }
        let mut pod = object("v1", "Pod", "a", "web-1");
        pod["metadata"]["ownerReferences"] = json!([{"kind": "ReplicaSet", "uid": "u", "controller": true}]);
        assert_eq!(obstacle(pod), Some(SKIP_RECREATED));
        let mut rights = object("rbac.authorization.k8s.io/v1", "ClusterRoleBinding", "", "helm-a-web");
        rights["metadata"]["annotations"] = json!({OWNER: "web", OWNER_KIND: "helm.cattle.io/v1, Kind=HelmChart"});
        assert_eq!(obstacle(rights), Some(SKIP_RECREATED));
        let mut job = object("batch/v1", "Job", "a", "once");
        job["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        assert_eq!(obstacle(job), Some(SKIP_FINISHED), "it would run a second time");
        let mut dns = object("apps/v1", "Deployment", "kube-system", "coredns");
        dns["metadata"]["annotations"] = json!({OWNER: "coredns", OWNER_KIND: "k3s.cattle.io/v1, Kind=Addon"});
        assert_eq!(obstacle(dns.clone()), Some(SKIP_K3S_COMPONENT));
        dns["metadata"]["annotations"][OWNER] = "my-app".into();
        assert_eq!(obstacle(dns), None, "a manifest of the user's own in k3s's folder");
    }

    #[test]
    fn bound_volume_is_prepared_for_its_imported_claim() {
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume",
            "metadata": {"name": "pvc-1", "uid": "u", "resourceVersion": "7", "finalizers": ["kubernetes.io/pv-protection"]},
            "spec": {"claimRef": {"namespace": "a", "name": "data", "uid": "c", "resourceVersion": "5"}},
            "status": {"phase": "Bound"}});
        let expected = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "pvc-1", "finalizers": []},
            "spec": {"claimRef": {"namespace": "a", "name": "data"}}});
        assert_eq!(cleaned(volume), expected);
        let claim = json!({"kind": "PersistentVolumeClaim", "metadata": {"name": "data", "uid": "c",
            "annotations": {"pv.kubernetes.io/bind-completed": "yes", "note": "x"}}, "spec": {"volumeName": "pvc-1"}});
        let expected = json!({"kind": "PersistentVolumeClaim", "metadata": {"name": "data", "annotations": {"note": "x"}},
            "spec": {"volumeName": "pvc-1"}});
        assert_eq!(cleaned(claim), expected);
        assert!(rank(&json!({"kind": "PersistentVolume"})) < rank(&json!({"kind": "PersistentVolumeClaim"})));
    }

    #[test]
    fn skips_objects_whose_crd_or_namespace_is_not_imported() {
        let transport = object("traefik.io/v1alpha1", "FutureTransport", "a", "x");
        assert_eq!(obstacle(transport.clone()), Some(SKIP_UNSUPPORTED));
        assert_eq!(obstacle(object("traefik.containo.us/v1alpha1", "Middleware", "a", "x")), Some(SKIP_UNSUPPORTED));
        assert_eq!(obstacle(object("traefik.io/v1alpha1", "Middleware", "a", "x")), None);
        let crd = json!({"kind": "CustomResourceDefinition", "spec": {"group": "traefik.io", "names": {"kind": "FutureTransport"}}});
        let namespace =
            json!({"kind": "Namespace", "metadata": {"name": "old", "deletionTimestamp": "2026-01-01T00:00:00Z"}});
        let filter = ImportFilter::new(&[crd, namespace]);
        assert_eq!(filter.skip_reason(&transport), None, "the user installed this CRD");
        assert_eq!(filter.skip_reason(&object("v1", "Secret", "old", "x")), Some(SKIP_DELETED));
    }
}
