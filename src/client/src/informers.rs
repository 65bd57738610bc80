//! The shared informer factory: one informer per kind and scope. An informer starts on first use and runs either
//! permanently or as long as it is borrowed.

use std::any::{Any, TypeId};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kube::core::DynamicObject;
use kube::core::metadata::PartialObjectMeta;
use kube::discovery::ApiResource;
use parking_lot::Mutex;
use tokio::runtime::{EnterGuard, Handle};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::informer::{Endpoint, Informer, ObjectCounter, Observed, OfflineCache, StoreGroup};

/// Which objects of a kind an informer sees.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Scope {
    pub namespace: Option<String>,
    pub fields: Option<String>,
    pub labels: Option<String>,
}

impl Scope {
    pub fn all() -> Self {
        Self::default()
    }

    /// A field selector, such as `spec.nodeName=edge-1`.
    pub fn fields(selector: impl Into<String>) -> Self {
        Self { fields: Some(selector.into()), ..Self::default() }
    }

    pub fn namespace(namespace: impl Into<String>) -> Self {
        Self { namespace: Some(namespace.into()), ..Self::default() }
    }

    /// A namespace's Secrets, except Helm releases, which are large. Use this to follow Secrets that other objects
    /// reference: an object can reference a very large number of them, and each separate watch costs memory.
    pub fn secrets(namespace: impl Into<String>) -> Self {
        Self { fields: Some("type!=helm.sh/release.v1".to_owned()), ..Self::namespace(namespace) }
    }
}

/// The owner of a reference to an informer: the registry itself, or a [`borrowed`](Informers::borrowed) view of it.
type Holder = u64;
const OWN: Holder = 0;

struct Entry {
    /// An `Informer<K>` of the type in the key.
    informer: Box<dyn Any + Send + Sync>,
    stop: CancellationToken,
    holders: HashSet<Holder>,
}

/// What a factory shares with its siblings.
#[derive(Clone, Default)]
struct Groups {
    /// For each type, the informers of all its objects.
    by_type: Arc<Mutex<HashMap<TypeId, StoreGroup>>>,
    counter: ObjectCounter,
}

type Registry = HashMap<(TypeId, Scope), Entry>;

/// Cheap to clone; all clones share the informers. Dropping the last one stops them.
#[derive(Clone)]
pub struct Informers {
    shared: Arc<Shared>,
    view: Option<Arc<View>>,
}

struct Shared {
    client: kube::Client,
    cache: Option<OfflineCache>,
    /// The runtime for the informers. `None` means the first caller's runtime.
    threads: Option<Handle>,
    registry: Mutex<Registry>,
    groups: Groups,
    views: AtomicU64,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Shared {
    /// Scoped informers share no objects. They can be many, and each event would be looked up in all of them.
    fn group(&self, kind: TypeId, scope: &Scope) -> StoreGroup {
        if *scope != Scope::all() {
            return StoreGroup::default();
        }
        self.groups.by_type.lock().entry(kind).or_default().clone()
    }

    /// Tasks spawned while the guard lives run on the informers' runtime.
    fn enter(&self) -> Option<EnterGuard<'_>> {
        self.threads.as_ref().map(Handle::enter)
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// A borrower's references, released when its last clone is dropped.
struct View {
    shared: Arc<Shared>,
    holder: Holder,
}

impl Drop for View {
    fn drop(&mut self) {
        self.shared.registry.lock().retain(|_, entry| {
            entry.holders.remove(&self.holder);
            if entry.holders.is_empty() {
                entry.stop.cancel();
            }
            !entry.holders.is_empty()
        });
    }
}

impl Informers {
    pub fn new(client: kube::Client) -> Self {
        Self::build(client, None, None, Groups::default())
    }

    /// Creates a factory whose informers all run on the given runtime.
    pub fn on(threads: Handle, client: kube::Client) -> Self {
        Self::build(client, None, Some(threads), Groups::default())
    }

    /// Creates a factory whose informers persist their objects and fall back to them when no server responds.
    pub fn with_offline_cache(client: kube::Client, kept: Option<OfflineCache>) -> Self {
        Self::build(client, kept, None, Groups::default())
    }

    /// Like [`Self::with_offline_cache`], for another client of the same cluster. The new factory has its own watches,
    /// but where both factories watch all objects of a kind, they decode and store each object once.
    #[must_use]
    pub fn sibling(&self, client: kube::Client, cache: Option<OfflineCache>) -> Self {
        Self::build(client, cache, None, self.shared.groups.clone())
    }

    fn build(client: kube::Client, cache: Option<OfflineCache>, threads: Option<Handle>, groups: Groups) -> Self {
        let shared = Shared {
            client,
            cache,
            threads,
            registry: Mutex::default(),
            groups,
            views: AtomicU64::new(OWN),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        };
        Self { shared: Arc::new(shared), view: None }
    }

    /// Returns a view for temporary work. Informers that only this view uses are stopped and freed when its last clone
    /// is dropped.
    #[must_use]
    pub fn borrowed(&self) -> Self {
        let holder = self.shared.views.fetch_add(1, Ordering::Relaxed) + 1;
        Self { shared: self.shared.clone(), view: Some(Arc::new(View { shared: self.shared.clone(), holder })) }
    }

    /// The client the informers watch through.
    pub fn client(&self) -> &kube::Client {
        &self.shared.client
    }

    /// The offline cache, if any.
    pub fn offline_cache(&self) -> Option<&OfflineCache> {
        self.shared.cache.as_ref()
    }

    /// Tasks spawned while the guard lives run on the informers' runtime. Use this for handlers that see every change
    /// but rarely act, to avoid waking other threads.
    pub fn enter(&self) -> Option<EnterGuard<'_>> {
        self.shared.enter()
    }

    /// Returns the number of informers.
    pub fn count(&self) -> usize {
        self.shared.registry.lock().len()
    }

    /// Counts the objects in the informers of this factory and its siblings.
    #[doc(hidden)]
    pub fn object_counter(&self) -> ObjectCounter {
        self.shared.groups.counter.clone()
    }

    /// The informer of all objects of `K`.
    pub fn of<K: Observed<DynamicType = ()>>(&self) -> Informer<K> {
        self.scoped(Scope::all())
    }

    /// The informer of the objects of `K` that `scope` selects; a node watches its own pods only with
    /// `Scope::fields("spec.nodeName=…")`.
    pub fn scoped<K: Observed<DynamicType = ()>>(&self, scope: Scope) -> Informer<K> {
        let holder = self.view.as_ref().map_or(OWN, |view| view.holder);
        let mut registry = self.shared.registry.lock();
        let key = (TypeId::of::<K>(), scope);
        if let Some(entry) = registry.get_mut(&key)
            && let Some(informer) = entry.informer.downcast_ref::<Informer<K>>()
        {
            let informer = informer.clone();
            entry.holders.insert(holder);
            return informer;
        }
        let endpoint = Endpoint::new(K::url_path(&(), key.1.namespace.as_deref())).scoped(&key.1);
        let stop = self.shared.stop.child_token();
        let kept = self.shared.cache.clone();
        let group = self.shared.group(key.0, &key.1);
        let _inside = self.shared.enter();
        let informer =
            Informer::start_in_group(&self.shared.client, endpoint, &self.shared.tasks, stop.clone(), kept, group);
        self.shared.groups.counter.add(&informer);
        let entry = Entry { informer: Box::new(informer.clone()), stop, holders: HashSet::from([holder]) };
        registry.insert(key, entry);
        informer
    }

    /// A metadata-only informer of any served kind, without labels and annotations. Not shared: it stops when `stop` is
    /// cancelled.
    pub fn metadata(
        &self,
        resource: &ApiResource,
        stop: CancellationToken,
    ) -> Informer<PartialObjectMeta<DynamicObject>> {
        let endpoint = Endpoint::new(<DynamicObject as kube::Resource>::url_path(resource, None)).metadata_only();
        let _inside = self.shared.enter();
        let informer = Informer::start(&self.shared.client, endpoint, &self.shared.tasks, stop);
        self.shared.groups.counter.add(&informer);
        informer
    }

    /// Stops all shared informers and waits for their tasks. The owners of metadata informers must stop those first.
    pub async fn shutdown(&self) {
        self.shared.stop.cancel();
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }
}
