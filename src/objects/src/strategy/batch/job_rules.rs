//! Validation of job specifications, alone and in cron jobs.

use std::collections::{BTreeMap, HashMap, HashSet};

use k8s_openapi::api::batch::v1::{
    JobCondition, JobSpec, JobStatus, PodFailurePolicy, PodFailurePolicyOnExitCodesRequirement,
    PodFailurePolicyOnPodConditionsPattern, PodFailurePolicyRule,
};
use k8s_openapi::api::core::v1::{Affinity, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::job_limits::MAX_SUCCESS_RULES;
use crate::field::{Errors, Path};
use crate::names;
use crate::selector::Selector;
use crate::validation::workloads::domain_prefixed_path;
use crate::validation::{check, immutable, labels, non_negative, one_of, pod, required_one_of, shown, text};

/// Validates the selector of a new Job, whether generated or manual.
pub(super) fn generated_selector(errors: &mut Errors, meta: &ObjectMeta, spec: &JobSpec) {
    if spec.manual_selector == Some(true) {
        return;
    }
    let path = Path::root("spec");
    let template_labels = spec.template.metadata.as_ref().and_then(|meta| meta.labels.as_ref());
    let expected = [
        ("job-name", text(meta.name.as_ref())),
        ("batch.kubernetes.io/job-name", text(meta.name.as_ref())),
        ("controller-uid", text(meta.uid.as_ref())),
        ("batch.kubernetes.io/controller-uid", text(meta.uid.as_ref())),
    ];
    for (key, value) in expected {
        let found = template_labels.and_then(|labels| labels.get(key)).map(String::as_str).unwrap_or_default();
        if found != value {
            let path = path.child("template.metadata.labels");
            let detail = format!("must be '{value}'");
            errors.invalid(&path.key(key), found, &detail);
        }
    }
    if let Ok(selector) = Selector::from_label_selector(spec.selector.as_ref())
        && !selector.matches(&BTreeMap::from(expected))
    {
        errors.invalid(&path.child("selector"), shown(&spec.selector), "`selector` not auto-generated");
    }
}

/// The host name of an indexed Job's pod is the Job name plus the index.
pub(super) fn host_names(errors: &mut Errors, meta: &ObjectMeta, spec: &JobSpec) {
    let indexed = spec.completion_mode.as_deref() == Some("Indexed");
    let Some(completions) = spec.completions.filter(|count| indexed && *count > 0) else { return };
    let name = text(meta.name.as_ref());
    let last = format!("{name}-{}", completions - 1);
    if !names::dns1123_label(&last).is_empty() {
        let detail = format!("will not able to create pod with invalid DNS label: {last}");
        errors.invalid(&Path::root("metadata").child("name"), name, &detail);
    }
}

/// `ValidateJobSpec`.
pub(super) fn spec(errors: &mut Errors, path: &Path<'_>, spec: &JobSpec) {
    match &spec.selector {
        None => errors.required(&path.child("selector"), ""),
        Some(selector) => labels::selector(errors, &path.child("selector"), Some(selector)),
    }
    if let Ok(selector) = Selector::from_label_selector(spec.selector.as_ref()) {
        let found = spec.template.metadata.as_ref().and_then(|meta| meta.labels.as_ref());
        if !selector.matches_labels(found) {
            let path = path.child("template.metadata.labels");
            errors.invalid(&path, shown(&found), "`selector` does not match template `labels`");
        }
    }
    without_selector(errors, path, spec);
}

/// The checks that also apply to a CronJob's job template, which has no selector yet.
pub(super) fn without_selector(errors: &mut Errors, path: &Path<'_>, spec: &JobSpec) {
    let numbers = [
        ("parallelism", spec.parallelism),
        ("completions", spec.completions),
        ("backoffLimit", spec.backoff_limit),
        ("ttlSecondsAfterFinished", spec.ttl_seconds_after_finished),
        ("backoffLimitPerIndex", spec.backoff_limit_per_index),
        ("maxFailedIndexes", spec.max_failed_indexes),
    ];
    for (field, number) in numbers {
        non_negative(errors, &path.child(field), number.unwrap_or(0));
    }
    non_negative(errors, &path.child("activeDeadlineSeconds"), spec.active_deadline_seconds.unwrap_or(0));
    if let Some(manager) = &spec.managed_by {
        let path = &path.child("managedBy");
        errors.with_new_rule(|errors| domain_prefixed_path(errors, path, manager));
        if manager.len() > 63 {
            errors.too_long(path, 63);
        }
    }
    let indexed = spec.completion_mode.as_deref() == Some("Indexed");
    if let Some(mode) = &spec.completion_mode {
        one_of(errors, &path.child("completionMode"), mode, &["Indexed", "NonIndexed"]);
    }
    if indexed {
        if spec.completions.is_none() {
            errors.required(&path.child("completions"), "when completion mode is Indexed");
        }
        if spec.parallelism.unwrap_or(0) > 100_000 {
            let detail = "must be less than or equal to 100000 when completion mode is Indexed";
            errors.invalid(&path.child("parallelism"), spec.parallelism.unwrap_or(0), detail);
        }
    }
    if !indexed && spec.backoff_limit_per_index.is_some() {
        let detail = "requires indexed completion mode";
        errors.invalid(&path.child("backoffLimitPerIndex"), spec.backoff_limit_per_index.unwrap_or(0), detail);
    }
    if let Some(policy) = &spec.pod_failure_policy {
        failure_policy(errors, &path.child("podFailurePolicy"), policy, spec);
    }
    if let Some(policy) = &spec.success_policy {
        let path = &path.child("successPolicy");
        if !indexed {
            errors.invalid(path, shown(policy), "requires indexed completion mode");
        }
        if policy.rules.is_empty() {
            errors.required(
                &path.child("rules"),
                "at least one rules must be specified when the successPolicy is specified",
            );
        }
        let rules = path.child("rules");
        for (n, rule) in policy.rules.iter().enumerate() {
            if rule.succeeded_count.is_none() && rule.succeeded_indexes.is_none() {
                errors
                    .required(&rules.index(n), "at least one of succeededCount or succeededIndexes must be specified");
            }
        }
    }
    if let Some(policy) = &spec.pod_replacement_policy {
        let supported: &[&str] =
            if spec.pod_failure_policy.is_some() { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
        one_of(errors, &path.child("podReplacementPolicy"), policy, supported);
    }
    template(errors, &path.child("template"), spec);
}

fn template(errors: &mut Errors, path: &Path<'_>, spec: &JobSpec) {
    pod::template(errors, path, &spec.template);
    let default = PodSpec::default();
    let policy = text(spec.template.spec.as_ref().unwrap_or(&default).restart_policy.as_ref());
    let path = &path.child("spec.restartPolicy");
    match policy {
        // `Always` is only the template default, so it is reported as missing.
        "" | "Always" => errors.required(path, "valid values: \"OnFailure\", \"Never\""),
        "OnFailure" if spec.pod_failure_policy.is_some() => {
            errors.invalid(path, policy, "only \"Never\" is supported when podFailurePolicy is specified");
        }
        "OnFailure" | "Never" => {}
        other => errors.not_supported(path, other, &["OnFailure", "Never"]),
    }
}

fn failure_policy(errors: &mut Errors, path: &Path<'_>, policy: &PodFailurePolicy, spec: &JobSpec) {
    let path = path.child("rules");
    if policy.rules.len() > MAX_SUCCESS_RULES {
        errors.too_many(&path, policy.rules.len(), MAX_SUCCESS_RULES);
    }
    // Each rule is checked against all containers, so excess rules are skipped.
    for (n, rule) in policy.rules.iter().enumerate().take(MAX_SUCCESS_RULES) {
        failure_rule(errors, &path.index(n), rule, spec);
    }
}

fn failure_rule(errors: &mut Errors, path: &Path<'_>, rule: &PodFailurePolicyRule, spec: &JobSpec) {
    let action = &path.child("action");
    match rule.action.as_str() {
        "" => errors.required(action, "valid values: \"Count\", \"FailIndex\", \"FailJob\", \"Ignore\""),
        "FailIndex" if spec.backoff_limit_per_index.is_none() => {
            errors.invalid(action, "FailIndex", "requires the backoffLimitPerIndex to be set");
        }
        other => one_of(errors, action, other, &["Count", "FailIndex", "FailJob", "Ignore"]),
    }
    let conditions = rule.on_pod_conditions.as_deref().unwrap_or_default();
    match (&rule.on_exit_codes, conditions.is_empty()) {
        (Some(_), false) => {
            let detail = "specifying both OnExitCodes and OnPodConditions is not supported";
            errors.invalid(path, shown(rule), detail);
        }
        (None, true) => {
            errors.invalid(path, shown(rule), "specifying one of OnExitCodes and OnPodConditions is required");
        }
        _ => {}
    }
    errors.with_new_rule(|errors| pod_conditions(errors, &path.child("onPodConditions"), conditions));
    if let Some(codes) = &rule.on_exit_codes {
        exit_codes(errors, &path.child("onExitCodes"), codes, spec);
    }
}

fn pod_conditions(errors: &mut Errors, path: &Path<'_>, conditions: &[PodFailurePolicyOnPodConditionsPattern]) {
    if conditions.len() > MAX_SUCCESS_RULES {
        errors.too_many(path, conditions.len(), MAX_SUCCESS_RULES);
    }
    for (n, condition) in conditions.iter().enumerate() {
        let path = path.index(n);
        check(errors, &path.child("type"), &condition.type_, names::qualified_name(&condition.type_));
        let status = condition.status.as_deref();
        required_one_of(errors, &path.child("status"), status, &["False", "True", "Unknown"]);
    }
}

fn exit_codes(errors: &mut Errors, path: &Path<'_>, codes: &PodFailurePolicyOnExitCodesRequirement, spec: &JobSpec) {
    match codes.operator.as_str() {
        "" => errors.required(&path.child("operator"), "valid values: \"In\", \"NotIn\""),
        other => one_of(errors, &path.child("operator"), other, &["In", "NotIn"]),
    }
    let values = &path.child("values");
    if codes.values.is_empty() {
        errors.invalid(values, shown(&codes.values), "at least one value is required");
    }
    if codes.values.len() > 255 {
        errors.too_many(values, codes.values.len(), 255);
    }
    let mut seen = HashSet::new();
    for (n, code) in codes.values.iter().enumerate() {
        if codes.operator == "In" && *code == 0 {
            errors.invalid(&values.index(n), *code, "must not be 0 for the In operator");
        }
        if !seen.insert(code) {
            errors.duplicate(&values.index(n), *code);
        }
    }
    if !codes.values.is_sorted() {
        errors.invalid(values, shown(&codes.values), "must be ordered");
    }
    if let Some(name) = codes.container_name.as_deref() {
        let pod = spec.template.spec.iter();
        let mut all = pod.flat_map(|pod| pod.containers.iter().chain(pod.init_containers.iter().flatten()));
        if all.all(|container| container.name != name) {
            let detail = "must be one of the container or initContainer names in the pod template";
            let path = path.child("containerName");
            errors.with_new_rule(|errors| errors.invalid(&path, name, detail));
        }
    }
}

/// `ValidateJobUpdate`: checks the immutable fields.
pub(super) fn update(errors: &mut Errors, new: &JobSpec, old: &JobSpec, status: Option<&JobStatus>) {
    let path = &Path::root("spec");
    let completions = &path.child("completions");
    if new.completion_mode.as_deref() != Some("Indexed") {
        immutable(errors, completions, &new.completions, &old.completions);
    } else if let Some(count) = new.completions
        && new.completions != old.completions
        && new.completions != new.parallelism
    {
        errors.invalid(completions, count, "can only be modified in tandem with spec.parallelism");
    }
    immutable(errors, &path.child("selector"), &new.selector, &old.selector);
    let mut before = old.template.clone();
    let is_still = |status: &JobStatus| {
        let is_suspended = |one: &JobCondition| one.type_ == "Suspended" && one.status == "True";
        let stopped = status.conditions.iter().flatten().any(is_suspended);
        (status.start_time.is_none() || stopped) && status.active.unwrap_or(0) == 0
    };
    if old.suspend == Some(true) && status.is_none_or(is_still) {
        take_directives(&mut before, new);
    }
    immutable(errors, &path.child("template"), &new.template, &before);
    immutable(errors, &path.child("completionMode"), &new.completion_mode, &old.completion_mode);
    immutable(errors, &path.child("podFailurePolicy"), &new.pod_failure_policy, &old.pod_failure_policy);
    immutable(errors, &path.child("backoffLimitPerIndex"), &new.backoff_limit_per_index, &old.backoff_limit_per_index);
    immutable(errors, &path.child("managedBy"), &new.managed_by, &old.managed_by);
    immutable(errors, &path.child("successPolicy"), &new.success_policy, &old.success_policy);
}

/// While no pod runs, a queue controller may change labels, node selection, scheduling gates and resources.
fn take_directives(template: &mut k8s_openapi::api::core::v1::PodTemplateSpec, new: &JobSpec) {
    let meta = template.metadata.get_or_insert_default();
    let new_meta = new.template.metadata.clone().unwrap_or_default();
    meta.labels = new_meta.labels;
    meta.annotations = new_meta.annotations;
    let (Some(spec), Some(wanted)) = (&mut template.spec, &new.template.spec) else { return };
    spec.node_selector.clone_from(&wanted.node_selector);
    spec.tolerations.clone_from(&wanted.tolerations);
    spec.scheduling_gates.clone_from(&wanted.scheduling_gates);
    let node = wanted.affinity.as_ref().and_then(|affinity| affinity.node_affinity.clone());
    if wanted.affinity.is_some() || spec.affinity.is_some() {
        spec.affinity.get_or_insert_default().node_affinity = node;
    }
    if wanted.affinity.is_none() && spec.affinity == Some(Affinity::default()) {
        spec.affinity = None;
    }
    let wanted = wanted.containers.iter().chain(wanted.init_containers.iter().flatten());
    let wanted: HashMap<&str, _> = wanted.map(|wanted| (wanted.name.as_str(), &wanted.resources)).collect();
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        if let Some(resources) = wanted.get(container.name.as_str()) {
            container.resources.clone_from(resources);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The validation errors of a pod failure policy with these rules.
    fn faults(rules: &[Value]) -> Errors {
        let template = json!({"spec": {"containers": [{"name": "a"}]}});
        let spec = json!({"podFailurePolicy": {"rules": rules}, "template": template});
        let spec: JobSpec = serde_json::from_value(spec).unwrap();
        let mut errors = Errors::default();
        failure_policy(&mut errors, &Path::root("p"), spec.pod_failure_policy.as_ref().unwrap(), &spec);
        errors
    }

    #[test]
    fn excess_rules_are_counted_but_not_validated() {
        let rule = json!({"action": "Count", "onExitCodes": {"operator": "In", "values": [0]}});
        let rules: Vec<Value> = std::iter::repeat_n(rule, MAX_SUCCESS_RULES + 9).collect();
        assert_eq!(faults(&rules[..2]).len(), 2);
        assert_eq!(faults(&rules).len(), 1 + MAX_SUCCESS_RULES);
    }

    #[test]
    fn legacy_pod_conditions_still_create_jobs() {
        let rule = |status: &str| json!({"action": "Count", "onPodConditions": [{"type": "Ready", "status": status}]});
        assert!(faults(&[rule("True")]).is_empty());
        let mut told = faults(&[rule("Yes")]);
        assert_eq!(told.as_slice()[0].field, "p.rules[0].onPodConditions[0].status");
        told.drop_new_rule_errors();
        assert!(told.is_empty());
    }
}
