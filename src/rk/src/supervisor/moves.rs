//! This machine has another address: who is told of it, in the order in which it can be used. Nothing is started again.
//!
//! ```text
//! server:  certificate ─► endpoints of `kubernetes` ─► membership
//! node:    overlay, rules ─► status, pods on the host's network; tunnels are opened anew
//! ```

use super::serving::Serving;
use crate::address::{self, Wish};
use crate::config::ServerConfig;
use apiserver::ApiServer;
use membership::members::presence::Presence;
use node::Node;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use storage::Member;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const AGAIN: Duration = Duration::from_secs(2);
/// An election is over by then.
const LATE: Duration = Duration::from_secs(30);

/// A server's parts that are known by its address.
pub(super) struct Moves {
    pub(super) serving: Arc<Serving>,
    pub(super) api: ApiServer,
    pub(super) presence: Presence,
    pub(super) port: u16,
}

impl Moves {
    /// Has them follow `own`, and `own` the machine's interfaces, until `stop`. Where IPv4 is the cluster's second family, a server has
    /// another address than its node.
    pub(super) fn start(
        self,
        config: &ServerConfig,
        own: &watch::Sender<IpAddr>,
        stop: &CancellationToken,
    ) -> Vec<JoinHandle<()>> {
        let follow = |wish: &Wish, own: &watch::Sender<IpAddr>| {
            tokio::spawn(address::follow(wish.clone(), Vec::new(), own.clone(), stop.clone()))
        };
        let mut tasks = vec![follow(&config.wish, own)];
        if config.advertise_given {
            address::check_advertised(config.advertise);
        } else {
            let front = if config.advertise == config.own {
                own.clone()
            } else {
                let front = watch::Sender::new(config.advertise);
                tasks.push(follow(&config.front_wish, &front));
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
                self.serving.also_for(ip);
                let address = SocketAddr::new(ip, self.port);
                self.api.advertise(address);
                let me = Member { name: self.presence.me.name.clone(), addresses: vec![address.to_string()] };
                let keeping = Box::pin(Presence { me, ..self.presence.clone() }.keep_place());
                tokio::select! {
                    () = keeping => break,
                    // What it tells the others is not so any more.
                    Ok(()) = own.changed() => {}
                    () = tell_late(ip) => {}
                }
            }
        }
    }
}

/// For whoever has to help, if nobody takes note of where this server is. Never ends.
async fn tell_late(ip: IpAddr) {
    tokio::time::sleep(LATE).await;
    tracing::warn!(
        %ip,
        "the cluster's other servers have not taken note of this server's address yet, and it tries on: where all of them have other \
         addresses at once, start this one again with --server=https://NEW-ADDRESS-OF-ANOTHER:6443"
    );
    std::future::pending().await
}

/// Tells a node where it is, whenever that changes, until `stop`.
pub(super) async fn tell(node: Node, mut own: watch::Receiver<IpAddr>, stop: CancellationToken) {
    let telling = async {
        loop {
            let ip = *own.borrow_and_update();
            let failed = match node.set_ip(ip).await {
                Ok(()) => false,
                Err(error) => {
                    let error = format!("{:#}", anyhow::Error::new(error));
                    tracing::warn!(%ip, %error, "the pod network has not followed this machine's address yet; trying again");
                    true
                }
            };
            tokio::select! {
                changed = own.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(AGAIN), if failed => {}
            }
        }
    };
    stop.run_until_cancelled(telling).await;
}

/// Does `work`, and begins it anew whenever `own` changes, until `stop`: connections from an address that is gone are silent for
/// long.
pub(super) async fn anew<T, F: Future<Output = ()>>(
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
    async fn work_begins_anew_at_another_address_and_ends_with_all() {
        let (own, stop) = (watch::Sender::new(1), CancellationToken::new());
        let begun = watch::Sender::new(0);
        let (counter, mut seen) = (begun.clone(), begun.subscribe());
        let working = tokio::spawn(anew(own.subscribe(), stop.clone(), move |turn| {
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
