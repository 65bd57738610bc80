//! Sends AdmissionReviews to webhooks.

use std::time::Duration;

use bytes::Bytes;
use objects::status::{Status, quote};
use serde_json::Value;

use super::{
    WebhookFailure,
    hook::AdmissionWebhook,
    review::{self, AdmissionVersion, WebhookResponse},
};
use crate::{
    admission::{
        cel_variables::{CelAuthorizer, RequestVariables},
        policies::params,
        request::{AdmissionRequest, VersionedRequest},
        rules::is_exempt,
    },
    support::outbound::CallLimits,
};

/// Enough for a base64 patch of the largest request body, plus the envelope.
const MAX_RESPONSE_BYTES: usize = 5 << 20;

/// An encoded AdmissionReview. Many can be in flight at once, and a JSON tree takes a hundred times the memory of its
/// text.
pub(super) struct EncodedReview {
    version: AdmissionVersion,
    uid: String,
    text: Bytes,
    /// The call timeout.
    time: Duration,
}

/// The call failed or the response was invalid.
fn failed(why: String) -> WebhookFailure {
    WebhookFailure::Call { why, absent: false }
}

/// Calls a webhook.
pub(super) async fn call_webhook(
    hook: &AdmissionWebhook,
    encoded: Result<EncodedReview, WebhookFailure>,
    mutating: bool,
) -> Result<WebhookResponse, WebhookFailure> {
    let EncodedReview { version, uid, text, time: timeout } = encoded?;
    let callout = hook.client.as_ref().map_err(|why| failed(format!("could not get REST client: {why}")))?;
    let response = callout.send(text, CallLimits { timeout, max_response_bytes: MAX_RESPONSE_BYTES }, true).await;
    let response = response.map_err(|unanswered| WebhookFailure::Call {
        why: format!("failed to call webhook: {}", unanswered.why),
        absent: unanswered.absent,
    })?;
    review::read(&hook.name, (version, &uid), mutating, &response)
        .map_err(|why| failed(format!("received invalid webhook response: {why}")))
}

impl AdmissionRequest<'_> {
    /// Whether webhooks apply to the request at all.
    pub(super) fn is_subject_to_webhooks(&self) -> bool {
        let kind = &self.scope.resource.kind;
        !self.is_loopback() && !is_exempt(&kind.group, &kind.plural)
    }

    /// The request in the webhook's version, if the webhook matches it.
    pub(super) async fn match_webhook(
        &self,
        hook: &AdmissionWebhook,
        object: Option<&Value>,
    ) -> Result<Option<VersionedRequest>, Status> {
        let Some(versioned) = self.versioned_for(&hook.criteria, object).await? else { return Ok(None) };
        if hook.conditions.is_empty() {
            return Ok(Some(versioned));
        }
        let request = serde_json::to_value(&versioned.head).map_err(Status::internal)?;
        let authorizer = CelAuthorizer(self.api, self.user);
        // Upstream accepts this variable but leaves it unset, so expressions that read its labels fail there.
        let namespace = match hook.conditions.mention("namespaceObject") {
            true => params::namespace(self, object).await?,
            false => None,
        };
        let mut facts = RequestVariables::new(&request, &versioned, &authorizer);
        facts.namespace = namespace.as_ref();
        let refused = |why: String| Status::forbidden(self.scope.resource.qualified(), &versioned.head.name, &why);
        let holds = hook.conditions.matches(&facts).map_err(refused)?;
        Ok(Some(versioned).filter(|_| holds))
    }

    /// Encodes the AdmissionReview for a webhook.
    pub(super) fn encode_review(
        &self,
        hook: &AdmissionWebhook,
        versioned: &VersionedRequest,
    ) -> Result<EncodedReview, WebhookFailure> {
        if self.dry_run && !hook.supports_dry_run {
            let why = format!("admission webhook {} does not support dry run", quote(&hook.name));
            return Err(WebhookFailure::Fatal(Status::bad_request(why)));
        }
        let version = hook.version.ok_or_else(|| {
            failed("could not create admission objects: webhook does not accept known AdmissionReview versions".into())
        })?;
        let uid = uuid::Uuid::new_v4().to_string();
        let document = review::ReviewRequest::new(
            version,
            &uid,
            &versioned.head,
            versioned.object.as_ref(),
            versioned.old.as_ref(),
        );
        let text = serde_json::to_vec(&document).map_err(|error| failed(error.to_string()))?;
        let time = self.time_left().map_or(hook.timeout, |left| left.min(hook.timeout));
        Ok(EncodedReview { version, uid, text: text.into(), time })
    }
}
