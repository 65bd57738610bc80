//! `-v`: verbose logging to standard error, in klog format.

pub(crate) mod requests;

use std::sync::atomic::{AtomicU8, Ordering};

use jiff::Timestamp;
use jiff::tz::TimeZone;

/// The level from which kubectl logs why something ended or was ignored.
pub(crate) const REASONS: u8 = 5;

static LEVEL: AtomicU8 = AtomicU8::new(0);

/// Sets the level from the command line.
pub(crate) fn init(args: &[String]) {
    LEVEL.store(parse_level(args), Ordering::Relaxed);
}

fn level() -> u8 {
    LEVEL.load(Ordering::Relaxed)
}

fn parse_level(args: &[String]) -> u8 {
    let mut level = 0;
    let mut args = args.iter().take_while(|arg| *arg != "--");
    while let Some(arg) = args.next() {
        let Some(value) = arg.strip_prefix("--v").or_else(|| arg.strip_prefix("-v")) else { continue };
        let value = if value.is_empty() { args.next().map_or("", String::as_str) } else { value };
        // Other flags also start with `-v`.
        level = value.trim_start_matches('=').parse().unwrap_or(level);
    }
    level
}

/// Logs a line if the verbosity is at least `least`.
pub(crate) fn log_at(least: u8, text: impl FnOnce() -> String) {
    if level() >= least {
        let now = Timestamp::now().to_zoned(TimeZone::system()).strftime("%m%d %H:%M:%S%.6f").to_string();
        eprintln!("I{now} {:>7} kubectl] {}", std::process::id(), text());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_flag_is_found_before_the_container_command() {
        let level = |line: &str| parse_level(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        for line in ["get pods -v=6", "--v=6 get pods", "get -v 6 pods", "get --v 6 pods", "get pods -v6 --validate=x"]
        {
            assert_eq!(level(line), 6, "{line}");
        }
        assert_eq!(level("get pods --validate=6 -n v"), 0);
        assert_eq!(level("exec a -- sh -v=6"), 0);
    }
}
