//! Authentication by client certificate, bearer token (service account or static) or as anonymous. Impersonation
//! follows, and [`crate::handler`] authorizes it. Called once per request.
//!
//! A token that the cluster did not issue goes to the [`external`] authenticators, if any: OIDC providers and a
//! webhook. Certificates and the cluster's own tokens never wait for those.

pub(crate) mod cert_validity;
pub(crate) mod certificate;
pub(crate) mod config;
mod external;
pub(crate) mod impersonate;
pub(crate) mod jwt;
pub(crate) mod oidc;
pub(crate) mod service_account;
mod token_review_limit;
mod webhook;

use std::{collections::HashMap, net::IpAddr, sync::Arc};

use arc_swap::{ArcSwap, ArcSwapOption};
use http::{HeaderMap, header::AUTHORIZATION};
use objects::status::Status;

use self::{
    external::ExternalAuthenticators,
    jwt::JwtError,
    service_account::{TokenAuthenticator, TokenError},
};
pub(crate) use crate::support::user;
pub use crate::support::user::User;
use crate::{
    access::{
        config::StaticToken,
        external_auth::{ExternalAuthConfig, ExternalAuthError},
    },
    support::{outbound::reviews::CacheKey, path},
};

/// Verifies credentials.
pub(crate) struct Authenticator {
    /// Static tokens, keyed by their hash so that lookup timing does not leak the secret.
    tokens: HashMap<CacheKey, User>,
    pub(crate) service_accounts: Arc<TokenAuthenticator>,
    anonymous: bool,
    /// Path prefixes that accept anonymous requests because their handlers do their own authentication.
    anonymous_prefixes: ArcSwap<Vec<String>>,
    external: ArcSwapOption<ExternalAuthenticators>,
}

impl Authenticator {
    pub(crate) fn new(tokens: &[StaticToken], service_accounts: Arc<TokenAuthenticator>, anonymous: bool) -> Self {
        let tokens =
            tokens.iter().map(|t| (CacheKey::hash_of(t.secret.as_bytes()), t.user.clone().authenticated())).collect();
        let (anonymous_prefixes, external) = (ArcSwap::default(), ArcSwapOption::empty());
        Authenticator { tokens, service_accounts, anonymous, anonymous_prefixes, external }
    }

    /// Validates the configuration of the external authenticators.
    pub(crate) fn check(external_auth: &ExternalAuthConfig) -> Result<(), ExternalAuthError> {
        ExternalAuthenticators::new(external_auth, "").map(drop)
    }

    /// Replaces the external authenticators.
    pub(crate) fn configure(&self, external_auth: &ExternalAuthConfig) -> Result<(), ExternalAuthError> {
        let external = ExternalAuthenticators::new(external_auth, self.service_accounts.issuer())?;
        self.external.store(Some(Arc::new(external)));
        Ok(())
    }

    /// Allows anonymous requests to paths with this prefix.
    pub(crate) fn allow_anonymous_prefix(&self, prefix: &str) {
        self.anonymous_prefixes.rcu(|open| open.iter().cloned().chain([prefix.to_owned()]).collect::<Vec<_>>());
    }

    /// Authenticates a request from the address `from`. `certificate` is the user that the TLS handshake verified.
    pub(crate) async fn authenticate(
        &self,
        headers: &HeaderMap,
        path: &str,
        certificate: Option<&Arc<User>>,
        from: Option<IpAddr>,
    ) -> Result<Arc<User>, Status> {
        if let Some(user) = certificate {
            return Ok(user.clone());
        }
        let Some(header) = headers.get(AUTHORIZATION) else {
            return self.anonymous_user(path);
        };
        let token = header
            .to_str()
            .map_err(|_| Status::unauthorized())?
            .split_once(' ')
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
            .map(|(_, token)| token.trim());
        match token {
            Some(token) => self.token(token, &[], from).await.map(|(user, _)| user).ok_or_else(Status::unauthorized),
            None => self.anonymous_user(path),
        }
    }

    /// The anonymous user, if anonymous requests are allowed for this path. Health endpoints are exempt from the
    /// configured path list.
    fn anonymous_user(&self, path: &str) -> Result<Arc<User>, Status> {
        let is_open =
            || path::is_health(path) || self.anonymous_prefixes.load().iter().any(|prefix| path.starts_with(prefix));
        let external = self.external.load();
        let allowed =
            self.anonymous && external.as_ref().is_none_or(|external| external.allows_anonymous(path) || is_open());
        if allowed { Ok(Arc::new(User::anonymous())) } else { Err(Status::unauthorized()) }
    }

    /// Authenticates a bearer token. Returns the user and those requested audiences for which the token is valid.
    pub(crate) async fn token(
        &self,
        token: &str,
        audiences: &[String],
        from: Option<IpAddr>,
    ) -> Option<(Arc<User>, Vec<String>)> {
        let digest = CacheKey::hash_of(token.as_bytes());
        if let Some(user) = self.tokens.get(&digest) {
            return self.with_implicit_audiences(Arc::new(user.clone()), audiences);
        }
        let error = match self.service_accounts.verify(token, digest, audiences).await {
            Ok(verified) => return Some(verified),
            Err(error) => error,
        };
        // Never send a token that this cluster signed to an external authenticator.
        let is_foreign =
            matches!(error, TokenError::Jwt(JwtError::UnknownKey | JwtError::Malformed | JwtError::Signature));
        if is_foreign && let Some(external) = self.external.load_full() {
            return Box::pin(self.authenticate_externally(&external, token, audiences, from)).await;
        }
        tracing::debug!(%error, "rejected bearer token");
        None
    }

    async fn authenticate_externally(
        &self,
        external: &ExternalAuthenticators,
        token: &str,
        audiences: &[String],
        from: Option<IpAddr>,
    ) -> Option<(Arc<User>, Vec<String>)> {
        if let Some(user) = external.authenticate_oidc(token).await {
            return self.with_implicit_audiences(Arc::new(user), audiences);
        }
        let own = self.service_accounts.api_audiences();
        let requested = if audiences.is_empty() { own } else { audiences };
        external.webhook.as_ref()?.authenticate(token, requested, own, from).await
    }

    /// Checks the audiences for a token that has none of this cluster's: it is valid for the API server's own
    /// audiences.
    fn with_implicit_audiences(&self, user: Arc<User>, audiences: &[String]) -> Option<(Arc<User>, Vec<String>)> {
        let own = self.service_accounts.api_audiences().iter();
        let good: Vec<String> = own.filter(|own| audiences.is_empty() || audiences.contains(own)).cloned().collect();
        Some((user, good)).filter(|(_, good)| audiences.is_empty() || !good.is_empty())
    }
}
