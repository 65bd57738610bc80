//! The health of DRA devices. Drivers stream it, and pod statuses report it in `allocatedResourcesStatus`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use client::format_error;
use k8s_openapi::api::core::v1::{Pod, PodStatus, ResourceHealth, ResourceStatus};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::checkpoint::ClaimDevice;
use super::proto::{DeviceHealth, HEALTHY, NodeWatchResourcesResponse, UNHEALTHY};
use super::{DraManager, pod_claims};
use crate::devices::proto::EmptyMessage;
use crate::grpc::client::{CallError, Connection};

/// The service of drivers that do not advertise the stable one. Its messages are the same.
const ALPHA_SERVICE: &str = "v1alpha1.DRAResourceHealth";
const STABLE_SERVICE: &str = "v1.DRAResourceHealth";
/// How long a report is valid if the driver does not say.
const DEFAULT_VALIDITY: Duration = Duration::from_secs(30);
const MAX_VALIDITY_SECONDS: u64 = 365 * 24 * 3600;
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The API's limit.
const MAX_MESSAGE_BYTES: usize = 1024;
/// Per driver. Further devices have the health `Unknown`.
const MAX_DEVICES: usize = 4096;

#[derive(Debug)]
struct Report {
    health: (&'static str, Option<String>),
    expires: Instant,
}

/// The valid reports of one driver instance, by pool and device.
#[derive(Debug, Default)]
struct Reports(Mutex<BTreeMap<(String, String), Report>>);

/// Watches a driver instance until it is dropped.
#[derive(Debug)]
pub(super) struct HealthWatch {
    reports: Arc<Reports>,
    _task: AbortOnDropHandle<()>,
}

impl HealthWatch {
    /// `services` are those that the driver advertises. `changes` is notified when the health of a device changes.
    pub(super) fn start(endpoint: PathBuf, services: &[String], changes: watch::Sender<()>) -> Self {
        let service = if services.iter().any(|one| one == STABLE_SERVICE) { STABLE_SERVICE } else { ALPHA_SERVICE };
        let reports = Arc::new(Reports::default());
        let own = reports.clone();
        let task = tokio::spawn(async move {
            loop {
                let result = async { own.receive(&Connection::open(&endpoint).await?, service, &changes).await }.await;
                if !std::mem::take(&mut *own.0.lock()).is_empty() {
                    changes.send_replace(());
                }
                match result {
                    Err(error) if error.is_unimplemented() => return,
                    Err(error) => tracing::debug!(error = %format_error(&error), "cannot watch DRA device health"),
                    Ok(()) => {}
                }
                sleep(RETRY_DELAY).await;
            }
        });
        Self { reports, _task: AbortOnDropHandle::new(task) }
    }

    /// The device's health and the driver's message.
    pub(super) fn health(&self, device: &ClaimDevice) -> Option<(&'static str, Option<String>)> {
        self.reports.0.lock().get(&(device.pool.clone(), device.device.clone())).map(|report| report.health.clone())
    }
}

impl Reports {
    async fn receive(&self, driver: &Connection, service: &str, changes: &watch::Sender<()>) -> Result<(), CallError> {
        let method = format!("{service}/NodeWatchResources");
        let mut stream = driver.stream::<NodeWatchResourcesResponse>(&method, &EmptyMessage {}).await?;
        loop {
            let expiry = self.0.lock().values().map(|report| report.expires).min();
            let received = match expiry {
                Some(expiry) => timeout_at(expiry, stream.next()).await.unwrap_or(Ok(Some(Default::default()))),
                None => stream.next().await,
            };
            let Some(response) = received? else { return Ok(()) };
            if self.update(response.devices, Instant::now()) {
                changes.send_replace(());
            }
        }
    }

    /// Adds reports and removes the expired ones. Returns whether any health changed.
    fn update(&self, devices: Vec<DeviceHealth>, now: Instant) -> bool {
        let mut reports = self.0.lock();
        let mut has_changed = false;
        for DeviceHealth { device, health, health_check_timeout_seconds, mut message } in devices {
            let key = device.map(|device| (device.pool_name, device.device_name)).unwrap_or_default();
            if reports.len() >= MAX_DEVICES && !reports.contains_key(&key) {
                continue;
            }
            let state = match health {
                HEALTHY => "Healthy",
                UNHEALTHY => "Unhealthy",
                _ => "Unknown",
            };
            if message.len() > MAX_MESSAGE_BYTES {
                message = format!("{}...", &message[..message.floor_char_boundary(MAX_MESSAGE_BYTES - 3)]);
            }
            let seconds = u64::try_from(health_check_timeout_seconds).ok().filter(|seconds| *seconds > 0);
            let validity = seconds.map_or(DEFAULT_VALIDITY, |s| Duration::from_secs(s.min(MAX_VALIDITY_SECONDS)));
            let health = (state, Some(message).filter(|message| !message.is_empty()));
            let old = reports.insert(key, Report { health: health.clone(), expires: now + validity });
            has_changed |= old.is_none_or(|old| old.health != health);
        }
        let count = reports.len();
        reports.retain(|_, report| report.expires > now);
        has_changed || reports.len() < count
    }
}

impl DraManager {
    /// The pods that use a claim.
    pub(crate) fn users(&self) -> Vec<String> {
        self.checkpoint.lock().pods()
    }

    /// Adds the health of the devices that the containers name in `resources.claims`.
    pub(crate) fn add_health_to_status(&self, pod: &Pod, status: &mut PodStatus) {
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        for container in status.container_statuses.iter_mut().flatten() {
            for (name, claim, request) in pod_claims::named_claims(pod, &container.name) {
                let mut devices = self.checkpoint.lock().devices(&(namespace.clone(), claim)).to_vec();
                devices.retain(|device| device.is_for(request.as_deref()));
                // The status of a pod whose devices are released stays as it was.
                if devices.is_empty() {
                    continue;
                }
                let name = request.map_or_else(|| format!("claim:{name}"), |request| format!("claim:{name}/{request}"));
                let mut resources: Vec<_> = devices.iter().map(|device| self.device_health(device)).collect();
                // Devices can share a CDI name, but the API requires unique IDs. An unhealthy device takes precedence.
                let rank = |one: &ResourceHealth| (one.resource_id.clone(), one.health.as_deref() != Some("Unhealthy"));
                resources.sort_by_key(rank);
                resources.dedup_by(|later, earlier| later.resource_id == earlier.resource_id);
                let all = container.allocated_resources_status.get_or_insert_default();
                all.retain(|known| known.name != name);
                all.push(ResourceStatus { name, resources: Some(resources) });
            }
        }
    }

    fn device_health(&self, device: &ClaimDevice) -> ResourceHealth {
        let reported = match &device.unit {
            Some(unit) => self.devices.unit_health(unit).map(|health| (health, None)),
            None => self.drivers.health(device),
        };
        let (health, message) = reported.unwrap_or(("Unknown", None));
        let name = || format!("{}/{}/{}", device.driver, device.pool, device.device);
        ResourceHealth {
            resource_id: device.cdi.first().cloned().unwrap_or_else(name),
            health: Some(health.to_owned()),
            message,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_expire_and_only_changes_count() {
        let (reports, now) = (Reports::default(), Instant::now());
        let device =
            |message: &str| vec![DeviceHealth { health: HEALTHY, message: message.into(), ..Default::default() }];
        assert!(reports.update(device("a"), now));
        assert!(!reports.update(device("a"), now + DEFAULT_VALIDITY), "a late report renews the earlier one");
        assert!(reports.update(device(&"ä".repeat(600)), now));
        assert_eq!(reports.0.lock().values().next().unwrap().health.1.as_ref().unwrap().len(), 1023);
        assert!(!reports.update(Vec::new(), now + DEFAULT_VALIDITY / 2));
        assert!(reports.update(Vec::new(), now + DEFAULT_VALIDITY) && reports.0.lock().is_empty());
    }
}
