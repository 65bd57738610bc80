//! Preflight checks: whether this host can run rk, and how to fix it if not.
//!
//! Each submodule reads the host's state and evaluates it in a pure function, `evaluate`. `rk check` runs all checks,
//! and node startup runs the cheap ones. A problem that prevents pods is an error and stops the node from starting.
//! Anything else is a warning. Invariant: the checks leave the host unchanged.

mod cgroups;
mod clock;
mod conflicts;
mod container;
mod disk;
mod hardware;
mod host_network;
mod kernel;
mod node_name;
mod replication;
mod report;

#[doc(hidden)]
pub use clock::last_write_time;

use anyhow::bail;
use host::machine_name;
use ipnet::IpNet;
use membership::network_settings::{ClusterNetwork, PodNetwork};
use std::fmt;
use std::io::Write;
use std::path::{Path, PathBuf};

/// The names of two checks in the JSON output, which scripts may use. The text output has other names for them.
const DATA_DIRECTORY: &str = "data folder";
const PERMISSIONS: &str = "rights";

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
    /// Passed. A message, if any, is informational.
    Ok,
    Warning,
    Error,
}

/// The result of one check. It is displayed as one line: the problem and the fix.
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

    /// The name of the check, for people.
    fn title(&self) -> &'static str {
        match self.check {
            DATA_DIRECTORY => "data directory",
            PERMISSIONS => "permissions",
            name => name,
        }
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

/// The configuration to check the host against.
#[derive(Debug, Clone)]
struct CheckConfig {
    data_dir: PathBuf,
    cgroup_root: String,
    /// `None` means the hostname.
    node_name: Option<String>,
    /// The API server port. `None` on an agent.
    port: Option<u16>,
    /// The pod and Service CIDRs, where known.
    ranges: Vec<(&'static str, IpNet)>,
    /// Whether this host will run pods.
    node: bool,
    /// The pod network backend, if known.
    pods: Option<PodNetwork>,
}

/// How thorough the checks are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Depth {
    /// Only read kernel files.
    ReadOnly,
    /// Also create each resource that a pod needs, once.
    Probe,
    /// Also scan all processes and write to the disk.
    Full,
}

fn ranges(network: &ClusterNetwork) -> Vec<(&'static str, IpNet)> {
    network.families().flat_map(|(pods, services)| [("--cluster-cidr", pods), ("--service-cidr", services)]).collect()
}

fn run_checks(plan: &CheckConfig, depth: Depth) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut add = |check: &'static str, found: Vec<Finding>| {
        let nothing = if found.is_empty() { vec![Finding::note("")] } else { Vec::new() };
        findings.extend(found.into_iter().chain(nothing).map(|finding| Finding { check, ..finding }));
    };
    let mut can_run_container = plan.node && depth >= Depth::Probe && nix::unistd::geteuid().is_root();
    let mut add_requirement = |check, found: Vec<Finding>| {
        can_run_container &= found.iter().all(|finding| finding.result != Level::Error);
        add(check, found);
    };
    if plan.node {
        add_requirement("cgroups", cgroups::CgroupCheck::read(&plan.cgroup_root, depth).evaluate());
        let is_wireguard = plan.pods == Some(PodNetwork::Wireguard);
        add_requirement("kernel", kernel::KernelCheck::read(depth, is_wireguard).evaluate());
    }
    add_requirement(DATA_DIRECTORY, disk::DiskCheck::read(plan, depth).evaluate());
    if can_run_container {
        add("container", container::run(plan));
    }
    add("clock", clock::evaluate(clock::now(), clock::last_write_time(&plan.data_dir)));
    if plan.node {
        add("network", host_network::NetworkCheck::read().evaluate(&plan.ranges));
        if nix::unistd::geteuid().is_root() || !machine_name::is_saved(&plan.data_dir) {
            add("node name", node_name::evaluate(&effective_node_name(&plan.data_dir, plan.node_name.clone())));
        }
    }
    add("other clusters", conflicts::ConflictCheck::read(depth).evaluate());
    if depth == Depth::Full {
        add("ports", conflicts::ports(plan));
        add("hardware", hardware::HardwareCheck::read().evaluate());
    }
    // The PATH of other users lacks the tools.
    if depth == Depth::Full && plan.node && nix::unistd::geteuid().is_root() {
        add("replicated volumes", replication::run());
    }
    findings
}

/// The node name that this host has or would get.
fn effective_node_name(data_dir: &Path, given: Option<String>) -> anyhow::Result<String> {
    let name = machine_name::resolve(data_dir, given)?;
    machine_name::check_node_name(&name)?;
    Ok(name)
}

/// `rk check`. `planned` returns the network that a new cluster would get from the flags.
pub fn run(options: CheckOptions, planned: impl FnOnce() -> anyhow::Result<ClusterNetwork>) -> anyhow::Result<()> {
    let CheckOptions { server, data_dir, cgroup_root, node_name, https_listen_port, network, disable_agent, output } =
        options;
    // An agent gets its CIDRs from the server.
    let is_routed = network.is_some_and(|pods| may_have_pod_routes(pods, &data_dir));
    let ranges = if server && !is_routed { ranges(&planned()?) } else { Vec::new() };
    let plan = CheckConfig {
        data_dir: host::paths::real_path(&data_dir)?,
        cgroup_root,
        node_name,
        port: server.then_some(https_listen_port),
        ranges,
        node: !(server && disable_agent),
        pods: network,
    };
    let mut findings = run_checks(&plan, Depth::Full);
    if !nix::unistd::geteuid().is_root() {
        let root = Finding::warning("not running as root, so checks that need root were skipped", "sudo rk check");
        findings.push(Finding { check: PERMISSIONS, ..root });
    }
    let text = match output {
        Form::Text => report::text(&findings, kubectl::terminal_width().map_or(usize::MAX, usize::from)),
        Form::Json => report::json(&findings)?,
    };
    std::io::stdout().write_all(text.as_bytes())?;
    match findings.iter().filter(|finding| finding.result == Level::Error).count() {
        0 => Ok(()),
        1 => bail!("this machine cannot run rk: fix the error above"),
        errors => bail!("this machine cannot run rk: fix the {errors} errors above"),
    }
}

/// A marker that lasts until reboot, so that restarting rk skips the probes.
pub fn mark(node: &NodeOptions) -> node::SelfTestMarker {
    let subject = format!("{} {} {}", host::version(), node.data_dir.display(), node.cgroup_root);
    node::SelfTestMarker::new(&node.state_dir, &subject)
}

/// Whether this host has run as a node, judged by the IP lease directory. `install.sh` uses the same test.
fn was_node_before(data_dir: &Path) -> bool {
    data_dir.join("agent/net").is_dir()
}

/// Whether the host may have routes to other nodes' pods. These are not CIDR conflicts.
fn may_have_pod_routes(pods: PodNetwork, data_dir: &Path) -> bool {
    matches!(pods, PodNetwork::HostGw | PodNetwork::Cni) && was_node_before(data_dir)
}

/// Runs the startup checks. Warnings are logged and errors abort the start. With `--skip-check`, or on a host that has
/// run before, errors are returned as text instead, because other nodes may need this server's API.
pub fn before_start(node: &NodeOptions, network: Option<&ClusterNetwork>) -> anyhow::Result<Option<String>> {
    let plan = CheckConfig {
        data_dir: node.data_dir.clone(),
        cgroup_root: node.cgroup_root.clone(),
        node_name: Some(node.name.clone()),
        port: None,
        ranges: network
            .filter(|network| !may_have_pod_routes(network.pods, &node.data_dir))
            .map(ranges)
            .unwrap_or_default(),
        node: true,
        pods: network.map(|network| network.pods),
    };
    let depth = if mark(node).is_set() { Depth::ReadOnly } else { Depth::Probe };
    let findings = run_checks(&plan, depth);
    for finding in findings.iter().filter(|finding| finding.result == Level::Warning) {
        tracing::warn!(check = finding.title(), "{finding}");
    }
    enforce(&findings, node.skip_check || was_node_before(&node.data_dir))
}

fn enforce(findings: &[Finding], skip: bool) -> anyhow::Result<Option<String>> {
    let errors = findings.iter().filter(|finding| finding.result == Level::Error);
    let errors: Vec<_> = errors.map(ToString::to_string).collect();
    if errors.is_empty() {
        return Ok(None);
    }
    if !skip {
        // install.sh and `systemctl status` show only one line.
        bail!("this machine cannot run pods (run `rk check` for details): {}", errors.join("; "));
    }
    let errors = errors.join("\n");
    tracing::error!(errors, "this machine cannot run pods; the node will stay NotReady");
    Ok(Some(errors))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_host_that_was_a_node_before() {
        let folder = std::env::temp_dir().join(format!("rk-has-run-{}", std::process::id()));
        assert!(!was_node_before(&folder));
        std::fs::create_dir_all(folder.join("agent/net")).unwrap();
        assert!(was_node_before(&folder));
        assert!(may_have_pod_routes(PodNetwork::HostGw, &folder) && !may_have_pod_routes(PodNetwork::Rk, &folder));
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn errors_abort_startup_unless_skipped() {
        let warning = Finding::warning("the clock is slow", "set it");
        let error = Finding::error("no memory cgroup", "mount cgroup2");
        assert_eq!(enforce(std::slice::from_ref(&warning), false).unwrap(), None);
        let both = [warning, error];
        let told = enforce(&both, false).unwrap_err().to_string();
        assert!(told.ends_with("details): no memory cgroup: mount cgroup2"), "{told}");
        assert_eq!(enforce(&both, true).unwrap().as_deref(), Some("no memory cgroup: mount cgroup2"));
    }
}
