//! Chaos tests with real processes: SIGKILL, SIGSTOP, partitions, full disks, member replacement and leader changes
//! under load. `cargo xtask chaos --model processes` runs longer.
#![expect(clippy::panic, reason = "a test that finds a contradiction fails")]
#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use std::time::Duration;

use proof::processes::{self, MEMBER, Program, Tried, Trouble};

/// The entry point of a member process.
#[test]
#[ignore = "a member of the clusters of the other tests"]
fn a_member() {
    if std::env::var_os(MEMBER).is_some() {
        processes::main().unwrap();
    }
}

fn cluster(seed: u64, members: u64, seconds: u64) -> Tried {
    let arguments = ["--ignored", "--exact", "processes::a_member", "--nocapture"].map(Into::into).to_vec();
    let program = Program { executable: std::env::current_exe().unwrap(), arguments };
    let root = tempfile::Builder::new().prefix("rk-proof-").tempdir().unwrap();
    let trouble = Trouble { time: Duration::from_secs(seconds), acknowledged: 300, watched: 300 };
    match processes::run(&program, root.path(), seed, members, trouble) {
        Ok(tried) => {
            println!("{tried:?}");
            assert!(tried.acknowledged >= 300 && tried.watched >= 300, "{tried:?}");
            assert!(tried.kills + tried.stops > 0 && tried.cuts + tried.one_way_cuts > 0, "{tried:?}");
            assert!(tried.full_disks > 0 || tried.own_disks == 0, "{tried:?}");
            tried
        }
        Err(violation) => panic!("{violation}"),
    }
}

#[test]
fn three_processes_are_linearizable() {
    cluster(4, 3, 15);
}

#[test]
fn five_processes_are_linearizable() {
    cluster(7, 5, 15);
}
