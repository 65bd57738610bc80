//! Stages and publishes a CSI volume for a pod.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::Api;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::storage::v1::{CSIDriverSpec, VolumeAttachment};
use objects::volumes::attachment_name;
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::driver::{DriverClient, LONG_CALL_TIMEOUT};
use super::expand::ExpansionState;
use super::paths::PublishPaths;
use super::proto::{self, EmptyMessage, PublishRequest, StageRequest, VolumeCapability};
use super::secrets_and_tokens::{CachedTokens, StringMap};
use super::usage::CachedStats;
use super::vol_data::{PENDING, VolumeRecord, mount_epoch};
use super::volume_spec::CsiVolumeSpec;
use super::{CsiError, CsiManager, MountFailure, request, unmount};
use crate::volumes::{fs_group, hung_io, mountinfo, payload};

/// The delay before the first event about a missing driver, and between the following ones.
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(10);
const WARNING_INTERVAL: Duration = Duration::from_secs(123);

/// One volume of one pod.
pub(super) struct CsiMount {
    pub(super) pod: Arc<Pod>,
    pub(super) uid: String,
    pub(super) spec: CsiVolumeSpec,
    pub(super) driver_spec: CSIDriverSpec,
    pub(super) paths: PublishPaths,
    pub(super) tokens: tokio::sync::Mutex<Option<CachedTokens>>,
    pub(super) usage: tokio::sync::Mutex<Option<CachedStats>>,
    pub(super) expansion: Mutex<ExpansionState>,
}

impl CsiMount {
    pub(super) fn is_attached(&self) -> bool {
        !self.spec.is_inline() && self.driver_spec.attach_required != Some(false)
    }

    pub(super) fn failed(&self, step: MountStep, source: CsiError) -> MountFailure {
        let step = match (step, self.spec.block) {
            (MountStep::Stage, false) => "MountVolume.MountDevice",
            (MountStep::Publish, false) => "MountVolume.SetUp",
            (MountStep::Stage, true) => "MapVolume.SetUpDevice",
            (MountStep::Publish, true) => "MapVolume.MapPodDevice",
        };
        MountFailure { step, volume: self.spec.name.to_string(), source }
    }

    /// The volume capability, including the mount group for a driver that applies fsGroup itself.
    pub(super) fn capability(&self, driver: &DriverClient) -> VolumeCapability {
        let group = payload::fs_group(&self.pod).filter(|_| driver.has_capability(proto::MOUNT_GROUP));
        let options = request::selinux_options(&self.driver_spec, &self.spec, &self.pod);
        let context = options.and_then(|options| runtime::selinux::policy()?.mount_label(options));
        request::capability(&self.spec, driver, group, context.as_deref())
    }
}

/// The volume's attachment to the node. It is empty for a volume that needs none.
#[derive(Default)]
pub(super) struct AttachmentInfo {
    uid: String,
    /// The publish context from the driver's controller.
    pub(super) context: StringMap,
}

/// The driver's steps: stage once per node, then publish for each pod.
#[derive(Clone, Copy)]
pub(super) enum MountStep {
    Stage,
    Publish,
}

impl CsiManager {
    /// Sets up the volume and returns its path, a directory or a device. It waits indefinitely for the driver and the
    /// attachment, and records events meanwhile. If the future is dropped, either no driver call has started or the
    /// call runs to completion.
    pub(crate) async fn set_up(self: &Arc<Self>, pod: &Pod, spec: CsiVolumeSpec) -> Result<PathBuf, MountFailure> {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let paths = self.paths.publish(&uid, &spec.name, spec.block);
        let driver_spec = self.driver_spec(&spec.driver).await;
        let mut mount = CsiMount {
            pod: Arc::new(pod.clone()),
            uid,
            spec,
            driver_spec: CSIDriverSpec::default(),
            paths,
            tokens: tokio::sync::Mutex::default(),
            usage: tokio::sync::Mutex::default(),
            expansion: Mutex::default(),
        };
        mount.driver_spec = driver_spec.map_err(|error| mount.failed(MountStep::Publish, error))?;
        let (mode, driver) = (mount.spec.lifecycle(), mount.spec.driver.to_string());
        if !request::supports_lifecycle(&mount.driver_spec, mode) {
            return Err(mount.failed(MountStep::Publish, CsiError::Lifecycle { driver, mode }));
        }
        let mount = Arc::new(mount);
        let done = VolumeRecord::read(&mount.paths.record()).is_some_and(|record| record.done == mount_epoch());
        if !done {
            self.attach_and_mount(&mount).await?;
        }
        let target = mount.paths.target.clone();
        self.mounts
            .send_modify(|all| drop(all.insert((mount.uid.clone(), mount.spec.name.to_string()), mount.clone())));
        Ok(target)
    }

    async fn attach_and_mount(self: &Arc<Self>, mount: &Arc<CsiMount>) -> Result<(), MountFailure> {
        let spec = &mount.spec;
        self.await_driver(mount).await;
        if mount.is_attached() {
            self.mark_in_use(&mount.uid, &spec.unique_name());
            // After the timeout the CSIDriver is read again, because it may no longer require attachment.
            if timeout(WARNING_INTERVAL, self.wait_for_attach(&spec.unique_name())).await.is_err() {
                return Err(mount.failed(MountStep::Publish, Box::pin(self.attach_error(mount)).await));
            }
        } else {
            self.unmark_in_use(&mount.uid, &spec.unique_name());
        }
        let record = spec.record(&self.node_name, mount.is_attached());
        let path = mount.paths.record();
        // An existing record may only be changed under the volume's lock.
        if !VolumeRecord::read(&path).is_some_and(|record| record.is_ours()) {
            record
                .write(&path)
                .map_err(CsiError::at(&path))
                .map_err(|error| mount.failed(MountStep::Publish, error))?;
        }
        // From here on, the pod's teardown finds the record and waits for the lock.
        let abandoned = CancellationToken::new();
        let _guard = abandoned.clone().drop_guard();
        let (csi, own) = (self.clone(), mount.clone());
        let work = tokio::spawn(async move { csi.mount(&own, record, &abandoned).await });
        work.await.unwrap_or_else(|_| Err(mount.failed(MountStep::Publish, CsiError::Interrupted)))
    }

    /// Waits for the driver, and records a warning event periodically.
    async fn await_driver(&self, mount: &CsiMount) {
        let (name, mut delay) = (&mount.spec.driver, FIRST_WARNING_DELAY);
        while timeout(delay, self.wait_for_driver(name)).await.is_err() {
            let missing = mount.failed(MountStep::Publish, CsiError::NoDriver(name.to_string()));
            self.warn(&mount.pod, "FailedMount", missing.event_message());
            delay = WARNING_INTERVAL;
        }
    }

    /// Waits until the Node's status lists the volume as attached and in use.
    async fn wait_for_attach(&self, unique: &str) {
        let holds = |node: &Node| {
            let Some(status) = &node.status else { return false };
            status.volumes_attached.iter().flatten().any(|volume| volume.name == unique)
                && status.volumes_in_use.iter().flatten().any(|volume| volume == unique)
        };
        if !self.node.until("", &self.node_name, holds).await {
            std::future::pending::<()>().await;
        }
    }

    /// Determines why the volume is not attached. If the node has reached its attach limit, the limit is updated for
    /// the scheduler.
    async fn attach_error(&self, mount: &CsiMount) -> CsiError {
        let spec = &mount.spec;
        let api: Api<VolumeAttachment> = Api::all(self.client.clone());
        let name = attachment_name(&spec.driver, &spec.handle, &self.node_name);
        let found = api.get_opt(&name).await.ok().flatten();
        if !request::is_attach_limit_error(&mount.driver_spec, found.as_ref()) {
            return CsiError::AttachTimeout(spec.volume.clone());
        }
        if let Err(error) = self.update_attach_limit(&spec.driver, &mut None).await {
            tracing::debug!(driver = %spec.driver, error, "cannot update the CSI driver's attach limit");
        }
        CsiError::AttachLimit(spec.volume.clone())
    }

    async fn mount(
        &self,
        mount: &CsiMount,
        record: VolumeRecord,
        abandoned: &CancellationToken,
    ) -> Result<(), MountFailure> {
        let spec = &mount.spec;
        let _guard = self.lock_volume(&spec.unique_name()).await;
        if abandoned.is_cancelled() {
            return Ok(());
        }
        let device = |error| mount.failed(MountStep::Stage, error);
        let pod = |error| mount.failed(MountStep::Publish, error);
        let driver = self.driver(&spec.driver).ok_or_else(|| device(CsiError::NoDriver(spec.driver.to_string())))?;
        let AttachmentInfo { uid, context } = self.attachment(mount).await.map_err(device)?;
        let record = VolumeRecord { attached_as: uid, ..record };
        let staged = driver.has_capability(proto::STAGE) && !spec.is_inline();
        if staged {
            self.stage(mount, &driver, &record, &context).await.map_err(device)?;
        }
        // Some drivers can expand a file system only while no pod uses it.
        let early = staged && !spec.block;
        if early {
            let target = self.paths.stage(&record, spec.block).target;
            Box::pin(self.expand_if_due(mount, &driver, &target)).await;
        }
        self.publish(mount, &driver, &context).await.map_err(pod)?;
        let path = mount.paths.record();
        VolumeRecord { done: mount_epoch(), ..record }.write(&path).map_err(CsiError::at(&path)).map_err(pod)?;
        if !early {
            Box::pin(self.expand_if_due(mount, &driver, &mount.paths.target)).await;
        }
        Ok(())
    }

    /// Fails unless the volume is attached or needs no attachment.
    pub(super) async fn attachment(&self, mount: &CsiMount) -> Result<AttachmentInfo, CsiError> {
        if !mount.is_attached() {
            return Ok(AttachmentInfo::default());
        }
        let name = attachment_name(&mount.spec.driver, &mount.spec.handle, &self.node_name);
        let api: Api<VolumeAttachment> = Api::all(self.client.clone());
        let found = api.get_opt(&name).await.map_err(CsiError::api(format!("VolumeAttachment {name}")))?;
        let found = found.map(|object| (object.metadata.uid.unwrap_or_default(), object.status));
        let Some((uid, Some(status))) = found.filter(|(_, status)| status.as_ref().is_some_and(|s| s.attached)) else {
            return Err(CsiError::NotAttached(name));
        };
        Ok(AttachmentInfo { uid, context: status.attachment_metadata.unwrap_or_default() })
    }

    /// Calls NodeStageVolume, once for all pods on the node.
    async fn stage(
        &self,
        mount: &CsiMount,
        driver: &DriverClient,
        record: &VolumeRecord,
        context: &StringMap,
    ) -> Result<(), CsiError> {
        let spec = &mount.spec;
        let stage = self.paths.stage(record, spec.block);
        let now = mount_epoch();
        match VolumeRecord::read(&stage.record).filter(|before| before.done == now || before.done == PENDING) {
            Some(before) if before.is_outdated(record) => {
                if self.is_published(&mount.uid, record) {
                    return Err(CsiError::Detached(spec.name.to_string()));
                }
                self.unstage(driver, &before, spec.block).await?;
            }
            Some(before) if before.done == now => return Ok(()),
            _ => {}
        }
        // An earlier attempt may have left a mount of an unresponsive server there.
        let target = stage.target.clone();
        let made = hung_io::run(&stage.target, hung_io::STAT_TIMEOUT, move || create_dir(&target)).await;
        made.and_then(|made| made).map_err(CsiError::at(&stage.target))?;
        record.write(&stage.record).map_err(CsiError::at(&stage.record))?;
        let request = StageRequest {
            volume_id: spec.handle.clone(),
            publish_context: context.clone(),
            staging_target_path: path_string(&stage.target),
            volume_capability: Some(mount.capability(driver)),
            secrets: self.secret(spec.stage_secret.as_ref()).await?,
            volume_context: spec.attributes.clone(),
        };
        if let Err(error) = driver.call::<EmptyMessage>(LONG_CALL_TIMEOUT, "NodeStageVolume", &request).await {
            // After a final error the driver has staged nothing, so no unstage is needed, unless a mount exists anyway.
            if error.code().is_some_and(DriverClient::is_final_error)
                && mountinfo::is_listed(&stage.target).is_ok_and(|listed| !listed)
            {
                drop(unmount::clear_stage(&stage).await);
            }
            return Err(error.into());
        }
        let done = VolumeRecord { done: mount_epoch(), ..record.clone() };
        done.write(&stage.record).map_err(CsiError::at(&stage.record))
    }

    /// Calls NodePublishVolume for one pod. It is repeated if the driver requires republishing.
    pub(super) async fn publish(
        &self,
        mount: &CsiMount,
        driver: &DriverClient,
        context: &StringMap,
    ) -> Result<(), CsiError> {
        let spec = &mount.spec;
        let (mut secrets, mut attributes) = (self.secret(spec.publish_secret.as_ref()).await?, spec.attributes.clone());
        attributes.extend(request::pod_info(&mount.driver_spec, &mount.pod, spec.is_inline()));
        if let Some(tokens) = self.tokens(mount).await? {
            let to_secrets = mount.driver_spec.service_account_token_in_secrets == Some(true);
            let place = if to_secrets { &mut secrets } else { &mut attributes };
            place.insert(request::TOKENS_KEY.to_owned(), tokens);
        }
        let record = spec.record(&self.node_name, mount.is_attached());
        let staged = driver.has_capability(proto::STAGE) && !spec.is_inline();
        let stage = staged.then(|| path_string(&self.paths.stage(&record, spec.block).target));
        if let Some(parent) = mount.paths.target.parent() {
            create_dir(parent).map_err(CsiError::at(parent))?;
        }
        let request = PublishRequest {
            volume_id: spec.handle.clone(),
            publish_context: context.clone(),
            staging_target_path: stage.unwrap_or_default(),
            target_path: path_string(&mount.paths.target),
            volume_capability: Some(mount.capability(driver)),
            readonly: spec.read_only,
            secrets,
            volume_context: attributes,
        };
        driver.call::<EmptyMessage>(LONG_CALL_TIMEOUT, "NodePublishVolume", &request).await?;
        apply_fs_group(mount, driver).await
    }
}

/// Applies `fsGroup`, unless the driver does that.
async fn apply_fs_group(mount: &CsiMount, driver: &DriverClient) -> Result<(), CsiError> {
    let owned = !driver.has_capability(proto::MOUNT_GROUP) && request::owned_by_group(&mount.driver_spec, &mount.spec);
    let Some(group) = payload::fs_group(&mount.pod).filter(|_| owned) else { return Ok(()) };
    let policy = mount.pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    let on_mismatch = policy.and_then(|c| c.fs_group_change_policy.as_deref()) == Some("OnRootMismatch");
    let path = mount.paths.target.clone();
    // A volume may have millions of files, or an unresponsive server.
    let work = Path::new("group").join(&mount.uid).join(&mount.spec.name);
    let result =
        hung_io::run(&work, hung_io::BULK_TIMEOUT, move || fs_group::set_ownership(&path, group, on_mismatch)).await;
    result.and_then(|result| result).map_err(CsiError::at(&mount.paths.target))
}

fn create_dir(path: &Path) -> std::io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o750).create(path)
}

pub(super) fn path_string(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
