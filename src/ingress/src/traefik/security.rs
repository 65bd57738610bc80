//! TLSOptions: which TLS clients come by, and what they show. A field that is not listed here cannot be followed. Pure.

use objects::traefik::TLSOption;
use proxy::{Demand, Security};
use serde::Deserialize;

/// They have no effect.
const NEEDLESS: [&str; 6] = [
    "alpnProtocols",
    "curvePreferences",
    "disableSessionTickets",
    "maxVersion",
    "preferServerCipherSuites",
    "sniStrict",
];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Written {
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
pub(crate) struct Handshake {
    pub(crate) security: Security,
    /// With the certificates of authorities.
    pub(crate) secrets: Vec<String>,
    pub(crate) demand: Demand,
    /// Fields that say nothing to rk.
    pub(crate) needless: Vec<&'static str>,
}

pub(crate) fn read(option: &TLSOption) -> Result<Handshake, String> {
    let (mut spec, mut needless) = (option.spec.clone(), NEEDLESS.to_vec());
    needless.retain(|name| spec.as_object_mut().is_some_and(|fields| fields.remove(*name).is_some()));
    let Written { min_version, cipher_suites, client_auth } =
        serde_json::from_value(spec).map_err(|error| error.to_string())?;
    let is_latest = match min_version.as_deref() {
        Some("VersionTLS13") => true,
        // There is nothing before 1.2.
        None | Some("" | "VersionTLS10" | "VersionTLS11" | "VersionTLS12") => false,
        Some(other) => return Err(format!("minVersion {other:?} is not known")),
    };
    let ClientAuth { secret_names: secrets, client_auth_type } = client_auth;
    let demand = match client_auth_type.as_deref().unwrap_or_default() {
        "" if secrets.is_empty() => Demand::Nothing,
        "" | "RequireAndVerifyClientCert" => Demand::Connection,
        "VerifyClientCertIfGiven" => Demand::Optional,
        "NoClientCert" => Demand::Nothing,
        other => return Err(format!("clientAuthType {other:?} is not known to rk")),
    };
    if demand != Demand::Nothing && secrets.is_empty() {
        return Err("clientAuth takes secretNames".to_owned());
    }
    let secrets = if demand == Demand::Nothing { Vec::new() } else { secrets };
    Ok(Handshake { security: Security { is_latest, suites: cipher_suites }, secrets, demand, needless })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn what_clients_come_by_is_as_the_option_says() {
        let read = |spec: Value| read(&TLSOption { spec, ..TLSOption::default() });
        let found = read(json!({"minVersion": "VersionTLS13", "sniStrict": true, "cipherSuites": ["A"]})).unwrap();
        assert_eq!(found.security, Security { is_latest: true, suites: vec!["A".to_owned()] });
        assert_eq!((found.demand, found.secrets.len(), &found.needless[..]), (Demand::Nothing, 0, &["sniStrict"][..]));
        let auth = |kind: Option<&str>| read(json!({"clientAuth": {"secretNames": ["ca"], "clientAuthType": kind}}));
        assert_eq!(auth(None).unwrap().demand, Demand::Connection);
        assert_eq!(auth(Some("VerifyClientCertIfGiven")).unwrap().demand, Demand::Optional);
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
