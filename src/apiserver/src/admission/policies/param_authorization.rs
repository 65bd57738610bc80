//! Checks that the author of a policy or binding may read its parameters, because messages and annotations can reveal
//! them. A policy's author needs `get` on all objects of the `paramKind`, and a binding's author on the objects that it
//! references.

use k8s_openapi::api::admissionregistration::v1::ParamKind;
use objects::{
    field::{Errors, Path},
    status::{Status, quote},
};
use serde_json::Value;

use super::params;
use crate::{
    access::{authn::user::MASTERS, authz::Attributes},
    admission::{AdmissionContext, AdmissionOperation},
    support::encoded::meta_str,
};

const GROUP: &str = "admissionregistration.k8s.io";
/// Each policy resource with its binding resource.
const KINDS: [(&str, &str); 2] = [
    ("validatingadmissionpolicies", "validatingadmissionpolicybindings"),
    ("mutatingadmissionpolicies", "mutatingadmissionpolicybindings"),
];
const ANY: &str = "*";

/// The permission that the author needs.
struct RequiredAccess<'a> {
    verb: &'a str,
    kind: Option<ParamKind>,
    namespace: &'a str,
    name: &'a str,
}

/// Checks writes of policies and bindings.
pub(in crate::admission) async fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    let resource = &review.scope.resource;
    let Some((policies, bindings)) =
        KINDS.into_iter().find(|(policies, bindings)| resource.is(GROUP, policies) || resource.is(GROUP, bindings))
    else {
        return Ok(());
    };
    // Check every spec change, because a changed expression can reveal more than before.
    let is_same = review.old.is_some_and(|old| old.get("spec") == object.get("spec"));
    if is_same || review.operation == AdmissionOperation::Delete || review.user.in_group(MASTERS) {
        return Ok(());
    }
    let (field, refusal) = match resource.is(GROUP, bindings) {
        true => ("spec.paramRef", binding_denial(review, object, policies).await?),
        false => ("spec.paramKind", policy_denial(review, object).await),
    };
    let Some(why) = refusal else { return Ok(()) };
    let mut errors = Errors::default();
    errors.forbidden(&Path::root(field), &why);
    Err(Status::invalid(resource.qualified_kind(), meta_str(object, "name"), errors.as_slice()))
}

async fn policy_denial(review: &AdmissionContext<'_>, policy: &Value) -> Option<String> {
    let kind = param_kind(policy)?;
    let (name, version) = (kind.kind.clone().unwrap_or_default(), kind.api_version.clone().unwrap_or_default());
    let required = RequiredAccess { verb: "get", kind: Some(kind), namespace: ANY, name: ANY };
    let why = format!(
        "user {} must have \"get\" permission on all objects of the referenced paramKind (kind={name}, apiVersion={version})",
        quote(&review.user.name)
    );
    (!is_authorized(review, &required).await).then_some(why)
}

async fn binding_denial(
    review: &AdmissionContext<'_>,
    binding: &Value,
    policies: &str,
) -> Result<Option<String>, Status> {
    let Some(reference) = binding.pointer("/spec/paramRef").filter(|reference| !reference.is_null()) else {
        return Ok(None);
    };
    let policy = binding.pointer("/spec/policyName").and_then(Value::as_str).unwrap_or_default();
    let policy = review.api.watch_cache.kind(&format!("{GROUP}/{policies}"))?.get(policy);
    let policy = policy.map(|entry| entry.decode()).transpose()?;
    let text = |field: &str| reference.get(field).and_then(Value::as_str).unwrap_or_default();
    let (namespace, name) = (text("namespace"), text("name"));
    let verb = if name.is_empty() { "list" } else { "get" };
    let required = RequiredAccess { verb, kind: policy.as_ref().and_then(param_kind), namespace, name };
    if is_authorized(review, &required).await {
        return Ok(None);
    }
    let user = quote(&review.user.name);
    Ok(Some(match required.kind {
        Some(_) => format!("user {user} does not have \"{verb}\" permission on the object referenced by paramRef"),
        None => format!(
            "there is no policy with a paramKind to determine minimum required permissions, and user {user} does not have \
             \"{verb}\" permission for all groups, versions and resources"
        ),
    }))
}

fn param_kind(policy: &Value) -> Option<ParamKind> {
    let kind = policy.pointer("/spec/paramKind").filter(|kind| !kind.is_null())?;
    let text = |field: &str| kind.get(field).and_then(Value::as_str).map(str::to_owned);
    Some(ParamKind { api_version: text("apiVersion"), kind: text("kind") })
}

/// An unknown kind could turn out to be anything, so it requires permission on all resources.
async fn is_authorized(review: &AdmissionContext<'_>, required: &RequiredAccess<'_>) -> bool {
    let resource = required.kind.as_ref().and_then(|kind| params::resource(review.api, kind).ok());
    let version = required.kind.as_ref().and_then(|kind| kind.api_version.as_deref());
    let (group, version) = version.map_or((ANY, ANY), |version| version.split_once('/').unwrap_or(("", version)));
    let attributes = Attributes {
        verb: required.verb,
        group,
        version,
        resource: resource.as_ref().map_or(ANY, |resource| &*resource.kind.plural),
        namespace: required.namespace,
        name: required.name,
        ..Attributes::for_user(review.user)
    };
    review.api.authz.allows(&attributes).await
}
