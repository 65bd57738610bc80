//! Admission control for authorized writes: first the mutating plugins, then the validating ones, each in upstream's
//! order. A plugin is a function, and the resource and operation determine which ones run: two for a ConfigMap, a dozen
//! for a Pod. Plugins read the watch caches, which by then contain every write that any server acknowledged before the
//! request.

mod cel_variables;
mod certificates;
mod cluster_dns;
mod compiled_cache;
mod conversion_ca_bundle;
mod defaults;
mod device_admin_access;
mod dns_egress_warning;
mod escalation;
pub(crate) mod external_addresses;
mod finalizer_warnings;
mod limit_ranger;
mod match_conditions;
mod namespace_lifecycle;
pub(crate) mod node_restriction;
pub(crate) mod owner_references;
mod pod_certificates;
mod pod_complexity;
mod pod_groups;
mod pod_resize;
pub(crate) mod pod_security;
pub(crate) mod pod_topology_labels;
mod pods;
pub(crate) mod policies;
mod pvc_resize;
pub(crate) mod quota;
mod reinvocation;
mod request;
mod reserved_ports;
mod resource_claim_status;
mod rules;
mod service_account;
mod stored_addresses;
mod tls_secrets;
mod trust_bundles;
pub(crate) mod unsupported_warnings;
pub(crate) mod webhooks;

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use k8s_openapi::api::{core::v1::Pod, scheduling::v1::PriorityClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::{
    decode::decode_ref,
    status::Status,
    strategy::{Draft, deletion::DeleteOptions},
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::{
    compiled_cache::CompiledCache, policies::Policies, quota::KeyedLocks, reinvocation::ReinvocationState,
    webhooks::Webhooks,
};
use crate::{
    access::{audit::request_context::AuditTrail, authn::User},
    persistence::system_namespaces,
    state::{
        ServerState,
        alloc::Allocators,
        request_scope::{RequestScope, WriteOptions},
    },
};

/// Everything that a write needs: the server state, the allocators and the admission plugins' state.
pub(crate) struct Api {
    pub(crate) state: ServerState,
    pub(crate) allocators: Allocators,
    pub(crate) quota_locks: KeyedLocks,
    /// Serializes concurrent updates of the same object.
    pub(crate) update_locks: KeyedLocks,
    pub(crate) webhooks: Webhooks,
    pub(crate) policies: Policies,
    /// The default PriorityClasses, for pods that name none.
    pub(crate) default_priorities: CompiledCache<PriorityClass>,
    pub(crate) reserved_networks: node_restriction::ReservedNetworks,
    pub(crate) annotation_warnings: OnceLock<unsupported_warnings::AnnotationWarnings>,
    pub(crate) pod_security: OnceLock<pod_security::configuration::PodSecurityConfiguration>,
}

impl Api {
    pub(crate) fn new(state: ServerState) -> Api {
        Api {
            allocators: Allocators::new(&state.config.service_cidrs, state.config.node_ports.clone()),
            quota_locks: KeyedLocks::default(),
            update_locks: KeyedLocks::default(),
            pod_security: OnceLock::new(),
            webhooks: Webhooks::default(),
            policies: Policies::default(),
            default_priorities: CompiledCache::new("scheduling.k8s.io/priorityclasses"),
            reserved_networks: node_restriction::ReservedNetworks::new(),
            annotation_warnings: OnceLock::new(),
            state,
        }
    }
}

impl Deref for Api {
    type Target = ServerState;

    fn deref(&self) -> &ServerState {
        &self.state
    }
}

/// The operation under admission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AdmissionOperation {
    Create,
    Update,
    Delete,
}

/// The options of a request.
#[derive(Clone, Copy)]
pub(crate) enum OperationOptions<'r> {
    Write(&'r WriteOptions),
    /// The delete options, and whether the request is a dry run.
    Delete(&'r DeleteOptions, bool),
}

impl OperationOptions<'_> {
    fn is_dry_run(&self) -> bool {
        match self {
            OperationOptions::Write(write) => write.dry_run,
            OperationOptions::Delete(_, dry_run) => *dry_run,
        }
    }
}

/// One request under admission.
pub(crate) struct AdmissionContext<'r> {
    pub(crate) api: &'r Api,
    pub(crate) user: &'r User,
    pub(crate) scope: &'r RequestScope<'r>,
    pub(crate) operation: AdmissionOperation,
    pub(crate) options: OperationOptions<'r>,
    /// The stored object, for updates and deletes.
    pub(crate) old: Option<&'r Value>,
    /// Messages for `Warning` headers, which are also sent with a rejection.
    pub(crate) warnings: &'r mut Vec<String>,
    /// The audit trail; `None` for the server's own writes.
    pub(crate) trail: Option<&'r AuditTrail>,
    /// The final pod, cached once a plugin has decoded it.
    pub(crate) pod: OnceLock<Arc<Pod>>,
}

impl AdmissionContext<'_> {
    /// Decodes `object`, the final pod, once for all plugins.
    fn pod(&self, object: &Value) -> Result<Arc<Pod>, Status> {
        if let Some(pod) = self.pod.get() {
            return Ok(pod.clone());
        }
        let pod: Arc<Pod> = Arc::new(typed(object)?);
        Ok(self.pod.get_or_init(|| pod).clone())
    }

    /// The stored object, decoded.
    fn old_as<T: DeserializeOwned>(&self) -> Result<Option<T>, Status> {
        self.old.map(typed).transpose()
    }

    fn is(&self, group: &str, plural: &str) -> bool {
        self.scope.resource.is(group, plural)
    }

    /// Whether this is `operation` on the given resource itself, not on a subresource.
    fn is_main(&self, group: &str, plural: &str, operation: AdmissionOperation) -> bool {
        self.operation == operation && self.scope.subresource.is_empty() && self.is(group, plural)
    }

    /// The JSON pointer to the pod template, for kinds that have one.
    fn template(&self) -> Option<&'static str> {
        let kind = &self.scope.resource.kind;
        match (&*kind.group, &*kind.plural) {
            _ if kind.custom => None,
            ("", "podtemplates") => Some("/template"),
            ("", "replicationcontrollers")
            | ("apps", "daemonsets" | "deployments" | "replicasets" | "statefulsets")
            | ("batch", "jobs") => Some("/spec/template"),
            ("batch", "cronjobs") => Some("/spec/jobTemplate/spec/template"),
            _ => None,
        }
    }

    /// A Forbidden error for this object.
    fn forbid(&self, name: &str, why: &str) -> Status {
        Status::forbidden(self.scope.resource.qualified(), name, why)
    }
}

/// Decodes an object that its strategy has accepted.
fn typed<T: DeserializeOwned>(object: &Value) -> Result<T, Status> {
    decode_ref(object).map_err(Status::internal)
}

fn name_of(metadata: &ObjectMeta) -> &str {
    metadata.name.as_deref().unwrap_or_default()
}

/// Runs the mutating plugins: built-in ones, then policies, then webhooks. If a policy or webhook changes the object,
/// all run once more. The result matches the kind's type; added fields are defaulted when the object is prepared for
/// storage.
pub(crate) async fn mutate(review: &mut AdmissionContext<'_>, draft: &mut Draft) -> Result<(), Status> {
    review.api.watch_cache.sync_with_store().await;
    namespace_lifecycle::check(review, draft.view()?).await?;
    let (mut policy_reinvocation, mut webhook_reinvocation) =
        (ReinvocationState::default(), ReinvocationState::default());
    for _ in 0..2 {
        mutate_built_in(review, draft).await?;
        let by_policies = policies::mutate(review, draft, &mut policy_reinvocation).await?;
        if !webhooks::mutate(review, draft, &mut webhook_reinvocation).await? && !by_policies {
            break;
        }
        owner_references::remove_duplicates(
            draft.metadata_mut()?,
            owner_references::DuplicateSource::Mutation,
            review.warnings,
        );
    }
    Ok(())
}

async fn mutate_built_in(review: &mut AdmissionContext<'_>, draft: &mut Draft) -> Result<(), Status> {
    if review.is_main("", "pods", AdmissionOperation::Create) {
        pods::mutate(review, draft).await
    } else if review.is_main("", "pods", AdmissionOperation::Update) {
        pods::mutate_update(draft.edit()?, review.old, review.api.config.toleration_seconds);
        Ok(())
    } else if review.is_main("scheduling.k8s.io", "podgroups", AdmissionOperation::Create) {
        pod_groups::mutate(review, draft.edit()?)
    } else {
        if review.is("", "services") {
            let old = review.old_as()?;
            reserved_ports::mutate(review, draft.edit()?, old.as_ref()).await;
        } else if review.is("", "nodes") {
            node_restriction::load_balancer_labels::mutate(review, draft)?;
            node_restriction::claims::mutate(review, draft)?;
        }
        if review.operation == AdmissionOperation::Create { defaults::mutate(review, draft) } else { Ok(()) }
    }
}

/// Runs the validating plugins. `object` is the final object, or `None` for a delete. The caller runs
/// [`quota::validate`] last and separately, because it takes a lock that blocks other requests.
pub(crate) async fn validate(review: &mut AdmissionContext<'_>, object: Option<&Value>) -> Result<(), Status> {
    if review.operation == AdmissionOperation::Delete {
        review.api.watch_cache.sync_with_store().await;
        system_namespaces::check_delete(&review.scope.resource, review.scope.name)?;
    }
    node_restriction::validate(review, object)?;
    let Some(object) = object else { return webhooks::admit_delete(review).await };
    if review.is("", "pods") {
        service_account::validate(review, object).await?;
        pod_complexity::validate(review, object)?;
        pod_resize::validate(review, object)?;
        limit_ranger::validate(review, object)?;
        pod_security::pod(review, object).await?;
    } else if review.is("", "persistentvolumeclaims") {
        limit_ranger::validate(review, object)?;
        pvc_resize::validate(review, object)?;
    } else if review.is("", "namespaces") {
        pod_security::namespace(review, object).await?;
    } else if review.is("", "services") {
        let (new, old) = (typed(object)?, review.old_as()?);
        reserved_ports::validate(review, &new, old.as_ref())?;
        cluster_dns::validate(review, &new, old.as_ref())?;
        external_addresses::validate(review, &new, old.as_ref()).await?;
    } else if review.is("", "secrets") {
        tls_secrets::warn(review, object);
    } else if review.is("resource.k8s.io", "resourceclaims") || review.is("resource.k8s.io", "resourceclaimtemplates") {
        device_admin_access::validate(review, object).await?;
        resource_claim_status::validate(review, object).await?;
    } else if let Some(path) = review.template() {
        pod_security::template(review, object, path).await?;
    }
    escalation::validate(review, object).await?;
    policies::param_authorization::validate(review, object).await?;
    certificates::validate(review, object).await?;
    pod_certificates::validate(review, object)?;
    pod_groups::validate(review, object).await?;
    trust_bundles::validate(review, object).await?;
    conversion_ca_bundle::validate(review, object)?;
    unsupported_warnings::warn(review, object)?;
    finalizer_warnings::warn(review, object);
    policies::validate(review, object).await?;
    webhooks::validate(review, object).await
}
