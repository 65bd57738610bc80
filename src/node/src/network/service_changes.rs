//! Finds the Services that have changed, so that the service table and the DNS zone translate only those.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use client::informer::Index;
use client::{Change, Informer, Informers, ObjectKey, Subscription};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use parking_lot::Mutex;

use crate::network::rebuild_throttle::RebuildThrottle;

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
const BY_SERVICE: Index<EndpointSlice> =
    Index { name: "node/service", values: |slice| service_of(slice).iter().map(ToString::to_string).collect() };

fn service_of(slice: &EndpointSlice) -> Option<ObjectKey> {
    let name = slice.metadata.labels.as_ref()?.get(SERVICE_NAME_LABEL)?;
    Some(ObjectKey::new(slice.metadata.namespace.as_deref().unwrap_or_default(), name.as_str()))
}

/// Looks up Services and their EndpointSlices.
pub(crate) trait ServiceSource {
    fn service(&self, key: &ObjectKey) -> Option<Arc<Service>>;
    fn in_namespace(&self, namespace: &str) -> Vec<Arc<Service>>;
    fn slices_of(&self, service: &ObjectKey) -> Vec<Arc<EndpointSlice>>;

    fn slices_of_all(&self, services: &[Arc<Service>]) -> Vec<Arc<EndpointSlice>> {
        services.iter().flat_map(|service| self.slices_of(&ObjectKey::of(&**service))).collect()
    }
}

/// The Services and EndpointSlices from which the service table and the DNS zone are built.
pub(crate) struct ServiceInformers {
    pub(crate) services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    read: ReadSlices,
}

/// The EndpointSlices that were read since the subscriber last waited for a change.
type ReadSlices = Arc<Mutex<Vec<Arc<EndpointSlice>>>>;

impl ServiceInformers {
    pub(crate) fn new(informers: &Informers) -> ServiceInformers {
        ServiceInformers { services: informers.of(), slices: informers.of(), read: ReadSlices::default() }
    }

    pub(crate) fn subscribe(&self) -> ServiceChanges {
        let (services, slices) = (self.services.subscribe(), self.slices.subscribe());
        let (store, read) = (self.slices.clone(), Arc::clone(&self.read));
        ServiceChanges {
            services,
            slices,
            store,
            read,
            pending: ChangedServices::default(),
            throttle: RebuildThrottle::default(),
        }
    }

    pub(crate) async fn synced(&self) {
        tokio::join!(self.services.synced(), self.slices.synced());
    }

    pub(crate) fn has_slice(&self, key: &ObjectKey) -> bool {
        self.slices.get_key(key).is_some()
    }

    /// The keys of the Services that have such an endpoint.
    pub(crate) fn keys_with_endpoint(&self, is_wanted: impl Fn(&Endpoint) -> bool) -> Vec<ObjectKey> {
        let mut slices = self.slices.list();
        slices.retain(|slice| slice.endpoints.iter().flatten().any(&is_wanted));
        slices.iter().filter_map(|slice| service_of(slice)).collect()
    }

    /// The keys of all Services.
    pub(crate) fn keys(&self) -> Vec<ObjectKey> {
        self.services.list().iter().map(|service| ObjectKey::of(&**service)).collect()
    }
}

impl ServiceSource for ServiceInformers {
    fn service(&self, key: &ObjectKey) -> Option<Arc<Service>> {
        self.services.get_key(key)
    }

    fn in_namespace(&self, namespace: &str) -> Vec<Arc<Service>> {
        self.services.in_namespace(namespace)
    }

    fn slices_of(&self, service: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
        let slices = self.slices.by_index(&BY_SERVICE, &service.to_string());
        self.read.lock().extend_from_slice(&slices);
        slices
    }
}

/// What has changed since the last [`ServiceChanges::take`].
#[derive(Default)]
pub(crate) struct ChangedServices {
    /// The Services that have changed, or whose EndpointSlices have.
    pub(crate) keys: BTreeSet<ObjectKey>,
    /// Whether a Service object has changed, and not only EndpointSlices.
    pub(crate) has_service: bool,
    /// The added and modified EndpointSlices.
    pub(crate) slices: BTreeMap<ObjectKey, Arc<EndpointSlice>>,
}

impl ChangedServices {
    fn add_service(&mut self, change: &Change<Service>) {
        self.keys.insert(ObjectKey::of(&**change.object()));
        self.has_service = true;
    }

    /// A subscription skips intermediate states, so it may never name the Service under which a slice was read.
    fn add_if_moved(&mut self, read: &EndpointSlice, current: Option<&EndpointSlice>) {
        let service = service_of(read);
        if service != current.and_then(service_of) {
            self.keys.extend(service);
        }
    }

    fn add_slice(&mut self, change: &Change<EndpointSlice>) {
        // An update can move a slice to another Service.
        let slice = change.object();
        self.keys.extend(change.old().into_iter().chain([slice]).filter_map(|slice| service_of(slice)));
        if !matches!(change, Change::Deleted(_)) {
            self.slices.insert(ObjectKey::of(&**slice), Arc::clone(slice));
        }
    }
}

/// A throttled subscription to changes of Services and EndpointSlices.
pub(crate) struct ServiceChanges {
    services: Subscription<Service>,
    slices: Subscription<EndpointSlice>,
    store: Informer<EndpointSlice>,
    read: ReadSlices,
    pending: ChangedServices,
    throttle: RebuildThrottle,
}

impl ServiceChanges {
    /// Waits for a change. Returns false if the informers have stopped.
    pub(crate) async fn next(&mut self) -> bool {
        self.next_or(std::future::pending()).await
    }

    /// Like `next`, but also resolves with `other`, whose result says whether to continue.
    pub(crate) async fn next_or(&mut self, other: impl Future<Output = bool>) -> bool {
        self.drain();
        let read = std::mem::take(&mut *self.read.lock());
        for slice in read {
            self.pending.add_if_moved(&slice, self.store.get_key(&ObjectKey::of(&*slice)).as_deref());
        }
        let ServiceChanges { services, slices, pending, throttle, .. } = self;
        let has_pending = !pending.keys.is_empty();
        let change = async {
            tokio::select! {
                () = std::future::ready(()), if has_pending => true,
                change = services.next() => change.inspect(|change| pending.add_service(change)).is_some(),
                change = slices.next() => change.inspect(|change| pending.add_slice(change)).is_some(),
                alive = other => alive,
            }
        };
        throttle.after(change).await
    }

    /// Consumes all changes. Call it before reading the informers.
    pub(crate) fn take(&mut self) -> ChangedServices {
        self.drain();
        std::mem::take(&mut self.pending)
    }

    fn drain(&mut self) {
        while let Some(change) = self.services.try_next() {
            self.pending.add_service(&change);
        }
        while let Some(change) = self.slices.try_next() {
            self.pending.add_slice(&change);
        }
    }
}

/// The translation of one Service, and how much of its namespace's limit it uses.
pub(crate) struct Translated<T> {
    pub(crate) key: ObjectKey,
    pub(crate) output: T,
    pub(crate) cost: usize,
}

/// Tracks a limit per namespace. Below the limit, Services are independent of each other. At the limit, a change to one
/// Service can add or remove the entries of others, so the whole namespace is translated.
pub(crate) struct NamespaceCosts {
    limit: usize,
    services: HashMap<ObjectKey, usize>,
    namespaces: HashMap<String, usize>,
}

impl NamespaceCosts {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, services: HashMap::new(), namespaces: HashMap::new() }
    }

    pub(crate) fn is_full(&self, namespace: &str) -> bool {
        self.namespaces.get(namespace).is_some_and(|total| *total >= self.limit)
    }

    /// Translates the Services that `changed` affects. `None` stands for a Service without a translation, such as a
    /// deleted one. `translate` gets Services of one namespace with their slices, and must apply the limit to them.
    pub(crate) fn translate<T>(
        &mut self,
        source: &impl ServiceSource,
        changed: &BTreeSet<ObjectKey>,
        translate: impl Fn(Vec<Arc<Service>>, &[Arc<EndpointSlice>]) -> Vec<Translated<T>>,
    ) -> BTreeMap<ObjectKey, Option<T>> {
        let mut outputs: BTreeMap<ObjectKey, Option<T>> = changed.iter().map(|key| (key.clone(), None)).collect();
        let mut run = |costs: &mut Self, services: Vec<Arc<Service>>| {
            let slices = source.slices_of_all(&services);
            for Translated { key, output, cost } in translate(services, &slices) {
                costs.set(&key, cost);
                outputs.insert(key, Some(output));
            }
        };
        let changed: Vec<&ObjectKey> = changed.iter().collect();
        for keys in changed.chunk_by(|a, b| a.namespace == b.namespace) {
            let namespace = keys[0].namespace.as_str();
            let was_full = self.is_full(namespace);
            keys.iter().for_each(|key| self.set(key, 0));
            if !was_full {
                run(self, keys.iter().filter_map(|key| source.service(key)).collect());
            }
            if was_full || self.is_full(namespace) {
                run(self, source.in_namespace(namespace));
            }
        }
        outputs
    }

    fn set(&mut self, key: &ObjectKey, cost: usize) {
        let old = if cost == 0 { self.services.remove(key) } else { self.services.insert(key.clone(), cost) };
        let total = self.namespaces.entry(key.namespace.clone()).or_default();
        *total = *total + cost - old.unwrap_or(0);
        if *total == 0 {
            self.namespaces.remove(&key.namespace);
        }
    }
}

/// A cluster for the tests of incremental translations.
#[cfg(test)]
pub(crate) mod testing {
    use std::cell::Cell;

    use rand::Rng as _;
    use rand::rngs::StdRng;
    use serde_json::json;

    use super::*;

    #[derive(Default)]
    pub(crate) struct Cluster {
        objects: BTreeMap<ObjectKey, (Arc<Service>, Arc<EndpointSlice>)>,
        /// The number of objects that were looked up.
        pub(crate) reads: Cell<usize>,
    }

    impl Cluster {
        /// A cluster with this many Services in one namespace, and their keys.
        pub(crate) fn with_services(count: u8) -> (Self, BTreeSet<ObjectKey>) {
            let mut cluster = Self::default();
            let keys = (0..count).map(|number| cluster.set("a", number, 0, &[1])).collect();
            (cluster, keys)
        }

        /// Creates or replaces a Service. Every third one is headless.
        pub(crate) fn set(&mut self, namespace: &str, number: u8, second: u8, endpoints: &[u8]) -> ObjectKey {
            let key = ObjectKey::new(namespace, format!("web-{number}"));
            let metadata = json!({"namespace": namespace, "name": key.name, "labels": {SERVICE_NAME_LABEL: key.name},
                "creationTimestamp": format!("2026-01-01T00:00:{second:02}Z")});
            let ip = if number.is_multiple_of(3) { "None".to_owned() } else { format!("10.43.0.{number}") };
            let ports = json!([{"name": "http", "port": 80}]);
            let service = json!({"metadata": metadata, "spec": {"clusterIP": ip, "ports": ports}});
            let endpoints: Vec<_> = endpoints.iter().map(|n| json!({"addresses": [format!("10.42.0.{n}")]})).collect();
            let slice = json!({"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints});
            let (service, slice) = (serde_json::from_value(service).unwrap(), serde_json::from_value(slice).unwrap());
            self.objects.insert(key.clone(), (Arc::new(service), Arc::new(slice)));
            key
        }

        /// Creates, replaces or deletes some Services.
        pub(crate) fn change(&mut self, rng: &mut StdRng) -> BTreeSet<ObjectKey> {
            let mut changed = BTreeSet::new();
            for _ in 0..rng.random_range(1..3) {
                let namespace = if rng.random_bool(0.5) { "a" } else { "a-b" };
                let endpoints: Vec<u8> = (1..6).filter(|_| rng.random_bool(0.5)).collect();
                let key = self.set(namespace, rng.random_range(0..5), rng.random_range(0..3), &endpoints);
                if rng.random_bool(0.2) {
                    self.objects.remove(&key);
                }
                changed.insert(key);
            }
            changed
        }

        pub(crate) fn all(&self) -> (Vec<Arc<Service>>, Vec<Arc<EndpointSlice>>) {
            self.objects.values().cloned().unzip()
        }

        fn read<T>(&self, object: &Arc<T>) -> Arc<T> {
            self.reads.set(self.reads.get() + 1);
            Arc::clone(object)
        }
    }

    impl ServiceSource for Cluster {
        fn service(&self, key: &ObjectKey) -> Option<Arc<Service>> {
            self.objects.get(key).map(|(service, _)| self.read(service))
        }

        fn in_namespace(&self, namespace: &str) -> Vec<Arc<Service>> {
            let objects = self.objects.iter().filter(|(key, _)| key.namespace == namespace);
            objects.map(|(_, (service, _))| self.read(service)).collect()
        }

        fn slices_of(&self, service: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
            self.objects.get(service).map(|(_, slice)| self.read(slice)).into_iter().collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;
    use serde_json::json;

    use super::testing::Cluster;
    use super::*;

    #[test]
    fn a_slice_that_moves_changes_both_services() {
        let slice = |service: &str| {
            let metadata = json!({"namespace": "n", "name": "s", "labels": {SERVICE_NAME_LABEL: service}});
            let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": []});
            Arc::new(serde_json::from_value::<EndpointSlice>(slice).unwrap())
        };
        let mut changed = ChangedServices::default();
        changed.add_slice(&Change::Modified { old: slice("a"), new: slice("b") });
        assert_eq!(changed.keys, BTreeSet::from(["a", "b"].map(|name| ObjectKey::new("n", name))));
        changed.add_if_moved(&slice("stayed"), Some(&*slice("stayed")));
        changed.add_if_moved(&slice("moved"), Some(&*slice("b")));
        changed.add_if_moved(&slice("deleted"), None);
        assert_eq!(changed.keys, BTreeSet::from(["a", "b", "deleted", "moved"].map(|name| ObjectKey::new("n", name))));
    }

    #[test]
    fn the_limit_applies_as_in_a_full_translation() {
        const LIMIT: usize = 10;
        // Each Service gets as many of its endpoints as its namespace has left.
        fn translate(services: Vec<Arc<Service>>, slices: &[Arc<EndpointSlice>]) -> Vec<Translated<usize>> {
            let (mut remaining, mut all) = (HashMap::new(), Vec::new());
            for (service, slice) in services.iter().zip(slices) {
                let remaining = remaining.entry(service.metadata.namespace.clone()).or_insert(LIMIT);
                let cost = slice.endpoints.iter().flatten().count().min(*remaining);
                *remaining -= cost;
                all.push(Translated { key: ObjectKey::of(&**service), output: cost, cost });
            }
            all
        }
        let (mut rng, mut cluster, mut costs) =
            (StdRng::seed_from_u64(1), Cluster::default(), NamespaceCosts::new(LIMIT));
        let (mut outputs, mut states) = (BTreeMap::<ObjectKey, Option<usize>>::new(), BTreeSet::new());
        for _ in 0..300 {
            let changed = cluster.change(&mut rng);
            outputs.extend(costs.translate(&cluster, &changed, translate));
            outputs.retain(|_, output| output.is_some());
            let (services, slices) = cluster.all();
            let full = translate(services, &slices).into_iter().map(|one| (one.key, Some(one.output)));
            assert_eq!(outputs, full.collect::<BTreeMap<_, _>>());
            states.insert(costs.is_full("a"));
        }
        assert_eq!(states.len(), 2, "the namespace was both below and at the limit");
    }
}
