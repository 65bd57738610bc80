//! Re-encrypts stored objects that do not match the current encryption settings, after an upgrade, a key rotation or a
//! configuration change. The leader does this one page at a time; a new leader starts over and finds what remains.
//! After a full pass the task sleeps until the key record changes.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use egress::backoff::Backoff;
use futures::{StreamExt, TryStreamExt, stream};
use objects::status::Status;
use storage::{Compare, KeyValue, Op, RangeRequest, Txn, WatchError, WatchRequest, prefix_end};

use crate::{
    admission::Api,
    persistence::{
        cache::store_status,
        encryption::{EncryptedValue, KEYS_RECORD},
    },
    support::{body::BoxError, keys},
};

/// The number of objects that are read at once.
const PAGE_SIZE: usize = 64;
/// Concurrent writes, kept low so that requests are not starved.
const MAX_CONCURRENT_WRITES: usize = 8;
/// The back-off while some server cannot decrypt with the new keys.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// Runs until the server stops.
pub(crate) async fn run(api: Arc<Api>) {
    if !api.watch_cache.encryption().has_managed_keys() {
        return;
    }
    let mut backoff = Backoff::without_jitter(INITIAL_BACKOFF, MAX_BACKOFF);
    let mut last_error = String::new();
    loop {
        // Start the watch before reading, so that no change is missed.
        let request = WatchRequest { key: KEYS_RECORD.into(), end: None, from: 0, prev_kv: false };
        let Ok(mut record) = api.config.store.watch(request) else { return };
        let done = reencrypt_all(&api).await;
        if let Err(error) = &done {
            let text = error.to_string();
            if text != last_error {
                tracing::warn!(error = %text, "re-encryption of stored objects is incomplete; retrying");
                last_error = text;
            }
        }
        tokio::select! {
            () = api.stop.cancelled() => return,
            changed = record.next() => {
                if matches!(changed, Err(WatchError::Closed)) {
                    return;
                }
                backoff.reset();
            }
            () = backoff.sleep(), if done.is_err() => {}
        }
    }
}

/// Counts the objects that this server cannot decrypt. Scans the whole store, so it runs only on request.
pub(crate) async fn count_undecryptable(api: &Api) -> Result<usize, Status> {
    let mut request = RangeRequest { limit: PAGE_SIZE, ..RangeRequest::prefix(keys::ROOT) };
    let mut found = 0;
    loop {
        let range = api.config.store.range(&request).map_err(Status::internal)?;
        found += range.kvs.iter().filter(|kv| api.watch_cache.encryption().decrypt(kv).is_err()).count();
        match range.kvs.last() {
            Some(last) if range.more => request.key = [&last.key[..], b"\0"].concat().into(),
            _ => return Ok(found),
        }
        // Let requests run.
        tokio::task::yield_now().await;
    }
}

/// One pass over all resources that must be encrypted or decrypted.
async fn reencrypt_all(api: &Api) -> Result<(), BoxError> {
    let encryption = api.watch_cache.encryption();
    if !encryption.has_managed_keys() {
        return Ok(());
    }
    encryption.wait_for_key_agreement().await?;
    api.watch_cache.barrier().await?;
    encryption.refresh()?;
    let revision = encryption.revision()?;
    let prefixes: BTreeSet<Box<str>> = {
        let table = api.registry.table();
        let stored = table.rows().iter().filter(|row| row.kind.is_stored());
        stored.map(|row| row.prefix().into()).collect()
    };
    let mut written = 0;
    for prefix in prefixes {
        if encryption.has_rule(&prefix)? {
            written += reencrypt_kind(api, &prefix).await?;
        }
    }
    if written > 0 {
        tracing::info!(objects = written, "re-encrypted stored objects");
    }
    encryption.finish_rotation(revision).await
}

/// Re-encrypts all objects under a prefix and returns the number written.
async fn reencrypt_kind(api: &Api, prefix: &str) -> Result<usize, Status> {
    let collection = keys::collection(prefix, "");
    let end = Some(prefix_end(collection.as_bytes()));
    let mut request = RangeRequest { key: collection.into(), end, limit: PAGE_SIZE, ..RangeRequest::default() };
    let mut written = 0;
    loop {
        let range = api.config.store.range(&request).map_err(Status::internal)?;
        let last = range.kvs.last().map(|kv| kv.key.clone());
        let writes =
            stream::iter(range.kvs).map(|kv| reencrypt_object(api, prefix, kv)).buffer_unordered(MAX_CONCURRENT_WRITES);
        written += writes.try_fold(0, async |sum, wrote| Ok(sum + usize::from(wrote))).await?;
        match last {
            Some(last) if range.more => request.key = [&last[..], b"\0"].concat().into(),
            _ => return Ok(written),
        }
        // Let requests run, even if nothing was written.
        tokio::task::yield_now().await;
    }
}

/// Re-encrypts one object if it is unchanged. A concurrent write has already used the current key.
async fn reencrypt_object(api: &Api, prefix: &str, kv: KeyValue) -> Result<bool, Status> {
    let encryption = api.watch_cache.encryption();
    if !encryption.needs_reencryption(prefix, &kv)? {
        return Ok(false);
    }
    let value = match encryption.decrypt(&kv) {
        Ok(value) => value,
        Err(error) => {
            tracing::error!(%error, "cannot decrypt object; skipping re-encryption");
            return Ok(false);
        }
    };
    let EncryptedValue { value, guard } = encryption.encrypt(prefix, &kv.key, &value)?;
    let compares = std::iter::once(Compare::unchanged(kv.key.clone(), kv.mod_revision)).chain(guard).collect();
    // `Op::Update` keeps the object's lease.
    let success = vec![Op::Update { key: kv.key, value: Some(value), lease: None, prev_kv: false }];
    let done = api.config.store.txn(Txn { compares, success, ..Txn::default() }).await;
    Ok(done.map_err(|error| store_status(&error))?.succeeded)
}
