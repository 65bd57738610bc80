//! The `forwardAuth` Middleware: an external service authorizes each request.

use proxy::extension::ORIGINAL_METHOD;
use proxy::has_known_variables;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::middlewares::read;
use super::{Transport, paths};
use crate::annotations::{ExternalAuthService, ParsedAnnotations};
use crate::namespace_budgets::Budget;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct ForwardAuth {
    address: String,
    auth_request_headers: Vec<String>,
    auth_response_headers: Vec<String>,
    auth_response_headers_regex: String,
    add_auth_cookies_to_response: Vec<String>,
    #[serde(rename = "authSigninURL")]
    sign_in: Option<String>,
    preserve_request_method: bool,
    forward_body: bool,
    tls: ClientTls,
    /// Forwarded headers are kept only from the IngressClass's trusted proxies.
    #[serde(rename = "trustForwardHeader")]
    _trust: Option<IgnoredAny>,
    #[serde(rename = "preserveLocationHeader")]
    _location: Option<IgnoredAny>,
    #[serde(rename = "maxResponseBodySize")]
    _response_size: Option<IgnoredAny>,
    /// It applies only with `forwardBody`.
    #[serde(rename = "maxBodySize")]
    _request_size: Option<IgnoredAny>,
    /// It names the user in Traefik's access log.
    #[serde(rename = "headerField")]
    _user: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct ClientTls {
    ca_secret: Option<String>,
    cert_secret: Option<String>,
    insecure_skip_verify: bool,
    #[serde(rename = "caOptional")]
    _optional: Option<IgnoredAny>,
}

/// Applies a Middleware in namespace `home`.
pub(super) fn apply(
    parsed: &mut ParsedAnnotations,
    home: &str,
    spec: &Value,
    budget: Budget<'_>,
) -> Result<(), String> {
    let auth: ForwardAuth = read(spec)?;
    let mut service = ExternalAuthService::from_url(&auth.address).ok_or("address is not a valid HTTP or HTTPS URL")?;
    if parsed.external_auth.is_some() {
        return Err("the route already has external authentication".to_owned());
    }
    if !auth.sign_in.as_deref().is_none_or(has_known_variables) {
        return Err("authSigninURL contains variables".to_owned());
    }
    if auth.forward_body {
        return Err("forwardBody is not supported".to_owned());
    }
    paths::bounded(&auth.auth_request_headers)?;
    paths::bounded(&auth.add_auth_cookies_to_response)?;
    let pattern = Some(auth.auth_response_headers_regex).filter(|pattern| !pattern.is_empty());
    if let Some(pattern) = &pattern {
        budget.check(pattern)?;
    }
    if pattern.is_some() || auth.preserve_request_method {
        // Older nodes would let clients set the matching headers, or would send an invalid method.
        parsed.options.extension_restricts_access = true;
    }
    parsed.options.traefik.auth_headers_pattern = pattern;
    parsed.options.traefik.auth_cookies = auth.add_auth_cookies_to_response;
    let config = &mut service.external_auth;
    (config.heard, config.told) = (auth.auth_request_headers, auth.auth_response_headers);
    (config.sign_in, config.speaks) = (auth.sign_in.filter(|url| !url.is_empty()), true);
    if auth.preserve_request_method {
        config.method = ORIGINAL_METHOD.to_owned();
    }
    let ClientTls { ca_secret, cert_secret, insecure_skip_verify, .. } = auth.tls;
    let names = |secret: Option<String>| secret.into_iter().filter(|name| !name.is_empty()).collect::<Vec<_>>();
    let (root_ca_secrets, certificates_secrets) = (names(ca_secret), names(cert_secret));
    parsed.traefik.auth_transport =
        Some(Transport { insecure_skip_verify, root_ca_secrets, certificates_secrets, ..Transport::default() });
    service.referrer_namespace = Some(home.to_owned());
    parsed.external_auth = Some(service);
    Ok(())
}
