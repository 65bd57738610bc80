//! A pod's ephemeral storage limits: the `sizeLimit` of emptyDir volumes, and limits on `ephemeral-storage`. Pure; the
//! messages are upstream's.

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use objects::quantity::Quantity;

use super::StorageUsage;

const RESOURCE: &str = "ephemeral-storage";

/// A limit and the usage that counts against it.
struct StorageLimit {
    used: u64,
    max_bytes: u64,
    /// The eviction message for exceeding the limit.
    message: String,
}

/// Whether the pod has any ephemeral storage limit.
pub(super) fn has_any(pod: &Pod) -> bool {
    !all(pod, &StorageUsage::default()).is_empty()
}

/// The eviction message, if the pod exceeds a limit.
pub(super) fn exceeded(pod: &Pod, usage: &StorageUsage) -> Option<String> {
    all(pod, usage).into_iter().find(|limit| limit.used > limit.max_bytes).map(|limit| limit.message)
}

/// The bytes that the pod can write before it may exceed a limit.
pub(super) fn headroom(pod: &Pod, usage: &StorageUsage) -> u64 {
    all(pod, usage).iter().map(|limit| limit.max_bytes.saturating_sub(limit.used)).min().unwrap_or(u64::MAX)
}

/// The limits, in the order in which upstream checks them.
fn all(pod: &Pod, usage: &StorageUsage) -> Vec<StorageLimit> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let mut limits = Vec::new();
    let mut add = |used: u64, max_bytes: Quantity, message: String| {
        if let Some(max_bytes) = u64::try_from(max_bytes.value()).ok().filter(|max_bytes| *max_bytes > 0) {
            limits.push(StorageLimit { used, max_bytes, message });
        }
    };
    for volume in spec.volumes.iter().flatten() {
        // A memory-backed volume enforces its own limit.
        let on_disk =
            volume.empty_dir.as_ref().filter(|source| source.medium.as_deref().unwrap_or_default().is_empty());
        let size = on_disk.and_then(|source| source.size_limit.as_ref());
        if let Some(size) = size.map(Quantity::of) {
            let message = format!("Usage of EmptyDir volume \"{}\" exceeds the limit \"{size}\". ", volume.name);
            add(usage.volumes.get(&volume.name).copied().unwrap_or(0), size, message);
        }
    }
    if let Some(whole) = pod_limit(spec) {
        let message = format!("Pod ephemeral local storage usage exceeds the total limit of containers {whole}. ");
        add(usage.total(), whole, message);
    }
    for container in &spec.containers {
        if let Some(own) = container_limit(container) {
            let message =
                format!("Container {} exceeded its local ephemeral storage limit \"{own}\". ", container.name);
            add(usage.containers.get(&container.name).copied().unwrap_or(0), own, message);
        }
    }
    limits
}

fn container_limit(container: &Container) -> Option<Quantity> {
    let limits = container.resources.as_ref()?.limits.as_ref()?;
    limits.get(RESOURCE).map(Quantity::of).filter(|limit| !limit.is_zero())
}

/// The sum of the containers' limits, or the peak during init containers if that is higher.
fn pod_limit(spec: &PodSpec) -> Option<Quantity> {
    let mut limited = false;
    let mut of = |container: &Container| {
        let own = container_limit(container);
        limited |= own.is_some();
        own.unwrap_or(Quantity::ZERO)
    };
    let (mut sidecars, mut peak) = (Quantity::ZERO, Quantity::ZERO);
    let main: Quantity = spec.containers.iter().map(&mut of).sum();
    for container in spec.init_containers.iter().flatten() {
        let own = of(container);
        if container.restart_policy.as_deref() == Some("Always") {
            sidecars += own;
            peak = peak.max(sidecars);
        } else {
            peak = peak.max(sidecars + own);
        }
    }
    let overhead = spec.overhead.as_ref().and_then(|list| list.get(RESOURCE)).map_or(Quantity::ZERO, Quantity::of);
    limited.then(|| peak.max(main + sidecars) + overhead)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod() -> Pod {
        let limited = |name: &str, limit: &str| json!({"name": name, "resources": {"limits": {RESOURCE: limit}}});
        serde_json::from_value(json!({"metadata": {}, "spec": {
            "containers": [limited("a", "20Mi"), limited("b", "30Mi"), {"name": "free"}],
            "volumes": [{"name": "cache", "emptyDir": {"sizeLimit": "10Mi"}}, {"name": "open", "emptyDir": {}}]}}))
        .unwrap()
    }

    fn usage(volumes: &[(&str, u64)], containers: &[(&str, u64)]) -> StorageUsage {
        let bytes = |list: &[(&str, u64)]| list.iter().map(|(name, mib)| ((*name).to_owned(), mib << 20)).collect();
        StorageUsage { volumes: bytes(volumes), containers: bytes(containers), ..StorageUsage::default() }
    }

    #[test]
    fn message_names_the_exceeded_limit() {
        let told = |volumes: &[(&str, u64)], containers: &[(&str, u64)]| exceeded(&pod(), &usage(volumes, containers));
        assert_eq!(told(&[("cache", 10)], &[("a", 20)]), None, "a limit may be used up");
        assert_eq!(
            told(&[("cache", 11)], &[]).as_deref(),
            Some("Usage of EmptyDir volume \"cache\" exceeds the limit \"10Mi\". ")
        );
        assert_eq!(
            told(&[], &[("a", 21)]).as_deref(),
            Some("Container a exceeded its local ephemeral storage limit \"20Mi\". ")
        );
        assert_eq!(
            told(&[("open", 40)], &[("free", 11)]).as_deref(),
            Some("Pod ephemeral local storage usage exceeds the total limit of containers 50Mi. ")
        );
    }

    #[test]
    fn headroom_is_distance_to_nearest_limit() {
        assert_eq!(headroom(&pod(), &usage(&[("cache", 8)], &[("a", 1)])), 2 << 20);
        let free: Pod = serde_json::from_value(json!({"spec": {"containers": [{"name": "c"}],
            "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "0"}}]}}))
        .unwrap();
        assert!(!has_any(&free) && has_any(&pod()));
    }
}
