//! ServersTransports: how connections to backends are secured, and their timeouts.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;

use super::middlewares::read;
use super::{PROVIDER, ServersTransport, Traefik, resolve_reference};

/// Fields that have no effect. rk offers only TLS 1.2 and 1.3, and has one connection pool.
const IGNORED: [&str; 4] = ["cipherSuites", "maxIdleConnsPerHost", "maxVersion", "minVersion"];

/// A field that is not listed here may be a restriction, so it makes the transport unusable.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(crate) struct Transport {
    pub(crate) server_name: String,
    pub(crate) insecure_skip_verify: bool,
    #[serde(rename = "rootCAs")]
    pub(crate) root_cas: Vec<RootCa>,
    #[serde(rename = "rootCAsSecrets")]
    pub(crate) root_ca_secrets: Vec<String>,
    pub(crate) certificates_secrets: Vec<String>,
    #[serde(rename = "peerCertURI")]
    pub(crate) peer_cert_uri: String,
    pub(crate) forwarding_timeouts: Value,
    #[serde(skip)]
    pub(crate) ignored: Vec<&'static str>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(crate) struct RootCa {
    pub(crate) secret: Option<String>,
    pub(crate) config_map: Option<String>,
}

impl Transport {
    pub(crate) fn read(spec: &Value) -> Result<Self, String> {
        let (mut fields, mut ignored) = (spec.as_object().cloned().unwrap_or_default(), IGNORED.to_vec());
        ignored.retain(|name| fields.remove(*name).is_some());
        // HTTPS backends always get HTTP/1.1.
        fields.remove("disableHTTP2");
        Ok(Self { ignored, ..read::<Self>(&Value::Object(fields))? })
    }

    /// The Secrets with CA certificates.
    pub(crate) fn ca_secrets(&self) -> impl Iterator<Item = &String> {
        self.root_ca_secrets.iter().chain(self.root_cas.iter().filter_map(|ca| ca.secret.as_ref()))
    }

    pub(crate) fn ca_config_maps(&self) -> impl Iterator<Item = &String> {
        self.root_cas.iter().filter_map(|ca| ca.config_map.as_ref())
    }

    /// Whether a setting enables verification of the backend's certificate, or depends on it.
    pub(crate) fn verifies(&self) -> bool {
        let has_names = !self.server_name.is_empty() || !self.peer_cert_uri.is_empty();
        let has_certificates = self.root_cas.len() + self.root_ca_secrets.len() + self.certificates_secrets.len() > 0;
        !self.insecure_skip_verify && (has_names || has_certificates)
    }
}

impl Traefik {
    /// Resolves `NAME` in namespace `home`, or `NAMESPACE-NAME@kubernetescrd`.
    pub(crate) fn transport(
        &self,
        home: &str,
        name: &str,
        permits: impl Fn(&str, &str) -> bool,
    ) -> Option<&ServersTransport> {
        let found = if name.ends_with(PROVIDER) {
            resolve_reference(&self.transports, name, permits)
        } else {
            self.transports.get(&format!("{home}/{name}"))
        };
        found.map(|transport| &**transport)
    }

    fn transport_references(&self, names: impl Fn(&Transport) -> Vec<String>) -> BTreeSet<(String, String)> {
        let mut all = BTreeSet::new();
        for object in self.transports.values() {
            let Ok(transport) = Transport::read(&object.spec) else { continue };
            let namespace = object.metadata.namespace.clone().unwrap_or_default();
            all.extend(names(&transport).into_iter().map(|name| (namespace.clone(), name)));
        }
        all
    }

    pub(super) fn transport_secrets(&self) -> BTreeSet<(String, String)> {
        self.transport_references(|one| one.ca_secrets().chain(&one.certificates_secrets).cloned().collect())
    }

    /// The ConfigMaps that the objects refer to, by namespace and name.
    pub(crate) fn config_maps(&self) -> BTreeSet<(String, String)> {
        self.transport_references(|one| one.ca_config_maps().cloned().collect())
    }
}
