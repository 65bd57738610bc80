//! The rules by which Services share a pool address.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;
use objects::load_balancers as shared;

/// Annotations with the key by which Services of different namespaces share an address.
pub(super) const SHARING: [&str; 2] = ["metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip"];

fn key_of(service: &Service) -> Option<&String> {
    let annotations = service.metadata.annotations.as_ref()?;
    SHARING.iter().find_map(|name| annotations.get(*name)).filter(|key| !key.is_empty())
}

fn selector(service: &Service) -> Option<&BTreeMap<String, String>> {
    service.spec.as_ref()?.selector.as_ref()
}

/// MetalLB's rule for sharing across namespaces: the same sharing key, and either both use the Cluster traffic policy
/// or both select the same pods.
pub(super) fn may_share(one: &Service, other: &Service) -> bool {
    let has_key = key_of(one).is_some_and(|wanted| key_of(other) == Some(wanted));
    has_key && (!(shared::is_local(one) || shared::is_local(other)) || selector(one) == selector(other))
}

/// The sharing key, plus the selector for `externalTrafficPolicy: Local`. As in MetalLB, equal groups get the same
/// address.
pub(super) type SharingGroup = (String, Option<BTreeMap<String, String>>);

pub(super) fn sharing_group(service: &Service) -> Option<SharingGroup> {
    let pods = selector(service).filter(|_| shared::is_local(service));
    Some((key_of(service)?.clone(), pods.cloned()))
}
