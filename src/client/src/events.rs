//! A non-blocking Event recorder. One background task writes the events, merges repeats into a count and rate-limits
//! events per object (`correlate`).

mod correlate;
mod write;

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::Resource;
use tokio::sync::mpsc;

use self::correlate::Correlator;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventType {
    Normal,
    Warning,
}

impl EventType {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// One occurrence, as the caller reports it.
#[derive(Clone, Debug)]
pub(crate) struct Occurrence {
    pub(crate) object: ObjectReference,
    pub(crate) kind: EventType,
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) at: Timestamp,
}

/// The maximum number of queued events. Further events are dropped, because events are best-effort.
const BACKLOG: usize = 1_000;
/// Limits messages that list an unbounded number of names.
const MAX_MESSAGE_BYTES: usize = 4 << 10;

/// Records events as one component (such as `deployment-controller`) of one host. Cheap to clone.
#[derive(Clone)]
pub struct EventRecorder {
    /// Boxed, because even an empty channel allocates room for 32 items.
    sender: Arc<mpsc::Sender<Box<Occurrence>>>,
}

impl EventRecorder {
    /// Starts the writer task, which ends when the last clone is dropped. `host` is empty for components that do not
    /// belong to a node. Must be called within a tokio runtime.
    pub fn new(client: kube::Client, component: &str, host: &str) -> Self {
        Self::start(client, component, host, Correlator::default())
    }

    /// Like [`Self::new`], but never combines events with different messages. Use this if a program reads the messages.
    pub fn without_aggregation(client: kube::Client, component: &str, host: &str) -> Self {
        Self::start(client, component, host, Correlator::without_aggregation())
    }

    fn start(client: kube::Client, component: &str, host: &str, correlator: Correlator) -> Self {
        let (sender, receiver) = mpsc::channel(BACKLOG);
        tokio::spawn(write::run(client, component.to_owned(), host.to_owned(), correlator, receiver));
        Self { sender: Arc::new(sender) }
    }

    /// Records an event about `object`.
    pub fn event<K>(&self, object: &K, kind: EventType, reason: &str, message: impl Into<String>)
    where
        K: Resource<DynamicType = ()>,
    {
        let meta = object.meta();
        let reference = ObjectReference {
            api_version: Some(K::api_version(&()).into_owned()),
            kind: Some(K::kind(&()).into_owned()),
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            resource_version: meta.resource_version.clone(),
            field_path: None,
        };
        self.event_for(reference, kind, reason, message);
    }

    /// Records an event about a part of an object, such as one container of a pod (`field_path`).
    pub fn event_for(&self, object: ObjectReference, kind: EventType, reason: &str, message: impl Into<String>) {
        let (reason, message, at) = (reason.to_owned(), shortened(message.into()), Timestamp::now());
        let occurrence = Occurrence { object, kind, reason, message, at };
        if let Err(error) = self.sender.try_send(Box::new(occurrence)) {
            tracing::debug!(error = %error, "event dropped");
        }
    }
}

fn shortened(mut message: String) -> String {
    if message.len() > MAX_MESSAGE_BYTES {
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        message.push_str("...");
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_long_messages() {
        assert_eq!(shortened("waiting for pod a".to_owned()), "waiting for pod a");
        let long = shortened("é".repeat(MAX_MESSAGE_BYTES));
        assert!(long.ends_with("é...") && long.len() <= MAX_MESSAGE_BYTES + 3);
    }
}
