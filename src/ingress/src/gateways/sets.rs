//! Listeners that others add to a Gateway by ListenerSets, where it lets them. A set is looked at as if it were a Gateway itself: in its
//! own namespace, but with the addresses of the one that it belongs to, and what that asks of clients.

use std::collections::HashMap;
use std::sync::Arc;

use objects::gateway::{GROUP, Gateway, GatewaySpec, ListenerSet, Reference};
use serde_json::{Value, json};

use super::attach::Entered;
use super::seats::Seat;
use super::{Finding, Gateways, Scene, age, condition, gateway_status, names};

pub(crate) struct Set<'a> {
    pub(crate) gateway: Gateway,
    /// The one that it belongs to, and its place among those that are rk's.
    pub(super) root: &'a Gateway,
    pub(super) at: usize,
    pub(crate) is_allowed: bool,
}

fn is_gateway(to: &Reference) -> bool {
    to.kind.as_deref().is_none_or(|kind| kind == "Gateway") && to.group.as_deref().is_none_or(|group| group == GROUP)
}

impl Gateways {
    /// Those of the Gateways that are rk's, the oldest first.
    pub(crate) fn sets<'a>(&self, own: &[&'a Arc<Gateway>]) -> Vec<Set<'a>> {
        let mut sets: Vec<&Arc<ListenerSet>> = self.listener_sets.iter().collect();
        sets.retain(|set| set.metadata.deletion_timestamp.is_none() && is_gateway(&set.spec.parent_ref));
        sets.sort_by_cached_key(|set| age(&set.metadata));
        let place = |(at, gateway): (usize, &&'a Arc<Gateway>)| (names(&gateway.metadata), at);
        let places: HashMap<(String, String), usize> = own.iter().enumerate().map(place).collect();
        let made = sets.into_iter().filter_map(|set| {
            let (to, home) = (&set.spec.parent_ref, set.metadata.namespace.as_deref());
            let namespace = to.namespace.as_deref().or(home);
            let at = *places.get(&(namespace?.to_owned(), to.name.clone()))?;
            let root: &'a Gateway = own[at];
            let allowed = root.spec.allowed_listeners.namespaces.as_ref();
            let is_allowed = self.welcomes(allowed, "None", namespace, home);
            let spec = GatewaySpec { listeners: set.spec.listeners.clone(), ..root.spec.clone() };
            let gateway = Gateway { metadata: set.metadata.clone(), spec, status: Value::Null };
            Some(Set { gateway, root, at, is_allowed })
        });
        made.collect()
    }
}

/// What the status of a set says, which is served at its Gateway's seat.
pub(super) fn told(set: &Set<'_>, seat: &Seat, scene: &Scene<'_>, entered: &Entered) -> Finding {
    if !set.is_allowed {
        return refused(set);
    }
    let finding = gateway_status(("ListenerSet", &set.gateway), seat, scene, entered);
    Finding { kind: "ListenerSet", addresses: Vec::new(), ..finding }
}

fn refused(set: &Set<'_>) -> Finding {
    let meta = &set.gateway.metadata;
    let message = "allowedListeners of the Gateway does not let listeners of this namespace in";
    let conditions = [
        condition("Accepted", false, "NotAllowed", message, meta),
        condition("Programmed", false, "NotAllowed", message, meta),
    ];
    Finding::new("ListenerSet", meta, json!({"conditions": conditions}))
}
