//! The pod worker: reconciles one pod's containers with its spec, event by event, until the pod is gone.
//!
//! ```text
//! admit ─► sync ⇄ wait ─► terminate: stop containers ─► final status ─► clean up ─► (deletion) ─► delete in the API
//! ```
//! It waits for a pod update, a runtime event, a probe result, a change to a referenced object, or a timer. Nothing is
//! polled.

use std::sync::Arc;
use std::time::Instant;

use client::EventType;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use net::PodAddr;
use runtime::PodId;
use tokio::sync::{Notify, watch};

use super::container_memory::ContainerMemory;
use super::observe::PodObserver;
use super::resize::AppliedResources;
use super::status_reporter::StatusReporter;
use super::worker_registry::DesiredPodState;
use crate::network::cni_networks;
use crate::offline;
use crate::plan::actions::{self, PodActions};
use crate::plan::restart_all::Runs;
use crate::plan::view::{PodView, SandboxState};
use crate::plan::{PodFailure, PodSyncState};
use crate::pods::PodContext;
use crate::pods::probes::PodProbes;
use crate::spec::downward_api::{Allocatable, PodAddresses};
use crate::status::{self, phase};
use crate::volumes::{DownwardApiInputs, PodVolumes};

/// The maximum number of consecutive sync rounds. Real pods need a handful; more indicates a bug, which must not cause
/// a busy loop.
const MAX_ROUNDS: usize = 32;
/// The delay before the volumes of an adopted pod are looked up again.
const VOLUME_RECOVERY_DELAY: SignedDuration = SignedDuration::from_secs(30);
/// The wall clock may go back by this much unnoticed, which lengthens a back-off by the same amount.
const CLOCK_TOLERANCE: SignedDuration = SignedDuration::from_secs(5);

pub(super) struct PodWorker {
    pub(super) context: Arc<PodContext>,
    pub(super) uid: String,
    pub(super) desired: watch::Receiver<DesiredPodState>,
    pub(super) wake: Arc<Notify>,
    pub(super) sync_state: PodSyncState,
    pub(super) volumes: PodVolumes,
    pub(super) volumes_ready: bool,
    pub(super) probes: PodProbes,
    pub(super) observer: PodObserver,
    /// As of the last plan.
    pub(super) runs: Runs,
    pub(super) reporter: StatusReporter,
    /// When to retry the sandbox or the volumes, and the delay for the attempt after that.
    pub(super) sandbox_retry: Option<(Timestamp, SignedDuration)>,
    /// The sandbox is waiting for the node's pod CIDR.
    pub(super) needs_network: bool,
    /// When to refresh tokens or look for missing volumes again.
    pub(super) refresh_at: Option<Timestamp>,
    pub(super) applied_resources: AppliedResources,
    pub(super) container_memory: ContainerMemory,
    /// The pod's resource version that the volumes reflect.
    volumes_revision: Option<String>,
    /// The wall clock and the monotonic clock at the last sync.
    clocks: (Timestamp, Instant),
    clock_jumps: watch::Receiver<u64>,
    /// When the node first saw the pod; `None` once it has run.
    first_seen: Option<Instant>,
}

/// The result of a sync.
enum SyncOutcome {
    /// Wait for an event, or until this time.
    Wait(Option<Timestamp>),
    Terminate,
    StopForShutdown,
}

impl PodWorker {
    pub(super) fn new(
        context: Arc<PodContext>,
        desired: watch::Receiver<DesiredPodState>,
        wake: Arc<Notify>,
    ) -> PodWorker {
        let pod = desired.borrow().pod.clone();
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let sync_state = PodSyncState { last_status: offline::last_status(&context, &pod), ..PodSyncState::default() };
        let existing = context.runtime.pod_status(&PodId::new(uid.clone())).map(|status| status.containers);
        let specs = existing.iter().flatten().map(|container| &*container.spec);
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        PodWorker {
            container_memory: ContainerMemory::new(&context.volume_context.pod_memory, namespace, specs),
            reporter: StatusReporter::start(&context, &pod),
            probes: PodProbes::new(&context.probe_context, &pod, wake.clone()),
            volumes: PodVolumes::new(wake.clone()),
            volumes_ready: false,
            observer: PodObserver::default(),
            runs: Runs::default(),
            sandbox_retry: None,
            needs_network: false,
            refresh_at: None,
            applied_resources: AppliedResources::default(),
            volumes_revision: None,
            clocks: (Timestamp::now(), Instant::now()),
            clock_jumps: client::clock::jumps(),
            first_seen: Some(Instant::now()),
            context,
            uid,
            desired,
            wake,
            sync_state,
        }
    }

    pub(super) fn pod_id(&self) -> PodId {
        PodId::new(self.uid.clone())
    }

    pub(super) fn pod(&self) -> Arc<Pod> {
        self.desired.borrow().pod.clone()
    }

    pub(super) fn host_ips(&self) -> Vec<String> {
        self.context.ips().iter().map(ToString::to_string).collect()
    }

    pub(super) async fn run(mut self) {
        let pod = self.pod();
        tracing::debug!(namespace = pod.metadata.namespace, name = pod.metadata.name, uid = %self.uid, "pod worker started");
        self.adopt_or_admit(&pod).await;
        loop {
            let begun = Instant::now();
            let outcome = self.sync().await;
            self.context.metrics.pod_sync_duration.observe(begun.elapsed());
            match outcome {
                SyncOutcome::Terminate => break,
                SyncOutcome::StopForShutdown => Box::pin(self.stop_for_shutdown()).await,
                SyncOutcome::Wait(until) => self.wait(until).await,
            }
        }
        Box::pin(self.terminate()).await;
    }

    /// Adopts the pod if it is already running, and otherwise runs admission.
    async fn adopt_or_admit(&mut self, pod: &Arc<Pod>) {
        self.sync_state.pod_ips =
            pod.status.iter().flat_map(|s| s.pod_ips.iter().flatten()).map(|p| p.ip.clone()).collect();
        let found = self.context.runtime.pod_status(&self.pod_id());
        if let Some(address) = self.context.net.address(&self.uid) {
            self.sync_state.pod_ips = self.ips(&address);
        } else if self.sync_state.pod_ips.is_empty() && found.is_ok() {
            // The previous rk process exited before it reported the addresses.
            let host_network = pod.spec.as_ref().and_then(|s| s.host_network) == Some(true);
            self.sync_state.pod_ips =
                if host_network { self.host_ips() } else { self.context.cni_networks.ips(&self.uid) };
        }
        let deleted = self.desired.borrow().gone || pod.metadata.deletion_timestamp.is_some();
        let ended = is_final(&self.sync_state.last_status) || deleted;
        if let Ok(found) = found {
            self.probes.seed(pod.status.as_ref(), &found.containers);
            self.context.admission.adopt(pod);
            self.init_resize_state(pod, &found);
        } else if !ended && let Err(failure) = self.admit(pod).await {
            self.context.pod_event(pod, EventType::Warning, &failure.reason, failure.message.clone());
            self.reject(failure);
        }
    }

    /// Fails the pod because it cannot run on this node.
    pub(super) fn reject(&mut self, failure: PodFailure) {
        let message = format!("Pod was rejected: {}", failure.message);
        self.sync_state.verdict = Some(PodFailure { message, ..failure });
    }

    /// Whether the pod must terminate, for any reason.
    fn must_terminate(&mut self, pod: &Pod, now: Timestamp) -> bool {
        let desired = self.desired.borrow();
        if let Some(failure) = &desired.failure {
            self.sync_state.verdict.get_or_insert_with(|| failure.clone());
        }
        let deleted = desired.gone || desired.pod.metadata.deletion_timestamp.is_some();
        drop(desired);
        if deadline(pod, &self.sync_state.last_status).is_some_and(|at| at <= now) {
            self.sync_state.verdict.get_or_insert_with(|| PodFailure {
                reason: "DeadlineExceeded".to_owned(),
                message: "Pod was active on the node longer than the specified deadline".to_owned(),
            });
            let text = "Pod was active on the node longer than the specified deadline";
            self.context.pod_event(pod, EventType::Normal, "DeadlineExceeded", text);
        }
        deleted || self.sync_state.verdict.is_some() || is_final(&self.sync_state.last_status)
    }

    /// Computes and executes actions until there is nothing left to do for now.
    async fn sync(&mut self) -> SyncOutcome {
        for _ in 0..MAX_ROUNDS {
            let now = Timestamp::now();
            self.handle_clock_change(now);
            let pod = self.desired.borrow_and_update().pod.clone();
            if self.must_terminate(&pod, now) {
                return SyncOutcome::Terminate;
            }
            if self.desired.borrow().shutdown_deadline.is_some() {
                return SyncOutcome::StopForShutdown;
            }
            self.admit_pending_resize(&pod);
            let view = self.observe(&pod, now);
            Box::pin(self.refresh_volumes(&pod, &view)).await;
            Box::pin(self.resize(&pod)).await;
            let has_ended =
                phase::is_final(phase::compute(&pod, &self.sync_state.last_status, &self.sync_state, false));
            if has_ended || actions::is_finished_by_sandbox_loss(&pod, &view, &self.sync_state) {
                return SyncOutcome::Terminate;
            }
            if self.needs_network
                && self.context.net.is_ready()
                && self.context.cni_networks.not_ready_reason().is_none()
            {
                (self.needs_network, self.sandbox_retry) = (false, None);
            }
            if let Some((at, _)) = self.sandbox_retry.filter(|(at, _)| *at > now) {
                return SyncOutcome::Wait(self.next_wake(&pod, Some(at)));
            }
            self.runs = Runs::new(&pod, &view, &self.observer.runs);
            let plan = actions::decide_in_run(&pod, &view, &self.sync_state, &self.runs, now);
            self.record_waiting(&pod, &plan);
            if plan.sandbox.is_none() && plan.kill.is_empty() && plan.start.is_empty() {
                self.observe(&pod, now);
                return SyncOutcome::Wait(self.next_wake(&pod, plan.wake_at));
            }
            self.execute(&pod, plan).await;
        }
        tracing::error!(uid = %self.uid, "pod sync did not converge; retrying shortly");
        let soon = Timestamp::now().checked_add(SignedDuration::from_secs(5)).ok();
        SyncOutcome::Wait(soon)
    }

    /// Resets the timers if the wall clock went back. A host may boot with a clock that is hours ahead, and back-offs
    /// based on it would last as long.
    fn handle_clock_change(&mut self, now: Timestamp) {
        let clocks = (now, Instant::now());
        if !clock_went_back(std::mem::replace(&mut self.clocks, clocks), clocks) {
            return;
        }
        self.sandbox_retry = None;
        self.applied_resources.retry_at = None;
        self.sync_state.retry_at.clear();
        self.sync_state.backoff.clear();
        self.context.puller.forget(&self.uid);
        self.volumes.renew_tokens();
        self.refresh_at = self.refresh_at.map(|at| at.min(now));
    }

    async fn execute(&mut self, pod: &Arc<Pod>, plan: PodActions) {
        if let Some(new) = plan.sandbox {
            Box::pin(self.create_sandbox(pod, new)).await;
            return;
        }
        Box::pin(self.kill(pod, &plan.kill)).await;
        for start in plan.start {
            if self.is_terminating() {
                return;
            }
            Box::pin(self.start(pod, &start)).await;
            self.observe(pod, Timestamp::now());
        }
    }

    /// Whether termination has been requested in the meantime.
    pub(super) fn is_terminating(&self) -> bool {
        self.desired.borrow().should_stop()
    }

    /// Resolves once termination is requested.
    pub(super) fn termination_requested(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut desired = self.desired.clone();
        async move {
            if desired.wait_for(DesiredPodState::should_stop).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Reads the runtime's state, computes the status and reports it.
    pub(super) fn observe(&mut self, pod: &Arc<Pod>, now: Timestamp) -> PodView {
        let mut view = self.observer.view(&self.context, &self.uid);
        // A sandbox without an address or without its files is incomplete, and is recreated.
        let host_network = pod.spec.as_ref().and_then(|s| s.host_network) == Some(true);
        let begun = !view.containers.is_empty();
        let address = if host_network { None } else { self.context.net.address(&self.uid) };
        let has_files = view.any_alive() || self.hosts_file().exists();
        let is_complete =
            has_files && (host_network || cni_networks::is_connected(&self.context.network_context, pod, begun));
        if view.sandbox == SandboxState::Ready && !is_complete {
            view.sandbox = SandboxState::Absent;
        }
        if let Some(address) = address {
            self.update_ips(pod, self.ips(&address));
        } else if host_network && !self.sync_state.pod_ips.is_empty() {
            // The node's address may have changed.
            self.sync_state.pod_ips = self.host_ips();
        }
        self.sync_state.probes = self.probes.sync(pod, &view, &self.sync_state.pod_ips);
        let status = status::compute(pod, &view, &self.sync_state, &self.host_ips(), false, now);
        self.publish(pod, status);
        view
    }

    /// All of the pod's addresses, primary family first.
    pub(super) fn ips(&self, address: &PodAddr) -> Vec<String> {
        let second = address.ip6.map(|ip| ip.to_string()).or_else(|| {
            // After a restart the network may learn its IPv6 CIDR later, while the pod has had its address all along.
            let is_to_come =
                self.context.net.config().second.is_some() && self.context.dual_stack.borrow().pod_cidr.is_none();
            self.sync_state.pod_ips.iter().find(|ip| is_to_come && ip.contains(':')).cloned()
        });
        self.context.in_family_order(address.ip4().map(|ip| ip.to_string()), second)
    }

    /// Updates the addresses of a running pod, which gets another one when dual-stack is enabled.
    fn update_ips(&mut self, pod: &Pod, ips: Vec<String>) {
        if !self.sync_state.pod_ips.is_empty() && self.sync_state.pod_ips != ips {
            self.sync_state.pod_ips = ips;
            self.update_hosts_file(pod);
        }
    }

    pub(super) fn publish(&mut self, pod: &Pod, mut status: PodStatus) {
        self.observer.users.add_to_status(&mut status, &self.sync_state.last_status);
        self.context.devices.add_health_to_status(&self.uid, &mut status, &self.sync_state.last_status);
        self.context.claims.add_health_to_status(pod, &mut status);
        // Take other components' conditions from the current object in the API.
        let others = pod.status.iter().flat_map(|s| s.conditions.iter().flatten());
        status::conditions::pass_through(&mut status, others);
        self.reporter.report(pod, &status);
        self.context.terminations.record(&self.sync_state.last_status, &status);
        let was_pending = self.sync_state.last_status.phase.as_deref().is_none_or(|phase| phase == "Pending");
        if status.phase.as_deref() == Some("Running")
            && let Some(seen) = self.first_seen.take()
            && was_pending
        {
            self.context.metrics.pod_start_duration.observe(seen.elapsed());
        }
        self.sync_state.last_status = status;
    }

    /// Keeps the projected volumes up to date while the pod runs, and detects changes to referenced objects.
    async fn refresh_volumes(&mut self, pod: &Arc<Pod>, view: &PodView) {
        if view.sandbox == SandboxState::Ready && !self.volumes_ready && !self.recover_volumes(pod).await {
            // There is no event when a server or driver comes back, and the pod's tokens would expire in the meantime.
            self.refresh_at = Timestamp::now().checked_add(VOLUME_RECOVERY_DELAY).ok();
            return;
        }
        let references = self.volumes.fingerprint();
        let changed = self.sync_state.references != references;
        if changed {
            self.sync_state.references = references;
            // Steps that failed because of a missing object may succeed now.
            self.sandbox_retry = None;
            let waiting = &self.sync_state.waiting;
            self.sync_state
                .retry_at
                .retain(|name, _| waiting.get(name).is_none_or(|w| w.reason != "CreateContainerConfigError"));
        }
        let due = self.refresh_at.is_some_and(|at| at <= Timestamp::now());
        if !self.volumes_ready || !(changed || due || self.volumes_revision != pod.metadata.resource_version) {
            return;
        }
        let around = self.volume_env();
        let (refresh_at, result) = self.volumes.refresh(&self.context.volume_context, pod, &around).await;
        self.refresh_at = refresh_at;
        self.volumes_revision.clone_from(&pod.metadata.resource_version);
        if let Err((name, error)) = result {
            tracing::debug!(volume = %name, error = %client::format_error(&error), "cannot refresh volume; keeping its previous contents");
        }
    }

    /// Recovers the volumes of an adopted pod without blocking it. Returns false if that must be retried.
    async fn recover_volumes(&mut self, pod: &Arc<Pod>) -> bool {
        if !self.volumes.try_watch_references(&self.context.volume_context, pod) {
            if self.volumes.referenced.refusal().is_some() {
                self.volumes.adopted = true;
                let inputs = self.volume_env();
                let renewal = self.volumes.renew_tokens_only(&self.context.volume_context, pod, &inputs);
                if tokio::time::timeout(std::time::Duration::from_secs(10), renewal).await.is_err() {
                    tracing::debug!(uid = %self.uid, "timed out renewing the tokens of an adopted pod");
                }
            }
            return false;
        }
        self.volumes.adopted = true;
        let ready = tokio::time::timeout(std::time::Duration::from_secs(10), self.ensure_volumes(pod)).await;
        match ready {
            Ok(Ok(())) => true,
            Ok(Err(error)) => {
                tracing::debug!(uid = %self.uid, error = %error.message(), "cannot recover all volumes of an adopted pod; retrying");
                false
            }
            Err(_) => false,
        }
    }

    pub(super) fn volume_env(&self) -> DownwardApiInputs {
        let node = self.context.own_node();
        let allocatable = node.and_then(|n| n.status.as_ref().and_then(|s| s.allocatable.clone())).unwrap_or_default();
        DownwardApiInputs {
            addresses: PodAddresses { pod_ips: self.sync_state.pod_ips.clone(), host_ips: self.host_ips() },
            allocatable: Allocatable(allocatable),
        }
    }

    fn record_waiting(&mut self, pod: &Pod, plan: &PodActions) {
        for (name, waiting) in &plan.waiting {
            let known = self.sync_state.waiting.insert(name.clone(), waiting.clone());
            if waiting.reason == "CrashLoopBackOff" && known.as_ref() != Some(waiting) {
                let text = format!("Back-off restarting failed container {name} in pod {}", crate::spec::describe(pod));
                self.context.container_event(pod, name, EventType::Warning, "BackOff", text);
            }
        }
    }

    fn next_wake(&self, pod: &Pod, other: Option<Timestamp>) -> Option<Timestamp> {
        let (deadline, now) = (deadline(pod, &self.sync_state.last_status), Timestamp::now());
        // Without volumes, the only timer is the one to look for them again.
        let refresh_at = self.refresh_at.filter(|at| self.volumes_ready || *at > now);
        [other, refresh_at, deadline, self.applied_resources.retry_at].into_iter().flatten().min()
    }

    async fn wait(&mut self, until: Option<Timestamp>) {
        let sleep = async {
            match until {
                Some(at) => {
                    let left = at.duration_since(Timestamp::now());
                    // Wake slightly late, because a sync that comes too early finds nothing to do.
                    tokio::time::sleep(
                        left.max(SignedDuration::ZERO).unsigned_abs() + std::time::Duration::from_millis(2),
                    )
                    .await;
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = sleep => {}
            () = self.wake.notified() => {}
            Ok(()) = self.clock_jumps.changed() => {}
            changed = self.desired.changed() => {
                if changed.is_err() {
                    // The worker registry was dropped with the node, and this task is about to be stopped.
                    std::future::pending::<()>().await;
                }
            }
        }
    }

    /// The pod's current state in the runtime.
    pub(super) fn view(&mut self) -> PodView {
        self.observer.view(&self.context, &self.uid)
    }

    pub(super) fn has_sandbox(view: &PodView) -> bool {
        view.sandbox != SandboxState::Absent
    }
}

/// Whether the wall clock advanced less than the monotonic clock.
fn clock_went_back(before: (Timestamp, Instant), now: (Timestamp, Instant)) -> bool {
    let elapsed = SignedDuration::try_from(now.1.duration_since(before.1)).unwrap_or_default();
    elapsed.saturating_sub(now.0.duration_since(before.0)) > CLOCK_TOLERANCE
}

pub(super) fn is_final(status: &PodStatus) -> bool {
    status.phase.as_deref().is_some_and(phase::is_final)
}

/// When `activeDeadlineSeconds` expires, unless the pod has already finished.
fn deadline(pod: &Pod, status: &PodStatus) -> Option<Timestamp> {
    let seconds = pod.spec.as_ref()?.active_deadline_seconds.filter(|_| !is_final(status))?;
    status.start_time.as_ref()?.0.checked_add(SignedDuration::from_secs(seconds)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn detects_clock_going_back() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let begun = Instant::now();
        let later = begun + std::time::Duration::from_secs(10);
        assert!(clock_went_back((at(7200), begun), (at(10), later)));
        assert!(!clock_went_back((at(100), begun), (at(110), later)));
        assert!(!clock_went_back((at(100), begun), (at(7200), later)), "forward is fine: pauses end early");
    }

    #[test]
    fn succeeded_pod_has_no_active_deadline() {
        let spec = json!({"activeDeadlineSeconds": 5, "containers": []});
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let due = |phase: &str| {
            let status = json!({"phase": phase, "startTime": "1970-01-01T00:00:10Z"});
            deadline(&pod, &serde_json::from_value(status).unwrap()).map(Timestamp::as_second)
        };
        assert_eq!((due("Running"), due("Succeeded")), (Some(15), None));
    }
}
