//! Enforces NetworkPolicies and admin network policies for this node's pods, by passing compiled tables to the `net`
//! crate.
//!
//! ```text
//! policies, namespaces, cluster pods ─► model::PolicyModel ─► compile::table ─► Net::set_policies, per IP family
//! ```
//!
//! The loop is level-triggered, like the one for Services. A pod gets its network only after its policies have been
//! evaluated ([`PolicyCoverage`]), and `net` installs the rules before the pod's address. While no policy exists, only
//! policies are watched. Changes that cannot affect the tables, such as pods that no local rule selects, are ignored.
//! A change to a selected pod is applied to the previous model.

pub mod admin_policies;
pub mod admin_policy_stream;
pub mod compile;
pub mod model;
mod peer_filter;
pub mod peer_info;
pub mod pod_index;

pub use crate::compat::in_network_policies::*;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::{Change, EventType, Informer, Informers, Observed, Subscription, format_error};
use k8s_openapi::api::core::v1::{Namespace, Node as NodeObject, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use net::{Net, NetError, PolicyTable};
use tokio::sync::watch;

use self::admin_policies::ClusterPolicy;
use self::admin_policy_stream::AdminPolicyStream;
use self::compile::PolicyName;
use self::compile::capacity::Capacity;
use self::model::PolicyModel;
use self::peer_filter::PeerFilter;
use self::peer_info::{NodePeerInfo, PodPeerInfo};
use self::pod_index::{PodChange, PodIndex, PodIndexCache};
use crate::context::{Context, deref_to_base};
use crate::network::node_changes::NodeView;
use crate::network::rebuild_throttle::RebuildThrottle;
use crate::network::{node_changes, sleep};

const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// How long a pod waits for its policies to be evaluated.
const COVERAGE_TIMEOUT: Duration = Duration::from_secs(30);
const TOO_LARGE_MESSAGE: &str = "the policy exceeds this node's limits (too many ports, peers or policies), so the affected \
     rules allow no traffic: use port ranges, fewer and broader peers, and fewer policies";

/// The handles that NetworkPolicy enforcement needs.
pub(crate) struct PolicyContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) policies: Arc<PolicyCoverage>,
}

deref_to_base!(PolicyContext);

/// The pods whose policies are enforced, or will be as soon as they have an address.
pub(crate) struct PolicyCoverage(watch::Sender<CoveredPods>);

enum CoveredPods {
    None,
    /// The UIDs of the covered pods.
    Some(BTreeSet<String>),
    /// All pods are covered, because there are no policies.
    All,
}

impl Default for PolicyCoverage {
    fn default() -> Self {
        Self(watch::Sender::new(CoveredPods::None))
    }
}

impl PolicyCoverage {
    /// Whether the rules for the running pods are enforced.
    pub(crate) fn is_synced(&self) -> bool {
        !matches!(*self.0.borrow(), CoveredPods::None)
    }

    /// Waits until the rules for the running pods are enforced.
    pub(crate) async fn synced(&self) {
        if self.0.subscribe().wait_for(|pods| !matches!(pods, CoveredPods::None)).await.is_err() {
            std::future::pending().await
        }
    }

    /// Waits until the pod is covered. Returns false after a timeout.
    pub(crate) async fn wait_for_pod(&self, uid: &str) -> bool {
        let mut pods = self.0.subscribe();
        let included = pods.wait_for(|pods| match pods {
            CoveredPods::None => false,
            CoveredPods::Some(uids) => uids.contains(uid),
            CoveredPods::All => true,
        });
        matches!(tokio::time::timeout(COVERAGE_TIMEOUT, included).await, Ok(Ok(_)))
    }
}

/// Enforces the policies until the node stops. The rules stay in the kernel afterwards.
pub(crate) fn start(context: &Arc<PolicyContext>) {
    let (tasks, stop, context) = (&context.tasks, context.stop.clone(), Arc::clone(context));
    tasks.spawn(async move { stop.run_until_cancelled(run(&context)).await });
}

async fn run(context: &PolicyContext) {
    let policies: Informer<NetworkPolicy> = context.informers.of();
    let mut changes = policies.subscribe();
    policies.synced().await;
    context.pods.synced().await;
    let mut admin_stream = AdminPolicyStream::follow(context);
    admin_stream.synced().await;
    let mut inputs: Option<PolicyInputs> = None;
    let mut set = PolicyTables::default();
    let (mut backoff, mut pace) = (Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY), RebuildThrottle::default());
    loop {
        let (desired, covered) = if let Some(updated) = inputs.as_mut().and_then(|inputs| inputs.update_tables(context))
        {
            updated
        } else {
            drain(&mut changes);
            let (list, admin_policies) = (policies.list(), admin_stream.snapshot());
            if list.is_empty() && admin_policies.is_empty() {
                inputs = None;
            } else if inputs.is_none() {
                inputs = Some(PolicyInputs::open(context).await);
            }
            match &mut inputs {
                Some(inputs) => inputs.compute_tables(context, &list, &admin_policies),
                None => (PolicyTables::unrestricted(context), CoveredPods::All),
            }
        };
        let retry = match desired.apply(context, &mut set).await {
            Ok(()) => {
                backoff.reset();
                context.policies.0.send_replace(covered);
                None
            }
            Err(error) => {
                tracing::warn!(error = %format_error(&error), "cannot enforce network policies; retrying");
                Some(backoff.next_delay())
            }
        };
        let change = async {
            tokio::select! {
                alive = policies_changed(&mut changes, &mut admin_stream) => alive,
                alive = inputs_changed(&mut inputs, context) => alive,
                () = sleep(retry) => true,
            }
        };
        if !pace.after(change).await {
            return;
        }
    }
}

/// The applied or desired table of each IP family. `None`: not applied yet, or the cluster lacks that family.
#[derive(Default)]
struct PolicyTables {
    ipv4: Option<PolicyTable>,
    ipv6: Option<PolicyTable<Ipv6Addr>>,
}

impl PolicyTables {
    /// Tables that restrict no pod.
    fn unrestricted(context: &PolicyContext) -> Self {
        let ipv6 = context.net.config().second.as_ref().map(|_| PolicyTable::default());
        Self { ipv4: Some(PolicyTable::default()), ipv6 }
    }

    /// Compiles the tables, and also returns the policies that are too large.
    fn build(
        context: &PolicyContext,
        model: &PolicyModel,
        own: &[(String, PodPeerInfo)],
    ) -> (Self, BTreeSet<PolicyName>) {
        let own = || own.iter().map(|(uid, pod)| (uid.as_str(), pod));
        let (first, mut too_large) = compile::table_within_budgets(model, own());
        let ipv6 = context.net.config().second.as_ref().map(|_| {
            let (ipv6, too) = compile::table_within_budgets(model, own());
            too_large.extend(too);
            ipv6
        });
        (Self { ipv4: Some(first), ipv6 }, too_large)
    }

    /// Applies the tables that differ from those in `set`.
    async fn apply(self, context: &PolicyContext, set: &mut PolicyTables) -> Result<(), NetError> {
        if let Some(desired) = self.ipv4.filter(|desired| set.ipv4.as_ref() != Some(desired)) {
            // After a failure, the previous table cannot be relied on either.
            set.ipv4 = None;
            context.net.set_policies(desired.clone()).await?;
            tracing::debug!(pods = desired.pods.len(), "network policies set");
            set.ipv4 = Some(desired);
        }
        if let Some(desired) = self.ipv6.filter(|desired| set.ipv6.as_ref() != Some(desired)) {
            set.ipv6 = None;
            context.net.set_policies6(desired.clone()).await?;
            tracing::debug!(pods = desired.pods.len(), "network policies for IPv6 set");
            set.ipv6 = Some(desired);
        }
        Ok(())
    }
}

/// The objects that policies refer to. They are watched only while a policy exists.
struct PolicyInputs {
    namespaces: Informer<Namespace>,
    namespace_changes: Subscription<Namespace>,
    local_pod_changes: Subscription<Pod>,
    node_view: NodeView,
    gateways: BTreeSet<IpAddr>,
    proxies: BTreeSet<IpAddr>,
    /// `None` if no rule selects nodes.
    nodes: Option<Vec<NodePeerInfo>>,
    pod_index: PodIndex,
    /// `None` if every change needs a new model.
    retained: Option<RetainedModel>,
    /// The oversized policies that have already been reported.
    too_large: BTreeSet<PolicyName>,
    /// Dropping this stops the Namespace informer.
    _informers: Informers,
}

/// The inputs of the last compilation, with only the peers that the tables depend on.
struct RetainedModel {
    model: PolicyModel,
    filter: PeerFilter,
    /// This node's pods, by UID.
    own: Vec<(String, PodPeerInfo)>,
    covered: BTreeSet<String>,
    /// Whether peers have changed in `model` since the last compilation.
    has_new_peers: bool,
}

/// Changes are compared with the model and not with their old state: they are coalesced, so the model may have read a
/// state that is never delivered.
impl RetainedModel {
    /// Whether the model already has the namespace's labels.
    fn has_namespace_change(&self, change: &Change<Namespace>) -> bool {
        let Change::Modified { new, .. } = change else { return false };
        let known = new.metadata.name.as_ref().and_then(|name| self.model.namespaces.get(name));
        known.is_some_and(|labels| labels.iter().eq(new.metadata.labels.iter().flatten()))
    }

    /// Whether the model already has this version of a local pod. Most updates concern only its containers.
    fn has_local_pod_change(&self, change: &Change<Pod>) -> bool {
        let Change::Modified { new, .. } = change else { return false };
        let Some(uid) = new.metadata.uid.as_ref().filter(|uid| self.covered.contains(*uid)) else { return false };
        let known = self.own.iter().find(|(own, _)| own == uid).map(|(_, pod)| pod);
        known == PodPeerInfo::from_pod(new).as_ref()
    }
}

impl PolicyInputs {
    async fn open(context: &PolicyContext) -> PolicyInputs {
        let informers = context.informers.borrowed();
        let namespaces: Informer<Namespace> = informers.of();
        tokio::join!(namespaces.synced(), context.pods.synced(), context.node.synced());
        let cache = PodIndexCache::new(context.informers.offline_cache().map(|kept| kept.keeper().clone()));
        let mut pod_index = PodIndex::open(context.client.clone(), cache, context.is_offline());
        pod_index.synced().await;
        PolicyInputs {
            namespace_changes: namespaces.subscribe(),
            namespaces,
            local_pod_changes: context.pods.subscribe(),
            node_view: NodeView::new(&context.node),
            gateways: BTreeSet::new(),
            proxies: BTreeSet::new(),
            nodes: None,
            pod_index,
            retained: None,
            too_large: BTreeSet::new(),
            _informers: informers,
        }
    }

    /// Returns whether the changes need a compilation. `None` means that any peer may have changed.
    fn change_peers(&mut self, changes: Option<Vec<PodChange>>) -> bool {
        let (Some(retained), Some(changes)) = (&mut self.retained, changes) else {
            self.retained = None;
            return true;
        };
        retained.has_new_peers |= retained.filter.apply(&mut retained.model, changes);
        retained.has_new_peers
    }

    /// Like [`Self::change_peers`], for the DNS servers and Ingress proxies of the nodes.
    fn refresh_node_peers(&mut self, context: &PolicyContext, all_nodes: &[Arc<NodeObject>]) -> bool {
        let (gateways, proxies) = (gateways(context, all_nodes), proxies(context, all_nodes));
        let mut changes = peer_changes(&self.gateways, &gateways, PodPeerInfo::dns);
        changes.extend(peer_changes(&self.proxies, &proxies, PodPeerInfo::ingress_proxy));
        (self.gateways, self.proxies) = (gateways, proxies);
        !changes.is_empty() && self.change_peers(Some(changes))
    }

    /// Like [`Self::compute_tables`], after a change of peers only. Other changes stay queued for the next round.
    fn update_tables(&mut self, context: &PolicyContext) -> Option<(PolicyTables, CoveredPods)> {
        let retained = self.retained.as_mut().filter(|retained| retained.has_new_peers)?;
        retained.has_new_peers = false;
        let (tables, too_large) = PolicyTables::build(context, &retained.model, &retained.own);
        // Reporting a policy needs its object.
        (too_large == self.too_large).then(|| (tables, CoveredPods::Some(retained.covered.clone())))
    }

    /// The tables for the current state, and the pods that they cover.
    fn compute_tables(
        &mut self,
        context: &PolicyContext,
        policies: &[Arc<NetworkPolicy>],
        admin_policies: &[ClusterPolicy],
    ) -> (PolicyTables, CoveredPods) {
        drain(&mut self.namespace_changes);
        drain(&mut self.local_pod_changes);
        self.node_view.drain(&context.config.name);
        let all_nodes = self.node_view.list();
        self.retained = None;
        self.gateways = gateways(context, &all_nodes);
        self.proxies = proxies(context, &all_nodes);
        self.nodes = admin_policies.iter().any(ClusterPolicy::selects_nodes).then(|| nodes(&all_nodes));
        let Some(mut pods) = self.pod_index.snapshot() else {
            return (PolicyTables::unrestricted(context), CoveredPods::All);
        };
        let mut own = context.pods.list();
        own.retain(|pod| context.is_bound_here(pod));
        let uids: BTreeSet<String> = own.iter().filter_map(|pod| pod.metadata.uid.clone()).collect();
        let own: Vec<(String, PodPeerInfo)> =
            own.iter().filter_map(|pod| Some((pod.metadata.uid.clone()?, PodPeerInfo::from_pod(pod)?))).collect();
        if !self.pod_index.is_synced() {
            // Pods on other nodes are allowed once a server has listed them.
            pods = own.iter().map(|(_, pod)| Arc::new(pod.clone())).collect();
        }
        let namespaces = self.namespaces.list();
        let namespaces = namespaces.iter().map(|namespace| {
            let meta = &namespace.metadata;
            (meta.name.clone().unwrap_or_default(), meta.labels.clone().unwrap_or_default())
        });
        // Skip the policies of namespaces that have no pod on this node.
        let local_namespaces: BTreeSet<&str> = own.iter().map(|(_, pod)| pod.namespace.as_str()).collect();
        let is_here = |policy: &&Arc<NetworkPolicy>| {
            local_namespaces.contains(policy.metadata.namespace.as_deref().unwrap_or(""))
        };
        let here: Vec<Arc<NetworkPolicy>> = policies.iter().filter(is_here).cloned().collect();
        let dns = self.gateways.iter().map(|gateway| Arc::new(PodPeerInfo::dns(*gateway)));
        let proxies = self.proxies.iter().map(|address| Arc::new(PodPeerInfo::ingress_proxy(*address)));
        let peers = pods.into_iter().chain(dns).chain(proxies);
        let model = PolicyModel::new(namespaces, [], &here);
        let mut model = model.with_admin_policies(admin_policies, self.nodes.as_deref().unwrap_or_default());
        model.backend = context.net.policy_backend();
        model.capacity = Capacity::for_memory(context.usable_memory);
        let filter = PeerFilter::new(&model, own.iter().map(|(_, pod)| pod));
        if let Some(filter) = &filter {
            filter.apply(&mut model, peers.map(PodChange::Added));
        } else {
            peers.for_each(|pod| model.add_pod(pod));
        }
        let (tables, too_large) = PolicyTables::build(context, &model, &own);
        if let Some(filter) = filter.filter(|_| self.pod_index.is_synced()) {
            self.retained = Some(RetainedModel { model, filter, own, covered: uids.clone(), has_new_peers: false });
        }
        self.report_too_large(context, policies, admin_policies, too_large);
        (tables, CoveredPods::Some(uids))
    }

    /// Records an event for each policy that has become too large.
    fn report_too_large(
        &mut self,
        context: &PolicyContext,
        policies: &[Arc<NetworkPolicy>],
        admin_policies: &[ClusterPolicy],
        too_large: BTreeSet<PolicyName>,
    ) {
        for (namespace, name) in too_large.difference(&self.too_large) {
            if namespace.is_empty() {
                let policy = admin_policies.iter().find(|policy| policy.title() == *name);
                let Some(policy) = policy.map(ClusterPolicy::reference) else { continue };
                context.events.event_for(policy, EventType::Warning, "PolicyTooLarge", TOO_LARGE_MESSAGE);
                continue;
            }
            let is_it = |policy: &&Arc<NetworkPolicy>| {
                policy.metadata.namespace.as_ref() == Some(namespace) && policy.metadata.name.as_ref() == Some(name)
            };
            let Some(policy) = policies.iter().find(is_it) else { continue };
            context.events.event(&**policy, EventType::Warning, "PolicyTooLarge", TOO_LARGE_MESSAGE);
        }
        self.too_large = too_large;
    }
}

/// The changes from the peers at the addresses `old` to those at the addresses `new`.
fn peer_changes(
    old: &BTreeSet<IpAddr>,
    new: &BTreeSet<IpAddr>,
    peer: impl Fn(IpAddr) -> PodPeerInfo,
) -> Vec<PodChange> {
    let removed = old.difference(new).map(|ip| PodChange::Removed(Arc::new(peer(*ip))));
    removed.chain(new.difference(old).map(|ip| PodChange::Added(Arc::new(peer(*ip))))).collect()
}

/// The addresses of the nodes' DNS servers.
fn gateways(context: &PolicyContext, all_nodes: &[Arc<NodeObject>]) -> BTreeSet<IpAddr> {
    let mut all: BTreeSet<IpAddr> = all_nodes.iter().filter_map(|node| peer_info::name_server(node)).collect();
    all.extend(crate::network::dns::server_ip(context, &context.net));
    all
}

/// The addresses of the nodes' Ingress proxies. There are none with a CNI plugin, which may assign them to pods.
fn proxies(context: &PolicyContext, all_nodes: &[Arc<NodeObject>]) -> BTreeSet<IpAddr> {
    if context.net.config().stand.is_some() {
        return BTreeSet::new();
    }
    all_nodes.iter().flat_map(|node| peer_info::proxy_addresses(node)).collect()
}

fn nodes(all_nodes: &[Arc<NodeObject>]) -> Vec<NodePeerInfo> {
    all_nodes.iter().map(|node| NodePeerInfo::from_node(node)).collect()
}

/// Waits for a change to the policies.
async fn policies_changed(changes: &mut Subscription<NetworkPolicy>, admin_stream: &mut AdminPolicyStream) -> bool {
    tokio::select! {
        alive = next(changes) => alive,
        () = admin_stream.changed() => true,
    }
}

/// Waits for a change to the objects that policies refer to. Never resolves while there is no policy.
async fn inputs_changed(inputs: &mut Option<PolicyInputs>, context: &PolicyContext) -> bool {
    let Some(inputs) = inputs else { return std::future::pending().await };
    let affects_network = |change: &Change<NodeObject>| node_changes::affects_network(change, &context.config.name);
    loop {
        tokio::select! {
            changes = inputs.pod_index.changed() => {
                if inputs.change_peers(changes) {
                    return true;
                }
            }
            change = inputs.namespace_changes.next() => {
                let Some(change) = change else { return false };
                if !inputs.retained.as_ref().is_some_and(|retained| retained.has_namespace_change(&change)) {
                    return true;
                }
            }
            change = inputs.local_pod_changes.next() => {
                let Some(change) = change else { return false };
                let is_known = inputs.retained.as_ref().is_some_and(|retained| retained.has_local_pod_change(&change));
                if context.is_bound_here(change.object()) && !is_known {
                    return true;
                }
            }
            alive = inputs.node_view.next(affects_network) => {
                inputs.node_view.drain(&context.config.name);
                let all_nodes = inputs.node_view.list();
                let others = inputs.nodes.as_ref().is_some_and(|known| nodes(&all_nodes) != *known);
                if !alive || others || inputs.refresh_node_peers(context, &all_nodes) {
                    return alive;
                }
            }
        }
    }
}

async fn next<K: Observed>(changes: &mut Subscription<K>) -> bool {
    changes.next().await.is_some()
}

fn drain<K: Observed>(changes: &mut Subscription<K>) {
    while changes.try_next().is_some() {}
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_label_that_was_read_and_then_reverted_needs_a_new_model() {
        let meta = |value: &str| json!({"name": "a", "uid": "u", "labels": {"k": value}});
        let namespace = |value: &str| -> Arc<Namespace> {
            Arc::new(serde_json::from_value(json!({"metadata": meta(value)})).unwrap())
        };
        let pod = |value: &str| -> Arc<Pod> {
            Arc::new(serde_json::from_value(json!({"metadata": meta(value), "spec": {"containers": []}})).unwrap())
        };
        let labels = namespace("read").metadata.labels.clone().unwrap();
        let retained = RetainedModel {
            model: PolicyModel::new([("a".to_owned(), labels)], [], &[]),
            filter: PeerFilter::default(),
            own: vec![("u".to_owned(), PodPeerInfo::from_pod(&pod("read")).unwrap())],
            covered: ["u".to_owned()].into(),
            has_new_peers: false,
        };
        for (value, is_known) in [("read", true), ("reverted", false)] {
            let change = Change::Modified { old: namespace(value), new: namespace(value) };
            assert_eq!(retained.has_namespace_change(&change), is_known);
            assert_eq!(retained.has_local_pod_change(&Change::Modified { old: pod(value), new: pod(value) }), is_known);
        }
        assert!(!retained.has_namespace_change(&Change::Deleted(namespace("read"))));
        assert!(!retained.has_local_pod_change(&Change::Deleted(pod("read"))));
    }
}
