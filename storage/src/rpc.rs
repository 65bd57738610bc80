//! The peer RPC messages and their wire format.
//!
//! A request is `magic, version | crc of the rest | cluster, generation, from, to, session, process | kind, body`. A
//! response is `magic, version | crc of the rest | kind, body`. Decoding never panics. `peer_client` sends requests and
//! `cluster::serve` handles them.

mod fields;
pub(crate) mod frame;
mod outcome;
mod request;
mod response;

pub(crate) use request::{Change, Forward, Offer, Request};
pub(crate) use response::{Refusal, Response};

use crate::codec::Decoder;

/// Whether `bytes` is a well-framed peer request of a known type.
pub fn is_request(bytes: &[u8]) -> bool {
    frame::open_request(bytes).is_ok_and(|(_, body)| Request::decode(&mut Decoder::new(body)).is_ok())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use openraft::raft::{AppendEntriesRequest, VoteRequest};
    use openraft::{CommittedLeaderId, LogId, SnapshotMeta, Vote};

    use super::*;
    use crate::command::Command;
    use crate::member_types::{ClusterId, Member};

    fn framed(request: &Request) -> Bytes {
        let cluster = ClusterId { id: 7, generation: 1 };
        let envelope = frame::Envelope { cluster, from: 2, to: 3, session: 4, process: 5 };
        let bytes = frame::request(&envelope, request).unwrap();
        assert_eq!(frame::open_request(&bytes).unwrap().0, envelope);
        bytes
    }

    fn requests() -> Vec<Request> {
        let id = |index| LogId::new(CommittedLeaderId::new(3, 2), index);
        let entry = |index| openraft::Entry { log_id: id(index), payload: openraft::EntryPayload::Blank };
        let append = |entries| AppendEntriesRequest {
            vote: Vote::new_committed(3, 2),
            prev_log_id: Some(id(8)),
            entries,
            leader_commit: Some(id(7)),
        };
        let member = Member { name: "m".to_owned(), addresses: vec!["a".to_owned(), "b".to_owned()] };
        let vote = Vote::new(4, 2);
        vec![
            Request::Vote(VoteRequest { vote, last_log_id: Some(id(9)) }),
            Request::PreVote { last: None },
            Request::Append(append(vec![entry(9), entry(10)])),
            Request::Offer(Box::new(Offer { vote, meta: SnapshotMeta::default(), size: 9, crc: 5 })),
            Request::Chunk { crc: 5, offset: 3, data: Bytes::from_static(b"part") },
            Request::Install { crc: 5 },
            Request::Forward(Forward { term: 3, session: 1, sequence: 2, commands: vec![Command::Compact(4)] }),
            Request::ReadIndex,
            Request::KeepAlive { lease: -1 },
            Request::Change(Change::Add { id: 4, member: member.clone() }),
            Request::Change(Change::Update { id: 4, member }),
            Request::Change(Change::Transfer(4)),
            Request::TakeOver,
            Request::Alive { vote: Vote::new_committed(4, 2) },
            Request::Describe,
            Request::TimeLeft { lease: 5 },
        ]
    }

    #[test]
    fn requests_round_trip_and_reject_truncated_or_changed_input() {
        for request in requests() {
            let bytes = framed(&request);
            let (_, body) = frame::open_request(&bytes).unwrap();
            let read = Request::decode(&mut Decoder::new(body)).unwrap();
            assert_eq!(format!("{read:?}"), format!("{request:?}"));
            for cut in 0..body.len() {
                assert!(Request::decode(&mut Decoder::new(&body[..cut])).is_err(), "{request:?} cut at {cut} was read");
            }
            for bit in 0..bytes.len() * 8 {
                let mut flipped = bytes.to_vec();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert!(!is_request(&flipped), "{request:?} with bit {bit} flipped was read");
            }
        }
    }

    #[test]
    fn client_urls_round_trip() {
        let mut bytes = Vec::new();
        Response::Described(vec!["https://a:1".to_owned(), "b".to_owned()]).encode(&mut bytes);
        let Ok(Response::Described(urls)) = Response::decode(&mut Decoder::new(&bytes)) else { unreachable!() };
        assert_eq!(urls, ["https://a:1", "b"]);
        for cut in 0..bytes.len() {
            assert!(Response::decode(&mut Decoder::new(&bytes[..cut])).is_err(), "cut at {cut} was read");
        }
    }

    #[test]
    fn rejects_unordered_entries_and_huge_terms() {
        let id = |index| LogId::new(CommittedLeaderId::new(3, 2), index);
        let entry = openraft::Entry { log_id: id(5), payload: openraft::EntryPayload::Blank };
        let vote = Vote::new_committed(3, 2);
        let gap = AppendEntriesRequest { vote, prev_log_id: Some(id(2)), entries: vec![entry], leader_commit: None };
        assert!(!is_request(&framed(&Request::Append(gap))));
        let vote = VoteRequest { vote: Vote::new(u64::MAX, 2), last_log_id: None };
        assert!(!is_request(&framed(&Request::Vote(vote))));
    }
}
