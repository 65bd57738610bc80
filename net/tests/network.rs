//! The network on real kernels: hosts and pods are network namespaces made for each test and removed after it.
//!
//! Needs root; skipped loudly otherwise. `ip`, `bridge`, `tc` and `nft` are only used to look.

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
#[path = "network/second.rs"]
mod second;

#[cfg(test)]
#[path = "network/dns.rs"]
mod dns;

#[cfg(test)]
#[path = "network/firewalls.rs"]
mod firewalls;

#[cfg(test)]
#[path = "network/policies.rs"]
mod policies;

#[cfg(test)]
#[path = "network/sources.rs"]
mod sources;

#[cfg(test)]
#[path = "network/announce.rs"]
mod announce;

#[cfg(test)]
#[path = "network/extra.rs"]
mod extra;

#[cfg(test)]
#[path = "network/wireguard.rs"]
mod wireguard;

#[cfg(test)]
#[path = "network/speed.rs"]
mod speed;
