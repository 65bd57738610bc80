//! Changes of single fields: `patch`, `label`, `annotate`, `taint`.

use serde_json::{Map, Value, json};

use crate::cli::dry::Dry;
use crate::cli::flags::Args;
use crate::cli::record;
use crate::error::{Error, Result, told};
use crate::printers::output::{Form, put, say};
use crate::resource::manifests;
use crate::resource::session::{Session, Target};
use crate::transport::api::{Call, JSON_PATCH, MERGE, STRATEGIC, with_query};

/// Sends a patch of an object as `manager`, and returns the object after it; a dry run of this program alone sends nothing.
pub(crate) async fn send(
    session: &Session,
    target: &Target,
    manager: &str,
    object: &Value,
    patch: &Value,
) -> Result<Value> {
    let (dry, form, mut patch) = (Dry::of(&session.args)?, form_for(target), patch.clone());
    record::note(&session.args, &mut patch);
    if dry == Dry::Client || session.args.on("local") {
        return patched(target, object, form, &patch);
    }
    let path = with_query(&target.path(), &[("fieldManager", session.manager(manager)), ("dryRun", dry.query())]);
    session.api.json(Call::patch(path, form, &patch)).await
}

/// What a patch makes of an object, without a server.
fn patched(target: &Target, object: &Value, form: &str, patch: &Value) -> Result<Value> {
    let resource = &target.resource;
    merged(object, form, patch, [&resource.group, &resource.version, &resource.kind])
}

/// The same of an object of a group, version and kind.
pub(crate) fn merged(object: &Value, form: &str, patch: &Value, [group, version, kind]: [&str; 3]) -> Result<Value> {
    let (mut after, kind) = (object.clone(), objects::kinds::find_kind(group, version, kind));
    let outcome = match (form, kind.and_then(objects::schema::of)) {
        (JSON_PATCH, _) => objects::patch::parse_json_patch(patch.to_string().as_bytes())
            .and_then(|operations| objects::patch::json_patch(&mut after, operations)),
        (STRATEGIC, Some(schema)) => objects::patch::strategic_merge(&mut after, patch.clone(), schema),
        _ => {
            objects::patch::merge_patch(&mut after, patch.clone());
            Ok(())
        }
    };
    outcome.map_err(|error| told(error.to_string()))?;
    Ok(after)
}

/// Custom kinds have no strategic merge.
pub(crate) fn form_for(target: &Target) -> &'static str {
    let resource = &target.resource;
    let known = objects::kinds::find_kind(&resource.group, &resource.version, &resource.kind).is_some();
    if known { STRATEGIC } else { MERGE }
}

/// The form that `--type` names. Without a server nobody knows how the lists of a custom kind merge.
fn form_of(args: &Args, target: &Target) -> Result<&'static str> {
    match args.text("type").unwrap_or("strategic") {
        "strategic" if args.on("local") && form_for(target) != STRATEGIC => {
            let kind = format!("{}, Kind={}", target.resource.api_version(), target.resource.kind);
            Err(told(format!("strategic merge patch is not supported for {kind} locally, try --type merge")))
        }
        "strategic" => Ok(form_for(target)),
        "merge" => Ok(MERGE),
        "json" => Ok(JSON_PATCH),
        other => Err(told(format!("--type must be one of [json merge strategic], not \"{other}\""))),
    }
}

pub(crate) async fn patch(session: &Session) -> Result<()> {
    let args = &session.args;
    let (dry, output) = (Dry::of(args)?, Form::of(args)?);
    let text = match (args.text("patch"), args.text("patch-file")) {
        (Some(text), None) => text.to_owned(),
        (None, Some(file)) => std::fs::read_to_string(file).map_err(|error| told(format!("read {file}: {error}")))?,
        _ => return Err(told("must specify --patch or --patch-file containing the contents of the patch")),
    };
    let mut patch = objects::yaml::single(&text)
        .and_then(|document| document.map(|document| document.value(None)).transpose())
        .map_err(|error| told(format!("unable to parse \"{text}\": {error}")))?
        .ok_or_else(|| told("the patch is empty"))?;
    if patch.is_object() {
        record::note(args, &mut patch);
    }
    if args.on("local") {
        for (target, before) in session.objects(&args.words, false).await? {
            output.tell(&target, "patched", &patched(&target, &before, form_of(args, &target)?, &patch)?)?;
        }
        return Ok(());
    }
    for target in session.targets(&args.words, false).await? {
        let done = async {
            let form = form_of(args, &target)?;
            let before = session.api.json(Call::get(target.path())).await?;
            let query = [("fieldManager", session.manager("kubectl-patch")), ("dryRun", dry.query())];
            let path = with_query(&session.path(&target), &query);
            let after = if dry == Dry::Client {
                patched(&target, &before, form, &patch)?
            } else {
                session.api.json(Call::patch(path, form, &patch)).await?
            };
            let version = |object: &Value| object["metadata"]["resourceVersion"].clone();
            let idle = dry == Dry::Not && version(&before) == version(&after);
            output.tell(&target, &dry.told(if idle { "patched (no change)" } else { "patched" }), &after)?;
            Ok::<_, Error>(())
        };
        session.go_on(done.await)?;
    }
    Ok(())
}

/// `a=b` sets, `a-` removes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Marks {
    set: Vec<(String, String)>,
    removed: Vec<String>,
}

/// Parts the words of a command: first those that name objects, then the changes.
fn marks(words: &[String], from_files: bool) -> Result<(&[String], Marks)> {
    let is_change = |word: &String| word.contains('=') || (word.len() > 1 && word.ends_with('-'));
    let begin = if from_files { 0 } else { words.iter().position(is_change).unwrap_or(words.len()) };
    let mut marks = Marks::default();
    for word in &words[begin..] {
        match (word.split_once('='), word.strip_suffix('-')) {
            (Some((name, value)), _) => marks.set.push((name.to_owned(), value.to_owned())),
            (None, Some(name)) => marks.removed.push(name.to_owned()),
            (None, None) => return Err(told(format!("unexpected argument {word:?}: a change is name=value or name-"))),
        }
    }
    if let Some(name) = marks.removed.iter().find(|name| marks.set.iter().any(|(set, _)| set == *name)) {
        return Err(told(format!("can not both modify and remove {name} in the same command")));
    }
    Ok((&words[..begin], marks))
}

pub(crate) async fn label(session: &Session) -> Result<()> {
    mark(session, "labels", "label", ["labeled", "unlabeled", "not labeled"]).await
}

pub(crate) async fn annotate(session: &Session) -> Result<()> {
    mark(session, "annotations", "annotation", ["annotated", "annotated", "annotated"]).await
}

/// What was to go and is not there. Upstream tells so of labels alone.
fn missing<'m>(marks: &'m Marks, field: &str, known: &Value) -> Vec<&'m str> {
    let removed = marks.removed.iter().map(String::as_str);
    removed.filter(|name| field == "labels" && known[*name].is_null()).collect()
}

async fn marked(session: &Session, words: &[String]) -> Result<Vec<(Target, Value)>> {
    session.names_or_selector(words)?;
    session.objects(words, false).await
}

async fn mark(session: &Session, field: &str, word: &str, [done, undone, idle]: [&str; 3]) -> Result<()> {
    let args = &session.args;
    let (dry, form) = (Dry::of(args)?, Form::of(args)?);
    let (words, marks) = marks(&args.words, manifests::are_named(args))?;
    if marks == Marks::default() && !args.on("list") {
        return Err(told(format!("at least one {word} update is required")));
    }
    let found = marked(session, words).await?;
    let several = found.len() > 1;
    if several && args.has("resource-version") {
        return Err(told("--resource-version may only be used with a single resource"));
    }
    for (target, object) in found {
        let done = async {
            let known = &object["metadata"][field];
            if args.on("list") {
                let indent = if several { " " } else { "" };
                if several {
                    let Target { resource, name, .. } = &target;
                    say(format!("Listing {field} for {}.{}/{name}:", resource.kind, resource.group))?;
                }
                put(&known
                    .as_object()
                    .into_iter()
                    .flatten()
                    .map(|(name, value)| format!("{indent}{name}={}\n", value.as_str().unwrap_or_default()))
                    .collect::<String>())?;
                return Ok(());
            }
            let (change, removed) = changes(&marks, known, args.on("overwrite"))?;
            for name in missing(&marks, field, known) {
                say(format!("{word} \"{name}\" not found."))?;
            }
            let told = match (change.is_empty(), removed) {
                (true, _) => idle,
                (false, true) => undone,
                (false, false) => done,
            };
            let after = if change.is_empty() {
                object
            } else {
                let mut metadata = json!({field: change});
                if let Some(version) = args.text("resource-version") {
                    metadata["resourceVersion"] = version.into();
                }
                send(
                    session,
                    &target,
                    &format!("kubectl-{}", if word == "label" { "label" } else { "annotate" }),
                    &object,
                    &json!({"metadata": metadata}),
                )
                .await?
            };
            form.tell(&target, &dry.told(told), &after)?;
            Ok::<_, Error>(())
        };
        session.go_on(done.await)?;
    }
    Ok(())
}

/// The patch, and whether it does nothing but remove.
fn changes(marks: &Marks, known: &Value, overwrite: bool) -> Result<(Map<String, Value>, bool)> {
    let mut change = Map::new();
    for (name, value) in &marks.set {
        match known[name.as_str()].as_str() {
            Some(old) if old == value => {}
            Some(old) if !overwrite => {
                return Err(told(format!("'{name}' already has a value ({old}), and --overwrite is false")));
            }
            _ => {
                change.insert(name.clone(), value.as_str().into());
            }
        }
    }
    let removed_only = change.is_empty();
    for name in marks.removed.iter().filter(|name| !known[name.as_str()].is_null()) {
        change.insert(name.clone(), Value::Null);
    }
    Ok((change, removed_only))
}

/// `key=value:effect` sets, `key:effect-` and `key-` remove.
fn taints(words: &[String], known: &[Value], overwrite: bool, node: &str) -> Result<(Vec<Value>, &'static str)> {
    let (mut taints, mut done) = (known.to_vec(), "tainted");
    for word in words {
        let (spec, removes) = word.strip_suffix('-').map_or((word.as_str(), false), |spec| (spec, true));
        let (name, effect) = spec.split_once(':').unwrap_or((spec, ""));
        let (key, value) = name.split_once('=').unwrap_or((name, ""));
        let is_it = |taint: &Value| taint["key"] == key && (effect.is_empty() || taint["effect"] == effect);
        if removes {
            if !taints.iter().any(is_it) {
                return Err(told(format!("taint \"{spec}\" not found")));
            }
            taints.retain(|taint| !is_it(taint));
            done = "untainted";
            continue;
        }
        if !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect) {
            return Err(told(format!(
                "invalid taint spec: {word}: the effect is NoSchedule, PreferNoSchedule or NoExecute"
            )));
        }
        if taints.iter().any(is_it) {
            if !overwrite {
                return Err(told(format!(
                    "node {node} already has {key} taint(s) with same effect(s) and --overwrite is false"
                )));
            }
            taints.retain(|taint| !is_it(taint));
            done = "modified";
        }
        let mut taint = json!({"key": key, "effect": effect});
        if !value.is_empty() {
            taint["value"] = value.into();
        }
        taints.push(taint);
    }
    Ok((taints, done))
}

pub(crate) async fn taint(session: &Session) -> Result<()> {
    let args = &session.args;
    let (dry, form) = (Dry::of(args)?, Form::of(args)?);
    let is_change = |word: &String| word.contains(':') || word.contains('=') || word.ends_with('-');
    let begin = args.words.iter().position(is_change).unwrap_or(args.words.len());
    if begin == args.words.len() {
        return Err(told("at least one taint update is required"));
    }
    for (target, node) in session.objects(&args.words[..begin], false).await? {
        let done = async {
            let known = node["spec"]["taints"].as_array().map(Vec::as_slice).unwrap_or_default();
            let (taints, done) = taints(&args.words[begin..], known, args.on("overwrite"), &target.name)?;
            let version = &node["metadata"]["resourceVersion"];
            let patch = json!({"metadata": {"resourceVersion": version}, "spec": {"taints": taints}});
            let after = if dry == Dry::Client {
                patched(&target, &node, MERGE, &patch)?
            } else {
                let query = [("fieldManager", session.manager("kubectl-taint")), ("dryRun", dry.query())];
                let path = with_query(&target.path(), &query);
                // Whole, as the list is: a strategic merge would keep those that are to go.
                session.api.json(Call::patch(path, MERGE, &patch)).await?
            };
            form.tell(&target, &dry.told(done), &after)?;
            Ok::<_, Error>(())
        };
        session.go_on(done.await)?;
    }
    Ok(())
}

/// Where the template of an object's pods is.
pub(crate) fn template_path(kind: &str) -> &'static str {
    match kind {
        "Pod" => "",
        "CronJob" => "/spec/jobTemplate/spec/template",
        _ => "/spec/template",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn a_patch_is_tried_without_a_server() {
        let resource =
            crate::resource::resources::find(&crate::resource::resources::built_in(), "pods").unwrap().clone();
        let target = Target { resource, namespace: "n".into(), name: "a".into() };
        let pod = json!({"spec": {"containers": [{"name": "a", "image": "x"}, {"name": "b"}]}});
        let image = |form, patch| patched(&target, &pod, form, &patch).unwrap()["spec"]["containers"].clone();
        let change = json!({"spec": {"containers": [{"name": "a", "image": "y"}]}});
        assert_eq!(image(STRATEGIC, change.clone()), json!([{"name": "a", "image": "y"}, {"name": "b"}]));
        assert_eq!(image(MERGE, change), json!([{"name": "a", "image": "y"}]));
        let change = json!([{"op": "remove", "path": "/spec/containers/1"}]);
        assert_eq!(image(JSON_PATCH, change), json!([{"name": "a", "image": "x"}]));
        let missing = json!([{"op": "remove", "path": "/spec/nope"}]);
        assert!(patched(&target, &pod, JSON_PATCH, &missing).is_err());
    }

    #[test]
    fn what_is_set_is_not_removed_at_once() {
        assert!(marks(&words("pod a b=c d-"), false).is_ok());
        assert!(marks(&words("pod a b=c b-"), false).unwrap_err().to_string().contains("modify and remove b"));
    }

    #[test]
    fn a_custom_kind_has_no_strategic_merge_without_a_server() {
        let resource = crate::resource::resources::Resource {
            group: "a.io".into(),
            version: "v1".into(),
            kind: "Foo".into(),
            ..Default::default()
        };
        let target = Target { resource, namespace: String::new(), name: "a".into() };
        let form = |line: &str| {
            form_of(&crate::cli::flags::parse(&crate::cli::verbs::flags_of("patch"), &words(line)).unwrap(), &target)
        };
        let error = form("--local -p {}").unwrap_err().to_string();
        assert_eq!(
            error,
            "error: strategic merge patch is not supported for a.io/v1, Kind=Foo locally, try --type merge"
        );
        assert_eq!((form("--local --type=merge").unwrap(), form("-p {}").unwrap()), (MERGE, MERGE));
    }

    #[test]
    fn words_are_parted_into_objects_and_changes() {
        let all = words("pod my-pod a=b=c d-");
        let (objects, marks) = marks(&all, false).unwrap();
        assert_eq!(objects, ["pod", "my-pod"]);
        assert_eq!((marks.set, marks.removed), (vec![("a".into(), "b=c".into())], vec!["d".to_owned()]));
    }

    #[test]
    fn annotations_that_are_missing_go_without_a_word() {
        let marks = marks(&words("a- b-"), true).unwrap().1;
        let known = json!({"a": "1"});
        assert_eq!(missing(&marks, "labels", &known), ["b"]);
        assert!(missing(&marks, "annotations", &known).is_empty());
    }

    #[test]
    fn a_value_is_replaced_on_demand_alone() {
        let known = json!({"a": "b"});
        let change = |line: &str, overwrite| changes(&marks(&words(line), true).unwrap().1, &known, overwrite);
        assert_eq!(
            change("a=c", false).unwrap_err().to_string(),
            "error: 'a' already has a value (b), and --overwrite is false"
        );
        assert_eq!(Value::from(change("a=c x-", true).unwrap().0), json!({"a": "c"}));
        assert_eq!(change("a-", false).unwrap(), (json!({"a": null}).as_object().unwrap().clone(), true));
        assert!(change("a=b", false).unwrap().0.is_empty());
    }

    #[test]
    fn taints_are_set_and_removed() {
        let (set, done) = taints(&words("k=v:NoSchedule"), &[], false, "n").unwrap();
        assert_eq!(
            (set.as_slice(), done),
            (&[json!({"key": "k", "value": "v", "effect": "NoSchedule"})][..], "tainted")
        );
        let again = taints(&words("k=w:NoSchedule"), &set, false, "n").unwrap_err().to_string();
        assert_eq!(again, "error: node n already has k taint(s) with same effect(s) and --overwrite is false");
        assert_eq!(taints(&words("k-"), &set, false, "n").unwrap(), (vec![], "untainted"));
        assert!(taints(&words("k=v:Never"), &[], false, "n").is_err());
    }
}
