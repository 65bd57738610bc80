//! The released form of a route's settings, which is also their wire format
//! (docs/internals/design/ingress-and-data-plane.md#route-wire-format).
//!
//! The struct cannot get fields, and released nodes read no others. So an [`Extension`] is stored in a mirror that
//! receives no requests. Only this module knows that encoding.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::extension::{Extension, is_default};
use crate::path_rewrite::RewriteStep;
use crate::table::{
    self, Affinity, BasicAuthConfig, Cors, ErrorPagesConfig, ExternalAuthConfig, HeaderEdits, Limit, Mirror,
    NO_CLIENTS, Protocol, Redirect, RegexRedirect, Retry, UrlRedirect,
};

/// The prefix of the mirror's backend name. The extension follows as JSON. Tenants cannot choose backend names.
const PREFIX: &str = "extension/";
/// An entry of [`Options::closed`] that matches every path. Nodes that can read the route's extension ignore it.
const REQUIRED: &str = "(?:extension required)?";
/// Replaces [`REQUIRED`] if the extension cannot be read. It matches every path too, and no node ignores it.
const UNSUPPORTED: &str = "(?:extension unsupported)?";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Options {
    /// The rewrite template. `$1` is the pattern's first capture group, or the path after the prefix.
    pub rewrite: Option<String>,
    /// Rewrite steps. If there are any, `rewrite` is only used by older nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<RewriteStep>,
    /// Overrides the `Host` header sent to the backend.
    pub host: Option<String>,
    /// Modifiers for request and response headers.
    pub request_headers: HeaderEdits,
    pub response_headers: HeaderEdits,
    /// A redirect whose URL is derived from the request.
    pub elsewhere: Option<UrlRedirect>,
    /// Redirect HTTP requests to HTTPS.
    pub secure: bool,
    /// Whether that redirect is permanent. `None` uses one status for all methods, as nginx does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lasting: Option<bool>,
    pub redirect: Option<Redirect>,
    /// The redirect target for `/`.
    pub app_root: Option<String>,
    /// Maximum request body size in bytes.
    pub max_body: Option<u64>,
    /// The connect timeout in seconds.
    pub connect_timeout: u32,
    /// Seconds without progress allowed before the response headers.
    pub read_timeout: u32,
    /// Seconds without progress allowed during the response body.
    pub idle_timeout: u32,
    /// Milliseconds allowed until the response headers, even while the request is still being sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub within: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<Retry>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<Mirror>,
    /// Allowed client CIDRs. Empty allows all.
    pub allow: Vec<IpNet>,
    /// Replaces `allow` on routes with restrictions that older releases do not support. Their nodes read `allow`, which
    /// then matches no client ([`Options::guarded`]).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub among: Option<Vec<IpNet>>,
    /// Denied client CIDRs. They take precedence over `allow`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deny: Vec<IpNet>,
    /// Rate limits per client, except for clients in `unlimited`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub limits: Vec<Limit>,
    /// Maximum concurrent requests per client, with the same exceptions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at_once: Option<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unlimited: Vec<IpNet>,
    pub sign_in: Option<BasicAuthConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inquiry: Option<ExternalAuthConfig>,
    pub affinity: Option<Affinity>,
    pub cors: Option<Cors>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pages: Option<ErrorPagesConfig>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<RegexRedirect>,
    /// Unanchored regular expressions for paths that are blocked.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub closed: Vec<String>,
}

impl Options {
    /// Whether the route has any access restriction.
    pub fn is_guarding(&self) -> bool {
        table::Options::from(self.clone()).restricts_access()
    }

    /// Makes older nodes deny all requests if the route has restrictions that they cannot enforce.
    pub fn guarded(mut self) -> Self {
        if self.among.is_none() && (self.inquiry.is_some() || !self.deny.is_empty()) {
            self.among = Some(std::mem::replace(&mut self.allow, vec![NO_CLIENTS]));
        }
        self
    }

    /// The route's extension, or the default if it has none. This parses JSON: do not call it for each request.
    pub fn extension(&self) -> Extension {
        self.try_extension().unwrap_or_default()
    }

    /// Changes the route's extension. Nodes of older releases serve the route without it.
    pub fn update_extension(&mut self, change: impl FnOnce(&mut Extension)) {
        let mut extension = self.extension();
        change(&mut extension);
        self.mirrors.retain(|mirror| !mirror.backend.starts_with(PREFIX));
        if !is_default(&extension) {
            let backend = format!("{PREFIX}{}", serde_json::to_string(&extension).unwrap_or_default());
            self.mirrors.push(Mirror { backend, protocol: Protocol::default(), part: 0, total: 1 });
        }
    }

    /// Makes nodes that cannot read the extension deny all requests. Call this if the extension restricts access.
    pub fn require_extension(&mut self) {
        if !self.closed.iter().any(|pattern| pattern == REQUIRED) {
            self.closed.push(REQUIRED.to_owned());
        }
    }

    /// `None` if the extension has settings of a newer release.
    fn try_extension(&self) -> Option<Extension> {
        let json = self.mirrors.iter().find_map(|mirror| mirror.backend.strip_prefix(PREFIX));
        json.map_or_else(|| Some(Extension::default()), |json| serde_json::from_str(json).ok())
    }
}

impl Default for Options {
    fn default() -> Self {
        table::Options::default().into()
    }
}

impl From<table::Options> for Options {
    fn from(options: table::Options) -> Self {
        // Without `..`, a new setting does not compile until it has a place in the wire format.
        let table::Options {
            rewrite,
            rewrite_steps: steps,
            host,
            request_headers,
            response_headers,
            url_redirect: elsewhere,
            https_redirect: secure,
            https_redirect_is_permanent: lasting,
            redirect,
            app_root,
            max_body,
            connect_timeout,
            read_timeout,
            idle_timeout,
            response_timeout_ms: within,
            retry,
            mirrors,
            allow,
            deny,
            rate_limits: limits,
            max_concurrent_requests: at_once,
            rate_limit_exemptions: unlimited,
            basic_auth: sign_in,
            external_auth: inquiry,
            affinity,
            cors,
            error_pages: pages,
            regex_redirects: moves,
            blocked_paths: closed,
            nginx,
            traefik,
            extension_restricts_access,
        } = options;
        let mut released = Self {
            rewrite,
            steps,
            host,
            request_headers,
            response_headers,
            elsewhere,
            secure,
            lasting,
            redirect,
            app_root,
            max_body,
            connect_timeout,
            read_timeout,
            idle_timeout,
            within,
            retry,
            mirrors,
            allow,
            deny,
            limits,
            at_once,
            unlimited,
            sign_in,
            inquiry,
            affinity,
            cors,
            pages,
            moves,
            closed,
            among: None,
        };
        released.update_extension(|extension| *extension = Extension { nginx, traefik });
        if extension_restricts_access {
            released.require_extension();
        }
        released.guarded()
    }
}

impl From<Options> for table::Options {
    fn from(mut options: Options) -> Self {
        let extension = options.try_extension();
        let is_required = options.closed.extract_if(.., |pattern| pattern == REQUIRED).count() > 0;
        if is_required && extension.is_none() {
            options.closed.push(UNSUPPORTED.to_owned());
        }
        options.mirrors.retain(|mirror| !mirror.backend.starts_with(PREFIX));
        let Extension { nginx, traefik } = extension.unwrap_or_default();
        Self {
            rewrite: options.rewrite,
            rewrite_steps: options.steps,
            host: options.host,
            request_headers: options.request_headers,
            response_headers: options.response_headers,
            url_redirect: options.elsewhere,
            https_redirect: options.secure,
            https_redirect_is_permanent: options.lasting,
            redirect: options.redirect,
            app_root: options.app_root,
            max_body: options.max_body,
            connect_timeout: options.connect_timeout,
            read_timeout: options.read_timeout,
            idle_timeout: options.idle_timeout,
            response_timeout_ms: options.within,
            retry: options.retry,
            mirrors: options.mirrors,
            deny: options.deny,
            rate_limits: options.limits,
            max_concurrent_requests: options.at_once,
            rate_limit_exemptions: options.unlimited,
            basic_auth: options.sign_in,
            external_auth: options.inquiry,
            affinity: options.affinity,
            cors: options.cors,
            error_pages: options.pages,
            regex_redirects: options.moves,
            blocked_paths: options.closed,
            allow: options.among.unwrap_or(options.allow),
            nginx,
            traefik,
            extension_restricts_access: is_required,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn blocks_all_paths(options: &table::Options) -> bool {
        options.blocked_paths.iter().any(|pattern| regex_lite::Regex::new(pattern).unwrap().is_match("/any/path"))
    }

    #[test]
    fn settings_are_sent_in_the_form_that_released_nodes_read() {
        let mut options = table::Options { extension_restricts_access: true, ..table::Options::default() };
        options.traefik.allowed_hosts = vec!["shop.example".to_owned()];
        options.allow = vec!["10.0.0.0/8".parse().unwrap()];
        options.deny = vec!["10.1.0.0/16".parse().unwrap()];
        let sent = serde_json::to_value(&options).unwrap();
        let backend = r#"extension/{"traefik":{"allowed_hosts":["shop.example"]}}"#;
        assert_eq!(sent["mirrors"], json!([{"backend": backend, "protocol": "Http", "part": 0, "total": 1}]));
        assert_eq!(sent["closed"], json!(["(?:extension required)?"]));
        assert_eq!((&sent["allow"], &sent["among"]), (&json!(["0.0.0.0/32"]), &json!(["10.0.0.0/8"])));
        assert_eq!(serde_json::from_value::<table::Options>(sent).unwrap(), options);
    }

    #[test]
    fn a_required_extension_blocks_all_paths_only_on_nodes_that_cannot_read_it() {
        let mut options = Options::default();
        options.update_extension(|_| {});
        assert_eq!(options, Options::default());
        options.require_extension();
        assert!(options.is_guarding() && !blocks_all_paths(&options.clone().into()));

        let backend = format!(r#"{PREFIX}{{"setting_of_a_newer_release":true}}"#);
        options.mirrors.push(Mirror { backend, protocol: Protocol::default(), part: 0, total: 1 });
        let on_node = table::Options::from(options);
        assert!(blocks_all_paths(&on_node) && on_node.mirrors.is_empty());
        // The node serializes the settings again, for its proxy and for its offline cache.
        assert!(blocks_all_paths(&Options::from(on_node).into()));
    }
}
