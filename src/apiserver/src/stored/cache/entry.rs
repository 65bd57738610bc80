//! One cached object: the store's own bytes, decrypted where they lie there encrypted, and a projection.

use std::sync::{
    OnceLock,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use k8s_openapi::{api::core::v1::Pod, serde::de::DeserializeOwned};
use objects::status::Status;
use serde_json::Value;
use storage::{KeyValue, Revision};

use super::{
    forms::Forms,
    projection::{Projection, Projector},
};
use crate::{
    plain::encoded,
    stored::{
        cache::pod_refs::Digest,
        encryption::{Encryption, remains},
    },
};

/// An object as of one revision. Immutable; shared by the cache, the window and running responses.
#[derive(Debug)]
pub(crate) struct Entry {
    /// `namespace/name`, or `name` for a cluster-scoped kind.
    pub(crate) key: Box<str>,
    pub(crate) value: Bytes,
    pub(crate) revision: Revision,
    pub(crate) projection: Projection,
    /// It cannot be decrypted: there is no more than its name.
    pub(crate) lost: bool,
    /// What it was sent as, in protobuf.
    pub(crate) forms: Forms,
    /// Of a pod that somebody has looked into; none if it cannot be read.
    pod: OnceLock<Option<Box<Digest>>>,
    /// The number of the row of a custom resource that it was shown by last, and in the lowest bit whether it fits that.
    fit: AtomicU64,
}

impl Entry {
    pub(crate) fn new(key: &str, kv: &KeyValue, projector: &Projector, encryption: &Encryption) -> Entry {
        let (value, lost) = match encryption.open(kv) {
            Ok(value) => (value, false),
            Err(error) => {
                tracing::error!(%error, "an object is left out");
                let (namespace, name) = key.rsplit_once('/').unwrap_or(("", key));
                (remains(namespace, name), true)
            }
        };
        Entry {
            key: key.into(),
            revision: kv.mod_revision,
            projection: projector.project(&value),
            value,
            lost,
            forms: Forms::default(),
            pod: OnceLock::new(),
            fit: AtomicU64::new(0),
        }
    }

    /// The same object in another version.
    pub(crate) fn in_version(&self, value: Bytes, projector: &Projector) -> Entry {
        Entry {
            key: self.key.clone(),
            revision: self.revision,
            projection: projector.project(&value),
            value,
            lost: self.lost,
            forms: Forms::default(),
            pod: OnceLock::new(),
            fit: AtomicU64::new(0),
        }
    }

    /// Whether the object fits the row of that number, if that is known.
    pub(crate) fn fits(&self, row: u64) -> Option<bool> {
        let known = self.fit.load(Ordering::Relaxed);
        (known >> 1 == row).then_some(known & 1 == 1)
    }

    /// Remembers that.
    pub(crate) fn note_fit(&self, row: u64, is_fit: bool) {
        self.fit.store((row << 1) | u64::from(is_fit), Ordering::Relaxed);
    }

    /// Namespace of the object; empty for a cluster-scoped kind.
    pub(crate) fn namespace(&self) -> &str {
        self.key.rsplit_once('/').map_or("", |(namespace, _)| namespace)
    }

    /// Name of the object.
    pub(crate) fn name(&self) -> &str {
        self.key.rsplit_once('/').map_or(&*self.key, |(_, name)| name)
    }

    /// The whole object, its resourceVersion included.
    pub(crate) fn decode(&self) -> Result<Value, Status> {
        encoded::decode(&self.value, self.revision)
    }

    /// What requests are judged by in a pod.
    pub(crate) fn pod(&self) -> Option<&Digest> {
        let read = || self.typed::<Pod>().ok().map(|pod| Box::new(Digest::of(&pod)));
        self.pod.get_or_init(read).as_deref()
    }

    /// The object as its type. The resourceVersion is left out: it is [`Entry::revision`].
    pub(crate) fn typed<T: DeserializeOwned>(&self) -> Result<T, Status> {
        serde_json::from_slice(&self.value).map_err(Status::internal)
    }
}
