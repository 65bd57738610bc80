//! Two members and a witness, which votes but has no data.

use std::path::Path;

use storage::{MemberError, RangeRequest, StoreError, Txn};

use super::net::{Members, WITNESS, all, put, put_until_acknowledged, timing, value};
use super::snapshots::outgrow_all_logs;

const SECRET: &str = "a password that the witness must not see";

async fn two_members() -> Members {
    let mut members = Members::with_small_files(timing()).await;
    members.join(2).await;
    members
}

fn contains_secret(path: &Path) -> bool {
    if path.is_dir() {
        return path.read_dir().unwrap().any(|entry| contains_secret(&entry.unwrap().path()));
    }
    // Log files are renamed and removed in the background.
    std::fs::read(path).is_ok_and(|file| file.windows(SECRET.len()).any(|bytes| bytes == SECRET.as_bytes()))
}

#[tokio::test]
async fn receives_no_data_in_entries_or_snapshots() {
    let mut members = two_members().await;
    put_until_acknowledged(&members.store(1), "before", SECRET).await;
    outgrow_all_logs(&members, &members.store(1), &[1, 2]).await;
    members.join(WITNESS).await;
    put_until_acknowledged(&members.store(1), "after", SECRET).await;
    let last = members.store(1).status().applied;
    members.wait("the witness's log", |members| (members.store(WITNESS).status().applied >= last).then_some(())).await;

    assert!((1..4096).contains(&members.net.carried(WITNESS)), "it got a snapshot, without keys");
    assert_eq!(all(&members.store(WITNESS)), []);
    assert!(contains_secret(&members.dir(1)) && !contains_secret(&members.dir(WITNESS)));
}

#[tokio::test]
async fn passes_on_entries_that_only_it_has_and_then_steps_down() {
    let mut members = two_members().await;
    members.join(WITNESS).await;
    members.kill(2);
    put_until_acknowledged(&members.store(1), "key", SECRET).await;
    members.kill(1);

    let survivor = members.start(2).await;
    put_until_acknowledged(&survivor, "later", "written").await;
    assert_eq!(value(&survivor, "key").as_deref(), Some(SECRET));
    assert!(survivor.is_leader() && !members.store(WITNESS).is_leader());
    assert!(!contains_secret(&members.dir(WITNESS)));
}

#[tokio::test]
async fn a_member_older_than_the_log_waits_for_the_other_member() {
    let mut members = two_members().await;
    members.join(WITNESS).await;
    members.kill(2);
    put_until_acknowledged(&members.store(1), "key", SECRET).await;
    outgrow_all_logs(&members, &members.store(1), &[WITNESS]).await;
    members.kill(1);

    let outdated = members.start(2).await;
    members.wait("the witness's election", |members| members.store(WITNESS).is_leader().then_some(())).await;
    assert!(matches!(outdated.txn(put("lost", "")).await, Err(StoreError::NoLeader)));
    assert_eq!((outdated.reachable_leader(), members.net.carried(2)), (None, 0));

    members.start(1).await;
    put_until_acknowledged(&outdated, "later", "written").await;
    outdated.read_barrier().await.unwrap();
    assert_eq!(value(&outdated, "key").as_deref(), Some(SECRET));
}

#[tokio::test]
async fn is_never_chosen_to_lead_and_cannot_use_the_store() {
    let mut members = two_members().await;
    members.join(WITNESS).await;
    let (server, witness) = (members.store(1), members.store(WITNESS));
    put_until_acknowledged(&server, "key", SECRET).await;
    assert_eq!(server.transfer_leader(WITNESS).await, Err(MemberError::NotAVoter(WITNESS)));

    let mut read_and_write = Txn { success: vec![storage::Op::Range(RangeRequest::key("key"))], ..Txn::default() };
    read_and_write.success.extend(put("forged", "").success);
    assert!(matches!(witness.txn(read_and_write).await, Err(StoreError::NoLeader)));
    assert_eq!(value(&server, "forged"), None);

    server.remove_member(2).await.unwrap();
    assert_eq!(server.remove_member(1).await, Err(MemberError::LastVoter(1)));
    server.remove_member(WITNESS).await.unwrap();
    assert_eq!(witness.excluded().await, storage::Exclusion::Removed);
}
