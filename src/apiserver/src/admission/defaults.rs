//! Small mutating plugins for kinds other than pods: default storage and ingress classes, in-use protection finalizers
//! for PVs and PVCs, and the not-ready taint of new nodes.

use k8s_openapi::api::{
    core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Taint},
    networking::v1::{Ingress, IngressClass},
    storage::v1::{StorageClass, VolumeAttributesClass},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::{status::Status, strategy::Draft, volumes::annotation};

use super::AdmissionContext;

/// Applies the plugins for this kind.
pub(super) fn mutate(review: &AdmissionContext<'_>, draft: &mut Draft) -> Result<(), Status> {
    if review.is("", "persistentvolumeclaims") {
        let claim: &mut PersistentVolumeClaim = draft.edit()?;
        protect(&mut claim.metadata, "kubernetes.io/pvc-protection");
        default_storage_class(review, claim)?;
    } else if review.is("", "persistentvolumes") {
        protect(&mut draft.edit::<PersistentVolume>()?.metadata, "kubernetes.io/pv-protection");
    } else if review.is("storage.k8s.io", "volumeattributesclasses") {
        protect(&mut draft.edit::<VolumeAttributesClass>()?.metadata, "kubernetes.io/vac-protection");
    } else if review.is("networking.k8s.io", "ingresses") {
        default_ingress_class(review, draft.edit()?)?;
    } else if review.is("", "namespaces") {
        label_with_name(&mut draft.edit::<Namespace>()?.metadata);
    } else if review.is("", "nodes") {
        add_not_ready_taint(draft.edit()?);
    }
    Ok(())
}

/// TaintNodesByCondition: no pod is scheduled to a new node until it is ready. The node controller removes the taint.
fn add_not_ready_taint(node: &mut Node) {
    let not_ready =
        Taint { key: "node.kubernetes.io/not-ready".to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() };
    let taints = node.spec.get_or_insert_default().taints.get_or_insert_default();
    if !taints.iter().any(|taint| taint.key == not_ready.key && taint.effect == not_ready.effect) {
        taints.push(not_ready);
    }
}

/// The StorageObjectInUseProtection plugin: adds the protection finalizer.
fn protect(metadata: &mut ObjectMeta, finalizer: &str) {
    let finalizers = metadata.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|own| own == finalizer) {
        finalizers.push(finalizer.to_owned());
    }
}

/// The newest of the default classes; ties are broken by name.
fn newest<T>(classes: Vec<(Option<jiff::Timestamp>, String, T)>) -> Option<(String, T)> {
    let best = classes.into_iter().max_by(|a, b| a.0.cmp(&b.0).then_with(|| b.1.cmp(&a.1)));
    best.map(|(_, name, class)| (name, class))
}

fn default_storage_class(review: &AdmissionContext<'_>, claim: &mut PersistentVolumeClaim) -> Result<(), Status> {
    let is_named = claim.spec.as_ref().is_some_and(|spec| spec.storage_class_name.is_some());
    if is_named || annotation(&claim.metadata, "volume.beta.kubernetes.io/storage-class").is_some() {
        return Ok(());
    }
    let entries = review.api.watch_cache.kind("storage.k8s.io/storageclasses")?.list("", |_| true).entries;
    let classes: Vec<StorageClass> = entries.iter().filter_map(|entry| entry.typed().ok()).collect();
    let Some(name) = objects::volumes::default_class(&classes) else { return Ok(()) };
    claim.spec.get_or_insert_default().storage_class_name = Some(name.into());
    Ok(())
}

fn default_ingress_class(review: &AdmissionContext<'_>, ingress: &mut Ingress) -> Result<(), Status> {
    let is_named = ingress.spec.as_ref().is_some_and(|spec| spec.ingress_class_name.is_some());
    if is_named || annotation(&ingress.metadata, "kubernetes.io/ingress.class").is_some() {
        return Ok(());
    }
    let entries = review.api.watch_cache.kind("networking.k8s.io/ingressclasses")?.list("", |_| true).entries;
    let defaults = entries
        .iter()
        .filter_map(|entry| entry.typed::<IngressClass>().ok())
        .filter(|class| {
            let annotations = class.metadata.annotations.as_ref();
            annotations.and_then(|a| a.get("ingressclass.kubernetes.io/is-default-class")).is_some_and(|v| v == "true")
        })
        .map(|class| {
            let metadata = &class.metadata;
            (metadata.creation_timestamp.as_ref().map(|t| t.0), metadata.name.clone().unwrap_or_default(), ())
        })
        .collect();
    let Some((name, ())) = newest(defaults) else { return Ok(()) };
    ingress.spec.get_or_insert_default().ingress_class_name = Some(name);
    Ok(())
}

/// Adds the `kubernetes.io/metadata.name` label, so that every namespace can be selected by name.
fn label_with_name(metadata: &mut ObjectMeta) {
    if let Some(name) = metadata.name.clone().filter(|name| !name.is_empty()) {
        metadata.labels.get_or_insert_default().insert("kubernetes.io/metadata.name".to_owned(), name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_node_gets_not_ready_taint() {
        let mut node = Node::default();
        add_not_ready_taint(&mut node);
        add_not_ready_taint(&mut node);
        let taints = node.spec.unwrap().taints.unwrap();
        let shown: Vec<_> = taints.iter().map(|taint| format!("{}:{}", taint.key, taint.effect)).collect();
        assert_eq!(shown, ["node.kubernetes.io/not-ready:NoSchedule"]);
    }
}
