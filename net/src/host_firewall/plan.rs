//! Plans the changes to rk's own rules in other firewalls' chains. Does no I/O.

use ipnet::IpNet;

use super::accept_rules::{AcceptRule, Match, TrafficSelectors};
use super::ruleset::{Chain, DefaultDeny, Rule, Table};
use crate::netlink::nftables::Family;
use crate::nft::model::{Hook, key};

/// A host firewall that blocks pod traffic and that rk cannot or may not change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{place} blocks pod traffic with {rule}, and {reason}. To allow it: {fix}")]
pub struct FirewallConflict {
    /// The blocking chain, such as `table inet firewalld, chain filter_FORWARD`.
    pub place: String,
    /// The blocking rule, such as `its policy`.
    pub rule: String,
    pub reason: String,
    /// The command that fixes it.
    pub fix: String,
}

/// An atomic change to rk's rules in one chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) family: Family,
    pub(crate) table: String,
    pub(crate) chain: String,
    /// Handles of rk's rules to delete.
    pub(crate) remove: Vec<u64>,
    /// Rules to insert at the top of the chain.
    pub(crate) insert: Vec<AcceptRule>,
    /// Describes what blocks rk's traffic in the chain.
    pub(crate) rule: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) changes: Vec<Change>,
    pub(crate) conflicts: Vec<FirewallConflict>,
}

/// Plans the changes. Without `links`, all of rk's rules are removed.
pub(crate) fn plan(tables: &[Table], links: Option<&TrafficSelectors>) -> Plan {
    let mut plan = Plan::default();
    for table in tables {
        for (name, chain) in &table.chains {
            let Some((hook, _)) = chain.base else { continue };
            let refusal = table.default_deny(chain);
            let desired = links
                .filter(|_| refusal.is_some())
                .map(|links| links.accept_rules(hook, table.family))
                .unwrap_or_default();
            let stays = |rule: &Rule| {
                let known = links.is_none_or(|links| links.peers.is_some());
                !known && refusal.is_some() && !desired.iter().any(|pass| pass.comment == comment(rule))
            };
            let own: Vec<_> =
                chain.rules.iter().enumerate().filter(|(_, rule)| rule.is_own() && !stays(rule)).collect();
            if is_up_to_date(&own, refusal, &desired) {
                continue;
            }
            let rule = refusal.map(|refusal| describe(refusal, chain)).unwrap_or_default();
            if table.owned {
                let is_allowed = links.is_none_or(|links| already_allows(table, links, hook));
                plan.conflicts.extend((!is_allowed).then(|| owned(table, name, rule, links)));
                continue;
            }
            plan.changes.push(Change {
                family: table.family,
                table: table.name.clone(),
                chain: name.clone(),
                remove: own.iter().map(|(_, rule)| rule.handle).collect(),
                insert: desired,
                rule,
            });
        }
    }
    plan
}

/// Whether rk's rules, given with their positions, are exactly the desired ones and precede the blocking rule.
fn is_up_to_date(own: &[(usize, &Rule)], refusal: Option<DefaultDeny>, desired: &[AcceptRule]) -> bool {
    let mut present: Vec<&str> = own.iter().map(|(_, rule)| comment(rule)).collect();
    let mut desired: Vec<&str> = desired.iter().map(|pass| pass.comment.as_str()).collect();
    present.sort_unstable();
    desired.sort_unstable();
    let first = match refusal {
        Some(DefaultDeny::Rule(first)) => first,
        Some(DefaultDeny::Policy) | None => usize::MAX,
    };
    present == desired && own.iter().all(|(position, _)| *position < first)
}

fn comment(rule: &Rule) -> &str {
    rule.comment.as_deref().unwrap_or_default()
}

fn describe(refusal: DefaultDeny, chain: &Chain) -> String {
    match refusal {
        DefaultDeny::Policy => "its policy".to_owned(),
        DefaultDeny::Rule(position) => match chain.rules.get(position) {
            Some(rule) => format!("the rule with handle {}", rule.handle),
            None => "a rule".to_owned(),
        },
    }
}

/// Whether the table's owner is already configured to allow pods, and the overlay if there are other nodes.
fn already_allows(table: &Table, links: &TrafficSelectors, hook: Hook) -> bool {
    let overlay = || table.has_operand(|value| value == links.port.to_be_bytes());
    let bridge =
        |value: &[u8]| value.strip_prefix(links.bridge.as_bytes()).is_some_and(|end| end.iter().all(|b| *b == 0));
    let range = |net: IpNet| table.has_operand(|value| is_network(value, net));
    let pods = table.has_operand(bridge) || links.ranges().all(range);
    pods && (hook != Hook::Input || !links.has_peers() || overlay())
}

/// Whether a comparison operand is this network, either in full or as its prefix bytes.
fn is_network(value: &[u8], net: IpNet) -> bool {
    let octets = key::address(net.network());
    let same = usize::from(net.prefix_len() / 8);
    value == octets || (net.prefix_len().is_multiple_of(8) && same > 0 && value == &octets[..same])
}

fn owned(table: &Table, chain: &str, rule: String, links: Option<&TrafficSelectors>) -> FirewallConflict {
    let fix = match links {
        Some(links) if table.name == "firewalld" => firewalld(links),
        _ => "configure the program that owns the table to accept traffic from and to pods".to_owned(),
    };
    let reason = "only the program that owns the table may change it".to_owned();
    FirewallConflict { place: describe_chain(table.family, &table.name, chain), rule, reason, fix }
}

fn firewalld(links: &TrafficSelectors) -> String {
    let sources: String = links.ranges().map(|pods| format!(" --add-source={pods}")).collect();
    let pods = format!("firewall-cmd --permanent --zone=trusted{sources}");
    let overlay = format!(" && firewall-cmd --permanent --add-port={}/udp", links.port);
    let overlay = if links.has_peers() { overlay.as_str() } else { "" };
    format!("{pods}{overlay} && firewall-cmd --reload")
}

fn describe_chain(family: Family, table: &str, chain: &str) -> String {
    format!("table {} {table}, chain {chain}", family.name())
}

impl Change {
    /// The part of the change that needs no conntrack match. `None` if the chain has rk's rules already: replacing them
    /// would cause a notification, and with it the next attempt.
    pub(crate) fn without_service_rules(&self) -> Option<Self> {
        let mut fallback = self.clone();
        fallback.insert.retain(|rule| !rule.matches.contains(&Match::DestinationTranslated));

        self.remove.is_empty().then_some(fallback)
    }

    /// The program that manages the chain, if the table and the chain have the names that `iptables-nft` uses.
    pub(crate) fn iptables_program(&self) -> Option<&'static str> {
        let is_built_in = matches!(self.table.as_str(), "filter" | "mangle" | "raw" | "security")
            && matches!(self.chain.as_str(), "INPUT" | "FORWARD" | "OUTPUT");

        match self.family {
            Family::Ip if is_built_in => Some("iptables"),
            Family::Ip6 if is_built_in => Some("ip6tables"),
            _ => None,
        }
    }

    /// The conflict to report if the kernel rejects the change.
    pub(crate) fn to_conflict(&self, reason: String) -> FirewallConflict {
        let Self { family, table, chain, .. } = self;
        let rules = self.insert.iter().map(|pass| match self.iptables_program() {
            Some(program) => format!("{program} -t {table} -I {chain} {}", pass.arguments()),
            None => format!("nft 'insert rule {} {table} {chain} {pass}'", family.name()),
        });
        FirewallConflict {
            place: describe_chain(*family, table, chain),
            rule: self.rule.clone(),
            reason,
            fix: rules.collect::<Vec<_>>().join(" && "),
        }
    }
}

/// Tests of the planned changes for rulesets captured from real firewalls.
///
/// Each fixture line is a table, a chain (with hook and policy) or a rule (handle, netlink expressions, comment).
#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use ipnet::{Ipv4Net, Ipv6Net};

    use super::*;
    use crate::Peer;
    use crate::config::{Backend, Ipv6Cidrs, NetConfig};

    const DOCKER: &str = include_str!("fixtures/docker.txt");
    const UFW: &str = include_str!("fixtures/ufw.txt");
    const FIREWALLD: &str = include_str!("fixtures/firewalld.txt");
    const OWN: &str = include_str!("fixtures/own.txt");
    const MIXED: &str = include_str!("fixtures/mixed.txt");

    fn bytes(hex: &str) -> Vec<u8> {
        let digits: Vec<u8> = hex.chars().filter_map(|c| c.to_digit(16)).map(|d| u8::try_from(d).unwrap()).collect();
        digits.chunks(2).map(|pair| pair[0] * 16 + pair[1]).collect()
    }

    fn tables(text: &str) -> Vec<Table> {
        let mut tables: Vec<Table> = Vec::new();
        let mut current = String::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let words: Vec<&str> = line.splitn(4, ' ').collect();
            match words[..] {
                ["table", family, name] => {
                    let family = if family == "ip" { Family::Ip } else { Family::Inet };
                    tables.push(Table { family, name: name.to_owned(), owned: false, chains: [].into() });
                }
                ["chain", name, ref base @ ..] => {
                    let hook = |name| match name {
                        "input" => Hook::Input,
                        "forward" => Hook::Forward,
                        _ => Hook::Output,
                    };
                    let base = base.first().map(|name| (hook(*name), base[1] == "drop"));
                    current = name.to_owned();
                    let chain = Chain { base, rules: Vec::new() };
                    tables.last_mut().unwrap().chains.insert(current.clone(), chain);
                }
                ["rule", handle, expressions, ref comment @ ..] => {
                    let comment = comment.first().map(|text| (*text).to_owned());
                    let rule = Rule::read(handle.parse().unwrap(), comment, &bytes(expressions));
                    tables.last_mut().unwrap().chains.get_mut(&current).unwrap().rules.push(rule);
                }
                _ => panic!("{line}"),
            }
        }
        tables
    }

    fn links(peers: &[u8]) -> TrafficSelectors {
        let peer = |number: &u8| Peer {
            node_ip: Ipv4Addr::new(192, 0, 2, *number).into(),
            pod_cidr: Ipv4Net::new_assert(Ipv4Addr::new(10, 42, *number, 0), 24).into(),
            pod_cidr6: Some(Ipv6Net::new_assert(Ipv6Addr::new(0xfd42, 0, 0, (*number).into(), 0, 0, 0, 0), 64)),
            node_ip6: None,
            resolves: false,
            tunnel: None,
        };
        TrafficSelectors::from_config(&NetConfig::default(), Some(peers.iter().map(peer).collect()))
    }

    /// Each changed chain, with the number of removed rules and the comments of the inserted ones.
    fn changes(tables: &[Table], links: Option<&TrafficSelectors>) -> Vec<(String, usize, Vec<String>)> {
        let what = |pass: &AcceptRule| {
            pass.comment.strip_prefix(crate::host_firewall::accept_rules::COMMENT_PREFIX).unwrap().to_owned()
        };
        let changes = plan(tables, links).changes.into_iter();
        changes.map(|c| (c.chain, c.remove.len(), c.insert.iter().map(what).collect())).collect()
    }

    /// The tables after applying the changes.
    fn after(mut tables: Vec<Table>, links: Option<&TrafficSelectors>) -> Vec<Table> {
        for change in plan(&tables, links).changes {
            let table = tables.iter_mut().find(|table| table.name == change.table).unwrap();
            let rules = &mut table.chains.get_mut(&change.chain).unwrap().rules;
            rules.retain(|rule| !change.remove.contains(&rule.handle));
            for (handle, pass) in (1000..).zip(change.insert.iter().rev()) {
                rules.insert(0, Rule::read(handle, Some(pass.comment.clone()), &[]));
            }
        }
        tables
    }

    fn expected(chain: &str, passes: &[&str]) -> (String, usize, Vec<String>) {
        (chain.to_owned(), 0, passes.iter().map(|pass| (*pass).to_owned()).collect())
    }

    const FORWARDED: &[&str] = &["from rk0", "to rk0", "new Service connections", "Service connections"];
    const RECEIVED: &[&str] = &["from rk0", "from rk-vxlan"];

    #[test]
    fn allows_pods_through_docker_policy() {
        assert_eq!(changes(&tables(DOCKER), Some(&links(&[]))), [expected("FORWARD", FORWARDED)]);
    }

    #[test]
    fn allows_pods_and_overlay_through_ufw() {
        let received = [RECEIVED, &["overlay of 192.0.2.7"]].concat();
        let wanted = [expected("FORWARD", FORWARDED), expected("INPUT", &received)];
        assert_eq!(changes(&tables(UFW), Some(&links(&[7]))), wanted);
    }

    #[test]
    fn custom_wireguard_port_gets_own_rule() {
        let links = |wireguard_port| {
            let config = NetConfig { backend: Backend::Wireguard, wireguard_port, ..NetConfig::default() };
            TrafficSelectors::from_config(&config, Some(Vec::new()))
        };
        let settled = after(tables(UFW), Some(&links(51820)));
        assert!(changes(&settled, Some(&links(51820))).is_empty());
        let changed = changes(&settled, Some(&links(51821)));
        let [(chain, _, passes)] = &changed[..] else { panic!("{changed:?}") };
        assert!(chain == "INPUT" && passes.contains(&"WireGuard on port 51821".to_owned()), "{changed:?}");
    }

    #[test]
    fn firewalld_rejects_at_the_end_of_its_zones() {
        let wanted = [expected("filter_FORWARD", FORWARDED), expected("filter_INPUT", RECEIVED)];
        assert_eq!(changes(&tables(FIREWALLD), Some(&links(&[]))), wanted);
    }

    #[test]
    fn allows_pods_through_custom_ruleset() {
        let wanted = [expected("forward", FORWARDED), expected("input", RECEIVED)];
        assert_eq!(changes(&tables(OWN), Some(&links(&[]))), wanted);
    }

    #[test]
    fn changes_only_default_deny_chains() {
        // `input` only denies specific ports and addresses, which is intentional.
        let wanted = [expected("forward", FORWARDED), expected("output", &["to rk0", "to rk-vxlan"])];
        assert_eq!(changes(&tables(MIXED), Some(&links(&[]))), wanted);
    }

    #[test]
    fn plan_is_idempotent_and_teardown_removes_all_rules() {
        for text in [DOCKER, UFW, FIREWALLD, OWN, MIXED] {
            let links = links(&[7, 8]);
            let before = tables(text);
            let done = after(before.clone(), Some(&links));
            assert_ne!(done, before);
            assert_eq!(plan(&done, Some(&links)), Plan::default());
            assert_eq!(after(done, None), before);
        }
    }

    #[test]
    fn keeps_peer_rules_until_peers_are_known() {
        let done = after(tables(UFW), Some(&links(&[7])));
        let starting = TrafficSelectors::from_config(&NetConfig::default(), None);
        assert_eq!(plan(&done, Some(&starting)), Plan::default());
        assert_eq!(
            changes(&done, Some(&links(&[]))),
            [("INPUT".to_owned(), 3, RECEIVED.iter().map(|w| (*w).to_owned()).collect())]
        );
    }

    #[test]
    fn moves_rules_back_above_inserted_deny_rules() {
        let mut done = after(tables(DOCKER), Some(&links(&[])));
        let everybody = tables(FIREWALLD)[0].chains["filter_FWD_public"].rules[0].clone();
        done[0].chains.get_mut("FORWARD").unwrap().rules.insert(0, everybody);
        let (chain, gone, new) = changes(&done, Some(&links(&[]))).remove(0);
        assert_eq!((chain.as_str(), gone, new.len()), ("FORWARD", 4, 4));
    }

    #[test]
    fn owned_table_is_unchanged_and_fix_is_reported() {
        let mut owned = tables(FIREWALLD);
        owned[0].owned = true;
        let Plan { changes, conflicts } = plan(&owned, Some(&links(&[7])));
        assert_eq!(changes, []);
        assert_eq!(conflicts.len(), 2);
        let text = conflicts[0].to_string();
        for part in [
            "table inet firewalld, chain filter_FORWARD",
            "firewall-cmd --permanent --zone=trusted --add-source=10.42.0.0/16 && ",
            "--add-port=8472/udp && firewall-cmd --reload",
        ] {
            assert!(text.contains(part), "{text}");
        }
        // The result of the suggested commands: rules for the CIDR and the port.
        let mut told = owned[0].chains["filter_FWD_public"].rules[0].clone();
        told.reach = crate::host_firewall::ruleset::RuleScope::Specific;
        told.values = vec![vec![10, 42], vec![0x21, 0x18]];
        owned[0].chains.get_mut("filter_FORWARD_ZONES").unwrap().rules.insert(0, told);
        assert_eq!(plan(&owned, Some(&links(&[7]))), Plan::default());
    }

    #[test]
    fn rejected_change_reports_commands() {
        let changes = plan(&tables(OWN), Some(&links(&[]))).changes;
        let fix = changes[0].to_conflict(String::new()).fix;
        assert!(
            fix.starts_with("nft 'insert rule ") && fix.ends_with("ct status dnat ct status snat accept'"),
            "{fix}"
        );

        let changes = plan(&tables(DOCKER), Some(&links(&[]))).changes;
        let text = changes[0].to_conflict("Operation not permitted".to_owned()).to_string();
        let command = " && iptables -t filter -I FORWARD -o rk0 ";
        assert!(
            text.starts_with("table ip filter, chain FORWARD blocks pod traffic") && text.contains(command),
            "{text}"
        );
    }

    #[test]
    fn host_gw_traffic_is_matched_by_pod_cidr() {
        let config = NetConfig { backend: Backend::HostGw, ..NetConfig::default() };
        let direct = TrafficSelectors::from_config(&config, links(&[7]).peers);
        let passes = direct.accept_rules(Hook::Output, Family::Ip);
        let pods = Match::Destination(Ipv4Net::new_assert(Ipv4Addr::new(10, 42, 7, 0), 24).into());
        assert_eq!(passes.last().unwrap().matches, [pods]);
    }

    #[test]
    fn allows_tunnels_in_ipv6_only_cluster() {
        let range = |text: &str| text.parse().unwrap();
        let second = Some(Ipv6Cidrs { cluster_cidr: range("fd42::/48"), service_cidr: range("fd43::/112") });
        let config = NetConfig { ipv6_alone: true, second, ..NetConfig::default() };
        let peer = Peer {
            node_ip: "2001:db8::7".parse().unwrap(),
            pod_cidr: "fd42:0:0:7::/64".parse().unwrap(),
            pod_cidr6: None,
            node_ip6: None,
            resolves: false,
            tunnel: None,
        };
        let links = TrafficSelectors::from_config(&config, Some(vec![peer]));
        assert!(links.accept_rules(Hook::Input, Family::Ip).is_empty());
        let last = links.accept_rules(Hook::Input, Family::Ip6).pop().unwrap();
        assert_eq!(last.to_string(), "ip6 saddr 2001:db8::7/128 udp dport 8472 accept");
    }

    #[test]
    fn allows_ipv6_in_dual_stack_cluster() {
        let both = TrafficSelectors { pods6: Some("fd42::/48".parse().unwrap()), ..links(&[7]) };
        let refusing = |family| {
            let forward = Chain { base: Some((Hook::Forward, true)), rules: Vec::new() };
            Table { family, name: "filter".into(), owned: false, chains: [("forward".to_owned(), forward)].into() }
        };
        let inserted = |family, links: &TrafficSelectors| {
            changes(&[refusing(family)], Some(links)).into_iter().flat_map(|(.., rules)| rules)
        };
        let second = ["IPv6 from rk0", "IPv6 to rk0", "IPv6 new Service connections", "IPv6 Service connections"];
        assert_eq!(inserted(Family::Ip, &both).collect::<Vec<_>>(), FORWARDED);
        assert_eq!(inserted(Family::Ip6, &both).collect::<Vec<_>>(), second);
        assert_eq!(inserted(Family::Inet, &both).collect::<Vec<_>>(), [FORWARDED, &second].concat());
        assert_eq!(inserted(Family::Ip6, &links(&[7])).count(), 0, "a cluster of one family leaves the other alone");
        // VXLAN uses IPv4; with host-gw, the pods' own addresses are visible.
        let direct = TrafficSelectors { direct: true, ..both };
        let last = direct.accept_rules(Hook::Input, Family::Ip6).pop().unwrap();
        assert_eq!(last.to_string(), "ip6 saddr fd42:0:0:7::/64 accept");
    }

    #[test]
    fn the_rules_for_pods_are_added_once_if_the_service_rules_fail() {
        let rule = |only| AcceptRule { comment: String::new(), is_ipv6: false, matches: vec![only] };
        let mut change = Change {
            family: Family::Ip,
            table: "filter".to_owned(),
            chain: "FORWARD".to_owned(),
            remove: Vec::new(),
            insert: vec![rule(Match::UdpPort(8472)), rule(Match::DestinationTranslated)],
            rule: String::new(),
        };
        assert_eq!(change.without_service_rules().unwrap().insert, change.insert[..1]);

        change.remove.push(7);
        assert_eq!(change.without_service_rules(), None);
    }
}
