//! The cluster's keys for encrypting Secrets at rest.
//!
//! A [record](super::sealed_record) in the datastore holds the keys. A server reloads it when it meets an unknown key,
//! and saves every key it has seen in a file ([`key_file`]). `apiserver` does the encryption and re-encryption, and
//! [`state`] defines the record's transitions.
//!
//! A single server creates the first key at startup. With several servers, the leader creates it once all of them run a
//! version that can decrypt.

pub mod key_file;
mod state;

pub use state::EncryptionChange;

use super::credentials::PeerCredentials;
use super::seal::{SealError, random};
use super::sealed_record::{RecordError, SealedRecord};
use super::{ENCRYPTION_PATH, data_formats, peer_requests};
use anyhow::{Context, bail, ensure};
use apiserver::{BoxError, ConfiguredKey, DataKey, EncryptionConfiguration, KEYS_RECORD, KeyKeeper, KeyRing};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use pki::Ca;
use serde::{Deserialize, Serialize};
use state::{EncryptionKey, EncryptionState};
use std::path::PathBuf;
use std::sync::Arc;
use storage::{Compare, Op, Revision, WatchError, WatchRequest};
use tokio_util::sync::CancellationToken;

pub const PURPOSE: &[u8] = b"rk: encryption keys of a cluster";

#[derive(Debug, thiserror::Error)]
pub enum EncryptionError {
    #[error("cannot access the cluster's encryption keys")]
    Record(#[from] RecordError),
    #[error("the cluster is still creating its first encryption key; try again in a minute")]
    None,
    #[error("the previous encryption change is still in progress: check with `rk secrets-encrypt status`")]
    Underway,
    #[error("the encryption keys were changed concurrently; try again")]
    Raced,
    #[error("cannot read the stored objects: {0}")]
    Objects(String),
    #[error("{0:#}")]
    Others(anyhow::Error),
}

/// A key from `--encryption-provider-config`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileKey {
    /// The provider, such as `aescbc`.
    pub form: String,
    pub name: String,
    /// Whether it is a write key.
    pub writes: bool,
}

/// The status that `rk secrets-encrypt status` shows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionStatus {
    pub enabled: bool,
    /// Whether re-encryption is complete.
    pub written: bool,
    /// The key names, write key first.
    pub keys: Vec<String>,
    /// Whether this server's EncryptionConfiguration covers Secrets and so overrides these keys.
    pub by_file: bool,
    /// Fingerprints of the keys in this server's EncryptionConfiguration.
    pub prints: Vec<String>,
    /// The same keys by name.
    #[serde(default)]
    pub own: Vec<FileKey>,
    /// Servers that have different keys in their configuration, or did not respond.
    #[serde(default)]
    pub differing: Vec<String>,
    /// The number of stored objects that this server cannot decrypt.
    #[serde(default)]
    pub unreadable: usize,
}

/// Cheap to clone.
#[derive(Clone)]
pub struct ClusterKeys {
    inner: Arc<Inner>,
}

struct Inner {
    record: SealedRecord,
    credentials: Arc<PeerCredentials>,
    data_dir: PathBuf,
    configuration: EncryptionConfiguration,
    /// Serializes updates of the key file.
    file_lock: Mutex<()>,
}

impl ClusterKeys {
    /// `record` must have been created with [`KEYS_RECORD`] and [`PURPOSE`].
    pub fn new(
        record: SealedRecord,
        credentials: Arc<PeerCredentials>,
        data_dir: PathBuf,
        configuration: EncryptionConfiguration,
    ) -> Self {
        debug_assert_eq!(record.key, KEYS_RECORD);
        Self { inner: Arc::new(Inner { record, credentials, data_dir, configuration, file_lock: Mutex::new(()) }) }
    }

    fn read(&self) -> Result<(Revision, Option<EncryptionState>), RecordError> {
        self.inner.record.read()
    }

    /// Saves the record's keys to the key file and returns all saved keys. This precedes each use of a changed record, so
    /// it also records whether a downgrade needs a version that can decrypt.
    fn save_keys(&self, state: Option<&EncryptionState>) -> anyhow::Result<Vec<EncryptionKey>> {
        let _turn = self.inner.file_lock.lock();
        // `state` may be older than the record.
        let needed = self.are_needed().unwrap_or(true);
        if let Err(error) = data_formats::record(&self.inner.data_dir, data_formats::SECRETS_ENCRYPTION, needed) {
            tracing::warn!(%error, "cannot record whether Secrets are encrypted; install.sh may allow an unsafe downgrade");
        }
        key_file::add(&self.inner.data_dir, state.into_iter().flat_map(|state| state.keys.iter().rev().cloned()))
    }

    /// Ensures that a single server has keys before anything is written. Called at startup, after a read barrier.
    pub async fn init_if_single_server(&self) -> anyhow::Result<()> {
        let record = &self.inner.record;
        if !record.store.is_sole_member() {
            return Ok(());
        }
        let (before, found) = match self.read() {
            Err(error @ RecordError::Unreadable(_)) => {
                tracing::warn!(%error, "cannot read the encryption keys in the datastore; replacing them with this server's key file");
                (record.revision()?, None)
            }
            read => read.context("cannot read the encryption keys")?,
        };
        let kept = key_file::load(&self.inner.data_dir)?;
        if before == 0 && kept.is_empty() && data_formats::is_trial() {
            return Ok(());
        }
        let state = EncryptionState::at_start(found.as_ref(), &kept, || new_key().ok())
            .context("cannot generate an encryption key")?;
        if found.as_ref() != Some(&state) {
            self.save_keys(Some(&state))?;
            ensure!(record.write(before, &state).await?, "another server created the encryption keys concurrently");
        }
        Ok(())
    }

    /// Saves every key to the key file until `stop`, even those that this server never uses.
    pub async fn watch(self, stop: CancellationToken) {
        loop {
            // Start the watch before reading, so that no change is missed.
            let request = WatchRequest { key: KEYS_RECORD.into(), end: None, from: 0, prev_kv: false };
            let Ok(mut changes) = self.inner.record.store.watch(request) else { return };
            let kept = self.read().map_err(anyhow::Error::from).and_then(|(_, state)| self.save_keys(state.as_ref()));
            if let Err(error) = kept {
                let error = format!("{error:#}");
                tracing::error!(%error, "cannot save the cluster's encryption keys to this server's key file");
            }
            match stop.run_until_cancelled(changes.next()).await {
                None | Some(Err(WatchError::Closed)) => return,
                Some(_) => {}
            }
        }
    }

    /// Rotates keys, or enables or disables encryption, for the whole cluster.
    pub(crate) async fn change(&self, change: EncryptionChange) -> Result<(), EncryptionError> {
        let record = &self.inner.record;
        record.store.read_barrier().await.map_err(RecordError::from)?;
        let (before, state) = self.read()?;
        if state.is_none() || change == EncryptionChange::Enable {
            self.ensure_peers_can_decrypt(&[]).await.map_err(EncryptionError::Others)?;
            self.check_can_enable().await.map_err(EncryptionError::Others)?;
        }
        let new = new_key().map_err(RecordError::from)?;
        let next = state.ok_or(EncryptionError::None)?.after(change, new).ok_or(EncryptionError::Underway)?;
        if !record.write(before, &next).await? {
            return Err(EncryptionError::Raced);
        }
        tracing::info!(?change, "changing the encryption of Secrets");
        Ok(())
    }

    /// Whether a joining server must support decryption.
    pub(crate) fn are_needed(&self) -> Result<bool, EncryptionError> {
        let by_file = !self.inner.configuration.fingerprints().is_empty();
        Ok(by_file || self.read()?.1.is_some_and(|state| state.on || !state.written))
    }

    /// This server's status. Unless `here`, it is compared with the other servers'.
    pub async fn status(&self, here: bool) -> Result<EncryptionStatus, EncryptionError> {
        let (_, state) = self.read()?;
        let prints = self.inner.configuration.fingerprints();
        let mut status = EncryptionStatus {
            enabled: state.as_ref().is_some_and(|state| state.on),
            written: state.as_ref().is_some_and(|state| state.written),
            keys: state.into_iter().flat_map(|state| state.keys).map(|key| key.name).collect(),
            by_file: self.inner.configuration.covers_secrets(),
            prints,
            own: self.inner.configuration.keys().into_iter().map(file_key).collect(),
            differing: Vec::new(),
            unreadable: 0,
        };
        if !here {
            let response = self.peer_statuses().await.into_iter();
            let differs = |response: &anyhow::Result<EncryptionStatus>| {
                response.as_ref().map_or(true, |response| response.prints != status.prints)
            };
            status.differing = response.filter(|(_, response)| differs(response)).map(|(name, _)| name).collect();
        }
        Ok(status)
    }

    async fn peer_statuses(&self) -> Vec<(String, anyhow::Result<EncryptionStatus>)> {
        let path = format!("{ENCRYPTION_PATH}?here");
        peer_requests::get_from_servers(&self.inner.record.store, &self.inner.credentials, &path).await
    }

    /// The transaction condition and write that re-encrypt the record for another CA.
    pub(crate) fn resealed_for(&self, to: &Ca) -> Result<(Compare, Option<Op>), RecordError> {
        let (before, state) = self.read()?;
        match state {
            Some(state) => {
                self.inner.record.conditional_put(before, &state, to).map(|(unchanged, put)| (unchanged, Some(put)))
            }
            None => Ok((Compare::unchanged(KEYS_RECORD, before), None)),
        }
    }

    async fn prepare(&self, prints: Vec<String>) -> anyhow::Result<()> {
        let begun = self.inner.record.revision()? > 0;
        if !begun || !prints.is_empty() {
            self.ensure_peers_can_decrypt(&prints).await?;
        }
        if !begun {
            self.check_can_enable().await?;
            let kept = self.save_keys(None)?;
            let state = EncryptionState::at_start(None, &kept, || new_key().ok())
                .context("cannot generate an encryption key")?;
            // If another server wrote first, its keys are used.
            self.inner.record.write(0, &state).await?;
        }
        Ok(())
    }

    async fn check_can_enable(&self) -> anyhow::Result<()> {
        let Inner { record, credentials, .. } = &*self.inner;
        data_formats::check_can_enable(&record.store, credentials, data_formats::SECRETS_ENCRYPTION).await
    }

    /// Fails, naming the server, if one cannot decrypt or lacks any of these keys.
    async fn ensure_peers_can_decrypt(&self, prints: &[String]) -> anyhow::Result<()> {
        for (name, response) in self.peer_statuses().await {
            match response {
                Ok(response) if prints.iter().all(|print| response.prints.contains(print)) => {}
                Ok(_) => bail!(
                    "server {name} lacks a key from this server's --encryption-provider-config: give all \
                     servers the same keys, in any order, and restart them"
                ),
                Err(error) if peer_requests::is_unsupported(&error) => {
                    bail!("server {name} runs a version that cannot decrypt stored Secrets: upgrade it")
                }
                Err(error) => return Err(error.context(format!("cannot check whether server {name} can decrypt"))),
            }
        }
        Ok(())
    }

    async fn mark_reencrypted(&self, revision: Revision) -> anyhow::Result<()> {
        let (before, state) = self.read()?;
        if let Some(state) = state.filter(|state| before == revision && !state.written)
            && self.inner.record.write(before, &state.reencrypted()).await?
        {
            tracing::info!(encrypted = state.on, "finished rewriting all Secrets with the current encryption settings");
        }
        Ok(())
    }
}

impl KeyKeeper for ClusterKeys {
    fn read(&self, known: Option<Revision>) -> Result<Option<KeyRing>, BoxError> {
        if known == Some(self.inner.record.revision()?) {
            return Ok(None);
        }
        let (revision, state) = ClusterKeys::read(self)?;
        let all = self.save_keys(state.as_ref())?;
        let writer = state.filter(|state| state.on).and_then(|state| state.keys.into_iter().next());
        let keys = all.iter().rev().map(data_key).collect::<anyhow::Result<_>>()?;
        Ok(Some(KeyRing { revision, writer: writer.as_ref().map(data_key).transpose()?, keys }))
    }

    fn prepare(&self, prints: Vec<String>) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move { ClusterKeys::prepare(self, prints).await.map_err(boxed_error) })
    }

    fn settle(&self, revision: Revision) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move { self.mark_reencrypted(revision).await.map_err(boxed_error) })
    }
}

/// Boxes the error with its causes in the message.
fn boxed_error(error: anyhow::Error) -> BoxError {
    format!("{error:#}").into()
}

fn new_key() -> Result<EncryptionKey, SealError> {
    let name = format!("rk-{:08x}", u32::from_be_bytes(random()?));
    Ok(EncryptionKey { name, secret: STANDARD.encode(random::<32>()?) })
}

fn file_key(key: ConfiguredKey) -> FileKey {
    FileKey { form: key.form, name: key.name, writes: key.writes }
}

fn data_key(key: &EncryptionKey) -> anyhow::Result<DataKey> {
    let secret = STANDARD.decode(&key.secret).ok().and_then(|secret| secret.try_into().ok());
    let secret = secret.with_context(|| format!("the encryption key {} is malformed", key.name))?;
    Ok(DataKey { name: key.name.clone(), secret })
}
