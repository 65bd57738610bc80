//! Notifies of changes to the host's addresses, routes or forwarding. Callers re-read the state that they need. The renewal of a
//! virtual IP is not a change.

use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixDatagram as StdDatagram;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket};
use tokio::net::UnixDatagram;

use crate::links::ROUTE_OWNER;
use crate::netlink::route::virtual_address::is_lease_notification;

/// The groups of linux/rtnetlink.h for the addresses, routes and `NETCONF` settings of both IP families.
const GROUPS: u32 = 0x10 | 0x40 | 0x100 | 0x400 | 1 << 23 | 1 << 24;

/// A subscription to address and route changes in the network namespace of the thread that created it.
#[derive(Debug)]
pub struct Changes {
    /// A netlink socket; tokio treats all datagram sockets alike.
    socket: UnixDatagram,
    has_lost_route: AtomicBool,
}

impl Changes {
    /// Must be called within a tokio runtime.
    pub fn watch() -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkRoute)?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, GROUPS))?;
        Ok(Self { socket: UnixDatagram::from_std(StdDatagram::from(socket))?, has_lost_route: AtomicBool::new(false) })
    }

    /// Whether one of rk's routes may have been deleted since the last call.
    pub(crate) fn take_lost_route(&self) -> bool {
        self.has_lost_route.swap(false, Ordering::Relaxed)
    }

    /// Waits for a change. Simultaneous changes are coalesced. Cancel safe.
    pub async fn next(&self) -> io::Result<()> {
        loop {
            self.socket.readable().await?;
            if self.drain()? {
                return Ok(());
            }
        }
    }

    /// Drains the socket and returns whether it reported a change.
    fn drain(&self) -> io::Result<bool> {
        let (mut buffer, mut some) = ([0; 4096], false);
        loop {
            match self.socket.try_recv(&mut buffer) {
                Ok(length) => {
                    let message = buffer.get(..length).unwrap_or_default();
                    self.has_lost_route.fetch_or(deletes_own_route(message), Ordering::Relaxed);
                    some = some || !is_lease_notification(message);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(some),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // The receive buffer overflowed, which also means that something changed.
                Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => {
                    self.has_lost_route.store(true, Ordering::Relaxed);
                    some = true;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

fn deletes_own_route(message: &[u8]) -> bool {
    // The offsets of `nlmsg_type` and `rtm_protocol`.
    let (kind, protocol) = (message.get(4..6), message.get(21));
    kind == Some(&nix::libc::RTM_DELROUTE.to_ne_bytes()) && protocol == Some(&ROUTE_OWNER.into())
}
