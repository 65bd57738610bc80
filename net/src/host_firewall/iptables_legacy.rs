//! Maintains rk's accept rules in `iptables-legacy` tables, which nftables neither lists nor sends notifications for.
//! It runs the iptables binaries, because the kernel interface would need unsafe code.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use super::accept_rules::TrafficSelectors;
use super::plan::{Change, FirewallConflict, plan};
use super::ruleset::{Action, Chain, Rule, RuleScope, Table};
use crate::netlink::nftables::Family;
use crate::nft::model::Hook;

/// The legacy tables and binaries of one IP family.
struct Legacy {
    family: Family,
    /// The file that lists the tables in use in the calling thread's namespace.
    in_use: &'static str,
    /// On some systems, plain `iptables` is the legacy binary.
    tools: [&'static str; 2],
}

const BOTH: [Legacy; 2] = [
    Legacy {
        family: Family::Ip,
        in_use: "/proc/thread-self/net/ip_tables_names",
        tools: ["iptables-legacy", "iptables"],
    },
    Legacy {
        family: Family::Ip6,
        in_use: "/proc/thread-self/net/ip6_tables_names",
        tools: ["ip6tables-legacy", "ip6tables"],
    },
];
const SEARCH_PATH: &str = "/usr/sbin:/sbin:/usr/local/sbin:/usr/bin:/bin";

/// Reconciles rk's rules. Without `links`, removes them all.
pub(super) async fn reconcile(links: Option<&TrafficSelectors>) -> Vec<FirewallConflict> {
    let mut conflicts = Vec::new();
    for legacy in &BOTH {
        conflicts.extend(legacy.reconcile(links).await);
    }
    conflicts
}

/// The binary and the output of `-S` for the family's filter table. `None` if that table is not in use.
pub(super) async fn listing(family: Family) -> Result<Option<(&'static str, String)>, String> {
    let Some(legacy) = BOTH.iter().find(|legacy| legacy.family == family && legacy.is_in_use()) else {
        return Ok(None);
    };
    let tool = legacy.tools[0];
    legacy.list().await.map(Some).ok_or_else(|| format!("legacy iptables is in use, but `{tool} -S` cannot be run"))
}

impl Legacy {
    fn is_in_use(&self) -> bool {
        std::fs::read_to_string(self.in_use).is_ok_and(|tables| tables.lines().any(|table| table == "filter"))
    }

    async fn reconcile(&self, links: Option<&TrafficSelectors>) -> Vec<FirewallConflict> {
        if !self.is_in_use() {
            return Vec::new();
        }
        let Some((tool, listed)) = self.list().await else {
            tracing::debug!(
                "cannot read iptables-legacy rules: the tables are in use, but the binary is not installed"
            );
            return Vec::new();
        };
        let mut conflicts = Vec::new();
        for change in plan(&[read(&listed, self.family)], links).changes {
            if let Err(reason) =
                run(&format!("{tool}-restore"), &["-w", "5", "--noflush"], &batch(&listed, &change)).await
            {
                conflicts.push(refused(tool, &change, reason));
            }
        }
        conflicts
    }

    /// Finds the legacy binary and returns its name and rule listing.
    async fn list(&self) -> Option<(&'static str, String)> {
        for tool in self.tools {
            if run(tool, &["-V"], "").await.is_ok_and(|version| !version.contains("nf_tables")) {
                let listed = run(tool, &["-w", "5", "-S"], "").await;
                return listed
                    .inspect_err(|error| tracing::warn!(%error, tool, "cannot list iptables-legacy rules"))
                    .ok()
                    .map(|l| (tool, l));
            }
        }
        None
    }
}

/// Resolves a binary's path. Searching a custom `PATH` would make the standard library fork this multi-threaded process
/// instead of using `posix_spawn`.
fn find_binary(tool: &str, places: &str) -> Option<PathBuf> {
    places.split(':').map(|dir| Path::new(dir).join(tool)).find(|path| path.is_file())
}

async fn run(tool: &str, arguments: &[&str], input: &str) -> Result<String, String> {
    let place = find_binary(tool, SEARCH_PATH).ok_or_else(|| format!("{tool} is not in {SEARCH_PATH}"))?;
    let mut command = Command::new(place);
    command.env("PATH", SEARCH_PATH).args(arguments).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let text = |error: std::io::Error| format!("{tool}: {error}");
    let mut child = command.spawn().map_err(text)?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that exits without reading stdin reports its own error.
        stdin.write_all(input.as_bytes()).await.ok();
    }
    let output = child.wait_with_output().await.map_err(text)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(format!("{tool}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}

/// The input for `iptables-restore`, which applies it atomically.
fn batch(listed: &str, change: &Change) -> String {
    let line = |handle: &u64| usize::try_from(*handle).ok().and_then(|place| listed.lines().nth(place));
    let old = change.remove.iter().filter_map(line).filter_map(|line| line.strip_prefix("-A "));
    let old = old.map(|rule| format!("-D {rule}\n"));
    let new = change.insert.iter().rev().map(|pass| format!("-I {} 1 {}\n", change.chain, pass.arguments()));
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
        let batches: Vec<String> = changes.iter().map(|change| batch(LISTED, change)).collect();
        let rule =
            |chain, way, what| format!("-I {chain} 1 {way} -m comment --comment \"made by rk: {what}\" -j ACCEPT\n");
        let forward = format!(
            "*filter\n-D FORWARD -i rk0 -m comment --comment \"made by rk: from rk0\" -j ACCEPT\n{}{}COMMIT\n",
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
    fn finds_binary_in_search_path() {
        assert!(find_binary("sh", SEARCH_PATH).is_some_and(|path| path.is_absolute()));
        assert_eq!(find_binary("sh", "/proc:/sys"), None);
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
