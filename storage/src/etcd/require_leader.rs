//! Support for the `hasleader` request metadata, which kube-apiserver sends with every watch. Such calls are rejected
//! while no leader is reachable, and such streams are closed if that persists, so that the client moves to another
//! member.

use std::sync::Weak;

use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;
use tokio::time::Instant;

use super::status::{Code, Status};
use super::{Endpoint, Inner};
use crate::member_types::Member;

pub(super) fn no_leader() -> Status {
    Status::new(Code::Unavailable, "etcdserver: no leader")
}

impl Endpoint {
    /// Returns once no leader has been reachable for some time.
    pub(super) async fn leaderless(&self) -> Status {
        let mut leaderless = self.inner.leaderless.subscribe();
        loop {
            if leaderless.wait_for(|lost| *lost).await.is_err() {
                return Status::stopped();
            }
            if self.store().reachable_leader().is_none() {
                return no_leader();
            }
            // There is a leader again, but the flag has not been updated yet.
            if leaderless.changed().await.is_err() {
                return Status::stopped();
            }
        }
    }
}

/// Keeps [`Inner::leaderless`] up to date. Uses no timer while there are no other members, and ends with the endpoint
/// or its store.
pub(super) async fn track_leader(inner: Weak<Inner>, mut metrics: watch::Receiver<RaftServerMetrics<u64, Member>>) {
    let mut lost: Option<Instant> = None;
    loop {
        metrics.borrow_and_update();
        let delay = {
            let Some(inner) = inner.upgrade() else { return };
            let timing = inner.store.timing();
            lost = match inner.store.reachable_leader() {
                Some(_) => None,
                None => Some(lost.unwrap_or_else(Instant::now)),
            };
            let leaderless = lost.is_some_and(|since| since.elapsed() >= timing.election.1);
            inner.leaderless.send_if_modified(|published| std::mem::replace(published, leaderless) != leaderless);
            (lost.is_some() || inner.store.has_peers()).then_some(timing.heartbeat)
        };
        let changed = metrics.changed();
        let ended = match delay {
            Some(delay) => matches!(tokio::time::timeout(delay, changed).await, Ok(Err(_))),
            None => changed.await.is_err(),
        };
        if ended {
            return;
        }
    }
}
