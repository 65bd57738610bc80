//! The trait shared by ReplicaSet and ReplicationController.

use jiff::Timestamp;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};
use k8s_openapi::api::core::v1::{
    PodTemplateSpec, ReplicationController, ReplicationControllerCondition, ReplicationControllerStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::Resource;
use kube::api::PostParams;

use super::plan::ReplicaCounts;
use crate::conditions;
use crate::context::Context;
use crate::error::ReconcileError;
use crate::selector_index::HasSelector;

/// A kind that keeps a number of pods.
pub(super) trait Replicated:
    HasSelector + Resource<DynamicType = (), Scope = NamespaceResourceScope> + std::fmt::Debug
{
    const COMPONENT: &'static str;

    fn replicas(&self) -> i32;
    fn min_ready_seconds(&self) -> i32;
    fn template(&self) -> Option<&PodTemplateSpec>;
    fn label_selector(&self) -> LabelSelector;
    fn observed_generation(&self) -> Option<i64>;

    /// Updates the counts and the ReplicaFailure condition if they changed. Returns the revision of the write.
    fn write_status(
        &self,
        context: &Context,
        counts: &ReplicaCounts,
        refused: Option<String>,
        now: Timestamp,
    ) -> impl Future<Output = Result<Option<u64>, ReconcileError>> + Send;
}

/// The spec of an object, which one of the kinds may lack.
macro_rules! spec {
    (ReplicaSet, $object:expr) => {
        Some(&$object.spec)
    };
    (ReplicationController, $object:expr) => {
        $object.spec.as_ref()
    };
}

macro_rules! replicated {
    ($kind:ident, $condition:ident, $component:literal, $selector:expr, $terminating:expr) => {
        impl Replicated for $kind {
            const COMPONENT: &'static str = $component;

            fn replicas(&self) -> i32 {
                spec!($kind, self).and_then(|s| s.replicas).unwrap_or(1)
            }

            fn min_ready_seconds(&self) -> i32 {
                spec!($kind, self).and_then(|s| s.min_ready_seconds).unwrap_or(0)
            }

            fn template(&self) -> Option<&PodTemplateSpec> {
                spec!($kind, self).and_then(|s| s.template.as_ref())
            }

            fn label_selector(&self) -> LabelSelector {
                ($selector)(self)
            }

            fn observed_generation(&self) -> Option<i64> {
                self.status.as_ref()?.observed_generation
            }

            async fn write_status(
                &self,
                context: &Context,
                counts: &ReplicaCounts,
                refused: Option<String>,
                now: Timestamp,
            ) -> Result<Option<u64>, ReconcileError> {
                let old = self.status.clone().unwrap_or_default();
                let mut conditions = old.conditions.clone().unwrap_or_default();
                let has_failed = conditions::is_true(&conditions, "ReplicaFailure");
                if let Some(message) = refused {
                    let is_surplus = counts.replicas > self.replicas();
                    let failure = $condition {
                        type_: "ReplicaFailure".to_owned().into(),
                        status: "True".to_owned().into(),
                        reason: Some(if is_surplus { "FailedDelete" } else { "FailedCreate" }.into()),
                        message: Some(message),
                        last_transition_time: None,
                    };
                    // Keep the first error: each message names a different pod, and every status update triggers
                    // another sync.
                    if !has_failed {
                        conditions::set(&mut conditions, failure, now);
                    }
                } else {
                    conditions::remove(&mut conditions, "ReplicaFailure");
                }
                let some = |count: i32| Some(count).filter(|count| *count > 0);
                let mut new = old.clone();
                new.replicas = counts.replicas;
                new.fully_labeled_replicas = some(counts.labelled);
                new.ready_replicas = some(counts.ready);
                new.available_replicas = some(counts.available);
                new.observed_generation = self.metadata.generation;
                new.conditions = Some(conditions).filter(|c| !c.is_empty());
                ($terminating)(&mut new, counts);
                if new == old {
                    return Ok(None);
                }
                let api = context.api::<$kind>(self.metadata.namespace.as_deref().unwrap_or_default());
                let object = Self { status: Some(new), ..self.clone() };
                let name = self.metadata.name.as_deref().unwrap_or_default();
                Ok(Some(api.replace_status_meta(name, &PostParams::default(), &object).await?.revision))
            }
        }
    };
}

replicated!(
    ReplicaSet,
    ReplicaSetCondition,
    "replicaset-controller",
    |set: &ReplicaSet| set.spec.selector.clone(),
    |status: &mut ReplicaSetStatus, counts: &ReplicaCounts| status.terminating_replicas = Some(counts.terminating)
);

replicated!(
    ReplicationController,
    ReplicationControllerCondition,
    "replication-controller",
    |set: &ReplicationController| LabelSelector {
        match_labels: set.spec.as_ref().and_then(|s| s.selector.clone()),
        ..LabelSelector::default()
    },
    |_status: &mut ReplicationControllerStatus, _counts: &ReplicaCounts| {}
);
