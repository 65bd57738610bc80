//! Route settings that reproduce the behavior of Traefik.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::is_default;
use crate::table::{Conditions, PathRule};

/// The value of [`crate::ExternalAuthConfig::method`] that stands for the method of the client's request.
pub const ORIGINAL_METHOD: &str = "$request_method";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct TraefikSettings {
    #[serde(skip_serializing_if = "is_default")]
    pub rule: Option<RouterRule>,
    /// Whether the `X-Forwarded-*` headers follow Traefik's rules.
    #[serde(skip_serializing_if = "is_default")]
    pub forwarded_headers: bool,
    /// Whether the backend gets the endpoint's address as `Host`.
    #[serde(skip_serializing_if = "is_default")]
    pub endpoint_as_host: bool,
    /// Replaces the attributes of the session affinity cookie, such as `; Path=/; Secure`.
    #[serde(skip_serializing_if = "is_default")]
    pub cookie_attributes: Option<String>,
    /// The cookie that keeps a client on one of the rule's weighted backends.
    #[serde(skip_serializing_if = "is_default")]
    pub weighted_cookie: Option<StickyCookie>,
    /// A regular expression for the names of further headers that are copied from the auth response.
    #[serde(skip_serializing_if = "is_default")]
    pub auth_headers_pattern: Option<String>,
    /// The cookies of the auth response that are passed to an allowed client.
    #[serde(skip_serializing_if = "is_default")]
    pub auth_cookies: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub error_pages: Option<ErrorPageSettings>,
    /// A client must pass all of these, in addition to `Options::allow`.
    #[serde(skip_serializing_if = "is_default")]
    pub ip_allow_lists: Vec<IpAllowList>,
    /// The allowed values of `Host`. Empty allows all.
    #[serde(skip_serializing_if = "is_default")]
    pub allowed_hosts: Vec<String>,
    /// Percent-encoded characters that the path must not contain, such as `%2F`.
    #[serde(skip_serializing_if = "is_default")]
    pub rejected_encodings: Vec<String>,
}

/// The parts of a Traefik rule that a route cannot express.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RouterRule {
    /// Among the matching routes of one namespace that have a rule, the highest priority wins.
    pub priority: i64,
    /// Whether the priority is only the length of the rule.
    #[serde(skip_serializing_if = "is_default")]
    pub is_default_priority: bool,
    /// Replaces the route's path: the request's path must start with these characters.
    #[serde(skip_serializing_if = "is_default")]
    pub prefix: Option<String>,
    /// The route does not match a request that any of these match.
    #[serde(skip_serializing_if = "is_default")]
    pub unless: Vec<Exclusion>,
}

/// A negated part of a rule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Exclusion {
    /// A prefix compares characters, not segments.
    #[serde(skip_serializing_if = "is_default")]
    pub path: Option<PathRule>,
    #[serde(skip_serializing_if = "is_default")]
    pub conditions: Conditions,
    #[serde(skip_serializing_if = "is_default")]
    pub unless: Vec<Exclusion>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StickyCookie {
    pub name: String,
    /// The text after the value in `Set-Cookie`.
    pub attributes: String,
}

/// The settings of an `errors` Middleware beyond [`crate::ErrorPagesConfig`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ErrorPageSettings {
    /// Whether the denials of IP allowlists and rate limits get error pages.
    pub covers_admission: bool,
    /// Whether the denials of basic and external authentication get error pages.
    pub covers_authentication: bool,
    /// The first and last status code of a range, and the status code that the client gets instead.
    pub status_rewrites: Vec<(u16, u16, u16)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IpAllowList {
    pub ranges: Vec<IpNet>,
    /// If not zero, the client is at this position in `X-Forwarded-For`, counted from the right.
    pub depth: usize,
    /// Otherwise, if not empty, the client is the last address in `X-Forwarded-For` that is not in these CIDRs.
    pub excluded: Vec<IpNet>,
    /// The status code for other clients.
    pub status: u16,
}
