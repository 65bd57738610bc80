//! The node name of this machine. It is chosen at the first start and saved in the data directory. Later hostname
//! changes do not affect it, because pods, certificates and server membership depend on it.

use anyhow::{Context, anyhow, bail};
use objects::names::dns1123_subdomain;
use pki::files;
use ring::rand::{SecureRandom, SystemRandom};
use std::path::{Path, PathBuf};

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("node-name")
}

/// Whether the name is saved. The file is readable only by root.
pub fn is_saved(data_dir: &Path) -> bool {
    path(data_dir).exists()
}

/// The saved name, or else the given one, or else the hostname.
pub fn resolve(data_dir: &Path, given: Option<String>) -> anyhow::Result<String> {
    decide(load(data_dir)?, given, &host_name()?, &path(data_dir))
}

/// Like [`resolve`]. With `with_id`, a new name gets a unique suffix.
pub fn choose(data_dir: &Path, given: Option<String>, with_id: bool) -> anyhow::Result<String> {
    if with_id { resolve_with_id(data_dir, given) } else { resolve(data_dir, given) }
}

/// The suffix is eight random hex digits, generated at the first start.
fn resolve_with_id(data_dir: &Path, given: Option<String>) -> anyhow::Result<String> {
    let mut id = [0; 4];
    SystemRandom::new().fill(&mut id).map_err(|_| anyhow!("cannot generate a random node name suffix"))?;
    match load(data_dir)? {
        Some(kept) if given.as_deref().is_none_or(|given| has_id(&kept, given)) => Ok(kept),
        _ => {
            let name = given.map_or_else(host_name, Ok)?;
            resolve(data_dir, Some(format!("{name}-{:08x}", u32::from_ne_bytes(id))))
        }
    }
}

/// Whether `kept` is `given` plus a suffix.
fn has_id(kept: &str, given: &str) -> bool {
    let id = kept.strip_prefix(&given.to_lowercase()).and_then(|rest| rest.strip_prefix('-'));
    id.is_some_and(|id| id.len() == 8 && id.chars().all(|letter| letter.is_ascii_hexdigit()))
}

/// The name for a command that only uses it as a label. Any name may be given, and the hostname is used if the saved
/// name is unreadable.
pub fn for_command(data_dir: &Path, given: Option<String>) -> anyhow::Result<String> {
    match given {
        Some(name) => Ok(name.to_lowercase()),
        None => resolve(data_dir, None).or_else(|_| host_name()),
    }
}

/// Saves the name once the machine has joined under it.
pub fn save(data_dir: &Path, name: &str) -> anyhow::Result<()> {
    let path = path(data_dir);
    if files::read_if_present(&path)?.is_some_and(|kept| kept.trim() == name) {
        return Ok(());
    }
    files::write_private(&path, format!("{name}\n").as_bytes()).context("cannot save the node name")
}

fn load(data_dir: &Path) -> anyhow::Result<Option<String>> {
    let written = files::read_if_present(&path(data_dir))?.map(|name| name.trim().to_owned());
    Ok(written.filter(|name| !name.is_empty()))
}

fn decide(kept: Option<String>, given: Option<String>, host: &str, path: &Path) -> anyhow::Result<String> {
    // Names are lower-cased, as in k3s.
    match (kept, given.map(|given| given.to_lowercase())) {
        (Some(kept), Some(given)) if kept != given => bail!(
            "this machine is already registered as node {kept:?}, not {given:?}: remove --node-name to keep \
             that name. To rejoin as {given:?}: if it is a server, first run `rk member remove {kept}` on \
             another server; then run `kubectl delete node {kept}`, run `rk kill-all` here, and remove {}",
            path.display()
        ),
        (Some(kept), None) => {
            if kept != host {
                tracing::info!(node = %kept, %host, "the hostname differs from the saved node name; keeping the node name");
            }
            Ok(kept)
        }
        (_, Some(given)) => Ok(given),
        (None, None) => Ok(host.to_owned()),
    }
}

/// The host name, lower-case.
fn host_name() -> anyhow::Result<String> {
    let name = nix::unistd::gethostname().context("cannot read the host name")?;
    Ok(name.to_string_lossy().to_lowercase())
}

pub fn check_node_name(name: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        dns1123_subdomain(name).is_empty(),
        "node name {name:?} must consist of lower-case letters, digits, '-' and '.': set another with --node-name"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decided(kept: Option<&str>, given: Option<&str>) -> Result<String, String> {
        let decided = decide(kept.map(str::to_owned), given.map(str::to_owned), "host", Path::new("/data/node-name"));
        decided.map_err(|error| error.to_string())
    }

    #[test]
    fn keeps_the_node_name_after_a_hostname_change() {
        assert_eq!(decided(None, None).unwrap(), "host");
        assert_eq!(decided(None, Some("a")).unwrap(), "a");
        assert_eq!(decided(Some("a"), None).unwrap(), "a");
        assert_eq!([None, Some("box1")].map(|kept| decided(kept, Some("Box1")).unwrap()), ["box1"; 2]);
        assert_eq!(decided(Some("a"), Some("a")).unwrap(), "a");
    }

    #[test]
    fn rejects_a_different_name_with_advice() {
        let refused = decided(Some("a"), Some("b")).unwrap_err();
        for part in ["node \"a\"", "remove --node-name", "kubectl delete node a", "/data/node-name"] {
            assert!(refused.contains(part), "{refused}");
        }
    }

    #[test]
    fn commands_fall_back_to_the_hostname_if_unreadable() {
        let folder = std::env::temp_dir().join(format!("rk-unreadable-name-{}", std::process::id()));
        // Root can read any file, so use a directory to make the read fail.
        std::fs::create_dir_all(path(&folder)).unwrap();
        assert!(resolve(&folder, None).is_err());
        assert_eq!(for_command(&folder, None).unwrap(), host_name().unwrap());
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn name_with_suffix_is_stable() {
        let folder = std::env::temp_dir().join(format!("rk-name-id-{}", std::process::id()));
        let ask = |given: &str| resolve_with_id(&folder, Some(given.to_owned()));
        let (name, other) = (ask("edge").unwrap(), ask("edge").unwrap());
        assert!(has_id(&name, "edge") && name != other, "{name} {other}");
        save(&folder, &name).unwrap();
        assert_eq!(ask("edge").unwrap(), name);
        assert_eq!(resolve_with_id(&folder, None).unwrap(), name);
        assert!(ask("other").is_err());
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn saves_the_name_in_the_data_directory() {
        let folder = std::env::temp_dir().join(format!("rk-machine-name-{}", std::process::id()));
        save(&folder, "edge-1").unwrap();
        assert!(is_saved(&folder) && !is_saved(&folder.join("other")));
        assert_eq!(resolve(&folder, None).unwrap(), "edge-1");
        assert!(resolve(&folder, Some("edge-2".into())).is_err());
        assert_eq!(for_command(&folder, Some("edge-2".into())).unwrap(), "edge-2");
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
