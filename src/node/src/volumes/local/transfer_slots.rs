//! Limits the volume transfers of a node.
//!
//! A backup that reaches its time limit disconnects, but its session lasts until the pods' hooks end. Such a session
//! counts only against its namespace, so that a tenant's hooks cannot block the transfers of other tenants.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Weak};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;

const MAX_CONNECTED: usize = 8;
const MAX_BACKUPS_PER_NAMESPACE: usize = 4;

#[derive(Default)]
pub(super) struct TransferSlots(Mutex<Vec<Weak<Slot>>>);

/// Dropping it frees the slot.
pub(super) struct Slot {
    connection: UnixStream,
    backup_of: Option<String>,
}

impl Slot {
    fn is_connected(&self) -> bool {
        let mut closed = [PollFd::new(self.connection.as_fd(), PollFlags::from_bits_retain(nix::libc::POLLRDHUP))];
        poll(&mut closed, PollTimeout::ZERO) != Ok(1)
    }
}

impl TransferSlots {
    pub(super) fn disconnect_all(&self) {
        for slot in self.0.lock().iter().filter_map(Weak::upgrade) {
            drop(slot.connection.shutdown(std::net::Shutdown::Both));
        }
    }

    /// `backup_of` is the namespace whose hooks the session may run.
    pub(super) fn acquire(&self, connection: UnixStream, backup_of: Option<&str>) -> io::Result<Arc<Slot>> {
        let mut slots = self.0.lock();
        slots.retain(|slot| slot.strong_count() > 0);
        let used = || slots.iter().filter_map(Weak::upgrade);
        if let Some(namespace) = backup_of
            && used().filter(|slot| slot.backup_of.as_deref() == backup_of).count() >= MAX_BACKUPS_PER_NAMESPACE
        {
            return Err(io::Error::other(format!(
                "the node still runs {MAX_BACKUPS_PER_NAMESPACE} earlier backups of namespace {namespace}: shorten \
                 the backup hooks of its pods"
            )));
        }
        if used().filter(|slot| slot.is_connected()).count() >= MAX_CONNECTED {
            let message = format!("the node already runs {MAX_CONNECTED} volume transfers: try again later");
            return Err(io::Error::other(message));
        }
        let slot = Arc::new(Slot { connection, backup_of: backup_of.map(str::to_owned) });
        slots.push(Arc::downgrade(&slot));
        Ok(slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Shutdown;

    #[test]
    fn disconnects_running_sessions() {
        let slots = TransferSlots::default();
        let (_client, server) = UnixStream::pair().unwrap();
        let slot = slots.acquire(server, None).unwrap();

        slots.disconnect_all();

        assert!(!slot.is_connected());
    }

    #[test]
    fn abandoned_backups_count_only_against_their_namespace() {
        let slots = TransferSlots::default();
        let connect = |namespace: Option<&str>| {
            let (client, server) = UnixStream::pair().unwrap();
            slots.acquire(server, namespace).map(|slot| (client, slot)).map_err(|error| error.to_string())
        };
        let mut sessions: Vec<_> = ["a", "b"].repeat(4).into_iter().map(|name| connect(Some(name)).unwrap()).collect();
        assert!(connect(Some("c")).err().unwrap().contains("8 volume transfers"));
        sessions.iter().for_each(|(client, _)| client.shutdown(Shutdown::Write).unwrap());
        assert!(connect(Some("c")).is_ok() && connect(None).is_ok());
        assert!(connect(Some("b")).err().unwrap().contains("earlier backups of namespace b"));
        sessions.pop();
        assert!(connect(Some("b")).is_ok());
    }
}
