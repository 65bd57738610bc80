//! Certificates that a node asks for: for pods that it runs, of the signers that these name.

use futures::FutureExt;
use k8s_openapi::api::{
    certificates::v1::{PodCertificateRequest, PodCertificateRequestSpec},
    core::v1::{Node, Pod, ServiceAccount},
};
use objects::{decode::decode_ref, status::Status};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Operation, Review};
use crate::access::authz::{Attributes, Decision};

/// Why a node may not write this. Where it may only be ahead of this server, or behind, the answer is no refusal, and it asks again.
pub(super) fn refusal(review: &Review<'_>, node: &str, object: Option<&Value>) -> Result<Option<String>, Status> {
    let Some(object) = object.filter(|_| review.operation == Operation::Create && review.place.subresource.is_empty())
    else {
        return Ok(Some("a node can only create requests for certificates of its pods".to_owned()));
    };
    let asked = decode_ref::<PodCertificateRequest>(object).map_err(Status::internal)?.spec;
    if asked.node_name != node {
        let named = &asked.node_name;
        let why = format!("PodCertificateRequest.Spec.NodeName={named:?}, which is not the requesting node {node:?}");
        return Ok(Some(why));
    }
    let home = review.place.namespace;
    let own: Node = current(review, "nodes", "", &asked.node_name)?;
    same("node", &asked.node_uid, own.metadata.uid.as_deref())?;
    let pod: Pod = current(review, "pods", home, &asked.pod_name)?;
    same("pod", &asked.pod_uid, pod.metadata.uid.as_deref())?;
    if let Some(why) = refusal_for(review, &pod, &asked) {
        return Ok(Some(why));
    }
    let account: ServiceAccount = current(review, "serviceaccounts", home, &asked.service_account_name)?;
    same("service account", &asked.service_account_uid, account.metadata.uid.as_deref())?;
    Ok(None)
}

fn current<T: DeserializeOwned>(review: &Review<'_>, kind: &str, namespace: &str, name: &str) -> Result<T, Status> {
    let missing = || Status::internal(format!("{kind} {name:?} named in the PodCertificateRequest not found"));
    review.api.hub.kind(kind)?.get_in(namespace, name).ok_or_else(missing)?.typed()
}

fn same(what: &str, asked: &str, is: Option<&str>) -> Result<(), Status> {
    let is = is.unwrap_or_default();
    if asked == is {
        return Ok(());
    }
    Err(Status::internal(format!("PodCertificateRequest names {what} UID {asked:?}, which differs from {is:?}")))
}

/// Why a node has no reason to ask for such a certificate for this pod.
fn refusal_for(review: &Review<'_>, pod: &Pod, asked: &PodCertificateRequestSpec) -> Option<String> {
    let name = format!("{}/{}", review.place.namespace, asked.pod_name);
    let Some(spec) = &pod.spec else { return Some(format!("pod {name:?} has no specification")) };
    if spec.node_name.as_deref() != Some(asked.node_name.as_str()) {
        return Some(format!("pod {name:?} is not running on node {:?} named in the request", asked.node_name));
    }
    if objects::pods::is_mirror(pod) {
        return Some(format!("pod {name:?} is a mirror pod"));
    }
    let account = spec.service_account_name.as_deref().unwrap_or_default();
    if account != asked.service_account_name {
        let named = &asked.service_account_name;
        return Some(format!("the request names serviceAccountName {named:?}, and pod {name:?} has {account:?}"));
    }
    let signer = &asked.signer_name;
    let projected = spec.volumes.iter().flatten().filter_map(|volume| volume.projected.as_ref()?.sources.as_ref());
    let mut mounted = projected.flatten().filter_map(|source| source.pod_certificate.as_ref());
    if mounted.any(|certificate| certificate.signer_name == *signer) || may_ask(review, asked) {
        return None;
    }
    Some(format!("pod {name:?} does not mount a podCertificate projected volume for signer {signer:?}"))
}

/// Somebody may have given nodes the right to ask for more.
fn may_ask(review: &Review<'_>, asked: &PodCertificateRequestSpec) -> bool {
    let signer = asked.signer_name.replace('/', ":");
    let wanted = Attributes {
        verb: "request-serviceaccounts-podcertificate-signer",
        group: "certificates.k8s.io",
        resource: &signer,
        namespace: review.place.namespace,
        name: &asked.service_account_name,
        ..Attributes::of(review.user)
    };
    // Rules are read from memory; who would have to be asked has no say in it.
    matches!(review.api.authz.authorize(&wanted).now_or_never(), Some(Decision::Allow(_)))
}
