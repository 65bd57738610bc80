//! Parses the configuration of the CNI plugins that rk has built in.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::ExtraError;
use super::addresses::Ipam;

/// Keys that all plugins have.
const COMMON: [&str; 11] =
    ["args", "capabilities", "cniVersion", "dns", "ipam", "mac", "mtu", "name", "prevResult", "runtimeConfig", "type"];

/// The configuration of a secondary interface.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Device {
    pub(super) kind: Kind,
    pub(super) network: String,
    pub(super) mtu: Option<u32>,
    pub(super) mac: Option<[u8; 6]>,
    pub(super) ipam: Ipam,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Kind {
    Bridge(Bridge),
    Macvlan { master: Option<String>, mode: MacvlanMode },
    Ipvlan { master: Option<String>, mode: IpvlanMode },
    Vlan { master: Option<String>, id: u16 },
    HostDevice(HostDevice),
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Bridge {
    #[serde(default = "default_bridge")]
    pub(super) bridge: String,
    /// Whether the bridge gets the gateway address, and whether pods use it as their default route.
    #[serde(default)]
    pub(super) is_gateway: bool,
    #[serde(default)]
    pub(super) is_default_gateway: bool,
    #[serde(default)]
    pub(super) hairpin_mode: bool,
}

fn default_bridge() -> String {
    "cni0".to_owned()
}

/// Selects the host device by one of its fields.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct HostDevice {
    pub(super) device: Option<String>,
    pub(super) hwaddr: Option<String>,
    #[serde(rename = "pciBusID")]
    pub(super) pci: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum MacvlanMode {
    #[default]
    Bridge,
    Private,
    Vepa,
    Passthru,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum IpvlanMode {
    #[default]
    L2,
    L3,
    L3s,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Common {
    name: String,
    mtu: Option<u32>,
    mac: Option<String>,
    ipam: Ipam,
    runtime_config: Runtime,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Runtime {
    mac: Option<String>,
    ips: Vec<String>,
}

#[derive(Deserialize)]
struct SubinterfaceConfig<M: Default> {
    master: Option<String>,
    #[serde(default)]
    mode: M,
    #[serde(rename = "vlanId", default)]
    id: u16,
}

impl Device {
    /// Parses a plugin configuration. Fails if it needs the real plugin.
    pub(crate) fn from_request(request: &Map<String, Value>) -> Result<Self, ExtraError> {
        let kind = match request.get("type").and_then(Value::as_str).unwrap_or_default() {
            "bridge" => {
                reject_unsupported_keys(
                    request,
                    "bridge",
                    &["bridge", "isGateway", "isDefaultGateway", "hairpinMode"],
                )?;
                Kind::Bridge(read(request)?)
            }
            "macvlan" => {
                reject_unsupported_keys(request, "macvlan", &["master", "mode"])?;
                let SubinterfaceConfig { master, mode, .. } = read(request)?;
                Kind::Macvlan { master, mode }
            }
            "ipvlan" => {
                reject_unsupported_keys(request, "ipvlan", &["master", "mode"])?;
                let SubinterfaceConfig { master, mode, .. } = read(request)?;
                Kind::Ipvlan { master, mode }
            }
            "vlan" => {
                reject_unsupported_keys(request, "vlan", &["master", "vlanId"])?;
                let SubinterfaceConfig::<()> { master, id, .. } = read(request)?;
                if !(1..=4094).contains(&id) {
                    return Err(ExtraError::Wrong(format!("vlanId {id} must be between 1 and 4094")));
                }
                Kind::Vlan { master, id }
            }
            "host-device" => {
                reject_unsupported_keys(request, "host-device", &["device", "hwaddr", "pciBusID"])?;
                Kind::HostDevice(read(request)?)
            }
            other => return Err(ExtraError::Kind(other.to_owned())),
        };
        let Common { name, mtu, mac, mut ipam, runtime_config } = read(request)?;
        ipam.request_ips(&runtime_config.ips)?;
        let mac = runtime_config.mac.or(mac).filter(|mac| !mac.is_empty());
        let mac = mac
            .map(|mac| parse_mac(&mac).ok_or_else(|| ExtraError::Wrong(format!("{mac:?} is not a valid MAC address"))));
        Ok(Self { kind, network: name, mtu: mtu.filter(|mtu| *mtu > 0), mac: mac.transpose()?, ipam })
    }
}

fn read<T: DeserializeOwned>(request: &Map<String, Value>) -> Result<T, ExtraError> {
    serde_json::from_value(Value::Object(request.clone())).map_err(|error| ExtraError::Wrong(error.to_string()))
}

/// Rejects keys other than `own` and the common ones, unless their value is false, zero or empty.
fn reject_unsupported_keys(request: &Map<String, Value>, kind: &'static str, own: &[&str]) -> Result<(), ExtraError> {
    let is_known = |key: &str| COMMON.contains(&key) || own.contains(&key);
    let is_requested = |value: &Value| match value {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Number(number) => number.as_f64() != Some(0.0),
        _ => true,
    };
    let beyond = request.iter().find(|(key, value)| !is_known(key) && is_requested(value));
    beyond.map_or(Ok(()), |(key, _)| Err(ExtraError::Key { kind, key: key.clone() }))
}

/// Parses a MAC address such as `0a:58:0a:01:00:05`.
pub(super) fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let bytes: Option<Vec<u8>> = text
        .split([':', '-'])
        .map(|byte| Some(byte).filter(|byte| byte.len() == 2).and_then(|byte| u8::from_str_radix(byte, 16).ok()))
        .collect();
    bytes?.try_into().ok()
}

pub(super) fn mac_text(mac: &[u8]) -> String {
    mac.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn parse(request: Value) -> Result<Device, ExtraError> {
        Device::from_request(request.as_object().unwrap())
    }

    #[test]
    fn parses_plugin_configuration() {
        let device = parse(json!({"name": "lab", "type": "macvlan", "master": "eth1", "mode": "vepa", "mtu": 1400, "promiscMode": false,
            "runtimeConfig": {"mac": "0A:58:0a:01:00:05"}}))
        .unwrap();
        assert_eq!(device.kind, Kind::Macvlan { master: Some("eth1".into()), mode: MacvlanMode::Vepa });
        assert_eq!((device.mtu, device.mac), (Some(1400), Some([0x0a, 0x58, 0x0a, 1, 0, 5])));
        assert_eq!(mac_text(&device.mac.unwrap()), "0a:58:0a:01:00:05");
        let bridge = parse(json!({"name": "lab", "type": "bridge"})).unwrap();
        assert!(matches!(bridge.kind, Kind::Bridge(Bridge { bridge, is_gateway: false, .. }) if bridge == "cni0"));
        let ipvlan = parse(json!({"name": "lab", "type": "ipvlan", "mode": "l3s"})).unwrap();
        assert_eq!(ipvlan.kind, Kind::Ipvlan { master: None, mode: IpvlanMode::L3s });
        let vlan = parse(json!({"name": "lab", "type": "vlan", "master": "eth1", "vlanId": 5})).unwrap();
        assert_eq!(vlan.kind, Kind::Vlan { master: Some("eth1".into()), id: 5 });
    }

    #[test]
    fn names_unsupported_options() {
        for (request, word) in [
            (json!({"type": "bridge", "ipMasq": true}), "\"ipMasq\""),
            (json!({"type": "macvlan", "ipam": {"type": "dhcp"}}), "\"dhcp\""),
            (json!({"type": "vlan", "vlanId": 4095}), "4095"),
            (json!({"type": "macvlan", "mac": "5"}), "not a valid MAC address"),
            (json!({"type": "sriov"}), "\"sriov\""),
        ] {
            let error = parse(request).unwrap_err().to_string();
            assert!(error.contains(word), "{error}");
        }
    }
}
