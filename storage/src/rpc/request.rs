//! Peer RPC requests.

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::{LogId, SnapshotMeta, Vote};

use super::fields::{log_id, put_log_id, put_texts, put_vote, text, texts, vote};
use crate::codec::{DecodeError, Decoder, put_bytes, put_i64, put_u64};
use crate::command::Command;
use crate::member_types::{Member, MemberId};
use crate::raft::{self, Types};

/// Announces a snapshot. Its size and checksum identify it, so that an interrupted transfer can resume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Offer {
    pub(crate) vote: Vote<u64>,
    pub(crate) meta: SnapshotMeta<u64, Member>,
    pub(crate) size: u64,
    /// The checksum of the whole file.
    pub(crate) crc: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Add { id: MemberId, member: Member },
    Update { id: MemberId, member: Member },
    Promote(MemberId),
    Remove(MemberId),
    Transfer(MemberId),
}

/// Commands that a follower forwards. They are valid only for one leader and term, so a delayed duplicate cannot run
/// twice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Forward {
    pub(crate) term: u64,
    /// Incremented each time the sender starts.
    pub(crate) session: u64,
    /// Incremented with each request of a session.
    pub(crate) sequence: u64,
    pub(crate) commands: Vec<Command>,
}

#[derive(Debug)]
pub(crate) enum Request {
    Vote(VoteRequest<u64>),
    /// Raft pre-vote. It changes no state.
    PreVote {
        last: Option<LogId<u64>>,
    },
    Append(AppendEntriesRequest<Types>),
    Offer(Box<Offer>),
    Chunk {
        crc: u32,
        offset: u64,
        data: Bytes,
    },
    Install {
        crc: u32,
    },
    Forward(Forward),
    ReadIndex,
    KeepAlive {
        lease: i64,
    },
    Change(Change),
    /// The leader transfers leadership to the recipient.
    TakeOver,
    /// A keep-alive from the leader, sent while a flush blocks normal heartbeats.
    Alive {
        vote: Vote<u64>,
    },
    /// Queries the recipient's client URLs.
    Describe,
    /// Queries a lease's remaining TTL.
    TimeLeft {
        lease: i64,
    },
}

impl Request {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) -> serde_json::Result<()> {
        match self {
            Self::Vote(request) => {
                out.push(0);
                put_vote(out, &request.vote);
                put_log_id(out, request.last_log_id);
            }
            Self::PreVote { last } => {
                out.push(1);
                put_log_id(out, *last);
            }
            Self::Append(request) => {
                out.push(2);
                put_vote(out, &request.vote);
                put_log_id(out, request.prev_log_id);
                put_log_id(out, request.leader_commit);
                put_u64(out, request.entries.len() as u64);
                for entry in &request.entries {
                    put_bytes(out, &raft::encode(entry)?);
                }
            }
            Self::Offer(offer) => {
                out.push(3);
                put_vote(out, &offer.vote);
                put_bytes(out, &serde_json::to_vec(&offer.meta)?);
                put_u64(out, offer.size);
                put_u64(out, u64::from(offer.crc));
            }
            Self::Chunk { crc, offset, data } => {
                out.push(4);
                put_u64(out, u64::from(*crc));
                put_u64(out, *offset);
                put_bytes(out, data);
            }
            Self::Install { crc } => {
                out.push(5);
                put_u64(out, u64::from(*crc));
            }
            Self::Forward(forward) => {
                out.push(6);
                put_u64(out, forward.term);
                put_u64(out, forward.session);
                put_u64(out, forward.sequence);
                put_u64(out, forward.commands.len() as u64);
                forward.commands.iter().for_each(|command| command.encode(out));
            }
            Self::ReadIndex => out.push(7),
            Self::KeepAlive { lease } => {
                out.push(8);
                put_i64(out, *lease);
            }
            Self::Change(change) => {
                out.push(9);
                put_change(out, change);
            }
            Self::TakeOver => out.push(10),
            Self::Alive { vote } => {
                out.push(11);
                put_vote(out, vote);
            }
            Self::Describe => out.push(12),
            Self::TimeLeft { lease } => {
                out.push(13);
                put_i64(out, *lease);
            }
        }
        Ok(())
    }

    pub(crate) fn decode(input: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let request = match input.u8()? {
            0 => Self::Vote(VoteRequest { vote: vote(input)?, last_log_id: log_id(input)? }),
            1 => Self::PreVote { last: log_id(input)? },
            2 => {
                let (vote, prev_log_id, leader_commit) = (vote(input)?, log_id(input)?, log_id(input)?);
                let entry = |input: &mut Decoder<'_>| raft::decode(input.slice()?);
                let entries = (0..input.len()?).map(|_| entry(input)).collect::<Result<Vec<_>, _>>()?;
                contiguous(prev_log_id, entries.iter().map(|entry| entry.log_id.index))?;
                Self::Append(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
            }
            3 => {
                let vote = vote(input)?;
                let meta = serde_json::from_slice(input.slice()?).map_err(|_| DecodeError("snapshot description"))?;
                Self::Offer(Box::new(Offer { vote, meta, size: input.u64()?, crc: crc(input)? }))
            }
            4 => Self::Chunk { crc: crc(input)?, offset: input.u64()?, data: input.bytes()? },
            5 => Self::Install { crc: crc(input)? },
            6 => {
                let (term, session, sequence) = (input.u64()?, input.u64()?, input.u64()?);
                let commands = (0..input.len()?).map(|_| Command::decode(input)).collect::<Result<_, _>>()?;
                Self::Forward(Forward { term, session, sequence, commands })
            }
            7 => Self::ReadIndex,
            8 => Self::KeepAlive { lease: input.i64()? },
            9 => Self::Change(change(input)?),
            10 => Self::TakeOver,
            11 => Self::Alive { vote: vote(input)? },
            12 => Self::Describe,
            13 => Self::TimeLeft { lease: input.i64()? },
            _ => return Err(DecodeError("request")),
        };
        if input.is_empty() { Ok(request) } else { Err(DecodeError("request")) }
    }
}

/// Checks that the indices are contiguous after `prev`, which the Raft core assumes.
fn contiguous(prev: Option<LogId<u64>>, indices: impl Iterator<Item = u64>) -> Result<(), DecodeError> {
    let mut next = prev.map_or(Some(0), |prev| prev.index.checked_add(1));
    for index in indices {
        if next != Some(index) {
            return Err(DecodeError("order of entries"));
        }
        next = index.checked_add(1);
    }
    Ok(())
}

fn crc(input: &mut Decoder<'_>) -> Result<u32, DecodeError> {
    u32::try_from(input.u64()?).map_err(|_| DecodeError("checksum"))
}

fn put_change(out: &mut Vec<u8>, change: &Change) {
    match change {
        Change::Add { id, member } => {
            out.push(0);
            put_member(out, *id, member);
        }
        Change::Update { id, member } => {
            out.push(1);
            put_member(out, *id, member);
        }
        Change::Promote(id) => {
            out.push(2);
            put_u64(out, *id);
        }
        Change::Remove(id) => {
            out.push(3);
            put_u64(out, *id);
        }
        Change::Transfer(id) => {
            out.push(4);
            put_u64(out, *id);
        }
    }
}

fn change(input: &mut Decoder<'_>) -> Result<Change, DecodeError> {
    Ok(match input.u8()? {
        0 => {
            let (id, member) = member(input)?;
            Change::Add { id, member }
        }
        1 => {
            let (id, member) = member(input)?;
            Change::Update { id, member }
        }
        2 => Change::Promote(input.u64()?),
        3 => Change::Remove(input.u64()?),
        4 => Change::Transfer(input.u64()?),
        _ => return Err(DecodeError("change")),
    })
}

fn put_member(out: &mut Vec<u8>, id: MemberId, member: &Member) {
    put_u64(out, id);
    put_bytes(out, member.name.as_bytes());
    put_texts(out, &member.addresses);
}

fn member(input: &mut Decoder<'_>) -> Result<(MemberId, Member), DecodeError> {
    let (id, name) = (input.u64()?, text(input)?);
    Ok((id, Member { name, addresses: texts(input)? }))
}
