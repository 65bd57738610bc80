//! The fuzz harness for Traefik rules.

use super::matches;
use crate::namespace_budgets::Budgets;

/// Host ownership uses a quick scan of the rule. That scan must find every host that the rule matches.
pub fn traefik_rule(rule: &str) -> bool {
    let (hosts, is_catch_all) = (matches::named_hosts(rule), matches::is_catch_all(rule));
    let budgets = Budgets::default();
    let Ok(alternatives) = matches::parse(rule, budgets.for_namespace("shop")) else { return false };
    for alternative in alternatives {
        assert!(alternative.host.as_ref().map_or(is_catch_all, |host| hosts.contains(host)), "{alternative:?}");
    }
    true
}
