//! `kubectl debug`: runs a debug container as an ephemeral container, in a copy of a pod, or in a pod with access to a
//! node.

use objects::names::suffix;
use objects::patch::{merge_patch, strategic_merge};
use objects::{kinds, schema, yaml};
use serde_json::{Value, json};

use crate::cli::flags::Args;
use crate::commands::exec;
use crate::error::{Error, Result, local_error};
use crate::printers::output::{print_bytes, print_line};
use crate::resource::pods;
use crate::resource::session::{Session, Target};
use crate::resource::watch::follow;
use crate::transport::api::{ApiRequest, STRATEGIC, with_query};

/// A debug profile, which sets the debug container's privileges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Profile {
    Legacy,
    General,
    Baseline,
    Restricted,
    Netadmin,
    Sysadmin,
}

impl Profile {
    fn from_args(args: &Args) -> Result<Self> {
        Ok(match args.text("profile").unwrap_or("general") {
            "legacy" => Self::Legacy,
            "general" => Self::General,
            "baseline" => Self::Baseline,
            "restricted" => Self::Restricted,
            "netadmin" => Self::Netadmin,
            "sysadmin" => Self::Sysadmin,
            other => {
                return Err(local_error(format!(
                    "unknown profile: {other}: valid profiles are general, baseline, restricted, netadmin, \
                     sysadmin and legacy"
                )));
            }
        })
    }

    /// The container's `securityContext`. On a node, the container already shares the host's PID namespace.
    fn security_context(self, on_node: bool) -> Value {
        match self {
            Self::General if !on_node => json!({"capabilities": {"add": ["SYS_PTRACE"]}}),
            Self::Legacy | Self::General | Self::Baseline => Value::Null,
            Self::Restricted => json!({
                "runAsNonRoot": true, "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
                "seccompProfile": {"type": "RuntimeDefault"},
            }),
            Self::Netadmin => json!({"capabilities": {"add": ["NET_ADMIN", "NET_RAW"]}}),
            Self::Sysadmin => json!({"privileged": true}),
        }
    }
}

/// Rejects incompatible flags.
fn check(args: &Args, has_command: bool) -> Result<()> {
    let (copies, has) = (args.has("copy-to"), |flag: &str| args.has(flag));
    let broken = [
        (
            copies && !has("image") && !has("set-image") && !has_command,
            "you must specify --image, --set-image or command arguments.",
        ),
        (
            copies && has_command && !has("container") && !has("image"),
            "you must specify an existing container or a new image when specifying args.",
        ),
        (copies && has("target"), "--target is incompatible with --copy-to. Use --share-processes instead."),
        (!copies && args.on("replace"), "--replace may only be used with --copy-to."),
        (!copies && args.on("same-node"), "--same-node may only be used with --copy-to."),
        (!copies && has("set-image"), "--set-image may only be used with --copy-to."),
        (!copies && !has("image"), "you must specify --image when not using --copy-to."),
        (args.on("tty") && !args.on("stdin"), "-i/--stdin is required for containers with -t/--tty=true"),
    ];
    broken.iter().find(|(is_so, _)| *is_so).map_or(Ok(()), |(_, why)| Err(local_error(*why)))
}

/// Builds the container fields that the flags set, and no others.
fn container(args: &Args, name: &str, command: &[String], security: Value) -> Result<Value> {
    let mut made = json!({"name": name, "stdin": args.on("stdin"), "tty": args.on("tty")});
    for (field, flag) in [("image", "image"), ("imagePullPolicy", "image-pull-policy")] {
        if let Some(value) = args.text(flag) {
            made[field] = value.into();
        }
    }
    if !command.is_empty() {
        let (field, other) = if args.on("arguments-only") { ("args", None) } else { ("command", Some("args")) };
        made[field] = json!(command);
        // The previous command's arguments do not apply to the new command.
        other.into_iter().for_each(|other| made[other] = Value::Null);
    }
    let mut env = Vec::new();
    for variable in args.all("env") {
        let (name, value) = variable.split_once('=').ok_or_else(|| local_error(format!("invalid env: {variable}")))?;
        env.push(json!({"name": name, "value": value}));
    }
    if !env.is_empty() {
        made["env"] = env.into();
    }
    if !security.is_null() {
        made["securityContext"] = security;
    }
    Ok(made)
}

/// Builds a complete new container from the flags.
fn new_container(args: &Args, name: &str, command: &[String], security: Value) -> Result<Value> {
    let mut made = json!({"terminationMessagePolicy": "File"});
    merge_patch(&mut made, container(args, name, command, security)?);
    Ok(made)
}

/// `--custom`: merges a partial container spec from a file into the profile's settings.
fn customize(args: &Args, container: &mut Value) -> Result<()> {
    let Some(file) = args.non_empty("custom") else { return Ok(()) };
    let wrong =
        |error: &dyn std::fmt::Display| local_error(format!("{file} does not contain a valid container spec: {error}"));
    let text = std::fs::read(file);
    let text =
        text.map_err(|error| local_error(format!("must pass a container spec json file for custom profile: {error}")))?;
    let text = yaml::text(&text).map_err(|error| wrong(&error))?;
    let document = yaml::single(&text).map_err(|error| wrong(&error))?.ok_or_else(|| wrong(&"the file is empty"))?;
    let mut custom = document.value(None).map_err(|error| wrong(&error))?;
    let Some(fields) = custom.as_object() else { return Err(wrong(&"expected an object")) };
    if ["name", "command", "image", "lifecycle", "volumeDevices"].iter().any(|field| fields.contains_key(*field)) {
        return Err(local_error(
            "name, command, image, lifecycle and volume devices are not modifiable via custom profile",
        ));
    }
    custom["name"] = container["name"].clone();
    let pod = |container: Value| json!({"spec": {"containers": [container]}});
    let mut whole = pod(container.take());
    let schema =
        kinds::find_object("v1", "Pod").and_then(schema::of).ok_or_else(|| wrong(&"the Pod schema is unavailable"))?;
    strategic_merge(&mut whole, pod(custom), schema).map_err(|error| wrong(&error))?;
    *container = whole["spec"]["containers"][0].take();
    Ok(())
}

/// Builds a node debugging pod, with the host's PID and network namespaces and its file system at `/host`.
fn node_debug_pod(args: &Args, node: &str, name: &str, command: &[String]) -> Result<Value> {
    let profile = Profile::from_args(args)?;
    let mut debug_container =
        new_container(args, args.text("container").unwrap_or("debugger"), command, profile.security_context(true))?;
    let mut spec = json!({"nodeName": node, "restartPolicy": "Never", "tolerations": [{"operator": "Exists"}]});
    if !matches!(profile, Profile::Baseline | Profile::Restricted) {
        ["hostNetwork", "hostPID", "hostIPC"].iter().for_each(|field| spec[*field] = true.into());
    }
    if matches!(profile, Profile::Legacy | Profile::General | Profile::Sysadmin) {
        debug_container["volumeMounts"] = json!([{"name": "host-root", "mountPath": "/host"}]);
        spec["volumes"] = json!([{"name": "host-root", "hostPath": {"path": "/"}}]);
    }
    customize(args, &mut debug_container)?;
    spec["containers"] = json!([debug_container]);
    let meta = json!({"name": name, "labels": {"app.kubernetes.io/managed-by": "kubectl-debug"}});
    Ok(json!({"apiVersion": "v1", "kind": "Pod", "metadata": meta, "spec": spec}))
}

/// Builds a copy of a pod and names the container to attach to, or `None` if only images change.
fn copy(args: &Args, pod: &Value, new: &str, command: &[String]) -> Result<(Value, Option<String>)> {
    let (profile, mut spec) = (Profile::from_args(args)?, pod["spec"].clone());
    let gone = [("nodeName", !args.on("same-node")), ("initContainers", !args.on_or("keep-init-containers", true))];
    for (field, _) in gone.into_iter().chain([("ephemeralContainers", true)]).filter(|(_, goes)| *goes) {
        spec.as_object_mut().into_iter().for_each(|spec| drop(spec.remove(field)));
    }
    if args.has("share-processes") || profile != Profile::Legacy {
        spec["shareProcessNamespace"] = args.on_or("share-processes", true).into();
    }
    let images: Vec<_> = args.listed("set-image").into_iter().filter_map(|pair| pair.split_once('=')).collect();
    let mut containers = spec["containers"].as_array().cloned().unwrap_or_default();
    for container in &mut containers {
        let of = |wanted: &str| images.iter().find(|(name, _)| *name == wanted).map(|(_, image)| *image);
        if let Some(image) = of(container["name"].as_str().unwrap_or_default()).or_else(|| of("*")) {
            container["image"] = image.into();
        }
        for probe in ["liveness", "readiness", "startup"].iter().filter(|probe| !args.on(&format!("keep-{probe}"))) {
            container.as_object_mut().into_iter().for_each(|it| drop(it.remove(&format!("{probe}Probe"))));
        }
    }
    let (name, security) = (args.text("container").unwrap_or(new), profile.security_context(false));
    let known = containers.iter_mut().find(|container| container["name"] == name);
    let chosen = match known {
        Some(known) => {
            merge_patch(known, container(args, name, command, security)?);
            Some(name.to_owned())
        }
        None if args.has("image") => {
            containers.push(new_container(args, name, command, security)?);
            Some(name.to_owned())
        }
        None if args.has("set-image") => None,
        None => return Err(local_error("you must specify image when creating new container")),
    };
    if let Some(debug_container) =
        containers.iter_mut().find(|container| chosen.as_deref().is_some_and(|name| container["name"] == name))
    {
        customize(args, debug_container)?;
    }
    spec["containers"] = containers.into();
    let mut meta = json!({"name": args.text("copy-to")});
    // Drop labels by default, or Services would route to the copy and controllers would adopt it.
    for part in ["labels", "annotations"].iter().filter(|part| args.on(&format!("keep-{part}"))) {
        meta[*part] = pod["metadata"][*part].clone();
    }
    Ok((json!({"apiVersion": "v1", "kind": "Pod", "metadata": meta, "spec": spec}), chosen))
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let (objects, command) = args.words.split_at(args.dash.unwrap_or(args.words.len()));
    check(args, !command.is_empty())?;
    let target = match objects {
        [word] => Some(pods::resolve(session, word).await?),
        [] if args.has("filename") => session.targets(&[], true).await?.into_iter().next(),
        _ => None,
    };
    let target =
        target.ok_or_else(|| local_error("NAME or filename is required for debug: specify one pod or node/NAME"))?;
    let object = session.api.json(ApiRequest::get(target.path())).await?;
    let notify = |text: String| if args.on("quiet") { Ok(()) } else { print_line(text) };
    if let Some(seen) = args.non_empty("target") {
        let hint = "If you don't see processes from this container it may be because the container runtime doesn't support this feature.";
        notify(format!("Targeting container {seen:?}. {hint}"))?;
    }
    if Profile::from_args(args)? == Profile::Legacy {
        eprintln!(
            "--profile=legacy is deprecated and planned to be removed in v1.39. It is recommended to specify other profile, for \
             example \"--profile=general\"."
        );
    }
    let (pod, container) = match target.resource.kind.as_str() {
        "Node" => {
            let (name, debug_container) =
                (format!("node-debugger-{}-{}", target.name, suffix(rand::random())), args.text("container"));
            let debug_container = debug_container.unwrap_or("debugger");
            notify(format!("Creating debugging pod {name} with container {debug_container} on node {}.", target.name))?;
            let pod = session.target(session.built_in_resource("pods")?, &name);
            create(session, &pod, &node_debug_pod(args, &target.name, &name, command)?).await?;
            (pod, Some(debug_container.to_owned()))
        }
        "Pod" => {
            let new = format!("debugger-{}", suffix(rand::random()));
            if !args.has("container") && args.has("image") {
                notify(format!("Defaulting debug container name to {new}."))?;
            }
            if args.has("copy-to") {
                create_copy(session, &target, &object, &new, command).await?
            } else {
                let name = args.text("container").unwrap_or(&new);
                (target.clone(), Some(add_ephemeral_container(session, &target, &object, name, command).await?))
            }
        }
        _ => return Err(local_error(format!("cannot debug {}: specify a pod or node/NAME", target.display_name()))),
    };
    match container.filter(|_| args.on_or("attach", args.on("stdin"))) {
        Some(container) => attach_or_print_logs(session, &pod, &container).await,
        None => Ok(()),
    }
}

async fn create(session: &Session, pod: &Target, object: &Value) -> Result<()> {
    let path = with_query(&pod.resource.path(Some(&pod.namespace)), &[("fieldManager", "kubectl-debug")]);
    session.api.json(ApiRequest::post(path, object)).await.map(drop)
}

async fn create_copy(
    session: &Session,
    target: &Target,
    pod: &Value,
    new: &str,
    command: &[String],
) -> Result<(Target, Option<String>)> {
    let (object, container) = copy(&session.args, pod, new, command)?;
    let mut containers = object["spec"]["containers"].as_array().into_iter().flatten();
    if let Some(debug_container) = containers.find(|it| it["name"].as_str() == container.as_deref()) {
        warn(pod, debug_container);
    }
    let name = session.args.text("copy-to").unwrap_or_default().to_owned();
    let copy = Target { name, ..target.clone() };
    create(session, &copy, &object).await?;
    if session.args.on("replace") {
        session.api.json(ApiRequest::delete(target.path(), &json!({"gracePeriodSeconds": 0}))).await?;
    }
    Ok((copy, container))
}

/// Whether the profile grants privileges that need root, while the pod runs as another user.
fn needs_root(pod: &Value, container: &Value) -> bool {
    let security = &container["securityContext"];
    let is_other = pod["spec"]["securityContext"]["runAsUser"].as_i64().is_some_and(|user| user != 0);
    let adds = security["capabilities"]["add"].as_array().is_some_and(|added| !added.is_empty());
    is_other && security["runAsUser"].as_i64() != Some(0) && (security["privileged"] == true || adds)
}

fn warn(pod: &Value, container: &Value) {
    if needs_root(pod, container) {
        eprintln!(
            "Warning: Non-root user is configured for the entire target Pod, and some capabilities granted by debug profile may not \
             work. Please consider using \"--custom\" with a custom profile that specifies \"securityContext.runAsUser: 0\"."
        );
    }
}

/// Adds an ephemeral container to a running pod and returns its name.
async fn add_ephemeral_container(
    session: &Session,
    target: &Target,
    pod: &Value,
    name: &str,
    command: &[String],
) -> Result<String> {
    let args = &session.args;
    let mut debug_container = new_container(args, name, command, Profile::from_args(args)?.security_context(false))?;
    customize(args, &mut debug_container)?;
    if let Some(seen) = args.text("target") {
        debug_container["targetContainerName"] = seen.into();
    }
    let path = with_query(&format!("{}/ephemeralcontainers", target.path()), &[("fieldManager", "kubectl-debug")]);
    warn(pod, &debug_container);
    // Order it after the existing ephemeral containers.
    let known = pods::containers(pod, &["ephemeralContainers"]).into_iter().filter(|known| *known != name);
    let order: Vec<Value> = known.chain([name]).map(|name| json!({"name": name})).collect();
    let patch =
        json!({"spec": {"ephemeralContainers": [debug_container], "$setElementOrder/ephemeralContainers": order}});
    session.api.json(ApiRequest::patch(path, STRATEGIC, &patch)).await?;
    Ok(name.to_owned())
}

/// A container's state: `waiting`, `running` or `terminated`.
fn state<'p>(pod: &'p Value, container: &str) -> &'p Value {
    let lists = ["containerStatuses", "ephemeralContainerStatuses", "initContainerStatuses"];
    let mut all = lists.iter().flat_map(|list| pod["status"][*list].as_array().into_iter().flatten());
    all.find(|status| status["name"] == container).map_or(&Value::Null, |status| &status["state"])
}

/// Attaches to a container once it runs, or prints its logs if it has already terminated.
async fn attach_or_print_logs(session: &Session, target: &Target, container: &str) -> Result<()> {
    let mut known = String::new();
    let judge = |pod: Option<&Value>| {
        let pod = pod.ok_or_else(|| local_error("the pod was deleted"))?;
        let state = state(pod, container);
        let why = state["waiting"]["message"].as_str().unwrap_or_default();
        if !why.is_empty() && why != known {
            eprintln!("Warning: container {container}: {why}");
            why.clone_into(&mut known);
        }
        Ok((!state["running"].is_null() || !state["terminated"].is_null()).then(|| pod.clone()))
    };
    let pod = follow(&session.api, target, judge).await?;
    if !state(&pod, container)["running"].is_null() {
        let outcome = exec::connect(session, &pod, container, &[]).await;
        let Some(why) = attach_failure(&outcome) else { return outcome };
        eprintln!("warning: couldn't attach to pod/{}, falling back to streaming logs: {why}", target.name);
    }
    let path = with_query(&format!("{}/log", target.path()), &[("container", container)]);
    print_bytes(&session.api.bytes(ApiRequest::get(path).accept("*/*")).await?)
}

/// Why the attach failed, if it did. The container may have terminated just before.
fn attach_failure(outcome: &Result<()>) -> Option<String> {
    outcome.as_ref().err().filter(|error| !matches!(error, Error::Exit(_))).map(Error::message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};

    fn args(line: &str) -> Args {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        flags::parse(&verbs::flags_of("debug"), &words).unwrap()
    }

    #[test]
    fn detects_root_privileges_in_non_root_pod() {
        let pod = |user: i64| json!({"spec": {"securityContext": {"runAsUser": user}}});
        let debug_container = json!({"securityContext": Profile::Netadmin.security_context(false)});
        assert!(
            needs_root(&pod(1000), &debug_container)
                && !needs_root(&pod(0), &debug_container)
                && !needs_root(&json!({}), &debug_container)
        );
        assert!(!needs_root(&pod(1000), &json!({"securityContext": Profile::Restricted.security_context(false)})));
        let root = json!({"securityContext": {"privileged": true, "runAsUser": 0}});
        assert!(!needs_root(&pod(1000), &root));
    }

    #[test]
    fn falls_back_to_logs_only_if_attach_failed() {
        assert_eq!(attach_failure(&Err(local_error("container not found"))).as_deref(), Some("container not found"));
        assert!(attach_failure(&Err(Error::Exit(3))).is_none() && attach_failure(&Ok(())).is_none());
    }

    #[test]
    fn node_pod_host_access_depends_on_profile() {
        let pod = node_debug_pod(&args("node/n -it --image=busybox"), "n", "x", &[]).unwrap();
        let spec = &pod["spec"];
        assert_eq!((&spec["hostPID"], &spec["nodeName"]), (&json!(true), &json!("n")));
        assert_eq!(spec["containers"][0]["volumeMounts"][0]["mountPath"], "/host");
        assert!(spec["containers"][0]["securityContext"].is_null());
        let pod = node_debug_pod(&args("node/n --image=busybox --profile=restricted"), "n", "x", &[]).unwrap();
        assert!(pod["spec"]["hostPID"].is_null() && pod["spec"]["volumes"].is_null());
        assert_eq!(pod["spec"]["containers"][0]["securityContext"]["runAsNonRoot"], true);
        assert!(node_debug_pod(&args("node/n --image=busybox --profile=all"), "n", "x", &[]).is_err());
    }

    #[test]
    fn custom_profile_extends_the_container() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("custom.yaml");
        let made = |text: &str| {
            std::fs::write(&file, text).unwrap();
            node_debug_pod(
                &args(&format!("node/n --image=busybox --env=A=1 --custom={}", file.display())),
                "n",
                "x",
                &[],
            )
        };
        let pod = made("{env: [{name: B, value: '2'}], securityContext: {runAsUser: 0}}").unwrap();
        let debug_container = &pod["spec"]["containers"][0];
        assert_eq!(
            (debug_container["env"].as_array().unwrap().len(), &debug_container["securityContext"]["runAsUser"]),
            (2, &json!(0))
        );
        assert_eq!((&debug_container["image"], &debug_container["name"]), (&json!("busybox"), &json!("debugger")));
        assert!(made("{image: other}").is_err() && made("[]").is_err());
    }

    #[test]
    fn copy_has_debug_container_and_no_owner() {
        let pod = json!({"metadata": {"name": "web", "labels": {"app": "web"}}, "spec": {"nodeName": "n", "containers": [
            {"name": "main", "image": "web:1", "args": ["serve"], "livenessProbe": {"exec": {}}}]}});
        let (made, chosen) = copy(&args("web --copy-to=try --image=busybox"), &pod, "debugger-x", &[]).unwrap();
        assert_eq!((made["metadata"].clone(), chosen.as_deref()), (json!({"name": "try"}), Some("debugger-x")));
        let spec = &made["spec"];
        assert!(spec["nodeName"].is_null() && spec["containers"][0]["livenessProbe"].is_null());
        assert_eq!(
            (&spec["shareProcessNamespace"], &spec["containers"][1]["image"]),
            (&json!(true), &json!("busybox"))
        );

        let sh = ["sh".to_owned()];
        let (made, chosen) = copy(&args("web --copy-to=try -c main"), &pod, "x", &sh).unwrap();
        let main = &made["spec"]["containers"][0];
        assert_eq!(
            (&main["command"], &main["image"], chosen.as_deref()),
            (&json!(["sh"]), &json!("web:1"), Some("main"))
        );
        assert!(main["args"].is_null());
        let (made, chosen) = copy(&args("web --copy-to=try --set-image=*=web:2"), &pod, "x", &[]).unwrap();
        assert_eq!((&made["spec"]["containers"][0]["image"], chosen), (&json!("web:2"), None));
    }

    #[test]
    fn rejects_incompatible_flags() {
        let check = |line: &str| check(&args(line), false);
        assert!(check("web --image=busybox").is_ok() && check("web --copy-to=x --set-image=*=y").is_ok());
        for wrong in ["web", "web --copy-to=x", "web --image=i --replace", "web --image=i -t"] {
            assert!(check(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn finds_container_state_in_every_status_list() {
        let pod = json!({"status": {"ephemeralContainerStatuses": [{"name": "d", "state": {"running": {}}}]}});
        assert!(state(&pod, "d")["running"].is_object() && state(&pod, "e").is_null());
    }
}
