//! Converts the OIDC and webhook flags to structured configuration, following upstream's rules.

use super::{AuthSettings, read};
use crate::cli::authentication::AuthenticationArgs;
use anyhow::{Context, bail, ensure};
use apiserver::external_auth::{
    Algorithm, Anonymous, AuthenticationConfiguration, AuthorizationConfiguration, AuthorizerConfiguration,
    ClaimMappings, ClaimValidationRule, ConnectionInfo, ExternalAuthConfig, Issuer, JwtAuthenticator,
    PrefixedClaimOrExpression, ReviewVersion, TokenWebhook, WebhookConfiguration,
};
use std::path::PathBuf;
use std::time::Duration;

pub(super) fn resolve(args: AuthenticationArgs) -> anyhow::Result<AuthSettings> {
    let absolute = |path: &Option<PathBuf>| path.as_ref().map(std::path::absolute).transpose();
    let authentication = absolute(&args.authentication_config).context("--authentication-config")?;
    let authorization = absolute(&args.authorization_config).context("--authorization-config")?;
    let jwt = provider(&args)?;
    ensure!(
        jwt.is_none() || authentication.is_none(),
        "--authentication-config and --oidc-issuer-url are mutually exclusive: put the issuer in the file"
    );
    if let Some(path) = &authentication {
        let document = read(path, AuthenticationConfiguration::read).context("--authentication-config")?;
        ensure!(
            document.anonymous.is_none() || args.anonymous_auth.is_none(),
            "--anonymous-auth and the anonymous field of --authentication-config are mutually exclusive: \
             remove one of them"
        );
    }
    let anonymous = args.anonymous_auth.map(|enabled| Anonymous { enabled, conditions: Vec::new() });
    let flags = ExternalAuthConfig {
        authentication: AuthenticationConfiguration {
            jwt: jwt.into_iter().collect(),
            anonymous,
            ..AuthenticationConfiguration::default()
        },
        algorithms: args.oidc_signing_algs.iter().map(|name| algorithm(name)).collect::<anyhow::Result<_>>()?,
        token_webhook: token_webhook(&args)?,
        authorization: access_webhook(&args)?,
    };
    ensure!(
        flags.authorization.is_none() || authorization.is_none(),
        "--authorization-config and --authorization-webhook-config-file are mutually exclusive: put the \
         webhook in the file"
    );
    let files = authentication.is_some() || authorization.is_some();
    let said = flags.authentication.anonymous.is_some() || !flags.authentication.jwt.is_empty();
    let is_configured = files || said || flags.token_webhook.is_some() || flags.authorization.is_some();
    Ok(AuthSettings { flags, authentication, authorization, is_configured })
}

fn algorithm(name: &str) -> anyhow::Result<Algorithm> {
    let known = Algorithm::ALL.map(|algorithm| algorithm.to_string()).join(", ");
    Algorithm::named(name.trim()).with_context(|| format!("--oidc-signing-algs {name:?} must be one of {known}"))
}

/// The JWT authenticator that the `--oidc-*` flags describe.
fn provider(args: &AuthenticationArgs) -> anyhow::Result<Option<JwtAuthenticator>> {
    let (url, client) = match (&args.oidc_issuer_url, &args.oidc_client_id) {
        (Some(url), Some(client)) => (url.trim().to_owned(), client.clone()),
        (None, None) => {
            if let Some(flag) = without_provider(args) {
                bail!("{flag} needs --oidc-issuer-url and --oidc-client-id");
            }
            return Ok(None);
        }
        _ => bail!("--oidc-issuer-url and --oidc-client-id must be set together"),
    };
    ensure!(url.starts_with("https://"), "--oidc-issuer-url {url:?} must begin with https://");
    let claim = args.oidc_username_claim.clone().unwrap_or_else(|| "sub".into());
    let prefix = match args.oidc_username_prefix.as_deref() {
        Some("-") => String::new(),
        None | Some("") if claim == "email" => String::new(),
        None | Some("") => format!("{url}#"),
        Some(prefix) => prefix.to_owned(),
    };
    let groups = args.oidc_groups_claim.clone().unwrap_or_default();
    let groups_prefix = args.oidc_groups_prefix.clone().unwrap_or_default();
    let ca = match &args.oidc_ca_file {
        Some(path) => std::fs::read_to_string(path).with_context(|| format!("--oidc-ca-file {}", path.display()))?,
        None => String::new(),
    };
    let mapping = |claim, prefix| PrefixedClaimOrExpression { claim, prefix: Some(prefix), expression: String::new() };
    Ok(Some(JwtAuthenticator {
        issuer: Issuer { url, audiences: vec![client], certificate_authority: ca, ..Issuer::default() },
        claim_validation_rules: args
            .oidc_required_claim
            .iter()
            .map(|text| rule(text))
            .collect::<anyhow::Result<_>>()?,
        claim_mappings: ClaimMappings {
            username: mapping(claim, prefix),
            groups: mapping(groups, groups_prefix),
            ..ClaimMappings::default()
        },
        user_validation_rules: Vec::new(),
    }))
}

/// The first OIDC flag that is set but requires an issuer.
fn without_provider(args: &AuthenticationArgs) -> Option<&'static str> {
    let is_said = |text: &Option<String>| text.as_ref().is_some_and(|text| !text.is_empty());
    let flags = [
        ("--oidc-username-claim", is_said(&args.oidc_username_claim)),
        ("--oidc-username-prefix", is_said(&args.oidc_username_prefix)),
        ("--oidc-groups-claim", is_said(&args.oidc_groups_claim)),
        ("--oidc-groups-prefix", is_said(&args.oidc_groups_prefix)),
        ("--oidc-required-claim", !args.oidc_required_claim.is_empty()),
        ("--oidc-ca-file", args.oidc_ca_file.is_some()),
    ];
    flags.into_iter().find_map(|(flag, said)| said.then_some(flag))
}

fn rule(text: &str) -> anyhow::Result<ClaimValidationRule> {
    let (claim, value) =
        text.split_once('=').with_context(|| format!("--oidc-required-claim {text:?} must look like claim=value"))?;
    let (claim, required_value) = (claim.trim().to_owned(), value.trim().to_owned());
    Ok(ClaimValidationRule { claim, required_value, ..ClaimValidationRule::default() })
}

fn token_webhook(args: &AuthenticationArgs) -> anyhow::Result<Option<TokenWebhook>> {
    let Some(file) = &args.authentication_token_webhook_config_file else { return Ok(None) };
    let file = std::path::absolute(file).context("--authentication-token-webhook-config-file")?;
    let version = version("--authentication-token-webhook-version", &args.authentication_token_webhook_version)?;
    let cache_ttl = ttl("--authentication-token-webhook-cache-ttl", &args.authentication_token_webhook_cache_ttl)?;
    Ok(Some(TokenWebhook { file, version, cache_ttl }))
}

/// Builds the authorizer chain: Node, RBAC, then the webhook.
fn access_webhook(args: &AuthenticationArgs) -> anyhow::Result<Option<AuthorizationConfiguration>> {
    let Some(file) = &args.authorization_webhook_config_file else { return Ok(None) };
    let file = std::path::absolute(file).context("--authorization-webhook-config-file")?;
    version("--authorization-webhook-version", &args.authorization_webhook_version)?;
    let (allowed, other) =
        (&args.authorization_webhook_cache_authorized_ttl, &args.authorization_webhook_cache_unauthorized_ttl);
    let keeps_allowed = !ttl("--authorization-webhook-cache-authorized-ttl", allowed)?.is_zero();
    let keeps_other = !ttl("--authorization-webhook-cache-unauthorized-ttl", other)?.is_zero();
    let webhook = WebhookConfiguration {
        timeout: "30s".into(),
        authorized_ttl: allowed.clone(),
        cache_authorized_requests: Some(keeps_allowed),
        unauthorized_ttl: other.clone(),
        cache_unauthorized_requests: Some(keeps_other),
        subject_access_review_version: args.authorization_webhook_version.clone(),
        failure_policy: "NoOpinion".into(),
        connection_info: ConnectionInfo { type_: "KubeConfigFile".into(), kube_config_file: Some(file) },
        ..WebhookConfiguration::default()
    };
    let link = |type_: &str, webhook| AuthorizerConfiguration {
        type_: type_.into(),
        name: type_.to_ascii_lowercase(),
        webhook,
    };
    let authorizers = vec![link("Node", None), link("RBAC", None), link("Webhook", Some(webhook))];
    Ok(Some(AuthorizationConfiguration { authorizers, ..AuthorizationConfiguration::default() }))
}

fn version(flag: &str, text: &str) -> anyhow::Result<ReviewVersion> {
    ReviewVersion::named(text).with_context(|| format!("{flag} {text:?} must be v1 or v1beta1"))
}

fn ttl(flag: &str, text: &str) -> anyhow::Result<Duration> {
    host::duration::parse(text).with_context(|| format!("invalid {flag} {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{Cli, Command};
    use clap::Parser;

    fn settings(flags: &[&str]) -> anyhow::Result<AuthSettings> {
        let line = ["rk", "server"].iter().chain(flags);
        let Command::Server(args) = Cli::try_parse_from(line)?.command else { unreachable!() };
        resolve(args.sign_in)
    }

    const ISSUER: &str = "--oidc-issuer-url=https://id.lab";
    const CLIENT: &str = "--oidc-client-id=rk";

    #[test]
    fn names_are_prefixed_as_upstream_does() {
        let prefix = |flags: &[&str]| {
            let settings = settings(&[&[ISSUER, CLIENT], flags].concat()).unwrap();
            settings.flags.authentication.jwt[0].claim_mappings.username.prefix.clone().unwrap()
        };
        assert_eq!(prefix(&[]), "https://id.lab#");
        assert_eq!(prefix(&["--oidc-username-claim=email"]), "");
        assert_eq!(prefix(&["--oidc-username-prefix=-"]), "");
        assert_eq!(prefix(&["--oidc-username-prefix", "-"]), "");
        assert_eq!(prefix(&["--oidc-username-claim=email", "--oidc-username-prefix=lab:"]), "lab:");
    }

    #[test]
    fn no_flags_configure_nothing() {
        assert!(!settings(&[]).unwrap().is_configured);
        assert!(settings(&["--anonymous-auth=false"]).unwrap().is_configured);
    }

    #[test]
    fn invalid_flags_are_named_in_the_error() {
        let fault = |flags: &[&str]| format!("{:#}", settings(flags).err().unwrap());
        assert!(fault(&[ISSUER]).contains("--oidc-client-id"));
        for flag in ["--oidc-username-claim", "--oidc-groups-claim", "--oidc-required-claim"] {
            let wanted = format!("{flag} needs --oidc-issuer-url and --oidc-client-id");
            assert_eq!(fault(&[&format!("{flag}=a=b")]), wanted);
        }
        assert!(fault(&["--oidc-issuer-url=http://id.lab", CLIENT]).contains("must begin with https://"));
        assert!(fault(&[ISSUER, CLIENT, "--oidc-signing-algs=HS256"]).contains("must be one of RS256"));
        assert!(fault(&[ISSUER, CLIENT, "--oidc-required-claim=hd"]).contains("claim=value"));
        assert!(fault(&["--authentication-config=/nowhere/a.yaml"]).contains("/nowhere/a.yaml"));
        let hook = "--authentication-token-webhook-config-file=/hook";
        assert!(fault(&[hook, "--authentication-token-webhook-cache-ttl=soon"]).contains("cache-ttl \"soon\""));
        assert!(fault(&[hook, "--authentication-token-webhook-version=v2"]).contains("must be v1 or v1beta1"));
    }

    #[test]
    fn cache_ttl_accepts_days() {
        assert_eq!(ttl("--ttl", "1d").unwrap().as_secs(), 86_400);
    }
}
