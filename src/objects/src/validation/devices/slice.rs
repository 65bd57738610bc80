//! Validation of ResourceSlices: devices, attributes, taints, shared counters and capacities.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::NodeSelector;
use k8s_openapi::api::resource::v1::{
    CapacityRequestPolicy, CapacityRequestPolicyRange, Counter, Device, DeviceAttribute, DeviceTaint, ResourceSlice,
    ResourceSliceSpec,
};

use super::{binding, check_max_items, driver, label, pool, qualified};
use crate::field::{BadValue, Errors, Path};
use crate::names;
use crate::quantity::Quantity;
use crate::validation::{check, immutable, unique};

const MAX_DEVICES: usize = 128;
/// The device limit if any device has taints, counters or list attributes.
const MAX_DEVICES_WITH_MORE: usize = 64;
const MAX_ATTRIBUTES: usize = 32;
/// Each item of a list attribute counts as one value.
const MAX_ATTRIBUTE_VALUES: usize = 48;
const MAX_VALUE: usize = 64;
const MAX_COUNTERS: usize = 32;

/// `validateResourceSliceSpec`.
pub fn slice(errors: &mut Errors, slice: &ResourceSlice, old: Option<&ResourceSlice>) {
    let (path, spec) = (&Path::root("spec"), &slice.spec);
    driver(errors, &path.child("driver"), &spec.driver);
    let at = path.child("pool");
    pool(errors, &at.child("name"), &spec.pool.name);
    if spec.pool.resource_slice_count <= 0 {
        let (path, count) = (at.child("resourceSliceCount"), spec.pool.resource_slice_count);
        errors.invalid(&path, count, "must be greater than zero");
    }
    if spec.pool.generation < 0 {
        errors.invalid(&at.child("generation"), spec.pool.generation, "must be greater than or equal to zero");
    }
    if let Some(ResourceSlice { spec: old, .. }) = old {
        immutable(errors, &at.child("name"), &spec.pool.name, &old.pool.name);
        immutable(errors, &path.child("driver"), &spec.driver, &old.driver);
        immutable(errors, &path.child("nodeName"), &spec.node_name, &old.node_name);
    }
    node_selection(errors, path, spec);
    let devices = spec.devices.as_deref().unwrap_or_default();
    if spec.shared_counters.is_some() && spec.devices.is_some() {
        errors.invalid(path, "", "only one of `sharedCounters` or `devices` is allowed");
    }
    // Unchanged devices are not revalidated, because the rules may have become stricter.
    if old.is_none_or(|old| old.spec.devices != spec.devices) {
        let path = path.child("devices");
        if check_max_items(errors, &path, devices.len(), max_devices(devices)) {
            devices.iter().enumerate().for_each(|(n, one)| device(errors, &path.index(n), one));
            unique(errors, &path, devices.iter().map(|device| device.name.as_str()));
        }
    }
    let each = spec.per_device_node_selection == Some(true);
    for (n, device) in devices.iter().enumerate() {
        device_node_selection(errors, &path.child("devices").index(n), device, each);
    }
    counters(errors, path, spec);
}

fn max_devices(devices: &[Device]) -> usize {
    let listed = |attribute: &DeviceAttribute| {
        attribute.bools.is_some()
            || attribute.ints.is_some()
            || attribute.strings.is_some()
            || attribute.versions.is_some()
    };
    let more = |device: &Device| {
        device.taints.as_ref().is_some_and(|taints| !taints.is_empty())
            || device.consumes_counters.as_ref().is_some_and(|counters| !counters.is_empty())
            || device.attributes.iter().flatten().any(|(_, attribute)| listed(attribute))
    };
    if devices.iter().any(more) { MAX_DEVICES_WITH_MORE } else { MAX_DEVICES }
}

/// A node selector must have exactly one term, because the selectors of several slices are combined.
fn one_term(errors: &mut Errors, path: &Path<'_>, selector: &NodeSelector) {
    if selector.node_selector_terms.len() != 1 {
        let terms = BadValue::json(&selector.node_selector_terms);
        errors.invalid(&path.child("nodeSelectorTerms"), terms, "must have exactly one node selector term");
    }
}

/// The node selection fields that are set. A false flag counts as unset.
fn node_selection_fields(
    errors: &mut Errors,
    path: &Path<'_>,
    node: Option<&String>,
    selector: Option<&NodeSelector>,
    flags: &[(&'static str, Option<bool>)],
) -> Vec<&'static str> {
    let mut set = Vec::new();
    match node.map(String::as_str) {
        None => {}
        Some("") => errors.invalid(&path.child("nodeName"), "", "must be either unset or set to a non-empty string"),
        Some(name) => {
            set.push("nodeName");
            check(errors, &path.child("nodeName"), name, names::dns1123_subdomain(name));
        }
    }
    if let Some(selector) = selector {
        set.push("nodeSelector");
        crate::validation::pod::node_selector(errors, &path.child("nodeSelector"), selector);
    }
    for (name, flag) in flags {
        match flag {
            None => {}
            Some(true) => set.push(*name),
            Some(false) => errors.invalid(&path.child(name), false, "must be either unset or set to true"),
        }
    }
    set
}

fn node_selection(errors: &mut Errors, path: &Path<'_>, spec: &ResourceSliceSpec) {
    const NODE_SELECTION_REQUIRED: &str =
        "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    let flags = [("allNodes", spec.all_nodes), ("perDeviceNodeSelection", spec.per_device_node_selection)];
    let set = node_selection_fields(errors, path, spec.node_name.as_ref(), spec.node_selector.as_ref(), &flags);
    if let Some(selector) = &spec.node_selector {
        one_term(errors, &path.child("nodeSelector"), selector);
    }
    match set.as_slice() {
        [] => errors.required(path, NODE_SELECTION_REQUIRED),
        [_] => {}
        several => {
            let several = format!("{{`{}`}}", several.join("`, `"));
            errors.invalid(path, &several, &format!("{NODE_SELECTION_REQUIRED}, but multiple fields are set"));
        }
    }
}

fn device_node_selection(errors: &mut Errors, path: &Path<'_>, device: &Device, each: bool) {
    let (node, selector) = (device.node_name.as_ref(), device.node_selector.as_ref());
    if !each {
        if node.is_some() || selector.is_some() || device.all_nodes.is_some() {
            let detail = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set \
                          to true in the ResourceSlice spec";
            errors.invalid(path, BadValue::display("null"), detail);
        }
        return;
    }
    let detail = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when `perDeviceNodeSelection` is \
                  set to true in the ResourceSlice spec";
    match node_selection_fields(errors, path, node, selector, &[("allNodes", device.all_nodes)]).as_slice() {
        [] => errors.required(path, detail),
        [_] => {}
        several => errors.invalid(path, &format!("{{`{}`}}", several.join("`, `")), detail),
    }
}

fn device(errors: &mut Errors, path: &Path<'_>, device: &Device) {
    label(errors, &path.child("name"), &device.name);
    let count = device.attributes.as_ref().map_or(0, BTreeMap::len) + device.capacity.as_ref().map_or(0, BTreeMap::len);
    if count > MAX_ATTRIBUTES {
        let detail = format!("the total number of attributes and capacities must not exceed {MAX_ATTRIBUTES}");
        return errors.invalid(path, count, &detail);
    }
    let count = device.attributes.iter().flatten().map(|(_, attribute)| values(attribute)).sum::<usize>();
    if count > MAX_ATTRIBUTE_VALUES {
        let detail = format!("the total number of attribute values must not exceed {MAX_ATTRIBUTE_VALUES}");
        return errors.invalid(path, count, &detail);
    }
    let at = path.child("attributes");
    for (name, value) in device.attributes.iter().flatten() {
        qualified(errors, &at, name);
        attribute(errors, &at.key(name), value);
    }
    let at = path.child("capacity");
    let shared = device.allow_multiple_allocations == Some(true);
    for (name, capacity) in device.capacity.iter().flatten() {
        qualified(errors, &at, name);
        let at = at.key(name);
        let path = at.child("requestPolicy");
        match &capacity.request_policy {
            Some(_) if !shared => errors.forbidden(&path, "allowMultipleAllocations must be true"),
            Some(policy) => self::policy(errors, &path, policy, Quantity::of(&capacity.value)),
            None => {}
        }
    }
    taints(errors, &path.child("taints"), device.taints.as_deref().unwrap_or_default());
    let consumed = device.consumes_counters.as_deref().unwrap_or_default();
    let at = path.child("consumesCounters");
    if check_max_items(errors, &at, consumed.len(), 2) {
        for (n, one) in consumed.iter().enumerate() {
            counter_set(errors, &at.index(n), "counterSet", &one.counter_set, &one.counters);
        }
        unique(errors, &at, consumed.iter().map(|one| one.counter_set.as_str()));
    }
    binding(errors, path, device.binding_conditions.as_ref(), device.binding_failure_conditions.as_ref());
}

/// How many values an attribute has.
fn values(attribute: &DeviceAttribute) -> usize {
    let lists = attribute.bools.as_ref().map_or(0, Vec::len)
        + attribute.ints.as_ref().map_or(0, Vec::len)
        + attribute.strings.as_ref().map_or(0, Vec::len)
        + attribute.versions.as_ref().map_or(0, Vec::len);
    lists.max(1)
}

fn attribute(errors: &mut Errors, path: &Path<'_>, attribute: &DeviceAttribute) {
    let lists = [
        ("bools", attribute.bools.as_ref().map(Vec::len)),
        ("ints", attribute.ints.as_ref().map(Vec::len)),
        ("strings", attribute.strings.as_ref().map(Vec::len)),
        ("versions", attribute.versions.as_ref().map(Vec::len)),
    ];
    let single =
        [attribute.bool.is_some(), attribute.int.is_some(), attribute.string.is_some(), attribute.version.is_some()];
    for (name, _) in lists.iter().filter(|(_, length)| *length == Some(0)) {
        errors.invalid(&path.child(name), BadValue::display("[]"), "must not be empty if specified");
    }
    attribute.string.iter().for_each(|value| text(errors, &path.child("string"), value));
    attribute.version.iter().for_each(|value| version(errors, &path.child("version"), value));
    let (strings, versions) = (path.child("strings"), path.child("versions"));
    for (n, value) in attribute.strings.iter().flatten().enumerate() {
        text(errors, &strings.index(n), value);
    }
    for (n, value) in attribute.versions.iter().flatten().enumerate() {
        version(errors, &versions.index(n), value);
    }
    let set = lists.iter().filter(|(_, length)| length.is_some()).count() + single.iter().filter(|set| **set).count();
    match set {
        1 => {}
        0 => errors.invalid(path, "", "exactly one value must be specified"),
        _ => errors.invalid(path, BadValue::json(attribute), "exactly one value must be specified"),
    }
}

fn text(errors: &mut Errors, path: &Path<'_>, value: &str) {
    if value.len() > MAX_VALUE {
        errors.too_long(path, MAX_VALUE);
    }
}

fn version(errors: &mut Errors, path: &Path<'_>, value: &str) {
    if expressions::internal::Value::semver(value).is_err() {
        errors.invalid(path, value, "must be a string compatible with semver.org spec 2.0.0");
    }
    text(errors, path, value);
}

fn taints(errors: &mut Errors, path: &Path<'_>, taints: &[DeviceTaint]) {
    const MAX_TAINTS: usize = 16;
    if !check_max_items(errors, path, taints.len(), MAX_TAINTS) {
        return;
    }
    for (n, taint) in taints.iter().enumerate() {
        super::taint(errors, &path.index(n), taint);
    }
}

fn counters(errors: &mut Errors, path: &Path<'_>, spec: &ResourceSliceSpec) {
    const MAX_SETS: usize = 8;
    let (path, sets) = (path.child("sharedCounters"), spec.shared_counters.as_deref().unwrap_or_default());
    if check_max_items(errors, &path, sets.len(), MAX_SETS) {
        for (n, set) in sets.iter().enumerate() {
            counter_set(errors, &path.index(n), "name", &set.name, &set.counters);
        }
        unique(errors, &path, sets.iter().map(|set| set.name.as_str()));
    }
}

fn counter_set(errors: &mut Errors, path: &Path<'_>, field: &str, name: &str, counters: &BTreeMap<String, Counter>) {
    match name {
        "" => errors.required(&path.child(field), ""),
        name => label(errors, &path.child(field), name),
    }
    let path = path.child("counters");
    if counters.is_empty() {
        errors.required(&path, "");
    }
    if check_max_items(errors, &path, counters.len(), MAX_COUNTERS) {
        counters.keys().for_each(|name| label(errors, &path, name));
    }
}

/// Validates the request policy for a shared device's capacity.
fn policy(errors: &mut Errors, path: &Path<'_>, policy: &CapacityRequestPolicy, all: Quantity) {
    const MAX_OPTIONS: usize = 10;
    let values = policy.valid_values.as_deref().unwrap_or_default();
    if !values.is_empty() && policy.valid_range.is_some() {
        let detail = "exactly one policy can be specified, cannot specify \"validValues\" and \"validRange\" at the same \
                      time";
        return errors.forbidden(path, detail);
    }
    let default = policy.default.as_ref().map(Quantity::of);
    if let Some(range) = &policy.valid_range {
        match default {
            None => errors.required(&path.child("default"), "required when validRange is defined"),
            Some(default) => self::range(errors, &path.child("validRange"), range, default, all),
        }
    }
    if values.is_empty() {
        return;
    }
    let Some(default) = default else {
        return errors.required(&path.child("default"), "required when validValues is defined");
    };
    let path = path.child("validValues");
    if !check_max_items(errors, &path, values.len(), MAX_OPTIONS) {
        return;
    }
    let options: Vec<Quantity> = values.iter().map(Quantity::of).collect();
    for (n, pair) in options.windows(2).enumerate().filter(|(_, pair)| pair[0] > pair[1]) {
        errors.invalid(&path.index(n + 1), &pair[1].to_string(), "values must be sorted in ascending order");
    }
    for (n, option) in options.iter().enumerate().filter(|(_, option)| **option > all) {
        let detail = format!("option is larger than capacity value: {all}");
        errors.invalid(&path.index(n), &option.to_string(), &detail);
    }
    let whole: Vec<String> = options.iter().map(|option| option.value().to_string()).collect();
    unique(errors, &path, whole.iter().map(String::as_str));
    if !options.contains(&default) {
        errors.invalid(&path, &default.to_string(), "default value is not valid according to the requestPolicy");
    }
}

fn range(errors: &mut Errors, path: &Path<'_>, range: &CapacityRequestPolicyRange, default: Quantity, all: Quantity) {
    let least = Quantity::of(&range.min);
    let most = range.max.as_ref().map(Quantity::of);
    let mut refuse = |field: &str, value: Quantity, detail: String| {
        errors.invalid(&path.child(field), &value.to_string(), &detail);
    };
    if least > all {
        refuse("min", least, format!("min is larger than capacity value: {all}"));
    }
    if default < least {
        refuse("min", default, format!("default is less than min: {least}"));
    }
    if let Some(most) = most {
        if least > most {
            refuse("max", least, format!("min is larger than max: {most}"));
        }
        if most > all {
            refuse("max", most, format!("max is larger than capacity value: {all}"));
        }
        if default > most {
            refuse("max", default, format!("default is more than max: {most}"));
        }
    }
    let Some(step) = range.step.as_ref().map(Quantity::of) else { return };
    if step <= Quantity::ZERO {
        return refuse("step", step, "must be greater than zero".to_owned());
    }
    if least + step > all {
        let sum = least + step;
        refuse("step", step, format!("one step {sum} is larger than capacity value: {all}"));
    }
    for value in [Some(default), most].into_iter().flatten() {
        if value.value().saturating_sub(least.value()) % step.value() != 0 {
            refuse("step", value, format!("value is not a multiple of a given step ({step}) from ({least})"));
        }
    }
}
