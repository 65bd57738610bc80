//! Validation of `podCertificate` projections, shared in part with PodCertificateRequests.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PodCertificateProjection;

use crate::field::{Errors, Path};
use crate::strategy::certificates::signer_name;
use crate::validation::labels;

/// Certificate lifetime bounds in seconds: the minimum, the maximum for built-in signers, and the maximum for others.
pub(crate) const HOUR: i32 = 3600;
pub(crate) const DAY: i32 = 24 * HOUR;
pub(crate) const MAX_LIFETIME_SECONDS: i32 = 91 * DAY;

const KEY_TYPES: &[&str] = &["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"];

/// The maximum certificate lifetime for a signer.
pub(crate) fn max_lifetime(signer: &str) -> i32 {
    let domain = signer.split('/').next().unwrap_or_default();
    let is_own = domain == "kubernetes.io" || domain.ends_with(".kubernetes.io");
    if is_own { DAY } else { MAX_LIFETIME_SECONDS }
}

/// Validates the annotations that are passed to the signer.
pub(crate) fn user_annotations(errors: &mut Errors, path: &Path<'_>, all: Option<&BTreeMap<String, String>>) {
    labels::annotations(errors, path, all);
    for key in all.into_iter().flatten().map(|(key, _)| key).filter(|key| !key.contains('/')) {
        errors.invalid(path, key, "must be a domain-prefixed key (such as \"acme.io/foo\")");
    }
}

/// The file path fields that are set.
pub(super) fn paths(source: &PodCertificateProjection) -> impl Iterator<Item = (&'static str, &str)> {
    let all = [
        ("credentialBundlePath", &source.credential_bundle_path),
        ("keyPath", &source.key_path),
        ("certificateChainPath", &source.certificate_chain_path),
    ];
    all.into_iter().filter_map(|(field, path)| Some((field, path.as_deref().filter(|path| !path.is_empty())?)))
}

pub(super) fn projection(errors: &mut Errors, path: &Path<'_>, source: &PodCertificateProjection) {
    signer_name(errors, &path.child("signerName"), &source.signer_name);
    user_annotations(errors, &path.child("userAnnotations"), source.user_annotations.as_ref());
    if !KEY_TYPES.contains(&source.key_type.as_str()) {
        errors.not_supported(&path.child("keyType"), &source.key_type, KEY_TYPES);
    }
    let (life, most) = (source.max_expiration_seconds.unwrap_or(HOUR), max_lifetime(&source.signer_name));
    let bound = match life {
        ..HOUR => Some(format!(">= {HOUR}")),
        _ if life > most => Some(format!("<= {most}")),
        _ => None,
    };
    if let Some(bound) = bound {
        let detail = format!("if provided, maxExpirationSeconds must be {bound}");
        errors.invalid(&path.child("maxExpirationSeconds"), life, &detail);
    }
    for (field, file) in paths(source) {
        super::local_path(errors, &path.child(field), file);
    }
    if paths(source).next().is_none() {
        errors.required(path, "specify at least one of credentialBundlePath, keyPath, and certificateChainPath");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn faults(change: Value) -> String {
        let mut source = json!({"signerName": "e.com/ca", "keyType": "ED25519", "credentialBundlePath": "bundle.pem"});
        crate::patch::merge_patch(&mut source, change);
        let mut errors = Errors::default();
        projection(&mut errors, &Path::root("c"), &serde_json::from_value(source).unwrap());
        errors.as_slice().iter().map(|error| format!("{error}\n")).collect()
    }

    #[test]
    fn a_projection_names_signer_key_and_a_file() {
        assert_eq!(faults(json!({"maxExpirationSeconds": MAX_LIFETIME_SECONDS})), "");
        assert!(faults(json!({"keyType": "RSA1024"})).starts_with("c.keyType: Unsupported value: \"RSA1024\""));
        assert!(faults(json!({"credentialBundlePath": null})).contains("specify at least one of"));
        assert!(faults(json!({"keyPath": "../key"})).contains("must not contain '..'"));
        assert!(faults(json!({"maxExpirationSeconds": 60})).contains("must be >= 3600"));
        let own = json!({"signerName": "kubernetes.io/x", "maxExpirationSeconds": MAX_LIFETIME_SECONDS});
        assert!(faults(own).contains("must be <= 86400"));
        assert!(faults(json!({"userAnnotations": {"a": "b"}})).contains("domain-prefixed key"));
    }
}
