//! Creates ext4 file systems that every supported host can check, mount and resize, because a replicated volume moves
//! between hosts. The oldest ones have e2fsprogs 1.45 and Linux 5.10. All calls block.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use super::block;

const FEATURES: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,sparse_super,\
                        large_file,huge_file,dir_nlink,extra_isize,metadata_csum";

/// A feature flag of the superblock.
struct Feature {
    /// The position of its field on the device.
    offset: u64,
    mask: u32,
}

const ORPHAN_FILE: Feature = Feature { offset: 0x45c, mask: 0x1000 };
const NEEDS_RECOVERY: Feature = Feature { offset: 0x460, mask: 0x4 };

impl Feature {
    fn is_set(&self, device: &Path) -> io::Result<bool> {
        let mut field = [0; 4];
        File::open(device)?.read_exact_at(&mut field, self.offset)?;
        Ok(u32::from_le_bytes(field) & self.mask != 0)
    }
}

/// Whether the file system was not unmounted cleanly, so that its journal must be replayed.
pub(super) fn needs_recovery(device: &Path) -> io::Result<bool> {
    NEEDS_RECOVERY.is_set(device)
}

/// Whether this output of e2fsck or resize2fs says that the tool is older than the file system.
pub(super) fn is_tool_too_old(output: &str) -> bool {
    output.contains("has unsupported") && output.contains("feature(s)")
}

/// Formats the device of a replica. Its files were created with zeros, and only an earlier attempt has written to them.
pub(super) fn format(device: &Path) -> io::Result<()> {
    let mkfs = |extended: &str| {
        let extended = format!("nodiscard,lazy_itable_init=1,{extended}");
        run("mkfs.ext4", &["-q", "-F", "-m0", "-b4096", "-I256", "-O", FEATURES, "-E", &extended], device, 0)
    };

    // The journal of an earlier attempt must not be replayed.
    if !block::is_blank(device)? {
        return mkfs("lazy_journal_init=0");
    }

    // The first option also skips the inode tables, but needs e2fsprogs 1.47.
    mkfs("assume_storage_prezeroed=1").or_else(|_| mkfs("lazy_journal_init=1"))
}

/// Removes `orphan_file`, which a volume of an earlier release can have, from an unmounted file system. e2fsprogs before
/// 1.47 refuse that feature, and Linux before 5.15 cannot mount it after a failover.
pub(super) fn remove_orphan_file(device: &Path) -> io::Result<()> {
    const ERRORS_CORRECTED: i32 = 1;
    if !ORPHAN_FILE.is_set(device)? {
        return Ok(());
    }

    run("e2fsck", &["-p"], device, ERRORS_CORRECTED)?;
    run("tune2fs", &["-O", "^orphan_file"], device, 0)
}

fn run(tool: &str, options: &[&str], device: &Path, max_exit_code: i32) -> io::Result<()> {
    // Without its configuration file, mke2fs uses its built-in defaults.
    let output = Command::new(tool).env("MKE2FS_CONFIG", "/nonexistent").args(options).arg(device).output();
    let output = output.map_err(|error| io::Error::new(error.kind(), format!("cannot run {tool}: {error}")))?;
    if output.status.code().is_some_and(|code| code <= max_exit_code) {
        return Ok(());
    }

    let text = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{tool} {} failed: {}", device.display(), text.trim())))
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;

    use tempfile::NamedTempFile;

    use super::*;

    /// A formatted image. `None` without e2fsprogs.
    pub(in crate::volumes) fn image() -> Option<NamedTempFile> {
        let image = NamedTempFile::new().unwrap();
        image.as_file().set_len(16 << 20).unwrap();
        match format(image.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            formatted => Some(formatted.map(|()| image).unwrap()),
        }
    }

    fn assert_portable(image: &Path) {
        let listing = Command::new("tune2fs").env("LC_ALL", "C").arg("-l").arg(image).output().unwrap();
        let listing = String::from_utf8(listing.stdout).unwrap();
        let field = |name| listing.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim();
        let features: BTreeSet<_> = field("Filesystem features:").split(' ').collect();

        assert_eq!(features, FEATURES.split(',').skip(1).collect::<BTreeSet<_>>());
        assert_eq!([field("Block size:"), field("Inode size:")], ["4096", "256"]);
        run("e2fsck", &["-fn"], image, 0).unwrap();
    }

    #[test]
    fn new_and_existing_volumes_get_the_pinned_features() {
        let Some(image) = image() else { return skip::because!("no mkfs.ext4 on the PATH") };
        assert_portable(image.path());

        format(image.path()).unwrap();
        assert_portable(image.path());

        if run("tune2fs", &["-O", "orphan_file"], image.path(), 0).is_err() {
            return skip::because!("e2fsprogs is older than 1.47");
        }
        remove_orphan_file(image.path()).unwrap();
        assert_portable(image.path());
    }
}
