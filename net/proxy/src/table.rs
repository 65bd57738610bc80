//! The proxy's configuration: routes, backends and certificates as plain, serializable data that servers send to nodes.

mod client_tls;
mod options;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

pub use self::client_tls::{ClientAuthConfig, ClientAuthMode, SubjectFilter, TlsProtocolConfig};
pub use self::options::Options;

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

/// The addresses of proxies and load balancers in front of this proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proxies {
    /// Peers whose `X-Forwarded-*` headers are trusted.
    pub trusted: Vec<IpNet>,
    /// Peers that start each connection with a PROXY protocol header. It is not accepted from others.
    pub announcing: Vec<IpNet>,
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

impl Route {
    /// The owner's namespace.
    pub(crate) fn namespace(&self) -> &str {
        &self.owner[..self.owner.bytes().position(|byte| byte == b'/').unwrap_or(self.owner.len())]
    }

    /// The namespaces whose hosts the route may serve.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.namespace()).chain(self.conditions.gateway.as_deref())
    }
}

/// A layer 4 route: forwards TLS connections for a host, or a port's TCP or UDP traffic, without parsing HTTP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tunnel {
    /// See [`Conditions::port`].
    #[serde(default)]
    pub port: Option<u16>,
    /// See [`Conditions::addresses`].
    #[serde(default)]
    pub addresses: Option<Vec<IpAddr>>,
    /// See [`Route::host`].
    pub host: Option<String>,
    /// The namespaces whose hosts the tunnel may serve.
    #[serde(default)]
    pub namespaces: Vec<String>,
    /// Whether the proxy terminates TLS. Otherwise TLS is passed through to the backend.
    pub ends_tls: bool,
    /// Set for plain TCP or UDP routes, which take all traffic on their port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bare: Option<L4Protocol>,
    /// Backend names and weights. Connections for an unknown backend are closed.
    pub backends: Vec<(String, u32)>,
    /// Access restrictions, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gate: Option<TunnelAccess>,
}

impl Tunnel {
    /// The namespace of the route.
    pub(crate) fn namespace(&self) -> &str {
        self.namespaces.first().map_or("", String::as_str)
    }
}

/// The access restrictions of a [`Tunnel`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelAccess {
    /// Allowed client CIDRs. Empty allows all.
    pub allow: Vec<IpNet>,
    /// The key in [`Table::clients`] of the client certificate settings, if TLS is terminated.
    pub clients: Option<String>,
    /// Replaces the tunnel's own backends, which are left empty so that older nodes, which ignore these restrictions,
    /// fail closed.
    pub backends: Vec<(String, u32)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum L4Protocol {
    Tcp,
    Udp,
}

/// Match conditions other than host and path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Conditions {
    /// The listener port. `None` means the shared ports ([`super::Proxy::open`]).
    pub port: Option<u16>,
    /// The listener addresses. `None` means all that are not in [`Table::apart`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addresses: Option<Vec<IpAddr>>,
    /// Matches only TLS, or only plaintext, connections.
    pub secure: Option<bool>,
    pub method: Option<String>,
    pub headers: Vec<(String, Value)>,
    pub query: Vec<(String, Value)>,
    /// Client CIDRs. Empty matches any client.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<IpNet>,
    /// Host patterns that this route does not match.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub except: Vec<String>,
    /// The namespace of the route's Gateway, whose hosts the route may also serve.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
    /// The key in [`Table::clients`] of the client certificate settings. A client that fails them is rejected and does
    /// not fall through to another route.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clients: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Value {
    Exact(String),
    /// A regular expression that must match the whole value.
    Pattern(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PathRule {
    Exact(String),
    /// Matches whole segments: `/a` is not a prefix of `/ab`.
    Prefix(String),
    /// A case-insensitive regular expression, anchored at the start of the path.
    Pattern(String),
    /// The default route, for requests that match no other.
    Rest,
}

/// A backend that is reached over TLS with certificate verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendTlsConfig {
    /// The backend that provides the endpoints.
    pub backend: String,
    /// The SNI name.
    pub host: String,
    /// The certificate must contain one of these SANs. Empty means `host`.
    pub names: Vec<AltName>,
    /// The CA bundle in PEM. `None` uses the system roots.
    pub authorities: Option<String>,
    /// The client certificate to present.
    pub own: Option<Certificate>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AltName {
    Host(String),
    Uri(String),
}

/// The protocol used to reach the backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Protocol {
    #[default]
    Http,
    /// HTTP/2 without TLS, as used by gRPC.
    H2c,
    /// HTTP/1.1 over TLS, without certificate verification.
    Https,
    /// HTTP/2 over TLS.
    H2,
}

/// A CIDR that matches no client.
pub const NO_CLIENTS: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 32));

/// A rate limit of `requests` per `seconds`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    pub requests: u32,
    pub seconds: u32,
    /// Additional requests allowed in a burst.
    pub burst: u32,
    /// The status code for rejected requests.
    pub status: u16,
}

/// Replaces responses with these status codes by a page from another backend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorPagesConfig {
    pub codes: Vec<u16>,
    pub backend: String,
    /// The path to request, with the placeholders `{status}`, `{originalStatus}` and `{url}`. If set,
    /// the client gets the original status; otherwise it gets the error backend's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Headers that describe the route to the error backend.
    pub told: Vec<(String, String)>,
}

/// Redirects if the regular expression replacement changes the full URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegexRedirect {
    pub pattern: String,
    /// `$1` and so on refer to capture groups.
    pub to: String,
    pub permanent: bool,
}

/// Retries repeatable requests that get one of these status codes, or no response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retry {
    pub codes: Vec<u16>,
    /// The number of retries after the first attempt.
    pub attempts: u32,
    /// Delay before each retry, in milliseconds.
    pub pause: u32,
}

/// A backend that receives copies of requests. Its responses are discarded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    pub backend: String,
    pub protocol: Protocol,
    /// `part` of every `total` requests are mirrored.
    pub part: u32,
    pub total: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redirect {
    pub to: String,
    pub status: u16,
}

/// A redirect that keeps the unspecified parts of the URL and uses the rewritten path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UrlRedirect {
    pub scheme: Option<String>,
    pub host: Option<String>,
    pub port: Option<u16>,
    pub status: u16,
}

/// Header modifiers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeaderEdits {
    pub set: Vec<(String, String)>,
    pub add: Vec<(String, String)>,
    pub remove: Vec<String>,
}

/// HTTP basic authentication.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BasicAuthConfig {
    pub realm: String,
    /// `htpasswd` entries. Empty denies everyone.
    pub users: Vec<(String, String)>,
    /// The header that passes the user name to the backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub told: Option<String>,
}

impl std::fmt::Debug for BasicAuthConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SignIn").field("realm", &self.realm).finish_non_exhaustive()
    }
}

/// External authentication: a service receives each request's headers and allows it with a 2xx status. The strings may
/// contain variables such as `$host`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalAuthConfig {
    /// `None` reaches the service through this proxy's own routes.
    pub backend: Option<String>,
    pub protocol: Protocol,
    pub host: String,
    /// Path and query.
    pub target: String,
    pub method: String,
    /// The client headers sent to the service. Empty means all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub heard: Vec<String>,
    /// The response headers copied to the backend request. Clients cannot set them.
    pub told: Vec<String>,
    /// The URL to which unauthenticated users are redirected.
    pub sign_in: Option<String>,
    /// Whether denied clients get the service's own response.
    pub speaks: bool,
}

impl ExternalAuthConfig {
    /// The host, and the start of the path: in `http://auth$request_uri`, the variable belongs to the path.
    #[doc(hidden)]
    pub fn split_host(&self) -> (&str, &str) {
        let start = ["$request_uri", "${request_uri}"].iter().filter_map(|name| self.host.find(name)).min();
        self.host.split_at(start.unwrap_or(self.host.len()))
    }
}

/// Cookie-based session affinity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Affinity {
    pub cookie: String,
    pub path: String,
    /// In seconds. `None` makes it a session cookie.
    pub max_age: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cors {
    /// `*`, or origins in which `*` matches one label and `**` any number. `**` alone allows every origin and echoes
    /// it, which permits credentialed requests.
    pub origins: Vec<String>,
    /// `*` allows all.
    pub methods: String,
    pub headers: String,
    pub expose: Option<String>,
    pub credentials: bool,
    pub max_age: u64,
}

/// Selects a canary's requests: by header, then by cookie, then by weight.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Canary {
    pub header: Option<String>,
    /// The header value that selects the canary. By default, `always` and `never` apply.
    pub value: Option<String>,
    pub cookie: Option<String>,
    pub weight: u32,
    /// The denominator of `weight`.
    pub total: u32,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The host patterns to serve it for. Empty means the certificate's own SANs.
    pub hosts: Vec<String>,
    /// The certificate chain in PEM.
    pub chain: String,
    /// The private key in PEM.
    pub key: String,
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Certificate").field("hosts", &self.hosts).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Every field that may be omitted has a value here.
    fn full_options() -> serde_json::Value {
        let edits = json!({"set": [["a", "1"]], "add": [["b", "2"]], "remove": ["c"]});
        let auth = json!({"backend": "auth", "protocol": "Https", "host": "a", "target": "/", "method": "GET",
            "heard": ["a"], "told": ["b"], "sign_in": "/in", "speaks": true});
        let cors =
            json!({"origins": ["*"], "methods": "*", "headers": "a", "expose": "b", "credentials": true, "max_age": 1});
        json!({
            "rewrite": "/$1", "steps": [{"Add": "/a"}, {"ReplacePattern": {"pattern": "a", "to": "b"}}], "host": "a",
            "request_headers": edits, "response_headers": edits, "secure": true, "lasting": false,
            "elsewhere": {"scheme": "https", "host": "a", "port": 1, "status": 302},
            "redirect": {"to": "/a", "status": 301}, "app_root": "/a", "max_body": u64::MAX,
            "connect_timeout": 1, "read_timeout": 2, "idle_timeout": 3, "within": 4,
            "retry": {"codes": [500], "attempts": 1, "pause": 2},
            "mirrors": [{"backend": "web", "protocol": "H2", "part": 1, "total": 2}],
            "allow": ["0.0.0.0/32"], "among": [], "deny": ["2001:db8::/32"], "unlimited": ["10.0.0.0/8"],
            "limits": [{"requests": 1, "seconds": 2, "burst": 3, "status": 429}], "at_once": 1,
            "sign_in": {"realm": "a", "users": [["anna", "hash"]], "told": "x-user"}, "inquiry": auth,
            "affinity": {"cookie": "a", "path": "/", "max_age": 1}, "cors": cors,
            "pages": {"codes": [404], "backend": "web", "target": "/", "told": [["a", "b"]]},
            "moves": [{"pattern": "a", "to": "b", "permanent": true}], "closed": ["a"],
        })
    }

    #[test]
    fn round_trips_through_json() {
        let certificate = json!({"hosts": ["a"], "chain": "chain", "key": "key"});
        let conditions = json!({"port": 1, "addresses": [], "secure": false, "method": "GET",
            "headers": [["a", {"Exact": "1"}]], "query": [["b", {"Pattern": "2"}]], "from": ["10.0.0.0/8"],
            "except": ["a"], "gateway": "infra", "clients": "mtls"});
        let route = json!({"owner": "shop/web", "host": "a", "path": {"Prefix": "/"}, "backend": "web",
            "protocol": "H2c", "options": full_options(), "conditions": conditions, "part": 1,
            "canary": {"header": "a", "value": "b", "cookie": "c", "weight": 1, "total": 2}});
        let tunnel = json!({"port": 1, "addresses": ["192.0.2.1"], "host": "a", "namespaces": ["shop"],
            "ends_tls": true, "bare": "Udp", "backends": [["web", 1]],
            "gate": {"allow": ["10.0.0.0/8"], "clients": "mtls", "backends": [["web", 2]]}});
        let clients = json!({"authorities": "ca", "revoked": "crl", "depth": 1, "demand": "Answer", "passed": true,
            "named": {"authorities": "ca", "subject": "a"}, "security": {"is_latest": true, "suites": ["a"]}});
        let secured = json!({"backend": "web", "host": "a", "names": [{"Uri": "b"}], "authorities": "ca",
            "own": certificate});
        let full = json!({
            "routes": [route], "tunnels": [tunnel], "hosts": {"a": ["shop"]}, "secured": {"tls": secured},
            "backends": {"web": ["10.42.0.1:80", "[2001:db8::1]:80"]}, "certificates": [certificate],
            "clients": {"mtls": clients}, "apart": ["192.0.2.1"], "answers": {"/a": "b"}, "proofs": {"a": "b"},
            "proxies": {"trusted": ["10.0.0.0/8"], "announcing": ["10.1.0.0/16"]},
        });
        let released: crate::compat::Table = serde_json::from_value(full.clone()).unwrap();
        let table: Table = serde_json::from_value(full.clone()).unwrap();
        assert_eq!(serde_json::to_value(&released).unwrap(), full);
        assert_eq!((released.clone().into(), table.clone().into()), (table.clone(), released));
        assert_eq!(serde_json::to_value(&table).unwrap(), full);
        let sparse = crate::tests::table(&[], Protocol::Http, Options::default());
        for table in [table, Table { tunnels: vec![Tunnel::default()], ..sparse }] {
            assert_eq!(serde_json::from_slice::<Table>(&serde_json::to_vec(&table).unwrap()).unwrap(), table);
        }
    }
}
