//! Resolves conflicts between Ingresses over hosts and paths. The older Ingress wins.

use std::collections::BTreeMap;

use proxy::{ELEMENT_END, PathRule};

use super::{Compiler, SourceObject};
use crate::classes::Flavor;
use crate::hosts::SHARED;

/// The suffix of the key of a path that is claimed only for plain HTTP.
const WITHOUT_TLS: &str = " without TLS";

/// The owners of each host and path, oldest first.
pub(super) type PathOwners = BTreeMap<(Option<String>, String), Vec<String>>;

/// A key that is equal for rules that match the same requests. A path's form in the proxy's table depends on its
/// Ingress's annotations, which must not let it take requests from another Ingress.
fn path_key(path: &PathRule) -> String {
    match proxy::decode_path_rule(path) {
        PathRule::Exact(text) => format!("exactly {text}"),
        PathRule::Prefix(text) => text.trim_end_matches('/').to_owned(),
        PathRule::Pattern(text) => text.strip_suffix(ELEMENT_END).unwrap_or(&text).to_owned(),
        PathRule::Rest => "the rest".to_owned(),
    }
}

impl Compiler<'_> {
    /// Whether the Ingress's namespace may use the host. Reports an event if not.
    pub(super) fn may_use_host(&mut self, subject: &SourceObject<'_>, host: &str) -> bool {
        let Some(holder) = self.inputs.hosts.conflicting_owner(host, &[subject.namespace]) else { return true };
        if subject.is_acme_solver {
            let message = format!(
                "{host} belongs to namespace {holder}, so this ACME challenge is not served. Delete its Certificate, \
                 and create it in namespace {holder} or kube-system"
            );
            self.report(subject, "HostTaken", message);
            return false;
        }

        let message = format!(
            "{host} belongs to namespace {holder}, which used this host or its domain first; this object's \
             paths and certificates for it are not served. To share the host, an administrator can annotate \
             the IngressClass with {SHARED}={host}"
        );
        self.report(subject, "HostTaken", message);
        false
    }

    /// Whether another, older Ingress owns the host's root path.
    pub(super) fn has_other_owner(&self, subject: &SourceObject<'_>, host: &str) -> bool {
        let (owner, root) = (format!("{}/{}", subject.namespace, subject.name), PathRule::Prefix("/".to_owned()));
        let key = |path: String| (Some(host.to_owned()), path);
        // The keys of restricted claims continue with a space, which sorts just before `!`.
        let claims = self.path_owners.range(key(path_key(&root))..key(format!("{}!", path_key(&root))));
        claims.filter(|((_, path), _)| !path.contains(WITHOUT_TLS)).flat_map(|(_, all)| all).any(|one| *one != owner)
    }

    /// Claims a path for the Ingress, and reports an event if an older Ingress owns it. Each namespace has its own
    /// rules without a host, which apply to its own hosts.
    pub(super) fn claim_path(
        &mut self,
        subject: &SourceObject<'_>,
        owner: &str,
        host: Option<&str>,
        path: &PathRule,
    ) -> bool {
        let mut place = (host.map(str::to_owned), path_key(path));
        let priority = subject.parsed.options.traefik.rule.as_ref().map(|rule| rule.priority);
        let is_traefik = subject.flavor == Flavor::Traefik;
        if is_traefik && matches!(path, PathRule::Prefix(text) if text.len() > 1 && text.ends_with('/')) {
            // In Traefik, `/a/` and `/a` match different requests.
            place.1.push('/');
        }
        if let Some(secure) =
            subject.parsed.secure.filter(|_| priority.is_some() || !self.path_owners.contains_key(&place))
        {
            // Another Ingress may serve the path on the other port.
            place.1.push_str(if secure { " with TLS" } else { WITHOUT_TLS });
        }
        if let Some(priority) = priority {
            // The proxy selects by priority, and only within the namespace of the oldest Ingress.
            place.1.push_str(&format!(" with priority {priority}"));
        }
        let holders = self.path_owners.entry(place).or_default();
        let is_own = |holder: &&String| holder.split('/').next() == Some(subject.namespace);
        let (own, is_free) = (holders.iter().find(is_own).cloned(), holders.is_empty());
        if own.as_deref() == Some(owner) {
            // Among an Ingress's own rules, the first one wins.
            return true;
        }
        let takes = is_free || (host.is_none() && own.is_none());
        if takes {
            holders.push(owner.to_owned());
        }
        if !is_free {
            let path = match path {
                PathRule::Exact(path) | PathRule::Prefix(path) | PathRule::Pattern(path) => path.as_str(),
                PathRule::Rest => " (default backend)",
            };
            let (host, holder) =
                (host.unwrap_or("any host"), own.as_deref().unwrap_or("an Ingress in another namespace"));
            let but = if takes { ". This Ingress serves it only for the hosts of its own namespace" } else { "" };
            self.report(subject, "PathTaken", format!("{host}{path} belongs to an older Ingress: {holder}{but}"));
        }
        takes
    }
}

#[cfg(test)]
mod tests {
    use crate::compile::tests::*;

    fn key(name: &str) -> String {
        format!("nginx.ingress.kubernetes.io/{name}")
    }

    fn rules(hosts: &[(&str, &str)]) -> Value {
        hosts.iter().map(|(host, path)| rule(host, path, "web", json!({"number": 80}))).collect()
    }

    fn routes<'c>(made: &'c CompileOutput, owner: &str) -> &'c [Route] {
        match made.entries.iter().find(|(key, _)| key.starts_with("route/") && key.ends_with(owner)) {
            Some((_, TableEntry::Routes(routes))) => routes,
            _ => panic!("{owner}: {made:?}"),
        }
    }

    #[test]
    fn explicit_rule_beats_older_alias_or_redirect() {
        let beside = json!({key("server-alias"): "b.example, c.example", key("from-to-www-redirect"): "true"});
        let made = compiled(&[
            ingress("older", 1, beside, json!({"rules": rules(&[("a.example", "/")])})),
            ingress("younger", 2, json!({}), json!({"rules": rules(&[("www.a.example", "/"), ("B.example", "/")])})),
        ]);
        assert!(made.problems.is_empty(), "{made:?}");
        let hosts = |owner| routes(&made, owner).iter().filter_map(|route| route.host.as_deref()).collect::<Vec<_>>();
        assert_eq!(hosts("/older"), ["a.example", "c.example"]);
        assert_eq!(hosts("/younger"), ["www.a.example", "b.example"]);
    }

    #[test]
    fn http_only_ingress_leaves_https_to_another() {
        let at = |name: &str, day: u8, entry: &str| {
            let annotations = json!({"traefik.ingress.kubernetes.io/router.entrypoints": entry});
            ingress(name, day, annotations, json!({"rules": rules(&[("a", "/")]), "tls": [{"hosts": ["a"]}]}))
        };
        let made = compiled(&[at("one", 1, "web"), at("two", 2, "websecure"), at("three", 3, "web")]);
        let tls_settings = |owner| {
            let route = &routes(&made, owner)[0];
            (route.conditions.secure, route.options.https_redirect)
        };
        assert_eq!([tls_settings("/one"), tls_settings("/two")], [(Some(false), false), (None, true)]);
        assert!(routes(&made, "/three").is_empty());
        assert_eq!(reasons(&made), [("three", "PathTaken")]);
    }

    #[test]
    fn client_auth_applies_despite_older_tls_settings() {
        let option =
            json!({"metadata": {"namespace": "shop", "name": "default"}, "spec": {"minVersion": "VersionTLS13"}});
        let traefik = Traefik::default().with_tls(vec![Arc::new(serde_json::from_value(option).unwrap())], Vec::new());
        let tls = json!([{"hosts": ["a"]}]);
        let asking = json!({key("auth-tls-secret"): "shop/ca"});
        let ingresses = [
            ingress("older", 1, json!({}), json!({"rules": rules(&[("a", "/")]), "tls": tls})),
            ingress("younger", 2, asking, json!({"rules": rules(&[("a", "/admin")]), "tls": tls})),
        ];
        let made = compiled_beside(&ingresses, &[], &traefik);
        for route in [&routes(&made, "/older")[0], &routes(&made, "/younger")[0]] {
            let guard = route.conditions.clients.as_ref().unwrap();
            let Some(TableEntry::Clients(clients)) = made.entries.get(guard) else { panic!("{made:?}") };
            assert_eq!(clients.demand, ClientAuthMode::Answer);
            assert!(clients.security.as_ref().is_some_and(|security| security.is_latest));
        }
    }

    #[test]
    fn broad_rule_does_not_bypass_failed_restricted_rule() {
        let near = json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8"]}});
        let near = json!({"metadata": {"namespace": "shop", "name": "near"}, "spec": near});
        let middlewares = [Arc::new(serde_json::from_value(near).unwrap())];
        let served = |named: Value| {
            let services = json!([{"name": "web", "port": 80}]);
            let strange = "Host(`a`) && PathPrefix(`/admin`) && Magic(`GET`)";
            let rules = json!([
                {"match": "Host(`a`)", "services": services},
                {"match": strange, "services": services, "middlewares": named},
            ]);
            let route = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {"routes": rules}});
            let traefik = Traefik::new(vec![Arc::new(serde_json::from_value(route).unwrap())], &middlewares, &[]);
            let made = compiled_beside(&[], &[], &traefik);
            let reasons: Vec<_> = made.problems.iter().map(|problem| problem.reason).collect();
            (routes(&made, "/web/IngressRoute").len(), reasons)
        };
        assert_eq!(served(json!([])), (1, vec!["RuleInvalid"]));
        assert_eq!(served(json!([{"name": "near"}])), (0, vec!["NotServed", "RuleInvalid"]));
    }

    #[test]
    fn restricted_prefix_covers_partial_segments() {
        let near = json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8"]}});
        let near = json!({"metadata": {"namespace": "shop", "name": "near"}, "spec": near});
        let middlewares = [Arc::new(serde_json::from_value(near).unwrap())];
        let paths = |named: Value| {
            let services = json!([{"name": "web", "port": 80}]);
            let rules = json!([{"match": "PathPrefix(`/a.b`)", "services": services, "middlewares": named}]);
            let route = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {"routes": rules}});
            let traefik = Traefik::new(vec![Arc::new(serde_json::from_value(route).unwrap())], &middlewares, &[]);
            let made = compiled_beside(&[], &[], &traefik);
            routes(&made, "/web/IngressRoute").iter().map(|route| route.path.clone()).collect::<Vec<_>>()
        };
        let whole = PathRule::Prefix("/a.b".to_owned());
        assert_eq!(paths(json!([])), std::slice::from_ref(&whole));
        let both = [whole.clone(), PathRule::Pattern(r"/a\.b([^/].*)".to_owned())];
        assert_eq!(paths(json!([{"name": "near"}])), both);
        let by_type = |kind: &str| {
            let mut rules = rules(&[("a", "/a.b")]);
            rules[0]["http"]["paths"][0]["pathType"] = json!(kind);
            let made =
                compiled(&[ingress("web", 1, json!({key("whitelist-source-range"): "::1"}), json!({"rules": rules}))]);
            routes(&made, "/web").iter().map(|route| route.path.clone()).collect::<Vec<_>>()
        };
        assert_eq!(by_type("ImplementationSpecific"), both);
        assert_eq!(by_type("Prefix"), [whole]);
    }

    #[test]
    fn terminates_tls_with_certificate_unless_pods_use_tls() {
        let is_passed = |secret: &str, protocol: &str| {
            let annotations = json!({key("ssl-passthrough"): "true", key("backend-protocol"): protocol});
            let tls = json!([{"hosts": ["a"], "secretName": secret}]);
            let made = compiled(&[ingress("web", 1, annotations, json!({"rules": rules(&[("a", "/")]), "tls": tls}))]);
            made.entries.keys().any(|key| key.ends_with("/tunnels"))
        };
        assert!(is_passed("gone", "HTTP") && is_passed("users", "HTTPS"));
        assert!(!is_passed("users", "HTTP"), "a site that had its TLS from the proxy goes on");
    }

    #[test]
    fn path_form_cannot_take_requests_from_another_ingress() {
        let strip = json!({"stripPrefix": {"prefixes": ["/api", "/api/v1"]}});
        let strip = json!({"metadata": {"namespace": "shop", "name": "strip"}, "spec": strip});
        let traefik = Traefik::new(Vec::new(), &[Arc::new(serde_json::from_value(strip).unwrap())], &[]);
        let older = json!({MIDDLEWARES: "shop-strip@kubernetescrd"});
        let closed = json!({key("auth-type"): "basic", key("auth-secret"): "users"});
        let rewriting = json!({key("rewrite-target"): "/"});
        let made = compiled_beside(
            &[
                ingress("older", 1, older, json!({"rules": rules(&[("a", "/")])})),
                ingress("closed", 2, closed, json!({"rules": rules(&[("a", "/api"), ("a", "/api/")])})),
                ingress("younger", 3, rewriting, json!({"rules": rules(&[("a", "/api/")])})),
            ],
            &[],
            &traefik,
        );
        let paths = |owner| routes(&made, owner).iter().map(|route| route.path.clone()).collect::<Vec<_>>();
        assert_eq!(paths("/older"), [PathRule::Prefix("/".to_owned())]);
        assert_eq!(paths("/closed").len(), 2);
        assert!(paths("/younger").is_empty(), "the same path as an expression would come first");
        assert_eq!(reasons(&made), [("younger", "PathTaken")]);
    }

    #[test]
    fn passthrough_does_not_bypass_path_restrictions() {
        let led = |other: Value, day: u8, path: &str| {
            let made = compiled(&[
                ingress("pods", 5, json!({key("ssl-passthrough"): "true"}), json!({"rules": rules(&[("a", "/")])})),
                ingress("other", day, other, json!({"rules": rules(&[("a", path)])})),
            ]);
            let tunnels = made.entries.values().find_map(|piece| match piece {
                TableEntry::Tunnels(tunnels) => Some(tunnels.len()),
                _ => None,
            });
            let told = reasons(&made).into_iter().map(|(name, reason)| format!("{name} {reason}"));
            (tunnels.unwrap(), told.collect::<Vec<_>>().join(" "))
        };
        let closed = json!({key("auth-type"): "basic", key("auth-secret"): "users"});
        let refused = |reason: &str| (0, format!("pods {reason}"));
        assert_eq!(led(json!({}), 6, "/admin"), (1, String::new()));
        assert_eq!(led(closed, 6, "/admin"), refused("NotServed"));
        assert_eq!(led(json!({key("auth-tls-secret"): "ca"}), 4, "/admin"), refused("NotServed"));
        assert_eq!(led(json!({}), 4, "/"), refused("PathTaken"), "the older one has the host");
    }

    #[test]
    fn acme_challenges_skip_authentication() {
        let auth_annotations =
            json!({key("auth-type"): "basic", key("auth-secret"): "users", key("force-ssl-redirect"): "true"});
        let rules = rules(&[("a.example", "/"), ("a.example", "/.well-known/acme-challenge/x")]);
        let made = compiled(&[ingress("web", 1, auth_annotations, json!({"rules": rules}))]);
        let is_open = |route: &Route| route.options.basic_auth.is_none() && !route.options.https_redirect;
        assert_eq!(routes(&made, "/web").iter().map(is_open).collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn higher_priority_broad_rule_shadows_narrow_rule() {
        let served = |rules: &[(&str, i64)]| {
            let services = json!([{"name": "web", "port": 80}]);
            let rule =
                |(text, priority): &(&str, i64)| json!({"match": text, "priority": priority, "services": services});
            let spec = json!({"routes": rules.iter().map(rule).collect::<Vec<_>>()});
            let route = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": spec});
            let traefik = Traefik::new(vec![Arc::new(serde_json::from_value(route).unwrap())], &[], &[]);
            let made = compiled_beside(&[], &[], &traefik);
            let parts: Vec<u32> = routes(&made, "/web/IngressRoute").iter().filter_map(|route| route.part).collect();
            (parts, made.problems.len())
        };
        let (all, api, some) = ("Host(`a`)", "Host(`a`) && PathPrefix(`/api`)", "Host(`a`) && Method(`GET`)");
        assert_eq!(served(&[(all, 0), (api, 0)]), (vec![0, 1], 0));
        assert_eq!(served(&[(all, 100), (api, 0)]), (vec![0], 0));
        assert_eq!(served(&[(all, 0), (api, 1)]), (vec![0], 0));
        assert_eq!(served(&[(all, 1), (api, 0)]), (vec![0, 1], 0));
        assert_eq!(served(&[(api, 2), (api, 3)]), (vec![1], 0), "the first has it otherwise");
        assert_eq!(served(&[(some, 100), (api, 0)]), (vec![0, 1], 0), "the proxy decides for each request");
    }

    #[test]
    fn missing_port_event_lists_some_existing_ports() {
        let ports: Vec<Value> = (1..=5_000).map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
        let service = json!({"metadata": {"namespace": "shop", "name": "many"}, "spec": {"ports": ports}});
        let service: Arc<Service> = Arc::new(serde_json::from_value(service).unwrap());
        let around = CompileInputs {
            classes: &[],
            service: &|_, _| Some(Arc::clone(&service)),
            slices: SlicesByService::new(&[]),
            secret: &|_, _| None,
            config_map: &|_, _| None,
            grants: &[],
            traefik: &Traefik::default(),
            hosts: &Hosts::default(),
            budgets: Budgets::default(),
        };
        let wanted = json!({"service": {"name": "many", "port": {"number": 9_000}}});
        let (_, message) = find(&around, "shop", &serde_json::from_value(wanted).unwrap()).unwrap_err();
        assert!(message.len() < 200 && message.ends_with("and others"), "{message}");
    }
}
