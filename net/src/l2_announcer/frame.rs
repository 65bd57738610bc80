//! The interface for address resolution, and its IPv4 implementation: ARP over Ethernet (RFC 826), with a 14-byte frame
//! header and a 28-byte message.

use std::io;
use std::net::Ipv4Addr;

use socket2::{SockFilter, Socket};

use crate::family::Address;

pub(super) type Mac = [u8; 6];
/// A host's MAC and IP address.
pub(super) type Host<A = Ipv4Addr> = (Mac, A);

const BROADCAST: Mac = [0xff; 6];
/// The target MAC address in a request.
pub(super) const ZERO_MAC: Mac = [0; 6];

const HEADER: usize = 14;
const LENGTH: usize = HEADER + 28;
/// The ARP hardware type (Ethernet), protocol type (IPv4) and their address lengths.
const KIND: [u8; 6] = [0, 1, 8, 0, 6, 4];
const OP_REQUEST: u8 = 1;
const OP_REPLY: u8 = 2;

/// A parsed ARP or NDP message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Message<A = Ipv4Addr> {
    pub(super) is_request: bool,
    /// The host that claims to have the address.
    pub(super) sender: Host<A>,
    /// The IP to resolve, in a request.
    pub(super) target: A,
}

/// The address resolution protocol of an IP family: ARP or NDP.
pub(super) trait NeighborProtocol: Address {
    /// From linux/if_ether.h.
    const ETHER_TYPE: u16;
    /// The BPF filter for the socket. Empty accepts all frames.
    const FILTER: &'static [SockFilter];

    fn parse(frame: &[u8]) -> Option<Message<Self>>;

    /// Builds a request for `ip`, unicast to `whom` if known and broadcast otherwise.
    fn request(whom: Option<Mac>, sender: Host<Self>, ip: Self) -> Vec<u8>;

    fn reply(own: Host<Self>, to: Host<Self>) -> Vec<u8>;

    /// Builds the gratuitous announcements for an address.
    fn announcements(own: Host<Self>) -> Vec<Vec<u8>>;

    /// Joins the multicast groups needed to receive requests for these IPs on their interfaces, if any. Membership
    /// lasts while the returned socket is open.
    fn join(requested: &[(Self, usize)]) -> io::Result<Option<Socket>>;
}

impl NeighborProtocol for Ipv4Addr {
    const ETHER_TYPE: u16 = 0x0806;
    const FILTER: &'static [SockFilter] = &[];

    fn parse(frame: &[u8]) -> Option<Message> {
        let message = frame.get(HEADER..LENGTH)?;
        let (kind, rest) = message.split_first_chunk::<6>()?;
        let (operation, rest) = rest.split_first_chunk::<2>()?;
        let (mac, rest) = rest.split_first_chunk::<6>()?;
        let (ip, rest) = rest.split_first_chunk::<4>()?;
        let target = rest.last_chunk::<4>()?;
        if *kind != KIND || !matches!(operation, [0, OP_REQUEST | OP_REPLY]) {
            return None;
        }
        let is_request = operation[1] == OP_REQUEST;
        Some(Message { is_request, sender: (*mac, Ipv4Addr::from(*ip)), target: Ipv4Addr::from(*target) })
    }

    fn request(whom: Option<Mac>, sender: Host, ip: Ipv4Addr) -> Vec<u8> {
        frame(whom.unwrap_or(BROADCAST), OP_REQUEST, sender, (ZERO_MAC, ip))
    }

    fn reply(own: Host, to: Host) -> Vec<u8> {
        frame(to.0, OP_REPLY, own, to)
    }

    /// Some hosts only accept gratuitous requests, others only gratuitous replies.
    fn announcements(own: Host) -> Vec<Vec<u8>> {
        vec![Self::request(None, own, own.1), frame(BROADCAST, OP_REPLY, own, own)]
    }

    fn join(_: &[(Self, usize)]) -> io::Result<Option<Socket>> {
        Ok(None)
    }
}

fn frame(to: Mac, operation: u8, sender: Host, target: Host) -> Vec<u8> {
    let (own_ip, its_ip) = (sender.1.octets(), target.1.octets());
    let parts: [&[u8]; 9] = [&to, &sender.0, &[8, 6], &KIND, &[0, operation], &sender.0, &own_ip, &target.0, &its_ip];
    parts.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Host = ([2, 0, 0, 0, 0, 1], Ipv4Addr::new(192, 0, 2, 1));
    const OTHER: Host = ([2, 0, 0, 0, 0, 2], Ipv4Addr::new(192, 0, 2, 2));

    #[test]
    fn encodes_arp_request() {
        let frame = Ipv4Addr::request(None, OWN, OTHER.1);
        let expected: [u8; LENGTH] = [
            255, 255, 255, 255, 255, 255, 2, 0, 0, 0, 0, 1, 8, 6, 0, 1, 8, 0, 6, 4, 0, 1, 2, 0, 0, 0, 0, 1, 192, 0, 2,
            1, 0, 0, 0, 0, 0, 0, 192, 0, 2, 2,
        ];
        assert_eq!(frame, expected);
    }

    #[test]
    fn round_trips_arp_and_ignores_other_frames() {
        let frame = Ipv4Addr::reply(OWN, OTHER);
        assert_eq!(Ipv4Addr::parse(&frame), Some(Message { is_request: false, sender: OWN, target: OTHER.1 }));
        assert_eq!(Ipv4Addr::parse(&frame[..LENGTH - 1]), None);
        let mut strange = frame.clone();
        strange[HEADER + 7] = 3;
        assert_eq!(Ipv4Addr::parse(&strange), None);
        strange = frame;
        strange[HEADER] = 9;
        assert_eq!(Ipv4Addr::parse(&strange), None);
    }
}
