//! ControllerRef management: a controller adopts orphans that match its selector and releases owned objects that no
//! longer match. Objects of other controllers are never touched.

use std::sync::Arc;

use client::Api;
use client::informer::Observed;
use client::retry::is_not_found;
use client::{Change, Index, Informer, ObjectKey};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use kube::Resource;
use kube::api::{Patch, PatchParams};
use kube::core::{Selector, SelectorExt};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::error::ReconcileError;
use crate::pods::BURST;
use crate::selector_index::{self, HasSelector, SelectorRef};

/// The controller owner reference for objects that `owner` creates.
pub(crate) fn controller_reference<K: Resource<DynamicType = ()>>(owner: &K) -> OwnerReference {
    let meta = owner.meta();
    OwnerReference {
        api_version: K::api_version(&()).into_owned(),
        kind: K::kind(&()).into_owned(),
        name: meta.name.clone().unwrap_or_default(),
        uid: meta.uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// The reference to the managing controller, if there is one.
pub(crate) fn controller_of(meta: &ObjectMeta) -> Option<&OwnerReference> {
    meta.owner_references.iter().flatten().find(|reference| reference.controller == Some(true))
}

pub(crate) fn is_controlled_by(meta: &ObjectMeta, uid: &str) -> bool {
    controller_of(meta).is_some_and(|reference| reference.uid == uid)
}

pub(crate) fn has_finalizer(meta: &ObjectMeta, name: &str) -> bool {
    meta.finalizers.iter().flatten().any(|finalizer| finalizer == name)
}

/// Whether a selector that came from an API object matches these labels.
pub(crate) fn matches(selector: &Selector, meta: &ObjectMeta) -> bool {
    meta.labels.as_ref().map_or_else(|| selector.matches(&Default::default()), |labels| selector.matches(labels))
}

pub(crate) fn selector(selector: &LabelSelector) -> Result<Selector, ReconcileError> {
    Ok(selector.clone().try_into()?)
}

/// Like `matches`, but avoids converting the selector; for hot paths.
pub(crate) fn selects(selector: &LabelSelector, meta: &ObjectMeta) -> bool {
    SelectorRef::new(selector).matches(meta)
}

/// The changed object's old and new controller, if they are of kind `O`.
pub(crate) fn controller_keys<K: Resource, O: Resource<DynamicType = ()>>(change: &Change<K>) -> Vec<ObjectKey> {
    let namespace = change.object().meta().namespace.as_deref().unwrap_or_default();
    let states = [Some(change.object()), change.old()].into_iter().flatten();
    let mut references: Vec<&OwnerReference> = states
        .filter_map(|object| controller_of(object.meta()))
        .filter(|reference| reference.kind == O::kind(&()))
        .collect();
    references.dedup_by(|one, other| one.name == other.name);
    references.into_iter().map(|reference| ObjectKey::new(namespace, reference.name.clone())).collect()
}

/// The owners of kind `O` to enqueue for a change: the object's old and new controller, or all possible adopters of an
/// orphan.
pub(crate) fn owner_keys<K, O>(change: &Change<K>, owners: &Informer<O>) -> Vec<ObjectKey>
where
    K: Resource,
    O: HasSelector + Resource<DynamicType = ()>,
{
    let (meta, mut keys) = (change.object().meta(), controller_keys::<K, O>(change));
    if controller_of(meta).is_none() && !matches!(change, Change::Deleted(_)) {
        let mut adopters = selector_index::selecting(owners, meta);
        adopters.retain(|owner| owner.selector_ref().is_some_and(|selector| !selector.is_empty()));
        keys.extend(adopters.iter().map(|owner| ObjectKey::of(&**owner)));
    }
    keys
}

/// Objects in `namespace` that reference the owner. References from other namespaces are ignored, because anyone can
/// write them.
pub(crate) fn owned<K: Observed>(informer: &Informer<K>, namespace: &str, uid: &str) -> Vec<Arc<K>> {
    let mut found = informer.by_owner(uid);
    found.retain(|object| object.meta().namespace.as_deref().unwrap_or_default() == namespace);
    found
}

/// The objects that the owner controls, plus the orphans in `namespace` that match its selector.
pub(crate) fn candidates<K: Observed>(
    informer: &Informer<K>,
    namespace: &str,
    uid: &str,
    selector: &LabelSelector,
) -> Result<Vec<Arc<K>>, ReconcileError> {
    let orphans = Index { name: "orphans", values: orphan_namespace::<K> };
    let mut found = owned(informer, namespace, uid);
    found.retain(|object| is_controlled_by(object.meta(), uid));
    // Most namespaces have no orphans, and some have thousands.
    if informer.count_by_index(&orphans, namespace) > 0 {
        let matching = informer.by_label(Some(namespace), selector)?;
        found.extend(matching.into_iter().filter(|object| controller_of(object.meta()).is_none()));
    }
    Ok(found)
}

fn orphan_namespace<K: Resource>(object: &K) -> Vec<String> {
    let meta = object.meta();
    if controller_of(meta).is_some() { Vec::new() } else { meta.namespace.iter().cloned().collect() }
}

/// Objects classified for adoption and release.
#[derive(Debug)]
pub(crate) struct OwnershipPlan<K> {
    pub(crate) owned: Vec<Arc<K>>,
    pub(crate) adopt: Vec<Arc<K>>,
    pub(crate) release: Vec<Arc<K>>,
}

/// Classifies `candidates` for the owner with `uid`. A terminating owner neither adopts nor releases.
pub(crate) fn classify<K: Resource>(
    candidates: Vec<Arc<K>>,
    selector: &Selector,
    uid: &str,
    owner_deleted: bool,
) -> OwnershipPlan<K> {
    let mut claims = OwnershipPlan { owned: Vec::new(), adopt: Vec::new(), release: Vec::new() };
    for object in candidates {
        let meta = object.meta();
        let selected = matches(selector, meta);
        match controller_of(meta) {
            Some(reference) if reference.uid == uid => {
                if selected || owner_deleted {
                    claims.owned.push(object);
                } else if meta.deletion_timestamp.is_none() {
                    claims.release.push(object);
                }
            }
            Some(_) => {}
            None if selected && !owner_deleted && meta.deletion_timestamp.is_none() => claims.adopt.push(object),
            None => {}
        }
    }
    claims
}

/// Applies the plan and returns all owned objects. Before the first adoption the owner is re-read from the API server,
/// because a deleted or replaced owner must not adopt. Orphans are adopted in batches, so that other keys are not
/// starved.
pub(crate) async fn adopt_and_release<O, K>(
    owners: &Api<O>,
    objects: &Api<K>,
    owner: &O,
    claims: OwnershipPlan<K>,
) -> Result<Vec<Arc<K>>, ReconcileError>
where
    O: Resource<DynamicType = ()> + Clone + DeserializeOwned + std::fmt::Debug,
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + std::fmt::Debug,
{
    let OwnershipPlan { mut owned, adopt, release } = claims;
    let reference = controller_reference(owner);
    if !adopt.is_empty() {
        let live = owners.get(&reference.name).await?;
        if live.meta().uid.as_deref() != Some(&reference.uid) || live.meta().deletion_timestamp.is_some() {
            return Err(ReconcileError::Blocked(format!("{} {} was replaced", reference.kind, reference.name)));
        }
    }
    let complete = adopt.len() <= BURST;
    for object in adopt.into_iter().take(BURST) {
        let mut references = object.meta().owner_references.clone().unwrap_or_default();
        references.push(reference.clone());
        if let Some(adopted) = set_references(objects, &*object, references).await? {
            owned.push(Arc::new(adopted));
        }
    }
    for object in release.into_iter().take(BURST) {
        let mut references = object.meta().owner_references.clone().unwrap_or_default();
        references.retain(|r| r.uid != reference.uid);
        set_references(objects, &*object, references).await?;
    }
    if !complete {
        // The owner must not create objects until adoption is complete.
        return Err(ReconcileError::Blocked(format!(
            "{} {} is still adopting objects",
            reference.kind, reference.name
        )));
    }
    Ok(owned)
}

/// Patches the owner references, with the UID and resource version as preconditions.
async fn set_references<K>(api: &Api<K>, object: &K, references: Vec<OwnerReference>) -> kube::Result<Option<K>>
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + std::fmt::Debug,
{
    let meta = object.meta();
    let references = if references.is_empty() { json!(null) } else { json!(references) };
    let patch = json!({"metadata": {
        "uid": meta.uid, "resourceVersion": meta.resource_version, "ownerReferences": references
    }});
    let name = meta.name.as_deref().unwrap_or_default();
    match api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await {
        Ok(object) => Ok(Some(object)),
        Err(error) if is_not_found(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::fixture::{labelled, pod};

    #[tokio::test]
    async fn ignores_owner_references_from_other_namespaces() {
        let fake = client::testing::FakeApi::new();
        for namespace in ["ns", "other"] {
            let mut one = pod("p", "Running");
            one.metadata.namespace = Some(namespace.to_owned());
            one.metadata.owner_references = Some(vec![OwnerReference { uid: "me".into(), ..Default::default() }]);
            fake.put(&one).unwrap();
        }
        let informers = client::Informers::new(fake.client());
        let pods: Informer<objects::pods::CachedPod> = informers.of();
        pods.synced().await;
        assert_eq!(pods.by_owner("me").len(), 2);
        let found = owned(&pods, "ns", "me");
        assert!(found.len() == 1 && found[0].metadata.namespace.as_deref() == Some("ns"));
    }

    #[test]
    fn adopts_orphans_and_releases_non_matching() {
        let owned_by = |mut pod: objects::pods::CachedPod, uid: &str| {
            let reference = OwnerReference { uid: uid.into(), controller: Some(true), ..Default::default() };
            pod.metadata.owner_references = Some(vec![reference]);
            Arc::new(pod)
        };
        let ours = [("app", "a")];
        let candidates = vec![
            owned_by(labelled(pod("mine", "Running"), &ours), "me"),
            owned_by(labelled(pod("stray", "Running"), &[("app", "b")]), "me"),
            owned_by(labelled(pod("others", "Running"), &ours), "other"),
            Arc::new(labelled(pod("orphan", "Running"), &ours)),
            Arc::new(pod("nobodys", "Running")),
        ];
        let labels = LabelSelector {
            match_labels: Some([("app".to_owned(), "a".to_owned())].into()),
            ..LabelSelector::default()
        };
        let selector = selector(&labels).unwrap();
        let names = |pods: &[Arc<objects::pods::CachedPod>]| -> Vec<String> {
            pods.iter().map(|p| p.metadata.name.clone().unwrap()).collect()
        };
        let claims = classify(candidates.clone(), &selector, "me", false);
        assert_eq!(names(&claims.owned), ["mine"]);
        assert_eq!(names(&claims.adopt), ["orphan"]);
        assert_eq!(names(&claims.release), ["stray"]);
        let claims = classify(candidates, &selector, "me", true);
        assert_eq!(names(&claims.owned), ["mine", "stray"]);
        assert!(claims.adopt.is_empty() && claims.release.is_empty());
    }

    #[test]
    fn both_ways_of_matching_agree() {
        let pods = [labelled(pod("a", "Running"), &[("app", "a"), ("tier", "x")]), pod("bare", "Running")];
        for (operator, values) in [
            ("In", vec!["x", "y"]),
            ("In", vec!["z"]),
            ("NotIn", vec!["x"]),
            ("Exists", vec![]),
            ("DoesNotExist", vec![]),
        ] {
            for labels in [json!({}), json!({"app": "a"}), json!({"app": "b"})] {
                let expression = json!({"key": "tier", "operator": operator, "values": values});
                let label_selector: LabelSelector =
                    serde_json::from_value(json!({"matchLabels": labels, "matchExpressions": [expression]})).unwrap();
                let converted = selector(&label_selector).unwrap();
                for pod in &pods {
                    let expected = matches(&converted, &pod.metadata);
                    assert_eq!(selects(&label_selector, &pod.metadata), expected, "{label_selector:?}");
                }
            }
        }
    }

    #[tokio::test]
    async fn candidates_do_not_grow_with_unrelated_orphans() {
        let selector: LabelSelector = serde_json::from_value(json!({"matchLabels": {"app": "a"}})).unwrap();
        for size in [2, 100] {
            let fake = client::testing::FakeApi::new();
            fake.put(&labelled(pod("orphan", "Running"), &[("app", "a")])).unwrap();
            (0..size).for_each(|number| fake.put(&pod(&format!("p{number}"), "Running")).unwrap());
            let informers = client::Informers::new(fake.client());
            let pods: Informer<objects::pods::CachedPod> = informers.of();
            pods.synced().await;
            assert_eq!(candidates(&pods, "ns", "me", &selector).unwrap().len(), 1);
        }
    }
}
