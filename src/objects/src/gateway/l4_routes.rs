//! ListenerSet, TCPRoute and UDPRoute (Gateway API 1.5 and 1.6).

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Listener, Reference, TLSRouteRule};
use crate::custom_resources::custom_resources;

custom_resources! {
    "gateway.networking.k8s.io":
    ListenerSet, "v1", "listenersets", NamespaceResourceScope;
    TCPRoute, "v1", "tcproutes", NamespaceResourceScope;
    UDPRoute, "v1", "udproutes", NamespaceResourceScope;
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ListenerSet {
    pub metadata: ObjectMeta,
    pub spec: ListenerSetSpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListenerSetSpec {
    /// The Gateway.
    pub parent_ref: Reference,
    pub listeners: Vec<Listener>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TCPRoute {
    pub metadata: ObjectMeta,
    pub spec: StreamRouteSpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UDPRoute {
    pub metadata: ObjectMeta,
    pub spec: StreamRouteSpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StreamRouteSpec {
    pub parent_refs: Vec<Reference>,
    /// Same shape as TLSRoute rules.
    pub rules: Vec<TLSRouteRule>,
}
