//! Finds the pods of a workload or Service, and selects a container.

use serde_json::Value;

use crate::error::{Result, local_error};
use crate::resource::session::{Selection, Session, Target};
use crate::resource::watch::{Watch, with_timeout};
use crate::transport::api::{ApiRequest, JSON, METADATA_ONLY, empty_name_error, with_query};

/// An object's selector in query syntax, or `None` if it has none.
pub(crate) fn selector(object: &Value) -> Option<String> {
    let selector = &object["spec"]["selector"];
    selector.as_object().filter(|selector| !selector.is_empty()).map(|_| terms(selector))
}

/// Formats a selector in query syntax. An empty selector gives the empty string.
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

/// Sorts running and ready pods first, then by age, oldest first.
fn rank(pod: &Value) -> (bool, bool, String) {
    let ready = pod["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|it| it["type"] == "Ready" && it["status"] == "True");
    let born = pod["metadata"]["creationTimestamp"].as_str().unwrap_or_default().to_owned();
    (pod["status"]["phase"] != "Running", !ready, born)
}

/// The pods of an object, which may itself be a pod.
pub(crate) async fn for_target(session: &Session, target: &Target) -> Result<Vec<Value>> {
    let object = session.api.json(ApiRequest::get(target.path())).await?;
    if target.resource.kind == "Pod" {
        return Ok(vec![object]);
    }
    let selector = selector(&object).ok_or_else(|| {
        let why = match target.resource.kind.as_str() {
            "Service" => String::new(),
            kind => format!(": selector for {kind} not implemented"),
        };
        local_error(format!("{} selects no pods{why}", target.display_name()))
    })?;
    let path = session.built_in_resource("pods")?.path(Some(&target.namespace));
    let mut pods = session.list(&with_query(&path, &[("labelSelector", &selector)]), JSON).await?;
    pods.sort_by_cached_key(rank);
    Ok(pods)
}

/// Resolves a pod argument: `web-0`, `deploy/web`, `svc/web`.
pub(crate) async fn resolve(session: &Session, word: &str) -> Result<Target> {
    if word.contains('/') {
        match session.parse_selections(&[word.to_owned()]).await?.pop() {
            Some(Selection::One(target)) => return Ok(target),
            _ => return Err(local_error(format!("{word:?} does not refer to a pod"))),
        }
    }
    if word.is_empty() {
        return Err(empty_name_error());
    }
    Ok(session.target(session.built_in_resource("pods")?, word))
}

/// Picks one pod for a pod argument.
pub(crate) async fn one(session: &Session, word: &str) -> Result<Value> {
    one_of(session, &resolve(session, word).await?).await
}

/// Picks one pod of an object. With `--pod-running-timeout`, waits until one is running.
pub(crate) async fn one_of(session: &Session, target: &Target) -> Result<Value> {
    let missing = || local_error(format!("no pods found for {}", target.display_name()));
    let late = || local_error("timed out waiting for the condition");
    match session.args.duration("pod-running-timeout")? {
        None => for_target(session, target).await?.into_iter().next().ok_or_else(missing),
        limit => with_timeout(limit, running(session, target)).await?.ok_or_else(late),
    }
}

/// Waits for the object's first running pod.
async fn running(session: &Session, target: &Target) -> Result<Value> {
    let pods = session.built_in_resource("pods")?.path(Some(&target.namespace));
    loop {
        let (_, version) = session.list_at(&pods, METADATA_ONLY).await?;
        let found = for_target(session, target).await?.into_iter().next();
        if let Some(pod) = found.filter(|pod| pod["status"]["phase"] != "Pending") {
            return Ok(pod);
        }
        // Check again after any change.
        Watch::open(&session.api, &pods, &version, JSON).await?.next().await?;
    }
}

pub(crate) fn name(pod: &Value) -> &str {
    pod["metadata"]["name"].as_str().unwrap_or_default()
}

/// The container names in these lists, in spec order.
pub(crate) fn containers<'p>(pod: &'p Value, lists: &[&str]) -> Vec<&'p str> {
    let of = |list: &&str| pod["spec"][*list].as_array().into_iter().flatten();
    lists.iter().flat_map(of).filter_map(|container| container["name"].as_str()).collect()
}

/// Returns the named container or the default one. If there are several, prints which was chosen, unless `quietly` is
/// set.
pub(crate) fn container(pod: &Value, named: Option<&str>, quietly: bool) -> Result<String> {
    let all = containers(pod, &["containers", "initContainers", "ephemeralContainers"]);
    if let Some(named) = named {
        let missing =
            || local_error(format!("container {named} is not valid for pod {} out of: {}", name(pod), with_kinds(pod)));
        return all.iter().find(|container| **container == named).map(|name| (*name).to_owned()).ok_or_else(missing);
    }
    if let Some(chosen) = pod["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"].as_str()
        && all.contains(&chosen)
    {
        return Ok(chosen.to_owned());
    }
    let first = all.first().ok_or_else(|| local_error("the pod has no containers"))?;
    if all.len() > 1 && !quietly {
        eprintln!("Defaulted container \"{first}\" out of: {}", with_kinds(pod));
    }
    Ok((*first).to_owned())
}

/// Lists the pod's containers with their types: `app, debugger-x (ephem), setup (init)`.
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
    fn formats_selectors_in_query_syntax() {
        let of = |terms: Value| selector(&json!({"spec": {"selector": terms}}));
        assert_eq!(of(json!({"app": "a", "b": "c"})).as_deref(), Some("app=a,b=c"));
        let terms = json!({"matchLabels": {"app": "a"}, "matchExpressions": [{"key": "x", "operator": "In", "values": ["1", "2"]}, {"key": "y", "operator": "DoesNotExist"}]});
        assert_eq!(of(terms).as_deref(), Some("app=a,x in (1,2),!y"));
        assert_eq!(of(json!({})), None);
    }

    #[test]
    fn selects_container_by_name_annotation_or_position() {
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
