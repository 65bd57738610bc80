//! `kubectl rollout`: status, history, undo, restart, pause and resume.

mod progress;

use jiff::Timestamp;
use objects::patch::strategic_merge;
use objects::{kinds, schema};
use serde_json::{Value, json};

use crate::cli::dry_run::DryRun;
use crate::cli::record::CHANGE_CAUSE;
use crate::commands::describe::template;
use crate::commands::patching;
use crate::error::{Error, Result, local_error};
use crate::printers::output::{OutputFormat, print_line, print_text};
use crate::printers::table::{escaped, tabbed};
use crate::resource::pods::selector;
use crate::resource::session::{Session, Target};
use crate::resource::watch::{follow, with_timeout};
use crate::transport::api::{ApiRequest, JSON, JSON_PATCH, MERGE, STRATEGIC, with_query};
use progress::RolloutStatus;

const REVISION: &str = "deployment.kubernetes.io/revision";
const HASH: &str = "pod-template-hash";

/// Fails if another revision has replaced the requested one.
fn is_revision(object: &Value, wanted: Option<i64>) -> Result<()> {
    let revision =
        object["metadata"]["annotations"][REVISION].as_str().and_then(|revision| revision.parse::<i64>().ok());
    match wanted.zip(revision).filter(|(wanted, revision)| wanted != revision) {
        Some((wanted, revision)) => {
            Err(local_error(format!("desired revision ({wanted}) is different from the running revision ({revision})")))
        }
        None => Ok(()),
    }
}

/// The error for an object that does not exist or was deleted.
fn missing(target: &Target, was_there: bool) -> Error {
    if was_there {
        return local_error("object has been deleted");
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
                let RolloutStatus { text, done } = progress::evaluate(object)?;
                if text != last {
                    print_line(&text)?;
                    last = text;
                }
                Ok((done || !args.on_or("watch", true)).then_some(()))
            };
            let late = || local_error("timed out waiting for the condition");
            with_timeout(args.duration("timeout")?, follow(&session.api, &target, judge)).await?.ok_or_else(late)?;
            Ok::<_, Error>(())
        };
        session.defer_error(done.await)?;
    }
    Ok(())
}

/// A revision: its number, change cause and pod template.
#[derive(Clone, Debug, PartialEq)]
struct Revision {
    number: i64,
    cause: String,
    template: Value,
    /// The patch that rolls back to this revision.
    patch: (&'static str, Value),
    /// The ReplicaSet of a Deployment's revision.
    replica_set: Option<Value>,
}

fn from_replica_set(set: &Value) -> Option<Revision> {
    let notes = &set["metadata"]["annotations"];
    let mut template = set["spec"]["template"].clone();
    if let Some(labels) = template.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.remove(HASH);
    }
    let back = json!([{"op": "replace", "path": "/spec/template", "value": template}]);
    Some(Revision {
        number: notes[REVISION].as_str()?.parse().ok()?,
        cause: notes[CHANGE_CAUSE].as_str().unwrap_or("<none>").to_owned(),
        template: set["spec"]["template"].clone(),
        patch: (JSON_PATCH, back),
        replica_set: Some(set.clone()),
    })
}

fn from_controller_revision(revision: &Value) -> Option<Revision> {
    Some(Revision {
        number: revision["revision"].as_i64()?,
        cause: revision["metadata"]["annotations"][CHANGE_CAUSE].as_str().unwrap_or("<none>").to_owned(),
        template: revision["data"]["spec"]["template"].clone(),
        patch: (STRATEGIC, revision["data"].clone()),
        replica_set: None,
    })
}

/// All revisions, oldest first.
async fn revisions(session: &Session, target: &Target, object: &Value) -> Result<Vec<Revision>> {
    let (kind, read): (_, fn(&Value) -> Option<Revision>) = match target.resource.kind.as_str() {
        "Deployment" => ("replicasets.apps", from_replica_set),
        "DaemonSet" | "StatefulSet" => ("controllerrevisions.apps", from_controller_revision),
        _ => {
            return Err(local_error(format!(
                "no history viewer has been implemented for \"{}\"",
                target.resource.kind
            )));
        }
    };
    let path = session.built_in_resource(kind)?.path(Some(&target.namespace));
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

/// A revision for machine-readable output: a Deployment's ReplicaSet, or else the object as it would be after a
/// rollback.
fn revision_object(object: &Value, revision: &Revision) -> Result<Value> {
    if let Some(record) = &revision.replica_set {
        // List items have no apiVersion or kind.
        let mut set = record.clone();
        (set["apiVersion"], set["kind"]) = ("apps/v1".into(), "ReplicaSet".into());
        return Ok(set);
    }
    let mut then = object.clone();
    let word = |field: &str| object[field].as_str().unwrap_or_default();
    let schema = kinds::find_object(word("apiVersion"), word("kind")).and_then(schema::of);
    let schema = schema.ok_or_else(|| local_error(format!("unable to parse history of {}", word("kind"))))?;
    strategic_merge(&mut then, revision.patch.1.clone(), schema).map_err(|error| local_error(error.to_string()))?;
    Ok(then)
}

pub(crate) async fn history(session: &Session) -> Result<()> {
    let wanted = session.args.number("revision")?.filter(|number| *number > 0);
    let form = OutputFormat::from_args(&session.args)?;
    // As upstream does, apply a template without `-o` to the object itself.
    let is_of_object = !form.is_table() && !session.args.has("output");
    for (target, object) in session.objects(&session.args.words, true).await? {
        if is_of_object {
            form.print_result(&target, "", &object)?;
            continue;
        }
        let done = async {
            let mut revisions = revisions(session, &target, &object).await?;
            if let Some(wanted) = wanted {
                revisions.retain(|revision| revision.number == wanted);
            }
            let missing =
                || local_error(format!("unable to find the specified revision {}", wanted.unwrap_or_default()));
            if !form.is_table() {
                if revisions.is_empty() && wanted.is_some() {
                    return Err(missing());
                }
                for revision in &revisions {
                    let then = revision_object(&object, revision)?;
                    let name = then["metadata"]["name"].as_str().unwrap_or_default();
                    let kind = then["kind"].as_str().unwrap_or_default();
                    form.print_result(&session.target(session.resource_of("apps/v1", kind).await?, name), "", &then)?;
                }
                return Ok(());
            }
            if let Some(wanted) = wanted {
                let found = revisions.first().ok_or_else(missing)?;
                let text =
                    format!("{} with revision #{wanted}\n{}\n", target.display_name(), template(&found.template));
                print_text(&escaped(&text))?;
                return Ok(());
            }
            let rows: String =
                revisions.iter().map(|revision| format!("{}\t{}\n", revision.number, revision.cause)).collect();
            let rows = escaped(&format!("REVISION\tCHANGE-CAUSE\n{rows}"));
            print_text(&format!("{} \n{}\n", target.display_name(), tabbed(&rows, 2)))?;
            Ok::<_, Error>(())
        };
        session.defer_error(done.await)?;
    }
    Ok(())
}

pub(crate) async fn undo(session: &Session) -> Result<()> {
    let args = &session.args;
    let (dry, form) = (DryRun::from_args(args)?, OutputFormat::from_args(args)?);
    let wanted = args.number("to-revision")?.filter(|number| *number > 0);
    for (target, object) in session.objects(&args.words, true).await? {
        let done = async {
            let kind = target.resource.kind.as_str();
            if !["Deployment", "DaemonSet", "StatefulSet"].contains(&kind) {
                return Err(local_error(format!("no rollbacker has been implemented for \"{kind}\"")));
            }
            if object["spec"]["paused"] == true {
                return Err(local_error(format!(
                    "you cannot rollback a paused deployment; resume it first with 'kubectl rollout resume {}' and try again",
                    target.display_name()
                )));
            }
            let revisions = revisions(session, &target, &object).await?;
            let found = match wanted {
                Some(wanted) => revisions.iter().find(|revision| revision.number == wanted),
                None => revisions.iter().rev().nth(1),
            };
            let missing = || match wanted {
                Some(wanted) => local_error(format!("unable to find specified revision {wanted} in history")),
                None => local_error("no rollout history found"),
            };
            let found = found.ok_or_else(missing)?;
            let (kind, patch) = (found.patch.0, &found.patch.1);
            let query = [("fieldManager", session.field_manager("kubectl-rollout")), ("dryRun", dry.query())];
            let path = with_query(&target.path(), &query);
            let after = if dry == DryRun::Client {
                object.clone()
            } else {
                session.api.json(ApiRequest::patch(path, kind, patch)).await?
            };
            // A client dry run prints the template that it would roll back to.
            if dry == DryRun::Client && form.is_table() {
                let text = format!("will roll back to {}", template(&found.template));
                return print_text(&escaped(&format!("{} {}\n", target.display_name(), dry.with_suffix(&text))));
            }
            let same = dry == DryRun::Off && after["metadata"]["generation"] == object["metadata"]["generation"];
            let skipped = format!("skipped rollback (current template already matches revision {})", found.number);
            form.print_result(&target, &dry.with_suffix(if same { &skipped } else { "rolled back" }), &after)?;
            Ok::<_, Error>(())
        };
        session.defer_error(done.await)?;
    }
    Ok(())
}

pub(crate) async fn restart(session: &Session) -> Result<()> {
    let (dry, form) = (DryRun::from_args(&session.args)?, OutputFormat::from_args(&session.args)?);
    for (target, object) in session.objects(&session.args.words, true).await? {
        let done = async {
            if !["Deployment", "DaemonSet", "StatefulSet"].contains(&target.resource.kind.as_str()) {
                return Err(local_error(format!(
                    "{} \"{}\" restarting is not supported",
                    target.resource.full_name(),
                    target.name
                )));
            }
            if object["spec"]["paused"] == true {
                let name = format!("{} \"{}\"", target.resource.full_name(), target.name);
                return Err(local_error(format!("{name} can't restart paused deployment (run rollout resume first)")));
            }
            let note = json!({"kubectl.kubernetes.io/restartedAt": format!("{:.0}", Timestamp::now())});
            let patch = json!({"spec": {"template": {"metadata": {"annotations": note}}}});
            let after = patching::send(session, &target, "kubectl-rollout", &object, &patch).await?;
            form.print_result(&target, &dry.with_suffix("restarted"), &after)?;
            Ok::<_, Error>(())
        };
        session.defer_error(done.await)?;
    }
    Ok(())
}

pub(crate) async fn pause(session: &Session, paused: bool) -> Result<()> {
    let (dry, form) = (DryRun::from_args(&session.args)?, OutputFormat::from_args(&session.args)?);
    let done = if paused { "paused" } else { "resumed" };
    for (target, object) in session.objects(&session.args.words, true).await? {
        let done = async {
            let name = format!("{} \"{}\"", target.resource.full_name(), target.name);
            if target.resource.kind != "Deployment" {
                return Err(local_error(format!(
                    "{name} {} is not supported",
                    if paused { "pausing" } else { "resuming" }
                )));
            }
            if object["spec"]["paused"].as_bool().unwrap_or(false) == paused {
                return Err(local_error(format!("{name} is {}", if paused { "already paused" } else { "not paused" })));
            }
            let query = [("fieldManager", session.field_manager("kubectl-rollout")), ("dryRun", dry.query())];
            let path = with_query(&target.path(), &query);
            let patch = json!({"spec": {"paused": if paused { json!(true) } else { Value::Null }}});
            let after = if dry == DryRun::Client {
                object
            } else {
                session.api.json(ApiRequest::patch(path, MERGE, &patch)).await?
            };
            form.print_result(&target, &dry.with_suffix(done), &after)?;
            Ok::<_, Error>(())
        };
        session.defer_error(done.await)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_revision_mismatch() {
        let object = json!({"metadata": {"annotations": {REVISION: "3"}}});
        assert!(is_revision(&object, None).is_ok() && is_revision(&object, Some(3)).is_ok());
        let error = is_revision(&object, Some(2)).unwrap_err().to_string();
        assert_eq!(error, "error: desired revision (2) is different from the running revision (3)");
    }

    #[test]
    fn distinguishes_deleted_from_not_found() {
        let resource = crate::resource::resources::Resource { plural: "deployments".into(), ..Default::default() };
        let target = Target { resource, namespace: "n".into(), name: "web".into() };
        let never = missing(&target, false).to_string();
        assert_eq!(never, "Error from server (NotFound): deployments \"web\" not found");
        assert_eq!(missing(&target, true).to_string(), "error: object has been deleted");
    }

    #[test]
    fn rollback_patch_omits_pod_template_hash() {
        let set = json!({"metadata": {"annotations": {REVISION: "3"}}, "spec": {"template": {"metadata": {"labels": {"app": "a", HASH: "x"}}}}});
        let revision = from_replica_set(&set).unwrap();
        assert_eq!((revision.number, revision.cause.as_str()), (3, "<none>"));
        assert_eq!(revision.patch.1[0]["value"], json!({"metadata": {"labels": {"app": "a"}}}));
        assert_eq!(revision.template["metadata"]["labels"][HASH], "x");
    }

    #[test]
    fn revisions_are_printed_as_whole_objects() {
        let set = json!({"metadata": {"name": "web-1", "annotations": {REVISION: "3"}}, "spec": {"template": {}}});
        let then = revision_object(&json!({"kind": "Deployment"}), &from_replica_set(&set).unwrap()).unwrap();
        assert_eq!((&then["kind"], &then["metadata"]["name"]), (&json!("ReplicaSet"), &json!("web-1")));
        let image = |image: &str| json!({"spec": {"containers": [{"name": "a", "image": image}]}});
        let data = json!({"spec": {"template": {"$patch": "replace", "spec": image("old")["spec"]}}});
        let revision = from_controller_revision(&json!({"revision": 1, "data": data})).unwrap();
        let set = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "spec": {"minReadySeconds": 5, "template": image("new")}});
        let then = revision_object(&set, &revision).unwrap();
        assert_eq!(then["spec"], json!({"minReadySeconds": 5, "template": image("old")}));
    }
}
