//! Determines whether the host's firewalls accept a new TCP connection to a local port. It reads the filter chains of
//! the input hook and sends no packet, because a connection from the host itself passes other rules.
//!
//! The connection comes from a client in the host's own subnet, on the interface that has the address. A rule that
//! denies only some clients is ignored. A rule that opens the port for only some clients counts as opening it. If the
//! result depends on a condition that is not supported here, the verdict is unknown.

mod iptables;
mod nft;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::if_nametoindex;
use serde::{Deserialize, Serialize};

use super::iptables_legacy;
use super::ruleset::Action;
use crate::netlink::nftables::Family;
use crate::netns::Netns;

/// The kernel's limit on nested jumps.
const MAX_JUMP_DEPTH: usize = 16;
/// Stands for the target of a verdict map with an unknown key. No chain has an empty name.
const ANY_VERDICT: &str = "";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InboundCheck {
    pub address: SocketAddr,
    pub verdict: InboundVerdict,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum InboundVerdict {
    Open,
    Blocked {
        /// The base chain, such as `table inet filter, chain input`.
        chain: String,
        /// The command that opens the port.
        fix: String,
    },
    Unknown {
        reason: String,
    },
}

/// The first packet of the connection.
#[derive(Clone, Debug)]
struct Packet {
    destination: SocketAddr,
    interface: String,
    interface_index: u32,
}

/// The results of a rule's conditions so far.
#[derive(Clone, Copy, Debug, Default)]
struct Conditions {
    /// One is false for every client.
    failed: bool,
    /// One is not supported.
    unknown: bool,
    /// One selects clients.
    selects_clients: bool,
    /// One selects clients, and not those in the host's subnet.
    other_clients: bool,
    /// One selects the destination port.
    names_port: bool,
}

impl Conditions {
    fn require(&mut self, holds: Option<bool>) {
        self.failed |= holds == Some(false);
        self.unknown |= holds.is_none();
    }

    fn require_port(&mut self, holds: Option<bool>) {
        self.names_port = true;
        self.require(holds);
    }

    fn select_clients(&mut self, includes_subnet: bool) {
        self.selects_clients = true;
        self.other_clients |= !includes_subnet;
    }

    /// `None` if the rule has no effect on the packet.
    fn step(self, action: Action) -> Option<Step> {
        let is_ignored = match action {
            Action::Nothing => true,
            Action::Deny => self.selects_clients,
            Action::Accept => self.other_clients && !self.names_port,
            Action::Return | Action::Jump(_) | Action::Goto(_) => self.other_clients,
        };
        (!self.failed && !is_ignored).then_some(Step { action, is_certain: !self.unknown })
    }
}

/// A rule that matches the packet, or that may match it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Step {
    action: Action,
    is_certain: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Accepted,
    Denied,
    Returned,
}

/// One table, reduced to the rules that affect the packet.
#[derive(Debug, Default)]
struct Steps {
    chains: BTreeMap<String, Vec<Step>>,
    /// The chains that are already evaluated, so that the work stays linear.
    outcomes: BTreeMap<String, BTreeSet<Outcome>>,
}

impl Steps {
    /// Whether a base chain accepts the packet. `None` if that depends on an unknown condition.
    fn accepts(&mut self, chain: &str, policy_drops: bool) -> Option<bool> {
        let is_accepted =
            |outcome: Outcome| outcome == Outcome::Accepted || (outcome == Outcome::Returned && !policy_drops);
        let results: BTreeSet<bool> = self.walk(chain, 0).into_iter().map(is_accepted).collect();
        results.first().copied().filter(|_| results.len() == 1)
    }

    /// All outcomes that the chain can have.
    fn walk(&mut self, chain: &str, depth: usize) -> BTreeSet<Outcome> {
        if chain == ANY_VERDICT {
            return BTreeSet::from([Outcome::Accepted, Outcome::Denied]);
        }
        if let Some(known) = self.outcomes.get(chain) {
            return known.clone();
        }
        let steps = self.chains.get(chain).filter(|_| depth <= MAX_JUMP_DEPTH).cloned().unwrap_or_default();
        let (mut outcomes, mut reaches_end) = (BTreeSet::new(), true);
        for Step { action, is_certain } in steps {
            let (found, continues) = match action {
                Action::Nothing => continue,
                Action::Accept => (BTreeSet::from([Outcome::Accepted]), false),
                Action::Deny => (BTreeSet::from([Outcome::Denied]), false),
                Action::Return => (BTreeSet::from([Outcome::Returned]), false),
                Action::Goto(next) => (self.walk(&next, depth + 1), false),
                Action::Jump(next) => {
                    let mut found = self.walk(&next, depth + 1);
                    let returns = found.remove(&Outcome::Returned);
                    (found, returns)
                }
            };
            outcomes.extend(found);
            if is_certain && !continues {
                reaches_end = false;
                break;
            }
        }
        outcomes.extend(reaches_end.then_some(Outcome::Returned));
        self.outcomes.insert(chain.to_owned(), outcomes.clone());
        outcomes
    }

    /// The verdict of a base chain. `command` is the generic way to open the port.
    fn verdict(
        &mut self,
        (chain, policy_drops): (&str, bool),
        table: &str,
        port: u16,
        command: String,
    ) -> InboundVerdict {
        let place = format!("{table}, chain {chain}");
        let has = |prefix: &str| self.chains.keys().any(|name| name.starts_with(prefix));
        let fix = if has("ufw-") || has("ufw6-") {
            format!("ufw allow {port}/tcp")
        } else if table.ends_with(" firewalld") || has("INPUT_ZONES") {
            format!("firewall-cmd --permanent --add-port={port}/tcp && firewall-cmd --reload")
        } else {
            command
        };
        match self.accepts(chain, policy_drops) {
            Some(true) => InboundVerdict::Open,
            Some(false) => InboundVerdict::Blocked { chain: place, fix },
            None => InboundVerdict::Unknown { reason: format!("{place} has rules that rk cannot evaluate") },
        }
    }
}

pub(crate) async fn check(host: &Netns, own_table: &str, addresses: &[SocketAddr]) -> Vec<InboundCheck> {
    if addresses.is_empty() {
        return Vec::new();
    }
    let tables = nft::read(host, own_table).await.map_err(|error| format!("cannot read the nftables rules: {error}"));
    let mut checks = Vec::new();
    for address in addresses {
        let verdicts = match &tables {
            Ok(tables) => verdicts(tables, *address).await,
            Err(reason) => Err(reason.clone()),
        };
        let verdict = verdicts.map_or_else(|reason| InboundVerdict::Unknown { reason }, worst);
        checks.push(InboundCheck { address: *address, verdict });
    }
    checks
}

async fn verdicts(tables: &[nft::Table], destination: SocketAddr) -> Result<Vec<InboundVerdict>, String> {
    let packet = packet_to(destination)?;
    let family = if destination.is_ipv4() { Family::Ip } else { Family::Ip6 };
    let tables = tables.iter().filter(|table| [family, Family::Inet].contains(&table.family));
    let mut verdicts: Vec<_> = tables.flat_map(|table| table.verdicts(&packet)).collect();
    match iptables_legacy::listing(family).await {
        Ok(legacy) => verdicts.extend(legacy.map(|(tool, listed)| iptables::verdict(tool.name, &listed, &packet))),
        Err(reason) => verdicts.push(InboundVerdict::Unknown { reason }),
    }
    Ok(verdicts)
}

/// A packet must pass every base chain.
fn worst(verdicts: Vec<InboundVerdict>) -> InboundVerdict {
    let rank = |verdict: &InboundVerdict| match verdict {
        InboundVerdict::Blocked { .. } => 0,
        InboundVerdict::Unknown { .. } => 1,
        InboundVerdict::Open => 2,
    };
    verdicts.into_iter().min_by_key(rank).unwrap_or(InboundVerdict::Open)
}

fn packet_to(destination: SocketAddr) -> Result<Packet, String> {
    let ip_of = |interface: &InterfaceAddress| {
        let address = interface.address.as_ref()?;
        let ipv4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        ipv4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    };
    let mut interfaces = getifaddrs().map_err(|error| format!("cannot list the network interfaces: {error}"))?;
    let found = interfaces.find(|interface| ip_of(interface) == Some(destination.ip()));
    let label = found.ok_or_else(|| format!("no interface has the address {}", destination.ip()))?.interface_name;
    // An IPv4 address may have a label such as `eth0:1`.
    let interface = label.split(':').next().unwrap_or_default().to_owned();
    let interface_index = if_nametoindex(interface.as_str()).map_err(|error| format!("{interface}: {error}"))?;
    Ok(Packet { destination, interface, interface_index })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(chains: &[(&str, &[(Action, bool)])], policy_drops: bool) -> Option<bool> {
        let step = |(action, is_certain): &(Action, bool)| Step { action: action.clone(), is_certain: *is_certain };
        let chains = chains.iter().map(|(name, steps)| ((*name).to_owned(), steps.iter().map(step).collect()));
        Steps { chains: chains.collect(), ..Steps::default() }.accepts("input", policy_drops)
    }

    #[test]
    fn a_jump_returns_to_its_chain_and_a_goto_does_not() {
        let with = |first: Action| accepts(&[("input", &[(first, true), (Action::Accept, true)]), ("a", &[])], true);
        assert_eq!(with(Action::Jump("a".into())), Some(true));
        assert_eq!(with(Action::Goto("a".into())), Some(false));
    }

    #[test]
    fn an_unknown_condition_matters_only_if_it_changes_the_result() {
        assert_eq!(accepts(&[("input", &[(Action::Accept, false)])], false), Some(true));
        assert_eq!(accepts(&[("input", &[(Action::Deny, false)])], true), Some(false));
        assert_eq!(accepts(&[("input", &[(Action::Accept, false)])], true), None);
    }
}
