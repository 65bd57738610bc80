//! Peer RPC responses and rejection reasons.

use openraft::Vote;
use openraft::raft::{AppendEntriesResponse, VoteResponse};

use super::fields::{log_id, put_log_id, put_texts, put_vote, texts, vote};
use super::outcome;
use crate::codec::{DecodeError, Decoder, put_u64};
use crate::command::Reply;
use crate::error::StoreError;
use crate::member_types::{MemberError, MemberId};

/// Why a request was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("the Raft message is malformed")]
    Malformed,
    #[error("Raft protocol version {0} is not supported")]
    Version(u8),
    #[error("this member belongs to cluster {0:016x}")]
    OtherCluster(u64),
    #[error("the request is addressed to another member; this member is {0:016x}")]
    OtherMember(MemberId),
    /// Holds the log index of the membership that excludes the sender.
    #[error("the sender is not a member")]
    NotAMember(u64),
    #[error("the cluster was reset without the sender and is now generation {0}")]
    Forked(u64),
    #[error("the cluster was reset without this member, which must join again")]
    LeftBehind,
    #[error("the sender's certificate is not that of the member it claims to be")]
    WrongIdentity,
    #[error("this member has stopped")]
    Stopped,
    #[error("no space is left on this member's disk")]
    DiskFull,
    #[error("another process uses the same member ID")]
    Twin,
}

#[derive(Debug)]
pub(crate) enum Response {
    Refused(Refusal),
    Vote(VoteResponse<u64>),
    PreVote(bool),
    Append(AppendEntriesResponse<u64>),
    /// The number of snapshot bytes received and synced so far.
    Have {
        vote: Vote<u64>,
        offset: u64,
    },
    Installed(Vote<u64>),
    /// The snapshot is corrupt or unknown; restart the transfer.
    Restart,
    NotLeader,
    /// Outcomes of forwarded transactions, and the log index by which they are applied.
    Outcomes {
        index: u64,
        outcomes: Vec<Result<Reply, StoreError>>,
    },
    Index(u64),
    Lease(Result<u64, StoreError>),
    Change(Result<(), MemberError>),
    Done,
    /// The member's client URLs.
    Described(Vec<String>),
}

impl Refusal {
    fn encode(self, out: &mut Vec<u8>) {
        let (kind, value) = match self {
            Self::Malformed => (0, 0),
            Self::Version(version) => (1, u64::from(version)),
            Self::OtherCluster(id) => (2, id),
            Self::OtherMember(id) => (3, id),
            Self::NotAMember(index) => (4, index),
            Self::Forked(generation) => (5, generation),
            Self::LeftBehind => (6, 0),
            Self::WrongIdentity => (7, 0),
            Self::Stopped => (8, 0),
            Self::DiskFull => (9, 0),
            Self::Twin => (10, 0),
        };
        out.push(kind);
        put_u64(out, value);
    }

    fn decode(input: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let (kind, value) = (input.u8()?, input.u64()?);
        Ok(match kind {
            0 => Self::Malformed,
            1 => Self::Version(u8::try_from(value).map_err(|_| DecodeError("version"))?),
            2 => Self::OtherCluster(value),
            3 => Self::OtherMember(value),
            4 => Self::NotAMember(value),
            5 => Self::Forked(value),
            6 => Self::LeftBehind,
            7 => Self::WrongIdentity,
            8 => Self::Stopped,
            9 => Self::DiskFull,
            10 => Self::Twin,
            _ => return Err(DecodeError("refusal")),
        })
    }
}

impl Response {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Refused(refusal) => {
                out.push(0);
                refusal.encode(out);
            }
            Self::Vote(response) => {
                out.push(1);
                put_vote(out, &response.vote);
                out.push(u8::from(response.vote_granted));
                put_log_id(out, response.last_log_id);
            }
            Self::PreVote(granted) => out.extend([2, u8::from(*granted)]),
            Self::Append(response) => {
                out.push(3);
                match response {
                    AppendEntriesResponse::Success => out.push(0),
                    AppendEntriesResponse::PartialSuccess(upto) => {
                        out.push(1);
                        put_log_id(out, *upto);
                    }
                    AppendEntriesResponse::Conflict => out.push(2),
                    AppendEntriesResponse::HigherVote(vote) => {
                        out.push(3);
                        put_vote(out, vote);
                    }
                }
            }
            Self::Have { vote, offset } => {
                out.push(4);
                put_vote(out, vote);
                put_u64(out, *offset);
            }
            Self::Installed(vote) => {
                out.push(5);
                put_vote(out, vote);
            }
            Self::Restart => out.push(6),
            Self::NotLeader => out.push(7),
            Self::Outcomes { index, outcomes } => {
                out.push(8);
                put_u64(out, *index);
                put_u64(out, outcomes.len() as u64);
                outcomes.iter().for_each(|outcome| outcome::put(out, outcome));
            }
            Self::Index(index) => {
                out.push(9);
                put_u64(out, *index);
            }
            Self::Lease(outcome) => {
                out.push(10);
                outcome::put_lease(out, outcome);
            }
            Self::Change(outcome) => {
                out.push(11);
                outcome::put_change(out, outcome);
            }
            Self::Done => out.push(12),
            Self::Described(urls) => {
                out.push(13);
                put_texts(out, urls);
            }
        }
    }

    pub(crate) fn decode(input: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let response = match input.u8()? {
            0 => Self::Refused(Refusal::decode(input)?),
            1 => {
                let (vote, vote_granted) = (vote(input)?, input.bool()?);
                Self::Vote(VoteResponse { vote, vote_granted, last_log_id: log_id(input)? })
            }
            2 => Self::PreVote(input.bool()?),
            3 => Self::Append(match input.u8()? {
                0 => AppendEntriesResponse::Success,
                1 => AppendEntriesResponse::PartialSuccess(log_id(input)?),
                2 => AppendEntriesResponse::Conflict,
                3 => AppendEntriesResponse::HigherVote(vote(input)?),
                _ => return Err(DecodeError("append answer")),
            }),
            4 => Self::Have { vote: vote(input)?, offset: input.u64()? },
            5 => Self::Installed(vote(input)?),
            6 => Self::Restart,
            7 => Self::NotLeader,
            8 => {
                let index = input.u64()?;
                let outcomes = (0..input.len()?).map(|_| outcome::get(input)).collect::<Result<_, _>>()?;
                Self::Outcomes { index, outcomes }
            }
            9 => Self::Index(input.u64()?),
            10 => Self::Lease(outcome::lease(input)?),
            11 => Self::Change(outcome::change(input)?),
            12 => Self::Done,
            13 => Self::Described(texts(input)?),
            _ => return Err(DecodeError("answer")),
        };
        if input.is_empty() { Ok(response) } else { Err(DecodeError("answer")) }
    }
}
