//! Who else may say who somebody is, and what he may do: identity providers and webhooks, as the executable hands them over
//! ([`SignIn`]). [`crate::ApiServer::sign_in`] takes them over at once, and again when their files have changed; what does
//! not do is an error, and all stays as it was.

use std::{path::PathBuf, time::Duration};

use objects::{
    field::{Errors, FieldError},
    yaml,
};
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use thiserror::Error;

use crate::access::{authn::Authenticator, authz::Authorizer};
pub use crate::{
    access::{
        authn::{
            config::{
                Anonymous, AuthenticationConfiguration, ClaimMappings, ClaimOrExpression, ClaimValidationRule,
                ExtraMapping, Issuer, JwtAuthenticator, PathCondition, PrefixedClaimOrExpression, UserValidationRule,
            },
            oidc::jws::Algorithm,
        },
        authz::config::{
            AuthorizationConfiguration, AuthorizerConfiguration, ConnectionInfo, MatchCondition, WebhookConfiguration,
        },
    },
    plain::outbound::kubeconfig::KubeconfigError,
};

/// Everybody beside the cluster itself who is asked.
#[derive(Debug, Clone, Default)]
pub struct SignIn {
    /// Identity providers, and what may be seen without a credential.
    pub authentication: AuthenticationConfiguration,
    /// What their tokens may be signed by.
    pub algorithms: Vec<Algorithm>,
    /// A service that is shown the tokens that nobody else knows.
    pub token_webhook: Option<TokenWebhook>,
    /// Who is asked whether a request may be, in order. None: Node and RBAC.
    pub authorization: Option<AuthorizationConfiguration>,
}

/// A service that says whom a token stands for.
#[derive(Debug, Clone)]
pub struct TokenWebhook {
    /// A kubeconfig file that describes the service.
    pub file: PathBuf,
    /// Version of the TokenReview that it is sent.
    pub version: ReviewVersion,
    /// How long its answers are kept.
    pub cache_ttl: Duration,
}

/// Version of the reviews that a webhook is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReviewVersion {
    /// The current one.
    V1,
    /// The one before, which upstream's flags still have as their default.
    V1Beta1,
}

impl ReviewVersion {
    /// Reads `v1` or `v1beta1`.
    pub fn named(name: &str) -> Option<ReviewVersion> {
        [ReviewVersion::V1, ReviewVersion::V1Beta1].into_iter().find(|version| version.name() == name)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            ReviewVersion::V1 => "v1",
            ReviewVersion::V1Beta1 => "v1beta1",
        }
    }
}

/// Why a configuration cannot be taken over.
#[derive(Debug, Error)]
pub enum SignInError {
    /// Not YAML, or with fields that do not exist.
    #[error("this is no {kind}")]
    Form {
        /// What it should be.
        kind: &'static str,
        /// What is wrong, and where.
        source: yaml::Error,
    },
    /// Another kind of document, or another version.
    #[error("apiVersion and kind are {found:?}, and must be \"apiserver.config.k8s.io/v1 {kind}\", or v1beta1 of it")]
    Kind {
        /// What it should be.
        kind: &'static str,
        /// What it is.
        found: String,
    },
    /// Fields with values that do not do.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Fields(Vec<FieldError>),
    /// The kubeconfig file of a webhook.
    #[error("the webhook cannot be asked")]
    Webhook(#[from] KubeconfigError),
    /// An identity provider's certificate authority.
    #[error("calls to {issuer} cannot be set up")]
    Provider {
        /// Its URL.
        issuer: String,
        /// Why.
        source: crate::plain::outbound::tls::TlsError,
    },
}

impl SignInError {
    /// Nothing, when nothing was found.
    pub(crate) fn of(errors: Errors) -> Result<(), SignInError> {
        if errors.is_empty() { Ok(()) } else { Err(SignInError::Fields(errors.into_vec())) }
    }
}

/// Reads one of upstream's configuration documents, YAML or JSON, as strictly as upstream does.
pub(crate) fn document<T: DeserializeOwned + Default>(kind: &'static str, text: &str) -> Result<T, SignInError> {
    #[derive(Deserialize, Default)]
    #[serde(rename_all = "camelCase", default)]
    struct Head {
        api_version: String,
        kind: String,
    }
    let form = |source| SignInError::Form { kind, source };
    let head: Head = yaml::configuration(text).map_err(form)?;
    let version = head.api_version.strip_prefix("apiserver.config.k8s.io/");
    if head.kind != kind || !matches!(version, Some("v1" | "v1beta1")) {
        return Err(SignInError::Kind { kind, found: format!("{} {}", head.api_version, head.kind) });
    }
    yaml::configuration(text).map_err(form)
}

/// An empty field is a missing one.
pub(crate) fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

impl AuthenticationConfiguration {
    /// Reads the text of a file.
    ///
    /// # Errors
    /// When it has another form. Values are looked at by [`crate::ApiServer::sign_in`].
    pub fn read(text: &str) -> Result<AuthenticationConfiguration, SignInError> {
        document("AuthenticationConfiguration", text)
    }
}

impl AuthorizationConfiguration {
    /// Reads the text of a file.
    ///
    /// # Errors
    /// When it has another form. Values are looked at by [`crate::ApiServer::sign_in`].
    pub fn read(text: &str) -> Result<AuthorizationConfiguration, SignInError> {
        document("AuthorizationConfiguration", text)
    }
}

impl SignIn {
    /// Looks at all of it, and reads the files it names.
    ///
    /// # Errors
    /// As [`crate::ApiServer::sign_in`] would.
    pub fn check(&self) -> Result<(), SignInError> {
        Authorizer::chain_of(self.authorization.as_ref())?;
        Authenticator::check(self)
    }
}
