//! Type-checks ValidatingAdmissionPolicies against the kinds that they match, and writes the warnings to their status.
//! Warnings do not prevent evaluation. The leader runs this after each change.

use std::{sync::Arc, time::Duration};

use expressions::Type;
use k8s_openapi::api::admissionregistration::v1::{
    ExpressionWarning, NamedRuleWithOperations, TypeChecking, ValidatingAdmissionPolicy, ValidatingAdmissionPolicySpec,
};
use objects::{
    admission_cel::{ResultType, Scope},
    status::Status,
    strategy::Part,
};
use serde_json::{Value, json};

use crate::{
    admission::{Api, policies::params},
    persistence::registry::{RegistrySnapshot, Resource},
    tasks::writer::LoopbackWriter,
    verbs::rest::update::UpdateMode,
};

const PREFIX: &str = "admissionregistration.k8s.io/validatingadmissionpolicies";
/// Maximum number of kinds that a policy is checked against.
const MAX_CHECKED_KINDS: usize = 10;
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Runs until the server stops.
pub(crate) async fn run(api: Arc<Api>) {
    let mut changes = match api.watch_cache.kind(PREFIX) {
        Ok(cache) => cache.changes(),
        Err(error) => return tracing::error!(%error, "cannot watch admission policies"),
    };
    loop {
        let outcome = sync(&api).await;
        if let Err(error) = &outcome {
            tracing::warn!(%error, "cannot write the status of an admission policy");
        }
        tokio::select! {
            () = api.stop.cancelled() => return,
            () = tokio::time::sleep(RETRY_DELAY), if outcome.is_err() => {}
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

async fn sync(api: &Arc<Api>) -> Result<(), Status> {
    let mut outcome = Ok(());
    for entry in api.watch_cache.kind(PREFIX)?.list("", |entry| !entry.undecryptable).entries {
        // Skip an undecodable policy and continue with the others.
        let Ok(policy) = entry.typed::<ValidatingAdmissionPolicy>() else { continue };
        let is_checked = policy.status.as_ref().is_some_and(|status| {
            status.type_checking.is_some() && status.observed_generation == policy.metadata.generation
        });
        if is_checked || policy.metadata.deletion_timestamp.is_some() {
            continue;
        }
        let warnings = policy.spec.as_ref().map(|spec| warnings(api, spec)).unwrap_or_default();
        let checked = TypeChecking { expression_warnings: Some(warnings).filter(|warnings| !warnings.is_empty()) };
        let checked = serde_json::to_value(checked).map_err(Status::internal)?;
        let status = json!({"typeChecking": checked, "observedGeneration": policy.metadata.generation});
        // A failed write does not block the other policies.
        outcome = outcome.and(write(api, entry.name(), &status).await);
    }
    outcome
}

async fn write(api: &Arc<Api>, name: &str, desired: &Value) -> Result<(), Status> {
    let next = |old: &Value| {
        let mut new = old.clone();
        for (field, value) in desired.as_object().into_iter().flatten() {
            new["status"][field.as_str()] = value.clone();
        }
        new
    };
    let place = ("admissionregistration.k8s.io/v1", "validatingadmissionpolicies", name);
    LoopbackWriter::new(api).try_update(place, Part::Status, UpdateMode::Plain, next).await
}

/// The type errors in a policy's expressions, for the kinds that its rules name.
fn warnings(api: &Api, spec: &ValidatingAdmissionPolicySpec) -> Vec<ExpressionWarning> {
    let table = api.registry.table();
    let rules = spec.match_constraints.as_ref().and_then(|constraints| constraints.resource_rules.as_deref());
    let kinds = kinds(&table, rules.unwrap_or_default());
    let params = spec.param_kind.as_ref().and_then(|kind| params::resource(api, kind).ok());
    let params = params.map(|row| row.schema.expression_type());
    let scopes: Vec<(String, Scope)> = kinds.iter().map(|row| scope(row, spec, params.as_ref())).collect();
    let mut warnings = Vec::new();
    for (index, validation) in spec.validations.iter().flatten().enumerate() {
        let message = validation.message_expression.as_deref().filter(|source| !source.is_empty());
        for (field, source) in [("expression", Some(validation.expression.as_str())), ("messageExpression", message)] {
            let Some(source) = source else { continue };
            let found: Vec<String> =
                scopes.iter().filter_map(|(kind, scope)| type_error(kind, scope, source)).collect();
            if !found.is_empty() {
                let field_ref = format!("spec.validations[{index}].{field}");
                warnings.push(ExpressionWarning { field_ref, warning: found.join("\n") });
            }
        }
    }
    warnings
}

/// The typed CEL scope for a kind, with the name that warnings use.
fn scope(row: &Resource, spec: &ValidatingAdmissionPolicySpec, params: Option<&Type>) -> (String, Scope) {
    let object = row.schema.expression_type();
    let mut scope = Scope::new(spec.param_kind.is_some()).typed(&object, params);
    for variable in spec.variables.iter().flatten() {
        // An invalid variable stays untyped, so that it is not reported at each use.
        drop(scope.variable(&variable.name, &variable.expression));
    }
    (format!("{}, Kind={}", row.api_version, row.kind.kind), scope)
}

fn type_error(kind: &str, scope: &Scope, source: &str) -> Option<String> {
    let why = scope.compile(source, ResultType::Any).err()?;
    let why = why.strip_prefix("compilation failed: ").unwrap_or(&why);
    Some(format!("{kind}: {why}\n"))
}

/// The kinds that the rules name explicitly. Wildcards have no types to check against.
fn kinds(table: &RegistrySnapshot, rules: &[NamedRuleWithOperations]) -> Vec<Arc<Resource>> {
    let lists = |rule: &NamedRuleWithOperations| {
        let list = |list: &Option<Vec<String>>| list.clone().unwrap_or_default();
        (list(&rule.api_groups), list(&rule.api_versions), list(&rule.resources))
    };
    let mut found: Vec<Arc<Resource>> = Vec::new();
    for (groups, versions, resources) in rules.iter().map(lists) {
        if groups.iter().chain(&versions).any(|one| one.contains('*')) {
            continue;
        }
        let is_named = |row: &&Arc<Resource>| {
            let kind = &row.kind;
            let among = |list: &[String], desired: &str| list.iter().any(|one| one == desired);
            among(&groups, &kind.group) && among(&versions, &kind.version) && among(&resources, &kind.plural)
        };
        found.extend(table.rows().iter().filter(is_named).cloned());
    }
    found.sort_by(|a, b| (&a.api_version, &a.kind.kind).cmp(&(&b.api_version, &b.kind.kind)));
    found.dedup_by(|a, b| Arc::ptr_eq(a, b));
    found.truncate(MAX_CHECKED_KINDS);
    found
}
