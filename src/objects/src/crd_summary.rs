//! CustomResourceDefinitions without their schemas, for watchers that only need the list of kinds. Schemas make up most
//! of a CRD and take many times their text size once decoded.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinitionNames, CustomResourceDefinitionStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{ClusterResourceScope, Metadata, Resource};
use serde::{Deserialize, Deserializer};

/// The discovery information of a CRD.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Definition {
    #[serde(deserialize_with = "without_annotations")]
    pub metadata: ObjectMeta,
    pub spec: DefinitionSpec,
    pub status: Option<CustomResourceDefinitionStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct DefinitionSpec {
    pub group: String,
    pub names: CustomResourceDefinitionNames,
    pub scope: String,
    pub versions: Vec<DefinitionVersion>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct DefinitionVersion {
    pub name: String,
    pub served: bool,
    pub storage: bool,
}

/// Drops annotations, because `kubectl apply` stores the whole CRD in one.
fn without_annotations<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ObjectMeta, D::Error> {
    Ok(ObjectMeta { annotations: None, ..ObjectMeta::deserialize(deserializer)? })
}

impl Resource for Definition {
    const API_VERSION: &'static str = "apiextensions.k8s.io/v1";
    const GROUP: &'static str = "apiextensions.k8s.io";
    const KIND: &'static str = "CustomResourceDefinition";
    const VERSION: &'static str = "v1";
    const URL_PATH_SEGMENT: &'static str = "customresourcedefinitions";
    type Scope = ClusterResourceScope;
}

impl Metadata for Definition {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn crds_that_differ_only_in_schema_are_equal() {
        let definition = |schema: &str| -> Definition {
            serde_json::from_value(json!({
                "metadata": {"name": "crontabs.example.com", "annotations": {"applied": schema}},
                "spec": {"group": "example.com", "scope": "Namespaced", "names": {"plural": "crontabs", "kind": "CronTab"},
                    "versions": [{"name": "v1", "served": true, "storage": true,
                        "schema": {"openAPIV3Schema": {"type": "object", "description": schema}}}]},
            }))
            .expect("a definition")
        };
        assert_eq!(definition("one"), definition("another"));
        let Definition { metadata, spec, .. } = definition("one");
        assert_eq!(metadata.name.as_deref(), Some("crontabs.example.com"));
        assert_eq!((spec.names.plural.as_str(), spec.versions[0].served), ("crontabs", true));
    }
}
