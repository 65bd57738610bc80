//! Takes a pod's volumes away again, by what the records say: also those of pods that nobody knows any more.
//!
//! A pod has ended when its driver has unmounted its volumes from it. A volume that stays staged, since the driver refuses to take that
//! back, holds up no pod: it is put away in its own time, and until then counts as in use, so that nobody detaches it.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use client::chain;
use nix::mount::{MntFlags, umount2};
use objects::volumes::unique_name;
use tokio::time::{sleep, timeout};

use super::driver::{Driver, LONG};
use super::mount::text;
use super::place::{Place, Stage};
use super::record::{ASKED, EPHEMERAL, Record, era};
use super::wire::{UnpublishRequest, UnstageRequest};
use super::{Csi, CsiError};
use crate::volumes::{aside, table};

const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(120);
/// A driver that mounted again and again has to be undone as often.
const MAX_LAYERS: usize = 64;

impl Csi {
    /// Returns when drivers have taken back all that the pod had; its containers must have ended. Without drivers' volumes that is at
    /// once.
    pub(crate) async fn tear_down(self: &Arc<Self>, uid: &str) {
        let mut pause = FIRST_PAUSE;
        while let Err(error) = self.try_tear_down(uid).await {
            let why = chain(&error);
            if pause == FIRST_PAUSE {
                tracing::warn!(uid, error = %why, "a volume cannot be unmounted yet; trying again");
            }
            self.complain(uid, &why);
            sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
        self.forget(uid);
    }

    /// Tells a pod's owner what its end waits for.
    fn complain(&self, uid: &str, why: &str) {
        let known = self.mounts.borrow().iter().find(|((of, _), _)| of == uid).map(|(_, mount)| mount.clone());
        if let Some(mount) = known {
            let text = format!("the pod ends when its storage driver has unmounted its volumes: {why}");
            self.warn(&mount.pod, "FailedUnmount", text);
        }
    }

    async fn try_tear_down(self: &Arc<Self>, uid: &str) -> Result<(), CsiError> {
        let places = self.places.of_pod(uid);
        if places.is_empty() {
            return Ok(());
        }
        let mut result = Ok(());
        for (place, record) in places {
            let released = match record {
                Some(record) => self.release(uid, &place, &record).await,
                None => discard(&place).await,
            };
            // The others need not wait for this one's driver.
            result = result.and(released);
        }
        self.places.tidy(uid);
        result
    }

    /// Takes away what former processes left of pods that are no longer here.
    pub(crate) fn sweep(self: &Arc<Self>, known: &BTreeSet<String>) {
        for uid in self.places.ours().into_iter().filter(|uid| !known.contains(uid)) {
            let csi = self.clone();
            tokio::spawn(async move { csi.tear_down(&uid).await });
        }
        for (record, block) in self.places.staged() {
            if self.is_shared("", &record) {
                // A pod has it by now, and sees to it at its end.
                self.forget(&unique_name(&record.driver, &record.handle));
            } else {
                self.put_away(record, block);
            }
        }
    }

    async fn driver_of(&self, record: &Record) -> Result<Driver, CsiError> {
        let registered = timeout(LONG, self.registered(&record.driver)).await;
        registered.map_err(|_| CsiError::NoDriver(record.driver.clone()))
    }

    async fn release(self: &Arc<Self>, uid: &str, place: &Place, record: &Record) -> Result<(), CsiError> {
        let driver = self.driver_of(record).await?;
        let _turn = self.turn(&unique_name(&record.driver, &record.handle)).await;
        let request = UnpublishRequest { volume_id: record.handle.clone(), target_path: text(&place.target) };
        self.deeds.unmounted("csi", driver.undo("NodeUnpublishVolume", &request)).await?;
        clear(&place.target).await?;
        if record.lifecycle != EPHEMERAL
            && !self.is_shared(uid, record)
            && let Err(error) = self.unstage(&driver, record, place.block).await
        {
            tracing::warn!(volume = %record.name, error = %chain(&error), "a volume stays staged; trying again");
            self.put_away(record.clone(), place.block);
        }
        // The last of it: until here, all of the above can be done again.
        discard(place).await
    }

    /// Unstages a volume that no pod of this node has any more, as soon as its driver does it.
    fn put_away(self: &Arc<Self>, record: Record, block: bool) {
        let unique = unique_name(&record.driver, &record.handle);
        if !record.attachment.is_empty() {
            self.use_for(&unique, &unique);
        }
        let csi = self.clone();
        tokio::spawn(async move {
            let mut pause = FIRST_PAUSE;
            loop {
                sleep(pause).await;
                match csi.try_put_away(&record, block, &unique).await {
                    Ok(()) => return,
                    Err(error) => tracing::debug!(volume = %record.name, error = %chain(&error), "still staged"),
                }
                pause = (pause * 2).min(LONGEST_PAUSE);
            }
        });
    }

    async fn try_put_away(&self, record: &Record, block: bool, unique: &str) -> Result<(), CsiError> {
        let driver = self.driver_of(record).await?;
        let _turn = self.turn(unique).await;
        // A pod that came meanwhile has it now, and sees to it at its end.
        if !self.is_shared("", record) {
            self.unstage(&driver, record, block).await?;
        }
        self.forget(unique);
        Ok(())
    }

    /// Whether another pod of this node has the volume, too, or is about to get it.
    fn is_shared(&self, uid: &str, record: &Record) -> bool {
        self.others(uid, record).next().is_some()
    }

    /// Whether the driver has given the volume to another pod of this node.
    pub(super) fn is_published(&self, uid: &str, record: &Record) -> bool {
        let now = era();
        self.others(uid, record).any(|other| other.done == now)
    }

    fn others(&self, uid: &str, record: &Record) -> impl Iterator<Item = Record> {
        let same = move |other: &Record| (&other.driver, &other.handle) == (&record.driver, &record.handle);
        let others = self.places.pods().into_iter().filter(move |other| other != uid);
        others.flat_map(move |other| self.places.of_pod(&other)).filter_map(|(_, other)| other).filter(same)
    }

    /// Has the driver take back what it made for all pods of the node; the volume's turn is the caller's.
    pub(super) async fn unstage(&self, driver: &Driver, record: &Record, block: bool) -> Result<(), CsiError> {
        let stage = self.places.stage(record, block);
        if !stage.record.exists() {
            return Ok(());
        }
        // Should that fail, nobody knows what is there: the next pod has the volume staged anew.
        let open = Record { done: ASKED.to_owned(), ..record.clone() };
        open.write(&stage.record).map_err(CsiError::at(&stage.record))?;
        let request = UnstageRequest { volume_id: record.handle.clone(), staging_target_path: text(&stage.target) };
        driver.undo("NodeUnstageVolume", &request).await?;
        clear_stage(&stage).await
    }
}

/// Removes the place of a volume that is not staged any more, and its record.
pub(super) async fn clear_stage(stage: &Stage) -> Result<(), CsiError> {
    clear(&stage.target).await?;
    remove(&stage.record).map_err(CsiError::at(&stage.record))?;
    // The folders above are other volumes', too.
    for folder in stage.record.ancestors().skip(1).take(2) {
        drop(fs::remove_dir(folder));
    }
    Ok(())
}

/// Removes the record, with the folder that it is in.
async fn discard(place: &Place) -> Result<(), CsiError> {
    clear(&place.target).await?;
    if let Some(parent) = place.target.parent().filter(|_| place.block) {
        drop(fs::remove_dir(parent));
    }
    let record = place.record();
    remove(&record.with_extension("tmp")).and_then(|()| remove(&record)).map_err(CsiError::at(&record))?;
    match fs::remove_dir(&place.folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(CsiError::at(&place.folder)(error)),
        _ => Ok(()),
    }
}

/// As [`take_away`], off the async threads: what is still mounted may be of a server that does not answer.
async fn clear(target: &Path) -> Result<(), CsiError> {
    let work = Path::new("clear").join(target.strip_prefix("/").unwrap_or(target));
    let at = target.to_owned();
    let cleared = aside::run(&work, LONG, move || take_away(&at)).await;
    cleared.and_then(|cleared| cleared).map_err(CsiError::at(target))
}

/// Unmounts what a driver said it had unmounted, and removes the place. Never deletes what is in it.
fn take_away(target: &Path) -> io::Result<()> {
    for _ in 0..MAX_LAYERS {
        if !table::is_mounted(target) {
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
    fn what_a_driver_left_in_a_folder_is_not_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("mount");
        take_away(&target).unwrap();
        fs::create_dir(&target).unwrap();
        fs::write(target.join("data"), "").unwrap();
        assert!(take_away(&target).is_err() && target.join("data").exists());
        fs::remove_file(target.join("data")).unwrap();
        take_away(&target).unwrap();
        assert!(!target.exists());
    }
}
