//! Keeps up with the CustomResourceDefinitions in the store: their rows in the registry, on every server, and the answer on their
//! status, on one: names accepted, established.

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
    plain::encoded::{child_mut, is_terminating, meta_str},
    stored::crd::registrar::{self, PREFIX, condition, definitions, is_true, lacks_authorities, outline},
    tasks::writer::Writer,
    verbs::rest::update::Mode,
};

/// Names that a definition reserves at its cluster: plural, singular, short names and kinds.
type Names = HashSet<(String, String)>;

/// Keeps the rows until the server stops: on every server.
pub(crate) async fn keep_rows(api: Arc<Api>) {
    let mut changes = match api.hub.kind(PREFIX) {
        Ok(cache) => cache.changes(),
        Err(error) => return tracing::error!(%error, "cannot watch custom resource definitions"),
    };
    loop {
        let others = registrar::others(&api.hub);
        warn_of("cannot read the custom resource definitions", registrar::sync(&api.hub, &api.registry));
        tokio::select! {
            () = api.stop.cancelled() => return,
            () = registrar::turned(&api.hub, others) => {}
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

/// Answers on the definitions' status: on one server.
pub(crate) async fn keep_status(api: Arc<Api>) {
    let mut changes = match api.hub.kind(PREFIX) {
        Ok(cache) => cache.changes(),
        Err(error) => return tracing::error!(%error, "cannot watch custom resource definitions"),
    };
    loop {
        let others = registrar::others(&api.hub);
        warn_of("cannot write the status of a custom resource definition", answer_all(&api).await);
        tokio::select! {
            () = api.stop.cancelled() => return,
            () = registrar::turned(&api.hub, others) => {}
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

fn warn_of(what: &str, outcome: Result<(), Status>) {
    if let Err(error) = outcome {
        tracing::warn!(%error, "{what}");
    }
}

/// Writes the status of every definition whose status is not what it should be.
async fn answer_all(api: &Arc<Api>) -> Result<(), Status> {
    let mut taken: Names = objects::kinds::KINDS
        .iter()
        .flat_map(|kind| {
            let group = kind.group.to_string();
            [(group.clone(), kind.plural.to_string()), (group, kind.kind.to_string())]
        })
        .collect();
    let mut outcome = Ok(());
    let entries = definitions(&api.hub)?;
    // Those that have their names already keep them.
    let (accepted, others): (Vec<_>, Vec<_>) = entries
        .iter()
        .filter_map(|entry| outline(entry).ok())
        .partition(|definition| is_true(definition, "NamesAccepted"));
    for definition in accepted.into_iter().chain(others) {
        let conflict = claim(&definition, &mut taken);
        let wanted = status(&definition, conflict);
        if definition.get("status") != Some(&wanted) {
            // One that cannot be written holds up no other.
            outcome = outcome.and(write(api, &definition, wanted).await);
        }
    }
    registrar::sync(&api.hub, &api.registry)?;
    crate::tasks::api_services::sync(api).await?;
    outcome
}

/// A name that somebody else has already, and the reason that says which of the definition's it is.
#[derive(Debug, PartialEq, Eq)]
struct Conflict {
    reason: &'static str,
    name: String,
}

/// Takes a definition's names, or says which one is taken already: the last, as upstream does.
fn claim(definition: &Value, taken: &mut Names) -> Option<Conflict> {
    let group = definition.pointer("/spec/group").and_then(Value::as_str).unwrap_or_default();
    let names = definition.pointer("/spec/names").unwrap_or(&Value::Null);
    let named = |field: &str| names[field].as_str().into_iter();
    let short = names["shortNames"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let plural = named("plural").map(|name| ("PluralConflict", name));
    let wanted = plural
        .chain(named("singular").map(|name| ("SingularConflict", name)))
        .chain(short.map(|name| ("ShortNamesConflict", name)))
        .chain(named("kind").map(|name| ("KindConflict", name)))
        .chain(named("listKind").map(|name| ("ListKindConflict", name)));
    let wanted: Vec<(&'static str, &str)> = wanted.filter(|(_, name)| !name.is_empty()).collect();
    let key = |name: &str| (group.to_owned(), name.to_owned());
    if let Some(&(reason, name)) = wanted.iter().rfind(|(_, name)| taken.contains(&key(name))) {
        return Some(Conflict { reason, name: name.to_owned() });
    }
    taken.extend(wanted.iter().map(|(_, name)| key(name)));
    None
}

/// The status a definition should have.
fn status(definition: &Value, conflict: Option<Conflict>) -> Value {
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
        Some(Conflict { reason, name }) => {
            let message = format!("\"{name}\" is already in use");
            set(&mut status, "NamesAccepted", false, reason, &message);
            if condition(definition, "Established").is_none() {
                set(&mut status, "Established", false, "NotAccepted", "not all names are accepted");
            }
            if status.get("acceptedNames").is_none() {
                status["acceptedNames"] = json!({"plural": "", "kind": ""});
            }
        }
        None => {
            status["acceptedNames"] = names;
            set(&mut status, "NamesAccepted", true, "NoConflicts", "no conflicts found");
            if !is_true(definition, "Established") && lacks_authorities(definition) {
                let message = "The conversion webhook CABundle is invalid";
                set(&mut status, "Established", false, "InvalidCABundle", message);
            } else {
                set(&mut status, "Established", true, "InitialNamesAccepted", "the initial names have been accepted");
            }
        }
    }
    let group = definition.pointer("/spec/group").and_then(Value::as_str).unwrap_or_default();
    let annotation = definition["metadata"]["annotations"][approval::ANNOTATION].as_str().unwrap_or_default();
    if let Some(Approval { holds, reason, message }) = approval::approval(group, annotation) {
        set(&mut status, approval::CONDITION, holds, reason, &message);
    }
    status
}

/// Sets a condition; its time moves only when its status does.
pub(super) fn set(status: &mut Value, kind: &str, holds: bool, reason: &str, message: &str) {
    let holds = if holds { "True" } else { "False" };
    if !status["conditions"].is_array() {
        status["conditions"] = json!([]);
    }
    let Some(conditions) = status["conditions"].as_array_mut() else { return };
    let wanted = |time: Value| json!({"type": kind, "status": holds, "reason": reason, "message": message, "lastTransitionTime": time});
    match conditions.iter_mut().find(|condition| condition["type"] == kind) {
        Some(known) if known["status"] == holds => {
            let time = known["lastTransitionTime"].clone();
            let observed = known.get("observedGeneration").cloned();
            *known = wanted(time);
            if let Some(observed) = observed {
                known["observedGeneration"] = observed;
            }
        }
        Some(known) => *known = wanted(rfc3339(Timestamp::now()).into()),
        None => conditions.push(wanted(rfc3339(Timestamp::now()).into())),
    }
}

async fn write(api: &Arc<Api>, definition: &Value, wanted: Value) -> Result<(), Status> {
    if is_terminating(definition) {
        return Ok(());
    }
    let next = |old: &Value| {
        let mut new = old.clone();
        child_mut(&mut new, "status");
        new["status"] = wanted.clone();
        new
    };
    let place = ("apiextensions.k8s.io/v1", "customresourcedefinitions", meta_str(definition, "name"));
    Writer::new(api).keep(place, Part::Status, Mode::Plain, next).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::crd::registrar::Outline;

    fn definition(kind: &str) -> Value {
        json!({"metadata": {"name": "as.g"}, "spec": {"group": "g", "names": {"plural": "as", "kind": kind},
            "versions": [{"name": "v1", "storage": true, "served": true}]}})
    }

    #[test]
    fn a_second_claim_of_a_name_is_refused() {
        let mut taken = Names::new();
        assert_eq!(claim(&definition("A"), &mut taken), None);
        let conflict = |reason, name: &str| Some(Conflict { reason, name: name.to_owned() });
        assert_eq!(claim(&definition("B"), &mut taken), conflict("PluralConflict", "as"));
        assert_eq!(claim(&definition("A"), &mut taken), conflict("KindConflict", "A"));
    }

    #[test]
    fn a_definition_waits_for_the_authorities_of_its_webhook() {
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
    fn a_group_of_the_community_shows_who_approved_the_kind() {
        let mut object = definition("A");
        object["spec"]["group"] = "lab.k8s.io".into();
        object["metadata"]["annotations"] = json!({"api-approved.kubernetes.io": "unapproved, a trial"});
        let status = json!({"status": status(&object, None)});
        assert_eq!(condition(&status, approval::CONDITION).unwrap()["reason"], "UnapprovedAnnotation");
    }

    #[test]
    fn an_outline_leaves_out_the_schemas_alone() {
        let mut object = definition("A");
        object["status"] = status(&object, None);
        let mut large = object.clone();
        large["spec"]["versions"][0]["schema"] = json!({"openAPIV3Schema": {"type": "object"}});
        let outline = serde_json::from_value::<Outline>(large).and_then(serde_json::to_value).unwrap();
        assert_eq!(outline["spec"]["versions"], json!([{"name": "v1", "served": true, "storage": true}]));
        assert_eq!((&outline["metadata"], &outline["status"]), (&object["metadata"], &object["status"]));
        assert_eq!(status(&outline, None), object["status"]);
        assert_eq!(claim(&outline, &mut Names::new()), None);
    }

    #[test]
    fn an_accepted_definition_is_established_once() {
        let mut object = definition("A");
        let first = status(&object, None);
        object["status"] = first.clone();
        assert!(is_true(&object, "Established") && is_true(&object, "NamesAccepted"));
        assert_eq!(status(&object, None), first);
        assert_eq!(first["storedVersions"], json!(["v1"]));
    }
}
