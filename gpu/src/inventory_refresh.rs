//! Keeps the inventory up to date. One task sleeps until a driver event, a file change or a request arrives.

use crate::discovery::GpuDiscovery;
use crate::file_watcher::FileWatcher;
use crate::nvml_helper::Watcher;
use crate::platform::CSV_FILES;
use crate::{Error, Inventory, Load, Sample};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

/// Back-off between rescans after a failure.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(512);

#[derive(Debug, Clone)]
pub struct Settings {
    /// The host's root directory: `/`, except in tests.
    pub root: PathBuf,
    /// Sharing and MIG strategy in the format of NVIDIA's device plugin (`version: v1`); the file may be missing.
    pub config: Option<PathBuf>,
    /// The configuration that the cluster assigns to this node, in the same format. It overrides `config` while the
    /// file exists.
    pub assigned: Option<PathBuf>,
    /// Timeout for a driver query. The driver first wakes idle GPUs, which takes seconds for each.
    pub patience: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self { root: "/".into(), config: None, assigned: None, patience: Duration::from_secs(60) }
    }
}

/// GPU metrics and utilization at one moment.
#[derive(Debug, Default)]
pub(crate) struct Reading {
    pub(crate) samples: Vec<Sample>,
    pub(crate) loads: Vec<Load>,
}

type Request = oneshot::Sender<Result<Reading, Error>>;

/// Watches the machine's GPUs; starts nothing and costs nothing without a driver.
#[derive(Debug, Clone)]
pub struct Gpus {
    inventory: watch::Receiver<Arc<Inventory>>,
    requests: mpsc::Sender<Request>,
}

impl Gpus {
    /// Must be called within a tokio runtime. Watching stops when the last clone is dropped.
    pub fn watch(settings: Settings) -> Self {
        let (publish, inventory) = watch::channel(Arc::default());
        let (requests, inbox) = mpsc::channel(8);
        tokio::spawn(run(GpuDiscovery::new(settings), publish, inbox));
        Self { inventory, requests }
    }

    /// Runs discovery once, without watching.
    pub async fn look(settings: Settings) -> Inventory {
        let mut discovery = GpuDiscovery::new(settings);
        discovery.scan().await;
        discovery.inventory()
    }

    /// Empty without a driver, and until the driver has responded for the first time (see `changes`).
    pub fn current(&self) -> Arc<Inventory> {
        self.inventory.borrow().clone()
    }

    pub fn changes(&self) -> watch::Receiver<Arc<Inventory>> {
        self.inventory.clone()
    }

    /// Metrics, read from the driver for each call.
    pub async fn samples(&self) -> Result<Vec<Sample>, Error> {
        self.read().await.map(|reading| reading.samples)
    }

    /// The utilization of each GPU, read from the driver on each call.
    pub async fn loads(&self) -> Result<Vec<Load>, Error> {
        self.read().await.map(|reading| reading.loads)
    }

    async fn read(&self) -> Result<Reading, Error> {
        if self.inventory.borrow().driver.is_none() {
            return Err(Error::NoDriver);
        }
        let (reply, reading) = oneshot::channel();
        self.requests.send(reply).await.map_err(|_| Error::NoDriver)?;
        reading.await.unwrap_or(Err(Error::NoDriver))
    }
}

async fn run(mut discovery: GpuDiscovery, publish: watch::Sender<Arc<Inventory>>, mut inbox: mpsc::Receiver<Request>) {
    // A hot-plugged GPU's device nodes are created by the kernel and by its first user. Installing or upgrading a
    // driver package replaces the loader's cache.
    let root = &discovery.settings.root;
    let nodes =
        ["dev/nvidia", "dev/nvhost", "dev/dxg", "dev/dri/card", "etc/ld.so.cache"].map(|start| root.join(start));
    let configs = [discovery.settings.config.clone(), discovery.settings.assigned.clone()];
    let files: Vec<_> = configs.into_iter().flatten().chain(CSV_FILES.map(|file| root.join(file))).collect();
    let files: Vec<_> = files.iter().map(PathBuf::as_path).collect();
    let mut files = match FileWatcher::watch(&nodes.each_ref().map(PathBuf::as_path), &files) {
        Ok(files) => files,
        Err(error) => return tracing::warn!(%error, "cannot watch GPUs: inotify failed to start"),
    };
    let mut watcher = None;
    let mut backoff = INITIAL_BACKOFF;
    loop {
        let started = Instant::now();
        discovery.scan().await;
        // Publish before starting the event watcher, which can be slow.
        publish_if_changed(&publish, discovery.inventory());
        watcher = discovery.watch(watcher).await;
        publish_if_changed(&publish, discovery.inventory());
        let inventory = publish.borrow().clone();
        let all_healthy =
            inventory.gpus.iter().all(|gpu| gpu.ill.is_none() && gpu.instances.iter().all(|mig| mig.ill.is_none()));
        let is_stable = all_healthy && !discovery.needs_retry();
        let next = (!is_stable).then(|| Instant::now() + backoff);
        if !wait(&mut discovery, &mut watcher, &mut files, &publish, &mut inbox, next, backoff).await {
            return;
        }
        backoff = if started.elapsed() > MAX_BACKOFF + INITIAL_BACKOFF {
            INITIAL_BACKOFF
        } else {
            (backoff * 2).min(MAX_BACKOFF)
        };
    }
}

/// Waits until a rescan is due. Returns false when all handles are dropped.
async fn wait(
    discovery: &mut GpuDiscovery,
    watcher: &mut Option<Watcher>,
    files: &mut FileWatcher,
    publish: &watch::Sender<Arc<Inventory>>,
    inbox: &mut mpsc::Receiver<Request>,
    mut next: Option<Instant>,
    backoff: Duration,
) -> bool {
    loop {
        let time = async {
            match next {
                Some(next) => tokio::time::sleep_until(next).await,
                None => std::future::pending().await,
            }
        };
        let event = async {
            match watcher.as_mut() {
                Some(watcher) => watcher.next().await,
                None => std::future::pending().await,
            }
        };
        let soon = Instant::now() + backoff;
        tokio::select! {
            request = inbox.recv() => match request {
                // The requester may have been cancelled.
                Some(reply) if reply.is_closed() => {}
                Some(reply) => drop(reply.send(discovery.read().await)),
                None => return false,
            },
            () = files.changed() => return true,
            () = time => return true,
            event = event => match event {
                // Publish now: a failing device can delay the next scan.
                Some(event) => if discovery.record_event(&event) {
                    publish_if_changed(publish, discovery.inventory());
                    next = Some(next.map_or(soon, |next| next.min(soon)));
                },
                None => {
                    discovery.stop_watcher(watcher.take()).await;
                    next = Some(next.map_or(soon, |next| next.min(soon)));
                }
            },
        }
    }
}

fn log_new_warnings(old: &Inventory, new: &Inventory) {
    for warning in new.warnings.iter().filter(|warning| !old.warnings.contains(warning)) {
        tracing::warn!(warning, "found a problem that leaves the GPUs usable");
    }
}

fn publish_if_changed(publish: &watch::Sender<Arc<Inventory>>, new: Inventory) {
    publish.send_if_modified(|old| {
        if **old == new {
            return false;
        }
        log_new_warnings(old, &new);
        for gpu in &new.gpus {
            let before = old.gpus.iter().find(|other| other.uuid == gpu.uuid).and_then(|gpu| gpu.ill.as_ref());
            match &gpu.ill {
                Some(reason) if before != Some(reason) => {
                    tracing::warn!(gpu = gpu.uuid, reason, "GPU is unhealthy; it will not be allocated to pods")
                }
                None if before.is_some() => tracing::info!(gpu = gpu.uuid, "GPU is healthy again"),
                _ => {}
            }
        }
        *old = Arc::new(new);
        true
    });
}
