//! What the node's pods need is kept on the node: a machine that comes up while no server can be reached runs the pods that it had.
//!
//! [`Store`] has the objects; informers fill it, and begin with it while servers are silent (`client::informer`). What pods need
//! beside informers goes through here: claims and volumes, and how far a pod had come when nobody could be told. Nothing else
//! changes in how pods are run: with the first true list those that were deleted end, and statuses go out that had to wait.

mod seal;
mod store;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::{Api, Change, Keeper, ObjectKey, Observed};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde::Serialize;

pub use self::store::{OpenError, Store};
use crate::context::Context;
use crate::status::phase;
use crate::volumes::references;

/// A node that registers anew is away for less.
const AWAY: Duration = Duration::from_secs(30);
/// Under this name a pod's own collection has what no server could be told of it.
const STATUS: &str = "status";

/// Keeps no more than the pods need, and nothing for a node that was deleted.
pub(crate) fn task(context: &Arc<Context>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(async move {
        if let Some(keeper) = context.keeper() {
            tokio::join!(follow_pods(&context, keeper.as_ref()), follow_node(&context, keeper.as_ref()));
        }
    })
}

async fn follow_pods(context: &Context, keeper: &dyn Keeper) {
    context.pods.told().await;
    let mut changes = context.pods.subscribe();
    let mut due = true;
    loop {
        if due {
            let pods = context.pods.list();
            keeper.retain(&pods.iter().flat_map(|pod| needs(pod)).chain([crate::network::dns::collection()]).collect());
        }
        match changes.next().await {
            Some(change) => due = matches!(change, Change::Deleted(_)),
            None => return,
        }
    }
}

async fn follow_node(context: &Context, keeper: &dyn Keeper) {
    let name = &context.config.name;
    let mut changes = context.node.subscribe();
    while let Some(change) = changes.next().await {
        let is_own = change.object().metadata.name.as_ref() == Some(name);
        if is_own
            && matches!(change, Change::Deleted(_))
            && tokio::time::timeout(AWAY, context.node.until("", name, |_| true)).await.is_err()
        {
            tracing::info!(node = %name, "this node was deleted: what was kept for a start without a server is removed");
            keeper.wipe();
            return;
        }
    }
}

/// The collections that a pod needs beside those of the whole node.
fn needs(pod: &Pod) -> BTreeSet<String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let mut names = references::collections(pod);
    names.insert(own(namespace, pod.metadata.uid.as_deref().unwrap_or_default()));
    names
}

/// What is of one pod alone.
fn own(namespace: &str, uid: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/pods/{uid}")
}

/// An object that the pod needs, as the API has it; while no server answers, as it was.
pub(crate) async fn get<K>(context: &Context, pod: &Pod, api: &Api<K>, name: &str) -> kube::Result<Option<K>>
where
    K: Observed<DynamicType = ()> + Serialize,
{
    let Some(keeper) = context.keeper() else { return api.get_opt(name).await };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let collection = own(namespace, pod.metadata.uid.as_deref().unwrap_or_default());
    let key = ObjectKey::new(K::plural(&()), name);
    if context.is_offline() {
        let kept = keeper.recall_one(&collection, &key);
        return kept.map(|kept| serde_json::from_slice(&kept)).transpose().map_err(kube::Error::SerdeError);
    }
    let found = api.get_opt(name).await?;
    match found.as_ref().map(serde_json::to_vec) {
        Some(object) => keeper.keep(&collection, &key, &object.map_err(kube::Error::SerdeError)?),
        None => keeper.forget(&collection, &key),
    }
    Ok(found)
}

/// Keeps a status that no server could be told: a pod that has done its work does not do it again after a power cut.
pub(crate) fn note_status(context: &Context, namespace: &str, name: &str, uid: &str, status: &PodStatus) {
    let Some(keeper) = context.keeper() else { return };
    let pod = context.pods.get(namespace, name).filter(|pod| pod.metadata.uid.as_deref() == Some(uid));
    let Some(metadata) = pod.map(|pod| pod.metadata.clone()) else { return };
    if let Ok(noted) = serde_json::to_vec(&Pod { metadata, spec: None, status: Some(status.clone()) }) {
        keeper.keep(&own(namespace, uid), &ObjectKey::cluster(STATUS), &noted);
    }
}

/// How far the pod has come: as the API says, or farther, if it could not be told.
pub(crate) fn last_status(context: &Context, pod: &Pod) -> PodStatus {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let collection = own(namespace, pod.metadata.uid.as_deref().unwrap_or_default());
    let noted = context.keeper().and_then(|keeper| keeper.recall_one(&collection, &ObjectKey::cluster(STATUS)));
    farther(pod, noted.and_then(|noted| serde_json::from_slice(&noted).ok()))
}

/// What was noted counts if nobody wrote to the pod since. An end is one, whatever was written.
fn farther(pod: &Pod, noted: Option<Pod>) -> PodStatus {
    let told = pod.status.clone().unwrap_or_default();
    let is_over = |status: &PodStatus| status.phase.as_deref().is_some_and(phase::is_final);
    let Some(Pod { metadata, status: Some(noted), .. }) = noted else { return told };
    let is_newest = metadata.resource_version == pod.metadata.resource_version;
    if !is_over(&told) && (is_newest || is_over(&noted)) { noted } else { told }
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
    fn a_pod_that_ended_unheard_has_ended() {
        let phase = |told: (&str, &str), noted: Option<(&str, &str)>| {
            let noted = noted.map(|(revision, phase)| pod(revision, phase));
            farther(&pod(told.0, told.1), noted).phase.unwrap()
        };
        assert_eq!(phase(("7", "Running"), None), "Running");
        assert_eq!(phase(("7", "Running"), Some(("7", "Succeeded"))), "Succeeded");
        assert_eq!(phase(("8", "Running"), Some(("7", "Succeeded"))), "Succeeded", "somebody labelled it meanwhile");
        assert_eq!(phase(("7", "Pending"), Some(("7", "Running"))), "Running");
        assert_eq!(phase(("9", "Running"), Some(("7", "Pending"))), "Running", "the API was told more since");
        assert_eq!(phase(("9", "Failed"), Some(("9", "Succeeded"))), "Failed");
    }

    #[test]
    fn a_pod_needs_what_it_names_and_what_is_its_own() {
        let needed: Vec<_> = needs(&pod("1", "Running")).into_iter().collect();
        let config_map = "/api/v1/namespaces/n/configmaps&fieldSelector=metadata.name%3Dsettings";
        assert_eq!(needed, [config_map, "/api/v1/namespaces/n/pods/u"]);
    }
}
