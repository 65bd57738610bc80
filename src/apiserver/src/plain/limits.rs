//! How much is done at once: how many requests, which [`crate::handler::flow`] shares out among their senders, how many open connections,
//! and how long a connection may do nothing. Beyond the bound for connections, new ones wait to be accepted. What may be stored is
//! said here too, and kept to by [`crate::verbs::space`].

mod machine;

use std::{sync::Arc, thread::available_parallelism, time::Duration};

use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
};

/// Bounds of an API server. For requests the defaults follow the processors, up to upstream's 400 and 200.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Requests that read and are being answered; upstream's `--max-requests-inflight`. Priority levels share the sum of this and
    /// the next.
    pub reading: usize,
    /// Requests that write and are being answered; upstream's `--max-mutating-requests-inflight`.
    pub writing: usize,
    /// Open connections, upgraded ones among them.
    pub connections: usize,
    /// A connection without a request for so long is closed.
    pub idle: Duration,
    /// Bytes of all stored objects together, as upstream's etcd has `--quota-backend-bytes`.
    pub stored: u64,
    /// Threads for the connections of users. Without them all connections share those that run the server itself.
    pub crowd: Option<Handle>,
}

/// A server grows by up to twice of what is stored, and half of the memory is to be left to all else.
const PART_OF_MEMORY: u64 = 4;

/// Requests that a processor answers at once: a third of them writes, as upstream has it. More would only wait for it, and for
/// each other.
const PER_PROCESSOR: usize = 51;

impl Default for Limits {
    fn default() -> Limits {
        let writing = (processors() * PER_PROCESSOR / 3).min(200);
        Limits {
            reading: writing * 2,
            writing,
            connections: 10_000,
            idle: Duration::from_secs(90),
            stored: machine::memory() / PART_OF_MEMORY,
            crowd: None,
        }
    }
}

fn processors() -> usize {
    available_parallelism().map_or(1, usize::from)
}

/// Room that is left. A permit gives its room back when it is dropped.
pub(crate) struct Room {
    connections: Arc<Semaphore>,
    pub(crate) idle: Duration,
    pub(crate) crowd: Option<Handle>,
    /// Threads that do long work: those of the crowd's runtime, and those of the server's own.
    long_work: [Arc<Semaphore>; 2],
}

pub(crate) type Permit = OwnedSemaphorePermit;

impl Room {
    pub(crate) fn new(limits: &Limits) -> Room {
        let connections = Arc::new(Semaphore::new(limits.connections.min(Semaphore::MAX_PERMITS)));
        Room {
            connections,
            idle: limits.idle,
            crowd: limits.crowd.clone(),
            long_work: std::array::from_fn(|_| Arc::new(Semaphore::new(processors().max(2)))),
        }
    }

    /// The threads for the long work of whoever calls this: nobody waits there for the crowd who does not belong to it.
    pub(crate) fn for_long_work(&self) -> Arc<Semaphore> {
        let of_crowd = self.crowd.as_ref().is_some_and(|crowd| crowd.id() == Handle::current().id());
        self.long_work[usize::from(!of_crowd)].clone()
    }

    /// Waits for room for a connection.
    pub(crate) async fn for_connection(&self) -> Option<Permit> {
        if let Ok(permit) = self.connections.clone().try_acquire_owned() {
            return Some(permit);
        }
        tracing::warn!("too many open connections; new ones wait");
        self.connections.clone().acquire_owned().await.ok()
    }
}
