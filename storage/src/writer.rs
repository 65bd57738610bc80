//! The writer: one task that batches waiting requests into one proposal, and therefore one log entry and one flush.
//!
//! Requests accumulate while a proposal is in flight, so batches grow with the load. Log space is reserved before
//! proposing, so a full disk rejects the requests without failing the Raft core. `cluster::propose` routes each batch
//! to the leader.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use tokio::sync::oneshot::error::RecvError;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep};

use crate::cluster::propose::Written;
use crate::cluster::{Cluster, LeaderLocation};
use crate::error::StoreError;
use crate::proposal::{MAX_BATCH, Pending, Proposal, RequestQueue};
use crate::raft::Outcome;

/// The maximum number of batches in flight: open, proposed locally, and forwarded to the leader.
const MAX_OPEN: usize = 4;
const MAX_PROPOSED: usize = 4;
const MAX_FORWARDED: usize = 32;

enum Event {
    Request(Pending),
    /// The result of the oldest open batch.
    Written(Proposal, Instant, Result<Outcome, RecvError>),
    HoldExpired,
    /// It is time to check for requests that have timed out.
    TimeoutCheck,
    Closing,
    End,
}

pub(crate) struct Writer {
    cluster: Arc<Cluster>,
    lane: Arc<RequestQueue>,
    /// A single-voter leader's open batches and when they were proposed, oldest first.
    open: VecDeque<(Proposal, Written, Instant)>,
    /// Batches that the Raft core has finished with, but that are still being flushed and applied.
    unanswered: VecDeque<(Proposal, Instant)>,
    closing: watch::Receiver<bool>,
    /// Coalesced writes that are delayed for batching, because with several voters every entry is flushed.
    held: Vec<Pending>,
    last_entry: Instant,
    in_flight: JoinSet<()>,
    /// The timer for the timeout check. It is not reset once armed, because resetting it for each batch would wake
    /// another thread.
    timeout_check: Pin<Box<Sleep>>,
    timeout_check_armed: bool,
}

impl Writer {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        requests: mpsc::Receiver<Pending>,
        closing: watch::Receiver<bool>,
    ) -> Self {
        let last_entry = Instant::now();
        let timeout_check = Box::pin(tokio::time::sleep_until(last_entry));
        let lane = Arc::new(RequestQueue::new(requests));
        Self {
            cluster,
            lane,
            open: VecDeque::new(),
            unanswered: VecDeque::new(),
            closing,
            held: Vec::new(),
            last_entry,
            in_flight: JoinSet::new(),
            timeout_check,
            timeout_check_armed: false,
        }
    }

    /// Runs until the store closes. Requests that were already accepted still get replies.
    pub(crate) async fn run(mut self) {
        loop {
            match self.event().await {
                Event::Request(first) if self.held.is_empty() && self.cluster.leads_alone() => self.write(first).await,
                Event::Request(first) => {
                    self.wait_for_slow_disk().await;
                    let batch = self.gather(first);
                    self.dispatch(batch).await;
                }
                Event::Written(proposal, proposed, outcome) => self.written(proposal, proposed, outcome),
                Event::HoldExpired => {
                    let arrived = if self.wait_for_slow_disk().await { self.lane.gather(|_| true) } else { Vec::new() };
                    self.dispatch(arrived).await;
                }
                Event::TimeoutCheck => self.fail_timed_out(),
                Event::Closing => self.lane.close(),
                Event::End => break,
            }
        }
        self.send_held().await;
        while let Some((proposal, written, proposed)) = self.open.pop_front() {
            self.written(proposal, proposed, written.await);
        }
        while self.in_flight.join_next().await.is_some() {}
        self.cluster.files.wait_single_node_flush().await;
    }

    async fn event(&mut self) -> Event {
        let due = self.last_entry + self.cluster.hold();
        loop {
            while self.unanswered.pop_front_if(|(proposal, _)| proposal.has_responded()).is_some() {}
            if !self.open.is_empty() || !self.unanswered.is_empty() {
                self.arm_timeout_check();
            }
            let has_capacity = self.open.len() < MAX_OPEN;
            let oldest = async {
                match self.open.front_mut() {
                    Some((_, written, _)) => written.await,
                    None => std::future::pending().await,
                }
            };
            let outcome = tokio::select! {
                biased;
                _ = self.closing.wait_for(|closing| *closing), if !self.lane.is_closed() => return Event::Closing,
                () = tokio::time::sleep_until(due), if !self.held.is_empty() => return Event::HoldExpired,
                Some(_) = self.in_flight.join_next() => continue,
                outcome = oldest => outcome,
                first = self.lane.next(), if has_capacity => {
                    return first.map_or(Event::End, Event::Request);
                }
                () = self.timeout_check.as_mut(), if self.timeout_check_armed => return Event::TimeoutCheck,
            };
            if let Some((proposal, _, proposed)) = self.open.pop_front() {
                return Event::Written(proposal, proposed, outcome);
            }
        }
    }

    /// Proposes an open batch, and waits until it is closed.
    async fn write(&mut self, first: Pending) {
        let Some((proposal, written)) = self.cluster.propose_open(first, &self.lane).await else { return };
        self.open.push_back((proposal, written, Instant::now()));
        loop {
            self.arm_timeout_check();
            let Some((_, written, _)) = self.open.back_mut() else { return };
            tokio::select! {
                biased;
                () = self.lane.sealed.notified() => return,
                outcome = written => {
                    if let Some((proposal, _, proposed)) = self.open.pop_back() {
                        self.written(proposal, proposed, outcome);
                    }
                    return;
                }
                () = self.timeout_check.as_mut() => self.fail_timed_out(),
            }
        }
    }

    fn arm_timeout_check(&mut self) {
        if !std::mem::replace(&mut self.timeout_check_armed, true) {
            self.timeout_check.as_mut().reset(Instant::now() + self.cluster.timing.answer / 4);
        }
    }

    /// Fails requests that have waited longer than the flush timeout, with an unknown outcome.
    fn fail_timed_out(&mut self) {
        self.timeout_check_armed = false;
        let Some(since) = Instant::now().checked_sub(self.cluster.timing.answer) else { return };
        let open = self.open.iter().map(|(proposal, _, proposed)| (proposal, proposed));
        let all = self.unanswered.iter().map(|(proposal, proposed)| (proposal, proposed)).chain(open);
        all.filter(|(_, proposed)| **proposed <= since).for_each(|(proposal, _)| proposal.fail(&StoreError::Unknown));
        self.lane.expire(since);
    }

    /// Handles the Raft core's result. The callers already have their replies if the batch was applied.
    fn written(&mut self, proposal: Proposal, proposed: Instant, outcome: Result<Outcome, RecvError>) {
        match outcome {
            Ok(Ok(_)) if proposal.has_responded() => {}
            Ok(Ok(_)) => self.unanswered.push_back((proposal, proposed)),
            // The batch had no effect, so retry it, possibly on another leader.
            Ok(Err(_)) => {
                for pending in proposal.take_back() {
                    let cluster = self.cluster.clone();
                    self.in_flight.spawn(async move { cluster.commit_batch(vec![pending]).await });
                }
            }
            Err(_) => proposal.fail(&StoreError::Failed),
        }
    }

    /// Each entry costs a flush, so on a slow disk the leader writes one at a time, with all requests that have waited.
    /// Returns whether it has waited.
    async fn wait_for_slow_disk(&mut self) -> bool {
        let flush = self.cluster.flush_allowance();
        if flush.is_zero() || self.cluster.lead() != LeaderLocation::Local {
            return false;
        }
        while self.in_flight.join_next().await.is_some() {}
        // The clients that have just got their responses send their next requests.
        tokio::time::sleep(flush / 10).await;
        true
    }

    fn gather(&mut self, first: Pending) -> Vec<Pending> {
        let here_only = first.local_only;
        let size = first.size;
        self.lane.put_back(first);
        // A request that must not be forwarded gets its own batch.
        self.lane.gather(|total| total == size || !here_only)
    }

    async fn dispatch(&mut self, mut batch: Vec<Pending>) {
        if self.held.is_empty() && self.cluster.alone() {
            self.cluster.commit_batch(batch).await;
            return;
        }
        // A request that must not be forwarded gets its own batch, so that its failure affects no others.
        let (here_only, others): (Vec<_>, Vec<_>) = batch.drain(..).partition(|pending| pending.local_only);
        for pending in here_only {
            self.send(vec![pending], MAX_PROPOSED).await;
        }
        if self.cluster.lead() != LeaderLocation::Local {
            let (synced, coalesced) = others.into_iter().partition(|pending| pending.command.synced());
            self.send(synced, MAX_FORWARDED).await;
            self.held.extend(coalesced);
            self.send_held().await;
            return;
        }
        let urgent = others.iter().any(|pending| pending.command.synced());
        self.held.extend(others);
        if urgent || self.last_entry.elapsed() >= self.cluster.hold() || self.held.len() >= MAX_BATCH {
            self.send_held().await;
        }
    }

    async fn send_held(&mut self) {
        let held = std::mem::take(&mut self.held);
        self.send(held, MAX_PROPOSED).await;
    }

    async fn send(&mut self, batch: Vec<Pending>, at_once: usize) {
        if batch.is_empty() {
            return;
        }
        while self.in_flight.len() >= at_once {
            self.in_flight.join_next().await;
        }
        self.last_entry = Instant::now();
        let cluster = self.cluster.clone();
        self.in_flight.spawn(async move { cluster.commit_batch(batch).await });
    }
}

/// Whether the disk is full or a quota is exceeded.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
