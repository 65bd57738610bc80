//! `kubectl rollout`: how far a new state has come, and the way back to a former one.

mod state;

use jiff::Timestamp;
use objects::patch::strategic_merge;
use objects::{kinds, schema};
use serde_json::{Value, json};

use crate::cli::dry::Dry;
use crate::cli::record::CAUSE;
use crate::commands::change;
use crate::commands::describe::template;
use crate::error::{Error, Result, told};
use crate::printers::output::{Form, put, say};
use crate::printers::table::{escaped, tabbed};
use crate::resource::pods::selector;
use crate::resource::session::{Session, Target};
use crate::resource::watch::{follow, within};
use crate::transport::api::{Call, JSON, JSON_PATCH, MERGE, STRATEGIC, with_query};
use state::State;

const REVISION: &str = "deployment.kubernetes.io/revision";
const HASH: &str = "pod-template-hash";

/// Whoever waits for one state is told when another has taken its place.
fn is_revision(object: &Value, wanted: Option<i64>) -> Result<()> {
    let revision =
        object["metadata"]["annotations"][REVISION].as_str().and_then(|revision| revision.parse::<i64>().ok());
    match wanted.zip(revision).filter(|(wanted, revision)| wanted != revision) {
        Some((wanted, revision)) => {
            Err(told(format!("desired revision ({wanted}) is different from the running revision ({revision})")))
        }
        None => Ok(()),
    }
}

/// What is said where there is no object, or no longer one.
fn missing(target: &Target, was_there: bool) -> Error {
    if was_there {
        return told("object has been deleted");
    }
    let message = format!("{} \"{}\" not found", target.resource.full_name(), target.name);
    Error::Server { code: 404, reason: "NotFound".into(), message, details: Value::Null }
}

pub(crate) async fn status(session: &Session) -> Result<()> {
    let args = &session.args;
    let wanted = args.number("revision")?.filter(|number| *number > 0);
    let targets = session.targets(&args.words, true).await?;
    if targets.is_empty() {
        eprintln!("No resources found in {} namespace.", session.api.namespace);
    }
    for target in targets {
        let done = async {
            let mut last = String::new();
            let judge = |object: Option<&Value>| -> Result<Option<()>> {
                let object = object.ok_or_else(|| missing(&target, !last.is_empty()))?;
                is_revision(object, wanted)?;
                let State { text, done } = state::of(object)?;
                if text != last {
                    say(&text)?;
                    last = text;
                }
                Ok((done || !args.on_or("watch", true)).then_some(()))
            };
            let late = || told("timed out waiting for the condition");
            within(args.span("timeout")?, follow(&session.api, &target, judge)).await?.ok_or_else(late)?;
            Ok::<_, Error>(())
        };
        session.go_on(done.await)?;
    }
    Ok(())
}

/// A former state: its number, why it was made, its pods' template.
#[derive(Clone, Debug, PartialEq)]
struct Revision {
    number: i64,
    cause: String,
    template: Value,
    /// What leads back to it.
    patch: (&'static str, Value),
    /// The replica set that remembers it.
    record: Option<Value>,
}

fn of_replica_set(set: &Value) -> Option<Revision> {
    let notes = &set["metadata"]["annotations"];
    let mut template = set["spec"]["template"].clone();
    if let Some(labels) = template.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.remove(HASH);
    }
    let back = json!([{"op": "replace", "path": "/spec/template", "value": template}]);
    Some(Revision {
        number: notes[REVISION].as_str()?.parse().ok()?,
        cause: notes[CAUSE].as_str().unwrap_or("<none>").to_owned(),
        template: set["spec"]["template"].clone(),
        patch: (JSON_PATCH, back),
        record: Some(set.clone()),
    })
}

fn of_controller_revision(revision: &Value) -> Option<Revision> {
    Some(Revision {
        number: revision["revision"].as_i64()?,
        cause: revision["metadata"]["annotations"][CAUSE].as_str().unwrap_or("<none>").to_owned(),
        template: revision["data"]["spec"]["template"].clone(),
        patch: (STRATEGIC, revision["data"].clone()),
        record: None,
    })
}

/// All states that are known, the oldest first.
async fn revisions(session: &Session, target: &Target, object: &Value) -> Result<Vec<Revision>> {
    let (kind, read): (_, fn(&Value) -> Option<Revision>) = match target.resource.kind.as_str() {
        "Deployment" => ("replicasets.apps", of_replica_set),
        "DaemonSet" | "StatefulSet" => ("controllerrevisions.apps", of_controller_revision),
        _ => return Err(told(format!("no history viewer has been implemented for \"{}\"", target.resource.kind))),
    };
    let path = session.known(kind)?.path(Some(&target.namespace));
    let found =
        session.list(&with_query(&path, &[("labelSelector", &selector(object).unwrap_or_default())]), JSON).await?;
    let uid = &object["metadata"]["uid"];
    let owned = |item: &&Value| {
        item["metadata"]["ownerReferences"].as_array().into_iter().flatten().any(|owner| owner["uid"] == *uid)
    };
    let mut revisions: Vec<_> = found.iter().filter(owned).filter_map(read).collect();
    revisions.sort_by_key(|revision| revision.number);
    Ok(revisions)
}

/// What there was, for programs: the replica set of a deployment; of the others the object as it would be again.
fn former(object: &Value, revision: &Revision) -> Result<Value> {
    if let Some(record) = &revision.record {
        // Items of a list do not say what they are.
        let mut set = record.clone();
        (set["apiVersion"], set["kind"]) = ("apps/v1".into(), "ReplicaSet".into());
        return Ok(set);
    }
    let mut then = object.clone();
    let word = |field: &str| object[field].as_str().unwrap_or_default();
    let schema = kinds::find_object(word("apiVersion"), word("kind")).and_then(schema::of);
    let schema = schema.ok_or_else(|| told(format!("unable to parse history of {}", word("kind"))))?;
    strategic_merge(&mut then, revision.patch.1.clone(), schema).map_err(|error| told(error.to_string()))?;
    Ok(then)
}

pub(crate) async fn history(session: &Session) -> Result<()> {
    let wanted = session.args.number("revision")?.filter(|number| *number > 0);
    let form = Form::of(&session.args)?;
    // As upstream: without `-o` a template is one for the object.
    let is_of_object = !form.is_table() && !session.args.has("output");
    for (target, object) in session.objects(&session.args.words, true).await? {
        if is_of_object {
            form.tell(&target, "", &object)?;
            continue;
        }
        let done = async {
            let mut revisions = revisions(session, &target, &object).await?;
            if let Some(wanted) = wanted {
                revisions.retain(|revision| revision.number == wanted);
            }
            let missing = || told(format!("unable to find the specified revision {}", wanted.unwrap_or_default()));
            if !form.is_table() {
                if revisions.is_empty() && wanted.is_some() {
                    return Err(missing());
                }
                for revision in &revisions {
                    let then = former(&object, revision)?;
                    let name = then["metadata"]["name"].as_str().unwrap_or_default();
                    let kind = then["kind"].as_str().unwrap_or_default();
                    form.tell(&session.target(session.resource_of("apps/v1", kind).await?, name), "", &then)?;
                }
                return Ok(());
            }
            if let Some(wanted) = wanted {
                let found = revisions.first().ok_or_else(missing)?;
                let text = format!("{} with revision #{wanted}\n{}\n", target.shown(), template(&found.template));
                put(&escaped(&text))?;
                return Ok(());
            }
            let rows: String =
                revisions.iter().map(|revision| format!("{}\t{}\n", revision.number, revision.cause)).collect();
            let rows = escaped(&format!("REVISION\tCHANGE-CAUSE\n{rows}"));
            put(&format!("{} \n{}\n", target.shown(), tabbed(&rows, 2)))?;
            Ok::<_, Error>(())
        };
        session.go_on(done.await)?;
    }
    Ok(())
}

pub(crate) async fn undo(session: &Session) -> Result<()> {
    let args = &session.args;
    let (dry, form) = (Dry::of(args)?, Form::of(args)?);
    let wanted = args.number("to-revision")?.filter(|number| *number > 0);
    for (target, object) in session.objects(&args.words, true).await? {
        let done = async {
            let kind = target.resource.kind.as_str();
            if !["Deployment", "DaemonSet", "StatefulSet"].contains(&kind) {
                return Err(told(format!("no rollbacker has been implemented for \"{kind}\"")));
            }
            if object["spec"]["paused"] == true {
                return Err(told(format!(
                    "you cannot rollback a paused deployment; resume it first with 'kubectl rollout resume {}' and try again",
                    target.shown()
                )));
            }
            let revisions = revisions(session, &target, &object).await?;
            let found = match wanted {
                Some(wanted) => revisions.iter().find(|revision| revision.number == wanted),
                None => revisions.iter().rev().nth(1),
            };
            let missing = || match wanted {
                Some(wanted) => told(format!("unable to find specified revision {wanted} in history")),
                None => told("no rollout history found"),
            };
            let found = found.ok_or_else(missing)?;
            let (kind, patch) = (found.patch.0, &found.patch.1);
            let query = [("fieldManager", session.manager("kubectl-rollout")), ("dryRun", dry.query())];
            let path = with_query(&target.path(), &query);
            let after = if dry == Dry::Client {
                object.clone()
            } else {
                session.api.json(Call::patch(path, kind, patch)).await?
            };
            // As what is said of a trial without the server, which shows where it would lead.
            if dry == Dry::Client && form.is_table() {
                let text = format!("will roll back to {}", template(&found.template));
                return put(&escaped(&format!("{} {}\n", target.shown(), dry.told(&text))));
            }
            let same = dry == Dry::Not && after["metadata"]["generation"] == object["metadata"]["generation"];
            let skipped = format!("skipped rollback (current template already matches revision {})", found.number);
            form.tell(&target, &dry.told(if same { &skipped } else { "rolled back" }), &after)?;
            Ok::<_, Error>(())
        };
        session.go_on(done.await)?;
    }
    Ok(())
}

pub(crate) async fn restart(session: &Session) -> Result<()> {
    let (dry, form) = (Dry::of(&session.args)?, Form::of(&session.args)?);
    for (target, object) in session.objects(&session.args.words, true).await? {
        let done = async {
            if !["Deployment", "DaemonSet", "StatefulSet"].contains(&target.resource.kind.as_str()) {
                return Err(told(format!(
                    "{} \"{}\" restarting is not supported",
                    target.resource.full_name(),
                    target.name
                )));
            }
            if object["spec"]["paused"] == true {
                let name = format!("{} \"{}\"", target.resource.full_name(), target.name);
                return Err(told(format!("{name} can't restart paused deployment (run rollout resume first)")));
            }
            let note = json!({"kubectl.kubernetes.io/restartedAt": format!("{:.0}", Timestamp::now())});
            let patch = json!({"spec": {"template": {"metadata": {"annotations": note}}}});
            let after = change::send(session, &target, "kubectl-rollout", &object, &patch).await?;
            form.tell(&target, &dry.told("restarted"), &after)?;
            Ok::<_, Error>(())
        };
        session.go_on(done.await)?;
    }
    Ok(())
}

pub(crate) async fn pause(session: &Session, paused: bool) -> Result<()> {
    let (dry, form) = (Dry::of(&session.args)?, Form::of(&session.args)?);
    let done = if paused { "paused" } else { "resumed" };
    for (target, object) in session.objects(&session.args.words, true).await? {
        let done = async {
            let name = format!("{} \"{}\"", target.resource.full_name(), target.name);
            if target.resource.kind != "Deployment" {
                return Err(told(format!("{name} {} is not supported", if paused { "pausing" } else { "resuming" })));
            }
            if object["spec"]["paused"].as_bool().unwrap_or(false) == paused {
                return Err(told(format!("{name} is {}", if paused { "already paused" } else { "not paused" })));
            }
            let query = [("fieldManager", session.manager("kubectl-rollout")), ("dryRun", dry.query())];
            let path = with_query(&target.path(), &query);
            let patch = json!({"spec": {"paused": if paused { json!(true) } else { Value::Null }}});
            let after =
                if dry == Dry::Client { object } else { session.api.json(Call::patch(path, MERGE, &patch)).await? };
            form.tell(&target, &dry.told(done), &after)?;
            Ok::<_, Error>(())
        };
        session.go_on(done.await)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_revision_than_the_wanted_one_is_told() {
        let object = json!({"metadata": {"annotations": {REVISION: "3"}}});
        assert!(is_revision(&object, None).is_ok() && is_revision(&object, Some(3)).is_ok());
        let error = is_revision(&object, Some(2)).unwrap_err().to_string();
        assert_eq!(error, "error: desired revision (2) is different from the running revision (3)");
    }

    #[test]
    fn an_object_that_is_gone_is_told_from_one_that_never_was() {
        let resource = crate::resource::resources::Resource { plural: "deployments".into(), ..Default::default() };
        let target = Target { resource, namespace: "n".into(), name: "web".into() };
        let never = missing(&target, false).to_string();
        assert_eq!(never, "Error from server (NotFound): deployments \"web\" not found");
        assert_eq!(missing(&target, true).to_string(), "error: object has been deleted");
    }

    #[test]
    fn the_way_back_has_no_hash_of_the_former_template() {
        let set = json!({"metadata": {"annotations": {REVISION: "3"}}, "spec": {"template": {"metadata": {"labels": {"app": "a", HASH: "x"}}}}});
        let revision = of_replica_set(&set).unwrap();
        assert_eq!((revision.number, revision.cause.as_str()), (3, "<none>"));
        assert_eq!(revision.patch.1[0]["value"], json!({"metadata": {"labels": {"app": "a"}}}));
        assert_eq!(revision.template["metadata"]["labels"][HASH], "x");
    }

    #[test]
    fn former_states_are_whole_objects() {
        let set = json!({"metadata": {"name": "web-1", "annotations": {REVISION: "3"}}, "spec": {"template": {}}});
        let then = former(&json!({"kind": "Deployment"}), &of_replica_set(&set).unwrap()).unwrap();
        assert_eq!((&then["kind"], &then["metadata"]["name"]), (&json!("ReplicaSet"), &json!("web-1")));
        let image = |image: &str| json!({"spec": {"containers": [{"name": "a", "image": image}]}});
        let data = json!({"spec": {"template": {"$patch": "replace", "spec": image("old")["spec"]}}});
        let revision = of_controller_revision(&json!({"revision": 1, "data": data})).unwrap();
        let set = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "spec": {"minReadySeconds": 5, "template": image("new")}});
        let then = former(&set, &revision).unwrap();
        assert_eq!(then["spec"], json!({"minReadySeconds": 5, "template": image("old")}));
    }
}
