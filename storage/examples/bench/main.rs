//! Benchmarks the store, and compares it with `etcd` if that is installed. Run `cargo xtask bench --steps store`, or
//! `cargo build --release -p storage --examples && target/*/release/examples/bench --dir DIR`.
//!
//! Both servers run as separate processes on the same disk. The same client loads them alternately through the same
//! API, without TLS. Client and server share the machine's cores, so only ratios are meaningful. `--only STEP`, which
//! may be repeated, selects steps; an unknown step lists them all.
#![forbid(unsafe_code)]

mod grpc_client;
mod in_process;
mod load;
mod members;
mod process;
mod server;
mod stalls;
mod table;

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use load::LoadResult;
use server::{Server, etcd, rk};
use storage::{Config, Store, StoreThread};
use table::Table;

pub(crate) type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// For each durable put step: the number of clients, the target as a multiple of etcd's rate, and the step's name.
const PUTS: [(usize, f64, &str); 3] = [(1, 1.5, "puts-1"), (16, 3.0, "puts-16"), (256, 5.0, "puts-256")];
const GET_CLIENTS: usize = 16;
const WATCHERS: usize = 10_000;
const STEPS: [&str; 10] =
    ["resting", "plain", "amplification", "stalls", "members", "puts-1", "puts-16", "puts-256", "gets", "watchers"];

/// Standalone measurements run this many times longer than a comparison round.
const LONGER: u32 = 4;

struct Args {
    dir: PathBuf,
    /// The duration of a comparison round.
    time: Duration,
    /// The number of alternating rounds against etcd. The best round counts, because background load only slows things
    /// down. Rounds are short and many, because a busy machine reaches full speed only briefly.
    rounds: u32,
    only: Vec<String>,
}

impl Args {
    fn wants(&self, step: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| only == step)
    }
}

fn args() -> Outcome<Option<Args>> {
    let mut found = Args { dir: "/var/tmp".into(), time: Duration::from_secs(1), rounds: 8, only: Vec::new() };
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or_else(|| format!("{arg} takes a value"));
        match arg.as_str() {
            "--dir" => found.dir = value()?.into(),
            "--seconds" => found.time = Duration::from_secs_f64(value()?.parse()?),
            "--rounds" => found.rounds = value()?.parse()?,
            "--only" => {
                let step = value()?;
                if !STEPS.contains(&step.as_str()) {
                    return Err(format!("no step {step}; there are: {}", STEPS.join(", ")).into());
                }
                found.only.push(step);
            }
            "--reopen" => {
                let dir = PathBuf::from(value()?);
                in_process::reopen(&dir)?;
                return Ok(None);
            }
            _ => return Err(format!("unknown argument {arg}").into()),
        }
    }
    Ok(Some(found))
}

/// Opens a store on a dedicated thread, as rk does.
pub(crate) async fn open(config: Config) -> Outcome<(Store, StoreThread)> {
    let thread = StoreThread::start()?;
    let store = thread.handle().spawn(Store::open(config)).await??;
    Ok((store, thread))
}

fn main() -> Outcome<()> {
    let Some(args) = args()? else { return Ok(()) };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let mut table = Table::default();
    let time = args.time * LONGER;
    // Run this first, before the process has freed memory that it could reuse.
    if args.wants("resting") {
        in_process::measure_idle_store(&runtime, &args.dir, &mut table)?;
    }
    if args.wants("plain") {
        in_process::compare_with_plain_file(&runtime, &args.dir, args.time, &mut table)?;
    }
    if args.wants("amplification") {
        in_process::amplification(&runtime, &args.dir, &mut table)?;
    }
    if args.wants("stalls") {
        runtime.block_on(stalls::measure(&args.dir, time, &mut table))?;
    }
    if args.wants("members") {
        runtime.block_on(members::measure(&args.dir, time, &mut table))?;
    }
    if ["puts-1", "puts-16", "puts-256", "gets", "watchers"].iter().any(|step| args.wants(step)) {
        // Run all clients on one thread, to leave more CPU to the servers.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(side_by_side(&args, &mut table))?;
    }
    println!("{table}");
    Ok(())
}

async fn side_by_side(args: &Args, table: &mut Table) -> Outcome<()> {
    let ours = rk(&args.dir).await?;
    let theirs = etcd(&args.dir).await?;
    if theirs.is_none() {
        eprintln!("SKIPPED: no etcd to compare with (Debian's package etcd-server)");
    }
    let both = (&ours, theirs.as_ref());
    for (clients, goal, _) in PUTS.into_iter().filter(|(_, _, step)| args.wants(step)) {
        let what = format!("durable puts of 1 KB, {clients} clients");
        let (own, other) =
            in_turns(both, args.rounds, async |server| load::puts(server, clients, args.time).await).await?;
        table.compare(&what, &own, other, goal);
    }
    if args.wants("gets") {
        let (own, other) =
            in_turns(both, args.rounds, async |server| load::gets(server, GET_CLIENTS, args.time).await).await?;
        table.compare(&format!("gets of 1 KB, {GET_CLIENTS} clients"), &own, other, 5.0);
    }
    if args.wants("watchers") {
        watchers(both, table).await?;
    }
    Ok(())
}

async fn watchers((ours, theirs): (&Server, Option<&Server>), table: &mut Table) -> Outcome<()> {
    let watched = load::watchers(ours, WATCHERS).await?;
    let mut beside = String::new();
    if let Some(theirs) = theirs {
        beside = format!("etcd {:.1} MB", load::watchers(theirs, WATCHERS).await?);
    }
    table.at_most(&format!("{WATCHERS} watchers through the endpoint"), watched, "MB", 20.0, &beside);
    let memory = |server: &Server| process::pss(server.pid()).map(|bytes| bytes / 1e6);
    let beside = theirs.and_then(memory).map_or_else(String::new, |memory| format!("etcd {memory:.0} MB"));
    table.plain("resident after all of that, PSS", memory(ours).unwrap_or_default(), "MB", &beside);
    Ok(())
}

/// Measures the two servers alternately. Returns the best result of each, and their ratio in the median round.
async fn in_turns(
    (ours, theirs): (&Server, Option<&Server>),
    rounds: u32,
    measure: impl AsyncFn(&Server) -> Outcome<LoadResult>,
) -> Outcome<(LoadResult, Option<(LoadResult, f64)>)> {
    let (mut own, mut other, mut ratios) = (LoadResult::default(), LoadResult::default(), Vec::new());
    for _ in 0..rounds {
        let measured = measure(ours).await?;
        own = own.better(measured);
        if let Some(theirs) = theirs {
            let beside = measure(theirs).await?;
            other = other.better(beside);
            ratios.push(measured.per_second / beside.per_second);
        }
    }
    ratios.sort_by(f64::total_cmp);
    let median = ratios.len().saturating_sub(1) / 2;
    eprintln!("CPU per request, µs (server, client): {:.1?}; etcd {:.1?}", own.cpu_us, other.cpu_us);
    Ok((own, ratios.get(median).map(|ratio| (other, *ratio))))
}
