//! Turns registry error responses into errors, and decides when to retry.

use super::read_body;
use crate::images::ImageError;
use http::header::RETRY_AFTER;
use http::{Response, StatusCode};
use hyper::body::Incoming;
use jiff::Timestamp;
use serde::Deserialize;
use std::time::Duration;

/// How much of an error body is read, and how much of it is reported.
const MAX_ERROR_BYTES: usize = 64 << 10;
const MAX_REPORTED_CHARS: usize = 200;
/// A longer `Retry-After` is returned as an error instead of being waited for.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Builds the error for a failed response of a registry or its token service.
pub(super) async fn response_error(response: Response<Incoming>, authority: &str, path: &str) -> ImageError {
    let status = response.status();
    let header = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
    let retry_after = header.and_then(|value| parse_retry_after(value, Timestamp::now()));
    if status == StatusCode::TOO_MANY_REQUESTS {
        return ImageError::TooManyRequests { registry: authority.to_owned(), retry_after };
    }
    let body = explanation(&read_body(response, MAX_ERROR_BYTES).await.ok().flatten().unwrap_or_default());
    ImageError::Status { url: format!("{authority}{path}"), status: status.as_u16(), body, retry_after }
}

/// Parses `Retry-After`, which is either seconds or an HTTP date.
fn parse_retry_after(value: &str, now: Timestamp) -> Option<u64> {
    let value = value.trim();
    value.parse().ok().or_else(|| {
        let moment = jiff::fmt::rfc2822::parse(value).ok()?.timestamp();
        Some(u64::try_from(moment.duration_since(now).as_secs()).unwrap_or(0))
    })
}

/// The delay before the next attempt, or `None` to give up.
pub(super) fn retry_delay(error: &ImageError, attempt: u32, attempts: u32) -> Option<Duration> {
    let may_pass = match error {
        ImageError::Unreachable { .. } | ImageError::TooManyRequests { .. } => true,
        ImageError::Status { status, .. } => *status >= 500 || *status == StatusCode::REQUEST_TIMEOUT.as_u16(),
        _ => false,
    };
    let pause = error.retry_after().unwrap_or(Duration::from_millis(250 << attempt));
    (may_pass && attempt < attempts && pause <= MAX_RETRY_DELAY).then_some(pause)
}

/// Extracts the distribution-spec errors from a body. Other bodies are not quoted: they may be HTML, or echo the
/// request.
fn explanation(body: &[u8]) -> String {
    #[derive(Deserialize)]
    struct Errors {
        errors: Vec<Explained>,
    }
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Explained {
        code: String,
        message: String,
    }
    match serde_json::from_slice::<Errors>(body) {
        Ok(Errors { errors }) => {
            let all: Vec<_> = errors.iter().map(|error| format!("{} {}", error.code, error.message)).collect();
            all.join(", ").chars().take(MAX_REPORTED_CHARS).collect()
        }
        Err(_) => format!("{} bytes that are not a registry error response", body.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::registry::ATTEMPTS;

    #[test]
    fn parses_retry_after_as_seconds_or_date() {
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        for (value, expected) in [
            ("7", Some(7)),
            ("Thu, 01 Jan 2026 00:01:00 GMT", Some(60)),
            ("Wed, 31 Dec 2025 00:00:00 GMT", Some(0)),
            ("soon", None),
        ] {
            assert_eq!(parse_retry_after(value, now), expected, "{value}");
        }
    }

    #[test]
    fn does_not_wait_for_long_retry_after() {
        let busy = |retry_after| ImageError::TooManyRequests { registry: "r".into(), retry_after };
        assert_eq!(retry_delay(&busy(Some(3)), 1, ATTEMPTS), Some(Duration::from_secs(3)));
        assert_eq!(retry_delay(&busy(None), 1, ATTEMPTS), Some(Duration::from_millis(500)));
        assert_eq!(retry_delay(&busy(Some(3600)), 1, ATTEMPTS), None);
        assert_eq!(retry_delay(&busy(None), ATTEMPTS, ATTEMPTS), None);
        assert_eq!(retry_delay(&ImageError::Unauthorized("r".into()), 1, ATTEMPTS), None);
    }

    #[test]
    fn reports_only_registry_error_fields() {
        let body = br#"{"errors":[{"code":"DENIED","message":"quota","detail":{"token":"hush"}},{"code":"X"}]}"#;
        assert_eq!(explanation(body), "DENIED quota, X ");
        assert_eq!(explanation(b"<html>hush</html>"), "17 bytes that are not a registry error response");
        let long = format!(r#"{{"errors":[{{"message":"{}"}}]}}"#, "x".repeat(9000));
        assert_eq!(explanation(long.as_bytes()).len(), MAX_REPORTED_CHARS);
    }

    #[test]
    fn retries_a_request_timeout() {
        let error = ImageError::Status { url: String::new(), status: 408, body: String::new(), retry_after: None };
        assert!(retry_delay(&error, 1, 2).is_some());
    }
}
