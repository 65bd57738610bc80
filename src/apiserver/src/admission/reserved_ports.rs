//! Controls which LoadBalancer Services may use ports 22, 80, 443 and 6443 on the nodes' own addresses.
//!
//! The load balancer controller publishes such a port only if the Service's annotation lists it. Listing a port
//! requires the verb `use` on `services/reservedports`; `resourceNames` can name single ports.
//! If a user with that permission adds the port to a Service, it is listed automatically. Other updates by that user
//! allow nothing, because many controllers have all permissions.

use std::collections::BTreeSet;

use objects::load_balancers::{
    ADMIN_NAMESPACE, ALLOWED_PORTS_ANNOTATION, CLASS, CONDITION, REASON_NODE_ADDRESSES, RESERVED_PORTS,
};
use objects::status::{Status, quote};
use serde_json::Value;

use super::{AdmissionContext, external_addresses::load_balancer_ips};
use crate::{
    access::authz::Attributes,
    support::encoded::{child_mut, meta_str},
};

type Ports = BTreeSet<u16>;

/// Sets the annotation to the ports that were allowed before or that the user may allow. A write that omits the
/// annotation keeps it, so that replacing a Service does not revoke its ports.
pub(super) async fn mutate(review: &mut AdmissionContext<'_>, object: &mut Value) {
    if review.scope.namespace == ADMIN_NAMESPACE {
        return;
    }
    let (listed, listed_before) = (listed_ports(object), review.old.and_then(listed_ports));
    // A Service that an earlier release published keeps its ports.
    let held = || review.old.filter(|old| has_node_addresses(old)).map(used_ports).unwrap_or_default();
    let before = listed_before.clone().unwrap_or_else(held);
    let mut allowed = Ports::new();
    // A restore creates a tenant's Service as an administrator, and must not allow more than the Service had.
    let added = if review.old.is_none() && listed.is_some() { Ports::new() } else { added_ports(review, object) };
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
        child_mut(&mut object["metadata"], "annotations")
            .insert(ALLOWED_PORTS_ANNOTATION.to_owned(), list.join(",").into());
    }
}

/// Rejects a port that is not allowed if the Service already has node addresses, because nodes would forward the port
/// before the controller could withdraw them.
pub(super) fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    if review.scope.namespace == ADMIN_NAMESPACE || !review.old.is_some_and(has_node_addresses) {
        return Ok(());
    }
    let refused = &added_ports(review, object) - &listed_ports(object).unwrap_or_default();
    let Some(port) = refused.first() else { return Ok(()) };
    let why = format!(
        "spec.ports: port {port} is reserved on the nodes' addresses: {}, or an administrator can list it in the \
         Service's annotation {ALLOWED_PORTS_ANNOTATION}",
        missing_permission(review)
    );
    Err(review.forbid(meta_str(object, "name"), &why))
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
fn added_ports(review: &AdmissionContext<'_>, object: &Value) -> Ports {
    if !review.scope.subresource.is_empty() {
        return Ports::new();
    }
    &used_ports(object) - &review.old.map(used_ports).unwrap_or_default()
}

/// The reserved ports of a Service that rk's load balancer handles.
fn used_ports(service: &Value) -> Ports {
    let spec = &service["spec"];
    let is_ours = spec["type"] == "LoadBalancer" && spec["loadBalancerClass"].as_str().is_none_or(|name| name == CLASS);
    let ports = spec["ports"].as_array().filter(|_| is_ours).into_iter().flatten();
    ports
        .filter_map(|port| u16::try_from(port["port"].as_u64()?).ok())
        .filter(|port| RESERVED_PORTS.contains(port))
        .collect()
}

/// The reserved ports in the annotation, if the Service has it.
fn listed_ports(service: &Value) -> Option<Ports> {
    let list = service["metadata"]["annotations"][ALLOWED_PORTS_ANNOTATION].as_str()?;
    Some(
        list.split(',')
            .filter_map(|port| port.trim().parse().ok())
            .filter(|port| RESERVED_PORTS.contains(port))
            .collect(),
    )
}

fn has_node_addresses(service: &Value) -> bool {
    address_source(service) == Some(REASON_NODE_ADDRESSES) && !load_balancer_ips(service).is_empty()
}

/// Where rk's load balancer took the Service's addresses from: the nodes or the pool.
pub(super) fn address_source(service: &Value) -> Option<&str> {
    let conditions = service["status"]["conditions"].as_array()?;
    conditions.iter().find(|one| one["type"] == CONDITION && one["status"] == "True")?["reason"].as_str()
}
