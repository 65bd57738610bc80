//! The stream of container events.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use jiff::Timestamp;
use runtime::lifecycle::{ContainerChange, Transition};
use tokio::sync::broadcast::error::RecvError;

use super::proto::{self, ContainerEventResponse};
use super::{Cri, nanoseconds};
use crate::grpc::server::encode_response;
use crate::grpc::{Code, Status};

/// A client that falls behind gets an error, so that it does not miss events unnoticed.
pub(super) fn stream(cri: Arc<Cri>) -> BoxStream<'static, Result<Bytes, Status>> {
    let changes = cri.runtime.container_changes();
    let events = stream::unfold((cri, changes), |(cri, mut changes)| async move {
        let event = match changes.recv().await {
            Ok(change) => encode_response(&event(&cri, &change)),
            Err(RecvError::Lagged(count)) => {
                Err(Status::new(Code::RESOURCE_EXHAUSTED, format!("the client is too slow and missed {count} events")))
            }
            Err(RecvError::Closed) => return None,
        };
        Some((event, (cri, changes)))
    });
    events.boxed()
}

fn event(cri: &Cri, change: &ContainerChange) -> ContainerEventResponse {
    let pod = cri.runtime.pod_status(&change.pod).ok();
    ContainerEventResponse {
        container_id: change.container.to_string(),
        container_event_type: match change.transition {
            Transition::Created => proto::CREATED_EVENT,
            Transition::Started => proto::STARTED_EVENT,
            Transition::Exited => proto::STOPPED_EVENT,
            Transition::Removed => proto::DELETED_EVENT,
        },
        created_at: nanoseconds(Timestamp::now()),
        pod_sandbox_status: pod.as_ref().map(|pod| cri.sandbox_status(pod)),
        containers_statuses: pod.as_ref().map(|pod| cri.container_statuses(pod)).unwrap_or_default(),
    }
}
