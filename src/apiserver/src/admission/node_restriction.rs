//! NodeRestriction, by upstream's rules and two more: what a node may write. It changes only its own Node, and of that
//! neither what places pods (labels of Kubernetes, taints) nor its range of pod addresses, which the control plane gives;
//! nor does it take an address that leads to others ([`addresses`]). Of pods it writes the status of its own, and it makes
//! none but [`mirror`]s of those that it has of files; beside them its own Lease, CSINode and ResourceSlices; and it asks for certificates in its own name. Tokens of its
//! pods' accounts: [`token`]. Certificates for pods: [`certificate`]. And nobody else writes the key by which others know a node.

mod addresses;
mod certificate;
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

pub(crate) use self::token::token;
use super::{Operation, Review};
use crate::{
    access::{authn::User, authz::node::LEASES},
    plain::encoded::meta_str,
    state::place::Place,
};

/// Signers of nodes' certificates.
const NODE_SIGNERS: [&str; 2] = ["kubernetes.io/kubelet-serving", "kubernetes.io/kube-apiserver-client-kubelet"];

/// Checks a node's write, and that of others to a node's key.
pub(super) fn validate(review: &Review<'_>, object: Option<&Value>) -> Result<(), Status> {
    if review.place.resource.is("", "nodes") && object.is_some_and(|object| takes_key(review, object)) {
        let why = format!("only the node itself may change the annotation {}, its key", nodes::WIREGUARD);
        return Err(review.forbid(review.place.name, &why));
    }
    let Some(node) = review.user.node_name() else { return Ok(()) };
    let name = object.map_or(review.place.name, |object| meta_str(object, "name"));
    let resource = &review.place.resource;
    let refusal = if resource.is("", "pods") {
        pods(review, node, object)?
    } else if resource.is("", "nodes") {
        match node::refusal(review, node, name, object) {
            None => addresses::refusal(review, object)?,
            refusal => refusal,
        }
    } else if resource.is("", "persistentvolumeclaims") {
        claim(review, node, object)
    } else if resource.is("", "persistentvolumes") || resource.is(snapshots::GROUP, "volumesnapshotcontents") {
        volumes::refusal(review, node, object)
    } else if resource.is("coordination.k8s.io", "leases") {
        if review.place.namespace == LEASES {
            (name != node).then(|| "can only access node lease with the same name as the requesting node".to_owned())
        } else {
            Some(format!("can only access leases in the {LEASES:?} system namespace"))
        }
    } else if resource.is("storage.k8s.io", "csinodes") {
        (name != node).then(|| "can only access CSINode with the same name as the requesting node".to_owned())
    } else if resource.is("resource.k8s.io", "resourceslices") {
        slice(review, node, object)
    } else if review.is_main("certificates.k8s.io", "certificatesigningrequests", Operation::Create) {
        object.and_then(|object| signing_request(node, object))
    } else if resource.is("certificates.k8s.io", "podcertificaterequests") {
        certificate::refusal(review, node, object)?
    } else {
        None
    };
    refusal.map_or(Ok(()), |why| Err(review.forbid(name, &why)))
}

/// Whether somebody else would change what says by which key a node is known. Many may write to Node objects, agents of vendors among
/// them; to take it away is open to all of these, for no packet goes anywhere by that.
fn takes_key(review: &Review<'_>, object: &Value) -> bool {
    let key = |object: &Value| object["metadata"]["annotations"][nodes::WIREGUARD].as_str().map(str::to_owned);
    let told = key(object);
    told.is_some() && told != review.old.and_then(key) && review.user.node_name() != Some(meta_str(object, "name"))
}

fn bound_to(object: Option<&Value>) -> &str {
    object.and_then(|object| object.pointer("/spec/nodeName")).and_then(Value::as_str).unwrap_or_default()
}

/// Whether an update leaves what is at a place as it was, and a create leaves it out. Nothing and an empty list or map
/// are one.
fn keeps(review: &Review<'_>, object: Option<&Value>, place: &str) -> bool {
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

/// Why a node may not write this to a pod.
fn pods(review: &Review<'_>, node: &str, object: Option<&Value>) -> Result<Option<String>, Status> {
    match object {
        Some(object) if review.is_main("", "pods", Operation::Create) => mirror::refusal(review, node, object),
        _ => Ok(existing(review, node, object)),
    }
}

/// Why a node may not change or delete a pod so.
fn existing(review: &Review<'_>, node: &str, object: Option<&Value>) -> Option<String> {
    let only = |what: &str| format!("node {node:?} can only {what} with spec.nodeName set to itself");
    let own = bound_to(review.old) == node;
    match (review.operation, review.place.subresource) {
        (Operation::Delete, "") => (!own).then(|| only("delete pods")),
        (Operation::Update, "status") if !own => Some(only("update pod status for pods")),
        (Operation::Update, "status") => {
            let fixed = [
                ("/metadata/labels", "labels through pod status"),
                ("/status/resourceClaimStatuses", "resource claim statues"),
                ("/status/extendedResourceClaimStatus", "extended resource claim status"),
                ("/status/nodeAllocatableResourceClaimStatuses", "node allocatable resource claim statuses"),
            ];
            let changed = fixed.into_iter().find(|(place, _)| !keeps(review, object, place));
            changed.map(|(_, what)| format!("node {node:?} cannot update {what}"))
        }
        // Answered by [`eviction`], which knows the pod.
        (Operation::Create, "eviction") => None,
        (_, "") => {
            Some(format!("unexpected operation \"UPDATE\", node {node:?} can only create and delete mirror pods"))
        }
        (_, other) => Some(format!("unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed")),
    }
}

/// Checks that a node that evicts a pod runs it.
pub(crate) fn eviction(user: &User, place: &Place<'_>, pod: &Pod) -> Result<(), Status> {
    let bound = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    match user.node_name() {
        Some(node) if bound != Some(node) => {
            let why = format!("node {node} can only evict pods with spec.nodeName set to itself");
            Err(Status::forbidden(place.resource.qualified(), place.name, &why))
        }
        _ => Ok(()),
    }
}

/// Why a node may not write this to a claim: it says how large the volume has become, and nothing else.
fn claim(review: &Review<'_>, node: &str, object: Option<&Value>) -> Option<String> {
    if (review.operation, review.place.subresource) != (Operation::Update, "status") {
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

fn slice(review: &Review<'_>, node: &str, object: Option<&Value>) -> Option<String> {
    let (verb, slice) = match review.operation {
        Operation::Create => ("create", object),
        Operation::Delete => ("delete", review.old),
        // Whether it is its own, the authorizer has seen; for whom it is and in which pool does not change.
        Operation::Update => return None,
    };
    if bound_to(slice) != node {
        return Some(format!("can only {verb} ResourceSlice with the same NodeName as the requesting node"));
    }
    // Pools of nodes are called like these. Whoever speaks for another's, which may be yet to join, takes its devices off the list, and
    // ends pods by taints.
    let pool = slice.and_then(|slice| slice.pointer("/spec/pool/name")).and_then(Value::as_str).unwrap_or_default();
    let is_own = pool.strip_prefix(node).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    (review.operation == Operation::Create && !is_own)
        .then(|| format!("can only create ResourceSlice in the pool {node:?} or below, not in {pool:?}"))
}

/// Why a node may not ask for this certificate: those of nodes are for itself alone.
fn signing_request(node: &str, object: &Value) -> Option<String> {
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
