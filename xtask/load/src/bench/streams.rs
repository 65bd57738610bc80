//! Measures `kubectl exec`, `cp` and `port-forward`, and compares them with upstream's API server, kubelet and containerd.
//!
//! Each round measures all paths, and each figure is the median of the rounds. The client, the server and the pod share
//! this machine's CPUs, so the report also has the CPU time of the client and of the server side.

mod peer;
mod transfer;

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use http::Method;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use rk_tests::Host;
use rk_tests::need::{Need, met};
use serde_json::{Value, json};

use super::api::{Connection, Target};
use super::polling::Poller;
use super::report::Report;
use super::server::{RK, Server};
use super::subject::{self, NODE, Subject};
use super::{pods, processes, start};
use peer::Peer;
use transfer::{Client, Transfer};

const AGENT: &str = "agent";
const PODS: &str = "/api/v1/namespaces/default/pods";
const ROUNDS: usize = 3;
const POD_START_TIMEOUT: Duration = Duration::from_secs(120);
/// The least acceptable ratio of rk's rate to the peer's.
const GOAL: f64 = 2.0;
const PEER: &str = "kube-apiserver, kubelet and containerd";

/// A client, and the cluster that connects it to a pod.
struct StreamPath<'a> {
    name: &'static str,
    host: &'a Host,
    client: Client,
    /// All processes between the client and the container.
    servers: Vec<Server>,
}

/// The result of one transfer.
struct Sample {
    megabytes_per_second: f64,
    server_cpu_per_gigabyte: f64,
    client_cpu_per_gigabyte: f64,
}

pub(super) fn run(
    rk: &Path,
    dir: &Path,
    peer_apiserver: Option<&Path>,
    megabytes: u32,
    report: &mut Report,
) -> anyhow::Result<()> {
    super::progress("exec, cp and port-forward");
    let bytes = u64::from(megabytes) * 1_000_000;
    let mut subject = start_cluster(rk, dir, bytes)?;

    let has_kubectl = met("bench of upstream's kubectl", &[Need::Kubectl]);
    let peer = if has_kubectl { Peer::start(subject.folder(), peer_apiserver, bytes)? } else { None };

    let paths = paths(rk, &subject, has_kubectl, peer.as_ref())?;
    for transfer in Transfer::ALL {
        let mut samples: Vec<Vec<Sample>> = paths.iter().map(|_| Vec::new()).collect();
        for _ in 0..ROUNDS {
            for (path, samples) in paths.iter().zip(&mut samples) {
                let what = format!("{}, {}", transfer.name(), path.name);
                match subject::on(path.host, measure(path, transfer, megabytes)) {
                    Ok(sample) => samples.push(sample),
                    // A failure of the peer must not hide the other results.
                    Err(error) if path.name == PEER && !error.is::<subject::Interrupted>() => {
                        eprintln!("bench: {what}: skipping a failed round: {error:#}");
                    }
                    Err(error) => return Err(error.context(what)),
                }
            }
        }

        add_rows(transfer, &paths, &samples, report);
    }

    subject.stop()
}

/// Starts a server and an agent, with one pod on each.
fn start_cluster(rk: &Path, dir: &Path, bytes: u64) -> anyhow::Result<Subject> {
    let mut subject = Subject::prepare(rk, dir)?;
    start::measure(&mut subject)?;
    subject.join(AGENT)?;

    let target = subject.kubeconfig()?;
    subject.inside(async {
        let mut connection = Connection::open(&target).await?;
        start::node_ready(&mut connection, AGENT, std::time::Instant::now()).await
    })?;
    subject.import_busybox()?;

    for node in [NODE, AGENT] {
        subject.inside(start_pod(&target, node, bytes))?;
    }

    Ok(subject)
}

/// Starts a pod that has the name of its node, and serves a file of `bytes` over HTTP.
async fn start_pod(target: &Target, node: &str, bytes: u64) -> anyhow::Result<()> {
    let mut pod = pods::manifest(node);
    pod["spec"]["nodeName"] = node.into();
    pod["spec"]["automountServiceAccountToken"] = false.into();
    pod["spec"]["containers"][0]["command"] = json!(["sh", "-c", transfer::pod_script(bytes)]);

    let mut connection = Connection::open(target).await?;
    connection.create(PODS, &pod).await?;

    let poller = Poller::relaxed("the start of a pod", POD_START_TIMEOUT);
    loop {
        let body = connection.send_ok(Method::GET, &format!("{PODS}/{node}"), None).await?;
        let pod: Value = serde_json::from_slice(&body)?;
        if pod["status"]["phase"] == "Running" {
            return Ok(());
        }

        poller.pause().await.with_context(|| format!("status: {}", pod["status"]))?;
    }
}

fn paths<'a>(
    rk: &Path,
    subject: &'a Subject,
    has_kubectl: bool,
    peer: Option<&'a Peer>,
) -> anyhow::Result<Vec<StreamPath<'a>>> {
    let directory = subject.folder().join("client");
    fs::create_dir(&directory).context("cannot create the client's directory")?;

    let client = |command: &[&Path], kubeconfig, pod| Client {
        command: command.iter().map(|word| word.as_os_str().to_owned()).collect(),
        kubeconfig,
        pod,
        directory: directory.clone(),
    };
    let to_rk = |name, command: &[&Path], pod, pids: &[u32]| StreamPath {
        name,
        host: subject.host(),
        client: client(command, subject.kubeconfig_path(), pod),
        servers: vec![Server::new(RK, pids.to_vec())],
    };

    let (agent, _, agent_state) = subject.last_agent().context("there is no agent")?;
    let local = [vec![subject.pid()?], processes::shims(subject.state_dir())].concat();
    let remote = [vec![subject.pid()?, agent], processes::shims(agent_state)].concat();
    let kubectl = Path::new("kubectl");

    let mut paths = vec![to_rk("rk with rk kubectl", &[rk, kubectl], NODE, &local)];
    if has_kubectl {
        paths.push(to_rk("rk", &[kubectl], NODE, &local));
        paths.push(to_rk("rk, pod on an agent", &[kubectl], AGENT, &remote));
    }
    if let Some(peer) = peer {
        let client = client(&[kubectl], peer.kubeconfig.clone(), rk_tests::kubelet::NAME);
        paths.push(StreamPath { name: PEER, host: &peer.host, client, servers: peer.servers()? });
    }

    Ok(paths)
}

async fn measure(path: &StreamPath<'_>, transfer: Transfer, megabytes: u32) -> anyhow::Result<Sample> {
    let server_cpu = || path.servers.iter().map(Server::cpu_seconds).sum::<anyhow::Result<f64>>();
    let server_before = server_cpu()?;
    let client_before = cpu_seconds_of_exited_children()?;

    let duration = path.client.run(transfer, u64::from(megabytes) * 1_000_000).await?;

    let gigabytes = f64::from(megabytes) / 1e3;
    Ok(Sample {
        megabytes_per_second: f64::from(megabytes) / duration.as_secs_f64(),
        server_cpu_per_gigabyte: (server_cpu()? - server_before) / gigabytes,
        client_cpu_per_gigabyte: (cpu_seconds_of_exited_children()? - client_before) / gigabytes,
    })
}

fn cpu_seconds_of_exited_children() -> anyhow::Result<f64> {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN)?;
    let total = usage.user_time() + usage.system_time();

    Ok(Duration::from_micros(total.num_microseconds().unsigned_abs()).as_secs_f64())
}

fn add_rows(transfer: Transfer, paths: &[StreamPath<'_>], samples: &[Vec<Sample>], report: &mut Report) {
    let completed = || paths.iter().zip(samples).filter(|(_, samples)| !samples.is_empty());
    let rate = |samples: &[Sample]| median(samples.iter().map(|sample| sample.megabytes_per_second));
    let peer_rate = completed().find(|(path, _)| path.name == PEER).map(|(_, samples)| rate(samples));

    for (path, samples) in completed() {
        let figure = |read: fn(&Sample) -> f64| median(samples.iter().map(read));
        let what = format!("{}, {}, median of {}", transfer.name(), path.name, samples.len());
        report.add(&what, rate(samples), "MB/s", None);
        report.add("… CPU time of the server side", figure(|sample| sample.server_cpu_per_gigabyte), "s/GB", None);
        report.add("… CPU time of the client", figure(|sample| sample.client_cpu_per_gigabyte), "s/GB", None);

        if let Some(peer_rate) = peer_rate.filter(|_| path.name != PEER) {
            report.add_at_least("… its rate ÷ upstream's", rate(samples) / peer_rate, "×", GOAL);
        }
    }
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);

    values.get(values.len() / 2).copied().unwrap_or_default()
}
