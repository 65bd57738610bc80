//! The coordinator's decision: from the plan and the machines' reports to the plan's next status. It is a pure function.
//!
//! Invariants:
//! - No machine is admitted before every online machine has staged the release and a snapshot exists.
//! - A member (a server or the witness) is admitted only while no other machine restarts and all members are healthy.
//!   It stays admitted until it reports a result.
//! - A failed plan stays failed until its spec changes.
//! - A plan that has succeeded keeps its phase, its snapshot and its previous version while late machines catch up. Only
//!   a server can make it fail.

#[cfg(test)]
mod simulation;

use super::inventory::{Host, is_newer, list_names};
use super::resources::{Executables, MachinePhase, Phase, PlanSpec, PlanStatus, Report, Role, Source, UpgradePlan};
use std::time::Duration;

/// An online machine that has not reported after this time is considered to lack `rk upgrade`.
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a machine may take to restart and to report, in addition to the health timeout.
const RESTART_MARGIN: Duration = Duration::from_secs(180);
const RETRY_SNAPSHOT: &str = "before-retry";
pub(super) const NO_RESPONSE: &str = "it does not respond to upgrade requests, so it probably runs a release without \
     `rk upgrade`: upgrade it once with install.sh or the package manager";

/// What the coordinator knows about one machine.
#[derive(Clone, Debug)]
pub(super) struct Observation {
    pub(super) host: Host,
    /// The machine's latest report for this rollout.
    pub(super) report: Option<Report>,
    /// How long the machine has been in its current state. It restarts at zero with a new coordinator.
    pub(super) waited: Duration,
}

impl Observation {
    pub(super) fn phase(&self) -> MachinePhase {
        match &self.report {
            Some(report) => report.phase,
            None if !self.host.online => MachinePhase::Offline,
            None if self.waited >= REPORT_TIMEOUT => MachinePhase::Unsupported,
            None => MachinePhase::Pending,
        }
    }

    fn name(&self) -> &str {
        &self.host.name
    }

    fn version(&self) -> &str {
        self.report.as_ref().map_or("", |report| &report.version)
    }

    fn message(&self) -> &str {
        self.report.as_ref().map_or(NO_RESPONSE, |report| &report.message)
    }
}

/// Work that the coordinator must do, and whose result it records in the status.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Action {
    /// Download this architecture's executable.
    Download(String),
    /// Take a snapshot with this base name.
    Snapshot(&'static str),
}

/// Returns the plan's next status, without its conditions. `cluster` is `ID/GENERATION`.
pub(super) fn decide(plan: &UpgradePlan, cluster: &str, machines: &[Observation]) -> (PlanStatus, Option<Action>) {
    let id = plan.rollout_id(cluster);
    let status = if plan.is_observed() { plan.status.clone() } else { initial_status(plan, id.clone()) };
    let mut rollout = Rollout { spec: &plan.spec, status, machines };
    rollout.status.total = machines.len();
    rollout.status.upgraded = machines.iter().filter(|machine| machine.phase() == MachinePhase::Upgraded).count();
    let mut action = None;
    if rollout.status.phase != Phase::Failed {
        if rollout.status.rollout != id {
            rollout.stop_after_restore();
        } else if !rollout.stops() {
            action = rollout.advance();
            if rollout.status.completed {
                rollout.show_success();
            }
        }
    }
    (rollout.status, action)
}

/// Whether only a change of an object can change the next decision, and not the time or the members' health.
pub(super) fn is_settled(plan: &UpgradePlan, machines: &[Observation]) -> bool {
    let is_awaited = |machine: &Observation| {
        let is_restarting = machine.phase() == MachinePhase::Upgrading || plan.status.admitted.contains(machine.name());
        (machine.host.online && machine.report.is_none())
            || (machine.host.is_member() && machine.phase() == MachinePhase::Staged)
            || (is_restarting && machine.waited <= restart_limit(&plan.spec))
    };
    plan.status.phase.is_finished() && !(plan.status.active && machines.iter().any(is_awaited))
}

fn restart_limit(spec: &PlanSpec) -> Duration {
    Duration::from_secs(spec.health_timeout_seconds) + RESTART_MARGIN
}

/// Records that an action has failed. An agent can request a download, so that must not fail a finished plan.
pub(super) fn fail_action(status: &mut PlanStatus, action: Action, message: String) {
    match action {
        Action::Download(architecture) if status.completed => drop(status.failed_downloads.insert(architecture)),
        _ => fail(status, message),
    }
}

/// Stops the rollout.
fn fail(status: &mut PlanStatus, message: String) {
    status.phase = Phase::Failed;
    status.message = message;
    status.active = false;
    status.admitted.clear();
}

fn initial_status(plan: &UpgradePlan, rollout: String) -> PlanStatus {
    let (last, version) = (&plan.status, plan.spec.version());
    let goes_back =
        is_newer(&last.version, version) || (last.version.is_empty() && plan.spec.source == Source::Previous);
    let is_related = last.version == version || (goes_back && last.previous_version.as_deref() == Some(version));
    PlanStatus {
        version: version.to_owned(),
        inherited_snapshot: last.first_snapshot().filter(|_| is_related).cloned(),
        observed_generation: plan.metadata.generation.unwrap_or_default(),
        rollout,
        active: true,
        executables: if plan.spec.source == Source::Upload {
            plan.spec.executables.clone()
        } else {
            Executables::new()
        },
        previous_version: plan.status.previous_version.clone(),
        conditions: plan.status.conditions.clone(),
        ..PlanStatus::default()
    }
}

fn names(machines: &[&Observation]) -> String {
    list_names(machines.iter().map(|machine| machine.name()))
}

struct Rollout<'a> {
    spec: &'a PlanSpec,
    status: PlanStatus,
    machines: &'a [Observation],
}

impl<'a> Rollout<'a> {
    fn select(&self, condition: impl Fn(&Observation) -> bool) -> Vec<&'a Observation> {
        self.machines.iter().filter(|machine| condition(machine)).collect()
    }

    fn set(&mut self, phase: Phase, message: String) {
        self.status.phase = phase;
        self.status.message = message;
    }

    /// The snapshot from before an upgrade contains the plan. Restoring it must not repeat the upgrade.
    fn stop_after_restore(&mut self) {
        let message = "the cluster was restored or recovered, so this plan no longer applies";
        fail(&mut self.status, format!("{message}; run `rk upgrade` again, or delete it with `rk upgrade cancel`"));
        if self.status.completed {
            self.status.phase = Phase::Succeeded;
        }
    }

    /// Whether the machine is left alone. A finished upgrade does not downgrade what was later upgraded by hand.
    fn is_skipped(&self, machine: &Observation) -> bool {
        let is_ahead = || is_newer(machine.version(), self.spec.version());
        // After a downgrade, a newer agent may just have been offline.
        let was_done = self.status.completed && (!self.status.downgrade || machine.host.is_member());
        machine.phase() == MachinePhase::Unsupported || (was_done && is_ahead()) || self.cannot_catch_up(machine)
    }

    /// Whether an agent or the witness has failed after the plan succeeded.
    fn cannot_catch_up(&self, machine: &Observation) -> bool {
        let lacks_executable = machine.report.as_ref().is_some_and(|report| {
            report.phase == MachinePhase::Pending && self.status.failed_downloads.contains(&report.architecture)
        });
        let has_failed = machine.phase() == MachinePhase::Failed || self.is_overdue(machine);
        self.status.completed && (lacks_executable || (has_failed && machine.host.role != Role::Server))
    }

    fn is_overdue(&self, machine: &Observation) -> bool {
        self.is_restarting(machine) && machine.waited > restart_limit(self.spec)
    }

    fn is_restarting(&self, machine: &Observation) -> bool {
        machine.phase() == MachinePhase::Upgrading || self.status.admitted.contains(machine.name())
    }

    /// Whether the rollout still has to upgrade the machine before it can succeed.
    fn is_left(&self, machine: &Observation) -> bool {
        let is_expected = machine.host.is_member() || machine.host.online || self.is_restarting(machine);
        // A new machine usually runs the release already.
        let is_new = self.status.completed && machine.report.is_none();
        is_expected && !is_new && machine.phase() != MachinePhase::Upgraded && !self.is_skipped(machine)
    }

    /// Removes the machines that have finished from the admitted ones, and checks for reasons to stop.
    fn stops(&mut self) -> bool {
        let (spec, version) = (self.spec, self.spec.version());
        let unfinished = self.select(|machine| {
            let has_left = !machine.host.is_member() && !machine.host.online;
            self.status.admitted.contains(machine.name())
                && match machine.phase() {
                    MachinePhase::Upgraded | MachinePhase::Unsupported | MachinePhase::Failed => false,
                    MachinePhase::Upgrading => true,
                    _ => !has_left,
                }
        });
        self.status.admitted = unfinished.iter().map(|machine| machine.name().to_owned()).collect();
        // Agents may catch up without the witness, but must never be newer than a server.
        let is_needed = |host: &Host| if self.status.completed { host.role == Role::Server } else { host.is_member() };
        let skipped = self.select(|machine| is_needed(&machine.host) && self.is_skipped(machine));
        if self.status.completed && !skipped.is_empty() {
            self.status.admitted.clear();
            let message = format!("no more machines are upgraded, because {} does not run {version}", names(&skipped));
            self.set(Phase::Succeeded, message);
            return true;
        }
        let limit = restart_limit(spec);
        let failed = self.select(|machine| machine.phase() == MachinePhase::Failed && !self.is_skipped(machine));
        let overdue = self.select(|machine| self.is_overdue(machine) && !self.is_skipped(machine));
        let message = if spec.min_ready_seconds >= spec.health_timeout_seconds {
            "minReadySeconds must be less than healthTimeoutSeconds".to_owned()
        } else if let Some(first) = failed.first() {
            format!("the upgrade to {version} failed on {}: {}", names(&failed), first.message())
        } else if let Some(first) = skipped.first() {
            format!("{} cannot be upgraded: {}", names(&skipped), first.message())
        } else if !overdue.is_empty() {
            format!("{} reported no result within {} s: check its log and network", names(&overdue), limit.as_secs())
        } else {
            return false;
        };
        fail(&mut self.status, message);
        true
    }

    fn advance(&mut self) -> Option<Action> {
        let version = self.spec.version();
        if let Some(architecture) = self.missing_architecture() {
            self.set(Phase::Distributing, format!("downloading rk {version} for {architecture}"));
            return Some(Action::Download(architecture));
        }
        let left = self.select(|machine| self.is_left(machine));
        if left.is_empty() {
            self.status.completed = true;
            return None;
        }
        if self.status.snapshot.is_none() && !self.status.completed {
            return self.prepare(&left);
        }
        let restarting = self.select(|machine| self.is_restarting(machine) && !self.cannot_catch_up(machine));
        let (members, agents): (Vec<_>, Vec<_>) = left.into_iter().partition(|machine| machine.host.is_member());
        if !restarting.is_empty() {
            self.show_restarting(&restarting);
        } else if members.is_empty() || (self.status.downgrade && !agents.is_empty()) {
            // Agents must never be newer than the servers.
            self.admit_agents(&agents);
        } else {
            self.admit_member(&members);
        }
        None
    }

    fn missing_architecture(&self) -> Option<String> {
        let waiting = self.select(|machine| machine.phase() == MachinePhase::Pending && !self.is_skipped(machine));
        let mut needed = waiting.iter().filter_map(|machine| Some(&machine.report.as_ref()?.architecture));
        let missing = needed.find(|architecture| !self.status.executables.contains_key(*architecture));
        missing.filter(|_| self.spec.source == Source::Download).cloned()
    }

    /// Waits until all machines have staged the release, and then requests the snapshot.
    fn prepare(&mut self, left: &[&Observation]) -> Option<Action> {
        let version = self.spec.version();
        if self.waits_for_staging(Phase::Distributing, left) {
            return None;
        }
        self.status.downgrade =
            left.iter().any(|machine| machine.host.is_member() && is_newer(machine.version(), version));
        let has_begun = self.machines.iter().any(|machine| machine.host.is_member() && machine.version() == version);
        let name = if self.status.downgrade || self.spec.source == Source::Previous {
            "before-rollback"
        } else if has_begun && self.status.inherited_snapshot.is_some() {
            RETRY_SNAPSHOT
        } else {
            // No server has changed since an earlier attempt, so the newer snapshot is the better one.
            self.status.inherited_snapshot = None;
            "before-upgrade"
        };
        if let Some(other) = left.iter().find(|machine| machine.version() != version && name != RETRY_SNAPSHOT) {
            self.status.previous_version = Some(other.version().to_owned());
        }
        self.set(Phase::Distributing, "taking a snapshot".to_owned());
        Some(Action::Snapshot(name))
    }

    /// Whether one of the machines has not staged the release. If so, the status says which.
    fn waits_for_staging(&mut self, phase: Phase, machines: &[&Observation]) -> bool {
        let is_ready = |machine: &Observation| matches!(machine.phase(), MachinePhase::Staged | MachinePhase::Upgraded);
        let late: Vec<_> = machines.iter().copied().filter(|machine| !is_ready(machine)).collect();
        let offline: Vec<_> = late.iter().copied().filter(|machine| !machine.host.online).collect();
        if offline.iter().any(|machine| machine.host.is_member()) {
            self.wait_for_members(phase, &offline);
        } else if !late.is_empty() {
            let mut message = format!("waiting for {} to fetch and verify rk {}", names(&late), self.spec.version());
            if let Some(machine) = late.iter().find(|machine| machine.report.is_some() && !machine.message().is_empty())
            {
                message += &format!("; {}: {}", machine.name(), machine.message());
            }
            self.set(phase, message);
        }
        !late.is_empty()
    }

    fn wait_for_members(&mut self, phase: Phase, offline: &[&Observation]) {
        let advice = "if a server is permanently gone, run `rk member remove` and delete its Node";
        self.set(phase, format!("waiting for {} to be online and to catch up; {advice}", names(offline)));
    }

    fn admit_member(&mut self, left: &[&'a Observation]) {
        let members = self.select(|machine| machine.host.is_member());
        let offline = self.select(|machine| machine.host.is_member() && !machine.host.online);
        if !offline.is_empty() {
            self.wait_for_members(Phase::UpgradingServers, &offline);
        } else if !self.waits_for_staging(Phase::UpgradingServers, &members) {
            let next = left.iter().copied().min_by_key(|machine| machine.host.leader);
            self.admit(next.as_slice());
        }
    }

    fn admit_agents(&mut self, left: &[&Observation]) {
        let staged = left.iter().copied().filter(|machine| machine.phase() == MachinePhase::Staged);
        let batch: Vec<_> = staged.take(self.spec.batch_size).collect();
        if batch.is_empty() {
            self.waits_for_staging(Phase::UpgradingAgents, left);
        } else {
            self.admit(&batch);
        }
    }

    fn admit(&mut self, machines: &[&Observation]) {
        self.status.admitted = machines.iter().map(|machine| machine.name().to_owned()).collect();
        self.show_restarting(machines);
    }

    fn show_restarting(&mut self, machines: &[&Observation]) {
        let has_member = machines.iter().any(|machine| machine.host.is_member());
        let phase = if has_member { Phase::UpgradingServers } else { Phase::UpgradingAgents };
        self.set(phase, format!("restarting {} with rk {}", names(machines), self.spec.version()));
    }

    /// The message has only the machines' names, and no text from their reports.
    fn show_success(&mut self) {
        let (upgraded, total) = (self.status.upgraded, self.status.total);
        let mut message = format!("{upgraded} of {total} machines run rk {}", self.spec.version());
        let skipped = self.select(|machine| self.is_skipped(machine));
        let offline = self.select(|machine| {
            !machine.host.online && machine.phase() != MachinePhase::Upgraded && !self.is_skipped(machine)
        });
        let late = self.select(|machine| machine.host.online && self.is_left(machine));
        if !late.is_empty() {
            message += &format!("; catching up: {}", names(&late));
        }
        if !offline.is_empty() {
            message += &format!("; offline, and upgraded on their return: {}", names(&offline));
        }
        if !skipped.is_empty() {
            message += &format!("; skipped: {} (see `rk upgrade status`)", names(&skipped));
        }
        for architecture in &self.status.failed_downloads {
            message += &format!("; cannot download the release for {architecture}: run `rk upgrade` again");
        }
        self.set(Phase::Succeeded, message);
    }
}
