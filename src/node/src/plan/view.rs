//! The runtime's state of one pod, reduced to what the sync logic needs. Pure.

pub use crate::compat::in_plan_view::*;
use jiff::Timestamp;
use runtime::{ContainerState, ContainerStatus, PodPhase, PodStatus};

use crate::spec::pod::labels;

/// The state of the pod sandbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SandboxState {
    /// The runtime does not know the pod.
    #[default]
    Absent,
    /// The sandbox was stopped or its shim died. Only its records remain.
    Dead,
    Ready,
}

#[derive(Clone, Debug, Default)]
pub struct PodView {
    pub sandbox: SandboxState,
    /// All instances known, oldest attempt first.
    pub containers: Vec<ContainerView>,
}

/// One instance of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerView {
    pub id: String,
    pub name: String,
    pub attempt: u32,
    pub state: InstanceState,
    /// The image as written in the pod spec when the instance was created.
    pub image: String,
    pub image_id: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InstanceState {
    /// Created but never started.
    Created,
    Running {
        started_at: Timestamp,
    },
    Exited(ContainerExit),
}

/// How an instance ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerExit {
    pub code: i32,
    pub reason: String,
    pub message: Option<String>,
    pub started_at: Option<Timestamp>,
    pub finished_at: Option<Timestamp>,
}

impl PodView {
    /// Converts the runtime's status. `message` returns the termination message of an exited instance.
    pub fn from_status(status: Option<&PodStatus>, message: impl Fn(&ContainerStatus) -> Option<String>) -> PodView {
        let Some(status) = status else { return PodView::default() };
        let sandbox = if status.phase == PodPhase::Ready { SandboxState::Ready } else { SandboxState::Dead };
        let mut containers: Vec<_> =
            status.containers.iter().map(|c| ContainerView::from_status(c, &message)).collect();
        containers.sort_by_key(|c| c.attempt);
        PodView { sandbox, containers }
    }

    /// The newest instance of a container.
    pub fn latest(&self, name: &str) -> Option<&ContainerView> {
        self.containers.iter().rev().find(|c| c.name == name)
    }

    /// The newest ended instance older than `attempt`.
    pub fn before(&self, name: &str, attempt: u32) -> Option<&ContainerView> {
        self.containers
            .iter()
            .rev()
            .find(|c| c.name == name && c.attempt < attempt && matches!(c.state, InstanceState::Exited(_)))
    }

    pub fn any_alive(&self) -> bool {
        self.containers.iter().any(|c| !matches!(c.state, InstanceState::Exited(_)))
    }
}

impl ContainerView {
    fn from_status(status: &ContainerStatus, message: &impl Fn(&ContainerStatus) -> Option<String>) -> ContainerView {
        let state = match (status.state, &status.exit) {
            (ContainerState::Exited, Some(exit)) => InstanceState::Exited(ContainerExit {
                code: exit.code,
                reason: exit.reason.clone(),
                message: message(status).or_else(|| Some(exit.message.clone()).filter(|m| !m.is_empty())),
                started_at: status.started_at,
                finished_at: Some(exit.finished_at),
            }),
            (ContainerState::Exited, None) => {
                InstanceState::Exited(ContainerExit::unknown("The container's exit was not recorded"))
            }
            (ContainerState::Running, _) => {
                InstanceState::Running { started_at: status.started_at.unwrap_or(status.created_at) }
            }
            (ContainerState::Created, _) => InstanceState::Created,
        };
        ContainerView {
            id: status.id.to_string(),
            name: status.spec.name.clone(),
            attempt: status.spec.attempt,
            state,
            image: status.spec.annotations.get(labels::IMAGE).cloned().unwrap_or_default(),
            image_id: status.image_id.clone(),
        }
    }

    pub fn is_running(&self) -> bool {
        matches!(self.state, InstanceState::Running { .. })
    }
}

impl ContainerExit {
    /// An exit that was not observed.
    pub fn unknown(message: &str) -> ContainerExit {
        ContainerExit {
            code: 137,
            reason: "ContainerStatusUnknown".to_owned(),
            message: Some(message.to_owned()),
            started_at: None,
            finished_at: None,
        }
    }
}
