//! Asks webhooks.

use std::time::Duration;

use bytes::Bytes;
use objects::status::{Status, quote};
use serde_json::Value;

use super::{
    Failure,
    hook::Hook,
    review::{self, Verdict, Version},
};
use crate::{
    admission::{
        facts::{Facts, Rights},
        policies::params,
        request::{Request, Shown},
        rules::is_exempt,
    },
    plain::outbound::Bounds,
};

/// A patch of the largest body there is, in base64, and what is said around it.
const LARGEST_ANSWER: usize = 5 << 20;

/// A question as it goes out. Many wait for their answers at the same time, and a tree takes a hundred times of its text.
pub(super) struct Letter {
    version: Version,
    uid: String,
    text: Bytes,
    /// For the answer.
    time: Duration,
}

/// The webhook could not be asked, or has not answered as it should.
fn failed(why: String) -> Failure {
    Failure::Call { why, absent: false }
}

/// Asks a webhook.
pub(super) async fn ask(hook: &Hook, letter: Result<Letter, Failure>, mutating: bool) -> Result<Verdict, Failure> {
    let Letter { version, uid, text, time } = letter?;
    let callout = hook.callout.as_ref().map_err(|why| failed(format!("could not get REST client: {why}")))?;
    let answer = callout.send(text, Bounds { time, size: LARGEST_ANSWER }, true).await;
    let answer = answer.map_err(|unanswered| Failure::Call {
        why: format!("failed to call webhook: {}", unanswered.why),
        absent: unanswered.absent,
    })?;
    review::read(&hook.name, (version, &uid), mutating, &answer)
        .map_err(|why| failed(format!("received invalid webhook response: {why}")))
}

impl Request<'_> {
    /// Whether webhooks hear of the request at all.
    pub(super) fn is_heard(&self) -> bool {
        let kind = &self.place.resource.kind;
        !self.is_own() && !is_exempt(&kind.group, &kind.plural)
    }

    /// What the webhook is to be asked, if it is for this request.
    pub(super) async fn question(&self, hook: &Hook, object: Option<&Value>) -> Result<Option<Shown>, Status> {
        let Some(shown) = self.shown_to(&hook.interest, object).await? else { return Ok(None) };
        if hook.conditions.is_empty() {
            return Ok(Some(shown));
        }
        let request = serde_json::to_value(&shown.head).map_err(Status::internal)?;
        let rights = Rights(self.api, self.user);
        // Upstream lets them be written, and has none to show: what asks for its labels is refused there.
        let namespace = match hook.conditions.mention("namespaceObject") {
            true => params::namespace(self, object).await?,
            false => None,
        };
        let mut facts = Facts::new(&request, &shown, &rights);
        facts.namespace = namespace.as_ref();
        let refused = |why: String| Status::forbidden(self.place.resource.qualified(), &shown.head.name, &why);
        let holds = hook.conditions.hold(&facts).map_err(refused)?;
        Ok(Some(shown).filter(|_| holds))
    }

    /// Writes down what a webhook is asked.
    pub(super) fn letter(&self, hook: &Hook, shown: &Shown) -> Result<Letter, Failure> {
        if self.dry_run && !hook.takes_dry_runs {
            let why = format!("admission webhook {} does not support dry run", quote(&hook.name));
            return Err(Failure::Fatal(Status::bad_request(why)));
        }
        let version = hook.version.ok_or_else(|| {
            failed("could not create admission objects: webhook does not accept known AdmissionReview versions".into())
        })?;
        let uid = uuid::Uuid::new_v4().to_string();
        let document = review::Question::new(version, &uid, &shown.head, shown.object.as_ref(), shown.old.as_ref());
        let text = serde_json::to_vec(&document).map_err(|error| failed(error.to_string()))?;
        let time = self.time_left().map_or(hook.time, |left| left.min(hook.time));
        Ok(Letter { version, uid, text: text.into(), time })
    }
}
