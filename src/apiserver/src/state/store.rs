//! The store operations that verbs are built from: read one object, and write or delete it if it is unchanged.

use bytes::Bytes;
use objects::status::Status;
use storage::{Compare, Durability, KeyValue, Op, RangeRequest, Revision, StoreError, Txn, TxnResponse};

use crate::{
    persistence::{
        cache::request_status,
        encryption::{DecryptError, EncryptedValue, name_only_stub},
        registry::Resource,
    },
    state::{ServerState, alloc::ExtraTxnOps, conversion, request_scope::RequestScope},
};

/// The outcome of a conditional write.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WriteOutcome {
    At(Revision),
    /// Another write came in between.
    Conflict,
}

/// Reads an object from this member's store, without a read barrier.
pub(crate) fn read_local(state: &ServerState, key: &Bytes) -> Result<Option<KeyValue>, Status> {
    let Some(kv) = stored(state, key)? else { return Ok(None) };
    let value = state.watch_cache.encryption().decrypt(&kv).map_err(Status::internal)?;
    Ok(Some(KeyValue { value, ..kv }))
}

fn stored(state: &ServerState, key: &Bytes) -> Result<Option<KeyValue>, Status> {
    let range = state.config.store.range(&RangeRequest::key(key.clone())).map_err(Status::internal)?;
    Ok(range.kvs.into_iter().next())
}

/// Like [`read`], for a delete, which also works on an undecryptable object.
pub(crate) async fn read_for_delete(state: &ServerState, scope: &RequestScope<'_>) -> Result<Option<KeyValue>, Status> {
    state.watch_cache.barrier().await?;
    let Some(kv) = stored(state, &scope.store_key())? else { return Ok(None) };
    let value =
        state.watch_cache.encryption().decrypt(&kv).unwrap_or_else(|_| name_only_stub(scope.namespace, scope.name));
    Ok(Some(KeyValue { value, ..kv }))
}

/// Reads objects from this member's store. An undecryptable object is logged and omitted.
pub(crate) fn range_local(state: &ServerState, request: &RangeRequest) -> Result<Vec<KeyValue>, Status> {
    range_readable(state, request).map(|(found, _)| found)
}

/// Like [`range_local`], and also returns whether no object was omitted.
pub(crate) fn range_readable(state: &ServerState, request: &RangeRequest) -> Result<(Vec<KeyValue>, bool), Status> {
    let kvs = state.config.store.range(request).map_err(Status::internal)?.kvs;
    let all = kvs.len();
    let opened = kvs.into_iter().filter_map(|kv| match state.watch_cache.encryption().decrypt(&kv) {
        Ok(value) => Some(KeyValue { value, ..kv }),
        Err(error) => {
            tracing::error!(%error, "cannot decrypt object; omitting it from the result");
            None
        }
    });
    let opened: Vec<KeyValue> = opened.collect();
    let is_whole = opened.len() == all;
    Ok((opened, is_whole))
}

/// Reads an object linearizably.
pub(crate) async fn read(state: &ServerState, key: &Bytes) -> Result<Option<KeyValue>, Status> {
    state.watch_cache.barrier().await?;
    read_local(state, key)
}

/// A conditional write of one object.
pub(crate) struct ConditionalWrite {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    /// The revision that the key must still have; 0 means that it must not exist.
    pub(crate) expected: Revision,
    pub(crate) durability: Durability,
}

/// Writes an object if its key has the expected revision. Converts it to the storage version and encrypts it if
/// configured.
pub(crate) async fn write(
    state: &ServerState,
    resource: &Resource,
    write: ConditionalWrite,
    extra: ExtraTxnOps,
) -> Result<WriteOutcome, Status> {
    let value = conversion::to_storage_version(state, resource, &write.value).await?;
    write_as_is(state, resource, ConditionalWrite { value, ..write }, extra).await
}

/// Like [`write`], without conversion.
pub(crate) async fn write_as_is(
    state: &ServerState,
    resource: &Resource,
    write: ConditionalWrite,
    extra: ExtraTxnOps,
) -> Result<WriteOutcome, Status> {
    let encryption = state.watch_cache.encryption();
    let extra = if extra.is_empty() { extra } else { extra.encrypted(encryption)? };
    loop {
        let EncryptedValue { value, guard } = encryption.encrypt(resource.prefix(), &write.key, &write.value)?;
        let write_encrypted = ConditionalWrite { key: write.key.clone(), value, ..write };
        let Some(guard) = guard else { return put(state, resource, write_encrypted, extra).await };
        let mut guarded = extra.clone();
        guarded.compares.push(guard.clone());
        let done = put(state, resource, write_encrypted, guarded).await?;
        if done == WriteOutcome::Conflict {
            // The conflict may have been on the encryption key record instead of the object.
            state.watch_cache.barrier().await?;
            if encryption.is_guard_outdated(resource.prefix(), &guard)? {
                continue;
            }
        }
        return Ok(done);
    }
}

async fn put(
    state: &ServerState,
    resource: &Resource,
    write: ConditionalWrite,
    extra: ExtraTxnOps,
) -> Result<WriteOutcome, Status> {
    let ConditionalWrite { key, value, expected, durability } = write;
    let mut compares = extra.compares;
    compares.push(Compare::unchanged(key.clone(), expected));
    let mut success = extra.ops;
    if resource.prefix() == "events" {
        return write_event(state, key, value, compares).await;
    }
    success.push(Op::put(key, value));
    run(state, Txn { compares, success, failure: Vec::new(), durability }).await
}

/// Writes an Event with the current TTL lease.
async fn write_event(
    state: &ServerState,
    key: Bytes,
    value: Bytes,
    compares: Vec<Compare>,
) -> Result<WriteOutcome, Status> {
    let txn = |lease| Txn {
        compares: compares.clone(),
        success: vec![Op::Put { key: key.clone(), value: value.clone(), lease, prev_kv: false }],
        ..Txn::default()
    };
    let lease = state.event_leases.current().await?;
    match state.config.store.txn(txn(lease)).await {
        // The store was restored from an older snapshot, or the lease was revoked manually.
        Err(StoreError::LeaseNotFound(lost)) => {
            state.event_leases.forget(lost).await;
            run(state, txn(state.event_leases.current().await?)).await
        }
        done => Ok(written(&done.map_err(|error| request_status(&state.config.store, &error))?)),
    }
}

/// Removes the key if it is still at revision `expected`.
pub(crate) async fn remove(
    state: &ServerState,
    key: Bytes,
    expected: Revision,
    extra: ExtraTxnOps,
) -> Result<WriteOutcome, Status> {
    let mut success = extra.ops;
    success.push(Op::delete(key.clone()));
    let txn = Txn { compares: vec![Compare::unchanged(key, expected)], success, ..Txn::default() };
    run(state, txn).await
}

/// The decryption error of the object under a key, if it exists and cannot be decrypted.
pub(crate) async fn unreadable(state: &ServerState, key: &Bytes) -> Result<Option<DecryptError>, Status> {
    state.watch_cache.barrier().await?;
    Ok(stored(state, key)?.and_then(|kv| state.watch_cache.encryption().decrypt(&kv).err()))
}

/// Deletes an object that no key can decrypt, so that the caller can recreate it.
pub(crate) async fn remove_unreadable(state: &ServerState, key: &Bytes) -> Result<(), Status> {
    state.watch_cache.barrier().await?;
    let Some(kv) = stored(state, key)? else { return Ok(()) };
    let Err(error) = state.watch_cache.encryption().decrypt(&kv) else { return Ok(()) };
    tracing::warn!(%error, "cannot decrypt a system object; deleting and recreating it");
    // On a conflict, another server has already done this.
    remove(state, kv.key, kv.mod_revision, ExtraTxnOps::default()).await.map(drop)
}

/// Commits the transaction and waits for the caches, so that the next request sees the write, also in authorization.
async fn run(state: &ServerState, txn: Txn) -> Result<WriteOutcome, Status> {
    let synced = txn.durability == Durability::Synced;
    let done =
        written(&state.config.store.txn(txn).await.map_err(|error| request_status(&state.config.store, &error))?);
    if let WriteOutcome::At(revision) = done
        && synced
        && let Err(status) = state.watch_cache.wait_for(revision).await
    {
        tracing::debug!(%status, revision, "the watch cache has not caught up with an acknowledged write");
    }
    Ok(done)
}

fn written(done: &TxnResponse) -> WriteOutcome {
    if done.succeeded { WriteOutcome::At(done.revision) } else { WriteOutcome::Conflict }
}
