//! Lagging members receive a snapshot, and their watches either continue or report the gap.

use storage::{Op, Store, Txn, WatchError, WatchRequest};
use tokio::time::timeout;

use super::net::{Faults, Members, WAIT_TIMEOUT, all, put, put_until_acknowledged, timing, value};

/// Noise that does not compress.
fn noise(seed: u32, length: u32) -> Vec<u8> {
    (0..length).flat_map(|n| (n.wrapping_mul(2_654_435_761) ^ seed.wrapping_mul(40_503)).to_le_bytes()).collect()
}

/// Writes enough that at least some members purge their earlier log.
async fn outgrow_the_log(store: &Store, rounds: u32) {
    for n in 0..rounds {
        store.txn(put(format!("k{}", n % 5), noise(n, 2000))).await.unwrap();
    }
}

/// First entries of the oldest and of the newest segment of a member's log.
fn segments(members: &Members, id: u64) -> (u64, u64) {
    let files = members.dir(id).join("log").read_dir().unwrap().flatten();
    let first = |file: std::fs::DirEntry| {
        let name = file.file_name().into_string().ok()?;
        u64::from_str_radix(name.strip_suffix(".log")?.split('-').next()?, 16).ok()
    };
    let firsts: Vec<_> = files.filter_map(first).collect();
    (firsts.iter().copied().min().unwrap_or(0), firsts.iter().copied().max().unwrap_or(0))
}

/// Writes until these members have purged the current log, so that a lagging member needs a snapshot.
pub(super) async fn outgrow_all_logs(members: &Members, store: &Store, ids: &[u64]) {
    let newest = ids.iter().map(|id| segments(members, *id).1).max().unwrap();
    let outgrown = async {
        while ids.iter().any(|id| segments(members, *id).0 <= newest) {
            outgrow_the_log(store, 10).await;
        }
    };
    timeout(WAIT_TIMEOUT, outgrown).await.expect("logs are purged");
}

async fn small(voters: u64) -> Members {
    let mut members = Members::with_small_files(timing()).await;
    for id in 2..=voters {
        members.join(id).await;
    }
    members
}

#[tokio::test]
async fn lagging_member_receives_a_snapshot() {
    let mut members = small(3).await;
    put_until_acknowledged(&members.store(1), "old", "value").await;
    members.kill(3);
    outgrow_the_log(&members.store(1), 150).await;
    let before = members.net.carried(3);
    members.start(3).await;
    members.agree().await;
    assert_eq!(value(&members.store(3), "old").as_deref(), Some("value"));
    assert!(members.dir(3).join("snapshots").read_dir().unwrap().count() > 0);
    assert!(members.net.carried(3) > before, "no snapshot was sent");
    // The snapshot survives a restart.
    members.kill(3);
    members.start(3).await;
    members.agree().await;
}

/// If its snapshot file is corrupt, the leader writes a new one from memory.
#[tokio::test]
async fn corrupt_snapshot_is_not_sent() {
    let mut members = small(1).await;
    outgrow_all_logs(&members, &members.store(1), &[1]).await;
    let snapshots = members.dir(1).join("snapshots");
    let files = snapshots.read_dir().unwrap().flatten().map(|file| file.path());
    let file = files.filter(|path| path.extension().is_some_and(|kind| kind == "snap")).max().unwrap();
    let mut content = std::fs::read(&file).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 4;
    std::fs::write(&file, content).unwrap();
    members.join(2).await;
    members.agree().await;
    assert_eq!(all(&members.store(2)), all(&members.store(1)));
}

#[tokio::test]
async fn late_joiner_receives_a_snapshot_and_votes() {
    let mut members = small(1).await;
    outgrow_the_log(&members.store(1), 150).await;
    members.join(2).await;
    members.join(3).await;
    members.agree().await;
    members.kill(1);
    put_until_acknowledged(&members.store(2), "after", "value").await;
    assert_eq!(value(&members.store(2), "after").as_deref(), Some("value"));
}

#[tokio::test]
async fn interrupted_snapshot_transfer_resumes() {
    let mut members = small(1).await;
    // Overwrite the keys repeatedly, so that the log outgrows the data and is replaced by a snapshot.
    for n in (0..5).flat_map(|_| 0..20) {
        members.store(1).txn(put(format!("large{n}"), noise(n, 150_000))).await.unwrap();
    }
    outgrow_the_log(&members.store(1), 80).await;
    members
        .wait("a snapshot in the log's place", |members| {
            (segments(members, 1).0 > 0 && newest_snapshot(members)? > 6 << 20).then_some(())
        })
        .await;
    let (mut last, mut polls) = (0, 0);
    // A newer snapshot would restart the transfer from the beginning.
    let no_newer = |members: &Members| {
        let newest = newest_snapshot(members)?;
        polls = if newest == last { polls + 1 } else { 0 };
        last = newest;
        (polls > 100).then_some(())
    };
    members.wait("the last snapshot", no_newer).await;
    members.start(2).await;
    let net = members.net.clone();
    net.carry_at_most(Some((2, 6 << 20)));
    members.store(1).add_member(2, super::net::member(2)).await.unwrap();
    let part = members.dir(2).join("snapshots");
    let received = || {
        let files = part.read_dir().unwrap().flatten();
        let parts = files.filter(|file| file.path().extension().is_some_and(|kind| kind == "part"));
        parts.map(|file| file.metadata().unwrap().len()).max().filter(|length| *length >= 4 << 20)
    };
    let before = members.wait("a part of the snapshot", |_| received()).await;
    // It resumes even if the receiver restarts.
    members.kill(2);
    members.start(2).await;
    let (carried, whole) = (net.carried(2), newest_snapshot(&members).unwrap());
    net.carry_at_most(None);
    members.store(1).promote(2).await.unwrap();
    members.agree().await;
    let again = net.carried(2) - carried;
    println!("{before} of {whole} bytes before the cut, {again} after it");
    assert!(again < whole, "all of the {whole} bytes were sent again");
}

fn newest_snapshot(members: &Members) -> Option<u64> {
    let files = members.dir(1).join("snapshots").read_dir().unwrap().flatten();
    let snapshots = files.filter(|file| file.path().extension().is_some_and(|kind| kind == "snap"));
    snapshots.max_by_key(std::fs::DirEntry::path)?.metadata().ok().map(|found| found.len())
}

#[tokio::test]
async fn watches_continue_across_snapshot_or_report_compaction() {
    let members = small(3).await;
    let cut_off = members.leader().await % 3 + 1;
    let others: Vec<_> = members.ids().into_iter().filter(|id| *id != cut_off).collect();
    let watching = members.store(cut_off);
    watching.txn(put("seen", "0")).await.unwrap();
    let mut watcher = watching.watch(WatchRequest::prefix("seen", 1)).unwrap();
    assert_eq!(watcher.next().await.unwrap().events.len(), 1);
    members.net.isolate(cut_off, &members.ids());
    let writer = members.store(others[0]);
    for n in 1..=3 {
        put_until_acknowledged(&writer, "seen", &n.to_string()).await;
    }
    outgrow_the_log(&writer, 150).await;
    members.net.heal();
    let mut seen = Vec::new();
    while seen.len() < 3 {
        let batch = timeout(WAIT_TIMEOUT, watcher.next()).await.unwrap().unwrap();
        seen.extend(batch.events.into_iter().map(|event| String::from_utf8(event.kv.value.to_vec()).unwrap()));
    }
    assert_eq!(seen, ["1", "2", "3"], "nothing is missed, repeated or out of order");
    // Repeat with a compaction past the watcher's revision.
    members.agree().await;
    members.net.isolate(cut_off, &members.ids());
    for n in 4..=6 {
        put_until_acknowledged(&writer, "seen", &n.to_string()).await;
    }
    writer.compact(writer.revision()).await.unwrap();
    outgrow_all_logs(&members, &writer, &others).await;
    members.net.heal();
    let error = timeout(WAIT_TIMEOUT, async {
        loop {
            match watcher.next().await {
                Ok(batch) => assert!(batch.events.is_empty(), "{batch:?}"),
                Err(error) => return error,
            }
        }
    });
    assert!(matches!(error.await.unwrap(), WatchError::Compacted { .. }));
    members.agree().await;
}

#[tokio::test]
async fn snapshot_transfer_works_on_lossy_network_under_load() {
    let mut members = small(3).await;
    members.kill(3);
    outgrow_the_log(&members.store(1), 120).await;
    members.net.faults(Faults { lose_request: 5, lose_answer: 5, repeat: 10, delay: 10 });
    members.start(3).await;
    for n in 0..40 {
        let txn = Txn { success: vec![Op::put(format!("k{}", n % 5), noise(n, 2000))], ..Txn::default() };
        drop(members.store(1).txn(txn).await);
    }
    members.net.faults(Faults::default());
    members.agree().await;
    assert!(!all(&members.store(3)).is_empty());
}
