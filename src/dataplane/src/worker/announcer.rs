//! Announces load balancer addresses on the packet sockets that rk passes.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use net::{Announcer, Role};

use super::service::{Sockets, required};
use crate::SocketId;

/// How long a replaced announcer keeps answering. Its successor may start as a standby, which first waits for other
/// hosts' announcements.
const OVERLAP: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct AnnouncerService {
    announcer: Option<Announcer>,
    addresses: Vec<IpAddr>,
}

impl AnnouncerService {
    pub(super) fn configure(&mut self, roles: BTreeMap<IpAddr, Role>, sockets: &Sockets) -> io::Result<()> {
        if roles.is_empty() {
            *self = Self::default();
            return Ok(());
        }
        let announcer = match &mut self.announcer {
            Some(announcer) => announcer,
            none => {
                let copy = |wanted| required(sockets, |id| id == wanted)?.fd.try_clone();
                none.insert(Announcer::with_sockets(copy(SocketId::Arp)?, copy(SocketId::Ndp)?))
            }
        };
        announcer.set(&roles);
        self.addresses = roles.into_keys().collect();
        Ok(())
    }

    /// Keeps announcing the addresses, but yields to any other host that announces them.
    pub(super) fn step_down(&self) {
        if let Some(announcer) = &self.announcer {
            announcer.set(&self.addresses.iter().map(|ip| (*ip, Role::Deputy)).collect());
        }
    }

    pub(super) async fn drain(self) {
        self.step_down();
        tokio::time::sleep(OVERLAP).await;
    }
}
