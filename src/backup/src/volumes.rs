//! Access to the local volumes of all nodes, through the API server.
//!
//! [`Cluster`] lists the volumes and opens [`transfer`] sessions to their nodes. A restore or move first puts the volume
//! under maintenance. All of their state is in the PersistentVolume, so they can be repeated from any server.

mod deadline;
pub(crate) mod inventory;
mod maintenance;
mod relocation;
mod replicas;
mod resolve;
mod unreplicate;
mod verify;

pub(crate) use relocation::MOVE;
#[doc(hidden)]
pub use replicas::ReplicaMove;
pub(crate) use replicas::{UNDECIDED, decided_record};

use std::fmt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail};
use bytes::Bytes;
use client::Api;
use http::{StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::ListParams;
use membership::https::HttpsClient;
use objects::local_volumes::{self, MAINTENANCE, NODE, SIZE, non_empty_value};
use objects::quantity::Quantity;
use serde::de::DeserializeOwned;
use transfer::{Operation, Request};

/// The buffer for each direction of a transfer.
const RELAY_BUFFER_BYTES: usize = 64 << 10;
const MAX_ERROR_BYTES: usize = 64 << 10;
/// Longer than the API server's timeout for reaching a node.
const UPGRADE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// A volume of the built-in provisioner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    /// The name of the PersistentVolume.
    pub name: String,
    /// The namespace and name of its PersistentVolumeClaim.
    pub claim: Option<(String, String)>,
    pub node: String,
    pub path: String,
    /// In bytes.
    pub capacity: u64,
    /// False if no pod has used the volume yet, so that it has no directory.
    pub created: bool,
    /// The directory is on a file system that all nodes share.
    pub shared: bool,
    /// Why no pod may start with the volume.
    pub maintenance: Option<String>,
}

impl Volume {
    /// `None` unless the object is a local volume with a node.
    pub fn from_object(volume: &PersistentVolume) -> Option<Volume> {
        let (metadata, spec) = (&volume.metadata, volume.spec.as_ref().filter(|_| local_volumes::is_local(volume))?);
        let size = spec.capacity.as_ref().and_then(|capacity| capacity.get("storage"));
        Some(Volume {
            name: metadata.name.clone()?,
            claim: spec.claim_ref.as_ref().and_then(|claim| claim.namespace.clone().zip(claim.name.clone())),
            node: non_empty_value(metadata, NODE)?.to_owned(),
            path: local_volumes::path(volume)?.to_owned(),
            capacity: size.and_then(|size| u64::try_from(Quantity::of(size).value()).ok()).unwrap_or_default(),
            created: non_empty_value(metadata, SIZE).is_some(),
            shared: local_volumes::is_shared(volume),
            maintenance: non_empty_value(metadata, MAINTENANCE).map(str::to_owned),
        })
    }

    /// The owner of a PVC can name any volume in it.
    fn check_claim(&self, namespace: &str, name: &str) -> anyhow::Result<()> {
        if self.claim != Some((namespace.to_owned(), name.to_owned())) {
            bail!("PVC {namespace}/{name} is not bound to PersistentVolume {}", self.name);
        }
        Ok(())
    }

    fn request(&self, operation: Operation) -> Request {
        let (volume, path, claim) = (self.name.clone(), self.path.clone().into(), self.claim.clone());
        Request { operation, volume, path, claim, capacity: self.capacity }
    }
}

impl fmt::Display for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.claim {
            Some((namespace, name)) => write!(f, "{namespace}/{name}"),
            None => f.write_str(&self.name),
        }
    }
}

/// A cluster administrator's connection to an API server.
#[derive(Clone)]
pub struct Cluster {
    client: kube::Client,
    https: Arc<HttpsClient>,
    /// The value of the `Host` header.
    host: String,
}

impl Cluster {
    /// Must be called inside a tokio runtime, which must keep running while readers and writers are used.
    pub fn connect(kubeconfig: &Path) -> anyhow::Result<Cluster> {
        let config = membership::kubeconfig::load(kubeconfig)?;
        let https = config.https_client()?;
        let host = config.server.trim_start_matches("https://").to_owned();
        Ok(Cluster { client: client::https(config.into_https())?, https: Arc::new(https), host })
    }

    pub fn client(&self) -> &kube::Client {
        &self.client
    }

    fn volumes(&self) -> Api<PersistentVolume> {
        Api::all(self.client.clone())
    }

    /// The volumes that are not being deleted, sorted by name.
    pub async fn list(&self) -> anyhow::Result<Vec<Volume>> {
        let objects = self.volumes().list(&ListParams::default()).await.context("cannot list the PersistentVolumes")?;
        // A PersistentVolume that is deleted before its PVC stays in use.
        let in_use = objects.iter().filter(|volume| {
            let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
            volume.metadata.deletion_timestamp.is_none() || phase == Some("Bound")
        });
        let mut volumes: Vec<_> = in_use.filter_map(Volume::from_object).collect();
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(volumes)
    }

    async fn object(&self, name: &str) -> anyhow::Result<(PersistentVolume, Volume)> {
        let object = self.volumes().get(name).await.with_context(|| format!("cannot get PersistentVolume {name}"))?;
        let volume = Volume::from_object(&object);
        Ok((object, volume.with_context(|| format!("PersistentVolume {name} is not a volume of rk's local storage"))?))
    }

    pub async fn get(&self, name: &str) -> anyhow::Result<Volume> {
        Ok(self.object(name).await?.1)
    }

    pub async fn of_claim(&self, namespace: &str, name: &str) -> anyhow::Result<Volume> {
        let volume = self.get(&self.bound_name(namespace, name).await?).await?;
        volume.check_claim(namespace, name).map(|()| volume)
    }

    /// The name of the PersistentVolume that a PVC names.
    async fn bound_name(&self, namespace: &str, name: &str) -> anyhow::Result<String> {
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), namespace);
        let claim = claims.get_opt(name).await.with_context(|| format!("cannot get PVC {namespace}/{name}"))?;
        let claim = claim.with_context(|| format!("PVC {namespace}/{name} does not exist"))?;
        let bound = claim.spec.and_then(|spec| spec.volume_name).filter(|bound| !bound.is_empty());
        bound.with_context(|| format!("PVC {namespace}/{name} has no volume yet"))
    }

    pub async fn reader(&self, volume: &Volume) -> anyhow::Result<transfer::Reader> {
        self.session(volume, Operation::Read, transfer::Reader::new).await
    }

    /// The volume must be under maintenance, and no pod may use it. Its directory need not exist.
    pub async fn writer(&self, volume: &Volume) -> anyhow::Result<transfer::Writer> {
        self.session(volume, Operation::Write, transfer::Writer::new).await
    }

    /// Like [`Self::writer`], for files that were read on another node.
    pub(crate) async fn foreign_writer(&self, volume: &Volume) -> anyhow::Result<transfer::Writer> {
        self.session(volume, Operation::Write, transfer::Writer::foreign).await
    }

    async fn call<T: DeserializeOwned + Send + 'static>(
        &self,
        volume: &Volume,
        operation: Operation,
    ) -> anyhow::Result<T> {
        self.session(volume, operation, |connection, request| transfer::call(&connection, request)).await
    }

    async fn session<T: Send + 'static>(
        &self,
        volume: &Volume,
        operation: Operation,
        start: fn(UnixStream, &Request) -> std::io::Result<T>,
    ) -> anyhow::Result<T> {
        let (connection, request) = (self.dial(&volume.node).await?, volume.request(operation));
        let started = tokio::task::spawn_blocking(move || start(connection, &request)).await?;
        started.with_context(|| format!("node {}", volume.node))
    }

    /// A blocking socket that a task relays to the node's transfer endpoint.
    async fn dial(&self, node: &str) -> anyhow::Result<UnixStream> {
        let upgraded = tokio::time::timeout(UPGRADE_TIMEOUT, Box::pin(self.upgrade(node))).await;
        let upgraded = upgraded.context("the API server did not respond in time").and_then(|upgraded| upgraded);
        let mut remote = TokioIo::new(upgraded.with_context(|| format!("cannot connect to node {node}"))?);
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let mut ours = tokio::net::UnixStream::from_std(ours)?;
        tokio::spawn(async move {
            let size = RELAY_BUFFER_BYTES;
            // The user of the socket sees it close, and reports that.
            drop(tokio::io::copy_bidirectional_with_sizes(&mut remote, &mut ours, size, size).await);
        });
        Ok(theirs)
    }

    async fn upgrade(&self, node: &str) -> anyhow::Result<hyper::upgrade::Upgraded> {
        let mut request = http::Request::post(format!("/api/v1/nodes/{node}/proxy{}", transfer::PATH))
            .header(header::HOST, &self.host)
            .header(header::CONNECTION, "Upgrade")
            .header(header::UPGRADE, transfer::PROTOCOL)
            .body(Full::new(Bytes::new()))?;
        self.https.authorize(request.headers_mut());

        let response =
            egress::http1::send(self.https.connect().await?, request).await.context("cannot send the request")?;
        let status = response.status();
        if status == StatusCode::SWITCHING_PROTOCOLS {
            return hyper::upgrade::on(response).await.context("cannot upgrade the connection");
        }
        let body = Limited::new(response.into_body(), MAX_ERROR_BYTES).collect().await;
        let body = body.map(|body| body.to_bytes()).unwrap_or_default();
        match serde_json::from_slice::<serde_json::Value>(&body).unwrap_or_default()["message"].as_str() {
            Some(message) if status == StatusCode::FORBIDDEN => {
                bail!("only cluster administrators can transfer volumes: {message}")
            }
            Some(message) => bail!("{}", host::terminal::sanitize_line(message)),
            None if status == StatusCode::NOT_FOUND => bail!("its version of rk cannot transfer volumes: upgrade it"),
            None => bail!("the response is {status}"),
        }
    }
}
