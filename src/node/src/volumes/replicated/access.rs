//! Gives pods and volume transfers the device of a replica, once this node is its primary. The first user creates the
//! file system. It does not run in the worker, which must be able to resume a device that is suspended meanwhile.

pub(in crate::volumes) mod image;

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use objects::replicated_volumes::{SUPPORT, SUPPORTED, degradation};

use super::{ReplicaHandle, ReplicaStatus, drbd};
use crate::volumes::block::{self, BlockError};
use crate::volumes::{VolumeContext, ext4, hung_io, mountinfo};

/// In the agent's directory: the mount points that are not those of pods.
pub(super) const MOUNTS_DIR: &str = "replicated-mounts";
/// How long a user waits before it reports why it cannot have the device.
const TIMEOUT: Duration = Duration::from_secs(60);
const FORMAT_TIMEOUT: Duration = Duration::from_secs(600);

/// Waits until this node may mount the device of the volume.
pub(in crate::volumes) async fn prepare(context: &VolumeContext, volume: &str) -> io::Result<()> {
    let handle = find(context, volume).await?;
    make_ready(context, &handle).await.map(drop)
}

/// Whether DRBD runs the volume's replica on this node, or is about to.
pub(in crate::volumes) fn has_drbd(context: &VolumeContext, volume: &str) -> bool {
    let handle = context.replicated.replicas.borrow().get(volume).cloned();
    let status = handle.and_then(|handle| handle.status.borrow().clone());
    let node = context.own_node();
    let support = node.as_ref().and_then(|node| objects::volumes::annotation(&node.metadata, SUPPORT));

    status.is_some_and(|status| status.is_running) || (support == Some(SUPPORTED) && drbd::is_loaded())
}

async fn find(context: &VolumeContext, volume: &str) -> io::Result<Arc<ReplicaHandle>> {
    let mut replicas = context.replicated.replicas.subscribe();
    let found = async { replicas.wait_for(|all| all.contains_key(volume)).await.ok()?.get(volume).cloned() };
    let text = "this node runs no replica of the volume: check `rk volume ls`, and that drbd-utils is installed";
    tokio::time::timeout(TIMEOUT, found).await.ok().flatten().ok_or_else(|| io::Error::other(text))
}

/// Returns the device.
async fn make_ready(context: &VolumeContext, handle: &ReplicaHandle) -> io::Result<String> {
    let _turn = handle.formatting.lock().await;

    // A restored record may be older than the file system.
    let is_known = |status: &ReplicaStatus| status.record.formatted || !status.record.is_undecided();
    let record = wait(context, handle, |status| status.is_ready && is_known(status)).await?.record;
    if !record.formatted && !handle.has_formatted.load(Ordering::Relaxed) {
        format(context, &record.device()).await?;
        handle.has_formatted.store(true, Ordering::Relaxed);
        handle.wake.notify_one();
    }
    wait(context, handle, |status| status.is_ready && status.record.formatted).await?;

    let device = PathBuf::from(record.device());
    hung_io::run(&device.clone(), FORMAT_TIMEOUT, move || make_portable(&device)).await??;
    Ok(record.device())
}

/// Removes a feature that the volume's other node may not support. Blocking.
fn make_portable(device: &Path) -> io::Result<()> {
    if !mountinfo::is_device_mounted(fs::metadata(device)?.rdev())?
        && let Err(error) = ext4::remove_orphan_file(device)
    {
        tracing::warn!(%error, "cannot remove the ext4 feature orphan_file; retrying at the next mount");
    }
    Ok(())
}

async fn wait(
    context: &VolumeContext,
    handle: &ReplicaHandle,
    is_met: impl Fn(&ReplicaStatus) -> bool,
) -> io::Result<ReplicaStatus> {
    let mut status = handle.status.subscribe();
    drop(tokio::time::timeout(TIMEOUT, status.wait_for(|status| status.as_ref().is_some_and(&is_met))).await);
    let status = status.borrow().clone().ok_or_else(|| io::Error::other("the node cannot read the state of DRBD"))?;
    if is_met(&status) {
        return Ok(status);
    }
    let is_ready = |name: &str| context.node.get("", name).is_some_and(|node| objects::nodes::is_ready(&node));
    let reason = match &status.record.primary {
        _ if context.is_offline() => "it needs the control plane to confirm that its replica is current".to_owned(),
        Some(other) if *other != context.config.name && !status.record.is_undecided() => {
            format!("node {other} uses it")
        }
        _ => degradation(&status.record, is_ready).unwrap_or_else(|| "its replicas are not connected".to_owned()),
    };
    Err(io::Error::other(format!("this node cannot write to the replicated volume yet: {reason}")))
}

/// The root directory is empty and world-writable, like that of a `local-path` volume.
async fn format(context: &VolumeContext, device: &str) -> io::Result<()> {
    let point = mount_point(context);
    let key = Path::new(device);
    let device = device.to_owned();

    let create = move || {
        ext4::format(Path::new(&device))?;

        let mounted = Mount::new(&device, point, MsFlags::empty())?;
        fs::remove_dir(mounted.0.join("lost+found"))?;
        fs::set_permissions(&mounted.0, Permissions::from_mode(0o777))?;
        let root = File::open(&mounted.0)?;
        Ok(nix::unistd::syncfs(root.as_raw_fd())?)
    };
    hung_io::run(key, FORMAT_TIMEOUT, create).await?
}

fn mount_point(context: &VolumeContext) -> PathBuf {
    context.config.root.join(MOUNTS_DIR).join(format!("{:016x}", rand::random::<u64>()))
}

/// Dropping it unmounts the file system.
pub(in crate::volumes) struct Mount(PathBuf);

impl Mount {
    pub(in crate::volumes) fn path(&self) -> &Path {
        &self.0
    }

    fn new(device: &str, point: PathBuf, flags: MsFlags) -> io::Result<Self> {
        durable::create_dir_all_with_mode(&point, 0o700)?;
        let mounted = Self(point);

        let flags = flags | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        let result = mount(Some(device), &mounted.0, Some("ext4"), flags, None::<&str>);
        result.map_err(|errno| io::Error::other(format!("cannot mount {device}: {errno}")))?;
        Ok(mounted)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Err(error) = unmount(&self.0).or_else(|_| fs::remove_dir(&self.0)) {
            tracing::warn!(path = %self.0.display(), %error, "cannot unmount a replicated volume");
        }
    }
}

pub(super) fn unmount(point: &Path) -> io::Result<()> {
    umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)?;
    fs::remove_dir(point)
}

/// Removes the mounts of an earlier process. A suspended device blocks that until its worker has resumed it.
pub(super) fn remove_stale_mounts(context: &VolumeContext) -> io::Result<()> {
    for point in mountinfo::mounts_below(&context.config.root.join(MOUNTS_DIR))? {
        std::thread::Builder::new().name("volume".to_owned()).spawn(move || drop(Mount(point)))?;
    }
    Ok(())
}

/// Keeps this node the primary.
struct Demand(Arc<ReplicaHandle>);

impl Drop for Demand {
    fn drop(&mut self) {
        self.0.transfers.fetch_sub(1, Ordering::Relaxed);
        self.0.wake.notify_one();
    }
}

/// A replicated volume that is mounted for a transfer.
pub(in crate::volumes) struct Mounted {
    mount: Mount,
    demand: Demand,
}

impl Mounted {
    /// Blocking.
    pub(in crate::volumes) fn new(context: &VolumeContext, volume: &str) -> io::Result<Self> {
        let runtime = tokio::runtime::Handle::current();
        let handle = runtime.block_on(find(context, volume))?;
        handle.transfers.fetch_add(1, Ordering::Relaxed);
        handle.wake.notify_one();
        let demand = Demand(handle);
        let device = runtime.block_on(Box::pin(make_ready(context, &demand.0)))?;
        Ok(Self { mount: Mount::new(&device, mount_point(context), MsFlags::empty())?, demand })
    }

    pub(in crate::volumes) fn path(&self) -> &Path {
        &self.mount.0
    }

    /// Waits until the device has its requested size, and lets the file system fill it. Blocking.
    pub(in crate::volumes) fn grow(&self, context: &VolumeContext) -> io::Result<()> {
        let has_grown = |status: &ReplicaStatus| status.record.device_bytes >= status.record.bytes;
        let before = self.demand.0.status.borrow().clone();
        let grown = tokio::runtime::Handle::current().block_on(wait(context, &self.demand.0, has_grown));

        // A volume that cannot grow, because it is degraded or the tool is too old, must remain restorable.
        let device = grown.ok().or(before).ok_or(io::ErrorKind::NotFound)?.record.device();
        match block::resize_file_system(Path::new(&device), self.path()) {
            Ok(()) | Err(BlockError::OldResizeTool { .. }) => Ok(()),
            Err(error) => Err(io::Error::other(client::format_error(&error))),
        }
    }

    /// Fails if the replica was fenced. Its last writes may then have succeeded on this node only.
    pub(in crate::volumes) fn check(&self) -> io::Result<()> {
        if self.demand.0.status.borrow().as_ref().is_some_and(|status| status.is_ready) {
            return Ok(());
        }
        Err(io::Error::other("the volume failed over to its other node: try again"))
    }
}
