//! Lists the ports that host processes listen on, from `/proc/net`, so that [`crate::nft::port_conflicts`] does not
//! redirect them. Unprivileged ports of regular users only count on loopback addresses; otherwise any local user could
//! hijack a Service's node port.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Seek as _, SeekFrom};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use crate::config::Protocol;
use crate::error::NetError;
use crate::family::Address;

/// The start of the ephemeral port range. UDP sockets in it are clients, not servers.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;
/// Lower UIDs are system accounts: root, and services installed by an administrator.
const FIRST_REGULAR_UID: u32 = 1000;

/// Socket states.
const UNCONNECTED: u8 = 0x07;
const LISTENS: u8 = 0x0a;

/// The kernel's socket tables. They are kept open, because each shows the network namespace of the thread that opened
/// it.
pub(crate) struct SocketTables(Vec<(Protocol, File)>);

impl SocketTables {
    /// Opens the tables of the calling thread's namespace.
    pub(crate) fn open() -> Result<Self, NetError> {
        let names = [("tcp", Protocol::Tcp), ("tcp6", Protocol::Tcp), ("udp", Protocol::Udp), ("udp6", Protocol::Udp)];
        let mut tables = Vec::new();
        for (name, protocol) in names {
            let path = PathBuf::from("/proc/thread-self/net").join(name);
            match File::open(&path) {
                Ok(file) => tables.push((protocol, file)),
                // The kernel has no IPv6 support.
                Err(error) if error.kind() == io::ErrorKind::NotFound && name.ends_with('6') => {}
                Err(source) => return Err(NetError::File { path, source }),
            }
        }
        Ok(Self(tables))
    }

    /// Reads the listeners that clients of family `A` can reach.
    pub(crate) fn read<A: Address>(&self) -> io::Result<Listeners<A>> {
        let mut found = Listeners::default();
        for (protocol, mut file) in self.0.iter().map(|(protocol, file)| (*protocol, file)) {
            file.seek(SeekFrom::Start(0))?;
            for line in BufReader::new(file).lines().skip(1) {
                let Some(socket) = Socket::<A>::parse(&line?) else { continue };
                match (protocol, socket.state) {
                    (Protocol::Tcp, LISTENS) => {}
                    // Listening sockets come first. Skip the rest, which may be many thousands of connections.
                    (Protocol::Tcp, _) => break,
                    (_, UNCONNECTED) if socket.port < FIRST_EPHEMERAL_PORT => {}
                    _ => continue,
                }
                let address = socket.address.filter(|address| socket.takes_precedence(*address));
                found.0.extend(address.map(|address| (protocol, address, socket.port)));
            }
        }
        Ok(found)
    }
}

/// One line of a `/proc/net` socket table.
struct Socket<A: Address = Ipv4Addr> {
    /// `None` if the socket only serves the other family.
    address: Option<A>,
    port: u16,
    state: u8,
    /// The owner's UID.
    user: u32,
}

impl<A: Address> Socket<A> {
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let (address, port) = fields.next()?.split_once(':')?;
        let state = u8::from_str_radix(fields.nth(1)?, 16).ok()?;
        let user = fields.nth(3)?.parse().ok()?;
        Some(Self { address: A::reached_at(ip(address)?), port: u16::from_str_radix(port, 16).ok()?, state, user })
    }

    /// Whether the socket takes precedence over Services and host ports at this address.
    fn takes_precedence(&self, address: A) -> bool {
        let address: IpAddr = address.into();
        self.user < FIRST_REGULAR_UID || self.port < FIRST_UNPRIVILEGED_PORT || address.is_loopback()
    }
}

/// Parses an address, which the tables print as 32-bit words in native byte order.
fn ip(text: &str) -> Option<IpAddr> {
    let word = |at: usize| Some(u32::from_str_radix(text.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    if text.len() == 8 {
        return Some(Ipv4Addr::from(word(0)?).into());
    }
    let mut bytes = [0; 16];
    for (number, part) in bytes.chunks_exact_mut(4).enumerate() {
        part.copy_from_slice(&word(number * 8)?);
    }
    Some(Ipv6Addr::from(bytes).into())
}

/// The host's listening sockets. The unspecified address means all addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Listeners<A: Address = Ipv4Addr>(BTreeSet<(Protocol, A, u16)>);

impl<A: Address> Default for Listeners<A> {
    fn default() -> Self {
        Self(BTreeSet::new())
    }
}

impl<A: Address> Listeners<A> {
    /// Whether a socket listens on the wildcard address.
    pub(crate) fn everywhere(&self, protocol: Protocol, port: u16) -> bool {
        self.at(protocol, A::ANY, port)
    }

    /// Whether a socket listens on exactly this address.
    pub(crate) fn at(&self, protocol: Protocol, address: A, port: u16) -> bool {
        self.0.contains(&(protocol, address, port))
    }

    /// The ports of the sockets that are in only one of the two lists.
    pub(crate) fn changed_ports<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (Protocol, u16)> {
        self.0.symmetric_difference(&other.0).map(|(protocol, _, port)| (*protocol, *port))
    }

    /// The sockets bound to a specific address.
    pub(crate) fn single(&self) -> impl Iterator<Item = (Protocol, A, u16)> {
        self.0.iter().copied().filter(|(_, address, _)| *address != A::ANY)
    }
}

#[cfg(test)]
impl<A: Address, const N: usize> From<[(Protocol, A, u16); N]> for Listeners<A> {
    fn from(list: [(Protocol, A, u16); N]) -> Self {
        Self(list.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, UdpSocket};

    #[test]
    fn own_sockets_are_found_on_their_addresses() {
        let (tcp, udp) = (TcpListener::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
        let port = tcp.local_addr().unwrap().port();
        let tables = SocketTables::open().unwrap();
        let listeners = tables.read().unwrap();
        assert!(listeners.at(Protocol::Tcp, Ipv4Addr::LOCALHOST, port));
        assert!(!listeners.everywhere(Protocol::Tcp, port));
        let client = udp.local_addr().unwrap().port();
        assert_eq!(listeners.at(Protocol::Udp, Ipv4Addr::LOCALHOST, client), client < FIRST_EPHEMERAL_PORT);
        drop(tcp);
        assert!(!tables.read().unwrap().at(Protocol::Tcp, Ipv4Addr::LOCALHOST, port), "read anew");
    }

    /// Parses a listening socket from a line in the kernel's format.
    fn socket(address: &str, port: &str, user: u32) -> Socket {
        let rest = format!("0A 00000000:00000000 00:00000000 00000000 {user:>5}        0 31337 1");
        Socket::parse(&format!("   0: {address}:{port} 00000000:0000 {rest}")).unwrap()
    }

    #[test]
    fn regular_user_cannot_take_port_from_services() {
        let keeps = |port, user, address| socket("00000000", port, user).takes_precedence(address);
        for user in [1000, 65_534] {
            assert!(!keeps("7580", user, Ipv4Addr::UNSPECIFIED), "30080, of user {user}");
            assert!(keeps("7580", user, Ipv4Addr::LOCALHOST));
            assert!(keeps("0050", user, Ipv4Addr::UNSPECIFIED), "the system let it have port 80");
        }
        assert!(keeps("7580", 0, Ipv4Addr::UNSPECIFIED) && keeps("1538", 115, Ipv4Addr::UNSPECIFIED));
    }

    #[cfg(target_endian = "little")]
    #[test]
    fn includes_ipv6_sockets_that_accept_ipv4() {
        let of = |text: &str| socket(text, "192B", 0);
        let any = of("00000000000000000000000000000000");
        assert_eq!((any.address, any.port, any.state), (Some(Ipv4Addr::UNSPECIFIED), 6443, LISTENS));
        assert_eq!(of("0000000000000000FFFF0000010200C0").address, Some(Ipv4Addr::new(192, 0, 2, 1)));
        assert_eq!(of("00000000000000000000000001000000").address, None, "::1");
        assert_eq!(of("0100007F").address, Some(Ipv4Addr::LOCALHOST));
    }
}
