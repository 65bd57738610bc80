//! `rk gpu top`: who has each GPU, and how busy it is. Where the administrator's kubeconfig is, all nodes are asked through the
//! API server; elsewhere the rk that runs on this machine. In a terminal the list is drawn anew in its place.

use crate::ListForm;
use crate::local::Local;
use anyhow::{Context, anyhow};
use client::Api;
use futures::future::join_all;
use host::screen::{aligned, plain};
use http::Request;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::ListParams;
use membership::kubeconfig;
use node::{GpuHolder, GpuProcess, GpuUse};
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::time::Duration;

/// A node asks its driver, which may have to wake the cards first.
const PATIENCE: Duration = Duration::from_secs(15);
/// Names in a cell; the others are counted.
const SHOWN: usize = 3;

/// One node's answer, or why there is none.
#[derive(Debug, Default, Serialize)]
struct NodeUse {
    node: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    gpus: Vec<GpuUse>,
}

enum Source {
    Cluster(Client),
    /// By the socket in this folder.
    Here(PathBuf),
}

/// The options of `rk gpu top`. Each field holds the flag with the same name.
#[derive(Debug)]
pub struct TopOptions {
    pub kubeconfig: PathBuf,
    pub state_dir: PathBuf,
    pub output: ListForm,
    pub interval: u64,
}

pub async fn run(args: TopOptions) -> anyhow::Result<()> {
    let source = if args.kubeconfig.exists() {
        Source::Cluster(client::https(kubeconfig::read(&args.kubeconfig)?.into_https())?)
    } else {
        Source::Here(args.state_dir)
    };
    let first = source.ask().await?;
    if args.output == ListForm::Json {
        println!("{}", serde_json::to_string_pretty(&first)?);
        return Ok(());
    }
    let mut screen = std::io::stdout();
    if !screen.is_terminal() {
        print!("{}", table(&first));
        return Ok(());
    }
    let mut text = table(&first);
    write!(screen, "\x1b[2J")?;
    loop {
        write!(screen, "{}", frame(&text))?;
        screen.flush()?;
        tokio::time::sleep(Duration::from_secs(args.interval)).await;
        // A server that restarts is back soon.
        text = match source.ask().await {
            Ok(nodes) => table(&nodes),
            Err(error) => format!("{error:#}\n"),
        };
    }
}

/// Writes over what is on the screen. Long lines are cut off there, not wrapped.
fn frame(text: &str) -> String {
    let lines: String = text.lines().map(|line| format!("{line}\x1b[K\r\n")).collect();
    format!("\x1b[H\x1b[?7l{lines}\x1b[J\x1b[?7h")
}

impl Source {
    async fn ask(&self) -> anyhow::Result<Vec<NodeUse>> {
        let client = match self {
            Self::Cluster(client) => client,
            Self::Here(state_dir) => {
                let rk = Local::connect(state_dir).await?;
                let rk = rk.context("rk is not running here, so that no pod has a GPU: `rk gpu ls` lists them")?;
                return Ok(vec![NodeUse { node: "here".to_owned(), error: None, gpus: rk.gpus().await? }]);
            }
        };
        let nodes: Vec<Node> = Api::all(client.clone()).list(&ListParams::default()).await.context("list the nodes")?;
        let names = nodes.iter().filter(|node| has_gpus(node)).filter_map(|node| node.metadata.name.clone());
        Ok(join_all(names.map(|name| ask_node(client, name))).await)
    }
}

/// By what the node offers, or by the labels that describe its GPUs.
fn has_gpus(node: &Node) -> bool {
    let capacity = node.status.as_ref().and_then(|status| status.capacity.as_ref());
    let mut names =
        capacity.into_iter().flat_map(BTreeMap::keys).chain(node.metadata.labels.iter().flat_map(BTreeMap::keys));
    names.any(|name| name.starts_with("nvidia.com/"))
}

async fn ask_node(client: &Client, node: String) -> NodeUse {
    let ask = async {
        let request = Request::get(format!("/api/v1/nodes/{node}/proxy/gpus")).body(Vec::new())?;
        anyhow::Ok(client.request::<Vec<GpuUse>>(request).await?)
    };
    let answer = tokio::time::timeout(PATIENCE, ask).await.unwrap_or_else(|_| Err(anyhow!("it does not answer")));
    match answer {
        Ok(gpus) => NodeUse { node, error: None, gpus },
        Err(error) => NodeUse { node, error: Some(format!("{error:#}")), gpus: Vec::new() },
    }
}

fn table(nodes: &[NodeUse]) -> String {
    let all = || nodes.iter().flat_map(|node| node.gpus.iter().map(move |gpu| (&node.node, gpu)));
    let titles = ["NODE", "GPU", "NAME", "BUSY", "MEMORY", "POWER", "TEMP", "HELD BY", "PROCESSES"];
    let mut rows = vec![titles.map(str::to_owned)];
    rows.extend(all().map(|(node, gpu)| row(node, gpu)));
    let mut text = if rows.len() > 1 { aligned(&rows) } else { String::new() };
    for (node, gpu) in all() {
        if let Some(ill) = &gpu.ill {
            text.push_str(&format!("{node}, GPU {}: {}\n", plain(&gpu.index), plain(ill)));
        }
    }
    for node in nodes {
        if let Some(error) = &node.error {
            text.push_str(&format!("{}: {}\n", node.node, plain(error)));
        }
    }
    if text.is_empty() { "there is no GPU of NVIDIA's\n".to_owned() } else { text }
}

fn row(node: &str, gpu: &GpuUse) -> [String; 9] {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let mib = |bytes: u64| bytes >> 20;
    let memory = match (gpu.memory_used_bytes, gpu.memory_bytes) {
        (Some(used), Some(all)) => Some(format!("{}/{} MiB", mib(used), mib(all))),
        (used, all) => used.or(all).map(|bytes| format!("{} MiB", mib(bytes))),
    };
    let holder = |holder: &GpuHolder| format!("{}/{}/{}", holder.namespace, holder.pod, holder.container);
    let process = |process: &GpuProcess| {
        let memory = process.memory_bytes.map(|bytes| format!(" {} MiB", mib(bytes))).unwrap_or_default();
        let pod = process.pod.as_ref().map(|pod| format!(" of {pod}")).unwrap_or_default();
        format!("{} ({}){memory}{pod}", process.command, process.id)
    };
    [
        node.to_owned(),
        gpu.index.clone(),
        gpu.name.clone(),
        or_dash(gpu.utilization_percent.map(|busy| format!("{busy} %"))),
        or_dash(memory),
        or_dash(gpu.power_milliwatts.map(|milliwatts| format!("{} W", milliwatts / 1000))),
        or_dash(gpu.temperature_celsius.map(|celsius| format!("{celsius} °C"))),
        or_dash(some(gpu.holders.iter().map(holder))),
        or_dash(some(gpu.processes.iter().map(process))),
    ]
}

/// The first few names, and how many there are besides; `None` without any.
pub(super) fn some(names: impl Iterator<Item = String>) -> Option<String> {
    let mut names: Vec<String> = names.collect();
    let more = names.len().saturating_sub(SHOWN);
    names.truncate(SHOWN);
    let rest = if more > 0 { format!(" and {more} more") } else { String::new() };
    (!names.is_empty()).then(|| format!("{}{rest}", names.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gpu() -> GpuUse {
        let holder = |pod: &str| GpuHolder { namespace: "ml".into(), pod: pod.into(), container: "main".into() };
        GpuUse {
            index: "0".into(),
            name: "NVIDIA H200".into(),
            ill: Some("XID 79: see `dmesg`".into()),
            utilization_percent: Some(93),
            memory_used_bytes: Some(1 << 30),
            memory_bytes: Some(141 << 30),
            holders: ["a", "b", "c", "d", "e"].map(holder).to_vec(),
            ..GpuUse::default()
        }
    }

    #[test]
    fn what_the_driver_does_not_say_is_a_dash_and_many_names_are_counted() {
        let broken = NodeUse { node: "far".into(), error: Some("it does not answer".into()), gpus: Vec::new() };
        let text = table(&[NodeUse { node: "edge".into(), error: None, gpus: vec![gpu()] }, broken]);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 4, "{text}");
        assert!(
            lines[1].contains("93 %   1024/144384 MiB   -       -      ml/a/main, ml/b/main, ml/c/main and 2 more")
        );
        assert_eq!(lines[2], "edge, GPU 0: XID 79: see `dmesg`");
        assert_eq!(lines[3], "far: it does not answer");
        assert_eq!(table(&[]), "there is no GPU of NVIDIA's\n");
    }

    #[test]
    fn the_name_of_a_process_does_not_steer_the_terminal() {
        let process = GpuProcess { id: 7, command: "\x1b[2J\nedge9".into(), ..GpuProcess::default() };
        let text = table(&[NodeUse { gpus: vec![GpuUse { processes: vec![process], ..gpu() }], ..NodeUse::default() }]);
        assert_eq!(text.lines().count(), 3, "titles, the GPU, and what is wrong with it: {text}");
        assert!(!text.contains('\x1b') && text.contains("edge9 (7)"), "{text}");
    }

    #[test]
    fn a_shorter_list_leaves_nothing_of_the_longer_one() {
        assert_eq!(frame("a\nb\n"), "\x1b[H\x1b[?7la\x1b[K\r\nb\x1b[K\r\n\x1b[J\x1b[?7h");
    }
}
