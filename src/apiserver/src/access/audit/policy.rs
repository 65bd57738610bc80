//! What is written of which request: a file of upstream's form, `audit.k8s.io/v1` Policy. The first rule that fits decides; what
//! fits none is not written. Read once at the start by the executable, asked once for each request; pure.

use std::fmt;

use objects::{names::dns1123_subdomain, yaml};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error as _, IgnoredAny},
};
use thiserror::Error;

use crate::plain::{
    path::{ResourcePath, Target},
    user::User,
};

/// What holds without a file.
const DEFAULT: &str = include_str!("policy.yaml");
const API_VERSION: &str = "audit.k8s.io/v1";

/// Why a text is no policy.
#[derive(Debug, Error)]
pub enum PolicyError {
    /// It has another form; the source says where.
    #[error("cannot be read as an audit policy")]
    Form(#[source] yaml::Error),
    /// A field has a value that means nothing.
    #[error("{field}: {problem}")]
    Field {
        /// Its path, for example `rules[2].level`.
        field: String,
        /// What is wrong, and what to write instead.
        problem: String,
    },
}

/// How much is written of a request.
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

/// When something is written of a request.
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

/// One of a few words, in any case: a file is no place to fail for a capital letter.
fn word<'de, T: Copy + fmt::Debug, D: Deserializer<'de>>(from: D, all: &[T]) -> Result<T, D::Error> {
    let text = String::deserialize(from)?;
    let known = all.iter().find(|word| format!("{word:?}").eq_ignore_ascii_case(&text));
    known.copied().ok_or_else(|| D::Error::custom(format!("{text:?} is none of {all:?}")))
}

impl<'de> Deserialize<'de> for Level {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        word(from, &Level::ALL)
    }
}

impl<'de> Deserialize<'de> for Stage {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        word(from, &Stage::ALL)
    }
}

/// A list, or a key that was left empty.
fn list<'de, T: Deserialize<'de>, D: Deserializer<'de>>(from: D) -> Result<Vec<T>, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

#[derive(Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct File {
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

impl Default for File {
    fn default() -> File {
        File {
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
    resources: Vec<Resources>,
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
struct Resources {
    group: String,
    #[serde(deserialize_with = "list")]
    resources: Vec<String>,
    #[serde(deserialize_with = "list")]
    resource_names: Vec<String>,
}

/// Which requests are written, and how much of them.
#[derive(Debug, Clone)]
pub struct Policy {
    rules: Vec<Rule>,
}

/// A request, as rules look at it.
pub(crate) struct Asked<'a> {
    /// `None` when it could not say who it is from.
    pub(crate) user: Option<&'a User>,
    pub(crate) verb: &'a str,
    pub(crate) target: &'a Target<'a>,
    pub(crate) path: &'a str,
}

/// What is written of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) level: Level,
    omitted: [bool; 4],
    pub(crate) omit_managed_fields: bool,
}

impl Verdict {
    pub(super) const NOTHING: Verdict = Verdict { level: Level::None, omitted: [true; 4], omit_managed_fields: false };

    pub(crate) fn has(&self, stage: Stage) -> bool {
        !self.omitted[stage as usize]
    }
}

impl Policy {
    /// Reads a policy from YAML or JSON.
    ///
    /// # Errors
    /// When it is none, with the field and what to write there.
    pub fn parse(text: &str) -> Result<Policy, PolicyError> {
        let field = |field: &str, problem: String| PolicyError::Field { field: field.to_owned(), problem };
        let file: File = yaml::configuration(text).map_err(PolicyError::Form)?;
        if file.api_version != API_VERSION {
            return Err(field("apiVersion", format!("is {:?}: write {API_VERSION}", file.api_version)));
        }
        if file.kind != "Policy" {
            return Err(field("kind", format!("is {:?}: write Policy", file.kind)));
        }
        if file.rules.is_empty() {
            let problem = "has no rule, so nothing would ever be written: begin with `- level: Metadata`";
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

    /// What holds when the administrator says nothing: what people and pods do, without what is in it.
    ///
    /// # Errors
    /// Never: the text is a part of the executable, and tested.
    pub fn usual() -> Result<Policy, PolicyError> {
        Policy::parse(DEFAULT)
    }

    pub(crate) fn judge(&self, asked: &Asked<'_>) -> Verdict {
        let Some(rule) = self.rules.iter().find(|rule| rule.fits(asked)) else { return Verdict::NOTHING };
        Verdict {
            level: rule.level.unwrap_or(Level::None),
            omitted: Stage::ALL.map(|stage| rule.omit_stages.contains(&stage)),
            omit_managed_fields: rule.omit_managed_fields.unwrap_or_default(),
        }
    }
}

/// Empty lists ask for nothing.
fn has(wanted: &[String], text: &str) -> bool {
    wanted.is_empty() || wanted.iter().any(|one| one == text)
}

impl Rule {
    /// The field that is wrong, and why.
    fn check(&self) -> Result<(), (String, String)> {
        let wrong = |name: &str, problem: &str| Err((name.to_owned(), problem.to_owned()));
        if self.level.is_none() {
            return wrong("level", &format!("is missing: write one of {:?}", Level::ALL));
        }
        for (index, url) in self.non_resource_urls.iter().enumerate() {
            let inner = url.strip_suffix('*').unwrap_or(url);
            if url != "*" && !url.starts_with('/') || inner.contains('*') {
                let problem = format!("{url:?} must begin with a slash, and may have a `*` at its end alone");
                return wrong(&format!("nonResourceURLs[{index}]"), &problem);
            }
        }
        let is_of_resources = !self.resources.is_empty() || !self.namespaces.is_empty();
        if is_of_resources && !self.non_resource_urls.is_empty() {
            let problem = "cannot stand beside resources or namespaces: make two rules";
            return wrong("nonResourceURLs", problem);
        }
        for (index, Resources { group, resources, resource_names }) in self.resources.iter().enumerate() {
            if !group.is_empty() && !dns1123_subdomain(group).is_empty() {
                let problem = format!(
                    "{group:?} is no API group: write it without a version, such as apps, or \"\" for pods, secrets and the like"
                );
                return wrong(&format!("resources[{index}].group"), &problem);
            }
            if resources.is_empty() && !resource_names.is_empty() {
                let problem = "needs `resources` beside it, to say names of what";
                return wrong(&format!("resources[{index}].resourceNames"), problem);
            }
        }
        Ok(())
    }

    fn fits(&self, asked: &Asked<'_>) -> bool {
        let of_user = |wanted: &[String], has: &dyn Fn(&User) -> bool| wanted.is_empty() || asked.user.is_some_and(has);
        of_user(&self.users, &|user| has(&self.users, &user.name))
            && of_user(&self.user_groups, &|user| user.groups.iter().any(|group| has(&self.user_groups, group)))
            && has(&self.verbs, asked.verb)
            && match asked.target {
                Target::Resource(at) => self.non_resource_urls.is_empty() && self.fits_resource(at),
                Target::NonResource => {
                    let urls = &self.non_resource_urls;
                    let about_resources = !(self.resources.is_empty() && self.namespaces.is_empty());
                    !about_resources && (urls.is_empty() || urls.iter().any(|url| fits_path(url, asked.path)))
                }
            }
    }

    fn fits_resource(&self, at: &ResourcePath<'_>) -> bool {
        let of_group = |wanted: &Resources| {
            let named =
                || wanted.resource_names.is_empty() || wanted.resource_names.iter().any(|name| *name == at.name);
            let fits = |one: &String| fits_resource(one, at.resource, at.subresource);
            wanted.group == at.group() && (wanted.resources.is_empty() || named() && wanted.resources.iter().any(fits))
        };
        has(&self.namespaces, at.scope()) && (self.resources.is_empty() || self.resources.iter().any(of_group))
    }
}

fn fits_path(wanted: &str, path: &str) -> bool {
    wanted.strip_suffix('*').map_or(wanted == path, |beginning| path.starts_with(beginning))
}

/// `pods` is the object alone, `pods/log` that part of it, `pods/*` all of it, `*/log` that part of anything, `*` everything.
fn fits_resource(wanted: &str, resource: &str, subresource: &str) -> bool {
    match wanted.split_once('/') {
        None => wanted == "*" || wanted == resource && subresource.is_empty(),
        Some((of, "*")) => of == resource,
        Some((of, part)) => part == subresource && (of == "*" || of == resource),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plain::path::parse;

    fn policy(rules: &str) -> Policy {
        Policy::parse(&format!("apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n{rules}")).unwrap()
    }

    fn level(policy: &Policy, user: &User, verb: &str, path: &str) -> Level {
        policy.judge(&Asked { user: Some(user), verb, target: &parse(path), path }).level
    }

    #[test]
    fn the_first_rule_that_fits_decides() {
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
        let nobody = Asked { user: None, verb: "get", target: &parse(pods), path: pods };
        assert_eq!(policy.judge(&nobody).level, Level::None, "rules for users are not for strangers");
    }

    #[test]
    fn resources_are_named_with_their_parts() {
        let fits = |wanted: &str| {
            ["pods", "pods/log", "pods/exec", "nodes/log"]
                .into_iter()
                .filter(|path| {
                    let (resource, part) = path.split_once('/').unwrap_or((path, ""));
                    fits_resource(wanted, resource, part)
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
    fn stages_and_managed_fields_are_left_out_for_all_or_by_rule() {
        let policy = Policy::parse(
            "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: [RequestReceived], omitManagedFields: true, rules: [{level: Metadata, verbs: [get], omitStages: [Panic]}, {level: Metadata, omitManagedFields: false}]}",
        )
        .unwrap();
        let judge = |verb| policy.judge(&Asked { user: None, verb, target: &Target::NonResource, path: "/x" });
        let left = |verb| Stage::ALL.into_iter().filter(|stage| judge(verb).has(*stage)).collect::<Vec<_>>();
        assert_eq!(left("get"), [Stage::ResponseStarted, Stage::ResponseComplete]);
        assert_eq!(left("put"), [Stage::ResponseStarted, Stage::ResponseComplete, Stage::Panic]);
        assert!(judge("get").omit_managed_fields && !judge("put").omit_managed_fields);
    }

    #[test]
    fn files_are_taken_as_people_save_them() {
        let text = "\u{feff}apiVersion: audit.k8s.io/v1\r\nkind: Policy\r\nmetadata:\r\n  name: mine\r\nrules:\r\n- level: metadata\r\n  users:\r\n";
        let policy = Policy::parse(text).unwrap();
        assert_eq!(level(&policy, &User::anonymous(), "get", "/x"), Level::Metadata);
        let text = "apiVersion: audit.k8s.io/v1\nkind: Policy\nomitManagedFields: yes\nrules:\n- &bot {level: None, users: [on]}\n- <<: *bot\n  level: Request\n  users: [007]\n";
        let policy = Policy::parse(text).unwrap();
        assert_eq!(level(&policy, &User::new("007", [""; 0]), "get", "/x"), Level::Request);
        assert!(policy.rules.iter().all(|rule| rule.omit_managed_fields == Some(true)));
    }

    #[test]
    fn what_is_wrong_is_named_with_the_way_out() {
        let error = |text: &str| {
            let error = Policy::parse(text).unwrap_err();
            let source = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
            format!("{error}: {source}")
        };
        let rule = |rule: &str| error(&format!("{{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{rule}]}}"));
        for (got, wanted) in [
            (error(""), "apiVersion: is \"\": write audit.k8s.io/v1"),
            (error("{apiVersion: audit.k8s.io/v1beta1, kind: Policy}"), "write audit.k8s.io/v1"),
            (error("{apiVersion: audit.k8s.io/v1, kind: Policy}"), "rules: has no rule"),
            (rule("{level: All}"), "rules[0].level: \"All\" is none of [None, Metadata, Request, RequestResponse]"),
            (rule("{level: None}, {users: [a]}"), "rules[1].level: is missing"),
            (rule("{level: None, user: a}"), "rules[0]: unknown field `user`"),
            (rule("{level: None, nonResourceURLs: [healthz]}"), "rules[0].nonResourceURLs[0]: \"healthz\" must begin"),
            (rule("{level: None, nonResourceURLs: ['/a*b']}"), "at its end alone"),
            (rule("{level: None, nonResourceURLs: [/a], namespaces: [b]}"), "make two rules"),
            (
                rule("{level: None, resources: [{group: apps/v1}]}"),
                "rules[0].resources[0].group: \"apps/v1\" is no API",
            ),
            (rule("{level: None, resources: [{resourceNames: [a]}]}"), "resourceNames: needs `resources`"),
        ] {
            assert!(got.contains(wanted), "{got:?} lacks {wanted:?}");
        }
    }

    #[test]
    fn by_default_people_are_written_and_the_clusters_own_chatter_is_not() {
        let usual = Policy::usual().unwrap();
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
