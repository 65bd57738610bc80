//! The sockets that rk opens for workers.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use net::Announcer;
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockRef, Type};

/// Connections wait here while a worker is replaced. The kernel limits it to `net.core.somaxconn`.
const BACKLOG: i32 = 4096;

/// Identifies a socket across restarts and versions, so the serialized form must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SocketId {
    /// A TCP listener. An IPv6 listener does not accept IPv4.
    Tcp(SocketAddr),
    /// A UDP socket. With port 0, the kernel picks the port.
    Udp {
        address: SocketAddr,
        /// The address from which datagrams are redirected to this socket.
        destination: Option<SocketAddr>,
    },
    Arp,
    Ndp,
}

/// A non-blocking socket. Its port is released when rk has dropped all clones and no worker has it.
#[derive(Clone, Debug)]
pub struct Socket {
    pub(crate) id: SocketId,
    pub(crate) fd: Arc<OwnedFd>,
}

impl Socket {
    pub(crate) fn open(id: SocketId) -> io::Result<Self> {
        let fd = match id {
            SocketId::Tcp(address) => {
                let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
                socket.set_reuse_address(true)?;
                if address.is_ipv6() {
                    socket.set_only_v6(true)?;
                }
                socket.bind(&address.into())?;
                socket.listen(BACKLOG)?;
                socket.into()
            }
            SocketId::Udp { address, .. } => {
                let socket = std::net::UdpSocket::bind(address)?;
                socket.set_nonblocking(true)?;
                socket.into()
            }
            SocketId::Arp => Announcer::arp_socket()?,
            SocketId::Ndp => Announcer::ndp_socket()?,
        };
        Ok(Self { id, fd: Arc::new(fd) })
    }

    /// Accepts a socket from a worker if it is what the worker claims.
    pub(crate) fn verified(id: SocketId, fd: OwnedFd) -> Option<Self> {
        let socket = SockRef::from(&fd);
        let is_bound_to = |address: SocketAddr| {
            let local = socket.local_addr().ok().and_then(|local| local.as_socket());
            local.is_some_and(|local| local.ip() == address.ip() && [0, local.port()].contains(&address.port()))
        };
        let matches = match id {
            SocketId::Tcp(address) => socket.is_listener().ok()? && is_bound_to(address),
            SocketId::Udp { address, .. } => {
                socket.r#type().ok()? == Type::DGRAM && socket.peer_addr().is_err() && is_bound_to(address)
            }
            SocketId::Arp | SocketId::Ndp => socket.domain().ok()? == Domain::PACKET,
        };
        (matches && socket.set_nonblocking(true).is_ok()).then(|| Self { id, fd: Arc::new(fd) })
    }

    /// Makes a TCP socket listen again if a failed worker has shut it down.
    pub(crate) fn repair(&self) {
        if let SocketId::Tcp(address) = self.id
            && let Err(error) = SockRef::from(&*self.fd).listen(BACKLOG)
        {
            tracing::warn!(%address, %error, "cannot listen on a data plane socket");
        }
    }

    pub fn id(&self) -> SocketId {
        self.id
    }

    /// The address that a TCP or UDP socket is bound to.
    pub fn local_address(&self) -> Option<SocketAddr> {
        SockRef::from(&*self.fd).local_addr().ok()?.as_socket()
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.fd, &other.fd)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_serialized_form_is_stable() {
        let address = "192.0.2.1:53".parse().unwrap();
        let ids = [SocketId::Tcp(address), SocketId::Udp { address, destination: None }, SocketId::Arp, SocketId::Ndp];
        assert_eq!(
            serde_json::to_string(&ids).unwrap(),
            r#"[{"Tcp":"192.0.2.1:53"},{"Udp":{"address":"192.0.2.1:53","destination":null}},"Arp","Ndp"]"#
        );
    }

    #[test]
    fn rejects_a_socket_that_is_not_what_a_worker_claims() {
        let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let udp = |address| SocketId::Udp { address, destination: None };
        let (listener, datagrams) = (Socket::open(SocketId::Tcp(any)).unwrap(), Socket::open(udp(any)).unwrap());
        let accepts = |id, socket: &Socket| Socket::verified(id, socket.fd.try_clone().unwrap()).is_some();
        let address = listener.local_address().unwrap();
        assert!(accepts(SocketId::Tcp(address), &listener) && accepts(udp(any), &datagrams));
        assert!(!accepts(SocketId::Tcp("127.0.0.1:1".parse().unwrap()), &listener));
        assert!(!accepts(udp(any), &listener) && !accepts(SocketId::Tcp(any), &datagrams));
        assert!(!accepts(SocketId::Arp, &datagrams));
        assert!(Socket::verified(udp(any), std::fs::File::open("/dev/null").unwrap().into()).is_none());
    }
}
