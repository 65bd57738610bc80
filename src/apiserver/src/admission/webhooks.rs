//! Admission webhooks: services of others that change or refuse what is written, as MutatingWebhookConfigurations and
//! ValidatingWebhookConfigurations say. Those that change are asked one after the other, and once more when a later one has
//! changed the object behind them; those that only look, all at the same time.
//!
//! [`hook`] keeps the configured ones ready, [`question`] asks them, [`review`] is the documents, [`parts`] the requests on what is
//! no stored object. Nobody is asked about what configures admission, nor about what this server writes by itself: a cluster can
//! always start, and a webhook that fails be removed.

mod hook;
mod parts;
mod question;
mod review;

use futures::future::join_all;
use objects::{
    patch::{json_patch, parse_json_patch},
    status::{Status, quote},
    strategy::Draft,
};
use serde::Serialize;
use serde_json::Value;

pub(crate) use self::parts::{Asker, connect, connection, posted};
use self::{
    hook::{Hook, Hooks, Registered},
    question::ask,
    review::Verdict,
};
use super::{
    Review, policies,
    request::{self, Request, Shown},
    rounds::Rounds,
};
use crate::{admission::Api, plain::query::Query};

/// The webhooks of a server.
pub(crate) struct Webhooks {
    mutating: Registered,
    validating: Registered,
}

impl Default for Webhooks {
    fn default() -> Webhooks {
        Webhooks {
            mutating: Registered::new("mutating", "admissionregistration.k8s.io/mutatingwebhookconfigurations"),
            validating: Registered::new("validating", "admissionregistration.k8s.io/validatingwebhookconfigurations"),
        }
    }
}

impl Webhooks {
    /// Whether nobody is to be asked about anything, as on most clusters.
    fn are_none(&self, api: &Api) -> Result<bool, Status> {
        Ok(self.mutating.hooks(api)?.is_empty() && self.validating.hooks(api)?.is_empty())
    }
}

/// Lets the mutating webhooks change an object. True when one did.
pub(super) async fn mutate(review: &mut Review<'_>, draft: &mut Draft, rounds: &mut Rounds) -> Result<bool, Status> {
    let hooks = review.api.webhooks.mutating.hooks(review.api)?;
    if hooks.is_empty() {
        return Ok(false);
    }
    let request = Request::of_review(review);
    let mut warnings = Vec::new();
    let changed = Box::pin(request.mutate(&hooks, Some(draft.tree()?), rounds, &mut warnings)).await;
    review.warnings.append(&mut warnings);
    if changed? {
        draft.forget_type();
        return Ok(true);
    }
    Ok(false)
}

/// Asks the validating webhooks.
pub(super) async fn validate(review: &mut Review<'_>, object: &Value) -> Result<(), Status> {
    let hooks = review.api.webhooks.validating.hooks(review.api)?;
    if hooks.is_empty() {
        return Ok(());
    }
    let request = Request::of_review(review);
    let mut warnings = Vec::new();
    let done = Box::pin(request.validate(&hooks, Some(object), &mut warnings)).await;
    review.warnings.append(&mut warnings);
    done
}

/// Asks all of them, and policies, about the removal of an object, of which there is nothing to change.
pub(super) async fn remove(review: &mut Review<'_>) -> Result<(), Status> {
    if review.api.webhooks.are_none(review.api)? && policies::are_none(review.api)? {
        return Ok(());
    }
    let request = Request::of_review(review);
    let mut warnings = Vec::new();
    let done = Box::pin(request.settle(None, &mut warnings)).await;
    review.warnings.append(&mut warnings);
    done
}

/// Why a webhook has not decided.
enum Failure {
    /// It was not reached, or answered nonsense: its failure policy says what that means.
    Call { why: String, absent: bool },
    /// The request is at fault, whatever the policy.
    Fatal(Status),
}

/// What the audit log is told of a webhook, in upstream's order: whoever reads it compares texts.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Told<'h> {
    configuration: &'h str,
    webhook: &'h str,
    #[serde(skip_serializing_if = "Option::is_none")]
    mutated: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch_type: Option<&'static str>,
}

impl Told<'_> {
    fn of(hook: &Hook) -> Told<'_> {
        Told { configuration: &hook.configuration, webhook: &hook.name, mutated: None, patch: None, patch_type: None }
    }

    fn text(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

impl Request<'_> {
    /// Policies and webhooks of both kinds, for what is asked about once.
    async fn settle(&self, mut object: Option<&mut Value>, warnings: &mut Vec<String>) -> Result<(), Status> {
        let hooks = self.api.webhooks.mutating.hooks(self.api)?;
        let (mut policies, mut rounds) = (Rounds::default(), Rounds::default());
        for _ in 0..2 {
            let by_policies = match object.as_deref_mut() {
                Some(object) => policies::change(self, object, &mut policies).await?,
                None => false,
            };
            if !self.mutate(&hooks, object.as_deref_mut(), &mut rounds, warnings).await? && !by_policies {
                break;
            }
        }
        policies::judge(self, object.as_deref(), warnings).await?;
        let hooks = self.api.webhooks.validating.hooks(self.api)?;
        self.validate(&hooks, object.as_deref(), warnings).await
    }

    async fn mutate(
        &self,
        hooks: &Hooks,
        mut object: Option<&mut Value>,
        rounds: &mut Rounds,
        warnings: &mut Vec<String>,
    ) -> Result<bool, Status> {
        if hooks.is_empty() || !self.is_heard() || !rounds.begin(object.as_deref()) {
            return Ok(false);
        }
        let mut changed = false;
        for (index, hook) in hooks.iter().enumerate() {
            let key = format!("{}/{}", hook.configuration, hook.name);
            if !rounds.is_due(&key) {
                continue;
            }
            let Some(question) = self.question(hook, object.as_deref()).await? else { continue };
            let answer = ask(hook, self.letter(hook, &question), true).await;
            let verdict = self.judge(hook, (rounds.number(), index), answer, warnings)?;
            if let Some(patch) = &verdict.patch {
                self.tell(hook, (rounds.number(), index), patch);
            }
            let patched = match (verdict.patch, object.as_deref_mut()) {
                (None, _) => false,
                (Some(patch), Some(object)) => self.patch(hook, &question, &patch, object, warnings).await?,
                (Some(_), None) => {
                    let name = quote(&hook.name);
                    return Err(Status::internal(format!(
                        "admission webhook {name} attempted to modify the object, which is not supported for this operation"
                    )));
                }
            };
            changed |= patched;
            rounds.asked(key, patched, hook.again);
            let key = format!("mutation.webhook.admission.k8s.io/round_{}_index_{index}", rounds.number());
            self.note(key, || Told { mutated: Some(patched), ..Told::of(hook) }.text());
        }
        rounds.end(object.as_deref());
        Ok(changed)
    }

    async fn validate(&self, hooks: &Hooks, object: Option<&Value>, warnings: &mut Vec<String>) -> Result<(), Status> {
        let (mut asked, mut asking) = (Vec::new(), Vec::new());
        for hook in hooks.iter().filter(|_| self.is_heard()) {
            if let Some(question) = self.question(hook, object).await? {
                asked.push(hook);
                asking.push(ask(hook, self.letter(hook, &question), false));
            }
        }
        let answers = join_all(asking).await;
        let mut done = Ok(());
        for (index, (hook, answer)) in asked.into_iter().zip(answers).enumerate() {
            let judged = self.judge(hook, (0, index), answer, warnings).map(drop);
            // The first refusal is told, and the warnings of all.
            done = done.and(judged);
        }
        done
    }

    /// Notes what a webhook wants changed.
    fn tell(&self, hook: &Hook, (round, index): (u8, usize), patch: &[u8]) {
        let Some(trail) = self.trail else { return };
        let key = format!("patch.webhook.admission.k8s.io/round_{round}_index_{index}");
        trail.annotate_content(key, patch.len(), || {
            let patch = serde_json::from_slice(patch).ok();
            Told { patch, patch_type: Some("JSONPatch"), ..Told::of(hook) }.text()
        });
    }

    /// What an answer, or its absence, means for the request.
    fn judge(
        &self,
        hook: &Hook,
        (round, index): (u8, usize),
        answer: Result<Verdict, Failure>,
        warnings: &mut Vec<String>,
    ) -> Result<Verdict, Status> {
        let name = &hook.name;
        let mut verdict = match answer {
            Ok(verdict) => verdict,
            Err(Failure::Fatal(status)) => return Err(status),
            // Nobody waits for what the others would say.
            Err(_) if self.time_left().is_some_and(|left| left.is_zero()) => {
                return Err(Query::late());
            }
            Err(Failure::Call { why, .. }) if hook.fails_open => {
                tracing::warn!(webhook = name, why, "a webhook fails, and requests pass without it");
                let what = if hook.kind == "mutating" { "mutation" } else { hook.kind };
                let key = format!("failed-open.{what}.webhook.admission.k8s.io/round_{round}_index_{index}");
                self.note(key, || name.clone());
                return Ok(Verdict::default());
            }
            Err(Failure::Call { why, absent }) => {
                let way_out = if absent { hook.way_out() } else { String::new() };
                return Err(Status::internal(format!("failed calling webhook {}: {why}{way_out}", quote(name))));
            }
        };
        warnings.append(&mut verdict.warnings);
        for (key, value) in std::mem::take(&mut verdict.annotations) {
            self.note(format!("{name}/{key}"), || value);
        }
        match verdict.refusal.take() {
            Some(status) => Err(status),
            None => Ok(verdict),
        }
    }

    /// Applies a patch to the form that the webhook was shown. True when the object is another one now.
    async fn patch(
        &self,
        hook: &Hook,
        question: &Shown,
        patch: &[u8],
        object: &mut Value,
        warnings: &mut Vec<String>,
    ) -> Result<bool, Status> {
        let blame = |error: &dyn std::fmt::Display| {
            Status::internal(format!("the patch of admission webhook {} cannot be applied: {error}", quote(&hook.name)))
        };
        let operations = parse_json_patch(patch).map_err(|error| blame(&error))?;
        let Some(shown) = question.object.as_ref().filter(|_| !operations.is_empty()) else { return Ok(false) };
        let mut patched = shown.clone();
        json_patch(&mut patched, operations).map_err(|error| blame(&error))?;
        if patched == *shown {
            return Ok(false);
        }
        self.check_identity(shown, &patched).map_err(|what| blame(&format!("it changes {what}")))?;
        request::keep_managers(shown, &mut patched, warnings);
        self.take_back(&question.row, patched, object).await?;
        Ok(true)
    }
}
