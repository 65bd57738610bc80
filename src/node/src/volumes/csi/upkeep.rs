//! What mounted volumes need while their pods run: drivers that want to be asked again (`requiresRepublish`, for new tokens and
//! Secrets), file systems that are to grow with their volumes, and drivers that tell how a volume fares, but only who asks.
//!
//! Claims that may grow are watched by their names, and looked at when they change. The rest is done in one round, once a minute, and so
//! is what has failed. Where no volume needs anything, nothing wakes up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::driver::Driver;
use super::mount::{Mount, Step};
use super::{Csi, CsiError, grow, wire};
use crate::volumes::VolumeContext;
use crate::volumes::references::{Entry, References};

const EVERY: Duration = Duration::from_secs(60);

/// By namespace and name.
type Claims = BTreeMap<(String, String), Arc<Entry<PersistentVolumeClaim>>>;

/// Looks after mounted volumes for ever.
pub(crate) fn task(context: &Arc<VolumeContext>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    async move { context.csi.upkeep(&context.references).await }.boxed()
}

impl Csi {
    pub(super) async fn upkeep(self: &Arc<Self>, references: &References) {
        let (mut mounts, mut drivers) = (self.mounts.subscribe(), self.drivers.subscribe());
        let (mut claims, news) = (Claims::new(), Arc::new(Notify::new()));
        let mut round: Option<Instant> = None;
        loop {
            drivers.mark_unchanged();
            let all: Vec<Arc<Mount>> = mounts.borrow_and_update().values().cloned().collect();
            self.follow(&all, references, &mut claims, &news);
            let is_over = round.is_some_and(|at| at <= Instant::now());
            for mount in &all {
                let claim = mount.wanted.claim.as_ref().and_then(|claim| claims.get(claim)?.get());
                let has_news = claim.is_some_and(|claim| grow::hear(mount, &claim));
                if has_news || (is_over && self.needs_care(mount)) {
                    let (csi, mount, news) = (self.clone(), mount.clone(), news.clone());
                    tokio::spawn(async move {
                        csi.care(&mount).await;
                        if grow::is_pending(&mount) {
                            news.notify_one();
                        }
                    });
                }
            }
            let next = round.filter(|_| !is_over).unwrap_or_else(|| Instant::now() + EVERY);
            round = all.iter().any(|mount| self.needs_care(mount)).then_some(next);
            tokio::select! {
                Ok(()) = mounts.changed() => {}
                Ok(()) = drivers.changed() => {}
                () = news.notified() => {}
                () = sleep_until(next), if round.is_some() => {}
            }
        }
    }

    /// Watches the claims of volumes that their drivers can grow, and no others.
    fn follow(&self, mounts: &[Arc<Mount>], references: &References, claims: &mut Claims, news: &Arc<Notify>) {
        let growing = mounts.iter().filter(|mount| !mount.wanted.read_only && self.can(mount, wire::EXPAND));
        let growing: BTreeSet<&(String, String)> = growing.filter_map(|mount| mount.wanted.claim.as_ref()).collect();
        claims.retain(|claim, _| growing.contains(claim));
        for claim in growing {
            if !claims.contains_key(claim) {
                let entry = references.hold("persistentvolumeclaims", &claim.0, &claim.1, news);
                claims.insert(claim.clone(), entry);
            }
        }
    }

    fn can(&self, mount: &Mount, ability: i32) -> bool {
        self.known(&mount.wanted.driver).is_some_and(|driver| driver.can(ability))
    }

    pub(super) fn needs_care(&self, mount: &Mount) -> bool {
        mount.rules.requires_republish == Some(true)
            || self.can(mount, wire::STATS)
            || (grow::is_pending(mount) && self.can(mount, wire::EXPAND))
    }

    pub(super) async fn care(&self, mount: &Mount) {
        if !self.is_mounted(mount) {
            return;
        }
        drop(self.measure(mount).await);
        // Whoever works on the volume now may hang: the next round comes.
        let Ok(_turn) = self.turn_of(&mount.wanted.unique()).try_lock_owned() else { return };
        let Some(driver) = self.known(&mount.wanted.driver) else { return };
        if !self.is_mounted(mount) {
            return;
        }
        if mount.rules.requires_republish == Some(true)
            && let Err(error) = self.republish(mount, &driver).await
        {
            self.warn(&mount.pod, "FailedMount", mount.failed(Step::Pod, error).told());
        }
        // The claim may say more meanwhile.
        while grow::is_pending(mount) && Box::pin(self.grow(mount, &driver, &mount.place.target)).await {}
    }

    fn is_mounted(&self, mount: &Mount) -> bool {
        let key = (mount.uid.clone(), mount.wanted.name.clone());
        mount.place.record().exists() && self.mounts.borrow().contains_key(&key)
    }

    async fn republish(&self, mount: &Mount, driver: &Driver) -> Result<(), CsiError> {
        let context = self.attachment(mount).await?.context;
        self.publish(mount, driver, &context).await
    }
}
