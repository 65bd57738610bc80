//! Parses the annotation `k8s.v1.cni.cncf.io/networks`, which lists a pod's secondary networks: comma-separated
//! `namespace/name@interface` entries, or a JSON list. Pure.
//!
//! Admission and the scheduler check the `hostPort`s of a pod's containers, but not this annotation, which can change
//! later. `portMappings` may therefore name only ports that the containers already declare.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Pod;
use net::{HostPort, Protocol};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::spec::pod::host_ports;

pub(super) const ANNOTATION: &str = "k8s.v1.cni.cncf.io/networks";
/// The maximum number of secondary networks per pod. It is enough for routers, and low enough for a node with many
/// pods.
const MAX_NETWORKS: usize = 16;
/// The kernel's limit on an interface name, without the terminating NUL.
const MAX_INTERFACE_NAME_LEN: usize = 15;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("annotation k8s.v1.cni.cncf.io/networks: {0}")]
pub(crate) struct InvalidAnnotation(String);

/// One secondary network of a pod.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct NetworkSelection {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) interface: String,
    ips: Vec<String>,
    mac: String,
    #[serde(rename = "default-route")]
    pub(super) default_route: Vec<IpAddr>,
    #[serde(rename = "portMappings")]
    port_mappings: Option<Vec<PortMapping>>,
    bandwidth: Value,
    /// Any other fields.
    #[serde(flatten)]
    others: Map<String, Value>,
}

/// A host port that is forwarded to the pod over this network.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PortMapping {
    host_port: u16,
    container_port: u16,
    #[serde(default)]
    protocol: String,
    #[serde(default, rename = "hostIP")]
    host_ip: Option<IpAddr>,
}

impl PortMapping {
    fn protocol(&self) -> String {
        if self.protocol.is_empty() { "tcp".to_owned() } else { self.protocol.to_ascii_lowercase() }
    }

    /// Whether the mapping exposes nothing beyond the declared host port.
    fn is_within(&self, port: &HostPort) -> bool {
        let protocol = match port.protocol {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        };
        let ip = port.host_ip.map(IpAddr::V4).or(port.host_ip6.map(IpAddr::V6));
        port.host_port == self.host_port && protocol == self.protocol() && (ip.is_none() || ip == self.host_ip)
    }

    /// The mapping in the format that CNI plugins expect.
    fn to_cni(&self) -> Value {
        let ip = self.host_ip.map(|ip| ip.to_string()).unwrap_or_default();
        let (outside, inside) = (self.host_port, self.container_port);
        json!({"hostPort": outside, "containerPort": inside, "protocol": self.protocol(), "hostIP": ip})
    }
}

fn text(pod: &Pod) -> &str {
    let annotations = pod.metadata.annotations.as_ref();
    annotations.and_then(|all| all.get(ANNOTATION)).map(|text| text.trim()).unwrap_or_default()
}

/// Whether the pod requests secondary networks.
pub(super) fn is_requested(pod: &Pod) -> bool {
    !matches!(text(pod), "" | "[]") && pod.spec.as_ref().and_then(|spec| spec.host_network) != Some(true)
}

/// The pod's secondary networks, with namespace and interface name filled in.
pub(super) fn parse(pod: &Pod) -> Result<Vec<NetworkSelection>, InvalidAnnotation> {
    if !is_requested(pod) {
        return Ok(Vec::new());
    }
    let text = text(pod);
    let mut all: Vec<NetworkSelection> = if text.starts_with('[') {
        serde_json::from_str(text).map_err(|error| InvalidAnnotation(error.to_string()))?
    } else {
        text.split(',').map(|one| parse_short_form(one.trim())).collect()
    };
    if all.len() > MAX_NETWORKS {
        return Err(InvalidAnnotation(format!("{} networks exceed the limit of {MAX_NETWORKS}", all.len())));
    }
    let ports = host_ports(pod);
    let mut interfaces = BTreeSet::from(["eth0".to_owned(), "lo".to_owned()]);
    for (place, one) in all.iter_mut().enumerate() {
        if one.namespace.is_empty() {
            one.namespace = pod.metadata.namespace.clone().unwrap_or_default();
        }
        if one.interface.is_empty() {
            one.interface = format!("net{}", place + 1);
        }
        one.check(&ports)?;
        if !interfaces.insert(one.interface.clone()) {
            return Err(InvalidAnnotation(format!("interface {} is used more than once", one.interface)));
        }
    }
    Ok(all)
}

/// Parses `namespace/name@interface`, where only the name is required.
fn parse_short_form(text: &str) -> NetworkSelection {
    let (network, interface) = text.split_once('@').unwrap_or((text, ""));
    let (namespace, name) = network.split_once('/').unwrap_or(("", network));
    NetworkSelection {
        name: name.to_owned(),
        namespace: namespace.to_owned(),
        interface: interface.to_owned(),
        ..NetworkSelection::default()
    }
}

impl NetworkSelection {
    /// `ports` are the host ports of the pod's containers.
    fn check(&self, ports: &[HostPort]) -> Result<(), InvalidAnnotation> {
        let is_name = |text: &str| objects::names::dns1123_subdomain(text).is_empty();
        if !is_name(&self.name) || !is_name(&self.namespace) {
            return Err(InvalidAnnotation(format!(
                "{:?} is not a valid network name",
                format!("{}/{}", self.namespace, self.name)
            )));
        }
        let name = &self.interface;
        let fits = name.len() <= MAX_INTERFACE_NAME_LEN
            && name.chars().all(|ch| ch.is_ascii_alphanumeric() || "-_.".contains(ch));
        if !fits || name.starts_with('.') {
            return Err(InvalidAnnotation(format!("{name:?} is not a valid interface name")));
        }
        let mut mappings = self.port_mappings.iter().flatten();
        if let Some(closed) = mappings.find(|mapping| !ports.iter().any(|port| mapping.is_within(port))) {
            let (port, protocol) = (closed.host_port, closed.protocol());
            let text = format!("portMappings of network {}: no container has hostPort {port} ({protocol})", self.name);
            return Err(InvalidAnnotation(text));
        }
        match self.others.iter().find(|(_, value)| !value.is_null()) {
            Some((key, _)) => Err(InvalidAnnotation(format!("{key} of network {} is not supported", self.name))),
            None => Ok(()),
        }
    }

    /// The runtime configuration, for which the network's plugins must have the capabilities.
    pub(super) fn runtime_config(&self) -> Map<String, Value> {
        let all = [
            ("ips", Value::from(self.ips.clone())),
            ("mac", Value::from(self.mac.clone())),
            ("portMappings", self.port_mappings.iter().flatten().map(PortMapping::to_cni).collect()),
            ("bandwidth", self.bandwidth.clone()),
        ];
        let empty = |value: &Value| {
            value.is_null() || value.as_str() == Some("") || value.as_array().is_some_and(Vec::is_empty)
        };
        all.into_iter().filter(|(_, value)| !empty(value)).map(|(key, value)| (key.to_owned(), value)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_annotation(text: &str) -> Result<Vec<NetworkSelection>, InvalidAnnotation> {
        let meta = json!({"namespace": "lab", "annotations": {ANNOTATION: text}});
        parse(&serde_json::from_value(json!({"metadata": meta, "spec": {"containers": []}})).unwrap())
    }

    #[test]
    fn parses_all_annotation_forms() {
        let names = |text: &str| {
            let all = parse_annotation(text).unwrap();
            all.into_iter().map(|one| format!("{}/{}@{}", one.namespace, one.name, one.interface)).collect::<Vec<_>>()
        };
        assert_eq!(names("storage, default/fast@data0"), ["lab/storage@net1", "default/fast@data0"]);
        assert_eq!(names(""), Vec::<String>::new());
        assert_eq!(
            names(r#"[{"name": "a"}, {"name": "a", "namespace": "b", "interface": "x"}]"#),
            ["lab/a@net1", "b/a@x"]
        );
        let one = parse_annotation(
            r#"[{"name": "a", "ips": ["10.1.0.5/24"], "mac": "0a:58:0a:01:00:05", "default-route": ["10.1.0.1"]}]"#,
        );
        let one = one.unwrap().remove(0);
        assert_eq!(Value::Object(one.runtime_config()), json!({"ips": ["10.1.0.5/24"], "mac": "0a:58:0a:01:00:05"}));
        assert_eq!(one.default_route, ["10.1.0.1".parse::<IpAddr>().unwrap()]);
    }

    #[test]
    fn port_mappings_must_match_declared_host_ports() {
        let ask = |mapping: Value| {
            let text = json!([{"name": "a", "portMappings": [mapping]}]).to_string();
            let ports = json!([{"containerPort": 80, "hostPort": 8080},
                {"containerPort": 53, "hostPort": 53, "protocol": "UDP", "hostIP": "127.0.0.1"}]);
            let pod = json!({"metadata": {"namespace": "lab", "annotations": {ANNOTATION: text}},
                "spec": {"containers": [{"name": "c", "ports": ports}]}});
            parse(&serde_json::from_value(pod).unwrap())
        };
        let told =
            ask(json!({"hostPort": 8080, "containerPort": 81, "protocol": "TCP"})).unwrap().remove(0).runtime_config();
        let expected = json!([{"hostPort": 8080, "containerPort": 81, "protocol": "tcp", "hostIP": ""}]);
        assert_eq!(told.get("portMappings"), Some(&expected));
        assert!(ask(json!({"hostPort": 8080, "containerPort": 80, "hostIP": "192.0.2.1"})).is_ok());
        assert!(ask(json!({"hostPort": 53, "containerPort": 53, "protocol": "udp", "hostIP": "127.0.0.1"})).is_ok());
        for closed in [
            json!({"hostPort": 22, "containerPort": 80}),
            json!({"hostPort": 8080, "containerPort": 80, "protocol": "udp"}),
            json!({"hostPort": 53, "containerPort": 53, "protocol": "udp"}),
        ] {
            assert!(ask(closed).unwrap_err().to_string().contains("no container has hostPort"));
        }
    }

    #[test]
    fn invalid_annotations_are_rejected_with_a_reason() {
        let many = ["a"; 17].join(",");
        for (text, word) in [
            ("a@eth0", "eth0 is used more than once"),
            ("a@x,b@x", "x is used more than once"),
            ("a@much-too-long-for-it", "not a valid interface name"),
            ("a/b/c", "not a valid network name"),
            ("a,,b", "not a valid network name"),
            ("[{", "EOF"),
            (r#"[{"name": "a", "infiniband-guid": "5"}]"#, "infiniband-guid"),
            (many.as_str(), "exceed the limit of 16"),
        ] {
            let error = parse_annotation(text).unwrap_err().to_string();
            assert!(error.contains(word) && error.contains(ANNOTATION), "{error}");
        }
    }
}
