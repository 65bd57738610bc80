//! RBAC privilege escalation prevention. The rules of a role that is written or bound must be covered by the user's own
//! permissions, unless the user has the `escalate` or `bind` verb. An aggregated role requires all permissions, because
//! any role that is labelled later becomes part of it.

use k8s_openapi::api::rbac::v1::{PolicyRule, RoleRef};
use objects::status::{Qualified, Status, quote};
use serde_json::Value;

use super::{AdmissionContext, AdmissionOperation};
use crate::{
    access::{
        authn::user::MASTERS,
        authz::{
            Attributes,
            rbac::{describe, missing},
        },
    },
    support::encoded::meta_str,
};

const GROUP: &str = "rbac.authorization.k8s.io";
/// Limits the permissions that are compared one by one, because the comparison blocks other requests.
const MAX_COMBINATIONS: usize = 100_000;
/// Metadata that the garbage collector changes without holding the role's permissions, and metadata that changes on
/// every write.
const GC_METADATA_FIELDS: [&str; 5] = ["ownerReferences", "finalizers", "managedFields", "resourceVersion", "selfLink"];

/// Checks writes of roles and bindings.
pub(super) async fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    let of_role = review.is(GROUP, "roles") || review.is(GROUP, "clusterroles");
    let of_binding = review.is(GROUP, "rolebindings") || review.is(GROUP, "clusterrolebindings");
    if !of_role && !of_binding || review.operation == AdmissionOperation::Delete || review.user.in_group(MASTERS) {
        return Ok(());
    }
    // Any other change needs the check, because even a label can aggregate a role into another.
    if review.old.is_some_and(|old| without_gc_fields(old) == without_gc_fields(object)) {
        return Ok(());
    }
    if of_role { role(review, object).await } else { binding(review, object).await }
}

/// The object without the fields that the garbage collector changes.
fn without_gc_fields(object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        GC_METADATA_FIELDS.iter().for_each(|field| drop(metadata.remove(*field)));
    }
    object
}

async fn role(review: &AdmissionContext<'_>, role: &Value) -> Result<(), Status> {
    if has_bypass_verb(review, "escalate", &review.scope.resource.kind.plural, review.scope.name).await {
        return Ok(());
    }
    let rules: Vec<PolicyRule> = match role.get("rules") {
        Some(rules) => objects::decode::decode_ref(rules).map_err(Status::internal)?,
        None => Vec::new(),
    };
    check_covered(review, role, &rules)?;
    // Removing the aggregation rule would make the aggregated permissions permanent.
    if is_aggregated(role) || review.old.is_some_and(is_aggregated) {
        let why = "must have cluster-admin privileges to use an aggregationRule";
        return check_covered(review, role, &everything()).map_err(|_| review.forbid(meta_str(role, "name"), why));
    }
    Ok(())
}

fn is_aggregated(role: &Value) -> bool {
    let selectors = role.pointer("/aggregationRule/clusterRoleSelectors").and_then(Value::as_array);
    selectors.is_some_and(|selectors| !selectors.is_empty())
}

fn everything() -> [PolicyRule; 2] {
    let all = || vec!["*".to_owned()];
    [
        PolicyRule { verbs: all(), api_groups: Some(all()), resources: Some(all()), ..PolicyRule::default() },
        PolicyRule { verbs: all(), non_resource_urls: Some(all()), ..PolicyRule::default() },
    ]
}

async fn binding(review: &AdmissionContext<'_>, binding: &Value) -> Result<(), Status> {
    let role = binding.get("roleRef").cloned().unwrap_or_default();
    let role: RoleRef = objects::decode::decode(role).map_err(Status::internal)?;
    let plural = if role.kind == "ClusterRole" { "clusterroles" } else { "roles" };
    if has_bypass_verb(review, "bind", plural, &role.name).await {
        return Ok(());
    }
    let rules = review.api.authz.rbac.role_rules(review.scope.namespace, &role)?;
    let rules = rules.ok_or_else(|| Status::not_found(Qualified::new(GROUP, plural), &role.name))?;
    check_covered(review, binding, &rules)
}

/// Whether the user has the verb that bypasses the check, for this role in this namespace.
async fn has_bypass_verb(review: &AdmissionContext<'_>, verb: &str, plural: &str, role: &str) -> bool {
    let attributes = Attributes {
        verb,
        group: GROUP,
        resource: plural,
        namespace: review.scope.namespace,
        name: role,
        ..Attributes::for_user(review.user)
    };
    review.api.authz.allows(&attributes).await
}

fn combinations(rule: &PolicyRule) -> usize {
    let lists = [&rule.api_groups, &rule.resources, &rule.resource_names];
    let lengths = lists.iter().map(|list| list.as_ref().map_or(1, |list| list.len().max(1)));
    lengths.fold(rule.verbs.len(), usize::saturating_mul)
}

/// Rejects rules that grant more than the user's own permissions, with upstream's message.
fn check_covered(review: &AdmissionContext<'_>, object: &Value, rules: &[PolicyRule]) -> Result<(), Status> {
    let user = review.user;
    if rules.iter().map(combinations).fold(0, usize::saturating_add) > MAX_COMBINATIONS {
        let why = format!(
            "its rules have more than {MAX_COMBINATIONS} combinations of group, resource, name and verb: use \"*\""
        );
        return Err(review.forbid(meta_str(object, "name"), &why));
    }
    let own = review.api.authz.rbac.rules(user, review.scope.namespace)?;
    let mut missing: Vec<String> =
        rules.iter().flat_map(|rule| missing(&own, rule)).map(|rule| describe(&rule)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    missing.sort();
    missing.dedup();
    let groups: Vec<String> = user.groups.iter().map(|group| quote(group)).collect();
    let why = format!(
        "user {} (groups=[{}]) is attempting to grant RBAC permissions not currently held:\n{}",
        quote(&user.name),
        groups.join(" "),
        missing.join("\n")
    );
    Err(review.forbid(meta_str(object, "name"), &why))
}
