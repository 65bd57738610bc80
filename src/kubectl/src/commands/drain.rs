//! `kubectl cordon`, `uncordon` and `drain`. Drain uses evictions, which PodDisruptionBudgets can delay.

use std::time::Duration;

use futures::future::try_join_all;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::cli::dry_run::DryRun;
use crate::commands::delete::wait_for_deletion;
use crate::commands::patching;
use crate::error::{Result, local_error};
use crate::printers::output::print_line;
use crate::resource::session::{Session, Target};
use crate::resource::watch::with_timeout;
use crate::transport::api::{ApiRequest, JSON, with_query};

/// The delay before retrying an eviction that a PodDisruptionBudget blocked. There is no notification when it would
/// succeed.
const EVICTION_RETRY_DELAY: Duration = Duration::from_secs(5);

pub(crate) async fn cordon(session: &Session, unschedulable: bool) -> Result<()> {
    for target in nodes(session).await? {
        set_unschedulable(session, &target, unschedulable).await?;
    }
    Ok(())
}

/// Nodes by name, or by selector.
async fn nodes(session: &Session) -> Result<Vec<Target>> {
    let (words, selector) = (&session.args.words, session.args.non_empty("selector"));
    if words.is_empty() && session.args.has("selector") && selector.is_none() {
        return session.targets(words, false).await;
    }
    if words.is_empty() && selector.is_none() {
        let verb = session.args.command.split_whitespace().nth(1).unwrap_or_default();
        return Err(local_error(format!("USAGE: {verb} NODE [flags]\nSee 'kubectl {verb} -h' for help and examples")));
    }
    if !words.is_empty() && selector.is_some() {
        return Err(local_error("cannot specify both a node name and a --selector option"));
    }
    let mut all = vec!["nodes".to_owned()];
    all.extend(words.iter().map(|word| word.trim_start_matches("node/").trim_start_matches("nodes/").to_owned()));
    session.targets(&all, false).await
}

async fn set_unschedulable(session: &Session, target: &Target, unschedulable: bool) -> Result<()> {
    let node = session.api.json(ApiRequest::get(target.path())).await?;
    let done = if unschedulable { "cordoned" } else { "uncordoned" };
    if node["spec"]["unschedulable"].as_bool().unwrap_or(false) == unschedulable {
        return print_line(format!(
            "{} {}",
            target.display_name(),
            DryRun::from_args(&session.args)?.with_suffix(&format!("already {done}"))
        ));
    }
    let desired = if unschedulable { json!(true) } else { Value::Null };
    let patch = json!({"spec": {"unschedulable": desired}});
    patching::send(session, target, "kubectl-cordon", &node, &patch).await?;
    print_line(format!("{} {}", target.display_name(), DryRun::from_args(&session.args)?.with_suffix(done)))
}

/// What a drain does with a node's pods.
#[derive(Debug, Default, PartialEq, Eq)]
struct DrainPlan {
    evicted: Vec<String>,
    /// DaemonSet pods, which are not evicted.
    staying: Vec<String>,
    /// Pods without a controller, which will not be recreated.
    unmanaged: Vec<String>,
    /// The reasons why the node cannot be drained.
    errors: Vec<String>,
}

impl DrainPlan {
    /// Warnings about skipped and unmanaged pods.
    fn warnings(&self) -> Vec<String> {
        let groups = [
            ("ignoring DaemonSet-managed Pods", &self.staying),
            ("deleting Pods that declare no controller", &self.unmanaged),
        ];
        let groups = groups.iter().filter(|(_, pods)| !pods.is_empty());
        groups.map(|(what, pods)| format!("{what}: {}", pods.join(", "))).collect()
    }
}

/// Decides which pods to evict, without I/O.
fn plan(pods: &[Value], allowed: impl Fn(&str) -> bool) -> DrainPlan {
    let mut plan = DrainPlan::default();
    let mut reasons: [Vec<String>; 3] = Default::default();
    for pod in pods {
        let meta = &pod["metadata"];
        let name =
            format!("{}/{}", meta["namespace"].as_str().unwrap_or_default(), meta["name"].as_str().unwrap_or_default());
        let finished = matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
        let owner = meta["ownerReferences"].as_array().into_iter().flatten().find(|owner| owner["controller"] == true);
        let local = pod["spec"]["volumes"].as_array().into_iter().flatten().any(|volume| !volume["emptyDir"].is_null());
        if !meta["annotations"]["kubernetes.io/config.mirror"].is_null() {
            continue;
        } else if owner.is_some_and(|owner| owner["kind"] == "DaemonSet") && !finished {
            if allowed("ignore-daemonsets") { plan.staying.push(name) } else { reasons[0].push(name) }
        } else if local && !finished && !allowed("delete-emptydir-data") {
            reasons[1].push(name);
        } else if owner.is_none() && !finished && !allowed("force") {
            reasons[2].push(name);
        } else {
            if owner.is_none() && !finished {
                plan.unmanaged.push(name.clone());
            }
            plan.evicted.push(name);
        }
    }
    let words = [
        "cannot delete DaemonSet-managed Pods (use --ignore-daemonsets to ignore)",
        "cannot delete Pods with local storage (use --delete-emptydir-data to override)",
        "cannot delete Pods that declare no controller (use --force to override)",
    ];
    let groups = words.iter().zip(reasons).filter(|(_, names)| !names.is_empty());
    plan.errors = groups.map(|(words, names)| format!("{words}: {}", names.join(", "))).collect();
    plan
}

/// The time until a terminating pod is more than `seconds` past its deletion timestamp. Its node may never confirm the
/// deletion.
fn time_until_stuck(pod: &Value, seconds: i64, now: Timestamp) -> Option<Duration> {
    let end = pod["metadata"]["deletionTimestamp"].as_str()?.parse::<Timestamp>().ok()?;
    let left = end.as_second().saturating_add(seconds).saturating_add(1) - now.as_second();
    Some(Duration::from_secs(u64::try_from(left).unwrap_or(0)))
}

fn is_stuck(pod: &Value, seconds: i64, now: Timestamp) -> bool {
    time_until_stuck(pod, seconds, now).is_some_and(|left| left.is_zero())
}

pub(crate) async fn drain(session: &Session) -> Result<()> {
    let nodes = nodes(session).await?;
    // Cordon all nodes first, so that evicted pods do not move to the next node to be drained.
    for node in &nodes {
        set_unschedulable(session, node, true).await?;
    }
    let mut pending = String::new();
    for node in &nodes {
        let Err(error) = Box::pin(drain_node(session, node)).await else { continue };
        let (name, why) = (&node.name, error.message());
        eprintln!("error: unable to drain node \"{name}\" due to error: {why}, continuing command...");
        pending.push_str(&format!("\n {name}"));
        session.defer_error(Err(error))?;
    }
    if !pending.is_empty() {
        eprintln!("There are pending nodes to be drained:{pending}");
    }
    Ok(())
}

/// Evicts the pods of a node and waits until they are deleted.
async fn drain_node(session: &Session, node: &Target) -> Result<()> {
    let selector = format!("spec.nodeName={}", node.name);
    let pods = session.built_in_resource("pods")?;
    let labels = session.args.text("pod-selector").unwrap_or_default();
    let path = with_query(&pods.path(None), &[("fieldSelector", &selector), ("labelSelector", labels)]);
    let mut found = session.list(&path, JSON).await?;
    if let Some(seconds) = session.args.number("skip-wait-for-delete-timeout")?.filter(|seconds| *seconds > 0) {
        found.retain(|pod| !is_stuck(pod, seconds, Timestamp::now()));
    }
    let plan = plan(&found, |flag| session.args.on(flag));
    if !plan.errors.is_empty() {
        return Err(local_error(plan.errors.join(", ")));
    }
    plan.warnings().iter().for_each(|warning| eprintln!("Warning: {warning}"));
    let leaving = plan.evicted.iter().map(|name| {
        let (namespace, name) = name.split_once('/').unwrap_or_default();
        Target { resource: pods.clone(), namespace: namespace.to_owned(), name: name.to_owned() }
    });
    let leaving: Vec<Target> = leaving.collect();
    let all = try_join_all(leaving.iter().map(|pod| evict(session, pod)));
    with_timeout(session.args.duration("timeout")?, all).await?.ok_or_else(|| local_error("global timeout reached"))?;
    print_line(format!("{} {}", node.display_name(), DryRun::from_args(&session.args)?.with_suffix("drained")))
}

async fn evict(session: &Session, pod: &Target) -> Result<()> {
    let dry = DryRun::from_args(&session.args)?;
    let name = format!("{}/{}", pod.namespace, pod.name);
    print_line(format!("evicting pod {}", dry.with_suffix(&name)))?;
    if dry == DryRun::Client {
        return Ok(());
    }
    let mut options = json!({});
    if let Some(grace) = session.args.number("grace-period")?.filter(|grace| *grace >= 0) {
        options["gracePeriodSeconds"] = grace.into();
    }
    let Some(object) = session.api.optional(&pod.path()).await? else { return Ok(()) };
    let body = json!({
        "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name, "namespace": pod.namespace}, "deleteOptions": options,
    });
    let path = with_query(&format!("{}/eviction", pod.path()), &[("dryRun", dry.query())]);
    loop {
        let requested = if session.args.on("disable-eviction") {
            session.api.json(ApiRequest::delete(pod.path(), &options)).await
        } else {
            session.api.json(ApiRequest::post(path.as_str(), &body)).await
        };
        match requested {
            Ok(_) => break,
            Err(error) if error.has_code(404) => return Ok(()),
            Err(error) if error.has_code(429) => {
                eprintln!(
                    "error when evicting pods/\"{}\" -n \"{}\" (will retry after 5s): {}",
                    pod.name,
                    pod.namespace,
                    error.message()
                );
                tokio::time::sleep(EVICTION_RETRY_DELAY).await;
            }
            Err(error) => {
                return Err(
                    error.context(&format!("error when evicting pods/\"{}\" -n \"{}\"", pod.name, pod.namespace))
                );
            }
        }
    }
    if dry != DryRun::Off {
        return Ok(());
    }
    wait_for_eviction(session, pod, object["metadata"]["uid"].as_str().unwrap_or_default()).await
}

/// Waits until a pod is deleted, or until `--skip-wait-for-delete-timeout` expires.
async fn wait_for_eviction(session: &Session, pod: &Target, uid: &str) -> Result<()> {
    let seconds = session.args.number("skip-wait-for-delete-timeout")?.unwrap_or(0);
    let going = if seconds > 0 { session.api.optional(&pod.path()).await? } else { None };
    let limit = going.and_then(|pod| time_until_stuck(&pod, seconds, Timestamp::now()));
    match with_timeout(limit, Box::pin(wait_for_deletion(session, pod, uid))).await? {
        Some(()) => print_line(format!("{} evicted", pod.display_name())),
        None => {
            print_line(format!("pod \"{}\" has DeletionTimestamp older than {seconds} seconds, skipping", pod.name))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, owner: Option<&str>, volumes: Value) -> Value {
        let owners: Vec<_> = owner.iter().map(|kind| json!({"kind": kind, "controller": true})).collect();
        json!({"metadata": {"namespace": "n", "name": name, "ownerReferences": owners}, "spec": {"volumes": volumes}, "status": {"phase": "Running"}})
    }

    #[test]
    fn does_not_wait_for_stuck_pods() {
        let now = "2026-01-01T00:01:00Z".parse().unwrap();
        let pod = |end: Value| json!({"metadata": {"deletionTimestamp": end}});
        assert!(is_stuck(&pod(json!("2026-01-01T00:00:00Z")), 59, now));
        assert!(!is_stuck(&pod(json!("2026-01-01T00:00:00Z")), 60, now));
        assert!(!is_stuck(&pod(Value::Null), 1, now));
        assert_eq!(time_until_stuck(&pod(json!("2026-01-01T00:00:50Z")), 5, now), Some(Duration::ZERO));
        assert_eq!(time_until_stuck(&pod(json!("2026-01-01T00:01:30Z")), 5, now), Some(Duration::from_secs(36)));
    }

    #[test]
    fn data_loss_requires_explicit_flags() {
        let empty = json!([{"name": "v", "emptyDir": {}}]);
        let pods = [
            pod("set", Some("ReplicaSet"), json!([])),
            pod("daemon", Some("DaemonSet"), json!([])),
            pod("data", Some("Job"), empty),
            pod("bare", None, json!([])),
        ];
        let careful = plan(&pods, |_| false);
        assert_eq!((careful.evicted, careful.errors.len()), (vec!["n/set".to_owned()], 3));
        let bold = plan(&pods, |_| true);
        assert_eq!(
            bold.warnings(),
            ["ignoring DaemonSet-managed Pods: n/daemon", "deleting Pods that declare no controller: n/bare"]
        );
        assert_eq!(
            (bold.evicted, bold.staying),
            (vec!["n/set".into(), "n/data".into(), "n/bare".into()], vec!["n/daemon".to_owned()])
        );
        assert!(bold.errors.is_empty());
    }
}
