//! Generators for pods and workloads.

use objects::quantity::Quantity;
use regex_lite::Regex;
use serde_json::{Value, json};

use super::{overridden, pairs};
use crate::cli::flags::Args;
use crate::error::{Result, local_error};
use crate::resource::pods::resolve;
use crate::resource::session::{Session, Target};
use crate::transport::api::ApiRequest;

/// The arguments after `--`.
fn command(args: &Args) -> &[String] {
    args.dash.and_then(|dash| args.words.get(dash..)).unwrap_or_default()
}

/// Derives a container name from an image: `nginx` from `lab:5000/a/nginx:1`.
fn container_name(image: &str) -> String {
    let name = image.rsplit('/').next().unwrap_or_default().split(['@', ':']).next().unwrap_or_default();
    name.to_lowercase().replace(['_', '.'], "-")
}

fn containers(args: &Args, name: Option<&str>) -> Result<Vec<Value>> {
    let images = args.all("image");
    if images.is_empty() {
        return Err(local_error("required flag(s) \"image\" not set"));
    }
    let port = args.number("port")?;
    let container = |image: &&str| {
        let mut container = json!({"name": name.map_or_else(|| container_name(image), str::to_owned), "image": image});
        if let Some(port) = port {
            container["ports"] = json!([{"containerPort": port}]);
        }
        if !command(args).is_empty() {
            container["command"] = json!(command(args));
        }
        container
    };
    Ok(images.iter().map(container).collect())
}

pub(super) fn from_flags(kind: &str, name: &str, args: &Args) -> Result<Value> {
    if kind == "cronjob" {
        let schedule = args.text("schedule").ok_or_else(|| local_error("required flag(s) \"schedule\" not set"))?;
        let restart = args.text("restart").unwrap_or("OnFailure");
        let spec = json!({"containers": containers(args, Some(name))?, "restartPolicy": restart});
        let job = json!({"metadata": {"name": name}, "spec": {"template": {"spec": spec}}});
        return Ok(json!({
            "apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": name}, "spec": {"schedule": schedule, "jobTemplate": job},
        }));
    }
    let labels = json!({"app": name});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": containers(args, None)?}});
    let spec = json!({"replicas": args.number("replicas")?.unwrap_or(1), "selector": {"matchLabels": labels}, "template": template});
    Ok(
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name, "labels": labels}, "spec": spec}),
    )
}

pub(super) async fn job(session: &Session, name: &str) -> Result<Value> {
    let args = &session.args;
    let Some(from) = args.text("from") else {
        let spec = json!({"containers": containers(args, Some(name))?, "restartPolicy": "Never"});
        return Ok(
            json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": {"template": {"spec": spec}}}),
        );
    };
    let source = session.api.json(ApiRequest::get(resolve(session, from).await?.path())).await?;
    if source["kind"] != "CronJob" {
        return Err(local_error("from must be an existing cronjob"));
    }
    let template = &source["spec"]["jobTemplate"];
    let mut notes = template["metadata"]["annotations"].clone();
    notes["cronjob.kubernetes.io/instantiate"] = "manual".into();
    let owner = json!({
        "apiVersion": "batch/v1", "kind": "CronJob", "name": source["metadata"]["name"], "uid": source["metadata"]["uid"], "controller": true,
    });
    let mut meta = json!({"name": name, "annotations": notes, "ownerReferences": [owner]});
    if template["metadata"]["labels"].is_object() {
        meta["labels"] = template["metadata"]["labels"].clone();
    }
    Ok(json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": meta, "spec": template["spec"]}))
}

/// Whether the name is a valid image reference: `[HOST[:PORT]/]PATH[:TAG][@DIGEST]`.
fn is_image(name: &str) -> bool {
    const PART: &str = "[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*";
    let host = r"(?:(?:[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?(?:\.[A-Za-z0-9-]+)*|\[[0-9A-Fa-f:]+\])(?::[0-9]+)?/)?";
    let end = r"(?::[A-Za-z0-9_][A-Za-z0-9_.-]{0,127})?(?:@[A-Za-z][A-Za-z0-9+._-]*:[0-9A-Fa-f]{32,})?";
    let form = Regex::new(&format!("^{host}{PART}(?:/{PART})*{end}$"));
    form.is_ok_and(|form| form.is_match(name))
}

pub(super) fn pod(name: &str, args: &Args) -> Result<Value> {
    if let Some(image) = args.text("image").filter(|image| !is_image(image)) {
        return Err(local_error(format!("Invalid image name \"{image}\": invalid reference format")));
    }
    let mut container = containers(args, Some(name))?.swap_remove(0);
    if let Some(command) = container["command"].as_array().cloned()
        && !args.on("command")
    {
        container["args"] = command.into();
    }
    let mut env = Vec::new();
    for variable in args.all("env") {
        let (name, value) = variable.split_once('=').ok_or_else(|| local_error(format!("invalid env: {variable}")))?;
        env.push(json!({"name": name, "value": value}));
    }
    let given = [
        ("env", json!(env), !env.is_empty()),
        ("imagePullPolicy", json!(args.text("image-pull-policy")), args.has("image-pull-policy")),
        ("stdin", json!(true), args.on("stdin")),
        ("stdinOnce", json!(true), args.on("stdin") && !args.on("leave-stdin-open")),
        ("tty", json!(true), args.on("tty")),
        ("securityContext", json!({"privileged": true}), args.on("privileged")),
    ];
    for (field, value, _) in given.into_iter().filter(|(_, _, given)| *given) {
        container[field] = value;
    }
    if let Some(members) = container.as_object_mut().filter(|_| !args.on("command")) {
        members.remove("command");
    }
    let labels = if args.has("labels") { pairs(&args.listed("labels"))? } else { json!({"run": name}) };
    let mut meta = json!({"name": name, "labels": labels});
    if args.has("annotations") {
        meta["annotations"] = pairs(&args.all("annotations"))?;
    }
    let spec = json!({"containers": [container], "restartPolicy": args.text("restart").unwrap_or("Always")});
    overridden(json!({"apiVersion": "v1", "kind": "Pod", "metadata": meta, "spec": spec}), args)
}

/// Parses a metric target: a utilization such as `80%`, or a quantity. A bare number gets the default unit.
fn metric_target(name: &str, unit: &str, text: &str) -> Result<Value> {
    let wrong = || local_error(format!("--{name}={text} must be a percentage such as 80%, or a quantity"));
    if let Some(percent) = text.strip_suffix('%') {
        let percent: u32 = percent.parse().map_err(|_| wrong())?;
        return Ok(json!({"type": "Utilization", "averageUtilization": percent}));
    }
    let amount = if text.bytes().all(|sign| sign.is_ascii_digit()) { format!("{text}{unit}") } else { text.to_owned() };
    amount.parse::<Quantity>().map_err(|_| wrong())?;
    Ok(json!({"type": "AverageValue", "averageValue": amount}))
}

/// Generates a HorizontalPodAutoscaler.
pub(super) fn autoscaler(target: &Target, args: &Args) -> Result<Value> {
    let (min, max) = (args.number("min")?.filter(|min| *min > 0), args.number("max")?.unwrap_or(-1));
    if max < 1 {
        return Err(local_error(format!("--max=MAXPODS is required and must be at least 1, max: {max}")));
    }
    if let Some(min) = min.filter(|min| *min > max) {
        return Err(local_error(format!(
            "--max=MAXPODS must be larger or equal to --min=MINPODS, max: {max}, min: {min}"
        )));
    }
    let scaled =
        json!({"apiVersion": target.resource.api_version(), "kind": target.resource.kind, "name": target.name});
    let mut spec = json!({"scaleTargetRef": scaled, "maxReplicas": max});
    if let Some(min) = min {
        spec["minReplicas"] = min.into();
    }
    let percent = args.number("cpu-percent")?.filter(|percent| *percent >= 0).map(|percent| format!("{percent}%"));
    if percent.is_some() && args.has("cpu") {
        return Err(local_error("--cpu-percent and --cpu are mutually exclusive"));
    }
    let goals = [("cpu", "m", percent.as_deref().or(args.text("cpu"))), ("memory", "Mi", args.text("memory"))];
    let mut metrics = Vec::new();
    for (name, unit, text) in goals {
        if let Some(text) = text.filter(|text| !text.is_empty()) {
            metrics.push(
                json!({"type": "Resource", "resource": {"name": name, "target": metric_target(name, unit, text)?}}),
            );
        }
    }
    if !metrics.is_empty() {
        spec["metrics"] = metrics.into();
    }
    let meta = json!({"name": args.text("name").unwrap_or(&target.name)});
    Ok(json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": meta, "spec": spec}))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};

    fn args(verb: &str, line: &str) -> Args {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        flags::parse(&verbs::flags_of(verb), &words).unwrap()
    }

    #[test]
    fn run_validates_the_image_reference() {
        let digest = format!("nginx@sha256:{}", "0a".repeat(32));
        for image in ["nginx", "a/b__c/d-e:1.2_3", "lab:5000/a", "Lab.local/nginx", "[::1]:5000/a", &digest] {
            assert!(is_image(image), "{image}");
        }
        for image in ["InvalidImageName", "nginx:", "a//b", "-a", "nginx:a b", ""] {
            assert!(!is_image(image), "{image}");
        }
    }

    #[test]
    fn deployments_have_containers_named_for_their_images() {
        let made = from_flags(
            "deployment",
            "web",
            &args("create deployment", "web --image=lab:5000/a/nginx:1 --image=redis --replicas=2"),
        )
        .unwrap();
        assert_eq!(made["spec"]["replicas"], 2);
        let names = &made["spec"]["template"]["spec"]["containers"];
        assert_eq!((&names[0]["name"], &names[1]["name"]), (&json!("nginx"), &json!("redis")));
    }

    #[test]
    fn autoscale_validates_min_and_max() {
        let resource =
            crate::resource::resources::find(&crate::resource::resources::built_in(), "deployments").unwrap().clone();
        let target = Target { resource, namespace: "n".into(), name: "web".into() };
        let made = |line: &str| autoscaler(&target, &args("autoscale", line));
        let spec = made("deploy web --max=5 --cpu-percent=80").unwrap()["spec"].clone();
        assert_eq!(spec["scaleTargetRef"], json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}));
        assert_eq!(spec["metrics"][0]["resource"]["target"]["averageUtilization"], 80);
        assert!(made("deploy web").is_err() && made("deploy web --max=2 --min=3").is_err());
        let metrics = made("deploy web --max=5 --cpu=500 --memory=70%").unwrap()["spec"]["metrics"].clone();
        assert_eq!(metrics[0]["resource"]["target"], json!({"type": "AverageValue", "averageValue": "500m"}));
        assert_eq!(metrics[1]["resource"]["target"], json!({"type": "Utilization", "averageUtilization": 70}));
        assert!(made("deploy web --max=5 --cpu=much").is_err());
    }

    #[test]
    fn arguments_after_dashes_become_args_or_command() {
        let made = pod("x", &args("run", "x --image=i -it --env=A=b -- sh -c ls")).unwrap();
        let container = &made["spec"]["containers"][0];
        assert_eq!(container["args"], json!(["sh", "-c", "ls"]));
        assert!(container["command"].is_null() && container["tty"] == true && container["env"][0]["value"] == "b");
        let made = pod("x", &args("run", "x --image=i --command --restart=Never -- sh")).unwrap();
        assert_eq!(made["spec"]["containers"][0]["command"], json!(["sh"]));
        assert!(made["spec"]["containers"][0]["args"].is_null() && made["spec"]["restartPolicy"] == "Never");
        assert!(pod("x", &args("run", "x")).is_err());
    }
}
