//! What a pod asks for beside its first interface, in the annotation `k8s.v1.cni.cncf.io/networks`: names with commas between
//! them, `namespace/name@interface`, or a list in JSON. Pure.
//!
//! Admission and the scheduler look at the `hostPort`s of a pod's containers, and nobody at an annotation, which may change later. So
//! `portMappings` name ports that the pod has by those, and open no others.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Pod;
use net::{HostPort, Protocol};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::spec::pod::host_ports;

pub(super) const ANNOTATION: &str = "k8s.v1.cni.cncf.io/networks";
/// Enough for routers, and few enough for a node with many pods.
const MOST: usize = 16;
/// The kernel's, without the end.
const LONGEST_NAME: usize = 15;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("annotation k8s.v1.cni.cncf.io/networks: {0}")]
pub(crate) struct Unusable(String);

/// One more network.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Selection {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) interface: String,
    ips: Vec<String>,
    mac: String,
    #[serde(rename = "default-route")]
    pub(super) default_route: Vec<IpAddr>,
    #[serde(rename = "portMappings")]
    port_mappings: Option<Vec<Mapping>>,
    bandwidth: Value,
    /// Whatever else is asked for.
    #[serde(flatten)]
    others: Map<String, Value>,
}

/// A port of the node that leads to the pod by this network.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mapping {
    host_port: u16,
    container_port: u16,
    #[serde(default)]
    protocol: String,
    #[serde(default, rename = "hostIP")]
    host_ip: Option<IpAddr>,
}

impl Mapping {
    fn protocol(&self) -> String {
        if self.protocol.is_empty() { "tcp".to_owned() } else { self.protocol.to_ascii_lowercase() }
    }

    /// Whether it opens nothing that the port does not open.
    fn is_within(&self, port: &HostPort) -> bool {
        let protocol = match port.protocol {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        };
        let ip = port.host_ip.map(IpAddr::V4).or(port.host_ip6.map(IpAddr::V6));
        port.host_port == self.host_port && protocol == self.protocol() && (ip.is_none() || ip == self.host_ip)
    }

    /// In the form that plugins read.
    fn told(&self) -> Value {
        let ip = self.host_ip.map(|ip| ip.to_string()).unwrap_or_default();
        let (outside, inside) = (self.host_port, self.container_port);
        json!({"hostPort": outside, "containerPort": inside, "protocol": self.protocol(), "hostIP": ip})
    }
}

fn text(pod: &Pod) -> &str {
    let annotations = pod.metadata.annotations.as_ref();
    annotations.and_then(|all| all.get(ANNOTATION)).map(|text| text.trim()).unwrap_or_default()
}

/// Whether the pod asks for more than one interface.
pub(super) fn is_asked(pod: &Pod) -> bool {
    !matches!(text(pod), "" | "[]") && pod.spec.as_ref().and_then(|spec| spec.host_network) != Some(true)
}

/// The further networks of the pod, each with its namespace and its interface.
pub(super) fn of(pod: &Pod) -> Result<Vec<Selection>, Unusable> {
    if !is_asked(pod) {
        return Ok(Vec::new());
    }
    let text = text(pod);
    let mut all: Vec<Selection> = if text.starts_with('[') {
        serde_json::from_str(text).map_err(|error| Unusable(error.to_string()))?
    } else {
        text.split(',').map(|one| short(one.trim())).collect()
    };
    if all.len() > MOST {
        return Err(Unusable(format!("{} networks are more than {MOST}", all.len())));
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
            return Err(Unusable(format!("interface {} is there already", one.interface)));
        }
    }
    Ok(all)
}

/// `namespace/name@interface`, of which the name must be there.
fn short(text: &str) -> Selection {
    let (network, interface) = text.split_once('@').unwrap_or((text, ""));
    let (namespace, name) = network.split_once('/').unwrap_or(("", network));
    Selection {
        name: name.to_owned(),
        namespace: namespace.to_owned(),
        interface: interface.to_owned(),
        ..Selection::default()
    }
}

impl Selection {
    /// `ports`: those of the node that the pod's containers have.
    fn check(&self, ports: &[HostPort]) -> Result<(), Unusable> {
        let is_name = |text: &str| objects::names::dns1123_subdomain(text).is_empty();
        if !is_name(&self.name) || !is_name(&self.namespace) {
            return Err(Unusable(format!("{:?} names no network", format!("{}/{}", self.namespace, self.name))));
        }
        let name = &self.interface;
        let fits =
            name.len() <= LONGEST_NAME && name.chars().all(|sign| sign.is_ascii_alphanumeric() || "-_.".contains(sign));
        if !fits || name.starts_with('.') {
            return Err(Unusable(format!("{name:?} cannot be the name of an interface")));
        }
        let mut mappings = self.port_mappings.iter().flatten();
        if let Some(closed) = mappings.find(|mapping| !ports.iter().any(|port| mapping.is_within(port))) {
            let (port, protocol) = (closed.host_port, closed.protocol());
            let text = format!("portMappings of network {}: no container has hostPort {port} ({protocol})", self.name);
            return Err(Unusable(text));
        }
        match self.others.iter().find(|(_, value)| !value.is_null()) {
            Some((key, _)) => Err(Unusable(format!("{key} of network {} is not supported", self.name))),
            None => Ok(()),
        }
    }

    /// What the network's plugins must be able to use.
    pub(super) fn runtime(&self) -> Map<String, Value> {
        let all = [
            ("ips", Value::from(self.ips.clone())),
            ("mac", Value::from(self.mac.clone())),
            ("portMappings", self.port_mappings.iter().flatten().map(Mapping::told).collect()),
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

    fn ask(text: &str) -> Result<Vec<Selection>, Unusable> {
        let meta = json!({"namespace": "lab", "annotations": {ANNOTATION: text}});
        of(&serde_json::from_value(json!({"metadata": meta, "spec": {"containers": []}})).unwrap())
    }

    #[test]
    fn all_forms_are_read() {
        let names = |text: &str| {
            let all = ask(text).unwrap();
            all.into_iter().map(|one| format!("{}/{}@{}", one.namespace, one.name, one.interface)).collect::<Vec<_>>()
        };
        assert_eq!(names("storage, default/fast@data0"), ["lab/storage@net1", "default/fast@data0"]);
        assert_eq!(names(""), Vec::<String>::new());
        assert_eq!(
            names(r#"[{"name": "a"}, {"name": "a", "namespace": "b", "interface": "x"}]"#),
            ["lab/a@net1", "b/a@x"]
        );
        let one = ask(
            r#"[{"name": "a", "ips": ["10.1.0.5/24"], "mac": "0a:58:0a:01:00:05", "default-route": ["10.1.0.1"]}]"#,
        );
        let one = one.unwrap().remove(0);
        assert_eq!(Value::Object(one.runtime()), json!({"ips": ["10.1.0.5/24"], "mac": "0a:58:0a:01:00:05"}));
        assert_eq!(one.default_route, ["10.1.0.1".parse::<IpAddr>().unwrap()]);
    }

    #[test]
    fn port_mappings_open_no_port_that_admission_has_not_seen() {
        let ask = |mapping: Value| {
            let text = json!([{"name": "a", "portMappings": [mapping]}]).to_string();
            let ports = json!([{"containerPort": 80, "hostPort": 8080},
                {"containerPort": 53, "hostPort": 53, "protocol": "UDP", "hostIP": "127.0.0.1"}]);
            let pod = json!({"metadata": {"namespace": "lab", "annotations": {ANNOTATION: text}},
                "spec": {"containers": [{"name": "c", "ports": ports}]}});
            of(&serde_json::from_value(pod).unwrap())
        };
        let told = ask(json!({"hostPort": 8080, "containerPort": 81, "protocol": "TCP"})).unwrap().remove(0).runtime();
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
    fn what_cannot_be_is_refused_with_the_reason() {
        let many = ["a"; 17].join(",");
        for (text, word) in [
            ("a@eth0", "eth0 is there already"),
            ("a@x,b@x", "x is there already"),
            ("a@much-too-long-for-it", "name of an interface"),
            ("a/b/c", "names no network"),
            ("a,,b", "names no network"),
            ("[{", "EOF"),
            (r#"[{"name": "a", "infiniband-guid": "5"}]"#, "infiniband-guid"),
            (many.as_str(), "more than 16"),
        ] {
            let error = ask(text).unwrap_err().to_string();
            assert!(error.contains(word) && error.contains(ANNOTATION), "{error}");
        }
    }
}
