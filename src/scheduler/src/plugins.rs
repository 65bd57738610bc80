//! The filter and score plugins.
//!
//! Filter reasons match upstream word for word, because clients and users read them in FailedScheduling events.

mod devices;
mod groups;
mod interpod;
mod nodes;
mod spread;
mod volumes;

use crate::state::{Cluster, NodeInfo, PodInfo};
use std::collections::HashSet;
use std::sync::Arc;

pub(crate) use devices::{BindingStatus, CLAIM_UNAVAILABLE, SHARE_ID_PLACEHOLDER, binding, reservations};
pub(crate) use volumes::required_bindings;

/// Why a node cannot take a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rejection {
    pub(crate) reasons: Vec<String>,
    /// Whether removing pods from the node could help.
    pub(crate) preemptable: bool,
    /// Whether the pod's own spec is at fault. It is then not tried on other nodes, which would hide the error.
    pub(crate) is_final: bool,
}

impl Rejection {
    fn unresolvable(reason: &str) -> Self {
        Self { reasons: vec![reason.to_owned()], preemptable: false, is_final: false }
    }

    fn resolvable(reasons: Vec<String>) -> Self {
        Self { reasons, preemptable: true, is_final: false }
    }

    fn fatal(reason: &str) -> Self {
        Self { is_final: true, ..Self::unresolvable(reason) }
    }
}

/// Plugin state computed once per pod, like upstream's PreFilter and PreScore.
pub(crate) struct CycleState<'a> {
    pub(crate) pod: &'a PodInfo,
    pub(crate) cluster: &'a Cluster,
    interpod: Arc<interpod::InterPodState>,
    spread: Arc<spread::SpreadState>,
    volumes: volumes::VolumeState<'a>,
    devices: devices::DeviceState<'a>,
    group: groups::GroupState<'a>,
}

impl<'a> CycleState<'a> {
    /// `Err` says why no node at all can take the pod.
    pub(crate) fn new(pod: &'a PodInfo, cluster: &'a Cluster) -> Result<Self, String> {
        let nobody = HashSet::new();
        Ok(Self {
            pod,
            cluster,
            interpod: Arc::new(interpod::InterPodState::new(pod, cluster, &nobody)),
            spread: Arc::new(spread::SpreadState::new(pod, cluster, &nobody)),
            volumes: volumes::VolumeState::new(pod, cluster)?,
            devices: devices::DeviceState::new(pod, cluster)?,
            group: groups::GroupState::new(pod, cluster),
        })
    }

    /// The state as if the pods with these UIDs were removed. A plugin that rejects no node is not recomputed, because
    /// that scans every pod.
    pub(crate) fn without(&self, gone: &HashSet<String>) -> Self {
        let interpod = match self.interpod.restricts() {
            true => Arc::new(interpod::InterPodState::new(self.pod, self.cluster, gone)),
            false => self.interpod.clone(),
        };
        let spread = match self.spread.restricts() {
            true => Arc::new(spread::SpreadState::new(self.pod, self.cluster, gone)),
            false => self.spread.clone(),
        };
        let (volumes, devices) = (self.volumes.without(gone), self.devices.without(self.pod, gone));
        Self { pod: self.pod, cluster: self.cluster, interpod, spread, volumes, devices, group: self.group }
    }

    /// Filters the node, both with and without the pods of equal or higher priority that are nominated to it.
    pub(crate) fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let nominated = self.cluster.nominated_on(node.name(), self.pod.uid());
        let mut nominated = nominated.filter(|nominee| nominee.priority() >= self.pod.priority()).peekable();
        if nominated.peek().is_some() {
            let mut crowded = node.clone();
            nominated.for_each(|nominee| crowded.add(nominee.clone()));
            self.run_filters(&crowded)?;
        }
        self.run_filters(node)
    }

    /// Runs the filters in upstream's order and returns the first rejection. The PodGroup's topology comes first,
    /// because upstream never considers nodes outside it.
    fn run_filters(&self, node: &NodeInfo) -> Result<(), Rejection> {
        self.group.filter(node)?;
        nodes::unschedulable(self.pod, node)?;
        nodes::name(self.pod, node)?;
        nodes::taints(self.pod, node)?;
        nodes::affinity(self.pod, node)?;
        nodes::ports(self.pod, node)?;
        nodes::fit(self.pod, node, |resource| self.devices.serves(node, resource))?;
        self.volumes.filter(node)?;
        self.spread.filter(self.pod, node)?;
        self.interpod.filter(node)?;
        self.devices.filter(self.pod, node)
    }

    /// Scores of `nodes`, each plugin's brought to 0…100 and weighted as upstream does.
    pub(crate) fn scores(&self, nodes: &[&NodeInfo]) -> Vec<i64> {
        let per_node = |score: &dyn Fn(&NodeInfo) -> i64| nodes.iter().map(|node| score(node)).collect::<Vec<_>>();
        let weighted = [
            (per_node(&|node| nodes::least_allocated(self.pod, node)), 1),
            (per_node(&|node| nodes::balanced(self.pod, node)), 1),
            (nodes::image_locality(self.pod, nodes), 1),
            (normalized(per_node(&|node| nodes::preferred_affinity(self.pod, node)), false), 2),
            (normalized(per_node(&|node| nodes::intolerable_preferences(self.pod, node)), true), 3),
            (min_max_normalized(per_node(&|node| self.interpod.score(self.pod, node, self.cluster))), 2),
            (normalized(per_node(&|node| self.spread.score(self.pod, node)), true), 2),
        ];
        let mut totals = vec![0; nodes.len()];
        for (scores, weight) in weighted {
            totals.iter_mut().zip(scores).for_each(|(total, score)| *total += score * weight);
        }
        totals
    }
}

/// Scales so that the largest becomes 100; reversed, the smallest is the best.
fn normalized(scores: Vec<i64>, reverse: bool) -> Vec<i64> {
    let most = scores.iter().copied().max().unwrap_or(0);
    let scale = |score: i64| if most == 0 { 0 } else { score * 100 / most };
    scores.into_iter().map(|score| if reverse { 100 - scale(score) } else { scale(score) }).collect()
}

/// Scales so that the smallest becomes 0 and the largest 100.
fn min_max_normalized(scores: Vec<i64>) -> Vec<i64> {
    let (Some(least), Some(most)) = (scores.iter().copied().min(), scores.iter().copied().max()) else { return scores };
    let range = most - least;
    scores.into_iter().map(|score| if range == 0 { 0 } else { (score - least) * 100 / range }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_scores() {
        assert_eq!(normalized(vec![0, 5, 10], false), [0, 50, 100]);
        assert_eq!(normalized(vec![0, 5, 10], true), [100, 50, 0]);
        assert_eq!(normalized(vec![0, 0], true), [100, 100]);
        assert_eq!(min_max_normalized(vec![-10, 0, 10]), [0, 50, 100]);
        assert_eq!(min_max_normalized(vec![3, 3]), [0, 0]);
    }
}
