//! The CertificateApproval, CertificateSigning and CertificateSubjectRestriction plugins. They check who may approve
//! and sign for a signer, and reject requests for all-powerful identities. This module also validates the PEM contents,
//! which the strategy cannot parse.

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use objects::{
    decode::decode_ref,
    field::{Errors, Path},
    status::{Qualified, Status},
    strategy::certificates::is_reserved,
};
use serde_json::Value;
use x509_parser::{
    certification_request::X509CertificationRequest,
    pem::{Pem, parse_x509_pem},
    prelude::FromDer,
};

use super::{AdmissionContext, AdmissionOperation};
use crate::{access::authz::Attributes, support::encoded::meta_str};

pub(super) const GROUP: &str = "certificates.k8s.io";
/// The name prefix of the signers that use the cluster CA.
const BUILT_IN_SIGNER_PREFIX: &str = "kubernetes.io/";

/// Validates a write to a CertificateSigningRequest or PodCertificateRequest.
pub(super) async fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    if review.is(GROUP, "podcertificaterequests") && review.scope.subresource == "status" {
        return permit(review, "sign", object).await;
    }
    if !review.is(GROUP, "certificatesigningrequests") {
        return Ok(());
    }
    match (review.operation, review.scope.subresource) {
        (AdmissionOperation::Create, "") => {
            restrict_subject(review, object)?;
            let request: CertificateSigningRequest = decode_ref(object).map_err(Status::internal)?;
            reject_if_invalid(object, "spec.request", pki::request::validation_error(&request.spec.request.0))
        }
        (AdmissionOperation::Update, "approval") => permit(review, "approve", object).await,
        (AdmissionOperation::Update, "status") if signs(review.old, object) => {
            permit(review, "sign", object).await?;
            let status = decode_ref::<CertificateSigningRequest>(object).map_err(Status::internal)?.status;
            let certificate = status.and_then(|status| status.certificate).map(|certificate| certificate.0);
            let certificate = certificate
                .filter(|_| review.old.is_none_or(|old| issued_certificate(old) != issued_certificate(object)));
            reject_if_invalid(object, "status.certificate", certificate.and_then(|pem| certificate_problem(&pem)))
        }
        _ => Ok(()),
    }
}

fn issued_certificate(request: &Value) -> &Value {
    &request["status"]["certificate"]
}

fn reject_if_invalid(object: &Value, field: &str, problem: Option<&str>) -> Result<(), Status> {
    let Some(problem) = problem else { return Ok(()) };
    let mut errors = Errors::default();
    errors.invalid(&Path::root(field), "<value omitted>", problem);
    let kind = Qualified::new(GROUP, "CertificateSigningRequest");
    Err(Status::invalid(kind, meta_str(object, "name"), errors.as_slice()))
}

/// Upstream's `validateCertificate`: the PEM must hold one or more certificates and nothing else.
fn certificate_problem(pem: &[u8]) -> Option<&'static str> {
    let mut blocks = Pem::iter_from_buffer(pem).peekable();
    if pem.is_empty() {
        return None;
    }
    if blocks.peek().is_none() {
        return Some("must contain at least one CERTIFICATE PEM block");
    }
    blocks.find_map(|block| match block {
        Err(_) => Some("no PEM block headers are permitted"),
        Ok(block) if block.label != "CERTIFICATE" => Some("only CERTIFICATE PEM blocks are allowed"),
        Ok(block) => block.parse_x509().is_err().then_some("x509: malformed certificate"),
    })
}

/// Whether a status update needs the `sign` permission: it changes the certificate or the conditions.
fn signs(old: Option<&Value>, new: &Value) -> bool {
    let signer_fields = |request: &Value| ["certificate", "conditions"].map(|part| request["status"][part].clone());
    old.is_none_or(|old| signer_fields(old) != signer_fields(new))
}

/// Whether the user has `verb` on the signer, by exact name or by domain wildcard.
pub(super) async fn is_authorized_for_signer(review: &AdmissionContext<'_>, verb: &str, signer: &str) -> bool {
    let domain = format!("{}/*", signer.split('/').next().unwrap_or_default());
    for name in [signer, domain.as_str()] {
        let base = Attributes::for_user(review.user);
        let attributes = Attributes { verb, group: GROUP, resource: "signers", name, ..base };
        if review.api.authz.allows(&attributes).await {
            return true;
        }
    }
    false
}

async fn permit(review: &AdmissionContext<'_>, verb: &str, object: &Value) -> Result<(), Status> {
    let signer = review.old.unwrap_or(object).pointer("/spec/signerName").and_then(Value::as_str).unwrap_or_default();
    if is_authorized_for_signer(review, verb, signer).await {
        return Ok(());
    }
    let why = format!("user not permitted to {verb} requests with signerName \"{signer}\"");
    Err(review.forbid(meta_str(object, "name"), &why))
}

/// Rejects, on creation, subjects that the cluster CA's signers must not sign.
fn restrict_subject(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    let request: CertificateSigningRequest = decode_ref(object).map_err(Status::internal)?;
    let signer = request.spec.signer_name.as_str();
    if !signer.starts_with(BUILT_IN_SIGNER_PREFIX) {
        return Ok(());
    }
    let name = meta_str(object, "name");
    let pem = parse_x509_pem(&request.spec.request.0).ok().map(|(_, pem)| pem);
    let Some(pem) = pem.filter(|pem| pem.label.ends_with("CERTIFICATE REQUEST")) else {
        return Err(review.forbid(name, "unable to parse CSR: PEM block type must be CERTIFICATE REQUEST"));
    };
    let Ok((_, parsed)) = X509CertificationRequest::from_der(&pem.contents) else {
        return Err(review.forbid(name, "unable to parse CSR: malformed certification request"));
    };
    let subject = parsed.certification_request_info.subject;
    let mut groups = subject.iter_organization().filter_map(|group| group.as_str().ok());
    if let Some(group) = groups.find(|group| is_reserved(group)) {
        return Err(review.forbid(name, &format!("use of {signer} signer with {group} group is not allowed")));
    }
    let mut users = subject.iter_common_name().filter_map(|user| user.as_str().ok());
    if let Some(user) = users.find(|user| is_reserved(user)) {
        return Err(review.forbid(name, &format!("use of {signer} signer with the common name {user} is not allowed")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn issued_certificate_must_be_pem_certificates() {
        let certificate = pki::Ca::generate("test", jiff::Timestamp::now()).unwrap().cert_pem;
        assert_eq!((certificate_problem(b""), certificate_problem(certificate.repeat(2).as_bytes())), (None, None));
        assert_eq!(certificate_problem(b"none"), Some("must contain at least one CERTIFICATE PEM block"));
        let other = certificate.clone() + &certificate.replace("CERTIFICATE", "PRIVATE KEY");
        assert_eq!(certificate_problem(other.as_bytes()), Some("only CERTIFICATE PEM blocks are allowed"));
        let broken = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        assert_eq!(certificate_problem(broken), Some("x509: malformed certificate"));
    }
}
