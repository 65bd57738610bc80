//! The conversion webhook of a CustomResourceDefinition, as the rows made from it know it: whom to ask, and by which documents.
//! [`crate::state::conversion`] says when.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use serde_json::{Value, value::RawValue};

use crate::{
    plain::{
        callout::{Callout, ClientConfig},
        outbound::Bounds,
    },
    stored::registry::Resource,
};

const TIME: Duration = Duration::from_secs(30);
/// What comes back may be larger by so much than what went out, or than [`TOGETHER`].
const GROWTH: usize = 4;
/// Objects of about so many bytes go out together.
pub(crate) const TOGETHER: usize = 4 << 20;
const KIND: &str = "ConversionReview";

/// The webhook of a definition.
pub(crate) struct Converter {
    config: ClientConfig,
    /// The first of its versions that is known here.
    version: Option<&'static str>,
    /// Made when the first object needs it.
    callout: OnceLock<Result<Callout, String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Described {
    client_config: ClientConfig,
    #[serde(default)]
    conversion_review_versions: Vec<String>,
}

impl Converter {
    /// That of a definition, if it has one.
    pub(super) fn of(definition: &Value) -> Option<Arc<Converter>> {
        let conversion = definition.pointer("/spec/conversion").filter(|one| one["strategy"] == "Webhook")?;
        let described = Described::deserialize(&conversion["webhook"]);
        let described = described.unwrap_or_else(|_| Described {
            client_config: ClientConfig::default(),
            conversion_review_versions: Vec::new(),
        });
        let known = |version: &String| match version.as_str() {
            "v1" => Some("apiextensions.k8s.io/v1"),
            "v1beta1" => Some("apiextensions.k8s.io/v1beta1"),
            _ => None,
        };
        let version = described.conversion_review_versions.iter().find_map(known);
        Some(Arc::new(Converter { config: described.client_config, version, callout: OnceLock::new() }))
    }

    /// Asks for objects of another version. `call` makes the way to the webhook when it is asked for the first time.
    pub(crate) async fn ask(
        &self,
        call: impl FnOnce(&ClientConfig) -> Result<Callout, String>,
        objects: &[Box<RawValue>],
        wanted: &str,
    ) -> Result<Vec<Box<RawValue>>, String> {
        let version = self.version.ok_or("no supported conversion review versions")?;
        let callout = self.callout.get_or_init(|| call(&self.config));
        let callout = callout.as_ref().map_err(Clone::clone)?;
        let uid = uuid::Uuid::new_v4().to_string();
        let request = Request { uid: &uid, desired_api_version: wanted, objects };
        let review = Review { kind: KIND, api_version: version, request };
        let size = objects.iter().map(|object| object.get().len()).sum::<usize>().max(TOGETHER) * GROWTH;
        let answer = callout.ask(&review, Bounds { time: TIME, size }, false).await.map_err(|error| error.why)?;
        let converted = read(version, &uid, &answer)?;
        if converted.len() != objects.len() {
            return Err(format!("returned {} objects, expected {}", converted.len(), objects.len()));
        }
        Ok(converted)
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Review<'r> {
    kind: &'static str,
    api_version: &'static str,
    request: Request<'r>,
}

#[derive(Serialize)]
struct Request<'r> {
    uid: &'r str,
    #[serde(rename = "desiredAPIVersion")]
    desired_api_version: &'r str,
    objects: &'r [Box<RawValue>],
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Answer {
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
    converted_objects: Option<Vec<Box<RawValue>>>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Outcome {
    status: String,
    message: String,
}

fn read(version: &str, uid: &str, answer: &[u8]) -> Result<Vec<Box<RawValue>>, String> {
    let answer: Answer = serde_json::from_slice(answer).map_err(|error| format!("cannot read the answer: {error}"))?;
    let response = answer.response.ok_or("no response provided")?;
    if version.ends_with("/v1") {
        let (kind, got) = (&answer.kind, &answer.api_version);
        if kind != KIND || got != version {
            return Err(format!("expected webhook response of {version}, Kind={KIND}, got {got}, Kind={kind}"));
        }
        if response.uid != uid {
            return Err(format!("expected response.uid=\"{uid}\", got \"{}\"", response.uid));
        }
    }
    match response.result {
        Outcome { status, .. } if status == "Success" => Ok(response.converted_objects.unwrap_or_default()),
        Outcome { message, .. } if !message.is_empty() => Err(message),
        Outcome { status, .. } => Err(format!("response.result.status was '{status}', not 'Success'")),
    }
}

/// The webhook of a resource, if it has one.
pub(crate) fn converter(resource: &Resource) -> Option<&Converter> {
    resource.custom.as_ref()?.converter.as_deref()
}

/// Whether versions of the resource differ in more than their names.
pub(crate) fn is_needed(resource: &Resource) -> bool {
    converter(resource).is_some()
}

/// The version that an object under work is labelled with.
pub(crate) fn written_as(resource: &Resource) -> &str {
    if converter(resource).is_some() { &resource.api_version } else { &resource.storage_api_version }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_is_no_answer_is_named() {
        let version = "apiextensions.k8s.io/v1";
        let answer = |response: Value| {
            let whole = json!({"kind": KIND, "apiVersion": version, "response": response});
            read(version, "u", whole.to_string().as_bytes()).map(|objects| objects.len())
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
