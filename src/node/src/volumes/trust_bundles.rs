//! The CA certificates of a projected ClusterTrustBundle source: those of one bundle, or of a signer's selected
//! bundles, without duplicates. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;
use objects::selector::Selector;

use super::payload::PayloadError;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// The contents of the projected file. It is empty if an optional source matches nothing.
pub(super) fn anchors(
    wanted: &ClusterTrustBundleProjection,
    all: &[Arc<ClusterTrustBundle>],
) -> Result<String, PayloadError> {
    let chosen = selected_bundles(wanted, all)?;
    if chosen.is_empty() && wanted.optional != Some(true) {
        return Err(PayloadError::NoTrustBundle(match &wanted.name {
            Some(name) => format!("clustertrustbundle \"{name}\" not found"),
            None => "combination of signerName and labelSelector matched zero ClusterTrustBundles".to_owned(),
        }));
    }
    let all: BTreeSet<String> = chosen.iter().flat_map(|bundle| certificates(&bundle.spec.trust_bundle)).collect();
    Ok(all.into_iter().collect())
}

fn selected_bundles<'a>(
    wanted: &ClusterTrustBundleProjection,
    all: &'a [Arc<ClusterTrustBundle>],
) -> Result<Vec<&'a ClusterTrustBundle>, PayloadError> {
    if let Some(name) = &wanted.name {
        return Ok(all.iter().map(|bundle| &**bundle).filter(|one| one.metadata.name.as_ref() == Some(name)).collect());
    }
    let selector = Selector::from_label_selector(wanted.label_selector.as_ref())
        .map_err(|error| PayloadError::NoTrustBundle(error.to_string()))?;
    let is_chosen = |bundle: &&ClusterTrustBundle| {
        bundle.spec.signer_name == wanted.signer_name && selector.matches_labels(bundle.metadata.labels.as_ref())
    };
    Ok(all.iter().map(|bundle| &**bundle).filter(is_chosen).collect())
}

/// The PEM certificate blocks, rewrapped to 64 columns, without anything between them. The API server accepts only
/// certificates.
pub(super) fn certificates(bundle: &str) -> impl Iterator<Item = String> {
    bundle.split(BEGIN).skip(1).filter_map(|rest| {
        let letters: Vec<char> = rest.split_once(END)?.0.chars().filter(|letter| !letter.is_whitespace()).collect();
        let lines: String = letters.chunks(64).flat_map(|line| line.iter().chain(&['\n'])).collect();
        Some(format!("{BEGIN}\n{lines}{END}\n"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn bundle(name: &str, signer: Option<&str>, certificates: &[&str]) -> Arc<ClusterTrustBundle> {
        let text: String = certificates.iter().map(|one| format!("a note\n{BEGIN}\n{one}\n{END}\n")).collect();
        let spec = json!({"signerName": signer, "trustBundle": text});
        Arc::new(
            serde_json::from_value(
                json!({"metadata": {"name": name, "labels": {"n": name.replace(':', "-")}}, "spec": spec}),
            )
            .unwrap(),
        )
    }

    fn file(wanted: Value) -> Result<String, String> {
        let all = [
            bundle("mine", None, &["AAAA"]),
            bundle("e.com:ca:1", Some("e.com/ca"), &["BBBB", "CCCC"]),
            bundle("e.com:ca:2", Some("e.com/ca"), &["CC\nCC", "DDDD"]),
        ];
        anchors(&serde_json::from_value(wanted).unwrap(), &all).map_err(|error| error.to_string())
    }

    #[test]
    fn certificates_are_normalized_and_deduplicated() {
        let of = |letters: &str| format!("{BEGIN}\n{letters}\n{END}\n");
        assert_eq!(file(json!({"path": "p", "name": "mine"})), Ok(of("AAAA")));
        let all = json!({"path": "p", "signerName": "e.com/ca", "labelSelector": {}});
        assert_eq!(file(all), Ok([of("BBBB"), of("CCCC"), of("DDDD")].concat()));
        let one = json!({"path": "p", "signerName": "e.com/ca", "labelSelector": {"matchLabels": {"n": "e.com-ca-2"}}});
        assert_eq!(file(one), Ok([of("CCCC"), of("DDDD")].concat()));
    }

    #[test]
    fn missing_bundle_is_an_error_unless_optional() {
        assert_eq!(file(json!({"path": "p", "name": "x"})), Err("clustertrustbundle \"x\" not found".to_owned()));
        assert_eq!(file(json!({"path": "p", "name": "x", "optional": true})), Ok(String::new()));
        // Without a selector, none of the signer's bundles matches.
        assert!(file(json!({"path": "p", "signerName": "e.com/ca"})).unwrap_err().contains("matched zero"));
    }
}
