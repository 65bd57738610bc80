//! Resolves the inputs that a binding gives its policy: parameter objects, by name or selector, and the request's
//! namespace.

use std::sync::Arc;

use k8s_openapi::api::admissionregistration::v1::{ParamKind, ParamRef};
use objects::{
    selector::Selector,
    status::{Status, quote},
};
use serde_json::Value;

use super::policy_cache::{CompiledPolicy, PolicyBinding};
use crate::{
    admission::request::AdmissionRequest,
    persistence::{cache::CacheEntry, convert, registry::Resource},
    state::{ServerState, conversion},
    support::encoded::decode,
};

/// The parameter object of one evaluation, if the policy has parameters. It is decoded lazily, because users of a
/// namespace can create more of them than fit in memory at once.
pub(super) struct Param(Option<(Arc<Resource>, Arc<CacheEntry>)>);

impl Param {
    /// The name, which identifies the parameter object.
    pub(super) fn name(&self) -> &str {
        self.0.as_ref().map_or("", |(_, entry)| entry.name())
    }

    /// # Errors
    /// If the object cannot be decoded or converted.
    pub(super) async fn read(&self, state: &ServerState) -> Result<Option<Value>, String> {
        let Some((resource, entry)) = &self.0 else { return Ok(None) };
        read(state, resource, entry).await.map(Some).map_err(|status| status.to_string())
    }
}

/// The parameter objects. The policy is evaluated once for each.
///
/// # Errors
/// If the binding is misconfigured, with upstream's message.
pub(super) fn resolve(
    request: &AdmissionRequest<'_>,
    policy: &CompiledPolicy,
    binding: &PolicyBinding,
    object: Option<&Value>,
) -> Result<Vec<Param>, String> {
    let (Some(kind), Some(reference)) = (&policy.param_kind, &binding.params) else { return Ok(vec![Param(None)]) };
    let resource = resource(request.api, kind)?;
    let found = entries(request, &resource, reference, object)?;
    if found.is_empty() && reference.parameter_not_found_action.as_deref() != Some("Allow") {
        return Err("no params found for policy binding with `Deny` parameterNotFoundAction".to_owned());
    }
    Ok(found.into_iter().map(|entry| Param(Some((resource.clone(), entry)))).collect())
}

/// The served resource for a `paramKind`.
///
/// # Errors
/// If there is none.
pub(crate) fn resource(state: &ServerState, kind: &ParamKind) -> Result<Arc<Resource>, String> {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let (version, kind) = (text(&kind.api_version), text(&kind.kind));
    let table = state.registry.load();
    let is_it = |row: &&Arc<Resource>| row.api_version == version && row.kind.kind == kind && row.kind.is_stored();
    let found = table.rows().iter().find(is_it).cloned();
    found.ok_or_else(|| format!("failed to find resource referenced by paramKind: '{version}, Kind={kind}'"))
}

fn entries(
    request: &AdmissionRequest<'_>,
    resource: &Resource,
    reference: &ParamRef,
    object: Option<&Value>,
) -> Result<Vec<Arc<CacheEntry>>, String> {
    let named = reference.namespace.as_deref().unwrap_or_default();
    let namespace = match (resource.kind.is_namespaced(), named) {
        (false, "") => "",
        (false, _) => return Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`".to_owned()),
        (true, "") => request.namespace(object),
        (true, named) => named,
    };
    if resource.kind.is_namespaced() && namespace.is_empty() {
        let why = "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources";
        return Err(why.to_owned());
    }
    let cache = request.api.watch_cache.for_resource(resource).map_err(|status| status.to_string())?;
    let name = reference.name.as_deref().unwrap_or_default();
    let found: Vec<Arc<CacheEntry>> = if name.is_empty() {
        let selector = reference.selector.as_ref().ok_or("one of name or selector must be provided")?;
        let selector = Selector::from_label_selector(Some(selector)).map_err(|error| error.to_string())?;
        cache.list(namespace, |entry| entry.undecryptable || entry.has_labels(&selector)).entries
    } else {
        cache.get_in(namespace, name).into_iter().collect()
    };
    // Skipping an unreadable parameter could admit a request that it forbids.
    match found.iter().find(|entry| entry.undecryptable) {
        Some(lost) => Err(format!("params {} cannot be decrypted", quote(lost.name()))),
        None => Ok(found),
    }
}

async fn read(state: &ServerState, resource: &Resource, entry: &CacheEntry) -> Result<Value, Status> {
    let bytes = conversion::to_request_version(state, resource, &entry.value).await?;
    let mut object = convert::from_stored(resource, decode(&bytes, entry.revision)?)?;
    if let Some(shape) = resource.json_shape {
        shape.apply(&mut object);
    }
    Ok(object)
}

/// The request's Namespace, without the fields that are hidden from expressions; `None` for cluster-scoped objects.
pub(in crate::admission) async fn namespace(
    request: &AdmissionRequest<'_>,
    object: Option<&Value>,
) -> Result<Option<Value>, Status> {
    let name = request.namespace(object);
    if name.is_empty() || request.scope.resource.is("", "namespaces") {
        return Ok(None);
    }
    let known = request.api.watch_cache.kind("namespaces")?.get(name);
    let mut namespace = match known {
        Some(entry) => entry.decode()?,
        None => request.read_namespace(name).await?,
    };
    if let Some(metadata) = namespace["metadata"].as_object_mut() {
        metadata.remove("managedFields");
        metadata.remove("ownerReferences");
    }
    Ok(Some(namespace))
}
