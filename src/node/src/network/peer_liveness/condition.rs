//! The Node condition for peers that the control plane reaches, but pod traffic does not. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

pub(crate) const TYPE: &str = "PodNetworkUnreachable";
/// A failed machine is NotReady by then, so its peers need not update their status.
const DELAY: Duration = Duration::from_secs(60);
const MAX_NAMES: usize = 5;

/// When each dead peer is due to be reported.
#[derive(Default)]
pub(super) struct Outages(BTreeMap<String, Instant>);

impl Outages {
    /// Takes the dead peers that are Ready. Returns those to report, and when that list grows next.
    pub(super) fn update(&mut self, dead: &BTreeSet<&String>, now: Instant) -> (Vec<String>, Option<Instant>) {
        self.0.retain(|name, _| dead.contains(name));
        for name in dead {
            self.0.entry((*name).clone()).or_insert(now + DELAY);
        }
        let due = self.0.iter().filter(|(_, at)| **at <= now).map(|(name, _)| name.clone());
        (due.collect(), self.0.values().copied().filter(|at| *at > now).min())
    }
}

/// The status, reason and message. `None` if all is well and the node never had the condition (`known`).
pub(crate) fn build(peers: &[String], known: bool) -> Option<(bool, &'static str, String)> {
    if peers.is_empty() {
        return known.then(|| (false, "PeersRespond", "all Ready nodes respond to probes".to_owned()));
    }
    let names = peers[..peers.len().min(MAX_NAMES)].join(", ");
    let more = if peers.len() > MAX_NAMES { " and others" } else { "" };
    let message = format!(
        "pod traffic from this node does not reach the Ready nodes {names}{more}; allow UDP port 8472 between the nodes \
         (51820 with WireGuard), and behind NAT set --node-external-ip and --network-external-ip"
    );
    Some((true, "PeersDoNotRespond", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_uninterrupted_outage_is_reported() {
        let (mut outages, start, [a, b]) = (Outages::default(), Instant::now(), ["a", "b"].map(str::to_owned));
        assert_eq!(outages.update(&[&a, &b].into(), start), (vec![], Some(start + DELAY)));
        outages.update(&[&a].into(), start + DELAY / 2);
        let (reported, next) = outages.update(&[&a, &b].into(), start + DELAY);
        assert_eq!((&reported[..], next), (&[a][..], Some(start + DELAY * 2)));
        assert!(build(&reported, false).is_some_and(|(holds, _, message)| holds && message.contains("nodes a;")));
        assert_eq!(build(&[], false), None);
    }
}
