//! Keeps a connection's timers and stop signals out of the work for each request.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::Sleep;

struct Signal {
    is_woken: AtomicBool,
    task: Mutex<Waker>,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        let task = self.task.lock().clone();
        task.wake();
    }
}

/// Polls `future` only after its own wake-ups, and not each time that the task is polled.
pub(crate) async fn when_woken<F: Future>(future: F) -> F::Output {
    let signal = Arc::new(Signal { is_woken: AtomicBool::new(true), task: Mutex::new(Waker::noop().clone()) });
    let (mut future, waker, mut task) = (pin!(future), Waker::from(Arc::clone(&signal)), Waker::noop().clone());
    poll_fn(|cx| {
        if !task.will_wake(cx.waker()) {
            task.clone_from(cx.waker());
            signal.task.lock().clone_from(&task);
        }
        if !signal.is_woken.load(Ordering::Acquire) || !signal.is_woken.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }
        future.as_mut().poll(&mut Context::from_waker(&waker))
    })
    .await
}

/// Serves a connection's timeouts, one at a time, with one Tokio timer. Setting that timer takes a lock that all threads
/// share, so it is set again only if it would fire too late or has fired too early.
#[derive(Default)]
pub(crate) struct ReusableTimer(Option<Pin<Box<Sleep>>>);

impl ReusableTimer {
    pub(crate) fn poll_until(&mut self, deadline: tokio::time::Instant, cx: &mut Context<'_>) -> Poll<()> {
        let timer = self.0.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
        if timer.deadline() < deadline {
            ready!(timer.as_mut().poll(cx));
        }
        if timer.deadline() != deadline {
            timer.as_mut().reset(deadline);
        }
        timer.as_mut().poll(cx)
    }
}

/// The timer of an HTTP/1 client connection, for which hyper starts a timeout for each request.
#[derive(Default)]
pub(crate) struct ConnectionTimer(Arc<Mutex<ReusableTimer>>);

struct Timeout {
    deadline: tokio::time::Instant,
    timer: ConnectionTimer,
}

impl hyper::rt::Timer for ConnectionTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(Timeout { deadline: deadline.into(), timer: Self(Arc::clone(&self.0)) })
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into()
    }
}

impl hyper::rt::Sleep for Timeout {}

impl Future for Timeout {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.timer.0.lock().poll_until(self.deadline, cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use hyper::rt::Timer as _;
    use tokio::time::{Instant, sleep};

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn other_wake_ups_of_the_task_do_not_poll_the_future() {
        let (mut polls, mut timer) = (0, pin!(sleep(MINUTE)));
        let counted = poll_fn(|cx| {
            polls += 1;
            timer.as_mut().poll(cx)
        });
        let busy = async {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
        };
        tokio::join!(when_woken(counted), busy);
        assert_eq!(polls, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn each_timeout_ends_at_its_own_deadline() {
        for (pause, duration) in [(MINUTE / 2, MINUTE), (2 * MINUTE, MINUTE), (MINUTE / 4, MINUTE / 4)] {
            let timer = ConnectionTimer::default();
            assert!(timer.sleep(MINUTE).now_or_never().is_none());
            sleep(pause).await;
            let start = Instant::now();
            timer.sleep(duration).await;
            assert_eq!(start.elapsed(), duration);
        }
    }
}
