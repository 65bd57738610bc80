//! What an IngressClass of rk's says for all Ingresses, itself or by the ConfigMap of ingress-nginx that it names. Many keys of that are
//! annotations, too: these count for each Ingress that does not say otherwise.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use proxy::{Options, Proxies};

use super::{Around, Problem};
use crate::annotations::{PREFIX, Wishes, addresses, ranges};
use crate::classes;

/// Proxies in front whose `X-Forwarded-…` counts, and those that speak the PROXY protocol.
const TRUSTED: &str = "rk.io/trusted-proxies";
const ANNOUNCING: &str = "rk.io/proxy-protocol-from";
/// Namespace and name of ConfigMaps of ingress-nginx.
const CONFIGURATION: &str = "rk.io/nginx-configuration";
pub(super) const TCP: &str = "rk.io/tcp-services";
pub(super) const UDP: &str = "rk.io/udp-services";

/// Keys that are annotations, too, some without `global-`.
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
/// Another name of one of them.
const LISTS: (&str, &str) = ("whitelist-source-range", "allowlist-source-range");
/// Clients notice that these are missing, or others come in.
const MISSING: [&str; 9] = [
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
/// Where authorities ask whose a host is. They have no password.
const PROOFS: &str = "/.well-known/acme-challenge";

#[derive(Default)]
pub(super) struct Settings {
    pub(super) proxies: Proxies,
    /// Annotations.
    usual: BTreeMap<String, String>,
    /// A header of all answers.
    hsts: Option<String>,
}

type Annotations = BTreeMap<String, String>;

fn annotation<'c>(class: &'c IngressClass, name: &str) -> Option<&'c String> {
    class.metadata.annotations.as_ref()?.get(name)
}

/// The ConfigMaps that classes name, by namespace and name.
pub fn class_config_maps(classes: &[Arc<IngressClass>]) -> BTreeSet<(String, String)> {
    let own = classes.iter().filter(|class| classes::is_own(class));
    let named =
        own.flat_map(|class| [CONFIGURATION, TCP, UDP].into_iter().filter_map(move |name| annotation(class, name)));
    named.filter_map(|name| name.split_once('/')).map(|(home, name)| (home.to_owned(), name.to_owned())).collect()
}

/// What a class names; an event says where it does not exist.
pub(super) fn named(
    around: &Around<'_>,
    class: &IngressClass,
    key: &str,
    problems: &mut BTreeSet<Problem>,
) -> Option<Arc<ConfigMap>> {
    let wanted = annotation(class, key)?;
    let found = wanted.split_once('/').and_then(|(namespace, name)| (around.config_map)(namespace, name));
    if found.is_none() {
        let message = format!("{key}: there is no ConfigMap {wanted:?}, as NAMESPACE/NAME");
        problems.insert(complaint(class, message));
    }
    found
}

pub(super) fn complaint(class: &IngressClass, message: String) -> Problem {
    let name = class.metadata.name.clone().unwrap_or_default();
    Problem { kind: "IngressClass", namespace: String::new(), name, reason: "AnnotationInvalid", message }
}

/// Whether the Ingress names who decides on its requests, or wants nobody to.
fn decides_itself(own: &Annotations) -> bool {
    let is_off = |value: &String| value.trim().eq_ignore_ascii_case("false");
    own.contains_key(&format!("{PREFIX}auth-url"))
        || own.get(&format!("{PREFIX}enable-global-auth")).is_some_and(is_off)
}

/// Whoever decides for all is asked without a ReferenceGrant, as an administrator has named him, and not about proofs for authorities.
pub(super) fn vouch(wishes: &mut Wishes, ingress: &Ingress) {
    if ingress.metadata.annotations.as_ref().is_some_and(|own| own.contains_key(&format!("{PREFIX}auth-url"))) {
        return;
    }
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    let mut paths = rules.filter_map(|rule| rule.http.as_ref()).flat_map(|http| &http.paths).peekable();
    let is_more = paths.peek().is_none() || ingress.spec.as_ref().is_some_and(|spec| spec.default_backend.is_some());
    if !is_more && paths.all(|path| path.path.as_ref().is_some_and(|path| path.starts_with(PROOFS))) {
        wishes.asked = None;
    }
    if let Some(asked) = &mut wishes.asked {
        asked.home = asked.service.as_ref().map(|(namespace, _)| namespace.clone());
    }
}

impl Settings {
    pub(super) fn new(around: &Around<'_>, problems: &mut BTreeSet<Problem>) -> Self {
        let mut settings = Self::default();
        for class in around.classes.iter().filter(|class| classes::is_own(class)) {
            let annotations = class.metadata.annotations.as_ref();
            settings.proxies.trusted.extend(addresses(annotations, TRUSTED));
            settings.proxies.announcing.extend(addresses(annotations, ANNOUNCING));
            if let Some(map) = named(around, class, CONFIGURATION, problems) {
                let flaws = settings.read(map.data.as_ref());
                problems.extend(flaws.into_iter().map(|flaw| complaint(class, flaw)));
            }
        }
        settings
    }

    /// Takes the keys that have a counterpart, and says what is wrong with others.
    fn read(&mut self, data: Option<&Annotations>) -> Vec<String> {
        let get = |key: &str| data.and_then(|data| data.get(key)).map(|value| value.trim());
        let is_on = |key: &str| get(key).is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let name = |key: &str| format!("{PREFIX}{}", key.trim_start_matches("global-"));
        let shared = SHARED.iter().filter_map(|key| Some((name(key), get(key)?.to_owned())));
        self.usual.extend(shared.filter(|(_, value)| !value.is_empty()));
        let in_front: Option<Vec<IpNet>> = get("proxy-real-ip-cidr").and_then(ranges);
        let missing = MISSING.iter().filter(|key| get(key).is_some_and(|value| !value.is_empty()));
        let mut flaws: Vec<String> = missing.map(|key| format!("{CONFIGURATION}: {key} means nothing to rk")).collect();
        for (key, list) in
            [("use-forwarded-headers", &mut self.proxies.trusted), ("use-proxy-protocol", &mut self.proxies.announcing)]
        {
            match &in_front {
                Some(in_front) if is_on(key) => list.extend(in_front),
                // Else anybody could say who he is.
                None if is_on(key) => {
                    flaws.push(format!("{key} takes proxy-real-ip-cidr: the addresses of the proxies"))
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

    /// The annotations of an Ingress, with what counts for all.
    pub(super) fn beneath<'a>(&self, own: Option<&'a Annotations>) -> Cow<'a, Annotations> {
        let mut all = own.map_or_else(|| Cow::Owned(Annotations::new()), Cow::Borrowed);
        let is_apart = own.is_some_and(decides_itself);
        for (key, value) in &self.usual {
            let is_listed = key.ends_with(LISTS.0) && all.contains_key(&format!("{PREFIX}{}", LISTS.1));
            let is_replaced = is_listed || (is_apart && key.contains("/auth-"));
            if !is_replaced && !all.contains_key(key) {
                all.to_mut().insert(key.clone(), value.clone());
            }
        }
        all
    }

    /// Adds the headers that all answers have.
    pub(super) fn adorn(&self, options: &mut Options) {
        let has_own = options.response_headers.set.iter().any(|(name, _)| name.eq_ignore_ascii_case(HSTS));
        let hsts = self.hsts.clone().filter(|_| !has_own);
        options.response_headers.set.extend(hsts.map(|value| (HSTS.to_owned(), value)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budgets::Budgets;

    fn map(pairs: &[(&str, &str)]) -> Annotations {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn what_nginx_was_told_for_all_counts_where_an_ingress_says_nothing() {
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
        assert_eq!(*settings.beneath(Some(&own)), own);
        let usual =
            map(&[(key("proxy-body-size").as_str(), "8m"), (key("whitelist-source-range").as_str(), "10.0.0.0/8")]);
        assert_eq!(*settings.beneath(None), usual);
        let mut options = Options::default();
        settings.adorn(&mut options);
        settings.adorn(&mut options);
        assert_eq!(options.response_headers.set, [(HSTS.to_owned(), "max-age=60; includeSubDomains".to_owned())]);
    }

    #[test]
    fn who_decides_for_all_is_asked_unless_an_ingress_says_otherwise() {
        let mut settings = Settings::default();
        let told =
            map(&[("global-auth-url", "http://a.b.svc"), ("global-auth-signin", "https://a"), ("block-cidrs", "::/0")]);
        assert_eq!(settings.read(Some(&told)), ["rk.io/nginx-configuration: block-cidrs means nothing to rk"]);
        let key = |name: &str| format!("{PREFIX}{name}");
        let usual = map(&[(key("auth-url").as_str(), "http://a.b.svc"), (key("auth-signin").as_str(), "https://a")]);
        assert_eq!(*settings.beneath(None), usual);
        for (name, value) in [("auth-url", "http://c.d.svc"), ("enable-global-auth", "false")] {
            let own = map(&[(key(name).as_str(), value)]);
            assert_eq!(*settings.beneath(Some(&own)), own);
        }
        let home = |path: &str| {
            let rules = serde_json::json!([{"http": {"paths": [{"path": path, "pathType": "Exact", "backend": {}}]}}]);
            let ingress: Ingress =
                serde_json::from_value(serde_json::json!({"metadata": {}, "spec": {"rules": rules}})).unwrap();
            let mut wishes = Wishes::read(Some(&usual), Budgets::default().of("shop"));
            vouch(&mut wishes, &ingress);
            wishes.asked.map(|asked| asked.home)
        };
        assert_eq!(home("/"), Some(Some("b".to_owned())), "no grant is needed");
        assert_eq!(home("/.well-known/acme-challenge/x"), None);
    }

    #[test]
    fn nobody_is_believed_whose_address_is_not_named() {
        let mut settings = Settings::default();
        let flaws = settings.read(Some(&map(&[("use-forwarded-headers", "true"), ("use-proxy-protocol", "true")])));
        assert_eq!((flaws.len(), settings.proxies), (2, Proxies::default()));
    }
}
