//! Partitions in which connections can be opened in one direction only. The simulation covers more cases.

use std::time::Duration;

use storage::{MemberId, Timing};
use tokio::time::{Instant, sleep};

use super::net::{Faults, Members, put, put_until_acknowledged};

/// Long enough for many elections.
const OBSERVATION: Duration = Duration::from_secs(60);

/// A cluster of three, its leader and its followers.
async fn three() -> (Members, MemberId, [MemberId; 2]) {
    let members = Members::in_memory(3, Timing::default()).await;
    members.net.faults(Faults { delay: 4, ..Faults::default() });
    let leader = members.leader().await;
    members.agree().await;
    (members, leader, [leader % 3 + 1, (leader + 1) % 3 + 1])
}

fn leadership(members: &Members, id: MemberId) -> (Option<MemberId>, u64) {
    let status = members.store(id).status();
    (status.leader, status.term)
}

#[tokio::test(start_paused = true)]
async fn leader_that_cannot_be_dialled_steps_down_and_is_not_elected_again() {
    for (packets_are_lost, leader_writes) in [(false, false), (true, false), (false, true), (true, true)] {
        let (members, old, followers) = three().await;
        members.net.lose_what_is_cut(packets_are_lost);
        (1..=3).for_each(|id| members.disk(id).set_slow(Duration::from_millis(10)));
        let store = members.store(old);
        let load = tokio::spawn(async move { while leader_writes && store.txn(put("load", "x")).await.is_ok() {} });
        followers.iter().for_each(|id| members.net.block_dialing(*id, old));
        let began = Instant::now();
        members.wait("a new leader", |members| followers.into_iter().find(|id| members.store(*id).is_leader())).await;
        for id in followers {
            put_until_acknowledged(&members.store(id), "key", "value").await;
        }
        println!("packets lost: {packets_are_lost}, load: {leader_writes}; writes resume after {:?}", began.elapsed());
        assert!(began.elapsed() < Duration::from_secs(12), "{:?}", began.elapsed());
        load.abort();
        let elected = leadership(&members, followers[0]);
        sleep(OBSERVATION).await;
        assert!(!members.store(old).is_leader());
        assert_eq!(leadership(&members, followers[0]), elected);
        members.net.heal();
        put_until_acknowledged(&members.store(old), "key", "healed").await;
        assert_eq!(leadership(&members, old), elected);
    }
}

#[tokio::test(start_paused = true)]
async fn one_follower_that_cannot_dial_the_leader_causes_no_election() {
    let (members, leader, [blocked, healthy]) = three().await;
    let before = leadership(&members, leader);
    members.net.faults(Faults { lose_request: 5, lose_answer: 5, delay: 100, ..Faults::default() });
    members.net.block_dialing(blocked, leader);
    sleep(OBSERVATION * 5).await;
    put_until_acknowledged(&members.store(healthy), "key", "value").await;
    assert_eq!(leadership(&members, leader), before);
    assert_eq!(members.store(blocked).reachable_leader(), None);
    assert_eq!(members.store(healthy).reachable_leader(), Some(leader));
}

/// A leader that serves only its own clients is better than no leader.
#[tokio::test(start_paused = true)]
async fn member_that_cannot_be_dialled_leads_if_no_other_can() {
    let (members, leader, [undialable, other]) = three().await;
    members.net.block_dialing(other, undialable);
    members.kill(leader);
    put_until_acknowledged(&members.store(undialable), "key", "value").await;
    let elected = leadership(&members, other);
    sleep(OBSERVATION).await;
    assert_eq!((elected.0, leadership(&members, other)), (Some(undialable), elected));
}

/// Without the old leader, the followers could not commit anything.
#[tokio::test(start_paused = true)]
async fn follower_with_a_full_disk_does_not_help_to_replace_the_leader() {
    let (members, leader, [full, other]) = three().await;
    members.disk(full).set_full(true);
    while !members.store(full).is_disk_full() {
        members.store(leader).txn(put("key", vec![b'x'; 60_000])).await.unwrap();
    }
    let before = leadership(&members, leader);
    [full, other].iter().for_each(|id| members.net.block_dialing(*id, leader));
    sleep(OBSERVATION).await;
    members.store(leader).txn(put("key", "value")).await.unwrap();
    assert_eq!(leadership(&members, leader), before);
}
