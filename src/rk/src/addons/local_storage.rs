//! Creates the built-in provisioner's objects: the `local-path` StorageClasses, its ConfigMap and the snapshot CRDs.
//! It also creates the StorageClasses `replicated` and `shared` at each start.
//!
//! Existing objects are not modified. The ConfigMap is created last and marks the setup as done, so a StorageClass that
//! an administrator deleted is not recreated. The VolumeSnapshotClass is recreated only if it was lost with its CRD.
//! Rancher's local-path-provisioner uses the same names, so `--disable local-storage` deletes only objects that it has
//! not taken over.

use crate::addons::{METRICS_SERVER, RUNTIMES, cluster_dns, helm_charts, load_balancers};
use crate::manifests;
use crate::web::dashboard;
use anyhow::{Context, ensure};
use client::Api;
use client::backoff::Backoff;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Client;
use kube::api::{DeleteParams, ListParams, ObjectMeta, Patch, PatchParams, Preconditions};
use objects::snapshots::VolumeSnapshotClass;
use objects::volumes::annotation;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const PART: &str = "local-storage";
/// The other names that `--disable` accepts.
const OTHER_COMPONENTS: [&str; 8] = [
    cluster_dns::PART,
    dashboard::PART,
    helm_charts::PART,
    "ingress",
    METRICS_SERVER,
    RUNTIMES,
    load_balancers::PART,
    "traefik",
];
const CLASS: &str = "local-path";
const SNAPSHOT_CLASS_CRD: &str = "volumesnapshotclasses.snapshot.storage.k8s.io";
/// The annotation of the ConfigMap with the UID of the last CRD for which the VolumeSnapshotClass was recreated.
const RESTORED_FOR: &str = "rk.io/snapshot-class-crd";
const CONFIG: (&str, &str) = ("kube-system", "local-path-config");
/// The first attempt runs before the snapshot CRDs are established.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));

/// Whether `--disable` knows a component of this name.
pub(crate) fn is_component(name: &str) -> bool {
    name == PART || OTHER_COMPONENTS.contains(&name)
}

/// The volume directory on every node, or `None` if the provisioner is disabled.
pub(crate) fn resolve(
    disable: &[String],
    directory: Option<PathBuf>,
    data_dir: &Path,
) -> anyhow::Result<Option<String>> {
    let directory = directory.unwrap_or_else(|| data_dir.join("storage"));
    let text =
        directory.to_str().context("--default-local-storage-path must be UTF-8")?.trim_end_matches('/').to_owned();
    ensure!(
        directory.is_absolute() && !text.is_empty(),
        "--default-local-storage-path {directory:?} must be an absolute path, and not /"
    );
    Ok((!disable.iter().any(|part| part == PART)).then_some(text))
}

/// Creates or removes the objects, retrying until it succeeds.
pub(crate) async fn ensure(client: Client, wanted: bool, stop: CancellationToken) {
    let trying = async {
        let mut backoff = Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1);
        while let Err(error) = sync(&client, wanted).await {
            tracing::debug!(error = format!("{error:#}"), "cannot sync the local-path StorageClasses; retrying");
            tokio::time::sleep(backoff.next_delay()).await;
        }
    };
    stop.run_until_cancelled(trying).await;
}

/// The ConfigMap must not be created while a class is missing, such as before the snapshot CRDs are established.
fn classes_and_config() -> (&'static str, &'static str) {
    embedded::LOCAL_STORAGE.rsplit_once("\n---\n").unwrap_or_default()
}

fn snapshot_class_manifest() -> &'static str {
    let (classes, _) = classes_and_config();
    classes.rsplit_once("\n---\n").unwrap_or_default().1
}

async fn sync(client: &Client, wanted: bool) -> anyhow::Result<()> {
    manifests::create_missing(client, embedded::SNAPSHOT_DEFINITIONS).await?;
    if wanted {
        manifests::create_missing(client, embedded::REPLICATED_STORAGE).await?;
        manifests::create_missing(client, embedded::SHARED_STORAGE).await?;
    }
    let configs: Api<ConfigMap> = Api::namespaced(client.clone(), CONFIG.0);
    match (wanted, configs.get_opt(CONFIG.1).await?) {
        (true, None) => {
            let (classes, config) = classes_and_config();
            manifests::create_missing(client, classes).await?;
            manifests::create_missing(client, config).await
        }
        (true, Some(config)) => Box::pin(restore_snapshot_class(client, &configs, &config)).await,
        (false, config) => Box::pin(remove(client, &configs, config)).await,
    }
}

/// Recreates the VolumeSnapshotClass after its CRD was deleted, such as by `helm uninstall` of a snapshot controller.
async fn restore_snapshot_class(client: &Client, configs: &Api<ConfigMap>, config: &ConfigMap) -> anyhow::Result<()> {
    let crds: Api<CustomResourceDefinition> = Api::all(client.clone());
    let crd = crds.get(SNAPSHOT_CLASS_CRD).await?;
    let is_handled = annotation(&config.metadata, RESTORED_FOR) == crd.metadata.uid.as_deref();
    if is_handled || crd.metadata.creation_timestamp <= config.metadata.creation_timestamp {
        return Ok(());
    }

    let snapshot_classes: Api<VolumeSnapshotClass> = Api::all(client.clone());
    let existing = snapshot_classes.list(&ListParams::default()).await?;
    if !existing.iter().any(is_built_in_snapshot_class) {
        manifests::create_missing(client, snapshot_class_manifest()).await?;
    }

    let patch = json!({"metadata": {"annotations": {RESTORED_FOR: crd.metadata.uid}}});
    configs.patch_meta(CONFIG.1, &PatchParams::default(), &Patch::Merge(patch)).await?;
    Ok(())
}

async fn remove(client: &Client, configs: &Api<ConfigMap>, config: Option<ConfigMap>) -> anyhow::Result<()> {
    // Only the built-in provisioner takes snapshots. `rk status` reads from this class that the provisioner is enabled.
    let snapshot_classes: Api<VolumeSnapshotClass> = Api::all(client.clone());
    if let Some(class) = snapshot_classes.get_opt(CLASS).await?.filter(is_built_in_snapshot_class) {
        client::retry::optional(snapshot_classes.delete(CLASS, &if_unchanged(class.metadata)).await)?;
    }
    let Some(config) = config.filter(|config| !is_external_config(config)) else { return Ok(()) };
    let classes: Api<StorageClass> = Api::all(client.clone());
    if let Some(class) = classes.get_opt(CLASS).await?.filter(|class| !is_reapplied(&class.metadata)) {
        client::retry::optional(classes.delete(CLASS, &if_unchanged(class.metadata)).await)?;
    }
    client::retry::optional(configs.delete(CONFIG.1, &if_unchanged(config.metadata)).await)?;
    Ok(())
}

/// An administrator may give the same name to the class of a CSI driver.
fn is_built_in_snapshot_class(class: &VolumeSnapshotClass) -> bool {
    class.driver == objects::local_volumes::PROVISIONER
}

/// Rancher's provisioner needs this key, which rk does not write.
fn is_external_config(config: &ConfigMap) -> bool {
    config.data.as_ref().is_some_and(|data| data.contains_key("helperPod.yaml"))
}

/// Whether a manifest, `kubectl apply` or Helm has written the object.
fn is_reapplied(metadata: &ObjectMeta) -> bool {
    const ANNOTATIONS: [&str; 2] = ["kubectl.kubernetes.io/last-applied-configuration", "meta.helm.sh/release-name"];
    let mut annotations = metadata.annotations.iter().flat_map(|annotations| annotations.keys());
    manifests::is_from_manifest(metadata) || annotations.any(|name| ANNOTATIONS.contains(&name.as_str()))
}

fn if_unchanged(metadata: ObjectMeta) -> DeleteParams {
    DeleteParams::default().preconditions(Preconditions { uid: None, resource_version: metadata.resource_version })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_config_map_is_created_apart_from_the_classes() {
        let kinds =
            |text: &'static str| text.lines().filter_map(|line| line.strip_prefix("kind: ")).collect::<Vec<_>>();
        let (classes, config) = classes_and_config();
        assert_eq!((kinds(classes), kinds(config)), (vec!["StorageClass", "VolumeSnapshotClass"], vec!["ConfigMap"]));
    }

    #[test]
    fn the_snapshot_class_of_another_driver_is_kept() {
        let class = |driver: &str| VolumeSnapshotClass { driver: driver.to_owned(), ..VolumeSnapshotClass::default() };
        assert!(is_built_in_snapshot_class(&class("rancher.io/local-path")));
        assert!(!is_built_in_snapshot_class(&class("hostpath.csi.k8s.io")));
    }

    #[test]
    fn provisioner_is_disabled_by_name() {
        let ask = |parts: &[&str], folder: Option<&str>| {
            let parts: Vec<String> = parts.iter().map(|part| (*part).to_owned()).collect();
            resolve(&parts, folder.map(PathBuf::from), Path::new("/data"))
        };
        assert_eq!(ask(&[], None).unwrap().as_deref(), Some("/data/storage"));
        assert_eq!(ask(&["traefik"], Some("/mnt/ssd/")).unwrap().as_deref(), Some("/mnt/ssd"));
        assert_eq!(ask(&["traefik", PART], None).unwrap(), None);
        assert_eq!(ask(&["shop"], None).unwrap().as_deref(), Some("/data/storage"), "a manifest's name");
        for bad in ["ssd", "/"] {
            assert!(ask(&[], Some(bad)).unwrap_err().to_string().contains("--default-local-storage-path"), "{bad}");
        }
    }
}
