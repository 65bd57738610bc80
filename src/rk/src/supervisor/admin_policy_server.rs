//! Streams the admin network policies to nodes. The leader also records Events about problems in them.
//!
//! Their kinds are CRDs, so each kind is watched only while it is served.

use super::pod_index_server::json_line;
use bytes::Bytes;
use client::{EventRecorder, EventType, Informer, Informers, Observed, Scope, Subscription};
use futures::{Stream, stream};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Client;
use node::network::policies::admin_policies::{ClusterPolicy, policy_warnings};
use node::network::policies::admin_policy_stream::AdminPolicyList;
use objects::network_policies::{AdminNetworkPolicy, BaselineAdminNetworkPolicy, ClusterNetworkPolicy, ClusterWide};
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Changes within this time are handled together.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(50);

/// All policies, and their serialized form for nodes.
struct PolicySnapshot {
    line: AdminPolicyList,
    text: Bytes,
}

/// `None` until the policies have been listed.
type SnapshotReceiver = watch::Receiver<Option<Arc<PolicySnapshot>>>;

#[derive(Clone)]
pub(crate) struct AdminPolicyServer {
    informers: Informers,
    threads: Handle,
    /// Whether rk enforces network policies.
    enforced: bool,
    snapshots: Arc<OnceLock<SnapshotReceiver>>,
}

impl AdminPolicyServer {
    pub(crate) fn new(informers: Informers, threads: Handle, enforced: bool) -> Self {
        Self { informers, threads, enforced, snapshots: Arc::default() }
    }

    /// The CRDs to install. None if another policy engine brings its own.
    pub(crate) fn definitions(&self) -> &'static str {
        if self.enforced { embedded::POLICY_DEFINITIONS } else { "" }
    }

    /// Subscribes to the policies. The first call starts the watch task.
    fn subscribe(&self) -> SnapshotReceiver {
        let begin = || {
            let (sender, receiver) = watch::channel(None);
            self.threads.spawn(run(self.informers.clone(), self.enforced, sender));
            receiver
        };
        self.snapshots.get_or_init(begin).clone()
    }

    /// A streaming response for a node that lasts as long as the connection.
    pub(crate) fn stream(&self) -> impl Stream<Item = Bytes> + Send + use<> {
        let mut snapshots = self.subscribe();
        snapshots.mark_changed();
        stream::unfold(snapshots, |mut snapshots| async move {
            loop {
                snapshots.changed().await.ok()?;
                let text = snapshots.borrow_and_update().as_ref().map(|known| known.text.clone());
                if let Some(text) = text {
                    return Some((text, snapshots));
                }
            }
        })
    }

    /// Records events until `stop`.
    pub(crate) async fn report(self, client: Client, stop: CancellationToken) {
        let events = EventRecorder::new(client, "network-policies", "");
        stop.run_until_cancelled(record_events(events, self.subscribe())).await;
    }
}

/// Records one Event for each new finding.
async fn record_events(events: EventRecorder, mut snapshots: SnapshotReceiver) {
    let mut before = BTreeSet::new();
    loop {
        let known = snapshots.borrow_and_update().clone();
        let mut now = BTreeSet::new();
        let policies = known.as_ref().map(|known| known.line.policies.as_slice()).unwrap_or_default();
        for (policy, reason, message) in policy_warnings(policies) {
            let finding = (policy.uid.clone(), message.clone());
            if !before.contains(&finding) {
                events.event_for(policy.reference(), EventType::Warning, reason, message);
            }
            now.insert(finding);
        }
        before = now;
        if snapshots.changed().await.is_err() {
            return;
        }
    }
}

async fn run(informers: Informers, enforced: bool, snapshots: watch::Sender<Option<Arc<PolicySnapshot>>>) {
    if !enforced {
        publish(&snapshots, Vec::new());
        snapshots.closed().await;
        return;
    }
    let wake = Arc::new(Notify::new());
    let mut newest: CrdWatch<ClusterNetworkPolicy> = CrdWatch::new(&informers, &wake);
    let mut admin: CrdWatch<AdminNetworkPolicy> = CrdWatch::new(&informers, &wake);
    let mut baseline: CrdWatch<BaselineAdminNetworkPolicy> = CrdWatch::new(&informers, &wake);
    loop {
        publish(&snapshots, [newest.list().await, admin.list().await, baseline.list().await].concat());
        tokio::select! {
            () = wake.notified() => {}
            () = snapshots.closed() => return,
        }
        tokio::time::sleep(DEBOUNCE_DELAY).await;
    }
}

fn publish(snapshots: &watch::Sender<Option<Arc<PolicySnapshot>>>, policies: Vec<ClusterPolicy>) {
    snapshots.send_if_modified(|known| {
        if known.as_ref().is_some_and(|known| known.line.policies == policies) {
            return false;
        }
        let line = AdminPolicyList { policies };
        let text = json_line(&line).into();
        *known = Some(Arc::new(PolicySnapshot { line, text }));
        true
    });
}

/// Watches one policy kind and its CRD.
struct CrdWatch<K: Observed> {
    informers: Informers,
    wake: Arc<Notify>,
    definition: Informer<CustomResourceDefinition>,
    changes: Subscription<CustomResourceDefinition>,
    objects: Option<ObjectWatch<K>>,
    _followed: AbortOnDropHandle<()>,
}

/// The informer of a kind, while it is served.
struct ObjectWatch<K: Observed> {
    informer: Informer<K>,
    _followed: AbortOnDropHandle<()>,
    /// Dropping this stops the informer.
    _informers: Informers,
}

impl<K: Observed<DynamicType = ()> + ClusterWide> CrdWatch<K> {
    fn new(informers: &Informers, wake: &Arc<Notify>) -> Self {
        let name = format!("metadata.name={}.{}", K::plural(&()), K::group(&()));
        let definition: Informer<CustomResourceDefinition> = informers.scoped(Scope::fields(name));
        Self {
            informers: informers.clone(),
            wake: wake.clone(),
            changes: definition.subscribe(),
            objects: None,
            _followed: definition.notify_on_change(wake),
            definition,
        }
    }

    /// Lists the policies once the informer has synced.
    async fn list(&mut self) -> Vec<ClusterPolicy> {
        self.definition.synced().await;
        loop {
            if !self.definition.list().iter().any(|definition| is_served(definition, &K::version(&()))) {
                self.objects = None;
                return Vec::new();
            }
            let objects = self.objects.get_or_insert_with(|| ObjectWatch::open(&self.informers, &self.wake));
            tokio::select! {
                () = objects.informer.synced() => {
                    return objects.informer.list().iter().map(|object| ClusterPolicy::from_object(&**object)).collect();
                }
                // The CRD may be deleted before the informer syncs.
                change = self.changes.next() => {
                    if change.is_none() {
                        // The server is shutting down.
                        std::future::pending::<()>().await;
                    }
                }
            }
        }
    }
}

impl<K: Observed<DynamicType = ()>> ObjectWatch<K> {
    fn open(informers: &Informers, wake: &Arc<Notify>) -> Self {
        let informers = informers.borrowed();
        let informer: Informer<K> = informers.of();
        Self { _followed: informer.notify_on_change(wake), informer, _informers: informers }
    }
}

fn is_served(definition: &CustomResourceDefinition, version: &str) -> bool {
    let conditions = definition.status.iter().filter_map(|status| status.conditions.as_ref()).flatten();
    let mut established = conditions.filter(|one| one.type_ == "Established" && one.status == "True");
    established.next().is_some() && definition.spec.versions.iter().any(|one| one.served && one.name == version)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn kind_is_served_once_established_in_the_right_version() {
        let definition = |served: &str, status: &str| -> CustomResourceDefinition {
            let names = json!({"kind": "ClusterNetworkPolicy", "plural": "clusternetworkpolicies"});
            let versions = json!([{"name": served, "served": true, "storage": true}]);
            let spec = json!({"group": "g", "scope": "Cluster", "names": names, "versions": versions});
            let conditions = json!([{"type": "Established", "status": status}]);
            let status = json!({"conditions": conditions});
            serde_json::from_value(json!({"metadata": {}, "spec": spec, "status": status})).unwrap()
        };
        let asked = [("v1alpha2", "True"), ("v1alpha2", "False"), ("v1", "True")];
        let served = asked.map(|(version, status)| is_served(&definition(version, status), "v1alpha2"));
        assert_eq!(served, [true, false, false]);
    }

    #[test]
    fn publishes_only_changes() {
        let (sender, mut snapshots) = watch::channel(None);
        publish(&sender, Vec::new());
        assert_eq!(snapshots.borrow_and_update().as_ref().unwrap().text, "{\"policies\":[]}\n");
        publish(&sender, Vec::new());
        assert!(!snapshots.has_changed().unwrap());
        publish(&sender, vec![ClusterPolicy { name: "walls".into(), ..ClusterPolicy::default() }]);
        let text = snapshots.borrow_and_update().as_ref().unwrap().text.clone();
        let line: AdminPolicyList = serde_json::from_slice(&text).unwrap();
        assert_eq!(line.policies[0].name, "walls");
    }
}
