//! Block device volumes. They are passed through for `volumeDevices`, and otherwise mounted, after formatting if the
//! device is blank.
//!
//! A device counts as blank only if its beginning and its end contain nothing but zeros. Any other contents are
//! preserved.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use k8s_openapi::api::core::v1::LocalVolumeSource;
use nix::mount::mount;

use super::mount_options::{self, MountOptions};
use super::volume_plugins::VolumeTarget;
use super::{MountedVolume, UsageSource, VolumeError, create_dir, ext4, fs_group, hung_io, io_error, mountinfo};

const DEFAULT_FS_TYPE: &str = "ext4";
/// The number of bytes at each end that are checked for existing data.
const BLANK_CHECK_BYTES: u64 = 1 << 20;
/// Creating or checking a large file system is slow.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, thiserror::Error)]
pub(crate) enum BlockError {
    #[error("{} is not a block device", path.display())]
    NoDevice { path: PathBuf },
    #[error("{} is neither a directory nor a block device", path.display())]
    NoVolume { path: PathBuf },
    #[error("{} contains a {found} file system, not {wanted}: set fsType to match, or wipe the device", device.display())]
    WrongFsType { device: PathBuf, found: &'static str, wanted: String },
    #[error("cannot mount {} as {kind}: this node's kernel does not support that file system type on block devices", device.display())]
    UnsupportedFsType { device: PathBuf, kind: String },
    #[error("{} is blank, and is not formatted because the volume is read-only", device.display())]
    Blank { device: PathBuf },
    #[error("{} requires {tool}, which is not installed on this node", device.display())]
    NoTool { device: PathBuf, tool: String },
    #[error("{tool} {} failed: {text}", device.display())]
    Tool { device: PathBuf, tool: String, text: String },
    #[error(
        "this node's resize2fs is too old for the file system on {}: upgrade e2fsprogs, or run the pod once on the node \
         that formatted the volume",
        device.display()
    )]
    OldResizeTool { device: PathBuf },
    #[error("{} has been expanded, but rk does not support resizing its file system", device.display())]
    NotResizable { device: PathBuf },
    #[error("cannot mount {} as {kind}", device.display())]
    Mount { device: PathBuf, kind: String, source: io::Error },
    #[error("{}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// A `local` PersistentVolume: a directory or a block device.
pub(super) async fn local(source: &LocalVolumeSource, volume: &VolumeTarget) -> Result<MountedVolume, VolumeError> {
    let path = PathBuf::from(&source.path);
    let dir = volume.dir("local-volume");
    let looked = path.clone();
    let found = hung_io::run(&volume.operation_key("look"), hung_io::STAT_TIMEOUT, move || fs::metadata(looked))
        .await
        .and_then(|found| found);
    let kind = found.map_err(io_error(&path))?.file_type();
    if kind.is_block_device() {
        return device(&path, source.fs_type.as_deref(), false, dir, volume).await;
    }
    if volume.block {
        return Err(BlockError::NoDevice { path }.into());
    }
    if !kind.is_dir() {
        return Err(BlockError::NoVolume { path }.into());
    }
    fs_group::apply(&path, volume).await?;
    Ok(MountedVolume { usage_source: UsageSource::FileSystem, ..MountedVolume::at(path) })
}

/// Sets up a device as a volume: raw, or mounted at `dir`. `read_only` means that the device itself must not be
/// written.
pub(super) async fn device(
    device: &Path,
    fs_type: Option<&str>,
    read_only: bool,
    dir: PathBuf,
    volume: &VolumeTarget,
) -> Result<MountedVolume, VolumeError> {
    if volume.block {
        return Ok(MountedVolume { block: true, ..MountedVolume::at(device.to_owned()) });
    }
    create_dir(&dir, 0o750).map_err(io_error(&dir))?;
    let job = MountJob {
        device: device.to_owned(),
        directory: dir.clone(),
        fs_type: fs_type.filter(|kind| !kind.is_empty()).map(str::to_owned),
        // Another pod on this node may write to a claim that this pod only reads, so only the container's mount is
        // read-only.
        options: mount_options::parse(&volume.options, read_only),
    };
    hung_io::run(&dir, MOUNT_TIMEOUT, move || job.run()).await.map_err(io_error(&dir))??;
    if !read_only {
        fs_group::apply(&dir, volume).await?;
    }
    Ok(MountedVolume { usage_source: UsageSource::FileSystem, ..MountedVolume::at(dir) })
}

/// Resizes the file system at `dir` to fill its device. A directory volume needs no resize.
pub(super) async fn expand(device: &Path, dir: &Path) -> Result<(), VolumeError> {
    if device == dir {
        return Ok(());
    }
    let (on, mounted) = (device.to_owned(), dir.to_owned());
    hung_io::run(dir, MOUNT_TIMEOUT, move || resize_file_system(&on, &mounted)).await.map_err(io_error(dir))??;
    Ok(())
}

pub(super) fn resize_file_system(device: &Path, dir: &Path) -> Result<(), BlockError> {
    let content = probe_device(device).map_err(|source| BlockError::Io { path: device.to_owned(), source })?;
    let Some((tool, options, by_mount)) = resize_tool(&content) else {
        return Err(BlockError::NotResizable { device: device.to_owned() });
    };
    match run_tool(device, tool, options, if by_mount { dir } else { device })? {
        (Some(0), _) => Ok(()),
        (_, text) if ext4::is_tool_too_old(&text) => Err(BlockError::OldResizeTool { device: device.to_owned() }),
        (_, text) => Err(BlockError::Tool { device: device.to_owned(), tool: tool.to_owned(), text }),
    }
}

/// The tool that resizes a mounted file system, its options, and whether it takes the mount point instead of the
/// device.
fn resize_tool(content: &DeviceContent) -> Option<(&'static str, &'static [&'static str], bool)> {
    match content {
        DeviceContent::Known("ext4") => Some(("resize2fs", &[], false)),
        DeviceContent::Known("xfs") => Some(("xfs_growfs", &["-d"], true)),
        DeviceContent::Known("btrfs") => Some(("btrfs", &["filesystem", "resize", "max"], true)),
        _ => None,
    }
}

/// Runs a host tool on `target`, and returns its exit code and output. `device` is for error messages.
fn run_tool(device: &Path, tool: &str, options: &[&str], target: &Path) -> Result<(Option<i32>, String), BlockError> {
    let output = Command::new(tool).env("LC_ALL", "C").args(options).arg(target).output().map_err(|source| {
        let (device, tool) = (device.to_owned(), tool.to_owned());
        match source.kind() {
            io::ErrorKind::NotFound => BlockError::NoTool { device, tool },
            _ => BlockError::Io { path: tool.into(), source },
        }
    })?;
    let text_bytes = if output.stderr.is_empty() { &output.stdout } else { &output.stderr };
    Ok((output.status.code(), String::from_utf8_lossy(text_bytes).trim().to_owned()))
}

/// The contents of a device.
#[derive(Debug, PartialEq, Eq)]
enum DeviceContent {
    Blank,
    Known(&'static str),
    Unknown,
}

struct MountJob {
    device: PathBuf,
    directory: PathBuf,
    fs_type: Option<String>,
    options: MountOptions,
}

impl MountJob {
    fn run(&self) -> Result<(), BlockError> {
        let io = |source| BlockError::Io { path: self.device.clone(), source };
        if mountinfo::is_listed(&self.directory).map_err(io)? {
            return Ok(());
        }
        let content = probe_device(&self.device).map_err(io)?;
        let kind = self.kind(&content)?;
        self.check_block_fs_type(&kind)?;
        let read_only = self.options.flags.contains(nix::mount::MsFlags::MS_RDONLY);
        match content {
            DeviceContent::Blank if read_only => return Err(BlockError::Blank { device: self.device.clone() }),
            DeviceContent::Blank => self.format(&kind)?,
            _ if read_only || self.is_mounted_elsewhere().map_err(io)? => {}
            _ => self.check(&kind)?,
        }
        let data = self.options.data.join(",");
        let mounted = mount(
            Some(self.device.as_path()),
            self.directory.as_path(),
            Some(kind.as_str()),
            self.options.flags,
            Some(data.as_str()),
        );
        mounted.map_err(|errno| BlockError::Mount { device: self.device.clone(), kind, source: errno.into() })
    }

    /// The file system type to mount: the requested one, unless the device has another.
    fn kind(&self, content: &DeviceContent) -> Result<String, BlockError> {
        match (content, &self.fs_type) {
            (DeviceContent::Known(found), Some(wanted)) if !is_same(found, wanted) => {
                Err(BlockError::WrongFsType { device: self.device.clone(), found, wanted: wanted.clone() })
            }
            (_, Some(wanted)) => Ok(wanted.clone()),
            (DeviceContent::Known(found), None) => Ok((*found).to_owned()),
            _ => Ok(DEFAULT_FS_TYPE.to_owned()),
        }
    }

    /// Rejects virtual file system types. A pod can specify the type itself, and `proc` would expose the host.
    fn check_block_fs_type(&self, kind: &str) -> Result<(), BlockError> {
        match runtime::filesystem_needs_device(kind) {
            Ok(true) => Ok(()),
            Ok(false) => Err(BlockError::UnsupportedFsType { device: self.device.clone(), kind: kind.to_owned() }),
            Err(source) => Err(BlockError::Io { path: "/proc/filesystems".into(), source }),
        }
    }

    fn is_mounted_elsewhere(&self) -> io::Result<bool> {
        mountinfo::is_device_mounted(fs::metadata(&self.device)?.rdev())
    }

    fn format(&self, kind: &str) -> Result<(), BlockError> {
        // As upstream does, reserve no blocks for root.
        let options: &[&str] = if kind.starts_with("ext") { &["-F", "-m0"] } else { &[] };
        tracing::info!(device = %self.device.display(), kind, "formatting a blank device");
        let tool = format!("mkfs.{kind}");
        match self.tool(&tool, options)? {
            (Some(0), _) => Ok(()),
            (_, text) => Err(BlockError::Tool { device: self.device.clone(), tool, text }),
        }
    }

    /// Runs fsck to repair damage from a power failure, for file systems that the kernel does not repair itself.
    fn check(&self, kind: &str) -> Result<(), BlockError> {
        const LEFT_UNCORRECTED: i32 = 4;
        if !kind.starts_with("ext") {
            return Ok(());
        }
        let tool = format!("fsck.{kind}");
        match self.tool(&tool, &["-p"]) {
            // The kernel replays the journal, and refuses features that it does not support.
            Ok((_, text)) if ext4::is_tool_too_old(&text) => {
                tracing::warn!(device = %self.device.display(), "e2fsck is too old for the file system; skipping the check");
                Ok(())
            }
            Ok((Some(code), text)) if code & LEFT_UNCORRECTED != 0 => {
                Err(BlockError::Tool { device: self.device.clone(), tool, text })
            }
            Ok(_) | Err(BlockError::NoTool { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn tool(&self, tool: &str, options: &[&str]) -> Result<(Option<i32>, String), BlockError> {
        run_tool(&self.device, tool, options, &self.device)
    }
}

/// The ext versions differ only in features, which the kernel detects.
fn is_same(found: &str, wanted: &str) -> bool {
    found == wanted || (found.starts_with("ext") && wanted.starts_with("ext"))
}

pub(super) fn is_blank(device: &Path) -> io::Result<bool> {
    Ok(probe_device(device)? == DeviceContent::Blank)
}

fn probe_device(device: &Path) -> io::Result<DeviceContent> {
    let mut file = File::open(device)?;
    let mut head = Vec::new();
    file.by_ref().take(BLANK_CHECK_BYTES).read_to_end(&mut head)?;
    let size = file.seek(SeekFrom::End(0))?;
    file.seek(SeekFrom::Start(size.saturating_sub(BLANK_CHECK_BYTES)))?;
    let mut tail = Vec::new();
    file.take(BLANK_CHECK_BYTES).read_to_end(&mut tail)?;
    Ok(content(&head, &tail))
}

fn content(head: &[u8], tail: &[u8]) -> DeviceContent {
    const SIGNATURES: &[(usize, &[u8], &str)] =
        &[(0x438, &[0x53, 0xef], "ext4"), (0, b"XFSB", "xfs"), (0x1_0040, b"_BHRfS_M", "btrfs")];
    let has = |at: usize, sign: &[u8]| head.get(at..at + sign.len()) == Some(sign);
    match SIGNATURES.iter().find(|(at, sign, _)| has(*at, sign)) {
        Some((_, _, name)) => DeviceContent::Known(name),
        None if head.iter().chain(tail).all(|byte| *byte == 0) => DeviceContent::Blank,
        None => DeviceContent::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_empty_device_is_blank() {
        let zeros = vec![0; 1 << 17];
        let with = |at: usize, sign: &[u8]| {
            let mut head = zeros.clone();
            head[at..at + sign.len()].copy_from_slice(sign);
            content(&head, &zeros)
        };
        assert_eq!(content(&zeros, &zeros), DeviceContent::Blank);
        assert_eq!(with(0x438, &[0x53, 0xef]), DeviceContent::Known("ext4"));
        assert_eq!(with(0, b"XFSB"), DeviceContent::Known("xfs"));
        assert_eq!(with(510, &[0x55, 0xaa]), DeviceContent::Unknown, "a partition table is something");
        assert_eq!(content(&zeros, b"RAID"), DeviceContent::Unknown, "so is what lies at the end");
    }

    #[tokio::test]
    async fn file_system_is_resized_by_its_tool_and_directory_needs_none() {
        let tool = |content: DeviceContent| resize_tool(&content).map(|(tool, _, by_mount)| (tool, by_mount));
        assert_eq!(tool(DeviceContent::Known("ext4")), Some(("resize2fs", false)));
        assert_eq!(tool(DeviceContent::Known("xfs")), Some(("xfs_growfs", true)));
        assert_eq!(tool(DeviceContent::Unknown), None);
        let dir = Path::new("/no/such/folder");
        expand(dir, dir).await.unwrap();
        assert!(expand(Path::new("/no/such/device"), dir).await.is_err());
    }

    #[test]
    fn device_with_another_file_system_is_not_formatted() {
        let job = |fs_type: Option<&str>| MountJob {
            device: "/dev/x".into(),
            directory: "/mnt".into(),
            fs_type: fs_type.map(str::to_owned),
            options: mount_options::parse(&[], false),
        };
        assert!(matches!(job(Some("ext4")).kind(&DeviceContent::Known("xfs")), Err(BlockError::WrongFsType { .. })));
        assert_eq!(job(Some("ext3")).kind(&DeviceContent::Known("ext4")).unwrap(), "ext3");
        assert_eq!(job(None).kind(&DeviceContent::Known("xfs")).unwrap(), "xfs");
        assert_eq!(job(None).kind(&DeviceContent::Blank).unwrap(), "ext4");
        let machine = job(Some("proc")).check_block_fs_type("proc").unwrap_err();
        assert!(matches!(machine, BlockError::UnsupportedFsType { .. }), "{machine}");
    }

    #[test]
    fn a_feature_that_e2fsck_does_not_know_does_not_prevent_the_mount() {
        let Some(image) = ext4::tests::image() else { return skip::because!("no mkfs.ext4 on the PATH") };
        let device = image.path();
        run_tool(device, "debugfs", &["-w", "-R", "feature FEATURE_C30"], device).unwrap();
        let options = mount_options::parse(&[], false);
        let job = MountJob { device: device.to_owned(), directory: "/mnt".into(), fs_type: None, options };

        job.check("ext4").unwrap();
        assert!(matches!(resize_file_system(device, device), Err(BlockError::OldResizeTool { .. })));
    }
}
