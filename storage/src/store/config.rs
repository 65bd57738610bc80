//! The store's configuration.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::cluster::Timing;
use crate::disk::{Disk, Files};
use crate::member_types::{ClusterId, Member};
use crate::transport::Transport;

/// Options for opening a store.
#[derive(Clone, Debug)]
pub struct Config {
    /// The data directory, which is created if missing.
    pub dir: PathBuf,
    /// The file system that holds the directory.
    pub disk: Arc<dyn Disk>,
    /// This member's ID. With 0, the ID in the data directory is used, or a random one if the directory is new.
    pub node_id: u64,
    /// This member's name and addresses, used when it bootstraps a cluster. A joining member is registered with
    /// [`Store::add_member`](crate::Store::add_member). The name decides whether the member is a
    /// [witness](crate::WITNESS_PREFIX), which must join a cluster.
    pub member: Member,
    /// The cluster that a new directory joins. `None` bootstraps a new cluster.
    pub join: Option<ClusterId>,
    /// The transport to other members.
    pub transport: Option<Arc<dyn Transport>>,
    pub timing: Timing,
    /// The maximum time until a coalesced write is flushed.
    pub coalesce_for: Duration,
    /// The number of changes that a watcher may buffer before it is cancelled as too slow.
    pub watch_buffer: usize,
    /// Size of a log segment, allocated ahead.
    pub segment_bytes: u64,
    /// The log size that triggers a snapshot. The threshold is higher if the data itself is larger. A member with
    /// peers also retains this much log for those that lag.
    pub snapshot_after_bytes: u64,
}

impl Config {
    /// The defaults, for a data directory and member id.
    pub fn new(dir: impl Into<PathBuf>, node_id: u64) -> Self {
        Self {
            dir: dir.into(),
            disk: Arc::new(Files),
            node_id,
            member: Member::default(),
            join: None,
            transport: None,
            timing: Timing::default(),
            // This covers three Lease renewals. Each flush writes a page or two, however little data there is.
            coalesce_for: Duration::from_secs(30),
            watch_buffer: 4096,
            segment_bytes: 8 << 20,
            snapshot_after_bytes: 16 << 20,
        }
    }
}
