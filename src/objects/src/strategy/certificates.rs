//! Strategy for CertificateSigningRequests. See [`pods`] for PodCertificateRequests and [`trust`] for
//! ClusterTrustBundles.

pub mod pods;
pub mod trust;

use std::collections::HashSet;

use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestCondition, CertificateSigningRequestStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::Value;

use super::typed::{Rules, StatusPolicy};
use super::{Absent, Context, Part, SelectableField};
use crate::columns::{self, Column};
use crate::field::{Errors, Path};
use crate::names::{self, Messages, NameRule};
use crate::status::quote;
use crate::validation::{required_one_of, shown};

const FIELDS: &[SelectableField] = &[
    SelectableField { label: "metadata.name", path: &["metadata", "name"], absent: Absent::Text("") },
    SelectableField { label: "metadata.namespace", path: &["metadata", "namespace"], absent: Absent::Text("") },
    SelectableField { label: "spec.signerName", path: &["spec", "signerName"], absent: Absent::Text("") },
];

const USAGES: &[&str] = &[
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

/// Upstream's legacy signer. Only v1beta1 could create requests for it; v1 rejects them.
const LEGACY_SIGNER: &str = "kubernetes.io/legacy-unknown";

/// Whether no CSR may be issued for this user or group: superusers, and the cluster's servers, which hold the CA key.
pub fn is_reserved(name: &str) -> bool {
    name == "system:masters" || name.starts_with("system:rk:")
}

pub struct CertificateSigningRequestRules;

impl Rules for CertificateSigningRequestRules {
    type Object = CertificateSigningRequest;
    const STATUS: StatusPolicy = StatusPolicy::Own;
    const NAMES: NameRule = names::path_segment;
    const FIELDS: &'static [SelectableField] = FIELDS;
    const COLUMNS: &'static [Column] = columns::policy::CERTIFICATE_SIGNING_REQUEST;

    /// The requester comes from authentication, not from the request body.
    fn prepare_create(csr: &mut CertificateSigningRequest, context: &Context<'_>) {
        let spec = &mut csr.spec;
        let user = context.user.cloned().unwrap_or_default();
        spec.username = Some(user.name);
        spec.uid = Some(user.uid).filter(|uid| !uid.is_empty());
        spec.groups = (!user.groups.is_empty()).then_some(user.groups);
        spec.extra = (!user.extra.is_empty()).then(|| user.extra.into_iter().collect());
        csr.status = None;
    }

    fn validate_create(csr: &CertificateSigningRequest, errors: &mut Errors) {
        let path = &Path::root("spec");
        let spec = &csr.spec;
        let request = String::from_utf8_lossy(&spec.request.0);
        // The API server's admission parses the request and verifies it.
        if !request.contains("-----BEGIN CERTIFICATE REQUEST-----") {
            let detail = "PEM block type must be CERTIFICATE REQUEST";
            errors.invalid(&path.child("request"), shown(&spec.request), detail);
        }
        let usages = spec.usages.as_deref().unwrap_or_default();
        let usages_path = path.child("usages");
        if usages.is_empty() {
            errors.required(&usages_path, "");
        }
        let mut seen = HashSet::new();
        for (n, usage) in usages.iter().enumerate() {
            if !USAGES.contains(&usage.as_str()) {
                errors.not_supported(&usages_path.index(n), usage, USAGES);
            }
            if !seen.insert(usage) {
                errors.duplicate(&usages_path.index(n), usage);
            }
        }
        signer_name(errors, &path.child("signerName"), &spec.signer_name);
        if spec.signer_name == LEGACY_SIGNER {
            let detail = "the legacy signerName is not allowed via this API version";
            errors.invalid(&path.child("signerName"), &spec.signer_name, detail);
        }
        if let Some(seconds) = spec.expiration_seconds.filter(|seconds| *seconds < 600) {
            let detail = "may not specify a duration less than 600 seconds (10 minutes)";
            errors.invalid(&path.child("expirationSeconds"), seconds, detail);
        }
    }

    fn prepare_update(new: &mut CertificateSigningRequest, old: &CertificateSigningRequest) {
        new.spec = old.spec.clone();
    }

    fn validate_update(_new: &CertificateSigningRequest, _old: &CertificateSigningRequest, _errors: &mut Errors) {}

    /// Defaults the timestamps of new conditions to now.
    fn stamp(part: Part, new: &mut CertificateSigningRequest, old: &CertificateSigningRequest, now: Timestamp) {
        if part == Part::Main {
            return;
        }
        let before = listed(old.status.as_ref());
        for condition in new.status.iter_mut().flat_map(|status| status.conditions.iter_mut().flatten()) {
            let same = |old: &&CertificateSigningRequestCondition| {
                old.type_ == condition.type_ && old.status == condition.status && old.last_transition_time.is_some()
            };
            let since: Option<Time> = before.iter().find(same).and_then(|old| old.last_transition_time.clone());
            condition.last_update_time.get_or_insert(Time(now));
            condition.last_transition_time.get_or_insert(since.unwrap_or(Time(now)));
        }
    }

    /// `/approval` changes only the conditions. `/status` changes everything except the approval conditions.
    fn prepare_part(part: Part, new: &mut CertificateSigningRequest, old: &CertificateSigningRequest) {
        new.spec = old.spec.clone();
        let status = new.status.get_or_insert_default();
        if part == Part::Approval {
            status.certificate = old.status.as_ref().and_then(|status| status.certificate.clone());
        } else {
            keep_approvals(status, listed(old.status.as_ref()));
        }
    }

    fn validate_part(
        part: Part,
        new: &CertificateSigningRequest,
        old: &CertificateSigningRequest,
        errors: &mut Errors,
    ) {
        let default = CertificateSigningRequestStatus::default();
        let (status, before) = (new.status.as_ref().unwrap_or(&default), old.status.as_ref().unwrap_or(&default));
        let path = Path::root("status");
        conditions(errors, &path.child("conditions"), status, before, part);
        let is_issued = before.certificate.as_ref().is_some_and(|certificate| !certificate.0.is_empty());
        if is_issued && status.certificate != before.certificate {
            errors.forbidden(&path.child("certificate"), "updates may not modify existing certificate content");
        }
    }

    fn cells(csr: &CertificateSigningRequest, now: Timestamp) -> Vec<Value> {
        columns::policy::certificate_signing_request(csr, now)
    }
}

fn listed(status: Option<&CertificateSigningRequestStatus>) -> &[CertificateSigningRequestCondition] {
    status.and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

/// A signer cannot modify approvals and denials: if their number is unchanged, the old ones are kept.
fn keep_approvals(status: &mut CertificateSigningRequestStatus, before: &[CertificateSigningRequestCondition]) {
    for kind in ["Approved", "Denied"] {
        let former = before.iter().filter(|condition| condition.type_ == kind);
        let own = status.conditions.iter_mut().flatten().filter(|condition| condition.type_ == kind);
        let own: Vec<&mut CertificateSigningRequestCondition> = own.collect();
        if own.len() == former.clone().count() {
            own.into_iter().zip(former).for_each(|(own, former)| own.clone_from(former));
        }
    }
}

/// `ValidateSignerName`: `domain/name`.
pub(crate) fn signer_name(errors: &mut Errors, path: &Path<'_>, name: &str) {
    const MAX_DOMAIN_LEN: usize = 253;
    /// The domain can be followed by a namespace and a name.
    const MAX_SIGNER_NAME_LEN: usize = MAX_DOMAIN_LEN + 1 + 63 + 1 + 253;
    if name.is_empty() {
        return errors.required(path, "");
    }
    let Some((domain, rest)) = name.split_once('/').filter(|(_, rest)| !rest.contains('/')) else {
        let detail = "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        return errors.invalid(path, name, detail);
    };
    if domain.len() > MAX_DOMAIN_LEN {
        errors.too_long(path, MAX_DOMAIN_LEN);
    }
    dotted(errors, path, domain, names::dns1123_label);
    if !domain.contains('.') {
        errors.invalid(path, domain, "should be a domain with at least two segments separated by dots");
    }
    dotted(errors, path, rest, names::dns1123_subdomain);
    if name.len() > MAX_SIGNER_NAME_LEN {
        errors.too_long(path, MAX_SIGNER_NAME_LEN);
    }
}

/// Validates dot-separated labels and reports the first invalid one.
fn dotted(errors: &mut Errors, path: &Path<'_>, labels: &str, rule: fn(&str) -> Messages) {
    let wrong = labels.split('.').map(|label| (label, rule(label))).find(|(_, faults)| !faults.is_empty());
    let Some((label, faults)) = wrong else { return };
    for fault in faults {
        errors.invalid(path, labels, &format!("validating label {}: {fault}", quote(label)));
    }
}

fn conditions(
    errors: &mut Errors,
    path: &Path<'_>,
    status: &CertificateSigningRequestStatus,
    before: &CertificateSigningRequestStatus,
    part: Part,
) {
    let (list, old) = (listed(Some(status)), listed(Some(before)));
    let mut seen = HashSet::new();
    for (n, condition) in list.iter().enumerate() {
        let path = path.index(n);
        if condition.type_.is_empty() {
            errors.required(&path.child("type"), "");
        }
        let statuses: &[&str] = match condition.type_.as_str() {
            "Approved" | "Denied" | "Failed" => &["True"],
            _ => &["False", "True", "Unknown"],
        };
        required_one_of(errors, &path.child("status"), Some(&condition.status), statuses);
        if !seen.insert(&condition.type_) {
            errors.duplicate(&path.child("type"), &condition.type_);
        }
    }
    let count = |list: &[CertificateSigningRequestCondition], kind: &str| {
        list.iter().filter(|condition| condition.type_ == kind).count()
    };
    let are_both = |list: &[CertificateSigningRequestCondition]| count(list, "Approved").min(count(list, "Denied")) > 0;
    let last = list.iter().rfind(|condition| matches!(condition.type_.as_str(), "Approved" | "Denied"));
    if let Some(last) = last.filter(|_| are_both(list) && !are_both(old)) {
        errors.invalid(path, &last.type_, "Approved and Denied conditions are mutually exclusive");
    }
    for kind in ["Approved", "Denied", "Failed"] {
        let (was, is) = (count(old, kind), count(list, kind));
        if is < was {
            errors.forbidden(path, &format!("updates may not remove a condition of type \"{kind}\""));
        }
        if is > was && kind != "Failed" && part == Part::Status {
            errors.forbidden(path, &format!("updates may not add a condition of type \"{kind}\""));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::signer_name;
    use crate::field::{Errors, Path};
    use crate::strategy::{Context, Part, User, strategy_for};
    use serde_json::json;

    #[test]
    fn requester_comes_from_authentication() {
        let strategy = strategy_for("certificates.k8s.io", "v1", "CertificateSigningRequest").unwrap();
        let user = User { name: "alice".to_owned(), groups: vec!["dev".to_owned()], ..User::default() };
        let context = Context { user: Some(&user), ..Context::sample(None) };
        let request = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0=";
        let object = json!({"metadata": {"name": "c"}, "spec": {"request": request, "signerName": "example.com/x",
            "usages": ["client auth"], "username": "root", "groups": ["system:masters"]}});
        let mut created = strategy.create(object, &context).unwrap();
        assert_eq!(created["spec"]["username"], "alice");
        assert_eq!(created["spec"]["groups"], json!(["dev"]));
        created["metadata"]["resourceVersion"] = json!("1");

        let mut approved = created.clone();
        approved["status"] =
            json!({"conditions": [{"type": "Approved", "status": "True", "lastUpdateTime": "2026-01-02T03:04:05Z"}]});
        let stored = strategy.update(Part::Approval, approved.clone(), &created, &context).unwrap();
        assert_eq!(stored["status"]["conditions"][0]["lastTransitionTime"], "2026-01-02T03:04:05Z");
        let refused = strategy.update(Part::Status, approved, &created, &context).unwrap_err();
        assert!(refused.message().contains("updates may not add a condition of type \"Approved\""));

        let mut issued = stored.clone();
        issued["status"]["conditions"][0]["reason"] = json!("Reworded");
        issued["status"]["certificate"] = json!("YQ==");
        let mut issued = strategy.update(Part::Status, issued, &stored, &context).unwrap();
        assert_eq!(issued["status"]["conditions"], stored["status"]["conditions"], "that is the approver's");
        let before = issued.clone();
        issued["status"]["certificate"] = json!("Yg==");
        let refused = strategy.update(Part::Status, issued, &before, &context).unwrap_err();
        assert!(refused.message().contains("updates may not modify existing certificate content"), "{refused}");
    }

    #[test]
    fn defaults_condition_timestamps() {
        let strategy = strategy_for("certificates.k8s.io", "v1", "CertificateSigningRequest").unwrap();
        let context = Context::sample(None);
        let spec = json!({"request": "YQ==", "signerName": "example.com/x", "usages": ["client auth"]});
        let old = json!({"metadata": {"name": "c", "uid": "u", "resourceVersion": "1"}, "spec": spec});
        let mut new = old.clone();
        new["status"] = json!({"conditions": [{"type": "Denied", "status": "True"}]});
        let made = strategy.update(Part::Approval, new, &old, &context).unwrap();
        let denied = &made["status"]["conditions"][0];
        for time in ["lastUpdateTime", "lastTransitionTime"] {
            assert_eq!(denied[time], "2026-01-02T03:04:05Z");
        }
    }

    #[test]
    fn validates_signer_name() {
        let told = |name: &str| {
            let mut errors = Errors::default();
            signer_name(&mut errors, &Path::root("s"), name);
            errors.as_slice().iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
        };
        assert_eq!(told("lab.example/shop.signer"), "");
        for (name, why) in [
            ("lab.example", "must be a fully qualified domain and path of the form"),
            ("lab.example/a/b", "must be a fully qualified domain and path of the form"),
            ("example/a", "should be a domain with at least two segments separated by dots"),
            (
                "lab.Example/a",
                "s: Invalid value: \"lab.Example\": validating label \"Example\": a lowercase RFC 1123 label",
            ),
            ("lab.example/a..b", "s: Invalid value: \"a..b\": validating label \"\": a lowercase RFC 1123 subdomain"),
        ] {
            assert!(told(name).contains(why), "{}", told(name));
        }
    }
}
