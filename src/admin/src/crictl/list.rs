//! `rk crictl ps` and `pods`: which are meant, and the forms of the lists. Pure.

use super::each;
use super::form::{self, short};
use super::options::{Form, ListOptions, PodState, PsOptions, State};
use crate::local::containers::{Container, Pod};
use host::screen::aligned;
use jiff::Timestamp;
use runtime::ContainerState;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;

fn has_labels(labels: &BTreeMap<String, String>, wanted: &ListOptions) -> bool {
    wanted.label.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// How many of the newest are wanted.
fn limit(list: &ListOptions) -> usize {
    match list.last {
        _ if list.latest => 1,
        0 => usize::MAX,
        count => count,
    }
}

fn is_in(container: &Container, state: State) -> bool {
    match state {
        State::Created => container.state == ContainerState::Created,
        State::Running => container.state == ContainerState::Running,
        State::Exited => container.state == ContainerState::Exited,
        // What a shim does not tell is not listed.
        State::Unknown => false,
    }
}

/// The containers that are meant, the newest first: those that run, unless something says otherwise.
pub(super) fn chosen<'p>(pods: &'p [Pod], which: &PsOptions) -> Vec<(&'p Pod, &'p Container)> {
    let list = &which.list;
    let all = which.all || list.latest || list.last > 0;
    let is_meant = |(pod, container): &(&Pod, &Container)| {
        let is_state = match which.state {
            Some(state) => is_in(container, state),
            None => all || container.state == ContainerState::Running,
        };
        is_state
            && container.id.starts_with(&list.id)
            && pod.id.starts_with(&which.pod)
            && list.name.as_ref().is_none_or(|name| name.is_match(&container.name))
            && list.namespace.as_ref().is_none_or(|name| name.is_match(&pod.namespace))
            && (container.image.contains(&which.image) || container.more.image_id.contains(&which.image))
            && has_labels(&container.more.labels, list)
    };
    let mut found: Vec<_> = each(pods).filter(is_meant).collect();
    found.sort_by_key(|(_, container)| Reverse(container.created_at));
    found.truncate(limit(list));
    found
}

pub(super) fn containers(pods: &[Pod], which: &PsOptions, now: Timestamp) -> anyhow::Result<String> {
    let found = chosen(pods, which);
    match which.list.output {
        _ if which.list.quiet => Ok(found.iter().map(|(_, container)| format!("{}\n", container.id)).collect()),
        None | Some(Form::Table) => Ok(table(&found, which.list.no_trunc, now)),
        Some(form) => {
            let found: Vec<Value> = found.iter().map(|(pod, container)| told(pod, container)).collect();
            form::write(&json!({"containers": found}), form, None)
        }
    }
}

/// As protobuf's JSON writes a time.
fn nanoseconds(time: Timestamp) -> String {
    time.as_nanosecond().to_string()
}

fn told(pod: &Pod, container: &Container) -> Value {
    json!({
        "id": container.id,
        "podSandboxId": pod.id,
        "metadata": {"name": container.name, "attempt": container.attempt},
        "image": {"image": container.image},
        "imageRef": container.more.image_id,
        "state": format!("CONTAINER_{:?}", container.state).to_uppercase(),
        "createdAt": nanoseconds(container.created_at),
        "labels": container.more.labels,
        "annotations": {},
    })
}

fn ago(time: Timestamp, now: Timestamp) -> String {
    format!("{} ago", objects::duration::age(time, now))
}

fn table(found: &[(&Pod, &Container)], whole: bool, now: Timestamp) -> String {
    let titles = ["CONTAINER", "IMAGE", "CREATED", "STATE", "NAME", "ATTEMPT", "POD ID", "POD", "NAMESPACE"];
    let mut rows = vec![titles.map(str::to_owned)];
    rows.extend(found.iter().map(|(pod, container)| {
        [
            short(&container.id, whole),
            container.image.clone(),
            ago(container.created_at, now),
            format!("{:?}", container.state),
            container.name.clone(),
            container.attempt.to_string(),
            short(&pod.id, whole),
            pod.name.clone(),
            pod.namespace.clone(),
        ]
    }));
    aligned(&rows)
}

pub(super) fn pods(all: &[Pod], list: &ListOptions, state: Option<PodState>, now: Timestamp) -> anyhow::Result<String> {
    let is_meant = |pod: &&Pod| {
        pod.id.starts_with(&list.id)
            && state.is_none_or(|state| pod.is_ready == (state == PodState::Ready))
            && list.name.as_ref().is_none_or(|name| name.is_match(&pod.name))
            && list.namespace.as_ref().is_none_or(|name| name.is_match(&pod.namespace))
            && has_labels(&pod.labels, list)
    };
    let found: Vec<&Pod> = all.iter().filter(is_meant).take(limit(list)).collect();
    match list.output {
        _ if list.quiet => Ok(found.iter().map(|pod| format!("{}\n", pod.id)).collect()),
        None | Some(Form::Table) => Ok(table_of_pods(&found, list.no_trunc, now)),
        Some(form) => {
            let items: Vec<Value> = found.iter().map(|pod| told_of_pod(pod)).collect();
            form::write(&json!({"items": items}), form, None)
        }
    }
}

fn told_of_pod(pod: &Pod) -> Value {
    json!({
        "id": pod.id,
        "metadata": {"name": pod.name, "uid": pod.id, "namespace": pod.namespace, "attempt": 0},
        "state": if pod.is_ready { "SANDBOX_READY" } else { "SANDBOX_NOTREADY" },
        "createdAt": nanoseconds(pod.created_at),
        "labels": pod.labels,
        "annotations": {},
        "runtimeHandler": "",
    })
}

fn table_of_pods(pods: &[&Pod], whole: bool, now: Timestamp) -> String {
    let mut rows = vec![["POD ID", "CREATED", "STATE", "NAME", "NAMESPACE"].map(str::to_owned)];
    rows.extend(pods.iter().map(|pod| {
        let state = if pod.is_ready { "Ready" } else { "NotReady" };
        [short(&pod.id, whole), ago(pod.created_at, now), state.to_owned(), pod.name.clone(), pod.namespace.clone()]
    }));
    aligned(&rows)
}

#[cfg(test)]
mod tests {
    use super::super::tests::pod;
    use super::*;

    fn ids(which: &PsOptions) -> Vec<String> {
        let mut pods = [pod()];
        pods[0].containers[2].created_at = Timestamp::from_second(5).unwrap();
        pods[0].containers[2].more.labels.insert("tier".to_owned(), "db".to_owned());
        chosen(&pods, which).iter().map(|(_, container)| container.id.clone()).collect()
    }

    #[test]
    fn containers_are_chosen_as_scripts_ask_for_them() {
        let of = |list: ListOptions| PsOptions { list, all: true, ..PsOptions::default() };
        assert_eq!(ids(&PsOptions::default()), ["aa11"]);
        assert_eq!(ids(&of(ListOptions::default())), ["cc33", "aa11", "aa22"]);
        assert_eq!(ids(&PsOptions { state: Some(State::Exited), ..PsOptions::default() }), ["cc33", "aa22"]);
        assert_eq!(
            ids(&PsOptions { list: ListOptions { last: 2, ..ListOptions::default() }, ..PsOptions::default() }),
            ["cc33", "aa11"]
        );
        assert_eq!(
            ids(&PsOptions { list: ListOptions { latest: true, ..ListOptions::default() }, ..PsOptions::default() }),
            ["cc33"]
        );
        let label = vec![("tier".to_owned(), "db".to_owned())];
        assert_eq!(ids(&of(ListOptions { label, ..ListOptions::default() })), ["cc33"]);
        assert!(ids(&of(ListOptions { name: Some("^ap$".parse().unwrap()), ..ListOptions::default() })).is_empty());
    }

    #[test]
    fn containers_are_listed_with_their_pods() {
        let (all, now) = ([pod()], Timestamp::from_second(90).unwrap());
        let text = containers(&all, &PsOptions::default(), now).unwrap();
        let row: Vec<_> = text.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(row, ["aa11", "busybox:1", "90s", "ago", "Running", "app", "2", "0123456789abc", "web", "shop"]);
        assert!(pods(&all, &ListOptions::default(), None, now).unwrap().ends_with("Ready   web    shop\n"));
        let none = pods(&all, &ListOptions::default(), Some(PodState::NotReady), now).unwrap();
        assert_eq!(none.lines().count(), 1);
    }

    #[test]
    fn programs_find_fields_where_the_command_of_that_name_has_them() {
        let json = || ListOptions { output: Some(Form::Json), ..ListOptions::default() };
        let (all, now) = ([pod()], Timestamp::UNIX_EPOCH);
        let text = containers(&all, &PsOptions { list: json(), ..PsOptions::default() }, now).unwrap();
        let told: Value = serde_json::from_str(&text).unwrap();
        let first = &told["containers"][0];
        assert_eq!((&first["state"], &first["createdAt"]), (&json!("CONTAINER_RUNNING"), &json!("0")));
        let told: Value = serde_json::from_str(&pods(&all, &json(), None, now).unwrap()).unwrap();
        assert_eq!(told["items"][0]["metadata"]["namespace"], "shop");
    }
}
