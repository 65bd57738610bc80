//! The registered DRA drivers and the gRPC calls to them. If a driver has several instances, as during a rolling
//! update, the newest one is called.

use std::path::{Path, PathBuf};
use std::time::Duration;

use client::format_error;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio::time::timeout;

use super::ClaimKey;
use super::checkpoint::ClaimDevice;
use super::health::HealthWatch;
use super::proto::{Claim, NodePrepareResourcesResponse, NodeResourcesRequest, NodeUnprepareResourcesResponse};
use crate::grpc::client::Connection;
use crate::plugin_watcher::proto::PluginInfo;

/// Upstream's timeout.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);
/// The API versions that drivers advertise and their gRPC services, in order of preference.
const SERVICES: [(&str, &str); 2] = [
    ("v1.DRAPlugin", "k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin"),
    ("v1beta1.DRAPlugin", "k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin"),
];

#[derive(Debug, Default)]
pub(super) struct Drivers(Mutex<Vec<RegisteredDriver>>);

#[derive(Debug)]
struct RegisteredDriver {
    name: String,
    socket: PathBuf,
    remote: DriverClient,
    health: HealthWatch,
}

pub(super) enum Driver {
    /// The driver that is built into rk.
    Builtin,
    Remote(DriverClient),
}

#[derive(Clone, Debug)]
pub(super) struct DriverClient {
    endpoint: PathBuf,
    service: &'static str,
}

impl Drivers {
    pub(super) fn add(
        &self,
        info: &PluginInfo,
        endpoint: PathBuf,
        socket: &Path,
        health_changes: watch::Sender<()>,
    ) -> Result<(), String> {
        if info.name.is_empty() {
            return Err("DRA driver name is empty".to_owned());
        }
        let supported = SERVICES.iter().find(|(version, _)| info.supported_versions.iter().any(|one| one == version));
        let Some((_, service)) = supported else {
            let versions = &info.supported_versions;
            return Err(format!("none of the DRA gRPC API services {versions:?} are supported by the kubelet"));
        };
        let mut all = self.0.lock();
        all.retain(|known| known.socket != socket);
        all.push(RegisteredDriver {
            name: info.name.clone(),
            socket: socket.to_owned(),
            health: HealthWatch::start(endpoint.clone(), &info.supported_versions, health_changes),
            remote: DriverClient { endpoint, service },
        });
        Ok(())
    }

    /// Returns true if a driver was registered at this socket.
    pub(super) fn remove(&self, socket: &Path) -> bool {
        let mut all = self.0.lock();
        let before = all.len();
        all.retain(|known| known.socket != socket);
        all.len() != before
    }

    pub(super) fn get(&self, name: &str) -> Option<Driver> {
        let all = self.0.lock();
        all.iter().rev().find(|known| known.name == name).map(|known| Driver::Remote(known.remote.clone()))
    }

    pub(super) fn health(&self, device: &ClaimDevice) -> Option<(&'static str, Option<String>)> {
        self.0
            .lock()
            .iter()
            .rev()
            .filter(|known| known.name == device.driver)
            .find_map(|known| known.health.health(device))
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.lock().iter().any(|known| known.name == name)
    }
}

impl DriverClient {
    pub(super) async fn prepare(&self, driver: &str, key: &ClaimKey, uid: &str) -> Result<Vec<ClaimDevice>, String> {
        let mut response: NodePrepareResourcesResponse = self.call("NodePrepareResources", key, uid).await?;
        let Some(claim) = response.claims.remove(uid) else {
            return Err("NodePrepareResources skipped 1 ResourceClaims".to_owned());
        };
        if !claim.error.is_empty() {
            return Err(format!("NodePrepareResources failed for ResourceClaim {}: {}", key.1, claim.error));
        }
        let prepared = claim.devices.into_iter().map(|device| ClaimDevice {
            driver: driver.to_owned(),
            pool: device.pool_name,
            device: device.device_name,
            requests: device.request_names,
            cdi: device.cdi_device_ids,
            unit: None,
        });
        Ok(prepared.collect())
    }

    pub(super) async fn unprepare(&self, key: &ClaimKey, uid: &str) -> Result<(), String> {
        let mut response: NodeUnprepareResourcesResponse = self.call("NodeUnprepareResources", key, uid).await?;
        match response.claims.remove(uid) {
            Some(claim) if claim.error.is_empty() => Ok(()),
            Some(claim) => Err(format!("NodeUnprepareResources failed for ResourceClaim {}: {}", key.1, claim.error)),
            None => Err("NodeUnprepareResources skipped 1 ResourceClaims".to_owned()),
        }
    }

    async fn call<A: Message + Default>(
        &self,
        method: &str,
        (namespace, name): &ClaimKey,
        uid: &str,
    ) -> Result<A, String> {
        let claim = Claim { namespace: namespace.clone(), uid: uid.to_owned(), name: name.clone() };
        let request = NodeResourcesRequest { claims: vec![claim] };
        let path = format!("{}/{method}", self.service);
        let call = async { Connection::open(&self.endpoint).await?.call::<A>(&path, &request).await };
        match timeout(CALL_TIMEOUT, call).await {
            Ok(response) => response.map_err(|error| format!("{method}: {}", format_error(&error))),
            Err(_) => Err(format!("{method}: context deadline exceeded")),
        }
    }
}
