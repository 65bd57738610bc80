//! Commands that patch objects: `patch`, `label`, `annotate` and `taint`.

use serde_json::{Map, Value, json};

use crate::cli::dry_run::DryRun;
use crate::cli::flags::Args;
use crate::cli::record;
use crate::error::{Error, Result, local_error};
use crate::printers::output::{OutputFormat, print_line, print_text};
use crate::resource::manifests;
use crate::resource::session::{Session, Target};
use crate::transport::api::{ApiRequest, JSON_PATCH, MERGE, STRATEGIC, with_query};

/// Patches an object as field manager `manager` and returns the result. A client dry run sends nothing.
pub(crate) async fn send(
    session: &Session,
    target: &Target,
    manager: &str,
    object: &Value,
    patch: &Value,
) -> Result<Value> {
    let (dry, form, mut patch) = (DryRun::from_args(&session.args)?, default_patch_type(target), patch.clone());
    record::annotate(&session.args, &mut patch);
    if dry == DryRun::Client || session.args.on("local") {
        return patched(target, object, form, &patch);
    }
    let path = with_query(&target.path(), &[("fieldManager", session.field_manager(manager)), ("dryRun", dry.query())]);
    session.api.json(ApiRequest::patch(path, form, &patch)).await
}

/// Applies a patch locally.
fn patched(target: &Target, object: &Value, form: &str, patch: &Value) -> Result<Value> {
    let resource = &target.resource;
    merged(object, form, patch, [&resource.group, &resource.version, &resource.kind])
}

/// Applies a patch locally to an object of this group, version and kind.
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
    outcome.map_err(|error| local_error(error.to_string()))?;
    Ok(after)
}

/// The default patch type. Custom resources do not support strategic merge patches.
pub(crate) fn default_patch_type(target: &Target) -> &'static str {
    let resource = &target.resource;
    let known = objects::kinds::find_kind(&resource.group, &resource.version, &resource.kind).is_some();
    if known { STRATEGIC } else { MERGE }
}

/// The patch type from `--type`. A local strategic merge is impossible for custom resources, whose list semantics are
/// unknown.
fn patch_type(args: &Args, target: &Target) -> Result<&'static str> {
    match args.text("type").unwrap_or("strategic") {
        "strategic" if args.on("local") && default_patch_type(target) != STRATEGIC => {
            let kind = format!("{}, Kind={}", target.resource.api_version(), target.resource.kind);
            Err(local_error(format!("strategic merge patch is not supported for {kind} locally, try --type merge")))
        }
        "strategic" => Ok(default_patch_type(target)),
        "merge" => Ok(MERGE),
        "json" => Ok(JSON_PATCH),
        other => Err(local_error(format!("--type must be one of [json merge strategic], not \"{other}\""))),
    }
}

pub(crate) async fn patch(session: &Session) -> Result<()> {
    let args = &session.args;
    let (dry, output) = (DryRun::from_args(args)?, OutputFormat::from_args(args)?);
    let text = match (args.text("patch"), args.text("patch-file")) {
        (Some(text), None) => text.to_owned(),
        (None, Some(file)) => {
            manifests::read_text(file).map_err(|error| local_error(format!("read {file}: {error}")))?
        }
        _ => return Err(local_error("must specify --patch or --patch-file containing the contents of the patch")),
    };
    let mut patch = objects::yaml::single(&text)
        .and_then(|document| document.map(|document| document.value(None)).transpose())
        .map_err(|error| local_error(format!("unable to parse \"{text}\": {error}")))?
        .ok_or_else(|| local_error("the patch is empty"))?;
    if patch.is_object() {
        record::annotate(args, &mut patch);
    }
    if args.on("local") {
        for (target, before) in session.objects(&args.words, false).await? {
            output.print_result(&target, "patched", &patched(&target, &before, patch_type(args, &target)?, &patch)?)?;
        }
        return Ok(());
    }
    for target in session.targets(&args.words, false).await? {
        let done = async {
            let form = patch_type(args, &target)?;
            let before = session.api.json(ApiRequest::get(target.path())).await?;
            let query = [("fieldManager", session.field_manager("kubectl-patch")), ("dryRun", dry.query())];
            let path = with_query(&session.path(&target), &query);
            let after = if dry == DryRun::Client {
                patched(&target, &before, form, &patch)?
            } else {
                session.api.json(ApiRequest::patch(path, form, &patch)).await?
            };
            let version = |object: &Value| object["metadata"]["resourceVersion"].clone();
            let idle = dry == DryRun::Off && version(&before) == version(&after);
            output.print_result(
                &target,
                &dry.with_suffix(if idle { "patched (no change)" } else { "patched" }),
                &after,
            )?;
            Ok::<_, Error>(())
        };
        session.defer_error(done.await)?;
    }
    Ok(())
}

/// `a=b` sets, `a-` removes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct MetadataChanges {
    set: Vec<(String, String)>,
    removed: Vec<String>,
}

/// Splits the arguments into object references and changes.
fn parse_changes(words: &[String], from_files: bool) -> Result<(&[String], MetadataChanges)> {
    let is_change = |word: &String| word.contains('=') || (word.len() > 1 && word.ends_with('-'));
    let begin = if from_files { 0 } else { words.iter().position(is_change).unwrap_or(words.len()) };
    let mut marks = MetadataChanges::default();
    for word in &words[begin..] {
        match (word.split_once('='), word.strip_suffix('-')) {
            (Some((name, value)), _) => marks.set.push((name.to_owned(), value.to_owned())),
            (None, Some(name)) => marks.removed.push(name.to_owned()),
            (None, None) => {
                return Err(local_error(format!("unexpected argument {word:?}: expected KEY=VALUE or KEY-")));
            }
        }
    }
    if let Some(name) = marks.removed.iter().find(|name| marks.set.iter().any(|(set, _)| set == *name)) {
        return Err(local_error(format!("can not both modify and remove {name} in the same command")));
    }
    Ok((&words[..begin], marks))
}

pub(crate) async fn label(session: &Session) -> Result<()> {
    update_metadata(session, "labels", "label", ["labeled", "unlabeled", "not labeled"]).await
}

pub(crate) async fn annotate(session: &Session) -> Result<()> {
    update_metadata(session, "annotations", "annotation", ["annotated", "annotated", "annotated"]).await
}

/// The keys to remove that do not exist. Upstream reports these only for labels.
fn missing<'m>(marks: &'m MetadataChanges, field: &str, known: &Value) -> Vec<&'m str> {
    let removed = marks.removed.iter().map(String::as_str);
    removed.filter(|name| field == "labels" && known[*name].is_null()).collect()
}

async fn load_objects(session: &Session, words: &[String]) -> Result<Vec<(Target, Value)>> {
    session.names_or_selector(words)?;
    session.objects(words, false).await
}

async fn update_metadata(session: &Session, field: &str, word: &str, [done, undone, idle]: [&str; 3]) -> Result<()> {
    let args = &session.args;
    let (dry, form) = (DryRun::from_args(args)?, OutputFormat::from_args(args)?);
    let (words, marks) = parse_changes(&args.words, manifests::are_given(args))?;
    if marks == MetadataChanges::default() && !args.on("list") {
        return Err(local_error(format!("at least one {word} update is required")));
    }
    let found = load_objects(session, words).await?;
    let several = found.len() > 1;
    if several && args.has("resource-version") {
        return Err(local_error("--resource-version may only be used with a single resource"));
    }
    for (target, object) in found {
        let done = async {
            let known = &object["metadata"][field];
            if args.on("list") {
                let indent = if several { " " } else { "" };
                if several {
                    let Target { resource, name, .. } = &target;
                    print_line(format!("Listing {field} for {}.{}/{name}:", resource.kind, resource.group))?;
                }
                print_text(
                    &known
                        .as_object()
                        .into_iter()
                        .flatten()
                        .map(|(name, value)| format!("{indent}{name}={}\n", value.as_str().unwrap_or_default()))
                        .collect::<String>(),
                )?;
                return Ok(());
            }
            let (change, removed) = changes(&marks, known, args.on("overwrite"))?;
            for name in missing(&marks, field, known) {
                print_line(format!("{word} \"{name}\" not found."))?;
            }
            let message = match (change.is_empty(), removed) {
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
            form.print_result(&target, &dry.with_suffix(message), &after)?;
            Ok::<_, Error>(())
        };
        session.defer_error(done.await)?;
    }
    Ok(())
}

/// Returns the patch, and whether it only removes keys.
fn changes(marks: &MetadataChanges, known: &Value, overwrite: bool) -> Result<(Map<String, Value>, bool)> {
    let mut change = Map::new();
    for (name, value) in &marks.set {
        match known[name.as_str()].as_str() {
            Some(old) if old == value => {}
            Some(old) if !overwrite => {
                return Err(local_error(format!("'{name}' already has a value ({old}), and --overwrite is false")));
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
                return Err(local_error(format!("taint \"{spec}\" not found")));
            }
            taints.retain(|taint| !is_it(taint));
            done = "untainted";
            continue;
        }
        if !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect) {
            return Err(local_error(format!(
                "invalid taint spec: {word}: the effect must be NoSchedule, PreferNoSchedule or NoExecute"
            )));
        }
        if taints.iter().any(is_it) {
            if !overwrite {
                return Err(local_error(format!(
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
    let (dry, form) = (DryRun::from_args(args)?, OutputFormat::from_args(args)?);
    let is_change = |word: &String| word.contains(':') || word.contains('=') || word.ends_with('-');
    let begin = args.words.iter().position(is_change).unwrap_or(args.words.len());
    if begin == args.words.len() {
        return Err(local_error("at least one taint update is required"));
    }
    for (target, node) in session.objects(&args.words[..begin], false).await? {
        let done = async {
            let known = node["spec"]["taints"].as_array().map(Vec::as_slice).unwrap_or_default();
            let (taints, done) = taints(&args.words[begin..], known, args.on("overwrite"), &target.name)?;
            let version = &node["metadata"]["resourceVersion"];
            let patch = json!({"metadata": {"resourceVersion": version}, "spec": {"taints": taints}});
            let after = if dry == DryRun::Client {
                patched(&target, &node, MERGE, &patch)?
            } else {
                let query = [("fieldManager", session.field_manager("kubectl-taint")), ("dryRun", dry.query())];
                let path = with_query(&target.path(), &query);
                // Replace the whole list, because a strategic merge would keep the removed taints.
                session.api.json(ApiRequest::patch(path, MERGE, &patch)).await?
            };
            form.print_result(&target, &dry.with_suffix(done), &after)?;
            Ok::<_, Error>(())
        };
        session.defer_error(done.await)?;
    }
    Ok(())
}

/// The JSON pointer to a kind's pod template.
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
    fn applies_patch_locally() {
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
    fn rejects_setting_and_removing_the_same_key() {
        assert!(parse_changes(&words("pod a b=c d-"), false).is_ok());
        assert!(parse_changes(&words("pod a b=c b-"), false).unwrap_err().to_string().contains("modify and remove b"));
    }

    #[test]
    fn rejects_local_strategic_merge_of_custom_resource() {
        let resource = crate::resource::resources::Resource {
            group: "a.io".into(),
            version: "v1".into(),
            kind: "Foo".into(),
            ..Default::default()
        };
        let target = Target { resource, namespace: String::new(), name: "a".into() };
        let form = |line: &str| {
            patch_type(&crate::cli::flags::parse(&crate::cli::verbs::flags_of("patch"), &words(line)).unwrap(), &target)
        };
        let error = form("--local -p {}").unwrap_err().to_string();
        assert_eq!(
            error,
            "error: strategic merge patch is not supported for a.io/v1, Kind=Foo locally, try --type merge"
        );
        assert_eq!((form("--local --type=merge").unwrap(), form("-p {}").unwrap()), (MERGE, MERGE));
    }

    #[test]
    fn splits_arguments_into_objects_and_changes() {
        let all = words("pod my-pod a=b=c d-");
        let (objects, marks) = parse_changes(&all, false).unwrap();
        assert_eq!(objects, ["pod", "my-pod"]);
        assert_eq!((marks.set, marks.removed), (vec![("a".into(), "b=c".into())], vec!["d".to_owned()]));
    }

    #[test]
    fn removes_missing_annotations_silently() {
        let marks = parse_changes(&words("a- b-"), true).unwrap().1;
        let known = json!({"a": "1"});
        assert_eq!(missing(&marks, "labels", &known), ["b"]);
        assert!(missing(&marks, "annotations", &known).is_empty());
    }

    #[test]
    fn replacing_a_value_requires_overwrite() {
        let known = json!({"a": "b"});
        let change = |line: &str, overwrite| changes(&parse_changes(&words(line), true).unwrap().1, &known, overwrite);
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
