//! Marks the records of replicated volumes after a restore of the datastore, before the API serves them. Their nodes
//! then repair them from the disks ([`objects::replicated_volumes::Recovery`]).

use std::sync::Arc;

use objects::replicated_volumes::{RECORD, Replication};
use objects::{status::Status, strategy::Part};
use serde_json::Value;

use crate::{admission::Api, tasks::writer::LoopbackWriter, verbs::rest::update::UpdateMode};

const VOLUMES: &str = "persistentvolumes";

/// Marks each record that was last written before a restore. An interrupted run therefore continues at the next start.
pub(super) async fn mark(api: &Arc<Api>) -> Result<(), Status> {
    let Some(last_restored) = api.config.store.revision().checked_sub(storage::archive::SKIPPED_REVISIONS) else {
        return Ok(());
    };
    let volumes = api.watch_cache.kind(VOLUMES)?.list("", |_| true).entries;
    let writer = LoopbackWriter::new(api);

    for volume in volumes.iter().filter(|volume| volume.revision <= last_restored && !volume.undecryptable) {
        if record(&volume.decode()?).is_some() {
            // Admission webhooks do not run yet.
            writer.try_update(("v1", VOLUMES, volume.name()), Part::Main, UpdateMode::Direct, marked).await?;
        }
    }
    Ok(())
}

fn record(volume: &Value) -> Option<Replication> {
    Replication::parse(volume["metadata"]["annotations"][RECORD].as_str()?)
}

pub(super) fn marked(volume: &Value) -> Value {
    let mut new = volume.clone();
    if let Some(record) = record(volume) {
        new["metadata"]["annotations"][RECORD] = record.restored().to_json().into();
    }
    new
}
