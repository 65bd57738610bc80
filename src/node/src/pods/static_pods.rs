//! Static pods: the manifest files in a directory on this host run as pods of its node, with or without a server.
//!
//! ```text
//! files ─► manifest_dir, manifest ─┐
//!                                  ├─► source_merge ─► the node's pods ─► workers and all other users
//! pods from the API ───────────────┘                                      └─► mirror pods in the API
//! ```
//! No state is stored: running pods are found again by their UID, which is derived from the file.

pub(crate) mod dns_pod;
mod manifest;
mod manifest_dir;
pub(crate) mod self_test;
mod source_merge;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use client::{EventRecorder, EventType, Feed, Informer, ObjectKey, Subscription};
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use objects::pods::is_static_pod_uid;
use objects::volumes::annotation;
use runtime::{Runtime, block_in_place};

use self::dns_pod::DnsPodSource;
use self::manifest_dir::{ManifestDir, PodsByKey, ProblemReport};
use self::self_test::SelfTestSource;
use self::source_merge::PodCandidates;
pub(crate) use self::source_merge::mirrored;
use crate::context::{Context, deref_to_base};
use crate::pods::worker_registry::PodWorkers;
use crate::pods::{cleanup, file_names};

/// The source component of events about manifest files. `rk status` selects by it.
const EVENT_SOURCE: &str = "manifests";
/// The annotation that names the source of a static pod. A manifest file cannot set it.
const SOURCE_ANNOTATION: &str = "kubernetes.io/config.source";

/// Stops the pods in the runtime that have no worker and whose UID matches the predicate. Returns their UIDs.
pub(crate) type EndPods = Box<dyn Fn(&dyn Fn(&str) -> bool) -> BTreeSet<String> + Send + Sync>;

/// The handles that static pods need.
pub(crate) struct StaticPodContext {
    pub(crate) base: Arc<Context>,
    pub(crate) runtime: Runtime,
    pub(crate) static_pods: Arc<PodSources>,
    pub(crate) workers: Arc<PodWorkers>,
    pub(crate) end_pods: EndPods,
    pub(crate) dns_pod: Option<Arc<Pod>>,
}

deref_to_base!(StaticPodContext);

/// The sources of the node's pods.
pub(crate) struct PodSources {
    /// The pods from the API. They can include pods of other nodes.
    api_pods: Informer<Pod>,
    feed: Feed<Pod>,
    pub(crate) self_test: SelfTestSource,
}

impl PodSources {
    /// Also returns the informer of all pods that this node should run.
    pub(crate) fn new(api_pods: Informer<Pod>) -> (Self, Informer<Pod>) {
        let (feed, pods) = Feed::open();
        (Self { api_pods, feed, self_test: SelfTestSource::default() }, pods)
    }

    /// Subscribes to the pods from the API, which include mirror pods.
    pub(crate) fn subscribe_to_api(&self) -> Subscription<Pod> {
        self.api_pods.subscribe()
    }

    /// The API's pod of this name, if it is bound to this node.
    pub(crate) fn api_pod(&self, context: &Context, key: &ObjectKey) -> Option<Arc<Pod>> {
        self.api_pods.get_key(key).filter(|pod| context.is_bound_here(pod))
    }
}

/// Whether the pod comes from a manifest file.
pub(crate) fn is_static(pod: &Pod) -> bool {
    pod.metadata.uid.as_deref().is_some_and(is_static_pod_uid)
}

/// Whether the node itself has defined the pod, under this source name.
fn is_from_source(pod: &Pod, source: &str) -> bool {
    is_static(pod) && annotation(&pod.metadata, SOURCE_ANNOTATION) == Some(source)
}

/// Merges the manifest files with the pods from the API. Never returns.
pub(crate) fn task(context: &Arc<StaticPodContext>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(run(context))
}

async fn run(context: Arc<StaticPodContext>) {
    let (from_api, node) = (&context.static_pods.api_pods, &context.config.name);
    let recorder = EventRecorder::new(context.client.clone(), EVENT_SOURCE, node);
    let mut manifest_dir = ManifestDir::new(context.config.static_pods.clone(), node);
    report_manifest_problems(&context, &recorder, block_in_place::run(|| manifest_dir.scan(Timestamp::now())));
    let mut self_test = context.static_pods.self_test.pod.subscribe();
    let mut state = MergeState::default();
    from_api.synced().await;
    let mut dns_pod = DnsPodSource::open(&context).await;
    let (mut changes, mut ends) = (from_api.subscribe(), context.workers.removals());
    loop {
        // Read this before the pods, so that a later sync is seen in the next iteration.
        let is_live = from_api.is_synced_from_server();
        let mut files = manifest_dir.pods();
        files.extend(self_test.borrow_and_update().clone().map(|pod| (ObjectKey::of(&*pod), pod)));
        files.extend(dns_pod.as_ref().and_then(DnsPodSource::pod).map(|pod| (ObjectKey::of(&*pod), pod)));
        state.stop_orphans(&context, &manifest_dir, &files);
        state.merge(&context, &files);
        context.static_pods.feed.complete(is_live);
        tokio::select! {
            alive = local_pod_changed(&context, &mut changes) => if !alive { return },
            Ok(()) = ends.changed() => {}
            Ok(()) = self_test.changed() => {}
            Some(()) = async { dns_pod.as_mut()?.changed().await } => {}
            () = from_api.synced_from_server(), if !is_live => {}
            () = manifest_dir.changed() => {
                report_manifest_problems(&context, &recorder, block_in_place::run(|| manifest_dir.scan(Timestamp::now())));
            }
        }
    }
}

fn contains_uid(files: &PodsByKey, uid: &str) -> bool {
    files.values().any(|pod| pod.metadata.uid.as_deref() == Some(uid))
}

/// Waits for a change to a pod of this node. Returns false if the informer has stopped.
async fn local_pod_changed(context: &StaticPodContext, changes: &mut Subscription<Pod>) -> bool {
    loop {
        match changes.next().await {
            Some(change)
                if context.is_bound_here(change.object())
                    || change.old().is_some_and(|old| context.is_bound_here(old)) =>
            {
                // All pods are compared anyway.
                while changes.try_next().is_some() {}
                return true;
            }
            Some(_) => {}
            None => return false,
        }
    }
}

/// Records problems with manifest files as events on the Node, because there is no pod to attach them to.
fn report_manifest_problems(context: &StaticPodContext, recorder: &EventRecorder, reports: Vec<ProblemReport>) {
    let record = |kind, reason, path: &Path, text: &str| {
        recorder.event_for(context.node_reference(), kind, reason, format!("{}: {text}", path.display()));
    };
    for (path, problem) in reports {
        match problem {
            Some(problem) => {
                tracing::warn!(file = %path.display(), error = problem, "invalid static pod manifest");
                record(EventType::Warning, "StaticPodNotMade", &path, &problem);
            }
            None => record(EventType::Normal, "StaticPodInOrder", &path, "the problem with this manifest is resolved"),
        }
    }
}

#[derive(Default)]
struct MergeState {
    /// The mirror pods whose status belongs to a previous run of their static pod.
    stale_mirrors: BTreeMap<ObjectKey, String>,
    /// The mirror pods that are being deleted.
    deleting_mirrors: BTreeSet<String>,
    /// The pods being stopped because their manifests were removed before they had a worker.
    stopping_orphans: BTreeSet<String>,
    orphans_stopped: bool,
    /// The pods from the API that were reported as invalid.
    invalid_pods: BTreeSet<ObjectKey>,
}

impl MergeState {
    /// Once, stops the pods whose manifests were removed before rk started. It waits until the directory has been read.
    fn stop_orphans(&mut self, context: &Arc<StaticPodContext>, manifest_dir: &ManifestDir, files: &PodsByKey) {
        if !self.orphans_stopped && manifest_dir.is_listed() {
            self.orphans_stopped = true;
            self.stopping_orphans = (context.end_pods)(&|uid| is_static_pod_uid(uid) && !contains_uid(files, uid));
        }
    }

    /// Updates the node's pod list from both sources.
    fn merge(&mut self, context: &Arc<StaticPodContext>, files: &PodsByKey) {
        let by_name =
            |pods: Vec<Arc<Pod>>| -> PodsByKey { pods.into_iter().map(|pod| (ObjectKey::of(&*pod), pod)).collect() };
        let mut api_pods = by_name(context.static_pods.api_pods.on_node(&context.config.name));
        self.drop_invalid_pods(context, &mut api_pods);
        let all_now = by_name(context.pods.list());
        self.deleting_mirrors.retain(|uid| contains_uid(&api_pods, uid));
        let keys: BTreeSet<&ObjectKey> = files.keys().chain(api_pods.keys()).chain(all_now.keys()).collect();
        for key in keys {
            let (from_api, current) = (api_pods.get(key), all_now.get(key));
            let mut name = PodCandidates { file: files.get(key), from_api, current, stale_mirror: None };
            let begun = name.file.filter(|_| !name.is_current()).and_then(|file| file.metadata.uid.as_deref());
            let is_known = begun.is_some_and(|uid| context.runtime.pod_status(&uid.into()).is_ok());
            // A pod that the runtime does not know starts afresh, whatever its previous status.
            let former = match begun {
                Some(_) => from_api.filter(|_| !is_known).and_then(|mirror| mirror.metadata.uid.clone()),
                None => self.stale_mirrors.get(key).cloned(),
            };
            name.stale_mirror = former.as_deref();
            let uid = begun.unwrap_or_default();
            let next =
                name.desired(|| !(is_known && self.stopping_orphans.contains(uid)) && is_name_free(context, key, uid));
            if name.is_orphan() && !context.workers.has_named(key) {
                self.delete_mirror(context, from_api);
            }
            if let Some(removed) = current.filter(|pod| next.is_none() && is_static(pod)) {
                // Just after rk has started, a running pod may not have the worker yet that would stop it.
                self.stopping_orphans.extend((context.end_pods)(&|uid| removed.metadata.uid.as_deref() == Some(uid)));
            }
            update_pod(context, key, current, next);
            match former.filter(|_| files.contains_key(key)) {
                Some(uid) => drop(self.stale_mirrors.insert(key.clone(), uid)),
                None => drop(self.stale_mirrors.remove(key)),
            }
        }
    }

    /// Removes the pods whose names cannot be used in paths, and reports each once. This is the only way in which a
    /// pod from the API reaches the rest of the node.
    fn drop_invalid_pods(&mut self, context: &StaticPodContext, api_pods: &mut PodsByKey) {
        let reported = std::mem::take(&mut self.invalid_pods);
        api_pods.retain(|key, pod| {
            let Err(error) = file_names::check(pod) else { return true };
            if !reported.contains(key) {
                tracing::warn!(pod = ?key, %error, "ignoring a pod with an invalid name or UID");
                let message = format!("The node ignores this pod, because {error}: delete the pod with --force");
                context.pod_event(pod, EventType::Warning, "FailedValidation", message);
            }
            self.invalid_pods.insert(key.clone());
            false
        });
    }

    /// Deletes the mirror pod of a static pod that has stopped.
    fn delete_mirror(&mut self, context: &Arc<StaticPodContext>, mirror: Option<&Arc<Pod>>) {
        let Some(mirror) = mirror.cloned() else { return };
        if self.deleting_mirrors.insert(mirror.metadata.uid.clone().unwrap_or_default()) {
            let (stop, context) = (context.stop.clone(), context.clone());
            let task = async move { cleanup::delete_object(&context, &mirror).await };
            tokio::spawn(async move { stop.run_until_cancelled(task).await });
        }
    }
}

fn update_pod(context: &StaticPodContext, key: &ObjectKey, now: Option<&Arc<Pod>>, next: Option<Arc<Pod>>) {
    let version = |pod: &Pod| (pod.metadata.uid.clone(), pod.metadata.resource_version.clone());
    match next {
        Some(next) if now.is_none_or(|now| version(now) != version(&next)) => context.static_pods.feed.put(next),
        Some(_) => {}
        None if now.is_some() => context.static_pods.feed.remove(key),
        None => {}
    }
}

/// Whether nothing remains on this node of other pods with this name.
fn is_name_free(context: &StaticPodContext, key: &ObjectKey, uid: &str) -> bool {
    let is_other = |pod: &runtime::PodStatus| {
        pod.spec.name == key.name && pod.spec.namespace == key.namespace && pod.spec.id.as_str() != uid
    };
    !context.workers.has_named(key) && !context.runtime.list_pods().iter().any(is_other)
}
