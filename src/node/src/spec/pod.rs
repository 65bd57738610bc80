//! Builds the pod-level specs for the runtime and the network. Pure.

pub use crate::compat::in_spec_pod::*;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use net::{Bandwidth, HostPort, Protocol};
use runtime::{PodId, PodSpec};

use super::hosts_and_dns::Hostname;
use super::quantities;
use super::resources::QosClass;
use crate::network::ip_family::Family;

/// The labels and annotations that rk sets on runtime objects, so that it can identify them after a restart.
pub mod labels {
    pub const POD_NAME: &str = "io.kubernetes.pod.name";
    pub const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
    pub const POD_UID: &str = "io.kubernetes.pod.uid";
    pub const CONTAINER_NAME: &str = "io.kubernetes.container.name";
    /// The image as written in the pod spec. A change restarts the container.
    pub const IMAGE: &str = "rk.io/image";
    /// The container's grace period in seconds, for when its Pod object no longer exists.
    pub const GRACE: &str = "rk.io/grace-seconds";
    /// The number of times that a `RestartAllContainers` rule had restarted the pod when the container was planned.
    pub(crate) const RUN: &str = "rk.io/run";
    pub const TERMINATION_LOG: &str = "rk.io/termination-log";
    pub const TERMINATION_POLICY: &str = "rk.io/termination-message-policy";
}

/// Where the pod's cgroup is: `<parent>/kubepods[/<class>]/pod<uid>`.
pub fn cgroup_path(pod: &Pod, parent: &str) -> String {
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    match QosClass::of(pod).cgroup() {
        Some(class) => format!("{parent}/kubepods/{class}/pod{uid}"),
        None => format!("{parent}/kubepods/pod{uid}"),
    }
}

/// Whether the pod runs in its own user namespace (`hostUsers: false`).
pub fn has_user_namespace(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| spec.host_users == Some(false))
}

/// The spec for [`runtime::Runtime::run_pod`].
pub fn runtime_spec(pod: &Pod, hostname: &Hostname, node_name: &str, cgroup_parent: &str) -> PodSpec {
    let empty = k8s_openapi::api::core::v1::PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&empty);
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let (name, namespace, uid) = (text(&pod.metadata.name), text(&pod.metadata.namespace), text(&pod.metadata.uid));
    let sysctls = spec.security_context.as_ref().and_then(|c| c.sysctls.as_ref());
    let host_network = spec.host_network == Some(true);
    PodSpec {
        id: PodId::new(uid.clone()),
        hostname: if host_network { node_name.to_owned() } else { hostname.kernel.clone() },
        host_network,
        host_pid: spec.host_pid == Some(true),
        host_ipc: spec.host_ipc == Some(true),
        share_process_namespace: spec.share_process_namespace == Some(true),
        own_users: has_user_namespace(pod),
        sysctls: sysctls.into_iter().flatten().map(|s| (sysctl_name(&s.name), s.value.clone())).collect(),
        cgroup_path: cgroup_path(pod, cgroup_parent),
        labels: [
            (labels::POD_NAME.to_owned(), name.clone()),
            (labels::POD_NAMESPACE.to_owned(), namespace.clone()),
            (labels::POD_UID.to_owned(), uid),
        ]
        .into(),
        name,
        namespace,
        ..PodSpec::default()
    }
}

/// If the first separator is a dot, a slash stands for a dot in a name, as in `net.ipv4.conf.eth0/1.forwarding`. The
/// runtime expects such a name as a path.
fn sysctl_name(name: &str) -> String {
    let is_dotted = name.split('/').next().is_some_and(|first| first.contains('.'));
    match (is_dotted, name.contains('/')) {
        (true, true) => name.split('.').map(|part| part.replace('/', ".")).collect::<Vec<_>>().join("/"),
        (false, true) if !name.contains('.') => name.replace('/', "."),
        _ => name.to_owned(),
    }
}

/// The host ports of the pod's regular and sidecar containers, as the scheduler counts them. A host-network pod binds
/// its ports directly and needs none.
pub fn host_ports(pod: &Pod) -> Vec<HostPort> {
    let Some(spec) = pod.spec.as_ref().filter(|s| s.host_network != Some(true)) else { return Vec::new() };
    let is_sidecar = |container: &&Container| container.restart_policy.as_deref() == Some("Always");
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten().filter(is_sidecar));
    let ports = containers.flat_map(|c| c.ports.iter().flatten()).filter_map(|port| {
        let protocol = match port.protocol.as_deref() {
            None | Some("TCP") => Protocol::Tcp,
            Some("UDP") => Protocol::Udp,
            Some("SCTP") => Protocol::Sctp,
            Some(_) => return None,
        };
        let host_ip = port.host_ip.as_deref().and_then(|ip| ip.parse::<IpAddr>().ok());
        let host_ip = host_ip.filter(|ip| !ip.is_unspecified());
        Some(HostPort {
            host_ip: host_ip.and_then(Ipv4Addr::from_ip),
            host_ip6: host_ip.and_then(Ipv6Addr::from_ip),
            host_port: u16::try_from(port.host_port?).ok().filter(|p| *p > 0)?,
            pod_port: u16::try_from(port.container_port).ok()?,
            protocol,
        })
    });
    ports.collect()
}

/// The limits from the pod's bandwidth annotations, and the problems with them. Ingress and egress are independent.
pub fn bandwidth(pod: &Pod) -> (Bandwidth, Vec<String>) {
    // Upstream's bounds.
    let valid_range = 1_000..=1_000_000_000_000_000;
    let on_host = pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true));
    let mut problems = Vec::new();
    let mut rate = |way: &str| {
        let name = format!("kubernetes.io/{way}-bandwidth");
        let text = pod.metadata.annotations.as_ref()?.get(&name)?;
        if on_host {
            problems.push(format!("{name}: ignored, because a host-network pod has no interface of its own to limit"));
            return None;
        }
        let rate = quantities::whole(&Quantity(text.clone())).and_then(|rate| u64::try_from(rate).ok());
        let rate = rate.filter(|rate| valid_range.contains(rate));
        if rate.is_none() {
            problems.push(format!("{name}: {text:?} is not a rate in bits per second between 1k and 1P"));
        }
        rate
    };
    let limits = Bandwidth { ingress: rate("ingress"), egress: rate("egress") };
    (limits, problems)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn host_ports_skip_containers_on_the_host_network() {
        let mut pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": {"initContainers": [
            {"name": "i", "ports": [{"containerPort": 1, "hostPort": 1}]},
            {"name": "s", "restartPolicy": "Always", "ports": [{"containerPort": 56, "hostPort": 56}]}],
            "containers": [{"name": "c", "ports": [
            {"containerPort": 80, "hostPort": 8080, "hostIP": "0.0.0.0"}, {"containerPort": 53, "protocol": "UDP"},
            {"containerPort": 54, "hostPort": 54, "hostIP": "127.0.0.1", "protocol": "UDP"},
            {"containerPort": 55, "hostPort": 55, "hostIP": "2001:db8::1"}]}]}}))
        .unwrap();
        let ports = host_ports(&pod);
        assert_eq!((ports.len(), ports[3].host_port), (4, 56), "a sidecar stays, another init container goes");
        assert_eq!((ports[0].host_ip, ports[0].host_port, ports[0].pod_port), (None, 8080, 80));
        assert_eq!((ports[1].host_ip, ports[1].host_ip6), (Some(Ipv4Addr::LOCALHOST), None));
        assert_eq!((ports[2].host_ip, ports[2].host_ip6), (None, Some("2001:db8::1".parse().unwrap())));
        pod.spec.as_mut().unwrap().host_network = Some(true);
        assert!(host_ports(&pod).is_empty());
    }

    #[test]
    fn bandwidth_limits_are_bits_per_second() {
        let of = |annotations: serde_json::Value| {
            bandwidth(&serde_json::from_value::<Pod>(json!({"metadata": {"annotations": annotations}})).unwrap())
        };
        assert_eq!(of(json!({})), (Bandwidth::default(), Vec::new()));
        let both = json!({"kubernetes.io/ingress-bandwidth": "1G", "kubernetes.io/egress-bandwidth": "10M"});
        let limits = Bandwidth { ingress: Some(1_000_000_000), egress: Some(10_000_000) };
        assert_eq!(of(both), (limits, Vec::new()));
        for problems in ["much", "10", "-1M", "2E"] {
            let one = json!({"kubernetes.io/egress-bandwidth": problems, "kubernetes.io/ingress-bandwidth": "1G"});
            let (left, told) = of(one);
            assert_eq!(left, Bandwidth { egress: None, ..limits }, "the other one holds");
            assert!(told[0].starts_with("kubernetes.io/egress-bandwidth: ") && told[0].contains(problems), "{told:?}");
        }
    }

    #[test]
    fn bandwidth_limit_on_host_network_pod_is_reported_as_ignored() {
        let pod = |annotations: serde_json::Value| -> Pod {
            let spec = json!({"hostNetwork": true, "containers": []});
            serde_json::from_value(json!({"metadata": {"annotations": annotations}, "spec": spec})).unwrap()
        };
        let (limits, told) = bandwidth(&pod(json!({"kubernetes.io/egress-bandwidth": "10M"})));
        assert_eq!((limits, told.len()), (Bandwidth::default(), 1));
        assert!(told[0].starts_with("kubernetes.io/egress-bandwidth: "), "{told:?}");
        assert_eq!(bandwidth(&pod(json!({}))), (Bandwidth::default(), Vec::new()));
    }

    #[test]
    fn a_sysctl_can_name_an_interface_with_a_dot() {
        let names = ["net/ipv4/tcp_rmem", "net.ipv4.conf.eth0/1.forwarding", "net/ipv4/conf/eth0.1/forwarding"];
        assert_eq!(names.map(sysctl_name), ["net.ipv4.tcp_rmem", names[2], names[2]]);
    }

    #[test]
    fn cgroup_path_follows_the_qos_class() {
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"uid": "u1"}, "spec": {"containers": [{"name": "c"}]}}))
                .unwrap();
        assert_eq!(cgroup_path(&pod, "/rk"), "/rk/kubepods/besteffort/podu1");
    }
}
