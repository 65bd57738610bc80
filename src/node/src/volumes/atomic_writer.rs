//! Writes a volume's files atomically, so that readers see either all old or all new contents.
//!
//! The files are in a hidden directory `..<stamp>`. `..data` is a symlink to it and is swapped by rename, and each
//! visible name is a symlink through `..data`. This is upstream's layout, which programs watch for configuration
//! changes.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use super::payload::Payload;

const DATA: &str = "..data";
const DATA_NEW: &str = "..data_tmp";

/// Makes `target` contain exactly `payload`, and returns whether anything changed. `stamp` names the new directory and
/// must be unique within this volume.
pub(crate) fn write(target: &Path, payload: &Payload, group: Option<u32>, stamp: &str) -> io::Result<bool> {
    let data = target.join(DATA);
    let current = fs::read_link(&data).ok().map(|name| target.join(name));
    if let Some(current) = current.filter(|dir| has_payload(dir, payload)) {
        // A crash may have left the visible links incomplete, or left an extra directory.
        update_links(target, payload, &current)?;
        return Ok(false);
    }
    // With the setgid bit, new directories and links inherit the fsGroup.
    let setgid = if group.is_some() { 0o2000 } else { 0 };
    if group.is_some() {
        chown(target, None, group)?;
        fs::set_permissions(target, fs::Permissions::from_mode(fs::metadata(target)?.mode() & 0o7777 | setgid))?;
    }
    let dir = target.join(format!("..{stamp}"));
    fs::create_dir(&dir)?;
    if let Err(error) = write_files(&dir, payload, group, 0o755 | setgid) {
        // Each retry has a new stamp, so the incomplete directories would pile up.
        runtime::dir_tree::remove(&dir)?;
        return Err(error);
    }

    let new = target.join(DATA_NEW);
    remove_if_there(&new)?;
    symlink(dir.file_name().unwrap_or_default(), &new)?;
    fs::rename(&new, &data)?;
    update_links(target, payload, &dir)?;
    Ok(true)
}

fn write_files(dir: &Path, payload: &Payload, group: Option<u32>, dir_mode: u32) -> io::Result<()> {
    fs::set_permissions(dir, fs::Permissions::from_mode(dir_mode))?;
    for (path, file) in payload {
        let at = dir.join(path);
        if let Some(parent) = at.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::write(&at, &file.content)?;
        // The fsGroup gets read access.
        let mode = if group.is_some() { file.mode | 0o440 } else { file.mode };
        if file.owner.is_some() || group.is_some() {
            chown(&at, file.owner, group)?;
        }
        fs::set_permissions(&at, fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Whether the directory has exactly these files and contents.
fn has_payload(dir: &Path, payload: &Payload) -> bool {
    let Ok(present) = list(dir) else { return false };
    present.len() == payload.len()
        && payload.iter().all(|(path, file)| {
            let at = dir.join(path);
            let owner = || fs::metadata(&at).map(|m| m.uid()).ok();
            fs::read(&at).is_ok_and(|content| content == file.content)
                && file.owner.is_none_or(|wanted| owner() == Some(wanted))
        })
}

/// All files below a directory.
fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    let mut open = vec![dir.to_owned()];
    while let Some(next) = open.pop() {
        for entry in fs::read_dir(&next)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() { open.push(entry.path()) } else { found.push(entry.path()) }
        }
    }
    Ok(found)
}

/// Points the visible links at `current`, and removes everything else.
fn update_links(target: &Path, payload: &Payload, current: &Path) -> io::Result<()> {
    let wanted: BTreeSet<OsString> =
        payload.keys().filter_map(|path| path.split('/').next()).map(OsString::from).collect();
    for entry in fs::read_dir(target)? {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_string_lossy().starts_with("..") {
            if name != DATA && entry.path() != current {
                runtime::dir_tree::remove(&entry.path())?;
            }
        } else if !wanted.contains(&name) && entry.file_type()?.is_symlink() {
            fs::remove_file(entry.path())?;
        }
    }
    for name in wanted {
        let at = target.join(&name);
        if fs::symlink_metadata(&at).is_err() {
            symlink(Path::new(DATA).join(&name), at)?;
        }
    }
    Ok(())
}

fn remove_if_there(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::payload::PayloadFile;
    use super::*;

    fn payload(files: &[(&str, &str)]) -> Payload {
        let file = |content: &str| PayloadFile { content: content.as_bytes().to_vec(), mode: 0o640, owner: None };
        files.iter().map(|(path, content)| ((*path).to_owned(), file(content))).collect()
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut all: Vec<_> =
            fs::read_dir(dir).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
        all.retain(|n| !n.starts_with(".."));
        all.sort();
        all
    }

    #[test]
    fn update_replaces_all_files_and_removes_old_ones() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path();
        assert!(write(at, &payload(&[("a", "1"), ("d/b", "2")]), None, "1").unwrap());
        assert_eq!(names(at), ["a", "d"]);
        assert_eq!(fs::read_to_string(at.join("d/b")).unwrap(), "2");
        assert_eq!(fs::metadata(at.join("a")).unwrap().mode() & 0o777, 0o640);
        assert!(!write(at, &payload(&[("a", "1"), ("d/b", "2")]), None, "2").unwrap(), "nothing changed");
        assert!(write(at, &payload(&[("a", "9"), ("c", "3")]), None, "3").unwrap());
        assert_eq!(names(at), ["a", "c"]);
        assert_eq!(fs::read_to_string(at.join("a")).unwrap(), "9");
        assert_eq!(fs::read_link(at.join("..data")).unwrap(), Path::new("..3"));
        assert!(!at.join("..1").exists());
    }

    #[test]
    fn directories_belong_to_the_fs_group() {
        let dir = tempfile::tempdir().unwrap();
        // Only root can choose another group.
        let group = fs::metadata(dir.path()).unwrap().gid() + u32::from(nix::unistd::geteuid().is_root());
        write(dir.path(), &payload(&[("d/b", "2")]), Some(group), "1").unwrap();
        for path in [".", "..data", "d"] {
            let metadata = fs::metadata(dir.path().join(path)).unwrap();
            assert_eq!((metadata.gid(), metadata.mode() & 0o2000), (group, 0o2000), "{path}");
        }
    }

    #[test]
    fn recovers_links_and_removes_leftovers_after_a_crash() {
        let dir = tempfile::tempdir().unwrap();
        let files = payload(&[("a", "1")]);
        write(dir.path(), &files, None, "1").unwrap();
        for left in ["..0", "..2"] {
            fs::create_dir(dir.path().join(left)).unwrap();
            fs::write(dir.path().join(left).join("secret"), "").unwrap();
        }
        fs::remove_file(dir.path().join("a")).unwrap();
        assert!(!write(dir.path(), &files, None, "3").unwrap());
        assert_eq!(names(dir.path()), ["a"]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3, "the name, ..data and ..1");
    }

    #[test]
    fn failed_write_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        let too_long = "x".repeat(256);

        for invalid_path in ["a/below-a-file", too_long.as_str()] {
            write(dir.path(), &payload(&[("a", "1"), (invalid_path, "2")]), None, "1").unwrap_err();
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "{invalid_path}");
        }
    }
}
