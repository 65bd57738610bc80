//! The ResourceClaim controller. It creates claims from templates for pods and PodGroups, keeps `reservedFor` up to
//! date, deallocates unused claims and removes their finalizers.
//!
//! The scheduler allocates devices. This controller reserves claims only for pods that bypassed the scheduler.

mod groups;
mod plan;

use std::sync::Arc;

use client::retry::{is_not_found, optional};
use client::{Api, EventRecorder, EventType, Index, Informer, ObjectKey};
use k8s_openapi::api::core::v1::PodResourceClaimStatus;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference, ResourceClaimTemplate};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use kube::Resource;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use objects::devices::pod_claims::{group_name, may_use, reference, user};
use objects::devices::{consumers, is_allocated, is_group, is_shared};
use objects::pods::CachedPod;
use serde_json::json;

use crate::context::{Context, synced};
use crate::controller_ref;
use crate::error::ReconcileError;
use crate::expectations::{Expectations, RECHECK_DELAY};
use crate::pods;
use crate::runner::{Next, Reconcile};
use plan::Step;

/// ResourceClaims by consumer UID.
const BY_USER: Index<ResourceClaim> =
    Index { name: "users", values: |claim| consumers(claim).iter().map(|user| user.uid.clone()).collect() };
/// Pods by the templates of their claims, as `namespace/template`.
const BY_TEMPLATE: Index<CachedPod> = Index { name: "claim templates", values: templates };

fn templates(pod: &CachedPod) -> Vec<String> {
    let claims = pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten());
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let names = claims.filter_map(|claim| claim.resource_claim_template_name.as_deref());
    names.map(|name| ObjectKey::new(namespace, name).to_string()).collect()
}

/// Pods with claims by their group, as `namespace/group`.
const BY_GROUP: Index<CachedPod> = Index { name: "groups with claims", values: group };

fn group(pod: &CachedPod) -> Vec<String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let name = group_name(pod).filter(|_| wants_claims(pod));
    name.map(|name| ObjectKey::new(namespace, name).to_string()).into_iter().collect()
}

fn wants_claims(pod: &CachedPod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.resource_claims.as_ref()).is_some_and(|all| !all.is_empty())
}

pub(crate) fn start(context: &Context) {
    let (pods, claims) = (context.informers.of::<CachedPod>(), context.informers.of::<ResourceClaim>());
    let (templates, groups) = (context.informers.of::<ResourceClaimTemplate>(), context.informers.of::<PodGroup>());
    start_consumer_controller(context, &pods, &claims, &groups);
    groups::start(context, &groups, &claims, &templates);

    let queue = context.queue("resource-claim");
    context.feed_pods(&queue, |change| {
        let pod = change.object();
        wants_claims(pod).then(|| ObjectKey::of(&**pod)).into_iter().collect()
    });
    // The group's status names its claims first.
    let members = pods.clone();
    context.feed(&groups, &queue, move |change| {
        let claims = |group: &PodGroup| group.status.as_ref().and_then(|status| status.resource_claim_statuses.clone());
        if change.old().is_some_and(|old| claims(old) == claims(change.object())) {
            return Vec::new();
        }
        let group = ObjectKey::of(&**change.object()).to_string();
        members.by_index(&BY_GROUP, &group).iter().map(|pod| ObjectKey::of(&**pod)).collect()
    });
    // A template may be created after its pods, and a claim may be deleted while its pod exists.
    let users = pods.clone();
    context.feed(&templates, &queue, move |change| {
        let template = ObjectKey::of(&**change.object()).to_string();
        users.by_index(&BY_TEMPLATE, &template).iter().map(|pod| ObjectKey::of(&**pod)).collect()
    });
    context.feed(&claims, &queue, |change| {
        let claim = change.object();
        let owner = objects::devices::owner(claim).map(|owner| owner.name.clone());
        let namespace = claim.metadata.namespace.clone().unwrap_or_default();
        owner.map(|name| ObjectKey::new(namespace, name)).into_iter().collect()
    });
    let ready = vec![synced(&pods), synced(&claims), synced(&templates), synced(&groups)];
    let creator = ClaimCreator::new(context, claims, templates);
    context.run(queue, PodClaimController { context: context.clone(), pods, groups, creator }, ready);
}

fn start_consumer_controller(
    context: &Context,
    pods: &Informer<CachedPod>,
    claims: &Informer<ResourceClaim>,
    groups: &Informer<PodGroup>,
) {
    let queue = context.queue("resource-claim-users");
    context.feed_own(claims, &queue);
    let used = claims.clone();
    context.feed_pods(&queue, move |change| {
        let pod = change.object();
        let mut keys = used_by(&used, pod.metadata.uid.as_deref().unwrap_or_default());
        // A group's claim does not list the pods that use it.
        if group_name(pod).is_some() {
            let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
            keys.extend(claim_names(pod).map(|name| ObjectKey::new(namespace, name)));
        }
        keys
    });
    let used = claims.clone();
    context.feed(groups, &queue, move |change| {
        used_by(&used, change.object().metadata.uid.as_deref().unwrap_or_default())
    });
    let controller = ConsumerController {
        context: context.clone(),
        pods: pods.clone(),
        claims: claims.clone(),
        groups: groups.clone(),
    };
    context.run(queue, controller, vec![synced(pods), synced(claims), synced(groups)]);
}

/// The claims that a pod or a group uses or owns.
fn used_by(claims: &Informer<ResourceClaim>, uid: &str) -> Vec<ObjectKey> {
    let concerned = claims.by_index(&BY_USER, uid).into_iter().chain(claims.by_owner(uid));
    concerned.map(|claim| ObjectKey::of(&*claim)).collect()
}

/// The names of a pod's ResourceClaims that have been created.
pub(crate) fn claim_names(pod: &CachedPod) -> impl Iterator<Item = String> {
    let claims = pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten());
    claims.filter_map(move |claim| Some(reference(pod, claim).ok()??.name))
}

/// The group's pods that use the claim. `reservedFor` lists only the group.
pub(crate) fn members(pods: &Informer<CachedPod>, claim: &ObjectKey, group: &str) -> Vec<Arc<CachedPod>> {
    let mut found = pods.by_index(&BY_GROUP, &ObjectKey::new(claim.namespace.clone(), group).to_string());
    found.retain(|pod| claim_names(pod).any(|name| name == claim.name));
    found
}

/// Creates ResourceClaims from templates for pods and PodGroups.
struct ClaimCreator {
    context: Context,
    claims: Informer<ResourceClaim>,
    templates: Informer<ResourceClaimTemplate>,
    events: EventRecorder,
    expectations: Expectations,
}

impl ClaimCreator {
    fn new(context: &Context, claims: Informer<ResourceClaim>, templates: Informer<ResourceClaimTemplate>) -> Self {
        let events = context.recorder("resource_claim");
        Self { context: context.clone(), claims, templates, events, expectations: Expectations::default() }
    }

    /// Applies the step for one of an owner's claims. Returns the name to add to the owner's status.
    async fn apply_step<K: Resource<DynamicType = ()> + Sync>(
        &self,
        key: &ObjectKey,
        owner: &K,
        claim: &str,
        step: Step,
    ) -> Result<Option<String>, ReconcileError> {
        match step {
            Step::Nothing => Ok(None),
            Step::RecordName(name) => Ok(Some(name)),
            Step::TemplateMissing(template) => {
                let why = format!("resourceclaimtemplate.resource.k8s.io {template:?} not found");
                self.report_failure(owner, claim, &format!("resource claim template {template:?}: {why}"));
                Ok(None)
            }
            Step::Create(made) => {
                let api = self.context.api::<ResourceClaim>(&key.namespace);
                let made = api.create(&PostParams::default(), &made).await;
                let message = |error: &kube::Error| format!("create ResourceClaim : {}", client::format_error(error));
                let made = made.inspect_err(|error| self.report_failure(owner, claim, &message(error)))?;
                self.expectations.expect_write(key, &made);
                Ok(made.metadata.name)
            }
        }
    }

    fn report_failure<K: Resource<DynamicType = ()>>(&self, owner: &K, claim: &str, why: &str) {
        let message = format!("{}ResourceClaim {claim}: {why}", K::kind(&()));
        self.events.event(owner, EventType::Warning, "FailedResourceClaimCreation", message);
    }
}

/// Creates the ResourceClaims of pods.
struct PodClaimController {
    context: Context,
    pods: Informer<CachedPod>,
    groups: Informer<PodGroup>,
    creator: ClaimCreator,
}

impl Reconcile for PodClaimController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(pod) = self.pods.get_key(&key).filter(|pod| !pods::is_terminating(pod) && !pods::is_terminal(pod))
        else {
            self.creator.expectations.forget(&key);
            return Ok(Next::Done);
        };
        // Wait for the informer, or a new claim would be created twice.
        if !self.creator.expectations.satisfied(&key, &self.creator.claims) {
            return Ok(Next::After(RECHECK_DELAY));
        }
        let in_group = group_name(&pod);
        let group = in_group.and_then(|name| self.groups.get(&key.namespace, name));
        if in_group.is_some() && group.is_none() {
            // The PodGroup determines which claims are the pod's own.
            return Ok(Next::Done);
        }
        let own = controller_ref::owned(
            &self.creator.claims,
            &key.namespace,
            pod.metadata.uid.as_deref().unwrap_or_default(),
        );
        let mut statuses = pod.status.as_ref().and_then(|s| s.resource_claim_statuses.clone()).unwrap_or_default();
        let mut named = false;
        for claim in pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten()) {
            let step = match group.as_deref().filter(|group| is_shared(group, claim)) {
                Some(group) => plan::shared_step(&pod, claim, group),
                None => plan::step(&pod, claim, &own, |name| self.creator.templates.get(&key.namespace, name)),
            };
            let Some(name) = self.creator.apply_step(&key, &*pod, &claim.name, step).await? else { continue };
            named = true;
            statuses.retain(|status| status.name != claim.name);
            statuses.push(PodResourceClaimStatus { name: claim.name.clone(), resource_claim_name: Some(name) });
        }
        if named {
            let patch = json!({"metadata": {"uid": pod.metadata.uid}, "status": {"resourceClaimStatuses": statuses}});
            let api = self.context.api::<CachedPod>(&key.namespace);
            optional(api.patch_status(&key.name, &PatchParams::default(), &Patch::Strategic(patch)).await)?;
        }
        if pods::node_name(&pod).is_some() {
            self.reserve(&pod, group.as_deref()).await?;
        }
        Ok(Next::Done)
    }
}

impl PodClaimController {
    /// Adds a pod that bypassed the scheduler, or its group, to `reservedFor`.
    async fn reserve(&self, pod: &CachedPod, group: Option<&PodGroup>) -> Result<(), ReconcileError> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        for claim in pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten()) {
            let Ok(Some(reference)) = reference(pod, claim) else { continue };
            let user = user(pod, group, &reference.name);
            let Some(claim) = self.creator.claims.get(namespace, &reference.name) else { continue };
            let full = consumers(&claim).len() >= objects::devices::MAX_CONSUMERS;
            if !is_allocated(&claim) || may_use(pod, &claim) || full {
                continue;
            }
            let mut claim = ResourceClaim::clone(&claim);
            claim.status.get_or_insert_default().reserved_for.get_or_insert_default().push(user);
            let api = self.context.api::<ResourceClaim>(namespace);
            optional(api.replace_status(&reference.name, &PostParams::default(), &claim).await)?;
        }
        Ok(())
    }
}

/// Removes stale consumers from `reservedFor`.
struct ConsumerController {
    context: Context,
    pods: Informer<CachedPod>,
    claims: Informer<ResourceClaim>,
    groups: Informer<PodGroup>,
}

impl ConsumerController {
    /// Whether the user of the claim still runs, or is going to.
    async fn uses(&self, claim: &ObjectKey, user: &ResourceClaimConsumerReference) -> Result<bool, ReconcileError> {
        let namespace = &claim.namespace;
        if is_group(user) {
            return self.group_uses(claim, user).await;
        }
        if user.resource != "pods" || user.api_group.as_deref().is_some_and(|group| !group.is_empty()) {
            // Unknown consumer kinds are left to the controller that added them.
            return Ok(true);
        }
        if let Some(pod) = self.pods.get(namespace, &user.name) {
            return Ok(pod.metadata.uid.as_ref() == Some(&user.uid) && !plan::is_done(&pod));
        }
        // The scheduler's cache may be ahead of this informer.
        let pod = self.context.api::<CachedPod>(namespace).get_opt(&user.name).await?;
        Ok(pod.is_some_and(|pod| pod.metadata.uid.as_ref() == Some(&user.uid)))
    }

    /// A group keeps its claims until it is deleted and its pods have finished.
    async fn group_uses(
        &self,
        claim: &ObjectKey,
        user: &ResourceClaimConsumerReference,
    ) -> Result<bool, ReconcileError> {
        let uid = Some(&user.uid);
        if self.groups.get(&claim.namespace, &user.name).is_some_and(|group| group.metadata.uid.as_ref() == uid)
            || members(&self.pods, claim, &user.name).iter().any(|pod| !plan::is_done(pod))
        {
            return Ok(true);
        }
        // The scheduler's cache may be ahead of this informer.
        let group = self.context.api::<PodGroup>(&claim.namespace).get_opt(&user.name).await?;
        Ok(group.is_some_and(|group| group.metadata.uid.as_ref() == uid))
    }
}

impl Reconcile for ConsumerController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(claim) = self.claims.get_key(&key) else { return Ok(Next::Done) };
        let mut users = Vec::new();
        for user in consumers(&claim) {
            if self.uses(&key, user).await? {
                users.push(user.clone());
            }
        }
        let api = self.context.api::<ResourceClaim>(&key.namespace);
        let unused = users.is_empty();
        let mut current = ResourceClaim::clone(&claim);
        let mut freed = false;
        if let Some(status) = plan::status(&claim, users) {
            current.status = Some(status);
            // A conflict makes the key be retried.
            let Some(written) = optional(api.replace_status(&key.name, &PostParams::default(), &current).await)? else {
                return Ok(Next::Done);
            };
            freed = is_allocated(&current) != is_allocated(&claim);
            current = written;
        }
        if let Some(finalizers) = plan::finalizers(&current, freed) {
            current.metadata.finalizers = Some(finalizers);
            let written = optional(api.replace(&key.name, &PostParams::default(), &current).await)?;
            if written.is_none_or(|claim| claim.metadata.deletion_timestamp.is_some()) {
                return Ok(Next::Done);
            }
        }
        if unused && claim.metadata.deletion_timestamp.is_none() {
            self.delete_if_unused(&api, &key, &claim).await?;
        }
        Ok(Next::Done)
    }
}

impl ConsumerController {
    /// Deletes a generated claim that its pod no longer needs. The garbage collector handles deleted pods.
    async fn delete_if_unused(
        &self,
        api: &Api<ResourceClaim>,
        key: &ObjectKey,
        claim: &ResourceClaim,
    ) -> Result<(), ReconcileError> {
        let Some(owner) = objects::devices::owner(claim) else { return Ok(()) };
        let Some(pod) = self.pods.get(&key.namespace, &owner.name) else { return Ok(()) };
        if pod.metadata.uid.as_ref() == Some(&owner.uid) && !plan::is_done(&pod) {
            return Ok(());
        }
        let uid = Preconditions { uid: claim.metadata.uid.clone(), ..Preconditions::default() };
        let params = DeleteParams { preconditions: Some(uid), ..DeleteParams::default() };
        match api.delete(&key.name, &params).await {
            Err(error) if !is_not_found(&error) => Err(error.into()),
            _ => Ok(()),
        }
    }
}

/// The plan, and the controller against an API server.
#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use client::Informers;
    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::PodResourceClaim;
    use objects::devices::{FINALIZER, POD_CLAIM, group_consumer};
    use serde_json::{Value, json};
    use tokio_util::sync::CancellationToken;

    use super::plan::{Step, finalizers, is_done, status, step};
    use super::*;
    use crate::Config;

    fn read<T: serde::de::DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    fn pod(name: &str, more: Value) -> CachedPod {
        let mut pod = json!({
        "metadata": {"name": name, "namespace": "ns", "uid": name},
        "spec": {"containers": [], "resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "t"}]}});
        objects::patch::merge_patch(&mut pod, more);
        read(pod)
    }

    fn template() -> ResourceClaimTemplate {
        let exact = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1});
        let spec = json!({"devices": {"requests": [{"name": "r", "exactly": exact}]}});
        let spec = json!({"metadata": {"labels": {"a": "b"}}, "spec": spec});
        read(json!({"metadata": {"name": "t", "namespace": "ns"}, "spec": spec}))
    }

    fn steps(pod: &CachedPod, own: &[Arc<ResourceClaim>]) -> Step {
        let claim: PodResourceClaim = pod.spec.as_ref().unwrap().resource_claims.as_ref().unwrap()[0].clone();
        step(pod, &claim, own, |_| Some(Arc::new(template())))
    }

    #[test]
    fn a_claim_is_made_once_for_each_pod() {
        let fresh = pod("p", json!({}));
        let Step::Create(made) = steps(&fresh, &[]) else { panic!("nothing made") };
        assert_eq!(made.metadata.generate_name.as_deref(), Some("p-gpu-"));
        assert_eq!(made.metadata.annotations.as_ref().unwrap()[POD_CLAIM], "gpu");
        assert_eq!(made.metadata.labels.as_ref().unwrap()["a"], "b");
        let mut there = *made;
        there.metadata.name = Some("p-gpu-x".into());
        let there = [Arc::new(there)];
        assert_eq!(steps(&fresh, &there), Step::RecordName("p-gpu-x".into()), "the status did not come to be written");
        let named = json!({"status": {"resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "p-gpu-x"}]}});
        let named = pod("p", named);
        assert_eq!(steps(&named, &there), Step::Nothing);
        assert!(matches!(steps(&named, &[]), Step::Create(_)), "somebody deleted it");
        let long = pod(&"x".repeat(90), json!({}));
        let Step::Create(made) = steps(&long, &[]) else { panic!("nothing made") };
        assert!(made.metadata.generate_name.unwrap().len() <= 58);
    }

    fn claim(more: Value) -> ResourceClaim {
        let mut claim = json!({"metadata": {"name": "c", "namespace": "ns", "uid": "c", "finalizers": [FINALIZER]}, "spec": {},
        "status": {"allocation": {}, "reservedFor": [{"resource": "pods", "name": "a", "uid": "a"},
                                                     {"resource": "pods", "name": "b", "uid": "b"}]}});
        objects::patch::merge_patch(&mut claim, more);
        read(claim)
    }

    #[test]
    fn deallocates_with_last_consumer() {
        let used = claim(json!({}));
        let users = consumers(&used).to_vec();
        assert_eq!(status(&used, users.clone()), None);
        let left = status(&used, vec![users[0].clone()]).unwrap();
        assert!(left.allocation.is_some() && left.reserved_for.unwrap().len() == 1);
        let free = status(&used, vec![]).unwrap();
        assert!(free.allocation.is_none() && free.reserved_for.is_none());
        let idle = claim(json!({"status": {"reservedFor": null}}));
        assert_eq!(status(&idle, vec![]), None, "it was allocated for somebody who is to come");
        let going = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "status": {"reservedFor": null}});
        assert!(status(&claim(going.clone()), vec![]).unwrap().allocation.is_none());
        assert_eq!(finalizers(&claim(going), false), None, "its devices hold it");
        let free = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "status": null});
        assert_eq!(finalizers(&claim(free), false), Some(vec![]));
        assert_eq!(finalizers(&claim(json!({"status": null})), false), None, "the scheduler is about to allocate it");
    }

    #[test]
    fn a_pod_that_never_ran_is_done_when_it_is_deleted() {
        let deleted = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
        assert!(is_done(&pod("p", deleted.clone())));
        let mut running = pod("p", deleted);
        running.spec.as_mut().unwrap().node_name = Some("n".into());
        assert!(!is_done(&running));
        assert!(is_done(&pod("p", json!({"status": {"phase": "Failed"}}))));
    }

    #[tokio::test]
    async fn group_claim_is_created_once_and_shared() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        for name in ["a", "b"] {
            fake.put(&pod(name, json!({"spec": {"schedulingGroup": {"podGroupName": "g"}}}))).unwrap();
        }
        fake.put(&template()).unwrap();
        start(&context);
        let claims = json!([{"name": "gpu", "resourceClaimTemplateName": "t"}]);
        let spec = json!({"schedulingPolicy": {"gang": {"minCount": 2}}, "resourceClaims": claims});
        fake.put(&read::<PodGroup>(json!({"metadata": {"name": "g", "namespace": "ns", "uid": "g"}, "spec": spec})))
            .unwrap();
        let named = |pod: &'static str| {
            move |fake: &FakeApi| {
                let status = fake.get::<CachedPod>("ns", pod)?.status?;
                status.resource_claim_statuses?.first()?.resource_claim_name.clone()
            }
        };
        let name = fake.wait_for(named("a")).await.expect("the first pod's status names the claim");
        assert_eq!(fake.wait_for(named("b")).await.as_ref(), Some(&name), "so does the other's");
        let mut claim: ResourceClaim = fake.get("ns", &name).expect("the claim");
        assert_eq!(fake.list::<ResourceClaim>().len(), 1);

        // The group has it as long as one of its pods runs, even if the group itself is gone.
        let group: PodGroup = fake.get("ns", "g").unwrap();
        claim.status = read(json!({"allocation": {}, "reservedFor": [group_consumer(&group)]}));
        claim.metadata.finalizers = Some(vec![FINALIZER.into()]);
        fake.put(&claim).unwrap();
        fake.delete::<PodGroup>("ns", "g").unwrap();
        fake.delete::<ResourceClaim>("ns", &name).unwrap();
        fake.delete::<CachedPod>("ns", "a").unwrap();
        let gone = |fake: &FakeApi| fake.get::<CachedPod>("ns", "a").is_none().then_some(());
        fake.wait_for(gone).await.expect("one pod goes");
        assert!(fake.get::<ResourceClaim>("ns", &name).is_some_and(|claim| is_allocated(&claim)), "the other one runs");
        fake.delete::<CachedPod>("ns", "b").unwrap();
        let gone = |fake: &FakeApi| fake.get::<ResourceClaim>("ns", &name).is_none().then_some(());
        fake.wait_for(gone).await.expect("the claim goes with the last pod");
        stop.cancel();
        context.drained().await;
    }

    #[tokio::test]
    async fn pod_claim_follows_pod_lifecycle() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        fake.put(&pod("p", json!({}))).unwrap();
        start(&context);
        fake.put(&template()).unwrap();
        let named = |fake: &FakeApi| {
            let status = fake.get::<CachedPod>("ns", "p")?.status?;
            status.resource_claim_statuses?.first()?.resource_claim_name.clone()
        };
        let name = fake.wait_for(named).await.expect("the pod's status names its claim");
        let mut claim: ResourceClaim = fake.get("ns", &name).expect("the claim");
        let user = json!([{"resource": "pods", "name": "p", "uid": "p"}]);
        claim.status = read(json!({"allocation": {}, "reservedFor": user}));
        claim.metadata.finalizers = Some(vec![FINALIZER.into()]);
        fake.put(&claim).unwrap();
        fake.put(&pod("p", json!({"status": {"phase": "Succeeded"}}))).unwrap();
        let gone = |fake: &FakeApi| fake.get::<ResourceClaim>("ns", &name).is_none().then_some(());
        fake.wait_for(gone).await.expect("the claim goes with the pod's end");
        stop.cancel();
        context.drained().await;
    }
}
