//! ListenerSets, which add listeners to a Gateway that allows it. A set is treated as a Gateway in its own namespace,
//! with the addresses and client validation of its parent.

use std::collections::HashMap;
use std::sync::Arc;

use objects::gateway::{GROUP, Gateway, GatewaySpec, ListenerSet, Reference};
use serde_json::{Value, json};

use super::addresses::GatewayBinding;
use super::attach::Attachments;
use super::{Gateways, ListenerIndex, StatusUpdate, age, condition, gateway_status, names};

pub(crate) struct ListenerSetView<'a> {
    pub(crate) gateway: Gateway,
    /// The parent Gateway, and its index among rk's Gateways.
    pub(crate) root: &'a Gateway,
    pub(super) at: usize,
    pub(crate) is_allowed: bool,
}

fn is_gateway(to: &Reference) -> bool {
    to.kind.as_deref().is_none_or(|kind| kind == "Gateway") && to.group.as_deref().is_none_or(|group| group == GROUP)
}

impl Gateways {
    /// The ListenerSets of rk's Gateways, oldest first.
    pub(crate) fn sets<'a>(&self, own: &[&'a Arc<Gateway>]) -> Vec<ListenerSetView<'a>> {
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
            let is_allowed = self.allows_namespace(allowed, "None", namespace, home);
            let spec = GatewaySpec { listeners: set.spec.listeners.clone(), ..root.spec.clone() };
            let gateway = Gateway { metadata: set.metadata.clone(), spec, status: Value::Null };
            Some(ListenerSetView { gateway, root, at, is_allowed })
        });
        made.collect()
    }
}

/// The status of a ListenerSet, which is served on its Gateway's addresses.
pub(super) fn listener_set_status(
    set: &ListenerSetView<'_>,
    seat: &GatewayBinding,
    scene: &ListenerIndex<'_>,
    entered: &Attachments,
) -> StatusUpdate {
    if !set.is_allowed {
        return refused(set);
    }
    let finding = gateway_status(("ListenerSet", &set.gateway), seat, scene, entered);
    StatusUpdate { kind: "ListenerSet", addresses: Vec::new(), ..finding }
}

fn refused(set: &ListenerSetView<'_>) -> StatusUpdate {
    let meta = &set.gateway.metadata;
    let message = "the Gateway's allowedListeners does not allow ListenerSets from this namespace";
    let conditions = [
        condition("Accepted", false, "NotAllowed", message, meta),
        condition("Programmed", false, "NotAllowed", message, meta),
    ];
    StatusUpdate::new("ListenerSet", meta, json!({"conditions": conditions}))
}

#[cfg(test)]
mod tests {
    use crate::gateways::tests::*;

    #[test]
    fn listener_sets_attach_where_the_gateway_allows() {
        let mut world = world(http("Same"), json!({"rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}));
        let (to, mut listener) = (json!({"name": "main", "namespace": "infra"}), http("Same"));
        listener["hostname"] = json!("more.example");
        let spec = json!({"parentRef": to, "listeners": [listener]});
        world.listener_sets.push(object(json!({"metadata": {"namespace": "shop", "name": "more"}, "spec": spec})));
        let mut route = HTTPRoute::clone(&world.routes[0]);
        route.spec.parent_refs = vec![serde_json::from_value(json!({"kind": "ListenerSet", "name": "more"})).unwrap()];
        world.routes = vec![Arc::new(route)];
        let of_set = |findings: &[StatusUpdate]| {
            let set = findings.iter().find(|finding| finding.kind == "ListenerSet").unwrap();
            set.status["conditions"][0]["reason"].as_str().unwrap().to_owned()
        };
        let (routes, findings) = compiled(&world);
        assert_eq!((routes.len(), of_set(&findings).as_str()), (0, "NotAllowed"));
        let mut gateway = Gateway::clone(&world.gateways[0]);
        gateway.spec.allowed_listeners = serde_json::from_value(json!({"namespaces": {"from": "All"}})).unwrap();
        world.gateways = vec![Arc::new(gateway)];
        let (routes, findings) = compiled(&world);
        assert_eq!((routes[0].conditions.gateway.as_deref(), of_set(&findings).as_str()), (Some("shop"), "Accepted"));
        assert_eq!(reasons(&findings), ["Accepted", "ResolvedRefs"]);
        let gateway = findings.iter().find(|finding| finding.kind == "Gateway").unwrap();
        assert_eq!(gateway.status["attachedListenerSets"], 1);
        assert_eq!(gateway.status["listeners"].as_array().unwrap().len(), 1, "the set has its own status");
    }

    #[test]
    fn earlier_listeners_win_over_a_listener_set() {
        let mut world = world(http("All"), json!({"rules": [{}]}));
        let listener = |name: &str, protocol: &str, host: &str| json!({"name": name, "port": 80, "protocol": protocol, "hostname": host});
        let mut gateway = Gateway::clone(&world.gateways[0]);
        gateway.spec.listeners = vec![serde_json::from_value(listener("own", "HTTP", "a.example")).unwrap()];
        gateway.spec.allowed_listeners = serde_json::from_value(json!({"namespaces": {"from": "Same"}})).unwrap();
        world.gateways = vec![Arc::new(gateway)];
        let mut add = |name: &str, listeners: Value| {
            let metadata = json!({"namespace": "infra", "name": name});
            let spec = json!({"parentRef": {"name": "main"}, "listeners": listeners});
            world.listener_sets.push(object(json!({"metadata": metadata, "spec": spec})));
        };
        add("1", json!([listener("same", "HTTP", "A.example"), listener("free", "HTTP", "b.example")]));
        add("2", json!([listener("same", "HTTP", "b.example")]));
        add("3", json!([listener("bare", "TCP", "")]));
        let secure = json!({"certificateRefs": [{"name": "gone"}]});
        add("4", json!([{"name": "tls", "port": 443, "protocol": "HTTPS", "hostname": "c.example", "tls": secure}]));
        let (_, findings) = compiled(&world);
        let read = |conditions: &Value| -> Vec<String> {
            conditions.as_array().unwrap().iter().map(|one| one["reason"].as_str().unwrap().to_owned()).collect()
        };
        let told: Vec<_> = findings.iter().filter(|finding| finding.kind == "ListenerSet").collect();
        let whole: Vec<_> = told.iter().map(|set| read(&set.status["conditions"])[..2].join(" ")).collect();
        assert_eq!(whole[0], "ListenersNotValid Programmed", "one of two is served");
        assert_eq!(whole[1..], ["ListenersNotValid ListenersNotValid"; 3]);
        let first = |set: &StatusUpdate| read(&set.status["listeners"][0]["conditions"]).join(" ");
        assert_eq!(first(told[0]), "HostnameConflict HostnameConflict ResolvedRefs HostnameConflict");
        assert_eq!(first(told[1]), first(told[0]));
        assert_eq!(first(told[2]), "ProtocolConflict ProtocolConflict ResolvedRefs ProtocolConflict");
        assert_eq!(first(told[3]), "Accepted NoConflicts InvalidCertificateRef Invalid");
        let gateway = findings.iter().find(|finding| finding.kind == "Gateway").unwrap();
        assert_eq!(gateway.status["attachedListenerSets"], 1, "sets without a listener that is served do not count");
    }

    #[test]
    fn listener_set_cas_are_charged_to_its_namespace() {
        let mut world = world(http("All"), json!({"rules": [{}]}));
        let validation = json!({"caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "ca"}]});
        let gateway = &mut Arc::make_mut(&mut world.gateways[0]).spec;
        gateway.tls = json!({"frontend": {"default": {"validation": validation}}});
        gateway.allowed_listeners = serde_json::from_value(json!({"namespaces": {"from": "All"}})).unwrap();
        let tls = json!({"certificateRefs": [{"name": "gone"}]});
        let listener =
            json!({"name": "https", "port": 443, "protocol": "HTTPS", "hostname": "more.example", "tls": tls});
        let spec = json!({"parentRef": {"name": "main", "namespace": "infra"}, "listeners": [listener]});
        world.listener_sets.push(object(json!({"metadata": {"namespace": "shop", "name": "more"}, "spec": spec})));
        let has_client_auth = |spent: &str| {
            let budgets = Budgets::default();
            budgets.for_namespace(spent).spend(usize::MAX);
            compile_with_budgets(budgets, &world, &[]).0.values().any(|piece| matches!(piece, TableEntry::Clients(_)))
        };
        assert_eq!((has_client_auth("infra"), has_client_auth("shop")), (true, false));
    }
}
