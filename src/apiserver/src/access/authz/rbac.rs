//! The RBAC authorizer, backed by the watch cache. An index by subject is updated lazily: the first request after roles
//! or bindings change applies the changes. A request then examines only the grants of the user and its groups.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
};

use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule, Role, RoleRef, Subject};
use objects::status::{Status, quote};
use parking_lot::{RwLock, RwLockReadGuard};
use serde::Deserialize;
use storage::Revision;

use super::{Attributes, Decision};
use crate::{
    access::authn::User,
    persistence::cache::{CacheEntry, Change, KindCache, WatchCache},
};

const KINDS: [&str; 4] = [
    "rbac.authorization.k8s.io/clusterroles",
    "rbac.authorization.k8s.io/roles",
    "rbac.authorization.k8s.io/clusterrolebindings",
    "rbac.authorization.k8s.io/rolebindings",
];
/// Position in [`KINDS`] of the first kind of binding.
const BINDINGS: usize = 2;

type Caches = [Arc<KindCache>; 4];

/// The fields that RoleBinding and ClusterRoleBinding share.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AnyBinding {
    role_ref: RoleRef,
    subjects: Option<Vec<Subject>>,
}

/// The role and scope that one binding grants.
struct Binding {
    /// The binding's key: `namespace/name`, or `name`.
    key: Box<str>,
    /// `None` for all namespaces and cluster-scoped resources.
    namespace: Option<Box<str>>,
    /// The role's key in [`SubjectIndex::roles`].
    role: String,
    reason: String,
}

struct Grant {
    binding: Arc<Binding>,
    /// The subject as `Kind "name"`, for the decision's reason.
    subject: String,
}

#[derive(Default)]
struct SubjectIndex {
    /// The latest indexed revision of each kind; `None` before the first fill.
    seen: Option<[Revision; 4]>,
    /// The read position in each kind's event history.
    next: [u64; 4],
    /// Rules by `namespace/name`; a cluster role has the empty namespace.
    roles: HashMap<String, Vec<PolicyRule>>,
    users: HashMap<String, Vec<Grant>>,
    groups: HashMap<String, Vec<Grant>>,
}

/// The RBAC authorizer.
pub(crate) struct Rbac {
    hub: Arc<WatchCache>,
    caches: OnceLock<Caches>,
    index: RwLock<SubjectIndex>,
}

impl Rbac {
    pub(crate) fn new(watch_cache: Arc<WatchCache>) -> Rbac {
        Rbac { hub: watch_cache, caches: OnceLock::new(), index: RwLock::default() }
    }

    fn caches(&self) -> Result<&Caches, Status> {
        if let Some(caches) = self.caches.get() {
            return Ok(caches);
        }
        let kind = |prefix| self.hub.kind(prefix);
        let caches = [kind(KINDS[0])?, kind(KINDS[1])?, kind(KINDS[2])?, kind(KINDS[3])?];
        Ok(self.caches.get_or_init(|| caches))
    }

    /// The index, brought up to date with the caches.
    fn current(&self) -> Result<RwLockReadGuard<'_, SubjectIndex>, Status> {
        let caches = self.caches()?;
        let newest = || Some(caches.each_ref().map(|cache| cache.revision()));
        let index = self.index.read();
        if index.seen == newest() {
            return Ok(index);
        }
        drop(index);
        let mut index = self.index.write();
        // Read the revisions before the changes, so that the index is never older than the recorded revisions.
        let seen = newest();
        if index.seen != seen {
            index.sync(caches);
            index.seen = seen;
        }
        drop(index);
        Ok(self.index.read())
    }

    pub(crate) fn authorize(&self, attributes: &Attributes<'_>) -> Result<Decision, Status> {
        let index = self.current()?;
        let found = index.grants(attributes.user).find(|grant| {
            grant.covers(attributes.namespace) && index.rules(grant).iter().any(|rule| allows(rule, attributes))
        });
        Ok(match found {
            Some(grant) => Decision::Allow(format!("{} to {}", grant.binding.reason, grant.subject)),
            None => Decision::NoOpinion(String::new()),
        })
    }

    /// All rules that apply to a user in a namespace.
    pub(crate) fn rules(&self, user: &User, namespace: &str) -> Result<Vec<PolicyRule>, Status> {
        let index = self.current()?;
        let grants = index.grants(user).filter(|grant| grant.covers(namespace));
        Ok(grants.flat_map(|grant| index.rules(grant).iter().cloned()).collect())
    }

    /// The rules of a role, for the escalation check.
    pub(crate) fn role_rules(&self, namespace: &str, role: &RoleRef) -> Result<Option<Vec<PolicyRule>>, Status> {
        Ok(self.current()?.roles.get(&role_key(namespace, role)).cloned())
    }
}

impl SubjectIndex {
    fn grants<'i>(&'i self, user: &'i User) -> impl Iterator<Item = &'i Grant> {
        let of_user = self.users.get(&user.name).into_iter().flatten();
        of_user.chain(user.groups.iter().filter_map(|group| self.groups.get(group)).flatten())
    }

    fn rules(&self, grant: &Grant) -> &[PolicyRule] {
        self.roles.get(&grant.binding.role).map(Vec::as_slice).unwrap_or_default()
    }

    /// Applies the changes since the last call, or rebuilds the index if they are unavailable.
    fn sync(&mut self, caches: &Caches) {
        if self.seen.is_none() {
            return self.fill(caches);
        }
        for (kind, cache) in caches.iter().enumerate() {
            let Ok(changes) = cache.read_changes(self.next[kind], usize::MAX) else { return self.fill(caches) };
            self.next[kind] += changes.len() as u64;
            for Change { before, after, .. } in &changes {
                if let Some(before) = before {
                    self.remove(kind, before);
                }
                if let Some(after) = after {
                    self.insert(kind, after);
                }
            }
        }
    }

    fn fill(&mut self, caches: &Caches) {
        *self = SubjectIndex::default();
        for (kind, cache) in caches.iter().enumerate() {
            let listing = cache.list("", |_| true);
            self.next[kind] = listing.next;
            listing.entries.iter().for_each(|entry| self.insert(kind, entry));
        }
    }

    fn insert(&mut self, kind: usize, entry: &CacheEntry) {
        if entry.undecryptable {
            // Do not index an unreadable role: nobody may bind it, because its rules are unknown and may become
            // readable again.
            return;
        }
        if kind >= BINDINGS {
            return self.bind(entry);
        }
        let rules = match kind {
            0 => entry.typed::<ClusterRole>().map(|role| role.rules),
            _ => entry.typed::<Role>().map(|role| role.rules),
        };
        self.roles.insert(stored_role_key(entry), rules.ok().flatten().unwrap_or_default());
    }

    fn remove(&mut self, kind: usize, entry: &CacheEntry) {
        if kind < BINDINGS {
            self.roles.remove(&stored_role_key(entry));
            return;
        }
        for subject in subjects(entry) {
            let Some((of_groups, name)) = subject_key(&subject, entry.namespace()) else { continue };
            let holders = if of_groups { &mut self.groups } else { &mut self.users };
            if let Some(grants) = holders.get_mut(&name) {
                let scope = scope(entry);
                grants.retain(|grant| grant.binding.key != entry.key || grant.binding.namespace.as_deref() != scope);
                if grants.is_empty() {
                    holders.remove(&name);
                }
            }
        }
    }

    fn bind(&mut self, entry: &CacheEntry) {
        let Ok(binding) = entry.typed::<AnyBinding>() else { return };
        let namespace = entry.namespace();
        let of_role = describe_role(&binding.role_ref);
        let reason = match scope(entry) {
            Some(_) => format!("RBAC: allowed by RoleBinding \"{}/{namespace}\" of {of_role}", entry.name()),
            None => format!("RBAC: allowed by ClusterRoleBinding \"{}\" of {of_role}", entry.name()),
        };
        let granted = Arc::new(Binding {
            key: entry.key.clone(),
            namespace: scope(entry).map(Into::into),
            role: role_key(namespace, &binding.role_ref),
            reason,
        });
        for subject in binding.subjects.unwrap_or_default() {
            let Some((of_groups, name)) = subject_key(&subject, namespace) else { continue };
            let grant = Grant {
                binding: granted.clone(),
                subject: format!("{} \"{}\"", subject.kind, subject_name(&subject, namespace)),
            };
            let holders = if of_groups { &mut self.groups } else { &mut self.users };
            holders.entry(name).or_default().push(grant);
        }
    }
}

impl Grant {
    fn covers(&self, namespace: &str) -> bool {
        self.binding.namespace.as_deref().is_none_or(|own| own == namespace)
    }
}

/// The namespace in which a binding applies; `None` for all namespaces.
fn scope(binding: &CacheEntry) -> Option<&str> {
    Some(binding.namespace()).filter(|namespace| !namespace.is_empty())
}

fn subjects(binding: &CacheEntry) -> Vec<Subject> {
    binding.typed::<AnyBinding>().ok().and_then(|binding| binding.subjects).unwrap_or_default()
}

/// Whether a subject is a group, and its name as it appears in requests.
fn subject_key(subject: &Subject, binding_namespace: &str) -> Option<(bool, String)> {
    match subject.kind.as_str() {
        "User" => Some((false, subject.name.clone())),
        "Group" => Some((true, subject.name.clone())),
        "ServiceAccount" => {
            let namespace = account_namespace(subject, binding_namespace);
            Some((false, format!("system:serviceaccount:{namespace}:{}", subject.name)))
        }
        _ => None,
    }
}

fn account_namespace<'s>(subject: &'s Subject, binding_namespace: &'s str) -> &'s str {
    subject.namespace.as_deref().filter(|namespace| !namespace.is_empty()).unwrap_or(binding_namespace)
}

/// Formats a subject for a decision reason.
fn subject_name(subject: &Subject, binding_namespace: &str) -> String {
    match subject.kind.as_str() {
        "ServiceAccount" => {
            format!("{}/{}", subject.name, account_namespace(subject, binding_namespace))
        }
        _ => subject.name.clone(),
    }
}

fn stored_role_key(role: &CacheEntry) -> String {
    format!("{}/{}", role.namespace(), role.name())
}

fn role_key(namespace: &str, role: &RoleRef) -> String {
    let scope = if role.kind == "ClusterRole" { "" } else { namespace };
    format!("{scope}/{}", role.name)
}

fn describe_role(role: &RoleRef) -> String {
    format!("{} \"{}\"", role.kind, role.name)
}

fn any(list: Option<&[String]>, test: impl Fn(&str) -> bool) -> bool {
    list.unwrap_or_default().iter().any(|item| test(item))
}

/// The permissions of `requested` that the `own` rules do not cover: one rule per resource, and one per verb for a
/// path.
pub(crate) fn missing(own: &[PolicyRule], requested: &PolicyRule) -> Vec<PolicyRule> {
    let mut missing = Vec::new();
    let names = requested.resource_names.iter().flatten().map(Some);
    let names: Vec<Option<&String>> = if names.clone().next().is_some() { names.collect() } else { vec![None] };
    for group in requested.api_groups.iter().flatten() {
        for resource in requested.resources.iter().flatten() {
            for &name in &names {
                let is_missing =
                    |verb: &&String| !own.iter().any(|rule| covers_resource(rule, verb, group, resource, name));
                let verbs: Vec<String> = requested.verbs.iter().filter(is_missing).cloned().collect();
                if !verbs.is_empty() {
                    missing.push(PolicyRule {
                        verbs,
                        api_groups: Some(vec![group.clone()]),
                        resources: Some(vec![resource.clone()]),
                        resource_names: name.map(|name| vec![name.clone()]),
                        non_resource_urls: None,
                    });
                }
            }
        }
    }
    for path in requested.non_resource_urls.iter().flatten() {
        for verb in requested.verbs.iter().filter(|verb| !own.iter().any(|rule| covers_path(rule, verb, path))) {
            let (verbs, paths) = (vec![verb.clone()], Some(vec![path.clone()]));
            missing.push(PolicyRule { verbs, non_resource_urls: paths, ..PolicyRule::default() });
        }
    }
    missing
}

fn has(list: Option<&[String]>, item: &str) -> bool {
    any(list, |text| text == "*" || text == item)
}

/// Whether a rule covers a verb on a resource. Each argument may itself be `*`, and no name means all names.
fn covers_resource(rule: &PolicyRule, verb: &str, group: &str, resource: &str, name: Option<&String>) -> bool {
    let names = rule.resource_names.as_deref().unwrap_or_default();
    let of_any =
        |own: &str| matches!((own.split_once('/'), resource.split_once('/')), (Some(("*", a)), Some((_, b))) if a == b);
    has(Some(&rule.verbs), verb)
        && has(rule.api_groups.as_deref(), group)
        && (has(rule.resources.as_deref(), resource) || any(rule.resources.as_deref(), of_any))
        && (names.is_empty() || name.is_some_and(|name| names.contains(name)))
}

fn covers_path(rule: &PolicyRule, verb: &str, path: &str) -> bool {
    has(Some(&rule.verbs), verb)
        && any(rule.non_resource_urls.as_deref(), |own| match own.strip_suffix('*') {
            Some(prefix) => path.starts_with(prefix.trim_end_matches('*')),
            None => own == path,
        })
}

/// Formats a rule as upstream's messages do.
pub(crate) fn describe(rule: &PolicyRule) -> String {
    let parts = [
        ("APIGroups", rule.api_groups.as_deref()),
        ("Resources", rule.resources.as_deref()),
        ("NonResourceURLs", rule.non_resource_urls.as_deref()),
        ("ResourceNames", rule.resource_names.as_deref()),
        ("Verbs", Some(rule.verbs.as_slice())),
    ];
    let shown = parts.iter().filter_map(|(name, list)| {
        let list: Vec<String> = list.unwrap_or_default().iter().map(|item| quote(item)).collect();
        (!list.is_empty()).then(|| format!("{name}:[{}]", list.join(" ")))
    });
    format!("{{{}}}", shown.collect::<Vec<_>>().join(", "))
}

/// Whether a rule allows a request.
pub(crate) fn allows(rule: &PolicyRule, requested: &Attributes<'_>) -> bool {
    if let Some(path) = requested.path {
        return covers_path(rule, requested.verb, path);
    }

    // As upstream, the empty name in a rule matches the requests that have no name, such as a list.
    let names = rule.resource_names.as_deref().unwrap_or_default();

    has(Some(&rule.verbs), requested.verb)
        && has(rule.api_groups.as_deref(), requested.group)
        && any(rule.resources.as_deref(), |resource| resource_matches(resource, requested))
        && (names.is_empty() || names.iter().any(|name| name == requested.name))
}

/// Compares a rule's resource with the request's `resource/subresource`. Either part can contain a slash, as in an
/// access review of the resource `pods/status`, so the rule cannot be split at its first slash.
fn resource_matches(rule: &str, requested: &Attributes<'_>) -> bool {
    if rule == "*" {
        return true;
    }

    if requested.subresource.is_empty() {
        return rule == requested.resource;
    }

    let parent = rule.strip_suffix(requested.subresource).and_then(|rest| rest.strip_suffix('/'));
    parent.is_some_and(|parent| parent == "*" || parent == requested.resource)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(verbs: &[&str], groups: &[&str], resources: &[&str], names: &[&str]) -> PolicyRule {
        let texts = |list: &[&str]| Some(list.iter().map(|t| (*t).to_owned()).collect::<Vec<_>>());
        PolicyRule {
            verbs: texts(verbs).unwrap(),
            api_groups: texts(groups),
            resources: texts(resources),
            resource_names: texts(names),
            non_resource_urls: None,
        }
    }

    #[test]
    fn rules_match_subresources_and_resource_names() {
        let user = User::new("u", Vec::<String>::new());
        let base = Attributes { verb: "get", resource: "pods", namespace: "d", ..Attributes::for_user(&user) };
        let pods = rule(&["get"], &[""], &["pods"], &[]);
        assert!(allows(&pods, &base));
        assert!(!allows(&pods, &Attributes { subresource: "log", ..base }));
        assert!(allows(&rule(&["get"], &[""], &["*/log"], &[]), &Attributes { subresource: "log", ..base }));
        let named = rule(&["get"], &[""], &["pods"], &["a"]);
        assert!(allows(&named, &Attributes { name: "a", ..base }));
        assert!(!allows(&named, &base));
        assert!(!allows(&rule(&["*"], &["apps"], &["*"], &[]), &base));
    }

    #[test]
    fn compares_the_joined_resource_and_subresource() {
        let user = User::new("u", Vec::<String>::new());

        for (granted, resource, subresource, expected) in [
            ("pods/status", "pods/status", "", true),
            ("pods/status", "pods", "status", true),
            ("pods/a/b", "pods/a", "b", true),
            ("pods/a/b", "pods", "a/b", true),
            ("https://vault.example.com", "https://vault.example.com", "", true),
            ("pods", "pods/status", "", false),
            ("pods/status", "pods", "", false),
            ("podsstatus", "pods", "status", false),
            ("*/status", "pods/status", "", false),
            ("pods/*", "pods", "exec", false),
            ("pods/", "pods", "", false),
            ("*/", "secrets", "", false),
        ] {
            let requested = Attributes { verb: "get", resource, subresource, ..Attributes::for_user(&user) };
            let is_allowed = allows(&rule(&["get"], &[""], &[granted], &[]), &requested);
            assert_eq!(is_allowed, expected, "{granted} for {resource:?} and {subresource:?}");
        }
    }

    #[test]
    fn empty_resource_name_matches_only_requests_without_a_name() {
        let user = User::new("u", Vec::<String>::new());
        let list = Attributes { verb: "list", resource: "pods", ..Attributes::for_user(&user) };
        let with_names = |names: &[&str]| rule(&["list"], &[""], &["pods"], names);

        assert!(allows(&with_names(&[""]), &list));
        assert!(!allows(&with_names(&[""]), &Attributes { name: "a", ..list }));

        // A user cannot turn a name into the empty name, or the empty name into all names.
        assert_eq!(missing(&[with_names(&["a"])], &with_names(&[""])).len(), 1);
        assert_eq!(missing(&[with_names(&[""])], &with_names(&[])).len(), 1);
    }

    #[test]
    fn reports_missing_permissions_per_verb() {
        let own = [rule(&["get"], &["*"], &["*"], &[]), rule(&["list"], &[""], &["pods"], &[])];
        let told = |own: &[PolicyRule], requested: &PolicyRule| -> Vec<String> {
            missing(own, requested).iter().map(describe).collect()
        };
        assert!(told(&own, &rule(&["get", "list"], &[""], &["pods"], &[])).is_empty());
        assert_eq!(
            told(&own, &rule(&["get", "list", "watch"], &[""], &["pods", "secrets"], &[])),
            [
                r#"{APIGroups:[""], Resources:["pods"], Verbs:["watch"]}"#,
                r#"{APIGroups:[""], Resources:["secrets"], Verbs:["list" "watch"]}"#
            ]
        );
        let named = [rule(&["get"], &[""], &["secrets"], &["a"])];
        assert!(told(&named, &rule(&["get"], &[""], &["secrets"], &["a"])).is_empty());
        assert_eq!(told(&named, &rule(&["get"], &[""], &["secrets"], &[])).len(), 1);
        let scales = [rule(&["get"], &["apps"], &["*/scale"], &[])];
        assert!(told(&scales, &rule(&["get"], &["apps"], &["deployments/scale", "*/scale"], &[])).is_empty());
        assert_eq!(told(&scales, &rule(&["get"], &["apps"], &["deployments", "*/status"], &[])).len(), 2);
    }

    #[test]
    fn non_resource_urls_match_trailing_wildcard() {
        let user = User::new("u", Vec::<String>::new());
        let rule = PolicyRule {
            verbs: vec!["get".into()],
            non_resource_urls: Some(vec!["/healthz".into(), "/apis/*".into(), "/logs/**".into(), "/".into()]),
            ..PolicyRule::default()
        };
        let at = |path| Attributes { verb: "get", path: Some(path), ..Attributes::for_user(&user) };
        assert!(allows(&rule, &at("/healthz")));
        assert!(allows(&rule, &at("/apis/apps")));
        assert!(!allows(&rule, &at("/healthz/x")));
        assert!(allows(&rule, &at("/logs/x")));
        assert!(!allows(&rule, &at("/logs")));
        assert!(!allows(&rule, &at("")));
    }

    #[test]
    fn forbidden_messages_match_upstream() {
        let user = User::new("x", Vec::<String>::new());
        let at = Attributes { verb: "list", resource: "pods", namespace: "default", ..Attributes::for_user(&user) };
        assert_eq!(
            at.forbidden_message(""),
            "User \"x\" cannot list resource \"pods\" in API group \"\" in the namespace \"default\""
        );
    }
}
