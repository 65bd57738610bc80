//! Networks of plain kernel devices, to compare rk's pod network with.
//!
//! The namespaces that take the place of pods have no names. The kernel removes them when their files are closed.

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd as _;
use std::panic::resume_unwind;
use std::path::Path;
use std::process::Command;
use std::thread;

use anyhow::Context as _;
use nix::sched::{CloneFlags, unshare};
use rk_tests::Host;
use rk_tests::host::in_namespace;
use rk_tests::process::check;

use super::traffic::NetworkPath;

/// Exists if `br_netfilter` is loaded. Without it, a plain bridge does not translate the responses to DNAT traffic.
pub(super) const BRIDGE_NETFILTER: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";
/// The MTU of rk's pods on an Ethernet network.
const MTU: u32 = 1450;
/// Takes the place of a Service's cluster IP.
const VIRTUAL_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 43, 0, 1));

pub(super) fn veth_pair() -> anyhow::Result<NetworkPath> {
    let (client, server) = (new_namespace()?, new_namespace()?);
    run(&client, &format!("ip link add eth0 type veth peer name eth0 netns {}", file_path(&server)))?;
    bring_up(&client, "eth0", address(0, 2))?;
    bring_up(&server, "eth0", address(0, 3))?;
    Ok(NetworkPath { client, server, address: address(0, 3) })
}

pub(super) fn bridge(node: &Host) -> anyhow::Result<NetworkPath> {
    let node = node.network_namespace();
    add_bridge(&node, 0)?;
    if Path::new(BRIDGE_NETFILTER).exists() {
        set_sysctl(&node, BRIDGE_NETFILTER, "0")?;
    }
    Ok(NetworkPath { client: add_pod(&node, 0, 2)?, server: add_pod(&node, 0, 3)?, address: address(0, 3) })
}

pub(super) fn bridge_with_dnat(node: &Host) -> anyhow::Result<NetworkPath> {
    let path = bridge(node)?;
    add_dnat(&node.network_namespace(), path.address)?;
    Ok(NetworkPath { address: VIRTUAL_IP, ..path })
}

/// Two nodes with a bridge each, which route to each other's pods through a VXLAN device.
pub(super) fn vxlan_with_dnat(first: &Host, second: &Host) -> anyhow::Result<NetworkPath> {
    const TUNNEL_SUBNET: u8 = 9;
    for (host, subnet, peer, peer_subnet) in [(first, 1, second, 2), (second, 2, first, 1)] {
        let (node, local, remote) = (host.network_namespace(), &host.address, &peer.address);
        add_bridge(&node, subnet)?;
        run(&node, &format!("ip link add vxlan0 type vxlan id 1 local {local} remote {remote} dstport 8472 dev eth0"))?;
        bring_up(&node, "vxlan0", address(TUNNEL_SUBNET, subnet))?;
        let (pods, gateway) = (address(peer_subnet, 0), address(TUNNEL_SUBNET, peer_subnet));
        run(&node, &format!("ip route add {pods}/24 via {gateway}"))?;
        add_dnat(&node, address(2, 2))?;
    }
    let (client, server) = (add_pod(&first.network_namespace(), 1, 2)?, add_pod(&second.network_namespace(), 2, 2)?);
    Ok(NetworkPath { client, server, address: VIRTUAL_IP })
}

fn address(subnet: u8, host: u8) -> IpAddr {
    Ipv4Addr::new(10, 42, subnet, host).into()
}

fn add_bridge(node: &File, subnet: u8) -> anyhow::Result<()> {
    run(node, "ip link add br0 type bridge")?;
    bring_up(node, "br0", address(subnet, 1))
}

/// Connects a new namespace to the node's bridge.
fn add_pod(node: &File, subnet: u8, host: u8) -> anyhow::Result<File> {
    let pod = new_namespace()?;
    let peer = format!("name eth0 mtu {MTU} netns {}", file_path(&pod));
    run(node, &format!("ip link add pod{host} mtu {MTU} type veth peer {peer}"))?;
    run(node, &format!("ip link set pod{host} master br0 up"))?;
    bring_up(&pod, "eth0", address(subnet, host))?;
    run(&pod, &format!("ip route add default via {}", address(subnet, 1)))?;
    Ok(pod)
}

/// Translates [`VIRTUAL_IP`] to `endpoint`. The rule also enables conntrack in the namespace.
fn add_dnat(node: &File, endpoint: IpAddr) -> anyhow::Result<()> {
    set_sysctl(node, "/proc/sys/net/ipv4/ip_forward", "1")?;
    set_sysctl(node, BRIDGE_NETFILTER, "1")?;
    run(node, "nft add table ip baseline")?;
    run(node, "nft add chain ip baseline prerouting { type nat hook prerouting priority dstnat ; }")?;
    run(node, "nft add chain ip baseline postrouting { type nat hook postrouting priority srcnat ; }")?;
    run(node, &format!("nft add rule ip baseline prerouting ip daddr {VIRTUAL_IP} dnat to {endpoint}"))
}

fn bring_up(namespace: &File, interface: &str, address: IpAddr) -> anyhow::Result<()> {
    run(namespace, &format!("ip addr add {address}/24 dev {interface}"))?;
    run(namespace, &format!("ip link set {interface} up"))
}

fn new_namespace() -> anyhow::Result<File> {
    let creator = thread::spawn(|| -> io::Result<File> {
        unshare(CloneFlags::CLONE_NEWNET)?;
        File::open("/proc/thread-self/ns/net")
    });
    creator.join().unwrap_or_else(|panic| resume_unwind(panic)).context("cannot create a network namespace")
}

/// The path at which other programs can open the namespace.
fn file_path(namespace: &File) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd())
}

fn run(namespace: &File, command_line: &str) -> anyhow::Result<()> {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", file_path(namespace))).arg("--").args(command_line.split_whitespace());
    check(&mut command, None).map(drop)
}

fn set_sysctl(namespace: &File, path: &str, value: &str) -> anyhow::Result<()> {
    in_namespace(namespace, || fs::write(path, value)).with_context(|| format!("cannot write {path}"))
}
