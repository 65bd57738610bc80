//! Mounts shared volumes and their read-only views ([`objects::shared_volumes`]): directly on the volume's node, and with
//! NFS on other nodes. `exports` and `nfsd` are the serving side.

pub(crate) mod exports;
pub(crate) mod nfsd;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use client::backoff::Backoff;
use client::{EventType, format_error};
use egress::AddressPolicy;
use k8s_openapi::api::core::v1::{NFSVolumeSource, PersistentVolume};
use net::Net;
use nix::mount::{MsFlags, mount};
use objects::shared_volumes::{self, Access, PROBLEMS, is_exported, viewed_claim};
use runtime::block_in_place;
use tokio::sync::watch;
use tokio::time::Instant;

use super::nfs::{self, NfsError};
use super::selinux::Relabel;
use super::server_address::ServerResolver;
use super::volume_plugins::VolumeTarget;
use super::{MountedVolume, UsageSource, VolumeContext, VolumeError, io_error, local, mountinfo, subpath};
use crate::network::peer_liveness::PeerAddresses;

/// The NFS server's ID on the pod network, in place of a pod's UID.
pub(crate) const NETWORK_ID: &str = "rk-nfs-server";
/// How long a new pod waits for its node to get access, before it reports an error.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a node cannot export a volume, by the volume's name.
type Problems = BTreeMap<String, String>;

pub(crate) struct SharedVolumes {
    pub(crate) net: Net,
    pub(crate) peers: watch::Receiver<PeerAddresses>,
    /// False if a CNI plugin provides the pod network.
    pub(crate) is_supported: bool,
    pub(crate) exports_changed: watch::Sender<()>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SharedVolumeError {
    #[error(
        "PVC {0} is not available: it must be a Bound PVC of the StorageClass shared that is not being restored or \
         moved, and it must be offered to this namespace"
    )]
    NotOffered(String),
    #[error("with --network cni, only pods on node {0} can use this shared volume")]
    Cni(String),
    #[error("the shared volume is on node {0}, which is not in the cluster, or has not joined the pod network")]
    NoAddress(String),
    #[error("node {node} cannot export the shared volume: {reason}")]
    Export { node: String, reason: String },
    #[error("cannot mount the shared volume of node {node}")]
    Mount { node: String, source: Box<VolumeError> },
}

pub(super) fn handles(volume: &PersistentVolume) -> bool {
    is_exported(volume) || viewed_claim(volume).is_some()
}

/// Readers and writers have separate exports, so that a new writer does not find the read-only one.
fn export_name(volume: &str, access: Access) -> String {
    match access {
        Access::ReadOnly => format!("{volume}_ro"),
        Access::ReadWrite => volume.to_owned(),
    }
}

fn published_problems(context: &VolumeContext, node: &str) -> Problems {
    let Some(node) = context.node.get("", node) else { return Problems::new() };
    let text = objects::volumes::annotation(&node.metadata, PROBLEMS);

    text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// As for NFS volumes, `fsGroup` does not change the files.
pub(super) async fn set_up(
    context: &VolumeContext,
    volume: &PersistentVolume,
    target: &VolumeTarget,
) -> Result<MountedVolume, VolumeError> {
    let access = Access::of(volume);
    let target = VolumeTarget {
        pod: target.pod.clone(),
        name: target.name.clone(),
        read_only: target.read_only || access == Access::ReadOnly,
        block: false,
        options: vec!["vers=4.2".to_owned(), format!("port={}", net::nfs_access::PORT)],
        group: None,
    };
    let mounted_at = |path| MountedVolume {
        read_only: target.read_only,
        usage_source: UsageSource::FileSystem,
        ..MountedVolume::at(path)
    };

    // A running pod keeps its mount, also if the volume is not available now.
    let remote_point = target.dir("nfs");
    if mountinfo::is_listed(&remote_point).map_err(io_error(&remote_point))? {
        return Ok(mounted_at(remote_point));
    }
    let view_point = target.dir("local-volume");
    if mountinfo::is_mounted(&view_point) {
        make_read_only(&view_point).map_err(io_error(&view_point))?;
        return Ok(mounted_at(view_point));
    }

    let (namespace, claim) = viewed_claim(volume).unwrap_or_default();
    let not_offered = || SharedVolumeError::NotOffered(format!("{namespace}/{claim}"));
    let (node, name) = shared_volumes::target(volume).ok_or_else(not_offered)?;
    if node != context.config.name {
        let result = mount_remote(context, node, name, access, &target).await;
        return result.inspect_err(|error| report_on_claim(context, volume, error)).map_err(Into::into);
    }

    let known = context.local.exported().into_iter().find(|known| known.metadata.name.as_deref() == Some(name));
    let source = if is_exported(volume) { volume } else { known.as_deref().ok_or_else(not_offered)? };
    let directory = local::prepare(context, source).await?.ok_or_else(not_offered)?;
    if access == Access::ReadWrite {
        return Ok(MountedVolume { relabel: Relabel::Shared, ..mounted_at(directory) });
    }

    // Without this mount, rk itself would create a reader's `subPath` in the volume.
    let bind = || subpath::bind_private(&directory, &view_point).and_then(|()| make_read_only(&view_point));
    block_in_place::run(bind).map_err(io_error(&view_point))?;
    Ok(mounted_at(view_point))
}

fn make_read_only(point: &Path) -> io::Result<()> {
    let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    Ok(mount(None::<&str>, point, None::<&str>, flags, None::<&str>)?)
}

async fn mount_remote(
    context: &VolumeContext,
    node: &str,
    volume: &str,
    access: Access,
    target: &VolumeTarget,
) -> Result<MountedVolume, SharedVolumeError> {
    if !context.shared.is_supported {
        return Err(SharedVolumeError::Cni(node.to_owned()));
    }

    let address =
        context.shared.peers.borrow().of(node).ok_or_else(|| SharedVolumeError::NoAddress(node.to_owned()))?;
    let source = NFSVolumeSource {
        server: address.to_string(),
        path: format!("/{}", export_name(volume, access)),
        read_only: None,
    };
    let resolver = ServerResolver::new(context, AddressPolicy::Unrestricted);

    let deadline = Instant::now() + EXPORT_TIMEOUT;
    let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
    loop {
        let error = match nfs::set_up(&source, &resolver, target).await {
            Ok(mounted) => return Ok(mounted),
            Err(error) => error,
        };

        if let Some(reason) = published_problems(context, node).remove(volume) {
            return Err(SharedVolumeError::Export { node: node.to_owned(), reason });
        }
        if Instant::now() >= deadline || matches!(error, VolumeError::Nfs(NfsError::NoClient { .. })) {
            return Err(SharedVolumeError::Mount { node: node.to_owned(), source: Box::new(error) });
        }
        backoff.sleep().await;
    }
}

fn report_on_claim(context: &VolumeContext, volume: &PersistentVolume, error: &SharedVolumeError) {
    if let Some(claim) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()) {
        let text = format!("on node {}: {}", context.config.name, format_error(error));
        context.events.event_for(claim, EventType::Warning, "FailedMount", text);
    }
}
