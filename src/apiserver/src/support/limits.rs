//! The server's limits: concurrent requests, which [`crate::handler::flow_control`] divides among clients, open
//! connections, and the idle timeout. Beyond the connection limit, new connections wait to be accepted. The storage
//! limit is defined here and enforced by [`crate::verbs::storage_quota`].

mod host_memory;

use std::{sync::Arc, thread::available_parallelism, time::Duration};

use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
};

/// The limits of an API server. The request defaults scale with the number of CPUs, up to upstream's 400 and 200.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Concurrent read requests; upstream's `--max-requests-inflight`. The priority levels share the sum of this and
    /// `writing`.
    pub reading: usize,
    /// Concurrent write requests; upstream's `--max-mutating-requests-inflight`.
    pub writing: usize,
    /// Open connections, including upgraded ones.
    pub connections: usize,
    /// A connection is closed after this long without a request.
    pub idle: Duration,
    /// The total bytes of stored objects, like etcd's `--quota-backend-bytes`.
    pub stored: u64,
    /// A separate runtime for user connections. Without it, all connections share the server's own runtime.
    pub crowd: Option<Handle>,
}

/// The server's memory grows by up to twice the stored bytes, and half of the memory must remain for everything else.
const MEMORY_DIVISOR: u64 = 4;

/// Concurrent requests per CPU; as upstream, a third of them are writes. More would only wait for the CPU and each
/// other.
const REQUESTS_PER_CPU: usize = 51;

impl Default for Limits {
    fn default() -> Limits {
        let writing = (cpu_count() * REQUESTS_PER_CPU / 3).min(200);
        Limits {
            reading: writing * 2,
            writing,
            connections: 10_000,
            idle: Duration::from_secs(90),
            stored: host_memory::memory() / MEMORY_DIVISOR,
            crowd: None,
        }
    }
}

fn cpu_count() -> usize {
    available_parallelism().map_or(1, usize::from)
}

/// The semaphores that enforce the limits. Dropping a permit releases it.
pub(crate) struct ResourceLimiter {
    connections: Arc<Semaphore>,
    pub(crate) idle: Duration,
    pub(crate) user_runtime: Option<Handle>,
    /// Permits for CPU-heavy work: one semaphore for the user runtime and one for the server's own.
    long_work: [Arc<Semaphore>; 2],
}

pub(crate) type Permit = OwnedSemaphorePermit;

impl ResourceLimiter {
    pub(crate) fn new(limits: &Limits) -> ResourceLimiter {
        let connections = Arc::new(Semaphore::new(limits.connections.min(Semaphore::MAX_PERMITS)));
        ResourceLimiter {
            connections,
            idle: limits.idle,
            user_runtime: limits.crowd.clone(),
            long_work: std::array::from_fn(|_| Arc::new(Semaphore::new(cpu_count().max(2)))),
        }
    }

    /// The semaphore for CPU-heavy work on the caller's runtime, so that cluster components never wait behind users.
    pub(crate) fn for_long_work(&self) -> Arc<Semaphore> {
        let on_user_runtime = self.user_runtime.as_ref().is_some_and(|runtime| runtime.id() == Handle::current().id());
        self.long_work[usize::from(!on_user_runtime)].clone()
    }

    /// Waits for a connection slot.
    pub(crate) async fn for_connection(&self) -> Option<Permit> {
        if let Ok(permit) = self.connections.clone().try_acquire_owned() {
            return Some(permit);
        }
        tracing::warn!("API server connection limit reached; new connections wait until others close");
        self.connections.clone().acquire_owned().await.ok()
    }
}
