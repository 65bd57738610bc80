//! Members with slow or full disks, invalid responses or a duplicated identity.

use std::time::Duration;

use storage::{Config, Exclusion, Store, StoreError, Timing};
use tokio::time::{Instant, sleep, timeout};

use super::net::{Members, WAIT_TIMEOUT, put, put_until_acknowledged, value};

/// Counts the requests sent to a failing member in three seconds, and checks that the others keep working.
async fn requests_in_three_seconds(members: &Members, bad: u64) -> u64 {
    let good = members.store(bad % 3 + 1);
    let before = members.net.asked(bad);
    let until = Instant::now() + Duration::from_secs(3);
    let mut written = 0;
    while Instant::now() < until {
        put_until_acknowledged(&good, "key", &written.to_string()).await;
        written += 1;
    }
    assert!(written > 10, "{written} writes in three seconds");
    members.net.asked(bad) - before
}

/// Without back-off the Raft core would retry thousands of times per second.
#[tokio::test]
async fn backs_off_from_a_failing_member() {
    let members = Members::with(3, Timing::default()).await;
    let bad = members.leader().await % 3 + 1;
    members.net.answer_instead(bad, None);
    let asked = requests_in_three_seconds(&members, bad).await;
    members.net.answer_instead(bad, Some(b"HTTP/1.1 400 Bad Request".as_slice().into()));
    let garbage = requests_in_three_seconds(&members, bad).await;
    println!("asked {asked} and {garbage} times in three seconds");
    // Three retries and two heartbeats per second, plus the first fast retries.
    assert!(asked < 40 && garbage < 40, "asked {asked} and {garbage} times");
    members.net.answer_again(bad);
    members.agree().await;
}

/// If a copy of a member's directory is also started, one of the two is rejected and the cluster keeps working.
#[tokio::test]
async fn rejects_one_of_two_members_with_the_same_identity() {
    let mut members = Members::of(3).await;
    let leader = members.leader().await;
    let doubled = leader % 3 + 1;
    put_until_acknowledged(&members.store(leader), "before", "x").await;
    members.kill(doubled);
    let copy = tempfile::tempdir().unwrap();
    let dir = copy.path().join("db");
    let copied = std::process::Command::new("cp").arg("-a").arg(members.dir(doubled)).arg(&dir).status().unwrap();
    assert!(copied.success());
    members.start(doubled).await;
    // It must send a request, so that the others record its session.
    put_until_acknowledged(&members.store(doubled), "known", "x").await;
    let transport = Some(members.wire(doubled));
    let config = Config { transport, timing: super::net::timing(), ..Config::new(&dir, doubled) };
    let twin = Store::open(config).await.unwrap();
    assert_eq!(timeout(WAIT_TIMEOUT, twin.excluded()).await.unwrap(), Exclusion::Twin);
    let refused = twin.txn(put("key", "twin")).await;
    assert!(matches!(refused, Err(StoreError::Excluded(Exclusion::Twin))), "{refused:?}");
    put_until_acknowledged(&members.store(doubled), "after", "x").await;
    members.agree().await;
    assert_eq!(value(&members.store(leader), "key"), None);
}

/// A member's data is useless without its certificate.
#[tokio::test]
async fn rejects_member_with_another_members_certificate() {
    let mut members = Members::of(3).await;
    let leader = members.leader().await;
    let (claimed, own) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    members.kill(claimed);
    members.certificates.insert(claimed, own);
    let stray = members.start(claimed).await;
    put_until_acknowledged(&members.store(leader), "before", "x").await;
    // Wait until it knows the leader, so that it has somewhere to send requests.
    members.wait("the others are heard", |_| value(&stray, "before")).await;
    assert!(stray.txn(put("key", "stray")).await.is_err());
    assert_eq!(value(&members.store(leader), "key"), None);
    drop(stray);
    members.kill(claimed);
    members.certificates.clear();
    put_until_acknowledged(&members.start(claimed).await, "key", "itself").await;
}

/// Fills a member's disk, and writes until its preallocated space is used up too.
async fn fill(members: &Members, id: u64) {
    members.disk(id).set_full(true);
    let store = members.store(id % 3 + 1);
    for number in 0..4 {
        drop(store.txn(put(format!("filling {id} {number}"), vec![b'x'; 60_000])).await);
    }
}

#[tokio::test(start_paused = true)]
async fn leader_with_full_disk_transfers_leadership() {
    let members = Members::in_memory(3, Timing::default()).await;
    let leader = members.leader().await;
    let full = members.store(leader);
    put_until_acknowledged(&full, "before", "x").await;
    fill(&members, leader).await;
    // Writes through the full member work too, because it forwards them.
    put_until_acknowledged(&full, "after", "y").await;
    assert_ne!(members.leader().await, leader);
    // It can still serve the data that it has.
    let read = full.range(&storage::RangeRequest::key("before")).unwrap();
    assert_eq!(read.kvs.len(), 1);
    members.disk(leader).set_full(false);
    put_until_acknowledged(&members.store(leader % 3 + 1), "again", "z").await;
    members.agree().await;
}

#[tokio::test(start_paused = true)]
async fn follower_reports_its_full_disk_until_space_is_freed() {
    let members = Members::in_memory(3, Timing::default()).await;
    let leader = members.leader().await;
    let id = leader % 3 + 1;
    let full = members.store(id);
    // In the second round the leader purges its log, so the follower needs a snapshot.
    for more_writes in [0, 20] {
        fill(&members, id).await;
        for _ in 0..more_writes {
            members.store(leader).txn(put("key", vec![b'x'; 60_000])).await.unwrap();
        }
        timeout(WAIT_TIMEOUT, full.wait_for_disk_full(true)).await.unwrap();
        for _ in 0..20 {
            let began = Instant::now();
            let read = full.read_barrier().await;
            assert!(matches!(read, Err(StoreError::DiskFull { .. })), "{read:?}");
            assert!(began.elapsed() < Duration::from_secs(1), "refused after {:?}", began.elapsed());
        }
        assert!(!members.store(leader).is_disk_full());
        members.disk(id).set_full(false);
        timeout(Duration::from_secs(3), full.wait_for_disk_full(false)).await.unwrap();
        full.read_barrier().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn single_member_detects_free_space_without_a_write() {
    let members = Members::in_memory(1, Timing::default()).await;
    let store = members.store(1);
    members.disk(1).set_full(true);
    while store.txn(put("key", vec![b'x'; 60_000])).await.is_ok() {}
    sleep(Duration::from_secs(10)).await;
    assert!(store.is_disk_full());
    members.disk(1).set_full(false);
    timeout(Duration::from_secs(1), store.wait_for_disk_full(false)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn writes_fail_fast_while_quorum_is_full_and_then_resume() {
    let members = Members::in_memory(3, Timing::default()).await;
    let leader = members.leader().await;
    let store = members.store(leader);
    put_until_acknowledged(&store, "before", "x").await;
    for id in (1..=3).filter(|id| *id != leader) {
        fill(&members, id).await;
    }
    let refused = timeout(WAIT_TIMEOUT, async {
        loop {
            if let Err(error @ StoreError::DiskFull { .. }) = store.txn(put("key", vec![b'x'; 60_000])).await {
                return error;
            }
        }
    });
    let error = refused.await.expect("a clear error");
    assert!(error.to_string().contains("read-only"), "{error}");
    let began = Instant::now();
    let again = store.txn(put("key", "x")).await;
    assert!(matches!(again, Err(StoreError::DiskFull { .. })), "{again:?}");
    assert!(began.elapsed() < Duration::from_secs(1), "refused after {:?}", began.elapsed());
    assert!(timeout(WAIT_TIMEOUT, store.read_barrier()).await.unwrap().is_ok(), "reads go on");
    (1..=3).for_each(|id| members.disk(id).set_full(false));
    let freed = Instant::now();
    let resumed = timeout(WAIT_TIMEOUT, async {
        while store.txn(put("key", "resumed")).await.is_err() {
            sleep(Duration::from_millis(10)).await;
        }
    });
    resumed.await.expect("writes go on by themselves");
    assert!(freed.elapsed() < Duration::from_secs(3), "resumed after {:?}", freed.elapsed());
    members.agree().await;
}

/// An SD card can take seconds to flush.
#[tokio::test(start_paused = true)]
async fn disks_that_flush_for_three_seconds_cause_no_elections() {
    let members = Members::in_memory(3, Timing::default()).await;
    let leader = members.leader().await;
    put_until_acknowledged(&members.store(1), "before", "x").await;
    let term = members.store(leader).status().term;
    for (leads, others) in [(3000, 0), (0, 3000), (3000, 3000), (1000, 2000)] {
        for id in 1..=3 {
            let slow = if id == leader { leads } else { others };
            members.disk(id).set_slow(Duration::from_millis(slow));
        }
        let until = Instant::now() + Duration::from_secs(60);
        let mut written = 0;
        while Instant::now() < until {
            let through = members.store(written % 3 + 1);
            put_until_acknowledged(&through, "key", &written.to_string()).await;
            timeout(WAIT_TIMEOUT, through.read_barrier()).await.unwrap().unwrap();
            written += 1;
        }
        let now = members.store(leader).status();
        assert_eq!((now.leader, now.term), (Some(leader), term), "flushes of {leads} and {others} ms");
        println!("flushes of {leads} ms at the leader and {others} ms elsewhere: {written} writes in a minute");
        assert!(written >= 5, "{written}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_request_of_many_clients_fails_on_disks_that_flush_for_two_seconds() {
    let members = Members::in_memory(3, Timing::default()).await;
    members.leader().await;
    (1..=3).for_each(|id| members.disk(id).set_slow(Duration::from_secs(2)));
    put_until_acknowledged(&members.store(1), "before", "x").await;
    let mut clients = tokio::task::JoinSet::new();
    for client in 0..30 {
        let store = members.store(client % 3 + 1);
        clients.spawn(async move {
            sleep(Duration::from_millis(client * 170)).await;
            for round in 0..10 {
                let began = Instant::now();
                store.txn(put("key", round.to_string())).await.unwrap();
                assert!(began.elapsed() < Duration::from_secs(12), "{:?}", began.elapsed());
                store.read_barrier().await.unwrap();
            }
        });
    }
    clients.join_all().await;
}

#[tokio::test(start_paused = true)]
async fn members_with_slow_disks_elect_a_leader() {
    let members = Members::in_memory(3, Timing::default()).await;
    let leader = members.leader().await;
    put_until_acknowledged(&members.store(leader), "before", "x").await;
    (1..=3).for_each(|id| members.disk(id).set_slow(Duration::from_secs(3)));
    members.kill(leader);
    let killed = Instant::now();
    put_until_acknowledged(&members.store(leader % 3 + 1), "after", "y").await;
    println!("with flushes of 3 s the next write came after {:?}", killed.elapsed());
    assert!(killed.elapsed() < Duration::from_secs(30), "{:?}", killed.elapsed());
}

/// A leader whose disk hangs must be treated as failed.
#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_is_replaced() {
    let members = Members::in_memory(3, Timing::default()).await;
    let leader = members.leader().await;
    put_until_acknowledged(&members.store(leader), "before", "x").await;
    members.disk(leader).set_slow(Duration::from_secs(100_000));
    let hung = members.store(leader);
    let hanging = tokio::spawn(async move { hung.txn(put("key", "hung")).await });
    sleep(Duration::from_millis(100)).await;
    let began = Instant::now();
    put_until_acknowledged(&members.store(leader % 3 + 1), "after", "y").await;
    println!("the disk of the leader hangs; next write after {:?}", began.elapsed());
    assert!(began.elapsed() < Duration::from_secs(40), "{:?}", began.elapsed());
    hanging.abort();
}
