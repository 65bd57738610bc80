//! The cluster's certificate authority as one thing of the cluster: what is decided on one server holds on all. The store has
//! it, sealed; each server takes it over as it changes, keeps it in its files, and signs by it from then on
//! ([`pki::succession`] says why nothing breaks meanwhile). Called by a server's start and by `rk certificate`.
//!
//! Every step is one transaction, and what is written is what is to be: a server that was cut off anywhere goes on from there.

use super::encryption::ClusterKeys;
use super::record::RecordError;
use super::sealed::{Seal, SealError};
use super::tokens::shared::{ClusterTokens, TokensError};
use crate::join::former;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use pki::{Ca, KeyCert, files};
use runtime::apart;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use storage::{Compare, Op, RangeRequest, Revision, Store, StoreError, Txn, WatchError, WatchRequest};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// No kind of the API.
const KEY: &str = "/registry/rk.io/authority";
const PURPOSE: &[u8] = b"rk: certificate authority of a cluster";

#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error(
        "the cluster trusts several authorities already, as `rk certificate check` shows: `rk certificate rotate-ca --finish` leaves \
         the one that signs"
    )]
    Underway,
    #[error("there is no former authority to drop: `rk certificate rotate-ca` makes a new one")]
    Alone,
    #[error("somebody else changed the authority at the same time; try again")]
    Raced,
    #[error("the authority in the store cannot be read: {0}")]
    Unreadable(String),
    #[error("the store cannot be asked for the cluster's authority")]
    Store(#[from] StoreError),
    #[error("the cluster's tokens cannot be taken along")]
    Tokens(#[from] TokensError),
    #[error("the cluster's encryption keys cannot be taken along")]
    Keys(#[from] RecordError),
    #[error(transparent)]
    Ca(#[from] pki::CaError),
    #[error(transparent)]
    File(#[from] files::FileError),
}

impl From<SealError> for AuthorityError {
    fn from(error: SealError) -> Self {
        Self::Unreadable(error.to_string())
    }
}

/// What somebody wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    /// New leaves of the same authority.
    Leaves,
    /// A new authority, beside the present one.
    Successor,
    /// No other than the newest.
    Alone,
}

/// As it stands in the store.
#[derive(Serialize, Deserialize)]
struct Stored {
    /// In which this was written. A store that was restored from a snapshot is of a later one: the servers' files are as new
    /// or newer, and an authority that was dropped since must not come back.
    cluster: u64,
    generation: u64,
    /// Leaves from before are due.
    renewed: Timestamp,
    /// The authority, the same for everybody who may have to open it: by the key of the one before, and by its own.
    sealed: Vec<String>,
}

/// What is sealed. No `Debug`: it has the authority's key.
#[derive(Serialize, Deserialize)]
struct Pair {
    cert: String,
    key: String,
}

/// Cheap to clone.
#[derive(Clone)]
pub struct Authority {
    store: Store,
    ca: Ca,
    /// Where `ca.crt` and `ca.key` are.
    folder: PathBuf,
    /// Whenever other authorities are trusted.
    changed: Arc<watch::Sender<()>>,
    /// Whoever takes one over reads and writes alone.
    turn: Arc<Mutex<()>>,
}

impl Authority {
    pub fn new(store: Store, ca: Ca, folder: PathBuf) -> Self {
        Self { store, ca, folder, changed: Arc::new(watch::Sender::new(())), turn: Arc::default() }
    }

    /// What this server's store has now, and the revision of it.
    fn read(&self) -> Result<(Revision, Option<Stored>), AuthorityError> {
        let found = self.store.range(&RangeRequest::key(KEY)).map_err(StoreError::from)?.kvs.pop();
        let Some(found) = found else { return Ok((0, None)) };
        let stored: Stored = serde_json::from_slice(&found.value).map_err(unreadable)?;
        let cluster = self.store.cluster();
        let is_ours = (stored.cluster, stored.generation) == (cluster.id, cluster.generation);
        Ok((found.mod_revision, is_ours.then_some(stored)))
    }

    fn open(&self, stored: &Stored) -> Result<KeyCert, AuthorityError> {
        let seal = Seal::new(self.ca.key_pem(), PURPOSE)?;
        let opened = stored.sealed.iter().find_map(|sealed| seal.open(&STANDARD.decode(sealed).ok()?).ok());
        let Pair { cert, key } = serde_json::from_slice(&opened.ok_or(SealError::Foreign)?).map_err(unreadable)?;
        Ok(KeyCert { cert_pem: cert, key_pem: key })
    }

    /// Takes over what the cluster has decided. True: it is new here.
    pub fn adopt(&self) -> Result<bool, AuthorityError> {
        let _turn = self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(stored) = self.read()?.1 else { return Ok(false) };
        let pair = self.open(&stored)?;
        // Tried before it is kept; the certificates first, since those of both keys are among them.
        Ca::from_pem(&pair)?;
        apart::run(|| former::remember(self.ca.cert_der(), &self.folder))?;
        for (name, content) in [("ca.crt", &pair.cert_pem), ("ca.key", &pair.key_pem)] {
            let path = self.folder.join(name);
            if files::read_if_present(&path)?.as_ref() != Some(content) {
                apart::run(|| files::write_private(&path, content.as_bytes()))?;
            }
        }
        Ok(self.ca.adopt(&pair, stored.renewed)?)
    }

    /// The same where nothing depends on it: what this server has in its files is good, too.
    pub fn catch_up(&self) {
        if let Err(error) = self.adopt() {
            let error = format!("{:#}", anyhow::Error::new(error));
            tracing::error!(%error, "this server does not have the cluster's authority");
        }
    }

    /// Tells whenever other authorities are trusted.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Runs `work` until `stop`, and anew whenever other authorities are trusted.
    pub async fn anew<F: Future<Output = ()>>(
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

    /// Keeps up with the cluster until `stop`; `trust` is told whom to believe, now and whenever that changes.
    pub async fn follow(self, trust: impl Fn(&Ca), stop: CancellationToken) {
        let mut known = String::new();
        loop {
            // Opened before what it watches is read.
            let request = WatchRequest { key: KEY.into(), end: None, from: 0, prev_kv: false };
            let Ok(mut changes) = self.store.watch(request) else { return };
            self.catch_up();
            if self.ca.cert_pem() != known {
                trust(&self.ca);
                let before = std::mem::replace(&mut known, self.ca.cert_pem().to_owned());
                if !before.is_empty() {
                    tracing::info!(authorities = self.ca.trusted().len(), "the cluster trusts other authorities");
                    self.changed.send_replace(());
                }
            }
            match stop.run_until_cancelled(changes.next()).await {
                None | Some(Err(WatchError::Closed)) => return,
                Some(_) => {}
            }
        }
    }

    /// Takes a step, for all servers.
    pub async fn advance(
        &self,
        step: Step,
        tokens: &ClusterTokens,
        keys: &ClusterKeys,
        now: Timestamp,
    ) -> Result<(), AuthorityError> {
        self.store.read_barrier().await?;
        self.adopt()?;
        let (before, stored) = self.read()?;
        let (present, renewed) = (self.ca.pair(), self.ca.renewed());
        let (next, renewed) = match step {
            Step::Leaves => (self.ca.pair(), now),
            Step::Successor if self.ca.trusted().len() > 1 => return Err(AuthorityError::Underway),
            // Never called as another one was.
            Step::Successor => {
                let name = format!("rk-{:016x}-{}", self.store.cluster_id(), now.as_second());
                (self.ca.successor(&name, now)?, renewed)
            }
            Step::Alone => (self.ca.alone().ok_or(AuthorityError::Alone)?, renewed),
        };
        let sealed = match stored {
            // A server that is off may have the key of the one before, which nobody else has any more.
            Some(stored) if step == Step::Leaves => stored.sealed,
            _ => sealed(&present, &next)?,
        };
        let cluster = self.store.cluster();
        let stored = Stored { cluster: cluster.id, generation: cluster.generation, renewed, sealed };
        let value = serde_json::to_vec(&stored).map_err(unreadable)?;
        let to = Ca::from_pem(&next)?;
        let ((same_tokens, tokens), (same_keys, keys)) = (tokens.taken_along(&to)?, keys.taken_along(&to)?);
        let txn = Txn {
            compares: vec![Compare::unchanged(KEY, before), same_tokens, same_keys],
            success: [Op::put(KEY, value), tokens].into_iter().chain(keys).collect(),
            ..Txn::default()
        };
        if !self.store.txn(txn).await?.succeeded {
            return Err(AuthorityError::Raced);
        }
        // Whoever asks this server for a certificate from now on gets one of the newest.
        self.adopt().map(drop)
    }
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn unreadable(error: serde_json::Error) -> AuthorityError {
    // Where, and not what: it may have a key.
    AuthorityError::Unreadable(format!("malformed at column {}, or of another version", error.column()))
}

/// The next authority, for those who have its key and those who have that of the present one.
fn sealed(present: &KeyCert, next: &KeyCert) -> Result<Vec<String>, AuthorityError> {
    let pair = Pair { cert: next.cert_pem.clone(), key: next.key_pem.clone() };
    let content = serde_json::to_vec(&pair).map_err(unreadable)?;
    let mut keys = vec![present.key_pem.as_str(), next.key_pem.as_str()];
    keys.dedup();
    let sealed = keys.into_iter().map(|key| Ok(STANDARD.encode(Seal::new(key, PURPOSE)?.close(&content)?)));
    sealed.collect()
}
