//! Strategies for StorageClasses, CSI objects and VolumeAttachments. See [`migration`] for StorageVersionMigrations.

mod checks;
pub mod migration;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::TopologySelectorTerm;
use k8s_openapi::api::storage::v1;
use serde_json::Value;

use super::typed::{Generation, Rules, StatusPolicy};
use super::{Context, Part};
use crate::columns::{self, Column};
use crate::defaults::{fill, fill_value};
use crate::field::{Errors, Path};
use crate::quantity::Quantity;
use crate::validation::storage::driver_name;
use crate::validation::{check, immutable, labels, one_of, text, unique};
use crate::{names, warnings};

pub struct StorageClassRules;

impl Rules for StorageClassRules {
    type Object = v1::StorageClass;
    const COLUMNS: &'static [Column] = columns::cluster::STORAGE_CLASS;

    fn default(class: &mut v1::StorageClass) {
        fill(&mut class.reclaim_policy, "Delete");
        fill(&mut class.volume_binding_mode, "Immediate");
    }

    fn validate(class: &v1::StorageClass, errors: &mut Errors) {
        checks::provisioner(errors, &Path::root("provisioner"), &class.provisioner);
        checks::parameters(errors, &Path::root("parameters"), class.parameters.as_ref());
        let policy = text(class.reclaim_policy.as_ref());
        one_of(errors, &Path::root("reclaimPolicy"), policy, &["Delete", "Retain"]);
        let mode = text(class.volume_binding_mode.as_ref());
        one_of(errors, &Path::root("volumeBindingMode"), mode, &["Immediate", "WaitForFirstConsumer"]);
        allowed_topologies(errors, class.allowed_topologies.as_deref().unwrap_or_default());
    }

    fn validate_update(new: &v1::StorageClass, old: &v1::StorageClass, errors: &mut Errors) {
        Self::validate(new, errors);
        let said = |class: &v1::StorageClass| class.parameters.clone().filter(|parameters| !parameters.is_empty());
        immutable(errors, &Path::root("parameters"), &said(new), &said(old));
        immutable(errors, &Path::root("provisioner"), &new.provisioner, &old.provisioner);
        immutable(errors, &Path::root("reclaimPolicy"), &new.reclaim_policy, &old.reclaim_policy);
        let mode = Path::root("volumeBindingMode");
        immutable(errors, &mode, &new.volume_binding_mode, &old.volume_binding_mode);
    }

    fn warnings(class: &v1::StorageClass, _old: Option<&Self::Object>) -> Vec<String> {
        warnings::storage_class(class)
    }

    fn cells(class: &v1::StorageClass, now: Timestamp) -> Vec<Value> {
        columns::cluster::storage_class(class, now)
    }
}

/// `validateAllowedTopologies`: each label needs at least one value, and duplicates are rejected. A term without labels
/// is reported as a duplicate.
fn allowed_topologies(errors: &mut Errors, topologies: &[TopologySelectorTerm]) {
    let path = &Path::root("allowedTopologies");
    let mut known: BTreeSet<BTreeMap<&str, BTreeSet<&str>>> = BTreeSet::from([BTreeMap::new()]);
    for (n, term) in topologies.iter().enumerate() {
        let path = &path.index(n);
        let path = &path.child("matchLabelExpressions");
        let mut expressions = BTreeMap::new();
        for (n, wanted) in term.match_label_expressions.iter().flatten().enumerate() {
            let path = &path.index(n);
            if wanted.values.is_empty() {
                errors.required(&path.child("values"), "");
            }
            unique(errors, &path.child("values"), wanted.values.iter().map(String::as_str));
            labels::name(errors, &path.child("key"), &wanted.key);
            let values = wanted.values.iter().map(String::as_str).collect();
            if expressions.insert(wanted.key.as_str(), values).is_some() {
                errors.duplicate(&path.child("key"), &wanted.key);
            }
        }
        if !known.insert(expressions) {
            errors.duplicate(path, "");
        }
    }
}

const TOKENS_IN_SECRETS: &str = "spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set to true to prevent \
                                 possible logging of tokens in volume attributes";

pub struct CsiDriverRules;

impl Rules for CsiDriverRules {
    type Object = v1::CSIDriver;
    const UNCONDITIONAL_UPDATE: bool = false;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::cluster::CSI_DRIVER;

    /// Upstream sets the generation only when the spec changes.
    fn prepare_create(driver: &mut v1::CSIDriver, _context: &Context<'_>) {
        driver.metadata.generation = None;
    }

    fn default(driver: &mut v1::CSIDriver) {
        let spec = &mut driver.spec;
        fill_value(&mut spec.attach_required, true);
        fill_value(&mut spec.pod_info_on_mount, false);
        fill_value(&mut spec.storage_capacity, false);
        fill(&mut spec.fs_group_policy, "ReadWriteOnceWithFSType");
        fill_value(&mut spec.requires_republish, false);
        fill_value(&mut spec.se_linux_mount, false);
        if spec.volume_lifecycle_modes.as_ref().is_none_or(Vec::is_empty) {
            spec.volume_lifecycle_modes = Some(vec!["Persistent".to_owned()]);
        }
    }

    fn validate(driver: &v1::CSIDriver, errors: &mut Errors) {
        let path = &Path::root("spec");
        let policies = ["File", "None", "ReadWriteOnceWithFSType"];
        one_of(errors, &path.child("fsGroupPolicy"), text(driver.spec.fs_group_policy.as_ref()), &policies);
        for mode in driver.spec.volume_lifecycle_modes.iter().flatten() {
            one_of(errors, &path.child("volumeLifecycleModes"), mode, &["Persistent", "Ephemeral"]);
        }
        let requests = driver.spec.token_requests.as_deref().unwrap_or_default();
        token_requests(errors, &path.child("tokenRequests"), requests);
        if let Some(seconds) = driver.spec.node_allocatable_update_period_seconds.filter(|seconds| *seconds < 10) {
            let path = path.child("nodeAllocatableUpdatePeriodSeconds");
            errors.invalid(&path, seconds, "must be greater than or equal to 10 seconds");
        }
        if let Some(in_secrets) = driver.spec.service_account_token_in_secrets.filter(|_| requests.is_empty()) {
            let detail = "serviceAccountTokenInSecrets is set but no tokenRequests are specified";
            errors.invalid(&path.child("serviceAccountTokenInSecrets"), in_secrets, detail);
        }
    }

    fn validate_update(new: &v1::CSIDriver, old: &v1::CSIDriver, errors: &mut Errors) {
        Self::validate(new, errors);
        let path = &Path::root("spec");
        immutable(errors, &path.child("attachedRequired"), &new.spec.attach_required, &old.spec.attach_required);
        let modes = (&new.spec.volume_lifecycle_modes, &old.spec.volume_lifecycle_modes);
        immutable(errors, &path.child("volumeLifecycleModes"), modes.0, modes.1);
    }

    fn warnings(driver: &v1::CSIDriver, old: Option<&Self::Object>) -> Vec<String> {
        let has_tokens = driver.spec.token_requests.as_ref().is_some_and(|requests| !requests.is_empty());
        let is_requested = old.is_none_or(|old| old.spec.token_requests != driver.spec.token_requests);
        let is_open = is_requested && has_tokens && driver.spec.service_account_token_in_secrets.is_none();
        is_open.then(|| TOKENS_IN_SECRETS.to_owned()).into_iter().collect()
    }

    fn cells(driver: &v1::CSIDriver, now: Timestamp) -> Vec<Value> {
        columns::cluster::csi_driver(driver, now)
    }
}

fn token_requests(errors: &mut Errors, path: &Path<'_>, requests: &[v1::TokenRequest]) {
    let mut known = BTreeSet::new();
    for (n, request) in requests.iter().enumerate() {
        let path = path.index(n);
        if !known.insert(&request.audience) {
            errors.duplicate(&path.child("audience"), &request.audience);
            continue;
        }
        let problem = match request.expiration_seconds {
            Some(..600) => "may not specify a duration less than 10 minutes",
            Some(4_294_967_297..) => "may not specify a duration larger than 2^32 seconds",
            _ => continue,
        };
        errors.invalid(&path.child("expirationSeconds"), request.expiration_seconds.unwrap_or_default(), problem);
    }
}

pub struct CsiNodeRules;

impl Rules for CsiNodeRules {
    type Object = v1::CSINode;
    const UNCONDITIONAL_UPDATE: bool = false;
    const COLUMNS: &'static [Column] = columns::cluster::CSI_NODE;

    fn validate(node: &v1::CSINode, errors: &mut Errors) {
        let path = Path::root("spec");
        let path = path.child("drivers");
        let mut known = BTreeSet::new();
        for (n, driver) in node.spec.drivers.iter().enumerate() {
            let path = path.index(n);
            checks::driver_of_node(errors, &path, driver);
            if !known.insert(&driver.name) {
                errors.duplicate(&path.child("name"), &driver.name);
            }
        }
    }

    /// A registered driver's entry is immutable, except for its volume limit.
    fn validate_update(new: &v1::CSINode, old: &v1::CSINode, errors: &mut Errors) {
        Self::validate(new, errors);
        let fixed = |driver: &v1::CSINodeDriver| v1::CSINodeDriver { allocatable: None, ..driver.clone() };
        let former: BTreeMap<&str, &v1::CSINodeDriver> =
            old.spec.drivers.iter().map(|driver| (driver.name.as_str(), driver)).collect();
        let path = Path::root("spec");
        for driver in &new.spec.drivers {
            if let Some(former) = former.get(driver.name.as_str()) {
                immutable(errors, &path.child("drivers"), &fixed(driver), &fixed(former));
            }
        }
    }

    fn cells(node: &v1::CSINode, now: Timestamp) -> Vec<Value> {
        columns::cluster::count(&node.metadata, node.spec.drivers.len(), now)
    }
}

pub struct CsiStorageCapacityRules;

impl Rules for CsiStorageCapacityRules {
    type Object = v1::CSIStorageCapacity;
    const UNCONDITIONAL_UPDATE: bool = false;
    const COLUMNS: &'static [Column] = columns::cluster::CSI_STORAGE_CAPACITY;

    fn validate(capacity: &v1::CSIStorageCapacity, errors: &mut Errors) {
        labels::selector(errors, &Path::root("nodeTopology"), capacity.node_topology.as_ref());
        let class = capacity.storage_class_name.as_str();
        check(errors, &Path::root("storageClassName"), class, names::dns1123_subdomain(class));
        if let Some(amount) = capacity.capacity.as_ref().filter(|amount| Quantity::of(amount).is_negative()) {
            errors.invalid(&Path::root("capacity"), &amount.0, "must be greater than or equal to 0");
        }
    }

    fn validate_update(new: &v1::CSIStorageCapacity, old: &v1::CSIStorageCapacity, errors: &mut Errors) {
        Self::validate(new, errors);
        immutable(errors, &Path::root("nodeTopology"), &new.node_topology, &old.node_topology);
        let class = Path::root("storageClassName");
        immutable(errors, &class, &new.storage_class_name, &old.storage_class_name);
    }

    fn warnings(capacity: &v1::CSIStorageCapacity, _old: Option<&Self::Object>) -> Vec<String> {
        warnings::storage_capacity(capacity)
    }

    fn cells(capacity: &v1::CSIStorageCapacity, _now: Timestamp) -> Vec<Value> {
        columns::cluster::csi_storage_capacity(capacity)
    }
}

pub struct VolumeAttachmentRules;

impl Rules for VolumeAttachmentRules {
    type Object = v1::VolumeAttachment;
    const UNCONDITIONAL_UPDATE: bool = false;
    const STATUS: StatusPolicy = StatusPolicy::Apart;
    const COLUMNS: &'static [Column] = columns::cluster::VOLUME_ATTACHMENT;

    fn default(attachment: &mut v1::VolumeAttachment) {
        // Upstream always serializes `attached`, and typed clients reject a status without it.
        attachment.status.get_or_insert_default();
    }

    fn validate(attachment: &v1::VolumeAttachment, errors: &mut Errors) {
        let path = &Path::root("spec");
        let spec = &attachment.spec;
        driver_name(errors, &path.child("attacher"), &spec.attacher);
        check(errors, &path.child("nodeName"), &spec.node_name, names::dns1123_subdomain(&spec.node_name));
        checks::attached(errors, &path.child("source"), &spec.source);
        checks::attachment_status(errors, attachment.status.as_ref());
    }

    fn validate_update(new: &v1::VolumeAttachment, old: &v1::VolumeAttachment, errors: &mut Errors) {
        Self::validate(new, errors);
        immutable(errors, &Path::root("spec"), &new.spec, &old.spec);
    }

    fn validate_part(_part: Part, new: &v1::VolumeAttachment, _old: &v1::VolumeAttachment, errors: &mut Errors) {
        Self::validate(new, errors);
    }

    fn cells(attachment: &v1::VolumeAttachment, now: Timestamp) -> Vec<Value> {
        columns::cluster::volume_attachment(attachment, now)
    }
}

pub struct VolumeAttributesClassRules;

impl Rules for VolumeAttributesClassRules {
    type Object = v1::VolumeAttributesClass;
    const COLUMNS: &'static [Column] = columns::cluster::DRIVER_NAME;

    fn validate(class: &v1::VolumeAttributesClass, errors: &mut Errors) {
        checks::provisioner(errors, &Path::root("driverName"), &class.driver_name);
        let path = Path::root("parameters");
        checks::parameters(errors, &path, class.parameters.as_ref());
        if class.parameters.as_ref().is_none_or(|parameters| parameters.is_empty()) {
            errors.required(&path, "must contain at least one key/value pair");
        }
    }

    fn validate_update(new: &v1::VolumeAttributesClass, old: &v1::VolumeAttributesClass, errors: &mut Errors) {
        if new.driver_name != old.driver_name {
            errors.forbidden(&Path::root("driverName"), "updates to driverName are forbidden.");
        }
        if new.parameters != old.parameters {
            errors.forbidden(&Path::root("parameters"), "updates to parameters are forbidden.");
        }
        Self::validate(new, errors);
    }

    fn cells(class: &v1::VolumeAttributesClass, now: Timestamp) -> Vec<Value> {
        columns::core::name_text_age(&class.metadata, &class.driver_name, now)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::strategy::typed::{Typed, update_errors};
    use crate::strategy::{Context, Strategy};

    fn found<R: Rules>(object: Value) -> Vec<String> {
        let mut object: R::Object = serde_json::from_value(object).unwrap();
        let mut errors = Errors::default();
        R::default(&mut object);
        R::validate(&object, &mut errors);
        errors.as_slice().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn an_attachment_names_a_driver_and_one_volume() {
        let attachment = |attacher: &str, source: Value| {
            let spec = json!({"attacher": attacher, "nodeName": "n", "source": source});
            found::<VolumeAttachmentRules>(json!({"metadata": {"name": "a"}, "spec": spec}))
        };
        assert_eq!(attachment("d.example", json!({"persistentVolumeName": "pv"})), [""; 0]);
        assert!(
            attachment("a/b", json!({"persistentVolumeName": "pv"}))[0].starts_with("spec.attacher: Invalid value")
        );
        assert!(attachment("d", json!({}))[0].contains("must specify exactly one of"));
        let empty = attachment("d", json!({"persistentVolumeName": ""}));
        assert!(empty[0].starts_with("spec.source.persistentVolumeName: Required value"), "{empty:?}");
    }

    #[test]
    fn attachment_status_defaults_to_not_attached() {
        let spec = json!({"attacher": "d", "nodeName": "n", "source": {"persistentVolumeName": "pv"}});
        let object = json!({"metadata": {"name": "a"}, "spec": spec});
        let made = Typed::<VolumeAttachmentRules>::NEW.create(object, &Context::sample(None)).unwrap();
        assert_eq!(made["status"], json!({"attached": false}));
    }

    #[test]
    fn token_requests_last_at_least_ten_minutes() {
        let driver = |requests: Value| {
            found::<CsiDriverRules>(json!({"metadata": {"name": "d"}, "spec": {"tokenRequests": requests}}))
        };
        assert_eq!(driver(json!([{"audience": "a"}, {"audience": "b", "expirationSeconds": 600}])), [""; 0]);
        assert!(driver(json!([{"audience": "a", "expirationSeconds": 60}]))[0].contains("less than 10 minutes"));
        assert!(driver(json!([{"audience": "a"}, {"audience": "a"}]))[0].contains("Duplicate value"));
    }

    #[test]
    fn allocatable_update_period_has_minimum() {
        let driver = |seconds: Value| -> v1::CSIDriver {
            let spec = json!({"fsGroupPolicy": "File", "nodeAllocatableUpdatePeriodSeconds": seconds});
            serde_json::from_value(json!({"metadata": {"name": "d"}, "spec": spec})).unwrap()
        };
        let made = |seconds: Value| {
            let mut errors = Errors::default();
            CsiDriverRules::validate_create(&driver(seconds), &mut errors);
            errors.len()
        };
        assert_eq!((made(json!(null)), made(json!(10)), made(json!(9))), (0, 0, 1));
        assert_eq!(
            update_errors::<CsiDriverRules>(&driver(json!(1)), &driver(json!(1))).len(),
            0,
            "an earlier version took it"
        );
    }

    #[test]
    fn allowed_topologies_need_values_and_no_duplicates() {
        let errors = |topologies: Value| {
            let class = serde_json::json!({"provisioner": "p", "reclaimPolicy": "Delete",
                "volumeBindingMode": "Immediate", "allowedTopologies": topologies});
            let mut errors = Errors::default();
            StorageClassRules::validate_create(&serde_json::from_value(class).unwrap(), &mut errors);
            errors.len()
        };
        let zone = |values: &[&str]| serde_json::json!({"matchLabelExpressions": [{"key": "zone", "values": values}]});
        assert_eq!(errors(serde_json::json!([zone(&["a", "b"]), zone(&["c"])])), 0);
        assert_eq!(errors(serde_json::json!([zone(&[])])), 1);
        assert_eq!(errors(serde_json::json!([zone(&["a", "a"])])), 1);
        assert_eq!(errors(serde_json::json!([zone(&["a", "b"]), zone(&["b", "a"])])), 1);
        assert_eq!(errors(serde_json::json!([{}])), 1);
    }

    /// The errors of an update from the first object to the second.
    fn changed<R: Rules>(old: &Value, new: &Value) -> Vec<String> {
        let read = |object: &Value| -> R::Object { serde_json::from_value(object.clone()).unwrap() };
        update_errors::<R>(&read(new), &read(old)).as_slice().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn csi_node_driver_is_immutable() {
        let node = |id: &str, keys: &[&str], count: i32| {
            let driver = json!({"name": "d", "nodeID": id, "topologyKeys": keys, "allocatable": {"count": count}});
            json!({"metadata": {"name": "n"}, "spec": {"drivers": [driver]}})
        };
        let fine = node("id", &["lab.example/zone"], 1);
        assert_eq!(found::<CsiNodeRules>(fine.clone()), [""; 0]);
        assert!(found::<CsiNodeRules>(node(&"i".repeat(257), &[], 1))[0].contains("must be 256 characters or less"));
        assert!(found::<CsiNodeRules>(node("id", &["a", "a"], 1))[0].contains("Duplicate value: \"a\""));
        assert!(found::<CsiNodeRules>(node("id", &[], -1))[0].starts_with("spec.drivers[0].allocatable.count: "));
        assert_eq!(changed::<CsiNodeRules>(&fine, &node("id", &["lab.example/zone"], 2)), [""; 0]);
        let other = changed::<CsiNodeRules>(&fine, &node("other", &["lab.example/zone"], 1));
        assert!(other[0].starts_with("spec.drivers: ") && other[0].ends_with("field is immutable"), "{other:?}");
        let gone = json!({"metadata": {"name": "n"}, "spec": {"drivers": []}});
        assert_eq!(changed::<CsiNodeRules>(&fine, &gone), [""; 0]);
        // An object that an older release accepted.
        let odd = node("id", &["a", "a"], 1);
        assert_eq!(changed::<CsiNodeRules>(&odd, &node("id", &["a", "a"], 3)), [""; 0]);
    }

    #[test]
    fn attachment_validation_matches_upstream() {
        let attachment = |source: Value, status: Value| {
            let spec = json!({"attacher": "d", "nodeName": "n", "source": source});
            found::<VolumeAttachmentRules>(json!({"metadata": {"name": "a"}, "spec": spec, "status": status}))
        };
        let inline = |spec: Value| attachment(json!({ "inlineVolumeSpec": spec }), json!({"attached": false}));
        let csi = json!({"driver": "d", "volumeHandle": "h"});
        assert_eq!(inline(json!({"csi": csi, "accessModes": ["ReadWriteOnce"]})), [""; 0]);
        let whole = json!({"csi": csi, "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1"}});
        assert!(inline(whole)[0].contains("capacity: Forbidden: may not be specified in the context of inline"));
        assert!(inline(json!({"accessModes": ["ReadWriteOnce"]}))[0].contains("csi: Required value: has to be"));
        let failed = |error: Value| {
            attachment(json!({"persistentVolumeName": "v"}), json!({"attached": false, "attachError": error}))
        };
        assert_eq!(failed(json!({"message": "no", "errorCode": 8})), [""; 0]);
        assert!(failed(json!({"message": "no".repeat(600)}))[0].starts_with("status.attachError.message: Too long"));
        assert!(failed(json!({"errorCode": -1}))[0].contains("must be between 0 and 2147483647, inclusive"));
    }

    #[test]
    fn class_parameters_are_immutable() {
        let class = |provisioner: &str, policy: &str| json!({"metadata": {"name": "c"}, "provisioner": provisioner, "reclaimPolicy": policy, "volumeBindingMode": "Immediate"});
        let told = changed::<StorageClassRules>(&class("a", "Delete"), &class("b", "Retain"));
        let expected = [
            "provisioner: Invalid value: \"b\": field is immutable",
            "reclaimPolicy: Invalid value: \"Retain\": field is immutable",
        ];
        assert_eq!(told, expected);
        let attributes =
            |driver: &str| json!({"metadata": {"name": "c"}, "driverName": driver, "parameters": {"a": "b"}});
        assert_eq!(found::<VolumeAttributesClassRules>(attributes("lab.example/driver")), [""; 0]);
        assert!(found::<VolumeAttributesClassRules>(attributes("a/b/c"))[0].starts_with("driverName: Invalid value"));
        let capacity = |amount: &str| {
            found::<CsiStorageCapacityRules>(
                json!({"metadata": {"name": "c"}, "storageClassName": "s", "capacity": amount}),
            )
        };
        assert_eq!((capacity("1Gi").len(), capacity("-1").len()), (0, 1));
    }
}
