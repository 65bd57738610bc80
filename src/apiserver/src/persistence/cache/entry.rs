//! A cached object: the store's bytes, decrypted if necessary, and a projection.

use std::sync::{
    OnceLock,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use k8s_openapi::{api::core::v1::Pod, serde::de::DeserializeOwned};
use objects::{selector::Selector, status::Status};
use serde_json::Value;
use storage::{KeyValue, Revision};

use super::{
    encodings::CachedEncodings,
    projection::{Projection, Projector},
};
use crate::{
    persistence::{
        cache::pod_refs::PodSummary,
        encryption::{Encryption, name_only_stub},
    },
    support::encoded,
};

/// An object at one revision. Immutable, and shared by the cache, the event history and responses in flight.
#[derive(Debug)]
pub(crate) struct CacheEntry {
    /// `namespace/name`, or `name` for a cluster-scoped kind.
    pub(crate) key: Box<str>,
    pub(crate) value: Bytes,
    pub(crate) revision: Revision,
    pub(crate) projection: Projection,
    /// The [estimated memory](super::decoded_size) of a namespaced object in its stored version. Otherwise zero.
    pub(super) decoded_bytes: usize,
    /// Whether decryption failed, in which case only the name is known.
    pub(crate) undecryptable: bool,
    /// Its cached protobuf and JSON encodings.
    pub(crate) encodings: CachedEncodings,
    /// A pod's summary, computed on first use; `None` if the pod cannot be decoded.
    pod: OnceLock<Option<Box<PodSummary>>>,
    /// The ID of the CRD schema that the object was last checked against. The lowest bit says whether it conforms.
    schema_check: AtomicU64,
    /// For a Node, whether only heartbeat times have changed since its previous version. Computed on first use.
    pub(crate) is_heartbeat: OnceLock<bool>,
}

impl CacheEntry {
    pub(crate) fn new(key: &str, kv: &KeyValue, projector: &Projector, encryption: &Encryption) -> CacheEntry {
        let (value, undecryptable) = match encryption.decrypt(kv) {
            Ok(value) => (value, false),
            Err(error) => {
                tracing::error!(%error, "cannot decrypt object; omitting it from the watch cache");
                let (namespace, name) = key.rsplit_once('/').unwrap_or(("", key));
                (name_only_stub(namespace, name), true)
            }
        };
        CacheEntry {
            key: key.into(),
            revision: kv.mod_revision,
            projection: projector.project(&value),
            decoded_bytes: if key.contains('/') { projector.decoded_form.size(&value) } else { 0 },
            value,
            undecryptable,
            encodings: CachedEncodings::default(),
            pod: OnceLock::new(),
            schema_check: AtomicU64::new(0),
            is_heartbeat: OnceLock::new(),
        }
    }

    /// The same object in another version.
    pub(crate) fn in_version(&self, value: Bytes, projector: &Projector) -> CacheEntry {
        CacheEntry {
            key: self.key.clone(),
            revision: self.revision,
            projection: projector.project(&value),
            decoded_bytes: 0,
            value,
            undecryptable: self.undecryptable,
            encodings: CachedEncodings::default(),
            pod: OnceLock::new(),
            schema_check: AtomicU64::new(0),
            is_heartbeat: OnceLock::new(),
        }
    }

    /// Whether the object conforms to the schema with this ID, if that is cached.
    pub(crate) fn conforms_to(&self, schema_id: u64) -> Option<bool> {
        let known = self.schema_check.load(Ordering::Relaxed);
        (known >> 1 == schema_id).then_some(known & 1 == 1)
    }

    /// Caches the result of a schema check.
    pub(crate) fn set_conforms(&self, schema_id: u64, conforms: bool) {
        self.schema_check.store((schema_id << 1) | u64::from(conforms), Ordering::Relaxed);
    }

    /// The memory of the entry and of its key in the cache, without the JSON and the encodings.
    pub(super) fn own_bytes(&self) -> usize {
        size_of::<CacheEntry>() + 2 * self.key.len() + self.projection.heap_bytes()
    }

    /// Namespace of the object; empty for a cluster-scoped kind.
    pub(crate) fn namespace(&self) -> &str {
        self.key.rsplit_once('/').map_or("", |(namespace, _)| namespace)
    }

    /// Name of the object.
    pub(crate) fn name(&self) -> &str {
        self.key.rsplit_once('/').map_or(&*self.key, |(_, name)| name)
    }

    /// Whether the object's labels match the selector.
    pub(crate) fn has_labels(&self, selector: &Selector) -> bool {
        selector.matches_by(|key| self.projection.labels.get(key))
    }

    /// The whole object, its resourceVersion included.
    pub(crate) fn decode(&self) -> Result<Value, Status> {
        encoded::decode(&self.value, self.revision)
    }

    /// The pod's summary for authorization and quota.
    pub(crate) fn pod(&self) -> Option<&PodSummary> {
        let read = || self.typed::<Pod>().ok().map(|pod| Box::new(PodSummary::from_pod(&pod)));
        self.pod.get_or_init(read).as_deref()
    }

    /// Decodes the object as `T`, without its resourceVersion, which is in [`CacheEntry::revision`].
    pub(crate) fn typed<T: DeserializeOwned>(&self) -> Result<T, Status> {
        serde_json::from_slice(&self.value).map_err(Status::internal)
    }
}
