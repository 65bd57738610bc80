//! How many volumes of a driver the node takes, which may change while the driver runs: other things take places, too.
//!
//! One task for each registered driver ([`crate::plugins`]). It waits until the driver's `CSIDriver` says how often it wants to be asked.

use std::sync::Arc;
use std::time::Duration;

use client::chain;
use k8s_openapi::api::storage::v1::{CSIDriver, CSINodeDriver};
use tokio::time::sleep;

use super::Csi;
use super::driver::LONG;
use super::node_info::{Change, entry};
use super::wire::{NodeInfo, Nothing};

impl Csi {
    /// Keeps the node's entry of the driver current, for as long as this is polled.
    pub(crate) async fn keep_limit(self: Arc<Self>, name: String) {
        let (rules, mut told) = (self.informers.of::<CSIDriver>(), None);
        while rules.until("", &name, |driver| period(driver).is_some()).await {
            let Some(pause) = rules.get("", &name).and_then(|driver| period(&driver)) else { continue };
            sleep(pause).await;
            if let Err(error) = self.renew_limit(&name, &mut told).await {
                tracing::debug!(driver = %name, error, "how many volumes the node takes is not known anew");
            }
        }
    }

    pub(super) async fn renew_limit(&self, name: &str, told: &mut Option<CSINodeDriver>) -> Result<(), String> {
        let Some(driver) = self.known(name) else { return Ok(()) };
        let said = driver.ask::<NodeInfo>(LONG, "NodeGetInfo", &Nothing {}).await.map_err(|error| chain(&error))?;
        let entry = entry(name, &said)?;
        if told.as_ref() != Some(&entry) {
            self.edit(Change::Install(&entry)).await.map_err(|error| chain(&error))?;
            *told = Some(entry);
        }
        Ok(())
    }
}

fn period(driver: &CSIDriver) -> Option<Duration> {
    let seconds = driver.spec.node_allocatable_update_period_seconds?;
    u64::try_from(seconds).ok().filter(|seconds| *seconds > 0).map(Duration::from_secs)
}
