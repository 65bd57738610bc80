//! The steps that keep a replica's [`History`], and that report it when the record is older than the disk.
//!
//! Invariant: a node saves [`Content::Ahead`] before it writes alone, and [`Content::Equal`] before it stores that its
//! peer is current. A record that contradicts `Ahead` can therefore only come from a restored datastore.

use objects::replicated_volumes::ReplicaState::{Fenced, Removed};
use objects::replicated_volumes::{Content, History, Recovery, Report};

use super::{Demand, Plan, Role, Step};

impl Plan<'_> {
    /// Whether the node may act on the states in the record.
    pub(super) fn is_record_reliable(&self) -> bool {
        !self.record.is_undecided() && !self.must_report()
    }

    /// The next step while the record is not reliable. A device that runs is left alone, unless there is a conflict.
    pub(super) fn recover(&self) -> Option<Step> {
        if self.is_record_reliable() {
            return None;
        }

        let device = self.input.device;
        if self.must_report() {
            // The device proves that files exist, so they must not be reported as missing.
            if device.is_some() && self.input.files.is_none() {
                return Some(Step::ReportLoss);
            }
            return Some(Step::Store(Box::new(self.record.with_report(self.input.node, self.report()))));
        }

        let conflicting = device.filter(|_| self.record.recovery == Some(Recovery::Conflict));
        Some(match conflicting.map(|device| device.role) {
            Some(Role::Suspended) => Step::Abort,
            Some(Role::Primary) => Step::Demote,
            Some(Role::Secondary) => Step::Down,
            None if self.input.files.is_none() && self.record.epoch > 0 => Step::ReportLoss,
            None => Step::Wait,
        })
    }

    fn must_report(&self) -> bool {
        let found = self.report();
        let reported = self.own.report.as_ref();
        let unchanged = reported.filter(|old| old.history == found.history && old.files == found.files);

        if self.record.is_undecided() {
            return unchanged.is_none();
        }
        if self.record.recovery.is_some() && reported.is_none() {
            return true;
        }

        let is_deleted = matches!(self.input.demand, Demand::Deleted { .. });
        let is_discarded = unchanged.is_some_and(|report| report.discarded);
        !is_deleted && !is_discarded && self.is_contradicted()
    }

    /// Detects a restore that the API server has not marked, such as that of a server's whole disk.
    fn is_contradicted(&self) -> bool {
        let Some(history) = self.input.files.and_then(|files| files.history.as_ref()) else { return false };
        let is_only_current = self.known_files().is_some() && self.own.is_current() && !self.peer.is_current();
        let runs_other_files = self.input.device.is_some() && self.own.files.is_some() && self.known_files().is_none();

        history.epoch > self.record.epoch
            || runs_other_files
            || (history.formatted && !self.record.formatted)
            || (history.content == Content::Ahead && !is_only_current && !self.is_identical_to_peer())
    }

    fn is_identical_to_peer(&self) -> bool {
        self.input.device.is_some_and(|device| device.is_in_sync() && device.out_of_sync_bytes == 0)
    }

    fn report(&self) -> Report {
        let Some(files) = self.input.files else { return Report::default() };
        let is_primary = self.input.device.is_some_and(|device| device.role != Role::Secondary);
        let of_earlier_release = || History {
            epoch: 0,
            content: if self.is_identical_to_peer() { Content::Equal } else { Content::Unknown },
            peer: self.peer.node.clone(),
            last_primary: is_primary,
            formatted: true,
        };

        Report {
            history: files.history.clone().unwrap_or_else(of_earlier_release),
            files: Some(files.id.clone()),
            primary: is_primary,
            discarded: false,
        }
    }

    /// Brings the history up to date with a reliable record.
    pub(super) fn save_history(&self) -> Option<Step> {
        let saved = self.known_files().filter(|_| self.record.epoch > 0)?.history.as_ref();
        let has_peer_caught_up = self.is_identical_to_peer() && !matches!(self.peer.state, Fenced | Removed);
        let content = match self.own.is_current() {
            false => Content::Behind,
            true if self.peer.is_current() || has_peer_caught_up => Content::Equal,
            true => Content::Ahead,
        };

        // An earlier request may be about to mark the peer as current. Any successful write voids it.
        let was_ahead = saved.is_some_and(|saved| saved.content == Content::Ahead);
        if content == Content::Ahead && !was_ahead && !self.input.has_stored {
            return Some(self.store(|_, own, _| own.starts = own.starts.wrapping_add(1)));
        }

        let history = History {
            epoch: self.record.epoch,
            content,
            peer: self.peer.node.clone(),
            last_primary: self.record.last_primary.as_ref() == Some(&self.own.node),
            formatted: self.record.formatted,
        };
        (saved != Some(&history)).then_some(Step::SaveHistory(history))
    }
}
