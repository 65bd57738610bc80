//! `replacements`: copies a value from an object, or a literal, into fields of other objects.

use objects::yaml;
use serde_json::Value;

use super::embedded_json;
use super::field_spec::scalar_text;
use super::kustomization::{FieldOptions, Replacement, Source, Target};
use super::loader::KustomizationDir;
use super::paths;
use super::read::parse_scalar;
use super::resource::Resource;
use super::select::Pattern;
use crate::error::{Result, local_error};

const NAME: &str = "metadata.name";

pub(super) fn apply(
    resources: &mut [Resource],
    replacement: &Replacement,
    directory: &KustomizationDir<'_>,
) -> Result<()> {
    if replacement.path.is_empty() {
        return apply_one(resources, replacement, directory);
    }
    if replacement.source.is_some() || !replacement.targets.is_empty() {
        return Err(local_error("cannot specify both path and inline replacement"));
    }
    let file = directory.shown(&replacement.path);
    for replacement in read(&directory.load(&replacement.path)?, &file)? {
        apply_one(resources, &replacement, directory).map_err(|error| error.context(&file))?;
    }
    Ok(())
}

/// Parses a file with one replacement or a list of them.
fn read(file: &[u8], name: &str) -> Result<Vec<Replacement>> {
    let wrong = |error: yaml::Error| local_error(format!("{name}: {error}"));
    let text = yaml::text(file).map_err(wrong)?;
    let is_list = yaml::single(&text).map_err(wrong)?.is_some_and(|document| document.is_list());
    if !is_list {
        return Ok(vec![yaml::configuration(&text).map_err(wrong)?]);
    }
    yaml::configuration(&text).map_err(wrong)
}

fn apply_one(resources: &mut [Resource], replacement: &Replacement, directory: &KustomizationDir<'_>) -> Result<()> {
    if replacement.targets.is_empty() {
        return Err(local_error("replacements must specify a source and at least one target"));
    }
    let value = match (&replacement.source, &replacement.source_value) {
        (Some(source), None) => source_value(resources, source)?,
        (None, Some(value)) => value.as_str().into(),
        (None, None) => return Err(local_error("replacements must specify a source and at least one target")),
        (Some(_), Some(_)) => return Err(local_error("value and resource selectors are mutually exclusive")),
    };
    replacement.targets.iter().try_for_each(|target| fill(resources, target, &value, directory))
}

fn source_value(resources: &[Resource], source: &Source) -> Result<Value> {
    let shown = || format!("{}.{}.{}/{}", source.kind, source.version, source.group, source.name);
    let is_it = |resource: &&Resource| {
        resource.all_ids().iter().any(|id| {
            id.has_gvk(&source.group, &source.version, &source.kind)
                && (source.name.is_empty() || source.name == id.name)
                && (source.namespace.is_empty() || source.namespace == id.namespace)
        })
    };
    let mut found = resources.iter().filter(is_it);
    let resource = found.next().ok_or_else(|| local_error(format!("nothing selected by {}", shown())))?;
    if found.next().is_some() {
        return Err(local_error(format!("multiple matches for selector {}", shown())));
    }
    let path = if source.field_path.is_empty() { NAME } else { source.field_path.as_str() };
    let value = paths::find(&resource.object, &paths::steps(path)).filter(|value| !is_empty(value));
    let value = value
        .ok_or_else(|| local_error(format!("fieldPath `{path}` is missing for replacement source {}", shown())))?;
    let FieldOptions { delimiter, index, .. } = &source.options;
    if delimiter.is_empty() {
        return Ok(value.clone());
    }
    let text = scalar_text(value).ok_or_else(|| local_error("delimiter option can only be used with scalar nodes"))?;
    let part = usize::try_from(*index).ok().and_then(|index| text.split(delimiter.as_str()).nth(index));
    part.map(Value::from).ok_or_else(|| local_error(format!("options.index {index} is out of bounds for value {text}")))
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.is_empty(),
        _ => false,
    }
}

fn fill(resources: &mut [Resource], target: &Target, value: &Value, directory: &KustomizationDir<'_>) -> Result<()> {
    let select = target.select.as_ref().ok_or_else(|| local_error("target must specify resources to select"))?;
    let select = Pattern::new(select)?;
    let reject = target.reject.iter().map(Pattern::new).collect::<Result<Vec<_>>>()?;
    let (name, null) = ([NAME.to_owned()], Value::Null);
    let paths = if target.field_paths.is_empty() { name.as_slice() } else { target.field_paths.as_slice() };
    for resource in resources {
        let ids = resource.all_ids();
        let is_rejected = |pattern: &Pattern| {
            (pattern.has_selectors() && pattern.matches_selectors(resource))
                || (!pattern.matches_any_id() && ids.iter().any(|id| pattern.matches_id(id)))
        };
        if !select.matches_selectors(resource)
            || !ids.iter().any(|id| select.matches_id(id))
            || reject.iter().any(is_rejected)
        {
            continue;
        }
        for path in paths {
            let (fresh, steps) = (target.options.create.then_some(&null), paths::steps(path));
            let fill = |field: &mut Value, options: &FieldOptions| {
                put(field, value, options)?;
                directory.copied(size(field))
            };
            let mut whole = |field: &mut Value| fill(field, &FieldOptions::default());
            if embedded_json::change(&mut resource.object, &steps, fresh, &mut whole) {
                continue;
            }
            let mut set = |field: &mut Value| fill(field, &target.options);
            let missing = if fresh.is_some() { "find or create" } else { "find" };
            let wrong = format!("unable to {missing} field \"{path}\" in replacement target {}", resource.id());
            match paths::change(&mut resource.object, &steps, fresh, &mut set) {
                Ok(0) => return Err(local_error(wrong)),
                Ok(_) => {}
                Err(error) => return Err(error.context(&wrong)),
            }
        }
    }
    Ok(())
}

/// The approximate serialized size of a value in bytes.
fn size(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len() + 1,
        Value::Array(items) => items.iter().map(size).sum::<usize>() + 1,
        Value::Object(members) => members.iter().map(|(name, member)| name.len() + size(member)).sum::<usize>() + 1,
        _ => 1,
    }
}

/// Sets a field. A string field stays a string. Otherwise the new value is parsed as an unquoted scalar.
fn put(field: &mut Value, value: &Value, options: &FieldOptions) -> Result<()> {
    let Some(mut text) = scalar_text(value) else {
        *field = value.clone();
        return Ok(());
    };
    if !options.delimiter.is_empty() {
        let old = if field.is_null() { Some(String::new()) } else { scalar_text(field) };
        let old = old.ok_or_else(|| local_error("delimiter option can only be used with scalar nodes"))?;
        text = with_part(&old, &text, options);
    }
    *field = match field {
        Value::String(_) => text.into(),
        Value::Object(_) | Value::Array(_) => value.clone(),
        _ => parse_scalar(&text),
    };
    Ok(())
}

/// Replaces one delimited part of `old`, or adds a part at either end.
fn with_part(old: &str, new: &str, options: &FieldOptions) -> String {
    let mut parts: Vec<&str> = old.split(options.delimiter.as_str()).collect();
    match usize::try_from(options.index) {
        Err(_) => parts.insert(0, new),
        Ok(index) if index < parts.len() => parts[index] = new,
        Ok(_) => parts.push(new),
    }
    parts.join(&options.delimiter)
}
