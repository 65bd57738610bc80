//! The cluster-wide setting of the API server's virtual IP (`--api-vip`).
//!
//! The record also holds the flag that each server last started with. A flag changes the setting only when the flag
//! itself is new or has changed, so restarts of servers with different flags do not change the address back and forth.

use anyhow::{Context, ensure};
use apiserver::API_VIP_RECORD as KEY;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;
use storage::{Compare, MemberId, Op, RangeRequest, Revision, Store, StoreError, Txn, WatchError, WatchRequest};

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A value of `--api-vip`: an address, or `none`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VipSetting(pub Option<IpAddr>);

impl FromStr for VipSetting {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self(None));
        }
        let Ok(ip) = text.parse::<IpAddr>().map(|ip| ip.to_canonical()) else {
            return Err("expected an IP address without a port or prefix length, or none".to_owned());
        };
        let is_special = match ip {
            IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        if is_special || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() {
            return Err("expected a free unicast address in the servers' subnet, not loopback or link-local".to_owned());
        }
        Ok(Self(Some(ip)))
    }
}

impl fmt::Display for VipSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(ip) => write!(f, "{ip}"),
            None => f.write_str("none"),
        }
    }
}

/// The record in the datastore. The API server reads `address` too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct VipRecord {
    address: VipSetting,
    /// The flag of each server that last started with one.
    flags: BTreeMap<MemberId, VipSetting>,
}

impl VipRecord {
    /// Applies the flag of a starting server. A joining server cannot replace an address that clients already use.
    fn apply(&mut self, server: MemberId, flag: Option<VipSetting>, joining: bool) {
        let Some(flag) = flag else {
            self.flags.remove(&server);
            return;
        };
        let has_changed = self.flags.insert(server, flag) != Some(flag);
        if has_changed && (!joining || self.address.0.is_none()) {
            self.address = flag;
        }
    }
}

/// The record in the local datastore, and its revision.
fn read(store: &Store) -> anyhow::Result<(Revision, VipRecord)> {
    let found = store.range(&RangeRequest::key(KEY)).map_err(StoreError::from)?.kvs.pop();
    let Some(found) = found else { return Ok((0, VipRecord::default())) };
    let stored = serde_json::from_slice(&found.value).context("cannot parse the cluster's --api-vip setting")?;
    Ok((found.mod_revision, stored))
}

/// Whether this server last started with the same flag, according to the local datastore.
pub fn is_unchanged(store: &Store, flag: Option<VipSetting>) -> anyhow::Result<bool> {
    Ok(read(store)?.1.flags.get(&store.node_id()) == flag.as_ref())
}

/// The cluster's virtual IP, according to the local datastore.
pub fn stored(store: &Store) -> anyhow::Result<Option<IpAddr>> {
    Ok(read(store)?.1.address.0)
}

/// Records this server's flag, and warns if the cluster keeps another value. Waits for quorum.
pub async fn publish(store: &Store, flag: Option<VipSetting>, joining: bool) -> anyhow::Result<()> {
    let cluster = loop {
        match try_publish(store, flag, joining).await {
            Ok(Some(cluster)) => break cluster,
            Ok(None) => {}
            Err(error) => match error.downcast_ref() {
                Some(StoreError::NoLeader | StoreError::Unknown) => {}
                Some(StoreError::DiskFull { .. }) if !store.is_sole_member() => {}
                // The task that handles this server's removal cancels this one.
                Some(StoreError::Excluded(_)) => std::future::pending().await,
                _ => return Err(error),
            },
        }
        tokio::time::sleep(RETRY_DELAY).await;
    };
    if let Some(flag) = flag.filter(|flag| *flag != cluster) {
        tracing::warn!(
            %flag,
            %cluster,
            "ignoring --api-vip, because another server has set a different value for the cluster; remove the flag \
             from this server, or set it to the cluster's value"
        );
    }
    Ok(())
}

/// Returns the cluster's setting, or `None` if another server changed the record at the same time. The caller of
/// [`publish`] has passed a read barrier, and the transaction detects any later change.
async fn try_publish(store: &Store, flag: Option<VipSetting>, joining: bool) -> anyhow::Result<Option<VipSetting>> {
    let (revision, before) = read(store)?;
    let mut record = before.clone();
    record.apply(store.node_id(), flag, joining);
    if record == before {
        return Ok(Some(record.address));
    }
    let members = store.members();
    record.flags.retain(|server, _| members.iter().any(|known| known.id == *server));
    if let Some(ip) = record.address.0.filter(|_| record.address != before.address) {
        for member in members.iter().map(|known| &known.member) {
            let mut addresses = member.addresses.iter().filter_map(|address| address.parse::<SocketAddr>().ok());
            ensure!(
                addresses.all(|address| address.ip() != ip),
                "--api-vip {ip} is the address of server {}: use a free address",
                member.host_name()
            );
        }
    }
    let put = Op::put(KEY, serde_json::to_vec(&record)?);
    let txn = Txn { compares: vec![Compare::unchanged(KEY, revision)], success: vec![put], ..Txn::default() };
    Ok(store.txn(txn).await?.succeeded.then_some(record.address))
}

/// Calls `changed` now and after each change of the record, until the datastore closes.
pub async fn watch(store: &Store, changed: impl Fn()) {
    loop {
        // Start the watch before the callback reads the record, so that no change is missed.
        let request = WatchRequest { key: KEY.into(), end: None, from: 0, prev_kv: false };
        let Ok(mut changes) = store.watch(request) else { return };
        changed();
        if let Err(WatchError::Closed) = changes.next().await {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flag(text: &str) -> Option<VipSetting> {
        Some(text.parse().unwrap())
    }

    #[test]
    fn rejects_addresses_that_no_host_can_hold() {
        let special = ["0.0.0.0", "::", "127.0.0.1", "::ffff:127.0.0.1", "224.0.0.1", "255.255.255.255", "fe80::1"];
        for bad in special.into_iter().chain(["", "api.example", "192.0.2.1/24", "192.0.2.1:6443"]) {
            assert!(bad.parse::<VipSetting>().is_err(), "{bad}");
        }
        for good in ["none", "192.0.2.1", "2001:db8::1"] {
            assert_eq!(good.parse::<VipSetting>().unwrap().to_string(), good);
        }
    }

    #[test]
    fn only_a_new_or_changed_flag_changes_the_address() {
        let mut record = VipRecord::default();
        let mut start = |server, flag, joining| {
            record.apply(server, flag, joining);
            record.address.to_string()
        };
        assert_eq!(start(1, flag("192.0.2.1"), false), "192.0.2.1");
        assert_eq!(start(2, flag("192.0.2.2"), true), "192.0.2.1", "a joining server does not replace it");
        assert_eq!(start(2, flag("192.0.2.2"), false), "192.0.2.1", "nor does its restart");
        assert_eq!(start(3, flag("192.0.2.3"), false), "192.0.2.3");
        assert_eq!(start(1, flag("192.0.2.1"), false), "192.0.2.3", "an outdated flag");
        assert_eq!(start(3, None, false), "192.0.2.3", "the setting outlives the flag");
        assert_eq!(start(2, flag("none"), false), "none");
        assert_eq!(start(1, flag("192.0.2.1"), false), "none");
        assert_eq!(start(3, flag("192.0.2.3"), false), "192.0.2.3", "the flag was added again");
    }

    #[tokio::test]
    async fn stores_and_removes_the_address() {
        let directory = std::env::temp_dir().join(format!("rk-api-vip-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let store = Store::open(storage::Config::new(directory.join("db"), 1)).await.unwrap();
        publish(&store, None, false).await.unwrap();
        assert_eq!(read(&store).unwrap().0, 0, "a cluster without the flag has no record");
        publish(&store, flag("192.0.2.1"), false).await.unwrap();
        assert_eq!(stored(&store).unwrap(), Some(IpAddr::from([192, 0, 2, 1])));
        publish(&store, flag("none"), false).await.unwrap();
        assert_eq!(stored(&store).unwrap(), None);
        store.shutdown().await;
        std::fs::remove_dir_all(&directory).unwrap();
    }
}
