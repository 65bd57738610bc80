//! `pods/eviction`: deletes a pod unless a disruption budget forbids it. The budget's own status is the ledger: the
//! eviction is entered there by compare-and-swap before the pod is deleted, so that two cannot spend the same one.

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
    access::{audit::trail::Trail, authn::User},
    admission::{Api, node_restriction, webhooks},
    plain::{
        body::Body,
        encoded::{child_mut, meta_str},
    },
    state::{
        place::{Place, WriteOptions},
        store,
    },
    stored::registry::Resource,
    verbs::{
        call::Call,
        respond,
        rest::{
            body, delete, options,
            update::{self, Change, Mode, Outcome},
        },
    },
};

const DISRUPTION: &str = "DisruptionTarget";
/// The condition of a budget that says whether it allows any.
const ALLOWED: &str = "DisruptionAllowed";
/// How often a pod is judged anew that others write meanwhile.
const TRIES: usize = 20;

/// Answers the POST of an Eviction.
pub(super) async fn create(call: &mut Call, place: &Place<'_>) -> Result<Response<Body>, Status> {
    let write = WriteOptions::of(call)?;
    let mut document = body::optional_value(call, "Eviction").await?.unwrap_or_else(|| json!({}));
    let named = meta_str(&document, "name");
    if !named.is_empty() && named != place.name {
        return Err(Status::bad_request("name in URL does not match name in Eviction object"));
    }
    check_options(&document, place.name)?;
    let (options, dry) = options::delete_options(&call.query, document.get("deleteOptions"))?;
    let dry_run = dry || write.dry_run;
    webhooks::posted(call.asker(), place, dry_run, &mut document).await?;
    let eviction = Eviction {
        api: call.api.clone(),
        user: call.user.clone(),
        trail: call.trail.clone(),
        resource: place.resource.clone(),
        namespace: place.namespace.to_owned(),
        name: place.name.to_owned(),
        options,
        dry_run,
    };
    // These are several writes. They are carried through though the client stops waiting, or a budget would be charged for a pod
    // that stays.
    let evicting = tokio::spawn(async move {
        let mut warnings = Vec::new();
        (eviction.carry_out(&mut warnings).await, warnings)
    });
    let (done, mut warnings) = evicting.await.map_err(Status::internal)?;
    call.warnings.append(&mut warnings);
    done?;
    respond::value(call, 201, &serde_json::to_value(Status::success(201)).map_err(Status::internal)?)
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

/// One eviction, as it was asked for.
struct Eviction {
    api: Arc<Api>,
    user: Arc<User>,
    trail: Trail,
    resource: Arc<Resource>,
    namespace: String,
    name: String,
    /// The client's own.
    options: DeleteOptions,
    dry_run: bool,
}

impl Eviction {
    fn place<'p>(&'p self, subresource: &'p str) -> Place<'p> {
        Place { resource: self.resource.clone(), namespace: &self.namespace, name: &self.name, subresource }
    }

    async fn carry_out(&self, warnings: &mut Vec<String>) -> Result<(), Status> {
        let (mut pod, mut revision) = self.judged(None).await?;
        for _ in 0..TRIES {
            if !goes_anyway(&pod) {
                return self.within_budget(&pod, revision, warnings).await;
            }
            // What counts for no budget since it has not started may do so by now.
            let pinned = (!is_over(&pod)).then_some(revision);
            match self.remove(&pod, pinned, warnings).await {
                Err(status) if status.is_conflict() && self.options.resource_version.is_none() => {}
                done => return done,
            }
            (pod, revision) = self.judged(Some(&pod)).await?;
        }
        Err(Status::modified(self.resource.qualified(), &self.name))
    }

    /// The pod as it is, if it is the one that the client means, and that was looked at before. One that has its name by now is not
    /// to go for it.
    async fn judged(&self, before: Option<&Pod>) -> Result<(Pod, Revision), Status> {
        let place = self.place("");
        let found = store::read(&self.api, &place.store_key()).await?.ok_or_else(|| place.not_found())?;
        let pod: Pod = serde_json::from_slice(&found.value).map_err(Status::internal)?;
        node_restriction::eviction(&self.user, &place, &pod)?;
        check_meant(&pod, found.mod_revision, &self.options)?;
        if before.is_some_and(|before| before.metadata.uid != pod.metadata.uid) {
            return Err(place.not_found());
        }
        Ok((pod, found.mod_revision))
    }

    /// Removes a pod that runs, if its budget has room for that.
    async fn within_budget(&self, pod: &Pod, revision: Revision, warnings: &mut Vec<String>) -> Result<(), Status> {
        let budget = self.budget_of(pod).await?;
        let mut free = None;
        if let Some(budget) = &budget
            && !self.spend(budget, pod, warnings).await?
        {
            free = budget.metadata.name.as_deref();
        }
        // What costs nothing since it is not ready may be so by now.
        match self.remove(pod, free.map(|_| revision), warnings).await {
            Err(status) if status.is_conflict() => {
                self.judged(Some(pod)).await?;
                Err(free.map_or(status, unsettled))
            }
            done => done,
        }
    }

    /// Removes this pod, and none of the same name; with a revision, only as it was then, unless the client names another.
    async fn remove(&self, pod: &Pod, pinned: Option<Revision>, warnings: &mut Vec<String>) -> Result<(), Status> {
        let mut options = self.options.clone();
        options.uid.clone_from(&pod.metadata.uid);
        options.resource_version = options.resource_version.or_else(|| pinned.map(|revision| revision.to_string()));
        if !self.dry_run {
            self.mark(&mut options, warnings).await?;
        }
        let (place, trail) = (self.place(""), Some(&self.trail));
        delete::delete_object(&self.api, &self.user, &place, &options, self.dry_run, warnings, trail).await.map(drop)
    }

    /// Says in the pod's status that it is ended from outside, so that a job does not take it for a failure.
    async fn mark(&self, options: &mut DeleteOptions, warnings: &mut Vec<String>) -> Result<(), Status> {
        let write = WriteOptions::default();
        let change =
            Change { api: &self.api, user: &self.user, part: Part::Status, options: &write, mode: Mode::Direct };
        let judged = options.clone();
        let next = |old: &Value| {
            check_preconditions(&*self.resource.strategy, old, &judged)?;
            Ok(disrupted(old, jiff::Timestamp::now()))
        };
        let outcome = update::apply(&change, &self.place("status"), warnings, next).await?;
        if let (Outcome::Stored(_, revision), Some(version)) = (outcome, &mut options.resource_version) {
            *version = revision.to_string();
        }
        Ok(())
    }

    /// The budget that covers a pod.
    async fn budget_of(&self, pod: &Pod) -> Result<Option<PodDisruptionBudget>, Status> {
        if !is_selectable(pod) {
            return Ok(None);
        }
        self.api.hub.linearize().await?;
        let budgets = self.api.hub.kind("policy/poddisruptionbudgets")?.list(&self.namespace, |_| true).entries;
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

    /// Enters the eviction into the budget, or refuses. False: it costs nothing.
    async fn spend(&self, budget: &PodDisruptionBudget, pod: &Pod, warnings: &mut Vec<String>) -> Result<bool, Status> {
        let Some(resource) = self.api.registry.load().find("policy/v1", "poddisruptionbudgets").cloned() else {
            return Ok(true);
        };
        let name = budget.metadata.name.as_deref().unwrap_or_default();
        let place = Place { resource, namespace: &self.namespace, name, subresource: "status" };
        let options = WriteOptions { dry_run: self.dry_run, ..WriteOptions::default() };
        let change =
            Change { api: &self.api, user: &self.user, part: Part::Status, options: &options, mode: Mode::Direct };
        let ready = is_ready(pod);
        let spent = AtomicBool::new(true);
        let next = |old: &Value| {
            let new = enter(old, &self.name, ready)?;
            spent.store(new != *old, Ordering::Relaxed);
            Ok(new)
        };
        match update::apply(&change, &place, warnings, next).await {
            Ok(_) => Ok(spent.load(Ordering::Relaxed)),
            // Gone in between: nothing forbids it any more.
            Err(status) if status.is_not_found() => Ok(true),
            // Many spend it at once. `kubectl drain` asks again after this answer, and gives up after a conflict.
            Err(status) if status.is_conflict() => Err(unsettled(name)),
            Err(status) => Err(status),
        }
    }
}

/// Whether a pod is the one, and in the state, that the client means: before any budget is charged for it.
fn check_meant(pod: &Pod, revision: Revision, options: &DeleteOptions) -> Result<(), Status> {
    let conflict = |why: String| {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        Err(Status::conflict(Qualified::new("", "Pod"), name, &why))
    };
    let (uid, version) = (pod.metadata.uid.as_deref().unwrap_or_default(), revision.to_string());
    match (options.uid.as_deref().unwrap_or_default(), options.resource_version.as_deref().unwrap_or_default()) {
        (wanted, _) if !wanted.is_empty() && wanted != uid => conflict(format!(
            "the UID in the precondition ({wanted}) does not match the UID in record ({uid}). The object might have been deleted and then recreated"
        )),
        (_, wanted) if !wanted.is_empty() && wanted != version => conflict(format!(
            "the ResourceVersion in the precondition ({wanted}) does not match the ResourceVersion in record ({version}). The object might have been modified"
        )),
        _ => Ok(()),
    }
}

/// The pod with its condition. Its resourceVersion is left out: whoever writes in between does no harm.
fn disrupted(pod: &Value, now: jiff::Timestamp) -> Value {
    let mut pod = pod.clone();
    let generation = pod.pointer("/metadata/generation").cloned().unwrap_or_default();
    crate::plain::encoded::metadata_mut(&mut pod).remove("resourceVersion");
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

/// Puts a condition in the place of the one of its type. What was so before has been so since then.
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

/// Whether the pod does not count for any budget: it is finished, going already, or has not started yet.
fn goes_anyway(pod: &Pod) -> bool {
    is_over(pod) || phase(pod) == "Pending"
}

/// Whether it will never count for one again.
fn is_over(pod: &Pod) -> bool {
    is_terminal(pod) || pod.metadata.deletion_timestamp.is_some()
}

fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

fn refusal(cause: &str) -> Status {
    Status::too_many_requests("Cannot evict pod as it would violate the pod's disruption budget.", 0).with_cause(
        "DisruptionBudget",
        cause,
        "",
    )
}

/// What a budget allows is not known yet.
fn unsettled(budget: &str) -> Status {
    refusal(&format!("The disruption budget {budget} is still being processed by the server.")).with_retry_after(10)
}

/// Why a budget allows none. Its numbers say nothing where they could not be brought up to date.
fn why_none(budget: &Value, healthy: i64, desired: i64) -> String {
    let name = meta_str(budget, "name");
    let conditions = budget.pointer("/status/conditions").and_then(Value::as_array).into_iter().flatten();
    let mut told = conditions.filter(|one| one["type"] == ALLOWED && one["status"] == "False");
    let told = told.find_map(|one| Some((one["reason"].as_str()?, one["message"].as_str()?)));
    let closed = format!("The disruption budget {name} does not allow evicting pods currently");
    match told.filter(|(_, message)| !message.is_empty()) {
        Some(("SyncFailed", message)) => format!("{closed} because it failed sync: {message}"),
        _ if healthy <= desired => {
            format!("The disruption budget {name} needs {desired} healthy pods and has {healthy} currently")
        }
        Some((reason, message)) => format!("{closed} ({reason}): {message}"),
        None => closed,
    }
}

/// The budget after the eviction of a pod; the same, if that costs nothing.
fn enter(old: &Value, pod: &str, ready: bool) -> Result<Value, Status> {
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
        return Err(unsettled(name));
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
        return Err(refusal(&why_none(old, healthy, desired)));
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
    fn an_eviction_spends_one_disruption() {
        let budget = json!({"metadata": {"name": "b", "generation": 1, "resourceVersion": "5"},
            "status": {"observedGeneration": 1, "disruptionsAllowed": 1, "currentHealthy": 3, "desiredHealthy": 2}});
        let spent = enter(&budget, "p", true).unwrap();
        assert_eq!(spent["status"]["disruptionsAllowed"], 0);
        assert!(spent["status"]["disruptedPods"]["p"].is_string());
        assert_eq!(enter(&spent, "q", true).unwrap_err().code(), 429);
        assert!(enter(&spent, "q", false).is_ok());
    }

    #[test]
    fn a_budget_says_why_it_allows_none() {
        let refused = |status: Value, ready: bool| {
            let budget = json!({"metadata": {"name": "b", "generation": 2}, "status": status});
            let refused = enter(&budget, "p", ready).unwrap_err();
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
        // Who is not ready, where enough others are, goes whatever the budget has seen.
        let healthy = json!({"metadata": {"generation": 2}, "status": {"currentHealthy": 2, "desiredHealthy": 2}});
        assert_eq!(enter(&healthy, "p", false), Ok(healthy.clone()));
    }

    #[test]
    fn the_pod_that_is_meant_is_told_from_others_of_its_name() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p", "uid": "new"}})).unwrap();
        let check = |uid: Option<&str>, version: Option<&str>| {
            let (uid, resource_version) = (uid.map(str::to_owned), version.map(str::to_owned));
            check_meant(&pod, 7, &DeleteOptions { uid, resource_version, ..DeleteOptions::default() })
        };
        assert_eq!((check(None, None), check(Some("new"), Some("7"))), (Ok(()), Ok(())));
        let (other, older) = (check(Some("old"), None).unwrap_err(), check(None, Some("6")).unwrap_err());
        let begin = "Operation cannot be fulfilled on Pod \"p\": the ";
        assert!(other.message().starts_with(&format!("{begin}UID in the precondition (old)")), "{other}");
        assert!(older.message().starts_with(&format!("{begin}ResourceVersion in the precondition (6)")), "{older}");
    }

    #[test]
    fn a_pod_is_marked_once() {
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
