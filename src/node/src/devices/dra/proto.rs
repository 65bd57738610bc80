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

/// The values of [`DeviceHealth::health`].
pub(super) const HEALTHY: i32 = 1;
pub(super) const UNHEALTHY: i32 = 2;

/// A message of the `DRAResourceHealth` service.
#[derive(Clone, PartialEq, Message)]
pub(super) struct NodeWatchResourcesResponse {
    #[prost(message, repeated, tag = "1")]
    pub(super) devices: Vec<DeviceHealth>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct DeviceHealth {
    #[prost(message, optional, tag = "1")]
    pub(super) device: Option<DeviceIdentifier>,
    #[prost(int32, tag = "2")]
    pub(super) health: i32,
    #[prost(int64, tag = "4")]
    pub(super) health_check_timeout_seconds: i64,
    #[prost(string, tag = "5")]
    pub(super) message: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct DeviceIdentifier {
    #[prost(string, tag = "1")]
    pub(super) pool_name: String,
    #[prost(string, tag = "2")]
    pub(super) device_name: String,
}
