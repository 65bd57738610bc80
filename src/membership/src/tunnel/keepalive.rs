//! Detects a dead tunnel peer.
//!
//! After a link or power failure, TCP would retransmit for 15 minutes while requests hang. Each end therefore polls
//! yamux regularly, which makes it ping every 10 s, and closes the tunnel if it receives nothing for [`IDLE_TIMEOUT`].
//! On a metered link, the ends poll yamux less often and wait longer.

use futures::{AsyncRead, AsyncWrite};
use objects::nodes::uplink::Uplink;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior};

/// Longer than yamux's ping interval. With the tick below, requests fail within 30 s of an outage.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(25);
/// How often the connection is woken to ping and check. All connections tick together, so more tunnels cause no more
/// wake-ups.
const TICK_INTERVAL: Duration = Duration::from_secs(5);
/// TCP keepalives, which are smaller than pings, keep NAT mappings open between the ticks.
const METERED_TICK_INTERVAL: Duration = Duration::from_secs(60);
/// Longer than a tick plus yamux's ping interval. It is noticed at the next tick, so within three minutes.
const METERED_IDLE_TIMEOUT: Duration = Duration::from_secs(115);
static FIRST_TICK: OnceLock<Instant> = OnceLock::new();

/// When data last arrived, in milliseconds since `start`.
#[derive(Clone)]
struct LastRead {
    start: Instant,
    last: Arc<AtomicU64>,
}

impl LastRead {
    fn millis(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn silent_for(&self) -> Duration {
        Duration::from_millis(self.millis().saturating_sub(self.last.load(Ordering::Relaxed)))
    }
}

/// A connection that records when data arrives.
pub(super) struct MonitoredStream<T> {
    inner: T,
    last_read: LastRead,
}

/// Detects that the connection is idle for too long.
pub(super) struct IdleMonitor {
    last_read: LastRead,
    beat: Interval,
    timeout: Duration,
}

pub(super) fn monitor<T>(inner: T) -> (MonitoredStream<T>, IdleMonitor) {
    let last_read = LastRead { start: Instant::now(), last: Arc::default() };
    let stream = MonitoredStream { inner, last_read: last_read.clone() };

    (stream, IdleMonitor { last_read, beat: ticks(TICK_INTERVAL), timeout: IDLE_TIMEOUT })
}

fn ticks(interval: Duration) -> Interval {
    let mut ticks = tokio::time::interval_at(next_tick(Instant::now()), interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

    ticks
}

fn next_tick(now: Instant) -> Instant {
    let first = *FIRST_TICK.get_or_init(|| now);
    let since = now.saturating_duration_since(first).as_secs();
    first + Duration::from_secs(since - since % TICK_INTERVAL.as_secs()) + TICK_INTERVAL
}

impl IdleMonitor {
    /// Adapts the intervals to the agent's link. Either end responds to pings at once, so the ends need not agree.
    pub(super) fn over(self, uplink: Uplink) -> Self {
        match uplink {
            Uplink::Unmetered => self,
            Uplink::Metered => Self { beat: ticks(METERED_TICK_INTERVAL), timeout: METERED_IDLE_TIMEOUT, ..self },
        }
    }

    /// Ready once the peer has timed out. Wakes the caller on every tick, so that it polls yamux.
    pub(super) fn poll_lost(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        while self.beat.poll_tick(context).is_ready() {}
        match self.last_read.silent_for() >= self.timeout {
            true => {
                Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, "tunnel timed out: no data from the other end"))
            }
            false => Poll::Pending,
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for MonitoredStream<T> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let read = Pin::new(&mut this.inner).poll_read(context, buffer);
        if matches!(read, Poll::Ready(Ok(1..))) {
            this.last_read.last.store(this.last_read.millis(), Ordering::Relaxed);
        }
        read
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for MonitoredStream<T> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().inner).poll_write(context, data)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_flush(context)
    }

    fn poll_close(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_close(context)
    }
}
