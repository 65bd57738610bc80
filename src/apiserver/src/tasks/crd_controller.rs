//! The CRD controllers. Every server syncs its registry with the stored CRDs, and the leader sets their NamesAccepted
//! and Established conditions.

use std::{collections::HashSet, sync::Arc};

use jiff::Timestamp;
use objects::{
    status::Status,
    strategy::{
        Part,
        deletion::rfc3339,
        extensions::approval::{self, Approval},
    },
};
use serde_json::{Value, json};

use crate::{
    admission::Api,
    persistence::crd::registrar::{self, PREFIX, condition, definitions, has_invalid_ca_bundle, is_true, outline},
    support::encoded::{child_mut, is_terminating, meta_str},
    tasks::writer::LoopbackWriter,
    verbs::rest::update::UpdateMode,
};

/// The names that CRDs reserve in the cluster: plurals, singulars, short names and kinds.
type ReservedNames = HashSet<(String, String)>;

/// Keeps the registry in sync until the server stops. Runs on every server.
pub(crate) async fn run_registry_sync(api: Arc<Api>) {
    let mut changes = match api.watch_cache.kind(PREFIX) {
        Ok(cache) => cache.changes(),
        Err(error) => return tracing::error!(%error, "cannot watch custom resource definitions"),
    };
    loop {
        let aggregated = registrar::aggregated_services(&api.watch_cache);
        warn_on_error("cannot read the custom resource definitions", registrar::sync(&api.watch_cache, &api.registry));
        tokio::select! {
            () = api.stop.cancelled() => return,
            () = registrar::aggregated_services_changed(&api.watch_cache, aggregated) => {}
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

/// Maintains the status of CRDs. Runs on the leader.
pub(crate) async fn run_status_sync(api: Arc<Api>) {
    let mut changes = match api.watch_cache.kind(PREFIX) {
        Ok(cache) => cache.changes(),
        Err(error) => return tracing::error!(%error, "cannot watch custom resource definitions"),
    };
    loop {
        let aggregated = registrar::aggregated_services(&api.watch_cache);
        warn_on_error("cannot write the status of a custom resource definition", sync_all_statuses(&api).await);
        tokio::select! {
            () = api.stop.cancelled() => return,
            () = registrar::aggregated_services_changed(&api.watch_cache, aggregated) => {}
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

fn warn_on_error(what: &str, outcome: Result<(), Status>) {
    if let Err(error) = outcome {
        tracing::warn!(%error, "{what}");
    }
}

/// Updates every CRD whose status is outdated.
async fn sync_all_statuses(api: &Arc<Api>) -> Result<(), Status> {
    let mut taken: ReservedNames = objects::kinds::KINDS
        .iter()
        .flat_map(|kind| {
            let group = kind.group.to_string();
            [(group.clone(), kind.plural.to_string()), (group, kind.kind.to_string())]
        })
        .collect();
    let mut outcome = Ok(());
    let entries = definitions(&api.watch_cache)?;
    // CRDs whose names are already accepted keep them.
    let (accepted, aggregated): (Vec<_>, Vec<_>) = entries
        .iter()
        .filter_map(|entry| outline(entry).ok())
        .partition(|definition| is_true(definition, "NamesAccepted"));
    for definition in accepted.into_iter().chain(aggregated) {
        let conflict = reserve_names(&definition, &mut taken);
        let desired = status(&definition, conflict);
        if definition.get("status") != Some(&desired) {
            // A failed write does not block the other CRDs.
            outcome = outcome.and(write(api, &definition, desired).await);
        }
    }
    registrar::sync(&api.watch_cache, &api.registry)?;
    crate::tasks::api_services::sync(api).await?;
    outcome
}

/// A name that is already in use, and the reason that identifies the CRD's field.
#[derive(Debug, PartialEq, Eq)]
struct NameConflict {
    reason: &'static str,
    name: String,
}

/// Reserves a CRD's names, or returns a conflict. As upstream, that is the last one found.
fn reserve_names(definition: &Value, taken: &mut ReservedNames) -> Option<NameConflict> {
    let group = definition.pointer("/spec/group").and_then(Value::as_str).unwrap_or_default();
    let names = definition.pointer("/spec/names").unwrap_or(&Value::Null);
    let named = |field: &str| names[field].as_str().into_iter();
    let short = names["shortNames"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let plural = named("plural").map(|name| ("PluralConflict", name));
    let desired = plural
        .chain(named("singular").map(|name| ("SingularConflict", name)))
        .chain(short.map(|name| ("ShortNamesConflict", name)))
        .chain(named("kind").map(|name| ("KindConflict", name)))
        .chain(named("listKind").map(|name| ("ListKindConflict", name)));
    let desired: Vec<(&'static str, &str)> = desired.filter(|(_, name)| !name.is_empty()).collect();
    let key = |name: &str| (group.to_owned(), name.to_owned());
    if let Some(&(reason, name)) = desired.iter().rfind(|(_, name)| taken.contains(&key(name))) {
        return Some(NameConflict { reason, name: name.to_owned() });
    }
    taken.extend(desired.iter().map(|(_, name)| key(name)));
    None
}

/// The desired status of a CRD.
fn status(definition: &Value, conflict: Option<NameConflict>) -> Value {
    let mut status = definition.get("status").cloned().unwrap_or_else(|| json!({}));
    let names = definition.pointer("/spec/names").cloned().unwrap_or_else(|| json!({}));
    let stored = definition.pointer("/spec/versions").and_then(Value::as_array).into_iter().flatten();
    let stored = stored.filter(|v| v["storage"] == true).filter_map(|v| v["name"].as_str());
    let mut versions: Vec<Value> = status["storedVersions"].as_array().cloned().unwrap_or_default();
    for version in stored {
        if !versions.iter().any(|known| known == version) {
            versions.push(version.into());
        }
    }
    status["storedVersions"] = Value::Array(versions);
    match conflict {
        Some(NameConflict { reason, name }) => {
            let message = format!("\"{name}\" is already in use");
            set_condition(&mut status, "NamesAccepted", false, reason, &message);
            if condition(definition, "Established").is_none() {
                set_condition(&mut status, "Established", false, "NotAccepted", "not all names are accepted");
            }
            if status.get("acceptedNames").is_none() {
                status["acceptedNames"] = json!({"plural": "", "kind": ""});
            }
        }
        None => {
            status["acceptedNames"] = names;
            set_condition(&mut status, "NamesAccepted", true, "NoConflicts", "no conflicts found");
            if !is_true(definition, "Established") && has_invalid_ca_bundle(definition) {
                let message = "The conversion webhook CABundle is invalid";
                set_condition(&mut status, "Established", false, "InvalidCABundle", message);
            } else {
                set_condition(
                    &mut status,
                    "Established",
                    true,
                    "InitialNamesAccepted",
                    "the initial names have been accepted",
                );
            }
        }
    }
    let group = definition.pointer("/spec/group").and_then(Value::as_str).unwrap_or_default();
    let annotation = definition["metadata"]["annotations"][approval::ANNOTATION].as_str().unwrap_or_default();
    if let Some(Approval { holds, reason, message }) = approval::approval(group, annotation) {
        set_condition(&mut status, approval::CONDITION, holds, reason, &message);
    }
    status
}

/// Sets a condition. Its transition time changes only with its status.
pub(super) fn set_condition(status: &mut Value, kind: &str, holds: bool, reason: &str, message: &str) {
    let holds = if holds { "True" } else { "False" };
    if !status["conditions"].is_array() {
        status["conditions"] = json!([]);
    }
    let Some(conditions) = status["conditions"].as_array_mut() else { return };
    let desired = |time: Value| json!({"type": kind, "status": holds, "reason": reason, "message": message, "lastTransitionTime": time});
    match conditions.iter_mut().find(|condition| condition["type"] == kind) {
        Some(known) if known["status"] == holds => {
            let time = known["lastTransitionTime"].clone();
            let observed = known.get("observedGeneration").cloned();
            *known = desired(time);
            if let Some(observed) = observed {
                known["observedGeneration"] = observed;
            }
        }
        Some(known) => *known = desired(rfc3339(Timestamp::now()).into()),
        None => conditions.push(desired(rfc3339(Timestamp::now()).into())),
    }
}

async fn write(api: &Arc<Api>, definition: &Value, desired: Value) -> Result<(), Status> {
    if is_terminating(definition) {
        return Ok(());
    }
    let next = |old: &Value| {
        let mut new = old.clone();
        child_mut(&mut new, "status");
        new["status"] = desired.clone();
        new
    };
    let place = ("apiextensions.k8s.io/v1", "customresourcedefinitions", meta_str(definition, "name"));
    LoopbackWriter::new(api).try_update(place, Part::Status, UpdateMode::Plain, next).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::persistence::crd::registrar::CrdOutline;

    fn definition(kind: &str) -> Value {
        json!({"metadata": {"name": "as.g"}, "spec": {"group": "g", "names": {"plural": "as", "kind": kind},
            "versions": [{"name": "v1", "storage": true, "served": true}]}})
    }

    #[test]
    fn rejects_a_name_that_is_already_in_use() {
        let mut taken = ReservedNames::new();
        assert_eq!(reserve_names(&definition("A"), &mut taken), None);
        let conflict = |reason, name: &str| Some(NameConflict { reason, name: name.to_owned() });
        assert_eq!(reserve_names(&definition("B"), &mut taken), conflict("PluralConflict", "as"));
        assert_eq!(reserve_names(&definition("A"), &mut taken), conflict("KindConflict", "A"));
    }

    #[test]
    fn crd_is_not_established_until_its_ca_bundle_is_valid() {
        let mut object = definition("A");
        object["spec"]["conversion"] =
            json!({"strategy": "Webhook", "webhook": {"clientConfig": {"caBundle": "Cg=="}}});
        let waiting = json!({"status": status(&object, None)});
        let established = condition(&waiting, "Established").unwrap();
        assert_eq!((&established["status"], &established["reason"]), (&json!("False"), &json!("InvalidCABundle")));
        object["status"] = status(&definition("A"), None);
        assert!(is_true(&json!({"status": status(&object, None)}), "Established"), "once is enough");
    }

    #[test]
    fn protected_group_reports_api_approval() {
        let mut object = definition("A");
        object["spec"]["group"] = "lab.k8s.io".into();
        object["metadata"]["annotations"] = json!({"api-approved.kubernetes.io": "unapproved, a trial"});
        let status = json!({"status": status(&object, None)});
        assert_eq!(condition(&status, approval::CONDITION).unwrap()["reason"], "UnapprovedAnnotation");
    }

    #[test]
    fn outline_omits_only_the_schemas() {
        let mut object = definition("A");
        object["status"] = status(&object, None);
        let mut large = object.clone();
        large["spec"]["versions"][0]["schema"] = json!({"openAPIV3Schema": {"type": "object"}});
        let outline = serde_json::from_value::<CrdOutline>(large).and_then(serde_json::to_value).unwrap();
        assert_eq!(outline["spec"]["versions"], json!([{"name": "v1", "served": true, "storage": true}]));
        assert_eq!((&outline["metadata"], &outline["status"]), (&object["metadata"], &object["status"]));
        assert_eq!(status(&outline, None), object["status"]);
        assert_eq!(reserve_names(&outline, &mut ReservedNames::new()), None);
    }

    #[test]
    fn accepted_crd_is_established_once() {
        let mut object = definition("A");
        let first = status(&object, None);
        object["status"] = first.clone();
        assert!(is_true(&object, "Established") && is_true(&object, "NamesAccepted"));
        assert_eq!(status(&object, None), first);
        assert_eq!(first["storedVersions"], json!(["v1"]));
    }
}
