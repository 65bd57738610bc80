//! The cluster's second address family as one thing of the cluster. The server that is given it first writes it to the store; each
//! other one that runs without takes it over and starts anew, one after another. Agents hear of it from any server
//! ([`crate::join::renewal`]).

use super::kept::Kept;
use crate::network::Second;
use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;
use storage::{Compare, MemberId, Op, RangeRequest, Revision, Store, StoreError, Txn, WatchError, WatchRequest};
use tokio::time::Instant;

/// No kind of the API.
const KEY: &str = "/registry/rk.io/second-family";
const PAUSE: Duration = Duration::from_millis(200);
/// So long a server waits for each of those before it: one of them may be off.
const PATIENCE: Duration = Duration::from_secs(60);

/// As it stands in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    second: Second,
    /// Who has taken it up.
    servers: Vec<MemberId>,
}

/// What this server's store has now, and the revision of it.
fn read(store: &Store) -> anyhow::Result<(Revision, Option<Stored>)> {
    let found = store.range(&RangeRequest::key(KEY)).map_err(StoreError::from)?.kvs.pop();
    let Some(found) = found else { return Ok((0, None)) };
    let stored = serde_json::from_slice(&found.value).context("read the cluster's second address family")?;
    Ok((found.mod_revision, Some(stored)))
}

/// The cluster's, as far as this server's store has it.
pub(crate) fn known(store: &Store) -> Option<Second> {
    read(store).ok()?.1.map(|stored| stored.second)
}

fn members(store: &Store) -> Vec<MemberId> {
    store.members().into_iter().map(|member| member.id).collect()
}

/// Tells the cluster what this server begins with. An error: the cluster has another one.
pub async fn settle(store: &Store, own: Option<Second>) -> anyhow::Result<()> {
    let Some(own) = own else { return Ok(()) };
    loop {
        match try_to_settle(store, own).await {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) => match error.downcast_ref() {
                Some(StoreError::NoLeader | StoreError::Unknown) => {}
                // Whoever waits for the exclusion ends this.
                Some(StoreError::Excluded(_)) => std::future::pending().await,
                _ => return Err(error),
            },
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn try_to_settle(store: &Store, own: Second) -> anyhow::Result<bool> {
    store.read_barrier().await?;
    let (before, found) = read(store)?;
    let mut stored = match found {
        Some(stored) if stored.second == own => stored,
        // Who is alone may change it, as the other settings of the cluster.
        Some(Stored { second, .. }) if !store.is_sole_member() => bail!(
            "--cluster-cidr and --service-cidr give this server {} and {}, but the cluster has {} and {}, the same on all \
             servers: leave them out",
            own.cluster_cidr,
            own.service_cidr,
            second.cluster_cidr,
            second.service_cidr
        ),
        _ => Stored { second: own, servers: Vec::new() },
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

/// Waits until the cluster has one while this server has none, and until it is this server's turn to start anew.
pub async fn learnt(store: &Store, own: Option<Second>) -> Second {
    if own.is_some() {
        return std::future::pending().await;
    }
    let mut since = None;
    loop {
        // Opened before what it watches is read.
        let request = WatchRequest { key: KEY.into(), end: None, from: 0, prev_kv: false };
        let Ok(mut changes) = store.watch(request) else { return std::future::pending().await };
        let mut left = None;
        if let Ok((_, Some(stored))) = read(store) {
            let waited = since.get_or_insert_with(Instant::now).elapsed();
            let patience = PATIENCE * before(store.node_id(), &members(store), &stored.servers);
            if waited >= patience {
                let Second { cluster_cidr, service_cidr } = stored.second;
                tracing::info!(%cluster_cidr, %service_cidr, "the cluster has a second address family since: this server starts anew");
                return stored.second;
            }
            left = Some(patience.saturating_sub(waited));
        }
        tokio::select! {
            changed = changes.next() => if let Err(WatchError::Closed) = changed {
                return std::future::pending().await;
            },
            () = tokio::time::sleep(left.unwrap_or_default()), if left.is_some() => {}
        }
    }
}

/// How many servers are to start anew before this one. They must not be gone all at once: each waits for those of a lower number,
/// and the longer the more there are, for those behind one that is off would all stop waiting together.
fn before(me: MemberId, members: &[MemberId], done: &[MemberId]) -> u32 {
    members.iter().filter(|member| **member < me && !done.contains(member)).map(|_| 1).sum()
}

/// For the next start. Called when all has stopped.
pub fn keep(data_dir: &Path, second: Second) -> anyhow::Result<()> {
    let mut kept = Kept::load(data_dir)?.context("the cluster's settings are not in the data folder")?;
    kept.settings.network.second = Some(second);
    kept.store(data_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(pods: &str) -> Second {
        Second { cluster_cidr: pods.parse().unwrap(), service_cidr: "fd43::/112".parse().unwrap() }
    }

    #[test]
    fn servers_start_anew_one_after_another() {
        let waits = |done: &[MemberId]| [1, 2, 3].map(|member| before(member, &[3, 1, 2], done));
        assert_eq!(waits(&[]), [0, 1, 2], "also if the first is off");
        assert_eq!((waits(&[1]), waits(&[2, 1])), ([0, 0, 1], [0, 0, 0]));
    }

    #[tokio::test]
    async fn who_knows_of_none_learns_what_another_server_was_given() {
        let folder = std::env::temp_dir().join(format!("rk-second-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let store = Store::open(storage::Config::new(folder.join("db"), 1)).await.unwrap();
        settle(&store, None).await.unwrap();
        assert_eq!(known(&store), None);
        let given = second("fd42::/48");
        let (learnt, settled) = tokio::join!(learnt(&store, None), settle(&store, Some(given)));
        settled.unwrap();
        assert_eq!(learnt, given);
        // Alone, it may have another.
        settle(&store, Some(second("fd44::/48"))).await.unwrap();
        assert_eq!(known(&store), Some(second("fd44::/48")));
        store.shutdown().await;
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
