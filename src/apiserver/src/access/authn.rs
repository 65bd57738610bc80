//! Authentication: who sent a request. Client certificate, bearer token (service account or handed in by
//! configuration), anonymous; then impersonation, which [`crate::handler`] authorizes. Called once per request.
//!
//! A token that is none of the cluster's own is shown to others, where there are any ([`others`]): identity providers, and
//! a webhook. Certificates and the cluster's own tokens never wait for them.

pub(crate) mod certificate;
pub(crate) mod config;
pub(crate) mod early;
pub(crate) mod impersonate;
pub(crate) mod jwt;
pub(crate) mod oidc;
mod others;
mod places;
pub(crate) mod service_account;
mod webhook;

use std::{collections::HashMap, net::IpAddr, sync::Arc};

use arc_swap::{ArcSwap, ArcSwapOption};
use http::{HeaderMap, header::AUTHORIZATION};
use objects::status::Status;

use self::{
    jwt::JwtError,
    others::Others,
    service_account::{TokenAuthenticator, TokenError},
};
pub(crate) use crate::plain::user;
pub use crate::plain::user::User;
use crate::{
    access::{
        config::StaticToken,
        sign_in::{SignIn, SignInError},
    },
    plain::{outbound::reviews::Question, path},
};

/// Verifies credentials.
pub(crate) struct Authenticator {
    /// By a sum of the secret: looking a secret up this way leaks no timing about the secret itself.
    tokens: HashMap<Question, User>,
    pub(crate) service_accounts: Arc<TokenAuthenticator>,
    anonymous: bool,
    /// Beginnings of paths that decide by themselves whom they serve.
    open: ArcSwap<Vec<String>>,
    others: ArcSwapOption<Others>,
}

impl Authenticator {
    pub(crate) fn new(tokens: &[StaticToken], service_accounts: Arc<TokenAuthenticator>, anonymous: bool) -> Self {
        let tokens =
            tokens.iter().map(|t| (Question::of(t.secret.as_bytes()), t.user.clone().authenticated())).collect();
        let (open, others) = (ArcSwap::default(), ArcSwapOption::empty());
        Authenticator { tokens, service_accounts, anonymous, open, others }
    }

    /// Whether these can be asked.
    pub(crate) fn check(sign_in: &SignIn) -> Result<(), SignInError> {
        Others::new(sign_in, "").map(drop)
    }

    /// Asks these from now on.
    pub(crate) fn configure(&self, sign_in: &SignIn) -> Result<(), SignInError> {
        let others = Others::new(sign_in, self.service_accounts.issuer())?;
        self.others.store(Some(Arc::new(others)));
        Ok(())
    }

    /// Lets anybody come to the paths that begin so.
    pub(crate) fn open(&self, prefix: &str) {
        self.open.rcu(|open| open.iter().cloned().chain([prefix.to_owned()]).collect::<Vec<_>>());
    }

    /// The user of a request that came `from` there. `certificate` is the identity that the TLS handshake proved.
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
            return self.nobody(path);
        };
        let token = header
            .to_str()
            .map_err(|_| Status::unauthorized())?
            .split_once(' ')
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
            .map(|(_, token)| token.trim());
        match token {
            Some(token) => self.token(token, &[], from).await.map(|(user, _)| user).ok_or_else(Status::unauthorized),
            None => self.nobody(path),
        }
    }

    /// The user of a request without a credential, if there may be any here. Whether the server lives may always be asked.
    fn nobody(&self, path: &str) -> Result<Arc<User>, Status> {
        let is_open = || path::is_health(path) || self.open.load().iter().any(|prefix| path.starts_with(prefix));
        let others = self.others.load();
        let allowed = self.anonymous && others.as_ref().is_none_or(|others| others.lets_see(path) || is_open());
        if allowed { Ok(Arc::new(User::anonymous())) } else { Err(Status::unauthorized()) }
    }

    /// The user a bearer token stands for, and the audiences (of those asked) it is good for.
    pub(crate) async fn token(
        &self,
        token: &str,
        audiences: &[String],
        from: Option<IpAddr>,
    ) -> Option<(Arc<User>, Vec<String>)> {
        let question = Question::of(token.as_bytes());
        if let Some(user) = self.tokens.get(&question) {
            return self.good_here(Arc::new(user.clone()), audiences);
        }
        let error = match self.service_accounts.verify(token, question, audiences).await {
            Ok(verified) => return Some(verified),
            Err(error) => error,
        };
        // What this cluster has signed is its own business, and is shown to nobody.
        let is_foreign =
            matches!(error, TokenError::Jwt(JwtError::UnknownKey | JwtError::Malformed | JwtError::Signature));
        if is_foreign && let Some(others) = self.others.load_full() {
            return Box::pin(self.ask(&others, token, audiences, from)).await;
        }
        tracing::debug!(%error, "bearer token refused");
        None
    }

    async fn ask(
        &self,
        others: &Others,
        token: &str,
        audiences: &[String],
        from: Option<IpAddr>,
    ) -> Option<(Arc<User>, Vec<String>)> {
        if let Some(user) = others.signed_in(token).await {
            return self.good_here(Arc::new(user), audiences);
        }
        let own = self.service_accounts.own_audiences();
        let wanted = if audiences.is_empty() { own } else { audiences };
        others.webhook.as_ref()?.user(token, wanted, own, from).await
    }

    /// The user of a token that says nothing of this cluster's audiences: it is good for this server.
    fn good_here(&self, user: Arc<User>, audiences: &[String]) -> Option<(Arc<User>, Vec<String>)> {
        let own = self.service_accounts.own_audiences().iter();
        let good: Vec<String> = own.filter(|own| audiences.is_empty() || audiences.contains(own)).cloned().collect();
        Some((user, good)).filter(|(_, good)| audiences.is_empty() || !good.is_empty())
    }
}
