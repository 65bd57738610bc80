//! Compiles the rules of Ingresses in the order of their precedence. An Ingress can be first on one host and last on
//! another, so its settings are parsed once, and its rules are compiled in groups of equal precedence.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressRule, IngressSpec};
use proxy::PathRule;

use super::traefik_ingresses::{PrioritizedHosts, RouterAnnotations, prioritized_hosts};
use super::{Compiler, SourceObject, age};
use crate::annotations::{aliases, counterpart};
use crate::hosts::precedence::by_precedence;
use crate::table_entries::TableEntry;

type Paths<'i> = Vec<(&'i HTTPIngressPath, PathRule)>;

/// What an Ingress does for one host.
enum HostRule<'i> {
    Paths(Rc<Paths<'i>>),
    Passthrough(&'i IngressRule),
    /// Redirects to this host.
    Redirect(String),
    DefaultBackend,
}

/// Rules with their hosts. `None` means any host.
type HostRules<'i> = Vec<(Option<String>, HostRule<'i>)>;

struct ParsedIngress<'i> {
    subject: SourceObject<'i>,
    spec: &'i IngressSpec,
    /// The table key of the client certificate settings.
    clients: Option<String>,
    router: RouterAnnotations,
}

impl Compiler<'_> {
    pub(super) fn add_ingresses(&mut self, ingresses: &[Arc<Ingress>]) {
        let mut oldest_first: Vec<(String, &Ingress)> =
            ingresses.iter().map(|ingress| (age(&ingress.metadata), &**ingress)).collect();
        oldest_first.sort_by(|(one, _), (other, _)| one.cmp(other));
        let (hosts, no_spec) = (self.inputs.hosts, IngressSpec::default());
        let prioritized = prioritized_hosts(ingresses);
        // A precedence is never earlier than the age of its Ingress.
        let mut pending: BTreeMap<String, (Rc<ParsedIngress<'_>>, HostRules<'_>)> = BTreeMap::new();
        for (age, ingress) in &oldest_first {
            while let Some(due) = pending.first_entry().filter(|first| first.key() <= age) {
                let (precedence, (parsed, rules)) = due.remove_entry();
                self.add_rules(&precedence, &parsed, rules, &prioritized);
            }
            let spec = ingress.spec.as_ref().unwrap_or(&no_spec);
            let (mut subject, clients) = self.read_ingress(age, ingress, spec);
            let router = self.read_router_annotations(&mut subject, ingress);
            let rules = self.host_rules(&subject, ingress, spec, &router);
            let mut groups =
                by_precedence(rules, |(host, _)| hosts.precedence(age, subject.namespace, host.as_deref()));
            // An Ingress without rules also makes the proxy open its ports.
            groups.entry(age.clone()).or_default();
            let parsed = Rc::new(ParsedIngress { subject, spec, clients, router });
            pending.extend(groups.into_iter().map(|(precedence, rules)| (precedence, (Rc::clone(&parsed), rules))));
        }
        for (precedence, (parsed, rules)) in pending {
            self.add_rules(&precedence, &parsed, rules, &prioritized);
        }
    }

    fn host_rules<'i>(
        &mut self,
        subject: &SourceObject<'_>,
        ingress: &Ingress,
        spec: &'i IngressSpec,
        router: &RouterAnnotations,
    ) -> HostRules<'i> {
        let annotations = ingress.metadata.annotations.as_ref();
        let (mut rules, mut redirected) = (Vec::new(), BTreeSet::new());
        for (at, rule) in spec.rules.iter().flatten().enumerate() {
            let host = rule.host.as_deref().filter(|host| !host.is_empty()).map(str::to_ascii_lowercase);
            if subject.parsed.passthrough {
                rules.push((host.clone(), HostRule::Passthrough(rule)));
            }
            let mut aliases = if at == 0 { aliases(annotations) } else { Vec::new() };
            aliases.retain(|alias| self.inputs.hosts.is_alias(alias));
            let mut paths = self.paths(subject, rule);
            self.apply_path_matcher(subject, router, &mut paths);
            let paths = Rc::new(paths);
            let hosts = std::iter::once(host.clone()).chain(aliases.into_iter().map(Some));
            rules.extend(hosts.map(|host| (host, HostRule::Paths(Rc::clone(&paths)))));
            let other = host.as_deref().and_then(|host| counterpart(annotations, host));
            let other = other.filter(|other| self.inputs.hosts.is_alias(other));
            if let Some((host, other)) = host.zip(other).filter(|(_, other)| redirected.insert(other.clone())) {
                rules.push((Some(other), HostRule::Redirect(host)));
            }
        }
        if spec.default_backend.is_some() {
            rules.push((None, HostRule::DefaultBackend));
        }
        rules
    }

    fn add_rules(
        &mut self,
        precedence: &str,
        ingress: &ParsedIngress<'_>,
        rules: HostRules<'_>,
        prioritized: &PrioritizedHosts,
    ) {
        let ParsedIngress { subject, spec, clients, router } = ingress;
        let settings = (router, prioritized);
        if subject.parsed.passthrough {
            let passed = rules.iter().filter_map(|(_, rule)| match rule {
                HostRule::Passthrough(rule) => Some(*rule),
                _ => None,
            });
            self.add_passthrough(subject, precedence, &passed.collect::<Vec<_>>(), clients.is_some());
        }
        let mut routes = Vec::new();
        for (host, rule) in rules {
            let protected_host = subject.parsed.restricts_access().then(|| host.clone());
            self.is_over_limit = false;
            if let HostRule::Paths(paths) = &rule {
                routes.extend(self.default_location(subject, spec, host.clone(), paths));
            }
            match rule {
                HostRule::Paths(paths) => {
                    let found = self.host_routes(subject, spec, &paths, host, clients.as_ref());
                    // Of equal paths, the first one gets the requests.
                    let sources: HashMap<_, _> = paths.iter().rev().map(|(path, rule)| (rule, *path)).collect();
                    let mut source: Option<&HTTPIngressPath> = None;
                    for route in found {
                        // A route that widens a prefix follows the route of that prefix.
                        source = sources.get(&route.path).copied().or(source).filter(|_| route.path != PathRule::Rest);
                        routes.extend(match source {
                            Some(path) => {
                                self.finish_ingress_route(subject, settings, (Some(path), &path.backend), route)
                            }
                            None => Some(route),
                        });
                    }
                }
                HostRule::Passthrough(_) => {}
                HostRule::Redirect(to) => routes.extend(host.and_then(|host| self.redirect_route(subject, host, to))),
                HostRule::DefaultBackend => {
                    self.set_client_auth(subject, None, clients.as_ref());
                    let Some(backend) = &spec.default_backend else { continue };
                    let Some(route) = self.route(subject, spec, None, PathRule::Rest, backend) else { continue };
                    routes.extend(self.finish_ingress_route(subject, settings, (None, backend), route));
                    // No route is less specific.
                    continue;
                }
            }
            if let Some(host) = protected_host.filter(|_| self.is_over_limit) {
                self.withdraw_host(subject, host);
            }
        }
        self.output.entries.insert(format!("route/{precedence}"), TableEntry::Routes(routes));
    }
}
