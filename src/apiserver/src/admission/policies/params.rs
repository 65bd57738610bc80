//! What a binding gives its policy: other objects, by name or by labels, and the request's namespace.

use std::sync::Arc;

use k8s_openapi::api::admissionregistration::v1::{ParamKind, ParamRef};
use objects::{
    selector::Selector,
    status::{Status, quote},
};
use serde_json::Value;

use super::known::{Binding, Policy};
use crate::{
    admission::request::Request,
    plain::encoded::decode,
    state::{State, conversion},
    stored::{cache::Entry, convert, registry::Resource},
};

/// The parameters of one evaluation; none where the policy has none. They are read when their turn comes: whoever writes in a
/// namespace may make more of them than there is memory for at once.
pub(super) struct Param(Option<(Arc<Resource>, Arc<Entry>)>);

impl Param {
    /// Tells parameters apart.
    pub(super) fn name(&self) -> &str {
        self.0.as_ref().map_or("", |(_, entry)| entry.name())
    }

    /// # Errors
    /// Why they cannot be shown.
    pub(super) async fn read(&self, state: &State) -> Result<Option<Value>, String> {
        let Some((resource, entry)) = &self.0 else { return Ok(None) };
        read(state, resource, entry).await.map(Some).map_err(|status| status.to_string())
    }
}

/// The parameters, for each of which the policy is evaluated.
///
/// # Errors
/// What is wrong with the binding, as upstream words it.
pub(super) fn of(
    request: &Request<'_>,
    policy: &Policy,
    binding: &Binding,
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

/// The served resource of a kind.
///
/// # Errors
/// That there is none.
pub(crate) fn resource(state: &State, kind: &ParamKind) -> Result<Arc<Resource>, String> {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let (version, kind) = (text(&kind.api_version), text(&kind.kind));
    let table = state.registry.load();
    let is_it = |row: &&Arc<Resource>| row.api_version == version && row.kind.kind == kind && row.kind.is_stored();
    let found = table.rows().iter().find(is_it).cloned();
    found.ok_or_else(|| format!("failed to find resource referenced by paramKind: '{version}, Kind={kind}'"))
}

fn entries(
    request: &Request<'_>,
    resource: &Resource,
    reference: &ParamRef,
    object: Option<&Value>,
) -> Result<Vec<Arc<Entry>>, String> {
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
    let cache = request.api.hub.of(resource).map_err(|status| status.to_string())?;
    let name = reference.name.as_deref().unwrap_or_default();
    let found: Vec<Arc<Entry>> = if name.is_empty() {
        let selector = reference.selector.as_ref().ok_or("one of name or selector must be provided")?;
        let selector = Selector::from_label_selector(Some(selector)).map_err(|error| error.to_string())?;
        cache.list(namespace, |entry| entry.lost || selector.matches(&entry.projection.labels)).entries
    } else {
        cache.get_in(namespace, name).into_iter().collect()
    };
    // Left out, they could let pass what they forbid.
    match found.iter().find(|entry| entry.lost) {
        Some(lost) => Err(format!("params {} cannot be decrypted", quote(lost.name()))),
        None => Ok(found),
    }
}

async fn read(state: &State, resource: &Resource, entry: &Entry) -> Result<Value, Status> {
    let bytes = conversion::shown(state, resource, &entry.value).await?;
    convert::from_stored(resource, decode(&bytes, entry.revision)?)
}

/// The namespace of a request, without what expressions may not see; none for what is in none.
pub(in crate::admission) async fn namespace(
    request: &Request<'_>,
    object: Option<&Value>,
) -> Result<Option<Value>, Status> {
    let name = request.namespace(object);
    if name.is_empty() || request.place.resource.is("", "namespaces") {
        return Ok(None);
    }
    let known = request.api.hub.kind("namespaces")?.get(name);
    let mut namespace = match known {
        Some(entry) => entry.decode()?,
        None => request.new_namespace(name).await?,
    };
    if let Some(metadata) = namespace["metadata"].as_object_mut() {
        metadata.remove("managedFields");
        metadata.remove("ownerReferences");
    }
    Ok(Some(namespace))
}
