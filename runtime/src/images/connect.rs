//! Opens connections to registries, over plain TCP or over TLS with the host's CA certificates. Names are resolved
//! without NSS.

use super::endpoint::{Endpoint, split_port};
use super::{Identity, ImageError, RegistriesConfig, registries};
use egress::tls::{Exemption, Verifier};
use egress::{DialError, Proxies, Route};
use rustls::client::WantsClientCert;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ConfigBuilder};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// The transport security for a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum TransportSecurity {
    Verified,
    /// TLS without certificate verification.
    Unverified,
    Plain,
}

#[derive(Debug)]
pub(super) struct Dialer {
    proxies: Proxies,
    /// By `host` or `host:port`.
    ca_files: BTreeMap<String, PathBuf>,
    identities: BTreeMap<String, Identity>,
}

impl Dialer {
    pub(super) fn new(config: &RegistriesConfig) -> Self {
        Self {
            proxies: config.proxies.clone(),
            ca_files: config.ca_files.clone(),
            identities: config.identities.clone(),
        }
    }

    /// Whether to connect directly or through a proxy.
    pub(super) fn route(&self, host: &str, port: u16, security: TransportSecurity) -> Result<Route, ImageError> {
        let barred =
            |error: egress::Error| ImageError::Barred { host: format!("{host}:{port}"), reason: error.to_string() };
        self.proxies.route(security != TransportSecurity::Plain, host, port).map_err(barred)
    }

    /// Connects to `endpoint`, or to a token server or redirect target that it named.
    pub(super) async fn dial(
        &self,
        route: &Route,
        host: &str,
        port: u16,
        security: TransportSecurity,
        endpoint: &Endpoint,
    ) -> Result<Box<dyn Io>, ImageError> {
        let unreachable = |reason: String| ImageError::Unreachable { host: format!("{host}:{port}"), reason };
        let policy = endpoint.address_policy(host, port);
        let dialing = async {
            let barred = |reason: String| ImageError::Barred { host: format!("{host}:{port}"), reason };
            let line = route.dial(policy).await.map_err(|error| match error {
                DialError::ForbiddenAddress(_) => barred(format!(
                    "{error}; to use a local registry with a local token server, list the registry as an endpoint in \
                     registries.yaml"
                )),
                // A 4xx from the proxy is permanent.
                DialError::InvalidHost(_) | DialError::Connect(egress::Error::Refused { status: 400..500, .. }) => {
                    barred(error.to_string())
                }
                other => unreachable(other.to_string()),
            })?;
            if security == TransportSecurity::Plain {
                return Ok(Box::new(line) as Box<dyn Io>);
            }
            let name = ServerName::try_from(bare(host).to_owned()).map_err(|e| unreachable(e.to_string()))?;
            let connector = TlsConnector::from(Arc::new(self.tls(endpoint, host, port, security)?));
            let tls = connector.connect(name, line).await.map_err(|e| unreachable(format!("TLS: {e}")))?;
            Ok(Box::new(tls) as Box<dyn Io>)
        };
        tokio::time::timeout(CONNECT_TIMEOUT, dialing).await.unwrap_or_else(|_| Err(unreachable("timed out".into())))
    }

    fn tls(
        &self,
        endpoint: &Endpoint,
        host: &str,
        port: u16,
        security: TransportSecurity,
    ) -> Result<ClientConfig, ImageError> {
        let verifier = if security == TransportSecurity::Unverified {
            Verifier::any_certificate()
        } else {
            self.verifier(endpoint, host, port)?
        };
        let builder = verifier
            .into_builder(rustls::DEFAULT_VERSIONS)
            .map_err(|e| ImageError::Unsupported(format!("TLS: {e}")))?;
        let mut config = match settings(&self.identities, endpoint, host, port).first() {
            Some(identity) => with_identity(builder, identity)?,
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(config)
    }

    /// The system CAs plus the registry's own. They are reloaded each time, so that changes apply without a restart.
    fn verifier(&self, endpoint: &Endpoint, host: &str, port: u16) -> Result<Verifier, ImageError> {
        let mut own = Vec::new();
        for file in settings(&self.ca_files, endpoint, host, port) {
            own.extend(certificates(file)?);
        }

        let mut roots = egress::system_roots();
        roots.add_parsable_certificates(own.iter().cloned());
        if roots.is_empty() {
            return Err(ImageError::Unsupported(
                "TLS without certificate authorities (install ca-certificates)".into(),
            ));
        }
        Ok(Verifier::new(roots).with_pinned(own, Exemption::Issuer))
    }
}

/// The TLS settings for a connection, most specific first. As in containerd, the settings of an endpoint also apply to
/// its token server and its redirect targets.
fn settings<'t, T: PartialEq>(
    table: &'t BTreeMap<String, T>,
    endpoint: &Endpoint,
    host: &str,
    port: u16,
) -> Vec<&'t T> {
    let (endpoint_host, endpoint_port) = split_port(&endpoint.authority);
    let inherited = setting(table, endpoint_host, endpoint_port.unwrap_or(443));

    let mut found: Vec<&T> = setting(table, host, port).into_iter().chain(inherited).collect();
    found.dedup();
    found.sort_by_key(|value| table.get(registries::ANY) == Some(*value));
    found
}

/// Looks up a setting by `host:port`, then by host, by Docker Hub's aliases, and by the wildcard.
fn setting<'t, T>(table: &'t BTreeMap<String, T>, host: &str, port: u16) -> Option<&'t T> {
    table.get(&format!("{host}:{port}")).or_else(|| registries::lookup(table, host))
}

fn unreadable(file: &Path) -> impl Fn(pem::Error) -> ImageError + '_ {
    move |error| ImageError::Io {
        path: file.to_path_buf(),
        source: io::Error::new(io::ErrorKind::InvalidData, error.to_string()),
    }
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, ImageError> {
    let found = CertificateDer::pem_file_iter(file).map_err(unreadable(file))?;
    found.collect::<Result<_, _>>().map_err(unreadable(file))
}

/// Adds the client certificate, which is reloaded each time like the CAs.
fn with_identity(
    builder: ConfigBuilder<ClientConfig, WantsClientCert>,
    Identity { certificate, key }: &Identity,
) -> Result<ClientConfig, ImageError> {
    let secret = PrivateKeyDer::from_pem_file(key).map_err(unreadable(key))?;
    let refused = |error: rustls::Error| ImageError::Malformed {
        what: format!("{} with {}", certificate.display(), key.display()),
        reason: error.to_string(),
    };
    builder.with_client_auth_cert(certificates(certificate)?, secret).map_err(refused)
}

/// Strips the brackets of an IPv6 address in a URL.
fn bare(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Whether a registry's host is this machine.
pub(super) fn is_loopback(host: &str) -> bool {
    let bare = bare(host);
    bare == "localhost" || bare.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_loopback_hosts() {
        for host in ["localhost", "127.0.0.1", "127.1.2.3", "[::1]", "::1"] {
            assert!(is_loopback(host), "{host}");
        }
        assert!(!is_loopback("registry.example"));
    }

    #[test]
    fn a_token_server_inherits_only_the_settings_of_its_registry() {
        let table: BTreeMap<String, u8> = [("*".into(), 0), ("git.lab:5050".into(), 1), ("own.lab".into(), 2)].into();
        let found = |registry: &str, host: &str| {
            let endpoint = Endpoint::of_registry(registry, &RegistriesConfig::default());
            settings(&table, &endpoint, host, 443).into_iter().copied().collect::<Vec<u8>>()
        };

        assert_eq!(found("git.lab:5050", "git.lab"), [1, 0]);
        assert_eq!(found("git.lab:5050", "own.lab"), [2, 1]);
        assert_eq!(found("other.lab", "git.lab"), [0]);
    }
}
