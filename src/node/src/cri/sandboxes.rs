//! Lists, inspects, stops and removes pod sandboxes.

use jiff::Timestamp;
use runtime::{PodPhase, PodStatus};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::proto::{self, IdRequest, PodSandbox, PodSandboxFilter, PodSandboxStatus};
use super::{Cri, has_labels, nanoseconds, only_match, unless_not_found, verbose_info};
use crate::grpc::Status;

/// The runtime identifies a sandbox by the pod's UID. This ID also differs between the sandboxes of one pod, so that a
/// client that stops and then removes a sandbox does not remove its replacement.
pub(super) fn sandbox_id(pod: &PodStatus) -> String {
    format!("{:x}", Sha256::digest(format!("{} {}", pod.spec.id, pod.created_at)))
}

impl Cri {
    /// The sandboxes whose ID has this prefix.
    pub(super) fn sandboxes(&self, prefix: &str) -> Vec<PodStatus> {
        let mut pods = self.runtime.list_pods();
        pods.retain(|pod| prefix.is_empty() || sandbox_id(pod).starts_with(prefix));
        pods
    }

    pub(super) fn find_sandbox(&self, id: &str) -> Result<PodStatus, Status> {
        only_match("sandbox", id, self.sandboxes(id))
    }

    pub(super) fn sandbox(&self, pod: &PodStatus) -> PodSandbox {
        let (name, namespace, uid) = (pod.spec.name.clone(), pod.spec.namespace.clone(), pod.spec.id.to_string());
        // The object of a terminating pod may already be deleted.
        let object =
            self.network.pods.get(&namespace, &name).filter(|object| object.metadata.uid.as_ref() == Some(&uid));
        let metadata = object.as_ref().map(|object| &object.metadata);
        let mut labels = metadata.and_then(|metadata| metadata.labels.clone()).unwrap_or_default();
        labels.extend(pod.spec.labels.clone());
        PodSandbox {
            id: sandbox_id(pod),
            metadata: Some(proto::PodSandboxMetadata { name, uid, namespace }),
            state: if pod.phase == PodPhase::Ready { proto::SANDBOX_READY } else { proto::SANDBOX_NOTREADY },
            created_at: nanoseconds(pod.created_at),
            labels,
            annotations: metadata.and_then(|metadata| metadata.annotations.clone()).unwrap_or_default(),
        }
    }

    /// Falco requires all nested messages, even if they are empty.
    pub(super) fn sandbox_status(&self, pod: &PodStatus) -> PodSandboxStatus {
        let PodSandbox { id, metadata, state, created_at, labels, annotations } = self.sandbox(pod);
        let mut ips = self.sandbox_ips(pod).into_iter();
        let ip = ips.next().unwrap_or_default();
        let mode = |is_host: bool, otherwise| if is_host { proto::NAMESPACE_NODE } else { otherwise };
        let own_pid = if pod.spec.share_process_namespace { proto::NAMESPACE_POD } else { proto::NAMESPACE_CONTAINER };
        let options = Some(proto::NamespaceOption {
            network: mode(pod.spec.host_network, proto::NAMESPACE_POD),
            pid: mode(pod.spec.host_pid, own_pid),
            ipc: mode(pod.spec.host_ipc, proto::NAMESPACE_POD),
        });
        let additional_ips = ips.map(|ip| proto::PodIp { ip }).collect();
        let network = Some(proto::PodSandboxNetworkStatus { ip, additional_ips });
        let linux = Some(proto::LinuxPodSandboxStatus { namespaces: Some(proto::Namespace { options }) });
        PodSandboxStatus { id, metadata, state, created_at, network, linux, labels, annotations }
    }

    fn sandbox_ips(&self, pod: &PodStatus) -> Vec<String> {
        let (context, uid) = (&self.network, pod.spec.id.as_str());
        if pod.phase != PodPhase::Ready {
            return Vec::new();
        }
        let Some(address) = context.net.address(uid) else { return context.cni_networks.ips(uid) };
        context.in_family_order(address.ip4().map(|ip| ip.to_string()), address.ip6.map(|ip| ip.to_string()))
    }

    pub(super) fn list_sandboxes(&self, request: proto::ListPodSandboxRequest) -> proto::ListPodSandboxResponse {
        let PodSandboxFilter { id, state, label_selector } = request.filter.unwrap_or_default();
        let is_selected = |sandbox: &PodSandbox| {
            state.as_ref().is_none_or(|state| state.value == sandbox.state)
                && has_labels(&sandbox.labels, &label_selector)
        };
        let items = self.sandboxes(&id).iter().map(|pod| self.sandbox(pod)).filter(is_selected).collect();
        proto::ListPodSandboxResponse { items }
    }

    pub(super) fn inspect_sandbox(&self, request: &IdRequest) -> Result<proto::PodSandboxStatusResponse, Status> {
        let pod = self.find_sandbox(&request.id)?;
        let info = || {
            let is_ready = pod.phase == PodPhase::Ready;
            let netns = (is_ready && !pod.spec.host_network).then(|| json!({"type": "network", "path": pod.netns}));
            let linux = json!({"cgroupsPath": pod.cgroup_path, "namespaces": netns.as_slice()});
            json!({"pid": if is_ready { pod.shim_pid } else { 0 }, "runtimeSpec": {"linux": linux}})
        };
        Ok(proto::PodSandboxStatusResponse {
            status: Some(self.sandbox_status(&pod)),
            info: verbose_info(request.verbose, info),
            containers_statuses: self.container_statuses(&pod),
            timestamp: nanoseconds(Timestamp::now()),
        })
    }

    pub(super) async fn stop_sandbox(&self, request: &IdRequest) -> Result<(), Status> {
        let Some(pod) = unless_not_found(self.find_sandbox(&request.id))? else { return Ok(()) };
        let id = pod.spec.id.clone();
        self.change(pod.spec.id.as_str(), |runtime| async move { runtime.stop_pod(&id).await }).await
    }

    pub(super) async fn remove_sandbox(&self, request: &IdRequest) -> Result<(), Status> {
        let Some(pod) = unless_not_found(self.find_sandbox(&request.id))? else { return Ok(()) };
        let id = pod.spec.id.clone();
        self.change(pod.spec.id.as_str(), |runtime| async move { runtime.remove_pod(&id).await }).await
    }
}
