//! Reads other firewalls' nftables tables, and applies changes to rk's rules in them.

use super::plan::Change;
use super::ruleset::{Chain, Rule, Table};
use crate::netlink::nftables::{self, Batch, Family, Hook as WireHook};
use crate::netlink::{self, Nftables};
use crate::nft::model::Hook;
use crate::policies;

/// Reads all tables, except rk's, that filter IP packets at the hooks that rk's traffic crosses.
pub(super) async fn read(connection: &Nftables, own: &str) -> netlink::Result<Vec<Table>> {
    let chains = connection.chains().await?;
    let mut tables = Vec::new();
    for nftables::Table { family, name, is_owned } in connection.tables().await? {
        let chains: Vec<_> = chains.iter().filter(|chain| chain.family == family && chain.table == name).collect();
        let filters = chains.iter().any(|chain| base(chain).is_some());
        if policies::is_own(&name, own) || family == Family::Bridge || !filters {
            continue;
        }
        let empty = |chain: &&nftables::Chain| (chain.name.clone(), Chain { base: base(chain), rules: Vec::new() });
        let chains = chains.iter().map(empty).collect();
        let mut read = Table { family, name, owned: is_owned, chains };
        for rule in connection.rules(family, &read.name).await? {
            let Some(chain) = read.chains.get_mut(&rule.chain) else { continue };
            chain.rules.push(Rule::read(rule.handle, rule.comment, &rule.expressions));
        }
        tables.push(read);
    }
    Ok(tables)
}

/// The hook of a relevant filter chain, and whether its policy is drop.
fn base(chain: &nftables::Chain) -> Option<(Hook, bool)> {
    const HOOKS: [(WireHook, Hook); 3] =
        [(WireHook::Input, Hook::Input), (WireHook::Forward, Hook::Forward), (WireHook::Output, Hook::Output)];
    let (_, hook) = HOOKS.into_iter().find(|(wire, _)| chain.hook == Some(*wire as u32))?;
    (chain.kind.as_deref() == Some("filter")).then_some((hook, chain.drops))
}

/// Applies the change in one transaction, so that no packet is dropped in between.
pub(super) async fn apply(connection: &Nftables, change: &Change) -> netlink::Result<()> {
    let Change { family, table, chain, remove, insert, .. } = change;
    let place = (table.as_str(), chain.as_str());
    let batch = remove.iter().fold(Batch::new(), |batch, handle| batch.delete_rule(*family, place, *handle));
    // Each rule is inserted at the top, so reverse the order.
    let batch = insert
        .iter()
        .rev()
        .fold(batch, |batch, pass| batch.insert_rule(*family, place, &pass.expressions(*family), &pass.comment));
    connection.commit(batch).await
}
