//! Delivers pod changes to all controllers from one subscription and one task. Pods change most often and about twenty
//! handlers read each change, so a subscription for each would cost as many queue operations and task wake-ups.

use std::panic::{AssertUnwindSafe, catch_unwind};

use client::{Change, Informer, ObjectKey};
use objects::pods::CachedPod;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::consume_budget;

type Handler = Box<dyn FnMut(&Change<CachedPod>) + Send>;

/// A panic in one handler must not stop the pod changes of all controllers.
fn call(handler: &mut Handler, change: &Change<CachedPod>) {
    if catch_unwind(AssertUnwindSafe(|| handler(change))).is_err() {
        tracing::error!(pod = %ObjectKey::of(&**change.object()), "internal error: pod event handler panicked");
    }
}

pub(crate) struct PodHandlers(UnboundedSender<Handler>);

impl PodHandlers {
    /// Also returns the task that calls the handlers. It ends when the informer stops.
    pub(crate) fn new(pods: Informer<CachedPod>) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (sender, mut added) = unbounded_channel::<Handler>();
        let mut changes = pods.subscribe();
        // Each handler gets the existing pods when it is added.
        while changes.try_next().is_some() {}
        let task = async move {
            let mut handlers: Vec<Handler> = Vec::new();
            loop {
                tokio::select! {
                    // A controller may read a pod as soon as its handler is sent, and must then see the pod's deletion.
                    biased;
                    Some(mut handler) = added.recv() => {
                        for pod in pods.list() {
                            call(&mut handler, &Change::Added(pod));
                            consume_budget().await;
                        }
                        handlers.push(handler);
                    }
                    change = changes.next() => {
                        let Some(change) = change else { return };
                        handlers.iter_mut().for_each(|handler| call(handler, &change));
                    }
                }
                // Yield: there may be thousands of changes, and node informers share these threads.
                consume_budget().await;
            }
        };
        (Self(sender), task)
    }

    /// The handler gets every pod as `Added`, then every change.
    pub(crate) fn add(&self, handler: Handler) {
        if self.0.send(handler).is_err() {
            tracing::debug!("ignoring a pod handler: the controllers have stopped");
        }
    }
}

#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;

    use super::*;
    use crate::pods::{self, fixture};

    #[tokio::test]
    async fn each_handler_gets_existing_pods_and_later_changes() {
        let fake = FakeApi::new();
        fake.put(&fixture::pod("a", "Running")).unwrap();
        let informers = Informers::new(fake.client());
        informers.of::<CachedPod>().synced().await;
        let (handlers, task) = PodHandlers::new(informers.of());
        tokio::spawn(task);
        handlers.add(Box::new(|_: &Change<CachedPod>| panic!("this must not affect the other handlers")));
        let mut receivers = Vec::new();
        for _ in 0..2 {
            let (sender, mut names) = unbounded_channel();
            handlers.add(Box::new(move |change: &Change<CachedPod>| {
                sender.send(pods::name(change.object()).to_owned()).unwrap()
            }));
            assert_eq!(names.recv().await.unwrap(), "a");
            receivers.push(names);
        }
        fake.put(&fixture::pod("b", "Running")).unwrap();
        for names in &mut receivers {
            assert_eq!(names.recv().await.unwrap(), "b");
        }
    }
}
