//! Pods and containers of this machine as the runtime has them, for commands that ask no API server.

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
    /// Of the process that keeps it. This and what follows is not told by older versions.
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
    /// A name of the image, or its id where it has none.
    pub(crate) image: String,
    pub(crate) state: ContainerState,
    pub(crate) created_at: Timestamp,
    #[serde(default)]
    pub(crate) more: More,
}

/// What is told of a single container. Without its variables, where passwords may be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct More {
    pub(crate) pid: i32,
    pub(crate) image_id: String,
    pub(crate) started_at: Option<Timestamp>,
    pub(crate) exit: Option<Exit>,
    pub(crate) log_path: Option<PathBuf>,
    pub(crate) labels: BTreeMap<String, String>,
}

/// What is to end. The node starts anew what is to run.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum End {
    Container {
        id: String,
        /// Until it is killed.
        seconds: u64,
    },
    Pod {
        id: String,
    },
}

impl End {
    pub(crate) async fn carry_out(self, runtime: &Runtime) -> anyhow::Result<()> {
        match self {
            Self::Container { id, seconds } => {
                runtime.stop_container(&ContainerId::new(id), None, Duration::from_secs(seconds)).await?;
            }
            Self::Pod { id } => runtime.stop_pod(&PodId::new(id)).await?,
        }
        Ok(())
    }
}

/// The newest come first.
pub(crate) fn of(runtime: &Runtime) -> Vec<Pod> {
    let images = runtime.images().list().into_iter();
    let names: HashMap<String, String> =
        images.filter_map(|image| Some((image.id, image.names.into_iter().next()?))).collect();
    let mut pods: Vec<Pod> = runtime.list_pods().into_iter().map(|pod| shown(&pod, &names)).collect();
    pods.sort_by_key(|pod| Reverse(pod.created_at));
    pods
}

fn shown(pod: &PodStatus, names: &HashMap<String, String>) -> Pod {
    let containers = pod.containers.iter().map(|container| Container {
        id: container.id.to_string(),
        name: container.spec.name.clone(),
        attempt: container.spec.attempt,
        image: names.get(&container.image_id).unwrap_or(&container.image_id).clone(),
        state: container.state,
        created_at: container.created_at,
        more: More {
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
