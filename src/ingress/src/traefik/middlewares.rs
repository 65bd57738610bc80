//! Translates Middlewares into proxy options. A field that is not listed here is unsupported, and denies all requests.

use std::sync::Arc;

use ipnet::IpNet;
use objects::gateway::ReferenceGrant;
use objects::traefik::{Middleware, Named};
use proxy::{BasicAuthConfig, RegexRedirect, has_known_variables};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use super::{PROVIDER, Traefik, error_pages, headers, paths, rate_limit, resolve_reference};
use crate::annotations::{ExternalAuthService, ParsedAnnotations, is_token, ranges};
use crate::namespace_budgets::Budget;
use crate::reference_grants::{INGRESSES, Referrer, TRAEFIK, permit};

/// The limit on Middlewares per route, because every request runs all of them.
const MAX_MIDDLEWARES: usize = 64;
/// The limit on nested chains.
const MAX_CHAIN_DEPTH: usize = 8;
/// Middlewares that are ignored, because they do not affect access or routing.
const IGNORED: [&str; 4] = ["circuitBreaker", "compress", "contentType", "grpcWeb"];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RedirectScheme {
    scheme: String,
    port: Option<String>,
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
struct IpAllowList {
    source_range: Vec<String>,
    #[serde(default)]
    ip_strategy: IpStrategy,
    /// Rejected clients always get status 403.
    #[serde(rename = "rejectStatusCode")]
    _status: Option<IgnoredAny>,
}

/// Selects the client's address among those that proxies report.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct IpStrategy {
    depth: u32,
    #[serde(rename = "excludedIPs")]
    excluded: Vec<String>,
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
struct ForwardAuth {
    address: String,
    #[serde(default)]
    auth_request_headers: Vec<String>,
    #[serde(default)]
    auth_response_headers: Vec<String>,
    #[serde(rename = "authSigninURL")]
    sign_in: Option<String>,
    #[serde(rename = "trustForwardHeader")]
    _trust: Option<IgnoredAny>,
    #[serde(rename = "preserveLocationHeader")]
    _location: Option<IgnoredAny>,
    #[serde(rename = "maxResponseBodySize")]
    _size: Option<IgnoredAny>,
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
}

pub(super) fn read<T: DeserializeOwned>(spec: &Value) -> Result<T, String> {
    serde_json::from_value(spec.clone()).map_err(|error| error.to_string())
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

    /// Applies Middlewares in order. One in another namespace needs a ReferenceGrant, because it may contain passwords.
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
            for (kind, spec) in &middleware.spec {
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
                resolve_reference(&self.middlewares, name, permits)
            } else {
                self.middlewares.get(&format!("{namespace}/{name}")).filter(|_| permits(namespace, name))
            };
            let missing = || format!("Middleware {name} does not exist, or no ReferenceGrant permits the reference");
            let found = found.ok_or_else(missing)?;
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
        options.steps.push(step?);
        return Ok(());
    }
    match kind {
        // The chain's members were already collected.
        "chain" => {}
        "redirectScheme" => {
            let RedirectScheme { scheme, port, permanent } = read(spec)?;
            if scheme != "https" || port.is_some_and(|port| !matches!(port.as_str(), "" | "443")) {
                return Err("only redirects to https on port 443 are supported".to_owned());
            }
            (parsed.force_redirect, options.lasting) = (true, Some(permanent));
        }
        "redirectRegex" => {
            let RedirectRegex { regex: pattern, replacement: to, permanent } = read(spec)?;
            budget.check(&pattern)?;
            paths::check_replacement(&to)?;
            options.moves.push(RegexRedirect { pattern, to, permanent });
        }
        "ipAllowList" | "ipWhiteList" => {
            let allowed = listed_addresses(spec)?;
            if !options.allow.is_empty() {
                return Err("the route already has an IP allowlist".to_owned());
            }
            options.allow = allowed;
        }
        "basicAuth" => {
            let BasicAuth { secret, realm, remove_header, header_field: told } = read(spec)?;
            if options.sign_in.is_some() {
                return Err("the route already has basic authentication".to_owned());
            }
            let told = told.filter(|name| !name.is_empty());
            if !told.as_deref().is_none_or(is_token) {
                return Err("headerField is not a valid header name".to_owned());
            }
            let realm = realm.unwrap_or_else(|| "traefik".to_owned());
            options.sign_in = Some(BasicAuthConfig { realm, users: Vec::new(), told });
            options.request_headers.remove.extend(remove_header.then(|| "Authorization".to_owned()));
            (parsed.auth_secret, parsed.auth_secret_namespace) = (Some(secret), Some(home.to_owned()));
        }
        "forwardAuth" => {
            let auth: ForwardAuth = read(spec)?;
            let mut asked =
                ExternalAuthService::from_url(&auth.address).ok_or("address is not a valid HTTP or HTTPS URL")?;
            if parsed.external_auth.is_some() || !auth.sign_in.as_deref().is_none_or(has_known_variables) {
                return Err(
                    "the route already has external authentication, or authSigninURL contains variables".to_owned()
                );
            }
            paths::bounded(&auth.auth_request_headers)?;
            (asked.external_auth.heard, asked.external_auth.told) =
                (auth.auth_request_headers, auth.auth_response_headers);
            (asked.external_auth.sign_in, asked.external_auth.speaks) = (auth.sign_in, true);
            asked.referrer_namespace = Some(home.to_owned());
            parsed.external_auth = Some(asked);
        }
        "rateLimit" | "inFlightReq" | "retry" => {
            if rate_limit::apply(options, kind, spec).is_none() {
                parsed.unknown.push(format!("this {kind} configuration of a Middleware in namespace {home}"));
            }
        }
        "errors" => match error_pages::read(home, spec) {
            Some(pages) => parsed.pages.errors = Some(pages),
            None => parsed.unknown.push(format!("this errors configuration of a Middleware in namespace {home}")),
        },
        "buffering" => {
            let most = read::<Buffering>(spec)?.max_request_body_bytes;
            options.max_body = (most > 0).then_some(most);
        }
        "headers" => headers::write(options, spec)?,
        _ => return Err("this Middleware type is not supported".to_owned()),
    }
    Ok(())
}

pub(super) fn listed_addresses(spec: &Value) -> Result<Vec<IpNet>, String> {
    let IpAllowList { source_range, ip_strategy: IpStrategy { depth, excluded }, .. } = read(spec)?;
    if depth > 0 || !excluded.is_empty() {
        return Err("ipStrategy is not supported; list the upstream proxies in the IngressClass annotation \
             rk.io/trusted-proxies instead"
            .to_owned());
    }
    ranges(&source_range.join(","))
        .ok_or_else(|| "sourceRange must be a non-empty list of IP addresses or CIDRs".to_owned())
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
        assert_eq!((parsed.force_redirect, parsed.options.lasting), (true, Some(true)));
        assert_eq!(parsed.options.steps, [RewriteStep::Strip(vec!["/api".to_owned()])]);
        assert_eq!(
            (parsed.auth_secret.as_deref(), parsed.auth_secret_namespace.as_deref()),
            (Some("users"), Some("shop"))
        );
        let options = &parsed.options;
        assert_eq!(options.sign_in.as_ref().and_then(|sign_in| sign_in.told.as_deref()), Some("X-User"));
        assert_eq!((options.moves[0].to.as_str(), options.moves[0].permanent), ("http://new/${1}", false));
        assert_eq!((options.allow.len(), options.max_body, options.host.as_deref()), (2, Some(9), Some("web")));
        assert_eq!(options.request_headers.remove, ["Authorization", "X-B"]);
        assert_eq!(options.limits, [Limit { requests: 5, seconds: 60, burst: 0, status: 429 }]);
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
            json!({"headers": {"allowedHosts": ["a"]}}),
            json!({"basicAuth": {"secret": "users", "headerField": "a b"}}),
            json!({"plugin": {"geoblock": {}}}),
            json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8"], "ipStrategy": {"depth": 1}}}),
            json!({"redirectScheme": {"scheme": "https", "port": "8443"}}),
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
}
