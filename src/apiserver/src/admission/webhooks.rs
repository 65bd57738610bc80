//! Admission webhooks, as configured by MutatingWebhookConfigurations and ValidatingWebhookConfigurations. Mutating
//! webhooks are called in sequence, and reinvoked if a later one changes the object. Validating webhooks are called in
//! parallel.
//!
//! [`hook`] caches the configured webhooks, [`dispatch`] calls them, [`review`] encodes and decodes AdmissionReviews,
//! and [`subresources`] handles requests that store no object. Webhooks never apply to admission configuration or to
//! the server's own writes, so the cluster can always start and a failing webhook can always be removed.

mod dispatch;
mod hook;
mod review;
mod subresources;

use std::borrow::Cow;

use futures::future::join_all;
use objects::{
    patch::{json_patch, parse_json_patch},
    status::{Status, quote},
    strategy::Draft,
};
use serde::Serialize;
use serde_json::Value;

pub(crate) use self::subresources::{Requester, admit_body, admit_connect, connect_options};
use self::{
    dispatch::call_webhook,
    hook::{AdmissionWebhook, Hooks, WebhookCache},
    review::WebhookResponse,
};
use super::{
    AdmissionContext, policies,
    reinvocation::ReinvocationState,
    request::{self, AdmissionRequest, VersionedRequest},
};
use crate::{admission::Api, support::query::Query};

/// The configured admission webhooks of a server.
pub(crate) struct Webhooks {
    mutating: WebhookCache,
    validating: WebhookCache,
}

impl Default for Webhooks {
    fn default() -> Webhooks {
        Webhooks {
            mutating: WebhookCache::new("mutating", "admissionregistration.k8s.io/mutatingwebhookconfigurations"),
            validating: WebhookCache::new("validating", "admissionregistration.k8s.io/validatingwebhookconfigurations"),
        }
    }
}

impl Webhooks {
    /// Whether there are no webhooks, as on most clusters.
    fn are_none(&self, api: &Api) -> Result<bool, Status> {
        Ok(self.mutating.hooks(api)?.is_empty() && self.validating.hooks(api)?.is_empty())
    }
}

/// Calls the mutating webhooks. Returns true if the object changed.
pub(super) async fn mutate(
    review: &mut AdmissionContext<'_>,
    draft: &mut Draft,
    reinvocation: &mut ReinvocationState,
) -> Result<bool, Status> {
    let hooks = review.api.webhooks.mutating.hooks(review.api)?;
    if hooks.is_empty() {
        return Ok(false);
    }
    let request = AdmissionRequest::from_context(review);
    let mut warnings = Vec::new();
    let mut object = Cow::Borrowed(draft.view()?);
    let changed = Box::pin(request.mutate(&hooks, Some(&mut object), reinvocation, &mut warnings)).await;
    review.warnings.append(&mut warnings);
    if let Cow::Owned(object) = object {
        *draft = object.into();
    }
    changed
}

/// Calls the validating webhooks.
pub(super) async fn validate(review: &mut AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    let hooks = review.api.webhooks.validating.hooks(review.api)?;
    if hooks.is_empty() {
        return Ok(());
    }
    let request = AdmissionRequest::from_context(review);
    let mut warnings = Vec::new();
    let done = Box::pin(request.validate(&hooks, Some(object), &mut warnings)).await;
    review.warnings.append(&mut warnings);
    done
}

/// Runs all policies and webhooks for a delete, which has no object to mutate.
pub(super) async fn admit_delete(review: &mut AdmissionContext<'_>) -> Result<(), Status> {
    if review.api.webhooks.are_none(review.api)? && policies::are_none(review.api)? {
        return Ok(());
    }
    let request = AdmissionRequest::from_context(review);
    let mut warnings = Vec::new();
    let done = Box::pin(request.admit(None, &mut warnings)).await;
    review.warnings.append(&mut warnings);
    done
}

/// Why a webhook did not return a decision.
enum WebhookFailure {
    /// The call failed or the response was invalid. The failure policy applies.
    Call { why: String, absent: bool },
    /// The request itself is invalid, regardless of the failure policy.
    Fatal(Status),
}

/// The audit annotation for a webhook. The field order is upstream's, because consumers compare the text.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WebhookAnnotation<'h> {
    configuration: &'h str,
    webhook: &'h str,
    #[serde(skip_serializing_if = "Option::is_none")]
    mutated: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch_type: Option<&'static str>,
}

impl WebhookAnnotation<'_> {
    fn new(hook: &AdmissionWebhook) -> WebhookAnnotation<'_> {
        WebhookAnnotation {
            configuration: &hook.configuration,
            webhook: &hook.name,
            mutated: None,
            patch: None,
            patch_type: None,
        }
    }

    fn text(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

impl AdmissionRequest<'_> {
    /// Runs all mutating and validating policies and webhooks, for a request that is admitted in one step.
    async fn admit(&self, mut object: Option<&mut Cow<'_, Value>>, warnings: &mut Vec<String>) -> Result<(), Status> {
        let hooks = self.api.webhooks.mutating.hooks(self.api)?;
        let (mut policies, mut reinvocation) = (ReinvocationState::default(), ReinvocationState::default());
        for _ in 0..2 {
            let by_policies = match object.as_deref_mut() {
                Some(object) => policies::mutate_request(self, object, &mut policies).await?,
                None => false,
            };
            if !self.mutate(&hooks, object.as_deref_mut(), &mut reinvocation, warnings).await? && !by_policies {
                break;
            }
        }
        policies::validate_request(self, object.as_deref().map(Cow::as_ref), warnings).await?;
        let hooks = self.api.webhooks.validating.hooks(self.api)?;
        self.validate(&hooks, object.as_deref().map(Cow::as_ref), warnings).await
    }

    async fn mutate(
        &self,
        hooks: &Hooks,
        mut object: Option<&mut Cow<'_, Value>>,
        reinvocation: &mut ReinvocationState,
        warnings: &mut Vec<String>,
    ) -> Result<bool, Status> {
        if hooks.is_empty() || !self.is_subject_to_webhooks() || !reinvocation.begin(object.as_deref().map(Cow::as_ref))
        {
            return Ok(false);
        }
        let mut changed = false;
        for (index, hook) in hooks.iter().enumerate() {
            let key = format!("{}/{}", hook.configuration, hook.name);
            if !reinvocation.is_due(&key) {
                continue;
            }
            let Some(versioned) = self.match_webhook(hook, object.as_deref().map(Cow::as_ref)).await? else { continue };
            let reply = call_webhook(hook, self.encode_review(hook, &versioned), true).await;
            let response = self.handle_result(hook, (reinvocation.number(), index), reply, warnings)?;
            if let Some(patch) = &response.patch {
                self.audit_patch(hook, (reinvocation.number(), index), patch);
            }
            let patched = match (response.patch, object.as_deref_mut()) {
                (None, _) => false,
                (Some(patch), Some(object)) => self.patch(hook, &versioned, &patch, object.to_mut(), warnings).await?,
                (Some(_), None) => {
                    let name = quote(&hook.name);
                    return Err(Status::internal(format!(
                        "admission webhook {name} attempted to modify the object, which is not supported for this operation"
                    )));
                }
            };
            changed |= patched;
            reinvocation.record_invocation(key, patched, hook.reinvoke_if_needed);
            let key = format!("mutation.webhook.admission.k8s.io/round_{}_index_{index}", reinvocation.number());
            self.annotate(key, || WebhookAnnotation { mutated: Some(patched), ..WebhookAnnotation::new(hook) }.text());
        }
        reinvocation.end(object.as_deref().map(Cow::as_ref));
        Ok(changed)
    }

    async fn validate(&self, hooks: &Hooks, object: Option<&Value>, warnings: &mut Vec<String>) -> Result<(), Status> {
        let (mut called, mut calls) = (Vec::new(), Vec::new());
        for hook in hooks.iter().filter(|_| self.is_subject_to_webhooks()) {
            if let Some(versioned) = self.match_webhook(hook, object).await? {
                called.push(hook);
                calls.push(call_webhook(hook, self.encode_review(hook, &versioned), false));
            }
        }
        let responses = join_all(calls).await;
        let mut done = Ok(());
        for (index, (hook, response)) in called.into_iter().zip(responses).enumerate() {
            let checked = self.handle_result(hook, (0, index), response, warnings).map(drop);
            // Return the first denial, and the warnings of all webhooks.
            done = done.and(checked);
        }
        done
    }

    /// Records a webhook's patch in the audit log.
    fn audit_patch(&self, hook: &AdmissionWebhook, (round, index): (u8, usize), patch: &[u8]) {
        let Some(trail) = self.trail else { return };
        let key = format!("patch.webhook.admission.k8s.io/round_{round}_index_{index}");
        trail.annotate_content(key, patch.len(), || {
            let patch = serde_json::from_slice(patch).ok();
            WebhookAnnotation { patch, patch_type: Some("JSONPatch"), ..WebhookAnnotation::new(hook) }.text()
        });
    }

    /// Applies the failure policy to a webhook's result.
    fn handle_result(
        &self,
        hook: &AdmissionWebhook,
        (round, index): (u8, usize),
        reply: Result<WebhookResponse, WebhookFailure>,
        warnings: &mut Vec<String>,
    ) -> Result<WebhookResponse, Status> {
        let name = &hook.name;
        let mut response = match reply {
            Ok(response) => response,
            Err(WebhookFailure::Fatal(status)) => return Err(status),
            // The request has timed out, so do not call the remaining webhooks.
            Err(_) if self.time_left().is_some_and(|left| left.is_zero()) => {
                return Err(Query::timeout_error());
            }
            Err(WebhookFailure::Call { why, .. }) if hook.fails_open => {
                tracing::warn!(
                    webhook = name,
                    why,
                    "admission webhook call failed; ignoring it because its failurePolicy is Ignore"
                );
                let what = if hook.kind == "mutating" { "mutation" } else { hook.kind };
                let key = format!("failed-open.{what}.webhook.admission.k8s.io/round_{round}_index_{index}");
                self.annotate(key, || name.clone());
                return Ok(WebhookResponse::default());
            }
            Err(WebhookFailure::Call { why, absent }) => {
                let hint = if absent { hook.deadlock_hint() } else { String::new() };
                return Err(Status::internal(format!("failed calling webhook {}: {why}{hint}", quote(name))));
            }
        };
        warnings.append(&mut response.warnings);
        for (key, value) in std::mem::take(&mut response.annotations) {
            self.annotate(format!("{name}/{key}"), || value);
        }
        match response.denial.take() {
            Some(status) => Err(status),
            None => Ok(response),
        }
    }

    /// Applies a patch to the version that the webhook received. Returns true if the object changed.
    async fn patch(
        &self,
        hook: &AdmissionWebhook,
        versioned: &VersionedRequest,
        patch: &[u8],
        object: &mut Value,
        warnings: &mut Vec<String>,
    ) -> Result<bool, Status> {
        let blame = |error: &dyn std::fmt::Display| {
            Status::internal(format!("cannot apply the patch of admission webhook {}: {error}", quote(&hook.name)))
        };
        let operations = parse_json_patch(patch).map_err(|error| blame(&error))?;
        let Some(shown) = versioned.object.as_ref().filter(|_| !operations.is_empty()) else { return Ok(false) };
        let mut patched = shown.clone();
        json_patch(&mut patched, operations).map_err(|error| blame(&error))?;
        if patched == *shown {
            return Ok(false);
        }
        self.check_identity(shown, &patched).map_err(|what| blame(&format!("it changes {what}")))?;
        request::restore_managed_fields(shown, &mut patched, warnings);
        self.apply_mutated(&versioned.row, patched, object).await?;
        Ok(true)
    }
}
