//! Runs the probes of a pod's containers: one task per probe, which wakes the pod's worker when its result changes.
//!
//! Liveness and readiness probes wait for the startup probe. An adopted container keeps the readiness from its status
//! in the API until its probe says otherwise, so that a restart of rk removes no pod from its Services.

pub(crate) mod action;
mod dial;
pub(crate) mod freezes;
mod grpc;
pub(crate) mod http;
pub(crate) mod http_response;
pub(crate) mod metrics;
mod request_target;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use client::EventType;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus, Probe};
use parking_lot::Mutex;
use runtime::{ContainerId, ContainerState, ContainerStatus, Runtime};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::context::{Context, deref_to_base};
use crate::metrics::kubelet_metrics::KubeletMetrics;
use crate::plan::ProbeState;
use crate::plan::view::{InstanceState, PodView};
use crate::spec::{self, ContainerRole};
use crate::status::containers::container_id;
use action::{ProbeAction, ProbeOutcome};
use metrics::PodProbeMetrics;

/// The handles that probes and lifecycle hooks need.
pub(crate) struct ProbeContext {
    pub(crate) base: Arc<Context>,
    pub(crate) runtime: Runtime,
    pub(crate) metrics: Arc<KubeletMetrics>,
    pub(crate) freezes: Arc<freezes::PodFreezes>,
}

deref_to_base!(ProbeContext);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeKind {
    Startup,
    Liveness,
    Readiness,
}

impl ProbeKind {
    fn name(self) -> &'static str {
        match self {
            ProbeKind::Startup => "Startup",
            ProbeKind::Liveness => "Liveness",
            ProbeKind::Readiness => "Readiness",
        }
    }

    /// How long the failures of a container of this `age` are ignored: it gets one period to start. Readiness failures
    /// count at once.
    fn grace(self, period: Duration, age: Duration) -> Duration {
        if self == ProbeKind::Readiness { Duration::ZERO } else { period.saturating_sub(age) }
    }

    /// Whether probing of this instance ends with this result, because it has started or is to be killed.
    fn is_final_result(self, settled: bool) -> bool {
        match self {
            ProbeKind::Startup => true,
            ProbeKind::Liveness => !settled,
            ProbeKind::Readiness => false,
        }
    }
}

type ProbeStates = Arc<Mutex<BTreeMap<String, ProbeState>>>;

/// The probes of one pod.
pub(crate) struct PodProbes {
    context: Weak<ProbeContext>,
    /// The results by container name. Each entry names the instance that it is about.
    states: ProbeStates,
    running: BTreeMap<String, ProbeTasks>,
    /// The started and ready flags from the API at the time rk restarted, by container ID.
    seeds: BTreeMap<String, (bool, bool)>,
    /// The pod's addresses. For a host-network pod they change with the node's.
    ips: watch::Sender<Vec<String>>,
    wake: Arc<Notify>,
    counts: Arc<PodProbeMetrics>,
}

/// The probe tasks of one container instance.
struct ProbeTasks {
    _all: DropGuard,
    /// Cancels the probes that can restart the container.
    restarts: CancellationToken,
    started: watch::Sender<bool>,
}

impl PodProbes {
    pub(crate) fn new(context: &Arc<ProbeContext>, pod: &Pod, wake: Arc<Notify>) -> PodProbes {
        PodProbes {
            context: Arc::downgrade(context),
            states: ProbeStates::default(),
            running: BTreeMap::new(),
            seeds: BTreeMap::new(),
            ips: watch::Sender::default(),
            wake,
            counts: context.metrics.probes.register_pod(pod),
        }
    }

    /// Records the API's status of the containers that are about to be adopted. Containers that started just before rk
    /// exited may have none.
    pub(crate) fn seed(&mut self, status: Option<&PodStatus>, adopted: &[ContainerStatus]) {
        self.seeds.extend(adopted.iter().map(|container| (container_id(container.id.as_str()), (false, false))));
        let Some(status) = status else { return };
        let lists = [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses];
        for status in lists.into_iter().flat_map(|l| l.iter().flatten()) {
            if let Some(id) = &status.container_id {
                self.seeds.insert(id.clone(), (status.started == Some(true), status.ready));
            }
        }
    }

    /// Starts the probes of running containers, stops the others, and returns the results so far.
    pub(crate) fn sync(&mut self, pod: &Arc<Pod>, view: &PodView, ips: &[String]) -> BTreeMap<String, ProbeState> {
        if *self.ips.borrow() != ips {
            self.ips.send_replace(ips.to_vec());
        }
        let alive: Vec<_> = view.containers.iter().filter(|c| c.is_running()).collect();
        self.running.retain(|id, _| alive.iter().any(|c| c.id == *id));
        self.states.lock().retain(|_, state| alive.iter().any(|c| c.id == state.container_id));
        for container in alive {
            let Some((role, spec)) = spec::find(pod, &container.name) else { continue };
            let InstanceState::Running { started_at } = container.state else { continue };
            if !self.running.contains_key(&container.id) {
                self.start_probes(pod, role, &spec, &container.id, started_at);
            }
        }
        let states = self.states.lock().clone();
        for state in states.values().filter(|s| s.startup == Some(true)) {
            if let Some(running) = self.running.get(&state.container_id) {
                running.started.send_replace(true);
            }
        }
        states
    }

    fn start_probes(&mut self, pod: &Arc<Pod>, role: ContainerRole, container: &Container, id: &str, began: Timestamp) {
        let Some(context) = self.context.upgrade() else { return };
        let seed = self.seeds.remove(&container_id(id));
        let no_hook = container.lifecycle.as_ref().and_then(|l| l.post_start.as_ref()).is_none();
        let has_started = container.startup_probe.is_none() || seed.is_some_and(|(started, _)| started);
        let state = ProbeState {
            container_id: id.to_owned(),
            startup: has_started.then_some(true),
            liveness: None,
            readiness: seed.map(|(_, ready)| ready),
            // It is unknown whether an adopted container's hook finished while rk was down, so it is not run again.
            post_start_done: no_hook || seed.is_some(),
        };
        {
            let mut states = self.states.lock();
            let ran = states.get(&container.name).is_some_and(|s| s.container_id == id && s.post_start_done);
            let state = ProbeState { post_start_done: state.post_start_done || ran, ..state };
            states.insert(container.name.clone(), state);
        }
        let all = context.stop.child_token();
        let restarts = all.child_token();
        let (started, waiting) = watch::channel(has_started);
        if role != ContainerRole::Init {
            let table = [
                (ProbeKind::Startup, container.startup_probe.as_ref().filter(|_| !has_started), &restarts),
                (ProbeKind::Liveness, container.liveness_probe.as_ref(), &restarts),
                (ProbeKind::Readiness, container.readiness_probe.as_ref(), &all),
            ];
            for (kind, probe, stop) in table {
                let Some(probe) = probe else { continue };
                let prober = Prober {
                    context: context.clone(),
                    pod: pod.clone(),
                    container: container.clone(),
                    id: ContainerId::new(id),
                    ips: self.ips.subscribe(),
                    kind,
                    probe: probe.clone(),
                    states: self.states.clone(),
                    wake: self.wake.clone(),
                    counts: self.counts.clone(),
                };
                let (stop, waiting) = (stop.clone(), waiting.clone());
                context
                    .tasks
                    .spawn(async move { stop.run_until_cancelled(Box::pin(prober.run(waiting, began))).await });
            }
        }
        self.running.insert(id.to_owned(), ProbeTasks { _all: all.drop_guard(), restarts, started });
    }

    /// Records that this instance's postStart hook has finished.
    pub(crate) fn post_start_done(&self, name: &str, id: &str) {
        if let Some(state) = self.states.lock().get_mut(name).filter(|s| s.container_id == id) {
            state.post_start_done = true;
        } else {
            // The worker has not synced the probes yet. It will find this entry.
            let state = ProbeState { container_id: id.to_owned(), post_start_done: true, ..ProbeState::default() };
            self.states.lock().insert(name.to_owned(), state);
        }
    }

    /// Stops the probes that can restart containers, because the pod is terminating.
    pub(crate) fn stop_restart_probes(&self) {
        self.running.values().for_each(|running| running.restarts.cancel());
    }
}

struct Prober {
    context: Arc<ProbeContext>,
    pod: Arc<Pod>,
    container: Container,
    id: ContainerId,
    ips: watch::Receiver<Vec<String>>,
    kind: ProbeKind,
    probe: Probe,
    states: ProbeStates,
    wake: Arc<Notify>,
    counts: Arc<PodProbeMetrics>,
}

impl Prober {
    /// Probes until it is cancelled or has a final result.
    async fn run(self, mut started: watch::Receiver<bool>, began: Timestamp) {
        if self.kind != ProbeKind::Startup && started.wait_for(|s| *s).await.is_err() {
            return;
        }
        let seconds = |value: Option<i32>, default: i32| {
            Duration::from_secs(u64::try_from(value.unwrap_or(default)).unwrap_or(0))
        };
        let age = Duration::try_from(Timestamp::now().duration_since(began)).unwrap_or_default();
        let period = seconds(self.probe.period_seconds, 10).max(Duration::from_secs(1));
        let counted_from = Instant::now() + self.kind.grace(period, age);
        tokio::time::sleep(seconds(self.probe.initial_delay_seconds, 0).saturating_sub(age)).await;
        let mut ticks = tokio::time::interval(period);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let timeout = seconds(self.probe.timeout_seconds, 1).max(Duration::from_secs(1));
        let mut streak = ResultStreak::default();
        loop {
            ticks.tick().await;
            let started_at = Instant::now();
            let counts = started_at >= counted_from;
            let action = ProbeAction::from_probe(&self.probe, &self.pod, &self.container, &self.ips.borrow());
            let outcome = match action {
                Ok(action) => Box::pin(action::perform(&self.context, &self.id, &action, timeout)).await,
                Err(error) => ProbeOutcome::errored(error.to_string()),
            };
            if !outcome.success {
                // An exit is for the worker to handle, and is not a probe result.
                if !self.is_running() {
                    return;
                }
                let uid = self.pod.metadata.uid.as_deref().unwrap_or_default();
                if !counts || self.context.freezes.was_frozen_since(uid, started_at.into_std()) {
                    continue;
                }

                // As in the kubelet, a probe that cannot run has no result, so it never restarts the container.
                if outcome.is_error {
                    let text =
                        format!("{} probe errored and resulted in unknown state: {}", self.kind.name(), outcome.output);
                    self.context.container_event(
                        &self.pod,
                        &self.container.name,
                        EventType::Warning,
                        "Unhealthy",
                        text,
                    );
                    continue;
                }

                self.record_metrics(false, started_at);
                let text = format!("{} probe failed: {}", self.kind.name(), outcome.output);
                self.context.container_event(&self.pod, &self.container.name, EventType::Warning, "Unhealthy", text);
            }
            if outcome.success {
                self.record_metrics(true, started_at);
            }
            if outcome.warning {
                let text = format!("{} probe warning: {}", self.kind.name(), outcome.output);
                self.context.container_event(&self.pod, &self.container.name, EventType::Warning, "ProbeWarning", text);
            }
            let Some(settled) = streak.record(outcome.success, &self.probe) else { continue };
            self.publish_result(settled);
            if self.kind.is_final_result(settled) {
                return;
            }
        }
    }

    fn record_metrics(&self, success: bool, started_at: Instant) {
        self.counts.record(self.kind.name(), &self.container.name, success, started_at.elapsed());
    }

    fn is_running(&self) -> bool {
        self.context.runtime.container_status(&self.id).is_ok_and(|status| status.state == ContainerState::Running)
    }

    fn publish_result(&self, result: bool) {
        let mut states = self.states.lock();
        let Some(state) = states.get_mut(&self.container.name).filter(|s| s.container_id == self.id.as_str()) else {
            return;
        };
        let slot = match self.kind {
            ProbeKind::Startup => &mut state.startup,
            ProbeKind::Liveness => &mut state.liveness,
            ProbeKind::Readiness => &mut state.readiness,
        };
        if *slot != Some(result) {
            *slot = Some(result);
            drop(states);
            self.wake.notify_one();
        }
    }
}

/// Counts consecutive equal results.
#[derive(Default)]
struct ResultStreak {
    last: Option<bool>,
    count: i32,
}

impl ResultStreak {
    /// Returns the result once it has reached its threshold.
    fn record(&mut self, success: bool, probe: &Probe) -> Option<bool> {
        self.count = if self.last == Some(success) { self.count.saturating_add(1) } else { 1 };
        self.last = Some(success);
        let needed = if success { probe.success_threshold.unwrap_or(1) } else { probe.failure_threshold.unwrap_or(3) };
        (self.count >= needed.max(1)).then_some(success)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probing_stops_for_an_instance_that_is_to_be_killed() {
        assert!(ProbeKind::Liveness.is_final_result(false) && !ProbeKind::Liveness.is_final_result(true));
        assert!(ProbeKind::Startup.is_final_result(false) && ProbeKind::Startup.is_final_result(true));
        assert!(!ProbeKind::Readiness.is_final_result(false) && !ProbeKind::Readiness.is_final_result(true));
    }

    #[test]
    fn container_has_one_period_to_start_before_failures_count() {
        let seconds = Duration::from_secs;
        for kind in [ProbeKind::Startup, ProbeKind::Liveness] {
            assert_eq!(
                (kind.grace(seconds(10), seconds(1)), kind.grace(seconds(10), seconds(60))),
                (seconds(9), seconds(0))
            );
        }
        assert_eq!(ProbeKind::Readiness.grace(seconds(10), seconds(1)), seconds(0));
    }

    #[test]
    fn results_apply_at_their_threshold() {
        let probe = Probe { success_threshold: Some(2), failure_threshold: Some(3), ..Probe::default() };
        let mut streak = ResultStreak::default();
        let got: Vec<_> = [true, true, false, false, true, false, false, false, false]
            .into_iter()
            .map(|success| streak.record(success, &probe))
            .collect();
        let (yes, no) = (Some(true), Some(false));
        assert_eq!(got, [None, yes, None, None, None, None, None, no, no]);
    }
}
