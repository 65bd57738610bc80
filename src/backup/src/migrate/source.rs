//! Reads the objects of a k3s cluster from disk: kine's SQLite database, or an etcd database or snapshot.

use super::{bolt, sqlite, stored_versions};
use anyhow::{Context, bail, ensure};
use apiserver::EncryptionConfiguration;
use objects::protobuf;
use serde_json::Value;
use sqlite::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

const ROOT: &[u8] = b"/registry/";
/// The prefix of encrypted values.
const ENCRYPTED: &[u8] = b"k8s:enc:";
/// Numerous short-lived objects, and the API server's internal records, which have no name.
const SKIPPED_PREFIXES: [&[u8]; 5] = [
    b"/registry/events/",
    b"/registry/leases/",
    b"/registry/masterleases/",
    b"/registry/peerserverleases/",
    b"/registry/ranges/",
];
/// kine writes this key at startup. Its value is not an object.
const HEALTH_KEY: &[u8] = b"/registry/health";

/// Values by their keys, as they are stored.
type Stored = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Default)]
pub(super) struct SourceObjects {
    pub(super) objects: Vec<Value>,
    /// The keys that could not be decoded, with the reason.
    pub(super) unreadable: Vec<(String, String)>,
}

/// Finds the datastore in a k3s data directory, or accepts a file.
pub(super) fn datastore(from: &Path) -> anyhow::Result<PathBuf> {
    if from.is_file() {
        return Ok(from.to_owned());
    }
    let places = ["server/db/etcd/member/snap/db", "server/db/state.db"].map(|place| from.join(place));
    let found = places.iter().find(|place| place.is_file());
    found.cloned().with_context(|| {
        format!(
            "{} has neither server/db/state.db nor server/db/etcd: set --from to the k3s data directory or a \
             snapshot",
            from.display()
        )
    })
}

/// k3s's encryption configuration, or an empty one if it has none.
pub(super) fn encryption(from: &Path, given: Option<&Path>) -> anyhow::Result<EncryptionConfiguration> {
    let usual = from.join("server/cred/encryption-config.json");
    let path = given.unwrap_or(&usual);
    match std::fs::read_to_string(path) {
        Ok(text) => EncryptionConfiguration::parse(&text).with_context(|| format!("cannot read {}", path.display())),
        Err(error) if given.is_none() && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(EncryptionConfiguration::default())
        }
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// All objects of a datastore.
pub(super) fn read(datastore: &Path, keys: &EncryptionConfiguration) -> anyhow::Result<SourceObjects> {
    let place = || format!("read {}", datastore.display());
    let mut head = Vec::new();
    File::open(datastore).and_then(|file| file.take(64).read_to_end(&mut head)).with_context(place)?;
    let stored = if head.starts_with(sqlite::MAGIC) {
        read_kine(datastore)
    } else if bolt::has_magic(&head) {
        read_etcd(datastore)
    } else if head.starts_with(b"PK") {
        bail!("{}: this snapshot is compressed: unzip it first", datastore.display())
    } else {
        bail!("{}: not an SQLite or etcd database", datastore.display())
    };
    let mut found = SourceObjects::default();
    for (key, value) in stored.with_context(place)? {
        match object(&key, &value, keys) {
            Ok(object) => found.objects.push(object),
            Err(error) => found.unreadable.push((String::from_utf8_lossy(&key).into_owned(), format!("{error:#}"))),
        }
    }
    Ok(found)
}

fn is_wanted(key: &[u8]) -> bool {
    key.starts_with(ROOT) && key != HEALTH_KEY && !SKIPPED_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// kine stores a row for each change of a key. The last one wins.
fn read_kine(path: &Path) -> anyhow::Result<Stored> {
    let mut stored = Stored::new();
    sqlite::Database::open(path)?.rows("kine", &mut |_, columns| {
        let [_, Cell::Bytes(key), _, deleted, _, _, _, value, ..] = &columns[..] else { return Ok(()) };
        if is_wanted(key) {
            match value {
                Cell::Bytes(value) if *deleted != Cell::Number(1) => stored.insert(key.clone(), value.clone()),
                _ => stored.remove(key),
            };
        }
        Ok(())
    })?;
    Ok(stored)
}

fn read_etcd(path: &Path) -> anyhow::Result<Stored> {
    let mut stored = Stored::new();
    bolt::Database::open(path)?.revisions(&mut |revision| {
        if is_wanted(&revision.key) {
            match revision.value {
                Some(value) => stored.insert(revision.key, value),
                None => stored.remove(&revision.key),
            };
        }
        Ok(())
    })?;
    Ok(stored)
}

fn object(key: &[u8], value: &[u8], keys: &EncryptionConfiguration) -> anyhow::Result<Value> {
    let opened = if value.starts_with(ENCRYPTED) {
        Some(
            keys.open(key, value)
                .context("cannot decrypt it with the k3s encryption keys; see --encryption-provider-config")?,
        )
    } else {
        None
    };
    let value = opened.as_deref().unwrap_or(value);
    let mut object: Value = if value.starts_with(protobuf::MAGIC) {
        protobuf::decode(stored_versions::convert_protobuf(value).as_deref().unwrap_or(value))?.value
    } else {
        serde_json::from_slice(value)?
    };
    ensure!(object["kind"].is_string() && object["metadata"]["name"].is_string(), "not a Kubernetes object");
    stored_versions::convert_crd(&mut object);
    Ok(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(found: &SourceObjects) -> BTreeMap<&str, &Value> {
        let named =
            found.objects.iter().map(|object| (object["metadata"]["name"].as_str().unwrap(), &object["data"]["k"]));
        named.collect()
    }

    #[test]
    fn reads_the_newest_objects_from_sqlite() {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/migrate/fixtures/kine.db");
        let found = read(&fixture, &EncryptionConfiguration::default()).unwrap();
        let values = values(&found);
        assert_eq!((values.len(), values["c4"], values["c5"]), (12, &Value::from("of the log"), &Value::from("5")));
        assert!(!values.contains_key("c3") && found.unreadable.is_empty());
    }

    #[test]
    fn reads_an_etcd_snapshot_and_reports_invalid_values() {
        let path = std::env::temp_dir().join(format!("rk-migrate-{}", std::process::id()));
        std::fs::write(&path, bolt::tests::snapshot()).unwrap();
        let found = read(&path, &EncryptionConfiguration::default()).unwrap();
        assert_eq!(values(&found), BTreeMap::from([("a", &Value::from("new"))]));
        assert_eq!(found.unreadable.len(), 1);
        assert!(found.unreadable[0].0.ends_with("/big"));
        std::fs::write(&path, "PK\u{3}\u{4}").unwrap();
        let refused = read(&path, &EncryptionConfiguration::default()).err().unwrap().to_string();
        assert!(refused.contains("unzip it first"), "{refused}");
        std::fs::remove_file(&path).unwrap();
    }

    #[test]
    fn decrypts_secrets_with_the_k3s_keys() {
        // Encrypted with AES-CBC as by kube-apiserver, with an all-zero key and IV.
        let keys = r#"{"kind": "EncryptionConfiguration", "apiVersion": "apiserver.config.k8s.io/v1", "resources": [{
            "resources": ["secrets"], "providers": [{"aescbc": {"keys": [{"name": "k",
            "secret": "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="}]}}, {"identity": {}}]}]}"#;
        let keys = EncryptionConfiguration::parse(keys).unwrap();
        let sealed = hex(SEALED);
        let value = [b"k8s:enc:aescbc:v1:k:".as_slice(), &[0; 16], &sealed].concat();
        let opened = object(b"/registry/secrets/a/b", &value, &keys).unwrap();
        assert_eq!(opened["metadata"]["name"], "b");
        let refused = object(b"/registry/secrets/a/b", &value, &EncryptionConfiguration::default()).unwrap_err();
        assert!(refused.to_string().contains("cannot decrypt"), "{refused}");
    }

    const SEALED: &str =
        "2ae88052453e6162abcd7aa1fbad0cd2d223d00c14120b42a24377a247c906633eb4cc88664a3808fa77c7a56a2446dd";

    fn hex(text: &str) -> Vec<u8> {
        let pairs = text.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).unwrap());
        pairs.map(|pair| u8::from_str_radix(pair, 16).unwrap()).collect()
    }

    #[test]
    fn skips_internal_keys() {
        for key in
            ["ranges/servicenodeports", "ranges/serviceips", "masterleases/10.0.0.1", "peerserverleases/a", "health"]
        {
            assert!(!is_wanted(format!("/registry/{key}").as_bytes()), "{key}");
        }
        for key in ["health.example.com/checks/a/b", "limitranges/a/b", "services/specs/a/b"] {
            assert!(is_wanted(format!("/registry/{key}").as_bytes()), "{key}");
        }
    }

    #[test]
    fn finds_the_wal_behind_a_symbolic_link() {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/migrate/fixtures/kine.db");
        let link = std::env::temp_dir().join(format!("rk-migrate-link-{}", std::process::id()));
        std::os::unix::fs::symlink(fixture, &link).unwrap();
        let found = read(&link, &EncryptionConfiguration::default());
        std::fs::remove_file(&link).unwrap();
        assert_eq!(values(&found.unwrap())["c4"], "of the log");
    }
}
