//! Policies that change objects, by a configuration that is laid over them or by a JSON patch.

use expressions::{Budget, Program, Value as Cel, limits};
use objects::{
    apply::overlay,
    patch::{PatchError, json_patch, parse_json_patch},
    status::Status,
};
use serde_json::Value;

use super::{
    known::{Binding, Change, Compiled, Policy},
    validating::refused,
    variables::Variables,
};
use crate::{
    admission::{
        facts::{Facts, Rights},
        request::{Request, Shown},
    },
    stored::registry::Resource,
};

/// What a policy makes of an object; none when its conditions do not hold. `given`: parameters and namespace.
///
/// # Errors
/// What failed.
pub(super) fn apply(
    request: &Request<'_>,
    policy: &Policy,
    shown: &Shown,
    given: (Option<&Value>, Option<&Value>),
) -> Result<Option<Value>, String> {
    let Some(mut object) = shown.object.clone() else { return Ok(None) };
    let head = serde_json::to_value(&shown.head).map_err(|error| error.to_string())?;
    let rights = Rights(request.api, request.user);
    let facts = || {
        let mut facts = Facts::new(&head, shown, &rights);
        (facts.params, facts.namespace) = given;
        facts
    };
    if !policy.conditions.hold(&facts())? {
        return Ok(None);
    }
    for change in &policy.changes {
        let made = change.apply(&Variables::new(facts().with(&object), &policy.variables), &object, &shown.row)?;
        object = made;
    }
    Ok(Some(object))
}

impl Change {
    fn apply(&self, variables: &Variables<'_, '_>, object: &Value, row: &Resource) -> Result<Value, String> {
        match self {
            Change::Configuration(program) => {
                let configuration = evaluate(program, variables)?;
                if !configuration.is_object() {
                    return Err("unsupported return type from ApplyConfiguration expression".to_owned());
                }
                overlay(object, configuration, &row.schema).map_err(|why| format!("error applying patch: {why}"))
            }
            Change::Patch(program) => {
                let patch = evaluate(program, variables)?.to_string();
                let mut patched = object.clone();
                let done = parse_json_patch(patch.as_bytes()).and_then(|patch| json_patch(&mut patched, patch));
                match done {
                    Ok(()) => Ok(patched),
                    // A test that does not hold is no fault: there is nothing to change.
                    Err(PatchError::TestFailed(_)) => Ok(object.clone()),
                    Err(error) => Err(format!("JSON Patch: {error}")),
                }
            }
        }
    }
}

fn evaluate(program: &Compiled, variables: &Variables<'_, '_>) -> Result<Value, String> {
    let program: &Program = program.as_ref().map_err(|why| format!("compilation error: {why}"))?;
    let mut budget = Budget::new(limits::REQUEST);
    let failed = |error| format!("expression '{}' resulted in error: {error}", program.source());
    let value: Cel<'_> = program.evaluate(variables, &mut budget).map_err(failed)?;
    value.to_json().map_err(failed)
}

/// The answer to a request for which a policy failed.
pub(super) fn refusal(request: &Request<'_>, policy: &Policy, binding: &Binding, why: &str) -> Status {
    let message = format!("policy '{}' with binding '{}' denied request: {why}", policy.name, binding.name);
    refused(request, request.place.name, &message, "")
}
