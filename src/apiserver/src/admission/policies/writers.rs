//! Who may name parameters: whoever reads them anyway. A policy's messages and annotations say what its parameters hold, so its author
//! must be allowed to `get` all objects of the kind, and the author of a binding those that it names.

use k8s_openapi::api::admissionregistration::v1::ParamKind;
use objects::{
    field::{Errors, Path},
    status::{Status, quote},
};
use serde_json::Value;

use super::params;
use crate::{
    access::{authn::user::MASTERS, authz::Attributes},
    admission::{Operation, Review},
    plain::encoded::meta_str,
};

const GROUP: &str = "admissionregistration.k8s.io";
/// Policies, their bindings.
const KINDS: [(&str, &str); 2] = [
    ("validatingadmissionpolicies", "validatingadmissionpolicybindings"),
    ("mutatingadmissionpolicies", "mutatingadmissionpolicybindings"),
];
const ANY: &str = "*";

/// What has to be allowed, where and for which name.
struct Wanted<'a> {
    verb: &'a str,
    kind: Option<ParamKind>,
    namespace: &'a str,
    name: &'a str,
}

/// Checks writes of policies and bindings.
pub(in crate::admission) async fn validate(review: &Review<'_>, object: &Value) -> Result<(), Status> {
    let resource = &review.place.resource;
    let Some((policies, bindings)) =
        KINDS.into_iter().find(|(policies, bindings)| resource.is(GROUP, policies) || resource.is(GROUP, bindings))
    else {
        return Ok(());
    };
    // An expression that changes can tell more than the former one did.
    let is_same = review.old.is_some_and(|old| old.get("spec") == object.get("spec"));
    if is_same || review.operation == Operation::Delete || review.user.in_group(MASTERS) {
        return Ok(());
    }
    let (field, refusal) = match resource.is(GROUP, bindings) {
        true => ("spec.paramRef", of_binding(review, object, policies).await?),
        false => ("spec.paramKind", of_policy(review, object).await),
    };
    let Some(why) = refusal else { return Ok(()) };
    let mut errors = Errors::default();
    errors.forbidden(&Path::root(field), &why);
    Err(Status::invalid(resource.qualified_kind(), meta_str(object, "name"), errors.as_slice()))
}

async fn of_policy(review: &Review<'_>, policy: &Value) -> Option<String> {
    let kind = param_kind(policy)?;
    let (name, version) = (kind.kind.clone().unwrap_or_default(), kind.api_version.clone().unwrap_or_default());
    let wanted = Wanted { verb: "get", kind: Some(kind), namespace: ANY, name: ANY };
    let why = format!(
        "user {} must have \"get\" permission on all objects of the referenced paramKind (kind={name}, apiVersion={version})",
        quote(&review.user.name)
    );
    (!may(review, &wanted).await).then_some(why)
}

async fn of_binding(review: &Review<'_>, binding: &Value, policies: &str) -> Result<Option<String>, Status> {
    let Some(reference) = binding.pointer("/spec/paramRef").filter(|reference| !reference.is_null()) else {
        return Ok(None);
    };
    let policy = binding.pointer("/spec/policyName").and_then(Value::as_str).unwrap_or_default();
    let policy = review.api.hub.kind(&format!("{GROUP}/{policies}"))?.get(policy);
    let policy = policy.map(|entry| entry.decode()).transpose()?;
    let text = |field: &str| reference.get(field).and_then(Value::as_str).unwrap_or_default();
    let (namespace, name) = (text("namespace"), text("name"));
    let verb = if name.is_empty() { "list" } else { "get" };
    let wanted = Wanted { verb, kind: policy.as_ref().and_then(param_kind), namespace, name };
    if may(review, &wanted).await {
        return Ok(None);
    }
    let user = quote(&review.user.name);
    Ok(Some(match wanted.kind {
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

/// What is not known yet may turn out to be anything, and takes the right to all there is.
async fn may(review: &Review<'_>, wanted: &Wanted<'_>) -> bool {
    let resource = wanted.kind.as_ref().and_then(|kind| params::resource(review.api, kind).ok());
    let version = wanted.kind.as_ref().and_then(|kind| kind.api_version.as_deref());
    let (group, version) = version.map_or((ANY, ANY), |version| version.split_once('/').unwrap_or(("", version)));
    let attributes = Attributes {
        verb: wanted.verb,
        group,
        version,
        resource: resource.as_ref().map_or(ANY, |resource| &*resource.kind.plural),
        namespace: wanted.namespace,
        name: wanted.name,
        ..Attributes::of(review.user)
    };
    review.api.authz.allows(&attributes).await
}
