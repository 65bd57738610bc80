//! Flags of sign-in: identity providers, and webhooks that say who somebody is and what he may do. Names and defaults are
//! those of upstream's kube-apiserver.

use super::heading;
use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct SignInArgs {
    /// URL of an identity provider (OpenID Connect) whose tokens sign people in, as it stands in their claim iss
    #[arg(long, env = "RK_OIDC_ISSUER_URL", help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_issuer_url: Option<String>,
    /// Client that the tokens must be for
    #[arg(long, env = "RK_OIDC_CLIENT_ID", help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_client_id: Option<String>,
    /// Claim that is the user's name [default: sub]
    #[arg(long, env = "RK_OIDC_USERNAME_CLAIM", help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_username_claim: Option<String>,
    /// What is put in front of it; - for nothing [default: nothing for email, else the issuer's URL and #]
    #[arg(long, env = "RK_OIDC_USERNAME_PREFIX", allow_hyphen_values = true, help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_username_prefix: Option<String>,
    /// Claim that is the user's groups
    #[arg(long, env = "RK_OIDC_GROUPS_CLAIM", help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_groups_claim: Option<String>,
    /// What is put in front of each
    #[arg(long, env = "RK_OIDC_GROUPS_PREFIX", help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_groups_prefix: Option<String>,
    /// Claim that must be there with this value, claim=value; may be repeated
    #[arg(long, env = "RK_OIDC_REQUIRED_CLAIM", help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_required_claim: Vec<String>,
    /// File with the authority of the provider's certificate [default: those that this machine trusts]
    #[arg(long, env = "RK_OIDC_CA_FILE", help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_ca_file: Option<PathBuf>,
    /// Algorithms that the tokens may be signed by: RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384
    #[arg(long, env = "RK_OIDC_SIGNING_ALGS", value_delimiter = ',', default_value = "RS256")]
    #[arg(help_heading = heading::AUTHENTICATION)]
    pub(crate) oidc_signing_algs: Vec<String>,
    /// File with an AuthenticationConfiguration (apiserver.config.k8s.io/v1) instead of the flags above: several identity
    /// providers, and what may be seen without a credential. Changes are taken up
    #[arg(long, env = "RK_AUTHENTICATION_CONFIG", help_heading = heading::AUTHENTICATION)]
    pub(crate) authentication_config: Option<PathBuf>,
    /// Whether anybody may ask without a credential, for what RBAC lets him see [default: true]
    #[arg(long, env = "RK_ANONYMOUS_AUTH", num_args = 0..=1, default_missing_value = "true")]
    #[arg(help_heading = heading::AUTHENTICATION)]
    pub(crate) anonymous_auth: Option<bool>,
    /// Kubeconfig file of a webhook that says whom a token stands for
    #[arg(long, env = "RK_AUTHENTICATION_TOKEN_WEBHOOK_CONFIG_FILE", help_heading = heading::AUTHENTICATION)]
    pub(crate) authentication_token_webhook_config_file: Option<PathBuf>,
    /// How long its answers are kept; 0 for not at all
    #[arg(long, env = "RK_AUTHENTICATION_TOKEN_WEBHOOK_CACHE_TTL", default_value = "2m")]
    #[arg(help_heading = heading::AUTHENTICATION)]
    pub(crate) authentication_token_webhook_cache_ttl: String,
    /// Version of the TokenReview that it is sent: v1 or v1beta1
    #[arg(long, env = "RK_AUTHENTICATION_TOKEN_WEBHOOK_VERSION", default_value = "v1beta1")]
    #[arg(help_heading = heading::AUTHENTICATION)]
    pub(crate) authentication_token_webhook_version: String,
    /// Kubeconfig file of a webhook that is asked whether somebody may do what RBAC does not allow him
    #[arg(long, env = "RK_AUTHORIZATION_WEBHOOK_CONFIG_FILE", help_heading = heading::AUTHORIZATION)]
    pub(crate) authorization_webhook_config_file: Option<PathBuf>,
    /// How long it is remembered that it allows something; 0 for not at all
    #[arg(long, env = "RK_AUTHORIZATION_WEBHOOK_CACHE_AUTHORIZED_TTL", default_value = "5m")]
    #[arg(help_heading = heading::AUTHORIZATION)]
    pub(crate) authorization_webhook_cache_authorized_ttl: String,
    /// How long it is remembered that it does not; 0 for not at all
    #[arg(long, env = "RK_AUTHORIZATION_WEBHOOK_CACHE_UNAUTHORIZED_TTL", default_value = "30s")]
    #[arg(help_heading = heading::AUTHORIZATION)]
    pub(crate) authorization_webhook_cache_unauthorized_ttl: String,
    /// Version of the SubjectAccessReview that it is sent: v1 or v1beta1
    #[arg(long, env = "RK_AUTHORIZATION_WEBHOOK_VERSION", default_value = "v1beta1")]
    #[arg(help_heading = heading::AUTHORIZATION)]
    pub(crate) authorization_webhook_version: String,
    /// File with an AuthorizationConfiguration (apiserver.config.k8s.io/v1): Node, RBAC and webhooks in an order of your own.
    /// Changes are taken up
    #[arg(long, env = "RK_AUTHORIZATION_CONFIG", help_heading = heading::AUTHORIZATION)]
    pub(crate) authorization_config: Option<PathBuf>,
}
