//! The `api-approved.kubernetes.io` annotation, which CRDs in protected Kubernetes API groups must have.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;

use crate::field::{Errors, Path};

pub const ANNOTATION: &str = "api-approved.kubernetes.io";
/// The condition that reports the annotation's state.
pub const CONDITION: &str = "KubernetesAPIApprovalPolicyConformant";
const MISSING: &str = "MissingAnnotation";
const INVALID: &str = "InvalidAnnotation";

/// The approval state, as reported in the condition.
#[derive(Debug, PartialEq, Eq)]
pub struct Approval {
    pub holds: bool,
    pub reason: &'static str,
    pub message: String,
}

/// `None` for CRDs outside protected groups.
pub fn approval(group: &str, annotation: &str) -> Option<Approval> {
    let is_protected =
        |domain: &str| group.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    if !is_protected("k8s.io") && !is_protected("kubernetes.io") {
        return None;
    }
    let wanted = format!("protected groups must have approval annotation \"{ANNOTATION}\"");
    let see = "see https://github.com/kubernetes/enhancements/pull/1111";
    let (holds, reason, message) = match annotation {
        "" => (false, MISSING, format!("{wanted}, {see}")),
        text if text.starts_with("unapproved") => (false, "UnapprovedAnnotation", format!("not approved: {text:?}")),
        text if is_url(text) => (true, "ApprovedAnnotation", format!("approved in {text}")),
        _ => (false, INVALID, format!("{wanted} with either a URL or a reason starting with \"unapproved\", {see}")),
    };
    Some(Approval { holds, reason, message })
}

fn is_url(text: &str) -> bool {
    let Some((scheme, rest)) = text.split_once("://") else { return false };
    let is_scheme = scheme.starts_with(|letter: char| letter.is_ascii_alphabetic())
        && scheme.chars().all(|letter| letter.is_ascii_alphanumeric() || matches!(letter, '+' | '-' | '.'));
    is_scheme && !rest.is_empty() && !rest.starts_with('/') && !rest.contains(char::is_whitespace)
}

/// Validates the annotation if the CRD is new or the annotation changed.
pub(super) fn validate(errors: &mut Errors, new: &CustomResourceDefinition, old: Option<&CustomResourceDefinition>) {
    let text = annotation(new);
    if old.is_some_and(|old| annotation(old) == text) {
        return;
    }
    let path = Path::root("metadata.annotations");
    let path = &path.key(ANNOTATION);
    match approval(&new.spec.group, text) {
        Some(Approval { reason: MISSING, message, .. }) => errors.required(path, &message),
        Some(Approval { reason: INVALID, message, .. }) => errors.invalid(path, text, &message),
        _ => {}
    }
}

fn annotation(definition: &CustomResourceDefinition) -> &str {
    let annotations = definition.metadata.annotations.as_ref();
    annotations.and_then(|annotations| annotations.get(ANNOTATION)).map(String::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protected_groups_require_annotation() {
        for group in ["example.com", "my-k8s.io", "k8s.io.example.com"] {
            assert_eq!(approval(group, ""), None, "{group}");
        }
        let told =
            |annotation: &str| approval("sigs.k8s.io", annotation).map(|approval| (approval.holds, approval.reason));
        assert_eq!(told("https://github.com/kubernetes/kubernetes/pull/79724"), Some((true, "ApprovedAnnotation")));
        assert_eq!(told("unapproved, a trial"), Some((false, "UnapprovedAnnotation")));
        assert_eq!((told(""), told("yes")), (Some((false, MISSING)), Some((false, INVALID))));
    }

    #[test]
    fn missing_annotation_is_rejected_unless_unchanged() {
        let definition = |annotation: Option<&str>| {
            let mut definition = CustomResourceDefinition::default();
            definition.spec.group = "lab.k8s.io".to_owned();
            definition.metadata.annotations = annotation.map(|text| [(ANNOTATION.to_owned(), text.to_owned())].into());
            definition
        };
        let count = |new: &CustomResourceDefinition, old: Option<&CustomResourceDefinition>| {
            let mut errors = Errors::default();
            validate(&mut errors, new, old);
            errors.len()
        };
        let (none, odd, fine) = (definition(None), definition(Some("yes")), definition(Some("unapproved")));
        assert_eq!((count(&none, None), count(&odd, None), count(&fine, None)), (1, 1, 0));
        assert_eq!((count(&none, Some(&none)), count(&none, Some(&fine))), (0, 1));
    }
}
