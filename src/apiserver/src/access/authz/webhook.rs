//! A service that says whether somebody may do something: SubjectAccessReviews go out and come back.

use std::time::Duration;

use k8s_openapi::api::authorization::v1::SubjectAccessReviewStatus;
use serde_json::{Value, json};

use super::{Attributes, Decision, conditions::Conditions};
use crate::{
    access::sign_in::ReviewVersion,
    plain::outbound::reviews::{Answers, Question, Reviewer},
};

const MOST_ANSWERS: usize = 8192;

/// See the module's documentation.
pub(crate) struct AccessReviewer {
    reviewer: Reviewer,
    version: ReviewVersion,
    /// How long an answer that allows is kept, and any other one.
    ttls: [Duration; 2],
    /// Whether no answer is a no.
    denies: bool,
    conditions: Conditions,
    answers: Answers<Decision>,
}

impl AccessReviewer {
    pub(super) fn new(
        reviewer: Reviewer,
        version: ReviewVersion,
        ttls: [Duration; 2],
        denies: bool,
        conditions: Conditions,
    ) -> AccessReviewer {
        AccessReviewer { reviewer, version, ttls, denies, conditions, answers: Answers::new(MOST_ANSWERS) }
    }

    pub(super) async fn authorize(&self, wanted: &Attributes<'_>) -> Decision {
        if !self.conditions.is_empty() {
            match self.conditions.hold(&review(wanted, ReviewVersion::V1)["spec"]) {
                Ok(true) => {}
                Err(why) if self.denies => return Decision::Deny(why),
                Ok(false) | Err(_) => return Decision::NoOpinion(String::new()),
            }
        }
        let review = review(wanted, self.version);
        let question = Question::of(review.to_string().as_bytes());
        if let Some(decision) = self.answers.get(question) {
            return decision;
        }
        // A failure has been logged, and is not remembered.
        let decision = match self.reviewer.ask(&review).await {
            Ok(status) => decision(status),
            Err(_) if self.denies => return Decision::Deny("the authorization webhook did not answer".into()),
            Err(_) => return Decision::NoOpinion(String::new()),
        };
        let [allowed, other] = self.ttls;
        let ttl = if matches!(decision, Decision::Allow(_)) { allowed } else { other };
        self.answers.keep(question, decision.clone(), ttl);
        decision
    }
}

fn review(wanted: &Attributes<'_>, version: ReviewVersion) -> Value {
    let groups = if version == ReviewVersion::V1 { "groups" } else { "group" };
    let mut spec = json!({ "user": wanted.user.name, groups: wanted.user.groups });
    if !wanted.user.uid.is_empty() {
        spec["uid"] = wanted.user.uid.as_str().into();
    }
    if !wanted.user.extra.is_empty() {
        spec["extra"] = json!(wanted.user.extra);
    }
    let fields = if wanted.is_resource() {
        let named = [
            ("namespace", wanted.namespace),
            ("verb", wanted.verb),
            ("group", wanted.group),
            ("version", wanted.version),
            ("resource", wanted.resource),
            ("subresource", wanted.subresource),
            ("name", wanted.name),
        ];
        ("resourceAttributes", named.into_iter().filter(|(_, value)| !value.is_empty()).collect::<Vec<_>>())
    } else {
        ("nonResourceAttributes", vec![("path", wanted.path), ("verb", wanted.verb)])
    };
    spec[fields.0] = fields.1.into_iter().map(|(name, value)| (name.to_owned(), Value::from(value))).collect();
    if let Some(selectors) = wanted.selectors {
        selectors.write(&mut spec[fields.0]);
    }
    json!({
        "apiVersion": format!("authorization.k8s.io/{}", version.name()),
        "kind": "SubjectAccessReview",
        "metadata": {"creationTimestamp": null},
        "spec": spec,
        "status": {"allowed": false},
    })
}

fn decision(status: SubjectAccessReviewStatus) -> Decision {
    let reason = status.reason.unwrap_or_default();
    match (status.denied == Some(true), status.allowed) {
        // Both at once is a no, as upstream has it.
        (true, _) => Decision::Deny(reason),
        (false, true) => Decision::Allow(reason),
        (false, false) => Decision::NoOpinion(reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        access::{authn::User, authz::selectors::Selectors},
        plain::query::Query,
    };

    #[test]
    fn a_review_says_all_that_is_asked() {
        let user = User::new("jane", ["dev"]);
        let wanted = Attributes { verb: "get", version: "v1", resource: "pods", name: "a", ..Attributes::of(&user) };
        let sent = review(&wanted, ReviewVersion::V1);
        assert_eq!(sent["apiVersion"], "authorization.k8s.io/v1");
        let resource = json!({"verb": "get", "version": "v1", "resource": "pods", "name": "a"});
        let spec = json!({"user": "jane", "groups": ["dev", "system:authenticated"], "resourceAttributes": resource});
        assert_eq!(sent["spec"], spec);
        let sent = review(&Attributes { verb: "get", path: "/x", ..Attributes::of(&user) }, ReviewVersion::V1Beta1);
        assert_eq!(sent["spec"]["group"], json!(["dev", "system:authenticated"]));
        assert_eq!(sent["spec"]["nonResourceAttributes"], json!({"path": "/x", "verb": "get"}));
    }

    #[test]
    fn a_webhook_is_told_what_a_list_is_narrowed_to() {
        let (user, selectors) =
            (User::new("jane", ["dev"]), Selectors::of_query(&Query::parse(Some("labelSelector=a"))));
        let wanted = Attributes { verb: "list", resource: "pods", ..Attributes::of(&user) };
        let sent = |selectors| review(&Attributes { selectors, ..wanted }, ReviewVersion::V1)["spec"].take();
        let narrowed = sent(Some(&selectors));
        let expected = json!({"requirements": [{"key": "a", "operator": "Exists"}]});
        assert_eq!(narrowed["resourceAttributes"]["labelSelector"], expected);
        assert_ne!(narrowed, sent(None), "an answer for a part is none for the whole");
    }

    #[test]
    fn no_beats_yes_and_silence_is_no_opinion() {
        let read = |status: Value| decision(serde_json::from_value(status).unwrap());
        assert_eq!(read(json!({"allowed": true, "reason": "r"})), Decision::Allow("r".into()));
        assert_eq!(read(json!({"allowed": true, "denied": true})), Decision::Deny(String::new()));
        assert_eq!(read(json!({})), Decision::NoOpinion(String::new()));
    }
}
