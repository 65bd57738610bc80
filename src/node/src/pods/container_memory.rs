//! Charges the specs of a pod's containers to the node's [`PodMemory`]. The runtime keeps them until the pod is removed.

use std::collections::HashMap;

use runtime::ContainerSpec;

use crate::pod_memory::{PodMemory, PodMemoryError, Reservation};

/// The runtime has two copies of the spec, for the current container and for the previous one.
const COPIES: usize = 4;
/// The header of a string and the allocator's rounding.
const STRING_BYTES: usize = 32;

pub(super) struct ContainerMemory {
    memory: PodMemory,
    namespace: String,
    /// By the container's name.
    containers: HashMap<String, Reservation>,
}

impl ContainerMemory {
    /// `existing` are the pod's containers that the runtime has already.
    pub(super) fn new<'a>(
        memory: &PodMemory,
        namespace: &str,
        existing: impl Iterator<Item = &'a ContainerSpec>,
    ) -> Self {
        let mut own = Self { memory: memory.clone(), namespace: namespace.to_owned(), containers: HashMap::new() };
        for spec in existing {
            own.reservation(&spec.name).adopt(COPIES * size(spec));
        }
        own
    }

    /// Reserves the memory for a container's next spec.
    pub(super) fn reserve(&mut self, spec: &ContainerSpec) -> Result<(), PodMemoryError> {
        self.reservation(&spec.name).resize(COPIES * size(spec))
    }

    /// Reserves memory for the variables until the spec is complete.
    pub(super) fn reserve_variables(&mut self, container: &str, bytes: usize) -> Result<(), PodMemoryError> {
        let reservation = self.reservation(container);
        reservation.resize(reservation.bytes().max(COPIES * bytes))
    }

    fn reservation(&mut self, container: &str) -> &mut Reservation {
        self.containers.entry(container.to_owned()).or_insert_with(|| self.memory.reservation(&self.namespace))
    }
}

/// The size of the parts of a spec that can be much larger than in the pod, or are repeated for each container.
fn size(spec: &ContainerSpec) -> usize {
    let metadata = spec.labels.values().chain(spec.annotations.values());
    let text: usize = spec.env.iter().chain(&spec.args).chain(metadata).map(|text| STRING_BYTES + text.len()).sum();
    text + size_of_val(&spec.user.supplementary[..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_of_a_namespace_share_one_limit() {
        let memory = PodMemory::new(1 << 30);
        let spec =
            |name: &str| ContainerSpec { name: name.into(), env: vec!["x".repeat(5 << 20)], ..Default::default() };
        let adopted = [spec("a"), spec("b"), spec("c")];
        let first = ContainerMemory::new(&memory, "n", adopted.iter());
        let mut second = ContainerMemory::new(&memory, "n", [].iter());
        second.reserve(&spec("a")).unwrap();
        second.reserve(&spec("a")).expect("a restart needs no more memory");
        second.reserve(&spec("b")).unwrap_err();
        drop(first);
        second.reserve(&spec("b")).unwrap();
    }
}
