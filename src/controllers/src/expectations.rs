//! Controller expectations: whether the informer shows a controller's own writes. Without them, a controller with a
//! stale cache would create pods twice. Creations are checked by resource version and deletions by the object's state,
//! so no events have to be counted.

use std::collections::HashMap;
use std::time::Duration;

use client::informer::Observed;
use client::{Informer, ObjectKey};
use kube::Resource;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Expectations expire after this time, in case the watch never delivers the write.
const EXPECTATIONS_TIMEOUT: Duration = Duration::from_secs(300);

/// A fallback requeue delay for unsatisfied expectations. Normally the informer's event comes first.
pub(crate) const RECHECK_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Pending {
    created: u64,
    deleted: HashMap<ObjectKey, String>,
    since: Instant,
}

/// Pending writes to one kind, by owner key.
#[derive(Default)]
pub(crate) struct Expectations {
    pending: Mutex<HashMap<ObjectKey, Pending>>,
}

impl Expectations {
    fn edit(&self, owner: &ObjectKey, change: impl FnOnce(&mut Pending)) {
        let mut all = self.pending.lock();
        let fresh = || Pending { created: 0, deleted: HashMap::new(), since: Instant::now() };
        let pending = all.entry(owner.clone()).or_insert_with(fresh);
        pending.since = Instant::now();
        change(pending);
    }

    /// Records that `object`, as the server returned it, was created or changed for `owner`.
    pub(crate) fn expect_write<K: Resource>(&self, owner: &ObjectKey, object: &K) {
        let revision = object.meta().resource_version.as_deref().and_then(|v| v.parse().ok()).unwrap_or(0);
        self.expect_revision(owner, revision);
    }

    /// Records that a write for `owner` resulted in `revision`.
    pub(crate) fn expect_revision(&self, owner: &ObjectKey, revision: u64) {
        self.edit(owner, |pending| pending.created = pending.created.max(revision));
    }

    /// Records a successful deletion. A failed one would never be observed.
    pub(crate) fn expect_deletion<K: Resource>(&self, owner: &ObjectKey, object: &K) {
        let uid = object.meta().uid.clone().unwrap_or_default();
        self.edit(owner, |pending| drop(pending.deleted.insert(ObjectKey::of(object), uid)));
    }

    /// Whether `informer` shows all that was written for `owner`.
    pub(crate) fn satisfied<K: Observed>(&self, owner: &ObjectKey, informer: &Informer<K>) -> bool {
        let mut all = self.pending.lock();
        let Some(pending) = all.get_mut(owner) else { return true };
        pending.deleted.retain(|key, uid| {
            informer.get_key(key).is_some_and(|object| {
                object.meta().uid.as_ref() == Some(uid) && object.meta().deletion_timestamp.is_none()
            })
        });
        let settled = pending.deleted.is_empty() && informer.observed() >= pending.created;
        if settled || pending.since.elapsed() > EXPECTATIONS_TIMEOUT {
            all.remove(owner);
            return true;
        }
        false
    }

    pub(crate) fn forget(&self, owner: &ObjectKey) {
        self.pending.lock().remove(owner);
    }
}

#[cfg(test)]
mod tests {
    use client::Api;
    use client::Informers;
    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::api::{DeleteParams, PostParams};

    use super::*;

    #[tokio::test]
    async fn satisfied_when_informer_shows_writes() {
        let fake = FakeApi::new();
        let informers = Informers::new(fake.client());
        let informer = informers.of::<ConfigMap>();
        informer.synced().await;
        let (expectations, owner) = (Expectations::default(), ObjectKey::new("ns", "owner"));
        assert!(expectations.satisfied(&owner, &informer));

        let api: Api<ConfigMap> = Api::namespaced(fake.client(), "ns");
        let mut object = ConfigMap::default();
        object.metadata.name = Some("a".into());
        let mut changes = informer.subscribe();
        let created = api.create(&PostParams::default(), &object).await.unwrap();
        expectations.expect_write(&owner, &created);
        changes.next().await.unwrap();
        assert!(expectations.satisfied(&owner, &informer));

        expectations.expect_deletion(&owner, &created);
        assert!(!expectations.satisfied(&owner, &informer));
        api.delete("a", &DeleteParams::default()).await.unwrap();
        changes.next().await.unwrap();
        assert!(expectations.satisfied(&owner, &informer));
    }
}
