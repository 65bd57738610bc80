//! Watches the ConfigMaps and Secrets that pods refer to, with one watch per object, shared by its pods. Expandable
//! claims are watched the same way ([`super::local_expansion`], [`super::csi`]). ClusterTrustBundles share a single
//! watch while any pod uses them.
//!
//! A node must not see all of the cluster's Secrets, so it watches single objects by name. A watch ends when its last
//! holder is dropped, and a change wakes the holders' pod workers. A pod can refer to thousands of objects, but a
//! server handles only a limited number of concurrent requests on the node's connection, which heartbeats share.
//! Objects that get no slot in the [`WatchBudget`] are therefore polled.
//!
//! ConfigMaps and Secrets count towards [`PodMemory`]. A version that does not fit is dropped, and read again later.

mod follower;
mod watch_budget;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Weak};

use client::informer::{Endpoint, Observed};
use client::{Informer, ObjectKey, OfflineCache, Scope};
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod, Secret};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use self::follower::{Follower, Refusal};
use self::watch_budget::{WatchBudget, WatchPermit};
use crate::pod_memory::{PodMemory, PodMemoryError};
use crate::spec::env::{self, EnvSources};

/// Half of the concurrent requests that a server allows on one connection.
const MAX_WATCHES: usize = 500;
/// The number of objects that are polled concurrently.
const MAX_CONCURRENT_POLLS: usize = 4;
/// The number of watches that read their object for the first time. Its size is unknown until then.
const MAX_STARTING_WATCHES: usize = 32;

/// One watched or polled object.
pub(crate) struct WatchedObject<K: Observed> {
    namespace: String,
    name: String,
    informer: Informer<K>,
    refusal: Refusal,
    holders: Mutex<Vec<Weak<Notify>>>,
    _stop: DropGuard,
    /// `None` if the object is polled.
    watch_permit: Option<WatchPermit>,
}

impl<K: Observed> WatchedObject<K> {
    pub(crate) fn get(&self) -> Option<Arc<K>> {
        self.informer.get(&self.namespace, &self.name)
    }

    fn notify(&self) {
        let mut holders = self.holders.lock();
        holders.retain(|holder| holder.upgrade().inspect(|h| h.notify_one()).is_some());
    }
}

type ObjectId = (&'static str, String, String);

/// The objects in use by this node's pods.
pub(crate) struct ReferenceCache {
    client: kube::Client,
    offline_cache: Option<OfflineCache>,
    entries: Mutex<HashMap<ObjectId, Box<dyn Any + Send + Sync>>>,
    watches: WatchBudget,
    poll_slots: Arc<Semaphore>,
    start_slots: Arc<Semaphore>,
    memory: PodMemory,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl ReferenceCache {
    pub(crate) fn new(
        client: kube::Client,
        offline_cache: Option<OfflineCache>,
        stop: CancellationToken,
    ) -> ReferenceCache {
        let (watches, poll_slots) = (WatchBudget::new(MAX_WATCHES), Arc::new(Semaphore::new(MAX_CONCURRENT_POLLS)));
        ReferenceCache {
            client,
            offline_cache,
            entries: Mutex::default(),
            watches,
            poll_slots,
            start_slots: Arc::new(Semaphore::new(MAX_STARTING_WATCHES)),
            memory: PodMemory::new(u64::MAX),
            tasks: TaskTracker::new(),
            stop,
        }
    }

    pub(crate) fn limited_by(self, memory: PodMemory) -> ReferenceCache {
        ReferenceCache { memory, ..self }
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<ObjectId, Box<dyn Any + Send + Sync>>> {
        self.entries.lock()
    }

    /// Tracks the object for as long as the entry is held. `wake` is notified of changes.
    pub(crate) fn track<K>(
        &self,
        plural: &'static str,
        namespace: &str,
        name: &str,
        wake: &Arc<Notify>,
    ) -> Arc<WatchedObject<K>>
    where
        K: Observed<DynamicType = ()>,
    {
        let key = (plural, namespace.to_owned(), name.to_owned());
        let mut entries = self.entries();
        let known = entries.get(&key).and_then(|e| e.downcast_ref::<Weak<WatchedObject<K>>>()).and_then(Weak::upgrade);
        // A new pod must see the latest version, so it does not reuse a polled entry, which may be a minute old.
        let entry = known.filter(|entry| entry.watch_permit.is_some() || name.is_empty()).unwrap_or_else(|| {
            // Remove dead entries only when the table would have to grow, and not on each of thousands of inserts.
            if entries.len() == entries.capacity() {
                entries.retain(|_, e| is_any_held(&**e));
            }
            let entry = self.start(namespace, name);
            entries.insert(key, Box::new(Arc::downgrade(&entry)));
            entry
        });
        entry.holders.lock().push(Arc::downgrade(wake));
        entry
    }

    fn start<K: Observed<DynamicType = ()>>(&self, namespace: &str, name: &str) -> Arc<WatchedObject<K>> {
        let stop = self.stop.child_token();
        let watch_permit = self.watches.try_acquire(namespace);
        let refusal = Refusal::default();
        let informer = if name.is_empty() {
            let endpoint = endpoint::<K>(namespace, name);
            Informer::start_with_cache(&self.client, endpoint, &self.tasks, stop.clone(), self.offline_cache.clone())
        } else {
            let follower = Follower {
                client: self.client.clone(),
                offline_cache: self.offline_cache.clone(),
                tasks: self.tasks.clone(),
                stop: stop.clone(),
                key: ObjectKey::new(namespace, name),
                is_watched: watch_permit.is_some(),
                slots: if watch_permit.is_some() { &self.start_slots } else { &self.poll_slots }.clone(),
                memory: self.memory.reservation(namespace),
                refusal: refusal.clone(),
            };
            follower.spawn()
        };
        let mut changes = informer.subscribe();
        let entry = Arc::new(WatchedObject {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            informer,
            refusal,
            holders: Mutex::default(),
            _stop: stop.clone().drop_guard(),
            watch_permit,
        });
        let weak = Arc::downgrade(&entry);
        let informer = entry.informer.clone();
        self.tasks.spawn(async move {
            // Holders must also learn that the object does not exist.
            if stop.run_until_cancelled(informer.synced()).await.is_some()
                && let Some(entry) = weak.upgrade()
            {
                entry.notify();
            }
            drop(informer);
            while stop.run_until_cancelled(changes.next()).await.flatten().is_some() {
                let Some(entry) = weak.upgrade() else { return };
                entry.notify();
            }
        });
        entry
    }
}

fn is_any_held(entry: &(dyn Any + Send + Sync)) -> bool {
    is_held::<ConfigMap>(entry)
        || is_held::<Secret>(entry)
        || is_held::<ClusterTrustBundle>(entry)
        || is_held::<PersistentVolumeClaim>(entry)
        || is_held::<PersistentVolume>(entry)
}

fn is_held<K: Observed>(entry: &(dyn Any + Send + Sync)) -> bool {
    entry.downcast_ref::<Weak<WatchedObject<K>>>().is_some_and(|entry| entry.strong_count() > 0)
}

/// The objects that one pod refers to.
#[derive(Default)]
pub(crate) struct PodReferences {
    config_maps: BTreeMap<String, Arc<WatchedObject<ConfigMap>>>,
    secrets: BTreeMap<String, Arc<WatchedObject<Secret>>>,
    trust_bundles: Option<Arc<WatchedObject<ClusterTrustBundle>>>,
}

impl PodReferences {
    /// Tracks all objects that the pod refers to, and releases those that it no longer does.
    pub(crate) fn update(&mut self, references: &ReferenceCache, pod: &Pod, wake: &Arc<Notify>) {
        let (maps, secrets) = referenced_names(pod);
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        self.config_maps.retain(|name, _| maps.contains(name));
        self.secrets.retain(|name, _| secrets.contains(name));
        for name in maps {
            let hold = || references.track("configmaps", namespace, &name, wake);
            self.config_maps.entry(name.clone()).or_insert_with(hold);
        }
        for name in secrets {
            let hold = || references.track("secrets", namespace, &name, wake);
            self.secrets.entry(name.clone()).or_insert_with(hold);
        }
        let known = self.trust_bundles.take();
        self.trust_bundles = uses_trust_bundles(pod)
            .then(|| known.unwrap_or_else(|| references.track("clustertrustbundles", "", "", wake)));
    }

    /// Tracks the pod's current references, which an ephemeral container may have extended, and waits briefly for them.
    pub(crate) async fn update_and_wait(&mut self, references: &ReferenceCache, pod: &Pod, wake: &Arc<Notify>) {
        self.update(references, pod, wake);
        if !self.is_synced() && tokio::time::timeout(std::time::Duration::from_secs(5), self.synced()).await.is_err() {
            tracing::debug!("timed out waiting for the objects that a pod refers to");
        }
    }

    /// The objects and their resource versions. It changes when an object is created, changed or deleted.
    pub(crate) fn fingerprint(&self) -> Vec<(String, String)> {
        let revision = |meta: &kube::api::ObjectMeta| meta.resource_version.clone().unwrap_or_default();
        let maps = self.config_maps.iter().filter_map(|(n, e)| Some((format!("c/{n}"), revision(&e.get()?.metadata))));
        let secrets = self.secrets.iter().filter_map(|(n, e)| Some((format!("s/{n}"), revision(&e.get()?.metadata))));
        let bundles = self.trust_bundles();
        let bundles = bundles.iter().map(|b| (b.metadata.uid.clone().unwrap_or_default(), revision(&b.metadata)));
        maps.chain(secrets).chain(bundles).collect()
    }

    /// Waits until the watches of all referenced objects have synced.
    pub(crate) async fn synced(&self) {
        for entry in self.config_maps.values() {
            entry.informer.synced().await;
        }
        for entry in self.secrets.values() {
            entry.informer.synced().await;
        }
        if let Some(entry) = &self.trust_bundles {
            entry.informer.synced().await;
        }
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.config_maps.values().all(|e| e.informer.is_synced())
            && self.secrets.values().all(|e| e.informer.is_synced())
            && self.trust_bundles.iter().all(|e| e.informer.is_synced())
    }

    /// The name of an object whose current version does not fit into the node's memory, and the error.
    pub(crate) fn refusal(&self) -> Option<(String, PodMemoryError)> {
        let maps = self.config_maps.iter().map(|(name, entry)| (name, &entry.refusal));
        let secrets = self.secrets.iter().map(|(name, entry)| (name, &entry.refusal));
        maps.chain(secrets).find_map(|(name, refusal)| Some((name.clone(), refusal.lock().clone()?)))
    }

    pub(crate) fn config_map(&self, name: &str) -> Option<Arc<ConfigMap>> {
        self.config_maps.get(name)?.get()
    }

    pub(crate) fn secret(&self, name: &str) -> Option<Arc<Secret>> {
        self.secrets.get(name)?.get()
    }

    /// All ClusterTrustBundles, if the pod uses any.
    pub(crate) fn trust_bundles(&self) -> Vec<Arc<ClusterTrustBundle>> {
        self.trust_bundles.iter().flat_map(|entry| entry.informer.list()).collect()
    }

    /// The ConfigMaps and Secrets that exist.
    pub(crate) fn sources(&self) -> EnvSources {
        let maps = self.config_maps.iter().filter_map(|(name, e)| Some((name.clone(), e.get()?)));
        let secrets = self.secrets.iter().filter_map(|(name, e)| Some((name.clone(), e.get()?)));
        EnvSources { config_maps: maps.collect(), secrets: secrets.collect(), ..EnvSources::default() }
    }
}

/// The watch endpoint for one object, or for all objects of a cluster-scoped kind.
fn endpoint<K: Observed<DynamicType = ()>>(namespace: &str, name: &str) -> Endpoint {
    let all = Endpoint::new(K::url_path(&(), Some(namespace).filter(|namespace| !namespace.is_empty())));
    if namespace.is_empty() && name.is_empty() {
        return all;
    }
    all.scoped(&Scope::fields(format!("metadata.name={name}")))
}

/// The offline cache collections of the objects that the pod refers to.
pub(crate) fn collections(pod: &Pod) -> BTreeSet<String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let (maps, secrets) = referenced_names(pod);
    let maps = maps.iter().map(|name| endpoint::<ConfigMap>(namespace, name).name());
    let bundles = uses_trust_bundles(pod).then(|| endpoint::<ClusterTrustBundle>("", "").name());
    maps.chain(secrets.iter().map(|name| endpoint::<Secret>(namespace, name).name())).chain(bundles).collect()
}

/// Whether the pod mounts trust bundles.
fn uses_trust_bundles(pod: &Pod) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let mut sources = volumes.filter_map(|volume| volume.projected.as_ref()?.sources.as_ref()).flatten();
    sources.any(|source| source.cluster_trust_bundle.is_some())
}

/// The names of all ConfigMaps and Secrets the pod refers to.
fn referenced_names(pod: &Pod) -> (BTreeSet<String>, BTreeSet<String>) {
    let (mut maps, mut secrets) = (BTreeSet::new(), BTreeSet::new());
    for (_, container) in crate::spec::containers(pod) {
        let (from_maps, from_secrets) = env::references(&container);
        maps.extend(from_maps.into_iter().map(str::to_owned));
        secrets.extend(from_secrets.into_iter().map(str::to_owned));
    }
    let Some(spec) = &pod.spec else { return (maps, secrets) };
    for volume in spec.volumes.iter().flatten() {
        maps.extend(volume.config_map.as_ref().map(|v| v.name.clone()));
        secrets.extend(volume.secret.as_ref().and_then(|v| v.secret_name.clone()));
        for source in volume.projected.iter().flat_map(|p| p.sources.iter().flatten()) {
            maps.extend(source.config_map.as_ref().map(|s| s.name.clone()));
            secrets.extend(source.secret.as_ref().map(|s| s.name.clone()));
        }
    }
    secrets.extend(spec.image_pull_secrets.iter().flatten().map(|s| s.name.clone()));
    (maps, secrets)
}

#[cfg(test)]
mod tests {
    use client::testing::FakeApi;

    use super::*;

    #[test]
    fn finds_references_in_every_field() {
        let pod: Pod = serde_json::from_value(serde_json::json!({"metadata": {}, "spec": {
            "imagePullSecrets": [{"name": "pull"}],
            "initContainers": [{"name": "i", "envFrom": [{"configMapRef": {"name": "m1"}}]}],
            "containers": [{"name": "c", "env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "s1", "key": "k"}}}]}],
            "volumes": [{"name": "v", "configMap": {"name": "m2"}}, {"name": "w", "secret": {"secretName": "s2"}},
                {"name": "x", "projected": {"sources": [{"configMap": {"name": "m3"}}, {"secret": {"name": "s3"}}]}}]
        }}))
        .unwrap();
        let (maps, secrets) = referenced_names(&pod);
        assert_eq!(maps.into_iter().collect::<Vec<_>>(), ["m1", "m2", "m3"]);
        assert_eq!(secrets.into_iter().collect::<Vec<_>>(), ["pull", "s1", "s2", "s3"]);
        assert!(!uses_trust_bundles(&pod));
    }

    #[tokio::test(start_paused = true)]
    async fn objects_beyond_the_watch_limit_are_polled() {
        let fake = FakeApi::new();
        let put = |text: &str| {
            let map = serde_json::json!({"metadata": {"namespace": "ns", "name": "m"}, "data": {"text": text}});
            fake.put(&serde_json::from_value::<ConfigMap>(map).unwrap()).unwrap();
        };
        let references = ReferenceCache::new(fake.client(), None, CancellationToken::new());
        let _others: Vec<_> = std::iter::from_fn(|| references.watches.try_acquire("ns")).collect();
        let wake = Arc::new(Notify::new());
        let entry = references.track::<ConfigMap>("configmaps", "ns", "m", &wake);
        let text = |entry: &WatchedObject<ConfigMap>| entry.get()?.data.clone()?.remove("text");
        for now in ["old", "new"] {
            put(now);
            let followed = async {
                while text(&entry).as_deref() != Some(now) {
                    wake.notified().await;
                }
            };
            tokio::time::timeout(3 * follower::POLL_INTERVAL, followed).await.expect("it is looked at again");
        }
        put("newer");
        let later = references.track::<ConfigMap>("configmaps", "ns", "m", &wake);
        later.informer.synced().await;
        assert_eq!(text(&later).as_deref(), Some("newer"), "a pod begins with what there is");
    }

    #[test]
    fn watches_namespaced_and_cluster_objects_by_name() {
        let claim = endpoint::<PersistentVolumeClaim>("ns", "data").name();
        assert!(claim.starts_with("/api/v1/namespaces/ns/persistentvolumeclaims&") && claim.ends_with("data"));
        let volume = endpoint::<PersistentVolume>("", "v1").name();
        assert!(volume.starts_with("/api/v1/persistentvolumes&") && volume.ends_with("v1"));
    }

    #[test]
    fn watches_all_trust_bundles_if_pod_mounts_any() {
        let bundle = serde_json::json!({"clusterTrustBundle": {"name": "b", "path": "ca.pem"}});
        let pod = serde_json::json!({"metadata": {"namespace": "ns"}, "spec": {"containers": [],
            "volumes": [{"name": "v", "projected": {"sources": [bundle]}}]}});
        let watched = collections(&serde_json::from_value(pod).unwrap());
        assert_eq!(watched.into_iter().collect::<Vec<_>>(), ["/apis/certificates.k8s.io/v1/clustertrustbundles"]);
    }
}
