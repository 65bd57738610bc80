//! TLSOptions: TLS versions, cipher suites and client certificates. Fields that are not listed here are unsupported.

use objects::traefik::TLSOption;
use proxy::{ClientAuthMode, TlsProtocolConfig};
use serde::Deserialize;

/// Fields that have no effect.
const IGNORED: [&str; 6] = [
    "alpnProtocols",
    "curvePreferences",
    "disableSessionTickets",
    "maxVersion",
    "preferServerCipherSuites",
    "sniStrict",
];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct TlsOptionSpec {
    min_version: Option<String>,
    #[serde(default)]
    cipher_suites: Vec<String>,
    #[serde(default)]
    client_auth: ClientAuth,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct ClientAuth {
    secret_names: Vec<String>,
    client_auth_type: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TlsSettings {
    pub(crate) security: TlsProtocolConfig,
    /// The Secrets with the CA certificates.
    pub(crate) secrets: Vec<String>,
    pub(crate) demand: ClientAuthMode,
    /// The fields that are ignored.
    pub(crate) ignored: Vec<&'static str>,
}

pub(crate) fn read(option: &TLSOption) -> Result<TlsSettings, String> {
    let (mut spec, mut ignored) = (option.spec.clone(), IGNORED.to_vec());
    ignored.retain(|name| spec.as_object_mut().is_some_and(|fields| fields.remove(*name).is_some()));
    let TlsOptionSpec { min_version, cipher_suites, client_auth } =
        serde_json::from_value(spec).map_err(|error| error.to_string())?;
    let is_latest = match min_version.as_deref() {
        Some("VersionTLS13") => true,
        // Versions before TLS 1.2 are never offered.
        None | Some("" | "VersionTLS10" | "VersionTLS11" | "VersionTLS12") => false,
        Some(other) => return Err(format!("unknown minVersion {other:?}")),
    };
    let ClientAuth { secret_names: secrets, client_auth_type } = client_auth;
    let demand = match client_auth_type.as_deref().unwrap_or_default() {
        "" if secrets.is_empty() => ClientAuthMode::Nothing,
        "" | "RequireAndVerifyClientCert" => ClientAuthMode::Connection,
        "VerifyClientCertIfGiven" => ClientAuthMode::Optional,
        "NoClientCert" => ClientAuthMode::Nothing,
        other => return Err(format!("clientAuthType {other:?} is not supported")),
    };
    if demand != ClientAuthMode::Nothing && secrets.is_empty() {
        return Err("clientAuth requires secretNames".to_owned());
    }
    let secrets = if demand == ClientAuthMode::Nothing { Vec::new() } else { secrets };
    Ok(TlsSettings { security: TlsProtocolConfig { is_latest, suites: cipher_suites }, secrets, demand, ignored })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn parses_tls_versions_and_client_auth() {
        let read = |spec: Value| read(&TLSOption { spec, ..TLSOption::default() });
        let found = read(json!({"minVersion": "VersionTLS13", "sniStrict": true, "cipherSuites": ["A"]})).unwrap();
        assert_eq!(found.security, TlsProtocolConfig { is_latest: true, suites: vec!["A".to_owned()] });
        assert_eq!(
            (found.demand, found.secrets.len(), &found.ignored[..]),
            (ClientAuthMode::Nothing, 0, &["sniStrict"][..])
        );
        let auth = |kind: Option<&str>| read(json!({"clientAuth": {"secretNames": ["ca"], "clientAuthType": kind}}));
        assert_eq!(auth(None).unwrap().demand, ClientAuthMode::Connection);
        assert_eq!(auth(Some("VerifyClientCertIfGiven")).unwrap().demand, ClientAuthMode::Optional);
        assert!(auth(Some("RequireAnyClientCert")).is_err());
        for spec in [
            json!({"minVersion": "SSL3"}),
            json!({"pins": []}),
            json!({"clientAuth": {"clientAuthType": "RequireAndVerifyClientCert"}}),
        ] {
            assert!(read(spec.clone()).is_err(), "{spec}");
        }
    }
}
