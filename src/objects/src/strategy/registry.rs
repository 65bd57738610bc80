//! Which strategy each built-in kind follows.

use k8s_openapi::api;
use serde_json::Value;

use super::typed::{Plain, PlainWithGeneration, PlainWithStatus, Typed};
use super::{
    SelectableField, Strategy, admission, apps, autoscaling, batch, certificates, core, devices, extensions,
    flow_control, networking, policies, policy, rbac, scheduling, storage,
};
use crate::decode::decode_ref;
use crate::kinds::Kind;
use crate::status::{Qualified, Status};

/// The strategy of a built-in kind; `None` for kinds that are not stored (reviews, bindings) or not built in.
pub fn strategy_for(group: &str, version: &str, kind: &str) -> Option<&'static dyn Strategy> {
    let of_kind = |strategy: &&&dyn Strategy| {
        let facts = strategy.facts();
        facts.kind == kind && facts.group == group && facts.version == version
    };
    KINDS.iter().chain(PLAIN).chain(PLAIN_WITH_GENERATION).chain(PLAIN_WITH_STATUS).find(of_kind).copied()
}

/// Every built-in strategy.
pub fn all() -> impl Iterator<Item = &'static dyn Strategy> {
    KINDS.iter().chain(PLAIN).chain(PLAIN_WITH_GENERATION).chain(PLAIN_WITH_STATUS).copied()
}

macro_rules! strategies {
    ($($rules:ty),* $(,)?) => { &[$(&Typed::<$rules>::NEW),*] };
}

macro_rules! wrapped {
    ($wrapper:ident: $($kind:ty),* $(,)?) => { &[$(&Typed::<$wrapper<$kind>>::NEW),*] };
}

/// Kinds with rules of their own.
static KINDS: &[&dyn Strategy] = strategies![
    core::pod::PodRules,
    core::namespace::NamespaceRules,
    core::service::ServiceRules,
    core::config::ConfigMapRules,
    core::config::SecretRules,
    core::config::ServiceAccountRules,
    apps::deployment::DeploymentRules,
    apps::replica_set::ReplicaSetRules,
    apps::replica_set::ReplicationControllerRules,
    apps::daemon_set::DaemonSetRules,
    apps::stateful_set::StatefulSetRules,
    apps::revision::ControllerRevisionRules,
    apps::revision::PodTemplateRules,
    core::node::NodeRules,
    core::event::EventRules,
    core::endpoints::EndpointsRules,
    core::endpoints::EndpointSliceRules,
    core::volume::PersistentVolumeRules,
    core::volume::PersistentVolumeClaimRules,
    core::quota::ResourceQuotaRules,
    core::quota::LimitRangeRules,
    batch::job::JobRules,
    batch::cron_job::CronJobRules,
    rbac::RoleRules,
    rbac::ClusterRoleRules,
    rbac::RoleBindingRules,
    rbac::ClusterRoleBindingRules,
    networking::ingress::IngressRules,
    networking::ingress::IngressClassRules,
    networking::policy::NetworkPolicyRules,
    networking::addresses::ServiceCidrRules,
    networking::addresses::IpAddressRules,
    policy::PodDisruptionBudgetRules,
    storage::StorageClassRules,
    storage::CsiDriverRules,
    storage::CsiNodeRules,
    storage::CsiStorageCapacityRules,
    storage::VolumeAttachmentRules,
    storage::VolumeAttributesClassRules,
    devices::DeviceClassRules,
    devices::ResourceClaimRules,
    devices::ResourceClaimTemplateRules,
    devices::ResourceSliceRules,
    scheduling::PriorityClassRules,
    scheduling::PodGroupRules,
    scheduling::WorkloadRules,
    scheduling::RuntimeClassRules,
    scheduling::LeaseRules,
    autoscaling::HorizontalPodAutoscalerRules,
    certificates::CertificateSigningRequestRules,
    certificates::pods::PodCertificateRequestRules,
    certificates::trust::ClusterTrustBundleRules,
    storage::migration::StorageVersionMigrationRules,
    devices::taints::DeviceTaintRuleRules,
    admission::ValidatingWebhookRules,
    admission::MutatingWebhookRules,
    policies::ValidatingAdmissionPolicyRules,
    policies::ValidatingAdmissionPolicyBindingRules,
    policies::MutatingAdmissionPolicyRules,
    policies::MutatingAdmissionPolicyBindingRules,
    extensions::CustomResourceDefinitionRules,
    extensions::ApiServiceRules,
    flow_control::FlowSchemaRules,
    flow_control::PriorityLevelRules,
    flow_control::StorageVersionRules,
    flow_control::ComponentStatusRules,
];

/// Kinds that are decoded and have their metadata checked, and no more.
static PLAIN: &[&dyn Strategy] = wrapped![Plain:
    api::coordination::v1alpha2::LeaseCandidate,
    api::coordination::v1beta1::LeaseCandidate,
    api::resource::v1beta1::ResourceClaimTemplate,
    api::resource::v1beta2::ResourceClaimTemplate,
];

/// Plain kinds with generations.
static PLAIN_WITH_GENERATION: &[&dyn Strategy] = wrapped![PlainWithGeneration:
    api::admissionregistration::v1alpha1::MutatingAdmissionPolicy,
    api::admissionregistration::v1alpha1::MutatingAdmissionPolicyBinding,
    api::admissionregistration::v1beta1::MutatingAdmissionPolicy,
    api::admissionregistration::v1beta1::MutatingAdmissionPolicyBinding,
    api::resource::v1beta1::DeviceClass,
    api::resource::v1beta1::ResourceSlice,
    api::resource::v1beta2::DeviceClass,
    api::resource::v1beta2::ResourceSlice,
];

/// Plain kinds with a status part and generations.
static PLAIN_WITH_STATUS: &[&dyn Strategy] = wrapped![PlainWithStatus:
    api::certificates::v1beta1::PodCertificateRequest,
    api::resource::v1alpha3::DeviceTaintRule,
    api::resource::v1alpha3::ResourcePoolStatusRequest,
    api::resource::v1beta1::ResourceClaim,
    api::resource::v1beta2::DeviceTaintRule,
    api::resource::v1beta2::ResourceClaim,
    api::storagemigration::v1beta1::StorageVersionMigration,
];

/// The strategy of a row of the KINDS table: that of the form its objects are stored in. `None` for rows of custom
/// resources and for kinds that are not stored.
pub fn for_kind(kind: &Kind) -> Option<&'static dyn Strategy> {
    strategy_for(&kind.storage_group, &kind.storage_version, &kind.kind)
}

/// The selectable fields of a row of the KINDS table. A view has its own names for the stored fields.
pub fn fields_of(kind: &Kind) -> &'static [SelectableField] {
    match (&*kind.group, &*kind.kind) {
        ("events.k8s.io", "Event") => core::event::VIEW_FIELDS,
        _ => for_kind(kind).map_or(&[], |strategy| strategy.selectable_fields()),
    }
}

/// Extra validation that a served version adds to that of its storage version. `new` and `old` are in the storage
/// version.
///
/// # Errors
/// `Invalid`, with the field errors.
pub fn check_view(kind: &Kind, new: &Value, old: Option<&Value>) -> Result<(), Status> {
    if (&*kind.group, &*kind.kind) != ("events.k8s.io", "Event") {
        return Ok(());
    }
    let event = |value: &Value| decode_ref::<api::core::v1::Event>(value).map_err(Status::internal);
    let errors = core::event::check_view(&event(new)?, old.map(event).transpose()?.as_ref());
    if errors.is_empty() {
        return Ok(());
    }
    let name = new.pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default();
    Err(Status::invalid(Qualified::new("", &kind.kind), name, errors.as_slice()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::{Context, Draft, Part};

    #[test]
    fn every_stored_kind_has_a_strategy_that_agrees_with_its_row() {
        for kind in crate::kinds::KINDS.iter().filter(|kind| kind.is_stored()) {
            let strategy = for_kind(kind);
            assert!(strategy.is_some(), "{} {}", kind.api_version(), kind.kind);
            let facts = strategy.unwrap().facts();
            assert_eq!(facts.resource, kind.plural);
            assert_eq!(facts.namespaced, kind.is_namespaced(), "{}", kind.kind);
        }
    }

    /// Giving a status to a kind that has none would add a field that is not in its schema.
    #[test]
    fn only_kinds_with_a_status_field_get_a_status() {
        for kind in crate::kinds::KINDS.iter().filter(|kind| kind.is_stored()) {
            let strategy = for_kind(kind).unwrap();
            let context = crate::strategy::Context::sample(kind.is_namespaced().then_some("default"));
            let old = serde_json::json!({"metadata": {"name": "x", "uid": "u", "resourceVersion": "1"}});
            let Ok(made) = strategy.create(old, &context) else { continue };
            let stored = crate::schema::definition(&schema_of_stored(kind)).unwrap();
            assert!(made.get("status").is_none() || stored.field("status").is_some(), "{}", kind.schema);
        }
    }

    /// Where several versions share one stored form, it is the row of that version.
    fn schema_of_stored(kind: &Kind) -> String {
        let stored = |row: &&Kind| {
            row.kind == kind.kind && row.group == kind.storage_group && row.version == kind.storage_version
        };
        crate::kinds::KINDS.iter().find(stored).unwrap_or(kind).schema.to_string()
    }

    /// Every strategy must handle an object that has only a name, whether it accepts or rejects it.
    #[test]
    fn every_strategy_handles_a_bare_object() {
        let context = crate::strategy::Context::sample(Some("default"));
        for strategy in all() {
            let facts = strategy.facts();
            let bare = serde_json::json!({"metadata": {"name": "x"}});
            let decoded = strategy.decode(bare).unwrap();
            assert_eq!(decoded["kind"], facts.kind);
            let again = strategy.decode(decoded.clone()).unwrap();
            assert_eq!(again, decoded, "defaults of {} are not stable", facts.kind);
            assert_eq!(strategy.cells(&decoded, context.now).len(), strategy.columns().len(), "{}", facts.kind);
            assert!(strategy.selectable_fields().iter().any(|field| field.label == "metadata.name"));
            let context =
                crate::strategy::Context { namespace: context.namespace.filter(|_| facts.namespaced), ..context };
            if let Err(status) = strategy.create(decoded, &context) {
                assert_eq!(status.code(), 422, "{}: {status}", facts.kind);
            }
        }
    }

    /// Decoding the object again between steps, as after a mutating webhook, must not change the result.
    #[test]
    fn redecoding_does_not_change_the_result() {
        for strategy in all() {
            let facts = strategy.facts();
            let context = Context::sample(Some("default").filter(|_| facts.namespaced));
            let told = |status: Status| status.to_string();
            for status in [serde_json::json!({}), serde_json::json!({"phase": "Bound"})] {
                let object = serde_json::json!({"metadata": {"name": "x"}, "status": status});
                let draft = strategy.draft(object.clone()).unwrap();
                let once = strategy.finish(draft, &context).and_then(Draft::into_tree).map_err(told);
                let again = strategy.create(strategy.decode(object.clone()).unwrap(), &context).map_err(told);
                assert_eq!(once, again, "{} {}", facts.version, facts.kind);
                let Ok(old) = once else { continue };
                let mut new = old.clone();
                new["status"] = object["status"].clone();
                for part in [Part::Main, Part::Status] {
                    let draft = strategy.draft(new.clone()).unwrap();
                    let once = strategy.revise(part, draft, &old, &context).map_err(told);
                    let decoded = strategy.decode(new.clone()).unwrap();
                    let again = strategy.update(part, decoded, &old, &context).map_err(told);
                    assert_eq!(once, again, "{part:?} of {} {}", facts.version, facts.kind);
                }
            }
        }
    }

    #[test]
    fn status_updates_change_labels_as_upstream() {
        let context = crate::strategy::Context::sample(None);
        for (group, kind, changes) in [("", "Node", true), ("storage.k8s.io", "VolumeAttachment", false)] {
            let strategy = strategy_for(group, "v1", kind).unwrap();
            let bare = serde_json::json!({"metadata": {"name": "x", "resourceVersion": "1"}});
            let old = strategy.decode(bare).unwrap();
            let mut new = old.clone();
            new["metadata"]["labels"] = serde_json::json!({"a": "b"});
            let written = strategy.update(crate::strategy::Part::Status, new, &old, &context).unwrap();
            assert_eq!(written["metadata"].get("labels").is_some(), changes, "{kind}");
        }
    }

    #[test]
    fn create_on_update_matches_upstream() {
        let creates = |kind: &str| all().map(Strategy::facts).any(|f| f.kind == kind && f.allow_create_on_update);
        for kind in ["Lease", "Role", "Endpoints", "Event", "LimitRange", "RuntimeClass", "Service"] {
            assert!(creates(kind), "{kind}");
        }
        assert!(!creates("EndpointSlice") && !creates("ConfigMap"));
    }

    #[test]
    fn no_kind_is_listed_twice() {
        let mut seen = std::collections::HashSet::new();
        for facts in all().map(Strategy::facts) {
            assert!(seen.insert((facts.group, facts.version, facts.kind)), "{} {}", facts.version, facts.kind);
        }
    }
}
