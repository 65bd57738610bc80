//! The downward API: `fieldRef` and `resourceFieldRef` values, for variables and for files. Pure.

pub use crate::compat::in_spec_downward_api::*;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceFieldSelector};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use objects::status::quote;

use super::quantities;

/// Why a field could not be resolved.
#[derive(Debug, thiserror::Error)]
pub enum FieldError {
    #[error("unsupported fieldPath: {0}")]
    Unsupported(String),
    #[error("unsupported container resource : {0}")]
    UnsupportedResource(String),
    #[error("container {0} not found")]
    NoContainer(String),
    #[error("invalid quantity in {0}")]
    Quantity(String),
}

/// The current addresses of the pod and its node. The status in the API lags behind them.
#[derive(Clone, Debug, Default)]
pub struct PodAddresses {
    pub pod_ips: Vec<String>,
    pub host_ips: Vec<String>,
}

/// The node's allocatable resources, which stand in for limits that a container does not set.
#[derive(Clone, Debug, Default)]
pub struct Allocatable(pub BTreeMap<String, Quantity>);

/// The value of `path` for `pod`.
pub fn field(pod: &Pod, addresses: &PodAddresses, path: &str) -> Result<String, FieldError> {
    let meta = &pod.metadata;
    let spec = pod.spec.as_ref();
    if let Some(key) = subscript(path, "metadata.labels") {
        return Ok(meta.labels.as_ref().and_then(|m| m.get(key)).cloned().unwrap_or_default());
    }
    if let Some(key) = subscript(path, "metadata.annotations") {
        return Ok(meta.annotations.as_ref().and_then(|m| m.get(key)).cloned().unwrap_or_default());
    }
    Ok(match path {
        "metadata.name" => meta.name.clone().unwrap_or_default(),
        "metadata.namespace" => meta.namespace.clone().unwrap_or_default(),
        "metadata.uid" => meta.uid.clone().unwrap_or_default(),
        "metadata.labels" => format_map(meta.labels.as_ref()),
        "metadata.annotations" => format_map(meta.annotations.as_ref()),
        "spec.nodeName" => spec.and_then(|s| s.node_name.clone()).unwrap_or_default(),
        "spec.serviceAccountName" => spec.and_then(|s| s.service_account_name.clone()).unwrap_or_default(),
        "status.podIP" => addresses.pod_ips.first().cloned().unwrap_or_default(),
        "status.podIPs" => addresses.pod_ips.join(","),
        "status.hostIP" => addresses.host_ips.first().cloned().unwrap_or_default(),
        "status.hostIPs" => addresses.host_ips.join(","),
        other => return Err(FieldError::Unsupported(other.to_owned())),
    })
}

/// `metadata.labels['key']` → `key`.
fn subscript<'a>(path: &'a str, base: &str) -> Option<&'a str> {
    path.strip_prefix(base)?.strip_prefix("['")?.strip_suffix("']")
}

/// One `key="value"` line per entry, values quoted as Go does.
fn format_map(map: Option<&BTreeMap<String, String>>) -> String {
    let mut out = String::new();
    for (index, (key, value)) in map.into_iter().flatten().enumerate() {
        if index > 0 {
            out.push('\n');
        }
        out.push_str(key);
        out.push('=');
        out.push_str(&quote(value));
    }
    out
}

/// The value of a `resourceFieldRef`, in units of its divisor, rounded up.
pub fn resource(
    pod: &Pod,
    own: Option<&Container>,
    selector: &ResourceFieldSelector,
    allocatable: &Allocatable,
) -> Result<String, FieldError> {
    let container = match selector.container_name.as_deref() {
        None | Some("") => own.ok_or_else(|| FieldError::NoContainer(String::new()))?,
        Some(name) => find(pod, name).ok_or_else(|| FieldError::NoContainer(name.to_owned()))?,
    };
    let unsupported = || FieldError::UnsupportedResource(selector.resource.clone());
    let (side, name) = selector.resource.split_once('.').ok_or_else(unsupported)?;
    if !matches!(name, "cpu" | "memory" | "ephemeral-storage") && !name.starts_with("hugepages-") {
        return Err(unsupported());
    }
    let limit = container.resources.as_ref().and_then(|r| r.limits.as_ref()).and_then(|m| m.get(name));
    let request = container.resources.as_ref().and_then(|r| r.requests.as_ref()).and_then(|m| m.get(name));
    let value = match side {
        "limits" => {
            // A limit of zero means no limit, except for huge pages.
            let is_set = |limit: &&Quantity| name.starts_with("hugepages-") || quantities::millis(limit) != Some(0);
            limit.filter(is_set).or_else(|| pod_limit(pod, name)).or_else(|| allocatable.0.get(name))
        }
        "requests" => request.or(limit),
        _ => return Err(unsupported()),
    };
    let bad = || FieldError::Quantity(selector.resource.clone());
    let one = Quantity("1".to_owned());
    let divisor = selector.divisor.as_ref().filter(|d| !matches!(d.0.as_str(), "" | "0")).unwrap_or(&one);
    let zero = Quantity("0".to_owned());
    let value = value.unwrap_or(&zero);
    // Both sides in thousandths, so that `1m` of a CPU is a whole number.
    let value = quantities::millis(value).ok_or_else(bad)?;
    let divisor = quantities::millis(divisor).filter(|d| *d > 0).ok_or_else(bad)?;
    Ok(quantities::ceil(value, divisor).to_string())
}

/// The pod-level limit.
fn pod_limit<'a>(pod: &'a Pod, name: &str) -> Option<&'a Quantity> {
    pod.spec.as_ref()?.resources.as_ref()?.limits.as_ref()?.get(name)
}

fn find<'a>(pod: &'a Pod, name: &str) -> Option<&'a Container> {
    let spec = pod.spec.as_ref()?;
    spec.containers.iter().chain(spec.init_containers.iter().flatten()).find(|c| c.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod() -> Pod {
        serde_json::from_value(serde_json::json!({
            "metadata": {"name": "p", "namespace": "n", "uid": "u",
                "labels": {"b": "two\n\"x\"", "a": "1"}, "annotations": {"k/x": "v"}},
            "spec": {"nodeName": "node", "serviceAccountName": "sa", "containers": [
                {"name": "c", "resources": {"limits": {"cpu": "1500m", "memory": "100Mi"}, "requests": {"cpu": "250m"}}},
                {"name": "d"}]}
        }))
        .unwrap()
    }

    #[test]
    fn resolves_pod_fields() {
        let addresses = PodAddresses { pod_ips: vec!["10.0.0.2".into()], host_ips: vec!["1.2.3.4".into()] };
        for (path, want) in [
            ("metadata.name", "p"),
            ("metadata.labels['a']", "1"),
            ("metadata.annotations['k/x']", "v"),
            ("metadata.labels", "a=\"1\"\nb=\"two\\n\\\"x\\\"\""),
            ("status.podIP", "10.0.0.2"),
            ("status.hostIPs", "1.2.3.4"),
            ("spec.serviceAccountName", "sa"),
        ] {
            assert_eq!(field(&pod(), &addresses, path).unwrap(), want, "{path}");
        }
        assert!(field(&pod(), &addresses, "spec.foo").is_err());
    }

    #[test]
    fn rounds_resources_up_to_the_divisor() {
        let pod = pod();
        let own = &pod.spec.as_ref().unwrap().containers[0];
        let allocatable = Allocatable([("memory".to_owned(), Quantity("8Gi".to_owned()))].into());
        let get = |container: Option<&str>, resource_name: &str, divisor: Option<&str>| {
            let selector = ResourceFieldSelector {
                container_name: container.map(str::to_owned),
                resource: resource_name.to_owned(),
                divisor: divisor.map(|d| Quantity(d.to_owned())),
            };
            resource(&pod, Some(own), &selector, &allocatable)
        };
        assert_eq!(get(None, "limits.cpu", None).unwrap(), "2");
        assert_eq!(get(None, "limits.cpu", Some("1m")).unwrap(), "1500");
        assert_eq!(get(None, "requests.memory", Some("1Mi")).unwrap(), "100");
        assert_eq!(get(Some("d"), "limits.memory", Some("1Gi")).unwrap(), "8");
        let mut limited = pod.clone();
        limited.spec.as_mut().unwrap().resources =
            serde_json::from_value(serde_json::json!({"limits": {"memory": "2Gi"}})).unwrap();
        let selector = ResourceFieldSelector {
            container_name: Some("d".to_owned()),
            resource: "limits.memory".to_owned(),
            divisor: Some(Quantity("1Gi".to_owned())),
        };
        assert_eq!(resource(&limited, None, &selector, &allocatable).unwrap(), "2", "the pod's own limit");
        let free: Container =
            serde_json::from_value(serde_json::json!({"name": "f", "resources": {"limits": {"memory": "0"}}})).unwrap();
        let own = ResourceFieldSelector { container_name: None, ..selector };
        assert_eq!(resource(&pod, Some(&free), &own, &allocatable).unwrap(), "8", "nothing is no limit");
        assert!(get(Some("zz"), "limits.memory", None).is_err());
        assert!(get(None, "limits.disk", None).is_err());
    }
}
