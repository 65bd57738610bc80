//! An etcd v3 gRPC API for a [`Store`]: KV, Watch, Lease, Cluster and Maintenance.
//!
//! [`Endpoint::serve`] accepts any byte stream. The caller must authenticate clients; the Auth service behaves like
//! etcd with authentication disabled. Fields, status codes and error messages match etcd 3.5. The differences are
//! listed in `docs/internals/design/datastore.md#differences-from-etcd`.

mod alarm;
mod backup;
pub mod client;
mod cluster;
mod grpc;
pub(crate) mod http2;
mod http_endpoints;
mod kv;
mod lease;
mod limits;
mod maintenance;
mod range;
mod require_leader;
mod serve;
mod status;
mod txn;
mod watch;
pub mod wire;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;

pub use backup::BackupError;
pub use grpc::MAX_MESSAGE;
pub use limits::{MAX_CALLS, MAX_READERS, MAX_WATCHES};
pub use serve::{ServeError, Violation};

pub use crate::compat::in_etcd::*;

use crate::error::StoreError;
use crate::member_types::MemberId;
use crate::store::Store;

/// The version of etcd whose behaviour clients may expect.
pub const VERSION: &str = "3.5.21";

/// Settings of this member's etcd endpoint.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name to report if the member has none.
    pub name: String,
    /// This endpoint's URLs, which are also reported to other members.
    pub client_urls: Vec<String>,
    /// The prefix that turns a member's address into a peer URL, such as `https://`.
    pub peer_scheme: &'static str,
    /// The interval of progress notifications on an idle watch that requested them.
    pub progress_every: Duration,
}

impl Default for Config {
    fn default() -> Self {
        let progress_every = Duration::from_secs(600);
        Self { name: String::new(), client_urls: Vec::new(), peer_scheme: "", progress_every }
    }
}

#[derive(Debug)]
struct Inner {
    store: Store,
    config: Config,
    /// The last known client URLs of the other members.
    client_urls: Mutex<HashMap<MemberId, Vec<String>>>,
    /// A write failed because the disk was full, and none has succeeded since.
    full: AtomicBool,
    /// Set while there has been no leader for some time.
    leaderless: tokio::sync::watch::Sender<bool>,
}

/// The endpoint of one member. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Endpoint {
    inner: Arc<Inner>,
}

impl Endpoint {
    /// Creates an endpoint for `store`. A store at revision 0 moves to 1, where etcd starts, because 0 means "latest"
    /// to etcd clients.
    pub async fn new(store: Store, config: Config) -> Result<Self, StoreError> {
        store.leave_zero().await?;
        store.advertise(config.client_urls.clone());
        let inner = Arc::new(Inner {
            store,
            config,
            client_urls: Mutex::default(),
            full: AtomicBool::new(false),
            leaderless: tokio::sync::watch::Sender::new(false),
        });
        tokio::spawn(require_leader::track_leader(Arc::downgrade(&inner), inner.store.metrics()));
        Ok(Self { inner })
    }

    fn store(&self) -> &Store {
        &self.inner.store
    }

    /// Builds the response header.
    fn header(&self, revision: u64) -> wire::ResponseHeader {
        wire::ResponseHeader {
            cluster_id: self.store().cluster_id(),
            member_id: self.store().node_id(),
            revision: revision.cast_signed(),
            raft_term: self.store().term(),
        }
    }

    fn header_now(&self) -> wire::ResponseHeader {
        self.header(self.store().revision())
    }
}
