//! The error of [`Runtime`](crate::Runtime)'s operations.

use crate::apparmor::AppArmorError;
use crate::images::ImageError;
use crate::spec::{ContainerId, PodId};
use std::io;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    #[error("pod {0} does not exist")]
    NoSuchPod(PodId),
    #[error("container {0} does not exist")]
    NoSuchContainer(ContainerId),
    #[error("pod {0} already exists")]
    PodExists(PodId),
    #[error("{0:?} is not a valid ID")]
    BadId(String),
    /// The shim rejected the request. Its message is suitable for users.
    #[error("{0}")]
    Refused(String),
    /// The container's process could not be started, for example because of an invalid command, mount or user.
    #[error("{0}")]
    CannotRun(String),
    #[error("container {0} is not running")]
    NotRunning(ContainerId),
    #[error("the shim of pod {pod} is no longer running: {reason}")]
    ShimGone { pod: PodId, reason: String },
    #[error("the pod's shim did not start: {0}")]
    ShimStart(String),
    /// containerd's wording, which users search for.
    #[error("failed to get container spec opts: failed to generate apparmor spec opts")]
    AppArmor(#[from] AppArmorError),
    #[error("image")]
    Image(#[from] ImageError),
    #[error("{path}")]
    Io { path: PathBuf, source: io::Error },
    #[error("cgroup {path}")]
    Cgroup { path: String, source: io::Error },
    #[error("cannot communicate with the shim of pod {pod}")]
    Channel { pod: PodId, source: io::Error },
}
