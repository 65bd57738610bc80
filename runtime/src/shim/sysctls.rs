//! Sets a pod's sysctls. The calling process must be in the pod's namespaces.

use super::user_namespace;
use crate::records::PodRecord;
use std::fs;
use std::path::Path;

/// Sets k3s's defaults, and those of the pod's sysctls that do not depend on its interfaces.
pub(super) fn set_for_pod(record: &PodRecord) -> Result<(), String> {
    if !record.spec.host_network {
        // Users other than root may listen on any port, and may use ping without CAP_NET_RAW.
        let ping = record.first_id.is_none().then_some(("net.ipv4.ping_group_range", "0 2147483647"));
        for (name, value) in [("net.ipv4.ip_unprivileged_port_start", "0")].into_iter().chain(ping) {
            // It fails if rk itself runs in a user namespace that lacks these groups.
            if let Err(message) = set(record, name, value) {
                eprintln!("{message}");
            }
        }
    }
    set_all(record, false)
}

/// Sets sysctls such as `net.ipv4.conf.eth0.rp_filter`. The interfaces exist when the first container is created.
pub(super) fn set_for_interfaces(record: &PodRecord) -> Result<(), String> {
    set_all(record, true)
}

fn set_all(record: &PodRecord, of_interfaces: bool) -> Result<(), String> {
    let mut selected = record.spec.sysctls.iter().filter(|(name, _)| names_interface(name) == of_interfaces);
    selected.try_for_each(|(name, value)| set(record, name, value))
}

/// A name with slashes is used as a path, so that components may contain dots (net/ipv4/conf/eth0.1).
fn components(name: &str) -> Vec<&str> {
    name.split(if name.contains('/') { '/' } else { '.' }).collect()
}

fn names_interface(name: &str) -> bool {
    matches!(components(name)[..], ["net", _, "conf" | "neigh", interface, _] if !["all", "default"].contains(&interface))
}

fn set(record: &PodRecord, name: &str, value: &str) -> Result<(), String> {
    if name.split(['.', '/']).any(str::is_empty) {
        return Err(format!("sysctl {name:?} is malformed"));
    }
    let path = components(name).join("/");
    let host_value = user_namespace::sysctl(&path, value, record.first_id);
    fs::write(Path::new("/proc/sys").join(path), host_value).map_err(|error| format!("sysctl {name}={value}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_the_sysctls_of_an_interface() {
        let names = ["net.ipv4.conf.eth0.rp_filter", "net/ipv6/conf/eth0.1/forwarding", "net.ipv4.conf.all.rp_filter"];
        assert_eq!(names.map(names_interface), [true, true, false]);
        assert!(!names_interface("net.ipv4.tcp_syncookies"));
    }
}
