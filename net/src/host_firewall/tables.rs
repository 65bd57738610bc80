//! Reads other firewalls' nftables tables, and applies changes to rk's rules in them.

use super::accept_rules::Encoding;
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
    if change.iptables_program().is_some() {
        match connection.commit(batch(change, Encoding::Xtables)).await {
            // The kernel may lack the matches of iptables. The chain then only has the same name as one of iptables.
            Err(error) if error.is_not_found() && !has_xtables_matches(connection, change).await => {}
            result => return result,
        }
    }

    connection.commit(batch(change, Encoding::Native)).await
}

/// Tries the rules in a temporary table, because a missing match and a deleted chain cause the same error.
async fn has_xtables_matches(connection: &Nftables, change: &Change) -> bool {
    const NAME: &str = "rk-xtables-probe";
    let family = change.family;

    let mut batch = Batch::new().add_table(family, NAME).add_chain(family, NAME, NAME, None);
    for rule in &change.insert {
        batch = batch.add_rule(family, (NAME, NAME), &rule.expressions(family, Encoding::Xtables), None);
    }

    let result = connection.commit(batch.delete_table(family, NAME)).await;
    !result.is_err_and(|error| error.is_not_found())
}

fn batch(change: &Change, encoding: Encoding) -> Batch {
    let Change { family, table, chain, remove, insert, .. } = change;
    let place = (table.as_str(), chain.as_str());
    let batch = remove.iter().fold(Batch::new(), |batch, handle| batch.delete_rule(*family, place, *handle));
    // Each rule is inserted at the top, so reverse the order.
    insert.iter().rev().fold(batch, |batch, pass| {
        batch.insert_rule(*family, place, &pass.expressions(*family, encoding), &pass.comment)
    })
}
