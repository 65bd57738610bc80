//! Shared validation for `resource.k8s.io`. See [`claim`] for ResourceClaims and [`slice`] for ResourceSlices.

pub mod claim;
pub mod slice;

use std::collections::HashSet;

use k8s_openapi::api::resource::v1::{
    DeviceClass, DeviceClassSpec, DeviceSelector, DeviceTaint, DeviceTaintRuleSpec, DeviceToleration,
    OpaqueDeviceConfiguration,
};
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use serde_json::Value;

use super::{check, labels, one_of, required_one_of};
use crate::devices::selector::Selector;
use crate::field::{Errors, Path};
use crate::names;

/// The maximum length of most lists in ResourceClaims and DeviceClasses.
const MAX_ITEMS: usize = 32;
/// The maximum size in bytes of a selector expression or of opaque parameters.
const MAX_TEXT: usize = 10 * 1024;
/// How many regular expressions are checked in one request's selectors; a claim may have hundreds.
const MAX_CHECKED_PATTERNS: usize = 4;
const MAX_DRIVER: usize = 63;
const MAX_IDENTIFIER: usize = 32;
const EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "None"];

/// Validates the share ID of a shared device.
fn share(errors: &mut Errors, path: &Path<'_>, id: Option<&String>) {
    let Some(id) = id else { return };
    let path = path.child("shareID");
    let fits = |(at, letter): (usize, u8)| match at {
        8 | 13 | 18 | 23 => letter == b'-',
        _ => letter.is_ascii_digit() || (b'a'..=b'f').contains(&letter),
    };
    if id.len() != 36 {
        errors.invalid(&path, id, &format!("error validating uid: invalid UUID length: {}", id.len()));
    } else if !id.bytes().enumerate().all(fits) {
        let detail = "uid must be in RFC 4122 normalized form, `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase \
                      hexadecimal characters";
        errors.invalid(&path, id, detail);
    }
}

/// Checks the length of a list, and returns whether its items should be validated.
fn check_max_items(errors: &mut Errors, path: &Path<'_>, length: usize, most: usize) -> bool {
    if length > most {
        errors.too_many(path, length, most);
    }
    length <= most
}

/// `ValidateCSIDriverName`, which holds for these drivers as well.
fn driver(errors: &mut Errors, path: &Path<'_>, name: &str) {
    if name.is_empty() {
        return errors.required(path, "");
    }
    if name.len() > MAX_DRIVER {
        errors.too_long(path, MAX_DRIVER);
    }
    check(errors, path, name, names::dns1123_subdomain(&name.to_lowercase()));
}

fn pool(errors: &mut Errors, path: &Path<'_>, name: &str) {
    if name.is_empty() {
        return errors.required(path, "");
    }
    if name.len() > 253 {
        errors.too_long(path, 253);
    }
    for part in name.split('/') {
        check(errors, path, part, names::dns1123_subdomain(part));
    }
}

fn label(errors: &mut Errors, path: &Path<'_>, name: &str) {
    check(errors, path, name, names::dns1123_label(name));
}

/// Validates an attribute or capacity name, `[domain/]identifier`. Upstream does not check names with more slashes.
fn qualified(errors: &mut Errors, path: &Path<'_>, name: &str) {
    let identifier = match name.split_once('/') {
        None => name,
        Some((_, rest)) if rest.contains('/') => return,
        Some((domain, rest)) => {
            match domain {
                "" => errors.invalid(path, "", "the domain must not be empty"),
                domain => driver(errors, path, domain),
            }
            if rest.is_empty() {
                return errors.invalid(path, "", "the name must not be empty");
            }
            rest
        }
    };
    if identifier.len() > MAX_IDENTIFIER {
        errors.too_long(path, MAX_IDENTIFIER);
    }
    let valid = |letter: u8| letter.is_ascii_alphanumeric() || letter == b'_';
    let starts = identifier.bytes().next().is_some_and(|first| valid(first) && !first.is_ascii_digit());
    if !starts || !identifier.bytes().all(valid) {
        let text = "a valid C identifier must start with alphabetic character or '_', followed by a string of \
                    alphanumeric characters or '_'";
        let examples = ["my_name", "MY_NAME", "MyName"];
        errors.invalid(path, identifier, &names::regex_message(text, "[A-Za-z_][A-Za-z0-9_]*", &examples));
    }
}

/// Attribute names in a claim's constraints must include the domain.
fn fully_qualified(errors: &mut Errors, path: &Path<'_>, name: &str) {
    qualified(errors, path, name);
    if !name.contains('/') {
        errors.invalid(path, name, "a fully qualified name must be a domain and a name separated by a slash");
    }
}

fn selectors(errors: &mut Errors, path: &Path<'_>, selectors: Option<&Vec<DeviceSelector>>) {
    let selectors = selectors.map_or(&[][..], Vec::as_slice);
    if !check_max_items(errors, path, selectors.len(), MAX_ITEMS) {
        return;
    }
    let mut patterns = MAX_CHECKED_PATTERNS;
    for (n, selector) in selectors.iter().enumerate() {
        let path = path.index(n);
        match &selector.cel {
            None => errors.required(&path.child("cel"), ""),
            Some(cel) => expression(errors, &path.child("cel.expression"), &cel.expression, &mut patterns),
        }
    }
}

fn expression(errors: &mut Errors, path: &Path<'_>, text: &str, patterns: &mut usize) {
    if text.len() > MAX_TEXT {
        return errors.too_long(path, MAX_TEXT);
    }
    match Selector::check(text, patterns) {
        Err(error) => errors.invalid(path, text, &error),
        Ok(selector) if selector.is_too_complex() => errors.forbidden(path, "too complex, exceeds cost limit"),
        Ok(_) => {}
    }
}

fn opaque(errors: &mut Errors, path: &Path<'_>, config: Option<&OpaqueDeviceConfiguration>) {
    let path = path.child("opaque");
    let Some(config) = config else { return errors.required(&path, "") };
    driver(errors, &path.child("driver"), &config.driver);
    raw(errors, &path.child("parameters"), &config.parameters);
}

/// Any JSON object that isn't too long.
fn raw(errors: &mut Errors, path: &Path<'_>, RawExtension(value): &RawExtension) {
    match value {
        Value::Null => errors.required(path, ""),
        Value::Object(_) if value.to_string().len() > MAX_TEXT => errors.too_long(path, MAX_TEXT),
        Value::Object(_) => {}
        _ => errors.invalid(path, "<value omitted>", "must be a valid JSON object"),
    }
}

fn tolerations(errors: &mut Errors, path: &Path<'_>, tolerations: Option<&Vec<DeviceToleration>>) {
    for (n, toleration) in tolerations.into_iter().flatten().enumerate() {
        let path = path.index(n);
        if let Some(key) = toleration.key.as_deref().filter(|key| !key.is_empty()) {
            labels::name(errors, &path.child("key"), key);
        }
        let value = toleration.value.as_deref().unwrap_or_default();
        match toleration.operator.as_deref().unwrap_or_default() {
            "Exists" if value.is_empty() => {}
            "Exists" => errors.invalid(&path.child("value"), value, "must be empty for operator `Exists`"),
            "Equal" => check(errors, &path.child("value"), value, names::label_value(value)),
            "" => errors.required(&path.child("operator"), ""),
            other => errors.not_supported(&path.child("operator"), other, &["Equal", "Exists"]),
        }
        if let Some(effect) = toleration.effect.as_deref().filter(|effect| !effect.is_empty()) {
            one_of(errors, &path.child("effect"), effect, EFFECTS);
        }
    }
}

/// Binding conditions and binding failure conditions must be set together.
fn binding(errors: &mut Errors, path: &Path<'_>, wanted: Option<&Vec<String>>, failures: Option<&Vec<String>>) {
    const MAX_CONDITIONS: usize = 4;
    let empty = Vec::new();
    let (wanted, failures) = (wanted.unwrap_or(&empty), failures.unwrap_or(&empty));
    for (name, list) in [("bindingConditions", wanted), ("bindingFailureConditions", failures)] {
        let path = path.child(name);
        if !check_max_items(errors, &path, list.len(), MAX_CONDITIONS) {
            continue;
        }
        for (n, condition) in list.iter().enumerate() {
            labels::name(errors, &path.index(n), condition);
        }
        super::unique(errors, &path, list.iter().map(String::as_str));
    }
    let both: HashSet<&String> = wanted.iter().collect();
    for (n, condition) in failures.iter().enumerate().filter(|(_, condition)| both.contains(condition)) {
        let path = path.child("bindingFailureConditions");
        errors.invalid(&path.index(n), condition, "bindingFailureConditions must not overlap with bindingConditions");
    }
    match (wanted.is_empty(), failures.is_empty()) {
        (true, false) => {
            let path = path.child("bindingConditions");
            errors.invalid(
                &path,
                super::shown(wanted),
                "bindingConditions are required to use bindingFailureConditions",
            );
        }
        (false, true) => {
            let path = path.child("bindingFailureConditions");
            let detail = "bindingFailureConditions are required to use bindingConditions";
            errors.invalid(&path, super::shown(failures), detail);
        }
        _ => {}
    }
}

/// `validateDeviceTaint`.
fn taint(errors: &mut Errors, path: &Path<'_>, taint: &DeviceTaint) {
    labels::name(errors, &path.child("key"), &taint.key);
    if let Some(value) = &taint.value {
        check(errors, &path.child("value"), value, names::label_value(value));
    }
    required_one_of(errors, &path.child("effect"), Some(&taint.effect), EFFECTS);
}

/// `validateDeviceTaintRuleSpec`.
pub fn taint_rule(errors: &mut Errors, path: &Path<'_>, spec: &DeviceTaintRuleSpec) {
    if let Some(selector) = &spec.device_selector {
        let path = path.child("deviceSelector");
        selector.driver.iter().for_each(|name| driver(errors, &path.child("driver"), name));
        selector.pool.iter().for_each(|name| pool(errors, &path.child("pool"), name));
        selector.device.iter().for_each(|name| label(errors, &path.child("device"), name));
    }
    taint(errors, &path.child("taint"), &spec.taint);
}

/// `validateDeviceClassSpec`. Unchanged parts are not validated again.
pub fn class(errors: &mut Errors, class: &DeviceClass, old: Option<&DeviceClass>) {
    let (path, empty) = (&Path::root("spec"), DeviceClassSpec::default());
    let spec = class.spec.as_ref().unwrap_or(&empty);
    let former = old.map(|old| old.spec.as_ref().unwrap_or(&empty));
    if former.is_none_or(|former| former.selectors != spec.selectors) {
        selectors(errors, &path.child("selectors"), spec.selectors.as_ref());
    }
    let configs = spec.config.as_deref().unwrap_or_default();
    let path_of_configs = path.child("config");
    if former.is_none_or(|former| former.config != spec.config)
        && check_max_items(errors, &path_of_configs, configs.len(), MAX_ITEMS)
    {
        for (n, config) in configs.iter().enumerate() {
            opaque(errors, &path_of_configs.index(n), config.opaque.as_ref());
        }
    }
    if let Some(name) = spec.extended_resource_name.as_ref().filter(|name| !super::resources::is_extended(name)) {
        errors.invalid(&path.child("extendedResourceName"), name, "must be a valid extended resource name");
    }
}
