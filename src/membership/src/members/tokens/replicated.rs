//! The join tokens in the datastore. Reads are linearizable, so a token rotated on any server is rejected immediately.
//! Changes are copied to this server's token files. Used by joins, server startup and `rk token rotate`.

use super::state::{self, StartupContext, TokenRotation, TokenState};
use super::{TokenFiles, TokenFlags, Tokens};
use crate::members::cluster_ca::ClusterCa;
use crate::members::sealed_record::{RecordError, SealedRecord};
use jiff::Timestamp;
use pki::Ca;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use storage::{Compare, Op, Revision, Store, StoreError, WatchError, WatchRequest};
use tokio_util::sync::CancellationToken;

/// Not a key of any API resource.
const KEY: &str = "/registry/rk.io/tokens";
const PURPOSE: &[u8] = b"rk: join tokens of a cluster";
const RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_SECRET_LENGTH: usize = 512;

#[derive(Debug, thiserror::Error)]
pub enum TokensError {
    #[error("cannot access the cluster's tokens in the datastore")]
    Store(#[from] StoreError),
    #[error("the cluster has no tokens yet: its first server is still starting")]
    None,
    #[error("cannot read the cluster's tokens: {0}")]
    Unreadable(String),
    #[error("the join tokens were changed concurrently; try again")]
    Raced,
    #[error("a token secret must have 1 to {MAX_SECRET_LENGTH} characters and no whitespace")]
    Secret,
}

impl From<RecordError> for TokensError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Store(error) => Self::Store(error),
            RecordError::Unreadable(why) => Self::Unreadable(why),
        }
    }
}

/// Cheap to clone.
#[derive(Clone)]
pub struct ClusterTokens {
    inner: Arc<Inner>,
}

struct Inner {
    store: Store,
    ca: Ca,
    record: SealedRecord,
    data_dir: PathBuf,
}

impl ClusterTokens {
    pub fn new(store: Store, ca: &Ca, authority: ClusterCa, data_dir: &Path) -> Self {
        let record = SealedRecord { store: store.clone(), ca: ca.clone(), authority, key: KEY, purpose: PURPOSE };
        Self { inner: Arc::new(Inner { store, ca: ca.clone(), record, data_dir: data_dir.to_owned() }) }
    }

    /// The transaction condition and write that update and re-encrypt the tokens for another CA.
    pub(crate) fn resealed_for(&self, to: &Ca) -> Result<(Compare, Op), TokensError> {
        let (before, state) = self.read()?;
        let state = state.ok_or(TokensError::None)?.with_ca(to.cert_der());
        let state = state.map_err(|error| TokensError::Unreadable(error.to_string()))?;
        Ok(self.inner.record.conditional_put(before, &state, to)?)
    }

    /// The current tokens, read linearizably.
    pub async fn current(&self) -> Result<Tokens, TokensError> {
        self.inner.store.read_barrier().await?;
        let (_, state) = self.read()?;
        state.ok_or(TokensError::None)?.tokens().map_err(|error| TokensError::Unreadable(error.to_string()))
    }

    fn read(&self) -> Result<(Revision, Option<TokenState>), TokensError> {
        Ok(self.inner.record.read()?)
    }

    /// Reconciles flags, files and datastore at startup. Fails on conflicting flags.
    pub async fn reconcile(&self, given: &TokenFlags) -> anyhow::Result<()> {
        loop {
            match self.try_reconcile(given).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => match error.downcast_ref() {
                    Some(TokensError::Store(StoreError::NoLeader | StoreError::Unknown)) => {}
                    Some(TokensError::Store(StoreError::DiskFull { .. })) if !self.inner.store.is_sole_member() => {}
                    // The task that handles this server's removal cancels this one.
                    Some(TokensError::Store(StoreError::Excluded(_))) => std::future::pending().await,
                    _ => return Err(error),
                },
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn try_reconcile(&self, given: &TokenFlags) -> anyhow::Result<bool> {
        let store = &self.inner.store;
        store.read_barrier().await.map_err(TokensError::from)?;
        let alone = store.is_sole_member();
        let (before, found) = match self.read() {
            Err(error @ TokensError::Unreadable(_)) if alone => {
                tracing::warn!(%error, "cannot read the tokens in the datastore; replacing them with this server's token files");
                (self.inner.record.revision().map_err(TokensError::from)?, None)
            }
            read => read?,
        };
        let kept = TokenFiles::load(&self.inner.data_dir)?;
        let place = StartupContext { cluster: store.cluster(), alone, ca_der: self.inner.ca.cert_der() };
        let (state, tokens) = state::state_at_startup(found.as_ref(), &kept, given, &place)?;
        if found.as_ref() != Some(&state) {
            let written = self.inner.record.write(before, &state).await;
            if !written.map_err(TokensError::from)? {
                return Ok(false);
            }
        }
        tokens.store(&self.inner.data_dir)?;
        Ok(true)
    }

    /// Replaces tokens, for the whole cluster.
    pub(crate) async fn rotate(&self, rotation: &TokenRotation) -> Result<(), TokensError> {
        let fits = |secret: &String| {
            (1..=MAX_SECRET_LENGTH).contains(&secret.len())
                && !secret.contains(|c: char| c.is_whitespace() || c.is_control())
        };
        if ![&rotation.server, &rotation.node].into_iter().flatten().all(fits) {
            return Err(TokensError::Secret);
        }
        let store = &self.inner.store;
        store.read_barrier().await?;
        let (before, found) = self.read()?;
        let found = found.ok_or(TokensError::None)?;
        let state = state::rotated(&found, rotation, store.cluster(), self.inner.ca.cert_der(), Timestamp::now())
            .map_err(|error| TokensError::Unreadable(error.to_string()))?;
        if !self.inner.record.write(before, &state).await? {
            return Err(TokensError::Raced);
        }
        self.write_files();
        Ok(())
    }

    /// Keeps the token files up to date until `stop`, and warns when the flags no longer match.
    pub async fn watch(self, given: TokenFlags, stop: CancellationToken) {
        let store = &self.inner.store;
        loop {
            let from = store.revision() + 1;
            self.write_files();
            self.warn_if_flags_conflict(&given);
            let mut changes = match store.watch(WatchRequest { key: KEY.into(), end: None, from, prev_kv: false }) {
                Ok(changes) => changes,
                Err(WatchError::Closed) => return,
                Err(_) => continue,
            };
            match stop.run_until_cancelled(changes.next()).await {
                None | Some(Err(WatchError::Closed)) => return,
                Some(_) => {}
            }
        }
    }

    /// Warns now, while an administrator is watching, about flags that would make the next start fail.
    fn warn_if_flags_conflict(&self, given: &TokenFlags) {
        let Ok((_, Some(state))) = self.read() else { return };
        if let Some(error) = state.tokens().ok().and_then(|tokens| state::compare(&state, &tokens, given).err()) {
            tracing::warn!(%error, "the configured token no longer matches the cluster's join token; the next restart \
                will fail");
        }
    }

    fn write_files(&self) {
        let copied = match self.read() {
            Ok((_, Some(state))) => state.tokens().map_err(anyhow::Error::from),
            // This server has just joined, or the cluster ran an older version.
            Ok((_, None)) => return,
            Err(error) => Err(error.into()),
        };
        if let Err(error) = copied.and_then(|tokens| tokens.store(&self.inner.data_dir)) {
            tracing::error!(
                error = format!("{error:#}"),
                "cannot write the cluster's tokens to this server's token files"
            );
        }
    }
}

/// Rejects flags that conflict with the tokens of the cluster being joined.
pub(crate) fn check_flags(tokens: &Tokens, given: &TokenFlags) -> Result<(), state::TokenFlagConflict> {
    state::check_flags(tokens, given)
}
