//! `kubectl create`, `run`, `expose` and `replace`, which create objects from manifests or flags.

mod configuration;
mod key_pair;
mod network;
pub(crate) mod rbac;
mod workloads;

use std::io::IsTerminal as _;

use serde_json::Value;

use crate::cli::dry_run::DryRun;
use crate::cli::flags::Args;
use crate::cli::record;
use crate::commands::delete::{self, wait_for_deletion};
use crate::commands::{apply, edit, exec, logs, patching};
use crate::error::{Error, Result, local_error};
use crate::kustomize::hash;
use crate::printers::output::{OutputFormat, print_line, print_text};
use crate::resource::manifests::{self, Manifest};
use crate::resource::session::{Session, Target};
use crate::resource::watch::{follow, with_timeout};
use crate::transport::api::{ApiRequest, JSON_PATCH, MERGE, STRATEGIC, with_query};

const MANAGER: &str = "kubectl-create";
const REPLACER: &str = "kubectl-replace";
const RUNNER: &str = "kubectl-run";

/// Creates an object. The server may generate its name.
async fn post(session: &Session, target: &Target, object: &Value, manager: &str) -> Result<Value> {
    let dry = DryRun::from_args(&session.args)?;
    let mut object = complete(&session.args, target, object.clone());
    if dry == DryRun::Client {
        return Ok(object);
    }
    // The manifest may be a copy of a live object, but a new object must not have a resourceVersion.
    if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        meta.remove("resourceVersion");
    }
    let path = target.resource.path(Some(&target.namespace));
    session.api.json(ApiRequest::post(write_path(session, &path, manager, dry), &object)).await
}

/// Adds the query parameters of a write to a path.
fn write_path(session: &Session, path: &str, manager: &str, dry: DryRun) -> String {
    let query = [
        ("fieldManager", session.field_manager(manager)),
        ("fieldValidation", manifests::validation(&session.args)),
        ("dryRun", dry.query()),
    ];
    with_query(path, &query)
}

/// Adds an explicit namespace, so that the output of a dry run creates the object there too.
fn complete(args: &Args, target: &Target, mut object: Value) -> Value {
    if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut)
        && !target.namespace.is_empty()
        && (args.non_empty("namespace").is_some() || manifests::are_given(args))
    {
        meta.insert("namespace".to_owned(), target.namespace.clone().into());
    }
    record::annotate(args, &mut object);
    apply::update_last_applied(args, &mut object);
    object
}

/// Creates an object and prints the result.
async fn send(session: &Session, object: &Value, done: &str, manager: &str) -> Result<Target> {
    let manifest = Manifest { object: object.clone(), source: "flags".to_owned() };
    let target = manifest.target(session).await?;
    let (dry, form) = (DryRun::from_args(&session.args)?, OutputFormat::from_args(&session.args)?);
    let made = post(session, &target, object, manager).await?;
    form.print_result(&target, &dry.with_suffix(done), &made)?;
    Ok(target)
}

/// The error of `create TYPE`: the server's message, after the prefix that upstream uses for most types.
fn creation_error(object: &Value, error: Error) -> Error {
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
        Error::Server { message, .. } => local_error(format!("failed to create {what} {message}")),
        other => other,
    }
}

/// `--raw`: sends the file to an API path and prints the response unchanged.
async fn raw(session: &Session, call: impl FnOnce(&Value) -> ApiRequest) -> Result<()> {
    match manifests::load(session).await?.as_slice() {
        [only] => print_text(&String::from_utf8_lossy(&session.api.bytes(call(&only.object)).await?)),
        _ => Err(local_error("--raw requires exactly one object")),
    }
}

/// `create -f`
pub(crate) async fn files(session: &Session) -> Result<()> {
    if let Some(path) = session.args.text("raw") {
        if session.args.on("edit") {
            return Err(local_error("--raw and --edit are mutually exclusive"));
        }
        return raw(session, |object| ApiRequest::post(path, object)).await;
    }
    if let Some(word) = session.args.words.first() {
        return Err(local_error(format!(
            "unknown type {word:?}: see `kubectl create --help` for the supported types, or use -f with a manifest"
        )));
    }
    let (dry, form) = (DryRun::from_args(&session.args)?, OutputFormat::from_args(&session.args)?);
    let mut manifests = apply::selected_manifests(session, "create").await?;
    if session.args.on("edit") {
        manifests = edit::edit_before_create(session, session.require_no_errors(&manifests)?)?;
    }
    for manifest in manifests {
        let done = async {
            let mut target = manifest.target(session).await?;
            let made = post(session, &target, &manifest.object, MANAGER).await;
            let made = made.map_err(|error| error.context(&format!("error when creating \"{}\"", manifest.source)))?;
            made["metadata"]["name"].as_str().unwrap_or_default().clone_into(&mut target.name);
            form.print_result(&target, &dry.with_suffix("created"), &made)
        };
        session.defer_error(done.await)?;
    }
    Ok(())
}

/// Validates the flags that apply only with `--force`.
fn check_replace(args: &Args) -> Result<()> {
    let force = args.on("force");
    let broken = [
        (
            !force && args.number("grace-period")?.is_some_and(|grace| grace >= 0),
            "--grace-period must have --force specified",
        ),
        (!force && args.duration("timeout")?.is_some(), "--timeout must have --force specified"),
        (
            force && args.has("subresource"),
            "--force cannot be used with --subresource, because it recreates the whole object",
        ),
        (force && DryRun::from_args(args)? != DryRun::Off, "--dry-run can not be used when --force is set"),
    ];
    broken.iter().find(|(is_so, _)| *is_so).map_or(Ok(()), |(_, why)| Err(local_error(*why)))
}

pub(crate) async fn replace(session: &Session) -> Result<()> {
    if let Some(path) = session.args.text("raw") {
        return raw(session, |object| ApiRequest::put(path, object)).await;
    }
    check_replace(&session.args)?;
    for manifest in manifests::load(session).await? {
        session.defer_error(replace_one(session, manifest).await)?;
    }
    Ok(())
}

async fn replace_one(session: &Session, manifest: Manifest) -> Result<()> {
    let (dry, form) = (DryRun::from_args(&session.args)?, OutputFormat::from_args(&session.args)?);
    let target = manifest.target(session).await?;
    let what = format!("error when replacing \"{}\"", manifest.source);
    let mut object = manifest.object;
    if session.args.on("force") {
        if let Some(old) = session.api.optional(&target.path()).await? {
            session.api.json(ApiRequest::delete(target.path(), &delete::options(&session.args)?)).await?;
            print_line(delete::line(&target, false, dry))?;
            wait_for_deletion(session, &target, old["metadata"]["uid"].as_str().unwrap_or_default()).await?;
        }
        // The deleted object's identity does not apply to the new one.
        if let Some(meta) = object["metadata"].as_object_mut() {
            ["resourceVersion", "uid", "creationTimestamp"].iter().for_each(|field| drop(meta.remove(*field)));
        }
        let made = post(session, &target, &object, REPLACER).await.map_err(|error| error.context(&what))?;
        return form.print_result(&target, "replaced", &made);
    }
    let path = write_path(session, &session.path(&target), REPLACER, dry);
    record::annotate(&session.args, &mut object);
    apply::update_last_applied(&session.args, &mut object);
    let made = if dry == DryRun::Client {
        object
    } else {
        session.api.json(ApiRequest::put(path, &object)).await.map_err(|error| error.context(&what))?
    };
    form.print_result(&target, &dry.with_suffix("replaced"), &made)
}

/// `create TYPE NAME …`
pub(crate) async fn run(session: &Session, kind: &str) -> Result<()> {
    let args = &session.args;
    let name = args.words.first().ok_or_else(|| {
        local_error(format!(
            "exactly one NAME is required, got 0\nSee 'kubectl create {kind} -h' for help and examples"
        ))
    })?;
    if kind == "token" {
        let response = rbac::token(session, name).await?;
        let form = OutputFormat::from_args(args)?;
        return if form.is_table() {
            // Omit the newline when writing to a file or pipe.
            let end = if std::io::stdout().is_terminal() { "\n" } else { "" };
            print_text(&format!("{}{end}", response["status"]["token"].as_str().unwrap_or_default()))
        } else {
            print_text(&form.write(&response)?)
        };
    }
    let mut object = match kind {
        "namespace" | "serviceaccount" | "configmap" | "quota" | "priorityclass" | "poddisruptionbudget" => {
            configuration::from_flags(kind, name, args)?
        }
        "deployment" | "cronjob" => workloads::from_flags(kind, name, args)?,
        "job" => workloads::job(session, name).await?,
        "ingress" => network::ingress(name, args)?,
        "rolebinding" | "clusterrolebinding" => rbac::binding(kind, name, args)?,
        "role" | "clusterrole" => rbac::role(session, kind, name).await?,
        _ => match kind.split_once(' ') {
            Some(("secret", kind)) => configuration::secret(kind, name, args)?,
            Some((_, kind)) => network::service(kind, name, args)?,
            None => return Err(local_error(format!("unknown type {kind:?}"))),
        },
    };
    if args.on("append-hash") {
        object["metadata"]["name"] = format!("{name}-{}", hash::with_name(&object)).into();
    }
    send(session, &object, "created", MANAGER).await.map(drop).map_err(|error| creation_error(&object, error))
}

pub(crate) async fn expose(session: &Session) -> Result<()> {
    let mut found = Vec::new();
    if manifests::are_given(&session.args) {
        // The manifests are sufficient, so the object need not exist yet.
        for manifest in manifests::load(session).await? {
            match manifest.target(session).await {
                Ok(target) => found.push((target, manifest.object)),
                Err(error) => session.defer_error(Err(error))?,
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
        session.defer_error(done.await)?;
    }
    Ok(())
}

pub(crate) async fn autoscale(session: &Session) -> Result<()> {
    for target in session.targets(&session.args.words, false).await? {
        let done = async {
            let scaler = workloads::autoscaler(&target, &session.args)?;
            send(session, &scaler, "autoscaled", "kubectl-autoscale").await.map(drop)
        };
        session.defer_error(done.await)?;
    }
    Ok(())
}

/// `kubectl run`: creates a pod and optionally attaches to it.
pub(crate) async fn pod(session: &Session) -> Result<()> {
    let args = &session.args;
    let name = args.words.first().ok_or_else(|| local_error("NAME is required for run"))?;
    let attached = args.on_or("attach", args.on("stdin"));
    if args.on("rm") && !attached {
        return Err(local_error(
            "--rm should only be used for attached containers\nSee 'kubectl run -h' for help and examples",
        ));
    }
    let (dry, form) = (DryRun::from_args(args)?, OutputFormat::from_args(args)?);
    let manifest = Manifest { object: workloads::pod(name, args)?, source: "flags".to_owned() };
    let target = manifest.target(session).await?;
    let service = args.on("expose").then(|| network::exposed(&target, &manifest.object, args)).transpose();
    let service = service.map_err(|error| match args.has("port") {
        true => error,
        false => local_error("--port must be set when exposing a service"),
    })?;
    let made = post(session, &target, &manifest.object, RUNNER).await?;
    // Create the Service only after the pod was accepted.
    let mut beside = None;
    if let Some(service) = service {
        match send(session, &service, "created", RUNNER).await {
            Ok(target) => beside = Some(target),
            Err(error) => session.defer_error(Err(error))?,
        }
    }
    if !attached {
        return form.print_result(&target, &dry.with_suffix("created"), &made);
    }
    let outcome = attach_and_wait(session, &target, &made).await;
    if args.on("rm") {
        let uid = made["metadata"]["uid"].as_str().unwrap_or_default();
        for (target, uid) in std::iter::once((&target, uid)).chain(beside.iter().map(|service| (service, ""))) {
            session.api.json(ApiRequest::delete(target.path(), &delete::options(args)?)).await?;
            wait_for_deletion(session, target, uid).await?;
            if !args.on("quiet") {
                print_line(delete::line(target, false, DryRun::Off))?;
            }
        }
    }
    outcome
}

/// Attaches to a new pod until it terminates, and exits with its exit code. With `restartPolicy: Always`, returns when
/// the connection ends.
async fn attach_and_wait(session: &Session, target: &Target, made: &Value) -> Result<()> {
    let limit = session.args.duration("pod-running-timeout")?.unwrap_or(std::time::Duration::from_secs(60));
    let late = || local_error("timed out waiting for the condition");
    let begun = follow(&session.api, target, reaches_phase(&["Running", "Succeeded", "Failed"]));
    let pod = with_timeout(Some(limit), begun).await?.ok_or_else(late)?;
    let mut was_attached = false;
    if pod["status"]["phase"] == "Running" {
        let outcome = exec::run(session, &target.name, &[]).await;
        if made["spec"]["restartPolicy"] == "Always" || matches!(outcome, Err(Error::Exit(_))) {
            return outcome;
        }
        if let Err(error) = &outcome {
            eprintln!("warning: couldn't attach to pod/{}, waiting for its log: {}", target.name, error.message());
        }
        was_attached = outcome.is_ok();
    }
    let pod = follow(&session.api, target, reaches_phase(&["Succeeded", "Failed"])).await?;
    if !was_attached {
        // The pod terminated before the attach, so print its logs instead.
        logs::run(session).await?;
    }
    exit_result(&format!("{}/{}", target.namespace, target.name), &pod)
}

fn reaches_phase(phases: &'static [&'static str]) -> impl FnMut(Option<&Value>) -> Result<Option<Value>> {
    move |pod: Option<&Value>| {
        let pod = pod.ok_or_else(|| local_error("the pod was deleted"))?;
        let phase = pod["status"]["phase"].as_str().unwrap_or_default();
        Ok(phases.contains(&phase).then(|| pod.clone()))
    }
}

/// Returns the exit code of a terminated pod's container.
fn exit_result(name: &str, pod: &Value) -> Result<()> {
    if pod["status"]["phase"] == "Succeeded" {
        return Ok(());
    }
    let end = &pod["status"]["containerStatuses"][0]["state"]["terminated"];
    match end["exitCode"].as_u64().and_then(|code| u8::try_from(code).ok()) {
        None | Some(0) => Err(local_error(format!("pod {name} failed with unknown exit code"))),
        Some(code) => {
            eprintln!("pod {name} terminated ({})", end["reason"].as_str().unwrap_or_default());
            Err(Error::Exit(code))
        }
    }
}

/// Applies `--overrides` to a pod or Service, with the patch type of `--override-type`.
fn overridden(object: Value, args: &Args) -> Result<Value> {
    let Some(text) = args.non_empty("overrides") else { return Ok(object) };
    let patch: Value = serde_json::from_str(text).map_err(|error| local_error(format!("--overrides: {error}")))?;
    let form = match args.non_empty("override-type").unwrap_or("merge") {
        "merge" => MERGE,
        "strategic" => STRATEGIC,
        "json" => JSON_PATCH,
        other => return Err(local_error(format!("invalid override type: {other}"))),
    };
    patching::merged(&object, form, &patch, ["", "v1", object["kind"].as_str().unwrap_or_default()])
}

/// Parses `NAME=VALUE` pairs into a JSON object.
fn pairs(values: &[&str]) -> Result<Value> {
    let pair = |text: &&str| -> Result<(String, Value)> {
        let (name, value) = text.split_once('=').ok_or_else(|| local_error(format!("{text:?} must be NAME=VALUE")))?;
        Ok((name.to_owned(), Value::from(value)))
    };
    values.iter().map(pair).collect::<Result<serde_json::Map<String, Value>>>().map(Value::Object)
}

/// Parses an int-or-string value: `8080`, `http`, `50%`.
fn int_or_string(text: &str) -> Value {
    text.parse::<i64>().map_or_else(|_| text.into(), Value::from)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn dry_run_includes_explicit_namespace() {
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
    fn overrides_use_the_requested_patch_type() {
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
    fn creation_errors_use_upstream_prefix() {
        let told = |object: Value| {
            let (reason, message) = ("AlreadyExists".to_owned(), "it exists".to_owned());
            creation_error(&object, Error::Server { code: 409, reason, message, details: Value::Null }).to_string()
        };
        assert_eq!(told(json!({"kind": "Deployment"})), "error: failed to create deployment: it exists");
        assert_eq!(told(json!({"kind": "Secret"})), "error: failed to create secret it exists");
        let service = json!({"kind": "Service", "spec": {"type": "NodePort"}});
        assert_eq!(told(service), "error: failed to create NodePort service: it exists");
        assert_eq!(told(json!({"kind": "Namespace"})), "Error from server (AlreadyExists): it exists");
    }

    #[test]
    fn run_returns_the_pod_exit_code() {
        let over = |phase: &str, code: i64| json!({"status": {"phase": phase, "containerStatuses": [{"state": {"terminated": {"exitCode": code}}}]}});
        assert!(exit_result("a/b", &over("Succeeded", 0)).is_ok());
        assert!(matches!(exit_result("a/b", &over("Failed", 4)), Err(Error::Exit(4))));
        let evicted = json!({"status": {"phase": "Failed"}});
        assert!(exit_result("a/b", &evicted).unwrap_err().to_string().ends_with("unknown exit code"));
    }
}
