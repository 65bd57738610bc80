//! Whether every server has the keys of this one's configuration: asked at the start, and again when servers come or go. While
//! one lacks a key or does not answer, nothing is written with them. Runs on each server; [`crate::tasks::recryption`] asks for the leader.

use std::{sync::atomic::Ordering, time::Duration};

use storage::Store;
use tokio_util::sync::CancellationToken;

use super::{Encryption, KeyKeeper};

/// Between questions while not all servers have the keys.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LAST_PAUSE: Duration = Duration::from_secs(60);

/// Keeps it known until the server stops.
pub(crate) async fn keep(encryption: &Encryption, store: &Store, stop: &CancellationToken) {
    let prints = encryption.configuration.prints();
    let Some(keeper) = encryption.keeper.as_ref().filter(|_| !prints.is_empty()) else { return };
    // Tells at first who is there now.
    let mut members = store.member_changes();
    let mut changed = members.next().await;
    while changed.is_some() {
        tokio::select! {
            () = stop.cancelled() => return,
            () = reach(&**keeper, &prints) => encryption.is_agreed.store(true, Ordering::Release),
        }
        changed = tokio::select! {
            () = stop.cancelled() => return,
            changed = members.next() => changed,
        };
        encryption.is_agreed.store(false, Ordering::Release);
    }
}

/// Asks until all have the keys.
async fn reach(keeper: &dyn KeyKeeper, prints: &[String]) {
    let (mut pause, mut told) = (FIRST_PAUSE, String::new());
    while let Err(error) = keeper.prepare(prints.to_vec()).await {
        let error = error.to_string();
        if error != told {
            tracing::warn!(%error, "the keys of --encryption-provider-config are not used yet, but the cluster's own; asking again");
            told = error;
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LAST_PAUSE);
    }
}
