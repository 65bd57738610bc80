//! Delivers changes to one subscriber.
//!
//! Pending changes are coalesced per key, so memory is bounded by the number of objects, the writer never blocks, and
//! only intermediate states are lost. An object that is deleted before delivery is still delivered as `Deleted`,
//! because the subscriber may have read it from the store.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::Stream;
use futures::task::AtomicWaker;
use parking_lot::Mutex;

use super::Observed;
use super::object::{Object, Shared, typed};
use crate::key::ObjectKey;

/// The queue capacity that is retained after a burst.
const RETAINED_CAPACITY: usize = 256;

/// One change of one object. Two objects of the same name with different UIDs are never merged into `Modified`:
/// the old one is `Deleted`, then the new one `Added`.
#[derive(Debug)]
pub enum Change<K: ?Sized> {
    Added(Arc<K>),
    Modified { old: Arc<K>, new: Arc<K> },
    Deleted(Arc<K>),
}

impl<K> Change<K> {
    /// The newest known state. For a deleted object, its last state.
    pub fn object(&self) -> &Arc<K> {
        match self {
            Self::Added(object) | Self::Modified { new: object, .. } | Self::Deleted(object) => object,
        }
    }

    /// Returns the previous state, if there was one and it differs.
    pub fn old(&self) -> Option<&Arc<K>> {
        match self {
            Self::Modified { old, .. } => Some(old),
            Self::Added(_) | Self::Deleted(_) => None,
        }
    }
}

impl Change<dyn Object> {
    fn typed<K: Observed>(self) -> Option<Change<K>> {
        Some(match self {
            Self::Added(object) => Change::Added(typed(object)?),
            Self::Modified { old, new } => Change::Modified { old: typed(old)?, new: typed(new)? },
            Self::Deleted(object) => Change::Deleted(typed(object)?),
        })
    }
}

struct Pending {
    old: Option<Shared>,
    new: Option<Shared>,
    /// Whether `old` was deleted before it was delivered.
    is_unseen: bool,
}

struct State {
    order: VecDeque<Arc<ObjectKey>>,
    pending: HashMap<Arc<ObjectKey>, Pending>,
    closed: bool,
}

/// The sending side of a subscription.
pub(super) struct Queue {
    state: Mutex<State>,
    waker: AtomicWaker,
}

impl Queue {
    pub(super) fn new() -> Self {
        let state = State { order: VecDeque::new(), pending: HashMap::new(), closed: false };
        Self { state: Mutex::new(state), waker: AtomicWaker::new() }
    }

    /// Queues a change without waking the subscriber. The key is shared by all queues that the change goes to.
    pub(super) fn push(&self, key: &Arc<ObjectKey>, old: Option<Shared>, new: Option<Shared>) {
        let mut state = self.state.lock();
        let State { order, pending, .. } = &mut *state;
        match pending.entry(key.clone()) {
            Entry::Occupied(entry) => {
                let pending = entry.into_mut();
                let before = std::mem::replace(&mut pending.new, new);
                if pending.new.is_none() && pending.old.is_none() {
                    (pending.old, pending.is_unseen) = (before, true);
                }
            }
            Entry::Vacant(entry) => {
                order.push_back(key.clone());
                entry.insert(Pending { old, new, is_unseen: false });
            }
        }
    }

    pub(super) fn wake(&self) {
        self.waker.wake();
    }

    pub(super) fn close(&self) {
        self.state.lock().closed = true;
        self.waker.wake();
    }

    fn poll_change(&self, cx: &mut Context<'_>) -> Poll<Option<Change<dyn Object>>> {
        self.waker.register(cx.waker());
        let mut state = self.state.lock();
        match state.pop() {
            Some(change) => Poll::Ready(Some(change)),
            // A loop that ignores the end must still yield, or its task could never be cancelled.
            None if state.closed => tokio::task::coop::poll_proceed(cx).map(|budget| {
                budget.made_progress();
                None
            }),
            None => Poll::Pending,
        }
    }
}

impl State {
    fn pop(&mut self) -> Option<Change<dyn Object>> {
        while let Some(key) = self.order.pop_front() {
            let Some(Pending { old, new, is_unseen }) = self.pending.remove(&key) else { continue };
            match (old, new) {
                (None, None) => {}
                (None, Some(new)) => return Some(Change::Added(new)),
                (Some(old), None) => return Some(Change::Deleted(old)),
                (Some(old), Some(new)) if old.head().uid != new.head().uid => {
                    self.order.push_front(key.clone());
                    self.pending.insert(key, Pending { old: None, new: Some(new), is_unseen: false });
                    return Some(Change::Deleted(old));
                }
                // The object stopped matching the selector and matches again.
                (Some(_), Some(new)) if is_unseen => return Some(Change::Added(new)),
                (Some(old), Some(new)) => return Some(Change::Modified { old, new }),
            }
        }
        // A burst may have grown the queue far beyond its usual size.
        if self.order.capacity() > RETAINED_CAPACITY {
            (self.order, self.pending) = (VecDeque::new(), HashMap::new());
        }
        None
    }
}

/// The receiving side: a stream of changes that ends when the informer stops.
pub struct Subscription<K> {
    queue: Arc<Queue>,
    kind: PhantomData<fn() -> K>,
}

impl<K: Observed> Subscription<K> {
    pub(super) fn new(queue: Arc<Queue>) -> Self {
        Self { queue, kind: PhantomData }
    }

    /// The next change; `None` once the informer is stopped. Cancel-safe.
    pub async fn next(&mut self) -> Option<Change<K>> {
        poll_fn(|cx| self.poll_change(cx)).await
    }

    /// The next change if one is pending.
    pub fn try_next(&mut self) -> Option<Change<K>> {
        self.queue.state.lock().pop()?.typed()
    }

    fn poll_change(&self, cx: &mut Context<'_>) -> Poll<Option<Change<K>>> {
        self.queue.poll_change(cx).map(|change| change?.typed())
    }
}

impl<K: Observed> Stream for Subscription<K> {
    type Item = Change<K>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_change(cx)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;

    use super::*;

    fn object(uid: &str) -> Option<Shared> {
        let mut object = ConfigMap::default();
        object.metadata.uid = Some(uid.into());
        Some(Arc::new(object))
    }

    fn uid(object: &ConfigMap) -> &str {
        object.metadata.uid.as_deref().unwrap()
    }

    fn subscription() -> (Arc<Queue>, Subscription<ConfigMap>) {
        let queue = Arc::new(Queue::new());
        (queue.clone(), Subscription::new(queue))
    }

    #[tokio::test]
    async fn a_loop_over_an_ended_subscription_yields() {
        let (queue, mut subscription) = subscription();
        queue.close();

        let spinning = async {
            for _ in 0..10_000 {
                assert!(subscription.next().await.is_none());
            }
        };

        assert!(futures::FutureExt::now_or_never(spinning).is_none());
    }

    #[test]
    fn changes_of_one_key_coalesce_to_the_last_state() {
        let (queue, mut subscription) = subscription();
        let key = Arc::new(ObjectKey::new("ns", "a"));
        queue.push(&key, None, object("1"));
        queue.push(&key, object("1"), object("1"));
        assert!(matches!(subscription.try_next(), Some(Change::Added(o)) if uid(&o) == "1"));
        assert!(subscription.try_next().is_none());
    }

    #[test]
    fn object_deleted_before_delivery_is_delivered_as_deleted() {
        let (queue, mut subscription) = subscription();
        let key = Arc::new(ObjectKey::new("ns", "a"));
        queue.push(&key, None, object("1"));
        queue.push(&key, object("1"), None);
        assert!(matches!(subscription.try_next(), Some(Change::Deleted(o)) if uid(&o) == "1"));
        assert!(subscription.try_next().is_none());
    }

    #[test]
    fn object_restored_before_delivery_is_delivered_as_added() {
        let (queue, mut subscription) = subscription();
        let key = Arc::new(ObjectKey::new("ns", "a"));
        queue.push(&key, None, object("1"));
        queue.push(&key, object("1"), None);
        queue.push(&key, None, object("1"));
        assert!(matches!(subscription.try_next(), Some(Change::Added(o)) if uid(&o) == "1"));
        assert!(subscription.try_next().is_none());
    }

    #[test]
    fn recreated_object_is_a_deletion_and_an_addition() {
        let (queue, mut subscription) = subscription();
        let key = Arc::new(ObjectKey::new("ns", "a"));
        queue.push(&key, object("1"), None);
        queue.push(&key, None, object("2"));
        assert!(matches!(subscription.try_next(), Some(Change::Deleted(o)) if uid(&o) == "1"));
        assert!(matches!(subscription.try_next(), Some(Change::Added(o)) if uid(&o) == "2"));
        assert!(subscription.try_next().is_none());
    }

    #[test]
    fn releases_capacity_after_a_burst() {
        let (queue, mut subscription) = subscription();
        (0..5000).for_each(|number| queue.push(&Arc::new(ObjectKey::new("ns", number.to_string())), None, object("1")));
        assert_eq!(std::iter::from_fn(|| subscription.try_next()).count(), 5000);
        let state = queue.state.lock();
        assert!(state.order.capacity().max(state.pending.capacity()) <= RETAINED_CAPACITY);
    }

    #[tokio::test]
    async fn stopped_informer_drains_pending_changes_then_ends() {
        let (queue, mut subscription) = subscription();
        queue.push(&Arc::new(ObjectKey::new("ns", "a")), None, object("1"));
        queue.close();
        assert!(subscription.next().await.is_some());
        assert!(subscription.next().await.is_none());
    }
}
