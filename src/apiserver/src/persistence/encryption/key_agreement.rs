//! Checks that every server has this server's configured encryption keys, at startup and whenever membership changes.
//! The keys are not used while any server lacks one or is unreachable. Runs on each server;
//! [`crate::tasks::reencryption`] does its own check on the leader.

use std::{sync::atomic::Ordering, time::Duration};

use egress::backoff::Backoff;
use storage::Store;
use tokio_util::sync::CancellationToken;

use super::{Encryption, KeyKeeper};

/// The back-off between checks while some server lacks the keys.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// Tracks the agreement until the server stops.
pub(crate) async fn run(encryption: &Encryption, store: &Store, stop: &CancellationToken) {
    let fingerprints = encryption.configuration.fingerprints();
    let Some(keeper) = encryption.keeper.as_ref().filter(|_| !fingerprints.is_empty()) else { return };
    // The first item is the current membership.
    let mut members = store.member_changes();
    let mut changed = members.next().await;
    while changed.is_some() {
        tokio::select! {
            () = stop.cancelled() => return,
            () = wait_for_agreement(&**keeper, &fingerprints) => encryption.all_servers_have_keys.store(true, Ordering::Release),
        }
        changed = tokio::select! {
            () = stop.cancelled() => return,
            changed = members.next() => changed,
        };
        encryption.all_servers_have_keys.store(false, Ordering::Release);
    }
}

/// Retries until all servers have the keys.
async fn wait_for_agreement(keeper: &dyn KeyKeeper, fingerprints: &[String]) {
    let (mut backoff, mut last_error) = (Backoff::without_jitter(INITIAL_BACKOFF, MAX_BACKOFF), String::new());
    while let Err(error) = keeper.prepare(fingerprints.to_vec()).await {
        let error = error.to_string();
        if error != last_error {
            tracing::warn!(%error, "not all servers have the keys of --encryption-provider-config yet; using the cluster's own \
                 keys and retrying");
            last_error = error;
        }
        backoff.sleep().await;
    }
}
