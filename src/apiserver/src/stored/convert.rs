//! Between the version of a request and the version an object is stored in. Versions of one shape differ in their
//! header alone (those with a conversion webhook have been through it: `crate::state::conversion`); the two Events and the two
//! HorizontalPodAutoscalers are views with fields of other names. Custom objects are read by the schemas of today: they lack what these
//! do not know, and have the defaults of the version that they are stored in, as upstream.

use objects::{convert, schema, status::Status};
use serde_json::Value;

use crate::{
    plain::encoded,
    stored::{cache::Entry, crd::converter, registry::Resource},
};

/// Whether all stored objects become the resource's own version by a change of their header alone.
pub(crate) fn is_spliced(resource: &Resource) -> bool {
    resource.same_shape && resource.custom.as_ref().is_none_or(|custom| custom.is_first)
}

/// Whether this one does. Of a custom object that is found out by reading it, once.
pub(crate) fn is_direct(resource: &Resource, entry: &Entry) -> bool {
    let Some(custom) = resource.custom.as_ref().filter(|_| !is_spliced(resource)) else { return resource.same_shape };
    entry.fits(custom.number).unwrap_or_else(|| {
        let is_fit = entry.decode().is_ok_and(|mut object| !renew(resource, &mut object));
        entry.note_fit(custom.number, is_fit);
        is_fit
    })
}

/// Whether a tree has to be made of a cached object to show it.
pub(crate) fn takes_tree(resource: &Resource, entry: &Entry) -> bool {
    let is_known = || resource.custom.as_ref().is_some_and(|custom| entry.fits(custom.number) == Some(true));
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

/// As [`write`], for a cached object. `revision` is the object's, or that of its removal.
pub(crate) fn write_entry(out: &mut Vec<u8>, resource: &Resource, entry: &Entry, revision: u64) -> Result<(), Status> {
    if is_direct(resource, entry) {
        encoded::splice(out, &entry.value, revision, &resource.api_version, &resource.kind.kind);
        return Ok(());
    }
    write(out, resource, &entry.value, revision)
}

/// The stored form as the resource's own version.
pub(crate) fn from_stored(resource: &Resource, mut object: Value) -> Result<Value, Status> {
    let kind = &resource.kind;
    if !resource.same_shape && !kind.custom {
        object = convert::from_stored(&kind.group, &kind.version, &kind.kind, object).map_err(Status::internal)?;
    }
    fit(resource, &mut object);
    object["apiVersion"] = resource.api_version.as_str().into();
    object["kind"] = kind.kind.as_ref().into();
    Ok(object)
}

/// Fits a custom object to its definition. True if it was stored as it would not be today.
pub(crate) fn renew(resource: &Resource, object: &mut Value) -> bool {
    if is_fit(resource) {
        return false;
    }
    let stored = object.clone();
    fit(resource, object);
    *object != stored
}

/// Whether all objects are as they should be.
fn is_fit(resource: &Resource) -> bool {
    !resource.kind.custom || is_spliced(resource)
}

fn fit(resource: &Resource, object: &mut Value) {
    if is_fit(resource) {
        return;
    }
    let is_own = object["apiVersion"] == resource.api_version.as_str();
    // What a webhook has made of an object had its defaults before, and so has what was stored in an old version.
    let is_converted = is_own && converter::is_needed(resource) && resource.api_version != resource.storage_api_version;
    if !is_converted {
        fit_to_own(resource, object);
    }
    if is_converted || !is_own {
        schema::prune(object, &resource.schema);
    }
}

/// Fits a custom object to the schema of the version that it says it is of.
pub(crate) fn fit_to_own(resource: &Resource, object: &mut Value) {
    let version = object["apiVersion"].as_str().unwrap_or_default();
    if let Some(schema) = resource.custom.as_ref().and_then(|custom| custom.schema(version)) {
        schema::prune(object, schema);
        schema::default(object, schema);
    }
}

/// The resource's own version as the stored form.
pub(crate) fn to_stored(resource: &Resource, mut object: Value) -> Result<Value, Status> {
    let kind = &resource.kind;
    if !resource.same_shape && !kind.custom {
        object = convert::to_stored(&kind.group, &kind.version, &kind.kind, object).map_err(|error| {
            let (kind, version) = (&kind.kind, &kind.version);
            Status::bad_request(format!("{kind} in version \"{version}\" cannot be handled as a {kind}: {error}"))
        })?;
    }
    object["apiVersion"] = converter::written_as(resource).into();
    object["kind"] = kind.kind.as_ref().into();
    Ok(object)
}
