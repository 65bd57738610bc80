//! Simulated hosts: network namespaces joined by a bridge in its own namespace. Tests never touch the machine's
//! network, and deleting the namespaces cleans up everything.

use crate::process::check;
use nix::sched::{CloneFlags, setns};
use std::fs::File;
use std::io;
use std::net::TcpListener;
use std::panic::resume_unwind;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

static COUNT: AtomicU32 = AtomicU32::new(0);

/// A network of hosts, 10.99.0.0/24. Dropping it removes every namespace.
#[derive(Debug)]
pub struct Network {
    switch: String,
    hosts: u8,
}

/// One host on the network. Clones refer to the same host.
#[derive(Debug, Clone)]
pub struct Host {
    namespace: String,
    pub address: String,
}

fn ip(arguments: &str) {
    let result = check(Command::new("ip").args(arguments.split_whitespace()), None);
    result.unwrap_or_else(|error| panic!("ip {arguments}: {error:#}"));
}

/// Runs `work` on a thread in a network namespace. Sockets and threads that it creates stay in that namespace.
pub fn in_namespace<T: Send>(namespace: &File, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let enter_and_work = || {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        work()
    };
    std::thread::scope(|scope| scope.spawn(enter_and_work).join()).unwrap_or_else(|panic| resume_unwind(panic))
}

impl Default for Network {
    fn default() -> Self {
        Self::new()
    }
}

impl Network {
    pub fn new() -> Self {
        let switch = format!("rkt{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        ip(&format!("netns add {switch}"));
        ip(&format!("-n {switch} link add sw type bridge"));
        ip(&format!("-n {switch} link set sw up"));
        Self { switch, hosts: 0 }
    }

    /// Adds a host with an address and a default route to the switch, which does not respond.
    pub fn host(&mut self) -> Host {
        self.hosts += 1;
        let number = self.hosts;
        let host = Host { namespace: format!("{}h{number}", self.switch), address: format!("10.99.0.{}", 10 + number) };
        self.attach(&host, "");
        host
    }

    /// Creates the host's namespace and connects it to the switch. `options` are those of `ip link add` for eth0.
    fn attach(&self, host: &Host, options: &str) {
        let (switch, port, Host { namespace, address }) = (&self.switch, host.switch_port(), host);
        ip(&format!("netns add {namespace}"));
        ip(&format!("-n {switch} link add {port} type veth peer name eth0 {options} netns {namespace}"));
        ip(&format!("-n {switch} link set {port} master sw up"));
        ip(&format!("-n {namespace} link set lo up"));
        ip(&format!("-n {namespace} link set eth0 up"));
        ip(&format!("-n {namespace} addr add {address}/24 dev eth0"));
        ip(&format!("-n {namespace} route add default via 10.99.0.1"));
    }

    /// Replaces a host's namespace with a new one, as a reboot does. Only the IPv4 and MAC addresses stay.
    pub fn reset_host(&self, host: &Host) {
        let mac_address = host.mac_address();
        ip(&format!("-n {} link delete {}", self.switch, host.switch_port()));
        ip(&format!("netns delete {}", host.namespace));
        self.attach(host, &format!("address {mac_address}"));
    }

    /// Replaces a host's address and restores its default route.
    pub fn move_host(&self, host: &mut Host, address: &str) {
        let namespace = &host.namespace;
        ip(&format!("-n {namespace} addr del {}/24 dev eth0", host.address));
        ip(&format!("-n {namespace} addr add {address}/24 dev eth0"));
        ip(&format!("-n {namespace} route replace default via 10.99.0.1"));
        address.clone_into(&mut host.address);
    }

    /// Sets a host's switch port up or down.
    pub fn set_link(&self, host: &Host, up: bool) {
        ip(&format!("-n {} link set {} {}", self.switch, host.switch_port(), if up { "up" } else { "down" }));
    }

    /// Isolates a host from all others, or connects it again. Unlike with [`Network::set_link`], its link stays up.
    pub fn set_partitioned(&self, host: &Host, partitioned: bool) {
        let master = if partitioned { "nomaster" } else { "master sw" };
        ip(&format!("-n {} link set {} {master}", self.switch, host.switch_port()));
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let delete = |namespace: &str| {
            if let Err(error) = check(Command::new("ip").args(["netns", "delete", namespace]), None) {
                eprintln!("{error:#}");
            }
        };
        (1..=self.hosts).for_each(|number| delete(&format!("{}h{number}", self.switch)));
        delete(&self.switch);
    }
}

impl Host {
    fn switch_port(&self) -> String {
        format!("p{}", self.namespace.rsplit_once('h').map_or("", |(_, number)| number))
    }

    /// The MAC address of eth0.
    ///
    /// # Panics
    /// When the host has no such interface.
    pub fn mac_address(&self) -> String {
        let link = check(self.command("ip").args(["-brief", "link", "show", "eth0"]), None).expect("show eth0");
        // The columns are the name, the state and the address.
        link.split_whitespace().nth(2).expect("eth0 has a MAC address").to_owned()
    }

    /// The host's network namespace.
    ///
    /// # Panics
    /// When it cannot be opened.
    pub fn network_namespace(&self) -> File {
        File::open(format!("/run/netns/{}", self.namespace)).expect("open the namespace")
    }

    /// Adds an IPv6 address: fd99::11 for 10.99.0.11.
    pub fn add_ipv6(&self) -> String {
        let address = format!("fd99::{}", self.address.rsplit('.').next().unwrap_or_default());
        // The address is unique, so skip duplicate address detection and make it usable at once.
        ip(&format!("-n {} addr add {address}/64 dev eth0 nodad", self.namespace));
        address
    }

    /// Makes the host IPv6-only. `address` becomes the bracketed IPv6 address.
    pub fn leave_ipv4(&mut self) {
        let (namespace, address) = (&self.namespace, self.add_ipv6());
        ip(&format!("-n {namespace} addr del {}/24 dev eth0", self.address));
        ip(&format!("-n {namespace} -6 route add default via fd99::1 dev eth0"));
        self.address = format!("[{address}]");
    }

    /// A listener on this host's loopback, which this process serves.
    ///
    /// # Panics
    /// When the namespace cannot be entered.
    pub fn listen(&self) -> TcpListener {
        in_namespace(&self.network_namespace(), || TcpListener::bind("127.0.0.1:0")).expect("listen on loopback")
    }

    /// A command that runs on this host. Not `ip netns exec`: that remounts /sys and so hides the cgroups.
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.namespace)).arg("--").arg(program);
        command
    }
}
