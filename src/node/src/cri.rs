//! The Container Runtime Interface (CRI v1) on a Unix socket, for tools such as crictl and Falco.
//!
//! The node itself calls the runtime directly. Clients can inspect, stop and remove containers and sandboxes, run commands
//! and manage images, but only the node creates pods.

mod containers;
mod events;
mod exec;
mod images;
mod proto;
mod sandboxes;
mod stats;

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::format_error;
use futures::FutureExt;
use jiff::Timestamp;
use runtime::{Runtime, RuntimeError};

pub(crate) use self::containers::image_name;
use self::proto::{Empty, EnumValue, RuntimeCondition, StringMap};
use crate::grpc::server::{self, Methods, Streams, decode_request as decode, encode_response as encode};
use crate::grpc::{Code, Status};
use crate::http::stream_urls::StreamUrls;
use crate::images::ImagePuller;
use crate::network::{NetworkContext, cni_networks};

/// The delay before listening again after an error.
const RETRY_DELAY: Duration = Duration::from_secs(60);

pub(crate) struct Cri {
    pub(crate) runtime: Runtime,
    pub(crate) network: Arc<NetworkContext>,
    pub(crate) puller: Arc<ImagePuller>,
    pub(crate) stream_urls: StreamUrls,
}

/// Never returns.
pub(crate) async fn run(cri: Arc<Cri>, socket: PathBuf) {
    loop {
        let error = serve(&cri, &socket).await;
        tracing::warn!(socket = %socket.display(), %error, "cannot serve CRI; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn serve(cri: &Arc<Cri>, socket: &Path) -> io::Error {
    let private = |listener| std::fs::set_permissions(socket, Permissions::from_mode(0o600)).map(|()| listener);
    let listener = match server::listen(socket).and_then(private) {
        Ok(listener) => listener,
        Err(error) => return error,
    };
    let (for_calls, for_streams) = (cri.clone(), cri.clone());
    let methods: Methods = Arc::new(move |method, message| {
        let cri = for_calls.clone();
        async move { cri.call(&method, message).await }.boxed()
    });
    let streams: Streams = Arc::new(move |method| {
        (method == "runtime.v1.RuntimeService/GetContainerEvents").then(|| events::stream(for_streams.clone()))
    });
    server::serve_with_streams(listener, methods, streams).await
}

impl Cri {
    async fn call(&self, method: &str, request: Bytes) -> Result<Bytes, Status> {
        let done = |()| encode(&Empty {});
        match method.strip_prefix("runtime.v1.").unwrap_or_default() {
            "RuntimeService/Version" => encode(&self.version()),
            "RuntimeService/Status" => encode(&status(cni_networks::problem(&self.network).as_deref())),
            "RuntimeService/RuntimeConfig" => {
                encode(&proto::RuntimeConfigResponse { linux: Some(EnumValue { value: proto::CGROUPFS }) })
            }
            "RuntimeService/ListPodSandbox" => encode(&self.list_sandboxes(decode(request)?)),
            "RuntimeService/PodSandboxStatus" => encode(&self.inspect_sandbox(&decode(request)?)?),
            "RuntimeService/StopPodSandbox" => done(self.stop_sandbox(&decode(request)?).await?),
            "RuntimeService/RemovePodSandbox" => done(self.remove_sandbox(&decode(request)?).await?),
            "RuntimeService/ListContainers" => encode(&self.list_containers(decode(request)?)),
            "RuntimeService/ContainerStatus" => encode(&self.inspect_container(&decode(request)?)?),
            "RuntimeService/StopContainer" => done(self.stop_container(&decode(request)?).await?),
            "RuntimeService/RemoveContainer" => done(self.remove_container(&decode(request)?).await?),
            "RuntimeService/ReopenContainerLog" => done(self.reopen_log(&decode(request)?).await?),
            "RuntimeService/ExecSync" => encode(&self.exec_sync(decode(request)?).await?),
            "RuntimeService/Exec" => encode(&self.exec(&decode(request)?)?),
            "RuntimeService/Attach" => encode(&self.attach(&decode(request)?)?),
            "RuntimeService/PortForward" => encode(&self.port_forward(&decode(request)?)?),
            "RuntimeService/ContainerStats" => encode(&self.container_stats(&decode(request)?).await?),
            "RuntimeService/ListContainerStats" => encode(&self.list_container_stats(decode(request)?).await),
            "RuntimeService/PodSandboxStats" => encode(&self.sandbox_stats(&decode(request)?).await?),
            "RuntimeService/ListPodSandboxStats" => encode(&self.list_sandbox_stats(decode(request)?).await),
            "ImageService/ListImages" => encode(&self.list_images(decode(request)?)),
            "ImageService/ImageStatus" => encode(&self.inspect_image(decode(request)?)),
            "ImageService/PullImage" => encode(&Box::pin(self.pull_image(decode(request)?)).await?),
            "ImageService/RemoveImage" => done(self.remove_image(decode(request)?)?),
            "ImageService/ImageFsInfo" => encode(&self.image_file_system()?),
            "RuntimeService/RunPodSandbox"
            | "RuntimeService/CreateContainer"
            | "RuntimeService/StartContainer"
            | "RuntimeService/UpdateContainerResources" => Err(Status::new(
                Code::UNIMPLEMENTED,
                "rk does not create or update containers through CRI: use a Pod or a static pod",
            )),
            "" => Err(server::unknown_method(method)),
            other => Err(Status::new(Code::UNIMPLEMENTED, format!("rk does not support {other}"))),
        }
    }

    fn version(&self) -> proto::VersionResponse {
        proto::VersionResponse {
            version: "0.1.0".to_owned(),
            runtime_name: "rk".to_owned(),
            runtime_version: self.network.config.version.clone(),
            runtime_api_version: "v1".to_owned(),
        }
    }

    /// Changes a pod's containers, and then lets its worker react. The change completes even if the client disconnects.
    async fn change<F>(&self, uid: &str, change: impl FnOnce(Runtime) -> F) -> Result<(), Status>
    where
        F: Future<Output = Result<(), RuntimeError>> + Send + 'static,
    {
        let (change, workers, uid) = (change(self.runtime.clone()), self.network.workers.clone(), uid.to_owned());
        let task = tokio::spawn(async move {
            let result = change.await;
            workers.wake(&uid);
            result
        });
        match task.await.map_err(|error| Status::new(Code::INTERNAL, error.to_string()))? {
            // Stopping and removing are idempotent.
            Err(RuntimeError::NoSuchPod(_) | RuntimeError::NoSuchContainer(_)) => Ok(()),
            result => Ok(result?),
        }
    }
}

/// `problem` is the reason why the node cannot run pods.
fn status(problem: Option<&str>) -> proto::StatusResponse {
    let is_network = problem.is_some_and(|problem| problem.contains("NetworkReady=false"));
    let condition = |kind: &str, reason: &str, problem: Option<&str>| RuntimeCondition {
        kind: kind.to_owned(),
        status: problem.is_none(),
        reason: problem.map(|_| reason).unwrap_or_default().to_owned(),
        message: problem.unwrap_or_default().to_owned(),
    };
    let conditions = vec![
        condition("RuntimeReady", "RuntimeNotReady", problem.filter(|_| !is_network)),
        condition("NetworkReady", "NetworkPluginNotReady", problem.filter(|_| is_network)),
    ];
    proto::StatusResponse { status: Some(proto::RuntimeStatus { conditions }) }
}

impl From<RuntimeError> for Status {
    fn from(error: RuntimeError) -> Status {
        let code = match error {
            RuntimeError::NoSuchPod(_) | RuntimeError::NoSuchContainer(_) => Code::NOT_FOUND,
            RuntimeError::NotRunning(_) => Code::FAILED_PRECONDITION,
            _ => Code::UNKNOWN,
        };
        Status::new(code, format_error(&error))
    }
}

/// The only one of `matches`, which were selected by the ID or ID prefix `id`.
fn only_match<T>(kind: &str, id: &str, matches: Vec<T>) -> Result<T, Status> {
    let mut matches = matches.into_iter();
    match (matches.next(), matches.next()) {
        _ if id.is_empty() => Err(Status::new(Code::INVALID_ARGUMENT, format!("the {kind} ID is empty"))),
        (Some(one), None) => Ok(one),
        (None, _) => Err(Status::new(Code::NOT_FOUND, format!("{kind} {id:?} not found"))),
        _ => Err(Status::new(Code::INVALID_ARGUMENT, format!("more than one {kind} ID starts with {id:?}"))),
    }
}

fn unless_not_found<T>(result: Result<T, Status>) -> Result<Option<T>, Status> {
    result.map(Some).or_else(|status| if status.code == Code::NOT_FOUND { Ok(None) } else { Err(status) })
}

fn has_labels(labels: &StringMap, selector: &StringMap) -> bool {
    selector.iter().all(|(key, value)| labels.get(key) == Some(value))
}

fn nanoseconds(time: Timestamp) -> i64 {
    i64::try_from(time.as_nanosecond()).unwrap_or_default()
}

/// The details of a verbose response. Clients expect containerd's field names in them.
fn verbose_info(is_verbose: bool, info: impl FnOnce() -> serde_json::Value) -> StringMap {
    is_verbose.then(|| ("info".to_owned(), info().to_string())).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_must_select_exactly_one() {
        let code = |id, matches: &[u8]| only_match("container", id, matches.to_vec()).map_err(|status| status.code);
        assert_eq!(code("a", &[1]), Ok(1));
        assert_eq!(code("a", &[]), Err(Code::NOT_FOUND));
        assert_eq!(code("a", &[1, 2]), Err(Code::INVALID_ARGUMENT));
        assert_eq!(code("", &[1]), Err(Code::INVALID_ARGUMENT));
    }

    #[test]
    fn a_problem_is_reported_in_one_condition() {
        let ready = |problem| status(problem).status.unwrap().conditions.iter().map(|c| c.status).collect::<Vec<_>>();
        assert_eq!(ready(None), [true, true]);
        assert_eq!(ready(Some("network not ready: NetworkReady=false")), [true, false]);
        assert_eq!(ready(Some("no cgroups")), [false, true]);
    }
}
