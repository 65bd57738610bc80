//! The filter and score plugins.
//!
//! Filter reasons match upstream word for word, because clients and users read them in FailedScheduling events.

mod devices;
mod gpu_packing;
mod groups;
mod interpod;
mod nodes;
mod spread;
mod volumes;

use crate::state::{Cluster, NodeInfo, PodInfo};
use crate::work_count;
use std::collections::HashSet;
use std::rc::Rc;

pub(crate) use devices::{BindingStatus, CLAIM_UNAVAILABLE, SHARE_ID_PLACEHOLDER, binding, reservations};
pub(crate) use nodes::{fits, static_filters};
pub(crate) use volumes::required_bindings;

/// Why a node cannot take a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rejection {
    reasons: Reasons,
    /// Whether removing pods from the node could help.
    pub(crate) preemptable: bool,
    /// Whether the pod's own spec is at fault. It is then not tried on other nodes, which would hide the error.
    pub(crate) is_final: bool,
}

/// A constant reason needs no allocation.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Reasons {
    Constant(&'static str),
    Formatted(Vec<String>),
}

impl From<&'static str> for Reasons {
    fn from(reason: &'static str) -> Self {
        Self::Constant(reason)
    }
}

impl From<String> for Reasons {
    fn from(reason: String) -> Self {
        Self::Formatted(vec![reason])
    }
}

impl Rejection {
    fn unresolvable(reason: impl Into<Reasons>) -> Self {
        Self { reasons: reason.into(), preemptable: false, is_final: false }
    }

    fn resolvable(reason: &'static str) -> Self {
        Self { reasons: reason.into(), preemptable: true, is_final: false }
    }

    fn fatal(reason: String) -> Self {
        Self { is_final: true, ..Self::unresolvable(reason) }
    }

    pub(crate) fn reasons(&self) -> impl Iterator<Item = &str> {
        let (constant, formatted): (Option<&str>, &[String]) = match &self.reasons {
            Reasons::Constant(reason) => (Some(*reason), Default::default()),
            Reasons::Formatted(reasons) => (None, reasons.as_slice()),
        };
        constant.into_iter().chain(formatted.iter().map(String::as_str))
    }
}

/// Filter state computed once per pod, like upstream's PreFilter.
pub(crate) struct CycleState<'a> {
    pub(crate) pod: &'a PodInfo,
    pub(crate) cluster: &'a Cluster,
    ports: Rc<nodes::HostPorts<'a>>,
    interpod: interpod::InterPodState,
    spread: spread::SpreadState,
    volumes: volumes::VolumeState<'a>,
    devices: devices::DeviceState<'a>,
    group: groups::GroupState<'a>,
}

impl<'a> CycleState<'a> {
    /// `Err` says why no node at all can take the pod.
    pub(crate) fn new(pod: &'a PodInfo, cluster: &'a Cluster) -> Result<Self, String> {
        Ok(Self {
            pod,
            cluster,
            volumes: volumes::VolumeState::new(pod, cluster)?,
            devices: devices::DeviceState::new(pod, cluster)?,
            ports: Rc::new(nodes::HostPorts::new(pod)),
            interpod: interpod::InterPodState::new(pod, cluster),
            spread: spread::SpreadState::new(pod, cluster),
            group: groups::GroupState::new(pod, cluster),
        })
    }

    /// The state as if the pods with these UIDs were removed.
    pub(crate) fn without(&self, gone: &HashSet<String>) -> Self {
        let (pods, namespaces) = (self.cluster.placed_pods(gone), self.cluster.namespaces());
        Self {
            pod: self.pod,
            cluster: self.cluster,
            ports: self.ports.clone(),
            interpod: self.interpod.without(&pods, namespaces),
            spread: self.spread.without(&pods, namespaces),
            volumes: self.volumes.without(gone),
            devices: self.devices.without(gone),
            group: self.group,
        }
    }

    /// Runs the filters in upstream's order and returns the first rejection. The PodGroup's topology comes first,
    /// because upstream never considers nodes outside it.
    pub(crate) fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        work_count::add(1);
        self.group.filter(node)?;
        static_filters(self.pod, node)?;
        self.filter_pods(node)
    }

    /// Like [`CycleState::filter`], for a node that is known to pass the [`static_filters`].
    pub(crate) fn filter_allowed(&self, node: &NodeInfo) -> Result<(), Rejection> {
        self.group.filter(node)?;
        self.filter_pods(node)
    }

    /// Whether the pod's requests fit. Unlike the filter, this does not format the reasons.
    pub(crate) fn has_capacity(&self, node: &NodeInfo) -> bool {
        nodes::fits(self.pod, node, |resource| self.devices.serves(node, resource))
    }

    /// Filters the node, both with and without the pods of equal or higher priority that are nominated to it.
    fn filter_pods(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let nominated = self.cluster.nominated_on(node.name(), self.pod.uid());
        let mut nominated = nominated.filter(|nominee| nominee.priority() >= self.pod.priority()).peekable();
        if nominated.peek().is_some() {
            let mut crowded = node.clone();
            nominated.for_each(|nominee| crowded.add(nominee.clone()));
            self.run_filters(&crowded)?;
            for nominee in crowded.pods.iter().skip(node.pods.len()) {
                interpod::filter_nominee(self.pod, nominee, node, self.cluster.namespaces())?;
            }
        }
        self.run_filters(node)
    }

    /// The filters that follow the static ones.
    fn run_filters(&self, node: &NodeInfo) -> Result<(), Rejection> {
        self.ports.filter(node)?;
        nodes::fit(self.pod, node, |resource| self.devices.serves(node, resource))?;
        self.volumes.filter(node)?;
        self.spread.filter(node)?;
        self.interpod.filter(node)?;
        self.devices.filter(self.pod, node)
    }

    /// Scores of `nodes`, each plugin's brought to 0…100 and weighted as upstream does.
    pub(crate) fn scores(&self, nodes: &[&NodeInfo]) -> Vec<i64> {
        let interpod = interpod::InterPodScore::new(self.pod, self.cluster);
        let spread = spread::SpreadScore::new(self.pod, self.cluster);
        let per_node = |score: &dyn Fn(&NodeInfo) -> i64| nodes.iter().map(|node| score(node)).collect::<Vec<_>>();
        let mut weighted = vec![
            (normalized(per_node(&|node| nodes::preferred_affinity(self.pod, node)), false), 2),
            (normalized(per_node(&|node| nodes::intolerable_preferences(self.pod, node)), true), 3),
            (min_max_normalized(per_node(&|node| interpod.score(node))), 2),
        ];

        let strategy = self.cluster.scoring_strategy.as_ref();
        let packing = if strategy.is_none() { gpu_packing::scores(self.pod, nodes) } else { None };
        let constraints = self.pod.spec().and_then(|spec| spec.topology_spread_constraints.as_ref());
        if packing.is_none() || constraints.is_some_and(|constraints| !constraints.is_empty()) {
            weighted.push((normalized(per_node(&|node| spread.score(node)), true), 2));
        }

        let fit = |node: &NodeInfo| match strategy {
            Some(strategy) => strategy.score(self.pod, node),
            None => nodes::least_allocated(self.pod, node),
        };
        match packing {
            Some(scores) => weighted.push((scores, 1)),
            None => weighted.extend([
                (per_node(&fit), 1),
                (per_node(&|node| nodes::balanced(self.pod, node)), 1),
                (nodes::image_locality(self.pod, nodes), 1),
            ]),
        }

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
