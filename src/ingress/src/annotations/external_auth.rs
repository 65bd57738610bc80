//! `auth-url` and related annotations: an external service authorizes each request.

use proxy::internal::Options;
use proxy::{ExternalAuthConfig, Protocol, has_known_variables};

use super::{Outcome, is_token, list, put};
use crate::hosts::MAX_HOST_LENGTH;

/// Ignored annotations. Results are never cached, and connections are pooled like those to backends.
const IGNORED: [&str; 6] = [
    "auth-cache-key",
    "auth-cache-duration",
    "auth-keepalive",
    "auth-keepalive-requests",
    "auth-keepalive-share-vars",
    "auth-keepalive-timeout",
];
/// The variables that nodes of all releases expand. Only these are allowed in the host of the URL.
const BASIC_VARIABLES: [&str; 8] = [
    "scheme",
    "pass_access_scheme",
    "host",
    "http_host",
    "best_http_host",
    "request_uri",
    "escaped_request_uri",
    "request_method",
];
const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

/// The annotations parsed so far.
pub(super) struct AuthAnnotations {
    service: Option<ExternalAuthService>,
    method: String,
    /// Further headers for the service.
    pub(super) request_headers: Vec<(String, String)>,
    response_headers: Vec<String>,
    sign_in: Option<String>,
    /// The query parameter of the sign-in URL that holds the return address.
    redirect_param: String,
}

/// The external authentication service.
#[derive(Debug)]
pub(crate) struct ExternalAuthService {
    /// The proxy's settings, before the backend is resolved.
    pub(crate) external_auth: ExternalAuthConfig,
    /// The namespace and name, if the URL names a Service.
    pub(crate) service: Option<(String, String)>,
    pub(crate) port: u16,
    /// The namespace of the Middleware, if the reference comes from one.
    pub(crate) referrer_namespace: Option<String>,
    /// Whether an administrator configured it for all Ingresses.
    pub(crate) is_global: bool,
}

impl Default for AuthAnnotations {
    fn default() -> Self {
        Self {
            service: None,
            method: "GET".to_owned(),
            request_headers: Vec::new(),
            response_headers: Vec::new(),
            sign_in: None,
            redirect_param: "rd".to_owned(),
        }
    }
}

impl AuthAnnotations {
    /// [`Outcome::Invalid`] denies all requests, because ignoring the annotation could admit clients or let them
    /// impersonate others.
    pub(super) fn take(&mut self, name: &str, value: &str) -> Outcome {
        match name {
            "auth-url" => put(&mut self.service, ExternalAuthService::from_url(value).map(Some)),
            "auth-method" => put(&mut self.method, METHODS.contains(&value).then(|| value.to_owned())),
            "auth-response-headers" => {
                let names: Vec<String> = list(value).map(str::to_owned).collect();
                put(&mut self.response_headers, names.iter().all(|name| is_token(name)).then_some(names))
            }
            "auth-signin" => put(&mut self.sign_in, has_known_variables(value).then(|| Some(value.to_owned()))),
            "auth-signin-redirect-param" => put(&mut self.redirect_param, is_token(value).then(|| value.to_owned())),
            "auth-request-redirect" if has_known_variables(value) => {
                self.request_headers.push(("X-Auth-Request-Redirect".to_owned(), value.to_owned()));
                Outcome::Accepted
            }
            "auth-request-redirect" => Outcome::Invalid,
            // rk always passes on the service's cookies.
            "auth-always-set-cookie" => Outcome::Accepted,
            _ if IGNORED.contains(&name) => Outcome::WithoutEffect,
            _ => Outcome::Unknown,
        }
    }

    pub(super) fn join(self, options: &mut Options) -> Option<ExternalAuthService> {
        let mut auth = self.service?;
        if !has_basic_variables(&auth.external_auth.target) {
            // Older nodes would request the service's root path, which may allow every client.
            options.extension_restricts_access = true;
        }
        options.nginx.auth_headers = self.request_headers;
        let (method, told) = (self.method, self.response_headers);
        let sign_in = self.sign_in.map(|sign_in_url| with_return_url(sign_in_url, &self.redirect_param));
        auth.external_auth = ExternalAuthConfig { method, told, sign_in, ..auth.external_auth };
        Some(auth)
    }
}

impl ExternalAuthService {
    /// Parses `http://NAME.NAMESPACE.svc:4180/path`, or a URL with a host that rk serves.
    pub(crate) fn from_url(url: &str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://").filter(|_| has_known_variables(url))?;
        let (protocol, port) = match scheme {
            "http" => (Protocol::Http, 80),
            "https" => (Protocol::Https, 443),
            _ => return None,
        };
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) => (host, port.parse().ok()?),
            None => (authority, port),
        };
        let host = if host == "$server_name" { "$host" } else { host };
        if host.is_empty()
            || host.len() > MAX_HOST_LENGTH
            || host.contains(['@', ':', '#'])
            || !has_basic_variables(host)
        {
            return None;
        }
        let mut labels = host.split('.');
        let service = match (labels.next(), labels.next(), labels.next()) {
            (Some(name), Some(namespace), Some("svc")) => Some((namespace.to_owned(), name.to_owned())),
            _ => None,
        };
        let target = if target.starts_with('/') { target.to_owned() } else { format!("/{target}") };
        let external_auth = ExternalAuthConfig {
            backend: None,
            protocol,
            host: host.to_owned(),
            target,
            method: "GET".to_owned(),
            heard: Vec::new(),
            told: Vec::new(),
            sign_in: None,
            speaks: false,
        };
        Some(Self { external_auth, service, port, referrer_namespace: None, is_global: false })
    }
}

/// The namespace and name of the Service that `NAME` or `NAME.NAMESPACE` stands for in the namespace `own`.
pub(crate) fn short_service_name(host: &str, own: &str) -> Option<(String, String)> {
    let (name, namespace) = host.split_once('.').unwrap_or((host, own));
    (!namespace.contains('.')).then(|| (namespace.to_ascii_lowercase(), name.to_ascii_lowercase()))
}

fn has_basic_variables(text: &str) -> bool {
    text.split('$').skip(1).all(|after| {
        let name =
            after.trim_start_matches('{').split(|char: char| !char.is_ascii_alphanumeric() && char != '_').next();
        name.is_some_and(|name| BASIC_VARIABLES.contains(&name))
    })
}

/// Adds the return address to the sign-in URL, unless it already has one.
fn with_return_url(sign_in_url: String, parameter: &str) -> String {
    let query = sign_in_url.split_once('?').map(|(_, query)| query);
    let mut names = query.unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    if names.any(|(name, value)| name == parameter && !value.is_empty()) {
        return sign_in_url;
    }
    let before = if query.is_some() { '&' } else { '?' };
    format!("{sign_in_url}{before}{parameter}=$pass_access_scheme://$http_host$escaped_request_uri")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auth_url_names_a_service_or_a_host() {
        let read = |url| {
            let auth = ExternalAuthService::from_url(url)?;
            Some((auth.service.map(|(namespace, name)| format!("{namespace}/{name}")), auth.port, auth.external_auth))
        };
        let (service, port, inquiry) = read("http://proxy.auth.svc.cluster.local:4180/oauth2/auth").unwrap();
        assert_eq!((service.as_deref(), port, inquiry.target.as_str()), (Some("auth/proxy"), 4180, "/oauth2/auth"));
        assert_eq!((inquiry.host.as_str(), inquiry.protocol), ("proxy.auth.svc.cluster.local", Protocol::Http));
        let (service, port, inquiry) = read("https://$host?x=$request_uri").unwrap();
        assert_eq!((service, port, inquiry.protocol), (None, 443, Protocol::Https));
        assert_eq!((inquiry.host.as_str(), inquiry.target.as_str()), ("$host", "/?x=$request_uri"));
        for url in ["", "auth", "ftp://a/", "http://", "http://a@b/", "http://a:x/", "http://$cookie_a/"] {
            assert!(ExternalAuthService::from_url(url).is_none(), "{url}");
        }
    }

    #[test]
    fn sign_in_url_includes_return_address() {
        let back = "$pass_access_scheme://$http_host$escaped_request_uri";
        for (sign_in_url, wanted) in [
            ("https://a/start", format!("https://a/start?rd={back}")),
            ("https://a/start?x=1", format!("https://a/start?x=1&rd={back}")),
            ("https://a/start?rd=$escaped_request_uri", "https://a/start?rd=$escaped_request_uri".to_owned()),
        ] {
            assert_eq!(with_return_url(sign_in_url.to_owned(), "rd"), wanted);
            assert!(has_known_variables(&wanted));
        }
    }
}
