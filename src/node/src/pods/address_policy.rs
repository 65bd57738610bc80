//! Which addresses the node may connect to for a host that a pod's spec names: in a probe, a hook or a volume.

use egress::AddressPolicy;
use k8s_openapi::api::core::v1::Pod;

use super::static_pods::is_static;

pub(crate) fn for_pod(pod: &Pod) -> AddressPolicy {
    // A host-network pod can reach the node's local addresses itself, and only administrators write static pods.
    let is_trusted = pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true)) || is_static(pod);
    if is_trusted { AddressPolicy::Unrestricted } else { AddressPolicy::Restricted }
}
