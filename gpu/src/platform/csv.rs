//! Parses the CSV files in which JetPack lists what containers need. Each line is `TYPE, PATH`.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};

pub(super) const DIRECTORY: &str = "/etc/nvidia-container-runtime/host-files-for-container.d";

/// The files that NVIDIA's toolkit reads by default. JetPack 4 and 5 have the last one, later versions the others.
pub(crate) const FILES: [&str; 3] = [
    "etc/nvidia-container-runtime/host-files-for-container.d/devices.csv",
    "etc/nvidia-container-runtime/host-files-for-container.d/drivers.csv",
    "etc/nvidia-container-runtime/host-files-for-container.d/l4t.csv",
];

/// JetPack's largest file has about 20 kB.
const MAX_FILE_BYTES: u64 = 256 << 10;
/// The length to which a line is cut in a message.
const MAX_QUOTED_CHARS: usize = 120;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Device,
    Directory,
    /// A library or another regular file.
    File,
    Symlink,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) kind: Kind,
    /// An absolute path without `..`. It may be a glob pattern.
    pub(super) path: PathBuf,
    /// The file, the line number and the line, for messages.
    pub(super) source: String,
}

#[derive(Debug, Default)]
pub(super) struct Entries {
    pub(super) valid: Vec<Entry>,
    /// One message for each malformed line and each unreadable file.
    pub(super) errors: Vec<String>,
}

pub(super) fn load(root: &Path) -> Entries {
    let mut entries = Entries::default();
    for file in FILES {
        let name = file.rsplit('/').next().unwrap_or(file);
        match read(&root.join(file)) {
            Ok(text) => parse(name, &text, &mut entries),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => entries.errors.push(format!("cannot read {name}: {error}")),
        }
    }
    entries
}

fn read(path: &Path) -> io::Result<String> {
    // Opening a named pipe would block.
    let metadata = path.metadata()?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        return Err(io::Error::other(format!("it is not a regular file of at most {} KiB", MAX_FILE_BYTES >> 10)));
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn parse(file: &str, text: &str, entries: &mut Entries) {
    let lines = (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    for (number, line) in lines {
        let source = format!("{file}:{number}: {:?}", line.chars().take(MAX_QUOTED_CHARS).collect::<String>());
        match parse_line(line) {
            Ok((kind, path)) => entries.valid.push(Entry { kind, path, source }),
            Err(reason) => entries.errors.push(format!("{source} ({reason})")),
        }
    }
}

fn parse_line(line: &str) -> Result<(Kind, PathBuf), &'static str> {
    let (kind, path) = line.split_once(',').ok_or("expected TYPE, PATH")?;
    let kind = match kind.trim() {
        "dev" => Kind::Device,
        "dir" => Kind::Directory,
        "lib" => Kind::File,
        "sym" => Kind::Symlink,
        _ => return Err("the type must be dev, dir, lib or sym"),
    };
    let path = Path::new(path.trim());
    if path.as_os_str().is_empty() {
        return Err("the path is empty");
    }
    if path.components().any(|part| part == Component::ParentDir) {
        return Err("the path contains ..");
    }
    // A device may be listed by its name alone.
    let base = if kind == Kind::Device && !path.starts_with("dev") { "/dev" } else { "/" };
    let path = Path::new(base).join(path);
    if kind == Kind::Device && !path.starts_with("/dev") {
        return Err("a device must be in /dev");
    }
    Ok((kind, path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_malformed_lines_and_names_them() {
        let text =
            "# comment\n\n dev , nvmap \r\nlib,/usr/lib/a,b.so\nlib /a\nbin, /a\nsym,\ndir, /usr/../etc\ndev, /etc/a\n";
        let mut entries = Entries::default();
        parse("l4t.csv", text, &mut entries);
        let valid: Vec<_> = entries.valid.iter().map(|entry| (entry.kind, entry.path.to_str().unwrap())).collect();
        assert_eq!(valid, [(Kind::Device, "/dev/nvmap"), (Kind::File, "/usr/lib/a,b.so")]);
        assert_eq!(
            entries.errors,
            [
                r#"l4t.csv:5: "lib /a" (expected TYPE, PATH)"#,
                r#"l4t.csv:6: "bin, /a" (the type must be dev, dir, lib or sym)"#,
                r#"l4t.csv:7: "sym," (the path is empty)"#,
                r#"l4t.csv:8: "dir, /usr/../etc" (the path contains ..)"#,
                r#"l4t.csv:9: "dev, /etc/a" (a device must be in /dev)"#,
            ]
        );
    }
}
