//! Publishes the node's GPUs as ResourceSlices, with the same attributes as NVIDIA's driver.
//!
//! A GPU that a pod uses without a claim (a static pod, or a pod that an older rk started) is tainted, so that the
//! scheduler does not allocate it again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::retry::optional;
use client::{Api, format_error};
use futures::FutureExt;
use futures::future::BoxFuture;
use gpu::Inventory;
use k8s_openapi::api::resource::v1::{
    Device, DeviceAttribute, DeviceCapacity, DeviceTaint, ResourcePool, ResourceSlice, ResourceSliceSpec,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{DeleteParams, ListParams, PostParams};
use objects::devices::EXTENDED_RESOURCES_ANNOTATION;

use super::gpus::{DRIVER, GpuDevice, units};
use crate::devices::DeviceContext;

/// The API's limit for a slice with taints.
const MAX_DEVICES: usize = 64;
/// The delay before a failed write is retried.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Keeps the node's slices up to date. Never returns.
pub(crate) fn task(context: &Arc<DeviceContext>) -> BoxFuture<'static, ()> {
    run(context.clone()).boxed()
}

async fn run(context: Arc<DeviceContext>) {
    let (mut gpus, mut devices) = (context.gpus.changes(), context.devices.changes());
    let mut published: Option<Vec<ResourceSlice>> = None;
    // The Node owns the slices.
    context.node.synced().await;
    loop {
        let inventory = gpus.borrow_and_update().clone();
        devices.mark_unchanged();
        let node = context.own_node().and_then(|node| node.metadata.uid.clone());
        let desired = slices(&context.config.name, node.as_deref(), &inventory, &context.devices.in_use());
        // If the node no longer has GPUs, [`super::unprepare_retry`] deletes the slices from before the restart.
        let same = published.as_ref().map_or(desired.is_empty(), |published| *published == desired);
        let failed = !same
            && {
                let result = sync_slices(&context, &desired).await;
                if let Err(error) = &result {
                    tracing::debug!(error = %format_error(error), "cannot publish the ResourceSlices of this node's GPUs; retrying");
                }
                result.is_err()
            };
        if !failed && !same {
            published = Some(desired);
        }
        tokio::select! {
            changed = gpus.changed() => if changed.is_err() {
                return std::future::pending().await;
            },
            changed = devices.changed() => if changed.is_err() {
                return std::future::pending().await;
            },
            () = tokio::time::sleep(RETRY_DELAY), if failed => {}
        }
    }
}

/// All slices of this driver on this node.
async fn stored(api: &Api<ResourceSlice>, node: &str) -> kube::Result<Vec<ResourceSlice>> {
    let mut slices = api.list(&ListParams::default().fields(&format!("spec.nodeName={node}"))).await?;
    slices.retain(|slice| slice.spec.driver == DRIVER);
    Ok(slices)
}

/// Writes the slices that differ. All slices of a pool have the same generation, so that readers can detect a partial
/// update.
async fn sync_slices(context: &DeviceContext, desired: &[ResourceSlice]) -> kube::Result<()> {
    let api: Api<ResourceSlice> = Api::all(context.client.clone());
    let stored = stored(&api, &context.config.name).await?;
    let bare = |slice: &ResourceSlice| {
        let mut spec = slice.spec.clone();
        spec.pool.generation = 0;
        // The API server sets the timestamp.
        for device in spec.devices.iter_mut().flatten() {
            device.taints.iter_mut().flatten().for_each(|taint| taint.time_added = None);
        }
        (slice.metadata.name.clone(), slice.metadata.annotations.clone(), spec)
    };
    let known: Vec<_> = stored.iter().map(bare).collect();
    if known.len() == desired.len() && desired.iter().all(|slice| known.contains(&bare(slice))) {
        return Ok(());
    }
    let generation = stored.iter().map(|slice| slice.spec.pool.generation).max().unwrap_or(0) + 1;
    for slice in desired {
        let mut slice = slice.clone();
        slice.spec.pool.generation = generation;
        let former = stored.iter().find(|known| known.metadata.name == slice.metadata.name);
        match former {
            Some(former) => {
                slice.metadata.resource_version.clone_from(&former.metadata.resource_version);
                let name = slice.metadata.name.clone().unwrap_or_default();
                api.replace(&name, &PostParams::default(), &slice).await?;
            }
            None => drop(api.create(&PostParams::default(), &slice).await?),
        }
    }
    for former in stored.iter().filter(|known| desired.iter().all(|slice| slice.metadata.name != known.metadata.name)) {
        let name = former.metadata.name.as_deref().unwrap_or_default();
        optional(api.delete(name, &DeleteParams::default()).await)?;
    }
    Ok(())
}

/// Builds the node's ResourceSlices. `in_use` are the GPUs that are allocated to pods without a ResourceClaim.
fn slices(node: &str, uid: Option<&str>, inventory: &Inventory, in_use: &BTreeSet<String>) -> Vec<ResourceSlice> {
    let units = units(inventory);
    // The DeviceClass for this resource name selects whole GPUs.
    let other = |unit: &GpuDevice<'_>| unit.resource == "nvidia.com/gpu" && unit.instance.is_some();
    let counted: BTreeSet<&str> = units.iter().filter(|unit| other(unit)).map(|unit| unit.resource).collect();
    let resources = units.iter().map(|unit| unit.resource).filter(|resource| !counted.contains(resource));
    let resources: BTreeSet<&str> = resources.collect();
    let resources = resources.into_iter().collect::<Vec<_>>().join(",");
    let driver = inventory.driver.as_ref().map(|driver| (driver.version.as_str(), driver.cuda));
    let devices: Vec<Device> =
        units.iter().map(|unit| device(unit, driver.unwrap_or_default(), in_use.contains(unit.uuid))).collect();
    let owner = uid.map(|uid| OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: node.to_owned(),
        uid: uid.to_owned(),
        controller: Some(true),
        block_owner_deletion: None,
    });
    let chunks = devices.chunks(MAX_DEVICES);
    let count = i64::try_from(chunks.len()).unwrap_or(i64::MAX);
    let slice = |(n, devices): (usize, &[Device])| ResourceSlice {
        metadata: ObjectMeta {
            name: Some(format!("{node}-{DRIVER}-{n}")),
            annotations: Some([(EXTENDED_RESOURCES_ANNOTATION.to_owned(), resources.clone())].into()),
            owner_references: owner.clone().map(|owner| vec![owner]),
            ..ObjectMeta::default()
        },
        spec: ResourceSliceSpec {
            driver: DRIVER.to_owned(),
            node_name: Some(node.to_owned()),
            pool: ResourcePool { name: node.to_owned(), generation: 0, resource_slice_count: count },
            devices: Some(devices.to_vec()),
            ..ResourceSliceSpec::default()
        },
    };
    chunks.enumerate().map(slice).collect()
}

fn text(value: &str) -> DeviceAttribute {
    // The API rejects longer strings.
    let end = value.char_indices().map(|(at, letter)| at + letter.len_utf8()).take_while(|end| *end <= 64).last();
    DeviceAttribute { string: Some(value[..end.unwrap_or(0)].to_owned()), ..DeviceAttribute::default() }
}

fn number(value: u32) -> DeviceAttribute {
    DeviceAttribute { int: Some(value.into()), ..DeviceAttribute::default() }
}

/// Converts to a semantic version, with three numbers and no leading zeros: `570.124.06` becomes `570.124.6`.
fn version(value: &str) -> Option<DeviceAttribute> {
    let mut parts = value.split('.').map(str::parse::<u64>).collect::<Result<Vec<_>, _>>().ok()?;
    parts.resize(3, 0);
    let version = parts.iter().map(ToString::to_string).collect::<Vec<_>>().join(".");
    Some(DeviceAttribute { version: Some(version), ..DeviceAttribute::default() })
}

fn device(unit: &GpuDevice<'_>, (driver, cuda): (&str, Option<(u32, u32)>), in_use: bool) -> Device {
    let gpu = unit.gpu;
    let mut attributes = BTreeMap::from([
        ("uuid".to_owned(), text(unit.uuid)),
        ("type".to_owned(), text(if unit.instance.is_some() { "mig" } else { "gpu" })),
        ("productName".to_owned(), text(&gpu.name)),
        ("brand".to_owned(), text(gpu.brand())),
        ("architecture".to_owned(), text(gpu.architecture())),
        ("minor".to_owned(), number(gpu.minor)),
    ]);
    let versions = [
        ("cudaComputeCapability", (gpu.compute.0 > 0).then(|| format!("{}.{}", gpu.compute.0, gpu.compute.1))),
        ("driverVersion", Some(driver.to_owned())),
        ("cudaDriverVersion", cuda.map(|(major, minor)| format!("{major}.{minor}"))),
    ];
    let versions = versions.into_iter().filter_map(|(name, value)| Some((name.to_owned(), version(&value?)?)));
    attributes.extend(versions);
    let memory = match unit.instance {
        None => {
            attributes.insert("index".to_owned(), number(gpu.index));
            (gpu.memory > 0).then_some(gpu.memory)
        }
        Some(instance) => {
            attributes.insert("index".to_owned(), number(instance.index));
            attributes.insert("parentIndex".to_owned(), number(gpu.index));
            attributes.insert("parentUUID".to_owned(), text(&gpu.uuid));
            attributes.insert("profile".to_owned(), text(&instance.profile));
            instance.memory()
        }
    };
    let capacity = memory.map(|bytes| {
        let value = Quantity(format!("{}Mi", bytes >> 20));
        BTreeMap::from([("memory".to_owned(), DeviceCapacity { request_policy: None, value })])
    });
    let taint =
        |key: &str| DeviceTaint { key: key.to_owned(), effect: "NoSchedule".to_owned(), time_added: None, value: None };
    let taints = [(!unit.healthy, "gpu.nvidia.com/unhealthy"), (in_use, "rk.io/in-use")];
    let taints: Vec<_> = taints.into_iter().filter(|(holds, _)| *holds).map(|(_, key)| taint(key)).collect();
    Device {
        name: unit.name.clone(),
        attributes: Some(attributes),
        capacity,
        taints: Some(taints).filter(|taints| !taints.is_empty()),
        ..Device::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_converted_to_semver() {
        let three = |text: &str| version(text).and_then(|attribute| attribute.version);
        assert_eq!(three("570.124.06").as_deref(), Some("570.124.6"));
        assert_eq!(three("8.0").as_deref(), Some("8.0.0"));
        assert_eq!(three("r570"), None);
    }

    #[test]
    fn a_node_without_gpus_has_no_slices() {
        assert!(slices("n", None, &Inventory::default(), &BTreeSet::new()).is_empty());
    }
}
