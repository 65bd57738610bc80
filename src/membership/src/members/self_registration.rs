//! A server registers its own address in the Raft membership and promotes itself to a voter once it has caught up.
//!
//! A server whose address changed cannot be reached by the leader, and there may be no quorum without it. It therefore
//! announces its address to every server it knows and asks each for the others' addresses, until a leader can record
//! the change.

use super::bootstrap::retry_across_servers;
use super::credentials::PeerCredentials;
use super::join_api::{MemberList, MemberRow};
use super::local_state::{ClusterSettings, LocalClusterState};
use super::{MEMBERS_PATH, MemberRegistration};
use crate::https::HttpsClient;
use crate::join::client::is_final;
use crate::raft_transport::Peers;
use anyhow::{Context, bail};
use bytes::Bytes;
use client::backoff::Backoff;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{Request, header};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use storage::{Member, MemberError, MemberStatus, Role, Status, Store};
use tokio_util::sync::CancellationToken;

/// A server that has not responded for this long is reported as unreachable.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);
const FIRST_RETRY: Duration = Duration::from_millis(50);
const LAST_RETRY: Duration = Duration::from_secs(2);
/// Timeout of one attempt. The receiver may block waiting for a leader, which may be a server that has not been
/// contacted yet.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub struct SelfRegistration {
    pub store: Store,
    pub credentials: Arc<PeerCredentials>,
    pub peers: Arc<Peers>,
    /// This server's current name and addresses.
    pub me: Member,
    /// URLs of further servers to try, besides the members.
    pub hints: Vec<String>,
    pub data_dir: PathBuf,
    pub settings: ClusterSettings,
}

/// The registration of a server or a witness. The fields are those of [`SelfRegistration`].
pub struct Registrar<'a> {
    pub store: &'a Store,
    pub credentials: &'a PeerCredentials,
    pub peers: &'a Peers,
    pub me: &'a Member,
    pub hints: &'a [String],
}

/// The next step towards being a voter at the current address.
#[derive(Debug, PartialEq, Eq)]
enum RegistrationStep {
    Announce,
    Correct,
    Promote,
    Done,
}

impl SelfRegistration {
    /// Fails if this server cannot be registered, because it was renamed.
    pub fn check(&self) -> anyhow::Result<()> {
        next_step(&self.store.status(), &self.me).map(drop)
    }

    /// Runs [`SelfRegistration::register`] when an existing member starts, and logs a failure.
    pub async fn refresh_registration(self) {
        if let Err(error) = self.register().await {
            tracing::error!(
                error = format!("{error:#}"),
                "cannot update this server's entry in the cluster membership"
            );
        }
    }

    /// Waits until this server is a voter and is registered with its current address.
    pub async fn register(&self) -> anyhow::Result<()> {
        let Self { store, credentials, peers, me, hints, .. } = self;
        Registrar { store, credentials, peers, me, hints }.register().await?;
        self.save_state()
    }

    /// Saves the other servers' addresses, for rejoining without a datastore.
    pub fn save_state(&self) -> anyhow::Result<()> {
        save_state(&self.store, &self.settings, &self.data_dir)
    }

    /// Saves the other servers' addresses whenever they change, until `stop`.
    #[doc(hidden)]
    pub async fn keep_state_saved(self, stop: CancellationToken) {
        let mut changes = self.store.member_changes();
        loop {
            if let Err(error) = self.save_state() {
                tracing::warn!(error = format!("{error:#}"), "cannot save the addresses of the other servers");
            }
            if stop.run_until_cancelled(changes.changed()).await.flatten().is_none() {
                return;
            }
        }
    }
}

impl Registrar<'_> {
    /// Waits until this member is a voter and is registered with its current address.
    pub async fn register(&self) -> anyhow::Result<()> {
        let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
        let id = self.store.node_id();
        loop {
            let step = next_step(&self.store.status(), self.me)?;
            let outcome = match step {
                // The join request has added a witness already, so it only waits for the leader's entries.
                RegistrationStep::Announce if self.me.is_witness() => Err(MemberError::NotFound(id)),
                RegistrationStep::Announce => {
                    self.announce().await?;
                    Ok(())
                }
                // Without a leader the datastore would block, and the election may depend on this address change.
                RegistrationStep::Correct if self.store.reachable_leader().is_none() => self.announce_to_all().await?,
                RegistrationStep::Correct => {
                    let correcting = self.store.update_member(id, self.me.clone());
                    tokio::time::timeout(ATTEMPT_TIMEOUT, correcting).await.unwrap_or(Err(MemberError::NoLeader))
                }
                RegistrationStep::Promote => self.store.promote(id).await,
                RegistrationStep::Done => return Ok(()),
            };
            match outcome {
                Ok(()) => {
                    // The change is in the Raft log. Wait until it is applied locally.
                    drop(tokio::time::timeout(ATTEMPT_TIMEOUT, self.store.read_barrier()).await);
                    backoff.reset();
                }
                Err(error) => tracing::debug!(?step, %error, "cannot register this server as a voter yet; retrying"),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Announces this member's ID and address to the first server that responds.
    async fn announce(&self) -> anyhow::Result<()> {
        retry_across_servers(&self.servers(), |server| async move { self.announce_to(&server).await }).await
    }

    async fn announce_to(&self, server: &str) -> anyhow::Result<()> {
        let place = MemberRegistration {
            id: self.store.node_id(),
            name: self.me.name.clone(),
            addresses: self.me.addresses.clone(),
        };
        let body = Bytes::from(serde_json::to_vec(&place)?);
        self.credentials.refresh()?;
        let https = HttpsClient::new(server, self.credentials.client_tls()?);
        let request = Request::post(MEMBERS_PATH).header(header::CONTENT_TYPE, "application/json");
        https.send(request.body(body)?).await.map(drop)
    }

    /// Announces this server to all servers concurrently and learns their addresses. Returns when one has recorded the
    /// change or all have failed.
    async fn announce_to_all(&self) -> anyhow::Result<Result<(), MemberError>> {
        if let Some(own) = self.store.members().into_iter().find(|known| known.id == self.store.node_id()) {
            self.peers.moved(own.id, &own.member, &self.me.addresses);
        }
        let send_request = |server: String| async move {
            let both = async { tokio::join!(self.announce_to(&server), self.learn_addresses(&server)) };
            let (reported, learnt) =
                tokio::time::timeout(ATTEMPT_TIMEOUT, both).await.context("the server did not respond in time")?;
            reported.and(learnt)
        };
        let mut requests: FuturesUnordered<_> = self.servers().into_iter().map(send_request).collect();
        let mut refusal = None;
        while let Some(outcome) = requests.next().await {
            match outcome {
                Ok(()) => return Ok(Ok(())),
                Err(error) if is_final(&error) => refusal = Some(error),
                Err(error) => tracing::debug!(
                    error = format!("{error:#}"),
                    "cannot announce this server's address to another server"
                ),
            }
        }
        refusal.map_or(Ok(Err(MemberError::NoLeader)), Err)
    }

    /// Learns the other members' addresses from a server.
    async fn learn_addresses(&self, server: &str) -> anyhow::Result<()> {
        let https = HttpsClient::new(server, self.credentials.client_tls()?);
        let response = https.send(Request::get(format!("{MEMBERS_PATH}?here")).body(Bytes::new())?).await?;
        let list: MemberList = serde_json::from_slice(&response)?;
        let members = self.store.members();
        for known in members.iter().filter(|known| known.id != self.store.node_id()) {
            if let Some(addresses) = new_addresses(&list.members, known) {
                self.peers.moved_according_to_peer(known.id, &known.member, &addresses);
            }
        }
        Ok(())
    }

    /// The URLs of all other servers, at every known address.
    pub fn servers(&self) -> Vec<String> {
        let addresses = other_servers(self.store).flat_map(|known| self.peers.addresses(known.id, &known.member));
        let mut servers: Vec<String> = addresses.map(|address| format!("https://{address}")).collect();
        servers.extend(self.hints.iter().cloned());
        servers.retain(|server| {
            server.strip_prefix("https://").is_none_or(|own| !self.me.addresses.iter().any(|address| address == own))
        });
        servers.sort();
        servers.dedup();
        servers
    }
}

/// The other members that have an API server.
fn other_servers(store: &Store) -> impl Iterator<Item = MemberStatus> {
    store.members().into_iter().filter(|known| known.id != store.node_id() && !known.member.is_witness())
}

/// Saves the settings and the other servers' current addresses.
pub(crate) fn save_state(store: &Store, settings: &ClusterSettings, data_dir: &std::path::Path) -> anyhow::Result<()> {
    let members = store.member_changes().members();
    if members.is_empty() {
        // Not a member yet, so keep the saved state.
        return Ok(());
    }
    let others = members.into_iter().filter(|(id, member)| *id != store.node_id() && !member.is_witness());
    LocalClusterState {
        settings: settings.clone(),
        servers: others.flat_map(|(_, member)| member.addresses).collect(),
        generation: store.cluster().generation,
    }
    .store_if_changed(data_dir)
}

/// A member's addresses in `rows` that the local membership does not have.
fn new_addresses(rows: &[MemberRow], known: &MemberStatus) -> Option<Vec<String>> {
    let id = format!("{:016x}", known.id);
    let row = rows.iter().find(|row| row.id == id && row.name == known.member.host_name())?;
    let addresses: Vec<_> =
        row.addresses.iter().filter(|address| !known.member.addresses.contains(address)).cloned().collect();
    (!addresses.is_empty()).then_some(addresses)
}

fn next_step(status: &Status, me: &Member) -> anyhow::Result<RegistrationStep> {
    let Some(known) = status.members.iter().find(|member| member.id == status.id) else {
        return Ok(RegistrationStep::Announce);
    };
    let renamed = !known.member.name.is_empty() && known.member.name != me.name;
    if renamed && status.members.len() > 1 {
        bail!(
            "this server is a member under the name {:?} and cannot be renamed to {:?}: start it with \
             --node-name={0}, or run `rk member remove {0}` on another server and join it again",
            known.member.name,
            me.name
        );
    }
    Ok(match known.role {
        _ if known.member != *me => RegistrationStep::Correct,
        Role::Learner => RegistrationStep::Promote,
        Role::Voter => RegistrationStep::Done,
    })
}

/// Describes what a starting server is waiting for. `None` if it depends on no other server.
pub fn waiting_for(status: &Status) -> Option<String> {
    let voters: Vec<_> = status.members.iter().filter(|member| member.role == Role::Voter).collect();
    if voters.is_empty() {
        return Some("the cluster's other servers".to_owned());
    }
    if status.leader == Some(status.id) || voters.iter().all(|voter| voter.id == status.id) {
        return None;
    }
    let near = |id, heard: Option<Duration>| id == status.id || heard.is_some_and(|since| since < UNREACHABLE_AFTER);
    let far: Vec<_> = voters.iter().filter(|voter| !near(voter.id, voter.heard)).collect();
    if status.leader.is_some() && (voters.len() - far.len()) * 2 > voters.len() {
        return Some("replication from the leader".to_owned());
    }
    let names: Vec<_> = far.iter().map(|voter| voter.member.host_name()).collect();
    let missing = if far.is_empty() { String::new() } else { format!(" (unreachable: {})", names.join(", ")) };
    Some(format!("a leader: {} of {} servers can be reached{missing}", voters.len() - far.len(), voters.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use storage::ClusterId;

    fn member(name: &str, address: &str) -> Member {
        Member { name: name.into(), addresses: vec![address.into()] }
    }

    fn status(members: &[(u64, &str, Role, Option<u64>)]) -> Status {
        let members = members.iter().map(|(id, name, role, heard)| MemberStatus {
            id: *id,
            member: member(name, name),
            role: *role,
            leader: false,
            lag: None,
            heard: heard.map(Duration::from_secs),
        });
        Status {
            cluster: ClusterId { id: 7, generation: 0 },
            id: 1,
            leader: None,
            term: 1,
            last: 1,
            applied: 1,
            members: members.collect(),
            excluded: None,
            recovering: false,
        }
    }

    #[test]
    fn registration_proceeds_step_by_step() {
        let me = member("a", "a");
        assert_eq!(next_step(&status(&[]), &me).unwrap(), RegistrationStep::Announce);
        assert_eq!(next_step(&status(&[(2, "b", Role::Voter, None)]), &me).unwrap(), RegistrationStep::Announce);
        assert_eq!(next_step(&status(&[(1, "a", Role::Learner, None)]), &me).unwrap(), RegistrationStep::Promote);
        assert_eq!(next_step(&status(&[(1, "a", Role::Voter, None)]), &me).unwrap(), RegistrationStep::Done);
        assert_eq!(
            next_step(&status(&[(1, "a", Role::Voter, None)]), &member("a", "moved")).unwrap(),
            RegistrationStep::Correct
        );
        assert_eq!(
            next_step(&status(&[(1, "", Role::Voter, None)]), &me).unwrap(),
            RegistrationStep::Correct,
            "of an older version"
        );
    }

    #[test]
    fn learns_new_member_addresses_from_other_servers() {
        let status = status(&[(7, "b", Role::Voter, None)]);
        let row = |id: &str, name: &str, addresses: &[&str]| MemberRow {
            name: name.into(),
            id: id.into(),
            role: "voter".into(),
            leader: false,
            addresses: addresses.iter().map(|&address| address.to_owned()).collect(),
            lag: None,
            heard_seconds: None,
        };
        let known = &status.members[0];
        let id = "0000000000000007";
        assert_eq!(new_addresses(&[row(id, "b", &["new", "b"])], known), Some(vec!["new".to_owned()]));
        for nothing in [row(id, "b", &["b"]), row(id, "c", &["new"]), row("8", "b", &["new"])] {
            assert_eq!(new_addresses(&[nothing], known), None);
        }
    }

    #[test]
    fn rejects_renaming_in_a_multi_server_cluster() {
        let two = status(&[(1, "a", Role::Voter, None), (2, "b", Role::Voter, None)]);
        let error = next_step(&two, &member("c", "a")).unwrap_err().to_string();
        assert!(error.contains("--node-name=a") && error.contains("rk member remove a"), "{error}");
        let one = status(&[(1, "a", Role::Voter, None)]);
        assert_eq!(next_step(&one, &member("c", "a")).unwrap(), RegistrationStep::Correct);
    }

    #[test]
    fn wait_reason_names_unreachable_servers() {
        let voter = |id, name, heard| (id, name, Role::Voter, heard);
        let three = status(&[voter(1, "a", None), voter(2, "b", Some(1)), voter(3, "c", Some(60))]);
        assert_eq!(waiting_for(&three).unwrap(), "a leader: 2 of 3 servers can be reached (unreachable: c)");
        let alone = status(&[voter(1, "a", None), voter(2, "b", None), voter(3, "c", None)]);
        assert_eq!(waiting_for(&alone).unwrap(), "a leader: 1 of 3 servers can be reached (unreachable: b, c)");
        assert_eq!(waiting_for(&status(&[])).unwrap(), "the cluster's other servers");
    }

    #[test]
    fn single_server_waits_for_nothing() {
        let mut own = status(&[(1, "a", Role::Voter, None)]);
        assert_eq!(waiting_for(&own), None);
        own.leader = Some(1);
        assert_eq!(waiting_for(&own), None);
    }
}
