//! Validates Raft messages before they reach the Raft core. The core assumes well-behaved peers and would panic or
//! miscount otherwise, so messages from a faulty or impersonating peer are rejected here.
//!
//! `cluster::serve` validates requests and `raft::network` validates responses.

use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteResponse};
use openraft::{LogId, Vote};

use super::Types;
use crate::member_types::MemberId;
use crate::rpc::Request;

/// The parts of an append request that its response is checked against.
#[derive(Debug)]
pub(crate) struct SentAppend {
    vote: Vote<u64>,
    prev: Option<LogId<u64>>,
    last: Option<LogId<u64>>,
}

impl From<&AppendEntriesRequest<Types>> for SentAppend {
    fn from(request: &AppendEntriesRequest<Types>) -> Self {
        let prev = request.prev_log_id;
        Self { vote: request.vote, prev, last: request.entries.last().map(|entry| entry.log_id).or(prev) }
    }
}

/// Whether a reported higher vote is plausible: it must be newer, and not for this member, which knows its own votes.
fn newer(heard: &Vote<u64>, known: &Vote<u64>, me: MemberId) -> bool {
    heard > known && heard.leader_id.node_id != me
}

impl SentAppend {
    pub(crate) fn is_valid_response(&self, response: &AppendEntriesResponse<u64>, me: MemberId) -> bool {
        match response {
            AppendEntriesResponse::Success => true,
            AppendEntriesResponse::PartialSuccess(upto) => *upto >= self.prev && *upto <= self.last,
            // There can be no conflict before the first entry.
            AppendEntriesResponse::Conflict => self.prev.is_some(),
            AppendEntriesResponse::HigherVote(vote) => newer(vote, &self.vote, me),
        }
    }
}

pub(crate) fn is_valid_vote_response(requested: &Vote<u64>, response: &VoteResponse<u64>, me: MemberId) -> bool {
    let own = response.vote.leader_id.node_id == me;
    if response.vote_granted { response.vote == *requested } else { !own || response.vote <= *requested }
}

/// Whether a request matches its sender: a candidate requests votes only for itself, and only a leader replicates.
pub(crate) fn matches_sender(from: MemberId, me: MemberId, request: &Request) -> bool {
    if from == me {
        return false;
    }
    match request {
        Request::Vote(request) => request.vote.leader_id.node_id == from && !request.vote.committed,
        Request::Append(request) => leads(&request.vote, from) && in_order(request),
        Request::Offer(offer) => leads(&offer.vote, from) && offer.meta.last_log_id <= Some(end(&offer.vote)),
        Request::Alive { vote } => leads(vote, from),
        _ => true,
    }
}

fn leads(vote: &Vote<u64>, from: MemberId) -> bool {
    vote.leader_id.node_id == from && vote.committed
}

/// The highest possible log ID in a vote's term.
fn end(vote: &Vote<u64>) -> LogId<u64> {
    LogId::new(openraft::CommittedLeaderId::new(vote.leader_id.term, u64::MAX), u64::MAX)
}

/// Whether the entries' terms never decrease and do not exceed the leader's term. Contiguous indices are checked during
/// decoding.
fn in_order(request: &AppendEntriesRequest<Types>) -> bool {
    let mut last = request.prev_log_id;
    for entry in &request.entries {
        if Some(entry.log_id) <= last {
            return false;
        }
        last = Some(entry.log_id);
    }
    last <= Some(end(&request.vote))
}

#[cfg(test)]
mod tests {
    use openraft::{CommittedLeaderId, Entry, EntryPayload};

    use super::*;

    fn id(term: u64, index: u64) -> LogId<u64> {
        LogId::new(CommittedLeaderId::new(term, 1), index)
    }

    fn request(prev: Option<LogId<u64>>, entries: &[LogId<u64>]) -> AppendEntriesRequest<Types> {
        let entry = |log_id: &LogId<u64>| Entry { log_id: *log_id, payload: EntryPayload::Blank };
        let entries = entries.iter().map(entry).collect();
        AppendEntriesRequest { vote: Vote::new_committed(5, 1), prev_log_id: prev, entries, leader_commit: None }
    }

    #[test]
    fn rejects_impossible_responses() {
        let sent = SentAppend::from(&request(Some(id(4, 7)), &[id(5, 8), id(5, 9)]));
        for (fits, answer) in [
            (true, AppendEntriesResponse::Success),
            (true, AppendEntriesResponse::Conflict),
            (true, AppendEntriesResponse::PartialSuccess(Some(id(5, 8)))),
            (false, AppendEntriesResponse::PartialSuccess(Some(id(5, 10)))),
            (false, AppendEntriesResponse::PartialSuccess(Some(id(4, 6)))),
            (false, AppendEntriesResponse::PartialSuccess(None)),
            (true, AppendEntriesResponse::HigherVote(Vote::new(6, 2))),
            (false, AppendEntriesResponse::HigherVote(Vote::new(4, 2))),
            (false, AppendEntriesResponse::HigherVote(Vote::new_committed(9, 1))),
        ] {
            assert_eq!(sent.is_valid_response(&answer, 1), fits, "{answer:?}");
        }
        assert!(!SentAppend::from(&request(None, &[id(5, 0)])).is_valid_response(&AppendEntriesResponse::Conflict, 1));
        let asked = Vote::new(6, 1);
        let answer = |vote, vote_granted| VoteResponse { vote, vote_granted, last_log_id: None };
        assert!(
            is_valid_vote_response(&asked, &answer(asked, true), 1)
                && is_valid_vote_response(&asked, &answer(Vote::new(8, 2), false), 1)
        );
        assert!(!is_valid_vote_response(&asked, &answer(Vote::new(8, 2), true), 1));
        assert!(!is_valid_vote_response(&asked, &answer(Vote::new(8, 1), false), 1));
    }

    #[test]
    fn rejects_requests_on_behalf_of_another_member() {
        let append = |prev, entries: &[LogId<u64>]| Request::Append(request(prev, entries));
        assert!(matches_sender(1, 2, &append(Some(id(4, 7)), &[id(5, 8)])));
        assert!(!matches_sender(3, 2, &append(Some(id(4, 7)), &[id(5, 8)])), "another leads");
        assert!(!matches_sender(1, 1, &append(Some(id(4, 7)), &[id(5, 8)])), "from oneself");
        assert!(!matches_sender(1, 2, &append(Some(id(4, 7)), &[id(6, 8)])), "of a term to come");
        assert!(!matches_sender(1, 2, &append(Some(id(6, 7)), &[])), "after a term to come");
        assert!(!matches_sender(1, 2, &append(Some(id(4, 7)), &[id(5, 8), id(4, 9)])), "the terms go back");
        let vote = |vote| Request::Vote(openraft::raft::VoteRequest { vote, last_log_id: None });
        assert!(matches_sender(1, 2, &vote(Vote::new(6, 1))) && !matches_sender(1, 2, &vote(Vote::new(6, 3))));
        assert!(!matches_sender(1, 2, &vote(Vote::new_committed(6, 1))));
    }
}
