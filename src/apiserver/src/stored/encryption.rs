//! Objects that lie in the store encrypted. What is written passes [`Encryption::close`], what is read
//! [`Encryption::open`]; between the two nobody knows of it, and a value that is not encrypted stays the store's own.
//!
//! Secrets are written with the cluster's own keys, which a [`KeyKeeper`] keeps in a record of the store, unless an
//! [`EncryptionConfiguration`] says otherwise. Every such write insists that the record is still the one that its key was
//! taken from. So the store's order decides: once the record names a new key, nothing is written with an older one, and
//! whoever has a value has the record with its key, too. [`crate::tasks::recryption`] writes what is there already.
//!
//! A configuration's keys lie in files, which a server may lack. Until every other one has said that it has them ([`agreement`]),
//! what is to be written with them is written with the cluster's own, which all have.

pub(crate) mod agreement;
mod cipher;
mod configuration;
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
    cipher::{Form, Key, MARK},
    rules::Provider,
};
use crate::plain::body::BoxError;

/// Where in the store the cluster's keys are. No kind of the API.
pub const KEYS_RECORD: &str = "/registry/rk.io/encryption";
/// What is encrypted when nobody says anything.
const BY_DEFAULT: &str = "secrets";

/// One of the cluster's own keys. No `Debug`: it is a secret.
#[derive(Clone, PartialEq, Eq)]
pub struct DataKey {
    /// Stands in front of each value.
    pub name: String,
    /// For AES-256-GCM.
    pub secret: [u8; 32],
}

/// The cluster's own keys at one moment.
pub struct KeyRing {
    /// Of the record; 0 when there is none yet, and so nothing may be encrypted.
    pub revision: Revision,
    /// With which Secrets are written; none: as they are.
    pub writer: Option<DataKey>,
    /// All that are known, to read with.
    pub keys: Vec<DataKey>,
}

/// Keeps the cluster's own keys.
pub trait KeyKeeper: Send + Sync + 'static {
    /// The keys as this server's store has them; nothing when the record is still that of revision `known`.
    ///
    /// # Errors
    /// When the record cannot be read.
    fn read(&self, known: Option<Revision>) -> Result<Option<KeyRing>, BoxError>;

    /// Called by the store's leader before it writes anything anew, and by each server before it writes with the keys of these
    /// [prints](EncryptionConfiguration::prints). Returns when there is a record, and every server reads what is written with them.
    fn prepare(&self, prints: Vec<String>) -> BoxFuture<'_, Result<(), BoxError>>;

    /// Called by the store's leader when nothing is left that was written before the record of this revision.
    fn settle(&self, revision: Revision) -> BoxFuture<'_, Result<(), BoxError>>;
}

/// An object that this server cannot decrypt.
#[derive(Debug, Error)]
#[error(
    "unable to transform key {place:?}: no key of this server opens it (it begins with {head:?}, the key's name last); a \
     key of your own belongs into the file of --encryption-provider-config, and without it the object can only be deleted"
)]
pub(crate) struct Unreadable {
    place: String,
    head: String,
}

impl Unreadable {
    fn of(kv: &KeyValue) -> Unreadable {
        // Provider and name of the key; what follows is no text.
        let head = kv.value.split_inclusive(|byte| *byte == b':').take(5).flatten().copied().take(80);
        let head = head.filter(|byte| (b' '..=b'~').contains(byte)).map(char::from).collect();
        Unreadable { place: String::from_utf8_lossy(&kv.key).into_owned(), head }
    }
}

/// The cluster's keys, ready for use.
#[derive(Default)]
struct Ring {
    revision: Revision,
    writer: Option<Arc<Key>>,
    keys: Vec<Arc<Key>>,
}

impl Ring {
    fn of(ring: &KeyRing) -> Ring {
        let key = |key: &DataKey| Key::new(Form::AesGcm, &key.name, &key.secret).map(Arc::new);
        Ring {
            revision: ring.revision,
            writer: ring.writer.as_ref().and_then(key),
            keys: ring.keys.iter().filter_map(key).collect(),
        }
    }
}

/// What is to be written, and what must still hold when it is.
pub(crate) struct Closed {
    pub(crate) value: Bytes,
    pub(crate) guard: Option<Compare>,
}

/// See the module.
pub struct Encryption {
    configuration: EncryptionConfiguration,
    keeper: Option<Arc<dyn KeyKeeper>>,
    ring: ArcSwapOption<Ring>,
    /// Whether all servers have the configuration's keys.
    is_agreed: AtomicBool,
}

/// With which key a resource is to be written now.
enum Writer {
    Plain,
    Key(Arc<Key>),
    Cluster(Arc<Ring>),
}

impl Writer {
    fn key(&self) -> Option<&Arc<Key>> {
        match self {
            Writer::Plain => None,
            Writer::Key(key) => Some(key),
            Writer::Cluster(ring) => ring.writer.as_ref(),
        }
    }

    fn guard(&self) -> Option<Compare> {
        match self {
            Writer::Cluster(ring) => Some(Compare::unchanged(KEYS_RECORD, ring.revision)),
            Writer::Plain | Writer::Key(_) => None,
        }
    }
}

impl Encryption {
    /// Everything is written as it is.
    pub fn none() -> Encryption {
        Encryption::of(None, EncryptionConfiguration::default())
    }

    /// Secrets are encrypted with the cluster's keys, and whatever the configuration names as it says.
    pub fn new(keeper: Arc<dyn KeyKeeper>, configuration: EncryptionConfiguration) -> Encryption {
        Encryption::of(Some(keeper), configuration)
    }

    fn of(keeper: Option<Arc<dyn KeyKeeper>>, configuration: EncryptionConfiguration) -> Encryption {
        Encryption { configuration, keeper, ring: ArcSwapOption::empty(), is_agreed: AtomicBool::new(false) }
    }

    /// Takes over the cluster's keys if they have changed. A failure leaves those that were known.
    pub(crate) fn refresh(&self) -> Result<(), Status> {
        let Some(keeper) = &self.keeper else { return Ok(()) };
        let known = self.ring.load().as_ref().map(|ring| ring.revision);
        let read = keeper.read(known);
        if let Some(ring) = read.map_err(|error| Status::internal(format!("the encryption keys: {error}")))? {
            self.ring.store(Some(Arc::new(Ring::of(&ring))));
        }
        Ok(())
    }

    fn ring(&self) -> Result<Arc<Ring>, Status> {
        if self.ring.load().is_none() {
            self.refresh()?;
        }
        Ok(self.ring.load_full().unwrap_or_default())
    }

    /// What writes the objects under a prefix; nothing where nobody has said anything.
    fn writer(&self, prefix: &str) -> Result<Option<Writer>, Status> {
        Ok(match self.configuration.rules.writer(prefix) {
            Some(Provider::Identity) => Some(Writer::Plain),
            Some(Provider::Key(key)) => match self.ring()? {
                // Not all servers can decrypt yet, or not with this key.
                ring if ring.revision == 0 || !self.is_agreed.load(Ordering::Acquire) => Some(Writer::Cluster(ring)),
                _ => Some(Writer::Key(key.clone())),
            },
            None if prefix == BY_DEFAULT && self.keeper.is_some() => Some(Writer::Cluster(self.ring()?)),
            None => None,
        })
    }

    /// Encrypts an object of the kind that is stored under `prefix`, if that is to be.
    pub(crate) fn close(&self, prefix: &str, place: &Bytes, value: &Bytes) -> Result<Closed, Status> {
        let Some(writer) = self.writer(prefix)? else { return Ok(Closed { value: value.clone(), guard: None }) };
        let value = match writer.key() {
            Some(key) => key.close(place, value).map_err(Status::internal)?,
            None => value.clone(),
        };
        Ok(Closed { value, guard: writer.guard() })
    }

    /// Whether what was closed with this guard would now be closed with another one.
    pub(crate) fn has_moved_on(&self, prefix: &str, guard: &Compare) -> Result<bool, Status> {
        self.refresh()?;
        Ok(self.writer(prefix)?.and_then(|writer| writer.guard()).as_ref() != Some(guard))
    }

    /// Whether there are keys of the cluster, and so perhaps something to write anew.
    pub(crate) fn has_keeper(&self) -> bool {
        self.keeper.is_some()
    }

    /// Returns when every server reads what is written from now on.
    pub(crate) async fn agree(&self) -> Result<(), BoxError> {
        let Some(keeper) = &self.keeper else { return Ok(()) };
        keeper.prepare(self.configuration.prints()).await?;
        self.is_agreed.store(true, Ordering::Release);
        Ok(())
    }

    /// Of the cluster's keys that are written with.
    pub(crate) fn revision(&self) -> Result<Revision, Status> {
        Ok(self.ring()?.revision)
    }

    /// Says that nothing is left from before the keys of this revision.
    pub(crate) async fn settle(&self, revision: Revision) -> Result<(), BoxError> {
        match &self.keeper {
            Some(keeper) => keeper.settle(revision).await,
            None => Ok(()),
        }
    }

    /// Whether somebody has said how the objects under a prefix are to be stored.
    pub(crate) fn has_rule(&self, prefix: &str) -> Result<bool, Status> {
        Ok(self.writer(prefix)?.is_some())
    }

    /// Whether what is stored is to be written anew.
    pub(crate) fn is_due(&self, prefix: &str, kv: &KeyValue) -> Result<bool, Status> {
        let Some(writer) = self.writer(prefix)? else { return Ok(false) };
        // By the key, not its name: another one may have had the same.
        Ok(writer.key().map_or(kv.value.starts_with(MARK), |key| key.open(&kv.key, &kv.value).is_none()))
    }

    /// The object as it was before it was encrypted. With whose key that was makes no difference.
    pub(crate) fn open(&self, kv: &KeyValue) -> Result<Bytes, Unreadable> {
        if !kv.value.starts_with(MARK) {
            return Ok(kv.value.clone());
        }
        let with = |key: &Arc<Key>| key.open(&kv.key, &kv.value);
        let known = || self.ring.load().as_ref().and_then(|ring| ring.keys.iter().find_map(with));
        let opened = known().or_else(|| self.configuration.rules.keys().find_map(with)).or_else(|| {
            // The record that has its key came before it.
            if let Err(error) = self.refresh() {
                tracing::warn!(%error, "the cluster's encryption keys cannot be read");
            }
            known()
        });
        opened.ok_or_else(|| Unreadable::of(kv))
    }
}

/// What becomes of objects that cannot be decrypted where whole ones are listed or watched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lost {
    /// Whoever reads them is better off without those that there is only the name of; what a role allows is not allowed then.
    LeftOut,
    /// The name is enough to know that it is there.
    Named,
    /// Of all else, what is missing counts as deleted: nodes would end pods, and controllers make others.
    InTheWay,
}

impl Lost {
    /// For the kind of this group and plural name.
    pub(crate) fn of(group: &str, plural: &str) -> Lost {
        match (group, plural) {
            ("", "secrets" | "configmaps") | ("rbac.authorization.k8s.io", _) => Lost::LeftOut,
            ("", "namespaces") => Lost::Named,
            _ => Lost::InTheWay,
        }
    }
}

/// What is known of an object that cannot be decrypted: enough to list its metadata, and to delete it.
pub(crate) fn remains(namespace: &str, name: &str) -> Bytes {
    let mut metadata = serde_json::json!({ "name": name });
    if !namespace.is_empty() {
        metadata["namespace"] = namespace.into();
    }
    Bytes::from(format!("{{\"metadata\":{metadata}}}"))
}
