//! Tells nodes of administrators' network policies ([`node::network::policies::told`]), and, on the server that is elected, tells the
//! administrators what they should know of them.
//!
//! Their kinds are custom resources, which may come and go: each is watched while it is served.

use super::directory::text;
use apiserver::Body;
use bytes::Bytes;
use client::{EventRecorder, EventType, Informer, Informers, Observed, Scope, Subscription};
use futures::stream;
use http::Response;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Client;
use node::network::policies::decrees::{ClusterPolicy, findings};
use node::network::policies::told::Line;
use objects::network_policies::{AdminNetworkPolicy, BaselineAdminNetworkPolicy, ClusterNetworkPolicy, ClusterWide};
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Changes that come together are worked off together.
const GATHER: Duration = Duration::from_millis(50);

/// All policies, and the same as nodes are told.
struct Known {
    line: Line,
    text: Bytes,
}

/// `None`: it is not known yet which there are.
type Told = watch::Receiver<Option<Arc<Known>>>;

#[derive(Clone)]
pub(crate) struct NetworkPolicies {
    informers: Informers,
    threads: Handle,
    /// Whether policies are rk's to enforce.
    enforced: bool,
    told: Arc<OnceLock<Told>>,
}

impl NetworkPolicies {
    pub(crate) fn new(informers: Informers, threads: Handle, enforced: bool) -> Self {
        Self { informers, threads, enforced, told: Arc::default() }
    }

    /// The kinds that the API is to have: none where another program comes with its own.
    pub(crate) fn definitions(&self) -> &'static str {
        if self.enforced { embedded::POLICY_DEFINITIONS } else { "" }
    }

    /// What there is, as it changes. The first who asks begins the work.
    fn told(&self) -> Told {
        let begin = || {
            let (sender, receiver) = watch::channel(None);
            self.threads.spawn(run(self.informers.clone(), self.enforced, sender));
            receiver
        };
        self.told.get_or_init(begin).clone()
    }

    /// An answer for a node, which ends with the connection.
    pub(crate) fn answer(&self) -> Response<Body> {
        let mut told = self.told();
        told.mark_changed();
        Response::new(Body::stream(stream::unfold(told, |mut told| async move {
            loop {
                told.changed().await.ok()?;
                let text = told.borrow_and_update().as_ref().map(|known| known.text.clone());
                if let Some(text) = text {
                    return Some((Ok(text), told));
                }
            }
        })))
    }

    /// Records events until `stop`.
    pub(crate) async fn report(self, client: Client, stop: CancellationToken) {
        let events = EventRecorder::new(client, "network-policies", "");
        stop.run_until_cancelled(tell(events, self.told())).await;
    }
}

/// Tells administrators of each finding once, until it is gone.
async fn tell(events: EventRecorder, mut told: Told) {
    let mut before = BTreeSet::new();
    loop {
        let known = told.borrow_and_update().clone();
        let mut now = BTreeSet::new();
        let policies = known.as_ref().map(|known| known.line.policies.as_slice()).unwrap_or_default();
        for (policy, reason, message) in findings(policies) {
            let finding = (policy.uid.clone(), message.clone());
            if !before.contains(&finding) {
                events.event_for(policy.reference(), EventType::Warning, reason, message);
            }
            now.insert(finding);
        }
        before = now;
        if told.changed().await.is_err() {
            return;
        }
    }
}

async fn run(informers: Informers, enforced: bool, told: watch::Sender<Option<Arc<Known>>>) {
    if !enforced {
        say(&told, Vec::new());
        told.closed().await;
        return;
    }
    let wake = Arc::new(Notify::new());
    let mut newest: Kind<ClusterNetworkPolicy> = Kind::new(&informers, &wake);
    let mut admin: Kind<AdminNetworkPolicy> = Kind::new(&informers, &wake);
    let mut baseline: Kind<BaselineAdminNetworkPolicy> = Kind::new(&informers, &wake);
    loop {
        say(&told, [newest.list().await, admin.list().await, baseline.list().await].concat());
        tokio::select! {
            () = wake.notified() => {}
            () = told.closed() => return,
        }
        tokio::time::sleep(GATHER).await;
    }
}

fn say(told: &watch::Sender<Option<Arc<Known>>>, policies: Vec<ClusterPolicy>) {
    told.send_if_modified(|known| {
        if known.as_ref().is_some_and(|known| known.line.policies == policies) {
            return false;
        }
        let line = Line { policies };
        let text = text(&line).into();
        *known = Some(Arc::new(Known { line, text }));
        true
    });
}

/// One of the kinds.
struct Kind<K: Observed> {
    informers: Informers,
    wake: Arc<Notify>,
    definition: Informer<CustomResourceDefinition>,
    changes: Subscription<CustomResourceDefinition>,
    objects: Option<Objects<K>>,
    _followed: AbortOnDropHandle<()>,
}

/// Its objects, while it is served.
struct Objects<K: Observed> {
    informer: Informer<K>,
    _followed: AbortOnDropHandle<()>,
    /// The informer is let go with it.
    _informers: Informers,
}

impl<K: Observed<DynamicType = ()> + ClusterWide> Kind<K> {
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

    /// Waits until they are known.
    async fn list(&mut self) -> Vec<ClusterPolicy> {
        self.definition.synced().await;
        loop {
            if !self.definition.list().iter().any(|definition| is_served(definition, &K::version(&()))) {
                self.objects = None;
                return Vec::new();
            }
            let objects = self.objects.get_or_insert_with(|| Objects::open(&self.informers, &self.wake));
            tokio::select! {
                () = objects.informer.synced() => {
                    return objects.informer.list().iter().map(|object| ClusterPolicy::of(&**object)).collect();
                }
                // The kind may be gone before its objects were read.
                change = self.changes.next() => {
                    if change.is_none() {
                        // The server stops.
                        std::future::pending::<()>().await;
                    }
                }
            }
        }
    }
}

impl<K: Observed<DynamicType = ()>> Objects<K> {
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
    fn a_kind_is_served_once_it_is_established_in_the_version_that_is_read() {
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
    fn nodes_are_told_at_a_change_only() {
        let (sender, mut told) = watch::channel(None);
        say(&sender, Vec::new());
        assert_eq!(told.borrow_and_update().as_ref().unwrap().text, "{\"policies\":[]}\n");
        say(&sender, Vec::new());
        assert!(!told.has_changed().unwrap());
        say(&sender, vec![ClusterPolicy { name: "walls".into(), ..ClusterPolicy::default() }]);
        let text = told.borrow_and_update().as_ref().unwrap().text.clone();
        let line: Line = serde_json::from_slice(&text).unwrap();
        assert_eq!(line.policies[0].name, "walls");
    }
}
