//! CEL environments for admission policies and webhook match conditions: the available variables and the required
//! result types. Strategies use them to validate expressions, and the API server to compile them for evaluation.

pub use crate::compat::in_admission_cel::*;
use std::sync::{Arc, LazyLock};

use expressions::{Access, Environment, Field, ObjectType, Program, Type};

/// The type that an expression must evaluate to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResultType {
    Bool,
    Text,
    TextOrNull,
    /// Any type, for variables.
    Any,
    /// An apply configuration.
    Configuration,
    /// A JSON patch.
    Patch,
}

impl ResultType {
    fn check(self, of: &Type) -> Result<(), &'static str> {
        let (fits, fault) = match self {
            ResultType::Any => (true, ""),
            ResultType::Bool => (matches!(of, Type::Bool), "must evaluate to bool"),
            ResultType::Text => (matches!(of, Type::String(_)), "must evaluate to string"),
            ResultType::TextOrNull => {
                (matches!(of, Type::String(_) | Type::Null), "must evaluate to one of [string null_type]")
            }
            ResultType::Configuration => (matches!(of, Type::Dyn(_)), "must evaluate to Object"),
            ResultType::Patch => (matches!(of, Type::Dyn(_) | Type::List(_)), "must evaluate to list(JSONPatch)"),
        };
        if fits { Ok(()) } else { Err(fault) }
    }
}

/// The declarations available to the expressions of one policy or webhook. Each variable extends them.
#[derive(Debug, Clone)]
pub struct Scope {
    environment: Environment,
    /// The environment for message expressions, which has no `authorizer`.
    plain: Environment,
}

impl Scope {
    /// `params` is true if the policy has a `paramKind`.
    pub fn new(params: bool) -> Scope {
        let plain = Environment::new()
            .variable("object", Type::DYN)
            .variable("oldObject", Type::DYN)
            .variable("request", REQUEST.clone())
            .variable("namespaceObject", NAMESPACE.clone());
        let plain = if params { plain.variable("params", Type::DYN) } else { plain };
        let environment = plain.clone().variable("authorizer", Type::AUTHORIZER);
        Scope { environment: environment.variable("authorizer.requestResource", Access::RESOURCE), plain }
    }

    /// For mutating policies, which may construct objects.
    #[must_use]
    pub fn for_mutation(self) -> Scope {
        Scope { environment: self.environment.objects(), ..self }
    }

    /// Compiles a variable. Later expressions see it as `variables.NAME` even if it is invalid.
    ///
    /// # Errors
    /// Upstream's compilation error.
    pub fn variable(&mut self, name: &str, expression: &str) -> Result<Program, String> {
        let program = self.compile(expression, ResultType::Any);
        let of = program.as_ref().map_or(Type::DYN, |program| program.result_type().clone());
        let name = format!("variables.{name}");
        self.environment = std::mem::take(&mut self.environment).variable(&name, of.clone());
        self.plain = std::mem::take(&mut self.plain).variable(&name, of);
        program
    }

    /// # Errors
    /// Upstream's message if the expression is invalid.
    pub fn compile(&self, expression: &str, wanted: ResultType) -> Result<Program, String> {
        compile(&self.environment, expression, wanted)
    }

    /// Compiles a `messageExpression`.
    ///
    /// # Errors
    /// Upstream's message if the expression is invalid.
    pub fn compile_message(&self, expression: &str) -> Result<Program, String> {
        compile(&self.plain, expression, ResultType::Text)
    }

    /// The same environment with typed objects and parameters, for type checking.
    #[must_use]
    pub fn typed(self, object: &Type, params: Option<&Type>) -> Scope {
        let know = |environment: Environment| {
            let environment = environment.variable("object", object.clone()).variable("oldObject", object.clone());
            match params {
                Some(params) => environment.variable("params", params.clone()),
                None => environment,
            }
        };
        Scope { environment: know(self.environment), plain: know(self.plain) }
    }
}

fn compile(environment: &Environment, expression: &str, wanted: ResultType) -> Result<Program, String> {
    let program = environment.compile(expression).map_err(|error| format!("compilation failed: {error}"))?;
    wanted.check(program.result_type())?;
    Ok(program)
}

/// An object type with JSON field names, even reserved words such as `request.namespace`.
fn object<const N: usize>(fields: [(&str, Type); N]) -> Type {
    let fields = fields.map(|(name, value)| (name.to_owned(), Field { name: name.to_owned(), value }));
    Type::Object(Arc::new(ObjectType { fields: fields.into_iter().collect() }))
}

fn texts() -> Type {
    Type::list(Type::STRING)
}

/// The variable `request`.
static REQUEST: LazyLock<Type> = LazyLock::new(|| {
    let named = |name| object([("group", Type::STRING), ("version", Type::STRING), (name, Type::STRING)]);
    let user = object([
        ("username", Type::STRING),
        ("uid", Type::STRING),
        ("groups", texts()),
        ("extra", Type::map(Type::STRING, texts())),
    ]);
    object([
        ("kind", named("kind")),
        ("resource", named("resource")),
        ("subResource", Type::STRING),
        ("requestKind", named("kind")),
        ("requestResource", named("resource")),
        ("requestSubResource", Type::STRING),
        ("name", Type::STRING),
        ("namespace", Type::STRING),
        ("operation", Type::STRING),
        ("userInfo", user),
        ("dryRun", Type::Bool),
        ("options", Type::DYN),
    ])
});

/// The type of `namespaceObject`: the Namespace fields that expressions can read.
static NAMESPACE: LazyLock<Type> = LazyLock::new(|| {
    let labels = || Type::map(Type::STRING, Type::STRING);
    let metadata = object([
        ("name", Type::STRING),
        ("generateName", Type::STRING),
        ("namespace", Type::STRING),
        ("labels", labels()),
        ("annotations", labels()),
        ("uid", Type::STRING),
        ("creationTimestamp", Type::Timestamp),
        ("deletionGracePeriodSeconds", Type::Int),
        ("deletionTimestamp", Type::Timestamp),
        ("generation", Type::Int),
        ("resourceVersion", Type::STRING),
        ("finalizers", texts()),
    ]);
    object([
        ("metadata", metadata),
        ("spec", object([("finalizers", texts())])),
        ("status", object([("phase", Type::STRING)])),
    ])
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_expressions_get_upstream_messages() {
        let mut scope = Scope::new(false);
        scope.variable("replicas", "object.spec.replicas").unwrap();
        scope.variable("limit", "5").unwrap();
        for (expression, wanted, expected) in [
            ("variables.replicas <= variables.limit", ResultType::Bool, None),
            ("request.namespace == namespaceObject.metadata.name", ResultType::Bool, None),
            ("authorizer.requestResource.check('x').allowed()", ResultType::Bool, None),
            ("object.spec.paused", ResultType::Bool, Some("must evaluate to bool")),
            ("variables.limit", ResultType::Text, Some("must evaluate to string")),
            ("1", ResultType::TextOrNull, Some("must evaluate to one of [string null_type]")),
            ("params.limit > 1", ResultType::Bool, Some("undeclared reference to 'params'")),
            ("variables.other", ResultType::Any, Some("undeclared reference to 'variables'")),
            ("request.nmae == ''", ResultType::Bool, Some("undefined field 'nmae'")),
            ("object.", ResultType::Bool, Some("compilation failed: ERROR: <input>:1:")),
        ] {
            match (scope.compile(expression, wanted), expected) {
                (Ok(_), None) => {}
                (Err(error), Some(expected)) => assert!(error.contains(expected), "{expression}: {error}"),
                (result, _) => panic!("{expression}: {result:?}"),
            }
        }
        assert!(scope.compile_message("authorizer.group('').resource('pods').check('get').reason()").is_err());
        assert!(Scope::new(true).compile("params == null || params.limit > 1", ResultType::Bool).is_ok());
    }
}
