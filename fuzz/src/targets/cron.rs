//! Fuzzes cron schedules: the next run is in the future, and no run is skipped.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use objects::cron::Schedule;

pub(super) fn run([text]: [&str; 1]) -> bool {
    let Ok(schedule) = Schedule::parse(text) else { return false };
    // Daylight saving time starts an hour later.
    let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").expect("parse a time zone");
    let now: Timestamp = "2026-03-29T00:00:30Z".parse().expect("parse a time");
    let Some(next) = schedule.next(now, &zone) else { return true };
    assert!(next > now);
    if matches!(schedule, Schedule::At(_)) {
        assert_eq!(schedule.next(next - SignedDuration::from_secs(1), &zone), Some(next));
    }
    true
}
