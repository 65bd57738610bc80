//! A fake in-memory API server for tests. It supports names, UIDs, resourceVersions, conflicts, finalizers, graceful
//! deletion, watches, selectors and subresources, but not schemas, admission or authorization.

mod path;
mod serve;
mod state;

use std::sync::Arc;

use kube::Resource;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::watch;

use self::path::Collection;
pub use self::state::Failure;
use self::state::State;

/// Cheap to clone; all clones are the same server.
#[derive(Clone)]
pub struct FakeApi {
    state: Arc<Mutex<State>>,
    revision: watch::Sender<u64>,
}

impl Default for FakeApi {
    fn default() -> Self {
        Self::new()
    }
}

impl FakeApi {
    pub fn new() -> Self {
        Self { state: Arc::default(), revision: watch::Sender::new(0) }
    }

    /// A client of this server. Must be called within a tokio runtime.
    pub fn client(&self) -> kube::Client {
        let api = self.clone();
        crate::in_process(tower::service_fn(move |request| serve::serve(api.clone(), request)))
    }

    /// Answers one request, for tests that serve the fake by other means.
    #[cfg(test)]
    pub(crate) async fn answer(&self, request: http::Request<kube::client::Body>) -> serve::Reply {
        serve::serve(self.clone(), request).await.unwrap()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn edit<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        let revision = state.revision;
        drop(state);
        self.revision.send_replace(revision);
        result
    }

    /// The next request whose method and path `matches` is answered with `failure`.
    pub fn fail_once(&self, method: &str, path_contains: &str, failure: Failure) {
        self.state().failures.push((method.to_owned(), path_contains.to_owned(), failure));
    }

    /// Allows every `SubjectAccessReview` for this user. Other users are denied.
    pub fn allow(&self, user: &str) {
        self.state().allowed.insert(user.to_owned());
    }

    /// While set, requests fail as if the connection were refused. Established watches continue.
    pub fn silence(&self, silent: bool) {
        self.state().silent = silent;
    }

    /// Returns the method and path of every write request, including failed ones.
    pub fn writes(&self) -> Vec<String> {
        self.state().writes.clone()
    }

    /// Discards the history, so that watches from earlier revisions get 410 Gone.
    pub fn compact(&self) {
        self.edit(|state| state.log.clear());
    }

    /// Stores an object as it is, status included, by create or update.
    pub fn put<K: Resource<DynamicType = ()> + Serialize>(&self, object: &K) -> Result<(), Failure> {
        let meta = object.meta();
        let collection = Collection::of::<K>();
        let mut value = serde_json::to_value(object).map_err(|e| Failure::new(400, "BadRequest", e.to_string()))?;
        value["apiVersion"] = K::api_version(&()).into();
        value["kind"] = K::kind(&()).into();
        let namespace = meta.namespace.clone().unwrap_or_default();
        self.edit(|state| state.put_raw(&collection, &namespace, value))
    }

    /// Like `put`, for a kind without a Rust type.
    pub fn put_untyped(&self, plural: &str, object: &Value) -> Result<(), Failure> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let api_version = text(&object["apiVersion"]);
        let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
        let collection = Collection { group: group.into(), version: version.into(), plural: plural.into() };
        self.edit(|state| state.put_raw(&collection, &text(&object["metadata"]["namespace"]), object.clone()))
    }

    pub fn get<K: Resource<DynamicType = ()> + DeserializeOwned>(&self, namespace: &str, name: &str) -> Option<K> {
        let found = self.state().get(&Collection::of::<K>(), namespace, name).ok()?;
        serde_json::from_value(found).ok()
    }

    pub fn list<K: Resource<DynamicType = ()> + DeserializeOwned>(&self) -> Vec<K> {
        let all = self.state().list(&Collection::of::<K>());
        all.into_iter().filter_map(|value| serde_json::from_value(value).ok()).collect()
    }

    /// Deletes as a client with no options would.
    pub fn delete<K: Resource<DynamicType = ()>>(&self, namespace: &str, name: &str) -> Result<Value, Failure> {
        self.edit(|state| state.delete(&Collection::of::<K>(), namespace, name, &Value::Null))
    }

    /// Waits until `condition` holds after some change, at most ten seconds. `None` is a time-out.
    pub async fn wait_for<T>(&self, mut condition: impl FnMut(&Self) -> Option<T>) -> Option<T> {
        let mut revision = self.revision.subscribe();
        let wait = async {
            loop {
                revision.borrow_and_update();
                if let Some(value) = condition(self) {
                    return Some(value);
                }
                revision.changed().await.ok()?;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(10), wait).await.ok().flatten()
    }
}

/// Client and informers against the fake server.
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::Api;
    use k8s_openapi::api::core::v1::{ConfigMap, Event, Node, Pod};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use kube::api::{Patch, PatchParams, PostParams};
    use serde_json::json;

    use super::{Failure, FakeApi};
    use crate::{Change, EventRecorder, EventType, Informers, Scope};

    fn config_map(name: &str) -> ConfigMap {
        let metadata =
            ObjectMeta { name: Some(name.into()), namespace: Some("default".into()), ..ObjectMeta::default() };
        ConfigMap { metadata, ..ConfigMap::default() }
    }

    async fn until(what: &str, mut condition: impl FnMut() -> bool) {
        let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
        while !condition() {
            assert!(tokio::time::Instant::now() < deadline, "timed out: {what}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn informer_lists_then_watches() {
        let fake = FakeApi::new();
        let api: Api<ConfigMap> = Api::namespaced(fake.client(), "default");
        api.create(&PostParams::default(), &config_map("before")).await.unwrap();
        let informers = Informers::new(fake.client());
        let informer = informers.of::<ConfigMap>();
        informer.synced().await;
        assert!(informer.get("default", "before").is_some());
        let mut changes = informer.subscribe();
        assert!(matches!(changes.next().await, Some(Change::Added(_))));
        let patch = Patch::Merge(json!({"data": {"k": "v"}}));
        let written = api.patch("before", &PatchParams::default(), &patch).await.unwrap();
        assert!(matches!(changes.next().await, Some(Change::Modified { old, new })
        if old.data.is_none() && new.data.is_some()));
        assert_eq!(informer.observed().to_string(), written.metadata.resource_version.unwrap());
        api.delete("before", &Default::default()).await.unwrap();
        assert!(matches!(changes.next().await, Some(Change::Deleted(_))));
        assert!(informer.list().is_empty());
    }

    #[test]
    fn informers_run_on_the_configured_runtime() {
        let threads = tokio::runtime::Runtime::new().unwrap();
        let fake = threads.block_on(async { FakeApi::new() });
        let client = threads.block_on(async { fake.client() });
        let informers = Informers::on(threads.handle().clone(), client);
        // This caller has no runtime.
        let informer = informers.of::<ConfigMap>();
        threads.block_on(informer.synced());
        let beside = {
            let _inside = informers.enter();
            tokio::spawn(async { 7 })
        };
        assert_eq!(threads.block_on(beside).unwrap(), 7);
        threads.block_on(informers.shutdown());
    }

    #[tokio::test]
    async fn informer_relists_after_410_or_server_failure() {
        let fake = FakeApi::new();
        fake.fail_once("GET", "configmaps", Failure::new(500, "InternalError", "not yet"));
        fake.put(&config_map("a")).unwrap();
        let informers = Informers::new(fake.client());
        let informer = informers.of::<ConfigMap>();
        informer.synced().await;
        fake.fail_once("GET", "configmaps", Failure::new(410, "Expired", "too old"));
        fake.put(&config_map("b")).unwrap();
        until("b is seen", || informer.get("default", "b").is_some()).await;
    }

    #[tokio::test]
    async fn informers_are_shared_per_kind_and_scope() {
        let fake = FakeApi::new();
        let informers = Informers::new(fake.client());
        let scope = Scope::fields("spec.nodeName=n1");
        let pods = informers.scoped::<Pod>(scope.clone());
        pods.synced().await;
        let mut pod = Pod { metadata: config_map("p").metadata, ..Pod::default() };
        pod.spec = Some(Default::default());
        fake.put(&pod).unwrap();
        let api: Api<Pod> = Api::namespaced(fake.client(), "default");
        let patch = Patch::Merge(json!({"spec": {"nodeName": "n1"}}));
        api.patch("p", &PatchParams::default(), &patch).await.unwrap();
        until("the bound pod is seen", || informers.scoped::<Pod>(scope.clone()).get("default", "p").is_some()).await;
        let patch = Patch::Merge(json!({"spec": {"nodeName": "n2"}}));
        api.patch("p", &PatchParams::default(), &patch).await.unwrap();
        until("a pod that left the selector is gone", || pods.list().is_empty()).await;
    }

    #[tokio::test]
    async fn repeated_event_increments_count() {
        let fake = FakeApi::new();
        let recorder = EventRecorder::new(fake.client(), "kubelet", "edge-1");
        let node =
            Node { metadata: ObjectMeta { name: Some("edge-1".into()), ..Default::default() }, ..Default::default() };
        for _ in 0..3 {
            recorder.event(&node, EventType::Normal, "Starting", "Starting kubelet.");
        }
        let event = fake.wait_for(|fake| fake.list::<Event>().into_iter().find(|e| e.count == Some(3))).await.unwrap();
        assert_eq!(event.metadata.namespace.as_deref(), Some("default"));
        assert_eq!(event.source.unwrap().host.as_deref(), Some("edge-1"));
        assert_eq!(fake.list::<Event>().len(), 1);
    }

    #[tokio::test]
    async fn shutdown_ends_subscriptions() {
        let fake = FakeApi::new();
        let informers = Informers::new(fake.client());
        let mut changes = informers.of::<ConfigMap>().subscribe();
        informers.shutdown().await;
        assert!(changes.next().await.is_none());
    }

    #[tokio::test]
    async fn borrowed_informer_stops_with_its_last_user() {
        let fake = FakeApi::new();
        let informers = Informers::new(fake.client());
        let own = informers.of::<ConfigMap>();
        let (first, second) = (informers.borrowed(), informers.borrowed());
        let mut shared = first.of::<ConfigMap>().subscribe();
        let mut pods = first.clone().of::<Pod>().subscribe();
        let mut nodes = first.of::<Node>().subscribe();
        second.of::<Pod>();
        assert_eq!(informers.count(), 3);
        drop(first);
        assert!(nodes.next().await.is_none(), "nobody wants nodes any more");
        assert_eq!(informers.count(), 2);
        own.synced().await;
        fake.put(&config_map("later")).unwrap();
        assert!(matches!(shared.next().await, Some(Change::Added(_))));
        drop(second);
        assert!(pods.next().await.is_none());
        assert_eq!(informers.count(), 1);
        // Requesting them again restarts them.
        fake.put(&Node { metadata: config_map("n").metadata, ..Node::default() }).unwrap();
        let third = informers.borrowed();
        let nodes = third.of::<Node>();
        nodes.synced().await;
        assert_eq!((nodes.list().len(), informers.count()), (1, 2));
    }
}
