//! The sockets that rk opens for workers.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::sync::Arc;

use net::Announcer;
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns};
use nix::unistd::dup3;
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
    /// The socket's network namespace, unless it is rk's own. Only a repair needs it.
    pub(crate) netns: Option<Arc<File>>,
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
        Ok(Self::new(id, fd))
    }

    pub(crate) fn new(id: SocketId, fd: OwnedFd) -> Self {
        Self { id, fd: Arc::new(fd), netns: None }
    }

    /// Opens a socket in another network namespace. `adopted` is used only if the port is taken, because it may belong to
    /// an earlier namespace that had the same address.
    pub(crate) fn open_in(netns: File, id: SocketId, adopted: Option<Self>) -> io::Result<Self> {
        let socket = match in_namespace(&netns, || Self::open(id)) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => adopted.ok_or(error)?,
            opened => opened?,
        };

        Ok(Self { netns: Some(Arc::new(netns)), ..socket })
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
        (matches && socket.set_nonblocking(true).is_ok()).then(|| Self::new(id, fd))
    }

    /// Makes the socket usable again if a failed worker has shut it down or connected it. A working socket keeps its
    /// queue. No worker may have the socket.
    pub(crate) fn repair(&self) -> io::Result<()> {
        match &self.netns {
            Some(netns) => in_namespace(netns, || self.repair_in_current_namespace()),
            None => self.repair_in_current_namespace(),
        }
    }

    fn repair_in_current_namespace(&self) -> io::Result<()> {
        let socket = SockRef::from(&*self.fd);
        socket.set_nonblocking(true)?;
        match self.id {
            SocketId::Tcp(_) => socket.listen(BACKLOG),
            SocketId::Udp { mut address, .. } => {
                let local = self.local_address();
                if address.port() == 0 {
                    address.set_port(local.map_or(0, |local| local.port()));
                }
                if local == Some(address) && socket.peer_addr().is_err() && !self.is_shut_down(address.ip())? {
                    return Ok(());
                }
                // A shutdown cannot be undone. Replacing the descriptor frees the port, and also updates all clones.
                let new = socket2::Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
                dup3(new.as_raw_fd(), self.fd.as_raw_fd(), OFlag::O_CLOEXEC)?;
                new.bind(&address.into())
            }
            SocketId::Arp | SocketId::Ndp => Ok(()),
        }
    }

    /// Whether a UDP socket is shut down in either direction. Only an attempt to send reveals a shutdown for writing.
    fn is_shut_down(&self, own: IpAddr) -> io::Result<bool> {
        let mut closed = [PollFd::new(self.fd.as_fd(), PollFlags::from_bits_retain(nix::libc::POLLRDHUP))];
        let receiver = std::net::UdpSocket::bind((own, 0))?;
        let sent = SockRef::from(&*self.fd).send_to(&[], &receiver.local_addr()?.into());
        Ok(poll(&mut closed, PollTimeout::ZERO)? > 0
            || sent.is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe))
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

/// Runs `work` on a short-lived thread, so that no thread of the async runtime changes its namespace.
fn in_namespace<T: Send>(netns: &File, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("netns".into()).spawn_scoped(scope, || {
            setns(netns, CloneFlags::CLONE_NEWNET)?;
            work()
        })?;

        thread.join().unwrap_or_else(|_| Err(io::Error::other("the network namespace thread panicked")))
    })
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpStream, UdpSocket};
    use std::time::Duration;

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

    #[test]
    fn repairs_a_socket_that_a_worker_has_shut_down() {
        let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let client = UdpSocket::bind(any).unwrap();
        for how in [None, Some(Shutdown::Read), Some(Shutdown::Write), Some(Shutdown::Both)] {
            let socket = Socket::open(SocketId::Udp { address: any, destination: None }).unwrap();
            let address = socket.local_address().unwrap();
            client.send_to(b"old", address).unwrap();
            if let Some(how) = how {
                // The call takes effect, although it fails for a socket without a peer.
                SockRef::from(&*socket.fd).shutdown(how).unwrap_err();
            }
            assert_eq!(socket.is_shut_down(any.ip()).unwrap(), how.is_some());
            socket.repair().unwrap();
            assert!(!socket.is_shut_down(any.ip()).unwrap());
            client.send_to(b"new", address).unwrap();
            let (server, mut first) = (UdpSocket::from(socket.fd.try_clone().unwrap()), [0; 3]);
            server.set_nonblocking(false).unwrap();
            server.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
            server.recv(&mut first).unwrap();
            assert_eq!(&first, if how.is_some() { b"new" } else { b"old" });
        }
        let listener = Socket::open(SocketId::Tcp(any)).unwrap();
        SockRef::from(&*listener.fd).shutdown(Shutdown::Both).unwrap();
        listener.repair().unwrap();
        TcpStream::connect(listener.local_address().unwrap()).unwrap();
    }
}
