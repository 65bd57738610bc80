//! ConfigMaps and Secrets that pods refer to: one watch per object in use, shared by the pods that use it. So are claims that may grow
//! ([`super::growth`], [`super::csi`]). And trust bundles: one watch for all of them, while a pod uses any.
//!
//! A node must not see all secrets of the cluster, so it watches single objects by name. Dropping the last holder ends
//! the watch. A change wakes the workers of the pods that hold the object. A pod may name thousands, and a server answers only so many
//! requests at a time over the node's connection, heartbeats among them: what gets none of the [`Watches`] is looked at every now and then.

mod watches;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use client::informer::{Endpoint, Feed, Observed};
use client::{Informer, Kept, ObjectKey, Scope};
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod, Secret};
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use self::watches::{Watch, Watches};
use crate::spec::env::{self, Sources};

/// Half of what a server takes over one connection.
const WATCHED: usize = 500;
/// Of the others so many are looked at together, each again after this long.
const TURNS: usize = 4;
const EVERY: Duration = Duration::from_secs(60);
/// For one look, and until the next one where it said nothing. An object that the node may not see holds up no other.
const PATIENCE: Duration = Duration::from_secs(10);

/// One object that is followed.
pub(crate) struct Entry<K: Observed> {
    namespace: String,
    name: String,
    informer: Informer<K>,
    holders: Mutex<Vec<Weak<Notify>>>,
    _stop: DropGuard,
    /// None: it is looked at every now and then.
    watched: Option<Watch>,
}

impl<K: Observed> Entry<K> {
    pub(crate) fn get(&self) -> Option<Arc<K>> {
        self.informer.get(&self.namespace, &self.name)
    }

    fn notify(&self) {
        let mut holders = self.holders.lock().unwrap_or_else(PoisonError::into_inner);
        holders.retain(|holder| holder.upgrade().inspect(|h| h.notify_one()).is_some());
    }
}

type Key = (&'static str, String, String);

/// The objects in use by this node's pods.
pub(crate) struct References {
    client: kube::Client,
    kept: Option<Kept>,
    entries: Mutex<HashMap<Key, Box<dyn Any + Send + Sync>>>,
    watches: Watches,
    turns: Arc<Semaphore>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl References {
    pub(crate) fn new(client: kube::Client, kept: Option<Kept>, stop: CancellationToken) -> References {
        let (watches, turns) = (Watches::new(WATCHED), Arc::new(Semaphore::new(TURNS)));
        References { client, kept, entries: Mutex::default(), watches, turns, tasks: TaskTracker::new(), stop }
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<Key, Box<dyn Any + Send + Sync>>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Follows the object for as long as the entry is held; `wake` is told of changes.
    pub(crate) fn hold<K>(&self, plural: &'static str, namespace: &str, name: &str, wake: &Arc<Notify>) -> Arc<Entry<K>>
    where
        K: Observed<DynamicType = ()>,
    {
        let key = (plural, namespace.to_owned(), name.to_owned());
        let mut entries = self.entries();
        let known = entries.get(&key).and_then(|e| e.downcast_ref::<Weak<Entry<K>>>()).and_then(Weak::upgrade);
        // A pod that comes after a change begins with that: what may be a minute old is not for it.
        let entry = known.filter(|entry| entry.watched.is_some() || name.is_empty()).unwrap_or_else(|| {
            // Entries whose holders are gone are swept where the table would have to grow: not at each of thousands.
            if entries.len() == entries.capacity() {
                entries.retain(|_, e| is_any_held(&**e));
            }
            let entry = self.start(namespace, name);
            entries.insert(key, Box::new(Arc::downgrade(&entry)));
            entry
        });
        entry.holders.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(wake));
        entry
    }

    fn start<K: Observed<DynamicType = ()>>(&self, namespace: &str, name: &str) -> Arc<Entry<K>> {
        let stop = self.stop.child_token();
        let watched = self.watches.take(namespace);
        let informer = if watched.is_some() || name.is_empty() {
            self.watch(namespace, name, stop.clone())
        } else {
            self.look_again_and_again(ObjectKey::new(namespace, name), stop.clone())
        };
        let mut changes = informer.subscribe();
        let entry = Arc::new(Entry {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            informer,
            holders: Mutex::default(),
            _stop: stop.clone().drop_guard(),
            watched,
        });
        let weak = Arc::downgrade(&entry);
        let informer = entry.informer.clone();
        self.tasks.spawn(async move {
            // That an object does not exist is news as well.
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

    fn watch<K: Observed<DynamicType = ()>>(
        &self,
        namespace: &str,
        name: &str,
        stop: CancellationToken,
    ) -> Informer<K> {
        let endpoint = endpoint::<K>(namespace, name);
        Informer::start_kept(&self.client, endpoint, &self.tasks, stop, self.kept.clone())
    }

    /// As [`Self::watch`], with a watch that lasts for a moment each time.
    fn look_again_and_again<K: Observed<DynamicType = ()>>(
        &self,
        key: ObjectKey,
        stop: CancellationToken,
    ) -> Informer<K> {
        let (feed, informer) = Feed::open();
        let (client, kept, tasks, turns) =
            (self.client.clone(), self.kept.clone(), self.tasks.clone(), self.turns.clone());
        let (known, end) = (informer.clone(), stop.clone());
        let look = async move {
            loop {
                if let Ok(_turn) = turns.acquire().await {
                    let (end, endpoint) = (end.child_token(), endpoint::<K>(&key.namespace, &key.name));
                    let _end = end.clone().drop_guard();
                    let now = Informer::<K>::start_kept(&client, endpoint, &tasks, end, kept.clone());
                    if tokio::time::timeout(PATIENCE, now.synced()).await.is_ok() {
                        take_over(&feed, &known, &now, &key);
                    }
                }
                tokio::time::sleep(if known.is_synced() { EVERY } else { PATIENCE }).await;
            }
        };
        self.tasks.spawn(async move { stop.run_until_cancelled(look).await });
        informer
    }
}

/// Has `known` say of the object what `now` does.
fn take_over<K: Observed>(feed: &Feed<K>, known: &Informer<K>, now: &Informer<K>, key: &ObjectKey) {
    match (known.get_key(key), now.get_key(key)) {
        (Some(old), Some(new)) if old.meta().resource_version == new.meta().resource_version => {}
        (_, Some(new)) => feed.put(new),
        (Some(_), None) => feed.remove(key),
        (None, None) => {}
    }
    feed.complete(now.is_told());
}

fn is_any_held(entry: &(dyn Any + Send + Sync)) -> bool {
    is_held::<ConfigMap>(entry)
        || is_held::<Secret>(entry)
        || is_held::<ClusterTrustBundle>(entry)
        || is_held::<PersistentVolumeClaim>(entry)
        || is_held::<PersistentVolume>(entry)
}

fn is_held<K: Observed>(entry: &(dyn Any + Send + Sync)) -> bool {
    entry.downcast_ref::<Weak<Entry<K>>>().is_some_and(|entry| entry.strong_count() > 0)
}

/// What one pod holds.
#[derive(Default)]
pub(crate) struct Held {
    config_maps: BTreeMap<String, Arc<Entry<ConfigMap>>>,
    secrets: BTreeMap<String, Arc<Entry<Secret>>>,
    trust_bundles: Option<Arc<Entry<ClusterTrustBundle>>>,
}

impl Held {
    /// Holds everything the pod names; what it names no longer is let go.
    pub(crate) fn update(&mut self, references: &References, pod: &Pod, wake: &Arc<Notify>) {
        let (maps, secrets) = named(pod);
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        self.config_maps.retain(|name, _| maps.contains(name));
        self.secrets.retain(|name, _| secrets.contains(name));
        for name in maps {
            let hold = || references.hold("configmaps", namespace, &name, wake);
            self.config_maps.entry(name.clone()).or_insert_with(hold);
        }
        for name in secrets {
            let hold = || references.hold("secrets", namespace, &name, wake);
            self.secrets.entry(name.clone()).or_insert_with(hold);
        }
        let known = self.trust_bundles.take();
        self.trust_bundles =
            trusts(pod).then(|| known.unwrap_or_else(|| references.hold("clustertrustbundles", "", "", wake)));
    }

    /// Holds what the pod names now (an ephemeral container may have brought names) and waits a little for it.
    pub(crate) async fn update_for(&mut self, references: &References, pod: &Pod, wake: &Arc<Notify>) {
        self.update(references, pod, wake);
        if !self.is_synced() && tokio::time::timeout(std::time::Duration::from_secs(5), self.synced()).await.is_err() {
            tracing::debug!("objects a pod refers to are not known yet");
        }
    }

    /// The objects and their revisions; it differs when something was made, changed or deleted.
    pub(crate) fn fingerprint(&self) -> Vec<(String, String)> {
        let revision = |meta: &kube::api::ObjectMeta| meta.resource_version.clone().unwrap_or_default();
        let maps = self.config_maps.iter().filter_map(|(n, e)| Some((format!("c/{n}"), revision(&e.get()?.metadata))));
        let secrets = self.secrets.iter().filter_map(|(n, e)| Some((format!("s/{n}"), revision(&e.get()?.metadata))));
        let bundles = self.trust_bundles();
        let bundles = bundles.iter().map(|b| (b.metadata.uid.clone().unwrap_or_default(), revision(&b.metadata)));
        maps.chain(secrets).chain(bundles).collect()
    }

    /// Waits until it is known of every object whether it exists.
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

    pub(crate) fn config_map(&self, name: &str) -> Option<Arc<ConfigMap>> {
        self.config_maps.get(name)?.get()
    }

    pub(crate) fn secret(&self, name: &str) -> Option<Arc<Secret>> {
        self.secrets.get(name)?.get()
    }

    /// All of the cluster, where the pod uses any.
    pub(crate) fn trust_bundles(&self) -> Vec<Arc<ClusterTrustBundle>> {
        self.trust_bundles.iter().flat_map(|entry| entry.informer.list()).collect()
    }

    /// All that exist.
    pub(crate) fn sources(&self) -> Sources {
        let maps = self.config_maps.iter().filter_map(|(name, e)| Some((name.clone(), e.get()?)));
        let secrets = self.secrets.iter().filter_map(|(name, e)| Some((name.clone(), e.get()?)));
        Sources { config_maps: maps.collect(), secrets: secrets.collect(), ..Sources::default() }
    }
}

/// Where one object is watched, or all of a kind without namespaces.
fn endpoint<K: Observed<DynamicType = ()>>(namespace: &str, name: &str) -> Endpoint {
    let all = Endpoint::new(K::url_path(&(), Some(namespace).filter(|namespace| !namespace.is_empty())));
    if namespace.is_empty() && name.is_empty() {
        return all;
    }
    all.scoped(&Scope::fields(format!("metadata.name={name}")))
}

/// What the informers of the pod's objects are kept by.
pub(crate) fn collections(pod: &Pod) -> BTreeSet<String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let (maps, secrets) = named(pod);
    let maps = maps.iter().map(|name| endpoint::<ConfigMap>(namespace, name).name());
    let bundles = trusts(pod).then(|| endpoint::<ClusterTrustBundle>("", "").name());
    maps.chain(secrets.iter().map(|name| endpoint::<Secret>(namespace, name).name())).chain(bundles).collect()
}

/// Whether the pod mounts trust bundles.
fn trusts(pod: &Pod) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let mut sources = volumes.filter_map(|volume| volume.projected.as_ref()?.sources.as_ref()).flatten();
    sources.any(|source| source.cluster_trust_bundle.is_some())
}

/// The names of all ConfigMaps and Secrets the pod refers to.
fn named(pod: &Pod) -> (BTreeSet<String>, BTreeSet<String>) {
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
    fn every_place_that_names_an_object_counts() {
        let pod: Pod = serde_json::from_value(serde_json::json!({"metadata": {}, "spec": {
            "imagePullSecrets": [{"name": "pull"}],
            "initContainers": [{"name": "i", "envFrom": [{"configMapRef": {"name": "m1"}}]}],
            "containers": [{"name": "c", "env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "s1", "key": "k"}}}]}],
            "volumes": [{"name": "v", "configMap": {"name": "m2"}}, {"name": "w", "secret": {"secretName": "s2"}},
                {"name": "x", "projected": {"sources": [{"configMap": {"name": "m3"}}, {"secret": {"name": "s3"}}]}}]
        }}))
        .unwrap();
        let (maps, secrets) = named(&pod);
        assert_eq!(maps.into_iter().collect::<Vec<_>>(), ["m1", "m2", "m3"]);
        assert_eq!(secrets.into_iter().collect::<Vec<_>>(), ["pull", "s1", "s2", "s3"]);
        assert!(!trusts(&pod));
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_beyond_the_watches_is_followed_all_the_same() {
        let fake = FakeApi::new();
        let put = |text: &str| {
            let map = serde_json::json!({"metadata": {"namespace": "ns", "name": "m"}, "data": {"text": text}});
            fake.put(&serde_json::from_value::<ConfigMap>(map).unwrap()).unwrap();
        };
        let references = References::new(fake.client(), None, CancellationToken::new());
        let _others: Vec<_> = std::iter::from_fn(|| references.watches.take("ns")).collect();
        let wake = Arc::new(Notify::new());
        let entry = references.hold::<ConfigMap>("configmaps", "ns", "m", &wake);
        let text = |entry: &Entry<ConfigMap>| entry.get()?.data.clone()?.remove("text");
        for now in ["old", "new"] {
            put(now);
            let followed = async {
                while text(&entry).as_deref() != Some(now) {
                    wake.notified().await;
                }
            };
            tokio::time::timeout(3 * EVERY, followed).await.expect("it is looked at again");
        }
        put("newer");
        let later = references.hold::<ConfigMap>("configmaps", "ns", "m", &wake);
        later.informer.synced().await;
        assert_eq!(text(&later).as_deref(), Some("newer"), "a pod begins with what there is");
    }

    #[test]
    fn objects_are_watched_by_their_names_with_and_without_namespaces() {
        let claim = endpoint::<PersistentVolumeClaim>("ns", "data").name();
        assert!(claim.starts_with("/api/v1/namespaces/ns/persistentvolumeclaims&") && claim.ends_with("data"));
        let volume = endpoint::<PersistentVolume>("", "v1").name();
        assert!(volume.starts_with("/api/v1/persistentvolumes&") && volume.ends_with("v1"));
    }

    #[test]
    fn all_trust_bundles_are_watched_for_a_pod_that_mounts_some() {
        let bundle = serde_json::json!({"clusterTrustBundle": {"name": "b", "path": "ca.pem"}});
        let pod = serde_json::json!({"metadata": {"namespace": "ns"}, "spec": {"containers": [],
            "volumes": [{"name": "v", "projected": {"sources": [bundle]}}]}});
        let watched = collections(&serde_json::from_value(pod).unwrap());
        assert_eq!(watched.into_iter().collect::<Vec<_>>(), ["/apis/certificates.k8s.io/v1/clustertrustbundles"]);
    }
}
