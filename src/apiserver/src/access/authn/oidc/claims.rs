//! From what an issuer says of somebody to a user, by upstream's rules. Pure: the time is a parameter.

use serde_json::{Map, Value};
use thiserror::Error;

use super::expressions::Expressions;
use crate::access::authn::{User, user::INTERNAL};

/// Clocks differ: a token may be of so many seconds in the future.
const LEEWAY: f64 = 60.0;

/// A claim, and what is put in front of its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Prefixed {
    pub(crate) claim: String,
    pub(crate) prefix: String,
}

/// What an issuer's tokens must say, and what becomes of it.
#[derive(Debug, Default)]
pub(crate) struct Mapping {
    pub(crate) audiences: Vec<String>,
    /// None where an expression makes the name.
    pub(crate) username: Option<Prefixed>,
    pub(crate) groups: Option<Prefixed>,
    pub(crate) uid: Option<String>,
    /// Claims with the text that each must be.
    pub(crate) required: Vec<(String, String)>,
    pub(crate) expressions: Expressions,
}

/// Why a token of a known issuer signs nobody in.
#[derive(Debug, Error, PartialEq, Eq)]
pub(crate) enum ClaimError {
    #[error("the token is over, or not valid yet")]
    Time,
    #[error("the token is for another audience")]
    Audience,
    #[error("the claim {0:?} is missing, or of another type")]
    Claim(String),
    #[error("the email address is not verified")]
    Email,
    #[error("the claim {0:?} has another value than the required one")]
    Required(String),
    #[error("{0}")]
    Expression(String),
    #[error("names that begin with {INTERNAL} are the cluster's own")]
    Internal,
}

type Claims = Map<String, Value>;

/// Whether a token is meant for one of these audiences, and for now.
pub(crate) fn check(claims: &Claims, audiences: &[String], now: i64) -> Result<(), ClaimError> {
    check_time(claims, now)?;
    let is_meant = strings(claims.get("aud")).is_some_and(|said| said.iter().any(|one| audiences.contains(one)));
    if is_meant { Ok(()) } else { Err(ClaimError::Audience) }
}

/// The user that a token's claims name. Signature and issuer have been seen to, and it has passed [`check`].
pub(crate) fn user(claims: &Claims, mapping: &Mapping) -> Result<User, ClaimError> {
    let made = mapping.expressions.mapped(claims)?;
    let name = match &mapping.username {
        Some(from) => username(claims, from)?,
        None => made.name,
    };
    let mut groups: Vec<String> = match &mapping.groups {
        Some(Prefixed { claim, prefix }) if claims.get(claim).is_some_and(|said| !said.is_null()) => {
            let said = strings(claims.get(claim)).ok_or_else(|| ClaimError::Claim(claim.clone()))?;
            said.iter().map(|group| format!("{prefix}{group}")).collect()
        }
        _ => Vec::new(),
    };
    groups.extend(made.groups);
    let uid = mapping.uid.as_deref().map(|claim| text(claims, claim)).transpose()?;
    let uid = uid.map_or(made.uid, str::to_owned);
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
    user.extra = made.extra;
    mapping.expressions.check(&user)?;
    Ok(user)
}

fn check_time(claims: &Claims, now: i64) -> Result<(), ClaimError> {
    // Some write fractions of seconds.
    let seconds = |claim: &str| claims.get(claim).and_then(Value::as_f64);
    let now = now as f64;
    let alive = seconds("exp").is_some_and(|end| now <= end);
    let begun = seconds("nbf").is_none_or(|begin| begin <= now + LEEWAY);
    if alive && begun { Ok(()) } else { Err(ClaimError::Time) }
}

fn username(claims: &Claims, Prefixed { claim, prefix }: &Prefixed) -> Result<String, ClaimError> {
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

/// A list of texts, or one text.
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

    fn mapping() -> Mapping {
        Mapping {
            audiences: vec!["kubernetes".into(), "other".into()],
            username: Some(Prefixed { claim: "sub".into(), prefix: "lab:".into() }),
            groups: Some(Prefixed { claim: "groups".into(), prefix: "lab:".into() }),
            ..Mapping::default()
        }
    }

    fn with(change: &Value, mapping: &Mapping) -> Result<User, ClaimError> {
        let mut claims = json!({"sub": "jane", "aud": "kubernetes", "exp": 1000, "groups": ["dev", "ops"]});
        for (name, value) in change.as_object().unwrap() {
            claims[name] = value.clone();
        }
        let claims = claims.as_object().unwrap();
        check(claims, &mapping.audiences, 900).and_then(|()| user(claims, mapping))
    }

    #[test]
    fn a_user_has_the_prefixed_name_and_groups() {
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
    fn an_email_address_that_is_said_not_to_be_verified_is_no_name() {
        let username = Some(Prefixed { claim: "email".into(), prefix: String::new() });
        let mapping = Mapping { username, ..mapping() };
        let with = |change| with(&change, &mapping).map(|user| user.name);
        assert_eq!(with(json!({"email": "a@b.c"})).as_deref(), Ok("a@b.c"));
        assert_eq!(with(json!({"email": "a@b.c", "email_verified": true})).as_deref(), Ok("a@b.c"));
        assert_eq!(with(json!({"email": "a@b.c", "email_verified": false})), Err(ClaimError::Email));
        assert_eq!(with(json!({"email": "a@b.c", "email_verified": "true"})), Err(ClaimError::Email));
        assert_eq!(with(json!({"email": ""})), Err(ClaimError::Claim("email".into())));
    }

    #[test]
    fn required_claims_must_be_these_texts() {
        let mapping = Mapping { required: vec![("hd".into(), "lab".into())], ..mapping() };
        assert_eq!(with(&json!({}), &mapping), Err(ClaimError::Claim("hd".into())));
        assert_eq!(with(&json!({"hd": "home"}), &mapping), Err(ClaimError::Required("hd".into())));
        assert!(with(&json!({"hd": "lab"}), &mapping).is_ok());
    }

    #[test]
    fn nobody_signs_in_as_a_part_of_the_cluster() {
        let mut mapping = mapping();
        mapping.username.as_mut().unwrap().prefix.clear();
        assert_eq!(with(&json!({"sub": "system:rk:join"}), &mapping), Err(ClaimError::Internal));
    }
}
