//! Encodes and decodes neighbor (ARP and NDP) and FDB entries.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::AddressFamily;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};

use super::family;

/// A neighbor or FDB entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Neighbour {
    pub(crate) interface: u32,
    pub(crate) ip: Option<IpAddr>,
    pub(crate) mac: Vec<u8>,
}

impl Neighbour {
    pub(super) fn read(message: NeighbourMessage) -> Self {
        let mut neighbour = Self { interface: message.header.ifindex, ip: None, mac: Vec::new() };
        for attribute in message.attributes {
            match attribute {
                NeighbourAttribute::Destination(address) => neighbour.ip = Self::address(&address),
                NeighbourAttribute::LinkLayerAddress(mac) => neighbour.mac = mac,
                _ => {}
            }
        }
        neighbour
    }

    /// FDB entries have the bridge family and may hold an address of either IP family.
    fn address(address: &NeighbourAddress) -> Option<IpAddr> {
        match address {
            NeighbourAddress::Inet(ip) => Some((*ip).into()),
            NeighbourAddress::Inet6(ip) => Some((*ip).into()),
            NeighbourAddress::Other(bytes) => <[u8; 4]>::try_from(bytes.as_slice())
                .map(|ip| Ipv4Addr::from(ip).into())
                .or_else(|_| <[u8; 16]>::try_from(bytes.as_slice()).map(|ip| Ipv6Addr::from(ip).into()))
                .ok(),
            _ => None,
        }
    }

    fn message(&self, family: AddressFamily, flags: NeighbourFlags) -> NeighbourMessage {
        let mut message = NeighbourMessage::default();
        message.header.family = family;
        message.header.ifindex = self.interface;
        message.header.state = NeighbourState::Permanent;
        message.header.flags = flags;
        let mac = (!self.mac.is_empty()).then(|| NeighbourAttribute::LinkLayerAddress(self.mac.clone()));
        let ip = self.ip.map(|ip| NeighbourAttribute::Destination(ip.into()));
        message.attributes = [ip, mac].into_iter().flatten().collect();
        message
    }

    pub(super) fn neighbour_message(&self) -> NeighbourMessage {
        self.message(self.ip.map(family).unwrap_or_default(), NeighbourFlags::empty())
    }

    pub(super) fn fdb_message(&self) -> NeighbourMessage {
        self.message(AddressFamily::Bridge, NeighbourFlags::Own)
    }

    /// A static FDB entry on the bridge port `interface`.
    pub(super) fn bridge_port_message(&self) -> NeighbourMessage {
        let mut message = self.message(AddressFamily::Bridge, NeighbourFlags::Controller);
        // A permanent entry would be the bridge's own address, and be delivered to the host.
        message.header.state = NeighbourState::Noarp;
        message
    }
}
