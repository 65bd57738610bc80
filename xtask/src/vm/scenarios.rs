//! The scenarios, as lists of steps. A step calls a shell function of xtask/guest, or controls the guest's power.

mod operations;
mod replica_disks;

use std::time::Duration;

use super::faults::{FAULTS, Fault};
use super::guest::Shutdown;
use super::profile::{self, DEBIAN, PROFILES, Profile};
use super::qemu::Role;
use crate::arch::Arch;

/// The commit of the release that upgrades start from.
pub(super) const PREVIOUS_RELEASE: &str = "915d274e";

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Scenario {
    /// Install, run a workload, reboot, cut the power and uninstall.
    Lifecycle,
    /// Upgrade from the previous release while a workload runs.
    Upgrade,
    /// Run the demo from the .deb package, the .rpm package and the container image.
    Packages,
    /// Join an arm64 agent to an amd64 server.
    Mixed,
    /// Run one workload on imitations of other kernels and distributions.
    Profiles,
    /// Switch off two servers and a witness for 18 months, and move their clock in both directions.
    Clock,
    /// Run PostgreSQL on a replicated volume through power cuts and partitions.
    Replication,
    /// Run PostgreSQL on a replicated volume through an upgrade, shutdowns, restores and the uninstall.
    Operations,
    /// Test replicas on failing and unusual disks, replicas that differ, and the conversion to a local volume.
    ReplicaDisks,
    /// Test only the guests and their network. This needs no release.
    Guests,
}

/// Steps that run on the same new guests.
pub(super) struct Plan {
    pub(super) scenario: Scenario,
    pub(super) name: String,
    pub(super) profile: Profile,
    pub(super) guests: Vec<(Role, Arch)>,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Copy)]
pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) role: Role,
    pub(super) action: Action,
    /// Whether the following steps depend on this one.
    pub(super) is_required: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Action {
    Boot,
    /// Boots without waiting for the services, because rk may not become ready yet.
    SwitchOn,
    Reboot,
    ShutDown(Shutdown),
    /// Reports the step as skipped.
    Skip,
    Call(&'static str),
    /// Passes a join token as the argument: that for an agent, a server or a witness.
    CallWithToken(&'static str, &'static str),
    /// Cuts the power as soon as the function returns, and boots again.
    CutPowerAfter(&'static str),
    /// Prints the output of the function.
    Measure(&'static str),
    Inject(Fault),
    SwitchOff,
    /// Compares the guest's replica with that of another guest.
    CompareReplicas(Role),
}

impl Step {
    const fn new(name: &'static str, action: Action) -> Self {
        Self { name, role: Role::Server, action, is_required: true }
    }

    const fn on(self, role: Role) -> Self {
        Self { role, ..self }
    }

    const fn on_agent(self) -> Self {
        Self { role: Role::Agent, ..self }
    }

    const fn on_witness(self) -> Self {
        Self { role: Role::Witness, ..self }
    }
}

const fn require(name: &'static str, function: &'static str) -> Step {
    Step::new(name, Action::Call(function))
}

const fn check(name: &'static str, function: &'static str) -> Step {
    Step { is_required: false, ..require(name, function) }
}

const fn measure(name: &'static str, function: &'static str) -> Step {
    Step { is_required: false, ..Step::new(name, Action::Measure(function)) }
}

const BOOT: Step = Step::new("boot", Action::Boot);
const BOOT_AGENT: Step = Step::new("boot the agent", Action::Boot).on_agent();
const REBOOT: Step = Step::new("reboot", Action::Reboot);
const NODE_READY: Step = require("the node is Ready and has the right architecture", "check_node server");
const IMPORT: Step = require("import a multi-platform image", "import_image first");
const DEPLOY: Step = require("run a Deployment with a PVC and a Secret", "deploy_workload");
const VERSION: Step = check("rk --version", "check_version");

const LIFECYCLE: &[Step] = &[
    BOOT,
    RECORD_HOST,
    require("install with curl | sh", "install_release"),
    VERSION,
    NODE_READY,
    IMPORT,
    DEPLOY,
    check("Service and NodePort", "check_service"),
    check("DNS", "check_dns"),
    check("seccomp and AppArmor", "check_confinement"),
    check("exec and logs", "check_exec_and_logs"),
    check("a wrong signature is refused", "refuse_wrong_signature"),
    check("a truncated executable is refused", "refuse_truncated_executable"),
    REBOOT,
    require("the workload and its data are back after the reboot", "check_workload"),
    Step::new("import another image and cut the power", Action::CutPowerAfter("write_before_power_cut")),
    check("the workload and its data are back after the power cut", "check_data_after_power_cut"),
    check("the image survived the power cut", "check_image_after_power_cut"),
    check("a second installation restarts no container", "install_without_restart"),
    check("--demo", "install_demo"),
    require("uninstall", "uninstall"),
    check("nothing remains", "compare_host_state"),
];

const UPGRADE: &[Step] = &[
    BOOT,
    require("install the previous release", "install_previous_release"),
    NODE_READY,
    IMPORT,
    DEPLOY,
    check("the upgrade keeps the containers, the Secret and the volume", "install_without_restart"),
    check("the new executable runs, and rk.previous is the old one", "check_upgraded_executables"),
    VERSION,
    check("a new pod gets the Secret and the volume", "replace_pod"),
];

const PACKAGE_DEMO: Step = check("the service runs the demo", "start_packaged_demo");
const DEB: &[Step] = &[BOOT, require("dpkg -i", "install_deb"), VERSION, PACKAGE_DEMO, check("dpkg -r", "remove_deb")];
const RPM: &[Step] = &[BOOT, require("rpm -i", "install_rpm"), VERSION, PACKAGE_DEMO, check("rpm -e", "remove_rpm")];
const DOCKER: &[Step] = &[
    BOOT,
    require("docker load", "load_docker_image"),
    check("rk --version", "check_image_version"),
    require("docker run serves the demo", "run_docker_demo"),
    check("docker stop", "stop_docker_demo"),
];

const MIXED: &[Step] = &[
    BOOT,
    require("install the server with --demo", "install_demo"),
    IMPORT,
    BOOT_AGENT,
    Step {
        is_required: false,
        ..Step::new(
            "the installer reports an unreachable server",
            Action::CallWithToken("join_unreachable_server", "agent"),
        )
    }
    .on_agent(),
    Step::new("join the agent", Action::CallWithToken("join_server", "agent")).on_agent(),
    require("the agent is Ready and has the right architecture", "check_node agent arm64"),
    require("import the image on the agent", "import_image first").on_agent(),
    require("a DaemonSet runs on both architectures", "deploy_daemon_set"),
    check("pods reach each other across nodes", "check_pod_network"),
    check("the demo responds through the server", "check_demo server").on_agent(),
    check("the demo responds through the agent", "check_demo agent"),
];

const APPLY_PROFILE: Step = require("the guest imitates the system", "apply_profile");
const PROFILE: &[Step] = &[
    BOOT,
    APPLY_PROFILE,
    require("install with curl | sh", "install_release"),
    NODE_READY,
    IMPORT,
    DEPLOY,
    check("Service and NodePort", "check_service"),
    check("DNS", "check_dns"),
    check("Ingress", "check_ingress"),
    check("NetworkPolicy", "check_network_policy"),
    check("exec and logs", "check_exec_and_logs"),
    REBOOT,
    APPLY_PROFILE,
    require("the workload and its data are back after the reboot", "check_workload"),
    check("DNS after the reboot", "check_dns"),
    check("the pod's token is valid", "check_pod_token"),
    check("uninstall", "uninstall"),
];

/// The policy is built, and the files are labeled, in the first boot.
const BEFORE_SELINUX: &[Step] = &[BOOT, require("install the SELinux policy", "install_selinux_policy"), REBOOT];
const SELINUX: &[Step] = &[
    check("pods have the container type and their own categories", "check_selinux_labels"),
    check("seLinuxOptions", "check_selinux_options"),
    check("volumes are relabeled, and host paths are not", "check_selinux_volumes"),
    check("firewalld is reported until it allows pods", "check_firewalld"),
];

fn profile_steps(profile: &Profile) -> Vec<Step> {
    let (workload, uninstall) = PROFILE.split_at(PROFILE.len() - 1);
    if profile.has_selinux { [BEFORE_SELINUX, &workload[1..], SELINUX, uninstall].concat() } else { PROFILE.to_vec() }
}

const MEMBERS: Step = require("both servers and the witness vote", "check_members");
const CLOCK: &[Step] = &[
    BOOT,
    require("install with curl | sh", "install_release"),
    NODE_READY,
    IMPORT,
    DEPLOY,
    require("add a server and a witness", "add_members"),
    require("switch everything off for 18 months", "switch_off_for_18_months"),
    MEMBERS,
    require("leases, tokens, CronJobs and pods work", "check_recovery"),
    require("the clock jumps back by a day", "jump 1 day ago"),
    require("the clock jumps back by 17 months", "jump 17 months ago"),
    MEMBERS,
    require("the clock jumps ahead by three years", "jump 3 years"),
    MEMBERS,
];

const CLIENT: Step = require("start a client", "start_client");
const START_MANUAL: Step = require("configure DRBD by hand", "start_manual_resource");
const STOP_MANUAL: Step = require("remove that resource", "stop_manual_resource");
const TWO_SERVERS_AND_WITNESS: &[Step] = &[
    BOOT,
    require("install the first server", "install_first_server"),
    IMPORT,
    Step::new("boot the second server", Action::Boot).on_agent(),
    Step::new("join the second server", Action::CallWithToken("join_as_server", "server")).on_agent(),
    IMPORT.on_agent(),
    Step::new("boot the witness", Action::Boot).on_witness(),
    Step::new("join the witness", Action::CallWithToken("join_as_witness", "witness")).on_witness(),
];
const REPLICATION: &[Step] = &[
    measure("the memory for ten volumes", "measure_memory"),
    START_MANUAL,
    START_MANUAL.on_agent(),
    measure("the write rate", "measure_write_rate"),
    STOP_MANUAL,
    STOP_MANUAL.on_agent(),
    require("deleted volumes leave nothing", "delete_volumes"),
    require("PostgreSQL runs on a replicated volume", "deploy_database"),
    CLIENT,
    CLIENT.on_agent(),
    CLIENT.on_witness(),
];

const STOP_DATABASE: Step = require("stop PostgreSQL", "stop_database").on_agent();
const NO_LOSS: Step = require("no committed row is lost", "check_no_loss");
const COMMITS: Step = require("PostgreSQL commits again", "check_commits").on_witness();
const AFTER_FAULTS: &[Step] = &[
    STOP_DATABASE,
    Step::new("both replicas are equal", Action::CompareReplicas(Role::Server)).on_agent(),
    require("start PostgreSQL on the first server", "start_database_here"),
    require("remove the witness", "remove_witness"),
    require("uninstall the witness", "uninstall").on_witness(),
    Step::new("join a third server", Action::CallWithToken("join_as_server", "server")).on_witness(),
    IMPORT.on_witness(),
    require("rk volume move", "move_replica witness"),
    require("the old replica is deleted", "check_no_replica").on_agent(),
    Step::new("the first server is lost", Action::SwitchOff),
    COMMITS,
    check("rk status reports the server and the volume", "check_status_without server").on_agent(),
    require("deleting the Node rebuilds the replica", "replace_lost_server server").on_agent(),
    COMMITS,
    NO_LOSS.on_agent(),
    NO_LOSS.on_witness(),
    STOP_DATABASE,
    Step::new("the rebuilt replica is equal", Action::CompareReplicas(Role::Witness)).on_agent(),
];

fn replication_steps(faults: usize) -> Vec<Step> {
    let faults = FAULTS.into_iter().cycle().take(faults).map(|(name, fault)| Step::new(name, Action::Inject(fault)));
    [TWO_SERVERS_AND_WITNESS, REPLICATION, &faults.collect::<Vec<_>>(), AFTER_FAULTS].concat()
}

const SWITCH_ON: Step = Step::new("boot", Action::SwitchOn);
const SWITCH_OFF: Step = Step::new("cut the power", Action::SwitchOff);
const RECORD_HOST: Step = require("record the state of the host", "record_host_state");
const PRIMARY: Step = require("the node is the primary", "check_primary");
const CONNECTED: Step = require("the replicas are connected and up to date", "check_connected");
const CURRENT: Step = require("both replicas are Current", "check_current");
const CLEAN_SHUTDOWN: Step = check("rk stopped by itself in the shutdown", "check_previous_shutdown");
const SAVE_SNAPSHOT: Step = require("save a snapshot", "save_snapshot");
const RESTORE_SNAPSHOT: Step = require("restore the older snapshot", "restore_snapshot");
const STOP_RK: Step = measure("rk stops within 5 s", "measure_stop stop");
const RESTART_RK: Step = measure("rk stops within 5 s in a restart", "measure_stop restart");
const START_RK: Step = require("start rk", "start_rk_and_wait");
const NO_REPLICA: Step = check("no DRBD device, loop device, mount or replica file is left", "wait_for_no_replica");

fn uninstall(role: Role) -> Vec<Step> {
    vec![
        require("uninstall", "uninstall").on(role),
        NO_REPLICA.on(role),
        check("nothing else remains", "compare_host_state").on(role),
    ]
}

const GUEST: &[Step] =
    &[BOOT, check("kernel modules and tools", "check_tools"), REBOOT, check("the journal", "check_previous_boot")];
const NETWORK: &[Step] = &[
    BOOT,
    BOOT_AGENT,
    check("the server reaches the agent", "check_peer agent"),
    check("the agent reaches the server", "check_peer server").on_agent(),
];

impl Scenario {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Lifecycle => "lifecycle",
            Self::Upgrade => "upgrade",
            Self::Packages => "packages",
            Self::Mixed => "mixed",
            Self::Profiles => "profiles",
            Self::Clock => "clock",
            Self::Replication => "replication",
            Self::Operations => "operations",
            Self::ReplicaDisks => "replica-disks",
            Self::Guests => "guests",
        }
    }

    pub(super) fn needs_release(self) -> bool {
        self != Self::Guests
    }

    /// Whether the scenario is tuned to end, or to fail, soon.
    pub(super) fn is_short(self) -> bool {
        matches!(self, Self::Operations | Self::ReplicaDisks)
    }

    /// How long a step waits for a condition. Emulation is slow, especially on a busy host.
    pub(super) fn wait(self) -> Duration {
        Duration::from_secs(if self.is_short() { 120 } else { 400 })
    }

    /// The sector sizes of each guest's empty disks.
    pub(super) fn data_disks(self) -> &'static [u32] {
        if self == Self::ReplicaDisks { &[512, 4096, 512] } else { &[] }
    }

    /// The plans for the selected architectures, or the reason why the scenario is skipped.
    pub(super) fn plans(
        self,
        selected: &[Arch],
        has_previous_release: bool,
        faults: usize,
    ) -> Result<Vec<Plan>, String> {
        use Arch::{Amd64, Arm64};
        let on_each = |steps| Arch::ALL.map(|arch| self.plan("", &[arch], steps));
        let (mut plans, needed) = match self {
            Self::Lifecycle => (on_each(LIFECYCLE).into(), "any architecture"),
            Self::Upgrade if !has_previous_release => return Err(how_to_build_previous_release()),
            Self::Upgrade => (vec![self.plan("", &[Amd64], UPGRADE)], "amd64"),
            Self::Packages => {
                let formats = [("/deb", Amd64, DEB), ("/deb", Arm64, DEB), ("/rpm", Amd64, RPM)];
                let formats = formats.into_iter().chain([("/docker", Amd64, DOCKER)]);
                (formats.map(|(format, arch, steps)| self.plan(format, &[arch], steps)).collect(), "amd64 or arm64")
            }
            Self::Clock => (vec![self.plan("", &[Amd64], CLOCK)], "amd64"),
            Self::Replication => (vec![self.volume_plan(Role::Witness, replication_steps(faults))], "amd64"),
            Self::Operations => {
                (vec![self.volume_plan(Role::Witness, operations::steps(has_previous_release))], "amd64")
            }
            Self::ReplicaDisks => (vec![self.volume_plan(Role::SecondAgent, replica_disks::steps())], "amd64"),
            Self::Mixed => (vec![self.plan("", &[Amd64, Arm64], MIXED)], "amd64 and arm64"),
            Self::Profiles => {
                let plan = |profile: &Profile| {
                    let arch = *profile.architectures.iter().find(|arch| selected.contains(arch))?;
                    let variant = format!("/{}", profile.name);
                    Some(Plan { profile: profile.on(arch), ..self.plan(&variant, &[arch], &profile_steps(profile)) })
                };
                (PROFILES.iter().filter_map(plan).collect(), "amd64 or arm64")
            }
            Self::Guests => {
                let network = self.plan("", &[Amd64, Arm64], NETWORK);
                (on_each(GUEST).into_iter().chain([network]).collect::<Vec<_>>(), "any architecture")
            }
        };
        plans.retain(|plan| plan.guests.iter().all(|(_, arch)| selected.contains(arch)));
        if plans.is_empty() { Err(format!("--arch must include {needed}")) } else { Ok(plans) }
    }

    /// A plan with three amd64 guests that have DRBD.
    fn volume_plan(self, third: Role, steps: Vec<Step>) -> Plan {
        Plan {
            scenario: self,
            name: format!("{} amd64", self.name()),
            profile: profile::REPLICATION,
            guests: [Role::Server, Role::Agent, third].map(|role| (role, Arch::Amd64)).into(),
            steps,
        }
    }

    /// A plan with a server of the first architecture, an agent of the second, and a witness of the third.
    fn plan(self, variant: &str, architectures: &[Arch], steps: &[Step]) -> Plan {
        let names: Vec<_> = architectures.iter().map(|arch| arch.name()).collect();
        Plan {
            scenario: self,
            name: format!("{}{variant} {}", self.name(), names.join("+")),
            profile: DEBIAN,
            guests: [Role::Server, Role::Agent, Role::Witness].into_iter().zip(architectures.iter().copied()).collect(),
            steps: steps.to_vec(),
        }
    }
}

fn how_to_build_previous_release() -> String {
    format!(
        "--upgrade-from is not set. To build the previous release, run: \
         git worktree add ../rk-previous {PREVIOUS_RELEASE} && (cd ../rk-previous && cargo build --release -p rk). \
         Then pass --upgrade-from ../rk-previous/target/{}/release/rk",
        Arch::Amd64.triple()
    )
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;
    use crate::vm::host;

    fn names(scenario: Scenario, selected: &[Arch]) -> Result<Vec<String>, String> {
        Ok(scenario.plans(selected, false, 1)?.into_iter().map(|plan| plan.name).collect())
    }

    #[test]
    fn plans_only_the_selected_architectures() {
        assert_eq!(names(Scenario::Packages, &[Arch::Arm64]).unwrap(), ["packages/deb arm64"]);
        assert_eq!(names(Scenario::Mixed, &Arch::ALL).unwrap(), ["mixed amd64+arm64"]);
        assert_eq!(names(Scenario::Mixed, &[Arch::Amd64]).unwrap_err(), "--arch must include amd64 and arm64");
    }

    #[test]
    fn a_profile_runs_once_on_its_preferred_architecture() {
        let all = names(Scenario::Profiles, &Arch::ALL).unwrap();
        assert_eq!(all.len(), PROFILES.len());
        assert_eq!(all[..2], ["profiles/linux-5.10 amd64", "profiles/jetpack-5 arm64"]);
        assert_eq!(names(Scenario::Profiles, &[Arch::Amd64]).unwrap()[1], "profiles/jetpack-5 amd64");
    }

    #[test]
    fn a_skipped_upgrade_explains_how_to_build_the_previous_release() {
        assert!(names(Scenario::Upgrade, &Arch::ALL).unwrap_err().contains("cargo build"));
    }

    #[test]
    fn operations_report_a_skipped_upgrade() {
        let skips = |steps: Vec<Step>| steps.iter().any(|step| matches!(step.action, Action::Skip));
        assert!(skips(operations::steps(false)));
        assert!(!skips(operations::steps(true)));
    }

    #[test]
    fn every_step_has_its_guest_and_its_shell_function() {
        let scripts = host::list(&crate::cargo::workspace().join("xtask/guest")).unwrap();
        let scripts: String = scripts.iter().map(|path| std::fs::read_to_string(path).unwrap()).collect();
        for plan in Scenario::value_variants().iter().flat_map(|scenario| scenario.plans(&Arch::ALL, true, 1).unwrap())
        {
            for step in &plan.steps {
                assert!(plan.guests.iter().any(|(role, _)| *role == step.role), "{}: {}", plan.name, step.name);
                if let Action::Call(call)
                | Action::Measure(call)
                | Action::CallWithToken(call, _)
                | Action::CutPowerAfter(call) = step.action
                {
                    let function = call.split(' ').next().unwrap();
                    assert!(scripts.contains(&format!("\n{function}() {{")), "{function} is not defined");
                }
            }
        }
    }
}
