//! The ordinary events of the model, and what must keep working during each.

use super::apps::{Change, NODES};
use super::testbed::Testbed;
use crate::compat::Random;
use crate::offline_start::wait_for_cache;
use nix::sys::signal::Signal;
use nix::sys::statvfs::statvfs;
use rk_tests::cluster::Machine;
use rk_tests::process::{check, output};
use rk_tests::{data_plane, is_long_form};
use std::fs;
use std::process::Command;

/// The nftables service of a host that forwards nothing by default, as with Docker or ufw.
const RELOAD_FIREWALL: &str =
    "nft 'flush ruleset; table inet filter { chain forward { type filter hook forward priority 0; policy drop; }; }'";

/// Commands that an administrator or a network manager runs. Tables for policies exist only while a policy needs them.
const NETWORK_DAMAGE: &[&str] = &[
    "nft flush table ip rk; nft flush table ip rk-policies; true",
    "nft flush map ip rk services; nft flush map ip rk-policies ingress-pods; true",
    "nft flush chain ip rk frontends",
    "ip link delete rk0",
    "ip link delete rk-vxlan",
    "ip link set rk0 down",
    "ip route flush proto 82",
];

/// Files in the data directory that rk can recreate when it starts.
const DELETED_BEFORE_RESTART: &[&str] = &[
    "agent/net/leases.json",
    "agent/kept",
    "agent/imported-archives.json",
    "kubelet/pods/*/volumes/kubernetes.io~configmap/config/*",
];

/// Files that rk can recreate after a reboot, when no container uses them.
const DELETED_BEFORE_REBOOT: &[&str] =
    &["agent/containers", "agent/containers/snapshots", "agent/containers/images", "agent/net", "kubelet", "log"];

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    /// rk stops or is killed, and starts again.
    Stop,
    /// A power failure, with a nearly full disk and an unreachable registry.
    Reboot,
    /// The same on the agent, while the server is stopped.
    OfflineReboot,
    FullDisk,
    FirewallReload,
    UnreachableRegistry,
    NetworkDamage(&'static str),
    DeletedLogs,
    FilesDeletedBeforeRestart(&'static str),
    FilesDeletedBeforeReboot(&'static str),
    DnsCrash,
}

impl Event {
    /// Each kind of event once. In the long form, a kind with several variants occurs with each of them.
    pub(super) fn choose(random: &mut Random) -> Vec<Self> {
        let mut variants =
            |all: &'static [&'static str]| if is_long_form() { all.to_vec() } else { vec![*random.pick(all)] };

        let mut events = vec![
            Self::Stop,
            Self::Reboot,
            Self::OfflineReboot,
            Self::FullDisk,
            Self::FirewallReload,
            Self::UnreachableRegistry,
            Self::DeletedLogs,
            Self::DnsCrash,
        ];
        events.extend(variants(NETWORK_DAMAGE).into_iter().map(Self::NetworkDamage));
        events.extend(variants(DELETED_BEFORE_RESTART).into_iter().map(Self::FilesDeletedBeforeRestart));
        events.extend(variants(DELETED_BEFORE_REBOOT).into_iter().map(Self::FilesDeletedBeforeReboot));
        events
    }

    /// Runs the event from its start to its end. The change is made during the event, or just before it.
    pub(super) fn happen(self, testbed: &mut Testbed, change: Change, random: &mut Random) {
        let node = *random.pick(&NODES);

        match self {
            Self::Stop => stop(testbed, change, node, *random.pick(&[Signal::SIGTERM, Signal::SIGKILL])),
            Self::Reboot => reboot(testbed, change, node),
            Self::OfflineReboot => reboot_offline(testbed, change),
            Self::FullDisk => fill_disk_completely(testbed, change),
            Self::UnreachableRegistry => lose_registry(testbed, change),
            Self::FirewallReload => run_after(testbed, change, node, RELOAD_FIREWALL),
            Self::NetworkDamage(script) => run_after(testbed, change, node, script),
            // The command fails if a container writes a new log at the same moment.
            Self::DeletedLogs => run_after(testbed, change, node, "rm -rf log/pods log/containers; true"),
            Self::FilesDeletedBeforeRestart(files) => {
                testbed.apply(change);
                testbed.machine(node).stop(Signal::SIGTERM);
                delete_and_start(testbed, node, files);
            }
            Self::FilesDeletedBeforeReboot(files) => {
                testbed.apply(change);
                power_off(testbed, node);
                delete_and_start(testbed, node, files);
            }
            Self::DnsCrash => {
                testbed.apply(change);
                data_plane::kill_processes(&testbed.machine(node).host, data_plane::DNS);
            }
        }
    }
}

fn stop(testbed: &mut Testbed, change: Change, node: &str, signal: Signal) {
    println!("{signal} to the {node}");
    if node == "server" {
        testbed.apply(change);
        testbed.machine(node).stop(signal);
    } else {
        testbed.machine(node).stop(signal);
        testbed.apply(change);
    }

    assert_other_apps_work(testbed, change);
    start(testbed, node);
}

fn reboot(testbed: &mut Testbed, change: Change, node: &str) {
    println!("the {node} reboots");
    testbed.set_registry_reachable(false);
    testbed.apply(change);

    power_off(testbed, node);
    fill_disk_to_90_percent(testbed.machine(node));
    start(testbed, node);
    assert_other_apps_work(testbed, change);

    free_disk(testbed.machine(node));
    testbed.set_registry_reachable(true);
}

fn reboot_offline(testbed: &mut Testbed, change: Change) {
    wait_for_cache(&testbed.cluster, &testbed.cluster.agents[0], &testbed.apps.all[0].name());
    testbed.set_registry_reachable(false);
    testbed.apply(change);
    testbed.machine("server").stop(Signal::SIGTERM);

    power_off(testbed, "agent");
    fill_disk_to_90_percent(testbed.machine("agent"));
    testbed.machine("agent").start();
    assert_other_apps_work(testbed, change);

    free_disk(testbed.machine("agent"));
    testbed.set_registry_reachable(true);
    start(testbed, "server");
}

/// A full disk on the only server would refuse the change. `disk_failures` tests that.
fn fill_disk_completely(testbed: &mut Testbed, change: Change) {
    // fallocate keeps what it has allocated when it fails.
    let mut fill = shell(testbed.machine("agent"), "fallocate -l 2G ballast; cat /dev/zero >ballast-rest");
    let filled = output(&mut fill, None).expect("run the shell");
    assert!(String::from_utf8_lossy(&filled.stderr).contains("No space left on device"), "{filled:?}");

    testbed.apply(change);
    assert_other_apps_work(testbed, change);
    free_disk(testbed.machine("agent"));
}

fn lose_registry(testbed: &mut Testbed, change: Change) {
    testbed.set_registry_reachable(false);
    testbed.apply(change);
    assert_other_apps_work(testbed, change);
    testbed.set_registry_reachable(true);
}

fn run_after(testbed: &mut Testbed, change: Change, node: &str, script: &str) {
    testbed.apply(change);
    run(testbed.machine(node), script);
}

fn delete_and_start(testbed: &mut Testbed, node: &str, files: &str) {
    run(testbed.machine(node), &format!("rm -rf {files}"));
    start(testbed, node);
}

fn assert_other_apps_work(testbed: &Testbed, change: Change) {
    testbed.assert_traffic_works(&testbed.apps.unchanged_by(change));
}

fn start(testbed: &mut Testbed, node: &str) {
    testbed.machine(node).start();
    if node == "server" {
        testbed.cluster.api_answers();
    }
}

/// The machine loses its processes, its unwritten data, and its interfaces and rules.
fn power_off(testbed: &mut Testbed, node: &str) {
    testbed.machine(node).cut_power();

    let host = testbed.machine(node).host.clone();
    testbed.cluster.network().reset_host(&host);
}

/// Image garbage collection starts at 85%.
fn fill_disk_to_90_percent(machine: &Machine) {
    let disk = statvfs(&machine.data_dir()).expect("read the disk's usage");
    let blocks = disk.blocks_available() - disk.blocks() / 10;
    run(machine, &format!("fallocate -l {} ballast", blocks * disk.fragment_size()));
}

fn free_disk(machine: &Machine) {
    for name in ["ballast", "ballast-rest"] {
        let file = machine.data_dir().join(name);
        if file.exists() {
            fs::remove_file(file).expect("free the disk");
        }
    }
}

/// A shell on the machine's host, in its data directory.
fn shell(machine: &Machine, script: &str) -> Command {
    println!("on the {}: {script}", machine.name);

    let mut command = machine.host.command("sh");
    command.args(["-c", script]).current_dir(machine.data_dir());
    command
}

fn run(machine: &Machine, script: &str) {
    check(&mut shell(machine, script), None).expect("the command succeeds");
}
