//! Settings for all Ingresses, from an rk IngressClass and the ingress-nginx ConfigMap that it names. Many ConfigMap
//! keys are also annotations, and are the default for Ingresses that do not set them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use proxy::Proxies;
use proxy::internal::Options;

use super::{CompileInputs, Problem};
use crate::annotations::{PREFIX, ParsedAnnotations, addresses, ranges};
use crate::classes;

/// The upstream proxies whose `X-Forwarded-…` headers are trusted, and those that send the PROXY protocol.
const TRUSTED: &str = "rk.io/trusted-proxies";
const PROXY_PROTOCOL_FROM: &str = "rk.io/proxy-protocol-from";
/// Annotations that name ingress-nginx ConfigMaps as `NAMESPACE/NAME`.
const CONFIGURATION: &str = "rk.io/nginx-configuration";
pub(super) const TCP: &str = "rk.io/tcp-services";
pub(super) const UDP: &str = "rk.io/udp-services";

/// ConfigMap keys that are also annotations, after removing any `global-` prefix.
const SHARED: [&str; 13] = [
    "global-auth-url",
    "global-auth-method",
    "global-auth-signin",
    "global-auth-signin-redirect-param",
    "global-auth-response-headers",
    "proxy-body-size",
    "proxy-connect-timeout",
    "proxy-read-timeout",
    "proxy-send-timeout",
    "ssl-redirect",
    "force-ssl-redirect",
    "whitelist-source-range",
    "denylist-source-range",
];
/// Two names for the same setting.
const LISTS: (&str, &str) = ("whitelist-source-range", "allowlist-source-range");
/// Unsupported keys that are reported, because they affect clients or access control.
const UNSUPPORTED: [&str; 9] = [
    "add-headers",
    "block-cidrs",
    "block-referers",
    "block-user-agents",
    "custom-http-errors",
    "http-snippet",
    "location-snippet",
    "proxy-set-headers",
    "server-snippet",
];
const HSTS: &str = "Strict-Transport-Security";
/// The path of ACME HTTP-01 challenges, which are fetched without credentials.
const ACME_CHALLENGE_PATH: &str = "/.well-known/acme-challenge";

#[derive(Default)]
pub(super) struct Settings {
    pub(super) proxies: Proxies,
    /// Default annotations.
    defaults: BTreeMap<String, String>,
    /// The HSTS header for all responses.
    hsts: Option<String>,
}

type Annotations = BTreeMap<String, String>;

fn annotation<'c>(class: &'c IngressClass, name: &str) -> Option<&'c String> {
    class.metadata.annotations.as_ref()?.get(name)
}

/// Returns the namespace and name of each ConfigMap that the IngressClasses reference.
pub fn class_config_maps(classes: &[Arc<IngressClass>]) -> BTreeSet<(String, String)> {
    let own = classes.iter().filter(|class| classes::is_own(class));
    let named =
        own.flat_map(|class| [CONFIGURATION, TCP, UDP].into_iter().filter_map(move |name| annotation(class, name)));
    named.filter_map(|name| name.split_once('/')).map(|(home, name)| (home.to_owned(), name.to_owned())).collect()
}

/// The ConfigMap that a class annotation names. Reports an event if it does not exist.
pub(super) fn referenced_config_map(
    around: &CompileInputs<'_>,
    class: &IngressClass,
    key: &str,
    problems: &mut BTreeSet<Problem>,
) -> Option<Arc<ConfigMap>> {
    let wanted = annotation(class, key)?;
    let found = wanted.split_once('/').and_then(|(namespace, name)| (around.config_map)(namespace, name));
    if found.is_none() {
        let message = format!("{key}: ConfigMap {wanted:?} does not exist (expected NAMESPACE/NAME)");
        problems.insert(class_problem(class, message));
    }
    found
}

pub(super) fn class_problem(class: &IngressClass, message: String) -> Problem {
    let name = class.metadata.name.clone().unwrap_or_default();
    Problem { kind: "IngressClass", namespace: String::new(), name, reason: "AnnotationInvalid", message }
}

/// Whether the Ingress sets its own external authentication or disables the global one.
fn overrides_global_auth(own: &Annotations) -> bool {
    let is_off = |value: &String| value.trim().eq_ignore_ascii_case("false");
    own.contains_key(&format!("{PREFIX}auth-url"))
        || own.get(&format!("{PREFIX}enable-global-auth")).is_some_and(is_off)
}

/// Adjusts global authentication. It needs no ReferenceGrant, because an administrator configured it, and it does not
/// apply to ACME challenges.
pub(super) fn adjust_global_auth(parsed: &mut ParsedAnnotations, ingress: &Ingress) {
    if ingress.metadata.annotations.as_ref().is_some_and(|own| own.contains_key(&format!("{PREFIX}auth-url"))) {
        return;
    }
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    let mut paths = rules.filter_map(|rule| rule.http.as_ref()).flat_map(|http| &http.paths).peekable();
    let is_more = paths.peek().is_none() || ingress.spec.as_ref().is_some_and(|spec| spec.default_backend.is_some());
    if !is_more && paths.all(|path| path.path.as_ref().is_some_and(|path| path.starts_with(ACME_CHALLENGE_PATH))) {
        parsed.external_auth = None;
    }
    if let Some(requested) = &mut parsed.external_auth {
        requested.is_global = true;
    }
}

impl Settings {
    pub(super) fn new(around: &CompileInputs<'_>, problems: &mut BTreeSet<Problem>) -> Self {
        let mut settings = Self::default();
        for class in around.classes.iter().filter(|class| classes::is_own(class)) {
            let annotations = class.metadata.annotations.as_ref();
            settings.proxies.trusted.extend(addresses(annotations, TRUSTED));
            settings.proxies.announcing.extend(addresses(annotations, PROXY_PROTOCOL_FROM));
            if let Some(map) = referenced_config_map(around, class, CONFIGURATION, problems) {
                let flaws = settings.read(map.data.as_ref());
                problems.extend(flaws.into_iter().map(|flaw| class_problem(class, flaw)));
            }
        }
        settings
    }

    /// Applies the supported keys and returns errors for the others.
    fn read(&mut self, data: Option<&Annotations>) -> Vec<String> {
        let get = |key: &str| data.and_then(|data| data.get(key)).map(|value| value.trim());
        let is_on = |key: &str| get(key).is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let name = |key: &str| format!("{PREFIX}{}", key.trim_start_matches("global-"));
        let shared = SHARED.iter().filter_map(|key| Some((name(key), get(key)?.to_owned())));
        self.defaults.extend(shared.filter(|(_, value)| !value.is_empty()));
        let in_front: Option<Vec<IpNet>> = get("proxy-real-ip-cidr").and_then(ranges);
        let missing = UNSUPPORTED.iter().filter(|key| get(key).is_some_and(|value| !value.is_empty()));
        let mut flaws: Vec<String> = missing.map(|key| format!("{CONFIGURATION}: {key} is not supported")).collect();
        for (key, list) in
            [("use-forwarded-headers", &mut self.proxies.trusted), ("use-proxy-protocol", &mut self.proxies.announcing)]
        {
            match &in_front {
                Some(in_front) if is_on(key) => list.extend(in_front),
                // Otherwise any client could forge its address.
                None if is_on(key) => {
                    flaws.push(format!("{key} requires proxy-real-ip-cidr with the addresses of the trusted proxies"))
                }
                _ => {}
            }
        }
        if is_on("hsts") {
            let age = get("hsts-max-age").and_then(|age| age.parse::<u64>().ok()).unwrap_or(31_536_000);
            let domains = if get("hsts-include-subdomains") == Some("false") { "" } else { "; includeSubDomains" };
            let preload = if is_on("hsts-preload") { "; preload" } else { "" };
            self.hsts = Some(format!("max-age={age}{domains}{preload}"));
        }
        flaws
    }

    /// An Ingress's annotations, merged with the defaults.
    pub(super) fn with_defaults<'a>(&self, own: Option<&'a Annotations>) -> Cow<'a, Annotations> {
        let mut all = own.map_or_else(|| Cow::Owned(Annotations::new()), Cow::Borrowed);
        let is_apart = own.is_some_and(overrides_global_auth);
        for (key, value) in &self.defaults {
            let is_listed = key.ends_with(LISTS.0) && all.contains_key(&format!("{PREFIX}{}", LISTS.1));
            let is_replaced = is_listed || (is_apart && key.contains("/auth-"));
            if !is_replaced && !all.contains_key(key) {
                all.to_mut().insert(key.clone(), value.clone());
            }
        }
        all
    }

    /// Adds the response headers that apply to all Ingresses.
    pub(super) fn add_global_headers(&self, options: &mut Options) {
        let has_own = options.response_headers.set.iter().any(|(name, _)| name.eq_ignore_ascii_case(HSTS));
        let hsts = self.hsts.clone().filter(|_| !has_own);
        options.response_headers.set.extend(hsts.map(|value| (HSTS.to_owned(), value)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace_budgets::Budgets;

    fn map(pairs: &[(&str, &str)]) -> Annotations {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn config_map_provides_annotation_defaults() {
        let mut settings = Settings::default();
        let told = map(&[
            ("proxy-body-size", "8m"),
            ("whitelist-source-range", "10.0.0.0/8"),
            ("use-forwarded-headers", "true"),
            ("use-proxy-protocol", "false"),
            ("proxy-real-ip-cidr", "192.0.2.0/24"),
            ("hsts", "true"),
            ("hsts-max-age", "60"),
            ("worker-processes", "4"),
        ]);
        assert!(settings.read(Some(&told)).is_empty());
        assert_eq!((settings.proxies.trusted.len(), settings.proxies.announcing.len()), (1, 0));
        let key = |name: &str| format!("{PREFIX}{name}");
        let own =
            map(&[(key("proxy-body-size").as_str(), "1m"), (key("allowlist-source-range").as_str(), "0.0.0.0/0")]);
        assert_eq!(*settings.with_defaults(Some(&own)), own);
        let usual =
            map(&[(key("proxy-body-size").as_str(), "8m"), (key("whitelist-source-range").as_str(), "10.0.0.0/8")]);
        assert_eq!(*settings.with_defaults(None), usual);
        let mut options = Options::default();
        settings.add_global_headers(&mut options);
        settings.add_global_headers(&mut options);
        assert_eq!(options.response_headers.set, [(HSTS.to_owned(), "max-age=60; includeSubDomains".to_owned())]);
    }

    #[test]
    fn global_auth_applies_unless_overridden() {
        let mut settings = Settings::default();
        let told =
            map(&[("global-auth-url", "http://a.b.svc"), ("global-auth-signin", "https://a"), ("block-cidrs", "::/0")]);
        assert_eq!(settings.read(Some(&told)), ["rk.io/nginx-configuration: block-cidrs is not supported"]);
        let key = |name: &str| format!("{PREFIX}{name}");
        let usual = map(&[(key("auth-url").as_str(), "http://a.b.svc"), (key("auth-signin").as_str(), "https://a")]);
        assert_eq!(*settings.with_defaults(None), usual);
        for (name, value) in [("auth-url", "http://c.d.svc"), ("enable-global-auth", "false")] {
            let own = map(&[(key(name).as_str(), value)]);
            assert_eq!(*settings.with_defaults(Some(&own)), own);
        }
        let is_global = |path: &str| {
            let rules = serde_json::json!([{"http": {"paths": [{"path": path, "pathType": "Exact", "backend": {}}]}}]);
            let ingress: Ingress =
                serde_json::from_value(serde_json::json!({"metadata": {}, "spec": {"rules": rules}})).unwrap();
            let mut parsed = ParsedAnnotations::read(Some(&usual), Budgets::default().for_namespace("shop"));
            adjust_global_auth(&mut parsed, &ingress);
            parsed.external_auth.map(|asked| asked.is_global)
        };
        assert_eq!(is_global("/"), Some(true));
        assert_eq!(is_global("/.well-known/acme-challenge/x"), None);
    }

    #[test]
    fn trusts_only_listed_proxy_addresses() {
        let mut settings = Settings::default();
        let flaws = settings.read(Some(&map(&[("use-forwarded-headers", "true"), ("use-proxy-protocol", "true")])));
        assert_eq!((flaws.len(), settings.proxies), (2, Proxies::default()));
    }
}
