//! The context shared by all controllers: client, informers, configuration and task tracking.

use std::future::Future;
use std::sync::{Arc, OnceLock};

use client::Api;
use client::informer::Observed;
use client::{Change, EventRecorder, Informer, Informers, ObjectKey};
use futures::future::BoxFuture;
use k8s_openapi::NamespaceResourceScope;
use kube::Resource;
use objects::crd_summary::Definition;
use objects::pods::CachedPod;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::pod_handlers::PodHandlers;
use crate::queue::Queue;
use crate::runner::{self, Reconcile};
use crate::selector_index::HasSelector;
use crate::urgency::{self, Urgency};
use crate::{Config, controller_ref};

/// Reconciliations of one controller that run at the same time.
const WORKERS: usize = 8;

#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) client: kube::Client,
    pub(crate) informers: Informers,
    pub(crate) config: Arc<Config>,
    pub(crate) stop: CancellationToken,
    tasks: TaskTracker,
    pod_handlers: Arc<OnceLock<PodHandlers>>,
}

impl Context {
    pub(crate) fn new(client: kube::Client, informers: Informers, config: Config, stop: CancellationToken) -> Self {
        Self {
            client,
            informers,
            config: Arc::new(config),
            stop,
            tasks: TaskTracker::new(),
            pod_handlers: Arc::default(),
        }
    }

    pub(crate) fn api<K>(&self, namespace: &str) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        Api::namespaced(self.client.clone(), namespace)
    }

    pub(crate) fn cluster_api<K: Resource<DynamicType = ()>>(&self) -> Api<K> {
        Api::all(self.client.clone())
    }

    pub(crate) fn recorder(&self, component: &str) -> EventRecorder {
        EventRecorder::new(self.client.clone(), component, "")
    }

    /// Runs a task until it ends or the controllers stop.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task: BoxFuture<'static, ()> = Box::pin(task);
        let stop = self.stop.clone();
        self.tasks.spawn(async move { stop.run_until_cancelled(task).await.unwrap_or_default() });
    }

    /// Waits until the cluster serves a kind that is defined by a custom resource definition.
    pub(crate) async fn wait_for_crd<K: Observed<DynamicType = ()>>(&self) {
        let name = format!("{}.{}", K::plural(&()), K::group(&()));
        // The garbage collector already runs this informer.
        let definitions = self.informers.of::<Definition>();
        definitions.until("", &name, is_established).await;
    }

    /// Waits for the tasks after `stop`.
    pub(crate) async fn drained(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Calls `handler` for each change. Runs on the informer's runtime.
    pub(crate) fn on_change<K: Observed>(&self, informer: &Informer<K>, handler: impl Fn(&Change<K>) + Send + 'static) {
        let mut changes = informer.subscribe();
        let _beside = self.informers.enter();
        self.spawn(async move {
            while let Some(change) = changes.next().await {
                handler(&change);
                // Yield: there may be thousands of changes, and node informers share these threads.
                tokio::task::consume_budget().await;
            }
        });
    }

    /// Like [`Self::on_change`] for the informer of all pods, whose handlers share one subscription.
    pub(crate) fn on_pod_change(&self, handler: impl Fn(&Change<CachedPod>) + Send + 'static) {
        let handlers = self.pod_handlers.get_or_init(|| {
            let (handlers, task) = PodHandlers::new(self.informers.of());
            let _beside = self.informers.enter();
            self.spawn(task);
            handlers
        });
        handlers.add(Box::new(handler));
    }

    /// Enqueues the keys that `map` returns for each change.
    pub(crate) fn feed<K: Observed>(
        &self,
        informer: &Informer<K>,
        queue: &Queue,
        map: impl Fn(&Change<K>) -> Vec<ObjectKey> + Send + 'static,
    ) {
        let queue = queue.clone();
        self.on_change(informer, move |change| map(change).into_iter().for_each(|key| queue.add(key)));
    }

    /// Like [`Self::feed`] for the informer of all pods.
    pub(crate) fn feed_pods(&self, queue: &Queue, map: impl Fn(&Change<CachedPod>) -> Vec<ObjectKey> + Send + 'static) {
        let queue = queue.clone();
        self.on_pod_change(move |change| map(change).into_iter().for_each(|key| queue.add(key)));
    }

    /// Like [`Self::feed_own`], but batches updates that leave the spec as it is, such as the controller's own.
    pub(crate) fn feed_own_batched<K: Observed>(&self, informer: &Informer<K>, queue: &Queue) {
        let queue = queue.clone();
        self.on_change(informer, move |change| {
            queue.add_with(urgency::of_own_object(change), ObjectKey::of(&**change.object()));
        });
    }

    /// Enqueues the controller of each changed pod among `owners`, or those that may adopt it.
    pub(crate) fn feed_pod_owners<O: HasSelector + Resource<DynamicType = ()>>(
        &self,
        owners: &Informer<O>,
        queue: &Queue,
        urgency_of: impl Fn(&Change<CachedPod>, &Informer<CachedPod>) -> Urgency + Send + 'static,
    ) {
        let (owners, queue, pods) = (owners.clone(), queue.clone(), self.informers.of::<CachedPod>());
        self.on_pod_change(move |change| {
            for key in controller_ref::owner_keys(change, &owners) {
                queue.add_with(urgency_of(change, &pods), key);
            }
        });
    }

    /// Adds the key of every object of `informer` that changes.
    pub(crate) fn feed_own<K: Observed>(&self, informer: &Informer<K>, queue: &Queue) {
        self.feed(informer, queue, |change| vec![ObjectKey::of(&**change.object())]);
    }

    pub(crate) fn queue(&self, name: &'static str) -> Queue {
        Queue::new(name, &self.config.metrics)
    }

    /// Runs a controller once the informers it reads are `synced`.
    pub(crate) fn run<R: Reconcile>(&self, queue: Queue, reconciler: R, synced: Vec<BoxFuture<'static, ()>>) {
        let stop = self.stop.clone();
        let work: BoxFuture<'static, ()> = Box::pin(runner::run(Arc::new(reconciler), queue, WORKERS, stop.clone()));
        self.tasks.spawn(async move {
            if stop.run_until_cancelled(futures::future::join_all(synced)).await.is_some() {
                work.await;
            }
        });
    }
}

/// A future for [`Context::run`] that ends when `informer` has its first list.
pub(crate) fn synced<K: Observed>(informer: &Informer<K>) -> BoxFuture<'static, ()> {
    let informer = informer.clone();
    Box::pin(async move { informer.synced().await })
}

fn is_established(definition: &Definition) -> bool {
    let mut conditions = definition.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Established" && condition.status == "True")
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::ConfigMap;
    use serde_json::json;

    use super::*;

    const MANY: usize = 1000;

    #[tokio::test]
    async fn feed_yields_between_changes() {
        let fake = FakeApi::new();
        for n in 0..MANY {
            let object = json!({"metadata": {"name": n.to_string(), "namespace": "ns"}});
            fake.put(&serde_json::from_value::<ConfigMap>(object).unwrap()).unwrap();
        }
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        let informer = context.informers.of::<ConfigMap>();
        informer.synced().await;
        let seen = Arc::new(AtomicUsize::new(0));
        let looked = seen.clone();
        context.feed(&informer, &context.queue("test"), move |_| {
            looked.fetch_add(1, Ordering::Relaxed);
            Vec::new()
        });
        let in_between = tokio::spawn(async move { seen.load(Ordering::Relaxed) }).await.unwrap();
        assert!((1..MANY).contains(&in_between), "{in_between}");
    }
}
