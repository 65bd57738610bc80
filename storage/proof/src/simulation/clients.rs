//! Simulated clients and watchers.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use storage::{Durability, MemberId, StoreError, TxnResponse, WatchError, WatchRequest};
use tokio::time::{sleep, timeout};

use super::cluster::Running;
use crate::history::transactions::{found, transaction};
use crate::history::watches::Seen;
use crate::history::{Action, Changes, History, Outcome, Truth, Value, changes};
use crate::seeded::Seeded;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const KEYS: u64 = 4;

/// What all clients share.
#[derive(Clone, Debug, Default)]
pub(super) struct Records {
    history: Arc<Mutex<History>>,
    watches: Arc<Mutex<Vec<Watched>>>,
    next: Arc<Mutex<Value>>,
    chronicle: Arc<Mutex<WatchedHistory>>,
}

/// A watcher's key (`None` for all keys) and its batches.
pub(super) type Watched = (Option<String>, Seen);

/// The gapless history that watchers of all keys have seen. The store itself may have compacted it.
#[derive(Clone, Debug, Default)]
pub(super) struct WatchedHistory {
    pub(super) truth: Truth,
    /// The history is complete up to this revision.
    pub(super) upto: u64,
    /// Set if two watchers saw different changes.
    pub(super) flaw: Option<String>,
}

impl WatchedHistory {
    fn add(&mut self, from: u64, revision: u64, changes: &Changes) {
        // A watch that starts later would leave a gap.
        if from > self.upto + 1 {
            return;
        }
        self.upto = self.upto.max(revision);
        if changes.is_empty() {
            return;
        }
        let known = self.truth.entry(revision).or_insert_with(|| changes.clone());
        if known != changes {
            self.flaw.get_or_insert(format!("two watchers saw different changes of revision {revision}"));
        }
    }
}

impl Records {
    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    pub(super) fn watches(&self) -> Vec<Watched> {
        self.watches.lock().clone()
    }

    pub(super) fn chronicle(&self) -> WatchedHistory {
        self.chronicle.lock().clone()
    }

    fn value(&self) -> Value {
        let mut next = self.next.lock();
        *next += 1;
        *next
    }
}

fn outcome(action: Action, response: &TxnResponse) -> Outcome {
    match action {
        Action::Put(_) | Action::Delete => Outcome::Written(response.revision),
        Action::Get => Outcome::Found(found(response).map(|(value, _)| value), response.revision),
        Action::Swap { .. } => Outcome::Swapped(response.succeeded, response.revision),
    }
}

/// A client that sends one request at a time to random members.
pub(super) async fn client((number, coalescing): (u64, bool), mut random: Seeded, running: Running, records: Records) {
    // The newest version that this client knows of each key.
    let mut known: std::collections::BTreeMap<String, (Value, u64)> = std::collections::BTreeMap::new();
    loop {
        sleep(Duration::from_micros(random.between(1_000, 120_000))).await;
        let Some((member, store, alive)) = running.pick(&mut random) else { continue };
        let key = format!("k{}", random.below(KEYS));
        let action = match random.below(10) {
            0..4 => Action::Get,
            4..7 => Action::Put(records.value()),
            7 => Action::Delete,
            _ => Action::Swap { expected: known.get(&key).map(|(value, _)| *value), new: records.value() },
        };
        let version = known.get(&key).map_or(0, |(_, version)| *version);
        let mut txn = transaction(&key, action, version, 1);
        if random.chance(20) && coalescing {
            txn.durability = Durability::Coalesced;
        }
        let begun = records.history().begin(number, &key, action);
        let answer = timeout(REQUEST_TIMEOUT, store.txn(txn)).await;
        // Ignore responses from a process that has crashed.
        let answer = if alive.load(std::sync::atomic::Ordering::SeqCst) { answer.ok() } else { None };
        running
            .trace
            .note(|| format!("client {number} at {member}: {key} {action:?} {}", describe_response(answer.as_ref())));
        match answer {
            Some(Ok(response)) => {
                let outcome = outcome(action, &response);
                match (action, outcome) {
                    (Action::Put(value), _) | (Action::Swap { new: value, .. }, Outcome::Swapped(true, _)) => {
                        known.insert(key, (value, response.revision));
                    }
                    (_, Outcome::Swapped(false, _) | Outcome::Found(None, _)) | (Action::Delete, _) => {
                        known.remove(&key);
                    }
                    _ => drop(found(&response).and_then(|found| known.insert(key, found))),
                }
                records.history().end(begun, outcome);
            }
            Some(Err(StoreError::NoLeader | StoreError::DiskFull { .. } | StoreError::Excluded(_))) => {
                records.history().refused(begun);
            }
            Some(Err(_)) | None => {}
        }
    }
}

fn describe_response(answer: Option<&Result<TxnResponse, StoreError>>) -> String {
    match answer {
        Some(Ok(response)) => format!("{} at {}", response.succeeded, response.revision),
        Some(Err(error)) => error.to_string(),
        None => "no answer".to_owned(),
    }
}

/// Periodically compacts revisions that watchers have already seen.
pub(super) async fn compactor(mut random: Seeded, running: Running, records: Records) {
    loop {
        sleep(Duration::from_millis(random.between(500, 8000))).await;
        let seen = records.chronicle().upto;
        let Some((member, store, _)) = running.pick(&mut random) else { continue };
        let upto = random.below(seen + 1);
        let compacted = timeout(REQUEST_TIMEOUT, store.compact(upto)).await;
        running.trace.note(|| format!("compaction to {upto} at {member}: {compacted:?}"));
    }
}

/// Watches all keys or one key, and moves to another member when the watch ends.
pub(super) async fn watcher(mut random: Seeded, running: Running, records: Records, only: Option<String>) {
    let mut from = 1;
    loop {
        sleep(Duration::from_millis(random.between(5, 400))).await;
        let Some((member, store, alive)) = running.pick(&mut random) else { continue };
        from = watch(member, &store, (from, only.as_deref()), &alive, &running, &records).await;
        // Occasionally restart the watch from the beginning.
        if random.chance(10) {
            from = 1;
        }
    }
}

async fn watch(
    member: MemberId,
    store: &storage::Store,
    (from, only): (u64, Option<&str>),
    alive: &std::sync::atomic::AtomicBool,
    running: &Running,
    records: &Records,
) -> u64 {
    let request = match only {
        Some(key) => WatchRequest { key: key.to_owned().into(), from, ..WatchRequest::default() },
        None => WatchRequest { from, end: Some("".into()), ..WatchRequest::default() },
    };
    let mut watcher = match store.watch(request) {
        Ok(watcher) => watcher,
        Err(WatchError::Compacted { .. }) => return from.max(store.compacted() + 1),
        Err(_) => return from,
    };
    let number = {
        let mut watches = records.watches.lock();
        watches.push((only.map(str::to_owned), Seen { from, upto: from - 1, batches: Vec::new() }));
        watches.len() - 1
    };
    let mut next = from;
    while let Ok(Ok(batch)) = timeout(Duration::from_secs(4), watcher.next()).await {
        if !alive.load(std::sync::atomic::Ordering::SeqCst) {
            return next;
        }
        running.trace.note(|| format!("a watch of {member} has revision {}", batch.revision));
        let mut watches = records.watches.lock();
        if only.is_none() {
            records.chronicle.lock().add(from, batch.revision, &changes(&batch.events));
        }
        if let Some((_, seen)) = watches.get_mut(number) {
            seen.upto = seen.upto.max(batch.revision);
            if !batch.events.is_empty() {
                seen.batches.push((batch.revision, changes(&batch.events)));
            }
        }
        next = batch.revision + 1;
    }
    next
}
