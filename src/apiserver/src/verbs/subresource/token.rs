//! `serviceaccounts/token`: a bound token, made on request.

use std::time::Duration;

use http::Response;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequestSpec};
use objects::{
    field::{Errors, Path},
    status::{Qualified, Status},
    strategy::deletion::rfc3339,
};
use serde_json::{Value, json};

use crate::{
    access::authn::service_account::{Bound, ObjectRef},
    admission::{node_restriction, webhooks},
    plain::{
        body::Body,
        encoded::{self, meta_str},
        keys,
    },
    state::{
        place::{Place, WriteOptions},
        store,
    },
    verbs::{call::Call, respond, rest::body},
};

const MINIMUM: i64 = 600;
const DEFAULT: i64 = 3600;
/// What a pod's volume asks for unless its author says otherwise. Clients that read such a token once and never again are let
/// in for a year; it ends with the pod at the latest.
const OF_VOLUMES: i64 = 3607;
const EXTENDED: Duration = Duration::from_secs(365 * 24 * 3600);
const REQUEST: Qualified<'static> = Qualified { group: "authentication.k8s.io", name: "TokenRequest" };

/// Answers the POST of a TokenRequest.
pub(super) async fn create(call: &mut Call, place: &Place<'_>) -> Result<Response<Body>, Status> {
    let mut request = body::optional_value(call, "TokenRequest").await?.unwrap_or_else(|| json!({}));
    let dry_run = WriteOptions::of(call)?.dry_run;
    webhooks::posted(call.asker(), place, dry_run, &mut request).await?;
    let spec: TokenRequestSpec = match request.get("spec").cloned() {
        Some(spec) => objects::decode::decode(spec)
            .map_err(|error| Status::bad_request(format!("cannot read the TokenRequest: {error}")))?,
        None => TokenRequestSpec::default(),
    };
    let config = &call.api.config.service_accounts;
    let asked = spec.expiration_seconds.unwrap_or(DEFAULT);
    let lifetime = check_lifetime(asked, config.max_expiration, &mut call.warnings)?;
    let kv = store::read(&call.api, &place.store_key()).await?.ok_or_else(|| place.not_found())?;
    let account = encoded::decode(&kv.value, kv.mod_revision)?;
    let uid = meta_str(&account, "uid");
    check_account(&request, place.namespace, place.name, uid)?;
    let mut bound = Bound {
        namespace: place.namespace.to_owned(),
        serviceaccount: ObjectRef { name: place.name.to_owned(), uid: uid.to_owned() },
        pod: None,
        secret: None,
        node: None,
        warnafter: None,
    };
    let pod = match &spec.bound_object_ref {
        Some(reference) => bind(call, place, reference, &mut bound).await?,
        None => None,
    };
    node_restriction::token(&call.api, &call.user, place, &spec, pod.as_ref()).await?;
    let mut audiences = spec.audiences.clone().unwrap_or_default();
    if audiences.is_empty() {
        audiences.extend(config.audiences.first().cloned());
    }
    let is_own = audiences.iter().all(|audience| config.audiences.contains(audience));
    let extended = pod.is_some() && is_own && spec.expiration_seconds == Some(OF_VOLUMES);
    let good_for = if extended { EXTENDED.min(config.max_expiration).max(lifetime) } else { lifetime };
    let tokens = &call.api.authn.service_accounts;
    // Whoever keeps the token fresh does so by what it asked for.
    let (token, expires) = tokens.issue(bound, audiences.clone(), lifetime, good_for).map_err(Status::internal)?;
    let expires = jiff::Timestamp::from_second(expires).map(rfc3339).unwrap_or_default();
    request["apiVersion"] = "authentication.k8s.io/v1".into();
    request["kind"] = "TokenRequest".into();
    let now = rfc3339(jiff::Timestamp::now());
    request["metadata"] =
        json!({"name": place.name, "namespace": place.namespace, "uid": uid, "creationTimestamp": now});
    request["spec"]["audiences"] = json!(audiences);
    request["spec"]["expirationSeconds"] = lifetime.as_secs().into();
    request["status"] = json!({"token": token, "expirationTimestamp": expires});
    respond::value(call, 201, &request)
}

/// What a request says of the account has to be so.
fn check_account(request: &Value, namespace: &str, name: &str, uid: &str) -> Result<(), Status> {
    let differs =
        |field: &str, own: &str| Some(meta_str(request, field)).filter(|said| !said.is_empty() && *said != own);
    if differs("namespace", namespace).is_some() {
        let why = "the namespace of the provided object does not match the namespace sent on the request";
        return Err(Status::bad_request(why));
    }
    if let Some(said) = differs("name", name) {
        let mut errors = Errors::default();
        let path = Path::root("metadata");
        errors.invalid(&path.child("name"), said, "must match the service account name if specified");
        return Err(Status::invalid(REQUEST, name, errors.as_slice()));
    }
    differs("uid", uid).map_or(Ok(()), |said| {
        let why =
            format!("the UID in the token request ({said}) does not match the UID of the service account ({uid})");
        Err(Status::conflict(REQUEST, name, &why))
    })
}

fn check_lifetime(seconds: i64, longest: Duration, warnings: &mut Vec<String>) -> Result<Duration, Status> {
    let path = Path::root("spec.expirationSeconds");
    let mut errors = Errors::default();
    if seconds < MINIMUM {
        errors.invalid(&path, seconds, "may not specify a duration less than 10 minutes");
    } else if seconds > 1 << 32 {
        errors.invalid(&path, seconds, "may not specify a duration larger than 2^32 seconds");
    }
    if !errors.is_empty() {
        return Err(Status::invalid(REQUEST, "", errors.as_slice()));
    }
    let asked = Duration::from_secs(seconds.unsigned_abs());
    if asked > longest {
        warnings.push(format!("requested expiration of {seconds} seconds shortened to {} seconds", longest.as_secs()));
    }
    Ok(asked.min(longest))
}

/// Checks the object the token is to be bound to, and notes it. Returns it if it is a pod.
async fn bind(
    call: &Call,
    place: &Place<'_>,
    reference: &BoundObjectReference,
    bound: &mut Bound,
) -> Result<Option<Value>, Status> {
    let name = reference.name.clone().unwrap_or_default();
    let kind = reference.kind.as_deref().unwrap_or_default();
    let (prefix, namespace) = match kind {
        "Pod" => ("pods", place.namespace),
        "Secret" => ("secrets", place.namespace),
        "Node" => ("nodes", ""),
        other => {
            let mut errors = Errors::default();
            errors.invalid(&Path::root("spec.boundObjectRef"), other, "cannot bind token to this kind of object");
            return Err(Status::invalid(REQUEST, "", errors.as_slice()));
        }
    };
    let kv = store::read(&call.api, &keys::object(prefix, namespace, &name)).await?;
    let kv = kv.ok_or_else(|| Status::not_found(Qualified::new("", prefix), &name))?;
    let object = encoded::decode(&kv.value, kv.mod_revision)?;
    let uid = meta_str(&object, "uid").to_owned();
    if let Some(wanted) = reference.uid.as_ref().filter(|wanted| !wanted.is_empty() && **wanted != uid) {
        let why = format!(
            "the UID in the bound object reference ({wanted}) does not match the UID in record. The object might have been deleted and then recreated"
        );
        return Err(Status::conflict(Qualified::new("", prefix), &name, &why));
    }
    let reference = Some(ObjectRef { name, uid });
    match kind {
        "Pod" => {
            let account = object.pointer("/spec/serviceAccountName").and_then(Value::as_str).unwrap_or_default();
            if account != place.name {
                return Err(Status::bad_request(format!(
                    "cannot bind token for serviceaccount \"{}\" to pod running with different serviceaccount name.",
                    place.name
                )));
            }
            bound.node = node_of(call, &object).await?;
            bound.pod = reference;
        }
        "Secret" => bound.secret = reference,
        _ => bound.node = reference,
    }
    Ok(Some(object).filter(|_| kind == "Pod"))
}

async fn node_of(call: &Call, pod: &Value) -> Result<Option<ObjectRef>, Status> {
    let Some(name) = pod.pointer("/spec/nodeName").and_then(Value::as_str).filter(|name| !name.is_empty()) else {
        return Ok(None);
    };
    let kv = store::read(&call.api, &keys::object("nodes", "", name)).await?;
    let uid = match kv {
        Some(kv) => meta_str(&encoded::decode(&kv.value, kv.mod_revision)?, "uid").to_owned(),
        None => String::new(),
    };
    Ok(Some(ObjectRef { name: name.to_owned(), uid }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_for_another_account_is_refused() {
        let code = |metadata: Value| {
            check_account(&json!({ "metadata": metadata }), "lab", "robot", "1-2").map_err(|status| status.code())
        };
        assert_eq!(code(json!({"name": "robot", "namespace": "lab", "uid": "1-2"})), Ok(()));
        assert_eq!(code(json!({"name": "", "uid": null})), Ok(()));
        assert_eq!(code(json!({"namespace": "other"})), Err(400));
        assert_eq!(code(json!({"name": "other"})), Err(422));
        assert_eq!(code(json!({"uid": "3-4"})), Err(409));
    }

    #[test]
    fn who_asks_for_a_longer_life_than_there_is_gets_a_warning() {
        let day = Duration::from_secs(86_400);
        let mut warnings = Vec::new();
        assert_eq!(check_lifetime(86_400, day, &mut warnings).unwrap(), day);
        assert!(warnings.is_empty());
        assert_eq!(check_lifetime(86_401, day, &mut warnings).unwrap(), day);
        assert_eq!(warnings, ["requested expiration of 86401 seconds shortened to 86400 seconds"]);
        assert!(check_lifetime(599, day, &mut warnings).is_err());
    }
}
