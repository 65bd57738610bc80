//! What the proxy is told: routes, backends and certificates as plain data, which can be sent to other machines.

mod clients;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

use super::steps::Step;

pub use self::clients::{Clients, Demand, Named, Security};

/// All that the proxy does. Where two routes want the same, the first has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    pub routes: Vec<Route>,
    pub tunnels: Vec<Tunnel>,
    /// The namespaces that a host is for; none: it is everybody's. `*.` stands for any number of labels, and the nearest counts.
    pub hosts: BTreeMap<String, Vec<String>>,
    /// Where requests go, by the names that routes have for it.
    pub backends: BTreeMap<String, Vec<SocketAddr>>,
    /// Others, by the same kind of names, which have to prove who they are.
    pub secured: BTreeMap<String, Secured>,
    pub certificates: Vec<Certificate>,
    /// What routes want to see of clients, by the names that they have for it.
    pub clients: BTreeMap<String, Clients>,
    /// Addresses at which only those answer that name them.
    pub apart: BTreeSet<IpAddr>,
    pub proxies: Proxies,
    /// Texts for whoever asks for a path without TLS, whatever the host.
    pub answers: BTreeMap<String, String>,
    /// Digests that hosts show to authorities (RFC 8737), as base64url.
    pub proofs: BTreeMap<String, String>,
}

/// Other proxies in front of this one, by their addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proxies {
    /// Their word on who asks, in `X-Forwarded-…`, counts.
    pub trusted: Vec<IpNet>,
    /// They begin each connection with the PROXY protocol, and others do not.
    pub announcing: Vec<IpNet>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// Whose it is, for metrics: `namespace/name`.
    pub owner: String,
    /// Lower case; `*.` stands for one more label, `**.` for any number of them. `None`: any host.
    pub host: Option<String>,
    pub path: PathRule,
    pub backend: String,
    pub protocol: Protocol,
    pub options: Arc<Options>,
    /// Takes a part of the requests from the owner's neighbour that has the same host and path.
    pub canary: Option<Canary>,
    #[serde(default)]
    pub conditions: Conditions,
    /// Of the owner, where its canaries are for one part of it alone.
    #[serde(default)]
    pub part: Option<u32>,
}

impl Route {
    /// Of its owner.
    pub(crate) fn namespace(&self) -> &str {
        self.owner.split('/').next().unwrap_or_default()
    }

    /// Whose hosts it may serve.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.namespace()).chain(self.conditions.gateway.as_deref())
    }
}

/// Connections with TLS for a host, which go to a backend whatever is in them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tunnel {
    /// As routes have it.
    #[serde(default)]
    pub port: Option<u16>,
    /// As routes have them.
    #[serde(default)]
    pub addresses: Option<Vec<IpAddr>>,
    /// As routes have it.
    pub host: Option<String>,
    /// Whose hosts it may serve.
    #[serde(default)]
    pub namespaces: Vec<String>,
    /// The backend gets what is in the TLS; else all as it comes, and it has the certificate.
    pub ends_tls: bool,
    /// What comes to its port, if it is no TLS: of any host, and as it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bare: Option<Bare>,
    /// Each with its part of the connections. Those for a name that no backend has are closed.
    pub backends: Vec<(String, u32)>,
    /// Not everybody is let in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gate: Option<Gate>,
}

/// Who may come by a tunnel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gate {
    /// All, when there is none.
    pub allow: Vec<IpNet>,
    /// What is asked of clients where TLS is ended, by its name in [`Table::clients`].
    pub clients: Option<String>,
    /// Instead of those of the tunnel, where there are none: nodes of earlier versions, which know of no gates, let nobody in.
    pub backends: Vec<(String, u32)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Bare {
    Tcp,
    Udp,
}

/// What a request must have beside host and path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Conditions {
    /// Where clients come to: this port, or those that all others share ([`super::Proxy::open`]).
    pub port: Option<u16>,
    /// The addresses that they come to; none: all that are not some routes' alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addresses: Option<Vec<IpAddr>>,
    /// With TLS, or without.
    pub secure: Option<bool>,
    pub method: Option<String>,
    pub headers: Vec<(String, Value)>,
    pub query: Vec<(String, Value)>,
    /// The client's address is one of these; none: any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<IpNet>,
    /// Hosts, as routes have them, whose requests are for others alone.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub except: Vec<String>,
    /// The namespace of the Gateway that the route belongs to, which lets it serve hosts of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
    /// What clients have to show, by its name in the table. Who does not is refused, and not passed on to another route.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clients: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Value {
    Exact(String),
    /// A regular expression for the whole.
    Pattern(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PathRule {
    Exact(String),
    /// By whole elements: `/a` is no prefix of `/ab`.
    Prefix(String),
    /// A regular expression for the path's beginning, in any case of letters.
    Pattern(String),
    /// What no other route wants, of any host.
    Rest,
}

/// A backend that is spoken to by TLS alone, and only after it has shown a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secured {
    /// Whose endpoints it has.
    pub backend: String,
    /// What it is asked for.
    pub host: String,
    /// One of these is in its certificate; none: `host`.
    pub names: Vec<AltName>,
    /// Who vouches for it, in PEM; none: whom the machine trusts.
    pub authorities: Option<String>,
    /// What it is shown.
    pub own: Option<Certificate>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AltName {
    Host(String),
    Uri(String),
}

/// How the backend is spoken to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Protocol {
    #[default]
    Http,
    /// HTTP/2 without TLS, as gRPC has it.
    H2c,
    /// Whatever certificate the backend shows.
    Https,
    /// HTTP/2 over TLS.
    H2,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    /// What the path becomes; `$1` stands for what the pattern's first group has found, or for what is below the prefix.
    pub rewrite: Option<String>,
    /// What becomes of it instead, step by step; then the other is for nodes of earlier versions alone.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<Step>,
    /// The host that the backend is told instead of the client's.
    pub host: Option<String>,
    /// To the backend, and to the client.
    pub request_headers: Edits,
    pub response_headers: Edits,
    /// The request is for another place, which may depend on it.
    pub elsewhere: Option<Elsewhere>,
    /// Requests without TLS are sent to the same place with it.
    pub secure: bool,
    /// Whether they are for good; none: as by nginx, which has one status for all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lasting: Option<bool>,
    pub redirect: Option<Redirect>,
    /// Where `/` leads.
    pub app_root: Option<String>,
    /// Bytes of a request's body.
    pub max_body: Option<u64>,
    /// Seconds.
    pub connect_timeout: u32,
    /// Seconds without a sign from the backend until its answer begins.
    pub read_timeout: u32,
    /// Seconds without a sign from the backend within an answer.
    pub idle_timeout: u32,
    /// Milliseconds until an answer begins, whatever is still being sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub within: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<Retry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<Mirror>,
    /// Clients that may come; all, when there is none.
    pub allow: Vec<IpNet>,
    /// The same, beside something that earlier versions do not know of and that keeps people out: their nodes read `allow`, where
    /// nobody is then ([`Options::guarded`]).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub among: Option<Vec<IpNet>>,
    /// Clients that may not, whatever `allow` says.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deny: Vec<IpNet>,
    /// How often each client may ask, except these.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub limits: Vec<Limit>,
    /// Requests that a client may have under way, with the same exceptions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at_once: Option<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unlimited: Vec<IpNet>,
    pub sign_in: Option<SignIn>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inquiry: Option<Inquiry>,
    pub affinity: Option<Affinity>,
    pub cors: Option<Cors>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pages: Option<Pages>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<Move>,
    /// Expressions for parts of paths at which nobody is let in.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub closed: Vec<String>,
}

/// No client has it.
pub const NOBODY: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 32));

impl Options {
    /// Clients that may come; all, when there is none.
    pub(crate) fn allowed(&self) -> &[IpNet] {
        self.among.as_deref().unwrap_or(&self.allow)
    }

    /// Whether somebody may be kept out.
    pub fn is_guarding(&self) -> bool {
        let is_listed = !(self.allowed().is_empty() && self.deny.is_empty() && self.closed.is_empty());
        is_listed || self.sign_in.is_some() || self.inquiry.is_some()
    }

    /// The same, so that nodes of earlier versions let nobody in where they would have to keep some out.
    pub fn guarded(mut self) -> Self {
        if self.among.is_none() && (self.inquiry.is_some() || !self.deny.is_empty()) {
            self.among = Some(std::mem::replace(&mut self.allow, vec![NOBODY]));
        }
        self
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            rewrite: None,
            steps: Vec::new(),
            host: None,
            request_headers: Edits::default(),
            response_headers: Edits::default(),
            elsewhere: None,
            secure: false,
            lasting: None,
            redirect: None,
            app_root: None,
            max_body: None,
            connect_timeout: 5,
            read_timeout: 60,
            idle_timeout: 3600,
            within: None,
            retry: None,
            mirrors: Vec::new(),
            allow: Vec::new(),
            among: None,
            deny: Vec::new(),
            limits: Vec::new(),
            at_once: None,
            unlimited: Vec::new(),
            sign_in: None,
            inquiry: None,
            affinity: None,
            cors: None,
            pages: None,
            moves: Vec::new(),
            closed: Vec::new(),
        }
    }
}

/// So many requests in so many seconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    pub requests: u32,
    pub seconds: u32,
    /// Further ones that may come before their time.
    pub burst: u32,
    /// What others are answered.
    pub status: u16,
}

/// Instead of answers with one of these codes clients get what another backend has to say to them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pages {
    pub codes: Vec<u16>,
    pub backend: String,
    /// What the backend is asked for: `{status}` stands for the answer's code, which the client gets, too. Without it the backend says
    /// which he gets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Headers that tell it of the route.
    pub told: Vec<(String, String)>,
}

/// A redirect to what a regular expression makes of the whole address, where it makes another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub pattern: String,
    /// `$1` and the like stand for what groups have found.
    pub to: String,
    pub permanent: bool,
}

/// Requests that may be repeated are, where the answer has one of these codes, or there is none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retry {
    pub codes: Vec<u16>,
    /// After the first one.
    pub attempts: u32,
    /// Milliseconds before each of them.
    pub pause: u32,
}

/// A backend that gets copies of requests. Nobody hears what it answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    pub backend: String,
    pub protocol: Protocol,
    /// So many requests of `total`.
    pub part: u32,
    pub total: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redirect {
    pub to: String,
    pub status: u16,
}

/// A redirect; what is not given stays, and the path is the rewritten one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Elsewhere {
    pub scheme: Option<String>,
    pub host: Option<String>,
    pub port: Option<u16>,
    pub status: u16,
}

/// What happens to headers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Edits {
    pub set: Vec<(String, String)>,
    pub add: Vec<(String, String)>,
    pub remove: Vec<String>,
}

/// Names and passwords (HTTP Basic).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignIn {
    pub realm: String,
    /// Lines of `htpasswd`. Nobody gets in without any.
    pub users: Vec<(String, String)>,
    /// The header by which the backend is told who it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub told: Option<String>,
}

impl std::fmt::Debug for SignIn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SignIn").field("realm", &self.realm).finish_non_exhaustive()
    }
}

/// Another service that decides on each request by its head: a status of 2xx lets it pass. In texts `$host` and the like stand for
/// what was asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inquiry {
    /// None: what routes of this proxy lead to.
    pub backend: Option<String>,
    pub protocol: Protocol,
    pub host: String,
    /// Path and query.
    pub target: String,
    pub method: String,
    /// Headers of the client that it gets; empty: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub heard: Vec<String>,
    /// Headers of its answer that the backend gets, and that no client can write.
    pub told: Vec<String>,
    /// Where people are sent who have not signed in.
    pub sign_in: Option<String>,
    /// Whoever may not pass gets the service's own answer, whatever it is.
    pub speaks: bool,
}

/// A client comes back to the endpoint that it had.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Affinity {
    pub cookie: String,
    pub path: String,
    /// Seconds; none: until the browser is closed.
    pub max_age: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cors {
    /// `*`, or origins, with `*` for one more label of the host, and `**` for any number of them. `**` alone is `*`, but names
    /// who asks: he may read what is for the person who is signed in.
    pub origins: Vec<String>,
    /// `*`: all.
    pub methods: String,
    pub headers: String,
    pub expose: Option<String>,
    pub credentials: bool,
    pub max_age: u64,
}

/// Which requests a canary takes: by header, else by cookie, else by chance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Canary {
    pub header: Option<String>,
    /// The header's value that means yes; else `always` and `never` do.
    pub value: Option<String>,
    pub cookie: Option<String>,
    pub weight: u32,
    /// What `weight` is a part of.
    pub total: u32,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// Hosts that it is for, as routes have them; none: all that it names itself.
    pub hosts: Vec<String>,
    /// PEM.
    pub chain: String,
    /// PEM.
    pub key: String,
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Certificate").field("hosts", &self.hosts).finish_non_exhaustive()
    }
}
