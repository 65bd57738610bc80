//! The Ethernet switch of the guests' private network. It can drop the frames of each direction between two guests.

use std::collections::BTreeSet;
use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::qemu::Role;

/// A guest that is paused must not stop the others' frames.
const SEND_TIMEOUT: Duration = Duration::from_millis(50);

/// Pairs of a sender and a receiver.
type Directions = BTreeSet<(Role, Role)>;

pub(super) struct Switch {
    socket: UnixDatagram,
    blocked: Arc<Mutex<Directions>>,
}

pub(super) fn socket_path(directory: &Path) -> PathBuf {
    directory.join("switch")
}

impl Switch {
    /// `ports` are the sockets of the guests.
    pub(super) fn start(directory: &Path, ports: Vec<(Role, PathBuf)>) -> io::Result<Self> {
        let switch = Self { socket: UnixDatagram::bind(socket_path(directory))?, blocked: Arc::default() };
        switch.socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        let (socket, blocked) = (switch.socket.try_clone()?, switch.blocked.clone());
        std::thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while let Ok((length @ 6.., sender)) = socket.recv_from(&mut buffer) {
                let Some((from, _)) = ports.iter().find(|(_, path)| sender.as_pathname() == Some(path)) else {
                    continue;
                };
                let blocked = blocked.lock().clone();
                for (_, path) in ports.iter().filter(|(to, _)| receives(&buffer, *from, *to, &blocked)) {
                    // The guest may be switched off.
                    drop(socket.send_to(&buffer[..length], path));
                }
            }
        });
        Ok(switch)
    }

    /// Replaces the directions whose frames are dropped.
    pub(super) fn block(&self, directions: impl IntoIterator<Item = (Role, Role)>) {
        *self.blocked.lock() = directions.into_iter().collect();
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        drop(self.socket.shutdown(Shutdown::Both));
    }
}

fn receives(frame: &[u8], from: Role, to: Role, blocked: &Directions) -> bool {
    let is_multicast = frame[0] & 1 == 1;
    from != to && !blocked.contains(&(from, to)) && (is_multicast || frame.starts_with(&to.mac()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use Role::{Agent, Server, Witness};

    #[test]
    fn a_blocked_direction_leaves_the_other_one_open() {
        let blocked = Directions::from([(Server, Agent)]);
        let receivers = |frame: [u8; 6], from| [Server, Agent, Witness].map(|to| receives(&frame, from, to, &blocked));
        assert_eq!(receivers([0xff; 6], Server), [false, false, true]);
        assert_eq!(receivers(Server.mac(), Agent), [true, false, false]);
    }
}
