//! Mounts images on the host, for image volumes and to read their files.
//!
//! The layers in use are read from the kernel's mount table, so no record can be out of date.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use super::ImageRecord;
use super::digest::Digest;
use super::store::{EMPTY, LayerName, Store};
use crate::mountinfo::{self, Mount};
use crate::overlay;
use crate::selinux;
use crate::tenant_files::{self, Confine};
use nix::mount::{MsFlags, mount as mount_at};
use nix::sched::{CloneFlags, unshare};
use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

/// The directories of the image's layers, topmost first. The caller can build any record, so its digests are parsed again.
pub(super) fn layer_names(image: &ImageRecord) -> io::Result<Vec<LayerName>> {
    let diff_ids = Digest::parse_all(&image.diff_ids).map_err(io::Error::other)?;
    Ok(LayerName::of_image(&diff_ids))
}

/// Mounts the image on an existing directory.
pub(super) fn mount(store: &Arc<Store>, image: &ImageRecord, at: &Path) -> io::Result<()> {
    let names = layer_names(image)?;
    let _lease = Store::lease(store, &names);
    let layers: Vec<String> = names.iter().map(LayerName::to_string).collect();
    // Pods share the files, which would otherwise have the SELinux label of the store.
    let context = selinux::mount_option(selinux::policy().map(selinux::Policy::shared_file_label).as_deref());
    let options = options(&layers).map(|options| options + &context);
    if options.as_ref().is_some_and(|options| options.len() > overlay::MAX_OPTIONS_BYTES) {
        let (count, limit) = (layers.len(), if context.is_empty() { "145" } else { "about 143 with SELinux" });
        let message = format!("the image has {count} layers; this use of an image allows at most {limit}");
        return Err(io::Error::other(message));
    }
    let snapshots = store.snapshots_dir();
    let mark = mount_source(&snapshots)?;
    let at = at.to_owned();
    // The mount options must fit in one page, so lower directories are relative to the snapshots directory. That needs
    // a thread with its own working directory.
    let work = move || -> io::Result<()> {
        unshare(CloneFlags::CLONE_FS)?;
        std::env::set_current_dir(&snapshots)?;
        let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOEXEC | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        match options {
            Some(options) => mount_at(Some(mark.as_str()), &at, Some("overlay"), flags, Some(options.as_str()))?,
            None => mount_at(Some("tmpfs"), &at, Some("tmpfs"), flags, Some(format!("mode=0755{context}").as_str()))?,
        }
        Ok(())
    };
    let thread = std::thread::Builder::new().name("image".into()).spawn(work)?;
    thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread that mounts an image failed")))
}

/// Calls `read` with the image's root directory, in a thread that has the image mounted. The directory must not be used
/// later: on a detached mount, a confined lookup of `/..` fails with `EAGAIN` on every retry.
pub(super) fn with_root<T: Send>(
    store: &Arc<Store>,
    image: &ImageRecord,
    read: impl FnOnce(&File) -> T + Send,
) -> io::Result<T> {
    // Any permanent directory will do, because no other thread sees the mount.
    let at = store.ingest_dir();
    overlay::in_private_mounts(|| {
        mount(store, image, &at)?;
        let root = tenant_files::open_host_dir(&at)?;
        Ok(read(&root))
    })
}

pub(super) fn open_dir(root: &File, path: &Path) -> io::Result<File> {
    tenant_files::open_dir(root, path, Confine::InRoot)
}

/// An overlay without an upper layer needs at least two lower layers. `None` if the image has no files.
fn options(layers: &[String]) -> Option<String> {
    let mut dirs: Vec<String> =
        layers.iter().filter(|layer| *layer != EMPTY).map(|layer| format!("{layer}/fs")).collect();
    if dirs.len() == 1 {
        dirs.push(format!("{EMPTY}/fs"));
    }
    (!dirs.is_empty()).then(|| format!("lowerdir={}", dirs.join(":")))
}

/// The source name that marks this store's mounts. Other stores on the host have layers with the same names, so it uses
/// the directory's device and inode, which do not depend on the path.
fn mount_source(snapshots: &Path) -> io::Result<String> {
    let dir = fs::metadata(snapshots)?;
    Ok(format!("rk-images-{:x}-{:x}", dir.dev(), dir.ino()))
}

/// The layer directories in `snapshots` that image mounts use. Containers' layers are protected by leases instead.
pub(super) fn mounted(snapshots: &Path) -> io::Result<HashSet<String>> {
    Ok(named_in(&mountinfo::read()?, &mount_source(snapshots)?))
}

fn named_in(table: &[u8], mark: &str) -> HashSet<String> {
    let ours = mountinfo::parse(table).filter(|mount| mount.fs_type == b"overlay" && mount.source == mark.as_bytes());
    let options = ours.flat_map(Mount::super_options).filter_map(|option| std::str::from_utf8(option).ok());
    let dirs = options.flat_map(|option| option.split(['=', ':'])).filter_map(|part| part.strip_suffix("/fs"));
    dirs.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlay_has_at_least_two_layers() {
        let of = |layers: &[&str]| options(&layers.iter().map(|layer| (*layer).to_owned()).collect::<Vec<_>>());
        assert_eq!(of(&["b", "a"]).as_deref(), Some("lowerdir=b/fs:a/fs"));
        assert_eq!(of(&["a"]).as_deref(), Some("lowerdir=a/fs:empty/fs"));
        assert_eq!(of(&[EMPTY]), None);
        let fits = |count| of(&vec!["0123456789abcdef01234567"; count]).unwrap().len() <= overlay::MAX_OPTIONS_BYTES;
        assert!(fits(145) && !fits(146), "the error message states this limit");
    }

    #[test]
    fn finds_mounted_layers_of_own_store_only() {
        let table = "1 0 0:50 / /pods/u/v/1 ro,noexec - overlay rk-images-8-1 ro,lowerdir=abc/fs:def/fs\n\
                     2 0 0:51 / /pods/u/v/2 ro shared:7 - overlay rk-images-8-1 ro,lowerdir+=012/fs,lowerdir+=empty/fs\n\
                     3 0 0:52 / /others/u/v/1 ro,noexec - overlay rk-images-8-12 ro,lowerdir=345/fs:def/fs\n\
                     4 0 0:53 / /c/rootfs rw - overlay overlay rw,lowerdir=678/fs,upperdir=/w/upper\n\
                     5 0 8:1 / /other/fs rw - ext4 /dev/sda1 rw\n";
        let expected = HashSet::from(["abc", "def", "012", "empty"].map(str::to_owned));
        assert_eq!(named_in(table.as_bytes(), "rk-images-8-1"), expected);
    }
}
