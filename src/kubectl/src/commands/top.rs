//! `kubectl top`. It uses the metrics API if it is available, and otherwise samples each node's stats summary twice.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use objects::quantity::Quantity;
use serde_json::Value;

use crate::cli::flags::Args;
use crate::error::{Result, local_error};
use crate::printers::output::print_text;
use crate::printers::table::aligned;
use crate::resource::session::Session;
use crate::transport::api::{ApiRequest, JSON, segment};

/// The time between the two samples of a node's cumulative counters.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const UNKNOWN: &str = "<unknown>";
const METRICS: &str = "/apis/metrics.k8s.io/v1beta1";

/// Resource usage, in millicores and bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Usage {
    cpu: i64,
    memory: i64,
    /// Swap usage in bytes.
    swap: i64,
}

impl std::ops::Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { cpu: self.cpu + other.cpu, memory: self.memory + other.memory, swap: self.swap + other.swap }
    }
}

/// Namespace, pod, container.
type ContainerKey = (String, String, String);

fn word(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn parse_usage(usage: &Value) -> Usage {
    let amount =
        |name: &str| usage[name].as_str().and_then(|text| text.parse::<Quantity>().ok()).unwrap_or(Quantity::ZERO);
    Usage { cpu: amount("cpu").millis(), memory: amount("memory").value(), swap: amount("swap").value() }
}

fn sorted<K: Ord>(session: &Session, mut rows: Vec<(K, Usage)>) -> Result<Vec<(K, Usage)>> {
    match session.args.text("sort-by").unwrap_or_default() {
        "cpu" => rows.sort_by_key(|(_, used)| -used.cpu),
        "memory" => rows.sort_by_key(|(_, used)| -used.memory),
        "" => rows.sort_by(|(a, _), (b, _)| a.cmp(b)),
        _ => return Err(local_error("--sort-by accepts only cpu or memory")),
    }
    Ok(rows)
}

fn shown(used: Usage) -> [String; 3] {
    [format!("{}m", used.cpu), format!("{}Mi", used.memory >> 20), format!("{}Mi", used.swap >> 20)]
}

/// Rejects a name combined with a selector.
fn check(args: &Args) -> Result<()> {
    let selects = ["selector", "field-selector"].into_iter().any(|flag| args.non_empty(flag).is_some());
    if selects && !args.words.is_empty() {
        Err(local_error("only one of NAME or selector can be provided"))
    } else {
        Ok(())
    }
}

/// Rows for the nodes that have no metrics.
fn unknown(names: &[String], known: &BTreeMap<String, Usage>, columns: usize) -> impl Iterator<Item = Vec<String>> {
    let missing = names.iter().filter(move |name| !known.contains_key(*name));
    missing.map(move |name| [vec![name.clone()], vec![UNKNOWN.to_owned(); columns]].concat())
}

pub(crate) async fn nodes(session: &Session) -> Result<()> {
    check(&session.args)?;
    let resource = session.built_in_resource("nodes")?;
    let mut nodes = session.list(&session.list_path(&resource), JSON).await?;
    if let Some(name) = session.args.words.first() {
        nodes.retain(|node| node["metadata"]["name"] == *name);
        if nodes.is_empty() {
            return Err(local_error(format!("node \"{name}\" not found")));
        }
    }
    let names: Vec<String> = nodes.iter().map(|node| word(&node["metadata"]["name"])).collect();
    let used: BTreeMap<String, Usage> = match session.api.optional(&format!("{METRICS}/nodes")).await? {
        Some(list) => {
            let items = list["items"].as_array().cloned().unwrap_or_default();
            items.iter().map(|item| (word(&item["metadata"]["name"]), parse_usage(&item["usage"]))).collect()
        }
        None => usage_from_summaries(session, &names, node_counters).await?,
    };
    let part = if session.args.on("show-capacity") { "capacity" } else { "allocatable" };
    let whole = |name: &str, resource: &str| {
        let node = nodes.iter().find(|node| node["metadata"]["name"] == name);
        node.and_then(|node| node["status"][part][resource].as_str()?.parse::<Quantity>().ok())
            .unwrap_or(Quantity::ZERO)
    };
    let percent = |part: i64, whole: i64| format!("{}%", (part * 100).checked_div(whole).unwrap_or(0));
    let of_swap = |name: &str, used: i64| {
        let node = nodes.iter().find(|node| node["metadata"]["name"] == name);
        let whole = node.and_then(|node| node["status"]["nodeInfo"]["swap"]["capacity"].as_i64());
        whole.map_or_else(|| UNKNOWN.to_owned(), |whole| percent(used, whole))
    };
    let columns = ["NAME", "CPU(cores)", "CPU(%)", "MEMORY(bytes)", "MEMORY(%)", "SWAP(bytes)", "SWAP(%)"];
    let columns = if session.args.on("show-swap") { &columns[..] } else { &columns[..5] };
    let mut rows = header(session, columns);
    let missing: Vec<_> = unknown(&names, &used, columns.len() - 1).collect();
    for (name, used) in sorted(session, used.into_iter().filter(|(name, _)| names.contains(name)).collect())? {
        let [cpu, memory, swap] = shown(used);
        let of_cpu = percent(used.cpu, whole(&name, "cpu").millis());
        let of_memory = percent(used.memory, whole(&name, "memory").value());
        let of_swap = of_swap(&name, used.swap);
        let swap = if of_swap == UNKNOWN { UNKNOWN.to_owned() } else { swap };
        let mut row = vec![name, cpu, of_cpu, memory, of_memory, swap, of_swap];
        row.truncate(columns.len());
        rows.push(row);
    }
    rows.extend(missing);
    print_text(&aligned(&rows))
}

fn header(session: &Session, names: &[&str]) -> Vec<Vec<String>> {
    if session.args.on("no-headers") { Vec::new() } else { vec![names.iter().map(|name| (*name).to_owned()).collect()] }
}

pub(crate) async fn pods(session: &Session) -> Result<()> {
    check(&session.args)?;
    let resource = session.built_in_resource("pods")?;
    let found = session.list(&session.list_path(&resource), JSON).await?;
    let wanted = session.args.words.first();
    let pods: Vec<&Value> =
        found.iter().filter(|pod| wanted.is_none_or(|name| pod["metadata"]["name"] == *name)).collect();
    if let (Some(name), true) = (wanted, pods.is_empty()) {
        return Err(local_error(format!("pods \"{name}\" not found")));
    }
    let place = |object: &Value| (word(&object["metadata"]["namespace"]), word(&object["metadata"]["name"]));
    let path = session
        .scope()
        .map_or_else(|| format!("{METRICS}/pods"), |name| format!("{METRICS}/namespaces/{}/pods", segment(name)));
    let used: BTreeMap<ContainerKey, Usage> = match session.api.optional(&path).await? {
        Some(list) => {
            let mut used = BTreeMap::new();
            for item in list["items"].as_array().into_iter().flatten() {
                let (namespace, pod) = place(item);
                for container in item["containers"].as_array().into_iter().flatten() {
                    used.insert(
                        (namespace.clone(), pod.clone(), word(&container["name"])),
                        parse_usage(&container["usage"]),
                    );
                }
            }
            used
        }
        None => {
            let mut nodes: Vec<String> =
                pods.iter().map(|pod| word(&pod["spec"]["nodeName"])).filter(|node| !node.is_empty()).collect();
            nodes.sort();
            nodes.dedup();
            usage_from_summaries(session, &nodes, container_counters).await?
        }
    };
    let chosen: Vec<_> = pods.iter().map(|pod| place(pod)).collect();
    let used =
        used.into_iter().filter(|((namespace, pod, _), _)| chosen.iter().any(|(a, b)| a == namespace && b == pod));
    let used: Vec<_> = used.collect();
    // Fail, because scripts retry until metrics are available.
    if used.is_empty() && !chosen.is_empty() {
        return Err(local_error("metrics not available yet"));
    }
    table(session, used)
}

fn table(session: &Session, used: Vec<(ContainerKey, Usage)>) -> Result<()> {
    let (each, everywhere) = (session.args.on("containers"), session.args.on("all-namespaces"));
    let mut sums: BTreeMap<ContainerKey, Usage> = BTreeMap::new();
    for ((namespace, pod, container), used) in used {
        let sum = sums.entry((namespace, pod, if each { container } else { String::new() })).or_default();
        *sum = *sum + used;
    }
    if sums.is_empty() {
        let place = session.scope().map(|name| format!(" in {name} namespace.")).unwrap_or_default();
        eprintln!("No resources found{place}");
        return Ok(());
    }
    let mut names = if everywhere { vec!["NAMESPACE"] } else { Vec::new() };
    names.extend(if each { &["POD", "NAME"][..] } else { &["NAME"] });
    let metrics = if session.args.on("show-swap") { 3 } else { 2 };
    names.extend(&["CPU(cores)", "MEMORY(bytes)", "SWAP(bytes)"][..metrics]);
    let mut rows = header(session, &names);
    let all = sums.values().fold(Usage::default(), |all, used| all + *used);
    let mut pods: BTreeMap<(String, String), Usage> = BTreeMap::new();
    for ((namespace, pod, _), used) in &sums {
        let sum = pods.entry((namespace.clone(), pod.clone())).or_default();
        *sum = *sum + *used;
    }
    let mut sums = sorted(session, sums.into_iter().collect())?;
    keep_together(&mut sums, &sorted(session, pods.into_iter().collect())?);
    for ((namespace, pod, container), used) in sums {
        let mut row = if everywhere { vec![namespace] } else { Vec::new() };
        row.push(pod);
        row.extend(each.then_some(container));
        row.extend(shown(used).into_iter().take(metrics));
        rows.push(row);
    }
    if session.args.on("sum") {
        let blanks = || vec![String::new(); names.len() - metrics];
        rows.push([blanks(), vec!["________".to_owned(); metrics]].concat());
        rows.push([blanks(), shown(all)[..metrics].to_vec()].concat());
    }
    print_text(&aligned(&rows))
}

/// Groups containers by the order of their pods, keeping their order within each pod.
fn keep_together(containers: &mut [(ContainerKey, Usage)], pods: &[((String, String), Usage)]) {
    let pods = pods.iter().map(|((namespace, pod), _)| (namespace.as_str(), pod.as_str()));
    let ranks: BTreeMap<(&str, &str), usize> = pods.zip(0..).collect();
    containers.sort_by_key(|((namespace, pod, _), _)| ranks.get(&(namespace.as_str(), pod.as_str())).copied());
}

/// A sample: cumulative CPU nanoseconds, their timestamp, and memory bytes.
#[derive(Clone, Copy, Debug)]
struct Counter {
    cpu: i64,
    at: Timestamp,
    memory: i64,
    swap: i64,
}

fn counter(part: &Value) -> Option<Counter> {
    let memory = part["memory"]["workingSetBytes"].as_i64().unwrap_or(0);
    Some(Counter {
        cpu: part["cpu"]["usageCoreNanoSeconds"].as_i64()?,
        at: part["cpu"]["time"].as_str()?.parse().ok()?,
        memory,
        swap: part["swap"]["swapUsageBytes"].as_i64().unwrap_or(0),
    })
}

fn node_counters(summary: &Value) -> Vec<(String, Counter)> {
    counter(&summary["node"]).map(|counter| (word(&summary["node"]["nodeName"]), counter)).into_iter().collect()
}

fn container_counters(summary: &Value) -> Vec<(ContainerKey, Counter)> {
    let pods = summary["pods"].as_array().into_iter().flatten();
    let containers = pods.flat_map(|pod| {
        let place = &pod["podRef"];
        let of_pod = pod["containers"].as_array().into_iter().flatten();
        of_pod.filter_map(move |container| {
            Some(((word(&place["namespace"]), word(&place["name"]), word(&container["name"])), counter(container)?))
        })
    });
    containers.collect()
}

async fn usage_from_summaries<K: Ord>(
    session: &Session,
    nodes: &[String],
    read: fn(&Value) -> Vec<(K, Counter)>,
) -> Result<BTreeMap<K, Usage>> {
    let first = sample_counters(session, nodes, read).await?;
    tokio::time::sleep(SAMPLE_INTERVAL).await;
    let second = sample_counters(session, nodes, read).await?;
    Ok(second
        .into_iter()
        .filter_map(|(key, now)| first.get(&key).map(|before| between(*before, now)).map(|used| (key, used)))
        .collect())
}

async fn sample_counters<K: Ord>(
    session: &Session,
    nodes: &[String],
    read: fn(&Value) -> Vec<(K, Counter)>,
) -> Result<BTreeMap<K, Counter>> {
    let mut counters = BTreeMap::new();
    for node in nodes {
        match session.api.json(ApiRequest::get(format!("/api/v1/nodes/{}/proxy/stats/summary", segment(node)))).await {
            Ok(summary) => counters.extend(read(&summary)),
            // An unreachable node does not hide the others.
            Err(error) => eprintln!("node {node}: {}", error.message()),
        }
    }
    Ok(counters)
}

fn between(before: Counter, now: Counter) -> Usage {
    let nanos = now.at.duration_since(before.at).as_nanos();
    let used = i128::from(now.cpu - before.cpu) * 1000;
    let cpu = used.checked_div(nanos).and_then(|cpu| i64::try_from(cpu).ok()).unwrap_or(0);
    Usage { cpu: cpu.max(0), memory: now.memory, swap: now.swap }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn shows_nodes_without_metrics() {
        let known = BTreeMap::from([("a".to_owned(), Usage::default())]);
        let rows: Vec<_> = unknown(&["a".to_owned(), "b".to_owned()], &known, 2).collect();
        assert_eq!(rows, [["b", "<unknown>", "<unknown>"]]);
    }

    #[test]
    fn containers_stay_grouped_by_pod() {
        let of = |cpu: i64| Usage { cpu, ..Usage::default() };
        let pod = |name: &str| ("n".to_owned(), name.to_owned());
        let container = |pod: &str, name: &str, cpu: i64| (("n".to_owned(), pod.to_owned(), name.to_owned()), of(cpu));
        let mut containers =
            [container("a", "x", 9), container("b", "y", 8), container("b", "z", 7), container("a", "w", 1)];
        keep_together(&mut containers, &[(pod("b"), of(15)), (pod("a"), of(10))]);
        assert_eq!(containers.each_ref().map(|((_, _, name), _)| name.as_str()), ["y", "z", "x", "w"]);
    }

    #[test]
    fn computes_cpu_rate_from_two_samples() {
        let summary = |nanos: i64, second: u8| {
            let part = json!({"name": "c", "cpu": {"time": format!("2026-06-01T00:00:0{second}Z"), "usageCoreNanoSeconds": nanos}, "memory": {"workingSetBytes": 3 << 20}, "swap": {"swapUsageBytes": 1 << 20}});
            json!({"pods": [{"podRef": {"name": "p", "namespace": "n"}, "containers": [part]}]})
        };
        let (before, now) = (container_counters(&summary(0, 0)), container_counters(&summary(500_000_000, 2)));
        let used = between(before[0].1, now[0].1);
        assert_eq!(shown(used), ["250m", "3Mi", "1Mi"]);
        assert_eq!(now[0].0, ("n".into(), "p".into(), "c".into()));
        assert_eq!(between(now[0].1, now[0].1).cpu, 0);
    }
}
