//! A Raft-replicated, multi-version key-value store.
//!
//! Invariants: a [`Durability::Synced`] write is acknowledged only after it is on disk in the checksummed Raft log.
//! Reads and watches are served from memory. Watch events come from the committed log, in revision order and exactly
//! once. The crate knows nothing about Kubernetes. The API server and the executable use it only through [`Store`].
#![forbid(unsafe_code)]

pub mod archive;
mod background;
mod cluster;
mod codec;
mod command;
mod compat;
mod data_dir;
pub mod disk;
mod error;
pub mod etcd;
mod hard_state;
mod lease_deadlines;
mod log;
mod member_types;
mod mvcc;
mod open;
mod peer_client;
mod proposal;
mod raft;
mod repair;
mod replay;
mod request_validation;
mod rpc;
mod snapshot;
mod state;
mod store;
mod thread;
mod transport;
mod types;
mod watch;
mod witness;
mod writer;

pub use cluster::Timing;
pub use error::{OpenError, RangeError, StoreError, WatchError};
pub use member_types::{ClusterId, Exclusion, Member, MemberError, MemberId, MemberStatus, Role, Status};
pub use repair::{Forced, force_one_voter, move_aside};
pub use request_validation::{MAX_KEY_BYTES, MAX_TXN_BYTES, MAX_TXN_DEPTH};
pub use rpc::is_request;
pub use state::Follower;
pub use store::{Config, LeaderChanges, MemberChanges, Store};
pub use thread::StoreThread;
pub use transport::{Answer, MAX_RPC_BYTES, PeerIdentity, Transport, TransportError};
pub use types::{
    Bytes, Compare, Durability, Event, EventKind, KeyValue, LeaseGrant, LeaseId, LeaseStatus, Op, OpResult, Ordering,
    RangeRequest, RangeResponse, Revision, StateHash, Stats, Txn, TxnResponse, WatchBatch, WatchRequest, prefix_end,
};
pub use watch::{ProgressHandle, Watcher};
pub use witness::WITNESS_PREFIX;
