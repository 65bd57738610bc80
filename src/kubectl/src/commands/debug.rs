//! `kubectl debug`: tools of another image beside a pod that runs, in a copy of a pod, or in a pod that sees a whole node.

use objects::names::suffix;
use objects::patch::{merge_patch, strategic_merge};
use objects::{kinds, schema, yaml};
use serde_json::{Value, json};

use crate::cli::flags::Args;
use crate::commands::exec;
use crate::error::{Error, Result, told};
use crate::printers::output::{put_bytes, say};
use crate::resource::pods;
use crate::resource::session::{Session, Target};
use crate::resource::watch::follow;
use crate::transport::api::{Call, STRATEGIC, with_query};

/// What a profile lets the tools do.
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
    fn of(args: &Args) -> Result<Self> {
        Ok(match args.text("profile").unwrap_or("general") {
            "legacy" => Self::Legacy,
            "general" => Self::General,
            "baseline" => Self::Baseline,
            "restricted" => Self::Restricted,
            "netadmin" => Self::Netadmin,
            "sysadmin" => Self::Sysadmin,
            other => {
                return Err(told(format!(
                    "unknown profile: {other}: there are general, baseline, restricted, netadmin, sysadmin and legacy"
                )));
            }
        })
    }

    /// The container's `securityContext`. On a node, tools see all processes as they are.
    fn rights(self, on_node: bool) -> Value {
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

/// What cannot be meant together.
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
    broken.iter().find(|(is_so, _)| *is_so).map_or(Ok(()), |(_, why)| Err(told(*why)))
}

/// The container as the flags describe it; what they leave out is not there.
fn container(args: &Args, name: &str, command: &[String], rights: Value) -> Result<Value> {
    let mut made = json!({"name": name, "stdin": args.on("stdin"), "tty": args.on("tty")});
    for (field, flag) in [("image", "image"), ("imagePullPolicy", "image-pull-policy")] {
        if let Some(value) = args.text(flag) {
            made[field] = value.into();
        }
    }
    if !command.is_empty() {
        let (field, other) = if args.on("arguments-only") { ("args", None) } else { ("command", Some("args")) };
        made[field] = json!(command);
        // The arguments of a former command mean nothing to this one.
        other.into_iter().for_each(|other| made[other] = Value::Null);
    }
    let mut env = Vec::new();
    for variable in args.all("env") {
        let (name, value) = variable.split_once('=').ok_or_else(|| told(format!("invalid env: {variable}")))?;
        env.push(json!({"name": name, "value": value}));
    }
    if !env.is_empty() {
        made["env"] = env.into();
    }
    if !rights.is_null() {
        made["securityContext"] = rights;
    }
    Ok(made)
}

/// The same as a whole new one.
fn fresh(args: &Args, name: &str, command: &[String], rights: Value) -> Result<Value> {
    let mut made = json!({"terminationMessagePolicy": "File"});
    merge_patch(&mut made, container(args, name, command, rights)?);
    Ok(made)
}

/// `--custom`: a part of a container in a file, which adds to what a profile says.
fn customize(args: &Args, container: &mut Value) -> Result<()> {
    let Some(file) = args.filled("custom") else { return Ok(()) };
    let wrong =
        |error: &dyn std::fmt::Display| told(format!("{file} does not contain a valid container spec: {error}"));
    let text = std::fs::read(file);
    let text =
        text.map_err(|error| told(format!("must pass a container spec json file for custom profile: {error}")))?;
    let text = yaml::text(&text).map_err(|error| wrong(&error))?;
    let document = yaml::single(&text).map_err(|error| wrong(&error))?.ok_or_else(|| wrong(&"it is empty"))?;
    let mut custom = document.value(None).map_err(|error| wrong(&error))?;
    let Some(fields) = custom.as_object() else { return Err(wrong(&"it is no object")) };
    if ["name", "command", "image", "lifecycle", "volumeDevices"].iter().any(|field| fields.contains_key(*field)) {
        return Err(told("name, command, image, lifecycle and volume devices are not modifiable via custom profile"));
    }
    custom["name"] = container["name"].clone();
    let pod = |container: Value| json!({"spec": {"containers": [container]}});
    let mut whole = pod(container.take());
    let schema = kinds::find_object("v1", "Pod").and_then(schema::of).ok_or_else(|| wrong(&"there are no pods"))?;
    strategic_merge(&mut whole, pod(custom), schema).map_err(|error| wrong(&error))?;
    *container = whole["spec"]["containers"][0].take();
    Ok(())
}

/// A pod that sees the node: its processes and network, and its files below `/host`.
fn of_node(args: &Args, node: &str, name: &str, command: &[String]) -> Result<Value> {
    let profile = Profile::of(args)?;
    let mut tools = fresh(args, args.text("container").unwrap_or("debugger"), command, profile.rights(true))?;
    let mut spec = json!({"nodeName": node, "restartPolicy": "Never", "tolerations": [{"operator": "Exists"}]});
    if !matches!(profile, Profile::Baseline | Profile::Restricted) {
        ["hostNetwork", "hostPID", "hostIPC"].iter().for_each(|field| spec[*field] = true.into());
    }
    if matches!(profile, Profile::Legacy | Profile::General | Profile::Sysadmin) {
        tools["volumeMounts"] = json!([{"name": "host-root", "mountPath": "/host"}]);
        spec["volumes"] = json!([{"name": "host-root", "hostPath": {"path": "/"}}]);
    }
    customize(args, &mut tools)?;
    spec["containers"] = json!([tools]);
    let meta = json!({"name": name, "labels": {"app.kubernetes.io/managed-by": "kubectl-debug"}});
    Ok(json!({"apiVersion": "v1", "kind": "Pod", "metadata": meta, "spec": spec}))
}

/// A copy of a pod, and which of its containers is the one to look into; `None`: images alone are others.
fn copy(args: &Args, pod: &Value, new: &str, command: &[String]) -> Result<(Value, Option<String>)> {
    let (profile, mut spec) = (Profile::of(args)?, pod["spec"].clone());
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
    let (name, rights) = (args.text("container").unwrap_or(new), profile.rights(false));
    let known = containers.iter_mut().find(|container| container["name"] == name);
    let chosen = match known {
        Some(known) => {
            merge_patch(known, container(args, name, command, rights)?);
            Some(name.to_owned())
        }
        None if args.has("image") => {
            containers.push(fresh(args, name, command, rights)?);
            Some(name.to_owned())
        }
        None if args.has("set-image") => None,
        None => return Err(told("you must specify image when creating new container")),
    };
    if let Some(tools) =
        containers.iter_mut().find(|container| chosen.as_deref().is_some_and(|name| container["name"] == name))
    {
        customize(args, tools)?;
    }
    spec["containers"] = containers.into();
    let mut meta = json!({"name": args.text("copy-to")});
    // By its labels, Services would lead to the copy, and controllers take it for theirs.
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
        [word] => Some(pods::meant(session, word).await?),
        [] if args.has("filename") => session.targets(&[], true).await?.into_iter().next(),
        _ => None,
    };
    let target = target.ok_or_else(|| told("NAME or filename is required for debug: one pod, or node/NAME"))?;
    let object = session.api.json(Call::get(target.path())).await?;
    let tell = |text: String| if args.on("quiet") { Ok(()) } else { say(text) };
    if let Some(seen) = args.filled("target") {
        let hint = "If you don't see processes from this container it may be because the container runtime doesn't support this feature.";
        tell(format!("Targeting container {seen:?}. {hint}"))?;
    }
    if Profile::of(args)? == Profile::Legacy {
        eprintln!(
            "--profile=legacy is deprecated and planned to be removed in v1.39. It is recommended to specify other profile, for \
             example \"--profile=general\"."
        );
    }
    let (pod, container) = match target.resource.kind.as_str() {
        "Node" => {
            let (name, tools) =
                (format!("node-debugger-{}-{}", target.name, suffix(rand::random())), args.text("container"));
            let tools = tools.unwrap_or("debugger");
            tell(format!("Creating debugging pod {name} with container {tools} on node {}.", target.name))?;
            let pod = session.target(session.known("pods")?, &name);
            create(session, &pod, &of_node(args, &target.name, &name, command)?).await?;
            (pod, Some(tools.to_owned()))
        }
        "Pod" => {
            let new = format!("debugger-{}", suffix(rand::random()));
            if !args.has("container") && args.has("image") {
                tell(format!("Defaulting debug container name to {new}."))?;
            }
            if args.has("copy-to") {
                copied(session, &target, &object, &new, command).await?
            } else {
                let name = args.text("container").unwrap_or(&new);
                (target.clone(), Some(beside(session, &target, &object, name, command).await?))
            }
        }
        _ => return Err(told(format!("{} cannot be debugged: name a pod, or node/NAME", target.shown()))),
    };
    match container.filter(|_| args.on_or("attach", args.on("stdin"))) {
        Some(container) => accompany(session, &pod, &container).await,
        None => Ok(()),
    }
}

async fn create(session: &Session, pod: &Target, object: &Value) -> Result<()> {
    let path = with_query(&pod.resource.path(Some(&pod.namespace)), &[("fieldManager", "kubectl-debug")]);
    session.api.json(Call::post(path, object)).await.map(drop)
}

async fn copied(
    session: &Session,
    target: &Target,
    pod: &Value,
    new: &str,
    command: &[String],
) -> Result<(Target, Option<String>)> {
    let (object, container) = copy(&session.args, pod, new, command)?;
    let mut containers = object["spec"]["containers"].as_array().into_iter().flatten();
    if let Some(tools) = containers.find(|it| it["name"].as_str() == container.as_deref()) {
        warn(pod, tools);
    }
    let name = session.args.text("copy-to").unwrap_or_default().to_owned();
    let copy = Target { name, ..target.clone() };
    create(session, &copy, &object).await?;
    if session.args.on("replace") {
        session.api.json(Call::delete(target.path(), &json!({"gracePeriodSeconds": 0}))).await?;
    }
    Ok((copy, container))
}

/// What a profile allows is root's alone, and the pod's user may be another.
fn is_hampered(pod: &Value, container: &Value) -> bool {
    let rights = &container["securityContext"];
    let is_other = pod["spec"]["securityContext"]["runAsUser"].as_i64().is_some_and(|user| user != 0);
    let adds = rights["capabilities"]["add"].as_array().is_some_and(|added| !added.is_empty());
    is_other && rights["runAsUser"].as_i64() != Some(0) && (rights["privileged"] == true || adds)
}

fn warn(pod: &Value, container: &Value) {
    if is_hampered(pod, container) {
        eprintln!(
            "Warning: Non-root user is configured for the entire target Pod, and some capabilities granted by debug profile may not \
             work. Please consider using \"--custom\" with a custom profile that specifies \"securityContext.runAsUser: 0\"."
        );
    }
}

/// A further container in a pod that runs. Returns its name.
async fn beside(session: &Session, target: &Target, pod: &Value, name: &str, command: &[String]) -> Result<String> {
    let args = &session.args;
    let mut tools = fresh(args, name, command, Profile::of(args)?.rights(false))?;
    customize(args, &mut tools)?;
    if let Some(seen) = args.text("target") {
        tools["targetContainerName"] = seen.into();
    }
    let path = with_query(&format!("{}/ephemeralcontainers", target.path()), &[("fieldManager", "kubectl-debug")]);
    warn(pod, &tools);
    // It follows those that are there.
    let known = pods::containers(pod, &["ephemeralContainers"]).into_iter().filter(|known| *known != name);
    let order: Vec<Value> = known.chain([name]).map(|name| json!({"name": name})).collect();
    let patch = json!({"spec": {"ephemeralContainers": [tools], "$setElementOrder/ephemeralContainers": order}});
    session.api.json(Call::patch(path, STRATEGIC, &patch)).await?;
    Ok(name.to_owned())
}

/// What is known of a container: `waiting`, `running` or `terminated`.
fn state<'p>(pod: &'p Value, container: &str) -> &'p Value {
    let lists = ["containerStatuses", "ephemeralContainerStatuses", "initContainerStatuses"];
    let mut all = lists.iter().flat_map(|list| pod["status"][*list].as_array().into_iter().flatten());
    all.find(|status| status["name"] == container).map_or(&Value::Null, |status| &status["state"])
}

/// Connects with a container once it runs; of one that has ended already the log is shown.
async fn accompany(session: &Session, target: &Target, container: &str) -> Result<()> {
    let mut known = String::new();
    let judge = |pod: Option<&Value>| {
        let pod = pod.ok_or_else(|| told("the pod was deleted"))?;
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
        let Some(why) = missed(&outcome) else { return outcome };
        eprintln!("warning: couldn't attach to pod/{}, falling back to streaming logs: {why}", target.name);
    }
    let path = with_query(&format!("{}/log", target.path()), &[("container", container)]);
    put_bytes(&session.api.bytes(Call::get(path).accept("*/*")).await?)
}

/// Why nobody was connected with a container: it may have ended just before.
fn missed(outcome: &Result<()>) -> Option<String> {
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
    fn rights_of_root_are_little_to_another_user() {
        let pod = |user: i64| json!({"spec": {"securityContext": {"runAsUser": user}}});
        let tools = json!({"securityContext": Profile::Netadmin.rights(false)});
        assert!(is_hampered(&pod(1000), &tools) && !is_hampered(&pod(0), &tools) && !is_hampered(&json!({}), &tools));
        assert!(!is_hampered(&pod(1000), &json!({"securityContext": Profile::Restricted.rights(false)})));
        let root = json!({"securityContext": {"privileged": true, "runAsUser": 0}});
        assert!(!is_hampered(&pod(1000), &root));
    }

    #[test]
    fn only_who_was_not_connected_gets_the_log() {
        assert_eq!(missed(&Err(told("container not found"))).as_deref(), Some("container not found"));
        assert!(missed(&Err(Error::Exit(3))).is_none() && missed(&Ok(())).is_none());
    }

    #[test]
    fn a_pod_on_a_node_sees_all_of_it_or_less() {
        let pod = of_node(&args("node/n -it --image=busybox"), "n", "x", &[]).unwrap();
        let spec = &pod["spec"];
        assert_eq!((&spec["hostPID"], &spec["nodeName"]), (&json!(true), &json!("n")));
        assert_eq!(spec["containers"][0]["volumeMounts"][0]["mountPath"], "/host");
        assert!(spec["containers"][0]["securityContext"].is_null());
        let pod = of_node(&args("node/n --image=busybox --profile=restricted"), "n", "x", &[]).unwrap();
        assert!(pod["spec"]["hostPID"].is_null() && pod["spec"]["volumes"].is_null());
        assert_eq!(pod["spec"]["containers"][0]["securityContext"]["runAsNonRoot"], true);
        assert!(of_node(&args("node/n --image=busybox --profile=all"), "n", "x", &[]).is_err());
    }

    #[test]
    fn a_file_says_more_of_the_tools() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("custom.yaml");
        let made = |text: &str| {
            std::fs::write(&file, text).unwrap();
            of_node(&args(&format!("node/n --image=busybox --env=A=1 --custom={}", file.display())), "n", "x", &[])
        };
        let pod = made("{env: [{name: B, value: '2'}], securityContext: {runAsUser: 0}}").unwrap();
        let tools = &pod["spec"]["containers"][0];
        assert_eq!((tools["env"].as_array().unwrap().len(), &tools["securityContext"]["runAsUser"]), (2, &json!(0)));
        assert_eq!((&tools["image"], &tools["name"]), (&json!("busybox"), &json!("debugger")));
        assert!(made("{image: other}").is_err() && made("[]").is_err());
    }

    #[test]
    fn a_copy_is_nobody_elses_and_has_the_tools() {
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
    fn what_makes_no_sense_is_told_before_anything_is_made() {
        let check = |line: &str| check(&args(line), false);
        assert!(check("web --image=busybox").is_ok() && check("web --copy-to=x --set-image=*=y").is_ok());
        for wrong in ["web", "web --copy-to=x", "web --image=i --replace", "web --image=i -t"] {
            assert!(check(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_containers_state_is_found_in_each_list() {
        let pod = json!({"status": {"ephemeralContainerStatuses": [{"name": "d", "state": {"running": {}}}]}});
        assert!(state(&pod, "d")["running"].is_object() && state(&pod, "e").is_null());
    }
}
