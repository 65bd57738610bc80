//! Recovery from corruption on a member that has peers, and from loss of quorum.
//!
//! A corrupt log segment or snapshot is moved aside, never deleted, and the leader replicates the missing data. The
//! member does not vote meanwhile: it may have acknowledged entries that it has lost, and its vote could elect a leader
//! that lacks them. It votes again once an entry that it proposed after starting comes back from a leader, because all
//! committed entries precede that one. A corrupt vote cannot be recovered; such a member must join again.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, Vote};

use crate::data_dir::{DataDir, ExpectedIdentity};
use crate::disk::{Disk, Mode, Sequential};
use crate::error::OpenError;
use crate::hard_state::HardStateFile;
use crate::log::{self, Append, segment};
use crate::member_types::{ClusterId, Membership};
use crate::open;
use crate::raft;
use crate::snapshot;
use crate::store::Config;

/// The subdirectory of the data directory to which corrupt files are moved.
const DAMAGED: &str = "damaged";
const COPIED_AT_ONCE: usize = 128 << 10;

/// Moves a corrupt log or snapshot aside, with the files that depend on it.
pub(crate) fn set_aside(
    disk: &dyn Disk,
    dir: &DataDir,
    hard_state: &mut HardStateFile,
    file: &Path,
) -> Result<(), OpenError> {
    let io = |source| OpenError::Io { path: file.to_owned(), source };
    // First make sure that the member does not vote.
    hard_state.update(|state| state.recovering = true).map_err(io)?;
    let named = file.file_name().and_then(|name| name.to_str());
    let first = match named.and_then(segment::parse_name) {
        Some(first) if file.starts_with(dir.log()) => first,
        _ => {
            if disk.exists(file) && file.starts_with(dir.snapshots()) && file != dir.snapshots() {
                quarantine(disk, dir, file).map_err(io)?;
            }
            let base = snapshot::newest(disk, &dir.snapshots())?;
            let covers = |index: u64| base.as_deref().and_then(snapshot::index_of).is_some_and(|base| base >= index);
            if hard_state.state.purged.is_none_or(|purged| covers(purged.index)) {
                return Ok(());
            }
            // The log depends on the snapshot that was lost.
            hard_state.update(|state| state.purged = None).map_err(io)?;
            0
        }
    };
    for name in disk.list(&dir.log()).map_err(io)? {
        if name.to_str().and_then(segment::parse_name).is_some_and(|other| other >= first) {
            quarantine(disk, dir, &dir.log().join(&name)).map_err(io)?;
        }
    }
    log::end_before(disk, &dir.log(), first).map_err(io)
}

fn quarantine(disk: &dyn Disk, dir: &DataDir, file: &Path) -> io::Result<()> {
    let aside = dir.path().join(DAMAGED);
    disk.create_dir_all(&aside)?;
    let name = file.file_name().unwrap_or_default();
    let numbered = |number: u32| {
        let mut numbered = OsString::from(name);
        numbered.push(format!(".{number}"));
        aside.join(numbered)
    };
    let free = (1..).map(numbered).find(|path| !disk.exists(path)).unwrap_or_else(|| aside.join(name));
    disk.rename(file, &free)?;
    disk.sync_dir(&aside)?;
    disk.sync_dir(dir.path())
}

/// The result of [`force_one_voter`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forced {
    /// The cluster that other members must now join.
    pub cluster: ClusterId,
    /// A copy of the previous data.
    pub aside: PathBuf,
}

/// Resets a stopped member to a single-member cluster, for when the quorum is permanently lost. It keeps all its data.
/// The other members are told to join again when they next contact it. Blocking.
pub fn force_one_voter(config: &Config) -> Result<Forced, OpenError> {
    let disk = &*config.disk;
    let io = |source| OpenError::Io { path: config.dir.clone(), source };
    let mut dir = DataDir::open(disk, &config.dir, &ExpectedIdentity { node_id: config.node_id, join: None })?;
    let mut hard_state = open::hard_state(disk, &dir)?;
    let (state, mut log) = open::read(config, &dir, &mut hard_state)?;
    let known = open::newest_membership(&log, &state)?.map(|(_, known)| known).unwrap_or_default();
    let aside = config.dir.join(format!("before-generation-{}", dir.cluster.generation + 1));
    copy(disk, &config.dir, &aside).map_err(io)?;
    // Increment the generation first, so that members of the old cluster never accept this member again.
    dir.next_generation(disk).map_err(io)?;
    let me = dir.node_id;
    let member = known.get_node(&me).filter(|known| !known.name.is_empty()).unwrap_or(&config.member).clone();
    let membership = Membership::new(vec![BTreeSet::from([me])], BTreeMap::from([(me, member)]));
    let term = hard_state.state.vote.map_or(0, |vote| vote.leader_id.term) + 1;
    let index = log.next();
    let log_id = LogId::new(CommittedLeaderId::new(term, me), index);
    let entry = Entry { log_id, payload: EntryPayload::Membership(membership) };
    let append = Append::new(index, (term, me), Vec::new(), |out| raft::encode_into(&entry, out));
    let append = append.map_err(|error| OpenError::Raft(Box::new(error)))?;
    hard_state
        .update(|state| {
            state.vote = Some(Vote::new(term, me));
            state.recovering = false;
            state.peers = false;
        })
        .map_err(io)?;
    log.reserve(append.body_len() as u64).map_err(io)?;
    log.append(&mut [append], true)?;
    if let Some(flush) = log.flush() {
        flush.sync().map_err(io)?;
    }
    Ok(Forced { cluster: dir.cluster, aside })
}

/// Moves aside the data of a member that must join again, and returns the new path. Blocking.
pub fn move_aside(config: &Config) -> Result<PathBuf, OpenError> {
    let disk = &*config.disk;
    let io = |source| OpenError::Io { path: config.dir.clone(), source };
    let held = DataDir::open(disk, &config.dir, &ExpectedIdentity { node_id: config.node_id, join: None })?;
    let name = config.dir.file_name().unwrap_or_default().to_owned();
    let numbered = |number: u32| {
        let mut numbered = name.clone();
        numbered.push(format!(".old-{number}"));
        config.dir.with_file_name(numbered)
    };
    let aside = (1..).map(numbered).find(|path| !disk.exists(path)).unwrap_or_else(|| config.dir.with_extension("old"));
    disk.rename(&config.dir, &aside).map_err(io)?;
    drop(held);
    Ok(aside)
}

/// Copies what is in a data directory, snapshots and log included.
fn copy(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    for (directory, wanted) in [("", &["FORMAT", "state"][..]), ("log", &[]), ("snapshots", &[])] {
        let (source, target) = (from.join(directory), to.join(directory));
        disk.create_dir_all(&target)?;
        for name in disk.list(&source)? {
            let known = name.to_str().is_some_and(|name| wanted.contains(&name));
            let old = name.to_str().is_some_and(segment::is_old);
            if known || !directory.is_empty() && !old {
                let file = disk.open(&target.join(&name), Mode::Fresh)?;
                let mut written = BufWriter::with_capacity(COPIED_AT_ONCE, Sequential::new(file.clone()));
                io::copy(&mut Sequential::new(disk.open(&source.join(&name), Mode::Existing)?), &mut written)?;
                written.flush()?;
                file.sync_all()?;
            }
        }
        disk.sync_dir(&target)?;
    }
    disk.sync_dir(from)
}
