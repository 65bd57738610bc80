//! Decides which failed S3 requests are repeated, and how long each attempt may stall.
//!
//! Invariant: an operation on a silent endpoint fails within two minutes, including the requests that clean up after it.

use super::stall::is_stall;
use super::transport::{S3ErrorResponse, UntrustedCertificate};
use client::DialError;
use client::backoff::Backoff;
use http::StatusCode;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;
use tokio::time::error::Elapsed;

const ATTEMPTS: u32 = 5;
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// How long all attempts of a request together may wait for a silent endpoint.
const MAX_SILENCE: Duration = Duration::from_secs(90);
/// A dead connection is replaced soon. The next attempt gets the remaining time, because the endpoint may just be slow.
const FIRST_STALL_LIMIT: Duration = Duration::from_secs(25);
/// Replaces [`MAX_SILENCE`] for [`CLEANUP_PERIOD`] after a request has timed out.
const MAX_CLEANUP_SILENCE: Duration = Duration::from_secs(5);
const CLEANUP_PERIOD: Duration = Duration::from_secs(30);
/// Errors that a retry can fix although their status is not 408, 429 or 5xx.
const TRANSIENT_CODES: [&str; 10] = [
    "BadDigest",
    "IncompleteBody",
    "InternalError",
    "OperationAborted",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestTimeout",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
];

/// The retries of all requests to one endpoint.
#[derive(Default)]
pub(super) struct Retries {
    /// When a request last failed with a timeout, unless one has succeeded since.
    timed_out: Mutex<Option<Instant>>,
}

impl Retries {
    /// Calls `attempt` with its stall limit, until it succeeds or must not be repeated.
    pub(super) async fn run<T, F>(&self, attempt: impl Fn(Duration) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = anyhow::Result<T>>,
    {
        let is_silent = self.timed_out.lock().is_some_and(|time| time.elapsed() < CLEANUP_PERIOD);
        let mut remaining = if is_silent { MAX_CLEANUP_SILENCE } else { MAX_SILENCE };
        let mut limit = remaining.min(FIRST_STALL_LIMIT);
        let (mut backoff, mut failures) = (Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF), 0);
        loop {
            let began = Instant::now();
            let error = match Box::pin(attempt(limit)).await {
                Ok(result) => {
                    *self.timed_out.lock() = None;
                    return Ok(result);
                }
                Err(error) => error,
            };
            let has_timed_out = is_timeout(&error);
            failures += 1;
            if has_timed_out || error.is::<DialError>() {
                remaining = remaining.saturating_sub(began.elapsed().min(limit));
                limit = if has_timed_out { remaining } else { limit.min(remaining) };
            }
            if failures == ATTEMPTS || remaining.is_zero() || !is_transient(&error) {
                if has_timed_out {
                    *self.timed_out.lock() = Some(Instant::now());
                }
                return Err(error);
            } else if has_timed_out {
                tracing::warn!(error = format!("{error:#}"), "still waiting for a response from S3; retrying");
            } else {
                tracing::debug!(error = format!("{error:#}"), failures, "S3 request failed; retrying");
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}

fn is_timeout(error: &anyhow::Error) -> bool {
    is_stall(error) || error.is::<Elapsed>() || matches!(error.downcast_ref(), Some(DialError::Timeout(_)))
}

/// Whether a retry may succeed.
fn is_transient(error: &anyhow::Error) -> bool {
    // The proxy is misconfigured or denies access.
    let barred = matches!(
        error.downcast_ref(),
        Some(DialError::Proxy(egress::Error::Setting { .. } | egress::Error::Refused { status: 400..500, .. }))
    );
    if barred || error.is::<UntrustedCertificate>() {
        return false;
    }
    error.downcast_ref::<S3ErrorResponse>().is_none_or(|refused| {
        let busy = [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS];
        refused.status.is_server_error() || busy.contains(&refused.status) || TRANSIENT_CODES.contains(&refused.code())
    })
}

#[cfg(test)]
mod tests {
    use super::super::stall::StallGuard;
    use super::*;
    use tokio::io::AsyncReadExt;

    #[test]
    fn retries_only_transient_errors() {
        let retries = |status, code: &str| {
            let document = format!("<Error><Code>{code}</Code></Error>");
            is_transient(&S3ErrorResponse::new(StatusCode::from_u16(status).unwrap(), &document).into())
        };
        assert!(!retries(403, "AccessDenied") && !retries(404, "NoSuchKey") && !retries(400, "InvalidRequest"));
        assert!(
            retries(503, "") && retries(429, "") && retries(400, "RequestTimeout") && retries(200, "InternalError")
        );
        assert!(is_transient(&anyhow::anyhow!("connection reset")));
    }

    /// An attempt whose response comes after `delay`.
    async fn respond_after(delay: Duration, limit: Duration) -> anyhow::Result<()> {
        let (client, _server) = tokio::io::duplex(1);
        let read = tokio::time::timeout(delay, StallGuard::new(client, limit).read_u8()).await;
        read.map_or(Ok(()), |stalled| Ok(stalled.map(drop)?))
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_endpoint_fails_within_two_minutes_and_a_slow_one_works() {
        let (retries, began) = (Retries::default(), Instant::now());
        let request = |seconds| retries.run(move |limit| respond_after(Duration::from_secs(seconds), limit));
        // The request, and those that clean up after it.
        for _ in 0..4 {
            assert!(is_stall(&request(3600).await.unwrap_err()));
        }
        assert!(began.elapsed() < Duration::from_secs(120), "{:?}", began.elapsed());
        request(1).await.unwrap();
        request(60).await.unwrap();
    }

    /// The dialer waits for each of the endpoint's addresses, or for a proxy.
    #[tokio::test(start_paused = true)]
    async fn an_endpoint_that_drops_packets_fails_within_two_minutes() {
        for seconds in [5, 15, 20, 40, 80] {
            let (retries, began) = (Retries::default(), Instant::now());
            let connect = |limit: Duration| async move {
                let connected = tokio::time::timeout(limit.min(Duration::from_secs(seconds)), std::future::pending());
                anyhow::Ok::<()>(connected.await.map_err(DialError::Timeout)?)
            };
            for _ in 0..4 {
                retries.run(connect).await.unwrap_err();
            }
            assert!(began.elapsed() < Duration::from_secs(120), "{seconds}: {:?}", began.elapsed());
        }
    }
}
