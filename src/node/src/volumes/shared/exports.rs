//! Exports this node's shared volumes to the nodes that the control plane has recorded on them.
//!
//! The server starts for the first client. It runs until the node has no shared volume, so that clients can unmount.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use client::{Api, EventType, format_error};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::ResourceExt as _;
use kube::api::{Patch, PatchParams};
use net::PodAttach;
use net::nfs_access::{NfsAccess, client_address};
use nix::sys::statfs::{EXT4_SUPER_MAGIC, statfs};
use objects::local_volumes::path;
use objects::shared_volumes::{Access, PROBLEMS};
use runtime::{block_in_place, project_quota};
use serde_json::json;
use tokio::time::Instant;

use super::nfsd::{self, Export, NfsServer, READ_ONLY, ROOT_SQUASH};
use super::{NETWORK_ID, Problems, export_name, published_problems};
use crate::file_name::FileName;
use crate::volumes::VolumeContext;

const SECRET_FILE: &str = "nfs-server.key";
const RETRY_DELAY: Duration = Duration::from_secs(15);
const QUOTA_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A pod is reported as finished before its node unmounts the volume. The node needs the export until then to return its
/// delegations, which would otherwise block other writers for 90 seconds.
const REVOCATION_DELAY: Duration = Duration::from_secs(30);
const MAX_PUBLISHED_PROBLEMS: usize = 50;

#[derive(Default, PartialEq)]
struct DesiredState {
    exports: Vec<Export>,
    addresses: BTreeMap<FileName, IpAddr>,
    problems: Problems,
    /// Whether the kernel lets root on a client exceed the quota of a volume.
    needs_quota_check: bool,
}

struct Exporter {
    context: Arc<VolumeContext>,
    server: NfsServer,
    /// The last state that was applied without a problem.
    applied: Option<DesiredState>,
    is_removed: bool,
    revocations: DelayedRevocations,
    full_volumes: BTreeSet<String>,
}

/// The exports by client and name, each with the time of its revocation if no pod needs it any more.
#[derive(Default)]
struct DelayedRevocations(BTreeMap<(FileName, FileName), (Export, Option<Instant>)>);

impl DelayedRevocations {
    /// Returns the needed exports, and those that were needed recently.
    fn update(&mut self, needed: Vec<Export>, now: Instant) -> Vec<Export> {
        self.0.retain(|_, (_, due)| *due.get_or_insert(now + REVOCATION_DELAY) > now);
        self.0.extend(needed.into_iter().map(|export| ((export.client.clone(), export.name.clone()), (export, None))));

        self.0.values().map(|(export, _)| export.clone()).collect()
    }

    fn next_delay(&self) -> Option<Duration> {
        self.0.values().filter_map(|(_, due)| *due).min().map(|due| due - Instant::now())
    }
}

pub(crate) fn task(context: &Arc<VolumeContext>) -> BoxFuture<'static, ()> {
    let server = NfsServer::new(context.runtime.state_dir());
    let exporter = Exporter {
        context: context.clone(),
        server,
        applied: None,
        is_removed: false,
        revocations: DelayedRevocations::default(),
        full_volumes: BTreeSet::new(),
    };

    Box::pin(exporter.run())
}

/// Fails if another node can still write to the volume. Such a node may be cut off from the API server, and keep its pods.
pub(in crate::volumes) async fn wait_for_writers(context: &VolumeContext, volume: &str) -> io::Result<()> {
    let server = NfsServer::new(context.runtime.state_dir());
    let deadline = Instant::now() + REVOCATION_DELAY + RETRY_DELAY;
    let mut changes = context.shared.exports_changed.subscribe();

    while let Some(node) = server.find_client(&export_name(volume, Access::ReadWrite))? {
        if tokio::time::timeout_at(deadline, changes.changed()).await.is_err() {
            return Err(io::Error::other(format!(
                "node {node} can still write to the volume: start rk there, or delete its pods with --force"
            )));
        }
    }
    Ok(())
}

impl Exporter {
    async fn run(mut self) {
        let context = self.context.clone();
        let mut peers = context.shared.peers.clone();
        let mut volumes = context.local.subscribe().await;

        loop {
            // The node has this address once its network is ready.
            let is_ready = peers.borrow_and_update().own().is_some() && context.shared.is_supported;
            let delay = if is_ready { self.reconcile().await } else { None };

            tokio::select! {
                Ok(()) = peers.changed() => {}
                Ok(()) = volumes.changed() => {}
                () = client::backoff::until(delay.map(|delay| Instant::now() + delay)) => {}
            }
        }
    }

    /// Returns when to run again if nothing changes.
    async fn reconcile(&mut self) -> Option<Duration> {
        let volumes = self.context.local.exported();
        let desired = self.desired_state(&volumes).await;
        let next_check = desired.needs_quota_check.then_some(QUOTA_CHECK_INTERVAL).or(self.revocations.next_delay());
        let is_needed = !desired.exports.is_empty() || (!volumes.is_empty() && self.server.exists());
        if self.applied.as_ref() == Some(&desired) && is_needed != self.is_removed {
            return next_check;
        }

        let result = if is_needed { self.apply(&desired).await } else { self.remove().await };
        self.context.shared.exports_changed.send_replace(());

        let mut problems = desired.problems.clone();
        match &result {
            Ok(failures) => problems.extend(failures.clone()),
            Err(error) => problems.extend(desired.exports.iter().map(|one| (one.volume.clone(), format_error(error)))),
        }

        let is_published = self.publish(&problems).await;
        let is_done = result.is_ok() && problems.is_empty() && is_published;
        self.applied = is_done.then_some(desired);
        self.is_removed = !is_needed;

        next_check.or((!is_done).then_some(RETRY_DELAY))
    }

    async fn desired_state(&mut self, volumes: &[Arc<PersistentVolume>]) -> DesiredState {
        let mut desired = DesiredState::default();
        for volume in volumes.iter().filter(|volume| clients(volume).next().is_some()) {
            if let Err(error) = self.add_volume(volume, &mut desired).await {
                desired.problems.insert(volume.name_any(), format_error(&error));
            }
        }

        let names: BTreeSet<_> = volumes.iter().map(|volume| volume.name_any()).collect();
        desired.exports = self.revocations.update(desired.exports, Instant::now());
        desired.exports.retain(|export| names.contains(&export.volume));

        let peers = self.context.shared.peers.borrow();
        let address_of = |export: &Export| Some((export.client.clone(), client_address(peers.of(&export.client)?)));
        desired.addresses = desired.exports.iter().filter_map(address_of).collect();

        let squashed = desired.exports.iter().filter(|export| export.flags & ROOT_SQUASH != 0);
        self.full_volumes = squashed.map(|export| export.volume.clone()).collect();
        desired
    }

    async fn add_volume(&self, volume: &PersistentVolume, desired: &mut DesiredState) -> io::Result<()> {
        let directory = Path::new(path(volume).unwrap_or_default());
        let directory = self.context.local.resolve(directory, Some(volume)).await.map_err(io::Error::other)?;
        let identity = block_in_place::run(|| nfsd::identity(&directory))
            .map_err(|error| io::Error::other(format!("cannot open {}: {error}", directory.display())))?;

        let has_writers = Access::ReadWrite.nodes(volume).next().is_some();
        let usage = has_writers.then(|| block_in_place::run(|| usage_on_ext4(&directory))).flatten();
        let capacity = u64::try_from(objects::volumes::capacity(volume).value()).unwrap_or_default();
        let is_full = usage.is_some_and(|bytes| bytes > capacity);
        desired.needs_quota_check |= usage.is_some();
        if is_full && !self.full_volumes.contains(&volume.name_any()) {
            self.report_full(volume);
        }

        for (access, client) in clients(volume) {
            desired.exports.push(Export {
                volume: volume.name_any(),
                client: client.parse().map_err(io::Error::other)?,
                name: export_name(&volume.name_any(), access).parse().map_err(io::Error::other)?,
                directory: directory.clone(),
                identity,
                flags: match access {
                    Access::ReadOnly => READ_ONLY,
                    Access::ReadWrite if is_full => ROOT_SQUASH,
                    Access::ReadWrite => 0,
                },
            });
        }
        Ok(())
    }

    fn report_full(&self, volume: &PersistentVolume) {
        let Some(claim) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()) else { return };
        let text = format!(
            "the volume exceeds its size, so root on other nodes now has the permissions of nobody: expand the PVC, or \
             delete files from a pod on node {}",
            self.context.config.name
        );
        self.context.events.event_for(claim, EventType::Warning, "VolumeFull", text);
    }

    /// Clients can connect only after the last step, so after a reboot they never find their exports missing.
    async fn apply(&self, desired: &DesiredState) -> io::Result<Problems> {
        let net = &self.context.shared.net;
        block_in_place::run(|| self.server.create())?;

        let attachment =
            PodAttach { pod_id: NETWORK_ID.to_owned(), netns: self.server.namespace(), host_ports: Vec::new() };
        let lease = net.attach(attachment).await.map_err(io::Error::other)?;
        let address = lease.ip4().map(IpAddr::V4).or(lease.ip6.map(IpAddr::V6));

        let problems = block_in_place::run(|| {
            let secret = load_secret(&self.context.config.root.join(SECRET_FILE))?;
            self.server.start(&secret)?;
            self.server.apply(&secret, &desired.exports, &desired.addresses)
        })?;

        let access = address.map(|server| NfsAccess { server, clients: desired.addresses.values().copied().collect() });
        net.set_nfs_access(access).await.map_err(io::Error::other)?;
        Ok(problems)
    }

    async fn remove(&self) -> io::Result<Problems> {
        // The file exists if a server has ever run on this node.
        if self.context.config.root.join(SECRET_FILE).exists() {
            let net = &self.context.shared.net;
            net.set_nfs_access(None).await.map_err(io::Error::other)?;
            net.detach(NETWORK_ID).await.map_err(io::Error::other)?;
        }

        block_in_place::run(|| self.server.remove())?;
        Ok(Problems::new())
    }

    /// Publishes the problems on the Node, from which the clients' nodes report them. Returns whether that succeeded.
    async fn publish(&self, problems: &Problems) -> bool {
        let name = &self.context.config.name;
        let problems: Problems = problems.clone().into_iter().take(MAX_PUBLISHED_PROBLEMS).collect();
        if published_problems(&self.context, name) == problems {
            return true;
        }

        for (volume, error) in &problems {
            tracing::warn!(volume, error, "cannot export the shared volume; retrying");
        }
        let value = (!problems.is_empty()).then(|| json!(problems).to_string());
        let patch = Patch::Merge(json!({"metadata": {"annotations": {PROBLEMS: value}}}));
        let api = Api::<Node>::all(self.context.client.clone());
        let result = tokio::time::timeout(RETRY_DELAY, api.patch(name, &PatchParams::default(), &patch)).await;

        matches!(result, Ok(Ok(_)))
    }
}

fn clients(volume: &PersistentVolume) -> impl Iterator<Item = (Access, &str)> {
    Access::ALL.into_iter().flat_map(|access| access.nodes(volume).map(move |node| (access, node)))
}

/// The bytes of a volume that has an ext4 quota. ext4 exempts processes with `CAP_SYS_RESOURCE` from quotas. Containers
/// lack that capability, but the NFS server has it for the requests of root.
fn usage_on_ext4(directory: &Path) -> Option<u64> {
    let is_ext4 = statfs(directory).ok()?.filesystem_type() == EXT4_SUPER_MAGIC;
    is_ext4.then(|| project_quota::used(directory))?
}

fn load_secret(path: &Path) -> io::Result<Vec<u8>> {
    if !path.exists() {
        durable::replace(path, &rand::random::<[u8; 32]>())?;
    }

    fs::read(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_outlives_its_last_pod_briefly() {
        let name: FileName = "a".parse().unwrap();
        let export = Export {
            volume: "a".to_owned(),
            client: name.clone(),
            name,
            directory: "/a".into(),
            identity: (1, 2),
            flags: 0,
        };
        let start = Instant::now();
        let mut revocations = DelayedRevocations::default();

        for (seconds, needed, expected) in [(0, 1, 1), (100, 0, 1), (120, 1, 1), (140, 0, 1), (169, 0, 1), (170, 0, 0)]
        {
            let exports = revocations.update(vec![export.clone(); needed], start + Duration::from_secs(seconds));
            assert_eq!(exports.len(), expected, "{seconds}");
        }
        assert_eq!(revocations.next_delay(), None);
    }
}
