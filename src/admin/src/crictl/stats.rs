//! `rk crictl stats`: container resource usage from the kubelet Summary API.

use super::connect;
use super::list::chosen;
use super::options::{Form, PsOptions};
use super::output::{self, short};
use crate::admin_socket::containers::{Container, Pod};
use crate::images::StoreOptions;
use host::terminal::format_table;
use jiff::Timestamp;
use serde_json::{Value, json};

/// With this parameter the node responds immediately with CPU usage.
const PATH: &str = "/stats/summary?only_cpu_and_memory=true";

/// `begin` is an ID prefix, or empty for all containers.
pub(super) async fn render(store: &StoreOptions, begin: &str, which: &PsOptions) -> anyhow::Result<String> {
    let pods = connect(store).await?.containers().await?;
    let mut body = Vec::<u8>::new();
    connect(store).await?.print_from_node(PATH, &mut body).await?;
    let mut found = chosen(&pods, which);
    found.retain(|(_, container)| container.id.starts_with(begin));
    let summary = serde_json::from_slice(&body)?;
    match which.list.output {
        None | Some(Form::Table) => Ok(table(&found, &summary, which.list.no_trunc)),
        Some(form) => output::write(&stats(&found, &summary), form, None),
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// A container's entry in the summary.
fn container_stats<'s>(summary: &'s Value, pod: &Pod, container: &Container) -> Option<&'s Value> {
    let pod = items(&summary["pods"]).find(|one| one["podRef"]["uid"] == *pod.id)?;
    items(&pod["containers"]).find(|one| one["name"] == *container.name)
}

/// Builds the JSON output. Numbers and times are formatted as in protobuf JSON.
fn stats(found: &[(&Pod, &Container)], summary: &Value) -> Value {
    let of = |(pod, container): &(&Pod, &Container)| {
        let metrics = container_stats(summary, pod, container);
        let number = |place: &str| {
            let value = metrics.and_then(|metrics| metrics.pointer(place)?.as_u64());
            value.map(|value| json!({"value": value.to_string()}))
        };
        let time = |place: &str| {
            let time = metrics.and_then(|metrics| metrics.pointer(place)?.as_str()?.parse::<Timestamp>().ok());
            time.map_or_else(|| "0".to_owned(), |time| time.as_nanosecond().to_string())
        };
        json!({
            "attributes": {
                "id": container.id,
                "metadata": {"name": container.name, "attempt": container.attempt},
                "labels": container.more.labels,
            },
            "cpu": {
                "timestamp": time("/cpu/time"),
                "usageCoreNanoSeconds": number("/cpu/usageCoreNanoSeconds"),
                "usageNanoCores": number("/cpu/usageNanoCores"),
            },
            "memory": {"timestamp": time("/memory/time"), "workingSetBytes": number("/memory/workingSetBytes")},
        })
    };
    json!({"stats": found.iter().map(of).collect::<Vec<_>>()})
}

fn table(found: &[(&Pod, &Container)], summary: &Value, whole: bool) -> String {
    let mut rows = vec![["CONTAINER", "NAME", "CPU %", "MEM", "POD", "NAMESPACE"].map(str::to_owned)];
    for (pod, container) in found {
        let used = container_stats(summary, pod, container);
        let figure = |place: &str| used.and_then(|used| used.pointer(place)?.as_u64());
        // Percent of one core.
        let cpu = figure("/cpu/usageNanoCores").map(|nanos| format!("{:.2}", nanos as f64 / 1e7));
        let memory = figure("/memory/workingSetBytes").map(|bytes| format!("{:.1}MiB", bytes as f64 / 1_048_576.0));
        let [cpu, memory] = [cpu, memory].map(|text| text.unwrap_or_else(|| "-".to_owned()));
        let id = short(&container.id, whole);
        rows.push([id, container.name.clone(), cpu, memory, pod.name.clone(), pod.namespace.clone()]);
    }
    format_table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_containers_have_stats() {
        let pods = [super::super::tests::pod()];
        let container =
            json!({"name": "app", "cpu": {"usageNanoCores": 125_000_000}, "memory": {"workingSetBytes": 3 << 19}});
        let summary = json!({"pods": [{"podRef": {"uid": pods[0].id}, "containers": [container]}]});
        let found = chosen(&pods, &PsOptions::default());
        let text = table(&found, &summary, false);
        let rows: Vec<Vec<_>> = text.lines().skip(1).map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows, [["aa11", "app", "12.50", "1.5MiB", "web", "shop"]]);
        assert!(table(&found, &json!({}), false).contains(" -  "), "one that has just begun");
        let body = stats(&found, &summary);
        assert_eq!(body["stats"][0]["memory"]["workingSetBytes"]["value"], "1572864");
        assert_eq!(body["stats"][0]["attributes"]["metadata"]["name"], "app");
    }
}
