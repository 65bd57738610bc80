//! Translates the Services that have changed into updates of one IP family's service table. Pure.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use client::ObjectKey;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use net::{ServiceKey, ServiceTable, ServiceUpdates};

use super::own_addresses;
use super::table::{self, MAX_ADDRESSES_PER_NAMESPACE, NodeTopology, SkippedServices};
use crate::network::dns::replacement;
use crate::network::ip_family::Family;
use crate::network::peer_liveness::DeadPeers;
use crate::network::service_changes::{NamespaceCosts, ServiceSource};

/// The key of the kubelet port's entry. It precedes all Services, so that none can take that port.
pub(super) const KUBELET_ENTRY: ServiceKey = ServiceKey { priority: i64::MIN, name: String::new() };
/// The key of the Gateway listeners. They precede the Services that own their addresses, which have no endpoints. Such
/// a conflict needs the whole ruleset, so they do not share the kubelet's key, whose entry changes with every new node.
pub(super) const GATEWAY_ENTRIES: ServiceKey = ServiceKey { priority: i64::MIN + 1, name: String::new() };

/// What the entries of every Service depend on, in both IP families.
#[derive(Default, PartialEq, Eq)]
pub(super) struct CommonInputs {
    pub(super) topology: NodeTopology,
    pub(super) skip: SkippedServices,
    /// The addresses and ports of the API servers.
    pub(super) api_servers: BTreeSet<(IpAddr, u16)>,
    pub(super) own_addresses: Vec<IpAddr>,
    /// The cluster DNS address and the Service that has taken it over.
    pub(super) dns_replacement: Option<(IpAddr, ObjectKey)>,
    pub(super) dns_fallback: Option<IpAddr>,
    /// Whether another program proxies Services.
    pub(super) is_proxy_disabled: bool,
}

impl CommonInputs {
    /// The address that pods query is served even if another program proxies all other Services.
    pub(super) fn serves(&self, service: &ObjectKey) -> bool {
        !self.is_proxy_disabled || self.dns_replacement.as_ref().is_some_and(|(_, key)| key == service)
    }
}

/// What the table of one IP family has of each Service.
pub(super) struct Translation {
    costs: NamespaceCosts,
    priorities: HashMap<ObjectKey, i64>,
    /// The Services that lost ports because their namespace exceeds the limit.
    pub(super) omitted: BTreeSet<ObjectKey>,
}

impl Default for Translation {
    fn default() -> Self {
        let costs = NamespaceCosts::new(MAX_ADDRESSES_PER_NAMESPACE);
        Self { costs, priorities: HashMap::new(), omitted: BTreeSet::new() }
    }
}

impl Translation {
    /// `adjust` makes this node's changes to the entries of a Service.
    pub(super) fn update<A: Family>(
        &mut self,
        source: &impl ServiceSource,
        changed: &BTreeSet<ObjectKey>,
        inputs: &CommonInputs,
        dead: &DeadPeers,
        adjust: impl Fn(&mut ServiceTable<A>),
    ) -> ServiceUpdates<A> {
        let CommonInputs { topology, skip, api_servers, .. } = inputs;
        let translate = |mut services: Vec<Arc<Service>>, slices: &[Arc<EndpointSlice>]| {
            services.retain(|service| inputs.serves(&ObjectKey::of(&**service)));
            own_addresses::retain(&mut services, &inputs.own_addresses);
            table::translate::<A>(&services, slices, topology, skip, dead, api_servers)
        };
        let dns_address = inputs.dns_replacement.as_ref().map(|(address, _)| *address);
        let mut updates = ServiceUpdates::new();
        for (key, entries) in self.costs.translate(source, changed, translate) {
            // A Service that was recreated has another priority.
            if let Some(priority) = self.priorities.remove(&key) {
                updates.insert(table_key(priority, &key), Vec::new());
            }
            self.omitted.remove(&key);
            let Some(entries) = entries else { continue };
            if !entries.is_complete {
                self.omitted.insert(key.clone());
            }
            let mut table = ServiceTable { ports: entries.ports };
            replacement::redirect_queries(&mut table, dns_address, inputs.dns_fallback);
            adjust(&mut table);
            updates.insert(table_key(entries.created, &key), table.ports);
            self.priorities.insert(key, entries.created);
        }
        updates
    }
}

/// Orders Services by age, namespace and name. A space sorts before every character of a namespace.
fn table_key(created: i64, key: &ObjectKey) -> ServiceKey {
    ServiceKey { priority: created, name: format!("{} {}", key.namespace, key.name) }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;
    use crate::network::service_changes::testing::Cluster;

    fn update(translation: &mut Translation, cluster: &Cluster, changed: &BTreeSet<ObjectKey>) -> ServiceUpdates {
        translation.update::<Ipv4Addr>(cluster, changed, &CommonInputs::default(), &DeadPeers::default(), |_| ())
    }

    #[test]
    fn updates_add_up_to_the_whole_table() {
        let (mut rng, mut cluster) = (StdRng::seed_from_u64(1), Cluster::default());
        let (mut translation, mut applied) = (Translation::default(), ServiceUpdates::<Ipv4Addr>::new());
        for _ in 0..300 {
            let changed = cluster.change(&mut rng);
            applied.extend(update(&mut translation, &cluster, &changed));
            let (services, slices) = cluster.all();
            let whole: ServiceTable =
                table::build(&services, &slices, &NodeTopology::default(), &SkippedServices::default());
            assert_eq!(applied.values().flatten().cloned().collect::<Vec<_>>(), whole.ports);
        }
    }

    #[test]
    fn an_endpoint_change_translates_one_service_in_any_cluster() {
        let work = |services| {
            let ((mut cluster, all), mut translation) = (Cluster::with_services(services), Translation::default());
            update(&mut translation, &cluster, &all);
            cluster.reads.set(0);
            let changed = BTreeSet::from([cluster.set("a", 1, 0, &[2])]);
            (update(&mut translation, &cluster, &changed).len(), cluster.reads.get())
        };
        assert_eq!([work(5), work(250)], [(1, 2); 2]);
    }
}
