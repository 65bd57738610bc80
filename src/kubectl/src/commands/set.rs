//! `kubectl set`: updates images, environment variables, resources, service accounts, selectors and subjects.

pub(crate) mod env;

use serde_json::{Map, Value, json};

use crate::cli::dry_run::DryRun;
use crate::commands::create::rbac::subjects;
use crate::commands::patching::{send, template_path};
use crate::error::{Result, local_error};
use crate::printers::output::OutputFormat;
use crate::resource::session::{Session, Target};

/// The container lists of a pod spec.
const LISTS: [&str; 2] = ["initContainers", "containers"];

fn containers<'o>(target: &Target, object: &'o Value, list: &str) -> impl Iterator<Item = &'o Value> + use<'o> {
    let place = format!("{}/spec/{list}", template_path(&target.resource.kind));
    object.pointer(&place).and_then(Value::as_array).into_iter().flatten()
}

/// Builds the patch that applies `change` to each container, or `None` if no container changes.
fn patch(target: &Target, object: &Value, change: impl Fn(&Value) -> Option<Value>) -> Option<Value> {
    let mut lists = Map::new();
    for list in LISTS {
        let changed = containers(target, object, list).filter_map(|container| {
            let mut changed = change(container)?;
            changed["name"] = container["name"].clone();
            Some(changed)
        });
        let changed: Vec<Value> = changed.collect();
        if !changed.is_empty() {
            lists.insert(list.to_owned(), changed.into());
        }
    }
    (!lists.is_empty()).then(|| template_patch(target, &json!(lists)))
}

/// Wraps a pod spec patch in the path of the object's pod template.
fn template_patch(target: &Target, spec: &Value) -> Value {
    let place = template_path(&target.resource.kind).rsplit('/').filter(|part| !part.is_empty());
    place.fold(json!({"spec": spec}), |inner, part| json!({part: inner}))
}

async fn save(session: &Session, target: &Target, object: &Value, patch: &Value, done: &str) -> Result<()> {
    let (dry, form) = (DryRun::from_args(&session.args)?, OutputFormat::from_args(&session.args)?);
    let after = send(session, target, "kubectl-set", object, patch).await?;
    let is_sent = dry == DryRun::Off && !session.args.on("local");
    let idle = is_sent && after["metadata"]["resourceVersion"] == object["metadata"]["resourceVersion"];
    if idle { Ok(()) } else { form.print_result(target, &dry.with_suffix(done), &after) }
}

/// Whether `--containers` selects this container.
fn is_selected(session: &Session, container: &Value) -> bool {
    let name = container["name"].as_str().unwrap_or_default();
    session.args.text("containers").is_none_or(|pattern| matches_wildcard(name, pattern))
}

/// Matches a name against a pattern in which `*` is a wildcard.
fn matches_wildcard(name: &str, pattern: &str) -> bool {
    let Some((begin, rest)) = pattern.split_once('*') else { return name == pattern };
    let Some(mut name) = name.strip_prefix(begin) else { return false };
    let mut parts: Vec<&str> = rest.split('*').collect();
    let end = parts.pop().unwrap_or_default();
    for part in parts {
        let Some((_, after)) = name.split_once(part) else { return false };
        name = after;
    }
    name.ends_with(end)
}

fn no_containers_error(session: &Session, target: &Target) -> crate::error::Error {
    let wanted = session.args.text("containers").unwrap_or("*");
    local_error(format!("{} does not have any containers matching \"{wanted}\"", target.display_name()))
}

/// `set image deploy/web main=nginx:2`
pub(crate) async fn image(session: &Session) -> Result<()> {
    let words = &session.args.words;
    let begin = words.iter().position(|word| word.contains('=')).unwrap_or(words.len());
    let images: Vec<_> = words[begin..].iter().filter_map(|word| word.split_once('=')).collect();
    if images.is_empty() {
        return Err(local_error("one or more images must be specified as CONTAINER=IMAGE"));
    }
    let change = |container: &Value| {
        let image = images.iter().find(|(wanted, _)| *wanted == "*" || container["name"] == *wanted);
        image.map(|(_, image)| json!({"image": image}))
    };
    for (target, object) in session.require_no_errors(session.objects(&words[..begin], false).await?)? {
        let is_missing = |(wanted, _): &&(&str, &str)| {
            let mut all = LISTS.iter().flat_map(|list| containers(&target, &object, list));
            !all.any(|container| *wanted == "*" || container["name"] == *wanted)
        };
        if let Some((wanted, _)) = images.iter().find(is_missing) {
            return Err(local_error(format!("unable to find container named \"{wanted}\"")));
        }
        if let Some(patch) = patch(&target, &object, change) {
            save(session, &target, &object, &patch, "image updated").await?;
        }
    }
    Ok(())
}

/// `set resources deploy/web --limits=cpu=1,memory=1Gi`
pub(crate) async fn resources(session: &Session) -> Result<()> {
    let args = &session.args;
    let mut wanted = json!({});
    for part in ["limits", "requests"] {
        for word in args.listed(part) {
            let wrong = || local_error(format!("invalid argument syntax {word}, expected <resource>=<value>"));
            let (name, amount) = word.split_once('=').ok_or_else(wrong)?;
            wanted[part][name] = amount.into();
        }
    }
    if wanted == json!({}) {
        return Err(local_error(
            "you must specify an update to requests or limits (in the form of --requests/--limits)",
        ));
    }
    for (target, object) in session.require_no_errors(session.objects(&args.words, false).await?)? {
        let change = |container: &Value| is_selected(session, container).then(|| json!({"resources": wanted}));
        let patch = patch(&target, &object, change).ok_or_else(|| no_containers_error(session, &target))?;
        save(session, &target, &object, &patch, "resource requirements updated").await?;
    }
    Ok(())
}

/// Splits the last argument from the object arguments before it.
fn last_word<'s>(session: &'s Session, what: &str) -> Result<(&'s String, &'s [String])> {
    session.args.words.split_last().ok_or_else(|| local_error(format!("{what} is required")))
}

/// `set serviceaccount deploy/web robot`
pub(crate) async fn service_account(session: &Session) -> Result<()> {
    let (account, objects) = last_word(session, "serviceaccount")?;
    for (target, object) in session.require_no_errors(session.objects(objects, false).await?)? {
        if object.pointer(&format!("{}/spec/containers", template_path(&target.resource.kind))).is_none() {
            return Err(local_error(format!("{} has no pod template", target.display_name())));
        }
        let patch = template_patch(&target, &json!({"serviceAccountName": account}));
        save(session, &target, &object, &patch, "serviceaccount updated").await?;
    }
    Ok(())
}

/// `set selector service web app=web,tier=front`
pub(crate) async fn selector(session: &Session) -> Result<()> {
    let (text, objects) = last_word(session, "a selector")?;
    let selector = labels(text)?;
    for (target, object) in session.require_no_errors(session.objects(objects, false).await?)? {
        if target.resource.kind != "Service" {
            return Err(local_error("setting a selector is only supported for Services"));
        }
        let mut patch = json!({"spec": {"selector": selector}});
        if let Some(version) = session.args.non_empty("resource-version") {
            patch["metadata"]["resourceVersion"] = version.into();
        }
        save(session, &target, &object, &patch, "selector updated").await?;
    }
    Ok(())
}

/// Parses labels into a patch that replaces all existing ones.
fn labels(text: &str) -> Result<Value> {
    let mut labels = Map::from_iter([("$patch".to_owned(), "replace".into())]);
    for term in text.split(',') {
        let wrong = || local_error(format!("{term:?} must be NAME=VALUE"));
        let (name, value) = term.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or_else(wrong)?;
        labels.insert(name.to_owned(), value.trim_start_matches('=').into());
    }
    Ok(labels.into())
}

/// `set subject rolebinding admins --user=jane`
pub(crate) async fn subject(session: &Session) -> Result<()> {
    let new = subjects(&session.args)?;
    if new.is_empty() {
        return Err(local_error("you must specify at least one value of user, group or serviceaccount"));
    }
    for (target, object) in session.require_no_errors(session.objects(&session.args.words, false).await?)? {
        if !["RoleBinding", "ClusterRoleBinding"].contains(&target.resource.kind.as_str()) {
            return Err(local_error("setting subjects is only supported for RoleBinding/ClusterRoleBinding"));
        }
        let known = object["subjects"].as_array().cloned().unwrap_or_default();
        let missing: Vec<Value> = new.iter().filter(|subject| !known.contains(subject)).cloned().collect();
        if !missing.is_empty() {
            let all = [known, missing].concat();
            let patch = json!({"subjects": all});
            save(session, &target, &object, &patch, "subjects updated").await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource::resources::{built_in, find};

    fn target(kind: &str) -> Target {
        Target { resource: find(&built_in(), kind).unwrap().clone(), namespace: "n".into(), name: "web".into() }
    }

    #[test]
    fn patches_containers_in_the_pod_template() {
        let pod = json!({"spec": {"containers": [{"name": "a"}, {"name": "b"}], "initContainers": [{"name": "i"}]}});
        let only_b = |container: &Value| (container["name"] == "b").then(|| json!({"image": "x"}));
        let changed = json!({"spec": {"containers": [{"name": "b", "image": "x"}]}});
        assert_eq!(patch(&target("pods"), &pod, only_b), Some(changed.clone()));
        let deployment = json!({"spec": {"template": pod}});
        assert_eq!(patch(&target("deployments"), &deployment, only_b), Some(json!({"spec": {"template": changed}})));
        assert_eq!(patch(&target("pods"), &pod, |_| None), None);
    }

    #[test]
    fn wildcard_selects_several_containers() {
        let fits = |pattern: &str| {
            ["web", "web-proxy", "db"].into_iter().filter(|name| matches_wildcard(name, pattern)).count()
        };
        assert_eq!([fits("*"), fits("web"), fits("web*"), fits("*b"), fits("w*-*y"), fits("x*")], [3, 1, 2, 2, 1, 0]);
    }

    #[test]
    fn selector_replaces_the_previous_one() {
        let new = json!({"$patch": "replace", "app": "web", "tier": "front"});
        assert_eq!(labels("app=web,tier=front").unwrap(), new);
        assert!(labels("web").is_err() && labels("=web").is_err());
        let account = template_patch(&target("deployments"), &json!({"serviceAccountName": "robot"}));
        assert_eq!(account, json!({"spec": {"template": {"spec": {"serviceAccountName": "robot"}}}}));
    }
}
