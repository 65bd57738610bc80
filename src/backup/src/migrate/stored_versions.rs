//! Converts objects from the API versions in which kube-apiserver stores them to the versions that rk serves.
//!
//! kube-apiserver stores CRDs as `v1beta1`. It also stores a kind as beta in the first release that serves it as `v1`,
//! and does not rewrite the objects after an upgrade.

use objects::protobuf::MAGIC;
use serde_json::{Map, Value};

/// The stored version, the served version, and the kinds whose protobuf encoding is the same in both.
const SAME_ENCODING: [(&str, &str, &[&str]); 5] = [
    (
        "admissionregistration.k8s.io/v1beta1",
        "admissionregistration.k8s.io/v1",
        &["ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding"],
    ),
    (
        "flowcontrol.apiserver.k8s.io/v1beta3",
        "flowcontrol.apiserver.k8s.io/v1",
        &["FlowSchema", "PriorityLevelConfiguration"],
    ),
    ("networking.k8s.io/v1beta1", "networking.k8s.io/v1", &["IPAddress", "ServiceCIDR"]),
    (
        "resource.k8s.io/v1beta2",
        "resource.k8s.io/v1",
        &["DeviceClass", "ResourceClaim", "ResourceClaimTemplate", "ResourceSlice"],
    ),
    ("storage.k8s.io/v1beta1", "storage.k8s.io/v1", &["VolumeAttributesClass"]),
];

/// The fields of a `v1beta1` CRD that apply to all its versions, and their names in a version of a `v1` CRD.
const SHARED_FIELDS: [(&str, &str); 4] = [
    ("validation", "schema"),
    ("subresources", "subresources"),
    ("additionalPrinterColumns", "additionalPrinterColumns"),
    ("selectableFields", "selectableFields"),
];

/// The protobuf object with the served version in its envelope, or `None` if it needs no conversion or has none.
pub(super) fn convert_protobuf(value: &[u8]) -> Option<Vec<u8>> {
    SAME_ENCODING.iter().find_map(|(stored, served, kinds)| {
        kinds.iter().find_map(|kind| {
            let object = value.strip_prefix(envelope_start(stored, kind)?.as_slice())?;
            Some([envelope_start(served, kind)?.as_slice(), object].concat())
        })
    })
}

/// The magic bytes and the TypeMeta field. All names here are so short that a length takes one byte.
fn envelope_start(api_version: &str, kind: &str) -> Option<Vec<u8>> {
    let field = |tag: u8, bytes: &[u8]| Some([[tag, u8::try_from(bytes.len()).ok()?].as_slice(), bytes].concat());
    let type_meta = [field(0x0a, api_version.as_bytes())?, field(0x12, kind.as_bytes())?].concat();
    Some([MAGIC, field(0x0a, &type_meta)?.as_slice()].concat())
}

/// Converts a `v1beta1` CustomResourceDefinition to `v1`. Leaves other objects unchanged.
pub(super) fn convert_crd(object: &mut Value) {
    if object["apiVersion"] != "apiextensions.k8s.io/v1beta1" {
        return;
    }
    object["apiVersion"] = "apiextensions.k8s.io/v1".into();
    let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) else { return };
    spec.remove("version");
    // In `v1`, false is the default.
    spec.retain(|name, value| name != "preserveUnknownFields" || *value == true);
    let shared = take_renamed(spec, &SHARED_FIELDS);
    for version in objects_in(spec.get_mut("versions")) {
        version.extend(shared.clone());
        for column in objects_in(version.get_mut("additionalPrinterColumns")) {
            let path = take_renamed(column, &[("JSONPath", "jsonPath")]);
            column.extend(path);
        }
    }
    if let Some(conversion) = spec.get_mut("conversion").and_then(Value::as_object_mut) {
        let fields =
            [("webhookClientConfig", "clientConfig"), ("conversionReviewVersions", "conversionReviewVersions")];
        let webhook = take_renamed(conversion, &fields);
        if !webhook.is_empty() {
            conversion.insert("webhook".to_owned(), Value::Object(webhook));
        }
    }
}

/// Removes the fields with the first names, and returns them under the second names.
fn take_renamed(from: &mut Map<String, Value>, names: &[(&str, &str)]) -> Map<String, Value> {
    names.iter().filter_map(|(old, new)| Some(((*new).to_owned(), from.remove(*old)?))).collect()
}

fn objects_in(list: Option<&mut Value>) -> impl Iterator<Item = &mut Map<String, Value>> {
    list.and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut)
}

#[cfg(test)]
mod tests {
    use super::*;
    use objects::protobuf;
    use serde_json::json;

    #[test]
    fn decodes_beta_objects_as_v1() {
        for (stored, served, kinds) in SAME_ENCODING {
            for kind in kinds {
                let object = json!({"apiVersion": served, "kind": kind, "metadata": {"name": "a"}});
                let encoded = protobuf::encode(&object).unwrap();
                let rest = encoded.strip_prefix(envelope_start(served, kind).unwrap().as_slice()).unwrap();
                let beta = [envelope_start(stored, kind).unwrap().as_slice(), rest].concat();
                assert_eq!(convert_protobuf(&encoded), None);
                assert_eq!(convert_protobuf(&beta), Some(encoded));
            }
        }
        // The beta version of an Ingress has other fields.
        assert_eq!(convert_protobuf(&envelope_start("networking.k8s.io/v1beta1", "Ingress").unwrap()), None);
    }

    #[test]
    fn converts_a_stored_crd() {
        let mut crd = json!({"apiVersion": "apiextensions.k8s.io/v1beta1", "spec": {
            "version": "v1", "preserveUnknownFields": false, "validation": {"openAPIV3Schema": {"type": "object"}},
            "versions": [{"name": "v1", "additionalPrinterColumns": [{"JSONPath": ".a"}]}, {"name": "v2"}],
            "conversion": {"webhookClientConfig": {"url": "https://a"}, "conversionReviewVersions": ["v1"]},
        }});
        convert_crd(&mut crd);
        let schema = json!({"openAPIV3Schema": {"type": "object"}});
        let expected = json!({"apiVersion": "apiextensions.k8s.io/v1", "spec": {
            "versions": [
                {"name": "v1", "schema": schema, "additionalPrinterColumns": [{"jsonPath": ".a"}]},
                {"name": "v2", "schema": schema},
            ],
            "conversion": {"webhook": {"clientConfig": {"url": "https://a"}, "conversionReviewVersions": ["v1"]}},
        }});
        assert_eq!(crd, expected);
    }
}
