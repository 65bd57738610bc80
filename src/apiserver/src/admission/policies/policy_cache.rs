//! The compiled forms of admission policies and bindings.

use std::sync::Arc;

use expressions::Program;
use k8s_openapi::api::admissionregistration::v1::{
    AuditAnnotation, Mutation, ParamKind, ParamRef, Validation, Variable,
};
use objects::{
    admission_cel::{ResultType, Scope},
    status::Status,
};
use serde::Deserialize;

use crate::{
    admission::{
        compiled_cache::CompiledCache,
        match_conditions::{Condition, MatchConditions},
        rules::{MatchCriteria, MatchResourcesSpec},
    },
    persistence::cache::CacheEntry,
    state::ServerState,
};

/// A compiled expression or its compile error. An older version may have accepted an invalid expression.
pub(super) type Compiled = Result<Program, String>;

/// Compiles a stored object.
pub(crate) trait FromEntry: Sized {
    fn from_entry(entry: &CacheEntry) -> Result<Self, Status>;
}

/// The spec fields of both policy kinds.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PolicySpec {
    failure_policy: Option<String>,
    match_constraints: MatchResourcesSpec,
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

/// A compiled validating or mutating policy.
pub(super) struct CompiledPolicy {
    pub(super) name: String,
    pub(super) criteria: MatchCriteria,
    pub(super) conditions: MatchConditions,
    /// Whether requests proceed when evaluation fails.
    pub(super) fails_open: bool,
    pub(super) param_kind: Option<ParamKind>,
    /// Named variables. Each may refer to the earlier ones.
    pub(super) variables: Vec<(String, Compiled)>,
    pub(super) checks: Vec<CompiledValidation>,
    /// Audit annotations, by key.
    pub(super) annotations: Vec<(String, Compiled)>,
    pub(super) mutations: Vec<CompiledMutation>,
    /// Whether the policy runs again when a later plugin changes the object.
    pub(super) reinvoke_if_needed: bool,
}

/// An entry of `validations`.
pub(super) struct CompiledValidation {
    pub(super) source: String,
    pub(super) program: Compiled,
    pub(super) message: String,
    pub(super) message_expression: Option<Program>,
    pub(super) reason: String,
}

/// An entry of `mutations`.
pub(super) enum CompiledMutation {
    /// An apply configuration, which is merged into the object.
    Configuration(Compiled),
    Patch(Compiled),
}

impl FromEntry for CompiledPolicy {
    fn from_entry(entry: &CacheEntry) -> Result<CompiledPolicy, Status> {
        let Stored { spec } = entry.typed::<Stored<PolicySpec>>()?;
        let fails_open = spec.failure_policy.as_deref() == Some("Ignore");
        let scope = Scope::new(spec.param_kind.is_some());
        let conditions = MatchConditions::new(spec.match_conditions, fails_open, &scope);
        let mut scope = if spec.mutations.is_empty() { scope } else { scope.for_mutation() };
        let variable = |Variable { name, expression }: Variable| {
            let program = scope.variable(&name, &expression);
            (name, program)
        };
        let variables = spec.variables.into_iter().map(variable).collect();
        let annotation = |one: AuditAnnotation| (one.key, scope.compile(&one.value_expression, ResultType::TextOrNull));
        Ok(CompiledPolicy {
            name: entry.name().to_owned(),
            criteria: spec.match_constraints.into(),
            conditions,
            fails_open,
            param_kind: spec.param_kind,
            variables,
            checks: spec.validations.into_iter().map(|one| CompiledValidation::new(one, &scope)).collect(),
            annotations: spec.audit_annotations.into_iter().map(annotation).collect(),
            mutations: spec.mutations.into_iter().map(|one| CompiledMutation::new(one, &scope)).collect(),
            reinvoke_if_needed: spec.reinvocation_policy.as_deref() == Some("IfNeeded"),
        })
    }
}

impl CompiledValidation {
    fn new(validation: Validation, scope: &Scope) -> CompiledValidation {
        let compiled = validation.message_expression.filter(|source| !source.trim().is_empty());
        CompiledValidation {
            program: scope.compile(&validation.expression, ResultType::Bool),
            source: validation.expression.trim().to_owned(),
            message: validation.message.unwrap_or_default().trim().to_owned(),
            message_expression: compiled.and_then(|source| scope.compile_message(&source).ok()),
            reason: validation.reason.unwrap_or_default(),
        }
    }
}

impl CompiledMutation {
    fn new(mutation: Mutation, scope: &Scope) -> CompiledMutation {
        let Mutation { apply_configuration, json_patch, .. } = mutation;
        let compile = |source: Option<String>, result_type| scope.compile(&source.unwrap_or_default(), result_type);
        match (apply_configuration, json_patch) {
            (Some(one), _) => CompiledMutation::Configuration(compile(one.expression, ResultType::Configuration)),
            (None, patch) => CompiledMutation::Patch(compile(patch.and_then(|one| one.expression), ResultType::Patch)),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct BindingSpec {
    policy_name: String,
    param_ref: Option<ParamRef>,
    match_resources: Option<MatchResourcesSpec>,
    validation_actions: Vec<String>,
}

/// A binding of either kind.
pub(super) struct PolicyBinding {
    pub(super) name: String,
    pub(super) policy: String,
    pub(super) params: Option<ParamRef>,
    /// `None` matches everything that the policy matches.
    pub(super) criteria: Option<MatchCriteria>,
    pub(super) actions: Vec<String>,
}

impl FromEntry for PolicyBinding {
    fn from_entry(entry: &CacheEntry) -> Result<PolicyBinding, Status> {
        let Stored { spec } = entry.typed::<Stored<BindingSpec>>()?;
        Ok(PolicyBinding {
            name: entry.name().to_owned(),
            policy: spec.policy_name,
            params: spec.param_ref,
            criteria: spec.match_resources.map(MatchCriteria::from),
            actions: spec.validation_actions,
        })
    }
}

impl<T: FromEntry> CompiledCache<T> {
    /// All current objects, sorted by name.
    pub(super) fn all(&self, state: &ServerState) -> Result<Arc<[Arc<T>]>, Status> {
        self.get_with(state, |entry| match T::from_entry(entry) {
            Ok(compiled) => vec![compiled],
            Err(error) => {
                tracing::error!(name = entry.name(), %error, "cannot decode admission policy or binding; it is not evaluated");
                Vec::new()
            }
        })
    }
}
