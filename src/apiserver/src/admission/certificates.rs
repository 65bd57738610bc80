//! CertificateApproval, CertificateSigning, CertificateSubjectRestriction: who may approve and sign for a signer, and
//! that nobody asks for a certificate that may do everything. And that requests and certificates are such: the strategy cannot read them.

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

use super::{Operation, Review};
use crate::{access::authz::Attributes, plain::encoded::meta_str};

pub(super) const GROUP: &str = "certificates.k8s.io";
/// What the names of the signers begin with that the cluster's CA signs for.
const BUILT_IN: &str = "kubernetes.io/";

/// Checks a write of a request for a certificate, a pod's among them.
pub(super) async fn validate(review: &Review<'_>, object: &Value) -> Result<(), Status> {
    if review.is(GROUP, "podcertificaterequests") && review.place.subresource == "status" {
        return permit(review, "sign", object).await;
    }
    if !review.is(GROUP, "certificatesigningrequests") {
        return Ok(());
    }
    match (review.operation, review.place.subresource) {
        (Operation::Create, "") => {
            restrict_subject(review, object)?;
            let request: CertificateSigningRequest = decode_ref(object).map_err(Status::internal)?;
            accept(object, "spec.request", pki::request::fault(&request.spec.request.0))
        }
        (Operation::Update, "approval") => permit(review, "approve", object).await,
        (Operation::Update, "status") if signs(review.old, object) => {
            permit(review, "sign", object).await?;
            let status = decode_ref::<CertificateSigningRequest>(object).map_err(Status::internal)?.status;
            let certificate = status.and_then(|status| status.certificate).map(|certificate| certificate.0);
            let certificate = certificate.filter(|_| review.old.is_none_or(|old| answer(old) != answer(object)));
            accept(object, "status.certificate", certificate.and_then(|pem| fault_of_answer(&pem)))
        }
        _ => Ok(()),
    }
}

fn answer(request: &Value) -> &Value {
    &request["status"]["certificate"]
}

fn accept(object: &Value, field: &str, fault: Option<&str>) -> Result<(), Status> {
    let Some(fault) = fault else { return Ok(()) };
    let mut errors = Errors::default();
    errors.invalid(&Path::root(field), "<value omitted>", fault);
    let kind = Qualified::new(GROUP, "CertificateSigningRequest");
    Err(Status::invalid(kind, meta_str(object, "name"), errors.as_slice()))
}

/// `validateCertificate`: one certificate or more, and nothing else.
fn fault_of_answer(pem: &[u8]) -> Option<&'static str> {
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

/// Whether an update of the status is a signer's: it changes the certificate, or what is said of it.
fn signs(old: Option<&Value>, new: &Value) -> bool {
    let said = |request: &Value| ["certificate", "conditions"].map(|part| request["status"][part].clone());
    old.is_none_or(|old| said(old) != said(new))
}

/// Whether the user may do `verb` for the signer, by its name or by all names of its domain.
pub(super) async fn may(review: &Review<'_>, verb: &str, signer: &str) -> bool {
    let domain = format!("{}/*", signer.split('/').next().unwrap_or_default());
    for name in [signer, domain.as_str()] {
        let base = Attributes::of(review.user);
        let wanted = Attributes { verb, group: GROUP, resource: "signers", name, ..base };
        if review.api.authz.allows(&wanted).await {
            return true;
        }
    }
    false
}

async fn permit(review: &Review<'_>, verb: &str, object: &Value) -> Result<(), Status> {
    let signer = review.old.unwrap_or(object).pointer("/spec/signerName").and_then(Value::as_str).unwrap_or_default();
    if may(review, verb, signer).await {
        return Ok(());
    }
    let why = format!("user not permitted to {verb} requests with signerName \"{signer}\"");
    Err(review.forbid(meta_str(object, "name"), &why))
}

/// What a signer of the cluster's CA does not sign is refused when it is asked for.
fn restrict_subject(review: &Review<'_>, object: &Value) -> Result<(), Status> {
    let request: CertificateSigningRequest = decode_ref(object).map_err(Status::internal)?;
    let signer = request.spec.signer_name.as_str();
    if !signer.starts_with(BUILT_IN) {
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
    fn a_signer_answers_with_certificates() {
        let certificate = pki::Ca::generate("test", jiff::Timestamp::now()).unwrap().cert_pem;
        assert_eq!((fault_of_answer(b""), fault_of_answer(certificate.repeat(2).as_bytes())), (None, None));
        assert_eq!(fault_of_answer(b"none"), Some("must contain at least one CERTIFICATE PEM block"));
        let other = certificate.clone() + &certificate.replace("CERTIFICATE", "PRIVATE KEY");
        assert_eq!(fault_of_answer(other.as_bytes()), Some("only CERTIFICATE PEM blocks are allowed"));
        let broken = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        assert_eq!(fault_of_answer(broken), Some("x509: malformed certificate"));
    }
}
