//! Propagates the secondary IP family to all servers.
//!
//! The first server started with dual-stack CIDRs writes them to the datastore. The other servers adopt them and
//! restart one at a time. Agents learn them from any server ([`crate::join::renewal`]).

use super::local_state::LocalClusterState;
use crate::network_settings::SecondaryCidrs;
use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;
use storage::{Compare, MemberId, Op, RangeRequest, Revision, Store, StoreError, Txn, WatchError, WatchRequest};
use tokio::time::Instant;

/// Not a key of any API resource.
const KEY: &str = "/registry/rk.io/second-family";
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long to wait for each earlier server, which may be offline.
const RESTART_TURN_TIMEOUT: Duration = Duration::from_secs(60);

/// The record in the datastore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct DualStackRecord {
    second: SecondaryCidrs,
    /// The servers that have adopted the CIDRs.
    servers: Vec<MemberId>,
}

/// The record in the local datastore, and its revision.
fn read(store: &Store) -> anyhow::Result<(Revision, Option<DualStackRecord>)> {
    let found = store.range(&RangeRequest::key(KEY)).map_err(StoreError::from)?.kvs.pop();
    let Some(found) = found else { return Ok((0, None)) };
    let stored = serde_json::from_slice(&found.value).context("cannot parse the cluster's dual-stack settings")?;
    Ok((found.mod_revision, Some(stored)))
}

/// The cluster's secondary CIDRs, according to the local datastore.
pub(crate) fn stored_cidrs(store: &Store) -> Option<SecondaryCidrs> {
    read(store).ok()?.1.map(|stored| stored.second)
}

fn members(store: &Store) -> Vec<MemberId> {
    store.members().into_iter().filter(|known| !known.member.is_witness()).map(|member| member.id).collect()
}

/// Publishes this server's secondary CIDRs. Fails if the cluster has different ones.
pub async fn publish(store: &Store, own: Option<SecondaryCidrs>) -> anyhow::Result<()> {
    let Some(own) = own else { return Ok(()) };
    loop {
        match try_publish(store, own).await {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) => match error.downcast_ref() {
                Some(StoreError::NoLeader | StoreError::Unknown) => {}
                Some(StoreError::DiskFull { .. }) if !store.is_sole_member() => {}
                // The task that handles this server's removal cancels this one.
                Some(StoreError::Excluded(_)) => std::future::pending().await,
                _ => return Err(error),
            },
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn try_publish(store: &Store, own: SecondaryCidrs) -> anyhow::Result<bool> {
    store.read_barrier().await?;
    let (before, found) = read(store)?;
    let mut stored = match found {
        Some(stored) if stored.second == own => stored,
        // A single server may change the CIDRs, like other cluster settings.
        Some(DualStackRecord { second, .. }) if !store.is_sole_member() => bail!(
            "--cluster-cidr and --service-cidr set {} and {} on this server, but the cluster uses {} and {} \
             and all servers must match: remove the flags",
            own.cluster_cidr,
            own.service_cidr,
            second.cluster_cidr,
            second.service_cidr
        ),
        _ => DualStackRecord { second: own, servers: Vec::new() },
    };
    let me = store.node_id();
    if stored.servers.contains(&me) {
        return Ok(true);
    }
    let members = members(store);
    stored.servers.retain(|server| members.contains(server));
    stored.servers.push(me);
    let put = Op::put(KEY, serde_json::to_vec(&stored)?);
    let txn = Txn { compares: vec![Compare::unchanged(KEY, before)], success: vec![put], ..Txn::default() };
    Ok(store.txn(txn).await?.succeeded)
}

/// Waits until the cluster is dual-stack while this server is not, and until it is this server's turn to restart.
pub async fn wait_until_enabled(store: &Store, own: Option<SecondaryCidrs>) -> SecondaryCidrs {
    if own.is_some() {
        return std::future::pending().await;
    }
    let mut since = None;
    loop {
        // Start the watch before reading, so that no change is missed.
        let request = WatchRequest { key: KEY.into(), end: None, from: 0, prev_kv: false };
        let Ok(mut changes) = store.watch(request) else { return std::future::pending().await };
        let mut left = None;
        if let Ok((_, Some(stored))) = read(store) {
            let waited = since.get_or_insert_with(Instant::now).elapsed();
            let timeout = RESTART_TURN_TIMEOUT * servers_ahead(store.node_id(), &members(store), &stored.servers);
            if waited >= timeout {
                let SecondaryCidrs { cluster_cidr, service_cidr } = stored.second;
                tracing::info!(%cluster_cidr, %service_cidr, "the cluster is now dual-stack; restarting this server");
                return stored.second;
            }
            left = Some(timeout.saturating_sub(waited));
        }
        tokio::select! {
            changed = changes.next() => if let Err(WatchError::Closed) = changed {
                return std::future::pending().await;
            },
            () = tokio::time::sleep(left.unwrap_or_default()), if left.is_some() => {}
        }
    }
}

/// How many servers must restart before this one. Each waits for those with a lower ID. The timeout scales with their
/// number, so that servers behind an offline one do not all restart together.
fn servers_ahead(me: MemberId, members: &[MemberId], done: &[MemberId]) -> u32 {
    members.iter().filter(|member| **member < me && !done.contains(member)).map(|_| 1).sum()
}

/// Saves the CIDRs for the next start. Called after shutdown.
pub fn save(data_dir: &Path, second: SecondaryCidrs) -> anyhow::Result<()> {
    let mut kept =
        LocalClusterState::load(data_dir)?.context("server/cluster.json is missing from the data directory")?;
    kept.settings.network.second = Some(second);
    kept.store(data_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(pods: &str) -> SecondaryCidrs {
        SecondaryCidrs { cluster_cidr: pods.parse().unwrap(), service_cidr: "fd43::/112".parse().unwrap() }
    }

    #[test]
    fn servers_restart_one_at_a_time() {
        let waits = |done: &[MemberId]| [1, 2, 3].map(|member| servers_ahead(member, &[3, 1, 2], done));
        assert_eq!(waits(&[]), [0, 1, 2], "also if the first is off");
        assert_eq!((waits(&[1]), waits(&[2, 1])), ([0, 0, 1], [0, 0, 0]));
    }

    #[tokio::test]
    async fn single_stack_server_learns_the_secondary_cidrs() {
        let folder = std::env::temp_dir().join(format!("rk-second-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let store = Store::open(storage::Config::new(folder.join("db"), 1)).await.unwrap();
        publish(&store, None).await.unwrap();
        assert_eq!(stored_cidrs(&store), None);
        let given = second("fd42::/48");
        let (learnt, settled) = tokio::join!(wait_until_enabled(&store, None), publish(&store, Some(given)));
        settled.unwrap();
        assert_eq!(learnt, given);
        // A single server may change them.
        publish(&store, Some(second("fd44::/48"))).await.unwrap();
        assert_eq!(stored_cidrs(&store), Some(second("fd44::/48")));
        store.shutdown().await;
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
