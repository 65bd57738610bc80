//! The client for a CRD's conversion webhook, and the ConversionReview documents. [`crate::state::conversion`] decides
//! when to call it.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use objects::json_text::Members;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    persistence::registry::Resource,
    support::{
        outbound::CallLimits,
        webhook_client::{ClientConfig, WebhookClient},
    },
};

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The response may be this many times larger than the request or [`BATCH_BYTES`], whichever is larger.
const MAX_RESPONSE_FACTOR: usize = 4;
/// The approximate size of the objects in one call.
pub(crate) const BATCH_BYTES: usize = 4 << 20;
const KIND: &str = "ConversionReview";

/// The conversion webhook of a CRD.
pub(crate) struct Converter {
    config: ClientConfig,
    /// The first of its review versions that this server supports.
    version: Option<&'static str>,
    /// Created on first use.
    client: OnceLock<Result<WebhookClient, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct WebhookSpec {
    client_config: ClientConfig,
    #[serde(default)]
    conversion_review_versions: Vec<String>,
}

impl Converter {
    /// The CRD's conversion webhook, if it has one.
    pub(super) fn from_crd(definition: &Value) -> Option<Arc<Converter>> {
        let conversion = definition.pointer("/spec/conversion").filter(|one| one["strategy"] == "Webhook")?;
        let spec = WebhookSpec::deserialize(&conversion["webhook"]);
        let spec = spec.unwrap_or_else(|_| WebhookSpec {
            client_config: ClientConfig::default(),
            conversion_review_versions: Vec::new(),
        });
        let known = |version: &String| match version.as_str() {
            "v1" => Some("apiextensions.k8s.io/v1"),
            "v1beta1" => Some("apiextensions.k8s.io/v1beta1"),
            _ => None,
        };
        let version = spec.conversion_review_versions.iter().find_map(known);
        Some(Arc::new(Converter { config: spec.client_config, version, client: OnceLock::new() }))
    }

    /// Converts objects to the `desired` version. `new_client` creates the client on first use.
    pub(crate) async fn convert(
        &self,
        new_client: impl FnOnce(&ClientConfig) -> Result<WebhookClient, String>,
        objects: &[Bytes],
        desired: &str,
    ) -> Result<Vec<Bytes>, String> {
        let version = self.version.ok_or("no supported conversion review versions")?;
        let client = self.client.get_or_init(|| new_client(&self.config));
        let client = client.as_ref().map_err(Clone::clone)?;
        let uid = uuid::Uuid::new_v4().to_string();
        let max_response_bytes = objects.iter().map(Bytes::len).sum::<usize>().max(BATCH_BYTES) * MAX_RESPONSE_FACTOR;
        let response = client
            .send(
                review(version, &uid, desired, objects),
                CallLimits { timeout: CALL_TIMEOUT, max_response_bytes },
                false,
            )
            .await
            .map_err(|error| error.why)?;
        let converted = read(version, &uid, &response)?;
        if converted.len() != objects.len() {
            return Err(format!("returned {} objects, expected {}", converted.len(), objects.len()));
        }
        Ok(converted)
    }
}

/// A ConversionReview with these encoded objects.
fn review(version: &str, uid: &str, desired: &str, objects: &[Bytes]) -> Bytes {
    let desired = Value::from(desired);
    let start = format!(
        r#"{{"kind":"{KIND}","apiVersion":"{version}","request":{{"uid":"{uid}","desiredAPIVersion":{desired},"objects":["#
    );
    [start.as_bytes(), &objects.join(&b','), b"]}}"].concat().into()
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

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    #[serde(default)]
    uid: String,
    #[serde(default)]
    result: Outcome,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Outcome {
    status: String,
    message: String,
}

fn read(version: &str, uid: &str, body: &Bytes) -> Result<Vec<Bytes>, String> {
    let malformed = |error| format!("cannot parse the response: {error}");
    let reply: ReviewResponse = serde_json::from_slice(body).map_err(malformed)?;
    let objects = Members::select(body, &["response"]).and_then(|reply| {
        Members::select(reply.get("response").unwrap_or(b"{}"), &["convertedObjects"])?.array("convertedObjects")
    });
    let objects = objects.map_err(malformed)?.into_iter().map(|object| body.slice_ref(object));
    let response = reply.response.ok_or("no response provided")?;
    if version.ends_with("/v1") {
        let (kind, got) = (&reply.kind, &reply.api_version);
        if kind != KIND || got != version {
            return Err(format!("expected webhook response of {version}, Kind={KIND}, got {got}, Kind={kind}"));
        }
        if response.uid != uid {
            return Err(format!("expected response.uid=\"{uid}\", got \"{}\"", response.uid));
        }
    }
    match response.result {
        Outcome { status, .. } if status == "Success" => Ok(objects.collect()),
        Outcome { message, .. } if !message.is_empty() => Err(message),
        Outcome { status, .. } => Err(format!("response.result.status was '{status}', not 'Success'")),
    }
}

/// Returns the resource's conversion webhook, if any.
pub(crate) fn converter(resource: &Resource) -> Option<&Converter> {
    resource.custom.as_ref()?.converter.as_deref()
}

/// Whether the resource has a conversion webhook.
pub(crate) fn is_needed(resource: &Resource) -> bool {
    converter(resource).is_some()
}

/// The `apiVersion` of an in-flight object.
pub(crate) fn working_version(resource: &Resource) -> &str {
    if converter(resource).is_some() { &resource.api_version } else { &resource.storage_api_version }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn rejects_invalid_responses() {
        let version = "apiextensions.k8s.io/v1";
        let answer = |response: Value| {
            let whole = json!({"kind": KIND, "apiVersion": version, "response": response});
            read(version, "u", &whole.to_string().into()).map(|objects| objects.len())
        };
        let success = json!({"status": "Success"});
        assert_eq!(answer(json!({"uid": "u", "result": success, "convertedObjects": [{}, {}]})), Ok(2));
        let error = |response| answer(response).unwrap_err();
        assert_eq!(error(json!(null)), "no response provided");
        assert_eq!(error(json!({"uid": "x", "result": success})), "expected response.uid=\"u\", got \"x\"");
        assert_eq!(error(json!({"uid": "u", "result": {"status": "Failure", "message": "no"}})), "no");
        assert_eq!(error(json!({"uid": "u"})), "response.result.status was '', not 'Success'");
    }
}
