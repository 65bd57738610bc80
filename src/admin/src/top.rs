//! `rk top`: the resource usage history that nodes record for themselves and their pods. A terminal gets charts
//! ([`chart`]), and other outputs get a table.

mod chart;
pub(crate) mod namespaces;

use crate::ListFormat;
use anyhow::{Context, ensure};
use chart::{ChartStyle, TimeAxis};
use futures::future::{OptionFuture, join};
use host::terminal::{format_table, sanitize_lines};
use http::Request;
use jiff::SignedDuration;
use jiff::tz::TimeZone;
use kube::Client;
use membership::kubeconfig;
use namespaces::Namespaces;
use node::{NodeHistory, UsageSeries};
use objects::names::dns1123_subdomain;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

const API: &str = "/apis/metrics.k8s.io/v1beta1";
/// The maximum number of data points.
const POINTS: usize = 48;
/// How long nodes keep history.
const MAX_HISTORY: SignedDuration = SignedDuration::from_hours(7 * 24);

/// The API server's response, gathered from the nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
struct HistoryResponse {
    nodes: Vec<NodeReport>,
}

#[derive(Debug, Serialize, Deserialize)]
struct NodeReport {
    /// Empty if the user may not see the node's name.
    node: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    history: Option<NodeHistory>,
}

#[derive(Debug, Serialize)]
struct JsonOutput {
    nodes: Vec<NodeReport>,
    pods: Vec<NodeReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    namespaces: Option<Namespaces>,
}

/// One row of the output.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Row {
    name: String,
    series: UsageSeries,
}

/// The metric by which rows are sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum SortBy {
    Cpu,
    Memory,
    Network,
    Disk,
    Gpu,
    GpuMemory,
    /// Usage of the filesystem that holds pod data; nodes only
    Storage,
}

/// The options of `rk top`. Each field holds the flag with the same name.
#[derive(Debug)]
pub struct TopOptions {
    pub kubeconfig: PathBuf,
    pub since: String,
    pub namespace: Option<String>,
    pub node: Option<String>,
    pub pod: Option<String>,
    pub sort_by: SortBy,
    pub output: ListFormat,
}

pub async fn run(args: TopOptions) -> anyhow::Result<()> {
    let Err(error) = Box::pin(show(&args)).await else { return Ok(()) };

    // A user who may not see the whole cluster gets the namespace of the kubeconfig.
    let is_limited = args.namespace.is_none() && error.downcast_ref().is_some_and(client::retry::is_forbidden);
    let namespace = kubeconfig::context_namespace(&args.kubeconfig).filter(|_| is_limited).ok_or(error)?;
    Box::pin(show(&TopOptions { namespace: Some(namespace), ..args })).await
}

async fn show(args: &TopOptions) -> anyhow::Result<()> {
    let since = parse_since(&args.since)?;
    for (flag, name) in [("--namespace", &args.namespace), ("--node", &args.node), ("--pod", &args.pod)] {
        let is_name = name.as_deref().is_none_or(|name| dns1123_subdomain(name).is_empty());
        ensure!(is_name, "{flag} {:?} is not a valid name", name.as_deref().unwrap_or_default());
    }
    let config = kubeconfig::load(&args.kubeconfig)?;
    let client = client::https(config.into_https())?;
    let node = args.node.as_deref().map(|node| format!("&node={node}")).unwrap_or_default();
    let question = format!("history={}s&points={POINTS}{node}", since.as_secs());
    let pods = match &args.namespace {
        Some(namespace) => format!("{API}/namespaces/{namespace}/pods?{question}"),
        None => format!("{API}/pods?{question}"),
    };
    let is_of_all = args.namespace.is_none() && args.pod.is_none();
    let nodes = OptionFuture::from(is_of_all.then(|| fetch_history(&client, format!("{API}/nodes?{question}"))));
    let (nodes, pods) = join(nodes, fetch_history(&client, pods)).await;
    let (nodes, mut pods) = (nodes.transpose()?.unwrap_or_default().nodes, pods?.nodes);
    for history in pods.iter_mut().filter_map(|report| report.history.as_mut()) {
        history.pods.retain(|pod| args.pod.as_ref().is_none_or(|wanted| *wanted == pod.name));
    }

    let mut namespaces = None;
    if args.node.is_none() && args.pod.is_none() {
        match Namespaces::fetch(&client, args.namespace.as_deref(), &pods).await {
            Ok(found) => namespaces = Some(found),
            Err(error) => eprintln!("rk: omitting the usage by namespace: {}", client::format_error(&*error)),
        }
    }

    if args.output == ListFormat::Json {
        println!("{}", serde_json::to_string_pretty(&JsonOutput { nodes, pods, namespaces })?);
        return Ok(());
    }
    let rows = (node_rows(&nodes), pod_rows(&pods, args.namespace.is_some()));
    let text = match ChartStyle::detect() {
        Some(look) => charts(rows, args.sort_by, &args.since, &look, times(nodes.iter().chain(&pods)).as_ref()),
        None => tables(rows, args.sort_by),
    };
    print!("{text}{}{}", namespaces.unwrap_or_default().text(&args.since), notes(&nodes, &pods));
    Ok(())
}

/// The time axis, which is the same for all nodes.
fn times<'a>(mut report: impl Iterator<Item = &'a NodeReport>) -> Option<TimeAxis> {
    let history = report.find_map(|report| report.history.as_ref())?;
    Some(TimeAxis { from: history.from, step: Duration::from_secs(history.step_seconds), zone: TimeZone::system() })
}

fn parse_since(text: &str) -> anyhow::Result<SignedDuration> {
    let length = host::duration::parse_signed(text).with_context(|| format!("invalid --since {text:?}"))?;
    ensure!(length >= SignedDuration::from_mins(1), "--since {text:?} must be at least 1m");
    ensure!(length <= MAX_HISTORY, "--since {text}: nodes keep only 7 days of history");
    Ok(length)
}

async fn fetch_history(client: &Client, path: String) -> anyhow::Result<HistoryResponse> {
    let request = Request::get(path).body(Vec::new())?;
    let text = client
        .request_text(request)
        .await
        .context("cannot get the usage history (use --namespace to query a single namespace)")?;
    serde_json::from_str(&text).context("cannot parse the usage history: the server may run an older version of rk")
}

fn node_rows(nodes: &[NodeReport]) -> Vec<Row> {
    let row = |report: &NodeReport| {
        Some(Row { name: report.node.clone(), series: report.history.as_ref()?.machine.clone()? })
    };
    nodes.iter().filter_map(row).collect()
}

/// Merges the history of a pod that ran on several nodes, such as a StatefulSet's.
fn pod_rows(nodes: &[NodeReport], is_short: bool) -> Vec<Row> {
    let mut rows: BTreeMap<String, UsageSeries> = BTreeMap::new();
    for pod in nodes.iter().filter_map(|report| report.history.as_ref()).flat_map(|history| &history.pods) {
        let name = if is_short { pod.name.clone() } else { format!("{}/{}", pod.namespace, pod.name) };
        let row = rows.entry(name).or_default();
        for (figure, values) in &pod.figures {
            let all = row.entry(figure.clone()).or_default();
            all.resize(all.len().max(values.len()), None);
            all.iter_mut().zip(values).for_each(|(one, other)| *one = one.or(*other));
        }
    }
    rows.into_iter().map(|(name, series)| Row { name, series }).collect()
}

fn sort(rows: &mut [Row], by: SortBy) {
    let highest = |row: &Row| row.series.get(key(by)).and_then(|values| values.iter().flatten().max().copied());
    rows.sort_by(|a, b| highest(b).cmp(&highest(a)).then_with(|| a.name.cmp(&b.name)));
}

/// The series name in the nodes' responses.
fn key(by: SortBy) -> &'static str {
    match by {
        SortBy::Cpu => "cpuNanoCores",
        SortBy::Memory => "memoryBytes",
        SortBy::Network => "networkBytesPerSecond",
        SortBy::Disk => "diskBytesPerSecond",
        SortBy::Gpu => "gpuPercent",
        SortBy::GpuMemory => "gpuMemoryBytes",
        SortBy::Storage => "storageBytes",
    }
}

const NO_DATA: &str = "no usage history yet: nodes take a sample once a minute\n";

fn charts(
    (mut nodes, mut pods): (Vec<Row>, Vec<Row>),
    by: SortBy,
    since: &str,
    look: &ChartStyle,
    times: Option<&TimeAxis>,
) -> String {
    if nodes.is_empty() && pods.is_empty() {
        return NO_DATA.to_owned();
    }
    let mut text =
        format!("the last {since}; {} marks the peak, whose value is shown next to each chart\n", look.highest());
    for (title, rows) in [("NODE", &mut nodes), ("POD", &mut pods)] {
        sort(rows, by);
        text.push_str(&look.charts(title, rows, by, times));
    }
    text
}

fn tables((nodes, pods): (Vec<Row>, Vec<Row>), by: SortBy) -> String {
    let mut text = String::new();
    for (title, mut rows) in [("NODE", nodes), ("POD", pods)] {
        if rows.is_empty() {
            continue;
        }
        sort(&mut rows, by);
        let titles = [title, "CPU MEAN", "CPU MAX", "MEMORY MAX", "NETWORK MEAN", "DISK MEAN", "GPU MEAN"];
        let mut lines = vec![titles.map(str::to_owned)];
        lines.extend(rows.iter().map(line));
        text.push_str(&format_table(&lines));
    }
    if text.is_empty() { NO_DATA.to_owned() } else { text }
}

fn line(row: &Row) -> [String; 7] {
    let known = |by: SortBy| row.series.get(key(by)).into_iter().flatten().flatten().copied();
    let shown = |by: SortBy, figure: Option<u64>| {
        figure.map_or_else(|| "-".to_owned(), |figure| chart::format_value(by, figure))
    };
    let mean = |by: SortBy| {
        let count = u64::try_from(known(by).count()).unwrap_or_default();
        shown(by, known(by).sum::<u64>().checked_div(count))
    };
    let most = |by: SortBy| shown(by, known(by).max());
    let name = row.name.clone();
    [
        name,
        mean(SortBy::Cpu),
        most(SortBy::Cpu),
        most(SortBy::Memory),
        mean(SortBy::Network),
        mean(SortBy::Disk),
        mean(SortBy::Gpu),
    ]
}

/// Notes on missing data.
fn notes(nodes: &[NodeReport], pods: &[NodeReport]) -> String {
    let mut notes = Vec::new();
    for report in nodes.iter().chain(pods) {
        let node = if report.node.is_empty() { "a node" } else { &report.node };
        notes.extend(report.error.iter().map(|error| format!("{node}: {error}\n")));
        let Some(history) = &report.history else { continue };
        notes.extend(history.damaged.iter().map(|place| format!("{node}: skipped damaged history data: {place}\n")));
        if history.cut {
            notes.push(format!("{node}: the pod list is truncated; use --namespace to narrow it\n"));
        }
    }
    notes.sort();
    notes.dedup();
    sanitize_lines(&notes.concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use node::PodHistory;

    fn told(node: &str, pod: &str, cpu: &[Option<u64>]) -> NodeReport {
        let figures = UsageSeries::from([("cpuNanoCores".to_owned(), cpu.to_vec())]);
        let pod = PodHistory { namespace: "shop".into(), name: pod.into(), figures: figures.clone() };
        let history = NodeHistory { machine: Some(figures), pods: vec![pod], ..NodeHistory::default() };
        NodeReport { node: node.into(), error: None, history: Some(history) }
    }

    #[test]
    fn since_accepts_days() {
        assert_eq!(parse_since("7d").unwrap(), MAX_HISTORY);
        assert_eq!(parse_since("1d12h").unwrap().as_hours(), 36);
        assert_eq!(parse_since("90m").unwrap().as_secs(), 5400);
        for (bad, why) in [("8d", "7 days"), ("1s", "at least"), ("", "invalid"), ("-1h", "at least")] {
            assert!(parse_since(bad).unwrap_err().to_string().contains(why), "{bad}");
        }
    }

    #[test]
    fn pod_that_changed_nodes_has_one_row() {
        let nodes = [told("a", "db-0", &[Some(1), None]), told("b", "db-0", &[None, Some(2)])];
        let rows = pod_rows(&nodes, false);
        assert_eq!((rows.len(), rows[0].name.as_str()), (1, "shop/db-0"));
        assert_eq!(rows[0].series["cpuNanoCores"], [Some(1), Some(2)]);
    }

    #[test]
    fn prints_a_sorted_table_without_a_terminal() {
        let nodes =
            [told("a", "web", &[Some(100_000_000), Some(300_000_000)]), told("b", "db", &[Some(2_500_000_000)])];
        let text = tables((node_rows(&nodes), Vec::new()), SortBy::Cpu);
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[1], ["b", "2.5", "2.5", "-", "-", "-", "-"]);
        assert_eq!(lines[2], ["a", "200m", "300m", "-", "-", "-", "-"]);
        assert_eq!(tables((Vec::new(), Vec::new()), SortBy::Cpu), NO_DATA);
    }
}
