//! The file of all encryption keys that this server has ever seen, newest last. With it, the server can read any
//! snapshot of its cluster, even if the CA key that protects the snapshot's key record is gone.

use super::state::EncryptionKey;
use anyhow::Context;
use pki::files;
use runtime::block_in_place;
use std::path::{Path, PathBuf};

/// The file name, in `server/` of the data directory.
pub const FILE: &str = "encryption-keys";

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("server").join(FILE)
}

pub(super) fn load(data_dir: &Path) -> anyhow::Result<Vec<EncryptionKey>> {
    let path = path(data_dir);
    files::read_if_present(&path)?.map_or_else(|| Ok(Vec::new()), |text| parse(&text, &path))
}

fn parse(text: &str, place: &Path) -> anyhow::Result<Vec<EncryptionKey>> {
    // Omit the parser's error, which may quote a key.
    serde_json::from_str(text).ok().with_context(|| format!("{} is malformed", place.display()))
}

/// Appends new keys and returns all keys.
pub(super) fn add(
    data_dir: &Path,
    keys: impl IntoIterator<Item = EncryptionKey>,
) -> anyhow::Result<Vec<EncryptionKey>> {
    let mut kept = load(data_dir)?;
    let before = kept.len();
    for key in keys {
        if !kept.contains(&key) {
            kept.push(key);
        }
    }
    if kept.len() > before {
        let text = serde_json::to_vec_pretty(&kept)?;
        block_in_place::run(|| files::write_private(&path(data_dir), &text))?;
    }
    Ok(kept)
}

/// Merges the key file from a snapshot. Its keys count as older than the local ones.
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
    fn keys_are_append_only_with_the_newest_last() {
        let folder = std::env::temp_dir().join(format!("rk-kept-keys-{}", std::process::id()));
        let key = |name: &str| EncryptionKey { name: name.into(), secret: String::new() };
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
