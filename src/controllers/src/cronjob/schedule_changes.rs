//! Tracks when each CronJob's schedule changed. Otherwise a new schedule would count its last past time as missed, and
//! every edit would start a Job. The state is in memory, so after a restart missed runs are caught up.

use std::collections::HashMap;

use client::ObjectKey;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::CronJob;
use parking_lot::Mutex;

#[derive(Default)]
pub(super) struct ScheduleChanges(Mutex<HashMap<ObjectKey, ObservedSchedule>>);

struct ObservedSchedule {
    uid: Option<String>,
    /// With its time zone.
    schedule: (String, Option<String>),
    edited: Option<Timestamp>,
}

impl ScheduleChanges {
    /// Returns when the schedule last changed, if the change was observed.
    pub(super) fn observe(&self, key: &ObjectKey, cron: &CronJob, now: Timestamp) -> Option<Timestamp> {
        let schedule = (cron.spec.schedule.clone(), cron.spec.time_zone.clone());
        let mut all = self.0.lock();
        let before = all.remove(key).filter(|known| known.uid == cron.metadata.uid);
        let edited = before.and_then(|known| if known.schedule == schedule { known.edited } else { Some(now) });
        all.insert(key.clone(), ObservedSchedule { uid: cron.metadata.uid.clone(), schedule, edited });
        edited
    }

    pub(super) fn forget(&self, key: &ObjectKey) {
        self.0.lock().remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::fixture::at;

    #[test]
    fn detects_schedule_and_time_zone_changes() {
        let (edits, key, mut cron) = (ScheduleChanges::default(), ObjectKey::new("ns", "tick"), CronJob::default());
        assert_eq!(edits.observe(&key, &cron, at(1)), None, "it may be older than the controller");
        cron.spec.suspend = Some(true);
        assert_eq!(edits.observe(&key, &cron, at(2)), None);
        cron.spec.schedule = "@hourly".into();
        assert_eq!((edits.observe(&key, &cron, at(3)), edits.observe(&key, &cron, at(4))), (Some(at(3)), Some(at(3))));
        cron.spec.time_zone = Some("Asia/Tokyo".into());
        assert_eq!(edits.observe(&key, &cron, at(5)), Some(at(5)));
        cron.metadata.uid = Some("another".into());
        assert_eq!(edits.observe(&key, &cron, at(6)), None);
    }
}
