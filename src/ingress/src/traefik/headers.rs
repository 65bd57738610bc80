//! The `headers` Middleware. Fields that are not listed here are unsupported.

use std::collections::BTreeMap;

use proxy::Cors;
use proxy::internal::Options;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::middlewares::read;

pub(super) const ORIGIN_PATTERNS: &str = "accessControlAllowOriginListRegex";
/// Common fields that are ignored. Traefik or browsers have deprecated them, or they name the headers by which an
/// upstream proxy indicates TLS.
const IGNORED: [&str; 10] = [
    // The Middleware reports this one. Without it, browsers deny the origins that it would allow.
    ORIGIN_PATTERNS,
    "featurePolicy",
    "hostsProxyHeaders",
    "isDevelopment",
    "publicKey",
    "sslForceHost",
    "sslHost",
    "sslProxyHeaders",
    "sslRedirect",
    "sslTemporaryRedirect",
];

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct Headers {
    custom_request_headers: BTreeMap<String, String>,
    custom_response_headers: BTreeMap<String, String>,
    access_control_allow_credentials: bool,
    access_control_allow_headers: Vec<String>,
    access_control_allow_methods: Vec<String>,
    access_control_allow_origin_list: Vec<String>,
    access_control_expose_headers: Vec<String>,
    access_control_max_age: Option<u64>,
    allowed_hosts: Vec<String>,
    sts_seconds: u64,
    sts_include_subdomains: bool,
    sts_preload: bool,
    frame_deny: bool,
    custom_frame_options_value: String,
    content_type_nosniff: bool,
    browser_xss_filter: bool,
    #[serde(rename = "customBrowserXSSValue")]
    custom_browser_xss_value: String,
    content_security_policy: String,
    content_security_policy_report_only: String,
    referrer_policy: String,
    permissions_policy: String,
    /// Cross-origin responses always have a Vary header.
    #[serde(rename = "addVaryHeader")]
    _vary: Option<IgnoredAny>,
    /// HSTS is sent only over TLS (RFC 6797 section 7.2).
    #[serde(rename = "forceSTSHeader")]
    _force: Option<IgnoredAny>,
}

/// Applies a `headers` Middleware.
pub(super) fn write(options: &mut Options, spec: &Value) -> Result<(), String> {
    let mut spec = spec.clone();
    if let Some(fields) = spec.as_object_mut() {
        fields.retain(|name, _| !IGNORED.contains(&name.as_str()));
    }
    let settings: Headers = read(&spec)?;
    if !settings.allowed_hosts.is_empty() {
        super::paths::bounded(&settings.allowed_hosts)?;
        if !options.traefik.allowed_hosts.is_empty() {
            return Err("the route already has allowedHosts".to_owned());
        }
        let hosts = settings.allowed_hosts;
        options.extension_restricts_access = true;
        options.traefik.allowed_hosts = hosts;
    }
    for (name, value) in settings.custom_request_headers {
        if name.eq_ignore_ascii_case("host") {
            options.host = Some(value);
        } else if value.is_empty() {
            options.request_headers.remove.push(name);
        } else {
            options.request_headers.set.push((name, value));
        }
    }
    let lasting = [(settings.sts_include_subdomains, "; includeSubDomains"), (settings.sts_preload, "; preload")];
    let lasting: String = lasting.into_iter().filter_map(|(is_wanted, text)| is_wanted.then_some(text)).collect();
    let either = |text: String, is_wanted: bool, usual: &str| {
        if text.is_empty() && is_wanted { usual.to_owned() } else { text }
    };
    let secure =
        if settings.sts_seconds > 0 { format!("max-age={}{lasting}", settings.sts_seconds) } else { String::new() };
    let response_headers = [
        ("Strict-Transport-Security", secure),
        ("X-Frame-Options", either(settings.custom_frame_options_value, settings.frame_deny, "DENY")),
        ("X-Content-Type-Options", either(String::new(), settings.content_type_nosniff, "nosniff")),
        ("X-XSS-Protection", either(settings.custom_browser_xss_value, settings.browser_xss_filter, "1; mode=block")),
        ("Content-Security-Policy", settings.content_security_policy),
        ("Content-Security-Policy-Report-Only", settings.content_security_policy_report_only),
        ("Referrer-Policy", settings.referrer_policy),
        ("Permissions-Policy", settings.permissions_policy),
    ];
    let response_headers = response_headers.into_iter().filter(|(_, value)| !value.is_empty());
    options.response_headers.set.extend(response_headers.map(|(name, value)| (name.to_owned(), value)));
    for (name, value) in settings.custom_response_headers {
        if value.is_empty() {
            options.response_headers.remove.push(name);
        } else {
            options.response_headers.set.push((name, value));
        }
    }
    if !settings.access_control_allow_origin_list.is_empty() {
        let expose = settings.access_control_expose_headers;
        options.cors = Some(Cors {
            origins: settings.access_control_allow_origin_list,
            methods: settings.access_control_allow_methods.join(", "),
            headers: settings.access_control_allow_headers.join(", "),
            expose: (!expose.is_empty()).then(|| expose.join(", ")),
            credentials: settings.access_control_allow_credentials,
            max_age: settings.access_control_max_age.unwrap_or(5),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn sets_security_headers() {
        let settings = json!({"contentSecurityPolicyReportOnly": "default-src 'self'", "browserXssFilter": true,
            "customBrowserXSSValue": "0", "isDevelopment": true, "referrerPolicy": "no-referrer"});
        let mut options = Options::default();
        write(&mut options, &settings).unwrap();
        let told: Vec<_> =
            options.response_headers.set.iter().map(|(name, value)| format!("{name}: {value}")).collect();
        let wanted = [
            "X-XSS-Protection: 0",
            "Content-Security-Policy-Report-Only: default-src 'self'",
            "Referrer-Policy: no-referrer",
        ];
        assert_eq!(told, wanted);
    }
}
