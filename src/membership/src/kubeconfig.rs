//! Reads and writes the admin kubeconfig.

mod connection;

#[doc(hidden)]
pub use connection::{
    Connection, SERVER_ENTRIES_VARIABLE, certificate_of_server, context_namespace, ensure_local, is_configured, load,
    select_context, warn_if_kubectl_differs,
};

use anyhow::{Context, anyhow, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client::Kubeconfig;
use jiff::Timestamp;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject;
use std::fs::{File, Metadata, OpenOptions, Permissions};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

/// A larger existing file is not treated as a kubeconfig.
const MAX_KUBECONFIG_BYTES: u64 = 1 << 20;

/// The named curve P-256, as a DER object identifier.
const P256_OID: &[u8] = b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
/// The DER of a PKCS#8 P-256 key that includes its public key, up to the fields of the inner `ECPrivateKey`.
const PKCS8_P256_PREFIX: &[&[u8]] =
    &[b"\x30\x81\x87\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01", P256_OID, b"\x04\x6d\x30\x6b"];
/// The length of the first two fields of a P-256 `ECPrivateKey` (RFC 5915): `version` and `privateKey`.
const VERSION_AND_PRIVATE_KEY_BYTES: usize = 37;

/// Reads the entries that a server wrote, whatever the current context is. Commands use `load`. On that server, its own
/// address replaces the virtual IP, which needs quorum.
pub fn read(path: &Path) -> anyhow::Result<Kubeconfig> {
    let parse = || anyhow::Ok(Kubeconfig::parse(&objects::yaml::text(&std::fs::read(path)?)?)?);
    let mut config = parse().with_context(|| format!("cannot read {}", path.display()))?;
    if let Some(local) = local_server(path, &config.server) {
        config.server = local;
    }
    Ok(config)
}

/// [`read`] for a command that has the flag `--kubeconfig`.
pub fn read_for_command(path: &Path) -> anyhow::Result<Kubeconfig> {
    read(path).context("cannot read the admin kubeconfig: run this command as root on a server, or pass --kubeconfig")
}

/// Records that [`read`] must replace the URL `server` with `local`. The record is a separate file, so that it does not
/// apply to a copy of the kubeconfig on another machine. If the URLs are equal, the file is removed.
pub fn write_local_server(kubeconfig: &Path, server: &str, local: &str) -> anyhow::Result<()> {
    let path = local_server_path(kubeconfig);
    if server == local {
        // A file that stays has no effect, because it names another URL.
        if let Some(error) = std::fs::remove_file(&path).err().filter(|_| path.exists()) {
            tracing::debug!(file = %path.display(), %error, "cannot remove the file");
        }
        return Ok(());
    }
    pki::files::write_private(&path, format!("{server} {local}\n").as_bytes())?;
    let (file, _) =
        open(&path).with_context(|| format!("{} was replaced while it was being written", path.display()))?;
    // The file holds no secret, and every reader of the kubeconfig needs it.
    file.set_permissions(Permissions::from_mode(0o644))
        .with_context(|| format!("cannot set the mode of {}", path.display()))
}

fn local_server(kubeconfig: &Path, server: &str) -> Option<String> {
    let path = local_server_path(kubeconfig);
    let (file, _) = open(&path).filter(|(_, metadata)| metadata.uid() == 0 || is_trusted(&path, metadata))?;
    let text = std::io::read_to_string(file.take(MAX_KUBECONFIG_BYTES)).ok()?;
    let (replaced, local) = text.trim_end().split_once(' ')?;
    (replaced == server).then(|| local.to_owned())
}

fn local_server_path(kubeconfig: &Path) -> PathBuf {
    let mut name = kubeconfig.as_os_str().to_owned();
    name.push(".local-server");
    name.into()
}

/// Writes the kubeconfig with the given mode and group. The file is created with mode 0600 and widened afterwards.
/// Other entries and the owner are preserved, because it may be a user's `~/.kube/config`.
///
/// A P-256 key is written as SEC1, as k3s does, because the fabric8 Java client cannot read PKCS#8 EC keys.
pub fn write(path: &Path, config: &Kubeconfig, mut mode: u32, mut group: Option<u32>) -> anyhow::Result<()> {
    let key_pem = p256_to_sec1(&config.key_pem).unwrap_or_else(|| config.key_pem.clone());
    let config = &Kubeconfig { key_pem, ..config.clone() };
    let (mut text, mut owner) = (config.render(), None);
    if let Some((file, metadata)) = open(path) {
        owner = owner_of(path, &metadata);
        let both = if is_trusted(path, &metadata) {
            merged(path, file, config)
        } else {
            Err(anyhow!("the file belongs to another user"))
        };
        match both {
            Ok(both) => text = both,
            Err(error) => set_aside(path, &error)?,
        }
        if Kubeconfig::has_multiple_users(&text) {
            (mode, group) = restrict_permissions(path, &metadata, mode, group);
        }
    }
    warn_before_replacing(path, owner);
    pki::files::write_private(path, text.as_bytes())?;
    // Use the open file, because the directory's owner could have replaced the path.
    let (file, born) =
        open(path).with_context(|| format!("{} was replaced while it was being written", path.display()))?;
    let owner = owner.filter(|owner| *owner != born.uid());
    if owner.is_some() || group.is_some() {
        fchown(&file, owner, group).with_context(|| format!("cannot set the owner and group of {}", path.display()))?;
    }
    file.set_permissions(Permissions::from_mode(mode))
        .with_context(|| format!("cannot set mode {mode:o} on {}", path.display()))?;
    // The next start sets the mode and group again, but it takes the owner from the file.
    if owner.is_some() {
        file.sync_all().with_context(|| format!("cannot sync {}", path.display()))?;
    }
    Ok(())
}

/// Converts a PKCS#8 P-256 key, the only kind that rk's CA issues, to SEC1. Both are PEM. `None` for any other key.
fn p256_to_sec1(pem: &[u8]) -> Option<Vec<u8>> {
    let key = PrivatePkcs8KeyDer::from_pem_slice(pem).ok()?;
    let fields = key.secret_pkcs8_der().strip_prefix(PKCS8_P256_PREFIX.concat().as_slice())?;
    let (private, public) = fields.split_at_checked(VERSION_AND_PRIVATE_KEY_BYTES)?;
    // PKCS#8 names the curve outside the `ECPrivateKey`. SEC1 names it in the field `[0]`, before the public key.
    let parts: [&[u8]; 5] = [b"\x30\x77", private, b"\xa0\x0a", P256_OID, public];
    let text = STANDARD.encode(parts.concat());
    let lines = text.as_bytes().chunks(64).map(String::from_utf8_lossy).collect::<Vec<_>>().join("\n");
    Some(format!("-----BEGIN EC PRIVATE KEY-----\n{lines}\n-----END EC PRIVATE KEY-----\n").into_bytes())
}

/// Limits mode and group so that no additional user can read other clusters' credentials.
fn restrict_permissions(path: &Path, before: &Metadata, mode: u32, group: Option<u32>) -> (u32, Option<u32>) {
    let is_for_others = mode & 0o070 != 0 && group.is_some_and(|group| group != before.gid());
    if mode & !before.mode() & 0o077 == 0 && !is_for_others {
        return (mode, group);
    }
    tracing::warn!(file = %path.display(), "the kubeconfig contains credentials of other clusters; not widening its permissions");
    (mode & (before.mode() | 0o700), Some(before.gid()))
}

/// Warns if the write will replace a symlink or change the file's owner.
fn warn_before_replacing(path: &Path, owner: Option<u32>) {
    let Ok(metadata) = path.symlink_metadata() else { return };
    if metadata.is_symlink() {
        tracing::warn!(file = %path.display(), "replacing a symlink with the kubeconfig; to merge into the link's target, pass the target to \
             --write-kubeconfig");
    } else if metadata.uid() != owner.unwrap_or_else(|| nix::unistd::geteuid().as_raw()) {
        tracing::warn!(file = %path.display(), user = metadata.uid(), "the kubeconfig's owner changes because that user does not own its directory");
    }
}

/// Opens the path if it is a regular file. A user could plant a symlink to a file they cannot read, or a FIFO that
/// blocks.
fn open(path: &Path) -> Option<(File, Metadata)> {
    let flags = nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path).ok()?;
    let metadata = file.metadata().ok().filter(Metadata::is_file)?;
    Some((file, metadata))
}

/// The owner to preserve, only if that user also owns the directory. In a shared directory, anyone could plant the file
/// to get the key.
fn owner_of(path: &Path, metadata: &Metadata) -> Option<u32> {
    parent_metadata(path).map(|directory| directory.uid()).filter(|owner| *owner == metadata.uid())
}

/// Whether the existing content may be kept. In a shared directory anyone could plant it, and kubectl runs its exec
/// plugins.
fn is_trusted(path: &Path, metadata: &Metadata) -> bool {
    let is_for_all = parent_metadata(path).is_none_or(|directory| directory.mode() & 0o022 != 0);
    !is_for_all || owner_of(path, metadata).is_some() || metadata.uid() == nix::unistd::geteuid().as_raw()
}

fn parent_metadata(path: &Path) -> Option<Metadata> {
    path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new(".")).metadata().ok()
}

fn merged(path: &Path, file: File, config: &Kubeconfig) -> anyhow::Result<String> {
    let mut there = String::new();
    file.take(MAX_KUBECONFIG_BYTES + 1).read_to_string(&mut there)?;
    if there.len() as u64 > MAX_KUBECONFIG_BYTES {
        bail!("the file is too large");
    }
    let both = config.render_into(&there)?;
    if config.displaces(&there) {
        let copy = backup_path(path, "before");
        pki::files::write_private(&copy, there.as_bytes())?;
        tracing::warn!(file = %path.display(), copy = %copy.display(), "replacing another cluster of the same name in the kubeconfig; saved a copy of the old file");
    }
    Ok(both)
}

fn backup_path(path: &Path, word: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{word}-{}", Timestamp::now().as_second()));
    name.into()
}

/// Renames an unusable file, so that it is preserved and does not block startup.
fn set_aside(path: &Path, error: &anyhow::Error) -> anyhow::Result<()> {
    let aside = backup_path(path, "broken");
    // Omit the error's sources, which may quote the file.
    tracing::warn!(file = %path.display(), aside = %aside.display(), %error, "cannot merge into the existing kubeconfig; renaming it and writing a new one");
    std::fs::rename(path, aside).with_context(|| format!("cannot move {} aside", path.display()))
}

/// Resolves a group name or number to a GID.
pub fn group(named: &str) -> anyhow::Result<u32> {
    // Read as bytes, because group names may not be UTF-8.
    let known = std::fs::read("/etc/group").unwrap_or_default();
    number(named, &String::from_utf8_lossy(&known))
        .with_context(|| format!("--write-kubeconfig-group {named:?}: no such group in /etc/group"))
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
    fn converts_a_key_as_openssl_does() {
        // A key that was generated for this test, and the output of `openssl ec` for it.
        let pkcs8 = "-----BEGIN PRIVATE KEY-----\n\
                     MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQge3PgOw/YNT+PvH+i\n\
                     QVftBDGraCOOHnG5/zpVc/LGwe2hRANCAASH9G+k0hdluQie7rty2TxlLFmAsLte\n\
                     xbOlChqdukvqRQ0KBs/qb5oC4PPwEFz7Kx5o7gLpgqp8u7uhNE5SFQq5\n\
                     -----END PRIVATE KEY-----\n";
        let sec1 = "-----BEGIN EC PRIVATE KEY-----\n\
                    MHcCAQEEIHtz4DsP2DU/j7x/okFX7QQxq2gjjh5xuf86VXPyxsHtoAoGCCqGSM49\n\
                    AwEHoUQDQgAEh/RvpNIXZbkInu67ctk8ZSxZgLC7XsWzpQoanbpL6kUNCgbP6m+a\n\
                    AuDz8BBc+yseaO4C6YKqfLu7oTROUhUKuQ==\n\
                    -----END EC PRIVATE KEY-----\n";
        assert_eq!(String::from_utf8(p256_to_sec1(pkcs8.as_bytes()).unwrap()).unwrap(), sec1);
        assert_eq!(p256_to_sec1(sec1.as_bytes()), None);
    }

    #[test]
    fn rewrites_an_issued_key_as_sec1_and_both_forms_load() {
        let now = Timestamp::now();
        let ca = pki::Ca::from_pem(&pki::Ca::generate("rk-test", now).unwrap()).unwrap();
        let issued = ca.issue(&pki::Leaf::Client(pki::Identity::new("admin", &[])), now).unwrap();
        let own = Kubeconfig {
            server: "https://a:1".to_owned(),
            ca_pem: ca.cert_pem().into(),
            cert_pem: issued.cert_pem.into(),
            key_pem: issued.key_pem.into(),
        };
        let folder = std::env::temp_dir().join(format!("rk-kubeconfig-sec1-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let path = folder.join("config");
        std::fs::write(&path, own.render()).unwrap();
        let before = read(&path).unwrap();
        write(&path, &own, 0o600, None).unwrap();
        let after = read(&path).unwrap();
        std::fs::remove_dir_all(&folder).unwrap();
        assert!(before.key_pem.starts_with(b"-----BEGIN PRIVATE KEY-----\n"));
        assert!(after.key_pem.starts_with(b"-----BEGIN EC PRIVATE KEY-----\n"));
        for config in [before, after] {
            let identity = client::tls::Identity { cert_pem: &config.cert_pem, key_pem: &config.key_pem };
            assert!(client::tls::trusting(&config.ca_pem, Some(identity)).is_ok());
        }
    }

    #[test]
    fn preserves_other_clusters_and_does_not_follow_symlinks() {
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
    fn ignores_other_users_files_in_shared_directories() {
        if !nix::unistd::geteuid().is_root() {
            skip::because!("not root");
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
    fn renames_an_invalid_kubeconfig() {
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
    fn other_clusters_credentials_are_kept_private() {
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
