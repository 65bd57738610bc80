//! `cargo xtask bench`: measures the release executable's resource usage and speed on this machine, and prints a table
//! and JSON.
//!
//! Each server under test runs in its own network namespace with fresh directories, which are always removed
//! afterwards. The clients run in this process and share the CPUs with the server, so the server's CPU time is the more
//! stable metric.

pub(crate) mod api;
mod backup;
mod churn;
mod cli_latency;
pub(crate) mod executable;
mod guest;
mod history;
mod http_load;
mod idle;
mod ingress;
mod latency;
mod limited_server;
mod link;
mod load;
mod machine;
mod memory_limit;
mod network;
mod pods;
pub(crate) mod polling;
pub(crate) mod processes;
mod proxies;
mod pvcs;
mod python;
mod report;
mod rollouts;
mod scale;
pub(crate) mod server;
mod services;
mod soak;
mod soak_limit;
pub(crate) mod start;
mod streams;
pub(crate) mod subject;
mod upstream;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rk_tests::need::{Need, met};

use load::Load;
use report::Report;
use server::UPSTREAM;
use subject::Subject;
use upstream::Upstream;

/// The numbers of clients the API is loaded with.
const CLIENTS: [usize; 3] = [1, 16, 64];
const PODS: usize = 50;
const FULL_NODE: usize = 110;

/// A benchmark that can run on its own.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Startup time with a fresh data directory
    Start,
    /// Memory, CPU and disk writes of an idle cluster
    Idle,
    /// Memory of an idle agent
    Agent,
    /// Network traffic of an idle agent, with and without --metered-link
    Link,
    /// The smallest memory limit for a server with an Ingress and ten pods
    MemoryLimit,
    /// Memory retained after thousands of objects are created and deleted
    Churn,
    /// Memory after six rollouts of 30 pods, with 50 pods, and after they are deleted
    Rollouts,
    /// Pod startup latency, one pod at a time
    Pods,
    /// Time to start a full node's pods at once
    FullNode,
    /// The Ingress proxy, compared with nginx, HAProxy and Traefik if they are installed
    Ingress,
    /// Exec, cp and port-forward, compared with upstream's API server, kubelet and containerd if they are installed
    Streams,
    /// Create, get and list throughput, compared with upstream's API server if it is installed
    Api,
    /// Latency of an endpoint change among thousands of Services
    Services,
    /// Pod network throughput on one node and through the overlay, compared with plain kernel devices
    Network,
    /// PVCs of the built-in provisioner: one at a time with their pods, and a thousand on ten nodes
    Claims,
    /// Latency of interactive commands, compared with upstream's kubectl if it is installed
    Keyboard,
    /// Overhead of recording pod usage history
    History,
    /// First and repeated backups of small files, compared with restic if it is installed
    Backup,
    /// Whole workloads on hollow nodes, compared with upstream's control plane if it is installed; not run by default
    Scale,
    /// Memory during eight hours of pod churn, accelerated to eight minutes; not run by default
    Soak,
    /// The smallest memory limit under which the pod churn, with an Ingress, keeps 90% of its speed; not run by default
    SoakLimit,
    /// The change in `MemAvailable` in a virtual machine with 512 MiB; not run by default
    Guest,
    /// The store alone, compared with etcd if it is installed; not run by default
    Store,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The executable to measure [default: built with `cargo xtask build`]
    #[arg(long)]
    rk: Option<PathBuf>,
    /// Also write the results as JSON to this file
    #[arg(long)]
    json: Option<PathBuf>,
    /// Directory on the disk to measure; temporary directories in it are removed afterwards
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Only these steps, in their usual order [default: all except scale, soak, soak-limit, guest and store]
    #[arg(long, value_enum, value_delimiter = ',')]
    steps: Vec<Step>,
    /// Number of startups to measure
    #[arg(long, default_value_t = 3)]
    starts: usize,
    /// Megabytes of each transfer in the streams benchmark
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..))]
    stream_mb: u32,
    /// Number of times to create a full node's pods at once
    #[arg(long, default_value_t = 1)]
    bursts: usize,
    /// Seconds to let the idle cluster settle, and then to observe it
    #[arg(long, default_value_t = 60)]
    idle: u64,
    /// Minutes to count the traffic of idle agents; 60 also includes the hourly status of a metered node
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(1..=1440))]
    link_minutes: u64,
    /// Number of ConfigMaps, and of pods for LIST, in the API benchmark
    #[arg(long, default_value_t = 2000)]
    objects: usize,
    /// Number of PVCs with pods to create at once on ten nodes; a node holds 110 pods
    #[arg(long, default_value_t = 200)]
    claims: usize,
    /// Number of empty files to back up; a second volume has as many files of 4 KiB, but at most 50,000
    #[arg(long, default_value_t = 50_000)]
    backup_files: usize,
    /// An upstream kube-apiserver to compare with, using the etcd on the PATH; kube-scheduler and
    /// kube-controller-manager are taken from its directory or from the PATH [default: the one on the PATH]
    #[arg(long, value_name = "PATH", conflicts_with = "load_client")]
    peer_apiserver: Option<PathBuf>,
    /// A Python load client to use for the API rows instead of the built-in one, so that peers can be measured with
    /// the same: called with --kubeconfig, --n, --clients, --pids and --json
    #[arg(long)]
    load_client: Option<PathBuf>,
    #[command(flatten)]
    scale: scale::Options,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    if args.steps == [Step::Store] {
        return store(&args.dir);
    }
    ensure!(!args.steps.contains(&Step::Store), "the store is measured alone: --steps store");
    check_machine("bench")?;
    ensure!(args.starts > 0 && args.objects > 0 && args.bursts > 0, "--starts, --bursts and --objects must be above 0");
    ensure!((1..=1000).contains(&args.claims), "--claims must be from 1 to 1000");
    let rk = executable::find(args.rk.as_deref())?;
    let mut report = Report::new(machine::describe(&args.dir)?, executable::describe(&rk)?);
    let measured = measure(args, &rk, &mut report);
    // Print partial results even if the run failed.
    print!("\n{}", report.text());
    measured?;
    if let Some(path) = &args.json {
        fs::write(path, report.json()?).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Checks that this machine can run a server with pods on a simulated host.
pub(crate) fn check_machine(task: &str) -> anyhow::Result<()> {
    let needs = [Need::Root, Need::Program("ip"), Need::Program("nsenter"), Need::File("/bin/busybox")];
    ensure!(met(task, &needs), "this machine cannot run {task}");
    Ok(())
}

/// Builds and runs the store's own bench, which prints its table.
fn store(dir: &Path) -> anyhow::Result<()> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut build = Command::new(&cargo);
    build.args(["build", "--profile", "dist", "-p", "storage", "--examples"]);
    ensure!(build.status().context("cannot run cargo")?.success(), "the store's bench does not build");
    let mut bench = Command::new(cargo);
    bench.args(["run", "--quiet", "--profile", "dist", "-p", "storage", "--example", "bench", "--", "--dir"]).arg(dir);
    ensure!(bench.status().context("cannot run the store's bench")?.success(), "the store's bench failed");
    Ok(())
}

fn measure(args: &Args, rk: &Path, report: &mut Report) -> anyhow::Result<()> {
    let wanted = |step: Step| args.steps.is_empty() || args.steps.contains(&step);
    let mut subject = starts(rk, args, if wanted(Step::Start) { args.starts } else { 1 }, report)?;
    if wanted(Step::Idle) {
        progress("idle");
        let idle = idle::measure(&subject, Duration::from_secs(args.idle))?;
        report.add_idle(&idle, args.idle);
    }
    if wanted(Step::Pods) || wanted(Step::FullNode) {
        subject.import_busybox()?;
    }
    if wanted(Step::Pods) {
        progress("pods, one after another");
        let one_by_one = subject.inside(pods::one_by_one(&subject, PODS))?;
        report.add_latencies("pod create → Running", &one_by_one, [150.0, 500.0]);
        report.add_memory(&format!("memory with {PODS} pods, PSS"), &processes::memory(&subject)?, None);
        subject.inside(pods::remove_all(&subject))?;
    }
    if wanted(Step::FullNode) {
        for _ in 0..args.bursts {
            progress("pods, a full node at once");
            let seconds = subject.inside(pods::all_at_once(&subject, "burst", FULL_NODE))?;
            report.add(&format!("{FULL_NODE} pods, all Running"), seconds, "s", Some(15.0));
            subject.inside(pods::remove_all(&subject))?;
        }
    }
    if wanted(Step::Ingress) {
        ingress(&subject, report)?;
    }
    if wanted(Step::Api) {
        api(args, &subject, report)?;
    }
    if wanted(Step::Services) {
        progress("Services");
        let latencies = subject.inside(services::run(&subject))?;
        let what = format!("EndpointSlice changed → in force, one of {} Services", services::SERVICES);
        report.add_latencies(&what, &latencies, [20.0, 20.0]);
    }
    subject.stop()?;
    drop(subject);
    if wanted(Step::Agent) {
        progress("an idle agent");
        let memory = idle::agent(rk, &args.dir, Duration::from_secs(args.idle))?;
        report.add("anonymous memory of an idle agent", report::mib(memory.anonymous_kib), "MiB", Some(12.0));
    }
    if wanted(Step::Link) {
        link::run(rk, &args.dir, args.link_minutes, report)?;
    }
    if wanted(Step::MemoryLimit) {
        memory_limit::run(rk, &args.dir, report)?;
    }
    if wanted(Step::Churn) {
        churn::run(rk, &args.dir, report)?;
    }
    if wanted(Step::Rollouts) {
        rollouts::run(rk, &args.dir, report)?;
    }
    if wanted(Step::Network) {
        network::run(rk, &args.dir, report)?;
    }
    if wanted(Step::Claims) {
        pvcs::run(rk, &args.dir, args.claims, report)?;
    }
    if wanted(Step::Keyboard) {
        cli_latency::run(rk, &args.dir, report)?;
    }
    if wanted(Step::Streams) {
        streams::run(rk, &args.dir, args.peer_apiserver.as_deref(), args.stream_mb, report)?;
    }
    if wanted(Step::History) {
        history::run(rk, &args.dir, args.idle, report)?;
    }
    if wanted(Step::Backup) {
        backup::run(rk, &args.dir, args.backup_files, report)?;
    }
    if args.steps.contains(&Step::Soak) {
        soak::run(rk, &args.dir, report)?;
    }
    if args.steps.contains(&Step::SoakLimit) {
        soak_limit::run(rk, &args.dir, report)?;
    }
    if args.steps.contains(&Step::Guest) {
        guest::run(rk, report)?;
    }
    if args.steps.contains(&Step::Scale) {
        scale::run(rk, &args.dir, args.peer_apiserver.as_deref(), &args.scale, report)?;
    }
    Ok(())
}

fn ingress(subject: &Subject, report: &mut Report) -> anyhow::Result<()> {
    progress("Ingresses");
    let measured = subject.inside(ingress::run(subject))?;
    for phase in &measured.phases {
        let what = format!("{}, CPU time per request, {}", phase.what, phase.server);
        report.add(&what, ingress::cpu_microseconds_per_request(phase), "µs", None);
    }
    report.add_phases(measured.phases);
    for what in ingress::PHASES {
        report.add_rate_ratio(what, proxies::NGINX, 1.0);
        report.add_p99_ratio(what, proxies::NGINX, 1.0);
        report.add_rate_ratio(what, proxies::TRAEFIK, 1.0);
        report.add_p99_ratio(what, proxies::TRAEFIK, 1.0);
    }
    report.add_size("memory of all of rk's processes before the first Ingress, PSS", measured.before_kib);
    report.add_size("… after the Ingress load", measured.after_kib);
    for (name, kib) in measured.memory {
        report.add_size(&format!("memory of the proxy after the load, PSS, {name}"), kib);
    }
    Ok(())
}

fn api(args: &Args, subject: &Subject, report: &mut Report) -> anyhow::Result<()> {
    progress("API");
    if let Some(script) = &args.load_client {
        report.add_phases(python::run(subject, script, args.objects, &CLIENTS)?);
    } else {
        let program = upstream::find(args.peer_apiserver.as_deref())?;
        let start = |program: PathBuf| Upstream::start_apiserver(subject.host(), subject.folder(), &program);
        let mut peer = program.map(start).transpose()?;
        let (phases, peer_kib) = subject.inside(async {
            let mut servers = vec![Load::for_subject(subject)?];
            if let Some(peer) = &mut peer {
                let (target, server) = peer.ready().await?;
                servers.push(Load::new(target, server));
            }
            let phases = load::run(&servers, args.objects, &CLIENTS).await?;
            let peer_kib = servers.get(1).map(|peer| peer.server.memory_kib()).transpose()?;
            anyhow::Ok((phases, peer_kib))
        })?;
        report.add_phases(phases);
        report.add_rate_ratio(load::CREATE_POD, UPSTREAM, 5.0);
        if let Some(kib) = peer_kib {
            report.add_size("memory of upstream's API server and etcd after the load, PSS", kib);
        }
    }
    report.add_memory("memory after the load, PSS", &processes::memory(subject)?, None);
    Ok(())
}

/// Starts `count` servers one after another, and leaves the last one running.
fn starts(rk: &Path, args: &Args, count: usize, report: &mut Report) -> anyhow::Result<Subject> {
    progress("start on a fresh data dir");
    let mut last = None;
    let mut starts = Vec::new();
    for _ in 0..count {
        drop(last.take());
        let mut subject = Subject::prepare(rk, &args.dir)?;
        starts.push(start::measure(&mut subject)?);
        last = Some(subject);
    }
    report.add_starts(&starts);
    last.context("no start")
}

/// Prints the current step.
fn progress(what: &str) {
    eprintln!("bench: {what}");
}
