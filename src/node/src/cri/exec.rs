//! Exec, attach and port forwarding. The interactive forms return a URL at which the kubelet API runs the session.

use std::io;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use runtime::{ContainerState, PodPhase, PodStatus, RuntimeError};
use tokio::io::{AsyncReadExt, DuplexStream};

use super::Cri;
use super::proto::{self, StreamResponse};
use crate::grpc::{Code, Status};

/// The part of each output that ExecSync returns. Both together fit in a gRPC message.
const MAX_OUTPUT_BYTES: u64 = 4 << 20;

/// Reads to the end, so that the command is not blocked, but returns only the beginning.
async fn collect(output: Option<DuplexStream>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(mut output) = output {
        (&mut output).take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).await?;
        tokio::io::copy(&mut output, &mut tokio::io::sink()).await?;
    }
    Ok(bytes)
}

fn pod_path(pod: &PodStatus) -> String {
    format!("{}/{}/{}", pod.spec.namespace, pod.spec.name, pod.spec.id)
}

fn require_command(command: &[String]) -> Result<(), Status> {
    if command.is_empty() { Err(Status::new(Code::INVALID_ARGUMENT, "the command is empty")) } else { Ok(()) }
}

impl Cri {
    pub(super) async fn exec_sync(&self, request: proto::ExecSyncRequest) -> Result<proto::ExecSyncResponse, Status> {
        require_command(&request.cmd)?;
        let (_, container) = self.find_container(&request.container_id)?;
        let session = self.runtime.exec_kill_on_drop(&container.id, request.cmd).await?;
        let finished = async {
            let outputs = tokio::try_join!(collect(session.stdout), collect(session.stderr));
            let (stdout, stderr) = outputs.map_err(|error| Status::new(Code::UNKNOWN, error.to_string()))?;
            Ok(proto::ExecSyncResponse { stdout, stderr, exit_code: session.exit.wait().await? })
        };
        if request.timeout <= 0 {
            return finished.await;
        }
        let timeout = Duration::from_secs(request.timeout.unsigned_abs());
        if let Ok(response) = tokio::time::timeout(timeout, finished).await {
            return response;
        }
        Err(Status::new(Code::DEADLINE_EXCEEDED, format!("the command timed out after {timeout:?}")))
    }

    pub(super) fn exec(&self, request: &proto::ExecRequest) -> Result<StreamResponse, Status> {
        let proto::ExecRequest { container_id, cmd, tty, stdin, stdout, stderr } = request;
        require_command(cmd)?;
        let command: String =
            cmd.iter().map(|word| format!("&command={}", utf8_percent_encode(word, NON_ALPHANUMERIC))).collect();
        let path = self.running_container_path(container_id)?;
        self.publish(&format!("/exec/{path}?tty={tty}&stdin={stdin}&stdout={stdout}&stderr={stderr}{command}"))
    }

    pub(super) fn attach(&self, request: &proto::AttachRequest) -> Result<StreamResponse, Status> {
        let proto::AttachRequest { container_id, tty, stdin, stdout, stderr } = request;
        let path = self.running_container_path(container_id)?;
        self.publish(&format!("/attach/{path}?tty={tty}&stdin={stdin}&stdout={stdout}&stderr={stderr}"))
    }

    pub(super) fn port_forward(&self, request: &proto::PortForwardRequest) -> Result<StreamResponse, Status> {
        let pod = self.find_sandbox(&request.pod_sandbox_id)?;
        if pod.phase != PodPhase::Ready {
            return Err(Status::new(Code::FAILED_PRECONDITION, "the sandbox is not running"));
        }
        let ports: Vec<String> = request.port.iter().map(|port| format!("ports={port}")).collect();
        self.publish(&format!("/portForward/{}?{}", pod_path(&pod), ports.join("&")))
    }

    fn running_container_path(&self, id: &str) -> Result<String, Status> {
        let (pod, container) = self.find_container(id)?;
        match container.state {
            ContainerState::Running => Ok(format!("{}/{}", pod_path(&pod), container.spec.name)),
            _ => Err(RuntimeError::NotRunning(container.id).into()),
        }
    }

    fn publish(&self, target: &str) -> Result<StreamResponse, Status> {
        let invalid = |error| Status::new(Code::INVALID_ARGUMENT, format!("invalid streaming request: {error}"));
        let url = self.stream_urls.publish(target.parse::<http::Uri>().map_err(invalid)?);
        let url = url.map_err(|error| Status::new(Code::RESOURCE_EXHAUSTED, format!("cannot start a stream: {error}")));
        Ok(StreamResponse { url: url? })
    }
}
