//! A common view of all route kinds, for listener attachment and host ownership.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::gateway::{GRPCRouteRule, HTTPRouteRule, Reference, TLSRouteRule};
use serde_json::Value;

use super::Gateways;
use super::attach::proxy_host;
use crate::compile::age;
use crate::hosts::Hosts;

#[derive(Clone, Copy)]
pub(crate) enum RouteRules<'a> {
    Http(&'a [HTTPRouteRule]),
    Grpc(&'a [GRPCRouteRule]),
    Tls(&'a [TLSRouteRule]),
    Tcp(&'a [TLSRouteRule]),
    Udp(&'a [TLSRouteRule]),
}

impl RouteRules<'_> {
    pub(crate) fn count(&self) -> usize {
        match self {
            Self::Http(rules) => rules.len(),
            Self::Grpc(rules) => rules.len(),
            Self::Tls(rules) | Self::Tcp(rules) | Self::Udp(rules) => rules.len(),
        }
    }
}

/// A route of any kind.
#[derive(Clone, Copy)]
pub(crate) struct RouteView<'a> {
    pub(crate) meta: &'a ObjectMeta,
    pub(crate) parents: &'a [Reference],
    pub(crate) hosts: &'a [String],
    pub(crate) status: &'a Value,
    pub(crate) rules: RouteRules<'a>,
}

impl RouteView<'_> {
    pub(crate) fn kind(&self) -> &'static str {
        match self.rules {
            RouteRules::Http(_) => "HTTPRoute",
            RouteRules::Grpc(_) => "GRPCRoute",
            RouteRules::Tls(_) => "TLSRoute",
            RouteRules::Tcp(_) => "TCPRoute",
            RouteRules::Udp(_) => "UDPRoute",
        }
    }

    /// False for an HTTPRoute that only redirects.
    pub(crate) fn has_backends(&self) -> bool {
        let RouteRules::Http(rules) = self.rules else { return true };
        rules.iter().any(|rule| !rule.backend_refs.is_empty())
    }

    /// Whether `hostnames` has exactly this host, which is in the proxy's notation.
    pub(super) fn names_host(&self, host: Option<&str>) -> bool {
        host.is_some_and(|host| self.hosts.iter().any(|own| proxy_host(own).eq_ignore_ascii_case(host)))
    }

    /// The route's [`Hosts::precedence`] on a host, through a Gateway in namespace `gateway`. A route without host
    /// names serves the hosts of its listener, so the Gateway's namespace counts. Such routes of one Gateway therefore
    /// stay ordered by creation time, as the Gateway API requires.
    pub(super) fn precedence(&self, hosts: &Hosts, host: Option<&str>, gateway: &str) -> String {
        let own = self.meta.namespace.as_deref().unwrap_or_default();
        hosts.precedence(&age(self.meta), if self.hosts.is_empty() { gateway } else { own }, host)
    }
}

impl Gateways {
    pub(crate) fn route_views(&self) -> impl Iterator<Item = RouteView<'_>> {
        let http = self.routes.iter().map(|route| RouteView {
            meta: &route.metadata,
            parents: &route.spec.parent_refs,
            hosts: &route.spec.hostnames,
            status: &route.status,
            rules: RouteRules::Http(&route.spec.rules),
        });
        let grpc = self.grpc_routes.iter().map(|route| RouteView {
            meta: &route.metadata,
            parents: &route.spec.parent_refs,
            hosts: &route.spec.hostnames,
            status: &route.status,
            rules: RouteRules::Grpc(&route.spec.rules),
        });
        let tls = self.tls_routes.iter().map(|route| RouteView {
            meta: &route.metadata,
            parents: &route.spec.parent_refs,
            hosts: &route.spec.hostnames,
            status: &route.status,
            rules: RouteRules::Tls(&route.spec.rules),
        });
        let tcp = self.tcp_routes.iter().map(|route| RouteView {
            meta: &route.metadata,
            parents: &route.spec.parent_refs,
            hosts: &[],
            status: &route.status,
            rules: RouteRules::Tcp(&route.spec.rules),
        });
        let udp = self.udp_routes.iter().map(|route| RouteView {
            meta: &route.metadata,
            parents: &route.spec.parent_refs,
            hosts: &[],
            status: &route.status,
            rules: RouteRules::Udp(&route.spec.rules),
        });
        http.chain(grpc).chain(tls).chain(tcp).chain(udp)
    }
}
