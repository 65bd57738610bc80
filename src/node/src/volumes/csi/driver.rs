//! A driver that has registered, and calls to it. Every call has a deadline and a connection of its own: a driver may have been
//! replaced since the last one.

use std::path::PathBuf;
use std::time::Duration;

use prost::Message;
use tokio::time::timeout;

use super::wire::{Capabilities, NodeInfo, Nothing};
use crate::plugins::grpc::client::{CallError, Connection};
use crate::plugins::grpc::{Code, Status};

/// For work on volumes: formatting one takes its time.
pub(super) const LONG: Duration = Duration::from_secs(120);
/// For what a driver looks up.
pub(super) const SHORT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Driver {
    pub(super) name: String,
    pub(super) endpoint: PathBuf,
    /// The socket by which it registered: with it the driver goes.
    pub(super) registered_by: PathBuf,
    abilities: Vec<i32>,
}

impl Driver {
    /// Asks a driver who it is on this node.
    pub(super) async fn meet(
        name: &str,
        endpoint: PathBuf,
        registered_by: PathBuf,
    ) -> Result<(Driver, NodeInfo), CallError> {
        let driver = Driver { name: name.to_owned(), endpoint, registered_by, abilities: Vec::new() };
        let said: Capabilities = driver.ask(SHORT, "NodeGetCapabilities", &Nothing {}).await?;
        let info: NodeInfo = driver.ask(LONG, "NodeGetInfo", &Nothing {}).await?;
        let abilities = said.capabilities.into_iter().filter_map(|one| Some(one.rpc?.kind)).collect();
        Ok((Driver { abilities, ..driver }, info))
    }

    pub(super) fn can(&self, ability: i32) -> bool {
        self.abilities.contains(&ability)
    }

    /// Calls a method of the node service.
    pub(super) async fn ask<A: Message + Default>(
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

    /// As [`Self::ask`], for what takes something away: what is not there any more is taken away.
    pub(super) async fn undo(&self, method: &str, request: &impl Message) -> Result<(), CallError> {
        match self.ask::<Nothing>(LONG, method, request).await {
            Err(CallError::Status(status)) if status.code == Code::NOT_FOUND => Ok(()),
            undone => undone.map(drop),
        }
    }

    /// Whether a call that failed is over for sure: of no other it is known what the driver still does, or has done.
    pub(super) fn is_over(code: Code) -> bool {
        const OPEN: [Code; 5] =
            [Code::CANCELLED, Code::DEADLINE_EXCEEDED, Code::RESOURCE_EXHAUSTED, Code::ABORTED, Code::UNAVAILABLE];
        !OPEN.contains(&code)
    }

    #[cfg(test)]
    pub(super) fn with(abilities: &[i32]) -> Driver {
        let (name, endpoint, registered_by) = ("d.example".to_owned(), PathBuf::new(), PathBuf::new());
        Driver { name, endpoint, registered_by, abilities: abilities.to_vec() }
    }
}
