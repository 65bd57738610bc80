//! Replicas on two agents, one volume at a time. The server's guest never stops, and logs the rows that the writer
//! acknowledges. The first agent starts as the primary of each volume.

use super::Role::{Agent, SecondAgent};
use super::{
    Action, BOOT, CLEAN_SHUTDOWN, CONNECTED, CURRENT, IMPORT, NO_REPLICA, PRIMARY, RESTART_RK, RESTORE_SNAPSHOT,
    SAVE_SNAPSHOT, START_RK, STOP_RK, SWITCH_OFF, SWITCH_ON, Shutdown, Step, check, measure, require, uninstall,
};

const ROWS: Step = require("commits continue, and no row is lost", "check_rows");
const SCHEDULABLE: Step = require("all nodes accept pods", "check_schedulable");
const REDUNDANT: &[Step] = &[CONNECTED.on(Agent), CURRENT, SCHEDULABLE, ROWS];

const FORMAT: Step = require("format the disks, and record the state of the host", "format_disks");
const INSTALL: &[Step] = &[
    BOOT,
    require("install the server", "install_quickly server"),
    require("log acknowledged rows", "start_row_log"),
    BOOT.on(Agent),
    FORMAT.on(Agent),
    Step::new("join with another data directory", Action::CallWithToken("join_with_data_dir", "agent")).on(Agent),
    require("import the image", "import_with_data_dir").on(Agent),
    BOOT.on(SecondAgent),
    FORMAT.on(SecondAgent),
    Step::new("join", Action::CallWithToken("join_as_agent", "agent")).on(SecondAgent),
    IMPORT.on(SecondAgent),
    check("rk check", "check_drbd_support").on(SecondAgent),
];

const FAILING_DISK: &[Step] = &[
    require("the secondary's disk fails writes and flushes", "fail_disk").on(SecondAgent),
    require("its replica stops being Current", "check_not_current agent2"),
    ROWS,
    require("the disk works again", "repair_disk").on(SecondAgent),
];

const HUNG_DISK: &[Step] = &[
    require("the primary's disk hangs", "suspend_disk").on(Agent),
    PRIMARY.on(SecondAgent),
    require("the pod moves", "check_continues_on agent2 writer-0"),
    ROWS,
    require("the disk resumes, and the kernel survives", "resume_disk").on(Agent),
];

const DISCONNECT: Step = require("disconnect the secondary", "disconnect_network").on(SecondAgent);
const POWER_CUT_AFTER_RESYNC: &[Step] = &[
    DISCONNECT,
    require("write 16 MiB, and pause the writer", "write_alone 16").on(Agent),
    Step::new("cut the power right after the resync", Action::CutPowerAfter("finish_resync")).on(SecondAgent),
    CONNECTED.on(SecondAgent),
    require("resume the writer", "resume_writer").on(Agent),
];

const COMPARE: &[Step] = &[
    require("stop the writer", "stop_writer"),
    Step::new("both replicas are equal", Action::CompareReplicas(SecondAgent)).on(Agent),
];

const DELETE: &[Step] =
    &[require("delete the PVC", "delete_workload"), NO_REPLICA.on(Agent), NO_REPLICA.on(SecondAgent)];

const FILES: &[Step] = &[
    check("the replica is in the node's own directory", "check_directory /srv/rk").on(Agent),
    check("the replica is in the node's own directory", "check_directory /var/lib/rk").on(SecondAgent),
    check("the ext4 features are pinned", "check_ext4_features").on(Agent),
    check("data.img is written synchronously", "check_synchronous_image").on(Agent),
    check("data.img is written synchronously", "check_synchronous_image").on(SecondAgent),
    RESTART_RK.on(Agent),
];

const VERIFY: Step = require("rk volume verify succeeds", "verify_volume");
const KEEP_FIRST: Step = require("rk volume resolve --keep agent", "keep_replica agent");
const CHANGED_BLOCK: &[Step] = &[
    VERIFY,
    require("change a block of the secondary", "change_block").on(SecondAgent),
    require("rk volume verify and rk status report it", "check_difference"),
    KEEP_FIRST,
    require("the block is repaired", "check_block_repaired").on(SecondAgent),
];

/// The snapshot's primary is back before the server starts.
const OLDER_SNAPSHOT: &[Step] = &[
    SAVE_SNAPSHOT,
    STOP_RK.on(Agent),
    Step::new("reboot the primary while rk is stopped", Action::ShutDown(Shutdown::Reboot)).on(Agent),
    PRIMARY.on(SecondAgent),
    ROWS,
    STOP_RK,
    RESTORE_SNAPSHOT,
    SWITCH_ON.on(Agent),
    START_RK,
    require("the newest replica continues", "check_continues_on agent2 writer-0"),
    CLEAN_SHUTDOWN.on(Agent),
];

const MARK: Step = require("write a file that only this replica has", "write_marker");
const KEPT: Step = require("the replica is stopped and kept", "check_stopped_and_kept");

/// Here the second agent starts as the primary.
const DIVERGENCE: &[Step] = &[
    SAVE_SNAPSHOT,
    SWITCH_OFF.on(SecondAgent),
    PRIMARY.on(Agent),
    ROWS,
    MARK.on(Agent),
    SWITCH_OFF.on(Agent),
    STOP_RK,
    require("note the rows of the newer replica", "save_commits"),
    RESTORE_SNAPSHOT,
    START_RK,
    SWITCH_ON.on(SecondAgent),
    require("the older replica waits, and rk status says why", "check_waits_for agent"),
    require("rk volume resolve --keep agent2", "keep_replica agent2"),
    PRIMARY.on(SecondAgent),
    require("the older replica commits", "wait_for_commit"),
    MARK.on(SecondAgent),
    SWITCH_ON.on(Agent),
    require("the record and rk status report the conflict", "check_conflict"),
    KEPT.on(SecondAgent),
    KEPT.on(Agent),
    require("expect the rows of the newer replica", "restore_commits"),
    KEEP_FIRST,
    PRIMARY.on(Agent),
];

const UNREPLICATE: &[Step] =
    &[require("rk volume unreplicate", "unreplicate"), ROWS, NO_REPLICA.on(Agent), NO_REPLICA.on(SecondAgent)];

const SLOW_RESYNC: &[Step] = &[
    measure("the commit rate at 100 Mbit/s", "measure_slow_link").on(Agent),
    DISCONNECT,
    require("write 128 MiB, and pause the writer", "write_alone 128").on(Agent),
    require("connect the secondary", "connect_network").on(SecondAgent),
    measure("the commit rate during the resync", "measure_resync").on(Agent),
];

const REMOVE_MODULE: Step = require("remove the drbd module", "remove_module");
const REBOOT: Step = Step::new("reboot", Action::ShutDown(Shutdown::Reboot));
const WITHOUT_MODULE: &[Step] = &[
    REMOVE_MODULE.on(Agent),
    REMOVE_MODULE.on(SecondAgent),
    REBOOT.on(SecondAgent),
    ROWS,
    REBOOT.on(Agent),
    SWITCH_ON.on(Agent),
    SWITCH_ON.on(SecondAgent),
    CLEAN_SHUTDOWN.on(Agent),
    CLEAN_SHUTDOWN.on(SecondAgent),
    measure("rk check reports the missing module", "check_missing_module").on(SecondAgent),
    START_RK.on(Agent),
    START_RK.on(SecondAgent),
    SCHEDULABLE,
];

pub(super) fn steps() -> Vec<Step> {
    [
        INSTALL,
        // The device mapper's table does not survive a reboot, so this volume is the first.
        &deploy("a volume on a device mapper disk", "deploy_writer faulty 32Mi"),
        FAILING_DISK,
        REDUNDANT,
        HUNG_DISK,
        REDUNDANT,
        COMPARE,
        DELETE,
        &deploy("a volume in the default directory", "deploy_writer replicated 32Mi"),
        FILES,
        CHANGED_BLOCK,
        REDUNDANT,
        &[VERIFY],
        OLDER_SNAPSHOT,
        REDUNDANT,
        DIVERGENCE,
        REDUNDANT,
        &[VERIFY],
        UNREPLICATE,
        DELETE,
        &deploy("a volume on 4 KiB sectors", "deploy_writer large-sectors 32Mi"),
        POWER_CUT_AFTER_RESYNC,
        REDUNDANT,
        COMPARE,
        DELETE,
        &deploy("a volume on Btrfs", "deploy_writer btrfs 32Mi"),
        POWER_CUT_AFTER_RESYNC,
        REDUNDANT,
        COMPARE,
        DELETE,
        &deploy("a larger volume", "deploy_writer replicated 192Mi"),
        SLOW_RESYNC,
        REDUNDANT,
        WITHOUT_MODULE,
        UNREPLICATE,
        &[Agent, SecondAgent].map(|role| require("restore the drbd module", "restore_module").on(role)),
        &[Agent, SecondAgent].map(uninstall).concat(),
    ]
    .concat()
}

fn deploy(name: &'static str, function: &'static str) -> Vec<Step> {
    vec![require(name, function), PRIMARY.on(Agent), CONNECTED.on(Agent), CURRENT]
}
