//! Nobody gives away what they do not have: a role's rules, and the rules of a role being bound, must be covered by
//! the writer's own, unless the writer may `escalate` or `bind`. A role that is the sum of others takes all there is: whatever
//! is labelled later becomes part of it.

use k8s_openapi::api::rbac::v1::{PolicyRule, RoleRef};
use objects::status::{Qualified, Status, quote};
use serde_json::Value;

use super::{Operation, Review};
use crate::{
    access::{
        authn::user::MASTERS,
        authz::{
            Attributes,
            rbac::{describe, missing},
        },
    },
    plain::encoded::meta_str,
};

const GROUP: &str = "rbac.authorization.k8s.io";
/// What is compared one by one, while other requests wait.
const MOST: usize = 100_000;
/// Metadata that the garbage collector changes, on behalf of nobody who has the role's rights; and what follows each write.
const COLLECTORS: [&str; 5] = ["ownerReferences", "finalizers", "managedFields", "resourceVersion", "selfLink"];

/// Checks writes of roles and bindings.
pub(super) async fn validate(review: &Review<'_>, object: &Value) -> Result<(), Status> {
    let of_role = review.is(GROUP, "roles") || review.is(GROUP, "clusterroles");
    let of_binding = review.is(GROUP, "rolebindings") || review.is(GROUP, "clusterrolebindings");
    if !of_role && !of_binding || review.operation == Operation::Delete || review.user.in_group(MASTERS) {
        return Ok(());
    }
    // Anything else counts: a label can make a role part of another.
    if review.old.is_some_and(|old| lasting(old) == lasting(object)) {
        return Ok(());
    }
    if of_role { role(review, object).await } else { binding(review, object).await }
}

/// An object without what the garbage collector changes.
fn lasting(object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        COLLECTORS.iter().for_each(|field| drop(metadata.remove(*field)));
    }
    object
}

async fn role(review: &Review<'_>, role: &Value) -> Result<(), Status> {
    if may(review, "escalate", &review.place.resource.kind.plural, review.place.name).await {
        return Ok(());
    }
    let rules: Vec<PolicyRule> = match role.get("rules") {
        Some(rules) => objects::decode::decode_ref(rules).map_err(Status::internal)?,
        None => Vec::new(),
    };
    covered(review, role, &rules)?;
    // To take the sum away is to keep for good what it has gathered.
    if is_sum(role) || review.old.is_some_and(is_sum) {
        let why = "must have cluster-admin privileges to use an aggregationRule";
        return covered(review, role, &everything()).map_err(|_| review.forbid(meta_str(role, "name"), why));
    }
    Ok(())
}

fn is_sum(role: &Value) -> bool {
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

async fn binding(review: &Review<'_>, binding: &Value) -> Result<(), Status> {
    let role = binding.get("roleRef").cloned().unwrap_or_default();
    let role: RoleRef = objects::decode::decode(role).map_err(Status::internal)?;
    let plural = if role.kind == "ClusterRole" { "clusterroles" } else { "roles" };
    if may(review, "bind", plural, &role.name).await {
        return Ok(());
    }
    let rules = review.api.authz.rbac.role_rules(review.place.namespace, &role)?;
    let rules = rules.ok_or_else(|| Status::not_found(Qualified::new(GROUP, plural), &role.name))?;
    covered(review, binding, &rules)
}

/// Whether the writer is free of the check, for this role and where the write is.
async fn may(review: &Review<'_>, verb: &str, plural: &str, role: &str) -> bool {
    let wanted = Attributes {
        verb,
        group: GROUP,
        resource: plural,
        namespace: review.place.namespace,
        name: role,
        ..Attributes::of(review.user)
    };
    review.api.authz.allows(&wanted).await
}

fn combinations(rule: &PolicyRule) -> usize {
    let lists = [&rule.api_groups, &rule.resources, &rule.resource_names];
    let lengths = lists.iter().map(|list| list.as_ref().map_or(1, |list| list.len().max(1)));
    lengths.fold(rule.verbs.len(), usize::saturating_mul)
}

/// Refuses, in upstream's words, rules that allow more than the writer's own.
fn covered(review: &Review<'_>, object: &Value, rules: &[PolicyRule]) -> Result<(), Status> {
    let user = review.user;
    if rules.iter().map(combinations).fold(0, usize::saturating_add) > MOST {
        let why = format!("its rules have more than {MOST} combinations of group, resource, name and verb: use \"*\"");
        return Err(review.forbid(meta_str(object, "name"), &why));
    }
    let own = review.api.authz.rbac.rules(user, review.place.namespace)?;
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
