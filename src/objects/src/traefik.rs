//! Traefik's custom resource types (`traefik.io`), limited to the fields that rk reads.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::custom_resources::custom_resources;

custom_resources! {
    "traefik.io":
    IngressRoute, "v1alpha1", "ingressroutes", NamespaceResourceScope;
    IngressRouteTCP, "v1alpha1", "ingressroutetcps", NamespaceResourceScope;
    IngressRouteUDP, "v1alpha1", "ingressrouteudps", NamespaceResourceScope;
    Middleware, "v1alpha1", "middlewares", NamespaceResourceScope;
    MiddlewareTCP, "v1alpha1", "middlewaretcps", NamespaceResourceScope;
    TLSOption, "v1alpha1", "tlsoptions", NamespaceResourceScope;
    TLSStore, "v1alpha1", "tlsstores", NamespaceResourceScope;
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct IngressRoute {
    pub metadata: ObjectMeta,
    pub spec: IngressRouteSpec,
}

/// A TCP route. Its spec is a subset of an [`IngressRoute`]'s.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct IngressRouteTCP {
    pub metadata: ObjectMeta,
    pub spec: IngressRouteSpec,
}

/// A UDP route.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct IngressRouteUDP {
    pub metadata: ObjectMeta,
    pub spec: IngressRouteSpec,
}

/// TLS settings for clients, unparsed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TLSOption {
    pub metadata: ObjectMeta,
    pub spec: Value,
}

/// The default certificates for hosts without their own, unparsed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TLSStore {
    pub metadata: ObjectMeta,
    pub spec: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct IngressRouteSpec {
    pub ingress_class_name: Option<String>,
    pub entry_points: Vec<String>,
    pub routes: Vec<Rule>,
    pub tls: Option<Tls>,
    /// Unparsed, like every [`Value`] here.
    pub parent_refs: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Rule {
    /// Such as ``Host(`shop.example`) && PathPrefix(`/api`)``.
    #[serde(rename = "match")]
    pub matches: String,
    pub priority: Value,
    pub services: Vec<Target>,
    pub middlewares: Vec<Named>,
}

/// A backend.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Target {
    pub name: String,
    /// Default: `Service`.
    pub kind: Option<String>,
    pub namespace: Option<String>,
    /// A number or a name.
    pub port: Value,
    pub scheme: Option<String>,
    /// Default: 1.
    pub weight: Option<u32>,
    pub pass_host_header: Option<bool>,
    pub sticky: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Named {
    pub name: String,
    pub namespace: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Tls {
    pub secret_name: Option<String>,
    pub cert_resolver: Option<String>,
    /// TCP only: the backend terminates TLS.
    pub passthrough: bool,
    pub options: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Middleware {
    pub metadata: ObjectMeta,
    /// The configuration by middleware type, such as `stripPrefix`.
    pub spec: BTreeMap<String, Value>,
}

/// A TCP middleware.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MiddlewareTCP {
    pub metadata: ObjectMeta,
    pub spec: BTreeMap<String, Value>,
}
