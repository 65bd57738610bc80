//! In-process benchmarks: puts compared with a plain file, gets, watchers, startup time and write amplification.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use storage::{Bytes, Config, Durability, Op, RangeRequest, Store, Txn, WatchRequest};
use tokio::runtime::Runtime;

use crate::load::VALUE;
use crate::table::Table;
use crate::{Outcome, WATCHERS, open, process};

const KEYS: u64 = 100_000;
const CLIENTS: u64 = 256;
/// The number of alternating rounds of the store and the plain file. The best round of each is reported.
const ROUNDS: u32 = 8;
/// The gets per round, and the number of rounds. The best round is reported.
const GETS: u64 = 500_000;
const GET_TURNS: u32 = 8;
/// The client and put counts for measuring write amplification. The puts overwrite the same keys a hundred times, so
/// snapshots are included.
const AMPLIFIED: [(u64, u64); 2] = [(16, 60_000), (1, 30_000)];

/// The counts are small enough to be exact as floats.
#[expect(clippy::cast_precision_loss, reason = "figures of a measurement")]
pub(crate) fn float(number: u64) -> f64 {
    number as f64
}

pub(crate) async fn put(store: &Store, key: String, durability: Durability) -> Outcome<()> {
    let success = vec![Op::put(key, vec![b'v'; VALUE])];
    store.txn(Txn { success, durability, ..Txn::default() }).await?;
    Ok(())
}

/// Compares 256 in-process clients with a plain file that is written in batches of the same size.
pub(crate) fn compare_with_plain_file(runtime: &Runtime, dir: &Path, time: Duration, table: &mut Table) -> Outcome<()> {
    let folder = tempfile::tempdir_in(dir)?;
    let (store, _thread) = runtime.block_on(open(Config::new(folder.path().join("db"), 1)))?;
    let (mut best, mut group, mut most, mut cpu) = (0.0, 0.0, 0.0, 0.0);
    for _ in 0..ROUNDS {
        let before = process::cpu(std::process::id()).unwrap_or_default();
        let (puts, shared) = runtime.block_on(durable(&store, time))?;
        let busy = process::cpu(std::process::id()).unwrap_or_default() - before;
        if puts > best {
            (best, group, cpu) = (puts, shared, busy / (puts * time.as_secs_f64()) * 1e6);
        }
        most = plain(folder.path(), shared, time)?.max(most);
    }
    runtime.block_on(store.shutdown());
    let beside = format!("{best:.0} of {most:.0} puts/s, {group:.0} in each flush, CPU {cpu:.1} µs");
    let what = format!("{CLIENTS} clients in process, of what plain append + fdatasync gives");
    table.at_least(&what, 100.0 * best / most, "%", 60.0, &beside);
    Ok(())
}

/// Measures watcher memory, read throughput and startup time of a filled store.
pub(crate) fn measure_idle_store(runtime: &Runtime, dir: &Path, table: &mut Table) -> Outcome<()> {
    let folder = tempfile::tempdir_in(dir)?;
    let (store, _thread) = runtime.block_on(open(Config::new(folder.path().join("db"), 1)))?;
    let before = process::pss(std::process::id()).unwrap_or_default();
    let request =
        |number: usize| WatchRequest { key: Bytes::from(format!("watched/{number:08}")), ..WatchRequest::default() };
    let watchers: Vec<_> = (0..WATCHERS).map(|number| store.watch(request(number))).collect::<Result<_, _>>()?;
    let after = process::pss(std::process::id()).unwrap_or_default();
    table.at_most(&format!("{} watchers in process", watchers.len()), (after - before) / 1e6, "MB", 20.0, "");
    drop(watchers);
    runtime.block_on(fill(&store))?;
    table.at_least("gets in process, one thread", gets(&store)? / 1e6, "M/s", 1.0, "");
    runtime.block_on(store.shutdown());
    drop(store);
    let output = Command::new(std::env::current_exe()?).arg("--reopen").arg(folder.path().join("db")).output()?;
    let text = String::from_utf8(output.stdout)?;
    let mut figures = text.split_whitespace().map(str::parse::<f64>);
    let mut next =
        || figures.next().ok_or_else(|| format!("opening failed: {text}"))?.map_err(|error| error.to_string());
    let (seconds, resident, live, keys) = (next()?, next()?, next()?, next()?);
    table.at_most(&format!("opening {keys} keys of 1 KB"), seconds, "s", 1.0, "");
    let beside = format!("{:.0} MB for {:.0} MB", resident / 1e6, live / 1e6);
    table.at_most("resident then, of the live bytes", resident / live, "×", 1.6, &beside);
    Ok(())
}

/// Puts per second, and how many share a flush.
async fn durable(store: &Store, time: Duration) -> Outcome<(f64, f64)> {
    let number = Arc::new(AtomicU64::new(0));
    let before = store.stats().fsyncs;
    let began = Instant::now();
    let tasks: Vec<_> = (0..CLIENTS)
        .map(|_| {
            let (store, number) = (store.clone(), number.clone());
            tokio::spawn(async move {
                while began.elapsed() < time {
                    let key = number.fetch_add(1, Ordering::Relaxed) % 1000;
                    put(&store, format!("durable/{key:016}"), Durability::Synced).await?;
                }
                Outcome::Ok(())
            })
        })
        .collect();
    for task in tasks {
        task.await??;
    }
    let puts = float(number.load(Ordering::Relaxed));
    let flushes = float((store.stats().fsyncs - before).max(1));
    Ok((puts / began.elapsed().as_secs_f64(), puts / flushes))
}

/// The put rate of a preallocated plain file that is appended to in the same batches as the log.
fn plain(dir: &Path, group: f64, time: Duration) -> Outcome<f64> {
    const AHEAD: usize = 8 << 20;
    let mut file = File::create(dir.join("plain"))?;
    // A put also writes its key and some framing.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a small positive number")]
    let bytes = vec![b'x'; (group * float(VALUE as u64 + 48)) as usize];
    nix::fcntl::fallocate(file.as_raw_fd(), nix::fcntl::FallocateFlags::empty(), 0, AHEAD.try_into()?)?;
    let (mut flushes, mut at) = (0, 0);
    let began = Instant::now();
    while began.elapsed() < time {
        if at + bytes.len() > AHEAD {
            file = File::create(dir.join("plain"))?;
            nix::fcntl::fallocate(file.as_raw_fd(), nix::fcntl::FallocateFlags::empty(), 0, AHEAD.try_into()?)?;
            at = 0;
        }
        file.write_all(&bytes)?;
        file.sync_data()?;
        at += bytes.len();
        flushes += 1;
    }
    Ok(float(flushes) * group / began.elapsed().as_secs_f64())
}

/// Measures bytes written per byte acknowledged, on fresh stores.
pub(crate) fn amplification(runtime: &Runtime, dir: &Path, table: &mut Table) -> Outcome<()> {
    for (clients, puts) in AMPLIFIED {
        let (device, counted) = amplified(runtime, dir, clients, puts)?;
        let what = format!("bytes written per byte acknowledged, {clients} clients");
        let beside = format!("{counted:.2} as the store counts it");
        table.at_most(&what, device, "×", 4.0, &beside);
    }
    Ok(())
}

/// Returns the write amplification as counted by the kernel and by the store.
fn amplified(runtime: &Runtime, dir: &Path, clients: u64, puts: u64) -> Outcome<(f64, f64)> {
    let folder = tempfile::tempdir_in(dir)?;
    let (store, _thread) = runtime.block_on(open(Config::new(folder.path().join("db"), 1)))?;
    let before = process::written(std::process::id()).unwrap_or_default();
    runtime.block_on(async {
        let tasks: Vec<_> = (0..clients)
            .map(|client| {
                let store = store.clone();
                tokio::spawn(async move {
                    for number in 0..puts / clients {
                        let key = format!("amplified/{:08}", (number * clients + client) % (puts / 100));
                        put(&store, key, Durability::Synced).await?;
                    }
                    Outcome::Ok(())
                })
            })
            .collect();
        for task in tasks {
            task.await??;
        }
        Outcome::Ok(())
    })?;
    let (acknowledged, stats) = (float(puts) * float(VALUE as u64 + 18), store.stats());
    runtime.block_on(store.shutdown());
    let device = process::written(std::process::id()).unwrap_or_default() - before;
    Ok((device / acknowledged, float(stats.written_bytes) / acknowledged))
}

async fn fill(store: &Store) -> Outcome<()> {
    for number in 0..KEYS {
        put(store, format!("load/{number:08}"), Durability::Coalesced).await?;
    }
    Ok(())
}

fn gets(store: &Store) -> Outcome<f64> {
    let requests: Vec<_> =
        (0..KEYS).map(|number| RangeRequest::key(format!("load/{:08}", number * 7919 % KEYS))).collect();
    let mut best: f64 = 0.0;
    for _ in 0..GET_TURNS {
        let began = Instant::now();
        let mut found = 0;
        for request in requests.iter().cycle().take(usize::try_from(GETS)?) {
            found += store.range(request)?.count;
        }
        if found != GETS {
            return Err("keys are missing".into());
        }
        best = best.max(float(GETS) / began.elapsed().as_secs_f64());
    }
    Ok(best)
}

/// Runs in a separate process. Prints the time to open the store, the resident and live bytes, and the key count.
pub(crate) fn reopen(dir: &Path) -> Outcome<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let began = Instant::now();
    let (store, _thread) = runtime.block_on(open(Config::new(dir, 1)))?;
    let seconds = began.elapsed().as_secs_f64();
    let stats = store.stats();
    let resident = process::pss(std::process::id()).unwrap_or_default();
    println!("{seconds} {resident} {} {}", stats.live_bytes, stats.keys);
    runtime.block_on(store.shutdown());
    Ok(())
}
