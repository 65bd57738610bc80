//! Middlewares for rate limits, concurrency limits and retries. They do not control access, so an unsupported one is
//! reported and the route is still served.

use std::collections::BTreeSet;

use proxy::internal::Options;
use proxy::{Limit, Retry};
use serde::Deserialize;
use serde_json::Value;

use super::error_pages::codes;
use super::middlewares::read;

/// The limit on attempts per request.
const MAX_ATTEMPTS: u32 = 10;
/// The limit on the delay between attempts, during which the request is held.
const MAX_BACKOFF_MILLIS: u32 = 10_000;
const MAX_STATUS_RANGES: usize = 64;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RateLimit {
    #[serde(default)]
    average: u32,
    #[serde(default)]
    period: Value,
    burst: Option<u32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InFlightReq {
    amount: u32,
    #[serde(rename = "sourceCriterion")]
    _who: SourceCriterion,
}

/// The only source criterion that rk supports: per client address.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SourceCriterion {
    #[serde(rename = "ipStrategy")]
    _by_address: Value,
}

/// Only requests without a body are retried, regardless of the other settings.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RetrySpec {
    attempts: u32,
    #[serde(default)]
    initial_interval: Value,
    #[serde(default)]
    status: Vec<String>,
}

/// Returns `None` if the settings are unsupported.
pub(super) fn apply(options: &mut Options, kind: &str, spec: &Value) -> Option<()> {
    match kind {
        "rateLimit" => {
            let RateLimit { average: requests, period, burst } = read(spec).ok()?;
            let seconds = if period.is_null() { 1 } else { millis(&period)? / 1000 };
            let burst = burst.unwrap_or(1).saturating_sub(1);
            if seconds == 0 {
                return None;
            }
            options.rate_limits.extend((requests > 0).then_some(Limit { requests, seconds, burst, status: 429 }));
        }
        "inFlightReq" => {
            let InFlightReq { amount, .. } = read(spec).ok()?;
            options.max_concurrent_requests = Some(amount).filter(|amount| *amount > 0);
        }
        "retry" => {
            let RetrySpec { attempts, initial_interval, status } = read(spec).ok()?;
            let pause = if initial_interval.is_null() { 0 } else { millis(&initial_interval)?.min(MAX_BACKOFF_MILLIS) };
            if status.len() > MAX_STATUS_RANGES {
                return None;
            }
            let codes: Vec<_> = status.iter().map(|text| codes(text)).collect::<Option<_>>()?;
            let codes: BTreeSet<u16> = codes.into_iter().flatten().collect();
            // Traefik counts the first attempt too.
            let attempts = attempts.saturating_sub(1).min(MAX_ATTEMPTS);
            options.retry = Some(Retry { codes: codes.into_iter().collect(), attempts, pause });
        }
        _ => return None,
    }
    Some(())
}

/// Parses a duration. A bare number means seconds.
pub(crate) fn millis(given: &Value) -> Option<u32> {
    let text = given.as_str().map_or_else(|| given.to_string(), str::to_owned);
    let seconds = text.parse::<u32>().ok().map(|seconds| seconds.saturating_mul(1000));
    seconds.or_else(|| u32::try_from(objects::duration::parse(&text).ok()?.as_millis()).ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn followed(kind: &str, spec: &Value) -> Option<Options> {
        let mut options = Options::default();
        apply(&mut options, kind, spec).map(|()| options)
    }

    #[test]
    fn applies_rate_limits_and_retries() {
        let limits = |spec: Value| followed("rateLimit", &spec).unwrap().rate_limits;
        let limit = |requests, seconds, burst| vec![Limit { requests, seconds, burst, status: 429 }];
        assert_eq!(limits(json!({"average": 5, "period": "1m"})), limit(5, 60, 0));
        assert_eq!(limits(json!({"average": 5, "burst": 9})), limit(5, 1, 8));
        assert_eq!(limits(json!({"average": 5, "period": 10})), limit(5, 10, 0));
        assert!(limits(json!({})).is_empty(), "it is no limit");
        let each = json!({"amount": 3, "sourceCriterion": {"ipStrategy": {"depth": 1}}});
        assert_eq!(followed("inFlightReq", &each).unwrap().max_concurrent_requests, Some(3));
        let retry = |spec: Value| followed("retry", &spec).unwrap().retry.unwrap();
        let wanted = Retry { codes: vec![502, 503], attempts: 2, pause: 100 };
        assert_eq!(retry(json!({"attempts": 3, "initialInterval": "100ms", "status": ["502-503", "502"]})), wanted);
        let endless = retry(json!({"attempts": 1_000_000, "initialInterval": "720h"}));
        assert_eq!((endless.attempts, endless.pause), (MAX_ATTEMPTS, MAX_BACKOFF_MILLIS));
    }

    #[test]
    fn ignores_unsupported_settings() {
        for (kind, spec) in [
            ("rateLimit", json!({"average": 1, "sourceCriterion": {"requestHost": true}})),
            ("rateLimit", json!({"average": 1, "period": "10ms"})),
            ("inFlightReq", json!({"amount": 3})),
            ("retry", json!({"attempts": 2, "status": ["5xx"]})),
            ("retry", json!({"attempts": 2, "initialInterval": "soon"})),
            ("compress", json!({})),
        ] {
            assert_eq!(followed(kind, &spec), None, "{kind}: {spec}");
        }
    }
}
