//! The few store operations that verbs are made of: read one object, write it if it is unchanged, remove it likewise.

use bytes::Bytes;
use objects::status::Status;
use storage::{Compare, Durability, KeyValue, Op, RangeRequest, Revision, StoreError, Txn, TxnResponse};

use crate::{
    state::{State, alloc::Extra, conversion, place::Place},
    stored::{
        cache::store_status,
        encryption::{Closed, Unreadable, remains},
        registry::Resource,
    },
};

/// How a conditional write ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Written {
    At(Revision),
    /// Somebody else wrote in between.
    Raced,
}

/// The object under a key, as this member has it.
pub(crate) fn read_local(state: &State, key: &Bytes) -> Result<Option<KeyValue>, Status> {
    let Some(kv) = stored(state, key)? else { return Ok(None) };
    let value = state.hub.encryption().open(&kv).map_err(Status::internal)?;
    Ok(Some(KeyValue { value, ..kv }))
}

fn stored(state: &State, key: &Bytes) -> Result<Option<KeyValue>, Status> {
    let range = state.config.store.range(&RangeRequest::key(key.clone())).map_err(Status::internal)?;
    Ok(range.kvs.into_iter().next())
}

/// As [`read`], for somebody who deletes the object: it need not be readable for that.
pub(crate) async fn read_to_delete(state: &State, place: &Place<'_>) -> Result<Option<KeyValue>, Status> {
    state.hub.barrier().await?;
    let Some(kv) = stored(state, &place.store_key())? else { return Ok(None) };
    let value = state.hub.encryption().open(&kv).unwrap_or_else(|_| remains(place.namespace, place.name));
    Ok(Some(KeyValue { value, ..kv }))
}

/// Objects, as this member has them. One that cannot be decrypted is left out, and named in the log.
pub(crate) fn range_local(state: &State, request: &RangeRequest) -> Result<Vec<KeyValue>, Status> {
    range_readable(state, request).map(|(found, _)| found)
}

/// As [`range_local`], and whether that is all there is.
pub(crate) fn range_readable(state: &State, request: &RangeRequest) -> Result<(Vec<KeyValue>, bool), Status> {
    let kvs = state.config.store.range(request).map_err(Status::internal)?.kvs;
    let all = kvs.len();
    let opened = kvs.into_iter().filter_map(|kv| match state.hub.encryption().open(&kv) {
        Ok(value) => Some(KeyValue { value, ..kv }),
        Err(error) => {
            tracing::error!(%error, "an object is left out");
            None
        }
    });
    let opened: Vec<KeyValue> = opened.collect();
    let is_whole = opened.len() == all;
    Ok((opened, is_whole))
}

/// The object under a key, not older than anything acknowledged before.
pub(crate) async fn read(state: &State, key: &Bytes) -> Result<Option<KeyValue>, Status> {
    state.hub.barrier().await?;
    read_local(state, key)
}

/// A conditional write of one object.
pub(crate) struct Write {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    /// Revision that the key must still be at; 0: absent.
    pub(crate) expected: Revision,
    pub(crate) durability: Durability,
}

/// Writes an object if its key is as expected, in the storage version, encrypted if its kind is.
pub(crate) async fn write(state: &State, resource: &Resource, write: Write, extra: Extra) -> Result<Written, Status> {
    let value = conversion::kept(state, resource, &write.value).await?;
    write_as_is(state, resource, Write { value, ..write }, extra).await
}

/// As [`write`], in whichever version the object is.
pub(crate) async fn write_as_is(
    state: &State,
    resource: &Resource,
    write: Write,
    extra: Extra,
) -> Result<Written, Status> {
    let encryption = state.hub.encryption();
    let extra = if extra.is_empty() { extra } else { extra.encrypted(encryption)? };
    loop {
        let Closed { value, guard } = encryption.close(resource.prefix(), &write.key, &write.value)?;
        let write_closed = Write { key: write.key.clone(), value, ..write };
        let Some(guard) = guard else { return put(state, resource, write_closed, extra).await };
        let mut guarded = extra.clone();
        guarded.compares.push(guard.clone());
        let done = put(state, resource, write_closed, guarded).await?;
        if done == Written::Raced {
            // Perhaps the cluster's keys were, and not the object.
            state.hub.barrier().await?;
            if encryption.has_moved_on(resource.prefix(), &guard)? {
                continue;
            }
        }
        return Ok(done);
    }
}

async fn put(state: &State, resource: &Resource, write: Write, extra: Extra) -> Result<Written, Status> {
    let Write { key, value, expected, durability } = write;
    let mut compares = extra.compares;
    compares.push(Compare::unchanged(key.clone(), expected));
    let mut success = extra.ops;
    if resource.prefix() == "events" {
        return write_event(state, key, value, compares).await;
    }
    success.push(Op::put(key, value));
    run(state, Txn { compares, success, failure: Vec::new(), durability }).await
}

/// Events go with the lease of their time.
async fn write_event(state: &State, key: Bytes, value: Bytes, compares: Vec<Compare>) -> Result<Written, Status> {
    let txn = |lease| Txn {
        compares: compares.clone(),
        success: vec![Op::Put { key: key.clone(), value: value.clone(), lease, prev_kv: false }],
        ..Txn::default()
    };
    let lease = state.event_leases.current().await?;
    match state.config.store.txn(txn(lease)).await {
        // The store was restored from an earlier state, or its lease was ended by hand.
        Err(StoreError::LeaseNotFound(lost)) => {
            state.event_leases.forget(lost).await;
            run(state, txn(state.event_leases.current().await?)).await
        }
        done => Ok(written(&done.map_err(|error| store_status(&error))?)),
    }
}

/// Removes the key if it is still at revision `expected`.
pub(crate) async fn remove(state: &State, key: Bytes, expected: Revision, extra: Extra) -> Result<Written, Status> {
    let mut success = extra.ops;
    success.push(Op::delete(key.clone()));
    let txn = Txn { compares: vec![Compare::unchanged(key, expected)], success, ..Txn::default() };
    run(state, txn).await
}

/// Why the object under a key cannot be read, if there is one and it cannot.
pub(crate) async fn unreadable(state: &State, key: &Bytes) -> Result<Option<Unreadable>, Status> {
    state.hub.barrier().await?;
    Ok(stored(state, key)?.and_then(|kv| state.hub.encryption().open(&kv).err()))
}

/// Removes what no key of this server opens, for somebody who knows what is to be there.
pub(crate) async fn remove_unreadable(state: &State, key: &Bytes) -> Result<(), Status> {
    state.hub.barrier().await?;
    let Some(kv) = stored(state, key)? else { return Ok(()) };
    let Err(error) = state.hub.encryption().open(&kv) else { return Ok(()) };
    tracing::warn!(%error, "an object of the server's own is made anew");
    // Whoever was quicker has seen to it.
    remove(state, kv.key, kv.mod_revision, Extra::default()).await.map(drop)
}

/// What was written is there for whoever asks next, also for those who decide by the caches who may do what.
async fn run(state: &State, txn: Txn) -> Result<Written, Status> {
    let synced = txn.durability == Durability::Synced;
    let done = written(&state.config.store.txn(txn).await.map_err(|error| store_status(&error))?);
    if let Written::At(revision) = done
        && synced
        && let Err(status) = state.hub.wait_for(revision).await
    {
        tracing::debug!(%status, revision, "the caches are behind a write that is acknowledged");
    }
    Ok(done)
}

fn written(done: &TxnResponse) -> Written {
    if done.succeeded { Written::At(done.revision) } else { Written::Raced }
}
