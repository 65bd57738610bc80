//! Replays a fully committed log onto its snapshot, without Raft, replies or watch events.

use openraft::{EntryPayload, StoredMembership};

use crate::error::OpenError;
use crate::log::Log;
use crate::raft;
use crate::state::Applied;
use crate::types::Revision;

/// The number of log bytes read per batch.
const READ_BATCH_BYTES: u64 = 256 << 10;

/// Returns the revision of the newest non-coalesced change, or the starting revision if there is none. Blocking.
pub(crate) fn replay(state: &mut Applied, log: &Log) -> Result<Revision, OpenError> {
    let mut changed = state.mvcc.revision();
    let mut events = Vec::new();
    let mut next = state.last.map_or(0, |last| last.index + 1).max(log.first());
    while next < log.next() {
        let run = log.read(next..log.next(), READ_BATCH_BYTES)?;
        next += run.len();
        for body in run.bodies() {
            let entry = raft::decode(body).map_err(|error| OpenError::Raft(Box::new(error)))?;
            state.last = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(proposal) => {
                    for command in &proposal.batch().commands {
                        // A command that failed originally fails again here.
                        let applied = command.apply(&mut state.mvcc, &mut events);
                        if applied.is_ok() && command.synced() && !events.is_empty() {
                            changed = state.mvcc.revision();
                        }
                    }
                }
                EntryPayload::Membership(membership) => {
                    state.membership = StoredMembership::new(Some(entry.log_id), membership);
                }
            }
        }
    }
    Ok(changed)
}
