//! `-v`: what goes on behind a command, on standard error and in the form of upstream's log.

pub(crate) mod requests;

use std::sync::atomic::{AtomicU8, Ordering};

use jiff::Timestamp;
use jiff::tz::TimeZone;

/// From this level on it is told why something ended or counted for nothing.
pub(crate) const REASONS: u8 = 5;

static LEVEL: AtomicU8 = AtomicU8::new(0);

/// Takes the level that a command line names.
pub(crate) fn begin(args: &[String]) {
    LEVEL.store(wanted(args), Ordering::Relaxed);
}

fn level() -> u8 {
    LEVEL.load(Ordering::Relaxed)
}

fn wanted(args: &[String]) -> u8 {
    let mut level = 0;
    let mut args = args.iter().take_while(|arg| *arg != "--");
    while let Some(arg) = args.next() {
        let Some(value) = arg.strip_prefix("--v").or_else(|| arg.strip_prefix("-v")) else { continue };
        let value = if value.is_empty() { args.next().map_or("", String::as_str) } else { value };
        // Other flags begin so, too.
        level = value.trim_start_matches('=').parse().unwrap_or(level);
    }
    level
}

/// A line of the log, from this level on.
pub(crate) fn tell(least: u8, text: impl FnOnce() -> String) {
    if level() >= least {
        let now = Timestamp::now().to_zoned(TimeZone::system()).strftime("%m%d %H:%M:%S%.6f").to_string();
        eprintln!("I{now} {:>7} kubectl] {}", std::process::id(), text());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_level_stands_anywhere_before_a_containers_command() {
        let level = |line: &str| wanted(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        for line in ["get pods -v=6", "--v=6 get pods", "get -v 6 pods", "get --v 6 pods", "get pods -v6 --validate=x"]
        {
            assert_eq!(level(line), 6, "{line}");
        }
        assert_eq!(level("get pods --validate=6 -n v"), 0);
        assert_eq!(level("exec a -- sh -v=6"), 0);
    }
}
