//! The server's own continuous work. Each server keeps its own rows of custom resources, says that it lives, learns whether
//! the others have its keys, notes which tokens of secrets were used, and forgets old history. What is to be done once for the whole
//! cluster is done by the server whose store leads, for as long as it does: repair of service records, further ranges of cluster IPs,
//! what new machines are told of the cluster, the status and the removal of custom resource definitions, the status of admission
//! policies and flow schemas, the sums of aggregated roles, the tokens in secrets, the encryption of what is stored already, the
//! endpoints of the `kubernetes` Service.

pub(crate) mod api_services;
pub(crate) mod availability;
pub(crate) mod bootstrap;
pub(crate) mod cluster_info;
pub(crate) mod dangling_schemas;
pub(crate) mod definitions;
mod instances;
pub(crate) mod legacy_tokens;
mod patience;
pub(crate) mod policy_status;
pub(crate) mod recryption;
pub(crate) mod role_sums;
pub(crate) mod servers;
pub(crate) mod service_ranges;
pub(crate) mod service_records;
pub(crate) mod writer;

use std::{sync::Arc, time::Duration};

use storage::Revision;
use tokio::task::JoinSet;

use crate::{admission::Api, handler::gate::Gate, stored::encryption::agreement};

/// Pause before a new leader's caches are waited for again, and between looks at what is written.
const PAUSE: Duration = Duration::from_secs(1);
/// Bytes that may be written before history is forgotten early. Of it the last two such parts are kept.
const HISTORY: u64 = 128 << 20;

/// Starts all of it.
pub(crate) fn spawn(gate: &Arc<Gate>) {
    gate.tasks.spawn(compact(gate.api.clone()));
    gate.tasks.spawn(crate::tasks::definitions::keep_rows(gate.api.clone()));
    gate.tasks.spawn(servers::announce(gate.api.clone()));
    gate.tasks.spawn(crate::tasks::legacy_tokens::note_uses(gate.api.clone()));
    gate.tasks.spawn(agree(gate.api.clone()));
    gate.tasks.spawn(lead(gate.clone()));
}

/// Does what one server does for all, whenever that is this one.
async fn lead(gate: Arc<Gate>) {
    let me = gate.config.store.node_id();
    let mut leaders = gate.config.store.leader_changes();
    let mut leading = false;
    let mut work = JoinSet::new();
    loop {
        tokio::select! {
            () = gate.stop.cancelled() => return,
            Some(ended) = work.join_next() => {
                if let Err(error) = ended && error.is_panic() {
                    tracing::error!(%error, "a part of the leader's work panicked; it begins again with the next leader");
                }
            }
            leader = leaders.next() => {
                let Some(leader) = leader else { return };
                let before = std::mem::replace(&mut leading, leader == Some(me));
                if leading && !before {
                    begin(&gate, &mut work);
                } else if !leading {
                    // What is dropped ends.
                    work = JoinSet::new();
                }
            }
        }
    }
}

fn begin(gate: &Arc<Gate>, work: &mut JoinSet<()>) {
    let of = || gate.api.clone();
    work.spawn(caught_up(of(), service_records::run(of())));
    work.spawn(caught_up(of(), service_ranges::run(of())));
    work.spawn(caught_up(of(), crate::tasks::cluster_info::run(of())));
    work.spawn(caught_up(of(), crate::tasks::definitions::keep_status(of())));
    work.spawn(caught_up(of(), instances::remove(of())));
    work.spawn(caught_up(of(), crate::tasks::policy_status::keep(of())));
    work.spawn(caught_up(of(), crate::tasks::role_sums::run(of())));
    work.spawn(caught_up(of(), crate::tasks::availability::run(gate.clone())));
    work.spawn(caught_up(of(), crate::tasks::dangling_schemas::run(of())));
    work.spawn(caught_up(of(), crate::tasks::legacy_tokens::run(of())));
    work.spawn(caught_up(of(), crate::tasks::bootstrap::tell_of_authorities(of())));
    work.spawn(caught_up(of(), crate::tasks::recryption::run(of())));
    work.spawn(caught_up(of(), servers::publish(of())));
}

/// Begins once the caches have what the leader before has written.
async fn caught_up(api: Arc<Api>, work: impl Future<Output = ()>) {
    while let Err(error) = api.hub.linearize().await {
        tracing::debug!(%error, "leading, and not sure of it yet");
        tokio::time::sleep(PAUSE).await;
    }
    work.await;
}

/// Every interval, forgets the history from before the previous interval, if anything was written since: in the store if
/// this one leads, and in the caches in any case. An interval ends early when much is written, for all of it is in memory.
async fn compact(api: Arc<Api>) {
    let store = &api.config.store;
    let mut previous: Revision = store.revision();
    loop {
        tokio::select! {
            () = api.stop.cancelled() => return,
            () = tokio::time::sleep(api.config.compaction_interval.max(PAUSE)) => {}
            () = much_is_written(&api) => {}
        }
        if previous > store.compacted()
            && store.is_leader()
            && let Err(error) = store.compact(previous).await
        {
            tracing::warn!(revision = previous, %error, "cannot compact the store");
        }
        // Watches are called to move on, and come at least so far.
        previous = api.hub.revision();
        api.hub.trim(store.compacted());
    }
}

/// Returns when [`HISTORY`] has been written since the call. Looks once a second while there are changes, and never else.
async fn much_is_written(api: &Api) {
    let written = || api.config.store.stats().written_bytes;
    let (mut revisions, before) = (api.hub.revisions(), written());
    while revisions.changed().await.is_ok() {
        if written().saturating_sub(before) > HISTORY {
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
    std::future::pending().await
}

async fn agree(api: Arc<Api>) {
    agreement::keep(api.hub.encryption(), &api.config.store, &api.stop).await;
}
