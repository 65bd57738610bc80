//! Policies and bindings as they are stored, each made ready once.

use std::sync::Arc;

use expressions::Program;
use k8s_openapi::api::admissionregistration::v1::{
    AuditAnnotation, Mutation, ParamKind, ParamRef, Validation, Variable,
};
use objects::{
    policies::{Scope, Wanted},
    status::Status,
};
use serde::Deserialize;

use crate::{
    admission::{
        conditions::{Condition, Conditions},
        kept::Kept,
        rules::{Interest, Matching},
    },
    state::State,
    stored::cache::Entry,
};

/// A compiled expression, or what is wrong with it: an older version may have let it pass.
pub(super) type Compiled = Result<Program, String>;

/// What is made of a stored object.
pub(crate) trait Ready: Sized {
    fn of(entry: &Entry) -> Result<Self, Status>;
}

/// What the policies of both kinds may say.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    failure_policy: Option<String>,
    match_constraints: Matching,
    match_conditions: Vec<Condition>,
    param_kind: Option<ParamKind>,
    variables: Vec<Variable>,
    validations: Vec<Validation>,
    audit_annotations: Vec<AuditAnnotation>,
    mutations: Vec<Mutation>,
    reinvocation_policy: Option<String>,
}

#[derive(Deserialize)]
struct Stored<S> {
    spec: S,
}

/// One policy of either kind.
pub(super) struct Policy {
    pub(super) name: String,
    pub(super) interest: Interest,
    pub(super) conditions: Conditions,
    /// Requests go on when it cannot be evaluated.
    pub(super) fails_open: bool,
    pub(super) param_kind: Option<ParamKind>,
    /// By their names; each may mention those before it.
    pub(super) variables: Vec<(String, Compiled)>,
    pub(super) checks: Vec<Check>,
    /// Facts for the audit log, by their keys.
    pub(super) annotations: Vec<(String, Compiled)>,
    pub(super) changes: Vec<Change>,
    /// Asked once more when others have changed the object behind it.
    pub(super) again: bool,
}

/// One of `validations`.
pub(super) struct Check {
    pub(super) source: String,
    pub(super) program: Compiled,
    pub(super) message: String,
    pub(super) message_expression: Option<Program>,
    pub(super) reason: String,
}

/// One of `mutations`.
pub(super) enum Change {
    /// Laid over the object.
    Configuration(Compiled),
    Patch(Compiled),
}

impl Ready for Policy {
    fn of(entry: &Entry) -> Result<Policy, Status> {
        let Stored { spec } = entry.typed::<Stored<Spec>>()?;
        let fails_open = spec.failure_policy.as_deref() == Some("Ignore");
        let scope = Scope::new(spec.param_kind.is_some());
        let conditions = Conditions::new(spec.match_conditions, fails_open, &scope);
        let mut scope = if spec.mutations.is_empty() { scope } else { scope.making_objects() };
        let variable = |Variable { name, expression }: Variable| {
            let program = scope.variable(&name, &expression);
            (name, program)
        };
        let variables = spec.variables.into_iter().map(variable).collect();
        let annotation = |one: AuditAnnotation| (one.key, scope.compile(&one.value_expression, Wanted::TextOrNull));
        Ok(Policy {
            name: entry.name().to_owned(),
            interest: spec.match_constraints.into(),
            conditions,
            fails_open,
            param_kind: spec.param_kind,
            variables,
            checks: spec.validations.into_iter().map(|one| Check::new(one, &scope)).collect(),
            annotations: spec.audit_annotations.into_iter().map(annotation).collect(),
            changes: spec.mutations.into_iter().map(|one| Change::new(one, &scope)).collect(),
            again: spec.reinvocation_policy.as_deref() == Some("IfNeeded"),
        })
    }
}

impl Check {
    fn new(validation: Validation, scope: &Scope) -> Check {
        let made = validation.message_expression.filter(|source| !source.trim().is_empty());
        Check {
            program: scope.compile(&validation.expression, Wanted::Bool),
            source: validation.expression.trim().to_owned(),
            message: validation.message.unwrap_or_default().trim().to_owned(),
            message_expression: made.and_then(|source| scope.compile_message(&source).ok()),
            reason: validation.reason.unwrap_or_default(),
        }
    }
}

impl Change {
    fn new(mutation: Mutation, scope: &Scope) -> Change {
        let Mutation { apply_configuration, json_patch, .. } = mutation;
        let compile = |source: Option<String>, wanted| scope.compile(&source.unwrap_or_default(), wanted);
        match (apply_configuration, json_patch) {
            (Some(one), _) => Change::Configuration(compile(one.expression, Wanted::Configuration)),
            (None, patch) => Change::Patch(compile(patch.and_then(|one| one.expression), Wanted::Patch)),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct BindingSpec {
    policy_name: String,
    param_ref: Option<ParamRef>,
    match_resources: Option<Matching>,
    validation_actions: Vec<String>,
}

/// One binding of either kind.
pub(super) struct Binding {
    pub(super) name: String,
    pub(super) policy: String,
    pub(super) params: Option<ParamRef>,
    /// None: all that the policy is for.
    pub(super) interest: Option<Interest>,
    pub(super) actions: Vec<String>,
}

impl Ready for Binding {
    fn of(entry: &Entry) -> Result<Binding, Status> {
        let Stored { spec } = entry.typed::<Stored<BindingSpec>>()?;
        Ok(Binding {
            name: entry.name().to_owned(),
            policy: spec.policy_name,
            params: spec.param_ref,
            interest: spec.match_resources.map(Interest::from),
            actions: spec.validation_actions,
        })
    }
}

impl<T: Ready> Kept<T> {
    /// All that there are now, ordered by name.
    pub(super) fn all(&self, state: &State) -> Result<Arc<[Arc<T>]>, Status> {
        self.made_by(state, |entry| match T::of(entry) {
            Ok(made) => vec![made],
            Err(error) => {
                tracing::error!(name = entry.name(), %error, "a policy cannot be read, and is not evaluated");
                Vec::new()
            }
        })
    }
}
