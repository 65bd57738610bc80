//! A service that says whom a bearer token stands for: TokenReviews go out and come back. Asked only for tokens that nobody
//! else knows, and never let to block: what it does not answer is a token that is not known. Tokens that were good before wait for
//! no others ([`places`](super::places)).

use std::{net::IpAddr, sync::Arc, time::Duration};

use k8s_openapi::api::authentication::v1::{TokenReviewStatus, UserInfo};
use serde_json::json;

use super::{User, places::Places, user::INTERNAL};
use crate::{
    access::sign_in::{ReviewVersion, TokenWebhook},
    plain::outbound::{
        Bounds, Webhook,
        kubeconfig::KubeconfigError,
        reviews::{Answers, Question, Reviewer},
    },
};

/// As long as upstream waits.
const BOUNDS: Bounds = Bounds { time: Duration::from_secs(30), size: 256 << 10 };
const MOST_ANSWERS: usize = 4096;
/// For so long a token that was good goes before unknown ones.
const REGULAR: Duration = Duration::from_secs(24 * 3600);

/// The user, and the audiences of those asked for that the token is good for; none: nobody.
type Known = Option<(Arc<User>, Vec<String>)>;

/// See the module's documentation.
pub(super) struct TokenReviewer {
    reviewer: Reviewer,
    version: ReviewVersion,
    cache_ttl: Duration,
    answers: Remembered,
    /// Tokens that were good when they were last asked for.
    regulars: Answers<()>,
    places: Places,
}

/// What the service has said. Refusals have their own place: there are as many as somebody makes tokens up, and they
/// must not push users out, who would all have to be asked for again.
struct Remembered {
    users: Answers<(Arc<User>, Vec<String>)>,
    refusals: Answers<()>,
}

impl Remembered {
    fn new() -> Remembered {
        Remembered { users: Answers::new(MOST_ANSWERS), refusals: Answers::new(MOST_ANSWERS) }
    }

    /// `None` when it has to be asked.
    fn get(&self, question: Question) -> Option<Known> {
        let user = self.users.get(question).map(Some);
        user.or_else(|| self.refusals.get(question).map(|()| None))
    }

    fn keep(&self, question: Question, known: &Known, time: Duration) {
        match known {
            Some(user) => self.users.keep(question, user.clone(), time),
            None => self.refusals.keep(question, (), time),
        }
    }
}

impl TokenReviewer {
    pub(super) fn new(settings: &TokenWebhook) -> Result<TokenReviewer, KubeconfigError> {
        let reviewer = Reviewer::new("TokenReview", Webhook::read(&settings.file)?, BOUNDS);
        Ok(TokenReviewer {
            reviewer,
            version: settings.version,
            cache_ttl: settings.cache_ttl,
            answers: Remembered::new(),
            regulars: Answers::new(MOST_ANSWERS),
            places: Places::new(),
        })
    }

    /// Whom the token stands for. `wanted`: audiences of which it must be good for one; `own`: those of this server, for which
    /// a token is good whose audiences the service does not tell. `from`: where it came from.
    pub(super) async fn user(&self, token: &str, wanted: &[String], own: &[String], from: Option<IpAddr>) -> Known {
        let question = question(token, wanted);
        if let Some(known) = self.answers.get(question) {
            return known;
        }
        let is_regular = self.regulars.get(question).is_some();
        let _place = match is_regular {
            true => None,
            false => Some(tokio::time::timeout(BOUNDS.time, self.places.enter(from)).await.ok()?),
        };
        // Perhaps somebody came with the same one meanwhile.
        if let Some(known) = self.answers.get(question) {
            return known;
        }
        let review = json!({
            "apiVersion": format!("authentication.k8s.io/{}", self.version.name()),
            "kind": "TokenReview",
            "metadata": {"creationTimestamp": null},
            "spec": {"token": token, "audiences": wanted},
            "status": {"user": {}},
        });
        // The failure has been logged. It says nothing of the token, and is not remembered.
        let status = self.reviewer.ask(&review).await.ok()?;
        let known = known(status, wanted, own);
        self.answers.keep(question, &known, self.cache_ttl);
        match known {
            Some(_) => self.regulars.keep(question, (), REGULAR),
            None if is_regular => self.regulars.keep(question, (), Duration::from_nanos(1)),
            None => {}
        }
        known
    }
}

/// As JSON, in which no token runs on into the audiences.
fn question(token: &str, wanted: &[String]) -> Question {
    Question::of(json!([token, wanted]).to_string().as_bytes())
}

fn known(status: TokenReviewStatus, wanted: &[String], own: &[String]) -> Known {
    if status.authenticated != Some(true) {
        return None;
    }
    let told = status.audiences.filter(|told| !told.is_empty());
    let told = told.as_deref().unwrap_or(own);
    let good: Vec<String> = wanted.iter().filter(|audience| told.contains(audience)).cloned().collect();
    let UserInfo { username, uid, groups, extra } = status.user?;
    let (name, groups) = (username?, groups.unwrap_or_default());
    let internal = name.starts_with(INTERNAL) || groups.iter().any(|group| group.starts_with(INTERNAL));
    if name.is_empty() || good.is_empty() || internal {
        return None;
    }
    let mut user = User::new(name, groups);
    user.uid = uid.unwrap_or_default();
    user.extra = extra.unwrap_or_default();
    Some((Arc::new(user), good))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn read(status: Value) -> Known {
        let strings = |all: &[&str]| all.iter().map(|one| (*one).to_owned()).collect::<Vec<_>>();
        known(serde_json::from_value(status).unwrap(), &strings(&["api", "vault"]), &strings(&["api"]))
    }

    #[test]
    fn made_up_tokens_push_no_user_out() {
        let (answers, hour) = (Remembered::new(), Duration::from_secs(3600));
        let [jane, stranger] = [b"jane", b"none"].map(|token| Question::of(token));
        let known = Some((Arc::new(User::new("jane", ["dev"])), vec!["api".to_owned()]));
        answers.keep(jane, &known, hour);
        for number in 0..=MOST_ANSWERS {
            answers.keep(Question::of(&number.to_be_bytes()), &None, hour);
        }
        answers.keep(stranger, &None, hour);
        assert_eq!((answers.get(jane), answers.get(stranger)), (Some(known), Some(None)));
    }

    #[test]
    fn a_token_with_line_breaks_is_not_taken_for_another_one() {
        let audiences = ["api".to_owned(), "vault".to_owned()];
        assert!(question("jane", &audiences) != question("jane\napi", &audiences[1..]));
    }

    #[test]
    fn only_a_clear_yes_lets_somebody_in() {
        let (user, good) =
            read(json!({"authenticated": true, "user": {"username": "jane", "groups": ["dev"]}})).unwrap();
        assert_eq!((user.name.as_str(), good), ("jane", vec!["api".to_owned()]));
        assert!(user.in_group("dev") && user.in_group("system:authenticated"));
        for status in [
            json!({}),
            json!({"authenticated": false, "user": {"username": "jane"}}),
            json!({"authenticated": true}),
            json!({"authenticated": true, "user": {"username": ""}}),
            json!({"authenticated": true, "user": {"username": "jane", "groups": ["system:rk:servers"]}}),
            json!({"authenticated": true, "user": {"username": "jane"}, "audiences": ["other"]}),
        ] {
            assert_eq!(read(status.clone()), None, "{status}");
        }
    }
}
