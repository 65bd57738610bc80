//! Adds, removes and recognizes the interface address of a virtual IP.
//!
//! The address has a full-length prefix and a limited lifetime, and it is deprecated from the start. The kernel
//! therefore does not select it as a source address. rk recognizes an IPv4 one by its label. IPv6 has no labels, so rk
//! recognizes an IPv6 one by its flags.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, CacheInfo};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP, NetlinkMessage, NetlinkPayload};

use super::{REPLACE, RouteSocket, address, address_message};
use crate::netlink::Result;

pub(crate) const LABEL_SUFFIX: &str = ":rk";
/// `IFNAMSIZ` without the terminating NUL.
const MAX_LABEL_BYTES: usize = 15;
pub(crate) const IPV6_FLAGS: AddressHeaderFlags = AddressHeaderFlags::Nodad.union(AddressHeaderFlags::Deprecated);

impl RouteSocket {
    /// Adds the virtual IP to the interface, or renews it. The kernel removes it after `seconds`.
    pub(crate) async fn lease_virtual_address(&self, index: u32, name: &str, ip: IpAddr, seconds: u32) -> Result<()> {
        self.execute(Message::NewAddress(lease_message(index, name, ip, seconds)), REPLACE).await
    }

    /// Removes the virtual IP from any interface that has it. An equal address that rk did not add stays.
    pub(crate) async fn remove_virtual_address(&self, ip: IpAddr) -> Result<()> {
        let read = |message| match message {
            Message::NewAddress(message) if is_virtual(&message) => address(&message),
            _ => None,
        };
        let all = self.request(Message::GetAddress(AddressMessage::default()), NLM_F_DUMP, read).await?;
        for (index, network) in all.into_iter().filter(|(_, network)| network.addr() == ip) {
            match self.execute(Message::DelAddress(address_message(index, network)), NLM_F_ACK).await {
                // The address has just expired.
                Err(error) if error.is(nix::errno::Errno::EADDRNOTAVAIL) => {}
                other => other?,
            }
        }
        Ok(())
    }
}

fn lease_message(index: u32, name: &str, ip: IpAddr, seconds: u32) -> AddressMessage {
    let mut message = address_message(index, IpNet::from(ip));
    // The preferred lifetime stays zero, which deprecates the address.
    let mut lifetimes = CacheInfo::default();
    lifetimes.ifa_valid = seconds;
    message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
    message.attributes.push(match ip {
        IpAddr::V4(_) => AddressAttribute::Label(label(name)),
        IpAddr::V6(_) => AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::Noprefixroute),
    });
    message
}

/// An alias such as `eth0:rk`. A long interface name is shortened.
fn label(interface: &str) -> String {
    let mut label = interface.to_owned();
    while label.len() + LABEL_SUFFIX.len() > MAX_LABEL_BYTES {
        label.pop();
    }
    label + LABEL_SUFFIX
}

pub(super) fn is_virtual(message: &AddressMessage) -> bool {
    let has_label = |one: &AddressAttribute| matches!(one, AddressAttribute::Label(it) if it.ends_with(LABEL_SUFFIX));
    match (message.header.family, message.header.prefix_len) {
        (AddressFamily::Inet, 32) => message.attributes.iter().any(has_label),
        (AddressFamily::Inet6, 128) => message.header.flags.contains(IPV6_FLAGS),
        _ => false,
    }
}

/// Whether an rtnetlink notification reports that a virtual IP was added or renewed.
pub(crate) fn is_lease_notification(datagram: &[u8]) -> bool {
    let payload = NetlinkMessage::<Message>::deserialize(datagram).map(|message| message.payload);
    matches!(payload, Ok(NetlinkPayload::InnerMessage(Message::NewAddress(message))) if is_virtual(&message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notification(message: Message) -> Vec<u8> {
        let mut message = NetlinkMessage::from(message);
        message.finalize();
        let mut bytes = vec![0; message.buffer_len()];
        message.serialize(&mut bytes);
        bytes
    }

    #[test]
    fn recognizes_only_the_renewal_of_a_virtual_ip() {
        for ip in ["192.0.2.100", "2001:db8::100"] {
            let ip: IpAddr = ip.parse().unwrap();
            let mut leased = lease_message(2, "eth0", ip, 2);
            if ip.is_ipv6() {
                // The kernel reports these flags in the header.
                leased.header.flags = IPV6_FLAGS;
            }
            assert!(is_lease_notification(&notification(Message::NewAddress(leased.clone()))), "{ip}");
            assert!(!is_lease_notification(&notification(Message::DelAddress(leased))), "{ip}");
            assert!(!is_lease_notification(&notification(Message::NewAddress(address_message(2, ip.into())))), "{ip}");
        }
        assert!(!is_lease_notification(&[1, 2, 3]));
    }

    #[test]
    fn label_fits_the_kernel_limit() {
        assert_eq!(label("eth0"), "eth0:rk");
        assert_eq!(label("enx001122334455"), "enx001122334:rk");
    }
}
