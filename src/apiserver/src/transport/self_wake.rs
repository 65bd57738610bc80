//! Polls a future again immediately if it woke itself during the poll.
//!
//! hyper does that for every body, because the reader and the connection signal each other through wakers although they
//! are one task. Tokio would requeue the task behind all others and wake a second thread, which then finds no work or
//! steals the connection from the thread that has it in its CPU cache.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures::task::AtomicWaker;

/// The number of consecutive polls before yielding to other tasks.
const MAX_REPOLLS: usize = 8;

const IDLE: u8 = 0;
const POLLING: u8 = 1;
/// Woken since the last poll began.
const WOKEN: u8 = 2;

/// Distinguishes a future's self-wakes from external wake-ups.
#[derive(Default)]
pub(crate) struct SelfWakePoller(Arc<WakeState>);

#[derive(Default)]
struct WakeState {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for WakeState {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // Write even if the flag is already set, so that the next poll synchronizes with every waker.
        if self.state.fetch_or(WOKEN, Ordering::AcqRel) == IDLE {
            self.task.wake();
        }
    }
}

impl SelfWakePoller {
    pub(crate) fn poll<F: Future>(&self, mut future: Pin<&mut F>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let SelfWakePoller(wake_state) = self;
        wake_state.task.register(cx.waker());
        let waker = Waker::from(wake_state.clone());
        for _ in 0..MAX_REPOLLS {
            // This poll observes all earlier wake-ups.
            wake_state.state.swap(POLLING, Ordering::AcqRel);
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return Poll::Ready(output);
            }
            if wake_state.state.compare_exchange(POLLING, IDLE, Ordering::AcqRel, Ordering::Acquire).is_ok() {
                return Poll::Pending;
            }
        }
        wake_state.state.swap(IDLE, Ordering::AcqRel);
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, pin::pin, sync::atomic::AtomicUsize};

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn self_wake_repolls_immediately_but_not_forever() {
        let (woken, own) = (Arc::new(Woken::default()), SelfWakePoller::default());
        let waker = Waker::from(woken.clone());
        let mut cx = Context::from_waker(&waker);
        let polls = AtomicUsize::new(0);
        let mut future = pin!(poll_fn(|cx| {
            // On the third poll it waits for an external wake-up.
            if polls.fetch_add(1, Ordering::SeqCst) != 2 {
                cx.waker().wake_by_ref();
            }
            Poll::<()>::Pending
        }));
        let mut poll = || {
            assert!(own.poll(future.as_mut(), &mut cx).is_pending());
            (polls.load(Ordering::SeqCst), woken.0.load(Ordering::SeqCst))
        };
        assert_eq!((poll(), poll()), ((3, 0), (3 + MAX_REPOLLS, 1)));
    }

    #[test]
    fn external_wake_reaches_the_task() {
        let (woken, own) = (Arc::new(Woken::default()), SelfWakePoller::default());
        let waker = Waker::from(woken.clone());
        let mut others = None;
        let mut future = pin!(poll_fn(|cx| {
            others = Some(cx.waker().clone());
            Poll::<()>::Pending
        }));
        assert!(own.poll(future.as_mut(), &mut Context::from_waker(&waker)).is_pending());
        assert_eq!(woken.0.load(Ordering::SeqCst), 0);
        others.unwrap().wake();
        assert_eq!(woken.0.load(Ordering::SeqCst), 1);
    }
}
