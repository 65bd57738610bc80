//! NetworkAttachmentDefinitions (`k8s.cni.cncf.io/v1`), which describe secondary networks for pods.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::custom_resources::custom_resources;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkAttachmentDefinition {
    pub metadata: ObjectMeta,
    pub spec: NetworkAttachmentSpec,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkAttachmentSpec {
    /// A CNI network configuration, as a string.
    pub config: String,
}

custom_resources! {
    "k8s.cni.cncf.io":
    NetworkAttachmentDefinition, "v1", "network-attachment-definitions", NamespaceResourceScope;
}
