//! The running total of the pods that one quota counts, so that a sync reads only the pods that changed. No I/O.

use std::collections::{BTreeSet, HashMap};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ResourceQuota, ResourceQuotaSpec};
use objects::pods::CachedPod;
use objects::quantity::Quantity;
use objects::quota::{self, Scopes, Source};
use objects::resources::Amounts;

struct CountedPod {
    /// In the order of `PodUsage::totals`.
    amounts: Vec<Quantity>,
    expires: Option<Timestamp>,
}

pub(super) struct PodUsage {
    spec: Option<ResourceQuotaSpec>,
    scopes: Scopes,
    /// Has an entry for each pod resource that the quota limits.
    totals: Amounts,
    pods: HashMap<String, CountedPod>,
    /// When the grace period of each terminating pod ends, which lowers its usage.
    expiries: BTreeSet<(Timestamp, String)>,
}

impl PodUsage {
    pub(super) fn new(quota: &ResourceQuota) -> Self {
        let spec = quota.spec.clone();
        let names = spec.iter().flat_map(|spec| spec.hard.iter().flatten()).map(|(name, _)| name);
        let names = names.filter(|name| matches!(Source::of(name), Some(Source::Pods)));
        let totals = names.map(|name| (name.clone(), Quantity::ZERO)).collect();
        let scopes = spec.as_ref().map(Scopes::of).unwrap_or_default();
        Self { spec, scopes, totals, pods: HashMap::new(), expiries: BTreeSet::new() }
    }

    pub(super) fn is_for(&self, quota: &ResourceQuota) -> bool {
        self.spec == quota.spec
    }

    pub(super) fn totals(&self) -> &Amounts {
        &self.totals
    }

    /// When the usage changes through time alone.
    pub(super) fn changes_at(&self) -> Option<Timestamp> {
        self.expiries.first().map(|(at, _)| *at)
    }

    /// The pods that must be counted again because their grace period has ended.
    pub(super) fn expired(&self, now: Timestamp) -> Vec<String> {
        self.expiries.iter().take_while(|(at, _)| *at < now).map(|(_, name)| name.clone()).collect()
    }

    /// Replaces the usage of one pod. `None` means that the pod was deleted.
    pub(super) fn update(&mut self, name: &str, pod: Option<&CachedPod>, now: Timestamp) {
        if let Some(old) = self.pods.remove(name) {
            self.totals.values_mut().zip(old.amounts).for_each(|(total, amount)| *total -= amount);
            if let Some(at) = old.expires {
                self.expiries.remove(&(at, name.to_owned()));
            }
        }
        let Some(pod) = &pod.map(CachedPod::to_pod).filter(|pod| self.scopes.cover_pod(pod)) else { return };
        let used = quota::of_pod(pod, now);
        let amounts: Vec<Quantity> = self.totals.keys().map(|key| used.get(key).copied().unwrap_or_default()).collect();
        self.totals.values_mut().zip(&amounts).for_each(|(total, amount)| *total += *amount);
        let expires = quota::overdue(pod).filter(|at| *at >= now);
        self.expiries.extend(expires.map(|at| (at, name.to_owned())));
        self.pods.insert(name.to_owned(), CountedPod { amounts, expires });
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use serde_json::json;

    use super::*;
    use crate::pods::fixture::{self, at};

    #[test]
    fn running_total_equals_a_scan() {
        let spec = json!({"hard": {"pods": "9", "count/pods": "9", "requests.cpu": "9"}, "scopes": ["NotTerminating"]});
        let quota: ResourceQuota = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let (mut usage, mut pods) = (PodUsage::new(&quota), HashMap::<String, CachedPod>::new());
        let mut random = crate::incremental::random(7);
        for second in 0..400 {
            let (name, now) = (random(10).to_string(), at(second));
            let mut pod = fixture::pod(&name, ["Running", "Running", "Failed"][random(3)]);
            let container = json!({"name": "c", "resources": {"requests": {"cpu": format!("{}m", random(900))}}});
            let spec = json!({"containers": [container], "activeDeadlineSeconds": (random(5) == 0).then_some(9)});
            pod.spec = Some(serde_json::from_value::<k8s_openapi::api::core::v1::PodSpec>(spec).unwrap().into());
            if random(3) == 0 {
                (pod.metadata.deletion_timestamp, pod.metadata.deletion_grace_period_seconds) =
                    (Some(Time(now)), Some(3));
            }
            pods.insert(name.clone(), pod);
            if random(5) == 0 {
                pods.remove(&name);
            }
            for name in usage.expired(now).into_iter().chain([name]) {
                usage.update(&name, pods.get(&name), now);
            }
            let mut expected = Amounts::new();
            for pod in pods.values().map(CachedPod::to_pod).filter(|pod| usage.scopes.cover_pod(pod)) {
                objects::resources::add(&mut expected, &quota::of_pod(&pod, now));
            }
            for name in ["pods", "count/pods", "requests.cpu"] {
                assert_eq!(usage.totals()[name], expected.get(name).copied().unwrap_or_default(), "{name}");
            }
        }
    }
}
