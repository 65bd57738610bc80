//! Configuration of external authentication and authorization: OIDC providers and webhooks ([`ExternalAuthConfig`]).
//! The executable passes it to [`crate::ApiServer::configure_external_auth`] at startup and whenever the files change.
//! An invalid configuration is rejected, and the previous one stays in effect.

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
    support::outbound::kubeconfig::KubeconfigError,
};

/// The external authenticators and authorizers.
#[derive(Debug, Clone, Default)]
pub struct ExternalAuthConfig {
    /// OIDC providers and the settings for anonymous requests.
    pub authentication: AuthenticationConfiguration,
    /// The allowed signing algorithms for OIDC tokens.
    pub algorithms: Vec<Algorithm>,
    /// The webhook for tokens that no other authenticator accepts.
    pub token_webhook: Option<TokenWebhook>,
    /// The authorizer chain. `None` selects Node and RBAC.
    pub authorization: Option<AuthorizationConfiguration>,
}

/// A token authentication webhook.
#[derive(Debug, Clone)]
pub struct TokenWebhook {
    /// The kubeconfig file of the webhook.
    pub file: PathBuf,
    /// The TokenReview version to send.
    pub version: ReviewVersion,
    /// How long responses are cached.
    pub cache_ttl: Duration,
}

/// The API version of the reviews that are sent to a webhook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReviewVersion {
    /// `v1`.
    V1,
    /// `v1beta1`, which is still the default of upstream's flags.
    V1Beta1,
}

impl ReviewVersion {
    /// Parses `v1` or `v1beta1`.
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

/// Why a configuration is invalid.
#[derive(Debug, Error)]
pub enum ExternalAuthError {
    /// The file is not YAML or has unknown fields.
    #[error("cannot parse the {kind}")]
    Form {
        /// The expected kind.
        kind: &'static str,
        /// The parse error and its position.
        source: yaml::Error,
    },
    /// The document has the wrong kind or version.
    #[error("apiVersion and kind are {found:?}, but must be \"apiserver.config.k8s.io/v1 {kind}\" (or v1beta1)")]
    Kind {
        /// The expected kind.
        kind: &'static str,
        /// The actual apiVersion and kind.
        found: String,
    },
    /// Fields have invalid values.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Fields(Vec<FieldError>),
    /// The kubeconfig file of a webhook is invalid.
    #[error("invalid webhook kubeconfig")]
    Webhook(#[from] KubeconfigError),
    /// The CA certificate of an identity provider is invalid.
    #[error("cannot set up TLS for the issuer {issuer}")]
    Provider {
        /// The issuer URL.
        issuer: String,
        /// The cause.
        source: crate::support::outbound::tls::TlsError,
    },
}

impl ExternalAuthError {
    /// Converts validation errors to a result; `Ok` if there are none.
    pub(crate) fn check(errors: Errors) -> Result<(), ExternalAuthError> {
        if errors.is_empty() { Ok(()) } else { Err(ExternalAuthError::Fields(errors.into_vec())) }
    }
}

/// Parses one of upstream's configuration files, YAML or JSON, as strictly as upstream does.
pub(crate) fn document<T: DeserializeOwned + Default>(kind: &'static str, text: &str) -> Result<T, ExternalAuthError> {
    #[derive(Deserialize, Default)]
    #[serde(rename_all = "camelCase", default)]
    struct Head {
        api_version: String,
        kind: String,
    }
    let form = |source| ExternalAuthError::Form { kind, source };
    let head: Head = yaml::configuration(text).map_err(form)?;
    let version = head.api_version.strip_prefix("apiserver.config.k8s.io/");
    if head.kind != kind || !matches!(version, Some("v1" | "v1beta1")) {
        return Err(ExternalAuthError::Kind { kind, found: format!("{} {}", head.api_version, head.kind) });
    }
    yaml::configuration(text).map_err(form)
}

/// Treats a null field as missing.
pub(crate) fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

impl AuthenticationConfiguration {
    /// Parses the contents of a file.
    ///
    /// # Errors
    /// If it does not match the schema. Values are validated by [`crate::ApiServer::configure_external_auth`].
    pub fn read(text: &str) -> Result<AuthenticationConfiguration, ExternalAuthError> {
        document("AuthenticationConfiguration", text)
    }
}

impl AuthorizationConfiguration {
    /// Parses the contents of a file.
    ///
    /// # Errors
    /// If it does not match the schema. Values are validated by [`crate::ApiServer::configure_external_auth`].
    pub fn read(text: &str) -> Result<AuthorizationConfiguration, ExternalAuthError> {
        document("AuthorizationConfiguration", text)
    }
}

impl ExternalAuthConfig {
    /// Validates the configuration and reads the files that it names.
    ///
    /// # Errors
    /// The same as [`crate::ApiServer::configure_external_auth`].
    pub fn check(&self) -> Result<(), ExternalAuthError> {
        Authorizer::build_chain(self.authorization.as_ref())?;
        Authenticator::check(self)
    }
}
