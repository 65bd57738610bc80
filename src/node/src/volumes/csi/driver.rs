//! A registered CSI driver and the gRPC calls to it. Every call has a deadline and its own connection, because the
//! driver may have been replaced since the last one.

use std::path::PathBuf;
use std::time::Duration;

use prost::Message;
use tokio::time::timeout;

use super::proto::{Capabilities, EmptyMessage, NodeInfo};
use crate::grpc::client::{CallError, Connection};
use crate::grpc::{Code, Status};

/// For volume operations, which may include formatting.
pub(super) const LONG_CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// For queries.
pub(super) const SHORT_CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DriverClient {
    pub(super) name: String,
    pub(super) endpoint: PathBuf,
    /// The registration socket. The driver is unregistered when it is deleted.
    pub(super) registration_socket: PathBuf,
    capabilities: Vec<i32>,
}

impl DriverClient {
    /// Queries the driver's capabilities and node info.
    pub(super) async fn connect(
        name: &str,
        endpoint: PathBuf,
        registration_socket: PathBuf,
    ) -> Result<(DriverClient, NodeInfo), CallError> {
        let driver = DriverClient { name: name.to_owned(), endpoint, registration_socket, capabilities: Vec::new() };
        let response: Capabilities = driver.call(SHORT_CALL_TIMEOUT, "NodeGetCapabilities", &EmptyMessage {}).await?;
        let info: NodeInfo = driver.call(LONG_CALL_TIMEOUT, "NodeGetInfo", &EmptyMessage {}).await?;
        let capabilities = response.capabilities.into_iter().filter_map(|one| Some(one.rpc?.kind)).collect();
        Ok((DriverClient { capabilities, ..driver }, info))
    }

    pub(super) fn has_capability(&self, capability: i32) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Calls a method of the CSI Node service.
    pub(super) async fn call<A: Message + Default>(
        &self,
        time: Duration,
        method: &str,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let late = |_| Status::new(Code::DEADLINE_EXCEEDED, "context deadline exceeded");
        let method = format!("csi.v1.Node/{method}");
        let call = async { Connection::open(&self.endpoint).await?.call(&method, request).await };
        timeout(time, call).await.map_err(late)?
    }

    /// Whether a failed call has definitely finished. After the other codes, the operation may still be running or may
    /// have succeeded.
    pub(super) fn is_final_error(code: Code) -> bool {
        const UNCERTAIN: [Code; 5] =
            [Code::CANCELLED, Code::DEADLINE_EXCEEDED, Code::RESOURCE_EXHAUSTED, Code::ABORTED, Code::UNAVAILABLE];
        !UNCERTAIN.contains(&code)
    }

    #[cfg(test)]
    pub(super) fn with_capabilities(capabilities: &[i32]) -> DriverClient {
        let (name, endpoint, registration_socket) = ("d.example".to_owned(), PathBuf::new(), PathBuf::new());
        DriverClient { name, endpoint, registration_socket, capabilities: capabilities.to_vec() }
    }
}
