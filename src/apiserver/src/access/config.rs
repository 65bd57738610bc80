//! The configuration that the executable passes to [`crate::ApiServer::start`]. It is fully resolved: the API server
//! reads no files and looks up no names for it.

use std::{net::SocketAddr, ops::RangeInclusive, sync::Arc, time::Duration};

use ipnet::IpNet;
use rustls::{SupportedCipherSuite, server::ResolvesServerCert};

use crate::{
    access::audit::AuditSettings,
    support::{dial::NodeDialer, limits::Limits, user::User},
};

/// Everything an API server needs to run.
pub struct Config {
    /// The replicated store. Only the API server reads or writes keys below `/registry/`.
    pub store: storage::Store,
    /// The CIDRs from which cluster IPs are allocated. The first is the primary one.
    pub service_cidrs: Vec<IpNet>,
    /// The range from which node ports are allocated.
    pub node_ports: RangeInclusive<u16>,
    /// Address and port of this server as pods and other nodes reach it; the endpoint of the `kubernetes` Service.
    pub advertise: SocketAddr,
    /// Chooses the serving certificate at each handshake, so that a rotated one is used without a restart.
    pub serving: Arc<dyn ResolvesServerCert>,
    /// The allowed cipher suites. A TLS version without any suite is disabled.
    pub cipher_suites: Vec<SupportedCipherSuite>,
    /// PEM bundle of the CAs that are trusted for client certificates (user = CN, groups = O).
    pub client_ca_pem: String,
    /// How service-account tokens are signed and verified.
    pub service_accounts: ServiceAccountConfig,
    /// Static bearer tokens, such as join and bootstrap tokens.
    pub tokens: Vec<StaticToken>,
    /// Opens connections to the kubelet API of nodes.
    pub dialer: Arc<dyn NodeDialer>,
    /// Whether requests without credentials are served as `system:anonymous`.
    pub anonymous: bool,
    /// How long an Event is kept.
    pub event_ttl: Duration,
    /// The default tolerations of pods for unhealthy nodes.
    pub toleration_seconds: TolerationSeconds,
    /// The interval between compactions of the store's history. Compaction is skipped if nothing was written.
    pub compaction_interval: Duration,
    /// Concurrency and memory limits.
    pub limits: Limits,
    /// Audit logging; `None` disables it.
    pub audit: Option<AuditSettings>,
    /// Version shown by `/version`, for example `v1.37.0+rk0.2.0`.
    pub version: String,
}

/// The default `tolerationSeconds` that are added to new pods.
#[derive(Clone, Copy, Debug)]
pub struct TolerationSeconds {
    /// For a node that is not ready.
    pub not_ready: i64,
    /// For a node that is unreachable.
    pub unreachable: i64,
}

impl Default for TolerationSeconds {
    fn default() -> Self {
        Self { not_ready: 300, unreachable: 300 }
    }
}

/// Keys and names for service-account tokens.
pub struct ServiceAccountConfig {
    /// `iss` of the tokens, for example `https://kubernetes.default.svc.cluster.local`.
    pub issuer: String,
    /// The audiences that this server accepts. The first is the default for new tokens.
    pub audiences: Vec<String>,
    /// PKCS#8 DER of the signing key: ECDSA P-256 (ES256) or RSA (RS256).
    pub signing_key: Vec<u8>,
    /// The maximum lifetime of a requested token.
    pub max_expiration: Duration,
}

/// A static bearer token and its user.
#[derive(Clone)]
pub struct StaticToken {
    /// The secret, compared in constant time.
    pub secret: String,
    /// The user that the token authenticates.
    pub user: User,
}
