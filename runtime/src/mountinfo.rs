//! Reads the kernel's mount table, which has the format of proc_pid_mountinfo(5).
//!
//! The table is parsed as bytes, not as UTF-8, because it contains names that pods have chosen.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// One line of the table. The fields still contain the kernel's escapes.
#[derive(Clone, Copy, Debug)]
pub struct Mount<'a> {
    pub id: &'a [u8],
    /// The device number, as `MAJOR:MINOR`.
    pub device: &'a [u8],
    point: &'a [u8],
    options: &'a [u8],
    /// Whether the mount has shared propagation.
    pub is_shared: bool,
    pub fs_type: &'a [u8],
    /// The source can be empty.
    pub(crate) source: &'a [u8],
    super_options: &'a [u8],
}

impl<'a> Mount<'a> {
    fn parse(mut line: &'a [u8]) -> Option<Self> {
        let id = take_field(&mut line)?;
        let _parent_id = take_field(&mut line)?;
        let device = take_field(&mut line)?;
        // Only this path can end in `//deleted`. Such a mount is still in place, so it counts like any other.
        let _root = take_field(&mut line)?;
        let point = take_field(&mut line)?;
        let options = take_field(&mut line)?;

        let mut is_shared = false;
        loop {
            match take_field(&mut line)? {
                b"-" => break,
                optional => is_shared |= optional.starts_with(b"shared:"),
            }
        }

        let fs_type = take_field(&mut line)?;
        let source = take_field(&mut line)?;

        Some(Self { id, device, point, options, is_shared, fs_type, source, super_options: line })
    }

    /// The mount point, without escapes.
    pub fn point(self) -> PathBuf {
        unescape(self.point)
    }

    /// The options of this mount, such as `noexec`.
    pub fn options(self) -> impl Iterator<Item = &'a [u8]> {
        self.options.split(|byte| *byte == b',')
    }

    /// The options of the file system, which all its mounts share.
    pub fn super_options(self) -> impl Iterator<Item = &'a [u8]> {
        self.super_options.split(|byte| *byte == b',')
    }
}

/// Removes a field and exactly one space from `line`, so an empty field does not shift the others.
fn take_field<'a>(line: &mut &'a [u8]) -> Option<&'a [u8]> {
    let text: &'a [u8] = line;
    let end = text.iter().position(|byte| *byte == b' ')?;
    *line = &text[end + 1..];

    Some(&text[..end])
}

/// The table of the process's main thread, even if the calling thread has its own mount namespace.
pub fn read() -> io::Result<Vec<u8>> {
    fs::read("/proc/self/mountinfo")
}

/// The mounts in the order of the table. Incomplete lines are skipped.
pub fn parse(table: &[u8]) -> impl Iterator<Item = Mount<'_>> {
    table.split(|byte| *byte == b'\n').filter_map(Mount::parse)
}

/// The innermost mount that contains `path`. If a mount point has several mounts, the last one is on top.
pub fn containing<'a>(table: &'a [u8], path: &Path) -> Option<Mount<'a>> {
    parse(table).filter(|mount| path.starts_with(mount.point())).max_by_key(|mount| mount.point().components().count())
}

/// Decodes the octal escapes in a path of the mount table or of fstab(5), such as `\040` for a space.
pub fn unescape(mut field: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(field.len());

    loop {
        match field {
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', rest @ ..] => {
                path.push((*high - b'0') * 64 + (*middle - b'0') * 8 + (*low - b'0'));
                field = rest;
            }
            [byte, rest @ ..] => {
                path.push(*byte);
                field = rest;
            }
            [] => return PathBuf::from(OsString::from_vec(path)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_each_octal_escape_once() {
        assert_eq!(unescape(br"/a\040b\011\012\043\134040"), Path::new("/a b\t\n#\\040"));
        assert_eq!(unescape(br"/\400\089\04"), Path::new(r"/\400\089\04"));
        assert_eq!(unescape(b"/\xfe\\377").into_os_string().into_vec(), b"/\xfe\xff");
    }

    #[test]
    fn accepts_any_number_of_optional_fields() {
        for (optional, is_shared) in [("", false), ("master:1 ", false), ("shared:2 master:1 unknown ", true)] {
            let table = format!("36 35 8:1 / /a rw,noexec {optional}- ext4 shared:3 ro,seclabel\n");
            let mount = parse(table.as_bytes()).next().unwrap();

            assert_eq!(mount.is_shared, is_shared, "{table}");
            assert_eq!([mount.id, mount.device, mount.fs_type], ["36", "8:1", "ext4"].map(str::as_bytes));
            assert!(mount.options().eq(["rw", "noexec"].map(str::as_bytes)));
            assert!(mount.super_options().eq(["ro", "seclabel"].map(str::as_bytes)));
        }
    }

    #[test]
    fn unusual_sources_shift_no_field() {
        for source in ["", "-"] {
            let table = format!("1 0 0:9 / /a rw - 9p {source} rw,path=a b");
            let mount = parse(table.as_bytes()).next().unwrap();

            assert_eq!(mount.source, source.as_bytes());
            assert!(mount.super_options().eq(["rw", "path=a b"].map(str::as_bytes)));
        }
    }

    #[test]
    fn lists_mounts_of_deleted_files_and_skips_incomplete_lines() {
        let table = b"1 0 8:1 / /a rw shared:1\n\n2 0 8:1 /\xff//deleted /b/deleted rw - ext4 x rw\n";
        let points: Vec<PathBuf> = parse(table).map(Mount::point).collect();

        assert_eq!(points, [Path::new("/b/deleted")]);
    }
}
