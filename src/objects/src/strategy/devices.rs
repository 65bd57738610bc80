//! Dynamic resource allocation: device classes, claims and their templates, resource slices; taints by rule:
//! [`taints`].

pub mod taints;

use std::collections::{HashMap, HashSet};

use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{
    Device, DeviceClass, DeviceToleration, ResourceClaim, ResourceClaimSpec, ResourceClaimTemplate, ResourceSlice,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::Value;

use super::typed::{Generation, Rules, StatusPolicy};
use super::{Absent, Context, Part, SelectableField};
use crate::columns::{self, Column, NAME_AND_AGE};
use crate::defaults::fill;
use crate::devices::{consumers, is_allocated};
use crate::field::{Errors, Path};
use crate::status::quote;
use crate::validation::{devices, immutable, labels};

pub struct DeviceClassRules;

impl Rules for DeviceClassRules {
    type Object = DeviceClass;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = NAME_AND_AGE;

    fn default(class: &mut DeviceClass) {
        class.spec.get_or_insert_default();
    }

    fn validate(class: &DeviceClass, errors: &mut Errors) {
        devices::class(errors, class, None);
    }

    fn validate_update(new: &DeviceClass, old: &DeviceClass, errors: &mut Errors) {
        devices::class(errors, new, Some(old));
    }

    fn cells(class: &DeviceClass, now: Timestamp) -> Vec<Value> {
        columns::name_and_age(&class.metadata, now)
    }
}

/// A request defaults to one device.
fn default_request(
    mode: &mut Option<String>,
    count: &mut Option<i64>,
    tolerations: &mut Option<Vec<DeviceToleration>>,
) {
    fill(mode, "ExactCount");
    if mode.as_deref() == Some("ExactCount") && count.is_none_or(|count| count == 0) {
        *count = Some(1);
    }
    for toleration in tolerations.iter_mut().flatten() {
        fill(&mut toleration.operator, "Equal");
    }
}

fn default_spec(spec: &mut ResourceClaimSpec) {
    let requests = spec.devices.iter_mut().flat_map(|devices| devices.requests.iter_mut().flatten());
    for request in requests {
        if let Some(exact) = &mut request.exactly {
            default_request(&mut exact.allocation_mode, &mut exact.count, &mut exact.tolerations);
        }
        for one in request.first_available.iter_mut().flatten() {
            default_request(&mut one.allocation_mode, &mut one.count, &mut one.tolerations);
        }
    }
}

/// A stored spec with defaults applied; older releases set none.
fn with_defaults(spec: Option<&ResourceClaimSpec>) -> Option<ResourceClaimSpec> {
    let mut spec = spec.cloned().unwrap_or_default();
    default_spec(&mut spec);
    Some(spec)
}

pub struct ResourceClaimRules;

impl Rules for ResourceClaimRules {
    type Object = ResourceClaim;
    const STATUS: StatusPolicy = StatusPolicy::Apart;
    const COLUMNS: &'static [Column] = &[Column::NAME, Column::new("State", "string"), Column::AGE];

    fn default(claim: &mut ResourceClaim) {
        default_spec(claim.spec.get_or_insert_default());
    }

    fn validate(claim: &ResourceClaim, errors: &mut Errors) {
        if let Some(spec) = &claim.spec {
            devices::claim::spec(errors, &Path::root("spec"), spec);
        }
    }

    fn validate_update(new: &ResourceClaim, old: &ResourceClaim, errors: &mut Errors) {
        immutable(errors, &Path::root("spec"), &new.spec, &with_defaults(old.spec.as_ref()));
    }

    /// Drop the status of deallocated devices.
    fn prepare_part(_part: Part, new: &mut ResourceClaim, old: &ResourceClaim) {
        let given = |claim: &ResourceClaim| -> HashSet<[String; 3]> {
            let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
            let results = allocation.and_then(|allocation| allocation.devices.as_ref()?.results.as_ref());
            let id = |one: &k8s_openapi::api::resource::v1::DeviceRequestAllocationResult| {
                [one.driver.clone(), one.pool.clone(), one.device.clone()]
            };
            results.into_iter().flatten().map(id).collect()
        };
        let (former, current) = (given(old), given(new));
        let Some(status) = &mut new.status else { return };
        if let Some(devices) = &mut status.devices {
            devices.retain(|one| {
                let id = [one.driver.clone(), one.pool.clone(), one.device.clone()];
                current.contains(&id) || !former.contains(&id)
            });
        }
        status.devices = status.devices.take().filter(|devices| !devices.is_empty());
    }

    fn validate_part(_part: Part, new: &ResourceClaim, old: &ResourceClaim, errors: &mut Errors) {
        devices::claim::status(errors, new, old);
    }

    fn cells(claim: &ResourceClaim, now: Timestamp) -> Vec<Value> {
        vec![columns::name(&claim.metadata), state(claim).into(), columns::age(&claim.metadata, now)]
    }
}

fn state(claim: &ResourceClaim) -> String {
    let going = claim.metadata.deletion_timestamp.is_some();
    let states = [
        going.then_some("deleted"),
        (!going && !is_allocated(claim)).then_some("pending"),
        is_allocated(claim).then_some("allocated"),
        (is_allocated(claim) && !consumers(claim).is_empty()).then_some("reserved"),
    ];
    states.into_iter().flatten().collect::<Vec<_>>().join(",")
}

pub struct ResourceClaimTemplateRules;

impl Rules for ResourceClaimTemplateRules {
    type Object = ResourceClaimTemplate;
    const COLUMNS: &'static [Column] = NAME_AND_AGE;

    fn default(template: &mut ResourceClaimTemplate) {
        default_spec(template.spec.get_or_insert_default().spec.get_or_insert_default());
    }

    fn validate(template: &ResourceClaimTemplate, errors: &mut Errors) {
        let path = Path::root("spec");
        let Some(spec) = &template.spec else { return };
        if let Some(meta) = &spec.metadata {
            let path = path.child("metadata");
            labels::labels(errors, &path.child("labels"), meta.labels.as_ref());
            labels::annotations(errors, &path.child("annotations"), meta.annotations.as_ref());
        }
        if let Some(spec) = &spec.spec {
            devices::claim::spec(errors, &path.child("spec"), spec);
        }
    }

    fn validate_update(new: &ResourceClaimTemplate, old: &ResourceClaimTemplate, errors: &mut Errors) {
        let mut former = old.spec.clone().unwrap_or_default();
        former.spec = with_defaults(former.spec.as_ref());
        immutable(errors, &Path::root("spec"), &new.spec, &Some(former));
    }

    fn cells(template: &ResourceClaimTemplate, now: Timestamp) -> Vec<Value> {
        columns::name_and_age(&template.metadata, now)
    }
}

pub struct ResourceSliceRules;

impl Rules for ResourceSliceRules {
    type Object = ResourceSlice;
    const GENERATION: Generation = Generation::Spec;
    const FIELDS: &'static [SelectableField] = &[
        SelectableField { label: "metadata.name", path: &["metadata", "name"], absent: Absent::Text("") },
        SelectableField { label: "spec.nodeName", path: &["spec", "nodeName"], absent: Absent::Text("") },
        SelectableField { label: "spec.driver", path: &["spec", "driver"], absent: Absent::Text("") },
        SelectableField { label: "spec.pool.name", path: &["spec", "pool", "name"], absent: Absent::Text("") },
    ];
    const COLUMNS: &'static [Column] = &[
        Column::NAME,
        Column::new("Node", "string"),
        Column::new("Driver", "string"),
        Column::new("Pool", "string"),
        Column::AGE,
    ];

    /// `tolerationSeconds` counts from the time the server saw the taint.
    fn prepare_create(slice: &mut ResourceSlice, context: &Context<'_>) {
        let devices = slice.spec.devices.iter_mut().flatten();
        for taint in devices.flat_map(|device| device.taints.iter_mut().flatten()) {
            taint.time_added.get_or_insert(Time(context.now));
        }
    }

    fn stamp(_part: Part, new: &mut ResourceSlice, old: &ResourceSlice, now: Timestamp) {
        let former: HashMap<&str, &Device> =
            old.spec.devices.iter().flatten().map(|device| (device.name.as_str(), device)).collect();
        for device in new.spec.devices.iter_mut().flatten() {
            let known = former.get(device.name.as_str()).and_then(|former| former.taints.as_deref());
            for taint in device.taints.iter_mut().flatten() {
                known.unwrap_or_default().iter().for_each(|former| taints::keep_time(taint, former));
                taint.time_added.get_or_insert(Time(now));
            }
        }
    }

    fn warnings(slice: &ResourceSlice, _old: Option<&Self::Object>) -> Vec<String> {
        let driver = &slice.spec.driver;
        let message = || {
            let name = quote(driver);
            format!("spec.driver: driver names should be lowercase; {name} contains uppercase characters")
        };
        driver.contains(char::is_uppercase).then(message).into_iter().collect()
    }

    fn validate(slice: &ResourceSlice, errors: &mut Errors) {
        devices::slice::slice(errors, slice, None);
    }

    fn validate_update(new: &ResourceSlice, old: &ResourceSlice, errors: &mut Errors) {
        devices::slice::slice(errors, new, Some(old));
    }

    fn cells(slice: &ResourceSlice, now: Timestamp) -> Vec<Value> {
        let spec = &slice.spec;
        vec![
            columns::name(&slice.metadata),
            spec.node_name.clone().unwrap_or_default().into(),
            spec.driver.clone().into(),
            spec.pool.name.clone().into(),
            columns::age(&slice.metadata, now),
        ]
    }
}

/// Validation tests for ResourceClaims, DeviceClasses and ResourceSlices, with upstream's messages.
#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::strategy::typed::Typed;
    use crate::strategy::{Context, Strategy};

    fn create<R: Rules>(mut object: Value, namespace: Option<&str>) -> Result<Value, String> {
        object["metadata"] = json!({"name": "x"});
        let strategy = Typed::<R>::NEW;
        let object = strategy.decode(object).unwrap();
        strategy.create(object, &Context::sample(namespace)).map_err(|status| status.to_string())
    }

    fn claim(devices: Value) -> Result<Value, String> {
        create::<ResourceClaimRules>(json!({"spec": {"devices": devices}}), Some("ns"))
    }

    fn refused(result: Result<Value, String>, wanted: &str) {
        let error = result.unwrap_err();
        assert!(error.contains(wanted), "{error}");
    }

    #[test]
    fn request_defaults_to_one_device() {
        let made = claim(json!({"requests": [{"name": "gpu", "exactly": {"deviceClassName": "gpu"}}]})).unwrap();
        let exact = &made["spec"]["devices"]["requests"][0]["exactly"];
        assert_eq!((&exact["allocationMode"], &exact["count"]), (&json!("ExactCount"), &json!(1)));
    }

    #[test]
    fn claim_stored_without_defaults_can_be_updated() {
        let exact = json!({"requests": [{"name": "gpu", "exactly": {"deviceClassName": "gpu"}}]});
        let meta = json!({"name": "x", "namespace": "ns", "uid": "u", "resourceVersion": "1", "finalizers": ["a/b"]});
        let claim = json!({"metadata": meta, "spec": {"devices": exact}, "status": {}});
        let template = json!({"metadata": meta, "spec": {"spec": {"devices": exact}}});
        let strategies: [(&dyn Strategy, Value); 2] =
            [(&Typed::<ResourceClaimRules>::NEW, claim), (&Typed::<ResourceClaimTemplateRules>::NEW, template)];
        for (strategy, old) in strategies {
            let mut new = old.clone();
            new["metadata"]["finalizers"] = json!([]);
            strategy.update(Part::Main, new, &old, &Context::sample(Some("ns"))).unwrap();
        }
    }

    #[test]
    fn malformed_claims_are_refused_with_the_field() {
        let request = |exact: Value| json!({"requests": [{"name": "gpu", "exactly": exact}]});
        refused(
            claim(json!({"requests": [{"name": "gpu"}]})),
            "exactly one of `exactly` or `firstAvailable` is required",
        );
        refused(claim(request(json!({}))), "spec.devices.requests[0].exactly.deviceClassName: Required value");
        let all = json!({"deviceClassName": "gpu", "allocationMode": "All", "count": 2});
        refused(claim(request(all)), "must not be specified when allocationMode is 'All'");
        let selector = json!({"deviceClassName": "gpu", "selectors": [{"cel": {"expression": "device.driver"}}]});
        refused(claim(request(selector)), "selectors[0].cel.expression: Invalid value");
        let mut unknown = request(json!({"deviceClassName": "gpu"}));
        unknown["constraints"] = json!([{"requests": ["other"], "matchAttribute": "v.com/numa"}]);
        refused(claim(unknown), "spec.devices.constraints[0].requests[0]: Invalid value: \"other\"");
        let mut short = request(json!({"deviceClassName": "gpu"}));
        short["constraints"] = json!([{"matchAttribute": "numa"}]);
        refused(claim(short), "a fully qualified name must be a domain and a name separated by a slash");
    }

    fn allocated(results: Value, consumers: Value) -> Value {
        json!({"allocation": {"devices": {"results": results}}, "reservedFor": consumers})
    }

    #[test]
    fn validates_status_and_allocation_is_immutable() {
        let strategy = Typed::<ResourceClaimRules>::NEW;
        let mut made = claim(json!({"requests": [{"name": "gpu", "exactly": {"deviceClassName": "gpu"}}]})).unwrap();
        made["metadata"]["resourceVersion"] = json!("1");
        let update = |old: &Value, status: Value| {
            let mut new = old.clone();
            new["status"] = status;
            strategy.update(Part::Status, new, old, &Context::sample(Some("ns"))).map_err(|status| status.to_string())
        };
        let pods = json!([{"resource": "pods", "name": "p", "uid": "u"}]);
        refused(update(&made, json!({"reservedFor": pods})), "may not be specified when `allocated` is not set");
        let device = |name: &str| json!([{"request": "gpu", "driver": "v.com", "pool": "n", "device": name}]);
        let given = update(&made, allocated(device("gpu-0"), pods.clone())).unwrap();
        refused(update(&given, allocated(device("gpu-1"), pods)), "status.allocation: Invalid value");

        let mut told = given["status"].clone();
        told["devices"] = json!([{"driver": "v.com", "pool": "n", "device": "gpu-1"}]);
        refused(update(&given, told.clone()), "must be an allocated device in the claim");
        told["devices"][0]["device"] = json!("gpu-0");
        let told = update(&given, told).unwrap();
        let mut back = told["status"].clone();
        back["allocation"] = Value::Null;
        back["reservedFor"] = Value::Null;
        let back = update(&told, back).unwrap();
        assert_eq!(back["status"].get("devices"), None, "what was said of devices goes with them");
    }

    fn slice(spec: Value) -> Result<Value, String> {
        let mut whole = json!({"driver": "v.com", "nodeName": "n", "pool": {"name": "n", "generation": 1, "resourceSliceCount": 1}});
        crate::patch::merge_patch(&mut whole, spec);
        create::<ResourceSliceRules>(json!({"spec": whole}), None)
    }

    #[test]
    fn validates_slice_node_selection_and_devices() {
        assert!(slice(json!({"devices": [{"name": "gpu-0", "attributes": {"model": {"string": "A100"}}}]})).is_ok());
        refused(slice(json!({"allNodes": true})), "but multiple fields are set");
        refused(slice(json!({"nodeName": null})), "exactly one of `nodeName`, `nodeSelector`, `allNodes`");
        refused(slice(json!({"devices": [{"name": "GPU"}]})), "spec.devices[0].name: Invalid value: \"GPU\"");
        refused(slice(json!({"devices": [{"name": "a"}, {"name": "a"}]})), "spec.devices[1]: Duplicate value: \"a\"");
        let two = json!({"devices": [{"name": "a", "attributes": {"m": {"string": "x", "int": 1}}}]});
        refused(slice(two), "exactly one value must be specified");
        let version = json!({"devices": [{"name": "a", "attributes": {"v": {"version": "570.124.06"}}}]});
        refused(slice(version), "must be a string compatible with semver.org spec 2.0.0");
        let policy = json!({"default": "1", "validRange": {"min": "1", "step": "2"}});
        let capacity = json!({"m": {"value": "8", "requestPolicy": policy}});
        let mut device = json!({"name": "a", "capacity": capacity});
        refused(slice(json!({"devices": [device]})), "allowMultipleAllocations must be true");
        device["allowMultipleAllocations"] = json!(true);
        assert!(slice(json!({"devices": [device]})).is_ok());
        device["capacity"]["m"]["requestPolicy"]["default"] = json!("2");
        refused(slice(json!({"devices": [device]})), "value is not a multiple of a given step (2) from (1)");
        refused(slice(json!({"devices": vec![json!({"name": "a"}); 129]})), "must have at most 128 items");
    }

    #[test]
    fn validates_extended_resource_name() {
        let class = |name: &str| create::<DeviceClassRules>(json!({"spec": {"extendedResourceName": name}}), None);
        assert!(class("nvidia.com/gpu").is_ok());
        refused(
            class("cpu"),
            "spec.extendedResourceName: Invalid value: \"cpu\": must be a valid extended resource name",
        );
    }

    #[test]
    fn taint_time_resets_when_effect_changes() {
        const NOW: &str = "2026-01-02T03:04:05Z";
        const BEFORE: &str = "2026-01-01T00:00:00Z";
        let taint = |effect: &str| json!({"key": "v.com/broken", "effect": effect});
        let mut old = slice(json!({"devices": [{"name": "a", "taints": [taint("NoSchedule")]}]})).unwrap();
        assert_eq!(old["spec"]["devices"][0]["taints"][0]["timeAdded"], NOW);
        old["metadata"]["resourceVersion"] = json!("1");
        old["spec"]["devices"][0]["taints"][0]["timeAdded"] = json!(BEFORE);
        let mut rule =
            create::<taints::DeviceTaintRuleRules>(json!({"spec": {"taint": taint("NoSchedule")}}), None).unwrap();
        rule["metadata"]["resourceVersion"] = json!("1");
        rule["spec"]["taint"]["timeAdded"] = json!(BEFORE);
        for (effect, since) in [("NoSchedule", BEFORE), ("NoExecute", NOW)] {
            let mut new = old.clone();
            new["spec"]["devices"][0]["taints"][0] = taint(effect);
            let made = Typed::<ResourceSliceRules>::NEW.update(Part::Main, new, &old, &Context::sample(None)).unwrap();
            assert_eq!(made["spec"]["devices"][0]["taints"][0]["timeAdded"], since, "{effect}");
            let mut new = rule.clone();
            new["spec"]["taint"]["effect"] = json!(effect);
            let strategy = Typed::<taints::DeviceTaintRuleRules>::NEW;
            let made = strategy.update(Part::Main, new, &rule, &Context::sample(None)).unwrap();
            assert_eq!(made["spec"]["taint"]["timeAdded"], since, "{effect}");
        }
    }

    #[test]
    fn accepts_what_upstream_accepts() {
        let names = json!({"a/b/c": {"int": 1}, "lists": {"strings": ["x", "y"]}});
        assert!(slice(json!({"devices": [{"name": "a", "attributes": names}]})).is_ok());
        let long = json!({"l": {"strings": ["x", "y".repeat(65)]}});
        refused(slice(json!({"devices": [{"name": "a", "attributes": long}]})), "attributes[l].strings[1]: Too long");
        let many = json!({"l": {"ints": vec![1; 49]}});
        refused(slice(json!({"devices": [{"name": "a", "attributes": many}]})), "attribute values must not exceed 48");
        let mut both = json!({"requests": [{"name": "gpu", "exactly": {"deviceClassName": "gpu"}}]});
        both["constraints"] = json!([{"matchAttribute": "v.com/numa", "distinctAttribute": "v.com/index"}]);
        assert!(claim(both).is_ok());
    }

    #[test]
    fn device_shares_have_unique_ids() {
        let strategy = Typed::<ResourceClaimRules>::NEW;
        let mut made = claim(json!({"requests": [{"name": "gpu", "exactly": {"deviceClassName": "gpu"}}]})).unwrap();
        made["metadata"]["resourceVersion"] = json!("1");
        let give = |share: &str| {
            let device = json!([{"request": "gpu", "driver": "v.com", "pool": "n", "device": "a", "shareID": share}]);
            let mut new = made.clone();
            new["status"] = allocated(device, Value::Null);
            strategy.update(Part::Status, new, &made, &Context::sample(Some("ns"))).map_err(|status| status.to_string())
        };
        assert!(give("0f8fad5b-d9cb-469f-a165-70867728950e").is_ok());
        refused(give("0F8FAD5B-d9cb-469f-a165-70867728950e"), "uid must be in RFC 4122 normalized form");
        refused(give("x"), "shareID: Invalid value: \"x\": error validating uid: invalid UUID length: 1");
    }
}
