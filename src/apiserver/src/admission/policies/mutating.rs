//! Evaluates MutatingAdmissionPolicies, with apply configurations or JSON patches.

use expressions::internal::Value as Cel;
use expressions::{Budget, Program, limits};
use objects::{
    apply::overlay,
    patch::{PatchError, json_patch, parse_json_patch},
    status::Status,
};
use serde_json::Value;

use super::{
    policy_cache::{Compiled, CompiledMutation, CompiledPolicy, PolicyBinding},
    validating::denied_status,
    variables::PolicyVariables,
};
use crate::{
    admission::{
        cel_variables::{CelAuthorizer, RequestVariables},
        request::{AdmissionRequest, VersionedRequest},
    },
    persistence::registry::Resource,
};

/// Returns the mutated object, or `None` if the match conditions are false. `given` holds the parameters and the
/// namespace.
///
/// # Errors
/// The evaluation error.
pub(super) fn apply(
    request: &AdmissionRequest<'_>,
    policy: &CompiledPolicy,
    versioned: &VersionedRequest,
    given: (Option<&Value>, Option<&Value>),
) -> Result<Option<Value>, String> {
    let Some(mut object) = versioned.object.clone() else { return Ok(None) };
    let head = serde_json::to_value(&versioned.head).map_err(|error| error.to_string())?;
    let authorizer = CelAuthorizer(request.api, request.user);
    let request_variables = || {
        let mut request_variables = RequestVariables::new(&head, versioned, &authorizer);
        (request_variables.params, request_variables.namespace) = given;
        request_variables
    };
    if !policy.conditions.matches(&request_variables())? {
        return Ok(None);
    }
    for change in &policy.mutations {
        let made = change.apply(
            &PolicyVariables::new(request_variables().with_object(&object), &policy.variables),
            &object,
            &versioned.row,
        )?;
        object = made;
    }
    Ok(Some(object))
}

impl CompiledMutation {
    fn apply(&self, variables: &PolicyVariables<'_, '_>, object: &Value, row: &Resource) -> Result<Value, String> {
        match self {
            CompiledMutation::Configuration(program) => {
                let configuration = evaluate(program, variables)?;
                if !configuration.is_object() {
                    return Err("unsupported return type from ApplyConfiguration expression".to_owned());
                }
                overlay(object, configuration, &row.schema).map_err(|why| format!("error applying patch: {why}"))
            }
            CompiledMutation::Patch(program) => {
                let patch = evaluate(program, variables)?.to_string();
                let mut patched = object.clone();
                let done = parse_json_patch(patch.as_bytes()).and_then(|patch| json_patch(&mut patched, patch));
                match done {
                    Ok(()) => Ok(patched),
                    // A failed `test` operation is not an error; the object stays unchanged.
                    Err(PatchError::TestFailed(_)) => Ok(object.clone()),
                    Err(error) => Err(format!("JSON Patch: {error}")),
                }
            }
        }
    }
}

fn evaluate(program: &Compiled, variables: &PolicyVariables<'_, '_>) -> Result<Value, String> {
    let program: &Program = program.as_ref().map_err(|why| format!("compilation error: {why}"))?;
    let mut budget = Budget::new(limits::REQUEST);
    let failed = |error| format!("expression '{}' resulted in error: {error}", program.source());
    let value: Cel<'_> = program.run(variables, &mut budget).map_err(failed)?;
    value.to_json().map_err(failed)
}

/// The error for a request whose policy failed.
pub(super) fn denial(
    request: &AdmissionRequest<'_>,
    policy: &CompiledPolicy,
    binding: &PolicyBinding,
    why: &str,
) -> Status {
    let message = format!("policy '{}' with binding '{}' denied request: {why}", policy.name, binding.name);
    denied_status(request, request.scope.name, &message, "")
}
