//! May somebody do something: the access reviews.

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
    verbs::call::Call,
};

/// The specs of all access reviews together.
#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    user: String,
    uid: String,
    groups: Option<Vec<String>>,
    extra: Option<BTreeMap<String, Vec<String>>>,
    resource_attributes: Option<ResourceAttributes>,
    non_resource_attributes: Option<NonResourceAttributes>,
}

/// Whose rights a review asks for.
enum Whose<'a> {
    Own,
    /// Somebody's, with a namespace only what he may do there.
    Any(&'a str),
}

fn read(review: &Value, whose: &Whose<'_>) -> Result<Spec, Status> {
    let spec: Spec = serde_json::from_value(review.get("spec").cloned().unwrap_or_default())
        .map_err(|error| Status::bad_request(format!("cannot read the review: {error}")))?;
    let mut errors = faults(&spec, whose);
    if let Some(wanted) = &spec.resource_attributes {
        selectors(&mut errors, &Path::root("spec.resourceAttributes"), wanted);
    }
    let is_local = matches!(whose, Whose::Any(namespace) if !namespace.is_empty());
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

/// A review is no object that is called anything.
fn is_bare(metadata: &Value, is_local: bool) -> bool {
    let says = |(field, value): (&String, &Value)| {
        let is_nothing = match value {
            Value::Null => true,
            Value::String(text) => text.is_empty(),
            Value::Array(list) => list.is_empty(),
            Value::Object(map) => map.is_empty(),
            Value::Bool(_) | Value::Number(_) => false,
        };
        !is_nothing && field != "managedFields" && !(is_local && field == "namespace")
    };
    !metadata.as_object().into_iter().flatten().any(says)
}

/// Checks which objects are asked about. Operators that nobody knows may be those of a later version.
fn selectors(errors: &mut Errors, path: &Path<'_>, wanted: &ResourceAttributes) {
    if let Some(selector) = &wanted.field_selector {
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
    if let Some(selector) = &wanted.label_selector {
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

fn faults(spec: &Spec, whose: &Whose<'_>) -> Errors {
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
    let Whose::Any(namespace) = whose else { return errors };
    if spec.user.is_empty() && spec.groups.as_ref().is_none_or(Vec::is_empty) {
        errors.invalid(&Path::root("spec.user"), "", "at least one of user or group must be specified");
    }
    if namespace.is_empty() {
        return errors;
    }
    if let Some(wanted) = &spec.resource_attributes {
        let asked = wanted.namespace.as_deref().unwrap_or_default();
        if asked != *namespace {
            errors.invalid(&resource.child("namespace"), asked, "must match metadata.namespace");
        }
    }
    if let Some(wanted) = &spec.non_resource_attributes {
        errors.invalid(&path, BadValue::json(wanted), "disallowed on this kind of request");
    }
    errors
}

/// SelfSubjectAccessReview.
pub(super) async fn own(call: &Call, mut review: Value) -> Result<Value, Status> {
    let spec = read(&review, &Whose::Own)?;
    review["status"] = decide(call, &call.user, &spec, "").await;
    Ok(review)
}

/// SubjectAccessReview, or with a namespace LocalSubjectAccessReview.
pub(super) async fn any(call: &Call, mut review: Value, namespace: &str) -> Result<Value, Status> {
    let spec = read(&review, &Whose::Any(namespace))?;
    let user = User {
        name: spec.user.clone(),
        uid: spec.uid.clone(),
        groups: spec.groups.clone().unwrap_or_default(),
        extra: spec.extra.clone().unwrap_or_default(),
    };
    review["status"] = decide(call, &user, &spec, namespace).await;
    Ok(review)
}

async fn decide(call: &Call, user: &User, spec: &Spec, namespace: &str) -> Value {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let decision = if let Some(wanted) = &spec.resource_attributes {
        let (verb, group) = (text(&wanted.verb), text(&wanted.group));
        let version = text(&wanted.version);
        let (resource, subresource) = (text(&wanted.resource), text(&wanted.subresource));
        let asked = text(&wanted.namespace);
        let name = text(&wanted.name);
        let selectors = Selectors::of_review(wanted);
        let wanted = Attributes {
            user,
            verb: &verb,
            group: &group,
            version: &version,
            resource: &resource,
            subresource: &subresource,
            namespace: if asked.is_empty() { namespace } else { &asked },
            name: &name,
            selected_node: selectors.exact("spec.nodeName").unwrap_or_default(),
            selectors: Some(&selectors),
            path: "",
        };
        call.api.authz.authorize(&wanted).await
    } else {
        let wanted = spec.non_resource_attributes.clone().unwrap_or_default();
        let (verb, path) = (text(&wanted.verb), text(&wanted.path));
        let path = if path.is_empty() { "/".to_owned() } else { path };
        let wanted = Attributes { verb: &verb, path: &path, ..Attributes::of(user) };
        call.api.authz.authorize(&wanted).await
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
    fn a_review_asks_for_one_thing_of_somebody_and_a_local_one_in_its_namespace() {
        let pods = json!({"resource": "pods", "verb": "list", "namespace": "bar"});
        let told = |spec: Value, whose| {
            let review = json!({"kind": "LocalSubjectAccessReview", "spec": spec});
            read(&review, &whose).err().map(|refused| (refused.code(), refused.message().to_owned()))
        };
        assert_eq!(told(json!({"resourceAttributes": pods}), Whose::Own), None);
        let (code, message) = told(json!({"resourceAttributes": pods}), Whose::Any("")).unwrap();
        assert_eq!((code, message.contains("at least one of user or group must be specified")), (422, true));
        let dave = json!({"user": "dave", "resourceAttributes": pods});
        assert_eq!(told(dave.clone(), Whose::Any("bar")), None);
        let (code, message) = told(dave, Whose::Any("foo")).unwrap();
        assert_eq!((code, message.contains("Invalid value: \"bar\": must match metadata.namespace")), (422, true));
        let path = json!({"user": "dave", "nonResourceAttributes": {"path": "/", "verb": "get"}});
        assert_eq!(told(path.clone(), Whose::Any("")), None);
        assert!(told(path, Whose::Any("foo")).unwrap().1.contains("disallowed on this kind of request"));
    }

    #[test]
    fn a_review_has_no_name_and_selects_in_one_way() {
        let told = |metadata: Value, selector: Value| {
            let pods = json!({"resource": "pods", "verb": "list", "fieldSelector": selector});
            let review = json!({"metadata": metadata, "spec": {"resourceAttributes": pods}});
            read(&review, &Whose::Own).err().map(|refused| refused.message().to_owned()).unwrap_or_default()
        };
        let one = json!({"requirements": [{"key": "spec.nodeName", "operator": "In", "values": ["n"]}]});
        assert_eq!(told(json!({"creationTimestamp": null, "managedFields": [{}]}), one.clone()), "");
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
