//! `serviceaccounts/token`: issues a bound service account token.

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
    access::authn::service_account::{ObjectRef, PrivateClaims},
    admission::{node_restriction, webhooks},
    state::{
        request_scope::{RequestScope, WriteOptions},
        store,
    },
    support::{
        body::Body,
        encoded::{self, meta_str},
        keys,
    },
    verbs::{request_context::RequestContext, respond, rest::body},
};

const MIN_EXPIRATION_SECONDS: i64 = 600;
const DEFAULT_EXPIRATION_SECONDS: i64 = 3600;
/// The default lifetime of a projected token volume. Such tokens are extended to a year, for clients that never reload
/// them, but are still invalidated with the pod.
const PROJECTED_EXPIRATION_SECONDS: i64 = 3607;
const EXTENDED_EXPIRATION: Duration = Duration::from_secs(365 * 24 * 3600);
const REQUEST: Qualified<'static> = Qualified { group: "authentication.k8s.io", name: "TokenRequest" };

/// Serves the POST of a TokenRequest.
pub(super) async fn create(call: &mut RequestContext, scope: &RequestScope<'_>) -> Result<Response<Body>, Status> {
    let mut request = body::optional_value(call, "TokenRequest").await?.unwrap_or_else(|| json!({}));
    let dry_run = WriteOptions::from_request(call)?.dry_run;
    webhooks::admit_body(call.requester(), scope, dry_run, &mut request).await?;
    let spec: TokenRequestSpec = match request.get("spec").cloned() {
        Some(spec) => objects::decode::decode(spec)
            .map_err(|error| Status::bad_request(format!("cannot parse the TokenRequest: {error}")))?,
        None => TokenRequestSpec::default(),
    };
    let config = &call.api.config.service_accounts;
    let requested = spec.expiration_seconds.unwrap_or(DEFAULT_EXPIRATION_SECONDS);
    let lifetime = check_lifetime(requested, config.max_expiration, &mut call.warnings)?;
    let kv = store::read(&call.api, &scope.store_key()).await?.ok_or_else(|| scope.not_found())?;
    let account = encoded::decode(&kv.value, kv.mod_revision)?;
    let uid = meta_str(&account, "uid");
    check_account(&request, scope.namespace, scope.name, uid)?;
    let mut bound = PrivateClaims {
        namespace: scope.namespace.to_owned(),
        serviceaccount: ObjectRef { name: scope.name.to_owned(), uid: uid.to_owned() },
        pod: None,
        secret: None,
        node: None,
        warnafter: None,
    };
    let pod = match &spec.bound_object_ref {
        Some(reference) => bind(call, scope, reference, &mut bound).await?,
        None => None,
    };
    node_restriction::token(&call.api, &call.user, scope, &spec, pod.as_ref()).await?;
    let mut audiences = spec.audiences.clone().unwrap_or_default();
    if audiences.is_empty() {
        audiences.extend(config.audiences.first().cloned());
    }
    let is_own = audiences.iter().all(|audience| config.audiences.contains(audience));
    let extended = pod.is_some() && is_own && spec.expiration_seconds == Some(PROJECTED_EXPIRATION_SECONDS);
    let valid_for = if extended { EXTENDED_EXPIRATION.min(config.max_expiration).max(lifetime) } else { lifetime };
    let tokens = &call.api.authn.service_accounts;
    // Report the requested expiration, so that the client refreshes the token on time.
    let (token, expires) = tokens.issue(bound, audiences.clone(), lifetime, valid_for).map_err(Status::internal)?;
    let expires = jiff::Timestamp::from_second(expires).map(rfc3339).unwrap_or_default();
    request["apiVersion"] = "authentication.k8s.io/v1".into();
    request["kind"] = "TokenRequest".into();
    let now = rfc3339(jiff::Timestamp::now());
    request["metadata"] =
        json!({"name": scope.name, "namespace": scope.namespace, "uid": uid, "creationTimestamp": now});
    request["spec"]["audiences"] = json!(audiences);
    request["spec"]["expirationSeconds"] = lifetime.as_secs().into();
    request["status"] = json!({"token": token, "expirationTimestamp": expires});
    respond::value(call, 201, request)
}

/// The request's namespace, name and UID, if set, must match the service account.
fn check_account(request: &Value, namespace: &str, name: &str, uid: &str) -> Result<(), Status> {
    let differs = |field: &str, own: &str| {
        Some(meta_str(request, field)).filter(|declared| !declared.is_empty() && *declared != own)
    };
    if differs("namespace", namespace).is_some() {
        let why = "the namespace of the provided object does not match the namespace sent on the request";
        return Err(Status::bad_request(why));
    }
    if let Some(declared) = differs("name", name) {
        let mut errors = Errors::default();
        let path = Path::root("metadata");
        errors.invalid(&path.child("name"), declared, "must match the service account name if specified");
        return Err(Status::invalid(REQUEST, name, errors.as_slice()));
    }
    differs("uid", uid).map_or(Ok(()), |declared| {
        let why =
            format!("the UID in the token request ({declared}) does not match the UID of the service account ({uid})");
        Err(Status::conflict(REQUEST, name, &why))
    })
}

fn check_lifetime(seconds: i64, longest: Duration, warnings: &mut Vec<String>) -> Result<Duration, Status> {
    let path = Path::root("spec.expirationSeconds");
    let mut errors = Errors::default();
    if seconds < MIN_EXPIRATION_SECONDS {
        errors.invalid(&path, seconds, "may not specify a duration less than 10 minutes");
    } else if seconds > 1 << 32 {
        errors.invalid(&path, seconds, "may not specify a duration larger than 2^32 seconds");
    }
    if !errors.is_empty() {
        return Err(Status::invalid(REQUEST, "", errors.as_slice()));
    }
    let requested = Duration::from_secs(seconds.unsigned_abs());
    if requested > longest {
        warnings.push(format!("requested expiration of {seconds} seconds shortened to {} seconds", longest.as_secs()));
    }
    Ok(requested.min(longest))
}

/// Checks the object that the token will be bound to and adds it to the claims. Returns it if it is a pod.
async fn bind(
    call: &RequestContext,
    scope: &RequestScope<'_>,
    reference: &BoundObjectReference,
    bound: &mut PrivateClaims,
) -> Result<Option<Value>, Status> {
    let name = reference.name.clone().unwrap_or_default();
    let kind = reference.kind.as_deref().unwrap_or_default();
    let (prefix, namespace) = match kind {
        "Pod" => ("pods", scope.namespace),
        "Secret" => ("secrets", scope.namespace),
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
    if let Some(expected) = reference.uid.as_ref().filter(|expected| !expected.is_empty() && **expected != uid) {
        let why = format!(
            "the UID in the bound object reference ({expected}) does not match the UID in record. The object might have been deleted and then recreated"
        );
        return Err(Status::conflict(Qualified::new("", prefix), &name, &why));
    }
    let reference = Some(ObjectRef { name, uid });
    match kind {
        "Pod" => {
            let account = object.pointer("/spec/serviceAccountName").and_then(Value::as_str).unwrap_or_default();
            if account != scope.name {
                return Err(Status::bad_request(format!(
                    "cannot bind token for serviceaccount \"{}\" to pod running with different serviceaccount name.",
                    scope.name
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

async fn node_of(call: &RequestContext, pod: &Value) -> Result<Option<ObjectRef>, Status> {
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
    fn rejects_request_for_another_account() {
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
    fn warns_when_the_expiration_is_shortened() {
        let day = Duration::from_secs(86_400);
        let mut warnings = Vec::new();
        assert_eq!(check_lifetime(86_400, day, &mut warnings).unwrap(), day);
        assert!(warnings.is_empty());
        assert_eq!(check_lifetime(86_401, day, &mut warnings).unwrap(), day);
        assert_eq!(warnings, ["requested expiration of 86401 seconds shortened to 86400 seconds"]);
        assert!(check_lifetime(599, day, &mut warnings).is_err());
    }
}
