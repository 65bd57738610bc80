//! Repairs a record from the disks of its nodes, after a restore of the datastore has made it older than the data.
//!
//! Each node keeps a [`History`] with its replica's files, and writes it before it acts. During a recovery, both nodes
//! report their histories, and the reports alone decide which replica is current.

use serde::{Deserialize, Serialize};

use super::record::ReplicaState::{Current, Fenced, Outdated};
use super::record::Replication;

/// The state of a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recovery {
    /// A report is missing. Nothing may rely on the states of the replicas.
    Waiting,
    /// One replica continues. The other one stays fenced until its node has reported.
    Continued,
    /// The reports do not prove that either replica has all writes. Both are stopped until an administrator chooses one.
    Conflict,
}

/// What a replica has, in comparison with the other one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// It is the only current replica, so it may have writes that exist nowhere else.
    Ahead,
    /// Both replicas were current. The other one may have continued alone since.
    Equal,
    /// It is new, outdated or missing.
    #[default]
    Behind,
    /// The files have no history, because an earlier release has created them.
    Unknown,
}

/// What a node last knew about its replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct History {
    pub epoch: u64,
    pub content: Content,
    /// The node of the other replica. It is empty before the first use.
    pub peer: String,
    pub last_primary: bool,
    pub formatted: bool,
}

/// What a node has found on its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub history: History,
    /// The ID of the files. `None` if the node does not find them.
    pub files: Option<String>,
    /// Whether the device was the primary at the time of the report.
    pub primary: bool,
    /// Whether an administrator has chosen the other replica after this report.
    pub discarded: bool,
}

/// Why an administrator cannot choose a replica.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChoiceError {
    #[error("node {0} has no replica of the volume")]
    NoReplica(String),
    #[error("node {0} has not reported its replica since the restore: start rk on that node")]
    NoReport(String),
    #[error("node {0} does not find the files of its replica")]
    NoFiles(String),
    #[error("the replica on node {0} is outdated, and may be only partly resynchronized")]
    Outdated(String),
    #[error("pods use the volume on node {0}: stop them first")]
    InUse(String),
}

impl Replication {
    /// The record as a restored datastore serves it. A move that was requested before the snapshot is not repeated.
    pub fn restored(&self) -> Self {
        let mut new = self.clone();
        new.recovery = Some(Recovery::Waiting);
        new.restored = true;
        for replica in &mut new.replicas {
            replica.report = None;
            replica.move_to = None;
            replica.stopped = false;
        }
        new
    }

    /// Whether it is not known which replica is current.
    pub fn is_undecided(&self) -> bool {
        matches!(self.recovery, Some(Recovery::Waiting | Recovery::Conflict))
    }

    /// Adds a node's report, and decides what the reports allow. A report that was not expected starts a new recovery.
    pub fn with_report(&self, node: &str, report: Report) -> Self {
        let Some(index) = self.index_of(node) else { return self.clone() };
        let is_expected = self.is_undecided() || (self.recovery.is_some() && self.replicas[index].report.is_none());
        let mut new = if is_expected { self.clone() } else { Self { restored: false, ..self.restored() } };

        let history = report.history.clone();
        new.formatted |= history.formatted;
        new.replicas[index].files.clone_from(&report.files);
        new.replicas[index].report = Some(report);

        if let [Some(first), Some(second)] = new.replicas.clone().map(|replica| replica.report) {
            new.decide(&[first, second]);
        } else if new.is_newest(index, &history) {
            new.continue_with(index);
            new.recovery = Some(Recovery::Continued);
        }
        new
    }

    /// Whether a replica can continue without the other node's report. Only the node of a replica that is ahead can make
    /// the other one current again, and it changes its history first.
    fn is_newest(&self, index: usize, history: &History) -> bool {
        let is_current = self.replicas[index].is_current();
        let is_only_current = is_current && !self.replicas[1 - index].is_current();
        let is_not_older = if is_current { history.epoch >= self.epoch } else { history.epoch > self.epoch };
        // An outdated node must not be able to promote itself by claiming a restore.
        let is_trusted = is_current || self.restored;

        history.content == Content::Ahead && (is_only_current || (is_not_older && is_trusted))
    }

    fn decide(&mut self, reports: &[Report; 2]) {
        let has_continued = self.recovery.take() == Some(Recovery::Continued);
        let mut histories = reports.clone().map(|report| report.history);

        if has_continued && let Some(index) = self.replicas.iter().position(|replica| replica.is_current()) {
            if histories[index].content != Content::Ahead {
                // An administrator has chosen it.
                histories[index].content = Content::Ahead;
                histories[index].epoch = self.epoch;
            }
            if !self.supersedes(index, &histories) {
                self.stop_both(Some(Recovery::Conflict));
            }
            return;
        }

        // An earlier release does not update the history, so after a rollback the record can be the newer of the two.
        let is_plausible = |index: usize| self.replicas[index].is_current() || histories[index].epoch >= self.epoch;
        let is_equal = |index: usize| histories[index].content == Content::Equal && self.is_paired(index, &histories);
        let is_unused = |history: &History| history.epoch == 0 && history.content == Content::Behind;

        let are_equal = (0..2).all(is_equal);
        let can_continue = |index: &usize| is_plausible(*index) && (are_equal || self.supersedes(*index, &histories));

        if are_equal && (0..2).all(is_plausible) {
            self.continue_with_both(reports);
        } else if let Some(index) = (0..2).find(can_continue) {
            self.continue_with(index);
        } else if self.epoch == 0 && histories.iter().all(is_unused) {
            self.stop_both(None);
        } else if self.reported_move().is_some() {
            self.recovery = Some(Recovery::Waiting);
        } else {
            self.stop_both(Some(Recovery::Conflict));
        }
    }

    /// Whether a history is about the other node of this record. A replica may have moved since the snapshot.
    fn is_paired(&self, index: usize, histories: &[History; 2]) -> bool {
        histories[index].peer == self.replicas[1 - index].node
    }

    /// Whether a replica has every acknowledged write that the other one has.
    fn supersedes(&self, index: usize, histories: &[History; 2]) -> bool {
        let own = &histories[index];
        let other = &histories[1 - index];
        let is_other_paired = self.is_paired(1 - index, histories);
        let is_other_older = other.epoch <= own.epoch;

        match (own.content, other.content) {
            (Content::Ahead, Content::Equal) => is_other_paired && is_other_older,
            (Content::Ahead, Content::Behind) => is_other_paired || is_other_older,
            (Content::Equal, Content::Behind) => {
                // Files that are missing may be on a disk that is not mounted yet, and may be ahead.
                let are_found = self.replicas[1 - index].files.is_some();
                are_found && self.is_paired(index, histories) && (is_other_paired || is_other_older)
            }
            _ => false,
        }
    }

    /// An epoch that is later than all histories.
    fn next_epoch(&self) -> u64 {
        let reports = self.replicas.iter().filter_map(|replica| replica.report.as_ref());
        reports.map(|report| report.history.epoch).fold(self.epoch, u64::max).saturating_add(1)
    }

    fn continue_with(&mut self, index: usize) {
        self.epoch = self.next_epoch();
        self.primary = Some(self.replicas[index].node.clone());
        self.last_primary.clone_from(&self.primary);
        self.replicas[index].state = Current;
        self.replicas[1 - index].state = Fenced;
    }

    fn continue_with_both(&mut self, reports: &[Report; 2]) {
        let newer = usize::from(reports[1].history.epoch > reports[0].history.epoch);
        let recorded = if reports[newer].history.last_primary { newer } else { 1 - newer };
        let running = [recorded, 1 - recorded].into_iter().find(|index| reports[*index].primary);

        self.epoch = self.next_epoch();
        self.primary = running.map(|index| self.replicas[index].node.clone());
        self.last_primary = Some(self.replicas[running.unwrap_or(recorded)].node.clone());
        self.replicas.iter_mut().for_each(|replica| replica.state = Current);
    }

    fn stop_both(&mut self, recovery: Option<Recovery>) {
        self.recovery = recovery;
        self.primary = None;
        self.replicas.iter_mut().for_each(|replica| replica.state = Outdated);
    }

    /// A replica that has moved since the snapshot: its index, and the node that has it now.
    pub fn moved_replica(&self) -> Option<(usize, &str)> {
        self.reported_move().filter(|_| self.is_undecided())
    }

    fn reported_move(&self) -> Option<(usize, &str)> {
        let history = |index: usize| Some((index, &self.replicas[index].report.as_ref()?.history));
        let (index, newest) = (0..2).filter_map(history).max_by_key(|(_, history)| history.epoch)?;
        let is_other_ahead = history(1 - index).is_some_and(|(_, other)| other.content == Content::Ahead);
        let has_moved = !newest.peer.is_empty() && self.replica(&newest.peer).is_none();

        (self.restored && has_moved && !is_other_ahead).then_some((1 - index, newest.peer.as_str()))
    }

    /// Continues with the replica on `node`, and rebuilds the other one from it. If a recovery still waits for the other
    /// node, its replica is kept: should it have newer writes, they cause a conflict when that node returns.
    pub fn choose(&self, node: &str) -> Result<Self, ChoiceError> {
        let index = self.index_of(node).ok_or_else(|| ChoiceError::NoReplica(node.to_owned()))?;
        self.check_choice(index)?;

        let mut new = self.clone();
        new.continue_with(index);
        new.comparison = None;

        let other = &mut new.replicas[1 - index];
        if self.recovery.is_some() && other.report.is_none() {
            new.recovery = Some(Recovery::Continued);
            return Ok(new);
        }

        new.recovery = None;
        other.files = None;
        if let Some(report) = other.report.as_mut().filter(|_| self.is_undecided()) {
            report.discarded = true;
        }
        Ok(new)
    }

    fn check_choice(&self, index: usize) -> Result<(), ChoiceError> {
        let own = &self.replicas[index];
        let other = &self.replicas[1 - index];
        let node = own.node.clone();

        if !self.is_undecided() {
            return match own.is_current() {
                false => Err(ChoiceError::Outdated(node)),
                true if own.bytes == 0 => Err(ChoiceError::NoFiles(node)),
                true if self.is_primary(&other.node) => Err(ChoiceError::InUse(other.node.clone())),
                true => Ok(()),
            };
        }

        let is_behind = |report: &Report| report.history.content == Content::Behind;
        match &own.report {
            None => Err(ChoiceError::NoReport(node)),
            Some(report) if report.files.is_none() => Err(ChoiceError::NoFiles(node)),
            Some(report) if is_behind(report) && !other.report.as_ref().is_some_and(is_behind) => {
                Err(ChoiceError::Outdated(node))
            }
            Some(_) => Ok(()),
        }
    }

    /// Why the volume waits or is stopped, if a recovery is undecided.
    pub(super) fn recovery_obstacle(&self) -> Option<String> {
        if let Some((index, node)) = self.moved_replica() {
            let old = &self.replicas[index].node;
            return Some(format!(
                "the datastore was restored, and the replica of node {old} has since moved to node {node}; the volume \
                 continues when node {node} can run its pods, and node {old} is deleted or reports no files"
            ));
        }

        let [first, second] = self.nodes();
        let reports: Vec<_> = self.replicas.iter().filter_map(|replica| replica.report.as_ref()).collect();
        match self.recovery? {
            Recovery::Continued => None,
            Recovery::Waiting => {
                let silent = self.replicas.iter().find(|replica| replica.report.is_none())?;
                Some(format!("the datastore was restored, and node {} may have newer data", silent.node))
            }
            Recovery::Conflict if reports.iter().all(|report| report.files.is_none()) => {
                Some(format!("neither node {first} nor node {second} finds the files of its replica"))
            }
            Recovery::Conflict if reports.iter().any(|report| report.files.is_none()) => Some(
                "the datastore was restored, and the files of one replica, which may be newer, are missing".to_owned(),
            ),
            Recovery::Conflict => Some(format!(
                "the replicas on nodes {first} and {second} may have diverged, so both are stopped and kept"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Content::{Ahead, Behind, Equal, Unknown};
    use super::*;

    /// Node `a` was the primary at the time of the snapshot.
    fn restored() -> Replication {
        let mut record = Replication::new("v".into(), String::new(), 17000, 1 << 30, ["a", "b"]);
        record.epoch = 5;
        record.primary = Some("a".into());
        record.replicas.iter_mut().for_each(|replica| replica.state = Current);
        record.restored()
    }

    fn report(content: Content, epoch: u64, peer: &str) -> Report {
        let history = History { epoch, content, peer: peer.into(), last_primary: content == Ahead, formatted: true };
        Report { history, files: Some("1".into()), ..Report::default() }
    }

    fn add(record: &Replication, node: &str, report: Report) -> Replication {
        let new = record.with_report(node, report);
        assert!(record.allows(node, &new));
        new
    }

    fn usable(record: &Replication) -> [bool; 2] {
        ["a", "b"].map(|node| record.is_usable_on(node))
    }

    #[test]
    fn the_newest_replica_continues_without_the_other_node() {
        let record = add(&restored(), "b", report(Ahead, 6, "a"));
        assert_eq!(usable(&record), [false, true]);
        assert!(record.formatted && record.epoch > 6);

        let record = add(&record, "a", report(Equal, 5, "b"));
        assert_eq!(record.recovery, None);
        assert_eq!(usable(&record), [false, true]);
    }

    #[test]
    fn the_order_of_the_reports_does_not_change_the_result() {
        for (first, second, expected) in [
            (report(Equal, 5, "b"), report(Ahead, 6, "a"), [false, true]),
            (report(Equal, 7, "b"), report(Equal, 7, "a"), [true, true]),
            (report(Behind, 7, "b"), report(Equal, 7, "a"), [false, true]),
            (Report::default(), report(Equal, 7, "a"), [false, false]),
            (report(Ahead, 9, "b"), report(Ahead, 6, "a"), [false, false]),
            // An old image of the first node's disk.
            (report(Ahead, 6, "b"), report(Equal, 9, "a"), [false, false]),
            (report(Unknown, 0, ""), report(Equal, 7, "a"), [false, false]),
            (Report::default(), Report::default(), [false, false]),
        ] {
            let forward = add(&add(&restored(), "a", first.clone()), "b", second.clone());
            let backward = add(&add(&restored(), "b", second), "a", first);
            assert_eq!([usable(&forward), usable(&backward)], [expected; 2], "{forward:?}");
        }
    }

    #[test]
    fn a_choice_discards_only_a_replica_that_was_reported() {
        let waiting = add(&restored(), "a", report(Equal, 5, "b"));
        assert_eq!(usable(&waiting), [false, false]);
        assert_eq!(waiting.choose("b"), Err(ChoiceError::NoReport("b".into())));

        let continued = waiting.choose("a").unwrap();
        assert_eq!(usable(&continued), [true, false]);

        let conflict = add(&continued, "b", report(Ahead, 6, "a"));
        assert!(conflict.recovery_obstacle().unwrap().contains("diverged"));

        let chosen = conflict.choose("b").unwrap();
        assert_eq!(usable(&chosen), [false, true]);
        assert_eq!(chosen.replicas[0].files, None);
        assert_eq!(chosen.choose("a"), Err(ChoiceError::Outdated("a".into())));
    }

    #[test]
    fn a_replica_that_has_moved_is_found_on_its_new_node() {
        let record = add(&add(&restored(), "a", report(Equal, 8, "c")), "b", report(Behind, 0, ""));
        assert_eq!(usable(&record), [false, false]);
        assert_eq!(record.moved_replica(), Some((1, "c")));
    }

    #[test]
    fn an_outdated_node_cannot_win_by_claiming_a_restore_or_with_an_old_history() {
        let mut degraded = Replication { recovery: None, restored: false, ..restored() };
        degraded.replicas[1].state = Outdated;

        assert_eq!(usable(&add(&degraded, "b", report(Ahead, 99, "a"))), [false, false]);
        assert_eq!(add(&degraded, "b", report(Equal, 99, "c")).moved_replica(), None);

        let after_rollback = add(&add(&degraded, "b", report(Ahead, 2, "a")), "a", report(Behind, 2, "b"));
        assert_eq!(after_rollback.recovery, Some(Recovery::Conflict));
    }

    #[test]
    fn a_node_cannot_end_a_recovery_or_report_for_its_peer() {
        let record = restored();
        assert!(!record.allows("a", &Replication { recovery: None, ..record.clone() }));
        assert!(!record.allows("a", &Replication { epoch: 6, ..record.clone() }));
        assert!(!record.allows("a", &record.with_report("b", report(Behind, 5, "a"))));
        assert!(!record.allows("a", &record.with_report("a", report(Equal, u64::MAX, "b"))));
        assert!(!record.allows("a", &record.with_report("a", report(Equal, 5, "\u{1b}[2J"))));
    }
}
