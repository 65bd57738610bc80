//! Controls which tests run concurrently. A test that measures time runs alone. It waits as long as other tests keep
//! starting, because those mostly sleep, and draining the machine early would waste time.
//!
//! In a full run, `tests/schedule` starts these tests last, so that they do not block test threads.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Running {
    Together(usize),
    Alone,
}

static RUNNING: Mutex<Running> = Mutex::new(Running::Together(0));
static ENDED: Condvar = Condvar::new();

/// Permission to run, released on drop.
#[derive(Debug)]
#[must_use = "the turn ends with the value"]
pub struct Turn(());

/// For a test that measures time or needs all CPUs: no other test runs meanwhile.
pub fn one_at_a_time() -> Turn {
    begin(|running| (running == Running::Together(0)).then_some(Running::Alone))
}

/// For all other tests, which may run concurrently.
pub fn beside_others() -> Turn {
    begin(|running| match running {
        Running::Together(count) => Some(Running::Together(count + 1)),
        Running::Alone => None,
    })
}

/// Waits until `with_this_one` returns the new state.
fn begin(with_this_one: impl Fn(Running) -> Option<Running>) -> Turn {
    let mut running = lock();
    loop {
        if let Some(then) = with_this_one(*running) {
            *running = then;
            return Turn(());
        }
        running = ENDED.wait(running).unwrap_or_else(PoisonError::into_inner);
    }
}

fn lock() -> MutexGuard<'static, Running> {
    RUNNING.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut running = lock();
        *running = match *running {
            Running::Together(count) => Running::Together(count.saturating_sub(1)),
            Running::Alone => Running::Together(0),
        };
        ENDED.notify_all();
    }
}
