//! Controls which LoadBalancer Services may use ports 22, 80, 443 and 6443 on the nodes' own addresses.
//!
//! The load balancer controller publishes such a port only if the Service's annotation lists it. Listing a port
//! requires the verb `use` on `services/reservedports`; `resourceNames` can name single ports.
//! If a user with that permission adds the port to a Service, it is listed automatically. Other updates by that user
//! allow nothing, because many controllers have all permissions.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Service;
use objects::load_balancers::{
    ADMIN_NAMESPACE, ALLOWED_PORTS_ANNOTATION, CONDITION, REASON_NODE_ADDRESSES, RESERVED_PORTS, is_ours, ports,
};
use objects::status::{Status, quote};
use objects::volumes::annotation;

use super::{AdmissionContext, external_addresses::load_balancer_ips, name_of};
use crate::access::authz::Attributes;

type Ports = BTreeSet<u16>;

/// Sets the annotation to the ports that were allowed before or that the user may allow. A write that omits the
/// annotation keeps it, so that replacing a Service does not revoke its ports.
pub(super) async fn mutate(review: &mut AdmissionContext<'_>, new: &mut Service, old: Option<&Service>) {
    if review.scope.namespace == ADMIN_NAMESPACE {
        return;
    }
    let (listed, listed_before) = (listed_ports(new), old.and_then(listed_ports));
    // A Service that an earlier release published keeps its ports.
    let held = || old.filter(|old| has_node_addresses(old)).map(used_ports).unwrap_or_default();
    let before = listed_before.clone().unwrap_or_else(held);
    let mut allowed = Ports::new();
    // A restore creates a tenant's Service as an administrator, and must not allow more than the Service had.
    let added = if old.is_none() && listed.is_some() { Ports::new() } else { added_ports(review, new, old) };
    for port in listed.as_ref().unwrap_or(&before) | &added {
        if before.contains(&port) || may_allow(review, port).await {
            allowed.insert(port);
        } else if listed.as_ref().is_some_and(|listed| listed.contains(&port)) {
            let warning = format!("ignoring port {port} in {ALLOWED_PORTS_ANNOTATION}: {}", missing_permission(review));
            if !review.warnings.contains(&warning) {
                review.warnings.push(warning);
            }
        }
    }
    let is_needed = listed.is_some() || listed_before.is_some() || !allowed.is_empty();
    if is_needed && listed.as_ref() != Some(&allowed) {
        let list: Vec<String> = allowed.iter().map(u16::to_string).collect();
        new.metadata.annotations.get_or_insert_default().insert(ALLOWED_PORTS_ANNOTATION.to_owned(), list.join(","));
    }
}

/// Rejects a port that is not allowed if the Service already has node addresses, because nodes would forward the port
/// before the controller could withdraw them.
pub(super) fn validate(review: &AdmissionContext<'_>, new: &Service, old: Option<&Service>) -> Result<(), Status> {
    if review.scope.namespace == ADMIN_NAMESPACE || !old.is_some_and(has_node_addresses) {
        return Ok(());
    }
    let refused = &added_ports(review, new, old) - &listed_ports(new).unwrap_or_default();
    let Some(port) = refused.first() else { return Ok(()) };
    let why = format!(
        "spec.ports: port {port} is reserved on the nodes' addresses: {}, or an administrator can list it in the \
         Service's annotation {ALLOWED_PORTS_ANNOTATION}",
        missing_permission(review)
    );
    Err(review.forbid(name_of(&new.metadata), &why))
}

async fn may_allow(review: &AdmissionContext<'_>, port: u16) -> bool {
    let name = port.to_string();
    let attributes = Attributes {
        verb: "use",
        resource: "services",
        subresource: "reservedports",
        namespace: review.scope.namespace,
        name: &name,
        ..Attributes::for_user(review.user)
    };
    review.api.authz.allows(&attributes).await
}

fn missing_permission(review: &AdmissionContext<'_>) -> String {
    format!("user {} needs a role with the verb \"use\" on \"services/reservedports\"", quote(&review.user.name))
}

/// The reserved ports that this request adds to a load balancer.
fn added_ports(review: &AdmissionContext<'_>, new: &Service, old: Option<&Service>) -> Ports {
    if !review.scope.subresource.is_empty() {
        return Ports::new();
    }
    &used_ports(new) - &old.map(used_ports).unwrap_or_default()
}

/// The reserved ports of a Service that rk's load balancer handles.
fn used_ports(service: &Service) -> Ports {
    let ports = ports(service).filter(|_| is_ours(service)).map(|(_, port)| port);
    ports.filter(|port| RESERVED_PORTS.contains(port)).collect()
}

/// The reserved ports in the annotation, if the Service has it.
fn listed_ports(service: &Service) -> Option<Ports> {
    let list = annotation(&service.metadata, ALLOWED_PORTS_ANNOTATION)?;
    Some(
        list.split(',')
            .filter_map(|port| port.trim().parse().ok())
            .filter(|port| RESERVED_PORTS.contains(port))
            .collect(),
    )
}

fn has_node_addresses(service: &Service) -> bool {
    address_source(service) == Some(REASON_NODE_ADDRESSES) && !load_balancer_ips(service).is_empty()
}

/// Where rk's load balancer took the Service's addresses from: the nodes or the pool.
pub(super) fn address_source(service: &Service) -> Option<&str> {
    let conditions = service.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|one| one.type_ == CONDITION && one.status == "True").map(|one| one.reason.as_str())
}
