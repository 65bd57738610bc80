//! NUMA alignment of a container's devices, following the kubelet's topology manager. Pure.
//!
//! Only devices are aligned, not CPUs or memory. A set of NUMA nodes is a bit mask.

use super::allocations::DeviceUnit;

/// How a container's devices are NUMA-aligned: the kubelet's `topology-manager-policy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TopologyPolicy {
    /// No alignment beyond the device provider's preference.
    #[default]
    None,
    /// The best alignment that the free devices allow.
    BestEffort,
    /// Rejects the pod unless the alignment is as good as it would be if all devices were free.
    Restricted,
    /// Rejects the pod unless all devices are on one NUMA node.
    SingleNumaNode,
}

const POLICIES: [(&str, TopologyPolicy); 4] = [
    ("none", TopologyPolicy::None),
    ("best-effort", TopologyPolicy::BestEffort),
    ("restricted", TopologyPolicy::Restricted),
    ("single-numa-node", TopologyPolicy::SingleNumaNode),
];

impl TopologyPolicy {
    /// Parses the kubelet's name for a policy.
    pub fn named(name: &str) -> Option<Self> {
        POLICIES.into_iter().find(|(known, _)| *known == name).map(|(_, policy)| policy)
    }

    pub fn name(self) -> &'static str {
        POLICIES.into_iter().find(|(_, policy)| *policy == self).map_or("none", |(name, _)| name)
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("Resources cannot be allocated with Topology locality")]
pub(crate) struct TopologyAffinityError;

/// Upstream's limit. With more NUMA nodes, only single nodes and the full set are considered.
const MAX_NUMA_NODES: u32 = 8;

/// A container's request for one resource, with the NUMA mask of each unit.
#[derive(Debug, Default)]
pub(super) struct TopologyRequest {
    pub(super) count: usize,
    pub(super) all: Vec<u64>,
    pub(super) free: Vec<u64>,
    /// The masks of the units that the pod already has and reuses.
    pub(super) reused: Vec<u64>,
}

impl TopologyRequest {
    fn fits(&self, set: u64) -> bool {
        self.reused.iter().all(|nodes| nodes & set != 0)
            && self.reused.len() + count_within(&self.free, set) >= self.count
    }

    /// The number of NUMA nodes needed if all units were free.
    fn min_numa_nodes(&self, sets: &[u64]) -> Option<u32> {
        sets.iter().find(|set| count_within(&self.all, **set) >= self.count).map(|set| set.count_ones())
    }
}

fn count_within(units: &[u64], set: u64) -> usize {
    units.iter().filter(|nodes| *nodes & set != 0).count()
}

/// The unit's NUMA mask, which is empty if its provider reports no topology.
pub(super) fn numa_mask(unit: &DeviceUnit) -> u64 {
    unit.numa.iter().filter(|node| (0..64).contains(*node)).fold(0u64, |set, node| set | (1u64 << node))
}

/// The smallest set of NUMA nodes that satisfies all requests. `None` if alignment does not matter or is impossible.
pub(super) fn align(
    policy: TopologyPolicy,
    requests: &[TopologyRequest],
) -> Result<Option<u64>, TopologyAffinityError> {
    let placed: Vec<&TopologyRequest> =
        requests.iter().filter(|request| request.all.iter().any(|nodes| *nodes != 0)).collect();
    if policy == TopologyPolicy::None || placed.is_empty() {
        return Ok(None);
    }
    let sets = sets(placed.iter().flat_map(|request| &request.all).fold(0u64, |known, nodes| known | nodes));
    let best = sets.iter().copied().find(|set| placed.iter().all(|request| request.fits(*set)));
    let size = best.map(u64::count_ones);
    let is_fine = match policy {
        TopologyPolicy::None | TopologyPolicy::BestEffort => true,
        TopologyPolicy::Restricted => {
            size.is_some() && placed.iter().all(|request| request.min_numa_nodes(&sets) == size)
        }
        TopologyPolicy::SingleNumaNode => size == Some(1),
    };
    if is_fine { Ok(best) } else { Err(TopologyAffinityError) }
}

/// The subsets of the known NUMA nodes, smallest first.
fn sets(known: u64) -> Vec<u64> {
    let mut sets: Vec<u64> = if known.count_ones() > MAX_NUMA_NODES {
        (0..64).map(|node| 1u64 << node).filter(|node| known & node != 0).chain([known]).collect()
    } else {
        std::iter::successors(Some(known), |set| Some((set - 1) & known).filter(|next| *next != 0)).collect()
    };
    sets.sort_by_key(|set| (set.count_ones(), *set));
    sets
}

#[cfg(test)]
mod tests {
    use super::*;
    use TopologyPolicy::{BestEffort, Restricted, SingleNumaNode};

    fn demand(count: usize, all: &[u64], free: &[u64]) -> TopologyRequest {
        TopologyRequest { count, all: all.to_vec(), free: free.to_vec(), reused: Vec::new() }
    }

    #[test]
    fn finds_single_numa_node_for_all_resources() {
        let (gpus, cards) = ([1, 1, 2, 2], [1, 2]);
        let both = |free: &[u64]| [demand(2, &gpus, &gpus), demand(1, &cards, free)];
        for policy in [BestEffort, Restricted, SingleNumaNode] {
            assert_eq!(align(policy, &both(&cards)), Ok(Some(1)));
            assert_eq!(align(policy, &both(&[2])), Ok(Some(2)));
        }
        assert_eq!(align(TopologyPolicy::None, &both(&cards)), Ok(None));
    }

    #[test]
    fn strict_policies_reject_when_aligned_devices_are_taken() {
        let scattered = [demand(2, &[1, 1, 2, 2], &[1, 2])];
        assert_eq!(align(BestEffort, &scattered), Ok(Some(3)));
        assert_eq!(align(Restricted, &scattered), Err(TopologyAffinityError));
        assert_eq!(align(SingleNumaNode, &scattered), Err(TopologyAffinityError));
        // The request exceeds one NUMA node, so two nodes are the best alignment.
        let many = [demand(3, &[1, 1, 2, 2], &[1, 1, 2, 2])];
        assert_eq!(align(Restricted, &many), Ok(Some(3)));
        assert_eq!(align(SingleNumaNode, &many), Err(TopologyAffinityError));
    }

    #[test]
    fn units_without_topology_are_ignored() {
        assert_eq!(align(SingleNumaNode, &[demand(2, &[0, 0], &[0, 0])]), Ok(None));
        let used_again = TopologyRequest { reused: vec![2], ..demand(2, &[1, 1, 2, 2], &[1, 1, 2]) };
        assert_eq!(align(BestEffort, &[used_again]), Ok(Some(2)));
    }

    #[test]
    fn many_numa_nodes_are_searched_quickly() {
        assert_eq!(sets(0b101), [0b001, 0b100, 0b101]);
        assert_eq!(sets(u64::MAX).len(), 65);
    }

    #[test]
    fn policies_have_kubelet_names() {
        assert_eq!(TopologyPolicy::named("single-numa-node"), Some(SingleNumaNode));
        assert_eq!((TopologyPolicy::named("strict"), Restricted.name()), (None, "restricted"));
    }
}
