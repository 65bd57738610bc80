//! Gateway API types (`gateway.networking.k8s.io`), limited to the fields that rk reads. Status is written as JSON.

mod l4_routes;

pub use crate::compat::in_gateway::*;
use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

pub use self::l4_routes::{ListenerSet, ListenerSetSpec, StreamRouteSpec, TCPRoute, UDPRoute};
use crate::custom_resources::custom_resources;

pub const GROUP: &str = "gateway.networking.k8s.io";
/// Node annotation: listener ports that another process has bound on that node (`80 8443`).
pub const CLOSED_PORTS_ANNOTATION: &str = "rk.io/closed-ports";
/// Label of nodes that serve no Ingresses or Gateways and so get no TLS keys. A node cannot remove it.
pub const INGRESS_DISABLED_LABEL: (&str, &str) = ("node-restriction.kubernetes.io/ingress", "false");

custom_resources! {
    "gateway.networking.k8s.io":
    GatewayClass, "v1", "gatewayclasses", ClusterResourceScope;
    Gateway, "v1", "gateways", NamespaceResourceScope;
    HTTPRoute, "v1", "httproutes", NamespaceResourceScope;
    GRPCRoute, "v1", "grpcroutes", NamespaceResourceScope;
    TLSRoute, "v1", "tlsroutes", NamespaceResourceScope;
    BackendTLSPolicy, "v1", "backendtlspolicies", NamespaceResourceScope;
    ReferenceGrant, "v1beta1", "referencegrants", NamespaceResourceScope;
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GatewayClass {
    pub metadata: ObjectMeta,
    pub spec: GatewayClassSpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GatewayClassSpec {
    pub controller_name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Gateway {
    pub metadata: ObjectMeta,
    pub spec: GatewaySpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GatewaySpec {
    pub gateway_class_name: String,
    pub listeners: Vec<Listener>,
    /// The namespaces whose ListenerSets may attach. Default: none.
    pub allowed_listeners: AllowedRoutes,
    /// The raw value.
    pub addresses: Value,
    pub infrastructure: Value,
    pub tls: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Listener {
    pub name: String,
    pub hostname: Option<String>,
    pub port: i32,
    pub protocol: String,
    pub tls: Option<ListenerTls>,
    pub allowed_routes: Option<AllowedRoutes>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListenerTls {
    pub mode: Option<String>,
    pub certificate_refs: Vec<Reference>,
    /// A [`FrontendValidation`] as raw JSON, at its location in CRDs older than 1.4.
    pub frontend_validation: Value,
}

/// Client certificate validation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FrontendValidation {
    pub ca_certificate_refs: Vec<Reference>,
    /// Default: `AllowValidOnly`.
    pub mode: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AllowedRoutes {
    pub namespaces: Option<RouteNamespaces>,
    pub kinds: Vec<RouteKind>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteNamespaces {
    /// Default: `Same`.
    pub from: Option<String>,
    /// Unparsed. An invalid selector matches nothing.
    pub selector: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteKind {
    pub group: Option<String>,
    pub kind: String,
}

/// An object reference. The defaults depend on the field that contains it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Reference {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub section_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<i32>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HTTPRoute {
    pub metadata: ObjectMeta,
    pub spec: HTTPRouteSpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HTTPRouteSpec {
    pub parent_refs: Vec<Reference>,
    pub hostnames: Vec<String>,
    pub rules: Vec<HTTPRouteRule>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HTTPRouteRule {
    pub matches: Vec<HTTPRouteMatch>,
    #[serde(deserialize_with = "filters")]
    pub filters: Vec<HTTPRouteFilter>,
    pub backend_refs: Vec<BackendRef>,
    pub timeouts: BTreeMap<String, Value>,
    /// A [`Retry`] as raw JSON.
    pub retry: Value,
    /// A [`SessionPersistence`] as raw JSON.
    pub session_persistence: Value,
}

/// Session affinity.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SessionPersistence {
    pub session_name: Option<String>,
    /// Durations.
    pub absolute_timeout: Option<String>,
    pub idle_timeout: Option<String>,
    /// Default: `Cookie`.
    #[serde(rename = "type")]
    pub type_: Option<String>,
}

/// Which responses are retried.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Retry {
    pub codes: Vec<u16>,
    pub attempts: Option<u32>,
    /// A duration.
    pub backoff: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HTTPRouteMatch {
    pub path: Option<TypedValue>,
    pub headers: Vec<NamedValue>,
    pub query_params: Vec<NamedValue>,
    pub method: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TypedValue {
    #[serde(rename = "type")]
    pub type_: Option<String>,
    pub value: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NamedValue {
    #[serde(rename = "type")]
    pub type_: Option<String>,
    pub name: String,
    pub value: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HTTPRouteFilter {
    #[serde(rename = "type")]
    pub type_: String,
    pub request_header_modifier: Option<HeaderModifier>,
    pub response_header_modifier: Option<HeaderModifier>,
    pub request_redirect: Option<Change>,
    pub url_rewrite: Option<Change>,
    pub request_mirror: Option<RequestMirror>,
    pub cors: Option<CorsFilter>,
    /// The decoding error, if only the type could be read.
    #[serde(skip)]
    pub flaw: Option<String>,
}

/// An invalid filter must not fail the whole route; it is reported to the route's owner.
fn filters<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<HTTPRouteFilter>, D::Error> {
    let read = |one: Value| {
        let type_ = one["type"].as_str().unwrap_or_default().to_owned();
        let flawed = |error: serde_json::Error| HTTPRouteFilter {
            type_,
            flaw: Some(error.to_string()),
            ..HTTPRouteFilter::default()
        };
        serde_json::from_value(one).unwrap_or_else(flawed)
    };
    Ok(Vec::<Value>::deserialize(from)?.into_iter().map(read).collect())
}

/// CORS settings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CorsFilter {
    pub allow_origins: Vec<String>,
    pub allow_credentials: Option<bool>,
    pub allow_methods: Vec<String>,
    pub allow_headers: Vec<String>,
    pub expose_headers: Vec<String>,
    /// In seconds. The default is 5.
    pub max_age: Option<u64>,
}

/// Mirrors requests to another backend.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RequestMirror {
    pub backend_ref: Reference,
    /// If neither is set, all requests are mirrored.
    pub percent: Option<u32>,
    pub fraction: Option<Fraction>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fraction {
    pub numerator: u32,
    /// Default: 100.
    pub denominator: Option<u32>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeaderModifier {
    pub set: Vec<NamedValue>,
    pub add: Vec<NamedValue>,
    pub remove: Vec<String>,
}

/// A URL redirect or rewrite.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Change {
    pub scheme: Option<String>,
    pub hostname: Option<String>,
    pub port: Option<u16>,
    pub status_code: Option<u16>,
    pub path: Option<PathChange>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PathChange {
    pub replace_full_path: Option<String>,
    pub replace_prefix_match: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendRef {
    #[serde(flatten)]
    pub to: Reference,
    /// Default: 1.
    pub weight: Option<u32>,
    #[serde(deserialize_with = "filters")]
    pub filters: Vec<HTTPRouteFilter>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GRPCRoute {
    pub metadata: ObjectMeta,
    pub spec: GRPCRouteSpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GRPCRouteSpec {
    pub parent_refs: Vec<Reference>,
    pub hostnames: Vec<String>,
    pub rules: Vec<GRPCRouteRule>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GRPCRouteRule {
    pub matches: Vec<GRPCRouteMatch>,
    /// The HTTPRoute filters that do not change the URL.
    #[serde(deserialize_with = "filters")]
    pub filters: Vec<HTTPRouteFilter>,
    pub backend_refs: Vec<BackendRef>,
    /// The same as in an HTTPRoute.
    pub session_persistence: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GRPCRouteMatch {
    pub method: Option<MethodMatch>,
    pub headers: Vec<NamedValue>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MethodMatch {
    #[serde(rename = "type")]
    pub type_: Option<String>,
    pub service: Option<String>,
    pub method: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TLSRoute {
    pub metadata: ObjectMeta,
    pub spec: TLSRouteSpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TLSRouteSpec {
    pub parent_refs: Vec<Reference>,
    pub hostnames: Vec<String>,
    pub rules: Vec<TLSRouteRule>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TLSRouteRule {
    pub backend_refs: Vec<BackendRef>,
}

/// Configures TLS and certificate verification for backends in its namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendTLSPolicy {
    pub metadata: ObjectMeta,
    pub spec: BackendTLSPolicySpec,
    pub status: Value,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackendTLSPolicySpec {
    pub target_refs: Vec<Reference>,
    pub validation: BackendValidation,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackendValidation {
    pub ca_certificate_refs: Vec<Reference>,
    #[serde(rename = "wellKnownCACertificates")]
    pub well_known_authorities: Option<String>,
    pub hostname: String,
    pub subject_alt_names: Vec<SubjectAltName>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SubjectAltName {
    /// `Hostname` or `URI`.
    #[serde(rename = "type")]
    pub type_: String,
    pub hostname: String,
    pub uri: String,
}

/// Allows references from other namespaces to objects in its namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReferenceGrant {
    pub metadata: ObjectMeta,
    pub spec: ReferenceGrantSpec,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReferenceGrantSpec {
    pub from: Vec<Reference>,
    pub to: Vec<GrantedObject>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GrantedObject {
    pub group: String,
    pub kind: String,
    /// Default: all objects of the kind.
    pub name: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn decodes_typical_route() {
        let filter = json!({"type": "URLRewrite", "urlRewrite": {"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/"}}});
        let rule = json!({
            "matches": [{"path": {"type": "PathPrefix", "value": "/a"}, "queryParams": [{"name": "q", "value": "1"}]}],
            "filters": [filter],
            "backendRefs": [{"name": "web", "port": 80, "weight": 3}],
        });
        let spec =
            json!({"parentRefs": [{"name": "main", "sectionName": "http"}], "hostnames": ["a.b"], "rules": [rule]});
        let route: HTTPRoute = serde_json::from_value(json!({"metadata": {"name": "r"}, "spec": spec})).unwrap();
        let rule = &route.spec.rules[0];
        assert_eq!(route.spec.parent_refs[0].section_name.as_deref(), Some("http"));
        assert_eq!((rule.backend_refs[0].to.port, rule.backend_refs[0].weight), (Some(80), Some(3)));
        let rewrite = rule.filters[0].url_rewrite.as_ref().unwrap();
        assert_eq!(rewrite.path.as_ref().unwrap().replace_prefix_match.as_deref(), Some("/"));
        assert_eq!(rule.matches[0].query_params[0].value, "1");
    }

    #[test]
    fn decodes_typical_policy() {
        let validation = json!({
            "wellKnownCACertificates": "System",
            "caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "ca"}],
            "hostname": "a.b",
            "subjectAltNames": [{"type": "URI", "uri": "spiffe://a"}],
        });
        let targets = json!([{"group": "", "kind": "Service", "name": "web", "sectionName": "https"}]);
        let policy = json!({"spec": {"targetRefs": targets, "validation": validation}});
        let spec = serde_json::from_value::<BackendTLSPolicy>(policy).unwrap().spec;
        assert_eq!(spec.target_refs[0].section_name.as_deref(), Some("https"));
        assert_eq!(spec.validation.well_known_authorities.as_deref(), Some("System"));
        assert_eq!(spec.validation.ca_certificate_refs[0].name, "ca");
        assert_eq!(spec.validation.subject_alt_names[0].uri, "spiffe://a");
    }

    #[test]
    fn invalid_filter_does_not_fail_route() {
        let filters = json!([
            {"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": {"a": "1"}}},
            {"type": "CORS", "cors": {"maxAge": 5}},
        ]);
        let rule = json!({"filters": filters, "backendRefs": [{"name": "web", "port": 80, "filters": filters}], "timeouts": {"request": 5}});
        let route: HTTPRoute = serde_json::from_value(json!({"spec": {"rules": [rule, {}]}})).unwrap();
        let rule = &route.spec.rules[0];
        for filters in [&rule.filters, &rule.backend_refs[0].filters] {
            assert_eq!(filters.iter().map(|one| one.flaw.is_some()).collect::<Vec<_>>(), [true, false]);
            assert_eq!(filters[0].type_, "RequestHeaderModifier");
        }
    }
}
