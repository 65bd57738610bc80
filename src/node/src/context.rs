//! The handles that every subsystem of the node needs: configuration, node addresses, API access, events and shutdown.
//!
//! Each subsystem has its own context struct, such as `VolumeContext`, which adds only the handles that it needs and dereferences
//! to [`Context`]. `node::wiring` builds them all. This module must not import from any subsystem.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use client::{EventRecorder, EventType, Informer, Informers, Keeper};
use ipnet::Ipv6Net;
use k8s_openapi::api::core::v1::{Node as NodeObject, ObjectReference, Pod};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::NodeConfig;

/// Makes a subsystem's context dereference to its `base` field, so that it can be used wherever a [`Context`] is expected.
macro_rules! deref_to_base {
    ($context:ty) => {
        impl std::ops::Deref for $context {
            type Target = $crate::context::Context;

            fn deref(&self) -> &Self::Target {
                &self.base
            }
        }
    };
}
pub(crate) use deref_to_base;

/// Where this node and its pods are now. Nowhere in a cluster of IPv4 alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Second {
    pub(crate) ip: Option<Ipv6Addr>,
    /// The pods' addresses, once the network has taken the range up.
    pub(crate) range: Option<Ipv6Net>,
}

/// Shared by reference; nothing in it is replaced after the start, but for what a channel holds.
pub(crate) struct Context {
    pub(crate) config: NodeConfig,
    /// Where the node is reached now; the configuration has what it was at the start.
    pub(crate) ip: tokio::sync::watch::Sender<IpAddr>,
    pub(crate) second: tokio::sync::watch::Sender<Second>,
    pub(crate) client: kube::Client,
    pub(crate) informers: Informers,
    pub(crate) events: EventRecorder,
    /// Those of this node: the API's, and those of files.
    pub(crate) pods: Informer<Pod>,
    pub(crate) node: Informer<NodeObject>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
}

impl Context {
    /// Whether the pods are those that were kept, for want of a server since the start.
    pub(crate) fn is_offline(&self) -> bool {
        self.pods.is_synced() && !self.pods.is_told()
    }

    pub(crate) fn keeper(&self) -> Option<&Arc<dyn Keeper>> {
        self.informers.kept().map(client::Kept::keeper)
    }

    /// All addresses by which the node is reached, the first family's first.
    pub(crate) fn ips(&self) -> Vec<IpAddr> {
        let own = *self.ip.borrow();
        let second = self.second.borrow().ip.map(IpAddr::V6).filter(|_| own.is_ipv4());
        self.in_order(Some(own), second)
    }

    /// Something of each address family, or of the one that there is; that of the cluster's first family first.
    pub(crate) fn in_order<T>(&self, four: Option<T>, six: Option<T>) -> Vec<T> {
        let both = if self.config.ipv6_first { [six, four] } else { [four, six] };
        both.into_iter().flatten().collect()
    }

    /// This node's own object, once the informer has it.
    pub(crate) fn own_node(&self) -> Option<Arc<NodeObject>> {
        self.node.get("", &self.config.name)
    }

    /// Whether the pod is this node's to run.
    pub(crate) fn is_mine(&self, pod: &Pod) -> bool {
        pod.spec.as_ref().and_then(|s| s.node_name.as_deref()) == Some(self.config.name.as_str())
    }

    /// Records an event about the pod.
    pub(crate) fn pod_event(&self, pod: &Pod, kind: EventType, reason: &str, message: impl Into<String>) {
        self.events.event(pod, kind, reason, message);
    }

    /// Records an event about one container of the pod.
    pub(crate) fn container_event(
        &self,
        pod: &Pod,
        container: &str,
        kind: EventType,
        reason: &str,
        message: impl Into<String>,
    ) {
        let list = match crate::spec::find(pod, container).map(|(role, _)| role) {
            Some(crate::spec::Role::Init | crate::spec::Role::Sidecar) => "initContainers",
            Some(crate::spec::Role::Ephemeral) => "ephemeralContainers",
            Some(crate::spec::Role::Main) | None => "containers",
        };
        let reference = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            namespace: pod.metadata.namespace.clone(),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            resource_version: pod.metadata.resource_version.clone(),
            field_path: Some(format!("spec.{list}{{{container}}}")),
        };
        self.events.event_for(reference, kind, reason, message);
    }

    /// Records an event about the node.
    pub(crate) fn node_event(&self, kind: EventType, reason: &str, message: impl Into<String>) {
        self.events.event_for(self.node_reference(), kind, reason, message);
    }

    /// The node, as events name it.
    pub(crate) fn node_reference(&self) -> ObjectReference {
        let name = self.config.name.clone();
        ObjectReference {
            kind: Some("Node".to_owned()),
            // Upstream uses the name here as well, and `kubectl describe node` selects by it.
            uid: Some(name.clone()),
            name: Some(name),
            ..ObjectReference::default()
        }
    }
}
