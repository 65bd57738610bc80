//! APIService objects for every group version that this server itself serves, custom ones included. All are local and
//! available; they are there for clients that look.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use objects::{
    status::{Reason, Status},
    strategy::{Part, deletion::rfc3339},
};
use serde_json::{Value, json};

use crate::{
    admission::Api,
    plain::encoded::child_mut,
    state::place::{Place, WriteOptions},
    stored::{cache::Entry, registry::group_priority},
    tasks::writer::Writer,
    verbs::rest::{create::create_object, delete::delete_object, update::Mode},
};

const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";
const SIDE_BY_SIDE: usize = 32;

/// `v1.apps`, or `v1.` for the core group.
fn name_of(group: &str, version: &str) -> String {
    format!("{version}.{group}")
}

/// Creates what is missing and deletes what was ours and is no longer served.
pub(crate) async fn sync(api: &Arc<Api>) -> Result<(), Status> {
    let table = api.registry.table();
    let mut served: Vec<(String, String)> =
        table.rows().iter().map(|row| (row.kind.group.to_string(), row.kind.version.to_string())).collect();
    served.sort();
    served.dedup();
    let cache = api.hub.kind("apiregistration.k8s.io/apiservices")?;
    api.hub.linearize().await?;
    let missing: Vec<_> =
        served.iter().filter(|(group, version)| cache.get(&name_of(group, version)).is_none()).cloned().collect();
    futures::stream::iter(missing)
        .map(|(group, version)| create(api.clone(), group, version))
        .buffer_unordered(SIDE_BY_SIDE)
        .try_collect::<()>()
        .await?;
    let names: Vec<String> = served.iter().map(|(group, version)| name_of(group, version)).collect();
    // One that names somebody else is his, whoever made it.
    let is_local = |entry: &Entry| entry.decode().is_ok_and(|service| !service["spec"]["service"].is_object());
    let ours = cache.list("", |entry| entry.projection.labels.contains_key(MANAGED) && is_local(entry)).entries;
    for entry in ours.iter().filter(|entry| !names.iter().any(|name| **name == *entry.key)) {
        let Some(place) = place(api, &entry.key) else { continue };
        match delete_object(api, &Writer::user(), &place, &Default::default(), false, &mut Vec::new(), None).await {
            Ok(_) => {}
            Err(status) if status.is_not_found() => {}
            Err(status) => return Err(status),
        }
    }
    Ok(())
}

fn place<'p>(api: &Api, name: &'p str) -> Option<Place<'p>> {
    let resource = api.registry.load().find("apiregistration.k8s.io/v1", "apiservices").cloned()?;
    Some(Place { resource, namespace: "", name, subresource: "" })
}

async fn create(api: Arc<Api>, group: String, version: String) -> Result<(), Status> {
    let name = name_of(&group, &version);
    let Some(place) = place(&api, &name) else { return Ok(()) };
    let custom = api.registry.load().rows().iter().any(|row| row.kind.custom && row.kind.group == group);
    let object = json!({
        "metadata": {"name": name, "labels": {MANAGED: if custom { "true" } else { "onstart" }}},
        "spec": {
            "group": group,
            "version": version,
            "groupPriorityMinimum": group_priority(&group),
            "versionPriority": if version == "v1" { 15 } else { 9 },
        },
    });
    let options = WriteOptions { field_manager: "rk".into(), ..WriteOptions::default() };
    match create_object(&api, &Writer::user(), &place, object, &options, &mut Vec::new()).await {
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
    Writer::new(&api).keep(service, Part::Status, Mode::Direct, next).await
}
