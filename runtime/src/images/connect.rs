//! Connections to registries: names resolved without NSS, plain TCP or TLS with the host's certificate authorities.

use super::{Identity, ImageError, RegistriesConfig, registries};
use egress::tls::{Exemption, Verifier};
use egress::{Proxies, Route};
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

const CONNECT_PATIENCE: Duration = Duration::from_secs(15);

pub(super) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// How to speak to a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Security {
    Verified,
    /// TLS with whatever certificate.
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

    /// The way to a host, by a proxy or not.
    pub(super) fn route(&self, host: &str, port: u16, security: Security) -> Result<Route, ImageError> {
        let barred =
            |error: egress::Error| ImageError::Barred { host: format!("{host}:{port}"), reason: error.to_string() };
        self.proxies.route(security != Security::Plain, host, port).map_err(barred)
    }

    pub(super) async fn dial(
        &self,
        route: &Route,
        host: &str,
        port: u16,
        security: Security,
    ) -> Result<Box<dyn Io>, ImageError> {
        let unreachable = |reason: String| ImageError::Unreachable { host: format!("{host}:{port}"), reason };
        let dialing = async {
            let addresses = egress::resolve(route.next()).await.map_err(|error| unreachable(error.to_string()))?;
            let line = Box::pin(route.connect(&addresses)).await.map_err(|error| match error {
                // What a proxy refuses it refuses the next time, too.
                egress::Error::Refused { status: 400..500, .. } => {
                    ImageError::Barred { host: format!("{host}:{port}"), reason: error.to_string() }
                }
                other => unreachable(other.to_string()),
            })?;
            if security == Security::Plain {
                return Ok(Box::new(line) as Box<dyn Io>);
            }
            let name = ServerName::try_from(bare(host).to_owned()).map_err(|e| unreachable(e.to_string()))?;
            let connector = TlsConnector::from(Arc::new(self.tls(host, port, security)?));
            let tls = connector.connect(name, line).await.map_err(|e| unreachable(format!("TLS: {e}")))?;
            Ok(Box::new(tls) as Box<dyn Io>)
        };
        tokio::time::timeout(CONNECT_PATIENCE, dialing).await.unwrap_or_else(|_| Err(unreachable("timed out".into())))
    }

    fn tls(&self, host: &str, port: u16, security: Security) -> Result<ClientConfig, ImageError> {
        let verifier =
            if security == Security::Unverified { Verifier::any_certificate() } else { self.trust(host, port)? };
        let builder = verifier
            .into_builder(rustls::DEFAULT_VERSIONS)
            .map_err(|e| ImageError::Unsupported(format!("TLS: {e}")))?;
        let mut config = match setting(&self.identities, host, port) {
            Some(identity) => with_identity(builder, identity)?,
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(config)
    }

    /// The machine's authorities and the registry's own. Read anew each time, so that a changed bundle counts without a
    /// restart.
    fn trust(&self, host: &str, port: u16) -> Result<Verifier, ImageError> {
        let own = setting(&self.ca_files, host, port).map_or_else(|| Ok(Vec::new()), |file| certificates(file))?;
        let mut roots = egress::authorities();
        roots.add_parsable_certificates(own.iter().cloned());
        if roots.is_empty() {
            return Err(ImageError::Unsupported(
                "TLS without certificate authorities (install ca-certificates)".into(),
            ));
        }
        Ok(Verifier::new(roots).with_pinned(own, Exemption::Issuer))
    }
}

/// Of the port, of the host whatever its port, of Docker Hub by its other names, or of all.
fn setting<'t, T>(table: &'t BTreeMap<String, T>, host: &str, port: u16) -> Option<&'t T> {
    table.get(&format!("{host}:{port}")).or_else(|| registries::of(table, host))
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

/// Read anew each time, like the authorities.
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

/// Without the brackets that IPv6 addresses have in URLs.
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
    fn loopback_has_many_names() {
        for host in ["localhost", "127.0.0.1", "127.1.2.3", "[::1]", "::1"] {
            assert!(is_loopback(host), "{host}");
        }
        assert!(!is_loopback("registry.example"));
    }
}
