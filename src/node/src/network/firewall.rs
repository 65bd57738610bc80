//! Tells the node's owner of firewalls of the host that refuse pods' traffic, where `net` cannot have it pass: a warning
//! event for each, and a condition while there are any.

use std::sync::Arc;

use client::EventType;
use net::{Hindrance, Net};

use crate::network::NetworkContext;

pub(crate) const CONDITION: &str = "PodTrafficRefused";
const REFUSED: &str = "HostFirewall";
const PASSES: &str = "HostFirewallLetsPass";

/// Tells until the node stops.
pub(crate) fn start(context: &Arc<NetworkContext>) {
    let (tasks, stop, context) = (&context.tasks, context.stop.clone(), Arc::clone(context));
    tasks.spawn(async move { stop.run_until_cancelled(run(&context)).await });
}

async fn run(context: &NetworkContext) {
    let mut hindrances = context.net.hindrances();
    let mut known: Vec<Hindrance> = Vec::new();
    loop {
        let now = hindrances.borrow_and_update().clone();
        for hindrance in now.iter().filter(|one| !known.contains(one)) {
            context.node_event(EventType::Warning, CONDITION, hindrance.to_string());
        }
        if now != known {
            // Whoever writes the node's status looks again.
            context.health.send_modify(|_| ());
        }
        known = now;
        if hindrances.changed().await.is_err() {
            return;
        }
    }
}

/// Whether the condition holds, with its reason and message. A node that never had it (`known`) is not told of it.
pub(crate) fn condition(net: &Net, known: bool) -> Option<(bool, &'static str, String)> {
    say(&net.hindrances().borrow(), known)
}

fn say(hindrances: &[Hindrance], known: bool) -> Option<(bool, &'static str, String)> {
    if hindrances.is_empty() {
        return known.then(|| (false, PASSES, "the host's firewalls let the traffic of pods pass".to_owned()));
    }
    let all: Vec<String> = hindrances.iter().map(ToString::to_string).collect();
    Some((true, REFUSED, all.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_condition_names_what_to_do_and_goes_once_it_was_done() {
        let hindrance = Hindrance {
            place: "table inet firewalld, chain filter_FORWARD".to_owned(),
            rule: "the rule with handle 7".to_owned(),
            reason: "only its owner may change it".to_owned(),
            fix: "firewall-cmd --reload".to_owned(),
        };
        assert_eq!(say(&[], false), None);
        let (holds, _, message) = say(&[hindrance], false).unwrap();
        assert!(holds && message.contains("filter_FORWARD") && message.ends_with("firewall-cmd --reload"), "{message}");
        assert!(!say(&[], true).unwrap().0);
    }
}
