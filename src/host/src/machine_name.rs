//! What this machine is called in its cluster. Its first start decides: the name is kept in the data folder, and the machine goes on
//! by it when the host is called otherwise later, for its pods, its certificate and its place among the servers hang on it.

use anyhow::{Context, anyhow, bail};
use objects::names::dns1123_subdomain;
use pki::files;
use ring::rand::{SecureRandom, SystemRandom};
use std::path::{Path, PathBuf};

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("node-name")
}

/// Whether the machine has its name for good. Only root can read it then.
pub fn is_kept(data_dir: &Path) -> bool {
    path(data_dir).exists()
}

/// The name to go by: the one that is kept, or else the one given, or the host's.
pub fn resolve(data_dir: &Path, given: Option<String>) -> anyhow::Result<String> {
    decide(kept(data_dir)?, given, &host_name()?, &path(data_dir))
}

/// The same, and `with_id` with an end of its own.
pub fn choose(data_dir: &Path, given: Option<String>, with_id: bool) -> anyhow::Result<String> {
    if with_id { resolve_with_id(data_dir, given) } else { resolve(data_dir, given) }
}

/// The end is eight letters that the first start draws.
fn resolve_with_id(data_dir: &Path, given: Option<String>) -> anyhow::Result<String> {
    let mut id = [0; 4];
    SystemRandom::new().fill(&mut id).map_err(|_| anyhow!("the machine gives no random numbers"))?;
    match kept(data_dir)? {
        Some(kept) if given.as_deref().is_none_or(|given| has_id(&kept, given)) => Ok(kept),
        _ => {
            let name = given.map_or_else(host_name, Ok)?;
            resolve(data_dir, Some(format!("{name}-{:08x}", u32::from_ne_bytes(id))))
        }
    }
}

/// Whether a name is this one with such an end.
fn has_id(kept: &str, given: &str) -> bool {
    let id = kept.strip_prefix(&given.to_lowercase()).and_then(|rest| rest.strip_prefix('-'));
    id.is_some_and(|id| id.len() == 8 && id.chars().all(|letter| letter.is_ascii_hexdigit()))
}

/// The same for a command that only names things after this machine: it may be given any name, and whoever may not read the one
/// that is kept goes by the host's.
pub fn of_command(data_dir: &Path, given: Option<String>) -> anyhow::Result<String> {
    match given {
        Some(name) => Ok(name.to_lowercase()),
        None => resolve(data_dir, None).or_else(|_| host_name()),
    }
}

/// Keeps the name, once the machine has its place in the cluster by it.
pub fn keep(data_dir: &Path, name: &str) -> anyhow::Result<()> {
    let path = path(data_dir);
    if files::read_if_present(&path)?.is_some_and(|kept| kept.trim() == name) {
        return Ok(());
    }
    files::write_private(&path, format!("{name}\n").as_bytes()).context("keep this machine's name")
}

fn kept(data_dir: &Path) -> anyhow::Result<Option<String>> {
    let written = files::read_if_present(&path(data_dir))?.map(|name| name.trim().to_owned());
    Ok(written.filter(|name| !name.is_empty()))
}

fn decide(kept: Option<String>, given: Option<String>, host: &str, path: &Path) -> anyhow::Result<String> {
    // As host names are, and as k3s has it.
    match (kept, given.map(|given| given.to_lowercase())) {
        (Some(kept), Some(given)) if kept != given => bail!(
            "this machine is node {kept:?} of its cluster, not {given:?}: leave out --node-name, and it goes on as that. To have it \
             leave and begin anew as {given:?}: `kubectl delete node {kept}`, `rk kill-all` here, and remove {}; a server first takes \
             `rk member remove {kept}` on another one",
            path.display()
        ),
        (Some(kept), None) => {
            if kept != host {
                tracing::info!(node = %kept, %host, "the host has another name than this node, which keeps its own");
            }
            Ok(kept)
        }
        (_, Some(given)) => Ok(given),
        (None, None) => Ok(host.to_owned()),
    }
}

/// The host name, lower-case.
fn host_name() -> anyhow::Result<String> {
    let name = nix::unistd::gethostname().context("read the host name")?;
    Ok(name.to_string_lossy().to_lowercase())
}

pub fn check_node_name(name: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        dns1123_subdomain(name).is_empty(),
        "node name {name:?} must be lower-case letters, digits, '-' and '.': give another with --node-name"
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
    fn a_machine_whose_host_is_renamed_goes_on_as_the_node_that_it_was() {
        assert_eq!(decided(None, None).unwrap(), "host");
        assert_eq!(decided(None, Some("a")).unwrap(), "a");
        assert_eq!(decided(Some("a"), None).unwrap(), "a");
        assert_eq!([None, Some("box1")].map(|kept| decided(kept, Some("Box1")).unwrap()), ["box1"; 2]);
        assert_eq!(decided(Some("a"), Some("a")).unwrap(), "a");
    }

    #[test]
    fn another_name_is_refused_with_the_way_out() {
        let refused = decided(Some("a"), Some("b")).unwrap_err();
        for part in ["node \"a\"", "leave out --node-name", "kubectl delete node a", "/data/node-name"] {
            assert!(refused.contains(part), "{refused}");
        }
    }

    #[test]
    fn a_command_of_a_user_who_cannot_read_the_name_goes_by_the_hosts() {
        let folder = std::env::temp_dir().join(format!("rk-unreadable-name-{}", std::process::id()));
        // Root reads every file, and nobody a folder.
        std::fs::create_dir_all(path(&folder)).unwrap();
        assert!(resolve(&folder, None).is_err());
        assert_eq!(of_command(&folder, None).unwrap(), host_name().unwrap());
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn a_name_with_an_end_of_its_own_stays_the_same() {
        let folder = std::env::temp_dir().join(format!("rk-name-id-{}", std::process::id()));
        let ask = |given: &str| resolve_with_id(&folder, Some(given.to_owned()));
        let (name, other) = (ask("edge").unwrap(), ask("edge").unwrap());
        assert!(has_id(&name, "edge") && name != other, "{name} {other}");
        keep(&folder, &name).unwrap();
        assert_eq!(ask("edge").unwrap(), name);
        assert_eq!(resolve_with_id(&folder, None).unwrap(), name);
        assert!(ask("other").is_err());
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn the_name_is_kept_in_the_data_folder() {
        let folder = std::env::temp_dir().join(format!("rk-machine-name-{}", std::process::id()));
        keep(&folder, "edge-1").unwrap();
        assert!(is_kept(&folder) && !is_kept(&folder.join("other")));
        assert_eq!(resolve(&folder, None).unwrap(), "edge-1");
        assert!(resolve(&folder, Some("edge-2".into())).is_err());
        assert_eq!(of_command(&folder, Some("edge-2".into())).unwrap(), "edge-2");
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
