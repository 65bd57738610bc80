//! Send-side flow control: the windows of each stream and of the session.
//!
//! Kubernetes' SPDY clients neither send window updates nor obey windows, so a sender that waited for updates would
//! hang after 64 KiB. Windows are therefore always tracked, but enforced only once the client shows that it uses them.
//! Pure apart from the wakers.

use std::collections::HashMap;
use std::task::{Context, Poll, Waker};

const INITIAL_WINDOW_BYTES: i64 = 64 << 10;
const MAX_WINDOW_BYTES: i64 = 0x7fff_ffff;

#[derive(Debug)]
pub(super) struct SendWindows {
    enforced: bool,
    initial: i64,
    session: i64,
    streams: HashMap<u32, i64>,
    waiting: Vec<Waker>,
}

/// A window update would exceed the maximum window size.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Overflow;

impl SendWindows {
    pub(super) fn new() -> Self {
        Self {
            enforced: false,
            initial: INITIAL_WINDOW_BYTES,
            session: INITIAL_WINDOW_BYTES,
            streams: HashMap::new(),
            waiting: Vec::new(),
        }
    }

    pub(super) fn open(&mut self, stream: u32) {
        self.streams.insert(stream, self.initial);
    }

    pub(super) fn close(&mut self, stream: u32) {
        self.streams.remove(&stream);
        self.wake();
    }

    /// Returns how many bytes the stream may send now (at least one), or `None` if it is closed.
    pub(super) fn poll_capacity(&mut self, stream: u32, cx: &mut Context<'_>) -> Poll<Option<usize>> {
        let Some(window) = self.streams.get(&stream) else { return Poll::Ready(None) };
        if !self.enforced {
            return Poll::Ready(Some(usize::MAX));
        }
        match usize::try_from((*window).min(self.session)) {
            Ok(available @ 1..) => Poll::Ready(Some(available)),
            _ => {
                self.waiting.push(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    pub(super) fn take(&mut self, stream: u32, bytes: usize) {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.session = self.session.saturating_sub(bytes);
        if let Some(window) = self.streams.get_mut(&stream) {
            *window = window.saturating_sub(bytes);
        }
    }

    /// A window update; stream 0 is the session.
    pub(super) fn grant(&mut self, stream: u32, bytes: u32) -> Result<(), Overflow> {
        self.start_enforcing();
        let window = match stream {
            0 => Some(&mut self.session),
            _ => self.streams.get_mut(&stream),
        };
        // An update may still arrive for a closed stream.
        let Some(window) = window else { return Ok(()) };
        *window += i64::from(bytes);
        let fits = *window <= MAX_WINDOW_BYTES;
        self.wake();
        if fits { Ok(()) } else { Err(Overflow) }
    }

    /// A new initial window, which moves the windows of open streams too.
    pub(super) fn set_initial(&mut self, bytes: u32) {
        self.start_enforcing();
        let bytes = i64::from(bytes).min(MAX_WINDOW_BYTES);
        let change = bytes - self.initial;
        self.initial = bytes;
        self.streams.values_mut().for_each(|window| *window += change);
        self.wake();
    }

    /// Starts enforcing windows. Data sent before is forgiven, because no windows applied until now.
    fn start_enforcing(&mut self) {
        if !self.enforced {
            self.enforced = true;
            self.session = self.session.max(0);
            self.streams.values_mut().for_each(|window| *window = (*window).max(0));
        }
    }

    fn wake(&mut self) {
        self.waiting.drain(..).for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn capacity(windows: &mut SendWindows, stream: u32) -> Poll<Option<usize>> {
        windows.poll_capacity(stream, &mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn never_blocks_on_client_without_flow_control() {
        let mut windows = SendWindows::new();
        windows.open(1);
        windows.take(1, 10 << 20);
        assert_eq!(capacity(&mut windows, 1), Poll::Ready(Some(usize::MAX)));
        assert_eq!(capacity(&mut windows, 3), Poll::Ready(None));
    }

    #[test]
    fn smaller_window_applies_after_the_first_update() {
        let mut windows = SendWindows::new();
        windows.open(1);
        windows.take(1, 64 << 10);
        assert_eq!(windows.grant(1, 100), Ok(()));
        assert_eq!(capacity(&mut windows, 1), Poll::Pending);
        assert_eq!(windows.grant(0, 40), Ok(()));
        assert_eq!(capacity(&mut windows, 1), Poll::Ready(Some(40)));
        windows.set_initial(0);
        assert_eq!(capacity(&mut windows, 1), Poll::Pending);
        assert_eq!(windows.grant(0, 0x7fff_ffff), Err(Overflow));
    }
}
