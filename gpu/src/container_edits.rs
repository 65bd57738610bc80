//! Computes the device nodes, mounts and environment of a container that was allocated GPUs.

use crate::capabilities::Capabilities;
use crate::inventory::{Inventory, mismatch};
use crate::nvml_output::{Gpu, Instance};
use crate::{DeviceNode, Edits, Error};
use std::collections::BTreeSet;

impl Inventory {
    /// The edits for a container that was allocated `units`. `capabilities` is its `NVIDIA_DRIVER_CAPABILITIES`, by
    /// default `compute,utility`. Only lists the driver's directories; changes nothing.
    pub fn edits(&self, units: &[String], capabilities: Option<&str>) -> Result<Edits, Error> {
        if self.driver.is_none() {
            return Err(Error::NoDriver);
        }
        if let Some(mismatch) = mismatch(&self.host) {
            return Err(Error::Driver(mismatch));
        }
        let wanted = Capabilities::parse(capabilities)?;
        let mut nodes: BTreeSet<DeviceNode> = BTreeSet::from([self.host.control()]);
        nodes.extend(self.host.uvm());
        nodes.extend(wanted.graphics.then(|| self.host.modeset()));
        nodes.extend(self.host.companions(self.companions));
        let mut visible: Vec<&str> = Vec::new();
        for id in units {
            let (gpu, instance) = self.device(id).ok_or_else(|| Error::UnknownUnit(id.clone()))?;
            nodes.insert(self.host.gpu(gpu.minor));
            if wanted.graphics && instance.is_none() {
                nodes.extend(self.host.dri_nodes(gpu));
            }
            nodes.extend(instance.into_iter().flat_map(|instance| self.host.mig_capabilities(gpu, instance)));
            let uuid = instance.map_or(&gpu.uuid, |instance| &instance.uuid);
            if !visible.contains(&uuid.as_str()) {
                visible.push(uuid);
            }
        }
        let (mounts, library_folders) = wanted.files(&self.host, self.companions);
        let env = vec![("NVIDIA_VISIBLE_DEVICES".to_owned(), visible.join(","))];
        Ok(Edits { env, device_nodes: nodes.into_iter().collect(), mounts, library_folders })
    }

    /// By UUID, also of a replica (`UUID::3`).
    fn device(&self, id: &str) -> Option<(&Gpu, Option<&Instance>)> {
        let uuid = id.split("::").next().filter(|uuid| !uuid.is_empty())?;
        self.gpus.iter().find_map(|gpu| {
            let instance = gpu.instances.iter().find(|instance| instance.uuid == uuid);
            (instance.is_some() || gpu.uuid == uuid).then_some((gpu, instance))
        })
    }
}
