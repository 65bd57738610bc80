//! Reads a replica without DRBD, for `rk volume unreplicate`. All calls block.
//!
//! Invariant: the replica is never written, because DRBD would not send that change to the other replica. A journal is
//! replayed in a temporary copy.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use nix::mount::MsFlags;
use objects::replicated_volumes::Replication;
use tokio::runtime::Handle;
use transfer::WorkDir;

use super::{Mount, mount_point};
use crate::node_status::machine;
use crate::volumes::replicated::drbd;
use crate::volumes::replicated::files::ReplicaDir;
use crate::volumes::replicated::loop_device::all_loop_devices;
use crate::volumes::{VolumeContext, ext4};

const CHUNK_BYTES: usize = 1 << 20;

/// The data file of a current replica that DRBD does not use.
pub(in crate::volumes) struct ReplicaImage(PathBuf);

impl ReplicaImage {
    pub(in crate::volumes) fn open(context: &VolumeContext, record: &Replication) -> io::Result<Self> {
        let own = record.replica(&context.config.name).filter(|own| own.is_current() && !record.is_undecided());
        let own = own.ok_or_else(|| io::Error::other("the replica on this node is not current"))?;

        let dir = ReplicaDir::new(record, &context.config.root);
        if dir.read()?.is_none_or(|files| own.files != Some(files.id)) {
            let dir = dir.0.display();
            return Err(io::Error::other(format!("the files of the replica are not in {dir}: mount their disk")));
        }

        let image = dir.0.join("data.img").canonicalize()?;
        for (device, _) in all_loop_devices().into_iter().filter(|(_, file)| *file == image) {
            if let Err(error) = OpenOptions::new().read(true).custom_flags(nix::libc::O_EXCL).open(&device) {
                return Err(io::Error::other(format!(
                    "the replica is still in use as {device} ({error}): run `drbdsetup down rk-{}`, or reboot the node",
                    record.name
                )));
            }
        }
        Handle::current().block_on(dir.detach())?;
        Ok(Self(image))
    }

    /// The directory that contains the node's replicas.
    pub(in crate::volumes) fn storage_dir(&self) -> &Path {
        self.0.ancestors().nth(2).unwrap_or(&self.0)
    }

    /// Mounts the file system read-only. If that needs a copy in `work`, `progress` gets the bytes that are done.
    pub(in crate::volumes) fn mount(
        &self,
        context: &VolumeContext,
        work: &WorkDir,
        progress: &mut dyn FnMut(u64) -> io::Result<()>,
    ) -> io::Result<Mount> {
        let losetup = |arguments: &[&str]| Handle::current().block_on(drbd::run("losetup", arguments));

        let device = if ext4::needs_recovery(&self.0)? {
            let copy = sparse_copy(&self.0, work, progress)?;
            losetup(&["--find", "--show", &copy.to_string_lossy()])?
        } else {
            losetup(&["--find", "--show", "--read-only", &self.0.to_string_lossy()])?
        };
        let mounted = Mount::new(device.trim(), mount_point(context), MsFlags::MS_RDONLY);

        // The kernel defers this until the unmount.
        losetup(&["--detach", device.trim()])?;
        mounted
    }
}

fn sparse_copy(image: &Path, work: &WorkDir, progress: &mut dyn FnMut(u64) -> io::Result<()>) -> io::Result<PathBuf> {
    let path = work.path.join("copy.img");
    let mut source = File::open(image)?;
    let copy = File::create_new(&path)?;
    copy.set_len(source.metadata()?.len())?;

    let zeros = vec![0; CHUNK_BYTES];
    let mut buffer = zeros.clone();
    let mut offset = 0;
    loop {
        let length = source.read(&mut buffer)?;
        if length == 0 {
            return Ok(path);
        }

        if buffer[..length] != zeros[..length] {
            check_free_space(work)?;
            copy.write_all_at(&buffer[..length], offset)?;
        }
        offset += length as u64;
        progress(offset)?;
    }
}

fn check_free_space(work: &WorkDir) -> io::Result<()> {
    let Some((size, free, ..)) = machine::file_system(&work.path) else { return Ok(()) };
    if free > size / 100 * (u64::from(work.min_free_percent) + 1) {
        return Ok(());
    }

    let dir = work.path.display();
    let text = format!("the replica was not unmounted cleanly, and {dir} has no space for a copy: free some space");
    Err(io::Error::new(io::ErrorKind::StorageFull, text))
}
