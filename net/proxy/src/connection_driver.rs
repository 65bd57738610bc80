//! Polls an HTTP/1.1 backend connection in the task of the request that uses it.
//!
//! hyper's client is a future that exchanges messages with the request through channels. If only its own task polled it,
//! each request would switch tasks several times. So a request *borrows* the connection while it waits for the response
//! head or takes a chunk of the body. The connection's own task does the rest: it continues an upload after the
//! response head, waits for a slow body, and closes an idle connection.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use futures::future::BoxFuture;
use tokio::task::coop::unconstrained;
use tokio_util::sync::CancellationToken;

use super::connection_usage::lock;

pub(crate) struct ConnectionDriver(Arc<Shared>);

struct Shared {
    /// `None` after it has ended. Lock it before `wakeups`.
    connection: Mutex<Option<BoxFuture<'static, ()>>>,
    wakeups: Arc<Wakeups>,
    /// The only waker that the connection sees. It wakes `wakeups`.
    waker: Waker,
}

/// Passes the connection's wake-ups to the task that is responsible for it.
struct Wakeups(Mutex<WakeState>);

#[derive(Default)]
struct WakeState {
    /// Whether the connection must be polled.
    is_woken: bool,
    is_borrowed: bool,
    own_task: Option<Waker>,
    /// `None` while the borrower is running.
    borrower: Option<Waker>,
}

impl Wake for Wakeups {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut state = lock(&self.0);
        state.is_woken = true;
        let task = if state.is_borrowed { state.borrower.take() } else { state.own_task.take() };
        drop(state);
        task.into_iter().for_each(Waker::wake);
    }
}

impl Shared {
    /// Polls the connection if it was woken and `may_poll` agrees.
    fn poll(&self, may_poll: impl FnOnce(&mut WakeState) -> bool) {
        let mut connection = lock(&self.connection);
        let mut state = lock(&self.wakeups.0);
        let is_due = may_poll(&mut state) && std::mem::take(&mut state.is_woken);
        drop(state);
        if is_due
            && let Some(future) = connection.as_mut()
            && future.as_mut().poll(&mut Context::from_waker(&self.waker)).is_ready()
        {
            *connection = None;
        }
    }
}

impl ConnectionDriver {
    /// Spawns the connection's own task, which drops the connection when `close` is cancelled.
    pub(crate) fn spawn(connection: BoxFuture<'static, ()>, close: CancellationToken) -> Self {
        let wakeups = Arc::new(Wakeups(Mutex::new(WakeState { is_woken: true, ..WakeState::default() })));
        let waker = Waker::from(Arc::clone(&wakeups));
        let shared = Arc::new(Shared { connection: Mutex::new(Some(connection)), wakeups, waker });
        let driver = Self(Arc::clone(&shared));
        tokio::spawn(async move {
            let drive = poll_fn(|cx| {
                shared.poll(|state| {
                    state.own_task = Some(cx.waker().clone());
                    !state.is_borrowed
                });
                Poll::<()>::Pending
            });
            close.run_until_cancelled(drive).await;
            *lock(&shared.connection) = None;
            // A borrower's response has just failed.
            shared.waker.wake_by_ref();
        });
        driver
    }

    /// Suspends the connection's own task until the result is dropped.
    pub(crate) fn borrow(&mut self) -> Borrowed<'_> {
        lock(&self.0.wakeups.0).is_borrowed = true;
        Borrowed(&self.0)
    }
}

pub(crate) struct Borrowed<'a>(&'a Shared);

impl Borrowed<'_> {
    /// Lets the connection make progress, if it can.
    pub(crate) fn poll(&self) {
        self.0.poll(|state| {
            state.borrower = None;
            true
        });
    }

    /// Drives the connection until `response` is ready. Nothing but the connection may complete `response`.
    pub(crate) async fn drive<F: Future>(&self, response: Pin<&mut F>) -> F::Output {
        // It gets no waker, so Tokio must not make it yield.
        let mut response = pin!(unconstrained(response));
        poll_fn(|cx| {
            self.poll();
            let polled = response.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            if polled.is_pending() {
                let mut state = lock(&self.0.wakeups.0);
                match state.is_woken {
                    true => cx.waker().wake_by_ref(),
                    false => state.borrower = Some(cx.waker().clone()),
                }
            }
            polled
        })
        .await
    }
}

impl Drop for Borrowed<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.wakeups.0);
        (state.is_borrowed, state.borrower) = (false, None);
        let task = if state.is_woken { state.own_task.take() } else { None };
        drop(state);
        task.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt as _;
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    type Requests = mpsc::UnboundedSender<oneshot::Sender<Option<tokio::task::Id>>>;

    /// A connection that responds to each request with the task that polls it.
    fn connection(close: &CancellationToken) -> (ConnectionDriver, Requests) {
        let (requests, mut received): (Requests, _) = mpsc::unbounded_channel();
        let connection = async move {
            while let Some(response) = received.recv().await {
                response.send(tokio::task::try_id()).ok();
            }
        };
        (ConnectionDriver::spawn(connection.boxed(), close.clone()), requests)
    }

    fn send(requests: &Requests) -> oneshot::Receiver<Option<tokio::task::Id>> {
        let (sender, response) = oneshot::channel();
        requests.send(sender).unwrap();
        response
    }

    #[tokio::test]
    async fn borrower_polls_the_connection_and_leaves_the_rest_to_its_own_task() {
        let close = CancellationToken::new();
        let (mut driver, requests) = connection(&close);
        // More requests than Tokio allows a task without yielding.
        for _ in 0..500 {
            let borrowed = driver.borrow();
            assert_eq!(borrowed.drive(pin!(send(&requests))).await.unwrap(), None);
            let unfinished = send(&requests);
            drop(borrowed);
            assert!(unfinished.await.unwrap().is_some());
        }
        for _ in 0..500 {
            assert_eq!(driver.borrow().drive(pin!(send(&requests))).await.unwrap(), None);
        }
        close.cancel();
        requests.closed().await;
    }

    #[tokio::test]
    async fn connection_is_polled_only_after_a_wake_up() {
        let polls = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&polls);
        let connection = poll_fn(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            Poll::Pending
        });
        let mut driver = ConnectionDriver::spawn(connection.boxed(), CancellationToken::new());
        for _ in 0..10 {
            driver.borrow().poll();
            tokio::task::yield_now().await;
        }
        assert_eq!(polls.load(Ordering::Relaxed), 1);
    }
}
