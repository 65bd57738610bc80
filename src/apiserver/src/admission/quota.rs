//! The ResourceQuota plugin.
//!
//! Usage is counted from the objects, not from the quota's status, which the quota controller updates later. Writes
//! that count against a quota are serialized per namespace: each holds a [`QuotaLock`] until it is stored and visible
//! in the caches. Across servers, the lock is a store key that every such write compares and rewrites.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ResourceQuota};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use objects::{
    decode::decode_ref,
    quantity::Quantity,
    quota::{self, Scopes, Source, extended},
    resources::{self, Amounts},
    status::Status,
};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;
use storage::{Compare, Op, RangeRequest, Revision};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use super::{AdmissionContext, AdmissionOperation};
use crate::{
    state::{alloc::ExtraTxnOps, store},
    support::{encoded::meta_str, keys},
};

/// One async lock per key. Serializes quota-counted writes per namespace, and contended updates per object.
#[derive(Default)]
pub(crate) struct KeyedLocks {
    names: Mutex<HashMap<String, Arc<AsyncMutex<()>>>>,
}

/// Held until the object is stored and visible in the cache.
pub(crate) struct QuotaLock {
    _guard: OwnedMutexGuard<()>,
    key: Bytes,
    revision: Revision,
}

impl QuotaLock {
    /// Makes the write conditional on no other server having made a counted write since the lock was taken.
    pub(crate) fn guard(&self, extra: &mut ExtraTxnOps) {
        extra.compares.push(Compare::unchanged(self.key.clone(), self.revision));
        extra.ops.push(Op::put(self.key.clone(), Bytes::new()));
    }
}

impl KeyedLocks {
    pub(crate) async fn lock(&self, name: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut names = self.names.lock();
            names.retain(|_, lock| Arc::strong_count(lock) > 1);
            names.entry(name.to_owned()).or_default().clone()
        };
        lock.lock_owned().await
    }
}

/// A ResourceQuota in the request's namespace.
struct Quota {
    name: String,
    hard: BTreeMap<String, Quantity>,
    scopes: Scopes,
}

/// An object and its quota usage.
struct ObjectUsage {
    item: Item,
    used: Amounts,
}

enum Item {
    Pod(Arc<Pod>),
    Claim(Box<PersistentVolumeClaim>),
    Other,
}

impl ObjectUsage {
    fn from_json(source: &Source, json: impl Json) -> Result<ObjectUsage, Status> {
        Ok(match source {
            Source::Pods => {
                let pod: Pod = json.read()?;
                ObjectUsage::from_pod(Arc::new(pod))
            }
            Source::Services => ObjectUsage { used: quota::of_service(&json.read()?), item: Item::Other },
            Source::Claims => {
                let claim: PersistentVolumeClaim = json.read()?;
                ObjectUsage { used: quota::of_claim(&claim), item: Item::Claim(Box::new(claim)) }
            }
            Source::DeviceClaims => ObjectUsage { used: quota::of_device_claim(&json.read()?), item: Item::Other },
            Source::Objects { group, plural } => {
                ObjectUsage { used: quota::of_object(group, plural), item: Item::Other }
            }
        })
    }

    fn from_pod(pod: Arc<Pod>) -> ObjectUsage {
        ObjectUsage { used: quota::of_pod(&pod, Timestamp::now()), item: Item::Pod(pod) }
    }

    fn in_scope(&self, scopes: &Scopes) -> bool {
        match &self.item {
            Item::Pod(pod) => scopes.cover_pod(pod),
            Item::Claim(claim) => scopes.cover_claim(claim),
            Item::Other => scopes.cover_others(),
        }
    }
}

/// JSON, either parsed or as stored bytes.
trait Json {
    fn read<T: DeserializeOwned>(&self) -> Result<T, Status>;
}

impl Json for &Value {
    fn read<T: DeserializeOwned>(&self) -> Result<T, Status> {
        decode_ref(self).map_err(Status::internal)
    }
}

impl Json for &Bytes {
    fn read<T: DeserializeOwned>(&self) -> Result<T, Status> {
        serde_json::from_slice(self).map_err(Status::internal)
    }
}

/// Whether the write counts against quotas: creates, and updates that can increase usage.
fn is_counted(review: &AdmissionContext<'_>, source: &Source, object: &Value) -> bool {
    let sub = review.scope.subresource;
    let ends = |pod: &Value| pod["spec"]["activeDeadlineSeconds"].as_i64().is_some_and(|seconds| seconds >= 0);
    let allocated = |claim: &Value| claim["status"]["allocatedResources"]["storage"].clone();
    match review.operation {
        AdmissionOperation::Create => sub.is_empty(),
        AdmissionOperation::Update => match source {
            // Setting a deadline moves the pod into other quota scopes.
            Source::Pods if sub.is_empty() => review.old.is_some_and(|old| ends(old) != ends(object)),
            Source::Pods => sub == "resize",
            Source::Claims if sub == "status" => review.old.is_some_and(|old| allocated(old) != allocated(object)),
            Source::Services | Source::Claims => sub.is_empty(),
            Source::DeviceClaims | Source::Objects { .. } => false,
        },
        AdmissionOperation::Delete => false,
    }
}

/// Checks a write against the namespace's quotas, after all other plugins. Hold the returned lock until the object is
/// stored and cached, but no longer: it blocks all other counted writes in the namespace.
pub(crate) async fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<Option<QuotaLock>, Status> {
    let (scope, kind) = (review.scope, &review.scope.resource.kind);
    let source = Source::of_resource(&kind.group, &kind.plural);
    if scope.namespace.is_empty() || !is_counted(review, &source, object) {
        return Ok(None);
    }
    // Read the store, which the request has already synchronized with, so that a quota that was just created applies.
    let quotas: Vec<Quota> =
        quotas(review)?.into_iter().filter(|quota| quota.hard.keys().any(|name| counts(name, &source))).collect();
    if quotas.is_empty() {
        return Ok(None);
    }
    let new = match source {
        Source::Pods => ObjectUsage::from_pod(review.pod(object)?),
        _ => ObjectUsage::from_json(&source, object)?,
    };
    let quotas: Vec<Quota> = quotas.into_iter().filter(|quota| new.in_scope(&quota.scopes)).collect();
    let name = meta_str(object, "name");
    for quota in &quotas {
        if let Item::Pod(pod) = &new.item
            && let Some(why) = quota::unspecified(quota.hard.keys().map(String::as_str), pod)
        {
            return Err(review.forbid(name, &format!("failed quota: {}: {why}", quota.name)));
        }
    }
    let old = review.old.map(|old| ObjectUsage::from_json(&source, old)).transpose()?;
    let mut requested: Vec<Amounts> =
        quotas.iter().map(|quota| added_usage(&new, old.as_ref(), &quota.scopes)).collect();
    let negative: BTreeSet<&str> =
        requested.iter().flatten().filter(|(_, amount)| amount.is_negative()).map(|(name, _)| name.as_str()).collect();
    if !negative.is_empty() {
        let negative: Vec<&str> = negative.into_iter().collect();
        let why = format!("quota usage is negative for resource(s): {}", negative.join(","));
        return Err(review.forbid(name, &why));
    }
    let touches = |(quota, requested): (&Quota, &Amounts)| requested.keys().any(|name| quota.hard.contains_key(name));
    let is_claim = source == Source::DeviceClaims;
    if !is_claim && !quotas.iter().zip(&requested).any(touches) {
        return Ok(None);
    }
    let lock = acquire_lock(review).await?;
    let mut used = usage(review, &source, &quotas)?;
    let limits_devices = |(quota, requested): (&Quota, &Amounts)| {
        quota.hard.keys().any(|name| extended::counts_claims(name) && (is_claim || requested.contains_key(name)))
    };
    if quotas.iter().zip(&requested).any(limits_devices) {
        let (by_claims, added) = claimed_devices(review, is_claim.then(|| object.read()).transpose()?.as_ref())?;
        if is_claim {
            used.iter_mut()
                .zip(usage(review, &Source::Pods, &quotas)?)
                .for_each(|(sum, pods)| resources::add(sum, &pods));
        }
        for ((quota, requested), used) in quotas.iter().zip(&mut requested).zip(&mut used) {
            if quota.scopes.cover_others() {
                resources::add(used, &by_claims);
                resources::add(requested, &added);
            }
        }
    }
    for ((quota, requested), used) in quotas.iter().zip(&requested).zip(&used) {
        check_within_quota(quota, requested, used).map_err(|why| review.forbid(name, &why))?;
    }
    Ok(Some(lock))
}

/// Whether the quota resource `name` counts objects of this source.
fn counts(name: &str, source: &Source) -> bool {
    Source::of(name).as_ref() == Some(source) || (*source == Source::DeviceClaims && extended::counts_claims(name))
}

/// The extended resources that the namespace's ResourceClaims use, and the nonzero amounts that a `new` claim adds.
fn claimed_devices(review: &AdmissionContext<'_>, new: Option<&ResourceClaim>) -> Result<(Amounts, Amounts), Status> {
    fn list<T: DeserializeOwned>(
        review: &AdmissionContext<'_>,
        prefix: &str,
        namespace: &str,
    ) -> Result<Vec<T>, Status> {
        review
            .api
            .watch_cache
            .kind(prefix)?
            .list(namespace, |_| true)
            .entries
            .iter()
            .map(|entry| entry.typed())
            .collect()
    }
    let namespace = review.scope.namespace;
    let claims: Vec<ResourceClaim> = list(review, "resource.k8s.io/resourceclaims", namespace)?;
    let classes: Vec<DeviceClass> = list(review, "resource.k8s.io/deviceclasses", "")?;
    let classes: Vec<&DeviceClass> = classes.iter().collect();
    let (pods, now) = (review.api.watch_cache.kind("pods")?, Timestamp::now());
    let pod_usage = |name: &str| {
        let entry = pods.get_in(namespace, name);
        entry.and_then(|entry| Some(entry.pod()?.quota.used(now).into_owned())).unwrap_or_default()
    };
    let used = extended::of_claims(&claims, &classes, pod_usage);
    let mut added = extended::of_claims(claims.iter().chain(new), &classes, pod_usage);
    added.retain(|name, amount| {
        *amount -= used.get(name).copied().unwrap_or_default();
        !amount.is_zero()
    });
    Ok((used, added))
}

fn quotas(review: &AdmissionContext<'_>) -> Result<Vec<Quota>, Status> {
    let request = RangeRequest::prefix(keys::collection("resourcequotas", review.scope.namespace));
    let stored = store::range_local(review.api, &request)?;
    let read = |value: &Bytes| -> Option<Quota> {
        let stored: ResourceQuota = serde_json::from_slice(value).ok()?;
        let spec = stored.spec?;
        let scopes = Scopes::of(&spec);
        let hard = spec.hard.iter().flatten().map(|(name, amount)| (name.clone(), Quantity::of(amount))).collect();
        Some(Quota { name: stored.metadata.name?, hard, scopes })
    };
    Ok(stored.iter().filter_map(|kv| read(&kv.value)).collect())
}

/// The usage that the write adds to a quota, without zero amounts. An object that newly enters the quota's scope adds
/// its full usage.
fn added_usage(new: &ObjectUsage, old: Option<&ObjectUsage>, scopes: &Scopes) -> Amounts {
    let mut requested = new.used.clone();
    if let Some(old) = old.filter(|old| old.in_scope(scopes)) {
        for (name, amount) in &mut requested {
            *amount = (*amount - old.used.get(name).copied().unwrap_or_default()).max(Quantity::ZERO);
        }
    }
    requested.retain(|_, amount| !amount.is_zero());
    requested
}

async fn acquire_lock(review: &AdmissionContext<'_>) -> Result<QuotaLock, Status> {
    let api = review.api;
    let local_guard = api.quota_locks.lock(review.scope.namespace).await;
    api.watch_cache.linearize().await?;
    let key = keys::object("rk.io/quotaturns", "", review.scope.namespace);
    let found = api.config.store.range(&RangeRequest::key(key.clone())).map_err(Status::internal)?;
    let revision = found.kvs.first().map_or(0, |kv| kv.mod_revision);
    // The usage count must include the previous lock holder's write.
    api.watch_cache.wait_for(revision).await?;
    Ok(QuotaLock { _guard: local_guard, key, revision })
}

/// The current usage of each quota by the namespace's objects of this kind.
fn usage(review: &AdmissionContext<'_>, source: &Source, quotas: &[Quota]) -> Result<Vec<Amounts>, Status> {
    let cache = match source {
        Source::Pods => review.api.watch_cache.kind("pods")?,
        _ => review.api.watch_cache.for_resource(&review.scope.resource)?,
    };
    let mut sums = vec![Amounts::new(); quotas.len()];
    let mut count = |used: &Amounts, in_scope: &dyn Fn(&Scopes) -> bool| {
        for (_, sum) in quotas.iter().zip(&mut sums).filter(|(quota, _)| in_scope(&quota.scopes)) {
            resources::add(sum, used);
        }
    };
    let now = Timestamp::now();
    // An object that cannot be decoded was not written by this server.
    for entry in cache.list(review.scope.namespace, |_| true).entries {
        if *source == Source::Pods {
            if let Some(pod) = entry.pod() {
                count(&pod.quota.used(now), &|scopes| scopes.cover(&pod.quota));
            }
        } else if let Ok(counted) = ObjectUsage::from_json(source, &entry.value) {
            count(&counted.used, &|scopes| counted.in_scope(scopes));
        }
    }
    Ok(sums)
}

/// Returns upstream's error message if the quota would be exceeded.
fn check_within_quota(quota: &Quota, requested: &Amounts, used: &Amounts) -> Result<(), String> {
    let of = |name: &str| used.get(name).copied().unwrap_or_default();
    let over: Vec<(&str, Quantity, Quantity)> = requested
        .iter()
        .filter_map(|(name, amount)| {
            let limit = *quota.hard.get(name)?;
            (of(name) + *amount > limit).then_some((name.as_str(), *amount, limit))
        })
        .collect();
    if over.is_empty() {
        return Ok(());
    }
    let list = |pick: &dyn Fn(&(&str, Quantity, Quantity)) -> Quantity| {
        over.iter().map(|row| format!("{}={}", row.0, pick(row))).collect::<Vec<_>>().join(",")
    };
    Err(format!(
        "exceeded quota: {}, requested: {}, used: {}, limited: {}",
        quota.name,
        list(&|row| row.1),
        list(&|row| of(row.0)),
        list(&|row| row.2),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn amounts(pairs: &[(&str, &str)]) -> Amounts {
        pairs.iter().map(|(name, amount)| ((*name).to_owned(), amount.parse().unwrap())).collect()
    }

    #[test]
    fn object_entering_a_scope_requests_its_full_usage() {
        let pod = |deadline: Option<i64>| {
            let pod =
                serde_json::json!({"metadata": {}, "spec": {"containers": [], "activeDeadlineSeconds": deadline}});
            ObjectUsage::from_json(&Source::Pods, &pod).unwrap()
        };
        let scopes = serde_json::from_value(serde_json::json!({"scopes": ["Terminating"]})).unwrap();
        let scopes = Scopes::of(&scopes);
        assert!(added_usage(&pod(Some(5)), Some(&pod(Some(9))), &scopes).is_empty());
        assert_eq!(
            added_usage(&pod(Some(5)), Some(&pod(None)), &scopes),
            amounts(&[("count/pods", "1"), ("pods", "1")])
        );
    }

    #[test]
    fn error_names_only_exceeded_resources() {
        let quota = Quota {
            name: "q".into(),
            hard: amounts(&[("pods", "2"), ("requests.cpu", "1"), ("requests.memory", "1Gi")]),
            scopes: Scopes::default(),
        };
        let requested = amounts(&[("pods", "1"), ("requests.cpu", "600m"), ("requests.memory", "512Mi"), ("cpu", "9")]);
        let used = amounts(&[("pods", "1"), ("requests.cpu", "500m"), ("requests.memory", "600Mi")]);
        assert_eq!(
            check_within_quota(&quota, &requested, &used).unwrap_err(),
            "exceeded quota: q, requested: requests.cpu=600m,requests.memory=512Mi, \
             used: requests.cpu=500m,requests.memory=600Mi, limited: requests.cpu=1,requests.memory=1Gi"
        );
        assert_eq!(check_within_quota(&quota, &requested, &Amounts::new()), Ok(()));
    }
}
