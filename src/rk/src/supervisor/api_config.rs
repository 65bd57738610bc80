//! Builds the API server's configuration.

use super::dialer::KubeletDialer;
use super::serving_certificate::ServingCertificate;
use crate::config::ServerConfig;
use anyhow::Context;
use apiserver::{Limits, ServiceAccountConfig, TolerationSeconds};
use pki::Ca;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use storage::Store;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

pub(super) fn api_config(
    config: &ServerConfig,
    port: u16,
    store: &Store,
    ca: &Ca,
    signing_key: &str,
    serving: Arc<ServingCertificate>,
    dialer: &KubeletDialer,
) -> anyhow::Result<apiserver::Config> {
    let signing_key =
        PrivatePkcs8KeyDer::from_pem_slice(signing_key.as_bytes()).context("cannot read service-account.key")?;
    let issuer = format!("https://kubernetes.default.svc.{}", config.network.domain);
    Ok(apiserver::Config {
        store: store.clone(),
        service_cidrs: config.network.families().map(|(_, services)| services).collect(),
        node_ports: config.node_ports.clone(),
        advertise: SocketAddr::new(config.advertise, port),
        serving,
        cipher_suites: config.cipher_suites.clone(),
        client_ca_pem: ca.cert_pem().to_owned(),
        service_accounts: ServiceAccountConfig {
            audiences: vec![issuer.clone(), "https://kubernetes.default.svc".into(), "rk".into()],
            issuer,
            signing_key: signing_key.secret_pkcs8_der().to_vec(),
            max_expiration: YEAR,
        },
        tokens: Vec::new(),
        dialer: Arc::new(dialer.clone()),
        anonymous: true,
        event_ttl: config.waits.event_ttl,
        toleration_seconds: TolerationSeconds {
            not_ready: config.waits.default_not_ready_toleration_seconds,
            unreachable: config.waits.default_unreachable_toleration_seconds,
        },
        compaction_interval: config.timings.compaction,
        audit: config.audit.clone(),
        limits: limits(runtime::open_files::raise().context("cannot raise the open file limit")?),
        version: host::version(),
    })
}

/// Limits connections to half of the open file limit. The rest is for the datastore, pods and proxied backends.
fn limits(open_files: u64) -> Limits {
    let usual = Limits::default();
    let remaining = usize::try_from(open_files / 2).unwrap_or(usize::MAX);
    Limits { connections: usual.connections.min(remaining).max(64), ..usual }
}
