//! One line for each step, and a summary.

use std::time::Duration;

#[derive(Clone, Copy)]
pub(super) enum Outcome {
    Passed(Duration),
    Failed(Duration),
    Skipped,
}

#[derive(Default)]
pub(super) struct Report {
    passed: usize,
    skipped: usize,
    /// The lines of the failed steps.
    failures: Vec<String>,
    elapsed: Duration,
}

impl Report {
    /// Records and prints a step's outcome.
    pub(super) fn add(&mut self, test: &str, step: &str, outcome: Outcome) {
        let line = match outcome {
            Outcome::Passed(elapsed) => {
                self.passed += 1;
                self.elapsed += elapsed;
                format!("PASS    {:>4} s  {test}: {step}", elapsed.as_secs())
            }
            Outcome::Failed(elapsed) => {
                self.elapsed += elapsed;
                let line = format!("FAIL    {:>4} s  {test}: {step}", elapsed.as_secs());
                self.failures.push(line.clone());
                line
            }
            Outcome::Skipped => {
                self.skipped += 1;
                format!("SKIPPED         {test}: {step}")
            }
        };
        println!("{line}");
    }

    pub(super) fn has_failures(&self) -> bool {
        !self.failures.is_empty()
    }

    pub(super) fn summary(&self) -> String {
        let Self { passed, skipped, failures, elapsed } = self;
        let totals =
            format!("{passed} passed, {} failed, {skipped} skipped in {} s", failures.len(), elapsed.as_secs());
        failures.iter().map(|line| format!("{line}\n")).chain([totals]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_repeats_failures_and_counts_skipped_steps() {
        let mut report = Report::default();
        report.add("a", "boot", Outcome::Passed(Duration::from_secs(20)));
        report.add("b", "boot", Outcome::Skipped);
        assert!(!report.has_failures());
        report.add("a", "install", Outcome::Failed(Duration::from_secs(3)));
        assert!(report.has_failures());
        assert_eq!(report.summary(), "FAIL       3 s  a: install\n1 passed, 1 failed, 1 skipped in 23 s");
    }
}
