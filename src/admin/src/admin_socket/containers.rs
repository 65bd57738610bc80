//! The runtime's view of this host's pods and containers, for commands that work without an API server.

use jiff::Timestamp;
use runtime::status::Exit;
use runtime::{ContainerId, ContainerState, PodId, PodPhase, PodStatus, Runtime};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pod {
    pub(crate) id: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) is_ready: bool,
    pub(crate) created_at: Timestamp,
    pub(crate) containers: Vec<Container>,
    /// The PID of the pod's sandbox process. Older versions omit this and the following fields.
    #[serde(default)]
    pub(crate) pid: i32,
    #[serde(default)]
    pub(crate) netns: PathBuf,
    #[serde(default)]
    pub(crate) labels: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Container {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) attempt: u32,
    /// A name of the image, or its ID if it has no name.
    pub(crate) image: String,
    pub(crate) state: ContainerState,
    pub(crate) created_at: Timestamp,
    #[serde(default)]
    pub(crate) more: ContainerDetails,
}

/// Details of a container. Environment variables are omitted because they may contain secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ContainerDetails {
    pub(crate) pid: i32,
    pub(crate) image_id: String,
    pub(crate) started_at: Option<Timestamp>,
    pub(crate) exit: Option<Exit>,
    pub(crate) log_path: Option<PathBuf>,
    pub(crate) labels: BTreeMap<String, String>,
}

/// A container or pod to stop. The node restarts it if it should be running.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum StopRequest {
    Container {
        id: String,
        /// The grace period before SIGKILL.
        seconds: u64,
    },
    Pod {
        id: String,
    },
}

impl StopRequest {
    pub(crate) async fn execute(self, runtime: &Runtime) -> anyhow::Result<()> {
        match self {
            Self::Container { id, seconds } => {
                runtime.stop_container(&ContainerId::new(id), None, Duration::from_secs(seconds)).await?;
            }
            Self::Pod { id } => runtime.stop_pod(&PodId::new(id)).await?,
        }
        Ok(())
    }
}

/// Lists the pods, newest first.
pub(crate) fn list_pods(runtime: &Runtime) -> Vec<Pod> {
    let images = runtime.images().list_without_config().into_iter();
    let names: HashMap<String, String> =
        images.filter_map(|image| Some((image.id, image.names.into_iter().next()?))).collect();
    let mut pods: Vec<Pod> = runtime.list_pods().into_iter().map(|pod| pod_from_status(&pod, &names)).collect();
    pods.sort_by_key(|pod| Reverse(pod.created_at));
    pods
}

fn pod_from_status(pod: &PodStatus, names: &HashMap<String, String>) -> Pod {
    let containers = pod.containers.iter().map(|container| Container {
        id: container.id.to_string(),
        name: container.spec.name.clone(),
        attempt: container.spec.attempt,
        image: names.get(&container.image_id).unwrap_or(&container.image_id).clone(),
        state: container.state,
        created_at: container.created_at,
        more: ContainerDetails {
            pid: container.pid,
            image_id: container.image_id.clone(),
            started_at: container.started_at,
            exit: container.exit.clone(),
            log_path: container.spec.log_path.clone(),
            labels: container.spec.labels.clone(),
        },
    });
    let mut containers: Vec<Container> = containers.collect();
    containers.sort_by_key(|container| Reverse(container.created_at));
    Pod {
        id: pod.spec.id.to_string(),
        namespace: pod.spec.namespace.clone(),
        name: pod.spec.name.clone(),
        is_ready: pod.phase == PodPhase::Ready,
        created_at: pod.created_at,
        containers,
        pid: pod.shim_pid,
        netns: pod.netns.clone(),
        labels: pod.spec.labels.clone(),
    }
}
