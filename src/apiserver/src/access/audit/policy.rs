//! The audit policy: upstream's `audit.k8s.io/v1` Policy. The first matching rule applies, and a request that matches
//! no rule is not logged. Parsed once at startup and evaluated once per request. No I/O.

use std::fmt;

use objects::{names::dns1123_subdomain, yaml};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error as _, IgnoredAny},
};
use thiserror::Error;

use crate::support::{
    path::{ResourcePath, Target},
    user::User,
};

/// The policy that applies without a policy file.
const DEFAULT: &str = include_str!("policy.yaml");
const API_VERSION: &str = "audit.k8s.io/v1";

/// Why an audit policy is invalid.
#[derive(Debug, Error)]
pub enum PolicyError {
    /// The file does not match the schema. The source error has the location.
    #[error("cannot parse the audit policy")]
    Form(#[source] yaml::Error),
    /// A field has an invalid value.
    #[error("{field}: {problem}")]
    Field {
        /// Its path, for example `rules[2].level`.
        field: String,
        /// What is wrong, and how to fix it.
        problem: String,
    },
}

/// How much of a request is logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) enum Level {
    None,
    Metadata,
    Request,
    RequestResponse,
}

impl Level {
    pub(super) const ALL: [Level; 4] = [Level::None, Level::Metadata, Level::Request, Level::RequestResponse];
}

/// The point in request handling at which an event is generated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) enum Stage {
    RequestReceived,
    ResponseStarted,
    ResponseComplete,
    Panic,
}

impl Stage {
    const ALL: [Stage; 4] = [Stage::RequestReceived, Stage::ResponseStarted, Stage::ResponseComplete, Stage::Panic];
}

/// Deserializes an enum variant by name, ignoring case.
fn parse_variant<'de, T: Copy + fmt::Debug, D: Deserializer<'de>>(from: D, all: &[T]) -> Result<T, D::Error> {
    let text = String::deserialize(from)?;
    let known = all.iter().find(|word| format!("{word:?}").eq_ignore_ascii_case(&text));
    known.copied().ok_or_else(|| D::Error::custom(format!("{text:?} is not one of {all:?}")))
}

impl<'de> Deserialize<'de> for Level {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parse_variant(from, &Level::ALL)
    }
}

impl<'de> Deserialize<'de> for Stage {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parse_variant(from, &Stage::ALL)
    }
}

/// Deserializes a list, treating null as empty.
fn list<'de, T: Deserialize<'de>, D: Deserializer<'de>>(from: D) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

#[derive(Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct PolicyFile {
    api_version: String,
    kind: String,
    #[serde(rename = "metadata")]
    _metadata: IgnoredAny,
    #[serde(deserialize_with = "list")]
    rules: Vec<Rule>,
    #[serde(deserialize_with = "list")]
    omit_stages: Vec<Stage>,
    omit_managed_fields: bool,
}

impl Default for PolicyFile {
    fn default() -> PolicyFile {
        PolicyFile {
            api_version: String::new(),
            kind: String::new(),
            _metadata: IgnoredAny,
            rules: Vec::new(),
            omit_stages: Vec::new(),
            omit_managed_fields: false,
        }
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Option<Level>,
    #[serde(deserialize_with = "list")]
    users: Vec<String>,
    #[serde(deserialize_with = "list")]
    user_groups: Vec<String>,
    #[serde(deserialize_with = "list")]
    verbs: Vec<String>,
    #[serde(deserialize_with = "list")]
    resources: Vec<GroupResources>,
    #[serde(deserialize_with = "list")]
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs", deserialize_with = "list")]
    non_resource_urls: Vec<String>,
    #[serde(deserialize_with = "list")]
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct GroupResources {
    group: String,
    #[serde(deserialize_with = "list")]
    resources: Vec<String>,
    #[serde(deserialize_with = "list")]
    resource_names: Vec<String>,
}

/// Selects the requests to log and their audit level.
#[derive(Debug, Clone)]
pub struct Policy {
    rules: Vec<Rule>,
}

/// The request attributes that rules match on.
pub(crate) struct AuditAttributes<'a> {
    /// `None` if authentication failed.
    pub(crate) user: Option<&'a User>,
    pub(crate) verb: &'a str,
    pub(crate) target: &'a Target<'a>,
    pub(crate) path: &'a str,
}

/// The result of evaluating the policy for one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RequestAuditConfig {
    pub(crate) level: Level,
    omitted: [bool; 4],
    pub(crate) omit_managed_fields: bool,
}

impl RequestAuditConfig {
    pub(super) const DISABLED: RequestAuditConfig =
        RequestAuditConfig { level: Level::None, omitted: [true; 4], omit_managed_fields: false };

    pub(crate) fn logs_stage(&self, stage: Stage) -> bool {
        !self.omitted[stage as usize]
    }
}

impl Policy {
    /// Parses a policy from YAML or JSON.
    ///
    /// # Errors
    /// If the policy is invalid. The error names the field and the fix.
    pub fn parse(text: &str) -> Result<Policy, PolicyError> {
        let field = |field: &str, problem: String| PolicyError::Field { field: field.to_owned(), problem };
        let file: PolicyFile = yaml::configuration(text).map_err(PolicyError::Form)?;
        if file.api_version != API_VERSION {
            return Err(field("apiVersion", format!("must be {API_VERSION}, not {:?}", file.api_version)));
        }
        if file.kind != "Policy" {
            return Err(field("kind", format!("must be Policy, not {:?}", file.kind)));
        }
        if file.rules.is_empty() {
            let problem = "is empty, so nothing would be logged: add a rule such as `- level: Metadata`";
            return Err(field("rules", problem.to_owned()));
        }
        for (index, rule) in file.rules.iter().enumerate() {
            rule.check().map_err(|(name, problem)| field(&format!("rules[{index}].{name}"), problem))?;
        }
        let complete = |mut rule: Rule| {
            rule.omit_stages.extend(&file.omit_stages);
            rule.omit_managed_fields.get_or_insert(file.omit_managed_fields);
            rule
        };
        Ok(Policy { rules: file.rules.into_iter().map(complete).collect() })
    }

    /// The default policy: logs requests of users and pods, without request or response bodies.
    ///
    /// # Errors
    /// Never: the policy is built in and tested.
    pub fn built_in() -> Result<Policy, PolicyError> {
        Policy::parse(DEFAULT)
    }

    pub(crate) fn evaluate(&self, attributes: &AuditAttributes<'_>) -> RequestAuditConfig {
        let Some(rule) = self.rules.iter().find(|rule| rule.matches(attributes)) else {
            return RequestAuditConfig::DISABLED;
        };
        RequestAuditConfig {
            level: rule.level.unwrap_or(Level::None),
            omitted: Stage::ALL.map(|stage| rule.omit_stages.contains(&stage)),
            omit_managed_fields: rule.omit_managed_fields.unwrap_or_default(),
        }
    }
}

/// An empty list matches everything.
fn list_matches(patterns: &[String], text: &str) -> bool {
    patterns.is_empty() || patterns.iter().any(|one| one == text)
}

impl Rule {
    /// Validates the rule. The error holds the field and the problem.
    fn check(&self) -> Result<(), (String, String)> {
        let wrong = |name: &str, problem: &str| Err((name.to_owned(), problem.to_owned()));
        if self.level.is_none() {
            return wrong("level", &format!("is required and must be one of {:?}", Level::ALL));
        }
        for (index, url) in self.non_resource_urls.iter().enumerate() {
            let inner = url.strip_suffix('*').unwrap_or(url);
            if url != "*" && !url.starts_with('/') || inner.contains('*') {
                let problem = format!("{url:?} must begin with a slash and may contain `*` only at the end");
                return wrong(&format!("nonResourceURLs[{index}]"), &problem);
            }
        }
        let is_of_resources = !self.resources.is_empty() || !self.namespaces.is_empty();
        if is_of_resources && !self.non_resource_urls.is_empty() {
            let problem = "cannot be combined with resources or namespaces: use two rules";
            return wrong("nonResourceURLs", problem);
        }
        for (index, GroupResources { group, resources, resource_names }) in self.resources.iter().enumerate() {
            if !group.is_empty() && !dns1123_subdomain(group).is_empty() {
                let problem = format!(
                    "{group:?} is not an API group: omit the version (for example apps), or use \"\" for the \
                     core group"
                );
                return wrong(&format!("resources[{index}].group"), &problem);
            }
            if resources.is_empty() && !resource_names.is_empty() {
                let problem = "requires `resources` to be set";
                return wrong(&format!("resources[{index}].resourceNames"), problem);
            }
        }
        Ok(())
    }

    fn matches(&self, attributes: &AuditAttributes<'_>) -> bool {
        let of_user =
            |patterns: &[String], has: &dyn Fn(&User) -> bool| patterns.is_empty() || attributes.user.is_some_and(has);
        of_user(&self.users, &|user| list_matches(&self.users, &user.name))
            && of_user(&self.user_groups, &|user| {
                user.groups.iter().any(|group| list_matches(&self.user_groups, group))
            })
            && list_matches(&self.verbs, attributes.verb)
            && match attributes.target {
                Target::Resource(at) => self.non_resource_urls.is_empty() && self.matches_resource(at),
                Target::NonResource => {
                    let urls = &self.non_resource_urls;
                    let about_resources = !(self.resources.is_empty() && self.namespaces.is_empty());
                    !about_resources && (urls.is_empty() || urls.iter().any(|url| path_matches(url, attributes.path)))
                }
            }
    }

    fn matches_resource(&self, at: &ResourcePath<'_>) -> bool {
        let of_group = |patterns: &GroupResources| {
            let named =
                || patterns.resource_names.is_empty() || patterns.resource_names.iter().any(|name| *name == at.name);
            let fits = |one: &String| resource_matches(one, at.resource, at.subresource);
            patterns.group == at.group()
                && (patterns.resources.is_empty() || named() && patterns.resources.iter().any(fits))
        };
        list_matches(&self.namespaces, at.scope()) && (self.resources.is_empty() || self.resources.iter().any(of_group))
    }
}

fn path_matches(patterns: &str, path: &str) -> bool {
    patterns.strip_suffix('*').map_or(patterns == path, |beginning| path.starts_with(beginning))
}

/// `pods` matches only the resource, `pods/log` that subresource, `pods/*` the resource and its subresources, `*/log`
/// that subresource of any resource, and `*` everything.
fn resource_matches(patterns: &str, resource: &str, subresource: &str) -> bool {
    match patterns.split_once('/') {
        None => patterns == "*" || patterns == resource && subresource.is_empty(),
        Some((of, "*")) => of == resource,
        Some((of, part)) => part == subresource && (of == "*" || of == resource),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::path::parse;

    fn policy(rules: &str) -> Policy {
        Policy::parse(&format!("apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n{rules}")).unwrap()
    }

    fn level(policy: &Policy, user: &User, verb: &str, path: &str) -> Level {
        policy.evaluate(&AuditAttributes { user: Some(user), verb, target: &parse(path), path }).level
    }

    #[test]
    fn first_matching_rule_applies() {
        let policy = policy(
            "- {level: None, users: [bot], verbs: [get]}\n- {level: Request, userGroups: [dev], namespaces: [a, '']}\n- {level: Metadata, nonResourceURLs: ['/metrics', '/api*']}\n",
        );
        let (bot, dev) = (User::new("bot", ["dev"]), User::new("jane", ["dev"]));
        let pods = "/api/v1/namespaces/a/pods";
        assert_eq!(level(&policy, &bot, "get", pods), Level::None);
        assert_eq!(level(&policy, &bot, "create", pods), Level::Request);
        assert_eq!(level(&policy, &dev, "get", pods), Level::Request);
        assert_eq!(
            level(&policy, &dev, "list", "/api/v1/nodes"),
            Level::Request,
            "no namespace is a namespace to list"
        );
        assert_eq!(level(&policy, &dev, "get", "/api/v1/namespaces/b/pods"), Level::None, "fits no rule");
        assert_eq!(level(&policy, &dev, "get", "/apis/apps"), Level::Metadata);
        assert_eq!(level(&policy, &dev, "get", "/metrics/x"), Level::None);
        let nobody = AuditAttributes { user: None, verb: "get", target: &parse(pods), path: pods };
        assert_eq!(policy.evaluate(&nobody).level, Level::None, "rules for users are not for strangers");
    }

    #[test]
    fn matches_resources_and_subresources() {
        let fits = |patterns: &str| {
            ["pods", "pods/log", "pods/exec", "nodes/log"]
                .into_iter()
                .filter(|path| {
                    let (resource, part) = path.split_once('/').unwrap_or((path, ""));
                    resource_matches(patterns, resource, part)
                })
                .collect::<Vec<_>>()
        };
        assert_eq!(fits("pods"), ["pods"]);
        assert_eq!(fits("pods/log"), ["pods/log"]);
        assert_eq!(fits("pods/*"), ["pods", "pods/log", "pods/exec"]);
        assert_eq!(fits("*/log"), ["pods/log", "nodes/log"]);
        assert_eq!(fits("*").len(), 4);
        let policy = policy("- {level: Request, resources: [{group: '', resources: [secrets], resourceNames: [a]}]}\n");
        let jane = User::new("jane", [""; 0]);
        assert_eq!(level(&policy, &jane, "get", "/api/v1/namespaces/x/secrets/a"), Level::Request);
        assert_eq!(level(&policy, &jane, "get", "/api/v1/namespaces/x/secrets/b"), Level::None);
        assert_eq!(level(&policy, &jane, "get", "/apis/acme.com/v1/namespaces/x/secrets/a"), Level::None);
    }

    #[test]
    fn omits_stages_and_managed_fields_globally_or_per_rule() {
        let policy = Policy::parse(
            "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: [RequestReceived], omitManagedFields: true, rules: [{level: Metadata, verbs: [get], omitStages: [Panic]}, {level: Metadata, omitManagedFields: false}]}",
        )
        .unwrap();
        let judge =
            |verb| policy.evaluate(&AuditAttributes { user: None, verb, target: &Target::NonResource, path: "/x" });
        let left = |verb| Stage::ALL.into_iter().filter(|stage| judge(verb).logs_stage(*stage)).collect::<Vec<_>>();
        assert_eq!(left("get"), [Stage::ResponseStarted, Stage::ResponseComplete]);
        assert_eq!(left("put"), [Stage::ResponseStarted, Stage::ResponseComplete, Stage::Panic]);
        assert!(judge("get").omit_managed_fields && !judge("put").omit_managed_fields);
    }

    #[test]
    fn accepts_common_file_variations() {
        let text = "\u{feff}apiVersion: audit.k8s.io/v1\r\nkind: Policy\r\nmetadata:\r\n  name: mine\r\nrules:\r\n- level: metadata\r\n  users:\r\n";
        let policy = Policy::parse(text).unwrap();
        assert_eq!(level(&policy, &User::anonymous(), "get", "/x"), Level::Metadata);
        let text = "apiVersion: audit.k8s.io/v1\nkind: Policy\nomitManagedFields: yes\nrules:\n- &bot {level: None, users: [on]}\n- <<: *bot\n  level: Request\n  users: [007]\n";
        let policy = Policy::parse(text).unwrap();
        assert_eq!(level(&policy, &User::new("007", [""; 0]), "get", "/x"), Level::Request);
        assert!(policy.rules.iter().all(|rule| rule.omit_managed_fields == Some(true)));
    }

    #[test]
    fn errors_name_the_field_and_the_fix() {
        let error = |text: &str| {
            let error = Policy::parse(text).unwrap_err();
            let source = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
            format!("{error}: {source}")
        };
        let rule = |rule: &str| error(&format!("{{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{rule}]}}"));
        for (got, patterns) in [
            (error(""), "apiVersion: must be audit.k8s.io/v1, not \"\""),
            (error("{apiVersion: audit.k8s.io/v1beta1, kind: Policy}"), "must be audit.k8s.io/v1"),
            (error("{apiVersion: audit.k8s.io/v1, kind: Policy}"), "rules: is empty"),
            (rule("{level: All}"), "rules[0].level: \"All\" is not one of [None, Metadata, Request, RequestResponse]"),
            (rule("{level: None}, {users: [a]}"), "rules[1].level: is required"),
            (rule("{level: None, user: a}"), "rules[0]: unknown field `user`"),
            (rule("{level: None, nonResourceURLs: [healthz]}"), "rules[0].nonResourceURLs[0]: \"healthz\" must begin"),
            (rule("{level: None, nonResourceURLs: ['/a*b']}"), "only at the end"),
            (rule("{level: None, nonResourceURLs: [/a], namespaces: [b]}"), "use two rules"),
            (
                rule("{level: None, resources: [{group: apps/v1}]}"),
                "rules[0].resources[0].group: \"apps/v1\" is not an API",
            ),
            (rule("{level: None, resources: [{resourceNames: [a]}]}"), "resourceNames: requires `resources`"),
        ] {
            assert!(got.contains(patterns), "{got:?} lacks {patterns:?}");
        }
    }

    #[test]
    fn default_policy_logs_users_but_not_system_components() {
        let usual = Policy::built_in().unwrap();
        let user = |name: &str, group: &str| User::new(name, [group]);
        let (jane, robot) = (user("jane", "dev"), user("system:serviceaccount:a:b", "system:serviceaccounts"));
        let (node, controllers) = (user("system:node:n", "system:nodes"), user("system:kube-controller-manager", ""));
        let web = "/apis/apps/v1/namespaces/a/deployments/web";
        let secrets = "/api/v1/namespaces/a/secrets";
        let leases = "/apis/coordination.k8s.io/v1/namespaces/a/leases/x";
        for (user, verb, path) in [
            (&jane, "delete", web),
            (&jane, "list", secrets),
            (&robot, "get", secrets),
            (&robot, "patch", web),
            (&node, "delete", "/api/v1/namespaces/a/pods/p"),
            (&node, "patch", "/api/v1/nodes/n"),
            (&controllers, "create", "/api/v1/namespaces/a/pods"),
            (&User::anonymous(), "post", "/rk/v1/join"),
            (&jane, "delete", leases),
        ] {
            assert_eq!(level(&usual, user, verb, path), Level::Metadata, "{} {verb} {path}", user.name);
        }
        for (user, verb, path) in [
            (&jane, "get", "/apis/apps/v1"),
            (&jane, "get", "/openapi/v3"),
            (&User::anonymous(), "get", "/readyz/store"),
            (&robot, "update", leases),
            (&robot, "create", "/apis/events.k8s.io/v1/namespaces/a/events"),
            (&node, "patch", "/api/v1/nodes/n/status"),
            (&node, "watch", "/api/v1/pods"),
            (&node, "create", "/api/v1/namespaces/a/serviceaccounts/default/token"),
            (&controllers, "list", secrets),
            (&controllers, "update", "/apis/apps/v1/namespaces/a/deployments/web/status"),
            (&controllers, "update", "/apis/discovery.k8s.io/v1/namespaces/a/endpointslices/web-x"),
        ] {
            assert_eq!(level(&usual, user, verb, path), Level::None, "{} {verb} {path}", user.name);
        }
    }
}
