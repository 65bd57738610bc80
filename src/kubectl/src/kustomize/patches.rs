//! `patches`, `patchesStrategicMerge` and `patchesJson6902`: strategic merge and JSON patches, inline or from files.

use objects::patch::{json_patch, parse_json_patch};
use serde_json::Value;

use super::kustomization::{Patch, PatchOptions};
use super::loader::KustomizationDir;
use super::merge::merged;
use super::merge_schema::MergeSchema;
use super::read;
use super::resource::{Resource, check, text};
use super::select::Pattern;
use crate::error::{Result, local_error};

/// The build state that patches need.
pub(super) struct PatchContext<'s> {
    pub(super) directory: &'s KustomizationDir<'s>,
    /// The OpenAPI schemas of custom resources.
    pub(super) schemas: Option<&'s Value>,
}

/// Applies an entry of `patches`.
pub(super) fn apply(resources: &mut Vec<Resource>, patch: &Patch, setting: &PatchContext<'_>) -> Result<()> {
    let (body, source) = body(patch, setting)?;
    let pattern = patch.target.as_ref().map(Pattern::new).transpose()?;
    if let [Value::Array(_)] = read::values(&body, &source)?.as_slice() {
        let pattern = pattern.ok_or_else(|| local_error(format!("{source}: must specify a target for JSON patch")))?;
        return apply_json_patch(resources, &body, &source, &pattern, true);
    }
    let patches = read::objects(&body, &source)?;
    let Some(pattern) = pattern else {
        return patches.into_iter().try_for_each(|one| merge(resources, one, patch.options, &source, setting));
    };
    if patches.is_empty() {
        return Ok(());
    }
    let Ok([one]) = <[Value; 1]>::try_from(patches) else {
        return Err(local_error(format!("{source}: several strategic merge patches can't have one `target`")));
    };
    let mut kept = Vec::with_capacity(resources.len());
    for mut resource in resources.drain(..) {
        if !pattern.matches_resource(&resource) || patched(&mut resource, one.clone(), patch.options, &source, setting)?
        {
            kept.push(resource);
        }
    }
    *resources = kept;
    check(resources)
}

/// Applies an entry of `patchesJson6902`.
pub(super) fn apply_json(resources: &mut [Resource], patch: &Patch, setting: &PatchContext<'_>) -> Result<()> {
    let (body, source) = body(patch, setting)?;
    let named = patch.target.as_ref().filter(|target| !target.name.is_empty());
    let target = named.ok_or_else(|| local_error(format!("{source}: must specify the target name")))?;
    apply_json_patch(resources, &body, &source, &Pattern::new(target)?, false)
}

/// Applies an entry of `patchesStrategicMerge`, which is a path or an inline patch.
pub(super) fn apply_merge(resources: &mut Vec<Resource>, patch: &str, setting: &PatchContext<'_>) -> Result<()> {
    let is_patch = read::values(patch.as_bytes(), "").is_ok_and(|found| found.iter().any(Value::is_object));
    let (body, source) = if is_patch {
        (patch.into(), "patchesStrategicMerge".to_owned())
    } else {
        (setting.directory.load(patch)?, setting.directory.shown(patch))
    };
    let mut patches = read::objects(&body, &source)?.into_iter();
    patches.try_for_each(|one| merge(resources, one, PatchOptions::default(), &source, setting))
}

/// Returns the patch's text and its source.
fn body(patch: &Patch, setting: &PatchContext<'_>) -> Result<(Vec<u8>, String)> {
    match (patch.patch.trim(), patch.path.as_str()) {
        ("", "") => Err(local_error("must specify one of patch and path")),
        ("", path) => Ok((setting.directory.load(path)?, setting.directory.shown(path))),
        (text, "") => Ok((text.into(), "patch".to_owned())),
        _ => Err(local_error("patch and path can't be set at the same time")),
    }
}

/// Applies a strategic merge patch to the object that it names.
fn merge(
    resources: &mut Vec<Resource>,
    patch: Value,
    options: PatchOptions,
    source: &str,
    setting: &PatchContext<'_>,
) -> Result<()> {
    let id = Resource::new(patch.clone()).id();
    let is_it = |(place, resource): (usize, &Resource)| resource.all_ids().contains(&id).then_some(place);
    let found: Vec<usize> = resources.iter().enumerate().filter_map(is_it).collect();
    let place = match found.as_slice() {
        [place] => *place,
        [] => return Err(local_error(format!("{source}: no resource matches strategic merge patch \"{id}\""))),
        _ => return Err(local_error(format!("{source}: multiple matches for strategic merge patch \"{id}\""))),
    };
    if !patched(&mut resources[place], patch, options, source, setting)? {
        resources.remove(place);
    }
    Ok(())
}

/// Merges a patch into an object. Returns false if the patch deletes the object.
fn patched(
    resource: &mut Resource,
    mut patch: Value,
    options: PatchOptions,
    source: &str,
    setting: &PatchContext<'_>,
) -> Result<bool> {
    if options.allow_name_change || options.allow_kind_change {
        resource.record_id();
    }
    // Keep the object's identity, unless the options allow changing it.
    if let Some(members) = patch.as_object_mut() {
        members.remove("apiVersion");
        if !options.allow_kind_change {
            members.remove("kind");
        }
        if let Some(metadata) = members.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.remove("namespace");
            if !options.allow_name_change {
                metadata.remove("name");
            }
        }
    }
    let id = resource.id();
    let shape = MergeSchema::for_object(&resource.object, setting.schemas);
    let after = merged(Some(resource.object.take()), patch, shape);
    match after.map_err(|error| local_error(format!("{source}: {id}{error}")))? {
        Some(object) => {
            resource.object = object;
            Ok(true)
        }
        None => Ok(false),
    }
}

/// Applies a JSON patch to all matching objects.
fn apply_json_patch(
    resources: &mut [Resource],
    body: &[u8],
    source: &str,
    pattern: &Pattern,
    record_id: bool,
) -> Result<()> {
    let wrong = |error: objects::patch::PatchError| local_error(format!("{source}: {error}"));
    let operations = read::values(body, source)?.into_iter().next().unwrap_or_default();
    let operations = parse_json_patch(operations.to_string().as_bytes()).map_err(wrong)?;
    for resource in resources.iter_mut().filter(|resource| pattern.matches_resource(resource)) {
        if record_id {
            resource.record_id();
        }
        json_patch(&mut resource.object, operations.clone()).map_err(wrong)?;
        if text(&resource.object, "/kind").is_empty() || resource.name().is_empty() {
            return Err(local_error(format!("{source}: the patch removes an object's kind or name")));
        }
    }
    Ok(())
}
