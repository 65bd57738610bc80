//! Authentication and authorization flags: OIDC providers and webhooks. Names and defaults are kube-apiserver's.

use super::heading;
use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct AuthenticationArgs {
    /// URL of the OpenID Connect (OIDC) provider, exactly as in the iss claim of its tokens
    #[arg(long, env = "RK_OIDC_ISSUER_URL", help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_issuer_url: Option<String>,
    /// OIDC client ID that tokens must be issued for
    #[arg(long, env = "RK_OIDC_CLIENT_ID", help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_client_id: Option<String>,
    /// OIDC claim to use as the username [default: sub]
    #[arg(long, env = "RK_OIDC_USERNAME_CLAIM", help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_username_claim: Option<String>,
    /// Prefix for OIDC usernames; the value `-` disables the prefix [default: none for the email claim, otherwise the
    /// issuer URL followed by #]
    #[arg(long, env = "RK_OIDC_USERNAME_PREFIX", allow_hyphen_values = true, help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_username_prefix: Option<String>,
    /// OIDC claim to use as the user's groups
    #[arg(long, env = "RK_OIDC_GROUPS_CLAIM", help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_groups_claim: Option<String>,
    /// Prefix for OIDC group names
    #[arg(long, env = "RK_OIDC_GROUPS_PREFIX", help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_groups_prefix: Option<String>,
    /// Claim that OIDC tokens must have, claim=value; repeatable
    #[arg(long, env = "RK_OIDC_REQUIRED_CLAIM", help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_required_claim: Vec<String>,
    /// Path to the CA certificate of the OIDC provider [default: the host's trusted CAs]
    #[arg(long, env = "RK_OIDC_CA_FILE", help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_ca_file: Option<PathBuf>,
    /// Accepted signing algorithms of OIDC tokens: RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384
    #[arg(long, env = "RK_OIDC_SIGNING_ALGS", value_delimiter = ',', default_value = "RS256")]
    #[arg(help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_signing_algs: Vec<String>,
    /// Path to an AuthenticationConfiguration (apiserver.config.k8s.io/v1), for several OIDC providers or restricted
    /// anonymous access. It replaces the OIDC flags and is reloaded when it changes
    #[arg(long, env = "RK_AUTHENTICATION_CONFIG", help_heading = heading::AUTHENTICATION)]
    pub(crate) authentication_config: Option<PathBuf>,
    /// Allow anonymous requests, subject to RBAC [default: true]
    #[arg(long, env = "RK_ANONYMOUS_AUTH", num_args = 0..=1, default_missing_value = "true")]
    #[arg(help_heading = heading::AUTHENTICATION)]
    pub(crate) anonymous_auth: Option<bool>,
    /// Path to the kubeconfig of a token authentication webhook
    #[arg(long, env = "RK_AUTHENTICATION_TOKEN_WEBHOOK_CONFIG_FILE", help_heading = heading::AUTHENTICATION)]
    pub(crate) authentication_token_webhook_config_file: Option<PathBuf>,
    /// How long to cache responses of the token authentication webhook; 0 disables the cache
    #[arg(long, env = "RK_AUTHENTICATION_TOKEN_WEBHOOK_CACHE_TTL", default_value = "2m")]
    #[arg(help_heading = heading::AUTHENTICATION, value_name = "DURATION")]
    pub(crate) authentication_token_webhook_cache_ttl: String,
    /// TokenReview version to send to the token authentication webhook: v1 or v1beta1
    #[arg(long, env = "RK_AUTHENTICATION_TOKEN_WEBHOOK_VERSION", default_value = "v1beta1")]
    #[arg(help_heading = heading::AUTHENTICATION)]
    pub(crate) authentication_token_webhook_version: String,
    /// Path to the kubeconfig of an authorization webhook, which is called for requests that RBAC does not allow
    #[arg(long, env = "RK_AUTHORIZATION_WEBHOOK_CONFIG_FILE", help_heading = heading::AUTHORIZATION)]
    pub(crate) authorization_webhook_config_file: Option<PathBuf>,
    /// How long to cache "authorized" responses of the authorization webhook; 0 disables the cache
    #[arg(long, env = "RK_AUTHORIZATION_WEBHOOK_CACHE_AUTHORIZED_TTL", default_value = "5m")]
    #[arg(help_heading = heading::AUTHORIZATION, value_name = "DURATION")]
    pub(crate) authorization_webhook_cache_authorized_ttl: String,
    /// How long to cache "unauthorized" responses of the authorization webhook; 0 disables the cache
    #[arg(long, env = "RK_AUTHORIZATION_WEBHOOK_CACHE_UNAUTHORIZED_TTL", default_value = "30s")]
    #[arg(help_heading = heading::AUTHORIZATION, value_name = "DURATION")]
    pub(crate) authorization_webhook_cache_unauthorized_ttl: String,
    /// SubjectAccessReview version to send to the authorization webhook: v1 or v1beta1
    #[arg(long, env = "RK_AUTHORIZATION_WEBHOOK_VERSION", default_value = "v1beta1")]
    #[arg(help_heading = heading::AUTHORIZATION)]
    pub(crate) authorization_webhook_version: String,
    /// Path to an AuthorizationConfiguration (apiserver.config.k8s.io/v1), which orders the Node, RBAC and webhook
    /// authorizers. It is reloaded when it changes
    #[arg(long, env = "RK_AUTHORIZATION_CONFIG", help_heading = heading::AUTHORIZATION)]
    pub(crate) authorization_config: Option<PathBuf>,
}
