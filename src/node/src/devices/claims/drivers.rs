//! Drivers that have registered, and calls to them. Of several instances of one driver, as there are while it is updated, the
//! youngest is asked.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client::chain;
use prost::Message;
use tokio::time::timeout;

use super::Key;
use super::record::Given;
use super::wire::{Claim, Claims, PreparedClaims, UndoneClaims};
use crate::plugins::grpc::client::Connection;
use crate::plugins::wire::PluginInfo;

/// As upstream has it.
const PATIENCE: Duration = Duration::from_secs(45);
/// What drivers say they support, and the service behind that; the better one first.
const SERVICES: [(&str, &str); 2] = [
    ("v1.DRAPlugin", "k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin"),
    ("v1beta1.DRAPlugin", "k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin"),
];

#[derive(Debug, Default)]
pub(super) struct Drivers(Mutex<Vec<Registered>>);

#[derive(Debug)]
struct Registered {
    name: String,
    socket: PathBuf,
    remote: Remote,
}

pub(super) enum Driver {
    /// rk itself.
    Own,
    Remote(Remote),
}

#[derive(Clone, Debug)]
pub(super) struct Remote {
    endpoint: PathBuf,
    service: &'static str,
}

impl Drivers {
    fn lock(&self) -> MutexGuard<'_, Vec<Registered>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self, info: &PluginInfo, endpoint: PathBuf, socket: &Path) -> Result<(), String> {
        if info.name.is_empty() {
            return Err("DRA driver name is empty".to_owned());
        }
        let supported = SERVICES.iter().find(|(version, _)| info.supported_versions.iter().any(|one| one == version));
        let Some((_, service)) = supported else {
            let versions = &info.supported_versions;
            return Err(format!("none of the DRA gRPC API services {versions:?} are supported by the kubelet"));
        };
        let mut all = self.lock();
        all.retain(|known| known.socket != socket);
        all.push(Registered {
            name: info.name.clone(),
            socket: socket.to_owned(),
            remote: Remote { endpoint, service },
        });
        Ok(())
    }

    /// True if one had registered there.
    pub(super) fn remove(&self, socket: &Path) -> bool {
        let mut all = self.lock();
        let before = all.len();
        all.retain(|known| known.socket != socket);
        all.len() != before
    }

    pub(super) fn get(&self, name: &str) -> Option<Driver> {
        let all = self.lock();
        all.iter().rev().find(|known| known.name == name).map(|known| Driver::Remote(known.remote.clone()))
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.lock().iter().any(|known| known.name == name)
    }
}

impl Remote {
    pub(super) async fn prepare(&self, driver: &str, key: &Key, uid: &str) -> Result<Vec<Given>, String> {
        let mut answer: PreparedClaims = self.call("NodePrepareResources", key, uid).await?;
        let Some(claim) = answer.claims.remove(uid) else {
            return Err("NodePrepareResources skipped 1 ResourceClaims".to_owned());
        };
        if !claim.error.is_empty() {
            return Err(format!("NodePrepareResources failed for ResourceClaim {}: {}", key.1, claim.error));
        }
        let given = claim.devices.into_iter().map(|device| Given {
            driver: driver.to_owned(),
            pool: device.pool_name,
            device: device.device_name,
            requests: device.request_names,
            cdi: device.cdi_device_ids,
            unit: None,
        });
        Ok(given.collect())
    }

    pub(super) async fn unprepare(&self, key: &Key, uid: &str) -> Result<(), String> {
        let mut answer: UndoneClaims = self.call("NodeUnprepareResources", key, uid).await?;
        match answer.claims.remove(uid) {
            Some(claim) if claim.error.is_empty() => Ok(()),
            Some(claim) => Err(format!("NodeUnprepareResources failed for ResourceClaim {}: {}", key.1, claim.error)),
            None => Err("NodeUnprepareResources skipped 1 ResourceClaims".to_owned()),
        }
    }

    async fn call<A: Message + Default>(&self, method: &str, (namespace, name): &Key, uid: &str) -> Result<A, String> {
        let claim = Claim { namespace: namespace.clone(), uid: uid.to_owned(), name: name.clone() };
        let request = Claims { claims: vec![claim] };
        let path = format!("{}/{method}", self.service);
        let call = async { Connection::open(&self.endpoint).await?.call::<A>(&path, &request).await };
        match timeout(PATIENCE, call).await {
            Ok(answer) => answer.map_err(|error| format!("{method}: {}", chain(&error))),
            Err(_) => Err(format!("{method}: context deadline exceeded")),
        }
    }
}
