//! Which pods belong to a workload or a service, and which of their containers is meant.

use serde_json::Value;

use crate::error::{Result, told};
use crate::resource::session::{Choice, Session, Target};
use crate::resource::watch::{Watch, within};
use crate::transport::api::{Call, HEADS, JSON, nameless, with_query};

/// A selector as requests have it; `None`: the object selects no pods.
pub(crate) fn selector(object: &Value) -> Option<String> {
    let selector = &object["spec"]["selector"];
    selector.as_object().filter(|selector| !selector.is_empty()).map(|_| terms(selector))
}

/// The same of a selector alone; nothing where it wants nothing.
pub(crate) fn terms(selector: &Value) -> String {
    let Some(selector) = selector.as_object() else { return String::new() };
    let plain = |labels: &serde_json::Map<String, Value>| {
        let pair = |(name, value): (&String, &Value)| format!("{name}={}", value.as_str().unwrap_or_default());
        labels.iter().map(pair).collect::<Vec<_>>()
    };
    if selector.values().all(Value::is_string) {
        return plain(selector).join(",");
    }
    let mut parts = selector.get("matchLabels").and_then(Value::as_object).map(plain).unwrap_or_default();
    for term in selector.get("matchExpressions").and_then(Value::as_array).into_iter().flatten() {
        let key = term["key"].as_str().unwrap_or_default();
        let values: Vec<_> = term["values"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        parts.push(match term["operator"].as_str().unwrap_or_default() {
            "In" => format!("{key} in ({})", values.join(",")),
            "NotIn" => format!("{key} notin ({})", values.join(",")),
            "DoesNotExist" => format!("!{key}"),
            _ => key.to_owned(),
        });
    }
    parts.join(",")
}

/// Those that run and are ready come first, the oldest of them before others.
fn rank(pod: &Value) -> (bool, bool, String) {
    let ready = pod["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|it| it["type"] == "Ready" && it["status"] == "True");
    let born = pod["metadata"]["creationTimestamp"].as_str().unwrap_or_default().to_owned();
    (pod["status"]["phase"] != "Running", !ready, born)
}

/// The pods of an object, which may be a pod itself.
pub(crate) async fn of(session: &Session, target: &Target) -> Result<Vec<Value>> {
    let object = session.api.json(Call::get(target.path())).await?;
    if target.resource.kind == "Pod" {
        return Ok(vec![object]);
    }
    let selector = selector(&object).ok_or_else(|| {
        let why = match target.resource.kind.as_str() {
            "Service" => String::new(),
            kind => format!(": selector for {kind} not implemented"),
        };
        told(format!("{} selects no pods{why}", target.shown()))
    })?;
    let path = session.known("pods")?.path(Some(&target.namespace));
    let mut pods = session.list(&with_query(&path, &[("labelSelector", &selector)]), JSON).await?;
    pods.sort_by_cached_key(rank);
    Ok(pods)
}

/// What a word means where a pod is asked for: `web-0`, `deploy/web`, `svc/web`.
pub(crate) async fn meant(session: &Session, word: &str) -> Result<Target> {
    if word.contains('/') {
        match session.choices(&[word.to_owned()]).await?.pop() {
            Some(Choice::One(target)) => return Ok(target),
            _ => return Err(told(format!("{word:?} names no pod"))),
        }
    }
    if word.is_empty() {
        return Err(nameless());
    }
    Ok(session.target(session.known("pods")?, word))
}

/// One pod of those that a word means.
pub(crate) async fn one(session: &Session, word: &str) -> Result<Value> {
    one_of(session, &meant(session, word).await?).await
}

/// The same of an object. Who says for how long waits until one runs.
pub(crate) async fn one_of(session: &Session, target: &Target) -> Result<Value> {
    let missing = || told(format!("no pod of {} is there", target.shown()));
    let late = || told("timed out waiting for the condition");
    match session.args.span("pod-running-timeout")? {
        None => of(session, target).await?.into_iter().next().ok_or_else(missing),
        limit => within(limit, running(session, target)).await?.ok_or_else(late),
    }
}

/// The first pod of an object that runs, as soon as there is one.
async fn running(session: &Session, target: &Target) -> Result<Value> {
    let pods = session.known("pods")?.path(Some(&target.namespace));
    loop {
        let (_, version) = session.list_at(&pods, HEADS).await?;
        let found = of(session, target).await?.into_iter().next();
        if let Some(pod) = found.filter(|pod| pod["status"]["phase"] != "Pending") {
            return Ok(pod);
        }
        // Whatever changes since, it is time to look again.
        Watch::open(&session.api, &pods, &version, JSON).await?.next().await?;
    }
}

pub(crate) fn name(pod: &Value) -> &str {
    pod["metadata"]["name"].as_str().unwrap_or_default()
}

/// Names of containers, in the order of the pod.
pub(crate) fn containers<'p>(pod: &'p Value, lists: &[&str]) -> Vec<&'p str> {
    let of = |list: &&str| pod["spec"][*list].as_array().into_iter().flatten();
    lists.iter().flat_map(of).filter_map(|container| container["name"].as_str()).collect()
}

/// The container that is meant where none is named; who has several is told which, unless `quietly`.
pub(crate) fn container(pod: &Value, named: Option<&str>, quietly: bool) -> Result<String> {
    let all = containers(pod, &["containers", "initContainers", "ephemeralContainers"]);
    if let Some(named) = named {
        let missing =
            || told(format!("container {named} is not valid for pod {} out of: {}", name(pod), with_kinds(pod)));
        return all.iter().find(|container| **container == named).map(|name| (*name).to_owned()).ok_or_else(missing);
    }
    if let Some(chosen) = pod["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"].as_str()
        && all.contains(&chosen)
    {
        return Ok(chosen.to_owned());
    }
    let first = all.first().ok_or_else(|| told("the pod has no containers"))?;
    if all.len() > 1 && !quietly {
        eprintln!("Defaulted container \"{first}\" out of: {}", with_kinds(pod));
    }
    Ok((*first).to_owned())
}

/// `app, debugger-x (ephem), setup (init)`
fn with_kinds(pod: &Value) -> String {
    let kinds = [("containers", ""), ("ephemeralContainers", " (ephem)"), ("initContainers", " (init)")];
    let named = |(list, kind): (&str, &'static str)| {
        containers(pod, &[list]).into_iter().map(move |name| format!("{name}{kind}"))
    };
    kinds.into_iter().flat_map(named).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn selectors_are_written_as_requests_take_them() {
        let of = |terms: Value| selector(&json!({"spec": {"selector": terms}}));
        assert_eq!(of(json!({"app": "a", "b": "c"})).as_deref(), Some("app=a,b=c"));
        let terms = json!({"matchLabels": {"app": "a"}, "matchExpressions": [{"key": "x", "operator": "In", "values": ["1", "2"]}, {"key": "y", "operator": "DoesNotExist"}]});
        assert_eq!(of(terms).as_deref(), Some("app=a,x in (1,2),!y"));
        assert_eq!(of(json!({})), None);
    }

    #[test]
    fn the_container_is_named_annotated_or_the_first() {
        let mut pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}, {"name": "b"}], "initContainers": [{"name": "i"}]}});
        assert_eq!(container(&pod, None, false).unwrap(), "a");
        assert_eq!(container(&pod, Some("i"), false).unwrap(), "i");
        let missing = container(&pod, Some("z"), false).unwrap_err().to_string();
        assert_eq!(missing, "error: container z is not valid for pod p out of: a, b, i (init)");
        pod["spec"]["ephemeralContainers"] = json!([{"name": "e"}]);
        assert_eq!(with_kinds(&pod), "a, b, e (ephem), i (init)");
        pod["metadata"]["annotations"] = json!({"kubectl.kubernetes.io/default-container": "b"});
        assert_eq!(container(&pod, None, false).unwrap(), "b");
    }
}
