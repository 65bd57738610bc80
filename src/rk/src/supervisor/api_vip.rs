//! The API server's virtual IP (`--api-vip`).
//!
//! Every server puts the cluster's virtual IP in its serving certificate and its admin kubeconfig. The Raft leader
//! holds the address while it has quorum and its API is ready.
//!
//! Invariants: the certificate covers the address before this server holds it. The address expires in the kernel
//! unless this process renews it. A follower runs no timer.

use super::admin_kubeconfig::AdminKubeconfig;
use super::serving_certificate::ServingCertificate;
use crate::config::ServerConfig;
use crate::config::api_vip::VipConstraints;
use anyhow::Context;
use apiserver::ApiServer;
use client::backoff::Backoff;
use membership::members::api_vip::{self, VipSetting};
use net::VirtualIp;
use parking_lot::Mutex;
use runtime::block_in_place;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use storage::{MemberId, Role, Store};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// How often a leader without quorum or a ready API checks again. Neither has a notification.
const READINESS_INTERVAL: Duration = Duration::from_millis(100);
/// How long a former holder keeps the address. A stopping server closes its watches in this time, so that the clients
/// reconnect at once.
const RELEASE_DELAY: Duration = Duration::from_millis(250);
/// How often a leader that cannot hold the address tries again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Limits the leader changes if no server can hold the address.
const MAX_TRANSFER_DELAY: Duration = Duration::from_secs(300);

pub(super) struct ApiVip {
    store: Store,
    api: ApiServer,
    serving: Arc<ServingCertificate>,
    pub(super) kubeconfig: Arc<AdminKubeconfig>,
    flag: Option<VipSetting>,
    constraints: VipConstraints,
    /// The cluster's virtual IP, once it is in the certificate.
    address: watch::Sender<Option<IpAddr>>,
    /// Serializes [`Self::load`].
    loading: Mutex<()>,
}

impl ApiVip {
    pub(super) fn new(
        config: &ServerConfig,
        port: u16,
        store: &Store,
        api: &ApiServer,
        serving: &Arc<ServingCertificate>,
    ) -> Arc<Self> {
        let vip = Self {
            store: store.clone(),
            api: api.clone(),
            serving: serving.clone(),
            kubeconfig: Arc::new(AdminKubeconfig::new(config, port)),
            flag: config.api_vip,
            constraints: VipConstraints::new(config),
            address: watch::Sender::new(None),
            loading: Mutex::default(),
        };
        vip.load();
        Arc::new(vip)
    }

    pub(super) fn changes(&self) -> watch::Receiver<Option<IpAddr>> {
        self.address.subscribe()
    }

    /// Applies this server's flag to the cluster. Call it after a read barrier.
    pub(super) async fn publish(&self, joining: bool) -> anyhow::Result<()> {
        api_vip::publish(&self.store, self.flag, joining).await?;
        self.load();
        let Some(ip) = *self.address.borrow() else { return Ok(()) };
        self.constraints.check_unallocated(ip).with_context(|| format!("the cluster's --api-vip {ip}"))
    }

    /// Applies the setting in the local datastore to the certificate and the kubeconfig.
    fn load(&self) {
        let _loading = self.loading.lock();
        let address = match api_vip::stored(&self.store) {
            Ok(address) if address == *self.address.borrow() => return,
            Ok(address) => address,
            Err(error) => {
                tracing::error!(error = format!("{error:#}"), "cannot read the API server's virtual IP");
                return;
            }
        };
        tracing::info!(address = %VipSetting(address), "using the cluster's setting for the API server's virtual IP");
        if let Some(ip) = address {
            self.serving.add_address(ip);
        }
        if let Err(error) = block_in_place::run(|| self.kubeconfig.set_vip(address)) {
            tracing::warn!(error = format!("{error:#}"), "cannot update the server address in the admin kubeconfig");
        }
        self.address.send_replace(address);
    }

    /// Follows the setting and the leadership until `stop`, and then releases the address.
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let following = stop.run_until_cancelled(api_vip::watch(&self.store, || self.load()));
        let holding = async {
            let mut addresses = self.changes();
            while !stop.is_cancelled() {
                let address = *addresses.borrow_and_update();
                tokio::select! {
                    () = self.hold_when_leader(address) => {}
                    Ok(()) = addresses.changed() => {}
                    () = stop.cancelled() => {}
                }
                if let Some(ip) = address {
                    release(ip).await;
                }
            }
        };
        tokio::join!(following, holding);
    }

    /// Never returns.
    async fn hold_when_leader(&self, address: Option<IpAddr>) {
        let Some(ip) = address else { return std::future::pending().await };
        if let Err(error) = self.constraints.check_listener(ip).and_then(|()| Ok(VirtualIp::check(ip)?)) {
            tracing::warn!(%ip, error = format!("{error:#}"), "this server cannot hold the API server's virtual IP");
        }
        let mut transfers = LeaderTransfers::new();
        loop {
            // The first time, this removes the address that a killed process left.
            release(ip).await;
            self.wait_until_eligible().await;
            match self.hold(ip).await {
                Ok(()) => {
                    tracing::info!(%ip, "releasing the API server's virtual IP: this server is not a ready leader");
                    transfers = LeaderTransfers::new();
                    sleep(RELEASE_DELAY).await;
                }
                Err(error) => {
                    transfers.attempt(&self.store, ip, &error).await;
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    fn is_eligible(&self) -> bool {
        self.store.reachable_leader() == Some(self.store.node_id()) && self.api.is_ready()
    }

    async fn wait_until_eligible(&self) {
        let mut leaders = self.store.leader_changes();
        while !self.is_eligible() {
            if leaders.current() == Some(self.store.node_id()) {
                sleep(READINESS_INTERVAL).await;
            } else if leaders.next().await.is_none() {
                // The datastore has closed.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Renews and announces the address while this server is eligible.
    async fn hold(&self, ip: IpAddr) -> anyhow::Result<()> {
        self.constraints.check_listener(ip)?;
        let address = VirtualIp::open(ip)?;
        let (mut leaders, mut members) = (self.store.leader_changes(), self.store.member_changes());
        // The first calls return the current state.
        leaders.next().await;
        members.next().await;
        // A network manager may remove the address.
        let changes = net::Changes::watch()?;
        let mut round = 0;
        while self.is_eligible() {
            let renewal = Renewal::plan(round, self.store.is_sole_member());
            address.lease(renewal.lifetime_seconds).await?;
            if renewal.announce {
                address.announce();
            }
            if round == 0 {
                let interface = address.interface();
                tracing::info!(%ip, interface, "this server now holds the API server's virtual IP");
            }
            round += 1;
            tokio::select! {
                () = sleep(renewal.next) => {}
                Some(_) = leaders.next() => {}
                Some(_) = members.next() => {}
                Ok(()) = changes.next(), if self.store.is_sole_member() => {}
            }
        }
        Ok(())
    }
}

async fn release(ip: IpAddr) {
    if let Err(error) = VirtualIp::release(ip).await {
        let error = format!("{:#}", anyhow::Error::new(error));
        tracing::warn!(%ip, %error, "cannot remove the API server's virtual IP; it expires by itself");
    }
}

/// One renewal of the address.
#[derive(Debug, PartialEq, Eq)]
struct Renewal {
    lifetime_seconds: u32,
    announce: bool,
    /// The time until the next renewal.
    next: Duration,
}

impl Renewal {
    /// The first announcements outlast the previous holder's address. The later ones correct the neighbor caches of
    /// hosts that were partitioned. A single server has no successor, so it renews rarely.
    fn plan(round: u64, is_sole_member: bool) -> Self {
        let is_new = round < 5;
        if is_sole_member && !is_new {
            return Self { lifetime_seconds: 60, announce: true, next: Duration::from_secs(20) };
        }
        Self { lifetime_seconds: 2, announce: is_new || round.is_multiple_of(4), next: Duration::from_millis(500) }
    }
}

/// The attempts of a leader that cannot hold the address to transfer the leadership.
struct LeaderTransfers {
    count: usize,
    backoff: Backoff,
    not_before: Instant,
}

impl LeaderTransfers {
    fn new() -> Self {
        Self { count: 0, backoff: Backoff::new(RETRY_DELAY, MAX_TRANSFER_DELAY), not_before: Instant::now() }
    }

    async fn attempt(&mut self, store: &Store, ip: IpAddr, cause: &anyhow::Error) {
        if Instant::now() < self.not_before {
            return;
        }
        self.not_before = Instant::now() + self.backoff.next_delay();
        tracing::error!(
            %ip,
            error = format!("{cause:#}"),
            "this server is the Raft leader but cannot hold the API server's virtual IP; the address is unreachable \
             until another server leads"
        );
        let voters = store
            .members()
            .into_iter()
            .filter(|known| known.role == Role::Voter && !known.member.is_witness())
            .map(|known| known.id);
        let Some(successor) = successor(voters.collect(), store.node_id(), self.count) else { return };
        self.count += 1;
        if let Err(error) = store.transfer_leader(successor).await {
            tracing::warn!(%error, "cannot transfer the Raft leadership; retrying");
        }
    }
}

/// The voters form a ring, so the leadership reaches every voter even if several cannot hold the address. Each further
/// attempt skips one more voter, which may be offline.
fn successor(mut voters: Vec<MemberId>, me: MemberId, attempt: usize) -> Option<MemberId> {
    voters.retain(|voter| *voter != me);
    voters.sort_unstable_by_key(|voter| voter.wrapping_sub(me));
    voters.get(attempt.checked_rem(voters.len())?).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_expires_before_a_new_leader_is_elected() {
        for round in 0..20 {
            let renewal = Renewal::plan(round, false);
            let lifetime = Duration::from_secs(renewal.lifetime_seconds.into());
            assert!(renewal.next * 3 <= lifetime && lifetime <= storage::Timing::default().election.0, "{renewal:?}");
        }
    }

    #[test]
    fn announces_often_at_first_and_then_every_two_seconds() {
        let rounds: Vec<u64> = (0..14).filter(|round| Renewal::plan(*round, false).announce).collect();
        assert_eq!(rounds, [0, 1, 2, 3, 4, 8, 12]);
    }

    #[test]
    fn single_server_renews_rarely_after_the_first_announcements() {
        assert_eq!(Renewal::plan(4, true), Renewal::plan(4, false));
        assert_eq!(Renewal::plan(5, true).next, Duration::from_secs(20));
    }

    #[test]
    fn leadership_transfers_reach_every_voter() {
        assert_eq!([10, 20, 30].map(|me| successor(vec![30, 10, 20], me, 0)), [20, 30, 10].map(Some));
        assert_eq!([0, 1, 2].map(|attempt| successor(vec![30, 10, 20], 20, attempt)), [30, 10, 30].map(Some));
        assert_eq!(successor(vec![10], 10, 0), None);
    }
}
