//! Strategy for PodCertificateRequests, which nodes create and a signer resolves once. The API server's admission
//! validates the key and the certificate.

use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::{
    PodCertificateRequest, PodCertificateRequestSpec, PodCertificateRequestStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use serde_json::Value;

use super::signer_name;
use crate::columns::{self, Column};
use crate::defaults::fill_value;
use crate::field::{BadValue, Errors, Path};
use crate::names;
use crate::selector::format_labels;
use crate::strategy::typed::{Rules, StatusPolicy};
use crate::strategy::{Absent, Part, SelectableField};
use crate::validation::pod::volumes::certificate::{DAY, HOUR, max_lifetime, user_annotations};
use crate::validation::{check, conditions, immutable};

const MAX_UID: usize = 128;
const MAX_REQUEST: usize = 10 << 10;
const TERMINAL_CONDITIONS: &[&str] = &["Denied", "Failed", "Issued"];

const fn field(label: &'static str, path: &'static [&'static str]) -> SelectableField {
    SelectableField { label, path, absent: Absent::Text("") }
}

pub struct PodCertificateRequestRules;

impl Rules for PodCertificateRequestRules {
    type Object = PodCertificateRequest;
    const STATUS: StatusPolicy = StatusPolicy::Apart;
    const UNCONDITIONAL_UPDATE: bool = false;
    const FIELDS: &'static [SelectableField] = &[
        field("metadata.name", &["metadata", "name"]),
        field("metadata.namespace", &["metadata", "namespace"]),
        field("spec.signerName", &["spec", "signerName"]),
        field("spec.podName", &["spec", "podName"]),
        field("spec.serviceAccountName", &["spec", "serviceAccountName"]),
        field("spec.nodeName", &["spec", "nodeName"]),
    ];
    const COLUMNS: &'static [Column] = &[
        Column::NAME,
        Column::new("PodName", "string"),
        Column::new("ServiceAccountName", "string"),
        Column::new("NodeName", "string"),
        Column::new("SignerName", "string"),
        Column::new("State", "string"),
        Column::new("UnverifiedUserAnnotations", "string"),
    ];

    fn cells(request: &PodCertificateRequest, _now: Timestamp) -> Vec<Value> {
        let spec = &request.spec;
        vec![
            columns::name(&request.metadata),
            spec.pod_name.clone().into(),
            spec.service_account_name.clone().into(),
            spec.node_name.clone().into(),
            spec.signer_name.clone().into(),
            request.status.as_ref().and_then(terminal_condition).unwrap_or("Pending").into(),
            format_labels(spec.unverified_user_annotations.as_ref()).into(),
        ]
    }

    fn default(request: &mut PodCertificateRequest) {
        fill_value(&mut request.spec.max_expiration_seconds, DAY);
    }

    fn validate_create(request: &PodCertificateRequest, errors: &mut Errors) {
        spec(errors, &Path::root("spec"), &request.spec);
    }

    fn validate_update(new: &PodCertificateRequest, old: &PodCertificateRequest, errors: &mut Errors) {
        immutable(errors, &Path::root("spec"), &new.spec, &old.spec);
    }

    fn validate_part(_part: Part, new: &PodCertificateRequest, old: &PodCertificateRequest, errors: &mut Errors) {
        let default = PodCertificateRequestStatus::default();
        let (status, before) = (new.status.as_ref().unwrap_or(&default), old.status.as_ref().unwrap_or(&default));
        validate_status(errors, &Path::root("status"), status, before);
        if errors.is_empty() && terminal_condition(status) == Some("Issued") && terminal_condition(before).is_none() {
            issued(errors, &Path::root("status"), status, new.spec.max_expiration_seconds.unwrap_or(DAY));
        }
    }
}

fn spec(errors: &mut Errors, path: &Path<'_>, spec: &PodCertificateRequestSpec) {
    signer_name(errors, &path.child("signerName"), &spec.signer_name);
    user_annotations(errors, &path.child("unverifiedUserAnnotations"), spec.unverified_user_annotations.as_ref());
    let objects = [
        ("podName", &spec.pod_name, "podUID", &spec.pod_uid),
        ("serviceAccountName", &spec.service_account_name, "serviceAccountUID", &spec.service_account_uid),
        ("nodeName", &spec.node_name, "nodeUID", &spec.node_uid),
    ];
    for (name_field, name, uid_field, uid) in objects {
        check(errors, &path.child(name_field), name, names::dns1123_subdomain(name));
        match uid.len() {
            0 => errors.invalid(&path.child(uid_field), uid, "must not be empty"),
            1..=MAX_UID => {}
            _ => errors.too_long(&path.child(uid_field), MAX_UID),
        }
    }
    let most = max_lifetime(&spec.signer_name);
    let life = spec.max_expiration_seconds.unwrap_or(DAY);
    if !(HOUR..=most).contains(&life) {
        errors.invalid(&path.child("maxExpirationSeconds"), life, &format!("must be in the range [{HOUR}, {most}]"));
    }
    match spec.stub_pkc_s10_request.0.len() {
        0 => errors.required(&path.child("stubPKCS10Request"), ""),
        1..=MAX_REQUEST => {}
        _ => errors.too_long(&path.child("stubPKCS10Request"), MAX_REQUEST),
    }
}

/// The request's terminal condition.
fn terminal_condition(status: &PodCertificateRequestStatus) -> Option<&str> {
    let mut conditions = status.conditions.iter().flatten().filter(|condition| condition.status == "True");
    conditions.find_map(|condition| TERMINAL_CONDITIONS.iter().find(|end| **end == condition.type_).copied())
}

/// A request gets exactly one terminal condition and is then immutable.
fn validate_status(
    errors: &mut Errors,
    path: &Path<'_>,
    status: &PodCertificateRequestStatus,
    before: &PodCertificateRequestStatus,
) {
    let (at, conditions) = (path.child("conditions"), status.conditions.as_deref().unwrap_or_default());
    for (n, Condition { type_, status, .. }) in conditions.iter().enumerate() {
        let path = at.index(n);
        if !TERMINAL_CONDITIONS.contains(&type_.as_str()) {
            errors.not_supported(&path.child("type"), type_, TERMINAL_CONDITIONS);
        } else if n > 0 {
            let detail = "There may be at most one condition with type \"Issued\", \"Denied\", or \"Failed\"";
            errors.invalid(&path.child("type"), type_, detail);
        }
        if status != "True" {
            errors.not_supported(&path.child("status"), status, &["True"]);
        }
    }
    if status != before {
        conditions::conditions(errors, &at, conditions);
    }
    let only_conditions = PodCertificateRequestStatus { conditions: status.conditions.clone(), ..Default::default() };
    let detail = match (terminal_condition(before), terminal_condition(status)) {
        (Some(_), _) if status != before => "immutable after PodCertificateRequest is issued, denied, or failed",
        (None, None) if status != before => {
            "status is immutable unless transitioning to \"Issued\", \"Denied\", or \"Failed\""
        }
        (None, Some("Denied" | "Failed")) if *status != only_conditions => {
            "non-condition status fields must be empty when denying or failing the PodCertificateRequest"
        }
        _ => return,
    };
    errors.invalid(path, "<value omitted>", detail);
}

/// Validates the issued certificate's validity period.
fn issued(errors: &mut Errors, path: &Path<'_>, status: &PodCertificateRequestStatus, most: i32) {
    if status.certificate_chain.as_ref().is_none_or(|chain| chain.is_empty()) {
        errors.required(&path.child("certificateChain"), "must be present when the request is issued");
    }
    let times = [&status.not_before, &status.not_after, &status.begin_refresh_at].map(Option::as_ref);
    let [Some(from), Some(until), Some(refresh)] = times else {
        let names = ["notBefore", "notAfter", "beginRefreshAt"];
        for (name, _) in names.iter().zip(times).filter(|(_, time)| time.is_none()) {
            errors.required(&path.child(name), "must be present and consistent with the issued certificate");
        }
        return;
    };
    let [life, from_start, to_end] =
        [(from, until), (from, refresh), (refresh, until)].map(|(one, other)| other.0.as_second() - one.0.as_second());
    if !(i64::from(HOUR)..=i64::from(most)).contains(&life) {
        let detail =
            format!("the certificate's life must be at least 1 hour and at most maxExpirationSeconds ({most})");
        errors.invalid(&path.child("notAfter"), life, &detail);
    }
    if from_start < 600 || to_end < 600 {
        let detail = "must be at least 10 minutes after status.notBefore and 10 minutes before status.notAfter";
        errors.invalid(&path.child("beginRefreshAt"), BadValue::json(refresh), detail);
    }
}
