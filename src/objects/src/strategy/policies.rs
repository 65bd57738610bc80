//! Admission policies and their bindings.

mod params;

use std::collections::HashSet;

use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MatchResources, MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding, Mutation,
    NamedRuleWithOperations, RuleWithOperations, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
    ValidatingAdmissionPolicySpec, ValidatingAdmissionPolicyStatus, Validation, Variable,
};
use serde_json::Value;

use self::params::{param_kind, param_ref};
use super::Part;
use super::admission::{reserved, rule};
use super::typed::{Generation, Rules, StatusPolicy};
use crate::admission_cel::{ResultType, Scope};
use crate::columns::{self, Column};
use crate::defaults::fill;
use crate::field::{Errors, Path};
use crate::names;
use crate::validation::{check, conditions as status, labels, one_of, required_one_of, shown, text, unique};

const MAX_MATCH_CONDITIONS: usize = 64;
const MAX_AUDIT_ANNOTATIONS: usize = 20;
/// Longest expression of an audit annotation.
const MAX_AUDIT_EXPRESSION_BYTES: usize = 5 * 1024;

fn default_matching(matching: Option<&mut MatchResources>) {
    let Some(matching) = matching else { return };
    fill(&mut matching.match_policy, "Equivalent");
    matching.namespace_selector.get_or_insert_default();
    matching.object_selector.get_or_insert_default();
    let rules = matching.resource_rules.iter_mut().chain(matching.exclude_resource_rules.iter_mut());
    rules.flatten().for_each(|rule| fill(&mut rule.scope, "*"));
}

fn matching(errors: &mut Errors, path: &Path<'_>, matching: Option<&MatchResources>) {
    let Some(matching) = matching else { return };
    one_of(errors, &path.child("matchPolicy"), text(matching.match_policy.as_ref()), &["Equivalent", "Exact"]);
    labels::selector(errors, &path.child("namespaceSelector"), matching.namespace_selector.as_ref());
    labels::selector(errors, &path.child("objectSelector"), matching.object_selector.as_ref());
    for (field, rules) in
        [("resourceRules", &matching.resource_rules), ("excludeResourceRules", &matching.exclude_resource_rules)]
    {
        let path = path.child(field);
        for (n, named) in rules.iter().flatten().enumerate() {
            named_rule(errors, &path.index(n), named);
        }
    }
}

fn named_rule(errors: &mut Errors, path: &Path<'_>, named: &NamedRuleWithOperations) {
    let names_path = path.child("resourceNames");
    let listed = named.resource_names.as_deref().unwrap_or_default();
    for (n, name) in listed.iter().enumerate() {
        check(errors, &names_path.index(n), name, names::path_segment(name, false));
    }
    unique(errors, &names_path, listed.iter().map(String::as_str));
    let plain = RuleWithOperations {
        api_groups: named.api_groups.clone(),
        api_versions: named.api_versions.clone(),
        operations: named.operations.clone(),
        resources: named.resources.clone(),
        scope: named.scope.clone(),
    };
    rule(errors, path, &plain);
}

/// Validates `matchConstraints`.
fn constraints(errors: &mut Errors, path: &Path<'_>, constraints: Option<&MatchResources>) {
    let path = &path.child("matchConstraints");
    let Some(constraints) = constraints else { return errors.required(path, "") };
    matching(errors, path, Some(constraints));
    if constraints.resource_rules.as_ref().is_none_or(Vec::is_empty) {
        errors.required(&path.child("resourceRules"), "");
    }
}

/// Validates a required expression.
fn expression(errors: &mut Errors, path: &Path<'_>, source: &str, compile: impl FnOnce(&str) -> Result<(), String>) {
    if source.trim().is_empty() {
        errors.required(path, "expression is not specified");
    } else if let Err(why) = compile(source) {
        errors.invalid(path, source, &why);
    }
}

/// `matchConditions`, of webhooks too.
pub(super) fn conditions(errors: &mut Errors, path: &Path<'_>, conditions: &[MatchCondition], scope: &Scope) {
    if conditions.len() > MAX_MATCH_CONDITIONS {
        errors.too_many(path, conditions.len(), MAX_MATCH_CONDITIONS);
    }
    let mut seen = HashSet::new();
    for (n, condition) in conditions.iter().enumerate() {
        let path = path.index(n);
        let at = path.child("expression");
        if condition.expression.trim().is_empty() {
            errors.required(&at, "");
        } else if let Err(why) = scope.compile(&condition.expression, ResultType::Bool) {
            errors.invalid(&at, &condition.expression, &why);
        }
        let (at, name) = (path.child("name"), &condition.name);
        if name.is_empty() {
            errors.required(&at, "");
        } else {
            check(errors, &at, name, names::qualified_name(name));
            if !seen.insert(name) {
                errors.duplicate(&at, name);
            }
        }
    }
}

fn variables(errors: &mut Errors, path: &Path<'_>, variables: &[Variable], scope: &mut Scope) {
    let path = path.child("variables");
    for (n, variable) in variables.iter().enumerate() {
        let path = path.index(n);
        let name = variable.name.as_str();
        if name.trim().is_empty() {
            errors.required(&path.child("name"), "name is not specified");
        } else if !is_identifier(name) {
            errors.invalid(&path.child("name"), name, "must be a valid CEL identifier");
        }
        expression(errors, &path.child("expression"), &variable.expression, |source| {
            scope.variable(name, source).map(drop)
        });
    }
}

fn is_identifier(name: &str) -> bool {
    let letters = name.bytes().all(|letter| letter == b'_' || letter.is_ascii_alphanumeric());
    let is_reserved = expressions::escape(name).is_some_and(|escaped| escaped == format!("__{name}__"));
    letters && !is_reserved && !name.starts_with(|first: char| first.is_ascii_digit())
}

fn validation(errors: &mut Errors, path: &Path<'_>, validation: &Validation, scope: &Scope) {
    expression(errors, &path.child("expression"), &validation.expression, |source| {
        scope.compile(source, ResultType::Bool).map(drop)
    });
    let made = text(validation.message_expression.as_ref());
    if !made.is_empty() {
        let path = path.child("messageExpression");
        if made.trim().is_empty() {
            errors.invalid(&path, made, "must be non-empty if specified");
        } else if let Err(why) = scope.compile_message(made) {
            errors.invalid(&path, made, &why);
        }
    }
    let message = text(validation.message.as_ref());
    if !message.is_empty() && message.trim().is_empty() {
        errors.invalid(&path.child("message"), message, "must be non-empty if specified");
    } else if message.trim().contains(['\n', '\r']) {
        errors.invalid(&path.child("message"), message, "must not contain line breaks");
    }
    if let Some(reason) = &validation.reason {
        let reasons = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
        one_of(errors, &path.child("reason"), reason, &reasons);
    }
}

pub struct ValidatingAdmissionPolicyRules;

impl Rules for ValidatingAdmissionPolicyRules {
    type Object = ValidatingAdmissionPolicy;
    const UNCONDITIONAL_UPDATE: bool = false;
    const STATUS: StatusPolicy = StatusPolicy::Apart;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::cluster::ADMISSION_POLICY;

    fn default(policy: &mut ValidatingAdmissionPolicy) {
        let spec = policy.spec.get_or_insert_default();
        fill(&mut spec.failure_policy, "Fail");
        default_matching(spec.match_constraints.as_mut());
    }

    fn validate(policy: &ValidatingAdmissionPolicy, errors: &mut Errors) {
        let empty = ValidatingAdmissionPolicySpec::default();
        let spec = policy.spec.as_ref().unwrap_or(&empty);
        let path = &Path::root("spec");
        one_of(errors, &path.child("failurePolicy"), text(spec.failure_policy.as_ref()), &["Fail", "Ignore"]);
        param_kind(errors, path, spec.param_kind.as_ref());
        constraints(errors, path, spec.match_constraints.as_ref());
        let mut scope = Scope::new(spec.param_kind.is_some());
        let listed = spec.match_conditions.as_deref().unwrap_or_default();
        conditions(errors, &path.child("matchConditions"), listed, &scope);
        variables(errors, path, spec.variables.as_deref().unwrap_or_default(), &mut scope);
        let validations = spec.validations.as_deref().unwrap_or_default();
        if validations.is_empty() && spec.audit_annotations.as_ref().is_none_or(Vec::is_empty) {
            for field in ["validations", "auditAnnotations"] {
                let detail = "validations or auditAnnotations must contain at least one item";
                errors.required(&path.child(field), detail);
            }
        }
        let validations_path = path.child("validations");
        for (n, one) in validations.iter().enumerate() {
            validation(errors, &validations_path.index(n), one, &scope);
        }
        annotations(errors, path, policy, spec, &scope);
    }

    fn validate_part(
        _part: Part,
        new: &ValidatingAdmissionPolicy,
        _old: &ValidatingAdmissionPolicy,
        errors: &mut Errors,
    ) {
        if let Some(status) = &new.status {
            checked(errors, &Path::root("status"), status);
        }
    }

    fn warnings(policy: &ValidatingAdmissionPolicy, _old: Option<&Self::Object>) -> Vec<String> {
        reserved(&policy.metadata)
    }

    fn cells(policy: &ValidatingAdmissionPolicy, now: Timestamp) -> Vec<Value> {
        columns::cluster::admission_policy(policy, now)
    }
}

/// Validates the type-checking status.
fn checked(errors: &mut Errors, path: &Path<'_>, status: &ValidatingAdmissionPolicyStatus) {
    let warnings = status.type_checking.iter().flat_map(|checking| checking.expression_warnings.iter().flatten());
    let at = path.child("typeChecking.expressionWarnings");
    for (n, warning) in warnings.enumerate() {
        let fields = [("warning", warning.warning.as_str()), ("fieldRef", warning.field_ref.trim())];
        for (field, _) in fields.iter().filter(|(_, text)| text.is_empty()) {
            errors.required(&at.index(n).child(field), "");
        }
    }
    status::conditions(errors, &path.child("conditions"), status.conditions.as_deref().unwrap_or_default());
}

fn annotations(
    errors: &mut Errors,
    path: &Path<'_>,
    policy: &ValidatingAdmissionPolicy,
    spec: &ValidatingAdmissionPolicySpec,
    scope: &Scope,
) {
    let path = &path.child("auditAnnotations");
    let all = spec.audit_annotations.as_deref().unwrap_or_default();
    if all.len() > MAX_AUDIT_ANNOTATIONS {
        let detail = format!("must not have more than {MAX_AUDIT_ANNOTATIONS} auditAnnotations");
        errors.invalid(path, shown(&all), &detail);
    }
    let mut seen = HashSet::new();
    for (n, annotation) in all.iter().enumerate() {
        let path = path.index(n);
        let key = format!("{}/{}", text(policy.metadata.name.as_ref()), annotation.key);
        check(errors, &path.child("key"), &key, names::qualified_name(&key));
        if !seen.insert(&annotation.key) {
            errors.duplicate(&path.child("key"), &annotation.key);
        }
        let (path, source) = (path.child("valueExpression"), &annotation.value_expression);
        if source.trim().is_empty() {
            errors.required(&path, "valueExpression is not specified");
        } else if source.trim().len() > MAX_AUDIT_EXPRESSION_BYTES {
            errors.required(&path, &format!("must not exceed {MAX_AUDIT_EXPRESSION_BYTES} bytes in length"));
        } else if let Err(why) = scope.compile(source, ResultType::TextOrNull) {
            errors.invalid(&path, source, &why);
        }
    }
}

pub struct ValidatingAdmissionPolicyBindingRules;

impl Rules for ValidatingAdmissionPolicyBindingRules {
    type Object = ValidatingAdmissionPolicyBinding;
    const UNCONDITIONAL_UPDATE: bool = false;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::cluster::ADMISSION_POLICY_BINDING;

    fn default(binding: &mut ValidatingAdmissionPolicyBinding) {
        default_matching(binding.spec.match_resources.as_mut());
    }

    fn validate(binding: &ValidatingAdmissionPolicyBinding, errors: &mut Errors) {
        let spec = &binding.spec;
        let path = &Path::root("spec");
        policy_name(errors, path, &spec.policy_name);
        param_ref(errors, path, spec.param_ref.as_ref());
        matching(errors, &path.child("matchResources"), spec.match_resources.as_ref());
        let actions = path.child("validationActions");
        if spec.validation_actions.is_empty() {
            errors.required(&actions, "at least one validation action is required");
        }
        for (n, action) in spec.validation_actions.iter().enumerate() {
            one_of(errors, &actions.index(n), action, &["Audit", "Deny", "Warn"]);
        }
        unique(errors, &actions, spec.validation_actions.iter().map(String::as_str));
        let has = |action: &str| spec.validation_actions.iter().any(|a| a == action);
        if has("Deny") && has("Warn") {
            let detail = "must not contain both Deny and Warn (repeating the same validation failure information in \
                          the API response and headers serves no purpose)";
            errors.invalid(&actions, shown(&spec.validation_actions), detail);
        }
    }

    fn warnings(binding: &ValidatingAdmissionPolicyBinding, _old: Option<&Self::Object>) -> Vec<String> {
        reserved(&binding.metadata)
    }

    fn cells(binding: &ValidatingAdmissionPolicyBinding, now: Timestamp) -> Vec<Value> {
        columns::cluster::admission_policy_binding(binding, now)
    }
}

fn policy_name(errors: &mut Errors, path: &Path<'_>, name: &str) {
    let path = path.child("policyName");
    if name.is_empty() {
        errors.required(&path, "");
    } else {
        check(errors, &path, name, names::dns1123_subdomain(name));
    }
}

pub struct MutatingAdmissionPolicyRules;

impl Rules for MutatingAdmissionPolicyRules {
    type Object = MutatingAdmissionPolicy;
    const UNCONDITIONAL_UPDATE: bool = false;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::cluster::MUTATING_POLICY;

    fn default(policy: &mut MutatingAdmissionPolicy) {
        let spec = policy.spec.get_or_insert_default();
        fill(&mut spec.failure_policy, "Fail");
        default_matching(spec.match_constraints.as_mut());
    }

    fn validate(policy: &MutatingAdmissionPolicy, errors: &mut Errors) {
        let spec = policy.spec.clone().unwrap_or_default();
        let path = &Path::root("spec");
        one_of(errors, &path.child("failurePolicy"), text(spec.failure_policy.as_ref()), &["Fail", "Ignore"]);
        param_kind(errors, path, spec.param_kind.as_ref());
        constraints(errors, path, spec.match_constraints.as_ref());
        changeable(errors, &path.child("matchConstraints"), spec.match_constraints.as_ref());
        let scope = Scope::new(spec.param_kind.is_some());
        let listed = spec.match_conditions.as_deref().unwrap_or_default();
        conditions(errors, &path.child("matchConditions"), listed, &scope);
        let mut scope = scope.for_mutation();
        variables(errors, path, spec.variables.as_deref().unwrap_or_default(), &mut scope);
        let mutations = spec.mutations.as_deref().unwrap_or_default();
        let mutations_path = path.child("mutations");
        if mutations.is_empty() {
            errors.required(&mutations_path, "mutations must contain at least one item");
        }
        for (n, one) in mutations.iter().enumerate() {
            mutation(errors, &mutations_path.index(n), one, &scope);
        }
        let reinvocation = spec.reinvocation_policy.as_deref();
        required_one_of(errors, &path.child("reinvocationPolicy"), reinvocation, &["IfNeeded", "Never"]);
    }

    fn warnings(policy: &MutatingAdmissionPolicy, _old: Option<&Self::Object>) -> Vec<String> {
        reserved(&policy.metadata)
    }

    fn cells(policy: &MutatingAdmissionPolicy, now: Timestamp) -> Vec<Value> {
        columns::cluster::mutating_policy(policy, now)
    }
}

/// Mutating policies cannot match DELETE.
fn changeable(errors: &mut Errors, path: &Path<'_>, matching: Option<&MatchResources>) {
    let rules = matching.into_iter().flat_map(|matching| matching.resource_rules.iter().flatten());
    let path = path.child("resourceRules.operations");
    for operation in rules.flat_map(|rule| rule.operations.iter().flatten()) {
        one_of(errors, &path, operation, &["*", "CONNECT", "CREATE", "UPDATE"]);
    }
}

fn mutation(errors: &mut Errors, path: &Path<'_>, mutation: &Mutation, scope: &Scope) {
    let configuration = mutation.apply_configuration.as_ref().map(|one| text(one.expression.as_ref()));
    let patch = mutation.json_patch.as_ref().map(|one| text(one.expression.as_ref()));
    let (field, source, other, wanted) = match mutation.patch_type.as_str() {
        "" => return errors.required(&path.child("patchType"), ""),
        "ApplyConfiguration" => {
            ("applyConfiguration", configuration, patch.map(|_| "jsonPatch"), ResultType::Configuration)
        }
        "JSONPatch" => ("jsonPatch", patch, configuration.map(|_| "applyConfiguration"), ResultType::Patch),
        unknown => {
            let supported = ["ApplyConfiguration", "JSONPatch"];
            return errors.not_supported(&path.child("patchType"), unknown, &supported);
        }
    };
    let kind = &mutation.patch_type;
    if let Some(other) = other {
        let detail = format!("must not be specified when patchType is {kind}");
        errors.invalid(&path.child(other), &format!("{{{other}}}"), &detail);
    }
    let at = path.child(field);
    match source {
        None => errors.required(&at, &format!("must be specified when patchType is {kind}")),
        Some(source) if source.trim().is_empty() => errors.required(&at.child("expression"), ""),
        Some(source) => {
            expression(errors, &at.child("expression"), source, |source| scope.compile(source, wanted).map(drop));
        }
    }
}

pub struct MutatingAdmissionPolicyBindingRules;

impl Rules for MutatingAdmissionPolicyBindingRules {
    type Object = MutatingAdmissionPolicyBinding;
    const UNCONDITIONAL_UPDATE: bool = false;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::cluster::ADMISSION_POLICY_BINDING;

    fn default(binding: &mut MutatingAdmissionPolicyBinding) {
        default_matching(binding.spec.get_or_insert_default().match_resources.as_mut());
    }

    fn validate(binding: &MutatingAdmissionPolicyBinding, errors: &mut Errors) {
        let spec = binding.spec.clone().unwrap_or_default();
        let path = &Path::root("spec");
        policy_name(errors, path, text(spec.policy_name.as_ref()));
        param_ref(errors, path, spec.param_ref.as_ref());
        matching(errors, &path.child("matchResources"), spec.match_resources.as_ref());
        changeable(errors, &path.child("matchResources"), spec.match_resources.as_ref());
    }

    fn warnings(binding: &MutatingAdmissionPolicyBinding, _old: Option<&Self::Object>) -> Vec<String> {
        reserved(&binding.metadata)
    }

    fn cells(binding: &MutatingAdmissionPolicyBinding, now: Timestamp) -> Vec<Value> {
        columns::cluster::mutating_policy_binding(binding, now)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::strategy::{Context, Part, strategy_for};

    #[test]
    fn mutating_policy_rejects_delete_operation() {
        let strategy = strategy_for("admissionregistration.k8s.io", "v1", "MutatingAdmissionPolicy").unwrap();
        let policy = |operation: &str, policy: &str| {
            let rule =
                json!({"operations": [operation], "apiGroups": [""], "apiVersions": ["*"], "resources": ["pods"]});
            let patch = json!({"patchType": "JSONPatch", "jsonPatch": {"expression": "[]"}});
            json!({"metadata": {"name": "p"}, "spec": {"matchConstraints": {"resourceRules": [rule]},
                "failurePolicy": policy, "mutations": [patch], "reinvocationPolicy": "Never"}})
        };
        let context = Context::sample(None);
        let mut stored = strategy.create(policy("UPDATE", "Fail"), &context).unwrap();
        let refused = strategy.create(policy("DELETE", "Fail"), &context).unwrap_err().to_string();
        let why = "spec.matchConstraints.resourceRules.operations: Unsupported value: \"DELETE\"";
        assert!(refused.contains(why), "{refused}");
        // An object that an older release accepted.
        stored["metadata"]["resourceVersion"] = json!("1");
        stored["spec"]["matchConstraints"]["resourceRules"][0]["operations"] = json!(["DELETE"]);
        let mut changed = stored.clone();
        changed["spec"]["failurePolicy"] = json!("Ignore");
        strategy.update(Part::Main, changed, &stored, &context).unwrap();
    }
}
