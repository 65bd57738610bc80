//! Folders of local volumes: made, filled, kept to a size, removed. Blocks; nothing here knows the API.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use client::chain;
use nix::errno::Errno;
use nix::sys::statfs::{EXT4_SUPER_MAGIC, TMPFS_MAGIC, XFS_SUPER_MAGIC, statfs};
use objects::local_volumes::may_remove;
use runtime::project::{self, Unlimited};

use super::room::Room;
use super::{LocalError, at};
use crate::node_status::machine;
use crate::volumes::table;

/// Whoever runs in the pod is to write there, as with k3s's provisioner.
const MODE: u32 = 0o777;

pub(super) struct Order {
    pub(super) path: PathBuf,
    pub(super) volume: String,
    /// 0: as many as there are.
    pub(super) bytes: u64,
    /// The folder was there once.
    pub(super) is_made: bool,
    /// The folder is removed with its volume.
    pub(super) is_to_go: bool,
    /// All nodes see the folder.
    pub(super) is_shared: bool,
    /// The other node that makes it: of those that share a folder only one may.
    pub(super) maker: Option<String>,
    /// A folder with the files that the volume begins with.
    pub(super) source: Option<PathBuf>,
    /// Of a hundred parts of the disk, so many stay free when files are copied.
    pub(super) spare: u8,
}

/// Reason and text of an event.
pub(super) type Note = (&'static str, String);

/// Makes the folder if it never was there, and gives it its size. What is told is worth an event, and no reason to fail.
pub(super) fn make(order: &Order) -> Result<Vec<Note>, LocalError> {
    match fs::symlink_metadata(&order.path) {
        Ok(metadata) if metadata.is_dir() => {}
        Ok(_) => return Err(LocalError::NoFolder(order.path.clone())),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(at(&order.path)(error)),
        Err(_) if order.is_made => {
            return Err(LocalError::Gone { path: order.path.clone(), volume: order.volume.clone() });
        }
        Err(_) => match &order.maker {
            Some(maker) => return Err(LocalError::NotShared { path: order.path.clone(), maker: maker.clone() }),
            None => create(order)?,
        },
    }
    let unlimited = project::limit(&order.path, &order.volume, order.bytes).err();
    let notes = [unlimited.map(|why| size_note(order, &why)), memory_note(&order.path), share_note(order)];
    Ok(notes.into_iter().flatten().collect())
}

fn create(order: &Order) -> Result<(), LocalError> {
    let parent = order.path.parent().unwrap_or(Path::new("/"));
    make_private(parent)?;
    let real = parent.canonicalize().map_err(at(parent))?.join(order.path.file_name().unwrap_or_default());
    if order.is_to_go && !may_remove(&real) {
        return Err(LocalError::System(real));
    }
    let disk = machine::file_system(parent).map_or(u64::MAX, |(capacity, ..)| capacity);
    if order.bytes > disk {
        return Err(LocalError::TooLarge { folder: parent.to_owned(), wanted: order.bytes, disk });
    }
    let bytes = if order.source.is_some() { with_slack(order.bytes) } else { order.bytes };
    fill(&order.path, order.source.as_deref(), order.spare, |part| {
        // Before there is anything in it: what is copied counts from the first file on. Its failure is told later.
        drop(project::limit(part, &order.volume, bytes));
    })
}

/// What a volume may take while files are copied to it; after that it has its size. XFS holds root to limits, too, and makes a file
/// only where there is room for more than that: the copy of a full volume would never be done.
fn with_slack(bytes: u64) -> u64 {
    if bytes == 0 { 0 } else { bytes.saturating_add(bytes / 16).saturating_add(1 << 20) }
}

/// Makes a folder for folders, unless it is there: what is in these is for all users of a pod, not of the machine.
pub(super) fn make_private(folder: &Path) -> Result<(), LocalError> {
    if folder.exists() {
        return Ok(());
    }
    fs::create_dir_all(folder).map_err(at(folder))?;
    fs::set_permissions(folder, Permissions::from_mode(0o700)).map_err(at(folder))
}

/// Makes a folder with the files of another, or an empty one, which appears at once with all its files.
pub(super) fn fill(path: &Path, source: Option<&Path>, spare: u8, begin: impl FnOnce(&Path)) -> Result<(), LocalError> {
    let part = part_of(path);
    clear(&part).map_err(at(&part))?;
    fs::create_dir(&part).map_err(at(&part))?;
    fs::set_permissions(&part, Permissions::from_mode(MODE)).map_err(at(&part))?;
    begin(&part);
    if let Some(source) = source {
        if !source.is_dir() {
            return Err(LocalError::NoSource(source.to_owned()));
        }
        let _room = Room::take(source, &part, spare)?;
        if let Err(error) = runtime::tree::copy(source, &part) {
            // A full disk is to have its room back.
            drop(clear(&part));
            return Err(at(source)(error));
        }
    }
    fs::rename(&part, path).map_err(at(path))?;
    let parent = path.parent().unwrap_or(Path::new("/"));
    fs::File::open(parent).and_then(|folder| folder.sync_all()).map_err(at(parent))
}

/// Where a folder is while it is being filled.
fn part_of(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".{name}.part"))
}

fn size_note(order: &Order, why: &Unlimited) -> Note {
    let kind = statfs(&order.path).map(|found| found.filesystem_type());
    let fix = match kind {
        _ if !matches!(why, Unlimited::Off) => "",
        Ok(EXT4_SUPER_MAGIC) => {
            "; ext4 can: unmount it, run `tune2fs -O project,quota -Q prjquota DEVICE`, and mount it with the option prjquota"
        }
        Ok(XFS_SUPER_MAGIC) => "; XFS can: mount it with the option pquota",
        _ => "; ext4 and XFS can",
    };
    let text =
        format!("the size of volume {} is not enforced in {}: {}{fix}", order.volume, order.path.display(), chain(why));
    ("VolumeSizeNotEnforced", text)
}

fn memory_note(path: &Path) -> Option<Note> {
    let in_memory = statfs(path).is_ok_and(|found| found.filesystem_type() == TMPFS_MAGIC);
    in_memory.then(|| {
        ("VolumeInMemory", format!("{} is on a tmpfs: its data is lost when the machine restarts", path.display()))
    })
}

/// Where a share should be and is not mounted, the folder is on the machine's own disk.
fn share_note(order: &Order) -> Option<Note> {
    let disk = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let is_own = order.is_shared && disk(&order.path) == disk(Path::new("/"));
    let text = || {
        let path = order.path.display();
        format!(
            "{path} is on this machine's own disk: no other node has the volume's data unless a share is mounted there"
        )
    };
    is_own.then(|| ("VolumeNotShared", text()))
}

/// Deletes a folder. No link is followed, and nothing is deleted that is mounted in it.
fn clear(root: &Path) -> io::Result<()> {
    if let Some(point) = table::below(root)?.first() {
        let text = format!("{} is mounted there: unmount it", point.display());
        return Err(io::Error::new(io::ErrorKind::ResourceBusy, text));
    }
    runtime::tree::remove(root)
}

/// Removes a folder of volumes, or what there is of one that was being filled when the machine lost its power.
pub(super) fn remove(path: &Path) -> Result<(), LocalError> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(LocalError::Refused(path.to_owned()));
    };
    let real = match parent.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        parent => parent.map_err(at(path))?.join(name),
    };
    if !may_remove(&real) {
        // Somebody may have done it by hand.
        let is_gone = fs::symlink_metadata(&real).is_err_and(|error| is_absent(&error));
        return if is_gone { Ok(()) } else { Err(LocalError::System(real)) };
    }
    let part = part_of(&real);
    match clear(&part) {
        Err(error) if !is_absent(&error) => return Err(at(&part)(error)),
        _ => {}
    }
    match fs::symlink_metadata(&real) {
        Err(error) if is_absent(&error) => return Ok(()),
        Ok(metadata) if !metadata.is_dir() => return Err(LocalError::NoFolder(real)),
        _ => {}
    }
    if let Err(error) = project::release(&real) {
        tracing::debug!(path = %real.display(), %error, "a folder keeps its limit to the end");
    }
    clear(&real).map_err(at(&real))
}

/// Whether there is nothing, or cannot be, for the name is too long.
fn is_absent(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error().map(Errno::from_raw) == Some(Errno::ENAMETOOLONG)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(path: PathBuf) -> Order {
        let volume = "pvc-1".to_owned();
        let (is_made, is_to_go, is_shared) = (false, true, false);
        Order { path, volume, bytes: 1 << 20, is_made, is_to_go, is_shared, maker: None, source: None, spare: 0 }
    }

    #[test]
    fn a_folder_that_was_there_is_never_made_anew() {
        let top = tempfile::tempdir().unwrap();
        let mut order = order(top.path().join("volumes/one"));
        make(&order).unwrap();
        fs::write(order.path.join("data"), "x").unwrap();
        order.is_made = true;
        make(&order).unwrap();
        assert!(order.path.join("data").exists());
        assert_eq!(fs::metadata(&order.path).unwrap().permissions().mode() & 0o777, MODE);
        remove(&order.path).unwrap();
        remove(&order.path).unwrap();
        let error = make(&order).unwrap_err();
        assert!(matches!(&error, LocalError::Gone { .. }) && error.to_string().contains("pvc-1"), "{error}");
        assert!(!order.path.exists());
    }

    #[test]
    fn a_shared_folder_is_made_by_one_node_and_missed_by_the_others() {
        let top = tempfile::tempdir().unwrap();
        let own = || Order { is_shared: true, ..order(top.path().join("share/one")) };
        let other = || Order { maker: Some("edge-1".into()), ..own() };
        let error = make(&other()).unwrap_err();
        assert!(matches!(&error, LocalError::NotShared { .. }) && error.to_string().contains("edge-1"), "{error}");
        assert!(!top.path().join("share").exists());
        make(&own()).unwrap();
        make(&other()).unwrap();
    }

    #[test]
    fn a_clone_has_its_sources_files_and_half_a_one_is_begun_anew() {
        let top = tempfile::tempdir().unwrap();
        let source = top.path().join("source");
        fs::create_dir(&source).unwrap();
        fs::write(source.join("data"), "x").unwrap();
        fs::create_dir_all(top.path().join(".clone.part/half")).unwrap();
        let order = Order { source: Some(source), ..order(top.path().join("clone")) };
        make(&order).unwrap();
        assert_eq!(fs::read_to_string(order.path.join("data")).unwrap(), "x");
        assert!(!order.path.join("half").exists() && !top.path().join(".clone.part").exists());
        let lost = Order { source: Some(top.path().join("none")), ..self::order(top.path().join("other")) };
        assert!(matches!(make(&lost), Err(LocalError::NoSource(_))));
    }

    #[test]
    fn a_full_volume_can_be_copied_and_one_without_a_size_gets_none() {
        assert_eq!(with_slack(0), 0);
        assert_eq!(with_slack(16 << 20), 18 << 20);
        assert_eq!(with_slack(u64::MAX), u64::MAX);
    }

    #[test]
    fn half_a_copy_goes_with_its_volume() {
        let top = tempfile::tempdir().unwrap();
        let volume = top.path().join("clone");
        fs::create_dir_all(top.path().join(".clone.part/half")).unwrap();
        remove(&volume).unwrap();
        assert!(fs::read_dir(top.path()).unwrap().next().is_none());
    }

    #[test]
    fn names_of_any_length_hold_no_volume_up() {
        let top = tempfile::tempdir().unwrap();
        // k3s's provisioner fills a folder where it is.
        let (longest, longer) = (top.path().join("n".repeat(255)), top.path().join("n".repeat(256)));
        fs::create_dir(&longest).unwrap();
        remove(&longest).unwrap();
        remove(&longer).unwrap();
        assert!(!longest.exists());
    }

    #[test]
    fn a_volume_larger_than_the_disk_is_refused() {
        let top = tempfile::tempdir().unwrap();
        let order = Order { bytes: u64::MAX, ..order(top.path().join("large")) };
        assert!(matches!(make(&order), Err(LocalError::TooLarge { .. })));
    }

    #[test]
    fn removal_follows_no_link_and_spares_the_system() {
        let top = tempfile::tempdir().unwrap();
        let (volume, outside) = (top.path().join("volume"), top.path().join("outside"));
        for folder in [&volume, &outside] {
            fs::create_dir(folder).unwrap();
        }
        fs::write(outside.join("kept"), "x").unwrap();
        std::os::unix::fs::symlink(&outside, volume.join("link")).unwrap();
        std::os::unix::fs::symlink(&outside, top.path().join("alias")).unwrap();
        remove(&volume).unwrap();
        assert!(remove(&top.path().join("alias")).is_err());
        assert!(!volume.exists() && outside.join("kept").exists());
        assert!(matches!(remove(Path::new("/proc/sys")), Err(LocalError::System(_))));
        remove(Path::new("/proc/no-such-volume")).unwrap();
    }

    #[test]
    fn a_link_into_the_system_leads_to_no_new_volume_that_could_not_be_removed() {
        let top = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/proc", top.path().join("volumes")).unwrap();
        let order = order(top.path().join("volumes/no-such-volume"));
        assert!(matches!(make(&order), Err(LocalError::System(_))));
        assert!(!order.path.exists());
    }
}
