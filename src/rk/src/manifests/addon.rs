//! Addon objects (`k3s.cattle.io/v1`), which record the applied files for `kubectl get addons -A`, as in k3s. The CRD
//! is created with the first file. This module also removes the objects of disabled files.

use super::object::{ManifestObject, objects};
use super::pending::ApplyQueue;
use super::server_side_apply::{self, ApplyError};
use super::{BACKOFF_RANGE, create_missing};
use crate::addons::local_storage::is_component;
use client::backoff::Backoff;
use kube::Client;
use kube::core::TypeMeta;
use serde_json::json;
use sha2::{Digest, Sha256};
use std::collections::HashSet;
use std::path::{Path, PathBuf};

/// Whether `--disable` names the file, without its extension, or a parent directory.
pub(super) fn is_disabled(root: &Path, names: &[String], file: &Path) -> bool {
    let path = file.strip_prefix(root).unwrap_or(file).with_extension("");
    let is_named = |part: &Path| {
        // A user's file is not disabled just because it is named like an rk component.
        let mut own = names.iter().filter(|name| !name.is_empty() && !is_component(name));
        own.any(|name| Path::new(name) == part)
    };
    path.file_name().is_some_and(|name| is_named(Path::new(name)))
        || path.parent().is_some_and(|directory| directory.ancestors().any(is_named))
}

/// The `--disable` values that match neither a component nor a `disabled` file. They may name files on another server.
pub(super) fn unknown<'n>(root: &Path, names: &'n [String], disabled: &[PathBuf]) -> Vec<&'n str> {
    let is_file = |name: &String| disabled.iter().any(|file| is_disabled(root, std::slice::from_ref(name), file));
    let unknown = names.iter().filter(|name| !name.is_empty() && !is_component(name) && !is_file(name));
    unknown.map(String::as_str).collect()
}

/// The Addon for a fully applied file, or `None` if its name is invalid. The name includes the subdirectory, so that
/// disabling one file does not affect another of the same name.
pub(super) fn record(root: &Path, file: &Path, content: &[u8]) -> Option<ManifestObject> {
    let name = file.strip_prefix(root).unwrap_or(file).with_extension("").to_str()?.replace('/', ".");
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
    Some(ManifestObject { line: 1, types, namespace: Some(namespace.to_owned()), name, body: body.to_string() })
}

/// Creates the Addon CRD before the first Addon.
pub(super) async fn define(client: &Client, queue: &ApplyQueue, is_defined: &mut bool) {
    if !*is_defined && !queue.is_empty() {
        *is_defined = create_missing(client, embedded::ADDON_DEFINITION).await.is_ok();
    }
}

/// Group, kind, namespace and name.
type ObjectId = [String; 4];

fn identity(object: &ManifestObject) -> ObjectId {
    let group = object.types.api_version.rsplit_once('/').map_or("", |(group, _)| group);
    let namespace = object.namespace.as_deref().unwrap_or("default");
    [group, object.types.kind.as_str(), namespace, object.name.as_str()].map(str::to_owned)
}

/// The objects of a file, and its Addon.
fn read_file(root: &Path, file: &Path) -> (Vec<ManifestObject>, Option<ManifestObject>) {
    let content = std::fs::read(file).unwrap_or_default();
    let text = objects::yaml::lossy_text(&content).into_owned() + "\n";
    (objects(&text).into_iter().flatten().collect(), record(root, file, &content))
}

/// Deletes the objects of disabled files once, except those that `wanted` files also define. The files themselves are
/// kept.
pub(super) async fn withdraw(client: &Client, root: &Path, files: Vec<PathBuf>, wanted: Vec<PathBuf>) {
    if files.is_empty() {
        return;
    }
    let all =
        wanted.iter().map(|file| read_file(root, file)).flat_map(|(found, record)| found.into_iter().chain(record));
    let kept: HashSet<ObjectId> = all.map(|object| identity(&object)).collect();
    for file in files {
        let mut backoff = Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1);
        while let Err(refusal) = withdraw_one(client, root, &file, &kept).await {
            tracing::debug!(file = %file.display(), %refusal, "cannot delete the objects of a disabled manifest; retrying");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}

async fn withdraw_one(client: &Client, root: &Path, file: &Path, kept: &HashSet<ObjectId>) -> Result<(), ApplyError> {
    let (found, Some(record)) = read_file(root, file) else { return Ok(()) };
    match server_side_apply::exists(client, &record).await {
        Ok(true) => {}
        Err(refusal) if refusal.is_transient => return Err(refusal),
        Ok(false) | Err(_) => return Ok(()),
    }
    // Delete in reverse order, because later objects may depend on earlier ones.
    let going: Vec<&ManifestObject> = found.iter().rev().filter(|object| should_delete(object, kept)).collect();
    for object in going {
        remove(client, file, object).await?;
    }
    tracing::info!(file = %file.display(), "deleted the objects of a disabled manifest");
    // `a/b.yaml` and `a.b.yaml` share one Addon.
    if kept.contains(&identity(&record)) { Ok(()) } else { server_side_apply::delete(client, &record).await }
}

/// Namespaces and CRDs are kept, because deleting them would delete other objects too.
fn should_delete(object: &ManifestObject, kept: &HashSet<ObjectId>) -> bool {
    !["Namespace", "CustomResourceDefinition"].contains(&object.types.kind.as_str())
        && !kept.contains(&identity(object))
}

/// A permanent failure is logged and does not block the other deletions.
async fn remove(client: &Client, file: &Path, object: &ManifestObject) -> Result<(), ApplyError> {
    match server_side_apply::delete(client, object).await {
        Err(refusal) if !refusal.is_transient => {
            tracing::warn!(file = %file.display(), name = object.name, %refusal, "cannot delete an object of a disabled manifest; skipping it");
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
    fn disables_files_and_directories_but_not_by_component_name() {
        let names = ["shop", "lab/old", "traefik", ""].map(str::to_owned);
        let ask = |file: &str| is_disabled(Path::new("/m"), &names, &Path::new("/m").join(file));
        assert!(ask("shop.yaml") && ask("sub/shop.json") && ask("shop/a.yaml") && ask("lab/old/deep/a.yaml"));
        assert!(!ask("shop2.yaml") && !ask("lab/a.yaml") && !ask("traefik.yaml"));
    }

    #[test]
    fn detects_an_unknown_disable_value() {
        let names = ["shop", "lab", "treafik", "traefik", ""].map(str::to_owned);
        let files = ["/m/shop.yaml", "/m/lab/a.yaml"].map(PathBuf::from);
        assert_eq!(unknown(Path::new("/m"), &names, &files), ["treafik"]);
    }

    #[test]
    fn addon_has_the_file_name_and_checksum() {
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
    async fn disabling_a_file_deletes_only_its_own_objects() {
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
        let kept: HashSet<ObjectId> = read(&shared).iter().map(identity).collect();
        for object in
            read(&text(&["made", "shared", "own", "missing"])).iter().filter(|object| should_delete(object, &kept))
        {
            remove(&api.client(), Path::new("/m/shop.yaml"), object).await.unwrap();
        }
        let mut left: Vec<_> = api.list::<ConfigMap>().into_iter().filter_map(|map| map.metadata.name).collect();
        left.sort();
        assert_eq!(left, ["own", "shared"]);
        let space = read("{apiVersion: v1, kind: Namespace, metadata: {name: shop}}\n");
        assert!(!should_delete(&space[0], &HashSet::new()), "others may have put something there");
    }
}
