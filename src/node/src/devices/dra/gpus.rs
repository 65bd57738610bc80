//! The built-in DRA driver for GPUs, under the name of NVIDIA's driver: device names, and preparing claims.
//!
//! Time-sliced resources are not offered here; they remain extended resources. The container edits are computed at each
//! container start, as for all GPUs ([`crate::devices::gpu_injection`]).

use gpu::{Gpu, Instance, Inventory};
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};
use serde_json::Value;

use super::checkpoint::ClaimDevice;
use crate::devices::DeviceManager;

pub(crate) const DRIVER: &str = "gpu.nvidia.com";

/// A GPU or MIG instance that can be allocated to a ResourceClaim.
pub(super) struct GpuDevice<'a> {
    pub(super) name: String,
    pub(super) uuid: &'a str,
    /// The name of the resource that this unit belongs to.
    pub(super) resource: &'a str,
    pub(super) gpu: &'a Gpu,
    pub(super) instance: Option<&'a Instance>,
    pub(super) healthy: bool,
}

pub(super) fn units(inventory: &Inventory) -> Vec<GpuDevice<'_>> {
    let mut units = Vec::new();
    let exclusive = |resource: &&gpu::Resource| resource.units.iter().all(|unit| unit.id == unit.device);
    for resource in inventory.resources.iter().filter(exclusive) {
        for unit in &resource.units {
            let found = inventory.gpus.iter().find_map(|gpu| {
                let instance = gpu.instances.iter().find(|instance| instance.uuid == unit.device);
                (instance.is_some() || gpu.uuid == unit.device).then_some((gpu, instance))
            });
            let Some((gpu, instance)) = found else { continue };
            let name = match instance {
                None => format!("gpu-{}", gpu.minor),
                Some(part) => format!("gpu-{}-mig-{}-{}", gpu.minor, part.gpu_instance, part.compute_instance),
            };
            let (uuid, resource) = (unit.device.as_str(), resource.name.as_str());
            units.push(GpuDevice { name, uuid, resource, gpu, instance, healthy: unit.healthy });
        }
    }
    units
}

/// Allocates the claim's GPUs exclusively to it.
pub(super) fn prepare(
    devices: &DeviceManager,
    inventory: &Inventory,
    claim: &ResourceClaim,
    results: &[&DeviceRequestAllocationResult],
) -> Result<Vec<ClaimDevice>, String> {
    check_sharing_config(claim)?;
    let (units, uid) = (units(inventory), claim.metadata.uid.as_deref().unwrap_or_default());
    let mut prepared = Vec::new();
    for result in results {
        let unit = units.iter().find(|unit| unit.name == result.device);
        let unit = unit.ok_or_else(|| format!("GPU {} no longer exists on this node", result.device))?;
        // A claim with admin access may also use GPUs that others have.
        if result.admin_access != Some(true) {
            devices.allocate_to_claim(uid, unit.resource, unit.uuid)?;
        }
        prepared.push(ClaimDevice {
            driver: DRIVER.to_owned(),
            pool: result.pool.clone(),
            device: result.device.clone(),
            requests: vec![result.request.clone()],
            cdi: Vec::new(),
            unit: Some(unit.uuid.to_owned()),
        });
    }
    Ok(prepared)
}

/// Checks that rk supports the sharing configuration of the claim and its class. Only time slicing with the driver's
/// default interval is supported.
fn check_sharing_config(claim: &ResourceClaim) -> Result<(), String> {
    let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
    let devices = allocation.and_then(|allocation| allocation.devices.as_ref());
    let configs = devices.into_iter().flat_map(|devices| devices.config.iter().flatten());
    for config in configs.filter_map(|config| config.opaque.as_ref()).filter(|config| config.driver == DRIVER) {
        let parameters = &config.parameters.0;
        let kind = parameters["kind"].as_str().unwrap_or_default();
        let version = parameters["apiVersion"].as_str().unwrap_or_default();
        if version != "resource.nvidia.com/v1beta1" || !matches!(kind, "GpuConfig" | "MigDeviceConfig") {
            return Err(format!(
                "unsupported GPU configuration {version:?} {kind:?}: rk supports GpuConfig and MigDeviceConfig \
                 of resource.nvidia.com/v1beta1"
            ));
        }
        let sharing = &parameters["sharing"];
        match sharing["strategy"].as_str() {
            None | Some("TimeSlicing") => {}
            Some(other) => return Err(format!("sharing.strategy is {other:?}: rk supports only TimeSlicing")),
        }
        let interval = &sharing["timeSlicingConfig"]["interval"];
        if !matches!(interval, Value::Null) && interval != "Default" {
            return Err(format!("sharing.timeSlicingConfig.interval is {interval}: rk supports only Default"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn with(parameters: Value) -> Result<(), String> {
        let config = json!({"source": "FromClaim", "opaque": {"driver": DRIVER, "parameters": parameters}});
        let claim = json!({"metadata": {}, "spec": {}, "status": {"allocation": {"devices": {"config": [config]}}}});
        check_sharing_config(&serde_json::from_value(claim).unwrap())
    }

    #[test]
    fn rejects_unsupported_sharing_configuration() {
        let config = |sharing: Value| json!({"apiVersion": "resource.nvidia.com/v1beta1", "kind": "GpuConfig", "sharing": sharing});
        assert_eq!(with(config(Value::Null)), Ok(()));
        assert_eq!(
            with(config(json!({"strategy": "TimeSlicing", "timeSlicingConfig": {"interval": "Default"}}))),
            Ok(())
        );
        assert!(with(config(json!({"strategy": "MPS"}))).unwrap_err().contains("\"MPS\""));
        let long = json!({"strategy": "TimeSlicing", "timeSlicingConfig": {"interval": "Long"}});
        assert!(with(config(long)).unwrap_err().contains("\"Long\""));
        assert!(with(json!({"kind": "Other"})).unwrap_err().contains("\"Other\""));
    }
}
