//! Writes an archive from an open store or from a stopped store's data directory.

use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use super::{ArchiveError, FORMAT, Head, Label, MAGIC, Manifest};
use crate::data_dir::{DataDir, ExpectedIdentity};
use crate::disk::{Disk, DiskFile, Mode, Sequential};
use crate::error::OpenError;
use crate::hard_state::HardStateFile;
use crate::member_types::ClusterId;
use crate::open;
use crate::replay::replay;
use crate::snapshot;
use crate::state::{Pinned, Shared};
use crate::store::Config;

/// Sync after this many bytes, so that log flushes never wait for a whole archive.
const FLUSH_EVERY: u64 = 1 << 20;

/// Writes the present state to `target`, which must not exist. Blocking.
pub(crate) fn save(
    disk: &dyn Disk,
    shared: &Shared,
    cluster: ClusterId,
    target: &Path,
    label: Label,
) -> Result<Manifest, ArchiveError> {
    let io = |source| ArchiveError::Io { path: target.to_owned(), source };
    if disk.exists(target) {
        return Err(io(io::ErrorKind::AlreadyExists.into()));
    }
    let Label { created, written_by, about } = label;
    let head = {
        let mut state = shared.write();
        state.mvcc.pin();
        let (keys, bytes) = state.mvcc.live();
        let (generation, changed) = (cluster.generation, shared.changed());
        let state = snapshot::Meta::from_state(cluster.id, &state);
        Head { written_by, created, generation, changed, keys, bytes, about, state }
    };
    let _pinned = Pinned(shared);
    let partial = partial(target);
    let written = write(disk, shared, &head, &partial).inspect_err(|_| drop(disk.remove(&partial)));
    written.map_err(io)?;
    let dir = target.parent().unwrap_or(Path::new("."));
    disk.rename(&partial, target).and_then(|()| disk.sync_dir(dir)).map_err(io)?;
    Ok(head.manifest())
}

/// The temporary path of an archive that is being written.
fn partial(target: &Path) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(target.file_name().unwrap_or_default());
    name.push(".tmp");
    target.with_file_name(name)
}

fn write(disk: &dyn Disk, shared: &Shared, head: &Head, path: &Path) -> io::Result<()> {
    if disk.exists(path) {
        // Do not reuse the file: it may belong to another user or be a symlink.
        disk.remove(path)?;
    }
    let file = disk.open(path, Mode::Fresh)?;
    let flushed = SyncingWriter { file: file.clone(), out: Sequential::new(file), since: 0 };
    let mut out = HashingWriter { out: BufWriter::with_capacity(256 << 10, flushed), hash: Sha256::new() };
    let [a, b, c, d, e, f, g] = MAGIC;
    snapshot::write_head(&mut out, [a, b, c, d, e, f, g, FORMAT], head)?;
    snapshot::write_state(&mut out, shared, head.state.revision)?;
    let HashingWriter { mut out, hash } = out;
    out.write_all(&hash.finalize())?;
    out.into_inner().map_err(io::IntoInnerError::into_error)?.file.sync_all()
}

/// A writer that computes the checksum of the data that it writes.
struct HashingWriter<W> {
    out: W,
    hash: Sha256,
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.hash.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// A writer that syncs every [`FLUSH_EVERY`] bytes.
struct SyncingWriter {
    file: std::sync::Arc<dyn DiskFile>,
    out: Sequential,
    since: u64,
}

impl Write for SyncingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.since += written as u64;
        if self.since >= FLUSH_EVERY {
            self.file.sync_data()?;
            self.since = 0;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes an archive of a data directory that is not in use. In a multi-member cluster the log may hold entries that
/// are not known to be committed; they are included. Blocking; the data directory is not changed.
pub fn save_offline(config: &Config, target: &Path, label: Label) -> Result<Manifest, ArchiveError> {
    let disk = &*config.disk;
    if !disk.exists(&config.dir.join("FORMAT")) {
        return Err(ArchiveError::NoStore { dir: config.dir.clone() });
    }
    let dir = DataDir::open(disk, &config.dir, &ExpectedIdentity { node_id: config.node_id, join: None })?;
    let mut hard_state = HardStateFile::open(disk, dir.hard_state()).map_err(OpenError::from)?;
    let (mut state, log) = open::read(config, &dir, &mut hard_state)?;
    let changed = replay(&mut state, &log)?;
    let shared = Shared::new(state);
    shared.set_changed(changed);
    save(disk, &shared, dir.cluster, target, label)
}
