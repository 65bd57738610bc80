//! The keys with which the cluster's Secrets lie in the store. They are one thing of the cluster, as the join tokens are: a
//! [record](super::record) in the store has them, each server reads it when it meets a key that it does not know, and
//! keeps all that there ever were in a file ([`kept`]). `apiserver` encrypts, and writes anew what a change asks for; what the record
//! says next is decided in [`state`].
//!
//! A server that is alone makes the first key at its start. Where there are several, the leader does, once all of them are of
//! a version that can decrypt.

pub mod kept;
mod state;

pub use state::Change;

use super::credentials::Credentials;
use super::record::{Record, RecordError};
use super::sealed::{SealError, random};
use super::{ENCRYPTION_PATH, others};
use anyhow::{Context, bail, ensure};
use apiserver::{BoxError, ConfiguredKey, DataKey, EncryptionConfiguration, KEYS_RECORD, KeyKeeper, KeyRing};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use pki::Ca;
use serde::{Deserialize, Serialize};
use state::{Key, State};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use storage::{Compare, Op, Revision, WatchError, WatchRequest};
use tokio_util::sync::CancellationToken;

pub const PURPOSE: &[u8] = b"rk: encryption keys of a cluster";

#[derive(Debug, thiserror::Error)]
pub enum EncryptionError {
    #[error("the cluster's encryption keys cannot be read")]
    Record(#[from] RecordError),
    #[error("the cluster makes its first encryption keys right now; try again in a minute")]
    None,
    #[error("the change before is still being carried out: `rk secrets-encrypt status` shows when it is done")]
    Underway,
    #[error("somebody else changed the keys at the same time; try again")]
    Raced,
    #[error("what is stored cannot be read: {0}")]
    Objects(String),
    #[error("{0:#}")]
    Others(anyhow::Error),
}

/// A key of a configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnKey {
    /// As the file calls it: `aescbc`.
    pub form: String,
    pub name: String,
    /// Whether something is written with it.
    pub writes: bool,
}

/// What `rk secrets-encrypt status` shows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub enabled: bool,
    /// Whether everything is stored as it is to be.
    pub written: bool,
    /// Names of the keys, the one that writes first.
    pub keys: Vec<String>,
    /// Whether this server's configuration file says how Secrets are written, and not these keys.
    pub by_file: bool,
    /// Of the keys in this server's configuration file.
    pub prints: Vec<String>,
    /// These keys by their names.
    #[serde(default)]
    pub own: Vec<OwnKey>,
    /// Servers that have other keys in theirs, or did not say.
    #[serde(default)]
    pub differing: Vec<String>,
    /// Stored objects that no key of this server opens.
    #[serde(default)]
    pub unreadable: usize,
}

/// Cheap to clone.
#[derive(Clone)]
pub struct ClusterKeys {
    inner: Arc<Inner>,
}

struct Inner {
    record: Record,
    credentials: Arc<Credentials>,
    data_dir: PathBuf,
    configuration: EncryptionConfiguration,
    /// Whoever writes the file reads and writes alone.
    turn: Mutex<()>,
}

impl ClusterKeys {
    /// `record` is that of [`KEYS_RECORD`] and [`PURPOSE`].
    pub fn new(
        record: Record,
        credentials: Arc<Credentials>,
        data_dir: PathBuf,
        configuration: EncryptionConfiguration,
    ) -> Self {
        debug_assert_eq!(record.key, KEYS_RECORD);
        Self { inner: Arc::new(Inner { record, credentials, data_dir, configuration, turn: Mutex::new(()) }) }
    }

    fn read(&self) -> Result<(Revision, Option<State>), RecordError> {
        self.inner.record.read()
    }

    /// Keeps the record's keys in the file; returns all that are there.
    fn keep(&self, state: Option<&State>) -> anyhow::Result<Vec<Key>> {
        let _turn = self.inner.turn.lock().unwrap_or_else(PoisonError::into_inner);
        kept::add(&self.inner.data_dir, state.into_iter().flat_map(|state| state.keys.iter().rev().cloned()))
    }

    /// Sees to it that a server that is alone has keys, before anything is written. Called at a start, behind the store's barrier.
    pub async fn settle(&self) -> anyhow::Result<()> {
        let record = &self.inner.record;
        if !record.store.is_sole_member() {
            return Ok(());
        }
        let (before, found) = match self.read() {
            Err(error @ RecordError::Unreadable(_)) => {
                tracing::warn!(%error, "the encryption keys in the store give way to those in this server's files");
                (record.revision()?, None)
            }
            read => read.context("read the encryption keys")?,
        };
        let kept = kept::load(&self.inner.data_dir)?;
        let state = State::at_start(found.as_ref(), &kept, || new_key().ok()).context("make an encryption key")?;
        if found.as_ref() != Some(&state) {
            self.keep(Some(&state))?;
            ensure!(record.write(before, &state).await?, "somebody else made encryption keys at the same time");
        }
        Ok(())
    }

    /// Keeps every key in this server's file until `stop`, also those that it never has to use.
    pub async fn follow(self, stop: CancellationToken) {
        loop {
            // Opened before what it watches is read.
            let request = WatchRequest { key: KEYS_RECORD.into(), end: None, from: 0, prev_kv: false };
            let Ok(mut changes) = self.inner.record.store.watch(request) else { return };
            let kept = self.read().map_err(anyhow::Error::from).and_then(|(_, state)| self.keep(state.as_ref()));
            if let Err(error) = kept {
                let error = format!("{error:#}");
                tracing::error!(%error, "the cluster's encryption keys were not copied to this server's file");
            }
            match stop.run_until_cancelled(changes.next()).await {
                None | Some(Err(WatchError::Closed)) => return,
                Some(_) => {}
            }
        }
    }

    /// Changes keys, for all servers.
    pub(crate) async fn change(&self, change: Change) -> Result<(), EncryptionError> {
        let record = &self.inner.record;
        record.store.read_barrier().await.map_err(RecordError::from)?;
        let (before, state) = self.read()?;
        if state.is_none() || change == Change::Enable {
            self.all_can_read(&[]).await.map_err(EncryptionError::Others)?;
        }
        let new = new_key().map_err(RecordError::from)?;
        let next = state.ok_or(EncryptionError::None)?.after(change, new).ok_or(EncryptionError::Underway)?;
        if !record.write(before, &next).await? {
            return Err(EncryptionError::Raced);
        }
        tracing::info!(?change, "the cluster's encryption of Secrets changes");
        Ok(())
    }

    /// Whether a server that cannot decrypt is of no use to the cluster.
    pub(crate) fn are_needed(&self) -> Result<bool, EncryptionError> {
        let by_file = !self.inner.configuration.prints().is_empty();
        Ok(by_file || self.read()?.1.is_some_and(|state| state.on || !state.written))
    }

    /// Of this server alone, or compared with the others.
    pub async fn status(&self, here: bool) -> Result<Status, EncryptionError> {
        let (_, state) = self.read()?;
        let prints = self.inner.configuration.prints();
        let mut status = Status {
            enabled: state.as_ref().is_some_and(|state| state.on),
            written: state.as_ref().is_some_and(|state| state.written),
            keys: state.into_iter().flat_map(|state| state.keys).map(|key| key.name).collect(),
            by_file: self.inner.configuration.is_about_secrets(),
            prints,
            own: self.inner.configuration.keys().into_iter().map(own_key).collect(),
            differing: Vec::new(),
            unreadable: 0,
        };
        if !here {
            let told = self.ask_others().await.into_iter();
            let differs =
                |told: &anyhow::Result<Status>| told.as_ref().map_or(true, |told| told.prints != status.prints);
            status.differing = told.filter(|(_, told)| differs(told)).map(|(name, _)| name).collect();
        }
        Ok(status)
    }

    async fn ask_others(&self) -> Vec<(String, anyhow::Result<Status>)> {
        let question = format!("{ENCRYPTION_PATH}?here");
        others::ask(&self.inner.record.store, &self.inner.credentials, &question).await
    }

    /// The record as it is to be with another authority: if it is still as it is now, this is to be written.
    pub(crate) fn taken_along(&self, to: &Ca) -> Result<(Compare, Option<Op>), RecordError> {
        let (before, state) = self.read()?;
        match state {
            Some(state) => self.inner.record.next(before, &state, to).map(|(unchanged, put)| (unchanged, Some(put))),
            None => Ok((Compare::unchanged(KEYS_RECORD, before), None)),
        }
    }

    async fn prepare(&self, prints: Vec<String>) -> anyhow::Result<()> {
        let begun = self.inner.record.revision()? > 0;
        if !begun || !prints.is_empty() {
            self.all_can_read(&prints).await?;
        }
        if !begun {
            let kept = self.keep(None)?;
            let state = State::at_start(None, &kept, || new_key().ok()).context("make an encryption key")?;
            // If another one was quicker, its keys are as good.
            self.inner.record.write(0, &state).await?;
        }
        Ok(())
    }

    /// Fails with the name of a server that cannot decrypt at all, or lacks one of these keys.
    async fn all_can_read(&self, prints: &[String]) -> anyhow::Result<()> {
        for (name, told) in self.ask_others().await {
            match told {
                Ok(told) if prints.iter().all(|print| told.prints.contains(print)) => {}
                Ok(_) => bail!(
                    "server {name} lacks a key of this server's --encryption-provider-config: give all servers the same \
                     keys, in whatever order, and start them again"
                ),
                Err(error) if others::is_older(&error) => {
                    bail!("server {name} runs a version that cannot decrypt: upgrade it")
                }
                Err(error) => return Err(error.context(format!("server {name} does not say whether it can decrypt"))),
            }
        }
        Ok(())
    }

    async fn written(&self, revision: Revision) -> anyhow::Result<()> {
        let (before, state) = self.read()?;
        if let Some(state) = state.filter(|state| before == revision && !state.written)
            && self.inner.record.write(before, &state.written()).await?
        {
            tracing::info!(encrypted = state.on, "all Secrets are stored as they are to be");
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
        let all = self.keep(state.as_ref())?;
        let writer = state.filter(|state| state.on).and_then(|state| state.keys.into_iter().next());
        let keys = all.iter().rev().map(data_key).collect::<anyhow::Result<_>>()?;
        Ok(Some(KeyRing { revision, writer: writer.as_ref().map(data_key).transpose()?, keys }))
    }

    fn prepare(&self, prints: Vec<String>) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move { ClusterKeys::prepare(self, prints).await.map_err(told) })
    }

    fn settle(&self, revision: Revision) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move { self.written(revision).await.map_err(told) })
    }
}

/// With all causes.
fn told(error: anyhow::Error) -> BoxError {
    format!("{error:#}").into()
}

fn new_key() -> Result<Key, SealError> {
    let name = format!("rk-{:08x}", u32::from_be_bytes(random()?));
    Ok(Key { name, secret: STANDARD.encode(random::<32>()?) })
}

fn own_key(key: ConfiguredKey) -> OwnKey {
    OwnKey { form: key.form, name: key.name, writes: key.writes }
}

fn data_key(key: &Key) -> anyhow::Result<DataKey> {
    let secret = STANDARD.decode(&key.secret).ok().and_then(|secret| secret.try_into().ok());
    let secret = secret.with_context(|| format!("the encryption key {} is malformed", key.name))?;
    Ok(DataKey { name: key.name.clone(), secret })
}
