//! Network tests against the real kernel. Hosts and pods are network namespaces created for each test.
//!
//! The tests need root and are skipped with a message otherwise. `ip`, `bridge`, `tc` and `nft` are only used to set up
//! and inspect.

#[cfg(test)]
#[path = "network/lab.rs"]
mod lab;

#[cfg(test)]
#[path = "network/pods.rs"]
mod pods;

#[cfg(test)]
#[path = "network/services.rs"]
mod services;

#[cfg(test)]
#[path = "network/overlay.rs"]
mod overlay;

#[cfg(test)]
#[path = "network/dual_stack.rs"]
mod dual_stack;

#[cfg(test)]
#[path = "network/dns.rs"]
mod dns;

#[cfg(test)]
#[path = "network/dns_forwarding.rs"]
mod dns_forwarding;

#[cfg(test)]
#[path = "network/firewalls.rs"]
mod firewalls;

#[cfg(test)]
#[path = "network/policies.rs"]
mod policies;

#[cfg(test)]
#[path = "network/anti_spoofing.rs"]
mod anti_spoofing;

#[cfg(test)]
#[path = "network/l2_announcer.rs"]
mod l2_announcer;

#[cfg(test)]
#[path = "network/secondary_interfaces.rs"]
mod secondary_interfaces;

#[cfg(test)]
#[path = "network/wireguard.rs"]
mod wireguard;

#[cfg(test)]
#[path = "network/speed.rs"]
mod speed;

/// Whether the hosts use legacy iptables. `network_iptables.rs` runs the same tests with it.
#[cfg(test)]
const IPTABLES: bool = false;
