//! Feeds the node network what NetworkPolicies and those of administrators say of this node's pods.
//!
//! ```text
//! policies, namespaces, pods of the cluster ─► model::World ─► compile::table ─► Net::set_policies, for each address family
//! ```
//!
//! Level-triggered, as the services are. A pod gets its network only after its policies were looked at ([`Covered`]), and `net`
//! has the rules in force before the pod's address. While there is no policy, nothing is watched but that.

pub mod compile;
pub mod decrees;
pub mod directory;
pub mod facts;
pub mod model;
pub mod told;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::{EventType, Informer, Informers, Observed, Subscription, chain};
use k8s_openapi::api::core::v1::{Namespace, Node as NodeObject, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use net::{Net, NetError, PolicyTable};
use tokio::sync::watch;

use self::compile::PolicyName;
use self::decrees::ClusterPolicy;
use self::directory::{Directory, Memory};
use self::facts::{NodeFacts, PodFacts};
use self::model::World;
use self::told::Told;
use crate::context::{Context, deref_to_base};
use crate::network::pace::Pace;
use crate::network::sleep;

const RETRY: Duration = Duration::from_millis(500);
const SLOWEST_RETRY: Duration = Duration::from_secs(30);
/// For a pod to wait until its policies are known.
const PATIENCE: Duration = Duration::from_secs(30);
const TOO_LARGE: &str = "its rules have more ports times peers than this node can take, or there are too many policies beside it, \
                         and they let nobody through: write ranges of ports, fewer and wider peers, and fewer policies";

/// The handles that NetworkPolicy enforcement needs.
pub(crate) struct PolicyContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) policies: Arc<Covered>,
}

deref_to_base!(PolicyContext);

/// The pods whose policies are in force, or will be with their address.
pub(crate) struct Covered(watch::Sender<Pods>);

enum Pods {
    None,
    /// By their UIDs.
    Some(BTreeSet<String>),
    /// There are no policies.
    All,
}

impl Default for Covered {
    fn default() -> Self {
        Self(watch::Sender::new(Pods::None))
    }
}

impl Covered {
    /// Whether the rules for the pods that run are in force.
    pub(crate) fn is_known(&self) -> bool {
        !matches!(*self.0.borrow(), Pods::None)
    }

    /// Waits until they are.
    pub(crate) async fn known(&self) {
        if self.0.subscribe().wait_for(|pods| !matches!(pods, Pods::None)).await.is_err() {
            std::future::pending().await
        }
    }

    /// Waits until the pod is among them; false when that takes too long.
    pub(crate) async fn includes(&self, uid: &str) -> bool {
        let mut pods = self.0.subscribe();
        let included = pods.wait_for(|pods| match pods {
            Pods::None => false,
            Pods::Some(uids) => uids.contains(uid),
            Pods::All => true,
        });
        matches!(tokio::time::timeout(PATIENCE, included).await, Ok(Ok(_)))
    }
}

/// Keeps the policies in force until the node stops; they stay so afterwards.
pub(crate) fn start(context: &Arc<PolicyContext>) {
    let (tasks, stop, context) = (&context.tasks, context.stop.clone(), Arc::clone(context));
    tasks.spawn(async move { stop.run_until_cancelled(run(&context)).await });
}

async fn run(context: &PolicyContext) {
    let policies: Informer<NetworkPolicy> = context.informers.of();
    let mut changes = policies.subscribe();
    policies.synced().await;
    context.pods.synced().await;
    let mut told = Told::follow(context);
    told.known().await;
    let mut around: Option<Around> = None;
    let mut set = Tables::default();
    let (mut backoff, mut pace) = (Backoff::new(RETRY, SLOWEST_RETRY), Pace::default());
    loop {
        let (list, decrees) = (policies.list(), told.look());
        if list.is_empty() && decrees.is_empty() {
            around = None;
        } else if around.is_none() {
            around = Some(Around::open(context).await);
        }
        let (wanted, covered) = match &mut around {
            Some(around) => around.look(context, &list, &decrees),
            None => (Tables::none(context), Pods::All),
        };
        let retry = match wanted.put(context, &mut set).await {
            Ok(()) => {
                backoff.reset();
                context.policies.0.send_replace(covered);
                None
            }
            Err(error) => {
                tracing::warn!(error = %chain(&error), "cannot enforce network policies; trying again");
                Some(backoff.next_delay())
            }
        };
        let change = async {
            tokio::select! {
                alive = written(&mut changes, &mut told) => alive,
                alive = moved(&mut around, context) => alive,
                () = sleep(retry) => true,
            }
        };
        if !pace.after(change).await {
            return;
        }
        drain(&mut changes);
    }
}

/// What the network has, or is to have. `None`: it was not told yet, or there is no such family.
#[derive(Default)]
struct Tables {
    first: Option<PolicyTable>,
    second: Option<PolicyTable<Ipv6Addr>>,
}

impl Tables {
    /// All pods are open.
    fn none(context: &PolicyContext) -> Self {
        let second = context.net.config().second.as_ref().map(|_| PolicyTable::default());
        Self { first: Some(PolicyTable::default()), second }
    }

    /// With the policies that are too large.
    fn of(context: &PolicyContext, world: &World, own: &[(&str, PodFacts)]) -> (Self, BTreeSet<PolicyName>) {
        let own = || own.iter().map(|(uid, pod)| (*uid, pod));
        let (first, mut too_large) = compile::table_within_budgets(world, own());
        let second = context.net.config().second.as_ref().map(|_| {
            let (second, too) = compile::table_within_budgets(world, own());
            too_large.extend(too);
            second
        });
        (Self { first: Some(first), second }, too_large)
    }

    /// Hands over what is another table than `set` has.
    async fn put(self, context: &PolicyContext, set: &mut Tables) -> Result<(), NetError> {
        if let Some(wanted) = self.first.filter(|wanted| set.first.as_ref() != Some(wanted)) {
            // Whatever comes of it, the former table is not to be relied on.
            set.first = None;
            context.net.set_policies(wanted.clone()).await?;
            tracing::debug!(pods = wanted.pods.len(), "network policies set");
            set.first = Some(wanted);
        }
        if let Some(wanted) = self.second.filter(|wanted| set.second.as_ref() != Some(wanted)) {
            set.second = None;
            context.net.set_policies6(wanted.clone()).await?;
            tracing::debug!(pods = wanted.pods.len(), "network policies for IPv6 set");
            set.second = Some(wanted);
        }
        Ok(())
    }
}

/// What policies are about, watched while there are any.
struct Around {
    namespaces: Informer<Namespace>,
    of_namespaces: Subscription<Namespace>,
    of_own: Subscription<Pod>,
    of_nodes: Subscription<NodeObject>,
    gateways: Vec<IpAddr>,
    /// `None`: no rule goes by them.
    nodes: Option<Vec<NodeFacts>>,
    directory: Directory,
    /// Policies that are too large, whose owners know.
    too_large: BTreeSet<PolicyName>,
    /// The namespaces are let go with it.
    _informers: Informers,
}

impl Around {
    async fn open(context: &PolicyContext) -> Around {
        let informers = context.informers.borrowed();
        let namespaces: Informer<Namespace> = informers.of();
        tokio::join!(namespaces.synced(), context.pods.synced(), context.node.synced());
        let memory = Memory::new(context.informers.kept().map(|kept| kept.keeper().clone()));
        let mut directory = Directory::open(context.client.clone(), memory, context.is_offline());
        directory.complete().await;
        Around {
            of_namespaces: namespaces.subscribe(),
            namespaces,
            of_own: context.pods.subscribe(),
            of_nodes: context.node.subscribe(),
            gateways: Vec::new(),
            nodes: None,
            directory,
            too_large: BTreeSet::new(),
            _informers: informers,
        }
    }

    /// The table for what there is now, and the pods that it was made for.
    fn look(
        &mut self,
        context: &PolicyContext,
        policies: &[Arc<NetworkPolicy>],
        decrees: &[ClusterPolicy],
    ) -> (Tables, Pods) {
        drain(&mut self.of_namespaces);
        drain(&mut self.of_own);
        drain(&mut self.of_nodes);
        self.gateways = gateways(context);
        self.nodes = decrees.iter().any(ClusterPolicy::names_nodes).then(|| nodes(context));
        let Some(mut pods) = self.directory.look() else { return (Tables::none(context), Pods::All) };
        let mut own = context.pods.list();
        own.retain(|pod| context.is_mine(pod));
        let uids: BTreeSet<String> = own.iter().filter_map(|pod| pod.metadata.uid.clone()).collect();
        let own: Vec<(&str, PodFacts)> =
            own.iter().filter_map(|pod| Some((pod.metadata.uid.as_deref()?, PodFacts::of(pod)?))).collect();
        if !self.directory.is_complete() {
            // Those of other nodes are let in once a server tells of them.
            pods = own.iter().map(|(_, pod)| Arc::new(pod.clone())).collect();
        }
        let namespaces = self.namespaces.list();
        let namespaces = namespaces.iter().map(|namespace| {
            let meta = &namespace.metadata;
            (meta.name.clone().unwrap_or_default(), meta.labels.clone().unwrap_or_default())
        });
        // Policies of namespaces that have no pod here cost this node nothing.
        let homes: BTreeSet<&str> = own.iter().map(|(_, pod)| pod.namespace.as_str()).collect();
        let is_here = |policy: &&Arc<NetworkPolicy>| homes.contains(policy.metadata.namespace.as_deref().unwrap_or(""));
        let here: Vec<Arc<NetworkPolicy>> = policies.iter().filter(is_here).cloned().collect();
        let dns = self.gateways.iter().map(|gateway| Arc::new(PodFacts::dns(*gateway)));
        let world = World::new(namespaces, pods.into_iter().chain(dns), &here);
        let world = world.ruled_by(decrees, self.nodes.as_deref().unwrap_or_default());
        let (tables, too_large) = Tables::of(context, &world, &own);
        self.tell(context, policies, decrees, too_large);
        (tables, Pods::Some(uids))
    }

    /// Tells the owners of policies that have become too large.
    fn tell(
        &mut self,
        context: &PolicyContext,
        policies: &[Arc<NetworkPolicy>],
        decrees: &[ClusterPolicy],
        too_large: BTreeSet<PolicyName>,
    ) {
        for (namespace, name) in too_large.difference(&self.too_large) {
            if namespace.is_empty() {
                let policy = decrees.iter().find(|policy| policy.title() == *name);
                let Some(policy) = policy.map(ClusterPolicy::reference) else { continue };
                context.events.event_for(policy, EventType::Warning, "PolicyTooLarge", TOO_LARGE);
                continue;
            }
            let is_it = |policy: &&Arc<NetworkPolicy>| {
                policy.metadata.namespace.as_ref() == Some(namespace) && policy.metadata.name.as_ref() == Some(name)
            };
            let Some(policy) = policies.iter().find(is_it) else { continue };
            context.events.event(&**policy, EventType::Warning, "PolicyTooLarge", TOO_LARGE);
        }
        self.too_large = too_large;
    }
}

/// Where the nodes answer pods' questions for names.
fn gateways(context: &PolicyContext) -> Vec<IpAddr> {
    let mut all: Vec<IpAddr> = context.node.list().iter().filter_map(|node| facts::name_server(node)).collect();
    all.extend(crate::network::dns::place(context, &context.net));
    all.sort_unstable();
    all.dedup();
    all
}

fn nodes(context: &PolicyContext) -> Vec<NodeFacts> {
    context.node.list().iter().map(|node| NodeFacts::of(node)).collect()
}

/// Waits for a change of the policies themselves.
async fn written(changes: &mut Subscription<NetworkPolicy>, told: &mut Told) -> bool {
    tokio::select! {
        alive = next(changes) => alive,
        () = told.changed() => true,
    }
}

/// Waits for a change of what policies are about; for ever while there are none.
async fn moved(around: &mut Option<Around>, context: &PolicyContext) -> bool {
    let Some(around) = around else { return std::future::pending().await };
    loop {
        tokio::select! {
            () = around.directory.changed() => return true,
            alive = next(&mut around.of_namespaces) => return alive,
            change = around.of_own.next() => match change {
                None => return false,
                Some(change) if context.is_mine(change.object()) => return true,
                Some(_) => {}
            },
            alive = next(&mut around.of_nodes) => {
                // Nodes change often, and their ranges and labels seldom.
                let others = around.nodes.as_ref().is_some_and(|known| nodes(context) != *known);
                if !alive || others || gateways(context) != around.gateways {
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
