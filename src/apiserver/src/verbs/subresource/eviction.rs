//! `pods/eviction`: deletes a pod unless a PodDisruptionBudget forbids it. The eviction is recorded in the budget's
//! status by compare-and-swap before the pod is deleted, so that two evictions cannot use the same allowed disruption.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use http::Response;
use k8s_openapi::api::{core::v1::Pod, policy::v1::PodDisruptionBudget};
use objects::{
    field::{BadValue, Errors, Path},
    pods::{is_ready, is_selectable, is_terminal},
    selector::Selector,
    status::{Qualified, Reason, Status},
    strategy::{
        Part,
        deletion::{DeleteOptions, check_preconditions, rfc3339},
    },
};
use serde_json::{Value, json};
use storage::Revision;

use crate::{
    access::{audit::request_context::AuditTrail, authn::User},
    admission::{Api, node_restriction, webhooks},
    persistence::registry::Resource,
    state::{
        request_scope::{RequestScope, WriteOptions},
        store,
    },
    support::{
        body::Body,
        encoded::{child_mut, meta_str},
    },
    verbs::{
        request_context::RequestContext,
        respond,
        rest::{
            body, delete, options,
            update::{self, UpdateMode, UpdateOutcome, UpdateParams},
        },
    },
};

const DISRUPTION: &str = "DisruptionTarget";
/// The budget condition that says whether disruptions are allowed.
const ALLOWED: &str = "DisruptionAllowed";
/// How often the eviction is attempted while other clients modify the pod.
const MAX_ATTEMPTS: usize = 20;

/// Serves the POST of an Eviction.
pub(super) async fn create(call: &mut RequestContext, scope: &RequestScope<'_>) -> Result<Response<Body>, Status> {
    let write = WriteOptions::from_request(call)?;
    let mut document = body::optional_value(call, "Eviction").await?.unwrap_or_else(|| json!({}));
    let named = meta_str(&document, "name");
    if !named.is_empty() && named != scope.name {
        return Err(Status::bad_request("name in URL does not match name in Eviction object"));
    }
    check_options(&document, scope.name)?;
    let (options, dry) = options::delete_options(&call.query, document.get("deleteOptions"))?;
    let dry_run = dry || write.dry_run;
    webhooks::admit_body(call.requester(), scope, dry_run, &mut document).await?;
    let eviction = Eviction {
        api: call.api.clone(),
        user: call.user.clone(),
        trail: call.trail.clone(),
        resource: scope.resource.clone(),
        namespace: scope.namespace.to_owned(),
        name: scope.name.to_owned(),
        options,
        dry_run,
    };
    // These writes run to completion even if the client disconnects. Otherwise the budget could be charged for a pod
    // that stays.
    let evicting = tokio::spawn(async move {
        let mut warnings = Vec::new();
        (eviction.execute(&mut warnings).await, warnings)
    });
    let (done, mut warnings) = evicting.await.map_err(Status::internal)?;
    call.warnings.append(&mut warnings);
    done?;
    respond::value(call, 201, serde_json::to_value(Status::success(201)).map_err(Status::internal)?)
}

fn check_options(document: &Value, name: &str) -> Result<(), Status> {
    const UNREADABLE: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";
    let given = document.get("deleteOptions").and_then(|options| options.get(UNREADABLE));
    if given != Some(&Value::Bool(true)) {
        return Ok(());
    }
    let (mut errors, options) = (Errors::default(), Path::root("deleteOptions"));
    let why = "can not be set for pod eviction, try after removing the option";
    errors.invalid(&options.child(UNREADABLE), BadValue::json(&true), why);
    Err(Status::invalid(Qualified::new("policy", "Eviction"), name, errors.as_slice()))
}

/// One eviction request.
struct Eviction {
    api: Arc<Api>,
    user: Arc<User>,
    trail: AuditTrail,
    resource: Arc<Resource>,
    namespace: String,
    name: String,
    /// The client's delete options.
    options: DeleteOptions,
    dry_run: bool,
}

impl Eviction {
    fn request_scope<'p>(&'p self, subresource: &'p str) -> RequestScope<'p> {
        RequestScope { resource: self.resource.clone(), namespace: &self.namespace, name: &self.name, subresource }
    }

    async fn execute(&self, warnings: &mut Vec<String>) -> Result<(), Status> {
        let (mut pod, mut revision) = self.read_and_check_pod(None).await?;
        for _ in 0..MAX_ATTEMPTS {
            if !can_ignore_budgets(&pod) {
                return self.within_budget(&pod, revision, warnings).await;
            }
            // A pending pod counts for no budget, but it may have started since it was read.
            let pinned = (!is_finished_or_terminating(&pod)).then_some(revision);
            match self.remove(&pod, pinned, warnings).await {
                Err(status) if status.is_conflict() && self.options.resource_version.is_none() => {}
                done => return done,
            }
            (pod, revision) = self.read_and_check_pod(Some(&pod)).await?;
        }
        Err(Status::modified(self.resource.qualified(), &self.name))
    }

    /// Reads the pod, and checks that it is the one that the client means and the same as `before`. A new pod with the
    /// same name must not be evicted.
    async fn read_and_check_pod(&self, before: Option<&Pod>) -> Result<(Pod, Revision), Status> {
        let scope = self.request_scope("");
        let found = store::read(&self.api, &scope.store_key()).await?.ok_or_else(|| scope.not_found())?;
        let pod: Pod = serde_json::from_slice(&found.value).map_err(Status::internal)?;
        node_restriction::eviction(&self.user, &scope, &pod)?;
        check_pod_preconditions(&pod, found.mod_revision, &self.options)?;
        if before.is_some_and(|before| before.metadata.uid != pod.metadata.uid) {
            return Err(scope.not_found());
        }
        Ok((pod, found.mod_revision))
    }

    /// Deletes a running pod if its budget allows that.
    async fn within_budget(&self, pod: &Pod, revision: Revision, warnings: &mut Vec<String>) -> Result<(), Status> {
        let budget = self.budget_of(pod).await?;
        let mut free = None;
        if let Some(budget) = &budget
            && !self.check_and_decrement(budget, pod, warnings).await?
        {
            free = budget.metadata.name.as_deref();
        }
        // An unready pod does not use the budget, but it may have become ready since it was read.
        match self.remove(pod, free.map(|_| revision), warnings).await {
            Err(status) if status.is_conflict() => {
                self.read_and_check_pod(Some(pod)).await?;
                Err(free.map_or(status, budget_not_synced))
            }
            done => done,
        }
    }

    /// Deletes exactly this pod, by UID. With `pinned` it must also be unchanged, unless the client gave its own
    /// resourceVersion.
    async fn remove(&self, pod: &Pod, pinned: Option<Revision>, warnings: &mut Vec<String>) -> Result<(), Status> {
        let mut options = self.options.clone();
        options.uid.clone_from(&pod.metadata.uid);
        options.resource_version = options.resource_version.or_else(|| pinned.map(|revision| revision.to_string()));
        if !self.dry_run {
            self.add_disruption_condition(&mut options, warnings).await?;
        }
        let (scope, trail) = (self.request_scope(""), Some(&self.trail));
        delete::delete_object(&self.api, &self.user, &scope, &options, self.dry_run, warnings, trail).await.map(drop)
    }

    /// Adds the DisruptionTarget condition, so that a Job does not count the pod as failed.
    async fn add_disruption_condition(
        &self,
        options: &mut DeleteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<(), Status> {
        let write = WriteOptions::default();
        let change = UpdateParams {
            api: &self.api,
            user: &self.user,
            part: Part::Status,
            options: &write,
            mode: UpdateMode::Direct,
        };
        let preconditions = options.clone();
        let next = |old: &Value| {
            check_preconditions(&*self.resource.strategy, old, &preconditions)?;
            Ok(disrupted(old, jiff::Timestamp::now()))
        };
        let outcome = update::apply(&change, &self.request_scope("status"), warnings, next).await?;
        if let (UpdateOutcome::Stored(_, revision), Some(version)) = (outcome, &mut options.resource_version) {
            *version = revision.to_string();
        }
        Ok(())
    }

    /// Returns the PodDisruptionBudget that selects the pod.
    async fn budget_of(&self, pod: &Pod) -> Result<Option<PodDisruptionBudget>, Status> {
        if !is_selectable(pod) {
            return Ok(None);
        }
        self.api.watch_cache.linearize().await?;
        let budgets = self.api.watch_cache.kind("policy/poddisruptionbudgets")?.list(&self.namespace, |_| true).entries;
        let budgets = budgets.iter().filter_map(|entry| entry.typed::<PodDisruptionBudget>().ok());
        let mut covering = budgets.filter(|budget| {
            let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
            Selector::from_label_selector(selector)
                .is_ok_and(|selector| selector.matches_labels(pod.metadata.labels.as_ref()))
        });
        let first = covering.next();
        if covering.next().is_some() {
            let why =
                "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
            return Err(Status::custom(500, Reason::Unknown, why));
        }
        Ok(first)
    }

    /// Records the eviction in the budget, or rejects it. Returns false if it does not use the budget.
    async fn check_and_decrement(
        &self,
        budget: &PodDisruptionBudget,
        pod: &Pod,
        warnings: &mut Vec<String>,
    ) -> Result<bool, Status> {
        let Some(resource) = self.api.registry.load().find("policy/v1", "poddisruptionbudgets").cloned() else {
            return Ok(true);
        };
        let name = budget.metadata.name.as_deref().unwrap_or_default();
        let scope = RequestScope { resource, namespace: &self.namespace, name, subresource: "status" };
        let options = WriteOptions { dry_run: self.dry_run, ..WriteOptions::default() };
        let change = UpdateParams {
            api: &self.api,
            user: &self.user,
            part: Part::Status,
            options: &options,
            mode: UpdateMode::Direct,
        };
        let ready = is_ready(pod);
        let spent = AtomicBool::new(true);
        let next = |old: &Value| {
            let new = record_eviction(old, &self.name, ready)?;
            spent.store(new != *old, Ordering::Relaxed);
            Ok(new)
        };
        match update::apply(&change, &scope, warnings, next).await {
            Ok(_) => Ok(spent.load(Ordering::Relaxed)),
            // The budget was deleted meanwhile, so nothing forbids the eviction.
            Err(status) if status.is_not_found() => Ok(true),
            // Many evictions are contending. `kubectl drain` retries after 429, but gives up after a conflict.
            Err(status) if status.is_conflict() => Err(budget_not_synced(name)),
            Err(status) => Err(status),
        }
    }
}

/// Checks the client's preconditions, before any budget is charged.
fn check_pod_preconditions(pod: &Pod, revision: Revision, options: &DeleteOptions) -> Result<(), Status> {
    let conflict = |why: String| {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        Err(Status::conflict(Qualified::new("", "Pod"), name, &why))
    };
    let (uid, version) = (pod.metadata.uid.as_deref().unwrap_or_default(), revision.to_string());
    match (options.uid.as_deref().unwrap_or_default(), options.resource_version.as_deref().unwrap_or_default()) {
        (expected, _) if !expected.is_empty() && expected != uid => conflict(format!(
            "the UID in the precondition ({expected}) does not match the UID in record ({uid}). The object might have been deleted and then recreated"
        )),
        (_, expected) if !expected.is_empty() && expected != version => conflict(format!(
            "the ResourceVersion in the precondition ({expected}) does not match the ResourceVersion in record ({version}). The object might have been modified"
        )),
        _ => Ok(()),
    }
}

/// The pod with the DisruptionTarget condition. The resourceVersion is removed, because concurrent writes are harmless.
fn disrupted(pod: &Value, now: jiff::Timestamp) -> Value {
    let mut pod = pod.clone();
    let generation = pod.pointer("/metadata/generation").cloned().unwrap_or_default();
    crate::support::encoded::metadata_mut(&mut pod).remove("resourceVersion");
    let mut condition = json!({
        "type": DISRUPTION,
        "status": "True",
        "reason": "EvictionByEvictionAPI",
        "message": "Eviction API: evicting",
        "lastTransitionTime": rfc3339(now),
    });
    if !generation.is_null() {
        condition["observedGeneration"] = generation;
    }
    set_condition(&mut pod, condition);
    pod
}

/// Replaces the condition of the same type, keeping its transition time if the status is unchanged.
fn set_condition(object: &mut Value, mut condition: Value) {
    let conditions = child_mut(object, "status").entry("conditions").or_insert_with(|| json!([]));
    let Value::Array(conditions) = conditions else { return };
    match conditions.iter_mut().find(|known| known["type"] == condition["type"]) {
        Some(known) => {
            if known["status"] == condition["status"] && known["lastTransitionTime"].is_string() {
                condition["lastTransitionTime"] = known["lastTransitionTime"].clone();
            }
            *known = condition;
        }
        None => conditions.push(condition),
    }
}

/// Whether budgets do not apply to the pod: it is finished, terminating or pending.
fn can_ignore_budgets(pod: &Pod) -> bool {
    is_finished_or_terminating(pod) || phase(pod) == "Pending"
}

/// Whether the pod will never count for a budget again.
fn is_finished_or_terminating(pod: &Pod) -> bool {
    is_terminal(pod) || pod.metadata.deletion_timestamp.is_some()
}

fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

fn budget_violation(cause: &str) -> Status {
    Status::too_many_requests("Cannot evict pod as it would violate the pod's disruption budget.", 0).with_cause(
        "DisruptionBudget",
        cause,
        "",
    )
}

/// The error for a budget whose status is not up to date yet.
fn budget_not_synced(budget: &str) -> Status {
    budget_violation(&format!("The disruption budget {budget} is still being processed by the server."))
        .with_retry_after(10)
}

/// Why a budget allows no disruptions. Its counts are meaningless if its sync failed.
fn no_disruptions_reason(budget: &Value, healthy: i64, desired: i64) -> String {
    let name = meta_str(budget, "name");
    let conditions = budget.pointer("/status/conditions").and_then(Value::as_array).into_iter().flatten();
    let mut conditions_false = conditions.filter(|one| one["type"] == ALLOWED && one["status"] == "False");
    let conditions_false = conditions_false.find_map(|one| Some((one["reason"].as_str()?, one["message"].as_str()?)));
    let closed = format!("The disruption budget {name} does not allow evicting pods currently");
    match conditions_false.filter(|(_, message)| !message.is_empty()) {
        Some(("SyncFailed", message)) => format!("{closed} because it failed sync: {message}"),
        _ if healthy <= desired => {
            format!("The disruption budget {name} needs {desired} healthy pods and has {healthy} currently")
        }
        Some((reason, message)) => format!("{closed} ({reason}): {message}"),
        None => closed,
    }
}

/// The budget after a pod's eviction; unchanged if the eviction does not use it.
fn record_eviction(old: &Value, pod: &str, ready: bool) -> Result<Value, Status> {
    let number = |pointer: &str| old.pointer(pointer).and_then(Value::as_i64).unwrap_or(0);
    let (allowed, healthy) = (number("/status/disruptionsAllowed"), number("/status/currentHealthy"));
    let desired = number("/status/desiredHealthy");
    let always = old.pointer("/spec/unhealthyPodEvictionPolicy").is_some_and(|policy| policy == "AlwaysAllow");
    if !ready && (always || (healthy >= desired && desired > 0)) {
        return Ok(old.clone());
    }
    let name = meta_str(old, "name");
    let seen = number("/status/observedGeneration");
    if seen < number("/metadata/generation") {
        return Err(budget_not_synced(name));
    }
    let forbidden = |why: &str| Err(Status::forbidden(Qualified::new("policy", "poddisruptionbudget"), name, why));
    if allowed < 0 {
        return forbidden("pdb disruptions allowed is negative");
    }
    let disrupted = old.pointer("/status/disruptedPods").and_then(Value::as_object).map_or(0, |pods| pods.len());
    if disrupted > 2000 {
        return forbidden("DisruptedPods map too big - too many evictions not confirmed by PDB controller");
    }
    if allowed == 0 {
        return Err(budget_violation(&no_disruptions_reason(old, healthy, desired)));
    }
    let (mut new, now) = (old.clone(), rfc3339(jiff::Timestamp::now()));
    if allowed == 1 {
        let condition = json!({"type": ALLOWED, "status": "False", "reason": "InsufficientPods", "message": "",
            "observedGeneration": seen, "lastTransitionTime": now});
        set_condition(&mut new, condition);
    }
    let status = child_mut(&mut new, "status");
    status.insert("disruptionsAllowed".into(), (allowed - 1).into());
    let pods = status.entry("disruptedPods").or_insert_with(|| json!({}));
    pods[pod] = now.into();
    Ok(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_decrements_disruptions_allowed() {
        let budget = json!({"metadata": {"name": "b", "generation": 1, "resourceVersion": "5"},
            "status": {"observedGeneration": 1, "disruptionsAllowed": 1, "currentHealthy": 3, "desiredHealthy": 2}});
        let spent = record_eviction(&budget, "p", true).unwrap();
        assert_eq!(spent["status"]["disruptionsAllowed"], 0);
        assert!(spent["status"]["disruptedPods"]["p"].is_string());
        assert_eq!(record_eviction(&spent, "q", true).unwrap_err().code(), 429);
        assert!(record_eviction(&spent, "q", false).is_ok());
    }

    #[test]
    fn explains_why_a_budget_allows_no_disruptions() {
        let refused = |status: Value, ready: bool| {
            let budget = json!({"metadata": {"name": "b", "generation": 2}, "status": status});
            let refused = record_eviction(&budget, "p", ready).unwrap_err();
            let cause = refused.details().and_then(|details| details.causes.first()).map(|cause| cause.message.clone());
            (refused.code(), cause.unwrap_or_else(|| refused.message().to_owned()))
        };
        let closed = |reason: &str| {
            let conditions = json!([{"type": ALLOWED, "status": "False", "reason": reason, "message": "no scale"}]);
            json!({"observedGeneration": 2, "currentHealthy": 3, "desiredHealthy": 2, "conditions": conditions})
        };
        for (status, code, expected) in [
            (json!({"observedGeneration": 1}), 429, "The disruption budget b is still being processed by the server."),
            (json!({"observedGeneration": 2}), 429, "The disruption budget b needs 0 healthy pods and has 0 currently"),
            (
                closed("SyncFailed"),
                429,
                "The disruption budget b does not allow evicting pods currently because it failed sync: no scale",
            ),
            (closed("Other"), 429, "The disruption budget b does not allow evicting pods currently (Other): no scale"),
            (
                json!({"observedGeneration": 2, "disruptionsAllowed": -1}),
                403,
                "poddisruptionbudget.policy \"b\" is forbidden: pdb disruptions allowed is negative",
            ),
        ] {
            assert_eq!(refused(status, true), (code, expected.to_owned()));
        }
        // With enough healthy pods, an unready pod is evicted even if the budget's status is outdated.
        let healthy = json!({"metadata": {"generation": 2}, "status": {"currentHealthy": 2, "desiredHealthy": 2}});
        assert_eq!(record_eviction(&healthy, "p", false), Ok(healthy.clone()));
    }

    #[test]
    fn preconditions_distinguish_pods_with_the_same_name() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p", "uid": "new"}})).unwrap();
        let check = |uid: Option<&str>, version: Option<&str>| {
            let (uid, resource_version) = (uid.map(str::to_owned), version.map(str::to_owned));
            check_pod_preconditions(&pod, 7, &DeleteOptions { uid, resource_version, ..DeleteOptions::default() })
        };
        assert_eq!((check(None, None), check(Some("new"), Some("7"))), (Ok(()), Ok(())));
        let (other, older) = (check(Some("old"), None).unwrap_err(), check(None, Some("6")).unwrap_err());
        let begin = "Operation cannot be fulfilled on Pod \"p\": the ";
        assert!(other.message().starts_with(&format!("{begin}UID in the precondition (old)")), "{other}");
        assert!(older.message().starts_with(&format!("{begin}ResourceVersion in the precondition (6)")), "{older}");
    }

    #[test]
    fn adds_the_disruption_condition_once() {
        let now = jiff::Timestamp::UNIX_EPOCH;
        let pod = json!({"metadata": {"name": "p", "generation": 3, "resourceVersion": "5"},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
        let marked = disrupted(&pod, now);
        assert_eq!(marked["metadata"].get("resourceVersion"), None);
        assert_eq!(marked["status"]["conditions"][0], pod["status"]["conditions"][0]);
        let condition = &marked["status"]["conditions"][1];
        assert_eq!((&condition["type"], &condition["status"]), (&json!(DISRUPTION), &json!("True")));
        assert_eq!(
            (&condition["reason"], &condition["observedGeneration"]),
            (&json!("EvictionByEvictionAPI"), &json!(3))
        );
        assert_eq!(disrupted(&marked, jiff::Timestamp::MAX), marked);
    }
}
