//! Upstream's AuthorizationConfiguration and its validation. [`chain`] converts a valid one to an authorizer chain.

use std::{path::PathBuf, time::Duration};

use objects::{
    duration,
    field::{Errors, Path},
    names,
};
use serde::Deserialize;

use super::{ChainedAuthorizer, match_conditions::AuthzMatchConditions, webhook::AccessReviewer};
use crate::{
    access::external_auth::{ExternalAuthError, ReviewVersion, or_default},
    support::outbound::{CallLimits, KubeconfigWebhook, reviews::ReviewClient},
};

const MAX_TIMEOUT: Duration = Duration::from_secs(30);
const AUTHORIZED_TTL: Duration = Duration::from_secs(300);
const UNAUTHORIZED_TTL: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// The contents of an authorization configuration file.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct AuthorizationConfiguration {
    /// `apiserver.config.k8s.io/v1`
    pub api_version: String,
    /// `AuthorizationConfiguration`
    pub kind: String,
    /// The authorizers, in order. The first that allows or denies a request decides.
    #[serde(deserialize_with = "or_default")]
    pub authorizers: Vec<AuthorizerConfiguration>,
}

/// One authorizer in the chain.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct AuthorizerConfiguration {
    /// `Node`, `RBAC` or `Webhook`.
    #[serde(rename = "type")]
    pub type_: String,
    /// A name for display.
    pub name: String,
    /// Required if the type is `Webhook`.
    pub webhook: Option<WebhookConfiguration>,
}

/// An authorization webhook.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct WebhookConfiguration {
    /// The call timeout, such as `3s`.
    pub timeout: String,
    /// How long a response that allows is cached [default: 5m].
    #[serde(rename = "authorizedTTL")]
    pub authorized_ttl: String,
    /// Whether responses that allow are cached [default: true].
    pub cache_authorized_requests: Option<bool>,
    /// How long other responses are cached [default: 30s].
    #[serde(rename = "unauthorizedTTL")]
    pub unauthorized_ttl: String,
    /// Whether other responses are cached [default: true].
    pub cache_unauthorized_requests: Option<bool>,
    /// `v1` or `v1beta1`.
    pub subject_access_review_version: String,
    /// Must be `v1` if there are match conditions.
    pub match_condition_subject_access_review_version: String,
    /// The decision when the call fails: `NoOpinion` or `Deny`.
    pub failure_policy: String,
    /// How to reach the webhook.
    pub connection_info: ConnectionInfo,
    /// The webhook is called only if all conditions are true.
    #[serde(deserialize_with = "or_default")]
    pub match_conditions: Vec<MatchCondition>,
}

/// A CEL expression over the request.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct MatchCondition {
    /// A CEL expression over `request`, which is the `spec` of a SubjectAccessReview.
    pub expression: String,
}

/// How to reach a webhook.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ConnectionInfo {
    /// `KubeConfigFile`
    #[serde(rename = "type")]
    pub type_: String,
    /// The absolute path of the kubeconfig file.
    pub kube_config_file: Option<PathBuf>,
}

/// Validates the configuration and builds the authorizer chain.
pub(super) fn chain(document: &AuthorizationConfiguration) -> Result<Vec<ChainedAuthorizer>, ExternalAuthError> {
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
            ("Node", None) => links.push(ChainedAuthorizer::Node),
            ("RBAC", None) => links.push(ChainedAuthorizer::Rbac),
            ("Webhook", None) => errors.required(&path.child("webhook"), "required when type=Webhook"),
            ("Webhook", Some(webhook)) => {
                if let Some(link) = reviewer(webhook, &path.child("webhook"), &mut errors)? {
                    links.push(ChainedAuthorizer::Webhook(Box::new(link)));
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
    ExternalAuthError::check(errors)?;
    Ok(links)
}

/// Returns `None` if validation errors were added.
fn reviewer(
    webhook: &WebhookConfiguration,
    path: &Path<'_>,
    errors: &mut Errors,
) -> Result<Option<AccessReviewer>, ExternalAuthError> {
    let found = errors.len();
    let timeout = duration_of(&webhook.timeout, None, &path.child("timeout"), errors);
    if timeout > MAX_TIMEOUT {
        errors.invalid(&path.child("timeout"), webhook.timeout.as_str(), "must be > 0s and <= 30s");
    }
    let ttl = |text: &str, cached: Option<bool>, default, field, errors: &mut Errors| match cached {
        Some(false) => Duration::ZERO,
        _ => duration_of(text, Some(default), &path.child(field), errors),
    };
    let cached = webhook.cache_authorized_requests;
    let allowed_ttl = ttl(&webhook.authorized_ttl, cached, AUTHORIZED_TTL, "authorizedTTL", errors);
    let cached = webhook.cache_unauthorized_requests;
    let other_ttl = ttl(&webhook.unauthorized_ttl, cached, UNAUTHORIZED_TTL, "unauthorizedTTL", errors);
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
    let conditions = AuthzMatchConditions::read(&webhook.match_conditions, &path.child("matchConditions"), errors);
    let at = path.child("matchConditionSubjectAccessReviewVersion");
    match webhook.match_condition_subject_access_review_version.as_str() {
        "" if !conditions.is_empty() => errors.required(&at, "required if match conditions are specified"),
        "" | "v1" => {}
        other => errors.not_supported(&at, other, &["v1"]),
    }
    let file = file_of(&webhook.connection_info, &path.child("connectionInfo"), errors);
    let (Some(version), Some(file), true) = (version, file, errors.len() == found) else { return Ok(None) };
    let bounds = CallLimits { timeout, max_response_bytes: MAX_RESPONSE_BYTES };
    let reviewer = ReviewClient::new("SubjectAccessReview", KubeconfigWebhook::read(file)?, bounds);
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

fn duration_of(text: &str, default: Option<Duration>, path: &Path<'_>, errors: &mut Errors) -> Duration {
    if text.is_empty() {
        if default.is_none() {
            errors.required(path, "");
        }
        return default.unwrap_or_default();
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
    use crate::support::outbound::error_chain as text_of;

    const DOCUMENT: &str = "\u{feff}apiVersion: apiserver.config.k8s.io/v1\r\nkind: AuthorizationConfiguration\r\n\
        authorizers:\r\n- {type: Node, name: node}\r\n- {type: RBAC, name: rbac}\r\n- type: Webhook\r\n  name: hook\r\n  \
        webhook:\r\n    timeout: 3s\r\n    subjectAccessReviewVersion: v1\r\n    failurePolicy: Deny\r\n    \
        connectionInfo: {type: KubeConfigFile, kubeConfigFile: /FILE}\r\n";

    fn read(text: &str) -> Result<Vec<ChainedAuthorizer>, ExternalAuthError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let config = "current-context: a\ncontexts: [{name: a, context: {cluster: a}}]\n\
                      clusters: [{name: a, cluster: {server: \"http://127.0.0.1:1\"}}]\n";
        std::fs::write(file.path(), config).unwrap();
        chain(&AuthorizationConfiguration::read(&text.replace("/FILE", &file.path().display().to_string()))?)
    }

    fn error_after_replacing(from: &str, to: &str) -> String {
        assert!(DOCUMENT.contains(from), "{from}");
        text_of(&read(&DOCUMENT.replacen(from, to, 1)).err().unwrap())
    }

    #[test]
    fn chain_follows_the_configured_order() {
        assert!(matches!(
            read(DOCUMENT).unwrap().as_slice(),
            [ChainedAuthorizer::Node, ChainedAuthorizer::Rbac, ChainedAuthorizer::Webhook(_)]
        ));
    }

    #[test]
    fn errors_name_the_invalid_field() {
        assert!(
            error_after_replacing("timeout: 3s", "timeout: 31s")
                .starts_with("authorizers[2].webhook.timeout: Invalid value")
        );
        assert!(
            error_after_replacing("type: Node", "type: ABAC").starts_with("authorizers[0].type: Unsupported value")
        );
        assert!(error_after_replacing("type: Node", "type: RBAC").starts_with("authorizers[1].type: Duplicate value"));
        assert!(error_after_replacing("Deny", "Allow").contains("webhook.failurePolicy: Unsupported value"));
        assert!(error_after_replacing("/FILE", "hook.yaml").contains("kubeConfigFile: Invalid value"));
        assert!(error_after_replacing("name: rbac", "name: node").contains("authorizers[1].name: Duplicate value"));
        let conditions = |expression: &str| {
            let version = "matchConditionSubjectAccessReviewVersion: v1";
            let conditions = format!("matchConditions: [{{expression: \"{expression}\"}}]");
            format!("{version}\r\n    {conditions}\r\n    failurePolicy")
        };
        let text = error_after_replacing("failurePolicy", &conditions("request.usr == 'a'"));
        assert!(text.contains("matchConditions[0].expression: Invalid value") && text.contains("'usr'"), "{text}");
        assert!(read(&DOCUMENT.replacen("failurePolicy", &conditions("request.user == 'a'"), 1)).is_ok());
    }
}
