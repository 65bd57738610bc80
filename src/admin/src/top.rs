//! `rk top`: what nodes and pods used in the last days, from what the nodes remember. In a terminal these are charts as wide as it
//! is ([`chart`]); elsewhere a plain table.

mod chart;

use crate::ListForm;
use anyhow::{Context, ensure};
use chart::{Look, Times};
use futures::future::{OptionFuture, join};
use host::screen::{aligned, lines};
use http::Request;
use jiff::SignedDuration;
use jiff::tz::TimeZone;
use kube::Client;
use membership::kubeconfig;
use node::{Figures, NodeHistory};
use objects::names::dns1123_subdomain;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

const API: &str = "/apis/metrics.k8s.io/v1beta1";
/// What the time is divided into, at most.
const POINTS: usize = 48;
/// How long nodes remember.
const LONGEST: SignedDuration = SignedDuration::from_hours(7 * 24);

/// What the API server has gathered.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Answer {
    nodes: Vec<Told>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Told {
    /// Empty where one may not know its name.
    node: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    history: Option<NodeHistory>,
}

#[derive(Debug, Serialize)]
struct Both {
    nodes: Vec<Told>,
    pods: Vec<Told>,
}

/// A line of the answer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Row {
    name: String,
    figures: Figures,
}

/// The metric by which rows are sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum By {
    Cpu,
    Memory,
    Network,
    Disk,
    Gpu,
    GpuMemory,
    /// How full the disk with pods' data is; of nodes alone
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
    pub sort_by: By,
    pub output: ListForm,
}

pub async fn run(args: TopOptions) -> anyhow::Result<()> {
    let since = length(&args.since)?;
    for (flag, name) in [("--namespace", &args.namespace), ("--node", &args.node), ("--pod", &args.pod)] {
        let is_name = name.as_deref().is_none_or(|name| dns1123_subdomain(name).is_empty());
        ensure!(is_name, "{flag} {:?} is no name", name.as_deref().unwrap_or_default());
    }
    let config = kubeconfig::read(&args.kubeconfig)
        .context("no server runs here, or you may not ask it: run this as root on a server, or name its kubeconfig")?;
    let client = client::https(config.into_https())?;
    let node = args.node.as_deref().map(|node| format!("&node={node}")).unwrap_or_default();
    let question = format!("history={}s&points={POINTS}{node}", since.as_secs());
    let pods = match &args.namespace {
        Some(namespace) => format!("{API}/namespaces/{namespace}/pods?{question}"),
        None => format!("{API}/pods?{question}"),
    };
    let is_of_all = args.namespace.is_none() && args.pod.is_none();
    let nodes = OptionFuture::from(is_of_all.then(|| ask(&client, format!("{API}/nodes?{question}"))));
    let (nodes, pods) = join(nodes, ask(&client, pods)).await;
    let (nodes, mut pods) = (nodes.transpose()?.unwrap_or_default().nodes, pods?.nodes);
    for history in pods.iter_mut().filter_map(|told| told.history.as_mut()) {
        history.pods.retain(|pod| args.pod.as_ref().is_none_or(|wanted| *wanted == pod.name));
    }
    if args.output == ListForm::Json {
        println!("{}", serde_json::to_string_pretty(&Both { nodes, pods })?);
        return Ok(());
    }
    let rows = (of_nodes(&nodes), of_pods(&pods, args.namespace.is_some()));
    let text = match Look::of_terminal() {
        Some(look) => charts(rows, args.sort_by, &args.since, &look, times(nodes.iter().chain(&pods)).as_ref()),
        None => tables(rows, args.sort_by),
    };
    print!("{text}{}", notes(&nodes, &pods));
    Ok(())
}

/// When the charts begin. All nodes were asked for the same time.
fn times<'a>(mut told: impl Iterator<Item = &'a Told>) -> Option<Times> {
    let history = told.find_map(|told| told.history.as_ref())?;
    Some(Times { from: history.from, step: Duration::from_secs(history.step_seconds), zone: TimeZone::system() })
}

/// Days are what people say here, and Go's form has none.
fn length(text: &str) -> anyhow::Result<SignedDuration> {
    let days = text.strip_suffix('d').and_then(|days| days.parse::<u16>().ok());
    let length = match days {
        Some(days) => Some(SignedDuration::from_hours(24 * i64::from(days))),
        None => objects::duration::parse(text).ok(),
    };
    let length = length.filter(|length| *length >= SignedDuration::from_mins(1));
    let length = length.with_context(|| format!("--since {text:?} must look like 30m, 24h or 7d"))?;
    ensure!(length <= LONGEST, "--since {text}: nodes remember 7 days");
    Ok(length)
}

async fn ask(client: &Client, path: String) -> anyhow::Result<Answer> {
    let request = Request::get(path).body(Vec::new())?;
    let text = client.request_text(request).await.context("ask for what was used (--namespace asks for one alone)")?;
    serde_json::from_str(&text).context("the server tells nothing of the past: it runs an older rk")
}

fn of_nodes(nodes: &[Told]) -> Vec<Row> {
    let row = |told: &Told| Some(Row { name: told.node.clone(), figures: told.history.as_ref()?.machine.clone()? });
    nodes.iter().filter_map(row).collect()
}

/// A pod of a stateful set may have been on several nodes: it is one row.
fn of_pods(nodes: &[Told], is_short: bool) -> Vec<Row> {
    let mut rows: BTreeMap<String, Figures> = BTreeMap::new();
    for pod in nodes.iter().filter_map(|told| told.history.as_ref()).flat_map(|history| &history.pods) {
        let name = if is_short { pod.name.clone() } else { format!("{}/{}", pod.namespace, pod.name) };
        let row = rows.entry(name).or_default();
        for (figure, values) in &pod.figures {
            let all = row.entry(figure.clone()).or_default();
            all.resize(all.len().max(values.len()), None);
            all.iter_mut().zip(values).for_each(|(one, other)| *one = one.or(*other));
        }
    }
    rows.into_iter().map(|(name, figures)| Row { name, figures }).collect()
}

fn sort(rows: &mut [Row], by: By) {
    let highest = |row: &Row| row.figures.get(key(by)).and_then(|values| values.iter().flatten().max().copied());
    rows.sort_by(|a, b| highest(b).cmp(&highest(a)).then_with(|| a.name.cmp(&b.name)));
}

/// As nodes call it.
fn key(by: By) -> &'static str {
    match by {
        By::Cpu => "cpuNanoCores",
        By::Memory => "memoryBytes",
        By::Network => "networkBytesPerSecond",
        By::Disk => "diskBytesPerSecond",
        By::Gpu => "gpuPercent",
        By::GpuMemory => "gpuMemoryBytes",
        By::Storage => "storageBytes",
    }
}

const NOTHING: &str = "nothing is remembered yet: nodes look once a minute\n";

fn charts(
    (mut nodes, mut pods): (Vec<Row>, Vec<Row>),
    by: By,
    since: &str,
    look: &Look,
    times: Option<&Times>,
) -> String {
    if nodes.is_empty() && pods.is_empty() {
        return NOTHING.to_owned();
    }
    let mut text = format!("the last {since}; {} is the figure beside it\n", look.highest());
    for (title, rows) in [("NODE", &mut nodes), ("POD", &mut pods)] {
        sort(rows, by);
        text.push_str(&look.charts(title, rows, by, times));
    }
    text
}

fn tables((nodes, pods): (Vec<Row>, Vec<Row>), by: By) -> String {
    let mut text = String::new();
    for (title, mut rows) in [("NODE", nodes), ("POD", pods)] {
        if rows.is_empty() {
            continue;
        }
        sort(&mut rows, by);
        let titles = [title, "CPU MEAN", "CPU MAX", "MEMORY MAX", "NETWORK MEAN", "DISK MEAN", "GPU MEAN"];
        let mut lines = vec![titles.map(str::to_owned)];
        lines.extend(rows.iter().map(line));
        text.push_str(&aligned(&lines));
    }
    if text.is_empty() { NOTHING.to_owned() } else { text }
}

fn line(row: &Row) -> [String; 7] {
    let known = |by: By| row.figures.get(key(by)).into_iter().flatten().flatten().copied();
    let shown = |by: By, figure: Option<u64>| figure.map_or_else(|| "-".to_owned(), |figure| chart::figure(by, figure));
    let mean = |by: By| {
        let count = u64::try_from(known(by).count()).unwrap_or_default();
        shown(by, known(by).sum::<u64>().checked_div(count))
    };
    let most = |by: By| shown(by, known(by).max());
    let name = row.name.clone();
    [name, mean(By::Cpu), most(By::Cpu), most(By::Memory), mean(By::Network), mean(By::Disk), mean(By::Gpu)]
}

/// What is missing, and why.
fn notes(nodes: &[Told], pods: &[Told]) -> String {
    let mut notes = Vec::new();
    for told in nodes.iter().chain(pods) {
        let node = if told.node.is_empty() { "a node" } else { &told.node };
        notes.extend(told.error.iter().map(|error| format!("{node}: {error}\n")));
        let Some(history) = &told.history else { continue };
        notes.extend(history.damaged.iter().map(|place| format!("{node}: damaged, and left out: {place}\n")));
        if history.cut {
            notes.push(format!("{node}: had more pods than are shown; --namespace shows those of one\n"));
        }
    }
    notes.sort();
    notes.dedup();
    lines(&notes.concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use node::PodHistory;

    fn told(node: &str, pod: &str, cpu: &[Option<u64>]) -> Told {
        let figures = Figures::from([("cpuNanoCores".to_owned(), cpu.to_vec())]);
        let pod = PodHistory { namespace: "shop".into(), name: pod.into(), figures: figures.clone() };
        let history = NodeHistory { machine: Some(figures), pods: vec![pod], ..NodeHistory::default() };
        Told { node: node.into(), error: None, history: Some(history) }
    }

    #[test]
    fn a_length_may_be_in_days() {
        assert_eq!(length("7d").unwrap(), LONGEST);
        assert_eq!(length("90m").unwrap().as_secs(), 5400);
        for (bad, why) in [("8d", "7 days"), ("1s", "must look"), ("", "must look"), ("-1h", "must look")] {
            assert!(length(bad).unwrap_err().to_string().contains(why), "{bad}");
        }
    }

    #[test]
    fn a_pod_that_moved_is_one_row() {
        let nodes = [told("a", "db-0", &[Some(1), None]), told("b", "db-0", &[None, Some(2)])];
        let rows = of_pods(&nodes, false);
        assert_eq!((rows.len(), rows[0].name.as_str()), (1, "shop/db-0"));
        assert_eq!(rows[0].figures["cpuNanoCores"], [Some(1), Some(2)]);
    }

    #[test]
    fn without_a_terminal_there_is_a_plain_table_with_the_busiest_first() {
        let nodes =
            [told("a", "web", &[Some(100_000_000), Some(300_000_000)]), told("b", "db", &[Some(2_500_000_000)])];
        let text = tables((of_nodes(&nodes), Vec::new()), By::Cpu);
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[1], ["b", "2.5", "2.5", "-", "-", "-", "-"]);
        assert_eq!(lines[2], ["a", "200m", "300m", "-", "-", "-", "-"]);
        assert_eq!(tables((Vec::new(), Vec::new()), By::Cpu), NOTHING);
    }
}
