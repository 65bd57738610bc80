//! The document AuthorizationConfiguration, and upstream's rules for it. What they let pass becomes a chain ([`chain`]).

use std::{path::PathBuf, time::Duration};

use objects::{
    duration,
    field::{Errors, Path},
    names,
};
use serde::Deserialize;

use super::{Link, conditions::Conditions, webhook::AccessReviewer};
use crate::{
    access::sign_in::{ReviewVersion, SignInError, or_default},
    plain::outbound::{Bounds, Webhook, reviews::Reviewer},
};

const LONGEST_TIMEOUT: Duration = Duration::from_secs(30);
const AUTHORIZED_TTL: Duration = Duration::from_secs(300);
const UNAUTHORIZED_TTL: Duration = Duration::from_secs(30);
const MOST_ANSWER: usize = 64 << 10;

/// The document.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct AuthorizationConfiguration {
    /// `apiserver.config.k8s.io/v1`
    pub api_version: String,
    /// `AuthorizationConfiguration`
    pub kind: String,
    /// Who is asked, in order; the first who allows or denies decides.
    #[serde(deserialize_with = "or_default")]
    pub authorizers: Vec<AuthorizerConfiguration>,
}

/// One who is asked.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct AuthorizerConfiguration {
    /// `Node`, `RBAC` or `Webhook`.
    #[serde(rename = "type")]
    pub type_: String,
    /// For people.
    pub name: String,
    /// Of a webhook.
    pub webhook: Option<WebhookConfiguration>,
}

/// A service that is asked.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct WebhookConfiguration {
    /// Longest time for an answer, such as `3s`.
    pub timeout: String,
    /// How long an answer that allows is kept [default: 5m].
    #[serde(rename = "authorizedTTL")]
    pub authorized_ttl: String,
    /// Whether it is [default: true].
    pub cache_authorized_requests: Option<bool>,
    /// How long any other answer is kept [default: 30s].
    #[serde(rename = "unauthorizedTTL")]
    pub unauthorized_ttl: String,
    /// Whether it is [default: true].
    pub cache_unauthorized_requests: Option<bool>,
    /// `v1` or `v1beta1`.
    pub subject_access_review_version: String,
    /// `v1`, with match conditions.
    pub match_condition_subject_access_review_version: String,
    /// What holds when there is no answer: `NoOpinion` or `Deny`.
    pub failure_policy: String,
    /// Where the service is.
    pub connection_info: ConnectionInfo,
    /// All must hold for the service to be asked.
    #[serde(deserialize_with = "or_default")]
    pub match_conditions: Vec<MatchCondition>,
}

/// An expression over what is asked for.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct MatchCondition {
    /// CEL, over `request`: the `spec` of a SubjectAccessReview.
    pub expression: String,
}

/// Where a service is.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ConnectionInfo {
    /// `KubeConfigFile`
    #[serde(rename = "type")]
    pub type_: String,
    /// The file.
    pub kube_config_file: Option<PathBuf>,
}

/// The chain that a document describes.
pub(super) fn chain(document: &AuthorizationConfiguration) -> Result<Vec<Link>, SignInError> {
    let mut errors = Errors::default();
    let root = Path::root("authorizers");
    if document.authorizers.is_empty() {
        errors.required(&root, "at least one authorization mode must be defined");
    }
    let mut links = Vec::new();
    for (at, one) in document.authorizers.iter().enumerate() {
        let (path, before) = (root.index(at), &document.authorizers[..at]);
        let repeated = before.iter().any(|other| other.type_ == one.type_);
        match (one.type_.as_str(), &one.webhook) {
            ("", _) => errors.required(&path.child("type"), ""),
            ("Node" | "RBAC", _) if repeated => errors.duplicate(&path.child("type"), one.type_.as_str()),
            ("Node" | "RBAC", Some(_)) => {
                errors.invalid(&path.child("webhook"), "non-null", "may only be specified when type=Webhook");
            }
            ("Node", None) => links.push(Link::Node),
            ("RBAC", None) => links.push(Link::Rbac),
            ("Webhook", None) => errors.required(&path.child("webhook"), "required when type=Webhook"),
            ("Webhook", Some(webhook)) => {
                if let Some(link) = reviewer(webhook, &path.child("webhook"), &mut errors)? {
                    links.push(Link::Webhook(Box::new(link)));
                }
            }
            (other, _) => errors.not_supported(&path.child("type"), other, &["Node", "RBAC", "Webhook"]),
        }
        let named = path.child("name");
        if one.name.is_empty() {
            errors.required(&named, "");
        } else if before.iter().any(|other| other.name == one.name) {
            errors.duplicate(&named, one.name.as_str());
        }
        for why in names::dns1123_subdomain(&one.name).into_iter().filter(|_| !one.name.is_empty()) {
            errors.invalid(&named, one.name.as_str(), &format!("authorizer name is invalid: {why}"));
        }
    }
    SignInError::of(errors)?;
    Ok(links)
}

/// None: there are errors.
fn reviewer(
    webhook: &WebhookConfiguration,
    path: &Path<'_>,
    errors: &mut Errors,
) -> Result<Option<AccessReviewer>, SignInError> {
    let found = errors.len();
    let time = duration_of(&webhook.timeout, None, &path.child("timeout"), errors);
    if time > LONGEST_TIMEOUT {
        errors.invalid(&path.child("timeout"), webhook.timeout.as_str(), "must be > 0s and <= 30s");
    }
    let ttl = |text: &str, kept: Option<bool>, usual, field, errors: &mut Errors| match kept {
        Some(false) => Duration::ZERO,
        _ => duration_of(text, Some(usual), &path.child(field), errors),
    };
    let kept = webhook.cache_authorized_requests;
    let allowed_ttl = ttl(&webhook.authorized_ttl, kept, AUTHORIZED_TTL, "authorizedTTL", errors);
    let kept = webhook.cache_unauthorized_requests;
    let other_ttl = ttl(&webhook.unauthorized_ttl, kept, UNAUTHORIZED_TTL, "unauthorizedTTL", errors);
    let version = ReviewVersion::named(&webhook.subject_access_review_version);
    let at = path.child("subjectAccessReviewVersion");
    match (webhook.subject_access_review_version.as_str(), version) {
        ("", _) => errors.required(&at, ""),
        (other, None) => errors.not_supported(&at, other, &["v1", "v1beta1"]),
        _ => {}
    }
    let at = path.child("failurePolicy");
    match webhook.failure_policy.as_str() {
        "" => errors.required(&at, ""),
        "NoOpinion" | "Deny" => {}
        other => errors.not_supported(&at, other, &["NoOpinion", "Deny"]),
    }
    let conditions = Conditions::read(&webhook.match_conditions, &path.child("matchConditions"), errors);
    let at = path.child("matchConditionSubjectAccessReviewVersion");
    match webhook.match_condition_subject_access_review_version.as_str() {
        "" if !conditions.is_empty() => errors.required(&at, "required if match conditions are specified"),
        "" | "v1" => {}
        other => errors.not_supported(&at, other, &["v1"]),
    }
    let file = file_of(&webhook.connection_info, &path.child("connectionInfo"), errors);
    let (Some(version), Some(file), true) = (version, file, errors.len() == found) else { return Ok(None) };
    let bounds = Bounds { time, size: MOST_ANSWER };
    let reviewer = Reviewer::new("SubjectAccessReview", Webhook::read(file)?, bounds);
    let denies = webhook.failure_policy == "Deny";
    Ok(Some(AccessReviewer::new(reviewer, version, [allowed_ttl, other_ttl], denies, conditions)))
}

fn file_of<'c>(info: &'c ConnectionInfo, path: &Path<'_>, errors: &mut Errors) -> Option<&'c std::path::Path> {
    let at = path.child("kubeConfigFile");
    match (info.type_.as_str(), info.kube_config_file.as_deref()) {
        ("", _) => errors.required(&path.child("type"), ""),
        ("KubeConfigFile", Some(file)) if file.is_absolute() => return Some(file),
        ("KubeConfigFile", Some(file)) if !file.as_os_str().is_empty() => {
            errors.invalid(&at, file.display().to_string().as_str(), "must be an absolute path");
        }
        ("KubeConfigFile", _) => errors.required(&at, ""),
        (other, _) => errors.not_supported(&path.child("type"), other, &["KubeConfigFile"]),
    }
    None
}

fn duration_of(text: &str, usual: Option<Duration>, path: &Path<'_>, errors: &mut Errors) -> Duration {
    if text.is_empty() {
        if usual.is_none() {
            errors.required(path, "");
        }
        return usual.unwrap_or_default();
    }
    let parsed = duration::parse(text).ok().and_then(|parsed| Duration::try_from(parsed).ok());
    let parsed = parsed.filter(|parsed| !parsed.is_zero());
    if parsed.is_none() {
        errors.invalid(path, text, "must be a duration > 0s, such as 30s");
    }
    parsed.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plain::outbound::chain as text_of;

    const DOCUMENT: &str = "\u{feff}apiVersion: apiserver.config.k8s.io/v1\r\nkind: AuthorizationConfiguration\r\n\
        authorizers:\r\n- {type: Node, name: node}\r\n- {type: RBAC, name: rbac}\r\n- type: Webhook\r\n  name: hook\r\n  \
        webhook:\r\n    timeout: 3s\r\n    subjectAccessReviewVersion: v1\r\n    failurePolicy: Deny\r\n    \
        connectionInfo: {type: KubeConfigFile, kubeConfigFile: /FILE}\r\n";

    fn read(text: &str) -> Result<Vec<Link>, SignInError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let config = "current-context: a\ncontexts: [{name: a, context: {cluster: a}}]\n\
                      clusters: [{name: a, cluster: {server: \"http://127.0.0.1:1\"}}]\n";
        std::fs::write(file.path(), config).unwrap();
        chain(&AuthorizationConfiguration::read(&text.replace("/FILE", &file.path().display().to_string()))?)
    }

    fn fault(from: &str, to: &str) -> String {
        assert!(DOCUMENT.contains(from), "{from}");
        text_of(&read(&DOCUMENT.replacen(from, to, 1)).err().unwrap())
    }

    #[test]
    fn the_order_is_that_of_the_document() {
        assert!(matches!(read(DOCUMENT).unwrap().as_slice(), [Link::Node, Link::Rbac, Link::Webhook(_)]));
    }

    #[test]
    fn a_fault_is_named_with_its_place() {
        assert!(fault("timeout: 3s", "timeout: 31s").starts_with("authorizers[2].webhook.timeout: Invalid value"));
        assert!(fault("type: Node", "type: ABAC").starts_with("authorizers[0].type: Unsupported value"));
        assert!(fault("type: Node", "type: RBAC").starts_with("authorizers[1].type: Duplicate value"));
        assert!(fault("Deny", "Allow").contains("webhook.failurePolicy: Unsupported value"));
        assert!(fault("/FILE", "hook.yaml").contains("kubeConfigFile: Invalid value"));
        assert!(fault("name: rbac", "name: node").contains("authorizers[1].name: Duplicate value"));
        let conditions = |expression: &str| {
            let version = "matchConditionSubjectAccessReviewVersion: v1";
            let conditions = format!("matchConditions: [{{expression: \"{expression}\"}}]");
            format!("{version}\r\n    {conditions}\r\n    failurePolicy")
        };
        let text = fault("failurePolicy", &conditions("request.usr == 'a'"));
        assert!(text.contains("matchConditions[0].expression: Invalid value") && text.contains("'usr'"), "{text}");
        assert!(read(&DOCUMENT.replacen("failurePolicy", &conditions("request.user == 'a'"), 1)).is_ok());
    }
}
