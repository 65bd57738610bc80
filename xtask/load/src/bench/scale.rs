//! Measures whole workloads on hollow nodes. Each cluster size gets a fresh rk control plane, and then a fresh upstream
//! one. Only one control plane runs at a time.

mod hollow_node;
mod http2_client;
pub(super) mod results;
mod watches;
mod workload;

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use anyhow::{Context as _, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use rk_tests::Network;
use serde::Serialize;

use self::results::PhaseResult;
use super::report::Report;
use super::server::{RK, Server};
use super::subject::{self, Subject};
use super::upstream::{self, Programs, Upstream};

/// Both control planes take this flag. The CIDR has one /24 for each of [`MAX_NODES`] nodes.
const CLUSTER_CIDR_FLAG: &str = "--cluster-cidr=10.64.0.0/12";
const MAX_NODES: u32 = 4096;
/// A node holds 110 pods, and a rolling update needs a quarter more pods than the Deployments have replicas.
const MAX_PODS_PER_NODE: u32 = 80;
/// The open files that the load generator needs in addition to one connection per node.
const SPARE_FILES: u32 = 100;

#[derive(clap::Args)]
#[command(next_help_heading = "Options of the scale step")]
pub(super) struct Options {
    /// Cluster sizes to measure; at most 4096 nodes, and 80 pods per node
    #[arg(long = "scale", value_name = "NODES/PODS", value_delimiter = ',', default_value = "50/1000")]
    sizes: Vec<Size>,
    /// Stop each control plane after this phase
    #[arg(long = "scale-until", value_name = "PHASE", value_enum, default_value = "namespace-deleted")]
    last_phase: Phase,
    /// Time limit of one phase; after a timeout, the remaining phases of that control plane do not run
    #[arg(long = "scale-timeout", value_name = "SECONDS", default_value_t = 600)]
    timeout_seconds: u64,
    /// Duration of the steady phase
    #[arg(long = "scale-steady", value_name = "SECONDS", default_value_t = 30)]
    steady_seconds: u64,
    /// Let each hollow node watch only its own pods, without the cluster-wide watches of an agent
    #[arg(long = "scale-pod-watches-only")]
    pod_watches_only: bool,
    /// Measure only rk at the largest cluster size
    #[arg(long = "scale-largest-without-upstream")]
    largest_without_upstream: bool,
}

/// The size of a cluster. Sizes are ordered by their pods, then by their nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Size {
    pods: u32,
    nodes: u32,
}

impl FromStr for Size {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbers = text.split_once('/').and_then(|(nodes, pods)| nodes.parse().ok().zip(pods.parse().ok()));
        let (nodes, pods) = numbers.ok_or("expected NODES/PODS, such as 50/1000")?;
        if !(1..=MAX_NODES).contains(&nodes) {
            return Err(format!("the number of nodes must be from 1 to {MAX_NODES}"));
        }
        if !(1..=nodes * MAX_PODS_PER_NODE).contains(&pods) {
            return Err(format!("the number of pods must be from 1 to {MAX_PODS_PER_NODE} times the number of nodes"));
        }
        Ok(Self { pods, nodes })
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} nodes, {} pods", self.nodes, self.pods)
    }
}

/// The phases of the workload, in the order in which they run.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Phase {
    NodesRegistered,
    PodsRunning,
    Steady,
    RollingUpdate,
    NamespaceDeleted,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NodesRegistered => "nodes registered",
            Self::PodsRunning => "pods running",
            Self::Steady => "steady",
            Self::RollingUpdate => "rolling update",
            Self::NamespaceDeleted => "namespace deleted",
        })
    }
}

pub(super) fn run(
    rk: &Path,
    dir: &Path,
    peer_apiserver: Option<&Path>,
    options: &Options,
    report: &mut Report,
) -> anyhow::Result<()> {
    let mut results = Vec::new();
    let measured = measure(rk, dir, peer_apiserver, options, &mut results);
    // After a failure, the missing phases would make the targets look better than they are.
    if measured.is_ok() {
        results::add_targets(&results, report);
    }
    report.add_scale(results);
    measured
}

fn measure(
    rk: &Path,
    dir: &Path,
    peer_apiserver: Option<&Path>,
    options: &Options,
    results: &mut Vec<PhaseResult>,
) -> anyhow::Result<()> {
    let mut sizes = options.sizes.clone();
    sizes.sort_unstable();
    sizes.dedup();
    raise_open_file_limit(sizes.iter().map(|size| size.nodes).max().unwrap_or_default())?;
    let programs = upstream::find_control_plane(peer_apiserver)?;
    for size in &sizes {
        super::progress(&format!("{size}, rk"));
        measure_rk(rk, dir, *size, options, results)?;
        let is_left_out = options.largest_without_upstream && Some(size) == sizes.last();
        if let Some(programs) = programs.as_ref().filter(|_| !is_left_out) {
            super::progress(&format!("{size}, upstream"));
            measure_upstream(programs, dir, *size, options, results)?;
        }
    }
    Ok(())
}

fn measure_rk(
    rk: &Path,
    dir: &Path,
    size: Size,
    options: &Options,
    results: &mut Vec<PhaseResult>,
) -> anyhow::Result<()> {
    let mut subject = Subject::prepare(rk, dir)?;
    subject.flags = vec!["--disable-agent", CLUSTER_CIDR_FLAG];
    subject.start();
    let target = subject.kubeconfig()?;
    let server = Server::new(RK, vec![subject.pid()?]);
    subject.inside(workload::run(target, &server, size, options, results))?;
    subject.kill()
}

fn measure_upstream(
    programs: &Programs,
    dir: &Path,
    size: Size,
    options: &Options,
    results: &mut Vec<PhaseResult>,
) -> anyhow::Result<()> {
    let mut network = Network::new();
    let (host, directory) = (network.host(), subject::temporary_directory(dir)?);
    let mut upstream = Upstream::start_control_plane(&host, directory.path(), programs, CLUSTER_CIDR_FLAG)?;
    let measured = subject::on(&host, async {
        let (target, server) = upstream.ready().await?;
        workload::run(target, &server, size, options, results).await
    });
    // A process that has exited explains a failure or a timeout.
    upstream.ensure_running().and(measured)
}

/// Raises the soft limit on open files, which is often 1,024, to the hard limit.
fn raise_open_file_limit(nodes: u32) -> anyhow::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).context("cannot read the limit on open files")?;
    // rk uses at most half of its limit for connections, and one user gets half of those.
    let needed = u64::from(nodes + SPARE_FILES) * 4;
    ensure!(hard >= needed, "{nodes} nodes need a limit of {needed} open files, but the hard limit is {hard}");
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).context("cannot raise the limit on open files")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sizes_whose_pods_fit_on_their_nodes() {
        assert_eq!("50/1000".parse(), Ok(Size { nodes: 50, pods: 1000 }));
        assert_eq!("4096/327680".parse(), Ok(Size { nodes: 4096, pods: 327_680 }));
        for invalid in ["", "50", "50/", "a/1", "0/1", "1/0", "1/81", "4097/1", "4294967295/1", "1/2/3"] {
            assert!(invalid.parse::<Size>().is_err(), "{invalid}");
        }
    }
}
