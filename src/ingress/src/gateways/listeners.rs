//! Validates a Gateway's listeners, and resolves their ports and certificates.

use std::collections::BTreeMap;

use objects::gateway::{GROUP, Gateway, Listener, RouteKind};

use super::super::compile::CompileInputs;
use super::super::hosts::listener_port;
use super::super::table_entries::TableEntries;
use super::addresses::GatewayBinding;
use super::conflicts::AcceptedListeners;
use super::frontend_validation::ClientValidation;
use super::gateway_spec::Refusal;
use super::listener_ports::ListenerPorts;
use super::{
    Gateways, HOST_TAKEN, HOST_TAKEN_MESSAGE, ListenerOwner, ResolvedListener, UNAVAILABLE, gateway_spec,
    listener_ports,
};

impl Gateways {
    /// Resolves the listeners of `owners`, and returns them in that order. A port goes to the namespace that used it
    /// first, and then to the first listener.
    pub(super) fn resolve_listeners<'a>(
        &self,
        owners: &[ListenerOwner<'a>],
        inputs: &CompileInputs<'_>,
        pieces: &mut TableEntries,
    ) -> (Vec<ResolvedListener<'a>>, ListenerPorts) {
        let all = owners.iter().flat_map(|owner| owner.gateway.spec.listeners.iter().map(|one| (*owner, one)));
        let mut all: Vec<_> = all.enumerate().collect();
        all.sort_by_cached_key(|(_, (owner, listener))| {
            inputs.hosts.later_position(&owner.root.metadata, &listener_port(listener)?)
        });
        let (mut ports, mut accepted) = (ListenerPorts::default(), AcceptedListeners::default());
        let mut resolved = BTreeMap::new();
        for (index, (owner, listener)) in all {
            resolved.insert(index, self.resolve_listener(owner, listener, inputs, pieces, (&mut ports, &mut accepted)));
        }
        (resolved.into_values().collect(), ports)
    }

    /// Resolves a listener and its certificates.
    fn resolve_listener<'a>(
        &self,
        whose: ListenerOwner<'a>,
        listener: &'a Listener,
        inputs: &CompileInputs<'_>,
        pieces: &mut TableEntries,
        (entrances, claims): (&mut ListenerPorts, &mut AcceptedListeners),
    ) -> ResolvedListener<'a> {
        let ListenerOwner { kind, gateway, root, at, binding } = whose;
        let mode = listener.tls.as_ref().and_then(|tls| tls.mode.as_deref());
        let passes = listener.protocol == "TLS" && mode == Some("Passthrough");
        let terminates_tls = matches!(listener.protocol.as_str(), "HTTPS" | "TLS") && !passes;
        let refused = self.validate_listener(gateway, listener, terminates_tls, inputs);
        let refused = refused.or_else(|| claims.refusal(at, listener));
        let is_asking = terminates_tls && refused.is_none();
        let requested = if is_asking {
            self.client_validation((root, gateway), listener, inputs, pieces)
        } else {
            ClientValidation::default()
        };
        let refused = refused.or(requested.refused).or_else(|| self.open(gateway, binding, listener, entrances));
        if refused.is_none() {
            claims.record(at, listener);
        }
        let served = kinds(&listener.protocol);
        let wanted = listener.allowed_routes.as_ref().map(|allowed| allowed.kinds.as_slice()).unwrap_or_default();
        let is_served = |one: &RouteKind| {
            one.group.as_deref().is_none_or(|group| group == GROUP) && served.contains(&one.kind.as_str())
        };
        let is_wanted = |kind: &str| wanted.is_empty() || wanted.iter().any(|one| is_served(one) && one.kind == kind);
        let own = served.iter().copied().filter(|kind| is_wanted(kind)).collect();
        let mut unresolved = None;
        if !served.is_empty() && !wanted.iter().all(is_served) {
            unresolved = Some(("InvalidRouteKinds", format!("this listener supports only {}", served.join(" and "))));
        }
        unresolved = unresolved.or(requested.unresolved);
        if terminates_tls && refused.is_none() {
            let bad = self.certificates((kind, gateway), listener, inputs, pieces);
            unresolved = unresolved.or(bad);
        }
        let (clients, is_insecure) = (requested.name, requested.is_open && refused.is_none());
        ResolvedListener {
            kind,
            gateway,
            root,
            binding,
            listener,
            terminates_tls,
            clients,
            is_insecure,
            refused,
            unresolved,
            kinds: own,
        }
    }

    /// Why the listener is rejected, regardless of its port.
    fn validate_listener(
        &self,
        gateway: &Gateway,
        listener: &Listener,
        terminates_tls: bool,
        inputs: &CompileInputs<'_>,
    ) -> Option<Refusal> {
        let home = gateway.metadata.namespace.as_deref().unwrap_or_default();
        let host = listener.hostname.as_deref().map(str::to_ascii_lowercase);
        if host.is_some_and(|host| inputs.hosts.conflicting_owner(&host, &[home]).is_some()) {
            return Some((HOST_TAKEN, HOST_TAKEN_MESSAGE));
        }
        if kinds(&listener.protocol).is_empty() {
            return Some(("UnsupportedProtocol", "the supported protocols are HTTP, HTTPS, TLS, TCP and UDP"));
        }
        let of_tls = || gateway_spec::tls_refusal(gateway, listener).filter(|_| terminates_tls);
        gateway_spec::refusal(gateway).or_else(of_tls)
    }

    /// Reserves the listener's port, or returns why it is unavailable.
    pub(super) fn open(
        &self,
        gateway: &Gateway,
        seat: &GatewayBinding,
        listener: &Listener,
        ports: &mut ListenerPorts,
    ) -> Option<Refusal> {
        let name = Some(&gateway.spec.gateway_class_name);
        let class = self.own_classes().find(|class| class.metadata.name.as_ref() == name);
        let allowed = class.map_or("", |class| listener_ports::allowed(class));
        let wanted = (listener.port, listener.protocol.as_str());
        let opened = ports.open(&self.own_ports, allowed, wanted, seat.addresses.as_ref());
        opened.err().map(|why| (UNAVAILABLE, why))
    }
}

/// The route kinds that a protocol supports.
pub(super) fn kinds(protocol: &str) -> &'static [&'static str] {
    match protocol {
        "HTTP" | "HTTPS" => &["HTTPRoute", "GRPCRoute"],
        "TLS" => &["TLSRoute"],
        "TCP" => &["TCPRoute"],
        "UDP" => &["UDPRoute"],
        _ => &[],
    }
}
