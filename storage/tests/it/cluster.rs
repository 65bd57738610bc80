//! Multi-member tests in one process, over a transport that can partition, delay, drop and duplicate messages.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod corruption;
mod elections;
mod faults;
mod leaderless;
mod leases_and_coalescing;
mod membership;
pub(crate) mod net;
mod one_way;
mod replication;
mod snapshots;
mod witness;
