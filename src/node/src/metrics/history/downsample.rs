//! Downsamples the usage history to longer steps, for old files and for queries over long periods. Pure.

use std::collections::BTreeMap;
use std::ops::Range;

use super::block::{Columns, HistoryBlock, MAX_OWNERS, SeriesOwner};
use super::series::{Aggregation, METRIC_COUNT, UsageMetric, pack, unpack};

/// The aggregate of one metric in one step.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Bucket {
    sum: u64,
    count: u64,
}

impl Bucket {
    fn add(&mut self, value: u64, aggregation: Aggregation) {
        *self = match aggregation {
            Aggregation::Mean => Bucket { sum: self.sum.saturating_add(value), count: self.count + 1 },
            Aggregation::Maximum => Bucket { sum: self.sum.max(value), count: 1 },
            Aggregation::Sum => Bucket { sum: self.sum.saturating_add(value), count: 1 },
        };
    }

    pub(super) fn value(&self) -> Option<u64> {
        self.sum.checked_div(self.count)
    }
}

#[derive(Debug)]
pub(super) struct Downsampler {
    /// Seconds since 1970.
    pub(super) from: u64,
    /// The step in seconds.
    pub(super) step: u64,
    steps: usize,
    pub(super) owners: BTreeMap<SeriesOwner, [Vec<Bucket>; METRIC_COUNT]>,
    /// Some owners were dropped because of the limit.
    pub(super) is_full: bool,
}

impl Downsampler {
    pub(super) fn new(from: u64, step: u64, steps: usize) -> Downsampler {
        Downsampler { from, step, steps, owners: BTreeMap::new(), is_full: false }
    }

    fn until(&self) -> u64 {
        self.from + self.step * u64::try_from(self.steps).unwrap_or_default()
    }

    /// Whether the whole block lies in the time range.
    pub(super) fn covers(&self, block: &HistoryBlock) -> bool {
        self.from <= block.start && block.end() <= self.until()
    }

    /// Adds the block's samples in the time range, for the owners that `wanted` selects.
    pub(super) fn add(&mut self, block: &HistoryBlock, wanted: impl Fn(&SeriesOwner) -> bool) {
        if block.end() <= self.from || self.until() <= block.start {
            return;
        }
        for (owner, columns) in block.owners.iter().filter(|(owner, _)| wanted(owner)) {
            if self.owners.len() >= MAX_OWNERS && !self.owners.contains_key(owner) {
                self.is_full = true;
                if columns[UsageMetric::GpuAllocated as usize].is_empty() || !self.drop_pod_without_gpu() {
                    continue;
                }
            }
            let mut all = self.owners.remove(owner).unwrap_or_default();
            for ((figure, column), cells) in UsageMetric::ALL.into_iter().zip(columns).zip(&mut all) {
                self.fill(cells, figure, column, block);
            }
            self.owners.insert(owner.clone(), all);
        }
    }

    /// Many short pods must not hide the GPU time of others. Returns whether there was such a pod.
    fn drop_pod_without_gpu(&mut self) -> bool {
        let mut pods = self.owners.iter().filter(|(owner, _)| !owner.is_node());
        let found = pods.find(|(_, cells)| cells[UsageMetric::GpuAllocated as usize].is_empty());

        found.map(|(owner, _)| owner.clone()).is_some_and(|owner| self.owners.remove(&owner).is_some())
    }

    fn fill(&self, cells: &mut Vec<Bucket>, figure: UsageMetric, column: &[u16], block: &HistoryBlock) {
        let times = (0..).map(|index| block.start + index * block.step);
        for (start, value) in times.zip(column).filter_map(|(start, code)| Some((start, unpack(*code)?))) {
            let buckets = self.bucket_range(start, block.step);
            if !buckets.is_empty() {
                cells.resize(self.steps, Bucket::default());
            }

            let is_divided = figure.aggregation() == Aggregation::Sum && block.step > self.step;
            for (index, cell) in buckets.clone().zip(cells.get_mut(buckets).into_iter().flatten()) {
                let cell_start = self.from + self.step * index as u64;
                let overlap = (cell_start + self.step).min(start + block.step).saturating_sub(cell_start.max(start));
                let part = if is_divided { value.saturating_mul(overlap) / block.step } else { value };
                cell.add(part, figure.aggregation());
            }
        }
    }

    /// The buckets that a source step falls into. A shorter step goes into exactly one, so that neighbouring buckets do
    /// not blur.
    fn bucket_range(&self, start: u64, length: u64) -> Range<usize> {
        let middle = start + length / 2;
        let (first, last) = if length <= self.step { (middle, middle) } else { (start, start + length - 1) };
        if last < self.from || self.until() <= first {
            return 0..0;
        }
        let place = |time: u64| usize::try_from(time.saturating_sub(self.from) / self.step).unwrap_or(self.steps);
        place(first)..self.steps.min(place(last) + 1)
    }

    pub(super) fn into_block(self) -> HistoryBlock {
        let column = |cells: Vec<Bucket>| cells.iter().map(|cell| pack(cell.value())).collect();
        let columns = |all: [Vec<Bucket>; METRIC_COUNT]| -> Columns { all.map(column) };
        let owners = self.owners.into_iter().map(|(owner, all)| (owner, columns(all))).collect();
        HistoryBlock { start: self.from, step: self.step, steps: self.steps, owners }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minutes(start: u64, cpu: &[u64]) -> HistoryBlock {
        let mut block = HistoryBlock { start, step: 60, ..HistoryBlock::default() };
        for (index, cpu) in cpu.iter().enumerate() {
            let row = [Some(*cpu), Some(*cpu), None, None, None, None, None, None, None];
            block.put(index, SeriesOwner::default(), &row);
        }
        block
    }

    fn values(grid: &Downsampler, kind: usize) -> Vec<Option<u64>> {
        grid.owners[&SeriesOwner::default()][kind].iter().map(Bucket::value).collect()
    }

    #[test]
    fn averages_rates_and_takes_maximum_of_gauges() {
        let mut grid = Downsampler::new(600, 120, 3);
        grid.add(&minutes(600, &[10, 20, 30, 50]), |_| true);
        assert_eq!(values(&grid, 0), [Some(15), Some(40), None]);
        assert_eq!(values(&grid, 1), [Some(20), Some(50), None]);
    }

    #[test]
    fn downsampled_data_leaves_no_gaps_at_finer_steps() {
        let mut old = Downsampler::new(0, 600, 2);
        old.add(&minutes(0, &[7; 20]), |_| true);
        let mut grid = Downsampler::new(300, 300, 4);
        grid.add(&old.into_block(), |_| true);
        assert_eq!(values(&grid, 0), [Some(7), Some(7), Some(7), None]);
    }

    #[test]
    fn omits_other_times_and_unselected_owners() {
        let mut grid = Downsampler::new(600, 60, 2);
        grid.add(&minutes(0, &[1; 10]), |_| true);
        grid.add(&minutes(720, &[1; 10]), |_| true);
        grid.add(&minutes(600, &[1]), |owner| !owner.is_node());
        assert!(grid.owners.is_empty());
        assert!(grid.covers(&minutes(600, &[1, 1])) && !grid.covers(&minutes(600, &[1, 1, 1])));
    }

    #[test]
    fn gpu_time_keeps_its_total_at_any_step_and_among_many_pods() {
        let pod = |name: String| SeriesOwner { namespace: "lab".to_owned(), name };
        let row = |metric: UsageMetric| std::array::from_fn(|index| (index == metric as usize).then_some(120));

        let mut crowd = HistoryBlock { step: 120, ..HistoryBlock::default() };
        let mut training = crowd.clone();
        (0..MAX_OWNERS).for_each(|number| crowd.put(0, pod(number.to_string()), &row(UsageMetric::Cpu)));
        (0..3).for_each(|index| training.put(index, pod("train".to_owned()), &row(UsageMetric::GpuAllocated)));

        for step in [60, 90, 120, 3600] {
            let mut grid = Downsampler::new(0, step, 10);
            grid.add(&crowd, |_| true);
            grid.add(&training, |_| true);

            let cells = &grid.owners[&pod("train".to_owned())][UsageMetric::GpuAllocated as usize];
            assert_eq!(cells.iter().filter_map(Bucket::value).sum::<u64>(), 360, "{step}");
        }
    }
}
