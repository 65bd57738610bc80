//! Parsers for the duration flags that also take a number without a unit. All others use [`host::duration`] directly.

use anyhow::{Context, ensure};
use std::time::Duration;

/// A number of seconds, or a duration.
pub(super) fn seconds<T: TryFrom<i128>>(text: &str) -> anyhow::Result<T> {
    count(text, Duration::from_secs(1), "seconds")
}

/// A number of seconds or a duration, from one second to one hour.
pub(super) fn seconds_up_to_an_hour(text: &str) -> anyhow::Result<u64> {
    let value: u64 = seconds(text)?;
    ensure!((1..=3600).contains(&value), "the duration must be between 1s and 1h");
    Ok(value)
}

/// A number of days, or a duration.
pub(super) fn days(text: &str) -> anyhow::Result<u32> {
    count(text, Duration::from_secs(24 * 3600), "days")
}

fn count<T: TryFrom<i128>>(text: &str, unit: Duration, unit_name: &str) -> anyhow::Result<T> {
    let number = match text.parse::<i128>() {
        Ok(number) => number,
        Err(_) => {
            let nanos = host::duration::parse(text)?.as_nanos();
            ensure!(nanos.is_multiple_of(unit.as_nanos()), "the duration must be a whole number of {unit_name}");
            i128::try_from(nanos / unit.as_nanos())?
        }
    };

    ensure!(number >= 0, "the duration must not be negative");
    T::try_from(number).ok().context("the duration is too long")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::{Arg, Command, CommandFactory};

    /// Flags that clap passes on as text. The code that parses each of them has a test with days, or the flag's default
    /// is in days.
    const PARSED_LATER: &[&str] = &[
        "rk backup --s3-timeout",
        "rk certificate check --within",
        "rk dashboard --ttl",
        "rk server --agent-certificate-life",
        "rk server --authentication-token-webhook-cache-ttl",
        "rk server --authorization-webhook-cache-authorized-ttl",
        "rk server --authorization-webhook-cache-unauthorized-ttl",
        "rk server --backup-schedule",
        "rk server --backup-verify-schedule",
        "rk server --s3-timeout",
        "rk server --snapshot-interval",
        "rk snapshot --s3-timeout",
        "rk status --timeout",
        "rk status --within",
        "rk token create --ttl",
        "rk top --since",
    ];
    /// The last words of the names of duration flags.
    const SUFFIXES: &[&str] =
        &["age", "delay", "interval", "maxage", "period", "schedule", "seconds", "timeout", "ttl"];

    fn accepts(flag: &Arg, value: &str) -> bool {
        let argument = Arg::new("value").value_parser(flag.get_value_parser().clone());
        Command::new("rk").arg(argument).try_get_matches_from(["rk", value]).is_ok()
    }

    fn is_labelled(flag: &Arg) -> bool {
        flag.get_value_names().unwrap_or_default().iter().any(|name| matches!(name.as_str(), "DURATION" | "SCHEDULE"))
    }

    fn is_duration(flag: &Arg) -> bool {
        let suffix = flag.get_long().and_then(|name| name.rsplit('-').next()).unwrap_or_default();
        let default = flag.get_default_values().first().and_then(|value| value.to_str()).unwrap_or_default();

        is_labelled(flag)
            || SUFFIXES.contains(&suffix)
            || host::duration::parse(default).is_ok_and(|duration| !duration.is_zero())
            || (accepts(flag, "1h") && !accepts(flag, "soon"))
    }

    fn duration_flags(command: &Command, path: &str) -> Vec<(String, Arg)> {
        let mut found = Vec::new();
        for flag in command.get_arguments().filter(|flag| !flag.is_hide_set() && is_duration(flag)) {
            found.push((format!("{path} --{}", flag.get_long().unwrap_or_default()), flag.clone()));
        }

        for subcommand in command.get_subcommands() {
            found.extend(duration_flags(subcommand, &format!("{path} {}", subcommand.get_name())));
        }
        found
    }

    #[test]
    fn every_duration_flag_accepts_days() {
        let mut parsed_later = Vec::new();
        for (name, flag) in duration_flags(&Cli::command(), "rk") {
            assert!(is_labelled(&flag), "{name} needs the value name DURATION");

            if accepts(&flag, "soon") {
                parsed_later.push(name);
                continue;
            }

            // Some flags are limited to one hour.
            assert!(accepts(&flag, if accepts(&flag, "168h") { "7d" } else { "0d30m" }), "{name}");
            assert!(!accepts(&flag, "9999999999999999d"), "{name}");
        }

        parsed_later.sort();
        assert_eq!(parsed_later, PARSED_LATER, "a new flag needs `value_parser = host::duration::parse`");
    }

    #[test]
    fn a_plain_number_has_the_unit_of_its_flag() {
        assert_eq!(seconds::<u64>("90").unwrap(), 90);
        assert_eq!(seconds::<i64>("1d").unwrap(), 86_400);
        assert_eq!(days("30").unwrap(), 30);
        assert_eq!(days("48h").unwrap(), 2);

        // Rounding 12h down to 0 would mean "no limit".
        assert!(days("12h").is_err());
        assert!(days("4294967296").is_err());
        assert!(seconds::<i64>("-1").is_err());
        assert!(seconds_up_to_an_hour("0").is_err());
    }
}
