//! Periodic work for mounted CSI volumes: republishing (`requiresRepublish`, for new tokens and Secrets), node-side
//! expansion, and polling the volume condition.
//!
//! Expandable claims are watched by name and handled when they change. Everything else, including retries, runs in one
//! pass per minute. If no volume needs anything, the task does not wake up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::driver::DriverClient;
use super::mount::{CsiMount, MountStep};
use super::{CsiError, CsiManager, expand, proto};
use crate::volumes::VolumeContext;
use crate::volumes::referenced_objects::{ReferenceCache, WatchedObject};

const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// By namespace and name.
type WatchedClaims = BTreeMap<(String, String), Arc<WatchedObject<PersistentVolumeClaim>>>;

/// Resyncs the mounted volumes. Never returns.
pub(crate) fn task(context: &Arc<VolumeContext>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    async move { context.csi.resync_loop(&context.references).await }.boxed()
}

impl CsiManager {
    pub(super) async fn resync_loop(self: &Arc<Self>, references: &ReferenceCache) {
        let (mut mounts, mut drivers) = (self.mounts.subscribe(), self.drivers.subscribe());
        let (mut claims, claim_changed) = (WatchedClaims::new(), Arc::new(Notify::new()));
        let mut next_pass: Option<Instant> = None;
        loop {
            drivers.mark_unchanged();
            let all: Vec<Arc<CsiMount>> = mounts.borrow_and_update().values().cloned().collect();
            self.watch_expandable_claims(&all, references, &mut claims, &claim_changed);
            let is_over = next_pass.is_some_and(|at| at <= Instant::now());
            for mount in &all {
                let claim = mount.spec.claim.as_ref().and_then(|claim| claims.get(claim)?.get());
                let has_news = claim.is_some_and(|claim| expand::observe_claim(mount, &claim));
                if has_news || (is_over && self.needs_resync(mount)) {
                    let (csi, mount, claim_changed) = (self.clone(), mount.clone(), claim_changed.clone());
                    tokio::spawn(async move {
                        csi.resync(&mount).await;
                        if expand::is_pending(&mount) {
                            claim_changed.notify_one();
                        }
                    });
                }
            }
            let next = next_pass.filter(|_| !is_over).unwrap_or_else(|| Instant::now() + RESYNC_INTERVAL);
            next_pass = all.iter().any(|mount| self.needs_resync(mount)).then_some(next);
            tokio::select! {
                Ok(()) = mounts.changed() => {}
                Ok(()) = drivers.changed() => {}
                () = claim_changed.notified() => {}
                () = sleep_until(next), if next_pass.is_some() => {}
            }
        }
    }

    /// Watches exactly the claims whose drivers support expansion.
    fn watch_expandable_claims(
        &self,
        mounts: &[Arc<CsiMount>],
        references: &ReferenceCache,
        claims: &mut WatchedClaims,
        claim_changed: &Arc<Notify>,
    ) {
        let expandable =
            mounts.iter().filter(|mount| !mount.spec.read_only && self.driver_supports(mount, proto::EXPAND));
        let expandable: BTreeSet<&(String, String)> =
            expandable.filter_map(|mount| mount.spec.claim.as_ref()).collect();
        claims.retain(|claim, _| expandable.contains(claim));
        for claim in expandable {
            if !claims.contains_key(claim) {
                let entry = references.track("persistentvolumeclaims", &claim.0, &claim.1, claim_changed);
                claims.insert(claim.clone(), entry);
            }
        }
    }

    fn driver_supports(&self, mount: &CsiMount, capability: i32) -> bool {
        self.driver(&mount.spec.driver).is_some_and(|driver| driver.has_capability(capability))
    }

    pub(super) fn needs_resync(&self, mount: &CsiMount) -> bool {
        mount.driver_spec.requires_republish == Some(true)
            || self.driver_supports(mount, proto::STATS)
            || (expand::is_pending(mount) && self.driver_supports(mount, proto::EXPAND))
    }

    pub(super) async fn resync(&self, mount: &CsiMount) {
        if !self.is_mounted(mount) {
            return;
        }
        drop(self.measure(mount).await);
        // The current lock holder may be hung, so leave this volume for the next pass.
        let Ok(_guard) = self.lock_for(&mount.spec.unique_name()).try_lock_owned() else { return };
        let Some(driver) = self.driver(&mount.spec.driver) else { return };
        if !self.is_mounted(mount) {
            return;
        }
        if mount.driver_spec.requires_republish == Some(true)
            && let Err(error) = self.republish(mount, &driver).await
        {
            self.warn(&mount.pod, "FailedMount", mount.failed(MountStep::Publish, error).event_message());
        }
        // The claim may have requested more in the meantime.
        while expand::is_pending(mount) && Box::pin(self.expand_if_due(mount, &driver, &mount.paths.target)).await {}
    }

    fn is_mounted(&self, mount: &CsiMount) -> bool {
        let key = (mount.uid.clone(), mount.spec.name.to_string());
        mount.paths.record().exists() && self.mounts.borrow().contains_key(&key)
    }

    async fn republish(&self, mount: &CsiMount, driver: &DriverClient) -> Result<(), CsiError> {
        let context = self.attachment(mount).await?.context;
        self.publish(mount, driver, &context).await
    }
}
