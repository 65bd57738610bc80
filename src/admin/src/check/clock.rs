//! The time: certificates are good from one moment to another, and a clock that is years off finds none that is.

use super::Finding;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// 1 April 2026. No clock that is right says an earlier time to this version.
const MADE: i64 = 1_775_001_600;
const THIRTY_YEARS: i64 = 30 * 365 * 86_400;
/// By so many seconds a clock may be set back.
const LITTLE: i64 = 300;
const FIX: &str = "`timedatectl set-ntp true`, or `date -s 'YYYY-MM-DD HH:MM'`";

/// Seconds since 1970.
pub(super) fn now() -> i64 {
    seconds(SystemTime::now())
}

fn seconds(time: SystemTime) -> i64 {
    match time.duration_since(UNIX_EPOCH) {
        Ok(since) => i64::try_from(since.as_secs()).unwrap_or(i64::MAX),
        Err(_) => 0,
    }
}

/// When rk last wrote here, by the clock of then; 0: never.
pub(super) fn written(data_dir: &Path) -> i64 {
    let folders = ["server/db", "agent"].into_iter().filter_map(|name| data_dir.join(name).read_dir().ok());
    let times = folders.flatten().flatten().filter_map(|entry| entry.metadata().ok()?.modified().ok());
    times.map(seconds).max().unwrap_or(0)
}

pub(super) fn judge(now: i64, written: i64) -> Vec<Finding> {
    let day = |second: i64| {
        let day = jiff::Timestamp::from_second(second).map(|time| time.strftime("%Y-%m-%d %H:%M UTC").to_string());
        day.unwrap_or_else(|_| format!("{second} s after 1970"))
    };
    let message = if !(MADE..MADE + THIRTY_YEARS).contains(&now) {
        format!(
            "the clock says {}; certificates made now are no good later, and other machines refuse this one",
            day(now)
        )
    } else if written > now.saturating_add(LITTLE) {
        let (now, written) = (day(now), day(written));
        format!("the clock says {now}, and rk wrote here at {written}: certificates made since are not valid yet")
    } else {
        return Vec::new();
    };
    vec![Finding::warning(message, FIX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_years_off_is_told() {
        assert!(judge(MADE + 86_400, 0).is_empty());
        assert!(judge(0, 0).first().unwrap().message.contains("1970-01-01"));
        assert_eq!(judge(MADE + 2 * THIRTY_YEARS, 0).len(), 1);
        assert_eq!(judge(i64::MAX, 0).len(), 1);
    }

    #[test]
    fn a_clock_is_not_before_what_was_written_by_it() {
        let (now, folder) = (MADE + 86_400, std::env::temp_dir().join(format!("rk-clock-{}", std::process::id())));
        assert!(judge(now, now + LITTLE).is_empty());
        assert!(judge(now, now + 86_400).first().unwrap().message.contains("2026-04-03 00:00 UTC"));
        assert_eq!(written(&folder), 0);
        std::fs::create_dir_all(folder.join("agent/net")).unwrap();
        assert!(written(&folder) > 0);
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
