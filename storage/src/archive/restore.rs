//! Restores an archive into a data directory.
//!
//! The result is a cluster with one voter and the archive's keys and values. The revision jumps far ahead and all older
//! revisions count as compacted, so every client of the old state must list again. The cluster generation is
//! incremented, so the old members are rejected; an empty directory gets a new cluster ID. Lease TTLs restart. The old
//! state is moved to a backup directory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter};
use std::path::{Path, PathBuf};

use openraft::{CommittedLeaderId, LogId, StoredMembership, Vote};

use super::read::Archive;
use super::{ArchiveError, Manifest};
use crate::data_dir::RestoreTarget;
use crate::disk::{Disk, Mode, Sequential};
use crate::error::OpenError;
use crate::hard_state::HardStateFile;
use crate::member_types::{ClusterId, Membership};
use crate::snapshot::{self, Blocks, Meta};
use crate::store::Config;
use crate::types::Revision;

/// More revisions than a cluster can have created since the archive was saved, including the billion that a restore by an
/// earlier release has skipped.
#[doc(hidden)]
pub const SKIPPED_REVISIONS: u64 = 1_000_000_000_000;

/// The result of a restore.
#[derive(Clone, Debug)]
pub struct Restored {
    pub manifest: Manifest,
    /// The cluster that the directory holds now.
    pub cluster: ClusterId,
    /// The revision at which the restored store starts.
    pub revision: Revision,
    /// Where the previous state was moved.
    pub aside: Option<PathBuf>,
}

/// Replaces the state in a data directory that is not in use. The whole archive is verified first. Blocking.
///
/// The only member is [`Config::member`]. It keeps the directory's ID, or gets [`Config::node_id`] if the directory is
/// new.
pub fn restore(config: &Config, archive: &Path) -> Result<Restored, ArchiveError> {
    let disk = &*config.disk;
    let io = |source| ArchiveError::Io { path: config.dir.clone(), source };
    // Verify the archive before touching the directory.
    Archive::open(disk, archive)?.verify(|_| Ok(()))?;
    let vacating = RestoreTarget::open(disk, &config.dir)?;
    let archive = Archive::open(disk, archive)?;
    let manifest = archive.head.manifest();
    let random = || disk.random().max(1);
    let (cluster, me) = match vacating.present {
        Some((present, me)) => {
            let known = if present.id == manifest.cluster.id { manifest.cluster.generation } else { 0 };
            (ClusterId { id: present.id, generation: present.generation.max(known) + 1 }, me)
        }
        None => {
            let me = if config.node_id == 0 { random() } else { config.node_id };
            (ClusterId { id: random(), generation: 0 }, me)
        }
    };

    // Clients may have seen the revisions of an earlier restore, so skip those of each generation since the archive.
    let is_same_cluster = cluster.id == manifest.cluster.id;
    let generations =
        if is_same_cluster { cluster.generation - manifest.cluster.generation } else { cluster.generation + 1 };
    let skipped = SKIPPED_REVISIONS.saturating_mul(generations);

    let meta = restored_meta(config, &archive.head.state, cluster, me, skipped);
    let incoming = vacating.incoming();
    write_snapshot(disk, &incoming.join("snapshots"), &meta, archive)?;
    let mut hard_state = HardStateFile::open(disk, incoming.join("state")).map_err(OpenError::from)?;
    let voted = hard_state.update(|state| {
        state.vote = meta.last.map(|last| Vote::new(last.leader_id.term, me));
        state.purged = meta.last;
    });
    voted.map_err(io)?;
    for directory in ["log", "snapshots", ""] {
        disk.sync_dir(&incoming.join(directory)).map_err(io)?;
    }
    let aside = vacating.replace(disk, cluster, me).map_err(io)?;
    Ok(Restored { manifest, cluster, revision: meta.revision, aside })
}

/// Builds the snapshot metadata with which the restored store starts.
fn restored_meta(config: &Config, state: &Meta, cluster: ClusterId, me: u64, skipped: u64) -> Meta {
    let (term, index) = state.last.map_or((0, 0), |last| (last.leader_id.term, last.index));
    let last = Some(LogId::new(CommittedLeaderId::new(term + 1, me), index.max(1)));
    let members = BTreeMap::from([(me, config.member.clone())]);
    let membership = StoredMembership::new(last, Membership::new(vec![BTreeSet::from([me])], members));
    let revision = state.revision.saturating_add(skipped);
    Meta { cluster_id: cluster.id, last, membership, revision, compacted: revision, leases: state.leases.clone() }
}

fn write_snapshot(
    disk: &dyn Disk,
    dir: &Path,
    meta: &Meta,
    archive: Archive<impl io::Read>,
) -> Result<(), ArchiveError> {
    let io = |source| ArchiveError::Io { path: dir.to_owned(), source };
    let file = disk.open(&dir.join(meta.file_name()), Mode::Fresh).map_err(io)?;
    let mut out = BufWriter::new(Sequential::new(file.clone()));
    snapshot::write_head(&mut out, snapshot::MAGIC, meta).map_err(io)?;
    let mut blocks = Blocks::new(&mut out);
    archive.verify(|keys| {
        for (key, versions) in keys {
            // Older versions and deletions count as compacted.
            if versions.live().is_some() {
                blocks.add_newest(key, versions)?;
            }
        }
        Ok(())
    })?;
    blocks.finish().map_err(io)?;
    out.into_inner().map_err(|error| io(error.into_error()))?;
    file.sync_all().map_err(io)
}
