//! Applies rk's rulesets with legacy iptables, on kernels whose nftables lacks NAT, such as NVIDIA's for Jetson.
//!
//! [`translate`] turns a ruleset into chains, [`matches`] turns its conditions into arguments, and [`tool`] runs the
//! host's programs. A ruleset owns the chains whose names start with its prefix, and the jumps to them.

mod matches;
pub(crate) mod tool;
mod translate;

use std::collections::BTreeSet;
use std::fmt::Write as _;

use self::tool::{Tool, is_lock_busy};
use self::translate::{Chains, DROP_MARK, Jump, translate};
use crate::links::hash;
use crate::netlink::nftables::Family;
use crate::nft::model::Ruleset;

const TABLES: [&str; 3] = ["mangle", "nat", "filter"];
/// The kernel's limit.
const MAX_CHAIN_NAME: usize = 28;
/// How often a probe waits for the xtables lock. Other programs may hold it for a long time during a boot.
const LOCK_ATTEMPTS: usize = 12;

/// The optional matches that the kernel has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extensions {
    pub(crate) owner: bool,
    pub(crate) recent: bool,
    pub(crate) rpfilter: bool,
}

impl Extensions {
    pub(crate) async fn detect(family: Family) -> Result<Self, String> {
        let has = async |rule| is_supported(try_rules(family, &[("mangle", rule)]).await);
        Ok(Self {
            owner: has("-m owner --uid-owner 0").await?,
            recent: has("-m recent --name rk-probe --set").await?,
            rpfilter: has("-m rpfilter").await?,
        })
    }
}

/// Interprets the result of a probe. A busy lock says nothing about the kernel, so it stays an error.
fn is_supported(probe: Result<(), String>) -> Result<bool, String> {
    match probe {
        Err(error) if is_lock_busy(&error) => Err(error),
        result => Ok(result.is_ok()),
    }
}

/// Checks that the host has the programs, tables, matches and targets that every ruleset may need.
pub(crate) async fn check(family: Family) -> Result<(), String> {
    let address = if family == Family::Ip6 { "[2001:db8::1]" } else { "192.0.2.1" };
    let dnat = format!("-p sctp -m multiport --dports 1 -j DNAT --to-destination {address}:1");
    let rules = [
        ("mangle", "-m conntrack --ctstate NEW -m comment --comment probe"),
        ("nat", "-m addrtype --dst-type LOCAL -m mark --mark 0x1 -j MARK --set-xmark 0x0/0x1"),
        ("nat", "-m statistic --mode random --probability 0.5 -j MASQUERADE --random-fully"),
        ("nat", &dnat),
        ("filter", "-j REJECT"),
    ];
    try_rules(family, &rules).await
}

/// Adds each rule to a temporary chain of its table. No packet reaches that chain.
async fn try_rules(family: Family, rules: &[(&str, &str)]) -> Result<(), String> {
    let tool = Tool::find(family).await?;
    for (table, rule) in rules {
        let start = format!("*{table}\n:rk-probe - [0:0]\n");
        let script = format!("{start}-A rk-probe {rule}\nCOMMIT\n{start}-X rk-probe\nCOMMIT\n");

        let mut result = Ok(());
        for _ in 0..LOCK_ATTEMPTS {
            result = tool.restore(&script).await;
            if !result.as_ref().is_err_and(|error| is_lock_busy(error)) {
                break;
            }
        }
        result.map_err(|error| format!("cannot add `{rule}` to table {table}: {error}"))?;
    }
    Ok(())
}

/// Replaces the drop mark of earlier releases, which also matched the packets of VPNs. This cannot wait for the first list
/// of Services, because the node may need the VPN to reach a server.
pub(crate) async fn replace_old_drop_mark(family: Family, name: &str) -> Result<(), String> {
    const OLD_MARK: &str = "0x8000/0x8000";

    if !Tool::has_filter_table(family) {
        return Ok(());
    }
    let tool = Tool::find(family).await?;
    let saved = tool.save().await?;
    let start = format!("-A {}", prefix(name));

    let mut table = "";
    for line in saved.lines() {
        if line.starts_with('*') {
            table = line;
        } else if line.starts_with(&start) && line.contains(OLD_MARK) {
            let delete = line.replacen("-A", "-D", 1);
            let insert = line.replacen("-A", "-I", 1).replace(OLD_MARK, DROP_MARK);
            tool.restore(&format!("{table}\n{delete}\n{insert}\nCOMMIT\n")).await?;
        }
    }
    Ok(())
}

/// What the names of a ruleset's chains start with.
pub(crate) fn prefix(name: &str) -> String {
    const MAX_LENGTH: usize = 12;
    if name.len() <= MAX_LENGTH { format!("{name}.") } else { format!("rk-{:08x}.", hash(name.bytes()) >> 32) }
}

/// The number of rules that a ruleset becomes.
#[cfg(test)]
pub(crate) fn count_rules(ruleset: &Ruleset) -> usize {
    translate(ruleset, "rk.", Extensions::default()).unwrap().rules.values().map(Vec::len).sum()
}

/// One ruleset's chains in one IP family.
pub(crate) struct Iptables {
    family: Family,
    prefix: String,
    extensions: Extensions,
    applied: Option<Chains>,
}

impl Iptables {
    pub(crate) fn new(family: Family, name: &str, extensions: Extensions) -> Self {
        Self { family, prefix: prefix(name), extensions, applied: None }
    }

    /// Writes the chains that have changed, or all of them if another program has interfered. Each table changes
    /// atomically.
    pub(crate) async fn apply(&mut self, ruleset: &Ruleset) -> Result<(), String> {
        let desired = translate(ruleset, &self.prefix, self.extensions)?;
        if self.applied.as_ref() == Some(&desired) {
            return Ok(());
        }
        let (applied, tool) = (self.applied.take(), Tool::find(self.family).await?);
        let is_updated = match applied {
            Some(applied) => tool.restore(&changes(&applied, &desired)).await.is_ok(),
            None => false,
        };
        if !is_updated {
            tool.restore(&changes(&read(&tool.save().await?, &self.prefix), &desired)).await?;
        }
        self.applied = Some(desired);
        Ok(())
    }

    /// Whether packets still reach the chains, which may be those of a previous process.
    pub(crate) async fn exists(&self) -> Result<bool, String> {
        if !Tool::has_tables(self.family) {
            return Ok(false);
        }
        let present = read(&Tool::find(self.family).await?.save().await?, &self.prefix).jumps;
        let is_complete =
            self.applied.as_ref().is_none_or(|applied| applied.jumps.iter().all(|one| present.contains(one)));
        Ok(!present.is_empty() && is_complete)
    }

    /// Deletes the chains. Succeeds if they do not exist.
    pub(crate) async fn clear(&mut self) -> Result<(), String> {
        self.applied = None;
        if !Tool::has_tables(self.family) {
            return Ok(());
        }
        // Without the programs, rk cannot have written any chain.
        let Ok(tool) = Tool::find(self.family).await else { return Ok(()) };
        tool.restore(&changes(&read(&tool.save().await?, &self.prefix), &Chains::default())).await
    }

    pub(crate) fn invalidate(&mut self) {
        self.applied = None;
    }
}

/// Finds a ruleset's chains and jumps in the output of `iptables-save`. The chains get a rule that equals no real one,
/// because the output has its own spelling.
fn read(saved: &str, prefix: &str) -> Chains {
    let (mut found, mut table) = (Chains::default(), None);
    for line in saved.lines() {
        if let Some(name) = line.strip_prefix('*') {
            table = TABLES.into_iter().find(|table| *table == name);
        }
        let Some(table) = table else { continue };
        match line.split(' ').collect::<Vec<_>>()[..] {
            [chain, "-", _] if chain.strip_prefix(':').is_some_and(|name| name.starts_with(prefix)) => {
                found.rules.insert((table, chain[1..].to_owned()), vec![String::new()]);
            }
            ["-A", from, "-j", to] if to.starts_with(prefix) && !from.starts_with(prefix) => {
                found.jumps.push(Jump { table, from: from.to_owned(), to: to.to_owned() });
            }
            _ => {}
        }
    }
    found
}

/// The input for `iptables-restore --noflush` that turns `old` into `new`.
fn changes(old: &Chains, new: &Chains) -> String {
    let mut script = String::new();
    for table in TABLES {
        let changed = new.rules.iter().filter(|(key, rules)| key.0 == table && old.rules.get(key) != Some(rules));
        let removed = old.rules.keys().filter(|key| key.0 == table && !new.rules.contains_key(key));
        // A declaration creates a chain, or empties it.
        let declared: BTreeSet<_> = changed.clone().map(|(key, _)| key).chain(removed.clone()).collect();
        let mut lines: Vec<String> = declared.iter().map(|(_, chain)| format!(":{chain} - [0:0]")).collect();
        for ((_, chain), rules) in changed {
            lines.extend(rules.iter().map(|rule| format!("-A {chain} {rule}")));
        }
        for (command, jumps, others) in [("-D", &old.jumps, &new.jumps), ("-I", &new.jumps, &old.jumps)] {
            let differing = jumps.iter().filter(|jump| jump.table == table && !others.contains(jump));
            lines.extend(differing.map(|jump| format!("{command} {} -j {}", jump.from, jump.to)));
        }
        lines.extend(removed.map(|(_, chain)| format!("-X {chain}")));
        if !lines.is_empty() {
            // Writing to a string cannot fail.
            write!(script, "*{table}\n{}\nCOMMIT\n", lines.join("\n")).unwrap_or_default();
        }
    }
    script
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_only_the_chains_and_jumps_with_its_prefix() {
        let saved = "*mangle\n:FORWARD ACCEPT [0:0]\n:rk-policies.forward - [0:0]\n-A FORWARD -j rk-policies.forward\nCOMMIT\n\
            *nat\n:DOCKER - [0:0]\n:rk.nat-output - [0:0]\n:rk.frontends - [0:0]\n-A OUTPUT -j rk.nat-output\n\
            -A OUTPUT -j DOCKER\n-A rk.nat-output -j rk.frontends\nCOMMIT\n";
        let expected = "*nat\n:rk.frontends - [0:0]\n:rk.nat-output - [0:0]\n-D OUTPUT -j rk.nat-output\n\
            -X rk.frontends\n-X rk.nat-output\nCOMMIT\n";
        assert_eq!(changes(&read(saved, &prefix("rk")), &Chains::default()), expected);
    }

    #[test]
    fn busy_lock_is_not_a_missing_feature() {
        let busy = "Another app is currently holding the xtables lock. Stopped waiting after 5s.";

        assert_eq!(is_supported(Err(busy.to_owned())), Err(busy.to_owned()));
        assert_eq!(is_supported(Err("line 4 failed".to_owned())), Ok(false));
        assert_eq!(is_supported(Ok(())), Ok(true));
    }
}
