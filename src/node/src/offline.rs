//! The offline cache: the objects that the node's pods need are stored locally, so that a host that boots while no
//! server is reachable runs its previous pods.
//!
//! [`Store`] holds the objects. Informers fill it, and start from it while no server responds (`client::informer`).
//! This module adds what pods need apart from informers: PersistentVolumeClaims, PersistentVolumes, and pod statuses
//! that could not be reported. Pods otherwise run as usual: after the first list from a server, deleted pods are
//! stopped and pending statuses are sent.

mod batch;
mod database;
mod encryption;
mod legacy_files;
mod store;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::{Api, Change, ObjectCacheBackend, ObjectKey, Observed, format_error};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use k8s_openapi::api::node::v1::RuntimeClass;
use serde::Serialize;

pub use self::store::{OpenError, Store};
use crate::context::Context;
use crate::network::cni_networks;
use crate::status::phase;
use crate::volumes::referenced_objects;

/// A node that registers again is absent for less than this.
const REREGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);
/// The key, in a pod's own collection, of the status that could not be reported.
const STATUS_KEY: &str = "status";

/// Prunes the cache to what the pods need, and wipes it when the node is deleted.
pub(crate) fn task(context: &Arc<Context>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(async move {
        if let Some(cache) = context.offline_cache() {
            tokio::join!(
                prune_for_pods(&context, cache.as_ref()),
                wipe_on_node_deletion(&context, cache.as_ref()),
                cache_sandbox_objects(&context)
            );
        }
    })
}

/// Caches the objects that only the creation of a sandbox reads. Adopted pods skip that step, and the cache may be new.
async fn cache_sandbox_objects(context: &Context) {
    context.pods.synced_from_server().await;
    let classes: Api<RuntimeClass> = Api::all(context.client.clone());
    for pod in context.pods.list() {
        if let Some(name) = pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref())
            && let Err(error) = get(context, &pod, &classes, name).await
        {
            tracing::debug!(name, error = %format_error(&error), "cannot cache a RuntimeClass");
        }
        if let Err(error) = cni_networks::cache_definitions(context, &pod).await {
            tracing::debug!(error = %format_error(&error), "cannot cache a NetworkAttachmentDefinition");
        }
    }
}

async fn prune_for_pods(context: &Context, cache: &dyn ObjectCacheBackend) {
    context.pods.synced_from_server().await;
    let mut changes = context.pods.subscribe();
    let (mut due, mut refill) = (true, cache.refill_requested());
    loop {
        if due {
            let pods = context.pods.list();
            cache.retain(
                &pods
                    .iter()
                    .flat_map(|pod| needed_collections(pod))
                    .chain([crate::network::dns::collection()])
                    .collect(),
            );
        }
        tokio::select! {
            change = changes.next() => match change {
                Some(change) => due = matches!(change, Change::Deleted(_)),
                None => return,
            },
            () = &mut refill => (due, refill) = (true, cache.refill_requested()),
        }
    }
}

async fn wipe_on_node_deletion(context: &Context, cache: &dyn ObjectCacheBackend) {
    let name = &context.config.name;
    let mut changes = context.node.subscribe();
    while let Some(change) = changes.next().await {
        let is_own = change.object().metadata.name.as_ref() == Some(name);
        if is_own
            && matches!(change, Change::Deleted(_))
            && tokio::time::timeout(REREGISTRATION_TIMEOUT, context.node.until("", name, |_| true)).await.is_err()
        {
            tracing::info!(node = %name, "this node was deleted; removing its offline cache");
            cache.wipe();
            return;
        }
    }
}

/// Reserves the pods' last known IPs, which the cached endpoints and policy peers refer to. Call this before any pod
/// starts. The lease file is not synced, so a power failure can lose it.
pub(crate) fn restore_pod_ips(context: &Context, net: &net::Net) {
    for pod in context.pods.list() {
        let (Some(uid), Some(spec), Some(status)) = (&pod.metadata.uid, &pod.spec, &pod.status) else { continue };
        if spec.host_network == Some(true) || status.phase.as_deref().is_some_and(phase::is_final) {
            continue;
        }
        for ip in status.pod_ips.iter().flatten().filter_map(|ip| ip.ip.parse().ok()) {
            if let Err(error) = net.restore_lease(uid, ip) {
                tracing::debug!(uid, error = %format_error(&error), "cannot reserve a pod's previous IP");
            }
        }
    }
}

/// The collections that a pod needs in addition to the node-wide ones.
fn needed_collections(pod: &Pod) -> BTreeSet<String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let mut names = referenced_objects::collections(pod);
    names.insert(pod_collection(namespace, pod.metadata.uid.as_deref().unwrap_or_default()));
    names
}

/// The name of the collection that belongs to one pod.
fn pod_collection(namespace: &str, uid: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/pods/{uid}")
}

/// Whether the name comes from [`pod_collection`].
fn is_pod_collection(name: &str) -> bool {
    let rest = name.strip_prefix("/api/v1/namespaces/").and_then(|rest| rest.split_once('/'));
    rest.is_some_and(|(_, rest)| rest.starts_with("pods/"))
}

/// Gets an object that the pod needs from the API, or from the cache while the node is offline.
pub(crate) async fn get<K>(context: &Context, pod: &Pod, api: &Api<K>, name: &str) -> kube::Result<Option<K>>
where
    K: Observed<DynamicType = ()> + Serialize,
{
    let Some(cache) = context.offline_cache() else { return api.get_opt(name).await };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let collection = pod_collection(namespace, pod.metadata.uid.as_deref().unwrap_or_default());
    let key = ObjectKey::new(K::plural(&()), name);
    if context.is_offline() {
        let cached = cache.recall_one(&collection, &key);
        return cached.map(|cached| serde_json::from_slice(&cached)).transpose().map_err(kube::Error::SerdeError);
    }
    let found = api.get_opt(name).await?;
    match found.as_ref().map(serde_json::to_vec) {
        Some(object) => cache.keep(&collection, &key, &object.map_err(kube::Error::SerdeError)?),
        None => cache.forget(&collection, &key),
    }
    Ok(found)
}

/// Caches a status that could not be reported, so that a completed pod does not run again after a power failure.
pub(crate) fn cache_status(context: &Context, namespace: &str, name: &str, uid: &str, status: &PodStatus) {
    let Some(cache) = context.offline_cache() else { return };
    let pod = context.pods.get(namespace, name).filter(|pod| pod.metadata.uid.as_deref() == Some(uid));
    let Some(metadata) = pod.map(|pod| pod.metadata.clone()) else { return };
    if let Ok(cached) = serde_json::to_vec(&Pod { metadata, spec: None, status: Some(status.clone()) }) {
        cache.keep(&pod_collection(namespace, uid), &ObjectKey::cluster(STATUS_KEY), &cached);
    }
}

/// The pod's latest status: from the API, or from the cache if that is further along.
pub(crate) fn last_status(context: &Context, pod: &Pod) -> PodStatus {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let collection = pod_collection(namespace, pod.metadata.uid.as_deref().unwrap_or_default());
    let cached =
        context.offline_cache().and_then(|cache| cache.recall_one(&collection, &ObjectKey::cluster(STATUS_KEY)));
    latest_status(pod, cached.and_then(|cached| serde_json::from_slice(&cached).ok()))
}

/// The cached status wins if the pod has not been updated since. A terminal phase always wins.
fn latest_status(pod: &Pod, cached: Option<Pod>) -> PodStatus {
    let reported = pod.status.clone().unwrap_or_default();
    let is_over = |status: &PodStatus| status.phase.as_deref().is_some_and(phase::is_final);
    let Some(Pod { metadata, status: Some(cached), .. }) = cached else { return reported };
    let is_newest = metadata.resource_version == pod.metadata.resource_version;
    if !is_over(&reported) && (is_newest || is_over(&cached)) { cached } else { reported }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(revision: &str, phase: &str) -> Pod {
        serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "n", "uid": "u", "resourceVersion": revision},
            "spec": {"containers": [], "volumes": [{"name": "v", "configMap": {"name": "settings"}}]},
            "status": {"phase": phase}}))
        .unwrap()
    }

    #[test]
    fn unreported_terminal_status_is_preserved() {
        let phase = |reported: (&str, &str), cached: Option<(&str, &str)>| {
            let cached = cached.map(|(revision, phase)| pod(revision, phase));
            latest_status(&pod(reported.0, reported.1), cached).phase.unwrap()
        };
        assert_eq!(phase(("7", "Running"), None), "Running");
        assert_eq!(phase(("7", "Running"), Some(("7", "Succeeded"))), "Succeeded");
        assert_eq!(phase(("8", "Running"), Some(("7", "Succeeded"))), "Succeeded", "somebody labelled it meanwhile");
        assert_eq!(phase(("7", "Pending"), Some(("7", "Running"))), "Running");
        assert_eq!(phase(("9", "Running"), Some(("7", "Pending"))), "Running", "the API was told more since");
        assert_eq!(phase(("9", "Failed"), Some(("9", "Succeeded"))), "Failed");
    }

    #[test]
    fn pod_needs_its_references_and_own_collection() {
        let needed: Vec<_> = needed_collections(&pod("1", "Running")).into_iter().collect();
        let config_map = "/api/v1/namespaces/n/configmaps&fieldSelector=metadata.name%3Dsettings";
        assert_eq!(needed, [config_map, "/api/v1/namespaces/n/pods/u"]);
    }
}
