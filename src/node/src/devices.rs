//! Devices of this node: units of named resources, offered by several sources (vendors' device plugins, rk's own), given
//! to containers when their pod is admitted, and taken back when it ends.
//!
//! [`ledger`] decides and remembers; this file acts: it asks sources, keeps the ledger on disk (rk may come and go, the
//! pods keep what they have), and says what a container gets. A node without devices costs a listening socket.
//! Called by the pods' workers and the node's status.

pub(crate) mod assigned;
pub(crate) mod cdi;
pub(crate) mod claims;
pub(crate) mod edits;
mod health;
pub(crate) mod ledger;
pub(crate) mod lister;
pub(crate) mod nvidia;
pub(crate) mod plugins;
#[cfg(test)]
mod tests;
pub(crate) mod topology;
pub(crate) mod usage;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use async_trait::async_trait;
use client::chain;
use gpu::Gpus;
use k8s_openapi::api::core::v1::{Node as NodeObject, NodeStatus, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use runtime::{ContainerSpec, apart};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use self::claims::Claims;
use crate::config::NodeConfig;
use crate::context::{Context, deref_to_base};
use crate::node_status::machine::Machine;
use crate::plan::Verdict;
use crate::spec::{self, Role};
use edits::Edits;
use ledger::{Ledger, Shortage, Unit};
use topology::{TopologyPolicy, Unaligned};

/// Before the UIDs of claims, where those of pods stand.
const CLAIM: &str = "claim:";

/// Whoever has the units of a resource.
#[async_trait]
pub(crate) trait Source: Send + Sync {
    /// Whether it is a part of rk: no plugin may take its place.
    fn is_own(&self) -> bool {
        false
    }

    /// Which units go best together, of `free` ones and with all of `must`. Nothing: no opinion.
    async fn prefer(&self, free: &[String], must: &[String], count: usize) -> Vec<String>;

    /// What a container gets with these units. Asked once for each container of a pod, and remembered.
    async fn allocate(&self, units: &[String]) -> Result<Edits, SourceError>;

    /// Makes the units ready, before each start of the container; what it gets beyond the former. `env` is what the image
    /// and the pod say, the later variable of a name counts.
    async fn prepare(&self, units: &[String], env: &[String]) -> Result<Edits, SourceError>;
}

/// Why a source does not give what it has.
pub(crate) type SourceError = Box<dyn std::error::Error + Send + Sync>;

/// The handles that the device manager needs.
pub(crate) struct DeviceContext {
    pub(crate) base: Arc<Context>,
    pub(crate) devices: Arc<Devices>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) gpus: Gpus,
    pub(crate) machine: Arc<Machine>,
}

deref_to_base!(DeviceContext);

#[derive(Debug, thiserror::Error)]
pub(crate) enum DeviceError {
    #[error(transparent)]
    Shortage(#[from] Shortage),
    #[error("{0}")]
    Source(SourceError),
    #[error("the devices of {0} are not there yet")]
    Away(String),
    #[error("cannot write {}", path.display())]
    Record { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Unaligned(#[from] Unaligned),
    #[error(transparent)]
    Cdi(#[from] cdi::CdiError),
}

#[derive(Default)]
struct State {
    ledger: Ledger,
    sources: BTreeMap<String, Arc<dyn Source>>,
    /// What the file has.
    kept: Vec<u8>,
}

impl State {
    fn is_own(&self, resource: &str) -> bool {
        self.sources.get(resource).is_some_and(|source| source.is_own())
    }

    fn is_from(&self, resource: &str, source: &Arc<dyn Source>) -> bool {
        self.sources.get(resource).is_some_and(|known| Arc::ptr_eq(known, source))
    }
}

/// All devices of the node.
pub(crate) struct Devices {
    state: Mutex<State>,
    /// What the ledger is kept in.
    file: PathBuf,
    cdi_folders: Vec<PathBuf>,
    topology: TopologyPolicy,
    changes: watch::Sender<()>,
    /// Tells that pods have given something back.
    returns: watch::Sender<()>,
    /// For monitors, which ask for all devices at once.
    claims: OnceLock<Weak<claims::Claims>>,
}

impl Devices {
    /// Finds again what pods were given in an earlier life.
    pub(crate) fn open(config: &NodeConfig) -> Devices {
        let file = config.root.join("devices.json");
        let ledger = read(&file).unwrap_or_else(|error| {
            tracing::error!(file = %file.display(), %error, "cannot tell which devices pods have; they may be given twice");
            Ledger::default()
        });
        Devices {
            state: Mutex::new(State { ledger, ..State::default() }),
            file,
            cdi_folders: config.cdi_folders.clone(),
            topology: config.topology,
            changes: watch::channel(()).0,
            returns: watch::channel(()).0,
            claims: OnceLock::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells when there are other units or resources.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// A source is there, or another one in its place.
    pub(crate) fn connect(&self, resource: &str, source: &Arc<dyn Source>) {
        let mut state = self.lock();
        if source.is_own() || !state.is_own(resource) {
            state.sources.insert(resource.to_owned(), source.clone());
        }
    }

    /// Whether the resource is rk's own to offer.
    pub(crate) fn is_own(&self, resource: &str) -> bool {
        self.lock().is_own(resource)
    }

    /// The source says which units it has.
    pub(crate) fn announce(&self, resource: &str, source: &Arc<dyn Source>, units: Vec<Unit>) {
        self.change(|state| state.is_from(resource, source) && state.ledger.announce(resource, units));
    }

    /// The source is gone. What containers have of it stays theirs; the rest can't be had.
    pub(crate) fn disconnect(&self, resource: &str, source: &Arc<dyn Source>) {
        self.change(|state| {
            state.is_from(resource, source) && state.sources.remove(resource).is_some() && state.ledger.lose(resource)
        });
    }

    /// The source has not named its units yet: those of its former self can't be had.
    pub(crate) fn doubt(&self, resource: &str, source: &Arc<dyn Source>) {
        self.change(|state| state.is_from(resource, source) && state.ledger.lose(resource));
    }

    /// Whoever wanted to be the resource's source does not serve, and its former self has made way.
    pub(crate) fn abandon(&self, resource: &str) {
        self.change(|state| {
            !state.is_own(resource) && {
                state.sources.remove(resource);
                state.ledger.lose(resource)
            }
        });
    }

    /// The source does not come back.
    pub(crate) fn forget(&self, resource: &str) {
        self.change(|state| !state.sources.contains_key(resource) && state.ledger.forget(resource));
    }

    /// The labels by which rk has described the devices.
    pub(crate) fn labels(&self) -> BTreeSet<String> {
        self.lock().ledger.labels.clone()
    }

    pub(crate) fn keep_labels(&self, labels: BTreeSet<String>) {
        self.change(|state| std::mem::replace(&mut state.ledger.labels, labels.clone()) != labels);
    }

    /// Pod and container of all that have the device, or a part of it.
    pub(crate) fn owners(&self, device: &str) -> Vec<(String, String)> {
        self.lock().ledger.owners(device)
    }

    fn change(&self, act: impl FnOnce(&mut State) -> bool) {
        let mut state = self.lock();
        if act(&mut state) {
            if let Err(error) = self.keep(&mut state) {
                tracing::warn!(error = %chain(&error), "the devices' record is out of date");
            }
            drop(state);
            self.changes.send_replace(());
        }
    }

    /// Units are not in the file: a plugin that changes its mind all the time keeps no disk busy.
    fn keep(&self, state: &mut State) -> Result<(), DeviceError> {
        let failed = |source| DeviceError::Record { path: self.file.clone(), source };
        let content = serde_json::to_vec(&state.ledger).map_err(|error| failed(error.into()))?;
        if content != state.kept {
            replace(&self.file, &content).map_err(failed)?;
            state.kept = content;
        }
        Ok(())
    }

    /// Puts the resources' amounts into a status.
    pub(crate) fn tell(&self, status: &mut NodeStatus) {
        for (name, amount) in self.lock().ledger.amounts() {
            status.capacity.get_or_insert_default().insert(name.clone(), Quantity(amount.all.to_string()));
            status.allocatable.get_or_insert_default().insert(name, Quantity(amount.healthy.to_string()));
        }
    }

    /// Whether the resource's amount is for this node to say.
    pub(crate) fn has(&self, resource: &str) -> bool {
        self.lock().ledger.knows(resource)
    }

    /// The node object without what is counted here: a pod may have its units while their source is away.
    pub(crate) fn without(&self, node: Arc<NodeObject>) -> Arc<NodeObject> {
        let state = self.lock();
        let counted = |name: &String| state.ledger.knows(name);
        let allocatable = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
        if !allocatable.is_some_and(|all| all.keys().any(counted)) {
            return node;
        }
        let mut rest = NodeObject::clone(&node);
        let allocatable = rest.status.as_mut().and_then(|status| status.allocatable.as_mut());
        allocatable.into_iter().for_each(|all| all.retain(|name, _| !counted(name)));
        Arc::new(rest)
    }

    /// Gives the pod's containers the units that they ask for, or says why not, as upstream does. Of pods without an object
    /// (`lives`) the scheduler knows no more: what they still have is waited for.
    pub(crate) async fn admit(&self, pod: &Pod, lives: &(dyn Fn(&str) -> bool + Sync)) -> Result<(), Verdict> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let mut returns = self.returns.subscribe();
        loop {
            let Err(error) = self.give(uid, pod).await else { return Ok(()) };
            self.keep_those(|known| known != uid);
            let comes_back = match &error {
                DeviceError::Shortage(short) => {
                    let stays = |owner: &str| owner.starts_with(CLAIM) || lives(owner);
                    self.lock().ledger.comes_back(short, &stays)
                }
                _ => false,
            };
            if !comes_back || returns.changed().await.is_err() {
                return Err(refusal(&error));
            }
        }
    }

    async fn give(&self, uid: &str, pod: &Pod) -> Result<(), DeviceError> {
        // What init containers leave is for those that come after them.
        let mut left: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (role, container) in spec::containers(pod).into_iter().filter(|(role, _)| *role != Role::Ephemeral) {
            let mut wanted = ledger::wanted(&container);
            let is_claimed = |resource: &String| claims::needs::is_claimed(pod, &container.name, resource);
            wanted.retain(|resource, _| self.has(resource) && !is_claimed(resource));
            let near = self.align(uid, &container.name, &wanted, &left)?;
            for (resource, count) in wanted {
                let left = left.entry(resource.clone()).or_default();
                let units = self.give_one(uid, &container.name, (resource.as_str(), count), left, near).await?;
                match role {
                    Role::Init => left.extend(units),
                    _ => left.retain(|unit| !units.contains(unit)),
                }
            }
        }
        Ok(())
    }

    /// The NUMA nodes that the container's devices should be of, as far as it matters. One that has some from an earlier life
    /// was admitted then.
    fn align(
        &self,
        uid: &str,
        container: &str,
        wanted: &BTreeMap<String, usize>,
        left: &BTreeMap<String, BTreeSet<String>>,
    ) -> Result<Option<u64>, Unaligned> {
        let state = self.lock();
        let has = |resource: &String| state.ledger.has_given(uid, container, resource).is_some();
        if self.topology == TopologyPolicy::None || wanted.keys().any(has) {
            return Ok(None);
        }
        let demand = |(resource, count): (&String, &usize)| state.ledger.demand(resource, *count, left.get(resource));
        topology::align(self.topology, &wanted.iter().map(demand).collect::<Vec<_>>())
    }

    async fn give_one(
        &self,
        uid: &str,
        container: &str,
        (resource, count): (&str, usize),
        left: &BTreeSet<String>,
        near: Option<u64>,
    ) -> Result<Vec<String>, DeviceError> {
        let (source, free, close) = {
            let state = self.lock();
            if let Some(units) = state.ledger.has_given(uid, container, resource) {
                return Ok(units);
            }
            let close = near.map(|nodes| state.ledger.free_near(resource, nodes)).unwrap_or_default();
            (state.sources.get(resource).cloned(), state.ledger.free(resource), close)
        };
        // The source chooses among the near ones, if there are enough.
        let is_enough = !close.is_empty() && left.len() + close.len() >= count;
        let offered = if is_enough { &close } else { &free };
        let said = match &source {
            Some(source) if left.len() < count && left.len() + offered.len() > count => {
                let must: Vec<_> = left.iter().cloned().collect();
                source.prefer(&[&must[..], offered].concat(), &must, count).await
            }
            _ => Vec::new(),
        };
        let preferred = if is_enough { [said, close].concat() } else { [close, said].concat() };
        let units = self.lock().ledger.take(uid, container, resource, count, left, &preferred)?;
        let edits = match source {
            Some(source) => source.allocate(&units).await.map_err(DeviceError::Source)?,
            None => Edits::default(),
        };
        let mut state = self.lock();
        state.ledger.settle(uid, container, resource, edits);
        self.keep(&mut state)?;
        drop(state);
        self.changes.send_replace(());
        Ok(units)
    }

    /// Gives a claim this very unit, or says who has it.
    pub(crate) fn hold(&self, claim: &str, resource: &str, unit: &str) -> Result<(), String> {
        let mut state = self.lock();
        if let Some(owner) = state.ledger.hold(&format!("{CLAIM}{claim}"), resource, unit) {
            let owner = owner.strip_prefix(CLAIM).map_or_else(|| format!("pod {owner}"), |uid| format!("claim {uid}"));
            return Err(format!("{unit} is still in use by {owner}"));
        }
        self.keep(&mut state).map_err(|error| chain(&error))
    }

    /// The claims that have units.
    fn claimed(&self) -> BTreeSet<String> {
        self.lock().ledger.holders().filter_map(|owner| owner.strip_prefix(CLAIM)).map(str::to_owned).collect()
    }

    /// Takes the units of a claim back.
    pub(crate) fn let_go(&self, claim: &str) {
        self.let_go_of(|known| known == claim);
    }

    /// The same for all claims that are gone. The question may look at the record of claims, as others do under this lock.
    fn let_go_of(&self, is_gone: impl Fn(&str) -> bool) {
        if self.keep_those(|known| !known.strip_prefix(CLAIM).is_some_and(&is_gone)) {
            self.returns.send_replace(());
        }
    }

    /// Units that pods have without a claim.
    pub(crate) fn in_use(&self) -> BTreeSet<String> {
        self.lock().ledger.in_use(|owner| !owner.starts_with(CLAIM))
    }

    /// Takes the pod's units back.
    pub(crate) fn release(&self, uid: &str) {
        self.retain(|known| known != uid);
    }

    /// Takes back the units of all other pods.
    pub(crate) fn retain(&self, stays: impl Fn(&str) -> bool) {
        if self.keep_those(|known| known.starts_with(CLAIM) || stays(known)) {
            self.returns.send_replace(());
        }
    }

    /// Whether anybody had to give something back.
    fn keep_those(&self, stays: impl Fn(&str) -> bool) -> bool {
        let mut is_changed = false;
        self.change(|state| {
            is_changed = state.ledger.retain(stays);
            is_changed
        });
        is_changed
    }

    /// Adds to the container what belongs to its units.
    #[cfg(test)]
    pub(crate) async fn equip(
        &self,
        uid: &str,
        container: &mut ContainerSpec,
        image: &[String],
    ) -> Result<(), DeviceError> {
        self.equip_with(uid, container, image, Edits::default()).await
    }

    /// Adds to the container what belongs to its units, which are made ready for it, and what it gets by claims. `image` has the
    /// image's variables.
    pub(crate) async fn equip_with(
        &self,
        uid: &str,
        container: &mut ContainerSpec,
        image: &[String],
        claimed: Edits,
    ) -> Result<(), DeviceError> {
        let given = self.lock().ledger.given(uid, &container.name);
        let env = [image, &container.env].concat();
        let mut all = claimed;
        for (resource, grant) in given {
            let source = self.lock().sources.get(&resource).cloned();
            let edits = grant.edits.unwrap_or_default();
            match source {
                Some(source) => all.extend(source.prepare(&grant.units, &env).await.map_err(DeviceError::Source)?),
                None if edits.incomplete => return Err(DeviceError::Away(resource)),
                None => {}
            }
            all.extend(edits);
        }
        let names = all.cdi_devices();
        if !names.is_empty() {
            all.extend(cdi::resolve(&self.cdi_folders, &names)?);
        }
        all.apply(container);
        Ok(())
    }
}

/// Why the pod does not start, in upstream's words.
fn refusal(error: &DeviceError) -> Verdict {
    match error {
        DeviceError::Unaligned(unaligned) => {
            Verdict { reason: "TopologyAffinityError".to_owned(), message: unaligned.to_string() }
        }
        _ => Verdict {
            reason: "UnexpectedAdmissionError".to_owned(),
            message: format!("Allocate failed due to {}, which is unexpected", chain(error)),
        },
    }
}

fn read<T: DeserializeOwned + Default>(file: &Path) -> io::Result<T> {
    match std::fs::read(file) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(error) => Err(error),
    }
}

fn write(file: &Path, record: &impl Serialize) -> io::Result<()> {
    replace(file, &serde_json::to_vec(record)?)
}

/// Readers see the old or the new record, also after a power cut.
fn replace(file: &Path, content: &[u8]) -> io::Result<()> {
    let new = file.with_extension("new");
    apart::run(|| {
        let mut out = std::fs::File::create(&new)?;
        out.write_all(content)?;
        out.sync_data()?;
        std::fs::rename(&new, file)
    })
}
