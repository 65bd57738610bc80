//! Warns clients about fields and kinds that are accepted and stored but have no effect yet.
//!
//! Each unsupported feature has one row in the table. When you implement the feature, remove its row.

use objects::status::Status;
use serde_json::Value;

use super::{AdmissionContext, dns_egress_warning};

/// Returns the warnings for the Ingress controller annotations of an object. It gets the resource (`ingresses` or
/// `services`), the object and all IngressClasses, and must not block.
pub type AnnotationWarnings = fn(&str, &Value, &[Value]) -> Vec<String>;

struct UnsupportedFeature {
    group: &'static str,
    /// Rows for `pods` also apply to pod templates.
    resource: &'static str,
    /// Whether the object uses the feature.
    applies: fn(&AdmissionContext<'_>, &Value) -> Result<bool, Status>,
    text: &'static str,
}

const TABLE: &[UnsupportedFeature] = &[
    row("networking.k8s.io", "ingresses", "this Ingress will not be served: no IngressClass exists").when(
        |review, _| {
            let classes = review.api.watch_cache.kind("networking.k8s.io/ingressclasses")?;
            Ok(classes.list("", |_| true).entries.is_empty())
        },
    ),
    row("networking.k8s.io", "networkpolicies", dns_egress_warning::TEXT).when(dns_egress_warning::applies),
    row(
        "node.k8s.io",
        "runtimeclasses",
        "pods with this handler start only on nodes that list it in --runtime-handler-alias",
    )
    .when(|_, object| Ok(!matches!(object["handler"].as_str(), Some("rk" | "runc" | "nvidia")))),
    row(
        "scheduling.k8s.io",
        "workloads",
        "PodGroups are not created automatically from a Workload: the controller that creates its pods must \
         create them",
    ),
    row("", "pods", "fc, flexVolume, cephfs and rbd volumes are not supported yet: the pod will not start")
        .when(|_, pod| Ok(items(pod, "/spec/volumes").any(is_unmountable))),
    row(
        "",
        "persistentvolumes",
        "fc, flexVolume, cephfs and rbd volumes are not supported yet: pods that use this volume will not start",
    )
    .when(|_, volume| Ok(is_unmountable(&volume["spec"]))),
    row(
        "",
        "persistentvolumes",
        "the Recycle reclaim policy is not supported: the volume becomes Failed when its claim is deleted, and \
         its data is kept",
    )
    .when(|_, volume| Ok(volume["spec"]["persistentVolumeReclaimPolicy"] == "Recycle")),
];

/// A warning for every object of the kind.
const fn row(group: &'static str, resource: &'static str, text: &'static str) -> UnsupportedFeature {
    UnsupportedFeature { group, resource, applies: |_, _| Ok(true), text }
}

impl UnsupportedFeature {
    /// Limits the warning to objects that match the predicate.
    const fn when(mut self, applies: fn(&AdmissionContext<'_>, &Value) -> Result<bool, Status>) -> UnsupportedFeature {
        self.applies = applies;
        self
    }
}

/// Warns about the unsupported features that an object uses.
pub(super) fn warn(review: &mut AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    let scope = review.scope;
    if !scope.subresource.is_empty() {
        return Ok(());
    }
    let template = review.template().and_then(|path| object.pointer(path));
    for row in TABLE {
        let own = scope.resource.is(row.group, row.resource).then_some(object);
        let made = template.filter(|_| row.group.is_empty() && row.resource == "pods");
        if let Some(requested) = own.or(made)
            && (row.applies)(review, requested)?
        {
            review.warnings.push(row.text.to_owned());
        }
    }
    warn_about_annotations(review, object)
}

fn warn_about_annotations(review: &mut AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    let mut resources = [("networking.k8s.io", "ingresses"), ("", "services")].into_iter();
    let Some((_, resource)) = resources.find(|(group, resource)| review.scope.resource.is(group, resource)) else {
        return Ok(());
    };
    let mut annotations = object["metadata"]["annotations"].as_object().into_iter().flatten();
    let has_any = annotations.any(|(key, _)| key.contains(".ingress.kubernetes.io/"));
    let Some(warnings) = review.api.annotation_warnings.get().copied().filter(|_| has_any) else { return Ok(()) };
    let classes = review.api.watch_cache.kind("networking.k8s.io/ingressclasses")?.list("", |_| true);
    let classes: Vec<Value> = classes.entries.iter().filter_map(|class| class.decode().ok()).collect();
    review.warnings.extend(warnings(resource, object, &classes));
    Ok(())
}

fn items<'v>(object: &'v Value, path: &str) -> impl Iterator<Item = &'v Value> {
    object.pointer(path).and_then(Value::as_array).into_iter().flatten()
}

fn is_unmountable(volume: &Value) -> bool {
    const KINDS: [&str; 4] = ["fc", "flexVolume", "cephfs", "rbd"];
    KINDS.iter().any(|kind| volume[*kind].is_object())
}
