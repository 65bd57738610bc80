//! IPv6 Neighbor Discovery over Ethernet (RFC 4861): a 14-byte frame header, a 40-byte IPv6 header and a 32-byte
//! message. The sender's MAC address is read from the frame header, which is always present, rather than from the
//! options.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv6Addr;

use socket2::{Domain, SockFilter, Socket, Type};

use super::frame::{Host, Mac, Message, NeighborProtocol};

const HEADERS: usize = 14 + 40;
/// Length of a message without additional options.
const LENGTH: u8 = 32;
const ICMPV6: u8 = 58;
/// Proves that no router has forwarded the packet.
const HOP_LIMIT: u8 = 255;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Flags of a Neighbor Advertisement.
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// BPF opcodes from linux/filter.h: load a byte, jump if equal, return.
const LOAD: u16 = 0x30;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;

impl NeighborProtocol for Ipv6Addr {
    const ETHER_TYPE: u16 = 0x86dd;
    /// Keeps other IPv6 traffic from waking the process.
    const FILTER: &'static [SockFilter] = &[
        // Check the IPv6 next header, then the ICMPv6 type.
        SockFilter::new(LOAD, 0, 0, 20),
        SockFilter::new(JUMP_IF_EQUAL, 0, 4, ICMPV6 as u32),
        SockFilter::new(LOAD, 0, 0, 54),
        SockFilter::new(JUMP_IF_EQUAL, 1, 0, SOLICITATION as u32),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, ADVERTISEMENT as u32),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ];

    fn parse(frame: &[u8]) -> Option<Message<Self>> {
        let (headers, rest) = frame.split_first_chunk::<HEADERS>()?;
        let (addresses, to) = headers.split_last_chunk::<16>()?;
        let (rest_of_headers, from) = addresses.split_last_chunk::<16>()?;
        let (from, to) = (Ipv6Addr::from(*from), Ipv6Addr::from(*to));
        let (_, [high, low, next, hops]) = rest_of_headers.split_last_chunk::<4>()?;
        let message = rest.get(..usize::from(u16::from_be_bytes([*high, *low])))?;
        let ([kind, code, ..], rest) = message.split_first_chunk::<8>()?;
        let target = Ipv6Addr::from(*rest.first_chunk::<16>()?);
        let is_known = matches!(*kind, SOLICITATION | ADVERTISEMENT) && *code == 0;
        if (*next, *hops) != (ICMPV6, HOP_LIMIT) || !is_known || sum(from, to, message) != u16::MAX {
            return None;
        }
        let is_request = *kind == SOLICITATION;
        let mac = *headers.get(6..)?.first_chunk::<6>()?;
        Some(Message { is_request, sender: (mac, if is_request { from } else { target }), target })
    }

    fn request(whom: Option<Mac>, sender: Host<Self>, ip: Self) -> Vec<u8> {
        let group = group(ip);
        frame((whom.unwrap_or_else(|| mac(group)), group), sender, [SOLICITATION, 0], ip)
    }

    fn reply(own: Host<Self>, to: Host<Self>) -> Vec<u8> {
        // A sender without an address is doing duplicate address detection.
        let to = if to.1.is_unspecified() { None } else { Some(to) };
        to.map_or_else(
            || unsolicited_advertisement(own),
            |to| frame(to, own, [ADVERTISEMENT, SOLICITED | OVERRIDE], own.1),
        )
    }

    fn announcements(own: Host<Self>) -> Vec<Vec<u8>> {
        vec![unsolicited_advertisement(own)]
    }

    /// NICs and switches deliver multicast only to group members.
    fn join(requested: &[(Self, usize)]) -> io::Result<Option<Socket>> {
        if requested.is_empty() {
            return Ok(None);
        }
        let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
        // Several addresses may share a group.
        let groups: BTreeSet<_> = requested.iter().map(|(ip, interface)| (group(*ip), *interface)).collect();
        for (group, interface) in groups {
            let joined = u32::try_from(interface).map_err(io::Error::other);
            if let Err(error) = joined.and_then(|interface| socket.join_multicast_v6(&group, interface)) {
                tracing::warn!(%group, %error, "cannot join multicast group; neighbor solicitations for a load balancer IP may not reach \
                     this node");
            }
        }
        Ok(Some(socket))
    }
}

fn unsolicited_advertisement(own: Host<Ipv6Addr>) -> Vec<u8> {
    frame((mac(ALL_NODES), ALL_NODES), own, [ADVERTISEMENT, OVERRIDE], own.1)
}

/// The solicited-node multicast group of an address.
fn group(ip: Ipv6Addr) -> Ipv6Addr {
    let [.., first, second, third] = ip.octets();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(first), u16::from_be_bytes([second, third]))
}

/// The Ethernet address of a multicast group.
fn mac(group: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = group.octets();
    [0x33, 0x33, a, b, c, d]
}

/// The trailing option holds the sender's MAC address. Its type is 1 in solicitations and 2 in advertisements.
fn frame(to: Host<Ipv6Addr>, from: Host<Ipv6Addr>, [kind, flags]: [u8; 2], target: Ipv6Addr) -> Vec<u8> {
    let option = if kind == SOLICITATION { 1 } else { 2 };
    let (its_ip, own_ip, target) = (to.1.octets(), from.1.octets(), target.octets());
    let message = |[high, low]: [u8; 2]| {
        let parts: [&[u8]; 4] = [&[kind, 0, high, low, flags, 0, 0, 0], &target, &[option, 1], &from.0];
        parts.concat()
    };
    let message = message((!sum(from.1, to.1, &message([0, 0]))).to_be_bytes());
    let header = [0x60, 0, 0, 0, 0, LENGTH, ICMPV6, HOP_LIMIT];
    let parts: [&[u8]; 7] = [&to.0, &from.0, &[0x86, 0xdd], &header, &own_ip, &its_ip, &message];
    parts.concat()
}

/// The one's complement sum of the message and its pseudo-header. All bits are set if the message includes a valid
/// checksum.
fn sum(from: Ipv6Addr, to: Ipv6Addr, message: &[u8]) -> u16 {
    let length = u16::try_from(message.len()).unwrap_or(u16::MAX).to_be_bytes();
    let parts: [&[u8]; 5] = [&from.octets(), &to.octets(), &length, &[0, ICMPV6], message];
    let bytes = parts.concat();
    let words = bytes.chunks(2).map(|pair| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or_default()]));
    words.fold(0, |sum: u16, word| {
        let (sum, carries) = sum.overflowing_add(word);
        sum + u16::from(carries)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ip(last: u16) -> Ipv6Addr {
        Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0x12, last)
    }

    const OWN: Host<Ipv6Addr> = ([2, 0, 0, 0, 0, 1], ip(0x3401));
    const OTHER: Host<Ipv6Addr> = ([2, 0, 0, 0, 0, 2], ip(0x3402));

    #[test]
    fn encodes_neighbor_solicitation() {
        let frame = Ipv6Addr::request(None, OWN, OTHER.1);
        let expected: [u8; 86] = [
            0x33, 0x33, 0xff, 0x12, 0x34, 0x02, 2, 0, 0, 0, 0, 1, 0x86, 0xdd, 0x60, 0, 0, 0, 0, 32, 58, 255, 0x20, 1,
            0x0d, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x12, 0x34, 1, 0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, 0x12,
            0x34, 2, 135, 0, 0x7f, 0xf0, 0, 0, 0, 0, 0x20, 1, 0x0d, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x12, 0x34, 2, 1,
            1, 2, 0, 0, 0, 0, 1,
        ];
        assert_eq!(frame, expected);
    }

    #[test]
    fn round_trips_ndp_and_ignores_other_frames() {
        let read = |frame: &[u8]| Ipv6Addr::parse(frame);
        let (answer, question) = (Ipv6Addr::reply(OWN, OTHER), Ipv6Addr::request(Some(OTHER.0), OWN, OTHER.1));
        assert_eq!(read(&answer), Some(Message { is_request: false, sender: OWN, target: OWN.1 }));
        assert_eq!(read(&question), Some(Message { is_request: true, sender: OWN, target: OTHER.1 }));
        assert_eq!(read(&answer[..answer.len() - 1]), None);
        // The offsets of the hop limit, message type, checksum and target.
        for at in [21, 54, 56, 70] {
            let mut strange = answer.clone();
            strange[at] ^= 1;
            assert_eq!(read(&strange), None, "byte {at}");
        }
    }

    #[test]
    fn answers_duplicate_address_detection_by_multicast() {
        let told = Ipv6Addr::reply(OWN, (OTHER.0, Ipv6Addr::UNSPECIFIED));
        assert_eq!([told], *Ipv6Addr::announcements(OWN));
    }
}
