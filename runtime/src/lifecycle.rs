//! Notifications about the whole life of containers. [`Event`] has only those that a pod's worker needs.

use crate::spec::{ContainerId, PodId};
use crate::status::Event;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    Created,
    Started,
    Exited,
    Removed,
}

#[derive(Clone, Debug)]
pub struct ContainerChange {
    pub pod: PodId,
    pub container: ContainerId,
    pub transition: Transition,
}

impl ContainerChange {
    pub(crate) fn from_event(event: &Event) -> Option<Self> {
        let (pod, container, transition) = match event {
            Event::ContainerStarted { pod, container } => (pod, container, Transition::Started),
            Event::ContainerExited { pod, container, .. } => (pod, container, Transition::Exited),
            Event::PodGone { .. } | Event::Resync => return None,
        };
        Some(Self { pod: pod.clone(), container: container.clone(), transition })
    }
}
