//! Reconciles the cluster IP and node port allocation records with the Services, at startup and periodically. Records
//! without a Service are removed, and missing ones are created. While any Service cannot be decrypted no record is
//! removed, because it may belong to that Service.

use std::{collections::HashSet, sync::Arc, time::Duration};

use objects::status::Status;
use serde_json::Value;
use storage::{Compare, KeyValue, Op, RangeRequest, Txn};

use crate::{
    admission::Api,
    persistence::cache::store_status,
    state::{
        alloc::{ADDRESSES, PORTS, ServiceAllocations, address_key, address_record, owner_key, port_key},
        store,
    },
    support::{encoded, keys},
};

const REPAIR_INTERVAL: Duration = Duration::from_secs(180);

/// Runs until the server stops.
pub(crate) async fn run(api: Arc<Api>) {
    loop {
        tokio::select! {
            () = api.stop.cancelled() => return,
            () = tokio::time::sleep(REPAIR_INTERVAL) => {}
        }
        if let Err(error) = repair(&api).await {
            tracing::warn!(%error, "cannot repair the cluster IP and node port allocations");
        }
    }
}

fn all(api: &Api, prefix: &str) -> Result<Vec<KeyValue>, Status> {
    store::range_local(api, &RangeRequest::prefix(keys::collection(prefix, "")))
}

/// One pass. Each change is conditional on what was read, so concurrent Service writes are safe.
pub(crate) async fn repair(api: &Api) -> Result<(), Status> {
    // Read the records before the Services. A Service that is written in between has its records, and this pass ignores
    // them.
    let mut stale: Vec<KeyValue> = all(api, ADDRESSES)?.into_iter().filter(belongs_to_service).collect();
    stale.extend(all(api, PORTS)?);
    let recorded: HashSet<_> = stale.iter().map(|kv| kv.key.clone()).collect();
    let mut in_use = HashSet::new();
    let mut missing = Vec::new();
    let services = RangeRequest::prefix(keys::collection("services", ""));
    let (services, are_all) = store::range_readable(api, &services)?;
    for kv in services {
        let service = encoded::decode(&kv.value, kv.mod_revision)?;
        let held = ServiceAllocations::from_service(&service);
        for address in held.addresses {
            let key = address_key(address);
            if !recorded.contains(&key) {
                let record = address_record(address, &service)?;
                let record = api.watch_cache.encryption().encrypt(ADDRESSES, &key, &record)?.value;
                missing.push((kv.clone(), key.clone(), record));
            }
            in_use.insert(key);
        }
        for port in held.ports {
            let key = port_key(port);
            if !recorded.contains(&key) {
                missing.push((kv.clone(), key.clone(), owner_key(&service).into()));
            }
            in_use.insert(key);
        }
    }
    stale.retain(|kv| are_all && !in_use.contains(&kv.key));
    for kv in stale {
        tracing::info!(key = %String::from_utf8_lossy(&kv.key), "releasing a cluster IP or node port that no Service uses");
        let compares = vec![Compare::unchanged(kv.key.clone(), kv.mod_revision)];
        run_txn(api, compares, Op::delete(kv.key)).await?;
    }
    for (service, key, record) in missing {
        let compares = vec![Compare::unchanged(service.key, service.mod_revision), Compare::absent(key.clone())];
        run_txn(api, compares, Op::put(key, record)).await?;
    }
    Ok(())
}

/// Whether an IPAddress belongs to a Service.
fn belongs_to_service(kv: &KeyValue) -> bool {
    serde_json::from_slice::<Value>(&kv.value)
        .ok()
        .and_then(|object| Some(object.pointer("/spec/parentRef/resource")? == "services"))
        .unwrap_or(false)
}

async fn run_txn(api: &Api, compares: Vec<Compare>, op: Op) -> Result<(), Status> {
    let txn = Txn { compares, success: vec![op], ..Txn::default() };
    api.config.store.txn(txn).await.map_err(|error| store_status(&error))?;
    Ok(())
}
