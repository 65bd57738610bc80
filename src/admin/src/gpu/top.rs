//! `rk gpu top`: shows each GPU's utilization and the pods that use it. With an admin kubeconfig it queries all nodes
//! through the API server, otherwise only the local rk. In a terminal the table refreshes in place.

use crate::ListFormat;
use crate::admin_socket::AdminClient;
use anyhow::{Context, anyhow};
use client::Api;
use futures::future::join_all;
use host::terminal::{format_table, sanitize_line};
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

/// Long, because the driver may have to wake the GPUs first.
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of names listed in a cell. The rest are counted.
const MAX_NAMES: usize = 3;

/// One node's GPU usage, or the error.
#[derive(Debug, Default, Serialize)]
struct NodeGpuUsage {
    node: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    gpus: Vec<GpuUse>,
}

enum Source {
    Cluster(Client),
    /// The admin socket in this state directory.
    LocalSocket(PathBuf),
}

/// The options of `rk gpu top`. Each field holds the flag with the same name.
#[derive(Debug)]
pub struct TopOptions {
    pub kubeconfig: PathBuf,
    pub state_dir: PathBuf,
    pub output: ListFormat,
    pub interval: u64,
}

pub async fn run(args: TopOptions) -> anyhow::Result<()> {
    let source = if args.kubeconfig.exists() || kubeconfig::is_configured(&args.kubeconfig) {
        Source::Cluster(client::https(kubeconfig::load(&args.kubeconfig)?.into_https())?)
    } else {
        Source::LocalSocket(args.state_dir)
    };
    let first = source.query().await?;
    if args.output == ListFormat::Json {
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
        // Keep going, because the server may only be restarting.
        text = match source.query().await {
            Ok(nodes) => table(&nodes),
            Err(error) => format!("{error:#}\n"),
        };
    }
}

/// Redraws the screen. Long lines are truncated, not wrapped.
fn frame(text: &str) -> String {
    let lines: String = text.lines().map(|line| format!("{line}\x1b[K\r\n")).collect();
    format!("\x1b[H\x1b[?7l{lines}\x1b[J\x1b[?7h")
}

impl Source {
    async fn query(&self) -> anyhow::Result<Vec<NodeGpuUsage>> {
        let client = match self {
            Self::Cluster(client) => client,
            Self::LocalSocket(state_dir) => {
                let rk = AdminClient::connect(state_dir).await?;
                let rk = rk.context(
                    "rk is not running on this host, so no GPU usage is available: list the GPUs with `rk gpu ls`",
                )?;
                return Ok(vec![NodeGpuUsage { node: "here".to_owned(), error: None, gpus: rk.gpus().await? }]);
            }
        };
        let nodes: Vec<Node> =
            Api::all(client.clone()).list(&ListParams::default()).await.context("cannot list the nodes")?;
        let names = nodes.iter().filter(|node| has_gpus(node)).filter_map(|node| node.metadata.name.clone());
        Ok(join_all(names.map(|name| query_node(client, name))).await)
    }
}

/// Whether the node's capacity or labels mention NVIDIA GPUs.
fn has_gpus(node: &Node) -> bool {
    let capacity = node.status.as_ref().and_then(|status| status.capacity.as_ref());
    let mut names =
        capacity.into_iter().flat_map(BTreeMap::keys).chain(node.metadata.labels.iter().flat_map(BTreeMap::keys));
    names.any(|name| name.starts_with("nvidia.com/"))
}

async fn query_node(client: &Client, node: String) -> NodeGpuUsage {
    let request_usage = async {
        let request = Request::get(format!("/api/v1/nodes/{node}/proxy/gpus")).body(Vec::new())?;
        anyhow::Ok(client.request::<Vec<GpuUse>>(request).await?)
    };
    let result = tokio::time::timeout(QUERY_TIMEOUT, request_usage)
        .await
        .unwrap_or_else(|_| Err(anyhow!("the node did not respond in time")));
    match result {
        Ok(gpus) => NodeGpuUsage { node, error: None, gpus },
        Err(error) => NodeGpuUsage { node, error: Some(format!("{error:#}")), gpus: Vec::new() },
    }
}

fn table(nodes: &[NodeGpuUsage]) -> String {
    let all = || nodes.iter().flat_map(|node| node.gpus.iter().map(move |gpu| (&node.node, gpu)));
    let titles = ["NODE", "GPU", "NAME", "BUSY", "MEMORY", "POWER", "TEMP", "HELD BY", "PROCESSES"];
    let mut rows = vec![titles.map(str::to_owned)];
    rows.extend(all().map(|(node, gpu)| row(node, gpu)));
    let mut text = if rows.len() > 1 { format_table(&rows) } else { String::new() };
    for (node, gpu) in all() {
        if let Some(ill) = &gpu.ill {
            text.push_str(&format!("{node}, GPU {}: {}\n", sanitize_line(&gpu.index), sanitize_line(ill)));
        }
    }
    for node in nodes {
        if let Some(error) = &node.error {
            text.push_str(&format!("{}: {}\n", node.node, sanitize_line(error)));
        }
    }
    if text.is_empty() { "no NVIDIA GPUs found\n".to_owned() } else { text }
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
        let pod = process.pod.as_ref().map(|pod| format!(" in {pod}")).unwrap_or_default();
        format!("{} ({}){memory}{pod}", process.command, process.id)
    };
    [
        node.to_owned(),
        gpu.index.clone(),
        gpu.name.clone(),
        or_dash(gpu.utilization_percent.map(|busy| format!("{busy} %"))),
        or_dash(memory),
        or_dash(gpu.power_milliwatts.map(format_power)),
        or_dash(gpu.temperature_celsius.map(|celsius| format!("{celsius} °C"))),
        or_dash(summarize_names(gpu.holders.iter().map(holder))),
        or_dash(summarize_names(gpu.processes.iter().map(process))),
    ]
}

/// An integrated GPU often draws less than one watt.
fn format_power(milliwatts: u64) -> String {
    match milliwatts / 1000 {
        watts @ 0..10 => format!("{watts}.{} W", milliwatts % 1000 / 100),
        watts => format!("{watts} W"),
    }
}

/// The first few names and a count of the rest. `None` if there are no names.
pub(super) fn summarize_names(names: impl Iterator<Item = String>) -> Option<String> {
    let mut names: Vec<String> = names.collect();
    let more = names.len().saturating_sub(MAX_NAMES);
    names.truncate(MAX_NAMES);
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
    fn shows_a_dash_for_missing_values_and_truncates_names() {
        let broken = NodeGpuUsage { node: "far".into(), error: Some("it does not answer".into()), gpus: Vec::new() };
        let text = table(&[NodeGpuUsage { node: "edge".into(), error: None, gpus: vec![gpu()] }, broken]);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 4, "{text}");
        assert!(
            lines[1].contains("93 %   1024/144384 MiB   -       -      ml/a/main, ml/b/main, ml/c/main and 2 more")
        );
        assert_eq!(lines[2], "edge, GPU 0: XID 79: see `dmesg`");
        assert_eq!(lines[3], "far: it does not answer");
        assert_eq!(table(&[]), "no NVIDIA GPUs found\n");
    }

    #[test]
    fn escapes_control_characters_in_process_names() {
        let process = GpuProcess { id: 7, command: "\x1b[2J\nedge9".into(), ..GpuProcess::default() };
        let text = table(&[NodeGpuUsage {
            gpus: vec![GpuUse { processes: vec![process], ..gpu() }],
            ..NodeGpuUsage::default()
        }]);
        assert_eq!(text.lines().count(), 3, "titles, the GPU, and what is wrong with it: {text}");
        assert!(!text.contains('\x1b') && text.contains("edge9 (7)"), "{text}");
    }

    #[test]
    fn low_power_has_one_decimal() {
        assert_eq!([480, 3200, 250_500].map(format_power), ["0.4 W", "3.2 W", "250 W"]);
    }

    #[test]
    fn redraw_clears_the_previous_frame() {
        assert_eq!(frame("a\nb\n"), "\x1b[H\x1b[?7la\x1b[K\r\nb\x1b[K\r\n\x1b[J\x1b[?7h");
    }
}
