//! Restricts a node's PodCertificateRequests to its own pods and the signers that they name.

use futures::FutureExt;
use k8s_openapi::api::{
    certificates::v1::{PodCertificateRequest, PodCertificateRequestSpec},
    core::v1::{Node, Pod, ServiceAccount},
};
use objects::{decode::decode_ref, status::Status};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{AdmissionContext, AdmissionOperation};
use crate::access::authz::{Attributes, Decision};

/// The reason to deny the request, if any. If the node may simply be ahead of or behind this server, the result is an
/// internal error, so that the node retries.
pub(super) fn denial_reason(
    review: &AdmissionContext<'_>,
    node: &str,
    object: Option<&Value>,
) -> Result<Option<String>, Status> {
    let Some(object) =
        object.filter(|_| review.operation == AdmissionOperation::Create && review.scope.subresource.is_empty())
    else {
        return Ok(Some("a node can only create PodCertificateRequests for its own pods".to_owned()));
    };
    let requested = decode_ref::<PodCertificateRequest>(object).map_err(Status::internal)?.spec;
    if requested.node_name != node {
        let named = &requested.node_name;
        let why = format!("PodCertificateRequest.Spec.NodeName={named:?}, which is not the requesting node {node:?}");
        return Ok(Some(why));
    }
    let home = review.scope.namespace;
    let own: Node = current(review, "nodes", "", &requested.node_name)?;
    check_uid("node", &requested.node_uid, own.metadata.uid.as_deref())?;
    let pod: Pod = current(review, "pods", home, &requested.pod_name)?;
    check_uid("pod", &requested.pod_uid, pod.metadata.uid.as_deref())?;
    if let Some(why) = pod_denial(review, &pod, &requested) {
        return Ok(Some(why));
    }
    let account: ServiceAccount = current(review, "serviceaccounts", home, &requested.service_account_name)?;
    check_uid("service account", &requested.service_account_uid, account.metadata.uid.as_deref())?;
    Ok(None)
}

fn current<T: DeserializeOwned>(
    review: &AdmissionContext<'_>,
    kind: &str,
    namespace: &str,
    name: &str,
) -> Result<T, Status> {
    let missing = || Status::internal(format!("{kind} {name:?} named in the PodCertificateRequest not found"));
    review.api.watch_cache.kind(kind)?.get_in(namespace, name).ok_or_else(missing)?.typed()
}

fn check_uid(what: &str, requested: &str, is: Option<&str>) -> Result<(), Status> {
    let is = is.unwrap_or_default();
    if requested == is {
        return Ok(());
    }
    Err(Status::internal(format!("PodCertificateRequest names {what} UID {requested:?}, which differs from {is:?}")))
}

/// The reason why the node may not request this certificate for this pod, if any.
fn pod_denial(review: &AdmissionContext<'_>, pod: &Pod, requested: &PodCertificateRequestSpec) -> Option<String> {
    let name = format!("{}/{}", review.scope.namespace, requested.pod_name);
    let Some(spec) = &pod.spec else { return Some(format!("pod {name:?} has no specification")) };
    if spec.node_name.as_deref() != Some(requested.node_name.as_str()) {
        return Some(format!("pod {name:?} is not running on node {:?} named in the request", requested.node_name));
    }
    if objects::pods::is_mirror(pod) {
        return Some(format!("pod {name:?} is a mirror pod"));
    }
    let account = spec.service_account_name.as_deref().unwrap_or_default();
    if account != requested.service_account_name {
        let named = &requested.service_account_name;
        return Some(format!("the request names serviceAccountName {named:?}, and pod {name:?} has {account:?}"));
    }
    let signer = &requested.signer_name;
    let projected = spec.volumes.iter().flatten().filter_map(|volume| volume.projected.as_ref()?.sources.as_ref());
    let mut mounted = projected.flatten().filter_map(|source| source.pod_certificate.as_ref());
    if mounted.any(|certificate| certificate.signer_name == *signer) || is_authorized_for_signer(review, requested) {
        return None;
    }
    Some(format!("pod {name:?} does not mount a podCertificate projected volume for signer {signer:?}"))
}

/// Whether RBAC grants the node this signer even though the pod does not name it.
fn is_authorized_for_signer(review: &AdmissionContext<'_>, requested: &PodCertificateRequestSpec) -> bool {
    let signer = requested.signer_name.replace('/', ":");
    let attributes = Attributes {
        verb: "request-serviceaccounts-podcertificate-signer",
        group: "certificates.k8s.io",
        resource: &signer,
        namespace: review.scope.namespace,
        name: &requested.service_account_name,
        ..Attributes::for_user(review.user)
    };
    // RBAC is evaluated from memory. Authorization webhooks are not consulted.
    matches!(review.api.authz.authorize(&attributes).now_or_never(), Some(Decision::Allow(_)))
}
