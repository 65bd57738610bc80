//! `rk crictl stats`: what containers use, as their node counts it.

use super::form::{self, short};
use super::list::chosen;
use super::options::{Form, PsOptions};
use super::running;
use crate::images::StoreOptions;
use crate::local::containers::{Container, Pod};
use host::screen::aligned;
use jiff::Timestamp;
use serde_json::{Value, json};

/// So asked, the node knows at once how busy they are.
const PATH: &str = "/stats/summary?only_cpu_and_memory=true";

/// `begin`: with what the ids begin, or nothing.
pub(super) async fn of(store: &StoreOptions, begin: &str, which: &PsOptions) -> anyhow::Result<String> {
    let pods = running(store).await?.containers().await?;
    let mut told = Vec::<u8>::new();
    running(store).await?.print_from_node(PATH, &mut told).await?;
    let mut found = chosen(&pods, which);
    found.retain(|(_, container)| container.id.starts_with(begin));
    let summary = serde_json::from_slice(&told)?;
    match which.list.output {
        None | Some(Form::Table) => Ok(table(&found, &summary, which.list.no_trunc)),
        Some(form) => form::write(&stats(&found, &summary), form, None),
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// What the node has counted of a container.
fn figures<'s>(summary: &'s Value, pod: &Pod, container: &Container) -> Option<&'s Value> {
    let pod = items(&summary["pods"]).find(|one| one["podRef"]["uid"] == *pod.id)?;
    items(&pod["containers"]).find(|one| one["name"] == *container.name)
}

/// As protobuf's JSON writes numbers and times.
fn stats(found: &[(&Pod, &Container)], summary: &Value) -> Value {
    let of = |(pod, container): &(&Pod, &Container)| {
        let figures = figures(summary, pod, container);
        let number = |place: &str| {
            let value = figures.and_then(|figures| figures.pointer(place)?.as_u64());
            value.map(|value| json!({"value": value.to_string()}))
        };
        let time = |place: &str| {
            let time = figures.and_then(|figures| figures.pointer(place)?.as_str()?.parse::<Timestamp>().ok());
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
        let used = figures(summary, pod, container);
        let figure = |place: &str| used.and_then(|used| used.pointer(place)?.as_u64());
        // Of one core.
        let cpu = figure("/cpu/usageNanoCores").map(|nanos| format!("{:.2}", nanos as f64 / 1e7));
        let memory = figure("/memory/workingSetBytes").map(|bytes| format!("{:.1}MiB", bytes as f64 / 1_048_576.0));
        let [cpu, memory] = [cpu, memory].map(|text| text.unwrap_or_else(|| "-".to_owned()));
        let id = short(&container.id, whole);
        rows.push([id, container.name.clone(), cpu, memory, pod.name.clone(), pod.namespace.clone()]);
    }
    aligned(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_that_run_have_their_figures() {
        let pods = [super::super::tests::pod()];
        let container =
            json!({"name": "app", "cpu": {"usageNanoCores": 125_000_000}, "memory": {"workingSetBytes": 3 << 19}});
        let summary = json!({"pods": [{"podRef": {"uid": pods[0].id}, "containers": [container]}]});
        let found = chosen(&pods, &PsOptions::default());
        let text = table(&found, &summary, false);
        let rows: Vec<Vec<_>> = text.lines().skip(1).map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows, [["aa11", "app", "12.50", "1.5MiB", "web", "shop"]]);
        assert!(table(&found, &json!({}), false).contains(" -  "), "one that has just begun");
        let told = stats(&found, &summary);
        assert_eq!(told["stats"][0]["memory"]["workingSetBytes"]["value"], "1572864");
        assert_eq!(told["stats"][0]["attributes"]["metadata"]["name"], "app");
    }
}
