//! The warnings that clients get when they write an object with annotations or regular expressions that rk
//! ignores or finds invalid.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::traefik::IngressRouteSpec;
use serde::Deserialize as _;
use serde_json::Value;

use crate::annotations::snippet::check_pattern;
use crate::annotations::{ParsedAnnotations, TRAEFIK, for_flavor, foreign_annotations};
use crate::classes::{self, Flavor};
use crate::namespace_budgets::{Budget, Budgets};
use crate::traefik::{Annotations, PLAIN_ENTRY_POINT, SECURE_ENTRY_POINT, ignored_annotations, path_matcher};

const MAX_PATH_WARNINGS: usize = 8;

/// The warnings for an object of the resource `ingresses` or `services`, given all IngressClasses. An Ingress that rk
/// does not serve has none.
pub fn annotation_warnings(resource: &str, object: &Value, classes: &[Value]) -> Vec<String> {
    let classes: Vec<_> =
        classes.iter().filter_map(|class| IngressClass::deserialize(class).ok()).map(Arc::new).collect();
    let warnings = match resource {
        "ingresses" => Ingress::deserialize(object).ok().and_then(|ingress| ingress_warnings(&ingress, &classes)),
        _ => ObjectMeta::deserialize(&object["metadata"]).ok().and_then(|meta| service_warnings(&meta, &classes)),
    };
    warnings.unwrap_or_default()
}

fn unsupported(name: &str) -> String {
    format!("{name} is not supported and is ignored")
}

/// A message for each Traefik annotation with an invalid value.
fn invalid_traefik_values(annotations: &BTreeMap<String, String>) -> Vec<String> {
    let message = |(name, value): (String, &str)| {
        let is_one_of = |all: &[&str]| all.iter().any(|one| one.eq_ignore_ascii_case(value));
        let (is_valid, expected) = match name.as_str() {
            "router.priority" | "service.sticky.cookie.maxage" => (value.parse::<i64>().is_ok(), "an integer"),
            "router.tls" | "service.sticky.cookie" => (is_one_of(&["true", "false"]), "true or false"),
            "service.passhostheader" | "service.sticky.cookie.httponly" | "service.sticky.cookie.secure" => {
                (is_one_of(&["true", "t", "1", "false", "f", "0"]), "true or false")
            }
            "router.entrypoints" => (
                value.split(',').any(|one| [PLAIN_ENTRY_POINT, SECURE_ENTRY_POINT].contains(&one.trim())),
                "a list with web or websecure",
            ),
            "router.pathmatcher" => {
                (matches!(value, "Path" | "PathPrefix" | "PathRegexp"), "Path, PathPrefix or PathRegexp")
            }
            "service.serversscheme" => (matches!(value, "http" | "https" | "h2c"), "http, https or h2c"),
            "service.sticky.cookie.samesite" => (is_one_of(&["none", "lax", "strict"]), "none, lax or strict"),
            _ => return None,
        };
        (!is_valid && !value.is_empty())
            .then(|| format!("{TRAEFIK}{name}: invalid value {value:.99}; expected {expected}"))
    };
    Annotations::new(Some(annotations)).0.into_iter().filter_map(message).collect()
}

/// A message for each path whose regular expression is refused.
fn refused_paths(
    ingress: &Ingress,
    parsed: &ParsedAnnotations,
    matcher: Option<&str>,
    budget: Budget<'_>,
) -> Vec<String> {
    let error = |path: &HTTPIngressPath| {
        let text = path.path.as_deref()?;
        let is_regex = parsed.use_regex || parsed.options.rewrite.as_deref().is_some_and(|to| to != text);
        match path.path_type.as_str() {
            "ImplementationSpecific" if matcher == Some("PathRegexp") => path_matcher("PathRegexp", text, budget).err(),
            "Exact" if !text.contains('(') => None,
            _ => is_regex.then(|| check_pattern(text, budget).err()).flatten(),
        }
    };
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    let errors = rules.flat_map(|rule| &rule.http).flat_map(|http| &http.paths).filter_map(error);
    errors.take(MAX_PATH_WARNINGS).map(|error| format!("a path is not served: {error}")).collect()
}

fn ingress_warnings(ingress: &Ingress, classes: &[Arc<IngressClass>]) -> Option<Vec<String>> {
    let own = ingress.metadata.annotations.as_ref().filter(|_| classes::is_served(ingress, classes))?;
    let (flavor, budgets) = (Flavor::of(ingress), Budgets::default());
    let annotations = for_flavor(Cow::Borrowed(own), flavor);
    let budget = budgets.for_namespace(ingress.metadata.namespace.as_deref().unwrap_or_default());
    let parsed = ParsedAnnotations::read(Some(&annotations), budget);
    // The most important come first, because long lists are truncated.
    let mut warnings =
        refused_paths(ingress, &parsed, Annotations::new(Some(&annotations)).get("router.pathmatcher"), budget);
    warnings.extend(parsed.invalid);
    warnings.extend(invalid_traefik_values(&annotations));
    warnings.extend(foreign_annotations(own, flavor));
    let unknown = parsed.unknown.into_iter().filter(|name| !name.starts_with(TRAEFIK));
    warnings.extend(unknown.chain(ignored_annotations(&annotations)).map(|name| unsupported(&name)));
    warnings.extend(parsed.without_effect.iter().map(|name| format!("{name} has no effect in rk")));
    Some(warnings)
}

/// If Traefik is installed, the annotations of a Service may be meant for it.
fn service_warnings(meta: &ObjectMeta, classes: &[Arc<IngressClass>]) -> Option<Vec<String>> {
    let is_served = classes::is_route_served(&IngressRouteSpec::default(), &ObjectMeta::default(), classes);
    let annotations = meta.annotations.as_ref().filter(|_| is_served)?;
    let mut warnings = invalid_traefik_values(annotations);
    warnings.extend(ignored_annotations(annotations).iter().map(|name| unsupported(name)));
    Some(warnings)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::annotations::PREFIX;
    use serde_json::json;

    #[test]
    fn warns_about_a_path_above_a_limit() {
        let warnings = |groups: usize| {
            let path = json!({"path": format!("/{}", "(.*)".repeat(groups)), "pathType": "ImplementationSpecific",
                "backend": {}});
            let spec = json!({"ingressClassName": "nginx", "rules": [{"http": {"paths": [path]}}]});
            let metadata = json!({"annotations": {format!("{PREFIX}use-regex"): "true"}});
            annotation_warnings("ingresses", &json!({"metadata": metadata, "spec": spec}), &[]).join("\n")
        };
        assert_eq!(warnings(64), "");
        assert!(warnings(65).contains("exceeds the limit of 64 capture groups"));
    }

    #[test]
    fn warns_only_about_ingresses_that_rk_serves() {
        let warnings = |class: &str, name: &str, value: &str| {
            let key = if name.starts_with("router") { format!("{TRAEFIK}{name}") } else { format!("{PREFIX}{name}") };
            let ingress = json!({"metadata": {"annotations": {key: value}}, "spec": {"ingressClassName": class}});
            annotation_warnings("ingresses", &ingress, &[]).join("\n")
        };
        for (class, name, value, wanted) in [
            ("nginx", "enable-modsecurity", "true", "enable-modsecurity is not supported"),
            ("nginx", "proxy-body-size", "many", "invalid value"),
            ("nginx", "proxy-buffering", "off", "has no effect"),
            ("nginx", "server-snippet", "gzip on;", "gzip on in"),
            ("nginx", "router.entrypoints", "web", "is ignored, because the Ingress has class nginx"),
            ("traefik", "rewrite-target", "/", "is ignored, because the Ingress has class traefik"),
            ("traefik", "whitelist-source-range", "10.0.0.0/8", "rk enforces"),
            ("traefik", "router.priority", "high", "invalid value high; expected an integer"),
            ("traefik", "router.entrypoints", "https", "expected a list with web or websecure"),
            ("nginx", "router.priority", "high", "is ignored, because the Ingress has class nginx"),
            ("rk", "router.unknown", "a", "router.unknown is not supported"),
        ] {
            let found = warnings(class, name, value);
            assert!(found.contains(wanted) && found.lines().count() == 1, "{class} {name}: {found}");
            assert_eq!(warnings("haproxy", name, value), "");
        }
        assert_eq!(warnings("nginx", "rewrite-target", "/"), "");
        assert_eq!(warnings("traefik", "router.entryPoints", "web, websecure"), "");
    }
}
