//! Decides a node's next step for one replica, from the record and the state of the DRBD device. Pure.
//!
//! The kernel suspends a primary that loses its peer. These rules keep the record's invariant:
//!
//! - A primary writes alone only after this process has stored that the peer is outdated, and only after it has
//!   disconnected, so that no handshake runs at the same time.
//! - A secondary disconnects before it takes over, and does not connect until the old primary has stopped.
//! - After a boot, a replica does not connect to a primary that still counts on it. DRBD would acknowledge the suspended
//!   writes without sending them.
//! - After a boot, only the last primary continues without comparing its disk with the peer's.
//! - A disk failure on either side ends the connection, because DRBD would continue with one disk without suspending.
//! - No step relies on a record that may be older than the disks (`history`).

mod history;

use objects::replicated_volumes::ReplicaState::{Current, Fenced, Outdated, Removed, Syncing};
use objects::replicated_volumes::{History, Replica, Replication};

/// DRBD's disk states, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Disk {
    Diskless,
    /// Unknown, or in a transition.
    Unknown,
    Inconsistent,
    Outdated,
    /// It was up to date when it was last used, and has not connected since.
    Consistent,
    UpToDate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Connection {
    StandAlone,
    Connecting,
    Connected,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Secondary,
    Primary,
    /// A primary whose writes wait.
    Suspended,
}

/// The kernel's state of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Device {
    pub(super) role: Role,
    pub(super) disk: Disk,
    pub(super) connection: Connection,
    pub(super) peer_disk: Disk,
    pub(super) is_peer_primary: bool,
    /// DRBD then stops flushing, but still calls the disk up to date.
    pub(super) has_failed_flush: bool,
    pub(super) is_comparing: bool,
    pub(super) out_of_sync_bytes: u64,
    pub(super) bytes: u64,
}

impl Device {
    #[cfg(test)]
    pub(super) const HEALTHY_PRIMARY: Self = Self {
        role: Role::Primary,
        disk: Disk::UpToDate,
        connection: Connection::Connected,
        peer_disk: Disk::UpToDate,
        is_peer_primary: false,
        has_failed_flush: false,
        is_comparing: false,
        out_of_sync_bytes: 0,
        bytes: 1 << 30,
    };

    pub(super) fn is_connected_with_one_disk(&self) -> bool {
        self.connection == Connection::Connected && (self.disk == Disk::Diskless || self.peer_disk == Disk::Diskless)
    }

    pub(super) fn is_resync_target(&self) -> bool {
        self.connection == Connection::Connected && (self.disk, self.peer_disk) == (Disk::Inconsistent, Disk::UpToDate)
    }

    pub(super) fn is_in_sync(&self) -> bool {
        self.connection == Connection::Connected && (self.disk, self.peer_disk) == (Disk::UpToDate, Disk::UpToDate)
    }
}

/// The files of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Files {
    pub(super) id: String,
    pub(super) bytes: u64,
    pub(super) history: Option<History>,
}

/// Whether the connection has the addresses and the secret that the peer's Node calls for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Link {
    /// The peer has no address.
    Unknown,
    Valid,
    Stale,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Demand {
    Unused,
    /// A pod or a volume transfer on this node needs the volume.
    Used,
    /// The host is shutting down.
    Stopping,
    /// The PersistentVolume is being deleted.
    Deleted {
        keeps_files: bool,
    },
}

/// The state of the peer's Node, which may be up to a minute out of date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerNode {
    Ready,
    NotReady,
    Unreachable,
    Deleted,
}

/// The record must be read before the device.
#[derive(Clone, Copy, Debug)]
pub(super) struct Input<'a> {
    pub(super) node: &'a str,
    pub(super) record: &'a Replication,
    pub(super) files: Option<&'a Files>,
    pub(super) device: Option<Device>,
    pub(super) is_disk_hung: bool,
    pub(super) link: Link,
    pub(super) demand: Demand,
    /// The peer has been disconnected for long enough to have reacted.
    pub(super) is_peer_overdue: bool,
    pub(super) peer_node: PeerNode,
    /// This process's last attempt to store a record has succeeded, so no earlier request can be applied any more. It is
    /// false again after [`Step::Down`].
    pub(super) has_stored: bool,
    /// The ID of the files that this process has created.
    pub(super) created_files: Option<&'a str>,
    /// This process has created the file system.
    pub(super) has_formatted: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    /// The files are not those that the record names, and cannot be replaced yet.
    ReportLoss,
    ReportHungDisk,
    Store(Box<Replication>),
    SaveHistory(History),
    CreateFiles,
    GrowFiles,
    DeleteFiles,
    /// `is_only_current` makes a consistent disk up to date. A forced promotion would lose the ancestry of its data.
    Attach {
        is_only_current: bool,
    },
    Down,
    /// `discards` resolves a split brain in favor of the peer.
    Connect {
        discards: bool,
    },
    Disconnect,
    /// Declares two blank disks equal, which saves the first synchronization.
    Initialize,
    Promote {
        is_alone: bool,
    },
    Resume,
    Demote,
    /// Kills the pods of a primary that the record does not name, and makes their suspended writes fail.
    Abort,
    Resize,
    Compare,
}

impl Step {
    /// Whether the step is safe if the record is only the last one that this process has seen.
    pub(super) fn works_offline(&self, input: &Input<'_>) -> bool {
        let is_peer_outdated = input.record.pair(input.node).is_some_and(|[_, peer]| !peer.is_current());
        let is_alone = input.has_stored && input.record.is_primary(input.node) && is_peer_outdated;
        match self {
            Step::Wait => true,
            Step::Disconnect => is_alone || input.device.is_some_and(|device| device.is_connected_with_one_disk()),
            Step::Resume | Step::Connect { .. } | Step::SaveHistory(_) => is_alone,
            Step::Demote | Step::Down => input.demand == Demand::Stopping,
            _ => false,
        }
    }
}

pub(super) fn next_step(input: &Input<'_>) -> Step {
    let Some(plan) = Plan::new(input) else { return Step::Wait };
    let stages = [
        Plan::shut_down,
        Plan::recover,
        Plan::hung_disk,
        Plan::stop,
        Plan::announce_shutdown,
        Plan::rebuild,
        Plan::save_history,
        Plan::start,
        Plan::operate,
    ];
    stages.into_iter().find_map(|stage| stage(&plan)).unwrap_or(Step::Wait)
}

/// The next step of a shutdown, if it needs no server.
pub(super) fn shutdown_step(input: &Input<'_>) -> Option<Step> {
    Plan::new(input)?.shut_down()
}

/// Whether this node may mount the device, and format it if the record says that it is blank.
pub(super) fn is_ready(input: &Input<'_>) -> bool {
    let is_serving = input.device.is_some_and(|device| device.role != Role::Secondary && device.disk != Disk::Diskless);
    is_serving && Plan::new(input).is_some_and(|plan| plan.is_primary() && plan.is_record_reliable())
}

struct Plan<'a> {
    input: &'a Input<'a>,
    record: &'a Replication,
    own: &'a Replica,
    peer: &'a Replica,
}

impl<'a> Plan<'a> {
    fn new(input: &'a Input<'a>) -> Option<Self> {
        let [own, peer] = input.record.pair(input.node)?;
        Some(Self { input, record: input.record, own, peer })
    }

    /// The files, if they are those that the record describes.
    fn known_files(&self) -> Option<&Files> {
        self.input.files.filter(|files| self.own.files.as_ref() == Some(&files.id))
    }

    fn is_primary(&self) -> bool {
        self.record.is_primary(self.input.node)
    }

    /// `change` gets the record without its replicas, this node's replica and the peer's.
    fn store(&self, change: impl FnOnce(&mut Replication, &mut Replica, &mut Replica)) -> Step {
        let (mut new, mut own, mut peer) = (self.record.clone(), self.own.clone(), self.peer.clone());
        change(&mut new, &mut own, &mut peer);
        new.replicas = if self.record.replicas[0].node == own.node { [own, peer] } else { [peer, own] };
        Step::Store(Box::new(new))
    }

    /// Stores a state of this node's replica that is not current.
    fn give_up(&self, state: objects::replicated_volumes::ReplicaState) -> Step {
        self.store(|record, own, _| {
            own.state = state;
            record.primary.take_if(|primary| *primary == own.node);
        })
    }

    /// Whether the replica can be given up without a loss.
    fn is_dispensable(&self) -> bool {
        self.peer.is_current() || self.record.epoch == 0
    }

    /// Stops the device before the host shuts down. A suspended device must first be resumed or aborted.
    fn shut_down(&self) -> Option<Step> {
        let device = self.input.device.filter(|_| self.input.demand == Demand::Stopping)?;
        match device.role {
            // The record must say first that the replica is not current.
            _ if device.disk == Disk::Diskless || (device.has_failed_flush && self.rebuild().is_some()) => None,
            Role::Primary => Some(Step::Demote),
            Role::Secondary => Some(Step::Down),
            Role::Suspended => None,
        }
    }

    /// Releases the volume once the device has stopped, and withdraws that before the device starts again.
    fn announce_shutdown(&self) -> Option<Step> {
        let has_stopped = self.input.demand == Demand::Stopping && self.input.device.is_none();
        if self.own.stopped == has_stopped {
            return has_stopped.then_some(Step::Wait);
        }

        Some(self.store(|record, own, _| {
            own.stopped = has_stopped;
            record.primary.take_if(|primary| has_stopped && *primary == own.node);
        }))
    }

    /// Gives the volume to the peer. Commands that change the device would block, so the peer ends the connection.
    fn hung_disk(&self) -> Option<Step> {
        let device = self.input.device.filter(|_| self.input.is_disk_hung)?;
        Some(match device.role {
            Role::Secondary => Step::ReportHungDisk,
            _ if !self.is_primary() => Step::Abort,
            _ if self.peer.is_current() && device.is_in_sync() => self.give_up(Fenced),
            _ => Step::ReportHungDisk,
        })
    }

    /// Takes down a secondary that must receive all data again: its flush has failed, or an administrator has chosen the
    /// other replica.
    fn rebuild(&self) -> Option<Step> {
        let device = self.input.device.filter(|device| device.role == Role::Secondary)?;
        if self.own.files.is_none() {
            return Some(Step::Down);
        }
        if !device.has_failed_flush || !self.peer.is_current() || self.is_primary() {
            return None;
        }

        Some(self.store(|_, own, _| {
            own.state = Outdated;
            own.files = None;
        }))
    }

    /// Stops a device that is fenced, failed, moved or deleted.
    fn stop(&self) -> Option<Step> {
        let Input { device, files, demand, .. } = *self.input;
        if let Some(device) = device {
            let is_failed = device.disk == Disk::Diskless;
            if device.is_connected_with_one_disk() {
                return Some(Step::Disconnect);
            }
            if is_failed && self.own.is_current() && self.is_dispensable() {
                return Some(self.give_up(if self.is_primary() { Fenced } else { Outdated }));
            }
            // The controller then deletes the pod, so that the device can be attached again.
            if is_failed && self.own.is_current() && self.is_primary() {
                return Some(self.store(|record, _, _| record.primary = None));
            }
            match device.role {
                Role::Secondary if is_failed => return Some(Step::Down),
                Role::Primary if is_failed => return Some(Step::Demote),
                Role::Primary | Role::Suspended if is_failed || !self.is_primary() => return Some(Step::Abort),
                _ => {}
            }
        }
        if self.own.state == Fenced {
            return Some(self.give_up(Outdated));
        }
        let keeps_files = match demand {
            Demand::Deleted { keeps_files } => keeps_files,
            _ if self.own.state == Removed => return Some(Step::Wait),
            _ if self.own.move_to.is_none() || self.is_primary() || !self.is_dispensable() => return None,
            // The record calls an unused replica current even if its node is dead.
            _ if self.own.is_current() => return device.filter(Device::is_in_sync).map(|_| self.give_up(Outdated)),
            _ => false,
        };
        Some(match device.map(|device| device.role) {
            Some(Role::Suspended) => Step::Abort,
            Some(Role::Primary) => Step::Demote,
            Some(Role::Secondary) => Step::Down,
            None if files.is_some() && !keeps_files => Step::DeleteFiles,
            None if self.own.state == Removed => Step::Wait,
            None => self.give_up(Removed),
        })
    }

    /// Creates the files and the device.
    fn start(&self) -> Option<Step> {
        let Input { device: None, files, .. } = *self.input else { return None };
        let are_known = self.known_files().is_some();
        Some(match files {
            Some(files) if are_known && self.own.bytes == 0 => self.store(|_, own, _| own.bytes = files.bytes),
            _ if are_known => Step::Attach { is_only_current: self.own.is_current() && !self.peer.is_current() },
            _ if self.own.is_current() && self.record.epoch == 0 => self.give_up(Outdated),
            // The disk may only be mounted late, and the peer may be dead. So the peer decides that this replica is outdated.
            _ if self.own.is_current() && self.own.bytes > 0 => self.store(|_, own, _| own.bytes = 0),
            _ if self.own.is_current() => Step::ReportLoss,
            Some(files) if self.input.created_files == Some(files.id.as_str()) => {
                self.store(|_, own, _| (own.files, own.bytes) = (Some(files.id.clone()), files.bytes))
            }
            // DRBD refuses to connect files that are too old. They are replaced only while there is a better replica.
            Some(_) if !self.is_dispensable() || self.input.peer_node != PeerNode::Ready => Step::ReportLoss,
            _ => Step::CreateFiles,
        })
    }

    /// Maintains the role, the connection and the size of a running device.
    fn operate(&self) -> Option<Step> {
        let device = self.input.device?;
        let role = if device.role == Role::Secondary { self.secondary(device) } else { self.primary(device) };
        role.or_else(|| self.connection(device)).or_else(|| self.peer_state(device)).or_else(|| self.size(device))
    }

    /// A node that has fenced its peer stays primary, so that its data is newer in DRBD's view too.
    fn must_be_primary(&self) -> bool {
        self.input.demand == Demand::Used || self.peer.state == Fenced
    }

    /// The steps before `last`, which lets this node write without its peer.
    fn continue_alone(&self, device: Device, last: Step) -> Step {
        if !self.input.has_stored || self.peer.is_current() {
            self.store(|record, _, peer| {
                record.epoch += 1;
                peer.state = if matches!(peer.state, Fenced | Removed) { peer.state } else { Outdated };
            })
        } else if device.connection == Connection::StandAlone {
            last
        } else {
            Step::Disconnect
        }
    }

    fn primary(&self, device: Device) -> Option<Step> {
        let is_connected = device.connection == Connection::Connected;
        if !is_connected && (device.role == Role::Suspended || self.peer.is_current()) {
            Some(self.continue_alone(device, Step::Resume))
        } else if self.input.has_formatted && !self.record.formatted {
            Some(self.store(|record, _, _| record.formatted = true))
        } else {
            (device.role == Role::Primary && !self.must_be_primary()).then_some(Step::Demote)
        }
    }

    fn secondary(&self, device: Device) -> Option<Step> {
        let is_connected = device.connection == Connection::Connected;
        let is_good = self.own.is_current() && device.disk >= Disk::Consistent;
        let claim = |record: &mut Replication, own: &Replica| {
            (record.primary, record.epoch) = (Some(own.node.clone()), record.epoch + 1);
            record.last_primary.clone_from(&record.primary);
        };
        // After a boot, the peer may have newer data: DRBD acknowledges writes that reach only the peer's disk.
        let must_compare = device.disk == Disk::Consistent && self.peer.is_current();
        // A secondary whose writes are not synchronous, as in an earlier release, can lose the last ones in a power cut.
        let is_peer_lost = self.input.peer_node == PeerNode::Deleted || self.peer.bytes == 0;
        let has_all_writes = device.disk == Disk::UpToDate || self.record.last_primary.as_ref() == Some(&self.own.node);
        let is_peer_silent =
            self.input.is_peer_overdue || self.input.peer_node == PeerNode::Unreachable || self.peer.stopped;
        let may_leave_peer = is_good && is_peer_silent && (has_all_writes || is_peer_lost);
        match &self.record.primary {
            Some(_) if self.is_primary() => Some(match is_connected {
                _ if !is_good || must_compare || !self.must_be_primary() => {
                    self.store(|record, _, _| record.primary = None)
                }
                true if device.is_peer_primary => return None,
                // An earlier request may be about to release the volume.
                true if !self.input.has_stored => self.store(|record, _, _| record.epoch += 1),
                true => Step::Promote { is_alone: false },
                false => self.continue_alone(device, Step::Promote { is_alone: true }),
            }),
            Some(_) if !may_leave_peer => None,
            Some(_) if device.connection != Connection::StandAlone => Some(Step::Disconnect),
            Some(_) => Some(self.store(|record, own, peer| {
                claim(record, own);
                peer.state = Fenced;
            })),
            None if !is_good || !self.must_be_primary() => None,
            None if is_connected || !self.peer.is_current() && self.record.epoch > 0 => {
                Some(self.store(|record, own, _| claim(record, own)))
            }
            // The first use needs both replicas.
            None if self.record.epoch == 0 || !may_leave_peer => None,
            None if device.connection != Connection::StandAlone => Some(Step::Disconnect),
            None => Some(self.store(|record, own, peer| {
                claim(record, own);
                peer.state = Outdated;
            })),
        }
    }

    fn connection(&self, device: Device) -> Option<Step> {
        let is_peer_stopping = matches!(self.peer.state, Fenced | Removed);
        if device.connection != Connection::StandAlone {
            return (is_peer_stopping || self.input.link == Link::Stale).then_some(Step::Disconnect);
        }
        let is_counted_on = self.own.is_current() && self.record.is_primary(&self.peer.node);
        let has_booted = device.disk == Disk::Consistent;
        let may_connect = self.input.link != Link::Unknown && !is_peer_stopping && !(has_booted && is_counted_on);
        if may_connect && has_booted && self.record.is_primary(&self.peer.node) && !self.input.has_stored {
            return Some(self.store(|_, own, _| own.starts = own.starts.wrapping_add(1)));
        }
        may_connect.then_some(Step::Connect { discards: !self.own.is_current() && self.peer.is_current() })
    }

    /// Whether this node maintains the state of the peer.
    fn is_in_charge(&self) -> bool {
        self.is_primary() || (self.record.primary.is_none() && (self.own.is_current() || self.record.epoch == 0))
    }

    fn peer_state(&self, device: Device) -> Option<Step> {
        if !self.is_in_charge() || matches!(self.peer.state, Fenced | Removed) {
            return None;
        }
        let is_connected = device.connection == Connection::Connected && self.input.link == Link::Valid;
        let state = match (device.disk, device.peer_disk) {
            _ if !is_connected && self.peer.state == Syncing => Outdated,
            // The peer has lost its files.
            (Disk::Consistent | Disk::UpToDate, _)
                if !is_connected && self.peer.is_current() && self.peer.bytes == 0 =>
            {
                Outdated
            }
            _ if !is_connected || self.peer.move_to.is_some() || self.peer.files.is_none() => return None,
            (Disk::Inconsistent, Disk::Inconsistent) if self.record.epoch == 0 => {
                return (self.record.replicas[0].node == self.own.node).then_some(Step::Initialize);
            }
            (Disk::UpToDate, Disk::UpToDate) if device.out_of_sync_bytes == 0 => Current,
            (Disk::UpToDate, Disk::Inconsistent) if self.own.is_current() => Syncing,
            _ => return None,
        };
        let own_state = if state == Current { Current } else { self.own.state };
        let is_changed = (self.own.state, self.peer.state) != (own_state, state);
        is_changed.then(|| self.store(|_, own, peer| (own.state, peer.state) = (own_state, state)))
    }

    fn size(&self, device: Device) -> Option<Step> {
        let (files, wanted) = (self.input.files?, self.record.bytes);
        if files.bytes < self.record.replica_bytes() {
            return Some(Step::GrowFiles);
        }
        if self.own.bytes != files.bytes {
            return Some(self.store(|_, own, _| own.bytes = files.bytes));
        }
        let is_due = self.peer.bytes >= wanted && self.record.device_bytes < wanted;
        // Only a primary can resize.
        if !is_due || !device.is_in_sync() || device.is_comparing || device.role != Role::Primary {
            return None;
        }
        Some(if device.bytes < wanted { Step::Resize } else { self.store(|record, _, _| record.device_bytes = wanted) })
    }
}
