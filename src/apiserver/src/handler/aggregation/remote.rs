//! One version of a group that somebody else serves, as its APIService describes it, and the ways there.

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Request, header::ACCEPT};
use http_body_util::Full;
use k8s_openapi::ByteString;
use objects::{kinds::version_rank, status::Status};
use rustls::{ClientConfig, pki_types::ServerName};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;

use super::{Aggregator, names};
use crate::{
    access::authn::{User, user::MASTERS},
    plain::{
        callout,
        dial::NodeStream,
        outbound::{
            Bounds, Outbound, chain,
            tls::{self, Trust},
        },
    },
    state::{State, way::Way},
    stored::cache::Entry,
};

pub(crate) const PREFIX: &str = "apiregistration.k8s.io/apiservices";
/// For questions that this server asks for itself, as upstream.
const PATIENCE: Duration = Duration::from_secs(5);
/// Largest list of resources, or OpenAPI document.
const LARGEST: usize = 16 << 20;
/// How long a list of resources is taken for what the other serves.
const FRESH: Duration = Duration::from_secs(60);
/// How long nobody waits for one that has just not answered.
const RETRY: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
struct Described {
    spec: Spec,
    #[serde(default)]
    status: Stated,
}

/// Whom an APIService names.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Spec {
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
struct Stated {
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

/// What the other said last that it serves.
#[derive(Debug, Clone, Default)]
pub(super) struct Listed {
    /// `resources` of its APIResourceList.
    pub(super) resources: Vec<Value>,
    pub(super) is_current: bool,
}

/// See the module.
pub(crate) struct Remote {
    pub(crate) spec: Spec,
    pub(crate) service: Service,
    /// Whether the last check found it answering.
    pub(crate) is_available: bool,
    way: Arc<Way>,
    tls: Result<Tls, String>,
    listed: Arc<Mutex<Option<(Instant, Listed)>>>,
}

struct Tls {
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    /// For this server's own questions.
    outbound: Outbound,
}

impl Remote {
    /// That of an APIService; `None` where this server answers itself.
    fn of(aggregator: &Aggregator, state: &State, entry: &Entry, before: Option<&Remote>) -> Option<Remote> {
        let described: Described = match entry.typed() {
            Ok(described) => described,
            Err(error) => {
                tracing::error!(service = entry.name(), %error, "an APIService cannot be read");
                return None;
            }
        };
        let spec = described.spec;
        let service = spec.service.clone()?;
        let way = Way::new(&state.hub, &state.dialer, (&service.namespace, &service.name), service.port());
        let mut conditions = described.status.conditions.iter();
        Some(Remote {
            is_available: conditions.any(|condition| condition.kind == "Available" && condition.status == "True"),
            tls: tls_of(aggregator, state, &spec, &way),
            way: Arc::new(way),
            listed: before.map(|before| before.listed.clone()).unwrap_or_default(),
            service,
            spec,
        })
    }

    /// That of its APIService.
    pub(crate) fn name(&self) -> String {
        format!("{}.{}", self.spec.version, self.spec.group)
    }

    pub(crate) fn group_version(&self) -> String {
        format!("{}/{}", self.spec.group, self.spec.version)
    }

    pub(super) fn host(&self) -> String {
        self.way.host()
    }

    /// A line to it, on which this server has shown who it is.
    pub(super) async fn open(&self) -> io::Result<Box<dyn NodeStream>> {
        let tls = self.tls.as_ref().map_err(|why| io::Error::other(why.clone()))?;
        let opening = async {
            let line = self.way.clone().open().await?;
            TlsConnector::from(tls.config.clone()).connect(tls.name.clone(), line).await
        };
        let opened = tokio::time::timeout(PATIENCE, opening).await;
        Ok(Box::new(opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?))
    }

    /// A document of it, as this server itself asks for it.
    ///
    /// # Errors
    /// Why there is none, for people.
    pub(crate) async fn get(&self, path: &str) -> Result<Bytes, String> {
        let tls = self.tls.as_ref().map_err(Clone::clone)?;
        let url = format!("https://{}:{}{path}", self.host(), self.service.port());
        let mut request = Request::get(&url).body(Full::default()).map_err(|error| error.to_string())?;
        request.headers_mut().insert(ACCEPT, HeaderValue::from_static("application/json"));
        let asking = User::new("system:kube-aggregator", [MASTERS]);
        names::introduce(request.headers_mut(), &asking).map_err(|status| status.to_string())?;
        let answer = tls.outbound.send(request, Bounds { time: PATIENCE, size: LARGEST }).await;
        let answer = answer.map_err(|error| {
            format!("failing or missing response from {url}: Get \"{url}\": {}", callout::reason(&error))
        })?;
        if !answer.status().is_success() {
            let status = answer.status().as_u16();
            return Err(format!("failing or missing response from {url}: bad status from {url}: {status}"));
        }
        Ok(answer.into_body())
    }

    /// What it serves: asked now and then, and not at all while it does not answer.
    pub(super) async fn listed(&self) -> Listed {
        let known = self.listed.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some((at, listed)) = &known
            && at.elapsed() < if listed.is_current { FRESH } else { RETRY }
        {
            return Listed { is_current: listed.is_current && self.is_available, ..listed.clone() };
        }
        let before = known.map(|(_, listed)| listed).unwrap_or_default();
        if !self.is_available {
            return Listed { is_current: false, ..before };
        }
        let listed = match self.get(&format!("/apis/{}", self.group_version())).await {
            Ok(document) => Listed { resources: resources(&document), is_current: true },
            Err(error) => {
                tracing::debug!(
                    group_version = self.group_version(),
                    error,
                    "the resources of another server are unknown"
                );
                Listed { is_current: false, ..before }
            }
        };
        *self.listed.lock().unwrap_or_else(PoisonError::into_inner) = Some((Instant::now(), listed.clone()));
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

fn tls_of(aggregator: &Aggregator, state: &State, spec: &Spec, way: &Way) -> Result<Tls, String> {
    let _home = state.home.enter();
    let trust = if spec.insecure { Trust::Anybody } else { callout::trust(spec.ca_bundle.as_ref())? };
    let identity = aggregator.identity.load_full();
    let config = tls::config(&trust, identity.as_deref()).map_err(|error| chain(&error))?;
    let name = ServerName::try_from(way.host()).map_err(|error| error.to_string())?;
    let outbound = Outbound::to_service(&trust, identity.as_deref(), name.clone(), way.clone().opener());
    Ok(Tls { config: Arc::new(config), name, outbound: outbound.map_err(|error| chain(&error))? })
}

/// What is made of an APIService, once for each of its states.
fn known(aggregator: &Aggregator, state: &State, entry: &Arc<Entry>) -> Option<Arc<Remote>> {
    let mut known = aggregator.known.lock().unwrap_or_else(PoisonError::into_inner);
    let before = known.get(&entry.key);
    if let Some((_, remote)) = before.filter(|(known, _)| Arc::ptr_eq(known, entry)) {
        return remote.clone();
    }
    let remote = Remote::of(aggregator, state, entry, before.and_then(|(_, remote)| remote.as_deref())).map(Arc::new);
    known.insert(entry.key.clone(), (entry.clone(), remote.clone()));
    remote
}

/// Drops what was made of APIServices that are gone, where more are known than `there`.
fn forget(aggregator: &Aggregator, state: &State, there: usize) {
    let mut known = aggregator.known.lock().unwrap_or_else(PoisonError::into_inner);
    if known.len() > there
        && let Ok(cache) = state.hub.kind(PREFIX)
    {
        known.retain(|key, _| cache.get(key).is_some());
    }
}

/// Who else serves a version of a group, if this server does not.
pub(crate) fn find(aggregator: &Aggregator, state: &State, group_version: &str) -> Result<Option<Arc<Remote>>, Status> {
    let Some((group, version)) = group_version.split_once('/') else { return Ok(None) };
    if state.registry.load().serves(group_version) {
        return Ok(None);
    }
    let entry = state.hub.kind(PREFIX)?.get(&format!("{version}.{group}"));
    Ok(entry.and_then(|entry| known(aggregator, state, &entry)))
}

/// How early a group stands, by what is said of its versions.
pub(super) fn group_priority<'r>(versions: impl IntoIterator<Item = &'r Arc<Remote>>) -> i64 {
    versions.into_iter().map(|remote| remote.spec.group_priority_minimum).max().unwrap_or(0)
}

/// All that others serve: groups by their priority, then by name, each with its best version first.
pub(crate) fn all(aggregator: &Aggregator, state: &State) -> Result<Vec<Arc<Remote>>, Status> {
    let entries = state.hub.kind(PREFIX)?.list("", |entry| !entry.lost).entries;
    forget(aggregator, state, entries.len());
    let table = state.registry.load();
    let mut all: Vec<_> = entries.iter().filter_map(|entry| known(aggregator, state, entry)).collect();
    all.retain(|remote| !table.serves(&remote.group_version()));
    let priority = |group: &str| group_priority(all.iter().filter(|remote| remote.spec.group == group));
    let mut sorted: Vec<(i64, Arc<Remote>)> =
        all.iter().map(|remote| (-priority(&remote.spec.group), remote.clone())).collect();
    sorted.sort_by(|(a_first, a), (b_first, b)| {
        let by_group = a_first.cmp(b_first).then_with(|| a.spec.group.cmp(&b.spec.group));
        let by_priority = by_group.then_with(|| b.spec.version_priority.cmp(&a.spec.version_priority));
        by_priority.then_with(|| version_rank(&b.spec.version).cmp(&version_rank(&a.spec.version)))
    });
    Ok(sorted.into_iter().map(|(_, remote)| remote).collect())
}
