//! The administrator's kubeconfig.

use anyhow::{Context, anyhow, bail};
use client::Kubeconfig;
use jiff::Timestamp;
use std::fs::{File, Metadata, OpenOptions, Permissions};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

/// A file that is there already and longer is no kubeconfig.
const MOST: u64 = 1 << 20;

/// Reads the one that rk's own commands use.
pub fn read(path: &Path) -> anyhow::Result<Kubeconfig> {
    Kubeconfig::parse(&pki::files::read(path)?).with_context(|| format!("read {}", path.display()))
}

/// Writes it with the wanted mode and group; it is born 0600, so a wider mode never precedes the owner's wish. What else is in the
/// file stays, and so does its owner: it may be somebody's `~/.kube/config`.
pub fn write(path: &Path, config: &Kubeconfig, mut mode: u32, mut group: Option<u32>) -> anyhow::Result<()> {
    let (mut text, mut owner) = (config.render(), None);
    if let Some((file, about)) = open(path) {
        owner = owner_of(path, &about);
        let both =
            if is_trusted(path, &about) { merged(path, file, config) } else { Err(anyhow!("it is another user's")) };
        match both {
            Ok(both) => text = both,
            Err(error) => set_aside(path, &error)?,
        }
        if Kubeconfig::is_of_several(&text) {
            (mode, group) = no_wider(path, &about, mode, group);
        }
    }
    tell_of_losses(path, owner);
    pki::files::write_private(path, text.as_bytes())?;
    // By the open file: in somebody's own folder the name could lead elsewhere by now.
    let (file, born) = open(path).with_context(|| format!("{} was replaced meanwhile", path.display()))?;
    let owner = owner.filter(|owner| *owner != born.uid());
    if owner.is_some() || group.is_some() {
        fchown(&file, owner, group).with_context(|| format!("give {} to its owner and group", path.display()))?;
    }
    file.set_permissions(Permissions::from_mode(mode))
        .with_context(|| format!("set mode {mode:o} on {}", path.display()))
}

/// The mode and group of a file that has other clusters' keys: nobody reads it who could not before.
fn no_wider(path: &Path, before: &Metadata, mode: u32, group: Option<u32>) -> (u32, Option<u32>) {
    let is_for_others = mode & 0o070 != 0 && group.is_some_and(|group| group != before.gid());
    if mode & !before.mode() & 0o077 == 0 && !is_for_others {
        return (mode, group);
    }
    tracing::warn!(file = %path.display(), "the kubeconfig has the keys of other clusters: it is not opened to more users than before");
    (mode & (before.mode() | 0o700), Some(before.gid()))
}

/// Of a file that is about to be replaced by one of `owner`'s, or else of this process's.
fn tell_of_losses(path: &Path, owner: Option<u32>) {
    let Ok(about) = path.symlink_metadata() else { return };
    if about.is_symlink() {
        tracing::warn!(file = %path.display(), "the kubeconfig replaces a link: name what that led to, to have rk's cluster added there");
    } else if about.uid() != owner.unwrap_or_else(|| nix::unistd::geteuid().as_raw()) {
        tracing::warn!(file = %path.display(), user = about.uid(), "the kubeconfig is no longer its owner's, as it lies in another's folder");
    }
}

/// What is there, if it is a file. In somebody's own folder, a link could lead to what he may not read, and a pipe never end.
fn open(path: &Path) -> Option<(File, Metadata)> {
    let flags = nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path).ok()?;
    let about = file.metadata().ok().filter(Metadata::is_file)?;
    Some((file, about))
}

/// Whose file it is and stays. Only in his own folder: in one for all, anybody could have laid it there to get the key.
fn owner_of(path: &Path, about: &Metadata) -> Option<u32> {
    folder_of(path).map(|folder| folder.uid()).filter(|owner| *owner == about.uid())
}

/// Whether what is there may stay. In a folder for all, anybody could have laid it there, and kubectl runs the programs that it names.
fn is_trusted(path: &Path, about: &Metadata) -> bool {
    let is_for_all = folder_of(path).is_none_or(|folder| folder.mode() & 0o022 != 0);
    !is_for_all || owner_of(path, about).is_some() || about.uid() == nix::unistd::geteuid().as_raw()
}

fn folder_of(path: &Path) -> Option<Metadata> {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new(".")).metadata().ok()
}

fn merged(path: &Path, file: File, config: &Kubeconfig) -> anyhow::Result<String> {
    let mut there = String::new();
    file.take(MOST + 1).read_to_string(&mut there)?;
    if there.len() as u64 > MOST {
        bail!("it is too long");
    }
    let both = config.render_into(&there)?;
    if config.displaces(&there) {
        let copy = beside(path, "before");
        pki::files::write_private(&copy, there.as_bytes())?;
        tracing::warn!(file = %path.display(), copy = %copy.display(), "another cluster of the same name is replaced");
    }
    Ok(both)
}

fn beside(path: &Path, word: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{word}-{}", Timestamp::now().as_second()));
    name.into()
}

/// What cannot be read is not lost, and keeps no server from starting.
fn set_aside(path: &Path, error: &anyhow::Error) -> anyhow::Result<()> {
    let aside = beside(path, "broken");
    // Its causes may show what stands there.
    tracing::warn!(file = %path.display(), aside = %aside.display(), %error, "set aside");
    std::fs::rename(path, aside).with_context(|| format!("move {} aside", path.display()))
}

/// The number of a group of this machine's, by its name or number.
pub fn group(named: &str) -> anyhow::Result<u32> {
    // Some names may be in another encoding.
    let known = std::fs::read("/etc/group").unwrap_or_default();
    number(named, &String::from_utf8_lossy(&known))
        .with_context(|| format!("--write-kubeconfig-group {named:?} is no group of /etc/group"))
}

fn number(named: &str, known: &str) -> Option<u32> {
    let fields = known.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let of_name = fields.filter(|fields| fields[0] == named).find_map(|fields| fields.get(2)?.parse().ok());
    of_name.or_else(|| named.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_other_clusters_keeps_them_and_links_are_not_followed() {
        let folder = std::env::temp_dir().join(format!("rk-kubeconfig-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let (path, link) = (folder.join("config"), folder.join("link"));
        std::fs::write(&path, "clusters: [{name: work, cluster: {server: 'https://w'}}]\n").unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let pem = || b"pem".to_vec();
        let own = Kubeconfig { server: "https://a:1".to_owned(), ca_pem: pem(), cert_pem: pem(), key_pem: pem() };
        for path in [&link, &path] {
            write(path, &own, 0o640, None).unwrap();
        }
        let texts = [&link, &path].map(|path| std::fs::read_to_string(path).unwrap());
        assert!(read(&path).unwrap() == own);
        std::fs::remove_dir_all(&folder).unwrap();
        assert_eq!(texts.map(|text| text.contains("https://w")), [false, true]);
    }

    #[test]
    fn in_a_folder_for_all_nothing_of_other_users_is_taken_over() {
        if !nix::unistd::geteuid().is_root() {
            println!("SKIPPED: giving files away takes root");
            return;
        }
        let folder = std::env::temp_dir().join(format!("rk-kubeconfig-strange-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let path = folder.join("config");
        let pem = || b"pem".to_vec();
        let own = Kubeconfig { server: "https://a:1".to_owned(), ca_pem: pem(), cert_pem: pem(), key_pem: pem() };
        let kept = [(0, 0o1777), (65534, 0o1777), (65534, 0o755)].map(|(user, mode)| {
            std::fs::set_permissions(&folder, Permissions::from_mode(mode)).unwrap();
            std::fs::write(&path, "users: [{name: me, user: {exec: {command: theirs}}}]\n").unwrap();
            std::os::unix::fs::chown(&path, Some(user), None).unwrap();
            write(&path, &own, 0o600, None).unwrap();
            std::fs::read_to_string(&path).unwrap().contains("theirs")
        });
        std::fs::remove_dir_all(&folder).unwrap();
        assert_eq!(kept, [true, false, true]);
    }

    #[test]
    fn what_is_no_kubeconfig_is_set_aside() {
        let folder = std::env::temp_dir().join(format!("rk-kubeconfig-broken-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let path = folder.join("config");
        std::fs::write(&path, "clusters: [{name: work\n").unwrap();
        let pem = || b"pem".to_vec();
        let own = Kubeconfig { server: "https://a:1".to_owned(), ca_pem: pem(), cert_pem: pem(), key_pem: pem() };
        write(&path, &own, 0o600, None).unwrap();
        let now = read(&path).unwrap();
        let others =
            std::fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path()).filter(|file| *file != path);
        let others: Vec<_> = others.map(|file| std::fs::read_to_string(file).unwrap()).collect();
        std::fs::remove_dir_all(&folder).unwrap();
        assert!(now == own);
        assert_eq!(others, ["clusters: [{name: work\n"]);
    }

    #[test]
    fn the_keys_of_other_clusters_are_neither_lost_nor_opened_to_all() {
        let folder = std::env::temp_dir().join(format!("rk-kubeconfig-others-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let path = folder.join("config");
        let theirs = "clusters: [{name: default, cluster: {server: 'https://a:2'}}]\n\
                      users: [{name: default, user: {token: tunnel}}, {name: work, user: {token: office}}]\n";
        pki::files::write_private(&path, theirs.as_bytes()).unwrap();
        let pem = || b"pem".to_vec();
        let own = Kubeconfig { server: "https://a:1".to_owned(), ca_pem: pem(), cert_pem: pem(), key_pem: pem() };
        write(&path, &own, 0o644, None).unwrap();
        let files: Vec<_> = std::fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path()).collect();
        let modes: Vec<_> = files.iter().map(|file| file.metadata().unwrap().mode() & 0o777).collect();
        let is_kept = files.iter().any(|file| std::fs::read_to_string(file).unwrap() == theirs);
        assert!(!own.displaces(&std::fs::read_to_string(&path).unwrap()), "no copy at each start");
        std::fs::remove_dir_all(&folder).unwrap();
        assert_eq!((modes, is_kept), (vec![0o600; 2], true));
    }

    #[test]
    fn a_group_is_found_by_name_or_number() {
        let known = "root:x:0:\nbroken\nadmins:x:27:ann\n";
        assert_eq!((number("admins", known), number("1000", known)), (Some(27), Some(1000)));
        assert_eq!((number("broken", known), number("nobody", known)), (None, None));
    }
}
