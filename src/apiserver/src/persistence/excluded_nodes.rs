//! The deny list of permanently excluded nodes. Certificates cannot be revoked, so every server watches this list in
//! the store, starting before the API is up. An excluded node's certificate authenticates nobody
//! ([`crate::transport::serve`]), and its open connections are closed immediately. The executable also checks this list
//! when a node joins.

use std::{collections::BTreeMap, sync::Arc};

use jiff::{SignedDuration, Timestamp};
use pki::{Identity, leaf};
use serde::{Deserialize, Serialize};
use storage::{Op, RangeRequest, Store, StoreError, Txn, WatchError, WatchRequest, prefix_end};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::support::keys;

/// The storage prefix, which has no API kind.
const PREFIX: &str = "rk.io/excluded";
const SECOND: SignedDuration = SignedDuration::from_secs(1);

/// The record of an excluded node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exclusion {
    /// Certificates for this name that were issued up to this time stay invalid, even if the name is reused.
    pub at: Timestamp,
    /// A hash that identifies the host, whatever node name it uses.
    pub machine: Option<String>,
    /// Whether the name may be used again.
    pub lifted: bool,
}

type List = BTreeMap<String, Exclusion>;

/// This server's view of the deny list. Cheap to clone.
#[derive(Clone)]
pub struct Exclusions {
    store: Store,
    list: Arc<watch::Sender<List>>,
}

/// A node certificate's node name and issue time.
pub(crate) struct NodeCertificate {
    node: String,
    issued: Option<Timestamp>,
}

impl NodeCertificate {
    /// `None` if it is not a node certificate.
    pub(crate) fn parse(certificate: &[u8]) -> Option<NodeCertificate> {
        let node = Identity::of_certificate(certificate)?.node_name()?.to_owned();
        Some(NodeCertificate { node, issued: leaf::issued(certificate) })
    }

    fn is_denied_by(&self, list: &List) -> bool {
        list.get(&self.node).is_some_and(|found| !found.lifted || self.issued.is_none_or(|issued| issued <= found.at))
    }
}

impl Exclusions {
    pub(crate) fn new(store: Store) -> Exclusions {
        let list = read(&store).unwrap_or_default();
        Exclusions { store, list: Arc::new(watch::Sender::new(list)) }
    }

    /// Follows the store until `stop` is cancelled.
    pub(crate) async fn run_sync(self, stop: CancellationToken) {
        let prefix = keys::collection(PREFIX, "");
        let end = prefix_end(prefix.as_bytes());
        loop {
            // Start the watch before reading, so that no change is missed.
            let request = WatchRequest { key: prefix.clone().into(), end: Some(end.clone()), from: 0, prev_kv: false };
            let Ok(mut changes) = self.store.watch(request) else { return };
            match read(&self.store) {
                Ok(new) => {
                    self.list.send_if_modified(|list| std::mem::replace(list, new.clone()) != new);
                }
                Err(error) => tracing::error!(%error, "cannot read the list of excluded nodes"),
            }
            match stop.run_until_cancelled(changes.next()).await {
                None | Some(Err(WatchError::Closed)) => return,
                Some(_) => {}
            }
        }
    }

    pub(crate) fn is_denied(&self, certificate_info: Option<&NodeCertificate>) -> bool {
        certificate_info.is_some_and(|certificate_info| certificate_info.is_denied_by(&self.list.borrow()))
    }

    /// Completes when the certificate is denied.
    pub(crate) async fn wait_until_denied(&self, certificate_info: Option<NodeCertificate>) {
        let Some(certificate_info) = certificate_info else { return std::future::pending().await };
        if self.list.subscribe().wait_for(|list| certificate_info.is_denied_by(list)).await.is_err() {
            std::future::pending().await
        }
    }

    /// Completes when the node is excluded.
    pub async fn wait_until_excluded(&self, node: &str) {
        let is_out = |list: &List| list.get(node).is_some_and(|found| !found.lifted);
        if self.list.subscribe().wait_for(is_out).await.is_err() {
            std::future::pending().await
        }
    }

    /// Reads the list linearizably.
    ///
    /// # Errors
    /// If the store is unavailable.
    pub async fn current(&self) -> Result<BTreeMap<String, Exclusion>, StoreError> {
        self.store.read_barrier().await?;
        read(&self.store)
    }

    /// Excludes a node.
    ///
    /// # Errors
    /// If the store rejects the write.
    pub async fn exclude(&self, node: &str, machine: Option<String>, now: Timestamp) -> Result<(), StoreError> {
        self.write(node, &Exclusion { at: now, machine, lifted: false }).await
    }

    /// Allows the name to be used again; earlier certificates stay denied. Returns false if the node was not excluded.
    ///
    /// # Errors
    /// If the store is unavailable or rejects the write.
    pub async fn lift(&self, node: &str) -> Result<bool, StoreError> {
        let Some(found) = self.current().await?.remove(node).filter(|found| !found.lifted) else { return Ok(false) };
        // Certificates have one-second resolution, so one issued in the second of the exclusion would count as earlier.
        let rest = (SECOND - Timestamp::now().duration_since(found.at)).clamp(SignedDuration::ZERO, SECOND);
        tokio::time::sleep(rest.unsigned_abs()).await;
        self.write(node, &Exclusion { machine: None, lifted: true, ..found }).await.map(|()| true)
    }

    async fn write(&self, node: &str, exclusion: &Exclusion) -> Result<(), StoreError> {
        let value = serde_json::to_vec(exclusion).unwrap_or_default();
        let put = Op::put(keys::object(PREFIX, "", node), value);
        self.store.txn(Txn { success: vec![put], ..Txn::default() }).await.map(drop)
    }
}

fn read(store: &Store) -> Result<List, StoreError> {
    let found = store.range(&RangeRequest::prefix(keys::collection(PREFIX, "")))?.kvs;
    let entry = |kv: &storage::KeyValue| {
        let name = std::str::from_utf8(&kv.key).ok()?.rsplit('/').next()?.to_owned();
        // An unparsable record was written by a newer version, and still excludes the node.
        let unread = Exclusion { at: Timestamp::MAX, machine: None, lifted: false };
        Some((name, serde_json::from_slice(&kv.value).unwrap_or(unread)))
    };
    Ok(found.iter().filter_map(entry).collect())
}

#[cfg(test)]
mod tests {
    use pki::{Ca, Leaf};
    use rustls::pki_types::{CertificateDer, pem::PemObject};

    use super::*;

    #[test]
    fn lifted_exclusion_still_denies_earlier_certificates() {
        let now: Timestamp = "2026-06-01T00:00:00Z".parse().unwrap();
        let ca = Ca::from_pem(&Ca::generate("rk-test", now).unwrap()).unwrap();
        let certificate_info = |leaf: Identity, at: Timestamp| {
            let pair = ca.issue(&Leaf::Client(leaf), at).unwrap();
            NodeCertificate::parse(&CertificateDer::from_pem_slice(pair.cert_pem.as_bytes()).unwrap())
        };
        let hour = SignedDuration::from_hours(1);
        let (before, after) = (
            certificate_info(Identity::node("edge"), now - hour),
            certificate_info(Identity::node("edge"), now + hour),
        );
        let (before, after) = (before.unwrap(), after.unwrap());
        let list = |lifted| List::from([("edge".to_owned(), Exclusion { at: now, machine: None, lifted })]);
        assert!(before.is_denied_by(&list(false)) && after.is_denied_by(&list(false)));
        assert!(before.is_denied_by(&list(true)) && !after.is_denied_by(&list(true)));
        assert!(!certificate_info(Identity::node("other"), now).unwrap().is_denied_by(&list(false)));
        assert!(certificate_info(Identity::new("system:admin", &["system:masters"]), now).is_none());
    }
}
