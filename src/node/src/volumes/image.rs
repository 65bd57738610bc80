//! Image volumes: the content of an image as a read-only folder, from which nothing can be run.
//!
//! They are fetched when a container that mounts them starts, as upstream does: one that nobody mounts need not exist. The
//! image's layers stay for as long as they are mounted; the runtime sees to that.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod, Secret};
use runtime::ImageRecord;

use super::{Mounted, aside, make_folder, table};
use crate::images::{self, NoImage};
use crate::plan::Waiting;
use crate::volumes::VolumeContext;

/// Digits of an image's id in the name of a folder.
const DIGITS: usize = 16;

/// Puts up the image volumes that `container` mounts, by the volumes' names.
pub(crate) async fn set_up(
    context: &VolumeContext,
    pod: &Pod,
    container: &Container,
    secrets: &[Arc<Secret>],
) -> Result<BTreeMap<String, Mounted>, NoImage> {
    let mut all = BTreeMap::new();
    for (name, wanted) in mounted_by(pod, container) {
        let image = images::ensure(&context.image_context, pod, &wanted, secrets).await?;
        let root = context.config.pod_root(pod.metadata.uid.as_deref().unwrap_or_default());
        let folder = place(&root, &name, &image);
        put_up(context, &image, &folder).await.map_err(|error| {
            let now = Timestamp::now();
            let text = format!("failed to mount image volume {name:?}: {error}");
            let retry_at = now.checked_add(SignedDuration::from_secs(10)).unwrap_or(now);
            NoImage { waiting: Waiting::new("CreateContainerError", text), retry_at }
        })?;
        all.insert(name, Mounted { read_only: true, image: Some(image.id), ..Mounted::at(folder) });
    }
    Ok(all)
}

/// Names of image volumes, each with a container that stands for its image: so they are pulled alike.
fn mounted_by(pod: &Pod, container: &Container) -> Vec<(String, Container)> {
    let mounts = container.volume_mounts.as_deref().unwrap_or_default();
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let mounted = volumes.filter(|volume| mounts.iter().any(|mount| mount.name == volume.name));
    let images = mounted.filter_map(|volume| {
        let source = volume.image.as_ref()?;
        let wanted = Container {
            name: container.name.clone(),
            image: source.reference.clone(),
            image_pull_policy: source.pull_policy.clone(),
            ..Container::default()
        };
        Some((volume.name.clone(), wanted))
    });
    images.collect()
}

/// Another image under the same name gets another place: containers keep what they have.
fn place(root: &Path, name: &str, image: &ImageRecord) -> PathBuf {
    let id: String = image.id.trim_start_matches("sha256:").chars().take(DIGITS).collect();
    root.join("volumes/kubernetes.io~image").join(name).join(id)
}

async fn put_up(context: &VolumeContext, image: &ImageRecord, folder: &Path) -> std::io::Result<()> {
    let (images, image, at) = (context.runtime.images().clone(), image.clone(), folder.to_owned());
    let work = move || -> std::io::Result<()> {
        if table::is_listed(&at)? {
            return Ok(());
        }
        make_folder(&at, 0o755)?;
        images.mount(&image, &at)
    };
    aside::run(folder, aside::LOOK, work).await?
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_images_that_the_container_mounts_are_fetched() {
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [], "volumes": [
            {"name": "model", "image": {"reference": "r.lab/model:1", "pullPolicy": "Never"}},
            {"name": "other", "image": {"reference": "r.lab/none"}}, {"name": "cache", "emptyDir": {}}]}}))
        .unwrap();
        let container: Container = serde_json::from_value(json!({"name": "c", "volumeMounts": [
            {"name": "model", "mountPath": "/m"}, {"name": "cache", "mountPath": "/c"}]}))
        .unwrap();
        let found = mounted_by(&pod, &container);
        let [(name, wanted)] = found.as_slice() else { panic!("{found:?}") };
        assert_eq!((name.as_str(), wanted.image.as_deref()), ("model", Some("r.lab/model:1")));
        assert_eq!(wanted.image_pull_policy.as_deref(), Some("Never"));
    }
}
