//! NVIDIA's GPUs, which need no plugin: rk's own crate knows them, and is one more source of devices.
//!
//! What a container gets is made anew at each of its starts, for the driver may have been upgraded since the last one. Nothing
//! here looks at `NVIDIA_VISIBLE_DEVICES`: who wants a GPU asks for it as a resource.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use client::{Api, chain};
use futures::FutureExt;
use futures::future::BoxFuture;
use gpu::{Gpus, Inventory, Sample};
use k8s_openapi::api::core::v1::Node as NodeObject;
use kube::api::{Patch, PatchParams};
use runtime::spec::{Device, Mount, MountKind, Propagation, StatedNode};
use serde_json::json;

use super::edits::Edits;
use super::ledger::Unit;
use super::usage::{self, GpuHolder};
use super::{Source, SourceError};
use crate::devices::DeviceContext;

/// Says which parts of the driver a container wants.
const CAPABILITIES: &str = "NVIDIA_DRIVER_CAPABILITIES";
/// Until the API is told again what it did not take.
const RETRY: Duration = Duration::from_secs(10);
/// Whoever collects metrics waits no longer.
pub(super) const PATIENCE: Duration = Duration::from_secs(8);

/// Offers the machine's GPUs for ever.
pub(crate) fn task(context: &Arc<DeviceContext>) -> BoxFuture<'static, ()> {
    run(context.clone()).boxed()
}

async fn run(context: Arc<DeviceContext>) {
    let mut changes = context.gpus.changes();
    let mut offered: BTreeMap<String, Arc<dyn Source>> = BTreeMap::new();
    loop {
        let inventory = changes.borrow_and_update().clone();
        offer(&context, &inventory, &mut offered);
        let labelled = label(&context, &inventory).await;
        if let Err(error) = &labelled {
            tracing::debug!(error = %chain(error), "the node's labels do not describe its GPUs yet");
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() {
                return std::future::pending().await;
            },
            () = tokio::time::sleep(RETRY), if labelled.is_err() => {}
        }
    }
}

fn offer(context: &DeviceContext, inventory: &Inventory, offered: &mut BTreeMap<String, Arc<dyn Source>>) {
    for resource in &inventory.resources {
        let source = offered.entry(resource.name.clone()).or_insert_with(|| {
            let source: Arc<dyn Source> =
                Arc::new(Nvidia { gpus: context.gpus.clone(), resource: resource.name.clone() });
            context.devices.connect(&resource.name, &source);
            source
        });
        let unit = |unit: &gpu::Unit| Unit {
            id: unit.id.clone(),
            healthy: unit.healthy,
            numa: unit.numa.into_iter().map(i64::from).collect(),
        };
        context.devices.announce(&resource.name, source, resource.units.iter().map(unit).collect());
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

/// Describes the GPUs by labels, and takes back those that hold no more, also when the driver is gone. While it is silent
/// there is nothing to say.
async fn label(context: &DeviceContext, inventory: &Inventory) -> Result<(), kube::Error> {
    if !inventory.is_settled {
        return Ok(());
    }
    let former = context.devices.labels();
    let gone = former.iter().filter(|name| !inventory.labels.contains_key(*name)).map(|name| (name, None));
    let labels: BTreeMap<_, _> = inventory.labels.iter().map(|(name, value)| (name, Some(value))).chain(gone).collect();
    let node = context.own_node();
    let stored = node.as_ref().and_then(|node| node.metadata.labels.as_ref());
    // At the start this node's own object may not be known yet.
    let differ = labels.iter().any(|(name, value)| stored.and_then(|stored| stored.get(*name)) != *value);
    if differ || (node.is_none() && !labels.is_empty()) {
        let api: Api<NodeObject> = Api::all(context.client.clone());
        let patch = Patch::Merge(json!({"metadata": {"labels": labels}}));
        api.patch(&context.config.name, &PatchParams::default(), &patch).await?;
    }
    context.devices.keep_labels(inventory.labels.keys().cloned().collect());
    Ok(())
}

struct Nvidia {
    gpus: Gpus,
    resource: String,
}

#[async_trait]
impl Source for Nvidia {
    fn is_own(&self) -> bool {
        true
    }

    async fn prefer(&self, free: &[String], must: &[String], count: usize) -> Vec<String> {
        self.gpus.current().prefer(&self.resource, free, must, count)
    }

    async fn allocate(&self, units: &[String]) -> Result<Edits, SourceError> {
        let inventory = self.gpus.current();
        let resource = inventory.resources.iter().find(|resource| resource.name == self.resource);
        if units.len() > 1 && resource.is_some_and(|resource| resource.fails_above_one) {
            let text = "request for '{}: {}' too large: maximum request size for shared resources is 1";
            return Err(text.replacen("{}", &self.resource, 1).replacen("{}", &units.len().to_string(), 1).into());
        }
        Ok(Edits { incomplete: true, ..Edits::default() })
    }

    async fn prepare(&self, units: &[String], env: &[String]) -> Result<Edits, SourceError> {
        edits_of(&self.gpus, units, env)
    }
}

/// What a container gets with these GPUs, and with these variables of image and pod.
pub(super) fn edits_of(gpus: &Gpus, units: &[String], env: &[String]) -> Result<Edits, SourceError> {
    let said = env.iter().rev().filter_map(|variable| variable.split_once('='));
    let capabilities = said.clone().find(|(name, _)| *name == CAPABILITIES).map(|(_, value)| value);
    Ok(edits(gpus.current().edits(units, capabilities)?))
}

fn edits(said: gpu::Edits) -> Edits {
    let devices = said.device_nodes.into_iter().map(|node| Device {
        host_path: node.path.clone(),
        container_path: node.path,
        permissions: "rw".to_owned(),
        stated: StatedNode { numbers: Some(('c', node.major, node.minor)), ..StatedNode::default() },
    });
    let mounts = said.mounts.into_iter().map(|mount| Mount {
        destination: mount.container,
        kind: MountKind::Bind { source: mount.host, recursive_readonly: false },
        readonly: true,
        propagation: Propagation::Private,
    });
    Edits {
        env: said.env.into_iter().collect(),
        devices: devices.collect(),
        mounts: mounts.collect(),
        library_folders: said.library_folders,
        ..Edits::default()
    }
}

/// Figures of the GPUs now, with the containers that have them.
pub(crate) async fn samples(context: &DeviceContext) -> Vec<Sample> {
    if context.gpus.current().driver.is_none() {
        return Vec::new();
    }
    let samples = match tokio::time::timeout(PATIENCE, context.gpus.samples()).await {
        Ok(Ok(samples)) => samples,
        Ok(Err(error)) => {
            tracing::debug!(error = %chain(&error), "the GPUs have no figures");
            return Vec::new();
        }
        Err(_) => return Vec::new(),
    };
    let pods = context.pods.list();
    let of_sample = |sample: Sample| {
        let mut holders = usage::holders(context, &pods, &sample.device);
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
