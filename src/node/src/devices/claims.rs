//! Devices that pods have by claims (dynamic resource allocation): the scheduler has chosen them, their driver makes them ready
//! before the first container starts, and undoes that when the last pod that uses the claim has ended.
//!
//! Drivers register by `plugins_registry` ([`crate::plugins`]); rk's own GPUs are one more driver, [`gpus`]. What is prepared is on
//! disk before anybody is asked: after a crash it is found again, used or undone. Called by the pods' workers.

mod drivers;
pub(crate) mod gpus;
pub(crate) mod needs;
pub(crate) mod publish;
mod record;
#[cfg(test)]
mod tests;
pub(crate) mod upkeep;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use client::retry::optional;
use client::{Api, chain};
use gpu::Gpus;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};
use objects::devices::{Reference, check_owner, may_use};
use runtime::ContainerSpec;
use tokio::sync::Notify;

use super::edits::Edits;
use super::{DeviceError, Devices, nvidia};
use crate::config::NodeConfig;
use crate::plugins::wire::PluginInfo;
use drivers::{Driver, Drivers};
use record::{Given, Record};

#[derive(Debug, thiserror::Error)]
pub(crate) enum ClaimError {
    #[error(transparent)]
    Reference(#[from] objects::devices::ClaimError),
    #[error("failed to fetch ResourceClaim {name} referenced by pod {pod}")]
    Fetch { name: String, pod: String, source: kube::Error },
    #[error("pod {pod} is not allowed to use ResourceClaim {name}: it is not reserved for it")]
    NotReserved { name: String, pod: String },
    #[error("an older ResourceClaim {0} still has its devices here")]
    Older(String),
    #[error("DRA driver {0} is not registered")]
    NoDriver(String),
    #[error("{driver}: {why}")]
    Driver { driver: String, why: String },
    #[error("cannot write {}", path.display())]
    Record { path: PathBuf, source: io::Error },
}

const BOOT: &str = "/proc/sys/kernel/random/boot_id";

pub(super) type Key = (String, String);

/// The claims of this node's pods.
pub(crate) struct Claims {
    client: kube::Client,
    devices: Arc<Devices>,
    gpus: Gpus,
    file: PathBuf,
    record: Mutex<Record>,
    drivers: Drivers,
    /// Whoever prepares or undoes a claim is alone with it.
    turns: Mutex<BTreeMap<Key, Arc<tokio::sync::Mutex<()>>>>,
    /// There is something to undo.
    work: Notify,
    /// A driver has gone.
    gone: Notify,
}

impl Claims {
    /// Finds again what was prepared in an earlier life.
    pub(crate) fn open(config: &NodeConfig, client: kube::Client, devices: Arc<Devices>, gpus: Gpus) -> Arc<Claims> {
        let file = config.root.join("claims.json");
        let mut record = super::read(&file).unwrap_or_else(|error| {
            tracing::error!(file = %file.display(), %error, "cannot tell which claims are prepared; drivers are asked again");
            Record::default()
        });
        record.wake(std::fs::read_to_string(BOOT).unwrap_or_default().trim());
        let claims = Arc::new(Claims {
            client,
            devices,
            gpus,
            file,
            record: Mutex::new(record),
            drivers: Drivers::default(),
            turns: Mutex::default(),
            work: Notify::new(),
            gone: Notify::new(),
        });
        claims.devices.claims.get_or_init(|| Arc::downgrade(&claims));
        claims
    }

    fn lock(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the record and writes it before anybody relies on it.
    fn change<T>(&self, act: impl FnOnce(&mut Record) -> T) -> Result<T, ClaimError> {
        let mut record = self.lock();
        let result = act(&mut record);
        let written = super::write(&self.file, &*record);
        written.map_err(|source| ClaimError::Record { path: self.file.clone(), source })?;
        Ok(result)
    }

    fn turn(&self, key: &Key) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        turns.entry(key.clone()).or_default().clone()
    }

    /// Takes up a driver that registered by a socket of its own ([`crate::plugins`]).
    pub(crate) fn welcome(&self, info: &PluginInfo, endpoint: PathBuf, socket: &Path) -> Result<(), String> {
        if info.name == gpus::DRIVER && self.gpus.current().driver.is_some() {
            return Err(format!("{} needs no driver: rk offers these GPUs by itself", info.name));
        }
        self.drivers.add(info, endpoint, socket)?;
        tracing::info!(driver = %info.name, "driver of devices registers");
        self.work.notify_one();
        Ok(())
    }

    /// The socket by which a driver had registered is gone.
    pub(crate) fn withdraw(&self, socket: &Path) {
        if self.drivers.remove(socket) {
            self.gone.notify_one();
        }
    }

    fn driver(&self, name: &str) -> Result<Driver, ClaimError> {
        let known = self.drivers.get(name);
        // One that was there before rk had GPUs to offer serves until it ends.
        let own = || (name == gpus::DRIVER).then_some(Driver::Own);
        known.or_else(own).ok_or_else(|| ClaimError::NoDriver(name.to_owned()))
    }

    /// Has the devices of all claims of a pod made ready. Does nothing where they are.
    pub(crate) async fn prepare(&self, pod: &Pod) -> Result<(), ClaimError> {
        for reference in needs::claims(pod)? {
            self.prepare_one(pod, &reference).await?;
        }
        Ok(())
    }

    async fn prepare_one(&self, pod: &Pod, reference: &Reference) -> Result<(), ClaimError> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let key = (pod.metadata.namespace.clone().unwrap_or_default(), reference.name.clone());
        let turn = self.turn(&key);
        let _alone = turn.lock().await;
        let (ready, known) = {
            let record = self.lock();
            (record.is_ready(&key), record.has(&key, uid))
        };
        if ready && known {
            return Ok(());
        }
        let former = self.lock().former(&key, uid);
        if let Some((claim, drivers, devices)) = former {
            return self.renew(&key, &claim, drivers, devices).await;
        }
        let claim = self.fetch(pod, reference).await?;
        let claim_uid = claim.metadata.uid.clone().unwrap_or_default();
        if ready {
            let joined = self.change(|record| record.join(&key, &claim_uid, uid))?;
            return if joined { Ok(()) } else { Err(ClaimError::Older(reference.name.clone())) };
        }
        let results = results(&claim);
        let mut of_driver: BTreeMap<&str, Vec<&DeviceRequestAllocationResult>> = BTreeMap::new();
        results.iter().for_each(|result| of_driver.entry(result.driver.as_str()).or_default().push(result));
        // All must be there before one is asked.
        let drivers: Vec<_> = of_driver
            .into_iter()
            .map(|(name, results)| Ok((name, self.driver(name)?, results)))
            .collect::<Result<_, ClaimError>>()?;
        let names = drivers.iter().map(|(name, ..)| (*name).to_owned()).collect();
        if !self.change(|record| record.begin(&key, &claim_uid, uid, names))? {
            self.work.notify_one();
            return Err(ClaimError::Older(reference.name.clone()));
        }
        self.free(&results).await?;
        let mut given = Vec::new();
        for (name, driver, results) in drivers {
            let prepared = match driver {
                Driver::Own => gpus::prepare(&self.devices, &self.gpus.current(), &claim, &results),
                Driver::Remote(remote) => remote.prepare(name, &key, &claim_uid).await,
            };
            given.extend(prepared.map_err(|why| ClaimError::Driver { driver: name.to_owned(), why })?);
        }
        self.change(|record| record.settle(&key, given))
    }

    /// Has devices taken back that a claim without pods still has: the driver was away, or failed. The claim that wants them is in the
    /// record already, with its pod: so no two wait for each other.
    async fn free(&self, wanted: &[DeviceRequestAllocationResult]) -> Result<(), ClaimError> {
        let is_wanted = |given: &Given| {
            let mut names = wanted.iter().map(|one| (&one.driver, &one.pool, &one.device));
            names.any(|names| names == (&given.driver, &given.pool, &given.device))
        };
        let idle = self.lock().idle_with(is_wanted);
        for key in idle {
            self.undo(&key).await?;
        }
        Ok(())
    }

    /// Has devices made ready again after a restart of the machine. No API server is needed for that.
    async fn renew(
        &self,
        key: &Key,
        claim: &str,
        drivers: BTreeSet<String>,
        mut devices: Vec<Given>,
    ) -> Result<(), ClaimError> {
        for name in drivers {
            if let Driver::Remote(remote) = self.driver(&name)? {
                let given = remote.prepare(&name, key, claim).await;
                let given = given.map_err(|why| ClaimError::Driver { driver: name.clone(), why })?;
                devices.retain(|device| device.driver != name);
                devices.extend(given);
            }
        }
        self.change(|record| record.settle(key, devices))
    }

    async fn fetch(&self, pod: &Pod, reference: &Reference) -> Result<ResourceClaim, ClaimError> {
        let (name, described) = (reference.name.clone(), crate::spec::describe(pod));
        let api: Api<ResourceClaim> =
            Api::namespaced(self.client.clone(), pod.metadata.namespace.as_deref().unwrap_or_default());
        let fetched = api.get(&name).await;
        let claim =
            fetched.map_err(|source| ClaimError::Fetch { name: name.clone(), pod: described.clone(), source })?;
        if reference.made {
            check_owner(pod, &claim)?;
        }
        if !may_use(pod, &claim) {
            return Err(ClaimError::NotReserved { name, pod: described });
        }
        Ok(claim)
    }

    /// The pod has ended. Devices that nobody else uses are undone; what does not work now is tried again later.
    pub(crate) async fn release(&self, pod: &str) {
        if !self.lock().uses(pod) {
            return;
        }
        self.retain(|uid| uid != pod);
        self.undo_idle().await;
    }

    /// Forgets all other pods. What only they used is undone by [`upkeep`].
    pub(crate) fn retain(&self, stays: impl Fn(&str) -> bool) {
        if !self.lock().loses(&stays) {
            return;
        }
        if let Err(error) = self.change(|record| record.retain(stays)) {
            tracing::warn!(error = %chain(&error), "the record of claims is out of date");
        }
        self.work.notify_one();
    }

    /// Undoes what no pod uses. False if some of it did not work.
    pub(super) async fn undo_idle(&self) -> bool {
        let mut all = true;
        let idle = self.lock().idle();
        for key in idle {
            if let Err(error) = self.undo(&key).await {
                tracing::debug!(namespace = key.0, claim = key.1, error = %chain(&error), "devices not given back yet");
                all = false;
            }
        }
        all
    }

    async fn undo(&self, key: &Key) -> Result<(), ClaimError> {
        let turn = self.turn(key);
        let _alone = turn.lock().await;
        let idle = self.lock().to_undo(key);
        let Some((uid, drivers)) = idle else { return Ok(()) };
        for name in &drivers {
            let undone = match self.driver(name)? {
                Driver::Own => {
                    self.devices.let_go(&uid);
                    Ok(())
                }
                Driver::Remote(remote) => remote.unprepare(key, &uid).await,
            };
            undone.map_err(|why| ClaimError::Driver { driver: name.clone(), why })?;
        }
        self.change(|record| record.remove(key))
    }

    /// After the loss of the record: what `pods` have is prepared again, and so in the record, and rk's own devices that are held for other
    /// claims are given back.
    pub(super) async fn reclaim(&self, pods: &[Arc<Pod>]) -> Result<(), ClaimError> {
        let mut lost = self.devices.claimed();
        lost.retain(|uid| !self.lock().knows(uid));
        if lost.is_empty() {
            return Ok(());
        }
        let mut result = Ok(());
        for pod in pods {
            let api: Api<ResourceClaim> =
                Api::namespaced(self.client.clone(), pod.metadata.namespace.as_deref().unwrap_or_default());
            // A pod whose claims are not made yet has none of them.
            for reference in needs::claims(pod).unwrap_or_default() {
                let found = optional(api.get(&reference.name).await).map_err(|source| ClaimError::Fetch {
                    name: reference.name.clone(),
                    pod: crate::spec::describe(pod),
                    source,
                })?;
                let uid = found.and_then(|claim| claim.metadata.uid).filter(|uid| lost.contains(uid));
                if let Some(uid) = uid
                    && let Err(error) = self.prepare_one(pod, &reference).await
                {
                    lost.remove(&uid);
                    result = Err(error);
                }
            }
        }
        // What is being prepared is in the record before it has anything.
        self.devices.let_go_of(|uid| lost.contains(uid) && !self.lock().knows(uid));
        result
    }

    /// Devices of a container, with the claim that they are of.
    pub(super) fn of_container(&self, pod: &Pod, container: &str) -> Vec<(Key, Given)> {
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let record = self.lock();
        let mut given: Vec<(Key, Given)> = Vec::new();
        for (claim, request) in needs::of_container(pod, container) {
            let key = (namespace.clone(), claim);
            for device in record.devices(&key).iter().filter(|device| device.is_for(request.as_deref())) {
                if !given.iter().any(|(known, other)| *known == key && other == device) {
                    given.push((key.clone(), device.clone()));
                }
            }
        }
        given
    }

    /// Adds to the container what belongs to its devices, by claims and otherwise. `image` has the image's variables.
    pub(crate) async fn equip(
        &self,
        pod: &Pod,
        container: &mut ContainerSpec,
        image: &[String],
    ) -> Result<(), DeviceError> {
        let given = self.of_container(pod, &container.name);
        let units: Vec<String> = given.iter().filter_map(|(_, device)| device.unit.clone()).collect();
        let mut edits = Edits::default();
        if !units.is_empty() {
            let env = [image, &container.env].concat();
            edits = nvidia::edits_of(&self.gpus, &units, &env).map_err(DeviceError::Source)?;
        }
        edits.cdi.extend(given.into_iter().flat_map(|(_, device)| device.cdi));
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        self.devices.equip_with(uid, container, image, edits).await
    }

    /// Pod and container of all that have a GPU by a claim.
    pub(crate) fn owners(&self, unit: &str, pods: &[Arc<Pod>]) -> Vec<(String, String)> {
        let users = self.lock().users_of(unit);
        let mut owners = Vec::new();
        for pod in pods.iter().filter(|pod| pod.metadata.uid.as_ref().is_some_and(|uid| users.contains(uid))) {
            for (_, container) in crate::spec::containers(pod) {
                let has = |(_, device): &(Key, Given)| device.unit.as_deref() == Some(unit);
                if self.of_container(pod, &container.name).iter().any(has) {
                    owners.push((pod.metadata.uid.clone().unwrap_or_default(), container.name.clone()));
                }
            }
        }
        owners
    }
}

fn results(claim: &ResourceClaim) -> Vec<DeviceRequestAllocationResult> {
    let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
    let devices = allocation.and_then(|allocation| allocation.devices.as_ref());
    devices.and_then(|devices| devices.results.clone()).unwrap_or_default()
}
