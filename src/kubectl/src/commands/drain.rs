//! `kubectl cordon`, `uncordon` and `drain`: evictions, which disruption budgets may put off.

use std::time::Duration;

use futures::future::try_join_all;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::cli::dry::Dry;
use crate::commands::change;
use crate::commands::delete::gone;
use crate::error::{Result, told};
use crate::printers::output::say;
use crate::resource::session::{Session, Target};
use crate::resource::watch::within;
use crate::transport::api::{Call, JSON, with_query};

/// Until a budget is asked again: it says nothing when it has changed its mind.
const AGAIN: Duration = Duration::from_secs(5);

pub(crate) async fn cordon(session: &Session, closed: bool) -> Result<()> {
    for target in nodes(session).await? {
        mark(session, &target, closed).await?;
    }
    Ok(())
}

/// Nodes by name, or by selector.
async fn nodes(session: &Session) -> Result<Vec<Target>> {
    let (words, selector) = (&session.args.words, session.args.filled("selector"));
    if words.is_empty() && session.args.has("selector") && selector.is_none() {
        return session.targets(words, false).await;
    }
    if words.is_empty() && selector.is_none() {
        let verb = session.args.command.split_whitespace().nth(1).unwrap_or_default();
        return Err(told(format!("USAGE: {verb} NODE [flags]\nSee 'kubectl {verb} -h' for help and examples")));
    }
    if !words.is_empty() && selector.is_some() {
        return Err(told("cannot specify both a node name and a --selector option"));
    }
    let mut all = vec!["nodes".to_owned()];
    all.extend(words.iter().map(|word| word.trim_start_matches("node/").trim_start_matches("nodes/").to_owned()));
    session.targets(&all, false).await
}

async fn mark(session: &Session, target: &Target, closed: bool) -> Result<()> {
    let node = session.api.json(Call::get(target.path())).await?;
    let done = if closed { "cordoned" } else { "uncordoned" };
    if node["spec"]["unschedulable"].as_bool().unwrap_or(false) == closed {
        return say(format!("{} {}", target.shown(), Dry::of(&session.args)?.told(&format!("already {done}"))));
    }
    let wish = if closed { json!(true) } else { Value::Null };
    let patch = json!({"spec": {"unschedulable": wish}});
    change::send(session, target, "kubectl-cordon", &node, &patch).await?;
    say(format!("{} {}", target.shown(), Dry::of(&session.args)?.told(done)))
}

/// What is done about the pods of a node.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    evicted: Vec<String>,
    /// Those of daemon sets, which stay.
    staying: Vec<String>,
    /// Those that nobody makes again elsewhere.
    lost: Vec<String>,
    /// Why it cannot be done.
    refused: Vec<String>,
}

impl Plan {
    /// What somebody may not have thought of.
    fn warnings(&self) -> Vec<String> {
        let told = [
            ("ignoring DaemonSet-managed Pods", &self.staying),
            ("deleting Pods that declare no controller", &self.lost),
        ];
        let told = told.iter().filter(|(_, pods)| !pods.is_empty());
        told.map(|(what, pods)| format!("{what}: {}", pods.join(", "))).collect()
    }
}

/// Which of a node's pods go; pure.
fn plan(pods: &[Value], allowed: impl Fn(&str) -> bool) -> Plan {
    let mut plan = Plan::default();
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
                plan.lost.push(name.clone());
            }
            plan.evicted.push(name);
        }
    }
    let words = [
        "cannot delete DaemonSet-managed Pods (use --ignore-daemonsets to ignore)",
        "cannot delete Pods with local storage (use --delete-emptydir-data to override)",
        "cannot delete Pods that declare no controller (use --force to override)",
    ];
    let told = words.iter().zip(reasons).filter(|(_, names)| !names.is_empty());
    plan.refused = told.map(|(words, names)| format!("{words}: {}", names.join(", "))).collect();
    plan
}

/// How long it takes until a pod that goes should have been gone for more than so many seconds: its node may never say that it is.
fn sticks_in(pod: &Value, seconds: i64, now: Timestamp) -> Option<Duration> {
    let end = pod["metadata"]["deletionTimestamp"].as_str()?.parse::<Timestamp>().ok()?;
    let left = end.as_second().saturating_add(seconds).saturating_add(1) - now.as_second();
    Some(Duration::from_secs(u64::try_from(left).unwrap_or(0)))
}

fn has_stuck(pod: &Value, seconds: i64, now: Timestamp) -> bool {
    sticks_in(pod, seconds, now).is_some_and(|left| left.is_zero())
}

pub(crate) async fn drain(session: &Session) -> Result<()> {
    let nodes = nodes(session).await?;
    // All of them first: what leaves one must not come to the next.
    for node in &nodes {
        mark(session, node, true).await?;
    }
    let mut pending = String::new();
    for node in &nodes {
        let Err(error) = Box::pin(empty(session, node)).await else { continue };
        let (name, why) = (&node.name, error.message());
        eprintln!("error: unable to drain node \"{name}\" due to error: {why}, continuing command...");
        pending.push_str(&format!("\n {name}"));
        session.go_on(Err(error))?;
    }
    if !pending.is_empty() {
        eprintln!("There are pending nodes to be drained:{pending}");
    }
    Ok(())
}

/// Asks all pods of a node to go, and waits until they are gone.
async fn empty(session: &Session, node: &Target) -> Result<()> {
    let selector = format!("spec.nodeName={}", node.name);
    let pods = session.known("pods")?;
    let labels = session.args.text("pod-selector").unwrap_or_default();
    let path = with_query(&pods.path(None), &[("fieldSelector", &selector), ("labelSelector", labels)]);
    let mut found = session.list(&path, JSON).await?;
    if let Some(seconds) = session.args.number("skip-wait-for-delete-timeout")?.filter(|seconds| *seconds > 0) {
        found.retain(|pod| !has_stuck(pod, seconds, Timestamp::now()));
    }
    let plan = plan(&found, |flag| session.args.on(flag));
    if !plan.refused.is_empty() {
        return Err(told(plan.refused.join(", ")));
    }
    plan.warnings().iter().for_each(|warning| eprintln!("Warning: {warning}"));
    let leaving = plan.evicted.iter().map(|name| {
        let (namespace, name) = name.split_once('/').unwrap_or_default();
        Target { resource: pods.clone(), namespace: namespace.to_owned(), name: name.to_owned() }
    });
    let leaving: Vec<Target> = leaving.collect();
    let all = try_join_all(leaving.iter().map(|pod| evict(session, pod)));
    within(session.args.span("timeout")?, all).await?.ok_or_else(|| told("global timeout reached"))?;
    say(format!("{} {}", node.shown(), Dry::of(&session.args)?.told("drained")))
}

async fn evict(session: &Session, pod: &Target) -> Result<()> {
    let dry = Dry::of(&session.args)?;
    let name = format!("{}/{}", pod.namespace, pod.name);
    say(format!("evicting pod {}", dry.told(&name)))?;
    if dry == Dry::Client {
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
        let asked = if session.args.on("disable-eviction") {
            session.api.json(Call::delete(pod.path(), &options)).await
        } else {
            session.api.json(Call::post(path.as_str(), &body)).await
        };
        match asked {
            Ok(_) => break,
            Err(error) if error.is(404) => return Ok(()),
            Err(error) if error.is(429) => {
                eprintln!(
                    "error when evicting pods/\"{}\" -n \"{}\" (will retry after 5s): {}",
                    pod.name,
                    pod.namespace,
                    error.message()
                );
                tokio::time::sleep(AGAIN).await;
            }
            Err(error) => {
                return Err(
                    error.during(&format!("error when evicting pods/\"{}\" -n \"{}\"", pod.name, pod.namespace))
                );
            }
        }
    }
    if dry != Dry::Not {
        return Ok(());
    }
    leave(session, pod, object["metadata"]["uid"].as_str().unwrap_or_default()).await
}

/// Waits until a pod is gone, or has stuck for as long as `--skip-wait-for-delete-timeout` says.
async fn leave(session: &Session, pod: &Target, uid: &str) -> Result<()> {
    let seconds = session.args.number("skip-wait-for-delete-timeout")?.unwrap_or(0);
    let going = if seconds > 0 { session.api.optional(&pod.path()).await? } else { None };
    let limit = going.and_then(|pod| sticks_in(&pod, seconds, Timestamp::now()));
    match within(limit, Box::pin(gone(session, pod, uid))).await? {
        Some(()) => say(format!("{} evicted", pod.shown())),
        None => say(format!("pod \"{}\" has DeletionTimestamp older than {seconds} seconds, skipping", pod.name)),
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
    fn a_pod_that_has_stuck_is_not_waited_for() {
        let now = "2026-01-01T00:01:00Z".parse().unwrap();
        let pod = |end: Value| json!({"metadata": {"deletionTimestamp": end}});
        assert!(has_stuck(&pod(json!("2026-01-01T00:00:00Z")), 59, now));
        assert!(!has_stuck(&pod(json!("2026-01-01T00:00:00Z")), 60, now));
        assert!(!has_stuck(&pod(Value::Null), 1, now));
        assert_eq!(sticks_in(&pod(json!("2026-01-01T00:00:50Z")), 5, now), Some(Duration::ZERO));
        assert_eq!(sticks_in(&pod(json!("2026-01-01T00:01:30Z")), 5, now), Some(Duration::from_secs(36)));
    }

    #[test]
    fn what_would_be_lost_is_lost_on_demand_alone() {
        let empty = json!([{"name": "v", "emptyDir": {}}]);
        let pods = [
            pod("set", Some("ReplicaSet"), json!([])),
            pod("daemon", Some("DaemonSet"), json!([])),
            pod("data", Some("Job"), empty),
            pod("bare", None, json!([])),
        ];
        let careful = plan(&pods, |_| false);
        assert_eq!((careful.evicted, careful.refused.len()), (vec!["n/set".to_owned()], 3));
        let bold = plan(&pods, |_| true);
        assert_eq!(
            bold.warnings(),
            ["ignoring DaemonSet-managed Pods: n/daemon", "deleting Pods that declare no controller: n/bare"]
        );
        assert_eq!(
            (bold.evicted, bold.staying),
            (vec!["n/set".into(), "n/data".into(), "n/bare".into()], vec!["n/daemon".to_owned()])
        );
        assert!(bold.refused.is_empty());
    }
}
