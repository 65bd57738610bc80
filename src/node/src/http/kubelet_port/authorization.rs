//! Authentication and authorization on the kubelet port. Requests need the same permissions on node subresources as
//! with upstream's kubelet. The API server reviews tokens and permissions, and allowed requests are cached for a while.

use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, Instant};

use client::Api;
use http::header::{AUTHORIZATION, UPGRADE};
use http::{Method, Request, StatusCode};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, UserInfo};
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use kube::api::PostParams;
use parking_lot::Mutex;
use pki::Identity;
use sha2::{Digest, Sha256};

/// How long a decision is cached: upstream's TTL for tokens, which is shorter than its TTL for authorization.
const CACHE_TTL: Duration = Duration::from_secs(120);
const MAX_CACHE_ENTRIES: usize = 1024;

pub(super) struct KubeletAuthorizer {
    client: kube::Client,
    node: String,
    /// The expiry of each allowed combination of credential and permission.
    allowed: Mutex<HashMap<[u8; 32], Instant>>,
}

/// The messages are the kubelet's.
#[derive(Debug)]
pub(super) enum AccessDenied {
    Unauthorized,
    Forbidden(String),
    ReviewFailed(String),
}

impl AccessDenied {
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::Unauthorized => StatusCode::UNAUTHORIZED,
            Self::Forbidden(_) => StatusCode::FORBIDDEN,
            Self::ReviewFailed(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

impl fmt::Display for AccessDenied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unauthorized => f.write_str("Unauthorized"),
            Self::Forbidden(what) => write!(f, "Forbidden ({what})"),
            Self::ReviewFailed(what) => write!(f, "Authorization error ({what})"),
        }
    }
}

/// The token of a request and the permission that it needs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RequestAttributes {
    verb: &'static str,
    /// The node subresources. Permission on any one of them is enough.
    subresources: &'static [&'static str],
    token: Option<String>,
}

impl RequestAttributes {
    pub(super) fn from_request<B>(request: &Request<B>) -> RequestAttributes {
        let verb = match *request.method() {
            // A stream into a pod starts with GET, but read permission must not allow it.
            Method::GET if request.headers().contains_key(UPGRADE) => "create",
            Method::GET | Method::HEAD => "get",
            Method::POST => "create",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE => "delete",
            _ => "",
        };
        RequestAttributes {
            verb,
            subresources: subresources_for_path(request.uri().path()),
            token: bearer(request).map(str::to_owned),
        }
    }
}

fn subresources_for_path(path: &str) -> &'static [&'static str] {
    match path.strip_prefix('/').unwrap_or(path).split('/').next().unwrap_or_default() {
        "pods" | "runningpods" => &["pods", "proxy"],
        "healthz" => &["healthz", "proxy"],
        "configz" => &["configz", "proxy"],
        "stats" => &["stats"],
        "metrics" => &["metrics"],
        "logs" => &["log"],
        "checkpoint" => &["checkpoint"],
        "statusz" => &["statusz"],
        "flagz" => &["configz"],
        _ => &["proxy"],
    }
}

fn bearer<B>(request: &Request<B>) -> Option<&str> {
    let (scheme, token) = request.headers().get(AUTHORIZATION)?.to_str().ok()?.trim().split_once(' ')?;
    Some(token.trim()).filter(|token| scheme.eq_ignore_ascii_case("bearer") && !token.is_empty())
}

fn key(parts: &[&str]) -> [u8; 32] {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update(part.len().to_le_bytes());
        hash.update(part.as_bytes());
    }
    hash.finalize().into()
}

/// The cache key for the caller and the permission. `None` for an anonymous caller.
fn cache_key(client: Option<&Identity>, wanted: &RequestAttributes) -> Option<[u8; 32]> {
    let mut all = vec![wanted.verb];
    all.extend(wanted.subresources);
    match client {
        Some(Identity { user, groups }) => {
            all.extend(["certificate", user.as_str()]);
            all.extend(groups.iter().map(String::as_str));
        }
        None => all.extend(["token", wanted.token.as_deref()?]),
    }
    Some(key(&all))
}

impl KubeletAuthorizer {
    pub(super) fn new(client: kube::Client, node: &str) -> KubeletAuthorizer {
        KubeletAuthorizer { client, node: node.to_owned(), allowed: Mutex::default() }
    }

    /// `client` is the identity from the client certificate. Without one, the bearer token is used.
    pub(super) async fn admit(&self, client: Option<Identity>, wanted: RequestAttributes) -> Result<(), AccessDenied> {
        let credential = cache_key(client.as_ref(), &wanted).ok_or(AccessDenied::Unauthorized)?;
        if self.is_cached(&credential) {
            return Ok(());
        }
        let user = match client {
            Some(Identity { user, groups }) => {
                UserInfo { username: Some(user), groups: Some(groups), ..UserInfo::default() }
            }
            None => self.authenticate(wanted.token).await?,
        };
        self.authorize(&user, wanted.verb, wanted.subresources).await?;
        self.cache(credential);
        Ok(())
    }

    fn is_cached(&self, key: &[u8; 32]) -> bool {
        let allowed = self.allowed.lock();
        allowed.get(key).is_some_and(|until| *until > Instant::now())
    }

    fn cache(&self, key: [u8; 32]) {
        let mut allowed = self.allowed.lock();
        let now = Instant::now();
        if allowed.len() >= MAX_CACHE_ENTRIES {
            allowed.retain(|_, until| *until > now);
        }
        if allowed.len() < MAX_CACHE_ENTRIES {
            allowed.insert(key, now + CACHE_TTL);
        }
    }

    async fn authenticate(&self, token: Option<String>) -> Result<UserInfo, AccessDenied> {
        let token = token.ok_or(AccessDenied::Unauthorized)?;
        let spec = TokenReviewSpec { token, ..TokenReviewSpec::default() };
        let review = TokenReview { spec, ..TokenReview::default() };
        let reviews: Api<TokenReview> = Api::all(self.client.clone());
        let response = reviews.create(&PostParams::default(), &review).await.map_err(|error| {
            tracing::debug!(error = %client::format_error(&error), "TokenReview request failed");
            AccessDenied::Unauthorized
        })?;
        let status = response.status.filter(|status| status.authenticated == Some(true));
        status.and_then(|status| status.user).ok_or(AccessDenied::Unauthorized)
    }

    async fn authorize(&self, user: &UserInfo, verb: &str, parts: &[&str]) -> Result<(), AccessDenied> {
        let name = user.username.as_deref().unwrap_or_default();
        let what = || format!("user={name}, verb={verb}, resource=nodes, subresource(s)=[{}]", parts.join(" "));
        for part in parts {
            let attributes = ResourceAttributes {
                verb: Some(verb.to_owned()),
                version: Some("v1".to_owned()),
                resource: Some("nodes".to_owned()),
                subresource: Some((*part).to_owned()),
                name: Some(self.node.clone()),
                ..ResourceAttributes::default()
            };
            let spec = SubjectAccessReviewSpec {
                user: user.username.clone(),
                uid: user.uid.clone(),
                groups: user.groups.clone(),
                extra: user.extra.clone(),
                resource_attributes: Some(attributes),
                ..SubjectAccessReviewSpec::default()
            };
            let review = SubjectAccessReview { spec, ..SubjectAccessReview::default() };
            let reviews: Api<SubjectAccessReview> = Api::all(self.client.clone());
            let response = reviews.create(&PostParams::default(), &review).await.map_err(|error| {
                tracing::debug!(error = %client::format_error(&error), "SubjectAccessReview request failed");
                AccessDenied::ReviewFailed(what())
            })?;
            if response.status.is_some_and(|status| status.allowed) {
                return Ok(());
            }
        }
        Err(AccessDenied::Forbidden(what()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_map_to_node_subresources() {
        for (path, want) in [
            ("/metrics/resource", "metrics"),
            ("/metrics", "metrics"),
            ("/metricsx", "proxy"),
            ("//metrics", "proxy"),
            ("/stats/summary", "stats"),
            ("/runningpods/", "pods proxy"),
            ("/healthz", "healthz proxy"),
            ("/exec/default/web/app", "proxy"),
        ] {
            assert_eq!(subresources_for_path(path).join(" "), want, "{path}");
        }
    }

    #[test]
    fn streaming_requires_create_verb() {
        let verb = |request: http::request::Builder| RequestAttributes::from_request(&request.body(()).unwrap()).verb;
        assert_eq!(verb(Request::get("/exec/default/web/app").header("upgrade", "websocket")), "create");
        assert_eq!(verb(Request::post("/exec/default/web/app").header("upgrade", "SPDY/3.1")), "create");
        assert_eq!(verb(Request::get("/metrics")), "get");
    }

    #[test]
    fn parses_bearer_tokens() {
        let request = |value: &str| Request::get("/").header("authorization", value).body(()).unwrap();
        assert_eq!(bearer(&request("Bearer abc")), Some("abc"));
        assert_eq!(bearer(&request("bearer  abc ")), Some("abc"));
        assert_eq!(bearer(&request("Basic abc")), None);
        assert_eq!(bearer(&request("Bearer ")), None);
    }

    #[test]
    fn cache_keys_are_not_ambiguous_when_concatenated() {
        assert_ne!(key(&["ab", "c"]), key(&["a", "bc"]));
    }
}
