//! Provisions read-only views of a shared volume. An administrator offers the volume with a StorageClass, and each PVC of
//! that class gets a PV that has no data of its own.

use std::collections::BTreeMap;

use client::{EventRecorder, EventType, Informer, ObjectKey};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt as _;
use kube::api::{ObjectMeta, PostParams};
use objects::local_volumes::PROVISIONED_BY;
use objects::names::dns1123_subdomain;
use objects::selector::Selector;
use objects::shared_volumes::{VIEW_PROVISIONER, view_source};
use objects::volumes::class_of;

use super::claims::is_waiting;
use super::provision::reference;
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};
use crate::volumes::UNBOUND;

const SOURCE: &str = "source";
const NAMESPACE_SELECTOR: &str = "namespaceSelector";

struct ViewProvisioner {
    context: Context,
    claims: Informer<PersistentVolumeClaim>,
    classes: Informer<StorageClass>,
    namespaces: Informer<Namespace>,
    events: EventRecorder,
}

pub(super) fn start(context: &Context, events: &EventRecorder) {
    let provisioner = ViewProvisioner {
        context: context.clone(),
        claims: context.informers.of(),
        classes: context.informers.of(),
        namespaces: context.informers.of(),
        events: events.clone(),
    };
    let queue = context.queue("shared-volume-views");
    context.feed_own(&provisioner.claims, &queue);

    let claims = provisioner.claims.clone();
    context.feed(&provisioner.classes, &queue, move |change| {
        claims.by_index(&UNBOUND, &change.object().name_any()).iter().map(|claim| ObjectKey::of(&**claim)).collect()
    });

    let claims = provisioner.claims.clone();
    context.feed(&provisioner.namespaces, &queue, move |change| {
        claims.in_namespace(&change.object().name_any()).iter().map(|claim| ObjectKey::of(&**claim)).collect()
    });

    let ready = vec![synced(&provisioner.claims), synced(&provisioner.classes), synced(&provisioner.namespaces)];
    context.run(queue, provisioner, ready);
}

impl Reconcile for ViewProvisioner {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(claim) = self.claims.get_key(&key).filter(|claim| is_waiting(claim)) else { return Ok(Next::Done) };
        let class = self.classes.get("", class_of(&claim)).filter(|class| class.provisioner == VIEW_PROVISIONER);
        let Some((class, namespace)) = class.zip(self.namespaces.get("", &key.namespace)) else {
            return Ok(Next::Done);
        };

        let volume = match offered_claim(&class, &namespace).and_then(|source| view(&claim, source)) {
            Ok(volume) => volume,
            Err(reason) => {
                let text = format!("failed to provision volume with StorageClass \"{}\": {reason}", class.name_any());
                self.events.event(&*claim, EventType::Warning, "ProvisioningFailed", text.clone());
                return Err(ReconcileError::Blocked(text));
            }
        };

        match self.context.cluster_api::<PersistentVolume>().create(&PostParams::default(), &volume).await {
            Err(error) if !client::retry::is_already_exists(&error) => Err(error.into()),
            _ => Ok(Next::Done),
        }
    }
}

/// The namespace and name of the PVC that the class offers to this namespace.
pub(super) fn offered_claim<'c>(class: &'c StorageClass, namespace: &Namespace) -> Result<(&'c str, &'c str), String> {
    // A misspelled selector would offer the data to all namespaces.
    let mut keys = class.parameters.iter().flat_map(BTreeMap::keys);
    if let Some(key) = keys.find(|key| ![SOURCE, NAMESPACE_SELECTOR].contains(&key.as_str())) {
        return Err(format!("unknown parameter {key:?}: the parameters are {SOURCE} and {NAMESPACE_SELECTOR}"));
    }

    let parameter = |key| class.parameters.as_ref().and_then(|all| all.get(key)).map_or("", String::as_str);
    let selector = Selector::parse(parameter(NAMESPACE_SELECTOR))
        .map_err(|error| format!("the parameter {NAMESPACE_SELECTOR} is invalid: {error}"))?;
    if !selector.matches_labels(namespace.metadata.labels.as_ref()) {
        return Err(format!("its {NAMESPACE_SELECTOR} does not select namespace {}", namespace.name_any()));
    }

    let is_name = |name: &str| dns1123_subdomain(name).is_empty();
    let source = parameter(SOURCE).split_once('/').filter(|(namespace, name)| is_name(namespace) && is_name(name));
    source.ok_or_else(|| format!("the parameter {SOURCE} must look like NAMESPACE/PVC"))
}

fn view(claim: &PersistentVolumeClaim, (namespace, name): (&str, &str)) -> Result<PersistentVolume, String> {
    let spec = claim.spec.clone().unwrap_or_default();
    if spec.access_modes.iter().flatten().any(|mode| mode != "ReadOnlyMany") {
        return Err("the volume is read-only: create the PVC with accessModes: [ReadOnlyMany]".to_owned());
    }
    if spec.volume_mode.as_deref() == Some("Block") || spec.data_source_ref.is_some() || spec.selector.is_some() {
        return Err("volumeMode: Block, data sources and selectors are not supported".to_owned());
    }

    let metadata = ObjectMeta {
        name: Some(format!("pvc-{}", claim.uid().unwrap_or_default())),
        annotations: Some(BTreeMap::from([(PROVISIONED_BY.to_owned(), VIEW_PROVISIONER.to_owned())])),
        ..ObjectMeta::default()
    };
    let size = super::provision::requested(claim).cloned().unwrap_or_default();
    let spec = PersistentVolumeSpec {
        access_modes: spec.access_modes,
        capacity: Some(BTreeMap::from([("storage".to_owned(), size)])),
        claim_ref: Some(reference(claim)),
        nfs: Some(view_source(namespace, name)),
        persistent_volume_reclaim_policy: Some("Delete".to_owned()),
        storage_class_name: Some(class_of(claim).to_owned()),
        ..PersistentVolumeSpec::default()
    };

    Ok(PersistentVolume { metadata, spec: Some(spec), status: None })
}

#[cfg(test)]
mod tests {
    use objects::shared_volumes::{Access, viewed_claim};
    use serde_json::{Value, from_value, json};

    use super::*;

    fn offered(parameters: Value) -> Result<String, String> {
        let class = from_value(json!({"provisioner": VIEW_PROVISIONER, "parameters": parameters})).unwrap();
        let namespace = from_value(json!({"metadata": {"name": "one", "labels": {"course": "a"}}})).unwrap();

        offered_claim(&class, &namespace).map(|(_, name)| name.to_owned())
    }

    #[test]
    fn a_class_with_a_mistake_offers_nothing() {
        assert_eq!(offered(json!({"source": "data/set"})).unwrap(), "set");
        assert_eq!(offered(json!({"source": "data/set", "namespaceSelector": "course=a"})).unwrap(), "set");

        for (parameters, reason) in [
            (json!({"source": "data/set", "namespaceSelector": "course=b"}), "does not select"),
            (json!({"source": "data/set", "namespaceSelector": "course in"}), "is invalid"),
            (json!({"source": "data/set", "namespaceselector": "course=b"}), "unknown parameter"),
            (json!({"source": "data/../set"}), "NAMESPACE/PVC"),
            (json!({}), "NAMESPACE/PVC"),
        ] {
            assert!(offered(parameters).unwrap_err().contains(reason), "{reason}");
        }
    }

    #[test]
    fn a_view_is_always_read_only() {
        let claim = |modes: &[&str]| from_value(json!({"spec": {"accessModes": modes}})).unwrap();
        assert!(view(&claim(&["ReadOnlyMany", "ReadWriteMany"]), ("data", "set")).is_err());

        let mut volume = view(&claim(&["ReadOnlyMany"]), ("data", "set")).unwrap();
        volume.spec.as_mut().unwrap().access_modes = Some(vec!["ReadWriteMany".to_owned()]);
        assert_eq!(Access::of(&volume), Access::ReadOnly);
        assert_eq!(viewed_claim(&volume), Some(("data", "set")));
    }
}
