//! Custom resource definitions and aggregated APIs.

mod api_services;
pub mod approval;
mod conversion;
pub mod crd_finalizer;
mod formats;
mod schemas;
mod versions;

pub use crate::compat::in_strategy_extensions::*;
use std::collections::HashSet;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, CustomResourceDefinitionNames, CustomResourceDefinitionSpec,
    CustomResourceDefinitionVersion,
};
use serde_json::Value;

use super::Context;
use super::typed::{Generation, Rules, StatusPolicy};
use crate::defaults::{fill, fill_value};
use crate::field::{Errors, Path};
use crate::names;
use crate::validation::{check, immutable, required_one_of, shown, text};

pub use api_services::ApiServiceRules;

pub struct CustomResourceDefinitionRules;

impl Rules for CustomResourceDefinitionRules {
    type Object = CustomResourceDefinition;
    const KNOWN_FINALIZERS: bool = false;
    const STATUS: StatusPolicy = StatusPolicy::Own;
    const GENERATION: Generation = Generation::Spec;
    const UNCONDITIONAL_UPDATE: bool = false;

    fn default(crd: &mut CustomResourceDefinition) {
        let names = &mut crd.spec.names;
        let kind = names.kind.clone();
        fill(&mut names.singular, &kind.to_lowercase());
        fill(&mut names.list_kind, &format!("{kind}List"));
        let conversion = crd.spec.conversion.get_or_insert_default();
        if conversion.strategy.is_empty() {
            conversion.strategy = "None".to_owned();
        }
        let client = conversion.webhook.as_mut().and_then(|webhook| webhook.client_config.as_mut());
        if let Some(service) = client.and_then(|client| client.service.as_mut()) {
            fill_value(&mut service.port, 443);
        }
    }

    fn prepare_create(crd: &mut CustomResourceDefinition, _context: &Context<'_>) {
        store_version(crd);
    }

    /// A version that was ever stored stays listed until someone migrates it away.
    fn prepare_update(new: &mut CustomResourceDefinition, _old: &CustomResourceDefinition) {
        store_version(new);
    }

    fn validate(crd: &CustomResourceDefinition, errors: &mut Errors) {
        let name = text(crd.metadata.name.as_ref());
        let expected = format!("{}.{}", crd.spec.names.plural, crd.spec.group);
        if name != expected {
            let path = Path::root("metadata");
            errors.invalid(&path.child("name"), name, "must be spec.names.plural+\".\"+spec.group");
        }
        spec(errors, &Path::root("spec"), &crd.spec);
    }

    fn validate_create(crd: &CustomResourceDefinition, errors: &mut Errors) {
        Self::validate(crd, errors);
        versions::validate(errors, &crd.spec.versions, &[]);
        approval::validate(errors, crd, None);
        schemas::validate(errors, &crd.spec.versions, &[]);
        conversion::validate_client_config(errors, &crd.spec, None);
    }

    fn warnings(crd: &CustomResourceDefinition, old: Option<&Self::Object>) -> Vec<String> {
        formats::warnings(crd, old)
    }

    fn validate_update(new: &CustomResourceDefinition, old: &CustomResourceDefinition, errors: &mut Errors) {
        Self::validate(new, errors);
        versions::validate(errors, &new.spec.versions, &old.spec.versions);
        approval::validate(errors, new, Some(old));
        schemas::validate(errors, &new.spec.versions, &old.spec.versions);
        conversion::validate_client_config(errors, &new.spec, Some(&old.spec));
        let path = &Path::root("spec");
        immutable(errors, &path.child("group"), &new.spec.group, &old.spec.group);
        immutable(errors, &path.child("names.plural"), &new.spec.names.plural, &old.spec.names.plural);
        let established = old.status.iter().flat_map(|status| status.conditions.iter().flatten());
        if established.into_iter().any(|c| c.type_ == "Established" && c.status == "True") {
            immutable(errors, &path.child("scope"), &new.spec.scope, &old.spec.scope);
            immutable(errors, &path.child("names.kind"), &new.spec.names.kind, &old.spec.names.kind);
        }
        let stored = new.status.iter().flat_map(|status| status.stored_versions.iter().flatten());
        for (n, version) in stored.enumerate() {
            if new.spec.versions.iter().all(|served| served.name != *version) {
                let path = Path::root("status");
                let path = path.child("storedVersions");
                errors.invalid(&path.index(n), version, "missing from spec.versions; v1 was previously a storage version, and must remain in spec.versions until a storage migration ensures no data remains persisted in v1 and removes v1 from status.storedVersions".replace("v1", version).as_str());
            }
        }
    }

    /// True until deletion has begun; after that a finalizer holds the CRD.
    fn is_held(crd: &Value) -> bool {
        crd.pointer("/metadata/deletionTimestamp").is_none()
    }

    fn mark_deleted(crd: &mut Value) {
        crd_finalizer::begin(crd);
    }
}

fn store_version(crd: &mut CustomResourceDefinition) {
    let Some(storage) = crd.spec.versions.iter().find(|version| version.storage) else { return };
    let stored = crd.status.get_or_insert_default().stored_versions.get_or_insert_default();
    if !stored.contains(&storage.name) {
        stored.push(storage.name.clone());
    }
}

fn spec(errors: &mut Errors, path: &Path<'_>, spec: &CustomResourceDefinitionSpec) {
    let group = spec.group.as_str();
    let group_path = &path.child("group");
    if group.is_empty() {
        errors.required(group_path, "");
    } else {
        check(errors, group_path, group, names::dns1123_subdomain(group));
        if !group.contains('.') {
            errors.invalid(group_path, group, "should be a domain with at least one dot");
        }
    }
    required_one_of(errors, &path.child("scope"), Some(&spec.scope), &["Cluster", "Namespaced"]);
    if spec.preserve_unknown_fields == Some(true) {
        let detail =
            "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.invalid(&path.child("preserveUnknownFields"), true, detail);
    }
    check_versions(errors, &path.child("versions"), &spec.versions);
    resource_names(errors, &path.child("names"), &spec.names);
    if let Some(conversion) = &spec.conversion {
        conversion::validate(errors, &path.child("conversion"), conversion);
    }
}

fn check_versions(errors: &mut Errors, path: &Path<'_>, versions: &[CustomResourceDefinitionVersion]) {
    let mut seen = HashSet::new();
    for (n, version) in versions.iter().enumerate() {
        let path = &path.index(n);
        check(errors, &path.child("name"), &version.name, names::dns1035_label(&version.name));
        if !seen.insert(&version.name) {
            errors.invalid(&path.child("name"), &version.name, "must contain unique version names");
        }
        let schema_path = &path.child("schema.openAPIV3Schema");
        if version.schema.as_ref().is_none_or(|schema| schema.open_api_v3_schema.is_none()) {
            errors.required(schema_path, "schemas are required");
        }
        if version.deprecation_warning.is_some() && version.deprecated != Some(true) {
            let detail = "can only be set for deprecated versions";
            errors.invalid(&path.child("deprecationWarning"), text(version.deprecation_warning.as_ref()), detail);
        }
        columns(errors, &path.child("additionalPrinterColumns"), version);
        if let Some(scale) = version.subresources.as_ref().and_then(|subresources| subresources.scale.as_ref()) {
            let path = path.child("subresources.scale");
            let paths = [
                ("specReplicasPath", ".spec.", &scale.spec_replicas_path),
                ("statusReplicasPath", ".status.", &scale.status_replicas_path),
            ];
            for (field, prefix, value) in paths {
                if value.is_empty() {
                    errors.required(&path.child(field), "");
                } else if !value.starts_with(prefix) {
                    errors.invalid(
                        &path.child(field),
                        value,
                        &format!("should be a json path under {}", prefix.trim_end_matches('.')),
                    );
                }
            }
        }
    }
    if versions.iter().filter(|version| version.storage).count() != 1 {
        let names: Vec<&str> = versions.iter().map(|version| version.name.as_str()).collect();
        errors.invalid(path, shown(&names), "must have exactly one version marked as storage version");
    }
}

fn columns(errors: &mut Errors, path: &Path<'_>, version: &CustomResourceDefinitionVersion) {
    for (n, column) in version.additional_printer_columns.iter().flatten().enumerate() {
        let path = path.index(n);
        if column.name.is_empty() {
            errors.required(&path.child("name"), "");
        }
        let types = ["boolean", "date", "integer", "number", "string"];
        match column.type_.as_str() {
            "" => errors.required(&path.child("type"), "must be one of boolean,date,integer,number,string"),
            kind if !types.contains(&kind) => {
                errors.invalid(&path.child("type"), kind, "must be one of boolean,date,integer,number,string");
            }
            _ => {}
        }
        if column.json_path.is_empty() {
            errors.required(&path.child("jsonPath"), "");
        }
    }
}

fn resource_names(errors: &mut Errors, path: &Path<'_>, names: &CustomResourceDefinitionNames) {
    let label =
        |errors: &mut Errors, path: &Path<'_>, name: &str| check(errors, path, name, names::dns1035_label(name));
    if names.plural.is_empty() {
        errors.required(&path.child("plural"), "");
    } else {
        label(errors, &path.child("plural"), &names.plural);
    }
    if let Some(singular) = names.singular.as_deref().filter(|singular| !singular.is_empty()) {
        label(errors, &path.child("singular"), singular);
    }
    let list = text(names.list_kind.as_ref());
    for (field, kind) in [("kind", names.kind.as_str()), ("listKind", list)] {
        let wrong = names::dns1035_label(&kind.to_lowercase());
        if kind.is_empty() {
            errors.required(&path.child(field), "");
        } else if !wrong.is_empty() {
            let detail = format!("may have mixed case, but should otherwise match: {}", wrong.join(","));
            errors.invalid(&path.child(field), kind, &detail);
        }
    }
    if !names.kind.is_empty() && names.kind == list {
        errors.invalid(&path.child("listKind"), list, "kind and listKind may not be the same");
    }
    for (field, list) in [("shortNames", &names.short_names), ("categories", &names.categories)] {
        let path = path.child(field);
        for (n, name) in list.iter().flatten().enumerate() {
            label(errors, &path.index(n), name);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::schema::definition;
    use crate::strategy::{Context, Part, strategy_for};
    use serde_json::{Value, json};

    fn create(spec: Value) -> Result<Value, String> {
        let strategy = strategy_for("apiextensions.k8s.io", "v1", "CustomResourceDefinition").unwrap();
        let context = Context::sample(None);
        let object = json!({"metadata": {"name": "foos.example.com"}, "spec": spec});
        strategy.create(object, &context).map_err(|status| status.to_string())
    }

    fn base(schema: Value) -> Value {
        json!({"group": "example.com", "scope": "Namespaced", "names": {"plural": "foos", "kind": "Foo"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]})
    }

    #[test]
    fn definitions_get_names_and_stored_versions() {
        let created = create(base(json!({"openAPIV3Schema": {"type": "object"}}))).unwrap();
        assert_eq!(
            created["spec"]["names"],
            json!({"plural": "foos", "singular": "foo", "kind": "Foo", "listKind": "FooList"})
        );
        assert_eq!(created["spec"]["conversion"], json!({"strategy": "None"}));
        assert_eq!(created["status"]["storedVersions"], json!(["v1"]));
    }

    #[test]
    fn distinguishes_invalid_from_missing_names() {
        let refused = |names: Value| {
            let mut spec = base(json!({"openAPIV3Schema": {"type": "object"}}));
            spec["names"] = names;
            create(spec).unwrap_err()
        };
        assert!(refused(json!({"kind": "Foo"})).contains("spec.names.plural: Required value"));
        let told = refused(json!({"plural": "foos", "kind": "Foo_Bar", "singular": "foo"}));
        let expected = "spec.names.kind: Invalid value: \"Foo_Bar\": may have mixed case, but should otherwise match: ";
        assert!(told.contains(expected), "{told}");
    }

    #[test]
    fn validates_rules_of_new_schemas() {
        let ruled = |rule: &str| {
            let spec = json!({"type": "object", "x-kubernetes-validations": [{"rule": rule}],
                "properties": {"min": {"type": "integer"}}});
            base(json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}))
        };
        let error = create(ruled("self.mni > 0")).unwrap_err();
        let place =
            "spec.versions[0].schema.openAPIV3Schema.properties[spec].x-kubernetes-validations[0].rule: Invalid value";
        assert!(error.contains(place) && error.contains("undefined field 'mni'"), "{error}");
        let mut stored = create(ruled("self.min > 0")).unwrap();
        // An object that an older release accepted.
        let rule = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/x-kubernetes-validations/0/rule";
        *stored.pointer_mut(rule).unwrap() = "self.mni > 0".into();
        stored["metadata"]["resourceVersion"] = json!("1");
        let strategy = strategy_for("apiextensions.k8s.io", "v1", "CustomResourceDefinition").unwrap();
        let update = |new: Value| strategy.update(Part::Main, new, &stored, &Context::sample(None));
        let mut labelled = stored.clone();
        labelled["metadata"]["labels"] = json!({"a": "b"});
        assert!(update(labelled).is_ok());
        let mut changed = stored.clone();
        *changed.pointer_mut(rule).unwrap() = "self.mni > 1".into();
        assert!(update(changed).is_err());
    }

    #[test]
    fn validates_patterns_of_new_schemas() {
        let with = |pattern: &str| {
            let fields = json!({"a": {"type": "string", "pattern": pattern}});
            base(json!({"openAPIV3Schema": {"type": "object", "properties": fields}}))
        };
        assert!(create(with(r"^\p{L}+$")).is_ok());
        let error = create(with("(")).unwrap_err();
        assert!(error.contains("properties[a].pattern: Invalid value: \"(\": must be a valid regular"), "{error}");
    }

    #[test]
    fn skips_default_validation_for_rejected_patterns() {
        let field = |n: usize| {
            let pattern = format!("^[a-z]{{{}}}$", 2_000 + n);
            (format!("f{n}"), json!({"type": "string", "pattern": pattern, "default": "A"}))
        };
        let fields = Value::Object((0..1_000).map(field).collect());
        let error = create(base(json!({"openAPIV3Schema": {"type": "object", "properties": fields}}))).unwrap_err();
        assert!(error.contains("all patterns of a definition together") && !error.contains("default"), "{error}");
    }

    #[test]
    fn defaults_must_match_the_schema() {
        let with = |default: Value| {
            let fields = json!({"a": {"type": "integer", "maximum": 3, "default": default}});
            base(json!({"openAPIV3Schema": {"type": "object", "properties": fields}}))
        };
        assert!(create(with(json!(3))).is_ok());
        for wrong in [json!("x"), json!(4)] {
            let error = create(with(wrong)).unwrap_err();
            assert!(error.contains("properties[a].default"), "{error}");
        }
    }

    #[test]
    fn accepts_bundled_crds() {
        const DEFINITIONS: &str = include_str!("../../../../embedded/manifests/snapshots.yaml");
        let strategy = strategy_for("apiextensions.k8s.io", "v1", "CustomResourceDefinition").unwrap();
        let schema = definition("io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceDefinition");
        let mut ruled = 0;
        for document in
            DEFINITIONS.split("\n---").filter(|document| document.contains("kind: CustomResourceDefinition"))
        {
            let object = crate::yaml::parse(document.as_bytes(), schema.unwrap()).unwrap();
            ruled += object.to_string().matches("x-kubernetes-validations").count();
            strategy.create(object, &Context::sample(None)).unwrap_or_else(|status| panic!("{status}"));
        }
        assert!(ruled > 5, "{ruled}");
    }

    #[test]
    fn gateway_api_crds_serve_common_versions() {
        const DEFINITIONS: &str = include_str!("../../../../embedded/manifests/gateways.yaml");
        let strategy = strategy_for("apiextensions.k8s.io", "v1", "CustomResourceDefinition").unwrap();
        let schema = definition("io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceDefinition");
        let mut kinds = 0;
        for document in DEFINITIONS.split("\n---\n").skip(1) {
            let object = crate::yaml::parse(document.as_bytes(), schema.unwrap()).unwrap();
            let versions = object["spec"]["versions"].as_array().unwrap();
            let served = versions.iter().filter(|version| version["served"] == true);
            let mut names: Vec<&str> = served.filter_map(|version| version["name"].as_str()).collect();
            names.sort_unstable();
            // The newer kinds have had only one version in the standard channel.
            let wanted = match object["spec"]["names"]["kind"].as_str() {
                Some("GRPCRoute" | "ListenerSet" | "TCPRoute" | "TLSRoute" | "UDPRoute") => &["v1"][..],
                Some("BackendTLSPolicy") => &["v1", "v1alpha3"],
                _ => &["v1", "v1beta1"],
            };
            assert_eq!(names, wanted, "{}", object["metadata"]["name"]);
            assert!(versions.iter().all(|version| version["schema"] == versions[0]["schema"]));
            strategy.create(object, &Context::sample(None)).unwrap_or_else(|status| panic!("{status}"));
            kinds += 1;
        }
        assert_eq!(kinds, 10);
    }

    #[test]
    fn accepts_traefik_crds() {
        const DEFINITIONS: &str = include_str!("../../../../embedded/manifests/traefik.yaml");
        let strategy = strategy_for("apiextensions.k8s.io", "v1", "CustomResourceDefinition").unwrap();
        let schema = definition("io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceDefinition");
        let documents: Vec<&str> = DEFINITIONS.split("\n---\n").skip(1).collect();
        for document in &documents {
            let object = crate::yaml::parse(document.as_bytes(), schema.unwrap()).unwrap();
            strategy.create(object, &Context::sample(None)).unwrap_or_else(|status| panic!("{status}"));
        }
        assert_eq!(documents.len(), 10);
    }

    #[test]
    fn accepts_network_policy_api_crds() {
        const DEFINITIONS: &str = include_str!("../../../../embedded/manifests/network-policies.yaml");
        let strategy = strategy_for("apiextensions.k8s.io", "v1", "CustomResourceDefinition").unwrap();
        let schema = definition("io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceDefinition");
        let create = |document: &str| {
            let object = crate::yaml::parse(document.as_bytes(), schema.unwrap()).unwrap();
            let created = strategy.create(object, &Context::sample(None)).unwrap_or_else(|status| panic!("{status}"));
            let (version, names) = (&created["spec"]["versions"][0]["name"], &created["spec"]["names"]["shortNames"]);
            format!("{} {version} {names}", created["metadata"]["name"]).replace('"', "")
        };
        let kinds: Vec<String> = DEFINITIONS.split("\n---\n").skip(1).map(create).collect();
        let wanted = [
            "clusternetworkpolicies.policy.networking.k8s.io v1alpha2 [cnp]",
            "adminnetworkpolicies.policy.networking.k8s.io v1alpha1 [anp]",
            "baselineadminnetworkpolicies.policy.networking.k8s.io v1alpha1 [banp]",
        ];
        assert_eq!(kinds, wanted);
    }

    #[test]
    fn schemas_are_required_and_structural() {
        let prefix = "CustomResourceDefinition.apiextensions.k8s.io \"foos.example.com\" is invalid: ";
        assert_eq!(
            create(base(Value::Null)).unwrap_err(),
            format!("{prefix}spec.versions[0].schema.openAPIV3Schema: Required value: schemas are required")
        );
        assert_eq!(
            create(base(json!({"openAPIV3Schema": {"type": "object", "properties": {"a": {}}}}))).unwrap_err(),
            format!(
                "{prefix}spec.versions[0].schema.openAPIV3Schema.properties[a].type: Required value: must not be empty for specified object fields"
            )
        );
    }
}
