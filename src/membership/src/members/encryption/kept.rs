//! All encryption keys that this server has ever known, in a file of its own, the newest last. With them it reads every
//! snapshot of its cluster, however old, whatever has become of the key that the record in it is sealed with.

use super::state::Key;
use anyhow::Context;
use pki::files;
use runtime::apart;
use std::path::{Path, PathBuf};

/// In `server` of the data folder.
pub const FILE: &str = "encryption-keys";

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("server").join(FILE)
}

pub(super) fn load(data_dir: &Path) -> anyhow::Result<Vec<Key>> {
    let path = path(data_dir);
    files::read_if_present(&path)?.map_or_else(|| Ok(Vec::new()), |text| parse(&text, &path))
}

fn parse(text: &str, place: &Path) -> anyhow::Result<Vec<Key>> {
    // Without what the parser says: it may show a key.
    serde_json::from_str(text).ok().with_context(|| format!("{} is malformed", place.display()))
}

/// Adds those that are not there yet, the newest last; returns all.
pub(super) fn add(data_dir: &Path, keys: impl IntoIterator<Item = Key>) -> anyhow::Result<Vec<Key>> {
    let mut kept = load(data_dir)?;
    let before = kept.len();
    for key in keys {
        if !kept.contains(&key) {
            kept.push(key);
        }
    }
    if kept.len() > before {
        let text = serde_json::to_vec_pretty(&kept)?;
        apart::run(|| files::write_private(&path(data_dir), &text))?;
    }
    Ok(kept)
}

/// Adds what another such file has, as older ones: what this server has is newer than a snapshot.
pub fn merge(data_dir: &Path, text: &str) -> anyhow::Result<()> {
    let mut all = parse(text, Path::new(FILE))?;
    let own = load(data_dir)?;
    all.retain(|key| !own.contains(key));
    if !all.is_empty() {
        all.extend(own);
        files::write_private(&path(data_dir), &serde_json::to_vec_pretty(&all)?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_only_ever_added_and_the_newest_stays_last() {
        let folder = std::env::temp_dir().join(format!("rk-kept-keys-{}", std::process::id()));
        let key = |name: &str| Key { name: name.into(), secret: String::new() };
        let names = || load(&folder).unwrap().into_iter().map(|key| key.name).collect::<String>();
        assert_eq!(names(), "");
        add(&folder, [key("b")]).unwrap();
        add(&folder, [key("b"), key("c")]).unwrap();
        assert_eq!(names(), "bc");
        merge(&folder, &serde_json::to_string(&[key("a"), key("b")]).unwrap()).unwrap();
        assert_eq!(names(), "abc");
        let error = merge(&folder, "top secret").unwrap_err();
        assert!(!format!("{error:#}").contains("top secret"));
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
