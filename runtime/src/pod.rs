//! The runtime's view of a pod: its records, its containers' last known states, and the connection to its shim.

use crate::images::LayerLease;
use crate::protocol::{Notice, StateRecord};
use crate::records::{ContainerRecord, PodDir, PodRecord};
use crate::shim_client::ShimClient;
use crate::spec::{ContainerId, ContainerSpec, PodSpec};
use crate::status::{ContainerState, ContainerStatus, Event, Exit, PodPhase, PodStatus};
use crate::userns_ids::IdRange;
use jiff::Timestamp;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// The exit code that the kubelet reports for a container whose exit was not observed.
const UNKNOWN_EXIT: i32 = 137;

#[derive(Debug)]
pub(crate) struct Pod {
    pub dir: PodDir,
    pub record: PodRecord,
    spec: Arc<PodSpec>,
    /// `None` for a pod whose shim was already dead when it was adopted.
    pub link: Option<ShimClient>,
    /// Reserves the pod's user namespace ID range.
    _ids: Option<IdRange>,
    /// Locked while the pod is stopped or removed. Its replacement has the same directory and cgroup, so a late caller must
    /// not clean them up again.
    pub is_removed: tokio::sync::Mutex<bool>,
    state: Mutex<State>,
    /// A counter that increases when the phase or any container's state changes.
    changed: watch::Sender<u64>,
}

#[derive(Debug)]
struct State {
    phase: PodPhase,
    shim_pid: i32,
    stopping: bool,
    containers: BTreeMap<ContainerId, Entry>,
}

#[derive(Debug)]
pub(crate) struct Entry {
    pub record: Arc<ContainerRecord>,
    spec: Arc<ContainerSpec>,
    state: StateRecord,
    /// Keeps the image's layers from being collected.
    _layers: LayerLease,
}

impl Entry {
    pub(crate) fn new(record: ContainerRecord, state: StateRecord, layers: LayerLease) -> Self {
        Self { spec: Arc::new(record.spec.clone()), record: Arc::new(record), state, _layers: layers }
    }
}

impl Pod {
    pub(crate) fn new(
        dir: PodDir,
        record: PodRecord,
        ids: Option<IdRange>,
        phase: PodPhase,
        shim_pid: i32,
        link: Option<ShimClient>,
    ) -> Self {
        Self {
            dir,
            spec: Arc::new(record.spec.clone()),
            record,
            link,
            _ids: ids,
            is_removed: false.into(),
            state: Mutex::new(State { phase, shim_pid, stopping: false, containers: BTreeMap::new() }),
            changed: watch::Sender::new(0),
        }
    }

    pub(crate) fn insert(&self, entry: Entry) {
        self.state.lock().containers.insert(entry.record.id.clone(), entry);
        self.touch();
    }

    pub(crate) fn forget(&self, id: &ContainerId) {
        self.state.lock().containers.remove(id);
        self.touch();
    }

    fn touch(&self) {
        self.changed.send_modify(|count| *count += 1);
    }

    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Applies a notice from the shim and returns the event to publish.
    pub(crate) fn apply(&self, notice: Notice) -> Option<Event> {
        let Notice::State(id, new) = notice;
        let pod = self.spec.id.clone();
        let event = {
            let mut state = self.state.lock();
            let entry = state.containers.get_mut(&id)?;
            let before = std::mem::replace(&mut entry.state, new.clone()).state;
            match (before, new.state, new.exit) {
                (before, ContainerState::Exited, Some(exit)) if before != ContainerState::Exited => {
                    Some(Event::ContainerExited { pod, container: id, exit })
                }
                (ContainerState::Created, ContainerState::Running, _) => {
                    Some(Event::ContainerStarted { pod, container: id })
                }
                _ => None,
            }
        };
        self.touch();
        event
    }

    /// Handles the closing of the shim's socket and returns the events to publish.
    pub(crate) fn on_shim_exit(&self, reason: &str) -> Vec<Event> {
        let mut events = Vec::new();
        {
            let mut state = self.state.lock();
            if state.stopping {
                state.phase = PodPhase::Stopped;
            } else {
                state.phase = PodPhase::Gone { reason: reason.to_owned() };
            }
            let pod = &self.spec.id;
            for (id, entry) in &mut state.containers {
                if entry.state.state != ContainerState::Exited {
                    let exit = unknown_exit(reason);
                    entry.state.state = ContainerState::Exited;
                    entry.state.pid = 0;
                    entry.state.exit = Some(exit.clone());
                    events.push(Event::ContainerExited { pod: pod.clone(), container: id.clone(), exit });
                }
            }
            if !state.stopping {
                events.push(Event::PodGone { pod: pod.clone(), reason: reason.to_owned() });
            }
        }
        self.touch();
        events
    }

    pub(crate) fn begin_stop(&self) {
        self.state.lock().stopping = true;
    }

    pub(crate) fn phase(&self) -> PodPhase {
        self.state.lock().phase.clone()
    }

    pub(crate) fn shim_pid(&self) -> i32 {
        self.state.lock().shim_pid
    }

    pub(crate) fn netns(&self) -> PathBuf {
        // A host-network pod shares this process's namespace.
        let own = || PathBuf::from(format!("/proc/{}/ns/net", std::process::id()));
        self.record.netns.clone().unwrap_or_else(own)
    }

    pub(crate) fn status(&self) -> PodStatus {
        let state = self.state.lock();
        PodStatus {
            spec: Arc::clone(&self.spec),
            phase: state.phase.clone(),
            netns: self.netns(),
            shim_pid: state.shim_pid,
            created_at: self.record.created_at,
            cgroup_path: self.record.cgroup_path.clone(),
            containers: state.containers.values().map(|entry| self.describe(entry)).collect(),
        }
    }

    fn describe(&self, entry: &Entry) -> ContainerStatus {
        ContainerStatus {
            id: entry.record.id.clone(),
            pod_id: self.spec.id.clone(),
            spec: Arc::clone(&entry.spec),
            image_id: entry.record.image_id.clone(),
            state: entry.state.state,
            pid: entry.state.pid,
            created_at: entry.record.created_at,
            started_at: entry.state.started_at,
            exit: entry.state.exit.clone(),
        }
    }

    pub(crate) fn container(&self, id: &ContainerId) -> Option<ContainerStatus> {
        self.state.lock().containers.get(id).map(|entry| self.describe(entry))
    }

    pub(crate) fn container_record(&self, id: &ContainerId) -> Option<Arc<ContainerRecord>> {
        self.state.lock().containers.get(id).map(|entry| Arc::clone(&entry.record))
    }

    pub(crate) fn container_ids(&self) -> Vec<ContainerId> {
        self.state.lock().containers.keys().cloned().collect()
    }
}

pub(crate) fn unknown_exit(reason: &str) -> Exit {
    Exit {
        code: UNKNOWN_EXIT,
        signal: None,
        finished_at: Timestamp::now(),
        reason: "ContainerStatusUnknown".into(),
        message: format!("The container could not be located when the pod was terminated: {reason}"),
    }
}
