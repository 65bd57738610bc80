//! Runs the controllers and the scheduler on one server at a time, each under upstream's Lease in `kube-system`.
//!
//! Invariant: a server's identity is stable across restarts, so it resumes its Leases immediately.

mod revocation;

use client::Election;
use client::election::Timing;
use kube::Client;
use std::ops::Range;
use std::time::Duration;
use storage::Store;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub(super) const CONTROLLERS: &str = "kube-controller-manager";
pub(super) const SCHEDULER: &str = "kube-scheduler";
const NAMESPACE: &str = "kube-system";
/// Time for a stopped component's memory to be freed.
const HEAP_TRIM_DELAY: Duration = Duration::from_secs(2);

/// This server as a leader election candidate.
pub(super) struct Candidate {
    identity: String,
    alone: watch::Receiver<bool>,
    store: Store,
    stop: CancellationToken,
}

impl Candidate {
    pub(super) fn new(store: &Store, name: &str, stop: &CancellationToken) -> Self {
        Self {
            identity: identity(name, store.cluster_id(), store.node_id()),
            alone: watch_sole_member(store),
            store: store.clone(),
            stop: stop.clone(),
        }
    }

    /// Runs `work` whenever this server holds the Lease, until shutdown.
    pub(super) fn run<W, F>(&self, lease: &'static str, timing: Timing, client: Client, mut work: W) -> JoinHandle<()>
    where
        W: FnMut(CancellationToken) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let revoking = revocation::run(self.store.clone(), self.alone.clone(), client.clone(), lease, timing.lease);
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(revoking));

        let store = self.store.clone();
        let election = Election::new(client, NAMESPACE, lease, self.identity.clone(), self.alone.clone())
            .with_timing(timing)
            .with_slowdown(move || slowdown(store.slow_flush(), store.flushing_for()));

        let store = self.store.clone();
        let alone = self.alone.clone();
        let work = move |leading: CancellationToken| {
            let mut work = Box::pin(work(leading.clone()));
            let store = store.clone();
            let alone = alone.clone();

            async move {
                tokio::select! {
                    () = &mut work => {}
                    () = revocation::cut_off(&store, alone) => {
                        tracing::warn!(lease, "this server cannot reach a Raft leader; stepping down as leader");
                        leading.cancel();
                        work.await;
                    }
                }

                tokio::spawn(trim_heap_later());
            }
        };
        tokio::spawn(election.run(self.stop.clone(), work))
    }
}

/// How much longer the Leases last on a slow disk. A server whose disk hangs must not keep them.
fn slowdown(slow_flush: Option<Duration>, flushing_for: Option<Duration>) -> u32 {
    const HANGS: Duration = Duration::from_secs(10);
    // The first slow flush may still be running when an attempt to renew would time out.
    const FIRST_SLOW_FLUSH: Range<Duration> = Duration::from_millis(500)..Duration::from_secs(3);
    match slow_flush {
        Some(took) if flushing_for < Some(HANGS) => 2 + u32::try_from(took.as_secs()).unwrap_or(0),
        None if flushing_for.is_some_and(|time| FIRST_SLOW_FLUSH.contains(&time)) => 2,
        _ => 1,
    }
}

/// The stopped component's informers may have been most of the heap.
async fn trim_heap_later() {
    tokio::time::sleep(HEAP_TRIM_DELAY).await;
    super::heap_trim::trim().await;
}

/// Upstream's format, hostname and UUID. The UUID derives from the cluster and member IDs.
fn identity(name: &str, cluster: u64, member: u64) -> String {
    let hex = format!("{cluster:016x}{member:016x}");
    format!("{name}_{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}

/// True while the datastore has no other member, so no other candidate can exist.
fn watch_sole_member(store: &Store) -> watch::Receiver<bool> {
    let (mut members, me) = (store.member_changes(), store.node_id());
    let (sender, receiver) = watch::channel(store.is_sole_member());
    tokio::spawn(async move {
        while let Some(members) = members.next().await {
            let alone = members == [me];
            sender.send_if_modified(|before| std::mem::replace(before, alone) != alone);
        }
    });
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_extends_the_leases_unless_it_hangs() {
        let seconds = |count| Some(Duration::from_secs(count));
        assert_eq!([0, 1, 3].map(|count| slowdown(None, seconds(count))), [1, 2, 1]);
        assert_eq!(slowdown(seconds(2), None), 4);
        assert_eq!(slowdown(seconds(2), seconds(1)), 4);
        assert_eq!(slowdown(seconds(2), seconds(11)), 1);
    }

    #[test]
    fn identity_is_the_name_and_a_stable_uuid() {
        let one = identity("a", 0x0123_4567_89ab_cdef, 1);
        assert_eq!(one, "a_01234567-89ab-cdef-0000-000000000001");
        assert_ne!(one, identity("a", 0x0123_4567_89ab_cdef, 2));
    }
}
