//! Simulated lease holders. A key must exist while its lease is renewed, and be deleted some time after the last
//! renewal.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use storage::{LeaseId, Op, OpResult, Store, Txn};
use tokio::time::{Instant, sleep, timeout};

use super::cluster::Running;
use crate::seeded::Seeded;

/// The prefix of keys that are attached to leases.
pub(super) const PREFIX: &str = "lease ";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The results of the lease clients.
#[derive(Clone, Debug, Default)]
pub(super) struct Leases(Arc<Mutex<(u64, Option<String>)>>);

impl Leases {
    fn found(&self, flaw: Option<String>) {
        let mut found = self.0.lock();
        found.0 += 1;
        if found.1.is_none() {
            found.1 = flaw;
        }
    }

    /// The number of attempted renewals, and the first violation.
    pub(super) fn outcome(&self) -> (u64, Option<String>) {
        self.0.lock().clone()
    }
}

async fn present(store: &Store, key: &str) -> Option<bool> {
    let get = Txn { success: vec![Op::get(key.to_owned())], ..Txn::default() };
    let answer = timeout(REQUEST_TIMEOUT, store.txn(get)).await.ok()?.ok()?;
    answer.results.iter().find_map(|result| match result {
        OpResult::Range(range) => Some(!range.kvs.is_empty()),
        _ => None,
    })
}

/// Acquires leases one after another, and renews each for a while.
pub(super) async fn holder(number: u64, mut random: Seeded, running: Running, leases: Leases) {
    let mut count = 0;
    loop {
        sleep(Duration::from_millis(random.between(10, 1500))).await;
        let Some((_, store, _)) = running.pick(&mut random) else { continue };
        count += 1;
        let id = LeaseId::try_from(number * 10_000 + count).unwrap_or(1);
        let ttl = Duration::from_secs(random.between(2, 7));
        if !matches!(timeout(REQUEST_TIMEOUT, store.lease_grant(id, ttl)).await, Ok(Ok(_))) {
            continue;
        }
        let key = format!("{PREFIX}{id}");
        let success = vec![Op::Put { key: key.clone().into(), value: "0".into(), lease: id, prev_kv: false }];
        if !matches!(timeout(REQUEST_TIMEOUT, store.txn(Txn { success, ..Txn::default() })).await, Ok(Ok(_))) {
            continue;
        }
        for _ in 0..random.below(8) {
            renew(&mut random, &running, &leases, (id, &key, ttl)).await;
            sleep(ttl.mul_f64(0.4)).await;
        }
    }
}

async fn renew(random: &mut Seeded, running: &Running, leases: &Leases, (id, key, ttl): (LeaseId, &str, Duration)) {
    let Some((member, store, alive)) = running.pick(random) else { return };
    let asked = Instant::now();
    let renewed = timeout(REQUEST_TIMEOUT, store.lease_renew(id)).await;
    if !matches!(renewed, Ok(Ok(_))) || !alive.load(std::sync::atomic::Ordering::SeqCst) {
        return;
    }
    running.trace.note(|| format!("lease {id} is renewed at {member}"));
    let Some((_, other, alive)) = running.pick(random) else { return };
    let there = present(&other, key).await;
    // Ignore responses that arrive after the TTL or from a crashed process.
    let counts = asked.elapsed() < ttl && alive.load(std::sync::atomic::Ordering::SeqCst);
    let lost = (there == Some(false) && counts)
        .then(|| format!("the key of lease {id} is gone {:?} after a renewal", asked.elapsed()));
    leases.found(lost);
}
