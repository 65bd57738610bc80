//! The backend of an aggregated APIService, and connections to it.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderValue, Request, header::ACCEPT};
use http_body_util::Full;
use k8s_openapi::ByteString;
use objects::{kinds::version_rank, status::Status};
use parking_lot::Mutex;
use rustls::{ClientConfig, pki_types::ServerName};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;

use super::{Aggregator, identity_headers};
use crate::{
    access::authn::{User, user::MASTERS},
    persistence::cache::CacheEntry,
    state::{ServerState, service_resolver::ServiceResolver},
    support::{
        dial::NodeStream,
        outbound::{
            CallLimits, OutboundClient, error_chain,
            tls::{self, TrustRoots},
        },
        webhook_client,
    },
};

pub(crate) const PREFIX: &str = "apiregistration.k8s.io/apiservices";
/// The timeout for this server's own requests; the same as upstream's.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a resource list or OpenAPI document.
const MAX_DOCUMENT_BYTES: usize = 16 << 20;
/// How long a backend's resource list is cached.
const DISCOVERY_TTL: Duration = Duration::from_secs(60);
/// How long a backend is skipped after it failed to respond.
const RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
struct StoredApiService {
    spec: BackendSpec,
    #[serde(default)]
    status: BackendStatus,
}

/// The spec of an APIService.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct BackendSpec {
    pub(crate) group: String,
    pub(crate) version: String,
    pub(crate) service: Option<Service>,
    ca_bundle: Option<ByteString>,
    #[serde(rename = "insecureSkipTLSVerify")]
    insecure: bool,
    group_priority_minimum: i64,
    version_priority: i64,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    pub(crate) namespace: String,
    pub(crate) name: String,
    port: Option<u16>,
}

impl Service {
    pub(crate) fn port(&self) -> u16 {
        self.port.unwrap_or(443)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct BackendStatus {
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

/// The backend's last known resource list.
#[derive(Debug, Clone, Default)]
pub(super) struct DiscoveredResources {
    /// The `resources` of the backend's APIResourceList.
    pub(super) resources: Vec<Value>,
    pub(super) is_current: bool,
}

/// An extension API server that serves one group version.
pub(crate) struct ApiServiceBackend {
    pub(crate) spec: BackendSpec,
    pub(crate) service: Service,
    /// Whether the last availability check succeeded.
    pub(crate) is_available: bool,
    resolver: Arc<ServiceResolver>,
    tls: Result<Tls, String>,
    listed: Arc<Mutex<Option<(Instant, DiscoveredResources)>>>,
}

struct Tls {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    /// The client for this server's own requests.
    outbound: OutboundClient,
}

impl ApiServiceBackend {
    /// The backend of an APIService; `None` for a local one.
    fn from_entry(
        aggregator: &Aggregator,
        state: &ServerState,
        entry: &CacheEntry,
        before: Option<&ApiServiceBackend>,
    ) -> Option<ApiServiceBackend> {
        let stored: StoredApiService = match entry.typed() {
            Ok(stored) => stored,
            Err(error) => {
                tracing::error!(service = entry.name(), %error, "cannot decode APIService; ignoring it");
                return None;
            }
        };
        let spec = stored.spec;
        let service = spec.service.clone()?;
        let resolver = ServiceResolver::new(
            &state.watch_cache,
            &state.dialer,
            (&service.namespace, &service.name),
            service.port(),
        );
        let mut conditions = stored.status.conditions.iter();
        Some(ApiServiceBackend {
            is_available: conditions.any(|condition| condition.kind == "Available" && condition.status == "True"),
            tls: tls_of(aggregator, state, &spec, &resolver),
            resolver: Arc::new(resolver),
            listed: before.map(|before| before.listed.clone()).unwrap_or_default(),
            service,
            spec,
        })
    }

    /// The name of its APIService.
    pub(crate) fn name(&self) -> String {
        format!("{}.{}", self.spec.version, self.spec.group)
    }

    pub(crate) fn group_version(&self) -> String {
        format!("{}/{}", self.spec.group, self.spec.version)
    }

    pub(super) fn host(&self) -> String {
        self.resolver.host()
    }

    /// Opens a TLS connection with the front-proxy certificate.
    pub(super) async fn open(&self) -> io::Result<Box<dyn NodeStream>> {
        let tls = self.tls.as_ref().map_err(|why| io::Error::other(why.clone()))?;
        let opening = async {
            let stream = self.resolver.clone().open().await?;
            TlsConnector::from(tls.config.clone()).connect(tls.name.clone(), stream).await
        };
        let opened = tokio::time::timeout(REQUEST_TIMEOUT, opening).await;
        Ok(Box::new(opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?))
    }

    /// Fetches a document as this server's own user.
    ///
    /// # Errors
    /// A human-readable reason.
    pub(crate) async fn get(&self, path: &str) -> Result<Bytes, String> {
        let tls = self.tls.as_ref().map_err(Clone::clone)?;
        let url = format!("https://{}:{}{path}", self.host(), self.service.port());
        let mut request = Request::get(&url).body(Full::default()).map_err(|error| error.to_string())?;
        request.headers_mut().insert(ACCEPT, HeaderValue::from_static("application/json"));
        let requester = User::new("system:kube-aggregator", [MASTERS]);
        identity_headers::set_user(request.headers_mut(), &requester).map_err(|status| status.to_string())?;
        let response = tls
            .outbound
            .send(request, CallLimits { timeout: REQUEST_TIMEOUT, max_response_bytes: MAX_DOCUMENT_BYTES })
            .await;
        let response = response.map_err(|error| {
            format!("failing or missing response from {url}: Get \"{url}\": {}", webhook_client::reason(&error))
        })?;
        if !response.status().is_success() {
            let status = response.status().as_u16();
            return Err(format!("failing or missing response from {url}: bad status from {url}: {status}"));
        }
        Ok(response.into_body())
    }

    /// The backend's resources. They are cached, and not fetched while the backend is unavailable.
    pub(super) async fn listed(&self) -> DiscoveredResources {
        let known = self.listed.lock().clone();
        if let Some((at, listed)) = &known
            && at.elapsed() < if listed.is_current { DISCOVERY_TTL } else { RETRY_DELAY }
        {
            return DiscoveredResources { is_current: listed.is_current && self.is_available, ..listed.clone() };
        }
        let before = known.map(|(_, listed)| listed).unwrap_or_default();
        if !self.is_available {
            return DiscoveredResources { is_current: false, ..before };
        }
        let listed = match self.get(&format!("/apis/{}", self.group_version())).await {
            Ok(document) => DiscoveredResources { resources: resources(&document), is_current: true },
            Err(error) => {
                tracing::debug!(
                    group_version = self.group_version(),
                    error,
                    "cannot fetch the resource list of the extension API server"
                );
                DiscoveredResources { is_current: false, ..before }
            }
        };
        *self.listed.lock() = Some((Instant::now(), listed.clone()));
        listed
    }
}

fn resources(document: &[u8]) -> Vec<Value> {
    #[derive(Deserialize)]
    struct List {
        #[serde(default)]
        resources: Vec<Value>,
    }
    serde_json::from_slice(document).map_or_else(|_| Vec::new(), |list: List| list.resources)
}

fn tls_of(
    aggregator: &Aggregator,
    state: &ServerState,
    spec: &BackendSpec,
    resolver: &ServiceResolver,
) -> Result<Tls, String> {
    let _home = state.runtime.enter();
    let trust = if spec.insecure { TrustRoots::Insecure } else { webhook_client::trust(spec.ca_bundle.as_ref())? };
    let identity = aggregator.identity.load_full();
    let config = tls::config(&trust, identity.as_deref()).map_err(|error| error_chain(&error))?;
    let name = ServerName::try_from(resolver.host()).map_err(|error| error.to_string())?;
    let outbound = OutboundClient::to_service(&trust, identity.as_deref(), name.clone(), resolver.clone().opener());
    Ok(Tls { config: Arc::new(config), name, outbound: outbound.map_err(|error| error_chain(&error))? })
}

/// The backend of an APIService, rebuilt only when the object changes.
fn cached_backend(
    aggregator: &Aggregator,
    state: &ServerState,
    entry: &Arc<CacheEntry>,
) -> Option<Arc<ApiServiceBackend>> {
    let mut known = aggregator.backends.lock();
    let before = known.get(&entry.key);
    if let Some((_, remote)) = before.filter(|(known, _)| Arc::ptr_eq(known, entry)) {
        return remote.clone();
    }
    let remote =
        ApiServiceBackend::from_entry(aggregator, state, entry, before.and_then(|(_, remote)| remote.as_deref()))
            .map(Arc::new);
    known.insert(entry.key.clone(), (entry.clone(), remote.clone()));
    remote
}

/// Evicts deleted APIServices if the cache has more than `existing` entries.
fn evict_deleted(aggregator: &Aggregator, state: &ServerState, existing: usize) {
    let mut known = aggregator.backends.lock();
    if known.len() > existing
        && let Ok(cache) = state.watch_cache.kind(PREFIX)
    {
        known.retain(|key, _| cache.get(key).is_some());
    }
}

/// The backend of a group version that this server does not serve itself.
pub(crate) fn find(
    aggregator: &Aggregator,
    state: &ServerState,
    group_version: &str,
) -> Result<Option<Arc<ApiServiceBackend>>, Status> {
    let Some((group, version)) = group_version.split_once('/') else { return Ok(None) };
    if state.registry.load().serves(group_version) {
        return Ok(None);
    }
    let entry = state.watch_cache.kind(PREFIX)?.get(&format!("{version}.{group}"));
    Ok(entry.and_then(|entry| cached_backend(aggregator, state, &entry)))
}

/// A group's priority: the highest of its versions.
pub(super) fn group_priority<'r>(versions: impl IntoIterator<Item = &'r Arc<ApiServiceBackend>>) -> i64 {
    versions.into_iter().map(|remote| remote.spec.group_priority_minimum).max().unwrap_or(0)
}

/// All backends, sorted by group priority and name, with each group's preferred version first.
pub(crate) fn all(aggregator: &Aggregator, state: &ServerState) -> Result<Vec<Arc<ApiServiceBackend>>, Status> {
    let entries = state.watch_cache.kind(PREFIX)?.list("", |entry| !entry.undecryptable).entries;
    evict_deleted(aggregator, state, entries.len());
    let table = state.registry.load();
    let mut all: Vec<_> = entries.iter().filter_map(|entry| cached_backend(aggregator, state, entry)).collect();
    all.retain(|remote| !table.serves(&remote.group_version()));
    let priority = |group: &str| group_priority(all.iter().filter(|remote| remote.spec.group == group));
    let mut sorted: Vec<(i64, Arc<ApiServiceBackend>)> =
        all.iter().map(|remote| (-priority(&remote.spec.group), remote.clone())).collect();
    sorted.sort_by(|(a_first, a), (b_first, b)| {
        let by_group = a_first.cmp(b_first).then_with(|| a.spec.group.cmp(&b.spec.group));
        let by_priority = by_group.then_with(|| b.spec.version_priority.cmp(&a.spec.version_priority));
        by_priority.then_with(|| version_rank(&b.spec.version).cmp(&version_rank(&a.spec.version)))
    });
    Ok(sorted.into_iter().map(|(_, remote)| remote).collect())
}
