//! Routes of all kinds, in the form in which listeners and hosts look at them.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::gateway::{GRPCRouteRule, HTTPRouteRule, Reference, TLSRouteRule};
use serde_json::Value;

use super::Gateways;

#[derive(Clone, Copy)]
pub(crate) enum Rules<'a> {
    Http(&'a [HTTPRouteRule]),
    Grpc(&'a [GRPCRouteRule]),
    Tls(&'a [TLSRouteRule]),
    Tcp(&'a [TLSRouteRule]),
    Udp(&'a [TLSRouteRule]),
}

impl Rules<'_> {
    pub(crate) fn count(&self) -> usize {
        match self {
            Self::Http(rules) => rules.len(),
            Self::Grpc(rules) => rules.len(),
            Self::Tls(rules) | Self::Tcp(rules) | Self::Udp(rules) => rules.len(),
        }
    }
}

/// A route that wants to enter listeners.
#[derive(Clone, Copy)]
pub(crate) struct Guest<'a> {
    pub(crate) meta: &'a ObjectMeta,
    pub(crate) parents: &'a [Reference],
    pub(crate) hosts: &'a [String],
    pub(crate) status: &'a Value,
    pub(crate) rules: Rules<'a>,
}

impl Guest<'_> {
    pub(crate) fn kind(&self) -> &'static str {
        match self.rules {
            Rules::Http(_) => "HTTPRoute",
            Rules::Grpc(_) => "GRPCRoute",
            Rules::Tls(_) => "TLSRoute",
            Rules::Tcp(_) => "TCPRoute",
            Rules::Udp(_) => "UDPRoute",
        }
    }
}

impl Gateways {
    pub(crate) fn guests(&self) -> impl Iterator<Item = Guest<'_>> {
        let http = self.routes.iter().map(|route| Guest {
            meta: &route.metadata,
            parents: &route.spec.parent_refs,
            hosts: &route.spec.hostnames,
            status: &route.status,
            rules: Rules::Http(&route.spec.rules),
        });
        let grpc = self.grpc_routes.iter().map(|route| Guest {
            meta: &route.metadata,
            parents: &route.spec.parent_refs,
            hosts: &route.spec.hostnames,
            status: &route.status,
            rules: Rules::Grpc(&route.spec.rules),
        });
        let tls = self.tls_routes.iter().map(|route| Guest {
            meta: &route.metadata,
            parents: &route.spec.parent_refs,
            hosts: &route.spec.hostnames,
            status: &route.status,
            rules: Rules::Tls(&route.spec.rules),
        });
        let tcp = self.tcp_routes.iter().map(|route| Guest {
            meta: &route.metadata,
            parents: &route.spec.parent_refs,
            hosts: &[],
            status: &route.status,
            rules: Rules::Tcp(&route.spec.rules),
        });
        let udp = self.udp_routes.iter().map(|route| Guest {
            meta: &route.metadata,
            parents: &route.spec.parent_refs,
            hosts: &[],
            status: &route.status,
            rules: Rules::Udp(&route.spec.rules),
        });
        http.chain(grpc).chain(tls).chain(tcp).chain(udp)
    }
}
