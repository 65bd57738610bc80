//! The NodeRestriction plugin: upstream's limits on what a node may write, plus some rules of rk's own.
//!
//! A node may change only its own Node, and not the Kubernetes labels, taints or pod CIDRs. It may not claim an address
//! of a pod or Service ([`addresses`]). It may update the status of its own pods and create only [`mirror`] pods. It
//! may write its own Lease, CSINode and ResourceSlices, and request certificates in its own name. See also [`token`]
//! for service account tokens and [`certificate`] for pod certificates. Only the node itself may set its WireGuard
//! public key. See [`load_balancer_labels`] for the labels that select load balancer nodes, and [`claims`] for
//! values that several nodes report.

mod addresses;
mod certificate;
pub(super) mod claims;
pub(super) mod load_balancer_labels;
mod mirror;
mod node;
mod token;
mod volumes;

use k8s_openapi::{
    ByteString,
    api::core::v1::{PersistentVolumeClaim, Pod},
};
use objects::{decode::decode_ref, nodes, snapshots, status::Status};
use serde_json::Value;
use x509_parser::{certification_request::X509CertificationRequest, pem::parse_x509_pem, prelude::FromDer};

pub(crate) use self::{addresses::ReservedNetworks, token::token};
use super::{AdmissionContext, AdmissionOperation};
use crate::{
    access::{authn::User, authz::node::NODE_LEASE_NAMESPACE},
    state::request_scope::RequestScope,
    support::encoded::meta_str,
};

/// The signers of node certificates.
const NODE_SIGNERS: [&str; 2] = ["kubernetes.io/kubelet-serving", "kubernetes.io/kube-apiserver-client-kubelet"];

/// Validates writes by nodes, and writes by anyone to a node's WireGuard key.
pub(super) fn validate(review: &AdmissionContext<'_>, object: Option<&Value>) -> Result<(), Status> {
    if review.scope.resource.is("", "nodes") && object.is_some_and(|object| sets_foreign_wireguard_key(review, object))
    {
        let why = format!(
            "only the node itself may change the annotation {}, which holds its WireGuard public key",
            nodes::WIREGUARD
        );
        return Err(review.forbid(review.scope.name, &why));
    }
    let Some(node) = review.user.node_name() else { return Ok(()) };
    let name = object.map_or(review.scope.name, |object| meta_str(object, "name"));
    let resource = &review.scope.resource;
    let refusal = if resource.is("", "pods") {
        pod_denial(review, node, object)?
    } else if resource.is("", "nodes") {
        match node::denial_reason(review, node, name, object) {
            None => addresses::denial_reason(review, object)?,
            refusal => refusal,
        }
    } else if resource.is("", "persistentvolumeclaims") {
        pvc_denial(review, node, object)
    } else if resource.is("", "persistentvolumes") || resource.is(snapshots::GROUP, "volumesnapshotcontents") {
        volumes::denial_reason(review, node, object)
    } else if resource.is("coordination.k8s.io", "leases") {
        if review.scope.namespace == NODE_LEASE_NAMESPACE {
            (name != node).then(|| "can only access node lease with the same name as the requesting node".to_owned())
        } else {
            Some(format!("can only access leases in the {NODE_LEASE_NAMESPACE:?} system namespace"))
        }
    } else if resource.is("storage.k8s.io", "csinodes") {
        (name != node).then(|| "can only access CSINode with the same name as the requesting node".to_owned())
    } else if resource.is("resource.k8s.io", "resourceslices") {
        resource_slice_denial(review, node, object)
    } else if review.is_main("certificates.k8s.io", "certificatesigningrequests", AdmissionOperation::Create) {
        object.and_then(|object| csr_denial(node, object))
    } else if resource.is("certificates.k8s.io", "podcertificaterequests") {
        certificate::denial_reason(review, node, object)?
    } else {
        None
    };
    refusal.map_or(Ok(()), |why| Err(review.forbid(name, &why)))
}

/// Whether a user other than the node sets or changes the node's WireGuard key. Many agents can write to Nodes. All of
/// them may remove the key, because that cannot redirect traffic.
fn sets_foreign_wireguard_key(review: &AdmissionContext<'_>, object: &Value) -> bool {
    let key = |object: &Value| object["metadata"]["annotations"][nodes::WIREGUARD].as_str().map(str::to_owned);
    let new_key = key(object);
    new_key.is_some()
        && new_key != review.old.and_then(key)
        && review.user.node_name() != Some(meta_str(object, "name"))
}

fn node_name_of(object: Option<&Value>) -> &str {
    object.and_then(|object| object.pointer("/spec/nodeName")).and_then(Value::as_str).unwrap_or_default()
}

/// Whether an update leaves the field at a JSON pointer unchanged, or a create omits it. Missing and empty are equal.
fn is_unchanged(review: &AdmissionContext<'_>, object: Option<&Value>, place: &str) -> bool {
    let is_something = |value: &&Value| match value {
        Value::Null => false,
        Value::Array(all) => !all.is_empty(),
        Value::Object(all) => !all.is_empty(),
        Value::String(text) => !text.is_empty(),
        _ => true,
    };
    let at = |value: Option<&Value>| value.and_then(|value| value.pointer(place)).filter(is_something).cloned();
    at(object) == at(review.old)
}

/// The reason to deny a node's write to a pod, if any.
fn pod_denial(review: &AdmissionContext<'_>, node: &str, object: Option<&Value>) -> Result<Option<String>, Status> {
    match object {
        Some(object) if review.is_main("", "pods", AdmissionOperation::Create) => {
            mirror::denial_reason(review, node, object)
        }
        _ => Ok(existing_pod_denial(review, node, object)),
    }
}

/// The reason to deny a node's update or deletion of a pod, if any.
fn existing_pod_denial(review: &AdmissionContext<'_>, node: &str, object: Option<&Value>) -> Option<String> {
    let only = |what: &str| format!("node {node:?} can only {what} with spec.nodeName set to itself");
    let own = node_name_of(review.old) == node;
    match (review.operation, review.scope.subresource) {
        (AdmissionOperation::Delete, "") => (!own).then(|| only("delete pods")),
        (AdmissionOperation::Update, "status") if !own => Some(only("update pod status for pods")),
        (AdmissionOperation::Update, "status") => {
            let fixed = [
                ("/metadata/labels", "labels through pod status"),
                ("/status/resourceClaimStatuses", "resource claim statues"),
                ("/status/extendedResourceClaimStatus", "extended resource claim status"),
                ("/status/nodeAllocatableResourceClaimStatuses", "node allocatable resource claim statuses"),
            ];
            let changed = fixed.into_iter().find(|(place, _)| !is_unchanged(review, object, place));
            changed.map(|(_, what)| format!("node {node:?} cannot update {what}"))
        }
        // Checked by [`eviction`], which has the pod.
        (AdmissionOperation::Create, "eviction") => None,
        (_, "") => {
            Some(format!("unexpected operation \"UPDATE\", node {node:?} can only create and delete mirror pods"))
        }
        (_, other) => Some(format!("unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed")),
    }
}

/// Checks that a node evicts only its own pods.
pub(crate) fn eviction(user: &User, place: &RequestScope<'_>, pod: &Pod) -> Result<(), Status> {
    let bound = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    match user.node_name() {
        Some(node) if bound != Some(node) => {
            let why = format!("node {node} can only evict pods with spec.nodeName set to itself");
            Err(Status::forbidden(place.resource.qualified(), place.name, &why))
        }
        _ => Ok(()),
    }
}

/// The reason to deny a node's write to a PVC, if any. A node may only report the resized capacity.
fn pvc_denial(review: &AdmissionContext<'_>, node: &str, object: Option<&Value>) -> Option<String> {
    if (review.operation, review.scope.subresource) != (AdmissionOperation::Update, "status") {
        return Some("may only update PVC status".to_owned());
    }
    let others = |claim: Option<&Value>| {
        let mut claim: PersistentVolumeClaim = decode_ref(claim?).ok()?;
        claim.metadata.resource_version = None;
        claim.metadata.managed_fields = None;
        let status = claim.status.get_or_insert_default();
        status.capacity = None;
        status.conditions = None;
        status.allocated_resources = None;
        status.allocated_resource_statuses = None;
        Some(claim)
    };
    (others(object) != others(review.old)).then(|| {
        format!("node {node:?} is not allowed to update fields other than status.quantity and status.conditions")
    })
}

fn resource_slice_denial(review: &AdmissionContext<'_>, node: &str, object: Option<&Value>) -> Option<String> {
    let (verb, slice) = match review.operation {
        AdmissionOperation::Create => ("create", object),
        AdmissionOperation::Delete => ("delete", review.old),
        // The authorizer has checked ownership, and the node name and pool are immutable.
        AdmissionOperation::Update => return None,
    };
    if node_name_of(slice) != node {
        return Some(format!("can only {verb} ResourceSlice with the same NodeName as the requesting node"));
    }
    // Node-local pools are named after their node. A slice in the pool of another node, even one that has not joined
    // yet, could hide its devices or evict pods through taints.
    let pool = slice.and_then(|slice| slice.pointer("/spec/pool/name")).and_then(Value::as_str).unwrap_or_default();
    let is_own = pool.strip_prefix(node).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    (review.operation == AdmissionOperation::Create && !is_own)
        .then(|| format!("can only create ResourceSlice in the pool {node:?} or below, not in {pool:?}"))
}

/// The reason to deny a node's CSR, if any. A node may request node certificates only for itself.
fn csr_denial(node: &str, object: &Value) -> Option<String> {
    let signer = object.pointer("/spec/signerName").and_then(Value::as_str).unwrap_or_default();
    if !NODE_SIGNERS.contains(&signer) {
        return None;
    }
    let request = object.pointer("/spec/request").and_then(|request| decode_ref::<ByteString>(request).ok());
    let user = request.and_then(|request| {
        let (_, pem) = parse_x509_pem(&request.0).ok()?;
        let (_, request) = X509CertificationRequest::from_der(&pem.contents).ok()?;
        let name = request.certification_request_info.subject.iter_common_name().next()?.as_str().ok()?.to_owned();
        Some(name)
    });
    let own = format!("system:node:{node}");
    match user {
        None => Some("unable to parse csr".to_owned()),
        Some(user) => (user != own).then(|| format!("can only create a node CSR with CN={own}")),
    }
}
