//! Allocates units to the containers of a pod that is being admitted.

use std::collections::{BTreeMap, BTreeSet};

use client::format_error;
use k8s_openapi::api::core::v1::Pod;

use super::container_edits::DeviceEdits;
use super::topology::{TopologyAffinityError, TopologyPolicy};
use super::{CLAIM_PREFIX, DeviceError, DeviceManager, allocations, dra, topology};
use crate::plan::PodFailure;
use crate::spec;
use crate::spec::ContainerRole;

impl DeviceManager {
    /// Allocates the requested units to the pod's containers, or rejects the pod as upstream does. If the units belong
    /// to pods whose object is already deleted (see `lives`), it waits for their release, because the scheduler no
    /// longer counts them.
    pub(crate) async fn admit(&self, pod: &Pod, lives: &(dyn Fn(&str) -> bool + Sync)) -> Result<(), PodFailure> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let mut returns = self.releases.subscribe();
        loop {
            let Err(error) = self.allocate_pod(uid, pod).await else { return Ok(()) };
            self.retain_owners(|known| known != uid);
            let comes_back = match &error {
                DeviceError::Shortage(short) => {
                    let stays = |owner: &str| owner.starts_with(CLAIM_PREFIX) || lives(owner);
                    self.state.lock().allocations.is_release_pending(short, &stays)
                }
                _ => false,
            };
            if !comes_back || returns.changed().await.is_err() {
                return Err(admission_failure(&error));
            }
        }
    }

    async fn allocate_pod(&self, uid: &str, pod: &Pod) -> Result<(), DeviceError> {
        // Later containers reuse the devices of init containers.
        let mut reusable: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (role, container) in spec::containers(pod).into_iter().filter(|(role, _)| *role != ContainerRole::Ephemeral)
        {
            let mut requested = allocations::requested_devices(&container);
            let is_claimed = |resource: &String| dra::pod_claims::is_claimed(pod, &container.name, resource);
            requested.retain(|resource, _| self.manages(resource) && !is_claimed(resource));
            let numa_affinity = self.align(uid, &container.name, &requested, &reusable)?;
            for (resource, count) in requested {
                let reusable = reusable.entry(resource.clone()).or_default();
                let units = self
                    .allocate_resource(uid, &container.name, (resource.as_str(), count), reusable, numa_affinity)
                    .await?;
                match role {
                    ContainerRole::Init => reusable.extend(units),
                    _ => reusable.retain(|unit| !units.contains(unit)),
                }
            }
        }
        Ok(())
    }

    /// The NUMA nodes that the container's devices should come from, if it matters. A container with checkpointed
    /// devices was already admitted before the restart.
    fn align(
        &self,
        uid: &str,
        container: &str,
        requested: &BTreeMap<String, usize>,
        reusable: &BTreeMap<String, BTreeSet<String>>,
    ) -> Result<Option<u64>, TopologyAffinityError> {
        let state = self.state.lock();
        let has = |resource: &String| state.allocations.existing_units(uid, container, resource).is_some();
        if self.topology == TopologyPolicy::None || requested.keys().any(has) {
            return Ok(None);
        }
        let demand = |(resource, count): (&String, &usize)| {
            state.allocations.topology_request(resource, *count, reusable.get(resource))
        };
        topology::align(self.topology, &requested.iter().map(demand).collect::<Vec<_>>())
    }

    async fn allocate_resource(
        &self,
        uid: &str,
        container: &str,
        (resource, count): (&str, usize),
        reusable: &BTreeSet<String>,
        numa_affinity: Option<u64>,
    ) -> Result<Vec<String>, DeviceError> {
        let (source, free, aligned) = {
            let state = self.state.lock();
            if let Some(units) = state.allocations.existing_units(uid, container, resource) {
                return Ok(units);
            }
            let aligned =
                numa_affinity.map(|nodes| state.allocations.free_on_numa_nodes(resource, nodes)).unwrap_or_default();
            (state.providers.get(resource).cloned(), state.allocations.free(resource), aligned)
        };
        // The provider chooses among the NUMA-aligned units, if there are enough.
        let is_enough = !aligned.is_empty() && reusable.len() + aligned.len() >= count;
        let offered = if is_enough { &aligned } else { &free };
        let said = match &source {
            Some(source) if reusable.len() < count && reusable.len() + offered.len() > count => {
                let must: Vec<_> = reusable.iter().cloned().collect();
                source.preferred_allocation(&[&must[..], offered].concat(), &must, count).await
            }
            _ => Vec::new(),
        };
        let preferred = if is_enough { [said, aligned].concat() } else { [aligned, said].concat() };
        let units = self.state.lock().allocations.allocate(uid, container, resource, count, reusable, &preferred)?;
        let edits = match source {
            Some(source) => source.allocate(&units).await.map_err(DeviceError::Provider)?,
            None => DeviceEdits::default(),
        };
        let mut state = self.state.lock();
        state.allocations.set_edits(uid, container, resource, edits);
        self.write_checkpoint(&mut state)?;
        drop(state);
        self.changes.send_replace(());
        Ok(units)
    }
}

/// The pod's admission failure, in upstream's words.
fn admission_failure(error: &DeviceError) -> PodFailure {
    match error {
        DeviceError::Unaligned(unaligned) => {
            PodFailure { reason: "TopologyAffinityError".to_owned(), message: unaligned.to_string() }
        }
        _ => PodFailure {
            reason: "UnexpectedAdmissionError".to_owned(),
            message: format!("Allocate failed due to {}, which is unexpected", format_error(error)),
        },
    }
}
