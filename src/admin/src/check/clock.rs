//! Checks the system clock. With a clock that is years off, no certificate is valid.

use super::Finding;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

const THIRTY_YEARS: i64 = 30 * 365 * 86_400;
/// How far the clock may be set back without a warning.
const TOLERANCE_SECONDS: i64 = 300;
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

/// The latest modification time in the data directory, or 0 if there is none.
#[doc(hidden)]
pub fn last_write_time(data_dir: &Path) -> i64 {
    let directories = ["server/db", "agent"].into_iter().filter_map(|name| data_dir.join(name).read_dir().ok());
    let times = directories.flatten().flatten().filter_map(|entry| entry.metadata().ok()?.modified().ok());
    times.map(seconds).max().unwrap_or(0)
}

pub(super) fn evaluate(now: i64, written: i64) -> Vec<Finding> {
    let day = |second: i64| {
        let day = jiff::Timestamp::from_second(second).map(|time| time.strftime("%Y-%m-%d %H:%M UTC").to_string());
        day.unwrap_or_else(|_| format!("{second} s after 1970"))
    };
    let earliest = client::clock::EARLIEST_PLAUSIBLE_TIME.as_second();
    let message = if !(earliest..earliest + THIRTY_YEARS).contains(&now) {
        format!(
            "the system clock is wrong ({}); certificates issued now will be invalid, and other nodes will \
             reject this one",
            day(now)
        )
    } else if written > now.saturating_add(TOLERANCE_SECONDS) {
        let (now, written) = (day(now), day(written));
        format!(
            "the system clock ({now}) is earlier than rk's last write ({written}), so recent certificates are \
             not valid yet"
        )
    } else {
        return Vec::new();
    };
    vec![Finding::warning(message, FIX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_about_a_clock_that_is_years_off() {
        assert!(evaluate(client::clock::EARLIEST_PLAUSIBLE_TIME.as_second() + 86_400, 0).is_empty());
        assert!(evaluate(0, 0).first().unwrap().message.contains("1970-01-01"));
        assert_eq!(evaluate(client::clock::EARLIEST_PLAUSIBLE_TIME.as_second() + 2 * THIRTY_YEARS, 0).len(), 1);
        assert_eq!(evaluate(i64::MAX, 0).len(), 1);
    }

    #[test]
    fn warns_about_a_clock_earlier_than_the_last_write() {
        let (now, folder) = (
            client::clock::EARLIEST_PLAUSIBLE_TIME.as_second() + 86_400,
            std::env::temp_dir().join(format!("rk-clock-{}", std::process::id())),
        );
        assert!(evaluate(now, now + TOLERANCE_SECONDS).is_empty());
        assert!(evaluate(now, now + 86_400).first().unwrap().message.contains("2026-04-03 00:00 UTC"));
        assert_eq!(last_write_time(&folder), 0);
        std::fs::create_dir_all(folder.join("agent/net")).unwrap();
        assert!(last_write_time(&folder) > 0);
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
