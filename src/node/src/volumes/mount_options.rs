//! Splits `mountOptions` into the flags and the file system data of mount(2). Pure.

use nix::mount::MsFlags;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct MountOptions {
    pub(super) flags: MsFlags,
    /// In the order given.
    pub(super) data: Vec<String>,
}

/// Parses the options. An entry may contain several, separated by commas. Options that only fstab(5) uses are dropped.
pub(super) fn parse(entries: &[String], read_only: bool) -> MountOptions {
    let mut options = MountOptions { flags: MsFlags::empty(), data: Vec::new() };
    for option in entries.iter().flat_map(|entry| entry.split(',')).map(str::trim).filter(|option| !option.is_empty()) {
        match flag(option) {
            Some((flag, set)) => options.flags.set(flag, set),
            None if is_fstab_only(option) => {}
            None => options.data.push(option.to_owned()),
        }
    }
    if read_only {
        options.flags.insert(MsFlags::MS_RDONLY);
    }
    options
}

fn flag(option: &str) -> Option<(MsFlags, bool)> {
    Some(match option {
        "ro" => (MsFlags::MS_RDONLY, true),
        "rw" => (MsFlags::MS_RDONLY, false),
        "nosuid" => (MsFlags::MS_NOSUID, true),
        "suid" => (MsFlags::MS_NOSUID, false),
        "nodev" => (MsFlags::MS_NODEV, true),
        "dev" => (MsFlags::MS_NODEV, false),
        "noexec" => (MsFlags::MS_NOEXEC, true),
        "exec" => (MsFlags::MS_NOEXEC, false),
        "sync" => (MsFlags::MS_SYNCHRONOUS, true),
        "async" => (MsFlags::MS_SYNCHRONOUS, false),
        "dirsync" => (MsFlags::MS_DIRSYNC, true),
        "noatime" => (MsFlags::MS_NOATIME, true),
        "atime" => (MsFlags::MS_NOATIME, false),
        "nodiratime" => (MsFlags::MS_NODIRATIME, true),
        "diratime" => (MsFlags::MS_NODIRATIME, false),
        "relatime" => (MsFlags::MS_RELATIME, true),
        "norelatime" => (MsFlags::MS_RELATIME, false),
        "strictatime" => (MsFlags::MS_STRICTATIME, true),
        "lazytime" => (MsFlags::MS_LAZYTIME, true),
        "nolazytime" => (MsFlags::MS_LAZYTIME, false),
        _ => return None,
    })
}

fn is_fstab_only(option: &str) -> bool {
    const WORDS: [&str; 13] = [
        "defaults", "auto", "noauto", "user", "nouser", "users", "owner", "group", "_netdev", "nofail", "bg", "fg",
        "mand",
    ];
    WORDS.contains(&option) || ["x-", "comment=", "retry="].iter().any(|prefix| option.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_separated_from_file_system_options() {
        let options = parse(&["hard,noatime".into(), " nfsvers=4.1 ".into(), "_netdev,rw".into()], false);
        assert_eq!(options.flags, MsFlags::MS_NOATIME);
        assert_eq!(options.data, ["hard", "nfsvers=4.1"]);
        assert_eq!(parse(&["rw".into()], true).flags, MsFlags::MS_RDONLY, "a read-only volume stays one");
    }
}
