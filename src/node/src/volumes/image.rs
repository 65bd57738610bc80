//! Image volumes: an image's contents as a read-only, noexec directory.
//!
//! As upstream does, the image is pulled when a container that mounts it starts, so an unmounted image need not exist.
//! The runtime keeps the image's layers for as long as they are mounted.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod, Secret};
use runtime::ImageRecord;
use runtime::images::ImageUse;

use super::{MountedVolume, create_dir, hung_io, mountinfo};
use crate::images::{self, ImageUnavailable};
use crate::plan::WaitingState;
use crate::volumes::VolumeContext;

/// The number of digits of the image ID in the directory name.
const ID_DIGITS: usize = 16;

/// Mounts the image volumes that `container` uses, and returns them by name.
pub(crate) async fn set_up(
    context: &VolumeContext,
    pod: &Pod,
    container: &Container,
    secrets: &[Arc<Secret>],
) -> Result<BTreeMap<String, MountedVolume>, ImageUnavailable> {
    let mut all = BTreeMap::new();
    for (name, wanted) in mounted_by(pod, container) {
        let image = images::ensure(&context.image_context, pod, &wanted, secrets, ImageUse::Volume).await?;
        let root = context.config.pod_root(pod.metadata.uid.as_deref().unwrap_or_default());
        let dir = mount_path(&root, &name, &image);
        mount_image(context, &image, &dir).await.map_err(|error| {
            let now = Timestamp::now();
            let text = format!("failed to mount image volume {name:?}: {error}");
            let retry_at = now.checked_add(SignedDuration::from_secs(10)).unwrap_or(now);
            ImageUnavailable { waiting: WaitingState::new("CreateContainerError", text), retry_at }
        })?;
        all.insert(name, MountedVolume { read_only: true, image: Some(image.id), ..MountedVolume::at(dir) });
    }
    Ok(all)
}

/// The container's image volumes, each with a synthetic container so that its image is pulled like any other.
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

/// A different image under the same name gets a different path, so running containers keep theirs.
fn mount_path(root: &Path, name: &str, image: &ImageRecord) -> PathBuf {
    let id: String = image.id.trim_start_matches("sha256:").chars().take(ID_DIGITS).collect();
    root.join("volumes/kubernetes.io~image").join(name).join(id)
}

async fn mount_image(context: &VolumeContext, image: &ImageRecord, dir: &Path) -> std::io::Result<()> {
    let (images, image, at) = (context.runtime.images().clone(), image.clone(), dir.to_owned());
    let work = move || -> std::io::Result<()> {
        if mountinfo::is_listed(&at)? {
            return Ok(());
        }
        create_dir(&at, 0o755)?;
        images.mount(&image, &at)
    };
    hung_io::run(dir, hung_io::STAT_TIMEOUT, work).await?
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
