//! Updates a driver's attach limit in the CSINode. The limit can change while the driver runs, because other devices
//! use attachment slots too.
//!
//! Each registered driver has one task ([`crate::plugin_watcher`]). It is idle until the `CSIDriver` sets
//! `nodeAllocatableUpdatePeriodSeconds`.

use std::sync::Arc;
use std::time::Duration;

use client::format_error;
use k8s_openapi::api::storage::v1::{CSIDriver, CSINodeDriver};
use tokio::time::sleep;

use super::CsiManager;
use super::driver::LONG_CALL_TIMEOUT;
use super::node_info::{DriverChange, entry};
use super::proto::{EmptyMessage, NodeInfo};

impl CsiManager {
    /// Keeps the driver's CSINode entry up to date while this future is polled.
    pub(crate) async fn sync_attach_limit(self: Arc<Self>, name: String) {
        let (csi_drivers, mut published) = (self.informers.of::<CSIDriver>(), None);
        while csi_drivers.until("", &name, |driver| period(driver).is_some()).await {
            let Some(interval) = csi_drivers.get("", &name).and_then(|driver| period(&driver)) else { continue };
            sleep(interval).await;
            if let Err(error) = self.update_attach_limit(&name, &mut published).await {
                tracing::debug!(driver = %name, error, "cannot update the CSI driver's attach limit");
            }
        }
    }

    pub(super) async fn update_attach_limit(
        &self,
        name: &str,
        published: &mut Option<CSINodeDriver>,
    ) -> Result<(), String> {
        let Some(driver) = self.driver(name) else { return Ok(()) };
        let info = driver
            .call::<NodeInfo>(LONG_CALL_TIMEOUT, "NodeGetInfo", &EmptyMessage {})
            .await
            .map_err(|error| format_error(&error))?;
        let entry = entry(name, &info)?;
        if published.as_ref() != Some(&entry) {
            self.edit(DriverChange::Install(&entry)).await.map_err(|error| format_error(&error))?;
            *published = Some(entry);
        }
        Ok(())
    }
}

fn period(driver: &CSIDriver) -> Option<Duration> {
    let seconds = driver.spec.node_allocatable_update_period_seconds?;
    u64::try_from(seconds).ok().filter(|seconds| *seconds > 0).map(Duration::from_secs)
}
