//! Keeps protected paths closed if a limit keeps their routes out of the table. A less specific route would otherwise
//! serve their requests.

use std::collections::{BTreeMap, BTreeSet};

use proxy::{PathRule, blocking_pattern, is_acme_challenge_path};

use super::{Compiler, SourceObject};
use crate::namespace_budgets::TOO_LARGE;
use crate::table_entries::TableEntry;

/// For each namespace, the hosts with a protected route that exceeds the namespace's limits. `None` means all hosts.
pub(super) type WithdrawnHosts = BTreeMap<String, BTreeSet<Option<String>>>;

impl Compiler<'_> {
    /// Reports a path whose regular expression is refused. Returns the path of its blocking route, if it needs one.
    pub(super) fn refuse_path(&mut self, subject: &SourceObject<'_>, pattern: &str, error: &str) -> Option<PathRule> {
        let is_protected = subject.parsed.restricts_access();
        let effect = if is_protected { "; requests that the path could match are denied" } else { "" };
        self.report(subject, "PathInvalid", format!("{error}{effect}"));
        is_protected.then(|| PathRule::Pattern(blocking_pattern(pattern)))
    }

    /// Stops serving a host for the namespace. Unlike a blocking route, this needs no space in the table.
    pub(super) fn withdraw_host(&mut self, subject: &SourceObject<'_>, host: Option<String>) {
        let host = host.filter(|host| !host.starts_with('*'));
        let name = host.as_deref().unwrap_or("any host").to_owned();
        if self.withdrawn_hosts.entry(subject.namespace.to_owned()).or_default().insert(host) {
            let message = format!(
                "no route of namespace {} is served for {name}, because a route that restricts access exceeds the \
                 limits of the namespace",
                subject.namespace
            );
            self.report(subject, TOO_LARGE, message);
        }
    }

    /// Removes the routes that could get requests for a withdrawn host.
    pub(super) fn drop_withdrawn_routes(&mut self) {
        for piece in self.output.entries.values_mut() {
            let TableEntry::Routes(routes) = piece else { continue };
            routes.retain(|route| {
                let namespace = route.owner.split('/').next().unwrap_or_default();
                let Some(hosts) = self.withdrawn_hosts.get(namespace) else { return true };
                let is_named = route.host.as_ref().is_some_and(|host| !host.starts_with('*'));
                let is_other_host = is_named && !hosts.contains(&None) && !hosts.contains(&route.host);
                is_other_host || is_acme_challenge_path(&route.path)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use proxy::{NO_CLIENTS, is_blocking_path};

    use crate::annotations::{PREFIX, TRAEFIK};
    use crate::compile::tests::*;

    const PROTECTED: (&str, &str) = ("whitelist-source-range", "10.0.0.0/8");
    const REGEX: (&str, &str) = ("use-regex", "true");

    fn site(name: &str, class: &str, (host, path): (&str, &str), annotations: &[(&str, &str)]) -> Arc<Ingress> {
        let key = |name: &str| format!("{}{name}", if name.starts_with("router") { TRAEFIK } else { PREFIX });
        let annotations = annotations.iter().map(|(name, value)| (key(name), json!(value))).collect();
        let mut rule = rule(host, path, "web", json!({"number": 80}));
        rule["http"]["paths"][0]["pathType"] = json!("ImplementationSpecific");
        ingress(name, 1, Value::Object(annotations), json!({"ingressClassName": class, "rules": [rule]}))
    }

    fn routes(made: &CompileOutput) -> Vec<&Route> {
        let lists = made.entries.values().filter_map(|piece| match piece {
            TableEntry::Routes(routes) => Some(routes),
            _ => None,
        });
        lists.flatten().collect()
    }

    fn names_the_limit(made: &CompileOutput) -> bool {
        made.problems.iter().any(|problem| problem.message.contains("limit of 64 capture groups"))
    }

    fn is_blocking(route: &Route) -> bool {
        let prefix = route.options.traefik.rule.as_ref().and_then(|rule| rule.prefix.as_ref());
        is_blocking_path(&route.path) && route.options.allow == [NO_CLIENTS] && prefix.is_none()
    }

    #[test]
    fn a_path_with_too_many_groups_is_refused() {
        let slow = format!("/{}", "(.*)".repeat(250));
        let large = format!("/1(?:{}){{0}}()_{{950}}", "()".repeat(2000));
        for path in [slow, large] {
            let made = compiled(&[site("web", "nginx", ("a", &path), &[REGEX])]);
            assert!(routes(&made).is_empty() && names_the_limit(&made), "{:?}", made.problems);
        }
    }

    #[test]
    fn a_refused_path_that_restricts_access_is_blocked() {
        let path = format!("/admin/{}", "(.?)".repeat(100));
        let regex_host = site("other", "nginx", ("a", "/other"), &[REGEX]);
        for (class, enabled) in [
            ("nginx", REGEX),
            ("rk", REGEX),
            ("traefik", REGEX),
            ("traefik", ("router.pathmatcher", "PathRegexp")),
            ("nginx", ("use-regex", "false")),
        ] {
            let made = compiled(&[Arc::clone(&regex_host), site("web", class, ("a", &path), &[enabled, PROTECTED])]);
            let own: Vec<_> = routes(&made).into_iter().filter(|route| route.owner == "shop/web").collect();
            assert!(own.len() == 1 && is_blocking(own[0]) && names_the_limit(&made), "{class} {enabled:?}: {made:?}");
        }
    }

    #[test]
    fn a_refused_traefik_rule_that_restricts_access_is_blocked() {
        let metadata = json!({"namespace": "shop", "name": "near"});
        let near = json!({"metadata": metadata, "spec": {"ipAllowList": {"sourceRange": ["10.0.0.0/8"]}}});
        let rule = json!({"match": format!("Host(`a`) && PathRegexp(`^/admin/{}`)", "(.?)".repeat(100)),
            "services": [{"name": "web", "port": 80}], "middlewares": [{"name": "near"}]});
        let route = serde_json::from_value(json!({"metadata": metadata, "spec": {"routes": [rule]}})).unwrap();
        let traefik = Traefik::new(vec![Arc::new(route)], &[Arc::new(serde_json::from_value(near).unwrap())], &[]);
        let made = compiled_beside(&[], &[], &traefik);
        assert!(matches!(routes(&made)[..], [route] if is_blocking(route)) && names_the_limit(&made), "{made:?}");
    }

    #[test]
    fn a_refused_restriction_in_a_server_snippet_closes_its_host() {
        let snippet = format!("location ~ {} {{ deny all; }}", "(.?)".repeat(100));
        let one = site("one", "nginx", ("a", "/"), &[("server-snippet", &snippet)]);
        let made = compiled(&[one, site("two", "nginx", ("a", "/b/"), &[])]);
        let guarded: Vec<_> = routes(&made).iter().map(|route| route.options.restricts_access()).collect();
        assert!(guarded == [true; 2] && names_the_limit(&made), "{made:?}");
    }

    #[test]
    fn a_protected_path_beyond_the_limit_of_its_namespace_closes_its_host() {
        let large = |at| site(&format!("large-{at}"), "rk", ("c", &format!("/{at}_{{1500}}")), &[REGEX]);
        let open = ["a", "b"].map(|host| site(host, "rk", (host, "/"), &[]));
        let mut all: Vec<_> = open.into_iter().chain((0..20).map(large)).collect();
        let serves = |all: &[Arc<Ingress>]| {
            let made = compiled(all);
            ["a", "b"].map(|host| routes(&made).iter().any(|route| route.host.as_deref() == Some(host)))
        };
        assert_eq!(serves(&all), [true, true]);
        all.push(site("private", "rk", ("a", "/admin|_{1500}"), &[REGEX, PROTECTED]));
        assert_eq!(serves(&all), [false, true]);
    }
}
