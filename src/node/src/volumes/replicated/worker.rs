//! Runs the [`plan`] for one replica until its volume is gone: reads the record from a server, reads the device, performs
//! one step, and repeats. It waits for events while nothing is to be done.

use std::collections::HashMap;
use std::fs::File;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{io, mem};

use client::backoff::{self, Backoff};
use client::{Api, format_error};
use futures::future::OptionFuture;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::api::{Patch, PatchParams};
use objects::pods::{is_terminal, uses_claim};
use objects::replicated_volumes::{self, History, Replica, Replication};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use super::comparison::{self, Next};
use super::disk_monitor::has_metadata_requests;
use super::drbd::{self, Endpoints, Resource};
use super::files::ReplicaDir;
use super::loop_device::WriteMode;
use super::peer_timer::PeerTimer;
use super::plan::{self, Connection, Demand, Device, Files, Input, Link, PeerNode, Role, Step};
use super::resync_pacing::{self, Pacer};
use super::{ReplicaHandle, ReplicaStatus, host};
use crate::volumes::{VolumeContext, hung_io};

/// A request to a dead server must not delay the failover. Each further attempt waits twice as long, for slow disks.
const REQUEST_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(32));
const OFFLINE_RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(2));
const STEP_RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(15));
/// The back-off of a step is reset if the step has not been needed for this long.
const REPETITION_WINDOW: Duration = Duration::from_secs(60);
/// A step that fails this often is reported. A device is often busy for a moment after its pod has ended.
const REPORT_AFTER_FAILURES: u32 = 3;
/// A healthy replica needs a server only for its next comparison.
const SETTLED_OFFLINE_DELAY: Duration = Duration::from_secs(600);
const COMPARISON_RETRY_DELAY: Duration = Duration::from_secs(30);
const BUSY_DISK_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A comparison reads the whole volume, so a node starts one at a time.
static COMPARISON_SLOT: Semaphore = Semaphore::const_new(1);

struct RunningComparison {
    /// [`ReplicaHandle::connection_changes`] at its start.
    connection_changes: usize,
    _slot: SemaphorePermit<'static>,
}

/// What the plan needs from the node's informers.
#[derive(Clone, PartialEq, Eq)]
struct Surroundings {
    version: Option<String>,
    is_used: bool,
    peer_node: PeerNode,
    /// The peer's machine does not respond to probes.
    is_peer_dead: bool,
    endpoints: Option<Endpoints>,
}

enum Outcome {
    Progress,
    /// Nothing is to be done before a change, or before this time.
    Idle(Option<Instant>),
    Offline,
}

enum Failure {
    Conflict,
    Other,
}

/// The back-off of one kind of step.
struct Attempts {
    backoff: Backoff,
    failures: u32,
    next: Instant,
}

pub(super) struct Worker {
    context: Arc<VolumeContext>,
    handle: Arc<ReplicaHandle>,
    /// The newest version that this process has read or written.
    volume: Arc<PersistentVolume>,
    record: Replication,
    resource: Resource,
    dir: ReplicaDir,
    lock: Arc<File>,
    /// Those of the kernel's connection, once they are known.
    endpoints: Option<Endpoints>,
    has_stored: bool,
    created_files: Option<String>,
    files: Option<Files>,
    /// `None` until this process has configured the loop devices.
    write_mode: Option<WriteMode>,
    /// The number of the connection's receive buffers. `None` until this process has set it.
    buffers: Option<u64>,
    resize_retry_at: Option<Instant>,
    pacer: Option<Pacer>,
    comparison: Option<RunningComparison>,
    peer_timer: PeerTimer,
    request_timeout: Duration,
    /// The steps that have failed, or whose effect may not last.
    attempts: HashMap<mem::Discriminant<Step>, Attempts>,
}

impl Worker {
    pub(super) fn new(
        context: &Arc<VolumeContext>,
        handle: Arc<ReplicaHandle>,
        (volume, record): (Arc<PersistentVolume>, Replication),
        lock: Arc<File>,
    ) -> Self {
        Self {
            context: context.clone(),
            resource: Resource::new(&record.name, record.port),
            dir: ReplicaDir::new(&record, &context.config.root),
            handle,
            volume,
            record,
            lock,
            endpoints: None,
            has_stored: false,
            created_files: None,
            files: None,
            write_mode: None,
            buffers: None,
            resize_retry_at: None,
            pacer: None,
            comparison: None,
            peer_timer: PeerTimer::default(),
            request_timeout: REQUEST_TIMEOUTS.0,
            attempts: HashMap::new(),
        }
    }

    /// Returns when the node's informers no longer have the volume.
    pub(super) async fn run(mut self) {
        let mut offline = Backoff::new(OFFLINE_RETRY_DELAYS.0, OFFLINE_RETRY_DELAYS.1);
        let mut changes = self.context.replicated.changes.subscribe();
        loop {
            changes.mark_unchanged();
            let Some(seen) = self.surroundings() else { return };
            let deadline = match self.round(&seen).await {
                Ok(Outcome::Progress) => continue,
                Ok(Outcome::Idle(deadline)) => {
                    offline.reset();
                    deadline
                }
                Ok(Outcome::Offline) => Some(Instant::now() + offline.next_delay()),
                Err(error) => {
                    self.report(Some(&error)).await;
                    Some(Instant::now() + STEP_RETRY_DELAYS.1)
                }
            };
            let deadline = deadline.into_iter().chain(self.resize_retry_at.take()).min();

            while self.surroundings().as_ref() == Some(&seen) {
                let pace_change = OptionFuture::from(self.pacer.as_mut().map(Pacer::changed));
                tokio::select! {
                    Some(()) = pace_change => break,
                    () = backoff::until(deadline) => break,
                    () = self.handle.wake.notified() => break,
                    Ok(()) = changes.changed() => {}
                }
            }
        }
    }

    fn name(&self) -> &str {
        self.volume.metadata.name.as_deref().unwrap_or_default()
    }

    fn is_about_this_device(&self, record: &Replication) -> bool {
        record.name == self.record.name && record.port == self.record.port
    }

    /// `None` if the volume is gone.
    fn surroundings(&self) -> Option<Surroundings> {
        let (context, node) = (&self.context, &self.context.config.name);
        let cached =
            context.replicated.volume(self.name()).filter(|now| now.metadata.uid == self.volume.metadata.uid)?;
        // A restored volume can have the record of earlier replicas.
        let is_newer = cached.metadata.resource_version != self.volume.metadata.resource_version;
        if is_newer && replicated_volumes::record(&cached).is_some_and(|record| !self.is_about_this_device(&record)) {
            return None;
        }

        let claim = cached.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
        let claim = claim.and_then(|claim| claim.namespace.as_ref().zip(claim.name.as_ref()));
        let has_pod = claim.filter(|_| replicated_volumes::is_replicated(&cached)).is_some_and(|(namespace, claim)| {
            let pods = context.pods.in_namespace(namespace);
            pods.iter().any(|pod| context.is_bound_here(pod) && !is_terminal(pod) && uses_claim(pod, claim))
        });
        let peer = &self.record.pair(node).map_or("", |[_, peer]| &peer.node);
        let peer_node = context.node.is_synced_from_server().then(|| peer_node(context.node.get("", peer).as_deref()));
        let at = |ip| SocketAddr::new(ip, self.record.port);
        let link = context.replicated.peers.borrow().link(node, peer, &self.record.name);
        Some(Surroundings {
            version: cached.metadata.resource_version.clone(),
            is_used: has_pod || self.handle.transfers.load(Ordering::Relaxed) > 0,
            peer_node: peer_node.unwrap_or(PeerNode::NotReady),
            is_peer_dead: context.replicated.dead_peers.borrow().contains_node(peer),
            endpoints: link.map(|(own, peer, secret)| Endpoints { own: at(own), peer: at(peer), secret }),
        })
    }

    async fn round(&mut self, seen: &Surroundings) -> io::Result<Outcome> {
        self.resource.undo_attach().await?;
        // A request can take long, and DRBD meanwhile acknowledges writes that reach only one disk.
        let earlier = self.resource.state().await?;
        if earlier.is_some_and(|device| device.is_connected_with_one_disk()) {
            self.resource.disconnect().await?;
        }

        // A shutdown must not wait for a server that may have stopped already.
        if let Some(step) = plan::shutdown_step(&self.input(earlier, Link::Unknown, seen)) {
            return Ok(self.attempt(step, seen).await);
        }
        if earlier.is_none() {
            self.publish(&self.input(None, Link::Unknown, seen));
        }

        let is_online = self.refresh().await;
        if self.surroundings().as_ref() != Some(seen) {
            return Ok(Outcome::Progress);
        }
        let device = self.resource.state().await?;
        if self.peer_timer.update(is_online, device, seen.is_peer_dead) && !self.is_disk_hung() {
            self.resource.disconnect().await?;
            return Ok(Outcome::Progress);
        }
        self.read_files(device).await?;
        self.drop_interrupted_comparison(device);
        self.update_pacer(device);

        let link = self.link(device, seen).await?;
        let timer = self.peer_timer.overdue_at().filter(|at| Instant::now() < *at);
        let input = self.input(device, link, seen);
        self.publish(&input);

        let step = plan::next_step(&input);
        if !is_online && (step == Step::Wait || !step.works_offline(&input)) {
            if step == Step::Wait && self.write_mode.is_some() {
                self.resize_buffers(device).await;
            }

            // Without a server, only a device that needs a decision has to keep asking for one.
            let is_settled = step == Step::Wait
                && seen.version == self.volume.metadata.resource_version
                && device.is_some_and(|one| one.connection == Connection::Connected);
            let next_check = Instant::now() + SETTLED_OFFLINE_DELAY;
            return Ok(if is_settled { Outcome::Idle(Some(next_check)) } else { Outcome::Offline });
        }

        let outcome = match step {
            Step::Wait => self.maintain(device, seen).await?,
            Step::Store(record) => {
                // The peer relies on the size, so the loop devices must have it.
                let size = |record: &Replication| record.replica(&self.context.config.name).map(|own| own.bytes);
                if device.is_some() && size(&record) > size(&self.record) {
                    self.dir.loop_devices().await?;
                }
                self.store(&record).await
            }
            step => self.attempt(step, seen).await,
        };
        Ok(match outcome {
            Outcome::Idle(next) => Outcome::Idle(next.into_iter().chain(timer).min()),
            other => other,
        })
    }

    fn input(&self, device: Option<Device>, link: Link, seen: &Surroundings) -> Input<'_> {
        Input {
            node: &self.context.config.name,
            record: &self.record,
            files: self.files.as_ref(),
            device,
            is_disk_hung: self.is_disk_hung(),
            link,
            demand: self.demand(seen.is_used),
            is_peer_overdue: self.peer_timer.overdue_at().is_some_and(|at| Instant::now() >= at),
            peer_node: seen.peer_node,
            has_stored: self.has_stored,
            created_files: self.created_files.as_deref(),
            has_formatted: self.handle.has_formatted.load(Ordering::Relaxed),
        }
    }

    fn is_disk_hung(&self) -> bool {
        self.handle.is_disk_hung.load(Ordering::Relaxed)
    }

    fn demand(&self, is_used: bool) -> Demand {
        let metadata = &self.volume.metadata;
        let is_protected = metadata.finalizers.iter().flatten().any(|name| name == "kubernetes.io/pv-protection");

        if replicated_volumes::is_retired(&self.volume, &self.record) {
            Demand::Deleted { keeps_files: false }
        } else if metadata.deletion_timestamp.is_some() && !is_protected {
            let policy = self.volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
            Demand::Deleted { keeps_files: policy != Some("Delete") }
        } else if self.handle.is_stopping.load(Ordering::Relaxed) {
            Demand::Stopping
        } else if is_used {
            Demand::Used
        } else {
            Demand::Unused
        }
    }

    /// Only this worker changes the files of a running device, so a failover need not read a disk that may hang.
    async fn read_files(&mut self, device: Option<Device>) -> io::Result<()> {
        if device.is_some() && self.files.is_some() {
            return Ok(());
        }

        self.files = match self.on_disk(|dir| dir.read()).await {
            // A failed disk must not keep a running device from being fenced.
            Err(_) if device.is_some() => None,
            files => files?,
        };
        Ok(())
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(ReplicaDir) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let dir = self.dir.clone();
        hung_io::run(&self.dir.0, hung_io::STAT_TIMEOUT, move || work(dir)).await?
    }

    /// Does the work that can wait until the plan has no step.
    async fn maintain(&mut self, device: Option<Device>, seen: &Surroundings) -> io::Result<Outcome> {
        let Some(device) = device else {
            self.report(None).await;
            return Ok(Outcome::Idle(None));
        };

        // An earlier release may have started the device. The command would block a suspended one.
        if self.write_mode.is_none() && device.role != Role::Suspended {
            let (_, mode) = self.dir.loop_devices().await?;
            self.resource.apply_disk_options().await?;
            self.write_mode = Some(mode);
        }
        self.resize_buffers(Some(device)).await;

        let now = jiff::Timestamp::now().as_second();
        let has_started = self.comparison.is_some();
        let delay = match comparison::next(&self.context.config.name, &self.record, device, has_started, now) {
            Next::Wait(delay) => delay,
            Next::Start if COMPARISON_SLOT.available_permits() == 0 => Some(COMPARISON_RETRY_DELAY),
            Next::Start => return Ok(self.attempt(Step::Compare, seen).await),
            Next::Store(record) => {
                let outcome = self.store(&record).await;
                self.comparison.take_if(|_| self.has_stored);
                return Ok(outcome);
            }
        };

        let warning = (self.write_mode == Some(WriteMode::Unconfirmed)).then(|| {
            io::Error::other(format!(
                "the file system of {} may not write synchronously, so a power cut can damage the replica: use ext4, XFS, \
                 Btrfs or ZFS",
                self.dir.0.display()
            ))
        });
        self.report(warning.as_ref()).await;
        Ok(Outcome::Idle(delay.map(|delay| Instant::now() + delay)))
    }

    fn update_pacer(&mut self, device: Option<Device>) {
        if device.is_some_and(|device| device.is_resync_target()) {
            self.pacer.get_or_insert_with(|| Pacer::new(self.resource.minor));
        } else {
            self.pacer = None;
        }
    }

    fn wanted_buffers(&self) -> u64 {
        // After a restart of rk, the mode is unknown until `maintain` has run.
        let mode = self.write_mode.unwrap_or(WriteMode::Buffered);
        self.pacer.as_ref().map_or_else(|| resync_pacing::normal_buffers(mode), Pacer::buffers)
    }

    /// The size affects only the speed, so a failure does not delay other work.
    async fn resize_buffers(&mut self, device: Option<Device>) {
        let Some(endpoints) = &self.endpoints else { return };
        let buffers = self.wanted_buffers();
        let is_replicating =
            device.is_some_and(|device| device.connection == Connection::Connected && device.role != Role::Suspended);
        if !is_replicating || self.buffers == Some(buffers) {
            return;
        }

        // If the disk hangs, the command would block the other volumes too.
        if has_metadata_requests(self.resource.minor) {
            self.resize_retry_at = Some(Instant::now() + BUSY_DISK_RETRY_DELAY);
            return;
        }

        match self.resource.resize_buffers(endpoints, buffers).await {
            Ok(()) => self.buffers = Some(buffers),
            Err(error) => {
                tracing::warn!(volume = self.name(), %error, "cannot resize the buffers of a replica; retrying");
                self.resize_retry_at = Some(Instant::now() + STEP_RETRY_DELAYS.1);
            }
        }
    }

    fn drop_interrupted_comparison(&mut self, device: Option<Device>) {
        let changes = self.handle.connection_changes.load(Ordering::Relaxed);
        let is_in_sync = device.is_some_and(|device| device.is_in_sync());
        self.comparison.take_if(|running| running.connection_changes != changes || !is_in_sync);
    }

    async fn link(&mut self, device: Option<Device>, seen: &Surroundings) -> io::Result<Link> {
        if device.is_none_or(|device| device.connection == Connection::StandAlone) {
            self.endpoints = None;
        } else if self.endpoints.is_none() {
            self.endpoints = self.resource.endpoints().await?;
        }
        Ok(match (&seen.endpoints, &self.endpoints) {
            (None, _) => Link::Unknown,
            (Some(wanted), Some(actual)) if wanted != actual => Link::Stale,
            _ => Link::Valid,
        })
    }

    fn publish(&self, input: &Input<'_>) {
        let is_ready = plan::is_ready(input);
        let is_running = input.device.is_some();
        self.handle.status.send_replace(Some(ReplicaStatus { is_ready, is_running, record: self.record.clone() }));
        self.context.replicated.status_changed.notify_one();
    }

    /// Sends a request whose response is the volume, and adopts that.
    async fn request(&mut self, request: impl Future<Output = kube::Result<PersistentVolume>>) -> Result<(), Failure> {
        let started = Instant::now();
        let Ok(response) = tokio::time::timeout(self.request_timeout, Box::pin(request)).await else {
            self.request_timeout = (self.request_timeout * 2).min(REQUEST_TIMEOUTS.1);
            return Err(Failure::Other);
        };
        self.request_timeout = (started.elapsed() * 2).clamp(REQUEST_TIMEOUTS.0, REQUEST_TIMEOUTS.1);
        let volume = response.map_err(|error| {
            tracing::debug!(volume = self.name(), error = %format_error(&error), "request for a replicated volume failed");
            if client::retry::is_conflict(&error) { Failure::Conflict } else { Failure::Other }
        })?;
        let record = replicated_volumes::record(&volume)
            .filter(|record| self.is_about_this_device(record))
            .ok_or(Failure::Other)?;
        if record.primary != self.record.primary {
            self.peer_timer.reset();
        }
        (self.volume, self.record) = (Arc::new(volume), record);
        Ok(())
    }

    /// Returns false if no server has confirmed the record.
    async fn refresh(&mut self) -> bool {
        let (api, name) = (Api::<PersistentVolume>::all(self.context.client.clone()), self.name().to_owned());
        self.request(api.get(&name)).await.is_ok()
    }

    async fn store(&mut self, record: &Replication) -> Outcome {
        let (api, name) = (Api::<PersistentVolume>::all(self.context.client.clone()), self.name().to_owned());
        let patch = Patch::Merge(replicated_volumes::record_patch(&self.volume, record));
        let result = self.request(api.patch(&name, &PatchParams::default(), &patch)).await;
        self.has_stored = result.is_ok();
        match result {
            Ok(()) if self.record == *record => {
                let [first, second] = record.replicas.each_ref().map(|one| format!("{}={:?}", one.node, one.state));
                let primary = record.primary.as_deref().unwrap_or("none");
                tracing::info!(
                    volume = name,
                    primary,
                    first,
                    second,
                    epoch = record.epoch,
                    "replication record stored"
                );
                Outcome::Progress
            }
            Err(Failure::Conflict) => Outcome::Progress,
            _ => {
                self.peer_timer.reset();
                Outcome::Offline
            }
        }
    }

    /// Records this node's error, or that there is none.
    async fn report(&mut self, error: Option<&io::Error>) {
        let (mut record, problem) = (self.record.clone(), error.map(|error| Replica::problem_text(&error.to_string())));
        let own = record.replicas.iter_mut().find(|replica| replica.node == self.context.config.name);
        let Some(own) = own.filter(|own| own.problem != problem) else { return };
        if let Some(error) = error {
            tracing::warn!(volume = self.name(), %error, "cannot run the replica of a volume; retrying");
        }
        own.problem = problem;
        if matches!(self.store(&record).await, Outcome::Progress) {
            self.handle.wake.notify_one();
        }
    }

    /// Performs a step, unless it is in back-off.
    async fn attempt(&mut self, step: Step, seen: &Surroundings) -> Outcome {
        let (kind, now) = (mem::discriminant(&step), Instant::now());
        self.attempts.retain(|_, attempts| now < attempts.next + REPETITION_WINDOW);
        if let Some(attempts) = self.attempts.get(&kind).filter(|attempts| now < attempts.next) {
            return Outcome::Idle(Some(attempts.next));
        }
        let result = self.perform(&step, seen).await;
        if result.is_ok() {
            tracing::info!(volume = self.name(), ?step, "replica changed");
            // A disk can fail again, and a peer can refuse the connection again.
            if !matches!(step, Step::Attach { .. } | Step::Connect { .. } | Step::Resize) {
                self.attempts.remove(&kind);
                return Outcome::Progress;
            }
        }
        let backoff = Backoff::new(STEP_RETRY_DELAYS.0, STEP_RETRY_DELAYS.1);
        let attempts = self.attempts.entry(kind).or_insert(Attempts { backoff, failures: 0, next: now });
        attempts.next = Instant::now() + attempts.backoff.next_delay();
        attempts.failures = if result.is_ok() { 0 } else { attempts.failures.saturating_add(1) };
        let Err(error) = result else { return Outcome::Progress };
        let next = attempts.next;
        if attempts.failures >= REPORT_AFTER_FAILURES {
            self.report(Some(&error)).await;
        }
        Outcome::Idle(Some(next))
    }

    async fn save_history(&mut self, history: &History) -> io::Result<()> {
        let id = self.files.as_ref().ok_or(io::ErrorKind::NotFound)?.id.clone();
        let saved = history.clone();
        let result = self.on_disk(move |dir| dir.save_history(&id, &saved)).await;

        match (&result, &mut self.files) {
            // The files were deleted under the running device, which must still be able to continue alone.
            (Err(error), _) if error.kind() == io::ErrorKind::NotFound => self.files = None,
            // After an error, the disk may have either version.
            (_, Some(files)) => files.history = result.is_ok().then(|| history.clone()),
            (_, None) => {}
        }
        result
    }

    async fn start_comparison(&mut self) -> io::Result<()> {
        let slot = COMPARISON_SLOT.try_acquire().map_err(|_| io::Error::other("another volume is being compared"))?;
        let endpoints = self.endpoints.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        let connection_changes = self.handle.connection_changes.load(Ordering::Relaxed);

        self.resource.compare(endpoints).await?;
        self.comparison = Some(RunningComparison { connection_changes, _slot: slot });
        Ok(())
    }

    async fn perform(&mut self, step: &Step, seen: &Surroundings) -> io::Result<()> {
        let (resource, min_free) = (&self.resource, self.context.config.eviction.nodefs_available_percent);
        let bytes = self.record.replica_bytes();
        match *step {
            Step::Wait | Step::Store(_) => Ok(()),
            Step::ReportLoss => Err(io::Error::other(format!(
                "the files of the replica are not in {}: mount their disk, or start the volume's other node",
                self.dir.0.display()
            ))),
            Step::ReportHungDisk => {
                Err(io::Error::other(format!("the disk of {} does not respond", self.dir.0.display())))
            }
            Step::SaveHistory(ref history) => self.save_history(history).await,
            Step::Compare => self.start_comparison().await,
            Step::CreateFiles => {
                self.created_files = Some(self.dir.create(bytes, self.record.epoch > 0, min_free).await?);
                Ok(())
            }
            Step::GrowFiles => {
                self.dir.grow(bytes, min_free)?;
                self.files.iter_mut().for_each(|files| files.bytes = bytes);
                Ok(())
            }
            Step::DeleteFiles => self.dir.detach().await.and_then(|()| self.dir.delete()),
            Step::Attach { is_only_current } => {
                drbd::load(&self.context.config.root).await?;
                let ([data, metadata], mode) = self.dir.loop_devices().await?;
                self.write_mode = Some(mode);
                self.created_files = None;
                resource.attach(&data, &metadata, is_only_current).await
            }
            Step::Down => {
                self.has_stored = false;
                host::remove(resource).await
            }
            Step::Connect { discards } => {
                let endpoints = seen.endpoints.as_ref().ok_or_else(|| io::Error::other("the peer has no address"))?;
                let buffers = self.wanted_buffers();
                self.buffers = Some(buffers);
                resource.connect(endpoints, buffers, discards).await
            }
            Step::Disconnect => resource.disconnect().await,
            Step::Initialize => resource.command("new-current-uuid", &["--clear-bitmap"]).await,
            Step::Promote { is_alone } => {
                resource.enable_fencing().await?;
                resource.unfence("primary", if is_alone { &["--force"] } else { &[] }, &self.lock).await
            }
            Step::Resume => resource.unfence("resume-io", &[], &self.lock).await,
            Step::Demote => resource.command("secondary", &[]).await,
            Step::Abort => host::abort(&self.context.runtime, &self.context.config.root, resource).await,
            // Both files have grown by zeros.
            Step::Resize => resource.command("resize", &["--assume-clean"]).await,
        }
    }
}

fn peer_node(node: Option<&Node>) -> PeerNode {
    let Some(node) = node else { return PeerNode::Deleted };
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    match conditions.find(|condition| condition.type_ == "Ready").map(|ready| ready.status.as_str()) {
        Some("True") => PeerNode::Ready,
        Some("Unknown") => PeerNode::Unreachable,
        _ => PeerNode::NotReady,
    }
}
