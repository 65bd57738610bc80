//! Applies a change of this host's address without a restart, in dependency order.
//!
//! - Server: serving certificate, endpoints of the `kubernetes` Service, Raft membership.
//! - Node: overlay and rules, then node status and host-network pods. Tunnels are reopened.

use super::serving_certificate::ServingCertificate;
use crate::address::{self, AddressSource};
use crate::config::ServerConfig;
use apiserver::ApiServer;
use membership::members::self_registration::SelfRegistration;
use node::Node;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use storage::Member;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Longer than an election takes.
const WARN_AFTER: Duration = Duration::from_secs(30);

/// The parts of a server that depend on its address.
pub(super) struct AddressUpdater {
    pub(super) serving: Arc<ServingCertificate>,
    pub(super) api: ApiServer,
    pub(super) registration: SelfRegistration,
    pub(super) port: u16,
}

impl AddressUpdater {
    /// Monitors the host's address in `own` and applies changes, until `stop`. If IPv4 is the secondary family, the
    /// server's address differs from its node's.
    pub(super) fn start(
        self,
        config: &ServerConfig,
        own: &watch::Sender<IpAddr>,
        stop: &CancellationToken,
    ) -> Vec<JoinHandle<()>> {
        let follow = |requested: &AddressSource, own: &watch::Sender<IpAddr>| {
            tokio::spawn(address::follow(requested.clone(), Vec::new(), own.clone(), stop.clone()))
        };
        let mut tasks = vec![follow(&config.address_source, own)];
        if config.advertise_given {
            if !config.node.iter().any(|node| node.external_ips.contains(&config.advertise)) {
                address::check_advertised(config.advertise);
            }
        } else {
            let front = if config.advertise == config.own {
                own.clone()
            } else {
                let front = watch::Sender::new(config.advertise);
                tasks.push(follow(&config.advertise_source, &front));
                front
            };
            let (own, stop) = (front.subscribe(), stop.clone());
            tasks.push(tokio::spawn(async move {
                stop.run_until_cancelled(self.follow(own)).await;
            }));
        }
        tasks
    }

    async fn follow(self, mut own: watch::Receiver<IpAddr>) {
        while own.changed().await.is_ok() {
            loop {
                let ip = *own.borrow_and_update();
                self.serving.add_address(ip);
                let address = SocketAddr::new(ip, self.port);
                self.api.advertise(address);
                let me = Member { name: self.registration.me.name.clone(), addresses: vec![address.to_string()] };
                let keeping = Box::pin(SelfRegistration { me, ..self.registration.clone() }.refresh_registration());
                tokio::select! {
                    () = keeping => break,
                    // The address changed again, so abandon this registration.
                    Ok(()) = own.changed() => {}
                    () = warn_if_slow(ip) => {}
                }
            }
        }
    }
}

/// Logs advice if the registration takes too long. Never returns.
async fn warn_if_slow(ip: IpAddr) {
    tokio::time::sleep(WARN_AFTER).await;
    tracing::warn!(
        %ip,
        "the other servers have not recorded this server's new address yet; retrying. If all servers changed \
         their addresses at once, restart this one with --server=https://NEW-ADDRESS-OF-ANOTHER:6443"
    );
    std::future::pending().await
}

/// Passes each address change to the node, until `stop`.
pub(super) async fn update_node_address(node: Node, mut own: watch::Receiver<IpAddr>, stop: CancellationToken) {
    let telling = async {
        loop {
            let ip = *own.borrow_and_update();
            let failed = match node.set_ip(ip).await {
                Ok(()) => false,
                Err(error) => {
                    let error = format!("{:#}", anyhow::Error::new(error));
                    tracing::warn!(%ip, %error, "cannot move the pod network to this host's new address; retrying");
                    true
                }
            };
            tokio::select! {
                changed = own.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(RETRY_DELAY), if failed => {}
            }
        }
    };
    stop.run_until_cancelled(telling).await;
}

/// Runs `work` until `stop` and restarts it when `own` changes, because connections from a lost address hang for a long
/// time.
pub(super) async fn restart_on_change<T, F: Future<Output = ()>>(
    mut own: watch::Receiver<T>,
    stop: CancellationToken,
    work: impl Fn(CancellationToken) -> F,
) {
    while !stop.is_cancelled() {
        own.mark_unchanged();
        let turn = stop.child_token();
        let mut working = pin!(work(turn.clone()));
        tokio::select! {
            () = &mut working => return,
            Ok(()) = own.changed() => {}
        }
        turn.cancel();
        working.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn restarts_work_on_address_change_until_stopped() {
        let (own, stop) = (watch::Sender::new(1), CancellationToken::new());
        let begun = watch::Sender::new(0);
        let (counter, mut seen) = (begun.clone(), begun.subscribe());
        let working = tokio::spawn(restart_on_change(own.subscribe(), stop.clone(), move |turn| {
            counter.send_modify(|count| *count += 1);
            async move { turn.cancelled().await }
        }));
        seen.wait_for(|count| *count == 1).await.unwrap();
        own.send_replace(2);
        seen.wait_for(|count| *count == 2).await.unwrap();
        stop.cancel();
        working.await.unwrap();
        assert_eq!(*begun.borrow(), 2);
    }
}
