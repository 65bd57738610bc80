//! Converts between a request's version and the stored version, without webhooks (see `crate::state::conversion` for
//! those). Versions with the same schema differ only in their header. The two Event APIs and the two
//! HorizontalPodAutoscaler versions have different field names. As upstream, custom resources are read with the current
//! schemas: unknown fields are pruned, and the stored version's defaults are applied.

use objects::{convert, schema, status::Status};
use serde_json::Value;

use crate::{
    persistence::{cache::CacheEntry, crd::converter, registry::Resource},
    support::encoded,
};

/// Whether every stored object can be served by rewriting only its header.
pub(crate) fn is_spliced(resource: &Resource) -> bool {
    resource.same_shape && resource.custom.as_ref().is_none_or(|custom| custom.is_first_generation)
}

/// Whether this object can be served by rewriting only its header. A custom resource is parsed once to find out.
pub(crate) fn is_direct(resource: &Resource, entry: &CacheEntry) -> bool {
    let Some(custom) = resource.custom.as_ref().filter(|_| !is_spliced(resource)) else { return resource.same_shape };
    entry.conforms_to(custom.schema_id).unwrap_or_else(|| {
        let conforms = entry.decode().is_ok_and(|mut object| !refresh_with_schema(resource, &mut object));
        entry.set_conforms(custom.schema_id, conforms);
        conforms
    })
}

/// Whether a cached object must be parsed to be served.
pub(crate) fn needs_parsing(resource: &Resource, entry: &CacheEntry) -> bool {
    let is_known = || resource.custom.as_ref().is_some_and(|custom| entry.conforms_to(custom.schema_id) == Some(true));
    !is_spliced(resource) && !is_known()
}

/// Appends the JSON text of a stored object in the resource's own version.
pub(crate) fn write(out: &mut Vec<u8>, resource: &Resource, stored: &[u8], revision: u64) -> Result<(), Status> {
    if is_spliced(resource) {
        encoded::splice(out, stored, revision, &resource.api_version, &resource.kind.kind);
        return Ok(());
    }
    let value = from_stored(resource, encoded::decode(stored, revision)?)?;
    serde_json::to_writer(out, &value).map_err(Status::internal)
}

/// Like [`write`], for a cached object. `revision` is the revision of the object or of its deletion.
pub(crate) fn write_entry(
    out: &mut Vec<u8>,
    resource: &Resource,
    entry: &CacheEntry,
    revision: u64,
) -> Result<(), Status> {
    if is_direct(resource, entry) {
        encoded::splice(out, &entry.value, revision, &resource.api_version, &resource.kind.kind);
        return Ok(());
    }
    write(out, resource, &entry.value, revision)
}

/// Converts a stored object to the resource's version.
pub(crate) fn from_stored(resource: &Resource, mut object: Value) -> Result<Value, Status> {
    let kind = &resource.kind;
    if !resource.same_shape && !kind.custom {
        object = convert::from_stored(&kind.group, &kind.version, &kind.kind, object).map_err(Status::internal)?;
    }
    apply_schema(resource, &mut object);
    object["apiVersion"] = resource.api_version.as_str().into();
    object["kind"] = kind.kind.as_ref().into();
    Ok(object)
}

/// Prunes and defaults a custom resource with the current schema. Returns true if it changed.
pub(crate) fn refresh_with_schema(resource: &Resource, object: &mut Value) -> bool {
    if always_conforms(resource) {
        return false;
    }
    let stored = object.clone();
    apply_schema(resource, object);
    *object != stored
}

/// Whether all stored objects already conform to the schema.
fn always_conforms(resource: &Resource) -> bool {
    !resource.kind.custom || is_spliced(resource)
}

fn apply_schema(resource: &Resource, object: &mut Value) {
    if always_conforms(resource) {
        return;
    }
    let is_own = object["apiVersion"] == resource.api_version.as_str();
    // A webhook's input was already defaulted, and so was an object that is stored in an old version.
    let is_converted = is_own && converter::is_needed(resource) && resource.api_version != resource.storage_api_version;
    if !is_converted {
        apply_own_schema(resource, object);
    }
    if is_converted || !is_own {
        schema::prune(object, &resource.schema);
    }
}

/// Prunes and defaults a custom resource with the schema of its own `apiVersion`.
pub(crate) fn apply_own_schema(resource: &Resource, object: &mut Value) {
    let version = object["apiVersion"].as_str().unwrap_or_default();
    if let Some(schema) = resource.custom.as_ref().and_then(|custom| custom.schema(version)) {
        schema::prune(object, schema);
        schema::default(object, schema);
    }
}

/// Converts an object from the resource's version to the stored form.
pub(crate) fn to_stored(resource: &Resource, mut object: Value) -> Result<Value, Status> {
    let kind = &resource.kind;
    if !resource.same_shape && !kind.custom {
        object = convert::to_stored(&kind.group, &kind.version, &kind.kind, object).map_err(|error| {
            let (kind, version) = (&kind.kind, &kind.version);
            Status::bad_request(format!("{kind} in version \"{version}\" cannot be handled as a {kind}: {error}"))
        })?;
    }
    object["apiVersion"] = converter::working_version(resource).into();
    object["kind"] = kind.kind.as_ref().into();
    Ok(object)
}
