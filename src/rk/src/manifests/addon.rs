//! AddOns (`k3s.cattle.io/v1`): `kubectl get addons -A` shows which files of the folder were applied, as on k3s. Their kind is there as
//! soon as there is a file.

use super::object::{Object, objects};
use super::pending::Queue;
use super::send::{self, Refusal};
use super::{PAUSES, supply};
use crate::addons::local_storage::is_part;
use client::backoff::Backoff;
use kube::Client;
use kube::core::TypeMeta;
use serde_json::json;
use sha2::{Digest, Sha256};
use std::collections::HashSet;
use std::path::{Path, PathBuf};

/// Whether `--disable` names the file without its ending, or a folder that it is in.
pub(super) fn is_disabled(top: &Path, names: &[String], file: &Path) -> bool {
    let path = file.strip_prefix(top).unwrap_or(file).with_extension("");
    let is_named = |part: &Path| {
        // Files that are called like a part of rk are somebody's own all the same.
        let mut own = names.iter().filter(|name| !name.is_empty() && !is_part(name));
        own.any(|name| Path::new(name) == part)
    };
    path.file_name().is_some_and(|name| is_named(Path::new(name)))
        || path.parent().is_some_and(|folder| folder.ancestors().any(is_named))
}

/// What `--disable` names and is neither a part of rk nor among the `disabled` files. It may be a file of another server.
pub(super) fn unknown<'n>(top: &Path, names: &'n [String], disabled: &[PathBuf]) -> Vec<&'n str> {
    let is_file = |name: &String| disabled.iter().any(|file| is_disabled(top, std::slice::from_ref(name), file));
    let unknown = names.iter().filter(|name| !name.is_empty() && !is_part(name) && !is_file(name));
    unknown.map(String::as_str).collect()
}

/// What is noted of a file once all of it is applied. `None`: its name can be no object's. Files of one name in several folders
/// are told apart, or one that is disabled would take the others' notes for its own.
pub(super) fn record(top: &Path, file: &Path, content: &[u8]) -> Option<Object> {
    let name = file.strip_prefix(top).unwrap_or(file).with_extension("").to_str()?.replace('/', ".");
    if !objects::names::dns1123_subdomain(&name).is_empty() {
        return None;
    }
    let (version, kind, namespace) = ("k3s.cattle.io/v1", "Addon", "kube-system");
    let checksum: String = Sha256::digest(content).iter().map(|byte| format!("{byte:02x}")).collect();
    let body = json!({
        "apiVersion": version,
        "kind": kind,
        "metadata": {"name": name, "namespace": namespace},
        "spec": {"source": file.display().to_string(), "checksum": checksum},
    });
    let types = TypeMeta { api_version: version.to_owned(), kind: kind.to_owned() };
    Some(Object { line: 1, types, namespace: Some(namespace.to_owned()), name, body: body.to_string() })
}

/// Makes their kind before the first of them.
pub(super) async fn define(client: &Client, queue: &Queue, is_defined: &mut bool) {
    if !*is_defined && !queue.is_empty() {
        *is_defined = supply(client, embedded::ADDON_DEFINITION).await.is_ok();
    }
}

/// What makes an object another one: group, kind, namespace, name.
type Identity = [String; 4];

fn identity(object: &Object) -> Identity {
    let group = object.types.api_version.rsplit_once('/').map_or("", |(group, _)| group);
    let namespace = object.namespace.as_deref().unwrap_or("default");
    [group, object.types.kind.as_str(), namespace, object.name.as_str()].map(str::to_owned)
}

/// The objects of a file, and what is noted of it.
fn parts(top: &Path, file: &Path) -> (Vec<Object>, Option<Object>) {
    let content = std::fs::read(file).unwrap_or_default();
    let text = objects::yaml::lossy_text(&content).into_owned() + "\n";
    (objects(&text).into_iter().flatten().collect(), record(top, file, &content))
}

/// Removes what disabled files have made, once, unless `wanted` files have it as well. The files stay for the day on which they are
/// wanted again.
pub(super) async fn withdraw(client: &Client, top: &Path, files: Vec<PathBuf>, wanted: Vec<PathBuf>) {
    if files.is_empty() {
        return;
    }
    let all = wanted.iter().map(|file| parts(top, file)).flat_map(|(found, record)| found.into_iter().chain(record));
    let kept: HashSet<Identity> = all.map(|object| identity(&object)).collect();
    for file in files {
        let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
        while let Err(refusal) = withdraw_one(client, top, &file, &kept).await {
            tracing::debug!(file = %file.display(), %refusal, "a disabled manifest is withdrawn later");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}

async fn withdraw_one(client: &Client, top: &Path, file: &Path, kept: &HashSet<Identity>) -> Result<(), Refusal> {
    let (found, Some(record)) = parts(top, file) else { return Ok(()) };
    match send::exists(client, &record).await {
        Ok(true) => {}
        Err(refusal) if refusal.passes => return Err(refusal),
        Ok(false) | Err(_) => return Ok(()),
    }
    // What came last may need what came first.
    let going: Vec<&Object> = found.iter().rev().filter(|object| goes(object, kept)).collect();
    for object in going {
        remove(client, file, object).await?;
    }
    tracing::info!(file = %file.display(), "what a disabled manifest has made is removed");
    // `a/b.yaml` and `a.b.yaml` share it.
    if kept.contains(&identity(&record)) { Ok(()) } else { send::delete(client, &record).await }
}

/// With namespaces and definitions would go what others have put there.
fn goes(object: &Object, kept: &HashSet<Identity>) -> bool {
    !["Namespace", "CustomResourceDefinition"].contains(&object.types.kind.as_str())
        && !kept.contains(&identity(object))
}

/// What cannot be removed keeps nothing else back.
async fn remove(client: &Client, file: &Path, object: &Object) -> Result<(), Refusal> {
    match send::delete(client, object).await {
        Err(refusal) if !refusal.passes => {
            tracing::warn!(file = %file.display(), name = object.name, %refusal, "not removed");
            Ok(())
        }
        done => done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::ConfigMap;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta};

    #[test]
    fn files_and_folders_are_disabled_by_name_but_not_for_parts_of_rk() {
        let names = ["shop", "lab/old", "traefik", ""].map(str::to_owned);
        let ask = |file: &str| is_disabled(Path::new("/m"), &names, &Path::new("/m").join(file));
        assert!(ask("shop.yaml") && ask("sub/shop.json") && ask("shop/a.yaml") && ask("lab/old/deep/a.yaml"));
        assert!(!ask("shop2.yaml") && !ask("lab/a.yaml") && !ask("traefik.yaml"));
    }

    #[test]
    fn a_misspelt_name_is_found_out() {
        let names = ["shop", "lab", "treafik", "traefik", ""].map(str::to_owned);
        let files = ["/m/shop.yaml", "/m/lab/a.yaml"].map(PathBuf::from);
        assert_eq!(unknown(Path::new("/m"), &names, &files), ["treafik"]);
    }

    #[test]
    fn a_file_is_noted_by_its_name_with_its_checksum() {
        let record = |file: &str| record(Path::new("/m"), &Path::new("/m").join(file), b"");
        let noted = record("shop.yaml").unwrap();
        assert_eq!((noted.name.as_str(), noted.namespace.as_deref()), ("shop", Some("kube-system")));
        assert!(noted.body.contains("e3b0c44298fc1c14") && noted.body.contains("/m/shop.yaml"), "{}", noted.body);
        let names = ["shop.v1.yaml", "shop.v2.yaml", "a/shop.yaml", "b/c/shop.json", "My_shop.yaml"];
        let names = names.map(|file| record(file).map_or_else(String::new, |noted| noted.name));
        assert_eq!(names, ["shop.v1", "shop.v2", "a.shop", "b.c.shop", ""]);
        assert!(objects(embedded::ADDON_DEFINITION).iter().all(Result::is_ok));
    }

    fn map(name: &str, writer: &str) -> ConfigMap {
        let fields = ManagedFieldsEntry { manager: Some(writer.to_owned()), ..ManagedFieldsEntry::default() };
        let metadata = ObjectMeta {
            name: Some(name.to_owned()),
            namespace: Some("default".to_owned()),
            managed_fields: Some(vec![fields]),
            ..ObjectMeta::default()
        };
        ConfigMap { metadata, ..ConfigMap::default() }
    }

    #[tokio::test]
    async fn a_disabled_file_takes_back_what_it_alone_has_made() {
        let api = FakeApi::new();
        for (name, writer) in [("made", "rk-manifests"), ("shared", "rk-manifests"), ("own", "kubectl")] {
            api.put(&map(name, writer)).unwrap();
        }
        let text = |names: &[&str]| {
            let one = |name: &&str| format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}}}}}\n");
            names.iter().map(one).collect::<Vec<_>>().join("---\n")
        };
        let read = |text: &str| objects(text).into_iter().map(Result::unwrap).collect::<Vec<_>>();
        let shared = text(&["shared"]).replace("name:", "namespace: default, name:");
        let kept: HashSet<Identity> = read(&shared).iter().map(identity).collect();
        for object in read(&text(&["made", "shared", "own", "missing"])).iter().filter(|object| goes(object, &kept)) {
            remove(&api.client(), Path::new("/m/shop.yaml"), object).await.unwrap();
        }
        let mut left: Vec<_> = api.list::<ConfigMap>().into_iter().filter_map(|map| map.metadata.name).collect();
        left.sort();
        assert_eq!(left, ["own", "shared"]);
        let space = read("{apiVersion: v1, kind: Namespace, metadata: {name: shop}}\n");
        assert!(!goes(&space[0], &HashSet::new()), "others may have put something there");
    }
}
