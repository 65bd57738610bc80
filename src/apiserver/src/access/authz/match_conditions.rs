//! The `matchConditions` of an authorization webhook: CEL expressions over the request. The webhook is called only if
//! all are true.

use expressions::internal::Value as Cel;
use expressions::{Budget, Environment, Field, ObjectType, Program, Type, limits};
use objects::field::{Errors, Path};
use serde_json::Value;

use super::config::MatchCondition;

const MAX_CONDITIONS: usize = 64;

/// The compiled conditions of one webhook.
pub(super) struct AuthzMatchConditions(Vec<Program>);

impl AuthzMatchConditions {
    pub(super) fn read(conditions: &[MatchCondition], path: &Path<'_>, errors: &mut Errors) -> AuthzMatchConditions {
        if conditions.len() > MAX_CONDITIONS {
            errors.too_many(path, conditions.len(), MAX_CONDITIONS);
        }
        let environment = Environment::new().variable("request", request());
        let mut programs = Vec::with_capacity(conditions.len());
        for (n, condition) in conditions.iter().enumerate() {
            let (path, source) = (path.index(n), condition.expression.as_str());
            let path = path.child("expression");
            if source.trim().is_empty() {
                errors.required(&path, "");
                continue;
            }
            match environment.compile(source) {
                Ok(program) if matches!(program.result_type(), Type::Bool) => programs.push(program),
                Ok(_) => errors.invalid(&path, source, "must evaluate to bool"),
                Err(error) => errors.invalid(&path, source, &format!("compilation failed: {error}")),
            }
        }
        AuthzMatchConditions(programs)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether all conditions are true for a review's `spec`. A false condition takes precedence over an evaluation
    /// error.
    ///
    /// # Errors
    /// The evaluation error.
    pub(super) fn matches(&self, spec: &Value) -> Result<bool, String> {
        let mut budget = Budget::new(limits::MATCH_CONDITIONS);
        let mut failure = Ok(true);
        for program in &self.0 {
            match program.run(&[("request", Cel::json(spec))], &mut budget) {
                Ok(value) if value.as_bool() == Some(true) => {}
                Ok(_) => return Ok(false),
                Err(error) => {
                    let why =
                        format!("cel evaluation error: expression '{}' resulted in error: {error}", program.source());
                    failure = failure.and(Err(why));
                }
            }
        }
        failure
    }
}

/// The CEL type of a SubjectAccessReview's `spec`, with JSON field names.
fn request() -> Type {
    let object = |fields: Vec<(&str, Type)>| {
        let field = |(name, value): (&str, Type)| (name.to_owned(), Field { name: name.to_owned(), value });
        Type::Object(std::sync::Arc::new(ObjectType { fields: fields.into_iter().map(field).collect() }))
    };
    let texts = |names: &[&'static str]| names.iter().map(|name| (*name, Type::STRING)).collect::<Vec<_>>();
    let groups = || Type::list(Type::STRING);
    let mut resource = texts(&["namespace", "verb", "group", "version", "resource", "subresource", "name"]);
    for selector in ["fieldSelector", "labelSelector"] {
        let condition = object(vec![("key", Type::STRING), ("operator", Type::STRING), ("values", groups())]);
        let requirements = ("requirements", Type::list(condition));
        resource.push((selector, object(vec![("rawSelector", Type::STRING), requirements])));
    }
    object(vec![
        ("resourceAttributes", object(resource)),
        ("nonResourceAttributes", object(texts(&["path", "verb"]))),
        ("user", Type::STRING),
        ("groups", groups()),
        ("extra", Type::map(Type::STRING, groups())),
        ("uid", Type::STRING),
    ])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn matches_only_if_all_conditions_are_true() {
        let conditions = |sources: &[&str]| {
            let listed: Vec<_> =
                sources.iter().map(|source| MatchCondition { expression: (*source).to_owned() }).collect();
            let mut errors = Errors::default();
            let conditions = AuthzMatchConditions::read(&listed, &Path::root("c"), &mut errors);
            assert!(errors.is_empty(), "{errors:?}");
            conditions
        };
        let spec = json!({"user": "jane", "groups": ["dev"], "resourceAttributes": {"namespace": "a", "verb": "get"}});
        let (of_resources, in_a) = ("has(request.resourceAttributes)", "request.resourceAttributes.namespace == 'a'");
        assert_eq!(conditions(&[of_resources, in_a]).matches(&spec), Ok(true));
        assert_eq!(conditions(&[of_resources, "request.user == 'joe'"]).matches(&spec), Ok(false));
        let failing = "request.resourceAttributes.name == 'x'";
        assert!(conditions(&[failing]).matches(&spec).unwrap_err().contains("no such key: name"));
        assert_eq!(conditions(&[failing, "request.user == 'joe'"]).matches(&spec), Ok(false));
        let narrowed = "has(request.resourceAttributes.labelSelector) && \
                        request.resourceAttributes.labelSelector.requirements.exists(one, one.key == 'team')";
        assert_eq!(conditions(&[narrowed]).matches(&spec), Ok(false));
        let mut of_team = spec;
        let requirement = json!({"key": "team", "operator": "In", "values": ["a"]});
        of_team["resourceAttributes"]["labelSelector"] = json!({"requirements": [requirement]});
        assert_eq!(conditions(&[narrowed]).matches(&of_team), Ok(true));
    }
}
