//! Decides which backups of a cluster to keep. The rules apply separately to the cluster state, which every backup has,
//! and to the [good copies](super::history) of each volume. A backup stays if any of them needs it. If
//! only volumes need it, it is [trimmed](super::trim) to their copies.
//!
//! The *retention period* reaches back to the oldest hour, day, week, month or year from which the rules keep the
//! cluster state. Invariant: the newest good copy of a volume stays if the volume exists, or existed in that period.
//! So does the newest copy from a node that the volume has left in that period, because any node can take the labels of
//! a deleted one, and then supply its own files for a static volume.

use super::catalog::Backup;
use super::manifest::{Manifest, VolumeRecord};
use crate::volumes::Volume;
use jiff::tz::TimeZone;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::str::FromStr;

/// The name of each rule, and the format of the period from which it keeps the newest backup.
const RULES: [(&str, Option<&str>); 6] = [
    ("last", None),
    ("hourly", Some("%F %H")),
    ("daily", Some("%F")),
    ("weekly", Some("%G %V")),
    ("monthly", Some("%Y %m")),
    ("yearly", Some("%Y")),
];

/// A retention policy, such as `7` or `last=3,daily=7,monthly=12`. It keeps at least one backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention([usize; RULES.len()]);

impl FromStr for Retention {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected a number of at least 1, or rules such as last=3,daily=7,weekly=4; the rules \
                                are last, hourly, daily, weekly, monthly and yearly";
        let mut counts = [0; RULES.len()];
        for rule in text.split(',') {
            let (name, count) = rule.split_once('=').unwrap_or(("last", rule));
            let position = RULES.iter().position(|rule| rule.0 == name.trim()).ok_or(EXPECTED)?;
            counts[position] = count.trim().parse().map_err(|_| EXPECTED)?;
        }
        if counts.iter().all(|count| *count == 0) { Err(EXPECTED) } else { Ok(Self(counts)) }
    }
}

impl std::fmt::Display for Retention {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let rules = RULES.iter().zip(self.0).filter(|(_, count)| *count > 0);
        f.write_str(&rules.map(|((name, _), count)| format!("{name}={count}")).collect::<Vec<_>>().join(","))
    }
}

/// Applies the rules to one series of backups, from the newest to the oldest.
struct Series {
    left: [usize; RULES.len()],
    /// For each rule, the period of the last backup that it kept.
    periods: [String; RULES.len()],
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    BeforePeriod,
    /// A newer backup stands for the same period.
    Superseded,
    Kept,
}

impl Series {
    fn new(retention: &Retention) -> Self {
        Self { left: retention.0, periods: Default::default() }
    }

    fn add(&mut self, backup: &Backup, zone: &TimeZone) -> Verdict {
        let (time, mut verdict) = (backup.time.to_zoned(zone.clone()), Verdict::BeforePeriod);
        // For `last`, all attempts of a scheduled backup count as one.
        let attempts = backup.due.as_ref().unwrap_or(&backup.id);
        for (((_, format), left), previous) in RULES.iter().zip(&mut self.left).zip(&mut self.periods) {
            let period = format.map_or_else(|| attempts.clone(), |format| time.strftime(format).to_string());
            if period == *previous {
                verdict = verdict.max(Verdict::Superseded);
            } else if *left > 0 {
                (*left, *previous, verdict) = (*left - 1, period, Verdict::Kept);
            }
        }
        verdict
    }
}

/// The name of a PersistentVolume, with or without its PVC. A volume is protected under both: it can lose its PVC and
/// keep its data, and a static volume can hold the data of one PVC after another.
type VolumeKey = (String, Option<(String, String)>);

fn keys(name: &str, claim: Option<(String, String)>) -> impl Iterator<Item = VolumeKey> {
    [claim.map(Some), Some(None)].into_iter().flatten().map(move |claim| (name.to_owned(), claim))
}

/// What remains to be kept of one volume.
enum Need {
    /// The volume exists, so the rules apply to its copies.
    Copies(Box<Series>),
    /// The volume was deleted in the retention period. The last backup that lists it stays with its newest copy, so
    /// that the next prune knows how long it existed.
    NewestCopy {
        last_listed: String,
    },
    Nothing,
}

/// The newer neighbor of a volume's next good copy.
struct NewerCopy {
    node: String,
    backup: String,
    is_in_period: bool,
}

/// Why a backup stays although the cluster state does not need it.
#[derive(Debug, Default)]
pub(super) struct KeptForVolumes {
    /// One of the volumes, for messages.
    pub(super) label: String,
    /// The names of the PersistentVolumes whose copies are needed.
    pub(super) copies: BTreeSet<String>,
}

/// The result of applying a [`Retention`].
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) expired: Vec<Backup>,
    /// The backups that stay only for volumes, by ID.
    pub(super) kept_for_volumes: BTreeMap<String, KeptForVolumes>,
}

impl Plan {
    /// Keeps a backup for the volume of `record`, and returns the copies that remain in it.
    fn keep(&mut self, id: &str, record: &VolumeRecord) -> &mut BTreeSet<String> {
        let kept = self.kept_for_volumes.entry(id.to_owned()).or_default();
        let claim = record.namespace.as_ref().zip(record.claim.as_ref());
        kept.label = claim.map_or_else(|| record.name.clone(), |(namespace, name)| format!("{namespace}/{name}"));
        &mut kept.copies
    }

    fn keep_copy(&mut self, id: &str, record: &VolumeRecord) {
        self.keep(id, record).insert(record.name.clone());
    }
}

impl Retention {
    /// `history` has the backups of one cluster, newest first. `existing` has the cluster's current volumes, if known.
    pub(super) fn plan(
        &self,
        history: &mut dyn Iterator<Item = anyhow::Result<(Backup, Manifest)>>,
        existing: &[Volume],
        zone: &TimeZone,
    ) -> anyhow::Result<Plan> {
        let copies = || Need::Copies(Box::new(Series::new(self)));
        let existing = existing.iter().flat_map(|volume| keys(&volume.name, volume.claim.clone()));
        let mut needs: HashMap<VolumeKey, Need> = existing.map(|key| (key, copies())).collect();
        let (mut state, mut has_complete) = (Series::new(self), false);
        let (mut plan, mut kept) = (Plan::default(), HashSet::new());
        let mut newer_copies = HashMap::<String, NewerCopy>::new();
        for item in history {
            let (backup, manifest) = item?;
            let (verdict, is_newest) = (state.add(&backup, zone), plan.expired.is_empty());
            // The newest complete backup can be restored on its own, also by earlier releases.
            let is_newest_complete = !backup.partial && !std::mem::replace(&mut has_complete, true);
            if verdict == Verdict::Kept || is_newest_complete {
                kept.insert(backup.id.clone());
            }
            for record in manifest.volumes.iter().chain(&manifest.unsupported) {
                if record.snapshot.is_some() {
                    let is_in_period = verdict != Verdict::BeforePeriod;
                    let copy = NewerCopy { node: record.node.clone(), backup: backup.id.clone(), is_in_period };
                    let newer = newer_copies.insert(record.name.clone(), copy);
                    // The first copy from the new node stays too, so that the next prune knows when the node changed.
                    if let Some(newer) = newer.filter(|newer| newer.node != record.node && newer.is_in_period) {
                        plan.keep_copy(&newer.backup, record);
                        plan.keep_copy(&backup.id, record);
                    }
                }
                for key in keys(&record.name, record.namespace.clone().zip(record.claim.clone())) {
                    let need = needs.entry(key).or_insert_with(|| match verdict {
                        _ if is_newest => copies(),
                        Verdict::BeforePeriod => Need::Nothing,
                        Verdict::Superseded | Verdict::Kept => Need::NewestCopy { last_listed: backup.id.clone() },
                    });
                    match need {
                        _ if record.snapshot.is_none() => {}
                        Need::Copies(series) => {
                            if series.add(&backup, zone) == Verdict::Kept {
                                plan.keep_copy(&backup.id, record);
                            }
                        }
                        Need::NewestCopy { last_listed } => {
                            plan.keep(last_listed, record);
                            plan.keep_copy(&backup.id, record);
                            *need = Need::Nothing;
                        }
                        Need::Nothing => {}
                    }
                }
            }
            plan.expired.push(backup);
        }
        plan.kept_for_volumes.retain(|id, _| !kept.contains(id));
        plan.expired.retain(|backup| !kept.contains(&backup.id) && !plan.kept_for_volumes.contains_key(&backup.id));
        Ok(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the kept backups. Each is a time in 2026, followed by a letter for each volume: in lower case if it was
    /// saved, and in upper case if it failed. A volume's PVC is named after the digit that follows it, if any. `@`
    /// means that the volumes are on another node, and `+` that the backup is an attempt of that day's scheduled one.
    fn kept_with(policy: &str, backups: &str, existing: &[Volume]) -> String {
        let backup = |id: &str| {
            let letters = id[8..].char_indices().filter(|(_, letter)| letter.is_alphabetic());
            let volumes = letters.map(|(position, letter)| VolumeRecord {
                name: letter.to_lowercase().collect(),
                node: id.contains('@').to_string(),
                namespace: Some("shop".to_owned()),
                claim: id[9 + position..].chars().next().filter(char::is_ascii_digit).map(String::from),
                snapshot: letter.is_lowercase().then(String::new),
                ..VolumeRecord::default()
            });
            let manifest = Manifest { volumes: volumes.collect(), ..Manifest::default() };
            let time = format!("2026-{}:00Z", &id[..8]).parse().unwrap();
            let partial = id[8..].chars().any(char::is_uppercase);
            let due = id.contains('+').then(|| id[..5].to_owned());
            Ok((Backup { id: id.to_owned(), time, partial, due, ..Backup::default() }, manifest))
        };
        let retention: Retention = policy.parse().unwrap();
        let Plan { expired, .. } =
            retention.plan(&mut backups.split(' ').map(backup), existing, &TimeZone::UTC).unwrap();
        backups.split(' ').filter(|id| expired.iter().all(|backup| backup.id != *id)).collect::<Vec<_>>().join(" ")
    }

    fn kept(policy: &str, backups: &str) -> String {
        let first = kept_with(policy, backups, &[]);
        assert_eq!(kept_with(policy, &first, &[]), first, "a second prune deletes nothing");
        first
    }

    #[test]
    fn keeps_the_newest_backup_of_each_period() {
        let backups = "03-10T12 03-10T06 03-09T12 03-08T12 03-07T12 02-20T12 02-10T12 01-05T12";
        assert_eq!(kept("2", backups), "03-10T12 03-10T06");
        assert_eq!(kept("daily=2", backups), "03-10T12 03-09T12");
        assert_eq!(kept("weekly=2", backups), "03-10T12 03-08T12");
        assert_eq!(kept("last=2, monthly=9", backups), "03-10T12 03-10T06 02-20T12 01-05T12");
    }

    #[test]
    fn keeps_the_only_copy_of_a_volume_that_is_in_a_partial_backup() {
        let backups = "03-09T00AB 03-08T00AB 03-07T00AB 03-06T00Ab 03-05T00a";
        assert_eq!(kept("2", backups), "03-09T00AB 03-08T00AB 03-06T00Ab 03-05T00a");
    }

    #[test]
    fn a_failing_volume_does_not_shorten_the_history_of_any_volume() {
        let backups = "03-09T00ab 03-08T00aB 03-07T00aB 03-06T00aB 03-05T00ab 03-04T00ab 03-03T00ab";
        assert_eq!(kept("daily=3", backups), "03-09T00ab 03-08T00aB 03-07T00aB 03-05T00ab 03-04T00ab");
    }

    #[test]
    fn a_deleted_volume_keeps_its_newest_copy_until_the_period_ends() {
        let backups = "03-09T12 03-08T12 03-08T09a 03-08T06aB 03-08T03aB 03-07T12Bc 03-01T12b";
        assert_eq!(kept("daily=2", backups), "03-09T12 03-08T12 03-08T09a 03-08T06aB 03-01T12b");
        assert_eq!(kept("daily=1", backups), "03-09T12");
    }

    #[test]
    fn keeps_the_copy_of_an_existing_volume_that_newer_backups_do_not_list() {
        let volume = Volume {
            name: "a".into(),
            claim: None,
            node: "edge".into(),
            path: "/a".into(),
            capacity: 0,
            created: false,
            shared: false,
            maintenance: None,
        };
        assert_eq!(kept_with("1", "03-09T00 03-08T00 03-07T00a", &[volume]), "03-09T00 03-07T00a");
    }

    #[test]
    fn a_volume_is_protected_with_each_of_its_pvcs_and_without_one() {
        assert_eq!(kept("daily=1", "03-09T12a2 03-09T06a1 03-09T03a1"), "03-09T12a2 03-09T06a1");
        assert_eq!(kept("1", "03-09T00A 03-08T00a1B 03-07T00"), "03-09T00A 03-08T00a1B 03-07T00");
    }

    #[test]
    fn the_newest_copy_from_a_former_node_stays_for_a_period_after_the_first_copy_from_the_new_one() {
        let backups = "03-09T12a@ 03-08T12a@ 03-08T09a@ 03-08T06a@ 03-07T12A 03-02T12a 03-01T12a";
        assert_eq!(kept("daily=2", backups), "03-09T12a@ 03-08T12a@ 03-08T06a@ 03-02T12a");
        assert_eq!(kept("daily=1", backups), "03-09T12a@");
    }

    #[test]
    fn a_retry_counts_together_with_its_first_attempt() {
        let backups = "03-09T04ab+ 03-09T03aB+ 03-08T04Ab+ 03-08T03aB+ 03-07T04ab+ 03-07T03aB+ 03-06T03ab+";
        assert_eq!(kept("3", backups), "03-09T04ab+ 03-08T04Ab+ 03-08T03aB+ 03-07T04ab+");
    }

    #[test]
    fn rejects_policies_that_keep_nothing() {
        for text in ["", "0", "-1", "daily=0", "daily", "often=3", "7,"] {
            assert!(text.parse::<Retention>().is_err(), "{text}");
        }
        assert_eq!("weekly=4,3".parse::<Retention>().unwrap().to_string(), "last=3,weekly=4");
    }
}
