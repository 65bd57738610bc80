//! Registers an APIService for every group version that this server serves itself, including CRDs. They are all local
//! and always available, and exist for clients that list them.

use std::sync::{Arc, atomic::Ordering};

use futures::{StreamExt, TryStreamExt};
use objects::{
    status::{Reason, Status},
    strategy::{Part, deletion::rfc3339},
};
use serde_json::{Value, json};

use crate::{
    admission::Api,
    persistence::{
        cache::CacheEntry,
        registry::{group_priority, resource_metrics},
    },
    state::request_scope::{RequestScope, WriteOptions},
    support::encoded::child_mut,
    tasks::writer::LoopbackWriter,
    verbs::rest::{create::create_object, delete::delete_object, update::UpdateMode},
};

const AUTOMANAGED_LABEL: &str = "kube-aggregator.kubernetes.io/automanaged";
const MAX_CONCURRENT_WRITES: usize = 32;

/// `v1.apps`, or `v1.` for the core group.
fn name_of(group: &str, version: &str) -> String {
    format!("{version}.{group}")
}

/// Creates missing APIServices, and deletes auto-managed ones that are no longer served.
pub(crate) async fn sync(api: &Arc<Api>) -> Result<(), Status> {
    let table = api.registry.table();
    let mut served: Vec<(String, String)> =
        table.rows().iter().map(|row| (row.kind.group.to_string(), row.kind.version.to_string())).collect();
    served.sort();
    served.dedup();
    if api.registry.omits_metrics_api_services.load(Ordering::Relaxed) {
        served.retain(|(group, _)| group != resource_metrics::GROUP);
    }
    let cache = api.watch_cache.kind("apiregistration.k8s.io/apiservices")?;
    api.watch_cache.linearize().await?;
    let missing: Vec<_> =
        served.iter().filter(|(group, version)| cache.get(&name_of(group, version)).is_none()).cloned().collect();
    futures::stream::iter(missing)
        .map(|(group, version)| create(api.clone(), group, version))
        .buffer_unordered(MAX_CONCURRENT_WRITES)
        .try_collect::<()>()
        .await?;
    let names: Vec<String> = served.iter().map(|(group, version)| name_of(group, version)).collect();
    // Never delete an APIService that points to an extension API server, whoever created it.
    let is_local = |entry: &CacheEntry| entry.decode().is_ok_and(|service| !service["spec"]["service"].is_object());
    let ours =
        cache.list("", |entry| entry.projection.labels.get(AUTOMANAGED_LABEL).is_some() && is_local(entry)).entries;
    for entry in ours.iter().filter(|entry| !names.iter().any(|name| **name == *entry.key)) {
        let Some(place) = request_scope(api, &entry.key) else { continue };
        match delete_object(api, &LoopbackWriter::user(), &place, &Default::default(), false, &mut Vec::new(), None)
            .await
        {
            Ok(_) => {}
            Err(status) if status.is_not_found() => {}
            Err(status) => return Err(status),
        }
    }
    Ok(())
}

fn request_scope<'p>(api: &Api, name: &'p str) -> Option<RequestScope<'p>> {
    let resource = api.registry.load().find("apiregistration.k8s.io/v1", "apiservices").cloned()?;
    Some(RequestScope { resource, namespace: "", name, subresource: "" })
}

async fn create(api: Arc<Api>, group: String, version: String) -> Result<(), Status> {
    let name = name_of(&group, &version);
    let Some(place) = request_scope(&api, &name) else { return Ok(()) };
    let custom = api.registry.load().rows().iter().any(|row| row.kind.custom && row.kind.group == group);
    let object = json!({
        "metadata": {"name": name, "labels": {AUTOMANAGED_LABEL: if custom { "true" } else { "onstart" }}},
        "spec": {
            "group": group,
            "version": version,
            "groupPriorityMinimum": group_priority(&group),
            "versionPriority": if version == "v1" { 15 } else { 9 },
        },
    });
    let options = WriteOptions { field_manager: "rk".into(), ..WriteOptions::default() };
    match create_object(&api, &LoopbackWriter::user(), &place, object, &options, &mut Vec::new()).await {
        Ok(_) => {}
        Err(status) if status.reason() == Reason::AlreadyExists => {}
        Err(status) => return Err(status),
    }
    let next = |old: &Value| {
        let mut new = old.clone();
        let condition = json!({
            "type": "Available",
            "status": "True",
            "reason": "Local",
            "message": "Local APIServices are always available",
            "lastTransitionTime": rfc3339(jiff::Timestamp::now()),
        });
        child_mut(&mut new, "status").insert("conditions".into(), json!([condition]));
        new
    };
    let service = ("apiregistration.k8s.io/v1", "apiservices", &*name);
    LoopbackWriter::new(&api).try_update(service, Part::Status, UpdateMode::Direct, next).await
}
