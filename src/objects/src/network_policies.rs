//! Cluster-wide Network Policy API types (`policy.networking.k8s.io`). One [`PolicySpec`] decodes all three kinds; the
//! two older ones use different names for ports and for the allow action.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use serde::{Deserialize, Serialize};

use crate::custom_resources::custom_resources;

/// What the three kinds have in common.
pub trait ClusterWide {
    fn spec(&self) -> &PolicySpec;
}

macro_rules! policy {
    ($name:ident) => {
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct $name {
            pub metadata: ObjectMeta,
            pub spec: PolicySpec,
        }

        impl ClusterWide for $name {
            fn spec(&self) -> &PolicySpec {
                &self.spec
            }
        }
    };
}

policy!(ClusterNetworkPolicy);
policy!(AdminNetworkPolicy);
policy!(BaselineAdminNetworkPolicy);

custom_resources! {
    "policy.networking.k8s.io":
    ClusterNetworkPolicy, "v1alpha2", "clusternetworkpolicies", ClusterResourceScope;
    AdminNetworkPolicy, "v1alpha1", "adminnetworkpolicies", ClusterResourceScope;
    BaselineAdminNetworkPolicy, "v1alpha1", "baselineadminnetworkpolicies", ClusterResourceScope;
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicySpec {
    /// `None` if the kind implies it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tier: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<i32>,
    pub subject: PolicyPeer,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ingress: Vec<PolicyRule>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub egress: Vec<PolicyRule>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyRule {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// `Accept` (formerly `Allow`), `Deny` or `Pass`.
    pub action: String,
    /// Ingress rules only.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<PolicyPeer>,
    /// Egress rules only.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<PolicyPeer>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub protocols: Vec<ProtocolMatch>,
    /// The name of `protocols` in the older kinds.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<OlderPort>,
}

/// Exactly one field is set, or none if the CRD is newer than this type.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyPeer {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespaces: Option<LabelSelector>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pods: Option<NamespacedPods>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes: Option<LabelSelector>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NamespacedPods {
    pub namespace_selector: LabelSelector,
    pub pod_selector: LabelSelector,
}

/// One of the fields is set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProtocolMatch {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tcp: Option<OfProtocol>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub udp: Option<OfProtocol>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sctp: Option<OfProtocol>,
    /// Matches any protocol.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destination_named_port: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OfProtocol {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destination_port: Option<DestinationPort>,
}

/// One of the fields is set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DestinationPort {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub number: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub range: Option<PortRange>,
}

/// Both ends included.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortRange {
    /// The older kinds specify the protocol here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    pub start: u16,
    pub end: u16,
}

/// One of the fields is set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OlderPort {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port_number: Option<PortNumber>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port_range: Option<PortRange>,
    /// Matches any protocol.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub named_port: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortNumber {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    pub port: u16,
}
