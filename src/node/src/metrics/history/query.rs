//! Queries of a node's usage history, and their results.

use std::collections::BTreeMap;
use std::io;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::block::{HistoryBlock, SeriesOwner};
use super::downsample::{Bucket, Downsampler};
use super::files::{HistoryFiles, RETENTION_SECS};
use super::recorder::STEP_SECS;
use super::series::{METRIC_COUNT, UsageMetric};

/// More points would not fit on a screen, and the result is built in memory.
const MAX_POINTS: u64 = 90;

/// A query of the usage history. Filters that are not set match everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryQuery {
    pub seconds: u64,
    /// The maximum number of steps to divide the period into.
    pub points: u64,
    /// Only pods of this namespace.
    pub namespace: Option<String>,
    pub pod: Option<String>,
    /// Whether to include the node itself, and whether to include pods.
    pub machine: bool,
    pub pods: bool,
}

/// Time series by metric name (with unit): one value per step, or null.
pub type UsageSeries = BTreeMap<String, Vec<Option<u64>>>;

/// The result of a history query.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeHistory {
    /// The start of the first step.
    pub from: Timestamp,
    pub step_seconds: u64,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub machine: Option<UsageSeries>,
    #[serde(default)]
    pub pods: Vec<PodHistory>,
    /// Some pods were omitted because of the limit.
    #[serde(default)]
    pub cut: bool,
    /// The locations of corrupt data in the history files.
    #[serde(default)]
    pub damaged: Vec<String>,
}

/// The history of all pods that had this name on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodHistory {
    pub namespace: String,
    pub name: String,
    pub figures: UsageSeries,
}

impl HistoryQuery {
    fn includes(&self, owner: &SeriesOwner) -> bool {
        let is = |wanted: &Option<String>, text: &str| wanted.as_deref().is_none_or(|wanted| wanted == text);
        if owner.is_node() {
            return self.machine;
        }
        self.pods && is(&self.namespace, &owner.namespace) && is(&self.pod, &owner.name)
    }

    /// Runs the query over the files and the block that is not written yet.
    pub(super) fn execute(
        &self,
        now: u64,
        current: Option<HistoryBlock>,
        files: &HistoryFiles,
    ) -> io::Result<NodeHistory> {
        let seconds = self.seconds.clamp(STEP_SECS, RETENTION_SECS);
        let step = seconds.div_ceil(self.points.clamp(1, MAX_POINTS)).next_multiple_of(STEP_SECS);
        let steps = seconds.div_ceil(step);
        let from = now.saturating_sub(steps * step);
        let mut grid = Downsampler::new(from, step, usize::try_from(steps).unwrap_or_default());
        if let Some(block) = current {
            grid.add(&block, |owner| self.includes(owner));
        }
        let damaged = files.read(from, |block| grid.add(&block, |owner| self.includes(owner)))?;
        Ok(to_node_history(grid, damaged))
    }
}

fn to_node_history(grid: Downsampler, damaged: Vec<String>) -> NodeHistory {
    let from = i64::try_from(grid.from).ok().and_then(|from| Timestamp::from_second(from).ok()).unwrap_or_default();
    let mut history =
        NodeHistory { from, step_seconds: grid.step, cut: grid.is_full, damaged, ..NodeHistory::default() };
    for (owner, cells) in grid.owners {
        let figures = to_series(&cells);
        if owner.is_node() {
            history.machine = Some(figures);
        } else if !figures.is_empty() {
            history.pods.push(PodHistory { namespace: owner.namespace, name: owner.name, figures });
        }
    }
    history
}

fn to_series(cells: &[Vec<Bucket>; METRIC_COUNT]) -> UsageSeries {
    let known = UsageMetric::ALL.into_iter().zip(cells).filter(|(_, cells)| !cells.is_empty());
    known.map(|(metric, cells)| (metric.name().to_owned(), cells.iter().map(Bucket::value).collect())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000;

    fn quarter(start: u64, cpu: u64) -> HistoryBlock {
        let mut block = HistoryBlock { start, step: 60, ..HistoryBlock::default() };
        for index in 0..15 {
            for (namespace, name) in [("", ""), ("shop", "web"), ("other", "web")] {
                let owner = SeriesOwner { namespace: namespace.into(), name: name.into() };
                block.put(index, owner, &[Some(cpu), None, None, None, None, None, None, None, None]);
            }
        }
        block
    }

    #[test]
    fn namespace_filter_returns_only_its_pods() {
        let folder = tempfile::tempdir().unwrap();
        let files = HistoryFiles::new(folder.path().to_owned());
        files.append(&quarter(NOW - 1800, 10)).unwrap();
        let wish = HistoryQuery {
            seconds: 3600,
            points: 4,
            namespace: Some("shop".into()),
            pods: true,
            ..HistoryQuery::default()
        };
        let told = wish.execute(NOW, Some(quarter(NOW - 900, 20)), &files).unwrap();
        assert_eq!((told.step_seconds, &told.machine, told.pods.len()), (900, &None, 1));
        assert_eq!(told.pods[0].namespace, "shop");
        assert_eq!(told.pods[0].figures["cpuNanoCores"], [None, None, Some(10), Some(20)]);
        let all = HistoryQuery { seconds: 3600, machine: true, pods: true, ..HistoryQuery::default() };
        let told = all.execute(NOW, None, &files).unwrap();
        assert_eq!((told.machine.is_some(), told.pods.len(), told.step_seconds), (true, 2, 3600));
    }
}
