//! Encryption at rest. Writes pass through [`Encryption::encrypt`] and reads through [`Encryption::decrypt`]; nothing
//! else is aware of it. An unencrypted value is not copied.
//!
//! Unless an [`EncryptionConfiguration`] says otherwise, Secrets are encrypted with the cluster's own keys, which a
//! [`KeyKeeper`] holds in a record in the store. Every such write is conditional on that record being unchanged. So
//! once the record names a new key, nothing is written with an older one, and any server that has a value also has the
//! record with its key. [`crate::tasks::reencryption`] re-encrypts existing objects.
//!
//! Configured keys are in files, which a server may lack. Until all servers have confirmed that they have those keys
//! ([`key_agreement`]), the cluster's own keys are used instead.

mod cipher;
mod configuration;
pub(crate) mod key_agreement;
mod rules;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use futures::future::BoxFuture;
use objects::status::Status;
use storage::{Compare, KeyValue, Revision};
use thiserror::Error;

pub use self::configuration::{ConfigurationError, ConfiguredKey, EncryptionConfiguration};
use self::{
    cipher::{CipherKind, ENCRYPTED_PREFIX, EncryptionKey},
    rules::Provider,
};
use crate::support::body::BoxError;

/// The store key of the record with the cluster's keys. It has no API kind.
pub const KEYS_RECORD: &str = "/registry/rk.io/encryption";
/// The resource that is encrypted by default.
const DEFAULT_ENCRYPTED_RESOURCE: &str = "secrets";

/// An encryption key managed by the cluster. It does not implement `Debug` because it is secret.
#[derive(Clone, PartialEq, Eq)]
pub struct DataKey {
    /// The key name, which prefixes each encrypted value.
    pub name: String,
    /// The AES-256-GCM key.
    pub secret: [u8; 32],
}

/// A snapshot of the cluster's own keys.
pub struct KeyRing {
    /// The record's revision. 0 means that it does not exist yet, so nothing may be encrypted.
    pub revision: Revision,
    /// The key that encrypts Secrets; `None` stores them unencrypted.
    pub writer: Option<DataKey>,
    /// All keys, for decryption.
    pub keys: Vec<DataKey>,
}

/// Manages the cluster's own keys.
pub trait KeyKeeper: Send + Sync + 'static {
    /// The keys in this server's store; `None` if the record is still at revision `known`.
    ///
    /// # Errors
    /// If the record cannot be read.
    fn read(&self, known: Option<Revision>) -> Result<Option<KeyRing>, BoxError>;

    /// Returns once the key record exists and every server has the keys with these
    /// [fingerprints](EncryptionConfiguration::fingerprints). The leader calls it before re-encryption, and each server
    /// before it uses configured keys.
    fn prepare(&self, prints: Vec<String>) -> BoxFuture<'_, Result<(), BoxError>>;

    /// Called by the leader once nothing remains that was encrypted before the record of this revision.
    fn settle(&self, revision: Revision) -> BoxFuture<'_, Result<(), BoxError>>;
}

/// An object that this server cannot decrypt.
#[derive(Debug, Error)]
#[error(
    "unable to transform key {place:?}: no key on this server can decrypt it (the value begins with {head:?}, \
     which ends with the key name); add the key to the file of --encryption-provider-config, otherwise the \
     object can only be deleted"
)]
pub(crate) struct DecryptError {
    place: String,
    head: String,
}

impl DecryptError {
    fn new(kv: &KeyValue) -> DecryptError {
        // The prefix holds the provider and the key name. The rest is binary.
        let head = kv.value.split_inclusive(|byte| *byte == b':').take(5).flatten().copied().take(80);
        let head = head.filter(|byte| (b' '..=b'~').contains(byte)).map(char::from).collect();
        DecryptError { place: String::from_utf8_lossy(&kv.key).into_owned(), head }
    }
}

/// The cluster's keys, ready for use.
#[derive(Default)]
struct ActiveKeys {
    revision: Revision,
    writer: Option<Arc<EncryptionKey>>,
    keys: Vec<Arc<EncryptionKey>>,
}

impl ActiveKeys {
    fn from_key_ring(ring: &KeyRing) -> ActiveKeys {
        let key = |key: &DataKey| EncryptionKey::new(CipherKind::AesGcm, &key.name, &key.secret).map(Arc::new);
        ActiveKeys {
            revision: ring.revision,
            writer: ring.writer.as_ref().and_then(key),
            keys: ring.keys.iter().filter_map(key).collect(),
        }
    }
}

/// The value to store, and the condition that the write must check.
pub(crate) struct EncryptedValue {
    pub(crate) value: Bytes,
    pub(crate) guard: Option<Compare>,
}

/// Encrypts and decrypts stored objects.
pub struct Encryption {
    configuration: EncryptionConfiguration,
    keeper: Option<Arc<dyn KeyKeeper>>,
    ring: ArcSwapOption<ActiveKeys>,
    /// Whether all servers have the configured keys.
    all_servers_have_keys: AtomicBool,
}

/// The key that currently encrypts a resource.
enum WriteKey {
    Plain,
    Key(Arc<EncryptionKey>),
    Cluster(Arc<ActiveKeys>),
}

impl WriteKey {
    fn key(&self) -> Option<&Arc<EncryptionKey>> {
        match self {
            WriteKey::Plain => None,
            WriteKey::Key(key) => Some(key),
            WriteKey::Cluster(ring) => ring.writer.as_ref(),
        }
    }

    fn guard(&self) -> Option<Compare> {
        match self {
            WriteKey::Cluster(ring) => Some(Compare::unchanged(KEYS_RECORD, ring.revision)),
            WriteKey::Plain | WriteKey::Key(_) => None,
        }
    }
}

impl Encryption {
    /// No encryption.
    pub fn none() -> Encryption {
        Encryption::with_keeper(None, EncryptionConfiguration::default())
    }

    /// Encrypts Secrets with the cluster's keys, and other resources as the configuration says.
    pub fn new(keeper: Arc<dyn KeyKeeper>, configuration: EncryptionConfiguration) -> Encryption {
        Encryption::with_keeper(Some(keeper), configuration)
    }

    fn with_keeper(keeper: Option<Arc<dyn KeyKeeper>>, configuration: EncryptionConfiguration) -> Encryption {
        Encryption {
            configuration,
            keeper,
            ring: ArcSwapOption::empty(),
            all_servers_have_keys: AtomicBool::new(false),
        }
    }

    /// Reloads the cluster's keys if they have changed. On failure, the previous keys stay in use.
    pub(crate) fn refresh(&self) -> Result<(), Status> {
        let Some(keeper) = &self.keeper else { return Ok(()) };
        let known = self.ring.load().as_ref().map(|ring| ring.revision);
        let read = keeper.read(known);
        if let Some(ring) =
            read.map_err(|error| Status::internal(format!("cannot read the encryption keys: {error}")))?
        {
            self.ring.store(Some(Arc::new(ActiveKeys::from_key_ring(&ring))));
        }
        Ok(())
    }

    fn ring(&self) -> Result<Arc<ActiveKeys>, Status> {
        if self.ring.load().is_none() {
            self.refresh()?;
        }
        Ok(self.ring.load_full().unwrap_or_default())
    }

    /// The write key for the objects under a prefix; `None` if no rule applies.
    fn writer(&self, prefix: &str) -> Result<Option<WriteKey>, Status> {
        Ok(match self.configuration.rules.writer(prefix) {
            Some(Provider::Identity) => Some(WriteKey::Plain),
            Some(Provider::Key(key)) => match self.ring()? {
                // Not all servers can decrypt yet, or not with this key.
                ring if ring.revision == 0 || !self.all_servers_have_keys.load(Ordering::Acquire) => {
                    Some(WriteKey::Cluster(ring))
                }
                _ => Some(WriteKey::Key(key.clone())),
            },
            None if prefix == DEFAULT_ENCRYPTED_RESOURCE && self.keeper.is_some() => {
                Some(WriteKey::Cluster(self.ring()?))
            }
            None => None,
        })
    }

    /// Encrypts an object of the kind under `prefix`, if configured.
    pub(crate) fn encrypt(&self, prefix: &str, place: &Bytes, value: &Bytes) -> Result<EncryptedValue, Status> {
        let Some(writer) = self.writer(prefix)? else {
            return Ok(EncryptedValue { value: value.clone(), guard: None });
        };
        let value = match writer.key() {
            Some(key) => key.encrypt(place, value).map_err(Status::internal)?,
            None => value.clone(),
        };
        Ok(EncryptedValue { value, guard: writer.guard() })
    }

    /// Whether the key record has changed since this guard was created.
    pub(crate) fn is_guard_outdated(&self, prefix: &str, guard: &Compare) -> Result<bool, Status> {
        self.refresh()?;
        Ok(self.writer(prefix)?.and_then(|writer| writer.guard()).as_ref() != Some(guard))
    }

    /// Whether the cluster has its own keys, so that re-encryption may be needed.
    pub(crate) fn has_managed_keys(&self) -> bool {
        self.keeper.is_some()
    }

    /// Returns once every server can decrypt what is written from now on.
    pub(crate) async fn wait_for_key_agreement(&self) -> Result<(), BoxError> {
        let Some(keeper) = &self.keeper else { return Ok(()) };
        keeper.prepare(self.configuration.fingerprints()).await?;
        self.all_servers_have_keys.store(true, Ordering::Release);
        Ok(())
    }

    /// The revision of the key record in use.
    pub(crate) fn revision(&self) -> Result<Revision, Status> {
        Ok(self.ring()?.revision)
    }

    /// Reports that nothing remains encrypted with keys older than this revision.
    pub(crate) async fn finish_rotation(&self, revision: Revision) -> Result<(), BoxError> {
        match &self.keeper {
            Some(keeper) => keeper.settle(revision).await,
            None => Ok(()),
        }
    }

    /// Whether a rule defines how the objects under a prefix are stored.
    pub(crate) fn has_rule(&self, prefix: &str) -> Result<bool, Status> {
        Ok(self.writer(prefix)?.is_some())
    }

    /// Whether a stored value needs re-encryption.
    pub(crate) fn needs_reencryption(&self, prefix: &str, kv: &KeyValue) -> Result<bool, Status> {
        let Some(writer) = self.writer(prefix)? else { return Ok(false) };
        // Test the key itself, because another key may have had the same name.
        Ok(writer.key().map_or(kv.value.starts_with(ENCRYPTED_PREFIX), |key| key.decrypt(&kv.key, &kv.value).is_none()))
    }

    /// Decrypts a stored value with any known key.
    pub(crate) fn decrypt(&self, kv: &KeyValue) -> Result<Bytes, DecryptError> {
        if !kv.value.starts_with(ENCRYPTED_PREFIX) {
            return Ok(kv.value.clone());
        }
        let with = |key: &Arc<EncryptionKey>| key.decrypt(&kv.key, &kv.value);
        let known = || self.ring.load().as_ref().and_then(|ring| ring.keys.iter().find_map(with));
        let opened = known().or_else(|| self.configuration.rules.keys().find_map(with)).or_else(|| {
            // The record with its key was committed before the value, so reload it.
            if let Err(error) = self.refresh() {
                tracing::warn!(%error, "cannot read the cluster's encryption keys");
            }
            known()
        });
        opened.ok_or_else(|| DecryptError::new(kv))
    }
}

/// How lists and watches of full objects handle an undecryptable object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UndecryptablePolicy {
    /// Omit it. Readers are better off without a name-only stub, and an omitted role grants nothing.
    Omit,
    /// Return a stub. The name is enough to know that it exists.
    NameOnly,
    /// Fail the request. A missing object would count as deleted: nodes would stop pods, and controllers would create
    /// replacements.
    Fail,
}

impl UndecryptablePolicy {
    /// Returns how undecryptable objects of this group and resource are handled.
    pub(crate) fn for_resource(group: &str, plural: &str) -> UndecryptablePolicy {
        match (group, plural) {
            ("", "secrets" | "configmaps") | ("rbac.authorization.k8s.io", _) => UndecryptablePolicy::Omit,
            ("", "namespaces") => UndecryptablePolicy::NameOnly,
            _ => UndecryptablePolicy::Fail,
        }
    }
}

/// The stub of an undecryptable object, which is enough to list its metadata and delete it.
pub(crate) fn name_only_stub(namespace: &str, name: &str) -> Bytes {
    let mut metadata = serde_json::json!({ "name": name });
    if !namespace.is_empty() {
        metadata["namespace"] = namespace.into();
    }
    Bytes::from(format!("{{\"metadata\":{metadata}}}"))
}
