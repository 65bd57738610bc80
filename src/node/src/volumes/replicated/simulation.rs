//! Runs the plans of two nodes against a model of DRBD and of the datastore, with seeded crashes, partitions, disk
//! failures, shutdowns, restores, and lost and delayed requests.
//! The model follows the kernel's state machine where fencing depends on it.

use std::collections::BTreeSet;

use objects::replicated_volumes::{Content, History, Recovery, Replica, Replication};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};

use super::plan::{Connection, Demand, Device, Disk, Files, Input, Link, PeerNode, Role, Step, next_step};

const NODES: [&str; 2] = ["a", "b"];
const BYTES: u64 = 1 << 30;

/// What survives a crash.
#[derive(Clone, Debug)]
struct Stored {
    files: Files,
    writes: BTreeSet<u32>,
    /// `Inconsistent`, `Outdated` or `Consistent`.
    state: Disk,
    /// It was written without its peer, so it has a new UUID.
    has_diverged: bool,
    is_crashed_primary: bool,
    has_lost_write: bool,
}

#[derive(Clone, Debug, Default)]
struct Process {
    /// The version and the record that it has last seen.
    seen: Option<(u64, Replication)>,
    has_stored: bool,
    created_files: Option<String>,
    /// A step that it has decided, and not performed yet.
    pending: Option<Step>,
    disconnected_rounds: u32,
    is_stopping: bool,
}

#[derive(Clone, Debug, Default)]
struct Machine {
    is_off: bool,
    is_offline: bool,
    is_disk_hung: bool,
    stored: Option<Stored>,
    device: Option<Device>,
    discards: bool,
    suspended_writes: Vec<u32>,
    process: Process,
    has_pod: bool,
}

struct World {
    random: StdRng,
    version: u64,
    record: Replication,
    /// Requests that have timed out, and may still be applied.
    delayed: Vec<(usize, u64, Replication)>,
    machines: [Machine; 2],
    is_partitioned: bool,
    next_write: u32,
    acknowledged: BTreeSet<u32>,
    takeovers: u32,
    restores: Restores,
    /// Every earlier record.
    snapshots: Vec<Replication>,
    recoveries: u32,
    conflicts: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Restores {
    Never,
    /// With `rk snapshot restore`, so the API server marks the record.
    Marked,
    /// From an image of the server's disk. The replicas can then diverge, and an administrator chooses one.
    Unmarked,
}

impl World {
    fn new(seed: u64, restores: Restores) -> Self {
        Self {
            random: StdRng::seed_from_u64(seed),
            version: 0,
            record: Replication::new("v".into(), String::new(), 17000, BYTES, NODES),
            delayed: Vec::new(),
            machines: Default::default(),
            is_partitioned: false,
            next_write: 0,
            acknowledged: BTreeSet::new(),
            takeovers: 0,
            restores,
            snapshots: Vec::new(),
            recoveries: 0,
            conflicts: 0,
        }
    }

    fn device(&mut self, node: usize) -> &mut Device {
        self.machines[node].device.as_mut().expect("the step needs a device")
    }

    fn stored(&mut self, node: usize) -> &mut Stored {
        self.machines[node].stored.as_mut().expect("the step needs files")
    }

    fn is_connected(&self) -> bool {
        self.machines[0].device.is_some_and(|device| device.connection == Connection::Connected)
    }

    fn set_disk(&mut self, node: usize, disk: Disk) {
        self.device(node).disk = disk;
        if disk != Disk::Diskless {
            self.stored(node).state = disk.min(Disk::Consistent);
        }
        if self.is_connected() {
            self.device(1 - node).peer_disk = disk;
        }
    }

    fn compare_and_swap(&mut self, node: usize, version: u64, new: &Replication) -> bool {
        if version != self.version {
            return false;
        }
        assert!(self.record.allows(NODES[node], new), "{:?} to {new:?}", self.record);
        assert_ne!(self.record, *new, "a write without a change would keep the version");
        self.takeovers += u32::from(self.record.is_primary(NODES[1 - node]) && new.is_primary(NODES[node]));
        self.recoveries += u32::from(self.record.recovery.is_some() && new.recovery.is_none());
        self.replace_record(new.clone());
        true
    }

    fn replace_record(&mut self, new: Replication) {
        self.version += 1;
        self.snapshots.push(std::mem::replace(&mut self.record, new));
    }

    fn restore(&mut self) {
        let Some(snapshot) = self.snapshots.choose(&mut self.random).cloned() else { return };
        match self.restores {
            Restores::Never => {}
            Restores::Marked => self.replace_record(snapshot.restored()),
            Restores::Unmarked => self.replace_record(snapshot),
        }
    }

    /// The administrator keeps either replica, and gives up the writes that it lacks.
    fn resolve_conflict(&mut self, node: usize) {
        let are_stopped = self.machines.iter().all(|machine| machine.device.is_none());
        let stored = self.machines[node].stored.as_ref().filter(|stored| stored.state == Disk::Consistent);
        let (Some(stored), Ok(chosen), true) = (stored, self.record.choose(NODES[node]), are_stopped) else { return };

        // Without a divergence, a disk must be missing, or must have failed before its peer had learned that it was current.
        let mut reports = self.record.replicas.iter().filter_map(|replica| replica.report.as_ref());
        let are_behind = reports.all(|report| report.history.content == Content::Behind);
        let is_missing = self.machines[1 - node].stored.is_none();
        assert!(
            are_behind || is_missing || self.restores == Restores::Unmarked,
            "needless conflict: {:?}",
            self.record
        );

        self.acknowledged.retain(|write| stored.writes.contains(write));
        self.conflicts += 1;
        self.replace_record(chosen);
    }

    /// Half a round of the worker: it decides, or it performs what it has decided.
    fn run_worker(&mut self, node: usize, loses_requests: bool) {
        if self.machines[node].is_off {
            return;
        }
        if let Some(step) = self.machines[node].process.pending.take() {
            return self.perform(node, step, loses_requests);
        }
        let Machine { is_offline, is_disk_hung, stored, device, process, has_pod, .. } = &mut self.machines[node];
        if !*is_offline {
            let has_new_primary = process.seen.as_ref().is_some_and(|(_, old)| old.primary != self.record.primary);
            process.disconnected_rounds *= u32::from(!has_new_primary);
            process.seen = Some((self.version, self.record.clone()));
        }
        let Some((_, record)) = &process.seen else { return };
        let is_disconnected = !*is_offline && device.is_some_and(|one| one.connection != Connection::Connected);
        process.disconnected_rounds = if is_disconnected { process.disconnected_rounds + 1 } else { 0 };
        let input = Input {
            node: NODES[node],
            record,
            files: stored.as_ref().map(|stored| &stored.files),
            device: *device,
            is_disk_hung: *is_disk_hung,
            link: Link::Valid,
            demand: match *has_pod {
                _ if process.is_stopping => Demand::Stopping,
                true => Demand::Used,
                false => Demand::Unused,
            },
            // Safety must not depend on the timer.
            is_peer_overdue: process.disconnected_rounds > 6 || (loses_requests && self.random.random_ratio(1, 30)),
            peer_node: PeerNode::Ready,
            has_stored: process.has_stored,
            created_files: process.created_files.as_deref(),
            has_formatted: true,
        };
        process.pending = Some(next_step(&input)).filter(|step| !*is_offline || step.works_offline(&input));
    }

    fn store(&mut self, node: usize, new: &Replication, loses_requests: bool) {
        let version = self.machines[node].process.seen.as_ref().expect("a record").0;
        let is_lost = self.machines[node].is_offline || (loses_requests && self.random.random_ratio(1, 4));
        if is_lost {
            self.delayed.push((node, version, new.clone()));
        }
        let is_stored = !is_lost && self.compare_and_swap(node, version, new);
        let process = &mut self.machines[node].process;
        process.has_stored = is_stored;
        if is_stored {
            process.seen = Some((self.version, new.clone()));
        }
    }

    fn perform(&mut self, node: usize, step: Step, loses_requests: bool) {
        match step {
            Step::Wait | Step::ReportLoss | Step::ReportHungDisk => {}
            Step::SaveHistory(history) => self.stored(node).files.history = Some(history),
            Step::Store(new) => self.store(node, &new, loses_requests),
            Step::CreateFiles => {
                let files = Files {
                    id: self.random.random::<u32>().to_string(),
                    bytes: BYTES,
                    history: Some(History::default()),
                };
                self.machines[node].process.created_files = Some(files.id.clone());
                let (writes, state) = (BTreeSet::new(), Disk::Inconsistent);
                self.machines[node].stored = Some(Stored {
                    files,
                    writes,
                    state,
                    has_diverged: false,
                    is_crashed_primary: false,
                    has_lost_write: false,
                });
            }
            Step::Attach { is_only_current } => self.attach(node, is_only_current),
            Step::Down => {
                self.disconnect(node);
                (self.machines[node].device, self.machines[node].process.has_stored) = (None, false);
            }
            Step::Connect { discards } => {
                (self.device(node).connection, self.machines[node].discards) = (Connection::Connecting, discards);
            }
            Step::Disconnect => self.disconnect(node),
            Step::Initialize if self.is_connected() => (0..2).for_each(|node| self.set_disk(node, Disk::UpToDate)),
            Step::Promote { is_alone } => self.promote(node, is_alone),
            Step::Resume => {
                assert_eq!(self.device(node).connection, Connection::StandAlone, "a handshake could run meanwhile");
                self.stored(node).has_diverged = true;
                self.resume(node);
            }
            Step::Demote if self.device(node).role == Role::Primary && !self.machines[node].has_pod => {
                self.device(node).role = Role::Secondary;
                if self.is_connected() {
                    self.device(1 - node).is_peer_primary = false;
                }
            }
            Step::Initialize | Step::Demote => {}
            Step::Abort => {
                self.disconnect(node);
                self.machines[node].suspended_writes.clear();
                self.set_disk(node, Disk::Diskless);
                (self.device(node).role, self.stored(node).is_crashed_primary) = (Role::Primary, true);
            }
            Step::GrowFiles | Step::DeleteFiles | Step::Resize | Step::Compare => unreachable!("{step:?}"),
        }
    }

    fn attach(&mut self, node: usize, is_only_current: bool) {
        let state = self.stored(node).state;
        self.machines[node].process.created_files = None;
        self.machines[node].device = Some(Device {
            role: Role::Secondary,
            disk: if is_only_current && state == Disk::Consistent { Disk::UpToDate } else { state },
            connection: Connection::StandAlone,
            peer_disk: Disk::Unknown,
            is_peer_primary: false,
            has_failed_flush: false,
            is_comparing: false,
            out_of_sync_bytes: 0,
            bytes: BYTES,
        });
    }

    fn promote(&mut self, node: usize, is_forced: bool) {
        let device = *self.device(node);
        if device.disk == Disk::Diskless || device.is_peer_primary || !(is_forced || self.is_connected()) {
            return;
        }
        if is_forced {
            assert!(device.disk >= Disk::Consistent && device.connection == Connection::StandAlone, "{device:?}");
            self.set_disk(node, Disk::UpToDate);
            (self.device(node).peer_disk, self.stored(node).has_diverged) = (Disk::Outdated, true);
        } else {
            self.device(1 - node).is_peer_primary = true;
        }
        self.device(node).role = Role::Primary;
    }

    fn resume(&mut self, node: usize) {
        self.device(node).role = Role::Primary;
        let writes = std::mem::take(&mut self.machines[node].suspended_writes);
        writes.into_iter().for_each(|write| self.complete(node, write));
    }

    fn disconnect(&mut self, node: usize) {
        self.lose_connection();
        self.device(node).connection = Connection::StandAlone;
    }

    fn lose_connection(&mut self) {
        if !self.is_connected() {
            return;
        }
        for device in self.machines.iter_mut().filter_map(|machine| machine.device.as_mut()) {
            (device.connection, device.is_peer_primary) = (Connection::Connecting, false);
            if device.peer_disk != Disk::Inconsistent {
                device.peer_disk = Disk::Unknown;
                if device.role == Role::Primary && device.disk != Disk::Diskless {
                    device.role = Role::Suspended;
                }
            }
        }
    }

    /// The source of the resync, if one is needed. An error ends the connection.
    fn sync_source(&self, devices: [Device; 2]) -> Result<Option<usize>, ()> {
        let stored = self.machines.each_ref().map(|machine| machine.stored.as_ref().expect("files"));
        let only = |flags: [bool; 2]| (flags[0] != flags[1]).then_some(usize::from(flags[1]));
        let is_primary = devices.map(|device| device.role != Role::Secondary);
        let source = match only(devices.map(|device| device.disk > Disk::Inconsistent)) {
            Some(source) => Some(source),
            None if stored.iter().all(|stored| stored.has_diverged) => {
                Some(only(self.machines.each_ref().map(|machine| !machine.discards)).ok_or(())?)
            }
            None if stored.iter().any(|stored| stored.has_diverged) => only(stored.map(|one| one.has_diverged)),
            None if stored.iter().any(|stored| stored.is_crashed_primary) => {
                only(is_primary).or(only(stored.map(|one| one.is_crashed_primary))).or(Some(0))
            }
            None => None,
        };
        let is_valid = |source: usize| !is_primary[1 - source] && devices[source].disk > Disk::Inconsistent;
        if is_primary == [true; 2] || !source.is_none_or(is_valid) { Err(()) } else { Ok(source) }
    }

    /// The kernels connect, or finish a resync.
    fn run_kernels(&mut self) {
        let [Some(first), Some(second)] = self.machines.each_ref().map(|machine| machine.device) else { return };
        let devices = [first, second];
        if self.is_connected() {
            let pair = |source: &usize| (devices[*source].disk, devices[1 - source].disk);
            if let Some(source) = (0..2).find(|source| pair(source) == (Disk::UpToDate, Disk::Inconsistent)) {
                self.stored(1 - source).writes = self.stored(source).writes.clone();
                self.stored(1 - source).has_lost_write = false;
                for node in 0..2 {
                    (self.stored(node).has_diverged, self.stored(node).is_crashed_primary) = (false, false);
                    self.set_disk(node, Disk::UpToDate);
                }
            }
        } else if !self.is_partitioned
            && devices.iter().all(|one| one.connection == Connection::Connecting && one.disk != Disk::Diskless)
        {
            self.handshake(devices);
        }
    }

    fn handshake(&mut self, devices: [Device; 2]) {
        let Ok(source) = self.sync_source(devices) else { return (0..2).for_each(|node| self.disconnect(node)) };
        let suspended = (0..2).find(|node| devices[*node].role == Role::Suspended);
        if let Some(node) = suspended.filter(|node| source.is_none() && devices[1 - node].disk == Disk::Consistent) {
            // "Can not thaw IO with an only Consistent peer": the waiting writes succeed without being sent.
            self.stored(node).has_diverged = true;
            self.resume(node);
            self.device(node).role = Role::Suspended;
            return;
        }
        for node in 0..2 {
            self.device(node).connection = Connection::Connected;
            self.device(node).is_peer_primary = devices[1 - node].role != Role::Secondary;
            self.machines[node].discards = false;
        }
        for (node, device) in devices.iter().enumerate() {
            let is_behind = source == Some(1 - node) || device.disk == Disk::Inconsistent;
            self.set_disk(node, if is_behind { Disk::Inconsistent } else { Disk::UpToDate });
        }
        suspended.into_iter().for_each(|node| self.resume(node));
    }

    fn write(&mut self, node: usize) {
        let machine = &self.machines[node];
        let Some(device) = machine.device.filter(|one| machine.has_pod && one.role != Role::Secondary) else { return };
        self.next_write += 1;
        let write = self.next_write;
        match device.role {
            _ if device.disk == Disk::Diskless => {}
            Role::Suspended => {
                self.stored(node).writes.insert(write);
                self.machines[node].suspended_writes.push(write);
            }
            _ => self.complete(node, write),
        }
    }

    fn complete(&mut self, node: usize, write: u32) {
        if self.device(node).disk == Disk::Diskless {
            return;
        }
        let stored = self.machines[node].stored.as_ref().expect("files");
        let may_diverge = self.restores == Restores::Unmarked;
        let is_complete = stored.writes.is_superset(&self.acknowledged);
        assert!(is_complete || may_diverge, "the primary lacks a write: {:?}", self.record);
        self.stored(node).writes.insert(write);
        if self.is_connected() {
            self.stored(1 - node).writes.insert(write);
        } else {
            let is_allowed = self.record.is_primary(NODES[node]) || self.record.is_undecided();
            assert!(is_allowed || may_diverge, "split brain: {:?}", self.record);
            self.stored(node).has_diverged = true;
        }
        self.acknowledged.insert(write);
    }

    fn crash(&mut self, node: usize) {
        self.lose_connection();
        let Machine { mut stored, device, has_pod, .. } = std::mem::take(&mut self.machines[node]);
        if let Some(stored) = &mut stored {
            stored.is_crashed_primary |= device.is_some_and(|device| device.role != Role::Secondary);
        }
        self.machines[node] = Machine { is_off: true, stored, has_pod, ..Machine::default() };
    }

    /// The controller deletes a pod that cannot use the volume, and the scheduler places a new one.
    fn schedule(&mut self, evicts: bool) {
        for (machine, replica) in self.machines.iter_mut().zip(&self.record.replicas) {
            let has_failed = machine.device.is_some_and(|device| device.disk == Disk::Diskless);
            let may_stay = self.record.is_usable_on(&replica.node) || self.record.recovery == Some(Recovery::Waiting);
            machine.has_pod &= !evicts && !has_failed && may_stay && !machine.process.is_stopping;
        }
        let node = self.random.random_range(0..2);
        if self.machines.iter().all(|machine| !machine.has_pod) && self.record.is_usable_on(NODES[node]) {
            self.machines[node].has_pod = true;
        }
    }

    fn inject_fault(&mut self, node: usize) {
        let is_redundant = self.record.replicas.iter().all(Replica::is_current)
            && self.record.recovery.is_none()
            && self.restores != Restores::Unmarked
            && self.delayed.is_empty()
            && self.machines.iter().all(|machine| machine.process.pending.is_none())
            && self
                .machines
                .iter()
                .all(|machine| machine.device.is_some_and(|one| one.disk == Disk::UpToDate && !one.has_failed_flush));
        match self.random.random_range(0..14) {
            0 => self.crash(node),
            9 => {
                // A secondary of the earlier release flushes a moment after its primary.
                if self.restores == Restores::Never
                    && is_redundant
                    && self.is_connected()
                    && self.device(1 - node).is_peer_primary
                {
                    self.stored(1 - node).has_lost_write |= self.stored(1 - node).writes.pop_last().is_some();
                }
                (0..2).for_each(|node| self.crash(node));
            }
            1 => self.machines[node].process = Process::default(),
            2 => self.machines[node].is_offline = true,
            3 => (0..2).for_each(|node| self.machines[node].is_offline = true),
            4 | 5 => {
                self.is_partitioned = true;
                self.lose_connection();
            }
            6 => self.schedule(true),
            // The disk fails, and the connection ends before the next write. rk needs a moment for that, and the manual
            // says so.
            7 if is_redundant => {
                self.set_disk(node, Disk::Diskless);
                self.disconnect(node);
            }
            8 if is_redundant => {
                self.crash(node);
                self.machines[node].stored = None;
            }
            10 => self.restore(),
            11 => self.machines[node].process.is_stopping = true,
            12 => self.machines[node].is_disk_hung = true,
            13 if is_redundant && self.device(node).is_peer_primary => self.device(node).has_failed_flush = true,
            _ => {}
        }
    }

    fn tick(&mut self, has_faults: bool) {
        let node = self.random.random_range(0..2);
        match self.random.random_range(0..100) {
            0..3 if has_faults => self.inject_fault(node),
            0..7 => match self.random.random_range(0..3) {
                0 if self.machines[node].process.is_stopping => self.crash(node),
                0 => {
                    self.machines[node].is_off = false;
                    self.machines[node].is_disk_hung = false;
                }
                1 => self.machines[node].is_offline = false,
                _ => self.is_partitioned = false,
            },
            7..9 if !self.delayed.is_empty() => {
                let (node, version, new) = self.delayed.swap_remove(self.random.random_range(0..self.delayed.len()));
                self.compare_and_swap(node, version, &new);
            }
            7..13 => self.schedule(false),
            13..25 => self.run_kernels(),
            25..40 => self.write(node),
            _ => self.run_worker(node, has_faults),
        }
        if self.record.recovery == Some(Recovery::Conflict) {
            self.resolve_conflict(node);
        }
        self.check_writes();
    }

    fn check_writes(&self) {
        if self.restores == Restores::Unmarked || self.record.is_undecided() {
            let disks = || self.machines.iter().filter_map(|machine| machine.stored.as_ref());
            let is_kept = |write| disks().any(|stored| stored.writes.contains(write));
            return assert!(self.acknowledged.iter().all(is_kept), "both replicas lack a write: {:?}", self.record);
        }

        for (machine, replica) in self.machines.iter().zip(&self.record.replicas) {
            let known = machine.stored.as_ref().filter(|stored| replica.files.as_ref() == Some(&stored.files.id));
            let usable = known
                .filter(|stored| replica.is_current() && stored.state == Disk::Consistent && !stored.has_lost_write);
            let is_complete = usable.is_none_or(|stored| stored.writes.is_superset(&self.acknowledged));
            assert!(is_complete, "the current replica on {} lacks a write: {:?}", replica.node, self.record);
        }
    }
}

/// Injects faults, and then checks that the volume becomes healthy.
fn run_seed(seed: u64, restores: Restores) -> World {
    let mut world = World::new(seed, restores);
    (0..2000).for_each(|_| world.tick(true));

    let last_write = world.next_write;
    let has_recovered = (0..20_000).any(|_| {
        world.tick(false);
        world.is_connected()
            && world.record.recovery.is_none()
            && world.record.replicas.iter().all(Replica::is_current)
            && world.acknowledged.last().is_some_and(|write| *write > last_write)
    });
    assert!(has_recovered, "{:?}\n{:?}", world.record, world.machines);
    world
}

#[derive(Debug, Default)]
struct Totals {
    writes: usize,
    takeovers: u32,
    recoveries: u32,
    conflicts: u32,
}

fn run_seeds(restores: Restores) -> Totals {
    let seeds = if std::env::var_os("RK_LONG_FORM").is_some() { 20_000 } else { 500 };
    let mut totals = Totals::default();
    for seed in 0..seeds {
        let world = std::panic::catch_unwind(|| run_seed(seed, restores)).unwrap_or_else(|_| panic!("seed {seed}"));
        totals.writes += world.acknowledged.len();
        totals.takeovers += world.takeovers;
        totals.recoveries += world.recoveries;
        totals.conflicts += world.conflicts;
    }
    totals
}

#[test]
fn no_acknowledged_write_is_lost_and_the_volume_recovers() {
    let totals = run_seeds(Restores::Never);
    assert!(totals.writes > 5000 && totals.takeovers > 100, "the faults leave too little activity: {totals:?}");
    assert_eq!([totals.recoveries, totals.conflicts], [0, 0], "a node has mistaken the record for a restored one");
}

#[test]
fn a_restored_snapshot_loses_no_write() {
    let totals = run_seeds(Restores::Marked);
    assert!(totals.writes > 2000 && totals.recoveries > 500, "the faults leave too little activity: {totals:?}");
    assert!(totals.conflicts * 50 < totals.recoveries, "{totals:?}");
}

#[test]
fn only_an_administrator_discards_the_writes_of_diverged_replicas() {
    let totals = run_seeds(Restores::Unmarked);
    assert!(totals.conflicts >= 5, "the replicas hardly diverge: {totals:?}");
}
