//! Saves the volumes of one backup, one namespace after the other.
//!
//! Invariants:
//! - Every PersistentVolume with data gets a record, which names its snapshot or says why there is none.
//! - The volumes of a namespace share one time limit, which includes their hooks. A volume's failure affects no other
//!   namespace.

use super::archive::{Archiver, Failure};
use super::catalog;
use super::manifest::VolumeRecord;
use crate::volumes::inventory::{Listed, SEVERAL_NODES, Support};
use crate::volumes::{Cluster, Volume};
use anyhow::anyhow;
use host::terminal::{format_size, sanitize_line};
use jiff::Timestamp;
use rustic_core::repofile::{SnapshotFile, SnapshotId};
use std::collections::BTreeMap;
use std::io::Read;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use transfer::{ReadAhead, Time};

const TIMED_OUT: &str = "the volumes of its namespace took longer than --backup-volume-timeout";
/// How a release that cannot read static volumes refuses one.
const UNKNOWN_VOLUME: &str = "the node has no local volume";
const UPGRADE_NODE: &str = "if the volume is static, upgrade rk on its node, because earlier releases cannot read it";

/// Where volumes are read from. All methods block.
pub(super) trait VolumeSource {
    /// The current state of a volume. `None` if it was deleted.
    fn look_up(&self, name: &str) -> anyhow::Result<Option<Volume>>;

    /// Archives a volume below `root`, without committing the snapshot. Ends at the archiver's deadline.
    fn read(
        &self,
        archiver: &mut Archiver,
        template: &SnapshotFile,
        volume: &Volume,
        root: &Path,
        parent: Option<SnapshotId>,
    ) -> Result<SnapshotFile, Failure>;
}

/// The lists of the manifest.
#[derive(Default)]
pub(super) struct Records {
    pub(super) volumes: Vec<VolumeRecord>,
    pub(super) unsupported: Vec<VolumeRecord>,
}

pub(super) struct VolumeBackup<'a> {
    pub(super) source: &'a dyn VolumeSource,
    /// The cluster ID.
    pub(super) cluster: &'a str,
    pub(super) template: &'a SnapshotFile,
    /// The time limit for each namespace.
    pub(super) timeout: Duration,
    /// Whether to print the output of a failed hook, which may contain secrets. It is never stored.
    pub(super) prints_hook_output: bool,
}

impl VolumeBackup<'_> {
    /// Only a repository error is an error.
    pub(super) fn run(&self, archiver: &mut Archiver, listed: Vec<Listed>) -> anyhow::Result<Records> {
        let mut records = Records::default();
        let mut namespaces = BTreeMap::<_, Vec<Listed>>::new();
        let copies = archiver.session.catalog.newest_copies(self.cluster);
        for mut item in listed.into_iter().filter(|item| item.volume.created) {
            // The volume had one node, so its backups must not end unnoticed when a node changes its labels.
            if item.support == Support::Unsupported(SEVERAL_NODES) && copies.contains_key(&item.volume.name) {
                item.support = Support::SeveralNodes;
            }
            if let Support::Unsupported(reason) = item.support {
                eprintln!("Volume {} is not saved: {reason}", sanitize_line(&item.volume.to_string()));
                records.unsupported.push(VolumeRecord { error: Some(reason.to_owned()), ..record(&item.volume) });
                continue;
            }
            // A volume without a PVC has a time limit of its own.
            let namespace = item.volume.claim.as_ref().map(|claim| claim.0.clone());
            namespaces.entry(namespace.ok_or_else(|| item.volume.name.clone())).or_default().push(item);
        }
        for mut volumes in namespaces.into_values() {
            // The volumes that were saved last time come first, so that a slow one cannot use up their time. The order
            // is otherwise random, so that the same volume is not always last.
            let time = |item: &Listed| copies.get(&item.volume.name).map(|backup| backup.time);
            let newest = volumes.iter().filter_map(time).max();
            volumes.sort_by_cached_key(|item| (time(item) != newest, rustic_core::Id::random()));
            archiver.deadline = Instant::now().checked_add(self.timeout);
            for item in &volumes {
                records.volumes.extend(self.save(archiver, item)?);
            }
        }
        archiver.deadline = None;
        records.volumes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(records)
    }

    /// A volume that cannot be read gives a record with an error, and one that was deleted in the meantime gives none.
    fn save(&self, archiver: &mut Archiver, item: &Listed) -> anyhow::Result<Option<VolumeRecord>> {
        let (volume, before) = (&item.volume, archiver.added_bytes);
        let mut record = record(volume);
        let place = if volume.node.is_empty() { String::new() } else { format!(" on {}", volume.node) };
        let label = sanitize_line(&format!("Volume {volume}{place}"));
        let read = match self.read(archiver, item, &record.path()) {
            Ok(snapshot) => Ok(snapshot),
            Err(Failure::Source(error)) => Err(error),
            Err(Failure::Repository(error)) => return Err(error),
        };
        // The directory of a deleted or moved volume may have been half removed, or out of date.
        let checked = match (self.source.look_up(&volume.name), read) {
            (Ok(None), _) => {
                archiver.session.backend.discard();
                println!("{label}: deleted during the backup");
                return Ok(None);
            }
            (Ok(Some(now)), _) if (&now.node, &now.path) != (&volume.node, &volume.path) => {
                Err(anyhow!("the volume was moved during the backup"))
            }
            (_, Err(error)) | (Err(error), Ok(_)) => Err(error),
            (Ok(Some(_)), Ok(snapshot)) => Ok(snapshot),
        };
        match checked {
            Ok(snapshot) => {
                let summary = snapshot.summary.unwrap_or_default();
                (record.files, record.bytes) = (summary.total_files_processed, summary.total_bytes_processed);
                record.snapshot = Some(catalog::hex(archiver.commit()?));
                let (size, added) = (format_size(record.bytes), format_size(archiver.added_bytes - before));
                println!("{label}: {} files, {size}, {added} added", record.files);
            }
            Err(error) => {
                archiver.session.backend.discard();
                let full = sanitize_line(&client::format_error(&*error));
                let public = transfer::without_hook_output(&full);
                eprintln!("{label}: not saved: {}", if self.prints_hook_output { full.as_str() } else { public });
                record.error = Some(public.to_owned());
            }
        }
        Ok(Some(record))
    }

    fn read(&self, archiver: &mut Archiver, item: &Listed, root: &Path) -> Result<SnapshotFile, Failure> {
        let is_late = |archiver: &Archiver| archiver.deadline.is_some_and(|deadline| Instant::now() >= deadline);
        if item.support == Support::NoNode {
            return Err(Failure::Source(anyhow!("no node matches the volume's node affinity")));
        }
        if item.support == Support::SeveralNodes {
            return Err(Failure::Source(anyhow!("{SEVERAL_NODES}: check the labels of the nodes")));
        }
        if item.support == Support::Undecided {
            return Err(Failure::Source(anyhow!(crate::volumes::UNDECIDED)));
        }
        if let Some(reason) = &item.volume.maintenance {
            return Err(Failure::Source(anyhow!("the volume is being moved or restored ({reason})")));
        }
        if is_late(archiver) {
            return Err(Failure::Source(anyhow!(TIMED_OUT)));
        }
        let parent = archiver.session.catalog.parent(self.cluster, &root.to_string_lossy());
        match self.source.read(archiver, self.template, &item.volume, root, parent) {
            Err(Failure::Source(_)) if is_late(archiver) => Err(Failure::Source(anyhow!(TIMED_OUT))),
            Err(Failure::Source(error)) if format!("{error:#}").contains(UNKNOWN_VOLUME) => {
                Err(Failure::Source(error.context(UPGRADE_NODE)))
            }
            read => read,
        }
    }
}

fn record(volume: &Volume) -> VolumeRecord {
    let (namespace, claim) = volume.claim.clone().unzip();
    VolumeRecord { name: volume.name.clone(), node: volume.node.clone(), namespace, claim, ..VolumeRecord::default() }
}

/// Reads volumes from their nodes.
pub(super) struct Nodes<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) runtime: &'a Handle,
}

impl VolumeSource for Nodes<'_> {
    fn look_up(&self, name: &str) -> anyhow::Result<Option<Volume>> {
        let found = async { tokio::time::timeout(super::API_TIMEOUT, Box::pin(self.cluster.look_up(name))).await };
        let found = self.runtime.block_on(found).map_err(|_| anyhow!("the API server did not respond in time"))?;
        Ok(found?.map(|listed| listed.volume))
    }

    /// Reads the volume while its pods run, and then reads the files that have changed in their settled state.
    fn read(
        &self,
        archiver: &mut Archiver,
        template: &SnapshotFile,
        volume: &Volume,
        root: &Path,
        parent: Option<SnapshotId>,
    ) -> Result<SnapshotFile, Failure> {
        let added_before = archiver.added_bytes;
        let opened = self.runtime.block_on(Box::pin(self.cluster.reader_until(volume, archiver.deadline)));
        let (reader, _timer) = opened.map_err(Failure::Source)?;
        let pass = |archiver: &mut Archiver, parent, new_ctimes: Range<Time>| {
            let files = ReadAhead::start(&reader, move |entry| new_ctimes.contains(&entry.ctime));
            let files = files.map_err(|error| Failure::Source(error.into()))?;
            let files =
                files.map(|file| file.map(|(entry, content)| (entry, Box::new(content) as Box<dyn Read + Send>)));
            let snapshot = archiver.archive_volume(template.clone(), root, parent, Box::new(files))?;
            reader.check().map(|()| snapshot).map_err(|error| Failure::Source(error.into()))
        };

        let parent_file = archiver.session.catalog.snapshots.iter().find(|snapshot| Some(snapshot.id) == parent);
        let new_ctimes = ctimes_since(parent_file, Timestamp::now());
        let first = pass(archiver, parent, new_ctimes)?;

        // The second pass fetches nothing in advance, because it fails if it requests a file that has changed again.
        let settled = reader.settle().map_err(|error| Failure::Source(error.into()))?;
        let snapshot = if settled.changed { pass(archiver, Some(first.id), Range::default())? } else { first };
        if archiver.added_bytes > added_before {
            archiver.check(&snapshot)?;
        }
        Ok(snapshot)
    }
}

/// The ctimes of the files that have changed since `parent` was saved, so that the archiver will read them.
///
/// This only selects the files to fetch in advance; the archiver compares each file with its parent. The ranges of
/// consecutive backups do not overlap, so a node's wrong clock causes at most one needless read of a file.
fn ctimes_since(parent: Option<&SnapshotFile>, now: Timestamp) -> Range<Time> {
    let time = |at: Timestamp| Time { seconds: at.as_second(), nanos: at.subsec_nanosecond().unsigned_abs() };
    let Some(parent) = parent else { return time(Timestamp::MIN)..time(Timestamp::MAX) };

    let saved = parent.summary.as_ref().map_or(&parent.time, |summary| &summary.backup_end);
    time(saved.timestamp())..time(now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::archive::directory;
    use crate::repository::create::{self, Outcome};
    use crate::repository::manifest::Manifest;
    use crate::repository::model_test::files;
    use crate::repository::session::tests::{opener, session};
    use crate::repository::session::{Access, Session};

    /// The first letter of the name is the namespace.
    fn volume(name: &str) -> Volume {
        Volume {
            name: name.into(),
            claim: Some((name[..1].into(), name.into())),
            node: "edge".into(),
            path: "/data".into(),
            capacity: 0,
            created: true,
            shared: false,
            maintenance: None,
        }
    }

    /// The first hook in namespace `a` uses all the time that is left. The hooks in namespace `b` fail. The node of
    /// namespace `o` runs an earlier release.
    struct Hooks(std::cell::RefCell<Vec<String>>);

    impl VolumeSource for Hooks {
        fn look_up(&self, name: &str) -> anyhow::Result<Option<Volume>> {
            Ok(Some(volume(name)))
        }

        fn read(
            &self,
            archiver: &mut Archiver,
            template: &SnapshotFile,
            volume: &Volume,
            root: &Path,
            parent: Option<SnapshotId>,
        ) -> Result<SnapshotFile, Failure> {
            self.0.borrow_mut().push(volume.name[..1].to_owned());
            match &volume.name[..1] {
                "a" => archiver.deadline = Some(Instant::now()),
                "b" => return Err(Failure::Source(anyhow!("pre-hook of pod b/db failed: secret"))),
                "o" => return Err(Failure::Source(anyhow!("the node has no local volume o1").context("node edge"))),
                _ => {}
            }
            let content: Box<dyn Read + Send> = Box::new(std::io::empty());
            archiver.archive(template.clone(), root, parent, Box::new(std::iter::once(Ok((directory(""), content)))))
        }
    }

    #[test]
    fn slow_and_failing_hooks_affect_only_their_namespace() {
        let (temporary, source) = (tempfile::tempdir().unwrap(), Hooks(Default::default()));
        let mut archiver = Archiver::new(session(temporary.path())).unwrap();
        let (template, timeout) = (&SnapshotFile::default(), Duration::from_secs(3600));
        let backup = VolumeBackup { source: &source, cluster: "", template, timeout, prints_hook_output: true };
        let listed = ["a1", "c1", "a2", "b1"].map(|name| Listed { volume: volume(name), support: Support::Readable });
        let records = backup.run(&mut archiver, listed.to_vec()).unwrap().volumes;
        let errors: Vec<_> = records.iter().map(|record| record.error.as_deref()).collect();
        assert_eq!(errors, [Some(TIMED_OUT), Some(TIMED_OUT), Some("pre-hook of pod b/db failed"), None]);
        assert_eq!(source.0.into_inner(), ["a", "b", "c"], "no hook starts after the time limit");
    }

    #[test]
    fn only_files_that_have_changed_since_the_parent_are_fetched_in_advance() {
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        let mut summary = rustic_core::repofile::SnapshotSummary::default();
        summary.backup_end = at(20).to_zoned(jiff::tz::TimeZone::UTC);
        let parent = SnapshotFile { summary: Some(summary), ..SnapshotFile::default() };

        let fetched = |parent| {
            let ctimes = ctimes_since(parent, at(30));
            [15, 25, 35].map(|seconds| ctimes.contains(&Time { seconds, nanos: 0 }))
        };
        assert_eq!(fetched(None), [true; 3]);
        assert_eq!(fetched(Some(&parent)), [false, true, false]);
    }

    /// Finishes a backup of these volumes.
    fn back_up(session: Session, listed: Vec<Listed>) -> Outcome {
        let (mut archiver, source) = (Archiver::new(session).unwrap(), &Hooks(Default::default()));
        let template = create::template(&archiver, "one", "server", jiff::Zoned::now());
        let timeout = Duration::MAX;
        let backup = VolumeBackup { source, cluster: "one", template: &template, timeout, prints_hook_output: true };
        let records = backup.run(&mut archiver, listed).unwrap();
        let manifest = serde_json::to_string(&Manifest { volumes: records.volumes.clone(), ..Manifest::default() });
        let files = files(0, vec![("manifest.json".into(), manifest.unwrap())]);
        create::finish(&mut archiver, template, &records, files).unwrap()
    }

    #[test]
    fn several_matching_nodes_are_a_failure_once_a_volume_has_a_copy() {
        let temporary = tempfile::tempdir().unwrap();
        let open = opener(temporary.path());
        let problem = |support| back_up(open(Access::Append), vec![Listed { volume: volume("c1"), support }]).problem;
        assert_eq!(problem(Support::Unsupported(SEVERAL_NODES)), None);
        assert_eq!(problem(Support::Readable), None);
        assert!(problem(Support::Unsupported(SEVERAL_NODES)).unwrap().contains(SEVERAL_NODES));
    }

    #[test]
    fn advises_to_upgrade_a_node_that_refuses_a_static_volume() {
        let temporary = tempfile::tempdir().unwrap();
        let listed = vec![Listed { volume: volume("o1"), support: Support::Readable }];
        assert!(back_up(session(temporary.path()), listed).problem.unwrap().contains(UPGRADE_NODE));
    }

    #[test]
    fn the_copy_of_a_former_pvc_is_not_the_last_good_backup_of_a_volume() {
        let temporary = tempfile::tempdir().unwrap();
        let open = opener(temporary.path());
        let last = |claim: &str, support| {
            let volume = Volume { claim: Some(("c".into(), claim.into())), ..volume("c1") };
            back_up(open(Access::Append), vec![Listed { volume, support }]).volumes.remove(0).last_backup_id
        };
        let first = last("first", Support::Readable).unwrap();
        assert_eq!(last("second", Support::NoNode), None);
        assert!(last("second", Support::Readable).is_some());
        assert_eq!(last("first", Support::NoNode), Some(first));
    }
}
