//! Compares the pod network with plain kernel devices, on one node and through the overlay.
//!
//! Each round measures all paths, and each ratio is the median of the rounds' ratios. A change in the machine's load
//! therefore affects both sides of a ratio.

mod baselines;
mod traffic;

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use http::Method;
use rk_tests::Network;
use rk_tests::need::{Need, met};
use serde_json::{Value, json};

use super::api::Connection;
use super::pods::{self, Bench, PODS};
use super::polling::Poller;
use super::report::Report;
use super::start;
use super::subject::{NODE, Subject};
use traffic::{NetworkPath, PORT};

const AGENT: &str = "agent";
const SERVICES: &str = "/api/v1/namespaces/bench/services";
const ROUNDS: usize = 5;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

const VETH: &str = "bare veth pair";
const BRIDGE: &str = "plain bridge";
const TRACKED_BRIDGE: &str = "plain bridge with conntrack and DNAT";
const TRACKED_VXLAN: &str = "plain VXLAN with conntrack and DNAT";
const POD: &str = "pod to pod";
const SERVICE: &str = "pod to Service";
const OVERLAY: &str = "pod to Service on another node";
/// The ratios to report: a path and its baseline.
const RATIOS: [(&str, &str); 6] = [
    (BRIDGE, VETH),
    (TRACKED_BRIDGE, VETH),
    (POD, VETH),
    (SERVICE, VETH),
    (SERVICE, TRACKED_BRIDGE),
    (OVERLAY, TRACKED_VXLAN),
];

type NamedPath = (&'static str, NetworkPath);
/// A path's name and its rate in each round.
type Rates = (&'static str, Vec<f64>);

pub(super) fn run(rk: &Path, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    super::progress("pod network");
    let mut network = Network::new();
    let mut paths = vec![(VETH, baselines::veth_pair()?), (BRIDGE, baselines::bridge(&network.host())?)];
    let needs = [Need::Program("nft"), Need::File(baselines::BRIDGE_NETFILTER)];
    if met("the baselines with conntrack", &needs) {
        paths.push((TRACKED_BRIDGE, baselines::bridge_with_dnat(&network.host())?));
        paths.push((TRACKED_VXLAN, baselines::vxlan_with_dnat(&network.host(), &network.host())?));
    }
    let mut subject = Subject::prepare(rk, dir)?;
    start::measure(&mut subject)?;
    subject.join(AGENT)?;
    paths.extend(subject.inside(cluster_paths(&subject))?);
    subject.inside(wait_until_connected(&paths))?;
    let throughput = subject.inside(measure(&paths, NetworkPath::throughput))?;
    add_rows(report, "TCP throughput", "MiB per CPU second", &throughput);
    let round_trips = subject.inside(measure(&paths, NetworkPath::round_trips))?;
    add_rows(report, "TCP round trips", "per CPU second", &round_trips);
    drop(paths);
    subject.stop()
}

/// Starts a client pod, and a server pod with a Service on each node.
async fn cluster_paths(subject: &Subject) -> anyhow::Result<[NamedPath; 3]> {
    let mut bench = Bench::open(subject).await?;
    start::node_ready(&mut bench.connection, AGENT, Instant::now()).await?;
    subject.import_busybox()?;
    let placements = [("client", NODE), ("local", NODE), ("remote", AGENT)];
    for (name, node) in placements {
        let mut pod = pods::manifest(name);
        pod["metadata"]["labels"] = json!({"app": name});
        pod["spec"]["nodeName"] = json!(node);
        bench.connection.create(PODS, &pod).await?;
    }
    let names = placements.map(|(name, _)| name.to_owned());
    bench.last_of(&names).await?;
    let connection = &mut bench.connection;
    let client = field(connection, PODS, "client", "/metadata/uid").await?;
    let local = field(connection, PODS, "local", "/metadata/uid").await?;
    let remote = field(connection, PODS, "remote", "/metadata/uid").await?;
    let pod_ip: IpAddr = field(connection, PODS, "local", "/status/podIP").await?.parse()?;
    let local_service = expose(connection, "local").await?;
    let remote_service = expose(connection, "remote").await?;
    let path = |server: &str, address: IpAddr| {
        let (client, server) = (subject.pod_namespace(&client)?, subject.pod_namespace(server)?);
        anyhow::Ok(NetworkPath { client, server, address })
    };
    Ok([
        (POD, path(&local, pod_ip)?),
        (SERVICE, path(&local, local_service)?),
        (OVERLAY, path(&remote, remote_service)?),
    ])
}

/// Creates a Service for a pod, and returns its cluster IP.
async fn expose(connection: &mut Connection, name: &str) -> anyhow::Result<IpAddr> {
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ports": [{"port": PORT}]},
    });
    connection.create(SERVICES, &service).await?;
    Ok(field(connection, SERVICES, name, "/spec/clusterIP").await?.parse()?)
}

/// Reads the string at a JSON pointer in an object.
async fn field(connection: &mut Connection, collection: &str, name: &str, pointer: &str) -> anyhow::Result<String> {
    let body = connection.send_ok(Method::GET, &format!("{collection}/{name}"), None).await?;
    let object: Value = serde_json::from_slice(&body)?;
    let value = object.pointer(pointer).and_then(Value::as_str).map(str::to_owned);
    value.with_context(|| format!("{collection}/{name} has no {pointer}"))
}

async fn wait_until_connected(paths: &[NamedPath]) -> anyhow::Result<()> {
    for (name, path) in paths {
        let poller = Poller::relaxed("the first connection", CONNECT_TIMEOUT);
        while let Err(error) = path.connect() {
            poller.pause().await.with_context(|| format!("{name}: {error}"))?;
        }
    }
    Ok(())
}

async fn measure(paths: &[NamedPath], rate: fn(&NetworkPath) -> anyhow::Result<f64>) -> anyhow::Result<Vec<Rates>> {
    let mut results: Vec<Rates> = paths.iter().map(|(name, _)| (*name, Vec::new())).collect();
    for _ in 0..ROUNDS {
        for ((name, path), (_, rates)) in paths.iter().zip(&mut results) {
            rates.push(rate(path).with_context(|| format!("cannot measure {name}"))?);
            // The measurement blocks this thread, so Ctrl-C is handled here.
            tokio::task::yield_now().await;
        }
    }
    Ok(results)
}

fn add_rows(report: &mut Report, what: &str, unit: &'static str, results: &[Rates]) {
    for (name, rates) in results {
        report.add(&format!("{what}, {name}"), median(rates.clone()), unit, None);
    }
    for (name, baseline) in RATIOS {
        if let Some(ratio) = median_ratio(results, name, baseline) {
            report.add(&format!("{what}, {name} ÷ {baseline}"), ratio, "×", None);
        }
    }
}

/// Returns `None` if one of the two paths was not measured.
fn median_ratio(results: &[Rates], name: &str, baseline: &str) -> Option<f64> {
    let (_, rates) = results.iter().find(|(path, _)| *path == name)?;
    let (_, baseline_rates) = results.iter().find(|(path, _)| *path == baseline)?;
    Some(median(rates.iter().zip(baseline_rates).map(|(rate, baseline)| rate / baseline).collect()))
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_compares_rates_of_the_same_round() {
        // The ratio of the medians would be 0.25.
        let results = [(VETH, vec![2.0, 8.0, 16.0]), (SERVICE, vec![1.0, 2.0, 8.0])];
        assert_eq!(median_ratio(&results, SERVICE, VETH), Some(0.5));
        assert_eq!(median_ratio(&results, SERVICE, TRACKED_BRIDGE), None);
    }
}
