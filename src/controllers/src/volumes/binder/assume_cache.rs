//! Tracks available PVs that are assumed to be bound. PVCs are bound concurrently and the informer lags, so otherwise
//! all would pick the same best PV and all but one would get a conflict.

use std::collections::HashMap;
use std::sync::Arc;

use client::Informer;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use objects::volumes::{VolumeMatcher, class_of};
use parking_lot::Mutex;

use crate::volumes::FREE;

#[derive(Clone, Default)]
pub(super) struct AssumeCache {
    /// By the volume's name.
    assumed: Arc<Mutex<HashMap<String, AssumedBinding>>>,
}

struct AssumedBinding {
    /// The claim's uid.
    claim: String,
    /// The revision at which the informer shows the binding.
    written: Option<u64>,
}

/// Reverted on drop unless it was confirmed.
pub(super) struct Assumption {
    cache: AssumeCache,
    volume: String,
}

impl AssumeCache {
    /// Assumes the best available PV that is not assumed for another PVC.
    pub(super) fn best(
        &self,
        claim: &PersistentVolumeClaim,
        volumes: &Informer<PersistentVolume>,
    ) -> Option<(Arc<PersistentVolume>, Assumption)> {
        let (seeker, uid) = (VolumeMatcher::new(claim), claim.metadata.uid.as_deref().unwrap_or_default());
        let mut assumed = self.assumed.lock();
        // Read the revision first, so that the PVs are at least that recent.
        let observed = volumes.observed();
        assumed.retain(|_, one| one.written.is_none_or(|revision| observed < revision));
        let free = volumes.by_index(&FREE, class_of(claim)).into_iter();
        let fits = free.filter_map(|volume| Some((seeker.fit(&volume)?, volume)));
        let ours = fits.filter(|((_, _, name), _)| assumed.get(name).is_none_or(|one| one.claim == uid));
        let ((_, _, name), volume) = ours.min_by(|a, b| a.0.cmp(&b.0))?;
        assumed.insert(name.clone(), AssumedBinding { claim: uid.to_owned(), written: None });
        Some((volume, Assumption { cache: self.clone(), volume: name }))
    }
}

impl Assumption {
    /// Records that the binding was written at `revision`.
    pub(super) fn confirm(self, revision: u64) {
        if let Some(assumed) = self.cache.assumed.lock().get_mut(&self.volume) {
            assumed.written = Some(revision);
        }
    }
}

impl Drop for Assumption {
    fn drop(&mut self) {
        let mut assumed = self.cache.assumed.lock();
        if assumed.get(&self.volume).is_some_and(|one| one.written.is_none()) {
            assumed.remove(&self.volume);
        }
    }
}
