//! Applies Traefik's annotations to Ingresses, and Traefik's defaults to Ingresses of its class.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend};
use proxy::extension::RouterRule;
use proxy::internal::{Options, Route};
use proxy::{PathRule, is_acme_challenge_path, is_blocking_path};

use super::nginx::has_regex_syntax;
use super::traefik_backends::{apply_defaults, port_protocol, scheme_protocol};
use super::{Compiler, SourceObject, find};
use crate::classes::Flavor;
use crate::traefik::{Annotations, PLAIN_ENTRY_POINT, SECURE_ENTRY_POINT, ignored_annotations, path_matcher};

/// The priority of a default backend in Traefik.
const LOWEST_PRIORITY: i64 = -(1 << 31);

/// The hosts, by namespace, on which an Ingress sets `router.priority`.
pub(super) type PrioritizedHosts = BTreeSet<(String, String)>;

pub(super) fn prioritized_hosts(ingresses: &[Arc<Ingress>]) -> PrioritizedHosts {
    let mut hosts = BTreeSet::new();
    for ingress in
        ingresses.iter().filter(|one| Annotations::new(one.metadata.annotations.as_ref()).priority().is_some())
    {
        let namespace = ingress.metadata.namespace.clone().unwrap_or_default();
        let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
        hosts.extend(
            rules.map(|rule| (namespace.clone(), rule.host.as_deref().unwrap_or_default().to_ascii_lowercase())),
        );
    }
    hosts
}

/// The annotations that apply to each path of an Ingress.
#[derive(Default)]
pub(super) struct RouterAnnotations {
    priority: Option<i64>,
    path_matcher: Option<String>,
}

impl RouterAnnotations {
    /// The name of the matcher that Traefik uses for a path.
    fn matcher(&self, path: &HTTPIngressPath) -> &str {
        match path.path_type.as_str() {
            "Exact" => "Path",
            "Prefix" => "PathPrefix",
            _ => self.path_matcher.as_deref().unwrap_or("PathPrefix"),
        }
    }
}

/// The length of the rule that Traefik builds, such as `Host("a") && PathPrefix("/b")`. It is the default priority.
fn rule_length(host: Option<&str>, matcher: &str, path: &str) -> i64 {
    let host = host.map(|host| format!("Host({host:?})"));
    let path = (!path.is_empty()).then(|| format!("{matcher}({path:?})"));
    i64::try_from(host.into_iter().chain(path).collect::<Vec<_>>().join(" && ").len()).unwrap_or(i64::MAX)
}

impl Compiler<'_> {
    pub(super) fn read_router_annotations(
        &mut self,
        subject: &mut SourceObject<'_>,
        ingress: &Ingress,
    ) -> RouterAnnotations {
        if subject.flavor == Flavor::Nginx {
            return RouterAnnotations::default();
        }
        let all = ingress.metadata.annotations.as_ref();
        let annotations = Annotations::new(all);
        let mut ignored = all.map(ignored_annotations).unwrap_or_default();
        let misplaced = annotations.0.keys().filter(|name| name.starts_with("service."));
        ignored.extend(misplaced.map(|name| format!("{name}, which belongs on the Service")));
        self.report_ignored(subject, &ignored);
        self.read_entry_points(subject, &annotations);
        if subject.flavor == Flavor::Traefik {
            apply_defaults(&mut subject.parsed.options);
        }
        let priority = annotations.priority();
        if let Some(priority) = priority {
            // Ingresses with different priorities do not conflict over a path.
            let rule = RouterRule { priority, ..RouterRule::default() };
            subject.parsed.options.traefik.rule = Some(rule);
        } else if let Some(value) = annotations.get("router.priority").filter(|value| *value != "0") {
            self.report(subject, "AnnotationInvalid", format!("router.priority: {value:.99} is not a number"));
        }
        RouterAnnotations { priority, path_matcher: annotations.get("router.pathmatcher").map(str::to_owned) }
    }

    /// A route that Traefik serves only over TLS must not be served in plain text.
    fn read_entry_points(&mut self, subject: &mut SourceObject<'_>, annotations: &Annotations<'_>) {
        let listed = annotations.get("router.entrypoints");
        let has = |name: &str| listed.is_none_or(|list| list.split(',').any(|one| one.trim() == name));
        let (plain, secure, is_traefik) =
            (has(PLAIN_ENTRY_POINT), has(SECURE_ENTRY_POINT), subject.flavor == Flavor::Traefik);
        if !plain && !secure {
            // Another entry point may be a private one.
            let effect = if is_traefik { "all requests are denied" } else { "it is ignored" };
            let message = format!("router.entrypoints must include web (port 80) or websecure (port 443); {effect}");
            self.report(subject, "AnnotationInvalid", message);
            if is_traefik {
                subject.parsed.deny_all();
            }
        }
        let parsed = &mut subject.parsed;
        if is_traefik || (plain && listed.is_some()) {
            parsed.redirect = false;
        }
        let is_tls_only = annotations.is_enabled("router.tls") || (secure && !plain);
        if is_tls_only && is_traefik {
            parsed.secure = Some(true);
        } else if is_tls_only {
            parsed.force_redirect = true;
        } else if plain && !secure {
            parsed.secure = Some(false);
        }
    }

    /// Applies `router.pathmatcher` to the paths, and removes those that it makes invalid.
    pub(super) fn apply_path_matcher(
        &mut self,
        subject: &SourceObject<'_>,
        router: &RouterAnnotations,
        paths: &mut Vec<(&HTTPIngressPath, PathRule)>,
    ) {
        let budget = self.inputs.budgets.for_namespace(subject.namespace);
        paths.retain_mut(|(path, rule)| {
            let text = path.path.as_deref().unwrap_or_default();
            if router.path_matcher.is_none() || path.path_type != "ImplementationSpecific" || text.is_empty() {
                return true;
            }
            match path_matcher(router.matcher(path), text, budget) {
                Ok(found) => {
                    *rule = found;
                    true
                }
                Err(error) if router.matcher(path) == "PathRegexp" => {
                    let Ok(PathRule::Pattern(pattern)) =
                        path_matcher("PathRegexp", text, budget.without_pattern_checks())
                    else {
                        return false;
                    };
                    self.refuse_path(subject, &pattern, &error).map(|blocking| *rule = blocking).is_some()
                }
                Err(message) => {
                    self.report(subject, "PathInvalid", message);
                    false
                }
            }
        });
    }

    /// Adds Traefik's rule and the Service's settings to a route. `path` is `None` for the default backend.
    pub(super) fn finish_ingress_route(
        &mut self,
        subject: &SourceObject<'_>,
        (router, prioritized): (&RouterAnnotations, &PrioritizedHosts),
        (path, backend): (Option<&HTTPIngressPath>, &IngressBackend),
        mut route: Route,
    ) -> Option<Route> {
        let is_traefik = subject.flavor == Flavor::Traefik;
        let host = route.host.as_deref();
        let has_priority = is_traefik
            || router.priority.is_some()
            || (subject.flavor == Flavor::Rk
                && prioritized.contains(&(subject.namespace.to_owned(), host.unwrap_or_default().to_owned())));
        // No priority may take an ACME challenge from its solver.
        let rule = (has_priority && !is_acme_challenge_path(&route.path)).then(|| {
            let Some(path) = path else { return RouterRule { priority: LOWEST_PRIORITY, ..RouterRule::default() } };
            let (text, matcher) = (path.path.as_deref().unwrap_or_default(), router.matcher(path));
            // Without Traefik's defaults, the longest path still wins, whatever its type.
            let length = rule_length(host, if is_traefik { matcher } else { "PathPrefix" }, text);
            let is_regex = is_blocking_path(&route.path) || (subject.parsed.use_regex && has_regex_syntax(text));
            let prefix =
                (is_traefik && matcher == "PathPrefix" && text.len() > 1 && !is_regex).then(|| text.to_owned());
            let (priority, is_default_priority) = (router.priority.unwrap_or(length), router.priority.is_none());
            RouterRule { priority, is_default_priority, prefix, unless: Vec::new() }
        });
        if is_acme_challenge_path(&route.path) {
            // cert-manager may add its challenge path to an Ingress that is served only over TLS.
            route.conditions.secure = route.conditions.secure.filter(|secure| !*secure);
        }
        let before = Arc::clone(&route.options);
        if has_priority {
            Arc::make_mut(&mut route.options).traefik.rule = rule;
        }
        if subject.flavor != Flavor::Nginx {
            self.apply_service_annotations(subject, backend, &mut route)?;
        }
        // The route was already reserved, without these settings. They are sent as JSON in a string.
        let added = || serde_json::to_string(&route.options.traefik).unwrap_or_default();
        (Arc::ptr_eq(&before, &route.options) || self.reserve(subject, &added(), 0)).then_some(route)
    }

    /// `None` if the namespace's budget is exhausted.
    fn apply_service_annotations(
        &mut self,
        subject: &SourceObject<'_>,
        backend: &IngressBackend,
        route: &mut Route,
    ) -> Option<()> {
        let found = find(self.inputs, subject.namespace, backend).ok().filter(|(key, ..)| *key == route.backend);
        let Some((key, port, service)) = found else { return Some(()) };
        let all = service.metadata.annotations.as_ref();
        let annotations = Annotations::new(all);
        let default = if subject.flavor == Flavor::Traefik { port_protocol(&port) } else { route.protocol };
        let scheme = scheme_protocol(annotations.get("service.serversscheme"));
        route.protocol = subject.parsed.protocol.or(scheme).unwrap_or(default);
        if annotations.0.is_empty() {
            return Some(());
        }
        if !self.charge_read(subject, &all) {
            return None;
        }
        self.report_ignored(subject, &all.map(ignored_annotations).unwrap_or_default());
        let options: &mut Options = Arc::make_mut(&mut route.options);
        route.backend = self.apply_service(subject, &annotations.service(), (key, route.protocol), options);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use crate::compile::tests::*;

    fn route(class: &str, annotations: &[(&str, &str)]) -> Route {
        let annotations =
            annotations.iter().map(|(name, value)| (format!("traefik.ingress.kubernetes.io/{name}"), json!(value)));
        let rules = json!([rule("a", "/feed", "web", json!({"number": 80}))]);
        let spec = json!({"ingressClassName": class, "rules": rules, "tls": [{"hosts": ["a"]}]});
        let made = compiled(&[ingress("web", 1, Value::Object(annotations.collect()), spec)]);
        let Some(TableEntry::Routes(routes)) = made.entries.get("route/2026-01-01T00:00:00Z/shop/web") else {
            panic!("{made:?}")
        };
        routes[0].clone()
    }

    #[test]
    fn entry_points_select_ports_and_only_other_classes_redirect() {
        for (class, annotation, expected) in [
            ("traefik", None, (None, false)),
            ("traefik", Some(("router.entrypoints", "websecure, web")), (None, false)),
            ("traefik", Some(("router.entrypoints", "web")), (Some(false), false)),
            ("traefik", Some(("router.entrypoints", "websecure")), (Some(true), false)),
            ("traefik", Some(("router.tls", "true")), (Some(true), false)),
            ("rk", None, (None, true)),
            ("rk", Some(("router.entrypoints", "web,websecure")), (None, false)),
            ("rk", Some(("router.entrypoints", "websecure")), (None, true)),
        ] {
            let route = route(class, annotation.as_slice());
            assert_eq!((route.conditions.secure, route.options.https_redirect), expected, "{class} {annotation:?}");
        }
        assert_eq!(route("traefik", &[("router.entrypoints", "private")]).options.allow, [proxy::NO_CLIENTS]);
    }

    #[test]
    fn only_the_class_traefik_gets_its_defaults() {
        let settings = |route: Route| {
            let rule = route.options.traefik.rule.clone();
            (route.options.read_timeout, rule.map(|rule| (rule.priority, rule.prefix.is_some())))
        };
        let length = i64::try_from(r#"Host("a") && PathPrefix("/feed")"#.len()).unwrap();
        assert_eq!(settings(route("traefik", &[])), (u32::MAX, Some((length, true))));
        assert_eq!(settings(route("rk", &[])), (u32::MAX, None));
        assert_eq!(settings(route("rk", &[("router.priority", "7")])), (u32::MAX, Some((7, false))));
        assert_eq!(settings(route("nginx", &[])), (60, None));
    }
}
