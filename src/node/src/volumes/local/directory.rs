//! File operations on the directories of local volumes: create, populate, set a quota, remove. They block, and do not
//! use the API.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use client::format_error;
use nix::errno::Errno;
use nix::sys::statfs::{EXT4_SUPER_MAGIC, TMPFS_MAGIC, XFS_SUPER_MAGIC, statfs};
use objects::local_volumes::may_remove;
use runtime::project_quota::{self, ProjectQuotaError};

use super::free_space::SpaceReservation;
use super::{LocalVolumeError, io_error};
use crate::node_status::machine;
use crate::volumes::mountinfo;

/// Any user in the pod can write, as with k3s's provisioner.
const DIR_MODE: u32 = 0o777;

pub(super) struct DirectorySpec {
    pub(super) path: PathBuf,
    pub(super) volume: String,
    /// The quota, or 0 for none.
    pub(super) bytes: u64,
    /// The directory has been created before.
    pub(super) was_created: bool,
    /// The datastore was restored, so the volume may have data in another place.
    pub(super) is_restored: bool,
    /// The directory is removed with its volume.
    pub(super) delete_with_volume: bool,
    /// The directory is shared by all nodes.
    pub(super) is_shared: bool,
    /// The other node that creates the directory. Only one node may create a shared directory.
    pub(super) creator_node: Option<String>,
    /// The directory with the volume's initial data.
    pub(super) source: Option<PathBuf>,
    /// The percentage of the disk that must stay free when files are copied.
    pub(super) min_free_percent: u8,
}

/// The reason and message of an event.
pub(super) type VolumeWarning = (&'static str, String);

/// Creates the directory if it never existed, and sets its quota. The returned warnings are for events and are not
/// failures.
pub(super) fn ensure(spec: &DirectorySpec) -> Result<Vec<VolumeWarning>, LocalVolumeError> {
    let found = fs::symlink_metadata(&spec.path);
    let restore_warning = (found.is_err() && spec.is_restored).then(|| restore_warning(spec));
    match found {
        Ok(metadata) if metadata.is_dir() => check_is_own_copy(spec)?,
        Ok(_) => return Err(LocalVolumeError::NotADirectory(spec.path.clone())),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error(&spec.path)(error)),
        Err(_) if spec.was_created => {
            return Err(LocalVolumeError::Gone { path: spec.path.clone(), volume: spec.volume.clone() });
        }
        Err(_) => match &spec.creator_node {
            Some(maker) => return Err(LocalVolumeError::NotShared { path: spec.path.clone(), maker: maker.clone() }),
            None => create(spec)?,
        },
    }

    let unlimited = match project_quota::used(&spec.path) {
        Some(used) if has_outgrown(used, spec.bytes) => Some(ProjectQuotaError::Full(used)),
        _ => project_quota::limit(&spec.path, &spec.volume, spec.bytes).err(),
    };
    let warnings = [
        unlimited.map(|why| quota_warning(spec, &why)),
        tmpfs_warning(&spec.path),
        not_shared_warning(spec),
        restore_warning,
    ];
    Ok(warnings.into_iter().flatten().collect())
}

/// Fails if the directory is missing because it seems to have moved to `storage_dir` with the data directory. The node
/// does not use it there by itself: it could be an outdated copy of a volume whose disk is not mounted.
pub(super) fn check_not_moved(spec: &DirectorySpec, storage_dir: &Path) -> Result<(), LocalVolumeError> {
    if !spec.was_created || spec.path.exists() {
        return Ok(());
    }

    let has_moved = |old: &&Path| {
        old.file_name() == storage_dir.file_name()
            && spec.path.strip_prefix(old).is_ok_and(|relative| storage_dir.join(relative).is_dir())
    };
    let Some(old) = spec.path.ancestors().skip(1).find(has_moved) else { return Ok(()) };

    Err(LocalVolumeError::Moved {
        volume: spec.volume.clone(),
        old: old.display().to_string(),
        new: storage_dir.display().to_string(),
    })
}

/// A restore of the datastore can undo an expansion. The old quota would then fail every write.
fn has_outgrown(used: u64, bytes: u64) -> bool {
    bytes > 0 && used > with_slack(bytes)
}

/// A link beside a clone's directory, whose target is the name of the volume for which the directory was copied.
fn copy_marker(path: &Path) -> PathBuf {
    partial_path(path).with_extension("copy")
}

/// Whether the node must copy to a path that a `pathPattern` may also have given to another volume.
fn needs_copy_marker(spec: &DirectorySpec) -> bool {
    let is_unique = spec.path.to_string_lossy().contains(&spec.volume);
    spec.source.is_some() && !spec.was_created && spec.creator_node.is_none() && !is_unique
}

/// Fails if the existing directory of a new clone has the data of another volume. It is never overwritten.
fn check_is_own_copy(spec: &DirectorySpec) -> Result<(), LocalVolumeError> {
    let is_marked = || copy_marker(&spec.path).read_link().is_ok_and(|volume| volume == Path::new(&spec.volume));
    if needs_copy_marker(spec) && !is_marked() { Err(LocalVolumeError::Occupied(spec.path.clone())) } else { Ok(()) }
}

fn write_copy_marker(spec: &DirectorySpec) -> io::Result<()> {
    let marker = copy_marker(&spec.path);
    durable::remove_file(&marker)?;
    symlink(&spec.volume, &marker)?;
    durable::sync_parent(&marker)
}

fn create(spec: &DirectorySpec) -> Result<(), LocalVolumeError> {
    let parent = spec.path.parent().unwrap_or(Path::new("/"));
    create_private_dir(parent)?;
    let real = parent.canonicalize().map_err(io_error(parent))?.join(spec.path.file_name().unwrap_or_default());
    if spec.delete_with_volume && !may_remove(&real) {
        return Err(LocalVolumeError::System(real));
    }
    let disk = machine::file_system(parent).map_or(u64::MAX, |(capacity, ..)| capacity);
    if spec.bytes > disk {
        return Err(LocalVolumeError::TooLarge { directory: parent.to_owned(), wanted: spec.bytes, disk });
    }
    if needs_copy_marker(spec) {
        write_copy_marker(spec).map_err(io_error(parent))?;
    }

    let bytes = if spec.source.is_some() { with_slack(spec.bytes) } else { spec.bytes };
    populate(&spec.path, spec.source.as_deref(), spec.min_free_percent, |part| {
        // Set the quota while the directory is empty, so that all copied files count. A failure is reported later.
        drop(project_quota::limit(part, &spec.volume, bytes));
    })
}

/// The quota while files are copied into a volume; afterwards it gets its real size. XFS applies quotas to root too,
/// and needs spare space to create a file, so the copy of a full volume would otherwise never finish.
fn with_slack(bytes: u64) -> u64 {
    if bytes == 0 { 0 } else { bytes.saturating_add(bytes / 16).saturating_add(1 << 20) }
}

/// Creates a parent directory with mode 0700. The volumes in it are writable by all users of a pod, but not by other
/// users of the host.
pub(super) fn create_private_dir(dir: &Path) -> Result<(), LocalVolumeError> {
    if dir.exists() {
        return Ok(());
    }
    durable::create_dir_all(dir).map_err(io_error(dir))?;
    fs::set_permissions(dir, Permissions::from_mode(0o700)).and_then(|()| durable::sync(dir)).map_err(io_error(dir))
}

/// Atomically creates a directory, either empty or as a copy of `source`.
pub(super) fn populate(
    path: &Path,
    source: Option<&Path>,
    min_free_percent: u8,
    begin: impl FnOnce(&Path),
) -> Result<(), LocalVolumeError> {
    let part = partial_path(path);
    remove_tree(&part).map_err(io_error(&part))?;
    fs::create_dir(&part).map_err(io_error(&part))?;
    fs::set_permissions(&part, Permissions::from_mode(DIR_MODE)).map_err(io_error(&part))?;
    begin(&part);
    if let Some(source) = source {
        if !source.is_dir() {
            return Err(LocalVolumeError::NoSource(source.to_owned()));
        }
        let _reservation = SpaceReservation::reserve(source, &part, min_free_percent)?;
        if let Err(error) = runtime::dir_tree::copy(source, &part) {
            // Free the space again, in case the disk is full.
            drop(remove_tree(&part));
            return Err(io_error(source)(error));
        }
    }
    // A copy is already synced. This covers the mode and the quota project of an empty directory.
    durable::sync(&part).map_err(io_error(&part))?;
    durable::rename(&part, path).map_err(io_error(path))
}

/// The temporary path of a directory while it is being populated.
fn partial_path(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".{name}.part"))
}

fn quota_warning(spec: &DirectorySpec, why: &ProjectQuotaError) -> VolumeWarning {
    let kind = statfs(&spec.path).map(|found| found.filesystem_type());
    let fix = match kind {
        _ if !matches!(why, ProjectQuotaError::Off) => "",
        Ok(EXT4_SUPER_MAGIC) => {
            "; to enable quotas on ext4, unmount it, run `tune2fs -O project,quota -Q prjquota DEVICE`, and \
             mount it with the option prjquota"
        }
        Ok(XFS_SUPER_MAGIC) => "; to enable quotas on XFS, mount it with the option pquota",
        _ => "; use ext4 or XFS with project quotas",
    };
    let text = format!(
        "the size of volume {} is not enforced in {}: {}{fix}",
        spec.volume,
        spec.path.display(),
        format_error(why)
    );
    ("VolumeSizeNotEnforced", text)
}

fn restore_warning(spec: &DirectorySpec) -> VolumeWarning {
    let text = format!(
        "volume {} had no data in the restored snapshot, and starts with a new directory; if pods used it after the \
         snapshot, look for that data with `rk volume ls`",
        spec.volume
    );
    ("VolumeCreatedAfterRestore", text)
}

fn tmpfs_warning(path: &Path) -> Option<VolumeWarning> {
    let in_memory = statfs(path).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC);
    in_memory.then(|| {
        ("VolumeInMemory", format!("{} is on a tmpfs: its data is lost when the machine restarts", path.display()))
    })
}

/// Warns if a shared directory is on the host's root file system, which means that the share is not mounted.
fn not_shared_warning(spec: &DirectorySpec) -> Option<VolumeWarning> {
    let disk = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let is_own = spec.is_shared && disk(&spec.path) == disk(Path::new("/"));
    let text = || {
        let path = spec.path.display();
        format!(
            "{path} is on this node's local disk: other nodes cannot see the volume's data unless a shared \
             file system is mounted there"
        )
    };
    is_own.then(|| ("VolumeNotShared", text()))
}

/// Deletes a directory tree. It follows no symlink, and fails if anything is mounted inside.
fn remove_tree(root: &Path) -> io::Result<()> {
    if let Some(point) = mountinfo::mounts_below(root)?.first() {
        let text = format!("{} is a mount point inside the directory: unmount it first", point.display());
        return Err(io::Error::new(io::ErrorKind::ResourceBusy, text));
    }
    runtime::dir_tree::remove(root)
}

/// Removes a volume's directory, and any partial copy that a power failure left behind. If the directory is a link, its
/// target stays, as with k3s.
pub(super) fn remove(path: &Path) -> Result<(), LocalVolumeError> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(LocalVolumeError::Refused(path.to_owned()));
    };
    let real = match parent.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        parent => parent.map_err(io_error(path))?.join(name),
    };
    if !may_remove(&real) {
        // It may have been removed by hand.
        let is_gone = fs::symlink_metadata(&real).is_err_and(|error| is_absent(&error));
        return if is_gone { Ok(()) } else { Err(LocalVolumeError::System(real)) };
    }
    let part = partial_path(&real);
    match remove_tree(&part).and_then(|()| durable::remove_file(&copy_marker(&real))) {
        Err(error) if !is_absent(&error) => return Err(io_error(&part)(error)),
        _ => {}
    }
    match fs::symlink_metadata(&real) {
        Err(error) if is_absent(&error) => return Ok(()),
        Ok(metadata) if metadata.is_symlink() => {
            let kept = real.read_link().unwrap_or_default();
            tracing::warn!(path = ?real, ?kept, "the volume directory is a symbolic link; removing only the link");
            return durable::remove_file(&real).map_err(io_error(&real));
        }
        Ok(metadata) if !metadata.is_dir() => return Err(LocalVolumeError::NotADirectory(real)),
        _ => {}
    }
    if let Err(error) = project_quota::release(&real) {
        tracing::debug!(path = %real.display(), %error, "cannot remove the directory's project quota");
    }
    // The PersistentVolume is deleted next. After that, nothing would remove a directory that a power failure restores.
    remove_tree(&real).and_then(|()| durable::sync_parent(&real)).map_err(io_error(&real))
}

/// Whether the path does not exist, or cannot exist because its name is too long.
fn is_absent(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error().map(Errno::from_raw) == Some(Errno::ENAMETOOLONG)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec_for(path: PathBuf) -> DirectorySpec {
        let volume = "pvc-1".to_owned();
        let (was_created, delete_with_volume, is_shared) = (false, true, false);
        DirectorySpec {
            path,
            volume,
            bytes: 1 << 20,
            was_created,
            is_restored: false,
            delete_with_volume,
            is_shared,
            creator_node: None,
            source: None,
            min_free_percent: 0,
        }
    }

    #[test]
    fn a_moved_data_directory_is_reported_and_works_through_a_link() {
        let top = tempfile::tempdir().unwrap();
        let old = top.path().join("storage");
        let new = top.path().join("new/storage");
        let spec = DirectorySpec { was_created: true, ..spec_for(old.join("shop/data")) };
        check_not_moved(&spec, &new).unwrap();

        fs::create_dir_all(new.join("shop/data")).unwrap();
        let error = check_not_moved(&spec, &new).unwrap_err().to_string();
        assert!(error.ends_with(&format!("make {} a symbolic link to {}", old.display(), new.display())), "{error}");

        symlink(&new, &old).unwrap();
        check_not_moved(&spec, &new).unwrap();
        ensure(&spec).unwrap();
    }

    #[test]
    fn missing_directory_is_never_recreated() {
        let top = tempfile::tempdir().unwrap();
        let mut spec = spec_for(top.path().join("volumes/one"));
        ensure(&spec).unwrap();
        fs::write(spec.path.join("data"), "x").unwrap();
        spec.was_created = true;
        ensure(&spec).unwrap();
        assert!(spec.path.join("data").exists());
        assert_eq!(fs::metadata(&spec.path).unwrap().permissions().mode() & 0o777, DIR_MODE);
        remove(&spec.path).unwrap();
        remove(&spec.path).unwrap();
        let error = ensure(&spec).unwrap_err();
        assert!(matches!(&error, LocalVolumeError::Gone { .. }) && error.to_string().contains("pvc-1"), "{error}");
        assert!(!spec.path.exists());
    }

    #[test]
    fn shared_directory_is_created_by_one_node_only() {
        let top = tempfile::tempdir().unwrap();
        let own = || DirectorySpec { is_shared: true, ..spec_for(top.path().join("share/one")) };
        let other = || DirectorySpec { creator_node: Some("edge-1".into()), ..own() };
        let error = ensure(&other()).unwrap_err();
        assert!(
            matches!(&error, LocalVolumeError::NotShared { .. }) && error.to_string().contains("edge-1"),
            "{error}"
        );
        assert!(!top.path().join("share").exists());
        ensure(&own()).unwrap();
        ensure(&other()).unwrap();
    }

    #[test]
    fn clone_has_source_files_and_partial_clone_restarts() {
        let top = tempfile::tempdir().unwrap();
        let source = top.path().join("source");
        fs::create_dir(&source).unwrap();
        fs::write(source.join("data"), "x").unwrap();
        fs::create_dir_all(top.path().join(".clone.part/half")).unwrap();
        let spec = DirectorySpec { source: Some(source), ..spec_for(top.path().join("clone")) };
        ensure(&spec).unwrap();
        assert_eq!(fs::read_to_string(spec.path.join("data")).unwrap(), "x");
        assert!(!spec.path.join("half").exists() && !top.path().join(".clone.part").exists());
        let lost = DirectorySpec { source: Some(top.path().join("none")), ..self::spec_for(top.path().join("other")) };
        assert!(matches!(ensure(&lost), Err(LocalVolumeError::NoSource(_))));
    }

    #[test]
    fn full_volume_can_be_copied_and_unsized_one_has_no_quota() {
        assert_eq!(with_slack(0), 0);
        assert_eq!(with_slack(16 << 20), 18 << 20);
        assert_eq!(with_slack(u64::MAX), u64::MAX);
    }

    #[test]
    fn partial_copy_is_removed_with_its_volume() {
        let top = tempfile::tempdir().unwrap();
        let volume = top.path().join("clone");
        fs::create_dir_all(top.path().join(".clone.part/half")).unwrap();
        remove(&volume).unwrap();
        assert!(fs::read_dir(top.path()).unwrap().next().is_none());
    }

    #[test]
    fn long_names_do_not_block_a_volume() {
        let top = tempfile::tempdir().unwrap();
        // k3s's provisioner populates a directory in place.
        let (longest, longer) = (top.path().join("n".repeat(255)), top.path().join("n".repeat(256)));
        fs::create_dir(&longest).unwrap();
        remove(&longest).unwrap();
        remove(&longer).unwrap();
        assert!(!longest.exists());
    }

    #[test]
    fn a_volume_larger_than_the_disk_is_refused() {
        let top = tempfile::tempdir().unwrap();
        let spec = DirectorySpec { bytes: u64::MAX, ..spec_for(top.path().join("large")) };
        assert!(matches!(ensure(&spec), Err(LocalVolumeError::TooLarge { .. })));
    }

    #[test]
    fn removal_follows_no_symlink_and_spares_system_directories() {
        let top = tempfile::tempdir().unwrap();
        let (volume, outside) = (top.path().join("volume"), top.path().join("outside"));
        for dir in [&volume, &outside] {
            fs::create_dir(dir).unwrap();
        }
        fs::write(outside.join("kept"), "x").unwrap();
        std::os::unix::fs::symlink(&outside, volume.join("link")).unwrap();
        std::os::unix::fs::symlink(&outside, top.path().join("alias")).unwrap();
        remove(&volume).unwrap();
        remove(&top.path().join("alias")).unwrap();
        assert!(!top.path().join("alias").is_symlink());
        assert!(!volume.exists() && outside.join("kept").exists());
        assert!(matches!(remove(Path::new("/proc/sys")), Err(LocalVolumeError::System(_))));
        remove(Path::new("/proc/no-such-volume")).unwrap();
    }

    #[test]
    fn symlink_into_a_system_directory_is_rejected_at_creation() {
        let top = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/proc", top.path().join("volumes")).unwrap();
        let spec = spec_for(top.path().join("volumes/no-such-volume"));
        assert!(matches!(ensure(&spec), Err(LocalVolumeError::System(_))));
        assert!(!spec.path.exists());
    }

    #[test]
    fn a_clone_keeps_its_own_directory_and_refuses_that_of_another_volume() {
        let source = tempfile::tempdir().unwrap();
        let top = tempfile::tempdir().unwrap();
        let mut spec = DirectorySpec { source: Some(source.path().into()), ..spec_for(top.path().join("data")) };
        ensure(&spec).unwrap();
        fs::write(spec.path.join("newer"), "x").unwrap();
        ensure(&spec).unwrap();

        spec.volume = "pvc-2".into();
        assert!(matches!(ensure(&spec), Err(LocalVolumeError::Occupied(_))));
        assert!(spec.path.join("newer").exists());

        remove(&spec.path).unwrap();
        assert!(fs::read_dir(top.path()).unwrap().next().is_none());
    }

    #[test]
    fn only_a_volume_far_above_its_size_keeps_its_quota() {
        assert!(has_outgrown(20 << 20, 16 << 20));
        assert!(!has_outgrown(17 << 20, 16 << 20) && !has_outgrown(1, 0));
    }
}
