//! The generic netlink client for WireGuard devices, keys and peers. Constants are from linux/genetlink.h and
//! linux/wireguard.h.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ipnet::IpNet;
use nix::errno::Errno;
use tokio::sync::OnceCell;

use super::Result;
use super::attributes::{self, Attributes};
use super::socket::{ACK, LIST, Request, Socket};
use crate::wireguard::key::{PrivateKey, PublicKey};

/// The generic netlink controller, which resolves family names.
const CONTROLLER: u16 = 0x10;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

/// The size of the generic netlink header.
const HEADER: usize = 4;
const GET_DEVICE: u8 = 0;
const SET_DEVICE: u8 = 1;

const DEVICE_NAME: u16 = 2;
const DEVICE_PRIVATE_KEY: u16 = 3;
const DEVICE_PUBLIC_KEY: u16 = 4;
const DEVICE_PORT: u16 = 6;
const DEVICE_PEERS: u16 = 8;

const PEER_KEY: u16 = 1;
const PEER_FLAGS: u16 = 3;
const PEER_ENDPOINT: u16 = 4;
const PEER_KEEPALIVE: u16 = 5;
const PEER_HANDSHAKE: u16 = 6;
const PEER_RANGES: u16 = 9;

const REMOVE: u32 = 1;
const REPLACE_RANGES: u32 = 2;

const RANGE_FAMILY: u16 = 1;
const RANGE_ADDRESS: u16 = 2;
const RANGE_LENGTH: u16 = 3;

const IPV4: u16 = 2;
const IPV6: u16 = 10;

/// The persistent keepalive interval in seconds, which keeps NAT mappings open. WireGuard's manual recommends this
/// value.
const KEEPALIVE: u16 = 25;
/// Allowed IPs per message. This keeps the attribute well below its 16-bit length limit.
const CHUNK: usize = 1000;

/// The state of a WireGuard interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Device {
    pub(crate) key: Option<PublicKey>,
    pub(crate) peers: Vec<KernelPeer>,
}

/// A peer as configured in the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KernelPeer {
    pub(crate) key: PublicKey,
    /// The peer's last known endpoint.
    pub(crate) endpoint: Option<SocketAddr>,
    pub(crate) handshake: Option<SystemTime>,
    pub(crate) ranges: BTreeSet<IpNet>,
}

/// A change to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PeerChange {
    /// Creates or updates the peer and adds these allowed IPs, taking them from any other peer.
    Upsert {
        key: PublicKey,
        endpoint: Option<SocketAddr>,
        ranges: Vec<IpNet>,
    },
    /// Replaces the peer's allowed IPs.
    ReplaceAllowedIps {
        key: PublicKey,
        ranges: Vec<IpNet>,
    },
    Remove {
        key: PublicKey,
    },
}

/// A connection to the kernel.
pub(crate) struct Wireguard {
    socket: Socket,
    family: OnceCell<u16>,
}

impl Wireguard {
    pub(crate) fn open() -> Result<Self> {
        Ok(Self { socket: Socket::generic()?, family: OnceCell::new() })
    }

    async fn family(&self) -> Result<u16> {
        self.family.get_or_try_init(|| self.resolve_family()).await.copied()
    }

    async fn resolve_family(&self) -> Result<u16> {
        let mut request = Request::default();
        request.push(CONTROLLER, ACK, (GET_FAMILY, 0), &Attributes::new().text(FAMILY_NAME, "wireguard"));
        let mut responses = self.socket.request(request, |response| short(response.get(HEADER..)?, FAMILY_ID)).await?;
        responses.pop().ok_or_else(|| Errno::ENOENT.into())
    }

    pub(crate) async fn device(&self, name: &str) -> Result<Device> {
        let mut request = Request::default();
        request.push(self.family().await?, LIST, (GET_DEVICE, 0), &Attributes::new().text(DEVICE_NAME, name));
        let pieces = self.socket.request(request, |response| response.get(HEADER..).map(Device::read)).await?;
        Ok(Device::join(pieces))
    }

    /// Sets the private key and listen port. Setting the same key again does not end any session.
    pub(crate) async fn set_key_and_port(&self, name: &str, key: &PrivateKey, port: u16) -> Result<()> {
        let settings = Attributes::new()
            .text(DEVICE_NAME, name)
            .bytes(DEVICE_PORT, &port.to_ne_bytes())
            .bytes(DEVICE_PRIVATE_KEY, key.as_bytes());
        let mut request = Request::default();
        request.push(self.family().await?, ACK, (SET_DEVICE, 0), &settings);
        self.socket.request(request, |_| None::<()>).await.map(drop)
    }

    /// Applies the changes in order, each in its own message, since together they could exceed the size limit.
    pub(crate) async fn change(&self, name: &str, changes: &[PeerChange]) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let (mut request, family) = (Request::default(), self.family().await?);
        for change in changes.iter().flat_map(PeerChange::parts) {
            let peers = Attributes::new().nest(0, &change.attributes());
            let all = Attributes::new().text(DEVICE_NAME, name).nest(DEVICE_PEERS, &peers);
            request.push(family, 0, (SET_DEVICE, 0), &all);
        }
        request.acknowledge();
        self.socket.request(request, |_| None::<()>).await.map(drop)
    }
}

impl PeerChange {
    /// Splits the change to fit the message size limit. A server may relay for thousands of nodes.
    fn parts(&self) -> Vec<Self> {
        let mut first = self.clone();
        let rest = match &mut first {
            Self::Upsert { ranges, .. } | Self::ReplaceAllowedIps { ranges, .. } => {
                ranges.split_off(ranges.len().min(CHUNK))
            }
            Self::Remove { .. } => Vec::new(),
        };
        let key = self.key();
        let more = rest.chunks(CHUNK).map(|ranges| Self::Upsert { key, endpoint: None, ranges: ranges.to_vec() });
        std::iter::once(first).chain(more).collect()
    }

    fn key(&self) -> PublicKey {
        match self {
            Self::Upsert { key, .. } | Self::ReplaceAllowedIps { key, .. } | Self::Remove { key } => *key,
        }
    }

    fn attributes(&self) -> Attributes {
        let peer = |key: &PublicKey| Attributes::new().bytes(PEER_KEY, key.as_bytes());
        let flags = |flags: u32| flags.to_ne_bytes();
        match self {
            Self::Remove { key } => peer(key).bytes(PEER_FLAGS, &flags(REMOVE)),
            Self::ReplaceAllowedIps { key, ranges } => {
                peer(key).bytes(PEER_FLAGS, &flags(REPLACE_RANGES)).nest(PEER_RANGES, &all(ranges))
            }
            Self::Upsert { key, endpoint, ranges } => {
                let peer = peer(key).nest(PEER_RANGES, &all(ranges));
                let peer = match endpoint {
                    Some(endpoint) => peer.bytes(PEER_ENDPOINT, &socket_address(*endpoint)),
                    None => peer,
                };
                // Set this last: it sends a keepalive immediately, to the endpoint configured so far.
                peer.bytes(PEER_KEEPALIVE, &KEEPALIVE.to_ne_bytes())
            }
        }
    }
}

impl Device {
    fn read(body: &[u8]) -> Self {
        let peers = attributes::find(body, DEVICE_PEERS).unwrap_or_default();
        let peers = attributes::read(peers).filter_map(|(_, peer)| KernelPeer::read(peer)).collect();
        Self { key: key(body, DEVICE_PUBLIC_KEY), peers }
    }

    /// Merges the parts of a dump. A peer with many allowed IPs continues in the next part.
    fn join(pieces: Vec<Self>) -> Self {
        let mut whole = Self::default();
        for piece in pieces {
            whole.key = whole.key.or(piece.key);
            for peer in piece.peers {
                match whole.peers.last_mut().filter(|last| last.key == peer.key) {
                    Some(last) => last.ranges.extend(peer.ranges),
                    None => whole.peers.push(peer),
                }
            }
        }
        whole
    }
}

impl KernelPeer {
    fn read(peer: &[u8]) -> Option<Self> {
        let ranges = attributes::find(peer, PEER_RANGES).unwrap_or_default();
        Some(Self {
            key: key(peer, PEER_KEY)?,
            endpoint: attributes::find(peer, PEER_ENDPOINT).and_then(read_socket_address),
            handshake: attributes::find(peer, PEER_HANDSHAKE).and_then(time),
            ranges: attributes::read(ranges).filter_map(|(_, range)| read_range(range)).collect(),
        })
    }
}

fn key(body: &[u8], kind: u16) -> Option<PublicKey> {
    attributes::find(body, kind)?.first_chunk().copied().map(PublicKey::new)
}

/// Generic netlink uses native byte order.
fn short(body: &[u8], kind: u16) -> Option<u16> {
    Some(u16::from_ne_bytes(*attributes::find(body, kind)?.first_chunk()?))
}

/// Parses seconds and nanoseconds. Zero means never.
fn time(value: &[u8]) -> Option<SystemTime> {
    let (seconds, rest) = value.split_first_chunk()?;
    let (seconds, rest) = (u64::try_from(i64::from_ne_bytes(*seconds)).ok()?, i64::from_ne_bytes(*rest.first_chunk()?));
    let since = Duration::new(seconds, u32::try_from(rest).ok()?);
    (!since.is_zero()).then(|| UNIX_EPOCH.checked_add(since)).flatten()
}

fn all(ranges: &[IpNet]) -> Attributes {
    ranges.iter().fold(Attributes::new(), |all, range| {
        let family = if matches!(range, IpNet::V4(_)) { IPV4 } else { IPV6 };
        let one = Attributes::new()
            .bytes(RANGE_FAMILY, &family.to_ne_bytes())
            .bytes(RANGE_ADDRESS, &octets(range.network()))
            .bytes(RANGE_LENGTH, &[range.prefix_len()]);
        all.nest(0, &one)
    })
}

fn read_range(range: &[u8]) -> Option<IpNet> {
    let address = attributes::find(range, RANGE_ADDRESS)?;
    let length = *attributes::find(range, RANGE_LENGTH)?.first()?;
    let address = match short(range, RANGE_FAMILY)? {
        IPV4 => IpAddr::from(*address.first_chunk::<4>()?),
        _ => IpAddr::from(*address.first_chunk::<16>()?),
    };
    IpNet::new(address, length).ok()
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// `sockaddr_in` or `sockaddr_in6`.
fn socket_address(address: SocketAddr) -> Vec<u8> {
    let (port, ip) = (address.port().to_be_bytes(), octets(address.ip()));
    match address {
        SocketAddr::V4(_) => [&IPV4.to_ne_bytes()[..], &port, &ip, &[0; 8]].concat(),
        SocketAddr::V6(_) => [&IPV6.to_ne_bytes()[..], &port, &[0; 4], &ip, &[0; 4]].concat(),
    }
}

fn read_socket_address(value: &[u8]) -> Option<SocketAddr> {
    let family = u16::from_ne_bytes(*value.first_chunk()?);
    let port = u16::from_be_bytes(*value.get(2..)?.first_chunk()?);
    let ip = match family {
        IPV4 => IpAddr::from(*value.get(4..)?.first_chunk::<4>()?),
        IPV6 => IpAddr::from(*value.get(8..)?.first_chunk::<16>()?),
        _ => return None,
    };
    Some(SocketAddr::new(ip, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: PublicKey = PublicKey::new([7; 32]);

    fn nets(texts: &[&str]) -> Vec<IpNet> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn encodes_peer() {
        let endpoint = Some("192.0.2.7:51820".parse().unwrap());
        let peer = PeerChange::Upsert { key: KEY, endpoint, ranges: nets(&["10.42.7.0/24"]) }.attributes();
        let wanted = [
            &[36, 0, 1, 0][..],
            &[7; 32],
            // One allowed IP: family, address and prefix length, each padded to four bytes.
            &[32, 0, 9, 0x80, 28, 0, 0, 0x80],
            &[6, 0, 1, 0, 2, 0, 0, 0],
            &[8, 0, 2, 0, 10, 42, 7, 0],
            &[5, 0, 3, 0, 24, 0, 0, 0],
            &[20, 0, 4, 0, 2, 0, 0xca, 0x6c, 192, 0, 2, 7, 0, 0, 0, 0, 0, 0, 0, 0],
            &[6, 0, 5, 0, 25, 0, 0, 0],
        ];
        assert_eq!(peer.encoded().unwrap(), wanted.concat());
        let gone = PeerChange::Remove { key: KEY }.attributes();
        assert_eq!(gone.encoded().unwrap()[36..], [8, 0, 3, 0, 1, 0, 0, 0]);
        let less = PeerChange::ReplaceAllowedIps { key: KEY, ranges: Vec::new() }.attributes();
        assert_eq!(
            less.encoded().unwrap()[36..],
            [8, 0, 3, 0, 2, 0, 0, 0, 4, 0, 9, 0x80],
            "an empty list takes all away"
        );
    }

    #[test]
    fn splits_allowed_ips_of_thousands_of_nodes() {
        let ranges: Vec<IpNet> = (0..3 * CHUNK).map(|n| format!("fd42:0:0:{n:x}::/64").parse().unwrap()).collect();
        let endpoint = Some("192.0.2.7:51820".parse().unwrap());
        for change in [
            PeerChange::Upsert { key: KEY, endpoint, ranges: ranges.clone() },
            PeerChange::ReplaceAllowedIps { key: KEY, ranges: ranges.clone() },
        ] {
            let parts = change.parts();
            assert!(parts.iter().all(|part| part.attributes().encoded().is_some()));
            assert_eq!(std::mem::discriminant(&parts[0]), std::mem::discriminant(&change));
            let all = parts.iter().flat_map(|part| match part {
                PeerChange::Upsert { ranges, .. } | PeerChange::ReplaceAllowedIps { ranges, .. } => ranges.clone(),
                PeerChange::Remove { .. } => Vec::new(),
            });
            assert_eq!(all.collect::<Vec<_>>(), ranges);
        }
        assert_eq!(PeerChange::Remove { key: KEY }.parts(), [PeerChange::Remove { key: KEY }]);
    }

    #[test]
    fn round_trips_peer_split_across_messages() {
        let endpoint: SocketAddr = "[2001:db8::7]:51821".parse().unwrap();
        let piece = |ranges: &[&str], head: Attributes| {
            let change = PeerChange::Upsert { key: KEY, endpoint: Some(endpoint), ranges: nets(ranges) };
            let shaken = [1_700_000_000_i64.to_ne_bytes(), 5_i64.to_ne_bytes()].concat();
            let peer = change.attributes().bytes(PEER_HANDSHAKE, &shaken);
            let all = head.nest(DEVICE_PEERS, &Attributes::new().nest(0, &peer));
            Device::read(all.encoded().unwrap())
        };
        let first = piece(&["10.42.7.0/24"], Attributes::new().bytes(DEVICE_PUBLIC_KEY, &[9; 32]));
        let device = Device::join(vec![first, piece(&["fd42:0:0:7::/64"], Attributes::new())]);
        assert_eq!(device.key, Some(PublicKey::new([9; 32])));
        let handshake = UNIX_EPOCH + Duration::new(1_700_000_000, 5);
        let ranges = nets(&["10.42.7.0/24", "fd42:0:0:7::/64"]).into_iter().collect();
        assert_eq!(
            device.peers,
            [KernelPeer { key: KEY, endpoint: Some(endpoint), handshake: Some(handshake), ranges }]
        );
    }

    #[test]
    fn peer_without_handshake_has_no_time() {
        assert_eq!(time(&[0; 16]), None);
        assert_eq!(time(&[0; 9]), None);
    }
}
