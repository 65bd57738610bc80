//! Translates Middlewares into proxy options. A field that is not listed here is unsupported, and denies all requests.

use std::sync::Arc;

use objects::gateway::ReferenceGrant;
use objects::traefik::{Middleware, Named};
use proxy::{BasicAuthConfig, RegexRedirect};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use super::{
    PROVIDER, Traefik, Transport, access, error_pages, forward_auth, headers, paths, rate_limit, readings,
    resolve_reference,
};
use crate::annotations::{ParsedAnnotations, is_token};
use crate::namespace_budgets::Budget;
use crate::reference_grants::{INGRESSES, Referrer, TRAEFIK, permit};

/// The limit on Middlewares per route, because every request runs all of them.
const MAX_MIDDLEWARES: usize = 64;
/// The limit on nested chains.
const MAX_CHAIN_DEPTH: usize = 8;
/// Middlewares that are ignored, because they do not affect access or routing.
const IGNORED: [&str; 4] = ["circuitBreaker", "compress", "contentType", "grpcWeb"];
/// Fields of supported Middlewares that are ignored for the same reason.
const IGNORED_FIELDS: [(&str, &str); 3] =
    [("buffering", "maxResponseBodyBytes"), ("buffering", "retryExpression"), ("headers", headers::ORIGIN_PATTERNS)];
/// Splits a URL into its host and the part after its port.
const URL_PATTERN: &str = r"^https?://(\[[^\]/]+\]|[^:/]+)(?::\d+)?(.*)$";

/// The settings of Middlewares that need other objects.
#[derive(Debug, Default)]
pub(crate) struct PendingReferences {
    /// The port of the `errors` Service, if it is a name.
    pub(crate) error_port_name: Option<String>,
    /// The TLS settings of `forwardAuth`. `None` if the route has no such Middleware.
    pub(crate) auth_transport: Option<Transport>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RedirectScheme {
    scheme: String,
    #[serde(default)]
    port: Value,
    #[serde(default)]
    permanent: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RedirectRegex {
    regex: String,
    replacement: String,
    #[serde(default)]
    permanent: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct BasicAuth {
    secret: String,
    realm: Option<String>,
    #[serde(default)]
    remove_header: bool,
    header_field: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Buffering {
    #[serde(default)]
    max_request_body_bytes: u64,
    #[serde(rename = "memRequestBodyBytes")]
    _request: Option<IgnoredAny>,
    #[serde(rename = "memResponseBodyBytes")]
    _response: Option<IgnoredAny>,
    #[serde(rename = "maxResponseBodyBytes")]
    _response_limit: Option<IgnoredAny>,
    #[serde(rename = "retryExpression")]
    _retry: Option<IgnoredAny>,
}

/// Parses settings. A field that is null counts as absent, as it does with Traefik's CRDs.
pub(super) fn read<T: DeserializeOwned>(spec: &Value) -> Result<T, String> {
    let mut spec = spec.clone();
    if let Some(fields) = spec.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    serde_json::from_value(spec).map_err(|error| error.to_string())
}

/// Whether a Middleware can neither contain a secret nor reach a Service: it only redirects to another scheme, or sets
/// standard headers by flags and numbers. Every client of its owner's routes can see these settings.
fn is_public(middleware: &Middleware) -> bool {
    middleware.spec.iter().all(|(kind, spec)| match kind.as_str() {
        "redirectScheme" | "compress" => true,
        "headers" => {
            spec.as_object().is_some_and(|all| all.values().all(|value| value.is_boolean() || value.is_number()))
        }
        _ => false,
    })
}

impl Traefik {
    /// Applies the Middlewares that an Ingress in namespace `home` lists: `shop-strip@kubernetescrd, …`.
    pub(crate) fn apply_listed(
        &self,
        parsed: &mut ParsedAnnotations,
        home: &str,
        list: &str,
        grants: &[Arc<ReferenceGrant>],
        budget: Budget<'_>,
    ) {
        let names = list.split(',').map(str::trim).filter(|name| !name.is_empty());
        let names: Vec<Named> = names.map(|name| Named { name: name.to_owned(), namespace: None }).collect();
        self.apply(parsed, (INGRESSES, "Ingress", home), &names, grants, budget);
    }

    /// Applies Middlewares in order. One in another namespace needs a ReferenceGrant if it may contain secrets.
    pub(crate) fn apply(
        &self,
        parsed: &mut ParsedAnnotations,
        from: Referrer<'_>,
        names: &[Named],
        grants: &[Arc<ReferenceGrant>],
        budget: Budget<'_>,
    ) {
        let mut all = Vec::new();
        let found = if names.is_empty() { Ok(()) } else { budget.check_remaining() };
        let found = found.and_then(|()| self.gather(from, grants, names, 0, &mut all));
        let mut flaws: Vec<String> = found.err().into_iter().collect();
        for middleware in all {
            // A Middleware is read again for each route that uses it.
            if let Err(flaw) = budget.read(&middleware.spec) {
                flaws.push(flaw);
                break;
            }
            let (namespace, name) = (&middleware.metadata.namespace, &middleware.metadata.name);
            let (namespace, name) = (namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default());
            for (kind, spec) in middleware.spec.iter().filter(|(_, spec)| !spec.is_null()) {
                let ignored = IGNORED_FIELDS.into_iter().filter(|one| one.0 == kind.as_str() && !spec[one.1].is_null());
                parsed.unknown.extend(ignored.map(|(_, field)| format!("{field} of Middleware {namespace}/{name}")));
                if IGNORED.contains(&kind.as_str()) {
                    parsed.unknown.push(format!("{kind} of Middleware {namespace}/{name}"));
                } else if let Err(flaw) = apply_middleware(parsed, namespace, kind, spec, budget) {
                    flaws.push(format!("cannot apply {kind} of Middleware {namespace}/{name}: {flaw}"));
                }
            }
        }
        if !flaws.is_empty() {
            parsed.invalid.extend(flaws.into_iter().map(|flaw| format!("{flaw}; all requests are denied")));
            parsed.deny_all();
        }
    }

    /// The Middleware that an Ingress may use without a ReferenceGrant. The reference must have no other meaning, so
    /// that another namespace cannot replace a Middleware that restricts access.
    fn public_middleware(&self, (_, kind, own): Referrer<'_>, reference: &str) -> Option<&Arc<Middleware>> {
        if kind != "Ingress" || readings(reference).any(|(home, _)| home == own) {
            return None;
        }
        let mut found = readings(reference).filter_map(|(home, name)| self.middlewares.get(&format!("{home}/{name}")));
        found.next().filter(|middleware| is_public(middleware) && found.next().is_none())
    }

    /// Names the ReferenceGrant to create, if the Middleware exists.
    fn explain_missing(&self, (group, kind, own): Referrer<'_>, namespace: &str, reference: &str) -> String {
        let mut all = readings(reference).chain([(namespace, reference)]);
        match all.find(|(home, name)| self.middlewares.contains_key(&format!("{home}/{name}"))) {
            Some((home, name)) => format!(
                "no ReferenceGrant permits the reference to Middleware {home}/{name}: create one in namespace {home} \
                 with from: [{{group: {group}, kind: {kind}, namespace: {own}}}] and to: [{{group: {TRAEFIK}, kind: \
                 Middleware, name: {name}}}]"
            ),
            None => format!("Middleware {reference} does not exist"),
        }
    }

    /// Collects the named Middlewares, with chains expanded.
    fn gather<'a>(
        &'a self,
        from: Referrer<'_>,
        grants: &[Arc<ReferenceGrant>],
        names: &[Named],
        depth: usize,
        all: &mut Vec<&'a Middleware>,
    ) -> Result<(), String> {
        for named in names {
            let namespace = named.namespace.as_deref().unwrap_or(from.2);
            let permits = |home: &str, name: &str| permit(grants, from, (TRAEFIK, "Middleware", home, name));
            let name = &named.name;
            let found = if name.ends_with(PROVIDER) {
                resolve_reference(&self.middlewares, name, permits).or_else(|| self.public_middleware(from, name))
            } else {
                self.middlewares.get(&format!("{namespace}/{name}")).filter(|_| permits(namespace, name))
            };
            let found = found.ok_or_else(|| self.explain_missing(from, namespace, name))?;
            all.push(found);
            if all.len() > MAX_MIDDLEWARES || depth > MAX_CHAIN_DEPTH {
                return Err(format!("Middleware {name} exceeds the limit on the number or nesting of Middlewares"));
            }
            if let Some(chain) = found.spec.get("chain") {
                let names: Vec<Named> = read(&chain["middlewares"])?;
                let home = found.metadata.namespace.as_deref().unwrap_or_default();
                self.gather((TRAEFIK, "Middleware", home), grants, &names, depth + 1, all)?;
            }
        }
        Ok(())
    }
}

/// Applies one Middleware, whose namespace is `home`.
fn apply_middleware(
    parsed: &mut ParsedAnnotations,
    home: &str,
    kind: &str,
    spec: &Value,
    budget: Budget<'_>,
) -> Result<(), String> {
    let options = &mut parsed.options;
    if let Some(step) = paths::step(kind, spec, budget) {
        options.rewrite_steps.push(step?);
        return Ok(());
    }
    match kind {
        // The chain's members were already collected.
        "chain" => {}
        "redirectScheme" => {
            let RedirectScheme { scheme, port, permanent } = read(spec)?;
            let port = match &port {
                Value::Null => String::new(),
                Value::String(text) => text.clone(),
                other => other.to_string(),
            };
            match (scheme.as_str(), port.as_str()) {
                ("https", "" | "443") => {
                    (parsed.force_redirect, options.https_redirect_is_permanent) = (true, Some(permanent))
                }
                _ => options.regex_redirects.push(scheme_redirect(&scheme, &port, permanent)?),
            }
        }
        "redirectRegex" => {
            let RedirectRegex { regex: pattern, replacement: to, permanent } = read(spec)?;
            budget.check(&pattern)?;
            paths::check_replacement(&to)?;
            options.regex_redirects.push(RegexRedirect { pattern, to, permanent });
        }
        "ipAllowList" | "ipWhiteList" => access::apply_allow_list(options, spec)?,
        "encodedCharacters" => access::apply_encoded_characters(options, spec)?,
        "passTLSClientCert" => {
            // The backend gets no certificate, and clients must not be able to forge one.
            let names = ["X-Forwarded-Tls-Client-Cert", "X-Forwarded-Tls-Client-Cert-Info"];
            options.request_headers.remove.extend(names.map(str::to_owned));
            options.traefik.forwarded_headers = true;
            parsed.unknown.push(format!("{kind} of a Middleware in namespace {home}"));
        }
        "basicAuth" => {
            let BasicAuth { secret, realm, remove_header, header_field: told } = read(spec)?;
            if options.basic_auth.is_some() {
                return Err("the route already has basic authentication".to_owned());
            }
            let told = told.filter(|name| !name.is_empty());
            if !told.as_deref().is_none_or(is_token) {
                return Err("headerField is not a valid header name".to_owned());
            }
            let realm = realm.unwrap_or_else(|| "traefik".to_owned());
            options.basic_auth = Some(BasicAuthConfig { realm, users: Vec::new(), told });
            options.request_headers.remove.extend(remove_header.then(|| "Authorization".to_owned()));
            (parsed.auth_secret, parsed.auth_secret_namespace) = (Some(secret), Some(home.to_owned()));
        }
        "forwardAuth" => forward_auth::apply(parsed, home, spec, budget)?,
        "rateLimit" | "inFlightReq" | "retry" => {
            if rate_limit::apply(options, kind, spec).is_none() {
                parsed.unknown.push(format!("this {kind} configuration of a Middleware in namespace {home}"));
            }
        }
        "errors" => {
            if error_pages::apply(parsed, home, spec).is_none() {
                parsed.unknown.push(format!("this errors configuration of a Middleware in namespace {home}"));
            }
        }
        "buffering" => {
            let most = read::<Buffering>(spec)?.max_request_body_bytes;
            options.max_body = (most > 0).then_some(most);
        }
        "headers" => headers::write(options, spec)?,
        _ => return Err("this Middleware type is not supported".to_owned()),
    }
    Ok(())
}

/// A redirect to a scheme and port other than HTTPS on port 443.
fn scheme_redirect(scheme: &str, port: &str, permanent: bool) -> Result<RegexRedirect, String> {
    let port = match (scheme, port) {
        ("http", "" | "80") => String::new(),
        ("http" | "https", _) if port.parse::<u16>().is_ok() => format!(":{port}"),
        _ => return Err("scheme must be http or https, and port must be a number".to_owned()),
    };
    Ok(RegexRedirect { pattern: URL_PATTERN.to_owned(), to: format!("{scheme}://${{1}}{port}${{2}}"), permanent })
}

#[cfg(test)]
mod tests {
    use proxy::{Limit, RewriteStep};
    use serde_json::json;

    use super::*;
    use crate::namespace_budgets::Budgets;

    fn parse(specs: &[(&str, Value)], list: &str) -> ParsedAnnotations {
        parse_in_namespace("shop", specs, list)
    }

    /// The settings for an Ingress in namespace `home`.
    fn parse_in_namespace(home: &str, specs: &[(&str, Value)], list: &str) -> ParsedAnnotations {
        let make = |(name, spec): &(&str, Value)| -> Arc<Middleware> {
            Arc::new(
                serde_json::from_value(json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec})).unwrap(),
            )
        };
        let all: Vec<_> = specs.iter().map(make).collect();
        let budgets = Budgets::default();
        let mut parsed = ParsedAnnotations::read(None, budgets.for_namespace(home));
        Traefik::new(Vec::new(), &all, &[]).apply_listed(&mut parsed, home, list, &[], budgets.for_namespace(home));
        parsed
    }

    #[test]
    fn middlewares_become_options() {
        let specs = [
            ("https", json!({"redirectScheme": {"scheme": "https", "permanent": true}})),
            ("api", json!({"stripPrefix": {"prefixes": ["/api"]}})),
            ("old", json!({"redirectRegex": {"regex": "^http://old/(.*)", "replacement": "http://new/${1}"}})),
            ("users", json!({"basicAuth": {"secret": "users", "removeHeader": true, "headerField": "X-User"}})),
            ("near", json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8", "192.0.2.1"]}})),
            (
                "safe",
                json!({"headers": {"stsSeconds": 60, "stsPreload": true, "frameDeny": true, "sslRedirect": true,
                "customRequestHeaders": {"X-A": "1", "X-B": "", "Host": "web"}, "customResponseHeaders": {"Server": ""}}}),
            ),
            (
                "small",
                json!({"compress": {}, "buffering": {"maxRequestBodyBytes": 9}, "rateLimit": {"average": 5, "period": "1m"}}),
            ),
            (
                "all",
                json!({"chain": {"middlewares": [{"name": "https"}, {"name": "api"}, {"name": "users"}, {"name": "near"}]}}),
            ),
        ];
        let parsed = parse(
            &specs,
            "shop-all@kubernetescrd, shop-safe@kubernetescrd,shop-small@kubernetescrd,shop-old@kubernetescrd",
        );
        assert!(parsed.invalid.is_empty(), "{parsed:?}");
        assert_eq!(parsed.unknown, ["compress of Middleware shop/small"]);
        assert_eq!((parsed.force_redirect, parsed.options.https_redirect_is_permanent), (true, Some(true)));
        assert_eq!(parsed.options.rewrite_steps, [RewriteStep::Strip(vec!["/api".to_owned()])]);
        assert_eq!(
            (parsed.auth_secret.as_deref(), parsed.auth_secret_namespace.as_deref()),
            (Some("users"), Some("shop"))
        );
        let options = &parsed.options;
        assert_eq!(options.basic_auth.as_ref().and_then(|sign_in| sign_in.told.as_deref()), Some("X-User"));
        assert_eq!(
            (options.regex_redirects[0].to.as_str(), options.regex_redirects[0].permanent),
            ("http://new/${1}", false)
        );
        assert_eq!((options.allow.len(), options.max_body, options.host.as_deref()), (2, Some(9), Some("web")));
        assert_eq!(options.request_headers.remove, ["Authorization", "X-B"]);
        assert_eq!(options.rate_limits, [Limit { requests: 5, seconds: 60, burst: 0, status: 429 }]);
        let told: Vec<&str> = options.response_headers.set.iter().map(|(_, value)| value.as_str()).collect();
        assert_eq!(told, ["max-age=60; preload", "DENY"]);
        assert_eq!(options.response_headers.remove, ["Server"]);
    }

    #[test]
    fn forward_auth_uses_the_middleware_namespace() {
        let (heard, told) = (["Cookie"], ["Remote-User"]);
        let address = "http://auth.shop.svc/verify";
        let auth = json!({"address": address, "authRequestHeaders": heard, "authResponseHeaders": told, "trustForwardHeader": true});
        let asked = parse(&[("auth", json!({"forwardAuth": auth}))], "shop-auth@kubernetescrd").external_auth.unwrap();
        assert!(asked.external_auth.speaks && asked.external_auth.heard == heard && asked.external_auth.told == told);
        assert_eq!(asked.service, Some(("shop".to_owned(), "auth".to_owned())));
    }

    #[test]
    fn unsupported_middleware_denies_all_requests() {
        for spec in [
            json!({"digestAuth": {"secret": "users"}}),
            json!({"headers": {"deniedHosts": ["a"]}}),
            json!({"basicAuth": {"secret": "users", "headerField": "a b"}}),
            json!({"plugin": {"geoblock": {}}}),
            json!({"forwardAuth": {"address": "http://auth", "forwardBody": true}}),
            json!({"redirectScheme": {"scheme": "https", "port": "many"}}),
            json!({"stripPrefix": {"prefixes": ["api"]}}),
            json!({"chain": {"middlewares": [{"name": "x"}]}}),
            json!({"chain": {"middlewares": [{"name": "gone"}]}}),
        ] {
            let parsed = parse(&[("x", spec.clone())], "shop-x@kubernetescrd");
            assert_eq!((parsed.invalid.len(), parsed.options.allow.len()), (1, 1), "{spec}: {parsed:?}");
        }
        assert_eq!(parse(&[], "shop-x@kubernetescrd").options.allow.len(), 1, "it does not exist");
        let secret = json!({"headers": {"customRequestHeaders": {"Authorization": "Bearer x"}}});
        let thief = parse_in_namespace("thief", &[("x", secret)], "shop-x@kubernetescrd");
        assert!(thief.invalid[0].contains("no ReferenceGrant") && thief.options.request_headers.set.is_empty());
    }

    #[test]
    fn harmless_and_supported_fields_do_not_deny_requests() {
        let auth = json!({"address": "http://auth", "authResponseHeadersRegex": "^X-", "headerField": "X-User",
            "addAuthCookiesToResponse": ["id"], "maxBodySize": 1, "maxResponseBodySize": 1, "forwardBody": false,
            "preserveRequestMethod": true, "tls": {"insecureSkipVerify": true}, "authRequestHeaders": null});
        for spec in [
            json!({"forwardAuth": auth}),
            json!({"buffering": {"maxResponseBodyBytes": 1, "retryExpression": "IsNetworkError()"}}),
            json!({"headers": {"allowedHosts": ["a"], "accessControlAllowOriginListRegex": ["a"]}}),
            json!({"ipAllowList": {"sourceRange": ["::/0"], "ipStrategy": {"depth": 1, "ipv6Subnet": 64}}}),
            json!({"redirectScheme": {"scheme": "https", "port": "8443"}}),
            json!({"encodedCharacters": {"allowEncodedSlash": true}}),
            json!({"passTLSClientCert": {"pem": true}}),
        ] {
            let parsed = parse(&[("x", spec.clone())], "shop-x@kubernetescrd");
            assert!(parsed.invalid.is_empty() && parsed.options.allow.is_empty(), "{spec}: {parsed:?}");
        }
    }

    #[test]
    fn only_middlewares_without_secrets_are_shared_without_a_grant() {
        let shared = |spec: Value| parse_in_namespace("other", &[("x", spec)], "shop-x@kubernetescrd");
        assert!(shared(json!({"redirectScheme": {"scheme": "https"}})).force_redirect);
        assert!(shared(json!({"headers": {"stsSeconds": 9, "frameDeny": true}})).invalid.is_empty());
        let denied = shared(json!({"redirectRegex": {"regex": "a", "replacement": "https://b/?token=c"}}));
        let grant = "in namespace shop with from: [{group: networking.k8s.io, kind: Ingress, namespace: other}]";
        assert!(denied.invalid[0].contains(grant), "{denied:?}");
        let redirect = [("eu-login", json!({"redirectScheme": {"scheme": "https"}}))];
        let own = parse_in_namespace("shop-eu", &redirect, "shop-eu-login@kubernetescrd");
        assert_eq!(own.options.allow.len(), 1, "it must not stand in for a missing Middleware of shop-eu");
    }
}
