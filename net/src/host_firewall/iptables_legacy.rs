//! Maintains rk's accept rules in `iptables-legacy` tables, which nftables neither lists nor sends notifications for.

use std::collections::BTreeMap;

use super::accept_rules::TrafficSelectors;
use super::plan::{Change, FirewallConflict, plan};
use super::ruleset::{Action, Chain, Rule, RuleScope, Table};
use crate::iptables::{self, tool::Tool};
use crate::netlink::nftables::Family;
use crate::nft::model::Hook;

/// Reconciles rk's rules. Without `links`, removes them all. `own` is the Service table's name.
pub(super) async fn reconcile(own: &str, links: Option<&TrafficSelectors>) -> Vec<FirewallConflict> {
    let mut conflicts = Vec::new();
    for family in [Family::Ip, Family::Ip6] {
        let found = listing(family).await.inspect_err(|error| tracing::debug!(error, "cannot list iptables rules"));
        let Ok(Some((tool, listed))) = found else { continue };
        for change in plan(&[read(&listed, family)], links).changes {
            if let Err(reason) = tool.restore(&batch(&listed, own, &change)).await {
                conflicts.push(refused(tool.name, &change, reason));
            }
        }
    }
    conflicts
}

/// The program and the output of `-S` for the family's filter table. `None` if that table is not in use.
pub(super) async fn listing(family: Family) -> Result<Option<(Tool, String)>, String> {
    if !Tool::has_filter_table(family) {
        return Ok(None);
    }
    let failed = |error| format!("legacy iptables is in use, but its rules cannot be listed: {error}");
    let tool = Tool::find(family).await.map_err(failed)?;
    Ok(Some((tool, tool.list().await.map_err(failed)?)))
}

/// The input for `iptables-restore`, which applies it atomically.
fn batch(listed: &str, own: &str, change: &Change) -> String {
    // The rules that reject connections to Services without endpoints stay first.
    let start = format!("-A {} ", change.chain);
    let first = listed.lines().find_map(|line| line.strip_prefix(&start)?.split_once(' '));
    let follows_own = first.is_some_and(|(option, to)| option == "-j" && to.starts_with(&iptables::prefix(own)));
    let position = 1 + usize::from(follows_own);
    let line = |handle: &u64| usize::try_from(*handle).ok().and_then(|place| listed.lines().nth(place));
    let old = change.remove.iter().filter_map(line).filter_map(|line| line.strip_prefix("-A "));
    let old = old.map(|rule| format!("-D {rule}\n"));
    let new = change.insert.iter().rev().map(|pass| format!("-I {} {position} {}\n", change.chain, pass.arguments()));
    format!("*filter\n{}COMMIT\n", old.chain(new).collect::<String>())
}

fn refused(tool: &str, change: &Change, reason: String) -> FirewallConflict {
    let rules = change.insert.iter().map(|pass| format!("{tool} -I {} {}", change.chain, pass.arguments()));
    FirewallConflict {
        place: format!("table filter of {tool}, chain {}", change.chain),
        rule: "its policy or a catch-all rule".to_owned(),
        reason,
        fix: rules.collect::<Vec<_>>().join(" && "),
    }
}

/// Parses the output of `iptables -S`. A rule's handle is its line number.
fn read(listed: &str, family: Family) -> Table {
    let mut chains: BTreeMap<String, Chain> = BTreeMap::new();
    for (place, line) in (0..).zip(listed.lines()) {
        let Some((kind, rest)) = line.split_once(' ') else { continue };
        let (name, rest) = rest.split_once(' ').unwrap_or((rest, ""));
        let chain = chains.entry(name.to_owned()).or_default();
        match kind {
            "-P" => chain.base = hook(name).map(|hook| (hook, rest == "DROP")),
            "-A" => chain.rules.push(rule(place, rest)),
            _ => {}
        }
    }
    Table { family, name: "filter".to_owned(), owned: false, chains }
}

fn hook(chain: &str) -> Option<Hook> {
    match chain {
        "INPUT" => Some(Hook::Input),
        "FORWARD" => Some(Hook::Forward),
        "OUTPUT" => Some(Hook::Output),
        _ => None,
    }
}

fn rule(handle: u64, text: &str) -> Rule {
    const COMMENT: &str = "-m comment --comment ";
    let (before, rest) = text.split_once(COMMENT).unwrap_or((text, ""));
    let (comment, after) = match rest.strip_prefix('"').and_then(|quoted| quoted.split_once('"')) {
        Some(parts) => parts,
        None => rest.split_once(' ').unwrap_or((rest, "")),
    };
    let words: Vec<&str> = before.split_whitespace().chain(after.split_whitespace()).collect();
    let target = words.windows(2).find(|pair| matches!(pair[0], "-j" | "-g"));
    let action = match target {
        Some(["-j", "ACCEPT"]) => Action::Accept,
        Some(["-j", "DROP" | "REJECT"]) => Action::Deny,
        Some(["-j", "RETURN"]) => Action::Return,
        Some(["-j", chain]) => Action::Jump((*chain).to_owned()),
        Some([_, chain]) => Action::Goto((*chain).to_owned()),
        _ => Action::Nothing,
    };
    let comment = (!comment.is_empty()).then(|| comment.to_owned());
    Rule { handle, comment, reach: reach(&words), action, values: Vec::new() }
}

fn reach(mut words: &[&str]) -> RuleScope {
    let mut reach = RuleScope::All;
    loop {
        words = match words {
            [] => return reach,
            ["-j" | "-g" | "--reject-with", _, rest @ ..] => rest,
            ["!", "-i" | "-o", _, rest @ ..] => {
                reach = RuleScope::Most;
                rest
            }
            _ => return RuleScope::Specific,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LISTED: &str = "-P INPUT ACCEPT\n-P FORWARD DROP\n-P OUTPUT ACCEPT\n-N DOCKER-USER\n-A FORWARD -j DOCKER-USER\n\
                          -A FORWARD -i rk0 -m comment --comment \"made by rk: from rk0\" -j ACCEPT\n\
                          -A INPUT -s 10.0.0.0/8 -j DROP\n-A INPUT -j REJECT --reject-with icmp-host-prohibited\n";

    #[test]
    fn adds_rules_only_to_default_deny_chains() {
        let links = TrafficSelectors::from_config(&crate::NetConfig::default(), Some(Vec::new()));
        let changes = plan(&[read(LISTED, Family::Ip)], Some(&links)).changes;
        let batches: Vec<String> = changes.iter().map(|change| batch(LISTED, "rk", change)).collect();
        let rule =
            |chain, way, what| format!("-I {chain} 1 {way} -m comment --comment \"made by rk: {what}\" -j ACCEPT\n");
        let forward = format!(
            "*filter\n-D FORWARD -i rk0 -m comment --comment \"made by rk: from rk0\" -j ACCEPT\n{}{}{}{}COMMIT\n",
            rule("FORWARD", "-m conntrack --ctstate DNAT -m conntrack --ctstate SNAT", "Service connections"),
            rule("FORWARD", "-m conntrack --ctstate DNAT -m mark --mark 0x4000/0x4000", "new Service connections"),
            rule("FORWARD", "-o rk0", "to rk0"),
            rule("FORWARD", "-i rk0", "from rk0")
        );
        let input = format!(
            "*filter\n{}{}COMMIT\n",
            rule("INPUT", "-i rk-vxlan", "from rk-vxlan"),
            rule("INPUT", "-i rk0", "from rk0")
        );
        assert_eq!(batches, [forward, input]);
    }

    #[test]
    fn removes_own_rules_and_skips_accepting_chains() {
        let gone = plan(&[read(LISTED, Family::Ip)], None).changes;
        assert_eq!(gone.len(), 1);
        assert_eq!((gone[0].chain.as_str(), gone[0].insert.len(), gone[0].remove.len()), ("FORWARD", 0, 1));
        let links = TrafficSelectors::from_config(&crate::NetConfig::default(), Some(Vec::new()));
        assert_eq!(
            plan(&[read("-P INPUT ACCEPT\n-P FORWARD ACCEPT\n-P OUTPUT ACCEPT\n", Family::Ip)], Some(&links)).changes,
            []
        );
    }
}
