//! Validates OIDC claims and maps them to a user, by upstream's rules. No I/O: the time is a parameter.

use serde_json::{Map, Value};
use thiserror::Error;

use super::expressions::JwtExpressions;
use crate::access::authn::{User, user::INTERNAL};

/// Allowed clock skew for the `nbf` claim.
const CLOCK_SKEW_SECONDS: f64 = 60.0;

/// A claim name and the prefix to add to its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PrefixedClaim {
    pub(crate) claim: String,
    pub(crate) prefix: String,
}

/// An issuer's claim validation rules and claim mappings.
#[derive(Debug, Default)]
pub(crate) struct ClaimRules {
    pub(crate) audiences: Vec<String>,
    /// `None` if a CEL expression computes the name.
    pub(crate) username: Option<PrefixedClaim>,
    pub(crate) groups: Option<PrefixedClaim>,
    pub(crate) uid: Option<String>,
    /// Required claims and their values.
    pub(crate) required: Vec<(String, String)>,
    pub(crate) expressions: JwtExpressions,
}

/// Why the claims of a verified token were rejected.
#[derive(Debug, Error, PartialEq, Eq)]
pub(crate) enum ClaimError {
    #[error("the token has expired or is not valid yet")]
    Time,
    #[error("the token's audience does not match")]
    Audience,
    #[error("the claim {0:?} is missing or has the wrong type")]
    Claim(String),
    #[error("the email address is not verified")]
    Email,
    #[error("the claim {0:?} does not have the required value")]
    Required(String),
    #[error("{0}")]
    Expression(String),
    #[error("names that begin with {INTERNAL} are reserved for cluster components")]
    Internal,
}

type Claims = Map<String, Value>;

/// Checks the token's validity period and audience.
pub(crate) fn check(claims: &Claims, audiences: &[String], now: i64) -> Result<(), ClaimError> {
    check_time(claims, now)?;
    let is_meant = strings(claims.get("aud")).is_some_and(|claimed| claimed.iter().any(|one| audiences.contains(one)));
    if is_meant { Ok(()) } else { Err(ClaimError::Audience) }
}

/// Maps claims to a user. The caller has verified the signature and issuer and called [`check`].
pub(crate) fn user(claims: &Claims, mapping: &ClaimRules) -> Result<User, ClaimError> {
    let mapped = mapping.expressions.mapped(claims)?;
    let name = match &mapping.username {
        Some(from) => username(claims, from)?,
        None => mapped.name,
    };
    let mut groups: Vec<String> = match &mapping.groups {
        Some(PrefixedClaim { claim, prefix }) if claims.get(claim).is_some_and(|claimed| !claimed.is_null()) => {
            let claimed = strings(claims.get(claim)).ok_or_else(|| ClaimError::Claim(claim.clone()))?;
            claimed.iter().map(|group| format!("{prefix}{group}")).collect()
        }
        _ => Vec::new(),
    };
    groups.extend(mapped.groups);
    let uid = mapping.uid.as_deref().map(|claim| text(claims, claim)).transpose()?;
    let uid = uid.map_or(mapped.uid, str::to_owned);
    for (claim, value) in &mapping.required {
        if text(claims, claim)? != value {
            return Err(ClaimError::Required(claim.clone()));
        }
    }
    if name.starts_with(INTERNAL) || groups.iter().any(|group| group.starts_with(INTERNAL)) {
        return Err(ClaimError::Internal);
    }
    let mut user = User::new(name, groups);
    user.uid = uid;
    user.extra = mapped.extra;
    mapping.expressions.check(&user)?;
    Ok(user)
}

fn check_time(claims: &Claims, now: i64) -> Result<(), ClaimError> {
    // Some providers use fractional seconds.
    let seconds = |claim: &str| claims.get(claim).and_then(Value::as_f64);
    let now = now as f64;
    let alive = seconds("exp").is_some_and(|end| now <= end);
    let begun = seconds("nbf").is_none_or(|begin| begin <= now + CLOCK_SKEW_SECONDS);
    if alive && begun { Ok(()) } else { Err(ClaimError::Time) }
}

fn username(claims: &Claims, PrefixedClaim { claim, prefix }: &PrefixedClaim) -> Result<String, ClaimError> {
    let name = text(claims, claim)?;
    if name.is_empty() {
        return Err(ClaimError::Claim(claim.clone()));
    }
    if claim == "email" && claims.get("email_verified").is_some_and(|verified| verified != &Value::Bool(true)) {
        return Err(ClaimError::Email);
    }
    Ok(format!("{prefix}{name}"))
}

fn text<'c>(claims: &'c Claims, claim: &str) -> Result<&'c str, ClaimError> {
    claims.get(claim).and_then(Value::as_str).ok_or_else(|| ClaimError::Claim(claim.to_owned()))
}

/// Reads a string or a list of strings.
fn strings(value: Option<&Value>) -> Option<Vec<String>> {
    match value? {
        Value::String(one) => Some(vec![one.clone()]),
        Value::Array(all) => all.iter().map(|one| one.as_str().map(str::to_owned)).collect(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn mapping() -> ClaimRules {
        ClaimRules {
            audiences: vec!["kubernetes".into(), "other".into()],
            username: Some(PrefixedClaim { claim: "sub".into(), prefix: "lab:".into() }),
            groups: Some(PrefixedClaim { claim: "groups".into(), prefix: "lab:".into() }),
            ..ClaimRules::default()
        }
    }

    fn with(change: &Value, mapping: &ClaimRules) -> Result<User, ClaimError> {
        let mut claims = json!({"sub": "jane", "aud": "kubernetes", "exp": 1000, "groups": ["dev", "ops"]});
        for (name, value) in change.as_object().unwrap() {
            claims[name] = value.clone();
        }
        let claims = claims.as_object().unwrap();
        check(claims, &mapping.audiences, 900).and_then(|()| user(claims, mapping))
    }

    #[test]
    fn adds_prefixes_to_user_name_and_groups() {
        let user = with(&json!({}), &mapping()).unwrap();
        assert_eq!(user, User::new("lab:jane", ["lab:dev", "lab:ops"]));
        let user = with(&json!({"groups": "dev"}), &mapping()).unwrap();
        assert_eq!(user, User::new("lab:jane", ["lab:dev"]));
        let user = with(&json!({"groups": null}), &mapping()).unwrap();
        assert_eq!(user, User::new("lab:jane", [""; 0]), "some providers say so of who has none");
        assert!(with(&json!({"groups": 7}), &mapping()).is_err());
    }

    #[test]
    fn time_and_audience_are_checked() {
        let with = |change| with(&change, &mapping());
        assert_eq!(with(json!({"exp": 899})), Err(ClaimError::Time));
        assert_eq!(with(json!({"exp": null})), Err(ClaimError::Time));
        assert_eq!(with(json!({"nbf": 961})), Err(ClaimError::Time));
        assert!(with(json!({"nbf": 960, "exp": 900.5})).is_ok());
        assert_eq!(with(json!({"aud": ["a", "b"]})), Err(ClaimError::Audience));
        assert!(with(json!({"aud": ["a", "other"]})).is_ok());
    }

    #[test]
    fn rejects_unverified_email_as_user_name() {
        let username = Some(PrefixedClaim { claim: "email".into(), prefix: String::new() });
        let mapping = ClaimRules { username, ..mapping() };
        let with = |change| with(&change, &mapping).map(|user| user.name);
        assert_eq!(with(json!({"email": "a@b.c"})).as_deref(), Ok("a@b.c"));
        assert_eq!(with(json!({"email": "a@b.c", "email_verified": true})).as_deref(), Ok("a@b.c"));
        assert_eq!(with(json!({"email": "a@b.c", "email_verified": false})), Err(ClaimError::Email));
        assert_eq!(with(json!({"email": "a@b.c", "email_verified": "true"})), Err(ClaimError::Email));
        assert_eq!(with(json!({"email": ""})), Err(ClaimError::Claim("email".into())));
    }

    #[test]
    fn enforces_required_claim_values() {
        let mapping = ClaimRules { required: vec![("hd".into(), "lab".into())], ..mapping() };
        assert_eq!(with(&json!({}), &mapping), Err(ClaimError::Claim("hd".into())));
        assert_eq!(with(&json!({"hd": "home"}), &mapping), Err(ClaimError::Required("hd".into())));
        assert!(with(&json!({"hd": "lab"}), &mapping).is_ok());
    }

    #[test]
    fn rejects_reserved_component_names() {
        let mut mapping = mapping();
        mapping.username.as_mut().unwrap().prefix.clear();
        assert_eq!(with(&json!({"sub": "system:rk:join"}), &mapping), Err(ClaimError::Internal));
    }
}
