//! Reads the offline cache of earlier releases, which has one directory per collection and one encrypted file per
//! object. A file's relative path is its key in the database, so the ciphertext is copied unchanged.

use std::fs;
use std::io;
use std::path::Path;

use client::node_agent::{KEY_CHECK_FILE, has_legacy_offline_cache};

use super::database::Entry;
use super::encryption::CacheCipher;

/// Whether `root` has files that were written with this key.
pub(super) fn are_readable(root: &Path, cipher: &CacheCipher) -> bool {
    let check = fs::read(root.join(KEY_CHECK_FILE));
    check.is_ok_and(|check| cipher.decrypt(KEY_CHECK_FILE, &check).is_some()) && has_legacy_offline_cache(root)
}

/// Marks the files as migrated. This must be durable before the first of them is deleted.
pub(super) fn invalidate(root: &Path) -> io::Result<()> {
    durable::remove_file(&root.join(KEY_CHECK_FILE))
}

/// Each collection's marker and objects. Skips files that are torn or left over from an interrupted write.
pub(super) fn entries<'a>(
    root: &'a Path,
    cipher: &'a CacheCipher,
) -> io::Result<impl Iterator<Item = io::Result<Entry>> + use<'a>> {
    let mut keys = Vec::new();
    for collection in names(root)?.iter().filter(|name| name.starts_with("node-") || name.starts_with("pod-")) {
        keys.push(format!("{collection}/"));
        keys.extend(names(&root.join(collection))?.iter().map(|file| format!("{collection}/{file}")));
    }
    Ok(keys.into_iter().filter_map(move |key| {
        let value = if key.ends_with('/') { Ok(cipher.encrypt(&key, b"")?) } else { fs::read(root.join(&key)) };
        match value {
            Ok(value) => cipher.decrypt(&key, &value).map(|_| Ok((key, value))),
            Err(error) => Some(Err(error)),
        }
    }))
}

fn names(dir: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use client::{ObjectCacheBackend as _, ObjectKey};

    use super::*;
    use crate::offline::Store;

    const PODS: &str = "/api/v1/pods&fieldSelector=spec.nodeName%3Dedge";
    const SECRET: &str = "/api/v1/namespaces/ns/secrets&fieldSelector=metadata.name%3Dword";
    /// Files in the released format, for the secret `secret`: a pod, a Secret, and the empty directory of the Services.
    const FILES: [(&str, &str); 3] = [
        ("mark", "AWIB603MyVbMT6OnjW9XSfNZ58PH48p/f2HmNM8="),
        (
            "node-3b07983592a65e0782b3a4134618bf56/7bd3baa53288961084dbb633b425bc1a",
            "Aa5MOJeFg2DtNNlUwIX0jbKQq/axvmrphPGXkBGNEbqbD209GdFeeQp6nzSg0TjCKVjYecgFrqo=",
        ),
        (
            "pod-96eb01c292654167327eb6b7a4d95f7f/e81695d8e9f8f64dba96f6199e2f1406",
            "ARNqaDn8gxA5PIpZT2sCi45K6eTXXvPuGIW++ZWt4/+yfMrgY6xzma2sKXKq7rIfqn4=",
        ),
    ];
    const SERVICES_DIR: &str = "node-2b038567bf1f6caca66ae89f4583f8e8";

    fn write_files(root: &Path) {
        fs::create_dir_all(root.join(SERVICES_DIR)).unwrap();
        for (path, content) in FILES {
            let path = root.join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, base64::engine::general_purpose::STANDARD.decode(content).unwrap()).unwrap();
            fs::write(path.with_extension("tmp7-0"), "interrupted").unwrap();
        }
    }

    fn assert_migrated(root: &Path) {
        assert!(Store::has_objects(root));
        let store = Store::open(root.to_owned(), b"secret").unwrap();
        assert_eq!(store.recall(PODS).unwrap(), [br#"{"metadata":{"name":"web"}}"#]);
        assert_eq!(store.recall_one(SECRET, &ObjectKey::new("ns", "word")).unwrap(), br#"{"data":{"a":"Yg=="}}"#);
        assert!(store.recall("/api/v1/services").unwrap().is_empty());
        assert_eq!(store.recall("/api/v1/nodes"), None);
        assert_eq!(names(root).unwrap().len(), 2, "only the database is left");
    }

    #[test]
    fn released_files_are_migrated() {
        let root = tempfile::tempdir().unwrap();
        write_files(root.path());
        assert_migrated(root.path());
        assert_migrated(root.path());
    }

    #[test]
    fn migration_survives_a_power_cut_at_each_step() {
        let root = tempfile::tempdir().unwrap();
        // While the database is written.
        write_files(root.path());
        fs::create_dir(root.path().join("sled-0")).unwrap();
        fs::write(root.path().join("sled-0/db"), "torn").unwrap();
        assert_migrated(root.path());
        // After the database is complete.
        write_files(root.path());
        assert_migrated(root.path());
        // While the files are deleted.
        write_files(root.path());
        invalidate(root.path()).unwrap();
        fs::remove_file(root.path().join(FILES[1].0)).unwrap();
        assert_migrated(root.path());
    }

    #[test]
    fn files_of_another_node_are_deleted() {
        let root = tempfile::tempdir().unwrap();
        write_files(root.path());
        assert_eq!(Store::open(root.path().to_owned(), b"another").unwrap().recall(PODS), None);
        assert!(names(root.path()).unwrap().is_empty());
    }
}
