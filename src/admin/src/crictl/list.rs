//! `rk crictl ps` and `pods`: filtering and formatting.

use super::all_containers;
use super::options::{ContainerStateFilter, Form, ListOptions, PodState, PsOptions};
use super::output::{self, short};
use crate::admin_socket::containers::{Container, Pod};
use host::terminal::format_table;
use jiff::Timestamp;
use runtime::ContainerState;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;

fn has_labels(labels: &BTreeMap<String, String>, wanted: &ListOptions) -> bool {
    wanted.label.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// Returns how many of the newest entries to show.
fn limit(list: &ListOptions) -> usize {
    match list.last {
        _ if list.latest => 1,
        0 => usize::MAX,
        count => count,
    }
}

fn is_in(container: &Container, state: ContainerStateFilter) -> bool {
    match state {
        ContainerStateFilter::Created => container.state == ContainerState::Created,
        ContainerStateFilter::Running => container.state == ContainerState::Running,
        ContainerStateFilter::Exited => container.state == ContainerState::Exited,
        // Containers in an unknown state are not listed.
        ContainerStateFilter::Unknown => false,
    }
}

/// The matching containers, newest first. By default, only running ones.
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
    let mut found: Vec<_> = all_containers(pods).filter(is_meant).collect();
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
            let found: Vec<Value> = found.iter().map(|(pod, container)| container_json(pod, container)).collect();
            output::write(&json!({"containers": found}), form, None)
        }
    }
}

/// Formats a time in nanoseconds, as protobuf JSON does.
fn nanoseconds(time: Timestamp) -> String {
    time.as_nanosecond().to_string()
}

fn container_json(pod: &Pod, container: &Container) -> Value {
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
    format_table(&rows)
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
            let items: Vec<Value> = found.iter().map(|pod| pod_json(pod)).collect();
            output::write(&json!({"items": items}), form, None)
        }
    }
}

fn pod_json(pod: &Pod) -> Value {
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
    format_table(&rows)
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
    fn filters_containers_like_crictl() {
        let of = |list: ListOptions| PsOptions { list, all: true, ..PsOptions::default() };
        assert_eq!(ids(&PsOptions::default()), ["aa11"]);
        assert_eq!(ids(&of(ListOptions::default())), ["cc33", "aa11", "aa22"]);
        assert_eq!(
            ids(&PsOptions { state: Some(ContainerStateFilter::Exited), ..PsOptions::default() }),
            ["cc33", "aa22"]
        );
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
    fn json_fields_match_crictl() {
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
