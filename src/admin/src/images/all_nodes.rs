//! `rk images import --all-nodes` and `rk images ls --all-nodes`, through the API server.
//!
//! Each node first gets an archive's manifests and responds with the layers that it lacks. So the node chooses its own
//! platform, and gets no layer twice.

use super::progress_bar::ByteCounter;
use super::{human_size, open_input, short_id};
use anyhow::{Context as _, anyhow, bail, ensure};
use client::Api;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use host::terminal::{format_table, sanitize_line};
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt as _, Limited, StreamBody};
use hyper::body::Frame;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use kube::api::ListParams;
use membership::https::HttpsClient;
use node::http::image_store::ImageSummary;
use runtime::images::StagedArchive;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio_util::io::{ReaderStream, SyncIoBridge};

const PARALLEL_NODES: usize = 8;
const BUFFER_BYTES: usize = 256 << 10;
const MAX_RESPONSE_BYTES: usize = 16 << 20;
const BASE_TIMEOUT: Duration = Duration::from_secs(60);
const MIN_BYTES_PER_SECOND: u64 = 100_000;

struct Cluster {
    https: HttpsClient,
    /// The value of the `Host` header.
    host: String,
    nodes: Vec<String>,
    /// The error of each node that has failed. Such a node gets no further requests.
    failures: BTreeMap<String, anyhow::Error>,
}

pub async fn import(kubeconfig: &Path, files: &[PathBuf]) -> anyhow::Result<()> {
    for file in files {
        ensure!(file.as_os_str() == "-" || file.exists(), "{} does not exist", file.display());
    }

    let mut cluster = Cluster::connect(kubeconfig).await?;
    // /tmp is often in memory.
    let parent = std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into());
    for file in files {
        let directory = tempfile::Builder::new()
            .prefix("rk-images-")
            .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700))
            .tempdir_in(&parent);
        let directory = directory.context("cannot create a temporary directory: set TMPDIR")?;

        tokio::select! {
            result = Box::pin(cluster.import(file, directory.path())) => result?,
            _ = tokio::signal::ctrl_c() => bail!("interrupted: some nodes may not have the new images"),
        }
    }

    cluster.report_failures("these nodes did not import all images")
}

pub async fn list(kubeconfig: &Path) -> anyhow::Result<()> {
    let mut cluster = Cluster::connect(kubeconfig).await?;
    let query = async |cluster: &Cluster, node: &str| {
        with_timeout(0, cluster.send::<Vec<ImageSummary>>(node, None, tokio::io::empty())).await
    };

    let mut locations = BTreeMap::<_, (u64, Vec<String>)>::new();
    for (node, images) in cluster.on_each_node(query).await {
        for image in images {
            let names = if image.names.is_empty() { vec!["<none>".to_owned()] } else { image.names };
            for name in names {
                locations.entry((name, image.id.clone())).or_insert((image.size, Vec::new())).1.push(node.clone());
            }
        }
    }

    let mut rows = vec![["IMAGE", "ID", "SIZE", "NODES"].map(str::to_owned)];
    for ((name, id), (size, nodes)) in locations {
        let nodes = if nodes == cluster.nodes { "<all>".to_owned() } else { nodes.join(",") };
        rows.push([sanitize_line(&name), sanitize_line(&short_id(&id)), human_size(size), nodes]);
    }
    print!("{}", format_table(&rows));

    cluster.report_failures("the list lacks the images of these nodes")
}

/// `bytes` is the size of the layers in the request.
async fn with_timeout<T>(bytes: u64, request: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let timeout = BASE_TIMEOUT + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND);
    tokio::time::timeout(timeout, Box::pin(request)).await.context("the node did not respond in time")?
}

/// The archive with only these layers. If it cannot be read, it ends early, and the node reports that.
fn pack(archive: &Arc<StagedArchive>, layers: Vec<PathBuf>) -> impl AsyncRead + use<> {
    let (reader, writer) = tokio::io::duplex(BUFFER_BYTES);
    let writer = BufWriter::with_capacity(BUFFER_BYTES, SyncIoBridge::new(writer));
    let archive = archive.clone();
    tokio::task::spawn_blocking(move || archive.write(&layers, writer));

    reader
}

impl Cluster {
    async fn connect(kubeconfig: &Path) -> anyhow::Result<Self> {
        let config = membership::kubeconfig::load(kubeconfig)?;
        let https = config.https_client()?;
        let host = config.server.trim_start_matches("https://").to_owned();

        let api = Api::<Node>::all(client::https(config.into_https())?);
        let nodes = api.list(&ListParams::default()).await.context("cannot list the nodes")?;
        ensure!(!nodes.is_empty(), "the cluster has no nodes");

        let mut nodes: Vec<_> = nodes.iter().map(Node::name_any).collect();
        nodes.sort();
        Ok(Self { https, host, nodes, failures: BTreeMap::new() })
    }

    async fn import(&mut self, file: &Path, directory: &Path) -> anyhow::Result<()> {
        let (input, counter) = open_input(file)?;
        let input = SyncIoBridge::new(input);
        let directory = directory.to_owned();
        let extraction = tokio::task::spawn_blocking(move || StagedArchive::extract(input, &directory));
        let archive = counter.show_during("reading", extraction).await?;
        let archive = Arc::new(archive.with_context(|| format!("cannot read {}", file.display()))?);

        let query = async |cluster: &Self, node: &str| {
            let layers: Vec<PathBuf> =
                with_timeout(0, cluster.send(node, Some("missing-layers"), pack(&archive, Vec::new()))).await?;
            Ok((archive.measure(&layers)?, layers))
        };
        let missing = self.on_each_node(query).await;

        let counter = ByteCounter::new(missing.values().map(|((_, bytes), _)| bytes).sum());
        let upload = async |cluster: &Self, node: &str| {
            let ((_, bytes), layers) = &missing[node];
            let body = counter.count(pack(&archive, layers.clone()));
            with_timeout(*bytes, cluster.send::<Vec<ImageSummary>>(node, Some("import"), body)).await
        };

        for (node, images) in counter.show_during("sending", self.on_each_node(upload)).await {
            let ((count, bytes), _) = missing[&node];
            let names: Vec<_> = images
                .into_iter()
                .flat_map(|one| if one.names.is_empty() { vec![one.id] } else { one.names })
                .collect();
            println!(
                "{node}: imported {} (layers sent: {count}, {})",
                sanitize_line(&names.join(", ")),
                human_size(bytes)
            );
        }
        Ok(())
    }

    async fn on_each_node<T>(&mut self, work: impl AsyncFn(&Self, &str) -> anyhow::Result<T>) -> BTreeMap<String, T> {
        let nodes = self.nodes.iter().filter(|node| !self.failures.contains_key(*node));
        let requests = nodes.map(|node| async { (node.clone(), work(self, node).await) });
        let results: Vec<_> = stream::iter(requests).buffer_unordered(PARALLEL_NODES).collect().await;

        let mut responses = BTreeMap::new();
        for (node, result) in results {
            match result {
                Ok(response) => _ = responses.insert(node, response),
                Err(error) => _ = self.failures.insert(node, error),
            }
        }
        responses
    }

    /// Without an operation, the request lists the images.
    async fn send<T: DeserializeOwned>(
        &self,
        node: &str,
        operation: Option<&str>,
        body: impl AsyncRead + Send + 'static,
    ) -> anyhow::Result<T> {
        let path = format!("/api/v1/nodes/{node}/proxy/image-store/{}", operation.unwrap_or_default());
        let request = if operation.is_some() { Request::post(path) } else { Request::get(path) };
        let chunks = ReaderStream::with_capacity(body, BUFFER_BYTES).map_ok(Frame::data);
        let mut request = request.header(header::HOST, &self.host).body(StreamBody::new(chunks).boxed_unsync())?;
        self.https.authorize(request.headers_mut());

        let response =
            egress::http1::send(self.https.connect().await?, request).await.context("cannot send the request")?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
            .collect()
            .await
            .map_err(|error| anyhow!(error))?
            .to_bytes();
        if status.is_success() {
            return serde_json::from_slice(&body).context("cannot parse the response");
        }

        match serde_json::from_slice::<serde_json::Value>(&body).unwrap_or_default()["message"].as_str() {
            Some(message) => bail!("{message}"),
            None if status == StatusCode::NOT_FOUND => bail!("its version of rk is too old: upgrade it"),
            None => bail!("{}", String::from_utf8_lossy(&body)),
        }
    }

    fn report_failures(&self, summary: &str) -> anyhow::Result<()> {
        let lines =
            self.failures.iter().map(|(node, error)| format!("\n  {node}: {}", sanitize_line(&format!("{error:#}"))));
        ensure!(self.failures.is_empty(), "{summary}:{}", lines.collect::<String>());
        Ok(())
    }
}
