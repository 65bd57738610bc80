//! Witnesses: voters that keep the log, but cannot read it.
//!
//! A leader encrypts each entry that it sends to a witness, and sends it snapshots without any keys. A witness therefore
//! has an empty state. It still counts toward the quorum, so it may be the only live member that has a committed entry.
//! It then wins the election, sends the encrypted entries to a full member, and transfers leadership to that member.
//! It never serves a request or creates an entry with commands.

use bytes::Bytes;
use openraft::raft::AppendEntriesResponse;
use openraft::{Entry, EntryPayload, LogId, SnapshotMeta, Vote};

use crate::command::{Batch, Command};
use crate::member_types::{ClusterId, Member, MemberId};
use crate::mvcc::Mvcc;
use crate::proposal::Proposal;
use crate::raft::{self, Types};
use crate::rpc::{Change, Request, Response};
use crate::snapshot::{self, Blocks, Meta};
use crate::transport::Transport;

/// A member is a witness if its name has this prefix. Transports authenticate the name, and so the role too.
pub const WITNESS_PREFIX: &str = "witness:";

/// A witness writes this many snapshots per retained log. They are tiny, and bound the entries that a restart reads.
pub(crate) const SNAPSHOTS_PER_LOG: u64 = 64;

/// The most by which one message of a witness may increase the term. Otherwise it could exhaust the terms.
const MAX_TERM_STEP: u64 = 1 << 20;

impl Member {
    /// The member name of a witness. It includes the ID, so that the credentials of a removed witness are not valid for
    /// a later one on the same host.
    pub fn witness_name(host: &str, id: MemberId) -> String {
        format!("{WITNESS_PREFIX}{host}:{id:016x}")
    }

    pub fn is_witness(&self) -> bool {
        self.name.starts_with(WITNESS_PREFIX)
    }

    /// The name of the member's host.
    pub fn host_name(&self) -> &str {
        self.name.strip_prefix(WITNESS_PREFIX).and_then(|rest| rest.split(':').next()).unwrap_or(&self.name)
    }
}

/// The start of each plaintext. A restored cluster has the same key, and may use a log ID again.
fn header(cluster: ClusterId) -> Vec<u8> {
    [cluster.id.to_le_bytes(), cluster.generation.to_le_bytes()].concat()
}

/// Encrypts the entries that have commands. The log ID is encrypted too, so an entry is valid only at its position.
pub(crate) fn encrypt(transport: &dyn Transport, cluster: ClusterId, entries: &mut [Entry<Types>]) -> Option<()> {
    for entry in entries {
        let EntryPayload::Normal(proposal) = &entry.payload else { continue };
        let (synced, mut plaintext) = (proposal.batch().synced, header(cluster));
        raft::encode_into(entry, &mut plaintext).ok()?;
        let commands = vec![Command::Encrypted(transport.encrypt(&plaintext)?.into())];
        entry.payload = EntryPayload::Normal(Proposal::from_batch(Batch { synced, commands }));
    }
    Some(())
}

/// Reverses [`encrypt`]. Fails if an entry has commands that no full member encrypted for that position. A witness could
/// forge a membership entry, so it is replaced with the recipient's own copy from `local`, which must exist.
pub(crate) fn decrypt(
    transport: &dyn Transport,
    cluster: ClusterId,
    entries: &mut [Entry<Types>],
    local: impl Fn(LogId<u64>) -> Option<Entry<Types>>,
) -> Option<()> {
    for entry in entries {
        let original = match &entry.payload {
            EntryPayload::Blank => continue,
            EntryPayload::Membership(_) => local(entry.log_id)?,
            EntryPayload::Normal(proposal) => {
                let [Command::Encrypted(encrypted)] = &proposal.batch().commands[..] else { return None };
                raft::decode(transport.decrypt(encrypted)?.strip_prefix(&*header(cluster))?).ok()?
            }
        };
        *entry = Some(original).filter(|original| original.log_id == entry.log_id)?;
    }
    Some(())
}

/// A snapshot file with the position and membership of `meta`, and without keys or leases.
pub(crate) fn empty_snapshot(cluster_id: u64, meta: &SnapshotMeta<u64, Member>) -> std::io::Result<Bytes> {
    let empty = Mvcc::default();
    let meta = Meta {
        cluster_id,
        last: meta.last_log_id,
        membership: meta.last_membership.clone(),
        revision: empty.revision(),
        compacted: empty.compacted(),
        leases: Vec::new(),
    };
    let mut file = Vec::new();
    snapshot::write_head(&mut file, snapshot::MAGIC, &meta)?;
    Blocks::new(&mut file).finish()?;
    Ok(file.into())
}

fn is_plausible(vote: &Vote<u64>, term: u64) -> bool {
    vote.leader_id.term <= term.saturating_add(MAX_TERM_STEP)
}

/// Whether a witness may send this response to a member that is in `term`.
pub(crate) fn may_respond(response: &Response, term: u64) -> bool {
    match response {
        Response::Vote(response) => is_plausible(&response.vote, term),
        Response::Append(AppendEntriesResponse::HigherVote(vote))
        | Response::Have { vote, .. }
        | Response::Installed(vote) => is_plausible(vote, term),
        _ => true,
    }
}

/// Whether the witness `from` may send this request to a member that is in `term`. `known` is its entry in that member's
/// membership. A removed witness still has its certificate, so a witness without an entry can only learn of its removal.
pub(crate) fn may_send(from: MemberId, known: Option<&Member>, term: u64, request: &Request) -> bool {
    let Some(known) = known else { return matches!(request, Request::PreVote { .. }) };
    match request {
        Request::Vote(request) => is_plausible(&request.vote, term),
        Request::Append(request) => is_plausible(&request.vote, term),
        Request::PreVote { .. }
        | Request::Alive { .. }
        | Request::TakeOver
        | Request::Describe
        | Request::ReadIndex => true,
        // This command changes nothing. It completes the recovery from log corruption.
        Request::Forward(forward) => forward.commands == [Command::Skip(0)],
        Request::Change(Change::Promote(id)) => *id == from,
        Request::Change(Change::Update { id, member }) => *id == from && member.name == known.name,
        Request::Change(_)
        | Request::Offer(_)
        | Request::Chunk { .. }
        | Request::Install { .. }
        | Request::KeepAlive { .. }
        | Request::TimeLeft { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use openraft::CommittedLeaderId;

    use super::*;
    use crate::rpc::Forward;
    use crate::transport::{Answer, TransportError};
    use crate::types::{Op, Txn};

    /// Reverses the bytes and appends a marker.
    #[derive(Debug)]
    struct Cipher;

    impl Transport for Cipher {
        fn call<'a>(&'a self, _: MemberId, _: &'a Member, _: Bytes, _: Duration) -> Answer<'a> {
            Box::pin(std::future::ready(Err(TransportError::Unreachable)))
        }

        fn encrypt(&self, entry: &[u8]) -> Option<Vec<u8>> {
            Some(entry.iter().rev().chain(b"tag").copied().collect())
        }

        fn decrypt(&self, encrypted: &[u8]) -> Option<Vec<u8>> {
            Some(encrypted.strip_suffix(b"tag")?.iter().rev().copied().collect())
        }
    }

    fn put() -> Command {
        Command::Txn(Txn { success: vec![Op::put("key", "password")], ..Txn::default() })
    }

    fn entry(index: u64) -> Entry<Types> {
        let payload = EntryPayload::Normal(Proposal::from_batch(Batch { synced: true, commands: vec![put()] }));
        Entry { log_id: LogId::new(CommittedLeaderId::new(2, 1), index), payload }
    }

    #[test]
    fn decrypts_only_entries_that_were_encrypted_for_their_position() {
        let mut encrypted = [entry(5)];
        let cluster = ClusterId { id: 7, generation: 1 };
        let decrypt_in = |cluster, entries: &mut [Entry<Types>]| decrypt(&Cipher, cluster, entries, |_| None);
        encrypt(&Cipher, cluster, &mut encrypted).unwrap();
        let stored = raft::encode(&encrypted[0]).unwrap();
        assert!(!stored.windows(8).any(|bytes| bytes == b"password"));

        let mut relayed = [raft::decode(&stored).unwrap()];
        assert_eq!(decrypt_in(ClusterId { generation: 2, ..cluster }, &mut relayed), None, "it predates a restore");
        decrypt_in(cluster, &mut relayed).unwrap();
        assert_eq!(raft::encode(&relayed[0]).unwrap(), raft::encode(&entry(5)).unwrap());

        let mut moved = [Entry { log_id: entry(6).log_id, ..raft::decode(&stored).unwrap() }];
        assert_eq!(decrypt_in(cluster, &mut moved), None);
        assert_eq!(decrypt_in(cluster, &mut [entry(5)]), None, "the witness wrote this entry itself");
    }

    #[test]
    fn never_takes_a_membership_from_a_witness() {
        let cluster = ClusterId { id: 7, generation: 1 };
        let membership = |voter| {
            let payload = EntryPayload::Membership(openraft::Membership::new(vec![[voter].into()], ()));
            Entry::<Types> { payload, ..entry(5) }
        };
        let mut forged = [membership(3)];
        assert_eq!(decrypt(&Cipher, cluster, &mut forged, |_| None), None);
        assert_eq!(decrypt(&Cipher, cluster, &mut forged, |_| Some(entry(4))), None);
        decrypt(&Cipher, cluster, &mut forged, |_| Some(membership(1))).unwrap();
        assert_eq!(raft::encode(&forged[0]).unwrap(), raft::encode(&membership(1)).unwrap());
    }

    #[test]
    fn a_witness_cannot_exhaust_the_terms() {
        let witness = Member { name: Member::witness_name("w", 3), addresses: Vec::new() };
        assert_eq!(witness.host_name(), "w");
        for (term, allowed) in [(11, true), (u64::MAX / 4, false)] {
            let vote = Vote::new(term, 3);
            let request = Request::Vote(openraft::raft::VoteRequest { vote, last_log_id: None });
            assert_eq!(may_send(3, Some(&witness), 10, &request), allowed);
            assert_eq!(may_respond(&Response::Append(AppendEntriesResponse::HigherVote(vote)), 10), allowed);
        }
    }

    #[test]
    fn a_witness_cannot_read_write_or_change_other_members() {
        let named = |name: &str| Member { name: name.to_owned(), addresses: vec!["a".to_owned()] };
        let witness = named("witness:w");
        let allowed = |request| may_send(3, Some(&witness), 1, &request);
        let forward = |commands| Request::Forward(Forward { term: 1, session: 1, sequence: 1, commands });
        assert!(allowed(forward(vec![Command::Skip(0)])));
        assert!(!allowed(forward(vec![put()])) && !allowed(forward(vec![Command::Skip(0), put()])));
        assert!(allowed(Request::Change(Change::Update { id: 3, member: witness.clone() })));
        assert!(!allowed(Request::Change(Change::Update { id: 3, member: named("w") })));
        assert!(!allowed(Request::Change(Change::Update { id: 1, member: witness.clone() })));
        assert!(!allowed(Request::Change(Change::Add { id: 4, member: named("x") })));
        assert!(!allowed(Request::Change(Change::Remove(1))) && !allowed(Request::Install { crc: 0 }));
        assert!(may_send(3, None, 1, &Request::PreVote { last: None }) && !may_send(3, None, 1, &Request::TakeOver));
    }
}
