//! Middlewares as options of the proxy. A field that is not listed here cannot be followed, and shuts the door.

use std::sync::Arc;

use ipnet::IpNet;
use objects::gateway::ReferenceGrant;
use objects::traefik::{Middleware, Named};
use proxy::{Move, SignIn, has_known_variables};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use super::{PROVIDER, Traefik, errors, headers, listed, paths, traffic};
use crate::annotations::{Asked, Wishes, is_token, ranges};
use crate::budgets::Budget;
use crate::grants::{INGRESSES, Referrer, TRAEFIK, permit};

/// Of one route: each request pays for all of them.
const MOST: usize = 64;
/// Chains within chains.
const DEEPEST: usize = 8;
/// They change how much is sent, and how often, but not who gets what.
const NEEDLESS: [&str; 4] = ["circuitBreaker", "compress", "contentType", "grpcWeb"];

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
    /// Others are told by 403.
    #[serde(rename = "rejectStatusCode")]
    _status: Option<IgnoredAny>,
}

/// Which of the addresses that proxies tell of is the client's.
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
    /// Adds what the middlewares ask for that an Ingress of the namespace `home` names: `shop-strip@kubernetescrd, …`.
    pub(crate) fn apply_listed(
        &self,
        wishes: &mut Wishes,
        home: &str,
        list: &str,
        grants: &[Arc<ReferenceGrant>],
        budget: Budget<'_>,
    ) {
        let names = list.split(',').map(str::trim).filter(|name| !name.is_empty());
        let names: Vec<Named> = names.map(|name| Named { name: name.to_owned(), namespace: None }).collect();
        self.apply(wishes, (INGRESSES, "Ingress", home), &names, grants, budget);
    }

    /// Adds what middlewares ask for, one after another. Those of other namespaces may have passwords in them, and have to be granted.
    pub(crate) fn apply(
        &self,
        wishes: &mut Wishes,
        from: Referrer<'_>,
        names: &[Named],
        grants: &[Arc<ReferenceGrant>],
        budget: Budget<'_>,
    ) {
        let mut all = Vec::new();
        let found = if names.is_empty() { Ok(()) } else { budget.left() };
        let found = found.and_then(|()| self.gather(from, grants, names, 0, &mut all));
        let mut flaws: Vec<String> = found.err().into_iter().collect();
        for middleware in all {
            // However many routes have it, it is read for each.
            if let Err(flaw) = budget.read(&middleware.spec) {
                flaws.push(flaw);
                break;
            }
            let (namespace, name) = (&middleware.metadata.namespace, &middleware.metadata.name);
            let (namespace, name) = (namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default());
            for (kind, spec) in &middleware.spec {
                if NEEDLESS.contains(&kind.as_str()) {
                    wishes.unknown.push(format!("{kind} of Middleware {namespace}/{name}"));
                } else if let Err(flaw) = follow(wishes, namespace, kind, spec, budget) {
                    flaws.push(format!("{kind} of Middleware {namespace}/{name} cannot be followed: {flaw}"));
                }
            }
        }
        if !flaws.is_empty() {
            wishes.wrong.extend(flaws.into_iter().map(|flaw| format!("{flaw}. Nobody is let in")));
            wishes.shut();
        }
    }

    /// Those that are named, and what their chains name.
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
                listed(&self.middlewares, name, permits)
            } else {
                self.middlewares.get(&format!("{namespace}/{name}")).filter(|_| permits(namespace, name))
            };
            let missing = || format!("there is no Middleware {name}, or no ReferenceGrant lets it be used");
            let found = found.ok_or_else(missing)?;
            all.push(found);
            if all.len() > MOST || depth > DEEPEST {
                return Err(format!("{name} is one Middleware too many"));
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

/// `home`: the namespace of the Middleware.
fn follow(wishes: &mut Wishes, home: &str, kind: &str, spec: &Value, budget: Budget<'_>) -> Result<(), String> {
    let options = &mut wishes.options;
    if let Some(step) = paths::step(kind, spec, budget) {
        options.steps.push(step?);
        return Ok(());
    }
    match kind {
        // Its parts are there already.
        "chain" => {}
        "redirectScheme" => {
            let RedirectScheme { scheme, port, permanent } = read(spec)?;
            if scheme != "https" || port.is_some_and(|port| !matches!(port.as_str(), "" | "443")) {
                return Err("people are sent to https alone, on port 443".to_owned());
            }
            (wishes.force_redirect, options.lasting) = (true, Some(permanent));
        }
        "redirectRegex" => {
            let RedirectRegex { regex: pattern, replacement: to, permanent } = read(spec)?;
            budget.check(&pattern)?;
            paths::affordable(&to)?;
            options.moves.push(Move { pattern, to, permanent });
        }
        "ipAllowList" | "ipWhiteList" => {
            let allowed = listed_addresses(spec)?;
            if !options.allow.is_empty() {
                return Err("there is another list of addresses".to_owned());
            }
            options.allow = allowed;
        }
        "basicAuth" => {
            let BasicAuth { secret, realm, remove_header, header_field: told } = read(spec)?;
            if options.sign_in.is_some() {
                return Err("there are other passwords".to_owned());
            }
            let told = told.filter(|name| !name.is_empty());
            if !told.as_deref().is_none_or(is_token) {
                return Err("headerField is no name of a header".to_owned());
            }
            let realm = realm.unwrap_or_else(|| "traefik".to_owned());
            options.sign_in = Some(SignIn { realm, users: Vec::new(), told });
            options.request_headers.remove.extend(remove_header.then(|| "Authorization".to_owned()));
            (wishes.passwords, wishes.home) = (Some(secret), Some(home.to_owned()));
        }
        "forwardAuth" => {
            let auth: ForwardAuth = read(spec)?;
            let mut asked = Asked::at(&auth.address).ok_or("address is none of HTTP")?;
            if wishes.asked.is_some() || !auth.sign_in.as_deref().is_none_or(has_known_variables) {
                return Err("another service decides, too, or authSigninURL has variables".to_owned());
            }
            paths::bounded(&auth.auth_request_headers)?;
            (asked.inquiry.heard, asked.inquiry.told) = (auth.auth_request_headers, auth.auth_response_headers);
            (asked.inquiry.sign_in, asked.inquiry.speaks) = (auth.sign_in, true);
            asked.home = Some(home.to_owned());
            wishes.asked = Some(asked);
        }
        "rateLimit" | "inFlightReq" | "retry" => {
            if traffic::apply(options, kind, spec).is_none() {
                wishes.unknown.push(format!("{kind} of a Middleware of {home}, as it is written"));
            }
        }
        "errors" => match errors::read(home, spec) {
            Some(pages) => wishes.pages.errors = Some(pages),
            None => wishes.unknown.push(format!("errors of a Middleware of {home}, as it is written")),
        },
        "buffering" => {
            let most = read::<Buffering>(spec)?.max_request_body_bytes;
            options.max_body = (most > 0).then_some(most);
        }
        "headers" => headers::write(options, spec)?,
        _ => return Err("rk has nothing like it".to_owned()),
    }
    Ok(())
}

pub(super) fn listed_addresses(spec: &Value) -> Result<Vec<IpNet>, String> {
    let IpAllowList { source_range, ip_strategy: IpStrategy { depth, excluded }, .. } = read(spec)?;
    if depth > 0 || !excluded.is_empty() {
        return Err(
            "leave out ipStrategy, and name the proxies in front on the IngressClass, by rk.io/trusted-proxies"
                .to_owned(),
        );
    }
    ranges(&source_range.join(",")).ok_or_else(|| "sourceRange has something else than addresses, or none".to_owned())
}

#[cfg(test)]
mod tests {
    use proxy::{Limit, Step};
    use serde_json::json;

    use super::*;
    use crate::budgets::Budgets;

    fn wishes(specs: &[(&str, Value)], list: &str) -> Wishes {
        wishes_of("shop", specs, list)
    }

    /// Of an Ingress of the namespace `home`.
    fn wishes_of(home: &str, specs: &[(&str, Value)], list: &str) -> Wishes {
        let make = |(name, spec): &(&str, Value)| -> Arc<Middleware> {
            Arc::new(
                serde_json::from_value(json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec})).unwrap(),
            )
        };
        let all: Vec<_> = specs.iter().map(make).collect();
        let budgets = Budgets::default();
        let mut wishes = Wishes::read(None, budgets.of(home));
        Traefik::new(Vec::new(), &all, &[]).apply_listed(&mut wishes, home, list, &[], budgets.of(home));
        wishes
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
        let wishes = wishes(
            &specs,
            "shop-all@kubernetescrd, shop-safe@kubernetescrd,shop-small@kubernetescrd,shop-old@kubernetescrd",
        );
        assert!(wishes.wrong.is_empty(), "{wishes:?}");
        assert_eq!(wishes.unknown, ["compress of Middleware shop/small"]);
        assert_eq!((wishes.force_redirect, wishes.options.lasting), (true, Some(true)));
        assert_eq!(wishes.options.steps, [Step::Strip(vec!["/api".to_owned()])]);
        assert_eq!((wishes.passwords.as_deref(), wishes.home.as_deref()), (Some("users"), Some("shop")));
        let options = &wishes.options;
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
    fn a_service_that_decides_speaks_for_itself() {
        let (heard, told) = (["Cookie"], ["Remote-User"]);
        let address = "http://auth.shop.svc/verify";
        let auth = json!({"address": address, "authRequestHeaders": heard, "authResponseHeaders": told, "trustForwardHeader": true});
        let asked = wishes(&[("auth", json!({"forwardAuth": auth}))], "shop-auth@kubernetescrd").asked.unwrap();
        assert!(asked.inquiry.speaks && asked.inquiry.heard == heard && asked.inquiry.told == told);
        assert_eq!(asked.service, Some(("shop".to_owned(), "auth".to_owned())));
    }

    #[test]
    fn nobody_gets_past_a_middleware_that_cannot_be_followed() {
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
            let wishes = wishes(&[("x", spec.clone())], "shop-x@kubernetescrd");
            assert_eq!((wishes.wrong.len(), wishes.options.allow.len()), (1, 1), "{spec}: {wishes:?}");
        }
        assert_eq!(wishes(&[], "shop-x@kubernetescrd").options.allow.len(), 1, "it does not exist");
        let secret = json!({"headers": {"customRequestHeaders": {"Authorization": "Bearer x"}}});
        let thief = wishes_of("thief", &[("x", secret)], "shop-x@kubernetescrd");
        assert!(thief.wrong[0].contains("no ReferenceGrant") && thief.options.request_headers.set.is_empty());
    }
}
