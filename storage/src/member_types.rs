//! Cluster membership types: member names, addresses, roles, status and errors.
//!
//! Members and their addresses are replicated in the log, so members find each other after a restart.
//! `cluster::membership_change` implements membership changes.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A member's ID. It is chosen at random when the data directory is created, and never reused. 0 means none.
pub type MemberId = u64;

/// A member's replicated name and addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Unique in the cluster; empty until the member has been given one.
    #[serde(default)]
    pub name: String,
    /// The member's transport addresses; opaque to the store.
    #[serde(default)]
    pub addresses: Vec<String>,
}

/// Identifies a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterId {
    pub id: u64,
    /// Incremented each time a surviving member is reset to a single-member cluster.
    pub generation: u64,
}

impl std::fmt::Display for ClusterId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}/{}", self.id, self.generation)
    }
}

/// A member's Raft role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Votes and counts towards the quorum.
    Voter,
    /// Replicates the log, but does not vote.
    Learner,
}

/// One member of the cluster, as this member sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub id: MemberId,
    pub member: Member,
    pub role: Role,
    pub leader: bool,
    /// The number of log entries by which the member lags. Only the leader knows it.
    pub lag: Option<u64>,
    /// Time since its last response. `None` for this member and for one that has never responded.
    pub heard: Option<Duration>,
}

/// The cluster as this member sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub cluster: ClusterId,
    pub id: MemberId,
    pub leader: Option<MemberId>,
    pub term: u64,
    /// Index of the last log entry.
    pub last: u64,
    /// Index of the last applied log entry.
    pub applied: u64,
    pub members: Vec<MemberStatus>,
    /// Why this member is no longer part of the cluster.
    pub excluded: Option<Exclusion>,
    /// The member lost part of its log to corruption, and does not vote until it has caught up.
    pub recovering: bool,
}

/// Why the cluster rejects this member. It must join again with an empty data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exclusion {
    #[error("this member was removed from the cluster; move its data directory aside and join again")]
    Removed,
    #[error(
        "the cluster was reset without this member after it lost its quorum (generation {generation}); it must \
         join again with an empty datastore"
    )]
    Forked { generation: u64 },
    #[error(
        "another process runs as this member with a copy of its data directory; stop one of them, move its \
         directory aside and join again"
    )]
    Twin,
}

/// Why the membership was not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MemberError {
    #[error("member id {id:016x} belongs to {name:?}; a new member needs an empty data directory")]
    IdInUse { id: MemberId, name: String },
    #[error("a member {name:?} already exists with id {id:016x}; remove it first, or choose another name")]
    NameInUse { name: String, id: MemberId },
    #[error("a member needs a name and an address")]
    Incomplete,
    #[error("there is no member with id {0:016x}")]
    NotFound(MemberId),
    #[error("member {0:016x} is the only voter that has the data; add another one first")]
    LastVoter(MemberId),
    #[error(
        "removing member {id:016x} would lose the quorum: only {alive} of {voters} voters can be reached; \
         repair or remove the unreachable members first"
    )]
    WouldLoseQuorum { id: MemberId, alive: usize, voters: usize },
    #[error("member {id:016x} has not caught up in time: {lag} entries are missing; try again")]
    Behind { id: MemberId, lag: u64 },
    #[error("member {0:016x} is a learner or a witness, and cannot lead")]
    NotAVoter(MemberId),
    #[error("member {0:016x} has not taken over the leadership in time; try again")]
    NotTakenOver(MemberId),
    #[error("another membership change is in progress; try again")]
    Busy,
    #[error("no leader: the datastore has no reachable Raft leader")]
    NoLeader,
    /// The change may still take effect.
    #[error("the outcome of the membership change is unknown: the leader did not respond in time")]
    Unknown,
    #[error("the store has stopped, or is closed")]
    Closed,
}

pub(crate) type Membership = openraft::Membership<u64, Member>;

/// The members of a membership with their roles.
pub(crate) fn list(membership: &Membership) -> BTreeMap<u64, (Member, Role)> {
    let voters: Vec<u64> = membership.voter_ids().collect();
    let role = |id: &u64| if voters.contains(id) { Role::Voter } else { Role::Learner };
    membership.nodes().map(|(id, member)| (*id, (member.clone(), role(id)))).collect()
}

/// Whether `me` is the only voter.
pub(crate) fn alone(membership: &Membership, me: u64) -> bool {
    let mut voters = membership.voter_ids();
    voters.next() == Some(me) && voters.next().is_none()
}
