//! Computes the device nodes, mounts, links and environment of a container that was allocated GPUs.

use crate::capabilities::Capabilities;
use crate::device_nodes::PARAMETERS;
use crate::inventory::{Inventory, mismatch};
use crate::nvml_output::{Gpu, Instance};
use crate::{Edits, Error, GeneratedFile, Injection};
use std::fs;
use std::path::Path;

const APPLICATION_PROFILE: &str = "/etc/nvidia/nvidia-application-profiles-rc.d/10-container.conf";

impl Inventory {
    /// The result of [`Inventory::injection`], for a container runtime that cannot create links.
    pub fn edits(&self, units: &[String], capabilities: Option<&str>) -> Result<Edits, Error> {
        self.injection(units, capabilities).map(Injection::into_mounts)
    }

    /// What a container that was allocated `units` needs. `capabilities` is its `NVIDIA_DRIVER_CAPABILITIES`, by
    /// default `compute,utility`. Only reads the driver's files; changes nothing.
    pub fn injection(&self, units: &[String], capabilities: Option<&str>) -> Result<Injection, Error> {
        if self.driver.is_none() {
            return Err(Error::NoDriver);
        }
        if let Some(mismatch) = mismatch(&self.host) {
            return Err(Error::Driver(mismatch));
        }
        let capabilities = Capabilities::parse(capabilities)?;
        let device = |id: &String| self.device(id).ok_or_else(|| Error::UnknownUnit(id.clone()));
        let devices = units.iter().map(device).collect::<Result<Vec<_>, _>>()?;
        let mut visible: Vec<&str> = Vec::new();
        for (gpu, instance) in &devices {
            let uuid = instance.map_or(&gpu.uuid, |instance| &instance.uuid);
            if !visible.contains(&uuid.as_str()) {
                visible.push(uuid);
            }
        }
        let mut injection = Injection::default();
        injection.edits.env.push(("NVIDIA_VISIBLE_DEVICES".to_owned(), visible.join(",")));
        let gpus: Vec<&Gpu> = devices.iter().map(|(gpu, _)| *gpu).collect();
        match self.host.platform_files(&gpus) {
            Some(files) => {
                injection.edits.device_nodes = files.device_nodes;
                injection.edits.mounts = files.mounts;
                injection.edits.env.extend(files.env);
                (injection.links, injection.warnings) = (files.links, files.warnings);
                injection.index_libraries();
            }
            None => self.add_discrete_driver(&mut injection, &devices, capabilities),
        }
        injection.edits.device_nodes.extend(self.host.companions(self.companions));
        if self.companions.storage {
            self.host.add_storage_files(&mut injection);
        }
        injection.groups.extend(self.host.device_groups(&injection.edits.device_nodes));
        injection.remove_duplicates();

        for node in &injection.edits.device_nodes {
            if let Some(permissions) = self.host.restricted_permissions(node) {
                injection.restricted_nodes.insert(node.path.clone(), permissions);
            }
        }

        Ok(injection)
    }

    fn add_discrete_driver(
        &self,
        injection: &mut Injection,
        devices: &[(&Gpu, Option<&Instance>)],
        capabilities: Capabilities,
    ) {
        let host = &self.host;
        let nodes = &mut injection.edits.device_nodes;
        nodes.push(host.control());
        nodes.extend(host.uvm());
        nodes.extend(capabilities.graphics.then(|| host.modeset()));
        for (gpu, instance) in devices {
            nodes.push(host.gpu(gpu.minor));
            if capabilities.graphics && instance.is_none_or(|instance| instance.profile.contains("gfx")) {
                nodes.extend(host.dri_nodes(gpu));
            }
            nodes.extend(instance.iter().flat_map(|instance| host.mig_capabilities(gpu, instance)));
        }
        injection.links.extend(host.dri_links(nodes));
        host.add_libraries(injection, capabilities);
        injection.index_libraries();
        // The X server's modules are added afterwards, because the dynamic loader does not search for them.
        host.add_driver_files(injection, capabilities);
        injection.files.extend(fs::read_to_string(host.root.join(PARAMETERS)).ok().and_then(|text| parameters(&text)));
        if capabilities.graphics {
            injection.files.extend(application_profile(devices.iter().map(|(gpu, _)| gpu.minor)));
        }
    }

    /// Finds a device by its UUID, or by the ID of a replica (`UUID::3`).
    fn device(&self, id: &str) -> Option<(&Gpu, Option<&Instance>)> {
        let uuid = id.split("::").next().filter(|uuid| !uuid.is_empty())?;
        self.gpus.iter().find_map(|gpu| {
            let instance = gpu.instances.iter().find(|instance| instance.uuid == uuid);
            (instance.is_some() || gpu.uuid == uuid).then_some((gpu, instance))
        })
    }
}

/// The module parameters, changed so that the driver's libraries do not create device nodes for the host's other GPUs.
fn parameters(host: &str) -> Option<GeneratedFile> {
    let contents = host.replace("ModifyDeviceFiles: 1\n", "ModifyDeviceFiles: 0\n");
    (contents != host).then(|| GeneratedFile { path: Path::new("/").join(PARAMETERS), contents })
}

/// Limits EGL and Vulkan to the GPUs with these minor numbers.
fn application_profile(minors: impl Iterator<Item = u32>) -> Option<GeneratedFile> {
    let mask = minors.filter_map(|minor| 1_u64.checked_shl(minor)).reduce(|mask, bit| mask | bit)?;
    let profiles = format!(r#"[{{"name":"_container_","settings":["EGLVisibleDGPUDevices",{mask:#x}]}}]"#);
    let contents = format!(r#"{{"profiles":{profiles},"rules":[{{"pattern":[],"profile":"_container_"}}]}}"#);
    Some(GeneratedFile { path: APPLICATION_PROFILE.into(), contents })
}
