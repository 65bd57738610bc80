//! Ends containers and pods: preStop, signal, grace, kill; then the final status and the clearing up. Part of the
//! worker.

use std::sync::Arc;
use std::time::Duration;

use client::{EventType, chain};
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};
use runtime::ContainerId;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::cleanup;
use super::hooks::{self, HookError};
use super::worker::Worker;
use crate::plan::Verdict;
use crate::plan::actions::{Kill, KillCause};
use crate::plan::view::ContainerView;
use crate::pods::PodContext;
use crate::spec::{self, Role, container as container_spec};
use crate::status;
use crate::volumes::tear_down;

/// What a container gets after its preStop hook took all of the grace period.
const LAST_MOMENTS: Duration = Duration::from_secs(2);
/// What a pod gets that has to go for the node's sake.
const AT_ONCE: Duration = Duration::from_secs(1);
const SIGKILL: i32 = 9;

/// One container to be ended.
struct Ending {
    context: Arc<PodContext>,
    pod: Arc<Pod>,
    container: Container,
    id: ContainerId,
    pod_ips: Vec<String>,
    /// For the event.
    message: String,
    reason: &'static str,
}

impl Ending {
    /// Ends it by `deadline`, which may be moved nearer meanwhile. Its hook runs at once, its signal comes when `before` have ended.
    async fn run(self, deadline: watch::Receiver<Instant>, before: Vec<CancellationToken>) {
        let Ending { context, pod, container, .. } = &self;
        let event = |kind, reason, text: String| context.container_event(pod, &container.name, kind, reason, text);
        event(EventType::Normal, self.reason, self.message.clone());
        // What a hook says may be secret, and events are for many eyes.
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
            turn(vec![has_run.clone()], deadline.clone()).await;
            turn(before, deadline.clone()).await;
            self.stop(deadline.clone()).await;
        };
        // A hook that takes too long goes on until its container has ended.
        tokio::select! {
            () = hook => {}
            () = end => {}
        }
        if !has_run.is_cancelled() {
            failed();
        }
    }

    async fn stop(&self, mut deadline: watch::Receiver<Instant>) {
        let Ending { context, container, id, .. } = self;
        let grace = deadline.borrow_and_update().saturating_duration_since(Instant::now()).max(LAST_MOMENTS);
        let signal = container.lifecycle.as_ref().and_then(|l| l.stop_signal.as_deref()).and_then(signal_number);
        let stop = context.deeds.asked("stop_container", context.runtime.stop_container(id, signal, grace));
        tokio::pin!(stop);
        let result = tokio::select! {
            result = &mut stop => result,
            () = shortened(deadline) => {
                if let Err(error) = context.runtime.kill(id, SIGKILL).await {
                    tracing::debug!(container = %id, error = %chain(&error), "cannot kill a container early");
                }
                stop.await
            }
        };
        if let Err(error) = result {
            tracing::warn!(container = %id, error = %chain(&error), "container did not stop");
        }
    }

    async fn pre_stop(&self, deadline: &watch::Receiver<Instant>) -> Result<(), HookError> {
        let Ending { context, container, id, .. } = self;
        let hook = container.lifecycle.as_ref().and_then(|l| l.pre_stop.as_ref());
        let Some(hook) = hook.filter(|_| *deadline.borrow() > Instant::now()) else { return Ok(()) };
        hooks::run(&context.probe_context, container, id, hook, &self.pod_ips).await
    }
}

/// Resolves when all of `before` have ended, or nobody may wait for them any longer.
async fn turn(before: Vec<CancellationToken>, deadline: watch::Receiver<Instant>) {
    let ended = async {
        for end in before {
            end.cancelled().await;
        }
    };
    tokio::select! {
        () = ended => {}
        () = passed(deadline) => {}
    }
}

/// Whose end the container at `at` waits for: a sidecar serves all that started after it. Nobody tells a debugger to end.
fn served(roles: &[Role], at: usize) -> Vec<usize> {
    let serves = |other: &usize| roles[at] == Role::Sidecar && roles[*other] != Role::Ephemeral;
    (at + 1..roles.len()).filter(serves).collect()
}

/// Resolves when the deadline, wherever it moves to, has passed.
async fn passed(mut deadline: watch::Receiver<Instant>) {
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

/// Resolves when the deadline was moved and has passed.
async fn shortened(mut deadline: watch::Receiver<Instant>) {
    if deadline.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
    passed(deadline).await;
}

/// `SIGTERM` → 15, and the real-time ones as `SIGRTMIN+3`.
fn signal_number(name: &str) -> Option<i32> {
    if let Some(offset) = name.strip_prefix("SIGRTMIN") {
        let offset = if offset.is_empty() { Some(0) } else { offset.trim_start_matches('+').parse().ok() };
        return offset.filter(|offset| (0..=30).contains(offset)).map(|offset: i32| 34 + offset);
    }
    name.parse::<nix::sys::signal::Signal>().ok().map(|s| s as i32)
}

impl Worker {
    fn ending_of(
        &self,
        pod: &Arc<Pod>,
        container: Container,
        id: &str,
        reason: &'static str,
        message: String,
    ) -> Ending {
        Ending {
            context: self.context.clone(),
            pod: pod.clone(),
            container,
            id: ContainerId::new(id),
            pod_ips: self.memory.pod_ips.clone(),
            message,
            reason,
        }
    }

    /// Ends containers of a pod that goes on, all at the same time.
    pub(super) async fn kill(&mut self, pod: &Arc<Pod>, kills: &[Kill]) {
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
                self.memory.replaced.insert(kill.name.clone());
            }
            let own = probe.and_then(|p| p.termination_grace_period_seconds);
            let grace = own.unwrap_or_else(|| container_spec::grace_seconds(pod));
            let grace = grace.clamp(1, container_spec::LONGEST_GRACE).unsigned_abs();
            let ending = self.ending_of(pod, container, &kill.id, "Killing", kill.message.clone());
            let (sender, deadline) = watch::channel(Instant::now() + Duration::from_secs(grace));
            deadlines.push(sender);
            runs.push(ending.run(deadline, Vec::new()));
        }
        // The pod's own end may come while they take their time.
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
                    let is_deleted = now.pod.metadata.deletion_timestamp.is_some();
                    let deleted = is_deleted.then(|| Instant::now() + pod_grace(&now.pod, now.gone));
                    let evicted = now.verdict.as_ref().is_some_and(is_eviction).then(|| Instant::now() + AT_ONCE);
                    if let Some(by) = [deleted, evicted, now.rest_by].into_iter().flatten().min() {
                        deadlines.iter().for_each(|deadline| shorten(deadline, by));
                    }
                }
            }
        }
    }

    /// Ends the pod: its containers, its surroundings, and, when it was deleted, its object.
    pub(super) async fn terminate(mut self) {
        let pod = self.pod();
        self.probes.end_restarts();
        self.stop_all(&pod).await;
        self.context.devices.release(&self.uid);
        self.release_claims().await;
        let pod = self.pod();
        self.finish_status(&pod);
        if self.context.admission.release(&self.uid) {
            self.context.workers.wake_all();
        }
        self.dismantle().await;
        let mut known = tokio::select! {
            known = self.reporter.flush() => known,
            () = gone(self.desired.clone()) => false,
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
        tracing::debug!(uid = %self.uid, "pod is gone");
    }

    /// Ends the containers before the machine goes down, and keeps still until it does.
    pub(super) async fn rest(&mut self) {
        self.probes.end_restarts();
        let pod = self.pod();
        self.stop_all(&pod).await;
        std::future::pending().await
    }

    async fn stop_all(&mut self, pod: &Arc<Pod>) {
        let view = self.view();
        let started = Instant::now();
        let grace = self.total_grace(pod);
        let (sender, deadline) = watch::channel(started + grace);
        let alive = |c: &&ContainerView| c.is_running() || c.state == crate::plan::view::State::Created;
        let order = spec::containers(pod);
        let place = |name: &str| order.iter().position(|(_, container)| container.name == name);
        let mut running: Vec<_> = view.containers.iter().filter(alive).map(|one| (place(&one.name), one)).collect();
        running.sort_by_key(|(place, _)| place.unwrap_or(usize::MAX));
        let role = |place: &Option<usize>| place.map_or(Role::Ephemeral, |at| order[at].0);
        let roles: Vec<Role> = running.iter().map(|(place, _)| role(place)).collect();
        let ends: Vec<CancellationToken> = roles.iter().map(|_| CancellationToken::new()).collect();
        let mut work = Vec::new();
        for (at, (place, one)) in running.into_iter().enumerate() {
            let container = place.map(|at| Container::clone(&order[at].1)).unwrap_or_default();
            let message = format!("Stopping container {}", one.name);
            let ending = self.ending_of(pod, container, &one.id, "Killing", message);
            let before: Vec<_> = served(&roles, at).into_iter().map(|other| ends[other].clone()).collect();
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
                    if now.verdict.as_ref().is_some_and(is_eviction) {
                        shorten(&sender, Instant::now() + AT_ONCE);
                    }
                    if let Some(by) = now.rest_by {
                        shorten(&sender, by);
                    }
                }
                // A container has ended, or is not ready any more: services are to know. Of a pod that only rests it says nothing.
                () = wake.notified(), if self.desired.borrow().rest_by.is_none() => {
                    let pod = self.pod();
                    self.observe(&pod, Timestamp::now());
                }
            }
        }
    }

    fn total_grace(&self, pod: &Pod) -> Duration {
        let evicted = self.memory.verdict.as_ref().is_some_and(is_eviction);
        let desired = self.desired.borrow();
        let grace = if evicted { AT_ONCE } else { pod_grace(pod, desired.gone) };
        desired.rest_by.map_or(grace, |by| grace.min(by.saturating_duration_since(Instant::now())))
    }

    fn finish_status(&mut self, pod: &Arc<Pod>) {
        let view = self.view();
        self.memory.probes.clear();
        let status = status::compute(pod, &view, &self.memory, &self.host_ips(), true, Timestamp::now());
        self.publish(pod, status);
    }

    /// Gives back namespaces, address, volumes and what containers wrote; their records and logs stay.
    async fn dismantle(&mut self) {
        let id = self.pod_id();
        // While the pod's namespaces are there.
        self.note("pod did not leave all of its networks", self.context.wires.leave(&self.uid).await);
        if Self::has_sandbox(&self.view()) {
            let stopped = self.context.deeds.asked("stop_podsandbox", self.context.runtime.stop_pod(&id)).await;
            self.note("pod did not stop cleanly", stopped);
        }
        self.note("pod did not leave the network", self.context.net.detach(&self.uid).await);
        self.volumes_ready = false;
        cleanup::shed_files(&self.context.runtime, &id).await;
        tear_down::volumes(&self.context.volume_context, &self.uid).await;
        self.context.csi.tear_down(&self.uid).await;
    }

    fn note<E: std::error::Error>(&self, problem: &str, outcome: Result<(), E>) {
        if let Err(error) = outcome {
            tracing::warn!(uid = %self.uid, error = %chain(&error), "{problem}");
        }
    }

    /// A finished pod stays until somebody deletes it; false when the API has forgotten it.
    async fn await_deletion(&mut self) -> bool {
        let waited = self.desired.wait_for(|d| d.gone || d.pod.metadata.deletion_timestamp.is_some()).await;
        let known = waited.map(|desired| !desired.gone);
        match known {
            Ok(known) => known,
            Err(_) => std::future::pending().await,
        }
    }
}

async fn gone(mut desired: watch::Receiver<super::workers::Desired>) {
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

fn is_eviction(verdict: &Verdict) -> bool {
    verdict.reason == "Evicted"
}

/// The pod's grace period, a second at the least: every process may see its signal.
fn pod_grace(pod: &Pod, gone: bool) -> Duration {
    let seconds = container_spec::grace_seconds(pod).max(1).unsigned_abs();
    let forced = gone && pod.metadata.deletion_grace_period_seconds == Some(0);
    Duration::from_secs(if forced { 1 } else { seconds })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_numbers() {
        assert_eq!(signal_number("SIGTERM"), Some(15));
        assert_eq!(signal_number("SIGUSR1"), Some(10));
        assert_eq!(signal_number("SIGRTMIN+3"), Some(37));
        assert_eq!(signal_number("SIGRTMIN"), Some(34));
        for nonsense in ["NONSENSE", "SIGRTMIN+2147483647", "SIGRTMIN-40", "SIGRTMINX"] {
            assert_eq!(signal_number(nonsense), None, "{nonsense}");
        }
    }

    #[test]
    fn a_sidecar_ends_after_all_that_it_serves() {
        let roles = [Role::Sidecar, Role::Init, Role::Sidecar, Role::Main, Role::Ephemeral];
        let expected: [Vec<usize>; 5] = [vec![1, 2, 3], Vec::new(), vec![3], Vec::new(), Vec::new()];
        for (at, expected) in expected.into_iter().enumerate() {
            assert_eq!(served(&roles, at), expected, "{at}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_waits_for_others_beyond_the_deadline() {
        let began = Instant::now();
        let (_sender, deadline) = watch::channel(began + Duration::from_secs(30));
        let (ended, deaf) = (CancellationToken::new(), CancellationToken::new());
        ended.cancel();
        turn(vec![ended.clone()], deadline.clone()).await;
        assert_eq!(began.elapsed().as_secs(), 0);
        turn(vec![ended, deaf], deadline).await;
        assert_eq!(began.elapsed().as_secs(), 30);
    }

    #[tokio::test(start_paused = true)]
    async fn a_shortened_deadline_is_met_at_its_new_time() {
        let began = Instant::now();
        let (sender, receiver) = watch::channel(began + Duration::from_secs(30));
        let waiting = tokio::spawn(shortened(receiver));
        tokio::task::yield_now().await;
        shorten(&sender, began + Duration::from_secs(5));
        shorten(&sender, began + Duration::from_secs(20));
        waiting.await.unwrap();
        assert_eq!(began.elapsed().as_secs(), 5);
    }
}
