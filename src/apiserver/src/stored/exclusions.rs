//! Nodes that somebody has shut out for good. A certificate cannot be called back, so every server keeps the list of those
//! that count no more: it is in the store, by node, and followed from before the API is up. Whoever shows such a
//! certificate is nobody ([`crate::transport::serve`]), and connections that it has opened end at once. Who may join is for the
//! executable, which asks here.

use std::{collections::BTreeMap, sync::Arc};

use jiff::{SignedDuration, Timestamp};
use pki::{Identity, leaf};
use serde::{Deserialize, Serialize};
use storage::{Op, RangeRequest, Store, StoreError, Txn, WatchError, WatchRequest, prefix_end};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::plain::keys;

/// No kind of the API.
const PREFIX: &str = "rk.io/excluded";
const SECOND: SignedDuration = SignedDuration::from_secs(1);

/// What is kept of a node that was shut out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exclusion {
    /// Certificates of the name from until then count no more, whoever has the name later.
    pub at: Timestamp,
    /// A hash by which its machine is known again, whatever it calls itself.
    pub machine: Option<String>,
    /// Somebody may have the name again.
    pub lifted: bool,
}

type List = BTreeMap<String, Exclusion>;

/// The list, as this server knows it. Cheap to clone.
#[derive(Clone)]
pub struct Exclusions {
    store: Store,
    list: Arc<watch::Sender<List>>,
}

/// The node that a certificate is for, and when it was issued.
pub(crate) struct Holder {
    node: String,
    issued: Option<Timestamp>,
}

impl Holder {
    /// `None`: it is no node's.
    pub(crate) fn of(certificate: &[u8]) -> Option<Holder> {
        let node = Identity::of_certificate(certificate)?.node_name()?.to_owned();
        Some(Holder { node, issued: leaf::issued(certificate) })
    }

    fn is_on(&self, list: &List) -> bool {
        list.get(&self.node).is_some_and(|found| !found.lifted || self.issued.is_none_or(|issued| issued <= found.at))
    }
}

impl Exclusions {
    pub(crate) fn new(store: Store) -> Exclusions {
        let list = read(&store).unwrap_or_default();
        Exclusions { store, list: Arc::new(watch::Sender::new(list)) }
    }

    /// Keeps up with the store until `stop`.
    pub(crate) async fn follow(self, stop: CancellationToken) {
        let prefix = keys::collection(PREFIX, "");
        let end = prefix_end(prefix.as_bytes());
        loop {
            // Opened before what it watches is read.
            let request = WatchRequest { key: prefix.clone().into(), end: Some(end.clone()), from: 0, prev_kv: false };
            let Ok(mut changes) = self.store.watch(request) else { return };
            match read(&self.store) {
                Ok(new) => {
                    self.list.send_if_modified(|list| std::mem::replace(list, new.clone()) != new);
                }
                Err(error) => tracing::error!(%error, "the list of excluded nodes cannot be read"),
            }
            match stop.run_until_cancelled(changes.next()).await {
                None | Some(Err(WatchError::Closed)) => return,
                Some(_) => {}
            }
        }
    }

    pub(crate) fn refuses(&self, holder: Option<&Holder>) -> bool {
        holder.is_some_and(|holder| holder.is_on(&self.list.borrow()))
    }

    /// Returns when the certificate counts no more.
    pub(crate) async fn refused(&self, holder: Option<Holder>) {
        let Some(holder) = holder else { return std::future::pending().await };
        if self.list.subscribe().wait_for(|list| holder.is_on(list)).await.is_err() {
            std::future::pending().await
        }
    }

    /// Returns when the node is shut out, if it is not.
    pub async fn reached(&self, node: &str) {
        let is_out = |list: &List| list.get(node).is_some_and(|found| !found.lifted);
        if self.list.subscribe().wait_for(is_out).await.is_err() {
            std::future::pending().await
        }
    }

    /// The list as it is now, whichever server changed it last.
    ///
    /// # Errors
    /// When the store cannot be asked.
    pub async fn current(&self) -> Result<BTreeMap<String, Exclusion>, StoreError> {
        self.store.read_barrier().await?;
        read(&self.store)
    }

    /// Shuts a node out.
    ///
    /// # Errors
    /// When the store does not take it.
    pub async fn exclude(&self, node: &str, machine: Option<String>, now: Timestamp) -> Result<(), StoreError> {
        self.write(node, &Exclusion { at: now, machine, lifted: false }).await
    }

    /// Lets somebody have the name again; certificates from before stay refused. False: it was not shut out.
    ///
    /// # Errors
    /// When the store cannot be asked, or does not take it.
    pub async fn lift(&self, node: &str) -> Result<bool, StoreError> {
        let Some(found) = self.current().await?.remove(node).filter(|found| !found.lifted) else { return Ok(false) };
        // Certificates know whole seconds: one from the second in which the node was shut out would count as one from before.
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
        // What cannot be read was written by a later version: it shuts out, too.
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
    fn a_lifted_exclusion_is_for_certificates_from_before() {
        let now: Timestamp = "2026-06-01T00:00:00Z".parse().unwrap();
        let ca = Ca::from_pem(&Ca::generate("rk-test", now).unwrap()).unwrap();
        let holder = |leaf: Identity, at: Timestamp| {
            let pair = ca.issue(&Leaf::Client(leaf), at).unwrap();
            Holder::of(&CertificateDer::from_pem_slice(pair.cert_pem.as_bytes()).unwrap())
        };
        let hour = SignedDuration::from_hours(1);
        let (before, after) = (holder(Identity::node("edge"), now - hour), holder(Identity::node("edge"), now + hour));
        let (before, after) = (before.unwrap(), after.unwrap());
        let list = |lifted| List::from([("edge".to_owned(), Exclusion { at: now, machine: None, lifted })]);
        assert!(before.is_on(&list(false)) && after.is_on(&list(false)));
        assert!(before.is_on(&list(true)) && !after.is_on(&list(true)));
        assert!(!holder(Identity::node("other"), now).unwrap().is_on(&list(false)));
        assert!(holder(Identity::new("system:admin", &["system:masters"]), now).is_none());
    }
}
