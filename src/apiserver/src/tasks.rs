//! The server's background tasks.
//!
//! Every server syncs its registry with the CRDs, renews its own lease, checks that the others have its encryption
//! keys, records the use of legacy tokens, and compacts history.
//!
//! The server that leads the store also runs the cluster-wide tasks: Service allocation repair, ServiceCIDRs, the
//! `cluster-info` ConfigMap, CRD status and finalization, the status of admission policies and flow schemas,
//! ClusterRole aggregation, legacy token Secrets, re-encryption, and the endpoints of the `kubernetes` Service.

pub(crate) mod api_service_availability;
pub(crate) mod api_services;
pub(crate) mod bootstrap;
pub(crate) mod cluster_info;
pub(crate) mod clusterrole_aggregation;
pub(crate) mod crd_controller;
mod crd_finalizer;
pub(crate) mod endpoint_reconciler;
pub(crate) mod flow_schema_status;
pub(crate) mod legacy_tokens;
pub(crate) mod policy_status;
pub(crate) mod reencryption;
mod restored_local_volumes;
mod restored_volumes;
mod retry_backoff;
pub(crate) mod service_cidr_controller;
pub(crate) mod service_repair;
pub(crate) mod writer;

use std::{sync::Arc, time::Duration};

use storage::Revision;
use tokio::task::JoinSet;

use crate::{admission::Api, handler::filter_chain::ApiHandler, persistence::encryption::key_agreement};

/// The delay before a new leader retries its cache sync, and between checks of the write volume.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The write volume that triggers an early compaction. History of up to twice this size is kept.
fn compaction_threshold(storage_quota: u64) -> u64 {
    (storage_quota / 8).clamp(32 << 20, 128 << 20)
}

/// Starts all background tasks.
pub(crate) fn spawn(handler: &Arc<ApiHandler>) {
    handler.tasks.spawn(compact(handler.api.clone()));
    handler.tasks.spawn(crate::tasks::crd_controller::run_registry_sync(handler.api.clone()));
    handler.tasks.spawn(endpoint_reconciler::maintain_lease(handler.api.clone()));
    handler.tasks.spawn(crate::tasks::legacy_tokens::track_last_used(handler.api.clone()));
    handler.tasks.spawn(track_key_agreement(handler.api.clone()));
    handler.tasks.spawn(run_while_leader(handler.clone()));
}

/// Runs the cluster-wide tasks while this server is the leader.
async fn run_while_leader(handler: Arc<ApiHandler>) {
    let me = handler.config.store.node_id();
    let mut leaders = handler.config.store.leader_changes();
    let mut leading = false;
    let mut work = JoinSet::new();
    loop {
        tokio::select! {
            () = handler.stop.cancelled() => return,
            Some(ended) = work.join_next() => {
                if let Err(error) = ended && error.is_panic() {
                    tracing::error!(%error, "internal error: a leader-only API server task panicked; it restarts at \
                        the next leader change");
                }
            }
            leader = leaders.next() => {
                let Some(leader) = leader else { return };
                let before = std::mem::replace(&mut leading, leader == Some(me));
                if leading && !before {
                    start_leader_tasks(&handler, &mut work);
                } else if !leading {
                    // Dropping the old set aborts its tasks.
                    work = JoinSet::new();
                }
            }
        }
    }
}

fn start_leader_tasks(handler: &Arc<ApiHandler>, work: &mut JoinSet<()>) {
    let of = || handler.api.clone();
    work.spawn(after_cache_sync(of(), service_repair::run(of())));
    work.spawn(after_cache_sync(of(), service_cidr_controller::run(of())));
    work.spawn(after_cache_sync(of(), crate::tasks::cluster_info::run(of())));
    work.spawn(after_cache_sync(of(), crate::tasks::crd_controller::run_status_sync(of())));
    work.spawn(after_cache_sync(of(), crd_finalizer::run(of())));
    work.spawn(after_cache_sync(of(), crate::tasks::policy_status::run(of())));
    work.spawn(after_cache_sync(of(), crate::tasks::clusterrole_aggregation::run(of())));
    work.spawn(after_cache_sync(of(), crate::tasks::api_service_availability::run(handler.clone())));
    work.spawn(after_cache_sync(of(), crate::tasks::flow_schema_status::run(of())));
    work.spawn(after_cache_sync(of(), crate::tasks::legacy_tokens::run(of())));
    work.spawn(after_cache_sync(of(), crate::tasks::bootstrap::publish_client_cas(of())));
    work.spawn(after_cache_sync(of(), crate::tasks::reencryption::run(of())));
    work.spawn(after_cache_sync(of(), endpoint_reconciler::publish(of())));
}

/// Runs the work once the caches have all writes of the previous leader.
async fn after_cache_sync(api: Arc<Api>, work: impl Future<Output = ()>) {
    while let Err(error) = api.watch_cache.linearize().await {
        tracing::debug!(%error, "cannot confirm leadership yet; retrying");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    work.await;
}

/// After each interval with writes, compacts the history from before the previous interval: in the caches, and in the
/// store if this server leads. A high write volume ends the interval early, because the history is in memory.
async fn compact(api: Arc<Api>) {
    let store = &api.config.store;
    let mut previous: Revision = store.revision();
    loop {
        tokio::select! {
            () = api.stop.cancelled() => return,
            () = tokio::time::sleep(api.config.compaction_interval.max(POLL_INTERVAL)) => {}
            () = write_threshold_reached(&api) => {}
        }
        if previous > store.compacted()
            && store.is_leader()
            && let Err(error) = store.compact(previous).await
        {
            tracing::warn!(revision = previous, %error, "cannot compact the datastore's history");
        }
        // Watches are woken to advance, and will reach at least this revision.
        previous = api.watch_cache.revision();
        api.watch_cache.trim(store.compacted());
    }
}

/// Completes when [`compaction_threshold`] bytes have been written since the call. Checks once a second, and only while
/// there are changes.
async fn write_threshold_reached(api: &Api) {
    let written = || api.config.store.stats().written_bytes;
    let (mut revisions, before) = (api.watch_cache.revisions(), written());
    while revisions.changed().await.is_ok() {
        if written().saturating_sub(before) > compaction_threshold(api.config.limits.stored) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    std::future::pending().await
}

async fn track_key_agreement(api: Arc<Api>) {
    key_agreement::run(api.watch_cache.encryption(), &api.config.store, &api.stop).await;
}
