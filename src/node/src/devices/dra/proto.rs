//! Protobuf messages of the DRA plugin API (`k8s.io.kubelet.pkg.apis.dra`; v1 and v1beta1 are identical), with
//! upstream's field numbers.

use std::collections::HashMap;

use prost::Message;

#[derive(Clone, PartialEq, Message)]
pub(super) struct NodeResourcesRequest {
    #[prost(message, repeated, tag = "1")]
    pub(super) claims: Vec<Claim>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Claim {
    #[prost(string, tag = "1")]
    pub(super) namespace: String,
    #[prost(string, tag = "2")]
    pub(super) uid: String,
    #[prost(string, tag = "3")]
    pub(super) name: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct NodePrepareResourcesResponse {
    /// By the claim's UID.
    #[prost(map = "string, message", tag = "1")]
    pub(super) claims: HashMap<String, NodePrepareResourceResponse>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct NodePrepareResourceResponse {
    #[prost(message, repeated, tag = "1")]
    pub(super) devices: Vec<PreparedDevice>,
    #[prost(string, tag = "2")]
    pub(super) error: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct PreparedDevice {
    #[prost(string, repeated, tag = "1")]
    pub(super) request_names: Vec<String>,
    #[prost(string, tag = "2")]
    pub(super) pool_name: String,
    #[prost(string, tag = "3")]
    pub(super) device_name: String,
    #[prost(string, repeated, tag = "4")]
    pub(super) cdi_device_ids: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct NodeUnprepareResourcesResponse {
    #[prost(map = "string, message", tag = "1")]
    pub(super) claims: HashMap<String, NodeUnprepareResourceResponse>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct NodeUnprepareResourceResponse {
    #[prost(string, tag = "1")]
    pub(super) error: String,
}
