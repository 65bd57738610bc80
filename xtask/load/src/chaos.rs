//! `cargo xtask chaos`: runs the store's power failure, simulation and multi-process tests over many seeds. A failing
//! seed is printed and its trace is written to a file. A seed reproduces power failures exactly, and simulations almost
//! always (docs/internals/design/replication.md#testing-the-datastore).
//! The `claims`, `traffic`, `backup` and `upgrade` models run the real executable.

mod backup;
mod pvcs;
pub(crate) mod traffic;
mod upgrades;

use std::fmt::Debug;
use std::fs;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::ValueEnum;
use parking_lot::Mutex;
use proof::power_cut::{self, Violation};
use proof::processes::{self, Program};
use proof::simulation;

use crate::bench;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// What to run.
    #[arg(long, value_enum, default_value = "power-cut")]
    model: Model,
    /// Number of seeds [default: 10,000 for power cuts, 500 for clusters, 20 for upgrades].
    #[arg(long)]
    seeds: Option<u64>,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Only this seed.
    #[arg(long, conflicts_with_all = ["seeds", "from"])]
    seed: Option<u64>,
    /// Number of seeds to run in parallel [default: the number of cores].
    #[arg(long)]
    jobs: Option<NonZeroUsize>,
    /// With `--model claims` or `backup`: the number of times that rk is killed [default: 200 and 12].
    #[arg(long)]
    kills: Option<u64>,
    /// For the models that run rk: the executable [default: built with `cargo xtask build`].
    #[arg(long)]
    rk: Option<PathBuf>,
    /// With claims: the parent of the server's directory, which is kept on failure.
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// With processes: how many seconds to run.
    #[arg(long, default_value_t = 300)]
    seconds: u64,
    /// Directory for failure traces and logs.
    #[arg(long, default_value = "target/chaos")]
    out: PathBuf,
    #[command(flatten)]
    traffic: traffic::TrafficArgs,
}

#[derive(Clone, Copy, ValueEnum)]
enum Model {
    /// One store on a disk that loses power, breaks and fills up.
    PowerCut,
    /// Like `power-cut`, with slow flushes and many clients.
    Busy,
    /// Three or five simulated members with disk and network faults.
    Simulation,
    /// One member that others join and leave.
    Growing,
    /// Three or five simulated members, some of which can open connections in one direction only.
    OneWay,
    /// Like `simulation`, with two or four members and a witness.
    Witness,
    /// Clusters of three or five processes that are killed, paused, partitioned and run out of disk space.
    Processes,
    /// PVCs of the built-in provisioner on a server that is killed repeatedly.
    Claims,
    /// Steady clients of three servers and two agents that restart, crash, are upgraded, partitioned and lose power.
    Traffic,
    /// PostgreSQL under write load is backed up and restored on a wiped machine, while rk is killed.
    Backup,
    /// Upgrades and rollbacks of three servers and two agents under steady requests, with kills and power losses.
    Upgrade,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let began = Instant::now();
    let (name, failed) = match args.model {
        Model::PowerCut => ("power-cut", run_seeds(args, 10_000, power_cut::run, power_cut::Tried::add)?),
        Model::Busy => ("busy", run_seeds(args, 10_000, power_cut::run_busy, power_cut::Tried::add)?),
        Model::Growing => ("growing", run_seeds(args, 500, simulation::run_growing, simulation::Tried::add)?),
        Model::OneWay => ("one-way", run_seeds(args, 500, simulation::run_one_way, simulation::Tried::add)?),
        Model::Witness => ("witness", run_seeds(args, 500, simulation::run_with_witness, simulation::Tried::add)?),
        Model::Simulation => ("simulation", run_seeds(args, 500, simulation::run, simulation::Tried::add)?),
        Model::Processes => ("processes", clusters(args)?),
        Model::Claims => ("claims", claims(args)?),
        Model::Backup => {
            return backup::run(args.rk.as_deref(), args.seed.unwrap_or(args.from), args.kills.unwrap_or(12));
        }
        Model::Traffic => return traffic::run(&args.traffic, args.rk.as_deref(), &args.out),
        Model::Upgrade => {
            let (first, count) = args.seed.map_or((args.from, args.seeds.unwrap_or(20)), |seed| (seed, 1));
            return upgrades::run(args.rk.as_deref(), first..first.saturating_add(count), &args.out);
        }
    };
    println!("took {:.1?}", began.elapsed());
    if failed.is_empty() {
        return Ok(());
    }
    fs::create_dir_all(&args.out).with_context(|| format!("cannot create {}", args.out.display()))?;
    for violation in &failed {
        let path = args.out.join(format!("{name}-{}.txt", violation.seed));
        fs::write(&path, violation.to_string()).with_context(|| format!("cannot write {}", path.display()))?;
        println!("seed {}: {}\n    trace: {}", violation.seed, violation.what, path.display());
    }
    let seeds: Vec<_> = failed.iter().map(|violation| violation.seed).collect();
    bail!("{} seeds fail: {seeds:?}; repeat one with --model {name} --seed N", failed.len())
}

fn claims(args: &Args) -> anyhow::Result<Vec<Violation>> {
    bench::check_machine("chaos")?;
    let rk = bench::executable::find(args.rk.as_deref())?;
    pvcs::run(&rk, &args.dir, args.seed.unwrap_or(args.from), args.kills.unwrap_or(200))
}

/// How long faults are injected into each cluster of processes.
const FAULT_DURATION: Duration = Duration::from_secs(30);

/// Alternates between clusters of three and five processes, until the time is up or one fails.
fn clusters(args: &Args) -> anyhow::Result<Vec<Violation>> {
    let executable = std::env::current_exe().context("cannot find this executable")?;
    let program = Program { executable, arguments: vec!["chaos-member".into()] };
    let began = Instant::now();
    let mut tried = processes::Tried::default();
    let mut seed = args.seed.unwrap_or(args.from);
    while began.elapsed() < Duration::from_secs(args.seconds) {
        let root = tempfile::Builder::new().prefix("rk-proof-").tempdir().context("cannot create a directory")?;
        let left = Duration::from_secs(args.seconds).saturating_sub(began.elapsed()).min(FAULT_DURATION);
        let trouble = processes::Trouble { time: left, acknowledged: 0, watched: 0 };
        let members = if seed.is_multiple_of(2) { 3 } else { 5 };
        match processes::run(&program, root.path(), seed, members, trouble) {
            Ok(run) => tried.add(&run),
            Err(violation) => return Ok(vec![violation]),
        }
        println!("seed {seed}, after {} s: {tried:?}", began.elapsed().as_secs());
        seed += 1;
    }
    Ok(Vec::new())
}

/// Pause between two lines of progress.
const PROGRESS: Duration = Duration::from_secs(15);

struct Results<T> {
    done: u64,
    tried: T,
    failed: Vec<Violation>,
    last_progress: Instant,
}

/// Runs the seeds on all cores until one fails, and returns the failures.
fn run_seeds<T: Default + Debug + Send>(
    args: &Args,
    usual: u64,
    run: impl Fn(u64) -> Result<T, Violation> + Sync,
    add: impl Fn(&mut T, &T) + Sync,
) -> anyhow::Result<Vec<Violation>> {
    let (from, to) = match args.seed {
        Some(seed) => (seed, seed + 1),
        None => (args.from, args.from + args.seeds.unwrap_or(usual)),
    };
    let next = AtomicU64::new(from);
    let began = Instant::now();
    let results = Mutex::new(Results { done: 0, tried: T::default(), failed: Vec::new(), last_progress: began });
    let jobs = args.jobs.map_or_else(thread::available_parallelism, Ok).context("cannot count the cores")?;
    thread::scope(|scope| {
        for _ in 0..jobs.get() {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= to {
                        return;
                    }
                    let outcome = run(seed);
                    let mut results = results.lock();
                    results.done += 1;
                    match outcome {
                        Ok(tried) => add(&mut results.tried, &tried),
                        Err(violation) => {
                            println!("seed {seed} fails");
                            results.failed.push(violation);
                            next.store(to, Ordering::Relaxed);
                        }
                    }
                    if results.last_progress.elapsed() > PROGRESS {
                        results.last_progress = Instant::now();
                        let took = began.elapsed().as_secs();
                        println!("{} of {} seeds in {took} s, now at seed {seed}", results.done, to - from);
                    }
                }
            });
        }
    });
    let Results { done, tried, mut failed, .. } = results.into_inner();
    println!("{done} seeds: {tried:?}");
    failed.sort_by_key(|violation| violation.seed);
    Ok(failed)
}
