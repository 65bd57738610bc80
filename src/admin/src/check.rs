//! Whether this machine can run rk, and what to do where it cannot.
//!
//! Each module below reads facts and judges them in a pure function: `judge`. `rk check` asks all of them, the start of a node
//! those that cost next to nothing. What makes pods impossible is an error and keeps a node from starting, what hurts later is
//! a warning. Invariant: nothing of the machine is changed, and what was tried is gone afterwards.

mod cgroups;
mod clock;
mod disk;
mod hardware;
mod kernel;
mod name;
mod others;
mod report;
mod routes;

use anyhow::bail;
use host::machine_name;
use ipnet::IpNet;
use membership::network::{ClusterNetwork, PodNetwork};
use std::fmt;
use std::io::Write;
use std::path::{Path, PathBuf};

/// The output format of `rk check`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Form {
    Text,
    Json,
}

/// The options of `rk check`. Except for `server`, each field holds the flag with the same name.
#[derive(Debug)]
pub struct CheckOptions {
    /// Whether to check this machine as a server. Otherwise it is checked as an agent.
    pub server: bool,
    pub data_dir: PathBuf,
    pub cgroup_root: String,
    pub node_name: Option<String>,
    pub https_listen_port: u16,
    pub network: Option<PodNetwork>,
    pub disable_agent: bool,
    pub output: Form,
}

/// The parts of a node's configuration that the startup checks need.
#[derive(Debug)]
pub struct NodeOptions {
    pub name: String,
    pub data_dir: PathBuf,
    pub state_dir: PathBuf,
    pub cgroup_root: String,
    /// Whether the node starts even if a check fails.
    pub skip_check: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
enum Level {
    /// With a message: worth knowing, and nothing to do.
    Ok,
    Warning,
    Error,
}

/// One thing that was found. Its display is one line: what, and the way out.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
struct Finding {
    check: &'static str,
    result: Level,
    #[serde(skip_serializing_if = "String::is_empty")]
    message: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    fix: String,
}

impl Finding {
    fn new(result: Level, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { check: "", result, message: message.into(), fix: fix.into() }
    }

    fn note(message: impl Into<String>) -> Self {
        Self::new(Level::Ok, message, "")
    }

    fn warning(message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self::new(Level::Warning, message, fix)
    }

    fn error(message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self::new(Level::Error, message, fix)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.message)?;
        if self.fix.is_empty() { Ok(()) } else { write!(f, ": {}", self.fix) }
    }
}

/// What this machine is to be.
#[derive(Debug, Clone)]
struct Plan {
    data_dir: PathBuf,
    cgroup_root: String,
    /// `None`: the host name.
    node_name: Option<String>,
    /// Of the API; an agent has none.
    port: Option<u16>,
    /// Pods' and services' addresses, as far as they are known here.
    ranges: Vec<(&'static str, IpNet)>,
    /// Whether pods are to run here.
    node: bool,
    /// By what nodes are to be connected, if that is known.
    pods: Option<PodNetwork>,
}

/// How much may be done to find out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Depth {
    /// Files of the kernel are read.
    Look,
    /// What every pod needs is made once.
    Try,
    /// All processes are looked at, and the disk is written to.
    Full,
}

fn ranges(network: &ClusterNetwork) -> Vec<(&'static str, IpNet)> {
    network.families().flat_map(|(pods, services)| [("--cluster-cidr", pods), ("--service-cidr", services)]).collect()
}

fn examine(plan: &Plan, depth: Depth) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut add = |check: &'static str, found: Vec<Finding>| {
        let nothing = if found.is_empty() { vec![Finding::note("")] } else { Vec::new() };
        findings.extend(found.into_iter().chain(nothing).map(|finding| Finding { check, ..finding }));
    };
    if plan.node {
        add("cgroups", cgroups::Facts::read(&plan.cgroup_root, depth).judge());
        add("kernel", kernel::Facts::read(depth, plan.pods == Some(PodNetwork::Wireguard)).judge());
    }
    add("data folder", disk::Facts::read(plan, depth).judge());
    add("clock", clock::judge(clock::now(), clock::written(&plan.data_dir)));
    if plan.node {
        add("network", routes::Facts::read().judge(&plan.ranges));
        if nix::unistd::geteuid().is_root() || !machine_name::is_kept(&plan.data_dir) {
            add("node name", name::judge(&named(&plan.data_dir, plan.node_name.clone())));
        }
    }
    add("other clusters", others::Facts::read(depth).judge());
    if depth == Depth::Full {
        add("ports", others::ports(plan));
        add("hardware", hardware::Facts::read().judge());
    }
    findings
}

/// What this machine is, or would be, called in its cluster.
fn named(data_dir: &Path, given: Option<String>) -> anyhow::Result<String> {
    let name = machine_name::resolve(data_dir, given)?;
    machine_name::check_node_name(&name)?;
    Ok(name)
}

/// `rk check`. `planned` returns the network that a new cluster would get from the flags.
pub fn run(options: CheckOptions, planned: impl FnOnce() -> anyhow::Result<ClusterNetwork>) -> anyhow::Result<()> {
    let CheckOptions { server, data_dir, cgroup_root, node_name, https_listen_port, network, disable_agent, output } =
        options;
    // An agent's ranges are its server's.
    let is_routed = network.is_some_and(|pods| is_routed(pods, &data_dir));
    let ranges = if server && !is_routed { ranges(&planned()?) } else { Vec::new() };
    let plan = Plan {
        data_dir: host::paths::real_path(&data_dir)?,
        cgroup_root,
        node_name,
        port: server.then_some(https_listen_port),
        ranges,
        node: !(server && disable_agent),
        pods: network,
    };
    let mut findings = examine(&plan, Depth::Full);
    if !nix::unistd::geteuid().is_root() {
        let root = Finding::warning("not run as root: what takes root was not tried", "sudo rk check");
        findings.push(Finding { check: "rights", ..root });
    }
    let text = match output {
        Form::Text => report::text(&findings, kubectl::terminal_width().map_or(usize::MAX, usize::from)),
        Form::Json => report::json(&findings)?,
    };
    std::io::stdout().write_all(text.as_bytes())?;
    match findings.iter().filter(|finding| finding.result == Level::Error).count() {
        0 => Ok(()),
        1 => bail!("one error keeps this machine from running rk, see above"),
        errors => bail!("{errors} errors keep this machine from running rk, see above"),
    }
}

/// Kept for as long as the machine runs, so that a restart of rk alone tries nothing again.
pub fn mark(node: &NodeOptions) -> node::Mark {
    let subject = format!("{} {} {}", host::version(), node.data_dir.display(), node.cgroup_root);
    node::Mark::new(&node.state_dir, &subject)
}

/// Whether the machine has been a node: the network keeps its leases there. `install.sh` asks the same.
fn has_run(data_dir: &Path) -> bool {
    data_dir.join("agent/net").is_dir()
}

/// Whether the machine may have routes to the pods of other nodes, which are no network that the cluster's ranges hide.
fn is_routed(pods: PodNetwork, data_dir: &Path) -> bool {
    matches!(pods, PodNetwork::HostGw | PodNetwork::Cni) && has_run(data_dir)
}

/// Before a node starts: warnings go to the log, errors keep it from starting. Where it is to start in spite of them, they are the
/// answer: by `--skip-check`, and after an update or a defect, for a server's API has other machines that need it.
pub fn before_start(node: &NodeOptions, network: Option<&ClusterNetwork>) -> anyhow::Result<Option<String>> {
    let plan = Plan {
        data_dir: node.data_dir.clone(),
        cgroup_root: node.cgroup_root.clone(),
        node_name: Some(node.name.clone()),
        port: None,
        ranges: network.filter(|network| !is_routed(network.pods, &node.data_dir)).map(ranges).unwrap_or_default(),
        node: true,
        pods: network.map(|network| network.pods),
    };
    let depth = if mark(node).is_set() { Depth::Look } else { Depth::Try };
    let findings = examine(&plan, depth);
    for finding in findings.iter().filter(|finding| finding.result == Level::Warning) {
        tracing::warn!(check = finding.check, "{finding}");
    }
    verdict(&findings, node.skip_check || has_run(&node.data_dir))
}

fn verdict(findings: &[Finding], skip: bool) -> anyhow::Result<Option<String>> {
    let errors = findings.iter().filter(|finding| finding.result == Level::Error);
    let errors: Vec<_> = errors.map(ToString::to_string).collect();
    if errors.is_empty() {
        return Ok(None);
    }
    let errors = errors.join("\n");
    if !skip {
        bail!("this machine cannot run pods (`rk check` tells all):\n{errors}");
    }
    tracing::error!(errors, "this machine cannot run pods: its node will not be ready");
    Ok(Some(errors))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_machine_that_was_a_node_has_run() {
        let folder = std::env::temp_dir().join(format!("rk-has-run-{}", std::process::id()));
        assert!(!has_run(&folder));
        std::fs::create_dir_all(folder.join("agent/net")).unwrap();
        assert!(has_run(&folder));
        assert!(is_routed(PodNetwork::HostGw, &folder) && !is_routed(PodNetwork::Rk, &folder));
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn errors_keep_a_node_from_starting_unless_told_otherwise() {
        let warning = Finding::warning("the clock is slow", "set it");
        let error = Finding::error("no memory cgroup", "mount cgroup2");
        assert_eq!(verdict(std::slice::from_ref(&warning), false).unwrap(), None);
        let both = [warning, error];
        let told = verdict(&both, false).unwrap_err().to_string();
        assert!(told.ends_with("\nno memory cgroup: mount cgroup2"), "{told}");
        assert_eq!(verdict(&both, true).unwrap().as_deref(), Some("no memory cgroup: mount cgroup2"));
    }
}
