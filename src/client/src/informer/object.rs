//! A type-erased object. Stores and queues use it so that their code is not instantiated for every kind.

use std::any::Any;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::Observed;

pub(super) trait Object: Send + Sync {
    fn head(&self) -> &ObjectMeta;

    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync>;
}

impl<K: Observed> Object for K {
    fn head(&self) -> &ObjectMeta {
        self.meta()
    }

    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }
}

pub(super) type Shared = Arc<dyn Object>;

/// Downcasts the object to its concrete type.
pub(super) fn typed<K: Observed>(object: Shared) -> Option<Arc<K>> {
    object.into_any().downcast().ok()
}
