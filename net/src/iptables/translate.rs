//! Translates a ruleset into iptables chains. Pure.
//!
//! iptables has no independent base chains: an `ACCEPT` of rk would skip the host's firewall, and one of the host would
//! skip rk's rules. So rk's chains return instead of accepting, and isolation is in the `mangle` table, which the host's
//! `filter` rules cannot override. That table cannot reject a packet, so it drops it.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::matches::{alternatives, of_key, protocol_name};
use super::{Extensions, MAX_CHAIN_NAME};
use crate::config::Protocol;
use crate::links::hash;
use crate::nft::model::{Action, ChainKind, Data, Hook, MASQUERADE_BIT, REJECT_PRIORITY, Rule, Ruleset, SetName};
use crate::nft::render::endpoint_chain;

/// The `nat` table cannot drop a packet. It sets this mark, and `filter` drops the packet. A single bit would also match
/// other programs' marks, such as wg-quick's 0xca6c. CNI plugins may change the upper half between the two tables.
pub(super) const DROP_MARK: &str = "0xb26b/0xffff";

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Chains {
    /// The arguments of each rule, by table and chain.
    pub(super) rules: BTreeMap<(&'static str, String), Vec<String>>,
    pub(super) jumps: Vec<Jump>,
}

/// A rule in a built-in chain that leads to one of rk's.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Jump {
    pub(super) table: &'static str,
    pub(super) from: String,
    pub(super) to: String,
}

pub(super) struct Translation<'a> {
    ruleset: &'a Ruleset,
    prefix: &'a str,
    pub(super) extensions: Extensions,
    out: Chains,
}

/// Where a chain is used.
#[derive(Clone, Copy)]
struct Place {
    table: &'static str,
    /// The protocol of all packets that reach the chain, which DNAT needs.
    protocol: Option<Protocol>,
}

pub(super) fn translate(ruleset: &Ruleset, prefix: &str, extensions: Extensions) -> Result<Chains, String> {
    let mut translation = Translation { ruleset, prefix, extensions, out: Chains::default() };
    for (name, chain) in &ruleset.chains {
        let (table, hook) = match chain.kind {
            ChainKind::Regular => continue,
            ChainKind::Nat(hook, _) => ("nat", hook),
            ChainKind::Filter(hook, REJECT_PRIORITY) => ("filter", hook),
            ChainKind::Filter(hook, _) => ("mangle", hook),
        };
        let to = translation.chain(name, Place { table, protocol: None })?;
        if let Some(rules) = translation.out.rules.get_mut(&(table, to.clone())).filter(|_| table == "filter") {
            rules.insert(0, format!("-m mark --mark {DROP_MARK} -j DROP"));
        }
        translation.out.jumps.push(Jump { table, from: built_in_chain(hook).to_owned(), to });
    }
    Ok(translation.out)
}

fn built_in_chain(hook: Hook) -> &'static str {
    match hook {
        Hook::Prerouting => "PREROUTING",
        Hook::Input => "INPUT",
        Hook::Forward => "FORWARD",
        Hook::Output => "OUTPUT",
        Hook::Postrouting => "POSTROUTING",
    }
}

impl<'a> Translation<'a> {
    /// The elements whose keys start with these bytes.
    pub(super) fn elements(
        &self,
        set: SetName,
        start: &[u8],
    ) -> impl Iterator<Item = (&'a Vec<u8>, &'a Data)> + use<'a> {
        let (elements, start) = (self.ruleset.sets.get(&set), start.to_vec());
        let from = elements.map(|elements| elements.range(start.clone()..));
        from.into_iter().flatten().take_while(move |(key, _)| key.starts_with(&start))
    }

    /// The name and timeout of the list of an endpoint's clients. The name is the same after a restart of rk, so the
    /// kernel keeps the list.
    pub(super) fn affinity_list(&self, endpoint: u32) -> Option<(String, u64)> {
        let rule = self.ruleset.chains.get(&endpoint_chain(endpoint))?.rules.first()?;
        let Action::UpdateAffinity { keep, .. } = rule.action else { return None };
        let name = format!("{}{:016x}", self.prefix, hash(rule.comment.as_deref()?.bytes()));
        self.extensions.recent.then_some((name, keep.as_secs()))
    }

    fn full_name(&self, name: &str) -> String {
        let full = format!("{}{name}", self.prefix);
        if full.len() <= MAX_CHAIN_NAME { full } else { format!("{}{:015x}", self.prefix, hash(name.bytes()) >> 4) }
    }

    /// Translates a chain and all that it leads to, and returns its name.
    fn chain(&mut self, name: &str, place: Place) -> Result<String, String> {
        let key = (place.table, self.full_name(name));
        if !self.out.rules.contains_key(&key) {
            let chain = self.ruleset.chains.get(name).ok_or_else(|| format!("chain {name} does not exist"))?;
            let mut rules = Vec::new();
            for rule in &chain.rules {
                let (actions, comment) = (self.actions(&rule.action, place)?, comment(rule));
                for conditions in alternatives(self, &rule.matches) {
                    rules.extend(actions.iter().map(|action| format!("{conditions}{comment}{action}")));
                }
            }
            self.out.rules.insert(key.clone(), rules);
        }
        Ok(key.1)
    }

    /// Adds a chain that the ruleset does not have, and returns the arguments that lead to it.
    fn helper(&mut self, name: &str, mark: &str, target: &str) -> String {
        let name = self.full_name(name);
        self.out
            .rules
            .insert(("nat", name.clone()), vec![format!("-j MARK --set-xmark {mark}"), format!("-j {target}")]);
        format!("-j {name}")
    }

    /// The ends of the rules that implement an action, in order.
    fn actions(&mut self, action: &Action, place: Place) -> Result<Vec<String>, String> {
        let one = match action {
            // No chain continues after a jump to a chain that accepts.
            Action::Accept | Action::Return => "-j RETURN".to_owned(),
            Action::Reject if place.table == "filter" => "-j REJECT".to_owned(),
            Action::Drop | Action::Reject => self.verdict(&Data::Drop, place)?,
            Action::Jump(chain) => format!("-j {}", self.chain(chain, place)?),
            Action::Goto(chain) => format!("-g {}", self.chain(chain, place)?),
            Action::Mark => format!("-j MARK --set-xmark {MASQUERADE_BIT:#x}/{MASQUERADE_BIT:#x}"),
            // An encapsulated packet keeps its mark, and would be masqueraded again.
            Action::Masquerade => {
                self.helper("masquerade", &format!("0/{MASQUERADE_BIT:#x}"), "MASQUERADE --random-fully")
            }
            Action::TranslateSource(ip) => format!("-j SNAT --to-source {ip}"),
            // The rule itself selects the protocol.
            Action::TranslateTo(ip, port) if place.protocol.is_none() => {
                self.verdict(&Data::Endpoint(*ip, *port), place)?
            }
            Action::TranslateTo(ip, port) => self.with_protocol(&Data::Endpoint(*ip, *port), place)?,
            Action::UpdateAffinity { endpoint, .. } => {
                let list = self.affinity_list(*endpoint);
                return Ok(list.map(|(name, _)| format!("-m recent --name {name} --set")).into_iter().collect());
            }
            Action::Dispatch(fields, map) | Action::Translate(fields, map) => {
                let lookups = self.elements(*map, &[]).map(|(key, data)| {
                    let (conditions, protocol) = of_key(*fields, key).ok_or("a map has an invalid key")?;
                    Ok(conditions + &self.verdict(data, Place { protocol, ..place })?)
                });
                return lookups.collect();
            }
            Action::Balance { group, size } => return self.random(SetName::endpoints_of(*group), *group, *size, place),
            Action::Choose { group, size } => return self.random(SetName::EndpointChains, *group, *size, place),
        };
        Ok(vec![one])
    }

    /// The rules that select each member of a group with the same probability.
    fn random(&mut self, map: SetName, group: u32, size: u32, place: Place) -> Result<Vec<String>, String> {
        let members = (1..=size).rev().zip(self.elements(map, &group.to_ne_bytes()));
        let rules = members.map(|(remaining, (_, data))| {
            let verdict = self.with_protocol(data, place)?;
            let probability = 1.0 / f64::from(remaining);
            let chance = format!("-m statistic --mode random --probability {probability:.10} {verdict}");
            Ok(if remaining == 1 { verdict } else { chance })
        });
        rules.collect()
    }

    fn with_protocol(&mut self, data: &Data, place: Place) -> Result<String, String> {
        let protocol = place.protocol.ok_or("a Service's chain has no protocol")?;
        Ok(format!("-p {} {}", protocol_name(protocol), self.verdict(data, place)?))
    }

    fn verdict(&mut self, data: &Data, place: Place) -> Result<String, String> {
        Ok(match data {
            Data::Goto(chain) => format!("-g {}", self.chain(chain, place)?),
            Data::Endpoint(ip, port) => format!("-j DNAT --to-destination {}", SocketAddr::new(*ip, *port)),
            Data::Drop if place.table == "nat" => self.helper("drop", DROP_MARK, "ACCEPT"),
            Data::Drop => "-j DROP".to_owned(),
            Data::None | Data::Through(_) => return Err("a set is used as a map".to_owned()),
        })
    }
}

/// Comments contain the names of objects, which must not add arguments or lines to the script.
fn comment(rule: &Rule) -> String {
    let is_safe = |letter: char| letter.is_ascii_alphanumeric() || " ,./:-".contains(letter);
    let text = rule.comment.as_deref().unwrap_or_default().replace(|letter| !is_safe(letter), "_");
    let text = text.trim_start_matches(['-', ' ']);
    if text.is_empty() { String::new() } else { format!("-m comment --comment \"{text}\" ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nft::model::{Chain, Match};

    fn translated(rule: Rule, extensions: Extensions) -> Vec<String> {
        let chain = Chain { kind: ChainKind::Filter(Hook::Forward, 0), rules: vec![rule] };
        let ruleset = Ruleset { chains: [("test".to_owned(), chain)].into(), ..Ruleset::default() };
        translate(&ruleset, "rk.", extensions).unwrap().rules.remove(&("mangle", "rk.test".to_owned())).unwrap()
    }

    #[test]
    fn a_comment_cannot_end_its_rule() {
        let rule = Rule::new([], Action::Reject).comment("--a\" -j ACCEPT\nCOMMIT\\");
        assert_eq!(translated(rule, Extensions::default()), ["-m comment --comment \"a_ -j ACCEPT_COMMIT_\" -j DROP"]);
    }

    #[test]
    fn uses_only_the_matches_that_the_kernel_has() {
        let rule = |condition| Rule::new([condition], Action::Drop);
        let (none, all) = (Extensions::default(), Extensions { owner: true, recent: true, rpfilter: true });
        assert_eq!(translated(rule(Match::ReversePathFails), all), ["-m rpfilter --invert -j DROP"]);
        assert!(translated(rule(Match::ReversePathFails), none).is_empty());
        assert_eq!(translated(rule(Match::SocketUser(7)), none), ["-m addrtype --src-type LOCAL -j DROP"]);
    }
}
