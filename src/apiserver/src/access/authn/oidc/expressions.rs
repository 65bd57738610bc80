//! The CEL expressions of an AuthenticationConfiguration: claim mappings and claim validation rules over `claims`, and
//! user validation rules over `user`. Compiled when the configuration is loaded.

use std::collections::BTreeMap;

use expressions::internal::{List, Value as Cel};
use expressions::{Budget, Environment, Program, Type, limits};
use objects::{
    field::{Errors, Path},
    names,
};
use serde_json::{Map, Value, json};

use super::claims::ClaimError;
use crate::access::authn::{User, config::JwtAuthenticator};

/// The compiled expressions of one issuer.
#[derive(Debug, Default)]
pub(crate) struct JwtExpressions {
    username: Option<Program>,
    groups: Option<Program>,
    uid: Option<Program>,
    /// Keyed by the `extra` key.
    extra: Vec<(String, Program)>,
    /// Each rule has the message to report when it fails.
    claim_rules: Vec<(Program, String)>,
    user_rules: Vec<(Program, String)>,
}

/// The user attributes that the expressions computed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct MappedUser {
    pub(super) name: String,
    pub(super) groups: Vec<String>,
    pub(super) uid: String,
    pub(super) extra: BTreeMap<String, Vec<String>>,
}

/// The required result type of an expression. Dynamic types are checked at evaluation.
#[derive(Clone, Copy)]
enum ResultType {
    Bool,
    Text,
    Texts,
}

impl JwtExpressions {
    pub(crate) fn read(one: &JwtAuthenticator, path: &Path<'_>, errors: &mut Errors) -> JwtExpressions {
        let claims = Environment::new().variable("claims", Type::map(Type::STRING, Type::DYN));
        let mappings = &one.claim_mappings;
        let at = path.child("claimMappings");
        let mut compile = |source: &str, expected, path: &Path<'_>| compile(&claims, source, expected, path, errors);
        let username = compile(&mappings.username.expression, ResultType::Text, &at.child("username.expression"));
        let groups = compile(&mappings.groups.expression, ResultType::Texts, &at.child("groups.expression"));
        let uid = compile(&mappings.uid.expression, ResultType::Text, &at.child("uid.expression"));
        let (extra_at, rules_at) = (at.child("extra"), path.child("claimValidationRules"));
        let mut extra = Vec::new();
        for (n, mapping) in mappings.extra.iter().enumerate() {
            let made =
                compile(&mapping.value_expression, ResultType::Texts, &extra_at.index(n).child("valueExpression"));
            extra.extend(made.map(|program| (mapping.key.clone(), program)));
        }
        let mut claim_rules = Vec::new();
        for (n, rule) in one.claim_validation_rules.iter().enumerate() {
            let made = compile(&rule.expression, ResultType::Bool, &rules_at.index(n).child("expression"));
            claim_rules.extend(made.map(|program| (program, rule.message.clone())));
        }
        validate_extra_keys(one, &extra_at, errors);
        validate_email_verified(one, &at.child("username.expression"), errors);
        let user_rules = compile_user_rules(one, &path.child("userValidationRules"), errors);
        JwtExpressions { username, groups, uid, extra, claim_rules, user_rules }
    }

    /// Evaluates the claim mappings and claim validation rules.
    ///
    /// # Errors
    /// If an expression fails or does not return a string, or a rule is false.
    pub(super) fn mapped(&self, claims: &Map<String, Value>) -> Result<MappedUser, ClaimError> {
        let mut mapped = MappedUser::default();
        let makes_nothing = self.username.is_none() && self.groups.is_none() && self.uid.is_none();
        if makes_nothing && self.extra.is_empty() && self.claim_rules.is_empty() {
            return Ok(mapped);
        }
        let claims = Value::Object(claims.clone());
        if let Some(program) = &self.username {
            mapped.name = text(program, &claims)?;
            if mapped.name.is_empty() {
                return Err(ClaimError::Expression("the username expression evaluated to an empty string".into()));
            }
        }
        if let Some(program) = &self.groups {
            mapped.groups = texts(program, &claims)?;
        }
        if let Some(program) = &self.uid {
            mapped.uid = text(program, &claims)?;
        }
        for (key, program) in &self.extra {
            let values = texts(program, &claims)?;
            if !values.is_empty() {
                mapped.extra.insert(key.clone(), values);
            }
        }
        check_rules(&self.claim_rules, "claims", &claims)?;
        Ok(mapped)
    }

    /// Evaluates the user validation rules.
    ///
    /// # Errors
    /// Names the rule that failed.
    pub(super) fn check(&self, user: &User) -> Result<(), ClaimError> {
        if self.user_rules.is_empty() {
            return Ok(());
        }
        let user = json!({"username": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});
        check_rules(&self.user_rules, "user", &user)
    }
}

/// `None` if the expression is empty or invalid.
fn compile(
    environment: &Environment,
    source: &str,
    expected: ResultType,
    path: &Path<'_>,
    errors: &mut Errors,
) -> Option<Program> {
    if source.is_empty() {
        return None;
    }
    let program = match environment.compile(source) {
        Ok(program) => program,
        Err(error) => {
            errors.invalid(path, source, &format!("compilation failed: {error}"));
            return None;
        }
    };
    let why = match (expected, program.result_type()) {
        (ResultType::Bool, Type::Bool)
        | (ResultType::Text, Type::String(_) | Type::Dyn(_))
        | (ResultType::Texts, Type::String(_) | Type::Dyn(_) | Type::List(_) | Type::Null) => return Some(program),
        (ResultType::Bool, _) => "must evaluate to bool",
        (ResultType::Text, _) => "must evaluate to a string",
        (ResultType::Texts, _) => "must evaluate to a string or a list of strings",
    };
    errors.invalid(path, source, why);
    None
}

fn compile_user_rules(one: &JwtAuthenticator, path: &Path<'_>, errors: &mut Errors) -> Vec<(Program, String)> {
    let texts = || Type::list(Type::STRING);
    let user = Type::object([
        ("username", Type::STRING),
        ("uid", Type::STRING),
        ("groups", texts()),
        ("extra", Type::map(Type::STRING, texts())),
    ]);
    let environment = Environment::new().variable("user", user);
    let mut rules = Vec::new();
    for (n, rule) in one.user_validation_rules.iter().enumerate() {
        let path = path.index(n);
        let path = path.child("expression");
        if rule.expression.is_empty() {
            errors.required(&path, "expression is required");
        }
        let made = compile(&environment, &rule.expression, ResultType::Bool, &path, errors);
        rules.extend(made.map(|program| (program, rule.message.clone())));
    }
    rules
}

fn validate_extra_keys(one: &JwtAuthenticator, path: &Path<'_>, errors: &mut Errors) {
    let extra = &one.claim_mappings.extra;
    for (n, mapping) in extra.iter().enumerate() {
        let path = path.index(n);
        let (at, key) = (path.child("key"), mapping.key.as_str());
        let domain = key.split_once('/').filter(|(domain, rest)| !domain.is_empty() && !rest.is_empty());
        if key.is_empty() {
            errors.required(&at, "");
        } else if domain.is_none_or(|(domain, _)| !names::dns1123_subdomain(domain).is_empty()) {
            errors.invalid(&at, key, "must be a domain-prefixed path (such as \"acme.io/foo\")");
        } else if key != key.to_lowercase() {
            errors.invalid(&at, key, "key must be lowercase");
        } else if domain.is_some_and(|(domain, _)| is_reserved(domain)) {
            errors.invalid(&at, key, "k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use");
        } else if extra[..n].iter().any(|other| other.key == mapping.key) {
            errors.duplicate(&at, key);
        }
        if mapping.value_expression.is_empty() {
            errors.required(&path.child("valueExpression"), "valueExpression is required");
        }
    }
}

/// Keys in these domains are set by the cluster itself, for example the pod that a token is bound to.
fn is_reserved(domain: &str) -> bool {
    let is_below = |own: &str| domain.strip_suffix(own).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    is_below("k8s.io") || is_below("kubernetes.io")
}

/// Requires a check of `email_verified` if the user name comes from `validate_email_verified`. An unverified address
/// could belong to anyone.
fn validate_email_verified(one: &JwtAuthenticator, path: &Path<'_>, errors: &mut Errors) {
    let username = one.claim_mappings.username.expression.as_str();
    let extra = one.claim_mappings.extra.iter().map(|mapping| mapping.value_expression.as_str());
    let rules = one.claim_validation_rules.iter().map(|rule| rule.expression.as_str());
    let mut all = std::iter::once(username).chain(extra).chain(rules);
    if mentions(username, "email") && !all.any(|source| mentions(source, "email_verified")) {
        let why = "claims.email_verified must be used in claimMappings.username.expression or \
                   claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is used in \
                   claimMappings.username.expression";
        errors.invalid(path, username, why);
    }
}

/// Whether an expression mentions a claim, as `claims.email`, `claims.?email` or `claims['email']`.
fn mentions(source: &str, claim: &str) -> bool {
    let source: String = source.chars().filter(|letter| !letter.is_whitespace()).collect();
    source.match_indices("claims").any(|(at, found)| {
        let rest = source[at + found.len()..].trim_start_matches(['.', '?', '[', '\'', '"']);
        let is_name = |letter: char| letter == '_' || letter.is_ascii_alphanumeric();
        rest.strip_prefix(claim).is_some_and(|rest| !rest.starts_with(is_name))
    })
}

fn evaluate<'v>(program: &Program, name: &str, value: &'v Value) -> Result<Cel<'v>, ClaimError> {
    let result = program.run(&[(name, Cel::json(value))], &mut Budget::new(limits::EVALUATION));
    result.map_err(|error| {
        ClaimError::Expression(format!("expression '{}' resulted in error: {error}", program.source()))
    })
}

fn check_rules(rules: &[(Program, String)], name: &str, value: &Value) -> Result<(), ClaimError> {
    for (program, message) in rules {
        if evaluate(program, name, value)?.as_bool() != Some(true) {
            let why = if message.is_empty() { program.source() } else { message };
            return Err(ClaimError::Expression(format!("validation expression failed: {why}")));
        }
    }
    Ok(())
}

fn text(program: &Program, claims: &Value) -> Result<String, ClaimError> {
    let value = evaluate(program, "claims", claims)?;
    value.as_str().map(str::to_owned).ok_or_else(|| not_a_string(program))
}

/// Evaluates to a string, a list of strings or null.
fn texts(program: &Program, claims: &Value) -> Result<Vec<String>, ClaimError> {
    match &evaluate(program, "claims", claims)? {
        Cel::Null => Ok(Vec::new()),
        Cel::List(list) => texts_of(list).ok_or_else(|| not_a_string(program)),
        value => {
            let text = value.as_str().ok_or_else(|| not_a_string(program))?;
            Ok(Some(text.to_owned()).filter(|text| !text.is_empty()).into_iter().collect())
        }
    }
}

fn texts_of(list: &List<'_>) -> Option<Vec<String>> {
    list.iter().map(|value| value.as_str().map(str::to_owned)).collect()
}

fn not_a_string(program: &Program) -> ClaimError {
    ClaimError::Expression(format!("expression '{}' did not evaluate to a string", program.source()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(document: Value) -> JwtExpressions {
        let one: JwtAuthenticator = serde_json::from_value(document).unwrap();
        let mut errors = Errors::default();
        let expressions = JwtExpressions::read(&one, &Path::root("jwt"), &mut errors);
        assert!(errors.is_empty(), "{errors:?}");
        expressions
    }

    #[test]
    fn maps_claims_with_expressions() {
        let expressions = read(json!({
            "claimMappings": {
                "username": {"expression": "claims.sub + '@lab'"},
                "groups": {"expression": "claims.roles.split(',')"},
                "extra": [{"key": "lab.example/team", "valueExpression": "claims.?team.orValue('')"}],
            },
            "claimValidationRules": [{"expression": "claims.hd == 'lab'", "message": "another domain"}],
            "userValidationRules": [{"expression": "!user.username.startsWith('system:')"}],
        }));
        let claims = |claims: Value| expressions.mapped(claims.as_object().unwrap());
        let mapped = claims(json!({"sub": "jane", "roles": "dev,ops", "hd": "lab", "team": "a"})).unwrap();
        assert_eq!((mapped.name.as_str(), mapped.groups.len()), ("jane@lab", 2));
        assert_eq!(mapped.extra["lab.example/team"], ["a"]);
        assert!(claims(json!({"sub": "jane", "roles": "dev", "hd": "lab"})).unwrap().extra.is_empty());
        let refused = claims(json!({"sub": "jane", "roles": "dev", "hd": "home"})).unwrap_err().to_string();
        assert_eq!(refused, "validation expression failed: another domain");
        assert!(claims(json!({"sub": "jane", "hd": "lab"})).is_err(), "without roles");
        assert!(expressions.check(&User::new("jane", ["dev"])).is_ok());
        assert!(expressions.check(&User::new("system:admin", ["dev"])).is_err());
    }

    #[test]
    fn rejects_reserved_extra_keys() {
        let faults = |key: &str| {
            let extra = json!([{"key": key, "valueExpression": "'a'"}]);
            let one = serde_json::from_value(json!({"claimMappings": {"extra": extra}})).unwrap();
            let mut errors = Errors::default();
            validate_extra_keys(&one, &Path::root("extra"), &mut errors);
            errors.into_vec().len()
        };
        assert_eq!(faults("authentication.kubernetes.io/pod-name"), 1);
        assert_eq!((faults("k8s.io/a"), faults("not-k8s.io/a"), faults("lab.example/team")), (1, 0, 0));
    }

    #[test]
    fn detects_claim_references_in_any_syntax() {
        for (source, expected) in [
            ("claims.email", true),
            ("claims .email + 'x'", true),
            ("claims['email']", true),
            ("claims.?email.orValue('')", true),
            ("claims.email_verified", false),
            ("claims.sub", false),
        ] {
            assert_eq!(mentions(source, "email"), expected, "{source}");
        }
    }
}
