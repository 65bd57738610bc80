//! The handles that every subsystem of the node needs: configuration, node addresses, API access, events and shutdown.
//!
//! Each subsystem has its own context struct, such as `VolumeContext`, which adds only the handles that it needs and
//! dereferences to [`Context`]. `node::wiring` builds them all. This module must not import from any subsystem.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use client::{EventRecorder, EventType, Informer, Informers, ObjectCacheBackend};
use ipnet::Ipv6Net;
use k8s_openapi::api::core::v1::{Node as NodeObject, ObjectReference, Pod};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::NodeConfig;
use crate::config::eviction_thresholds::EvictionThresholds;

/// Makes a subsystem's context dereference to its `base` field, so that it can be used wherever a [`Context`] is
/// expected.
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

/// The IPv6 addresses of this node and its pods. Both are `None` in an IPv4-only cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ipv6State {
    pub(crate) ip: Option<Ipv6Addr>,
    /// The IPv6 pod CIDR, once the network has applied it.
    pub(crate) pod_cidr: Option<Ipv6Net>,
}

/// Shared by reference. After the start, only the values inside channels change.
pub(crate) struct Context {
    pub(crate) config: NodeConfig,
    pub(crate) eviction_hard: EvictionThresholds,
    /// The RuntimeClass handler names that select rk's runtime.
    pub(crate) runtime_handlers: BTreeSet<String>,
    /// The bytes of memory that rk can use: the machine's, or less if a cgroup limits rk.
    pub(crate) usable_memory: u64,
    /// The node's current IP address. The configuration has the address at startup.
    pub(crate) ip: tokio::sync::watch::Sender<IpAddr>,
    pub(crate) dual_stack: tokio::sync::watch::Sender<Ipv6State>,
    pub(crate) client: kube::Client,
    pub(crate) informers: Informers,
    pub(crate) events: EventRecorder,
    /// This node's pods, from the API and from static pod manifests.
    pub(crate) pods: Informer<Pod>,
    pub(crate) node: Informer<NodeObject>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
}

impl Context {
    /// Whether the pods come from the offline cache because no server has responded since startup.
    pub(crate) fn is_offline(&self) -> bool {
        self.pods.is_synced() && !self.pods.is_synced_from_server()
    }

    pub(crate) fn offline_cache(&self) -> Option<&Arc<dyn ObjectCacheBackend>> {
        self.informers.offline_cache().map(client::OfflineCache::keeper)
    }

    /// All of the node's IP addresses, primary family first.
    pub(crate) fn ips(&self) -> Vec<IpAddr> {
        let own = *self.ip.borrow();
        let second = self.dual_stack.borrow().ip.map(IpAddr::V6).filter(|_| own.is_ipv4());
        self.in_family_order(Some(own), second)
    }

    /// Lists the values that are present, the cluster's primary address family first.
    pub(crate) fn in_family_order<T>(&self, ipv4: Option<T>, ipv6: Option<T>) -> Vec<T> {
        let both = if self.config.ipv6_first { [ipv6, ipv4] } else { [ipv4, ipv6] };
        both.into_iter().flatten().collect()
    }

    /// Returns this node's Node object, once the informer has it.
    pub(crate) fn own_node(&self) -> Option<Arc<NodeObject>> {
        self.node.get("", &self.config.name)
    }

    /// Whether the pod is bound to this node.
    pub(crate) fn is_bound_here(&self, pod: &Pod) -> bool {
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
            Some(crate::spec::ContainerRole::Init | crate::spec::ContainerRole::Sidecar) => "initContainers",
            Some(crate::spec::ContainerRole::Ephemeral) => "ephemeralContainers",
            Some(crate::spec::ContainerRole::Main) | None => "containers",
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

    /// The reference to this node that events use.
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
