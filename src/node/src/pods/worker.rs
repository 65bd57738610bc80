//! One pod's worker: brings what runs in line with the specification, event by event, until the pod is gone.
//!
//! ```text
//! admit ─► sync ⇄ wait ─► terminate: stop containers ─► final status ─► clear ─► (deletion) ─► delete in the API
//! ```
//! It waits for: a change of the pod, an event of the runtime, a probe's result, a change of an object the pod
//! refers to, or a point in time. Nothing is polled.

use std::sync::Arc;
use std::time::Instant;

use client::EventType;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use net::PodAddr;
use runtime::PodId;
use tokio::sync::{Notify, watch};

use super::observe::Messages;
use super::report::Reporter;
use super::resize::InForce;
use super::workers::Desired;
use crate::network::wires;
use crate::offline;
use crate::plan::actions::{self, Plan};
use crate::plan::view::{PodView, Sandbox};
use crate::plan::{Memory, Verdict};
use crate::pods::PodContext;
use crate::pods::probes::Probes;
use crate::spec::fields::{Addresses, Allocatable};
use crate::status::{self, phase};
use crate::volumes::{PodVolumes, Surroundings};

/// Rounds of deciding and acting without waiting. Real pods need a handful; more is a defect that must not spin.
const MAX_ROUNDS: usize = 32;
/// Until the volumes of an adopted pod are looked for again.
const RECLAIM: SignedDuration = SignedDuration::from_secs(30);
/// By how much the machine's clock may be put back without a word: so much longer a pause takes.
const CORRECTION: SignedDuration = SignedDuration::from_secs(5);

pub(super) struct Worker {
    pub(super) context: Arc<PodContext>,
    pub(super) uid: String,
    pub(super) desired: watch::Receiver<Desired>,
    pub(super) wake: Arc<Notify>,
    pub(super) memory: Memory,
    pub(super) volumes: PodVolumes,
    pub(super) volumes_ready: bool,
    pub(super) probes: Probes,
    pub(super) messages: Messages,
    pub(super) reporter: Reporter,
    /// When the sandbox or the volumes may be tried again, and after how long the time after that.
    pub(super) sandbox_retry: Option<(Timestamp, SignedDuration)>,
    /// The sandbox waits for the node's pod range.
    pub(super) needs_network: bool,
    /// Tokens are due, or volumes that were not found.
    pub(super) refresh_at: Option<Timestamp>,
    pub(super) in_force: InForce,
    /// The revision of the pod that the volumes show.
    shown: Option<String>,
    /// What the clocks said in the last round.
    clocks: (Timestamp, Instant),
    /// When the node first saw the pod; `None` once it has run.
    seen: Option<Instant>,
}

/// What a round of syncing ended with.
enum Outcome {
    /// Wait for an event, or until then.
    Wait(Option<Timestamp>),
    Terminate,
    Rest,
}

impl Worker {
    pub(super) fn new(context: Arc<PodContext>, desired: watch::Receiver<Desired>, wake: Arc<Notify>) -> Worker {
        let pod = desired.borrow().pod.clone();
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let memory = Memory { last_status: offline::last_status(&context, &pod), ..Memory::default() };
        Worker {
            reporter: Reporter::start(&context, &pod),
            probes: Probes::new(&context.probe_context, &pod, wake.clone()),
            volumes: PodVolumes::new(wake.clone()),
            volumes_ready: false,
            messages: Messages::default(),
            sandbox_retry: None,
            needs_network: false,
            refresh_at: None,
            in_force: InForce::default(),
            shown: None,
            clocks: (Timestamp::now(), Instant::now()),
            seen: Some(Instant::now()),
            context,
            uid,
            desired,
            wake,
            memory,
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
        tracing::debug!(namespace = pod.metadata.namespace, name = pod.metadata.name, uid = %self.uid, "pod taken up");
        self.take_up(&pod).await;
        loop {
            let begun = Instant::now();
            let outcome = self.sync().await;
            self.context.deeds.syncs.observe(begun.elapsed());
            match outcome {
                Outcome::Terminate => break,
                Outcome::Rest => Box::pin(self.rest()).await,
                Outcome::Wait(until) => self.wait(until).await,
            }
        }
        Box::pin(self.terminate()).await;
    }

    /// Adopts what runs already, or admits the pod.
    async fn take_up(&mut self, pod: &Arc<Pod>) {
        self.memory.pod_ips =
            pod.status.iter().flat_map(|s| s.pod_ips.iter().flatten()).map(|p| p.ip.clone()).collect();
        let found = self.context.runtime.pod_status(&self.pod_id());
        if let Some(address) = self.context.net.address(&self.uid) {
            self.memory.pod_ips = self.ips(&address);
        } else if self.memory.pod_ips.is_empty() && found.is_ok() {
            // An earlier life of this process ended before it had told them.
            let host_network = pod.spec.as_ref().and_then(|s| s.host_network) == Some(true);
            self.memory.pod_ips = if host_network { self.host_ips() } else { self.context.wires.ips(&self.uid) };
        }
        let deleted = self.desired.borrow().gone || pod.metadata.deletion_timestamp.is_some();
        let ended = is_final(&self.memory.last_status) || deleted;
        if let Ok(found) = found {
            self.probes.seed(pod.status.as_ref(), &found.containers);
            self.context.admission.adopt(pod);
            self.begin_resizes(pod, &found);
        } else if !ended && let Err(verdict) = self.admit(pod).await {
            self.context.pod_event(pod, EventType::Warning, &verdict.reason, verdict.message.clone());
            self.reject(verdict);
        }
    }

    /// The pod fails, for it cannot run on this node.
    pub(super) fn reject(&mut self, verdict: Verdict) {
        let message = format!("Pod was rejected: {}", verdict.message);
        self.memory.verdict = Some(Verdict { message, ..verdict });
    }

    /// Whether the pod's life is to end, for whatever reason.
    fn must_end(&mut self, pod: &Pod, now: Timestamp) -> bool {
        let desired = self.desired.borrow();
        if let Some(verdict) = &desired.verdict {
            self.memory.verdict.get_or_insert_with(|| verdict.clone());
        }
        let deleted = desired.gone || desired.pod.metadata.deletion_timestamp.is_some();
        drop(desired);
        if deadline(pod, &self.memory.last_status).is_some_and(|at| at <= now) {
            self.memory.verdict.get_or_insert_with(|| Verdict {
                reason: "DeadlineExceeded".to_owned(),
                message: "Pod was active on the node longer than the specified deadline".to_owned(),
            });
            let text = "Pod was active on the node longer than the specified deadline";
            self.context.pod_event(pod, EventType::Normal, "DeadlineExceeded", text);
        }
        deleted || self.memory.verdict.is_some() || is_final(&self.memory.last_status)
    }

    /// Decides and acts until there is nothing left to do now.
    async fn sync(&mut self) -> Outcome {
        for _ in 0..MAX_ROUNDS {
            let now = Timestamp::now();
            self.follow_clock(now);
            let pod = self.desired.borrow_and_update().pod.clone();
            if self.must_end(&pod, now) {
                return Outcome::Terminate;
            }
            if self.desired.borrow().rest_by.is_some() {
                return Outcome::Rest;
            }
            self.weigh(&pod);
            let view = self.observe(&pod, now);
            Box::pin(self.keep_volumes(&pod, &view)).await;
            Box::pin(self.resize(&pod)).await;
            let has_ended = phase::is_final(phase::of(&pod, &self.memory.last_status, &self.memory, false));
            if has_ended || actions::is_over(&pod, &view, &self.memory) {
                return Outcome::Terminate;
            }
            if self.needs_network && self.context.net.is_ready() && self.context.wires.waits().is_none() {
                (self.needs_network, self.sandbox_retry) = (false, None);
            }
            if let Some((at, _)) = self.sandbox_retry.filter(|(at, _)| *at > now) {
                return Outcome::Wait(self.next_wake(&pod, Some(at)));
            }
            let plan = actions::decide(&pod, &view, &self.memory, now);
            self.note_waiting(&pod, &plan);
            if plan.sandbox.is_none() && plan.kill.is_empty() && plan.start.is_empty() {
                self.observe(&pod, now);
                return Outcome::Wait(self.next_wake(&pod, plan.wake_at));
            }
            self.act(&pod, plan).await;
        }
        tracing::error!(uid = %self.uid, "pod does not come to rest");
        let soon = Timestamp::now().checked_add(SignedDuration::from_secs(5)).ok();
        Outcome::Wait(soon)
    }

    /// A machine may begin with a clock that is hours ahead, and pauses reckoned by that would last as long.
    fn follow_clock(&mut self, now: Timestamp) {
        let clocks = (now, Instant::now());
        if !is_put_back(std::mem::replace(&mut self.clocks, clocks), clocks) {
            return;
        }
        self.sandbox_retry = None;
        self.in_force.retry_at = None;
        self.memory.retry_at.clear();
        self.memory.backoff.clear();
        self.context.puller.forget(&self.uid);
        self.volumes.renew_tokens();
        self.refresh_at = self.refresh_at.map(|at| at.min(now));
    }

    async fn act(&mut self, pod: &Arc<Pod>, plan: Plan) {
        if let Some(new) = plan.sandbox {
            Box::pin(self.make_sandbox(pod, new)).await;
            return;
        }
        Box::pin(self.kill(pod, &plan.kill)).await;
        for start in plan.start {
            if self.is_ending() {
                return;
            }
            Box::pin(self.start(pod, &start)).await;
            self.observe(pod, Timestamp::now());
        }
    }

    /// The pod's end has been asked for in the meantime.
    pub(super) fn is_ending(&self) -> bool {
        self.desired.borrow().ends()
    }

    /// Resolves once the pod's end is asked for.
    pub(super) fn ending(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut desired = self.desired.clone();
        async move {
            if desired.wait_for(Desired::ends).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Looks at what runs, computes the status and reports it.
    pub(super) fn observe(&mut self, pod: &Arc<Pod>, now: Timestamp) -> PodView {
        let mut view = self.messages.view(&self.context, &self.uid);
        // Namespaces without an address, or without files, are half a sandbox: making it again is how it is completed.
        let host_network = pod.spec.as_ref().and_then(|s| s.host_network) == Some(true);
        let begun = !view.containers.is_empty();
        let address = if host_network { None } else { self.context.net.address(&self.uid) };
        let has_files = view.any_alive() || self.hosts_file().exists();
        let is_complete = has_files && (host_network || wires::is_connected(&self.context.network_context, pod, begun));
        if view.sandbox == Sandbox::Ready && !is_complete {
            view.sandbox = Sandbox::Absent;
        }
        if let Some(address) = address {
            self.follow(pod, self.ips(&address));
        } else if host_network && !self.memory.pod_ips.is_empty() {
            // The node may have another address by now.
            self.memory.pod_ips = self.host_ips();
        }
        self.memory.probes = self.probes.sync(pod, &view, &self.memory.pod_ips);
        let status = status::compute(pod, &view, &self.memory, &self.host_ips(), false, now);
        self.publish(pod, status);
        view
    }

    /// All addresses of the pod, the first family's first.
    pub(super) fn ips(&self, address: &PodAddr) -> Vec<String> {
        let second = address.ip6.map(|ip| ip.to_string()).or_else(|| {
            // After a start the network may learn of the second family later, and the pod has had its address all along.
            let is_to_come = self.context.net.config().second.is_some() && self.context.second.borrow().range.is_none();
            self.memory.pod_ips.iter().find(|ip| is_to_come && ip.contains(':')).cloned()
        });
        self.context.in_order(address.ip4().map(|ip| ip.to_string()), second)
    }

    /// A pod that runs gets a further address when the cluster gets a second family.
    fn follow(&mut self, pod: &Pod, ips: Vec<String>) {
        if !self.memory.pod_ips.is_empty() && self.memory.pod_ips != ips {
            self.memory.pod_ips = ips;
            self.renew_hosts(pod);
        }
    }

    pub(super) fn publish(&mut self, pod: &Pod, mut status: PodStatus) {
        self.messages.users.tell(&mut status, &self.memory.last_status);
        self.context.devices.describe(&self.uid, &mut status, &self.memory.last_status);
        // Conditions that others wrote are as the API has them now.
        let others = pod.status.iter().flat_map(|s| s.conditions.iter().flatten());
        status::conditions::pass_through(&mut status, others);
        self.reporter.report(pod, &status);
        self.context.ended.note(&self.memory.last_status, &status);
        let was_pending = self.memory.last_status.phase.as_deref().is_none_or(|phase| phase == "Pending");
        if status.phase.as_deref() == Some("Running")
            && let Some(seen) = self.seen.take()
            && was_pending
        {
            self.context.deeds.starts.observe(seen.elapsed());
        }
        self.memory.last_status = status;
    }

    /// Keeps the data volumes current while the pod runs, and takes note of changes of what the pod refers to.
    async fn keep_volumes(&mut self, pod: &Arc<Pod>, view: &PodView) {
        if view.sandbox == Sandbox::Ready && !self.volumes_ready && !self.reclaim_volumes(pod).await {
            // Nobody tells when a server or a driver is back, and the pod's tokens run out meanwhile.
            self.refresh_at = Timestamp::now().checked_add(RECLAIM).ok();
            return;
        }
        let references = self.volumes.fingerprint();
        let changed = self.memory.references != references;
        if changed {
            self.memory.references = references;
            // What failed for want of an object may work now.
            self.sandbox_retry = None;
            let waiting = &self.memory.waiting;
            self.memory
                .retry_at
                .retain(|name, _| waiting.get(name).is_none_or(|w| w.reason != "CreateContainerConfigError"));
        }
        let due = self.refresh_at.is_some_and(|at| at <= Timestamp::now());
        if !self.volumes_ready || !(changed || due || self.shown != pod.metadata.resource_version) {
            return;
        }
        let around = self.surroundings();
        let (refresh_at, result) = self.volumes.refresh(&self.context.volume_context, pod, &around).await;
        self.refresh_at = refresh_at;
        self.shown.clone_from(&pod.metadata.resource_version);
        if let Err((name, error)) = result {
            tracing::debug!(volume = %name, error = %client::chain(&error), "volume keeps its former content");
        }
    }

    /// Finds the volumes of an adopted pod again, without holding it up; false: not yet.
    async fn reclaim_volumes(&mut self, pod: &Arc<Pod>) -> bool {
        if !self.volumes.hold_now(&self.context.volume_context, pod) {
            return false;
        }
        self.volumes.adopted = true;
        let ready = tokio::time::timeout(std::time::Duration::from_secs(10), self.ready_volumes(pod)).await;
        match ready {
            Ok(Ok(())) => true,
            Ok(Err(error)) => {
                tracing::debug!(uid = %self.uid, error = %error.message(), "an adopted pod's volumes are not complete");
                false
            }
            Err(_) => false,
        }
    }

    pub(super) fn surroundings(&self) -> Surroundings {
        let node = self.context.own_node();
        let allocatable = node.and_then(|n| n.status.as_ref().and_then(|s| s.allocatable.clone())).unwrap_or_default();
        Surroundings {
            addresses: Addresses { pod_ips: self.memory.pod_ips.clone(), host_ips: self.host_ips() },
            allocatable: Allocatable(allocatable),
        }
    }

    fn note_waiting(&mut self, pod: &Pod, plan: &Plan) {
        for (name, waiting) in &plan.waiting {
            let known = self.memory.waiting.insert(name.clone(), waiting.clone());
            if waiting.reason == "CrashLoopBackOff" && known.as_ref() != Some(waiting) {
                let text = format!("Back-off restarting failed container {name} in pod {}", crate::spec::describe(pod));
                self.context.container_event(pod, name, EventType::Warning, "BackOff", text);
            }
        }
    }

    fn next_wake(&self, pod: &Pod, other: Option<Timestamp>) -> Option<Timestamp> {
        let (deadline, now) = (deadline(pod, &self.memory.last_status), Timestamp::now());
        // Without volumes nothing is due but to look for them again.
        let refresh_at = self.refresh_at.filter(|at| self.volumes_ready || *at > now);
        [other, refresh_at, deadline, self.in_force.retry_at].into_iter().flatten().min()
    }

    async fn wait(&mut self, until: Option<Timestamp>) {
        let sleep = async {
            match until {
                Some(at) => {
                    let left = at.duration_since(Timestamp::now());
                    // A little late rather than early: a round too soon finds nothing to do.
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
            changed = self.desired.changed() => {
                if changed.is_err() {
                    // The registry is gone with the whole node; the task is about to be stopped.
                    std::future::pending::<()>().await;
                }
            }
        }
    }

    /// Whether any of the pod can be running.
    pub(super) fn view(&mut self) -> PodView {
        self.messages.view(&self.context, &self.uid)
    }

    pub(super) fn has_sandbox(view: &PodView) -> bool {
        view.sandbox != Sandbox::Absent
    }
}

/// Whether the time of day has fallen behind the time that has passed.
fn is_put_back(before: (Timestamp, Instant), now: (Timestamp, Instant)) -> bool {
    let passed = SignedDuration::try_from(now.1.duration_since(before.1)).unwrap_or_default();
    passed.saturating_sub(now.0.duration_since(before.0)) > CORRECTION
}

pub(super) fn is_final(status: &PodStatus) -> bool {
    status.phase.as_deref().is_some_and(phase::is_final)
}

/// When `activeDeadlineSeconds` is over, of a pod that has not ended before.
fn deadline(pod: &Pod, status: &PodStatus) -> Option<Timestamp> {
    let seconds = pod.spec.as_ref()?.active_deadline_seconds.filter(|_| !is_final(status))?;
    status.start_time.as_ref()?.0.checked_add(SignedDuration::from_secs(seconds)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_clock_that_is_put_back_is_noticed() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let begun = Instant::now();
        let later = begun + std::time::Duration::from_secs(10);
        assert!(is_put_back((at(7200), begun), (at(10), later)));
        assert!(!is_put_back((at(100), begun), (at(110), later)));
        assert!(!is_put_back((at(100), begun), (at(7200), later)), "forward is fine: pauses end early");
    }

    #[test]
    fn a_pod_that_has_succeeded_is_past_no_deadline() {
        let spec = json!({"activeDeadlineSeconds": 5, "containers": []});
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let due = |phase: &str| {
            let status = json!({"phase": phase, "startTime": "1970-01-01T00:00:10Z"});
            deadline(&pod, &serde_json::from_value(status).unwrap()).map(Timestamp::as_second)
        };
        assert_eq!((due("Running"), due("Succeeded")), (Some(15), None));
    }
}
