//! Notifies of changes to the host's addresses or routes. Callers re-read the state that they need. The renewal of a
//! virtual IP is not a change.

use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixDatagram as StdDatagram;

use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket};
use tokio::net::UnixDatagram;

use crate::netlink::route::virtual_address::is_lease_notification;

/// `RTMGRP_IPV4_IFADDR`, `RTMGRP_IPV4_ROUTE` and `RTMGRP_IPV6_IFADDR` from linux/rtnetlink.h.
const GROUPS: u32 = 0x10 | 0x40 | 0x100;

/// A subscription to address and route changes in the network namespace of the thread that created it.
#[derive(Debug)]
pub struct Changes {
    /// A netlink socket; tokio treats all datagram sockets alike.
    socket: UnixDatagram,
}

impl Changes {
    /// Must be called within a tokio runtime.
    pub fn watch() -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, SockProtocol::NetlinkRoute)?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, GROUPS))?;
        Ok(Self { socket: UnixDatagram::from_std(StdDatagram::from(socket))? })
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
                Ok(length) => some = some || !is_lease_notification(buffer.get(..length).unwrap_or_default()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(some),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // The receive buffer overflowed, which also means that something changed.
                Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => some = true,
                Err(error) => return Err(error),
            }
        }
    }
}
