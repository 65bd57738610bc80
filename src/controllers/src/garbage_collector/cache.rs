//! The garbage collector's view of an informer, whatever its object type. For the kinds that are most numerous or
//! change most often, the collector uses the informer of the other controllers and needs no second watch and copy.

use std::sync::Arc;

use client::informer::Observed;
use client::{Index, Informer};
use futures::future::BoxFuture;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub(super) trait CachedObject: Send + Sync {
    fn object_meta(&self) -> &ObjectMeta;
}

impl<K: Observed> CachedObject for K {
    fn object_meta(&self) -> &ObjectMeta {
        self.meta()
    }
}

pub(super) trait ObjectCache: Send + Sync {
    fn named(&self, namespace: &str, name: &str) -> Option<Arc<dyn CachedObject>>;
    fn with_uid(&self, uid: &str) -> Vec<Arc<dyn CachedObject>>;
    fn dependents(&self, owner: &str) -> Vec<Arc<dyn CachedObject>>;
    fn has_dependents(&self, owner: &str) -> bool;
    fn has_synced(&self) -> bool;
    fn wait_for_sync(&self) -> BoxFuture<'_, ()>;
}

fn erased<K: Observed>(object: Arc<K>) -> Arc<dyn CachedObject> {
    object
}

fn uid_of<K: Observed>(object: &K) -> Vec<String> {
    object.meta().uid.iter().cloned().collect()
}

impl<K: Observed> ObjectCache for Informer<K> {
    fn named(&self, namespace: &str, name: &str) -> Option<Arc<dyn CachedObject>> {
        self.get(namespace, name).map(erased)
    }

    fn with_uid(&self, uid: &str) -> Vec<Arc<dyn CachedObject>> {
        let index = Index { name: "garbage collector uid", values: uid_of::<K> };
        self.by_index(&index, uid).into_iter().map(erased).collect()
    }

    fn dependents(&self, owner: &str) -> Vec<Arc<dyn CachedObject>> {
        self.by_owner(owner).into_iter().map(erased).collect()
    }

    fn has_dependents(&self, owner: &str) -> bool {
        self.has_owner(owner)
    }

    fn has_synced(&self) -> bool {
        self.is_synced()
    }

    fn wait_for_sync(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.synced())
    }
}
