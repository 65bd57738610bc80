//! Reports host firewalls that block pod traffic and to which `net` cannot add exceptions. Each gets a warning event,
//! and the node has a condition while any exists.

use std::sync::Arc;

use client::EventType;
use net::{FirewallConflict, Net};

use crate::network::NetworkContext;

pub(crate) const CONDITION: &str = "PodTrafficRefused";
const REASON_BLOCKED: &str = "HostFirewall";
const REASON_ALLOWED: &str = "HostFirewallLetsPass";

/// Starts the task, which runs until the node stops.
pub(crate) fn start(context: &Arc<NetworkContext>) {
    let (tasks, stop, context) = (&context.tasks, context.stop.clone(), Arc::clone(context));
    tasks.spawn(async move { stop.run_until_cancelled(run(&context)).await });
}

async fn run(context: &NetworkContext) {
    let mut blockers = context.net.firewall_conflicts();
    let mut known: Vec<FirewallConflict> = Vec::new();
    loop {
        let now = blockers.borrow_and_update().clone();
        for blocker in now.iter().filter(|one| !known.contains(one)) {
            context.node_event(EventType::Warning, CONDITION, blocker.to_string());
        }
        if now != known {
            // Trigger an update of the node status.
            context.health.send_modify(|_| ());
        }
        known = now;
        if blockers.changed().await.is_err() {
            return;
        }
    }
}

/// The condition's status, reason and message. `None` if nothing blocks traffic and the node never had the condition
/// (`known`).
pub(crate) fn condition(net: &Net, known: bool) -> Option<(bool, &'static str, String)> {
    build_condition(&net.firewall_conflicts().borrow(), known)
}

fn build_condition(blockers: &[FirewallConflict], known: bool) -> Option<(bool, &'static str, String)> {
    if blockers.is_empty() {
        return known.then(|| (false, REASON_ALLOWED, "no host firewall blocks pod traffic".to_owned()));
    }
    let all: Vec<String> = blockers.iter().map(ToString::to_string).collect();
    Some((true, REASON_BLOCKED, all.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn condition_names_the_fix_and_clears_afterwards() {
        let blocker = FirewallConflict {
            place: "table inet firewalld, chain filter_FORWARD".to_owned(),
            rule: "the rule with handle 7".to_owned(),
            reason: "only its owner may change it".to_owned(),
            fix: "firewall-cmd --reload".to_owned(),
        };
        assert_eq!(build_condition(&[], false), None);
        let (holds, _, message) = build_condition(&[blocker], false).unwrap();
        assert!(holds && message.contains("filter_FORWARD") && message.ends_with("firewall-cmd --reload"), "{message}");
        assert!(!build_condition(&[], true).unwrap().0);
    }
}
