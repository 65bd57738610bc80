//! The DaemonSet controller: runs one pod on every eligible node and updates the pods node by node.

mod daemon_pod;
mod plan;
mod summary;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use client::informer::Observed;
use client::retry::optional;
use client::{Change, EventRecorder, EventType, Index, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, PostParams};
use objects::pods::CachedPod;

use self::summary::NodeSummary;
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::expectations::Expectations;
use crate::failure_backoff::FailureBackoff;
use crate::incremental::Incremental;
use crate::runner::{Next, Reconcile};
use crate::urgency::{self, Urgency};
use crate::{controller_ref, pod_control, pods, revisions};

/// Daemon pods by `owner UID/node` and by [`revision_value`].
const DAEMON_PODS: Index<CachedPod> = Index {
    name: "daemon pods",
    values: |pod| {
        let owner = controller_ref::controller_of(&pod.metadata).filter(|owner| owner.kind == "DaemonSet");
        let Some(owner) = owner else { return Vec::new() };
        let node = daemon_pod::node_of(pod).map(|node| format!("{}/{node}", owner.uid));
        let hash = pods::label(pod, revisions::HASH).map(|hash| revision_value(&pod.metadata, &owner.uid, hash));
        node.into_iter().chain(hash).collect()
    },
};

/// Includes the namespace, because a pod in any namespace can name the DaemonSet as its owner.
fn revision_value(meta: &ObjectMeta, owner_uid: &str, hash: &str) -> String {
    format!("{}#{owner_uid}#{hash}", meta.namespace.as_deref().unwrap_or_default())
}

struct Controller {
    context: Context,
    sets: Informer<DaemonSet>,
    pods: Informer<CachedPod>,
    nodes: Informer<Node>,
    revisions: Informer<ControllerRevision>,
    expectations: Expectations,
    history: Expectations,
    status_writes: Expectations,
    failure_backoff: FailureBackoff,
    summaries: Incremental<NodeSummary>,
    events: EventRecorder,
}

pub(crate) fn start(context: &Context) {
    let (sets, pods) = (context.informers.of::<DaemonSet>(), context.informers.of::<CachedPod>());
    let (nodes, revisions) = (context.informers.of::<Node>(), context.informers.of::<ControllerRevision>());
    let queue = context.queue("daemonset");
    context.feed_own_batched(&sets, &queue);
    let summaries: Incremental<NodeSummary> = Incremental::new();
    let (owners, changed) = (sets.clone(), summaries.clone());
    context.on_pod_change(move |change| mark_pod(change, &owners, &changed));
    context.feed_pod_owners(&sets, &queue, urgency::of_owned_pod);
    context.feed(&revisions, &queue, controller_ref::controller_keys::<ControllerRevision, DaemonSet>);
    let (all, later, changed) = (sets.clone(), queue.clone(), summaries.clone());
    // One sync covers the nodes that join or change together.
    context.on_change(&nodes, move |change| {
        changed.mark_all(change.object().metadata.name.as_deref().unwrap_or_default());
        sets_concerned(change, &all).into_iter().for_each(|key| later.add_with(Urgency::Batched, key));
    });
    let ready = vec![synced(&sets), synced(&pods), synced(&nodes), synced(&revisions)];
    let events = context.recorder("daemonset-controller");
    let (expectations, history, failure_backoff) =
        (Expectations::default(), Expectations::default(), FailureBackoff::default());
    let controller = Controller {
        context: context.clone(),
        sets,
        pods,
        nodes,
        revisions,
        expectations,
        history,
        status_writes: Expectations::default(),
        failure_backoff,
        summaries,
        events,
    };
    context.run(queue, controller, ready);
}

/// Whether the DaemonSet controls the pod and need not release it.
fn owns(set: &DaemonSet, pod: &CachedPod) -> bool {
    pod.metadata.namespace == set.metadata.namespace
        && controller_ref::is_controlled_by(&pod.metadata, set.metadata.uid.as_deref().unwrap_or_default())
        && controller_ref::selects(&set.spec.selector, &pod.metadata)
}

/// Marks the pod's node as changed. Only a sync that reads all pods adopts or releases one.
fn mark_pod(change: &Change<CachedPod>, sets: &Informer<DaemonSet>, summaries: &Incremental<NodeSummary>) {
    for key in controller_ref::owner_keys(change, sets) {
        if !sets.get_key(&key).is_some_and(|set| owns(&set, change.object())) {
            summaries.forget(&key);
        }
        let states = [Some(change.object()), change.old()].into_iter().flatten();
        states.filter_map(|pod| daemon_pod::node_of(pod)).for_each(|node| summaries.mark(&key, node));
    }
}

/// The DaemonSets whose eligibility for the node changed.
fn sets_concerned(change: &Change<Node>, sets: &Informer<DaemonSet>) -> Vec<ObjectKey> {
    let differs = |set: &DaemonSet| {
        let placement = plan::PodPlacement::from_set(set);
        match change {
            Change::Added(node) => plan::fits(&placement, node).0,
            Change::Modified { old, new } => plan::fits(&placement, old) != plan::fits(&placement, new),
            Change::Deleted(_) => true,
        }
    };
    let quiet = change.old().is_some_and(|old| {
        let new = change.object();
        old.metadata.labels == new.metadata.labels && old.spec == new.spec
    });
    if quiet {
        return Vec::new();
    }
    sets.list().iter().filter(|set| differs(set)).map(|set| ObjectKey::of(&**set)).collect()
}

impl Controller {
    /// Adopts and returns the DaemonSet's pods or ControllerRevisions, including orphans of an earlier DaemonSet.
    async fn claimed<K>(&self, set: &DaemonSet, informer: &Informer<K>) -> Result<Vec<Arc<K>>, ReconcileError>
    where
        K: Observed<DynamicType = (), Scope = NamespaceResourceScope> + std::fmt::Debug,
    {
        let meta = &set.metadata;
        let namespace = meta.namespace.as_deref().unwrap_or_default();
        let uid = meta.uid.as_deref().unwrap_or_default();
        let selector = controller_ref::selector(&set.spec.selector)?;
        let candidates = controller_ref::candidates(informer, namespace, uid, &set.spec.selector)?;
        let claims = controller_ref::classify(candidates, &selector, uid, meta.deletion_timestamp.is_some());
        controller_ref::adopt_and_release(&self.context.api(namespace), &self.context.api(namespace), set, claims).await
    }

    /// The named nodes, and the DaemonSet's pods on them.
    fn read_nodes(&self, set: &DaemonSet, names: &BTreeSet<String>) -> (Vec<Arc<Node>>, Vec<Arc<CachedPod>>) {
        let uid = set.metadata.uid.as_deref().unwrap_or_default();
        let pods = names.iter().flat_map(|name| self.pods.by_index(&DAEMON_PODS, &format!("{uid}/{name}")));
        let nodes = names.iter().filter_map(|name| self.nodes.get("", name));
        (nodes.collect(), pods.filter(|pod| owns(set, pod)).collect())
    }

    /// Plans the nodes that need it, or all nodes if there is no summary. Also returns the pods that it has read.
    async fn plan_nodes(
        &self,
        key: &ObjectKey,
        set: &DaemonSet,
        hash: &str,
    ) -> Result<(plan::Plan, Vec<Arc<CachedPod>>), ReconcileError> {
        let known = self.summaries.begin(key).filter(|(summary, _)| summary.is_for(set, hash));
        let (mut summary, (nodes, owned)) = if let Some((mut summary, changed)) = known {
            let names = summary.take_nodes(set, changed);
            (summary, self.read_nodes(set, &names))
        } else {
            let owned = self.claimed(set, &self.pods).await?;
            // The index does not have an adopted pod yet, so the next sync must read all pods too.
            let is_adopted =
                |pod: &Arc<CachedPod>| self.pods.get_key(&ObjectKey::of(&**pod)).is_some_and(|p| !owns(set, &p));
            if owned.iter().any(is_adopted) {
                self.summaries.forget(key);
            }
            (NodeSummary::new(set, hash), (self.nodes.list(), owned))
        };
        let (omitted, now) = (summary.omitted(), Timestamp::now());
        let delay =
            |pod: &CachedPod| self.failure_backoff.delay(key, daemon_pod::node_of(pod).unwrap_or_default(), pod, now);
        let state = plan::DaemonSetState { set, nodes: &nodes, pods: &owned, omitted, hash, backoff: &delay, now };
        let plan = plan::plan(&state);
        summary.record(&state, &plan);
        self.summaries.commit(key, summary);
        Ok((plan, owned))
    }

    /// The hash of the current template. Creates its ControllerRevision if needed.
    async fn current_hash(
        &self,
        key: &ObjectKey,
        set: &DaemonSet,
        existing: &[Arc<ControllerRevision>],
    ) -> Result<String, ReconcileError> {
        let collision = set.status.as_ref().and_then(|s| s.collision_count);
        let history = revisions::current(set, &set.spec.template, collision, existing)?;
        if let Some(written) = revisions::store(&self.context, set, &history).await? {
            self.history.expect_write(key, &written);
        }
        Ok(revisions::hash(&history.current).to_owned())
    }

    async fn write_status(&self, set: &DaemonSet, status: DaemonSetStatus) -> Result<(), ReconcileError> {
        if set.status.as_ref() == Some(&status) {
            return Ok(());
        }
        let (key, object) = (ObjectKey::of(set), DaemonSet { status: Some(status), ..set.clone() });
        let api = self.context.api::<DaemonSet>(&key.namespace);
        let written = api.replace_status_meta(&key.name, &PostParams::default(), &object).await?;
        self.status_writes.expect_revision(&key, written.revision);
        Ok(())
    }

    async fn trim_history(
        &self,
        set: &DaemonSet,
        owned: &[Arc<CachedPod>],
        hash: &str,
        existing: &[Arc<ControllerRevision>],
    ) -> Result<(), ReconcileError> {
        let mut in_use: HashSet<&str> = owned.iter().filter_map(|pod| pods::label(pod, revisions::HASH)).collect();
        in_use.insert(hash);
        let uid = set.metadata.uid.as_deref().unwrap_or_default();
        let used = |revision: &ControllerRevision| {
            let hash = revisions::hash(revision);
            in_use.contains(hash)
                || self.pods.count_by_index(&DAEMON_PODS, &revision_value(&set.metadata, uid, hash)) > 0
        };
        let limit = set.spec.revision_history_limit;
        let api = self.context.api::<ControllerRevision>(set.metadata.namespace.as_deref().unwrap_or_default());
        for revision in revisions::surplus(existing, used, limit) {
            optional(api.delete(revisions::name(&revision), &DeleteParams::default()).await)?;
        }
        Ok(())
    }

    async fn apply_plan(
        &self,
        key: &ObjectKey,
        set: &DaemonSet,
        hash: &str,
        plan: &plan::Plan,
    ) -> Result<(), ReconcileError> {
        let api = self.context.api::<CachedPod>(&key.namespace);
        for pod in &plan.failed {
            let (name, node) = (pods::name(pod), pods::node_name(pod).unwrap_or_default());
            let failed = pods::is_failed(pod);
            let (word, reason, end) = match failed {
                true => ("failed", "FailedDaemonPod", "kill"),
                false => ("succeeded", "SucceededDaemonPod", "delete"),
            };
            let kind = if failed { EventType::Warning } else { EventType::Normal };
            let text = format!("Found {word} daemon pod {}/{name} on node {node}, will try to {end} it", key.namespace);
            self.events.event(set, kind, reason, text);
        }
        let mut refused = None;
        for pod in &plan.delete {
            if let Err(error) = pod_control::delete_own_pod(&api, (key, &self.expectations), pod).await {
                // Continue with the other nodes.
                refused = Some(error);
                continue;
            }
            let text = format!("Deleted pod: {}", pods::name(pod));
            self.events.event(set, EventType::Normal, "SuccessfulDelete", text);
        }
        let pod = |at: usize| daemon_pod::pod_for(set, &plan.create[at], hash);
        let observers = (&self.expectations, &self.events);
        let error = pod_control::slow_start_create(&api, set, observers, plan.create.len(), &pod).await.or(refused);
        error.map_or(Ok(()), |error| Err(error.into()))
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let is_current = self.status_writes.satisfied(&key, &self.sets);
        let Some(set) = self.sets.get_key(&key) else {
            self.status_writes.forget(&key);
            self.expectations.forget(&key);
            self.history.forget(&key);
            self.failure_backoff.forget(&key);
            self.summaries.forget(&key);
            return Ok(Next::Done);
        };
        if set.metadata.deletion_timestamp.is_some() {
            self.summaries.forget(&key);
            return Ok(Next::Done);
        }
        if !is_current
            || !self.history.satisfied(&key, &self.revisions)
            || !self.expectations.satisfied(&key, &self.pods)
        {
            return Ok(Next::StaleCache);
        }
        let history = self.claimed(&set, &self.revisions).await?;
        let hash = self.current_hash(&key, &set, &history).await?;
        let (plan, owned) = self.plan_nodes(&key, &set, &hash).await?;
        let done = self.apply_plan(&key, &set, &hash, &plan).await;
        self.write_status(&set, plan.status).await?;
        done?;
        self.trim_history(&set, &owned, &hash, &history).await?;
        Ok(Next::soonest([plan.requeue_after]))
    }
}

/// The DaemonSet controller against the fake API server.
#[cfg(test)]
mod tests {
    use client::Api;
    use client::Informers;
    use client::testing::{Failure, FakeApi};
    use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
    use k8s_openapi::api::core::v1::Node;
    use kube::api::{Patch, PatchParams};
    use objects::pods::CachedPod;
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::daemon_pod::node_of;
    use crate::context::Context;
    use crate::controller_ref::is_controlled_by;
    use crate::{Config, pods, revisions};

    fn put_node(fake: &FakeApi, name: &str) {
        let node: Node = serde_json::from_value(json!({"metadata": {"name": name}})).unwrap();
        fake.put(&node).unwrap();
    }

    fn started(fake: &FakeApi) {
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        super::start(&Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new()));
    }

    fn agent() -> DaemonSet {
        let set = json!({"metadata": {"name": "agent", "namespace": "ns"}, "spec": {"selector": {"matchLabels": {"d": "a"}},
        "template": {"metadata": {"labels": {"d": "a"}}, "spec": {"containers": [{"name": "c", "image": "v1"}]}}}});
        serde_json::from_value(set).unwrap()
    }

    #[tokio::test]
    async fn pods_follow_nodes_and_template() {
        let fake = FakeApi::new();
        started(&fake);
        put_node(&fake, "a");
        fake.put(&agent()).unwrap();
        fake.wait_for(|f| (f.list::<CachedPod>().len() == 1).then_some(())).await.expect("first node");
        put_node(&fake, "b");
        let pods = fake.wait_for(|f| Some(f.list::<CachedPod>()).filter(|p| p.len() == 2)).await.expect("second node");
        let mut nodes: Vec<_> = pods.iter().filter_map(node_of).collect();
        nodes.sort_unstable();
        assert_eq!(nodes, ["a", "b"]);
        let api: Api<DaemonSet> = Api::namespaced(fake.client(), "ns");
        let image = json!({"spec": {"template": {"spec": {"containers": [{"name": "c", "image": "v2"}]}}}});
        api.patch("agent", &PatchParams::default(), &Patch::Merge(&image)).await.unwrap();
        // No pod ever became ready, so none has to be kept: all are replaced.
        let renewed = |f: &FakeApi| {
            let newest = f
                .list::<ControllerRevision>()
                .into_iter()
                .max_by_key(|r| r.revision)
                .filter(|r| r.revision == Some(2))?;
            let pods = f.list::<CachedPod>();
            let new = |p: &CachedPod| pods::label(p, revisions::HASH) == Some(revisions::hash(&newest));
            (pods.len() == 2 && pods.iter().all(new)).then_some(())
        };
        fake.wait_for(renewed).await.expect("new template everywhere");
        let status = fake
            .wait_for(|f| f.get::<DaemonSet>("ns", "agent")?.status.filter(|s| s.updated_number_scheduled == Some(2)));
        assert_eq!(status.await.expect("status").desired_number_scheduled, 2);
    }

    #[tokio::test]
    async fn failed_pod_deletion_does_not_block_other_nodes() {
        let fake = FakeApi::new();
        let taints = json!([{"key": "ill", "effect": "NoExecute"}]);
        let ill = json!({"metadata": {"name": "a"}, "spec": {"taints": taints}});
        fake.put(&serde_json::from_value::<Node>(ill).unwrap()).unwrap();
        put_node(&fake, "b");
        let old = json!({"metadata": {"name": "old", "namespace": "ns", "labels": {"d": "a"}},
        "spec": {"nodeName": "a", "containers": [{"name": "c"}]}});
        fake.put(&serde_json::from_value::<CachedPod>(old).unwrap()).unwrap();
        fake.put(&agent()).unwrap();
        fake.fail_once("DELETE", "/pods/old", Failure::new(403, "Forbidden", "somebody wants to keep it"));
        started(&fake);
        let made = |f: &FakeApi| f.list::<CachedPod>().iter().any(|pod| node_of(pod) == Some("b")).then_some(());
        fake.wait_for(made).await.expect("a pod for the other node");
        let writes = fake.writes();
        let before = writes.iter().take_while(|write| *write != "POST /api/v1/namespaces/ns/pods");
        assert_eq!(before.filter(|write| write.starts_with("DELETE ")).count(), 1, "{writes:?}");
    }

    #[tokio::test]
    async fn recreated_set_adopts_orphaned_pods_and_revisions() {
        let fake = FakeApi::new();
        started(&fake);
        put_node(&fake, "a");
        fake.put(&agent()).unwrap();
        let mut pod = fake.wait_for(|f| f.list::<CachedPod>().pop()).await.expect("a pod");
        // The state after `kubectl delete --cascade=orphan`.
        fake.delete::<DaemonSet>("ns", "agent").unwrap();
        let mut revision = fake.list::<ControllerRevision>().pop().unwrap();
        (pod.metadata.owner_references, revision.metadata.owner_references) = (None, None);
        fake.put(&pod).unwrap();
        fake.put(&revision).unwrap();
        fake.put(&agent()).unwrap();
        let owned = |f: &FakeApi| {
            let uid = f.get::<DaemonSet>("ns", "agent")?.metadata.uid?;
            let (pods, revisions) = (f.list::<CachedPod>(), f.list::<ControllerRevision>());
            let mut all =
                pods.iter().map(|pod| &pod.metadata).chain(revisions.iter().map(|revision| &revision.metadata));
            all.all(|meta| is_controlled_by(meta, &uid)).then_some((pods.len(), revisions.len()))
        };
        assert_eq!(fake.wait_for(owned).await, Some((1, 1)));
    }

    #[test]
    fn a_pod_in_another_namespace_does_not_keep_a_revision() {
        let owner = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "d", "uid": "u", "controller": true});
        let pod = |namespace: &str| {
            let labels = json!({"controller-revision-hash": "h"});
            let meta = json!({"namespace": namespace, "labels": labels, "ownerReferences": [owner]});
            CachedPod { metadata: serde_json::from_value(meta).unwrap(), ..Default::default() }
        };
        let value = super::revision_value(&pod("own").metadata, "u", "h");
        assert_eq!(
            ["own", "other"].map(|name| (super::DAEMON_PODS.values)(&pod(name)).contains(&value)),
            [true, false]
        );
    }
}
