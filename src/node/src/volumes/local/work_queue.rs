//! The work queue for volume and snapshot directories. An object is processed when it changes, and retried until it
//! succeeds.
//!
//! A few objects are processed concurrently, so that a slow one (millions of files, a copy of a whole disk, an
//! unresponsive share) does not block the others. A failed object has its own back-off. An object that waits for others
//! is also retried when any object changes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::{Informer, Observed};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use kube::ResourceExt;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;

/// The back-off between failed attempts.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));
/// Changes within this time wake the waiting objects together.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// More concurrency would only queue for the disk.
const MAX_CONCURRENCY: usize = 8;

/// The result of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttemptOutcome {
    Done,
    /// The object must wait for others, or it is not known yet whether it must.
    Waiting,
    Failed,
}

/// Processes the objects that are due, and forwards each change to `any_change`. Never returns.
pub(super) async fn run<K, W>(
    objects: &Informer<K>,
    any_change: &watch::Sender<()>,
    is_due: impl Fn(&K) -> bool,
    attempt: impl Fn(String) -> W,
) where
    K: Observed,
    W: Future<Output = AttemptOutcome>,
{
    let (mut changes, slots) = (objects.subscribe(), Semaphore::new(MAX_CONCURRENCY));
    let begin = |name: String, changed: Arc<Notify>| {
        let (slots, attempt, change_rx) = (&slots, &attempt, any_change.subscribe());
        async move {
            retry_until_done(slots, change_rx, &changed, || attempt(name.clone())).await;
            name
        }
    };
    let mut work = FuturesUnordered::new();
    // The objects in progress, each with the signal for its changes.
    let mut busy: HashMap<String, Arc<Notify>> = HashMap::new();
    loop {
        tokio::select! {
            change = changes.next() => {
                let Some(change) = change else { return };
                any_change.send_replace(());
                let name = change.object().name_any();
                if let Some(changed) = busy.get(&name) {
                    changed.notify_one();
                } else if is_due(change.object()) {
                    let changed = Arc::new(Notify::new());
                    busy.insert(name.clone(), changed.clone());
                    work.push(begin(name, changed));
                }
            }
            Some(name) = work.next() => drop(busy.remove(&name)),
        }
    }
}

/// Retries until an attempt succeeds and the object has not changed since.
async fn retry_until_done<W: Future<Output = AttemptOutcome>>(
    slots: &Semaphore,
    mut change_rx: watch::Receiver<()>,
    changed: &Notify,
    attempt: impl Fn() -> W,
) {
    let (mut backoff, mut again) = (Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1), None);
    loop {
        let outcome = {
            let _permit = slots.acquire().await;
            change_rx.mark_unchanged();
            attempt().await
        };
        if outcome == AttemptOutcome::Done {
            if changed.notified().now_or_never().is_none() {
                return;
            }
            continue;
        }
        // Attempts triggered by other objects do not increase the back-off.
        let at = *again.get_or_insert_with(|| Instant::now() + backoff.next_delay());
        tokio::select! {
            () = tokio::time::sleep_until(at) => again = None,
            () = changed.notified() => {}
            () = debounced_change(&mut change_rx), if outcome == AttemptOutcome::Waiting => {}
        }
    }
}

/// Resolves shortly after any change.
async fn debounced_change(change_rx: &mut watch::Receiver<()>) {
    if change_rx.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
    tokio::time::sleep(DEBOUNCE).await;
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use client::Informers;
    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::PersistentVolume;
    use serde_json::json;
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn slow_object_blocks_no_other_and_failed_one_is_retried() {
        let fake = FakeApi::new();
        for name in ["fails", "hangs"] {
            let volume: PersistentVolume = serde_json::from_value(json!({"metadata": {"name": name}})).unwrap();
            fake.put(&volume).unwrap();
        }
        let informers = Informers::new(fake.client());
        let volumes: Informer<PersistentVolume> = informers.of();
        let (tried, mut attempts) = mpsc::unbounded_channel();
        let any_change = watch::Sender::new(());
        let attempt = |name: String| {
            let tried = tried.clone();
            async move {
                if name == "hangs" {
                    std::future::pending::<()>().await;
                }
                drop(tried.send(name));
                AttemptOutcome::Failed
            }
        };
        tokio::select! {
            () = run(&volumes, &any_change, |_| true, attempt) => panic!("it ends"),
            () = async {
                assert_eq!(attempts.recv().await.as_deref(), Some("fails"));
                tokio::time::pause();
                assert_eq!(attempts.recv().await.as_deref(), Some("fails"));
            } => {}
        }
    }

    /// Counts the attempts. Each returns `outcome` until `is_known` is set.
    async fn tried(outcome: AttemptOutcome, tries: &Cell<u32>, any_change: &watch::Sender<()>, is_known: &Cell<bool>) {
        let attempt = || {
            tries.set(tries.get() + 1);
            std::future::ready(if is_known.get() { AttemptOutcome::Done } else { outcome })
        };
        retry_until_done(&Semaphore::new(1), any_change.subscribe(), &Notify::new(), attempt).await;
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_object_is_retried_soon_after_any_change() {
        let (tries, any_change, is_known) = (Cell::new(0), watch::Sender::new(()), Cell::new(false));
        let began = Instant::now();
        let told = async {
            // By then its own back-off is minutes.
            while tries.get() < 10 {
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            is_known.set(true);
            any_change.send_replace(());
            Instant::now()
        };
        let ((), told) = tokio::join!(tried(AttemptOutcome::Waiting, &tries, &any_change, &is_known), told);
        assert!(told - began > BACKOFF_RANGE.1 && told.elapsed() <= DEBOUNCE * 2, "{:?}", told.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn other_changes_do_not_retry_a_failure_or_increase_its_back_off() {
        for outcome in [AttemptOutcome::Failed, AttemptOutcome::Waiting] {
            let (tries, any_change, is_known) = (Cell::new(0), watch::Sender::new(()), Cell::new(false));
            let began = Instant::now();
            let others = async {
                for _ in 0..10 {
                    any_change.send_replace(());
                    tokio::time::advance(BACKOFF_RANGE.0 / 20).await;
                }
                assert!(outcome == AttemptOutcome::Waiting || tries.get() == 1, "{}", tries.get());
                is_known.set(true);
            };
            tokio::join!(tried(outcome, &tries, &any_change, &is_known), others);
            assert!(began.elapsed() <= BACKOFF_RANGE.0 + DEBOUNCE, "{:?}", began.elapsed());
        }
    }
}
