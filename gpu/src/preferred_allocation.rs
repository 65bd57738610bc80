//! Topology-aware device selection (the device plugin's `GetPreferredAllocation`). No I/O.

use crate::inventory::Unit;
use crate::nvml_output::Gpu;
use std::collections::{HashMap, HashSet};

/// Score of one NVLink. It outweighs any PCIe distance.
const NVLINK: i64 = 100;
/// Penalty for two replicas of the same device.
const SAME_DEVICE: i64 = -10_000;
/// Penalty for a device that is already in use. The packed policy turns it into a bonus.
const IN_USE: i64 = -1_000;

pub(crate) fn choose(
    gpus: &[Gpu],
    units: &[Unit],
    free: &[String],
    must: &[String],
    count: usize,
    is_packed: bool,
) -> Vec<String> {
    let find = |id: &String| units.iter().find(|unit| unit.id == *id);
    let base: Vec<&Unit> = must.iter().filter_map(find).collect();
    let free: HashSet<&String> = free.iter().collect();
    let candidates = units.iter().filter(|unit| unit.healthy && free.contains(&unit.id) && !must.contains(&unit.id));
    let mut candidates: Vec<&Unit> = candidates.collect();
    let needed = count.saturating_sub(base.len()).min(candidates.len());
    // The number of pods that share each device.
    let mut used: HashMap<&str, i64> = HashMap::new();
    for unit in units {
        *used.entry(&unit.device).or_default() += i64::from(!free.contains(&unit.id));
    }
    let mut seen: HashMap<&str, i64> = HashMap::new();
    let mut positions = Vec::with_capacity(candidates.len());
    for unit in &candidates {
        let before = seen.entry(&unit.device).or_default();
        *before += 1;
        positions.push(*before);
    }
    if needed > seen.len() {
        // More units than devices are requested: every device is used, so only spread them evenly.
        let mut even: Vec<(i64, &Unit)> = positions
            .iter()
            .zip(&candidates)
            .map(|(position, unit)| (position + used[unit.device.as_str()], *unit))
            .collect();
        even.sort_by_key(|(position, _)| *position);
        return base
            .into_iter()
            .chain(even.into_iter().map(|(_, unit)| unit))
            .take(count)
            .map(|unit| unit.id.clone())
            .collect();
    }
    // Replicas of a device are equivalent, so consider only the first.
    let mut position = positions.iter();
    candidates.retain(|_| position.next() == Some(&1));
    let in_use = if is_packed { -IN_USE } else { IN_USE };
    let load: Vec<i64> = candidates.iter().map(|unit| used[unit.device.as_str()] * in_use).collect();
    let grow = |first: Option<usize>| {
        let mut chosen = base.clone();
        let mut left: Vec<usize> = (0..candidates.len()).collect();
        let mut total = 0;
        for step in 0..needed {
            let score = |position: &usize| {
                let pairs: i64 = chosen.iter().map(|other| pair_score(gpus, candidates[*position], other)).sum();
                pairs + load[*position]
            };
            let forced = first.filter(|_| step == 0);
            // Break ties by order to keep the result deterministic.
            let best = forced.or_else(|| left.iter().copied().rev().max_by_key(score));
            let Some(best) = best else { break };
            total += score(&best);
            chosen.push(candidates[best]);
            left.retain(|position| *position != best);
        }
        (total, chosen)
    };
    // Start from each device: a greedy search from the first one alone could miss a better group.
    let mut starts: Vec<Option<usize>> = vec![None];
    if base.is_empty() && needed > 1 {
        starts = (0..candidates.len()).map(Some).collect();
    }
    let best = starts.into_iter().rev().map(grow).max_by_key(|(total, _)| *total);
    best.map(|(_, chosen)| chosen.into_iter().map(|unit| unit.id.clone()).collect()).unwrap_or_default()
}

/// Scores a pair of units; higher is better.
fn pair_score(gpus: &[Gpu], one: &Unit, other: &Unit) -> i64 {
    if one.device == other.device {
        return SAME_DEVICE;
    }
    let of = |unit: &Unit| {
        gpus.iter().find(|gpu| gpu.uuid == unit.device || gpu.instances.iter().any(|mig| mig.uuid == unit.device))
    };
    let (Some(one), Some(other)) = (of(one), of(other)) else { return 0 };
    let (low, high) = if one.index < other.index { (one, other) } else { (other, one) };
    // If the driver reports no distance, estimate it from the NUMA nodes.
    let unknown = if low.numa.is_some() && low.numa == high.numa { 40 } else { 50 };
    let way = high.pcie_distances.iter().find(|(index, _)| *index == low.index).map_or(unknown, |(_, way)| *way);
    let way = if low.index == high.index { 0 } else { way };
    links(gpus, low, high) * NVLINK + 50 - i64::from(way)
}

/// NVLinks between two GPUs: straight ones, or those of both to switches.
fn links(gpus: &[Gpu], one: &Gpu, other: &Gpu) -> i64 {
    let straight = one.links.iter().filter(|bus| **bus == other.bus).count();
    let switched = |gpu: &Gpu| gpu.links.iter().filter(|bus| !gpus.iter().any(|gpu| gpu.bus == **bus)).count();
    (straight + switched(one).min(switched(other))) as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Four GPUs: 0-3 and 1-2 are linked, 0-1 and 2-3 share a PCIe switch.
    fn board() -> Vec<Gpu> {
        let far = |index: u32| ["b3", "b2", "b1", "b0"][index as usize].to_owned();
        let gpu = |index: u32| Gpu {
            index,
            uuid: format!("g{index}"),
            bus: format!("b{index}"),
            links: vec![far(index)],
            pcie_distances: (0..index).map(|other| (other, if other / 2 == index / 2 { 10 } else { 50 })).collect(),
            ..Gpu::default()
        };
        (0..4).map(gpu).collect()
    }

    fn unit(id: &str) -> Unit {
        let device = id.split("::").next().unwrap().to_owned();
        Unit { id: id.into(), device, healthy: true, numa: None }
    }

    fn pick(units: &[&str], free: &[&str], must: &[&str], count: usize) -> Vec<String> {
        let units: Vec<Unit> = units.iter().map(|id| unit(id)).collect();
        let own = |ids: &[&str]| ids.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>();
        let mut chosen = choose(&board(), &units, &own(free), &own(must), count, false);
        chosen.sort();
        chosen
    }

    #[test]
    fn prefers_nvlink_then_pcie_proximity() {
        let all = ["g0", "g1", "g2", "g3"];
        assert_eq!(pick(&all, &all, &[], 2), ["g0", "g3"]);
        assert_eq!(pick(&all, &["g1", "g2", "g3"], &[], 2), ["g1", "g2"]);
        assert_eq!(pick(&all, &["g0", "g1", "g2"], &[], 2), ["g1", "g2"]);
        assert_eq!(pick(&all, &["g0", "g1"], &["g1"], 2), ["g0", "g1"]);
        assert_eq!(pick(&all, &all, &["g2"], 2), ["g1", "g2"]);
        assert_eq!(pick(&all, &all, &[], 9).len(), 4);
    }

    #[test]
    fn falls_back_to_same_numa_node() {
        let gpus: Vec<Gpu> = board()
            .into_iter()
            .map(|gpu| Gpu { links: Vec::new(), pcie_distances: Vec::new(), numa: Some(gpu.index % 2), ..gpu })
            .collect();
        let all = ["g0", "g1", "g2", "g3"];
        let (units, free) = (all.map(unit), all.map(str::to_owned));
        assert_eq!(choose(&gpus, &units, &free, &[], 2, false), ["g0", "g2"]);
        assert_eq!(choose(&gpus, &units, &free[1..], &[], 2, false), ["g1", "g3"]);
    }

    #[test]
    fn replicas_are_spread_over_devices() {
        let all = ["g0::0", "g0::1", "g1::0", "g1::1"];
        assert_eq!(pick(&all, &all, &[], 2), ["g0::0", "g1::0"]);
        assert_eq!(pick(&all, &["g0::1", "g1::0", "g1::1"], &[], 1), ["g1::0"]);
        let (units, free) = (all.map(unit), all.map(str::to_owned));
        assert_eq!(choose(&board(), &units, &free[..3], &[], 1, true), ["g1::0"]);
        // A large request is served in one pass.
        let many: Vec<String> = (0..4000).map(|n| format!("g{}::{}", n / 1000, n % 1000)).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        let chosen = pick(&many, &many, &[], 2000);
        assert_eq!((chosen.len(), chosen.iter().filter(|id| id.starts_with("g3")).count()), (2000, 500));
    }
}
