//! Strategy for ClusterTrustBundles. The API server's admission checks that a bundle contains CA certificates.

use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use serde_json::Value;

use super::{FIELDS, signer_name};
use crate::columns::{self, Column};
use crate::field::{Errors, Path};
use crate::names::{self, Messages, NameRule};
use crate::strategy::SelectableField;
use crate::strategy::typed::Rules;
use crate::validation::{check, immutable, text};

const MAX_BUNDLE_BYTES: usize = 1 << 20;

pub struct ClusterTrustBundleRules;

impl Rules for ClusterTrustBundleRules {
    type Object = ClusterTrustBundle;
    const NAMES: NameRule = names::path_segment;
    const FIELDS: &'static [SelectableField] = FIELDS;
    const COLUMNS: &'static [Column] = columns::cluster::SIGNER_NAME;

    fn validate(bundle: &ClusterTrustBundle, errors: &mut Errors) {
        let (meta, path) = (&Path::root("metadata"), &Path::root("spec"));
        let (name, signer) = (text(bundle.metadata.name.as_ref()), text(bundle.spec.signer_name.as_ref()));
        check(errors, &meta.child("name"), name, named_for(signer, name));
        if !signer.is_empty() {
            signer_name(errors, &path.child("signerName"), signer);
        }
        if bundle.spec.trust_bundle.len() > MAX_BUNDLE_BYTES {
            errors.too_long(&path.child("trustBundle"), MAX_BUNDLE_BYTES);
        }
    }

    fn validate_update(new: &ClusterTrustBundle, old: &ClusterTrustBundle, errors: &mut Errors) {
        Self::validate(new, errors);
        immutable(errors, &Path::root("spec").child("signerName"), &new.spec.signer_name, &old.spec.signer_name);
    }

    fn cells(bundle: &ClusterTrustBundle, _now: Timestamp) -> Vec<Value> {
        vec![columns::name(&bundle.metadata), columns::none_if_empty(text(bundle.spec.signer_name.as_ref()))]
    }
}

/// A bundle's name has a signer prefix if and only if it has a signer.
fn named_for(signer: &str, name: &str) -> Messages {
    if signer.is_empty() {
        if name.contains(':') {
            return vec!["ClusterTrustBundle without signer name must not have \":\" in its name".to_owned()];
        }
        return names::dns1123_subdomain(name);
    }
    let prefix = format!("{}:", signer.replace('/', ":"));
    match name.strip_prefix(&prefix) {
        Some(rest) => names::dns1123_subdomain(rest),
        None => vec![format!("ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}")],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundle_name_must_have_the_signer_prefix() {
        assert!(named_for("", "mine").is_empty());
        assert!(named_for("example.com/ca", "example.com:ca:v1").is_empty());
        assert!(named_for("", "example.com:ca:v1")[0].contains("must not have \":\""));
        assert!(named_for("example.com/ca", "v1")[0].ends_with("must be named with prefix example.com:ca:"));
    }
}
