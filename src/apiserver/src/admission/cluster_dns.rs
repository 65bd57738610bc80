//! Reserves the cluster DNS address for `kube-system` while the servers have `--disable coredns`.
//!
//! That flag deletes the `kube-dns` Service, which frees its cluster IP. A tenant's Service with that IP would block
//! the replacement. With another program as the Service proxy, it would also receive the queries to that address.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use objects::{status::Status, volumes::annotation};

use super::{AdmissionContext, name_of};

/// The Service that publishes the flag, and its annotation with the address. Nodes read the same names.
pub(super) const NAMESPACE: &str = "kube-system";
pub(super) const MARKER: &str = "rk-coredns-disabled";
const ADDRESS_ANNOTATION: &str = "rk.io/cluster-dns";

/// Rejects a Service in another namespace that newly has the address.
pub(super) fn validate(review: &AdmissionContext<'_>, new: &Service, old: Option<&Service>) -> Result<(), Status> {
    if review.scope.namespace == NAMESPACE {
        return Ok(());
    }
    let Some(marker) = review.api.watch_cache.kind("services")?.get_in(NAMESPACE, MARKER) else { return Ok(()) };
    let Some(address) = taken_address(&marker.typed()?, new, old) else { return Ok(()) };
    let why =
        format!("spec.clusterIPs: {address} is the cluster DNS address: only a Service in {NAMESPACE} can use it");
    Err(review.forbid(name_of(&new.metadata), &why))
}

/// The marker's address, if `new` has it and `old` does not.
fn taken_address(marker: &Service, new: &Service, old: Option<&Service>) -> Option<IpAddr> {
    let address: IpAddr = annotation(&marker.metadata, ADDRESS_ANNOTATION)?.parse().ok()?;
    let has_address = |service: &Service| {
        service.spec.iter().flat_map(|spec| spec.cluster_ips.iter().flatten()).any(|ip| ip.parse() == Ok(address))
    };
    (has_address(new) && !old.is_some_and(has_address)).then_some(address)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::admission::typed;

    #[test]
    fn only_a_new_use_of_the_address_is_rejected() {
        let marker = typed(&json!({"metadata": {"annotations": {ADDRESS_ANNOTATION: "fd43::a"}}})).unwrap();
        let single = typed(&json!({"spec": {"clusterIPs": ["10.43.0.9"]}})).unwrap();
        let dual = typed(&json!({"spec": {"clusterIPs": ["10.43.0.9", "fd43:0::A"]}})).unwrap();
        assert!(taken_address(&marker, &dual, None).is_some());
        assert!(taken_address(&marker, &dual, Some(&single)).is_some());
        assert_eq!(taken_address(&marker, &dual, Some(&dual)), None);
        assert_eq!(taken_address(&marker, &single, None), None);
    }
}
