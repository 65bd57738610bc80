//! An idle store does not wake up, writes cause little disk I/O, and nothing depends on the wall clock.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::pin::pin;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use proof::disk::MemoryDisk;
use storage::{Config, Op, Store, Txn};

const DIR: &str = "STORAGE_IDLE_DIR";
/// Long enough to catch openraft's ticks, which would fire every 1.5 s.
const QUIET: Duration = Duration::from_secs(5);

/// Opens a store, writes to it, and does nothing more.
#[test]
#[ignore = "the process that the other test looks at"]
fn idles() {
    let Some(dir) = std::env::var_os(DIR) else { return };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .thread_keep_alive(Duration::from_millis(1))
        .build()
        .unwrap();
    runtime.block_on(async {
        let store = Store::open(Config::new(dir, 1)).await.unwrap();
        store.txn(Txn { success: vec![Op::put("k", "v")], ..Txn::default() }).await.unwrap();
        println!("open");
        std::future::pending::<()>().await;
    });
}

/// The number of voluntary context switches of a process's threads, except the test harness's main thread.
fn context_switches(pid: u32) -> u64 {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let others = tasks.filter(|task| task.file_name() != *pid.to_string());
    let count = |status: String| {
        let line = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?.trim();
        line.parse::<u64>().ok()
    };
    others.filter_map(|task| count(fs::read_to_string(task.path().join("status")).ok()?)).sum()
}

#[test]
fn idle_store_never_wakes_up() {
    let dir = tempfile::tempdir().unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--ignored", "--exact", "idle::idles", "--nocapture"])
        .env(DIR, dir.path())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let opened = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok).any(|line| line == "open");
    assert!(opened);
    // Nothing is sent; the channel serves as a timer.
    let (_never, clock) = mpsc::channel::<()>();
    let deadline = Instant::now() + Duration::from_secs(60);
    let woken = loop {
        let before = context_switches(child.id());
        assert!(clock.recv_timeout(QUIET).is_err());
        let woken = context_switches(child.id()).saturating_sub(before);
        // Startup work may still fall into the first period.
        if woken == 0 || Instant::now() > deadline {
            break woken;
        }
    };
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(woken, 0, "it woke up {woken} times in {QUIET:?}");
}

#[derive(Default)]
struct Woken(AtomicUsize);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

/// Otherwise every write would wake another thread.
#[tokio::test]
async fn writes_do_not_wake_failure_waiters() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(Config::new(dir.path(), 1)).await.unwrap();
    let put = || Txn { success: vec![Op::put("k", "v")], ..Txn::default() };
    store.txn(put()).await.unwrap();
    let woken = Arc::new(Woken::default());
    let waker = Waker::from(woken.clone());
    let waiting = store.clone();
    let mut failed = pin!(waiting.failed());
    assert!(failed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    for _ in 0..10 {
        store.txn(put()).await.unwrap();
    }
    assert_eq!(woken.0.load(Ordering::SeqCst), 0);
    store.shutdown().await;
}

/// Writes wear out flash storage, and the page cache would write whole 4 KiB pages.
#[tokio::test(start_paused = true)]
async fn write_amplification_of_small_writes_is_below_four() {
    for flush in [0, 300] {
        let disk = MemoryDisk::new(flush);
        disk.set_slow(Duration::from_millis(flush));
        let store = Store::open(Config { disk: Arc::new(disk.clone()), ..Config::new("/db", 1) }).await.unwrap();
        let (before, puts) = (disk.written(), 1000);
        for number in 0..puts {
            let put = Op::put(format!("key {}", number % 10), vec![1; 1000]);
            store.txn(Txn { success: vec![put], ..Txn::default() }).await.unwrap();
        }
        let written = (disk.written() - before) as f64 / (puts * 1005) as f64;
        assert!((1.0..4.0).contains(&written), "{written} bytes for one, with flushes of {flush} ms");
        store.shutdown().await;
    }
}

/// On a busy disk each flush can take seconds, and startup flushes sequentially.
#[tokio::test]
async fn restart_does_not_sync_parent_directories() {
    let disk = MemoryDisk::new(1);
    let config = Config { disk: Arc::new(disk.clone()), ..Config::new("/var/lib/far/below/the/root/db", 1) };
    let store = Store::open(config.clone()).await.unwrap();
    store.txn(Txn { success: vec![Op::put("k", "v")], ..Txn::default() }).await.unwrap();
    store.shutdown().await;
    let before = disk.flushes();
    let store = Store::open(config).await.unwrap();
    let flushes = disk.flushes() - before;
    // The data, snapshot and log directories, and the hard state.
    assert!((1..=6).contains(&flushes), "{flushes}");
    store.shutdown().await;
}

fn sources(dir: &Path, found: &mut Vec<(String, String)>) {
    for entry in fs::read_dir(dir).unwrap().flatten() {
        if entry.path().is_dir() {
            sources(&entry.path(), found);
        } else {
            found.push((entry.path().display().to_string(), fs::read_to_string(entry.path()).unwrap()));
        }
    }
}

/// Leases, elections and all other timers use the monotonic clock, so wall clock jumps and booting in 1970 do not
/// affect the store.
#[test]
fn nothing_in_the_store_reads_the_wall_clock() {
    let mut found = Vec::new();
    // Cargo runs tests in the package's directory. A compiled-in path could be that of another checkout.
    sources(Path::new("src"), &mut found);
    assert!(found.len() > 40, "{}", found.len());
    for (path, text) in found {
        for clock in ["SystemTime", "UNIX_EPOCH", "CLOCK_REALTIME", "jiff", "chrono"] {
            assert!(!text.contains(clock), "{path} knows {clock}");
        }
    }
}
