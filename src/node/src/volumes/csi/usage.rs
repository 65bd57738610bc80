//! The usage and condition of CSI volumes, from NodeGetVolumeStats. Each volume is polled once a minute, because
//! nothing else would report an abnormal condition on the pod. The results are cached in between.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use super::CsiManager;
use super::driver::SHORT_CALL_TIMEOUT;
use super::mount::{CsiMount, path_string};
use super::proto::{self, StatsRequest, StatsResponse};
use crate::http::backend::{UsageAmounts, VolumeStats};

const CACHE_TTL: Duration = Duration::from_secs(50);

pub(super) struct CachedStats {
    at: Instant,
    stats: Option<VolumeStats>,
}

impl CsiManager {
    /// The statistics of the pod's volumes, if their drivers report any.
    pub(crate) async fn usage(&self, uid: &str) -> Vec<VolumeStats> {
        let own: Vec<_> = {
            let mounts = self.mounts.borrow();
            mounts.iter().filter(|((of, _), _)| of == uid).map(|(_, mount)| mount.clone()).collect()
        };
        let volume_stats = join_all(own.iter().map(|mount| self.measure(mount))).await;
        volume_stats.into_iter().flatten().collect()
    }

    pub(super) async fn measure(&self, mount: &CsiMount) -> Option<VolumeStats> {
        let mut cached = mount.usage.lock().await;
        if let Some(measured) = cached.as_ref().filter(|measured| measured.at.elapsed() < CACHE_TTL) {
            return measured.stats.clone();
        }
        let before = cached.as_ref().and_then(|measured| measured.stats.as_ref()?.abnormal);
        let volume_stats = self.get_volume_stats(mount, before == Some(true)).await;
        *cached = Some(CachedStats { at: Instant::now(), stats: volume_stats.clone() });
        volume_stats
    }

    async fn get_volume_stats(&self, mount: &CsiMount, was_abnormal: bool) -> Option<VolumeStats> {
        let spec = &mount.spec;
        let driver = self.driver(&spec.driver).filter(|driver| driver.has_capability(proto::STATS))?;
        let record = spec.record(&self.node_name, false);
        let staged = driver.has_capability(proto::STAGE) && !spec.is_inline();
        let stage = staged.then(|| path_string(&self.paths.stage(&record, spec.block).target));
        let request = StatsRequest {
            volume_id: spec.handle.clone(),
            volume_path: path_string(&mount.paths.target),
            staging_target_path: stage.unwrap_or_default(),
        };
        match driver.call::<StatsResponse>(SHORT_CALL_TIMEOUT, "NodeGetVolumeStats", &request).await {
            Ok(response) => {
                if let Some(condition) =
                    response.condition.as_ref().filter(|condition| condition.abnormal && !was_abnormal)
                {
                    let text = format!("Volume {}: {}", spec.volume, condition.message);
                    self.warn(&mount.pod, "VolumeConditionAbnormal", text);
                }
                Some(to_volume_stats(mount, &response))
            }
            Err(error) => {
                tracing::debug!(volume = %spec.name, %error, "cannot get CSI volume statistics");
                None
            }
        }
    }
}

fn to_volume_stats(mount: &CsiMount, response: &StatsResponse) -> VolumeStats {
    let (name, claim) = (mount.spec.volume.clone(), mount.spec.claim.clone());
    let mut stats = VolumeStats { name, claim, ..VolumeStats::default() };
    stats.abnormal = response.condition.as_ref().map(|condition| condition.abnormal);
    let known = |value: i64| u64::try_from(value).ok();
    for usage in &response.usage {
        let (total, available, used) = (known(usage.total), known(usage.available), known(usage.used));
        let filled = UsageAmounts { total, available, used };
        match usage.unit {
            proto::BYTES => stats.bytes = filled,
            proto::INODES => stats.inodes = filled,
            _ => {}
        }
    }
    stats
}
