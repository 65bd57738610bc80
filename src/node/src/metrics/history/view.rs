//! What somebody wants to see of a node's history, and what he gets.

use std::collections::BTreeMap;
use std::io;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::block::{Block, Owner};
use super::figures::{Figure, KINDS};
use super::files::{Files, KEPT};
use super::grid::{Cell, Grid};
use super::recorder::STEP;

/// More fit on no screen, and what is asked for is made in memory.
const MOST_POINTS: u64 = 90;

/// A question. What is not given is not narrowed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryWish {
    pub seconds: u64,
    /// Into how many steps that time is to be divided, at most.
    pub points: u64,
    /// Pods of this namespace alone.
    pub namespace: Option<String>,
    pub pod: Option<String>,
    /// Whether the machine itself is wanted, and whether pods are.
    pub machine: bool,
    pub pods: bool,
}

/// By the figure's name and unit: what it was in each step, or null.
pub type Figures = BTreeMap<String, Vec<Option<u64>>>;

/// The answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeHistory {
    /// When the first step began.
    pub from: Timestamp,
    pub step_seconds: u64,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub machine: Option<Figures>,
    #[serde(default)]
    pub pods: Vec<PodHistory>,
    /// There were more pods than are told of.
    #[serde(default)]
    pub cut: bool,
    /// Places in files that cannot be read.
    #[serde(default)]
    pub damaged: Vec<String>,
}

/// Of all pods that had the name on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodHistory {
    pub namespace: String,
    pub name: String,
    pub figures: Figures,
}

impl HistoryWish {
    fn includes(&self, owner: &Owner) -> bool {
        let is = |wanted: &Option<String>, text: &str| wanted.as_deref().is_none_or(|wanted| wanted == text);
        if owner.is_machine() {
            return self.machine;
        }
        self.pods && is(&self.namespace, &owner.namespace) && is(&self.pod, &owner.name)
    }

    /// From what is on disk, and what is not yet.
    pub(super) fn look(&self, now: u64, current: Option<Block>, files: &Files) -> io::Result<NodeHistory> {
        let seconds = self.seconds.clamp(STEP, KEPT);
        let step = seconds.div_ceil(self.points.clamp(1, MOST_POINTS)).next_multiple_of(STEP);
        let steps = seconds.div_ceil(step);
        let from = now.saturating_sub(steps * step);
        let mut grid = Grid::new(from, step, usize::try_from(steps).unwrap_or_default());
        if let Some(block) = current {
            grid.add(&block, |owner| self.includes(owner));
        }
        let damaged = files.read(from, |block| grid.add(&block, |owner| self.includes(owner)))?;
        Ok(answer(grid, damaged))
    }
}

fn answer(grid: Grid, damaged: Vec<String>) -> NodeHistory {
    let from = i64::try_from(grid.from).ok().and_then(|from| Timestamp::from_second(from).ok()).unwrap_or_default();
    let mut history =
        NodeHistory { from, step_seconds: grid.step, cut: grid.is_full, damaged, ..NodeHistory::default() };
    for (owner, cells) in grid.owners {
        let figures = figures(&cells);
        if owner.is_machine() {
            history.machine = Some(figures);
        } else if !figures.is_empty() {
            history.pods.push(PodHistory { namespace: owner.namespace, name: owner.name, figures });
        }
    }
    history
}

fn figures(cells: &[Vec<Cell>; KINDS]) -> Figures {
    let known = Figure::ALL.into_iter().zip(cells).filter(|(_, cells)| !cells.is_empty());
    known.map(|(figure, cells)| (figure.name().to_owned(), cells.iter().map(Cell::figure).collect())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000;

    fn quarter(start: u64, cpu: u64) -> Block {
        let mut block = Block { start, step: 60, ..Block::default() };
        for index in 0..15 {
            for (namespace, name) in [("", ""), ("shop", "web"), ("other", "web")] {
                let owner = Owner { namespace: namespace.into(), name: name.into() };
                block.put(index, owner, &[Some(cpu), None, None, None, None, None, None]);
            }
        }
        block
    }

    #[test]
    fn who_asks_for_a_namespace_sees_its_pods_and_nothing_else() {
        let folder = tempfile::tempdir().unwrap();
        let files = Files::new(folder.path().to_owned());
        files.append(&quarter(NOW - 1800, 10)).unwrap();
        let wish = HistoryWish {
            seconds: 3600,
            points: 4,
            namespace: Some("shop".into()),
            pods: true,
            ..HistoryWish::default()
        };
        let told = wish.look(NOW, Some(quarter(NOW - 900, 20)), &files).unwrap();
        assert_eq!((told.step_seconds, &told.machine, told.pods.len()), (900, &None, 1));
        assert_eq!(told.pods[0].namespace, "shop");
        assert_eq!(told.pods[0].figures["cpuNanoCores"], [None, None, Some(10), Some(20)]);
        let all = HistoryWish { seconds: 3600, machine: true, pods: true, ..HistoryWish::default() };
        let told = all.look(NOW, None, &files).unwrap();
        assert_eq!((told.machine.is_some(), told.pods.len(), told.step_seconds), (true, 2, 3600));
    }
}
