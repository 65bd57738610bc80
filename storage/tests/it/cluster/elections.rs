//! Leader election, failover time and leadership transfer.

use std::time::Duration;

use storage::{MemberError, StoreError, Timing};
use tokio::time::{Instant, sleep_until, timeout};

use super::net::{Faults, Members, WAIT_TIMEOUT, all, put, put_until_acknowledged, value};

#[tokio::test(start_paused = true)]
async fn fails_over_within_three_seconds_with_default_timing() {
    let members = Members::in_memory(3, Timing::default()).await;
    members.net.faults(Faults { delay: 4, ..Faults::default() });
    let leader = members.leader().await;
    let other = members.ids().into_iter().find(|id| *id != leader).unwrap();
    put_until_acknowledged(&members.store(other), "before", "x").await;
    members.kill(leader);
    let killed = Instant::now();
    put_until_acknowledged(&members.store(other), "after", "y").await;
    let took = killed.elapsed();
    println!("leader killed; next write acknowledged after {took:?}");
    assert!(took <= Duration::from_secs(3), "{took:?}");
    assert_eq!(value(&members.store(other), "before").as_deref(), Some("x"));
}

#[tokio::test(start_paused = true)]
async fn graceful_leader_shutdown_causes_no_delay() {
    let members = Members::in_memory(3, Timing::default()).await;
    members.net.faults(Faults { delay: 4, ..Faults::default() });
    let leader = members.leader().await;
    let other = members.store(leader % 3 + 1);
    put_until_acknowledged(&other, "before", "x").await;
    let began = Instant::now();
    members.store(leader).shutdown().await;
    put_until_acknowledged(&other, "after", "y").await;
    let took = began.elapsed();
    println!("leader stopped; next write acknowledged after {took:?}");
    assert!(took < Timing::default().election.0, "{took:?}");
}

#[tokio::test]
async fn any_member_recovers_after_being_killed() {
    let mut members = Members::of(3).await;
    for round in 0..2 {
        for id in 1..=3 {
            members.kill(id);
            let other = members.store(id % 3 + 1);
            put_until_acknowledged(&other, "key", &format!("{round}-{id}")).await;
            members.start(id).await;
            let back = members.store(id);
            timeout(WAIT_TIMEOUT, back.read_barrier()).await.unwrap().unwrap();
            assert_eq!(value(&back, "key"), Some(format!("{round}-{id}")));
        }
    }
    members.agree().await;
}

#[tokio::test]
async fn no_write_is_lost_when_all_members_are_killed() {
    let mut members = Members::of(3).await;
    let mut last = 0;
    for round in 0..3 {
        for n in 0..30 {
            last = put_until_acknowledged(&members.store(n % 3 + 1), &format!("k{round}-{n}"), "v").await;
        }
        (1..=3).for_each(|id| members.kill(id));
        for id in 1..=3 {
            members.start(id).await;
        }
        for store in members.stores() {
            let read = timeout(WAIT_TIMEOUT, store.read_barrier()).await.unwrap();
            assert!(read.as_ref().is_ok_and(|read| *read >= last), "{read:?} {:#?}", members.statuses());
            assert!((0..30).all(|n| value(&store, &format!("k{round}-{n}")).is_some()));
        }
    }
}

#[tokio::test]
async fn partitioned_leader_serves_no_writes_or_stale_reads() {
    let members = Members::of(3).await;
    let old = members.leader().await;
    put_until_acknowledged(&members.store(old), "key", "before").await;
    members.net.isolate(old, &members.ids());
    let (cut_off, other) = (members.store(old), members.store(old % 3 + 1));
    let stale = tokio::spawn(async move { (cut_off.txn(put("key", "lost")).await, cut_off.read_barrier().await) });
    put_until_acknowledged(&other, "key", "after").await;
    let (written, read) = stale.await.unwrap();
    assert!(matches!(written, Err(StoreError::NoLeader | StoreError::Unknown)), "{written:?}");
    assert!(matches!(read, Err(StoreError::NoLeader)), "{read:?}");
    members.net.heal();
    let back = members.store(old);
    timeout(WAIT_TIMEOUT, async { while back.read_barrier().await.is_err() {} }).await.unwrap();
    assert_eq!(value(&back, "key").as_deref(), Some("after"));
    members.agree().await;
}

#[tokio::test]
async fn rejoining_member_does_not_disrupt_the_leader() {
    let members = Members::of(3).await;
    let leader = members.leader().await;
    let cut_off = leader % 3 + 1;
    let term = members.store(leader).status().term;
    members.net.isolate(cut_off, &members.ids());
    // Wait for several election timeouts.
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(3) {
        put_until_acknowledged(&members.store(leader), "key", "value").await;
    }
    members.net.heal();
    members.agree().await;
    assert_eq!((members.leader().await, members.store(leader).status().term), (leader, term));
}

#[tokio::test]
async fn one_way_partition_does_not_stop_the_cluster() {
    let members = Members::of(3).await;
    let leader = members.leader().await;
    // The leader can receive but not send.
    (1..=3).filter(|id| *id != leader).for_each(|id| members.net.cut_one_way(leader, id));
    put_until_acknowledged(&members.store(leader % 3 + 1), "key", "value").await;
    members.net.heal();
    members.agree().await;
}

#[tokio::test]
async fn leadership_transfer_succeeds_and_is_reported() {
    let members = Members::of(3).await;
    let mut changes = members.store(1).leader_changes();
    let first = members.leader().await;
    assert!(changes.next().await.is_some(), "the leader at the start");
    let mut leader = first;
    for _ in 0..4 {
        let heir = leader % 3 + 1;
        members.store(first).transfer_leader(heir).await.unwrap();
        put_until_acknowledged(&members.store(first), "key", "value").await;
        leader = members.leader().await;
        assert_eq!(leader, heir);
    }
    let seen = timeout(WAIT_TIMEOUT, async { while changes.next().await != Some(Some(leader)) {} });
    seen.await.expect("the new leader is told");
    let unknown = members.store(1).transfer_leader(99).await;
    assert_eq!(unknown, Err(MemberError::NotFound(99)));
}

#[tokio::test]
async fn leadership_transfer_succeeds_with_slow_disks() {
    for flush in [30, 120, 400] {
        let members = Members::in_memory(3, Timing::default()).await;
        let leader = members.leader().await;
        (1..=3).for_each(|id| members.disk(id).set_slow(Duration::from_millis(flush)));
        let heir = leader % 3 + 1;
        let begun = Instant::now();
        let handed = members.store(leader).transfer_leader(heir).await;
        println!("flushes of {flush} ms: handed over after {:?}: {handed:?}", begun.elapsed());
        handed.unwrap();
        assert_eq!(members.leader().await, heir);
    }
}

/// With more than three voters the successor needs votes from followers, which at first honour the old leader's lease
/// and may have longer logs.
#[tokio::test(start_paused = true)]
async fn leadership_transfer_among_four_voters_under_load() {
    let members = Members::in_memory(4, Timing::default()).await;
    (1..=4).for_each(|id| members.disk(id).set_slow(Duration::from_millis(20)));
    members.net.faults(Faults { delay: 30, ..Faults::default() });
    for round in 0..40 {
        let leader = members.leader().await;
        let (store, heir) = (members.store(leader), leader % 4 + 1);
        put_until_acknowledged(&store, "key", "before").await;
        sleep_until(Instant::now() + Duration::from_millis(round * 7)).await;
        let begun = Instant::now();
        let (_, handed) = tokio::join!(put_until_acknowledged(&store, "key", "meanwhile"), async {
            sleep_until(Instant::now() + Duration::from_millis(round % 4 * 5)).await;
            store.transfer_leader(heir).await
        });
        assert_eq!(handed, Ok(()), "round {round}");
        assert!(begun.elapsed() < Timing::default().election.0, "round {round}: {:?}", begun.elapsed());
    }
}

#[tokio::test]
async fn tolerates_loss_duplication_and_delay() {
    let members = Members::of(3).await;
    members.net.faults(Faults { lose_request: 4, lose_answer: 4, repeat: 20, delay: 15 });
    let mut writers = Vec::new();
    for id in 1..=3 {
        let store = members.store(id);
        writers.push(tokio::spawn(async move {
            let mut acknowledged = Vec::new();
            for n in 0..60 {
                let key = format!("{id}-{n}");
                match store.txn(put(key.clone(), "v")).await {
                    Ok(_) => acknowledged.push(key),
                    Err(StoreError::Unknown | StoreError::NoLeader) => {}
                    Err(error) => unreachable!("{error}"),
                }
            }
            acknowledged
        }));
    }
    let mut acknowledged = Vec::new();
    for writer in writers {
        acknowledged.extend(timeout(WAIT_TIMEOUT * 2, writer).await.unwrap().unwrap());
    }
    members.net.faults(Faults::default());
    members.agree().await;
    for store in members.stores() {
        assert!(acknowledged.iter().all(|key| value(&store, key).is_some()));
        let twice: Vec<_> = all(&store).into_iter().filter(|kv| kv.version != 1).collect();
        assert!(twice.is_empty(), "these ran twice: {twice:?}");
    }
    assert!(acknowledged.len() > 90, "only {} of 180 were acknowledged", acknowledged.len());
}
