//! The ClusterTrustBundleAttest plugin: checks who may publish trust anchors for a signer. Also validates that a bundle
//! contains only CA certificates, without duplicates.

use std::collections::HashMap;

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use objects::{
    field::{Errors, Path},
    status::{Qualified, Status},
};
use serde_json::Value;
use x509_parser::pem::Pem;

use super::{AdmissionContext, certificates, name_of, typed};

/// Validates a write that changes a trust bundle's spec.
pub(super) async fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    if !review.is(certificates::GROUP, "clustertrustbundles") {
        return Ok(());
    }
    let ClusterTrustBundle { metadata, spec } = typed(object)?;
    if review.old_as::<ClusterTrustBundle>()?.is_some_and(|old| old.spec == spec) {
        return Ok(());
    }
    let (name, signer) = (name_of(&metadata), spec.signer_name.as_deref().unwrap_or_default());
    if !signer.is_empty() && !certificates::is_authorized_for_signer(review, "attest", signer).await {
        return Err(review.forbid(name, &format!("user not permitted to attest for signerName \"{signer}\"")));
    }
    let mut errors = Errors::default();
    validate_trust_anchors(&mut errors, &Path::root("spec").child("trustBundle"), &spec.trust_bundle);
    if errors.is_empty() {
        return Ok(());
    }
    Err(Status::invalid(Qualified::new(certificates::GROUP, "ClusterTrustBundle"), name, errors.as_slice()))
}

/// Upstream's `validateTrustBundle`.
fn validate_trust_anchors(errors: &mut Errors, path: &Path<'_>, bundle: &str) {
    let mut known: HashMap<Vec<u8>, usize> = HashMap::new();
    let mut refuse = |detail: &str| errors.invalid(path, "<value omitted>", detail);
    for (n, block) in Pem::iter_from_buffer(bundle.as_bytes()).enumerate() {
        let problem = match &block {
            Err(_) => Some("is not valid PEM, or has PEM block headers".to_owned()),
            Ok(pem) if pem.label != "CERTIFICATE" => Some(format!("has bad block type: {}", pem.label)),
            Ok(pem) => match pem.parse_x509() {
                Err(_) => Some("does not parse as X.509".to_owned()),
                Ok(certificate) => (!certificate.is_ca()).then(|| "does not have the CA bit set".to_owned()),
            },
        };
        if let Some(problem) = problem {
            return refuse(&format!("entry {n} {problem}"));
        }
        if let Some(first) = block.ok().and_then(|pem| known.insert(pem.contents, n)) {
            return refuse(&format!("duplicate trust anchor (indices [{first} {n}])"));
        }
    }
    if known.is_empty() {
        refuse("at least one trust anchor must be provided");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bundle_error(bundle: &str) -> String {
        let mut errors = Errors::default();
        validate_trust_anchors(&mut errors, &Path::root("spec"), bundle);
        errors.as_slice().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn bundle_must_hold_distinct_ca_certificates() {
        let authority = pki::Ca::generate("test", jiff::Timestamp::now()).unwrap().cert_pem;
        assert_eq!(bundle_error(&authority), "");
        assert!(bundle_error(&authority.repeat(2)).contains("duplicate trust anchor (indices [0 1])"));
        assert!(bundle_error("").contains("at least one trust anchor must be provided"));
        let other = "-----BEGIN PUBLIC KEY-----\nAAAA\n-----END PUBLIC KEY-----\n";
        assert!(bundle_error(&format!("{authority}{other}")).contains("entry 1 has bad block type: PUBLIC KEY"));
        let broken = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        assert!(bundle_error(broken).contains("entry 0 does not parse as X.509"));
    }
}
