//! The built-in device provider for NVIDIA GPUs, based on the `gpu` crate. No device plugin is needed.
//!
//! [`super::gpu_injection`] computes the container edits. `NVIDIA_VISIBLE_DEVICES` is ignored: a pod must request a GPU
//! as a resource.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use client::{Api, format_error};
use futures::FutureExt;
use futures::future::BoxFuture;
use gpu::{Gpus, Inventory, Sample};
use k8s_openapi::api::core::v1::Node as NodeObject;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::allocations::DeviceUnit;
use super::container_edits::DeviceEdits;
use super::gpu_usage::{self, GpuHolder};
use super::{DeviceProvider, ProviderError};
use crate::devices::DeviceContext;

/// The delay before a failed label update is retried.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// A metrics scraper does not wait longer than this.
pub(super) const METRICS_TIMEOUT: Duration = Duration::from_secs(8);

/// Offers the host's GPUs as resources. Never returns.
pub(crate) fn task(context: &Arc<DeviceContext>) -> BoxFuture<'static, ()> {
    run(context.clone()).boxed()
}

async fn run(context: Arc<DeviceContext>) {
    let mut changes = context.gpus.changes();
    let mut offered: BTreeMap<String, Arc<dyn DeviceProvider>> = BTreeMap::new();
    loop {
        let inventory = changes.borrow_and_update().clone();
        offer(&context, &inventory, &mut offered);
        let labelled = update_labels(&context, &inventory).await;
        if let Err(error) = &labelled {
            tracing::debug!(error = %format_error(error), "cannot update the node's GPU labels; retrying");
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() {
                return std::future::pending().await;
            },
            () = tokio::time::sleep(RETRY_DELAY), if labelled.is_err() => {}
        }
    }
}

fn offer(context: &DeviceContext, inventory: &Inventory, offered: &mut BTreeMap<String, Arc<dyn DeviceProvider>>) {
    for resource in &inventory.resources {
        let source = offered.entry(resource.name.clone()).or_insert_with(|| {
            let source: Arc<dyn DeviceProvider> =
                Arc::new(NvidiaProvider { gpus: context.gpus.clone(), resource: resource.name.clone() });
            context.devices.connect(&resource.name, &source);
            source
        });
        let unit = |unit: &gpu::Unit| DeviceUnit {
            id: unit.id.clone(),
            healthy: unit.healthy,
            numa: unit.numa.into_iter().map(i64::from).collect(),
        };
        context.devices.update_units(&resource.name, source, resource.units.iter().map(unit).collect());
    }
    offered.retain(|name, source| {
        let stays = inventory.resources.iter().any(|resource| resource.name == *name);
        if !stays {
            context.devices.disconnect(name, source);
            context.devices.forget(name);
        }
        stays
    });
}

/// Sets the GPU labels and removes outdated ones, also after the driver is uninstalled. Does nothing while the driver
/// is unresponsive.
async fn update_labels(context: &DeviceContext, inventory: &Inventory) -> Result<(), kube::Error> {
    if !inventory.is_settled {
        return Ok(());
    }
    let previous = context.devices.labels();
    let gone = previous.iter().filter(|name| !inventory.labels.contains_key(*name)).map(|name| (name, None));
    let labels: BTreeMap<_, _> = inventory.labels.iter().map(|(name, value)| (name, Some(value))).chain(gone).collect();
    let node = context.own_node();
    let stored = node.as_ref().and_then(|node| node.metadata.labels.as_ref());
    // At startup, the informer may not have the Node yet.
    let differ = labels.iter().any(|(name, value)| stored.and_then(|stored| stored.get(*name)) != *value);
    if differ || (node.is_none() && !labels.is_empty()) {
        let api: Api<NodeObject> = Api::all(context.client.clone());
        let patch = Patch::Merge(json!({"metadata": {"labels": labels}}));
        api.patch(&context.config.name, &PatchParams::default(), &patch).await?;
    }
    context.devices.save_labels(inventory.labels.keys().cloned().collect());
    Ok(())
}

struct NvidiaProvider {
    gpus: Gpus,
    resource: String,
}

#[async_trait]
impl DeviceProvider for NvidiaProvider {
    fn is_builtin(&self) -> bool {
        true
    }

    async fn preferred_allocation(&self, free: &[String], must: &[String], count: usize) -> Vec<String> {
        self.gpus.current().prefer(&self.resource, free, must, count)
    }

    async fn allocate(&self, units: &[String]) -> Result<DeviceEdits, ProviderError> {
        let inventory = self.gpus.current();
        let resource = inventory.resources.iter().find(|resource| resource.name == self.resource);
        if units.len() > 1 && resource.is_some_and(|resource| resource.fails_above_one) {
            let text = "request for '{}: {}' too large: maximum request size for shared resources is 1";
            return Err(text.replacen("{}", &self.resource, 1).replacen("{}", &units.len().to_string(), 1).into());
        }
        Ok(DeviceEdits { incomplete: true, ..DeviceEdits::default() })
    }

    async fn prepare(&self, units: &[String]) -> Result<DeviceEdits, ProviderError> {
        Ok(DeviceEdits { gpus: units.to_vec(), ..DeviceEdits::default() })
    }
}

/// The current GPU metrics, with the containers that use each GPU.
pub(crate) async fn samples(context: &DeviceContext) -> Vec<Sample> {
    if context.gpus.current().driver.is_none() {
        return Vec::new();
    }
    let samples = match tokio::time::timeout(METRICS_TIMEOUT, context.gpus.samples()).await {
        Ok(Ok(samples)) => samples,
        Ok(Err(error)) => {
            tracing::debug!(error = %format_error(&error), "cannot read GPU metrics");
            return Vec::new();
        }
        Err(_) => return Vec::new(),
    };
    let pods = context.pods.list();
    let of_sample = |sample: Sample| {
        let mut holders = gpu_usage::holders(context, &pods, &sample.device);
        if holders.is_empty() {
            holders.push(GpuHolder::default());
        }
        let hostname = context.machine.hostname.clone();
        holders.into_iter().map(move |GpuHolder { namespace, pod, container }| {
            let more =
                [("Hostname", hostname.clone()), ("namespace", namespace), ("pod", pod), ("container", container)];
            Sample { labels: sample.labels.iter().cloned().chain(more).collect(), ..sample.clone() }
        })
    };
    samples.into_iter().flat_map(of_sample).collect()
}
