//! Webhook token authentication with TokenReviews. The webhook is called only for tokens that no other authenticator
//! accepts, and if it does not respond the token is rejected. Tokens that were valid before skip the
//! [`token_review_limit`](super::token_review_limit).

use std::{net::IpAddr, sync::Arc, time::Duration};

use k8s_openapi::api::authentication::v1::{TokenReviewStatus, UserInfo};
use serde_json::json;

use super::{User, token_review_limit::TokenReviewLimiter, user::INTERNAL};
use crate::{
    access::external_auth::{ReviewVersion, TokenWebhook},
    support::outbound::{
        CallLimits, KubeconfigWebhook,
        kubeconfig::KubeconfigError,
        reviews::{CacheKey, ReviewClient, TtlCache},
    },
};

/// The timeout is the same as upstream's.
const CALL_LIMITS: CallLimits = CallLimits { timeout: Duration::from_secs(30), max_response_bytes: 256 << 10 };
const MAX_CACHE_ENTRIES: usize = 4096;
/// How long a token that was valid has priority over unknown tokens.
const PRIORITY_TTL: Duration = Duration::from_secs(24 * 3600);

/// The user and the requested audiences for which the token is valid; `None` if it was rejected.
type ReviewResult = Option<(Arc<User>, Vec<String>)>;

/// Authenticates tokens through the webhook and caches the results.
pub(super) struct TokenReviewer {
    reviewer: ReviewClient,
    version: ReviewVersion,
    cache_ttl: Duration,
    cache: ReviewCache,
    /// Tokens that were valid at their last review.
    previously_valid: TtlCache<()>,
    limiter: TokenReviewLimiter,
}

/// Cached review results. Rejections have a separate cache, so that forged tokens cannot evict valid users.
struct ReviewCache {
    users: TtlCache<(Arc<User>, Vec<String>)>,
    rejections: TtlCache<()>,
}

impl ReviewCache {
    fn new() -> ReviewCache {
        ReviewCache { users: TtlCache::new(MAX_CACHE_ENTRIES), rejections: TtlCache::new(MAX_CACHE_ENTRIES) }
    }

    /// `None` on a cache miss.
    fn get(&self, key: CacheKey) -> Option<ReviewResult> {
        let user = self.users.get(key).map(Some);
        user.or_else(|| self.rejections.get(key).map(|()| None))
    }

    fn insert(&self, key: CacheKey, result: &ReviewResult, time: Duration) {
        match result {
            Some(user) => self.users.insert(key, user.clone(), time),
            None => self.rejections.insert(key, (), time),
        }
    }
}

impl TokenReviewer {
    pub(super) fn new(settings: &TokenWebhook) -> Result<TokenReviewer, KubeconfigError> {
        let reviewer = ReviewClient::new("TokenReview", KubeconfigWebhook::read(&settings.file)?, CALL_LIMITS);
        Ok(TokenReviewer {
            reviewer,
            version: settings.version,
            cache_ttl: settings.cache_ttl,
            cache: ReviewCache::new(),
            previously_valid: TtlCache::new(MAX_CACHE_ENTRIES),
            limiter: TokenReviewLimiter::new(),
        })
    }

    /// Authenticates a token. It must be valid for one of the `requested` audiences. If the webhook returns no
    /// audiences, the server's `own` are assumed. `from` is the client address.
    pub(super) async fn authenticate(
        &self,
        token: &str,
        requested: &[String],
        own: &[String],
        from: Option<IpAddr>,
    ) -> ReviewResult {
        let key = cache_key(token, requested);
        if let Some(result) = self.cache.get(key) {
            return result;
        }
        let was_valid = self.previously_valid.get(key).is_some();
        let _permit = match was_valid {
            true => None,
            false => Some(tokio::time::timeout(CALL_LIMITS.timeout, self.limiter.acquire(from)).await.ok()?),
        };
        // Another request may have reviewed the same token meanwhile.
        if let Some(result) = self.cache.get(key) {
            return result;
        }
        let review = json!({
            "apiVersion": format!("authentication.k8s.io/{}", self.version.name()),
            "kind": "TokenReview",
            "metadata": {"creationTimestamp": null},
            "spec": {"token": token, "audiences": requested},
            "status": {"user": {}},
        });
        // The failure is already logged. It says nothing about the token, so it is not cached.
        let status = self.reviewer.review(&review).await.ok()?;
        let result = result_from_status(status, requested, own);
        self.cache.insert(key, &result, self.cache_ttl);
        match result {
            Some(_) => self.previously_valid.insert(key, (), PRIORITY_TTL),
            None if was_valid => self.previously_valid.insert(key, (), Duration::from_nanos(1)),
            None => {}
        }
        result
    }
}

/// Encodes as JSON, so that the boundary between token and audiences is unambiguous.
fn cache_key(token: &str, requested: &[String]) -> CacheKey {
    CacheKey::hash_of(json!([token, requested]).to_string().as_bytes())
}

fn result_from_status(status: TokenReviewStatus, requested: &[String], own: &[String]) -> ReviewResult {
    if status.authenticated != Some(true) {
        return None;
    }
    let reported = status.audiences.filter(|reported| !reported.is_empty());
    let reported = reported.as_deref().unwrap_or(own);
    let good: Vec<String> = requested.iter().filter(|audience| reported.contains(audience)).cloned().collect();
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

    fn read(status: Value) -> ReviewResult {
        let strings = |all: &[&str]| all.iter().map(|one| (*one).to_owned()).collect::<Vec<_>>();
        result_from_status(serde_json::from_value(status).unwrap(), &strings(&["api", "vault"]), &strings(&["api"]))
    }

    #[test]
    fn forged_tokens_do_not_evict_valid_users() {
        let (answers, hour) = (ReviewCache::new(), Duration::from_secs(3600));
        let [jane, stranger] = [b"jane", b"none"].map(|token| CacheKey::hash_of(token));
        let result = Some((Arc::new(User::new("jane", ["dev"])), vec!["api".to_owned()]));
        answers.insert(jane, &result, hour);
        for number in 0..=MAX_CACHE_ENTRIES {
            answers.insert(CacheKey::hash_of(&number.to_be_bytes()), &None, hour);
        }
        answers.insert(stranger, &None, hour);
        assert_eq!((answers.get(jane), answers.get(stranger)), (Some(result), Some(None)));
    }

    #[test]
    fn cache_key_is_unambiguous_for_tokens_with_line_breaks() {
        let audiences = ["api".to_owned(), "vault".to_owned()];
        assert!(cache_key("jane", &audiences) != cache_key("jane\napi", &audiences[1..]));
    }

    #[test]
    fn accepts_only_explicit_authentication() {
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
