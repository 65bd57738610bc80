//! `kubectl create`, `run`, `expose` and `replace`: new objects, of files or of flags.

mod configuration;
mod network;
pub(crate) mod rights;
mod workloads;

use std::io::IsTerminal as _;

use serde_json::Value;

use crate::cli::dry::Dry;
use crate::cli::flags::Args;
use crate::cli::record;
use crate::commands::delete::{self, gone};
use crate::commands::{apply, change, edit, exec, logs};
use crate::error::{Error, Result, told};
use crate::kustomize::hash;
use crate::printers::output::{Form, put, say};
use crate::resource::manifests::{self, Manifest};
use crate::resource::session::{Session, Target};
use crate::resource::watch::{follow, within};
use crate::transport::api::{Call, JSON_PATCH, MERGE, STRATEGIC, with_query};

const MANAGER: &str = "kubectl-create";
const REPLACER: &str = "kubectl-replace";
const RUNNER: &str = "kubectl-run";

/// Asks for a new object. A name may be made by the server.
async fn post(session: &Session, target: &Target, object: &Value, manager: &str) -> Result<Value> {
    let dry = Dry::of(&session.args)?;
    let mut object = complete(&session.args, target, object.clone());
    if dry == Dry::Client {
        return Ok(object);
    }
    // A manifest may be a copy of what was there; no new object has a version.
    if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        meta.remove("resourceVersion");
    }
    let path = target.resource.path(Some(&target.namespace));
    session.api.json(Call::post(written(session, &path, manager, dry), &object)).await
}

/// A path with what the flags say of a write.
fn written(session: &Session, path: &str, manager: &str, dry: Dry) -> String {
    let query = [
        ("fieldManager", session.manager(manager)),
        ("fieldValidation", manifests::validation(&session.args)),
        ("dryRun", dry.query()),
    ];
    with_query(path, &query)
}

/// With the namespace that the command names, so that whoever gets the object of a dry run makes it there, too.
fn complete(args: &Args, target: &Target, mut object: Value) -> Value {
    if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut)
        && !target.namespace.is_empty()
        && (args.filled("namespace").is_some() || manifests::are_named(args))
    {
        meta.insert("namespace".to_owned(), target.namespace.clone().into());
    }
    record::note(args, &mut object);
    apply::renote(args, &mut object);
    object
}

/// Sends an object and says so.
async fn send(session: &Session, object: &Value, done: &str, manager: &str) -> Result<Target> {
    let manifest = Manifest { object: object.clone(), source: "flags".to_owned() };
    let target = manifest.target(session).await?;
    let (dry, form) = (Dry::of(&session.args)?, Form::of(&session.args)?);
    let made = post(session, &target, object, manager).await?;
    form.tell(&target, &dry.told(done), &made)?;
    Ok(target)
}

/// What `create TYPE` says where the server refuses: its own words, after those that upstream has for most types.
fn refused(object: &Value, error: Error) -> Error {
    let kind = object["kind"].as_str().unwrap_or_default();
    let what = match kind {
        "Namespace" | "Role" | "ClusterRole" => return error,
        "Secret" => "secret".to_owned(),
        "Service" => format!("{} service:", object["spec"]["type"].as_str().unwrap_or("ClusterIP")),
        "ResourceQuota" => "quota:".to_owned(),
        "PodDisruptionBudget" => "poddisruptionbudgets:".to_owned(),
        _ => format!("{}:", kind.to_lowercase()),
    };
    match error {
        Error::Server { message, .. } => told(format!("failed to create {what} {message}")),
        other => other,
    }
}

/// `--raw`: what a file holds goes to a path of the API, and the answer is shown as it is.
async fn raw(session: &Session, call: impl FnOnce(&Value) -> Call) -> Result<()> {
    match manifests::load(session).await?.as_slice() {
        [only] => put(&String::from_utf8_lossy(&session.api.bytes(call(&only.object)).await?)),
        _ => Err(told("--raw takes one object")),
    }
}

/// `create -f`
pub(crate) async fn files(session: &Session) -> Result<()> {
    if let Some(path) = session.args.text("raw") {
        if session.args.on("edit") {
            return Err(told("--raw and --edit are mutually exclusive"));
        }
        return raw(session, |object| Call::post(path, object)).await;
    }
    if let Some(word) = session.args.words.first() {
        return Err(told(format!(
            "unknown type {word:?}: `kubectl create --help` says what can be made of flags, -f takes all"
        )));
    }
    let (dry, form) = (Dry::of(&session.args)?, Form::of(&session.args)?);
    let mut manifests = apply::chosen(session, "create").await?;
    if session.args.on("edit") {
        manifests = edit::before(session, session.whole(&manifests)?)?;
    }
    for manifest in manifests {
        let done = async {
            let mut target = manifest.target(session).await?;
            let made = post(session, &target, &manifest.object, MANAGER).await;
            let made = made.map_err(|error| error.during(&format!("error when creating \"{}\"", manifest.source)))?;
            made["metadata"]["name"].as_str().unwrap_or_default().clone_into(&mut target.name);
            form.tell(&target, &dry.told("created"), &made)
        };
        session.go_on(done.await)?;
    }
    Ok(())
}

/// What only counts where the former object is deleted first.
fn check_replace(args: &Args) -> Result<()> {
    let force = args.on("force");
    let broken = [
        (
            !force && args.number("grace-period")?.is_some_and(|grace| grace >= 0),
            "--grace-period must have --force specified",
        ),
        (!force && args.span("timeout")?.is_some(), "--timeout must have --force specified"),
        (force && args.has("subresource"), "--force cannot be used with --subresource: it makes whole objects anew"),
        (force && Dry::of(args)? != Dry::Not, "--dry-run can not be used when --force is set"),
    ];
    broken.iter().find(|(is_so, _)| *is_so).map_or(Ok(()), |(_, why)| Err(told(*why)))
}

pub(crate) async fn replace(session: &Session) -> Result<()> {
    if let Some(path) = session.args.text("raw") {
        return raw(session, |object| Call::put(path, object)).await;
    }
    check_replace(&session.args)?;
    for manifest in manifests::load(session).await? {
        session.go_on(replace_one(session, manifest).await)?;
    }
    Ok(())
}

async fn replace_one(session: &Session, manifest: Manifest) -> Result<()> {
    let (dry, form) = (Dry::of(&session.args)?, Form::of(&session.args)?);
    let target = manifest.target(session).await?;
    let what = format!("error when replacing \"{}\"", manifest.source);
    let mut object = manifest.object;
    if session.args.on("force") {
        if let Some(old) = session.api.optional(&target.path()).await? {
            session.api.json(Call::delete(target.path(), &delete::options(&session.args)?)).await?;
            say(delete::line(&target, false, dry))?;
            gone(session, &target, old["metadata"]["uid"].as_str().unwrap_or_default()).await?;
        }
        // Of the former object's life nothing holds for the new one.
        if let Some(meta) = object["metadata"].as_object_mut() {
            ["resourceVersion", "uid", "creationTimestamp"].iter().for_each(|field| drop(meta.remove(*field)));
        }
        let made = post(session, &target, &object, REPLACER).await.map_err(|error| error.during(&what))?;
        return form.tell(&target, "replaced", &made);
    }
    let path = written(session, &session.path(&target), REPLACER, dry);
    record::note(&session.args, &mut object);
    apply::renote(&session.args, &mut object);
    let made = if dry == Dry::Client {
        object
    } else {
        session.api.json(Call::put(path, &object)).await.map_err(|error| error.during(&what))?
    };
    form.tell(&target, &dry.told("replaced"), &made)
}

/// `create TYPE NAME …`
pub(crate) async fn run(session: &Session, kind: &str) -> Result<()> {
    let args = &session.args;
    let name = args.words.first().ok_or_else(|| {
        told(format!("exactly one NAME is required, got 0\nSee 'kubectl create {kind} -h' for help and examples"))
    })?;
    if kind == "token" {
        let answer = rights::token(session, name).await?;
        let form = Form::of(args)?;
        return if form.is_table() {
            // What goes into a file or a pipe is the token alone.
            let end = if std::io::stdout().is_terminal() { "\n" } else { "" };
            put(&format!("{}{end}", answer["status"]["token"].as_str().unwrap_or_default()))
        } else {
            put(&form.write(&answer)?)
        };
    }
    let mut object = match kind {
        "namespace" | "serviceaccount" | "configmap" | "quota" | "priorityclass" | "poddisruptionbudget" => {
            configuration::of_flags(kind, name, args)?
        }
        "deployment" | "cronjob" => workloads::of_flags(kind, name, args)?,
        "job" => workloads::job(session, name).await?,
        "ingress" => network::ingress(name, args)?,
        "rolebinding" | "clusterrolebinding" => rights::binding(kind, name, args)?,
        "role" | "clusterrole" => rights::role(session, kind, name).await?,
        _ => match kind.split_once(' ') {
            Some(("secret", kind)) => configuration::secret(kind, name, args)?,
            Some((_, kind)) => network::service(kind, name, args)?,
            None => return Err(told(format!("unknown type {kind:?}"))),
        },
    };
    if args.on("append-hash") {
        object["metadata"]["name"] = format!("{name}-{}", hash::with_name(&object)).into();
    }
    send(session, &object, "created", MANAGER).await.map(drop).map_err(|error| refused(&object, error))
}

pub(crate) async fn expose(session: &Session) -> Result<()> {
    let mut found = Vec::new();
    if manifests::are_named(&session.args) {
        // What files say is enough: the object need not be there yet.
        for manifest in manifests::load(session).await? {
            match manifest.target(session).await {
                Ok(target) => found.push((target, manifest.object)),
                Err(error) => session.go_on(Err(error))?,
            }
        }
    } else {
        found = session.objects(&session.args.words, false).await?;
    }
    for (target, object) in found {
        let done = async {
            let service = network::exposed(&target, &object, &session.args)?;
            send(session, &service, "exposed", "kubectl-expose").await.map(drop)
        };
        session.go_on(done.await)?;
    }
    Ok(())
}

pub(crate) async fn autoscale(session: &Session) -> Result<()> {
    for target in session.targets(&session.args.words, false).await? {
        let done = async {
            let scaler = workloads::autoscaler(&target, &session.args)?;
            send(session, &scaler, "autoscaled", "kubectl-autoscale").await.map(drop)
        };
        session.go_on(done.await)?;
    }
    Ok(())
}

/// `run`: a pod, and what it says and hears if somebody wants to.
pub(crate) async fn pod(session: &Session) -> Result<()> {
    let args = &session.args;
    let name = args.words.first().ok_or_else(|| told("NAME is required for run"))?;
    let attached = args.on_or("attach", args.on("stdin"));
    if args.on("rm") && !attached {
        return Err(told(
            "--rm should only be used for attached containers\nSee 'kubectl run -h' for help and examples",
        ));
    }
    let (dry, form) = (Dry::of(args)?, Form::of(args)?);
    let manifest = Manifest { object: workloads::pod(name, args)?, source: "flags".to_owned() };
    let target = manifest.target(session).await?;
    let service = args.on("expose").then(|| network::exposed(&target, &manifest.object, args)).transpose();
    let service = service.map_err(|error| match args.has("port") {
        true => error,
        false => told("--port must be set when exposing a service"),
    })?;
    let made = post(session, &target, &manifest.object, RUNNER).await?;
    // Only now: to a pod that was refused nothing is to lead.
    let mut beside = None;
    if let Some(service) = service {
        match send(session, &service, "created", RUNNER).await {
            Ok(target) => beside = Some(target),
            Err(error) => session.go_on(Err(error))?,
        }
    }
    if !attached {
        return form.tell(&target, &dry.told("created"), &made);
    }
    let outcome = accompany(session, &target, &made).await;
    if args.on("rm") {
        let uid = made["metadata"]["uid"].as_str().unwrap_or_default();
        for (target, uid) in std::iter::once((&target, uid)).chain(beside.iter().map(|service| (service, ""))) {
            session.api.json(Call::delete(target.path(), &delete::options(args)?)).await?;
            gone(session, target, uid).await?;
            if !args.on("quiet") {
                say(delete::line(target, false, Dry::Not))?;
            }
        }
    }
    outcome
}

/// Connects with a new pod until it is over, and ends as it does. One that is started again and again is left with the connection.
async fn accompany(session: &Session, target: &Target, made: &Value) -> Result<()> {
    let limit = session.args.span("pod-running-timeout")?.unwrap_or(std::time::Duration::from_secs(60));
    let late = || told("timed out waiting for the condition");
    let begun = follow(&session.api, target, reaches(&["Running", "Succeeded", "Failed"]));
    let pod = within(Some(limit), begun).await?.ok_or_else(late)?;
    let mut heard = false;
    if pod["status"]["phase"] == "Running" {
        let outcome = exec::run(session, &target.name, &[]).await;
        if made["spec"]["restartPolicy"] == "Always" || matches!(outcome, Err(Error::Exit(_))) {
            return outcome;
        }
        if let Err(error) = &outcome {
            eprintln!("warning: couldn't attach to pod/{}, waiting for its log: {}", target.name, error.message());
        }
        heard = outcome.is_ok();
    }
    let pod = follow(&session.api, target, reaches(&["Succeeded", "Failed"])).await?;
    if !heard {
        // Over before anybody could be connected with it: its log has all it said.
        logs::run(session).await?;
    }
    ended(&format!("{}/{}", target.namespace, target.name), &pod)
}

fn reaches(phases: &'static [&'static str]) -> impl FnMut(Option<&Value>) -> Result<Option<Value>> {
    move |pod: Option<&Value>| {
        let pod = pod.ok_or_else(|| told("the pod was deleted"))?;
        let phase = pod["status"]["phase"].as_str().unwrap_or_default();
        Ok(phases.contains(&phase).then(|| pod.clone()))
    }
}

/// The exit code of a pod that is over is that of its container.
fn ended(name: &str, pod: &Value) -> Result<()> {
    if pod["status"]["phase"] == "Succeeded" {
        return Ok(());
    }
    let end = &pod["status"]["containerStatuses"][0]["state"]["terminated"];
    match end["exitCode"].as_u64().and_then(|code| u8::try_from(code).ok()) {
        None | Some(0) => Err(told(format!("pod {name} failed with unknown exit code"))),
        Some(code) => {
            eprintln!("pod {name} terminated ({})", end["reason"].as_str().unwrap_or_default());
            Err(Error::Exit(code))
        }
    }
}

/// A pod or service with what `--overrides` says, in the way of `--override-type`.
fn overridden(object: Value, args: &Args) -> Result<Value> {
    let Some(text) = args.filled("overrides") else { return Ok(object) };
    let patch: Value = serde_json::from_str(text).map_err(|error| told(format!("--overrides: {error}")))?;
    let form = match args.filled("override-type").unwrap_or("merge") {
        "merge" => MERGE,
        "strategic" => STRATEGIC,
        "json" => JSON_PATCH,
        other => return Err(told(format!("invalid override type: {other}"))),
    };
    change::merged(&object, form, &patch, ["", "v1", object["kind"].as_str().unwrap_or_default()])
}

/// `NAME=VALUE` of each, as an object.
fn pairs(values: &[&str]) -> Result<Value> {
    let pair = |text: &&str| -> Result<(String, Value)> {
        let (name, value) = text.split_once('=').ok_or_else(|| told(format!("{text:?} must be NAME=VALUE")))?;
        Ok((name.to_owned(), Value::from(value)))
    };
    values.iter().map(pair).collect::<Result<serde_json::Map<String, Value>>>().map(Value::Object)
}

/// A number, where it is one: `8080`, `http`, `50%`.
fn number_or_text(text: &str) -> Value {
    text.parse::<i64>().map_or_else(|_| text.into(), Value::from)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_dry_run_names_the_namespace_that_the_command_names() {
        let resource = crate::resource::resources::Resource::default();
        let target = Target { resource, namespace: "shop".into(), name: "a".into() };
        let completed = |words: &[&str]| {
            let words: Vec<_> = words.iter().map(|word| (*word).to_owned()).collect();
            let args = crate::cli::flags::parse(&crate::cli::verbs::flags_of("create namespace"), &words).unwrap();
            complete(&args, &target, json!({"metadata": {"name": "a"}}))["metadata"]["namespace"].clone()
        };
        assert_eq!(completed(&["a", "-n", "shop"]), "shop");
        assert_eq!(completed(&["a"]), Value::Null);
    }

    #[test]
    fn what_overrides_an_object_is_merged_as_one_likes() {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [{"name": "a", "image": "i"}]}});
        let made = |way: &str, patch: Value| {
            let words = [format!("--override-type={way}"), format!("--overrides={patch}")];
            let args = crate::cli::flags::parse(&crate::cli::verbs::flags_of("run"), &words).unwrap();
            overridden(pod.clone(), &args).map(|pod| pod["spec"]["containers"][0].clone())
        };
        let patch = json!({"spec": {"containers": [{"name": "a", "tty": true}]}});
        assert_eq!(made("strategic", patch.clone()).unwrap(), json!({"name": "a", "image": "i", "tty": true}));
        assert_eq!(made("merge", patch).unwrap(), json!({"name": "a", "tty": true}));
        let patch = json!([{"op": "add", "path": "/spec/containers/0/tty", "value": true}]);
        assert_eq!(made("json", patch).unwrap()["tty"], true);
        assert!(made("other", json!({})).is_err());
    }

    #[test]
    fn a_refusal_begins_as_upstreams_does() {
        let told = |object: Value| {
            let (reason, message) = ("AlreadyExists".to_owned(), "it exists".to_owned());
            refused(&object, Error::Server { code: 409, reason, message, details: Value::Null }).to_string()
        };
        assert_eq!(told(json!({"kind": "Deployment"})), "error: failed to create deployment: it exists");
        assert_eq!(told(json!({"kind": "Secret"})), "error: failed to create secret it exists");
        let service = json!({"kind": "Service", "spec": {"type": "NodePort"}});
        assert_eq!(told(service), "error: failed to create NodePort service: it exists");
        assert_eq!(told(json!({"kind": "Namespace"})), "Error from server (AlreadyExists): it exists");
    }

    #[test]
    fn a_pod_that_was_run_hands_on_its_exit_code() {
        let over = |phase: &str, code: i64| json!({"status": {"phase": phase, "containerStatuses": [{"state": {"terminated": {"exitCode": code}}}]}});
        assert!(ended("a/b", &over("Succeeded", 0)).is_ok());
        assert!(matches!(ended("a/b", &over("Failed", 4)), Err(Error::Exit(4))));
        let evicted = json!({"status": {"phase": "Failed"}});
        assert!(ended("a/b", &evicted).unwrap_err().to_string().ends_with("unknown exit code"));
    }
}
