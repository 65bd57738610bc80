//! Tears down a pod's CSI volumes according to their records, including those of pods that no longer exist.
//!
//! A pod has terminated once its volumes are unpublished. A volume that the driver fails to unstage does not block the
//! pod: unstaging is retried in the background, and until then the volume is reported as in use, so that it is not
//! detached.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use client::backoff::Backoff;
use client::format_error;
use nix::mount::{MntFlags, umount2};
use objects::volumes::unique_name;
use tokio::time::timeout;

use super::driver::{DriverClient, LONG_CALL_TIMEOUT};
use super::mount::path_string;
use super::paths::{PublishPaths, StagingPaths};
use super::proto::{UnpublishRequest, UnstageRequest};
use super::vol_data::{EPHEMERAL, PENDING, VolumeRecord, mount_epoch};
use super::{CsiError, CsiManager};
use crate::volumes::{hung_io, mountinfo};

const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(120);
/// A driver may have stacked several mounts on one path, and each must be unmounted.
const MAX_STACKED_MOUNTS: usize = 64;

impl CsiManager {
    /// Returns when the drivers have unpublished all of the pod's volumes, or at once if it has none. Its containers
    /// must have stopped.
    pub(crate) async fn tear_down(self: &Arc<Self>, uid: &str) {
        let mut backoff = Backoff::without_jitter(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
        while let Err(error) = self.try_tear_down(uid).await {
            let why = format_error(&error);
            if backoff.peek() == INITIAL_RETRY_DELAY {
                tracing::warn!(uid, error = %why, "cannot unmount CSI volume; retrying");
            }
            self.report_unmount_failure(uid, &why);
            backoff.sleep().await;
        }
        self.forget(uid);
    }

    /// Records an event that says why the pod's termination is blocked.
    fn report_unmount_failure(&self, uid: &str, why: &str) {
        let known = self.mounts.borrow().iter().find(|((of, _), _)| of == uid).map(|(_, mount)| mount.clone());
        if let Some(mount) = known {
            let text = format!("the pod cannot terminate until its CSI driver has unmounted its volumes: {why}");
            self.warn(&mount.pod, "FailedUnmount", text);
        }
    }

    async fn try_tear_down(self: &Arc<Self>, uid: &str) -> Result<(), CsiError> {
        let volumes = self.paths.pod_volumes(uid);
        if volumes.is_empty() {
            return Ok(());
        }
        let mut result = Ok(());
        for (paths, record) in volumes {
            let released = match record {
                Some(record) => self.unpublish(uid, &paths, &record).await,
                None => discard(&paths).await,
            };
            // Continue with the other volumes, whose drivers may work.
            result = result.and(released);
        }
        self.paths.remove_empty_dirs(uid);
        result
    }

    /// Tears down the volumes of pods that disappeared while rk was not running.
    pub(crate) fn clean_up_orphans(self: &Arc<Self>, known: &BTreeSet<String>) {
        for uid in self.paths.rk_pods().into_iter().filter(|uid| !known.contains(uid)) {
            let csi = self.clone();
            tokio::spawn(async move { csi.tear_down(&uid).await });
        }
        for (record, block) in self.paths.staged() {
            if self.is_shared("", &record) {
                // A pod uses it now, and unstages it when it terminates.
                self.forget(&unique_name(&record.driver, &record.handle));
            } else {
                self.unstage_in_background(record, block);
            }
        }
    }

    async fn driver_of(&self, record: &VolumeRecord) -> Result<DriverClient, CsiError> {
        let registered = timeout(LONG_CALL_TIMEOUT, self.wait_for_driver(&record.driver)).await;
        registered.map_err(|_| CsiError::NoDriver(record.driver.to_string()))
    }

    async fn unpublish(
        self: &Arc<Self>,
        uid: &str,
        paths: &PublishPaths,
        record: &VolumeRecord,
    ) -> Result<(), CsiError> {
        let driver = self.driver_of(record).await?;
        let _guard = self.lock_volume(&unique_name(&record.driver, &record.handle)).await;
        let request = UnpublishRequest { volume_id: record.handle.clone(), target_path: path_string(&paths.target) };
        let call = Box::pin(driver.call(LONG_CALL_TIMEOUT, "NodeUnpublishVolume", &request));
        let unpublished = self.not_found.verify(call, &paths.target, is_mounted(&paths.target));
        self.metrics.volume_unmount("csi", unpublished).await?;
        remove_target(&paths.target).await?;
        if record.lifecycle != EPHEMERAL
            && !self.is_shared(uid, record)
            && let Err(error) = self.unstage(&driver, record, paths.block).await
        {
            tracing::warn!(volume = %record.name, error = %format_error(&error), "cannot unstage CSI volume; retrying in the background");
            self.unstage_in_background(record.clone(), paths.block);
        }
        // Remove the record last, so that all steps above can be repeated until here.
        discard(paths).await
    }

    /// Unstages a volume that no pod on this node uses, retrying in the background.
    fn unstage_in_background(self: &Arc<Self>, record: VolumeRecord, block: bool) {
        let unique = unique_name(&record.driver, &record.handle);
        if !record.attachment.is_empty() {
            self.mark_in_use(&unique, &unique);
        }
        let csi = self.clone();
        tokio::spawn(async move {
            let mut backoff = Backoff::without_jitter(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
            loop {
                backoff.sleep().await;
                match csi.try_unstage_unused(&record, block, &unique).await {
                    Ok(()) => return,
                    Err(error) => {
                        tracing::debug!(volume = %record.name, error = %format_error(&error), "cannot unstage CSI volume; retrying")
                    }
                }
            }
        });
    }

    async fn try_unstage_unused(&self, record: &VolumeRecord, block: bool, unique: &str) -> Result<(), CsiError> {
        let driver = self.driver_of(record).await?;
        let _guard = self.lock_volume(unique).await;
        // A new pod may use it by now, and then unstages it when it terminates.
        if !self.is_shared("", record) {
            self.unstage(&driver, record, block).await?;
        }
        self.forget(unique);
        Ok(())
    }

    /// Whether another pod on this node uses the volume or is about to.
    fn is_shared(&self, uid: &str, record: &VolumeRecord) -> bool {
        self.records_of_other_pods(uid, record).next().is_some()
    }

    /// Whether the volume is published for another pod on this node.
    pub(super) fn is_published(&self, uid: &str, record: &VolumeRecord) -> bool {
        let now = mount_epoch();
        self.records_of_other_pods(uid, record).any(|other| other.done == now)
    }

    fn records_of_other_pods(&self, uid: &str, record: &VolumeRecord) -> impl Iterator<Item = VolumeRecord> {
        let same = move |other: &VolumeRecord| (&other.driver, &other.handle) == (&record.driver, &record.handle);
        let others = self.paths.pods().into_iter().filter(move |other| other != uid);
        others.flat_map(move |other| self.paths.pod_volumes(&other)).filter_map(|(_, other)| other).filter(same)
    }

    /// Calls NodeUnstageVolume. The caller must hold the volume's lock.
    pub(super) async fn unstage(
        &self,
        driver: &DriverClient,
        record: &VolumeRecord,
        block: bool,
    ) -> Result<(), CsiError> {
        let stage = self.paths.stage(record, block);
        if !stage.record.exists() {
            return Ok(());
        }
        // If the call fails, the state is unknown, so the next pod stages the volume again.
        let open = VolumeRecord { done: PENDING.to_owned(), ..record.clone() };
        open.write(&stage.record).map_err(CsiError::at(&stage.record))?;
        let request =
            UnstageRequest { volume_id: record.handle.clone(), staging_target_path: path_string(&stage.target) };
        let call = Box::pin(driver.call(LONG_CALL_TIMEOUT, "NodeUnstageVolume", &request));
        // A staged block volume need not have a mount.
        let may_exist = async { block || is_mounted(&stage.target).await };
        self.not_found.verify(call, &stage.target, may_exist).await?;
        clear_stage(&stage).await
    }
}

/// Whether the path is a mount point. A path that does not respond counts as one.
async fn is_mounted(target: &Path) -> bool {
    let work = Path::new("verify").join(target.strip_prefix("/").unwrap_or(target));
    let at = target.to_owned();
    hung_io::run(&work, hung_io::STAT_TIMEOUT, move || mountinfo::is_mounted(&at)).await.unwrap_or(true)
}

/// Removes the staging path and the record of an unstaged volume.
pub(super) async fn clear_stage(stage: &StagingPaths) -> Result<(), CsiError> {
    remove_target(&stage.target).await?;
    remove(&stage.record).map_err(CsiError::at(&stage.record))?;
    // The parent directories are shared with other volumes.
    for dir in stage.record.ancestors().skip(1).take(2) {
        drop(fs::remove_dir(dir));
    }
    Ok(())
}

/// Removes the record and its directory.
async fn discard(paths: &PublishPaths) -> Result<(), CsiError> {
    remove_target(&paths.target).await?;
    if let Some(parent) = paths.target.parent().filter(|_| paths.block) {
        drop(fs::remove_dir(parent));
    }
    let record = paths.record();
    remove(&record.with_extension("tmp")).and_then(|()| remove(&record)).map_err(CsiError::at(&record))?;
    match fs::remove_dir(&paths.dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(CsiError::at(&paths.dir)(error)),
        _ => Ok(()),
    }
}

/// Runs [`unmount_and_remove`] on its own thread, because a remaining mount may belong to an unresponsive server.
async fn remove_target(target: &Path) -> Result<(), CsiError> {
    let work = Path::new("clear").join(target.strip_prefix("/").unwrap_or(target));
    let at = target.to_owned();
    let cleared = hung_io::run(&work, LONG_CALL_TIMEOUT, move || unmount_and_remove(&at)).await;
    cleared.and_then(|cleared| cleared).map_err(CsiError::at(target))
}

/// Unmounts anything that the driver left mounted, and removes the mount point. It never deletes the contents.
fn unmount_and_remove(target: &Path) -> io::Result<()> {
    for _ in 0..MAX_STACKED_MOUNTS {
        if !mountinfo::is_mounted(target) {
            break;
        }
        umount2(target, MntFlags::UMOUNT_NOFOLLOW)?;
    }
    match fs::symlink_metadata(target) {
        Ok(there) if there.is_dir() => fs::remove_dir(target),
        Ok(_) => fs::remove_file(target),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

fn remove(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_left_in_the_target_directory_are_not_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("mount");
        unmount_and_remove(&target).unwrap();
        fs::create_dir(&target).unwrap();
        fs::write(target.join("data"), "").unwrap();
        assert!(unmount_and_remove(&target).is_err() && target.join("data").exists());
        fs::remove_file(target.join("data")).unwrap();
        unmount_and_remove(&target).unwrap();
        assert!(!target.exists());
    }
}
