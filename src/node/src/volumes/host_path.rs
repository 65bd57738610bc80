//! hostPath volumes, and the checks that their `type` requires.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::HostPathVolumeSource;

use super::volume_plugins::VolumeTarget;
use super::{MountedVolume, VolumeError, hung_io, io_error};

#[derive(Debug, thiserror::Error)]
pub(crate) enum HostPathError {
    #[error("hostPath type check failed: {path} is not a {wanted}")]
    Mismatch { path: String, wanted: &'static str },
    #[error("unknown hostPath type {0:?}")]
    UnknownType(String),
    #[error("cannot create {path}")]
    Create { path: String, source: io::Error },
}

/// The path itself is the volume. It may be on an unresponsive file server.
pub(super) async fn set_up(source: &HostPathVolumeSource, target: &VolumeTarget) -> Result<MountedVolume, VolumeError> {
    let path = PathBuf::from(&source.path);
    let (looked, kind) = (path.clone(), source.type_.clone().unwrap_or_default());
    hung_io::run(&target.operation_key("look"), hung_io::STAT_TIMEOUT, move || check(&looked, &kind))
        .await
        .map_err(io_error(&path))??;
    Ok(MountedVolume::at(path))
}

/// Checks the path, and creates it if the type says so. Without a type, a missing path is created as a directory.
fn check(path: &Path, kind: &str) -> Result<(), HostPathError> {
    let meta = fs::metadata(path).ok();
    let text = || path.display().to_string();
    let need = |holds: bool, wanted| if holds { Ok(()) } else { Err(HostPathError::Mismatch { path: text(), wanted }) };
    let is = |test: fn(&fs::Metadata) -> bool| meta.as_ref().is_some_and(test);
    let make = |result: io::Result<()>| result.map_err(|source| HostPathError::Create { path: text(), source });
    match kind {
        "" if meta.is_some() => Ok(()),
        "" => make(fs::create_dir_all(path)),
        "DirectoryOrCreate" if meta.is_none() => {
            make(fs::create_dir_all(path).and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o755))))
        }
        "DirectoryOrCreate" | "Directory" => need(is(fs::Metadata::is_dir), "directory"),
        "FileOrCreate" if meta.is_none() => make(make_file(path)),
        "FileOrCreate" | "File" => need(is(fs::Metadata::is_file), "file"),
        "Socket" => need(is(|m| m.file_type().is_socket()), "socket"),
        "CharDevice" => need(is(|m| m.file_type().is_char_device()), "character device"),
        "BlockDevice" => need(is(|m| m.file_type().is_block_device()), "block device"),
        other => Err(HostPathError::UnknownType(other.to_owned())),
    }
}

/// Creates an empty file. If another pod has just created it, its contents are preserved.
fn make_file(path: &Path) -> io::Result<()> {
    match fs::OpenOptions::new().write(true).create_new(true).open(path) {
        Ok(file) => file.set_permissions(fs::Permissions::from_mode(0o644)),
        // A symlink may point to a file that does not exist yet.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::OpenOptions::new().append(true).create(true).mode(0o644).open(path).map(drop)
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_checked_and_created() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        check(&at("d"), "DirectoryOrCreate").unwrap();
        check(&at("f"), "FileOrCreate").unwrap();
        check(&at("any/deep"), "").unwrap();
        check(&at("d"), "Directory").unwrap();
        check(&at("f"), "File").unwrap();
        check(Path::new("/dev/null"), "CharDevice").unwrap();
        let error = check(&at("f"), "Directory").unwrap_err().to_string();
        assert!(error.starts_with("hostPath type check failed: ") && error.ends_with("is not a directory"));
        assert!(check(&at("none"), "File").is_err());
        assert!(check(&at("d"), "Socket").is_err());
    }

    #[test]
    fn file_created_concurrently_keeps_its_contents() {
        let folder = tempfile::tempdir().unwrap();
        let (file, link) = (folder.path().join("file"), folder.path().join("link"));
        make_file(&file).unwrap();
        fs::write(&file, "kept").unwrap();
        make_file(&file).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "kept");
        std::os::unix::fs::symlink("other", &link).unwrap();
        check(&link, "FileOrCreate").unwrap();
        assert!(folder.path().join("other").is_file());
    }
}
