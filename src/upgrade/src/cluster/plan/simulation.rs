//! Runs the decision against simulated machines that crash, go offline, join and fail, in seeded random orders.

mod tests {
    use super::super::*;
    use crate::cluster::resources::{PLAN, Role};
    use std::collections::BTreeSet;

    const CLUSTER: &str = "1/0";
    const OLD: &str = "0.2.0";
    const NEW: &str = "0.3.0";

    struct Simulated {
        host: Host,
        version: String,
        report: Option<Report>,
        /// Whether the new version is unhealthy on this machine.
        broken: bool,
        restarting: bool,
        failed: bool,
    }

    struct World {
        plan: UpgradePlan,
        machines: Vec<Simulated>,
        /// The machines in the order of their restarts.
        restarts: Vec<String>,
    }

    impl World {
        fn new(servers: usize, agents: usize, from: &str, to: &str) -> Self {
            let spec =
                PlanSpec { version: to.to_owned(), batch_size: 3, health_timeout_seconds: 300, ..PlanSpec::default() };
            let mut plan = UpgradePlan::new(PLAN, spec, PlanStatus::default());
            plan.metadata.generation = Some(1);
            let mut world = Self { plan, machines: Vec::new(), restarts: Vec::new() };
            (0..servers).for_each(|_| world.join(Role::Server, from));
            (0..agents).for_each(|_| world.join(Role::Agent, from));
            world.machines[0].host.leader = true;
            world
        }

        fn join(&mut self, role: Role, version: &str) {
            let host = Host { name: format!("m{}", self.machines.len()), role, online: true, leader: false };
            let version = version.to_owned();
            self.machines.push(Simulated {
                host,
                version,
                report: None,
                broken: false,
                restarting: false,
                failed: false,
            });
        }

        fn observe(&self, waited: Duration) -> Vec<Observation> {
            let rollout = self.plan.rollout_id(CLUSTER);
            let observe = |machine: &Simulated| {
                let report = machine.report.clone().filter(|report| report.rollout == rollout);
                Observation { host: machine.host.clone(), report, waited }
            };
            self.machines.iter().map(observe).collect()
        }

        /// One pass of a coordinator that knows only the API objects. If it `crashes`, its action has no result.
        fn coordinate(&mut self, crashes: bool) {
            let machines = self.observe(Duration::ZERO);
            let (mut status, action) = decide(&self.plan, CLUSTER, &machines);
            match action.filter(|_| !crashes) {
                Some(Action::Download(architecture)) => drop(status.executables.insert(architecture, String::new())),
                Some(Action::Snapshot(name)) => {
                    status.record_snapshot(format!("{name}-{}", status.observed_generation))
                }
                None => {}
            }
            let before = if self.plan.is_observed() { self.plan.status.admitted.clone() } else { BTreeSet::new() };
            for name in status.admitted.difference(&before) {
                self.check_admission(name, &status, &machines);
            }
            assert!(status.admitted.len() <= self.plan.spec.batch_size);
            self.plan.status = status;
        }

        fn check_admission(&self, name: &str, status: &PlanStatus, machines: &[Observation]) {
            let target = self.plan.spec.version();
            let admitted = self.machines.iter().find(|machine| machine.host.name == name).unwrap();
            let (members, agents): (Vec<_>, Vec<_>) =
                self.machines.iter().partition(|machine| machine.host.is_member());
            assert!(status.snapshot.is_some() || status.completed, "{name} was admitted before the snapshot");
            let has_failure = machines.iter().any(|machine| machine.phase() == MachinePhase::Failed);
            assert!(!has_failure || status.completed, "admitted after a failure");
            assert!(members.iter().all(|member| !member.restarting), "{name} was admitted while a server restarts");
            let behind = members.iter().filter(|member| member.version != target).count();
            if admitted.host.is_member() {
                assert!(members.iter().all(|member| member.host.online), "{name} was admitted without full quorum");
                assert!(!admitted.host.leader || behind == 1, "the leader {name} was not last");
                let agents_are_done = agents.iter().all(|agent| agent.version == target || !agent.host.online);
                assert!(target == NEW || agents_are_done, "the server {name} was downgraded before the agents");
            } else {
                assert!(target == OLD || behind == 0, "the agent {name} was upgraded before the servers");
            }
        }

        /// The next step of one machine.
        fn step(&mut self, index: usize) {
            let (plan, machine) = (&self.plan, &mut self.machines[index]);
            if !machine.host.online || !plan.is_observed() {
                return;
            }
            let rollout = plan.status.rollout.clone();
            let reported =
                machine.report.as_ref().filter(|report| report.rollout == rollout).map(|report| report.phase);
            let phase = if std::mem::take(&mut machine.restarting) && !machine.broken {
                plan.spec.version().clone_into(&mut machine.version);
                MachinePhase::Upgraded
            } else if machine.failed {
                MachinePhase::Failed
            } else if !plan.is_active() {
                return;
            } else if machine.version == plan.spec.version() {
                MachinePhase::Upgraded
            } else if plan.status.executables.is_empty() {
                MachinePhase::Pending
            } else if reported == Some(MachinePhase::Staged) && plan.status.admitted.contains(&machine.host.name) {
                (machine.restarting, machine.failed) = (true, machine.broken);
                self.restarts.push(machine.host.name.clone());
                MachinePhase::Upgrading
            } else if matches!(reported, Some(MachinePhase::Staging | MachinePhase::Staged)) {
                MachinePhase::Staged
            } else {
                MachinePhase::Staging
            };
            let (version, architecture) = (machine.version.clone(), "amd64".to_owned());
            machine.report = Some(Report { rollout, phase, version, architecture, message: "unhealthy".to_owned() });
            let members = self.machines.iter().filter(|machine| machine.host.is_member() && machine.restarting);
            assert!(members.count() <= 1, "two servers restart at the same time");
        }

        fn settle(&mut self) {
            for _ in 0..200 {
                self.coordinate(false);
                (0..self.machines.len()).for_each(|index| self.step(index));
            }
        }

        fn disturb(&mut self, seed: u8, from: &str) {
            // Knuth's linear congruential generator.
            let mut state = u64::from(seed);
            let mut below = |limit: usize| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                usize::try_from(state >> 33).unwrap() % limit
            };
            for _ in 0..below(1500) {
                let index = below(self.machines.len());
                match below(100) {
                    0..30 => self.coordinate(below(4) == 0),
                    30..33 => self.machines[index].host.online = false,
                    33..45 => self.machines[index].host.online = true,
                    45 if self.machines[index].host.is_member() => {
                        for (other, machine) in self.machines.iter_mut().enumerate() {
                            machine.host.leader = other == index;
                        }
                    }
                    46 if below(5) == 0 && from == OLD => self.join(Role::Agent, from),
                    // An edit of the spec starts a new rollout.
                    47 if below(5) == 0 => self.plan.metadata.generation = self.plan.metadata.generation.map(|n| n + 1),
                    _ => self.step(index),
                }
            }
            self.machines.iter_mut().for_each(|machine| machine.host.online = true);
        }

        /// Writes a new spec, and follows its rollout.
        fn roll_out(&mut self, version: &str) {
            version.clone_into(&mut self.plan.spec.version);
            self.plan.metadata.generation = self.plan.metadata.generation.map(|n| n + 1);
            self.machines.iter_mut().for_each(|machine| machine.failed = false);
            self.settle();
        }

        fn snapshots(&self) -> [Option<&str>; 2] {
            [self.plan.status.first_snapshot().map(String::as_str), self.plan.status.latest_snapshot.as_deref()]
        }

        fn phase(&self) -> Phase {
            self.plan.status.phase
        }
    }

    #[test]
    fn every_machine_is_upgraded_or_downgraded_once_in_a_safe_order() {
        for seed in 0..=u8::MAX {
            let (from, to) = if seed % 3 == 0 { (NEW, OLD) } else { (OLD, NEW) };
            let mut world = World::new(1 + usize::from(seed % 5), usize::from(seed % 8), from, to);
            world.disturb(seed, from);
            world.settle();
            assert_eq!(world.phase(), Phase::Succeeded, "seed {seed}: {}", world.plan.status.message);
            assert!(world.machines.iter().all(|machine| machine.version == to), "seed {seed}");
            assert_eq!(world.restarts.len(), world.machines.len(), "seed {seed}");
            assert_eq!(world.plan.status.previous_version.as_deref(), Some(from), "seed {seed}");
        }
    }

    #[test]
    fn a_failure_stops_the_rollout() {
        for seed in 0..=u8::MAX {
            let mut world = World::new(3, 7, OLD, NEW);
            let broken = usize::from(seed % 10);
            world.machines[broken].broken = true;
            world.disturb(seed, OLD);
            world.settle();
            let status = &world.plan.status;
            if status.completed {
                // The broken agent was offline until the plan had succeeded.
                assert!(broken >= 3 && status.message.contains(&format!("skipped: m{broken}")), "seed {seed}");
                continue;
            }
            assert_eq!(status.phase, Phase::Failed, "seed {seed}");
            assert!(status.message.contains(&format!("m{broken}: unhealthy")), "seed {seed}: {}", status.message);
            assert!(!status.active && status.admitted.is_empty());
        }
    }

    #[test]
    fn offline_and_new_agents_catch_up() {
        let mut world = World::new(3, 2, OLD, NEW);
        world.machines[3].host.online = false;
        world.settle();
        assert_eq!(world.restarts, ["m1", "m2", "m0", "m4"]);
        assert_eq!(
            world.plan.status.message,
            "4 of 5 machines run rk 0.3.0; offline, and upgraded on their return: m3"
        );
        world.machines[3].host.online = true;
        world.join(Role::Agent, OLD);
        world.join(Role::Agent, "0.3.1");
        world.settle();
        assert_eq!(world.restarts[4..], ["m3", "m5"], "a newer agent is not downgraded");
        assert_eq!((world.phase(), world.plan.status.upgraded), (Phase::Succeeded, 6));
    }

    #[test]
    fn an_offline_server_blocks_all_restarts() {
        let mut world = World::new(3, 1, OLD, NEW);
        world.machines[2].host.online = false;
        world.settle();
        assert!(world.restarts.is_empty());
        assert!(world.plan.status.message.starts_with("waiting for m2 to be online"), "{}", world.plan.status.message);
    }

    #[test]
    fn a_silent_server_fails_the_plan_and_a_silent_agent_is_skipped() {
        let mut world = World::new(2, 1, NEW, NEW);
        world.coordinate(false);
        world.step(0);
        let (status, _) = decide(&world.plan, CLUSTER, &world.observe(REPORT_TIMEOUT));
        assert_eq!((status.phase, status.message), (Phase::Failed, format!("m1 cannot be upgraded: {NO_RESPONSE}")));
        world.step(1);
        let (status, _) = decide(&world.plan, CLUSTER, &world.observe(REPORT_TIMEOUT));
        assert!(status.phase == Phase::Succeeded && status.message.contains("skipped: m2"), "{}", status.message);
    }

    #[test]
    fn a_machine_that_does_not_return_fails_the_plan() {
        let mut world = World::new(1, 0, OLD, NEW);
        while world.restarts.is_empty() {
            world.coordinate(false);
            world.step(0);
        }
        let phase_after = |seconds| decide(&world.plan, CLUSTER, &world.observe(Duration::from_secs(seconds))).0.phase;
        assert_eq!((phase_after(400), phase_after(500)), (Phase::UpgradingServers, Phase::Failed));
    }

    #[test]
    fn a_restored_plan_does_not_run_again() {
        let mut world = World::new(1, 0, OLD, NEW);
        world.coordinate(false);
        let (status, action) = decide(&world.plan, "1/1", &world.observe(Duration::ZERO));
        assert_eq!((status.phase, status.active, action), (Phase::Failed, false, None));
    }

    #[test]
    fn a_finished_plan_stops_once_a_server_is_upgraded_by_hand() {
        for (from, to) in [(OLD, NEW), (NEW, OLD)] {
            let mut world = World::new(1, 0, from, to);
            world.settle();
            world.machines[0].version = "0.3.1".to_owned();
            world.step(0);
            world.join(Role::Agent, from);
            world.settle();
            assert_eq!((world.phase(), world.restarts.len()), (Phase::Succeeded, 1));
        }
    }

    #[test]
    fn no_report_of_an_agent_or_a_witness_changes_the_result_of_a_finished_plan() {
        use MachinePhase::{Failed, Offline, Pending, Staged, Staging, Unsupported, Upgrading};
        let result = |status: &PlanStatus| {
            (status.phase, status.active, status.downgrade, status.snapshot.clone(), status.previous_version.clone())
        };
        for (from, role) in [(OLD, Role::Agent), (NEW, Role::Agent), (OLD, Role::Witness)] {
            for phase in [Failed, Offline, Pending, Staged, Staging, Unsupported, Upgrading] {
                let mut world = World::new(2, 0, from, NEW);
                world.join(role, from);
                world.settle();
                let expected = result(&world.plan.status);
                let report = world.machines[2].report.as_mut().unwrap();
                (report.phase, report.version, report.architecture) = (phase, "0.2.7".into(), "arm64".into());
                for seconds in [0, 0, 5000, 5000] {
                    let (mut status, action) =
                        decide(&world.plan, CLUSTER, &world.observe(Duration::from_secs(seconds)));
                    if let Some(action) = action {
                        assert_eq!((&action, status.failed_downloads.len()), (&Action::Download("arm64".into()), 0));
                        fail_action(&mut status, action, "not found".to_owned());
                    }
                    assert_eq!(result(&status), expected, "{role:?} {phase:?}");
                    assert!(!status.message.contains("unhealthy"), "{}", status.message);
                    world.plan.status = status;
                }
            }
        }
    }

    #[test]
    fn an_agent_that_fails_or_hangs_does_not_keep_others_from_catching_up() {
        let mut world = World::new(1, 0, OLD, NEW);
        world.plan.spec.batch_size = 1;
        world.settle();
        (0..2).for_each(|_| world.join(Role::Agent, OLD));
        world.machines[1].broken = true;
        world.settle();
        assert_eq!(world.plan.status.message, "2 of 3 machines run rk 0.3.0; skipped: m1 (see `rk upgrade status`)");
        assert!(is_settled(&world.plan, &world.observe(Duration::ZERO)));

        world.machines[1].report.as_mut().unwrap().phase = MachinePhase::Upgrading;
        world.machines[2].report.as_mut().unwrap().phase = MachinePhase::Staged;
        assert!(!is_settled(&world.plan, &world.observe(Duration::ZERO)), "the coordinator must notice the timeout");
        let admitted = |seconds| decide(&world.plan, CLUSTER, &world.observe(Duration::from_secs(seconds))).0.admitted;
        assert!(admitted(0).is_empty() && admitted(500).contains("m2"));
    }

    #[test]
    fn a_failed_witness_does_not_keep_agents_from_catching_up() {
        let mut world = World::new(2, 0, OLD, NEW);
        world.join(Role::Witness, OLD);
        world.settle();
        world.join(Role::Agent, OLD);
        let mut machines = world.observe(Duration::ZERO);
        let report = machines[2].report.clone().unwrap();
        machines[2].report = Some(Report { phase: MachinePhase::Failed, ..report.clone() });
        machines[3].report = Some(Report { phase: MachinePhase::Staged, version: OLD.to_owned(), ..report });
        let (status, _) = decide(&world.plan, CLUSTER, &machines);
        assert_eq!((status.phase, status.admitted), (Phase::Succeeded, ["m3".to_owned()].into()));
    }

    #[test]
    fn a_server_that_goes_back_fails_a_finished_plan() {
        let mut world = World::new(1, 0, OLD, NEW);
        world.settle();
        (world.machines[0].version, world.machines[0].failed) = (OLD.to_owned(), true);
        world.settle();
        assert_eq!((world.phase(), world.restarts.len()), (Phase::Failed, 1));
    }

    #[test]
    fn retries_and_rollbacks_keep_the_snapshot_from_before_the_upgrade() {
        let mut world = World::new(1, 0, OLD, NEW);
        world.join(Role::Agent, "0.2.0-rc.1");
        world.machines.iter_mut().for_each(|machine| machine.broken = true);
        world.settle();
        world.machines[0].broken = false;
        world.roll_out(NEW);
        assert_eq!(world.snapshots(), [Some("before-upgrade-2"), None], "the first attempt changed no server");
        world.machines[1].broken = false;
        world.roll_out(NEW);
        assert_eq!(world.snapshots(), [Some("before-upgrade-2"), Some("before-retry-3")]);
        assert_eq!(world.plan.status.previous_version.as_deref(), Some(OLD));
        world.roll_out(OLD);
        assert_eq!(world.snapshots(), [Some("before-upgrade-2"), Some("before-rollback-4")]);
        world.roll_out(OLD);
        assert_eq!(world.snapshots(), [Some("before-upgrade-2"), None]);
        world.roll_out(NEW);
        assert_eq!((world.phase(), world.snapshots()), (Phase::Succeeded, [Some("before-upgrade-6"), None]));
    }
}
