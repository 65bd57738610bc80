//! Recognizes the machine that holds a node's Lease, by properties that a copy of the disk does not have. A match only
//! saves a wait, so a machine with new hardware can still run the node.

use std::fmt;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use sha2::{Digest as _, Sha256};

use crate::node_status::machine::MachineInfo;

/// Two hashes, each of which identifies a data directory on one machine. A data directory is locked, so a process that
/// finds its own ID in the Lease knows that the previous holder has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MachineId {
    /// Stays the same until a reboot, whatever happens to the network.
    boot: String,
    /// Survives a reboot, also with another IP address.
    hardware: String,
}

impl MachineId {
    /// `root` is the node's directory, and `ip` its address.
    pub(super) fn probe(root: &Path, ip: IpAddr) -> Self {
        let info = MachineInfo::probe(None).info;
        let directory = std::fs::metadata(root).ok();
        let device = directory.as_ref().map(std::fs::Metadata::dev).unwrap_or_default();
        let inode = directory.as_ref().map(std::fs::Metadata::ino).unwrap_or_default();
        // A VPN interface has no MAC address.
        let interface = mac_address(ip).unwrap_or_else(|| ip.to_string());
        Self {
            boot: short_hash(&format!("{} {device} {inode}", info.boot_id)),
            hardware: short_hash(&format!("{} {interface} {inode}", info.system_uuid)),
        }
    }

    /// `None` for the random ID that earlier releases write.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (boot, hardware) = text.split_once('.')?;
        Some(Self { boot: boot.to_owned(), hardware: hardware.to_owned() })
    }

    pub(super) fn is_same_machine(&self, other: &Self) -> bool {
        self.boot == other.boot || self.hardware == other.hardware
    }
}

impl fmt::Display for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.boot, self.hardware)
    }
}

fn short_hash(text: &str) -> String {
    Sha256::digest(text)[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The MAC address of the interface that has this IP address.
fn mac_address(ip: IpAddr) -> Option<String> {
    let interfaces: Vec<InterfaceAddress> = getifaddrs().ok()?.collect();
    let has_ip = |interface: &&InterfaceAddress| {
        interface.address.is_some_and(|address| match ip {
            IpAddr::V4(ip) => address.as_sockaddr_in().is_some_and(|address| address.ip() == ip),
            IpAddr::V6(ip) => address.as_sockaddr_in6().is_some_and(|address| address.ip() == ip),
        })
    };
    // An address can have a label, such as `eth0:1`.
    let name = interfaces.iter().find(has_ip)?.interface_name.split(':').next()?;

    let links = interfaces.iter().filter(|interface| interface.interface_name == name);
    let link = links.filter_map(|interface| interface.address?.as_link_addr().copied()).next()?;
    (link.addr()? != [0; 6]).then(|| link.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_directory_is_another_machine_but_another_address_is_not() {
        let [original, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let id = MachineId::probe(original.path(), [192, 0, 2, 1].into());
        assert_eq!(MachineId::parse(&id.to_string()).as_ref(), Some(&id));
        assert!(id.is_same_machine(&MachineId::probe(original.path(), [192, 0, 2, 2].into())));
        assert!(!id.is_same_machine(&MachineId::probe(copy.path(), [192, 0, 2, 1].into())));

        let rebooted = MachineId { boot: "next".to_owned(), ..id.clone() };
        assert!(id.is_same_machine(&rebooted));
    }
}
