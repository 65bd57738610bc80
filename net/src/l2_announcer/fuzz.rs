//! The fuzz harness for ARP and NDP frames.

use std::net::{Ipv4Addr, Ipv6Addr};

use super::frame::{Message, NeighborProtocol};

/// A request and a reply with the addresses of the message must be parsed with the same addresses.
pub fn neighbor_message(frame: &[u8]) -> bool {
    let (is_arp, is_ndp) = (round_trip::<Ipv4Addr>(frame), round_trip::<Ipv6Addr>(frame));
    is_arp || is_ndp
}

fn round_trip<A: NeighborProtocol>(frame: &[u8]) -> bool {
    let parse = <A as NeighborProtocol>::parse;
    let Some(Message { sender, target, .. }) = parse(frame) else { return false };
    assert_eq!(parse(&A::request(None, sender, target)), Some(Message { is_request: true, sender, target }));
    let own = ([2, 0, 0, 0, 0, 1], target);
    let reply = parse(&A::reply(own, sender)).expect("parse a reply");
    assert_eq!((reply.is_request, reply.sender), (false, own));
    true
}
