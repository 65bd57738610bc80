//! The peer RPC server.
//!
//! The frame, cluster ID, generation, recipient and sender of a request are validated before it is decoded. A sender
//! that is no longer a member gets the reason in the response.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteResponse};
use openraft::{Entry, EntryPayload, LogId, Vote};

use super::Cluster;
use super::disk_space::FailedWrite;
use crate::codec::Decoder;
use crate::error::StoreError;
use crate::member_types::Exclusion;
use crate::raft::{self, Types, message_validation};
use crate::rpc::frame::{self, Envelope};
use crate::rpc::{Forward, Refusal, Request, Response};
use crate::transport::PeerIdentity;
use crate::witness;
use crate::writer::is_full;

/// The number of forwarded requests remembered per member, so that duplicates are not executed twice.
const DEDUP_WINDOW: u64 = 1 << 16;
/// The free log space that a member needs in order to report that its disk is not full.
const SPACE_PROBE_BYTES: u64 = 64 << 10;

/// The requests that one member has forwarded to this one.
#[derive(Debug, Default)]
pub(super) struct Window {
    session: u64,
    /// All lower sequence numbers count as seen.
    floor: u64,
    seen: BTreeSet<u64>,
}

impl Window {
    /// Whether the request is new, rather than a duplicate.
    fn admit(&mut self, session: u64, sequence: u64) -> bool {
        if session < self.session {
            return false;
        }
        if session > self.session {
            *self = Self { session, ..Self::default() };
        }
        if sequence < self.floor || !self.seen.insert(sequence) {
            return false;
        }
        while self.seen.remove(&self.floor) {
            self.floor += 1;
        }
        // Requests that went to another leader leave permanent gaps.
        let newest = self.seen.last().copied().unwrap_or(self.floor);
        if newest - self.floor > DEDUP_WINDOW {
            self.floor = newest - DEDUP_WINDOW / 2;
            self.seen = self.seen.split_off(&self.floor);
        }
        true
    }
}

impl Cluster {
    /// Handles a peer request. Errors are encoded in the response.
    pub(crate) async fn handle(&self, bytes: &[u8], peer: &PeerIdentity) -> Bytes {
        let response = match frame::open_request(bytes) {
            Ok((envelope, body)) => match self.admit(&envelope, peer) {
                Ok(()) => match Request::decode(&mut Decoder::new(body)) {
                    Ok(request) if message_validation::matches_sender(envelope.from, self.me(), &request) => {
                        match self.restrict_witness(&envelope, peer, request) {
                            Ok(request) => self.respond(&envelope, request).await,
                            Err(refusal) => Response::Refused(refusal),
                        }
                    }
                    Ok(_) => {
                        tracing::warn!(from = envelope.from, "rejected Raft message: sender ID does not match");
                        Response::Refused(Refusal::Malformed)
                    }
                    Err(error) => {
                        tracing::warn!(from = envelope.from, %error, "rejected Raft message: cannot decode it");
                        Response::Refused(Refusal::Malformed)
                    }
                },
                Err(refusal) => Response::Refused(refusal),
            },
            Err(refusal) => Response::Refused(refusal),
        };
        frame::response(&response)
    }

    fn admit(&self, envelope: &Envelope, peer: &PeerIdentity) -> Result<(), Refusal> {
        let mine = self.link.cluster;
        if envelope.cluster.id != mine.id {
            return Err(Refusal::OtherCluster(mine.id));
        }
        if envelope.to != self.me() {
            return Err(Refusal::OtherMember(self.me()));
        }
        if envelope.cluster.generation < mine.generation {
            return Err(Refusal::Forked(mine.generation));
        }
        if envelope.cluster.generation > mine.generation {
            if !peer.is_witness() {
                self.link.exclude(Exclusion::Forked { generation: envelope.cluster.generation });
            }
            return Err(Refusal::LeftBehind);
        }
        let metrics = self.metrics();
        let metrics = metrics.borrow();
        let known = metrics.membership_config.membership().get_node(&envelope.from);
        match (known, &peer.name) {
            (Some(member), Some(name)) if !member.name.is_empty() && member.name != *name => {
                return Err(Refusal::WrongIdentity);
            }
            (None, _) => return Ok(()),
            (Some(_), _) => {}
        }
        let mut processes = self.processes.lock();
        let known = processes.entry(envelope.from).or_insert((envelope.session, envelope.process));
        if *known == (envelope.session, envelope.process) {
            return Ok(());
        }
        if envelope.session <= known.0 {
            tracing::warn!(
                member = envelope.from,
                "two processes use the same Raft member ID; rejecting the older \
                one"
            );
            return Err(Refusal::Twin);
        }
        *known = (envelope.session, envelope.process);
        Ok(())
    }

    /// Rejects the requests that a witness may not send, and decrypts its entries. Other members' requests pass.
    fn restrict_witness(
        &self,
        envelope: &Envelope,
        peer: &PeerIdentity,
        mut request: Request,
    ) -> Result<Request, Refusal> {
        if !peer.is_witness() {
            return Ok(request);
        }
        let known = self.metrics().borrow().membership_config.membership().get_node(&envelope.from).cloned();
        if !witness::may_send(envelope.from, known.as_ref(), self.link.term(), &request) {
            return Err(Refusal::WrongIdentity);
        }
        let Request::Append(append) = &mut request else { return Ok(request) };
        let decrypt = |keys| witness::decrypt(keys, self.link.cluster, &mut append.entries, |id| self.local_entry(id));
        if self.link.transport.as_deref().and_then(decrypt).is_none() {
            tracing::error!(
                witness = envelope.from,
                "rejected Raft entries from the witness: they change the membership or cannot be decrypted; only \
                 another server can provide them"
            );
            return Err(Refusal::Malformed);
        }
        Ok(request)
    }

    /// The entry at the index of `log_id`. The Raft core skips applied entries, so their content does not matter.
    fn local_entry(&self, log_id: LogId<u64>) -> Option<Entry<Types>> {
        if log_id.index <= self.shared.applied() {
            return Some(Entry { log_id, payload: EntryPayload::Blank });
        }
        let run = self.files.log().read(log_id.index..log_id.index.saturating_add(1), 1).ok()?;
        raft::decode(run.bodies().next()?).ok()
    }

    /// Rejects a sender that is not in the leader's membership.
    fn check_member(&self, envelope: &Envelope) -> Result<(), Response> {
        let metrics = self.metrics();
        let metrics = metrics.borrow();
        let config = &metrics.membership_config;
        let index = config.log_id().map_or(0, |id| id.index);
        match config.membership().get_node(&envelope.from) {
            Some(_) => Ok(()),
            // The Raft core publishes a membership only after it has written it and contacted the new member, which may
            // be this sender.
            None if index < self.files.membership() => Err(Response::NotLeader),
            None => Err(Response::Refused(Refusal::NotAMember(index))),
        }
    }

    async fn respond(&self, envelope: &Envelope, request: Request) -> Response {
        match request {
            Request::Vote(request) => self.vote(request).await,
            Request::PreVote { last } => self.pre_vote(envelope, last).await,
            Request::Append(request) => self.append(request).await,
            Request::Offer(offer) => self.offered(*offer).await,
            Request::Chunk { crc, offset, data } => self.chunk(crc, offset, data).await,
            Request::Install { crc } => self.install(crc).await,
            Request::Alive { vote } => self.handle_heartbeat(&vote),
            Request::TakeOver => {
                self.taking_over.notify_one();
                Response::Done
            }
            Request::Describe => Response::Described(self.advertised()),
            Request::Forward(_)
            | Request::ReadIndex
            | Request::KeepAlive { .. }
            | Request::TimeLeft { .. }
            | Request::Change(_) => {
                let Some(term) = self.leading_term().filter(|_| !self.link.witness) else {
                    return Response::NotLeader;
                };
                match self.check_member(envelope) {
                    Ok(()) => self.handle_as_leader(envelope, term, request).await,
                    Err(refused) => refused,
                }
            }
        }
    }

    /// Handles the requests that only the leader serves.
    async fn handle_as_leader(&self, envelope: &Envelope, term: u64, request: Request) -> Response {
        match request {
            Request::Forward(forward) => self.forwarded(envelope, term, forward).await,
            Request::ReadIndex => match self.read_index().await {
                Ok(index) => Response::Index(index),
                Err(_) => Response::NotLeader,
            },
            Request::KeepAlive { lease } => Response::Lease(self.keep_alive_here(lease).await),
            Request::TimeLeft { lease } => Response::Lease(self.time_left_here(lease).await),
            Request::Change(change) => Response::Change(self.change_as_leader(change).await),
            _ => Response::Refused(Refusal::Malformed),
        }
    }

    /// Records contact with the leader before the Raft core does, because a flush may block the core for seconds.
    fn record_leader_contact(&self, vote: &Vote<u64>) -> bool {
        let follows = vote.committed && *vote >= self.metrics().borrow().vote;
        if follows {
            self.mark_leader_alive();
        }
        follows
    }

    /// Handles a keep-alive, which also probes for free disk space.
    fn handle_heartbeat(&self, vote: &Vote<u64>) -> Response {
        if !self.record_leader_contact(vote) {
            return Response::NotLeader;
        }
        match self.files.log().reserve(SPACE_PROBE_BYTES) {
            Err(error) if is_full(&error) => Response::Refused(Refusal::DiskFull),
            Ok(()) | Err(_) => Response::Done,
        }
    }

    /// Whether the entries or their predecessor conflict with applied entries. A valid leader never sends such a
    /// request.
    fn contradicts(&self, request: &AppendEntriesRequest<Types>) -> bool {
        let applied = self.shared.applied();
        if let Some(prev) = request.prev_log_id.filter(|prev| prev.index <= applied) {
            let known = self.files.log_id(prev.index);
            let purged = || self.files.last_log_id().is_none_or(|last| prev <= last);
            if !known.map_or_else(purged, |known| known == prev) {
                return true;
            }
        }
        let known = request.entries.iter().take_while(|entry| entry.log_id.index <= applied);
        known.into_iter().any(|entry| self.files.log_id(entry.log_id.index).is_some_and(|known| known != entry.log_id))
    }

    async fn append(&self, request: AppendEntriesRequest<Types>) -> Response {
        if self.contradicts(&request) {
            tracing::error!(leader = %request.vote, "rejected Raft entries: they conflict with entries that this member has already applied");
            return Response::Refused(Refusal::Malformed);
        }
        self.record_leader_contact(&request.vote);
        // Reserve space first: the Raft core must never see an append fail with ENOSPC.
        let size: usize = request.entries.iter().map(raft::size).sum();
        if size > 0
            && let Err(error) = self.files.log().reserve(size as u64)
        {
            return self.refuse(
                FailedWrite::Entries(size as u64),
                &error,
                "cannot reserve log space for entries from the leader",
            );
        }
        match self.raft.append_entries(request).await {
            Ok(response) => {
                if size > 0 && matches!(response, AppendEntriesResponse::Success) {
                    self.record_free_space(FailedWrite::blocks_replication);
                }
                if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
                    self.mark_leader_alive();
                }
                Response::Append(response)
            }
            Err(_) => Response::Refused(Refusal::Stopped),
        }
    }

    /// Rejects a request after a write error.
    pub(super) fn refuse(&self, write: FailedWrite, error: &io::Error, what: &'static str) -> Response {
        if !is_full(error) {
            tracing::error!(%error, "{what}");
            return Response::Refused(Refusal::Stopped);
        }
        self.record_full_disk(write, error);
        Response::Refused(Refusal::DiskFull)
    }

    async fn vote(&self, request: openraft::raft::VoteRequest<u64>) -> Response {
        if self.files.recovering() {
            let vote = self.files.vote().unwrap_or_default();
            return Response::Vote(VoteResponse { vote, vote_granted: false, last_log_id: self.files.last_log_id() });
        }
        match self.raft.vote(request).await {
            Ok(response) => {
                if response.vote_granted {
                    // Give the winner time to send its first heartbeat.
                    self.mark_leader_alive();
                }
                Response::Vote(response)
            }
            Err(_) => Response::Refused(Refusal::Stopped),
        }
    }

    async fn pre_vote(&self, envelope: &Envelope, last: Option<openraft::LogId<u64>>) -> Response {
        // A removal takes effect only when it is committed. Until then it may be rolled back.
        let in_effect = self.check_member(envelope).is_ok();
        let removed = {
            let state = self.shared.read();
            let known = in_effect || state.membership.membership().get_node(&envelope.from).is_some();
            (!known).then(|| state.membership.log_id().map_or(0, |id| id.index))
        };
        match removed {
            Some(index) => Response::Refused(Refusal::NotAMember(index)),
            None => Response::PreVote(self.grants_pre_vote(envelope.from, last).await),
        }
    }

    async fn forwarded(&self, envelope: &Envelope, term: u64, forward: Forward) -> Response {
        let Forward { term: wanted, session, sequence, commands } = forward;
        if wanted != term {
            return Response::NotLeader;
        }
        let first = {
            let mut windows = self.forwarded.lock();
            windows.entry(envelope.from).or_default().admit(session, sequence)
        };
        if !first {
            // This is a duplicate. The original gets the real outcome, but the sender may see either response.
            let outcomes = commands.iter().map(|_| Err(StoreError::Unknown)).collect();
            return Response::Outcomes { index: 0, outcomes };
        }
        let mut waiting = Vec::with_capacity(commands.len());
        for command in commands {
            waiting.push(self.requests.enqueue(command).await);
        }
        let mut outcomes = Vec::with_capacity(waiting.len());
        for response in waiting {
            outcomes.push(match response {
                Ok(response) => response.await.unwrap_or(Err(StoreError::Unknown)),
                Err(error) => Err(error),
            });
        }
        Response::Outcomes { index: self.shared.applied(), outcomes }
    }

    /// A lease's remaining TTL in seconds, by the leader's clock.
    pub(crate) async fn time_left_here(&self, lease: i64) -> Result<u64, StoreError> {
        if !self.alone() {
            self.barrier().await?;
        }
        let left = self.shared.deadlines().remaining(lease, tokio::time::Instant::now());
        left.map(|left| left.as_secs()).ok_or(StoreError::LeaseNotFound(lease))
    }

    /// Renews a lease after confirming that this member is still the leader.
    pub(crate) async fn keep_alive_here(&self, lease: i64) -> Result<u64, StoreError> {
        if !self.alone() {
            self.barrier().await?;
        }
        let renewed = self.shared.deadlines().renew(lease, tokio::time::Instant::now());
        renewed.map(|ttl| ttl.as_secs()).ok_or(StoreError::LeaseNotFound(lease))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deduplicates_forwarded_requests() {
        let mut window = Window::default();
        assert!(window.admit(5, 0) && window.admit(5, 1) && window.admit(5, 3));
        assert!(!window.admit(5, 1) && !window.admit(5, 0) && !window.admit(5, 3));
        assert!(window.admit(5, 2) && !window.admit(5, 2));
        assert!(window.admit(6, 0), "a new session begins anew");
        assert!(!window.admit(5, 9), "a session that is over stays over");
        assert!(window.admit(6, 3 * DEDUP_WINDOW) && !window.admit(6, 7), "too old to be told from a copy");
        assert!(window.seen.len() < 3);
    }
}
