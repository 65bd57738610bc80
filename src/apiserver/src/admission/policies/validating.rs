//! Evaluates ValidatingAdmissionPolicies and applies the binding's validation actions.

use expressions::{Budget, Error, limits};
use objects::status::{Reason, Status};
use serde_json::{Value, json};

use super::{
    policy_cache::{CompiledPolicy, CompiledValidation, PolicyBinding},
    variables::PolicyVariables,
};
use crate::admission::{cel_variables::RequestVariables, request::AdmissionRequest};

/// Maximum length of a message that an expression produces.
const MAX_MESSAGE_BYTES: usize = 5 * 1024;
const MAX_ANNOTATION_BYTES: usize = 10 * 1024;
const BUDGET_EXHAUSTED_MESSAGE: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

/// A failed validation.
pub(super) struct FailedValidation {
    /// The index of the expression in the policy.
    index: usize,
    message: String,
    reason: String,
}

/// The result of one evaluation.
#[derive(Default)]
pub(super) struct PolicyEvaluation {
    denials: Vec<FailedValidation>,
    /// Audit annotations that failed to evaluate. They deny the request regardless of the binding's actions.
    failures: Vec<String>,
}

impl PolicyEvaluation {
    /// Records that the policy, or part of it, could not be evaluated.
    fn failed(&mut self, policy: &CompiledPolicy, index: usize, message: String) {
        if !policy.fails_open {
            self.denials.push(FailedValidation { index, message, reason: String::new() });
        }
    }

    /// Applies the binding's validation actions and returns the first denial.
    pub(super) fn apply(
        self,
        request: &AdmissionRequest<'_>,
        policy: &CompiledPolicy,
        binding: &PolicyBinding,
        warnings: &mut Vec<String>,
    ) -> Option<PolicyDenial> {
        let mut refusal = None;
        for denial in self.denials {
            let FailedValidation { index, message, reason } = &denial;
            if binding.actions.iter().any(|action| action == "Warn") {
                let (policy, binding) = (&policy.name, &binding.name);
                warnings.push(format!(
                    "Validation failed for ValidatingAdmissionPolicy '{policy}' with binding '{binding}': {message}"
                ));
            }
            if binding.actions.iter().any(|action| action == "Audit") {
                let fact = json!([{"message": message, "policy": policy.name, "binding": binding.name,
                    "expressionIndex": index, "validationActions": binding.actions}]);
                request
                    .annotate("validation.policy.admission.k8s.io/validation_failure".to_owned(), || fact.to_string());
            }
            if binding.actions.iter().any(|action| action == "Deny") {
                refusal = refusal.or_else(|| Some(PolicyDenial::new(policy, Some(binding), message, reason)));
            }
        }
        let mut failures = self.failures.iter().map(|why| PolicyDenial::new(policy, Some(binding), why, ""));
        refusal.or_else(|| failures.next())
    }
}

/// Evaluates one policy with one parameter object.
pub(super) fn evaluate(
    policy: &CompiledPolicy,
    request_variables: RequestVariables<'_>,
    annotations: &mut AuditAnnotations,
) -> PolicyEvaluation {
    let mut evaluation = PolicyEvaluation::default();
    match policy.conditions.matches(&request_variables) {
        Ok(true) => {}
        Ok(false) => return evaluation,
        Err(why) => {
            evaluation.failed(policy, 0, why);
            return evaluation;
        }
    }
    let variables = PolicyVariables::new(request_variables, &policy.variables);
    let mut budget = Budget::new(limits::REQUEST);
    for (index, check) in policy.checks.iter().enumerate() {
        match check.is_satisfied(&variables, &mut budget) {
            Ok(true) => {}
            Ok(false) => {
                let message = check.message(&variables, &mut budget);
                let reason = check.reason.clone();
                evaluation.denials.push(FailedValidation { index, message, reason });
            }
            Err(_) if budget.spent() > limits::REQUEST => {
                evaluation.failed(policy, index, BUDGET_EXHAUSTED_MESSAGE.to_owned());
                return evaluation;
            }
            Err(why) => evaluation.failed(policy, index, why),
        }
    }
    annotate(policy, &variables, annotations, &mut evaluation);
    evaluation
}

fn failure(source: &str, error: &Error) -> String {
    format!("expression '{source}' resulted in error: {error}")
}

impl CompiledValidation {
    fn is_satisfied(&self, variables: &PolicyVariables<'_, '_>, budget: &mut Budget) -> Result<bool, String> {
        let program = self.program.as_ref().map_err(|why| format!("compilation error: {why}"))?;
        let value = program.run(variables, budget).map_err(|error| failure(program.source(), &error))?;
        Ok(value.as_bool() == Some(true))
    }

    fn message(&self, variables: &PolicyVariables<'_, '_>, budget: &mut Budget) -> String {
        let computed = self.message_expression.as_ref().and_then(|program| program.run(variables, budget).ok());
        let computed = computed.as_ref().and_then(|computed| computed.as_str()).map(str::trim);
        let computed = computed
            .filter(|computed| !computed.is_empty() && computed.len() <= MAX_MESSAGE_BYTES && !computed.contains('\n'));
        match computed {
            Some(computed) => computed.to_owned(),
            None if !self.message.is_empty() => self.message.clone(),
            None => format!("failed expression: {}", self.source),
        }
    }
}

fn annotate(
    policy: &CompiledPolicy,
    variables: &PolicyVariables<'_, '_>,
    annotations: &mut AuditAnnotations,
    evaluation: &mut PolicyEvaluation,
) {
    let mut budget = Budget::new(limits::REQUEST);
    for (key, program) in &policy.annotations {
        let value = match program {
            Ok(program) => program.run(variables, &mut budget).map_err(|error| failure(program.source(), &error)),
            Err(why) => Err(format!("compilation error: {why}")),
        };
        match value {
            Ok(value) => annotations.add(key, value.as_str().unwrap_or_default().trim()),
            Err(_) if policy.fails_open => {}
            Err(why) => evaluation.failures.push(why),
        }
    }
}

/// A policy's audit annotations, collected over all bindings and parameters.
#[derive(Default)]
pub(super) struct AuditAnnotations(Vec<(String, Vec<String>)>);

impl AuditAnnotations {
    fn add(&mut self, key: &str, value: &str) {
        let mut end = value.len().min(MAX_ANNOTATION_BYTES);
        while !value.is_char_boundary(end) {
            end -= 1;
        }
        let value = &value[..end];
        if value.is_empty() {
            return;
        }
        match self.0.iter_mut().find(|(known, _)| known == key) {
            Some((_, values)) if values.iter().any(|known| known == value) => {}
            Some((_, values)) => values.push(value.to_owned()),
            None => self.0.push((key.to_owned(), vec![value.to_owned()])),
        }
    }

    pub(super) fn publish(self, request: &AdmissionRequest<'_>, policy: &CompiledPolicy) {
        for (key, values) in self.0 {
            request.annotate(format!("{}/{key}", policy.name), || values.join(", "));
        }
    }
}

/// A policy's denial of a request.
pub(super) struct PolicyDenial {
    message: String,
    reason: String,
}

impl PolicyDenial {
    fn new(policy: &CompiledPolicy, binding: Option<&PolicyBinding>, why: &str, reason: &str) -> PolicyDenial {
        let binding = binding.map(|binding| format!(" with binding '{}'", binding.name)).unwrap_or_default();
        let message = format!("ValidatingAdmissionPolicy '{}'{binding} denied request: {why}", policy.name);
        PolicyDenial { message, reason: reason.to_owned() }
    }

    /// The denial for a misconfigured policy, unless it fails open.
    pub(super) fn for_invalid_policy(policy: &CompiledPolicy, why: &str) -> Option<PolicyDenial> {
        let why = format!("failed to configure policy: {why}");
        (!policy.fails_open).then(|| PolicyDenial::new(policy, None, &why, ""))
    }

    /// The denial for a misconfigured binding, unless the policy fails open.
    pub(super) fn for_invalid_binding(
        policy: &CompiledPolicy,
        binding: &PolicyBinding,
        why: &str,
    ) -> Option<PolicyDenial> {
        let why = format!("failed to configure binding: {why}");
        (!policy.fails_open).then(|| PolicyDenial::new(policy, Some(binding), &why, ""))
    }

    pub(super) fn status(&self, request: &AdmissionRequest<'_>, object: Option<&Value>) -> Status {
        denied_status(request, request.name(object), &self.message, &self.reason)
    }
}

/// The error for a request that a policy denies.
pub(super) fn denied_status(request: &AdmissionRequest<'_>, name: &str, message: &str, reason: &str) -> Status {
    let (code, reason) = match reason {
        "Unauthorized" => (401, Reason::Unauthorized),
        "Forbidden" => (403, Reason::Forbidden),
        "RequestEntityTooLarge" => (413, Reason::RequestEntityTooLarge),
        _ => (422, Reason::Invalid),
    };
    let status = Status::forbidden(request.scope.resource.qualified(), name, message);
    status.with_reason(code, reason).with_cause("", message, "")
}
