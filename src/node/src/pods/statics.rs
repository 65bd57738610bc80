//! Static pods: the files of a folder of this machine are pods of its node, whether a server answers or not.
//!
//! ```text
//! files ─► folder, manifest ─┐
//!                            ├─► roster ─► Context::pods ─► workers and all others, who see no difference
//! pods of the API ───────────┘                               └─► pods::report::mirror ─► what the API shows
//! ```
//! Nothing of them is kept: what runs is found again by its UID, which the file makes.

mod folder;
mod manifest;
mod roster;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use client::{EventRecorder, EventType, Feed, Informer, ObjectKey, Subscription};
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use objects::pods::is_of_file;
use runtime::{Runtime, apart};

use self::folder::{Folder, News, Pods};
use self::roster::Name;
pub(crate) use self::roster::mirrored;
use crate::context::{Context, deref_to_base};
use crate::pods::cleanup;
use crate::pods::workers::Workers;

/// As whom faults of files are told; `rk status` goes by it.
const TELLER: &str = "manifests";

/// Stops the pods in the runtime that have no worker and whose UID matches the predicate. Returns their UIDs.
pub(crate) type EndPods = Box<dyn Fn(&dyn Fn(&str) -> bool) -> BTreeSet<String> + Send + Sync>;

/// The handles that static pods need.
pub(crate) struct StaticPodContext {
    pub(crate) base: Arc<Context>,
    pub(crate) runtime: Runtime,
    pub(crate) statics: Arc<Statics>,
    pub(crate) workers: Arc<Workers>,
    pub(crate) end_pods: EndPods,
}

deref_to_base!(StaticPodContext);

/// Where the node's pods come from.
pub(crate) struct Statics {
    /// The pods as the API has them, on a server those of all nodes.
    told: Informer<Pod>,
    feed: Feed<Pod>,
}

impl Statics {
    /// With the informer of all pods that this node is to run.
    pub(crate) fn new(told: Informer<Pod>) -> (Self, Informer<Pod>) {
        let (feed, pods) = Feed::open();
        (Self { told, feed }, pods)
    }

    /// What the API has under the name of a pod of this node.
    pub(crate) fn told(&self, context: &Context, key: &ObjectKey) -> Option<Arc<Pod>> {
        self.told.get_key(key).filter(|pod| context.is_mine(pod))
    }
}

/// Whether the node has the pod of a file.
pub(crate) fn is_static(pod: &Pod) -> bool {
    pod.metadata.uid.as_deref().is_some_and(is_of_file)
}

/// Brings files and the API together for ever.
pub(crate) fn task(context: &Arc<StaticPodContext>) -> BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(run(context))
}

async fn run(context: Arc<StaticPodContext>) {
    let (told, node) = (&context.statics.told, &context.config.name);
    let teller = EventRecorder::new(context.client.clone(), TELLER, node);
    let mut folder = Folder::new(context.config.static_pods.clone(), node);
    announce(&context, &teller, apart::run(|| folder.look(Timestamp::now())));
    let mut files = folder.pods();
    let mut memory = Memory::default();
    told.synced().await;
    let (mut changes, mut ends) = (told.subscribe(), context.workers.ends());
    loop {
        // Before the look: what is told after it is seen the next time.
        let is_told = told.is_told();
        memory.clear(&context, &folder, &files);
        memory.bring_together(&context, &files);
        context.statics.feed.complete(is_told);
        tokio::select! {
            alive = own_change(&context, &mut changes) => if !alive { return },
            Ok(()) = ends.changed() => {}
            () = told.told(), if !is_told => {}
            () = folder.changed() => {
                announce(&context, &teller, apart::run(|| folder.look(Timestamp::now())));
                files = folder.pods();
            }
        }
    }
}

fn has(files: &Pods, uid: &str) -> bool {
    files.values().any(|pod| pod.metadata.uid.as_deref() == Some(uid))
}

/// Waits until a pod of this node is another; false: there will be none any more.
async fn own_change(context: &StaticPodContext, changes: &mut Subscription<Pod>) -> bool {
    loop {
        match changes.next().await {
            Some(change)
                if context.is_mine(change.object()) || change.old().is_some_and(|old| context.is_mine(old)) =>
            {
                // All of them are looked at anyway.
                while changes.try_next().is_some() {}
                return true;
            }
            Some(_) => {}
            None => return false,
        }
    }
}

/// There is no pod that could tell of its file: the node does.
fn announce(context: &StaticPodContext, teller: &EventRecorder, news: Vec<News>) {
    let tell = |kind, reason, path: &Path, text: &str| {
        teller.event_for(context.node_reference(), kind, reason, format!("{}: {text}", path.display()));
    };
    for (path, fault) in news {
        match fault {
            Some(fault) => {
                tracing::warn!(file = %path.display(), error = fault, "this file is no static pod");
                tell(EventType::Warning, "StaticPodNotMade", &path, &fault);
            }
            None => tell(EventType::Normal, "StaticPodInOrder", &path, "nothing is wrong with it any more"),
        }
    }
}

#[derive(Default)]
struct Memory {
    /// Mirrors whose status is that of an earlier life of their pod.
    former: BTreeMap<ObjectKey, String>,
    /// Mirrors that are being deleted.
    leaving: BTreeSet<String>,
    /// Pods that had lost their files before rk began.
    ending: BTreeSet<String>,
    is_cleared: bool,
}

impl Memory {
    /// Ends pods that had lost their files before rk began, once. As long as nobody knows which files there are, none has.
    fn clear(&mut self, context: &Arc<StaticPodContext>, folder: &Folder, files: &Pods) {
        if !self.is_cleared && folder.is_seen() {
            self.is_cleared = true;
            self.ending = (context.end_pods)(&|uid| is_of_file(uid) && !has(files, uid));
        }
    }

    /// Gives the node the pods that it is to have now.
    fn bring_together(&mut self, context: &Arc<StaticPodContext>, files: &Pods) {
        let by_name =
            |pods: Vec<Arc<Pod>>| -> Pods { pods.into_iter().map(|pod| (ObjectKey::of(&*pod), pod)).collect() };
        let all_told = by_name(context.statics.told.on_node(&context.config.name));
        let all_now = by_name(context.pods.list());
        self.leaving.retain(|uid| has(&all_told, uid));
        let keys: BTreeSet<&ObjectKey> = files.keys().chain(all_told.keys()).chain(all_now.keys()).collect();
        for key in keys {
            let (told, now) = (all_told.get(key), all_now.get(key));
            let mut name = Name { file: files.get(key), told, now, former: None };
            let begun = name.file.filter(|_| !name.stays()).and_then(|file| file.metadata.uid.as_deref());
            let is_known = begun.is_some_and(|uid| context.runtime.pod_status(&uid.into()).is_ok());
            // A pod that the runtime does not know begins anew, whatever became of it before.
            let former = match begun {
                Some(_) => told.filter(|_| !is_known).and_then(|mirror| mirror.metadata.uid.clone()),
                None => self.former.get(key).cloned(),
            };
            name.former = former.as_deref();
            let uid = begun.unwrap_or_default();
            let next = name.next(|| !(is_known && self.ending.contains(uid)) && is_free(context, key, uid));
            if name.is_orphan() && !context.workers.has_named(key) {
                self.dismiss(context, told);
            }
            put(context, key, now, next);
            match former.filter(|_| files.contains_key(key)) {
                Some(uid) => drop(self.former.insert(key.clone(), uid)),
                None => drop(self.former.remove(key)),
            }
        }
    }

    /// Takes away a mirror of a pod that has ended.
    fn dismiss(&mut self, context: &Arc<StaticPodContext>, mirror: Option<&Arc<Pod>>) {
        let Some(mirror) = mirror.cloned() else { return };
        if self.leaving.insert(mirror.metadata.uid.clone().unwrap_or_default()) {
            let (stop, context) = (context.stop.clone(), context.clone());
            let task = async move { cleanup::delete_object(&context, &mirror).await };
            tokio::spawn(async move { stop.run_until_cancelled(task).await });
        }
    }
}

fn put(context: &StaticPodContext, key: &ObjectKey, now: Option<&Arc<Pod>>, next: Option<Arc<Pod>>) {
    let version = |pod: &Pod| (pod.metadata.uid.clone(), pod.metadata.resource_version.clone());
    match next {
        Some(next) if now.is_none_or(|now| version(now) != version(&next)) => context.statics.feed.put(next),
        Some(_) => {}
        None if now.is_some() => context.statics.feed.remove(key),
        None => {}
    }
}

/// Whether nothing on this machine is left of others of that name.
fn is_free(context: &StaticPodContext, key: &ObjectKey, uid: &str) -> bool {
    let is_other = |pod: &runtime::PodStatus| {
        pod.spec.name == key.name && pod.spec.namespace == key.namespace && pod.spec.id.as_str() != uid
    };
    !context.workers.has_named(key) && !context.runtime.list_pods().iter().any(is_other)
}
