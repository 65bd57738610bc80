//! The NOSPACE alarm, which is active while writes fail because a disk is full. There are no other alarms.
//!
//! The alarm needs no disarming, because the store accepts writes again as soon as there is space. It only records the
//! last failure, and every alarm request checks again.

use std::sync::atomic::Ordering;

use super::status::Status;
use super::{Endpoint, wire};
use crate::error::StoreError;

/// The size of the test write that checks for free space.
const PROBE: usize = 16 << 10;

impl Endpoint {
    /// Updates the alarm from a write's result, and converts the error.
    pub(super) fn record_write_result<T>(&self, outcome: Result<T, StoreError>) -> Result<T, Status> {
        let full = matches!(outcome, Err(StoreError::DiskFull { .. }));
        if full != self.inner.full.load(Ordering::Relaxed) && (full || outcome.is_ok()) {
            self.inner.full.store(full, Ordering::Relaxed);
        }
        outcome.map_err(Into::into)
    }

    pub(super) fn alarmed(&self) -> bool {
        self.inner.full.load(Ordering::Relaxed)
    }

    fn alarms(&self) -> Vec<wire::AlarmMember> {
        if !self.alarmed() {
            return Vec::new();
        }
        // It is the leader that rejected the write.
        let member_id = self.store().reachable_leader().unwrap_or_else(|| self.store().node_id());
        vec![wire::AlarmMember { member_id, alarm: wire::NO_SPACE }]
    }

    /// Lists or disarms alarms. Disarming checks for free space and returns the alarms that have cleared.
    pub(super) async fn alarm(&self, request: wire::AlarmRequest) -> Result<wire::AlarmResponse, Status> {
        if request.action == wire::AlarmAction::Activate as i32 {
            return Err(Status::unimplemented("alarms cannot be activated manually"));
        }
        let before = self.alarms();
        if self.alarmed() {
            match self.record_write_result(self.store().probe(PROBE).await) {
                Ok(()) => {}
                Err(_) if self.alarmed() => {}
                Err(status) => return Err(status),
            }
        }
        let now = self.alarms();
        let alarms = if request.action == wire::AlarmAction::Deactivate as i32 {
            before.into_iter().filter(|alarm| !now.contains(alarm)).collect()
        } else {
            now
        };
        Ok(wire::AlarmResponse { header: Some(self.header_now()), alarms })
    }
}
