//! Go's text form of a duration.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DurationError<'a> {
    Invalid,
    MissingUnit,
    UnknownUnit(&'a str),
}

/// Parses `300ms`, `-1.5h` or `2h45m`.
pub fn parse_nanoseconds(text: &str) -> Result<i64, DurationError<'_>> {
    let (negative, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(DurationError::Invalid);
    }
    let mut nanos = 0_i128;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, tail) = rest.split_at(end);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
            return Err(DurationError::Invalid);
        }
        let end = tail.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(end);
        let scale = match unit {
            "" => return Err(DurationError::MissingUnit),
            _ => unit_nanos(unit).ok_or(DurationError::UnknownUnit(unit))?,
        };
        nanos += part(whole, fraction, scale).ok_or(DurationError::Invalid)?;
        rest = tail;
    }
    i64::try_from(if negative { -nanos } else { nanos }).map_err(|_| DurationError::Invalid)
}

fn unit_nanos(unit: &str) -> Option<i128> {
    Some(match unit {
        "ns" => 1,
        "us" | "µs" | "μs" => 1_000,
        "ms" => 1_000_000,
        "s" => 1_000_000_000,
        "m" => 60_000_000_000,
        "h" => 3_600_000_000_000,
        _ => return None,
    })
}

fn part(whole: &str, fraction: &str, scale: i128) -> Option<i128> {
    let parse = |text: &str| if text.is_empty() { Some(0) } else { text.parse::<i64>().ok().map(i128::from) };
    let fraction = &fraction[..fraction.len().min(15)];
    let below = parse(fraction)? * scale / 10_i128.pow(u32::try_from(fraction.len()).ok()?);
    Some(parse(whole)? * scale + below)
}
