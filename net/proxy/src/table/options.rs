//! The settings of a route.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{
    Affinity, BasicAuthConfig, Cors, ErrorPagesConfig, ExternalAuthConfig, HeaderEdits, Limit, Mirror, Redirect,
    RegexRedirect, Retry, UrlRedirect,
};
use crate::extension::{Exclusion, NginxSettings, SnippetBlock, SnippetStatement, TraefikSettings};
use crate::path_rewrite::RewriteStep;

/// The settings of a route. They are serialized in the form that all releases read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "crate::compat::Options", into = "crate::compat::Options")]
pub struct Options {
    /// The rewrite template. `$1` is the pattern's first capture group, or the path after the prefix.
    pub rewrite: Option<String>,
    /// Rewrite steps. If there are any, `rewrite` is only used by older nodes.
    pub rewrite_steps: Vec<RewriteStep>,
    /// Overrides the `Host` header sent to the backend.
    pub host: Option<String>,
    /// Modifiers for request and response headers.
    pub request_headers: HeaderEdits,
    pub response_headers: HeaderEdits,
    /// A redirect whose URL is derived from the request.
    pub url_redirect: Option<UrlRedirect>,
    /// Redirect HTTP requests to HTTPS.
    pub https_redirect: bool,
    /// Whether that redirect is permanent. `None` uses one status for all methods, as nginx does.
    pub https_redirect_is_permanent: Option<bool>,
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
    pub response_timeout_ms: Option<u32>,
    pub retry: Option<Retry>,
    pub mirrors: Vec<Mirror>,
    /// Allowed client CIDRs. Empty allows all.
    pub allow: Vec<IpNet>,
    /// Denied client CIDRs. They take precedence over `allow`.
    pub deny: Vec<IpNet>,
    /// Rate limits per client, except for clients in `rate_limit_exemptions`.
    pub rate_limits: Vec<Limit>,
    /// Maximum concurrent requests per client, with the same exceptions.
    pub max_concurrent_requests: Option<u32>,
    pub rate_limit_exemptions: Vec<IpNet>,
    pub basic_auth: Option<BasicAuthConfig>,
    pub external_auth: Option<ExternalAuthConfig>,
    pub affinity: Option<Affinity>,
    pub cors: Option<Cors>,
    pub error_pages: Option<ErrorPagesConfig>,
    pub regex_redirects: Vec<RegexRedirect>,
    /// Unanchored regular expressions for paths that are blocked.
    pub blocked_paths: Vec<String>,
    pub nginx: NginxSettings,
    pub traefik: TraefikSettings,
    /// Whether `nginx` or `traefik` restricts access. A node that cannot read them then denies all requests.
    pub extension_restricts_access: bool,
}

impl Options {
    /// Whether the route has any access restriction.
    pub fn restricts_access(&self) -> bool {
        let has_lists = !(self.allow.is_empty() && self.deny.is_empty() && self.blocked_paths.is_empty());
        has_lists || self.basic_auth.is_some() || self.external_auth.is_some() || self.extension_restricts_access
    }

    /// The memory of the nginx and Traefik settings' nested lists, whose elements are much larger than their JSON.
    pub fn parsed_size(&self) -> usize {
        let snippets = [&self.nginx.server, &self.nginx.location].map(|snippet| {
            let locations =
                snippet.locations.iter().map(|location| size_of_val(location) + block_size(&location.block));
            block_size(&snippet.block) + locations.sum::<usize>()
        });
        snippets.iter().sum::<usize>() + self.traefik.rule.as_ref().map_or(0, |rule| exclusions_size(&rule.unless))
    }
}

fn block_size(block: &SnippetBlock) -> usize {
    let nested = block.statements.iter().map(|statement| match statement {
        SnippetStatement::If { block, .. } => block_size(block),
        _ => 0,
    });
    size_of_val(block.statements.as_slice()) + size_of_val(block.headers.as_slice()) + nested.sum::<usize>()
}

fn exclusions_size(exclusions: &[Exclusion]) -> usize {
    size_of_val(exclusions) + exclusions.iter().map(|exclusion| exclusions_size(&exclusion.unless)).sum::<usize>()
}

impl Default for Options {
    fn default() -> Self {
        Self {
            rewrite: None,
            rewrite_steps: Vec::new(),
            host: None,
            request_headers: HeaderEdits::default(),
            response_headers: HeaderEdits::default(),
            url_redirect: None,
            https_redirect: false,
            https_redirect_is_permanent: None,
            redirect: None,
            app_root: None,
            max_body: None,
            connect_timeout: 5,
            read_timeout: 60,
            idle_timeout: 3600,
            response_timeout_ms: None,
            retry: None,
            mirrors: Vec::new(),
            allow: Vec::new(),
            deny: Vec::new(),
            rate_limits: Vec::new(),
            max_concurrent_requests: None,
            rate_limit_exemptions: Vec::new(),
            basic_auth: None,
            external_auth: None,
            affinity: None,
            cors: None,
            error_pages: None,
            regex_redirects: Vec::new(),
            blocked_paths: Vec::new(),
            nginx: NginxSettings::default(),
            traefik: TraefikSettings::default(),
            extension_restricts_access: false,
        }
    }
}
