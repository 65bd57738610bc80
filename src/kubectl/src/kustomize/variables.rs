//! `vars`: `$(NAME)` expands to a field of another object. Variables are resolved last, when all names are final.

use std::collections::BTreeMap;

use objects::kinds;
use serde_json::Value;

use super::field_spec::{FieldSpec, scalar_text};
use super::kustomization::Variable;
use super::paths;
use super::resource::{Resource, ResourceId};
use crate::error::{Result, local_error};

/// Records which object each variable refers to. Names must be unique.
pub(super) fn declare(known: &mut Vec<Variable>, resources: &mut [Resource], more: Vec<Variable>) -> Result<()> {
    for variable in &more {
        let of = &variable.objref;
        let (group, version) = match of.api_version.as_str() {
            "" => (of.group.as_str(), of.version.as_str()),
            api_version => kinds::split_api_version(api_version),
        };
        let is_it = |id: &ResourceId| {
            (id.group.as_str(), id.version.as_str()) == (group, version)
                && (id.kind.as_str(), id.name.as_str()) == (of.kind.as_str(), of.name.as_str())
                && (of.namespace.is_empty() || id.is_cluster_wide() || id.namespace == of.namespace)
        };
        let mut found = resources.iter_mut().filter(|resource| resource.all_ids().iter().any(is_it));
        let first = found.next();
        if found.next().is_some() {
            return Err(local_error(format!(
                "found several resId matches for var {} (unable to disambiguate)",
                variable.name
            )));
        }
        if let Some(resource) = first {
            resource.variables.push(variable.name.clone());
        }
    }
    add(known, more)
}

pub(super) fn add(known: &mut Vec<Variable>, more: Vec<Variable>) -> Result<()> {
    for variable in more {
        if known.iter().any(|known| known.name == variable.name) {
            return Err(local_error(format!("var '{}' already encountered", variable.name)));
        }
        known.push(variable);
    }
    Ok(())
}

pub(super) fn resolve(resources: &mut [Resource], variables: &[Variable], places: &[FieldSpec]) -> Result<()> {
    if variables.is_empty() {
        return Ok(());
    }
    let mut values = BTreeMap::new();
    for Variable { name, fieldref, .. } in variables {
        let resource = resources.iter().find(|resource| resource.variables.contains(name));
        let missing = || local_error(format!("var '{name}' cannot be mapped to a field in the set of known resources"));
        let path = if fieldref.path.is_empty() { "metadata.name" } else { fieldref.path.as_str() };
        let value = paths::find(&resource.ok_or_else(missing)?.object, &paths::steps(path));
        let missing = || local_error(format!("field specified in var '{name}' not found in corresponding resource"));
        values.insert(name.as_str(), value.ok_or_else(missing)?.clone());
    }
    let mut replace = |value: &mut Value| {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| expand(item, &values)),
            Value::Object(members) => members.values_mut().for_each(|member| expand(member, &values)),
            single => expand(single, &values),
        }
        Ok(())
    };
    for resource in resources {
        let id = resource.id();
        for place in places.iter().filter(|place| place.matches(&id)) {
            place.change(&mut resource.object, None, &mut replace)?;
        }
    }
    Ok(())
}

/// A string that is only `$(NAME)` takes the value with its type. Otherwise the value is interpolated. `$$` is a
/// literal `$`.
fn expand(value: &mut Value, values: &BTreeMap<&str, Value>) {
    let Value::String(text) = value else { return };
    let whole = text.strip_prefix("$(").and_then(|rest| rest.strip_suffix(')')).and_then(|name| values.get(name));
    if let Some(whole) = whole.filter(|whole| scalar_text(whole).is_some()) {
        *value = whole.clone();
        return;
    }
    let (mut expanded, mut rest) = (String::with_capacity(text.len()), text.as_str());
    while let Some(at) = rest.find('$') {
        expanded.push_str(&rest[..at]);
        let after = &rest[at + 1..];
        let named = after.strip_prefix('(').and_then(|after| after.split_once(')'));
        if let Some((name, more)) = named {
            let known = values.get(name).and_then(scalar_text);
            expanded.push_str(&known.unwrap_or_else(|| format!("$({name})")));
            rest = more;
        } else {
            expanded.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
        }
    }
    expanded.push_str(rest);
    *text = expanded;
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn expands_variables() {
        let values = BTreeMap::from([("A", json!("a")), ("N", json!(80))]);
        let expanded = |text: &str| {
            let mut value = json!(text);
            expand(&mut value, &values);
            value
        };
        assert_eq!(expanded("$(N)"), 80);
        assert_eq!(expanded("x$(A)/$(N)-$(B) $$(A) $x $"), "xa/80-$(B) $(A) $x $");
    }
}
