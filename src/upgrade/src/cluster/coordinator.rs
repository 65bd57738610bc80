//! Runs the rollout on the server that holds the controllers' Lease: observes the machines, calls [`plan::decide`],
//! writes the result, and downloads the release or takes the snapshot when the decision requests that.

use super::connection::Unavailable;
use super::inventory::{self, Host};
use super::plan::{self, Action, NO_RESPONSE, Observation};
use super::release_cache::ReleaseCache;
use super::release_source::ReleaseSource;
use super::resources::{MachinePhase, MachineUpgrade, PLAN, Phase, PlanStatus, Report, UpgradePlan};
use anyhow::Context;
use client::{Api, Change, Informer, Informers, Subscription};
use http::Request;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::api::{DeleteParams, PostParams};
use objects::nodes::is_ready;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The members' health has no watch, so an unfinished rollout reads it at this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Many reports arrive together. This pause lets one pass handle them all.
const PASS_PAUSE: Duration = Duration::from_millis(100);
/// Most machines report within this time, so that the coordinator need not write their state.
const PLACEHOLDER_DELAY: Duration = Duration::from_secs(3);
const DOWNLOAD_ATTEMPTS: u32 = 3;
const DOWNLOAD_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Coordinates rollouts until `stop`. The client of `informers` must be an administrator's.
pub(super) async fn run(informers: Informers, cache: ReleaseCache, server: String, stop: CancellationToken) {
    let plans = informers.of::<UpgradePlan>();
    let coordinating = async {
        while plans.until("", PLAN, |_| true).await {
            // The reports are watched only while a plan exists.
            let view = informers.borrowed();
            let mut coordinator = Coordinator {
                client: informers.client().clone(),
                plans: plans.clone(),
                reports: view.of(),
                nodes: view.of(),
                cache: cache.clone(),
                server: server.clone(),
                states: HashMap::new(),
            };
            Box::pin(coordinator.follow_plan()).await;
        }
    };
    stop.run_until_cancelled(coordinating).await;
}

struct Coordinator {
    client: kube::Client,
    plans: Informer<UpgradePlan>,
    reports: Informer<MachineUpgrade>,
    nodes: Informer<Node>,
    cache: ReleaseCache,
    /// This server's name.
    server: String,
    /// Each machine's state, and when this coordinator first saw it.
    states: HashMap<String, (State, Instant)>,
}

#[derive(PartialEq)]
struct State {
    generation: Option<i64>,
    admitted: bool,
    /// The reported phase, or else whether the machine is online.
    phase: Result<MachinePhase, bool>,
}

impl Coordinator {
    /// Returns when the plan is deleted.
    async fn follow_plan(&mut self) {
        let wake = Arc::new(Notify::new());
        let _watches = (self.plans.notify_on_change(&wake), self.reports.notify_on_change(&wake));
        let mut nodes = self.nodes.subscribe();
        self.reports.synced().await;
        self.nodes.synced().await;
        while self.plans.get("", PLAN).is_some() {
            while nodes.try_next().is_some() {}
            let is_settled = self.pass().await.unwrap_or_else(|error| {
                tracing::debug!(error = format!("{error:#}"), "cannot advance the upgrade; retrying");
                false
            });
            tokio::time::sleep(PASS_PAUSE).await;
            tokio::select! {
                () = wake.notified() => {}
                () = readiness_changed(&mut nodes) => {}
                () = tokio::time::sleep(CHECK_INTERVAL), if !is_settled => {}
            }
        }
    }

    /// Returns whether only a change of an object can change the next decision.
    async fn pass(&mut self) -> anyhow::Result<bool> {
        // Not from the informer, which may not have this coordinator's last write yet.
        let api = Api::<UpgradePlan>::all(self.client.clone());
        let Some(mut plan) = api.get_opt(PLAN).await? else { return Ok(true) };
        let members = inventory::members(&self.client).await?;
        let nodes = self.nodes.list();
        let hosts = inventory::hosts(&members, nodes.iter().map(|node| &**node));
        // One list for the whole pass, so that a report that arrives meanwhile causes a conflict and is not replaced.
        let stored: Stored = self.reports.list().into_iter().map(|object| (name_of(&object), object)).collect();
        let rollout = if plan.is_observed() { plan.status.rollout.clone() } else { plan.rollout_id(&members.cluster) };
        let machines = self.observe(&plan, &rollout, hosts, &stored);
        let (status, action) = plan::decide(&plan, &members.cluster, &machines);
        self.write_status(&mut plan, status).await?;
        if let Some(action) = action {
            let generation = plan.metadata.generation;
            let status = tokio::select! {
                status = Box::pin(self.perform(&plan, action)) => status,
                () = replaced(&self.plans, plan.metadata.uid.as_deref(), generation) => return Ok(false),
            };
            self.write_status(&mut plan, status).await?;
        }
        self.write_placeholders(&plan, &machines, &stored).await?;
        Ok(plan::is_settled(&plan, &machines))
    }

    fn observe(&mut self, plan: &UpgradePlan, rollout: &str, hosts: Vec<Host>, stored: &Stored) -> Vec<Observation> {
        let (now, mut before) = (Instant::now(), std::mem::take(&mut self.states));
        let observe = |host: Host| {
            let report = stored.get(&host.name).map(|object| &object.status).filter(|report| report.rollout == rollout);
            let state = State {
                generation: plan.metadata.generation,
                admitted: plan.status.admitted.contains(&host.name),
                phase: report.map(|report| report.phase).ok_or(host.online),
            };
            let since = before.remove(&host.name).filter(|(known, _)| *known == state).map_or(now, |(_, since)| since);
            self.states.insert(host.name.clone(), (state, since));
            Observation { report: report.cloned(), host, waited: now - since }
        };
        hosts.into_iter().map(observe).collect()
    }

    /// Fails with a conflict if another coordinator or an administrator has changed the plan.
    async fn write_status(&self, plan: &mut UpgradePlan, mut status: PlanStatus) -> anyhow::Result<()> {
        status.conditions = conditions(&status, Timestamp::now());
        if status == plan.status {
            return Ok(());
        }
        let is_news = status.message != plan.status.message;
        plan.status = status;
        *plan = Api::<UpgradePlan>::all(self.client.clone()).replace_status(PLAN, &PostParams::default(), plan).await?;
        let (phase, progress) = (plan.status.phase, &plan.status.message);
        if is_news && phase == Phase::Failed {
            tracing::error!(reason = %progress, "the cluster upgrade has stopped");
        } else if is_news {
            tracing::info!(?phase, %progress, "cluster upgrade");
        }
        Ok(())
    }

    /// Returns the status with the action's result.
    async fn perform(&self, plan: &UpgradePlan, action: Action) -> PlanStatus {
        let mut status = plan.status.clone();
        let result = match &action {
            Action::Download(architecture) => {
                let downloaded = self.download_with_retries(plan, architecture).await;
                downloaded.map(|sha256| drop(status.executables.insert(architecture.clone(), sha256)))
            }
            Action::Snapshot(name) => {
                let saved = self.snapshot(name).await.context("cannot take the snapshot before the upgrade");
                saved.map(|snapshot| status.record_snapshot(snapshot))
            }
        };
        if let Err(error) = result {
            let message = format!("{} (on server {})", client::format_error(&*error), self.server);
            if status.completed {
                tracing::warn!(error = %message, "cannot download the release for a late machine");
            }
            plan::fail_action(&mut status, action, message);
        }
        status
    }

    async fn download_with_retries(&self, plan: &UpgradePlan, architecture: &str) -> anyhow::Result<String> {
        let source = ReleaseSource::at_url(plan.spec.url.as_deref(), plan.spec.version())?;
        for _ in 1..DOWNLOAD_ATTEMPTS {
            match self.cache.download(&source, architecture).await {
                Err(error) if error.is::<Unavailable>() => {
                    tracing::warn!(error = format!("{error:#}"), "cannot download the release; retrying");
                    tokio::time::sleep(DOWNLOAD_RETRY_DELAY).await;
                }
                result => return result,
            }
        }
        self.cache.download(&source, architecture).await
    }

    /// Returns the snapshot's location.
    async fn snapshot(&self, name: &str) -> anyhow::Result<String> {
        let body = serde_json::to_vec(&serde_json::json!({"base": name}))?;
        let request = Request::post("/rk/v1/snapshots").body(body)?;
        let saved: serde_json::Value = serde_json::from_str(&self.client.request_text(request).await?)?;
        Ok(format!("{} on {}", saved["path"].as_str().context("the response has no path")?, self.server))
    }

    /// Writes the state of the machines that do not report, and deletes that of machines that have left the cluster.
    async fn write_placeholders(
        &self,
        plan: &UpgradePlan,
        machines: &[Observation],
        stored: &Stored,
    ) -> anyhow::Result<()> {
        let api = Api::<MachineUpgrade>::all(self.client.clone());
        for machine in machines.iter().filter(|machine| machine.report.is_none()) {
            let (host, existing) = (&machine.host, stored.get(&machine.host.name));
            let mut report = Report::default();
            match machine.phase() {
                MachinePhase::Offline => report.phase = MachinePhase::Offline,
                // Machines do not report for a rollout that has stopped.
                _ if !plan.status.active => {}
                MachinePhase::Unsupported => {
                    // With the rollout, the next coordinator does not wait for this machine again.
                    report.rollout.clone_from(&plan.status.rollout);
                    (report.phase, report.message) = (MachinePhase::Unsupported, NO_RESPONSE.to_owned());
                }
                _ if machine.waited < PLACEHOLDER_DELAY => continue,
                _ => {}
            }
            let node = self.nodes.get("", &host.name);
            report.version = node.as_deref().and_then(inventory::node_version).unwrap_or_default().to_owned();
            let mut object = plan.machine_upgrade(&host.name, host.role, report);
            match existing {
                Some(existing) if existing.status == object.status => {}
                Some(existing) => {
                    object.metadata.resource_version.clone_from(&existing.metadata.resource_version);
                    api.replace_meta(&host.name, &PostParams::default(), &object).await?;
                }
                None => drop(api.create_meta(&PostParams::default(), &object).await?),
            }
        }
        let known: HashSet<_> = machines.iter().map(|machine| &machine.host.name).collect();
        // A machine that has just joined may report before this server's informer has its Node.
        for name in stored.keys().filter(|name| !known.contains(name)) {
            if Api::<Node>::all(self.client.clone()).get_opt(name).await?.is_none() && !self.is_member(name).await? {
                api.delete(name, &DeleteParams::default()).await?;
            }
        }
        Ok(())
    }

    async fn is_member(&self, name: &str) -> anyhow::Result<bool> {
        let members = inventory::members(&self.client).await?;
        Ok(inventory::hosts(&members, []).iter().any(|host| host.name == name))
    }
}

/// The `MachineUpgrade` objects by name.
type Stored = HashMap<String, Arc<MachineUpgrade>>;

fn name_of(object: &MachineUpgrade) -> String {
    object.metadata.name.clone().unwrap_or_default()
}

/// Waits until a Node is added or deleted, or changes its readiness. Heartbeats do not count.
async fn readiness_changed(nodes: &mut Subscription<Node>) {
    while let Some(change) = nodes.next().await {
        let is_same = change.old().is_some_and(|old| is_ready(old) == is_ready(change.object()));
        if matches!(change, Change::Deleted(_)) || !is_same {
            return;
        }
    }
    std::future::pending().await
}

/// Waits until the plan is deleted or has a newer spec.
async fn replaced(plans: &Informer<UpgradePlan>, uid: Option<&str>, generation: Option<i64>) {
    let mut changes = plans.subscribe();
    let is_same =
        |plan: Arc<UpgradePlan>| plan.metadata.uid.as_deref() == uid && plan.metadata.generation <= generation;
    while plans.get("", PLAN).is_some_and(is_same) && changes.next().await.is_some() {}
}

/// The conditions that Flux and other users of kstatus read.
fn conditions(status: &PlanStatus, now: Timestamp) -> Vec<Condition> {
    let values = [
        ("Ready", status.phase == Phase::Succeeded),
        ("Reconciling", !status.phase.is_finished()),
        ("Stalled", status.phase == Phase::Failed),
    ];
    let condition = |(kind, holds): (&str, bool)| {
        let value = if holds { "True" } else { "False" };
        let unchanged = status.conditions.iter().find(|old| old.type_ == kind && old.status == value);
        Condition {
            type_: kind.to_owned(),
            status: value.to_owned(),
            reason: format!("{:?}", status.phase),
            message: status.message.clone(),
            observed_generation: Some(status.observed_generation),
            last_transition_time: unchanged.map_or(Time(now), |old| old.last_transition_time.clone()),
        }
    };
    values.into_iter().map(condition).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_keeps_its_time_until_it_changes() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut status = PlanStatus::default();
        status.conditions = conditions(&status, at(1));
        status.phase = Phase::Failed;
        let after = conditions(&status, at(2));
        let summary: Vec<_> = after.iter().map(|c| (&*c.type_, &*c.status, c.last_transition_time.0)).collect();
        assert_eq!(summary, [("Ready", "False", at(1)), ("Reconciling", "False", at(2)), ("Stalled", "True", at(2))]);
    }
}
