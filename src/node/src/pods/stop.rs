//! The worker's steps for stopping containers and pods: preStop hook, stop signal, grace period, kill, and then the
//! final status and cleanup.

use std::sync::Arc;
use std::time::Duration;

use client::{EventType, format_error};
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};
use runtime::ContainerId;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::cleanup;
use super::hooks::{self, HookError};
use super::worker::PodWorker;
use crate::plan::PodFailure;
use crate::plan::actions::{ContainerToKill, KillCause};
use crate::plan::view::ContainerView;
use crate::pods::PodContext;
use crate::spec::{self, ContainerRole, container as container_spec};
use crate::status;
use crate::volumes::{bound_files, tear_down};

/// The minimum time after the stop signal, even if the preStop hook used the whole grace period.
const MIN_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// The grace period of an evicted pod.
const EVICTION_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// A pod without an object counts against no quota, and nobody can delete it again.
const MAX_GRACE_WITHOUT_OBJECT: Duration = Duration::from_secs(30);
const SIGKILL: i32 = 9;

/// A container that is to be stopped.
struct ContainerStop {
    context: Arc<PodContext>,
    pod: Arc<Pod>,
    container: Container,
    id: ContainerId,
    pod_ips: Vec<String>,
    /// The message of the event.
    message: String,
    reason: &'static str,
}

impl ContainerStop {
    /// Stops the container by `deadline`, which may be shortened in the meantime. Its hook runs at once, and its signal
    /// is sent when the containers in `before` have stopped.
    async fn run(self, deadline: watch::Receiver<Instant>, before: Vec<CancellationToken>) {
        let ContainerStop { context, pod, container, .. } = &self;
        let event = |kind, reason, text: String| context.container_event(pod, &container.name, kind, reason, text);
        event(EventType::Normal, self.reason, self.message.clone());
        // The hook's output may contain secrets, and events are widely readable.
        let failed = || {
            let why = if Instant::now() < *deadline.borrow() { "" } else { ": it took longer than the grace period" };
            event(EventType::Warning, "FailedPreStopHook", format!("PreStopHook failed{why}"));
        };
        let has_run = CancellationToken::new();
        let hook = async {
            if Box::pin(self.pre_stop(&deadline)).await.is_err() {
                failed();
            }
            has_run.cancel();
            std::future::pending::<()>().await;
        };
        let end = async {
            wait_for_dependents(vec![has_run.clone()], deadline.clone()).await;
            wait_for_dependents(before, deadline.clone()).await;
            self.stop(deadline.clone()).await;
        };
        // A hook that overruns continues until its container has stopped.
        tokio::select! {
            () = hook => {}
            () = end => {}
        }
        if !has_run.is_cancelled() {
            failed();
        }
    }

    async fn stop(&self, mut deadline: watch::Receiver<Instant>) {
        let ContainerStop { context, container, id, .. } = self;
        let grace = deadline.borrow_and_update().saturating_duration_since(Instant::now()).max(MIN_GRACE_PERIOD);
        let signal =
            container.lifecycle.as_ref().and_then(|l| l.stop_signal.as_deref()).and_then(runtime::signals::number);
        let stop =
            context.metrics.runtime_operation("stop_container", context.runtime.stop_container(id, signal, grace));
        tokio::pin!(stop);
        let result = tokio::select! {
            result = &mut stop => result,
            () = deadline_shortened(deadline) => {
                if let Err(error) = context.runtime.kill(id, SIGKILL).await {
                    tracing::debug!(container = %id, error = %format_error(&error), "cannot kill container after its grace period was shortened");
                }
                stop.await
            }
        };
        if let Err(error) = result {
            tracing::warn!(container = %id, error = %format_error(&error), "cannot stop container");
        }
    }

    async fn pre_stop(&self, deadline: &watch::Receiver<Instant>) -> Result<(), HookError> {
        let ContainerStop { context, container, id, .. } = self;
        let hook = container.lifecycle.as_ref().and_then(|l| l.pre_stop.as_ref());
        let Some(hook) = hook.filter(|_| *deadline.borrow() > Instant::now()) else { return Ok(()) };
        hooks::run(&context.probe_context, &self.pod, container, id, hook, &self.pod_ips).await
    }
}

/// Resolves when all containers in `before` have stopped or the deadline has passed.
async fn wait_for_dependents(before: Vec<CancellationToken>, deadline: watch::Receiver<Instant>) {
    let ended = async {
        for end in before {
            end.cancelled().await;
        }
    };
    tokio::select! {
        () = ended => {}
        () = deadline_passed(deadline) => {}
    }
}

/// The containers that must stop before the one at `at`. A sidecar waits for all that started after it, except
/// ephemeral containers.
fn dependents(roles: &[ContainerRole], at: usize) -> Vec<usize> {
    let serves = |other: &usize| roles[at] == ContainerRole::Sidecar && roles[*other] != ContainerRole::Ephemeral;
    (at + 1..roles.len()).filter(serves).collect()
}

/// Resolves when the deadline has passed, following any changes to it.
async fn deadline_passed(mut deadline: watch::Receiver<Instant>) {
    loop {
        let at = *deadline.borrow_and_update();
        tokio::select! {
            () = tokio::time::sleep_until(at) => return,
            changed = deadline.changed() => if changed.is_err() {
                tokio::time::sleep_until(at).await;
                return;
            },
        }
    }
}

/// Resolves when the deadline has been changed and has passed.
async fn deadline_shortened(mut deadline: watch::Receiver<Instant>) {
    if deadline.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
    deadline_passed(deadline).await;
}

impl PodWorker {
    fn container_stop(
        &self,
        pod: &Arc<Pod>,
        container: Container,
        id: &str,
        reason: &'static str,
        message: String,
    ) -> ContainerStop {
        ContainerStop {
            context: self.context.clone(),
            pod: pod.clone(),
            container,
            id: ContainerId::new(id),
            pod_ips: self.sync_state.pod_ips.clone(),
            message,
            reason,
        }
    }

    /// Stops containers concurrently while the pod keeps running.
    pub(super) async fn kill(&mut self, pod: &Arc<Pod>, kills: &[ContainerToKill]) {
        let (mut deadlines, mut runs) = (Vec::new(), Vec::new());
        for kill in kills {
            let Some((_, container)) = spec::find(pod, &kill.name) else { continue };
            let container = container.into_owned();
            let probe = match kill.cause {
                KillCause::Startup => container.startup_probe.as_ref(),
                KillCause::Liveness => container.liveness_probe.as_ref(),
                KillCause::Changed | KillCause::Hook => None,
            };
            if kill.cause == KillCause::Changed {
                self.sync_state.replaced.insert(kill.name.clone());
            }
            let own = probe.and_then(|p| p.termination_grace_period_seconds);
            let grace = own.unwrap_or_else(|| container_spec::grace_seconds(pod));
            let grace = grace.clamp(1, container_spec::MAX_GRACE_SECONDS).unsigned_abs();
            // As upstream, `RestartAllContainers` runs no hook and allows only the minimum grace period.
            let grace = if self.runs.is_previous(&kill.id) { 0 } else { grace };
            let ending = self.container_stop(pod, container, &kill.id, "Killing", kill.message.clone());
            let (sender, deadline) = watch::channel(Instant::now() + Duration::from_secs(grace));
            deadlines.push(sender);
            runs.push(ending.run(deadline, Vec::new()));
        }
        // The pod may be terminated while they are stopping.
        let mut desired = self.desired.clone();
        let runs = async {
            join_all(runs).await;
        };
        tokio::pin!(runs);
        loop {
            tokio::select! {
                () = &mut runs => return,
                Ok(()) = desired.changed() => {
                    let now = desired.borrow_and_update().clone();
                    let is_deleted = now.gone || now.pod.metadata.deletion_timestamp.is_some();
                    let deleted = is_deleted.then(|| Instant::now() + pod_grace(&now.pod, now.gone));
                    let evicted = now.failure.as_ref().is_some_and(is_eviction).then(|| Instant::now() + EVICTION_GRACE_PERIOD);
                    if let Some(by) = [deleted, evicted, now.shutdown_deadline].into_iter().flatten().min() {
                        deadlines.iter().for_each(|deadline| shorten(deadline, by));
                    }
                }
            }
        }
    }

    /// Terminates the pod: stops its containers, tears down its sandbox and, if it was deleted, removes its object.
    pub(super) async fn terminate(mut self) {
        let pod = self.pod();
        self.probes.stop_restart_probes();
        self.stop_all(&pod).await;
        self.context.devices.release(&self.uid);
        self.release_claims().await;
        let pod = self.pod();
        self.finish_status(&pod);
        if self.context.admission.release(&self.uid) {
            self.context.workers.wake_all();
        }
        self.tear_down_sandbox().await;
        let mut known = tokio::select! {
            known = self.reporter.flush() => known,
            () = object_deleted(self.desired.clone()) => false,
        };
        if known {
            known = self.await_deletion().await;
        }
        cleanup::remove(&self.context, &self.uid, Some(&pod)).await;
        if known {
            cleanup::delete_object(&self.context, &pod).await;
        }
        self.context.puller.forget(&self.uid);
        self.context.workers.remove(&self.uid);
        tracing::debug!(uid = %self.uid, "pod terminated and cleaned up");
    }

    /// Stops the containers for a host shutdown, and then does nothing more.
    pub(super) async fn stop_for_shutdown(&mut self) {
        self.probes.stop_restart_probes();
        let pod = self.pod();
        self.stop_all(&pod).await;
        std::future::pending().await
    }

    async fn stop_all(&mut self, pod: &Arc<Pod>) {
        let view = self.view();
        let started = Instant::now();
        let grace = self.total_grace(pod);
        let (sender, deadline) = watch::channel(started + grace);
        let alive = |c: &&ContainerView| c.is_running() || c.state == crate::plan::view::InstanceState::Created;
        let order = spec::containers(pod);
        let place = |name: &str| order.iter().position(|(_, container)| container.name == name);
        let mut running: Vec<_> = view.containers.iter().filter(alive).map(|one| (place(&one.name), one)).collect();
        running.sort_by_key(|(place, _)| place.unwrap_or(usize::MAX));
        let role = |place: &Option<usize>| place.map_or(ContainerRole::Ephemeral, |at| order[at].0);
        let roles: Vec<ContainerRole> = running.iter().map(|(place, _)| role(place)).collect();
        let ends: Vec<CancellationToken> = roles.iter().map(|_| CancellationToken::new()).collect();
        let mut work = Vec::new();
        for (at, (place, one)) in running.into_iter().enumerate() {
            let container = place.map(|at| Container::clone(&order[at].1)).unwrap_or_default();
            let message = format!("Stopping container {}", one.name);
            let ending = self.container_stop(pod, container, &one.id, "Killing", message);
            let before: Vec<_> = dependents(&roles, at).into_iter().map(|other| ends[other].clone()).collect();
            let (deadline, end) = (deadline.clone(), ends[at].clone());
            work.push(async move {
                ending.run(deadline, before).await;
                end.cancel();
            });
        }
        let work = async {
            join_all(work).await;
        };
        tokio::pin!(work);
        let wake = self.wake.clone();
        loop {
            tokio::select! {
                () = &mut work => return,
                Ok(()) = self.desired.changed() => {
                    let now = self.desired.borrow_and_update().clone();
                    shorten(&sender, started + pod_grace(&now.pod, now.gone));
                    if now.failure.as_ref().is_some_and(is_eviction) {
                        shorten(&sender, Instant::now() + EVICTION_GRACE_PERIOD);
                    }
                    if let Some(by) = now.shutdown_deadline {
                        shorten(&sender, by);
                    }
                }
                // Report containers that exit or become unready, so that Services see it. During a host shutdown,
                // nothing is reported.
                () = wake.notified(), if self.desired.borrow().shutdown_deadline.is_none() => {
                    let pod = self.pod();
                    self.observe(&pod, Timestamp::now());
                }
            }
        }
    }

    fn total_grace(&self, pod: &Pod) -> Duration {
        let evicted = self.sync_state.verdict.as_ref().is_some_and(is_eviction);
        let desired = self.desired.borrow();
        let grace = if evicted { EVICTION_GRACE_PERIOD } else { pod_grace(pod, desired.gone) };
        desired.shutdown_deadline.map_or(grace, |by| grace.min(by.saturating_duration_since(Instant::now())))
    }

    fn finish_status(&mut self, pod: &Arc<Pod>) {
        let view = self.view();
        self.sync_state.probes.clear();
        let status = status::compute(pod, &view, &self.sync_state, &self.host_ips(), true, Timestamp::now());
        self.publish(pod, status);
    }

    /// Releases the namespaces, addresses, volumes and writable layers. Container records and logs are kept.
    async fn tear_down_sandbox(&mut self) {
        let id = self.pod_id();
        // This needs the pod's namespaces to still exist.
        self.warn_on_error(
            "cannot detach the pod from its CNI networks",
            self.context.cni_networks.detach(&self.uid).await,
        );
        if Self::has_sandbox(&self.view()) {
            let stopped =
                self.context.metrics.runtime_operation("stop_podsandbox", self.context.runtime.stop_pod(&id)).await;
            self.warn_on_error("cannot stop the pod sandbox", stopped);
        }
        self.warn_on_error("cannot detach the pod from the pod network", self.context.net.detach(&self.uid).await);
        self.volumes_ready = false;
        cleanup::remove_exited_container_files(&self.context.runtime, &id).await;
        let truncated =
            runtime::block_in_place::run(|| bound_files::truncate(&self.context.config.pod_root(&self.uid)));
        self.warn_on_error("cannot truncate the pod's hosts file and termination logs", truncated);
        tear_down::volumes(&self.context.volume_context, &self.uid).await;
        self.volumes.release_memory();
        self.context.csi.tear_down(&self.uid).await;
    }

    fn warn_on_error<E: std::error::Error>(&self, problem: &str, outcome: Result<(), E>) {
        if let Err(error) = outcome {
            tracing::warn!(uid = %self.uid, error = %format_error(&error), "{problem}");
        }
    }

    /// Waits until the finished pod is deleted. Returns false if its object no longer exists.
    async fn await_deletion(&mut self) -> bool {
        let waited = self.desired.wait_for(|d| d.gone || d.pod.metadata.deletion_timestamp.is_some()).await;
        let known = waited.map(|desired| !desired.gone);
        match known {
            Ok(known) => known,
            Err(_) => std::future::pending().await,
        }
    }
}

async fn object_deleted(mut desired: watch::Receiver<super::worker_registry::DesiredPodState>) {
    if desired.wait_for(|d| d.gone).await.is_err() {
        std::future::pending::<()>().await;
    }
}

fn shorten(deadline: &watch::Sender<Instant>, to: Instant) {
    deadline.send_if_modified(|at| {
        let nearer = to < *at;
        if nearer {
            *at = to;
        }
        nearer
    });
}

fn is_eviction(failure: &PodFailure) -> bool {
    failure.reason == "Evicted"
}

/// The pod's grace period. It is at least a second, so that every process can handle its signal.
fn pod_grace(pod: &Pod, gone: bool) -> Duration {
    let seconds = container_spec::grace_seconds(pod).max(1).unsigned_abs();
    let forced = gone && pod.metadata.deletion_grace_period_seconds == Some(0);
    let grace = Duration::from_secs(if forced { 1 } else { seconds });

    let is_static = pod.metadata.uid.as_deref().is_some_and(objects::pods::is_static_pod_uid);
    if gone && !is_static { grace.min(MAX_GRACE_WITHOUT_OBJECT) } else { grace }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sidecar_stops_after_its_dependents() {
        let roles = [
            ContainerRole::Sidecar,
            ContainerRole::Init,
            ContainerRole::Sidecar,
            ContainerRole::Main,
            ContainerRole::Ephemeral,
        ];
        let expected: [Vec<usize>; 5] = [vec![1, 2, 3], Vec::new(), vec![3], Vec::new(), Vec::new()];
        for (at, expected) in expected.into_iter().enumerate() {
            assert_eq!(dependents(&roles, at), expected, "{at}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_dependents_ends_at_the_deadline() {
        let began = Instant::now();
        let (_sender, deadline) = watch::channel(began + Duration::from_secs(30));
        let (ended, deaf) = (CancellationToken::new(), CancellationToken::new());
        ended.cancel();
        wait_for_dependents(vec![ended.clone()], deadline.clone()).await;
        assert_eq!(began.elapsed().as_secs(), 0);
        wait_for_dependents(vec![ended, deaf], deadline).await;
        assert_eq!(began.elapsed().as_secs(), 30);
    }

    #[tokio::test(start_paused = true)]
    async fn shortened_grace_period_moves_the_deadline() {
        let began = Instant::now();
        let (sender, receiver) = watch::channel(began + Duration::from_secs(30));
        let waiting = tokio::spawn(deadline_shortened(receiver));
        tokio::task::yield_now().await;
        shorten(&sender, began + Duration::from_secs(5));
        shorten(&sender, began + Duration::from_secs(20));
        waiting.await.unwrap();
        assert_eq!(began.elapsed().as_secs(), 5);
    }

    #[test]
    fn a_force_deleted_pod_cannot_keep_its_long_grace_period() {
        let spec = serde_json::json!({"containers": [], "terminationGracePeriodSeconds": 99_999});
        let pod = serde_json::from_value(serde_json::json!({"spec": spec})).unwrap();

        assert_eq!([false, true].map(|gone| pod_grace(&pod, gone).as_secs()), [99_999, 30]);
    }
}
