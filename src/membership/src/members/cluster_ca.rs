//! Replicates the cluster CA between servers.
//!
//! The datastore holds the CA, encrypted. Each server adopts changes, writes them to its files and signs with the new
//! CA ([`pki::ca_rotation`] explains why clients keep working). Used at server startup and by `rk certificate`.
//!
//! Each rotation step is one transaction that writes the desired state, so an interrupted server can always continue.

use super::encryption::ClusterKeys;
use super::seal::{Seal, SealError};
use super::sealed_record::RecordError;
use super::tokens::replicated::{ClusterTokens, TokensError};
use crate::join::previous_cas;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use parking_lot::Mutex;
use pki::{Ca, KeyCert, files};
use runtime::block_in_place;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use storage::{Compare, Op, RangeRequest, Revision, Store, StoreError, Txn, WatchError, WatchRequest};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Not a key of any API resource.
const KEY: &str = "/registry/rk.io/authority";
const PURPOSE: &[u8] = b"rk: certificate authority of a cluster";

#[derive(Debug, thiserror::Error)]
pub enum ClusterCaError {
    #[error(
        "a CA rotation is already in progress (see `rk certificate check`): complete it with `rk certificate \
         rotate-ca --finish`"
    )]
    Underway,
    #[error("no CA rotation is in progress: start one with `rk certificate rotate-ca`")]
    Alone,
    #[error("the CA was changed concurrently; try again")]
    Raced,
    #[error("cannot read the CA in the datastore: {0}")]
    Unreadable(String),
    #[error("cannot access the cluster CA in the datastore")]
    Store(#[from] StoreError),
    #[error("cannot update the cluster's tokens for the new CA")]
    Tokens(#[from] TokensError),
    #[error("cannot re-encrypt the cluster's encryption keys for the new CA")]
    Keys(#[from] RecordError),
    #[error(transparent)]
    Ca(#[from] pki::CaError),
    #[error(transparent)]
    File(#[from] files::FileError),
}

impl From<SealError> for ClusterCaError {
    fn from(error: SealError) -> Self {
        Self::Unreadable(error.to_string())
    }
}

/// A step of certificate rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RotationStep {
    /// Renew all leaf certificates with the same CA.
    Leaves,
    /// Add a new CA to the trust bundle and sign with it.
    Successor,
    /// Remove all CAs except the newest.
    Alone,
}

/// The record in the datastore.
#[derive(Serialize, Deserialize)]
struct StoredCa {
    /// The cluster ID and generation at the time of writing. A restored snapshot has a later generation, so the record
    /// is ignored: the servers' files are at least as new, and a removed CA must not return.
    cluster: u64,
    generation: u64,
    /// Leaf certificates issued before this time are due for renewal.
    renewed: Timestamp,
    /// The CA, encrypted once with the previous CA key and once with its own.
    sealed: Vec<String>,
}

/// The plaintext of the record. Not `Debug`, because it holds the CA key.
#[derive(Serialize, Deserialize)]
struct CaKeyPair {
    cert: String,
    key: String,
}

/// Cheap to clone.
#[derive(Clone)]
pub struct ClusterCa {
    store: Store,
    ca: Ca,
    /// The directory of `ca.crt` and `ca.key`.
    tls_dir: PathBuf,
    /// Notified when the trust bundle changes.
    changed: Arc<watch::Sender<()>>,
    /// Serializes `adopt`.
    adopt_lock: Arc<Mutex<()>>,
}

impl ClusterCa {
    pub fn new(store: Store, ca: Ca, tls_dir: PathBuf) -> Self {
        Self { store, ca, tls_dir, changed: Arc::new(watch::Sender::new(())), adopt_lock: Arc::default() }
    }

    /// The record in the local datastore, and its revision.
    fn read(&self) -> Result<(Revision, Option<StoredCa>), ClusterCaError> {
        let found = self.store.range(&RangeRequest::key(KEY)).map_err(StoreError::from)?.kvs.pop();
        let Some(found) = found else { return Ok((0, None)) };
        let stored: StoredCa = serde_json::from_slice(&found.value).map_err(unreadable)?;
        let cluster = self.store.cluster();
        let is_ours = (stored.cluster, stored.generation) == (cluster.id, cluster.generation);
        Ok((found.mod_revision, is_ours.then_some(stored)))
    }

    fn open(&self, stored: &StoredCa) -> Result<KeyCert, ClusterCaError> {
        let seal = Seal::new(self.ca.key_pem(), PURPOSE)?;
        let opened = stored.sealed.iter().find_map(|sealed| seal.decrypt(&STANDARD.decode(sealed).ok()?).ok());
        let CaKeyPair { cert, key } = serde_json::from_slice(&opened.ok_or(SealError::Foreign)?).map_err(unreadable)?;
        Ok(KeyCert { cert_pem: cert, key_pem: key })
    }

    /// Adopts the CA from the datastore. Returns whether it changed.
    pub fn adopt(&self) -> Result<bool, ClusterCaError> {
        let _turn = self.adopt_lock.lock();
        let Some(stored) = self.read()?.1 else { return Ok(false) };
        let pair = self.open(&stored)?;
        // Validate before writing. Write the certificates first, because the bundle covers both the old and the new
        // key.
        Ca::from_pem(&pair)?;
        block_in_place::run(|| previous_cas::remember(self.ca.cert_der(), &self.tls_dir))?;
        for (name, content) in [("ca.crt", &pair.cert_pem), ("ca.key", &pair.key_pem)] {
            let path = self.tls_dir.join(name);
            if files::read_if_present(&path)?.as_ref() != Some(content) {
                block_in_place::run(|| files::write_private(&path, content.as_bytes()))?;
            }
        }
        Ok(self.ca.adopt(&pair, stored.renewed)?)
    }

    /// Like `adopt`, but only logs errors, because the CA in the local files still works.
    pub fn catch_up(&self) {
        if let Err(error) = self.adopt() {
            let error = format!("{:#}", anyhow::Error::new(error));
            tracing::error!(%error, "cannot load the cluster CA from the datastore; using the local CA files");
        }
    }

    /// Notifies when the trust bundle changes.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Runs `work` until `stop`, and restarts it when the trust bundle changes.
    pub async fn restart_on_ca_change<F: Future<Output = ()>>(
        self,
        stop: CancellationToken,
        mut work: impl FnMut(CancellationToken) -> F,
    ) {
        let mut changes = self.changes();
        while !stop.is_cancelled() {
            let turn = stop.child_token();
            let mut running = pin!(work(turn.clone()));
            tokio::select! {
                () = running.as_mut() => return,
                changed = changes.changed() => if changed.is_ok() { turn.cancel() },
            }
            running.await;
        }
    }

    /// Follows the datastore until `stop`. Calls `trust` with the initial CA and after every change.
    pub async fn watch(self, trust: impl Fn(&Ca), stop: CancellationToken) {
        let mut known = String::new();
        loop {
            // Start the watch before reading, so that no change is missed.
            let request = WatchRequest { key: KEY.into(), end: None, from: 0, prev_kv: false };
            let Ok(mut changes) = self.store.watch(request) else { return };
            self.catch_up();
            if self.ca.cert_pem() != known {
                trust(&self.ca);
                let before = std::mem::replace(&mut known, self.ca.cert_pem().to_owned());
                if !before.is_empty() {
                    tracing::info!(authorities = self.ca.trusted().len(), "the cluster's CA bundle changed");
                    self.changed.send_replace(());
                }
            }
            match stop.run_until_cancelled(changes.next()).await {
                None | Some(Err(WatchError::Closed)) => return,
                Some(_) => {}
            }
        }
    }

    /// Performs a rotation step for the whole cluster.
    pub async fn advance(
        &self,
        step: RotationStep,
        tokens: &ClusterTokens,
        keys: &ClusterKeys,
        now: Timestamp,
    ) -> Result<(), ClusterCaError> {
        self.store.read_barrier().await?;
        self.adopt()?;
        let (before, stored) = self.read()?;
        let (present, renewed) = (self.ca.pair(), self.ca.renewed());
        let (next, renewed) = match step {
            RotationStep::Leaves => (self.ca.pair(), now),
            RotationStep::Successor if self.ca.trusted().len() > 1 => return Err(ClusterCaError::Underway),
            // Each CA gets a unique name.
            RotationStep::Successor => {
                let name = format!("rk-{:016x}-{}", self.store.cluster_id(), now.as_second());
                (self.ca.successor(&name, now)?, renewed)
            }
            RotationStep::Alone => (self.ca.alone().ok_or(ClusterCaError::Alone)?, renewed),
        };
        let sealed = match stored {
            // Keep the existing ciphertexts: an offline server may have only the previous key, which no other server
            // still has.
            Some(stored) if step == RotationStep::Leaves => stored.sealed,
            _ => sealed(&present, &next)?,
        };
        let cluster = self.store.cluster();
        let stored = StoredCa { cluster: cluster.id, generation: cluster.generation, renewed, sealed };
        let value = serde_json::to_vec(&stored).map_err(unreadable)?;
        let to = Ca::from_pem(&next)?;
        let ((same_tokens, tokens), (same_keys, keys)) = (tokens.resealed_for(&to)?, keys.resealed_for(&to)?);
        let txn = Txn {
            compares: vec![Compare::unchanged(KEY, before), same_tokens, same_keys],
            success: [Op::put(KEY, value), tokens].into_iter().chain(keys).collect(),
            ..Txn::default()
        };
        if !self.store.txn(txn).await?.succeeded {
            return Err(ClusterCaError::Raced);
        }
        // Adopt it now, so that this server immediately signs with the new CA.
        self.adopt().map(drop)
    }
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn unreadable(error: serde_json::Error) -> ClusterCaError {
    // Report only the position, because the content may include a key.
    ClusterCaError::Unreadable(format!("malformed at column {}, or written by another version", error.column()))
}

/// Encrypts the next CA with both the current and the next CA key.
fn sealed(present: &KeyCert, next: &KeyCert) -> Result<Vec<String>, ClusterCaError> {
    let pair = CaKeyPair { cert: next.cert_pem.clone(), key: next.key_pem.clone() };
    let content = serde_json::to_vec(&pair).map_err(unreadable)?;
    let mut keys = vec![present.key_pem.as_str(), next.key_pem.as_str()];
    keys.dedup();
    let sealed = keys.into_iter().map(|key| Ok(STANDARD.encode(Seal::new(key, PURPOSE)?.encrypt(&content)?)));
    sealed.collect()
}
