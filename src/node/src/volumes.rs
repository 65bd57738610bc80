//! The volume manager: sets up a pod's volumes before its containers start, keeps them up to date, and tears them down
//! afterwards.
//!
//! The layout is `<root>/pods/<uid>/volumes/kubernetes.io~<kind>/<name>`. Every step is idempotent, so a restarted node
//! repeats them for the pods that it adopts. Volumes with data from API objects are written here (`payload`). Every
//! other volume type has its own module (`volume_plugins`). `tear_down` removes all of them.

mod atomic_writer;
mod block;
pub(crate) mod bound_files;
pub(crate) mod csi;
mod deleted_pods;
mod empty_dir;
mod ext4;
mod fs_group;
mod host_path;
mod hung_io;
pub(crate) mod image;
mod iscsi;
pub(crate) mod local;
pub(crate) mod local_expansion;
mod mount_options;
pub(crate) mod mountinfo;
pub(crate) mod mounts;
mod nested_mounts;
mod nfs;
pub(crate) mod payload;
mod pod_certificates;
mod pvc;
pub(crate) mod referenced_objects;
pub(crate) mod replicated;
pub(crate) mod selinux;
mod server_address;
pub(crate) mod shared;
pub(crate) mod subpath;
pub(crate) mod tear_down;
mod tokens;
mod trust_bundles;
mod volume_plugins;
pub(crate) mod volume_stats;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use client::format_error;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use runtime::{Runtime, block_in_place};
use tokio::sync::Notify;

use self::csi::CsiManager;
use self::local::LocalVolumes;
use self::referenced_objects::ReferenceCache;
use self::selinux::Relabel;
use self::volume_stats::MountedVolumes;
use crate::context::{Context, deref_to_base};
use crate::file_name::{FileName, InvalidFileName};
use crate::images::ImageContext;
use crate::metrics::kubelet_metrics::KubeletMetrics;
use crate::plan::PodFailure;
use crate::pod_memory::{PodMemory, PodMemoryError, Reservation};
use crate::spec::containers;
use crate::spec::downward_api::{Allocatable, PodAddresses};
use payload::{PayloadError, PayloadInput};

/// The plugin directory in which PersistentVolumes of every type can be found by name.
pub(crate) const PV_LINK_KIND: &str = "claim";

/// The plugin directory of CSI volumes. Only their drivers unmount them, and only `csi` deletes their files.
pub(crate) const CSI_KIND_DIR: &str = "kubernetes.io~csi";

/// The size above which a volume needs [`VolumeContext::large_payload`].
const LARGE_PAYLOAD_BYTES: usize = 1 << 20;
/// The limit for all env files of one container.
const MAX_ENV_FILES_BYTES: usize = 16 << 20;

/// The handles that the volume manager needs.
pub(crate) struct VolumeContext {
    pub(crate) base: Arc<Context>,
    pub(crate) runtime: Runtime,
    pub(crate) references: ReferenceCache,
    pub(crate) pod_memory: PodMemory,
    /// Held while the files of a large volume are in memory, so that many pods cannot build theirs at once.
    pub(crate) large_payload: tokio::sync::Mutex<()>,
    pub(crate) volumes: Arc<MountedVolumes>,
    pub(crate) local: LocalVolumes,
    pub(crate) replicated: replicated::ReplicatedVolumes,
    pub(crate) shared: shared::SharedVolumes,
    pub(crate) transfers: local::transfers::Transfers,
    pub(crate) csi: Arc<CsiManager>,
    pub(crate) metrics: Arc<KubeletMetrics>,
    pub(crate) image_context: Arc<ImageContext>,
}

deref_to_base!(VolumeContext);

/// Why a volume could not be set up. It is reported as a `FailedMount` event.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error(transparent)]
    Name(#[from] InvalidFileName),
    #[error(transparent)]
    Payload(#[from] PayloadError),
    #[error(transparent)]
    NodeMemory(#[from] PodMemoryError),
    #[error(transparent)]
    HostPath(#[from] host_path::HostPathError),
    #[error(transparent)]
    Claim(#[from] pvc::PvcError),
    #[error(transparent)]
    Local(#[from] local::LocalVolumeError),
    #[error(transparent)]
    Replicated(io::Error),
    #[error(transparent)]
    Shared(#[from] shared::SharedVolumeError),
    #[error(transparent)]
    EmptyDir(#[from] empty_dir::EmptyDirError),
    #[error(transparent)]
    Block(#[from] block::BlockError),
    #[error(transparent)]
    Nfs(#[from] nfs::NfsError),
    #[error(transparent)]
    Iscsi(#[from] iscsi::IscsiError),
    #[error(transparent)]
    Csi(#[from] Box<csi::MountFailure>),
    #[error(transparent)]
    Certificate(#[from] pod_certificates::CertificateError),
    #[error("failed to fetch token")]
    Token(#[source] Box<kube::Error>),
    #[error("{0}")]
    Unsupported(String),
    #[error("volume {volume} has volumeMode {mode}, but is specified in {list}")]
    Mode { volume: String, mode: &'static str, list: &'static str },
    #[error("volume {0:?} is not in the pod spec")]
    NotInSpec(String),
    #[error("{}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("subPath {sub:?} of volume {volume:?}")]
    SubPath { volume: String, sub: String, source: io::Error },
    #[error("the image of volume {volume:?} does not contain {sub:?}")]
    NotInImage { volume: String, sub: String },
    #[error("variable {0} in subPathExpr is not set or is empty")]
    SubPathExpr(String),
}

impl VolumeError {
    /// Returns the message of the `FailedMount` event.
    pub(crate) fn event_message(&self, volume: &str) -> String {
        match self {
            VolumeError::Csi(failure) => failure.event_message(),
            VolumeError::Mode { .. } => format!(
                "Unable to attach or mount volumes: unmounted volumes=[{volume}], unattached volumes=[], \
                 failed to process volumes=[{volume}]: {self}"
            ),
            other => format!("MountVolume.SetUp failed for volume \"{volume}\" : {}", format_error(other)),
        }
    }

    /// Whether the volume is being restored or moved.
    pub(crate) fn is_maintenance(&self) -> bool {
        matches!(self, VolumeError::Local(local::LocalVolumeError::Maintenance { .. }))
    }

    /// The pod's failure, if retrying cannot help.
    pub(crate) fn pod_failure(&self) -> Option<PodFailure> {
        if let VolumeError::Csi(failure) = self { failure.pod_failure() } else { None }
    }
}

/// A volume that has been set up.
#[derive(Clone, Debug, Default)]
pub(crate) struct MountedVolume {
    pub(crate) path: PathBuf,
    /// Read-only regardless of the container's mount.
    pub(crate) read_only: bool,
    /// The volume is a block device and not a directory.
    pub(crate) block: bool,
    /// The volume can be expanded, and this node performs the expansion.
    pub(crate) expandable: bool,
    pub(crate) usage_source: UsageSource,
    /// The namespace and name of its PersistentVolumeClaim.
    pub(crate) claim: Option<(String, String)>,
    /// The image of an image volume.
    pub(crate) image: Option<String>,
    /// A supplemental group that all of the pod's containers get for this volume.
    pub(crate) group: Option<u32>,
    pub(crate) relabel: Relabel,
}

impl MountedVolume {
    fn at(path: PathBuf) -> MountedVolume {
        MountedVolume { path, ..MountedVolume::default() }
    }
}

/// How a volume's usage is measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum UsageSource {
    /// Not measured.
    #[default]
    Unmeasured,
    /// From the file system's statistics.
    FileSystem,
    /// By walking its files.
    FileWalk,
}

/// The volumes of one pod.
pub(crate) struct PodVolumes {
    pub(crate) referenced: referenced_objects::PodReferences,
    tokens: tokens::PodTokens,
    certificates: pod_certificates::PodCertificates,
    pub(crate) mounted: BTreeMap<String, MountedVolume>,
    tmpfs_volumes: payload::TmpfsUsage,
    tmpfs_memory: Option<Reservation>,
    wake: Arc<Notify>,
    /// The pod was already running, so its volumes have been set up before.
    pub(crate) adopted: bool,
}

/// The values that the downward API needs in addition to the pod.
pub(crate) struct DownwardApiInputs {
    pub(crate) addresses: PodAddresses,
    pub(crate) allocatable: Allocatable,
}

impl PodVolumes {
    pub(crate) fn new(wake: Arc<Notify>) -> PodVolumes {
        PodVolumes {
            referenced: referenced_objects::PodReferences::default(),
            tokens: tokens::PodTokens::default(),
            certificates: pod_certificates::PodCertificates::default(),
            mounted: BTreeMap::new(),
            tmpfs_volumes: payload::TmpfsUsage::default(),
            tmpfs_memory: None,
            wake,
            adopted: false,
        }
    }

    /// Watches the objects that the pod refers to, and waits until it is known whether they exist.
    pub(crate) async fn watch_references(&mut self, context: &VolumeContext, pod: &Pod) {
        self.referenced.update(&context.references, pod, &self.wake);
        self.referenced.synced().await;
    }

    /// Like [`Self::watch_references`], without waiting. Returns true if all are known; otherwise the worker is woken
    /// when they are.
    pub(crate) fn try_watch_references(&mut self, context: &VolumeContext, pod: &Pod) -> bool {
        self.referenced.update(&context.references, pod, &self.wake);
        self.referenced.is_synced()
    }

    /// Releases the memory of the volumes, after they have been torn down.
    pub(crate) fn release_memory(&mut self) {
        self.tmpfs_volumes = payload::TmpfsUsage::default();
        self.tmpfs_memory = None;
    }

    /// Forces the tokens to be replaced at the next [`Self::refresh`].
    pub(crate) fn renew_tokens(&mut self) {
        self.tokens.renew();
    }

    /// A value that changes whenever the volumes' contents should change.
    pub(crate) fn fingerprint(&self) -> Vec<(String, String)> {
        let mut all = self.referenced.fingerprint();
        all.extend(self.certificates.fingerprint());
        all
    }

    /// Like [`Self::watch_references`], with a short timeout, for a pod whose volumes are already set up.
    pub(crate) async fn watch_references_briefly(&mut self, context: &VolumeContext, pod: &Pod) {
        self.referenced.update_and_wait(&context.references, pod, &self.wake).await;
    }

    /// Reads the container's env files, as far as they exist.
    pub(crate) fn env_files(&self, container: &Container) -> BTreeMap<(String, String), Result<String, String>> {
        let sources = container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref());
        let mut files = BTreeMap::new();
        let mut bytes = 0;
        for wanted in sources.filter_map(|source| source.file_key_ref.as_ref()) {
            let Some(volume) = self.mounted.get(&wanted.volume_name) else { continue };
            let key = (wanted.volume_name.clone(), wanted.path.clone());
            if files.contains_key(&key) {
                continue;
            }
            if bytes > MAX_ENV_FILES_BYTES {
                files.insert(key, Err("the container's env files exceed the limit of 16 MiB in total".to_owned()));
                continue;
            }
            let text = match subpath::read(&volume.path, &wanted.path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                read => read.map_err(|error| error.to_string()),
            };
            bytes += text.as_ref().map_or(0, String::len);
            files.insert(key, text);
        }
        files
    }

    /// Whether all volumes that the containers use are set up, except image volumes.
    pub(crate) fn are_complete(&self, pod: &Pod) -> bool {
        used_volumes(pod).all(|volume| self.mounted.contains_key(&volume.name))
    }

    /// Sets up the missing volumes that containers use. Image volumes are set up with the containers that mount them.
    /// An error includes the volume's name.
    pub(crate) async fn set_up(
        &mut self,
        context: &VolumeContext,
        pod: &Pod,
        inputs: &DownwardApiInputs,
    ) -> Result<(), (String, VolumeError)> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let root = context.config.pod_root(uid);
        for volume in used_volumes(pod) {
            if self.mounted.contains_key(&volume.name) {
                continue;
            }
            let mounted = self.set_up_one(context, pod, volume, &root, inputs).await;
            let mounted = mounted.map_err(|error| (volume.name.clone(), error))?;
            self.mounted.insert(volume.name.clone(), mounted);
        }
        context.volumes.put(uid, &self.mounted);
        local::maintenance::check_mounted(context, uid, &self.mounted).map_err(|(name, error)| (name, error.into()))?;
        if self.adopted { Ok(()) } else { mounts::check(pod, &self.mounted) }
    }

    /// Adds the volumes' groups to a container's supplemental groups.
    pub(crate) fn add_supplemental_groups(&self, groups: &mut Vec<u32>) {
        for group in self.mounted.values().filter_map(|volume| volume.group) {
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
    }

    /// Adds the image volumes that a container mounts.
    pub(crate) fn add_image_volumes(
        &mut self,
        context: &VolumeContext,
        uid: &str,
        images: BTreeMap<String, MountedVolume>,
    ) {
        if !images.is_empty() {
            self.mounted.extend(images);
            context.volumes.put(uid, &self.mounted);
        }
    }

    async fn set_up_one(
        &mut self,
        context: &VolumeContext,
        pod: &Pod,
        volume: &Volume,
        root: &Path,
        inputs: &DownwardApiInputs,
    ) -> Result<MountedVolume, VolumeError> {
        if payload::is_data(volume) {
            let writing = self.write_data(context, pod, volume, root, inputs);
            context.metrics.volume_mount(data_kind(volume), writing).await?;
            let mounted = MountedVolume::at(data_path(root, volume)?);
            return Ok(MountedVolume { read_only: true, relabel: Relabel::Private, ..mounted });
        }
        let target = volume_plugins::VolumeTarget::new(pod, volume.name.parse()?, root, self.adopted);
        if let Some(source) = &volume.csi {
            let wanted = csi::CsiVolumeSpec::inline(pod, &target.name, source)?;
            return context.metrics.volume_mount("csi", set_up_csi(context, pod, wanted)).await;
        }
        let Some(named) = pvc::pvc_reference(pod, volume) else {
            let mounting = volume_plugins::set_up_inline(context, pod, volume, &target, inputs);
            return context.metrics.volume_mount(volume_plugins::plugin_name(volume), mounting).await;
        };
        let (claim, found) = pvc::resolve(context, pod, &named).await?;
        local::maintenance::check(context, pod.metadata.uid.as_deref().unwrap_or_default(), &found)?;
        if !self.adopted {
            pvc::check(context, pod, &named, &found)?;
            Box::pin(deleted_pods::wait_until_stopped(context, &found)).await?;
        }
        let group = pvc::group(&found);
        if let Some(wanted) = csi::CsiVolumeSpec::persistent(&volume.name, named.read_only, &claim, &found)? {
            let mounted = context.metrics.volume_mount("csi", set_up_csi(context, pod, wanted)).await?;
            volume_plugins::expose_for_backup(&found, &mounted, &target).await;
            return Ok(MountedVolume { group, ..mounted });
        }
        let target = target.for_persistent_volume(&found, named.read_only);
        let mounting = volume_plugins::set_up_persistent(context, &found, &target);
        let mounted = context.metrics.volume_mount(volume_plugins::pv_plugin_name(&found), mounting).await?;
        let claim = Some((claim.metadata.namespace.unwrap_or_default(), named.claim));
        Ok(MountedVolume { read_only: mounted.read_only || named.read_only, claim, group, ..mounted })
    }

    fn files(&self, pod: &Pod, volume: &Volume, inputs: &DownwardApiInputs) -> Result<payload::Payload, PayloadError> {
        let input = PayloadInput {
            pod,
            config_map: &|name| self.referenced.config_map(name),
            secret: &|name| self.referenced.secret(name),
            trust_bundles: &|| self.referenced.trust_bundles(),
            token: &|path| self.tokens.get(&volume.name, path),
            certificate: &|wanted| self.certificates.get(&volume.name, wanted),
            addresses: &inputs.addresses,
            allocatable: &inputs.allocatable,
        };
        payload::payload(&input, volume)
    }

    async fn write_data(
        &mut self,
        context: &VolumeContext,
        pod: &Pod,
        volume: &Volume,
        root: &Path,
        inputs: &DownwardApiInputs,
    ) -> Result<bool, VolumeError> {
        let path = data_path(root, volume)?;
        self.tokens.fetch(context, pod, volume, &path).await.map_err(|error| VolumeError::Token(Box::new(error)))?;
        self.certificates.fetch(context, pod, volume, &path, &self.wake).await?;
        let mut files = self.files(pod, volume, inputs)?;
        let _turn = if payload::size(&files) > LARGE_PAYLOAD_BYTES {
            files.clear();
            let turn = context.large_payload.lock().await;
            files = self.files(pod, volume, inputs)?;
            Some(turn)
        } else {
            None
        };

        // Secrets are never written to disk unencrypted.
        let in_memory = volume.config_map.is_none();
        if in_memory {
            let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
            let memory = self.tmpfs_memory.get_or_insert_with(|| context.pod_memory.reservation(namespace));
            let existing =
                if self.adopted && !self.mounted.contains_key(&volume.name) { tmpfs_size(&path) } else { None };
            if let Some(bytes) = existing {
                memory.adopt(self.tmpfs_volumes.adopt(&volume.name, bytes));
            }

            match self.tmpfs_volumes.reserve(&volume.name, &files, |bytes| memory.resize(bytes)) {
                // The pod is running, so its other volumes must still be recovered.
                Err(PayloadError::NodeMemory(error)) if existing.is_some() => {
                    tracing::warn!(namespace, volume = volume.name, %error, "cannot update a volume; keeping its files");
                    return Ok(false);
                }
                reserved => reserved?,
            }
        }
        let write = || {
            // As upstream. Containers mount it read-only.
            create_dir(&path, 0o777)?;
            if in_memory {
                mountinfo::mount_tmpfs(&path, None)?;
            }
            let stamp = format!("{}_{:08x}", Timestamp::now().strftime("%Y_%m_%d_%H_%M_%S"), rand::random::<u32>());
            atomic_writer::write(&path, &files, payload::fs_group(pod), &stamp)
        };
        block_in_place::run(write).map_err(io_error(&path))
    }

    /// Renews the tokens of an adopted pod whose volumes cannot be recovered, because an object does not fit into memory.
    pub(crate) async fn renew_tokens_only(&mut self, context: &VolumeContext, pod: &Pod, inputs: &DownwardApiInputs) {
        let root = context.config.pod_root(pod.metadata.uid.as_deref().unwrap_or_default());
        for volume in used_volumes(pod).filter(|volume| has_token_and_no_optional_source(volume)) {
            if let Err(error) = self.write_data(context, pod, volume, &root, inputs).await {
                tracing::debug!(volume = volume.name, %error, "cannot renew the tokens of a volume");
            }
        }
    }

    /// Rewrites the projected volumes whose sources have changed. Returns when tokens and certificates are next due.
    pub(crate) async fn refresh(
        &mut self,
        context: &VolumeContext,
        pod: &Pod,
        inputs: &DownwardApiInputs,
    ) -> (Option<Timestamp>, Result<(), (String, VolumeError)>) {
        self.referenced.update(&context.references, pod, &self.wake);
        let mut result = Ok(());
        // Before the first sync, an object would look as if it did not exist.
        if self.referenced.is_synced() {
            let root = context.config.pod_root(pod.metadata.uid.as_deref().unwrap_or_default());
            for volume in pod.spec.iter().flat_map(|s| s.volumes.iter().flatten()).filter(|v| payload::is_data(v)) {
                if !self.mounted.contains_key(&volume.name) {
                    continue;
                }
                match self.write_data(context, pod, volume, &root, inputs).await {
                    Ok(true) => tracing::debug!(volume = %volume.name, "volume updated"),
                    Ok(false) => {}
                    Err(error) => result = Err((volume.name.clone(), error)),
                }
            }
        }
        let due = [self.tokens.refresh_at(), self.certificates.refresh_at()];
        (due.into_iter().flatten().min(), result)
    }
}

/// The volumes that a container mounts or reads, except image volumes. Unused volumes are skipped, and their sources
/// need not exist.
fn used_volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    let mut used = BTreeSet::new();
    for (_, container) in containers(pod) {
        used.extend(container.volume_mounts.iter().flatten().map(|mount| mount.name.clone()));
        used.extend(container.volume_devices.iter().flatten().map(|device| device.name.clone()));
        let sources = container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref());
        used.extend(sources.filter_map(|source| Some(source.file_key_ref.as_ref()?.volume_name.clone())));
    }
    let all = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    all.filter(move |volume| volume.image.is_none() && used.contains(&volume.name))
}

/// An object that the node has not read looks as if it did not exist. The files of an optional one would then be deleted.
fn has_token_and_no_optional_source(volume: &Volume) -> bool {
    let mut sources = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
    let has_token = sources.clone().any(|source| source.service_account_token.is_some());
    let has_optional = sources.any(|source| {
        source.config_map.as_ref().is_some_and(|map| map.optional == Some(true))
            || source.secret.as_ref().is_some_and(|secret| secret.optional == Some(true))
            || source.cluster_trust_bundle.is_some()
    });

    has_token && !has_optional
}

/// The memory of the tmpfs at `path`, where each inode counts as one page. `None` if nothing is mounted there.
fn tmpfs_size(path: &Path) -> Option<usize> {
    if !mountinfo::is_mounted(path) {
        return None;
    }

    let (size, free, inodes, free_inodes) = crate::node_status::machine::file_system(path)?;
    let bytes = size.saturating_sub(free) + inodes.saturating_sub(free_inodes) * runtime::arch::page_size() as u64;
    usize::try_from(bytes).ok()
}

fn data_path(root: &Path, volume: &Volume) -> Result<PathBuf, InvalidFileName> {
    let name: FileName = volume.name.parse()?;
    Ok(root.join(format!("volumes/kubernetes.io~{}", data_kind(volume))).join(name))
}

fn data_kind(volume: &Volume) -> &'static str {
    if volume.config_map.is_some() {
        "configmap"
    } else if volume.secret.is_some() {
        "secret"
    } else if volume.downward_api.is_some() {
        "downward-api"
    } else {
        "projected"
    }
}

fn create_dir(path: &Path, mode: u32) -> io::Result<()> {
    let fresh = !path.exists();
    fs::create_dir_all(path)?;
    if fresh {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> VolumeError + '_ {
    move |source| VolumeError::Io { path: path.to_owned(), source }
}

/// Sets up a CSI volume. The driver reports its usage.
async fn set_up_csi(
    context: &VolumeContext,
    pod: &Pod,
    wanted: csi::CsiVolumeSpec,
) -> Result<MountedVolume, VolumeError> {
    let (read_only, block) = (wanted.read_only, wanted.block);
    let path = Box::pin(context.csi.set_up(pod, wanted)).await.map_err(Box::new)?;
    Ok(MountedVolume { read_only, block, relabel: Relabel::unless_read_only(read_only), ..MountedVolume::at(path) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn unused_volume_is_not_set_up() {
        let volumes: Vec<_> =
            ["mounted", "device", "read", "debugged", "unused"].map(|name| json!({"name": name})).into();
        let pod: Pod = serde_json::from_value(json!({"spec": {
            "volumes": volumes,
            "initContainers": [{"name": "i", "volumeDevices": [{"name": "device", "devicePath": "/dev/x"}]}],
            "containers": [{
                "name": "c", "volumeMounts": [{"name": "mounted", "mountPath": "/a"}],
                "env": [{"name": "E", "valueFrom": {"fileKeyRef": {"volumeName": "read", "path": "p", "key": "k"}}}],
            }],
            "ephemeralContainers": [{"name": "e", "volumeMounts": [{"name": "debugged", "mountPath": "/a"}]}],
        }}))
        .unwrap();
        let names: Vec<_> = used_volumes(&pod).map(|volume| volume.name.as_str()).collect();
        assert_eq!(names, ["mounted", "device", "read", "debugged"]);
        let mut volumes = PodVolumes::new(Arc::default());
        assert!(!volumes.are_complete(&pod));
        volumes.mounted = names.iter().map(|name| ((*name).to_owned(), MountedVolume::default())).collect();
        assert!(volumes.are_complete(&pod));
    }

    #[test]
    fn volume_groups_are_added_once() {
        let mut volumes = PodVolumes::new(Arc::default());
        let groups = [("a", None), ("b", Some(777)), ("c", Some(5)), ("d", Some(777))];
        volumes.mounted =
            groups.map(|(name, group)| (name.to_owned(), MountedVolume { group, ..MountedVolume::default() })).into();
        let mut of_process = vec![5];
        volumes.add_supplemental_groups(&mut of_process);
        assert_eq!(of_process, [5, 777]);
    }
}
