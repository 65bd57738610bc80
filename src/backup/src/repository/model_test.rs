//! Random sequences of backups, failures, moves, deletions, prunes and restores on a real repository. Only the nodes
//! are simulated. After every step, `latest` must restore the last good data of each volume that retention protects.
//! After a prune, the backups must have exactly the copies that the rules keep, and pass a verification.

use super::archive::{Archiver, Failure, Files, directory};
use super::manifest::{self, Manifest};
use super::session::{Access, Session};
use super::volume_backup::{Records, VolumeBackup, VolumeSource};
use super::{Backup, Repository, commands, create, trim};
use crate::restore::testing::latest_data;
use crate::volumes::Volume;
use crate::volumes::inventory::{Listed, Support};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{Rng, SeedableRng};
use rustic_core::repofile::{SnapshotFile, SnapshotId};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use transfer::{Entry, Kind, Time};

const CLUSTER: &str = "cluster";
const NAMESPACES: [&str; 2] = ["a", "b"];
const CLAIMS: [&str; 3] = ["a/db", "a/logs", "b/db"];
const STEPS: i64 = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The read fails after a file was saved.
    Unreadable,
    NoNode,
    Maintenance,
    MovedDuringBackup,
    DeletedDuringBackup,
}

struct LiveVolume {
    volume: Volume,
    data: String,
    modified: i64,
    fault: Option<Fault>,
}

/// The existing volumes, by `NAMESPACE/PVC`.
#[derive(Default)]
struct Nodes(BTreeMap<&'static str, LiveVolume>);

impl Nodes {
    fn named(&self, name: &str) -> Option<&LiveVolume> {
        self.0.values().find(|live| live.volume.name == name)
    }
}

/// A path that ends with a slash is a directory.
pub(super) fn files(modified: i64, contents: Vec<(String, String)>) -> Files {
    let root = std::iter::once(("/".to_owned(), String::new()));
    Box::new(root.chain(contents).map(move |(path, content)| {
        let (size, mtime) = (content.len() as u64, Time { seconds: modified, nanos: 0 });
        let entry = match path.strip_suffix('/') {
            Some(path) => directory(path),
            None => Entry { kind: Kind::File, size, mtime, ..directory(path) },
        };
        let content: Box<dyn Read + Send> = Box::new(Cursor::new(content));
        Ok((entry, content))
    }))
}

impl VolumeSource for Nodes {
    fn look_up(&self, name: &str) -> anyhow::Result<Option<Volume>> {
        Ok(self.named(name).and_then(|live| match live.fault {
            Some(Fault::DeletedDuringBackup) => None,
            Some(Fault::MovedDuringBackup) => Some(Volume { node: "elsewhere".into(), ..live.volume.clone() }),
            _ => Some(live.volume.clone()),
        }))
    }

    fn read(
        &self,
        archiver: &mut Archiver,
        template: &SnapshotFile,
        volume: &Volume,
        root: &Path,
        parent: Option<SnapshotId>,
    ) -> Result<SnapshotFile, Failure> {
        let live = self.named(&volume.name).unwrap();
        let data = if live.fault.is_some() { "torn" } else { &live.data };
        let error = (live.fault == Some(Fault::Unreadable)).then(|| Err(io::Error::other("I/O error")));
        let files = files(live.modified, vec![("data".into(), data.into())]).chain(error);
        archiver.archive_volume(template.clone(), root, parent, Box::new(files))
    }
}

/// The last data of a PVC that a finished backup has saved.
struct GoodCopy {
    volume: String,
    data: String,
    backup: String,
    /// The time of the last backup during which the volume existed.
    last_seen: Timestamp,
}

/// A volume's snapshot in a finished backup.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SavedCopy {
    volume: String,
    time: Timestamp,
    backup: String,
    node: String,
}

/// The rule `last=N` or `daily=N`.
#[derive(Clone, Copy)]
struct Rule {
    is_daily: bool,
    count: usize,
}

impl Rule {
    fn period(self, time: Timestamp) -> i64 {
        time.as_second() / if self.is_daily { 86_400 } else { 1 }
    }

    /// The times that the rule keeps, newest first.
    fn kept(self, times: impl Iterator<Item = Timestamp>) -> Vec<Timestamp> {
        let sorted = times.collect::<BTreeSet<_>>().into_iter();
        let newest: BTreeMap<_, _> = sorted.map(|time| (self.period(time), time)).collect();
        newest.into_values().rev().take(self.count).collect()
    }
}

struct Model {
    random: StdRng,
    open: Box<dyn Fn(Access) -> Session>,
    step: i64,
    now: Timestamp,
    nodes: Nodes,
    good: BTreeMap<&'static str, GoodCopy>,
    /// The copies that no prune has deleted.
    copies: BTreeSet<SavedCopy>,
    /// The situations that have occurred.
    covered: BTreeSet<&'static str>,
}

impl Model {
    /// Creates, changes, breaks, repairs, moves, restores or deletes a volume.
    fn change(&mut self, claim: &'static str) {
        let (step, choice) = (self.step, self.random.random_range(0..16));
        let live = self.nodes.0.entry(claim).or_insert_with(|| {
            let (namespace, name) = claim.split_once('/').unwrap();
            let volume = Volume {
                name: format!("pv-{namespace}-{name}-{step}"),
                claim: Some((namespace.into(), name.into())),
                node: "first".into(),
                path: "/data".into(),
                capacity: 0,
                created: true,
                shared: false,
                maintenance: None,
            };
            LiveVolume { volume, data: String::new(), modified: 0, fault: None }
        });
        (live.data, live.modified) = (format!("{claim} at step {step}"), step);
        let lasting = [Fault::Unreadable, Fault::NoNode, Fault::Maintenance];
        match choice {
            0..=2 => live.fault = lasting.choose(&mut self.random).copied(),
            3..=5 => live.fault = None,
            6 => live.fault = Some(Fault::MovedDuringBackup),
            7 => live.volume.node = format!("node-{step}"),
            8 => live.fault = Some(Fault::DeletedDuringBackup),
            9 => drop(self.nodes.0.remove(claim)),
            10 | 11 if self.good.contains_key(claim) => {
                let repository = Repository::load(Arc::new((self.open)(Access::Read))).unwrap();
                (live.data, live.fault) = (latest_data(&repository, claim).unwrap(), None);
                self.covered.insert("restore");
            }
            _ => {}
        }
    }

    /// The manifest, and the objects that a restore needs.
    fn cluster_files(&self, records: &Records) -> Files {
        let namespaces = NAMESPACES.map(str::to_owned).to_vec();
        let manifest =
            Manifest { format: manifest::FORMAT, namespaces, volumes: records.volumes.clone(), ..Manifest::default() };
        let manifest = serde_json::to_string(&manifest).unwrap();
        let mut contents = BTreeMap::from([("manifest.json".to_owned(), manifest)]);
        let empty = ["namespaces/", "namespaces/a.jsonl", "namespaces/b.jsonl", "persistentvolumes.jsonl"];
        contents.extend(empty.map(|path| (path.to_owned(), String::new())));
        for LiveVolume { volume, .. } in self.nodes.0.values() {
            let (namespace, name) = volume.claim.as_ref().unwrap();
            let owner = json!({"namespace": namespace, "name": name, "uid": volume.name});
            let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": owner,
                "spec": {"volumeName": volume.name}});
            let volume =
                json!({"metadata": {"name": volume.name}, "spec": {"claimRef": owner, "local": {"path": "/data"}}});
            for (path, object) in [(&*format!("namespaces/{namespace}.jsonl"), claim), (empty[3], volume)] {
                contents.get_mut(path).unwrap().push_str(&format!("{object}\n"));
            }
        }
        files(self.step, contents.into_iter().collect())
    }

    /// The newest backup has the PVC of such a volume, but no record of it. The PVC must not come back empty unnoticed.
    fn check_deleted_during_backup(&self) {
        for (claim, live) in self.nodes.0.iter().filter(|(_, live)| live.fault == Some(Fault::DeletedDuringBackup)) {
            let repository = Repository::load(Arc::new((self.open)(Access::Read))).unwrap();
            let (namespace, _) = claim.split_once('/').unwrap();
            let (with_data, problems) = crate::restore::testing::latest_namespace(&repository, namespace).unwrap();
            let was_saved = self.good.get(claim).is_some_and(|copy| copy.volume == live.volume.name);
            let is_reported = problems.iter().any(|problem| problem.contains(&format!("no data for volume {claim}:")));
            let has_data = with_data.iter().any(|restored| restored == claim);
            assert_eq!((has_data, is_reported), (was_saved, !was_saved), "step {}, PVC {claim}", self.step);
        }
    }

    fn back_up(&mut self, is_killed: bool) {
        let mut archiver = Archiver::new((self.open)(Access::Append)).unwrap();
        let template = create::template(&archiver, CLUSTER, "server", self.now.to_zoned(TimeZone::UTC));
        let listed = self.nodes.0.values().map(|live| Listed {
            volume: Volume {
                maintenance: (live.fault == Some(Fault::Maintenance)).then(|| "moving".to_owned()),
                ..live.volume.clone()
            },
            support: if live.fault == Some(Fault::NoNode) { Support::NoNode } else { Support::Readable },
        });
        let backup = VolumeBackup {
            source: &self.nodes,
            cluster: CLUSTER,
            template: &template,
            timeout: Duration::MAX,
            prints_hook_output: false,
        };
        let records = backup.run(&mut archiver, listed.collect()).unwrap();
        if is_killed {
            self.covered.insert("killed backup");
            return;
        }
        let outcome = create::finish(&mut archiver, template, &records, self.cluster_files(&records)).unwrap();
        self.check_deleted_during_backup();
        self.nodes.0.retain(|_, live| live.fault != Some(Fault::DeletedDuringBackup));
        assert_eq!(outcome.problem.is_some(), self.nodes.0.values().any(|live| live.fault.is_some()));
        for (claim, live) in &mut self.nodes.0 {
            let name = &live.volume.name;
            if live.fault.is_none() {
                let (volume, data, backup) = (name.clone(), live.data.clone(), outcome.id[..8].to_owned());
                let (id, node) = (outcome.id.clone(), live.volume.node.clone());
                self.copies.insert(SavedCopy { volume: name.clone(), time: self.now, backup: id, node });
                self.good.insert(*claim, GoodCopy { volume, data, backup, last_seen: self.now });
            }
            let mut copy = self.good.get_mut(claim).filter(|copy| copy.volume == *name);
            copy.iter_mut().for_each(|copy| copy.last_seen = self.now);
            let status = outcome.volumes.iter().find(|status| status.name == *name).unwrap();
            assert_eq!(status.last_backup_id, copy.map(|copy| copy.backup.clone()), "the status of {name}");
            if live.fault.take_if(|fault| *fault == Fault::MovedDuringBackup).is_some() {
                live.volume.node = format!("node-{}", self.step);
                self.covered.insert("move");
            }
        }
    }

    fn prune(&mut self) {
        let session = Arc::new((self.open)(Access::Delete));
        let (is_daily, count) = (self.random.random_bool(0.5), self.random.random_range(1..=2));
        let keep = format!("{}={count}", if is_daily { "daily" } else { "last" }).parse().unwrap();
        let existing: Vec<_> = self.nodes.0.values().map(|live| live.volume.clone()).collect();
        let plan = commands::plan(&session, &keep, CLUSTER, &existing, &TimeZone::UTC).unwrap();
        let trims = trim::plan(&session.catalog, &plan.kept_for_volumes);
        commands::remove(&session, &plan.expired, &trims, &BTreeSet::from([CLUSTER])).unwrap();
        self.covered.extend((!trims.is_empty()).then_some("trimmed backup"));
        let (backups, rule) = (session.catalog.backups(), Rule { is_daily, count });
        drop(session);

        let Some(oldest) = rule.kept(backups.iter().map(|backup| backup.time)).pop() else { return };
        let start = rule.period(oldest);
        self.check_copies(&backups, rule, start);
        let exists = |copy: &GoodCopy| self.nodes.named(&copy.volume).is_some();
        self.good.retain(|_, copy| exists(copy) || rule.period(copy.last_seen) >= start);
        self.covered.extend((!plan.expired.is_empty()).then_some("deleted backup"));
        for copy in self.good.values() {
            if plan.kept_for_volumes.keys().any(|id| id.starts_with(&copy.backup)) {
                self.covered.insert(if exists(copy) {
                    "kept for a failing volume"
                } else {
                    "kept for a deleted volume"
                });
            }
        }
    }

    /// Compares the copies after a prune with the rule. `backups` existed before it, and `start` is the first period.
    fn check_copies(&mut self, backups: &[Backup], rule: Rule, start: i64) {
        let repository = Repository::load(Arc::new((self.open)(Access::Read))).unwrap();
        let (remaining, mut found) = (repository.backups().unwrap(), BTreeSet::new());
        for backup in &remaining {
            let (records, before) = (repository.manifest(backup).unwrap().volumes, found.len());
            let saved = records.iter().filter(|record| record.snapshot.is_some());
            found.extend(saved.map(|record| (backup.id.clone(), record.name.clone())));
            assert_eq!((backup.volumes, backup.partial), (found.len() - before, found.len() - before < records.len()));
            assert_eq!(backup.trimmed, records.iter().any(|record| record.expired));
        }
        commands::check(repository, &remaining, false).unwrap();

        let mut whole = rule.kept(backups.iter().map(|backup| backup.time));
        whole.extend(backups.iter().find(|backup| !backup.partial).map(|backup| backup.time));
        let is_found = |copy: &SavedCopy| found.contains(&(copy.backup.clone(), copy.volume.clone()));
        for copy in &self.copies {
            let series: Vec<_> = self.copies.iter().filter(|other| other.volume == copy.volume).collect();
            let is_in_series = rule.kept(series.iter().map(|other| other.time)).contains(&copy.time);
            let mut moves = series.windows(2).filter(|pair| pair[0].node != pair[1].node);
            let is_at_move = moves.any(|pair| pair.contains(&copy) && rule.period(pair[1].time) >= start);
            self.covered.extend(is_at_move.then_some("kept for a former node"));
            if whole.contains(&copy.time) || is_at_move || (is_in_series && self.nodes.named(&copy.volume).is_some()) {
                assert!(is_found(copy), "step {}: {copy:?} was deleted", self.step);
            } else if !is_in_series {
                assert!(!is_found(copy), "step {}: no rule needs {copy:?}", self.step);
            }
        }
        self.copies.retain(is_found);
    }

    fn run(&mut self, seed: u64) {
        for step in 1..=STEPS {
            self.step = step;
            self.now += SignedDuration::from_hours(self.random.random_range(1..10));
            for claim in CLAIMS.into_iter().choose_multiple(&mut self.random, 2) {
                self.change(claim);
            }
            match self.random.random_range(0..10) {
                0..=5 => self.back_up(false),
                6 => self.back_up(true),
                _ => self.prune(),
            }
            let repository = Repository::load(Arc::new((self.open)(Access::Read))).unwrap();
            for (claim, copy) in &self.good {
                let restored = latest_data(&repository, claim).map_err(|error| format!("{error:#}"));
                assert_eq!(restored.as_ref(), Ok(&copy.data), "seed {seed}, step {step}, PVC {claim}");
            }
        }
    }
}

#[test]
fn the_last_good_data_of_each_volume_can_always_be_restored() {
    let seeds = if std::env::var_os("RK_LONG_FORM").is_some() { 40 } else { 3 };
    let mut covered = BTreeSet::new();
    for seed in 0..seeds {
        let directory = tempfile::tempdir().unwrap();
        let mut model = Model {
            random: StdRng::seed_from_u64(seed),
            open: Box::new(super::session::tests::opener(directory.path())),
            step: 0,
            now: "2026-03-01T00:00:00Z".parse().unwrap(),
            nodes: Nodes::default(),
            good: BTreeMap::new(),
            copies: BTreeSet::new(),
            covered: BTreeSet::new(),
        };
        model.run(seed);
        covered.append(&mut model.covered);
    }
    let expected = [
        "deleted backup",
        "kept for a deleted volume",
        "kept for a failing volume",
        "kept for a former node",
        "killed backup",
        "move",
        "restore",
        "trimmed backup",
    ];
    assert_eq!(covered, BTreeSet::from(expected), "the seeds must reach every situation");
}
