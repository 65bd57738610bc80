//! Maintains the `EvictionInProgress` condition of DeviceTaintRules. A rule with effect `None` gets a one-time preview.
//! The wording is upstream's, because administrators wait for the condition before removing a device.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use client::retry::optional;
use client::{Change, Informer, ObjectKey};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::resource::v1::{DeviceTaint, DeviceTaintRule, ResourceClaim, ResourceSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::api::{Patch, PatchParams};
use objects::devices::{consumers, is_tainted_by};
use objects::pods::CachedPod;
use parking_lot::Mutex;
use serde_json::json;

use super::{allocated_devices, pods_of, toleration_period};
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::pods;
use crate::queue::Queue;
use crate::resource_claims::claim_names;
use crate::runner::{Next, Reconcile};

const EVICTING: &str = "EvictionInProgress";
const EVICTS: &str = "NoExecute";
const NO_EFFECT: &str = "None";
/// Minimum interval between status updates of an unchanged rule.
const PERIOD: SignedDuration = SignedDuration::from_secs(10);

/// Evicted pods per rule UID since startup. Each eviction enqueues the rule.
#[derive(Clone)]
pub(super) struct EvictionCounts {
    counts: Arc<Mutex<HashMap<String, usize>>>,
    queue: Queue,
}

impl EvictionCounts {
    pub(super) fn new(queue: Queue) -> Self {
        Self { counts: Arc::default(), queue }
    }

    /// Counts one eviction for every rule that taints the claim.
    pub(super) fn add(&self, rules: &[Arc<DeviceTaintRule>], claim: &ResourceClaim) {
        for rule in rules.iter().filter(|rule| rule.spec.taint.effect == EVICTS && evicts(rule, claim)) {
            *self.counts.lock().entry(rule.metadata.uid.clone().unwrap_or_default()).or_default() += 1;
            self.queue.add(ObjectKey::of(&**rule));
        }
    }

    fn count(&self, rule: &DeviceTaintRule) -> usize {
        self.counts.lock().get(rule.metadata.uid.as_deref().unwrap_or_default()).copied().unwrap_or(0)
    }

    fn forget(&self, rule: &DeviceTaintRule) {
        self.counts.lock().remove(rule.metadata.uid.as_deref().unwrap_or_default());
    }
}

/// Whether the rule evicts the claim's pods now or later, or would do so if its effect were `NoExecute`.
fn evicts(rule: &DeviceTaintRule, claim: &ResourceClaim) -> bool {
    let mut taint: DeviceTaint = rule.spec.taint.clone();
    if taint.effect == NO_EFFECT {
        taint.effect = EVICTS.to_owned();
    }
    allocated_devices(claim).into_iter().any(|(driver, pool, device, tolerations)| {
        is_tainted_by(rule, (driver, pool, device)) && toleration_period(&taint, tolerations).is_some()
    })
}

/// The devices and pods that a rule affects.
#[derive(Debug, Default)]
struct RuleImpact {
    published: usize,
    allocated: usize,
    pods: usize,
    namespaces: usize,
    evicted: usize,
}

/// Returns whether evictions are pending, a reason and a message.
fn condition_for(effect: &str, found: &RuleImpact) -> (bool, &'static str, String) {
    let counted = |count: usize, one: &str, more: &str| format!("{count} {}", if count == 1 { one } else { more });
    let namespaces = counted(found.namespaces, "namespace", "different namespaces");
    let (holds, reason, mut message) = match effect {
        EVICTS if found.pods > 0 => {
            let pods = counted(found.pods, "pod needs", "pods need");
            (true, "PodsPendingEviction", format!("{pods} to be evicted in {namespaces}."))
        }
        EVICTS if found.evicted > 0 => (false, "Completed", String::new()),
        EVICTS => (false, "NotStarted", String::new()),
        NO_EFFECT => {
            let published = counted(found.published, "published device", "published devices");
            let allocated = counted(found.allocated, "allocated device", "allocated devices");
            let pods = counted(found.pods, "pod", "pods");
            let text = format!(
                "{published} selected. {allocated} selected. {pods} would be evicted in {namespaces} if the effect was \
                 NoExecute. This information will not be updated again. Recreate the DeviceTaintRule to trigger an update."
            );
            (false, "NoEffect", text)
        }
        _ => (false, "OtherEffect", "Eviction only happens for the NoExecute effect.".to_owned()),
    };
    if found.evicted > 0 {
        let space = if message.is_empty() { "" } else { " " };
        let pods = counted(found.evicted, "pod", "pods");
        message.push_str(&format!("{space}{pods} evicted since starting the controller."));
    }
    (holds, reason, message)
}

struct Controller {
    context: Context,
    rules: Informer<DeviceTaintRule>,
    claims: Informer<ResourceClaim>,
    slices: Informer<ResourceSlice>,
    pods: Informer<CachedPod>,
    evictions: EvictionCounts,
}

/// The rules that evict the pods of these claims.
fn rules_of(rules: &Informer<DeviceTaintRule>, claims: &[Arc<ResourceClaim>]) -> Vec<ObjectKey> {
    let mut rules = if claims.is_empty() { Vec::new() } else { rules.list() };
    rules.retain(|rule| claims.iter().any(|claim| evicts(rule, claim)));
    rules.iter().map(|rule| ObjectKey::of(&**rule)).collect()
}

/// The ResourceClaims of a pod that became active or inactive.
fn claims_of(claims: &Informer<ResourceClaim>, change: &Change<CachedPod>) -> Vec<Arc<ResourceClaim>> {
    let pod = change.object();
    if change.old().is_some_and(|old| pods::is_active(old) == pods::is_active(pod)) {
        return Vec::new();
    }
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    claim_names(pod).filter_map(|name| claims.get(namespace, &name)).collect()
}

pub(super) fn start(context: &Context) -> EvictionCounts {
    let rules = context.informers.of::<DeviceTaintRule>();
    let (claims, slices) = (context.informers.of::<ResourceClaim>(), context.informers.of::<ResourceSlice>());
    let pods = context.informers.of::<CachedPod>();
    let queue = context.queue("device-taint-rule");
    let gone = EvictionCounts::new(queue.clone());
    let counts = gone.clone();
    context.feed(&rules, &queue, move |change| {
        if let Change::Deleted(rule) = change {
            counts.forget(rule);
        }
        vec![ObjectKey::of(&**change.object())]
    });
    let known = rules.clone();
    context.feed(&claims, &queue, move |change| {
        let states: Vec<_> = change.old().into_iter().chain([change.object()]).cloned().collect();
        rules_of(&known, &states)
    });
    let (known, all) = (rules.clone(), claims.clone());
    context.feed_pods(&queue, move |change| rules_of(&known, &claims_of(&all, change)));
    let ready = vec![synced(&rules), synced(&claims), synced(&slices), synced(&pods)];
    let controller = Controller { context: context.clone(), rules, claims, slices, pods, evictions: gone.clone() };
    context.run(queue, controller, ready);
    gone
}

impl Controller {
    fn impact(&self, rule: &DeviceTaintRule) -> RuleImpact {
        let (mut found, mut pods) =
            (RuleImpact { evicted: self.evictions.count(rule), ..RuleImpact::default() }, BTreeSet::new());
        let claims = self.claims.list();
        for claim in claims.iter().filter(|claim| evicts(rule, claim)) {
            let key = ObjectKey::of(&**claim);
            let users = consumers(claim).iter().flat_map(|user| pods_of(&self.pods, &key, user));
            let staying = users.filter(|pod| !pods::is_terminating(pod) && !pods::is_terminal(pod));
            pods.extend(staying.map(|pod| ObjectKey::of(&*pod)));
        }
        let namespaces: BTreeSet<&str> = pods.iter().map(|pod| pod.namespace.as_str()).collect();
        (found.pods, found.namespaces) = (pods.len(), namespaces.len());
        if rule.spec.taint.effect == NO_EFFECT {
            let devices = claims.iter().flat_map(|claim| allocated_devices(claim));
            let selected = devices.filter(|&(driver, pool, name, _)| is_tainted_by(rule, (driver, pool, name)));
            found.allocated = selected.count();
            found.published = published(rule, &self.slices.list());
        }
        found
    }
}

/// How many devices of the newest slices the rule selects.
fn published(rule: &DeviceTaintRule, slices: &[Arc<ResourceSlice>]) -> usize {
    let pool = |slice: &ResourceSlice| (slice.spec.driver.clone(), slice.spec.pool.name.clone());
    let mut newest = HashMap::new();
    for slice in slices {
        let generation = newest.entry(pool(slice)).or_insert(slice.spec.pool.generation);
        *generation = slice.spec.pool.generation.max(*generation);
    }
    let current = slices.iter().filter(|slice| newest.get(&pool(slice)) == Some(&slice.spec.pool.generation));
    let selected = current.map(|slice| {
        let (driver, pool) = (slice.spec.driver.as_str(), slice.spec.pool.name.as_str());
        let devices = slice.spec.devices.iter().flatten();
        devices.filter(|device| is_tainted_by(rule, (driver, pool, device.name.as_str()))).count()
    });
    selected.sum()
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(rule) = self.rules.get_key(&key) else { return Ok(Next::Done) };
        let (now, generation) = (Timestamp::now(), rule.metadata.generation);
        let all = rule.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
        let (existing, mut all): (Vec<Condition>, Vec<Condition>) =
            all.into_iter().partition(|one| one.type_ == EVICTING);
        let existing = existing.into_iter().next();
        if let Some(existing) = existing.as_ref().filter(|existing| existing.observed_generation == generation) {
            if rule.spec.taint.effect == NO_EFFECT {
                return Ok(Next::Done);
            }
            let left = (PERIOD - now.duration_since(existing.last_transition_time.0)).min(PERIOD);
            if left.is_positive() {
                return Ok(Next::After(Duration::try_from(left).unwrap_or_default()));
            }
        }
        let (holds, reason, message) = condition_for(&rule.spec.taint.effect, &self.impact(&rule));
        let mut new = Condition {
            type_: EVICTING.to_owned(),
            status: if holds { "True" } else { "False" }.to_owned(),
            reason: reason.to_owned(),
            message,
            observed_generation: generation,
            last_transition_time: existing.as_ref().map_or(Time(now), |existing| existing.last_transition_time.clone()),
        };
        if existing.as_ref() == Some(&new) {
            return Ok(Next::Done);
        }
        // As upstream, every update sets the transition time, which also rate-limits the next update.
        new.last_transition_time = Time(now);
        all.push(new);
        let meta = &rule.metadata;
        let patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version},
                           "status": {"conditions": all}});
        let api = self.context.cluster_api::<DeviceTaintRule>();
        optional(api.patch_status(&key.name, &PatchParams::default(), &Patch::Merge(patch)).await)?;
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;
    use client::Informers;
    use client::testing::FakeApi;
    use tokio_util::sync::CancellationToken;

    #[test]
    fn message_matches_upstream() {
        let one = RuleImpact { published: 2, allocated: 1, pods: 1, namespaces: 1, evicted: 0 };
        let (holds, reason, message) = condition_for("NoExecute", &one);
        assert_eq!((holds, reason), (true, "PodsPendingEviction"));
        assert_eq!(message, "1 pod needs to be evicted in 1 namespace.");
        let more = RuleImpact { pods: 3, namespaces: 2, evicted: 1, ..RuleImpact::default() };
        let wanted =
            "3 pods need to be evicted in 2 different namespaces. 1 pod evicted since starting the controller.";
        assert_eq!(condition_for("NoExecute", &more).2, wanted);
        let done = RuleImpact { evicted: 2, ..RuleImpact::default() };
        let wanted = (false, "Completed", "2 pods evicted since starting the controller.".to_owned());
        assert_eq!(condition_for("NoExecute", &done), wanted);
        assert_eq!(condition_for("NoExecute", &RuleImpact::default()), (false, "NotStarted", String::new()));
        let existing = "2 published devices selected. 1 allocated device selected. 1 pod would be evicted in 1 namespace if the \
                    effect was NoExecute. ";
        assert!(condition_for("None", &one).2.starts_with(existing), "{}", condition_for("None", &one).2);
        assert_eq!(condition_for("NoSchedule", &one).1, "OtherEffect");
    }

    #[tokio::test]
    async fn rule_status_waits_for_its_pods() {
        let fake = FakeApi::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        let result = json!({"request": "r", "driver": "v.com", "pool": "n1", "device": "gpu-0"});
        let status = json!({"allocation": {"devices": {"results": [result]}},
                            "reservedFor": [{"resource": "pods", "name": "p", "uid": "p"}]});
        let claim = json!({"metadata": {"name": "c", "namespace": "ns", "uid": "c"}, "spec": {}, "status": status});
        fake.put(&serde_json::from_value::<ResourceClaim>(claim).unwrap()).unwrap();
        let spec = json!({"containers": [], "resourceClaims": [{"name": "gpu", "resourceClaimName": "c"}]});
        let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "p"}, "spec": spec});
        let pod: CachedPod = serde_json::from_value(pod).unwrap();
        fake.put(&pod).unwrap();
        let spec = json!({"deviceSelector": {"driver": "v.com"}, "taint": {"key": "ill", "effect": EVICTS}});
        let rule = json!({"metadata": {"name": "ill", "uid": "r", "generation": 1}, "spec": spec});
        fake.put(&serde_json::from_value::<DeviceTaintRule>(rule).unwrap()).unwrap();
        let (informers, evictions) = (context.informers.clone(), EvictionCounts::new(context.queue("test")));
        let (rules, claims) = (informers.of::<DeviceTaintRule>(), informers.of::<ResourceClaim>());
        let (slices, pods) = (informers.of(), informers.of::<CachedPod>());
        assert!(rules.until("", "ill", |_| true).await && claims.until("ns", "c", |_| true).await);
        assert!(pods.until("ns", "p", |_| true).await);

        let (running, mut ending) = (Arc::new(pod.clone()), pod);
        ending.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
        let concerned = |change: &Change<CachedPod>| rules_of(&rules, &claims_of(&claims, change));
        let to = |new: &Arc<CachedPod>| Change::Modified { old: running.clone(), new: new.clone() };
        assert_eq!(concerned(&to(&Arc::new(ending))), [ObjectKey::cluster("ill")]);
        assert!(concerned(&to(&running)).is_empty(), "it goes on");

        let controller = Controller { context, rules: rules.clone(), claims: claims.clone(), slices, pods, evictions };
        assert_eq!(controller.reconcile(ObjectKey::cluster("ill")).await.unwrap(), Next::Done);
        let existing = fake.get::<DeviceTaintRule>("", "ill").unwrap().status.unwrap().conditions.unwrap();
        assert_eq!(existing[0].reason, "PodsPendingEviction");
    }

    #[tokio::test]
    async fn rule_reports_preview_and_completed_evictions() {
        let fake = FakeApi::new();
        let context = Context::new(
            fake.client(),
            Informers::new(fake.client()),
            Config::new(String::new(), "10.42.0.0/16".parse().unwrap()),
            CancellationToken::new(),
        );
        let result = json!({"request": "r", "driver": "v.com", "pool": "n1", "device": "gpu-0"});
        let status = json!({"allocation": {"devices": {"results": [result]}},
                            "reservedFor": [{"resource": "pods", "name": "p", "uid": "p"}]});
        let claim = json!({"metadata": {"name": "c", "namespace": "ns", "uid": "c"}, "spec": {}, "status": status});
        fake.put(&serde_json::from_value::<ResourceClaim>(claim).unwrap()).unwrap();
        let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "p"}, "spec": {"containers": []}});
        fake.put(&serde_json::from_value::<CachedPod>(pod).unwrap()).unwrap();
        let rule = |name: &str, effect: &str| {
            let spec = json!({"deviceSelector": {"driver": "v.com"}, "taint": {"key": "ill", "effect": effect}});
            let meta = json!({"name": name, "uid": name, "generation": 1});
            serde_json::from_value::<DeviceTaintRule>(json!({"metadata": meta, "spec": spec})).unwrap()
        };
        fake.put(&rule("dry", "None")).unwrap();
        super::super::start(&context);
        let existing = |fake: &FakeApi, name: &str| {
            let conditions = fake.get::<DeviceTaintRule>("", name)?.status?.conditions?;
            conditions.into_iter().find(|one| one.type_ == EVICTING)
        };
        let dry = fake.wait_for(|fake| existing(fake, "dry")).await.expect("a condition");
        assert_eq!((dry.status.as_str(), dry.reason.as_str()), ("False", "NoEffect"));
        assert!(dry.message.contains("1 allocated device selected. 1 pod would be evicted"), "{}", dry.message);
        assert!(fake.get::<CachedPod>("ns", "p").is_some(), "the rule has no effect");
        fake.put(&rule("real", "NoExecute")).unwrap();
        fake.wait_for(|fake| fake.get::<CachedPod>("ns", "p").is_none().then_some(())).await.expect("no pod");
        fake.wait_for(|fake| existing(fake, "real")).await.expect("a condition");
    }
}
