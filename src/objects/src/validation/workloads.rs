//! Validation shared by workload kinds and related kinds: selectors that match their template, counts and percentages,
//! and domain-prefixed names.

use k8s_openapi::api::core::v1::{PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{check, labels, pod, shown, text};
use crate::field::{BadValue, Errors, Path};
use crate::intstr;
use crate::names;
use crate::selector::Selector;

const MISMATCH: &str = "`selector` does not match template `labels`";
const HTTP_PATH: &str = "[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+";

/// `IsDomainPrefixedPath`: a name such as `acme.io/foo`.
pub fn domain_prefixed_path(errors: &mut Errors, path: &Path<'_>, value: &str) {
    if value.is_empty() {
        return errors.required(path, "");
    }
    let parts = value.split_once('/').filter(|(domain, rest)| !domain.is_empty() && !rest.is_empty());
    let Some((domain, rest)) = parts else {
        return errors.invalid(path, value, "must be a domain-prefixed path (such as \"acme.io/foo\")");
    };
    check(errors, path, domain, names::dns1123_subdomain(domain));
    if !rest.bytes().all(|c| c.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&c)) {
        errors.invalid(path, rest, &names::regex_message("Invalid path", HTTP_PATH, &[]));
    }
}

/// `status.collisionCount` cannot decrease.
pub fn collisions(errors: &mut Errors, new: Option<i32>, old: Option<i32>) {
    let count = new.unwrap_or(0);
    if old.is_some_and(|old| new.is_none() || count < old) {
        errors.invalid(&Path::root("status.collisionCount"), count, "cannot be decremented");
    }
}

/// The selector of a kind that always needs one. Decoding cannot tell an absent selector from an empty one; both are
/// refused.
pub fn required_selector(errors: &mut Errors, path: &Path<'_>, selector: &LabelSelector) {
    if labels::selects_all(selector) {
        errors.required(path, "");
    }
    labels::selector(errors, path, Some(selector));
}

/// The template's labels have to satisfy the selector.
pub fn selector_matches(errors: &mut Errors, path: &Path<'_>, selector: &LabelSelector, template: &PodTemplateSpec) {
    let Ok(parsed) = Selector::from_label_selector(Some(selector)) else { return };
    let template_labels = template.metadata.as_ref().and_then(|meta| meta.labels.as_ref());
    if parsed.is_everything() || !parsed.matches_labels(template_labels) {
        errors.invalid(&path.child("metadata.labels"), shown(&template_labels), MISMATCH);
    }
}

/// Validates the template of a workload whose pods are replaced when they terminate.
pub fn lasting_template(errors: &mut Errors, path: &Path<'_>, template: &PodTemplateSpec, kind: &str) {
    pod::template(errors, path, template);
    let default = PodSpec::default();
    let spec = template.spec.as_ref().unwrap_or(&default);
    let policy = text(spec.restart_policy.as_ref());
    if policy != "Always" {
        errors.not_supported(&path.child("spec.restartPolicy"), policy, &["Always"]);
    }
    if spec.active_deadline_seconds.is_some() {
        let detail = format!("activeDeadlineSeconds in {kind} is not Supported");
        errors.forbidden(&path.child("spec.activeDeadlineSeconds"), &detail);
    }
}

/// A count that is not negative, or a percentage.
pub fn count_or_percent(errors: &mut Errors, path: &Path<'_>, value: Option<&IntOrString>) {
    match value {
        None => {}
        Some(IntOrString::Int(count)) => super::non_negative(errors, path, *count),
        Some(IntOrString::String(text)) => check(errors, path, text, names::percent(text)),
    }
}

pub fn at_most_100_percent(errors: &mut Errors, path: &Path<'_>, value: Option<&IntOrString>) {
    if let Some(value) = value
        && intstr::percent(value).is_some_and(|percent| percent > 100)
    {
        errors.invalid(path, int_or_string(value), "must not be greater than 100%");
    }
}

/// The numeric part of a count or percentage.
pub fn number(value: Option<&IntOrString>) -> i32 {
    match value {
        None => 0,
        Some(IntOrString::Int(count)) => *count,
        Some(value) => intstr::percent(value).unwrap_or(0),
    }
}

/// As messages show it: numbers bare, texts quoted.
pub fn int_or_string(value: &IntOrString) -> BadValue {
    match value {
        IntOrString::Int(count) => BadValue::from(*count),
        IntOrString::String(text) => BadValue::from(text),
    }
}
