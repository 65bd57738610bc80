//! The parts of ingress-nginx's behavior that depend on a path or on the other Ingresses of a host: regular expression
//! paths, `rewrite-target`, `server-snippet`, and hosts without paths.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressSpec};
use proxy::extension::{RewriteFlag, SnippetBlock, SnippetRewrite, SnippetStatement, SnippetTest};
use proxy::internal::{Options, Route};
use proxy::{Conditions, ELEMENT_END, PathRule, Protocol, WITHIN_ELEMENT, is_acme_challenge_path, literal};

use super::{Compiler, SourceObject, age};
use crate::annotations::snippet::{
    ParsedSnippet, SnippetKind, SnippetParser, check_pattern, is_group_number, is_over_limit, is_url, status_only,
};
use crate::annotations::{PREFIX, parse_bool};
use crate::classes::Flavor;
use crate::namespace_budgets::{Budget, Budgets};

/// A namespace and a host.
type HostKey = (String, String);

/// The settings that an Ingress of class `nginx` shares with the others of its namespace and host.
#[derive(Default)]
pub(super) struct SharedHostSettings {
    /// The hosts on which all paths are regular expressions.
    regex_hosts: BTreeSet<HostKey>,
    /// The oldest `server-snippet` of each host.
    server_snippets: BTreeMap<HostKey, Arc<ParsedSnippet>>,
}

fn host_key(namespace: &str, host: Option<&str>) -> HostKey {
    (namespace.to_owned(), host.unwrap_or_default().to_ascii_lowercase())
}

pub(super) fn path_text(path: &HTTPIngressPath) -> &str {
    path.path.as_deref().filter(|path| !path.is_empty()).unwrap_or("/")
}

/// As in ingress-nginx, a target that equals the path rewrites nothing.
fn rewrites(target: Option<&str>, path: &str) -> bool {
    target.is_some_and(|target| !target.is_empty() && target != path)
}

impl SharedHostSettings {
    pub(super) fn new(ingresses: &[Arc<Ingress>], budgets: &Budgets) -> Self {
        let mut own: Vec<_> = ingresses.iter().filter(|ingress| Flavor::of(ingress) == Flavor::Nginx).collect();
        own.sort_by_cached_key(|ingress| age(&ingress.metadata));
        let mut shared = Self::default();
        for ingress in own {
            let Some(annotations) = &ingress.metadata.annotations else { continue };
            let get = |name: &str| annotations.get(&format!("{PREFIX}{name}")).map(|value| value.trim());
            if get("canary").and_then(parse_bool) == Some(true) {
                continue;
            }
            let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
            let parse = |text: &str| {
                let mut parser = SnippetParser::new(budgets.for_namespace(namespace));
                parser.parse(text).or_else(|| (!parser.take_pattern_errors().is_empty()).then(ParsedSnippet::deny_all))
            };
            let snippet = get("server-snippet").and_then(parse).map(Arc::new);
            let (use_regex, target) = (get("use-regex").and_then(parse_bool) == Some(true), get("rewrite-target"));
            for rule in ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten()) {
                let key = host_key(namespace, rule.host.as_deref());
                let mut paths = rule.http.iter().flat_map(|http| &http.paths);
                if paths.any(|path| use_regex || rewrites(target, path_text(path))) {
                    shared.regex_hosts.insert(key.clone());
                }
                if let Some(snippet) = &snippet {
                    shared.server_snippets.entry(key).or_insert_with(|| Arc::clone(snippet));
                }
            }
        }
        shared
    }

    /// The form of a path in the proxy's table.
    pub(super) fn path_rule(
        &self,
        subject: &SourceObject<'_>,
        host: Option<&str>,
        path: &HTTPIngressPath,
        budget: Budget<'_>,
    ) -> Result<PathRule, String> {
        let (parsed, text) = (&subject.parsed, path_text(path));
        let is_nginx = subject.flavor == Flavor::Nginx;
        let has_rewrite = rewrites(parsed.options.rewrite.as_deref(), text);
        let is_regex = parsed.use_regex || has_rewrite;
        if path.path_type == "Exact" && !(is_nginx && is_regex && text.contains('(')) {
            return Ok(PathRule::Exact(text.to_owned()));
        }
        let prefix = PathRule::Prefix(text.to_owned());
        if !is_regex {
            let is_regex_host = is_nginx && self.regex_hosts.contains(&host_key(subject.namespace, host));
            if !is_regex_host || text == "/" || is_acme_challenge_path(&prefix) {
                return Ok(prefix);
            }
        }
        if has_rewrite && !parsed.options.rewrite_steps.is_empty() {
            return Err("rewrite-target cannot be combined with Middlewares that change the path".to_owned());
        }
        // A restriction on `/admin/` also covers `/admin`.
        let has_segments = !is_nginx || text == "/" || (text.ends_with('/') && parsed.restricts_access());
        let pattern = if has_segments && path.path_type == "Prefix" && !text.contains('(') {
            format!("{}{ELEMENT_END}", text.trim_end_matches('/'))
        } else {
            text.to_owned()
        };
        // The path of an Ingress that did not enable regular expressions must still match itself.
        let is_plain = !text.contains(['+', '$', '?']) || text.contains(['(', '*', '[']);
        match check_pattern(&pattern, budget) {
            Ok(_) if is_regex || is_plain => Ok(PathRule::Pattern(pattern)),
            Err(message) if is_regex => Err(message),
            // As a prefix, the path would not protect what it matches in ingress-nginx.
            Err(message) if parsed.restricts_access() && has_regex_syntax(text) && is_over_limit(&message) => {
                Err(message)
            }
            _ => Ok(prefix),
        }
    }

    /// Adds the host's `server-snippet` to the route of an Ingress that has none.
    pub(super) fn share_server_snippet(&self, subject: &SourceObject<'_>, route: &mut Route) {
        if subject.flavor != Flavor::Nginx || subject.parsed.has_server_snippet || is_acme_challenge_path(&route.path) {
            return;
        }
        if let Some(snippet) = self.server_snippets.get(&host_key(subject.namespace, route.host.as_deref())) {
            snippet.apply_to(Arc::make_mut(&mut route.options), SnippetKind::Server);
        }
    }
}

/// ingress-nginx responds to an `OPTIONS` request itself only if the origin is allowed.
pub(super) fn forward_other_preflights(options: &mut Options) {
    if options.cors.as_ref().is_some_and(|cors| cors.origins.iter().all(|origin| origin != "*")) {
        options.nginx.forwards_other_preflights = true;
    }
}

/// Adapts `rewrite-target` to one path. The template also stays in the route's options, which all releases support.
/// That is enough for a plain template, except in class `nginx`, which decodes the path.
pub(super) fn apply_rewrite_target(options: &mut Options, flavor: Flavor, path: &PathRule, original: &str) {
    let Some(to) = options.rewrite.take().filter(|to| rewrites(Some(to), original)) else { return };
    let has_variables = to.split('$').skip(1).any(|after| !after.get(..1).is_some_and(is_group_number));
    let is_plain = flavor != Flavor::Nginx && !is_url(&to) && !has_variables && !to.ends_with('?');
    // `permanent-redirect` and `temporal-redirect` come first.
    if options.redirect.is_none() && !(is_plain && options.nginx.location.block.statements.is_empty()) {
        let pattern = match path {
            PathRule::Pattern(pattern) => format!("(?i)^(?:{pattern})"),
            PathRule::Exact(text) | PathRule::Prefix(text) => format!("(?i)^{}", literal(text)),
            PathRule::Rest => "^".to_owned(),
        };
        let flag = if is_url(&to) { RewriteFlag::Redirect(302) } else { RewriteFlag::Break };
        let rewrite = SnippetRewrite { pattern, to: to.clone(), flag };
        options.nginx.rewrite_target = Some(rewrite);
    }
    options.rewrite = Some(to);
}

/// Whether an Ingress responds to requests for its host that match none of its paths.
fn responds_without_path(options: &Options, has_paths: bool) -> bool {
    let nginx = &options.nginx;
    let for_host =
        options.app_root.is_some() || !nginx.server.block.statements.is_empty() || !nginx.server.locations.is_empty();
    let for_path = options.redirect.is_some() || options.rewrite.as_deref().is_some_and(is_url);
    for_host || (!has_paths && (for_path || !nginx.location.block.statements.is_empty()))
}

/// Ends a route without a backend with status 404, unless it redirects.
fn end_with_not_found(options: &mut Options) {
    if options.redirect.is_some() || options.rewrite.as_deref().is_some_and(is_url) {
        return;
    }
    let not_found = match options.app_root {
        Some(_) => SnippetStatement::If {
            value: "$uri".to_owned(),
            test: SnippetTest::Equals("/".to_owned()),
            negated: true,
            block: SnippetBlock { statements: vec![status_only(404)], ..SnippetBlock::default() },
        },
        None => status_only(404),
    };
    options.nginx.location.block.statements.push(not_found);
}

impl Compiler<'_> {
    /// In ingress-nginx, the `ImplementationSpecific` path `/a` also matches `/ab`. This is the route for such paths.
    pub(super) fn string_prefix_route(&mut self, subject: &SourceObject<'_>, route: &Route) -> Option<Route> {
        let path = match &route.path {
            PathRule::Prefix(path) if !path.ends_with('/') && !is_acme_challenge_path(&route.path) => path,
            _ => return None,
        };
        let route = Route { path: PathRule::Pattern(format!("{}{WITHIN_ELEMENT}", literal(path))), ..route.clone() };
        self.reserve_route(subject, &route).then_some(route)
    }

    /// The route for the requests to a host that match no path, like ingress-nginx's default location.
    pub(super) fn default_location(
        &mut self,
        subject: &SourceObject<'_>,
        spec: &IngressSpec,
        host: Option<String>,
        paths: &[(&HTTPIngressPath, PathRule)],
    ) -> Option<Route> {
        let has_root = paths.iter().any(|(path, _)| path_text(path) == "/" && path.path_type != "Exact");
        let is_supported = subject.flavor == Flavor::Nginx || (subject.flavor == Flavor::Rk && paths.is_empty());
        if host.is_none() || has_root || !is_supported || subject.parsed.canary.is_some() {
            return None;
        }
        // The options are parsed and copied for each rule, and an Ingress can have many thousands.
        let own = &subject.parsed.options;
        if !self.charge_read(subject, own) || !responds_without_path(own, !paths.is_empty()) {
            return None;
        }
        if host.as_deref().is_some_and(|host| !self.may_use_host(subject, host)) {
            return None;
        }
        let mut options = own.clone();
        options.https_redirect =
            subject.parsed.force_redirect || (subject.parsed.redirect && super::has_tls(spec, host.as_deref()));
        if !paths.is_empty() {
            (options.redirect, options.rewrite) = (None, None);
        }
        apply_rewrite_target(&mut options, subject.flavor, &PathRule::Rest, "/");
        let (backend, protocol) = match &spec.default_backend {
            Some(backend) => self.backend(subject, backend),
            None => {
                end_with_not_found(&mut options);
                (String::new(), Protocol::default())
            }
        };
        let mut route = Route {
            owner: format!("{}/{}", subject.namespace, subject.name),
            host,
            path: PathRule::Rest,
            backend,
            protocol: subject.parsed.protocol.unwrap_or(protocol),
            options: Arc::new(options),
            canary: None,
            conditions: Conditions { secure: subject.parsed.secure, ..Conditions::default() },
            part: None,
        };
        self.nginx_hosts.share_server_snippet(subject, &mut route);
        self.reserve_route(subject, &route).then_some(route)
    }
}

/// Whether the Ingress has a path that its ingress-nginx annotations make a regular expression.
pub(super) fn has_regex_path(ingress: &Ingress) -> bool {
    let annotation = |name: &str| ingress.metadata.annotations.as_ref()?.get(&format!("{PREFIX}{name}"));
    let is_enabled = annotation("rewrite-target").is_some()
        || annotation("use-regex").is_some_and(|on| parse_bool(on) == Some(true));
    let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
    let mut paths = rules.flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
    is_enabled && paths.any(|path| has_regex_syntax(path_text(path)))
}

pub(super) fn has_regex_syntax(path: &str) -> bool {
    path.contains(['(', '[', '*', '+', '?', '$', '|'])
}

#[cfg(test)]
mod tests {
    use super::PREFIX;
    use crate::compile::tests::*;

    /// An Ingress for the host `a`, with ingress-nginx annotations.
    fn site(name: &str, class: &str, (kind, path): (&str, &str), annotations: &[(&str, &str)]) -> Arc<Ingress> {
        let annotations = annotations.iter().map(|(name, value)| (format!("{PREFIX}{name}"), json!(value))).collect();
        let mut rule = rule("a", path, "web", json!({"number": 80}));
        rule["http"]["paths"][0]["pathType"] = json!(kind);
        ingress(name, 1, Value::Object(annotations), json!({"ingressClassName": class, "rules": [rule]}))
    }

    fn route(made: &CompileOutput, name: &str) -> Option<Route> {
        match made.entries.get(&format!("route/2026-01-01T00:00:00Z/shop/{name}")) {
            Some(TableEntry::Routes(routes)) => routes.first().cloned(),
            _ => None,
        }
    }

    #[test]
    fn rewrite_target_turns_paths_into_patterns() {
        let pattern = |text: &str| Some((PathRule::Pattern(text.to_owned()), true));
        for (class, path, wanted) in [
            ("rk", ("Prefix", "/a/"), pattern("/a(?:/|$)")),
            ("nginx", ("Prefix", "/a"), pattern("/a")),
            ("nginx", ("ImplementationSpecific", "/(?!a)(.*)"), pattern("/(?!a)(.*)")),
            ("nginx", ("Exact", "/a"), Some((PathRule::Exact("/a".to_owned()), true))),
            ("rk", ("Prefix", "/"), Some((PathRule::Prefix("/".to_owned()), false))),
            ("traefik", ("Prefix", "/a"), Some((PathRule::Prefix("/a".to_owned()), false))),
            ("nginx", ("ImplementationSpecific", "/a("), None),
        ] {
            let found = route(&compiled(&[site("web", class, path, &[("rewrite-target", "/")])]), "web");
            assert_eq!(found.map(|route| (route.path, route.options.rewrite.is_some())), wanted, "{class} {path:?}");
        }
    }

    #[test]
    fn class_traefik_keeps_only_the_restrictions_of_nginx_annotations() {
        let annotations = [("whitelist-source-range", "10.0.0.0/8"), ("permanent-redirect", "https://b")];
        let made = compiled(&[site("web", "traefik", ("Prefix", "/"), &annotations)]);
        let options = route(&made, "web").unwrap().options;
        assert_eq!((options.allow.len(), options.redirect.is_some()), (1, false));
        assert_eq!(reasons(&made), [("web", "AnnotationUnknown")]);
    }

    #[test]
    fn class_traefik_keeps_a_regular_expression_path_only_if_it_is_protected() {
        let annotations = [("use-regex", "true"), ("whitelist-source-range", "10.0.0.0/8")];
        let path = |annotations| {
            let made = compiled(&[site("web", "traefik", ("ImplementationSpecific", "/admin.*"), annotations)]);
            route(&made, "web").unwrap().path
        };
        assert_eq!(path(&annotations), PathRule::Pattern("/admin.*".to_owned()));
        assert_eq!(path(&annotations[..1]), PathRule::Prefix("/admin.*".to_owned()));
    }

    #[test]
    fn class_nginx_keeps_only_the_middlewares_that_restrict_access() {
        let middleware = |name: &str, spec: Value| {
            let object = json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec});
            Arc::new(serde_json::from_value(object).unwrap())
        };
        let near = middleware("near", json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8"]}}));
        let traefik = Traefik::new(Vec::new(), &[near, middleware("add", json!({"addPrefix": {"prefix": "/a"}}))], &[]);
        for (name, is_guarding) in [("near", true), ("add", false), ("missing", true)] {
            let annotations = json!({MIDDLEWARES: format!("shop-{name}@kubernetescrd")});
            let spec = json!({"ingressClassName": "nginx", "rules": [rule("a", "/", "web", json!({"number": 80}))]});
            let made = compiled_beside(&[ingress("web", 1, annotations, spec)], &[], &traefik);
            let options = route(&made, "web").unwrap().options;
            assert_eq!((options.restricts_access(), options.rewrite_steps.len()), (is_guarding, 0), "{name}");
        }
    }

    #[test]
    fn a_block_list_fits_a_site_with_many_paths() {
        let words: Vec<String> = (0..1500).map(|number| format!(r"Crawler{number}\-Bot")).collect();
        for words_per_condition in [1500, 10, 3] {
            let condition =
                |words: &[String]| format!("if ($http_user_agent ~* ({})) {{ return 403; }}", words.join("|"));
            let snippet: String = words.chunks(words_per_condition).take(200).map(condition).collect();
            let rules = (0..30).map(|number| rule("a", &format!("/{number}"), "web", json!({"number": 80})));
            let spec = json!({"ingressClassName": "nginx", "rules": rules.collect::<Vec<_>>()});
            let made = compiled(&[ingress("web", 1, json!({format!("{PREFIX}server-snippet"): snippet}), spec)]);

            assert_eq!(reasons(&made), [], "{words_per_condition}");
            let options = route(&made, "web").unwrap().options;
            assert!(options.blocked_paths.is_empty() && !options.nginx.snippet_patterns().is_empty());
        }
    }

    #[test]
    fn the_patterns_of_snippets_count_toward_the_limit_of_their_namespace() {
        for (count, wanted) in [(400, vec![]), (700, vec![("web", "TooLarge")])] {
            let rewrites: Vec<String> =
                (0..count).map(|at| format!("rewrite ^/a-path-of-thirty-letters-{at} /;")).collect();
            let annotations = [("configuration-snippet", &*rewrites.concat())];
            assert_eq!(reasons(&compiled(&[site("web", "nginx", ("Prefix", "/"), &annotations)])), wanted);
        }
    }

    #[test]
    fn host_without_paths_redirects() {
        let spec = json!({"ingressClassName": "nginx", "rules": [{"host": "a"}]});
        for (name, has_route) in [("permanent-redirect", true), ("rewrite-target", true), ("upstream-vhost", false)] {
            let annotations = json!({format!("{PREFIX}{name}"): "https://b"});
            let found = route(&compiled(&[ingress("web", 1, annotations, spec.clone())]), "web");
            assert_eq!(found.map(|route| route.path), has_route.then_some(PathRule::Rest), "{name}");
        }
    }

    #[test]
    fn regular_expressions_and_server_snippets_apply_to_the_whole_host() {
        let annotations = [("use-regex", "true"), ("server-snippet", "location /b/x { deny all; }")];
        for (class, is_shared) in [("nginx", true), ("rk", false)] {
            let all = [site("one", class, ("Prefix", "/a"), &annotations), site("two", class, ("Prefix", "/b"), &[])];
            let other = route(&compiled(&all), "two").unwrap();
            assert_eq!([matches!(other.path, PathRule::Pattern(_)), other.options.restricts_access()], [is_shared; 2]);
        }
    }

    #[test]
    fn only_class_nginx_decodes_paths_and_forwards_preflights() {
        let annotations = [("rewrite-target", "/$1"), ("enable-cors", "true"), ("cors-allow-origin", "https://b")];
        for (class, wanted) in [("nginx", true), ("rk", false)] {
            let made = compiled(&[site("web", class, ("ImplementationSpecific", "/a/(.*)"), &annotations)]);
            let nginx = route(&made, "web").unwrap().options.nginx.clone();
            assert_eq!([nginx.rewrite_target.is_some(), nginx.forwards_other_preflights], [wanted; 2], "{class}");
        }
    }

    #[test]
    fn default_location_gets_the_server_snippet_of_its_host() {
        let one = site("one", "nginx", ("Prefix", "/a"), &[("server-snippet", "deny all;")]);
        let two = site("two", "nginx", ("Prefix", "/b"), &[("app-root", "/b")]);
        let default = route(&compiled(&[one, two]), "two").unwrap();
        assert!(default.path == PathRule::Rest && default.options.restricts_access());
    }

    #[test]
    fn snippets_are_charged_for_each_rule() {
        let is_too_large = |snippet: &str, rules: Vec<Value>| {
            let annotations = json!({format!("{PREFIX}configuration-snippet"): snippet});
            let web = ingress("web", 1, annotations, json!({"ingressClassName": "nginx", "rules": rules}));
            reasons(&compiled(&[web])).contains(&("web", TOO_LARGE))
        };
        let paths = |count: usize| -> Vec<Value> {
            (0..count).map(|at| rule("a", &format!("/{at}"), "web", json!({"number": 80}))).collect()
        };
        let large_pattern = "rewrite '(?:a{30}){20}' /a;";
        assert!(!is_too_large(large_pattern, paths(1)) && is_too_large(large_pattern, paths(100)));
        // A statement takes much more memory than its text.
        let many_statements = "break;".repeat(1000);
        assert!(!is_too_large(&many_statements, paths(10)) && is_too_large(&many_statements, paths(200)));
        // These rules get no routes.
        let large_text = format!("add_header A $host/{};", "a".repeat(250_000));
        assert!(is_too_large(&large_text, vec![json!({"host": "a"}); 300]));
    }
}
