//! A pod's volumes on this node: made before its containers, kept up to date, taken away after them.
//!
//! Layout: `<root>/pods/<uid>/volumes/kubernetes.io~<kind>/<name>`. Everything is idempotent, so a restarted node
//! goes through the same steps for a pod it adopts. What follows from API objects is written here (`payload`); all other
//! kinds have a module each (`kinds`). `tear_down` takes all of them away.

mod aside;
mod atomic;
mod block;
mod certificates;
mod claims;
pub(crate) mod csi;
mod empty_dir;
pub(crate) mod growth;
mod host_path;
pub(crate) mod image;
mod iscsi;
mod kinds;
pub(crate) mod local;
pub(crate) mod mounts;
mod nfs;
mod options;
mod ownership;
pub(crate) mod payload;
pub(crate) mod references;
pub(crate) mod standing;
pub(crate) mod subpath;
pub(crate) mod table;
pub(crate) mod tear_down;
mod tokens;
mod trust;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use client::chain;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use runtime::{Runtime, apart};
use tokio::sync::Notify;

use self::csi::Csi;
use self::local::Local;
use self::references::References;
use self::standing::Standing;
use crate::context::{Context, deref_to_base};
use crate::images::ImageContext;
use crate::metrics::deeds::Deeds;
use crate::plan::Verdict;
use crate::spec::containers;
use crate::spec::fields::{Addresses, Allocatable};
use payload::{PayloadError, PayloadInput};

/// The kind by whose folder claimed volumes of all kinds are found by their own names.
pub(crate) const SHOWN: &str = "claim";

/// The handles that the volume manager needs.
pub(crate) struct VolumeContext {
    pub(crate) base: Arc<Context>,
    pub(crate) runtime: Runtime,
    pub(crate) references: References,
    pub(crate) volumes: Arc<Standing>,
    pub(crate) local: Local,
    pub(crate) csi: Arc<Csi>,
    pub(crate) deeds: Arc<Deeds>,
    pub(crate) image_context: Arc<ImageContext>,
}

deref_to_base!(VolumeContext);

/// Why a volume can't be had; told as `FailedMount`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VolumeError {
    #[error(transparent)]
    Payload(#[from] PayloadError),
    #[error(transparent)]
    HostPath(#[from] host_path::HostPathError),
    #[error(transparent)]
    Claim(#[from] claims::ClaimError),
    #[error(transparent)]
    Local(#[from] local::LocalError),
    #[error(transparent)]
    EmptyDir(#[from] empty_dir::EmptyDirError),
    #[error(transparent)]
    Block(#[from] block::BlockError),
    #[error(transparent)]
    Nfs(#[from] nfs::NfsError),
    #[error(transparent)]
    Iscsi(#[from] iscsi::IscsiError),
    #[error(transparent)]
    Csi(#[from] Box<csi::Failure>),
    #[error(transparent)]
    Certificate(#[from] certificates::CertificateError),
    #[error("failed to fetch token")]
    Token(#[source] Box<kube::Error>),
    #[error("{0}")]
    Unsupported(String),
    #[error("volume {volume} has volumeMode {mode}, but is specified in {list}")]
    Mode { volume: String, mode: &'static str, list: &'static str },
    #[error("volume {0:?} is not in the pod's specification")]
    Unknown(String),
    #[error("{}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("subPath {sub:?} of volume {volume:?}")]
    SubPath { volume: String, sub: String, source: io::Error },
    #[error("the image of volume {volume:?} has no {sub:?}")]
    NotInImage { volume: String, sub: String },
    #[error("variable {0} in subPathExpr is not set")]
    SubPathExpr(String),
}

impl VolumeError {
    /// The message of the event `FailedMount`.
    pub(crate) fn told(&self, volume: &str) -> String {
        match self {
            VolumeError::Csi(failure) => failure.told(),
            VolumeError::Mode { .. } => format!(
                "Unable to attach or mount volumes: unmounted volumes=[{volume}], unattached volumes=[], \
                 failed to process volumes=[{volume}]: {self}"
            ),
            other => format!("MountVolume.SetUp failed for volume \"{volume}\" : {}", chain(other)),
        }
    }

    /// Why the pod cannot run on this node, if trying again will not help.
    pub(crate) fn verdict(&self) -> Option<Verdict> {
        if let VolumeError::Csi(failure) = self { failure.verdict() } else { None }
    }
}

/// A volume that is there.
#[derive(Clone, Debug, Default)]
pub(crate) struct Mounted {
    pub(crate) path: PathBuf,
    /// Whatever the container asks for.
    pub(crate) read_only: bool,
    /// A device, and no folder.
    pub(crate) block: bool,
    /// Its owner may enlarge it, which this node then sees to.
    pub(crate) grows: bool,
    pub(crate) size: Size,
    /// Namespace and name of the claim that it is behind.
    pub(crate) claim: Option<(String, String)>,
    /// The image that it shows.
    pub(crate) image: Option<String>,
    /// A group that all of the pod's containers are in for its sake.
    pub(crate) group: Option<u32>,
}

impl Mounted {
    fn at(path: PathBuf) -> Mounted {
        Mounted { path, ..Mounted::default() }
    }
}

/// How a volume's use is found out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Size {
    /// Nobody asks.
    #[default]
    Unknown,
    /// The file system tells.
    Told,
    /// By its files.
    Counted,
}

/// The volumes of one pod.
pub(crate) struct PodVolumes {
    pub(crate) held: references::Held,
    tokens: tokens::Tokens,
    certificates: certificates::Certificates,
    pub(crate) mounted: BTreeMap<String, Mounted>,
    memory: payload::InMemory,
    wake: Arc<Notify>,
    /// The pod was found running, so that its volumes have been set up before.
    pub(crate) adopted: bool,
}

/// Values the downward API needs beside the pod.
pub(crate) struct Surroundings {
    pub(crate) addresses: Addresses,
    pub(crate) allocatable: Allocatable,
}

impl PodVolumes {
    pub(crate) fn new(wake: Arc<Notify>) -> PodVolumes {
        PodVolumes {
            held: references::Held::default(),
            tokens: tokens::Tokens::default(),
            certificates: certificates::Certificates::default(),
            mounted: BTreeMap::new(),
            memory: payload::InMemory::default(),
            wake,
            adopted: false,
        }
    }

    /// Holds the objects the pod names and waits until it is known whether they exist.
    pub(crate) async fn hold(&mut self, context: &VolumeContext, pod: &Pod) {
        self.held.update(&context.references, pod, &self.wake);
        self.held.synced().await;
    }

    /// As [`Self::hold`], without waiting; true when all is known. The worker is woken when it becomes so.
    pub(crate) fn hold_now(&mut self, context: &VolumeContext, pod: &Pod) -> bool {
        self.held.update(&context.references, pod, &self.wake);
        self.held.is_synced()
    }

    /// Has tokens replaced at the next [`Self::refresh`], however new they seem.
    pub(crate) fn renew_tokens(&mut self) {
        self.tokens.renew();
    }

    /// Differs when something has changed that the volumes show.
    pub(crate) fn fingerprint(&self) -> Vec<(String, String)> {
        let mut all = self.held.fingerprint();
        all.extend(self.certificates.fingerprint());
        all
    }

    /// As [`Self::hold`], for a pod whose volumes stand; gives up waiting soon.
    pub(crate) async fn hold_briefly(&mut self, context: &VolumeContext, pod: &Pod) {
        self.held.update_for(&context.references, pod, &self.wake).await;
    }

    /// The files that the container takes variables from, as far as they are there.
    pub(crate) fn env_files(&self, container: &Container) -> BTreeMap<(String, String), Result<String, String>> {
        let sources = container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref());
        let mut files = BTreeMap::new();
        for wanted in sources.filter_map(|source| source.file_key_ref.as_ref()) {
            let Some(volume) = self.mounted.get(&wanted.volume_name) else { continue };
            let text = match subpath::read(&volume.path, &wanted.path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                read => read.map_err(|error| error.to_string()),
            };
            files.insert((wanted.volume_name.clone(), wanted.path.clone()), text);
        }
        files
    }

    /// Whether all is there that the pod's containers want, images aside.
    pub(crate) fn are_complete(&self, pod: &Pod) -> bool {
        wanted(pod).all(|volume| self.mounted.contains_key(&volume.name))
    }

    /// Makes the volumes that containers want and that are not there, but images, which come with the containers that mount them. The
    /// name of the one that failed comes with its error.
    pub(crate) async fn set_up(
        &mut self,
        context: &VolumeContext,
        pod: &Pod,
        around: &Surroundings,
    ) -> Result<(), (String, VolumeError)> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let root = context.config.pod_root(uid);
        for volume in wanted(pod) {
            if self.mounted.contains_key(&volume.name) {
                continue;
            }
            let mounted = self.set_up_one(context, pod, volume, &root, around).await;
            let mounted = mounted.map_err(|error| (volume.name.clone(), error))?;
            self.mounted.insert(volume.name.clone(), mounted);
        }
        context.volumes.put(uid, &self.mounted);
        if self.adopted { Ok(()) } else { mounts::check(pod, &self.mounted) }
    }

    /// Makes a container's process one of the groups that the volumes are for.
    pub(crate) fn let_in(&self, groups: &mut Vec<u32>) {
        for group in self.mounted.values().filter_map(|volume| volume.group) {
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
    }

    /// Adds the images that a container mounts.
    pub(crate) fn add(&mut self, context: &VolumeContext, uid: &str, images: BTreeMap<String, Mounted>) {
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
        around: &Surroundings,
    ) -> Result<Mounted, VolumeError> {
        if payload::is_data(volume) {
            let writing = self.write_data(context, pod, volume, root, around);
            context.deeds.mounted(data_kind(volume), writing).await?;
            return Ok(Mounted { read_only: true, ..Mounted::at(data_path(root, volume)) });
        }
        let place = kinds::Place::of(pod, volume, root, self.adopted);
        if let Some(source) = &volume.csi {
            let wanted = csi::Wanted::inline(pod, volume, source);
            return context.deeds.mounted("csi", of_driver(context, pod, wanted)).await;
        }
        let Some(named) = claims::named(pod, volume) else {
            let mounting = kinds::of_pod(context, pod, volume, &place, around);
            return context.deeds.mounted(kinds::name(volume), mounting).await;
        };
        let (claim, found) = claims::resolve(context, pod, &named).await?;
        if !self.adopted {
            claims::check(context, pod, &named, &found)?;
        }
        let group = claims::group(&found);
        if let Some(wanted) = csi::Wanted::persistent(&volume.name, named.read_only, &claim, &found) {
            let mounted = context.deeds.mounted("csi", of_driver(context, pod, wanted)).await?;
            kinds::show(&found, &mounted, &place).await;
            return Ok(Mounted { group, ..mounted });
        }
        let place = place.claimed(&found, named.read_only);
        let mounting = kinds::of_claim(context, &found, &place);
        let mounted = context.deeds.mounted(kinds::name_claimed(&found), mounting).await?;
        let claim = Some((claim.metadata.namespace.unwrap_or_default(), named.claim));
        Ok(Mounted { read_only: mounted.read_only || named.read_only, claim, group, ..mounted })
    }

    async fn write_data(
        &mut self,
        context: &VolumeContext,
        pod: &Pod,
        volume: &Volume,
        root: &Path,
        around: &Surroundings,
    ) -> Result<bool, VolumeError> {
        let path = data_path(root, volume);
        self.tokens.fetch(context, pod, volume, &path).await.map_err(|error| VolumeError::Token(Box::new(error)))?;
        self.certificates.fetch(context, pod, volume, &path, &self.wake).await?;
        let files = payload::payload(
            &PayloadInput {
                pod,
                config_map: &|name| self.held.config_map(name),
                secret: &|name| self.held.secret(name),
                trust_bundles: &|| self.held.trust_bundles(),
                token: &|path| self.tokens.get(&volume.name, path),
                certificate: &|wanted| self.certificates.get(&volume.name, wanted),
                addresses: &around.addresses,
                allocatable: &around.allocatable,
            },
            volume,
        )?;
        // Secrets touch no disk but sealed.
        let in_memory = volume.config_map.is_none();
        if in_memory {
            self.memory.take(&volume.name, &files)?;
        }
        let write = || {
            make_folder(&path, 0o755)?;
            if in_memory {
                table::tmpfs(&path, None)?;
            }
            let stamp = format!("{}_{:08x}", Timestamp::now().strftime("%Y_%m_%d_%H_%M_%S"), rand::random::<u32>());
            atomic::write(&path, &files, payload::fs_group(pod), &stamp)
        };
        apart::run(write).map_err(at(&path))
    }

    /// Writes anew the data volumes whose sources have changed; says when tokens and certificates are due next.
    pub(crate) async fn refresh(
        &mut self,
        context: &VolumeContext,
        pod: &Pod,
        around: &Surroundings,
    ) -> (Option<Timestamp>, Result<(), (String, VolumeError)>) {
        self.held.update(&context.references, pod, &self.wake);
        let mut result = Ok(());
        // Before the first answer an object looks as if it did not exist.
        if self.held.is_synced() {
            let root = context.config.pod_root(pod.metadata.uid.as_deref().unwrap_or_default());
            for volume in pod.spec.iter().flat_map(|s| s.volumes.iter().flatten()).filter(|v| payload::is_data(v)) {
                if !self.mounted.contains_key(&volume.name) {
                    continue;
                }
                match self.write_data(context, pod, volume, &root, around).await {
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

/// The pod's volumes that a container mounts or reads, images aside. Nobody would see the others, and what they name need not exist.
fn wanted(pod: &Pod) -> impl Iterator<Item = &Volume> {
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

fn data_path(root: &Path, volume: &Volume) -> PathBuf {
    root.join(format!("volumes/kubernetes.io~{}", data_kind(volume))).join(&volume.name)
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

fn make_folder(path: &Path, mode: u32) -> io::Result<()> {
    let fresh = !path.exists();
    fs::create_dir_all(path)?;
    if fresh {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> VolumeError + '_ {
    move |source| VolumeError::Io { path: path.to_owned(), source }
}

/// A storage driver's volume. How full it is, the driver says.
async fn of_driver(context: &VolumeContext, pod: &Pod, wanted: csi::Wanted) -> Result<Mounted, VolumeError> {
    let (read_only, block) = (wanted.read_only, wanted.block);
    let path = Box::pin(context.csi.set_up(pod, wanted)).await.map_err(Box::new)?;
    Ok(Mounted { read_only, block, ..Mounted::at(path) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_volume_that_no_container_wants_is_not_made() {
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
        let names: Vec<_> = wanted(&pod).map(|volume| volume.name.as_str()).collect();
        assert_eq!(names, ["mounted", "device", "read", "debugged"]);
        let mut volumes = PodVolumes::new(Arc::default());
        assert!(!volumes.are_complete(&pod));
        volumes.mounted = names.iter().map(|name| ((*name).to_owned(), Mounted::default())).collect();
        assert!(volumes.are_complete(&pod));
    }

    #[test]
    fn containers_are_in_the_groups_of_their_volumes_once() {
        let mut volumes = PodVolumes::new(Arc::default());
        let groups = [("a", None), ("b", Some(777)), ("c", Some(5)), ("d", Some(777))];
        volumes.mounted = groups.map(|(name, group)| (name.to_owned(), Mounted { group, ..Mounted::default() })).into();
        let mut of_process = vec![5];
        volumes.let_in(&mut of_process);
        assert_eq!(of_process, [5, 777]);
    }
}
