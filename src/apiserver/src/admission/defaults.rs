//! Small mutating plugins for kinds other than pods: default storage and ingress classes, in-use protection finalizers
//! for PVs and PVCs, and the not-ready taint of new nodes.

use k8s_openapi::api::{
    core::v1::{Node, Taint},
    networking::v1::IngressClass,
    storage::v1::StorageClass,
};
use objects::{status::Status, strategy::Draft};
use serde_json::Value;

use super::AdmissionContext;
use crate::support::encoded::{child_mut, finalizers, metadata_mut};

/// Applies the plugins for this kind.
pub(super) fn mutate(review: &AdmissionContext<'_>, draft: &mut Draft) -> Result<(), Status> {
    if review.is("", "persistentvolumeclaims") {
        let object = draft.tree_mut()?;
        protect(object, "kubernetes.io/pvc-protection");
        default_storage_class(review, object)?;
    } else if review.is("", "persistentvolumes") {
        protect(draft.tree()?, "kubernetes.io/pv-protection");
    } else if review.is("storage.k8s.io", "volumeattributesclasses") {
        protect(draft.tree()?, "kubernetes.io/vac-protection");
    } else if review.is("networking.k8s.io", "ingresses") {
        default_ingress_class(review, draft.tree_mut()?)?;
    } else if review.is("", "namespaces") {
        label_with_name(draft.tree()?);
    } else if review.is("", "nodes") {
        add_not_ready_taint(draft.typed_mut()?);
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
fn protect(object: &mut Value, finalizer: &str) {
    if finalizers(object).any(|own| own == finalizer) {
        return;
    }
    let list = metadata_mut(object).entry("finalizers").or_insert_with(|| Value::Array(Vec::new()));
    if !list.is_array() {
        *list = Value::Array(Vec::new());
    }
    if let Some(list) = list.as_array_mut() {
        list.push(finalizer.into());
    }
}

/// The newest of the default classes; ties are broken by name.
fn newest<T>(classes: Vec<(Option<jiff::Timestamp>, String, T)>) -> Option<(String, T)> {
    let best = classes.into_iter().max_by(|a, b| a.0.cmp(&b.0).then_with(|| b.1.cmp(&a.1)));
    best.map(|(_, name, class)| (name, class))
}

fn default_storage_class(review: &AdmissionContext<'_>, object: &mut Value) -> Result<(), Status> {
    let named = object.pointer("/spec/storageClassName").is_some_and(|name| !name.is_null());
    let by_annotation = object.pointer("/metadata/annotations/volume.beta.kubernetes.io~1storage-class").is_some();
    if named || by_annotation {
        return Ok(());
    }
    let entries = review.api.watch_cache.kind("storage.k8s.io/storageclasses")?.list("", |_| true).entries;
    let classes: Vec<StorageClass> = entries.iter().filter_map(|entry| entry.typed().ok()).collect();
    let Some(name) = objects::volumes::default_class(&classes) else { return Ok(()) };
    child_mut(object, "spec").insert("storageClassName".into(), name.into());
    Ok(())
}

fn default_ingress_class(review: &AdmissionContext<'_>, object: &mut Value) -> Result<(), Status> {
    let named = object.pointer("/spec/ingressClassName").is_some_and(|name| !name.is_null());
    let by_annotation = object.pointer("/metadata/annotations/kubernetes.io~1ingress.class").is_some();
    if named || by_annotation {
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
    child_mut(object, "spec").insert("ingressClassName".into(), name.into());
    Ok(())
}

/// Adds the `kubernetes.io/metadata.name` label, so that every namespace can be selected by name.
fn label_with_name(object: &mut Value) {
    let name = crate::support::encoded::meta_str(object, "name").to_owned();
    if name.is_empty() {
        return;
    }
    let labels = metadata_mut(object).entry("labels").or_insert_with(|| Value::Object(serde_json::Map::new()));
    if !labels.is_object() {
        *labels = Value::Object(serde_json::Map::new());
    }
    labels["kubernetes.io/metadata.name"] = name.into();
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
