//! Frees the Lease of a dead server before it expires, with what Raft knows about that server.
//!
//! A holder that is only cut off stops first: it loses the Raft leader after the election timeout of 2.5 seconds, and
//! stops [`STEP_DOWN_AFTER`] later. A Lease that was extended for a slow disk is left to expire.

use super::{NAMESPACE, identity, slowdown};
use client::Api;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use kube::Client;
use kube::api::PostParams;
use std::time::Duration;
use storage::Store;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

const REVOKE_AFTER: Duration = Duration::from_secs(5);
const STEP_DOWN_AFTER: Duration = Duration::from_millis(1500);
/// Silence causes no event, so a timer compares the times of the last contacts. A sole server runs no timer.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

fn has_slow_disk(store: &Store) -> bool {
    slowdown(store.slow_flush(), store.flushing_for()) > 1
}

async fn next_check(alone: &mut watch::Receiver<bool>) {
    if alone.wait_for(|alone| !alone).await.is_err() {
        std::future::pending::<()>().await;
    }

    sleep(CHECK_INTERVAL).await;
}

/// Resolves when this server must stop using its Lease, because the Raft leader may soon revoke it.
pub(super) async fn cut_off(store: &Store, alone: watch::Receiver<bool>) {
    contact_lost(alone, || store.reachable_leader().is_some() || has_slow_disk(store)).await;
}

async fn contact_lost(mut alone: watch::Receiver<bool>, has_contact: impl Fn() -> bool) {
    let mut lost_at = None;

    loop {
        next_check(&mut alone).await;

        if has_contact() {
            lost_at = None;
        } else if lost_at.get_or_insert_with(Instant::now).elapsed() >= STEP_DOWN_AFTER {
            return;
        }
    }
}

/// Revokes the Lease of a silent member whenever this server is the Raft leader. Never returns.
pub(super) async fn run(store: Store, mut alone: watch::Receiver<bool>, client: Client, name: &str, usual: Duration) {
    let api = Api::<Lease>::namespaced(client, NAMESPACE);
    let mut leading_since = None;
    let mut handled = Vec::new();

    loop {
        next_check(&mut alone).await;

        if store.reachable_leader() != Some(store.node_id()) || has_slow_disk(&store) {
            leading_since = None;
            continue;
        }

        let leading_for = leading_since.get_or_insert_with(Instant::now).elapsed();
        let silent: Vec<String> = store
            .members()
            .iter()
            .filter(|member| member.id != store.node_id() && is_silent(member.heard, leading_for))
            .map(|member| identity("", store.cluster_id(), member.id))
            .collect();

        if silent.is_empty() || silent == handled {
            handled = silent;
            continue;
        }

        match timeout(REQUEST_TIMEOUT, Box::pin(revoke(&api, name, &silent, usual))).await {
            Ok(Ok(())) => handled = silent,
            failure => tracing::debug!(lease = name, ?failure, "cannot revoke the leader lease; retrying"),
        }
    }
}

/// The member may have been in contact with the previous leader until this one was elected.
fn is_silent(last_response: Option<Duration>, leading_for: Duration) -> bool {
    last_response.unwrap_or(Duration::MAX).min(leading_for) >= REVOKE_AFTER
}

/// `silent` has identities without the server's name.
fn is_revocable(spec: &LeaseSpec, silent: &[String], usual: Duration) -> bool {
    let holder = spec.holder_identity.as_deref().unwrap_or_default();
    let seconds = spec.lease_duration_seconds.unwrap_or_default().unsigned_abs();

    u64::from(seconds) <= usual.as_secs() && silent.iter().any(|member| holder.ends_with(member))
}

async fn revoke(api: &Api<Lease>, name: &str, silent: &[String], usual: Duration) -> kube::Result<()> {
    let Some(mut lease) = api.get_opt(name).await? else { return Ok(()) };
    let Some(spec) = lease.spec.as_mut().filter(|spec| is_revocable(spec, silent, usual)) else { return Ok(()) };

    let holder = spec.holder_identity.replace(String::new());
    api.replace(name, &PostParams::default(), &lease).await?;
    tracing::info!(lease = name, holder, "revoked the leader lease of an unreachable server");

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_counts_from_the_election_at_the_earliest() {
        let seconds = Duration::from_secs;

        assert!(is_silent(Some(seconds(5)), seconds(60)));
        assert!(is_silent(None, seconds(5)));
        assert!(!is_silent(Some(seconds(4)), seconds(60)));
        assert!(!is_silent(Some(seconds(60)), seconds(4)));
    }

    #[test]
    fn revokes_only_the_usual_lease_of_a_silent_member() {
        let revokes = |member, seconds| {
            let spec = LeaseSpec {
                holder_identity: Some(identity("server", 7, member)),
                lease_duration_seconds: Some(seconds),
                ..LeaseSpec::default()
            };

            is_revocable(&spec, &[identity("", 7, 1)], Duration::from_secs(15))
        };

        assert_eq!([revokes(1, 15), revokes(2, 15), revokes(1, 30)], [true, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_holder_outlasts_an_election_but_stops_before_the_revocation() {
        let (_sender, alone) = watch::channel(false);
        let start = Instant::now();
        let partition = Duration::from_secs(10);
        let noticed = partition + storage::Timing::default().election.1;

        contact_lost(alone, || start.elapsed().as_secs() != 3 && start.elapsed() <= noticed).await;

        assert!((noticed..partition + REVOKE_AFTER).contains(&start.elapsed()), "{:?}", start.elapsed());
    }
}
