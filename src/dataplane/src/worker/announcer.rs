//! Announces load balancer addresses on the packet sockets that rk passes.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use net::{Announcer, AnnouncerRole};
use tokio::sync::watch;

use super::service::{Sockets, required};
use crate::SocketId;
use crate::protocol::ROLE_LIFETIME;

/// How long a replaced announcer keeps answering. Its successor may start as a standby, which first waits for other
/// hosts' announcements.
const OVERLAP: Duration = Duration::from_secs(3);

type Roles = BTreeMap<IpAddr, AnnouncerRole>;

#[derive(Default)]
pub(super) struct AnnouncerService {
    /// Dropping it stops the announcer.
    roles: Option<watch::Sender<Roles>>,
}

impl AnnouncerService {
    pub(super) fn configure(&mut self, roles: Roles, sockets: &Sockets) -> io::Result<()> {
        if roles.is_empty() {
            self.roles = None;
        } else if let Some(sender) = &self.roles {
            sender.send_replace(roles);
        } else {
            let copy = |wanted| required(sockets, |id| id == wanted)?.fd.try_clone();
            let announcer = Announcer::with_sockets(copy(SocketId::Arp)?, copy(SocketId::Ndp)?);
            let (sender, receiver) = watch::channel(roles);
            tokio::spawn(apply_roles(receiver, move |roles| announcer.set_roles(roles)));
            self.roles = Some(sender);
        }
        Ok(())
    }

    /// Keeps announcing the addresses, but yields to any other host that announces them.
    pub(super) fn step_down(&self) {
        if let Some(sender) = &self.roles {
            sender.send_modify(demote);
        }
    }

    pub(super) async fn drain(self) {
        self.step_down();
        tokio::time::sleep(OVERLAP).await;
    }
}

fn demote(roles: &mut Roles) {
    roles.values_mut().filter(|role| **role == AnnouncerRole::Primary).for_each(|role| *role = AnnouncerRole::Standby);
}

/// Applies each update, and steps down if updates stop. A frozen rk does not close its connection, and the cluster gives
/// its addresses to other nodes.
async fn apply_roles(mut updates: watch::Receiver<Roles>, mut apply: impl FnMut(&Roles)) {
    loop {
        let mut roles = updates.borrow_and_update().clone();
        apply(&roles);
        let in_time = tokio::time::timeout(ROLE_LIFETIME, updates.changed()).await;
        let changed = match in_time {
            Ok(changed) => changed,
            Err(_) => {
                demote(&mut roles);
                apply(&roles);
                updates.changed().await
            }
        };
        if changed.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use tokio::time::Instant;

    use super::*;
    use crate::protocol::ROLE_RENEWAL_INTERVAL;

    #[tokio::test(start_paused = true)]
    async fn primary_steps_down_while_rk_does_not_renew_its_role() {
        let ip = IpAddr::from([192, 0, 2, 1]);
        let ((rk, updates), (sender, mut applied)) =
            (watch::channel([(ip, AnnouncerRole::Primary)].into()), mpsc::channel(8));
        tokio::spawn(apply_roles(updates, move |roles| sender.try_send(roles[&ip]).unwrap()));
        for _ in 0..2 {
            assert_eq!(applied.recv().await, Some(AnnouncerRole::Primary));
            tokio::time::sleep(ROLE_RENEWAL_INTERVAL).await;
            rk.send_modify(|_| {});
        }
        assert_eq!(applied.recv().await, Some(AnnouncerRole::Primary));
        let frozen = Instant::now();
        assert_eq!((applied.recv().await, frozen.elapsed()), (Some(AnnouncerRole::Standby), ROLE_LIFETIME));
        rk.send_modify(|_| {});
        assert_eq!(applied.recv().await, Some(AnnouncerRole::Primary));
        drop(rk);
        assert_eq!(applied.recv().await, None);
    }
}
