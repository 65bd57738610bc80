//! `cargo xtask bench`: what the release executable costs and how fast it is, on this machine, as a table and as JSON.
//!
//! Each server under test runs on a host of its own, a network namespace, with fresh folders; all of it is removed
//! again, whatever the outcome. The clients are part of this process and share the machine's cores with the server,
//! so the server's CPU seconds are the steadier figure. What each row means stands in docs/reference/benchmarks.md.

pub(crate) mod api;
mod churn;
mod claims;
mod crew;
pub(crate) mod executable;
mod history;
mod idle;
mod ingress;
mod keyboard;
mod latency;
mod load;
mod machine;
pub(crate) mod patience;
mod pods;
pub(crate) mod processes;
mod proxies;
mod python;
mod report;
pub(crate) mod server;
mod services;
pub(crate) mod start;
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
use subject::Subject;
use upstream::Upstream;

/// The numbers of clients the API is loaded with.
const CLIENTS: [usize; 3] = [1, 16, 64];
const PODS: usize = 50;
const FULL_NODE: usize = 110;

/// What can be measured on its own.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Starts on a fresh data dir
    Start,
    /// Memory, CPU and disk writes of an idle cluster
    Idle,
    /// What thousands of objects leave behind when they are gone
    Churn,
    /// Pods, one after another
    Pods,
    /// As many pods as a node takes, at once
    FullNode,
    /// The proxy for Ingresses, beside nginx and HAProxy where they are installed
    Ingress,
    /// Creating, reading and listing objects, beside upstream's API server where it is installed
    Api,
    /// A changed endpoint among thousands of Services
    Services,
    /// Claims of the built-in provisioner: one after another with their pods, and a thousand on ten nodes
    Claims,
    /// Commands that somebody types and waits for, beside upstream's kubectl where it is installed
    Keyboard,
    /// What it costs to remember what pods used
    History,
    /// The store alone, beside an etcd if one is installed; not among the steps by default
    Store,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The executable to measure [default: built with `cargo build --profile dist -p rk`]
    #[arg(long)]
    rk: Option<PathBuf>,
    /// Also write the results as JSON to this file
    #[arg(long)]
    json: Option<PathBuf>,
    /// Folder on the disk to measure; folders made in it are removed again
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Only these steps, in their usual order [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    steps: Vec<Step>,
    /// Starts on a fresh data dir
    #[arg(long, default_value_t = 3)]
    starts: usize,
    /// How often a full node's pods are created at once
    #[arg(long, default_value_t = 1)]
    bursts: usize,
    /// Seconds before and during which the idle cluster is observed
    #[arg(long, default_value_t = 60)]
    idle: u64,
    /// ConfigMaps, and pods for LIST, that the API is loaded with
    #[arg(long, default_value_t = 2000)]
    objects: usize,
    /// Claims on ten nodes at once; a node takes 110 pods
    #[arg(long, default_value_t = 200)]
    claims: usize,
    /// An upstream kube-apiserver to load beside rk, with the etcd on the PATH [default: the one on the PATH]
    #[arg(long, value_name = "PATH", conflicts_with = "load_client")]
    peer_apiserver: Option<PathBuf>,
    /// A Python load client to use for the API rows instead of the built-in one, so that peers can be measured with
    /// the same: called with --kubeconfig, --n, --clients, --pids and --json
    #[arg(long)]
    load_client: Option<PathBuf>,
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
    // Also of a run that broke off.
    print!("\n{}", report.text());
    measured?;
    if let Some(path) = &args.json {
        fs::write(path, report.json()?).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

/// Whether a server can run here on a host of its own, with pods.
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
    ensure!(build.status().context("run cargo")?.success(), "the store's bench does not build");
    let mut bench = Command::new(cargo);
    bench.args(["run", "--quiet", "--profile", "dist", "-p", "storage", "--example", "bench", "--", "--dir"]).arg(dir);
    ensure!(bench.status().context("run the store's bench")?.success(), "the store's bench failed");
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
            let seconds = subject.inside(pods::all_at_once(&subject, FULL_NODE))?;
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
        report.add_latencies(&what, &latencies, [200.0, 200.0]);
    }
    subject.stop()?;
    drop(subject);
    if wanted(Step::Churn) {
        churn::run(rk, &args.dir, report)?;
    }
    if wanted(Step::Claims) {
        claims::run(rk, &args.dir, args.claims, report)?;
    }
    if wanted(Step::Keyboard) {
        keyboard::run(rk, &args.dir, report)?;
    }
    if wanted(Step::History) {
        history::run(rk, &args.dir, args.idle, report)?;
    }
    Ok(())
}

fn ingress(subject: &Subject, report: &mut Report) -> anyhow::Result<()> {
    progress("Ingresses");
    let measured = subject.inside(ingress::run(subject))?;
    report.add_phases(measured.phases);
    report.add_size("memory of the whole of rk before it was a proxy, PSS", measured.before_kib);
    for (name, kib) in measured.memory {
        report.add_size(&format!("… after the proxies' load, {name}"), kib);
    }
    Ok(())
}

fn api(args: &Args, subject: &Subject, report: &mut Report) -> anyhow::Result<()> {
    progress("API");
    if let Some(script) = &args.load_client {
        report.add_phases(python::run(subject, script, args.objects, &CLIENTS)?);
    } else {
        let program = upstream::find(args.peer_apiserver.as_deref())?;
        let mut peer = program.map(|program| Upstream::start(subject, &program)).transpose()?;
        let (phases, peer_kib) = subject.inside(async {
            let mut servers = vec![Load::of(subject)?];
            if let Some(peer) = &mut peer {
                servers.push(peer.load().await?);
            }
            let phases = load::run(&servers, args.objects, &CLIENTS).await?;
            let peer_kib = servers.get(1).map(|peer| peer.server.memory_kib()).transpose()?;
            anyhow::Ok((phases, peer_kib))
        })?;
        report.add_phases(phases);
        if let Some(kib) = peer_kib {
            report.add_size("memory of upstream's API server and etcd after the load, PSS", kib);
        }
    }
    report.add_memory("memory after the load, PSS", &processes::memory(subject)?, None);
    Ok(())
}

/// Starts `count` servers one after another; the last one goes on running.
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

/// What is being measured now, for whoever waits.
fn progress(what: &str) {
    eprintln!("bench: {what}");
}
