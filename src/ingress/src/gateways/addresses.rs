//! The addresses of Gateways, and their client certificates for backends. If there is a load balancer pool, each
//! Gateway gets its own address through a LoadBalancer Service that is created for it. Nodes redirect traffic for that
//! address to their proxy.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use objects::gateway::{Gateway, Reference};
use objects::load_balancers::{REASON_POOL_ADDRESS, all_published, served_by};
use proxy::internal::Route;
use proxy::{Certificate, Conditions, PathRule, Protocol};

use super::attach::proxy_host;
use super::listener_ports::dedicated_port;
use super::rules::Problem;
use super::{Gateways, ResolvedListener, gateway_spec, names};
use crate::compile::CompileInputs;
use crate::table_entries::{Addresses, TableEntries, TableEntry};

pub(super) struct GatewayBinding {
    /// The only addresses on which the Gateway answers. `None` means all node addresses.
    pub(super) addresses: Option<Vec<IpAddr>>,
    /// The addresses dedicated to this Gateway.
    pub(super) own: Vec<IpAddr>,
    /// The client certificate for backends, with its name.
    pub(super) identity: Option<(String, Certificate)>,
    /// Why the client certificate is missing.
    pub(super) problem: Option<Problem>,
}

/// The name of the Service that holds a Gateway's address, in the Gateway's namespace.
pub fn gateway_service_name(gateway: &Gateway) -> Option<String> {
    gateway.metadata.uid.as_ref().map(|uid| format!("gateway-{uid}"))
}

/// Returns the addresses that a Gateway requests.
pub fn requested_addresses(gateway: &Gateway) -> Vec<IpAddr> {
    gateway_spec::addresses(gateway).iter().filter_map(|ip| ip.parse().ok()).collect()
}

fn namespace_of(gateway: &Gateway) -> &str {
    gateway.metadata.namespace.as_deref().unwrap_or_default()
}

impl Gateways {
    /// The binding of each Gateway.
    pub(super) fn bindings(&self, gateways: &[&Arc<Gateway>], inputs: &CompileInputs<'_>) -> Vec<GatewayBinding> {
        let own = |gateway: &&Arc<Gateway>| {
            let service = gateway_service_name(gateway).filter(|_| self.pool);
            let service = service.and_then(|name| (inputs.service)(namespace_of(gateway), &name));
            let service = service.filter(|service| served_by(service) == Some(REASON_POOL_ADDRESS));
            service.map(|service| all_published(&service)).unwrap_or_default()
        };
        let own: Vec<Vec<IpAddr>> = gateways.iter().map(own).collect();
        let taken: BTreeSet<IpAddr> = own.iter().flatten().copied().collect();
        let seat = |(gateway, own): (&&Arc<Gateway>, Vec<IpAddr>)| {
            let mut requested = requested_addresses(gateway);
            requested.retain(|ip| own.contains(ip) || !taken.contains(ip));
            let is_anywhere = gateway_spec::addresses(gateway).is_empty();
            let addresses = if is_anywhere { self.pool.then(|| own.clone()) } else { Some(requested) };
            let (identity, problem) = match self.identity(gateway, inputs) {
                None => (None, None),
                Some(Ok(certificate)) => {
                    let name =
                        format!("{}/{}", namespace_of(gateway), gateway.metadata.name.as_deref().unwrap_or_default());
                    (Some((name, certificate)), None)
                }
                Some(Err(problem)) => (None, Some(problem)),
            };
            GatewayBinding { addresses, own, identity, problem }
        };
        gateways.iter().zip(own).map(seat).collect()
    }

    /// The client certificate that a Gateway presents to backends with a BackendTLSPolicy.
    fn identity(&self, gateway: &Gateway, inputs: &CompileInputs<'_>) -> Option<Result<Certificate, Problem>> {
        let to: Reference = gateway_spec::client_certificate(gateway)?;
        Some(self.certificate(("Gateway", namespace_of(gateway)), &to, "InvalidClientCertificateRef", inputs))
    }
}

/// Placeholder routes that claim the hosts of HTTPS listeners for the proxy, even without attached routes. On a port
/// shared with TLSRoutes, connections for other hosts are closed. No request matches the path of these routes.
pub(super) fn listener_placeholders(listeners: &[ResolvedListener<'_>], inputs: &CompileInputs<'_>) -> TableEntries {
    let route = |resolved: &ResolvedListener<'_>| {
        let (namespace, name) = names(&resolved.gateway.metadata);
        let conditions = Conditions {
            port: dedicated_port(resolved.listener.port),
            addresses: resolved.binding.addresses.clone(),
            secure: Some(true),
            gateway: Some(namespace.clone()),
            clients: resolved.clients.clone(),
            ..Conditions::default()
        };
        let host = resolved.listener.hostname.as_deref().filter(|host| !host.is_empty());
        let route = Route {
            owner: format!("{namespace}/{name}"),
            host: host.map(|host| proxy_host(&host.to_ascii_lowercase())),
            path: PathRule::Exact(String::new()),
            backend: String::new(),
            protocol: Protocol::default(),
            options: Arc::default(),
            canary: None,
            conditions,
            part: None,
        };
        inputs.budgets.try_reserve(&namespace, &route, 0).then_some(route)
    };
    let open = listeners.iter().filter(|resolved| resolved.refused.is_none() && resolved.listener.protocol == "HTTPS");
    let routes: Vec<Route> = open.filter_map(route).collect();
    if routes.is_empty() {
        TableEntries::new()
    } else {
        TableEntries::from([("listeners".to_owned(), TableEntry::Routes(routes))])
    }
}

/// The table entry that redirects traffic for Gateway addresses to the proxy.
pub(super) fn redirected_addresses(listeners: &[ResolvedListener<'_>]) -> TableEntries {
    let mut addresses = Addresses::new();
    for resolved in listeners.iter().filter(|resolved| resolved.refused.is_none()) {
        let seat = resolved.binding;
        for ip in seat.addresses.iter().flatten().filter(|ip| seat.own.contains(ip)) {
            let ports = addresses.entry(*ip).or_default();
            // UDP ports are derived from the tunnels.
            if resolved.listener.protocol != "UDP" {
                ports.extend(u16::try_from(resolved.listener.port));
            }
        }
    }
    if addresses.is_empty() {
        TableEntries::new()
    } else {
        TableEntries::from([("addresses".to_owned(), TableEntry::Addresses(addresses))])
    }
}
