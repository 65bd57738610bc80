//! Runs the tests of `network.rs` that depend on packet filter rules with legacy iptables.

#[cfg(test)]
const IPTABLES: bool = true;

#[cfg(test)]
#[path = "network/anti_spoofing.rs"]
mod anti_spoofing;

#[cfg(test)]
#[path = "network/dual_stack.rs"]
mod dual_stack;

#[cfg(test)]
#[expect(dead_code, reason = "some fixtures are for the other tests")]
#[path = "network/lab.rs"]
mod lab;

#[cfg(test)]
#[path = "network/pods.rs"]
mod pods;

#[cfg(test)]
#[path = "network/policies.rs"]
mod policies;

#[cfg(test)]
#[path = "network/services.rs"]
mod services;
