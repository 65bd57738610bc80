//! Returns free heap memory to the kernel shortly after activity. An idle worker has no timer.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Thread};
use std::time::Duration;

const DELAY: Duration = Duration::from_secs(5);

/// It has its own thread, because a timer of the async runtime would count as activity.
pub(super) struct HeapTrimmer {
    is_due: Arc<AtomicBool>,
    thread: Thread,
}

impl HeapTrimmer {
    pub(super) fn start() -> io::Result<Self> {
        let is_due = Arc::new(AtomicBool::new(false));
        let shared = Arc::clone(&is_due);
        let thread = thread::Builder::new().name("heap-trim".to_owned()).spawn(move || {
            loop {
                thread::park();
                thread::sleep(DELAY);
                shared.store(false, Ordering::Relaxed);
                runtime::trim_heap();
            }
        })?;
        Ok(Self { is_due, thread: thread.thread().clone() })
    }

    pub(super) fn note_activity(&self) {
        if !self.is_due.load(Ordering::Relaxed) && !self.is_due.swap(true, Ordering::Relaxed) {
            self.thread.unpark();
        }
    }
}
