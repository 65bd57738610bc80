//! Upstream's AuthenticationConfiguration and its validation. [`issuers`] converts a valid one to issuer settings.

use http::Uri;
use objects::field::{Errors, Path};
use serde::Deserialize;

use super::oidc::{
    IssuerSettings,
    claims::{ClaimRules, PrefixedClaim},
    default_discovery_url,
    expressions::JwtExpressions,
    jws::Algorithm,
};
use crate::{
    access::external_auth::{ExternalAuthError, or_default},
    support::outbound::tls::{self, TrustRoots},
};

const MAX_ISSUERS: usize = 64;

/// The contents of an authentication configuration file.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct AuthenticationConfiguration {
    /// `apiserver.config.k8s.io/v1`
    pub api_version: String,
    /// `AuthenticationConfiguration`
    pub kind: String,
    /// The identity providers.
    #[serde(deserialize_with = "or_default")]
    pub jwt: Vec<JwtAuthenticator>,
    /// Restricts anonymous requests. If unset, RBAC alone decides what `system:anonymous` may access.
    pub anonymous: Option<Anonymous>,
}

/// Settings for anonymous requests.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Anonymous {
    /// Whether anonymous requests are allowed.
    pub enabled: bool,
    /// The paths that allow anonymous requests. Empty allows all paths.
    #[serde(deserialize_with = "or_default")]
    pub conditions: Vec<PathCondition>,
}

/// A path that must match exactly.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct PathCondition {
    /// Such as `/livez`.
    pub path: String,
}

/// One identity provider.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct JwtAuthenticator {
    /// The provider's URL and audiences.
    pub issuer: Issuer,
    /// Rules that a token's claims must satisfy.
    #[serde(deserialize_with = "or_default")]
    pub claim_validation_rules: Vec<ClaimValidationRule>,
    /// Maps claims to user attributes.
    pub claim_mappings: ClaimMappings,
    /// Rules that the resulting user must satisfy.
    #[serde(deserialize_with = "or_default")]
    pub user_validation_rules: Vec<UserValidationRule>,
}

/// An identity provider's URL and the accepted audiences.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Issuer {
    /// Must equal the `iss` claim of the tokens.
    pub url: String,
    /// Overrides the URL of the discovery document.
    #[serde(rename = "discoveryURL")]
    pub discovery_url: String,
    /// CA certificates in PEM. If empty, the host's trust store is used.
    pub certificate_authority: String,
    /// One of these must be in the tokens' `aud`.
    #[serde(deserialize_with = "or_default")]
    pub audiences: Vec<String>,
    /// `MatchAny`
    pub audience_match_policy: String,
    /// Not supported; must be empty.
    pub egress_selector_type: String,
}

/// A CEL expression that the user must satisfy.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct UserValidationRule {
    /// CEL, over `user`.
    pub expression: String,
    /// The message that is logged when the expression is false.
    pub message: String,
}

/// Maps claims to one key of the user's `extra`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ExtraMapping {
    /// Such as `example.com/team`.
    pub key: String,
    /// CEL, over `claims`.
    pub value_expression: String,
}

/// A required claim value, or a CEL expression that the claims must satisfy.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ClaimValidationRule {
    /// The claim name.
    pub claim: String,
    /// The required value of the claim.
    pub required_value: String,
    /// CEL.
    pub expression: String,
    /// The message that is logged when the expression is false.
    pub message: String,
}

/// Maps a token's claims to user attributes.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ClaimMappings {
    /// The user name.
    pub username: PrefixedClaimOrExpression,
    /// The user's groups.
    pub groups: PrefixedClaimOrExpression,
    /// The user's UID.
    pub uid: ClaimOrExpression,
    /// The user's extra attributes.
    #[serde(deserialize_with = "or_default")]
    pub extra: Vec<ExtraMapping>,
}

/// A claim with a prefix for its value, or a CEL expression.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct PrefixedClaimOrExpression {
    /// The claim name.
    pub claim: String,
    /// Required with `claim`; may be empty.
    pub prefix: Option<String>,
    /// CEL.
    pub expression: String,
}

/// A claim or a CEL expression.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ClaimOrExpression {
    /// The claim name.
    pub claim: String,
    /// CEL.
    pub expression: String,
}

/// Validates the configuration and returns each issuer with its trusted CAs. `own` is the cluster's service account
/// issuer.
pub(super) fn issuers(
    document: &AuthenticationConfiguration,
    algorithms: &[Algorithm],
    own: &str,
) -> Result<Vec<(IssuerSettings, TrustRoots)>, ExternalAuthError> {
    let mut errors = Errors::default();
    let mut expressions = Vec::with_capacity(document.jwt.len());
    let root = Path::root("jwt");
    if document.jwt.len() > MAX_ISSUERS {
        errors.too_many(&root, document.jwt.len(), MAX_ISSUERS);
    }
    for (at, one) in document.jwt.iter().enumerate() {
        let path = root.index(at);
        validate_issuer(&one.issuer, own, &path.child("issuer"), &mut errors);
        validate_claim_rules(&one.claim_validation_rules, &path.child("claimValidationRules"), &mut errors);
        validate_claim_mappings(&one.claim_mappings, &path.child("claimMappings"), &mut errors);
        expressions.push(JwtExpressions::read(one, &path, &mut errors));
        let before = &document.jwt[..at];
        if before.iter().any(|other| other.issuer.url == one.issuer.url) {
            errors.duplicate(&path.child("issuer.url"), one.issuer.url.as_str());
        }
        let discovery = &one.issuer.discovery_url;
        if !discovery.is_empty() && before.iter().any(|other| other.issuer.discovery_url == *discovery) {
            errors.duplicate(&path.child("issuer.discoveryURL"), discovery.as_str());
        }
    }
    if let Some(anonymous) = &document.anonymous {
        check_anonymous(anonymous, &mut errors);
    }
    ExternalAuthError::check(errors)?;
    Ok(document.jwt.iter().zip(expressions).filter_map(|(one, made)| settings(one, made, algorithms)).collect())
}

fn check_anonymous(anonymous: &Anonymous, errors: &mut Errors) {
    let path = Path::root("anonymous.conditions");
    if !anonymous.enabled && !anonymous.conditions.is_empty() {
        errors.forbidden(&path, "enabled should be set to true when conditions are defined");
    }
    for (at, condition) in anonymous.conditions.iter().enumerate() {
        if !condition.path.starts_with('/') {
            errors.invalid(&path.index(at).child("path"), condition.path.as_str(), "must begin with /");
        }
    }
}

fn validate_issuer(issuer: &Issuer, own: &str, path: &Path<'_>, errors: &mut Errors) {
    let at = path.child("url");
    if issuer.url.is_empty() {
        errors.required(&at, "");
    } else if issuer.url == own {
        errors.invalid(&at, issuer.url.as_str(), "URL must not equal this cluster's service account issuer");
    } else {
        validate_url(&issuer.url, &at, errors);
    }
    let at = path.child("discoveryURL");
    if !issuer.discovery_url.is_empty() {
        if issuer.url.trim_end_matches('/') == issuer.discovery_url.trim_end_matches('/') {
            errors.invalid(&at, issuer.discovery_url.as_str(), "discoveryURL must be different from URL");
        }
        validate_url(&issuer.discovery_url, &at, errors);
    }
    let at = path.child("audiences");
    if issuer.audiences.is_empty() {
        errors.required(&at, "at least one jwt[*].issuer.audiences is required");
    }
    for (number, audience) in issuer.audiences.iter().enumerate() {
        if audience.is_empty() {
            errors.required(&at.index(number), "");
        } else if issuer.audiences[..number].contains(audience) {
            errors.duplicate(&at.index(number), audience.as_str());
        }
    }
    let (at, policy) = (path.child("audienceMatchPolicy"), issuer.audience_match_policy.as_str());
    if issuer.audiences.len() > 1 && policy != "MatchAny" {
        errors.invalid(&at, policy, "audienceMatchPolicy must be MatchAny for multiple audiences");
    } else if !matches!(policy, "" | "MatchAny") {
        errors.invalid(&at, policy, "audienceMatchPolicy must be empty or MatchAny for single audience");
    }
    if !issuer.certificate_authority.is_empty()
        && let Err(error) = tls::parse_ca_bundle(&issuer.certificate_authority)
    {
        let is_pem = issuer.certificate_authority.contains("-----BEGIN");
        let hint = if is_pem { "" } else { ": provide the PEM certificate itself, not a path" };
        errors.invalid(&path.child("certificateAuthority"), "<omitted>", &format!("{error}{hint}"));
    }
    if !issuer.egress_selector_type.is_empty() {
        errors.forbidden(&path.child("egressSelectorType"), "egress selectors are not supported: remove this field");
    }
}

/// Validates a provider URL by upstream's rules.
fn validate_url(text: &str, path: &Path<'_>, errors: &mut Errors) {
    let parsed = text.parse::<Uri>().ok().filter(|url| url.host().is_some_and(|host| !host.is_empty()));
    let why = match parsed {
        _ if text.contains('#') => "URL must not contain a fragment",
        None => "URL must look like https://HOST/PATH",
        Some(url) if url.scheme_str() != Some("https") => "URL scheme must be https",
        Some(url) if url.authority().is_some_and(|authority| authority.as_str().contains('@')) => {
            "URL must not contain a username or password"
        }
        Some(url) if url.query().is_some() => "URL must not contain a query",
        Some(_) => return,
    };
    errors.invalid(path, text, why);
}

fn validate_claim_rules(rules: &[ClaimValidationRule], path: &Path<'_>, errors: &mut Errors) {
    for (at, rule) in rules.iter().enumerate() {
        let path = path.index(at);
        if !rule.expression.is_empty() {
            if !rule.claim.is_empty() || !rule.required_value.is_empty() {
                errors.invalid(&path, rule.claim.as_str(), "claim and expression can't both be set");
            }
        } else if rule.claim.is_empty() {
            errors.required(&path, "claim or expression is required");
        } else if rules[..at].iter().any(|before| before.claim == rule.claim) {
            errors.duplicate(&path.child("claim"), rule.claim.as_str());
        } else if !rule.message.is_empty() {
            errors.invalid(&path.child("message"), rule.message.as_str(), "may not be specified when claim is set");
        }
    }
}

fn validate_claim_mappings(mappings: &ClaimMappings, path: &Path<'_>, errors: &mut Errors) {
    for (name, mapping, needed) in [("username", &mappings.username, true), ("groups", &mappings.groups, false)] {
        let path = path.child(name);
        if !mapping.expression.is_empty() {
            if !mapping.claim.is_empty() || mapping.prefix.is_some() {
                errors.invalid(&path, "", "expression and claim or prefix can't both be set");
            }
        } else if mapping.claim.is_empty() && needed {
            errors.required(&path, "claim or expression is required");
        } else if !mapping.claim.is_empty() && mapping.prefix.is_none() {
            let why = "prefix is required when claim is set. It can be set to an empty string to disable prefixing";
            errors.required(&path.child("prefix"), why);
        }
    }
    if !mappings.uid.expression.is_empty() && !mappings.uid.claim.is_empty() {
        errors.invalid(&path.child("uid"), "", "expression and claim can't both be set");
    }
}

/// Builds the settings of a validated authenticator.
fn settings(
    one: &JwtAuthenticator,
    expressions: JwtExpressions,
    algorithms: &[Algorithm],
) -> Option<(IssuerSettings, TrustRoots)> {
    let JwtAuthenticator { issuer, claim_mappings, claim_validation_rules, .. } = one;
    let discovery = match issuer.discovery_url.as_str() {
        "" => default_discovery_url(&issuer.url),
        other => other.to_owned(),
    };
    let prefixed = |mapping: &PrefixedClaimOrExpression| {
        let prefix = mapping.prefix.clone().unwrap_or_default();
        (!mapping.claim.is_empty()).then(|| PrefixedClaim { claim: mapping.claim.clone(), prefix })
    };
    let mapping = ClaimRules {
        audiences: issuer.audiences.clone(),
        username: prefixed(&claim_mappings.username),
        groups: prefixed(&claim_mappings.groups),
        uid: Some(claim_mappings.uid.claim.clone()).filter(|claim| !claim.is_empty()),
        required: claim_validation_rules
            .iter()
            .filter(|rule| !rule.claim.is_empty())
            .map(|rule| (rule.claim.clone(), rule.required_value.clone()))
            .collect(),
        expressions,
    };
    let trust = match issuer.certificate_authority.as_str() {
        "" => TrustRoots::System,
        pem => TrustRoots::Bundle(pem.to_owned()),
    };
    let discovery = discovery.parse().ok()?;
    Some((IssuerSettings { url: issuer.url.clone(), discovery, algorithms: algorithms.to_vec(), mapping }, trust))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCUMENT: &str = "apiVersion: apiserver.config.k8s.io/v1\r\nkind: AuthenticationConfiguration\r\njwt:\r\n\
        - issuer:\r\n    url: https://id.lab/realms/x/\r\n    audiences: [kubernetes]\r\n  claimValidationRules:\r\n  \
        - {claim: hd, requiredValue: lab}\r\n  claimMappings:\r\n    username: {claim: email, prefix: \"\"}\r\n    \
        groups: {claim: groups, prefix: \"lab:\"}\r\nanonymous: {enabled: true, conditions: [{path: /livez}]}\r\n";

    fn read(text: &str) -> Result<Vec<(IssuerSettings, TrustRoots)>, ExternalAuthError> {
        let document = AuthenticationConfiguration::read(text)?;
        issuers(&document, &Algorithm::ALL, "https://kubernetes.default.svc.cluster.local")
    }

    fn error_after_replacing(from: &str, to: &str) -> String {
        assert!(DOCUMENT.contains(from), "{from}");
        let error = read(&DOCUMENT.replacen(from, to, 1)).err().unwrap();
        crate::support::outbound::error_chain(&error)
    }

    #[test]
    fn accepts_common_file_variations() {
        let found = read(&format!("\u{feff}{DOCUMENT}")).unwrap();
        let (settings, trust) = &found[0];
        assert_eq!(settings.discovery.to_string(), "https://id.lab/realms/x/.well-known/openid-configuration");
        let username = PrefixedClaim { claim: "email".into(), prefix: String::new() };
        assert_eq!(settings.mapping.username, Some(username));
        assert_eq!(settings.mapping.required, [("hd".to_owned(), "lab".to_owned())]);
        assert_eq!(*trust, TrustRoots::System);
        assert!(read(&DOCUMENT.replace("enabled: true", "enabled: yes")).is_ok());
        assert!(read("apiVersion: apiserver.config.k8s.io/v1beta1\nkind: AuthenticationConfiguration\njwt:\n").is_ok());
    }

    #[test]
    fn errors_name_the_invalid_field() {
        assert_eq!(
            error_after_replacing("https://id.lab", "http://id.lab"),
            "jwt[0].issuer.url: Invalid value: \"http://id.lab/realms/x/\": URL scheme must be https"
        );
        assert!(
            error_after_replacing("claim: email, prefix: \"\"", "claim: email")
                .starts_with("jwt[0].claimMappings.username.prefix")
        );
        assert!(error_after_replacing("[kubernetes]", "[a, b]").starts_with("jwt[0].issuer.audienceMatchPolicy"));
        assert!(error_after_replacing("[kubernetes]", "").starts_with("jwt[0].issuer.audiences: Required value"));
        assert!(
            error_after_replacing("https://id.lab/realms/x/", "https://kubernetes.default.svc.cluster.local")
                .contains("service account issuer")
        );
        assert!(error_after_replacing("enabled: true", "enabled: false").starts_with("anonymous.conditions"));
        let fault_of_path = error_after_replacing("audiences", "certificateAuthority: /etc/rk/ca.crt\r\n    audiences");
        assert!(
            fault_of_path.ends_with("no valid certificate: provide the PEM certificate itself, not a path"),
            "{fault_of_path}"
        );
        assert!(error_after_replacing("audiences", "audience").contains("unknown field `audience`"));
        assert!(
            error_after_replacing("k8s.io/v1", "k8s.io/v2").contains("must be \"apiserver.config.k8s.io/v1 Authentic")
        );
    }

    #[test]
    fn accepts_expressions_instead_of_claims() {
        let expression = |text: &str| format!("expression: \"{text}\"");
        let username = "claim: email, prefix: \"\"";
        let read = |from: &str, to: &str| read(&DOCUMENT.replacen(from, to, 1)).err().map(|error| error.to_string());
        assert_eq!(read(username, &expression("claims.sub + '@lab'")), None);
        assert_eq!(read("claim: hd, requiredValue: lab", &expression("claims.hd in ['lab']")), None);
        for (from, to, expected) in [
            (username, expression("claims."), "jwt[0].claimMappings.username.expression: Invalid value: \"claims.\""),
            (username, expression("claims.email"), "claims.email_verified must be used in"),
            (username, expression("1"), "must evaluate to a string"),
            ("claim: hd, requiredValue: lab", expression("claims.hd"), "must evaluate to bool"),
        ] {
            let error = read(from, &to).unwrap_or_default();
            assert!(error.contains(expected), "{to}: {error}");
        }
    }
}
