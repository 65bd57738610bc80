//! The released forms of the table and its routes, which contain the released [`Options`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Options;
use crate::Proxy;
use crate::path_rewrite::RewriteStep;
use crate::patterns::match_patterns;
use crate::table::{
    self, BackendTlsConfig, Canary, Certificate, ClientAuthConfig, Conditions, PathRule, Protocol, Proxies, Tunnel,
};

/// The proxy's whole configuration. If two routes conflict, the first wins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Table {
    pub routes: Vec<Route>,
    pub tunnels: Vec<Tunnel>,
    /// The namespaces that own each host; empty means any. `*.` matches any number of labels, and the most specific
    /// entry wins.
    pub hosts: BTreeMap<String, Vec<String>>,
    /// Endpoints by backend name.
    pub backends: BTreeMap<String, Vec<SocketAddr>>,
    /// Backends that use verified TLS. Their names share a namespace with `backends`.
    pub secured: BTreeMap<String, BackendTlsConfig>,
    pub certificates: Vec<Certificate>,
    /// Client certificate settings, by the names that routes refer to.
    pub clients: BTreeMap<String, ClientAuthConfig>,
    /// Addresses that only serve the routes that list them.
    pub apart: BTreeSet<IpAddr>,
    pub proxies: Proxies,
    /// Fixed responses by path, served over plain HTTP for any host.
    pub answers: BTreeMap<String, String>,
    /// ACME TLS-ALPN-01 digests (RFC 8737) by host, in base64url.
    pub proofs: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The owning object as `namespace/name`, for metrics.
    pub owner: String,
    /// In lower case. `*.` matches one label and `**.` any number. `None` matches any host.
    pub host: Option<String>,
    pub path: PathRule,
    pub backend: String,
    pub protocol: Protocol,
    pub options: Arc<Options>,
    /// Set if this route takes part of the traffic of a route in the same namespace with the same host and path.
    pub canary: Option<Canary>,
    #[serde(default)]
    pub conditions: Conditions,
    /// The rule within the owner, if its canaries apply to that rule only.
    #[serde(default)]
    pub part: Option<u32>,
}

impl Proxy {
    /// Replaces the routing table. Requests in flight continue, but none is sent to an endpoint that was removed.
    pub fn set(&self, table: Table) {
        self.set_table(table.into());
    }
}

/// All regular expressions of a route.
pub fn patterns_of(route: &Route) -> impl Iterator<Item = &String> {
    let redirects = route.options.moves.iter().map(|one| &one.pattern);
    let steps = route.options.steps.iter().flat_map(RewriteStep::patterns);
    match_patterns(&route.path, &route.conditions).chain(redirects).chain(&route.options.closed).chain(steps)
}

impl From<Table> for table::Table {
    fn from(table: Table) -> Self {
        let Table { routes, tunnels, hosts, backends, secured, certificates, clients, apart, proxies, answers, proofs } =
            table;
        Self {
            routes: routes.into_iter().map(Into::into).collect(),
            tunnels,
            hosts,
            backends,
            secured,
            certificates,
            clients,
            apart,
            proxies,
            answers,
            proofs,
        }
    }
}

impl From<Route> for table::Route {
    fn from(route: Route) -> Self {
        let Route { owner, host, path, backend, protocol, options, canary, conditions, part } = route;
        Self {
            owner,
            host,
            path,
            backend,
            protocol,
            options: Arc::new(Arc::unwrap_or_clone(options).into()),
            canary,
            conditions,
            part,
        }
    }
}

impl From<table::Table> for Table {
    fn from(table: table::Table) -> Self {
        let table::Table {
            routes,
            tunnels,
            hosts,
            backends,
            secured,
            certificates,
            clients,
            apart,
            proxies,
            answers,
            proofs,
        } = table;
        Self {
            routes: routes.into_iter().map(Into::into).collect(),
            tunnels,
            hosts,
            backends,
            secured,
            certificates,
            clients,
            apart,
            proxies,
            answers,
            proofs,
        }
    }
}

impl From<table::Route> for Route {
    fn from(route: table::Route) -> Self {
        let table::Route { owner, host, path, backend, protocol, options, canary, conditions, part } = route;
        Self {
            owner,
            host,
            path,
            backend,
            protocol,
            options: Arc::new(Arc::unwrap_or_clone(options).into()),
            canary,
            conditions,
            part,
        }
    }
}
