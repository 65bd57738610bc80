//! SubjectAccessReview, SelfSubjectAccessReview and LocalSubjectAccessReview.

use k8s_openapi::api::authorization::v1::{NonResourceAttributes, ResourceAttributes};
use objects::{
    field::{BadValue, Errors, Path},
    names,
    status::{Qualified, Status},
    validation::{check, labels},
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

use crate::{
    access::{
        authn::User,
        authz::{Attributes, Decision, selectors::Selectors},
    },
    verbs::request_context::RequestContext,
};

/// The spec fields of all three review kinds.
#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct ReviewSpec {
    user: String,
    uid: String,
    groups: Option<Vec<String>>,
    extra: Option<BTreeMap<String, Vec<String>>>,
    resource_attributes: Option<ResourceAttributes>,
    non_resource_attributes: Option<NonResourceAttributes>,
}

/// The user that a review is about.
enum ReviewSubject<'a> {
    Own,
    /// The user in the spec. A namespace restricts the review to that namespace.
    Any(&'a str),
}

fn read(review: &Value, subject: &ReviewSubject<'_>) -> Result<ReviewSpec, Status> {
    let spec: ReviewSpec = serde_json::from_value(review.get("spec").cloned().unwrap_or_default())
        .map_err(|error| Status::bad_request(format!("cannot parse the review: {error}")))?;
    let mut errors = validate_spec(&spec, subject);
    if let Some(requested) = &spec.resource_attributes {
        selectors(&mut errors, &Path::root("spec.resourceAttributes"), requested);
    }
    let is_local = matches!(subject, ReviewSubject::Any(namespace) if !namespace.is_empty());
    if !is_bare(&review["metadata"], is_local) {
        let why = if is_local { "must be empty except for namespace" } else { "must be empty" };
        errors.invalid(&Path::root("metadata"), BadValue::json(&review["metadata"]), why);
    }
    if errors.is_empty() {
        return Ok(spec);
    }
    let kind = review.get("kind").and_then(Value::as_str).unwrap_or_default();
    Err(Status::invalid(Qualified::new("authorization.k8s.io", kind), "", errors.as_slice()))
}

/// Whether the metadata is empty, as it must be for a review.
fn is_bare(metadata: &Value, is_local: bool) -> bool {
    let says = |(field, value): (&String, &Value)| {
        let is_nothing = match value {
            Value::Null => true,
            Value::String(text) => text.is_empty(),
            Value::Array(list) => list.is_empty(),
            Value::Object(map) => map.is_empty(),
            Value::Number(number) => number.as_i64() == Some(0),
            Value::Bool(_) => false,
        };
        !is_nothing && field != "managedFields" && !(is_local && field == "namespace")
    };
    !metadata.as_object().into_iter().flatten().any(says)
}

/// Validates the selectors. Unknown operators are allowed, because they may come from a newer version.
fn selectors(errors: &mut Errors, path: &Path<'_>, requested: &ResourceAttributes) {
    if let Some(selector) = &requested.field_selector {
        let (at, all) = (path.child("fieldSelector"), selector.requirements.as_deref().unwrap_or_default());
        one_form(errors, &at, selector.raw_selector.as_deref(), all.len());
        let at = at.child("requirements");
        for (n, one) in all.iter().enumerate() {
            let at = at.index(n);
            if one.key.is_empty() {
                errors.required(&at.child("key"), "must be specified");
            }
            operands(errors, &at, &one.operator, one.values.as_ref().map_or(0, Vec::len));
        }
    }
    if let Some(selector) = &requested.label_selector {
        let (at, all) = (path.child("labelSelector"), selector.requirements.as_deref().unwrap_or_default());
        one_form(errors, &at, selector.raw_selector.as_deref(), all.len());
        let at = at.child("requirements");
        for (n, one) in all.iter().enumerate() {
            let at = at.index(n);
            operands(errors, &at, &one.operator, one.values.as_ref().map_or(0, Vec::len));
            labels::name(errors, &at.child("key"), &one.key);
            let at = at.child("values");
            for (n, value) in one.values.iter().flatten().enumerate() {
                check(errors, &at.index(n), value, names::label_value(value));
            }
        }
    }
}

fn one_form(errors: &mut Errors, path: &Path<'_>, raw: Option<&str>, requirements: usize) {
    let raw = raw.unwrap_or_default();
    if !raw.is_empty() && requirements > 0 {
        errors.invalid(&path.child("rawSelector"), raw, "may not specified at the same time as requirements");
    }
    if raw.is_empty() && requirements == 0 {
        let why = format!("when {path} is specified, requirements or rawSelector is required");
        errors.required(&path.child("requirements"), &why);
    }
}

fn operands(errors: &mut Errors, path: &Path<'_>, operator: &str, count: usize) {
    let path = path.child("values");
    match operator {
        "In" | "NotIn" if count == 0 => {
            errors.required(&path, "must be specified when `operator` is 'In' or 'NotIn'");
        }
        "Exists" | "DoesNotExist" if count > 0 => {
            errors.forbidden(&path, "may not be specified when `operator` is 'Exists' or 'DoesNotExist'");
        }
        _ => {}
    }
}

fn validate_spec(spec: &ReviewSpec, subject: &ReviewSubject<'_>) -> Errors {
    let mut errors = Errors::default();
    let (resource, path) = (Path::root("spec.resourceAttributes"), Path::root("spec.nonResourceAttributes"));
    match (&spec.resource_attributes, &spec.non_resource_attributes) {
        (Some(_), Some(both)) => {
            errors.invalid(&path, BadValue::json(both), "cannot be specified in combination with resourceAttributes");
        }
        (None, None) => {
            let detail = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            errors.invalid(&resource, "", detail);
        }
        _ => {}
    }
    let ReviewSubject::Any(namespace) = subject else { return errors };
    if spec.user.is_empty() && spec.groups.as_ref().is_none_or(Vec::is_empty) {
        errors.invalid(&Path::root("spec.user"), "", "at least one of user or group must be specified");
    }
    if namespace.is_empty() {
        return errors;
    }
    if let Some(requested) = &spec.resource_attributes {
        let requested_namespace = requested.namespace.as_deref().unwrap_or_default();
        if requested_namespace != *namespace {
            errors.invalid(&resource.child("namespace"), requested_namespace, "must match metadata.namespace");
        }
    }
    if let Some(requested) = &spec.non_resource_attributes {
        errors.invalid(&path, BadValue::json(requested), "disallowed on this kind of request");
    }
    errors
}

/// Handles a SelfSubjectAccessReview.
pub(super) async fn self_review(call: &RequestContext, mut review: Value) -> Result<Value, Status> {
    let spec = read(&review, &ReviewSubject::Own)?;
    review["status"] = decide(call, &call.user, &spec, "").await;
    Ok(review)
}

/// Handles a SubjectAccessReview, or a LocalSubjectAccessReview if `namespace` is set.
pub(super) async fn subject_review(call: &RequestContext, mut review: Value, namespace: &str) -> Result<Value, Status> {
    let spec = read(&review, &ReviewSubject::Any(namespace))?;
    let user = User {
        name: spec.user.clone(),
        uid: spec.uid.clone(),
        groups: spec.groups.clone().unwrap_or_default(),
        extra: spec.extra.clone().unwrap_or_default(),
    };
    if !namespace.is_empty() {
        review["metadata"] = json!({ "namespace": namespace });
    }
    review["status"] = decide(call, &user, &spec, namespace).await;
    Ok(review)
}

async fn decide(call: &RequestContext, user: &User, spec: &ReviewSpec, namespace: &str) -> Value {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let decision = if let Some(requested) = &spec.resource_attributes {
        let (verb, group) = (text(&requested.verb), text(&requested.group));
        let version = text(&requested.version);
        let (resource, subresource) = (text(&requested.resource), text(&requested.subresource));
        let requested_namespace = text(&requested.namespace);
        let name = text(&requested.name);
        let selectors = Selectors::from_review(requested);
        let requested = Attributes {
            user,
            verb: &verb,
            group: &group,
            version: &version,
            resource: &resource,
            subresource: &subresource,
            namespace: if requested_namespace.is_empty() { namespace } else { &requested_namespace },
            name: &name,
            selected_node: selectors.exact("spec.nodeName").unwrap_or_default(),
            selectors: Some(&selectors),
            path: None,
        };
        call.api.authz.authorize(&requested).await
    } else {
        let requested = spec.non_resource_attributes.clone().unwrap_or_default();
        let (verb, path) = (text(&requested.verb), text(&requested.path));
        let requested = Attributes { verb: &verb, path: Some(&path), ..Attributes::for_user(user) };
        call.api.authz.authorize(&requested).await
    };
    let mut status = json!({ "allowed": matches!(decision, Decision::Allow(_)) });
    if matches!(decision, Decision::Deny(_)) {
        status["denied"] = true.into();
    }
    let (Decision::Allow(reason) | Decision::Deny(reason) | Decision::NoOpinion(reason)) = decision;
    if !reason.is_empty() {
        status["reason"] = reason.into();
    }
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_attributes_subject_and_namespace() {
        let pods = json!({"resource": "pods", "verb": "list", "namespace": "bar"});
        let told = |spec: Value, subject| {
            let review = json!({"kind": "LocalSubjectAccessReview", "spec": spec});
            read(&review, &subject).err().map(|refused| (refused.code(), refused.message().to_owned()))
        };
        assert_eq!(told(json!({"resourceAttributes": pods}), ReviewSubject::Own), None);
        let (code, message) = told(json!({"resourceAttributes": pods}), ReviewSubject::Any("")).unwrap();
        assert_eq!((code, message.contains("at least one of user or group must be specified")), (422, true));
        let dave = json!({"user": "dave", "resourceAttributes": pods});
        assert_eq!(told(dave.clone(), ReviewSubject::Any("bar")), None);
        let (code, message) = told(dave, ReviewSubject::Any("foo")).unwrap();
        assert_eq!((code, message.contains("Invalid value: \"bar\": must match metadata.namespace")), (422, true));
        let path = json!({"user": "dave", "nonResourceAttributes": {"path": "/", "verb": "get"}});
        assert_eq!(told(path.clone(), ReviewSubject::Any("")), None);
        assert!(told(path, ReviewSubject::Any("foo")).unwrap().1.contains("disallowed on this kind of request"));
    }

    #[test]
    fn validates_metadata_and_selectors() {
        let told = |metadata: Value, selector: Value| {
            let pods = json!({"resource": "pods", "verb": "list", "fieldSelector": selector});
            let review = json!({"metadata": metadata, "spec": {"resourceAttributes": pods}});
            read(&review, &ReviewSubject::Own).err().map(|refused| refused.message().to_owned()).unwrap_or_default()
        };
        let one = json!({"requirements": [{"key": "spec.nodeName", "operator": "In", "values": ["n"]}]});
        assert_eq!(told(json!({"creationTimestamp": null, "generation": 0, "managedFields": [{}]}), one.clone()), "");
        assert!(
            told(json!({"name": "x"}), one.clone())
                .contains("metadata: Invalid value: {\"name\":\"x\"}: must be empty")
        );
        let mut both = one;
        both["rawSelector"] = json!("spec.nodeName=n");
        assert!(told(json!({}), both).contains("fieldSelector.rawSelector: Invalid value"));
        assert!(told(json!({}), json!({})).contains(
            "fieldSelector.requirements: Required value: when spec.resourceAttributes.fieldSelector is specified, requirements"
        ));
        let without = json!({"requirements": [{"key": "a", "operator": "In"}]});
        assert!(told(json!({}), without).contains("requirements[0].values: Required value: must be specified when"));
        let later = json!({"requirements": [{"key": "a", "operator": "Near"}]});
        assert_eq!(told(json!({}), later), "");
    }
}
