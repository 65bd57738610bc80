//! Protobuf messages of the plugin registration API (`pluginregistration` v1), with upstream's field numbers.

use prost::Message;

pub(crate) const CSI: &str = "CSIPlugin";
pub(crate) const DEVICES: &str = "DevicePlugin";
pub(crate) const DRA: &str = "DRAPlugin";

#[derive(Clone, PartialEq, Message)]
pub(crate) struct InfoRequest {}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PluginInfo {
    /// `CSIPlugin`, `DevicePlugin` or `DRAPlugin`.
    #[prost(string, tag = "1")]
    pub(crate) kind: String,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    /// The plugin's service socket. If empty, it is the registration socket.
    #[prost(string, tag = "3")]
    pub(crate) endpoint: String,
    #[prost(string, repeated, tag = "4")]
    pub(crate) supported_versions: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    pub(crate) plugin_registered: bool,
    #[prost(string, tag = "2")]
    pub(crate) error: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RegistrationStatusResponse {}
