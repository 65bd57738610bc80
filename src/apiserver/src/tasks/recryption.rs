//! Writes anew what is not stored as it is to be: everything after an upgrade, after a rotation of the keys, with another
//! configuration. Done by the store's leader, a page at a time; whoever leads next looks at everything again, and finds
//! what is left. Nothing else reads the store for this: afterwards the task sleeps until the record of the keys changes.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{StreamExt, TryStreamExt, stream};
use objects::status::Status;
use storage::{Compare, KeyValue, Op, RangeRequest, Txn, WatchError, WatchRequest, prefix_end};

use crate::{
    admission::Api,
    plain::{body::BoxError, keys},
    stored::{
        cache::store_status,
        encryption::{Closed, KEYS_RECORD},
    },
};

/// Objects that are read together.
const PAGE: usize = 64;
/// Of them, how many are written at the same time: requests come between.
const SIDE_BY_SIDE: usize = 8;
/// Between tries while not all servers can read what is to be written.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LAST_PAUSE: Duration = Duration::from_secs(60);

/// Keeps everything as it is to be, until the server stops.
pub(crate) async fn run(api: Arc<Api>) {
    if !api.hub.encryption().has_keeper() {
        return;
    }
    let mut pause = FIRST_PAUSE;
    let mut told = String::new();
    loop {
        // Opened before what it watches is read.
        let request = WatchRequest { key: KEYS_RECORD.into(), end: None, from: 0, prev_kv: false };
        let Ok(mut record) = api.config.store.watch(request) else { return };
        let done = once(&api).await;
        if let Err(error) = &done {
            let text = error.to_string();
            if text != told {
                tracing::warn!(error = %text, "not everything is encrypted as it is to be yet; trying again");
                told = text;
            }
        }
        let again = async {
            match done {
                Ok(()) => std::future::pending().await,
                Err(_) => tokio::time::sleep(pause).await,
            }
        };
        tokio::select! {
            () = api.stop.cancelled() => return,
            changed = record.next() => {
                if matches!(changed, Err(WatchError::Closed)) {
                    return;
                }
                pause = FIRST_PAUSE;
            }
            () = again => pause = (pause * 2).min(LAST_PAUSE),
        }
    }
}

/// How many objects no key of this server opens. Reads all that is stored, for somebody who asks.
pub(crate) async fn unreadable(api: &Api) -> Result<usize, Status> {
    let mut request = RangeRequest { limit: PAGE, ..RangeRequest::prefix(keys::ROOT) };
    let mut found = 0;
    loop {
        let range = api.config.store.range(&request).map_err(Status::internal)?;
        found += range.kvs.iter().filter(|kv| api.hub.encryption().open(kv).is_err()).count();
        match range.kvs.last() {
            Some(last) if range.more => request.key = [&last.key[..], b"\0"].concat().into(),
            _ => return Ok(found),
        }
        // Requests come between.
        tokio::task::yield_now().await;
    }
}

/// One pass over all that is to be encrypted, or is not to be any more.
async fn once(api: &Api) -> Result<(), BoxError> {
    let encryption = api.hub.encryption();
    if !encryption.has_keeper() {
        return Ok(());
    }
    encryption.agree().await?;
    api.hub.barrier().await?;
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
            written += kind(api, &prefix).await?;
        }
    }
    if written > 0 {
        tracing::info!(objects = written, "stored objects are encrypted as they are to be");
    }
    encryption.settle(revision).await
}

/// All objects under a prefix; says how many were written.
async fn kind(api: &Api, prefix: &str) -> Result<usize, Status> {
    let collection = keys::collection(prefix, "");
    let end = Some(prefix_end(collection.as_bytes()));
    let mut request = RangeRequest { key: collection.into(), end, limit: PAGE, ..RangeRequest::default() };
    let mut written = 0;
    loop {
        let range = api.config.store.range(&request).map_err(Status::internal)?;
        let last = range.kvs.last().map(|kv| kv.key.clone());
        let writes = stream::iter(range.kvs).map(|kv| one(api, prefix, kv)).buffer_unordered(SIDE_BY_SIDE);
        written += writes.try_fold(0, async |sum, wrote| Ok(sum + usize::from(wrote))).await?;
        match last {
            Some(last) if range.more => request.key = [&last[..], b"\0"].concat().into(),
            _ => return Ok(written),
        }
        // Requests come between, also where nothing is to be written.
        tokio::task::yield_now().await;
    }
}

/// Writes one object anew, if it is still what was read: whoever has written it meanwhile did so as it is to be.
async fn one(api: &Api, prefix: &str, kv: KeyValue) -> Result<bool, Status> {
    let encryption = api.hub.encryption();
    if !encryption.is_due(prefix, &kv)? {
        return Ok(false);
    }
    let value = match encryption.open(&kv) {
        Ok(value) => value,
        Err(error) => {
            tracing::error!(%error, "an object stays as it is");
            return Ok(false);
        }
    };
    let Closed { value, guard } = encryption.close(prefix, &kv.key, &value)?;
    let compares = std::iter::once(Compare::unchanged(kv.key.clone(), kv.mod_revision)).chain(guard).collect();
    // Its lease stays.
    let success = vec![Op::Update { key: kv.key, value: Some(value), lease: None, prev_kv: false }];
    let done = api.config.store.txn(Txn { compares, success, ..Txn::default() }).await;
    Ok(done.map_err(|error| store_status(&error))?.succeeded)
}
