//! Durations in rk's flags and configuration keys: Go's syntax, and the unit `d` for 24 hours.
//!
//! API fields and kubectl's flags must behave as upstream's do, so they use [`objects::duration::parse`].

use anyhow::{Context, bail, ensure};
use jiff::SignedDuration;
use objects::duration::ParseError;
use std::time::Duration;

/// Go's limit. Adding it to the current time cannot overflow.
const MAX: SignedDuration = SignedDuration::from_nanos(i64::MAX);
const TOO_LONG: &str = "a duration must be at most 106751d (292 years)";

/// Parses a duration such as `90s`, `7d`, `1d12h` or `-1.5h`.
pub fn parse_signed(text: &str) -> anyhow::Result<SignedDuration> {
    if let Ok(duration) = objects::duration::parse(text) {
        return Ok(duration);
    }

    let is_numeric = |character: char| character.is_ascii_digit() || character == '.';
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    let mut total = SignedDuration::ZERO;
    loop {
        let (number, tail) = rest.split_at(rest.find(|character: char| !is_numeric(character)).unwrap_or(rest.len()));
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));

        total = total.saturating_add(parse_term(number, unit)?);
        ensure!(total <= MAX, TOO_LONG);

        if tail.is_empty() {
            return Ok(if text.starts_with('-') { -total } else { total });
        }
        rest = tail;
    }
}

/// Like [`parse_signed`], but rejects a negative duration.
pub fn parse(text: &str) -> anyhow::Result<Duration> {
    Duration::try_from(parse_signed(text)?).ok().context("the duration must not be negative")
}

fn parse_term(number: &str, unit: &str) -> anyhow::Result<SignedDuration> {
    ensure!(number.parse::<f64>().is_ok(), "expected a duration such as 30s, 5m, 12h or 7d");
    ensure!(!unit.is_empty(), "the number {number} needs a unit: d, h, m, s or ms");

    let term = match unit {
        "d" => objects::duration::parse(&format!("{number}h")).map(|hours| hours.saturating_mul(24)),
        _ => objects::duration::parse(&format!("{number}{unit}")),
    };
    match term {
        Ok(term) => Ok(term),
        Err(ParseError::UnknownUnit { .. }) => bail!("unknown unit {unit:?}: use d, h, m, s or ms"),
        Err(_) => bail!(TOO_LONG),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_is_24_hours_but_not_in_api_fields() {
        for (text, hours) in [("7d", 168), ("1d12h", 36), ("12h1d", 36), (".5d", 12), ("+1d", 24), ("-1d1h", -25)] {
            assert_eq!(parse_signed(text).unwrap(), SignedDuration::from_hours(hours), "{text}");
            assert!(objects::duration::parse(text).is_err(), "{text}");
        }

        assert!(parse("106751d").is_ok());
    }

    #[test]
    fn accepts_the_syntax_of_go() {
        for text in ["0", "-0", "+5s", "1.s", "-1.5h", "2h45m", "300µs", "9223372036854775807ns"] {
            assert_eq!(parse_signed(text).unwrap(), objects::duration::parse(text).unwrap(), "{text}");
        }
    }

    #[test]
    fn errors_name_the_cause() {
        for (text, cause) in [
            ("", "such as"),
            ("d", "such as"),
            ("1.2.3d", "such as"),
            ("7", "needs a unit"),
            ("1d0", "needs a unit"),
            ("1w", "unknown unit"),
            ("1d-1h", "unknown unit"),
            ("1日", "unknown unit"),
            ("-1d", "negative"),
            ("106752d", "at most"),
            ("106751d24h", "at most"),
            ("99999999999999999999999d", "at most"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
