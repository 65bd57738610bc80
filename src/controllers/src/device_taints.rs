//! The device taint eviction controller. It evicts pods whose devices have a `NoExecute` taint from the driver or a
//! DeviceTaintRule, subject to the ResourceClaim's tolerations.
//!
//! A taint without `timeAdded` counts from when this controller first saw it.

mod rules;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use client::{EventRecorder, EventType, Index, Informer, ObjectKey};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::resource::v1::{
    DeviceTaint, DeviceTaintRule, DeviceToleration, ResourceClaim, ResourceClaimConsumerReference, ResourceSlice,
};
use objects::devices::{consumers, is_group, is_tainted_by, tolerates};
use objects::pods::CachedPod;
use parking_lot::Mutex;

use self::rules::EvictionCounts;
use crate::context::{Context, synced};
use crate::disruption_target::{self, Disruption};
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};
use crate::{pod_control, pods, resource_claims};

const TAINTED: Disruption = Disruption {
    reason: "DeletionByDeviceTaintManager",
    message: "Device Taint manager: deleting due to NoExecute taint",
};

/// Claims by the pools that their devices are from, as `driver/pool`.
const BY_POOL: Index<ResourceClaim> = Index { name: "pools", values: pools };
/// Slices by their pool.
const OF_POOL: Index<ResourceSlice> =
    Index { name: "pool", values: |slice| vec![format!("{}/{}", slice.spec.driver, slice.spec.pool.name)] };

/// A device of a claim: driver, pool, name, and what the claim tolerates there.
type AllocatedDevice<'a> = (&'a str, &'a str, &'a str, &'a [DeviceToleration]);

fn allocated_devices(claim: &ResourceClaim) -> Vec<AllocatedDevice<'_>> {
    let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
    let devices = allocation.and_then(|allocation| allocation.devices.as_ref());
    let results = devices.into_iter().flat_map(|devices| devices.results.iter().flatten());
    let used = results.map(|result| {
        let tolerations = result.tolerations.as_deref().unwrap_or_default();
        (result.driver.as_str(), result.pool.as_str(), result.device.as_str(), tolerations)
    });
    used.collect()
}

fn pools(claim: &ResourceClaim) -> Vec<String> {
    let mut pools: Vec<String> =
        allocated_devices(claim).iter().map(|(driver, pool, ..)| format!("{driver}/{pool}")).collect();
    pools.sort();
    pools.dedup();
    pools
}

/// The node that the devices of a claim are bound to, if it is one.
fn allocated_node(claim: &ResourceClaim) -> Option<&str> {
    let selector = claim.status.as_ref()?.allocation.as_ref()?.node_selector.as_ref()?;
    let [term] = selector.node_selector_terms.as_slice() else { return None };
    let mut fields = term.match_fields.iter().flatten();
    let named = fields.find(|field| field.key == "metadata.name" && field.operator == "In")?;
    let [name] = named.values.as_deref()? else { return None };
    Some(name)
}

/// Whether the slice may describe that node's devices. Pools of different nodes can share a name.
fn may_describe_node(slice: &ResourceSlice, home: Option<&str>) -> bool {
    let only = slice.spec.node_name.as_deref().filter(|name| !name.is_empty());
    only.is_none() || home.is_none() || only == home
}

/// How long the taint is tolerated; `None` means indefinitely.
fn toleration_period(taint: &DeviceTaint, tolerations: &[DeviceToleration]) -> Option<SignedDuration> {
    if taint.effect != "NoExecute" {
        return None;
    }
    let mut bearing = tolerations.iter().filter(|toleration| tolerates(toleration, taint)).peekable();
    if bearing.peek().is_none() {
        return Some(SignedDuration::ZERO);
    }
    // A toleration without a time limit wins.
    let ends = bearing.map(|toleration| toleration.toleration_seconds.map(|seconds| seconds.max(0)));
    ends.collect::<Option<Vec<_>>>()?.into_iter().min().map(SignedDuration::from_secs)
}

struct Controller {
    context: Context,
    pods: Informer<CachedPod>,
    claims: Informer<ResourceClaim>,
    slices: Informer<ResourceSlice>,
    rules: Informer<DeviceTaintRule>,
    events: EventRecorder,
    evictions: EvictionCounts,
    /// When each taint without `timeAdded` was first seen, by claim, device and key.
    seen: Mutex<HashMap<(ObjectKey, String), Timestamp>>,
    /// ResourceClaims whose pods are scheduled for later eviction.
    pending_evictions: Mutex<HashSet<ObjectKey>>,
}

pub(crate) fn start(context: &Context) {
    let (pods, claims) = (context.informers.of::<CachedPod>(), context.informers.of::<ResourceClaim>());
    let slices = context.informers.of::<ResourceSlice>();
    let queue = context.queue("device-taint-eviction");
    context.feed_own(&claims, &queue);
    let known = claims.clone();
    context.feed(&slices, &queue, move |change| {
        let pool = (OF_POOL.values)(change.object()).concat();
        known.by_index(&BY_POOL, &pool).iter().map(|claim| ObjectKey::of(&**claim)).collect()
    });
    let rules = context.informers.of::<DeviceTaintRule>();
    let known = claims.clone();
    context.feed(&rules, &queue, move |change| {
        let taints = |claim: &ResourceClaim| {
            let mut used = allocated_devices(claim).into_iter();
            used.any(|(driver, pool, device, _)| is_tainted_by(change.object(), (driver, pool, device)))
        };
        known.list().iter().filter(|claim| taints(claim)).map(|claim| ObjectKey::of(&**claim)).collect()
    });
    let ready = vec![synced(&pods), synced(&claims), synced(&slices), synced(&rules)];
    let events = context.recorder("device-taint-eviction-controller");
    let (evictions, seen, pending_evictions) = (rules::start(context), Mutex::default(), Mutex::default());
    let controller = Controller {
        context: context.clone(),
        pods,
        claims,
        slices,
        rules,
        events,
        evictions,
        seen,
        pending_evictions,
    };
    context.run(queue, controller, ready);
}

/// The pods of one consumer: a pod or a PodGroup's members.
fn pods_of(pods: &Informer<CachedPod>, key: &ObjectKey, user: &ResourceClaimConsumerReference) -> Vec<Arc<CachedPod>> {
    if is_group(user) {
        return resource_claims::members(pods, key, &user.name);
    }
    let pod = pods.get(&key.namespace, &user.name);
    pod.filter(|pod| pod.metadata.uid.as_ref() == Some(&user.uid)).into_iter().collect()
}

impl Controller {
    /// When the claim's pods must be evicted, if ever.
    fn eviction_time(&self, key: &ObjectKey, claim: &ResourceClaim, now: Timestamp) -> Option<Timestamp> {
        let (mut end, rules): (Option<Timestamp>, _) = (None, self.rules.list());
        let (home, mut seen) = (allocated_node(claim), self.seen.lock());
        for (driver, pool, device, tolerations) in allocated_devices(claim) {
            let mut slices = self.slices.by_index(&OF_POOL, &format!("{driver}/{pool}"));
            slices.retain(|slice| may_describe_node(slice, home));
            let newest = slices.iter().map(|slice| slice.spec.pool.generation).max();
            let current = slices.iter().filter(|slice| Some(slice.spec.pool.generation) == newest);
            let devices = current.flat_map(|slice| slice.spec.devices.iter().flatten());
            let taints = devices.filter(|known| known.name == device).flat_map(|known| known.taints.iter().flatten());
            let by_rule = rules.iter().filter(|rule| is_tainted_by(rule, (driver, pool, device)));
            for taint in taints.chain(by_rule.map(|rule| &rule.spec.taint)) {
                let Some(timeout) = toleration_period(taint, tolerations) else { continue };
                let id = (key.clone(), format!("{driver}/{pool}/{device}/{}", taint.key));
                let since = taint.time_added.as_ref().map(|time| time.0);
                let since = since.unwrap_or_else(|| *seen.entry(id).or_insert(now));
                let until = since.checked_add(timeout).unwrap_or(Timestamp::MAX);
                end = Some(end.map_or(until, |end| end.min(until)));
            }
        }
        if end.is_none() && !seen.is_empty() {
            seen.retain(|(known, _), _| known != key);
        }
        end
    }

    /// Records whether an eviction is pending, and returns the previous value.
    fn set_pending_eviction(&self, key: &ObjectKey, is_awaited: bool) -> bool {
        let mut awaited = self.pending_evictions.lock();
        if is_awaited { !awaited.insert(key.clone()) } else { awaited.remove(key) }
    }

    /// The active pods that use the claim.
    fn users(&self, key: &ObjectKey, claim: &ResourceClaim) -> Vec<Arc<CachedPod>> {
        let users = consumers(claim).iter().flat_map(|user| pods_of(&self.pods, key, user));
        users.filter(|pod| pods::is_active(pod)).collect()
    }

    async fn evict(&self, key: &ObjectKey, claim: &ResourceClaim, now: Timestamp) -> Result<(), ReconcileError> {
        let api = self.context.api::<CachedPod>(&key.namespace);
        for pod in self.users(key, claim) {
            self.events.event(&*pod, EventType::Normal, "DeviceTaintManagerEviction", "Marking for deletion");
            if disruption_target::mark(&api, &pod, Some(TAINTED), false, now).await? {
                pod_control::delete_pod(&api, &pod).await?;
                self.evictions.add(&self.rules.list(), claim);
            }
        }
        Ok(())
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let claim = self.claims.get_key(&key).unwrap_or_default();
        let now = Timestamp::now();
        let end = self.eviction_time(&key, &claim, now);
        let was_awaited = self.set_pending_eviction(&key, end.is_some_and(|end| end > now));
        let Some(end) = end else {
            let spared = if was_awaited { self.users(&key, &claim) } else { Vec::new() };
            for pod in spared {
                self.events.event(&*pod, EventType::Normal, "DeviceTaintManagerEviction", "Cancelling deletion");
            }
            return Ok(Next::Done);
        };
        if end > now {
            let wait = Duration::try_from(end.duration_since(now)).unwrap_or(Duration::ZERO);
            return Ok(Next::After(wait));
        }
        self.evict(&key, &claim, now).await?;
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use client::testing::FakeApi;
    use client::{Change, Informers};
    use k8s_openapi::api::core::v1::Event;
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;

    #[tokio::test]
    async fn cancels_eviction_when_taint_is_removed() {
        let fake = FakeApi::new();
        let tolerations = json!([{"operator": "Exists", "tolerationSeconds": 3600}]);
        let result =
            json!({"request": "r", "driver": "v.com", "pool": "n1", "device": "g", "tolerations": tolerations});
        let status = json!({"allocation": {"devices": {"results": [result]}},
                            "reservedFor": [{"resource": "pods", "name": "p", "uid": "p"}]});
        let claim = json!({"metadata": {"name": "c", "namespace": "ns", "uid": "c"}, "spec": {}, "status": status});
        fake.put(&serde_json::from_value::<ResourceClaim>(claim).unwrap()).unwrap();
        let pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "p"}, "spec": {"containers": []}});
        fake.put(&serde_json::from_value::<CachedPod>(pod).unwrap()).unwrap();
        let spec = json!({"deviceSelector": {"driver": "v.com"}, "taint": {"key": "ill", "effect": "NoExecute"}});
        let rule = json!({"metadata": {"name": "ill", "uid": "r"}, "spec": spec});
        fake.put(&serde_json::from_value::<DeviceTaintRule>(rule).unwrap()).unwrap();

        let informers = Informers::new(fake.client());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), informers.clone(), config, CancellationToken::new());
        let (pods, claims, rules) =
            (informers.of::<CachedPod>(), informers.of::<ResourceClaim>(), informers.of::<DeviceTaintRule>());
        assert!(pods.until("ns", "p", |_| true).await && claims.until("ns", "c", |_| true).await);
        assert!(rules.until("", "ill", |_| true).await);
        let mut changes = rules.subscribe();
        assert!(matches!(changes.next().await, Some(Change::Added(_))));
        let (slices, events) = (informers.of(), context.recorder("device-taint-eviction-controller"));
        let (evictions, seen, pending_evictions) =
            (EvictionCounts::new(context.queue("test")), Mutex::default(), Mutex::default());
        let controller =
            Controller { context, pods, claims, slices, rules, events, evictions, seen, pending_evictions };
        let key = ObjectKey::new("ns", "c");
        assert!(matches!(controller.reconcile(key.clone()).await.unwrap(), Next::After(_)));
        fake.delete::<DeviceTaintRule>("", "ill").unwrap();
        assert!(matches!(changes.next().await, Some(Change::Deleted(_))));
        assert_eq!(controller.reconcile(key).await.unwrap(), Next::Done);
        let told = fake.wait_for(|fake| fake.list::<Event>().pop()).await.expect("an event");
        assert_eq!(told.message.as_deref(), Some("Cancelling deletion"));
    }

    #[test]
    fn ignores_taints_from_slices_of_other_nodes() {
        let slice = |node: serde_json::Value| -> ResourceSlice {
            let pool = json!({"name": "n1", "generation": 1, "resourceSliceCount": 1});
            serde_json::from_value(json!({"spec": {"driver": "v.com", "nodeName": node, "pool": pool}})).unwrap()
        };
        let claim = |selector: serde_json::Value| -> ResourceClaim {
            let status = json!({"allocation": {"nodeSelector": selector}});
            serde_json::from_value(json!({"spec": {}, "status": status})).unwrap()
        };
        let field = json!({"key": "metadata.name", "operator": "In", "values": ["n1"]});
        let here = claim(json!({"nodeSelectorTerms": [{"matchFields": [field]}]}));
        assert_eq!(allocated_node(&here), Some("n1"));
        let of = |node: serde_json::Value| may_describe_node(&slice(node), allocated_node(&here));
        assert!(of(json!("n1")) && of(json!(null)) && !of(json!("n2")));
        assert!(
            may_describe_node(&slice(json!("n2")), allocated_node(&claim(json!(null)))),
            "its devices may be anywhere"
        );
    }

    #[test]
    fn honors_toleration_seconds() {
        let taint = |effect: &str| DeviceTaint { key: "ill".into(), effect: effect.into(), ..DeviceTaint::default() };
        let bearing = |tolerations| {
            toleration_period(&taint("NoExecute"), &serde_json::from_value::<Vec<_>>(tolerations).unwrap())
        };
        assert_eq!(toleration_period(&taint("NoSchedule"), &[]), None);
        assert_eq!(bearing(json!([])), Some(SignedDuration::ZERO));
        assert_eq!(bearing(json!([{"operator": "Exists"}])), None);
        let while_long = json!([{"operator": "Exists", "tolerationSeconds": 60}, {"key": "ill", "operator": "Exists", "tolerationSeconds": 30}]);
        assert_eq!(bearing(while_long), Some(SignedDuration::from_secs(30)));
        assert_eq!(bearing(json!([{"key": "other", "operator": "Exists"}])), Some(SignedDuration::ZERO));
    }
}
