//! Ordinary operations on two servers and a witness. The witness's guest never stops, and runs the client of PostgreSQL.
//! The first server starts as the primary, and each handover swaps the roles.

use super::Role::{self, Agent, Server, Witness};
use super::{
    Action, CLEAN_SHUTDOWN, CLIENT, CONNECTED, CURRENT, NO_REPLICA, PRIMARY, RECORD_HOST, RESTART_RK, RESTORE_SNAPSHOT,
    SAVE_SNAPSHOT, START_RK, STOP_DATABASE, STOP_RK, SWITCH_OFF, SWITCH_ON, Shutdown, Step, TWO_SERVERS_AND_WITNESS,
    check, measure, require, uninstall,
};

const BEGIN: Step = require("note the time and the container", "begin_operation").on(Witness);
const ROWS: Step = Step::new("commits continue, and no row is lost", Action::Measure("check_database")).on(Witness);
const SAME_CONTAINER: Step = check("the container kept running", "check_same_database").on(Witness);

const DEPLOY: &[Step] =
    &[require("PostgreSQL runs on a replicated volume", "deploy_database"), PRIMARY, CLIENT.on(Witness)];

const UPGRADE: &[Step] = &[
    BEGIN,
    require("upgrade the witness", "upgrade_rk").on(Witness),
    require("upgrade the secondary", "upgrade_rk").on(Agent),
    ROWS,
    require("upgrade the primary", "upgrade_rk"),
    CONNECTED,
    CURRENT,
    ROWS,
    SAME_CONTAINER,
    check("the running replica is now written synchronously", "check_synchronous_image").on(Agent),
];
const NO_UPGRADE: &[Step] = &[Step::new("upgrade: --upgrade-from is not set", Action::Skip)];

const STOP_AND_RESTART: &[Step] =
    &[BEGIN, STOP_RK, ROWS, START_RK, RESTART_RK.on(Agent), RESTART_RK, CURRENT, ROWS, SAME_CONTAINER];

/// The baseline for the time of a handover.
const REPLACE_POD: &[Step] = &[
    BEGIN,
    require("replace the pod on its node", "replace_database_pod"),
    ROWS,
    measure("PostgreSQL was stopped cleanly", "measure_handover").on(Witness),
];

const REBOOT_SECONDARY: &[Step] = &[BEGIN, Step::new("reboot the secondary", Action::ShutDown(Shutdown::Reboot)), ROWS];

/// The snapshot names the second server as the primary, but the first one has newer rows.
const RESTORE_OLDER_SNAPSHOT: &[Step] = &[
    SAVE_SNAPSHOT,
    BEGIN,
    SWITCH_OFF.on(Agent),
    PRIMARY,
    ROWS,
    BEGIN,
    STOP_RK,
    STOP_RK.on(Witness),
    RESTORE_SNAPSHOT,
    START_RK,
    START_RK.on(Witness),
    require("the newest replica continues while the other node is off", "check_continues_on server db-0"),
    ROWS,
];

const BACKUP_AND_RESTORE: &[Step] = &[
    BEGIN,
    require("note the rows that the backup must have", "save_commits").on(Witness),
    require("rk backup create", "create_backup"),
    ROWS,
    require("change the database after the backup", "change_database").on(Witness),
    require("rk backup restore --volume", "restore_backup"),
    require("the later change is gone", "check_change_is_gone").on(Witness),
    ROWS,
    CURRENT,
];

const DELETE: &[Step] = &[
    STOP_DATABASE,
    require("stop the client", "stop_client").on(Witness),
    Step::new("both replicas are equal", Action::CompareReplicas(Agent)),
    require("delete the PVC", "delete_workload"),
    NO_REPLICA,
    NO_REPLICA.on(Agent),
    require("another volume is in use for the uninstall", "deploy_idle_pod"),
];

pub(super) fn steps(has_previous_release: bool) -> Vec<Step> {
    [
        install().as_slice(),
        DEPLOY,
        if has_previous_release { UPGRADE } else { NO_UPGRADE },
        STOP_AND_RESTART,
        REPLACE_POD,
        &hand_over("reboot the primary without logind", Shutdown::Reboot, Server, Agent),
        REBOOT_SECONDARY,
        &bring_back(Server),
        &[CLEAN_SHUTDOWN, SAME_CONTAINER],
        // Like the only server of a cluster, the old primary must keep the API available until the new pod is ready.
        &[STOP_RK.on(Witness)],
        &hand_over("power off a primary that the quorum needs, without logind", Shutdown::PowerOff, Agent, Server),
        &[START_RK.on(Witness)],
        &[require("start logind", "start_logind")],
        &hand_over("press the primary's power button", Shutdown::PowerButton, Server, Agent),
        RESTORE_OLDER_SNAPSHOT,
        &bring_back(Agent),
        BACKUP_AND_RESTORE,
        DELETE,
        &[Server, Agent, Witness].map(uninstall).concat(),
    ]
    .concat()
}

fn install() -> Vec<Step> {
    let mut steps = Vec::new();
    for step in TWO_SERVERS_AND_WITNESS {
        steps.push(*step);
        if matches!(step.action, Action::Boot) {
            steps.push(RECORD_HOST.on(step.role));
        }
    }
    steps
}

/// The old primary stays off until the new one commits.
fn hand_over(name: &'static str, shutdown: Shutdown, from: Role, to: Role) -> Vec<Step> {
    let mut steps = vec![
        PRIMARY.on(from),
        BEGIN,
        Step::new(name, Action::ShutDown(shutdown)).on(from),
        PRIMARY.on(to),
        ROWS,
        measure("PostgreSQL was stopped cleanly", "measure_handover").on(Witness),
    ];
    steps.extend(bring_back(from));
    steps.push(CLEAN_SHUTDOWN.on(from));
    steps
}

fn bring_back(role: Role) -> Vec<Step> {
    vec![SWITCH_ON.on(role), CONNECTED.on(role), CURRENT, require("both nodes accept pods", "check_schedulable"), ROWS]
}
