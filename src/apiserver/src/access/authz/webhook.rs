//! Webhook authorization with SubjectAccessReviews.

use std::time::Duration;

use k8s_openapi::api::authorization::v1::SubjectAccessReviewStatus;
use serde_json::{Value, json};

use super::{Attributes, Decision, match_conditions::AuthzMatchConditions};
use crate::{
    access::external_auth::ReviewVersion,
    support::outbound::reviews::{CacheKey, ReviewClient, TtlCache},
};

const MAX_CACHED_DECISIONS: usize = 8192;

/// An authorization webhook and its decision cache.
pub(crate) struct AccessReviewer {
    reviewer: ReviewClient,
    version: ReviewVersion,
    /// The cache TTLs for allowed and for all other decisions.
    ttls: [Duration; 2],
    /// Whether a failed call denies the request.
    deny_on_failure: bool,
    conditions: AuthzMatchConditions,
    cache: TtlCache<Decision>,
}

impl AccessReviewer {
    pub(super) fn new(
        reviewer: ReviewClient,
        version: ReviewVersion,
        ttls: [Duration; 2],
        deny_on_failure: bool,
        conditions: AuthzMatchConditions,
    ) -> AccessReviewer {
        AccessReviewer {
            reviewer,
            version,
            ttls,
            deny_on_failure,
            conditions,
            cache: TtlCache::new(MAX_CACHED_DECISIONS),
        }
    }

    pub(super) async fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        if !self.conditions.is_empty() {
            match self.conditions.matches(&review(attributes, ReviewVersion::V1)["spec"]) {
                Ok(true) => {}
                Err(why) if self.deny_on_failure => return Decision::Deny(why),
                Ok(false) | Err(_) => return Decision::NoOpinion(String::new()),
            }
        }
        let review = review(attributes, self.version);
        let question = CacheKey::hash_of(review.to_string().as_bytes());
        if let Some(decision) = self.cache.get(question) {
            return decision;
        }
        // A failure is already logged, and is not cached.
        let decision = match self.reviewer.review(&review).await {
            Ok(status) => decision(status),
            Err(_) if self.deny_on_failure => {
                return Decision::Deny("the authorization webhook did not respond".into());
            }
            Err(_) => return Decision::NoOpinion(String::new()),
        };
        let [allowed, other] = self.ttls;
        let ttl = if matches!(decision, Decision::Allow(_)) { allowed } else { other };
        self.cache.insert(question, decision.clone(), ttl);
        decision
    }
}

fn review(attributes: &Attributes<'_>, version: ReviewVersion) -> Value {
    let groups = if version == ReviewVersion::V1 { "groups" } else { "group" };
    let mut spec = json!({ "user": attributes.user.name, groups: attributes.user.groups });
    if !attributes.user.uid.is_empty() {
        spec["uid"] = attributes.user.uid.as_str().into();
    }
    if !attributes.user.extra.is_empty() {
        spec["extra"] = json!(attributes.user.extra);
    }
    let fields = if attributes.is_resource() {
        let named = [
            ("namespace", attributes.namespace),
            ("verb", attributes.verb),
            ("group", attributes.group),
            ("version", attributes.version),
            ("resource", attributes.resource),
            ("subresource", attributes.subresource),
            ("name", attributes.name),
        ];
        ("resourceAttributes", named.into_iter().filter(|(_, value)| !value.is_empty()).collect::<Vec<_>>())
    } else {
        ("nonResourceAttributes", vec![("path", attributes.path.unwrap_or_default()), ("verb", attributes.verb)])
    };
    spec[fields.0] = fields.1.into_iter().map(|(name, value)| (name.to_owned(), Value::from(value))).collect();
    if let Some(selectors) = attributes.selectors {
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
        // As upstream, `denied` wins if both are set.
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
        support::query::Query,
    };

    #[test]
    fn review_contains_all_request_attributes() {
        let user = User::new("jane", ["dev"]);
        let attributes =
            Attributes { verb: "get", version: "v1", resource: "pods", name: "a", ..Attributes::for_user(&user) };
        let sent = review(&attributes, ReviewVersion::V1);
        assert_eq!(sent["apiVersion"], "authorization.k8s.io/v1");
        let resource = json!({"verb": "get", "version": "v1", "resource": "pods", "name": "a"});
        let spec = json!({"user": "jane", "groups": ["dev", "system:authenticated"], "resourceAttributes": resource});
        assert_eq!(sent["spec"], spec);
        let sent = review(
            &Attributes { verb: "get", path: Some("/x"), ..Attributes::for_user(&user) },
            ReviewVersion::V1Beta1,
        );
        assert_eq!(sent["spec"]["group"], json!(["dev", "system:authenticated"]));
        assert_eq!(sent["spec"]["nonResourceAttributes"], json!({"path": "/x", "verb": "get"}));
    }

    #[test]
    fn review_contains_list_selectors() {
        let (user, selectors) =
            (User::new("jane", ["dev"]), Selectors::from_query(&Query::parse(Some("labelSelector=a"))));
        let attributes = Attributes { verb: "list", resource: "pods", ..Attributes::for_user(&user) };
        let sent = |selectors| review(&Attributes { selectors, ..attributes }, ReviewVersion::V1)["spec"].take();
        let narrowed = sent(Some(&selectors));
        let expected = json!({"requirements": [{"key": "a", "operator": "Exists"}]});
        assert_eq!(narrowed["resourceAttributes"]["labelSelector"], expected);
        assert_ne!(narrowed, sent(None), "an answer for a part is none for the whole");
    }

    #[test]
    fn denied_overrides_allowed_and_neither_is_no_opinion() {
        let read = |status: Value| decision(serde_json::from_value(status).unwrap());
        assert_eq!(read(json!({"allowed": true, "reason": "r"})), Decision::Allow("r".into()));
        assert_eq!(read(json!({"allowed": true, "denied": true})), Decision::Deny(String::new()));
        assert_eq!(read(json!({})), Decision::NoOpinion(String::new()));
    }
}
