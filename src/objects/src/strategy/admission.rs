//! Strategies for validating and mutating webhook configurations.

use std::collections::{HashMap, HashSet};

use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MutatingWebhookConfiguration, RuleWithOperations, ValidatingWebhookConfiguration,
    WebhookClientConfig,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde_json::Value;

use super::policies::conditions;
use super::typed::{Generation, Rules};
use crate::admission_cel::Scope;
use crate::columns::{self, Column};
pub use crate::compat::in_strategy_admission::*;
use crate::defaults::{fill, fill_value};
use crate::field::{Errors, Path};
use crate::names;
use crate::validation::{labels, one_of, shown, text, webhook_client_config};

/// Name suffix that upstream reserves for manifest-based configurations.
const STATIC_MANIFEST_SUFFIX: &str = ".static.k8s.io";

/// The warning for a reserved name.
pub(super) fn reserved(meta: &ObjectMeta) -> Vec<String> {
    let is_reserved = text(meta.name.as_ref()).ends_with(STATIC_MANIFEST_SUFFIX);
    let why = "are reserved for static manifest-based configurations and cannot be managed via the API";
    is_reserved
        .then(|| format!("metadata.name: names ending with \"{STATIC_MANIFEST_SUFFIX}\" {why}"))
        .into_iter()
        .collect()
}

/// The fields that both kinds of webhooks share, borrowed.
struct Webhook<'a> {
    name: &'a str,
    versions: &'a [String],
    client: &'a WebhookClientConfig,
    failure_policy: Option<&'a String>,
    match_policy: Option<&'a String>,
    conditions: &'a [MatchCondition],
    namespaces: Option<&'a LabelSelector>,
    objects: Option<&'a LabelSelector>,
    rules: &'a [RuleWithOperations],
    side_effects: &'a str,
    timeout: Option<i32>,
}

macro_rules! webhook {
    ($hook:expr) => {
        Webhook {
            name: &$hook.name,
            versions: &$hook.admission_review_versions,
            client: &$hook.client_config,
            failure_policy: $hook.failure_policy.as_ref(),
            match_policy: $hook.match_policy.as_ref(),
            conditions: $hook.match_conditions.as_deref().unwrap_or_default(),
            namespaces: $hook.namespace_selector.as_ref(),
            objects: $hook.object_selector.as_ref(),
            rules: $hook.rules.as_deref().unwrap_or_default(),
            side_effects: &$hook.side_effects,
            timeout: $hook.timeout_seconds,
        }
    };
}

macro_rules! webhook_defaults {
    ($hook:expr) => {{
        fill(&mut $hook.failure_policy, "Fail");
        fill(&mut $hook.match_policy, "Equivalent");
        $hook.namespace_selector.get_or_insert_default();
        $hook.object_selector.get_or_insert_default();
        fill_value(&mut $hook.timeout_seconds, 10);
        for rule in $hook.rules.iter_mut().flatten() {
            fill(&mut rule.scope, "*");
        }
        if let Some(service) = &mut $hook.client_config.service {
            fill_value(&mut service.port, 443);
        }
    }};
}

pub struct ValidatingWebhookRules;

impl Rules for ValidatingWebhookRules {
    type Object = ValidatingWebhookConfiguration;
    const UNCONDITIONAL_UPDATE: bool = false;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::cluster::WEBHOOKS;

    fn default(config: &mut ValidatingWebhookConfiguration) {
        config.webhooks.iter_mut().flatten().for_each(|hook| webhook_defaults!(hook));
    }

    fn validate(config: &ValidatingWebhookConfiguration, errors: &mut Errors) {
        webhooks(errors, &validating(config));
    }

    fn validate_create(config: &ValidatingWebhookConfiguration, errors: &mut Errors) {
        Self::validate(config, errors);
        validate_changed(errors, &validating(config), &[]);
    }

    fn validate_update(
        new: &ValidatingWebhookConfiguration,
        old: &ValidatingWebhookConfiguration,
        errors: &mut Errors,
    ) {
        Self::validate(new, errors);
        validate_changed(errors, &validating(new), &validating(old));
    }

    fn warnings(config: &ValidatingWebhookConfiguration, _old: Option<&Self::Object>) -> Vec<String> {
        reserved(&config.metadata)
    }

    fn cells(config: &ValidatingWebhookConfiguration, now: Timestamp) -> Vec<Value> {
        columns::cluster::count(&config.metadata, config.webhooks.as_ref().map_or(0, Vec::len), now)
    }
}

pub struct MutatingWebhookRules;

impl Rules for MutatingWebhookRules {
    type Object = MutatingWebhookConfiguration;
    const UNCONDITIONAL_UPDATE: bool = false;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::cluster::WEBHOOKS;

    fn default(config: &mut MutatingWebhookConfiguration) {
        for hook in config.webhooks.iter_mut().flatten() {
            webhook_defaults!(hook);
            fill(&mut hook.reinvocation_policy, "Never");
        }
    }

    fn validate_create(config: &MutatingWebhookConfiguration, errors: &mut Errors) {
        Self::validate(config, errors);
        validate_changed(errors, &mutating(config), &[]);
    }

    fn validate_update(new: &MutatingWebhookConfiguration, old: &MutatingWebhookConfiguration, errors: &mut Errors) {
        Self::validate(new, errors);
        validate_changed(errors, &mutating(new), &mutating(old));
    }

    fn validate(config: &MutatingWebhookConfiguration, errors: &mut Errors) {
        webhooks(errors, &mutating(config));
        let path = Path::root("webhooks");
        for (n, hook) in config.webhooks.iter().flatten().enumerate() {
            let policy = text(hook.reinvocation_policy.as_ref());
            one_of(errors, &path.index(n).child("reinvocationPolicy"), policy, &["IfNeeded", "Never"]);
        }
    }

    fn warnings(config: &MutatingWebhookConfiguration, _old: Option<&Self::Object>) -> Vec<String> {
        reserved(&config.metadata)
    }

    fn cells(config: &MutatingWebhookConfiguration, now: Timestamp) -> Vec<Value> {
        columns::cluster::count(&config.metadata, config.webhooks.as_ref().map_or(0, Vec::len), now)
    }
}

fn validating(config: &ValidatingWebhookConfiguration) -> Vec<Webhook<'_>> {
    config.webhooks.iter().flatten().map(|hook| webhook!(hook)).collect()
}

fn mutating(config: &MutatingWebhookConfiguration) -> Vec<Webhook<'_>> {
    config.webhooks.iter().flatten().map(|hook| webhook!(hook)).collect()
}

/// Checks that older releases lacked, applied only to new or changed webhooks.
fn validate_changed(errors: &mut Errors, hooks: &[Webhook<'_>], old: &[Webhook<'_>]) {
    // Names are unique in every stored configuration.
    let old: HashMap<&str, &Webhook<'_>> = old.iter().map(|hook| (hook.name, hook)).collect();
    match_conditions(errors, hooks, &old);
    let path = Path::root("webhooks");
    for (n, hook) in hooks.iter().enumerate() {
        let (url, service) = (&hook.client.url, &hook.client.service);
        if old.get(hook.name).is_some_and(|one| (&one.client.url, &one.client.service) == (url, service)) {
            continue;
        }
        let target = service.as_ref().and_then(|service| service.path.as_deref());
        webhook_client_config::validate_endpoint(errors, &path.index(n).child("clientConfig"), url.as_deref(), target);
    }
}

/// Validates match conditions, except those that an update leaves unchanged.
fn match_conditions(errors: &mut Errors, hooks: &[Webhook<'_>], old: &HashMap<&str, &Webhook<'_>>) {
    let (path, scope) = (Path::root("webhooks"), Scope::new(false));
    for (n, hook) in hooks.iter().enumerate() {
        if old.get(hook.name).is_some_and(|other| other.conditions == hook.conditions) {
            continue;
        }
        conditions(errors, &path.index(n).child("matchConditions"), hook.conditions, &scope);
    }
}

fn webhooks(errors: &mut Errors, hooks: &[Webhook<'_>]) {
    let (path, mut seen) = (Path::root("webhooks"), HashSet::with_capacity(hooks.len()));
    for (n, hook) in hooks.iter().enumerate() {
        let path = &path.index(n);
        hook.validate(errors, path);
        if !hook.name.is_empty() && !seen.insert(hook.name) {
            errors.duplicate(&path.child("name"), hook.name);
        }
    }
}

impl Webhook<'_> {
    fn validate(&self, errors: &mut Errors, path: &Path<'_>) {
        qualified_name(errors, &path.child("name"), self.name);
        let versions = &path.child("admissionReviewVersions");
        webhook_client_config::review_versions(errors, versions, self.versions, "must specify one of v1, v1beta1");
        let rules = path.child("rules");
        for (n, item) in self.rules.iter().enumerate() {
            rule(errors, &rules.index(n), item);
        }
        one_of(errors, &path.child("failurePolicy"), text(self.failure_policy), &["Fail", "Ignore"]);
        one_of(errors, &path.child("matchPolicy"), text(self.match_policy), &["Equivalent", "Exact"]);
        if self.side_effects.is_empty() {
            errors.required(&path.child("sideEffects"), "must specify one of None, NoneOnDryRun");
        } else {
            one_of(errors, &path.child("sideEffects"), self.side_effects, &["None", "NoneOnDryRun"]);
        }
        if let Some(seconds) = self.timeout.filter(|seconds| !(1..=30).contains(seconds)) {
            let detail = "the timeout value must be between 1 and 30 seconds";
            errors.invalid(&path.child("timeoutSeconds"), seconds, detail);
        }
        labels::selector(errors, &path.child("namespaceSelector"), self.namespaces);
        labels::selector(errors, &path.child("objectSelector"), self.objects);
        client_config(errors, &path.child("clientConfig"), self.client);
    }
}

fn qualified_name(errors: &mut Errors, path: &Path<'_>, name: &str) {
    if name.is_empty() {
        return errors.required(path, "");
    }
    let faults = names::dns1123_subdomain(name);
    if !faults.is_empty() {
        errors.invalid(path, name, &faults.join(","));
    } else if name.split('.').count() < 3 {
        errors.invalid(path, name, "should be a domain with at least three segments separated by dots");
    }
}

pub(super) fn rule(errors: &mut Errors, path: &Path<'_>, rule: &RuleWithOperations) {
    const OPERATIONS: &[&str] = &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
    let lists = [
        ("operations", &rule.operations, "operations"),
        ("apiGroups", &rule.api_groups, "API groups"),
        ("apiVersions", &rule.api_versions, "API versions"),
    ];
    for (field, list, others) in lists {
        let (path, list) = (path.child(field), list.as_deref().unwrap_or_default());
        if list.is_empty() {
            errors.required(&path, "");
        }
        if list.len() > 1 && list.iter().any(|item| item == "*") {
            errors.invalid(&path, shown(&list), &format!("if '*' is present, must not specify other {others}"));
        }
    }
    let (operations, versions) = (path.child("operations"), path.child("apiVersions"));
    for (n, operation) in rule.operations.iter().flatten().enumerate() {
        one_of(errors, &operations.index(n), operation, OPERATIONS);
    }
    for (n, _) in rule.api_versions.iter().flatten().enumerate().filter(|(_, version)| version.is_empty()) {
        errors.required(&versions.index(n), "");
    }
    resources(errors, &path.child("resources"), rule.resources.as_deref().unwrap_or_default());
    one_of(errors, &path.child("scope"), text(rule.scope.as_ref()), &["*", "Cluster", "Namespaced"]);
}

/// `validateResources`: no resource may be covered by an earlier wildcard.
fn resources(errors: &mut Errors, path: &Path<'_>, all: &[String]) {
    if all.is_empty() {
        errors.required(path, "");
    }
    let (mut with_all_parts, mut parts_of_all) = (HashSet::new(), HashSet::new());
    for (n, name) in all.iter().enumerate() {
        let path = path.index(n);
        if name.is_empty() {
            errors.required(&path, "");
        }
        let Some((resource, part)) = name.split_once('/') else { continue };
        if with_all_parts.contains(resource) {
            errors.invalid(&path, name, &format!("if '{resource}/*' is present, must not specify {name}"));
        }
        if parts_of_all.contains(part) {
            errors.invalid(&path, name, &format!("if '*/{part}' is present, must not specify {name}"));
        }
        if part == "*" {
            with_all_parts.insert(resource);
        }
        if resource == "*" {
            parts_of_all.insert(part);
        }
    }
    let has = |wanted: &str| all.iter().any(|name| name == wanted);
    if all.len() > 1 && has("*/*") {
        errors.invalid(path, shown(&all), "if '*/*' is present, must not specify other resources");
    }
    // Upstream checks only the last one.
    let last = all.iter().rfind(|name| !name.is_empty() && !name.contains('/'));
    if has("*") && last.is_some_and(|name| name != "*") {
        let detail = "if '*' is present, must not specify other resources without subresources";
        errors.invalid(path, shown(&all), detail);
    }
}

fn client_config(errors: &mut Errors, path: &Path<'_>, config: &WebhookClientConfig) {
    match (&config.url, &config.service) {
        (None, None) | (Some(_), Some(_)) => errors.required(path, "exactly one of url or service is required"),
        (Some(url), None) => {
            let path = path.child("url");
            let scheme = url.split_once(':').map_or("", |(scheme, _)| scheme).to_lowercase();
            if scheme != "https" {
                let detail = "'https' is the only allowed URL scheme; desired format: https://host[/path]";
                errors.invalid(&path, &scheme, detail);
            }
        }
        (None, Some(service)) => {
            let path = path.child("service");
            webhook_client_config::service(errors, &path, &service.name, &service.namespace, service.port);
            // An empty path is treated as unset.
            let target = service.path.as_deref().filter(|target| !target.is_empty());
            if let Some(target) = target.filter(|target| !target.starts_with('/')) {
                errors.invalid(&path.child("path"), target, "must start with a '/'");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::field::{Errors, Path};
    use crate::strategy::{Context, Part, strategy_for};

    #[test]
    fn match_condition_names_are_unique() {
        let strategy = strategy_for("admissionregistration.k8s.io", "v1", "MutatingWebhookConfiguration").unwrap();
        let told = |names: &[&str], expression: &str| {
            let conditions: Vec<_> = names.iter().map(|name| json!({"name": name, "expression": expression})).collect();
            let hook = json!({
                "name": "a.lab.example", "clientConfig": {"url": "https://lab.example/"}, "sideEffects": "None",
                "admissionReviewVersions": ["v1"], "matchConditions": conditions,
            });
            let object = json!({"metadata": {"name": "w"}, "webhooks": [hook]});
            strategy.create(object, &Context::sample(None)).err().map(|status| status.to_string())
        };
        assert_eq!(told(&["a", "lab.example/b"], "true"), None);
        assert!(told(&["a", "a"], "true").unwrap().contains("matchConditions[1].name: Duplicate value"));
        assert!(told(&[" a"], "true").unwrap().contains("matchConditions[0].name: Invalid value"));
        assert_eq!(told(&["a"], "").unwrap().matches("Required value").count(), 1);
        let many: Vec<String> = (0..65).map(|n| format!("c{n}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        assert!(told(&many, "true").unwrap().contains("Too many: 65: must have at most 64 items"));
    }

    #[test]
    fn rejects_resources_covered_by_wildcard() {
        let told = |resources: &[&str]| {
            let (mut errors, rule) = (
                Errors::default(),
                json!({"operations": ["*"], "apiGroups": ["*"],
                "apiVersions": ["*"], "resources": resources, "scope": "*"}),
            );
            super::rule(&mut errors, &Path::root("rule"), &serde_json::from_value(rule).unwrap());
            errors.as_slice().iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        for fine in [&["*"][..], &["*/*"], &["a", "a/x", "b/*"], &["*", "a/x"], &["a/x", "a/*"], &["a", "*"]] {
            assert_eq!(told(fine), [""; 0], "{fine:?}");
        }
        for (wrong, why) in [
            (
                &["a/*", "a/x"][..],
                "rule.resources[1]: Invalid value: \"a/x\": if 'a/*' is present, must not specify a/x",
            ),
            (&["*/x", "a/x"], "if '*/x' is present, must not specify a/x"),
            (&["*/*", "a"], "if '*/*' is present, must not specify other resources"),
            (&["*", "a"], "if '*' is present, must not specify other resources without subresources"),
            (&["a", ""], "rule.resources[1]: Required value"),
        ] {
            let told = told(wrong);
            assert!(told.len() == 1 && told[0].contains(why), "{told:?}");
        }
    }

    #[test]
    fn webhook_service_path_may_be_root() {
        let strategy = strategy_for("admissionregistration.k8s.io", "v1", "ValidatingWebhookConfiguration").unwrap();
        let create = |path: &str| {
            let service = json!({"namespace": "n", "name": "s", "path": path});
            let hook = json!({
                "name": "a.lab.example", "clientConfig": {"service": service}, "sideEffects": "None",
                "admissionReviewVersions": ["v1"],
            });
            let object = json!({"metadata": {"name": "w"}, "webhooks": [hook]});
            strategy.create(object, &Context::sample(None)).map_err(|status| status.to_string())
        };
        for path in ["", "/", "/check"] {
            create(path).unwrap();
        }
        assert!(create("check").unwrap_err().contains("must start with a '/'"));
        assert!(create("/a//b").unwrap_err().contains("webhooks[0].clientConfig.service.path: Invalid value"));
        // An object that an older release accepted.
        let mut stored = create("/a").unwrap();
        stored["metadata"]["resourceVersion"] = json!("1");
        stored["webhooks"][0]["clientConfig"]["service"]["path"] = json!("/a//b");
        let mut changed = stored.clone();
        changed["webhooks"][0]["clientConfig"]["caBundle"] = json!("YQ==");
        strategy.update(Part::Main, changed.clone(), &stored, &Context::sample(None)).unwrap();
        changed["webhooks"][0]["clientConfig"]["service"]["path"] = json!("/b//c");
        assert!(strategy.update(Part::Main, changed, &stored, &Context::sample(None)).is_err());
    }
}
