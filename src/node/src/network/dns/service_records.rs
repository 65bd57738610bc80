//! Keeps the DNS records of each Service, and turns changed Services into zone deltas. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use client::ObjectKey;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use net::dns::{Zone, ZoneDelta};

use super::replacement;
use super::zone::{self, Entry, MAX_RECORDS_PER_NAMESPACE};
use crate::network::proxy_service;
use crate::network::service_changes::{NamespaceCosts, ServiceSource};

pub(super) struct ServiceRecords {
    domain: String,
    costs: NamespaceCosts,
    entries: HashMap<ObjectKey, Vec<Entry>>,
    /// The Services that exist only in the zone.
    aliases: BTreeMap<ObjectKey, Arc<Service>>,
    /// The namespaces that have been logged for exceeding the limit.
    full: BTreeSet<String>,
}

impl ServiceRecords {
    pub(super) fn new(domain: &str) -> Self {
        Self {
            domain: domain.to_owned(),
            costs: NamespaceCosts::new(MAX_RECORDS_PER_NAMESPACE),
            entries: HashMap::new(),
            aliases: BTreeMap::new(),
            full: BTreeSet::new(),
        }
    }

    /// A zone with the records of all Services.
    pub(super) fn zone(&self) -> Zone {
        let mut zone = Zone::new(&self.domain);
        self.entries.values().flatten().for_each(|entry| entry.add_to(&mut zone));
        zone
    }

    /// Translates the changed Services, and returns the difference to their previous records.
    pub(super) fn update(&mut self, source: &impl ServiceSource, mut changed: BTreeSet<ObjectKey>) -> ZoneDelta {
        if changed.iter().any(|key| key.namespace == replacement::NAMESPACE) {
            let system = source.in_namespace(replacement::NAMESPACE);
            let aliases = [proxy_service::dns_alias(&system), replacement::dns_alias(&system)].into_iter().flatten();
            let aliases = aliases.map(|alias| (ObjectKey::of(&*alias), alias)).collect();
            changed.extend(std::mem::replace(&mut self.aliases, aliases).into_keys());
            changed.extend(self.aliases.keys().cloned());
        }
        let (source, domain) = (WithAliases { source, aliases: &self.aliases }, self.domain.as_str());
        let translate =
            |services: Vec<Arc<Service>>, slices: &[Arc<EndpointSlice>]| zone::translate(domain, &services, slices);
        let mut delta = ZoneDelta::default();
        for (key, new) in self.costs.translate(&source, &changed, translate) {
            let (old, mut new) = (self.entries.remove(&key).unwrap_or_default(), new.unwrap_or_default());
            add_difference(&mut delta, &old, &new);
            if !self.costs.is_full(&key.namespace) {
                self.full.remove(&key.namespace);
            } else if self.full.insert(key.namespace.clone()) {
                tracing::warn!(
                    namespace = key.namespace.as_str(),
                    "namespace exceeds the limit of DNS records; its remaining Service names are not resolved"
                );
            }
            if !new.is_empty() {
                new.shrink_to_fit();
                self.entries.insert(key, new);
            }
        }
        delta
    }
}

fn add_difference(delta: &mut ZoneDelta, old: &[Entry], new: &[Entry]) {
    let mut counts: BTreeMap<&Entry, i32> = BTreeMap::new();
    for (entry, copies) in old.iter().map(|entry| (entry, -1)).chain(new.iter().map(|entry| (entry, 1))) {
        *counts.entry(entry).or_default() += copies;
    }
    for (entry, copies) in counts.into_iter().filter(|(_, copies)| *copies != 0) {
        match entry {
            Entry::Name(name, record) => delta.change(name, record.clone(), copies),
            Entry::Reverse(ip, name) => delta.change_reverse(*ip, name, copies),
        }
    }
}

struct WithAliases<'a, S> {
    source: &'a S,
    aliases: &'a BTreeMap<ObjectKey, Arc<Service>>,
}

impl<S: ServiceSource> ServiceSource for WithAliases<'_, S> {
    fn service(&self, key: &ObjectKey) -> Option<Arc<Service>> {
        self.aliases.get(key).cloned().or_else(|| self.source.service(key))
    }

    fn in_namespace(&self, namespace: &str) -> Vec<Arc<Service>> {
        let aliases = self.aliases.iter().filter(|(key, _)| key.namespace == namespace);
        self.source.in_namespace(namespace).into_iter().chain(aliases.map(|(_, alias)| Arc::clone(alias))).collect()
    }

    fn slices_of(&self, service: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
        self.source.slices_of(service)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;
    use crate::network::service_changes::testing::Cluster;

    /// Applying a delta sorts the records of its names, which makes zones comparable.
    fn zone_of<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> serde_json::Value {
        let (mut zone, mut delta) = (Zone::new("test"), ZoneDelta::default());
        add_difference(&mut delta, &[], &entries.into_iter().cloned().collect::<Vec<_>>());
        zone.apply(delta);
        serde_json::to_value(zone).unwrap()
    }

    #[test]
    fn deltas_add_up_to_the_whole_zone() {
        let (mut rng, mut cluster) = (StdRng::seed_from_u64(1), Cluster::default());
        let (mut records, mut served) = (ServiceRecords::new("test"), Zone::new("test"));
        for _ in 0..100 {
            let changed = cluster.change(&mut rng);
            served.apply(records.update(&cluster, changed));
            let (services, slices) = cluster.all();
            let whole = zone_of(&zone::entries("test", &services, &slices));
            assert_eq!(serde_json::to_value(&served).unwrap(), whole);
            assert_eq!(zone_of(records.entries.values().flatten()), whole);
        }
    }

    #[test]
    fn an_endpoint_change_has_the_same_small_delta_in_any_cluster() {
        let work = |services| {
            let ((mut cluster, all), mut records) = (Cluster::with_services(services), ServiceRecords::new("test"));
            records.update(&cluster, all);
            cluster.reads.set(0);
            let changed = BTreeSet::from([cluster.set("a", 1, 0, &[1, 2])]);
            (records.update(&cluster, changed), cluster.reads.get())
        };
        let mut expected = ZoneDelta::default();
        expected.change("10-42-0-2.web-1.a.svc.test", net::dns::Record::A([10, 42, 0, 2].into()), 1);
        assert_eq!([work(5), work(250)], [(expected.clone(), 2), (expected, 2)]);
    }
}
