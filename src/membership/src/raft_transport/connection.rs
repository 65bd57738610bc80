//! A shared connection to one peer, opened on demand and reopened after it closes. Attempts back off until the peer
//! responds, so a dead peer costs a few packets per second and callers fail fast in between.

use bytes::Bytes;
use client::backoff::Backoff;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http2::SendRequest;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use storage::{MAX_RPC_BYTES, TransportError};
use tokio::sync::watch;
use tokio::time::Instant;

const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// One response may contain the results of many reads.
const MAX_RESPONSE_BYTES: usize = 4 * MAX_RPC_BYTES;

pub(super) type Sender = SendRequest<Full<Bytes>>;

/// Cheap to clone; clones share one connection.
#[derive(Clone, Default)]
pub(super) struct PeerConnection {
    state: Arc<Mutex<State>>,
}

struct State {
    open: Option<Sender>,
    /// Closed when the current connection attempt finishes.
    attempt: Option<watch::Receiver<()>>,
    backoff: Backoff,
    not_before: Option<Instant>,
}

impl Default for State {
    fn default() -> Self {
        let backoff = Backoff::without_jitter(INITIAL_BACKOFF, MAX_BACKOFF);
        Self { open: None, attempt: None, backoff, not_before: None }
    }
}

impl State {
    fn usable(&self) -> Option<Sender> {
        self.open.clone().filter(|sender| !sender.is_closed())
    }
}

impl PeerConnection {
    /// Whether the connection is open or being opened.
    pub(super) fn is_used(&self) -> bool {
        let state = self.state.lock();
        state.usable().is_some() || state.attempt.is_some()
    }

    /// Returns the open connection, or waits up to `limit` for `connect`. The attempt continues after the caller gives
    /// up.
    pub(super) async fn sender<F, C>(&self, connect: F, limit: Duration) -> Option<Sender>
    where
        F: FnOnce() -> C,
        C: Future<Output = anyhow::Result<Sender>> + Send + 'static,
    {
        let mut attempt = {
            let mut state = self.state.lock();
            if let Some(sender) = state.usable() {
                return Some(sender);
            }
            match &state.attempt {
                // A closed channel here means that the attempt panicked.
                Some(attempt) if attempt.has_changed().is_ok() => attempt.clone(),
                _ => {
                    let now = Instant::now();
                    if state.not_before.is_some_and(|at| now < at) {
                        return None;
                    }
                    // Count the failure in advance, so that a peer that accepts connections but never responds also
                    // backs off.
                    state.not_before = Some(now + state.backoff.next_delay());
                    let (done, attempt) = watch::channel(());
                    state.attempt = Some(attempt.clone());
                    tokio::spawn(self.clone().run(connect(), done));
                    attempt
                }
            }
        };
        // The channel only ever closes, so an error signals completion.
        tokio::time::timeout(limit, attempt.changed()).await.ok()?.err();
        self.state.lock().usable()
    }

    async fn run(self, connecting: impl Future<Output = anyhow::Result<Sender>>, done: watch::Sender<()>) {
        let outcome = connecting.await;
        let mut state = self.state.lock();
        state.attempt = None;
        match outcome {
            Ok(sender) => state.open = Some(sender),
            Err(error) => {
                state.open = None;
                tracing::debug!(error = format!("{error:#}"), "cannot connect to a peer");
            }
        }
        drop(state);
        drop(done);
    }

    /// Resets the back-off after the peer responded.
    fn reset_backoff(&self) {
        let mut state = self.state.lock();
        state.backoff.reset();
        state.not_before = None;
    }
}

/// Sends a request and reads the response. `Unreachable` means that the request was not sent or was rejected before it
/// reached the peer's datastore.
pub(super) async fn send(
    lane: &PeerConnection,
    mut sender: Sender,
    request: Request<Full<Bytes>>,
) -> Result<Bytes, TransportError> {
    let response = sender.try_send_request(request).await.map_err(|mut failed| {
        tracing::debug!(error = %failed.error(), "a request to a peer failed");
        if failed.take_message().is_some() { TransportError::Unreachable } else { TransportError::Lost }
    })?;
    let (head, body) = response.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(|error| {
        tracing::debug!(%error, "cannot read a peer's response");
        TransportError::Lost
    })?;
    lane.reset_backoff();
    if head.status == StatusCode::OK {
        return Ok(body.to_bytes());
    }
    tracing::warn!(status = %head.status, "a peer rejected a Raft request");
    Err(TransportError::Unreachable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_to_one_second() {
        let mut backoff = State::default().backoff;
        assert_eq!([0; 6].map(|_| backoff.next_delay().as_millis()), [100, 200, 400, 800, 1000, 1000]);
    }

    #[tokio::test(start_paused = true)]
    async fn failing_peer_gets_one_attempt_at_a_time_with_backoff() {
        let lane = PeerConnection::default();
        let attempts = Arc::new(std::sync::atomic::AtomicU32::new(0));
        let connect = || {
            let attempts = attempts.clone();
            move || async move {
                attempts.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(50)).await;
                anyhow::bail!("refused")
            }
        };
        let count = || attempts.load(std::sync::atomic::Ordering::Relaxed);
        let limit = Duration::from_secs(10);
        let (first, second) = tokio::join!(lane.sender(connect(), limit), lane.sender(connect(), limit));
        assert!(first.is_none() && second.is_none());
        assert_eq!(count(), 1, "the second has waited for the attempt of the first");
        let before = Instant::now();
        assert!(lane.sender(connect(), limit).await.is_none());
        assert_eq!((count(), before.elapsed()), (1, Duration::ZERO), "in the pause there is an answer at once");
        tokio::time::advance(Duration::from_millis(50)).await;
        assert!(lane.sender(connect(), limit).await.is_none());
        assert_eq!(count(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn attempt_continues_after_the_caller_times_out() {
        let lane = PeerConnection::default();
        let slow = || async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            anyhow::bail!("too late")
        };
        let before = Instant::now();
        assert!(lane.sender(slow, Duration::from_millis(300)).await.is_none());
        assert_eq!(before.elapsed(), Duration::from_millis(300));
        assert!(lane.state.lock().attempt.is_some());
        assert!(lane.sender(slow, Duration::from_secs(5)).await.is_none());
        assert_eq!(before.elapsed(), Duration::from_secs(1), "it waited for the same attempt");
    }
}
