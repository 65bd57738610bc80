//! Translates the common ingress-nginx annotations into proxy options.
//!
//! If an annotation restricts access and cannot be honored, all requests are denied, so that a protected backend is
//! never exposed.

mod aliases;
mod custom_responses;
mod external_auth;
mod flavor;
mod rate_limit;
pub(super) mod snippet;

use std::collections::BTreeMap;

use ipnet::IpNet;
use proxy::extension::has_defined_variables;
use proxy::internal::Options;
use proxy::{
    Affinity, BasicAuthConfig, Canary, ClientAuthMode, Cors, NO_CLIENTS, Protocol, Redirect, has_known_variables,
};

pub(super) use self::aliases::{additional_hosts, aliases, counterpart};
use self::custom_responses::CustomResponses;
pub(super) use self::custom_responses::ErrorPages;
pub(super) use self::external_auth::{ExternalAuthService, short_service_name};
pub(super) use self::flavor::{for_flavor, foreign_annotations};
use self::snippet::{SnippetKind, SnippetParser};
use super::namespace_budgets::Budget;
use super::traefik::PendingReferences;

pub(super) const PREFIX: &str = "nginx.ingress.kubernetes.io/";
pub(super) const TRAEFIK: &str = "traefik.ingress.kubernetes.io/";
/// Lists Traefik Middlewares.
pub(super) const MIDDLEWARES: &str = "traefik.ingress.kubernetes.io/router.middlewares";
/// Names a Traefik TLSOption.
pub(super) const TLS_OPTIONS: &str = "traefik.ingress.kubernetes.io/router.tls.options";
/// Annotations for access control or authentication. If one cannot be honored, all requests are denied.
const ACCESS_CONTROL: [&str; 10] = [
    // It may confine clients to a part of the backend.
    "rewrite-target",
    "auth-snippet",
    "configuration-snippet",
    "server-snippet",
    "auth-url",
    "auth-response-headers",
    "auth-tls-match-cn",
    "denylist-source-range",
    "whitelist-source-range",
    "allowlist-source-range",
];
/// Annotations that tune nginx without an effect on clients. They cause a warning, but no event.
const IGNORED: [&str; 9] = [
    "affinity-mode",
    "proxy-buffering",
    "proxy-buffer-size",
    "proxy-buffers-number",
    "proxy-request-buffering",
    "proxy-http-version",
    "proxy-max-temp-file-size",
    "client-body-buffer-size",
    "service-upstream",
];

/// The parsed annotations of an Ingress.
#[derive(Debug)]
pub(super) struct ParsedAnnotations {
    pub(super) options: Options,
    pub(super) use_regex: bool,
    /// Redirect to HTTPS if the host has TLS.
    pub(super) redirect: bool,
    pub(super) force_redirect: bool,
    /// Whether requests must use TLS or must not. `None` allows both.
    pub(super) secure: Option<bool>,
    pub(super) protocol: Option<Protocol>,
    pub(super) canary: Option<Canary>,
    /// The Secret with the basic authentication credentials.
    pub(super) auth_secret: Option<String>,
    /// Whether that Secret has a key for each user, in place of an `htpasswd` file.
    pub(super) is_auth_map: bool,
    /// The namespace of that Secret, if it differs from the Ingress's.
    pub(super) auth_secret_namespace: Option<String>,
    pub(super) client_cert_auth: Option<ClientCertAuth>,
    /// The external authentication service.
    pub(super) external_auth: Option<ExternalAuthService>,
    pub(super) pages: CustomResponses,
    /// The backend in the proxy's table that is used when a Service has no endpoints.
    pub(super) fallback: Option<(String, Protocol)>,
    /// The references of Traefik Middlewares that are not yet resolved.
    pub(super) traefik: PendingReferences,
    /// The pods terminate TLS.
    pub(super) passthrough: bool,
    /// The names of unsupported annotations.
    pub(super) unknown: Vec<String>,
    /// The names of annotations that only tune nginx.
    pub(super) without_effect: Vec<String>,
    pub(super) has_server_snippet: bool,
    /// Errors for annotations with invalid values.
    pub(super) invalid: Vec<String>,
}

/// Client certificate authentication.
#[derive(Debug)]
pub(super) struct ClientCertAuth {
    /// The Secret with the CA certificates.
    pub(super) secret: String,
    pub(super) demand: ClientAuthMode,
    pub(super) depth: usize,
    pub(super) passed: bool,
    /// A regular expression for the certificate's subject.
    pub(super) subject: Option<String>,
}

/// Settings that take effect only together with another annotation.
struct PendingSettings {
    cors: Cors,
    with_cors: bool,
    affinity: Affinity,
    with_affinity: bool,
    canary: Canary,
    is_canary: bool,
    basic_auth: BasicAuthConfig,
    with_basic_auth: bool,
    ca_secret: Option<String>,
    /// `None` if client certificates are not requested.
    demand: Option<ClientAuthMode>,
    client_cert_requested: bool,
    depth: usize,
    passed: bool,
    subject: Option<String>,
    permanent: u16,
    temporal: u16,
    moved: Option<String>,
    auth: external_auth::AuthAnnotations,
    limits: rate_limit::RateLimitAnnotations,
    pages: CustomResponses,
}

impl Default for PendingSettings {
    fn default() -> Self {
        let cors = Cors {
            origins: vec!["*".to_owned()],
            methods: "GET, PUT, POST, DELETE, PATCH, OPTIONS".to_owned(),
            headers: "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,\
                      Authorization"
                .to_owned(),
            expose: None,
            credentials: true,
            max_age: 1_728_000,
        };
        Self {
            cors,
            with_cors: false,
            affinity: Affinity { cookie: "INGRESSCOOKIE".to_owned(), path: "/".to_owned(), max_age: None },
            with_affinity: false,
            canary: Canary { total: 100, ..Canary::default() },
            is_canary: false,
            basic_auth: BasicAuthConfig { realm: "Authentication Required".to_owned(), users: Vec::new(), told: None },
            with_basic_auth: false,
            ca_secret: None,
            demand: Some(ClientAuthMode::Answer),
            client_cert_requested: false,
            depth: 1,
            passed: false,
            subject: None,
            permanent: 301,
            temporal: 302,
            moved: None,
            auth: external_auth::AuthAnnotations::default(),
            limits: rate_limit::RateLimitAnnotations::default(),
            pages: CustomResponses::default(),
        }
    }
}

enum Outcome {
    Accepted,
    WithoutEffect,
    Invalid,
    Unknown,
}

/// Stores a parsed value, or reports that it is invalid.
fn put<T>(field: &mut T, value: Option<T>) -> Outcome {
    match value {
        Some(value) => {
            *field = value;
            Outcome::Accepted
        }
        None => Outcome::Invalid,
    }
}

impl ParsedAnnotations {
    pub(super) fn read(annotations: Option<&BTreeMap<String, String>>, budget: Budget<'_>) -> Self {
        let mut parsed = Self {
            options: Options::default(),
            use_regex: false,
            redirect: true,
            force_redirect: false,
            secure: None,
            protocol: None,
            canary: None,
            auth_secret: None,
            is_auth_map: false,
            auth_secret_namespace: None,
            client_cert_auth: None,
            external_auth: None,
            pages: CustomResponses::default(),
            fallback: None,
            traefik: PendingReferences::default(),
            passthrough: false,
            unknown: Vec::new(),
            without_effect: Vec::new(),
            has_server_snippet: false,
            invalid: Vec::new(),
        };
        let (mut parts, mut is_shut) = (PendingSettings::default(), false);
        for (key, value) in annotations.into_iter().flatten() {
            let Some(name) = key.strip_prefix(PREFIX) else { continue };
            let outcome = match parsed.take(&mut parts, name, value.trim()) {
                Outcome::Unknown => parts.take(name, value.trim(), budget),
                known => known,
            };
            match outcome {
                Outcome::Accepted => {}
                Outcome::Invalid | Outcome::Unknown if ACCESS_CONTROL.contains(&name) => {
                    is_shut = true;
                    parsed.invalid.push(denial(key, value));
                    let error = (name == "auth-tls-match-cn").then(|| budget.check(value.trim()).err()).flatten();
                    let error = error.filter(|error| snippet::is_over_limit(error));
                    parsed.invalid.extend(error.map(|error| format!("{key}: {error}")));
                }
                Outcome::WithoutEffect => parsed.without_effect.push(key.clone()),
                Outcome::Invalid => parsed.invalid.push(format!("{key}: invalid value {value:?}")),
                Outcome::Unknown => parsed.unknown.push(key.clone()),
            }
        }
        parsed.join(parts);
        let has_valid_snippets = annotations.is_none_or(|all| parsed.read_snippets(all, budget));
        if is_shut || !has_valid_snippets {
            // Do this last, so that an allowlist cannot reopen access.
            parsed.deny_all();
        }
        parsed
    }

    /// Returns false if a snippet restricts access in a way that rk cannot enforce.
    fn read_snippets(&mut self, annotations: &BTreeMap<String, String>, budget: Budget<'_>) -> bool {
        let (mut parser, mut is_valid) = (SnippetParser::new(budget), true);
        for (name, kind) in
            [("server-snippet", SnippetKind::Server), ("configuration-snippet", SnippetKind::Configuration)]
        {
            let key = format!("{PREFIX}{name}");
            let Some(text) = annotations.get(&key).filter(|text| !text.trim().is_empty()) else { continue };
            self.has_server_snippet |= kind == SnippetKind::Server;
            if kind == SnippetKind::Configuration && self.external_auth.is_some() {
                parser.enable_external_auth();
            }
            let snippet = parser.parse(text);
            self.invalid.extend(parser.take_pattern_errors().iter().map(|error| format!("{key}: {error}")));
            let Some(snippet) = snippet else {
                self.invalid.push(denial(&key, text));
                is_valid = false;
                continue;
            };
            snippet.apply_to(&mut self.options, kind);
            self.report_directives(name, &snippet.ignored);
            self.invalid.extend(snippet.unsupported_locations.iter().map(|path| {
                format!("{key}: location {path:.99} has an unsupported restriction; all requests to it are denied")
            }));
            if let Some(auth) = &mut self.external_auth {
                let names = &mut auth.external_auth.told;
                for name in snippet.auth_response_headers {
                    if !names.iter().any(|other| other.eq_ignore_ascii_case(&name)) {
                        names.push(name);
                    }
                }
            }
        }
        is_valid
    }

    fn report_directives(&mut self, name: &str, ignored: &[String]) {
        self.unknown.extend(ignored.iter().map(|directive| format!("{directive:.99} in {PREFIX}{name}")));
    }

    /// Whether any setting restricts access.
    pub(super) fn restricts_access(&self) -> bool {
        self.options.restricts_access()
    }

    /// Denies all requests.
    pub(super) fn deny_all(&mut self) {
        self.options.allow = vec![NO_CLIENTS];
    }

    fn take(&mut self, parts: &mut PendingSettings, name: &str, value: &str) -> Outcome {
        let options = &mut self.options;
        match name {
            "rewrite-target" => {
                // With an invalid target too, the paths stay regular expressions and keep their requests.
                options.rewrite = Some(value.to_owned()).filter(|to| !to.is_empty());
                put(&mut (), has_defined_variables(value, snippet::is_group_number).then_some(()))
            }
            "use-regex" => put(&mut self.use_regex, parse_bool(value)),
            "ssl-redirect" => put(&mut self.redirect, parse_bool(value)),
            "force-ssl-redirect" => put(&mut self.force_redirect, parse_bool(value)),
            "app-root" => put(&mut options.app_root, value.starts_with('/').then(|| Some(value.to_owned()))),
            "permanent-redirect" => put(&mut parts.moved, Some(Some(value.to_owned()))),
            "permanent-redirect-code" => put(&mut parts.permanent, value.parse().ok().filter(|code| *code / 100 == 3)),
            "temporal-redirect-code" => put(&mut parts.temporal, value.parse().ok().filter(|code| *code / 100 == 3)),
            "temporal-redirect" => {
                put(&mut options.redirect, Some(Some(Redirect { to: value.to_owned(), status: 302 })))
            }
            "proxy-body-size" => put(&mut options.max_body, size(value)),
            "proxy-connect-timeout" => put(&mut options.connect_timeout, seconds(value)),
            "proxy-read-timeout" => put(&mut options.read_timeout, seconds(value)),
            // Only validated, because progress in sending already resets the read timeout.
            "proxy-send-timeout" => put(&mut 0, seconds(value)),
            "backend-protocol" => put(&mut self.protocol, protocol(value).map(Some)),
            "auth-secret" => put(&mut self.auth_secret, Some(Some(value.to_owned()))),
            "auth-secret-type" => {
                put(&mut self.is_auth_map, matches!(value, "auth-file" | "auth-map").then_some(value == "auth-map"))
            }
            "whitelist-source-range" | "allowlist-source-range" => put(&mut options.allow, ranges(value)),
            "denylist-source-range" => put(&mut options.deny, ranges(value)),
            "upstream-vhost" => put(&mut options.host, is_host(value).then(|| Some(value.to_owned()))),
            "x-forwarded-prefix" => {
                options.request_headers.set.push(("X-Forwarded-Prefix".to_owned(), value.to_owned()));
                Outcome::Accepted
            }
            "ssl-passthrough" => put(&mut self.passthrough, parse_bool(value)),
            // `read_snippets` reads these, when the other settings are known.
            "configuration-snippet" | "server-snippet" => Outcome::Accepted,
            "auth-snippet" => {
                let Some((headers, ignored)) = snippet::auth_headers(value) else { return Outcome::Invalid };
                if !headers.is_empty() {
                    // Older nodes would send the client's values of these headers.
                    options.extension_restricts_access = true;
                }
                parts.auth.request_headers.extend(headers);
                self.report_directives(name, &ignored);
                Outcome::Accepted
            }
            // The `aliases` module reads these.
            "server-alias" => put(&mut (), aliases::are_served(value).then_some(())),
            "from-to-www-redirect" => put(&mut false, parse_bool(value)),
            // The class-wide settings read this one.
            "enable-global-auth" => put(&mut false, parse_bool(value)),
            // These request what rk always does.
            "preserve-trailing-slash" => Outcome::Accepted,
            "satisfy" if value == "all" => Outcome::Accepted,
            _ if IGNORED.contains(&name) => Outcome::WithoutEffect,
            _ => Outcome::Unknown,
        }
    }

    fn join(&mut self, parts: PendingSettings) {
        let options = &mut self.options;
        options.cors = parts.with_cors.then_some(parts.cors);
        options.affinity = parts.with_affinity.then_some(parts.affinity);
        options.basic_auth = parts.with_basic_auth.then_some(parts.basic_auth);
        if options.basic_auth.is_some() {
            // The credentials are for the proxy, so do not forward them to the backend.
            options.request_headers.remove.push("Authorization".to_owned());
        }
        let moved = parts.moved.map(|to| Redirect { to, status: parts.permanent });
        options.redirect = options.redirect.take().map(|one| Redirect { status: parts.temporal, ..one }).or(moved);
        if let Some(Redirect { to, .. }) = options.redirect.as_ref().filter(|one| !has_known_variables(&one.to)) {
            let message = "has an unknown variable or too many variables; the URL is used without substitution";
            self.invalid.push(format!("the redirect to {to:.99} {message}"));
        }
        // A streamed response has no time limit, unless a timeout is set explicitly.
        if options.read_timeout != Options::default().read_timeout {
            options.idle_timeout = options.read_timeout;
        }
        self.canary = parts.is_canary.then_some(parts.canary);
        parts.limits.join(options);
        (self.external_auth, self.pages) = (parts.auth.join(options), parts.pages);
        let (depth, passed, subject) = (parts.depth, parts.passed, parts.subject);
        match (parts.ca_secret, parts.demand) {
            (Some(secret), Some(demand)) => {
                self.client_cert_auth = Some(ClientCertAuth { secret, demand, depth, passed, subject });
            }
            (None, Some(_)) if parts.client_cert_requested => {
                let message =
                    "auth-tls-verify-client and auth-tls-match-cn require auth-tls-secret; all requests are denied";
                self.invalid.push(format!("{PREFIX}{message}"));
                self.deny_all();
            }
            _ => {}
        }
    }
}

impl PendingSettings {
    fn take(&mut self, name: &str, value: &str, budget: Budget<'_>) -> Outcome {
        let text = || Some(value.to_owned());
        match name {
            "enable-cors" => put(&mut self.with_cors, parse_bool(value)),
            "cors-allow-origin" => put(&mut self.cors.origins, Some(list(value).map(str::to_owned).collect())),
            "cors-allow-methods" => put(&mut self.cors.methods, text()),
            "cors-allow-headers" => put(&mut self.cors.headers, text()),
            "cors-expose-headers" => put(&mut self.cors.expose, Some(text())),
            "cors-allow-credentials" => put(&mut self.cors.credentials, parse_bool(value)),
            "cors-max-age" => put(&mut self.cors.max_age, value.parse().ok()),
            "affinity" => put(&mut self.with_affinity, (value == "cookie").then_some(true)),
            "session-cookie-name" => put(&mut self.affinity.cookie, text().filter(|name| is_token(name))),
            "session-cookie-path" => put(&mut self.affinity.path, text().filter(|path| !path.contains(';'))),
            "session-cookie-max-age" | "session-cookie-expires" => {
                put(&mut self.affinity.max_age, value.parse().ok().map(Some))
            }
            "canary" => put(&mut self.is_canary, parse_bool(value)),
            "canary-by-header" => put(&mut self.canary.header, text().filter(|name| is_token(name)).map(Some)),
            "canary-by-header-value" => put(&mut self.canary.value, Some(text())),
            "canary-by-cookie" => put(&mut self.canary.cookie, Some(text())),
            "canary-weight" => put(&mut self.canary.weight, value.parse().ok()),
            "canary-weight-total" => put(&mut self.canary.total, value.parse().ok().filter(|total| *total > 0)),
            "auth-type" => {
                // Without credentials all requests are denied, which is also correct for an unknown auth type.
                self.with_basic_auth = true;
                put(&mut (), (value == "basic").then_some(()))
            }
            "auth-realm" => put(&mut self.basic_auth.realm, text()),
            "auth-tls-secret" => put(&mut self.ca_secret, Some(text())),
            "auth-tls-verify-client" => {
                // An invalid value requires a valid client certificate.
                self.client_cert_requested = true;
                put(&mut self.demand, demand(value))
            }
            "auth-tls-verify-depth" => put(&mut self.depth, value.parse().ok().filter(|depth| *depth > 0)),
            "auth-tls-pass-certificate-to-upstream" => put(&mut self.passed, parse_bool(value)),
            "auth-tls-match-cn" => {
                self.client_cert_requested = true;
                let is_usable = value.starts_with("CN=") && budget.check(value).is_ok();
                put(&mut self.subject, is_usable.then(text))
            }
            _ => match self.auth.take(name, value) {
                Outcome::Unknown => match self.limits.take(name, value) {
                    Outcome::Unknown => self.pages.take(name, value),
                    known => known,
                },
                known => known,
            },
        }
    }
}

fn denial(key: &str, value: &str) -> String {
    format!("{key}: {value:.99} is invalid or not supported; all requests are denied")
}

pub(super) fn parse_bool(value: &str) -> Option<bool> {
    value.to_ascii_lowercase().parse().ok()
}

fn list(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Whether the name is valid for a header or cookie.
pub(super) fn is_token(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|char| char.is_ascii_alphanumeric() || "-_.".contains(char))
}

/// Whether the text is a host, with an optional port.
fn is_host(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|char| char.is_ascii_alphanumeric() || "-_.:[]".contains(char))
}

/// Parses `60`, or `60s` as nginx allows.
fn seconds(value: &str) -> Option<u32> {
    value.strip_suffix('s').unwrap_or(value).parse().ok().filter(|count| *count > 0)
}

/// Parses a size such as `8m`. Zero means unlimited.
fn size(value: &str) -> Option<Option<u64>> {
    let digits = value.trim_end_matches(|char: char| char.is_ascii_alphabetic());
    let unit = match value[digits.len()..].to_ascii_lowercase().as_str() {
        "" => 1,
        "k" => 1 << 10,
        "m" => 1 << 20,
        "g" => 1 << 30,
        _ => return None,
    };
    let bytes = digits.parse::<u64>().ok()?.checked_mul(unit)?;
    Some((bytes > 0).then_some(bytes))
}

fn protocol(value: &str) -> Option<Protocol> {
    match value.to_ascii_uppercase().as_str() {
        "HTTP" | "AUTO_HTTP" => Some(Protocol::Http),
        "HTTPS" => Some(Protocol::Https),
        "GRPC" | "H2C" => Some(Protocol::H2c),
        "GRPCS" => Some(Protocol::H2),
        _ => None,
    }
}

/// Parses `auth-tls-verify-client`. The inner `None` means that no certificate is requested.
fn demand(value: &str) -> Option<Option<ClientAuthMode>> {
    match value {
        "on" => Some(Some(ClientAuthMode::Answer)),
        "off" => Some(None),
        "optional" => Some(Some(ClientAuthMode::Optional)),
        "optional_no_ca" => Some(Some(ClientAuthMode::AnyAuthority)),
        _ => None,
    }
}

pub(super) fn ranges(value: &str) -> Option<Vec<IpNet>> {
    let range =
        |text: &str| text.parse::<IpNet>().ok().or_else(|| Some(IpNet::from(text.parse::<std::net::IpAddr>().ok()?)));
    let all: Vec<IpNet> = list(value).map(range).collect::<Option<_>>()?;
    (!all.is_empty()).then_some(all)
}

/// The addresses that an annotation lists.
pub(super) fn addresses(annotations: Option<&BTreeMap<String, String>>, name: &str) -> Vec<IpNet> {
    annotations.and_then(|all| all.get(name)).and_then(|value| ranges(value)).unwrap_or_default()
}

/// Tests of the ingress-nginx annotations that Helm charts use.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace_budgets::Budgets;
    use proxy::{Limit, NO_CLIENTS};

    fn read(pairs: &[(&str, &str)]) -> ParsedAnnotations {
        let pairs = pairs.iter().map(|(name, value)| (format!("{PREFIX}{name}"), (*value).to_owned()));
        ParsedAnnotations::read(Some(&pairs.collect()), Budgets::default().for_namespace("shop"))
    }

    #[test]
    fn parses_common_nginx_annotations() {
        let parsed = read(&[
            ("rewrite-target", "/$2"),
            ("ssl-redirect", "false"),
            ("proxy-body-size", "8m"),
            ("proxy-read-timeout", "3600"),
            ("backend-protocol", "GRPC"),
            ("whitelist-source-range", "10.0.0.0/8, 192.0.2.1"),
            ("affinity", "cookie"),
            ("session-cookie-name", "route"),
            ("permanent-redirect", "https://new.example"),
            ("permanent-redirect-code", "308"),
            ("canary", "true"),
            ("canary-weight", "30"),
            ("proxy-buffering", "off"),
            ("preserve-trailing-slash", "true"),
            ("denylist-source-range", "10.1.0.0/16"),
            ("upstream-vhost", "web.internal"),
            ("x-forwarded-prefix", "/shop"),
            ("limit-rpm", "30"),
            ("limit-connections", "9"),
            ("custom-http-errors", "404,503"),
            ("default-backend", "pages"),
            ("limit-whitelist", "10.0.0.0/8"),
        ]);
        let options = &parsed.options;
        assert_eq!(options.rewrite.as_deref(), Some("/$2"));
        assert_eq!((options.max_body, options.read_timeout, options.idle_timeout), (Some(8 << 20), 3600, 3600));
        assert_eq!((options.allow.len(), options.deny.len()), (2, 1));
        assert_eq!(options.host.as_deref(), Some("web.internal"));
        assert_eq!(options.rate_limits, [Limit { requests: 30, seconds: 60, burst: 150, status: 503 }]);
        assert_eq!(options.request_headers.set, [("X-Forwarded-Prefix".to_owned(), "/shop".to_owned())]);
        assert_eq!(options.affinity.as_ref().unwrap().cookie, "route");
        assert_eq!(options.redirect, Some(Redirect { to: "https://new.example".to_owned(), status: 308 }));
        assert_eq!((parsed.redirect, parsed.protocol), (false, Some(Protocol::H2c)));
        assert_eq!(parsed.canary.as_ref().unwrap().weight, 30);
        assert!(options.cors.is_none() && options.basic_auth.is_none());
        let pages = &parsed.pages;
        assert_eq!(
            (options.max_concurrent_requests, &pages.codes[..], pages.fallback.as_deref()),
            (Some(9), &[404, 503][..], Some("pages"))
        );
        assert!(parsed.unknown.is_empty() && parsed.invalid.is_empty(), "{parsed:?}");
    }

    #[test]
    fn redirect_keeps_its_code_and_reports_unknown_variables() {
        let to = "https://new.example$request_uri";
        let parsed = read(&[("temporal-redirect", to), ("temporal-redirect-code", "307")]);
        assert_eq!(
            (parsed.options.redirect, parsed.invalid),
            (Some(Redirect { to: to.to_owned(), status: 307 }), vec![])
        );
        let parsed = read(&[("temporal-redirect", to), ("temporal-redirect-code", "200")]);
        assert_eq!((parsed.options.redirect.unwrap().status, parsed.invalid.len()), (302, 1));
        let parsed = read(&[("permanent-redirect", "https://new.example/$geoip_a")]);
        assert!(
            parsed.options.redirect.is_some() && parsed.invalid[0].contains("$geoip_a has an unknown variable"),
            "{parsed:?}"
        );
    }

    #[test]
    fn reports_unknown_annotations_and_fails_closed() {
        let parsed = read(&[("server-snippet", "x"), ("stream-snippet", "x"), ("proxy-body-size", "many")]);
        assert_eq!(parsed.unknown, [format!("{PREFIX}stream-snippet"), format!("x in {PREFIX}server-snippet")]);
        assert_eq!((parsed.invalid.len(), parsed.options.allow.len()), (1, 0));
        for (name, value) in [
            ("auth-url", "oauth"),
            ("auth-response-headers", "X User"),
            ("whitelist-source-range", "10.0.0.0/33"),
            ("denylist-source-range", "all"),
            ("configuration-snippet", "auth_request /check;"),
            ("auth-snippet", "deny all;"),
            ("rewrite-target", "/public/$unknown"),
        ] {
            let parsed = read(&[(name, value)]);
            assert_eq!((&parsed.options.allow[..], parsed.invalid.len()), (&[NO_CLIENTS][..], 1), "{name}");
        }
        let parsed = read(&[("auth-url", "oauth"), ("whitelist-source-range", "0.0.0.0/0")]);
        assert_eq!(parsed.options.allow, [NO_CLIENTS], "who is on the list has not signed in");
        let parsed = read(&[("auth-url", "https://$host/auth"), ("auth-response-headers", "X-User, X-Email")]);
        assert!(parsed.invalid.is_empty() && parsed.options.allow.is_empty());
        assert_eq!(parsed.external_auth.unwrap().external_auth.told, ["X-User", "X-Email"]);
        let parsed = read(&[("auth-type", "digest")]);
        assert!(parsed.options.basic_auth.unwrap().users.is_empty());
    }

    #[test]
    fn snippets_set_and_read_the_headers_of_external_authentication() {
        let snippet = "proxy_set_header X-User $user; auth_request_set $user $upstream_http_x_auth_user;";
        let parsed = read(&[
            ("auth-url", "http://auth/check"),
            ("auth-snippet", "proxy_set_header X-Method $request_method;"),
            ("auth-request-redirect", "/back"),
            ("configuration-snippet", snippet),
        ]);
        assert!(
            parsed.unknown.is_empty() && parsed.invalid.is_empty() && parsed.options.allow.is_empty(),
            "{parsed:?}"
        );
        assert_eq!(proxy::Options::from(parsed.options.clone()).closed.len(), 1, "older nodes deny all requests");
        assert_eq!(parsed.options.nginx.auth_headers.len(), 2);
        assert_eq!(parsed.external_auth.unwrap().external_auth.told, ["x-auth-user"]);
        let parsed = read(&[("configuration-snippet", snippet)]);
        assert_eq!(parsed.options.request_headers.remove, ["X-User"]);
    }

    #[test]
    fn client_certificate_annotations_match_nginx() {
        let asked = |more: &[(&str, &str)]| {
            let parsed = read(&[&[("auth-tls-secret", "shop/ca")][..], more].concat());
            let clients = parsed.client_cert_auth.as_ref().map(|one| (one.demand, one.depth, one.passed));
            (clients, parsed.invalid.len(), parsed.options.allow.len())
        };
        assert_eq!(asked(&[]), (Some((ClientAuthMode::Answer, 1, false)), 0, 0));
        let all = [("auth-tls-verify-depth", "3"), ("auth-tls-pass-certificate-to-upstream", "true")];
        let with = |mode| [&all[..], &[("auth-tls-verify-client", mode)]].concat();
        assert_eq!(asked(&with("optional_no_ca")), (Some((ClientAuthMode::AnyAuthority, 3, true)), 0, 0));
        assert_eq!(asked(&with("sometimes")), (Some((ClientAuthMode::Answer, 3, true)), 1, 0));
        assert_eq!(asked(&with("off")), (None, 0, 0));
        for (pattern, shut) in [("CN=anna", 0), ("anna", 1), ("CN=(", 1)] {
            let parsed = read(&[("auth-tls-secret", "shop/ca"), ("auth-tls-match-cn", pattern)]);
            assert_eq!((parsed.options.allow.len(), parsed.invalid.len()), (shut, shut), "{pattern}");
            let subject = parsed.client_cert_auth.unwrap().subject;
            assert_eq!(subject.as_deref(), (shut == 0).then_some(pattern));
        }
        for alone in [("auth-tls-verify-client", "on"), ("auth-tls-match-cn", "CN=anna")] {
            let parsed = read(&[alone]);
            assert_eq!((parsed.invalid.len(), parsed.options.allow.len()), (1, 1), "by whom is not said");
        }
    }

    #[test]
    fn parses_nginx_sizes_and_durations() {
        assert_eq!(
            ["0", "1", "2k", "3M", "1g"].map(size),
            [0, 1, 2048, 3 << 20, 1 << 30].map(|n| Some((n > 0).then_some(n)))
        );
        assert_eq!([size(""), size("1x"), size("-1")], [None; 3]);
        assert_eq!([seconds("60"), seconds("5s"), seconds("0"), seconds("soon")], [Some(60), Some(5), None, None]);
    }
}
