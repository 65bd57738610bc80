//! Admission: what an authorized write still has to pass. First the steps that may change the object, then those
//! that only look, each in upstream's order. A step is a function; which ones a request meets follows from its
//! resource and operation, so a ConfigMap meets two and a Pod a dozen. Steps read the caches, which have by then whatever was
//! acknowledged before the request, by any server.

mod certificates;
mod claim_status;
mod conditions;
mod defaults;
mod definitions;
mod device_access;
mod escalation;
mod external_addresses;
mod facts;
mod finalizers;
mod kept;
mod key_pairs;
mod limit_ranger;
mod namespace;
pub(crate) mod node_restriction;
pub(crate) mod owners;
mod pod_bounds;
mod pod_certificates;
mod pod_groups;
mod pod_resize;
mod pod_security;
mod pods;
pub(crate) mod policies;
pub(crate) mod quota;
mod request;
mod resize;
mod rounds;
mod rules;
mod service_account;
pub(crate) mod topology;
mod trust_bundles;
mod unbuilt;
pub(crate) mod webhooks;

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use k8s_openapi::api::{core::v1::Pod, scheduling::v1::PriorityClass};
use objects::{
    decode::decode_ref,
    status::Status,
    strategy::{Draft, deletion::DeleteOptions},
};
use serde_json::Value;

use self::{kept::Kept, policies::Policies, quota::Turns, rounds::Rounds, webhooks::Webhooks};
use crate::{
    access::{audit::trail::Trail, authn::User},
    state::{
        State,
        alloc::Allocators,
        place::{Place, WriteOptions},
    },
    stored::namespaces,
};

/// What it takes to write: the state, and who has a say in what becomes of it.
pub(crate) struct Api {
    pub(crate) state: State,
    pub(crate) allocators: Allocators,
    pub(crate) quota_turns: Turns,
    /// Of those who change one object at the same time.
    pub(crate) change_turns: Turns,
    pub(crate) webhooks: Webhooks,
    pub(crate) policies: Policies,
    /// Of pods that name none.
    pub(crate) default_priorities: Kept<PriorityClass>,
}

impl Api {
    pub(crate) fn new(state: State) -> Api {
        Api {
            allocators: Allocators::new(&state.config.service_cidrs, state.config.node_ports.clone()),
            quota_turns: Turns::default(),
            change_turns: Turns::default(),
            webhooks: Webhooks::default(),
            policies: Policies::default(),
            default_priorities: Kept::new("scheduling.k8s.io/priorityclasses"),
            state,
        }
    }
}

impl Deref for Api {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

/// What a request does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Create,
    Update,
    Delete,
}

/// What a request says besides its object.
#[derive(Clone, Copy)]
pub(crate) enum Options<'r> {
    Write(&'r WriteOptions),
    /// Of a delete, and whether it is a dry run.
    Delete(&'r DeleteOptions, bool),
}

impl Options<'_> {
    fn is_dry_run(&self) -> bool {
        match self {
            Options::Write(write) => write.dry_run,
            Options::Delete(_, dry_run) => *dry_run,
        }
    }
}

/// One request under review.
pub(crate) struct Review<'r> {
    pub(crate) api: &'r Api,
    pub(crate) user: &'r User,
    pub(crate) place: &'r Place<'r>,
    pub(crate) operation: Operation,
    pub(crate) options: Options<'r>,
    /// The stored object, for updates and deletes.
    pub(crate) old: Option<&'r Value>,
    /// Texts for `Warning` headers, which a refusal has as well.
    pub(crate) warnings: &'r mut Vec<String>,
    /// For the audit log; the server's own writes have none.
    pub(crate) trail: Option<&'r Trail>,
    /// The final state of a pod, once somebody has it as its type.
    pub(crate) pod: OnceLock<Arc<Pod>>,
}

impl Review<'_> {
    /// The final state of a pod, which is `object`, read once for all steps.
    fn pod(&self, object: &Value) -> Result<Arc<Pod>, Status> {
        if let Some(pod) = self.pod.get() {
            return Ok(pod.clone());
        }
        let pod: Arc<Pod> = Arc::new(decode_ref(object).map_err(Status::internal)?);
        Ok(self.pod.get_or_init(|| pod).clone())
    }

    fn is(&self, group: &str, plural: &str) -> bool {
        self.place.resource.is(group, plural)
    }

    /// A create or update of the object itself, not of a subresource.
    fn is_main(&self, group: &str, plural: &str, operation: Operation) -> bool {
        self.operation == operation && self.place.subresource.is_empty() && self.is(group, plural)
    }

    /// Where an object that makes pods holds their template.
    fn template(&self) -> Option<&'static str> {
        let kind = &self.place.resource.kind;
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

    /// The step's refusal of this object.
    fn forbid(&self, name: &str, why: &str) -> Status {
        Status::forbidden(self.place.resource.qualified(), name, why)
    }
}

/// Steps that may change the object: this server's own, then policies, then webhooks. Where one of those did, all of it comes once
/// more. What they leave is of the kind's type, and gets the defaults of what was added when it is made ready for the store.
pub(crate) async fn mutate(review: &mut Review<'_>, draft: &mut Draft) -> Result<(), Status> {
    review.api.hub.keep_up().await;
    namespace::check(review, draft.tree()?).await?;
    let (mut of_policies, mut of_webhooks) = (Rounds::default(), Rounds::default());
    for _ in 0..2 {
        complete(review, draft).await?;
        let by_policies = policies::mutate(review, draft, &mut of_policies).await?;
        if !webhooks::mutate(review, draft, &mut of_webhooks).await? && !by_policies {
            break;
        }
        owners::drop_repeated(draft.tree()?, owners::Found::Made, review.warnings);
    }
    Ok(())
}

async fn complete(review: &mut Review<'_>, draft: &mut Draft) -> Result<(), Status> {
    if review.is_main("", "pods", Operation::Create) {
        pods::mutate(review, draft).await
    } else if review.is_main("", "pods", Operation::Update) {
        pods::mutate_update(draft.typed_mut()?, review.old, review.api.config.toleration_seconds);
        Ok(())
    } else if review.is_main("scheduling.k8s.io", "podgroups", Operation::Create) {
        pod_groups::mutate(review, draft.tree_mut()?)
    } else if review.operation == Operation::Create {
        defaults::mutate(review, draft)
    } else {
        Ok(())
    }
}

/// Steps that only look. `object` is the final state; none for a delete. The last one is apart: [`quota::validate`], from which on others
/// have to wait.
pub(crate) async fn validate(review: &mut Review<'_>, object: Option<&Value>) -> Result<(), Status> {
    if review.operation == Operation::Delete {
        review.api.hub.keep_up().await;
        namespaces::check_delete(&review.place.resource, review.place.name)?;
    }
    node_restriction::validate(review, object)?;
    let Some(object) = object else { return webhooks::remove(review).await };
    if review.is("", "pods") {
        service_account::validate(review, object).await?;
        pod_bounds::validate(review, object)?;
        pod_resize::validate(review, object)?;
        limit_ranger::validate(review, object)?;
        pod_security::pod(review, object).await?;
    } else if review.is("", "persistentvolumeclaims") {
        limit_ranger::validate(review, object)?;
        resize::validate(review, object)?;
    } else if review.is("", "namespaces") {
        pod_security::namespace(review, object).await?;
    } else if review.is("", "services") {
        external_addresses::validate(review, object).await?;
    } else if review.is("", "secrets") {
        key_pairs::warn(review, object);
    } else if review.is("resource.k8s.io", "resourceclaims") || review.is("resource.k8s.io", "resourceclaimtemplates") {
        device_access::validate(review, object).await?;
        claim_status::validate(review, object).await?;
    } else if let Some(path) = review.template() {
        pod_security::template(review, object, path).await?;
    }
    escalation::validate(review, object).await?;
    policies::writers::validate(review, object).await?;
    certificates::validate(review, object).await?;
    pod_certificates::validate(review, object)?;
    pod_groups::validate(review, object).await?;
    trust_bundles::validate(review, object).await?;
    definitions::validate(review, object)?;
    unbuilt::warn(review, object)?;
    finalizers::warn(review, object);
    policies::validate(review, object).await?;
    webhooks::validate(review, object).await
}
