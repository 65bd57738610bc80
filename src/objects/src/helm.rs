//! The objects of k3s's helm-controller (`helm.cattle.io/v1`), which are custom resources.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{LocalObjectReference, PodSecurityContext, SecurityContext};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::custom_resources::custom_resources;

pub const GROUP: &str = "helm.cattle.io";

custom_resources! {
    "helm.cattle.io":
    HelmChart, "v1", "helmcharts", NamespaceResourceScope;
    HelmChartConfig, "v1", "helmchartconfigs", NamespaceResourceScope;
}

/// A Helm release that the cluster manages.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HelmChart {
    pub metadata: ObjectMeta,
    pub spec: HelmChartSpec,
    pub status: HelmChartStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HelmChartSpec {
    pub chart: String,
    /// The archive in Base64.
    pub chart_content: String,
    pub repo: String,
    #[serde(rename = "repoCA")]
    pub repo_ca: String,
    #[serde(rename = "repoCAConfigMap", skip_serializing_if = "Option::is_none")]
    pub repo_ca_config_map: Option<LocalObjectReference>,
    pub version: String,
    pub target_namespace: String,
    pub create_namespace: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub values: Option<Value>,
    pub values_content: String,
    pub values_secrets: Vec<SecretSpec>,
    pub set: BTreeMap<String, IntOrString>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auth_secret: Option<LocalObjectReference>,
    pub auth_pass_credentials: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub docker_registry_secret: Option<LocalObjectReference>,
    #[serde(rename = "insecureSkipTLSVerify")]
    pub insecure_skip_tls_verify: bool,
    #[serde(rename = "plainHTTP")]
    pub plain_http: bool,
    pub failure_policy: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub back_off_limit: Option<i32>,
    pub timeout: String,
    pub take_ownership: bool,
    pub server_side: String,
    pub force_conflicts: bool,
    pub driver: String,
    pub bootstrap: bool,
    pub job_image: String,
    pub helm_version: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_security_context: Option<PodSecurityContext>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub security_context: Option<SecurityContext>,
}

/// Keys of a Secret that hold values.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SecretSpec {
    pub name: String,
    pub keys: Vec<String>,
    pub ignore_updates: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HelmChartStatus {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub job_name: String,
    pub conditions: Vec<HelmChartCondition>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HelmChartCondition {
    #[serde(rename = "type")]
    pub type_: String,
    pub status: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// Further values for the chart of the same name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HelmChartConfig {
    pub metadata: ObjectMeta,
    pub spec: HelmChartConfigSpec,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HelmChartConfigSpec {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub values: Option<Value>,
    pub values_content: String,
    pub values_secrets: Vec<SecretSpec>,
    pub failure_policy: String,
    pub server_side: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub force_conflicts: Option<bool>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn field_names_match_upstream() {
        let spec = json!({"repoCA": "pem", "repoCAConfigMap": {"name": "cas"}, "insecureSkipTLSVerify": true,
            "plainHTTP": true, "backOffLimit": 3, "set": {"replicas": 2, "name": "a"}, "values": {"a": [1]},
            "valuesSecrets": [{"name": "s", "keys": ["k"], "ignoreUpdates": true}]});
        let chart: HelmChart = serde_json::from_value(json!({"metadata": {"name": "c"}, "spec": spec})).unwrap();
        assert_eq!((chart.spec.repo_ca.as_str(), chart.spec.back_off_limit), ("pem", Some(3)));
        assert!(chart.spec.insecure_skip_tls_verify && chart.spec.plain_http);
        assert_eq!(chart.spec.set["replicas"], IntOrString::Int(2));
        let written = serde_json::to_value(&chart.spec).unwrap();
        for (field, value) in spec.as_object().unwrap() {
            assert_eq!(&written[field], value, "{field}");
        }
    }
}
