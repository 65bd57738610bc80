//! Keeps the files of another node from giving privileges to the users of the receiving host.
//!
//! A move or restore copies devices, setuid files and file capabilities, because applications have them in their volumes.
//! In a pod, the device cgroup and the container's capabilities confine them. Nothing confines a user of the host, so
//! those of another node may only go into a directory that such a user cannot reach. A node gets its own files back as
//! they were.
//!
//! `trusted.*` attributes are always copied. A container engine in a pod needs them for its overlay layers, and only a
//! process with CAP_SYS_ADMIN can read them.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::entry::{Entry, Kind};

/// Whether `dir` or one of its ancestors can be searched only by rk's own user.
pub(crate) fn is_private(dir: &Path) -> io::Result<bool> {
    let own = nix::unistd::geteuid().as_raw();
    // With an ACL, the group bits limit all named users and groups.
    let is_closed = |dir: &Path| dir.metadata().is_ok_and(|found| found.uid() == own && found.mode() & 0o011 == 0);
    Ok(dir.canonicalize()?.ancestors().any(is_closed))
}

/// Fails for an entry that gives privileges to whoever opens or runs it. `parent` holds the volume, and is not private.
pub(crate) fn reject(entry: &Entry, parent: &Path) -> io::Result<()> {
    let has_capabilities = || entry.xattrs.iter().any(|(name, _)| name == "security.capability");
    let what = match entry.kind {
        Kind::CharDevice(_) | Kind::BlockDevice(_) => "is a device",
        Kind::File if entry.mode & 0o6000 != 0 => "is a setuid or setgid file",
        Kind::File if has_capabilities() => "has file capabilities",
        _ => return Ok(()),
    };
    Err(io::Error::other(format!(
        "{:?} {what}, and other users of this host can reach {}: give that directory to root with mode 0700, or choose \
         another --storage-path for a move",
        entry.path,
        parent.display()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{list, request, serve, work_dir};
    use crate::{Operation, Request, Writer};
    use std::fs::{Permissions, set_permissions};
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::net::UnixStream;

    /// Sends one entry into a directory with this mode, and returns the entry that arrived.
    fn receive(operation: Operation, mode: u32, change: impl FnOnce(Entry) -> Entry) -> io::Result<Entry> {
        receive_from(Writer::new, operation, mode, false, change)
    }

    /// With `in_place`, that directory is the volume itself.
    fn receive_from(
        start: fn(UnixStream, &Request) -> io::Result<Writer>,
        operation: Operation,
        mode: u32,
        in_place: bool,
        change: impl FnOnce(Entry) -> Entry,
    ) -> io::Result<Entry> {
        // The parents of the usual temporary directory may be private.
        let top = tempfile::tempdir_in("/tmp").unwrap();
        set_permissions(top.path(), Permissions::from_mode(mode)).unwrap();
        let (root, work) = (list(top.path()).remove(0), work_dir(top.path()));
        let path = work.path.clone();
        let volume = if in_place { top.path().to_owned() } else { top.path().join("volume") };
        let connection = serve(move |session| {
            let totals = session.receive_files(&work, &Request { path: volume, ..request(operation) })?;
            session.reply(&totals)
        });
        let mut writer = start(connection, &request(operation))?;
        writer.add(&root, &mut io::empty())?;
        let file = Entry { path: "file".into(), kind: Kind::File, links: 1, mode: 0o755, ..root };
        writer.add(&change(file), &mut io::empty())?;
        writer.commit()?;
        Ok(list(&path).remove(1))
    }

    #[test]
    fn a_restore_puts_privileged_files_of_another_node_only_into_a_private_directory() {
        let restore = |mode, in_place| {
            receive_from(Writer::foreign, Operation::Write, mode, in_place, |file| Entry { mode: 0o4755, ..file })
        };
        assert_eq!(restore(0o700, false).unwrap().mode, 0o4755);
        for error in [restore(0o755, false), restore(0o700, true)].map(Result::unwrap_err) {
            assert!(error.to_string().contains("other users of this host"), "{error}");
        }
    }

    #[test]
    fn a_move_puts_privileged_files_only_into_a_private_directory() {
        let setuid = |file| Entry { mode: 0o4755, ..file };
        assert_eq!(receive(Operation::Import, 0o700, setuid).unwrap().mode, 0o4755);
        assert_eq!(receive(Operation::Write, 0o755, setuid).unwrap().mode, 0o4755);
        receive(Operation::Import, 0o755, |file| Entry { kind: Kind::Directory, mode: 0o2775, ..file }).unwrap();
        let privileged: [fn(Entry) -> Entry; 4] = [
            setuid,
            |file| Entry { mode: 0o2755, ..file },
            |file| Entry { kind: Kind::CharDevice(0x103), ..file },
            |file| Entry { xattrs: vec![("security.capability".into(), Vec::new())], ..file },
        ];
        for change in privileged {
            let error = receive(Operation::Import, 0o711, change).unwrap_err();
            assert!(error.to_string().contains("other users of this host"), "{error}");
        }
    }
}
