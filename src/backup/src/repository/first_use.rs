//! Decides whether a scheduled backup may create its repository. If a repository is missing, its disk is usually not
//! mounted, and a new one would fill the root disk while the backups seem to succeed.

use super::status::{self, Status};
use anyhow::Context;
use kube::Client;
use std::fs;
use std::path::Path;

/// Names the repository that this server used last, or the scheduled one. It outlives the status ConfigMap.
const MARKER_FILE: &str = "server/backup-repository";

/// Whether a backup of this cluster has used the repository before.
pub(super) async fn is_known(client: &Client, data_dir: &Path, location: &str) -> anyhow::Result<bool> {
    let is_marked = fs::read_to_string(data_dir.join(MARKER_FILE)).is_ok_and(|last| last == location);
    Ok(is_marked || status::update(client, &|_| {}).await?.knows(location))
}

/// Records that the repository exists.
pub(super) async fn remember(client: &Client, data_dir: &Path, location: &str) -> anyhow::Result<()> {
    let is_main = match status::update(client, &|status: &mut Status| status.remember(location)).await {
        Ok(status) => status.describes(location),
        // A backup is most urgent when the datastore accepts no writes.
        Err(error) => {
            eprintln!("Warning: cannot record the repository in the cluster: {}", client::format_error(&*error));
            true
        }
    };
    let marker = data_dir.join(MARKER_FILE);
    if is_main && !fs::read_to_string(&marker).is_ok_and(|last| last == location) {
        durable::replace(&marker, location.as_bytes()).with_context(|| format!("cannot write {}", marker.display()))?;
    }
    Ok(())
}
