//! Encodes AdmissionReview requests and validates their responses. No I/O. Responses are decoded into typed fields, so
//! that a large one does not grow in memory.

use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::STANDARD};
use objects::status::{Status, quote};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::admission::request::RequestMetadata;

const KIND: &str = "AdmissionReview";
/// The same limit as for request bodies.
const MAX_PATCH_BYTES: usize = 3 << 20;
/// Limits for one warning and for all warnings of a webhook, because they are sent in headers.
const MAX_WARNING_CHARS: usize = 256;
const MAX_WARNINGS_BYTES: usize = 4096;

/// A version of `admission.k8s.io`. The versions differ only in name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AdmissionVersion {
    V1,
    V1Beta1,
}

impl AdmissionVersion {
    pub(super) fn parse(text: &str) -> Option<AdmissionVersion> {
        match text {
            "v1" => Some(AdmissionVersion::V1),
            "v1beta1" => Some(AdmissionVersion::V1Beta1),
            _ => None,
        }
    }

    fn api_version(self) -> &'static str {
        match self {
            AdmissionVersion::V1 => "admission.k8s.io/v1",
            AdmissionVersion::V1Beta1 => "admission.k8s.io/v1beta1",
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Request<'r> {
    uid: &'r str,
    #[serde(flatten)]
    head: &'r RequestMetadata,
    object: Option<&'r Value>,
    old_object: Option<&'r Value>,
}

/// An outgoing AdmissionReview.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ReviewRequest<'r> {
    kind: &'static str,
    api_version: &'static str,
    request: Request<'r>,
}

impl<'r> ReviewRequest<'r> {
    pub(super) fn new(
        version: AdmissionVersion,
        uid: &'r str,
        head: &'r RequestMetadata,
        object: Option<&'r Value>,
        old_object: Option<&'r Value>,
    ) -> ReviewRequest<'r> {
        let request = Request { uid, head, object, old_object };
        ReviewRequest { kind: KIND, api_version: version.api_version(), request }
    }
}

/// A webhook's validated response.
#[derive(Debug, Default, PartialEq)]
pub(super) struct WebhookResponse {
    /// The error, if the webhook denied the request.
    pub(super) denial: Option<Status>,
    /// The JSON patch. `None` if the patch is empty.
    pub(super) patch: Option<Vec<u8>>,
    pub(super) warnings: Vec<String>,
    pub(super) annotations: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReviewResponse {
    #[serde(default)]
    kind: String,
    #[serde(default)]
    api_version: String,
    response: Option<Response>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct Response {
    uid: String,
    allowed: bool,
    status: Option<DenialStatus>,
    patch: Option<String>,
    patch_type: Option<String>,
    audit_annotations: Option<BTreeMap<String, String>>,
    warnings: Option<Vec<String>>,
}

/// The fields of a denial's status that are passed on to the client.
#[derive(Deserialize, Default)]
#[serde(default)]
struct DenialStatus {
    code: Option<i64>,
    message: Option<String>,
    reason: Option<String>,
    details: Option<Value>,
}

/// Parses the response of the webhook `name` to the review `uid`.
///
/// # Errors
/// If it is invalid, with upstream's message.
pub(super) fn read(
    name: &str,
    (version, uid): (AdmissionVersion, &str),
    mutating: bool,
    reply: &[u8],
) -> Result<WebhookResponse, String> {
    let document: ReviewResponse =
        serde_json::from_slice(reply).map_err(|error| format!("cannot parse the response: {error}"))?;
    let response = document.response.ok_or("webhook response was absent")?;
    // v1beta1 webhooks do not have to set these fields.
    if version == AdmissionVersion::V1 {
        if response.uid != uid {
            return Err(format!("expected response.uid={}, got {}", quote(uid), quote(&response.uid)));
        }
        let (expected, got) = (version.api_version(), &document.api_version);
        if document.kind != KIND || got != expected {
            let kind = &document.kind;
            return Err(format!("expected webhook response of {expected}, Kind={KIND}, got {got}, Kind={kind}"));
        }
    }
    let patch = patch(&response, version, mutating)?;
    let denial = (!response.allowed).then(|| denial_status(name, response.status.unwrap_or_default()));
    Ok(WebhookResponse {
        denial,
        patch,
        warnings: shortened(response.warnings.unwrap_or_default()),
        annotations: response.audit_annotations.unwrap_or_default(),
    })
}

fn patch(response: &Response, version: AdmissionVersion, mutating: bool) -> Result<Option<Vec<u8>>, String> {
    let text = response.patch.as_deref().filter(|patch| !patch.is_empty());
    let kind = response.patch_type.as_deref();
    match (mutating, text, kind) {
        (false, Some(_), _) if version == AdmissionVersion::V1 => {
            return Err("validating webhook may not return response.patch".to_owned());
        }
        (false, None, Some(_)) if version == AdmissionVersion::V1 => {
            return Err("validating webhook may not return response.patchType".to_owned());
        }
        (false, ..) | (true, None, None) => return Ok(None),
        (true, Some(_), None) if version == AdmissionVersion::V1 => {
            return Err("webhook returned response.patch but not response.patchType".to_owned());
        }
        (true, None, Some(_)) if version == AdmissionVersion::V1 => {
            return Err("webhook returned response.patchType but not response.patch".to_owned());
        }
        (true, _, Some(other)) if other != "JSONPatch" && version == AdmissionVersion::V1 => {
            return Err(format!("webhook returned invalid response.patchType of {}", quote(other)));
        }
        _ => {}
    }
    let Some(text) = text else { return Ok(None) };
    let bytes = STANDARD.decode(text).map_err(|error| format!("response.patch is not in base64: {error}"))?;
    if bytes.len() > MAX_PATCH_BYTES {
        return Err(format!("response.patch has {} bytes, but at most {MAX_PATCH_BYTES} are allowed", bytes.len()));
    }
    Ok(Some(bytes).filter(|bytes| !bytes.trim_ascii().is_empty()))
}

/// The error for the client, in upstream's format. It never has a success code.
fn denial_status(name: &str, denial: DenialStatus) -> Status {
    let denied = format!("admission webhook {} denied the request", quote(name));
    let reason = denial.reason.unwrap_or_default();
    let message = match denial.message.filter(|message| !message.is_empty()) {
        Some(message) => format!("{denied}: {message}"),
        None if !reason.is_empty() => format!("{denied}: {reason}"),
        None => format!("{denied} without explanation"),
    };
    let code = denial.code.filter(|code| (400..600).contains(code)).unwrap_or(400);
    let whole =
        json!({"status": "Failure", "message": message, "reason": reason, "code": code, "details": denial.details});
    let plain = json!({"status": "Failure", "message": message, "code": code});
    let status = serde_json::from_value(whole).or_else(|_| serde_json::from_value(plain));
    status.unwrap_or_else(|_| Status::bad_request(message))
}

fn shortened(warnings: Vec<String>) -> Vec<String> {
    let mut left = MAX_WARNINGS_BYTES;
    let cut = |text: String| {
        let text: String = text.chars().filter(|letter| !letter.is_control()).take(MAX_WARNING_CHARS).collect();
        left = left.checked_sub(text.len())?;
        Some(text)
    };
    warnings.into_iter().map_while(cut).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answered(mutating: bool, response: &Value) -> Result<WebhookResponse, String> {
        let document = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
        read("a.b.c", (AdmissionVersion::V1, "u"), mutating, document.to_string().as_bytes())
    }

    #[test]
    fn rejects_invalid_responses() {
        for (mutating, response, expected) in [
            (false, json!(null), "webhook response was absent"),
            (false, json!({"uid": "other", "allowed": true}), "expected response.uid=\"u\", got \"other\""),
            (false, json!({"uid": "u", "allowed": true, "patch": "W10="}), "may not return response.patch"),
            (false, json!({"uid": "u", "patchType": "JSONPatch"}), "may not return response.patchType"),
            (true, json!({"uid": "u", "patch": "W10="}), "response.patch but not response.patchType"),
            (true, json!({"uid": "u", "patchType": "JSONPatch"}), "response.patchType but not response.patch"),
            (true, json!({"uid": "u", "patch": "W10=", "patchType": "Merge"}), "invalid response.patchType"),
            (true, json!({"uid": "u", "patch": "!", "patchType": "JSONPatch"}), "not in base64"),
        ] {
            let error = answered(mutating, &response).unwrap_err();
            assert!(error.contains(expected), "{response}: {error}");
        }
        let other = br#"{"kind": "Pod", "apiVersion": "v1", "response": {"uid": "u", "allowed": true}}"#;
        let error = read("a.b.c", (AdmissionVersion::V1, "u"), false, other).unwrap_err();
        assert_eq!(error, "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got v1, Kind=Pod");
        assert!(read("a.b.c", (AdmissionVersion::V1, "u"), false, b"<html>").is_err());
    }

    #[test]
    fn v1beta1_patch_needs_no_patch_type() {
        let answer = br#"{"response": {"allowed": true, "patch": "W10=", "patchType": "json"}}"#;
        assert_eq!(
            read("a.b.c", (AdmissionVersion::V1Beta1, "u"), true, answer).unwrap().patch.as_deref(),
            Some(&b"[]"[..])
        );
    }

    #[test]
    fn denial_uses_upstream_message_and_an_error_code() {
        let refused = |status: Value| answered(false, &json!({"uid": "u", "status": status})).unwrap().denial.unwrap();
        let status = refused(json!({"code": 403, "message": "no", "reason": "Forbidden"}));
        assert_eq!((status.code(), status.message()), (403, "admission webhook \"a.b.c\" denied the request: no"));
        let status = refused(json!({"code": 200, "reason": "Because"}));
        assert_eq!((status.code(), status.message()), (400, "admission webhook \"a.b.c\" denied the request: Because"));
        assert_eq!(serde_json::to_value(&status).unwrap()["reason"], "Because");
        let status = refused(json!(null));
        assert_eq!(status.message(), "admission webhook \"a.b.c\" denied the request without explanation");
        assert_eq!(refused(json!({"message": "no", "details": {"causes": 7}})).code(), 400);
    }

    #[test]
    fn truncates_warnings_to_fit_headers() {
        let many = json!({"uid": "u", "allowed": true, "warnings": vec!["x".repeat(1000); 100]});
        let warnings = answered(false, &many).unwrap().warnings;
        assert_eq!((warnings.len(), warnings[0].len()), (MAX_WARNINGS_BYTES / MAX_WARNING_CHARS, MAX_WARNING_CHARS));
    }
}
