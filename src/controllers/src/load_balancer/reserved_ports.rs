//! The ports that a Service gets on the nodes' own addresses only if an administrator allows it. The API server's
//! admission plugin of the same name controls the annotation, and must use the same rules.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Service;
use objects::load_balancers::{
    self as shared, ADMIN_NAMESPACE, ALLOWED_PORTS_ANNOTATION, REASON_NODE_ADDRESSES, RESERVED_PORTS,
};

/// All reserved ports of the Service, if any of them is not allowed.
pub(super) fn refused_ports(service: &Service) -> Option<BTreeSet<u16>> {
    let used: BTreeSet<u16> =
        shared::ports(service).map(|(_, port)| port).filter(|port| RESERVED_PORTS.contains(port)).collect();
    let is_allowed = match service.metadata.annotations.as_ref().and_then(|all| all.get(ALLOWED_PORTS_ANNOTATION)) {
        _ if service.metadata.namespace.as_deref() == Some(ADMIN_NAMESPACE) => true,
        Some(list) => used.iter().all(|port| list.split(',').any(|one| one.trim().parse() == Ok(*port))),
        // An earlier release published the Service. The API server does not let a tenant add a port to it.
        None => shared::served_by(service) == Some(REASON_NODE_ADDRESSES) && !shared::all_published(service).is_empty(),
    };
    (!is_allowed && !used.is_empty()).then_some(used)
}
