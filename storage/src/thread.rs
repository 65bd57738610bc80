//! A dedicated thread for a store and its etcd endpoint.
//!
//! A write passes through about six tasks: the connection, the writer, the Raft core and the waiting callers. A
//! multi-threaded runtime wakes another thread for many of these steps, which takes longer than the step itself. A
//! single thread avoids those wake-ups, and load on other threads cannot delay heartbeats or elections. In return,
//! nothing slow may run here: large reads go to the blocking pool (`etcd::keys`).
//!
//! The executable and the `etcd` example use it. Otherwise a store runs on the caller's runtime.

use std::convert::Infallible;
use std::io;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// Followers decode stored values, which may be deeply nested. Unused stack takes no memory.
const STACK: usize = 16 << 20;

/// The store's thread. Dropping it stops the thread and its tasks, so shut the store down first.
#[derive(Debug)]
pub struct StoreThread {
    runtime: Handle,
    _end: oneshot::Sender<Infallible>,
}

impl StoreThread {
    pub fn start() -> io::Result<Self> {
        let mut runtime = Builder::new_current_thread();
        let runtime = runtime.thread_name("store-blocking").thread_stack_size(STACK).enable_all().build()?;
        let handle = runtime.handle().clone();
        let (end, ended) = oneshot::channel();
        std::thread::Builder::new().name("store".into()).stack_size(STACK).spawn(move || {
            // Nothing is ever sent.
            let _dropped: Result<Infallible, _> = runtime.block_on(ended);
        })?;
        Ok(Self { runtime: handle, _end: end })
    }

    /// The runtime handle. Tasks spawned on it, and their subtasks, run on the store's thread.
    pub fn handle(&self) -> &Handle {
        &self.runtime
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Config, Store};
    use crate::types::{Op, RangeRequest, Txn};

    #[tokio::test]
    async fn store_on_its_thread_is_usable_from_other_threads() {
        let dir = tempfile::tempdir().unwrap();
        let thread = StoreThread::start().unwrap();
        let name = thread.handle().spawn(async { std::thread::current().name().map(str::to_owned) }).await.unwrap();
        assert_eq!(name.as_deref(), Some("store"));
        let store = thread.handle().spawn(Store::open(Config::new(dir.path(), 1))).await.unwrap().unwrap();
        let put = Op::put("key", "value");
        store.txn(Txn { success: vec![put], ..Txn::default() }).await.unwrap();
        store.shutdown().await;
        drop(thread);
        let again = Store::open(Config::new(dir.path(), 1)).await.unwrap();
        assert_eq!(again.range(&RangeRequest::key("key")).unwrap().kvs[0].value, "value");
    }

    #[tokio::test]
    async fn a_panic_ends_one_task_and_not_the_thread() {
        let thread = StoreThread::start().unwrap();
        assert!(thread.handle().spawn(async { panic!("on purpose") }).await.is_err());
        assert_eq!(thread.handle().spawn(async { 7 }).await.unwrap(), 7);
    }
}
